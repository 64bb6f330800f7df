//! Connections to the servers of a RocketMQ cluster.

use super::errors::{PermanentError, RemotingError};
use anyhow::{Context, anyhow, bail};
use bytes::BytesMut;
use ringmq::access::AccessKey;
use ringmq_gateway_rocketmq::codec::codes::response;
use ringmq_gateway_rocketmq::codec::fields::HeaderFields;
use ringmq_gateway_rocketmq::codec::frame::{self, FrameLimits, RemotingFrame, RemotingHeader};
use ringmq_gateway_rocketmq::codec::signature;
use ringmq_tls::{MaybeTlsStream, TlsConnector};
use std::cell::{Cell, RefCell};
use std::collections::{HashMap, HashSet};
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Longer than a server holds a long poll.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(30);
/// Larger than what a server returns at once: a few messages of at most 4 MiB, and a list of all topics.
const LIMITS: FrameLimits = FrameLimits { frame_bytes: 64 << 20, header_bytes: 1 << 20 };
/// Free space for one read from a socket.
const READ_BYTES: usize = 64 << 10;

/// How a RocketMQ cluster is reached.
#[derive(Debug, Clone)]
pub struct SourceConfig {
    /// The name servers: `host:port`, separated by `;`.
    pub name_servers: String,
    /// The consumer group as which messages are read. Nothing is committed for it.
    pub group: String,
    /// Signs the requests.
    pub key: Option<AccessKey>,
    /// Encrypts the connections.
    pub tls: Option<TlsConnector>,
}

/// The connection to a server, if there is one. It is locked while it is opened.
type ConnectionSlot = Rc<tokio::sync::Mutex<Option<Rc<SourceConnection>>>>;

/// The source's servers, with one connection to each.
#[derive(Debug)]
pub(super) struct SourceConnections {
    source: Rc<SourceConfig>,
    connections: RefCell<HashMap<String, ConnectionSlot>>,
}

impl SourceConnections {
    pub(super) fn new(source: &SourceConfig) -> SourceConnections {
        SourceConnections { source: Rc::new(source.clone()), connections: RefCell::default() }
    }

    pub(super) fn name_servers(&self) -> impl Iterator<Item = &str> {
        self.source.name_servers.split([';', ',']).map(str::trim).filter(|name| !name.is_empty())
    }

    /// Returns the connection to a server.
    pub(super) async fn connection(&self, address: &str) -> anyhow::Result<Rc<SourceConnection>> {
        let slot = Rc::clone(self.connections.borrow_mut().entry(address.to_owned()).or_default());
        // The timeout includes the wait while another task connects.
        let connecting = tokio::time::timeout(CONNECT_TIMEOUT, async {
            let mut slot = slot.lock().await;
            if let Some(known) =
                slot.as_ref().filter(|known| lock_pending_responses(&known.pending).is_some())
            {
                return Ok(Rc::clone(known));
            }
            let new = SourceConnection::open(&self.source, address).await?;
            Ok(Rc::clone(slot.insert(Rc::new(new))))
        });
        let timed_out = |_| Err(anyhow!("no response within {} s", CONNECT_TIMEOUT.as_secs()));
        let link = connecting.await.unwrap_or_else(timed_out);
        link.with_context(|| format!("RocketMQ at {address} cannot be reached"))
    }
}

/// The requests in flight, by opaque; `None`: the connection is closed.
type PendingResponses = Arc<Mutex<Option<HashMap<i32, oneshot::Sender<RemotingFrame>>>>>;

/// A remoting connection to a source server. It never reconnects, so all its responses come from
/// one incarnation of one server.
pub(super) struct SourceConnection {
    pub(super) address: String,
    pub(super) source: Rc<SourceConfig>,
    writer: tokio::sync::Mutex<WriteHalf<MaybeTlsStream>>,
    pending: PendingResponses,
    next_opaque: Cell<i32>,
    /// The server's release, as RocketMQ numbers them. `None`: it has not responded yet.
    pub(super) version: Cell<Option<i32>>,
    /// [`SourceConnection::committed_offsets`] has found that the server is a gateway of RingMQ.
    pub(super) is_gateway: Cell<bool>,
    /// The topics from which the server has rejected a pull, because they are another group's.
    pub(super) foreign_retry_topics: RefCell<HashSet<String>>,
    reader_task: AbortHandle,
}

impl std::fmt::Debug for SourceConnection {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

impl Drop for SourceConnection {
    fn drop(&mut self) {
        self.reader_task.abort();
    }
}

fn lock_pending_responses(
    pending: &PendingResponses,
) -> MutexGuard<'_, Option<HashMap<i32, oneshot::Sender<RemotingFrame>>>> {
    pending.lock().unwrap_or_else(PoisonError::into_inner)
}

