//! Renews the leases of a feed's queues, and drains queues before they are released.
//!
//! An orderly queue has a *gap* while one message group is ahead of another: the position is then
//! before consumed records, which the next owner would repeat. So a draining queue still delivers
//! what lies before the last record that was started.

use super::{Feed, HeldId, State};
use crate::consumer::held::Held;
use crate::consumer::lease::Lease;
use std::time::Instant;

/// The queues that an operation applies to: one, or all.
pub(in crate::consumer) type Only = Option<HeldId>;

fn range(only: Only) -> std::ops::RangeInclusive<HeldId> {
    only.map_or(0..=HeldId::MAX, |id| id..=id)
}

impl State {
    fn drain(&mut self, only: Only, fills_gaps: bool) {
        for (_, held) in self.held.range_mut(range(only)) {
            let end = if fills_gaps { held.delivered_to } else { 0 };
            held.drain_to = Some(held.drain_to.map_or(end, |earlier| earlier.min(end)));
            held.waiting.truncate(end);
            // Records in flight would move the position, although no listener gets them.
            held.asked = None;
        }
        self.delayed.retain(|delayed| {
            let held = self.held.get(&delayed.0.id);
            held.is_some_and(|held| held.will_deliver(delayed.0.record.offset))
        });
    }

    fn in_process(&self, only: Only) -> usize {
        let held = self.held.range(range(only)).map(|(_, held)| held.in_process);
        let dropped = self.running.range(range(only)).map(|(_, (_, count))| *count);
        held.chain(dropped).sum()
    }
}

impl Feed {
    /// Changes the lease of a queue that has one.
    pub(in crate::consumer) fn update_lease(
        &self,
        id: HeldId,
        change: impl FnOnce(Lease) -> Lease,
    ) {
        let mut state = self.lock();
        if let Some(held) = state.held.get_mut(&id) {
            held.holding.lease = held.holding.lease.map(change);
            self.relist(&mut state, id);
        }
    }

    /// Lets a queue's lease expire at this time at the latest.
    pub(in crate::consumer) fn shorten_lease(&self, id: HeldId, until: Instant) {
        self.update_lease(id, |lease| Lease { expires_at: lease.expires_at.min(until), ..lease });
    }

    /// The lease under which a call runs, also if its queue was dropped.
    pub(in crate::consumer) fn lease(&self, id: HeldId) -> Option<Lease> {
        let state = self.lock();
        let held = state.held.get(&id).map(|held| &held.holding);
        held.or_else(|| state.running.get(&id).map(|(holding, _)| holding))?.lease
    }

    /// Whether a call runs for a queue that this member still owns.
    pub(in crate::consumer) fn has_leased_calls(&self) -> bool {
        let now = Instant::now();
        let is_leased = |held: &Held| held.holding.lease.is_some_and(|lease| lease.is_valid(now));
        self.lock().held.values().any(|held| held.in_process > 0 && is_leased(held))
    }

    /// Starts draining a queue that goes to another member.
    pub(in crate::consumer) fn revoke(&self, id: HeldId) {
        let mut state = self.lock();
        let is_closing = state.stopped;
        let Some(held) = state.held.get_mut(&id) else { return };
        held.revoked = true;
        held.was_revoked_before_close |= !is_closing;
        state.drain(Some(id), self.orderly);
    }

    /// Starts draining all queues, and takes over no more.
    pub(in crate::consumer) fn stop(&self) {
        let mut state = self.lock();
        if std::mem::replace(&mut state.stopped, true) {
            return;
        }
        state.drain(None, self.orderly);
        let missed: Vec<_> = state.held.values_mut().filter_map(Held::take_damaged).collect();
        drop(state);
        self.on_missed.tell(missed);
    }

    /// Starts no further call, even if gaps remain.
    pub(in crate::consumer) fn stop_delivering(&self, only: Only) {
        self.lock().drain(only, false);
        self.changed.notify_waiters();
    }

    /// The application asks for more records, so it is done with those of the last poll.
    pub(in crate::consumer) fn begin_poll(&self) {
        self.lock().open_poll = None;
        self.changed.notify_waiters();
    }

    /// The poll that the application is processing, if a commit after it would advance this queue.
    pub(in crate::consumer) fn uncommitted_poll(&self, id: HeldId) -> Option<u64> {
        let state = self.lock();
        let held = state.held.get(&id)?;
        state.open_poll.filter(|_| held.delivered_to > held.committed_to)
    }

    /// Whether the application has no record.
    pub(in crate::consumer) fn is_idle(&self, only: Only) -> bool {
        self.lock().in_process(only) == 0
    }

    /// Whether the application has at most `excused` records, and no gap can shrink before `until`.
    pub(in crate::consumer) fn is_drained(
        &self,
        only: Only,
        excused: usize,
        until: Instant,
    ) -> bool {
        let state = self.lock();
        let has_retry = |id| state.delayed.iter().any(|it| it.0.id == id && it.0.due < until);
        let mut gaps = state.held.range(range(only)).filter(|(_, held)| held.has_gap());
        state.in_process(only) <= excused
            && !gaps.any(|(id, held)| held.waiting.may_give() || has_retry(*id))
    }

    /// Whether the next owner of an orderly queue would repeat consumed records.
    pub(in crate::consumer) fn has_gaps(&self) -> bool {
        self.orderly && self.lock().held.values().any(Held::has_gap)
    }
}
