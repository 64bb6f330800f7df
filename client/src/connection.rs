//! One TCP connection to a server.
//!
//! Requests are pipelined. Responses arrive in any order and are matched by correlation id. A
//! caller writes its frame to the socket itself, without waking another task. The writer task only
//! writes what the socket did not accept at once. The reader task dispatches all frames of one read
//! as slices of the same buffer.
//!
//! Invariants:
//! - frames are written in the order in which they were started;
//! - every waiter is called exactly once, with its response or with the error that closed the
//!   connection;
//! - waiters are never called with the state locked.

mod buffers;
mod handshake;
mod impersonation;
mod liveness;
mod reading;
#[cfg(feature = "tls")]
mod secured;
#[cfg(not(feature = "tls"))]
#[path = "connection/without_tls.rs"]
mod secured;
mod writing;

pub(crate) use impersonation::{Connection, ImpersonatedUser};
pub(crate) use liveness::PingInterval;
pub(crate) use secured::TlsConnector;

use crate::clock::ServerClock;
use crate::counter_map::CounterKeyedMap;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use bytes::Bytes;
use impersonation::ImpersonatedUserNumbers;
use ringmq_access::handshake::Credentials;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Ping, PingAnswer, PingArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD, FLAG_ONE_WAY, FrameHeader, HEADER_BYTES};
use ringmq_schema::hello::{FEATURE_ACCESS, FEATURE_CREATE_TOPICS};
use ringmq_schema::opcode::Opcode;
use secured::SharedTlsSession;
use std::collections::VecDeque;
use std::fmt;
use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::pin::pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::net::tcp::OwnedWriteHalf;
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// Called once with the response to a request, or with its error.
pub(crate) type ResponseCallback = Box<dyn FnOnce(Result<ResponseFrame>) + Send>;

/// Builder of a request's FlatBuffers table.
pub(crate) type TableBuilder = FlatBufferBuilder<'static>;

/// Writes the table of a request, whatever its type is. Code that takes it is compiled once, and not
/// for each request.
pub(crate) type BuildTableFn<'a> = &'a (dyn Fn(&mut TableBuilder) -> WIPOffset<()> + Sync);

/// Erases the table's type from a closure, for use as a [`BuildTableFn`].
pub(crate) fn erase_table_type<T>(
    build: impl Fn(&mut TableBuilder) -> WIPOffset<T>,
) -> impl Fn(&mut TableBuilder) -> WIPOffset<()> {
    move |fbb| WIPOffset::new(build(fbb).value())
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct RequestHeader {
    pub(crate) opcode: Opcode,
    pub(crate) shard: u16,
    pub(crate) one_way: bool,
    /// Name of the API operation, for error messages.
    pub(crate) operation: &'static str,
}

impl RequestHeader {
    pub(crate) fn new(opcode: Opcode, operation: &'static str) -> RequestHeader {
        RequestHeader { opcode, shard: ANY_SHARD, one_way: false, operation }
    }

    pub(crate) fn shard(mut self, shard: u16) -> RequestHeader {
        self.shard = shard;
        self
    }
}

/// A response, or a frame that the server pushed without a request.
#[derive(Debug)]
pub(crate) struct ResponseFrame {
    frame: Bytes,
    table: Range<usize>,
}

impl ResponseFrame {
    /// Builds a response as a server would send it, from a table and records.
    #[cfg(test)]
    pub(crate) fn from_parts(table: &[u8], records: &[u8]) -> ResponseFrame {
        let padding = vec![0; frame::padded_len(table.len()) - table.len()];
        let frame = [&[0; HEADER_BYTES], table, &padding, records].concat().into();
        ResponseFrame { frame, table: HEADER_BYTES..HEADER_BYTES + table.len() }
    }

    /// Verifies the table and returns it.
    pub(crate) fn read<'a, T>(&'a self, operation: &'static str) -> Result<T::Inner>
    where
        T: Follow<'a> + Verifiable + 'a,
    {
        frame::read_large_table::<T>(self.table())
            .map_err(|error| Error::protocol(operation, error))
    }

    /// The table, unverified.
    pub(crate) fn table(&self) -> &[u8] {
        &self.frame[self.table.clone()]
    }

    /// The records after the table.
    pub(crate) fn records(&self) -> Bytes {
        self.frame.slice(HEADER_BYTES + frame::padded_len(self.table.len())..)
    }
}

/// Identifies a broker, as reported in its handshake or listed in a route.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct BrokerIdentity {
    pub(crate) cluster: Arc<str>,
    pub(crate) broker: Arc<str>,
    /// 0 for the master, higher for slaves.
    pub(crate) broker_id: u32,
}

