//! The messages that a queue's readers have skipped although another filter of their group may select them.
//!
//! A reader takes them for finished, so its commits are held back before them (`groups/filters.rs`).
//! Each reader has its own entry, which outlasts its ownership: the consumers of gateways fetch and
//! commit for a while after they have given up a queue. Entries are not in the log, so after a start,
//! each reader begins again at the committed offset.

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

/// A queue in which the shard does not know what the readers have skipped.
#[derive(Debug)]
struct UnrecordedSkips {
    /// They lie before this offset.
    end: u64,
    /// The readers that have begun again, and how far each has come since.
    reached_by_reader: BTreeMap<GroupMemberId, u64>,
}

/// Skipped messages, by reader.
#[derive(Debug, Default)]
pub(crate) struct SkippedMessageTable {
    readers: BTreeMap<QueueReader, SkippedMessages>,
    count: usize,
    unrecorded: BTreeMap<(u32, QueueId), UnrecordedSkips>,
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

    /// Makes each reader of a queue begin again, until the group has committed the offset `end`.
    pub(crate) fn restart_readers(&mut self, group: u32, id: QueueId, end: u64) {
        let skips = UnrecordedSkips { end, reached_by_reader: BTreeMap::new() };
        self.unrecorded.insert((group, id), skips);
    }

    /// Whether the readers of some queue have to begin again.
    #[inline]
    pub(crate) fn has_restarts(&self) -> bool {
        !self.unrecorded.is_empty()
    }

    /// Whether a reader may fetch from `offset`, or has to go back to the group's offset first.
    pub(crate) fn admit_fetch(&mut self, reader: QueueReader, offset: u64, committed: u64) -> bool {
        let (group, id, member) = reader;
        let Some(skips) = self.unrecorded.get_mut(&(group, id)) else { return true };
        if committed >= skips.end {
            self.unrecorded.remove(&(group, id));
            return true;
        }
        if offset <= committed {
            skips.reached_by_reader.entry(member).or_default();
        }
        self.note_reached(reader, offset)
    }

    /// Records how far a reader has come. Returns whether it has had to begin again, and has.
    pub(crate) fn note_reached(&mut self, (group, id, member): QueueReader, offset: u64) -> bool {
        let skips = self.unrecorded.get_mut(&(group, id));
        let reached = skips.and_then(|it| it.reached_by_reader.get_mut(&member));
        reached.map(|reached| *reached = offset.max(*reached)).is_some()
    }

    /// Whether the shard knows all that a reader has skipped between the group's offset and `offset`.
    pub(crate) fn admits_commit(&self, reader: QueueReader, offset: u64, committed: u64) -> bool {
        let (group, id, member) = reader;
        self.unrecorded.get(&(group, id)).is_none_or(|skips| {
            let reached = skips.reached_by_reader.get(&member).copied().unwrap_or(0);
            offset.min(skips.end) <= reached.max(committed)
        })
    }

    pub(crate) fn forget_if(&mut self, should_remove: impl Fn(u32, QueueId) -> bool) {
        self.unrecorded.retain(|(group, id), _| !should_remove(*group, *id));
        self.readers.retain(|(group, id, _), _| !should_remove(*group, *id));
        self.count = self.readers.values().map(|it| it.offsets.len()).sum();
    }
}
