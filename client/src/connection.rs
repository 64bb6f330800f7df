//! One TCP connection to a server.
//!
//! Requests are pipelined, and answers come in any order: a correlation id assigns them. A
//! requester writes its frame to the socket itself, without waking another task. The connection's
//! writer only writes what the socket did not take at once. The reader hands out all frames of one
//! read, as slices of the same bytes.
//!
//! Invariants:
//! - frames are written in the order in which they were started;
//! - every waiter is called exactly once, with its answer or with the error that closed the
//!   connection;
//! - waiters are never called with the state locked.

mod acting;
mod buffers;
#[cfg(feature = "tls")]
mod secured;
#[cfg(not(feature = "tls"))]
#[path = "connection/without_tls.rs"]
mod secured;
mod silence;

pub(crate) use acting::{Actor, Connection};
pub(crate) use secured::Connector;
pub(crate) use silence::PingInterval;

use crate::clock::ServerClock;
use crate::error::{Error, ErrorKind, Result};
use crate::message::unix_ms;
use crate::race::{first_of, joined};
use acting::Numbers;
use buffers::Buffers;
use bytes::buf::Limit;
use bytes::{Buf, Bytes, BytesMut};
use ringmq_access::exchange::{self, Credentials, Exchange, Next};
use ringmq_access::scram::ScramError;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloArgs, Ping, PingAnswer, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::{
    self, ANY_SHARD, FEATURE_ACCESS, FEATURE_AUTHENTICATE, FLAG_ONE_WAY, FrameHeader, HEADER_BYTES,
};
use ringmq_schema::limits;
use ringmq_schema::opcode::Opcode;
use secured::{Secured, explained};
use std::collections::{HashMap, VecDeque};
use std::fmt;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::ops::Range;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, SystemTime};
use tokio::io::AsyncReadExt as _;
use tokio::net::TcpStream;
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::sync::{Notify, mpsc, oneshot, watch};

/// After this time without anything to read, free buffers are returned to the system.
const KEEP_BUFFERS: Duration = Duration::from_secs(1);
/// A connection on which nothing arrives for this long is closed, also if the server answers nowhere
/// else (see `silence`). Until then it is pinged several times. A server with a slow disk may read
/// nothing for 60 s. `TCP_USER_TIMEOUT` is no substitute, because it also ends connections whose
/// receive window is closed.
const SILENCE_MAX: Duration = Duration::from_secs(80);
/// Longest frame that a server may send: a full fetch, or the routes of many topics.
const FRAME_BYTES_MAX: usize = 64 << 20;

/// Callback for an answer. It is called once.
pub(crate) type Done = Box<dyn FnOnce(Result<Answer>) + Send>;

/// Builder of a request's table.
pub(crate) type Tables = FlatBufferBuilder<'static>;

/// Header of a request.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Request {
    pub(crate) opcode: Opcode,
    pub(crate) shard: u16,
    pub(crate) one_way: bool,
    /// The user's operation, for errors.
    pub(crate) operation: &'static str,
}

impl Request {
    pub(crate) fn new(opcode: Opcode, operation: &'static str) -> Request {
        Request { opcode, shard: ANY_SHARD, one_way: false, operation }
    }

    pub(crate) fn shard(mut self, shard: u16) -> Request {
        self.shard = shard;
        self
    }
}

/// An answer, or a frame that the server sent without a request.
#[derive(Debug)]
pub(crate) struct Answer {
    frame: Bytes,
    table: Range<usize>,
}

impl Answer {
    /// An answer as a server sends it, with a table and records.
    #[cfg(test)]
    pub(crate) fn of(table: &[u8], run: &[u8]) -> Answer {
        let padding = vec![0; frame::padded(table.len()) - table.len()];
        let frame = [&[0; HEADER_BYTES], table, &padding, run].concat().into();
        Answer { frame, table: HEADER_BYTES..HEADER_BYTES + table.len() }
    }

