//! The topic table that the broker registers at the name servers. Does no I/O.
//!
//! Invariants:
//! - `hash` is the wrapping sum of `route_hash` over the existing topics, updated with each change;
//! - changes are numbered without gaps, and the newest are kept. A link that knows all changes up
//!   to one that is kept gets the difference. Any other link sends the whole table.

use ringmq_core::route::TopicChange;
use ringmq_schema::placement::route_hash;
use std::collections::{BTreeMap, VecDeque};

/// Maximum number of changes kept. A link that is further behind sends the whole table.
const CHANGES_KEPT: usize = 4_096;

/// The broker's topics and their recent changes, for full or incremental registration at name
/// servers.
#[derive(Debug, Default)]
pub(crate) struct RegisteredTopics {
    live: BTreeMap<String, TopicChange>,
    version: u64,
    hash: u64,
    recent_changes: VecDeque<TopicChange>,
    /// Sequence number of the next change.
    next_sequence: u64,
}

impl RegisteredTopics {
    pub(crate) fn apply(&mut self, change: TopicChange) {
        let name = &change.settings.name;
        let before = self.live.get(name);
        if change.deleted && before.is_none_or(|before| before.id != change.id) {
            // Another topic has that name now, or none.
            return;
        }
        if let Some(before) = before {
            self.hash = self.hash.wrapping_sub(topic_hash(before));
        }
        if change.deleted {
            self.live.remove(name);
        } else {
            self.hash = self.hash.wrapping_add(topic_hash(&change));
            self.live.insert(name.clone(), change.clone());
        }
        self.version = self.version.max(change.version);
        self.next_sequence += 1;
        self.recent_changes.push_back(change);
        if self.recent_changes.len() > CHANGES_KEPT {
            self.recent_changes.pop_front();
        }
    }

    /// Returns the version and the hash of the table.
    pub(crate) fn version_and_hash(&self) -> (u64, u64) {
        (self.version, self.hash)
    }

    /// Returns the sequence number of the next change.
    pub(crate) fn next_sequence(&self) -> u64 {
        self.next_sequence
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &TopicChange> {
        self.live.values()
    }

    /// Whether a fixed topic has queues on this broker, or a move has not ended.
    pub(crate) fn has_fixed_queues(&self) -> bool {
        self.all().any(|topic| {
            let settings = &topic.settings;
            settings.layout.is_some() && settings.write_queues > 0
                || settings.moves().next().is_some()
        })
    }

    /// Returns the changes from number `from` on, or `None` if they are no longer kept.
    pub(crate) fn changes_since(&self, from: u64) -> Option<impl Iterator<Item = &TopicChange>> {
        let missing = usize::try_from(self.next_sequence.checked_sub(from)?).ok()?;
        let skip = self.recent_changes.len().checked_sub(missing)?;
        Some(self.recent_changes.iter().skip(skip))
    }
}

fn topic_hash(topic: &TopicChange) -> u64 {
    let s = &topic.settings;
    let queues = (s.read_queues, s.write_queues);
    let kind = (s.permission, s.message_type);
    route_hash(&s.name, topic.id, topic.version, queues.0, queues.1, kind.0, kind.1)
}

#[cfg(test)]
pub(crate) mod tests {
    use super::*;
    use ringmq_core::peer::TopicSettings;

    pub(crate) fn change(name: &str, id: u32, version: u64, deleted: bool) -> TopicChange {
        let settings = TopicSettings {
            name: name.to_owned(),
            read_queues: 8,
            write_queues: 8,
            permission: 6,
            ..TopicSettings::default()
        };
        TopicChange { id, version, settings, deleted }
    }

    #[test]
    fn the_hash_follows_every_change() {
        let mut topics = RegisteredTopics::default();
        topics.apply(change("a", 1, 1, false));
        let one = topics.version_and_hash();
        topics.apply(change("b", 2, 2, false));
        topics.apply(change("b", 2, 3, true));
        assert_eq!(topics.version_and_hash(), (3, one.1));
        topics.apply(change("a", 1, 4, true));
        assert_eq!(topics.version_and_hash(), (4, 0));
        assert_eq!(topics.all().count(), 0);
    }

    #[test]
    fn a_late_deletion_does_not_affect_a_recreated_topic() {
        let mut topics = RegisteredTopics::default();
        topics.apply(change("a", 2, 5, false));
        let before = topics.version_and_hash();
        topics.apply(change("a", 1, 4, true));
        assert_eq!(topics.version_and_hash(), before);
        assert_eq!(topics.next_sequence(), 1);
    }

    #[test]
    fn only_the_newest_changes_are_kept() {
        let mut topics = RegisteredTopics::default();
        let total = CHANGES_KEPT as u64 + 10;
        for version in 1..=total {
            topics.apply(change("a", 1, version, false));
        }
        assert!(topics.changes_since(9).is_none());
        assert_eq!(topics.changes_since(10).unwrap().count(), CHANGES_KEPT);
        assert_eq!(topics.changes_since(total).unwrap().count(), 0);
        assert!(topics.changes_since(total + 1).is_none());
    }
}
