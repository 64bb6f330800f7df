//! The connection to each other name server, which all requests to it share.
//!
//! Invariants:
//! - a task of its own connects, exchanges keys and authenticates. That takes five round trips, more
//!   than the Raft library waits for a response, so a caller that gives up interrupts none of it;
//! - every request ends, with its response or with an error;
//! - no more requests are in flight than the other side accepts, and forwarded ones never take the
//!   places of votes and heartbeats.

use crate::wire::ASKED_MAX;
use ringmq_access::exchange::ClientHello;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::controller::{PeerMessage, PeerMessageArgs};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::limits::FETCH_BYTES_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_service::connection::{Connection, Response, timed_out, within};
use ringmq_service::tls::Dial;
use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpStream, lookup_host};
use tokio::runtime::Handle;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::{Instant, sleep_until};

/// Requests in flight that are reserved for [`Link::send`].
const RESERVED: usize = 16;
/// The handshake, and one write, may take this many times as long as a connection may be silent.
const HANDSHAKE_SILENCES: u32 = 4;
/// So may a response, while others arrive.
const RESPONSE_SILENCES: u32 = 30;

/// The body of a response that is still to come. Waiting for it may be cancelled and resumed.
#[derive(Debug)]
pub(super) struct Reply(oneshot::Receiver<io::Result<Vec<u8>>>);

impl Reply {
    /// Waits for the response. It must not be called again once it has returned.
    pub(super) async fn wait(&mut self) -> io::Result<Vec<u8>> {
        (&mut self.0).await.unwrap_or_else(|_| Err(io::Error::other("the controller has stopped")))
    }
}

struct Request {
    body: Vec<u8>,
    reply: oneshot::Sender<io::Result<Vec<u8>>>,
    _place: OwnedSemaphorePermit,
}

impl Request {
    fn end(self, result: io::Result<Vec<u8>>) {
        // The caller may have given up.
        let _ = self.reply.send(result);
    }
}

/// The way to one name server. It connects when it is used, and its task ends with the last clone.
#[derive(Debug, Clone)]
pub(super) struct Link {
    /// The semaphores bound it.
    requests: mpsc::UnboundedSender<Request>,
    reserved: Arc<Semaphore>,
    others: Arc<Semaphore>,
}

impl Link {
    /// A connection that owes a response and is silent for `silence` is replaced.
    pub(super) fn new(runtime: &Handle, dial: &Dial, address: &str, silence: Duration) -> Link {
        let (requests, queue) = mpsc::unbounded_channel();
        let (dial, address) = (dial.clone(), address.to_owned());
        runtime.spawn(Task { dial, address, silence, queue, in_flight: BTreeMap::new() }.run());
        let places = |count| Arc::new(Semaphore::new(count));
        Link { requests, reserved: places(RESERVED), others: places(ASKED_MAX - RESERVED) }
    }

    /// Sends a request that the quorum itself depends on.
    pub(super) fn send(&self, body: Vec<u8>) -> io::Result<Reply> {
        let place = self.reserved.clone().try_acquire_owned();
        let busy = |_| io::Error::other(format!("it has not responded to {RESERVED} requests"));
        Ok(self.enqueue(body, place.map_err(busy)?))
    }

    /// Sends any other request, as soon as there is a place for it.
    pub(super) async fn send_in_turn(&self, body: Vec<u8>) -> io::Result<Reply> {
        let place = self.others.clone().acquire_owned().await;
        Ok(self.enqueue(body, place.map_err(io::Error::other)?))
    }

    fn enqueue(&self, body: Vec<u8>, place: OwnedSemaphorePermit) -> Reply {
        let (reply, receiver) = oneshot::channel();
        // If the task has ended, the receiver says so.
        let _ = self.requests.send(Request { body, reply, _place: place });
        Reply(receiver)
    }
}

struct Task {
    dial: Dial,
    address: String,
    silence: Duration,
    queue: mpsc::UnboundedReceiver<Request>,
    /// By correlation, so the oldest is the first, with the time of sending.
    in_flight: BTreeMap<u64, (Instant, Request)>,
}

impl Task {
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
                request.end(Err(io::Error::new(error.kind(), error.to_string())));
            }
        }
    }

    async fn connect(&self) -> io::Result<Connection> {
        let mut socket = Err(io::Error::other("its name has no address"));
        for at in lookup_host(&self.address).await? {
            socket = within(self.silence, TcpStream::connect(at)).await;
            if socket.is_ok() {
                break;
            }
        }
        let socket = socket?;
        socket.set_nodelay(true)?;
        let limit = self.silence * HANDSHAKE_SILENCES;
        let handshake = async {
            let stream = self.dial.secure(&self.address, socket).await?;
            let (hello, key) = (ClientHello::new("ringmq-namesrv"), self.dial.credentials());
            Connection::open(stream, hello, key, FETCH_BYTES_MAX as u32, limit).await
        };
        within(limit, handshake).await
    }

    /// Returns `Ok` when nobody has the link any more.
    async fn serve(&mut self, mut connection: Connection, first: Request) -> io::Result<()> {
        let (mut next, mut heard) = (Some(first), Instant::now());
        loop {
            if let Some(mut request) = next.take().filter(|request| !request.reply.is_closed()) {
                let correlation = connection.next_correlation();
                let out = encode(correlation, &std::mem::take(&mut request.body));
                self.in_flight.insert(correlation, (Instant::now(), request));
                within(self.silence * HANDSHAKE_SILENCES, connection.write(&out)).await?;
            }
            let due = self.in_flight.first_key_value().map(|(_, (sent, _))| {
                (heard.max(*sent) + self.silence).min(*sent + self.silence * RESPONSE_SILENCES)
            });
            tokio::select! {
                // After this thread waited for its disk, responses are there and must count first.
                biased;
                read = connection.read() => {
                    read?;
                    heard = Instant::now();
                    self.hand_out(&mut connection)?;
                }
                () = sleep_until(due.unwrap_or(heard)), if due.is_some() => {
                    return Err(timed_out(self.silence));
                }
                request = self.queue.recv() => {
                    let Some(request) = request else { return Ok(()) };
                    next = Some(request);
                }
            }
        }
    }

    fn hand_out(&mut self, connection: &mut Connection) -> io::Result<()> {
        while let Some(Response { correlation, table }) = connection.take_response()? {
            match self.in_flight.remove(&correlation) {
                Some((_, request)) => request.end(table.and_then(|table| decode(&table))),
                // An error that is for no request says why the connection ends.
                None => drop(table?),
            }
        }
        Ok(())
    }
}

fn encode(correlation: u64, body: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    FrameBuilder::new().request(&mut out, Opcode::Controller, ANY_SHARD, correlation, &[], |fbb| {
        let body = Some(fbb.create_vector(body));
        PeerMessage::create(fbb, &PeerMessageArgs { body })
    });
    out
}

fn decode(table: &[u8]) -> io::Result<Vec<u8>> {
    let message = frame::read_table::<PeerMessage<'_>>(table).map_err(io::Error::other)?;
    Ok(message.body().bytes().to_vec())
}
