//! One connection, and all connections of an executor.
//!
//! Invariants:
//! - one task reads. Any task may queue responses, and the end of the event loop's turn sends them
//!   in one system call;
//! - a full socket is left to one task that waits until it is writable;
//! - a connection whose next bytes lie in a file is handed to a transfer thread. Nothing else sends
//!   until all its transfers have returned;
//! - deadlines are checked once a second for all connections, not by a timer for each;
//! - on a port with TLS every byte goes through the connection's session, so nothing is sent from a
//!   file there ([`Connection::can_sendfile`]).

use super::output::{FileRange, OutputQueue};
use super::partial::{KEPT_BYTES, PartialFrame};
use super::read_stall::SocketReadPause;
use super::tls_io::{NonBlockingWriter, receive};
use super::transfer::{TransferResult, TransferStatus};
use crate::config::BrokerConfig;
use crate::disk::segment::SegmentUseGuard;
use crate::sys::runtime::file::AsyncSocket;
use crate::sys::runtime::{IoRuntime, SocketReadiness};
use ringmq_core::{BlockSlice, ConnectionId};
use ringmq_schema::frame::FrameHeader;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::zerocopy::FromBytes as _;
use ringmq_service::tls::certificate_name;
use ringmq_tls::TlsSession;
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

use crate::peer_identity::PeerIdentity;
use crate::signal::TaskWaiters;

/// A rejected connection stays open for this long, so that the client can read the error.
const LINGER: Duration = Duration::from_secs(2);
/// How far sending got.
enum SendProgress {
    AllSent,
    SocketFull,
    /// A range of a file follows.
    FileRangeIsNext,
}

/// What the executor must do next to send a connection's output.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[must_use]
pub(crate) enum OutputAction {
    Nothing,
    /// Send the output at the end of the turn.
    Flush,
    /// Run [`Connection::drain`] in a task.
    DrainInTask,
    /// Hand the file range at the front of the output to a transfer thread.
    StartFileTransfer,
    /// Queue the next file range too, if it can follow the one in flight.
    QueueNextFileTransfer,
}

/// The part of a connection's output that has been handed to a transfer thread.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct OutputAtTransferThread {
    pub(crate) jobs: usize,
    pub(crate) bytes: usize,
    /// The transfer thread, and the slot index of the shard whose log it reads.
    pub(crate) thread: usize,
    pub(crate) shard_slot: usize,
}

/// An accepted connection: its socket, TLS session, peer identity, buffers and deadlines.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) id: ConnectionId,
    socket: Rc<AsyncSocket>,
    runtime: IoRuntime,
    /// Whether the connection was accepted on a port with TLS: then `tls` has its session until it
    /// moves to another executor.
    has_tls: bool,
    tls: RefCell<Option<Box<TlsSession>>>,
    /// The wait for readability, while there is nothing to read.
    readable_wait: RefCell<Option<SocketReadiness>>,
    /// The shard that serves the connection; `None` before `Hello`.
    pub(crate) shard: Cell<Option<u16>>,
    pub(crate) identity: PeerIdentity,
    /// The connection exceeds `max_connections`, and only receives a rejection.
    pub(crate) is_over_connection_limit: bool,
    /// Requests went to other executors, which must learn when the connection closes.
    pub(crate) used_other_executors: Cell<bool>,
    pub(crate) partial: RefCell<PartialFrame>,
    pub(crate) is_flush_queued: Cell<bool>,
    output: RefCell<OutputQueue>,
    /// `drain` or a transfer thread uses the socket.
    is_socket_busy_sending: Cell<bool>,
    in_transfer: Cell<bool>,
    is_nonblocking: Cell<bool>,
    pub(crate) handoff: Cell<OutputAtTransferThread>,
    /// Set when a transfer ends early; see [`TransferJob`](super::transfer::TransferJob).
    pub(crate) transfer_stopped: Arc<AtomicBool>,
    is_dead: Cell<bool>,
    rejected_at: Cell<Option<Instant>>,
    in_flight: Cell<usize>,
    in_flight_bytes: Cell<usize>,
    /// Only one request at a time is timed: its correlation, and when it arrived.
    timed_request: Cell<Option<(u64, Instant)>>,
    opened_at: Instant,
    last_active: Cell<Instant>,
    last_progress: Cell<Instant>,
    /// Requests in the socket that waited while it was not read.
    pub(crate) stall: Cell<Option<SocketReadPause>>,
    /// The reading task waits here while there is too much unsent output or too many requests are
    /// in flight.
    pub(crate) backpressure: TaskWaiters,
}

