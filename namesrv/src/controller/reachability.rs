//! Whether the other name servers and the replicas can reach this name server.
//!
//! A leader whose own connections work stays in office, even if nobody can call it. It then gets no
//! heartbeats and no forwarded commands. The responses to its probes tell it so, and it *resigns*:
//! it stops its own heartbeats, so that the others elect another leader.
//!
//! Invariant: an isolated name server only delays its part. If nobody takes over, it leads again.

use super::peers::NodeStatus;
use super::types::NodeId;
use ringmq_rules::liveness::BROKER_RECONNECT_MS;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// A name server acts after this many rounds of probes. The first may show an outdated view.
const ISOLATION_ROUNDS: u64 = 3;
/// A fault is reported after this many rounds, which outlast the reconnects after a restart.
const WARNING_ROUNDS: u64 = 8;
/// A leader resigns for this many rounds, which outlast the others' longest backoff. If it is
/// still the leader then, it leads for as many.
const RESIGNATION_ROUNDS: u64 = 24;
/// An older heartbeat does not show that its replica still runs, however long `replica_silence` is.
const HEARTBEAT_AGE_MAX: Duration = Duration::from_millis(600);

/// By name server: the round-trip time and the response, or why it is unreachable.
pub(super) type ProbeResults = BTreeMap<NodeId, Result<(Duration, NodeStatus), String>>;

/// Who reaches this name server, and whom it reaches. No I/O; the time is a parameter.
#[derive(Debug)]
pub(super) struct Reachability {
    replica_silence: Duration,
    heartbeat_at: Option<Instant>,
    /// A replica that has to register sends no heartbeats yet. The start counts as a registration.
    registration_at: Instant,
    /// The name servers whose last probe failed.
    pub(super) unreached: BTreeSet<NodeId>,
    /// For how many rounds another name server would have been the better leader.
    isolated_rounds: u64,
    /// Who does not reach this name server, and for how many rounds somebody has not.
    fault: Option<(String, u64)>,
}

impl Reachability {
    pub(super) fn new(replica_silence: Duration, now: Instant) -> Reachability {
        Reachability {
            replica_silence,
            heartbeat_at: None,
            registration_at: now,
            unreached: BTreeSet::new(),
            isolated_rounds: 0,
            fault: None,
        }
    }

    pub(super) fn record_heartbeat(&mut self, now: Instant) {
        self.heartbeat_at = Some(now);
    }

    pub(super) fn record_registration(&mut self, now: Instant) {
        self.registration_at = now;
    }

    /// Whether any replica sends its heartbeats to this name server.
    pub(super) fn hears_replicas(&self, now: Instant) -> bool {
        self.heartbeat_at.is_some_and(|at| now - at < HEARTBEAT_AGE_MAX)
    }

    /// Records the last probes of all other name servers, as seen by name server `me`.
    pub(super) fn record_round(&mut self, me: NodeId, probed: &ProbeResults, now: Instant) {
        self.unreached = probed.iter().filter(|(_, it)| it.is_err()).map(|(id, _)| *id).collect();
        let reached = || probed.iter().filter_map(|(id, it)| Some((*id, &it.as_ref().ok()?.1)));
        let failed_callers: Vec<String> = reached()
            .filter(|(_, status)| status.unreached.contains(&me))
            .map(|(id, _)| id.to_string())
            .collect();
        let misses_replicas = self.heartbeat_at.is_none_or(|at| now - at >= self.replica_silence)
            && now - self.registration_at > Duration::from_millis(BROKER_RECONNECT_MS)
            && reached().any(|(_, status)| status.hears_replicas);
        // Those that cannot call it need a majority without its vote.
        let is_isolated = misses_replicas || 2 * failed_callers.len() > probed.len() + 1;
        self.isolated_rounds = if is_isolated { self.isolated_rounds + 1 } else { 0 };
        let text = if failed_callers.is_empty() {
            let text = "it gets no heartbeats from brokers, although another name server does";
            misses_replicas.then(|| text.to_owned())
        } else {
            let callers = failed_callers.join(" and ");
            Some(format!("it cannot be reached by name server {callers}, which it reaches itself"))
        };
        let rounds = self.fault.as_ref().map_or(0, |(_, rounds)| *rounds);
        self.fault = text.map(|text| (text, rounds + 1));
    }

