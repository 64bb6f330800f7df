//! Slows `enqueue` and concurrent sends down to the rate at which brokers acknowledge. Otherwise a loop fills the window
//! at once, and flushing its 64 MiB takes a minute at 10 Mbit/s.
//!
//! Invariants:
//! - admission only delays a message, and an enqueued one at most until all earlier ones have their results;
//! - during an outage the whole window is available, so one broker does not hold up the others;
//! - a waiting call holds nothing that others wait for.

use super::engine::ProducerEngine;
use super::state::ProducerState;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

/// Bytes that are admitted without any acknowledgement: 0.4 s at 10 Mbit/s. Each
/// acknowledged byte admits one more, so on a fast link the limit doubles with each round trip.
pub(super) const BACKLOG_BYTES_MIN: usize = 512 << 10;
/// Acknowledged bytes decay with this time constant, so the backlog drains in about this time.
/// Connections share a link, so each batch may take as long as the whole backlog. That must be less
/// than half of the default timeout, after which a batch is sent to another broker as well.
const DRAIN_TIME: Duration = Duration::from_millis(500);
/// A broker without progress for this long has an outage.
const OUTAGE_THRESHOLD: Duration = Duration::from_secs(2);
/// A waiting send looks again after this time: a cancelled call frees its bytes without waking it.
const RECHECK_INTERVAL: Duration = Duration::from_millis(100);

/// The measured throughput that limits the backlog of a producer.
#[derive(Default)]
pub(super) struct AdmissionControl {
    recently_acked_bytes: usize,
    latency_min: Option<Duration>,
    has_outage: bool,
    /// The last entry of the ledger when the first call began to wait.
    waiting_behind_sequence: Option<u64>,
    has_waiting_send: bool,
}

impl AdmissionControl {
    pub(super) fn record_ack(&mut self, bytes: u32, latency: Duration) {
        self.latency_min = Some(self.latency_min.map_or(latency, |min| min.min(latency)));
        let mut bytes = bytes as usize;
        // Batches that were sent together are acknowledged together, which looks like a high rate.
        if latency > self.drain_time() {
            bytes = (bytes as f64 * self.drain_time().div_duration_f64(latency)) as usize;
        }
        self.recently_acked_bytes = self.recently_acked_bytes.saturating_add(bytes);
    }

    /// A distant broker needs a backlog of one round trip.
    fn drain_time(&self) -> Duration {
        DRAIN_TIME.max(self.latency_min.unwrap_or_default())
    }

    fn decay(&mut self, elapsed: Duration) {
        let factor = (-elapsed.div_duration_f64(self.drain_time())).exp();
        self.recently_acked_bytes = (self.recently_acked_bytes as f64 * factor) as usize;
    }

    fn backlog_bytes_max(&self) -> usize {
        if self.has_outage {
            usize::MAX
        } else {
            self.recently_acked_bytes.saturating_add(BACKLOG_BYTES_MIN)
        }
    }
}

impl ProducerEngine {
    #[inline]
    pub(super) fn is_congested(&self) -> bool {
        self.window.bytes_in_use() > self.backlog_bytes_max.load(Ordering::Relaxed)
    }

    /// Waits until the backlog has shrunk. Then all waiting calls proceed, so none starves.
    pub(super) async fn wait_for_admission(&self) {
        let admitted = self.admitted.notified();
        {
            let state = &mut *self.lock();
            state.admission.waiting_behind_sequence.get_or_insert(state.ledger.last_sequence());
            self.end_linger(state);
            self.publish_limit_and_wake(state);
        }
        admitted.await;
    }

    /// Waits until the backlog has room, after the calls that began to wait earlier.
    pub(super) async fn wait_for_turn(&self) {
        let _turn = self.send_turn.lock().await;
        while self.is_congested() {
            let admitted = self.send_admitted.notified();
            {
                let state = &mut *self.lock();
                state.admission.has_waiting_send = true;
                self.end_linger(state);
            }
            let _ = tokio::time::timeout(RECHECK_INTERVAL, admitted).await;
        }
    }

    /// Publishes the limit, and wakes the waiting calls if they may proceed.
    pub(super) fn publish_limit_and_wake(&self, state: &mut ProducerState) {
        self.backlog_bytes_max.store(state.admission.backlog_bytes_max(), Ordering::Relaxed);
        if let Some(sequence) = state.admission.waiting_behind_sequence
            && (!self.is_congested() || state.ledger.is_settled_up_to(sequence))
        {
            state.admission.waiting_behind_sequence = None;
            self.admitted.notify_waiters();
        }
        if state.admission.has_waiting_send && !self.is_congested() {
            state.admission.has_waiting_send = false;
            self.send_admitted.notify_waiters();
        }
    }

    /// Called at intervals while the producer is busy. An idle one keeps the rate that it measured.
    pub(super) fn update_admission(
        &self,
        state: &mut ProducerState,
        interval: Duration,
        now: Instant,
    ) {
        let is_silent = |since: Instant| now - since >= OUTAGE_THRESHOLD;
        let mut lanes = state.active_lanes.iter().map(|lane| &state.lanes[*lane]);
        state.admission.has_outage = state.in_flight.values().any(|it| is_silent(it.waiting_since))
            || lanes.any(|it| {
                it.is_failing || !it.is_online() || it.connecting_since.is_some_and(is_silent)
            });
        state.admission.decay(interval);
        self.publish_limit_and_wake(state);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The backlog after some rounds, in each of which all of it is acknowledged at once.
    fn simulate_backlog_limit(round_trip: Duration, bytes_per_second: f64) -> usize {
        let mut admission = AdmissionControl::default();
        for _ in 0..20 {
            let bytes = admission.backlog_bytes_max().min(64 << 20);
            let latency = round_trip + Duration::from_secs_f64(bytes as f64 / bytes_per_second);
            admission.decay(latency);
            admission.record_ack(bytes as u32, latency);
        }
        admission.backlog_bytes_max()
    }

    #[test]
    fn a_slow_link_keeps_the_backlog_small_and_a_long_one_does_not() {
        assert!(simulate_backlog_limit(Duration::from_millis(100), 1.25e6) < 1_500_000);
        assert!(simulate_backlog_limit(Duration::from_secs(1), 125e6) > 32 << 20);
    }

    #[test]
    fn the_limit_follows_the_rate_of_acknowledgements() {
        let mut admission = AdmissionControl::default();
        assert_eq!(admission.backlog_bytes_max(), BACKLOG_BYTES_MIN);
        for bytes_per_step in [10_000_000, 10_000] {
            for _ in 0..2000 {
                admission.record_ack(bytes_per_step, Duration::ZERO);
                admission.decay(DRAIN_TIME / 100);
            }
            let steps =
                (admission.backlog_bytes_max() - BACKLOG_BYTES_MIN) / bytes_per_step as usize;
            assert!((95..=105).contains(&steps), "{steps}");
        }
    }
}
