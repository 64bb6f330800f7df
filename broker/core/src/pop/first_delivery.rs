//! Delivers new messages to a group: from `next` on, without those that do not match the filter. A
//! message is held back while its lane is with another consumer (`lanes.rs`).
//!
//! Invariant: a message that a split gives to the other group is never left to other filters. So
//! redeliveries need not apply the split, and `canary stop --return` can use them.

use crate::context::ShardContext;
use crate::filter::MessageFilter;
use crate::filter::split::SplitSide;
use crate::interface::BlockSlice;
use crate::peer::QueueId;
use crate::pop::before_flush::poppable_end;
use crate::pop::collect::{FILTER_WORK_MAX, RecordLookup, load_record, matches_sql};
use crate::pop::collector::{PopCollector, RequiredRead, apply_op, record_expired_or_lost};
use crate::pop::pending::PendingPops;
use crate::pop::response::PoppedBytes;
use crate::queue::locate::{LocateResult, locate, record_position};
use crate::state::ShardState;
use crate::state::in_flight::{InFlightMessage, QueuePopState};
use crate::state::pop_ops::PopOp;
use ringmq_schema::error::Status;
use ringmq_schema::record::RecordHeader;
use ringmq_schema::zerocopy::FromBytes;
use std::rc::Rc;

/// Maximum messages that one step holds back: each is read for its message group.
const HELD_BACK_MAX: u32 = 1_024;
/// After this many messages without a delivery the position is logged. Fewer are examined again
/// after a restart.
const LOG_NEXT_AFTER: u64 = 1_000;

/// The next messages of a queue that may match a pop's filter, found in the index.
struct FilterCandidateBatch {
    /// Offset, position and length of each candidate.
    found: Vec<(u64, u64, u32)>,
    /// Sorted offsets between the candidates that are left to other filters.
    unmatched_offsets: Vec<u64>,
    /// The offset after the last one examined.
    scanned_end_offset: u64,
    stop_reason: ScanStopReason,
}

enum ScanStopReason {
    /// The queue has no more messages.
    EndOfQueue,
    /// The limit of messages left to other filters is reached.
    UnmatchedLimit,
    /// The requested number of messages was found.
    Enough,
    NeedsRead(RequiredRead),
    Unreadable,
    BudgetSpent,
}

/// What the record of a candidate shows.
enum Examined {
    Matches,
    Unmatched,
    /// The group's split gives it to the other group.
    ForOtherGroup,
    /// The filter's work is spent, or it needs a turn to call functions.
    Undecided,
}

impl PendingPops {
    /// Delivers new messages of a queue.
    pub(super) fn collect_new(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        collector: &mut PopCollector<'_>,
    ) {
        let group = collector.pending.group;
        let id = collector.queue(queue_index).id;
        let (start, claimed) = cx
            .state
            .pops
            .get(group, id)
            .map_or((0, 0), |it| (it.next_offset(), it.claimed_count()));
        let delivered = collector.collected.records.len();
        let next = self.deliver_candidates(cx, queue_index, collector);
        assert!(next >= start, "no message is new twice");
        let has_delivered = collector.collected.records.len() > delivered;
        if has_delivered {
            // promise: bounded. A lowered limit or a move can leave more in flight.
            let count = cx.state.pops.get(group, id).map_or(0, QueuePopState::claimed_count);
            assert!(count <= claimed.max(cx.config.pop_in_flight), "a pop keeps the limit");
        }
        collector.pending.missed.truncate_at(id.queue, next);
        // At the in-flight limit `next` did not move, and the expired messages are reported later.
        let min = cx.state.queues.at(collector.queue(queue_index).slot).min_offset.min(next);
        if start < min {
            record_expired_or_lost(cx, queue_index, start..min, collector);
        }
        cx.state.pops.apply(group, id, PopOp::AdvanceTo { next });
        // After the removal of its split, a stable group would get what it examines again.
        let is_stable =
            collector.pending.split.as_ref().is_some_and(|it| it.side == SplitSide::Stable);
        let unlogged_max = if is_stable { 1 } else { LOG_NEXT_AFTER };
        if next - start >= unlogged_max || has_delivered {
            collector.ops.add(id, PopOp::AdvanceTo { next });
        }
    }