    /// Whether another name server would be the better leader.
    pub(super) fn is_isolated(&self) -> bool {
        self.isolated_rounds >= ISOLATION_ROUNDS
    }

    /// Whether this name server, as the leader, must send neither heartbeats nor new entries.
    pub(super) fn is_resigning(&self) -> bool {
        let rounds = self.isolated_rounds.checked_sub(ISOLATION_ROUNDS);
        rounds.is_some_and(|rounds| (rounds / RESIGNATION_ROUNDS).is_multiple_of(2))
    }

    /// Who has not reached this name server for a while.
    pub(super) fn warning(&self) -> Option<String> {
        let (text, rounds) = self.fault.as_ref()?;
        (*rounds >= WARNING_ROUNDS).then(|| text.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SILENCE: Duration = Duration::from_millis(600);
    const LATER: Duration = Duration::from_secs(60);

    fn peer(unreached: &[NodeId], hears_replicas: bool) -> Result<(Duration, NodeStatus), String> {
        let unreached = unreached.iter().copied().collect();
        Ok((Duration::ZERO, NodeStatus { unreached, hears_replicas, ..NodeStatus::default() }))
    }

    fn repeat(reach: &mut Reachability, probed: &ProbeResults, now: Instant, rounds: u64) {
        (0..rounds).for_each(|_| reach.record_round(1, probed, now));
    }

    #[test]
    fn a_leader_that_nobody_can_call_resigns_and_resumes_if_nobody_takes_over() {
        let now = Instant::now();
        let mut reach = Reachability::new(SILENCE, now);
        let probed = ProbeResults::from([(2, peer(&[1], false)), (3, peer(&[1], false))]);
        repeat(&mut reach, &probed, now, ISOLATION_ROUNDS - 1);
        assert!(!reach.is_isolated() && !reach.is_resigning());
        repeat(&mut reach, &probed, now, 1);
        assert!(reach.is_resigning() && reach.warning().is_none());
        repeat(&mut reach, &probed, now, RESIGNATION_ROUNDS);
        assert!(reach.is_isolated() && !reach.is_resigning());
        assert!(reach.warning().unwrap().contains("by name server 2 and 3"));
        repeat(&mut reach, &probed, now, RESIGNATION_ROUNDS);
        assert!(reach.is_resigning());
        repeat(&mut reach, &ProbeResults::from([(2, peer(&[], false))]), now, 1);
        assert!(!reach.is_isolated() && reach.warning().is_none());
    }

    #[test]
    fn a_leader_stays_if_those_that_cannot_call_it_are_no_majority() {
        let now = Instant::now();
        let mut reach = Reachability::new(SILENCE, now);
        let probed = ProbeResults::from([(2, peer(&[1, 3], false)), (3, Err("down".to_owned()))]);
        repeat(&mut reach, &probed, now, WARNING_ROUNDS);
        assert!(!reach.is_isolated());
        assert!(reach.warning().unwrap().contains("by name server 2,"));
        assert_eq!(reach.unreached, BTreeSet::from([3]));
    }

    #[test]
    fn a_leader_misses_replicas_only_if_another_hears_them_and_none_is_connecting() {
        let start = Instant::now();
        let mut reach = Reachability::new(SILENCE, start);
        let heard = ProbeResults::from([(2, peer(&[], true)), (3, peer(&[], false))]);
        let unheard = ProbeResults::from([(2, peer(&[], false)), (3, peer(&[], false))]);
        let is_isolated = |reach: &mut Reachability, probed: &ProbeResults, now| {
            repeat(reach, probed, now, WARNING_ROUNDS);
            reach.is_isolated()
        };
        assert!(!is_isolated(&mut reach, &heard, start));
        assert!(!is_isolated(&mut reach, &unheard, start + LATER));
        assert!(is_isolated(&mut reach, &heard, start + LATER));
        assert!(reach.warning().unwrap().contains("no heartbeats"));
        reach.record_heartbeat(start + LATER);
        assert!(!is_isolated(&mut reach, &heard, start + LATER));
        reach.record_registration(start + 2 * LATER);
        assert!(!is_isolated(&mut reach, &heard, start + 2 * LATER));
    }
}