impl fmt::Display for BrokerIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let BrokerIdentity { cluster, broker, broker_id } = self;
        match broker_id {
            0 => write!(f, "broker {broker} of cluster {cluster}"),
            // Slaves are listed above the master, which has 0.
            id => write!(f, "slave {} of broker {broker} of cluster {cluster}", id - 1),
        }
    }
}

/// Settings for opening a connection.
#[derive(Debug, Clone)]
pub(crate) struct ConnectOptions {
    pub(crate) shard: u16,
    pub(crate) client_name: String,
    pub(crate) client_id: Arc<str>,
    pub(crate) timeout: Duration,
    /// The only cluster that the client uses.
    pub(crate) cluster: Option<Arc<str>>,
    /// The broker expected at the address. Another one would have different topic and group ids, so
    /// it gets no request.
    pub(crate) expected_broker: Option<BrokerIdentity>,
    /// Receives frames that the server pushes without a request.
    pub(crate) pushes: Option<mpsc::Sender<ResponseFrame>>,
    /// How often the connection is pinged while no response is due on it.
    pub(crate) ping_interval: PingInterval,
    /// Set if connections use TLS.
    pub(crate) tls: Option<TlsConnector>,
    /// The host:port for which the server must show a certificate, if it is not the address that is
    /// dialled.
    pub(crate) tls_name: Option<Arc<str>>,
    /// Credentials with which the connection authenticates.
    pub(crate) credentials: Option<Credentials>,
    /// The user on whose behalf requests are sent, if not the authenticated one.
    pub(crate) impersonated_user: Option<Arc<ImpersonatedUser>>,
}

/// A TCP connection with its requests in flight. Each [`Connection`] uses one, for one user.
pub(crate) struct PipelinedSocket {
    stream: OwnedWriteHalf,
    /// Set if the connection uses TLS.
    tls: Option<SharedTlsSession>,
    address: Arc<str>,
    /// The address that `address` was resolved to.
    peer: SocketAddr,
    /// The server's clock, as last reported.
    server_clock: Mutex<ServerClock>,
    /// Identifies the server's incarnation: it changes with each restart.
    server_incarnation: AtomicU64,
    /// Feature bits from the server's `HelloAnswer`.
    features: AtomicU64,
    state: Mutex<SocketState>,
    /// Number of reads that returned data, and of writes for which the peer made space.
    activity_count: AtomicU64,
    /// Wakes the liveness watcher when a response is due.
    response_due: Notify,
    /// Wakes the writer when data waits to be written, or writing failed.
    wake_writer: Notify,
    closed: watch::Sender<bool>,
}

#[derive(Default)]
struct SocketState {
    frames: FrameBuilder,
    user_numbers: ImpersonatedUserNumbers,
    frame_head: Vec<u8>,
    write_queue: VecDeque<Bytes>,
    write_queue_bytes: usize,
    /// Bytes that have left `write_queue` so far.
    total_dequeued_bytes: u64,
    /// Whether [`PipelinedSocket::limit_kernel_unsent_bytes`] has set the socket option.
    is_unsent_limit_set: bool,
    waiters: CounterKeyedMap<ResponseWaiter>,
    last_correlation_id: u64,
    /// The liveness watcher will soon check for overdue responses, so it needs no wake-up.
    is_liveness_check_scheduled: bool,
    /// A request other than a ping was sent since the liveness watcher's last check.
    used_since_liveness_check: bool,
    /// Why writing failed. The writer then closes the connection.
    write_error: Option<Error>,
    close_reason: Option<Error>,
}

/// A request that waits for its response.
struct ResponseWaiter {
    opcode: Opcode,
    operation: &'static str,
    record_bytes: usize,
    callback: ResponseCallback,
}

impl PipelinedSocket {
    /// The server's wall clock.
    pub(crate) fn clock(&self) -> ServerClock {
        *self.server_clock.lock().expect("nothing panics with it locked")
    }

    fn set_clock(&self, server_ms: i64) {
        let clock = ServerClock::from_now_ms(server_ms);
        *self.server_clock.lock().expect("nothing panics with it locked") = clock;
    }

    /// Sends a request and waits up to `timeout` for its response.
    pub(crate) async fn call<T>(
        &self,
        request: RequestHeader,
        timeout: Duration,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
    ) -> Result<ResponseFrame> {
        self.call_with_records(request, None, timeout, &Bytes::new(), build).await
    }

    /// Like [`PipelinedSocket::call`], with records after the table, and optionally on behalf of a user.
    async fn call_with_records<T>(
        &self,
        request: RequestHeader,
        acts_for: Option<&Arc<ImpersonatedUser>>,
        timeout: Duration,
        records: &Bytes,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
    ) -> Result<ResponseFrame> {
        self.begin_call(request, acts_for, records, build)?.response_within(timeout).await
    }