impl Connection {
    fn new(
        id: ConnectionId,
        socket: OwnedFd,
        tls: Option<Box<TlsSession>>,
        runtime: IoRuntime,
        is_surplus: bool,
    ) -> Connection {
        let now = Instant::now();
        Connection {
            id,
            socket: Rc::new(AsyncSocket::from(socket)),
            runtime,
            has_tls: tls.is_some(),
            tls: RefCell::new(tls),
            readable_wait: RefCell::default(),
            shard: Cell::new(None),
            identity: PeerIdentity::default(),
            is_over_connection_limit: is_surplus,
            used_other_executors: Cell::new(false),
            partial: RefCell::default(),
            is_flush_queued: Cell::new(false),
            output: RefCell::default(),
            is_socket_busy_sending: Cell::new(false),
            in_transfer: Cell::new(false),
            is_nonblocking: Cell::new(false),
            handoff: Cell::default(),
            transfer_stopped: Arc::default(),
            is_dead: Cell::new(false),
            rejected_at: Cell::new(None),
            in_flight: Cell::new(0),
            in_flight_bytes: Cell::new(0),
            timed_request: Cell::new(None),
            opened_at: now,
            last_active: Cell::new(now),
            last_progress: Cell::new(now),
            stall: Cell::new(None),
            backpressure: TaskWaiters::default(),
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
            let mut reading = self.readable_wait.borrow_mut();
            if let Some(operation) = reading.as_mut() {
                let _ = ready!(Pin::new(operation).poll(cx));
                *reading = None;
            }
            let read = if self.has_tls {
                self.read_tls(into)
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
                    self.last_active.set(Instant::now());
                    return Poll::Ready(Ok(bytes));
                }
            }
        }
    }

    /// Receives and decrypts what has arrived. Fills `into` unless nothing more is there.
    fn read_tls(&self, mut into: &mut [u8]) -> Result<usize, Errno> {
        let mut tls = self.tls.borrow_mut();
        let Some(session) = &mut *tls else { return Ok(0) };
        let length = into.len();
        let result = loop {
            let read = session.read(|into| receive(&self.socket, into), &mut into);
            // Send pending TLS output: a handshake message or an alert. What does not fit goes out
            // with the next response.
            let _ = session.try_flush(&mut NonBlockingWriter::new(&self.socket));
            match read {
                Ok(0) => break Ok(0),
                Ok(_) if into.is_empty() => return Ok(length),
                Ok(_) => {}
                Err(error) if error.kind() == ErrorKind::InvalidData => {
                    tracing::debug!(connection = self.id, "closed: TLS failed: {error}");
                    // The client reads the alert, then end of stream. Its further input is
                    // discarded.
                    self.reject();
                    let _ = socket2::SockRef::from(&*self.socket).shutdown(Shutdown::Write);
                }
                Err(error) if error.kind() == ErrorKind::WouldBlock => {
                    break Err(Errno::WOULDBLOCK);
                }
                Err(error) => break Err(Errno::from_io_error(&error).unwrap_or(Errno::IO)),
            }
        };
        // The next call reports an end or an error again.
        if into.len() < length { Ok(length - into.len()) } else { result }
    }

    /// Takes the TLS session, to move it to another executor.
    pub(crate) fn take_session(&self) -> Option<Box<TlsSession>> {
        self.tls.borrow_mut().take()
    }

    /// Whether the client sent plaintext to a TLS port.
    pub(crate) fn is_plaintext_on_tls_port(&self) -> bool {
        self.has_tls && self.tls.borrow().as_ref().is_some_and(|session| session.is_plaintext())
    }

    /// Returns the name in the client's certificate, which a CA in `tls_client_ca` has signed: the
    /// common name, or else the first host or URI.
    pub(crate) fn certificate_name(&self) -> Option<String> {
        certificate_name(self.tls.borrow().as_ref()?.peer_certificate()?)
    }

    /// Whether responses may be sent from file to socket.
    pub(crate) fn can_sendfile(&self) -> bool {
        !self.has_tls
    }

    /// Reads what has arrived without waiting. Returns 0 if there is nothing. The next
    /// [`Connection::poll_read`] reports an end or an error. With TLS it reads nothing.
    pub(crate) fn try_read(&self, into: &mut [u8]) -> usize {
        if self.has_tls {
            return 0;
        }
        rustix::net::recv(&*self.socket, into, RecvFlags::DONTWAIT).map_or(0, |(bytes, _)| bytes)
    }

    /// Records that the socket was not read since `since_us` (in `Now::mono_us`), and how much
    /// arrived meanwhile.
    pub(crate) fn record_read_stall(&self, since_us: u64) {
        let arrived = rustix::io::ioctl_fionread(&*self.socket).unwrap_or(0) as usize;
        let bytes = arrived + self.partial.borrow().filled;
        self.stall.set(SocketReadPause::new(since_us, bytes));
    }

    /// Counts a request that expects a response as in flight.
    pub(crate) fn track_request(&self, opcode: Opcode, correlation: u64, bytes: usize) {
        self.in_flight.set(self.in_flight.get() + 1);
        self.in_flight_bytes.set(self.in_flight_bytes.get() + bytes);
        if opcode == Opcode::Produce && self.timed_request.get().is_none() {
            self.timed_request.set(Some((correlation, Instant::now())));
        }
    }

    /// Counts responses: complete frames, or the head of one. If the timed request is among them,
    /// returns its latency in ns.
    pub(crate) fn track_responses(&self, mut frames: &[u8]) -> Option<u64> {
        let timed = self.timed_request.get();
        let mut count = 0;
        let mut latency_ns = None;
        while let Ok((header, _)) = FrameHeader::ref_from_prefix(frames) {
            count += 1;
            if let Some((correlation, started)) = timed
                && header.correlation.get() == correlation
            {
                self.timed_request.set(None);
                latency_ns = Some(u64::try_from(started.elapsed().as_nanos()).unwrap_or(u64::MAX));
            }
            frames = frames.get(header.length.get() as usize..).unwrap_or_default();
        }
        // The size of each request is not kept, so the average is subtracted.
        let in_flight = self.in_flight.get();
        let bytes = self.in_flight_bytes.get();
        if let Some(average) = bytes.checked_div(in_flight) {
            self.in_flight_bytes.set(bytes - average * count.min(in_flight));
            self.in_flight.set(in_flight - count.min(in_flight));
        }
        latency_ns
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.get()
    }

    /// Whether the unsent output exceeds `max_output_bytes`.
    pub(crate) fn output_is_full(&self, config: &BrokerConfig) -> bool {
        self.unsent_bytes() > config.max_output_bytes.as_usize()
    }

    /// Returns how many bytes wait to be sent, encrypted or not.
    fn unsent_bytes(&self) -> usize {
        let plain = self.output.borrow().bytes();
        if !self.has_tls {
            return plain;
        }
        plain + self.tls.borrow().as_ref().map_or(0, |session| session.unsent_bytes())
    }

    /// Whether reading should pause, because of too many bytes unsent or in flight.
    pub(crate) fn is_backpressured(&self, config: &BrokerConfig) -> bool {
        !self.is_dead.get()
            && (self.output_is_full(config)
                || self.in_flight_bytes.get() > config.max_in_flight_bytes.as_usize())
    }

    /// Adds a frame to the output.
    pub(crate) fn push(&self, head: &[u8], slices: &[BlockSlice]) {
        if self.is_dead.get() {
            return;
        }
        let mut output = self.begin_push();
        output.push(head);
        for slice in slices {
            output.push_slice(slice);
        }
    }

    /// Adds a frame whose records are a range of a segment's file. `slot` is the index of the shard
    /// in the executor's slots.
    pub(crate) fn push_file(
        &self,
        head: &[u8],
        segment: SegmentUseGuard,
        position: u64,
        bytes: usize,
        slot: usize,
    ) {
        if self.is_dead.get() {
            return;
        }
        let mut output = self.begin_push();
        output.push(head);
        output.push_file(FileRange {
            segment: Rc::new(segment),
            position,
            bytes,
            shard_slot: slot,
        });
    }

    fn begin_push(&self) -> std::cell::RefMut<'_, OutputQueue> {
        let output = self.output.borrow_mut();
        if output.bytes() == 0 {
            self.last_progress.set(Instant::now());
        }
        output
    }

    /// Returns the next file range that is not yet handed to a transfer thread, with the bytes that
    /// precede it.
    pub(crate) fn next_range_to_transfer(&self, max_bytes: usize) -> Option<(Vec<u8>, FileRange)> {
        let output = self.output.borrow();
        output
            .next_file_range_and_head(self.handoff.get().bytes, max_bytes)
            .map(|(head, file)| (head.to_vec(), file))
    }

    /// Returns a non-blocking duplicate of the socket for a transfer thread.
    pub(crate) fn dup_socket_for_transfer(&self) -> io::Result<OwnedFd> {
        let socket = self.duplicate_socket()?;
        if !self.is_nonblocking.replace(true) {
            // The executor's descriptor shares this flag. It does not matter there: glommio waits
            // for readiness, then receives and sends with MSG_DONTWAIT.
            rustix::io::ioctl_fionbio(&socket, true)?;
        }
        Ok(socket)
    }

    fn begin_transfer(&self) -> OutputAction {
        self.is_socket_busy_sending.set(true);
        self.in_transfer.set(true);
        OutputAction::StartFileTransfer
    }

    /// Advances the output by what a transfer thread has sent.
    pub(crate) fn complete_transfer(&self, completion: &TransferResult) -> OutputAction {
        let OutputAtTransferThread { jobs, bytes, .. } = self.handoff.get();
        let handoff = OutputAtTransferThread {
            jobs: jobs - 1,
            bytes: bytes - completion.job_bytes,
            ..self.handoff.get()
        };
        self.handoff.set(handoff);
        self.in_transfer.set(handoff.jobs > 0);
        if completion.result.is_err() {
            self.kill();
        }
        if self.is_dead.get() {
            if handoff.jobs == 0 {
                self.output.borrow_mut().clear();
            }
            return OutputAction::Nothing;
        }
        if completion.sent > 0 {
            self.output.borrow_mut().advance(completion.sent);
            self.last_active.set(Instant::now());
            self.last_progress.set(Instant::now());
            self.backpressure.wake();
        }
        if handoff.jobs > 0 {
            return OutputAction::QueueNextFileTransfer;
        }
        self.transfer_stopped.store(false, Ordering::Relaxed);
        if matches!(completion.result, Ok(TransferStatus::SocketFull)) {
            return OutputAction::DrainInTask;
        }
        self.is_socket_busy_sending.set(false);
        OutputAction::Flush
    }

    /// Sends as much as the socket accepts without blocking.
    pub(crate) fn flush(&self, config: &BrokerConfig) -> OutputAction {
        if self.is_socket_busy_sending.get() || self.is_dead.get() {
            let max_bytes = config.max_output_bytes.as_usize().saturating_mul(4);
            if self.unsent_bytes() > max_bytes {
                tracing::info!(
                    connection = self.id,
                    "closed: the client is not reading its responses"
                );
                self.kill();
            }
            return OutputAction::QueueNextFileTransfer;
        }
        match self.send() {
            Ok(SendProgress::AllSent) => self.handle_all_sent(),
            Ok(SendProgress::FileRangeIsNext) => return self.begin_transfer(),
            Ok(SendProgress::SocketFull) => {
                self.is_socket_busy_sending.set(true);
                return OutputAction::DrainInTask;
            }
            Err(_) => self.kill(),
        }
        OutputAction::Nothing
    }

    /// Sends until nothing is left, the socket is full, or a range of a file follows.
    fn send(&self) -> io::Result<SendProgress> {
        if self.has_tls {
            return self.send_tls();
        }
        let mut output = self.output.borrow_mut();
        while output.bytes() > 0 {
            let mut ranges: Vec<IoSlice<'_>> = Vec::with_capacity(8);
            let file_follows = output.fill_io_slices(&mut ranges);
            if ranges.is_empty() {
                return Ok(SendProgress::FileRangeIsNext);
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
                    output.advance(bytes);
                    let now = Instant::now();
                    self.last_active.set(now);
                    self.last_progress.set(now);
                }
                Err(rustix::io::Errno::WOULDBLOCK) => return Ok(SendProgress::SocketFull),
                Err(rustix::io::Errno::INTR) => {}
                Err(error) => return Err(error.into()),
            }
        }
        Ok(SendProgress::AllSent)
    }

    /// Like `send`, with TLS. The output has no file ranges then.
    fn send_tls(&self) -> io::Result<SendProgress> {
        let mut output = self.output.borrow_mut();
        let mut tls = self.tls.borrow_mut();
        let session = tls.as_mut().ok_or(ErrorKind::NotConnected)?;
        loop {
            let mut socket = NonBlockingWriter::new(&self.socket);
            let is_sent = session.try_flush(&mut socket)?;
            if socket.sent > 0 {
                let now = Instant::now();
                self.last_active.set(now);
                self.last_progress.set(now);
            }
            if !is_sent {
                return Ok(SendProgress::SocketFull);
            }
            if output.bytes() == 0 {
                return Ok(SendProgress::AllSent);
            }
            let mut ranges: Vec<IoSlice<'_>> = Vec::with_capacity(8);
            output.fill_io_slices(&mut ranges);
            match session.encrypt(&ranges)? {
                0 => return Err(ErrorKind::WriteZero.into()),
                bytes => {
                    drop(ranges);
                    output.advance(bytes);
                }
            }
        }
    }

    /// Sends `close_notify`, if the connection uses TLS.
    fn close_tls(&self) {
        // A session that is in use is about to end by itself.
        if let Ok(mut tls) = self.tls.try_borrow_mut()
            && let Some(session) = &mut *tls
        {
            session.queue_close_notify();
            let _ = session.try_flush(&mut NonBlockingWriter::new(&self.socket));
        }
    }

    fn handle_all_sent(&self) {
        self.last_progress.set(Instant::now());
        self.backpressure.wake();
        if self.rejected_at.get().is_some() {
            self.close_tls();
            // The client reads the error response, then end of stream. Its further input is
            // discarded.
            let _ = socket2::SockRef::from(&*self.socket).shutdown(Shutdown::Write);
        }
    }

    /// Sends the remaining output, waiting whenever the socket is full.
    pub(crate) async fn drain(&self) -> OutputAction {
        while !self.is_dead.get() {
            let ready = self.runtime.ready(&self.socket, PollFlags::OUT).await;
            let ready = PollFlags::from_bits_retain(ready.unwrap_or_default() as u16);
            if self.is_dead.get() || !ready.contains(PollFlags::OUT) {
                // The connection is broken, or the client closed its side and reads nothing: both
                // end this wait each time.
                self.kill();
                break;
            }
            let sent = self.send();
            self.backpressure.wake();
            match sent {
                Ok(SendProgress::FileRangeIsNext) => {
                    self.last_progress.set(Instant::now());
                    return self.begin_transfer();
                }
                Ok(SendProgress::AllSent) => {
                    self.is_socket_busy_sending.set(false);
                    self.handle_all_sent();
                    return OutputAction::Flush;
                }
                Ok(SendProgress::SocketFull) => {}
                Err(_) => self.kill(),
            }
        }
        self.output.borrow_mut().clear();
        OutputAction::Nothing
    }

    /// Marks the connection as rejected: further input is discarded, but the output is still sent.
    pub(crate) fn reject(&self) {
        self.rejected_at.set(Some(Instant::now()));
    }

    pub(crate) fn is_rejected(&self) -> bool {
        self.rejected_at.get().is_some()
    }

    /// Closes the connection immediately, which ends its reading and writing tasks.
    pub(crate) fn kill(&self) {
        if !self.is_dead.replace(true) {
            self.close_tls();
            let _ = socket2::SockRef::from(&*self.socket).shutdown(Shutdown::Both);
            self.backpressure.wake();
        }
    }

    pub(crate) fn is_dead(&self) -> bool {
        self.is_dead.get()
    }

    /// Returns host:port of the other side; empty if the connection is broken.
    pub(crate) fn peer_address(&self) -> String {
        let peer = socket2::SockRef::from(&*self.socket).peer_addr().ok();
        peer.and_then(|peer| peer.as_socket()).map_or_else(String::new, |peer| peer.to_string())
    }

    /// Returns a second descriptor of the socket, for another executor.
    pub(crate) fn duplicate_socket(&self) -> io::Result<OwnedFd> {
        Ok(rustix::io::fcntl_dupfd_cloexec(&*self.socket, 3)?)
    }

    /// Resets the idle timer.
    pub(crate) fn touch(&self) {
        self.last_active.set(Instant::now());
    }

    /// Whether the connection has been open for longer than `limit`.
    pub(crate) fn is_older_than(&self, limit: Duration) -> bool {
        self.opened_at.elapsed() > limit
    }

    /// Returns why the connection must be closed, if a deadline has passed.
    fn timeout_reason(&self, config: &BrokerConfig, now: Instant) -> Option<&'static str> {
        let past = |since: Instant, limit: Duration| now.saturating_duration_since(since) > limit;
        if let Some(since) = self.rejected_at.get() {
            return past(since, LINGER).then_some("refused");
        }
        if self.shard.get().is_none() && past(self.opened_at, config.handshake_timeout) {
            return Some("no Hello arrived in time");
        }
        // During a transfer, the transfer thread detects a stalled socket.
        let waits = self.unsent_bytes() > 0 && !self.in_transfer.get();
        if waits && past(self.last_progress.get(), config.send_timeout) {
            return Some("the client is not reading its responses");
        }
        // The client is not late if the broker itself paused the reader.
        let partial = self.partial.borrow();
        if partial.since.is_some_and(|since| past(since, config.frame_timeout))
            && self.backpressure.is_empty()
        {
            return Some("the rest of a frame did not arrive in time");
        }
        let silent = past(self.last_active.get(), config.idle_timeout);
        (silent && self.in_flight.get() == 0).then_some("idle")
    }
}

