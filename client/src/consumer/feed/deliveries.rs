//! Hands buffered records to listeners and polls, and records how each delivery ends: consumed,
//! abandoned, or failed and due again after a backoff.
//!
//! A poll takes all its records under one lock, and marks them as consumed under another, instead
//! of locking for each message.

use super::{FetchBuffer, FetchBufferState};
use crate::consumer::lanes::{BufferedPayload, BufferedRecord, MessageGroupLaneId};
use crate::consumer::missed::{Missed, MissedCause};
use crate::consumer::queue_assignment::AssignmentId;
use crate::consumer::queue_buffer::{DecodedRecord, DeliveryTicket, QueueBuffer, UnverifiedRecord};
use ringmq_schema::names::RETRY_PREFIX;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// A failed record that waits for its next attempt.
pub(super) struct DelayedRetry {
    pub(super) due: Instant,
    sequence: u64,
    pub(super) id: AssignmentId,
    lane: MessageGroupLaneId,
    pub(super) record: BufferedRecord,
}

impl FetchBufferState {
    /// Takes the next record, round-robin across the queues.
    fn take_next(&mut self, now: Instant) -> Option<UnverifiedRecord> {
        loop {
            let id = self.ready_queues.pop_front()?;
            let Some(held) = self.assigned_queues.get_mut(&id) else { continue };
            held.in_ready_list = false;
            // promise: one-owner
            if !held.can_deliver()
                || held.assignment.lease.is_some_and(|lease| !lease.is_valid(now))
            {
                continue;
            }
            let Some((lane, record)) = held.lanes.take() else {
                // The records may have joined a stuck message group, which frees their space.
                held.fetch_waker.notify_one();
                continue;
            };
            if held.can_deliver() {
                held.in_ready_list = true;
                self.ready_queues.push_back(id);
            }
            return Some(held.deliver(id, lane, record));
        }
    }

    /// Adds the records that may share a call with `first`. A retry is delivered alone, so that one
    /// bad message does not use up the attempts of others.
    fn fill_batch(
        &mut self,
        first: UnverifiedRecord,
        records_max: usize,
        bytes_max: usize,
    ) -> Vec<UnverifiedRecord> {
        let DeliveryTicket { assignment_id: id, offset, bytes, lane, .. } = first.ticket;
        let held = self.assigned_queues.get_mut(&id).expect("a record was just taken from it");
        let is_retry = matches!(first.payload, BufferedPayload::Retry(_))
            || first.queue.topic.starts_with(RETRY_PREFIX)
            || held.has_inherited_attempts_from(offset);
        let mut bytes = bytes as usize;
        let mut lanes = vec![lane];
        let mut batch = vec![first];
        while !is_retry
            && batch.len() < records_max
            && bytes < bytes_max
            && let Some((lane, record)) = held.lanes.take_next_for_batch(&lanes)
        {
            bytes += record.bytes as usize;
            lanes.push(lane);
            batch.push(held.deliver(id, lane, record));
        }
        batch.sort_unstable_by_key(|next| next.ticket.offset);
        batch
    }
}

impl FetchBuffer {
    /// Returns the next record, round-robin across the queues. It first finishes the caller's
    /// `consumed` record, so that workers contend for the lock only once for each message.
    pub(in crate::consumer) fn finish_and_take_next_record(
        &self,
        consumed: Option<DeliveryTicket>,
        now: Instant,
    ) -> Option<DecodedRecord> {
        let mut state = self.lock();
        self.finish_locked(&mut state, consumed);
        let next = state.take_next(now)?;
        self.unlock_and_wake(state);
        Some(next.decode())
    }

    /// Returns the next records of one queue. The last one may exceed `bytes_max`.
    pub(in crate::consumer) fn take_batch_of_one_queue(
        &self,
        now: Instant,
        records_max: usize,
        bytes_max: usize,
    ) -> impl ExactSizeIterator<Item = DecodedRecord> {
        let mut state = self.lock();
        let batch =
            state.take_next(now).map(|first| state.fill_batch(first, records_max, bytes_max));
        self.unlock_and_wake(state);
        batch.unwrap_or_default().into_iter().map(UnverifiedRecord::decode)
    }

