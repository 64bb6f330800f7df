//! Requests between the name servers of a controller, and where each of them is.
//!
//! They are frames with opcode `Controller`, and JSON inside. The address in `peers` counts before
//! the one in the Raft log, so name servers can move. A wrong address does no harm: requests name the
//! number and the disk that they are for.

use super::link::{Link, Reply};
use super::store::machine::Meta;
use super::types::{LogId, Node, NodeId, Types, Vote};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use ringmq_rules::liveness::Opinion;
use ringmq_rules::set::Master;
use ringmq_rules::table::Order;
use ringmq_service::tls::Dial;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;

/// How long the leader waits before it tries an unreachable name server again.
const RETRY: Duration = Duration::from_millis(100);

/// What one name server asks another.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum Ask {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<NodeId>),
    Snapshot(InstallSnapshotRequest<Types>),
    /// Give this command, if you lead.
    Give(Order),
    /// What do you think of the master of this set?
    Heard {
        set: String,
        master: Master,
    },
    /// Who are you, and which group do you know?
    Who,
    /// Take this name server into the group, which then has these members.
    Join {
        node: NodeId,
        at: Node,
        members: BTreeSet<NodeId>,
    },
    /// Give your snapshot to this member of your group.
    CopySnapshot {
        node: NodeId,
        disk: u64,
    },
}

/// A request, and for whom it is: number and disk. A name server on another disk refuses it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Call {
    pub(super) to: Option<(NodeId, u64)>,
    pub(super) ask: Ask,
}

/// Answer to [`Ask::Heard`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Heard {
    pub(super) opinion: Opinion,
    /// The master went on alone in this epoch.
    pub(super) alone: Option<u32>,
}

/// Answer to [`Ask::Who`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct Who {
    pub(super) disk: u64,
    /// The group that it was started with.
    pub(super) peers: BTreeMap<NodeId, String>,
    /// The group that it belongs to; empty: none yet.
    pub(super) members: BTreeMap<NodeId, Node>,
}

/// Answer to [`Ask::CopySnapshot`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct Copied {
    pub(super) meta: Meta,
    pub(super) table: String,
}

/// The other name servers. Clones share one connection to each.
#[derive(Debug, Clone)]
pub(super) struct Peers {
    configured: Arc<BTreeMap<NodeId, String>>,
    links: Arc<Mutex<BTreeMap<String, Link>>>,
    dial: Dial,
    silence: Duration,
    runtime: Handle,
}

impl Peers {
    /// Connections run on the caller's runtime, and are replaced after `silence` without a response.
    pub(super) fn new(
        configured: BTreeMap<NodeId, String>,
        dial: Dial,
        silence: Duration,
    ) -> Peers {
        let (configured, links) = (Arc::new(configured), Arc::default());
        Peers { configured, links, dial, silence, runtime: Handle::current() }
    }

    /// The group as it was configured.
    pub(super) fn configured(&self) -> &BTreeMap<NodeId, String> {
        &self.configured
    }

    /// Returns a member of the Raft log with the address that it has today.
    pub(super) fn locate(&self, id: NodeId, node: &Node) -> Node {
        Node { address: self.configured.get(&id).unwrap_or(&node.address).clone(), disk: node.disk }
    }

    /// Asks, and waits for the answer. It may be cancelled at any time.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        address: &str,
        call: &Call,
    ) -> io::Result<T> {
        let (link, body) = (self.link(address), serde_json::to_vec(call)?);
        let mut reply = match call.ask {
            Ask::Who => link.send(body)?,
            _ => link.send_in_turn(body).await?,
        };
        decode(&reply.wait().await?)
    }

    /// Closes the connections to all other addresses, once they are no longer used.
    pub(super) fn keep(&self, addresses: BTreeSet<&str>) {
        self.links().retain(|address, _| addresses.contains(address.as_str()));
    }

    fn link(&self, address: &str) -> Link {
        let new = || Link::new(&self.runtime, &self.dial, address, self.silence);
        self.links().entry(address.to_owned()).or_insert_with(new).clone()
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<String, Link>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> io::Result<T> {
    let answer: Result<T, String> = serde_json::from_slice(answer)?;
    answer.map_err(io::Error::other)
}

impl RaftNetworkFactory<Types> for Peers {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Node) -> Peer {
        let link = self.link(&self.locate(target, node).address);
        Peer { target, disk: node.disk, link, entries: None, heartbeat: None }
    }
}

