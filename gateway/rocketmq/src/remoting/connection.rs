//! One connection of a client.
//!
//! Invariants:
//! - requests run concurrently, so that a long poll delays nothing. Plain sends need no task
//!   (`handlers/fast_send.rs`), other short ones share one, and every other request has its own;
//! - memory is bounded: no more is read while requests of `request_bytes_max` are in flight or
//!   the gateway's budget is used up, and a client that reads nothing is closed after `write_timeout`;
//! - one-way requests beyond `requests_max` wait unread, since nobody would see them rejected;
//! - polls end with their connection. What a client sent before it left is still stored.

use crate::RocketMqGateway;
use crate::authentication::{ConnectionAuthenticator, RequestAuthError, RequestPrincipal};
use crate::clients::ClientChannel;
use crate::codec::codes::{request as code, response};
use crate::codec::error::RemotingError;
use crate::codec::fields::HeaderFields;
use crate::codec::frame::{self, FrameLimits, RemotingFrame, RemotingHeader};
use crate::codec::signature;
use crate::remoting::commit_order::{OffsetCommitOrder, OffsetCommitOrderTicket};
use crate::remoting::consumer_state::ConnectionConsumers;
use crate::remoting::handlers::{
    FastSends, RemotingCall, RemotingResponse, is_poll, is_route, is_send, is_short_send, queue_key,
};
use crate::remoting::send_order::{PerQueueSendOrder, SendTicket};
use crate::remoting::short_sends::SmallMessageSendTask;
use bytes::{Bytes, BytesMut};
use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringmq::gateway::{IdleTimer, WakeFilter};
use ringmq_gateway_base::budget::{BudgetShare, PAUSE_MAX, Reservation, UNRESERVED_BYTES};
use ringmq_gateway_base::drops::{DropReason, Protocol};
use ringmq_gateway_base::socket::{PeerIdentity, idle_error, with_timeout};
use ringmq_gateway_base::stalls::OFFLOAD_THRESHOLD_BYTES;
use ringmq_gateway_base::{proxies, tls};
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

/// Buffer space reserved for each read.
const READ_BYTES: usize = 16 << 10;

/// A long frame gets at most this many times the space of what has arrived, whatever it announces.
const READ_AHEAD_FACTOR: usize = 16;

/// After this many bytes of requests without a pause, other tasks and the connection's writer run.
const YIELD_AFTER_BYTES: usize = 256 << 10;

/// Maximum number of frames that one write sends.
const FRAMES_PER_WRITE_MAX: usize = 64;

/// How often a request checks whether its slow client has read the earlier responses.
const SLOW_CLIENT_POLL_INTERVAL: Duration = Duration::from_millis(20);

/// An outgoing frame: the prefix with the header, and the body.
type EncodedFrame = [Bytes; 2];

/// Both directions of a connection, with or without TLS.
struct SocketHalves {
    reader: Box<dyn AsyncRead + Unpin + Send>,
    writer: SocketWriter,
}
type SocketWriter = Box<dyn AsyncWrite + Unpin + Send>;

/// What a connection's requests share: its addresses, send queue and per-connection state.
#[derive(Debug)]
pub(crate) struct RemotingConnection {
    /// The client's address.
    pub(crate) peer: SocketAddr,
    /// The client's address as text: the born host of its messages.
    pub(crate) born_host: String,
    /// The address at which the client reached the gateway.
    pub(crate) gateway_ip: IpAddr,
    /// The broker whose port this is. The port for name server requests has none.
    pub(crate) port_broker: Option<Arc<str>>,
    send_queue: mpsc::UnboundedSender<EncodedFrame>,
    /// Bytes that wait to be sent.
    unsent_bytes: AtomicUsize,
    in_flight: AtomicUsize,
    next_opaque: AtomicI32,
    /// Requests to the client that wait for a response, by correlation id.
    requests_to_client: Mutex<HashMap<i32, oneshot::Sender<RemotingFrame>>>,
    consumer_state: Mutex<ConnectionConsumers>,
    pub(super) authenticator: ConnectionAuthenticator,
    /// With access control, the topics whose routes the client has got.
    routed_topics: Mutex<HashSet<Box<str>>>,
}

