//! The page of dead letters, by consumer group and by error.

use super::groups::ListTab;
use super::{PageContext, PageLayout, PageResponse, Pager, Result, page_response, records};
use crate::cluster::GroupRow;
use crate::record_json::{delivery_attempts, write_json};
use crate::table::{ColumnHeader, HtmlCell, HtmlTable};
use crate::text;
use askama::Template;
use axum::body::Body;
use axum::http::StatusCode;
use futures_util::stream;
use ringmq::{Admin, Queue, Record};
use std::collections::BTreeMap;
use std::time::SystemTime;

/// Number of a group's newest dead letters that the page reads.
const MESSAGES_MAX: usize = 200;
const ROWS_SHOWN: usize = 50;
const PULL_BATCH_SIZE: usize = 100;
/// Longest error in a row, in characters.
const ERROR_CHARACTERS: usize = 200;

#[derive(Template)]
#[template(path = "dead-letters.html")]
struct DeadLettersPage {
    f: PageLayout,
    group: String,
    export: String,
    /// Number of messages that can be selected on this page.
    shown: usize,
    tabs: Vec<ListTab>,
    errors: HtmlTable,
    title: String,
    messages: HtmlTable,
    note: String,
}

/// Dead letters with the same error pattern: their count, and the first and last store time.
#[derive(Default)]
struct ErrorBucket {
    error: String,
    count: u64,
    first_and_last_stored_at: Option<(SystemTime, SystemTime)>,
}

/// Replaces each run of digits with `#`, so that errors that differ only in numbers are grouped.
fn error_pattern(error: &str) -> String {
    let mut pattern = String::with_capacity(error.len());
    for character in error.chars().take(ERROR_CHARACTERS) {
        let is_digit = character.is_ascii_digit();
        if !is_digit {
            pattern.push(character);
        } else if !pattern.ends_with('#') {
            pattern.push('#');
        }
    }
    pattern
}

fn last_error_text(record: &Record) -> &str {
    record.last_error().unwrap_or("no error was given")
}

pub(super) async fn show(context: &PageContext<'_>) -> Result<PageResponse> {
    let mut groups: Vec<&GroupRow> =
        context.cluster.groups.iter().filter(|group| group.dead_letters > 0).collect();
    groups.sort_by(|a, b| b.dead_letters.cmp(&a.dead_letters).then_with(|| a.name.cmp(&b.name)));
    let requested = context.request.param("group");
    let chosen = groups.iter().find(|group| *group.name == *requested).or(groups.first()).copied();
    let tab = |group: &&GroupRow| ListTab {
        name: group.name.to_string(),
        count: text::format_count(group.dead_letters),
        link: format!("?group={}", text::url_encode(&group.name)),
        is_here: chosen.is_some_and(|chosen| chosen.name == group.name),
        is_lagging: false,
    };
    let command = match chosen {
        Some(group) => format!("dlq show {}", group.name),
        None => "dlq ls".to_owned(),
    };
    let mut notes = Vec::new();
    let found = match chosen {
        Some(group) => match newest_dead_letters(&context.admin()?, &group.name).await {
            // The tabs still lead to the other groups.
            Err(error) if error.status == StatusCode::SERVICE_UNAVAILABLE => {
                notes.push(format!("{}.", error.title));
                Vec::new()
            }
            found => found?,
        },
        None => Vec::new(),
    };
    let pattern = context.request.param("error");
    let matching = found
        .iter()
        .filter(|record| pattern.is_empty() || error_pattern(last_error_text(record)) == *pattern);
    let mut matching: Vec<&Record> = matching.collect();
    let pager =
        Pager::paginate_ranked(context, ROWS_SHOWN, &mut matching, |it| (it.queue(), it.offset()));
    if found.len() == MESSAGES_MAX {
        notes.push(format!("This page has the newest {MESSAGES_MAX}; the export has all."));
    }
    if !context.cluster.offline_masters().is_empty() {
        notes.push("Dead letters on offline brokers are not shown.".to_owned());
    }
    let title = match matching.first().filter(|_| !pattern.is_empty()) {
        Some(record) => last_error_text(record).chars().take(ERROR_CHARACTERS).collect(),
        None => "Messages".to_owned(),
    };
    let group = chosen.map(|group| group.name.to_string()).unwrap_or_default();
    let page = DeadLettersPage {
        export: format!(
            "{}dead-letters/export?group={}",
            context.request.root,
            text::url_encode(&group)
        ),
        shown: matching.len(),
        group,
        f: context.layout("Dead letters", &command),
        tabs: groups.iter().map(tab).collect(),
        errors: error_table(context, &found, pattern),
        title,
        messages: HtmlTable { pager, ..message_table(context, &matching) },
        note: notes.join(" "),
    };
    page_response(&page)
}

