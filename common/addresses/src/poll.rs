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
    next_poll_at: Instant,
    /// Number of the next attempt, until the first success.
    startup_attempt: Option<u32>,
    last_failure: Option<String>,
}

impl EndpointPoller {
    /// The default poll interval.
    pub const DEFAULT_INTERVAL: Duration = Duration::from_secs(120);

    /// Creates a poller that fetches immediately, and then once per `interval`.
    pub fn new(endpoint: DiscoveryEndpoint, interval: Duration) -> EndpointPoller {
        EndpointPoller {
            endpoint,
            interval,
            next_poll_at: Instant::now(),
            startup_attempt: Some(1),
            last_failure: None,
        }
    }

    /// Returns the addresses of the next successful poll. Cancel safe.
    pub async fn next(&mut self) -> Vec<String> {
        loop {
            tokio::time::sleep_until(self.next_poll_at).await;
            let response = self.endpoint.fetch_addresses().await;
            let wait = self
                .startup_attempt
                .map_or(self.interval, |it| Backoff::NAME_SERVERS.delay_after(it));
            match response {
                Ok(addresses) => {
                    if self.last_failure.take().is_some() {
                        tracing::info!("{} returns the name servers again", self.endpoint);
                    }
                    (self.next_poll_at, self.startup_attempt) =
                        (Instant::now() + self.interval, None);
                    return addresses;
                }
                Err(reason) => {
                    if self.last_failure.is_none() {
                        let known = match self.startup_attempt {
                            Some(_) => "no name server is known yet",
                            None => "the known name servers stay in use",
                        };
                        tracing::warn!(
                            "{} returned no name servers, {known}: {reason}",
                            self.endpoint
                        );
                    }
                    self.last_failure = Some(reason);
                    self.next_poll_at = Instant::now() + wait;
                    self.startup_attempt = self.startup_attempt.map(|it| it.saturating_add(1));
                }
            }
        }
    }

    /// Why the last poll returned no addresses.
    pub fn last_failure(&self) -> Option<&str> {
        self.last_failure.as_deref()
    }

    /// The endpoint that is polled.
    pub fn endpoint(&self) -> &DiscoveryEndpoint {
        &self.endpoint
    }
}
