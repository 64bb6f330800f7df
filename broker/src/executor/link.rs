//! The connection of a slave's shard to its master.
//!
//! Invariants:
//! - a shard has at most one. When it ends, another one is opened after a pause;
//! - the shard hears only from the master of its set, and only once that has greeted.

use super::executor::Executor;
use super::state::BrokerState;
use crate::net::secured::{AtOnce, receive};
use crate::sys::runtime::file::Socket;
use ringmq_access::exchange::{ClientHello, Handshake, ServerHello};
use ringmq_core::Input;
use ringmq_schema::frame::{self, Frame};
use ringmq_service::tls::explained;
use ringmq_tls::Session;
use rustix::event::PollFlags;
use rustix::io::Errno;
use rustix::net::SendFlags;
use std::cell::{Cell, RefCell};
use std::io::{self, ErrorKind, IoSlice};
use std::net::{SocketAddr, ToSocketAddrs};
use std::rc::Rc;
use std::time::Duration;

/// Pause before the next connection.
const PAUSE: Duration = Duration::from_millis(200);
/// A master that acknowledges nothing for this long is gone.
const SILENCE: Duration = Duration::from_secs(3);
/// Bytes received at once.
const RECEIVE_BYTES: usize = 2 << 20;
/// Longest frame that is accepted: a write unit has at most as much as one segment takes of it.
pub(super) const FRAME_BYTES_MAX: u32 = 64 << 20;

/// The socket to the master, while there is one.
#[derive(Debug, Default)]
pub(crate) struct Link {
    socket: RefCell<Option<Rc<Socket>>>,
    /// If the connection is encrypted.
    tls: RefCell<Option<Session>>,
    /// The last failure that was reported. The same one is reported once.
    reported: RefCell<String>,
    /// The shard has ended the connection, and has said why.
    is_given_up: Cell<bool>,
}

impl Link {
    /// Sends requests. They are short, and few wait for an answer: a socket that does not take them
    /// at once is broken.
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
                    && session.send(&mut AtOnce::new(socket)).unwrap_or(false)
            }
        };
        if !is_sent {
            self.close();
        }
    }

    /// Receives what has arrived, as far as there is room.
    fn receive(&self, socket: &Socket, mut into: &mut [u8]) -> io::Result<usize> {
        let mut tls = self.tls.borrow_mut();
        let Some(session) = &mut *tls else { return receive(socket, into) };
        let length = into.len();
        loop {
            let read = session.read(|into| receive(socket, into), &mut into);
            // A part of the handshake, or the reason of a failure.
            let _ = session.send(&mut AtOnce::new(socket));
            match read {
                Ok(1..) if !into.is_empty() => {}
                // Whatever ended this ends the next call, too.
                _ if into.len() < length => return Ok(length - into.len()),
                read => return read.map_err(explained),
            }
        }
    }

    /// Ends the connection. The task that reads it opens another one.
    pub(crate) fn close(&self) {
        if let Some(socket) = &*self.socket.borrow() {
            let _ = rustix::net::shutdown(&**socket, rustix::net::Shutdown::Both);
        }
    }

    /// Ends the connection for a reason of the shard.
    pub(super) fn give_up(&self, shard: u16, why: String) {
        self.report(shard, why);
        self.is_given_up.set(true);
        self.close();
    }

    /// Reports why nothing is copied, once for each reason.
    fn report(&self, shard: u16, why: String) {
        if *self.reported.borrow() != why {
            tracing::warn!(shard, "not replicating from the master: {why}");
            self.reported.replace(why);
        }
    }
}

impl Executor {
    /// Keeps a shard of a slave connected to the master until the broker stops.
    pub(crate) async fn follow(self: Rc<Self>, at: usize) {
        let slot = &self.slots[at];
        while !self.has_finished() && !self.state.is_stopping() {
            let ended = match self.state.master() {
                Some(address) => self.copy(at, &address).await,
                None => Err("no name server knows one, and `master` is not set".to_owned()),
            };
            slot.link.socket.replace(None);
            slot.link.tls.replace(None);
            self.drive(at, self.state.now(), Input::Unlinked);
            if !slot.link.is_given_up.take()
                && let Err(why) = ended
                && !self.state.is_stopping()
            {
                slot.link.report(slot.number, why);
            }
            self.runtime.sleep(PAUSE).await;
        }
    }

