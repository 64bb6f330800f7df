//! Gives the application a *suspect* alone: a message whose last attempt is due, after the attempt
//! before it ended without a response. It may have ended its process, or only have been prefetched
//! by a process that another message ended.
//!
//! Invariants:
//! - a suspect's attempt counts only from just before the application gets it, so it cannot become a
//!   dead letter unseen;
//! - the application has one suspect at a time, unless it keeps one for [`ISOLATION_TIMEOUT`].

use super::super::received::Received;
use super::{NOT_READY_BACKOFF, PopEngine};
use crate::consumer::suspects::ISOLATION_TIMEOUT;
use crate::error::Result;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// A suspect on its way to the application. If the call is dropped, it is the next message again.
struct WaitingSuspect<'a> {
    engine: &'a Arc<PopEngine>,
    message: Option<Received>,
}

impl Drop for WaitingSuspect<'_> {
    fn drop(&mut self) {
        let Some(mut message) = self.message.take() else { return };
        message.isolation = None;
        let mut state = self.engine.lock();
        if state.is_closed {
            self.engine.spawn_release(&mut state, vec![message]);
        } else {
            state.prefetched.push_front(message);
        }
    }
}

impl PopEngine {
    /// Returns at most `max` messages. Each request asks for `max_per_pop`.
    pub(in super::super) async fn receive(
        self: &Arc<Self>,
        max: usize,
        max_per_pop: usize,
        wait: Duration,
    ) -> Result<Vec<Received>> {
        let deadline = crate::deadline::after(wait);
        let mut left = wait;
        loop {
            let mut taken = self.receive_with_suspects(max, max_per_pop, left).await?;
            let Some(suspect) = taken.pop_if(|it| it.is_suspect) else { return Ok(taken) };
            taken.extend(Box::pin(self.isolate(suspect, deadline)).await?);
            left = deadline.saturating_duration_since(Instant::now());
            if !taken.is_empty() || left.is_zero() {
                return Ok(taken);
            }
        }
    }

    /// Begins the last attempt of a suspect when the application has no other. `None`: that was not
    /// before the deadline, or another consumer has the message.
    pub(in super::super) async fn isolate(
        self: &Arc<Self>,
        suspect: Received,
        deadline: Instant,
    ) -> Result<Option<Received>> {
        let mut waiting = WaitingSuspect { engine: self, message: None };
        let suspect = waiting.message.insert(suspect);
        while suspect.isolation.is_none() {
            self.check_open()?;
            suspect.isolation = self.try_isolate();
            if suspect.isolation.is_none() {
                if Instant::now() >= deadline {
                    return Ok(None);
                }
                tokio::time::sleep(NOT_READY_BACKOFF).await;
            }
        }
        let is_counted = suspect.count_last_attempt().await?;
        Ok(waiting.message.take().filter(|_| is_counted).map(Received::begin_delivery))
    }

    /// Whether the application still has the last suspect that it got.
    pub(in super::super) fn has_isolated(&self) -> bool {
        self.lock().isolated.as_ref().is_some_and(|(token, _)| token.strong_count() > 0)
    }

    fn try_isolate(&self) -> Option<Arc<()>> {
        let isolated = &mut self.lock().isolated;
        let is_taken = isolated.as_ref().is_some_and(|(token, since)| {
            token.strong_count() > 0 && since.elapsed() < ISOLATION_TIMEOUT
        });
        let token = (!is_taken).then(|| Arc::new(()))?;
        *isolated = Some((Arc::downgrade(&token), Instant::now()));
        Some(token)
    }
}
