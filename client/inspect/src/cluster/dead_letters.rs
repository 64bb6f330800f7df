//! How many dead letters each group has. Lists, pages and findings all take the count from here.

use super::snapshot::TopicRow;
use crate::record_json::DEAD_LETTER_PREFIX;
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The dead letters of a group.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeadLetters {
    /// How many were neither retried nor discarded.
    pub count: u64,
    /// When the newest one was stored.
    pub last_at: Option<SystemTime>,
}

/// By name of the group, which may have been deleted since.
pub(super) fn count(topics: &[TopicRow]) -> BTreeMap<String, DeadLetters> {
    let of_group = |topic: &TopicRow| {
        let group = topic.name.strip_prefix(DEAD_LETTER_PREFIX)?.to_owned();
        let count = topic.messages.saturating_sub(topic.handled);
        (count > 0).then_some((group, DeadLetters { count, last_at: topic.last_stored_at }))
    };
    topics.iter().filter_map(of_group).collect()
}
