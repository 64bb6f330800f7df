//! Shutdown of a push or pull consumer. Close, shutdown and drop take the same steps: stop
//! fetching, drain, cancel the remaining calls, commit, leave the group.
//!
//! Invariants:
//! - the result is `Ok` only if the application has finished all delivered records, and, with
//!   auto-commit, they are committed. Without auto-commit, the last `commit_async` must have
//!   succeeded;
//! - heartbeats continue while the consumer drains, and while an orderly call runs that cannot be
//!   cancelled;
//! - nobody waits for itself: neither a listener that closes its consumer, nor the polling task.

use super::feed::OffsetCommit;
use super::lease::SESSION_TIMEOUT_MAX;
use super::listener::{self, LEASE_CHECK_INTERVAL, ListenerWorkers};
use super::reader::{ConsumerPhase, QueueConsumer};
use crate::boxed::BoxFuture;
use crate::closing::{Closeable, drain_deadline};
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::error::Status;
use std::collections::BTreeSet;
use std::mem::DropGuard;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, sleep_until, timeout, timeout_at};
use tracing::Instrument;

/// Timeout for closing a dropped consumer.
const DROP_TIMEOUT: Duration = Duration::from_secs(5);
const COMMIT_BACKOFF: Duration = Duration::from_millis(50);
const CLOSE: &str = "close consumer";

impl QueueConsumer {
    /// Starts the tasks that last as long as the consumer, and the one that shuts it down.
    pub(super) fn spawn_lifecycle_tasks(self: &Arc<Self>, workers: ListenerWorkers) {
        let span = tracing::info_span!("consumer", group = self.settings.group);
        if let Some(interval) = self.settings.commit_interval {
            self.spawn(Arc::clone(self).run_auto_commit(interval).instrument(span.clone()));
        }
        // Heartbeats must not keep the queues after the application's runtime has ended.
        let reader = Arc::clone(self);
        let stopping = DropGuard::new((), move |()| reader.close_in_background());
        let reader = Arc::clone(self);
        self.spawn_on(&self.application_runtime, async move {
            let _stopping = stopping;
            reader.follow_moves().await;
        });
        let reader = Arc::clone(self);
        let cancelled = DropGuard::new((), move |()| {
            reader.abort_tasks();
            reader.mark_closed(Err(Error::closed(CLOSE)));
        });
        let reader = Arc::clone(self);
        let ending = async move {
            let _cancelled = cancelled;
            reader.run_shutdown(workers).await;
        };
        self.background_runtime.spawn(ending.instrument(span));
    }

    pub(super) fn is_running(&self) -> bool {
        matches!(*self.phase.borrow(), ConsumerPhase::Running)
    }

    pub(super) async fn wait_stopping(&self) {
        self.wait_phase(|phase| (!matches!(phase, ConsumerPhase::Running)).then_some(())).await;
    }

    async fn wait_closed(&self) -> Result<()> {
        let result = |phase: &ConsumerPhase| match phase {
            ConsumerPhase::Closed(result) => Some(result.clone()),
            _ => None,
        };
        self.wait_phase(result).await
    }

    async fn wait_phase<T>(&self, find: impl Fn(&ConsumerPhase) -> Option<T>) -> T {
        let mut phase = self.phase.subscribe();
        loop {
            if let Some(found) = find(&phase.borrow_and_update()) {
                return found;
            }
            phase.changed().await.expect("the sender lives as long as the reader");
        }
    }

    /// Moves on to the phase that `next` returns, if any.
    fn advance_phase(&self, next: impl FnOnce(&ConsumerPhase) -> Option<ConsumerPhase>) {
        self.phase.send_if_modified(|phase| next(phase).map(|next| *phase = next).is_some());
    }

    /// Stops fetching. Returns the deadline for draining, which the first caller sets.
    fn begin_draining(&self, until: Instant) -> Instant {
        self.buffer.begin_draining_all_queues();
        self.advance_phase(|phase| {
            matches!(phase, ConsumerPhase::Running).then_some(ConsumerPhase::DrainingUntil(until))
        });
        // A poll may wait for records.
        self.buffer.records_ready.notify_one();
        if let ConsumerPhase::DrainingUntil(first) = *self.phase.borrow() { first } else { until }
    }

    fn begin_closing(&self, drain_until: Instant, until: Instant) {
        let closing = ConsumerPhase::Closing { drain_until, until, is_provisional: false };
        self.advance_phase(|phase| match phase {
            ConsumerPhase::DrainingUntil(_)
            | ConsumerPhase::Closing { is_provisional: true, .. } => Some(closing),
            _ => None,
        });
    }

    fn mark_closed(&self, result: Result<()>) {
        self.unregister_role();
        self.buffer.notifier.notify_all_revoked();
        self.advance_phase(|phase| {
            (!matches!(phase, ConsumerPhase::Closed(_))).then_some(ConsumerPhase::Closed(result))
        });
    }