impl RemotingConnection {
    pub(crate) fn routed_topics(&self) -> MutexGuard<'_, HashSet<Box<str>>> {
        self.routed_topics.lock().expect("nothing panics with it locked")
    }

    fn send(&self, header: &RemotingHeader, body: Bytes) {
        self.send_encoded(frame::encode_head(header, body.len()), body);
    }

    pub(super) fn send_encoded(&self, head: Bytes, body: Bytes) {
        self.unsent_bytes.fetch_add(head.len() + body.len(), Relaxed);
        // The connection may have closed.
        let _ = self.send_queue.send([head, body]);
    }

    /// Sends a one-way request to the client.
    pub(crate) fn send_one_way(&self, code: i32, fields: HeaderFields, body: &[u8]) {
        let opaque = self.next_opaque.fetch_add(1, Relaxed);
        self.send(&RemotingHeader::one_way(code, opaque, fields), Bytes::copy_from_slice(body));
    }

    /// Sends a request to the client, and waits up to `max_wait` for the response.
    pub(crate) async fn request(
        &self,
        code: i32,
        fields: HeaderFields,
        body: &[u8],
        max_wait: Duration,
    ) -> Option<RemotingFrame> {
        let opaque = self.next_opaque.fetch_add(1, Relaxed);
        let (reply_to, response) = oneshot::channel();
        self.requests_to_client().insert(opaque, reply_to);
        self.send(&RemotingHeader::request(code, opaque, fields), Bytes::copy_from_slice(body));
        let response = timeout(max_wait, response).await;
        self.requests_to_client().remove(&opaque);
        response.ok()?.ok()
    }

    fn requests_to_client(&self) -> MutexGuard<'_, HashMap<i32, oneshot::Sender<RemotingFrame>>> {
        self.requests_to_client.lock().expect("nothing panics with it locked")
    }

    pub(super) fn consumer_state(&self) -> MutexGuard<'_, ConnectionConsumers> {
        self.consumer_state.lock().expect("nothing panics with it locked")
    }

    /// Bytes that are queued for the client.
    pub(crate) fn unsent_bytes(&self) -> usize {
        self.unsent_bytes.load(Relaxed)
    }

    /// Waits until no more than this many bytes wait for the client.
    pub(crate) async fn wait_for_drain(&self, max_bytes: usize) {
        while self.unsent_bytes() > max_bytes {
            tokio::time::sleep(SLOW_CLIENT_POLL_INTERVAL).await;
        }
    }

    /// Whether the connection is gone.
    pub(crate) fn is_closed(&self) -> bool {
        self.send_queue.is_closed()
    }

    /// Waits until the connection is gone.
    pub(crate) async fn closed(&self) {
        self.send_queue.closed().await;
    }

    /// Counts a request as in flight. Fails if there are already `max_in_flight`.
    pub(crate) fn admit_request(
        self: &Arc<Self>,
        max_in_flight: usize,
    ) -> Result<InFlightGuard, RemotingError> {
        let count = self.in_flight.fetch_add(1, Relaxed);
        let running = InFlightGuard(Arc::clone(self));
        if count < max_in_flight {
            return Ok(running);
        }
        let text =
            format!("the connection has {max_in_flight} requests in flight, which is the limit");
        Err(RemotingError::new(response::SYSTEM_BUSY, text))
    }
}

/// Counts a request as in flight until it is dropped.
pub(crate) struct InFlightGuard(Arc<RemotingConnection>);

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.0.in_flight.fetch_sub(1, Relaxed);
    }
}

