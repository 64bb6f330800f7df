//! RPCs between the name servers of a controller, and their addresses.
//!
//! They are frames with opcode `Controller`, and JSON inside. The address in `peers` overrides the
//! one in the Raft log, so name servers can move. A wrong address does no harm: requests name the
//! node id and the disk that they are for.

use super::encoding::EncodedSnapshotMeta;
use super::encoding::messages::{
    EncodedAppend, EncodedAppendResponse, EncodedVoteRequest, EncodedVoteResponse, PeerRaftError,
    SnapshotChunk, SnapshotChunkResponse,
};
use super::heartbeat::Heartbeats;
use super::link::PeerLink;
use super::snapshot_transfer::chunk_at;
use super::types::{NodeId, RaftNode, RaftSnapshot, Types, Vote};
use openraft::OptionalSend;
use openraft::errors::{RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use ringmq_rules::liveness::LivenessVerdict;
use ringmq_rules::replica_set::ElectedMaster;
use ringmq_rules::table::CommandProposal;
use ringmq_service::connection::with_timeout;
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
/// Attempts to send one chunk before the transfer of a snapshot begins again.
const CHUNK_ATTEMPTS: u32 = 5;
/// How the response to an unknown or malformed request begins, in all releases.
pub(super) const UNREADABLE_REQUEST: &str = "the request cannot be read";

/// A request from one name server to another.
#[derive(Debug, Serialize, Deserialize)]
pub(super) enum PeerRequest {
    Append(EncodedAppend),
    Vote(EncodedVoteRequest),
    /// Queries whether the peer would grant this vote.
    PreVote(EncodedVoteRequest),
    Snapshot(SnapshotChunk),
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
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct NodeStatus {
    pub(super) disk: u64,
    /// The quorum in the node's `peers` setting.
    pub(super) peers: BTreeMap<NodeId, String>,
    /// The voters in the node's Raft log; empty: it has not joined yet.
    pub(super) members: BTreeMap<NodeId, RaftNode>,
    /// The name servers that the node's probes do not reach.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub(super) unreached: BTreeSet<NodeId>,
    /// The node gets heartbeats from a replica.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub(super) hears_replicas: bool,
}

/// Response to [`PeerRequest::CopySnapshot`].
#[derive(Debug, Serialize, Deserialize)]
pub(super) struct SnapshotCopy {
    pub(super) meta: EncodedSnapshotMeta,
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
    /// Connections run on the caller's runtime, and are replaced after at least `read_timeout`
    /// without a response.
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

/// Returns the JSON of a response, or of the reason why there is none.
pub(super) fn encode_response<T: Serialize>(response: Result<&T, &str>) -> String {
    serde_json::to_string(&response)
        .unwrap_or_else(|error| serde_json::json!({ "Err": error.to_string() }).to_string())
}

pub(super) fn decode_response<T: DeserializeOwned>(response: &[u8]) -> io::Result<T> {
    let response: Result<T, String> = serde_json::from_slice(response)?;
    response.map_err(io::Error::other)
}

impl RaftNetworkFactory<Types> for PeerNetwork {
    type Network = RaftPeer;

    async fn new_client(&mut self, target: NodeId, node: &RaftNode) -> RaftPeer {
        let link = self.link(&self.resolve_address(target, node).address);
        RaftPeer { target, disk_id: node.disk, link, heartbeats: None }
    }

    async fn new_heartbeat_client(&mut self, target: NodeId, node: &RaftNode) -> RaftPeer {
        let peer = self.new_client(target, node).await;
        RaftPeer { heartbeats: Some(Heartbeats::default()), ..peer }
    }
}

/// One name server, as the Raft library sees it.
///
/// Appends and votes wait as long as the link does, and not only for the heartbeat interval that
/// the library suggests: a round trip or a flush may take longer.
#[derive(Debug)]
pub(super) struct RaftPeer {
    target: NodeId,
    disk_id: u64,
    link: PeerLink,
    /// Only in the client for heartbeats. All results of the others come from the peer.
    heartbeats: Option<Heartbeats>,
}

fn unreachable(error: io::Error) -> Unreachable<Types> {
    Unreachable::new(&error)
}

impl RaftPeer {
    async fn call<T: DeserializeOwned>(
        &self,
        ask: PeerRequest,
    ) -> io::Result<Result<T, PeerRaftError>> {
        let call = AddressedPeerRequest { to: Some((self.target, self.disk_id)), ask };
        decode_response(&self.link.send(serde_json::to_vec(&call)?)?.wait().await?)
    }

    /// Sends all chunks, and returns the follower's vote.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: &RaftSnapshot,
        chunk_timeout: Duration,
    ) -> io::Result<Vote> {
        let (mut offset, mut attempts) = (0, 0);
        loop {
            let chunk = chunk_at(vote, snapshot, offset);
            let (bytes, is_last) = (chunk.data.len(), chunk.done);
            let call = self.call::<SnapshotChunkResponse>(PeerRequest::Snapshot(chunk));
            attempts += 1;
            match with_timeout(chunk_timeout, call).await {
                Ok(response) => {
                    let theirs = Vote::from(response.map_err(io::Error::other)?.vote);
                    if is_last || theirs > vote {
                        return Ok(theirs);
                    }
                    (offset, attempts) = (offset + bytes, 0);
                }
                Err(_) if attempts < CHUNK_ATTEMPTS => tokio::time::sleep(RETRY_BACKOFF).await,
                Err(error) => return Err(error),
            }
        }
    }
}

impl RaftNetworkV2<Types> for RaftPeer {
    type SnapshotData = Vec<u8>;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        option: RPCOption,
    ) -> Result<AppendResult<Types>, RPCError<Types>> {
        let (previous, last) = (request.prev_log_id, request.last_log_id());
        let ask = PeerRequest::Append(request.into());
        if let Some(heartbeats) = self.heartbeats.as_mut().filter(|_| previous == last) {
            let call = AddressedPeerRequest { to: Some((self.target, self.disk_id)), ask };
            let link = &self.link;
            let send = || link.send(serde_json::to_vec(&call)?);
            let result = heartbeats.exchange(previous, option.hard_ttl(), send).await;
            return Ok(result.map_err(unreachable)?);
        }
        let response = self.call(ask).await.map_err(unreachable)?;
        let response: EncodedAppendResponse = response.map_err(|error| Unreachable::new(&error))?;
        Ok(response.into_result(previous, last).map_err(unreachable)?)
    }

    async fn vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let response = self.call(PeerRequest::Vote(request.into())).await.map_err(unreachable)?;
        let response: EncodedVoteResponse = response.map_err(|error| Unreachable::new(&error))?;
        Ok(response.into())
    }

    async fn pre_vote(
        &mut self,
        request: VoteRequest<Types>,
        _: RPCOption,
    ) -> Result<VoteResponse<Types>, RPCError<Types>> {
        let vote = request.vote;
        let response = self.call::<EncodedVoteResponse>(PeerRequest::PreVote(request.into())).await;
        // A name server of 0.5.0 knows no pre-vote, so only the vote itself can tell.
        if response.as_ref().is_err_and(|error| error.to_string().starts_with(UNREADABLE_REQUEST)) {
            return Ok(VoteResponse::new(vote, None, true));
        }
        let response = response.map_err(unreachable)?.map_err(|error| Unreachable::new(&error))?;
        Ok(response.into())
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: RaftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        option: RPCOption,
    ) -> Result<SnapshotResponse<Types>, StreamingError<Types>> {
        tokio::select! {
            closed = cancel => Err(closed.into()),
            sent = self.send_snapshot(vote, &snapshot, option.hard_ttl()) => {
                Ok(SnapshotResponse::new(sent.map_err(unreachable)?))
            }
        }
    }

    fn backoff(&self) -> Option<Backoff> {
        Some(Backoff::new(std::iter::repeat(RETRY_BACKOFF)))
    }
}
