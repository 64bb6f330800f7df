//! What the groups have popped from the queues of a shard: the messages in flight, and until when.
//!
//! This is plain data that only [`Op`]s change. The shard applies them as it appends them to its
//! log, and replay applies them again. An op sets a state, so applying it twice changes nothing
//! (see `crate::state::snapshot`).
//!
//! Invariants:
//! - a message below `next` is in flight, or done for ever;
//! - in a lane only the first message in flight is available to all: the others wait for it, or
//!   go to the consumer that has it (`crate::pop::lanes`);
//! - nonces grow, so the receipt of an earlier hand-out never fits a later one;
//! - time only moves forward, also from one start to the next, even if the wall clock is set back:
//!   no message is redelivered early, and none stays away for too long.

use crate::peer::QueueId;
use crate::run;
use crate::seam::Now;
use crate::state::offset_maps::{DueSet, OffsetMap};
use crate::state::ops::Op;
use crate::state::passed::Passed;
use std::collections::{BTreeMap, BTreeSet};
use std::rc::Rc;

/// A message in flight: handed out, or held back.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Flight {
    /// No other member gets it before this time, by [`Pops::now_ms`].
    pub(crate) until_ms: i64,
    /// Nonce of the last hand-out; 0: no receipt counts, because it was never handed out or was given
    /// back.
    pub(crate) nonce: u64,
    /// Hash of its message group; 0: it has no order.
    pub(crate) lane: u64,
    /// Number of times that it was handed out.
    pub(crate) attempt: u16,
}

impl Flight {
    /// One of a FIFO topic that waits for another of its message group.
    pub(crate) fn held_back(lane: u64) -> Flight {
        Flight { until_ms: i64::MIN, nonce: 0, lane, attempt: 0 }
    }

    /// The message as it was before its last hand-out. It is available at once, before all whose
    /// time is over, and messages that are given back keep their order among each other. No receipt
    /// counts any more: with one, the same hand-out could be taken back twice.
    pub(crate) fn given_back(self) -> Flight {
        let attempt = self.attempt.saturating_sub(1);
        Flight { attempt, ..Flight::held_back(self.lane) }
    }

    /// Whether it is available to all, because a filter left it or because it was given back.
    pub(crate) fn is_left(&self) -> bool {
        self.until_ms == i64::MIN && self.lane == 0
    }
}

/// What one group has popped from one queue.
#[derive(Debug, Default, Clone)]
pub(crate) struct Flights {
    next: u64,
    /// Position in the log of the last new message that was handed out. It only decides which queue
    /// is served first, and is not logged.
    reached: u64,
    used_ms: i64,
    flights: OffsetMap<Flight>,
    /// Messages that can be handed out, with the time from which they can.
    due: DueSet,
    /// Most times that the group is handed the same message; 0: not known.
    attempts_max: u16,
    /// Those of `due` that were handed out `attempts_max` times.
    spent: BTreeSet<(i64, u64)>,
    lanes: BTreeMap<u64, BTreeSet<u64>>,
    /// Number of flights that [are left](Flight::is_left).
    left: usize,
    passed: Passed,
}

impl PartialEq for Flights {
    /// The lists follow from `flights`, and replay need not give the same other fields.
    fn eq(&self, other: &Flights) -> bool {
        self.next == other.next && self.after(None).eq(other.after(None))
    }
}

impl Eq for Flights {}

impl Flights {
    /// The first offset that was never examined.
    pub(crate) fn next(&self) -> u64 {
        self.next
    }

    /// Position in the log up to which new messages were handed out; 0 if it is not known.
    pub(crate) fn reached(&self) -> u64 {
        self.reached
    }

    /// When the group last began or got new messages, by [`Pops::now_ms`]. After a replay, any later
    /// record of the queue counts too.
    pub(crate) fn used_ms(&self) -> i64 {
        self.used_ms
    }

    /// Every message before this offset is done.
    pub(crate) fn done(&self) -> u64 {
        self.after(None).next().map_or(self.next, |(offset, _)| offset)
    }

    /// Number of messages in flight, with those that are left for other filters.
    pub(crate) fn len(&self) -> usize {
        self.flights.len()
    }

    /// Number of messages that are left for other filters.
    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// Number of messages that members have, or had.
    pub(crate) fn taken(&self) -> usize {
        self.flights.len() - self.left
    }