/// Serves a connection until it ends.
pub(crate) async fn serve(
    rocketmq: Arc<RocketMqGateway>,
    mut stream: TcpStream,
    broker: Option<Arc<str>>,
) -> io::Result<()> {
    stream.set_nodelay(true)?;
    let mut input = BytesMut::new();
    let mut peer = stream.peer_addr()?;
    let mut host = stream.local_addr()?.ip();
    let idle = rocketmq.config.idle_timeout;
    if let Some((from, to)) = proxies::read_header(&mut stream, &mut input, idle).await? {
        // The name server on this machine forwards a client, which reached it at this address.
        if host.is_loopback() {
            host = to.ip();
        }
        // ACL rules can depend on the source address, so only these may override it.
        if !rocketmq.config.access
            || rocketmq.config.trusted_proxies.contains(peer.ip())
            || rocketmq.is_name_server(peer.ip()).await
        {
            peer = from;
        }
    }
    let host = rocketmq.config.advertise.map_or(host, |advertised| advertised.ip);
    if input.is_empty() && with_timeout(idle, stream.read_buf(&mut input)).await? == 0 {
        return Ok(());
    }
    let (reader, writer) = stream.into_split();
    let (halves, certified) = if rocketmq.tls.is_encrypted(input[0], false)? {
        // The bytes that were already read are the start of the TLS stream.
        let rejoined = sockets::join(Cursor::new(input.split().freeze()).chain(reader), writer);
        let (stream, certified) =
            with_timeout(idle, rocketmq.tls.accept(rejoined, tls::ALPN_DEFAULT)).await?;
        let (reader, writer) = sockets::split(stream);
        (SocketHalves { reader: Box::new(reader), writer: Box::new(writer) }, certified)
    } else {
        (SocketHalves { reader: Box::new(reader), writer: Box::new(writer) }, None)
    };
    let (out, frames) = mpsc::unbounded_channel();
    let (unsent_bytes, in_flight, next_opaque, pending_requests) = Default::default();
    let consumer_state =
        Mutex::new(ConnectionConsumers::new(rocketmq.config.groups_max, rocketmq.config.locks_max));
    let link = Arc::new(RemotingConnection {
        peer,
        born_host: peer.to_string(),
        gateway_ip: host,
        port_broker: broker,
        send_queue: out,
        unsent_bytes,
        in_flight,
        next_opaque,
        requests_to_client: pending_requests,
        consumer_state,
        routed_topics: Mutex::default(),
        authenticator: ConnectionAuthenticator::new(PeerIdentity {
            address: peer.ip(),
            certificate_user: certified,
        }),
    });
    let served = run_io_loops(&rocketmq, &link, halves, input, frames).await;
    rocketmq.clients.remove_channel(&ClientChannel::Remoting(link));
    served
}

/// Runs the read loop and the write loop until either ends.
async fn run_io_loops(
    rocketmq: &Arc<RocketMqGateway>,
    link: &Arc<RemotingConnection>,
    SocketHalves { reader, writer }: SocketHalves,
    input: BytesMut,
    frames: mpsc::UnboundedReceiver<EncodedFrame>,
) -> io::Result<()> {
    let budget = Arc::new(Semaphore::new(rocketmq.config.request_bytes_max));
    // Only this task locks it, but the task can move between threads.
    let fast = Mutex::new(FastSends::new(rocketmq, link, &budget));
    let mut reading = pin!(read_loop(rocketmq, link, &budget, &fast, reader, input));
    // A client that never pauses would leave nothing of the task's budget for its responses.
    let mut writing = pin!(unconstrained(write_loop(rocketmq, link, &fast, writer, frames)));
    poll_fn(|context| {
        let read = reading.as_mut().poll(context);
        lock(&fast).flush();
        let written = writing.as_mut().poll(context);
        if read.is_ready() { read } else { written }
    })
    .await
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().expect("a panic ends the connection")
}

async fn write_loop(
    rocketmq: &RocketMqGateway,
    link: &RemotingConnection,
    fast: &Mutex<FastSends<'_>>,
    mut writer: SocketWriter,
    mut frames: mpsc::UnboundedReceiver<EncodedFrame>,
) -> io::Result<()> {
    let write_timeout = rocketmq.config.write_timeout;
    let mut waiting = Vec::with_capacity(FRAMES_PER_WRITE_MAX);
    let mut responses = Vec::new();
    let mut arrivals = WakeFilter::default();
    loop {
        // The link keeps the channel open. Fast responses need no waker: this task has written them.
        poll_fn(|context| {
            std::mem::swap(&mut responses, &mut lock(fast).responses);
            let received = arrivals
                .poll(context, |it| frames.poll_recv_many(it, &mut waiting, FRAMES_PER_WRITE_MAX));
            if responses.is_empty() { received.map(drop) } else { Poll::Ready(()) }
        })
        .await;
        if waiting.is_empty() {
            write_all(&mut writer, &mut [IoSlice::new(&responses)], write_timeout).await?;
        } else {
            let mut slices = vec![IoSlice::new(&responses)];
            slices.extend(waiting.iter().flatten().map(|part| IoSlice::new(part)));
            write_all(&mut writer, &mut slices, write_timeout).await?;
            link.unsent_bytes.fetch_sub(waiting.iter().flatten().map(Bytes::len).sum(), Relaxed);
            waiting.clear();
        }
        responses.clear();
        responses.shrink_to(READ_BYTES);
    }
}

