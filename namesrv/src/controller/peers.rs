//! RPCs between the name servers of a controller, and their addresses.
//!
//! They are frames with opcode `Controller`, and JSON inside. The address in `peers` overrides the
//! one in the Raft log, so name servers can move. A wrong address does no harm: requests name the
//! node id and the disk that they are for.

use super::link::{PeerLink, PendingPeerResponse};
use super::store::machine::RaftSnapshotMeta;
use super::types::{LogId, NodeId, RaftNode, Types, Vote};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use ringmq_rules::liveness::LivenessVerdict;
use ringmq_rules::replica_set::ElectedMaster;
use ringmq_rules::table::CommandProposal;
use ringmq_service::tls::PeerDialer;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::runtime::Handle;

/// How long the leader waits before it tries an unreachable name server again.
const RETRY_BACKOFF: Duration = Duration::from_millis(100);

/// A request from one name server to another.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerRequest {
    Append(AppendEntriesRequest<Types>),
    Vote(VoteRequest<NodeId>),
    Snapshot(InstallSnapshotRequest<Types>),
    /// Forwards a proposed command to the leader.
    Give(CommandProposal),
    /// Queries whether the peer gets heartbeats from the master of this replica set.
    Heard {
        set: String,
        master: ElectedMaster,
    },
    /// Queries the peer's disk id and its view of the quorum.
    Who,
    /// Requests admission of this name server to the quorum, which then has these members.
    Join {
        node: NodeId,
        at: RaftNode,
        members: BTreeSet<NodeId>,
    },
    /// Requests the peer's snapshot for this member of its quorum.
    CopySnapshot {
        node: NodeId,
        disk: u64,
    },
}

/// A request with the node id and disk id of its recipient. A name server on another disk rejects
/// it.
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct AddressedPeerRequest {
    pub(super) to: Option<(NodeId, u64)>,
    pub(super) ask: PeerRequest,
}

/// Whether a name server considers a master alive: the response to [`PeerRequest::Heard`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct MasterLiveness {
    pub(super) opinion: LivenessVerdict,
    /// The epoch that the master began without the controller.
    pub(super) alone: Option<u32>,
}

/// Response to [`PeerRequest::Who`].
#[derive(Debug, Clone, Serialize, Deserialize)]
pub(super) struct NodeStatus {
    pub(super) disk: u64,
    /// The quorum in the node's `peers` setting.
    pub(super) peers: BTreeMap<NodeId, String>,
    /// The voters in the node's Raft log; empty: it has not joined yet.
    pub(super) members: BTreeMap<NodeId, RaftNode>,
}

/// Response to [`PeerRequest::CopySnapshot`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotCopy {
    pub(super) meta: RaftSnapshotMeta,
    pub(super) table: String,
}

/// RPC client for the other name servers. Clones share one connection to each.
#[derive(Debug, Clone)]
pub(super) struct PeerNetwork {
    configured: Arc<BTreeMap<NodeId, String>>,
    links: Arc<Mutex<BTreeMap<String, PeerLink>>>,
    dial: PeerDialer,
    read_timeout: Duration,
    runtime: Handle,
}

impl PeerNetwork {
    /// Connections run on the caller's runtime, and are replaced after `read_timeout` without a
    /// response.
    pub(super) fn new(
        configured: BTreeMap<NodeId, String>,
        dial: PeerDialer,
        read_timeout: Duration,
    ) -> PeerNetwork {
        let configured = Arc::new(configured);
        let links = Arc::default();
        PeerNetwork { configured, links, dial, read_timeout, runtime: Handle::current() }
    }

    /// The configured addresses, by node id.
    pub(super) fn configured(&self) -> &BTreeMap<NodeId, String> {
        &self.configured
    }

    /// Returns a member from the Raft log with its currently configured address.
    pub(super) fn resolve_address(&self, id: NodeId, node: &RaftNode) -> RaftNode {
        RaftNode {
            address: self.configured.get(&id).unwrap_or(&node.address).clone(),
            disk: node.disk,
        }
    }

    /// Sends a request and waits for the response. It may be cancelled at any time.
    pub(super) async fn call<T: DeserializeOwned>(
        &self,
        address: &str,
        call: &AddressedPeerRequest,
    ) -> io::Result<T> {
        let link = self.link(address);
        let body = serde_json::to_vec(call)?;
        let mut pending = match call.ask {
            PeerRequest::Who => link.send(body)?,
            _ => link.send_low_priority(body).await?,
        };
        decode_response(&pending.wait().await?)
    }

    /// Closes the connections to all other addresses, once they are no longer used.
    pub(super) fn retain_links(&self, addresses: BTreeSet<&str>) {
        self.links().retain(|address, _| addresses.contains(address.as_str()));
    }

    fn link(&self, address: &str) -> PeerLink {
        let new = || PeerLink::new(&self.runtime, &self.dial, address, self.read_timeout);
        self.links().entry(address.to_owned()).or_insert_with(new).clone()
    }