    /// Number of messages that can be handed out again, or wait for another of their lane. Its cost
    /// grows with the messages in flight.
    pub(crate) fn back(&self, now_ms: i64) -> usize {
        match self.holds_back() {
            true => self.flights.count(|flight| flight.until_ms <= now_ms),
            false => self.due.range(..=(now_ms, u64::MAX)).count(),
        }
    }

    /// When the next message can be handed out.
    pub(crate) fn earliest_ms(&self) -> Option<i64> {
        self.due.first().map(|(until_ms, _)| until_ms)
    }

    /// Messages whose time is over, sorted by its end.
    pub(crate) fn expired(&self, now_ms: i64) -> impl Iterator<Item = (u64, Flight)> + '_ {
        let expired = self.due.range(..=(now_ms, u64::MAX));
        expired.filter_map(|(_, offset)| Some((offset, *self.flights.get(&offset)?)))
    }

    /// The same, but only those that this filter has not left yet.
    pub(crate) fn to_examine(
        &self,
        filter: &Rc<str>,
        now_ms: i64,
    ) -> impl Iterator<Item = (u64, Flight)> + '_ {
        let found = self.passed.to_examine(filter, &self.due, now_ms);
        found.filter_map(|(_, offset)| Some((offset, *self.flights.get(&offset)?)))
    }

    /// When there is a message that this filter has not left yet.
    pub(crate) fn earliest_for(&self, filter: &Rc<str>) -> Option<i64> {
        self.passed.earliest_ms(filter, &self.due)
    }

    /// The same, but only those whose attempts are used up.
    pub(crate) fn spent(&self, now_ms: i64) -> impl Iterator<Item = (u64, Flight)> + '_ {
        let spent = self.spent.range(..=(now_ms, u64::MAX));
        spent.filter_map(|(_, offset)| Some((*offset, *self.flights.get(offset)?)))
    }

    /// When the time ends of the next message whose attempts are used up.
    fn spent_ms(&self) -> Option<i64> {
        self.spent.first().map(|(until_ms, _)| *until_ms)
    }

    fn set_attempts_max(&mut self, attempts_max: u16) {
        self.attempts_max = attempts_max;
        let is_spent = |offset: &u64| self.flights.get(offset).is_some_and(|f| self.is_spent(f));
        self.spent = self.due.range(..).filter(|(_, offset)| is_spent(offset)).collect();
    }

    fn is_spent(&self, flight: &Flight) -> bool {
        self.attempts_max > 0 && flight.attempt >= self.attempts_max
    }

    /// Whether a message of this lane is in flight.
    pub(crate) fn is_taken(&self, lane: u64) -> bool {
        lane != 0 && self.lanes.contains_key(&lane)
    }

    /// Whether a message of this lane is in flight that comes before `offset`.
    pub(crate) fn is_taken_before(&self, lane: u64, offset: u64) -> bool {
        let first = self.lanes.get(&lane).and_then(|lane| lane.first());
        first.is_some_and(|first| *first < offset)
    }

    /// The first message of a lane that is in flight, from this offset on.
    pub(crate) fn in_lane(&self, lane: u64, from: u64) -> Option<(u64, Flight)> {
        let offset = *self.lanes.get(&lane)?.range(from..).next()?;
        Some((offset, *self.flights.get(&offset)?))
    }

    /// Whether a message waits for another of its lane.
    pub(crate) fn holds_back(&self) -> bool {
        self.due.len() < self.flights.len()
    }

    /// The message that a receipt names, if the receipt still counts.
    pub(crate) fn of_receipt(&self, offset: u64, nonce: u64) -> Option<Flight> {
        self.flights.get(&offset).filter(|flight| nonce != 0 && flight.nonce == nonce).copied()
    }

    /// Messages in flight after an offset, or all, sorted by offset.
    pub(crate) fn after(&self, last: Option<u64>) -> impl Iterator<Item = (u64, Flight)> + '_ {
        let from = last.map_or(0, |last| last.saturating_add(1));
        self.flights.iter_from(from)
    }

    /// Changes the state. The log has this op, or gets it in the same step.
    pub(crate) fn apply(&mut self, op: Op) {
        match op {
            Op::Begin { next } => {
                let Flights { attempts_max, used_ms, .. } = *self;
                *self = Flights { next, attempts_max, used_ms, ..Flights::default() };
            }
            Op::Next { next } => self.next = self.next.max(next),
            Op::Out { offset, flight } => self.put(offset, flight),
            Op::Done { offset } => self.end(offset),
            Op::Used { at_ms } => self.used_ms = self.used_ms.max(at_ms),
        }
    }

    fn put(&mut self, offset: u64, flight: Flight) {
        if offset < self.next {
            self.end(offset);
        }
        self.next = self.next.max(offset + 1);
        self.flights.insert(offset, flight);
        self.left += usize::from(flight.is_left());
        if flight.lane != 0 {
            let lane = self.lanes.entry(flight.lane).or_default();
            let first = lane.first().copied();
            lane.insert(offset);
            match first.filter(|first| *first < offset) {
                Some(_) => return,
                None => first.map(|first| self.withdraw(first)),
            };
        }
        self.offer(offset, &flight);
    }

    fn end(&mut self, offset: u64) {
        let Some(flight) = self.flights.remove(&offset) else { return };
        self.left -= usize::from(flight.is_left());
        self.withhold(offset, &flight);
        let Some(lane) = self.lanes.get_mut(&flight.lane) else { return };
        lane.remove(&offset);
        let first = lane.first().copied();
        match first {
            None => _ = self.lanes.remove(&flight.lane),
            Some(first) => {
                if let Some(flight) = self.flights.get(&first).copied() {
                    self.offer(first, &flight);
                }
            }
        }
    }

    /// Makes a message available from the end of its time on.
    fn offer(&mut self, offset: u64, flight: &Flight) {
        self.due.insert((flight.until_ms, offset));
        self.passed.offered((flight.until_ms, offset));
        if self.is_spent(flight) {
            self.spent.insert((flight.until_ms, offset));
        }
    }

    fn withhold(&mut self, offset: u64, flight: &Flight) {
        self.due.remove(&(flight.until_ms, offset));
        self.passed.withheld((flight.until_ms, offset));
        self.spent.remove(&(flight.until_ms, offset));
    }

    fn withdraw(&mut self, offset: u64) {
        if let Some(flight) = self.flights.get(&offset).copied() {
            self.withhold(offset, &flight);
        }
    }
}