    /// Verifies the table and returns it.
    pub(crate) fn read<'a, T>(&'a self, operation: &'static str) -> Result<T::Inner>
    where
        T: Follow<'a> + Verifiable + 'a,
    {
        let table = &self.frame[self.table.clone()];
        frame::read_large_table::<T>(table).map_err(|error| Error::protocol(operation, error))
    }

    /// The records after the table.
    pub(crate) fn run(&self) -> Bytes {
        self.frame.slice(HEADER_BYTES + frame::padded(self.table.len())..)
    }
}

/// Names a broker, as a server says of itself, or as a route says.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Identity {
    pub(crate) cluster: Arc<str>,
    pub(crate) broker: Arc<str>,
    /// 0: master, above: slave.
    pub(crate) broker_id: u32,
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Identity { cluster, broker, broker_id } = self;
        match broker_id {
            0 => write!(f, "broker {broker} of cluster {cluster}"),
            // Slaves are listed above the master, which has 0.
            id => write!(f, "slave {} of broker {broker} of cluster {cluster}", id - 1),
        }
    }
}

/// Settings for opening a connection.
#[derive(Debug, Clone)]
pub(crate) struct Opening {
    pub(crate) shard: u16,
    pub(crate) client: String,
    pub(crate) client_id: Arc<str>,
    pub(crate) limit: Duration,
    /// The broker that must answer. Another one would have other ids for its topics and groups, so
    /// it gets no request.
    pub(crate) expected: Option<Identity>,
    /// Takes frames that the server sends without a request.
    pub(crate) pushes: Option<mpsc::Sender<Answer>>,
    /// How often the connection is pinged while nothing is due on it.
    pub(crate) ping: PingInterval,
    /// If connections are encrypted.
    pub(crate) tls: Option<Connector>,
    /// The host:port for which the server must show a certificate, if it is not the address that is
    /// dialled.
    pub(crate) known_as: Option<Arc<str>>,
    /// Who connects.
    pub(crate) credentials: Option<Credentials>,
    /// For whom requests are sent, if not for the one who connects.
    pub(crate) acts_for: Option<Arc<Actor>>,
}

/// See the module.
pub(crate) struct Line {
    stream: OwnedWriteHalf,
    /// If the connection is encrypted.
    secured: Option<Secured>,
    address: Arc<str>,
    /// The address that `address` was resolved to.
    peer: SocketAddr,
    /// The server's clock, as the server last told it.
    clock: Mutex<ServerClock>,
    /// See [`Line::instance`].
    instance: AtomicU64,
    /// What the server said of itself in `HelloAnswer`, a bit each.
    features: AtomicU64,
    state: Mutex<State>,
    /// Number of reads that returned data.
    heard: AtomicU64,
    /// Wakes the watcher when an answer is due.
    asked: Notify,
    /// Wakes the writer when data waits to be written, or writing failed.
    unwritten: Notify,
    closed: watch::Sender<bool>,
}

#[derive(Default)]
struct State {
    frames: FrameBuilder,
    actors: Numbers,
    head: Vec<u8>,
    out: VecDeque<Bytes>,
    out_bytes: usize,
    waiters: HashMap<u64, Waiter>,
    correlation: u64,
    /// The watcher looks soon by itself whether an answer is late.
    is_watched: bool,
    /// Something was requested since the watcher last looked.
    is_used: bool,
    /// Why writing failed. The writer then closes the connection.
    broken: Option<Error>,
    closed: Option<Error>,
}

/// A request that waits for its answer.
struct Waiter {
    opcode: Opcode,
    operation: &'static str,
    run_bytes: usize,
    done: Done,
}

