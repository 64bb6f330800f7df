//! Raft membership: bootstrapping the quorum, and replacing a name server.
//!
//! - The quorum is bootstrapped once all its name servers are online with empty disks, by the one
//!   with the lowest node id.
//! - A name server with an empty disk, whose node id the quorum knows from another disk, has lost
//!   its votes. It does not participate.
//! - A name server with a new node id, above all others, is admitted. It replaces the one that is
//!   missing from its `--peers`.
//! - A change has three steps: the new name server gets the log, votes beside the old ones, and
//!   replaces one. It repeats its request until it is a voter, and any leader takes the last step,
//!   so an interrupted change is resumed. The library omits the second step if every old majority
//!   overlaps every new one, as when the quorum only grows by one.

use super::node::Controller;
use super::peers::{AddressedPeerRequest, NodeStatus, PeerRequest};
use super::types::{NodeId, RaftNode};
use anyhow::{Context, ensure};
use openraft::ChangeMembers;
use openraft::async_runtime::WatchReceiver;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// Interval between membership checks and attempts to join.
const JOIN_INTERVAL: Duration = Duration::from_millis(200);
/// Timeout for querying the status of one peer, on a quick network.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// Longest wait until a new name server has the log.
const JOIN_TIMEOUT: Duration = Duration::from_secs(10);

impl Controller {
    /// Joins the quorum and, as the leader, completes interrupted membership changes.
    pub(super) async fn maintain_membership(self: Arc<Controller>) {
        // Raft's metrics have the stored membership only after the library has handled a first
        // call.
        let _ = self.raft().is_initialized().await;
        let mut was_voter = false;
        loop {
            let is_voter = self.voters().contains_key(&self.node_id());
            let joined = if is_voter { Ok(()) } else { self.try_to_join().await };
            let join_error = joined.err().map(|error| format!("{error:#}"));
            let before = std::mem::replace(&mut self.health().join_error, join_error.clone());
            if let Some(reason) = join_error.filter(|reason| before.as_ref() != Some(reason)) {
                tracing::warn!("the controller waits: {reason}");
            }
            if is_voter && !was_voter {
                tracing::info!(node = self.node_id(), "the controller has joined its quorum");
            }
            was_voter = is_voter;
            if let Ok(Err(error)) = timeout(JOIN_TIMEOUT, self.finish_membership_change()).await {
                tracing::debug!("the change of the quorum has not ended: {error:#}");
            }
            sleep(JOIN_INTERVAL).await;
        }
    }

    /// Takes the last step of a membership change, and drops name servers that can no longer join.
    async fn finish_membership_change(&self) -> anyhow::Result<()> {
        let Ok(_changing) = self.membership_lock.try_lock() else { return Ok(()) };
        if self.leader().is_none_or(|(leader, _)| leader != self.node_id()) {
            return Ok(());
        }
        let stored = self.raft().metrics().borrow_watched().membership_config.clone();
        let group = stored.membership();
        let highest = group.voter_ids().max().unwrap_or(0);
        let stale_learners: BTreeSet<NodeId> =
            group.non_write_voter_ids().filter(|id| *id < highest).collect();
        if let [_, .., members] = &group.get_joint_config()[..] {
            self.raft().change_membership(members.clone(), false).await?;
            tracing::info!(?members, "an interrupted change of the quorum was completed");
        } else if !stale_learners.is_empty() {
            self.raft()
                .change_membership(ChangeMembers::RemoveNodes(stale_learners), false)
                .await?;
        }
        Ok(())
    }

    async fn try_to_join(&self) -> anyhow::Result<()> {
        let me = self.node_id();
        let own = self.node_status();
        let mut found = BTreeMap::from([(me, own.clone())]);
        let mut missing = Vec::new();
        for (id, address) in own.peers.iter().filter(|(id, _)| **id != me) {
            let call = AddressedPeerRequest { to: None, ask: PeerRequest::Who };
            let wait = self.plus_round_trips(STATUS_TIMEOUT);
            match timeout(wait, self.peers().call::<NodeStatus>(address, &call)).await {
                Ok(Ok(other)) => drop(found.insert(*id, other)),
                Ok(Err(error)) => missing.push(format!("{id} at {address} ({error})")),
                Err(_) => missing.push(format!("{id} at {address}")),
            }
        }
        if let Some((id, other)) =
            found.iter().find(|(id, status)| **id != me && !status.members.is_empty())
        {
            check_majority_not_lost(&other.members, &own, &found)?;
            return self.request_join(&own.peers[id], &own, other).await;
        }
        // This comes first, because a name server that seems to be missing may be listed by mistake.
        let list = |status: &NodeStatus| {
            Vec::from_iter(status.peers.iter().map(|(id, at)| format!("{id}={at}"))).join(",")
        };
        for (id, other) in &found {
            ensure!(
                other.peers == own.peers,
                "name server {id} was started with other --peers: it has {}, and name server {me} \
                 has {}. Give all the same",
                list(other),
                list(&own)
            );
        }
        ensure!(
            missing.is_empty(),
            "the first start needs all name servers, and these are not responding: {}",
            missing.join(", ")
        );
        if found.first_key_value().is_some_and(|(lowest, _)| *lowest == me) {
            let node = |(id, status): (NodeId, NodeStatus)| {
                (id, RaftNode { address: own.peers[&id].clone(), disk: status.disk })
            };
            let members: BTreeMap<NodeId, RaftNode> = found.into_iter().map(node).collect();
            self.raft().initialize(members).await.context("initializing the quorum")?;
        }
        Ok(())
    }