/// What all groups have popped, by group and queue.
#[derive(Debug, Default)]
pub(crate) struct Pops {
    queues: BTreeMap<(u32, QueueId), Flights>,
    /// Most times that each group is handed the same message. The registry has this, not the log.
    attempts_max: BTreeMap<u32, u16>,
    /// By group and queue: when the time ends of the next message whose attempts are used up.
    spent: BTreeSet<(i64, (u32, QueueId))>,
    /// Of the last hand-out.
    nonce: u64,
    in_flight: usize,
    /// Number of these that are left for other filters.
    left: usize,
    /// The latest time in the log.
    clock_ms: i64,
    /// When the shard was opened, by the monotonic clock, and the time for pops at that moment.
    opened_us: u64,
    opened_ms: i64,
}

impl Pops {
    /// Begins to serve in this epoch.
    pub(crate) fn open(&mut self, epoch: u32, now: Now) {
        self.opened_us = now.mono_us;
        self.opened_ms = now.wall_ms.max(self.clock_ms);
        self.nonce = run::numbers_from(epoch, self.opened_ms);
    }

    /// The time for pops, ms since epoch: it begins with the wall clock when the shard is opened,
    /// and then follows the monotonic clock.
    pub(crate) fn now_ms(&self, now: Now) -> i64 {
        self.opened_ms + ((now.mono_us - self.opened_us) / 1000) as i64
    }

    /// The latest time that was noted.
    pub(crate) fn logged_ms(&self) -> i64 {
        self.clock_ms
    }

    /// Notes the time of a record in the log.
    pub(crate) fn note_time(&mut self, at_ms: i64) {
        self.clock_ms = self.clock_ms.max(at_ms);
    }

    /// Returns the nonce of a new hand-out.
    pub(crate) fn new_nonce(&mut self) -> u64 {
        self.nonce += 1;
        self.nonce
    }