async fn write_all(
    writer: &mut SocketWriter,
    mut rest: &mut [IoSlice<'_>],
    write_timeout: Duration,
) -> io::Result<()> {
    while !rest.is_empty() {
        let written = with_write_timeout(write_timeout, writer.write_vectored(rest)).await?;
        if written == 0 {
            return Err(io::ErrorKind::WriteZero.into());
        }
        IoSlice::advance_slices(&mut rest, written);
    }
    // TLS may have buffered bytes.
    with_write_timeout(write_timeout, writer.flush()).await
}

/// Applies a timeout to a write. Most do not wait, and get no timer.
async fn with_write_timeout<T>(
    write_timeout: Duration,
    write: impl Future<Output = io::Result<T>>,
) -> io::Result<T> {
    let mut write = pin!(write);
    if let Some(written) = write.as_mut().now_or_never() {
        return written;
    }
    let timed_out =
        || io::Error::new(io::ErrorKind::TimedOut, "the client is not reading its responses");
    timeout(write_timeout, write).await.unwrap_or_else(|_| Err(timed_out()))
}

async fn read_loop(
    rocketmq: &Arc<RocketMqGateway>,
    link: &Arc<RemotingConnection>,
    budget: &Arc<Semaphore>,
    fast: &Mutex<FastSends<'_>>,
    mut reader: impl AsyncRead + Unpin,
    mut input: BytesMut,
) -> io::Result<()> {
    let config = &rocketmq.config;
    let limits =
        FrameLimits { frame_bytes: config.frame_bytes_max, header_bytes: config.header_bytes_max };
    let mut tasks = RequestTasks::new(rocketmq, link, budget);
    let mut idle = IdleTimer::new(config.idle_timeout);
    let mut bytes_since_yield = 0;
    // Covers the large frame at the start of `input`.
    let mut reserved: Option<Reservation> = None;
    loop {
        let invalid = |error| io::Error::new(io::ErrorKind::InvalidData, error);
        while let Some(raw) = frame::peek(&input, limits).map_err(invalid)? {
            let bytes = raw.wire_length();
            let reservation = reserved.take();
            let was_large = reservation.is_some();
            bytes_since_yield += bytes;
            let order = &tasks.send_order;
            let sent = poll_fn(|it| Poll::Ready(lock(fast).try_unparsed(&raw, order, it))).await;
            if sent.is_some() {
                bytes::Buf::advance(&mut input, bytes);
            } else if let Some(frame) = frame::decode(&mut input, limits).map_err(invalid)? {
                if frame.header.is_response() {
                    // Late and unsolicited responses are ignored.
                    if let Some(waiter) = link.requests_to_client().remove(&frame.header.opaque) {
                        let _ = waiter.send(frame);
                    }
                } else {
                    let sent = poll_fn(|it| Poll::Ready(lock(fast).try_parsed(&frame, order, it)));
                    if !is_send(frame.header.code) || sent.await.is_none() {
                        tasks.start(frame, reservation).await;
                    }
                }
            }
            if was_large {
                // The rest would keep the frame's memory.
                input = BytesMut::from(&input[..]);
            }
            if bytes_since_yield >= YIELD_AFTER_BYTES {
                bytes_since_yield = 0;
                tokio::task::yield_now().await;
            }
        }
        // A buffer that doubles until a batch fits would copy it, and take a read for each step.
        let missing = frame::missing_bytes(&input);
        // A large frame must arrive within one timeout, because others may wait for its bytes.
        if reserved.is_none() {
            if input.len() + missing > UNRESERVED_BYTES {
                reserved = Some(tasks.budget_share().reserve(input.len() + missing).await);
            }
            idle.restart(config.idle_timeout);
        }
        if reserved.is_none() {
            input.reserve(missing.min(READ_AHEAD_FACTOR * input.len()).max(READ_BYTES));
        } else if input.capacity() - input.len() < missing {
            let mut whole = BytesMut::with_capacity(input.len() + missing);
            whole.extend_from_slice(&input);
            input = whole;
        }
        let mut reading = pin!(reader.read_buf(&mut input));
        let read = poll_fn(|context| {
            let read = reading.as_mut().poll(context);
            if read.is_ready() {
                return read;
            }
            bytes_since_yield = 0;
            idle.poll_expired(context).map(|()| Err(idle_error()))
        });
        let read = match reserved {
            None => read.await,
            Some(_) => {
                tokio::time::timeout(PAUSE_MAX, read).await.unwrap_or_else(|_| Err(idle_error()))
            }
        };
        if read? == 0 {
            return Ok(());
        }
    }
}

/// The general path: runs the requests of a connection in tasks.
struct RequestTasks<'a> {
    rocketmq: &'a Arc<RocketMqGateway>,
    connection: &'a Arc<RemotingConnection>,
    request_byte_budget: &'a Arc<Semaphore>,
    one_way_permits: Arc<Semaphore>,
    long_polls: JoinSet<()>,
    commit_order: OffsetCommitOrder,
    send_order: PerQueueSendOrder,
    short_sends: SmallMessageSendTask,
}

