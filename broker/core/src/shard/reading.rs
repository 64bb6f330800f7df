//! Ended reads go to the subject that began them, and woken fetches and pops are served.

use crate::context::pages::{self, PagesEnded};
use crate::queue::Waiter;
use crate::reads::{Owner, ReadId};
use crate::seam::{DiskError, Memory, Outbox};
use crate::shard::Shard;
use std::rc::Rc;

impl<M: Memory> Shard<M> {
    /// Hands an ended read to the subject that began it.
    pub(crate) fn read_ended(
        &mut self,
        ReadId { owner, number }: ReadId,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Shard { cx, lookups, timers, transacting, upkeep, replicas, scrubber, .. } = self;
        match owner {
            Owner::Consumers => {
                self.consumers_read(number, &result, out);
                self.fetches.serve_called(&mut self.cx, out);
            }
            Owner::Lookups => lookups.read_ended(cx, number, result, out),
            Owner::Timers => {
                if timers.read_ended(cx, number, result, out) {
                    self.step_timers(out);
                }
            }
            Owner::Mending => upkeep.segment_read(cx, number, result, out),
            Owner::Transactions => transacting.read_ended(cx, timers, number, result, out),
            Owner::Replication => replicas.read_ended(cx, number, result, out),
            Owner::Scrubbing => scrubber.read_ended(cx, replicas, (number, result), out),
            Owner::Latest => upkeep.latest_read(cx, number, result, out),
            Owner::Punching => upkeep.pages_read(cx, timers, number, result, out),
        }
    }

    /// Continues the fetches and pops that waited for this read.
    fn consumers_read(
        &mut self,
        read: u64,
        result: &Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Shard { cx, fetches, poppers, .. } = self;
        if let Some(PagesEnded { base, waiters, is_bad }) = pages::ended(cx, read, result) {
            for waiter in waiters {
                match waiter {
                    Waiter::Fetch(fetch) => {
                        fetches.pages_read(cx, fetch, is_bad.then_some(base), out);
                    }
                    Waiter::Pop(pop) => poppers.pages_read(cx, pop, !is_bad, out),
                }
            }
            return;
        }
        let Some((start, waiters)) = cx.reads.windows.ended(read, result) else { return };
        for waiter in waiters {
            match waiter {
                Waiter::Fetch(fetch) => fetches.records_read(cx, fetch, result.as_ref(), out),
                Waiter::Pop(pop) => poppers.records_read(cx, pop, start, result.as_ref(), out),
            }
        }
    }

    /// Serves fetches and pops again: more is visible, a queue has another owner, or a message is
    /// done.
    pub(crate) fn serve_woken(&mut self, woken: Vec<Waiter>, out: &mut Outbox<M::Block>) {
        for &waiter in &woken {
            match waiter {
                Waiter::Fetch(fetch) => self.fetches.serve_parked(&mut self.cx, fetch, false, out),
                Waiter::Pop(pop) => self.poppers.serve_parked(&mut self.cx, pop, out),
            }
        }
        // Keep the allocation for the next time.
        if self.cx.woken.is_empty() {
            let mut woken = woken;
            woken.clear();
            self.cx.woken = woken;
        }
    }

    /// Ends the reads of an index that was replaced meanwhile. Each comes with an error, but the
    /// index counts as changed, so the subject reads again instead of taking it for damaged.
    pub(crate) fn end_held_reads(&mut self, out: &mut Outbox<M::Block>) {
        for read in self.cx.indexes.take_held() {
            let operation = "read the index of a segment".to_owned();
            let error = DiskError { operation, reason: "another takes its place".to_owned() };
            self.read_ended(read, Err(error), out);
        }
    }
}