    async fn request_join(
        &self,
        address: &str,
        own: &NodeStatus,
        other: &NodeStatus,
    ) -> anyhow::Result<()> {
        let me = self.node_id();
        if let Some(known) = other.members.get(&me) {
            ensure!(
                known.disk == own.disk,
                "name server {me} has lost its disk, and with it its votes: start it with \
                 --controller {}, with that number in --peers, and with a new, empty data directory",
                other.members.keys().max().unwrap_or(&me) + 1
            );
            // The leader sends the log soon.
            return Ok(());
        }
        let at = RaftNode { address: own.peers[&me].clone(), disk: own.disk };
        let members = own.peers.keys().copied().collect();
        let call =
            AddressedPeerRequest { to: None, ask: PeerRequest::Join { node: me, at, members } };
        let joined = timeout(JOIN_TIMEOUT, self.peers().call::<()>(address, &call)).await;
        joined.context("the quorum did not respond in time")?.context("joining the quorum")
    }

    /// Admits a new name server to the quorum, in place of the one that is missing from `members`.
    pub(super) async fn handle_join(
        &self,
        id: NodeId,
        at: RaftNode,
        members: BTreeSet<NodeId>,
    ) -> anyhow::Result<()> {
        let (leader, node) = self.leader().context("the name servers have no leader")?;
        if leader != self.node_id() {
            let call = AddressedPeerRequest {
                to: Some((leader, node.disk)),
                ask: PeerRequest::Join { node: id, at, members },
            };
            return Ok(self.peers().call(&node.address, &call).await?);
        }
        let changed = timeout(JOIN_TIMEOUT, self.replace_member(id, at, members)).await;
        changed.context("no majority of the name servers responded in time")?
    }

    async fn replace_member(
        &self,
        id: NodeId,
        at: RaftNode,
        members: BTreeSet<NodeId>,
    ) -> anyhow::Result<()> {
        let _changing = self.membership_lock.lock().await;
        let stored = self.raft().metrics().borrow_watched().membership_config.clone();
        let known = stored.membership().get_node(&id);
        let is_same_disk = known.is_some_and(|known| known.disk == at.disk);
        if is_same_disk && stored.voter_ids().any(|voter| voter == id) {
            return Ok(());
        }
        let voters: BTreeSet<NodeId> = self.voters().into_keys().collect();
        let highest = voters.last().copied().unwrap_or(0);
        ensure!(
            id > highest,
            "number {id} may have been used before: start the new name server with --controller {}",
            highest + 1
        );
        let gone: Vec<_> = voters.difference(&members).copied().collect();
        ensure!(
            gone.len() <= 1 && members.iter().all(|m| *m == id || voters.contains(m)),
            "the quorum is {voters:?}, but --peers of name server {id} has {members:?}: only one \
             may differ"
        );
        if known.is_some_and(|known| *known != at) {
            // An earlier attempt, from another disk or address. It has never voted.
            self.raft().change_membership(ChangeMembers::RemoveNodes([id].into()), false).await?;
        }
        self.raft().add_learner(id, at, false).await?;
        // The leader sends it the log. Until then the others are a majority without it.
        self.raft().change_membership(members, false).await?;
        tracing::info!(node = id, replaces = ?gone, "a name server joined the controller");
        Ok(())
    }
}

/// Fails if the quorum has permanently lost its majority, and so cannot admit anybody. A member is
/// lost if it has another disk, or is no longer in `peers`.
fn check_majority_not_lost(
    members: &BTreeMap<NodeId, RaftNode>,
    own: &NodeStatus,
    found: &BTreeMap<NodeId, NodeStatus>,
) -> anyhow::Result<()> {
    let is_gone = |(id, node): &(&NodeId, &RaftNode)| {
        !own.peers.contains_key(id) || found.get(id).is_some_and(|status| status.disk != node.disk)
    };
    let gone: Vec<NodeId> = members.iter().filter(is_gone).map(|(id, _)| *id).collect();
    ensure!(
        gone.len() < 2 || 2 * gone.len() < members.len(),
        "name servers {gone:?} have lost their disks or are not in --peers, and the others are no \
         majority: if they are lost, stop all name servers and start them with empty data \
         directories (docs/operating/recovery.md, \"Rebuild the controller\")"
    );
    Ok(())
}
