//! What a reset of offsets would do, before it is done.

use super::Admin;
use super::types::ResetTo;
use crate::error::Result;
use crate::types::Queue;
use futures_util::stream::{self, StreamExt as _};
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::names;

/// Number of queues that are queried concurrently.
const CONCURRENT_QUERIES: usize = 32;

/// What a reset does to a group in one queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueReset {
    /// The queue.
    pub queue: Queue,
    /// Next offset that the group consumes now.
    pub from_offset: u64,
    /// Next offset that the group consumes after the reset.
    pub to_offset: u64,
    /// Offset of the next message.
    pub max_offset: u64,
    /// A group that pops has consumed `acked_out_of_order_count` of the messages from `from_offset` up to here.
    delivered_offset: u64,
    acked_out_of_order_count: u64,
    jumps: OffsetJumps,
}

impl QueueReset {
    /// Number of consumed messages that are redelivered to the group. If it pops and the new offset
    /// is among its messages in flight, this is an upper bound.
    pub fn again(&self) -> u64 {
        let later = self.jumps.count(self.to_offset..self.delivered_offset);
        self.jumps.count(self.to_offset..self.from_offset)
            + self.acked_out_of_order_count.min(later)
    }

    /// Messages that the group has not consumed, and will not get. It is an upper bound when
    /// [`QueueReset::again`] is one.
    pub fn skipped(&self) -> u64 {
        let later = self.jumps.count(self.to_offset..self.delivered_offset);
        let consumed = self.acked_out_of_order_count.saturating_sub(later);
        self.jumps.count(self.from_offset..self.to_offset).saturating_sub(consumed)
    }
}

impl Admin {
    /// Returns what [`Admin::reset_offsets`] would do to a group in each queue of a topic, or without a
    /// topic [`Admin::reset_group`]. Changes nothing. Messages count whatever the group's filter.
    pub async fn preview_reset(
        &self,
        group: &str,
        topic: Option<&str>,
        to: ResetTo,
    ) -> Result<Vec<QueueReset>> {
        let mut positions = self.positions(group, topic).await?;
        if topic.is_none() {
            let retry_topic = names::retry_topic(group);
            positions.retain(|position| *position.queue.topic != *retry_topic);
        }
        let resets = positions.into_iter().map(async |position| {
            let min = position.min_offset;
            let max = position.max_offset;
            let to_offset = match to {
                ResetTo::First => min,
                ResetTo::Last => max,
                _ => self.find_offset(&position.queue, to).await?.clamp(min, max.max(min)),
            };
            // Expired messages cannot be delivered again.
            let from_offset = position.next_offset.max(min);
            Ok(QueueReset {
                from_offset,
                to_offset,
                max_offset: max,
                delivered_offset: position.delivered_offset,
                acked_out_of_order_count: position.acked_out_of_order_count,
                jumps: position.jumps,
                queue: position.queue,
            })
        });
        let found: Vec<Result<QueueReset>> =
            stream::iter(resets).buffered(CONCURRENT_QUERIES).collect().await;
        found.into_iter().collect()
    }
}
