//! The connection of a slave's shard to its master.
//!
//! Invariants:
//! - a shard has at most one. When it ends, another one is opened after a backoff;
//! - the shard receives frames only from the master of its replica set, and only after the
//!   handshake.

use super::executor::Executor;
use super::state::BrokerState;
use crate::net::tls_io::{NonBlockingWriter, receive};
use crate::sys::runtime::file::AsyncSocket;
use ringmq_access::handshake::{ClientHello, Handshake, ServerHello};
use ringmq_core::Input;
use ringmq_schema::frame::{self, Frame};
use ringmq_service::tls::with_tls_explanation;
use ringmq_tls::TlsSession;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::SendFlags;
use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind, IoSlice};
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::{Duration, Instant};

const RECONNECT_BACKOFF: Duration = Duration::from_millis(200);
/// The backoff while a master is new: it is still starting, and then its sends wait for this slave.
const NEW_MASTER_BACKOFF: Duration = Duration::from_millis(25);
/// A master counts as new for this long, which covers the lease of its predecessor.
const NEW_MASTER_PERIOD: Duration = Duration::from_secs(2);
/// A master that acknowledges nothing for this long is considered dead.
const SILENCE_TIMEOUT: Duration = Duration::from_secs(3);
/// Bytes received at once.
const RECEIVE_BYTES: usize = 2 << 20;
/// Longest frame that is accepted: a write unit has at most as much as one segment takes of it.
pub(super) const FRAME_BYTES_MAX: u32 = 64 << 20;

/// A slave shard's replication connection to its master.
#[derive(Debug, Default)]
pub(crate) struct MasterLink {
    socket: RefCell<Option<Rc<AsyncSocket>>>,
    /// The TLS session, if the connection is encrypted.
    tls: RefCell<Option<TlsSession>>,
    /// The last failure that was logged, so that it is not repeated.
    last_failure: RefCell<String>,
    /// The shard has closed the connection, and the reason is logged.
    is_aborted: Cell<bool>,
}

impl MasterLink {
    /// Sends requests. They are short, and few are in flight: a socket that does not take them at
    /// once is broken.
    pub(super) fn send(&self, bytes: &[u8]) {
        let is_sent = match (&*self.socket.borrow(), &mut *self.tls.borrow_mut()) {
            (None, _) => return,
            (Some(socket), None) => {
                let flags = SendFlags::DONTWAIT | SendFlags::NOSIGNAL;
                rustix::net::send(&**socket, bytes, flags) == Ok(bytes.len())
            }
            // The first request waits until keys were exchanged.
            (Some(socket), Some(session)) => {
                let encrypted = session.encrypt(&[IoSlice::new(bytes)]);
                encrypted.is_ok_and(|count| count == bytes.len())
                    && session.try_flush(&mut NonBlockingWriter::new(socket)).unwrap_or(false)
            }
        };
        if !is_sent {
            self.close();
        }
    }

    /// Receives the available bytes that fit into the buffer.
    fn receive(&self, socket: &AsyncSocket, mut into: &mut [u8]) -> io::Result<usize> {
        let mut tls = self.tls.borrow_mut();
        let Some(session) = &mut *tls else { return receive(socket, into) };
        let length = into.len();
        loop {
            let read = session.read(|into| receive(socket, into), &mut into);
            // Send pending TLS output: a handshake message or an alert.
            let _ = session.try_flush(&mut NonBlockingWriter::new(socket));
            match read {
                Ok(1..) if !into.is_empty() => {}
                // Return the bytes read so far. An error or end of stream recurs in the next call.
                _ if into.len() < length => return Ok(length - into.len()),
                read => return read.map_err(with_tls_explanation),
            }
        }
    }

    /// Ends the connection. The task that reads it opens another one.
    pub(crate) fn close(&self) {
        if let Some(socket) = &*self.socket.borrow() {
            let _ = rustix::net::shutdown(&**socket, rustix::net::Shutdown::Both);
        }
    }