    async fn copy(self: &Rc<Self>, at: usize, address: &str) -> Result<(), String> {
        let slot = &self.slots[at];
        let failed = |error: io::Error| format!("{address}: {error}");
        let name = address.to_owned();
        let found = self.runtime.blocking(move || name.to_socket_addrs().map(|mut all| all.next()));
        let found = found.await.map_err(failed)?;
        let target = found.ok_or_else(|| format!("{address} has no address"))?;
        let socket = Rc::new(begin(target).map_err(failed)?);
        let connector = self.state.dial.connector();
        let tls = connector.map(|connector| connector.session(address)).transpose();
        slot.link.tls.replace(tls.map_err(failed)?);
        slot.link.socket.replace(Some(Rc::clone(&socket)));
        self.runtime.ready(&socket, PollFlags::OUT).await.map_err(failed)?;
        match rustix::net::sockopt::socket_error(&*socket) {
            Ok(Ok(())) => {}
            Ok(Err(error)) | Err(error) => return Err(failed(error.into())),
        }
        let mut hello = Vec::new();
        let mut handshake = greet(&self.state, slot.number, &mut hello);
        slot.link.send(&hello);
        let (mut buffer, mut filled) = (vec![0; RECEIVE_BYTES], 0);
        let (mut is_read, mut is_accepted) = (true, false);
        loop {
            if is_read {
                self.runtime.ready(&socket, PollFlags::IN).await.map_err(failed)?;
            }
            match slot.link.receive(&socket, &mut buffer[filled..]) {
                Ok(0) => return Err(format!("{address} closed the connection")),
                Ok(bytes) => filled += bytes,
                Err(error)
                    if matches!(error.kind(), ErrorKind::WouldBlock | ErrorKind::Interrupted) =>
                {
                    is_read = true;
                    continue;
                }
                Err(error) => return Err(failed(error)),
            }
            // A session may hold bytes for which there was no room.
            is_read = filled < buffer.len();
            let (mut done, mut wanted) = (0, 0);
            while let Some(header) = frame::parse_header(&buffer[done..filled], FRAME_BYTES_MAX)
                .map_err(|error| format!("{address}: {error}"))?
            {
                wanted = header.length.get() as usize;
                if filled - done < wanted {
                    break;
                }
                let frame = frame::parse(&buffer[done..filled], FRAME_BYTES_MAX);
                let Ok(Some(frame)) = frame else { break };
                if handshake.is_done() {
                    self.drive(at, self.state.now(), Input::FromMaster { frame });
                    // The first response compares the logs, and the shard may refuse it.
                    if !slot.link.is_given_up.get() && !std::mem::replace(&mut is_accepted, true) {
                        slot.link.reported.take();
                        tracing::info!(shard = slot.number, "replicating from {address}");
                    }
                } else {
                    self.meet_master(&mut handshake, &frame, &slot.link)
                        .map_err(|why| format!("{address}: {why}"))?;
                    if handshake.is_done() {
                        self.drive(at, self.state.now(), Input::Linked);
                    }
                }
                done += wanted;
                wanted = 0;
            }
            self.turn.set();
            buffer.copy_within(done..filled, 0);
            filled -= done;
            if wanted > buffer.len() {
                buffer.resize(wanted, 0);
            }
        }
    }

    /// Takes a response of the master during the handshake.
    fn meet_master(
        &self,
        handshake: &mut Handshake,
        frame: &Frame<'_>,
        link: &Link,
    ) -> Result<(), String> {
        let mut out = Vec::new();
        let server = handshake.take(frame, &mut out).map_err(|error| error.to_string())?;
        check_member(&self.state, server)?;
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
pub(super) fn greet(state: &BrokerState, shard: u16, out: &mut Vec<u8>) -> Handshake {
    let (version, broker) = (env!("CARGO_PKG_VERSION"), &state.config.broker);
    let client = format!("ringmq-broker {version} slave of {broker}");
    let hello = ClientHello { shard, ..ClientHello::new(&client) };
    Handshake::begin(hello, state.dial.credentials(), out)
}

/// Fails unless the other side is a broker of the same replica set.
pub(super) fn check_member(state: &BrokerState, server: &ServerHello) -> Result<(), String> {
    let ServerHello { cluster, broker, shards: there, .. } = server;
    let (config, shards) = (&state.config, state.shards());
    if (cluster, broker) != (&config.cluster, &config.broker) {
        return Err(format!("it is broker {broker:?} of cluster {cluster:?}"));
    }
    if *there != shards {
        return Err(format!("it has {there} shards, and this data directory has {shards}"));
    }
    Ok(())
}

fn begin(address: SocketAddr) -> io::Result<Socket> {
    use socket2::{Domain, Protocol, Type};
    let domain = Domain::for_address(address);
    let socket = socket2::Socket::new(domain, Type::STREAM, Some(Protocol::TCP))?;
    socket.set_nonblocking(true)?;
    socket.set_tcp_nodelay(true)?;
    socket.set_tcp_user_timeout(Some(SILENCE))?;
    match socket.connect(&address.into()) {
        Ok(()) => {}
        Err(error) if error.raw_os_error() == Some(Errno::INPROGRESS.raw_os_error()) => {}
        Err(error) => return Err(error),
    }
    Ok(Socket::from(socket))
}
