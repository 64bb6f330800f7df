//! Chooses the connection for a consumer's fetches from one shard.
//!
//! All idle shards of a broker share one connection, and the broker passes their requests on to them.
//! A busy shard gets its own, which saves the broker a copy and a wake-up for each response.
//!
//! Invariants:
//! - responses on the shared connection are short, and never sent from a file. So neither a backlog
//!   nor a disk that hangs holds up the other shards;
//! - a shard that cannot use one of the two connections tries the other.

use crate::error::Error;
use crate::pool::{ConnectionClaim, ConnectionKey, ConnectionPool, ConnectionPurpose};
use ringmq_schema::error::Status;
use ringmq_schema::frame::ANY_SHARD;
use std::sync::Arc;
use std::time::{Duration, Instant};

/// With fewer shards, a shared connection saves none as soon as one shard is busy.
pub(super) const SHARING_SHARDS_MIN: u16 = 3;
/// Size limit of a fetch response.
const FETCH_BYTES: u32 = 1 << 20;
/// The same on the shared connection.
const SHARED_FETCH_BYTES: u32 = 64 << 10;
/// A shard is busy if it delivers this many responses, or this many bytes, within [`WINDOW`].
const BUSY_RESPONSES: u32 = 5;
const BUSY_BYTES: usize = SHARED_FETCH_BYTES as usize / 2;
const WINDOW: Duration = Duration::from_secs(1);
/// A shard keeps its own connection for this long after it was last busy.
const BUSY_FOR: Duration = Duration::from_secs(30);
/// A broker closes a connection with too many unsent bytes, as when all shards have a huge message.
/// A single loss is more likely a restart, after which idle shards should not connect one by one.
const SHARED_LOSSES_MAX: u32 = 2;

/// The connection of one fetch.
#[derive(Clone)]
pub(super) enum FetchPath {
    /// The shard's connection to a broker with few shards.
    Direct,
    /// The connection for all idle shards.
    Shared,
    /// The connection of a busy shard, which stays open as long as somebody has its claim.
    Busy(Arc<ConnectionClaim>),
}

impl FetchPath {
    pub(super) fn is_shared(&self) -> bool {
        matches!(self, FetchPath::Shared)
    }

    pub(super) fn response_bytes_max(&self) -> u32 {
        if self.is_shared() { SHARED_FETCH_BYTES } else { FETCH_BYTES }
    }

    pub(super) fn master_key(&self, broker: &Arc<str>, shard: u16) -> ConnectionKey {
        match self {
            FetchPath::Direct => ConnectionKey::broker(broker, shard, ConnectionPurpose::Fetch),
            FetchPath::Shared => ConnectionKey::broker(broker, ANY_SHARD, ConnectionPurpose::Fetch),
            FetchPath::Busy(claim) => claim.key().clone(),
        }
    }

    pub(super) fn slave_key(&self, broker: &Arc<str>, slave: u32, shard: u16) -> ConnectionKey {
        ConnectionKey::slave(broker, slave, if self.is_shared() { ANY_SHARD } else { shard })
    }
}

/// What a consumer has recently received from a shard.
#[derive(Debug)]
pub(super) struct ShardTraffic {
    window_start: Instant,
    responses: u32,
    bytes: usize,
    /// Fetches in a row that were lost with the shared connection.
    shared_losses: u32,
    busy_until: Option<Instant>,
}

impl ShardTraffic {
    pub(super) fn new(now: Instant) -> ShardTraffic {
        ShardTraffic {
            window_start: now,
            responses: 0,
            bytes: 0,
            shared_losses: 0,
            busy_until: None,
        }
    }

    fn is_busy(&self, now: Instant) -> bool {
        self.busy_until.is_some_and(|until| now < until)
    }

    /// Returns the path of the next fetch from a broker with many shards.
    pub(super) fn next_path(
        &self,
        last: FetchPath,
        pool: &ConnectionPool,
        broker: &Arc<str>,
        shard: u16,
    ) -> FetchPath {
        match last {
            _ if !self.is_busy(Instant::now()) => FetchPath::Shared,
            FetchPath::Busy(_) => last,
            _ => FetchPath::Busy(Arc::new(pool.claim_busy_fetch_connection(broker, shard))),
        }
    }

    pub(super) fn count_response(&mut self, record_bytes: usize, now: Instant) {
        self.shared_losses = 0;
        if record_bytes == 0 {
            return;
        }
        if now.duration_since(self.window_start) >= WINDOW {
            (self.window_start, self.responses, self.bytes) = (now, 0, 0);
        }
        self.responses += 1;
        self.bytes = self.bytes.saturating_add(record_bytes);
        if self.responses >= BUSY_RESPONSES || self.bytes >= BUSY_BYTES {
            self.busy_until = Some(now + BUSY_FOR);
        }
    }

    /// Counts a fetch that was sent on the shared connection, and failed.
    pub(super) fn count_shared_failure(&mut self, error: &Error, now: Instant) {
        self.shared_losses += u32::from(error.status().is_none());
        if self.shared_losses >= SHARED_LOSSES_MAX
            || error.status() == Some(Status::TooManyInFlight)
        {
            (self.shared_losses, self.busy_until) = (0, Some(now + BUSY_FOR));
        }
    }

    /// The broker is offline, or accepts no more connections.
    pub(super) fn count_failure_to_connect(&mut self) {
        self.busy_until = None;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_backlog_or_many_responses_make_a_shard_busy_and_a_trickle_does_not() {
        let start = Instant::now();
        let is_busy_after = |responses: u32, bytes: usize, interval: Duration| {
            let mut traffic = ShardTraffic::new(start);
            (0..responses).for_each(|it| traffic.count_response(bytes, start + it * interval));
            let last = start + (responses - 1) * interval;
            assert!(!traffic.is_busy(last + BUSY_FOR));
            traffic.is_busy(last)
        };
        assert!(is_busy_after(1, BUSY_BYTES, WINDOW));
        assert!(is_busy_after(BUSY_RESPONSES, 100, WINDOW / 10));
        assert!(!is_busy_after(1000, 1000, WINDOW / 2));
        assert!(!is_busy_after(1000, 0, Duration::ZERO));
    }

    #[test]
    fn a_shard_leaves_a_connection_that_does_not_serve_it() {
        let now = Instant::now();
        let lost = Error::closed("fetch");
        let mut traffic = ShardTraffic::new(now);
        traffic.count_shared_failure(&lost, now);
        traffic.count_response(0, now);
        traffic.count_shared_failure(&lost, now);
        traffic.count_shared_failure(&Error::from_status("fetch", Status::NotReady), now);
        assert!(!traffic.is_busy(now));
        traffic.count_shared_failure(&lost, now);
        assert!(traffic.is_busy(now));
        traffic.count_failure_to_connect();
        assert!(!traffic.is_busy(now));
        traffic.count_shared_failure(&Error::from_status("fetch", Status::TooManyInFlight), now);
        assert!(traffic.is_busy(now));
    }
}