    /// Closes the connection at the shard's request, and logs the reason.
    pub(super) fn abort(&self, shard: u16, reason: String) {
        self.log_failure(shard, reason);
        self.is_aborted.set(true);
        self.close();
    }

    /// Logs why replication has stopped, unless the reason is unchanged.
    fn log_failure(&self, shard: u16, reason: String) {
        if *self.last_failure.borrow() != reason {
            tracing::warn!(shard, "not replicating from the master: {reason}");
            self.last_failure.replace(reason);
        }
    }
}

impl Executor {
    /// Keeps a shard of a slave connected to the master until the broker stops.
    pub(crate) async fn follow_master(self: Rc<Self>, slot_index: usize) {
        let slot = &self.slots[slot_index];
        let (mut master, mut known_since) = (None, Instant::now());
        while !self.has_finished() && !self.state.is_stopping() {
            let address = self.state.master_address();
            if address != master {
                (master, known_since) = (address, Instant::now());
            }
            let result = match &master {
                Some(address) => self.replicate_from(slot_index, address).await,
                None => Err("no name server knows one, and `master` is not set".to_owned()),
            };
            slot.master_link.socket.replace(None);
            slot.master_link.tls.replace(None);
            self.drive_shard(slot_index, self.state.now(), Input::MasterDisconnected);
            if !slot.master_link.is_aborted.take()
                && let Err(reason) = result
                && !self.state.is_stopping()
            {
                slot.master_link.log_failure(slot.number, reason);
            }
            let is_new = known_since.elapsed() < NEW_MASTER_PERIOD;
            let backoff = if is_new { NEW_MASTER_BACKOFF } else { RECONNECT_BACKOFF };
            let failed_at = Instant::now();
            // A promotion waits for this task to end.
            while !self.state.is_stopping() {
                self.runtime.sleep(NEW_MASTER_BACKOFF).await;
                if failed_at.elapsed() >= backoff || self.state.master_address() != master {
                    break;
                }
            }
        }
    }

    async fn replicate_from(
        self: &Rc<Self>,
        slot_index: usize,
        address: &str,
    ) -> Result<(), String> {
        let slot = &self.slots[slot_index];
        let describe = |error: io::Error| format!("{address}: {error}");
        let name = address.to_owned();
        let resolved =
            self.runtime.blocking(move || name.to_socket_addrs().map(|mut all| all.next()));
        let resolved = resolved.await.map_err(describe)?;
        let target = resolved.ok_or_else(|| format!("{address} has no address"))?;
        // A shard that has stopped meanwhile would not close the connection.
        if self.state.is_stopping() {
            return Ok(());
        }
        let socket = Rc::new(connect_nonblocking(target).map_err(describe)?);
        let connector = self.state.dial.connector();
        let tls = connector.map(|connector| connector.new_session(address)).transpose();
        slot.master_link.tls.replace(tls.map_err(describe)?);
        slot.master_link.socket.replace(Some(Rc::clone(&socket)));
        self.runtime.ready(&socket, PollFlags::OUT).await.map_err(describe)?;
        match rustix::net::sockopt::socket_error(&*socket) {
            Ok(Ok(())) => {}
            Ok(Err(error)) | Err(error) => return Err(describe(error.into())),
        }
        let mut hello = Vec::new();
        let mut handshake = begin_handshake(&self.state, slot.number, &mut hello);
        slot.master_link.send(&hello);
        let mut buffer = vec![0; RECEIVE_BYTES];
        let mut filled = 0;
        let mut is_drained = true;
        let mut is_accepted = false;
        loop {
            if is_drained {
                self.runtime.ready(&socket, PollFlags::IN).await.map_err(describe)?;
            }
            match slot.master_link.receive(&socket, &mut buffer[filled..]) {
                Ok(0) => return Err(format!("{address} closed the connection")),
                Ok(bytes) => filled += bytes,
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
                {
                    is_drained = true;
                    continue;
                }
                Err(error) => return Err(describe(error)),
            }
            // The TLS session may hold bytes that did not fit into the buffer.
            is_drained = filled < buffer.len();
            let mut consumed = 0;
            let mut frame_bytes = 0;
            while let Some(header) = frame::parse_header(&buffer[consumed..filled], FRAME_BYTES_MAX)
                .map_err(|error| format!("{address}: {error}"))?
            {
                frame_bytes = header.length.get() as usize;
                if filled - consumed < frame_bytes {
                    break;
                }
                let frame = frame::parse(&buffer[consumed..filled], FRAME_BYTES_MAX);
                let Ok(Some(frame)) = frame else { break };
                if handshake.is_done() {
                    self.drive_shard(slot_index, self.state.now(), Input::FromMaster { frame });
                    // The first response compares the logs, and the shard may reject it.
                    if !slot.master_link.is_aborted.get()
                        && !std::mem::replace(&mut is_accepted, true)
                    {
                        slot.master_link.last_failure.take();
                        tracing::info!(shard = slot.number, "replicating from {address}");
                    }
                } else {
                    self.handle_master_handshake(&mut handshake, &frame, &slot.master_link)
                        .map_err(|reason| format!("{address}: {reason}"))?;
                    if handshake.is_done() {
                        self.drive_shard(slot_index, self.state.now(), Input::MasterConnected);
                    }
                }
                consumed += frame_bytes;
                frame_bytes = 0;
            }
            // No election tells a learner to leave a master that was replaced, and still runs.
            if self.state.is_learner() && self.state.master_address().as_deref() != Some(address) {
                return Err(format!("{address} is not the master any more"));
            }
            if consumed == 0 {
                self.drive_shard(slot_index, self.state.now(), Input::MasterIsSending);
            }
            self.end_of_turn_signal.set();
            buffer.copy_within(consumed..filled, 0);
            filled -= consumed;
            if frame_bytes > buffer.len() {
                buffer.resize(frame_bytes, 0);
            }
        }
    }