/// One name server, as the Raft library sees it.
///
/// The library waits for the response to an append for one heartbeat interval only, and then sends
/// the same again. So an append that it gave up stays in flight here, and its response answers the
/// repetition. To Raft, that is a response which the network delayed.
#[derive(Debug)]
pub(super) struct Peer {
    target: NodeId,
    disk: u64,
    link: Link,
    /// The library sends heartbeats between the repetitions, so each kind has a place of its own.
    entries: Option<Append>,
    heartbeat: Option<Append>,
}

/// An append in flight.
#[derive(Debug)]
struct Append {
    key: AppendKey,
    /// The entry up to which the logs match if it succeeds.
    last: Option<LogId>,
    reply: Reply,
}

/// What a repetition has in common with the first attempt. It may have more entries.
#[derive(Debug, PartialEq, Eq)]
struct AppendKey {
    vote: Vote,
    previous: Option<LogId>,
    /// Of a heartbeat, which is how followers learn of a commit without delay.
    committed: Option<LogId>,
}

type Failed<E> = RPCError<NodeId, Node, RaftError<NodeId, E>>;

fn unreachable<E: std::error::Error>(error: &io::Error) -> RPCError<NodeId, Node, E> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl Peer {
    fn send(&self, ask: Ask) -> io::Result<Reply> {
        self.link.send(serde_json::to_vec(&Call { to: Some((self.target, self.disk)), ask })?)
    }

    fn in_flight(&mut self, is_heartbeat: bool) -> &mut Option<Append> {
        if is_heartbeat { &mut self.heartbeat } else { &mut self.entries }
    }

    async fn ask<T, E>(&self, ask: Ask) -> Result<T, RPCError<NodeId, Node, E>>
    where
        T: DeserializeOwned,
        E: DeserializeOwned + std::error::Error,
    {
        let body = async { self.send(ask)?.wait().await }.await;
        self.read(body)
    }

    #[allow(clippy::result_large_err)] // The library's error.
    fn read<T, E>(&self, body: io::Result<Vec<u8>>) -> Result<T, RPCError<NodeId, Node, E>>
    where
        T: DeserializeOwned,
        E: DeserializeOwned + std::error::Error,
    {
        match body.and_then(|body| decode::<Result<T, E>>(&body)) {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(RPCError::RemoteError(RemoteError::new(self.target, error))),
            Err(error) => Err(unreachable(&error)),
        }
    }
}

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RPCError<NodeId, Node, RaftError<NodeId>>> {
        let is_heartbeat = request.entries.is_empty();
        let committed = request.leader_commit.filter(|_| is_heartbeat);
        let key = AppendKey { vote: request.vote, previous: request.prev_log_id, committed };
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let append = match self.in_flight(is_heartbeat).take().filter(|sent| sent.key == key) {
            Some(sent) => sent,
            None => match self.send(Ask::Append(request)) {
                Ok(reply) => Append { key, last, reply },
                Err(error) => return Err(unreachable(&error)),
            },
        };
        let sent_last = append.last;
        let body = self.in_flight(is_heartbeat).insert(append).reply.wait().await;
        *self.in_flight(is_heartbeat) = None;
        Ok(match self.read::<_, RaftError<NodeId>>(body)? {
            AppendEntriesResponse::Success if sent_last < last => {
                AppendEntriesResponse::PartialSuccess(sent_last)
            }
            response => response,
        })
    }

    async fn install_snapshot(
        &mut self,
        request: InstallSnapshotRequest<Types>,
        _: RPCOption,
    ) -> Result<InstallSnapshotResponse<NodeId>, Failed<InstallSnapshotError>> {
        self.ask(Ask::Snapshot(request)).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        _: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RPCError<NodeId, Node, RaftError<NodeId>>> {
        self.ask(Ask::Vote(request)).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY))
    }
}
