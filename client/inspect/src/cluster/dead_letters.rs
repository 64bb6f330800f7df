//! How many dead letters each group has. Lists, pages and findings all take the count from here.

use super::snapshot::TopicRow;
use crate::record_json::DEAD_LETTER_PREFIX;
use std::collections::BTreeMap;
use std::time::SystemTime;

/// The dead letters of a group.
#[derive(Debug, Clone, Copy, Default)]
pub struct DeadLetterStats {
    /// How many were neither retried nor discarded.
    pub count: u64,
    /// When the newest one was stored.
    pub last_at: Option<SystemTime>,
}

/// Counts unhandled dead letters by group name. The group may have been deleted since.
pub(super) fn count_by_group(topics: &[TopicRow]) -> BTreeMap<String, DeadLetterStats> {
    let of_group = |topic: &TopicRow| {
        let group = topic.name.strip_prefix(DEAD_LETTER_PREFIX)?.to_owned();
        let count = topic.messages.saturating_sub(topic.handled_dead_letters);
        (count > 0).then_some((group, DeadLetterStats { count, last_at: topic.last_stored_at }))
    };
    topics.iter().filter_map(of_group).collect()
}
