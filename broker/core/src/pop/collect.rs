//! Collects messages for a pop: first those that are due for redelivery, then new ones, as far as
//! their bytes are in memory.
//!
//! A message that is collected is in flight: the record of its delivery is appended in the same
//! step. Messages are not reserved while they are read from disk: the first pop to continue gets
//! them.

use crate::context::ShardContext;
use crate::context::index_reads::prefetch_pages;
use crate::context::record_reads::{cached_record, prefetch_record, read_ahead_from};
use crate::filter::{MessageFilter, SqlFilter};
use crate::interface::{BlockSlice, Outbox};
use crate::pop::collector::{
    CollectedMessages, PopCollector, RequiredRead, apply_op, record_expired_or_lost,
};
use crate::pop::dead_letters::move_to_dead_letters;
use crate::pop::pending::{PendingPop, PendingPops, PopRequestQueue};
use crate::pop::receipts::wake_if_held_back;
use crate::pop::response::PoppedBytes;
use crate::queue::locate::{LocateResult, locate, record_position};
use crate::reads::record_slices::{ReadBlock, is_intact, slice_from_cached};
use crate::state::ShardState;
use crate::state::in_flight::{DeliveryNote, InFlightMessage, QueuePopState};
use crate::state::pop_ops::{PopOp, PopOpWriter};
use ringmq_schema::admin::MessageType;
use ringmq_schema::names::RETRY_PREFIX;
use ringmq_schema::pop::Popped;
use ringmq_schema::record::RecordHeader;
use ringmq_schema::zerocopy::FromBytes;

/// Maximum messages that one step moves to the dead letters.
pub(super) const DEAD_LETTERS_PER_STEP: usize = 64;
/// Work budget of a filter in one step, the same as for a fetch.
pub(super) const FILTER_WORK_MAX: u32 = 50_000;
/// This many available messages are listed at once for a filter.
const FILTER_BATCH_SIZE: usize = 64;

/// The outcome of looking for a record.
pub(crate) enum RecordLookup {
    Found(BlockSlice),
    /// The record expired, or is lost to corruption.
    ExpiredOrLost,
    /// The record must be read or repaired first, or cannot be read.
    NotYetReadable,
    FilteredOut,
}

impl PendingPops {
    /// Collects messages for a pop, and adds the state changes to be logged to `ops`.
    pub(crate) fn collect(
        &mut self,
        cx: &mut ShardContext,
        pending: &mut PendingPop,
        ops: &mut PopOpWriter,
        out: &mut Outbox,
    ) -> CollectedMessages {
        let now = cx.now;
        let settings = cx.state.registry.topic(pending.topic).map(|topic| &topic.settings);
        let is_fifo = settings.is_some_and(|s| s.message_type == MessageType::Fifo.0);
        let mut is_limited = settings.is_some_and(|s| s.consume_rate > 0);
        let is_retry_topic = settings.is_some_and(|s| s.name.starts_with(RETRY_PREFIX));
        let order = self.queue_order(cx, pending);
        let now_ms = cx.state.pops.now_ms(now);
        let nonce = cx.state.pops.new_nonce();
        if pending.sticky_property.is_some() {
            self.bindings.keep_alive(pending.reply_to.connection, now_ms);
        }
        let mut collector = PopCollector::new(pending, ops, now_ms, nonce, is_fifo);
        let group = cx.state.registry.group(collector.pending.group);
        collector.is_queue_ordered = !is_fifo && group.is_some_and(|group| group.settings.orderly);
        collector.is_fifo |= collector.is_queue_ordered;
        collector.is_retry_topic = is_retry_topic;
        let may_consume = group.is_some_and(|group| group.settings.consume_enabled);
        is_limited |= group.is_some_and(|group| group.settings.consume_rate > 0);
        (collector.pending.throttled_until_us, collector.pending.is_throttled) = (None, false);
        if is_limited {
            collector.max_messages =
                collector.max_messages.min(messages_allowed_by_rate(cx, collector.pending, now_ms));
        }
        for queue_index in order.take_while(|_| may_consume) {
            let pop_queue = collector.queue(queue_index);
            if collector.remaining_capacity() == 0 {
                break;
            }
            // promise: one-owner
            if cx.state.offsets.is_owned(collector.pending.group, pop_queue.id) {
                continue;
            }
            let queue = cx.state.queues.at(pop_queue.slot);
            if queue.visible_end < queue.next {
                cx.log.request_sync(cx.log.appended());
            }
            if !pop_queue.has_read_failed
                && self.collect_redeliveries(cx, queue_index, &mut collector, out)
                && self.collect_bound_lanes(cx, queue_index, &mut collector)
            {
                self.collect_new(cx, queue_index, &mut collector);
            }
            // What this queue needs is read ahead: while others have enough messages, no pop would
            // ever wait for it.
            if let Some(need) = collector.last_required_read.take()
                && !prefetch(cx, need, out)
            {
                break;
            }
        }
        if let Some(ReadBlock { start_position: start, .. }) = collector.last_read_window {
            read_ahead_from(cx, start, out);
        }
        if is_limited {
            let PendingPop { group, topic, .. } = *collector.pending;
            cx.count_delivered(group, topic, collector.collected.records.len() as u32);
        }
        collector.collected
    }

