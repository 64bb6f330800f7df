//! Asks an endpoint again and again.
//!
//! Invariant: an answer without addresses changes nothing. It is logged once, until the endpoint
//! answers again.

use crate::Backoff;
use crate::Endpoint;
use std::time::Duration;
use tokio::time::Instant;

/// See the module.
#[derive(Debug)]
pub struct Poll {
    endpoint: Endpoint,
    every: Duration,
    due: Instant,
    /// Number of the next attempt, while no answer is known yet.
    attempt: Option<u32>,
    failure: Option<String>,
}

impl Poll {
    /// The default time between two questions.
    pub const EVERY: Duration = Duration::from_secs(120);

    /// Asks at once, and then after each `every`.
    pub fn new(endpoint: Endpoint, every: Duration) -> Poll {
        Poll { endpoint, every, due: Instant::now(), attempt: Some(1), failure: None }
    }

    /// Returns the addresses in the next answer that has some. Nothing is lost if this is
    /// cancelled.
    pub async fn next(&mut self) -> Vec<String> {
        loop {
            tokio::time::sleep_until(self.due).await;
            let answer = self.endpoint.ask().await;
            let wait = self.attempt.map_or(self.every, |it| Backoff::NAME_SERVERS.after(it));
            match answer {
                Ok(addresses) => {
                    if self.failure.take().is_some() {
                        tracing::info!("{} returns the name servers again", self.endpoint);
                    }
                    (self.due, self.attempt) = (Instant::now() + self.every, None);
                    return addresses;
                }
                Err(reason) => {
                    if self.failure.is_none() {
                        let known = match self.attempt {
                            Some(_) => "no name server is known yet",
                            None => "the known name servers stay in use",
                        };
                        tracing::warn!(
                            "{} returned no name servers, {known}: {reason}",
                            self.endpoint
                        );
                    }
                    self.failure = Some(reason);
                    self.due = Instant::now() + wait;
                    self.attempt = self.attempt.map(|it| it.saturating_add(1));
                }
            }
        }
    }

    /// Why the last question had no answer with addresses.
    pub fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// The endpoint.
    pub fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }
}