    /// Number of messages that are left for other filters, of all groups and queues.
    pub(crate) fn left(&self) -> usize {
        self.left
    }

    /// A filter does not want an available message, and leaves it to others.
    pub(crate) fn leaves(&mut self, group: u32, queue: QueueId, offset: u64, filter: &Rc<str>) {
        let Some(flights) = self.queues.get_mut(&(group, queue)) else { return };
        if let Some(flight) = flights.flights.get(&offset) {
            flights.passed.leaves(filter, (flight.until_ms, offset), &flights.due);
        }
    }

    /// Number of messages in flight, of all groups and queues.
    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight
    }

    pub(crate) fn get(&self, group: u32, queue: QueueId) -> Option<&Flights> {
        self.queues.get(&(group, queue))
    }

    /// Changes what a group has popped from a queue.
    pub(crate) fn apply(&mut self, group: u32, queue: QueueId, op: Op) {
        let flights = self.queues.entry((group, queue)).or_insert_with(|| {
            let attempts_max = self.attempts_max.get(&group).copied().unwrap_or(0);
            Flights { attempts_max, ..Flights::default() }
        });
        let spent_ms = flights.spent_ms();
        (self.in_flight, self.left) = (self.in_flight - flights.len(), self.left - flights.left);
        flights.apply(op);
        (self.in_flight, self.left) = (self.in_flight + flights.len(), self.left + flights.left);
        move_spent(&mut self.spent, (group, queue), spent_ms, flights.spent_ms());
    }

    /// Sets how many times a group is handed the same message.
    pub(crate) fn set_attempts_max(&mut self, group: u32, attempts_max: u16) {
        if self.attempts_max.insert(group, attempts_max) == Some(attempts_max) {
            return;
        }
        let of = |id| (group, QueueId { topic: id, queue: id });
        for (key, flights) in self.queues.range_mut(of(0)..=of(u32::MAX)) {
            let spent_ms = flights.spent_ms();
            flights.set_attempts_max(attempts_max);
            move_spent(&mut self.spent, *key, spent_ms, flights.spent_ms());
        }
    }

    /// When the time ends of the next message whose attempts are used up, and its group and queue.
    pub(crate) fn next_spent(
        &self,
        is_closed: impl Fn(QueueId) -> bool,
    ) -> Option<(i64, (u32, QueueId))> {
        self.spent.iter().find(|(_, (_, queue))| !is_closed(*queue)).copied()
    }

    /// Notes the position of the last new message that was handed out.
    pub(crate) fn has_reached(&mut self, group: u32, queue: QueueId, position: u64, now: Now) {
        let now_ms = self.now_ms(now);
        if let Some(flights) = self.queues.get_mut(&(group, queue)) {
            flights.reached = position;
            flights.used_ms = now_ms;
        }
    }

    /// Everything from this group and queue on, sorted.
    pub(crate) fn from(
        &self,
        first: (u32, QueueId),
    ) -> impl Iterator<Item = (u32, QueueId, &Flights)> {
        self.queues.range(first..).map(|((group, queue), flights)| (*group, *queue, flights))
    }

    pub(crate) fn forget_topic(&mut self, topic: u32) {
        self.forget(|_, queue| queue.topic == topic);
    }

    pub(crate) fn forget_group(&mut self, group: u32) {
        self.attempts_max.remove(&group);
        self.forget(|id, _| id == group);
    }

    pub(super) fn forget(&mut self, is_gone: impl Fn(u32, QueueId) -> bool) {
        self.spent.retain(|(_, (group, queue))| !is_gone(*group, *queue));
        let (in_flight, left) = (&mut self.in_flight, &mut self.left);
        self.queues.retain(|(group, queue), flights| {
            let gone = is_gone(*group, *queue);
            *in_flight -= if gone { flights.len() } else { 0 };
            *left -= if gone { flights.left } else { 0 };
            !gone
        });
    }
}

fn move_spent(
    all: &mut BTreeSet<(i64, (u32, QueueId))>,
    key: (u32, QueueId),
    from_ms: Option<i64>,
    to_ms: Option<i64>,
) {
    if from_ms != to_ms {
        from_ms.map(|ms| all.remove(&(ms, key)));
        all.extend(to_ms.map(|ms| (ms, key)));
    }
}

#[cfg(test)]
mod tests;
