//! The queues that a consumer holds, their fetched records, and how far each is consumed.
//!
//! Fetch loops add records, and listeners and polls take them. One lock guards all, and is held
//! briefly.
//!
//! Invariants:
//! - `unfinished` has, in order, every offset that was fetched and is not consumed, and the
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

use super::held::{Held, Next, Position, Taken, Ticket, Waiting, is_intact};
use super::lanes::{Lane, Lanes};
use super::missed::{Missed, MissedCause, OnMissed};
use super::runs::ReadTo;
use crate::connection::Answer;
use crate::error::{Error, Result};
use crate::filter::Filter;
use crate::types::Queue;
use ringmq_schema::consume::FetchAnswer;
use ringmq_schema::record as wire;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, HashMap, HashSet, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Identity of one holding of a queue.
pub(super) type HeldId = u64;

/// A broker's name and a shard of it.
pub(super) type ShardKey = (Arc<str>, u16);

/// A shard of a broker.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(crate) struct Place {
    pub(crate) broker: Arc<str>,
    pub(crate) shard: u16,
}

/// A queue to hold.
#[derive(Debug, Clone)]
pub(super) struct Holding {
    pub(super) queue: Arc<Queue>,
    pub(super) place: Place,
    pub(super) topic_id: u32,
    /// Id of the group on this broker.
    pub(super) group_id: u32,
    /// Generation of the assignment; 0: the user named the queue.
    pub(super) generation: u32,
    pub(super) filter: Arc<Filter>,
}

/// Limits for the records of one queue that wait in the client.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    pub(super) records: usize,
    pub(super) bytes: usize,
}

/// A queue in a fetch.
#[derive(Debug, Clone)]
pub(super) struct Ask {
    pub(super) id: HeldId,
    pub(super) topic_id: u32,
    pub(super) queue: u32,
    pub(super) offset: u64,
    pub(super) generation: u32,
    pub(super) group_id: u32,
    pub(super) filter: Arc<Filter>,
}

/// A fetch to send.
#[derive(Debug, Clone)]
pub(super) struct Plan {
    pub(super) token: u64,
    pub(super) asks: Vec<Ask>,
    pub(super) max_records: usize,
    /// Asks the broker to check the records before it sends them.
    pub(super) checked: bool,
}

/// A position to commit.
#[derive(Debug, Clone)]
pub(super) struct Commit {
    pub(super) id: HeldId,
    /// The run of the broker in which the position is valid; see `runs`.
    pub(super) run: u64,
    pub(super) holding: Holding,
    pub(super) at: Position,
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
    running: HashMap<HeldId, (Arc<Queue>, usize)>,
    /// Queues that the user paused, held or not.
    paused: HashSet<Queue>,
    ids: u64,
    /// For each broker, the run in which the positions in its queues are valid; see `runs`.
    runs: HashMap<Arc<str>, u64>,
    /// Why a broker permanently refuses a fetch: a filter with too many tags, for example. The next
    /// poll returns it.
    refused: Option<Error>,
    stopped: bool,
}

impl State {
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
        let earlier = self.running.values().filter(|(queue, _)| *queue == holding.queue);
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
            listed: false,
            revoked: false,
            paused,
            blocked_until: None,
            checked: false,
            is_unreadable: false,
            damaged: 0..0,
            fetcher,
        };
        self.held.insert(id, held);
    }

    /// Takes the next record out of its queue, from each queue in turn.
    fn next(&mut self) -> Option<Next> {
        if self.stopped {
            return None;
        }
        loop {
            let id = self.ready.pop_front()?;
            let Some(held) = self.held.get_mut(&id) else { continue };
            held.listed = false;
            if !held.can_give() {
                continue;
            }
            let Some((lane, waiting)) = held.waiting.take() else { continue };
            held.in_process += 1;
            if held.can_give() {
                held.listed = true;
                self.ready.push_back(id);
            }
            return Some(Next {
                id,
                lane,
                waiting,
                queue: Arc::clone(&held.holding.queue),
                shard: held.holding.place.shard,
                filter: Some(&held.holding.filter).filter(|filter| !filter.is_all()).cloned(),
                resumed: held.resumed,
            });
        }
    }

    /// Stops holding a queue. Listener calls for it may still run.
    fn let_go(&mut self, id: HeldId) -> Option<Held> {
        let held = self.held.remove(&id)?;
        let shard = (Arc::clone(&held.holding.place.broker), held.holding.place.shard);
        if let Some(ids) = self.by_shard.get_mut(&shard) {
            ids.retain(|other| *other != id);
        }
        self.delayed.retain(|delayed| delayed.0.id != id);
        if held.in_process > 0 {
            self.running.insert(id, (Arc::clone(&held.holding.queue), held.in_process));
        }
        Some(held)
    }
}

