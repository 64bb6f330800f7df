//! Slows `enqueue` down to the rate at which brokers acknowledge. Otherwise a loop fills the window
//! at once, and flushing its 64 MiB takes a minute at 10 Mbit/s.
//!
//! Invariants:
//! - admission only delays a message, and at most until all earlier ones have their results;
//! - during an outage the whole window is available, so one broker does not hold up the others;
//! - a waiting call holds nothing that others wait for.

use super::engine::Engine;
use super::state::State;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Bytes that are admitted without any acknowledgement: less than a second at 10 Mbit/s. Each
/// acknowledged byte admits one more, so on a fast link the limit doubles with each round trip.
pub(super) const BACKLOG_BYTES_MIN: usize = 1 << 20;
/// Acknowledged bytes decay with this time constant, so the backlog drains in about this time.
const DRAIN_TIME: Duration = Duration::from_secs(1);
/// A broker without progress for this long has an outage.
const OUTAGE: Duration = Duration::from_secs(2);

/// See the module.
#[derive(Default)]
pub(super) struct Admission {
    recent_bytes: usize,
    has_outage: bool,
    /// The last entry of the ledger when the first call began to wait.
    waiting_behind: Option<u64>,
}

impl Admission {
    pub(super) fn acknowledged(&mut self, bytes: u32) {
        self.recent_bytes = self.recent_bytes.saturating_add(bytes as usize);
    }

    fn decay(&mut self, elapsed: Duration) {
        self.recent_bytes =
            (self.recent_bytes as f64 * (-elapsed.div_duration_f64(DRAIN_TIME)).exp()) as usize;
    }

    fn backlog_bytes_max(&self) -> usize {
        if self.has_outage {
            usize::MAX
        } else {
            self.recent_bytes.saturating_add(BACKLOG_BYTES_MIN)
        }
    }
}

impl Engine {
    #[inline]
    pub(super) fn is_congested(&self) -> bool {
        self.window.bytes_in_use() > self.backlog_bytes_max.load(Ordering::Relaxed)
    }

    /// Waits until the backlog has shrunk. Then all waiting calls proceed, so none starves.
    pub(super) async fn wait_for_admission(&self) {
        let admitted = self.admitted.notified();
        {
            let state = &mut *self.lock();
            state.admission.waiting_behind.get_or_insert(state.ledger.last());
            self.end_linger(state);
            self.admit(state);
        }
        admitted.await;
    }

    /// Publishes the limit, and wakes the waiting calls if they may proceed.
    pub(super) fn admit(&self, state: &mut State) {
        self.backlog_bytes_max.store(state.admission.backlog_bytes_max(), Ordering::Relaxed);
        if let Some(sequence) = state.admission.waiting_behind
            && (!self.is_congested() || state.ledger.is_settled_up_to(sequence))
        {
            state.admission.waiting_behind = None;
            self.admitted.notify_waiters();
        }
    }

    /// Called at intervals while the producer is busy. An idle one keeps the rate that it measured.
    pub(super) fn update_admission(&self, state: &mut State, interval: Duration, now: Instant) {
        let is_silent = |since: Instant| now - since >= OUTAGE;
        let mut lanes = state.watched.iter().map(|lane| &state.lanes[*lane]);
        state.admission.has_outage = state.in_flight.values().any(|it| is_silent(it.waiting_since))
            || lanes
                .any(|it| it.is_failing || !it.is_here() || it.connecting.is_some_and(is_silent));
        state.admission.decay(interval);
        self.admit(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_follows_the_rate_of_acknowledgements() {
        let mut admission = Admission::default();
        assert_eq!(admission.backlog_bytes_max(), BACKLOG_BYTES_MIN);
        for bytes_per_step in [10_000_000, 10_000] {
            for _ in 0..2000 {
                admission.acknowledged(bytes_per_step);
                admission.decay(DRAIN_TIME / 100);
            }
            let steps =
                (admission.backlog_bytes_max() - BACKLOG_BYTES_MIN) / bytes_per_step as usize;
            assert!((95..=105).contains(&steps), "{steps}");
        }
    }
}
