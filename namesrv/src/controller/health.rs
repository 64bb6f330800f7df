//! Whether the controller can commit, and if not, why.
//!
//! Having a leader is not enough: entries must be applied too. Each name server also asks the others
//! who they are, all the time. That tells which of them it cannot reach, and keeps a connection ready
//! for the next vote.

use super::node::Controller;
use super::peers::{Ask, Call, Who};
use super::types::NodeId;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::sleep;

/// The other name servers are asked this often in one `election_timeout`.
const PROBES: u32 = 2;
/// No progress for this many times `election_timeout` is reported. An election takes up to two.
const STALL_TIMEOUTS: u32 = 4;

/// Commands that failed are forgotten after this time. A broker that repeats one fails sooner.
const FAILURES_KEPT: Duration = Duration::from_secs(3);

/// Commands that found no majority, while the table stayed at one change.
#[derive(Debug, Clone, Copy)]
struct Failures {
    change: u64,
    first: Instant,
    last: Instant,
}

/// By name server: the round-trip time, or why it is unreachable.
type Probed = BTreeMap<NodeId, Result<Duration, String>>;

/// What keeps a name server from taking part.
#[derive(Debug)]
pub(super) struct Health {
    /// The Raft library has stopped, after this error.
    pub(super) stopped: Option<String>,
    /// Why the name server is not in the quorum yet.
    pub(super) waits: Option<String>,
    /// Why nothing is committed.
    stalled: Option<String>,
    failures: Option<Failures>,
    looked: Instant,
    stall: Duration,
}

impl Health {
    pub(super) fn new(election_timeout: Duration) -> Health {
        let (looked, stall) = (Instant::now(), election_timeout * STALL_TIMEOUTS);
        Health { stopped: None, waits: None, stalled: None, failures: None, looked, stall }
    }

    pub(super) fn fault(&self) -> Option<String> {
        let blocked = (self.looked.elapsed() > self.stall).then(|| {
            format!("its controller has been blocked for over {:?}: check its disk", self.stall)
        });
        self.stopped.clone().or(blocked).or_else(|| self.waits.clone().or(self.stalled.clone()))
    }
}

impl Controller {
    /// Keeps [`Controller::fault`] up to date.
    pub(super) async fn watch_health(self: Arc<Controller>) {
        let (mut probes, mut asked, mut probed) = (JoinSet::new(), BTreeSet::new(), Probed::new());
        let (mut progressed, mut known) = (Instant::now(), None);
        loop {
            while let Some(Ok((id, result))) = probes.try_join_next() {
                asked.remove(&id);
                probed.insert(id, result);
            }
            let others = self.others();
            self.peers().keep(others.values().map(|(address, _)| address.as_str()).collect());
            for (id, (address, disk)) in others.into_iter().filter(|(id, _)| asked.insert(*id)) {
                let peers = self.peers().clone();
                probes.spawn(async move {
                    let call = Call { to: disk.map(|disk| (id, disk)), ask: Ask::Who };
                    let begun = Instant::now();
                    let told = peers.call::<Who>(&address, &call).await;
                    (id, told.map(|_| begun.elapsed()).map_err(|error| error.to_string()))
                });
            }
            let (applied, last) = {
                let metrics = self.raft().metrics();
                let metrics = metrics.borrow();
                (metrics.last_applied.map(|id| id.index), metrics.last_log_index)
            };
            let is_idle = self.leader().is_some() && applied >= last;
            if is_idle || applied != known || !self.voters().contains_key(&self.node()) {
                (progressed, known) = (Instant::now(), applied);
            }
            let stall = self.election_timeout() * STALL_TIMEOUTS;
            // Leaders that replace each other commit their empty entries, and perhaps nothing else.
            let fails = self.failures().is_some_and(|all| all.last - all.first > stall);
            self.note((fails || progressed.elapsed() > stall).then(|| self.explain(&probed)));
            sleep(self.election_timeout() / PROBES).await;
        }
    }

    /// A command found no majority.
    pub(super) fn note_failure(&self) {
        let last = Instant::now();
        let first = self.failures().map_or(last, |failures| failures.first);
        let change = self.last_change();
        self.health().failures = Some(Failures { change, first, last });
    }

    fn failures(&self) -> Option<Failures> {
        let failures = self.health().failures?;
        let is_current =
            failures.last.elapsed() < FAILURES_KEPT && failures.change == self.last_change();
        is_current.then_some(failures)
    }

    fn last_change(&self) -> u64 {
        self.table(|table| table.sets.values().map(|entry| entry.change).max().unwrap_or(0))
    }

    /// Returns the address of each other name server, and its disk if it votes.
    fn others(&self) -> BTreeMap<NodeId, (String, Option<u64>)> {
        let voters = self.voters();
        let mut others = BTreeMap::new();
        if !voters.contains_key(&self.node()) {
            let configured = self.peers().configured().iter();
            others.extend(configured.map(|(id, address)| (*id, (address.clone(), None))));
        }
        others.extend(voters.into_iter().map(|(id, node)| (id, (node.address, Some(node.disk)))));
        others.remove(&self.node());
        others
    }

    fn note(&self, stalled: Option<String>) {
        let mut health = self.health();
        match (&health.stalled, &stalled) {
            (None, Some(why)) => tracing::warn!("this name server {why}"),
            (Some(_), None) => tracing::info!("the controller commits again"),
            _ => {}
        }
        (health.stalled, health.looked) = (stalled, Instant::now());
    }

    fn explain(&self, probed: &Probed) -> String {
        let (me, voters, timeout) = (self.node(), self.voters(), self.election_timeout());
        let mut causes = String::new();
        for (id, node) in &voters {
            // Writing to a String does not fail.
            let _ = match probed.get(id) {
                Some(Err(why)) => write!(causes, "; cannot reach {id} at {}: {why}", node.address),
                // A vote has half of the timeout, for a round trip and a write.
                Some(Ok(took)) if *took > timeout / 3 => write!(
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
