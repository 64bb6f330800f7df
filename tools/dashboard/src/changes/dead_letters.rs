//! Retries dead letters, discards them, or resends them to their topics, with a result for each.

use super::messages::resend_records;
use super::{Breadcrumb, ChangeFormPage, invalid_input};
use crate::pages::{PageContext, PageResponse, Result, listed, records};
use crate::table::{HtmlCell, HtmlTable};
use crate::text;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{MessageRef, Record};
use ringmq_inspect::risks;
use std::collections::BTreeSet;
use std::slice::from_ref;

/// Maximum number of dead letters in one request; the command line has no limit.
const DEAD_LETTERS_MAX: usize = 200;
const CONCURRENT_REQUESTS: usize = 16;
/// The result for a dead letter that was retried or discarded earlier.
const SKIPPED: &str = "had been handled";

pub(super) async fn retry(context: &PageContext<'_>) -> Result<PageResponse> {
    let dead_letters = selected_dead_letters(context).await?;
    if context.form.is_none() {
        let detail = "No other group gets them. Each has all its attempts again.";
        return confirmation_page(
            context,
            &dead_letters,
            DeadLetterActionLabels { button: "Retry", verb: "retry", done: "redelivered" },
            detail,
        )
        .show();
    }
    let admin = context.admin()?;
    let retrying = dead_letters.iter().map(|dead_letter| admin.retry_dead_letter(dead_letter));
    let retrying: Vec<_> = retrying.collect();
    let results = stream::iter(retrying).buffered(CONCURRENT_REQUESTS).collect::<Vec<_>>().await;
    let results =
        results.into_iter().map(|result| result.map(|is_new| result_text(is_new, "retried")));
    results_page(context, &dead_letters, results, "retried")
}

pub(super) async fn discard(context: &PageContext<'_>) -> Result<PageResponse> {
    let dead_letters = selected_dead_letters(context).await?;
    if context.form.is_none() {
        let detail =
            "The group never gets them. They stay in its dead-letter topic until they expire.";
        let page = confirmation_page(
            context,
            &dead_letters,
            DeadLetterActionLabels { button: "Discard", verb: "rm", done: "discarded" },
            detail,
        );
        return page.mark_destructive().show();
    }
    let admin = context.admin()?;
    let mut results = Vec::new();
    for dead_letter in &dead_letters {
        let offsets = dead_letter.offset()..dead_letter.offset() + 1;
        let discarded = admin.discard_dead_letters(dead_letter.queue(), from_ref(&offsets)).await;
        results.push(discarded.map(|count| result_text(count > 0, "discarded")));
    }
    results_page(context, &dead_letters, results.into_iter(), "discarded")
}

fn result_text(was_unhandled: bool, success_text: &str) -> String {
    if was_unhandled { success_text } else { SKIPPED }.to_owned()
}

fn parent_path(context: &PageContext<'_>) -> String {
    format!("dead-letters?group={}", text::url_encode(context.request.param("group")))
}

/// What an action is called on its button, in the CLI, and once it is done.
struct DeadLetterActionLabels {
    button: &'static str,
    verb: &'static str,
    done: &'static str,
}

/// The confirmation page for handling dead letters.
fn confirmation_page(
    context: &PageContext<'_>,
    dead_letters: &[Record],
    DeadLetterActionLabels { button, verb, done }: DeadLetterActionLabels,
    detail: &str,
) -> ChangeFormPage {
    let group = context.request.param("group");
    let counted = text::pluralize(dead_letters.len() as u64, "dead letter");
    let ids: Vec<String> =
        dead_letters.iter().map(|dead_letter| dead_letter.message_id().to_string()).collect();
    let command = format!("dlq {verb} {} {}", text::shell_quote(group), ids.join(" "));
    let title = format!("{button} {counted}");
    let parent = parent_path(context);
    ChangeFormPage::new(
        context,
        &title,
        Breadcrumb::new(parent, format!("Dead letters / {group}")),
        &command,
        &title,
    )
    .effect(format!("{counted} of {group} will be {done}."), detail)
}

async fn selected_dead_letters(context: &PageContext<'_>) -> Result<Vec<Record>> {
    let dead_letters = find_by_stored_ids(context, &context.request.param_values("id")).await?;
    if dead_letters.is_empty() {
        return Err(invalid_input("No dead letters were chosen, or they have expired"));
    }
    Ok(dead_letters)
}