    /// Closes a dropped consumer in the background. A shutdown that has begun keeps its timeout.
    pub(super) fn close_in_background(&self) {
        let own = drain_deadline(DROP_TIMEOUT);
        let reserve = deadline::after(DROP_TIMEOUT) - own;
        let drain_until = self.begin_draining(own);
        self.begin_closing(drain_until, drain_until.max(own) + reserve);
    }

    /// Like `stop`, but running calls get the timeout of a shutdown that follows.
    pub(super) fn close_with_provisional_timeout(&self) {
        if !self.is_running() {
            return self.close_in_background();
        }
        self.buffer.begin_draining_all_queues();
        let closing = ConsumerPhase::Closing {
            drain_until: drain_deadline(DROP_TIMEOUT),
            until: deadline::after(DROP_TIMEOUT),
            is_provisional: true,
        };
        self.advance_phase(|phase| matches!(phase, ConsumerPhase::Running).then_some(closing));
    }

    /// Closes the consumer, and waits for that until the timeout.
    pub(super) fn close(&self, close_timeout: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let until = deadline::after(close_timeout);
            let calls_until = self
                .begin_draining(drain_deadline(close_timeout))
                .min(drain_deadline(close_timeout));
            if listener::current_call_record_count(self) > 0 {
                let is_drained = self.wait_drained(calls_until).await;
                let committed = self.commit_on_close(until, false).await;
                // The consumer commits again and leaves when the caller has returned.
                self.begin_closing(drain_deadline(close_timeout), deadline::after(close_timeout));
                return if is_drained { committed } else { Err(self.unfinished_error()) };
            }
            self.begin_closing(calls_until, until);
            let closed = timeout_at((until + COMMIT_BACKOFF).into(), self.wait_closed()).await;
            closed.unwrap_or_else(|_| Err(self.timeout_error("it did not end in time")))
        })
    }

    /// Returns whether the consumer was drained in time. A listener waits neither for itself nor
    /// for others that wait here.
    async fn wait_drained(&self, until: Instant) -> bool {
        let own = listener::current_call_record_count(self);
        self.records_of_closing_calls.fetch_add(own, Ordering::Relaxed);
        let _counted = DropGuard::new((), |()| {
            self.records_of_closing_calls.fetch_sub(own, Ordering::Relaxed);
        });
        let is_drained = || {
            let excused =
                if own > 0 { self.records_of_closing_calls.load(Ordering::Relaxed) } else { 0 };
            self.buffer.is_drained(None, excused, until)
        };
        let is_drained = self.buffer.wait_until(until, is_drained).await;
        if own > 0 {
            return is_drained;
        }
        self.buffer.stop_delivering(None);
        self.buffer.wait_until(until, || self.buffer.is_idle()).await
    }

    /// Returns the deadlines for draining and for closing, once the consumer is to close.
    async fn wait_for_close_deadlines(&self) -> (Instant, Instant) {
        let closing = || {
            self.wait_phase(|phase| match phase {
                ConsumerPhase::Closing { drain_until, until, .. } => Some((*drain_until, *until)),
                _ => None,
            })
        };
        let abandoned = async {
            self.wait_stopping().await;
            sleep_until((self.begin_draining(Instant::now()) + DROP_TIMEOUT).into()).await;
        };
        tokio::select! {
            _ = closing() => {}
            // The shutdown was cancelled between its stages.
            () = abandoned => self.close_in_background(),
        }
        closing().await
    }

    async fn run_shutdown(&self, mut workers: ListenerWorkers) {
        let (is_idle, until) = loop {
            let (drain_until, until) = self.wait_for_close_deadlines().await;
            let replaced = self.wait_phase(move |phase| match phase {
                ConsumerPhase::Closing { until: current, .. } if *current == until => None,
                _ => Some(()),
            });
            tokio::select! {
                is_idle = self.wait_drained(drain_until) => break (is_idle, until),
                () = replaced => {}
            }
        };
        workers.cancel(is_idle);
        let mut keeps_queues = false;
        if !is_idle {
            self.mark_failed();
            let grace = until.saturating_duration_since(Instant::now()) / 4;
            let is_orderly = self.settings.orderly || self.buffer.has_orderly_queues();
            keeps_queues = is_orderly && timeout(grace, workers.join()).await.is_err();
        }
        let committed = self.commit_on_close(until, !keeps_queues).await;
        if let Some(local) = &self.settings.local_offsets {
            local.close();
        }
        let result = if is_idle {
            // The workers own the listener, and with it whatever the listener holds.
            let _ = timeout_at(until.into(), workers.join()).await;
            committed
                .and(self.check_message_groups_caught_up())
                .and(self.polls.check_uninterrupted(&self.settings.group))
        } else {
            Err(self.unfinished_error())
        };
        if let Err(error) = &result {
            tracing::warn!(%error, "a consumer ended before its work was done");
        }
        self.mark_closed(result);
        if keeps_queues {
            let last = deadline::after(SESSION_TIMEOUT_MAX);
            while self.buffer.has_listener_calls_under_lease()
                && Instant::now() < last
                && timeout(LEASE_CHECK_INTERVAL, workers.join()).await.is_err()
            {}
            // The failure to close in time is already reported.
            let _ = self.commit_on_close(deadline::after(DROP_TIMEOUT), true).await;
        }
    }

    /// What must be committed before the consumer ends.
    fn final_commits(&self) -> Vec<OffsetCommit> {
        match self.settings.commit_interval {
            Some(_) => self.buffer.uncommitted_positions(None),
            None => self.buffer.pending_commits(),
        }
    }

    /// Commits, and then leaves the group if `leaves_group` is set. A broker that is offline delays only
    /// its own queues.
    async fn commit_on_close(&self, until: Instant, leaves_group: bool) -> Result<()> {
        let mut sessions = std::collections::HashMap::new();
        if leaves_group {
            self.abort_tasks();
            sessions = std::mem::take(&mut *self.sessions());
        }
        // Manually assigned queues are held without a session.
        let mut brokers: BTreeSet<Arc<str>> = sessions.keys().map(Arc::clone).collect();
        brokers.extend(self.final_commits().into_iter().map(|it| it.assignment.place.broker));
        let ending = brokers.iter().map(async |broker| {
            let committed = timeout_at(until.into(), self.commit_until_done(broker, until)).await;
            if let Some(session) = sessions.get(broker) {
                // Otherwise the broker removes the member after its session timeout.
                let _ =
                    timeout_at(until.into(), self.leave_group(broker, session.broker_shard_count))
                        .await;
            }
            committed
                .unwrap_or_else(|_| Err(self.timeout_error("offsets were not committed in time")))
        });
        futures_util::future::join_all(ending).await.into_iter().collect()
    }

    /// Commits, and repeats the commit if that can help: a connection may have ended, or a broker
    /// may be restarting.
    async fn commit_until_done(&self, broker: &str, until: Instant) -> Result<()> {
        let is_auto = self.settings.commit_interval.is_some();
        loop {
            let mut commits = self.final_commits();
            commits.retain(|commit| &*commit.assignment.place.broker == broker);
            let Err(error) = self.commit_positions(commits).await else {
                return if is_auto { self.buffer.check_lost_while_draining() } else { Ok(()) };
            };
            if !is_auto && error.kind() == ErrorKind::Fenced {
                return Err(error);
            }
            if error.status() == Some(Status::Fenced) && !self.settings.subscriptions.is_empty() {
                // The queue is dropped, and the next round reports what is lost with it.
                continue;
            }
            let backoff = error.retry_after().unwrap_or(COMMIT_BACKOFF);
            if !error.is_retryable() || Instant::now() + backoff >= until {
                return Err(error);
            }
            sleep(backoff).await;
        }
    }

    fn check_message_groups_caught_up(&self) -> Result<()> {
        let text = "a message group did not catch up in time, so consumed messages of other \
                    message groups will be redelivered";
        if self.buffer.has_gaps_in_orderly_queues() {
            Err(self.timeout_error(text))
        } else {
            Ok(())
        }
    }

    fn unfinished_error(&self) -> Error {
        self.timeout_error(match self.settings.concurrency {
            0 => "the last poll is not committed: its task did not poll, commit or close in time",
            _ => "listener calls did not end in time, and their messages may be redelivered",
        })
    }

    fn timeout_error(&self, text: &str) -> Error {
        Error::new(ErrorKind::Timeout, CLOSE, text).on(self.settings.group.as_str())
    }
}

impl Closeable for QueueConsumer {
    fn drain(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            self.advance_phase(|phase| match phase {
                ConsumerPhase::Closing { is_provisional: true, .. } => {
                    Some(ConsumerPhase::DrainingUntil(until))
                }
                _ => None,
            });
            self.begin_draining(until);
            self.polls.abandon_poll_of_current_task(&self.buffer);
            tokio::select! {
                _ = self.wait_drained(until) => {}
                // Calls that an earlier close cancelled never finish.
                _ = self.wait_closed() => {}
            }
        })
    }

    fn close_within(self: Arc<Self>, close_timeout: Duration) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move { self.close(close_timeout).await })
    }

    fn report_failures(&self) -> Result<()> {
        if listener::current_call_record_count(self) == 0 {
            return Ok(());
        }
        let text = "a listener has shut its client down, so its own message cannot be committed, and is \
                    delivered again: shut down from another task";
        Err(Error::invalid(CLOSE, text).on(self.settings.group.as_str()))
    }
}
