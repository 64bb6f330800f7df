//! Hands the records of a feed to listeners and polls, and notes how each delivery ends: consumed,
//! abandoned, or failed and due again after a backoff.

use super::{Feed, HeldId, State};
use crate::consumer::held::{Held, Next, Taken, Ticket, Waiting};
use crate::consumer::lanes::{Buffered, Lane};
use crate::consumer::missed::{Missed, MissedCause};
use ringmq_schema::names::RETRY_PREFIX;
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// A failed record that waits for its next attempt.
pub(super) struct Delayed {
    pub(super) due: Instant,
    sequence: u64,
    pub(super) id: HeldId,
    lane: Lane,
    pub(super) record: Buffered,
}

impl State {
    /// Takes the next record out of its queue, from each queue in turn.
    fn next(&mut self, now: Instant) -> Option<Next> {
        loop {
            let id = self.ready.pop_front()?;
            let Some(held) = self.held.get_mut(&id) else { continue };
            held.listed = false;
            // promise: one-owner
            if !held.can_give() || held.holding.lease.is_some_and(|lease| !lease.is_valid(now)) {
                continue;
            }
            let Some((lane, record)) = held.waiting.take() else {
                // The records may have joined a stuck message group, which frees their space.
                held.fetcher.notify_one();
                continue;
            };
            if held.can_give() {
                held.listed = true;
                self.ready.push_back(id);
            }
            return Some(held.deliver(id, lane, record));
        }
    }

    /// Adds the records that may share a call with `first`. A retry is delivered alone, so that one
    /// bad message does not use up the attempts of others.
    fn batch(&mut self, first: Next, records_max: usize, bytes_max: usize) -> Vec<Next> {
        let Ticket { id, offset, bytes, lane } = first.ticket;
        let is_retry = matches!(first.waiting, Waiting::Again(_))
            || first.queue.topic.starts_with(RETRY_PREFIX)
            || (first.resumed.offset == offset && first.resumed.attempts > 0);
        let held = self.held.get_mut(&id).expect("a record was just taken from it");
        let mut bytes = bytes as usize;
        let mut lanes = vec![lane];
        let mut batch = vec![first];
        while !is_retry
            && batch.len() < records_max
            && bytes < bytes_max
            && let Some((lane, record)) = held.waiting.take_more(&lanes)
        {
            bytes += record.bytes as usize;
            lanes.push(lane);
            batch.push(held.deliver(id, lane, record));
        }
        batch.sort_unstable_by_key(|next| next.ticket.offset);
        batch
    }
}

impl Feed {
    /// Returns the next record, from each queue in turn. It first finishes the caller's `consumed`
    /// record, so that workers contend for the lock only once for each message.
    pub(in crate::consumer) fn take(
        &self,
        consumed: Option<Ticket>,
        now: Instant,
    ) -> Option<Taken> {
        let mut state = self.lock();
        self.finish_locked(&mut state, consumed);
        let next = state.next(now)?;
        self.leave_rest(state);
        Some(next.open())
    }

    /// Returns the next records of one queue. The last one may exceed `bytes_max`.
    pub(in crate::consumer) fn take_batch(
        &self,
        now: Instant,
        records_max: usize,
        bytes_max: usize,
    ) -> impl ExactSizeIterator<Item = Taken> {
        let mut state = self.lock();
        let batch = state.next(now).map(|first| state.batch(first, records_max, bytes_max));
        self.leave_rest(state);
        batch.unwrap_or_default().into_iter().map(Next::open)
    }