impl Line {
    /// Connects, and exchanges greetings.
    pub(crate) async fn open(address: Arc<str>, opening: Opening) -> Result<Arc<Line>> {
        let limit = opening.limit;
        let opened = Line::open_any(&address, &opening);
        match tokio::time::timeout(limit, opened).await {
            Ok(Ok(connection)) => {
                tokio::spawn(Arc::clone(&connection).watch(opening));
                Ok(connection)
            }
            Ok(Err(error)) => Err(error.unsent()),
            Err(cause) => {
                let text = format!("no answer within {limit:?}");
                Err(Error::new(ErrorKind::Unreachable, "connect", text)
                    .on(&*address)
                    .because(cause))
            }
        }
    }

    /// Tries every address that the name resolves to.
    async fn open_any(address: &Arc<str>, opening: &Opening) -> Result<Arc<Line>> {
        let unreachable = |cause: io::Error| {
            Error::new(ErrorKind::Unreachable, "connect", format!("{cause}"))
                .on(&**address)
                .because(cause)
        };
        let found = tokio::net::lookup_host(&**address).await.map_err(unreachable)?;
        let open_one = |at: SocketAddr| async move {
            let stream = TcpStream::connect(at).await.map_err(unreachable)?;
            Line::greet(stream, Arc::clone(address), opening).await.map_err(explained)
        };
        let opened = first_of(found.map(open_one).collect()).await;
        opened.map_err(|failures| {
            joined(failures).unwrap_or_else(|| {
                let text = "the name resolves to no address";
                Error::new(ErrorKind::Unreachable, "connect", text).on(&**address)
            })
        })
    }

    async fn greet(stream: TcpStream, address: Arc<str>, opening: &Opening) -> Result<Arc<Line>> {
        stream.set_nodelay(true).map_err(|cause| broken("connect", &address, cause))?;
        let peer = stream.peer_addr().map_err(|cause| broken("connect", &address, cause))?;
        let (stream, secured) = match &opening.tls {
            Some(connector) => {
                let known_as = opening.known_as.as_ref().unwrap_or(&address);
                let begun = Secured::begin(stream, connector, known_as).await;
                begun.map_err(|cause| broken("connect", &address, cause))?
            }
            None => (stream, None),
        };
        let (incoming, stream) = stream.into_split();
        let connection = Arc::new(Line {
            stream,
            secured,
            address,
            peer,
            clock: Mutex::new(ServerClock::showing(unix_ms(SystemTime::now()))),
            instance: AtomicU64::new(0),
            features: AtomicU64::new(0),
            state: Mutex::default(),
            heard: AtomicU64::new(0),
            asked: Notify::new(),
            unwritten: Notify::new(),
            closed: watch::Sender::new(false),
        });
        let pushes = opening.pushes.clone();
        tokio::spawn(Arc::clone(&connection).read_frames(incoming, pushes));
        tokio::spawn(Arc::clone(&connection).write_frames());
        let guard = CloseUnlessKept(Some(&connection));
        let server = connection.hello(opening).await?;
        if let Some(expected) = opening.expected.as_ref().filter(|expected| **expected != server) {
            let text = format!("{server} answers there instead of {expected}");
            return Err(
                Error::new(ErrorKind::Unreachable, "connect", text).on(&*connection.address)
            );
        }
        if let Some(credentials) = &opening.credentials {
            connection.authenticate(credentials).await?;
        }
        guard.keep();
        tracing::debug!(address = %connection.address, broker = %server.broker, "connected");
        Ok(connection)
    }

    /// The server's wall clock.
    pub(crate) fn clock(&self) -> ServerClock {
        *self.clock.lock().expect("nothing panics with it locked")
    }

    fn set_clock(&self, shown_ms: i64) {
        // Older servers send no time. Their clock is taken to be the same as ours.
        if shown_ms > 0 {
            let clock = ServerClock::showing(shown_ms);
            *self.clock.lock().expect("nothing panics with it locked") = clock;
        }
    }

