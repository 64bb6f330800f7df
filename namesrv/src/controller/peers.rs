//! Requests between the name servers of a controller, and the connections for them.
//!
//! They are frames with opcode `Controller`, and JSON inside.

use super::types::{Node, NodeId, Types};
use openraft::error::{InstallSnapshotError, RPCError, RaftError, RemoteError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, InstallSnapshotRequest, InstallSnapshotResponse,
    VoteRequest, VoteResponse,
};
use ringmq_access::exchange::{self, Credentials, Exchange, Next};
use ringmq_rules::liveness::Opinion;
use ringmq_rules::set::Master;
use ringmq_rules::table::Order;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloArgs, Refusal};
use ringmq_schema::controller::{PeerMessage, PeerMessageArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, ANY_SHARD, FEATURE_ACCESS, FEATURE_AUTHENTICATE, HEADER_BYTES};
use ringmq_schema::limits::FETCH_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_service::tls::Dial;
use ringmq_tls::Stream;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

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

/// A connection to another name server. It connects when it is used.
#[derive(Debug)]
pub(super) struct Link {
    dial: Dial,
    address: String,
    stream: Option<Stream>,
}

impl Link {
    pub(super) fn new(dial: &Dial, address: &str) -> Link {
        Link { dial: dial.clone(), address: address.to_owned(), stream: None }
    }

    /// Asks, and waits for the answer. It may be cancelled at any time.
    pub(super) async fn call<T: DeserializeOwned>(&mut self, call: &Call) -> io::Result<T> {
        let body = serde_json::to_vec(call)?;
        // Only a whole exchange leaves the connection in a known state.
        if let Some(mut stream) = self.stream.take()
            && let Ok(answer) = exchange(&mut stream, &body).await
        {
            self.stream = Some(stream);
            return decode(&answer);
        }
        let mut stream = connect(&self.dial, &self.address).await?;
        let answer = exchange(&mut stream, &body).await?;
        self.stream = Some(stream);
        decode(&answer)
    }
}

fn decode<T: DeserializeOwned>(answer: &[u8]) -> io::Result<T> {
    let answer: Result<T, String> = serde_json::from_slice(answer)?;
    answer.map_err(io::Error::other)
}

async fn connect(dial: &Dial, address: &str) -> io::Result<Stream> {
    let socket = TcpStream::connect(address).await?;
    socket.set_nodelay(true)?;
    let mut stream = dial.secure(address, socket).await?;
    let mut out = Vec::new();
    FrameBuilder::new().request(&mut out, Opcode::Hello, ANY_SHARD, 1, &[], |fbb| {
        let client = Some(fbb.create_string("ringmq-namesrv"));
        let version = u16::from(frame::VERSION);
        Hello::create(fbb, &HelloArgs { version, client, ..HelloArgs::default() })
    });
    stream.write_all(&out).await?;
    stream.flush().await?;
    let hello = read(&mut stream).await?;
    let hello = frame::read_table::<HelloAnswer<'_>>(&hello).map_err(io::Error::other)?;
    if let Some(credentials) = dial.credentials()
        && hello.features() & FEATURE_AUTHENTICATE != 0
        && let Err(error) = authenticate(&mut stream, credentials).await
        && hello.features() & FEATURE_ACCESS != 0
    {
        return Err(error);
    }
    Ok(stream)
}

async fn authenticate(stream: &mut Stream, credentials: &Credentials) -> io::Result<()> {
    let (mut exchange, mut message) = Exchange::begin(credentials);
    loop {
        let mut out = Vec::new();
        FrameBuilder::new().request(&mut out, Opcode::Authenticate, ANY_SHARD, 1, &[], |fbb| {
            exchange::write(fbb, &message)
        });
        stream.write_all(&out).await?;
        stream.flush().await?;
        let answer = read(stream).await?;
        match exchange.answered(credentials, &answer).map_err(io::Error::other)? {
            Next::Done => return Ok(()),
            Next::Send(next, text) => (exchange, message) = (next, text),
        }
    }
}

async fn exchange(stream: &mut Stream, body: &[u8]) -> io::Result<Vec<u8>> {
    let mut out = Vec::new();
    FrameBuilder::new().request(&mut out, Opcode::Controller, ANY_SHARD, 2, &[], |fbb| {
        let body = Some(fbb.create_vector(body));
        PeerMessage::create(fbb, &PeerMessageArgs { body })
    });
    stream.write_all(&out).await?;
    stream.flush().await?;
    let table = read(stream).await?;
    let message = frame::read_table::<PeerMessage<'_>>(&table).map_err(io::Error::other)?;
    Ok(message.body().bytes().to_vec())
}

/// Reads the table of one answer.
async fn read(stream: &mut Stream) -> io::Result<Vec<u8>> {
    let mut bytes = vec![0; HEADER_BYTES];
    stream.read_exact(&mut bytes).await?;
    let limit = FETCH_BYTES_MAX as u32;
    let header = frame::parse_header(&bytes, limit).map_err(io::Error::other)?;
    let length = header.map_or(HEADER_BYTES, |header| header.length.get() as usize);
    bytes.resize(length, 0);
    stream.read_exact(&mut bytes[HEADER_BYTES..]).await?;
    let frame = frame::parse(&bytes, limit).map_err(io::Error::other)?;
    let frame = frame.ok_or_else(|| io::Error::other("half a frame"))?;
    if frame.header.status() == Status::Ok {
        return Ok(frame.table.to_vec());
    }
    let refusal = frame::read_table::<Refusal<'_>>(frame.table).ok();
    let message = refusal.and_then(|refusal| refusal.message()).unwrap_or_default();
    Err(io::Error::other(format!("{}: {message}", frame.header.status())))
}

/// Makes the connections of the Raft library.
#[derive(Debug)]
pub(super) struct Network(pub(super) Dial);

impl RaftNetworkFactory<Types> for Network {
    type Network = Peer;

    async fn new_client(&mut self, target: NodeId, node: &Node) -> Peer {
        Peer { target, disk: node.disk, link: Link::new(&self.0, &node.address) }
    }
}

/// One name server, as the Raft library sees it.
#[derive(Debug)]
pub(super) struct Peer {
    target: NodeId,
    disk: u64,
    link: Link,
}

impl Peer {
    async fn ask<T, E>(&mut self, ask: Ask) -> Result<T, RPCError<NodeId, Node, E>>
    where
        T: DeserializeOwned,
        E: DeserializeOwned + std::error::Error,
    {
        let call = Call { to: Some((self.target, self.disk)), ask };
        match self.link.call::<Result<T, E>>(&call).await {
            Ok(Ok(answer)) => Ok(answer),
            Ok(Err(error)) => Err(RPCError::RemoteError(RemoteError::new(self.target, error))),
            Err(error) => Err(RPCError::Unreachable(Unreachable::new(&error))),
        }
    }
}

type Failed<E> = RPCError<NodeId, Node, RaftError<NodeId, E>>;

impl RaftNetwork<Types> for Peer {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<Types>,
        _: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RPCError<NodeId, Node, RaftError<NodeId>>> {
        self.ask(Ask::Append(request)).await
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
