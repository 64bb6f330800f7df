//! The connection to each other name server, which all requests to it share.
//!
//! Invariants:
//! - a task of its own connects, does the TLS handshake and authenticates. That takes five round
//!   trips, more than some callers wait for a response, so a caller that gives up interrupts none
//!   of it;
//! - every request ends, with its response or with an error. The Raft library relies on that, and
//!   has no timeout of its own for appends and votes;
//! - no more requests are in flight than the other side accepts, and forwarded ones never take the
//!   slots of votes and heartbeats;
//! - a slow peer lengthens the read timeout, because a new connection would be no faster.

use crate::wire::CONTROLLER_REQUESTS_MAX;
use ringmq_access::handshake::ClientHello;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::controller::{PeerMessage, PeerMessageArgs};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::limits::FETCH_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_service::connection::{PeerConnection, PeerResponse, timed_out, with_timeout};
use ringmq_service::tls::PeerDialer;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// Requests in flight that are reserved for [`PeerLink::send`].
const RESERVED_SLOTS: usize = 16;
/// Timeout for each step of connecting and for one write, as a multiple of the read timeout.
const HANDSHAKE_TIMEOUT_FACTOR: u32 = 4;
/// Timeout for one response while others arrive, as a multiple of the read timeout.
const RESPONSE_TIMEOUT_FACTOR: u32 = 30;
/// The read timeout is at least this many times a recent wait for the peer.
const WAITS_PER_TIMEOUT: u32 = 3;
/// A slow peer lengthens the read timeout to at most this many times its value.
const SLOW_PEER_FACTOR_MAX: u32 = 8;
/// Each quick response shortens a lengthened read timeout by one part in this many.
const RECOVERY_PARTS: u32 = 16;

/// The body of a response that is still to come. Waiting for it may be cancelled and resumed.
#[derive(Debug)]
pub(super) struct PendingPeerResponse(pub(super) oneshot::Receiver<io::Result<Vec<u8>>>);

impl PendingPeerResponse {
    /// Waits for the response. It must not be called again once it has returned.
    pub(super) async fn wait(&mut self) -> io::Result<Vec<u8>> {
        (&mut self.0).await.unwrap_or_else(|_| Err(io::Error::other("the controller has stopped")))
    }
}

struct QueuedPeerRequest {
    body: Vec<u8>,
    responder: oneshot::Sender<io::Result<Vec<u8>>>,
    _permit: OwnedSemaphorePermit,
}

impl QueuedPeerRequest {
    fn complete(self, result: io::Result<Vec<u8>>) {
        // The caller may have given up.
        let _ = self.responder.send(result);
    }
}

/// A handle to the connection to one name server. It connects when it is used, and its task ends
/// with the last clone.
#[derive(Debug, Clone)]
pub(super) struct PeerLink {
    /// Bounded by the semaphores.
    requests: mpsc::UnboundedSender<QueuedPeerRequest>,
    quorum_request_permits: Arc<Semaphore>,
    other_request_permits: Arc<Semaphore>,
}

impl PeerLink {
    /// Creates the link. It replaces a connection that receives nothing for `read_timeout`, or
    /// longer if the peer has been slow, while a request is in flight.
    pub(super) fn new(
        runtime: &Handle,
        dial: &PeerDialer,
        address: &str,
        read_timeout: Duration,
    ) -> PeerLink {
        let (requests, queue) = mpsc::unbounded_channel();
        let dial = dial.clone();
        let address = address.to_owned();
        let task = PeerLinkTask {
            dial,
            address,
            read_timeout,
            adapted_read_timeout: read_timeout,
            queue,
            in_flight: BTreeMap::new(),
        };
        runtime.spawn(task.run());
        let permits = |count| Arc::new(Semaphore::new(count));
        PeerLink {
            requests,
            quorum_request_permits: permits(RESERVED_SLOTS),
            other_request_permits: permits(CONTROLLER_REQUESTS_MAX - RESERVED_SLOTS),
        }
    }

    /// Sends a request that the quorum itself depends on.
    pub(super) fn send(&self, body: Vec<u8>) -> io::Result<PendingPeerResponse> {
        let permit = self.quorum_request_permits.clone().try_acquire_owned();
        let busy =
            |_| io::Error::other(format!("it has not responded to {RESERVED_SLOTS} requests"));
        Ok(self.enqueue(body, permit.map_err(busy)?))
    }

    /// Sends any other request, as soon as an unreserved slot is free.
    pub(super) async fn send_low_priority(&self, body: Vec<u8>) -> io::Result<PendingPeerResponse> {
        let permit = self.other_request_permits.clone().acquire_owned().await;
        Ok(self.enqueue(body, permit.map_err(io::Error::other)?))
    }

    fn enqueue(&self, body: Vec<u8>, permit: OwnedSemaphorePermit) -> PendingPeerResponse {
        let (responder, receiver) = oneshot::channel();
        // If the task has ended, the receiver reports an error.
        let _ = self.requests.send(QueuedPeerRequest { body, responder, _permit: permit });
        PendingPeerResponse(receiver)
    }
}