    /// Sends a request. Dropping the returned call discards the response.
    fn begin_call<T>(
        &self,
        request: RequestHeader,
        acts_for: Option<&Arc<ImpersonatedUser>>,
        records: &Bytes,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
    ) -> Result<InFlightCall<'_>> {
        let (callback, response) = response_channel();
        let correlation =
            self.send_request(request, acts_for, build, records, Some(callback), false)?;
        Ok(InFlightCall { connection: self, correlation, request, response })
    }

    /// Sends a request. `callback` is called with its response, unless this function fails. With
    /// `corked`, the bytes wait for [`PipelinedSocket::uncork`].
    pub(crate) fn send_request<T>(
        &self,
        request: RequestHeader,
        acts_for: Option<&Arc<ImpersonatedUser>>,
        build: impl FnOnce(&mut TableBuilder) -> WIPOffset<T>,
        records: &Bytes,
        callback: Option<ResponseCallback>,
        corked: bool,
    ) -> Result<u64> {
        let mut build = Some(build);
        let mut build_once = |fbb: &mut TableBuilder| {
            let build = build.take().expect("a frame has one table");
            WIPOffset::new(build(fbb).value())
        };
        self.send_untyped(request, acts_for, &mut build_once, records, callback, corked)
    }

    fn send_untyped(
        &self,
        request: RequestHeader,
        acts_for: Option<&Arc<ImpersonatedUser>>,
        build: &mut dyn FnMut(&mut TableBuilder) -> WIPOffset<()>,
        records: &Bytes,
        callback: Option<ResponseCallback>,
        corked: bool,
    ) -> Result<u64> {
        let mut guard = self.lock();
        let state = &mut *guard;
        if let Some(error) = state.close_reason.as_ref().or(state.write_error.as_ref()) {
            return Err(error.clone().during(request.operation));
        }
        state.last_correlation_id += 1;
        let correlation = state.last_correlation_id;
        let flags = if request.one_way { FLAG_ONE_WAY } else { 0 };
        let RequestHeader { opcode, shard, operation, .. } = request;
        state.frame_head.clear();
        let sender = match acts_for {
            Some(actor) => self.announce_user_number(state, actor),
            None => 0,
        };
        let head = &mut state.frame_head;
        let record_bytes = records.len();
        let begin = head.len();
        state.frames.request_without_records(
            head,
            opcode,
            flags,
            shard,
            correlation,
            record_bytes,
            build,
        );
        if sender > 0 {
            FrameHeader::set_acting_user(&mut head[begin..], sender);
        }
        if let Some(callback) = callback {
            state
                .waiters
                .insert(correlation, ResponseWaiter { opcode, operation, record_bytes, callback });
            if liveness::expects_prompt_response(opcode)
                && !std::mem::replace(&mut state.is_liveness_check_scheduled, true)
            {
                self.response_due.notify_one();
            }
        }
        state.used_since_liveness_check |= opcode != Opcode::Ping;
        self.limit_kernel_unsent_bytes(state, record_bytes);
        let mut written = 0;
        if state.write_queue.is_empty() && !corked {
            written = self.write_now(state, records);
        }
        state.queue_unwritten_part(written, records);
        if !state.write_queue.is_empty() && !corked {
            self.wake_writer.notify_one();
        }
        Ok(correlation)
    }

    /// Writes the bytes of corked requests.
    pub(crate) fn uncork(&self) {
        self.write_queued(&mut self.lock());
    }

    /// Number of bytes that wait to be written.
    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.lock().write_queue_bytes
    }

    /// Range of the unwritten bytes within the stream of all bytes ever queued.
    pub(crate) fn unwritten_stream_range(&self) -> Range<u64> {
        let state = self.lock();
        state.total_dequeued_bytes..state.total_dequeued_bytes + state.write_queue_bytes as u64
    }

    /// Stops waiting for a response.
    pub(crate) fn remove_waiter(&self, correlation: u64) {
        let waiter = self.lock().waiters.remove(&correlation);
        drop(waiter);
    }

    /// The address that the socket was opened with.
    pub(crate) fn address(&self) -> Arc<str> {
        Arc::clone(&self.address)
    }

    /// The resolved address.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Identifies the server's incarnation: it changes with each restart.
    pub(crate) fn server_incarnation(&self) -> u64 {
        self.server_incarnation.load(Ordering::Relaxed)
    }

    /// Whether the broker wants producers to create topics that no broker has.
    pub(crate) fn auto_creates_topics(&self) -> bool {
        self.features.load(Ordering::Relaxed) & FEATURE_CREATE_TOPICS != 0
    }

    /// Whether the server has access control enabled.
    pub(crate) fn requires_auth(&self) -> bool {
        self.features.load(Ordering::Relaxed) & FEATURE_ACCESS != 0
    }

    /// Whether requests can no longer be sent.
    pub(crate) fn is_closed(&self) -> bool {
        let state = self.lock();
        state.close_reason.is_some() || state.write_error.is_some()
    }

    /// Waits until either side has closed the connection.
    pub(crate) async fn wait_closed(&self) {
        let mut closed = self.closed.subscribe();
        // The sender lives as long as `self`.
        let _ = closed.wait_for(|closed| *closed).await;
    }

    /// Closes the connection. All waiting requests fail with this error.
    pub(crate) fn close(&self, error: Error) {
        let waiters = {
            let mut state = self.lock();
            if state.close_reason.is_some() {
                return;
            }
            state.close_reason = Some(error.clone());
            state.write_queue.clear();
            state.write_queue_bytes = 0;
            std::mem::take(&mut state.waiters)
        };
        self.closed.send_replace(true);
        if let Some(secured) = &self.tls {
            secured.close(self.stream.as_ref());
        }
        // The other side may have closed already.
        let _ = socket2::SockRef::from(self.stream.as_ref()).shutdown(std::net::Shutdown::Both);
        for ResponseWaiter { operation, callback, .. } in waiters.into_values() {
            callback(Err(error.clone().during(operation)));
        }
    }

    fn lock(&self) -> MutexGuard<'_, SocketState> {
        self.state.lock().expect("no panic happens with the state locked")
    }

    /// Pings the server, and updates its clock from the response.
    async fn ping(&self, timeout: Duration) -> Result<()> {
        let request = RequestHeader::new(Opcode::Ping, "ping");
        let build = |fbb: &mut TableBuilder| Ping::create(fbb, &PingArgs { sent_ms: 0 });
        let response = self.call(request, timeout, build).await?;
        self.set_clock(response.read::<PingAnswer<'_>>("ping")?.server_ms());
        Ok(())
    }
}

