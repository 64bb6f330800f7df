//! Dispatches completed disk reads to the subsystem that started them, and serves woken fetches and
//! pops.

use crate::context::index_reads::{self, IndexPageReadOutcome};
use crate::interface::{DiskError, LogBlock, Outbox};
use crate::queue::ConsumerWaiter;
use crate::reads::{DiskReadOwner, ReadId};
use crate::shard::Shard;
use std::rc::Rc;

impl Shard {
    /// Passes a completed read to the subsystem that started it.
    pub(crate) fn complete_read(
        &mut self,
        ReadId { owner, number }: ReadId,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let Shard { cx, lookups, timers, transactions, maintenance, replicas, scrubber, .. } = self;
        match owner {
            DiskReadOwner::Consumers => {
                self.complete_consumer_read(number, &result, out);
                self.fetches.serve_granted(&mut self.cx, out);
            }
            DiskReadOwner::Lookups => lookups.complete_read(cx, number, result, out),
            DiskReadOwner::Timers => {
                if timers.complete_read(cx, number, result, out) {
                    self.step_timers(out);
                }
            }
            DiskReadOwner::IndexRebuild => {
                maintenance.complete_rebuild_read(cx, number, result, out)
            }
            DiskReadOwner::Transactions => {
                transactions.complete_read(cx, timers, number, result, out)
            }
            DiskReadOwner::Replication => replicas.complete_read(cx, number, result, out),
            DiskReadOwner::Scrubbing => scrubber.complete_read(cx, replicas, number, result, out),
            DiskReadOwner::Compaction => {
                maintenance.complete_compaction_read(cx, number, result, out)
            }
            DiskReadOwner::HolePunching => {
                maintenance.complete_punch_read(cx, timers, number, result, out)
            }
        }
    }

    /// Resumes the fetches and pops that waited for this read.
    fn complete_consumer_read(
        &mut self,
        read: u64,
        result: &Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let Shard { cx, fetches, pending_pops, .. } = self;
        if let Some(IndexPageReadOutcome { segment_base: base, waiters, has_failed: is_bad }) =
            index_reads::complete_page_read(cx, read, result)
        {
            for waiter in waiters {
                match waiter {
                    ConsumerWaiter::Fetch(fetch) => {
                        fetches.on_pages_read(cx, fetch, is_bad.then_some(base), out);
                    }
                    ConsumerWaiter::Pop(pop) => {
                        pending_pops.complete_index_read(cx, pop, !is_bad, out)
                    }
                }
            }
            return;
        }
        let Some((start, waiters)) = cx.reads.windows.complete_read(read, result) else { return };
        for waiter in waiters {
            match waiter {
                ConsumerWaiter::Fetch(fetch) => {
                    fetches.on_records_read(cx, fetch, result.as_ref(), out)
                }
                ConsumerWaiter::Pop(pop) => {
                    pending_pops.complete_log_read(cx, pop, start, result.as_ref(), out)
                }
            }
        }
    }

    /// Serves fetches and pops again: more is visible, a queue has another owner, or a message is
    /// done.
    pub(crate) fn serve_woken(&mut self, woken: Vec<ConsumerWaiter>, out: &mut Outbox) {
        for &waiter in &woken {
            match waiter {
                ConsumerWaiter::Fetch(fetch) => {
                    self.fetches.serve_pending(&mut self.cx, fetch, false, out)
                }
                ConsumerWaiter::Pop(pop) => self.pending_pops.serve_parked(&mut self.cx, pop, out),
            }
        }
        // Keep the allocation for the next time.
        if self.cx.woken_waiters.is_empty() {
            let mut woken = woken;
            woken.clear();
            self.cx.woken_waiters = woken;
        }
    }

    /// Fails the reads of an index that has been replaced. The index counts as changed, so the
    /// subsystem retries instead of treating it as corrupt.
    pub(crate) fn fail_stale_index_reads(&mut self, out: &mut Outbox) {
        for read in self.cx.indexes.take_held_reads() {
            let operation = "read the index of a segment".to_owned();
            let error = DiskError { operation, reason: "another takes its place".to_owned() };
            self.complete_read(read, Err(error), out);
        }
    }
}
