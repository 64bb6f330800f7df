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
mod opening;
mod reading;
#[cfg(feature = "tls")]
mod secured;
#[cfg(not(feature = "tls"))]
#[path = "connection/without_tls.rs"]
mod secured;
mod silence;
mod writing;

pub(crate) use acting::{Actor, Connection};
pub(crate) use secured::Connector;
pub(crate) use silence::PingInterval;

use crate::clock::ServerClock;
use crate::counter_map::CounterMap;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use acting::Numbers;
use bytes::Bytes;
use ringmq_access::exchange::Credentials;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Ping, PingAnswer, PingArgs};
use ringmq_schema::flatbuffers::{FlatBufferBuilder, Follow, Verifiable, WIPOffset};
use ringmq_schema::frame::{
    self, ANY_SHARD, FEATURE_ACCESS, FLAG_ONE_WAY, FrameHeader, HEADER_BYTES,
};
use ringmq_schema::opcode::Opcode;
use secured::Secured;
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

/// Callback for an answer. It is called once.
pub(crate) type Done = Box<dyn FnOnce(Result<Answer>) + Send>;

/// Builder of a request's table.
pub(crate) type Tables = FlatBufferBuilder<'static>;

/// Writes the table of a request, whatever its type is. Code that takes it is compiled once, and not
/// for each request.
pub(crate) type Build<'a> = &'a (dyn Fn(&mut Tables) -> WIPOffset<()> + Sync);

/// Makes a closure for a [`Build`].
pub(crate) fn untyped<T>(
    build: impl Fn(&mut Tables) -> WIPOffset<T>,
) -> impl Fn(&mut Tables) -> WIPOffset<()> {
    move |fbb| WIPOffset::new(build(fbb).value())
}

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
        frame::read_large_table::<T>(self.table())
            .map_err(|error| Error::protocol(operation, error))
    }

    /// The table, unverified.
    pub(crate) fn table(&self) -> &[u8] {
        &self.frame[self.table.clone()]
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
    /// The only cluster that the client uses.
    pub(crate) cluster: Option<Arc<str>>,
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

/// A TCP connection with its requests in flight. Each [`Connection`] uses one, for one user.
pub(crate) struct Socket {
    stream: OwnedWriteHalf,
    /// If the connection is encrypted.
    secured: Option<Secured>,
    address: Arc<str>,
    /// The address that `address` was resolved to.
    peer: SocketAddr,
    /// The server's clock, as the server last told it.
    clock: Mutex<ServerClock>,
    /// See [`Socket::instance`].
    instance: AtomicU64,
    /// What the server said of itself in `HelloAnswer`, a bit each.
    features: AtomicU64,
    state: Mutex<State>,
    /// Number of reads that returned data, and of writes for which the peer made space.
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
    /// Bytes that have left `out` so far.
    out_written: u64,
    /// See [`Socket::limit_unsent`].
    limits_unsent: bool,
    waiters: CounterMap<Waiter>,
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

impl Socket {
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

    /// Sends a request and waits for its answer for at most `limit`.
    pub(crate) async fn call<T>(
        &self,
        request: Request,
        limit: Duration,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        self.call_with_run((request, None), limit, &Bytes::new(), build).await
    }

    /// Like [`Socket::call`], with records after the table, and for a user.
    async fn call_with_run<T>(
        &self,
        (request, acts_for): (Request, Option<&Arc<Actor>>),
        limit: Duration,
        run: &Bytes,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Answer> {
        self.begin((request, acts_for), run, build)?.answer_within(limit).await
    }

    /// Sends a request. Its answer is forgotten when the result is dropped.
    fn begin<T>(
        &self,
        (request, acts_for): (Request, Option<&Arc<Actor>>),
        run: &Bytes,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
    ) -> Result<Call<'_>> {
        let (done, answer) = answer_channel();
        let correlation = self.start(request, acts_for, build, run, Some(done), false)?;
        Ok(Call { connection: self, correlation, request, answer })
    }

    /// Sends a request. `done` is called with its answer, unless this function fails. With
    /// `corked`, the bytes wait for [`Socket::uncork`].
    pub(crate) fn start<T>(
        &self,
        request: Request,
        acts_for: Option<&Arc<Actor>>,
        build: impl FnOnce(&mut Tables) -> WIPOffset<T>,
        run: &Bytes,
        done: Option<Done>,
        corked: bool,
    ) -> Result<u64> {
        let mut build = Some(build);
        let mut build_once = |fbb: &mut Tables| {
            let build = build.take().expect("a frame has one table");
            WIPOffset::new(build(fbb).value())
        };
        self.start_untyped(request, acts_for, &mut build_once, run, done, corked)
    }

    fn start_untyped(
        &self,
        request: Request,
        acts_for: Option<&Arc<Actor>>,
        build: &mut dyn FnMut(&mut Tables) -> WIPOffset<()>,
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
        self.limit_unsent(state, run_bytes);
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

    /// The bytes that wait to be written, as positions among all that ever had to wait.
    pub(crate) fn queued_range(&self) -> Range<u64> {
        let state = self.lock();
        state.out_written..state.out_written + state.out_bytes as u64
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

    /// Whether the broker holds the locks and resets of gateways' consumers.
    pub(crate) fn has_gateway_state(&self) -> bool {
        self.features.load(Ordering::Relaxed) & frame::FEATURE_GATEWAY_STATE != 0
    }

    /// Whether the broker has compacted topics. They have no feature of their own, and came in the
    /// same release as this one.
    pub(crate) fn has_compacted_topics(&self) -> bool {
        self.features.load(Ordering::Relaxed) & frame::FEATURE_AUTHENTICATE != 0
    }

    /// Whether the name server passes on the features of brokers. That came with fixed topics.
    pub(crate) fn reports_features(&self) -> bool {
        self.features.load(Ordering::Relaxed) & frame::FEATURE_FIXED_TOPICS != 0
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
}

fn answer_channel() -> (Done, oneshot::Receiver<Result<Answer>>) {
    let (answered, answer) = oneshot::channel();
    (Box::new(move |answer| drop(answered.send(answer))), answer)
}

/// A request in flight. Its waiter is removed when this is dropped.
struct Call<'a> {
    connection: &'a Socket,
    correlation: u64,
    request: Request,
    answer: oneshot::Receiver<Result<Answer>>,
}

impl Call<'_> {
    async fn answer(mut self) -> Result<Answer> {
        let answer = (&mut self.answer).await;
        answer.unwrap_or_else(|_| {
            Err(Error::closed(self.request.operation).on(&*self.connection.address))
        })
    }

    async fn answer_within(self, limit: Duration) -> Result<Answer> {
        let connection = self.connection;
        let Request { opcode, operation, .. } = self.request;
        let answer = pin!(self.answer());
        // Checks for stalls would wake every idle long poll.
        let answered = match silence::is_due(opcode) {
            true => deadline::within(&mut deadline::after(limit), answer).await,
            false => tokio::time::timeout(limit, answer).await,
        };
        answered.unwrap_or_else(|cause| {
            let text = format!("no response within {limit:?}");
            let error = Error::new(ErrorKind::Unknown, operation, text);
            Err(error.on(&*connection.address).because(cause))
        })
    }
}

impl Drop for Call<'_> {
    fn drop(&mut self) {
        self.connection.forget(self.correlation);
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
