//! The messages that a queue's readers have skipped although another filter of their group may select them.
//!
//! A reader takes them for finished, so its commits are held back before them (`groups/filters.rs`).
//! Each reader has its own entry, which outlasts its ownership: the consumers of gateways fetch and
//! commit for a while after they have given up a queue. Entries are not in the log, so after a start,
//! readers begin again at the committed offset.

use crate::peer::{GroupMemberId, QueueId};
use crate::selection::FilterSelection;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Range, RangeInclusive};

/// A gateway's consumer whose connection has not had a heartbeat yet. It may be any reader.
pub(crate) const UNKNOWN_READER: GroupMemberId = 0;

/// A group, a queue, and the member or lock holder that reads it.
pub(crate) type QueueReader = (u32, QueueId, GroupMemberId);

/// What one reader has skipped in one queue.
#[derive(Debug)]
pub(crate) struct SkippedMessages {
    pub(crate) filter: FilterSelection,
    pub(crate) offsets: BTreeSet<u64>,
    /// The limit was reached here, so any later message may have been skipped too.
    pub(crate) overflow_from: Option<u64>,
    /// The offset that the reader has asked to commit.
    pub(crate) requested_commit: u64,
}

/// Skipped messages, by reader.
#[derive(Debug, Default)]
pub(crate) struct SkippedMessageTable {
    readers: BTreeMap<QueueReader, SkippedMessages>,
    count: usize,
}

impl SkippedMessages {
    pub(crate) fn new(filter: FilterSelection) -> SkippedMessages {
        SkippedMessages {
            filter,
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
        let id = |id| QueueId { topic: id, queue: id };
        !self.readers.is_empty() && self.of_queues(group, id(0)..=id(u32::MAX)).next().is_some()
    }

    /// The entries of a group in these queues.
    pub(crate) fn of_queues(
        &self,
        group: u32,
        ids: RangeInclusive<QueueId>,
    ) -> impl Iterator<Item = (QueueReader, &SkippedMessages)> {
        let range = (group, *ids.start(), 0)..=(group, *ids.end(), GroupMemberId::MAX);
        self.readers.range(range).map(|(reader, skipped)| (*reader, skipped))
    }

    /// The entries of a group in a topic.
    pub(crate) fn of_topic(
        &self,
        (group, topic): (u32, u32),
    ) -> impl Iterator<Item = (QueueReader, &SkippedMessages)> {
        let id = |queue| QueueId { topic, queue };
        self.of_queues(group, id(0)..=id(u32::MAX))
    }

    pub(crate) fn take(&mut self, reader: QueueReader) -> Option<SkippedMessages> {
        let skipped = self.readers.remove(&reader)?;
        self.count -= skipped.offsets.len();
        Some(skipped)
    }

    /// Puts an entry back, unless it has nothing.
    pub(crate) fn put(&mut self, reader: QueueReader, skipped: SkippedMessages) {
        if !skipped.offsets.is_empty() || skipped.overflow_from.is_some() {
            self.count += skipped.offsets.len();
            self.readers.insert(reader, skipped);
        }
    }

    /// Removes the messages below an offset from a reader's entry.
    pub(crate) fn remove_before(&mut self, reader: QueueReader, offset: u64) {
        if let Some(mut skipped) = self.take(reader) {
            skipped.remove_range(0..offset);
            skipped.overflow_from.take_if(|from| *from < offset);
            self.put(reader, skipped);
        }
    }

    pub(crate) fn forget_if(&mut self, should_remove: impl Fn(u32, QueueId) -> bool) {
        self.readers.retain(|(group, id, _), _| !should_remove(*group, *id));
        self.count = self.readers.values().map(|it| it.offsets.len()).sum();
    }
}
