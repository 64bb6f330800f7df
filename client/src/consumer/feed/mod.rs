//! The queues that a consumer holds, their fetched records, and how far each is consumed.
//!
//! This file begins and ends holdings. Fetch loops add records (`fetches`), listeners and polls take
//! them (`deliveries`), `commits` tracks the positions, and `ownership` the leases. One lock guards
//! all, and is held briefly.
//!
//! Invariants:
//! - a queue whose lease has expired delivers nothing until the lease is renewed;
//! - `unfinished` has, in order, every offset that was fetched and is not consumed, and some
//!   consumed offsets after the first of them. So a queue's position is its first entry, or the
//!   next offset to fetch if it is empty;
//! - a queue is in at most one fetch at a time (`asked`), and an answer counts only for queues that
//!   still wait for this fetch. A revoked queue waits for none, so that its position stays before
//!   every record that no listener had;
//! - a queue that was revoked and assigned again has another `HeldId`, so nothing earlier affects
//!   it;
//! - an orderly queue that was assigned again gives out nothing until the listener calls of its
//!   earlier holdings have ended;
//! - a queue that the user paused stays paused until the user resumes it, even if another member
//!   has it in between.

mod commits;
mod deliveries;
mod fetches;
mod ownership;
#[cfg(test)]
mod tests;

pub(super) use commits::Commit;
pub(super) use fetches::Plan;

use super::budget::{BufferLimits, BufferUsage};
use super::held::{Held, Position};
use super::lanes::Lanes;
use super::lease::Lease;
use super::missed::{Missed, MissedCause, OnMissed};
use super::runs::ReadTo;
use crate::error::Error;
use crate::filter::Filter;
use crate::queues::BrokerShard;
use crate::types::Queue;
use deliveries::Delayed;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Instant;
use tokio::sync::Notify;

/// Identity of one holding of a queue.
pub(super) type HeldId = u64;

/// A broker's name and a shard of it.
pub(super) type ShardKey = (Arc<str>, u16);

/// A queue to hold.
#[derive(Debug, Clone)]
pub(super) struct Holding {
    pub(super) queue: Arc<Queue>,
    pub(super) place: BrokerShard,
    pub(super) topic_id: u32,
    /// Id of the group on this broker.
    pub(super) group_id: u32,
    /// Generation of the assignment; 0: the user named the queue.
    pub(super) generation: u32,
    pub(super) filter: Arc<Filter>,
    /// `None` if no group assigned the queue.
    pub(super) lease: Option<Lease>,
}

impl Holding {
    /// See [`Queue::life`].
    pub(super) fn life(&self) -> u32 {
        self.queue.life(self.topic_id)
    }
}

#[derive(Default)]
struct State {
    /// Looked up for each message. There are few, and a tree finds them faster than a hash map.
    held: BTreeMap<HeldId, Held>,
    by_shard: HashMap<ShardKey, Vec<HeldId>>,
    ready: VecDeque<HeldId>,
    /// Failed records, by due time.
    delayed: BinaryHeap<Reverse<Delayed>>,
    /// Queues that were dropped during listener calls, and the number of these calls that still
    /// run.
    running: BTreeMap<HeldId, (Holding, usize)>,
    /// Queues that were dropped with delivered records that are not committed.
    lost: BTreeMap<Arc<Queue>, commits::LostQueue>,
    /// The positions of the last `commit_async` that no broker has confirmed.
    pending_commits: BTreeMap<HeldId, Commit>,
    /// Identifies the poll whose records the application is processing.
    open_poll: Option<u64>,
    /// The sum of the bytes of the held queues.
    bytes: usize,
    /// An empty queue waits for space in the budget.
    awaits_budget: bool,
    /// Queues that the user paused, held or not.
    paused: HashSet<Queue>,
    ids: u64,
    /// For each broker, the run in which the positions in its queues are valid; see `runs`.
    runs: HashMap<Arc<str>, u64>,
    /// Queues that were dropped before their committed offset, to which a seek had led.
    lost_replays: Vec<Arc<Queue>>,
    /// Why a broker permanently refuses a fetch: a filter with too many tags, for example. The next
    /// poll returns it.
    refused: Option<Error>,
    stopped: bool,
}

impl State {
    fn usage(&self) -> BufferUsage {
        BufferUsage {
            bytes: self.bytes,
            queue_count: self.held.len(),
            is_starved: self.ready.is_empty(),
        }
    }

