//! The workers of a push consumer, which call its listener on the application's runtime. A call has
//! a batch of records from one queue; that of a listener for single records is a batch of one.
//!
//! Invariants:
//! - nothing is awaited between checking a queue's lease and starting the call, or between the end
//!   of a call and finishing its records;
//! - an orderly call is cancelled when its lease expires, and loses no attempt by that;
//! - a call that cannot be cancelled keeps its worker, and its message groups, until it returns.

use super::feed::HeldId;
use super::held::{Taken, Ticket, Unreadable, Waiting};
use super::reader::Reader;
use super::retry::Returned;
use crate::pacing::{Pacer, spend_one_operation};
use crate::record::Record;
use crate::replies::REQUESTER_GONE;
use crate::telemetry;
use crate::trace::{self, Delivering, TraceResult};
use futures_util::FutureExt;
use futures_util::future::{Either, select};
use ringmq_schema::consume::MemberId;
use std::cell::Cell;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::{JoinSet, coop};
use tracing::Instrument;

/// How often a running orderly call checks whether its lease was shortened.
pub(super) const LEASE_CHECK: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CALLER: Caller;
}

/// The listener call in which code runs.
#[derive(Clone)]
struct Caller {
    member: MemberId,
    record_count: Cell<usize>,
}

/// How a listener is called.
#[derive(Clone, Copy)]
pub(super) struct CallSettings {
    pub(super) records_max: usize,
    pub(super) timeout: Duration,
    pub(super) backoff: Duration,
    /// The call runs on a thread, so dropping its future does not stop it.
    pub(super) is_blocking: bool,
}

/// A record in a call.
pub(super) struct Delivery {
    ticket: Ticket,
    pub(super) record: Record,
}

/// The tasks that own a consumer's listener.
#[derive(Default)]
pub(super) struct Workers {
    tasks: JoinSet<()>,
    is_blocking: bool,
}

struct Worker {
    reader: Arc<Reader>,
    settings: CallSettings,
    index: usize,
}

/// Why a call did not get to its end.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Interrupt {
    Timeout,
    LeaseExpired,
}

/// The number of records in the call of this consumer that the caller is part of, or 0.
pub(super) fn records_of_caller(reader: &Reader) -> usize {
    let count = |it: &Caller| if it.member == reader.member { it.record_count.get() } else { 0 };
    CALLER.try_with(count).unwrap_or(0)
}

/// Makes `work` part of the present listener call, on whichever thread it runs.
#[cfg(feature = "blocking")]
pub(crate) fn in_this_call<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let caller = CALLER.with(Caller::clone);
    move || CALLER.sync_scope(caller, work)
}

impl Workers {
    pub(super) fn start<L, F, E>(reader: &Arc<Reader>, settings: CallSettings, listener: L) -> Self
    where
        L: Fn(&[Delivery]) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let listener = Arc::new(listener);
        let mut tasks = JoinSet::new();
        for index in 0..reader.settings.listeners {
            let worker = Worker { reader: Arc::clone(reader), settings, index };
            let caller = Caller { member: reader.member, record_count: Cell::new(1) };
            tasks.spawn(CALLER.scope(caller, worker.run(Arc::clone(&listener))));
        }
        reader.spawn(redeliver(Arc::clone(reader)));
        Workers { tasks, is_blocking: settings.is_blocking }
    }

    /// Cancels the workers, unless they are needed to learn when blocking calls return.
    pub(super) fn cancel(&mut self, is_idle: bool) {
        if is_idle || !self.is_blocking {
            self.tasks.abort_all();
        }
    }

    pub(super) async fn join(&mut self) {
        while self.tasks.join_next().await.is_some() {}
    }
}

