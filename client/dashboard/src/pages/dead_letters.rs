//! Messages that used up their attempts, by group and by error.

use super::groups::Tab;
use super::{Context, Frame, Pager, Result, Shown, records, shown};
use crate::cluster::GroupRow;
use crate::record_json::{attempts, write_json};
use crate::table::{Cell, Head, Table};
use crate::text;
use askama::Template;
use axum::body::Body;
use axum::http::StatusCode;
use futures_util::stream;
use ringmq::{Admin, Queue, Record};
use std::collections::BTreeMap;
use std::time::SystemTime;

/// Messages of a group that the page reads, the newest ones.
const MESSAGES: usize = 200;
const SHOWN: usize = 50;
const EXPORTED_AT_ONCE: usize = 100;
/// Longest error in a row, in characters.
const ERROR_CHARACTERS: usize = 200;

#[derive(Template)]
#[template(path = "dead-letters.html")]
struct Page {
    f: Frame,
    group: String,
    export: String,
    /// Messages that can be chosen.
    shown: usize,
    tabs: Vec<Tab>,
    errors: Table,
    title: String,
    messages: Table,
    note: String,
}

/// Equal errors.
#[derive(Default)]
struct Kind {
    error: String,
    count: u64,
    times: Option<(SystemTime, SystemTime)>,
}

/// Errors are equal if only their digits differ.
fn kind_of(error: &str) -> String {
    let mut kind = String::with_capacity(error.len());
    for character in error.chars().take(ERROR_CHARACTERS) {
        let is_digit = character.is_ascii_digit();
        if !is_digit {
            kind.push(character);
        } else if !kind.ends_with('#') {
            kind.push('#');
        }
    }
    kind
}

fn error_of(record: &Record) -> &str {
    record.last_error().unwrap_or("no error was given")
}

pub(super) async fn show(context: &Context<'_>) -> Result<Shown> {
    let mut groups: Vec<&GroupRow> =
        context.cluster.groups.iter().filter(|group| group.dead_letters > 0).collect();
    groups.sort_by(|a, b| b.dead_letters.cmp(&a.dead_letters).then_with(|| a.name.cmp(&b.name)));
    let asked = context.ask.get("group");
    let chosen = groups.iter().find(|group| *group.name == *asked).or(groups.first()).copied();
    let tab = |group: &&GroupRow| Tab {
        name: group.name.to_string(),
        count: text::count(group.dead_letters),
        link: format!("?group={}", text::encoded(&group.name)),
        is_here: chosen.is_some_and(|chosen| chosen.name == group.name),
        is_late: false,
    };
    let command = match chosen {
        Some(group) => format!("dlq show {}", group.name),
        None => "dlq ls".to_owned(),
    };
    let mut notes = Vec::new();
    let found = match chosen {
        Some(group) => match newest(&context.admin()?, &group.name).await {
            // The tabs still lead to the other groups.
            Err(trouble) if trouble.status == StatusCode::SERVICE_UNAVAILABLE => {
                notes.push(format!("{}.", trouble.title));
                Vec::new()
            }
            found => found?,
        },
        None => Vec::new(),
    };
    let wanted = context.ask.get("error");
    let of_kind =
        found.iter().filter(|record| wanted.is_empty() || kind_of(error_of(record)) == *wanted);
    let mut of_kind: Vec<&Record> = of_kind.collect();
    let pager = Pager::cut_by(context, "page", SHOWN, &mut of_kind);
    if found.len() == MESSAGES {
        notes.push(format!("This page has the newest {MESSAGES}; the export has all."));
    }
    if !context.cluster.away().is_empty() {
        notes.push("Dead letters on offline brokers are not shown.".to_owned());
    }
    let title = match of_kind.first().filter(|_| !wanted.is_empty()) {
        Some(record) => error_of(record).chars().take(ERROR_CHARACTERS).collect(),
        None => "Messages".to_owned(),
    };
    let group = chosen.map(|group| group.name.to_string()).unwrap_or_default();
    let page = Page {
        export: format!("{}dead-letters/export?group={}", context.ask.root, text::encoded(&group)),
        shown: of_kind.len(),
        group,
        f: context.frame("Dead letters", &command),
        tabs: groups.iter().map(tab).collect(),
        errors: errors(context, &found, wanted),
        title,
        messages: Table { pager, ..messages(context, &of_kind) },
        note: notes.join(" "),
    };
    shown(&page)
}

