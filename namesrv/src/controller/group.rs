//! How a name server comes into the group: the first start of all, and the replacement of one.
//!
//! - A group begins once all of its name servers are there and have empty disks. The one with the
//!   lowest number begins it.
//! - A name server whose disk is empty, and whose number the group knows from another disk, has
//!   forgotten its votes. It takes no part.
//! - One with a new number, above all others, is taken in. It replaces the one that its `--peers` do
//!   not have.

use super::node::Controller;
use super::peers::{Ask, Call, Link, Who};
use super::types::{Node, NodeId};
use anyhow::{Context, ensure};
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
    /// Runs until the name server is in a group, and then forever.
    pub(super) async fn join_group(self: Arc<Controller>) {
        while !self.raft().is_initialized().await.unwrap_or(true) {
            let fault = self.try_to_join().await.err().map(|error| format!("{error:#}"));
            if let Some(fault) =
                fault.as_ref().filter(|fault| self.fault().as_ref() != Some(*fault))
            {
                tracing::warn!("the controller waits: {fault}");
            }
            self.set_fault(fault);
            sleep(ASK_EVERY).await;
        }
        self.set_fault(None);
        tracing::info!(node = self.node(), "the controller has joined its quorum");
        std::future::pending().await
    }

    async fn try_to_join(&self) -> anyhow::Result<()> {
        let (me, own) = (self.node(), self.who());
        let mut blank = BTreeMap::from([(me, own.clone())]);
        let mut missing = Vec::new();
        for (id, address) in own.peers.iter().filter(|(id, _)| **id != me) {
            let call = Call { to: None, ask: Ask::Who };
            match timeout(ASK_WAIT, Link::new(self.dial(), address).call::<Who>(&call)).await {
                Ok(Ok(other)) if !other.members.is_empty() => {
                    return self.ask_to_join(address, &own, &other).await;
                }
                Ok(Ok(other)) => drop(blank.insert(*id, other)),
                _ => missing.push(format!("{id} at {address}")),
            }
        }
        ensure!(
            missing.is_empty(),
            "the first start needs all name servers, and these are not responding: {}",
            missing.join(", ")
        );
        for (id, other) in &blank {
            ensure!(other.peers == own.peers, "name server {id} was started with other --peers");
        }
        if blank.first_key_value().is_some_and(|(lowest, _)| *lowest == me) {
            let node = |(id, who): (NodeId, Who)| {
                (id, Node { address: own.peers[&id].clone(), disk: who.disk })
            };
            let members: BTreeMap<NodeId, Node> = blank.into_iter().map(node).collect();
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
                 --controller {}, and with that number in --peers",
                other.members.keys().max().unwrap_or(&me) + 1
            );
            // The leader sends the log soon.
            return Ok(());
        }
        let at = Node { address: own.peers[&me].clone(), disk: own.disk };
        let members = own.peers.keys().copied().collect();
        let call = Call { to: None, ask: Ask::Join { node: me, at, members } };
        let joined = timeout(JOIN_WAIT, Link::new(self.dial(), address).call::<()>(&call)).await;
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
            return Ok(Link::new(self.dial(), &node.address).call(&call).await?);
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
        self.raft().add_learner(id, at, false).await?;
        // The leader sends it the log. Until then the others are a majority without it.
        self.raft().change_membership(members, false).await?;
        tracing::info!(node = id, replaces = ?gone, "a name server joined the controller");
        Ok(())
    }
}
