//! Detects dead connections, which a firewall or load balancer has dropped without notifying either
//! side.
//!
//! A connection is pinged if a response is overdue. If none is due, it is pinged every few seconds,
//! so that the next request does not find it dead, and less often once the application has stopped
//! using it.
//!
//! A frozen or busy server is equally silent. A new connection tells them apart: the old one is
//! closed only if the server responds on the new one while the old one stays silent. So a frozen
//! server gets at most one more connection for each that it has, and no request twice.

use super::{ConnectOptions, PipelinedSocket};
use crate::error::{Error, ErrorKind, Result};
use ringmq_schema::opcode::Opcode;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};
use tokio::time::{sleep, timeout};

/// If a response is due and nothing arrived on the connection for this long, it is pinged.
const PING_AFTER_SILENCE: Duration = Duration::from_millis(500);
/// If a ping gets no response within this time, a new connection is tried.
const PING_TIMEOUT: Duration = Duration::from_secs(1);
/// Ping timeout with many bytes in flight: the server may stop reading until its disk has taken
/// them.
const BUSY_PING_TIMEOUT: Duration = Duration::from_secs(10);
/// Bytes in flight from which [`BUSY_PING_TIMEOUT`] applies: half of a broker's
/// `max_in_flight_bytes`.
const BUSY_IN_FLIGHT_BYTES: usize = 16 << 20;
/// Last chance for the old connection, after the new one got a response.
const GRACE_PERIOD: Duration = Duration::from_millis(500);
/// Timeout for opening and pinging the new connection. A frozen server gets at most one new
/// connection in this time.
const PROBE_TIMEOUT: Duration = Duration::from_secs(15);
/// Backoff after a failed probe on a new connection.
const PROBE_BACKOFF: Duration = Duration::from_secs(2);

/// How often a connection is pinged while no response is due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PingInterval(Duration);

impl PingInterval {
    /// With this interval, a dead connection is detected within 5 s.
    pub(crate) const DEFAULT: Duration = Duration::from_secs(3);
    /// More pings would only cost time.
    const MIN: Duration = Duration::from_millis(100);
    /// Also the interval of connections that the application no longer uses. Servers close
    /// connections that are silent for 120 s, and many firewalls forget them sooner.
    const MAX: Duration = Duration::from_secs(20);
    /// A connection is in use for this long after a request.
    const IDLE_AFTER: Duration = Duration::from_secs(5 * 60);

    pub(crate) fn new(interval: Duration) -> Result<PingInterval> {
        let min = PingInterval::MIN;
        let max = PingInterval::MAX;
        if !(min..=max).contains(&interval) {
            let text = format!("the ping interval is {interval:?}; {min:?} to {max:?} are allowed");
            return Err(Error::invalid("connect", text));
        }
        Ok(PingInterval(interval))
    }

    /// The interval for a connection whose last request was this long ago.
    fn for_idle_time(self, unused: Duration) -> Duration {
        if unused < PingInterval::IDLE_AFTER { self.0 } else { PingInterval::MAX }
    }
}

const _: () = {
    let found =
        PingInterval::DEFAULT.as_millis() + PING_TIMEOUT.as_millis() + GRACE_PERIOD.as_millis();
    assert!(found < 5_000);
};

/// Whether such a request expects an immediate response. Long polls do not, and the liveness
/// watcher awaits its pings itself.
pub(super) fn expects_prompt_response(opcode: Opcode) -> bool {
    use Opcode as O;
    let is_long_poll =
        matches!(opcode, O::Fetch | O::Pop | O::GroupHeartbeat | O::AwaitReplies | O::CheckBack);
    !is_long_poll && opcode != O::Ping
}

impl PipelinedSocket {
    /// Closes the connection if it is found to be dead.
    pub(super) async fn watch_liveness(self: Arc<Self>, options: ConnectOptions) {
        let options = ConnectOptions { pushes: None, timeout: PROBE_TIMEOUT, ..options };
        let mut closed = self.closed.subscribe();
        let error = tokio::select! {
            _ = closed.wait_for(|closed| *closed) => return,
            error = self.wait_until_dead(&options) => error,
        };
        tracing::info!(address = %self.address, "a connection is dead and is replaced");
        self.close(error);
    }

    async fn wait_until_dead(&self, options: &ConnectOptions) -> Error {
        loop {
            let activity = self.activity_at_next_missed_ping(options.ping_interval).await;
            match timeout(PROBE_TIMEOUT, self.probe_new_connection(options)).await {
                Ok(Ok(())) => {
                    sleep(GRACE_PERIOD).await;
                    if self.activity_count.load(Ordering::Relaxed) == activity {
                        let text = "the connection is dead: the server responds only on a new one";
                        return Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                    }
                }
                Ok(Err(error)) => {
                    tracing::debug!(%error, "an unresponsive server does not respond on a new \
                                             connection either");
                    sleep(PROBE_BACKOFF).await;
                }
                Err(_) => {}
            }
        }
    }

    /// Waits until a ping gets no response. Returns the activity count at that point.
    async fn activity_at_next_missed_ping(&self, interval: PingInterval) -> u64 {
        let mut used = Instant::now();
        loop {
            let before = self.activity_count.load(Ordering::Relaxed);
            let (is_due, is_used) = {
                let mut state = self.lock();
                (
                    state.refresh_is_response_due(),
                    std::mem::take(&mut state.used_since_liveness_check),
                )
            };
            if is_used {
                used = Instant::now();
            }
            if is_due {
                sleep(PING_AFTER_SILENCE).await;
                if self.activity_count.load(Ordering::Relaxed) != before {
                    continue;
                }
            } else if timeout(interval.for_idle_time(used.elapsed()), self.response_due.notified())
                .await
                .is_ok()
            {
                continue;
            }
            let is_busy = self.lock().in_flight_bytes() >= BUSY_IN_FLIGHT_BYTES;
            let activity = self.activity_count.load(Ordering::Relaxed);
            let result = self.ping(if is_busy { BUSY_PING_TIMEOUT } else { PING_TIMEOUT }).await;
            // Something else may arrive first: a large response, for example.
            let is_silent = self.activity_count.load(Ordering::Relaxed) == activity;
            if result.is_err() && is_silent && !self.is_closed() {
                return activity;
            }
        }
    }

    /// Whether the server responds to a ping on a new connection to the same shard. The handshake
    /// is not enough: a server completes it even when it reads no more requests.
    pub(crate) async fn probe_new_connection(&self, options: &ConnectOptions) -> Result<()> {
        let other = PipelinedSocket::open_any_resolved_address(&self.address, options).await?;
        let _guard = other.close_on_drop();
        other.ping(PROBE_TIMEOUT).await
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn connections_that_are_not_used_are_pinged_less_often() {
        let interval = PingInterval::new(PingInterval::DEFAULT).unwrap();
        assert_eq!(interval.for_idle_time(Duration::from_secs(60)), PingInterval::DEFAULT);
        assert_eq!(interval.for_idle_time(PingInterval::IDLE_AFTER), PingInterval::MAX);
    }

    #[test]
    fn an_interval_out_of_range_is_rejected_with_the_range() {
        for invalid in [Duration::ZERO, Duration::from_secs(21)] {
            let error = PingInterval::new(invalid).unwrap_err().to_string();
            assert!(error.contains(&format!("{invalid:?}; 100ms to 20s are allowed")), "{error}");
        }
    }
}
