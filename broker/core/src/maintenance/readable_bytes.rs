//! Measures what consumers can read of a topic on one shard, and finds its oldest messages.
//!
//! Invariants:
//! - a size is never too large: what is not measured yet, or cannot be read, counts as 0;
//! - only visible messages count, and none of a queue that is closed by a move;
//! - an index is read only for a segment in which a queue's first offset lies;
//! - each call does at most the work that it is given, and the next one continues there.

use crate::context::ShardContext;
use crate::context::index_reads::prefetch_pages;
use crate::interface::Outbox;
use crate::queue::EntryLocation;
use crate::queue::locate::{LocateResult, locate, record_position};
use std::collections::BTreeMap;

/// Whether a call has reached its end. If not, it ran out of work or waits for an index.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum StepProgress {
    Finished,
    Unfinished,
}

/// The size of a topic on this shard.
#[derive(Debug, Default)]
pub(super) struct ReadableTopicSize {
    /// The version of the topic, and the generation of the indexes, that were measured.
    measured_for: (u64, u64),
    queues_by_slot: BTreeMap<u32, QueueSize>,
}

/// A queue has two ranges, because a sealed segment's bytes are known without reading its entries.
#[derive(Debug, Default)]
struct QueueSize {
    indexed: MeasuredOffsets,
    in_memory: MeasuredOffsets,
    /// No readable record lies before this position.
    oldest_position: u64,
}

/// The bytes of the records from one offset up to another.
#[derive(Debug, Default)]
struct MeasuredOffsets {
    from: u64,
    to: u64,
    bytes: u64,
}

/// Messages that are to expire.
#[derive(Debug, Default)]
pub(super) struct OldestMessages {
    /// The new first offset of each queue.
    pub(super) min_offsets_by_slot: BTreeMap<u32, u64>,
    bytes: u64,
}

impl ReadableTopicSize {
    pub(super) fn bytes(&self) -> u64 {
        self.queues_by_slot.values().map(QueueSize::bytes).sum()
    }

    /// Brings the size up to date. `work` is the number of entries that may still be examined.
    pub(super) fn measure(
        &mut self,
        cx: &mut ShardContext,
        topic: u32,
        work: &mut usize,
        out: &mut Outbox,
    ) -> StepProgress {
        let version = cx.state.registry.topic(topic).map_or(0, |it| it.version);
        let current = (version, cx.indexes.generation());
        if std::mem::replace(&mut self.measured_for, current) != current {
            self.queues_by_slot.clear();
        }
        let mut progress = StepProgress::Finished;
        for slot in cx.state.queues.slots_of(topic).to_vec() {
            let queue = cx.state.queues.at(slot);
            if cx.state.registry.is_queue_closed_by_move(queue.id) {
                continue;
            }
            let (min, end) = (queue.min_offset, queue.visible_end);
            let indexed_end = queue.indexed_ranges.back().map_or(min, |it| it.end().max(min));
            let size = self.queues_by_slot.entry(slot).or_default();
            progress = progress
                .max(size.indexed.extend(cx, slot, min..indexed_end.min(end), work, out))
                .max(size.in_memory.extend(cx, slot, indexed_end..end, work, out));
            let queue = cx.state.queues.at_mut(slot);
            if size.indexed.to == indexed_end && size.in_memory.to == queue.next {
                // Quotas count this. Its estimate is far off if the expired messages were larger
                // than the others.
                queue.bytes = size.bytes();
            }
        }
        progress
    }

    /// Selects the oldest messages, which have at most `bytes.end` together, and if possible
    /// `bytes.start`. The size must be up to date, and no longer includes them.
    pub(super) fn take_oldest(
        &mut self,
        cx: &mut ShardContext,
        bytes: std::ops::Range<u64>,
        work: &mut usize,
        out: &mut Outbox,
    ) -> (OldestMessages, StepProgress) {
        let mut taken = OldestMessages::default();
        while taken.bytes < bytes.start {
            let Some(oldest) = self.oldest_position() else { break };
            // Records do not overlap, so those that end here have at most the bytes that are left.
            // That spares merging the queues.
            let horizon = oldest.saturating_add(bytes.end - taken.bytes);
            let bytes_before = taken.bytes;
            let mut progress = StepProgress::Finished;
            for (slot, size) in &mut self.queues_by_slot {
                if size.oldest_position <= horizon {
                    progress =
                        progress.max(size.take_before(cx, *slot, horizon, &mut taken, work, out));
                }
            }
            *work = work.saturating_sub(self.queues_by_slot.len());
            if progress == StepProgress::Unfinished {
                return (taken, progress);
            }
            if taken.bytes == bytes_before && self.oldest_position() == Some(oldest) {
                break;
            }
        }
        assert!(taken.bytes <= bytes.end, "nothing expires by size below the limit");
        (taken, StepProgress::Finished)
    }

