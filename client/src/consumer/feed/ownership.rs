//! Renews the leases of the assigned queues, and drains queues before they are released.
//!
//! An orderly queue has a *gap* while one message group is ahead of another: the position is then
//! before consumed records. A next owner that knows only the position would repeat
//! these. So a draining queue still delivers what lies before the last record that was started.

use super::{FetchBuffer, FetchBufferState};
use crate::consumer::lease::QueueLease;
use crate::consumer::queue_assignment::AssignmentId;
use crate::consumer::queue_buffer::QueueBuffer;
use std::time::Instant;

/// The queues that an operation applies to: one, or all.
pub(in crate::consumer) type OneOrAllQueues = Option<AssignmentId>;

fn id_range(only: OneOrAllQueues) -> std::ops::RangeInclusive<AssignmentId> {
    only.map_or(0..=AssignmentId::MAX, |id| id..=id)
}

impl FetchBufferState {
    fn begin_drain(&mut self, only: OneOrAllQueues, fills_gaps: bool) {
        for (_, held) in self.assigned_queues.range_mut(id_range(only)) {
            let end = if fills_gaps && held.assignment.is_orderly { held.delivered_to } else { 0 };
            held.drain_to = Some(held.drain_to.map_or(end, |earlier| earlier.min(end)));
            held.lanes.truncate(end);
            // Records in flight would move the position, although no listener gets them.
            held.in_flight_fetch_token = None;
        }
        self.delayed_retries.retain(|delayed| {
            let held = self.assigned_queues.get(&delayed.0.id);
            held.is_some_and(|held| held.will_deliver(delayed.0.record.offset))
        });
    }

    fn in_process_count(&self, only: OneOrAllQueues) -> usize {
        let held = self.assigned_queues.range(id_range(only)).map(|(_, held)| held.in_process);
        let dropped =
            self.calls_of_dropped_queues.range(id_range(only)).map(|(_, (_, count))| *count);
        held.chain(dropped).sum()
    }
}

impl FetchBuffer {
    /// Changes the lease of a queue that has one.
    pub(in crate::consumer) fn update_lease(
        &self,
        id: AssignmentId,
        change: impl FnOnce(QueueLease) -> QueueLease,
    ) {
        let mut state = self.lock();
        if let Some(held) = state.assigned_queues.get_mut(&id) {
            held.assignment.lease = held.assignment.lease.map(change);
            self.mark_ready_by_id(&mut state, id);
        }
    }

    /// Lets a queue's lease expire at this time at the latest.
    pub(in crate::consumer) fn shorten_lease(&self, id: AssignmentId, until: Instant) {
        self.update_lease(id, |lease| QueueLease {
            expires_at: lease.expires_at.min(until),
            ..lease
        });
    }

    /// The lease under which a call runs, also if its queue was dropped.
    pub(in crate::consumer) fn lease(&self, id: AssignmentId) -> Option<QueueLease> {
        let state = self.lock();
        let held = state.assigned_queues.get(&id).map(|held| &held.assignment);
        held.or_else(|| state.calls_of_dropped_queues.get(&id).map(|(assignment, _)| assignment))?
            .lease
    }

    /// Whether a call runs for a queue that this member still owns.
    pub(in crate::consumer) fn has_listener_calls_under_lease(&self) -> bool {
        let now = Instant::now();
        let is_leased =
            |held: &QueueBuffer| held.assignment.lease.is_some_and(|lease| lease.is_valid(now));
        self.lock().assigned_queues.values().any(|held| held.in_process > 0 && is_leased(held))
    }

    /// Starts draining a queue that goes to another member.
    pub(in crate::consumer) fn begin_revoking_queue(&self, id: AssignmentId) {
        let mut state = self.lock();
        let is_closing = state.stopped;
        let Some(held) = state.assigned_queues.get_mut(&id) else { return };
        held.revoked = true;
        held.was_revoked_before_close |= !is_closing;
        state.begin_drain(Some(id), true);
    }

    /// Starts draining all queues, and acquires no more.
    pub(in crate::consumer) fn begin_draining_all_queues(&self) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.stopped, true) {
            return;
        }
        state.begin_drain(None, true);
        let missed: Vec<_> =
            state.assigned_queues.values_mut().filter_map(QueueBuffer::take_corrupt).collect();
        drop(state);
        self.on_missed.notify(missed);
    }

    /// Starts no further listener call, even if gaps remain.
    pub(in crate::consumer) fn stop_delivering(&self, only: OneOrAllQueues) {
        self.lock().begin_drain(only, false);
        self.queues_changed.notify_waiters();
    }

    /// The application asks for more records, so it is done with those of the last poll.
    pub(in crate::consumer) fn begin_poll(&self) {
        self.lock().poll_in_processing = None;
        self.queues_changed.notify_waiters();
    }

    /// The poll that the application is processing, if a commit after it would advance this queue.
    pub(in crate::consumer) fn uncommitted_poll_number(&self, id: AssignmentId) -> Option<u64> {
        let state = self.lock();
        let held = state.assigned_queues.get(&id)?;
        state.poll_in_processing.filter(|_| held.delivered_to > held.committed_to)
    }

    /// Whether the application is processing no record of these queues.
    pub(in crate::consumer) fn has_no_record_in_process(&self, only: OneOrAllQueues) -> bool {
        self.lock().in_process_count(only) == 0
    }

    /// Whether the application has at most `excused` records, and no gap can shrink before `until`.
    pub(in crate::consumer) fn is_drained(
        &self,
        only: OneOrAllQueues,
        excused: usize,
        until: Instant,
    ) -> bool {
        let state = self.lock();
        let has_retry =
            |id| state.delayed_retries.iter().any(|it| it.0.id == id && it.0.due < until);
        let mut gaps = state
            .assigned_queues
            .range(id_range(only))
            .filter(|(_, held)| held.has_consumed_out_of_order());
        state.in_process_count(only) <= excused
            && !gaps.any(|(id, held)| held.lanes.may_deliver() || has_retry(*id))
    }

    /// Whether the consumer holds an orderly queue.
    pub(in crate::consumer) fn has_orderly_queues(&self) -> bool {
        self.lock().assigned_queues.values().any(|held| held.assignment.is_orderly)
    }

    /// Whether the next owner of an orderly queue would repeat consumed records.
    pub(in crate::consumer) fn has_gaps_in_orderly_queues(&self) -> bool {
        let repeats = |held: &QueueBuffer| {
            held.assignment.is_orderly
                && held.has_consumed_out_of_order()
                && held.finished_and_committed_to() < held.consumed_out_of_order_to
        };
        self.lock().assigned_queues.values().any(repeats)
    }
}