    async fn hello(&self, opening: &Opening) -> Result<Identity> {
        let request = Request::new(Opcode::Hello, "connect");
        let answer = self
            .call_unlimited((request, None), &Bytes::new(), |fbb| {
                let args = HelloArgs {
                    version: u16::from(frame::VERSION),
                    shard: opening.shard,
                    client: Some(fbb.create_string(&opening.client)),
                    client_id: Some(fbb.create_string(&opening.client_id)),
                    ..HelloArgs::default()
                };
                Hello::create(fbb, &args)
            })
            .await?;
        let hello = answer.read::<HelloAnswer<'_>>("connect")?;
        self.set_clock(hello.server_ms());
        self.instance.store(hello.instance(), Ordering::Relaxed);
        self.features.store(hello.features(), Ordering::Relaxed);
        Ok(Identity {
            cluster: hello.cluster().unwrap_or_default().into(),
            broker: hello.broker().unwrap_or_default().into(),
            broker_id: hello.broker_id(),
        })
    }

    /// Proves who connects, and has the server prove that it knows the user. A server without access
    /// control serves everybody, whether it knows the user or not.
    async fn authenticate(&self, credentials: &Credentials) -> Result<()> {
        let features = self.features.load(Ordering::Relaxed);
        if features & FEATURE_AUTHENTICATE == 0 {
            return Ok(());
        }
        match self.prove_any(credentials).await.map_err(|error| error.on(&*self.address)) {
            Err(error) if features & FEATURE_ACCESS == 0 && error.status().is_some() => {
                tracing::warn!(%error, "the server serves everybody, but will not when access control is on");
                Ok(())
            }
            proved => proved,
        }
    }

    async fn prove_any(&self, credentials: &Credentials) -> Result<()> {
        let mut refused = None;
        for one in credentials.to_try() {
            match self.prove(&one).await {
                Ok(()) => {
                    credentials.accepted(&one);
                    return Ok(());
                }
                Err(error) if error.status() == Some(Status::Unauthenticated) => {
                    refused.get_or_insert(error);
                }
                Err(error) => return Err(error),
            }
        }
        refused.map_or(Ok(()), Err)
    }

    /// Whether the server knows a user with this password. For a connection that has no user yet.
    pub(crate) async fn knows(&self, credentials: &Credentials, limit: Duration) -> Result<bool> {
        if self.features.load(Ordering::Relaxed) & FEATURE_AUTHENTICATE == 0 {
            let text = "the server is too old to check passwords";
            return Err(Error::new(ErrorKind::Unsupported, "connect", text).on(&*self.address));
        }
        match tokio::time::timeout(limit, self.prove(credentials)).await {
            Ok(Ok(())) => Ok(true),
            Ok(Err(error)) if error.status() == Some(Status::Unauthenticated) => Ok(false),
            Ok(Err(error)) => Err(error.on(&*self.address)),
            Err(cause) => {
                let text = format!("no answer within {limit:?}");
                let error = Error::new(ErrorKind::Unreachable, "connect", text);
                Err(error.on(&*self.address).because(cause))
            }
        }
    }

    async fn prove(&self, credentials: &Credentials) -> Result<()> {
        let (mut exchange, mut message) = Exchange::begin(credentials);
        loop {
            let request = Request::new(Opcode::Authenticate, "connect");
            let build = |fbb: &mut Tables| exchange::write(fbb, &message);
            let answer = self.call_unlimited((request, None), &Bytes::new(), build).await?;
            let table = &answer.frame[answer.table.clone()];
            let next = exchange.answered(credentials, table);
            let denied =
                |why: ScramError| Error::new(ErrorKind::Denied, "connect", why.to_string());
            match next.map_err(denied)? {
                Next::Done => return Ok(()),
                Next::Send(next, text) => (exchange, message) = (next, text),
            }
        }
    }

    /// Sends a request and waits for its answer for at most `limit`.
    pub(crate) async fn call<T>(
        &self,
        request: Request,
        limit: Duration,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        self.call_with_run((request, None), limit, &Bytes::new(), build).await
    }

