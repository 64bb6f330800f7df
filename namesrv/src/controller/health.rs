//! Whether the controller can commit, and if not, why.
//!
//! Having a leader is not enough: entries must be applied too. Each name server also probes the
//! others continuously. That shows which of them it cannot reach, and keeps a connection ready for
//! the next vote.

use super::copied_directory::CopiedDirectory;
use super::disk_probe::DiskLatency;
use super::node::Controller;
use super::peers::{AddressedPeerRequest, NodeStatus, PeerRequest};
use super::reachability::{ProbeResults, Reachability};
use super::round_trips::RoundTrips;
use super::types::NodeId;
use openraft::async_runtime::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// Number of probes of each peer per `election_timeout`.
const PROBES_PER_TIMEOUT: u32 = 2;
/// No progress for this many times `election_timeout` is reported. An election takes up to two.
const STALL_TIMEOUTS: u32 = 4;
/// A slow disk or network lengthens `election_timeout` to at most this many times its value.
pub(super) const TIMEOUT_FACTOR_MAX: u32 = 16;

/// Commands that failed are forgotten after this time. A broker that repeats one fails sooner.
const FAILURE_TTL: Duration = Duration::from_secs(3);

/// A streak of commands that reached no majority while the table did not change.
#[derive(Debug, Clone, Copy)]
struct CommitFailureStreak {
    table_change_number: u64,
    first: Instant,
    last: Instant,
}

/// The faults that keep a name server from participating in the controller.
#[derive(Debug)]
pub(super) struct ControllerHealth {
    /// The Raft library has stopped, after this error.
    pub(super) raft_stop_error: Option<String>,
    /// Why the name server is not in the quorum yet.
    pub(super) join_error: Option<String>,
    /// The data directory is a copy that has not caught up yet.
    pub(super) copy: Option<CopiedDirectory>,
    pub(super) disk: DiskLatency,
    pub(super) round_trips: RoundTrips,
    pub(super) reachability: Reachability,
    /// Why nothing is committed.
    commit_stall_reason: Option<String>,
    failures: Option<CommitFailureStreak>,
    checked_at: Instant,
    election_timeout: Duration,
}

impl ControllerHealth {
    pub(super) fn new(
        election_timeout: Duration,
        replica_silence: Duration,
        copy: Option<CopiedDirectory>,
    ) -> ControllerHealth {
        let checked_at = Instant::now();
        ControllerHealth {
            raft_stop_error: None,
            join_error: None,
            copy,
            disk: DiskLatency::default(),
            round_trips: RoundTrips::default(),
            reachability: Reachability::new(replica_silence, checked_at),
            commit_stall_reason: None,
            failures: None,
            checked_at,
            election_timeout,
        }
    }

    /// Returns `election_timeout`, or more while the disk or the network is too slow for it.
    pub(super) fn adapted_election_timeout(&self) -> Duration {
        let needed = self.disk.needed_timeout().max(self.round_trips.needed_timeout());
        needed.clamp(self.election_timeout, self.election_timeout * TIMEOUT_FACTOR_MAX)
    }

    pub(super) fn fault(&self) -> Option<String> {
        let stall_timeout = self.adapted_election_timeout() * STALL_TIMEOUTS;
        let blocked = (self.checked_at.elapsed() > stall_timeout).then(|| {
            format!("its controller has been blocked for over {stall_timeout:.1?}: check its disk")
        });
        self.raft_stop_error
            .clone()
            .or(blocked)
            .or_else(|| self.copy.as_ref().map(CopiedDirectory::fault))
            .or_else(|| self.join_error.clone().or(self.commit_stall_reason.clone()))
    }

    pub(super) fn warning(&self) -> Option<String> {
        let all = [self.disk.warning(self.election_timeout), self.reachability.warning()];
        all.into_iter().flatten().reduce(|all, next| format!("{all}; {next}"))
    }
}

