//! One connection, and all connections of an executor.
//!
//! Invariants:
//! - one task reads. Answers are added by whatever has them, and the end of the turn sends them in
//!   one system call;
//! - a socket that takes no more is left to one task that waits for it;
//! - a connection whose next bytes lie in a file is lent to a transfer thread. Nothing else sends
//!   until all loans are back;
//! - deadlines are checked once a second for all connections, not by a timer for each;
//! - on a port with TLS every byte goes through the connection's session, so nothing is sent from a
//!   file there ([`Connection::sends_files`]).

use super::held::Held;
use super::output::{FileRange, Output};
use super::partial::{KEPT_BYTES, Partial};
use super::secured::{AtOnce, receive};
use super::transfer::{End, Returned};
use crate::config::BrokerConfig;
use crate::disk::memory::LogBlock;
use crate::disk::segment::InUse;
use crate::sys::runtime::file::Socket;
use crate::sys::runtime::{Operation, Runtime};
use ringmq_core::{ConnectionId, Slice};
use ringmq_schema::frame::FrameHeader;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::zerocopy::FromBytes as _;
use ringmq_service::tls::name_in;
use ringmq_tls::Session;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::{RecvFlags, SendAncillaryBuffer, SendFlags};
use std::cell::{Cell, RefCell};
use std::collections::HashMap;
use std::hash::{BuildHasherDefault, Hasher};
use std::io::{self, ErrorKind, IoSlice};
use std::net::Shutdown;
use std::os::fd::OwnedFd;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use crate::signal::Waiters;
use crate::visitor::Visitor;

/// A refused connection stays open for this long, so that the client can read why.
const LINGER: Duration = Duration::from_secs(2);
/// How far sending got.
enum Sent {
    All,
    Blocked,
    /// A range of a file follows.
    UpToFile,
}

/// What the executor is to do next for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum Next {
    Nothing,
    /// Send the output at the end of the turn.
    Flush,
    /// Run [`Connection::drain`] in a task.
    Drain,
    /// Lend the range of a file that its output begins with.
    Lend,
    /// Lend the next range too, if it can follow the one that is lent.
    LendBehind,
}

/// The part of a connection's output that transfer threads have.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Lent {
    pub(crate) loans: usize,
    pub(crate) bytes: usize,
    /// The thread, and the place in the executor's slots of the shard whose log it reads.
    pub(crate) thread: usize,
    pub(crate) slot: usize,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    socket: Rc<Socket>,
    runtime: Runtime,
    /// Whether it came to a port with TLS: then `tls` has its session until it moves to another
    /// executor.
    has_tls: bool,
    tls: RefCell<Option<Box<Session>>>,
    /// Pending while there is nothing to read.
    reading: RefCell<Option<Operation>>,
    /// The shard that serves it; `None` before `Hello`.
    pub(crate) shard: Cell<Option<u16>>,
    /// Who is on the other side.
    pub(crate) visitor: Visitor,
    /// The broker has too many connections, and this one is told so.
    pub(crate) is_surplus: bool,
    /// Requests went to other executors, which must learn that it is closed.
    pub(crate) reached_out: Cell<bool>,
    pub(crate) partial: RefCell<Partial>,
    pub(crate) is_to_flush: Cell<bool>,
    output: RefCell<Output>,
    /// `drain` or a transfer thread uses the socket.
    is_blocked: Cell<bool>,
    is_lent: Cell<bool>,
    was_lent: Cell<bool>,
    pub(crate) lent: Cell<Lent>,
    /// See [`Loan`](super::transfer::Loan).
    pub(crate) has_stopped: Arc<AtomicBool>,
    is_dead: Cell<bool>,
    refused: Cell<Option<Instant>>,
    in_flight: Cell<usize>,
    in_flight_bytes: Cell<usize>,
    /// Only one request at a time is timed: its correlation, and when it arrived.
    timed: Cell<Option<(u64, Instant)>>,
    opened: Instant,
    active: Cell<Instant>,
    progress: Cell<Instant>,
    /// Requests in the socket that waited while it was not read.
    pub(crate) held: Cell<Option<Held>>,
    /// Its reader waits here while too much output or too many requests are in progress.
    pub(crate) room: Waiters,
}

