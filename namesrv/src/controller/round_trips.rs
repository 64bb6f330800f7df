//! How long this name server needs to reach a majority, by its probes of the others.
//!
//! The controller's timeouts follow this time. A busy machine lengthens it as a slow network does.
//!
//! Invariant: neither a slow or offline minority nor one slow probe among quick ones lengthens it,
//! so on a quick network a dead leader is replaced as soon as `election_timeout` says.

use super::types::NodeId;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

/// The number of probes of each name server that are remembered.
const RECENT_PROBES: usize = 8;
/// Heartbeats and votes take a round trip each, and the shortest wait is half of the timeout.
const ROUND_TRIPS_PER_TIMEOUT: u32 = 4;

/// The recent probes of each other name server; empty: its last one failed.
#[derive(Debug, Default)]
pub(super) struct RoundTrips(BTreeMap<NodeId, VecDeque<Duration>>);

impl RoundTrips {
    /// Records how long a probe took; `None`: it failed.
    pub(super) fn record(&mut self, id: NodeId, took: Option<Duration>) {
        let recent = self.0.entry(id).or_default();
        let Some(took) = took else {
            recent.clear();
            return;
        };
        recent.push_front(took);
        recent.truncate(RECENT_PROBES);
    }

    /// Forgets all name servers but these, and counts those without a probe as offline.
    pub(super) fn set_peers(&mut self, ids: impl Iterator<Item = NodeId>) {
        self.0 = ids.map(|id| (id, self.0.remove(&id).unwrap_or_default())).collect();
    }

    /// Returns the round trip to the slowest of the quickest majority; zero if none responds.
    pub(super) fn to_majority(&self) -> Duration {
        let second_slowest = |recent: &VecDeque<Duration>| {
            let mut times = Vec::from(recent.clone());
            times.sort_unstable();
            times.get(times.len().saturating_sub(2)).copied()
        };
        let mut times: Vec<Duration> = self.0.values().filter_map(second_slowest).collect();
        times.sort_unstable();
        // This name server is a part of the majority.
        times.into_iter().take(self.0.len().div_ceil(2)).max().unwrap_or_default()
    }

    /// Returns the timeout that an election needs with these round trips.
    pub(super) fn needed_timeout(&self) -> Duration {
        self.to_majority() * ROUND_TRIPS_PER_TIMEOUT
    }
}

#[cfg(test)]
mod tests {
    use super::super::health::ControllerHealth;
    use super::*;

    /// Returns the adapted default timeout after these probes of each name server; 0: one failed.
    fn timeout_ms(probes_ms: &[&[u64]]) -> u128 {
        let mut health = ControllerHealth::new(Duration::from_millis(600), Duration::ZERO, None);
        let round_trips = &mut health.round_trips;
        for (id, times_ms) in (2..).zip(probes_ms) {
            for ms in *times_ms {
                round_trips.record(id, (*ms > 0).then(|| Duration::from_millis(*ms)));
            }
        }
        round_trips.set_peers((2..).take(probes_ms.len()));
        health.adapted_election_timeout().as_millis()
    }

    #[test]
    fn a_slow_majority_lengthens_the_timeout() {
        assert_eq!(timeout_ms(&[&[1, 500, 1, 700, 1], &[2_000]]), 2_000);
        assert_eq!(timeout_ms(&[&[1, 0], &[1_000]]), 4_000);
        assert_eq!(timeout_ms(&[&[1], &[300], &[400], &[]]), 1_200);
        assert_eq!(timeout_ms(&[&[60_000], &[60_000]]), 9_600);
    }

    #[test]
    fn a_slow_minority_a_stall_or_a_slow_past_does_not_lengthen_the_timeout() {
        assert_eq!(timeout_ms(&[&[1], &[3_000]]), 600);
        assert_eq!(timeout_ms(&[&[1, 3_000, 1], &[0]]), 600);
        assert_eq!(timeout_ms(&[&[3_000, 3_000, 1, 1, 1, 1, 1, 1, 1], &[0]]), 600);
        assert_eq!(timeout_ms(&[&[3_000, 0], &[0]]), 600);
    }
}
