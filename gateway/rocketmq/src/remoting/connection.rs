//! One connection of a client.
//!
//! Invariants:
//! - requests run concurrently, so that a long poll delays nothing. Plain sends need no task
//!   (`handlers/fast_send.rs`), other short ones share one, and every other request has its own;
//! - memory is bounded: no more is read while requests of `request_bytes_max` are under way, and a
//!   client that takes nothing is closed after `write_timeout`;
//! - one-way requests beyond `requests_max` wait unread, since nobody would see them refused;
//! - polls end with their connection. What a client sent before it left is still stored.

use crate::RocketMq;
use crate::clients::Line;
use crate::codec::codes::answer;
use crate::codec::fields::Fields;
use crate::codec::frame::{self, Frame, Header, Limits};
use crate::codec::refusal::Refusal;
use crate::codec::signature;
use crate::remoting::consuming::Consuming;
use crate::remoting::handlers::{
    Answer, Call, FastSends, is_poll, is_route, is_send, is_short_send, queue_key,
};
use crate::remoting::order::{Order, Turn};
use crate::remoting::proxy_protocol;
use crate::remoting::send_order::{SendOrder, SendTurn};
use crate::remoting::sends::Sends;
use crate::signatures::{Sender, Senders, Unknown};
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringmq::gateway::{IdleTimer, WakeFilter};
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::socket::{Visitor, idle_error, within};
use ringmq_gateway_base::stalls::LARGE_BYTES;
use ringmq_gateway_base::tls;
use std::collections::{HashMap, HashSet};
use std::future::poll_fn;
use std::io::{self, Cursor, IoSlice};
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::atomic::{AtomicI32, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::Poll;
use std::time::{Duration, Instant};
use tokio::io::{self as sockets, AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::task::coop::unconstrained;
use tokio::time::timeout;

/// Room made for each read.
const READ_BYTES: usize = 16 << 10;

/// A long frame gets at most this many times the space of what has arrived, whatever it announces.
const READ_AHEAD: usize = 16;

/// After this many bytes of requests without a pause, other tasks and the connection's writer run.
const TURN_BYTES: usize = 256 << 10;

/// Most frames that one write sends.
const FRAMES_TOGETHER: usize = 64;

/// How often a client is looked at that does not take its answers.
const SLOW_PAUSE: Duration = Duration::from_millis(20);

/// A frame: what is before its body, and the body.
type Sent = [Bytes; 2];

/// Both directions of a connection, with or without TLS.
type Halves = (Box<dyn AsyncRead + Unpin + Send>, Writer);
type Writer = Box<dyn AsyncWrite + Unpin + Send>;

/// The sending half of a connection, and whom it connects.
#[derive(Debug)]
pub(crate) struct Link {
    /// The client's address.
    pub(crate) peer: SocketAddr,
    /// The same as text, which each of its messages gets.
    pub(crate) born_host: String,
    /// The address at which the client reached the gateway.
    pub(crate) host: IpAddr,
    /// The broker whose port this is. The port for name server requests has none.
    pub(crate) broker: Option<Arc<str>>,
    out: mpsc::UnboundedSender<Sent>,
    /// Bytes that wait to be sent.
    waiting: AtomicUsize,
    running: AtomicUsize,
    opaque: AtomicI32,
    /// Who waits for answers of the client, by the number of the request.
    asked: Mutex<HashMap<i32, oneshot::Sender<Frame>>>,
    consuming: Mutex<Consuming>,
    pub(super) senders: Senders,
    /// With access control, the topics whose routes the client has got.
    routed: Mutex<HashSet<Box<str>>>,
}

impl Link {
    pub(crate) fn routed(&self) -> MutexGuard<'_, HashSet<Box<str>>> {
        self.routed.lock().expect("nothing panics with it locked")
    }

    fn send(&self, header: &Header, body: Bytes) {
        self.send_encoded(frame::head(header, body.len()), body);
    }

    pub(super) fn send_encoded(&self, head: Bytes, body: Bytes) {
        self.waiting.fetch_add(head.len() + body.len(), Relaxed);
        // The connection may have closed.
        let _ = self.out.send([head, body]);
    }

    /// Sends a request to the client that it does not answer.
    pub(crate) fn notify(&self, code: i32, fields: Fields, body: &[u8]) {
        let opaque = self.opaque.fetch_add(1, Relaxed);
        self.send(&Header::one_way(code, opaque, fields), Bytes::copy_from_slice(body));
    }

    /// Sends a request to the client and waits for the answer, at most this long.
    pub(crate) async fn ask(
        &self,
        code: i32,
        fields: Fields,
        body: &[u8],
        limit: Duration,
    ) -> Option<Frame> {
        let opaque = self.opaque.fetch_add(1, Relaxed);
        let (answer, answered) = oneshot::channel();
        self.asked().insert(opaque, answer);
        self.send(&Header::request(code, opaque, fields), Bytes::copy_from_slice(body));
        let answered = timeout(limit, answered).await;
        self.asked().remove(&opaque);
        answered.ok()?.ok()
    }

    fn asked(&self) -> MutexGuard<'_, HashMap<i32, oneshot::Sender<Frame>>> {
        self.asked.lock().expect("nothing panics with it locked")
    }

    pub(super) fn consuming(&self) -> MutexGuard<'_, Consuming> {
        self.consuming.lock().expect("nothing panics with it locked")
    }

    /// Bytes that wait until the client takes them.
    pub(crate) fn waiting_bytes(&self) -> usize {
        self.waiting.load(Relaxed)
    }

    /// Waits until no more than this many bytes wait for the client.
    pub(crate) async fn until_taken(&self, most: usize) {
        while self.waiting_bytes() > most {
            tokio::time::sleep(SLOW_PAUSE).await;
        }
    }

    /// Whether the connection is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.out.is_closed()
    }

    /// Waits until the connection is gone.
    pub(crate) async fn closed(&self) {
        self.out.closed().await;
    }

    /// Counts a request, unless `max` are running.
    pub(crate) fn admit(self: &Arc<Self>, max: usize) -> Result<Running, Refusal> {
        let count = self.running.fetch_add(1, Relaxed);
        let running = Running(Arc::clone(self));
        if count < max {
            return Ok(running);
        }
        let text = format!("the connection has {max} requests in flight, which is the limit");
        Err(Refusal::new(answer::SYSTEM_BUSY, text))
    }
}