impl Connection {
    fn new(
        id: ConnectionId,
        socket: OwnedFd,
        tls: Option<Box<Session>>,
        runtime: Runtime,
        is_surplus: bool,
    ) -> Connection {
        let now = Instant::now();
        Connection {
            id,
            socket: Rc::new(Socket::from(socket)),
            runtime,
            has_tls: tls.is_some(),
            tls: RefCell::new(tls),
            reading: RefCell::default(),
            shard: Cell::new(None),
            visitor: Visitor::default(),
            is_surplus,
            reached_out: Cell::new(false),
            partial: RefCell::default(),
            is_to_flush: Cell::new(false),
            output: RefCell::default(),
            is_blocked: Cell::new(false),
            is_lent: Cell::new(false),
            was_lent: Cell::new(false),
            lent: Cell::default(),
            has_stopped: Arc::default(),
            is_dead: Cell::new(false),
            refused: Cell::new(None),
            in_flight: Cell::new(0),
            in_flight_bytes: Cell::new(0),
            timed: Cell::new(None),
            opened: now,
            active: Cell::new(now),
            progress: Cell::new(now),
            held: Cell::new(None),
            room: Waiters::default(),
        }
    }

    /// Reads what has arrived.
    pub(crate) fn poll_read(
        &self,
        cx: &mut Context<'_>,
        into: &mut [u8],
    ) -> Poll<io::Result<usize>> {
        if self.is_dead.get() {
            return Poll::Ready(Ok(0));
        }
        loop {
            let mut reading = self.reading.borrow_mut();
            if let Some(operation) = reading.as_mut() {
                let _ = ready!(Pin::new(operation).poll(cx));
                *reading = None;
            }
            let read = if self.has_tls {
                self.read_secured(into)
            } else {
                rustix::net::recv(&*self.socket, &mut *into, RecvFlags::DONTWAIT).map(|read| read.0)
            };
            let waits = match read {
                Ok(bytes) => bytes > 0 && bytes < into.len(),
                Err(Errno::INTR) => continue,
                Err(error) => error == Errno::WOULDBLOCK,
            };
            if waits {
                *reading = Some(self.runtime.ready(&self.socket, PollFlags::IN));
            }
            match read {
                Err(Errno::WOULDBLOCK) => {}
                Err(error) => return Poll::Ready(Err(error.into())),
                Ok(bytes) => {
                    self.active.set(Instant::now());
                    return Poll::Ready(Ok(bytes));
                }
            }
        }
    }