    /// Delivers new messages until a limit is reached. Returns the next offset to examine.
    fn deliver_candidates(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        collector: &mut PopCollector<'_>,
    ) -> u64 {
        let group = collector.pending.group;
        let id = collector.queue(queue_index).id;
        let mut next = cx.state.pops.get(group, id).map_or(0, QueuePopState::next_offset);
        loop {
            let in_flight = cx.state.pops.get(group, id).map_or(0, QueuePopState::claimed_count);
            let capacity = collector
                .remaining_capacity()
                .min(cx.config.pop_in_flight.saturating_sub(in_flight))
                .min(cx.config.pops_in_flight.saturating_sub(cx.state.pops.in_flight()));
            if capacity == 0 {
                return next;
            }
            let FilterCandidateBatch {
                found,
                unmatched_offsets: unmatched,
                scanned_end_offset: end,
                stop_reason,
            } = scan_candidates(cx, queue_index, next, capacity, collector);
            let mut unmatched = unmatched.into_iter().peekable();
            if let Some((_, position, _)) = found.last() {
                cx.state.pops.set_delivered_position(group, id, *position, cx.now);
            }
            let visible = cx.state.queues.at(collector.queue(queue_index).slot).visible_end;
            for (offset, position, bytes) in found {
                while let Some(earlier) = unmatched.next_if(|unmatched| *unmatched < offset) {
                    self.leave_to_other_filters(cx, queue_index, earlier, collector);
                }
                if offset >= visible {
                    let piece = PoppedBytes::Unflushed(position, bytes);
                    if !self.deliver(
                        cx,
                        queue_index,
                        offset,
                        InFlightMessage::held_back(0),
                        piece,
                        collector,
                    ) {
                        return offset;
                    }
                    continue;
                }
                let slice = match load_record(cx, queue_index, offset, position, bytes, collector) {
                    RecordLookup::Found(slice) => slice,
                    RecordLookup::ExpiredOrLost => {
                        record_expired_or_lost(cx, queue_index, offset..offset + 1, collector);
                        continue;
                    }
                    RecordLookup::NotYetReadable | RecordLookup::FilteredOut => return offset,
                };
                match examine(cx, &slice, position, bytes, collector) {
                    Examined::Matches => {}
                    Examined::Undecided => return offset,
                    Examined::Unmatched if collector.pending.keep_unmatched_filter_id.is_some() => {
                        if unmatched_capacity(cx, group, id) == 0 {
                            return offset;
                        }
                        self.leave_to_other_filters(cx, queue_index, offset, collector);
                        continue;
                    }
                    Examined::Unmatched | Examined::ForOtherGroup => continue,
                }
                let lane = if collector.may_have_ordering_lanes() {
                    collector.ordering_key_hash_of(&slice)
                } else {
                    0
                };
                let flight = InFlightMessage::held_back(lane);
                if lane != 0 && !self.may_deliver_in_lane(cx, queue_index, lane, collector) {
                    collector.held_back += 1;
                    self.hold_back(cx, queue_index, offset, flight, collector);
                } else if !self.deliver(
                    cx,
                    queue_index,
                    offset,
                    flight,
                    PoppedBytes::Ready(slice),
                    collector,
                ) {
                    return offset;
                }
            }
            unmatched
                .for_each(|offset| self.leave_to_other_filters(cx, queue_index, offset, collector));
            next = end;
            match stop_reason {
                ScanStopReason::Enough if collector.held_back < HELD_BACK_MAX => {}
                ScanStopReason::Enough | ScanStopReason::BudgetSpent => {
                    collector.collected.is_budget_spent = true;
                    return next;
                }
                ScanStopReason::EndOfQueue | ScanStopReason::UnmatchedLimit => return next,
                ScanStopReason::NeedsRead(need) => {
                    collector.require_read(queue_index, need);
                    return next;
                }
                ScanStopReason::Unreadable => {
                    collector.pending.queues[queue_index].has_read_failed = true;
                    return next;
                }
            }
        }
    }

    /// Leaves a message to other filters.
    fn leave_to_other_filters(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        offset: u64,
        collector: &mut PopCollector<'_>,
    ) {
        let group = collector.pending.group;
        let id = collector.queue(queue_index).id;
        apply_op(
            cx,
            queue_index,
            PopOp::InFlight { offset, message: InFlightMessage::held_back(0) },
            collector,
        );
        if let Some(filter) = &collector.pending.keep_unmatched_filter_id {
            cx.state.pops.mark_skipped(group, id, offset, filter);
        }
        // Another pop may wait for this message.
        self.schedule_redelivery(collector.now_ms);
    }
}

/// Applies the group's split and the pop's filter to the record of a candidate.
#[inline]
fn examine(
    cx: &mut ShardContext,
    slice: &BlockSlice,
    position: u64,
    bytes: u32,
    collector: &mut PopCollector<'_>,
) -> Examined {
    let has_split = collector.pending.split.is_some();
    if !has_split && !collector.pending.filter.as_ref().is_some_and(MessageFilter::needs_record) {
        return Examined::Matches;
    }
    if collector.filter_work >= FILTER_WORK_MAX {
        collector.collected.is_budget_spent = true;
        return Examined::Undecided;
    }
    if let Some(split) = &collector.pending.split {
        let verdict = split.evaluate(slice.bytes(), cx.log.tail.slice(position, bytes).is_none());
        collector.filter_work = collector.filter_work.saturating_add(verdict.work_cost);
        if !verdict.is_match {
            return Examined::ForOtherGroup;
        }
    }
    let is_match = match &collector.pending.filter {
        Some(MessageFilter::Sql(sql)) => {
            matches_sql(cx, &Rc::clone(sql), slice, position, bytes, collector)
        }
        Some(MessageFilter::Tags(tags)) => {
            let header = RecordHeader::ref_from_prefix(slice.bytes()).ok();
            Some(header.is_none_or(|(header, _)| tags.contains(&header.tag_hash.get())))
        }
        Some(MessageFilter::Split(_)) | None => Some(true),
    };
    is_match
        .map_or(Examined::Undecided, |it| if it { Examined::Matches } else { Examined::Unmatched })
}

