//! Retries dead letters, discards them, or resends them to their topics, with a result for each.

use super::messages::again;
use super::{Change, wrong};
use crate::form::Form;
use crate::pages::{Context, Result, Shown, listed, records};
use crate::table::{Cell, Table};
use crate::text;
use futures_util::stream::{self, StreamExt as _};
use ringmq::{MessageRef, Record};
use std::collections::BTreeSet;
use std::slice::from_ref;

/// Most dead letters of one request; the command line takes all of them.
const LETTERS_MAX: usize = 200;
const AT_ONCE: usize = 16;
/// The result for a letter that was retried or discarded earlier.
const SKIPPED: &str = "had been handled";

pub(super) async fn retry(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let letters = chosen(context).await?;
    if form.is_none() {
        let detail = "No other group gets them. Each has all its attempts again.";
        return question(context, &letters, ("Retry", "retry", "redelivered"), detail)
            .end(None, None);
    }
    let admin = context.admin()?;
    let retrying = letters.iter().map(|letter| admin.retry_dead_letter(letter));
    let retrying: Vec<_> = retrying.collect();
    let results = stream::iter(retrying).buffered(AT_ONCE).collect::<Vec<_>>().await;
    let results = results.into_iter().map(|result| result.map(|is_new| said(is_new, "retried")));
    outcome(context, &letters, results, "retried")
}

pub(super) async fn discard(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let letters = chosen(context).await?;
    if form.is_none() {
        let detail =
            "The group never gets them. They stay in its dead-letter topic until they expire.";
        let question = question(context, &letters, ("Discard", "rm", "discarded"), detail);
        return question.danger().end(None, None);
    }
    let (admin, mut results) = (context.admin()?, Vec::new());
    for letter in &letters {
        let offsets = letter.offset()..letter.offset() + 1;
        let discarded = admin.discard_dead_letters(letter.queue(), from_ref(&offsets)).await;
        results.push(discarded.map(|count| said(count > 0, "discarded")));
    }
    outcome(context, &letters, results.into_iter(), "discarded")
}

fn said(is_new: bool, done: &str) -> String {
    if is_new { done } else { SKIPPED }.to_owned()
}

fn crumb(context: &Context<'_>) -> String {
    format!("dead-letters?group={}", text::encoded(context.ask.get("group")))
}

/// Asks before letters are handled. The words are the button's, the command's and the effect's.
fn question(
    context: &Context<'_>,
    letters: &[Record],
    (button, verb, done): (&str, &str, &str),
    detail: &str,
) -> Change {
    let group = context.ask.get("group");
    let counted = text::counted(letters.len() as u64, "dead letter");
    let ids: Vec<String> = letters.iter().map(|letter| letter.message_id().to_string()).collect();
    let command = format!("dlq {verb} {} {}", text::quoted(group), ids.join(" "));
    let (title, crumb) = (format!("{button} {counted}"), crumb(context));
    Change::new(context, &title, (&crumb, format!("Dead letters / {group}")), &command, &title)
        .effect(format!("{counted} of {group} will be {done}."), detail)
}

async fn chosen(context: &Context<'_>) -> Result<Vec<Record>> {
    let letters = find(context, &context.ask.all("id")).await?;
    if letters.is_empty() {
        return Err(wrong("No dead letters were chosen, or they have expired"));
    }
    Ok(letters)
}

pub(super) async fn resend(context: &Context<'_>, form: Option<&Form>) -> Result<Shown> {
    let (group, crumb) = (context.ask.get("group"), crumb(context));
    let letters = chosen(context).await?;
    let messages = text::counted(letters.len() as u64, "message");
    if form.is_some() {
        return sent(context, &letters).await;
    }
    let topics: BTreeSet<String> = letters
        .iter()
        .map(|letter| {
            let origin = letter.origin();
            origin.map_or_else(|| letter.topic().to_owned(), |o| o.queue.topic.to_string())
        })
        .collect();
    let topics: Vec<String> = topics.into_iter().collect();
    let (title, button) = match letters.len() {
        1 => (format!("Send {} again", records::name(&letters[0])), "Send it again".to_owned()),
        _ => (format!("Send {messages} again"), format!("Send {messages} again")),
    };
    let command = format!("dlq show {}", text::quoted(group));
    Change::new(context, title, (&crumb, format!("Dead letters / {group}")), &command, button)
        .effect(
            format!("{messages} go back to {}.", topics.join(", ")),
            "All groups that read there get them again. The dead letters stay until they expire.",
        )
        .danger()
        .end(None, None)
}

/// Finds the messages with these stored ids. Those that have expired meanwhile are left out.
async fn find(context: &Context<'_>, ids: &[String]) -> Result<Vec<Record>> {
    let admin = context.admin()?;
    if ids.len() > LETTERS_MAX {
        return Err(wrong(format!(
            "At most {LETTERS_MAX} dead letters can be chosen here: `ringmq dlq` takes --all"
        )));
    }
    let ids: Vec<MessageRef> = ids.iter().map(|id| id.parse()).collect::<ringmq::Result<_>>()?;
    let asking = ids.into_iter().map(async |id| match admin.message(None, id).await {
        Err(error) if error.kind() == ringmq::ErrorKind::NotFound => Ok(None),
        found => found.map(Some),
    });
    let found: Vec<ringmq::Result<Option<Record>>> =
        stream::iter(asking).buffered(AT_ONCE).collect().await;
    Ok(found.into_iter().collect::<ringmq::Result<Vec<_>>>()?.into_iter().flatten().collect())
}

async fn sent(context: &Context<'_>, letters: &[Record]) -> Result<Shown> {
    let results = again(&context.client()?, letters).await?.into_iter().map(|result| {
        result.map(|receipt| match receipt.offset() {
            Some(offset) => format!("stored in {} at offset {offset}", receipt.queue),
            None => format!("waits in {}", receipt.queue.topic),
        })
    });
    outcome(context, letters, results, "sent again")
}

/// Shows what came of each letter.
fn outcome(
    context: &Context<'_>,
    letters: &[Record],
    results: impl Iterator<Item = ringmq::Result<String>>,
    done: &str,
) -> Result<Shown> {
    let mut table = Table::new("sent", &[("Message", ""), ("Result", "")]);
    let (mut failed, mut skipped) = (0, 0);
    for (letter, result) in letters.iter().zip(results) {
        skipped += u64::from(result.as_ref().is_ok_and(|text| text == SKIPPED));
        let id = letter.stored_id().to_string();
        let result = result.map_or_else(
            |error| {
                failed += 1;
                Cell::from(error.to_string()).tone("late")
            },
            Cell::quiet,
        );
        let name = Cell::link(records::name(letter), context.message(&id));
        table.push(id, vec![name, result]);
    }
    let all = letters.len() as u64 - skipped;
    let title = match failed {
        0 => format!("{} were {done}", text::counted(all, "message")),
        _ => format!("{failed} of {} were not {done}", text::counted(all, "message")),
    };
    let title = if all == 1 { title.replace(" were ", " was ") } else { title };
    let f = context.frame(&title, "dlq ls").still();
    let note = "Dead letters stay readable in their topic until they expire.".to_owned();
    listed(f, note, table, Some(&crumb(context)))
}