impl Worker {
    async fn run<L, F, E>(self, listener: Arc<L>)
    where
        L: Fn(&[Delivery]) -> F,
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let mut pacer = Pacer::new();
        // Between calls it holds the consumed records, which the feed has not finished yet.
        let mut batch = Vec::new();
        loop {
            let now = Instant::now();
            // Tokio's budget lets fetches run between fast calls, long before the pacer does.
            if pacer.is_due(now) || !coop::has_budget_remaining() {
                self.finish(&mut batch);
                pacer.pace().await;
                coop::consume_budget().await;
                continue;
            }
            spend_one_operation();
            if !self.refill(&mut batch, now) {
                self.reader.feed.ready.notified().await;
                pacer = Pacer::new();
            } else if !batch.is_empty() && !self.call(&*listener, &batch, now).await {
                batch.clear();
            }
        }
    }

    /// Replaces the consumed records with those of the next call. Returns `false` if none can be
    /// delivered.
    fn refill(&self, batch: &mut Vec<Delivery>, now: Instant) -> bool {
        let feed = &self.reader.feed;
        if self.settings.records_max == 1 {
            let consumed = batch.first().map(|delivery| delivery.ticket);
            batch.clear();
            let Some(taken) = feed.take(consumed, now) else { return false };
            self.admit(batch, taken);
            return true;
        }
        self.finish(batch);
        let bytes_max = feed.limits.budget_bytes / self.reader.settings.listeners;
        let taken = feed.take_batch(now, self.settings.records_max, bytes_max);
        let has_taken = taken.len() > 0;
        taken.for_each(|taken| self.admit(batch, taken));
        CALLER.with(|caller| caller.record_count.set(batch.len()));
        has_taken
    }

    fn finish(&self, batch: &mut Vec<Delivery>) {
        self.reader.feed.finish_all(batch.iter().map(|delivery| delivery.ticket));
        batch.clear();
    }

    #[inline]
    fn admit(&self, batch: &mut Vec<Delivery>, taken: Taken) {
        let Taken { ticket, record, wanted } = taken;
        match record {
            Ok(record) if wanted => {
                batch.push(Delivery { ticket, record: record.received_by(&self.reader.asker) });
            }
            Ok(_) => self.reader.feed.finish(ticket),
            Err(unreadable) => self.discard(ticket, unreadable),
        }
    }

    fn discard(&self, ticket: Ticket, unreadable: Unreadable) {
        let Unreadable { why, raw } = unreadable;
        let offset = ticket.offset;
        tracing::error!(offset, error = why, "a message cannot be read, and becomes a dead letter");
        if self.reader.settings.local.is_some() {
            self.reader.feed.leave_out(&ticket);
            return self.reader.feed.finish(ticket);
        }
        let error = format!("it cannot be read: {why}");
        let waiting = Waiting::Raw(raw);
        self.reader.send_back(Returned { ticket, waiting, dead_letter: true, error });
    }

    /// Returns whether the records are consumed. Otherwise their retries are scheduled.
    async fn call<L, F, E>(&self, listener: &L, batch: &[Delivery], now: Instant) -> bool
    where
        L: Fn(&[Delivery]) -> F,
        F: Future<Output = Result<(), E>>,
        E: Display,
    {
        let Delivery { ticket, record } = &batch[0];
        let span = tracing::debug_span!("process", queue = %record.queue(), offset = ticket.offset);
        let _running = self.reader.running.begin(self.index, ticket);
        let traces = self.reader.trace.is_some().then(|| self.begin_traces(batch));
        let mut interrupt = None;
        // The call's future is dropped with this block, before its message groups can continue.
        let result = {
            // The listener may also panic before it returns its future.
            let mut calling =
                pin!(AssertUnwindSafe(async { listener(batch).await }).catch_unwind());
            let result = {
                // Pinned, because each wrapper would copy it with its timers.
                let watched = pin!(async {
                    // The second future starts its timer only if the call waits.
                    match select(calling.as_mut(), pin!(self.interrupted(ticket.id, now))).await {
                        Either::Left((Ok(result), _)) => result.map_err(|error| error.to_string()),
                        Either::Left((Err(_panic), _)) => Err("the listener panicked".to_owned()),
                        Either::Right((why, _)) => Err(self.describe(*interrupt.insert(why))),
                    }
                });
                let group = &self.reader.settings.group;
                telemetry::process(record, group, watched.instrument(span)).await
            };
            if let Some(traces) = traces {
                self.end_traces(batch, traces, &result, interrupt);
            }
            if let Err(error) = &result
                && interrupt.is_some()
                && self.settings.is_blocking
            {
                if !self.reader.feed.orderly {
                    self.retry_all(batch, error, interrupt);
                    drop(calling.await);
                    return false;
                }
                drop(calling.await);
            }
            result
        };
        result.map_err(|error| self.retry_all(batch, &error, interrupt)).is_ok()
    }

    async fn interrupted(&self, id: HeldId, started_at: Instant) -> Interrupt {
        let timeout_at = started_at + self.settings.timeout;
        let watches_lease = self.reader.feed.orderly && !self.settings.is_blocking;
        let mut now = started_at;
        while watches_lease
            && now < timeout_at
            && let Some(lease) = self.reader.feed.lease(id)
        {
            if !lease.is_valid(now) {
                return Interrupt::LeaseExpired;
            }
            let check_at = (now + LEASE_CHECK).min(lease.expires_at).min(timeout_at);
            tokio::time::sleep_until(check_at.into()).await;
            now = Instant::now();
        }
        tokio::time::sleep_until(timeout_at.into()).await;
        Interrupt::Timeout
    }

    fn describe(&self, interrupt: Interrupt) -> String {
        match interrupt {
            Interrupt::Timeout => {
                format!("the listener took longer than {:?}", self.settings.timeout)
            }
            Interrupt::LeaseExpired => "the lease on the queue expired".to_owned(),
        }
    }

    fn retry_all(&self, batch: &[Delivery], error: &str, interrupt: Option<Interrupt>) {
        let feed = &self.reader.feed;
        let is_final = is_abandoned_request(batch, error);
        for Delivery { ticket, record } in batch {
            if interrupt == Some(Interrupt::LeaseExpired) {
                let queue = record.queue();
                tracing::warn!(%queue, offset = ticket.offset, error, "a call is cancelled");
                feed.again(*ticket, Waiting::Again(Box::new(record.clone())), Duration::ZERO);
            } else {
                self.retry(*ticket, record.clone(), error.to_owned(), is_final);
            }
        }
    }

    /// Handles a failed message. It goes back to the broker, or, in an orderly queue, is repeated
    /// here until its attempts are used up. After a final failure it has no further attempt.
    fn retry(&self, ticket: Ticket, record: Record, error: String, is_final: bool) {
        let feed = &self.reader.feed;
        let attempt = record.delivery_attempt();
        let offset = ticket.offset;
        tracing::warn!(queue = %record.queue(), offset, attempt, error, "a listener failed");
        let is_local = self.reader.settings.local.is_some();
        let waiting = Waiting::Again(Box::new(record));
        if (feed.orderly || is_local) && !is_final && attempt < self.reader.max_attempts() {
            return feed.again(ticket, waiting.once_more(), self.settings.backoff);
        }
        if is_local {
            // It must not go to the retry topic: the other members already have it.
            tracing::error!(offset, attempt, "a message has failed too often and is left out");
            return feed.finish(ticket);
        }
        self.reader.send_back(Returned {
            ticket,
            waiting,
            dead_letter: feed.orderly || is_final,
            error,
        });
    }

    fn begin_traces(&self, batch: &[Delivery]) -> Vec<Option<Delivering>> {
        let Reader { trace, settings, .. } = &*self.reader;
        batch.iter().map(|it| trace::begin(trace.as_ref(), &it.record, &settings.group)).collect()
    }

    fn end_traces(
        &self,
        batch: &[Delivery],
        traces: Vec<Option<Delivering>>,
        result: &Result<(), String>,
        interrupt: Option<Interrupt>,
    ) {
        let is_local = self.reader.settings.local.is_some();
        let last = if is_local { TraceResult::LeftOut } else { TraceResult::DeadLetter };
        for (delivery, trace) in batch.iter().zip(traces) {
            let Some(trace) = trace else { continue };
            let is_last = delivery.record.delivery_attempt() >= self.reader.max_attempts();
            let failure = match (interrupt, result) {
                (Some(Interrupt::Timeout), _) => Some(TraceResult::TimedOut),
                (Some(Interrupt::LeaseExpired), _) => Some(TraceResult::Dropped),
                (_, Err(error)) if is_abandoned_request(batch, error) => Some(last),
                _ => is_last.then_some(last),
            };
            trace.listened(result, self.settings.timeout, failure);
        }
    }
}

/// Whether a call failed because nobody waits for its reply, which no retry can change. Listeners
/// wrap errors in types of their own, so only the text is known.
fn is_abandoned_request(batch: &[Delivery], error: &str) -> bool {
    matches!(batch, [only] if only.record.wants_reply()) && error.contains(REQUESTER_GONE)
}

/// Gives out failed records again when their pause is over.
async fn redeliver(reader: Arc<Reader>) {
    loop {
        match reader.feed.redeliver() {
            Some(next) => tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = reader.feed.delayed.notified() => {}
            },
            None => reader.feed.delayed.notified().await,
        }
    }
}
