//! The queues that a consumer holds, their fetched records, and how far each is consumed.
//!
//! This file adds and removes queues. Fetch loops add records (`fetches`), listeners and polls take
//! them (`deliveries`), `commits` tracks the positions, and `ownership` the leases. One lock guards
//! all, and is held briefly.
//!
//! Invariants:
//! - a queue whose lease has expired delivers nothing until the lease is renewed;
//! - `offsets_with_done_flag` has, in order, every offset that was fetched and is not consumed, and some
//!   consumed offsets after the first of them. So a queue's position is its first entry, or the
//!   next offset to fetch if it is empty;
//! - a queue is in at most one fetch at a time (`in_flight_fetch_token`), and a response applies only to
//!   queues that still wait for this fetch. A revoked queue waits for none, so that its position
//!   stays before every undelivered record;
//! - a queue that was revoked and assigned again has another `AssignmentId`, so nothing earlier
//!   affects it;
//! - an orderly queue that was assigned again delivers nothing until the listener calls of its
//!   earlier assignments have ended;
//! - a queue that the user paused stays paused until the user resumes it, even if another member
//!   has it in between.

mod commits;
mod deliveries;
mod early_fetch;
mod fetches;
mod ownership;
mod restarts;
mod suspects;
#[cfg(test)]
mod tests;

pub(super) use commits::OffsetCommit;
pub(super) use fetches::{FetchPlan, QueueFetchEntry};
pub(super) use restarts::FetchPosition;

use super::budget::{BufferLimits, BufferUsage};
use super::lanes::MessageGroupLanes;
use super::missed::MissedListener;
use super::queue_assignment::{AssignmentId, BrokerShardKey, QueueAssignment};
use super::queue_buffer::{ConsumePosition, ParentWait, QueueBuffer};
use super::queue_callbacks::{QueueCallbacks, QueueNotifier};
use super::unflushed::UnflushedRanges;
use crate::error::Error;
use crate::types::Queue;
use deliveries::DelayedRetry;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet, VecDeque};
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::Notify;

#[derive(Default)]
struct FetchBufferState {
    /// The assigned queues, looked up for each message. There are few, so a tree is faster than a
    /// hash map.
    assigned_queues: BTreeMap<AssignmentId, QueueBuffer>,
    by_shard: HashMap<BrokerShardKey, Vec<AssignmentId>>,
    ready_queues: VecDeque<AssignmentId>,
    /// Failed records, by due time.
    delayed_retries: BinaryHeap<Reverse<DelayedRetry>>,
    /// Queues that were dropped during listener calls, and the number of these calls that still
    /// run.
    calls_of_dropped_queues: BTreeMap<AssignmentId, (QueueAssignment, usize)>,
    /// Queues that were dropped with processed records that are not committed.
    lost_uncommitted_queues: BTreeMap<Arc<Queue>, commits::LostQueueOwnership>,
    /// The positions of the last `commit_async` that no broker has confirmed.
    pending_commits: BTreeMap<AssignmentId, OffsetCommit>,
    /// Identifies the poll whose records the application is processing.
    poll_in_processing: Option<u64>,
    /// The sum of the bytes of the held queues.
    buffered_bytes: usize,
    /// An empty queue waits for space in the budget.
    awaits_budget: bool,
    /// Queues that the user paused, held or not.
    paused: HashSet<Queue>,
    last_assignment_id: u64,
    /// For each broker, the incarnation in which the positions in its queues are valid; see
    /// `broker_restarts`.
    incarnation_by_broker: HashMap<Arc<str>, u64>,
    /// While the user is told of lost offsets, their new messages are not fetched.
    reports_in_progress: u32,
    unflushed_by_broker: HashMap<Arc<str>, UnflushedRanges>,
    /// Queues that were lost during a replay: a seek had moved them before their committed offset.
    queues_lost_during_replay: Vec<Arc<Queue>>,
    /// Why a broker permanently rejects a fetch: a filter with too many tags, for example. The next
    /// poll returns it.
    fetch_error: Option<Error>,
    stopped: bool,
}

impl FetchBufferState {
    fn usage(&self) -> BufferUsage {
        BufferUsage {
            bytes: self.buffered_bytes,
            queue_count: self.assigned_queues.len(),
            has_nothing_deliverable: self.ready_queues.is_empty(),
        }
    }