    /// Like [`Line::call`], with records after the table, and for a user.
    async fn call_with_run<T>(
        &self,
        (request, acts_for): (Request, Option<&Arc<Actor>>),
        limit: Duration,
        run: &Bytes,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        match tokio::time::timeout(limit, self.call_unlimited((request, acts_for), run, build))
            .await
        {
            Ok(answer) => answer,
            Err(cause) => {
                let text = format!("no answer within {limit:?}");
                let error = Error::new(ErrorKind::Unknown, request.operation, text);
                Err(error.on(&*self.address).because(cause))
            }
        }
    }

    async fn call_unlimited<T>(
        &self,
        (request, acts_for): (Request, Option<&Arc<Actor>>),
        run: &Bytes,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        let (answered, answer) = oneshot::channel();
        let done: Done = Box::new(move |answer| drop(answered.send(answer)));
        let correlation = self.start(request, acts_for, build, run, Some(done), false)?;
        let _forget = Forget { connection: self, correlation };
        answer.await.unwrap_or_else(|_| Err(Error::closed(request.operation).on(&*self.address)))
    }

    /// Sends a request. `done` is called with its answer, unless this function fails. With
    /// `corked`, the bytes wait for [`Line::uncork`].
    pub(crate) fn start<T>(
        &self,
        request: Request,
        acts_for: Option<&Arc<Actor>>,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
        run: &Bytes,
        done: Option<Done>,
        corked: bool,
    ) -> Result<u64> {
        let mut guard = self.lock();
        let state = &mut *guard;
        if let Some(error) = state.closed.as_ref().or(state.broken.as_ref()) {
            return Err(error.clone().during(request.operation));
        }
        state.correlation += 1;
        let correlation = state.correlation;
        let flags = if request.one_way { FLAG_ONE_WAY } else { 0 };
        let Request { opcode, shard, operation, .. } = request;
        state.head.clear();
        let sender = match acts_for {
            Some(actor) => self.introduce(state, actor, operation)?,
            None => 0,
        };
        let (head, run_bytes) = (&mut state.head, run.len());
        let begin = head.len();
        state.frames.request_head(head, opcode, flags, shard, correlation, run_bytes, build);
        if sender > 0 {
            FrameHeader::act_for(&mut head[begin..], sender);
        }
        if let Some(done) = done {
            state.waiters.insert(correlation, Waiter { opcode, operation, run_bytes, done });
            if silence::is_due(opcode) && !std::mem::replace(&mut state.is_watched, true) {
                self.asked.notify_one();
            }
        }
        state.is_used |= opcode != Opcode::Ping;
        let mut written = 0;
        if state.out.is_empty() && !corked {
            written = self.write_now(state, run);
        }
        state.queue_rest(written, run);
        if !state.out.is_empty() && !corked {
            self.unwritten.notify_one();
        }
        Ok(correlation)
    }

    /// Writes the bytes of corked requests.
    pub(crate) fn uncork(&self) {
        self.write_queued(&mut self.lock());
    }

    /// Number of bytes that wait to be written.
    pub(crate) fn unwritten_bytes(&self) -> usize {
        self.lock().out_bytes
    }

    /// Stops waiting for an answer.
    pub(crate) fn forget(&self, correlation: u64) {
        let waiter = self.lock().waiters.remove(&correlation);
        drop(waiter);
    }

    /// The address that it was opened with.
    pub(crate) fn address(&self) -> Arc<str> {
        Arc::clone(&self.address)
    }

    /// The resolved address.
    pub(crate) fn peer(&self) -> SocketAddr {
        self.peer
    }

    /// Identifies the start of the server: it is different after a restart.
    pub(crate) fn instance(&self) -> u64 {
        self.instance.load(Ordering::Relaxed)
    }

    /// Whether the broker wants producers to create topics that no broker has.
    pub(crate) fn wants_topics(&self) -> bool {
        self.features.load(Ordering::Relaxed) & frame::FEATURE_CREATE_TOPICS != 0
    }

