//! The messages that a queue's reader has skipped although another filter of its group may select them.
//!
//! The reader takes them for finished, so its commits are held back before them (`groups/filters.rs`).
//! An entry outlasts its reader's ownership, because a consumer of a gateway may commit after it has
//! unlocked the queue. It is not in the log: after a start, such readers begin again at the committed offset.

use crate::peer::QueueId;
use crate::selection::FilterSelection;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;

/// What one reader has skipped in one queue.
#[derive(Debug)]
pub(crate) struct SkippedMessages {
    pub(crate) reader: FilterSelection,
    /// The reader has fetched while some filter was wider than its own.
    pub(crate) has_wider_filter: bool,
    pub(crate) offsets: BTreeSet<u64>,
    /// The limit was reached here, so any later message may have been skipped too.
    pub(crate) overflow_from: Option<u64>,
    /// The offset that the reader has asked to commit.
    pub(crate) requested_commit: u64,
}

/// Skipped messages, by group and queue.
#[derive(Debug, Default)]
pub(crate) struct SkippedMessageTable {
    queues: BTreeMap<(u32, QueueId), SkippedMessages>,
    count: usize,
}

impl SkippedMessages {
    pub(crate) fn new(reader: FilterSelection) -> SkippedMessages {
        SkippedMessages {
            reader,
            has_wider_filter: false,
            offsets: BTreeSet::new(),
            overflow_from: None,
            requested_commit: 0,
        }
    }

    pub(crate) fn remove_range(&mut self, range: Range<u64>) {
        self.offsets.extract_if(range, |_| true).for_each(drop);
    }
}

impl SkippedMessageTable {
    /// The number of messages, without those of entries that are taken out.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    #[inline]
    pub(crate) fn has_group(&self, group: u32) -> bool {
        let key = |id| (group, QueueId { topic: id, queue: id });
        !self.queues.is_empty() && self.queues.range(key(0)..=key(u32::MAX)).next().is_some()
    }

    /// The entries of a group in a topic.
    pub(crate) fn of_topic(
        &self,
        (group, topic): (u32, u32),
    ) -> impl Iterator<Item = (QueueId, &SkippedMessages)> {
        let key = |queue| (group, QueueId { topic, queue });
        self.queues.range(key(0)..=key(u32::MAX)).map(|((_, id), skipped)| (*id, skipped))
    }

    pub(crate) fn take(&mut self, group: u32, id: QueueId) -> Option<SkippedMessages> {
        let skipped = self.queues.remove(&(group, id))?;
        self.count -= skipped.offsets.len();
        Some(skipped)
    }

    /// Puts an entry back, unless it has nothing.
    pub(crate) fn put(&mut self, group: u32, id: QueueId, skipped: SkippedMessages) {
        if !skipped.offsets.is_empty() || skipped.overflow_from.is_some() {
            self.count += skipped.offsets.len();
            self.queues.insert((group, id), skipped);
        }
    }

    pub(super) fn forget_if(&mut self, should_remove: impl Fn(u32, QueueId) -> bool) {
        self.queues.retain(|(group, id), _| !should_remove(*group, *id));
        self.count = self.queues.values().map(|it| it.offsets.len()).sum();
    }
}