    fn oldest_position(&self) -> Option<u64> {
        self.queues_by_slot.values().filter(|it| it.bytes() > 0).map(|it| it.oldest_position).min()
    }
}

impl QueueSize {
    fn bytes(&self) -> u64 {
        self.indexed.bytes + self.in_memory.bytes
    }

    /// Takes the records that end at or before the position `horizon`.
    fn take_before(
        &mut self,
        cx: &mut ShardContext,
        slot: u32,
        horizon: u64,
        taken: &mut OldestMessages,
        work: &mut usize,
        out: &mut Outbox,
    ) -> StepProgress {
        for range in [&mut self.indexed, &mut self.in_memory] {
            let mut offset = range.from;
            while offset < range.to {
                if *work == 0 {
                    return StepProgress::Unfinished;
                }
                let (base, entries) = match locate_entries(cx, slot, offset) {
                    LocateResult::Found(base, entries) => (base, entries),
                    LocateResult::LostUntil(next) | LocateResult::JumpedTo(next) => {
                        offset = next;
                        continue;
                    }
                    LocateResult::NeedsPages(pages) => {
                        prefetch_pages(cx, pages, out);
                        return StepProgress::Unfinished;
                    }
                    LocateResult::Unreadable | LocateResult::NotFound => {
                        return StepProgress::Finished;
                    }
                };
                let first = offset;
                let mut is_at_horizon = false;
                for entry in entries.iter().take((range.to - offset) as usize) {
                    let bytes = u64::from(entry.bytes);
                    self.oldest_position = record_position(base, entry);
                    is_at_horizon = self.oldest_position + bytes > horizon;
                    if is_at_horizon {
                        break;
                    }
                    offset += 1;
                    range.bytes = range.bytes.saturating_sub(bytes);
                    taken.bytes += bytes;
                }
                if offset > first {
                    range.from = offset;
                    taken.min_offsets_by_slot.insert(slot, offset);
                }
                *work = work.saturating_sub((offset - first) as usize + 1);
                if is_at_horizon {
                    return StepProgress::Finished;
                }
            }
        }
        StepProgress::Finished
    }
}

impl MeasuredOffsets {
    /// Measures these offsets. If they begin where they did before, only the new ones are examined.
    fn extend(
        &mut self,
        cx: &mut ShardContext,
        slot: u32,
        offsets: std::ops::Range<u64>,
        work: &mut usize,
        out: &mut Outbox,
    ) -> StepProgress {
        if self.from != offsets.start {
            *self = MeasuredOffsets { from: offsets.start, to: offsets.start, bytes: 0 };
        }
        while self.to < offsets.end {
            if *work == 0 {
                return StepProgress::Unfinished;
            }
            *work -= 1;
            let unreadable_until = match cx.state.queues.at(slot).find(self.to) {
                Some(EntryLocation::Disk(stretch, 0)) if stretch.end() > offsets.end => break,
                Some(EntryLocation::Disk(stretch, 0)) => {
                    self.to = stretch.end();
                    self.bytes += u64::from(stretch.bytes);
                    continue;
                }
                Some(EntryLocation::Disk(stretch, _)) => stretch.end(),
                _ => offsets.end,
            };
            match locate_entries(cx, slot, self.to) {
                LocateResult::Found(_, entries) => {
                    let entries = &entries[..entries.len().min((offsets.end - self.to) as usize)];
                    self.to += entries.len() as u64;
                    self.bytes += entries.iter().map(|it| u64::from(it.bytes)).sum::<u64>();
                    *work = work.saturating_sub(entries.len());
                }
                LocateResult::LostUntil(next) | LocateResult::JumpedTo(next) => {
                    self.to = next.min(offsets.end)
                }
                LocateResult::NeedsPages(pages) => {
                    prefetch_pages(cx, pages, out);
                    return StepProgress::Unfinished;
                }
                LocateResult::Unreadable | LocateResult::NotFound => {
                    self.to = unreadable_until.min(offsets.end)
                }
            }
        }
        StepProgress::Finished
    }
}

fn locate_entries(cx: &mut ShardContext, slot: u32, offset: u64) -> LocateResult<'_> {
    let ShardContext { state, log, index_pages, index_entry_buffer, .. } = cx;
    locate(&state.queues, log, index_pages, index_entry_buffer, slot, offset, u32::MAX)
}
