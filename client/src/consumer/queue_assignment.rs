//! A queue that is assigned to a consumer.

use super::lease::QueueLease;
use super::progress::InheritedAttempts;
use crate::filter::Filter;
use crate::queues::BrokerShard;
use crate::types::Queue;
use std::sync::Arc;

/// Identifies one assignment of a queue to this consumer. A reassigned queue gets a new id.
pub(super) type AssignmentId = u64;

/// A broker's name and a shard of it.
pub(super) type BrokerShardKey = (Arc<str>, u16);

/// A queue assigned to this consumer, with what is needed to fetch from it and commit.
#[derive(Debug, Clone)]
pub(super) struct QueueAssignment {
    pub(super) queue: Arc<Queue>,
    pub(super) place: BrokerShard,
    pub(super) topic_id: u32,
    /// Id of the group on this broker.
    pub(super) group_id: u32,
    /// Generation of the assignment; 0: the queue was assigned manually.
    pub(super) generation: u32,
    pub(super) filter: Arc<Filter>,
    /// `None` if no group assigned the queue.
    pub(super) lease: Option<QueueLease>,
    /// Its records are delivered one at a time, or one for each message group.
    pub(super) is_orderly: bool,
    pub(super) inherited: Arc<InheritedAttempts>,
}

impl QueueAssignment {
    /// Identifies the incarnation of the queue's topic, which changes if the topic is recreated.
    pub(super) fn topic_incarnation(&self) -> u32 {
        self.queue.topic_incarnation(self.topic_id)
    }
}