    /// The order in which the queues of a pop are served. The queue for which something was just
    /// read comes first, then the one whose next message is furthest back in the log, so that one
    /// window serves several queues. Ties are served round-robin.
    fn queue_order(
        &mut self,
        cx: &mut ShardContext,
        pending: &PendingPop,
    ) -> impl Iterator<Item = usize> + use<> {
        let count = pending.queues.len();
        let rotation = self.round_robin_counter;
        self.round_robin_counter = rotation.wrapping_add(1);
        let turns = (0..count).map(|turn| (rotation % count + turn) % count);
        let mut order: Vec<(u64, usize)> = turns
            .map(|queue_index| {
                let flights = cx.state.pops.get(pending.group, pending.queues[queue_index].id);
                (flights.map_or(0, QueuePopState::delivered_position), queue_index)
            })
            .collect();
        order.sort_by_key(|(reached, queue_index)| {
            (pending.last_read_queue != Some(*queue_index), *reached)
        });
        order.into_iter().map(|(_, queue_index)| queue_index)
    }

    /// Delivers messages whose invisible time has expired, and those that other filters left.
    /// Returns whether new ones may follow.
    fn collect_redeliveries(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        collector: &mut PopCollector<'_>,
        out: &mut Outbox,
    ) -> bool {
        let group = collector.pending.group;
        let id = collector.queue(queue_index).id;
        loop {
            let Some(flights) = cx.state.pops.get(group, id) else { return false };
            let capacity = collector.remaining_capacity();
            let is_open = |flight: &InFlightMessage| {
                self.may_claim_lane(queue_index, flight.ordering_key_hash, collector)
            };
            let expired: Vec<(u64, InFlightMessage)> =
                match &collector.pending.keep_unmatched_filter_id {
                    _ if capacity == 0 => Vec::new(),
                    Some(filter) => flights
                        .expired_for_filter(filter, collector.now_ms)
                        .filter(|(_, it)| is_open(it))
                        .take(FILTER_BATCH_SIZE)
                        .collect(),
                    None => flights
                        .expired(collector.now_ms)
                        .filter(|(_, it)| is_open(it))
                        .take(capacity)
                        .collect(),
                };
            if expired.is_empty() {
                return true;
            }
            let filter = collector.pending.filter.clone();
            for (offset, flight) in expired {
                // The message was popped before it was durable, and the device has not finished its
                // write.
                if offset >= cx.state.queues.at(collector.queue(queue_index).slot).visible_end {
                    return true;
                }
                let is_exhausted = flight.is_out_of_attempts(cx.max_attempts(group));
                let is_examined = !is_exhausted
                    && (collector.pending.keep_unmatched_filter_id.is_some()
                        || flight.is_unclaimed());
                let filter = filter.as_ref().filter(|_| is_examined);
                let slice = match find_matching(cx, queue_index, offset, filter, collector) {
                    RecordLookup::Found(slice) => slice,
                    RecordLookup::FilteredOut => {
                        self.skip_unmatched(cx, queue_index, offset, flight, collector);
                        continue;
                    }
                    RecordLookup::ExpiredOrLost => {
                        record_expired_or_lost(cx, queue_index, offset..offset + 1, collector);
                        apply_op(cx, queue_index, PopOp::Done { offset }, collector);
                        continue;
                    }
                    RecordLookup::NotYetReadable => return false,
                };
                let was_left = flight.is_unclaimed();
                let flights = cx.state.pops.get(group, id);
                // For a message that another filter left, the message group is only known now.
                let is_new = flight.ordering_key_hash == 0
                    && collector.may_have_ordering_lanes()
                    && !is_exhausted;
                let lane = if is_new {
                    collector.ordering_key_hash_of(&slice)
                } else {
                    flight.ordering_key_hash
                };
                let flight = InFlightMessage { ordering_key_hash: lane, ..flight };
                let is_behind =
                    lane != 0 && flights.is_some_and(|f| f.is_lane_busy_before(lane, offset));
                if is_behind || !self.may_claim_lane(queue_index, lane, collector) {
                    self.hold_back(cx, queue_index, offset, flight, collector);
                    continue;
                }
                if is_exhausted {
                    collector.dead_lettered += 1;
                    if collector.dead_lettered > DEAD_LETTERS_PER_STEP {
                        collector.collected.is_budget_spent = true;
                        return false;
                    }
                    move_to_dead_letters(cx, queue_index, offset, flight, &slice, collector, out);
                } else {
                    if was_left {
                        wake_if_held_back(cx, group, id);
                    }
                    if !self.deliver(
                        cx,
                        queue_index,
                        offset,
                        flight,
                        PoppedBytes::Ready(slice),
                        collector,
                    ) {
                        return false;
                    }
                }
            }
        }
    }