    /// Receives and decrypts what has arrived. Fills `into` unless nothing more is there.
    fn read_secured(&self, mut into: &mut [u8]) -> Result<usize, Errno> {
        let mut tls = self.tls.borrow_mut();
        let Some(session) = &mut *tls else { return Ok(0) };
        let length = into.len();
        let ended = loop {
            let read = session.read(|into| receive(&self.socket, into), &mut into);
            // A part of the handshake, or the reason of a failure. What the socket does not take goes
            // with the next answer.
            let _ = session.send(&mut AtOnce::new(&self.socket));
            match read {
                Ok(0) => break Ok(0),
                Ok(_) if into.is_empty() => return Ok(length),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    tracing::debug!(connection = self.id, "closed: TLS failed: {error}");
                    // The client reads the reason, then the end. What it still sends is thrown away.
                    self.refuse();
                    let _ = socket2::SockRef::from(&*self.socket).shutdown(Shutdown::Write);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    break Err(Errno::WOULDBLOCK);
                }
                Err(error) => break Err(Errno::from_io_error(&error).unwrap_or(Errno::IO)),
            }
        };
        // The next call reports an end or an error again.
        if into.len() < length { Ok(length - into.len()) } else { ended }
    }

    /// Returns its session, for another executor.
    pub(crate) fn take_session(&self) -> Option<Box<Session>> {
        self.tls.borrow_mut().take()
    }

    /// Whether the client began without TLS, where only TLS is spoken.
    pub(crate) fn lacks_tls(&self) -> bool {
        self.has_tls && self.tls.borrow().as_ref().is_some_and(|session| session.is_plain())
    }

    /// Returns the name in the client's certificate, which an authority in `tls_client_ca` vouches for:
    /// the common name, or else the first host or URI.
    pub(crate) fn certificate_name(&self) -> Option<String> {
        name_in(self.tls.borrow().as_ref()?.peer_certificate()?)
    }

    /// Whether its answers may be sent from file to socket.
    pub(crate) fn sends_files(&self) -> bool {
        !self.has_tls
    }

    /// Reads what has arrived without waiting. Returns 0 if there is nothing. The next
    /// [`Connection::poll_read`] reports an end or an error. With TLS it reads nothing.
    pub(crate) fn read_at_once(&self, into: &mut [u8]) -> usize {
        if self.has_tls {
            return 0;
        }
        rustix::net::recv(&*self.socket, into, RecvFlags::DONTWAIT).map_or(0, |(bytes, _)| bytes)
    }

    /// It was not read since this time, in `Now::mono_us`: notes how much has arrived meanwhile.
    pub(crate) fn was_held(&self, since_us: u64) {
        let arrived = rustix::io::ioctl_fionread(&*self.socket).unwrap_or(0) as usize;
        let bytes = arrived + self.partial.borrow().filled;
        self.held.set(Held::new(since_us, bytes));
    }

    /// A request was accepted that will be answered.
    pub(crate) fn requested(&self, opcode: Opcode, correlation: u64, bytes: usize) {
        self.in_flight.set(self.in_flight.get() + 1);
        self.in_flight_bytes.set(self.in_flight_bytes.get() + bytes);
        if opcode == Opcode::Produce && self.timed.get().is_none() {
            self.timed.set(Some((correlation, Instant::now())));
        }
    }

    /// Answers exist: whole frames, or the head of one. If the request that is timed is among them,
    /// returns how long it took, in ns.
    pub(crate) fn answered(&self, mut frames: &[u8]) -> Option<u64> {
        let timed = self.timed.get();
        let (mut count, mut took) = (0, None);
        while let Ok((header, _)) = FrameHeader::ref_from_prefix(frames) {
            count += 1;
            if let Some((correlation, begun)) = timed
                && header.correlation.get() == correlation
            {
                self.timed.set(None);
                took = Some(u64::try_from(begun.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
            frames = frames.get(header.length.get() as usize..).unwrap_or_default();
        }
        // The size of each request is not kept, so the average is subtracted.
        let (in_flight, bytes) = (self.in_flight.get(), self.in_flight_bytes.get());
        if let Some(average) = bytes.checked_div(in_flight) {
            self.in_flight_bytes.set(bytes - average * count.min(in_flight));
            self.in_flight.set(in_flight - count.min(in_flight));
        }
        took
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    /// Whether as much output waits as is allowed.
    pub(crate) fn output_is_full(&self, config: &BrokerConfig) -> bool {
        self.unsent_bytes() > config.max_output_bytes.as_usize()
    }

    /// Returns how many bytes wait to be sent, encrypted or not.
    fn unsent_bytes(&self) -> usize {
        let plain = self.output.borrow().bytes();
        if !self.has_tls {
            return plain;
        }
        plain + self.tls.borrow().as_ref().map_or(0, |session| session.unsent())
    }

    /// Whether its reader should pause.
    pub(crate) fn is_full(&self, config: &BrokerConfig) -> bool {
        !self.is_dead.get()
            && (self.output_is_full(config)
                || self.in_flight_bytes.get() > config.max_in_flight_bytes.as_usize())
    }

    /// Adds a frame to the output.
    pub(crate) fn push(&self, head: &[u8], slices: &[Slice<LogBlock>]) {
        if self.is_dead.get() {
            return;
        }
        let mut output = self.begin_push();
        output.push(head);
        for slice in slices {
            output.push_slice(slice);
        }
    }

    /// Adds a frame whose records are a range of a segment's file. `slot` is the place of the shard
    /// in the executor's slots.
    pub(crate) fn push_file(
        &self,
        head: &[u8],
        segment: InUse,
        position: u64,
        bytes: usize,
        slot: usize,
    ) {
        if self.is_dead.get() {
            return;
        }
        let mut output = self.begin_push();
        output.push(head);
        output.push_file(FileRange { segment: Rc::new(segment), position, bytes, slot });
    }

    fn begin_push(&self) -> std::cell::RefMut<'_, Output> {
        let output = self.output.borrow_mut();
        if output.bytes() == 0 {
            self.progress.set(Instant::now());
        }
        output
    }

    /// Returns the next range of a file after what is lent, with the bytes that go in front of it.
    pub(crate) fn next_file(&self, most: usize) -> Option<(Vec<u8>, FileRange)> {
        let output = self.output.borrow();
        output.next_file(self.lent.get().bytes, most).map(|(head, file)| (head.to_vec(), file))
    }

    /// Returns the socket for a transfer thread.
    pub(crate) fn lent_socket(&self) -> io::Result<OwnedFd> {
        let socket = self.duplicate()?;
        if !self.was_lent.replace(true) {
            // The executor's descriptor shares this flag. It does not matter there: glommio waits
            // for readiness, then receives and sends with MSG_DONTWAIT.
            rustix::io::ioctl_fionbio(&socket, true)?;
        }
        Ok(socket)
    }

    fn lend(&self) -> Next {
        self.is_blocked.set(true);
        self.is_lent.set(true);
        Next::Lend
    }

    /// A transfer thread returned a loan.
    pub(crate) fn came_back(&self, back: &Returned) -> Next {
        let Lent { loans, bytes, .. } = self.lent.get();
        let lent = Lent { loans: loans - 1, bytes: bytes - back.lent, ..self.lent.get() };
        self.lent.set(lent);
        self.is_lent.set(lent.loans > 0);
        if back.result.is_err() {
            self.kill();
        }
        if self.is_dead.get() {
            if lent.loans == 0 {
                self.output.borrow_mut().clear();
            }
            return Next::Nothing;
        }
        if back.sent > 0 {
            self.output.borrow_mut().sent(back.sent);
            self.active.set(Instant::now());
            self.progress.set(Instant::now());
            self.room.wake();
        }
        if lent.loans > 0 {
            return Next::LendBehind;
        }
        self.has_stopped.store(false, Ordering::Relaxed);
        if matches!(back.result, Ok(End::Full)) {
            return Next::Drain;
        }
        self.is_blocked.set(false);
        Next::Flush
    }

    /// Sends as much as the socket takes at once.
    pub(crate) fn flush(&self, config: &BrokerConfig) -> Next {
        if self.is_blocked.get() || self.is_dead.get() {
            let most = config.max_output_bytes.as_usize().saturating_mul(4);
            if self.unsent_bytes() > most {
                tracing::info!(
                    connection = self.id,
                    "closed: the client is not reading its responses"
                );
                self.kill();
            }
            return Next::LendBehind;
        }
        match self.send() {
            Ok(Sent::All) => self.sent_some(),
            Ok(Sent::UpToFile) => return self.lend(),
            Ok(Sent::Blocked) => {
                self.is_blocked.set(true);
                return Next::Drain;
            }
            Err(_) => self.kill(),
        }
        Next::Nothing
    }

    /// Sends until nothing is left, the socket takes no more, or a range of a file follows.
    fn send(&self) -> io::Result<Sent> {
        if self.has_tls {
            return self.send_secured();
        }
        let mut output = self.output.borrow_mut();
        while output.bytes() > 0 {
            let mut ranges: Vec<IoSlice<'_>> = Vec::with_capacity(8);
            let file_follows = output.ranges(&mut ranges);
            if ranges.is_empty() {
                return Ok(Sent::UpToFile);
            }
            let mut flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
            flags.set(SendFlags::MORE, file_follows);
            let mut control = SendAncillaryBuffer::default();
            let sent = match &ranges[..] {
                [one] => rustix::net::send(&*self.socket, one, flags),
                all => rustix::net::sendmsg(&*self.socket, all, &mut control, flags),
            };
            match sent {
                Ok(bytes) => {
                    drop(ranges);
                    output.sent(bytes);
                    let now = Instant::now();
                    self.active.set(now);
                    self.progress.set(now);
                }
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(Sent::Blocked),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(Sent::All)
    }

    /// The same, encrypted. There is no range of a file.
    fn send_secured(&self) -> io::Result<Sent> {
        let (mut output, mut tls) = (self.output.borrow_mut(), self.tls.borrow_mut());
        let session = tls.as_mut().ok_or(ErrorKind::NotConnected)?;
        loop {
            let mut socket = AtOnce::new(&self.socket);
            let is_sent = session.send(&mut socket)?;
            if socket.sent > 0 {
                let now = Instant::now();
                self.active.set(now);
                self.progress.set(now);
            }
            if !is_sent {
                return Ok(Sent::Blocked);
            }
            if output.bytes() == 0 {
                return Ok(Sent::All);
            }
            let mut ranges: Vec<IoSlice<'_>> = Vec::with_capacity(8);
            output.ranges(&mut ranges);
            match session.encrypt(&ranges)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                bytes => {
                    drop(ranges);
                    output.sent(bytes);
                }
            }
        }
    }

    /// Says on a connection with TLS that nothing follows.
    fn say_end(&self) {
        // A session that is in use is about to end by itself.
        if let Ok(mut tls) = self.tls.try_borrow_mut()
            && let Some(session) = &mut *tls
        {
            session.close();
            let _ = session.send(&mut AtOnce::new(&self.socket));
        }
    }

    fn sent_some(&self) {
        self.progress.set(Instant::now());
        self.room.wake();
        if self.refused.get().is_some() {
            self.say_end();
            // The client reads the refusal, then the end. What it still sends is thrown away.
            let _ = socket2::SockRef::from(&*self.socket).shutdown(Shutdown::Write);
        }
    }

    /// Waits for the socket to take more, until nothing is left.
    pub(crate) async fn drain(&self) -> Next {
        while !self.is_dead.get() {
            let ready = self.runtime.ready(&self.socket, PollFlags::OUT).await;
            let ready = PollFlags::from_bits_retain(ready.unwrap_or_default() as u16);
            if self.is_dead.get() || !ready.contains(PollFlags::OUT) {
                // The connection is broken, or the client closed its side and takes nothing: both
                // end this wait each time.
                self.kill();
                break;
            }
            let sent = self.send();
            self.room.wake();
            match sent {
                Ok(Sent::UpToFile) => {
                    self.progress.set(Instant::now());
                    return self.lend();
                }
                Ok(Sent::All) => {
                    self.is_blocked.set(false);
                    self.sent_some();
                    return Next::Flush;
                }
                Ok(Sent::Blocked) => {}
                Err(_) => self.kill(),
            }
        }
        self.output.borrow_mut().clear();
        Next::Nothing
    }

    /// Throws away everything that still arrives. The output is still sent.
    pub(crate) fn refuse(&self) {
        self.refused.set(Some(Instant::now()));
    }

    pub(crate) fn is_refused(&self) -> bool {
        self.refused.get().is_some()
    }

    /// Closes it at once. Its reader and its writer notice.
    pub(crate) fn kill(&self) {
        if !self.is_dead.replace(true) {
            self.say_end();
            let _ = socket2::SockRef::from(&*self.socket).shutdown(Shutdown::Both);
            self.room.wake();
        }
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.is_dead.get()
    }

    /// Returns host:port of the other side; empty if the connection is broken.
    pub(crate) fn peer(&self) -> String {
        let peer = socket2::SockRef::from(&*self.socket).peer_addr().ok();
        peer.and_then(|peer| peer.as_socket()).map_or_else(String::new, |peer| peer.to_string())
    }

    /// Returns a second descriptor of the socket, for another executor.
    pub(crate) fn duplicate(&self) -> io::Result<OwnedFd> {
        Ok(rustix::io::fcntl_dupfd_cloexec(&*self.socket, 3)?)
    }

    /// It is in use, although nothing is read.
    pub(crate) fn touch(&self) {
        self.active.set(Instant::now());
    }

    /// Whether it was opened longer ago than this.
    pub(crate) fn is_older_than(&self, limit: Duration) -> bool {
        self.opened.elapsed() > limit
    }

    /// Returns why it is to be closed, if a deadline has passed.
    fn overdue(&self, config: &BrokerConfig, now: Instant) -> Option<&'static str> {
        let past = |since: Instant, limit: Duration| now.saturating_duration_since(since) > limit;
        if let Some(since) = self.refused.get() {
            return past(since, LINGER).then_some("refused");
        }
        if self.shard.get().is_none() && past(self.opened, config.handshake_timeout) {
            return Some("no Hello arrived in time");
        }
        // While it is lent, the transfer thread checks whether it takes anything.
        let waits = self.unsent_bytes() > 0 && !self.is_lent.get();
        if waits && past(self.progress.get(), config.send_timeout) {
            return Some("the client is not reading its responses");
        }
        // The client is not late if the broker itself paused the reader.
        let partial = self.partial.borrow();
        if partial.since.is_some_and(|since| past(since, config.frame_timeout))
            && self.room.is_empty()
        {
            return Some("the rest of a frame did not arrive in time");
        }
        let silent = past(self.active.get(), config.idle_timeout);
        (silent && self.in_flight.get() == 0).then_some("idle")
    }
}

/// Spreads consecutive numbers over a table.
#[derive(Debug, Default)]
pub(crate) struct NumberHasher(u64);

impl Hasher for NumberHasher {
    fn finish(&self) -> u64 {
        self.0
    }

    fn write(&mut self, bytes: &[u8]) {
        for byte in bytes {
            self.write_u64(u64::from(*byte));
        }
    }

    fn write_u64(&mut self, number: u64) {
        self.0 = (self.0 ^ number).wrapping_mul(0x9e37_79b9_7f4a_7c15).rotate_left(29);
    }
}

/// The connections of one executor.
#[derive(Debug)]
pub(crate) struct Connections {
    next: Cell<ConnectionId>,
    all: RefCell<HashMap<ConnectionId, Rc<Connection>, BuildHasherDefault<NumberHasher>>>,
}

impl Connections {
    pub(crate) fn new(first: ConnectionId) -> Connections {
        Connections { next: Cell::new(first + 1), all: RefCell::default() }
    }

    pub(crate) fn add(
        &self,
        socket: OwnedFd,
        tls: Option<Box<Session>>,
        runtime: &Runtime,
        is_surplus: bool,
    ) -> Rc<Connection> {
        let id = self.next.get();
        self.next.set(id + 1);
        let connection = Connection::new(id, socket, tls, runtime.clone(), is_surplus);
        let connection = Rc::new(connection);
        self.all.borrow_mut().insert(id, Rc::clone(&connection));
        connection
    }

    pub(crate) fn find(&self, id: ConnectionId) -> Option<Rc<Connection>> {
        self.all.borrow().get(&id).cloned()
    }

    pub(crate) fn remove(&self, id: ConnectionId) {
        self.all.borrow_mut().remove(&id);
    }

    /// Number of connections to a shard.
    pub(crate) fn count_of(&self, shard: u16) -> u32 {
        let is_to = |connection: &&Rc<Connection>| connection.shard.get() == Some(shard);
        self.all.borrow().values().filter(is_to).count() as u32
    }

    /// Whether output waits on any connection.
    pub(crate) fn have_output(&self) -> bool {
        let waits = |c: &Rc<Connection>| !c.is_dead() && c.unsent_bytes() > 0;
        self.all.borrow().values().any(waits)
    }

    /// Closes connections whose deadline has passed, and frees the memory of quiet ones.
    pub(crate) fn sweep(&self, config: &BrokerConfig) {
        let now = Instant::now();
        for connection in self.all.borrow().values() {
            if let Some(reason) = connection.overdue(config, now) {
                tracing::debug!(connection = connection.id, reason, "closed");
                connection.kill();
            }
            let mut partial = connection.partial.borrow_mut();
            let is_quiet = now.saturating_duration_since(connection.active.get()).as_secs() >= 1;
            if partial.filled == 0 && partial.bytes.len() > KEPT_BYTES && is_quiet {
                *partial = Partial::default();
            }
        }
    }

    /// Calls `visit` for each.
    pub(crate) fn each(&self, visit: impl Fn(&Connection)) {
        self.all.borrow().values().for_each(|connection| visit(connection));
    }

    /// Closes all.
    pub(crate) fn close_all(&self) {
        for connection in self.all.borrow().values() {
            connection.kill();
        }
    }
}