/// Counts a running request.
pub(crate) struct Running(Arc<Link>);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.running.fetch_sub(1, Relaxed);
    }
}

/// Serves a connection until it ends.
pub(crate) async fn serve(
    rocketmq: Arc<RocketMq>,
    mut stream: TcpStream,
    broker: Option<Arc<str>>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    let (mut peer, mut host) = (stream.peer_addr()?, stream.local_addr()?.ip());
    let idle = rocketmq.config.idle_timeout;
    if let Some((from, to)) = proxy_protocol::read(&mut stream, &mut input, idle).await? {
        // The name server on this machine passes a client on, which reached it at this address.
        if host.is_loopback() {
            host = to.ip();
        }
        // Rules may count only from some addresses, so not everybody may name one.
        if !rocketmq.config.access || rocketmq.is_name_server(peer.ip()).await {
            peer = from;
        }
    }
    let host = rocketmq.config.advertise.unwrap_or(host);
    if input.is_empty() && within(idle, stream.read_buf(&mut input)).await? == 0 {
        return Ok(());
    }
    let (reader, writer) = stream.into_split();
    let (halves, certified): (Halves, _) = if rocketmq.tls.is_encrypted(input[0], false)? {
        // What was read already belongs to the encrypted bytes.
        let whole = sockets::join(Cursor::new(input.split().freeze()).chain(reader), writer);
        let (stream, certified) = within(idle, rocketmq.tls.accept(whole, tls::ANY)).await?;
        let (reader, writer) = sockets::split(stream);
        ((Box::new(reader), Box::new(writer)), certified)
    } else {
        ((Box::new(reader), Box::new(writer)), None)
    };
    let (out, frames) = mpsc::unbounded_channel();
    let (waiting, running, opaque, asked) = Default::default();
    let consuming =
        Mutex::new(Consuming::new(rocketmq.config.groups_max, rocketmq.config.locks_max));
    let link = Arc::new(Link {
        peer,
        born_host: peer.to_string(),
        host,
        broker,
        out,
        waiting,
        running,
        opaque,
        asked,
        consuming,
        routed: Mutex::default(),
        senders: Senders::new(Visitor { address: peer.ip(), certified }),
    });
    let served = both(&rocketmq, &link, halves, input, frames).await;
    rocketmq.clients.disconnected(&Line::Remoting(link));
    served
}