    /// Whether the broker ends long polls for single messages when it is asked to.
    pub(crate) fn ends_pops(&self) -> bool {
        self.features.load(Ordering::Relaxed) & frame::FEATURE_END_POPS != 0
    }

    /// Whether the broker can leave messages to other filters of a group.
    pub(crate) fn keeps_unwanted(&self) -> bool {
        self.features.load(Ordering::Relaxed) & frame::FEATURE_KEEP_UNWANTED != 0
    }

    /// Whether the server serves only users that it knows.
    pub(crate) fn asks_for_users(&self) -> bool {
        self.features.load(Ordering::Relaxed) & FEATURE_ACCESS != 0
    }

    /// Whether requests can no longer be sent.
    pub(crate) fn is_closed(&self) -> bool {
        let state = self.lock();
        state.closed.is_some() || state.broken.is_some()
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
            if state.closed.is_some() {
                return;
            }
            state.closed = Some(error.clone());
            state.out.clear();
            state.out_bytes = 0;
            std::mem::take(&mut state.waiters)
        };
        self.closed.send_replace(true);
        if let Some(secured) = &self.secured {
            secured.close(self.stream.as_ref());
        }
        // The other side may have closed already.
        let _ = socket2::SockRef::from(self.stream.as_ref()).shutdown(std::net::Shutdown::Both);
        for Waiter { operation, done, .. } in waiters.into_values() {
            done(Err(error.clone().during(operation)));
        }
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().expect("no panic happens with the state locked")
    }

    /// Writes head and run until the socket takes no more. Returns how many bytes it took.
    fn write_now(&self, state: &mut State, run: &Bytes) -> usize {
        if let Some(secured) = &self.secured {
            let frame = &mut [IoSlice::new(&state.head), IoSlice::new(run)];
            let written = secured.write(self.stream.as_ref(), frame);
            return self.wrote(state, written);
        }
        let whole = state.head.len() + run.len();
        let mut written = 0;
        while written < whole {
            let head = &state.head[written.min(state.head.len())..];
            let rest = &run[written.saturating_sub(state.head.len())..];
            let wrote = if head.is_empty() {
                self.stream.try_write(rest)
            } else {
                self.stream.try_write_vectored(&[IoSlice::new(head), IoSlice::new(rest)])
            };
            match wrote {
                Ok(bytes) => written += bytes,
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => break,
                Err(error) => {
                    self.fail_writing(state, error);
                    break;
                }
            }
        }
        written
    }

    /// Returns how many bytes an encrypted connection took. If it has more to write, the writer goes on.
    fn wrote(&self, state: &mut State, written: io::Result<(usize, bool)>) -> usize {
        match written {
            Ok((bytes, is_all)) => {
                if !is_all {
                    self.unwritten.notify_one();
                }
                bytes
            }
            Err(error) => {
                self.fail_writing(state, error);
                0
            }
        }
    }

    fn has_unwritten(&self) -> bool {
        !self.lock().out.is_empty() || self.secured.as_ref().is_some_and(Secured::has_unwritten)
    }

    fn write_queued(&self, state: &mut State) {
        if let Some(secured) = &self.secured {
            // Also what the session has left: then there may be nothing new.
            loop {
                let mut slices = state.first_out();
                let written = secured.write(self.stream.as_ref(), &mut slices);
                match self.wrote(state, written) {
                    0 => return,
                    bytes => state.advance(bytes),
                }
            }
        }
        while !state.out.is_empty() {
            let slices = state.first_out();
            let count = state.out.len().min(slices.len());
            match self.stream.try_write_vectored(&slices[..count]) {
                Ok(bytes) => state.advance(bytes),
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {
                    self.unwritten.notify_one();
                    return;
                }
                Err(error) => return self.fail_writing(state, error),
            }
        }
    }

    /// Leaves closing to the writer: waiters must not be called with the state locked.
    fn fail_writing(&self, state: &mut State, error: io::Error) {
        state.broken = Some(broken("write", &self.address, error));
        self.unwritten.notify_one();
    }

    async fn write_frames(self: Arc<Self>) {
        let mut closed = self.closed.subscribe();
        loop {
            tokio::select! {
                _ = closed.wait_for(|closed| *closed) => return,
                () = self.unwritten.notified() => {}
            }
            loop {
                let broken = self.lock().broken.clone();
                if let Some(error) = broken {
                    return self.close(error);
                }
                if !self.has_unwritten() {
                    break;
                }
                tokio::select! {
                    _ = closed.wait_for(|closed| *closed) => return,
                    ready = self.stream.writable() => {
                        if let Err(error) = ready {
                            return self.close(broken_by(&self.address, error));
                        }
                    }
                }
                self.write_queued(&mut self.lock());
            }
        }
    }

    async fn read_frames(
        self: Arc<Self>,
        mut incoming: OwnedReadHalf,
        pushes: Option<mpsc::Sender<Answer>>,
    ) {
        let mut closed = self.closed.subscribe();
        let mut buffers = Buffers::new();
        let error = loop {
            let limit = if buffers.has_earlier() { KEEP_BUFFERS } else { SILENCE_MAX };
            let mut room = buffers.room();
            tokio::select! {
                biased;
                // After a short read, tokio knows that nothing is left, and saves a system call.
                read = tokio::time::timeout(limit, self.read(&mut incoming, &mut room)) => match read {
                    Ok(Ok(0)) => {
                        let text = "the server closed the connection";
                        break Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                    }
                    Ok(Ok(_)) => {
                        self.heard.fetch_add(1, Ordering::Relaxed);
                    }
                    Ok(Err(error)) => break broken_by(&self.address, error),
                    Err(_) if buffers.has_earlier() => {
                        buffers.release();
                        continue;
                    }
                    Err(_) => {
                        let text = format!("nothing arrived for {SILENCE_MAX:?}");
                        break Error::new(ErrorKind::Unknown, "read", text).on(&*self.address);
                    }
                },
                _ = closed.wait_for(|closed| *closed) => return,
            }
            match self.hand_out(buffers.unread(), pushes.as_ref()) {
                Ok(None) => {}
                Ok(Some(length)) => buffers.expect(length),
                Err(error) => break error,
            }
        };
        tracing::debug!(address = %self.address, %error, "connection ended");
        self.close(error);
    }

    async fn read(
        &self,
        incoming: &mut OwnedReadHalf,
        room: &mut Limit<&mut BytesMut>,
    ) -> io::Result<usize> {
        match &self.secured {
            Some(secured) => secured.read(incoming.as_ref(), room).await,
            None => incoming.read_buf(room).await,
        }
    }

    /// Hands each complete frame in `bytes` to its waiter. Returns the length of the frame that has
    /// begun, or otherwise of the last one.
    fn hand_out(
        &self,
        bytes: &mut BytesMut,
        pushes: Option<&mpsc::Sender<Answer>>,
    ) -> Result<Option<usize>> {
        let mut last = None;
        loop {
            let header = frame::parse_header(bytes, FRAME_BYTES_MAX as u32)
                .map_err(|error| Error::protocol("read", error).on(&*self.address))?;
            let Some(header) = header.copied() else { return Ok(last) };
            let length = header.length.get() as usize;
            if bytes.len() < length {
                return Ok(Some(length));
            }
            last = Some(length);
            let table = HEADER_BYTES..HEADER_BYTES + header.table_bytes.get() as usize;
            let answer = Answer { frame: bytes.split_to(length).freeze(), table };
            if !header.is_answer() {
                self.push(answer, pushes)?;
                continue;
            }
            let waiter = self.lock().waiters.remove(&header.correlation.get());
            let Some(Waiter { operation, done, .. }) = waiter else { continue };
            match header.status() {
                Status::Ok => done(Ok(answer)),
                status => {
                    let table = &answer.frame[answer.table.clone()];
                    done(Err(Error::refused(operation, status, table).on(&*self.address)));
                }
            }
        }
    }

    fn push(&self, frame: Answer, pushes: Option<&mpsc::Sender<Answer>>) -> Result<()> {
        match pushes.map(|pushes| pushes.try_send(frame)) {
            // Nobody expects such a frame here: it belongs to a later version.
            None | Some(Ok(())) => Ok(()),
            // The connection ends, and the listener gets everything again on the next one.
            Some(Err(_)) => {
                Err(Error::protocol("read", "the server sends changes faster than they are taken"))
            }
        }
    }

    /// Asks for a sign of life, and for the server's time.
    async fn ping(&self, limit: Duration) -> Result<()> {
        let request = Request::new(Opcode::Ping, "ping");
        let build = |fbb: &mut Tables| Ping::create(fbb, &PingArgs { sent_ms: 0 });
        let answer = self.call(request, limit, build).await?;
        self.set_clock(answer.read::<PingAnswer<'_>>("ping")?.server_ms());
        Ok(())
    }
}