/// The dead letters from an offset on, or a range of corrupt ones.
struct DeadLetterBatch {
    records: Vec<Record>,
    next_offset: u64,
    is_corrupt: bool,
}

impl DeadLetterBatch {
    async fn read(admin: &Admin, queue: &Queue, offset: u64) -> ringmq::Result<DeadLetterBatch> {
        let (records, next_offset, is_corrupt) =
            match admin.pull(queue, offset, PULL_BATCH_SIZE).await {
                Ok(pulled) => (pulled.records, pulled.next_offset, false),
                Err(error) => (Vec::new(), error.corrupt_offsets().ok_or(error)?.end, true),
            };
        Ok(DeadLetterBatch { records, next_offset, is_corrupt })
    }
}

/// The newest unhandled dead letters of a group, the newest first.
async fn newest_dead_letters(admin: &Admin, group: &str) -> Result<Vec<Record>> {
    let mut found: Vec<Record> = Vec::new();
    for dlq in admin.dead_letters(group).await? {
        let unhandled = dlq.unhandled.iter().rev().flat_map(|offsets| offsets.clone().rev());
        let newest: Vec<u64> = unhandled.take(MESSAGES_MAX).collect();
        let mut next = 0;
        while let Some(&offset) = newest.iter().rev().find(|offset| **offset >= next) {
            let batch = DeadLetterBatch::read(admin, &dlq.stats.queue, offset).await?;
            found.extend(batch.records.into_iter().filter(|it| newest.contains(&it.offset())));
            next = batch.next_offset.max(offset + 1);
        }
        found.sort_by_key(|record| std::cmp::Reverse((record.stored_at(), record.offset())));
        found.truncate(MESSAGES_MAX);
    }
    Ok(found)
}

fn error_table(context: &PageContext<'_>, records: &[Record], pattern: &str) -> HtmlTable {
    let mut buckets: BTreeMap<String, ErrorBucket> = BTreeMap::new();
    for record in records {
        let error = last_error_text(record);
        let bucket = buckets.entry(error_pattern(error)).or_default();
        if bucket.count == 0 {
            bucket.error = error.chars().take(ERROR_CHARACTERS).collect();
        }
        bucket.count += 1;
        let at = record.stored_at();
        let (first, last) = bucket.first_and_last_stored_at.unwrap_or((at, at));
        bucket.first_and_last_stored_at = Some((first.min(at), last.max(at)));
    }
    let mut buckets: Vec<(String, ErrorBucket)> = buckets.into_iter().collect();
    buckets.sort_by_key(|(_, bucket)| std::cmp::Reverse(bucket.count));
    let heads = [("Last error", ""), ("Messages", "n"), ("First", "n min"), ("Last", "n min")];
    let mut table = HtmlTable::new("errors", &heads);
    for (name, bucket) in buckets.into_iter().take(ROWS_SHOWN) {
        let is_chosen = name == pattern;
        let link = context.request.link_with_param("error", if is_chosen { "" } else { &name });
        let (first, last) = bucket
            .first_and_last_stored_at
            .map_or_else(Default::default, |(first, last)| (text::time(first), text::time(last)));
        let cells = vec![
            HtmlCell::link(bucket.error, link).tone("wide"),
            text::format_count(bucket.count).into(),
            first.into(),
            last.into(),
        ];
        table.push(name, cells);
        if let Some(row) = table.rows.last_mut() {
            row.is_chosen = is_chosen;
        }
    }
    table
}