    fn links(&self) -> MutexGuard<'_, BTreeMap<String, PeerLink>> {
        self.links.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

fn decode_response<T: DeserializeOwned>(response: &[u8]) -> io::Result<T> {
    let response: Result<T, String> = serde_json::from_slice(response)?;
    response.map_err(io::Error::other)
}

impl RaftNetworkFactory<Types> for PeerNetwork {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: NodeId, node: &RaftNode) -> RaftPeer {
        let link = self.link(&self.resolve_address(target, node).address);
        RaftPeer {
            target,
            disk_id: node.disk,
            link,
            entries_in_flight: None,
            heartbeat_in_flight: None,
        }
    }
}

/// One name server, as the Raft library sees it.
///
/// The library waits for the response to an append for one heartbeat interval only, and then
/// retries. So an append that it gave up stays in flight here, and its response is used for the
/// retry. To Raft, that is a response which the network delayed.
#[derive(Debug)]
pub(super) struct RaftPeer {
    target: NodeId,
    disk_id: u64,
    link: PeerLink,
    /// The library sends heartbeats between retries, so each kind has a slot of its own.
    entries_in_flight: Option<InFlightAppend>,
    heartbeat_in_flight: Option<InFlightAppend>,
}

/// An `AppendEntries` request that awaits its response.
#[derive(Debug)]
struct InFlightAppend {
    key: AppendEntriesRetryKey,
    /// The entry up to which the logs match if it succeeds.
    last: Option<LogId>,
    pending: PendingPeerResponse,
}

/// What a retry has in common with the first attempt. It may have more entries.
#[derive(Debug, PartialEq, Eq)]
struct AppendEntriesRetryKey {
    vote: Vote,
    previous: Option<LogId>,
    /// The leader's commit index. Set only for heartbeats, which tell followers of a commit without
    /// delay.
    committed: Option<LogId>,
}

type RaftRpcError<E> = RPCError<NodeId, RaftNode, RaftError<NodeId, E>>;

fn unreachable<E: std::error::Error>(error: &io::Error) -> RPCError<NodeId, RaftNode, E> {
    RPCError::Unreachable(Unreachable::new(error))
}

impl RaftPeer {
    fn send(&self, request: PeerRequest) -> io::Result<PendingPeerResponse> {
        self.link.send(serde_json::to_vec(&AddressedPeerRequest {
            to: Some((self.target, self.disk_id)),
            ask: request,
        })?)
    }

    fn in_flight_append_slot(&mut self, is_heartbeat: bool) -> &mut Option<InFlightAppend> {
        if is_heartbeat { &mut self.heartbeat_in_flight } else { &mut self.entries_in_flight }
    }

    async fn call<T, E>(&self, request: PeerRequest) -> Result<T, RPCError<NodeId, RaftNode, E>>
    where
        T: DeserializeOwned,
        E: DeserializeOwned + std::error::Error,
    {
        let body = async { self.send(request)?.wait().await }.await;
        self.parse_response(body)
    }

    #[allow(clippy::result_large_err)] // The library's error.
    fn parse_response<T, E>(
        &self,
        body: io::Result<Vec<u8>>,
    ) -> Result<T, RPCError<NodeId, RaftNode, E>>
    where
        T: DeserializeOwned,
        E: DeserializeOwned + std::error::Error,
    {
        match body.and_then(|body| decode_response::<Result<T, E>>(&body)) {
            Ok(Ok(response)) => Ok(response),
            Ok(Err(error)) => Err(RPCError::RemoteError(RemoteError::new(self.target, error))),
            Err(error) => Err(unreachable(&error)),
        }
    }
}

impl RaftNetwork<Types> for RaftPeer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RPCError<NodeId, RaftNode, RaftError<NodeId>>> {
        let is_heartbeat = request.entries.is_empty();
        let committed = request.leader_commit.filter(|_| is_heartbeat);
        let key =
            AppendEntriesRetryKey { vote: request.vote, previous: request.prev_log_id, committed };
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let append =
            match self.in_flight_append_slot(is_heartbeat).take().filter(|sent| sent.key == key) {
                Some(sent) => sent,
                None => match self.send(PeerRequest::Append(request)) {
                    Ok(pending) => InFlightAppend { key, last, pending },
                    Err(error) => return Err(unreachable(&error)),
                },
            };
        let sent_last = append.last;
        let body = self.in_flight_append_slot(is_heartbeat).insert(append).pending.wait().await;
        *self.in_flight_append_slot(is_heartbeat) = None;
        Ok(match self.parse_response::<_, RaftError<NodeId>>(body)? {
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
    ) -> Result<InstallSnapshotResponse<NodeId>, RaftRpcError<InstallSnapshotError>> {
        self.call(PeerRequest::Snapshot(request)).await
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        _: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RPCError<NodeId, RaftNode, RaftError<NodeId>>> {
        self.call(PeerRequest::Vote(request)).await
    }

    fn backoff(&self) -> Backoff {
        Backoff::new(std::iter::repeat(RETRY_BACKOFF))
    }
}