/// Reads and writes until one of both ends.
async fn both(
    rocketmq: &Arc<RocketMq>,
    link: &Arc<Link>,
    (reader, writer): Halves,
    input: BytesMut,
    frames: mpsc::UnboundedReceiver<Sent>,
) -> io::Result<()> {
    let room = Arc::new(Semaphore::new(rocketmq.config.request_bytes_max));
    // Only this task locks it, but the task can move between threads.
    let fast = Mutex::new(FastSends::new(rocketmq, link, &room));
    let mut reading = pin!(read(rocketmq, link, &room, &fast, reader, input));
    // A client that never pauses would leave nothing of the task's budget for its responses.
    let mut writing = pin!(unconstrained(write(rocketmq, link, &fast, writer, frames)));
    poll_fn(|context| {
        let read = reading.as_mut().poll(context);
        lock(&fast).end_turn();
        let written = writing.as_mut().poll(context);
        if read.is_ready() { read } else { written }
    })
    .await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the connection")
}

async fn write(
    rocketmq: &RocketMq,
    link: &Link,
    fast: &Mutex<FastSends<'_>>,
    mut writer: Writer,
    mut frames: mpsc::UnboundedReceiver<Sent>,
) -> io::Result<()> {
    let limit = rocketmq.config.write_timeout;
    let mut waiting = Vec::with_capacity(FRAMES_TOGETHER);
    let mut responses = Vec::new();
    let mut arrivals = WakeFilter::default();
    loop {
        // The link keeps the channel open. Fast responses need no waker: this task has written them.
        poll_fn(|context| {
            std::mem::swap(&mut responses, &mut lock(fast).responses);
            let received = arrivals
                .poll(context, |it| frames.poll_recv_many(it, &mut waiting, FRAMES_TOGETHER));
            if responses.is_empty() { received.map(drop) } else { Poll::Ready(()) }
        })
        .await;
        if waiting.is_empty() {
            write_all(&mut writer, &mut [IoSlice::new(&responses)], limit).await?;
        } else {
            let mut slices = vec![IoSlice::new(&responses)];
            slices.extend(waiting.iter().flatten().map(|part| IoSlice::new(part)));
            write_all(&mut writer, &mut slices, limit).await?;
            link.waiting.fetch_sub(waiting.iter().flatten().map(Bytes::len).sum(), Relaxed);
            waiting.clear();
        }
        responses.clear();
        responses.shrink_to(READ_BYTES);
    }
}

async fn write_all(
    writer: &mut Writer,
    mut rest: &mut [IoSlice<'_>],
    limit: Duration,
) -> io::Result<()> {
    while !rest.is_empty() {
        let written = in_time(limit, writer.write_vectored(rest)).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, written);
    }
    // Encrypted bytes may wait for others.
    in_time(limit, writer.flush()).await
}

/// Limits a write. Most do not wait, and get no timer.
async fn in_time<T>(limit: Duration, write: impl Future<Output = io::Result<T>>) -> io::Result<T> {
    let mut write = pin!(write);
    if let Some(written) = write.as_mut().now_or_never() {
        return written;
    }
    let late =
        || io::Error::new(io::ErrorKind::TimedOut, "the client is not reading its responses");
    timeout(limit, write).await.unwrap_or_else(|_| Err(late()))
}

