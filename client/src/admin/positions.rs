//! A consumer group's positions in queues, including those where it has consumed nothing yet.

use super::Admin;
use crate::error::Result;
use crate::types::{Queue, from_unix_ms};
use ringmq_schema::jumps::OffsetJumps;
use ringmq_schema::names;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

/// A consumer group's position in one queue.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueuePosition {
    /// The queue.
    pub queue: Queue,
    /// Next offset that the group consumes. If it committed nothing, this is where it starts.
    pub next_offset: u64,
    /// First offset that was not delivered to any member.
    pub delivered_offset: u64,
    /// First offset that is still stored.
    pub min_offset: u64,
    /// Offset of the next message.
    pub max_offset: u64,
    /// The offsets that no message has.
    pub jumps: OffsetJumps,
    /// Time of the last commit; `None` if the group never committed here.
    pub committed_at: Option<SystemTime>,
    /// Whether the group ever committed or popped here.
    pub has_consumed: bool,
    /// Messages after `next_offset` that a group which pops has consumed already.
    pub(super) acked_out_of_order_count: u64,
}

impl QueuePosition {
    /// Number of messages from `next_offset` on, whatever the group's filter.
    pub fn messages_ahead(&self) -> u64 {
        self.jumps.count(self.next_offset..self.max_offset)
    }
}

impl Admin {
    /// Returns where a group is in each queue of a topic. Without a topic, it returns the queues of
    /// all topics that the group consumes, and of its retry topic.
    ///
    /// [`Admin::lag`] also counts the messages that the group's filter selects, and costs the brokers
    /// more. [`Admin::progress`] has only queues where groups consumed.
    pub async fn positions(&self, group: &str, topic: Option<&str>) -> Result<Vec<QueuePosition>> {
        let retry_topic = names::retry_topic(group);
        let mut all = Vec::new();
        for on in self.group_on_brokers("query positions", group).await? {
            all.extend(self.group_offsets_on(&on, &retry_topic, topic).await?);
        }
        if topic.is_none() {
            let consumed = all.iter().filter(|found| found.is_used_by_group);
            let consumed: BTreeSet<Arc<str>> =
                consumed.map(|found| Arc::clone(&found.queue.topic)).collect();
            all.retain(|found| consumed.contains(&found.queue.topic));
        }
        let position = |found: super::lag::GroupQueueOffsets| QueuePosition {
            next_offset: found.next_offset(),
            delivered_offset: found.first_undelivered_offset(),
            min_offset: found.reported.min_offset(),
            max_offset: found.reported.max_offset(),
            committed_at: (found.reported.committed_ms() > 0)
                .then(|| from_unix_ms(found.reported.committed_ms())),
            has_consumed: found.reported.committed() >= 0,
            acked_out_of_order_count: found.acked_out_of_order_count(),
            jumps: found.jumps,
            queue: found.queue,
        };
        let mut all: Vec<QueuePosition> = all.into_iter().map(position).collect();
        all.sort_by(|a, b| a.queue.cmp(&b.queue));
        Ok(all)
    }
}