/// A multiplicative hasher for consecutive connection IDs.
#[derive(Debug, Default)]
pub(crate) struct ConnectionIdHasher(u64);

impl Hasher for ConnectionIdHasher {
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
pub(crate) struct ConnectionTable {
    next_id: Cell<ConnectionId>,
    all: RefCell<HashMap<ConnectionId, Rc<Connection>, BuildHasherDefault<ConnectionIdHasher>>>,
}

impl ConnectionTable {
    pub(crate) fn new(first: ConnectionId) -> ConnectionTable {
        ConnectionTable { next_id: Cell::new(first + 1), all: RefCell::default() }
    }

    pub(crate) fn add(
        &self,
        socket: OwnedFd,
        tls: Option<Box<TlsSession>>,
        runtime: &IoRuntime,
        is_surplus: bool,
    ) -> Rc<Connection> {
        let id = self.next_id.get();
        self.next_id.set(id + 1);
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
    pub(crate) fn count_for_shard(&self, shard: u16) -> u32 {
        let is_to = |connection: &&Rc<Connection>| connection.shard.get() == Some(shard);
        self.all.borrow().values().filter(is_to).count() as u32
    }

    /// Whether output waits on any connection.
    pub(crate) fn have_output(&self) -> bool {
        let waits = |c: &Rc<Connection>| !c.is_dead() && c.unsent_bytes() > 0;
        self.all.borrow().values().any(waits)
    }

    /// Closes connections whose deadline has passed, and frees the memory of idle ones.
    pub(crate) fn close_timed_out_and_shrink(&self, config: &BrokerConfig) {
        let now = Instant::now();
        for connection in self.all.borrow().values() {
            if let Some(reason) = connection.timeout_reason(config, now) {
                tracing::debug!(connection = connection.id, reason, "closed");
                connection.kill();
            }
            let mut partial = connection.partial.borrow_mut();
            let is_quiet =
                now.saturating_duration_since(connection.last_active.get()).as_secs() >= 1;
            if partial.filled == 0 && partial.bytes.len() > KEPT_BYTES && is_quiet {
                *partial = PartialFrame::default();
            }
        }
    }

    pub(crate) fn for_each(&self, visit: impl Fn(&Connection)) {
        self.all.borrow().values().for_each(|connection| visit(connection));
    }

    pub(crate) fn close_all(&self) {
        for connection in self.all.borrow().values() {
            connection.kill();
        }
    }
}