impl SourceConnection {
    async fn open(source: &Rc<SourceConfig>, address: &str) -> anyhow::Result<SourceConnection> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let stream = match &source.tls {
            Some(tls) => tls.connect(address, socket).await.map_err(tls_error)?,
            None => MaybeTlsStream::new(socket, None),
        };
        let (reader, writer) = tokio::io::split(stream);
        let pending = PendingResponses::new(Mutex::new(Some(HashMap::new())));
        let reader_pending = Arc::clone(&pending);
        let reading = tokio::spawn(async move {
            if let Err(error) = read_responses(reader, &reader_pending).await {
                tracing::debug!("a connection to RocketMQ ended: {error:#}");
            }
            // Fails the requests in flight.
            lock_pending_responses(&reader_pending).take();
        });
        Ok(SourceConnection {
            address: address.to_owned(),
            source: Rc::clone(source),
            writer: writer.into(),
            pending,
            next_opaque: Cell::new(0),
            version: Cell::new(None),
            is_gateway: Cell::new(false),
            foreign_retry_topics: RefCell::default(),
            reader_task: reading.abort_handle(),
        })
    }

    /// Sends a request. A response is an error unless it is a success or has one of
    /// `accepted_codes`.
    pub(super) async fn call(
        &self,
        code: i32,
        fields: HeaderFields,
        accepted_codes: &[i32],
    ) -> anyhow::Result<RemotingFrame> {
        let Ok(response) =
            tokio::time::timeout(RESPONSE_TIMEOUT, self.round_trip(code, fields)).await
        else {
            // A firewall may have dropped the connection.
            lock_pending_responses(&self.pending).take();
            bail!(
                "RocketMQ at {}: no response within {} s",
                self.address,
                RESPONSE_TIMEOUT.as_secs()
            );
        };
        let response = response.with_context(|| format!("RocketMQ at {}", self.address))?;
        self.version.set(Some(response.header.version));
        let RemotingHeader { code, remark, .. } = &response.header;
        if *code == response::SUCCESS || accepted_codes.contains(code) {
            return Ok(response);
        }
        // A remark may have the lines of a Java exception.
        let remark = remark.as_deref().and_then(|remark| remark.lines().next());
        let remark = remark.unwrap_or("no reason given").to_owned();
        let advice = match *code {
            response::GROUP_NOT_EXIST => format!(
                "create the group {} in the source, or name another with --source-group",
                self.source.group
            ),
            // The ACLs of 4.x deny with an exception.
            _ if *code == response::NO_PERMISSION || remark.contains("AclException") => {
                "--source-key-file needs the access key of a user who may read everything"
                    .to_owned()
            }
            _ => String::new(),
        };
        let rejected = RemotingError { address: self.address.clone(), code: *code, remark };
        if advice.is_empty() {
            return Err(rejected.into());
        }
        Err(PermanentError(format!("{}; {advice}", rejected.to_string().trim_end_matches('.')))
            .into())
    }

    async fn round_trip(
        &self,
        code: i32,
        mut fields: HeaderFields,
    ) -> anyhow::Result<RemotingFrame> {
        let opaque = self.next_opaque.replace(self.next_opaque.get().wrapping_add(1));
        let (sender, response) = oneshot::channel();
        let closed = || match self.version.get().is_some() || self.source.tls.is_some() {
            true => "the connection was closed",
            false => "the connection was closed; if the server requires TLS, use --source-tls-ca",
        };
        lock_pending_responses(&self.pending).as_mut().with_context(closed)?.insert(opaque, sender);
        if let Some(key) = &self.source.key {
            fields = signature::sign(fields, key);
        }
        let request = frame::encode(&RemotingHeader::request(code, opaque, fields), b"");
        let mut writer = self.writer.lock().await;
        writer.write_all(&request).await?;
        writer.flush().await?;
        drop(writer);
        response.await.ok().with_context(closed)
    }
}

/// Makes TLS protocol errors permanent: a retry does not fix an untrusted certificate.
fn tls_error(error: std::io::Error) -> anyhow::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<ringmq_tls::rustls::Error>()) {
        Some(cause) => {
            let advice = "check --source-tls-ca, --source-tls-name and --source-tls-cert";
            PermanentError(format!("TLS failed: {cause}; {advice}")).into()
        }
        None => anyhow!(error).context("TLS failed"),
    }
}

async fn read_responses(
    mut reader: ReadHalf<MaybeTlsStream>,
    pending: &PendingResponses,
) -> anyhow::Result<()> {
    let mut input = BytesMut::new();
    loop {
        while let Some(frame) = frame::decode(&mut input, LIMITS).map_err(|error| anyhow!(error))? {
            // Servers also send requests to clients, for example about group members. These need no
            // response.
            if !frame.header.is_response() {
                continue;
            }
            let waiter = lock_pending_responses(pending)
                .as_mut()
                .and_then(|all| all.remove(&frame.header.opaque));
            // Otherwise the response is too late.
            if let Some(waiter) = waiter {
                let _ = waiter.send(frame);
            }
        }
        if input.capacity() == input.len() {
            input.reserve(frame::missing_bytes(&input).max(READ_BYTES));
        }
        if reader.read_buf(&mut input).await? == 0 {
            bail!("the server closed it");
        }
    }
}