pub(super) async fn resend(context: &PageContext<'_>) -> Result<PageResponse> {
    let group = context.request.param("group");
    let parent = parent_path(context);
    let dead_letters = selected_dead_letters(context).await?;
    let messages = text::pluralize(dead_letters.len() as u64, "message");
    if context.form.is_some() {
        return resend_and_report(context, &dead_letters).await;
    }
    let topics: BTreeSet<String> = dead_letters
        .iter()
        .map(|dead_letter| {
            let origin = dead_letter.origin();
            origin.map_or_else(|| dead_letter.topic().to_owned(), |o| o.queue.topic.to_string())
        })
        .collect();
    let topics: Vec<String> = topics.into_iter().collect();
    let (title, button) = match dead_letters.len() {
        1 => (
            format!("Send {} again", records::display_name(&dead_letters[0])),
            "Send it again".to_owned(),
        ),
        _ => (format!("Send {messages} again"), format!("Send {messages} again")),
    };
    let admin = context.admin()?;
    let others = match risks::other_groups_of_origin_topics(&admin, group, &dead_letters).await {
        Ok(groups) if !groups.is_empty() => {
            format!(", also {}", text::format_names(&Vec::from_iter(groups)))
        }
        _ => String::new(),
    };
    let verb = if dead_letters.len() == 1 { "goes" } else { "go" };
    let command = format!("dlq show {}", text::shell_quote(group));
    ChangeFormPage::new(
        context,
        title,
        Breadcrumb::new(parent, format!("Dead letters / {group}")),
        &command,
        button,
    )
    .effect(
        format!("{messages} {verb} back to {}.", topics.join(", ")),
        format!("All groups that read there get them again{others}. The dead letters stay until they expire."),
    )
    .mark_destructive()
    .show()
}

/// Finds the messages with these stored ids. Those that have expired meanwhile are left out.
async fn find_by_stored_ids(context: &PageContext<'_>, ids: &[String]) -> Result<Vec<Record>> {
    let admin = context.admin()?;
    if ids.len() > DEAD_LETTERS_MAX {
        return Err(invalid_input(format!(
            "At most {DEAD_LETTERS_MAX} dead letters can be chosen here: `ringmq dlq` takes --all"
        )));
    }
    let ids: Vec<MessageRef> = ids.iter().map(|id| id.parse()).collect::<ringmq::Result<_>>()?;
    let lookups = ids.into_iter().map(async |id| match admin.message(None, id).await {
        Err(error) if error.kind() == ringmq::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    });
    let found: Vec<ringmq::Result<Option<Record>>> =
        stream::iter(lookups).buffered(CONCURRENT_REQUESTS).collect().await;
    Ok(found.into_iter().collect::<ringmq::Result<Vec<_>>>()?.into_iter().flatten().collect())
}

async fn resend_and_report(
    context: &PageContext<'_>,
    dead_letters: &[Record],
) -> Result<PageResponse> {
    let results =
        resend_records(&context.client()?, dead_letters).await?.into_iter().map(|result| {
            result.map(|receipt| match receipt.offset() {
                Some(offset) => format!("stored in {} at offset {offset}", receipt.queue),
                None => format!("waits in {}", receipt.queue.topic),
            })
        });
    results_page(context, dead_letters, results, "sent again")
}

/// Shows the result for each dead letter.
fn results_page(
    context: &PageContext<'_>,
    dead_letters: &[Record],
    results: impl Iterator<Item = ringmq::Result<String>>,
    done: &str,
) -> Result<PageResponse> {
    let mut table = HtmlTable::new("sent", &[("Message", ""), ("Result", "")]);
    let mut failed = 0;
    let mut skipped = 0;
    for (dead_letter, result) in dead_letters.iter().zip(results) {
        skipped += u64::from(result.as_ref().is_ok_and(|text| text == SKIPPED));
        let id = dead_letter.stored_id().to_string();
        let result = result.map_or_else(
            |error| {
                failed += 1;
                HtmlCell::from(error.to_string()).tone("late")
            },
            HtmlCell::muted,
        );
        let name = HtmlCell::link(records::display_name(dead_letter), context.message_link(&id));
        table.push(id, vec![name, result]);
    }
    let attempted = dead_letters.len() as u64 - skipped;
    let title = match failed {
        0 => format!("{} were {done}", text::pluralize(attempted, "message")),
        _ => format!("{failed} of {} were not {done}", text::pluralize(attempted, "message")),
    };
    let title = if attempted == 1 { title.replace(" were ", " was ") } else { title };
    let f = context.layout(&title, "dlq ls").without_refresh();
    let note = "Dead letters stay readable in their topic until they expire.".to_owned();
    listed(f, note, table, Some(&parent_path(context)))
}