    fn add_queue(
        &mut self,
        assignment: QueueAssignment,
        start: ConsumePosition,
        committed: Option<ConsumePosition>,
        fetcher: Arc<Notify>,
    ) {
        self.last_assignment_id += 1;
        let id = self.last_assignment_id;
        let orderly = assignment.is_orderly;
        let shard = (Arc::clone(&assignment.place.broker), assignment.place.shard);
        self.by_shard.entry(shard).or_default().push(id);
        fetcher.notify_one();
        let earlier = self
            .calls_of_dropped_queues
            .values()
            .filter(|(earlier, _)| earlier.queue == assignment.queue);
        let earlier_calls = if orderly { earlier.map(|(_, calls)| calls).sum() } else { 0 };
        let paused = self.paused.contains(&*assignment.queue);
        let held = QueueBuffer {
            assignment,
            next_fetch_offset: start.offset,
            start_position: start,
            failed_attempts: BTreeMap::new(),
            attempts_ahead: BTreeMap::new(),
            is_replaying: false,
            committed_gaps: None,
            in_flight_fetch_token: None,
            lanes: MessageGroupLanes::new(orderly),
            offsets_with_done_flag: VecDeque::new(),
            unconsumed_records: 0,
            unconsumed_bytes: 0,
            in_process: 0,
            calls_of_earlier_assignments: earlier_calls,
            committed,
            committed_to: start.offset,
            delivered_to: start.offset,
            consumed_out_of_order_to: 0,
            drain_to: None,
            in_ready_list: false,
            revoked: false,
            was_revoked_before_close: false,
            exceeds_budget: false,
            paused,
            parent_wait: ParentWait::Unchecked,
            fetch_backoff_until: None,
            verify_on_broker: false,
            is_unreadable: false,
            unreported_corrupt_offsets: 0..0,
            fetch_waker: fetcher,
        };
        self.assigned_queues.insert(id, held);
    }

    /// Removes a queue. Listener calls for it may still run.
    fn remove_queue(&mut self, id: AssignmentId) -> Option<QueueBuffer> {
        let held = self.assigned_queues.remove(&id)?;
        self.buffered_bytes -= held.unconsumed_bytes;
        let shard = (Arc::clone(&held.assignment.place.broker), held.assignment.place.shard);
        if let Some(ids) = self.by_shard.get_mut(&shard) {
            ids.retain(|other| *other != id);
        }
        self.delayed_retries.retain(|delayed| delayed.0.id != id);
        if held.in_process > 0 {
            self.calls_of_dropped_queues.insert(id, (held.assignment.clone(), held.in_process));
        }
        Some(held)
    }
}

/// The buffer between the fetch loops of a consumer and its listeners or polls.
pub(super) struct FetchBuffer {
    state: Mutex<FetchBufferState>,
    pub(super) limits: BufferLimits,
    /// Fetches accept ASYNC messages that are not durable.
    pub(super) reads_unflushed: bool,
    /// Called with the state unlocked.
    pub(super) on_missed: MissedListener,
    pub(super) notifier: QueueNotifier,
    /// Some queue has suspects. Changed with the state locked.
    has_suspects: AtomicBool,
    /// Blocking calls that have timed out, and still run. Their records are no longer in process.
    overdue_calls: AtomicUsize,
    /// Notified when records can be taken. A taker that leaves some wakes the next one.
    pub(super) records_ready: Notify,
    /// Notified when a failed record must wait for its next attempt.
    pub(super) retry_scheduled: Notify,
    /// Notified when a queue is added or removed, after a commit, when a draining queue advances,
    /// and when an overdue call ends.
    queues_changed: Notify,
    /// Notified when a fetch is rejected for a queue that may have moved.
    pub(super) queue_maybe_moved: Notify,
}

impl FetchBuffer {
    pub(super) fn new(limits: BufferLimits, on_missed: MissedListener) -> FetchBuffer {
        FetchBuffer {
            state: Mutex::default(),
            limits,
            reads_unflushed: false,
            on_missed,
            notifier: QueueNotifier::default(),
            has_suspects: AtomicBool::new(false),
            overdue_calls: AtomicUsize::new(0),
            records_ready: Notify::new(),
            retry_scheduled: Notify::new(),
            queues_changed: Notify::new(),
            queue_maybe_moved: Notify::new(),
        }
    }

