//! Messages of a topic: finds the last ones, and shows them as rows.

use super::browse::{PageCursor, ScanDirection, SearchFilter, TopicQueues, TopicScan};
use super::{PageContext, Result};
use crate::limits::SearchLimits;
use crate::table::{HtmlCell, HtmlTable, ellipsize};
use ringmq::{Admin, Record};
use std::time::SystemTime;

/// Longest body and longest key or tag in a row, in characters.
const BODY_CHARACTERS: usize = 160;
const NAME_CHARACTERS: usize = 120;

/// What a row shows of a message.
pub(super) struct MessageSummary {
    pub(super) id: String,
    stored_at: SystemTime,
    location: String,
    name: String,
    tag: String,
    body_preview: String,
}

impl MessageSummary {
    pub(super) fn from_record(record: &Record) -> MessageSummary {
        MessageSummary {
            id: record.stored_id().to_string(),
            stored_at: record.stored_at(),
            location: format!(
                "{}/{}@{}",
                record.queue().broker,
                record.queue().id,
                record.offset()
            ),
            name: display_name(record),
            tag: ellipsize(record.tag().unwrap_or_default(), NAME_CHARACTERS),
            body_preview: body_preview(record),
        }
    }
}

/// Returns the last messages of a topic, the newest first, and what could not be read.
pub(super) async fn last_messages(
    admin: &Admin,
    topic: &str,
    max_messages: usize,
    limits: SearchLimits,
) -> Result<(Vec<MessageSummary>, Vec<String>)> {
    let topic_queues = TopicQueues::fetch(admin, topic).await?;
    let (mut queues, mut gaps) = topic_queues.online_queues_and_warnings(&topic_queues.all);
    // The newest messages are in the most recently written queues.
    if queues.len() > max_messages
        && let Ok(mut stats) = admin.topic_stats(topic).await
    {
        stats.retain(|stats| stats.max_offset > stats.min_offset);
        stats.retain(|stats| queues.binary_search(&stats.queue).is_ok());
        stats.sort_by(|a, b| (b.last_stored_at, &b.queue).cmp(&(a.last_stored_at, &a.queue)));
        queues = stats.into_iter().take(max_messages).map(|stats| stats.queue).collect();
        queues.sort();
    }
    let queues_max = limits.browse_queues;
    if queues.len() > queues_max {
        gaps.push(format!("Only {queues_max} of {} queues were read.", queues.len()));
        queues.truncate(queues_max);
    }
    let scan = TopicScan {
        admin,
        queues: &queues,
        from: None,
        until: None,
        cursor: &PageCursor::new(),
        direction: ScanDirection::Older,
        filter: &SearchFilter::default(),
        page_size: max_messages,
        limits,
        extract: MessageSummary::from_record,
    };
    let mut batch = scan.read_page().await?;
    batch.messages.reverse();
    gaps.append(&mut batch.gaps);
    Ok((batch.messages, gaps))
}

/// A message's display name: its first key, or its id.
pub(crate) fn display_name(record: &Record) -> String {
    let name = record.keys().first().map_or_else(|| record.id(), |key| (*key).to_owned());
    ellipsize(&name, NAME_CHARACTERS)
}

/// A body in one line without control characters.
pub(super) fn body_preview(record: &Record) -> String {
    // A character has at most four bytes.
    let body = record.body();
    let prefix = &body[..body.len().min(4 * BODY_CHARACTERS)];
    let text = String::from_utf8_lossy(prefix);
    let plain = |c: char| if c.is_control() { ' ' } else { c };
    text.chars().take(BODY_CHARACTERS).map(plain).collect()
}

pub(super) fn message_table(context: &PageContext<'_>, messages: Vec<MessageSummary>) -> HtmlTable {
    let heads =
        [("Stored at", ""), ("Queue@offset", "opt"), ("Key", ""), ("Tag", "opt"), ("Body", "")];
    let mut table = HtmlTable::new("records", &heads);
    for MessageSummary { id, stored_at, location, name, tag, body_preview: body } in messages {
        let row = vec![
            HtmlCell::time(stored_at).tone("quiet"),
            HtmlCell::muted(location),
            HtmlCell::link(name, context.message_link(&id)),
            HtmlCell::from(tag),
            HtmlCell::from(body).tone("wide mono"),
        ];
        table.push(id, row);
    }
    table
}