impl State {
    /// Returns whether an answer is due. If none is, the next request wakes the watcher.
    fn note_watched(&mut self) -> bool {
        self.is_watched = self.waiters.values().any(|waiter| silence::is_due(waiter.opcode));
        self.is_watched
    }

    /// Bytes of all unanswered records.
    fn unanswered_bytes(&self) -> usize {
        self.waiters.values().map(|waiter| waiter.run_bytes).sum()
    }

    /// Queues the part of head and run that was not written.
    fn queue_rest(&mut self, written: usize, run: &Bytes) {
        let head = self.head.len();
        if written < head {
            self.out.push_back(Bytes::copy_from_slice(&self.head[written..]));
        }
        if written < head + run.len() && !run.is_empty() {
            self.out.push_back(run.slice(written.saturating_sub(head)..));
        }
        self.out_bytes += head + run.len() - written;
    }

    /// The queued bytes that are to be written next.
    fn first_out(&self) -> [IoSlice<'_>; 32] {
        let mut slices = [IoSlice::new(&[]); 32];
        for (slice, bytes) in slices.iter_mut().zip(&self.out) {
            *slice = IoSlice::new(bytes);
        }
        slices
    }

    fn advance(&mut self, mut bytes: usize) {
        self.out_bytes -= bytes;
        while let Some(front) = self.out.front_mut() {
            if bytes < front.len() {
                front.advance(bytes);
                return;
            }
            bytes -= front.len();
            self.out.pop_front();
        }
    }
}

/// Removes a waiter when its call is dropped.
struct Forget<'a> {
    connection: &'a Line,
    correlation: u64,
}

impl Drop for Forget<'_> {
    fn drop(&mut self) {
        self.connection.forget(self.correlation);
    }
}

/// Closes a connection if opening it is cancelled or fails.
struct CloseUnlessKept<'a>(Option<&'a Line>);

impl CloseUnlessKept<'_> {
    fn keep(mut self) {
        self.0 = None;
    }
}

impl Drop for CloseUnlessKept<'_> {
    fn drop(&mut self) {
        if let Some(connection) = self.0 {
            connection.close(Error::closed("connect"));
        }
    }
}

fn broken(operation: &'static str, address: &str, cause: io::Error) -> Error {
    Error::new(ErrorKind::Unknown, operation, format!("the connection broke: {cause}"))
        .on(address)
        .because(cause)
}

fn broken_by(address: &str, cause: io::Error) -> Error {
    broken("read", address, cause)
}

/// A frame has room for the longest run and the longest table.
const _: () = assert!(FRAME_BYTES_MAX >= limits::FETCH_BYTES_MAX + limits::TABLE_BYTES_MAX);