impl<'a> RequestTasks<'a> {
    fn new(
        rocketmq: &'a Arc<RocketMqGateway>,
        link: &'a Arc<RemotingConnection>,
        budget: &'a Arc<Semaphore>,
    ) -> Self {
        let requests_max = rocketmq.config.requests_max.clamp(1, Semaphore::MAX_PERMITS);
        let (polls, commit_order, send_order, short_sends) = Default::default();
        RequestTasks {
            rocketmq,
            connection: link,
            request_byte_budget: budget,
            one_way_permits: Arc::new(Semaphore::new(requests_max)),
            long_polls: polls,
            commit_order,
            send_order,
            short_sends,
        }
    }

    fn budget_share(&self) -> BudgetShare {
        self.connection.authenticator.budget_share(self.rocketmq, "remoting")
    }

    /// Starts a request as soon as the limits of the connection and the gateway allow it.
    async fn start(&mut self, frame: RemotingFrame, mut reservation: Option<Reservation>) {
        let bytes_max = self.rocketmq.config.request_bytes_max;
        let bytes = frame.body.len().min(bytes_max) as u32;
        let in_flight_bytes = bytes_max - self.request_byte_budget.available_permits();
        // Small requests count once there are many. A heartbeat or a pull must not wait for sends.
        if reservation.is_none() && is_send(frame.header.code) && in_flight_bytes > UNRESERVED_BYTES
        {
            reservation = Some(self.budget_share().reserve(frame.body.len()).await);
        }
        let Ok(permits) = Arc::clone(self.request_byte_budget).acquire_many_owned(bytes).await
        else {
            return;
        };
        let permits = (permits, reservation);
        let permits = match frame.header.is_one_way() {
            true => (permits, Arc::clone(&self.one_way_permits).acquire_owned().await.ok()),
            false => (permits, None),
        };
        while self.long_polls.try_join_next().is_some() {}
        let code = frame.header.code;
        let ticket = self.commit_order.next_ticket(code);
        let arrived = Instant::now();
        let send_ticket =
            is_send(code).then(|| self.send_order.next_ticket(queue_key(&frame.header)));
        let rocketmq = Arc::clone(self.rocketmq);
        let link = Arc::clone(self.connection);
        if is_short_send(&frame) {
            let send = Box::pin(async move {
                handle_request(&rocketmq, link, frame, ticket, arrived, send_ticket).await;
                drop(permits);
            });
            let rocketmq = self.rocketmq;
            let spawn_watched = |task: BoxFuture<'static, ()>| {
                let rocketmq = Arc::clone(rocketmq);
                tokio::spawn(
                    async move { rocketmq.metrics.stalls.run_measuring_polls(task).await },
                );
            };
            return self.short_sends.add(send, spawn_watched).await;
        }
        let handling = async move {
            let handling =
                pin!(handle_request(&rocketmq, link, frame, ticket, arrived, send_ticket));
            rocketmq.metrics.stalls.run_measuring_polls(handling).await;
            drop(permits);
        };
        if is_poll(code) {
            self.long_polls.spawn(handling);
        } else {
            tokio::spawn(handling);
        }
    }
}

