//! The ledger of a producer's unfinished work, and the calls that wait for it: flush and close.
//!
//! Invariants:
//! - every accepted message belongs to an entry: that of its batch, or of its topic's route query;
//! - an entry is settled only after its results are delivered and its failures are counted;
//! - flush waits for earlier entries only, and holds up no send.

use super::completion::fail_batch;
use super::engine::ProducerEngine;
use crate::boxed::BoxFuture;
use crate::closing::Closeable;
use crate::error::{ClosedErrorFactory, Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

const CLOSE: &str = "close producer";

/// Sequence numbers of a producer's unfinished batches and route queries, for which flush and close
/// wait.
#[derive(Default)]
pub(super) struct UnfinishedSendLedger {
    unsettled: BTreeSet<u64>,
    last_sequence: u64,
    /// A flush may be waiting for the entries up to this one.
    flush_awaits_up_to: u64,
}

impl UnfinishedSendLedger {
    /// Adds an entry, and returns its sequence number.
    pub(super) fn add(&mut self) -> u64 {
        self.last_sequence += 1;
        self.unsettled.insert(self.last_sequence);
        self.last_sequence
    }

    pub(super) fn last_sequence(&self) -> u64 {
        self.last_sequence
    }

    pub(super) fn is_empty(&self) -> bool {
        self.unsettled.is_empty()
    }

    pub(super) fn is_settled_up_to(&self, sequence: u64) -> bool {
        self.unsettled.first().is_none_or(|first| *first > sequence)
    }
}

impl ProducerEngine {
    pub(super) fn settle_entry(&self, ledger: &mut UnfinishedSendLedger, sequence: u64) {
        let was_unsettled = ledger.unsettled.remove(&sequence);
        debug_assert!(was_unsettled);
        if sequence <= ledger.flush_awaits_up_to {
            self.ledger_entry_settled.notify_waiters();
        }
    }

    /// Sends the messages accepted so far without lingering, and waits for their results.
    pub(super) async fn flush_accepted(&self) {
        // Messages that wait for a route get into later entries.
        if !self.lock().unrouted.is_empty() {
            self.flush_entries().await;
        }
        self.flush_entries().await;
    }

    async fn flush_entries(&self) {
        let last = {
            let mut state = self.lock();
            self.end_linger(&mut state);
            state.ledger.flush_awaits_up_to = state.ledger.last_sequence;
            state.ledger.last_sequence
        };
        loop {
            let settled = self.ledger_entry_settled.notified();
            if self.lock().ledger.is_settled_up_to(last) {
                return;
            }
            settled.await;
        }
    }

    /// Accepts no more messages. The driver ends when the ledger is empty.
    pub(super) fn stop_accepting(&self) {
        self.lock().close_reason.get_or_insert(Error::closed);
        self.wake_driver.notify_one();
    }

    /// Fails all messages that are left.
    pub(super) fn fail_all(&self, reason: ClosedErrorFactory) {
        let mut guard = self.lock();
        let state = &mut *guard;
        state.close_reason = Some(reason);
        for unrouted in std::mem::take(&mut state.unrouted).into_values() {
            self.fail_unrouted(state, unrouted, &reason("send"));
        }
        for lane in 0..state.lanes.len() {
            state.lanes[lane].in_flight = 0;
            state.lanes[lane].seal();
            for batch in std::mem::take(&mut state.lanes[lane].sealed) {
                fail_batch(state, lane, batch, reason("send"));
            }
        }
        for mut request in std::mem::take(&mut state.in_flight).into_values() {
            request.connection.remove_waiter(request.correlation);
            request.batch.maybe_stored = true;
            fail_batch(state, request.lane, request.batch, reason("send"));
        }
        self.unlock_and_deliver(guard);
        self.wake_driver.notify_one();
    }
}

impl Closeable for ProducerEngine {
    fn flush(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.stop_accepting();
            let mut done = self.driver_done.subscribe();
            // The last stage reports what is left.
            let _ = tokio::time::timeout_at(until.into(), done.wait_for(|done| *done)).await;
        })
    }

    fn close_within(self: Arc<Self>, timeout: Duration) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.flush(crate::deadline::after(timeout)).await;
            if self.lock().is_drained() {
                return Ok(());
            }
            let text = match self.window.in_use() {
                (0, _) => "messages were still being sent at the deadline".to_owned(),
                (count, _) => format!("{count} messages were not acknowledged before the deadline"),
            };
            self.fail_all(Error::closed);
            let error = Error::new(ErrorKind::Unknown, CLOSE, text).on(self.settings.name.as_str());
            Err(match self.failures.take_unreported_as_error(CLOSE) {
                Ok(()) => error,
                Err(failures) => error.caused_by(failures),
            })
        })
    }

    fn report_failures(&self) -> Result<()> {
        self.failures.take_unreported_as_error(CLOSE)
    }
}
