//! Connections to the servers of a RocketMQ cluster.

use super::errors::{Permanent, Rejected};
use anyhow::{Context, anyhow, bail};
use bytes::BytesMut;
use ringmq::access::AccessKey;
use ringmq_gateway_rocketmq::codec::codes::answer;
use ringmq_gateway_rocketmq::codec::fields::Fields;
use ringmq_gateway_rocketmq::codec::frame::{self, Frame, Header, Limits};
use ringmq_gateway_rocketmq::codec::signature;
use ringmq_tls::{Connector, Stream};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::rc::Rc;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt, ReadHalf, WriteHalf};
use tokio::net::TcpStream;
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Longer than a server holds a request for messages.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Larger than what a server returns at once: a few messages of at most 4 MiB, and a list of all topics.
const LIMITS: Limits = Limits { frame_bytes: 64 << 20, header_bytes: 1 << 20 };
/// Free space for one read from a socket.
const READ_BYTES: usize = 64 << 10;

/// How a RocketMQ cluster is reached.
#[derive(Debug, Clone)]
pub struct Source {
    /// Its name servers: `host:port`, separated by `;`.
    pub name_servers: String,
    /// The consumer group as which messages are read. Nothing is committed for it.
    pub group: String,
    /// Signs the requests.
    pub key: Option<AccessKey>,
    /// Encrypts the connections.
    pub tls: Option<Connector>,
}

/// The connection to a server, or the place for it. It is locked while it is opened.
type Slot = Rc<tokio::sync::Mutex<Option<Rc<Link>>>>;

/// The servers, with one connection to each.
#[derive(Debug)]
pub(super) struct Servers {
    source: Rc<Source>,
    links: RefCell<HashMap<String, Slot>>,
}

impl Servers {
    pub(super) fn new(source: &Source) -> Servers {
        Servers { source: Rc::new(source.clone()), links: RefCell::default() }
    }

    pub(super) fn name_servers(&self) -> impl Iterator<Item = &str> {
        self.source.name_servers.split([';', ',']).map(str::trim).filter(|name| !name.is_empty())
    }

    /// Returns the connection to a server.
    pub(super) async fn link(&self, address: &str) -> anyhow::Result<Rc<Link>> {
        let slot = Rc::clone(self.links.borrow_mut().entry(address.to_owned()).or_default());
        // The time counts while another task connects, too.
        let connecting = tokio::time::timeout(CONNECT_LIMIT, async {
            let mut slot = slot.lock().await;
            if let Some(known) = slot.as_ref().filter(|known| lock(&known.waiting).is_some()) {
                return Ok(Rc::clone(known));
            }
            let new = Link::open(&self.source, address).await?;
            Ok(Rc::clone(slot.insert(Rc::new(new))))
        });
        let silent = |_| Err(anyhow!("no response within {} s", CONNECT_LIMIT.as_secs()));
        let link = connecting.await.unwrap_or_else(silent);
        link.with_context(|| format!("RocketMQ at {address} cannot be reached"))
    }
}

/// Who waits for which response; `None`: the connection is closed.
type Waiting = Arc<Mutex<Option<HashMap<i32, oneshot::Sender<Frame>>>>>;

/// A connection. It is never opened again, so all its responses come from one run of one server.
pub(super) struct Link {
    pub(super) address: String,
    pub(super) source: Rc<Source>,
    writer: tokio::sync::Mutex<WriteHalf<Stream>>,
    waiting: Waiting,
    next: Cell<i32>,
    /// The server's release, as RocketMQ numbers them. `None`: it has not responded yet.
    pub(super) version: Cell<Option<i32>>,
    /// [`Link::offsets`] has found that the server is a gateway of RingMQ.
    pub(super) is_gateway: Cell<bool>,
    reading: AbortHandle,
}

impl std::fmt::Debug for Link {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(&self.address)
    }
}

