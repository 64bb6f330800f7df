//! Polls the HTTP endpoint for the addresses of the name servers.
//!
//! Invariant: a response without addresses changes nothing. It is logged once, until the endpoint
//! returns addresses again.

use crate::Backoff;
use crate::DiscoveryEndpoint;
use std::time::Duration;
use tokio::time::Instant;

/// Periodically fetches the addresses of the name servers, with backoff until the first success.
#[derive(Debug)]
pub struct EndpointPoller {
    endpoint: DiscoveryEndpoint,
    interval: Duration,
    due: Instant,
    /// Number of the next attempt, until the first success.
    attempt: Option<u32>,
    failure: Option<String>,
}

impl EndpointPoller {
    /// The default poll interval.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(120);

    /// Creates a poller that fetches immediately, and then once per `interval`.
    pub fn new(endpoint: DiscoveryEndpoint, interval: Duration) -> EndpointPoller {
        EndpointPoller { endpoint, interval, due: Instant::now(), attempt: Some(1), failure: None }
    }

    /// Returns the addresses of the next successful poll. Cancel safe.
    pub async fn next(&mut self) -> Vec<String> {
        loop {
            tokio::time::sleep_until(self.due).await;
            let response = self.endpoint.fetch_addresses().await;
            let wait =
                self.attempt.map_or(self.interval, |it| Backoff::NAME_SERVERS.delay_after(it));
            match response {
                Ok(addresses) => {
                    if self.failure.take().is_some() {
                        tracing::info!("{} returns the name servers again", self.endpoint);
                    }
                    (self.due, self.attempt) = (Instant::now() + self.interval, None);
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

    /// Why the last poll returned no addresses.
    pub fn last_failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// The endpoint that is polled.
    pub fn endpoint(&self) -> &DiscoveryEndpoint {
        &self.endpoint
    }
}
