//! Ends the requests of a simple consumer that is suspended or closed, and releases their messages.

use super::super::received::{Received, release_all};
use super::super::targets::{PopTarget, PopTargetKey};
use super::{NOT_READY_BACKOFF, PopEngine, PopEngineState};
use crate::boxed::BoxFuture;
use crate::closing::Closeable;
use crate::error::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long closing waits for responses in flight, so that their messages can be released.
const IN_FLIGHT_TIMEOUT: Duration = Duration::from_secs(1);

impl PopEngine {
    /// Ends all long polls and waiting calls, without waiting for anything.
    pub(in super::super) fn stop_without_waiting(self: &Arc<Self>) {
        let ready = self.close_and_take_prefetched();
        self.disconnect();
        self.spawn_release(&mut self.lock(), ready);
    }

    /// Ends all waiting calls. Returns messages that were received and not handed out.
    fn close_and_take_prefetched(&self) -> Vec<Received> {
        let ready = {
            let mut state = self.lock();
            state.is_closed = true;
            std::mem::take(&mut state.prefetched)
        };
        self.changed.notify_waiters();
        ready.into()
    }

    /// Ends the long polls, and waits for the responses to all requests.
    async fn finish_requests(&self) {
        loop {
            let targets = self.targets();
            let ending = targets.iter().map(|target| self.end_long_polls(target));
            let ended = futures_util::future::join_all(ending).await;
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let state = self.lock();
                let waits = |key: &PopTargetKey| state.requests.has_long_polls(key);
                if !state.requests.has_immediate() && !ended.iter().flatten().any(waits) {
                    return;
                }
            }
            // A poll may have been sent after the request that ends it.
            let _ = tokio::time::timeout(NOT_READY_BACKOFF, changed).await;
        }
    }

    /// Asks a broker to complete the long polls at a target. Returns the target if it does so.
    async fn end_long_polls(&self, target: &PopTarget) -> Option<PopTargetKey> {
        let (started, slot) = {
            let state = self.lock();
            state.requests.has_long_polls(&target.key()).then_some(())?;
            let slot =
                state.connections.get(&(Arc::clone(&target.broker), target.connection_shard))?;
            (*state.group_start_by_target.get(&target.key())?, Arc::clone(slot))
        };
        let connection = slot.try_lock().ok()?.clone()?;
        self.send_pop_on(&connection, target, started, &[], 0, Duration::ZERO).await.ok()?;
        Some(target.key())
    }

    /// Like a `receive` that does not wait, but returns nothing only if every shard is empty or
    /// does not respond within the request timeout. Pops from each shard up to twice.
    pub(in super::super) async fn drain(self: &Arc<Self>, max: usize) -> Result<Vec<Received>> {
        let deadline = (Instant::now() + self.rpc.timeout).into();
        let mut taken = self.receive(max, max, Duration::ZERO).await?;
        if taken.is_empty() {
            // A target with a request in flight was skipped, and its response may predate this
            // call.
            let _ = tokio::time::timeout_at(deadline, self.finish_requests()).await;
            taken = self.receive(max, max, Duration::ZERO).await?;
        }
        if taken.is_empty() {
            let _ = tokio::time::timeout_at(deadline, self.finish_requests()).await;
            taken = self.take_prefetched(max);
            if let Some(suspect) = taken.pop_if(|it| it.is_suspect) {
                taken.extend(self.isolate(suspect, Instant::now()).await?);
            }
        }
        Ok(taken)
    }

    /// The brokers whose last request is still in flight, or failed without a response.
    pub(in super::super) fn unresponsive_brokers(&self) -> BTreeSet<Arc<str>> {
        let targets = self.targets();
        let state = self.lock();
        let failed = targets.iter().filter(|target| state.unresponsive.contains(&target.key()));
        failed
            .map(|it| Arc::clone(&it.broker))
            .chain(state.requests.brokers_owing_response())
            .collect()
    }

    /// Ends the long polls, and releases prefetched messages.
    pub(in super::super) fn end_polls_and_release_prefetched(
        self: &Arc<Self>,
    ) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = tokio::time::timeout(IN_FLIGHT_TIMEOUT, self.finish_requests()).await;
            let mut state = self.lock();
            state.is_suspended = true;
            self.release_prefetched(&mut state);
        })
    }

    /// Releases messages that arrived too late for `end_polls_and_release_prefetched`.
    pub(super) fn release_if_suspended(self: &Arc<Self>) {
        let mut state = self.lock();
        if state.is_suspended && state.requests.receive_calls == 0 {
            self.release_prefetched(&mut state);
        }
    }

    fn release_prefetched(self: &Arc<Self>, state: &mut PopEngineState) {
        let ready = std::mem::take(&mut state.prefetched);
        self.spawn_release(state, ready.into());
    }

    /// Closes the consumer's connections, which ends all requests.
    fn disconnect(&self) {
        let connections: Vec<_> = self.lock().connections.drain().map(|(_, slot)| slot).collect();
        for slot in connections {
            // A connection that is being opened is closed by the task that opens it.
            if let Ok(mut slot) = slot.try_lock()
                && let Some(connection) = slot.take()
            {
                connection.close(Error::closed("receive"));
            }
        }
    }

    pub(in super::super) fn close(&self, timeout: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let ready = self.close_and_take_prefetched();
            let ending = async {
                // A broker that does not respond must not hold this up.
                let _ = tokio::time::timeout(
                    IN_FLIGHT_TIMEOUT.min(timeout / 2),
                    self.finish_requests(),
                )
                .await;
                self.disconnect();
                let mut tasks = std::mem::take(&mut self.lock().tasks);
                while tasks.join_next().await.is_some() {}
                // Messages that cannot be released are redelivered when their invisible time is
                // over.
                let mut released = release_all(&self.ack_sender, ready).await;
                // An outdated receipt means that its message is already available to the group
                // again.
                released.retain(
                    |it| !matches!(it, Err(error) if error.kind() == ErrorKind::BadReceipt),
                );
                released.into_iter().collect()
            };
            match tokio::time::timeout(timeout, ending).await {
                Ok(released) => released,
                Err(cause) => {
                    self.disconnect();
                    let text =
                        format!("prefetched messages could not be released within {timeout:?}");
                    let error = Error::new(ErrorKind::Timeout, "close consumer", text);
                    Err(error.on(self.settings.group.as_str()).caused_by(cause))
                }
            }
        })
    }

    /// Closes, and keeps the first result for [`Closeable::report_failures`].
    async fn close_once(&self, timeout: Duration) {
        if self.lock().close_result.is_none() {
            let closed = self.close(timeout).await;
            self.lock().close_result.get_or_insert(closed);
        }
    }
}

impl Closeable for PopEngine {
    fn drain(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Prefetched messages are released first, so that they do not expire during the wait.
            self.close_once(until.saturating_duration_since(Instant::now())).await;
            let _ = tokio::time::timeout_at(until.into(), self.held_message_tracker.closed()).await;
        })
    }

    fn close_within(self: Arc<Self>, timeout: Duration) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.close_once(timeout).await;
            Ok(())
        })
    }

    fn report_failures(&self) -> Result<()> {
        self.lock().close_result.clone().transpose()?;
        let count = self.held_message_tracker.receiver_count();
        if count == 0 {
            return Ok(());
        }
        let text = format!("{count} received messages were not acknowledged or dropped in time");
        Err(Error::new(ErrorKind::Timeout, "close consumer", text).on(&*self.settings.group))
    }
}