    fn take_in(
        &mut self,
        orderly: bool,
        holding: Holding,
        start: Position,
        committed: Option<Position>,
        fetcher: Arc<Notify>,
    ) {
        self.ids += 1;
        let id = self.ids;
        let shard = (Arc::clone(&holding.place.broker), holding.place.shard);
        self.by_shard.entry(shard).or_default().push(id);
        fetcher.notify_one();
        let earlier = self.running.values().filter(|(earlier, _)| earlier.queue == holding.queue);
        let earlier_calls = if orderly { earlier.map(|(_, calls)| calls).sum() } else { 0 };
        let paused = self.paused.contains(&*holding.queue);
        let held = Held {
            holding,
            next_fetch: start.offset,
            resumed: start,
            failed: BTreeMap::new(),
            asked: None,
            waiting: Lanes::new(orderly),
            unfinished: VecDeque::new(),
            records: 0,
            bytes: 0,
            in_process: 0,
            earlier_calls,
            committed,
            committed_to: start.offset,
            delivered_to: start.offset,
            overtaken_to: 0,
            drain_to: None,
            listed: false,
            revoked: false,
            was_revoked_before_close: false,
            exceeds_budget: false,
            paused,
            blocked_until: None,
            checked: false,
            is_unreadable: false,
            damaged: 0..0,
            fetcher,
        };
        self.held.insert(id, held);
    }

    /// Stops holding a queue. Listener calls for it may still run.
    fn let_go(&mut self, id: HeldId) -> Option<Held> {
        let held = self.held.remove(&id)?;
        self.bytes -= held.bytes;
        let shard = (Arc::clone(&held.holding.place.broker), held.holding.place.shard);
        if let Some(ids) = self.by_shard.get_mut(&shard) {
            ids.retain(|other| *other != id);
        }
        self.delayed.retain(|delayed| delayed.0.id != id);
        if held.in_process > 0 {
            self.running.insert(id, (held.holding.clone(), held.in_process));
        }
        Some(held)
    }
}

/// The buffer between the fetch loops of a consumer and its listeners or polls.
pub(super) struct Feed {
    state: Mutex<State>,
    pub(super) limits: BufferLimits,
    /// Records of a queue are given out one at a time, or one for each message group.
    pub(super) orderly: bool,
    /// Called with the state unlocked.
    pub(super) on_missed: OnMissed,
    /// Notified when records can be taken. A taker that leaves some wakes the next one.
    pub(super) ready: Notify,
    /// Notified when a failed record must wait for its next attempt.
    pub(super) delayed: Notify,
    /// Notified when a holding begins or ends, after a commit, and when a draining queue advances.
    changed: Notify,
    /// A fetch was refused for a queue that may have moved.
    pub(super) refused_as_closed: Notify,
}

impl Feed {
    pub(super) fn new(limits: BufferLimits, orderly: bool, on_missed: OnMissed) -> Feed {
        Feed {
            state: Mutex::default(),
            limits,
            orderly,
            on_missed,
            ready: Notify::new(),
            delayed: Notify::new(),
            changed: Notify::new(),
            refused_as_closed: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic happens with the state locked")
    }

    /// Waits until a condition on holdings, commits or draining holds. Returns `false` at `until`.
    pub(super) async fn wait_until(&self, until: Instant, holds: impl Fn() -> bool) -> bool {
        loop {
            let changed = self.changed.notified();
            if holds() {
                return true;
            }
            if Instant::now() >= until {
                return false;
            }
            let _ = tokio::time::timeout_at(until.into(), changed).await;
        }
    }

    /// Starts holding a queue at `start`, which is valid in this run of the broker. Returns `false`
    /// if the broker has restarted since.
    pub(super) fn hold(
        &self,
        holding: Holding,
        run: u64,
        start: Position,
        committed: Option<Position>,
        fetcher: Arc<Notify>,
    ) -> bool {
        let mut state = self.lock();
        let is_met = state.runs.get(&holding.place.broker) == Some(&run);
        if is_met && !state.stopped {
            state.take_in(self.orderly, holding, start, committed, fetcher);
            self.changed.notify_waiters();
        }
        is_met || state.stopped
    }

    /// The run of a broker in which the positions in its queues are valid.
    pub(super) fn run_of(&self, broker: &str) -> Option<u64> {
        self.lock().runs.get(broker).copied()
    }

    /// Returns how far each queue of a broker was read.
    pub(super) fn read_to(&self, broker: &str) -> Vec<ReadTo> {
        let state = self.lock();
        let of = state.held.iter().filter(|(_, held)| &*held.holding.place.broker == broker);
        let read_to = |(id, held): (&HeldId, &Held)| {
            let Holding { queue, place, topic_id, .. } = &held.holding;
            let (place, queue) = (place.clone(), queue.number());
            ReadTo { id: *id, place, topic_id: *topic_id, queue, offset: held.next_fetch }
        };
        of.map(read_to).collect()
    }

    /// Starts a new run of a broker. `ends` says where its queues ended at its start. Returns the
    /// messages that were read and that the broker has lost. Does nothing if `ends` lacks a queue,
    /// which was taken over meanwhile, or if another task has replaced the run `known`.
    pub(super) fn meet(
        &self,
        broker: &Arc<str>,
        known: Option<u64>,
        run: u64,
        ends: &HashMap<HeldId, u64>,
    ) -> Vec<Missed> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let of = |held: &Held| held.holding.place.broker == *broker;
        if state.runs.get(broker).copied() != known
            || state.held.iter().any(|(id, held)| of(held) && !ends.contains_key(id))
        {
            return Vec::new();
        }
        state.runs.insert(Arc::clone(broker), run);
        let mut missed = Vec::new();
        let is_lost = |(id, held): &(&HeldId, &Held)| {
            ends.get(id).is_some_and(|end| of(held) && held.next_fetch > *end)
        };
        let lost: Vec<HeldId> = state.held.iter().filter(is_lost).map(|(id, _)| *id).collect();
        for id in lost {
            let (Some(end), Some(mut held)) = (ends.get(&id), state.let_go(id)) else { continue };
            missed.extend(held.take_damaged());
            missed.push(held.missed(*end..held.next_fetch, MissedCause::Lost));
            let start = Position::new(held.position().offset.min(*end));
            // A revoked queue goes to another member, which starts at the committed offset.
            if !held.revoked {
                state.take_in(self.orderly, held.holding, start, None, held.fetcher);
            }
        }
        drop(guard);
        self.changed.notify_waiters();
        missed
    }