/// The newest unhandled letters of a group, the newest first.
async fn newest(admin: &Admin, group: &str) -> Result<Vec<Record>> {
    let mut found: Vec<Record> = Vec::new();
    for letters in admin.dead_letters(group).await? {
        let unhandled = letters.unhandled.iter().rev().flat_map(|offsets| offsets.clone().rev());
        let wanted: Vec<u64> = unhandled.take(MESSAGES).collect();
        let mut next = 0;
        while let Some(&offset) = wanted.iter().rev().find(|offset| **offset >= next) {
            match admin.pull(&letters.stats.queue, offset, EXPORTED_AT_ONCE).await {
                Ok(pulled) => {
                    next = pulled.next_offset;
                    found.extend(
                        pulled.records.into_iter().filter(|it| wanted.contains(&it.offset())),
                    );
                }
                Err(error) => next = error.corrupt_offsets().ok_or(error)?.end,
            }
            next = next.max(offset + 1);
        }
        found.sort_by_key(|record| std::cmp::Reverse((record.stored_at(), record.offset())));
        found.truncate(MESSAGES);
    }
    Ok(found)
}

fn errors(context: &Context<'_>, found: &[Record], wanted: &str) -> Table {
    let mut kinds: BTreeMap<String, Kind> = BTreeMap::new();
    for record in found {
        let error = error_of(record);
        let kind = kinds.entry(kind_of(error)).or_default();
        if kind.count == 0 {
            kind.error = error.chars().take(ERROR_CHARACTERS).collect();
        }
        kind.count += 1;
        let at = record.stored_at();
        let (first, last) = kind.times.unwrap_or((at, at));
        kind.times = Some((first.min(at), last.max(at)));
    }
    let mut kinds: Vec<(String, Kind)> = kinds.into_iter().collect();
    kinds.sort_by_key(|(_, kind)| std::cmp::Reverse(kind.count));
    let heads = [("Last error", ""), ("Messages", "n"), ("First", "n min"), ("Last", "n min")];
    let mut table = Table::new("errors", &heads);
    for (name, kind) in kinds.into_iter().take(SHOWN) {
        let is_chosen = name == wanted;
        let link = context.ask.with("error", if is_chosen { "" } else { &name });
        let (first, last) = kind
            .times
            .map_or_else(Default::default, |(first, last)| (text::time(first), text::time(last)));
        let cells = vec![
            Cell::link(kind.error, link).tone("wide"),
            text::count(kind.count).into(),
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

fn messages(context: &Context<'_>, found: &[&Record]) -> Table {
    let heads = [
        ("Message", ""),
        ("Topic", "opt"),
        ("Attempts", "n opt"),
        ("Tried for", "n min"),
        ("Failed at", "n"),
    ];
    let mut table = Table::new("messages", &heads);
    let may_change = context.visitor.may_change;
    if may_change {
        table.heads.insert(0, Head { class: "check", ..Head::default() });
    }
    for record in found {
        let id = record.stored_id().to_string();
        let origin = record.origin().map(|origin| origin.queue.topic.to_string());
        let tried = record.stored_at().duration_since(record.born_at()).unwrap_or_default();
        let choice = Cell { choice: Some(("resend", id.clone())), ..Cell::default() };
        let mut cells = if may_change { vec![choice] } else { Vec::new() };
        cells.extend([
            Cell::link(records::name(record), context.message(&id)),
            Cell::quiet(origin.unwrap_or_else(|| "–".to_owned())),
            attempts(record).to_string().into(),
            text::age(tried).into(),
            text::time(record.stored_at()).into(),
        ]);
        table.push(id, cells);
    }
    table
}

/// What is left to read of a queue: the next offset, and the end.
type Rest = (Queue, u64, u64);

/// The unhandled letters of a group as a file, in the format of `ringmq dlq export`. They are read while they
/// are sent, so their number does not matter.
pub(super) async fn export(context: &Context<'_>) -> Result<Shown> {
    let group = context.ask.get("group");
    let admin = context.admin()?;
    let mut queues: Vec<Rest> = Vec::new();
    for letters in admin.dead_letters(group).await? {
        let ranges = letters.unhandled.iter().rev();
        queues.extend(
            ranges.map(|offsets| (letters.stats.queue.clone(), offsets.start, offsets.end)),
        );
    }
    let lines = stream::try_unfold((admin, queues), async |(admin, mut queues)| {
        while let Some((queue, next, end)) = queues.last_mut() {
            if next >= end {
                queues.pop();
                continue;
            }
            let pulled = admin.pull(queue, *next, EXPORTED_AT_ONCE).await?;
            let mut lines = Vec::new();
            let known = pulled.records.iter().filter(|record| record.offset() < *end);
            known.for_each(|record| write_json(record, &mut lines));
            // An answer without progress would be repeated for ever.
            *next = if pulled.next_offset > *next { pulled.next_offset } else { *end };
            return Ok::<_, ringmq::Error>(Some((lines, (admin, queues))));
        }
        Ok(None)
    });
    // Groups have names without quotes and line breaks.
    let name = format!("dead-letters-{group}.jsonl");
    Ok(Shown::File { name, kind: "application/jsonl", body: Body::from_stream(lines) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn errors_that_differ_in_digits_are_one_kind() {
        assert_eq!(kind_of("order 88107: code 503"), kind_of("order 9: code 1"));
        assert_ne!(kind_of("a 1"), kind_of("b 1"));
    }
}
