//! Accepts connections on the first executor, and deals them out to all: a TLS handshake takes as long
//! as many requests, and a connection that names no shard stays where it is.
//!
//! Invariant: beyond `max_connections` a few more are accepted only to send them the reason for the
//! rejection. The rest are closed at once.

use super::executor::Executor;
use super::mesh::MeshMessage;
use super::serve;
use crate::disk::open_files::note_if_shortage;
use crate::net::listen;
use crate::sys::runtime::file::AsyncSocket;
use ringmq_tls::TlsSession;
use rustix::event::PollFlags;
use rustix::net::{SocketFlags, accept_with};
use std::cell::RefCell;
use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Maximum number of surplus connections that are open at once to receive a rejection.
const SURPLUS_MAX: usize = 64;
/// Backoff after an accept that failed for lack of descriptors or memory.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(50);
/// Rejected connections are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Returns how many connections beyond the limit `connections` are accepted to receive a rejection.
pub(crate) fn max_accepted_only_to_reject(connections: usize) -> usize {
    (connections / 8 + 1).min(SURPLUS_MAX)
}

thread_local! {
    /// The executor's second descriptor of its listener: shutting it down ends the accepting task.
    static LISTENING: RefCell<Option<socket2::Socket>> = const { RefCell::new(None) };
}

/// Accepts connections on this executor until [`stop`].
pub(crate) fn start(executor: &Rc<Executor>, listener: socket2::Socket) {
    match listener.try_clone() {
        Ok(second) => LISTENING.set(Some(second)),
        Err(error) => tracing::warn!("the listener cannot be stopped before the end: {error}"),
    }
    let accepting = Rc::clone(executor);
    executor
        .loops
        .spawn(async move { accept_loop(accepting, Rc::new(AsyncSocket::from(listener))).await });
}

/// Stops accepting.
pub(crate) fn stop() {
    if let Some(listener) = LISTENING.take() {
        let _ = listener.shutdown(Shutdown::Both);
    }
}

async fn accept_loop(executor: Rc<Executor>, listener: Rc<AsyncSocket>) {
    let mut reported: Option<Instant> = None;
    let mut report = |text: std::fmt::Arguments<'_>| {
        if reported.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            reported = Some(Instant::now());
            tracing::warn!("{text} (reported once in {LOG_INTERVAL:?})");
        }
    };
    let mut next_executor = 0;
    loop {
        let accepted = match executor.runtime.ready(&listener, PollFlags::IN).await {
            Ok(_) => accept_with(&*listener, SocketFlags::CLOEXEC).map_err(io::Error::from),
            Err(error) => Err(error),
        };
        if executor.state.is_stopping() {
            return;
        }
        let stream = match accepted {
            Ok(stream) => stream,
            Err(error) if error.kind() == ErrorKind::WouldBlock => continue,
            Err(error) => {
                if !note_if_shortage(&error) {
                    report(format_args!("a connection could not be accepted: {error}"));
                }
                executor.runtime.sleep(ACCEPT_BACKOFF).await;
                continue;
            }
        };
        let before = executor.state.add_connection();
        let max_connections = executor.settings().max_connections;
        if before >= max_connections {
            report(format_args!(
                "connections are refused: {max_connections} are open, the most allowed"
            ));
        }
        if before >= max_connections + max_accepted_only_to_reject(max_connections) {
            executor.state.remove_connection();
            continue;
        }
        listen::set_socket_options(stream.as_fd(), executor.state.config.send_timeout);
        let tls = executor
            .state
            .dial
            .tls()
            .map(|tls| TlsSession::accept(tls.server_config()))
            .transpose();
        let tls = match tls {
            Ok(tls) => tls.map(Box::new),
            Err(error) => {
                report(format_args!("a connection could not be encrypted: {error}"));
                executor.state.remove_connection();
                continue;
            }
        };
        let to = next_executor;
        next_executor = (to + 1) % executor.state.executors;
        if to != executor.id && before < max_connections {
            let message =
                MeshMessage::AdoptConnection { fd: stream, tls, already_received: Vec::new() };
            executor.state.mesh.send(to, message);
            continue;
        }
        let connection =
            executor.connections.add(stream, tls, &executor.runtime, before >= max_connections);
        let serving = Rc::clone(&executor);
        executor.tasks.spawn(async move { serve::serve(serving, connection, Vec::new()).await });
    }
}