    /// Adds a message to the response and marks it in flight. Returns `false` if the response is
    /// full.
    pub(super) fn deliver(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        offset: u64,
        flight: InFlightMessage,
        piece: PoppedBytes,
        collector: &mut PopCollector<'_>,
    ) -> bool {
        if collector.remaining_capacity() == 0 || !collector.try_reserve_response_bytes(&piece) {
            return false;
        }
        assert!(
            flight.invisible_until_ms <= collector.now_ms,
            "an invisible message is not handed out"
        );
        let until_ms = collector.now_ms.saturating_add(collector.pending.invisible_ms);
        let nonce = collector.receipt_nonce;
        let (group, id) = (collector.pending.group, collector.queue(queue_index).id);
        let earlier_attempts = match &piece {
            PoppedBytes::Ready(slice) if collector.is_retry_topic && flight.attempt == 0 => {
                RecordHeader::ref_from_prefix(slice.bytes()).map_or(0, |it| it.0.attempts.get())
            }
            _ => flight.attempt,
        };
        let attempt = earlier_attempts.saturating_add(1);
        let is_suspect = flight.attempt > 0
            && collector.pending.isolates_suspects
            && InFlightMessage { attempt, ..flight }.is_out_of_attempts(cx.max_attempts(group))
            && cx.state.pops.get(group, id).and_then(|it| it.note(offset))
                != Some(DeliveryNote::Failed);
        let flight = InFlightMessage {
            invisible_until_ms: until_ms,
            receipt_nonce: nonce,
            attempt: if is_suspect { earlier_attempts } else { attempt },
            ordering_key_hash: flight.ordering_key_hash,
        };
        if attempt > 1 {
            cx.metrics.popped_again += 1;
            cx.attempts
                .window_mut(collector.pending.group, collector.queue(queue_index).id.topic)
                .record_failures(1, cx.now.mono_us);
        }
        apply_op(cx, queue_index, PopOp::InFlight { offset, message: flight }, collector);
        if is_suspect {
            cx.state.pops.set_note(group, id, offset, DeliveryNote::Uncounted);
        }
        self.schedule_redelivery(until_ms);
        if flight.ordering_key_hash != 0 {
            self.update_binding(
                cx,
                collector.lane(queue_index, flight.ordering_key_hash),
                offset,
                &piece,
                collector,
            );
        }
        let popped = Popped::new(offset, nonce, until_ms, id.queue, attempt, is_suspect.into());
        collector.collected.records.push(popped);
        collector.collected.record_bytes.push(piece);
        true
    }