struct PeerLinkTask {
    dial: PeerDialer,
    address: String,
    read_timeout: Duration,
    /// `read_timeout`, or more while the peer is slow.
    adapted_read_timeout: Duration,
    queue: mpsc::UnboundedReceiver<QueuedPeerRequest>,
    /// Requests with their send time, by correlation id, so the oldest is first.
    in_flight: BTreeMap<u64, (Instant, QueuedPeerRequest)>,
}

impl PeerLinkTask {
    async fn run(mut self) {
        while let Some(first) = self.queue.recv().await {
            let (error, mut failed) = match self.connect().await {
                Err(error) => (error, vec![first]),
                Ok(connection) => match self.serve(connection, first).await {
                    Ok(()) => return,
                    Err(error) => (error, Vec::new()),
                },
            };
            let in_flight = std::mem::take(&mut self.in_flight);
            failed.extend(in_flight.into_values().map(|(_, request)| request));
            failed.extend(std::iter::from_fn(|| self.queue.try_recv().ok()));
            for request in failed {
                request.complete(Err(io::Error::new(error.kind(), error.to_string())));
            }
        }
    }

    async fn connect(&mut self) -> io::Result<PeerConnection> {
        let step_timeout = self.read_timeout * HANDSHAKE_TIMEOUT_FACTOR;
        let mut socket = Err(io::Error::other("its name has no address"));
        for at in lookup_host(&self.address).await? {
            socket = with_timeout(step_timeout, TcpStream::connect(at)).await;
            if socket.is_ok() {
                break;
            }
        }
        let socket = socket?;
        socket.set_nodelay(true)?;
        let started = Instant::now();
        let tls = self.dial.tls_handshake_if_enabled(&self.address, socket);
        let stream = with_timeout(step_timeout, tls).await?;
        let hello = ClientHello::new("ringmq-namesrv");
        let key = self.dial.credentials();
        let connection =
            PeerConnection::open(stream, hello, key, FETCH_BYTES_MAX as u32, step_timeout).await?;
        self.record_wait(started.elapsed());
        Ok(connection)
    }

    /// Adapts the read timeout to a wait for the peer: at once if it was long, otherwise slowly.
    fn record_wait(&mut self, waited: Duration) {
        let shortened = self.adapted_read_timeout - self.adapted_read_timeout / RECOVERY_PARTS;
        let needed = shortened.max(waited * WAITS_PER_TIMEOUT);
        self.adapted_read_timeout =
            needed.clamp(self.read_timeout, self.read_timeout * SLOW_PEER_FACTOR_MAX);
    }

    /// Sends requests and reads responses. Returns `Ok` when the last handle of the link is
    /// dropped.
    async fn serve(
        &mut self,
        mut connection: PeerConnection,
        first: QueuedPeerRequest,
    ) -> io::Result<()> {
        let mut next = Some(first);
        let mut last_read = Instant::now();
        loop {
            if let Some(mut request) = next.take().filter(|request| !request.responder.is_closed())
            {
                let correlation = connection.next_correlation();
                let out = encode_request(correlation, &std::mem::take(&mut request.body));
                self.in_flight.insert(correlation, (Instant::now(), request));
                with_timeout(self.read_timeout * HANDSHAKE_TIMEOUT_FACTOR, connection.write(&out))
                    .await?;
            }
            let due = self.in_flight.first_key_value().map(|(_, (sent, _))| {
                (last_read.max(*sent) + self.adapted_read_timeout)
                    .min(*sent + self.read_timeout * RESPONSE_TIMEOUT_FACTOR)
            });
            tokio::select! {
                // After this thread blocked on its disk, buffered responses must be read before the
                // timeout fires.
                biased;
                read = connection.fill_read_buffer() => {
                    read?;
                    last_read = Instant::now();
                    self.dispatch_responses(&mut connection)?;
                }
                () = sleep_until(due.unwrap_or(last_read)), if due.is_some() => {
                    let waited = self.adapted_read_timeout;
                    self.record_wait(waited);
                    return Err(timed_out(waited));
                }
                request = self.queue.recv() => {
                    let Some(request) = request else { return Ok(()) };
                    next = Some(request);
                }
            }
        }
    }

    fn dispatch_responses(&mut self, connection: &mut PeerConnection) -> io::Result<()> {
        while let Some(PeerResponse { correlation, table }) = connection.take_response()? {
            match self.in_flight.remove(&correlation) {
                Some((sent, request)) => {
                    self.record_wait(sent.elapsed());
                    request.complete(table.and_then(|table| decode_response(&table)))
                }
                // An error that is for no request says why the connection ends.
                None => drop(table?),
            }
        }
        Ok(())
    }
}

fn encode_request(correlation: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    FrameBuilder::new().request(&mut out, Opcode::Controller, ANY_SHARD, correlation, &[], |fbb| {
        let body = Some(fbb.create_vector(body));
        PeerMessage::create(fbb, &PeerMessageArgs { body })
    });
    out
}

fn decode_response(table: &[u8]) -> io::Result<Vec<u8>> {
    let message = frame::read_table::<PeerMessage<'_>>(table).map_err(io::Error::other)?;
    Ok(message.body().bytes().to_vec())
}
