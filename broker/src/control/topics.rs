//! The broker's topics for the name servers: plain data.
//!
//! Invariants:
//! - `hash` is the wrapping sum of `route_hash` over the existing topics, updated with each change;
//! - changes are numbered without gaps, and the newest are kept. A link that knows all changes up
//!   to one that is kept gets the difference. Any other link sends the whole table.

use ringmq_core::route::TopicChange;
use ringmq_schema::placement::route_hash;
use std::collections::{BTreeMap, VecDeque};

/// Most changes that are kept. A link that lacks more sends the whole table.
const CHANGES_KEPT: usize = 4_096;

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Topics {
    live: BTreeMap<String, TopicChange>,
    version: u64,
    hash: u64,
    recent: VecDeque<TopicChange>,
    /// Number of the change after the newest.
    end: u64,
}

impl Topics {
    pub(crate) fn apply(&mut self, change: TopicChange) {
        let name = &change.settings.name;
        let before = self.live.get(name);
        if change.deleted && before.is_none_or(|before| before.id != change.id) {
            // Another topic has that name now, or none.
            return;
        }
        if let Some(before) = before {
            self.hash = self.hash.wrapping_sub(hash_of(before));
        }
        if change.deleted {
            self.live.remove(name);
        } else {
            self.hash = self.hash.wrapping_add(hash_of(&change));
            self.live.insert(name.clone(), change.clone());
        }
        self.version = self.version.max(change.version);
        self.end += 1;
        self.recent.push_back(change);
        if self.recent.len() > CHANGES_KEPT {
            self.recent.pop_front();
        }
    }

    /// Returns the version and the hash of the table.
    pub(crate) fn state(&self) -> (u64, u64) {
        (self.version, self.hash)
    }

    /// Returns the number of the change after the newest.
    pub(crate) fn end(&self) -> u64 {
        self.end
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
    pub(crate) fn since(&self, from: u64) -> Option<impl Iterator<Item = &TopicChange>> {
        let missing = usize::try_from(self.end.checked_sub(from)?).ok()?;
        let skip = self.recent.len().checked_sub(missing)?;
        Some(self.recent.iter().skip(skip))
    }
}

fn hash_of(topic: &TopicChange) -> u64 {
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
            message_type: 0,
            retention_ms: 0,
            retention_bytes: 0,
            flush: 0,
            closes_from: 0,
            latest_per_key: false,
            layout: None,
            moves: None,
            send_rate: 0,
            consume_rate: 0,
        };
        TopicChange { id, version, settings, deleted }
    }

    #[test]
    fn the_hash_follows_every_change() {
        let mut topics = Topics::default();
        topics.apply(change("a", 1, 1, false));
        let one = topics.state();
        topics.apply(change("b", 2, 2, false));
        topics.apply(change("b", 2, 3, true));
        assert_eq!(topics.state(), (3, one.1));
        topics.apply(change("a", 1, 4, true));
        assert_eq!(topics.state(), (4, 0));
        assert_eq!(topics.all().count(), 0);
    }

    #[test]
    fn a_late_deletion_does_not_hit_the_topic_made_again() {
        let mut topics = Topics::default();
        topics.apply(change("a", 2, 5, false));
        let before = topics.state();
        topics.apply(change("a", 1, 4, true));
        assert_eq!(topics.state(), before);
        assert_eq!(topics.end(), 1);
    }

    #[test]
    fn only_the_newest_changes_are_kept() {
        let mut topics = Topics::default();
        let total = CHANGES_KEPT as u64 + 10;
        for version in 1..=total {
            topics.apply(change("a", 1, version, false));
        }
        assert!(topics.since(9).is_none());
        assert_eq!(topics.since(10).unwrap().count(), CHANGES_KEPT);
        assert_eq!(topics.since(total).unwrap().count(), 0);
        assert!(topics.since(total + 1).is_none());
    }
}
