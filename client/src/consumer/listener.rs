//! The workers of a push consumer, which call its listener on the application's runtime. A call has
//! a batch of records from one queue; that of a listener for single records is a batch of one.
//!
//! Invariants:
//! - nothing is awaited between checking a queue's lease and starting the call, or between the end
//!   of a call and finishing its records;
//! - an orderly call is cancelled when its lease expires, and loses no attempt by that;
//! - a call that cannot be cancelled keeps its worker, and its message groups, until it returns.

use super::lanes::BufferedPayload;
use super::listener_error::ListenerError;
use super::queue_buffer::{DecodedRecord, DeliveryTicket, UnreadableRecord};
use super::reader::QueueConsumer;
use super::retry::FailedDelivery;
use crate::pacing::{YieldPacer, consume_coop_budget_unit};
use crate::record::Record;
use crate::telemetry;
use crate::trace::{self, DeliveryTrace, TraceResult};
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
pub(super) const LEASE_CHECK_INTERVAL: Duration = Duration::from_millis(100);

tokio::task_local! {
    static CALLER: ListenerContext;
}

/// Task-local context of the current listener call.
#[derive(Clone)]
struct ListenerContext {
    member: MemberId,
    record_count: Cell<usize>,
}

/// How a listener is called.
#[derive(Clone, Copy)]
pub(super) struct ListenerSettings {
    pub(super) records_max: usize,
    pub(super) timeout: Duration,
    /// The pause before each local retry; `None`: [`QueueConsumer::doubling_pause`].
    pub(super) backoff: Option<Duration>,
    /// The call runs on a thread, so dropping its future does not stop it.
    pub(super) is_blocking: bool,
}

/// A record in a listener call.
pub(super) struct ListenerDelivery {
    pub(super) ticket: DeliveryTicket,
    pub(super) record: Record,
    /// It has had calls at an earlier owner, and none here.
    pub(super) is_resumed: bool,
}

/// The tasks that own a consumer's listener.
#[derive(Default)]
pub(super) struct ListenerWorkers {
    tasks: JoinSet<()>,
    is_blocking: bool,
}

struct ListenerWorker {
    reader: Arc<QueueConsumer>,
    settings: ListenerSettings,
    index: usize,
}

/// Why a listener call was interrupted.
#[derive(Clone, Copy, PartialEq, Eq)]
enum InterruptReason {
    Timeout,
    LeaseExpired,
}

/// The number of records in the current listener call of this consumer, or 0 outside one.
pub(super) fn current_call_record_count(reader: &QueueConsumer) -> usize {
    let count =
        |it: &ListenerContext| if it.member == reader.member { it.record_count.get() } else { 0 };
    CALLER.try_with(count).unwrap_or(0)
}

/// Makes `work` part of the present listener call, on whichever thread it runs.
#[cfg(feature = "blocking")]
pub(crate) fn with_listener_context<T>(work: impl FnOnce() -> T) -> impl FnOnce() -> T {
    let caller = CALLER.with(ListenerContext::clone);
    move || CALLER.sync_scope(caller, work)
}

impl ListenerWorkers {
    pub(super) fn start<L, F, E>(
        reader: &Arc<QueueConsumer>,
        settings: ListenerSettings,
        listener: L,
    ) -> Self
    where
        L: Fn(&[ListenerDelivery]) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let listener = Arc::new(listener);
        let mut tasks = JoinSet::new();
        for index in 0..reader.settings.concurrency {
            let worker = ListenerWorker { reader: Arc::clone(reader), settings, index };
            let caller = ListenerContext { member: reader.member, record_count: Cell::new(1) };
            tasks.spawn(CALLER.scope(caller, worker.run(Arc::clone(&listener))));
        }
        reader.spawn(run_redelivery_loop(Arc::clone(reader)));
        ListenerWorkers { tasks, is_blocking: settings.is_blocking }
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

impl ListenerWorker {
    async fn run<L, F, E>(self, listener: Arc<L>)
    where
        L: Fn(&[ListenerDelivery]) -> F,
        F: Future<Output = Result<(), E>>,
        E: Display + 'static,
    {
        let mut pacer = YieldPacer::new();
        // Between calls it holds the consumed records, which the feed has not finished yet.
        let mut batch = Vec::new();
        loop {
            let now = Instant::now();
            // Tokio's budget lets fetches run between fast calls, long before the pacer does.
            if pacer.is_due(now) || !coop::has_budget_remaining() {
                self.finish(&mut batch);
                pacer.yield_if_due().await;
                coop::consume_budget().await;
                continue;
            }
            consume_coop_budget_unit();
            if !self.finish_and_take_next_batch(&mut batch, now) {
                self.reader.buffer.records_ready.notified().await;
                pacer = YieldPacer::new();
            } else if !batch.is_empty() && self.reader.buffer.has_suspects() {
                let call = async { self.call_listener(&*listener, &batch, Instant::now()).await };
                Box::pin(self.reader.call_counted_ahead(&batch, call)).await;
                batch.clear();
            } else if !batch.is_empty() && !self.call_listener(&*listener, &batch, now).await {
                batch.clear();
            }
        }
    }

