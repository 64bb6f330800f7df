//! For how long a member may deliver from a queue, by its own clock.
//!
//! A broker gives a queue to another member when the owner has released it, and otherwise:
//! - one session timeout after its last response to a heartbeat;
//! - `reconnect_time` after the connection of the heartbeats closed;
//! - one session timeout after it revoked the queue. The timeout of the latest heartbeat applies,
//!   so a member keeps a revoked queue by asking for more, up to `max_session_timeout`.
//!
//! Invariant: a lease expires before each of these (promise: one-owner). Heartbeat responses have the
//! two settings.

use std::time::{Duration, Instant};

/// Brokers raise shorter session timeouts to this.
const SESSION_TIMEOUT_MIN: Duration = Duration::from_secs(1);
/// The default of a broker's `max_session_timeout`.
pub(super) const SESSION_TIMEOUT_MAX: Duration = Duration::from_secs(300);
/// The default of a broker's `reconnect_time`.
const RECONNECT_TIME: Duration = Duration::from_secs(2);
/// Longest time for which a broker holds a heartbeat if nothing changes.
const HEARTBEAT_INTERVAL_MAX: Duration = Duration::from_secs(3);

/// A member's right to deliver from one queue.
#[derive(Debug, Clone, Copy)]
pub(super) struct QueueLease {
    /// The broker had not revoked the queue at this time.
    pub(super) confirmed_at: Instant,
    pub(super) expires_at: Instant,
}

/// A session timeout that brokers accept, with a broker's limits.
#[derive(Debug, Clone, Copy)]
pub(super) struct SessionTimeout {
    requested: Duration,
    broker_max: Duration,
    reconnect_time: Duration,
}

impl QueueLease {
    pub(super) fn is_valid(&self, now: Instant) -> bool {
        now < self.expires_at
    }
}

impl SessionTimeout {
    pub(super) const DEFAULT: SessionTimeout = SessionTimeout {
        requested: Duration::from_secs(10),
        broker_max: SESSION_TIMEOUT_MAX,
        reconnect_time: RECONNECT_TIME,
    };

    pub(super) fn new(timeout: Duration) -> SessionTimeout {
        let requested = timeout.clamp(SESSION_TIMEOUT_MIN, Duration::from_millis(u32::MAX.into()));
        SessionTimeout { requested, ..SessionTimeout::DEFAULT }
    }

    /// The same timeout at a broker that has reported these settings. Higher ones than the defaults
    /// do not count, because the next master may not have them.
    pub(super) fn at_broker(
        self,
        max_ms: Option<u64>,
        reconnect_ms: Option<u64>,
    ) -> SessionTimeout {
        let reported = |ms: Option<u64>| ms.map_or(Duration::MAX, Duration::from_millis);
        SessionTimeout {
            broker_max: reported(max_ms).clamp(SESSION_TIMEOUT_MIN, SESSION_TIMEOUT_MAX),
            reconnect_time: reported(reconnect_ms).min(RECONNECT_TIME),
            ..self
        }
    }

    fn granted(self) -> Duration {
        self.requested.min(self.broker_max)
    }

    pub(super) fn heartbeat_interval(self) -> Duration {
        (self.granted() / 3).min(HEARTBEAT_INTERVAL_MAX)
    }

    /// What is left of a lease when its connection closes.
    pub(super) fn reconnect_grace(self) -> Duration {
        self.reconnect_time * 3 / 4
    }

    /// The timeout to ask for, to keep a queue that was revoked at most `revoked_for` ago.
    pub(super) fn timeout_to_request_ms(self, revoked_for: Option<Duration>) -> u32 {
        let extra = revoked_for.map_or(Duration::ZERO, |time| time + self.heartbeat_interval());
        u32::try_from((self.requested + extra).as_millis()).unwrap_or(u32::MAX)
    }

    /// The lease of a queue that a broker confirmed at this time or later.
    pub(super) fn lease(self, confirmed_at: Instant) -> QueueLease {
        let length = self.granted() - self.margin();
        QueueLease { confirmed_at, expires_at: confirmed_at + length }
    }

    /// The lease of a revoked queue, after a heartbeat that asked to keep it and granted `session`.
    pub(super) fn prolong_revoked_lease(
        self,
        revoked: QueueLease,
        session: QueueLease,
    ) -> QueueLease {
        let last = revoked.confirmed_at + self.broker_max - self.margin();
        QueueLease { expires_at: session.expires_at.min(last), ..revoked }
    }

    /// Time to cancel a call before the next owner starts.
    fn margin(self) -> Duration {
        self.granted() / 10
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_lease_shrinks_with_the_settings_of_its_broker() {
        let start = Instant::now();
        let timeout = SessionTimeout::DEFAULT.at_broker(Some(3_000), Some(400));
        assert!(!timeout.lease(start).is_valid(start + Duration::from_secs(3)));
        assert!(timeout.lease(start).is_valid(start + 2 * timeout.heartbeat_interval()));
        assert!(timeout.reconnect_grace() < Duration::from_millis(400));
    }

    #[test]
    fn a_lease_outlasts_two_heartbeats_and_expires_before_the_broker_reassigns() {
        let start = Instant::now();
        for seconds in [0, 1, 10, 300, u64::MAX] {
            let timeout = SessionTimeout::new(Duration::from_secs(seconds));
            let granted = |revoked_for| {
                let requested =
                    Duration::from_millis(timeout.timeout_to_request_ms(revoked_for).into());
                start + requested.min(SESSION_TIMEOUT_MAX)
            };
            let lease = timeout.lease(start);
            assert!(lease.is_valid(start + 2 * timeout.heartbeat_interval()));
            assert!(!lease.is_valid(granted(None)));
            for sent in [0, 20, 299, 400].map(Duration::from_secs) {
                let session = timeout.lease(start + sent + timeout.heartbeat_interval());
                assert!(
                    !timeout.prolong_revoked_lease(lease, session).is_valid(granted(Some(sent)))
                );
            }
        }
    }
}
