//! Messages of a topic: finds the last ones, and shows them as rows.

use super::browse::{Cursor, Direction, Queues, Scan, Selection};
use super::{Context, Result};
use crate::limits::SearchLimits;
use crate::table::{Cell, Table, clipped};
use ringmq::{Admin, Record};
use std::time::SystemTime;

/// Longest body and longest key or tag in a row, in characters.
const BODY_CHARACTERS: usize = 160;
const NAME_CHARACTERS: usize = 120;

/// What a row shows of a message.
pub(super) struct Summary {
    pub(super) id: String,
    stored_at: SystemTime,
    place: String,
    name: String,
    tag: String,
    body: String,
}

impl Summary {
    pub(super) fn of(record: &Record) -> Summary {
        Summary {
            id: record.stored_id().to_string(),
            stored_at: record.stored_at(),
            place: format!("{}/{}@{}", record.queue().broker, record.queue().id, record.offset()),
            name: name(record),
            tag: clipped(record.tag().unwrap_or_default(), NAME_CHARACTERS),
            body: preview(record),
        }
    }
}

/// Returns the last messages of a topic, the newest first, and what could not be read.
pub(super) async fn last(
    admin: &Admin,
    topic: &str,
    most: usize,
    limits: SearchLimits,
) -> Result<(Vec<Summary>, Vec<String>)> {
    let known = Queues::of(admin, topic).await?;
    let (mut queues, mut gaps) = known.online(&known.all);
    // The last messages are in the queues that got one last.
    if queues.len() > most
        && let Ok(mut stats) = admin.topic_stats(topic).await
    {
        stats.retain(|stats| stats.max_offset > stats.min_offset);
        stats.retain(|stats| queues.binary_search(&stats.queue).is_ok());
        stats.sort_by(|a, b| (b.last_stored_at, &b.queue).cmp(&(a.last_stored_at, &a.queue)));
        queues = stats.into_iter().take(most).map(|stats| stats.queue).collect();
        queues.sort();
    }
    let queues_max = limits.browse_queues;
    if queues.len() > queues_max {
        gaps.push(format!("Only {queues_max} of {} queues were read.", queues.len()));
        queues.truncate(queues_max);
    }
    let scan = Scan {
        admin,
        queues: &queues,
        from: None,
        until: None,
        cursor: &Cursor::new(),
        direction: Direction::Older,
        selection: &Selection::default(),
        most,
        limits,
        keep: Summary::of,
    };
    let mut batch = scan.read().await?;
    batch.messages.reverse();
    gaps.append(&mut batch.gaps);
    Ok((batch.messages, gaps))
}

/// What people call a message: its first key, or its id.
pub(crate) fn name(record: &Record) -> String {
    let name = record.keys().first().map_or_else(|| record.id(), |key| (*key).to_owned());
    clipped(&name, NAME_CHARACTERS)
}

/// A body in one line without control characters.
pub(super) fn preview(record: &Record) -> String {
    // A character has at most four bytes.
    let body = record.body();
    let begin = &body[..body.len().min(4 * BODY_CHARACTERS)];
    let text = String::from_utf8_lossy(begin);
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(BODY_CHARACTERS).map(plain).collect()
}

pub(super) fn table(context: &Context<'_>, messages: Vec<Summary>) -> Table {
    let heads =
        [("Stored at", ""), ("Queue@offset", "opt"), ("Key", ""), ("Tag", "opt"), ("Body", "")];
    let mut table = Table::new("records", &heads);
    for Summary { id, stored_at, place, name, tag, body } in messages {
        let row = vec![
            Cell::time(stored_at).tone("quiet"),
            Cell::quiet(place),
            Cell::link(name, context.message(&id)),
            Cell::from(tag),
            Cell::from(body).tone("wide mono"),
        ];
        table.push(id, row);
    }
    table
}