    /// Replaces the consumed records with those of the next call. Returns `false` if none can be
    /// delivered.
    fn finish_and_take_next_batch(&self, batch: &mut Vec<ListenerDelivery>, now: Instant) -> bool {
        let feed = &self.reader.buffer;
        if self.settings.records_max == 1 {
            let consumed = batch.first().map(|delivery| delivery.ticket);
            batch.clear();
            let Some(taken) = feed.finish_and_take_next_record(consumed, now) else { return false };
            self.add_to_batch(batch, taken);
            return true;
        }
        self.finish(batch);
        let bytes_max = feed.limits.budget_bytes / self.reader.settings.concurrency;
        // A suspect's last attempt runs alone, also if it is the first.
        let is_alone = feed.has_suspects() && self.reader.max_attempts(false) == 1;
        let records_max = if is_alone { 1 } else { self.settings.records_max };
        let taken = feed.take_batch_of_one_queue(now, records_max, bytes_max);
        let has_taken = taken.len() > 0;
        taken.for_each(|taken| self.add_to_batch(batch, taken));
        CALLER.with(|caller| caller.record_count.set(batch.len()));
        has_taken
    }

    fn finish(&self, batch: &mut Vec<ListenerDelivery>) {
        self.reader.buffer.finish_deliveries(batch.iter().map(|delivery| delivery.ticket));
        batch.clear();
    }

    #[inline]
    fn add_to_batch(&self, batch: &mut Vec<ListenerDelivery>, taken: DecodedRecord) {
        let DecodedRecord { ticket, record, matches_filter, is_resumed } = taken;
        match record {
            Ok(record) if matches_filter => {
                batch.push(ListenerDelivery {
                    ticket,
                    record: record.with_reply_rpc(&self.reader.rpc),
                    is_resumed,
                });
            }
            Ok(_) => self.reader.buffer.finish_delivery(ticket),
            Err(unreadable) => self.dead_letter_unreadable(ticket, unreadable),
        }
    }

    fn dead_letter_unreadable(&self, ticket: DeliveryTicket, unreadable: UnreadableRecord) {
        let UnreadableRecord { reason, raw } = unreadable;
        let offset = ticket.offset;
        tracing::error!(
            offset,
            error = reason,
            "a message cannot be read, and becomes a dead letter"
        );
        if self.reader.settings.local_offsets.is_some() {
            self.reader.buffer.report_corrupt(&ticket);
            return self.reader.buffer.finish_delivery(ticket);
        }
        let error = format!("it cannot be read: {reason}");
        let payload = BufferedPayload::Raw(raw);
        self.reader.send_back(FailedDelivery { ticket, payload, dead_letter: true, error });
    }

    /// Returns whether the records are consumed. Otherwise their retries are scheduled.
    async fn call_listener<L, F, E>(
        &self,
        listener: &L,
        batch: &[ListenerDelivery],
        now: Instant,
    ) -> bool
    where
        L: Fn(&[ListenerDelivery]) -> F,
        F: Future<Output = Result<(), E>>,
        E: Display + 'static,
    {
        let ListenerDelivery { ticket, record, .. } = &batch[0];
        let span = tracing::debug_span!("process", queue = %record.queue(), offset = ticket.offset);
        let _running = self.reader.running_calls.begin(self.index, ticket);
        let traces = self.reader.trace.is_some().then(|| self.begin_traces(batch));
        let mut interrupt = None;
        let mut is_final = false;
        // The call's future is dropped with this block, before its message groups can continue.
        let result = {
            // The listener may also panic before it returns its future.
            let mut calling =
                pin!(AssertUnwindSafe(async { listener(batch).await }).catch_unwind());
            let result = {
                // Pinned, because each wrapper would copy it with its timers.
                let watched = pin!(async {
                    // The second future starts its timer only if the call waits.
                    match select(calling.as_mut(), pin!(self.wait_for_interrupt(ticket, now))).await
                    {
                        Either::Left((Ok(result), _)) => result.map_err(|error| {
                            is_final = is_final_failure(batch, &error);
                            error.to_string()
                        }),
                        Either::Left((Err(_panic), _)) => Err("the listener panicked".to_owned()),
                        Either::Right((reason, _)) => Err(self.describe(*interrupt.insert(reason))),
                    }
                });
                let group = &self.reader.settings.group;
                telemetry::process(record, group, watched.instrument(span)).await
            };
            if let Some(traces) = traces {
                self.end_traces(batch, traces, &result, interrupt, is_final);
            }
            if let Err(error) = &result
                && interrupt.is_some()
                && self.settings.is_blocking
            {
                if !ticket.is_orderly {
                    let _counted = self.reader.buffer.count_overdue_call();
                    self.retry_all(batch, error, interrupt, false);
                    drop(calling.await);
                    return false;
                }
                drop(calling.await);
            }
            result
        };
        result.map_err(|error| self.retry_all(batch, &error, interrupt, is_final)).is_ok()
    }