    /// Returns the next records, round-robin across the queues, until `bytes_left` is used up.
    pub(in crate::consumer) fn take_for_poll(
        &self,
        records_max: usize,
        bytes_left: &mut usize,
    ) -> impl ExactSizeIterator<Item = DecodedRecord> + use<> {
        let now = Instant::now();
        let mut state = self.lock();
        let mut records = Vec::new();
        while records.len() < records_max
            && *bytes_left > 0
            && let Some(next) = state.take_next(now)
        {
            *bytes_left = bytes_left.saturating_sub(next.ticket.bytes as usize);
            records.push(next);
        }
        if !records.is_empty() && state.poll_in_processing.is_none() {
            state.last_assignment_id += 1;
            state.poll_in_processing = Some(state.last_assignment_id);
        }
        self.unlock_and_wake(state);
        records.into_iter().map(UnverifiedRecord::decode)
    }

    /// Unlocks the state, and wakes another taker if records are left.
    fn unlock_and_wake(&self, state: MutexGuard<'_, FetchBufferState>) {
        let more = !state.ready_queues.is_empty();
        drop(state);
        if more {
            self.records_ready.notify_one();
        }
    }

    /// Marks a record as consumed or skipped.
    pub(in crate::consumer) fn finish_delivery(&self, ticket: DeliveryTicket) {
        self.finish_deliveries([ticket]);
    }

    /// Marks records as consumed or skipped.
    pub(in crate::consumer) fn finish_deliveries(
        &self,
        tickets: impl IntoIterator<Item = DeliveryTicket>,
    ) {
        self.finish_locked(&mut self.lock(), tickets);
    }

    fn finish_locked(
        &self,
        state: &mut FetchBufferState,
        tickets: impl IntoIterator<Item = DeliveryTicket>,
    ) {
        let mut wake = false;
        for ticket in tickets {
            wake |= self.finish_and_check_draining(state, ticket);
        }
        if state.awaits_budget && self.limits.allows_fetch(0, state.usage()) {
            state.awaits_budget = false;
            state.assigned_queues.values().for_each(|held| held.fetch_waker.notify_one());
        }
        if wake {
            self.queues_changed.notify_waiters();
        }
    }

    /// Returns whether the queue is draining, so that a task may be waiting for this call to end.
    fn finish_and_check_draining(
        &self,
        state: &mut FetchBufferState,
        ticket: DeliveryTicket,
    ) -> bool {
        let DeliveryTicket { assignment_id: id, offset, bytes, lane, .. } = ticket;
        let Some(held) = state.assigned_queues.get_mut(&id) else {
            self.finish_orphaned_call(state, id);
            return false;
        };
        held.in_process -= 1;
        held.lanes.finish(lane);
        let had_space = held.has_space(&self.limits);
        state.buffered_bytes -= held.finish(offset, bytes);
        self.mark_ready(id, held, &mut state.ready_queues);
        let is_draining = held.drain_to.is_some();
        if held.may_fetch() && held.has_space(&self.limits) {
            if !had_space {
                held.fetch_waker.notify_one();
            } else if held.exceeds_budget {
                self.recheck_budget(state, id);
            }
        }
        is_draining
    }

    /// Wakes the fetch loop of a queue if the budget no longer holds it back.
    fn recheck_budget(&self, state: &mut FetchBufferState, id: AssignmentId) {
        let usage = state.usage();
        if let Some(held) = state.assigned_queues.get_mut(&id)
            && (held.unconsumed_bytes == 0
                || self.limits.allows_fetch(held.unconsumed_bytes, usage))
        {
            held.exceeds_budget = false;
            held.fetch_waker.notify_one();
        }
    }

    /// Reports a record that cannot be read, and that no consumer gets.
    pub(in crate::consumer) fn report_corrupt(&self, ticket: &DeliveryTicket) {
        let Some(assignment) = self.assignment(ticket.assignment_id) else { return };
        let queue = (*assignment.queue).clone();
        let offsets = ticket.offset..ticket.offset + 1;
        self.on_missed.notify([Missed { queue, offsets, cause: MissedCause::Damaged }]);
    }

