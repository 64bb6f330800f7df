//! Compares the messages of a source queue with their copies, one by one and in order.

use super::super::context::MirrorContext;
use super::super::copies::{self, PAGE_MESSAGES};
use super::super::ledger::QueueMapping;
use super::super::records::SourceMessage;
use super::super::requests::PULL_MESSAGES_MAX;
use ringmq::{Queue, Record};
use ringmq_gateway_rocketmq::codec::properties::SHARDING_KEY;
use std::collections::VecDeque;
use std::ops::Range;

/// Property that a broker adds when it dispatches a message to light message queues.
const LIGHT_QUEUE_OFFSETS: &str = "INNER_MULTI_QUEUE_OFFSET";

/// Mismatched messages: their number, and the source offset of the first.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct MismatchCount {
    pub(super) count: u64,
    pub(super) first_source_offset: u64,
}

impl MismatchCount {
    fn add(&mut self, offset: u64) {
        self.first_source_offset = if self.count == 0 { offset } else { self.first_source_offset };
        self.count += 1;
    }
}

/// How far a queue has been compared. Each round continues where the last one ended.
#[derive(Debug, Default)]
pub(super) struct QueueComparison {
    /// The offsets that the source has, and its end when the check began.
    pub(super) source_offsets: Range<u64>,
    pub(super) initial_end: Option<u64>,
    /// The next source offset to compare, and the next target offset to read.
    pub(super) next_source_offset: u64,
    next_target_offset: u64,
    buffered_copies: VecDeque<Record>,
    /// The target offset after the last copy that was compared.
    pub(super) copies_end: u64,
    /// The target queue has lost messages from its beginning.
    pub(super) has_expired: bool,
    /// The number of orphan ranges that were known when the comparison started.
    known_orphan_ranges: usize,
    pub(super) equal_count: u64,
    pub(super) different: MismatchCount,
    pub(super) missing: MismatchCount,
    /// Copies that have expired in the target. `duplicate_copies` counts duplicate copies.
    pub(super) expired_copies: u64,
    pub(super) duplicate_copies: u64,
    /// The source offset after the last message whose copy has expired.
    pub(super) expired_end: u64,
    /// Messages that producers have sent since the check began.
    pub(super) arrivals_since_start: u64,
    pub(super) has_sharding_keys: bool,
    /// Messages that are in light message queues too.
    pub(super) light_queue_messages: u64,
    /// When the source stored its last message.
    pub(super) newest_ms: Option<u64>,
}

impl QueueComparison {
    pub(super) async fn compare_new_messages(
        &mut self,
        cx: &MirrorContext,
        from: &Queue,
        to: Option<&QueueMapping>,
    ) -> anyhow::Result<()> {
        let link = cx.source_connection(&from.broker).await?;
        if let Some(orphans) =
            to.map(|to| to.orphans.len()).filter(|it| *it != self.known_orphan_ranges)
        {
            // The mirror has found that the source has other messages at offsets that may have been compared.
            *self = QueueComparison {
                known_orphan_ranges: orphans,
                initial_end: self.initial_end,
                ..QueueComparison::default()
            };
        }
        let bounds = link.offset_range(from).await?;
        if bounds.end != self.source_offsets.end && !bounds.is_empty() {
            self.newest_ms =
                link.message_at(from, bounds.end - 1).await?.map(|last| last.stored_ms);
        }
        self.source_offsets = bounds;
        let initial_end = *self.initial_end.get_or_insert(self.source_offsets.end);
        self.next_source_offset = self.next_source_offset.max(self.source_offsets.start);
        let Some(to) = to else { return Ok(()) };
        while self.next_source_offset < self.source_offsets.end {
            let pulled = link.pull(from, self.next_source_offset, PULL_MESSAGES_MAX, false).await?;
            anyhow::ensure!(
                pulled.next_offset > self.next_source_offset,
                "{from} of the source cannot be read at offset {}",
                self.next_source_offset
            );
            for original in &pulled.messages {
                if !self.try_compare_with_copy(cx, from, to, original).await? {
                    return Ok(());
                }
                self.next_source_offset = original.offset + 1;
                self.arrivals_since_start += u64::from(
                    original.offset >= initial_end && !original.was_delayed_or_transactional(),
                );
                self.has_sharding_keys |= original.property(SHARDING_KEY).is_some();
                self.light_queue_messages +=
                    u64::from(original.property(LIGHT_QUEUE_OFFSETS).is_some());
            }
            self.next_source_offset = pulled.next_offset;
        }
        Ok(())
    }

    /// Compares one source message with its copy. Returns `false` if the copy is still to come.
    async fn try_compare_with_copy(
        &mut self,
        cx: &MirrorContext,
        from: &Queue,
        to: &QueueMapping,
        original: &SourceMessage,
    ) -> anyhow::Result<bool> {
        if to.skipped.contains(&original.offset) {
            return Ok(true);
        }
        let name = copies::queue_name(from);
        loop {
            let Some(copy) = self.buffered_copies.front() else {
                let at = self.next_target_offset.max(to.floor);
                let pulled =
                    cx.admin.pull(&to.target_queue(from), at, PAGE_MESSAGES as usize).await?;
                self.has_expired |= pulled.min_offset > at;
                if pulled.next_offset <= at {
                    return Ok(false);
                }
                (self.buffered_copies, self.next_target_offset) =
                    (pulled.records.into(), pulled.next_offset);
                continue;
            };
            match copies::mark_if_copy_of(copy, &name, to).map(|mark| mark.offset) {
                Some(offset) if offset > original.offset => {
                    if self.has_expired {
                        self.expired_copies += 1;
                        self.expired_end = original.offset + 1;
                    } else {
                        self.missing.add(original.offset)
                    }
                    return Ok(true);
                }
                Some(offset) if offset == original.offset => {
                    if original.matches_record(copy) {
                        self.equal_count += 1
                    } else {
                        self.different.add(offset)
                    }
                    (self.has_expired, self.copies_end) = (false, copy.offset() + 1);
                    self.buffered_copies.pop_front();
                    return Ok(true);
                }
                // Before the first match, these are copies of messages that the source has deleted.
                Some(_) => self.duplicate_copies += u64::from(self.equal_count > 0),
                None => {}
            }
            self.buffered_copies.pop_front();
        }
    }
}