impl Controller {
    /// Keeps [`Controller::fault`] up to date.
    pub(super) async fn watch_health(self: Arc<Controller>) {
        let mut probes = JoinSet::new();
        let mut in_flight = BTreeSet::new();
        let mut probed = ProbeResults::new();
        let mut progressed = Instant::now();
        let mut known = None;
        loop {
            while let Some(Ok((id, result))) = probes.try_join_next() {
                in_flight.remove(&id);
                probed.insert(id, result);
                let took = probed[&id].as_ref().ok().map(|(took, _)| *took);
                self.health().round_trips.record(id, took);
            }
            let others = self.peer_addresses_and_disk_ids();
            probed.retain(|id, _| others.contains_key(id));
            self.health().round_trips.set_peers(others.keys().copied());
            self.resign_if_isolated(&probed);
            self.peers()
                .retain_links(others.values().map(|(address, _)| address.as_str()).collect());
            for (id, (address, disk)) in others.into_iter().filter(|(id, _)| in_flight.insert(*id))
            {
                let peers = self.peers().clone();
                probes.spawn(async move {
                    let call = AddressedPeerRequest {
                        to: disk.map(|disk| (id, disk)),
                        ask: PeerRequest::Who,
                    };
                    let started = Instant::now();
                    let response = peers.call::<NodeStatus>(&address, &call).await;
                    let response = response.map(|status| (started.elapsed(), status));
                    (id, response.map_err(|error| error.to_string()))
                });
            }
            let (applied, last) = {
                let metrics = self.raft().metrics();
                let metrics = metrics.borrow_watched();
                (metrics.last_applied.map(|id| id.index), metrics.last_log_index)
            };
            let is_idle = self.leader().is_some() && applied >= last;
            if is_idle || applied != known || !self.voters().contains_key(&self.node_id()) {
                (progressed, known) = (Instant::now(), applied);
            }
            let stall = self.adapted_election_timeout() * STALL_TIMEOUTS;
            // Leaders that replace each other commit their empty entries, and perhaps nothing else.
            let fails = self.recent_failures().is_some_and(|all| all.last - all.first > stall);
            self.set_stalled(
                (fails || progressed.elapsed() > stall).then(|| self.stall_reason(&probed)),
            );
            sleep(self.election_timeout() / PROBES_PER_TIMEOUT).await;
        }
    }

    fn resign_if_isolated(&self, probed: &ProbeResults) {
        let reachability = &mut self.health().reachability;
        let was_isolated = reachability.is_isolated();
        reachability.record_round(self.node_id(), probed, Instant::now());
        if reachability.is_isolated() && !was_isolated {
            tracing::warn!(
                "brokers or the other name servers cannot reach this one, so another is to lead"
            );
        }
        self.raft().runtime_config().heartbeat(!reachability.is_resigning());
    }

    /// Records that a command reached no majority.
    pub(super) fn record_commit_failure(&self) {
        let last = Instant::now();
        let first = self.recent_failures().map_or(last, |failures| failures.first);
        let change = self.last_table_change_number();
        self.health().failures =
            Some(CommitFailureStreak { table_change_number: change, first, last });
    }

    fn recent_failures(&self) -> Option<CommitFailureStreak> {
        let failures = self.health().failures?;
        let is_current = failures.last.elapsed() < FAILURE_TTL
            && failures.table_change_number == self.last_table_change_number();
        is_current.then_some(failures)
    }

    fn last_table_change_number(&self) -> u64 {
        self.with_table(|table| table.sets.values().map(|entry| entry.change).max().unwrap_or(0))
    }

    /// Returns the address of each other name server, and its disk if it votes.
    fn peer_addresses_and_disk_ids(&self) -> BTreeMap<NodeId, (String, Option<u64>)> {
        let voters = self.voters();
        let mut others = BTreeMap::new();
        if !voters.contains_key(&self.node_id()) {
            let configured = self.peers().configured().iter();
            others.extend(configured.map(|(id, address)| (*id, (address.clone(), None))));
        }
        others.extend(voters.into_iter().map(|(id, node)| (id, (node.address, Some(node.disk)))));
        others.remove(&self.node_id());
        others
    }

    fn set_stalled(&self, stalled: Option<String>) {
        let mut health = self.health();
        match (&health.commit_stall_reason, &stalled) {
            (None, Some(reason)) => tracing::warn!("this name server {reason}"),
            (Some(_), None) => tracing::info!("the controller commits again"),
            _ => {}
        }
        (health.commit_stall_reason, health.checked_at) = (stalled, Instant::now());
    }

    fn stall_reason(&self, probed: &ProbeResults) -> String {
        let me = self.node_id();
        let voters = self.voters();
        let timeout = self.adapted_election_timeout();
        let mut causes = self.warning().map(|warning| format!("; {warning}")).unwrap_or_default();
        for (id, node) in &voters {
            // Writing to a String does not fail.
            let _ = match probed.get(id) {
                Some(Err(reason)) => {
                    write!(causes, "; cannot reach {id} at {}: {reason}", node.address)
                }
                // A vote has half of the timeout, for a round trip and a write.
                Some(Ok((took, _))) if *took > timeout / 3 => write!(
                    causes,
                    "; a round trip to {id} takes {} ms: raise election_timeout to 6 times that",
                    took.as_millis()
                ),
                _ => Ok(()),
            };
        }
        match self.leader() {
            Some((leader, _)) if causes.is_empty() => {
                format!("commits nothing under leader {leader}: check the disks and the network")
            }
            Some((leader, _)) => format!("commits nothing under leader {leader}{causes}"),
            None if causes.is_empty() => {
                let address = voters.get(&me).map_or("HOST:PORT", |node| &node.address);
                format!("has no leader: check that `peers` of the others has {me}={address}")
            }
            None => format!("has no leader{causes}"),
        }
    }
}