    /// Returns a record that was taken and not consumed. The next owner of the queue gets it again.
    pub(in crate::consumer) fn abandon_delivery(&self, ticket: DeliveryTicket) {
        let mut state = self.lock();
        match state.assigned_queues.get_mut(&ticket.assignment_id) {
            Some(held) => held.in_process -= 1,
            None => self.finish_orphaned_call(&mut state, ticket.assignment_id),
        }
        drop(state);
        self.queues_changed.notify_waiters();
    }

    /// Schedules a record for redelivery after a backoff. In an orderly queue, its lane waits for
    /// it.
    pub(in crate::consumer) fn schedule_retry(
        &self,
        ticket: DeliveryTicket,
        payload: BufferedPayload,
        backoff: Duration,
    ) {
        let DeliveryTicket { assignment_id: id, lane, offset, bytes, .. } = ticket;
        let mut guard = self.lock();
        let state = &mut *guard;
        let Some(held) = state.assigned_queues.get_mut(&id) else {
            return self.finish_orphaned_call(state, id);
        };
        held.record_failure(offset, &payload);
        held.in_process -= 1;
        if held.will_deliver(offset) {
            state.last_assignment_id += 1;
            state.delayed_retries.push(Reverse(DelayedRetry {
                due: crate::deadline::after(backoff),
                sequence: state.last_assignment_id,
                id,
                lane,
                record: BufferedRecord::new(offset, bytes, payload),
            }));
            self.mark_ready_by_id(state, id);
        }
        drop(guard);
        self.retry_scheduled.notify_one();
        self.queues_changed.notify_waiters();
    }

    /// Makes the retries that are due deliverable. Returns when the next one is due.
    pub(in crate::consumer) fn redeliver_due_retries(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        let mut next = None;
        while let Some(Reverse(first)) = state.delayed_retries.peek() {
            if first.due > now {
                next = Some(first.due);
                break;
            }
            let Some(Reverse(DelayedRetry { id, lane, record, .. })) = state.delayed_retries.pop()
            else {
                break;
            };
            let Some(held) = state.assigned_queues.get_mut(&id) else { continue };
            held.lanes.requeue(lane, record);
            self.mark_ready_by_id(state, id);
        }
        let more = !state.ready_queues.is_empty();
        drop(guard);
        if more {
            self.records_ready.notify_one();
        }
        self.queues_changed.notify_waiters();
        next
    }

    pub(super) fn mark_ready_by_id(&self, state: &mut FetchBufferState, id: AssignmentId) {
        let FetchBufferState { assigned_queues: held, ready_queues: ready, .. } = state;
        if let Some(held) = held.get_mut(&id) {
            self.mark_ready(id, held, ready);
        }
    }

    fn mark_ready(
        &self,
        id: AssignmentId,
        held: &mut QueueBuffer,
        ready: &mut VecDeque<AssignmentId>,
    ) {
        if held.can_deliver() && !std::mem::replace(&mut held.in_ready_list, true) {
            ready.push_back(id);
            self.records_ready.notify_one();
        }
    }

    /// Records the end of a listener call whose queue was dropped. If the queue is held again, it
    /// may now deliver records.
    fn finish_orphaned_call(&self, state: &mut FetchBufferState, id: AssignmentId) {
        let FetchBufferState {
            assigned_queues: held,
            ready_queues: ready,
            calls_of_dropped_queues: running,
            ..
        } = state;
        let Some((assignment, calls)) = running.get_mut(&id) else { return };
        *calls -= 1;
        let queue = Arc::clone(&assignment.queue);
        if *calls == 0 {
            running.remove(&id);
        }
        for (id, held) in held.iter_mut().filter(|(_, held)| held.assignment.queue == queue) {
            // An assignment counts the calls that ran when it began, and only these can end here.
            held.calls_of_earlier_assignments = held.calls_of_earlier_assignments.saturating_sub(1);
            self.mark_ready(*id, held, ready);
        }
        self.queues_changed.notify_waiters();
    }
}

impl PartialEq for DelayedRetry {
    fn eq(&self, other: &DelayedRetry) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for DelayedRetry {}

impl PartialOrd for DelayedRetry {
    fn partial_cmp(&self, other: &DelayedRetry) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for DelayedRetry {
    fn cmp(&self, other: &DelayedRetry) -> std::cmp::Ordering {
        (self.due, self.sequence).cmp(&(other.due, other.sequence))
    }
}
