//! Counting the messages of a queue that a filter selects. The shard of the queue does it.

use super::Admin;
use super::types::LagBounds;
use crate::connection::RequestHeader;
use crate::error::{Error, Result};
use crate::filter::Filter;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

const OPERATION: &str = "count messages";
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// The queue whose messages are counted, and the filter to apply.
pub(super) struct CountQuery<'a> {
    pub(super) broker: &'a Arc<str>,
    pub(super) shard: u16,
    pub(super) topic_id: u32,
    pub(super) queue_id: u32,
    pub(super) filter: CountFilter<'a>,
    /// Id of the group whose split applies too; 0: none.
    pub(super) split_group_id: u32,
}

/// Selects the messages to count.
#[derive(Clone, Copy)]
pub(super) enum CountFilter<'a> {
    Filter(&'a Filter),
    /// By the filter of this group's last pop.
    LastPopFilterOfGroup(u32),
}

/// The result of counting the matching messages of a queue.
#[derive(Debug, Default)]
pub(super) struct MessageCount {
    pub(super) messages: u64,
    pub(super) unreadable: u64,
    /// When the first message was stored, ms since the epoch; 0: there is none.
    pub(super) first_stored_ms: i64,
    /// Counting stopped early, so `messages` is a lower bound.
    pub(super) is_lower_bound: bool,
    /// Filter of the group's last pop, or how many tags it has.
    pub(super) pop_filter_text: Option<String>,
}

impl Admin {
    /// Counts the messages in a range of offsets, with one request after the other.
    pub(super) async fn count_matching(
        &self,
        query: &CountQuery<'_>,
        range: Range<u64>,
        counting_limits: LagBounds,
    ) -> MessageCount {
        let mut count = MessageCount::default();
        let deadline = crate::deadline::after(counting_limits.time);
        let mut at = range.start;
        while at < range.end {
            match self.count_page(query, at..range.end, &mut count).await {
                Ok((_, true)) => break,
                Ok((next, false)) => at = next,
                Err(error) => {
                    let is_transient =
                        error.is_retryable() || error.status() == Some(Status::ReadFailed);
                    if !is_transient || Instant::now() >= deadline {
                        // What was counted so far is still worth returning.
                        tracing::warn!(%error, "cannot count to the end");
                        count.is_lower_bound = true;
                        break;
                    }
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_BACKOFF)).await;
                    continue;
                }
            }
            let is_enough =
                at - range.start >= counting_limits.messages || Instant::now() >= deadline;
            if is_enough && query.is_by_expression(&count) {
                count.is_lower_bound = true;
                break;
            }
        }
        count
    }

    /// Sends one request. Returns the offset to continue from, and whether the range is finished.
    async fn count_page(
        &self,
        query: &CountQuery<'_>,
        range: Range<u64>,
        into: &mut MessageCount,
    ) -> Result<(u64, bool)> {
        let request = RequestHeader::new(Opcode::CountMessages, OPERATION).shard(query.shard);
        let response = self
            .call_broker(query.broker, request, |fbb| {
                let (filter, popped_by) = match query.filter {
                    CountFilter::LastPopFilterOfGroup(group) => (None, group),
                    CountFilter::Filter(filter) if filter.is_all() => (None, 0),
                    CountFilter::Filter(filter) => {
                        let hashes = filter.tag_hashes().map(|hashes| fbb.create_vector(&hashes));
                        let sql = filter.sql_text().map(|text| fbb.create_string(text));
                        let args = wire::TagFilterArgs { hashes, sql };
                        (Some(wire::TagFilter::create(fbb, &args)), 0)
                    }
                };
                let args = wire::CountMessagesArgs {
                    topic: query.topic_id,
                    queue: query.queue_id,
                    begin: range.start,
                    end: range.end,
                    filter,
                    popped_by,
                    group: query.split_group_id,
                };
                wire::CountMessages::create(fbb, &args)
            })
            .await?;
        let table = response.read::<wire::CountMessagesAnswer<'_>>(OPERATION)?;
        into.messages += table.matching();
        into.unreadable += table.unreadable();
        into.first_stored_ms =
            if into.first_stored_ms == 0 { table.first_ms() } else { into.first_stored_ms };
        into.pop_filter_text = match (table.sql(), table.tags()) {
            (Some(text), _) => Some(text.to_owned()),
            (None, 0) => None,
            (None, 1) => Some("1 tag".to_owned()),
            (None, tags) => Some(format!("{tags} tags")),
        };
        let next = table.next();
        let is_complete = table.complete();
        if !is_complete && next <= range.start {
            let text = format!("the broker continued at {next}, not after {}", range.start);
            return Err(Error::protocol(OPERATION, text));
        }
        Ok((next, is_complete))
    }
}

impl CountQuery<'_> {
    fn is_by_expression(&self, count: &MessageCount) -> bool {
        match self.filter {
            _ if self.split_group_id != 0 => true,
            CountFilter::Filter(filter) => filter.sql_text().is_some(),
            CountFilter::LastPopFilterOfGroup(_) => count.pop_filter_text.is_some(),
        }
    }
}
