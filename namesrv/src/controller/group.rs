//! How a name server comes into the group: the first start of all, and the replacement of one.
//!
//! - A group begins once all of its name servers are there and have empty disks. The one with the
//!   lowest number begins it.
//! - A name server whose disk is empty, and whose number the group knows from another disk, has
//!   forgotten its votes. It takes no part.
//! - One with a new number, above all others, is taken in. It replaces the one that its `--peers` do
//!   not have.
//! - A change has three steps: the new one gets the log, votes beside the old ones, and replaces one.
//!   It asks until it votes, and any leader takes the last step, so an interrupted change is resumed.

use super::node::Controller;
use super::peers::{Ask, Call, Who};
use super::types::{Node, NodeId};
use anyhow::{Context, ensure};
use openraft::ChangeMembers;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;
use tokio::time::{sleep, timeout};

/// How often the others are asked.
const ASK_EVERY: Duration = Duration::from_millis(200);
/// Longest wait for one of them.
const ASK_WAIT: Duration = Duration::from_secs(1);
/// Longest wait until a new name server has the log.
const JOIN_WAIT: Duration = Duration::from_secs(10);

impl Controller {
    /// Brings this name server into the group, and as the leader ends changes of the group.
    pub(super) async fn keep_group(self: Arc<Controller>) {
        // Its metrics have the group of the log once the library has answered anything.
        let _ = self.raft().is_initialized().await;
        let mut has_voted = false;
        loop {
            let votes = self.voters().contains_key(&self.node());
            let joined = if votes { Ok(()) } else { self.try_to_join().await };
            let waits = joined.err().map(|error| format!("{error:#}"));
            let before = std::mem::replace(&mut self.health().waits, waits.clone());
            if let Some(why) = waits.filter(|why| before.as_ref() != Some(why)) {
                tracing::warn!("the controller waits: {why}");
            }
            if votes && !has_voted {
                tracing::info!(node = self.node(), "the controller has joined its quorum");
            }
            has_voted = votes;
            if let Ok(Err(error)) = timeout(JOIN_WAIT, self.end_change()).await {
                tracing::debug!("the change of the quorum has not ended: {error:#}");
            }
            sleep(ASK_EVERY).await;
        }
    }

    /// Takes the last step of a change, and drops name servers that can no longer join.
    async fn end_change(&self) -> anyhow::Result<()> {
        let Ok(_changing) = self.changing.try_lock() else { return Ok(()) };
        if self.leader().is_none_or(|(leader, _)| leader != self.node()) {
            return Ok(());
        }
        let stored = self.raft().metrics().borrow().membership_config.clone();
        let group = stored.membership();
        let highest = group.voter_ids().max().unwrap_or(0);
        let passed: BTreeSet<NodeId> = group.learner_ids().filter(|id| *id < highest).collect();
        if let [_, .., members] = &group.get_joint_config()[..] {
            self.raft().change_membership(members.clone(), false).await?;
            tracing::info!(?members, "an interrupted change of the quorum was completed");
        } else if !passed.is_empty() {
            self.raft().change_membership(ChangeMembers::RemoveNodes(passed), false).await?;
        }
        Ok(())
    }

    async fn try_to_join(&self) -> anyhow::Result<()> {
        let (me, own) = (self.node(), self.who());
        let mut found = BTreeMap::from([(me, own.clone())]);
        let mut missing = Vec::new();
        for (id, address) in own.peers.iter().filter(|(id, _)| **id != me) {
            let call = Call { to: None, ask: Ask::Who };
            match timeout(ASK_WAIT, self.peers().call::<Who>(address, &call)).await {
                Ok(Ok(other)) => drop(found.insert(*id, other)),
                Ok(Err(error)) => missing.push(format!("{id} at {address} ({error})")),
                Err(_) => missing.push(format!("{id} at {address}")),
            }
        }
        if let Some((id, other)) =
            found.iter().find(|(id, who)| **id != me && !who.members.is_empty())
        {
            check_majority(&other.members, &own, &found)?;
            return self.ask_to_join(&own.peers[id], &own, other).await;
        }
        ensure!(
            missing.is_empty(),
            "the first start needs all name servers, and these are not responding: {}",
            missing.join(", ")
        );
        for (id, other) in &found {
            ensure!(other.peers == own.peers, "name server {id} was started with other --peers");
        }
        if found.first_key_value().is_some_and(|(lowest, _)| *lowest == me) {
            let node = |(id, who): (NodeId, Who)| {
                (id, Node { address: own.peers[&id].clone(), disk: who.disk })
            };
            let members: BTreeMap<NodeId, Node> = found.into_iter().map(node).collect();
            self.raft().initialize(members).await.context("initializing the quorum")?;
        }
        Ok(())
    }

    async fn ask_to_join(&self, address: &str, own: &Who, other: &Who) -> anyhow::Result<()> {
        let me = self.node();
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
        let at = Node { address: own.peers[&me].clone(), disk: own.disk };
        let members = own.peers.keys().copied().collect();
        let call = Call { to: None, ask: Ask::Join { node: me, at, members } };
        let joined = timeout(JOIN_WAIT, self.peers().call::<()>(address, &call)).await;
        joined.context("the quorum did not respond in time")?.context("joining the quorum")
    }

    /// Takes a new name server into the group, in place of the one that `members` does not have.
    pub(super) async fn take_in(
        &self,
        id: NodeId,
        at: Node,
        members: BTreeSet<NodeId>,
    ) -> anyhow::Result<()> {
        let (leader, node) = self.leader().context("the name servers have no leader")?;
        if leader != self.node() {
            let call =
                Call { to: Some((leader, node.disk)), ask: Ask::Join { node: id, at, members } };
            return Ok(self.peers().call(&node.address, &call).await?);
        }
        let changed = timeout(JOIN_WAIT, self.replace(id, at, members)).await;
        changed.context("no majority of the name servers responded in time")?
    }

    async fn replace(&self, id: NodeId, at: Node, members: BTreeSet<NodeId>) -> anyhow::Result<()> {
        let _changing = self.changing.lock().await;
        let stored = self.raft().metrics().borrow().membership_config.clone();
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

/// Fails if most members of the group are gone for good, so that it can take in nobody: they have
/// another disk, or `peers` no longer has them.
fn check_majority(
    members: &BTreeMap<NodeId, Node>,
    own: &Who,
    found: &BTreeMap<NodeId, Who>,
) -> anyhow::Result<()> {
    let is_gone = |(id, node): &(&NodeId, &Node)| {
        !own.peers.contains_key(id) || found.get(id).is_some_and(|who| who.disk != node.disk)
    };
    let gone: Vec<NodeId> = members.iter().filter(is_gone).map(|(id, _)| *id).collect();
    ensure!(
        gone.len() < 2 || 2 * gone.len() < members.len(),
        "name servers {gone:?} have lost their disks or are not in --peers, and the others are no \
         majority: if they are lost, stop all name servers and start them with empty data \
         directories (docs/operating/replication.md, \"Rebuild the controller\")"
    );
    Ok(())
}