fn message_table(context: &PageContext<'_>, dead_letters: &[&Record]) -> HtmlTable {
    let heads = [
        ("Message", ""),
        ("Topic", "opt"),
        ("Attempts", "n opt"),
        ("Tried for", "n min"),
        ("Failed at", "n"),
    ];
    let mut table = HtmlTable::new("messages", &heads);
    let may_change = context.viewer.may_change;
    if may_change {
        table.heads.insert(0, ColumnHeader { class: "check", ..ColumnHeader::default() });
    }
    for record in dead_letters {
        let id = record.stored_id().to_string();
        let origin = record.origin().map(|origin| origin.queue.topic.to_string());
        let tried = record.stored_at().duration_since(record.born_at()).unwrap_or_default();
        let choice = HtmlCell { choice: Some(("resend", id.clone())), ..HtmlCell::default() };
        let mut cells = if may_change { vec![choice] } else { Vec::new() };
        cells.extend([
            HtmlCell::link(records::display_name(record), context.message_link(&id)),
            HtmlCell::muted(origin.unwrap_or_else(|| "–".to_owned())),
            delivery_attempts(record).to_string().into(),
            text::age(tried).into(),
            text::time(record.stored_at()).into(),
        ]);
        table.push(id, cells);
    }
    table
}

/// What is left to read of a queue: the next offset, and the end.
type RemainingRange = (Queue, u64, u64);

/// Exports a group's unhandled dead letters in the format of `ringmq dlq export`. They are
/// streamed, so their number does not matter.
pub(super) async fn export(context: &PageContext<'_>) -> Result<PageResponse> {
    let group = context.request.param("group");
    let admin = context.admin()?;
    let mut queues: Vec<RemainingRange> = Vec::new();
    for dlq in admin.dead_letters(group).await? {
        let ranges = dlq.unhandled.iter().rev();
        queues.extend(ranges.map(|offsets| (dlq.stats.queue.clone(), offsets.start, offsets.end)));
    }
    let start = (admin, queues, 0);
    let lines = stream::try_unfold(start, async |(admin, mut queues, mut corrupt)| {
        while let Some((queue, next, end)) = queues.last_mut() {
            if next >= end {
                queues.pop();
                continue;
            }
            let mut lines = Vec::new();
            let batch = DeadLetterBatch::read(&admin, queue, *next).await?;
            let in_range = batch.records.iter().filter(|record| record.offset() < *end);
            in_range.for_each(|record| write_json(record, &mut lines));
            // Skip the range if the response made no progress, to avoid an endless loop.
            let after = if batch.next_offset > *next { batch.next_offset.min(*end) } else { *end };
            corrupt += if batch.is_corrupt { after - *next } else { 0 };
            *next = after;
            return Ok::<_, ringmq::Error>(Some((lines, (admin, queues, corrupt))));
        }
        // A download has no other way to say that it is incomplete.
        let missing = || text::pluralize(corrupt, "corrupt dead letter");
        let report = || format!("{{\"error\":\"the export lacks {}\"}}\n", missing()).into_bytes();
        Ok((corrupt > 0).then(|| (report(), (admin, queues, 0))))
    });
    // Group names have no quotes or line breaks, so they are safe in the header.
    let name = format!("dead-letters-{group}.jsonl");
    Ok(PageResponse::Download {
        name,
        content_type: "application/jsonl",
        body: Body::from_stream(lines),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_differ_in_digits_are_one_kind() {
        assert_eq!(error_pattern("order 88107: code 503"), error_pattern("order 9: code 1"));
        assert_ne!(error_pattern("a 1"), error_pattern("b 1"));
    }
}
