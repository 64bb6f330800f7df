//! Requests to the servers of a RocketMQ cluster.

use crate::rocketmq::codec::fields::Fields;
use crate::rocketmq::codec::frame::{self, Frame, Header, Limits};
use anyhow::{Context, anyhow, bail};
use bytes::BytesMut;
use std::collections::HashMap;
use std::sync::atomic::{AtomicI32, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::oneshot;
use tokio::task::AbortHandle;

const CONNECT_LIMIT: Duration = Duration::from_secs(5);
/// Longer than a server holds a request for messages.
const ANSWER_LIMIT: Duration = Duration::from_secs(30);
/// Larger than what a server returns at once: a few messages of at most 4 MiB, and a list of all topics.
const LIMITS: Limits = Limits { frame_bytes: 64 << 20, header_bytes: 1 << 20 };

/// The servers, with one connection to each.
#[derive(Debug)]
pub(super) struct Servers {
    /// host:port of each name server.
    names: Vec<String>,
    connections: tokio::sync::Mutex<HashMap<String, Arc<Connection>>>,
}

impl Servers {
    pub(super) fn new(names: &str) -> Servers {
        let names = names.split([';', ',']).map(str::trim).filter(|name| !name.is_empty());
        Servers { names: names.map(str::to_owned).collect(), connections: Default::default() }
    }

    /// Asks the first name server that answers.
    pub(super) async fn ask_names(&self, code: i32, fields: Fields) -> anyhow::Result<Frame> {
        let mut last = anyhow!("no name server is given");
        for name in &self.names {
            match self.ask(name, code, fields.clone()).await {
                Ok(answer) => return Ok(answer),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    /// Asks one server.
    pub(super) async fn ask(
        &self,
        address: &str,
        code: i32,
        fields: Fields,
    ) -> anyhow::Result<Frame> {
        let mut connections = self.connections.lock().await;
        let known = connections.get(address).filter(|known| known.is_open()).cloned();
        let connection = match known {
            Some(known) => known,
            None => {
                let new = Arc::new(Connection::open(address).await?);
                connections.insert(address.to_owned(), Arc::clone(&new));
                new
            }
        };
        drop(connections);
        connection.ask(code, fields).await.with_context(|| format!("RocketMQ at {address}"))
    }
}

/// Who waits for which answer; `None`: the connection is closed.
type Waiting = Arc<Mutex<Option<HashMap<i32, oneshot::Sender<Frame>>>>>;

#[derive(Debug)]
struct Connection {
    writer: tokio::sync::Mutex<OwnedWriteHalf>,
    waiting: Waiting,
    next: AtomicI32,
    reading: AbortHandle,
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.reading.abort();
    }
}

fn lock(waiting: &Waiting) -> MutexGuard<'_, Option<HashMap<i32, oneshot::Sender<Frame>>>> {
    waiting.lock().unwrap_or_else(PoisonError::into_inner)
}

impl Connection {
    async fn open(address: &str) -> anyhow::Result<Connection> {
        let connecting = tokio::time::timeout(CONNECT_LIMIT, TcpStream::connect(address)).await;
        let stream = connecting
            .map_err(|_| anyhow!("no response within {} s", CONNECT_LIMIT.as_secs()))
            .and_then(|connected| connected.map_err(Into::into))
            .with_context(|| format!("RocketMQ at {address} cannot be reached"))?;
        stream.set_nodelay(true)?;
        let (reader, writer) = stream.into_split();
        let waiting = Waiting::new(Mutex::new(Some(HashMap::new())));
        let answers = Arc::clone(&waiting);
        let reading = tokio::spawn(async move {
            if let Err(error) = read(reader, &answers).await {
                tracing::debug!("a connection to RocketMQ ended: {error:#}");
            }
            // Requests that wait end with an error.
            lock(&answers).take();
        });
        let (writer, next) = (writer.into(), AtomicI32::new(0));
        Ok(Connection { writer, waiting, next, reading: reading.abort_handle() })
    }

    fn is_open(&self) -> bool {
        lock(&self.waiting).is_some()
    }

    async fn ask(&self, code: i32, fields: Fields) -> anyhow::Result<Frame> {
        let number = self.next.fetch_add(1, Ordering::Relaxed);
        let (sender, answer) = oneshot::channel();
        match &mut *lock(&self.waiting) {
            Some(waiting) => drop(waiting.insert(number, sender)),
            None => bail!("the connection was closed"),
        }
        let request = frame::write(&Header::request(code, number, fields), b"");
        self.writer.lock().await.write_all(&request).await?;
        let answer = tokio::time::timeout(ANSWER_LIMIT, answer).await;
        if answer.is_err() {
            if let Some(waiting) = &mut *lock(&self.waiting) {
                waiting.remove(&number);
            }
            bail!("no response within {} s", ANSWER_LIMIT.as_secs());
        }
        answer?.context("the connection was closed")
    }
}

async fn read(mut reader: OwnedReadHalf, waiting: &Waiting) -> anyhow::Result<()> {
    let mut input = BytesMut::new();
    loop {
        while let Some(frame) = frame::take(&mut input, LIMITS).map_err(|error| anyhow!(error))? {
            // Servers also ask clients, for example who is in a group. Nobody has to answer.
            if !frame.header.is_answer() {
                continue;
            }
            let waits = lock(waiting).as_mut().and_then(|all| all.remove(&frame.header.opaque));
            // Otherwise the answer is too late.
            if let Some(waits) = waits {
                let _ = waits.send(frame);
            }
        }
        if reader.read_buf(&mut input).await? == 0 {
            bail!("the server closed it");
        }
    }
}

/// Refuses an answer with another code than this.
pub(super) fn check(answer: &Frame, codes: &[i32]) -> anyhow::Result<()> {
    let Header { code, remark, .. } = &answer.header;
    if codes.contains(code) {
        return Ok(());
    }
    let remark = remark.as_deref().unwrap_or("no reason given");
    // A remark may have the lines of a Java exception.
    let first = remark.lines().next().unwrap_or_default();
    bail!("RocketMQ refused it with code {code}: {first}")
}