/// Finds out who signed a request.
async fn authenticate(
    rocketmq: &RocketMqGateway,
    link: &RemotingConnection,
    header: &RemotingHeader,
    body: &[u8],
) -> Result<RequestPrincipal, RemotingError> {
    if !rocketmq.config.access {
        return Ok(RequestPrincipal::gateway(rocketmq));
    }
    let signed = signature::extract(header, body);
    let finding = Box::pin(link.authenticator.authenticate(rocketmq, signed));
    let found =
        rocketmq.metrics.stalls.offload_if(body.len() > OFFLOAD_THRESHOLD_BYTES, finding).await;
    found.map_err(|error| log_auth_error(link, error))
}

/// Whether a client ignores the code of this response. `rocketmq-client-go` 2.1.2 would count a message
/// as sent back, or the group as empty. Without a response, as from a dead broker, it tries again.
fn is_error_taken_for_success(request: &RemotingHeader, response_code: i32) -> bool {
    response_code != response::SUCCESS
        && matches!(request.code, code::CONSUMER_SEND_MSG_BACK | code::GET_CONSUMER_LIST_BY_GROUP)
        && request.language == *"GO"
}

fn log_auth_error(link: &RemotingConnection, error: RequestAuthError) -> RemotingError {
    tracing::info!(peer = %link.peer, %error, "a request is refused");
    error.into()
}

impl From<RequestAuthError> for RemotingError {
    fn from(error: RequestAuthError) -> RemotingError {
        let code =
            if error.is_temporary() { response::SYSTEM_BUSY } else { response::NO_PERMISSION };
        RemotingError::new(code, error.to_string())
    }
}

/// Handles a request and sends its response. Rare steps are boxed, because this future is copied
/// for each task.
async fn handle_request(
    rocketmq: &Arc<RocketMqGateway>,
    link: Arc<RemotingConnection>,
    frame: RemotingFrame,
    ticket: OffsetCommitOrderTicket,
    arrived: Instant,
    send_ticket: Option<SendTicket>,
) {
    let running = link.admit_request(rocketmq.config.requests_max);
    let RemotingFrame { header, body } = frame;
    let request_header = header.without_fields();
    let response = if let Err(error) = &running
        && !request_header.is_one_way()
    {
        RemotingResponse::from(error.clone())
    } else {
        ticket.wait().await;
        let found = authenticate(rocketmq, &link, &header, &body).await;
        let code = header.code;
        let call = |sender| {
            let rocketmq = Arc::clone(rocketmq);
            let link = Arc::clone(&link);
            RemotingCall { rocketmq, sender, connection: link, header, body, arrived, send_ticket }
        };
        match found {
            Ok(sender) if rocketmq.config.access && is_poll(code) => {
                let polling = async { call(sender.clone()).handle().await };
                let polled = Box::pin(sender.unless_revoked(rocketmq, polling)).await;
                polled.unwrap_or_else(|error| log_auth_error(&link, error).into())
            }
            Ok(sender) => call(sender).handle().await,
            // RocketMQ's name servers do not authenticate. With a route, the client learns from a
            // broker why it is rejected; without one, it reports only a missing route.
            Err(error) if is_route(code) && error.code == response::NO_PERMISSION => {
                Box::pin(call(RequestPrincipal::gateway(rocketmq)).placeholder_route()).await
            }
            Err(error) => error.into(),
        }
    };
    let RemotingResponse { code, remark, fields, body } = response;
    if is_error_taken_for_success(&request_header, code) {
        let request = request_header.code;
        tracing::warn!(request, ?remark, peer = %link.peer, "no response: this client would take the error for success");
    } else if !request_header.is_one_way() {
        link.send(&request_header.to_response(code, remark, fields), body);
    } else if is_send(request_header.code) && remark.is_some() {
        rocketmq.metrics.drops.record(Protocol::Remoting, DropReason::Rejected, 1, &link.peer);
    }
}