    /// Handles a response of the master during the handshake.
    fn handle_master_handshake(
        &self,
        handshake: &mut Handshake,
        frame: &Frame<'_>,
        link: &MasterLink,
    ) -> Result<(), String> {
        let mut out = Vec::new();
        let server =
            handshake.handle_response(frame, &mut out).map_err(|error| error.to_string())?;
        check_same_replica_set(&self.state, server)?;
        if server.broker_id != 0 {
            return Err("it is a slave too".to_owned());
        }
        if !out.is_empty() {
            link.send(&out);
        }
        Ok(())
    }
}

/// Begins the handshake with a shard of another replica.
pub(super) fn begin_handshake(state: &BrokerState, shard: u16, out: &mut Vec<u8>) -> Handshake {
    let version = env!("CARGO_PKG_VERSION");
    let broker = &state.config.broker;
    let role = if state.is_learner() { "learner" } else { "slave" };
    let client = format!("ringmq-broker {version} {role} of {broker}");
    let hello = ClientHello { shard, ..ClientHello::new(&client) };
    Handshake::begin(hello, state.dial.credentials(), out)
}

/// Fails unless the other side is a broker of the same replica set.
pub(super) fn check_same_replica_set(
    state: &BrokerState,
    server: &ServerHello,
) -> Result<(), String> {
    let ServerHello { cluster, broker, shards: peer_shards, .. } = server;
    let config = &state.config;
    let shards = state.shards();
    if (cluster, broker) != (&config.cluster, &config.broker) {
        return Err(format!("it is broker {broker:?} of cluster {cluster:?}"));
    }
    if *peer_shards != shards {
        return Err(format!("it has {peer_shards} shards, and this data directory has {shards}"));
    }
    Ok(())
}

fn connect_nonblocking(address: SocketAddr) -> io::Result<AsyncSocket> {
    use socket2::{Domain, Protocol, Type};
    let domain = Domain::for_address(address);
    let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_user_timeout(Some(SILENCE_TIMEOUT))?;
    match socket.connect(&address.into()) {
        Ok(()) => {}
        Err(error) if error.raw_os_error() == Some(Errno::INPROGRESS.raw_os_error()) => {}
        Err(error) => return Err(error),
    }
    Ok(AsyncSocket::from(socket))
}