async fn read(
    rocketmq: &Arc<RocketMq>,
    link: &Arc<Link>,
    room: &Arc<Semaphore>,
    fast: &Mutex<FastSends<'_>>,
    mut reader: impl AsyncRead + Unpin,
    mut input: BytesMut,
) -> io::Result<()> {
    let config = &rocketmq.config;
    let limits =
        Limits { frame_bytes: config.frame_bytes_max, header_bytes: config.header_bytes_max };
    let mut tasks = RequestTasks::new(rocketmq, link, room);
    let mut idle = IdleTimer::new(config.idle_timeout);
    let mut turn_bytes = 0;
    loop {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        while let Some(raw) = frame::peek(&input, limits).map_err(invalid)? {
            let bytes = raw.bytes();
            turn_bytes += bytes;
            let order = &tasks.send_order;
            let sent = poll_fn(|it| Poll::Ready(lock(fast).try_unparsed(&raw, order, it))).await;
            if sent.is_some() {
                bytes::Buf::advance(&mut input, bytes);
            } else if let Some(frame) = frame::take(&mut input, limits).map_err(invalid)? {
                if frame.header.is_answer() {
                    // The client may answer too late, or what nobody asked.
                    if let Some(waits) = link.asked().remove(&frame.header.opaque) {
                        let _ = waits.send(frame);
                    }
                    continue;
                }
                let sent = poll_fn(|it| Poll::Ready(lock(fast).try_parsed(&frame, order, it)));
                if !is_send(frame.header.code) || sent.await.is_none() {
                    tasks.start(frame).await;
                }
            }
            if turn_bytes >= TURN_BYTES {
                turn_bytes = 0;
                tokio::task::yield_now().await;
            }
        }
        // A buffer that doubles until a batch fits would copy it, and take a read for each step.
        let missing = frame::missing_bytes(&input).min(READ_AHEAD * input.len());
        input.reserve(missing.max(READ_BYTES));
        idle.restart(config.idle_timeout);
        let mut reading = pin!(reader.read_buf(&mut input));
        let read = poll_fn(|context| {
            let read = reading.as_mut().poll(context);
            if read.is_ready() {
                return read;
            }
            turn_bytes = 0;
            idle.poll_expired(context).map(|()| Err(idle_error()))
        });
        if read.await? == 0 {
            return Ok(());
        }
    }
}

/// The general path: runs the requests of a connection in tasks.
struct RequestTasks<'a> {
    rocketmq: &'a Arc<RocketMq>,
    link: &'a Arc<Link>,
    room: &'a Arc<Semaphore>,
    one_way: Arc<Semaphore>,
    polls: JoinSet<()>,
    order: Order,
    send_order: SendOrder,
    sends: Sends,
}

impl<'a> RequestTasks<'a> {
    fn new(rocketmq: &'a Arc<RocketMq>, link: &'a Arc<Link>, room: &'a Arc<Semaphore>) -> Self {
        let requests_max = rocketmq.config.requests_max.clamp(1, Semaphore::MAX_PERMITS);
        let one_way = Arc::new(Semaphore::new(requests_max));
        let (polls, order, send_order, sends) = Default::default();
        RequestTasks { rocketmq, link, room, one_way, polls, order, send_order, sends }
    }