impl Drop for Link {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

fn lock(waiting: &Waiting) -> MutexGuard<'_, Option<HashMap<i32, oneshot::Sender<Frame>>>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Link {
    async fn open(source: &Rc<Source>, address: &str) -> anyhow::Result<Link> {
        let socket = TcpStream::connect(address).await?;
        socket.set_nodelay(true)?;
        let stream = match &source.tls {
            Some(tls) => tls.connect(address, socket).await.map_err(tls_error)?,
            None => Stream::new(socket, None),
        };
        let (reader, writer) = tokio::io::split(stream);
        let waiting = Waiting::new(Mutex::new(Some(HashMap::new())));
        let answers = Arc::clone(&waiting);
        let reading = tokio::spawn(async move {
            if let Err(error) = read(reader, &answers).await {
                tracing::debug!("a connection to RocketMQ ended: {error:#}");
            }
            // Requests that wait end with an error.
            lock(&answers).take();
        });
        Ok(Link {
            address: address.to_owned(),
            source: Rc::clone(source),
            writer: writer.into(),
            waiting,
            next: Cell::new(0),
            version: Cell::new(None),
            is_gateway: Cell::new(false),
            reading: reading.abort_handle(),
        })
    }

    /// Sends a request. A response is an error unless it is a success or has one of the codes `also`.
    pub(super) async fn ask(
        &self,
        code: i32,
        fields: Fields,
        also: &[i32],
    ) -> anyhow::Result<Frame> {
        let Ok(found) = tokio::time::timeout(ANSWER_LIMIT, self.exchange(code, fields)).await
        else {
            // A firewall may have dropped the connection.
            lock(&self.waiting).take();
            bail!("RocketMQ at {}: no response within {} s", self.address, ANSWER_LIMIT.as_secs());
        };
        let found = found.with_context(|| format!("RocketMQ at {}", self.address))?;
        self.version.set(Some(found.header.version));
        let Header { code, remark, .. } = &found.header;
        if *code == answer::SUCCESS || also.contains(code) {
            return Ok(found);
        }
        // A remark may have the lines of a Java exception.
        let remark = remark.as_deref().and_then(|remark| remark.lines().next());
        let remark = remark.unwrap_or("no reason given").to_owned();
        let advice = match *code {
            answer::GROUP_NOT_EXIST => format!(
                "create the group {} in the source, or name another with --source-group",
                self.source.group
            ),
            // The ACLs of 4.x deny with an exception.
            _ if *code == answer::NO_PERMISSION || remark.contains("AclException") => {
                "--source-key-file needs the access key of a user who may read everything"
                    .to_owned()
            }
            _ => String::new(),
        };
        let rejected = Rejected { address: self.address.clone(), code: *code, remark };
        if advice.is_empty() {
            return Err(rejected.into());
        }
        Err(Permanent(format!("{}; {advice}", rejected.to_string().trim_end_matches('.'))).into())
    }

    async fn exchange(&self, code: i32, mut fields: Fields) -> anyhow::Result<Frame> {
        let number = self.next.replace(self.next.get().wrapping_add(1));
        let (sender, response) = oneshot::channel();
        let closed = || match self.version.get().is_some() || self.source.tls.is_some() {
            true => "the connection was closed",
            false => "the connection was closed; if the server requires TLS, use --source-tls-ca",
        };
        lock(&self.waiting).as_mut().with_context(closed)?.insert(number, sender);
        if let Some(key) = &self.source.key {
            fields = signature::sign(fields, key);
        }
        let request = frame::write(&Header::request(code, number, fields), b"");
        let mut writer = self.writer.lock().await;
        writer.write_all(&request).await?;
        writer.flush().await?;
        drop(writer);
        response.await.ok().with_context(closed)
    }
}

/// A certificate that is not trusted stays so.
fn tls_error(error: std::io::Error) -> anyhow::Error {
    match error.get_ref().and_then(|cause| cause.downcast_ref::<ringmq_tls::rustls::Error>()) {
        Some(cause) => {
            let advice = "check --source-tls-ca, --source-tls-name and --source-tls-cert";
            Permanent(format!("TLS failed: {cause}; {advice}")).into()
        }
        None => anyhow!(error).context("TLS failed"),
    }
}

async fn read(mut reader: ReadHalf<Stream>, waiting: &Waiting) -> anyhow::Result<()> {
    let mut input = BytesMut::new();
    loop {
        while let Some(frame) = frame::take(&mut input, LIMITS).map_err(|error| anyhow!(error))? {
            // Servers also ask clients, for example who is in a group. Nobody has to respond.
            if !frame.header.is_answer() {
                continue;
            }
            let waits = lock(waiting).as_mut().and_then(|all| all.remove(&frame.header.opaque));
            // Otherwise the response is too late.
            if let Some(waits) = waits {
                let _ = waits.send(frame);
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