    /// Leaves an available message to other filters, or marks it consumed if there are none.
    pub(super) fn skip_unmatched(
        &mut self,
        cx: &mut ShardContext,
        queue_index: usize,
        offset: u64,
        flight: InFlightMessage,
        collector: &mut PopCollector<'_>,
    ) {
        let group = collector.pending.group;
        let id = collector.queue(queue_index).id;
        if collector.pending.keep_unmatched_filter_id.is_none() {
            wake_if_held_back(cx, group, id);
            cx.metrics.popped_unmatched_discarded += 1;
            return apply_op(cx, queue_index, PopOp::Done { offset }, collector);
        }
        if flight.ordering_key_hash != 0 {
            // A consumer that wants the message can take over its lane.
            if self.bindings.unbind(collector.lane(queue_index, flight.ordering_key_hash)) {
                self.schedule_redelivery(collector.now_ms);
            }
            // The message must not hold back matching ones of its message group, and still precedes
            // other unmatched ones.
            let flight =
                InFlightMessage { ordering_key_hash: 0, invisible_until_ms: i64::MIN, ..flight };
            apply_op(cx, queue_index, PopOp::InFlight { offset, message: flight }, collector);
        }
        if let Some(filter) = &collector.pending.keep_unmatched_filter_id {
            cx.state.pops.mark_skipped(group, id, offset, filter);
        }
    }
}

/// How many messages the rate limits allow a pop. If none, it records when to resume.
#[cold]
fn messages_allowed_by_rate(cx: &mut ShardContext, pending: &mut PendingPop, now_ms: i64) -> usize {
    let (limit, resume_us) = match cx.delivery_allowance(pending.group, pending.topic) {
        Ok(allowed) => return allowed as usize,
        Err(throttled) => throttled,
    };
    let has_ready = |pop_queue: &PopRequestQueue| {
        cx.state.pops.get(pending.group, pop_queue.id).is_some_and(|flights| {
            flights.next_offset() < cx.state.queues.at(pop_queue.slot).visible_end
                || flights.next_visible_ms().is_some_and(|until_ms| until_ms <= now_ms)
        })
    };
    pending.is_throttled = pending.queues.iter().any(has_ready);
    if pending.is_throttled {
        cx.record_throttled(pending.group, limit);
    }
    pending.throttled_until_us = Some(resume_us);
    0
}

/// Reads ahead what a queue needs. Returns `false` if nothing would be kept of it: then only a pop
/// that waits can use the read.
fn prefetch(cx: &mut ShardContext, need: RequiredRead, out: &mut Outbox) -> bool {
    match need {
        RequiredRead::IndexPages(pages) => {
            prefetch_pages(cx, pages, out);
            true
        }
        RequiredRead::Record(position, bytes) => prefetch_record(cx, position, bytes, out),
    }
}

/// Finds the record of an offset.
pub(crate) fn find_record(
    cx: &mut ShardContext,
    queue_index: usize,
    offset: u64,
    collector: &mut PopCollector<'_>,
) -> RecordLookup {
    find_matching(cx, queue_index, offset, None, collector)
}