    pub(super) fn with_callbacks(self, callbacks: QueueCallbacks) -> FetchBuffer {
        FetchBuffer { notifier: QueueNotifier::new(callbacks), ..self }
    }

    pub(super) fn with_unflushed_reads(self, reads_unflushed: bool) -> FetchBuffer {
        FetchBuffer { reads_unflushed, ..self }
    }

    /// Counts a call as overdue until the result is dropped.
    pub(super) fn count_overdue_call(&self) -> impl Drop {
        self.overdue_calls.fetch_add(1, Ordering::Relaxed);
        DropGuard::new((), move |()| {
            self.overdue_calls.fetch_sub(1, Ordering::Relaxed);
            self.queues_changed.notify_waiters();
        })
    }

    /// Whether the application is processing no record, not even in an overdue call.
    pub(super) fn is_idle(&self) -> bool {
        self.has_no_record_in_process(None) && self.overdue_calls.load(Ordering::Relaxed) == 0
    }

    fn lock(&self) -> MutexGuard<'_, FetchBufferState> {
        self.state.lock().expect("no panic happens with the state locked")
    }

    /// Waits until a condition on assignments, commits or draining holds. Returns `false` at
    /// `until`.
    pub(super) async fn wait_until(&self, until: Instant, condition: impl Fn() -> bool) -> bool {
        loop {
            let changed = self.queues_changed.notified();
            if condition() {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            let _ = tokio::time::timeout_at(until.into(), changed).await;
        }
    }

    /// Adds a queue at `start`, which is valid in this incarnation of the broker. Returns `false`
    /// if the broker has restarted since.
    pub(super) fn add_queue(
        &self,
        assignment: QueueAssignment,
        incarnation: u64,
        start: ConsumePosition,
        committed: Option<ConsumePosition>,
        fetcher: Arc<Notify>,
    ) -> bool {
        // Before the queue is added, so that no record comes first.
        self.notifier.notify_assigned(&assignment.queue);
        let mut state = self.lock();
        let is_current =
            state.incarnation_by_broker.get(&assignment.place.broker) == Some(&incarnation);
        if !is_current || state.stopped {
            let is_stopped = state.stopped;
            drop(state);
            self.notifier.notify_revoked(&assignment.queue);
            return is_stopped;
        }
        self.has_suspects
            .fetch_or(assignment.inherited.suspect_end > start.offset, Ordering::Relaxed);
        state.add_queue(assignment, start, committed, fetcher);
        self.queues_changed.notify_waiters();
        true
    }

    /// Whether this assignment still exists.
    pub(super) fn is_assigned(&self, id: AssignmentId) -> bool {
        self.lock().assigned_queues.contains_key(&id)
    }

    /// Returns all assignments on a broker, each with whether it is revoked.
    pub(super) fn assignments_with_revoked_flag(
        &self,
        broker: &str,
    ) -> Vec<(AssignmentId, QueueAssignment, bool)> {
        let state = self.lock();
        let on_broker = state
            .assigned_queues
            .iter()
            .filter(|(_, held)| &*held.assignment.place.broker == broker);
        on_broker.map(|(id, held)| (*id, held.assignment.clone(), held.revoked)).collect()
    }

    /// Returns the assignment of a queue, even if it is revoked.
    pub(super) fn find(&self, queue: &Queue) -> Option<(AssignmentId, QueueAssignment)> {
        let state = self.lock();
        let found = state.assigned_queues.iter().find(|(_, held)| *held.assignment.queue == *queue);
        found.map(|(id, held)| (*id, held.assignment.clone()))
    }

    /// Returns the assignment with this id, if it still exists.
    pub(super) fn assignment(&self, id: AssignmentId) -> Option<QueueAssignment> {
        self.lock().assigned_queues.get(&id).map(|held| held.assignment.clone())
    }

    pub(super) fn assignments(&self) -> Vec<(AssignmentId, QueueAssignment)> {
        self.lock()
            .assigned_queues
            .iter()
            .map(|(id, held)| (*id, held.assignment.clone()))
            .collect()
    }

    /// Switches a moved queue to its new broker. It keeps its records and its position.
    /// Returns `false` if the queue is no longer held under this id.
    pub(super) fn relocate(
        &self,
        id: AssignmentId,
        assignment: QueueAssignment,
        fetcher: Arc<Notify>,
    ) -> bool {
        let FetchBufferState { assigned_queues: held, by_shard, .. } = &mut *self.lock();
        let Some(held) = held.get_mut(&id) else { return false };
        by_shard.values_mut().for_each(|ids| ids.retain(|other| *other != id));
        by_shard
            .entry((Arc::clone(&assignment.place.broker), assignment.place.shard))
            .or_default()
            .push(id);
        fetcher.notify_one();
        (held.assignment, held.fetch_waker, held.in_flight_fetch_token, held.fetch_backoff_until) =
            (assignment, fetcher, None, None);
        true
    }

    /// Drops a queue at once, with its records.
    pub(super) fn unassign(&self, id: AssignmentId) {
        self.drop_queue(id, false);
    }

    /// Drops a queue that another member already owns, with its records.
    pub(super) fn drop_fenced(&self, id: AssignmentId) {
        self.drop_queue(id, true);
    }

    fn drop_queue(&self, id: AssignmentId, is_fenced: bool) {
        let mut state = self.lock();
        let Some(mut held) = state.remove_queue(id) else { return };
        state.record_lost_ownership(&held, is_fenced);
        drop(state);
        self.on_missed.notify(held.take_corrupt());
        self.notifier.notify_revoked(&held.assignment.queue);
        self.queues_changed.notify_waiters();
        // A poll may have to report the loss.
        self.records_ready.notify_one();
    }

    /// Pauses or resumes a queue, also one that is not held at the moment.
    pub(super) fn set_paused(&self, queue: &Queue, paused: bool) {
        let mut state = self.lock();
        if paused {
            state.paused.insert(queue.clone());
        } else {
            state.paused.remove(queue);
        }
        let FetchBufferState { assigned_queues: held, ready_queues: ready, .. } = &mut *state;
        for (id, held) in held.iter_mut().filter(|(_, held)| *held.assignment.queue == *queue) {
            held.paused = paused;
            if held.can_deliver() && !std::mem::replace(&mut held.in_ready_list, true) {
                ready.push_back(*id);
            }
            held.fetch_waker.notify_one();
        }
        self.records_ready.notify_one();
    }

    /// Lets a queue that was withheld fetch.
    pub(super) fn open_child(&self, id: AssignmentId) {
        if let Some(held) = self.lock().assigned_queues.get_mut(&id) {
            held.parent_wait = ParentWait::Done;
            held.fetch_waker.notify_one();
        }
    }

    /// The next offset to consume in a queue, if it is held.
    pub(super) fn position_of(&self, queue: &Queue) -> Option<u64> {
        let state = self.lock();
        let held = state.assigned_queues.values().find(|held| *held.assignment.queue == *queue)?;
        Some(held.position().offset)
    }

    /// Moves to another offset, and drops the fetched records.
    pub(super) fn seek(&self, id: AssignmentId, offset: u64) {
        let state = &mut *self.lock();
        if let Some(held) = state.assigned_queues.get_mut(&id) {
            state.buffered_bytes -= held.unconsumed_bytes;
            // Going back among the uncommitted records is how a pull consumer retries one.
            held.is_replaying |= !(held.committed_to..=held.delivered_to).contains(&offset);
            held.delivered_to = offset;
            held.consumed_out_of_order_to = 0;
            held.lanes = MessageGroupLanes::new(held.assignment.is_orderly);
            held.offsets_with_done_flag.clear();
            held.failed_attempts.clear();
            held.assignment.inherited = Arc::default();
            held.start_position = ConsumePosition::new(offset);
            (held.unconsumed_records, held.unconsumed_bytes) = (0, 0);
            held.next_fetch_offset = offset;
            held.in_flight_fetch_token = None;
            held.fetch_backoff_until = None;
            if held.parent_wait == ParentWait::Done {
                held.parent_wait = ParentWait::Unchecked;
            }
            // Makes sure that a step back is committed, too.
            held.committed = None;
            held.fetch_waker.notify_one();
        }
    }
}