    async fn wait_for_interrupt(
        &self,
        ticket: &DeliveryTicket,
        started_at: Instant,
    ) -> InterruptReason {
        let timeout_at = started_at + self.settings.timeout;
        let watches_lease = ticket.is_orderly && !self.settings.is_blocking;
        let mut now = started_at;
        while watches_lease
            && now < timeout_at
            && let Some(lease) = self.reader.buffer.lease(ticket.assignment_id)
        {
            if !lease.is_valid(now) {
                return InterruptReason::LeaseExpired;
            }
            let check_at = (now + LEASE_CHECK_INTERVAL).min(lease.expires_at).min(timeout_at);
            tokio::time::sleep_until(check_at.into()).await;
            now = Instant::now();
        }
        tokio::time::sleep_until(timeout_at.into()).await;
        InterruptReason::Timeout
    }

    fn describe(&self, interrupt: InterruptReason) -> String {
        match interrupt {
            InterruptReason::Timeout => {
                format!("the listener took longer than {:?}", self.settings.timeout)
            }
            InterruptReason::LeaseExpired => "the lease on the queue expired".to_owned(),
        }
    }

    fn retry_all(
        &self,
        batch: &[ListenerDelivery],
        error: &str,
        interrupt: Option<InterruptReason>,
        is_final: bool,
    ) {
        let feed = &self.reader.buffer;
        for ListenerDelivery { ticket, record, .. } in batch {
            if interrupt == Some(InterruptReason::LeaseExpired) {
                let queue = record.queue();
                tracing::warn!(%queue, offset = ticket.offset, error, "a call is cancelled");
                feed.schedule_retry(
                    *ticket,
                    BufferedPayload::Retry(Box::new(record.clone())),
                    Duration::ZERO,
                );
            } else {
                self.retry(*ticket, record.clone(), error.to_owned(), is_final);
            }
        }
    }

    /// Handles a failed message. It goes back to the broker, or, in an orderly queue, is retried
    /// locally until its attempts are used up. After a final failure it has no further attempt.
    fn retry(&self, ticket: DeliveryTicket, record: Record, error: String, is_final: bool) {
        let feed = &self.reader.buffer;
        let attempt = record.delivery_attempt();
        let offset = ticket.offset;
        tracing::warn!(queue = %record.queue(), offset, attempt, error, "a listener failed");
        let is_local = self.reader.settings.local_offsets.is_some();
        let payload = BufferedPayload::Retry(Box::new(record));
        if (ticket.is_orderly || is_local)
            && !is_final
            && attempt < self.reader.max_attempts(ticket.is_orderly)
        {
            let pause =
                self.settings.backoff.unwrap_or_else(|| self.reader.doubling_pause(attempt));
            return feed.schedule_retry(ticket, payload.next_attempt(), pause);
        }
        if is_local {
            // It must not go to the retry topic: the other members already have it.
            tracing::error!(offset, attempt, "a message has failed too often and is left out");
            return feed.finish_delivery(ticket);
        }
        self.reader.send_back(FailedDelivery {
            ticket,
            payload,
            dead_letter: ticket.is_orderly || is_final,
            error,
        });
    }

    fn begin_traces(&self, batch: &[ListenerDelivery]) -> Vec<Option<DeliveryTrace>> {
        let QueueConsumer { trace, settings, .. } = &*self.reader;
        batch
            .iter()
            .map(|it| trace::begin_delivery(trace.as_ref(), &it.record, &settings.group))
            .collect()
    }

    fn end_traces(
        &self,
        batch: &[ListenerDelivery],
        traces: Vec<Option<DeliveryTrace>>,
        result: &Result<(), String>,
        interrupt: Option<InterruptReason>,
        is_final: bool,
    ) {
        let is_local = self.reader.settings.local_offsets.is_some();
        let last = if is_local { TraceResult::LeftOut } else { TraceResult::DeadLetter };
        for (delivery, trace) in batch.iter().zip(traces) {
            let Some(trace) = trace else { continue };
            let is_last = delivery.record.delivery_attempt()
                >= self.reader.max_attempts(delivery.ticket.is_orderly);
            let failure = match interrupt {
                Some(InterruptReason::Timeout) => Some(TraceResult::TimedOut),
                Some(InterruptReason::LeaseExpired) => Some(TraceResult::Dropped),
                None => (is_last || is_final).then_some(last),
            };
            trace.end_after_listener(result, self.settings.timeout, failure);
        }
    }
}

/// Whether no retry can change a failure: the listener says so, or nobody waits for its reply.
fn is_final_failure<E: Display + 'static>(batch: &[ListenerDelivery], error: &E) -> bool {
    let [only] = batch else { return false };
    only.record.is_requester_gone()
        || matches!(ListenerError::of(error), ListenerError::DeadLetter(_))
}

/// Redelivers failed records when their backoff is over.
async fn run_redelivery_loop(reader: Arc<QueueConsumer>) {
    loop {
        match reader.buffer.redeliver_due_retries() {
            Some(next) => tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = reader.buffer.retry_scheduled.notified() => {}
            },
            None => reader.buffer.retry_scheduled.notified().await,
        }
    }
}