/// Finds the record of an offset if it matches the filter.
pub(super) fn find_matching(
    cx: &mut ShardContext,
    queue_index: usize,
    offset: u64,
    filter: Option<&MessageFilter>,
    collector: &mut PopCollector<'_>,
) -> RecordLookup {
    if filter.is_some() && collector.filter_work >= FILTER_WORK_MAX {
        collector.collected.is_budget_spent = true;
        return RecordLookup::NotYetReadable;
    }
    let ShardContext {
        log,
        index_pages,
        index_entry_buffer: scratch,
        metrics,
        state: ShardState { queues, .. },
        ..
    } = cx;
    let slot = collector.queue(queue_index).slot;
    let (position, bytes) = match locate(queues, log, index_pages, scratch, slot, offset, 1) {
        LocateResult::Found(_, entries)
            if filter.is_some_and(|filter| !filter.may_match(&entries[0])) =>
        {
            collector.filter_work += 1;
            return RecordLookup::FilteredOut;
        }
        LocateResult::Found(base, entries) => {
            (record_position(base, &entries[0]), entries[0].bytes)
        }
        LocateResult::NeedsPages(page) => {
            collector.require_read(queue_index, RequiredRead::IndexPages(page));
            return RecordLookup::NotYetReadable;
        }
        LocateResult::LostUntil(_) if cx.repairs.awaits_missing_rows(cx.now) => {
            return RecordLookup::NotYetReadable;
        }
        LocateResult::LostUntil(_) => {
            metrics.corrupt_reads += 1;
            return RecordLookup::ExpiredOrLost;
        }
        LocateResult::NotFound | LocateResult::JumpedTo(_) => return RecordLookup::ExpiredOrLost,
        LocateResult::Unreadable => {
            collector.pending.queues[queue_index].has_read_failed = true;
            return RecordLookup::NotYetReadable;
        }
    };
    match (load_record(cx, queue_index, offset, position, bytes, collector), filter) {
        (RecordLookup::Found(slice), Some(MessageFilter::Sql(sql))) => {
            match matches_sql(cx, sql, &slice, position, bytes, collector) {
                Some(true) => RecordLookup::Found(slice),
                Some(false) => RecordLookup::FilteredOut,
                None => RecordLookup::NotYetReadable,
            }
        }
        (found, _) => found,
    }
}

/// Whether an expression selects a record. Counts the work. `None`: it needs a turn to call functions.
pub(super) fn matches_sql(
    cx: &mut ShardContext,
    sql: &SqlFilter,
    slice: &BlockSlice,
    position: u64,
    bytes: u32,
    collector: &mut PopCollector<'_>,
) -> Option<bool> {
    let is_from_disk = cx.log.tail.slice(position, bytes).is_none();
    let Some(verdict) = sql.try_evaluate(slice.bytes(), is_from_disk) else {
        (collector.collected.awaits_filter_function, collector.collected.is_budget_spent) =
            (true, true);
        collector.filter_work = FILTER_WORK_MAX;
        return None;
    };
    collector.filter_work = collector.filter_work.saturating_add(verdict.work_cost);
    cx.metrics.sql_filtered_out += u64::from(!verdict.is_match);
    Some(verdict.is_match)
}

/// Returns the record at this position from memory, or notes that it must be read.
pub(super) fn load_record(
    cx: &mut ShardContext,
    queue_index: usize,
    offset: u64,
    position: u64,
    bytes: u32,
    collector: &mut PopCollector<'_>,
) -> RecordLookup {
    if let Some(slice) = cx.log.tail.slice(position, bytes) {
        return RecordLookup::Found(slice);
    }
    let from_block = slice_from_cached(collector.pending.last_read_block.as_ref(), position, bytes);
    let found =
        from_block.or_else(|| cached_record(cx, position, bytes, &mut collector.last_read_window));
    let Some(slice) = found else {
        collector.require_read(queue_index, RequiredRead::Record(position, bytes));
        return RecordLookup::NotYetReadable;
    };
    if is_intact(&slice, collector.queue(queue_index).id, offset, cx.repairs.has_replicas) {
        return RecordLookup::Found(slice);
    }
    if cx.report_corrupt_should_wait(position) {
        return RecordLookup::NotYetReadable;
    }
    cx.metrics.corrupt_reads += 1;
    RecordLookup::ExpiredOrLost
}
