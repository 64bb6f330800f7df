//! Ends the requests of a simple consumer that rests or closes, and releases what they brought.

use super::super::places::{TopicShard, TopicShardKey};
use super::super::received::{Received, give_back_all};
use super::{BEGIN_PAUSE, Engine, State};
use crate::boxed::BoxFuture;
use crate::closing::Closing;
use crate::error::{Error, ErrorKind, Result};
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// How long closing waits for answers that are on their way, so that their messages can be given
/// back.
const ANSWERS: Duration = Duration::from_secs(1);

impl Engine {
    /// Ends all long polls and waiting calls, without waiting for anything.
    pub(in super::super) fn stop(self: &Arc<Self>) {
        let ready = self.end_calls();
        self.disconnect();
        self.give_back_later(&mut self.lock(), ready);
    }

    /// Ends all waiting calls. Returns messages that were received and not handed out.
    fn end_calls(&self) -> Vec<Received> {
        let ready = {
            let mut state = self.lock();
            state.is_closed = true;
            std::mem::take(&mut state.ready)
        };
        self.changed.notify_waiters();
        ready.into()
    }

    /// Ends the long polls, and waits until all requests are answered. Polls at older brokers stay.
    async fn answered(&self) {
        loop {
            let places = self.places();
            let ending = places.iter().map(|place| self.end_polls(place));
            let ended = futures_util::future::join_all(ending).await;
            let changed = self.changed.notified();
            tokio::pin!(changed);
            changed.as_mut().enable();
            {
                let state = self.lock();
                let waits = |key: &TopicShardKey| state.requests.has_polls(key);
                if !state.requests.has_brief() && !ended.iter().flatten().any(waits) {
                    return;
                }
            }
            // A poll may have been sent after the request that ends it.
            let _ = tokio::time::timeout(BEGIN_PAUSE, changed).await;
        }
    }

    /// Asks a broker to answer the long polls at a place. Returns the place if it does so.
    async fn end_polls(&self, place: &TopicShard) -> Option<TopicShardKey> {
        let (begun, slot) = {
            let state = self.lock();
            state.requests.has_polls(&place.key()).then_some(())?;
            let slot = state.connections.get(&(Arc::clone(&place.broker), place.shard))?;
            (*state.begun.get(&place.key())?, Arc::clone(slot))
        };
        let connection = slot.try_lock().ok()?.clone().filter(|open| open.ends_pops())?;
        self.ask_on(&connection, place, begun, &[], 0, Duration::ZERO).await.ok()?;
        Some(place.key())
    }

    /// Like a `receive` that does not wait, but none only if every shard has said so, or is silent
    /// for the time of a request. It asks each shard up to twice.
    pub(in super::super) async fn drain(self: &Arc<Self>, max: usize) -> Result<Vec<Received>> {
        let deadline = (Instant::now() + self.asker.limit).into();
        let mut taken = self.receive(max, max, Duration::ZERO).await?;
        if taken.is_empty() {
            // A place with a request in flight was not asked, and its answer may be older than this call.
            let _ = tokio::time::timeout_at(deadline, self.answered()).await;
            taken = self.receive(max, max, Duration::ZERO).await?;
        }
        if taken.is_empty() {
            let _ = tokio::time::timeout_at(deadline, self.answered()).await;
            taken = self.take(max);
        }
        Ok(taken)
    }

    /// The brokers whose last request is still unanswered, or failed without a response.
    pub(in super::super) fn silent_brokers(&self) -> BTreeSet<Arc<str>> {
        let places = self.places();
        let state = self.lock();
        let failed = places.iter().filter(|place| state.unresponsive.contains(&place.key()));
        failed.map(|it| Arc::clone(&it.broker)).chain(state.requests.awaited_brokers()).collect()
    }

    /// Ends the long polls, and gives back what was received in advance.
    pub(in super::super) fn rest(self: &Arc<Self>) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            let _ = tokio::time::timeout(ANSWERS, self.answered()).await;
            let mut state = self.lock();
            state.is_resting = true;
            self.release_ready(&mut state);
        })
    }

    /// Gives back what a broker has sent too late for `rest`.
    pub(super) fn release_if_resting(self: &Arc<Self>) {
        let mut state = self.lock();
        if state.is_resting && state.requests.calls == 0 {
            self.release_ready(&mut state);
        }
    }

    fn release_ready(self: &Arc<Self>, state: &mut State) {
        let ready = std::mem::take(&mut state.ready);
        self.give_back_later(state, ready.into());
    }

    /// Ends all requests.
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

    pub(in super::super) fn close(&self, limit: Duration) -> BoxFuture<'_, Result<()>> {
        Box::pin(async move {
            let ready = self.end_calls();
            let ending = async {
                // A broker that does not answer must not hold this up.
                let _ = tokio::time::timeout(ANSWERS.min(limit / 2), self.answered()).await;
                self.disconnect();
                let mut tasks = std::mem::take(&mut self.lock().tasks);
                while tasks.join_next().await.is_some() {}
                // Those that cannot be given back are redelivered when their time is over.
                let mut released = give_back_all(&self.receipts, ready).await;
                // The group already has the message of an outdated receipt again.
                released.retain(
                    |it| !matches!(it, Err(error) if error.kind() == ErrorKind::BadReceipt),
                );
                released.into_iter().collect()
            };
            match tokio::time::timeout(limit, ending).await {
                Ok(released) => released,
                Err(cause) => {
                    self.disconnect();
                    let text =
                        format!("prefetched messages could not be released within {limit:?}");
                    let error = Error::new(ErrorKind::Timeout, "close consumer", text);
                    Err(error.on(self.settings.group.as_str()).because(cause))
                }
            }
        })
    }

    /// Closes, and keeps the first result for [`Closing::report`].
    async fn close_once(&self, limit: Duration) {
        if self.lock().drained.is_none() {
            let closed = self.close(limit).await;
            self.lock().drained.get_or_insert(closed);
        }
    }
}

impl Closing for Engine {
    fn drain(&self, until: Instant) -> BoxFuture<'_, ()> {
        Box::pin(async move {
            // Prefetched messages are released first, so that they do not expire during the wait.
            self.close_once(until.saturating_duration_since(Instant::now())).await;
            let _ = tokio::time::timeout_at(until.into(), self.in_process.closed()).await;
        })
    }

    fn close_within(self: Arc<Self>, limit: Duration) -> BoxFuture<'static, Result<()>> {
        Box::pin(async move {
            self.close_once(limit).await;
            Ok(())
        })
    }

    fn report(&self) -> Result<()> {
        self.lock().drained.clone().transpose()?;
        let count = self.in_process.receiver_count();
        if count == 0 {
            return Ok(());
        }
        let text = format!("{count} received messages were not acknowledged or dropped in time");
        Err(Error::new(ErrorKind::Timeout, "close consumer", text).on(&*self.settings.group))
    }
}
