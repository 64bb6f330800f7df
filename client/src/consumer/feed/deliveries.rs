//! Hands the records of a feed to listeners and polls, and notes how each delivery ends: consumed,
//! abandoned, or failed and due again after a backoff.

use super::{Feed, HeldId, State};
use crate::consumer::held::{Held, Next, Taken, Ticket, Waiting};
use crate::consumer::lanes::Lane;
use crate::consumer::missed::{Missed, MissedCause};
use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::{Arc, MutexGuard};
use std::time::{Duration, Instant};

/// A failed record that waits for its next attempt.
pub(super) struct Delayed {
    due: Instant,
    sequence: u64,
    pub(super) id: HeldId,
    lane: Lane,
    waiting: Waiting,
}

impl State {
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
}

impl Feed {
    /// Returns the next record, from each queue in turn.
    pub(in crate::consumer) fn take(&self) -> Option<Taken> {
        let mut state = self.lock();
        let next = state.next()?;
        self.leave_rest(state);
        Some(next.open())
    }

    /// Returns at most `most` of the next records, from each queue in turn.
    pub(in crate::consumer) fn take_some(
        &self,
        most: usize,
    ) -> impl ExactSizeIterator<Item = Taken> {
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
    pub(in crate::consumer) fn finish(&self, ticket: Ticket) {
        self.finish_all([ticket]);
    }

    /// Notes that records were consumed, or are left out.
    pub(in crate::consumer) fn finish_all(&self, tickets: impl IntoIterator<Item = Ticket>) {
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
    pub(in crate::consumer) fn again(&self, ticket: Ticket, waiting: Waiting, pause: Duration) {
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
    pub(in crate::consumer) fn drop_delayed(&self) {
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
    pub(in crate::consumer) fn is_idle(&self, id: HeldId) -> bool {
        self.lock().held.get(&id).is_none_or(|held| held.in_process == 0)
    }

    /// Whether no listener has a record.
    pub(in crate::consumer) fn is_all_idle(&self) -> bool {
        let state = self.lock();
        state.running.is_empty() && state.held.values().all(|held| held.in_process == 0)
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