struct Delayed {
    due: Instant,
    sequence: u64,
    id: HeldId,
    lane: Lane,
    waiting: Waiting,
}

/// See the module.
pub(super) struct Feed {
    state: Mutex<State>,
    room: Room,
    /// Records of a queue are given out one at a time, or one for each message group.
    orderly: bool,
    /// Called with the state unlocked.
    pub(super) on_missed: OnMissed,
    /// Notified when records can be taken. A taker that leaves some wakes the next one.
    pub(super) ready: Notify,
    /// Notified when a failed record must wait for its next attempt.
    pub(super) delayed: Notify,
    /// Notified when a listener call or a holding ended: a queue may be idle now.
    pub(super) ended: Notify,
}

impl Feed {
    pub(super) fn new(room: Room, orderly: bool, on_missed: OnMissed) -> Feed {
        Feed {
            state: Mutex::default(),
            room,
            orderly,
            on_missed,
            ready: Notify::new(),
            delayed: Notify::new(),
            ended: Notify::new(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic happens with the state locked")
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
        }
        is_met || state.stopped
    }

    /// Whether the positions in a broker's queues are valid in this run of it.
    pub(super) fn is_met(&self, broker: &str, run: u64) -> bool {
        self.lock().runs.get(broker) == Some(&run)
    }

    /// Returns how far each queue of a broker was read.
    pub(super) fn read_to(&self, broker: &str) -> Vec<ReadTo> {
        let state = self.lock();
        let of = state.held.iter().filter(|(_, held)| &*held.holding.place.broker == broker);
        let read_to = |(id, held): (&HeldId, &Held)| {
            let Holding { queue, place, topic_id, .. } = &held.holding;
            let (place, queue) = (place.clone(), queue.id);
            ReadTo { id: *id, place, topic_id: *topic_id, queue, offset: held.next_fetch }
        };
        of.map(read_to).collect()
    }

    /// Starts a new run of a broker. `ends` says where its queues ended at its start. Returns the
    /// messages that were read and that the broker has lost. Does nothing if `ends` lacks a queue,
    /// which was taken over meanwhile.
    pub(super) fn meet(
        &self,
        broker: &Arc<str>,
        run: u64,
        ends: &HashMap<HeldId, u64>,
    ) -> Vec<Missed> {
        let mut guard = self.lock();
        let state = &mut *guard;
        let of = |held: &Held| held.holding.place.broker == *broker;
        if state.held.iter().any(|(id, held)| of(held) && !ends.contains_key(id)) {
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
        self.ended.notify_waiters();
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

    /// Returns the held queues that are not revoked, with their positions, sorted.
    pub(super) fn positions(&self) -> Vec<(Queue, u64)> {
        let state = self.lock();
        let held = state.held.values().filter(|held| !held.revoked);
        let mut all: Vec<_> =
            held.map(|held| ((*held.holding.queue).clone(), held.position().offset)).collect();
        all.sort();
        all
    }

    /// Returns the holding of a queue, also of a revoked one.
    pub(super) fn find(&self, queue: &Queue) -> Option<(HeldId, Holding)> {
        let state = self.lock();
        let found = state.held.iter().find(|(_, held)| *held.holding.queue == *queue);
        found.map(|(id, held)| (*id, held.holding.clone()))
    }

    /// Whether the position of a queue is committed. Also true if the queue is not held.
    pub(super) fn is_committed(&self, id: HeldId) -> bool {
        self.lock().held.get(&id).is_none_or(|held| held.committed == Some(held.position()))
    }

    /// Whether a revoked queue has a position that is not committed.
    pub(super) fn has_uncommitted_revoked(&self) -> bool {
        let state = self.lock();
        state.held.values().any(|held| held.revoked && held.committed != Some(held.position()))
    }

    /// Returns the holding with this id, if it still exists.
    pub(super) fn holding(&self, id: HeldId) -> Option<Holding> {
        self.lock().held.get(&id).map(|held| held.holding.clone())
    }

    /// Stops fetching from a queue and giving out its records.
    pub(super) fn revoke(&self, id: HeldId) {
        let mut guard = self.lock();
        let state = &mut *guard;
        let Some(held) = state.held.get_mut(&id) else { return };
        held.revoked = true;
        // Records on their way would move the position, although no listener gets them any more.
        held.asked = None;
        held.waiting.clear();
        state.delayed.retain(|delayed| delayed.0.id != id);
    }

    /// Drops a queue at once, with its records.
    pub(super) fn drop_held(&self, id: HeldId) {
        let held = self.lock().let_go(id);
        let Some(mut held) = held else { return };
        self.on_missed.tell(held.take_damaged());
        self.ended.notify_waiters();
    }

    /// Notes the end of a listener call whose queue was dropped. If the queue is held again, it may
    /// now give out records.
    fn end_earlier(&self, state: &mut State, id: HeldId) {
        let State { held, ready, running, .. } = state;
        let Some((queue, calls)) = running.get_mut(&id) else { return };
        *calls -= 1;
        let queue = Arc::clone(queue);
        if *calls == 0 {
            running.remove(&id);
        }
        for (id, held) in held.iter_mut().filter(|(_, held)| held.holding.queue == queue) {
            // A holding counts the calls that ran when it began, and only these can end here.
            held.earlier_calls = held.earlier_calls.saturating_sub(1);
            self.list(*id, held, ready);
        }
        self.ended.notify_waiters();
    }

    /// Whether no listener has a record of this queue.
    pub(super) fn is_idle(&self, id: HeldId) -> bool {
        self.lock().held.get(&id).is_none_or(|held| held.in_process == 0)
    }

    /// Whether no listener has a record.
    pub(super) fn is_all_idle(&self) -> bool {
        let state = self.lock();
        state.running.is_empty() && state.held.values().all(|held| held.in_process == 0)
    }

    /// Stops giving out records.
    pub(super) fn stop(&self) {
        let mut state = self.lock();
        state.stopped = true;
        let missed: Vec<_> = state.held.values_mut().filter_map(Held::take_damaged).collect();
        drop(state);
        self.on_missed.tell(missed);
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
        if let Some(held) = self.lock().held.get_mut(&id) {
            held.waiting.clear();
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

    /// Plans a fetch from the queues of a shard that need records, and marks them as asked. `Err`:
    /// no queue needs any, but one may need some at this time.
    pub(super) fn plan(&self, broker: &Arc<str>, shard: u16) -> Result<Plan, Option<Instant>> {
        let now = Instant::now();
        let mut state = self.lock();
        if state.stopped {
            return Err(None);
        }
        state.ids += 1;
        let token = state.ids;
        let State { held, by_shard, .. } = &mut *state;
        let ids = by_shard.get(&(Arc::clone(broker), shard)).map_or(&[][..], Vec::as_slice);
        let (mut asks, mut max_records, mut later) = (Vec::new(), 0, None::<Instant>);
        let mut checked = false;
        for id in ids {
            let held = held.get_mut(id).expect("by_shard names what is held");
            if let Some(until) = held.blocked_until
                && until > now
            {
                later = Some(later.map_or(until, |later| later.min(until)));
                continue;
            }
            if !held.wants_more(self.room) {
                continue;
            }
            held.blocked_until = None;
            held.asked = Some(token);
            checked |= held.checked;
            max_records += self.room.records - held.records;
            asks.push(Ask {
                id: *id,
                topic_id: held.holding.topic_id,
                queue: held.holding.queue.id,
                offset: held.next_fetch,
                generation: held.holding.generation,
                group_id: held.holding.group_id,
                filter: Arc::clone(&held.holding.filter),
            });
        }
        if asks.is_empty() { Err(later) } else { Ok(Plan { token, asks, max_records, checked }) }
    }

    /// Handles a failed fetch. Its queues may be fetched again, and then the broker checks the
    /// records first: without that, it sends from a file, and closes the connection if the disk
    /// does not deliver the rest.
    pub(super) fn unask(&self, plan: &Plan) {
        let mut state = self.lock();
        for ask in &plan.asks {
            if let Some(held) = state.held.get_mut(&ask.id)
                && held.asked == Some(plan.token)
            {
                (held.asked, held.checked) = (None, true);
            }
        }
    }

    /// Notes that a broker permanently refuses a fetch.
    pub(super) fn refuse(&self, error: Error) {
        self.lock().refused = Some(error);
        self.ready.notify_one();
    }

    /// Returns why a broker permanently refused a fetch, once.
    pub(super) fn take_refusal(&self) -> Option<Error> {
        self.lock().refused.take()
    }

    /// Takes the answer to a fetch. Returns queues that belong to another member now; they are
    /// already dropped.
    pub(super) fn answered(&self, plan: &Plan, answer: &Answer) -> Result<Vec<HeldId>> {
        let table = answer.read::<FetchAnswer<'_>>("fetch")?;
        let run = answer.run();
        let asks: HashMap<(u32, u32), HeldId> =
            plan.asks.iter().map(|ask| ((ask.topic_id, ask.queue), ask.id)).collect();
        let mut fenced = Vec::new();
        let mut guard = self.lock();
        let state = &mut *guard;
        let live = |state: &State, id: &HeldId| {
            state.held.get(id).is_some_and(|held| held.asked == Some(plan.token))
        };
        // Records first, because the next offsets of their queues come after them.
        let (mut at, mut added, mut is_sound) = (0, false, true);
        // The records of a queue lie together, so it is looked up once for all of them.
        let mut last: Option<((u32, u32), Option<&mut Held>)> = None;
        let State { held, ready, .. } = &mut *state;
        let payloads = table.verify_payloads();
        while at < run.len() {
            let read = wire::read_one(&run, at).ok();
            // The broker may have sent this from its file without a check, so damage on its disk
            // shows here first.
            let Some((end, found)) = read.filter(|(_, found)| is_intact(found.as_ref(), payloads))
            else {
                is_sound = false;
                break;
            };
            if let Some(found) = found {
                let header = found.header;
                let key = (header.topic.get(), header.queue.get());
                if last.as_ref().is_none_or(|(last, _)| *last != key) {
                    let of = asks.get(&key).and_then(|id| held.get_mut(id));
                    last = Some((key, of.filter(|held| held.asked == Some(plan.token))));
                }
                if let Some((_, Some(held))) = &mut last {
                    held.add(header.offset.get(), run.slice(at..end));
                    added = true;
                    if held.can_give() && !std::mem::replace(&mut held.listed, true) {
                        ready.push_back(asks[&key]);
                    }
                }
            }
            at = end;
        }
        let mut missed = Vec::new();
        for fetched in table.queues().into_iter().flatten().filter(|_| is_sound) {
            let Some(id) = asks.get(&(fetched.topic(), fetched.queue())) else { continue };
            if live(state, id) {
                let held = state.held.get_mut(id).expect("just found");
                if held.go_on(fetched, &mut missed) {
                    fenced.push(*id);
                }
            }
        }
        for ask in &plan.asks {
            if live(state, &ask.id) {
                let held = state.held.get_mut(&ask.id).expect("just found");
                if is_sound {
                    (held.asked, held.checked) = (None, held.is_unreadable)
                } else {
                    held.doubt()
                }
            }
        }
        drop(guard);
        if added {
            self.ready.notify_one();
        }
        self.on_missed.tell(missed);
        for id in &fenced {
            self.drop_held(*id);
        }
        Ok(fenced)
    }

    /// Returns the next record, from each queue in turn.
    pub(super) fn take(&self) -> Option<Taken> {
        let mut state = self.lock();
        let next = state.next()?;
        self.leave_rest(state);
        Some(next.open())
    }

    /// Returns at most `most` of the next records, from each queue in turn.
    pub(super) fn take_some(&self, most: usize) -> impl ExactSizeIterator<Item = Taken> {
        let mut state = self.lock();
        let some: Vec<Next> = std::iter::from_fn(|| state.next()).take(most).collect();
        self.leave_rest(state);
        some.into_iter().map(Next::open)
    }

    /// Unlocks the state, and wakes another taker if records are left.
    fn leave_rest(&self, state: MutexGuard<'_, State>) {
        let more = !state.ready.is_empty();
        drop(state);
        if more {
            self.ready.notify_one();
        }
    }

    /// Notes that a record was consumed, or is left out.
    pub(super) fn finish(&self, ticket: Ticket) {
        self.finish_all([ticket]);
    }

    /// Notes that records were consumed, or are left out.
    pub(super) fn finish_all(&self, tickets: impl IntoIterator<Item = Ticket>) {
        let mut state = self.lock();
        let mut wake = false;
        for ticket in tickets {
            wake |= self.finish_one(&mut state, ticket);
        }
        drop(state);
        if wake {
            self.ended.notify_waiters();
        }
    }

    /// Returns whether somebody may wait for the end of this call.
    fn finish_one(&self, state: &mut State, ticket: Ticket) -> bool {
        let Ticket { id, offset, bytes, lane } = ticket;
        let State { held, ready, stopped, .. } = state;
        let Some(held) = held.get_mut(&id) else {
            self.end_earlier(state, id);
            return false;
        };
        held.in_process -= 1;
        held.waiting.end(lane);
        held.finish(offset, bytes);
        if held.asked.is_none() && held.wants_more(self.room) {
            held.fetcher.notify_one();
        }
        self.list(id, held, ready);
        held.in_process == 0 && (*stopped || held.revoked)
    }

    /// Reports a record that cannot be read, and that no consumer gets.
    pub(super) fn leave_out(&self, ticket: &Ticket) {
        let Some(holding) = self.holding(ticket.id) else { return };
        let (queue, offsets) = ((*holding.queue).clone(), ticket.offset..ticket.offset + 1);
        self.on_missed.tell([Missed { queue, offsets, cause: MissedCause::Damaged }]);
    }

    /// Returns a record that was taken and not consumed. The next holder of the queue gets it
    /// again.
    pub(super) fn abandon(&self, ticket: Ticket) {
        let mut state = self.lock();
        match state.held.get_mut(&ticket.id) {
            Some(held) => {
                held.in_process -= 1;
                held.waiting.end(ticket.lane);
            }
            None => self.end_earlier(&mut state, ticket.id),
        }
        drop(state);
        self.ended.notify_waiters();
    }

    /// Gives out a record again after a pause. In an orderly queue, its lane waits for it.
    pub(super) fn again(&self, ticket: Ticket, waiting: Waiting, pause: Duration) {
        let Ticket { id, lane, offset, .. } = ticket;
        let mut guard = self.lock();
        let state = &mut *guard;
        let Some(held) = state.held.get_mut(&id) else { return self.end_earlier(state, id) };
        held.fail(offset, &waiting);
        let keep = !held.revoked && !state.stopped;
        held.in_process -= 1;
        if keep {
            state.ids += 1;
            let (due, sequence) = (Instant::now() + pause, state.ids);
            state.delayed.push(Reverse(Delayed { due, sequence, id, lane, waiting }));
            self.relist(state, id);
        }
        drop(guard);
        self.delayed.notify_one();
        self.ended.notify_waiters();
    }

    /// Makes failed records ready that are due. Returns when the next one is.
    pub(super) fn redeliver(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        let mut next = None;
        while let Some(Reverse(first)) = state.delayed.peek() {
            if first.due > now {
                next = Some(first.due);
                break;
            }
            let Some(Reverse(Delayed { id, lane, waiting, .. })) = state.delayed.pop() else {
                break;
            };
            let Some(held) = state.held.get_mut(&id) else { continue };
            held.waiting.again(lane, waiting);
            self.relist(state, id);
        }
        let more = !state.ready.is_empty();
        drop(guard);
        if more {
            self.ready.notify_one();
        }
        next
    }

    /// Drops the failed records that wait for their next attempt.
    pub(super) fn drop_delayed(&self) {
        self.lock().delayed.clear();
    }

    fn relist(&self, state: &mut State, id: HeldId) {
        let State { held, ready, .. } = state;
        if let Some(held) = held.get_mut(&id) {
            self.list(id, held, ready);
        }
    }

    fn list(&self, id: HeldId, held: &mut Held, ready: &mut VecDeque<HeldId>) {
        if held.can_give() && !std::mem::replace(&mut held.listed, true) {
            ready.push_back(id);
            self.ready.notify_one();
        }
    }

    /// Returns positions that differ from the committed ones, of one queue or of all.
    pub(super) fn to_commit(&self, only: Option<HeldId>) -> Vec<Commit> {
        let state = self.lock();
        let chosen = state.held.iter().filter(|(id, _)| only.is_none_or(|only| only == **id));
        let changed = chosen.filter(|(_, held)| held.committed != Some(held.position()));
        changed
            .map(|(id, held)| Commit {
                id: *id,
                run: state.runs.get(&held.holding.place.broker).copied().unwrap_or(0),
                holding: held.holding.clone(),
                at: held.position(),
            })
            .collect()
    }

    pub(super) fn committed(&self, id: HeldId, at: Position) {
        if let Some(held) = self.lock().held.get_mut(&id) {
            held.committed = Some(at);
        }
        // A revoked queue may wait for this.
        self.ended.notify_waiters();
    }
}

impl PartialEq for Delayed {
    fn eq(&self, other: &Delayed) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for Delayed {}

impl PartialOrd for Delayed {
    fn partial_cmp(&self, other: &Delayed) -> Option<std::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Delayed {
    fn cmp(&self, other: &Delayed) -> std::cmp::Ordering {
        (self.due, self.sequence).cmp(&(other.due, other.sequence))
    }
}
