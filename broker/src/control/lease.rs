//! Whether this broker has missed no deploy of a filter function.
//!
//! A deploy goes to every broker that a name server lists. So the lease is granted when the broker has
//! taken over what the others have (`exchange`), and lasts while a name server keeps responding.
//!
//! Invariant: a name server only extends a lease that is valid. After a start, a pause, a partition or the
//! loss of the last name server, the other brokers must be asked again.

use super::shared::lock;
use std::sync::Mutex;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// Half of the time after which a name server drops a silent broker by default.
const TERM: Duration = Duration::from_secs(5);
/// Name servers respond to a heartbeat each second.
const SILENT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
struct Times {
    until: Option<Instant>,
    heard: Option<Instant>,
    is_endless: bool,
}

impl Times {
    fn is_valid(&self, now: Instant) -> bool {
        self.is_endless || self.until.is_some_and(|until| now < until)
    }

    fn hear(&mut self, now: Instant) {
        self.heard = Some(now);
        if self.is_valid(now) {
            self.until = Some(now + TERM);
        }
    }
}

/// Shared by the links, the exchange and the executors.
#[derive(Debug, Default)]
pub(crate) struct Lease {
    times: Mutex<Times>,
    /// A name server has begun or ceased to list the broker, so a deploy may not know of it.
    pub(super) doubted: Notify,
    /// The operator lets functions be called without the lease.
    pub(crate) is_waived: AtomicBool,
}

impl Lease {
    pub(crate) fn is_valid(&self) -> bool {
        lock(&self.times).is_valid(Instant::now())
    }

    /// The broker has every deploy from before this time.
    pub(super) fn grant(&self, asked: Instant) {
        let mut times = lock(&self.times);
        times.until = times.until.max(Some(asked + TERM));
    }

    /// No name server lists the broker any more.
    pub(super) fn revoke(&self) {
        let mut times = lock(&self.times);
        (times.until, times.heard) = (None, None);
        self.doubted.notify_one();
    }

    /// For a broker that never has peers.
    pub(super) fn grant_for_ever(&self) {
        lock(&self.times).is_endless = true;
    }

    /// A name server has responded.
    pub(super) fn hear(&self) {
        lock(&self.times).hear(Instant::now());
    }

    /// Whether a name server has responded lately.
    pub(super) fn is_heard(&self) -> bool {
        lock(&self.times).heard.is_some_and(|heard| heard.elapsed() < SILENT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_server_extends_a_lease_and_does_not_revive_it() {
        let start = Instant::now();
        let mut times = Times::default();
        times.hear(start);
        assert!(!times.is_valid(start));
        times.until = Some(start + TERM);
        times.hear(start + TERM / 2);
        assert!(times.is_valid(start + TERM));
        times.hear(start + 2 * TERM);
        assert!(!times.is_valid(start + 2 * TERM));
    }
}