    /// Starts a request as soon as the connection's limits allow it.
    async fn start(&mut self, frame: Frame) {
        let bytes = frame.body.len().min(self.rocketmq.config.request_bytes_max) as u32;
        let Ok(taken) = Arc::clone(self.room).acquire_many_owned(bytes).await else { return };
        let taken = match frame.header.is_one_way() {
            true => (taken, Arc::clone(&self.one_way).acquire_owned().await.ok()),
            false => (taken, None),
        };
        while self.polls.try_join_next().is_some() {}
        let code = frame.header.code;
        let turn = (self.order.next(code), Instant::now());
        let send_turn = is_send(code).then(|| self.send_order.next(queue_key(&frame.header)));
        let rocketmq = Arc::clone(self.rocketmq);
        let link = Arc::clone(self.link);
        if is_short_send(&frame) {
            let send = Box::pin(async move {
                answer_one(&rocketmq, link, frame, turn, send_turn).await;
                drop(taken);
            });
            let rocketmq = self.rocketmq;
            let spawn_watched = |task: BoxFuture<'static, ()>| {
                let rocketmq = Arc::clone(rocketmq);
                tokio::spawn(async move { rocketmq.figures.stalls.watch(task).await });
            };
            return self.sends.add(send, spawn_watched).await;
        }
        let answering = async move {
            let answering = pin!(answer_one(&rocketmq, link, frame, turn, send_turn));
            rocketmq.figures.stalls.watch(answering).await;
            drop(taken);
        };
        if is_poll(code) {
            self.polls.spawn(answering);
        } else {
            tokio::spawn(answering);
        }
    }
}

/// Finds out who signed a request.
async fn sender_of(
    rocketmq: &RocketMq,
    link: &Link,
    header: &Header,
    body: &[u8],
) -> Result<Sender, Refusal> {
    if !rocketmq.config.access {
        return Ok(Sender::own(rocketmq));
    }
    let signed = signature::of(header, body);
    let finding = Box::pin(link.senders.find(rocketmq, signed));
    let found = rocketmq.figures.stalls.aside(body.len() > LARGE_BYTES, finding).await;
    found.map_err(|error| refused(link, error))
}

fn refused(link: &Link, error: Unknown) -> Refusal {
    tracing::info!(peer = %link.peer, %error, "a request is refused");
    error.into()
}

impl From<Unknown> for Refusal {
    fn from(error: Unknown) -> Refusal {
        let code = if error.is_temporary() { answer::SYSTEM_BUSY } else { answer::NO_PERMISSION };
        Refusal::new(code, error.to_string())
    }
}

/// Answers a request. What only some requests need is in boxes: this is copied for each task.
async fn answer_one(
    rocketmq: &Arc<RocketMq>,
    link: Arc<Link>,
    frame: Frame,
    (turn, arrived): (Turn, Instant),
    send_turn: Option<SendTurn>,
) {
    let running = link.admit(rocketmq.config.requests_max);
    let Frame { header, body } = frame;
    let asked = header.without_fields();
    let answer = if let Err(refusal) = &running
        && !asked.is_one_way()
    {
        Answer::from(refusal.clone())
    } else {
        turn.wait().await;
        let found = sender_of(rocketmq, &link, &header, &body).await;
        let code = header.code;
        let call = |sender| {
            let (rocketmq, link) = (Arc::clone(rocketmq), Arc::clone(&link));
            Call { rocketmq, sender, link, header, body, arrived, send_turn }
        };
        match found {
            Ok(sender) if rocketmq.config.access && is_poll(code) => {
                let polling = async { call(sender.clone()).answer().await };
                let polled = Box::pin(sender.unless_revoked(rocketmq, polling)).await;
                polled.unwrap_or_else(|error| refused(&link, error).into())
            }
            Ok(sender) => call(sender).answer().await,
            // Name servers of RocketMQ ask nobody who he is. With a route, the client learns from a
            // broker why it is refused; without one, it only says that there is none.
            Err(refusal) if is_route(code) && refusal.code == answer::NO_PERMISSION => {
                Box::pin(call(Sender::own(rocketmq)).route_for_anybody()).await
            }
            Err(refusal) => refusal.into(),
        }
    };
    let Answer { code, remark, fields, body } = answer;
    if !asked.is_one_way() {
        link.send(&asked.answered(code, remark, fields), body);
    } else if is_send(asked.code) && remark.is_some() {
        rocketmq.figures.drops.record(Protocol::Remoting, DropReason::Rejected, 1, &link.peer);
    }
}
