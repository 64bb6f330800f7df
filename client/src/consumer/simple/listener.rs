//! Calls a listener for the messages of a simple consumer, for jobs that take long.
//!
//! Invariants:
//! - the consumer keeps only messages whose calls run, so other members get the rest;
//! - a message stays invisible for as long as its call runs, and the consumer's filters count as long;
//! - a suspect runs alone for up to [`ISOLATION_TIMEOUT`], and never beside another suspect.

use super::{Received, SimpleConsumer};
use crate::consumer::ListenerError;
use crate::consumer::suspects::ISOLATION_TIMEOUT;
use crate::error::{ErrorKind, Result};
use crate::record::Record;
use futures_util::FutureExt;
use std::fmt::Display;
use std::panic::AssertUnwindSafe;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// How long a request waits for messages.
const LONG_POLL_WAIT: Duration = Duration::from_secs(15);
/// After all calls were busy for this long, what long polls have brought meanwhile is released.
const BUSY_TIMEOUT: Duration = Duration::from_millis(100);
/// Backoff when no broker responds.
const RETRY_BACKOFF: Duration = Duration::from_millis(200);

impl SimpleConsumer {
    /// Calls a listener for each message, with up to `concurrency` calls at a time, until the consumer
    /// is closed and its calls have ended. It takes only the messages that it can start, and extends
    /// their invisible time while their calls run, so a call may take hours.
    ///
    /// `Ok` acknowledges a message. After an `Err` or a panic, it is delivered again after the group's
    /// backoff, or with [`ListenerError::dead_letter`] becomes a dead letter at once.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, running calls are cancelled. Their messages are delivered again after
    /// the invisible time.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn render(_: ringmq::Record) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(client: ringmq::Client) -> ringmq::Result<()> {
    /// let videos = client.simple_consumer("render").subscribe("videos", ringmq::Filter::all());
    /// videos.build().await?.listen(4, render).await
    /// # }
    /// ```
    pub async fn listen<L, F, E>(&self, concurrency: usize, listener: L) -> Result<()>
    where
        L: Fn(Record) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let concurrency = concurrency.max(1);
        let engine = &self.shared.engine;
        let renew_interval = engine.settings.invisible_time / 3;
        let listener = Arc::new(listener);
        let mut calls = JoinSet::new();
        let ended = loop {
            if calls.len() == concurrency && timeout(BUSY_TIMEOUT, calls.join_next()).await.is_err()
            {
                self.rest().await;
                while timeout(renew_interval, calls.join_next()).await.is_err() {
                    engine.renew_filters().await;
                }
            }
            while calls.try_join_next().is_some() {}
            match self.receive_for_calls(concurrency, &mut calls).await {
                Ok(messages) => {
                    let has_suspect = messages.iter().any(Received::is_suspect);
                    for message in messages {
                        calls.spawn(process(message, Arc::clone(&listener), renew_interval));
                    }
                    if has_suspect {
                        wait_until_alone(&mut calls).await;
                    }
                }
                Err(error) if error.kind() == ErrorKind::Closed => break Ok(()),
                Err(error) if error.is_retryable() => {
                    tracing::warn!(%error, "cannot receive messages; trying again");
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_BACKOFF)).await;
                }
                Err(error) => break Err(error),
            }
        };
        while calls.join_next().await.is_some() {}
        ended
    }

    async fn receive_for_calls(
        &self,
        concurrency: usize,
        calls: &mut JoinSet<()>,
    ) -> Result<Vec<Received>> {
        let max = concurrency - calls.len();
        let mut messages = self.receive_with_suspects(max, LONG_POLL_WAIT).await?;
        let engine = &self.shared.engine;
        // One that is dropped returns after its invisible time, and has lost no attempt.
        let suspect = messages.pop_if(|it| it.is_suspect()).filter(|_| !engine.has_isolated());
        if let Some(suspect) = suspect {
            wait_until_alone(calls).await;
            messages.extend(engine.isolate(suspect, Instant::now()).await?);
        }
        Ok(messages)
    }
}

async fn wait_until_alone(calls: &mut JoinSet<()>) {
    let _ = timeout(ISOLATION_TIMEOUT, async { while calls.join_next().await.is_some() {} }).await;
}

async fn process<L, F, E>(mut message: Received, listener: Arc<L>, renew_interval: Duration)
where
    L: Fn(Record) -> F,
    F: Future<Output = Result<(), E>>,
    E: Display + 'static,
{
    let record = message.record().clone();
    let call = async move { listener(record).await.map_err(|error| ListenerError::of(&error)) };
    let call = pin!(AssertUnwindSafe(call).catch_unwind());
    let renewals = async {
        loop {
            tokio::time::sleep(renew_interval.min(message.time_left() / 2).max(RETRY_BACKOFF))
                .await;
            if let Err(error) = message.renew().await {
                tracing::warn!(%error, "a message may also be delivered to another consumer");
            }
        }
    };
    let result = tokio::select! {
        result = call => result,
        never = renewals => never,
    };
    let panicked = |_| Err(ListenerError::Retry("the listener panicked".to_owned()));
    let settled = match result.unwrap_or_else(panicked) {
        Ok(()) => message.ack().await,
        Err(ListenerError::Retry(error)) if !message.is_requester_gone() => {
            let attempt = message.delivery_attempt();
            tracing::warn!(queue = %message.queue(), offset = message.offset(), attempt, error, "a listener failed");
            message.retry_after_backoff().await
        }
        Err(error) => message.dead_letter(&error.to_string()).await,
    };
    if let Err(error) = settled {
        tracing::warn!(%error, "a message may be delivered again");
    }
}