    /// Whether this holding still exists.
    pub(super) fn is_held(&self, id: HeldId) -> bool {
        self.lock().held.contains_key(&id)
    }

    /// Returns all holdings at a broker, also revoked ones.
    pub(super) fn held_of(&self, broker: &str) -> Vec<(HeldId, Holding, bool)> {
        let state = self.lock();
        let of = state.held.iter().filter(|(_, held)| &*held.holding.place.broker == broker);
        of.map(|(id, held)| (*id, held.holding.clone(), held.revoked)).collect()
    }

    /// Returns the holding of a queue, also of a revoked one.
    pub(super) fn find(&self, queue: &Queue) -> Option<(HeldId, Holding)> {
        let state = self.lock();
        let found = state.held.iter().find(|(_, held)| *held.holding.queue == *queue);
        found.map(|(id, held)| (*id, held.holding.clone()))
    }

    /// Returns the holding with this id, if it still exists.
    pub(super) fn holding(&self, id: HeldId) -> Option<Holding> {
        self.lock().held.get(&id).map(|held| held.holding.clone())
    }

    pub(super) fn holdings(&self) -> Vec<(HeldId, Holding)> {
        self.lock().held.iter().map(|(id, held)| (*id, held.holding.clone())).collect()
    }

    /// A queue has moved. It keeps its records and its position.
    pub(super) fn relocate(&self, id: HeldId, holding: Holding, fetcher: Arc<Notify>) {
        let State { held, by_shard, .. } = &mut *self.lock();
        let Some(held) = held.get_mut(&id) else { return };
        by_shard.values_mut().for_each(|ids| ids.retain(|other| *other != id));
        by_shard
            .entry((Arc::clone(&holding.place.broker), holding.place.shard))
            .or_default()
            .push(id);
        fetcher.notify_one();
        (held.holding, held.fetcher, held.asked, held.blocked_until) =
            (holding, fetcher, None, None);
    }

    /// Drops a queue at once, with its records.
    pub(super) fn drop_held(&self, id: HeldId) {
        self.drop_queue(id, false);
    }

    /// The same for a queue that another member owns already.
    pub(super) fn drop_fenced(&self, id: HeldId) {
        self.drop_queue(id, true);
    }

    fn drop_queue(&self, id: HeldId, is_fenced: bool) {
        let mut state = self.lock();
        let Some(mut held) = state.let_go(id) else { return };
        state.note_loss(&held, is_fenced);
        drop(state);
        self.on_missed.tell(held.take_damaged());
        self.changed.notify_waiters();
        // A poll may have to report the loss.
        self.ready.notify_one();
    }

    /// Pauses or resumes a queue, also one that is not held at the moment.
    pub(super) fn pause(&self, queue: &Queue, paused: bool) {
        let mut state = self.lock();
        if paused {
            state.paused.insert(queue.clone());
        } else {
            state.paused.remove(queue);
        }
        let State { held, ready, .. } = &mut *state;
        for (id, held) in held.iter_mut().filter(|(_, held)| *held.holding.queue == *queue) {
            held.paused = paused;
            if held.can_give() && !std::mem::replace(&mut held.listed, true) {
                ready.push_back(*id);
            }
            held.fetcher.notify_one();
        }
        self.ready.notify_one();
    }

    /// Moves to another offset, and drops the fetched records.
    pub(super) fn seek(&self, id: HeldId, offset: u64) {
        let state = &mut *self.lock();
        if let Some(held) = state.held.get_mut(&id) {
            state.bytes -= held.bytes;
            held.delivered_to = offset;
            held.overtaken_to = 0;
            held.waiting = Lanes::new(self.orderly);
            held.unfinished.clear();
            held.failed.clear();
            held.resumed = Position::new(offset);
            (held.records, held.bytes) = (0, 0);
            held.next_fetch = offset;
            held.asked = None;
            held.blocked_until = None;
            // Makes sure that a step back is committed, too.
            held.committed = None;
            held.fetcher.notify_one();
        }
    }
}