impl SocketState {
    /// Returns whether a response is due. If none is, the next request wakes the liveness watcher.
    fn refresh_is_response_due(&mut self) -> bool {
        self.is_liveness_check_scheduled =
            self.waiters.values().any(|waiter| liveness::expects_prompt_response(waiter.opcode));
        self.is_liveness_check_scheduled
    }

    /// Total size of the records in requests that await a response.
    fn in_flight_bytes(&self) -> usize {
        self.waiters.values().map(|waiter| waiter.record_bytes).sum()
    }
}

fn response_channel() -> (ResponseCallback, oneshot::Receiver<Result<ResponseFrame>>) {
    let (sender, response) = oneshot::channel();
    (Box::new(move |response| drop(sender.send(response))), response)
}

/// A request in flight. Its waiter is removed when this is dropped.
struct InFlightCall<'a> {
    connection: &'a PipelinedSocket,
    correlation: u64,
    request: RequestHeader,
    response: oneshot::Receiver<Result<ResponseFrame>>,
}

impl InFlightCall<'_> {
    async fn await_response(mut self) -> Result<ResponseFrame> {
        let response = (&mut self.response).await;
        response.unwrap_or_else(|_| {
            Err(Error::closed(self.request.operation).on(&*self.connection.address))
        })
    }

    async fn response_within(self, timeout: Duration) -> Result<ResponseFrame> {
        let connection = self.connection;
        let RequestHeader { opcode, operation, .. } = self.request;
        let response = pin!(self.await_response());
        // Checks for stalls would wake every idle long poll.
        let result = match liveness::expects_prompt_response(opcode) {
            true => {
                deadline::timeout_excluding_stalls(&mut deadline::after(timeout), response).await
            }
            false => tokio::time::timeout(timeout, response).await,
        };
        result.unwrap_or_else(|cause| {
            let text = format!("no response within {timeout:?}");
            let error = Error::new(ErrorKind::Unknown, operation, text);
            Err(error.on(&*connection.address).caused_by(cause))
        })
    }
}

impl Drop for InFlightCall<'_> {
    fn drop(&mut self) {
        self.connection.remove_waiter(self.correlation);
    }
}

fn io_error(operation: &'static str, address: &str, cause: io::Error) -> Error {
    Error::new(ErrorKind::Unknown, operation, format!("the connection broke: {cause}"))
        .on(address)
        .caused_by(cause)
}

fn read_error(address: &str, cause: io::Error) -> Error {
    io_error("read", address, cause)
}