/// How many more messages of a queue the filters of a group may leave to others.
fn unmatched_capacity(cx: &ShardContext, group: u32, id: QueueId) -> usize {
    let unmatched = cx.state.pops.get(group, id).map_or(0, QueuePopState::unclaimed_count);
    let all = cx.config.pops_in_flight.saturating_sub(cx.state.pops.in_flight());
    cx.config.pop_unmatched.saturating_sub(unmatched).min(all)
}

/// Finds the next messages that may match the filter, at most `capacity`.
fn scan_candidates(
    cx: &mut ShardContext,
    queue_index: usize,
    from: u64,
    capacity: usize,
    collector: &mut PopCollector<'_>,
) -> FilterCandidateBatch {
    let limit = poppable_end(cx, queue_index, collector);
    let keeps_unmatched = collector.pending.keep_unmatched_filter_id.is_some();
    let unmatched_max =
        unmatched_capacity(cx, collector.pending.group, collector.queue(queue_index).id);
    let ShardContext {
        log,
        index_pages,
        index_entry_buffer: scratch,
        metrics,
        state: ShardState { queues, .. },
        ..
    } = cx;
    let slot = collector.queue(queue_index).slot;
    let queue = queues.at(slot);
    let (filter, split) = (collector.pending.filter.as_ref(), collector.pending.split.as_ref());
    let max_entries = if filter.is_none() && split.is_none() { capacity as u32 } else { u32::MAX };
    // Only its record shows whether an unmatched message is one of this group.
    let filter = filter.filter(|_| !keeps_unmatched || split.is_none());
    let keeps_unmatched = keeps_unmatched && split.is_none();
    let found = Vec::new();
    let unmatched = Vec::new();
    let end = from.max(queue.min_offset);
    let mut ahead = FilterCandidateBatch {
        found,
        unmatched_offsets: unmatched,
        scanned_end_offset: end,
        stop_reason: ScanStopReason::EndOfQueue,
    };
    while ahead.scanned_end_offset < limit {
        if ahead.found.len() >= capacity {
            ahead.stop_reason = ScanStopReason::Enough;
            break;
        }
        let (base, entries) = match locate(
            queues,
            log,
            index_pages,
            scratch,
            slot,
            ahead.scanned_end_offset,
            max_entries,
        ) {
            LocateResult::Found(base, entries) => (base, entries),
            LocateResult::NeedsPages(page) => {
                ahead.stop_reason = ScanStopReason::NeedsRead(RequiredRead::IndexPages(page));
                break;
            }
            LocateResult::JumpedTo(next) => {
                ahead.scanned_end_offset = next;
                continue;
            }
            LocateResult::LostUntil(_) if cx.repairs.awaits_missing_rows(cx.now) => break,
            LocateResult::LostUntil(next) => {
                let end = next.min(limit);
                metrics.corrupt_reads += end - ahead.scanned_end_offset;
                let queue = collector.pending.queues[queue_index].id.queue;
                collector.pending.missed.add(queue, ahead.scanned_end_offset..end, Status::Corrupt);
                ahead.scanned_end_offset = end;
                continue;
            }
            LocateResult::Unreadable => {
                ahead.stop_reason = ScanStopReason::Unreadable;
                break;
            }
            LocateResult::NotFound => break,
        };
        for entry in entries {
            if ahead.scanned_end_offset >= limit || ahead.found.len() >= capacity {
                break;
            }
            if filter.is_none_or(|it| it.may_match(entry))
                && split.is_none_or(|it| it.may_admit(entry))
            {
                ahead.found.push((
                    ahead.scanned_end_offset,
                    record_position(base, entry),
                    entry.bytes,
                ));
            } else if collector.filter_work >= FILTER_WORK_MAX {
                ahead.stop_reason = ScanStopReason::BudgetSpent;
                return ahead;
            } else if keeps_unmatched && ahead.unmatched_offsets.len() >= unmatched_max {
                ahead.stop_reason = ScanStopReason::UnmatchedLimit;
                return ahead;
            } else {
                collector.filter_work += 1;
                ahead.unmatched_offsets.extend(keeps_unmatched.then_some(ahead.scanned_end_offset));
            }
            ahead.scanned_end_offset += 1;
        }
    }
    ahead
}