    /// Returns the next records, from each queue in turn, until `bytes_left` is used up.
    pub(in crate::consumer) fn take_some(
        &self,
        records_max: usize,
        bytes_left: &mut usize,
    ) -> impl ExactSizeIterator<Item = Taken> + use<> {
        let now = Instant::now();
        let mut state = self.lock();
        let mut some = Vec::new();
        while some.len() < records_max
            && *bytes_left > 0
            && let Some(next) = state.next(now)
        {
            *bytes_left = bytes_left.saturating_sub(next.ticket.bytes as usize);
            some.push(next);
        }
        if !some.is_empty() && state.open_poll.is_none() {
            state.ids += 1;
            state.open_poll = Some(state.ids);
        }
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
    pub(in crate::consumer) fn finish(&self, ticket: Ticket) {
        self.finish_all([ticket]);
    }

    /// Notes that records were consumed, or are left out.
    pub(in crate::consumer) fn finish_all(&self, tickets: impl IntoIterator<Item = Ticket>) {
        self.finish_locked(&mut self.lock(), tickets);
    }

    fn finish_locked(&self, state: &mut State, tickets: impl IntoIterator<Item = Ticket>) {
        let mut wake = false;
        for ticket in tickets {
            wake |= self.finish_one(state, ticket);
        }
        if state.awaits_budget && self.limits.admits(0, state.usage()) {
            state.awaits_budget = false;
            state.held.values().for_each(|held| held.fetcher.notify_one());
        }
        if wake {
            self.changed.notify_waiters();
        }
    }

    /// Returns whether somebody may wait for the end of this call.
    fn finish_one(&self, state: &mut State, ticket: Ticket) -> bool {
        let Ticket { id, offset, bytes, lane } = ticket;
        let Some(held) = state.held.get_mut(&id) else {
            self.end_earlier(state, id);
            return false;
        };
        held.in_process -= 1;
        held.waiting.end(lane);
        let had_space = held.has_space(&self.limits);
        state.bytes -= held.finish(offset, bytes);
        self.list(id, held, &mut state.ready);
        let is_draining = held.drain_to.is_some();
        if held.may_fetch() && held.has_space(&self.limits) {
            if !had_space {
                held.fetcher.notify_one();
            } else if held.exceeds_budget {
                self.recheck_budget(state, id);
            }
        }
        is_draining
    }

    /// Wakes the fetch loop of a queue if the budget no longer holds it back.
    fn recheck_budget(&self, state: &mut State, id: HeldId) {
        let usage = state.usage();
        if let Some(held) = state.held.get_mut(&id)
            && (held.bytes == 0 || self.limits.admits(held.bytes, usage))
        {
            held.exceeds_budget = false;
            held.fetcher.notify_one();
        }
    }

    /// Reports a record that cannot be read, and that no consumer gets.
    pub(in crate::consumer) fn leave_out(&self, ticket: &Ticket) {
        let Some(holding) = self.holding(ticket.id) else { return };
        let (queue, offsets) = ((*holding.queue).clone(), ticket.offset..ticket.offset + 1);
        self.on_missed.tell([Missed { queue, offsets, cause: MissedCause::Damaged }]);
    }

    /// Returns a record that was taken and not consumed. The next holder of the queue gets it
    /// again.
    pub(in crate::consumer) fn abandon(&self, ticket: Ticket) {
        let mut state = self.lock();
        match state.held.get_mut(&ticket.id) {
            Some(held) => held.in_process -= 1,
            None => self.end_earlier(&mut state, ticket.id),
        }
        drop(state);
        self.changed.notify_waiters();
    }

    /// Gives out a record again after a pause. In an orderly queue, its lane waits for it.
    pub(in crate::consumer) fn again(&self, ticket: Ticket, waiting: Waiting, pause: Duration) {
        let Ticket { id, lane, offset, bytes } = ticket;
        let mut guard = self.lock();
        let state = &mut *guard;
        let Some(held) = state.held.get_mut(&id) else { return self.end_earlier(state, id) };
        held.fail(offset, &waiting);
        held.in_process -= 1;
        if held.will_deliver(offset) {
            state.ids += 1;
            let due = crate::deadline::after(pause);
            let record = Buffered::new(offset, bytes, waiting);
            state.delayed.push(Reverse(Delayed { due, sequence: state.ids, id, lane, record }));
            self.relist(state, id);
        }
        drop(guard);
        self.delayed.notify_one();
        self.changed.notify_waiters();
    }

    /// Makes failed records ready that are due. Returns when the next one is.
    pub(in crate::consumer) fn redeliver(&self) -> Option<Instant> {
        let now = Instant::now();
        let mut guard = self.lock();
        let state = &mut *guard;
        let mut next = None;
        while let Some(Reverse(first)) = state.delayed.peek() {
            if first.due > now {
                next = Some(first.due);
                break;
            }
            let Some(Reverse(Delayed { id, lane, record, .. })) = state.delayed.pop() else {
                break;
            };
            let Some(held) = state.held.get_mut(&id) else { continue };
            held.waiting.again(lane, record);
            self.relist(state, id);
        }
        let more = !state.ready.is_empty();
        drop(guard);
        if more {
            self.ready.notify_one();
        }
        self.changed.notify_waiters();
        next
    }

    pub(super) fn relist(&self, state: &mut State, id: HeldId) {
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

    /// Notes the end of a listener call whose queue was dropped. If the queue is held again, it may
    /// now give out records.
    fn end_earlier(&self, state: &mut State, id: HeldId) {
        let State { held, ready, running, .. } = state;
        let Some((holding, calls)) = running.get_mut(&id) else { return };
        *calls -= 1;
        let queue = Arc::clone(&holding.queue);
        if *calls == 0 {
            running.remove(&id);
        }
        for (id, held) in held.iter_mut().filter(|(_, held)| held.holding.queue == queue) {
            // A holding counts the calls that ran when it began, and only these can end here.
            held.earlier_calls = held.earlier_calls.saturating_sub(1);
            self.list(*id, held, ready);
        }
        self.changed.notify_waiters();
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
