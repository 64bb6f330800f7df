//! What one pop has collected in a step, and what it must read to get more.

use crate::context::ShardContext;
use crate::pop::pending::{PendingPop, PopRequestQueue};
use crate::pop::response::PoppedBytes;
use crate::queue::locate::IndexPageRange;
use crate::reads::record_slices::ReadBlock;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::error::Status;
use ringmq_schema::pop::Popped;
use std::ops::Range;

/// What must be read before a pop continues.
#[derive(Debug, Clone, Copy)]
pub(crate) enum RequiredRead {
    /// Pages of an index.
    IndexPages(IndexPageRange),
    /// A record, by position and length.
    Record(u64, u32),
}

/// The messages collected for a pop in one step.
#[derive(Debug)]
pub(crate) struct CollectedMessages {
    pub(crate) records: Vec<Popped>,
    pub(crate) record_bytes: Vec<PoppedBytes>,
    /// The first read that is needed, with the index of its queue.
    pub(crate) required_read: Option<(usize, RequiredRead)>,
    /// Stopped early because the step's budget is spent: there may be more messages.
    pub(crate) is_budget_spent: bool,
    /// Stopped early because the filter needs a turn to call functions.
    pub(crate) awaits_filter_function: bool,
}

/// The working state while messages are collected for one pop.
pub(crate) struct PopCollector<'a> {
    pub(crate) pending: &'a mut PendingPop,
    pub(crate) ops: &'a mut PopOpWriter,
    /// The current time, from [`crate::pop::PopTable::now_ms`].
    pub(crate) now_ms: i64,
    /// Each message has a lane, which has one message in flight at a time.
    pub(crate) is_fifo: bool,
    /// The ordering lane is the whole queue, and not the message group.
    pub(super) is_queue_ordered: bool,
    /// The messages are retries, whose headers have their earlier attempts.
    pub(super) is_retry_topic: bool,
    pub(super) receipt_nonce: u64,
    pub(super) bytes: u64,
    pub(super) is_full: bool,
    /// Maximum number of messages to collect.
    pub(super) max_messages: usize,
    /// Work of the filter so far.
    pub(crate) filter_work: u32,
    pub(super) held_back: u32,
    pub(crate) dead_lettered: usize,
    pub(super) collected: CollectedMessages,
    /// The window that had the last record from disk, with its position.
    pub(super) last_read_window: Option<ReadBlock>,
    /// The read that the last served queue needs.
    pub(super) last_required_read: Option<RequiredRead>,
}

impl<'a> PopCollector<'a> {
    pub(crate) fn new(
        pending: &'a mut PendingPop,
        ops: &'a mut PopOpWriter,
        now_ms: i64,
        nonce: u64,
        is_fifo: bool,
    ) -> PopCollector<'a> {
        let collected = CollectedMessages {
            records: Vec::new(),
            record_bytes: Vec::new(),
            required_read: None,
            is_budget_spent: false,
            awaits_filter_function: false,
        };
        PopCollector {
            max_messages: pending.max_records,
            pending,
            ops,
            now_ms,
            is_fifo,
            is_queue_ordered: false,
            is_retry_topic: false,
            receipt_nonce: nonce,
            bytes: 0,
            is_full: false,
            filter_work: 0,
            held_back: 0,
            dead_lettered: 0,
            collected,
            last_read_window: None,
            last_required_read: None,
        }
    }

    pub(crate) fn queue(&self, queue_index: usize) -> PopRequestQueue {
        self.pending.queues[queue_index]
    }

    /// How many more messages may be collected.
    pub(crate) fn remaining_capacity(&self) -> usize {
        if self.is_full {
            0
        } else {
            self.max_messages.saturating_sub(self.collected.records.len())
        }
    }

    pub(super) fn require_read(&mut self, queue_index: usize, need: RequiredRead) {
        self.collected.required_read.get_or_insert((queue_index, need));
        self.last_required_read = Some(need);
    }

    /// Reserves space for a message in the response, and returns whether it fits. The first one
    /// always does.
    pub(super) fn try_reserve_response_bytes(&mut self, piece: &PoppedBytes) -> bool {
        let bytes = piece.len();
        self.is_full |= self.bytes > 0 && self.bytes + bytes > self.pending.max_bytes;
        self.bytes += if self.is_full { 0 } else { bytes };
        !self.is_full
    }
}

/// Applies a change to the in-flight state, in memory and in the log.
pub(super) fn apply_op(
    cx: &mut ShardContext,
    queue_index: usize,
    op: PopOp,
    collector: &mut PopCollector<'_>,
) {
    let id = collector.queue(queue_index).id;
    cx.state.pops.apply(collector.pending.group, id, op);
    collector.ops.add(id, op);
}

/// Records that a group misses these messages of a queue.
pub(super) fn record_expired_or_lost(
    cx: &ShardContext,
    queue_index: usize,
    offsets: Range<u64>,
    collector: &mut PopCollector<'_>,
) {
    let pop_queue = collector.queue(queue_index);
    // Retention has removed those before `min`; the others are corrupt.
    let queue = cx.state.queues.at(pop_queue.slot);
    let missed = &mut collector.pending.missed;
    for part in queue.jumps().parts(offsets) {
        let min = queue.min_offset.clamp(part.start, part.end);
        missed.add(queue.id.queue, part.start..min, Status::OffsetOutOfRange);
        missed.add(queue.id.queue, min..part.end, Status::Corrupt);
    }
}
