//! Messages to executors, from other executors and from background threads.
//!
//! Invariants:
//! - messages from one executor to another arrive in order and exactly once, while both run;
//! - senders never wait for capacity: messages queue at the receiver. Their number is bounded by
//!   what connections may have in flight;
//! - a message that finds the inbox empty wakes the receiver, which empties the inbox after each
//!   wake-up. So every message is followed by a wake-up.
//!
//! A request at its own shard needs none of this. glommio's own mesh is not used: its `MeshBuilder`
//! shares an `Rc` and a lock without atomics between threads, and two executors that joined it at
//! the same moment were seen to wait for each other for ever.

use crate::disk::blocking_pool::FileJobResult;
use crate::net::transfer::TransferResult;
use ringmq_access::Caller;
use ringmq_core::ConnectionId;
use ringmq_core::peer::PeerMessage;
use ringmq_tls::TlsSession;
use std::collections::VecDeque;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};

/// A message to an executor from another thread.
#[derive(Debug)]
pub(crate) enum MeshMessage {
    /// A connection that the receiver is to serve. `already_received` is empty, or begins with the
    /// `Hello`. Its TLS session may hold bytes that come after these.
    AdoptConnection { fd: OwnedFd, tls: Option<Box<TlsSession>>, already_received: Vec<u8> },
    /// A frame for one of the receiver's shards. With a `caller`, the shard authorizes the request.
    Request { shard: u16, connection: ConnectionId, caller: Option<Arc<Caller>>, frame: Vec<u8> },
    /// A change of settings for the home shard, which the receiver runs.
    Settings(Box<ringmq_core::settings::SettingOverridesRequest>),
    /// A response frame for one of the receiver's connections.
    Response { connection: ConnectionId, frame: Vec<u8> },
    /// A connection that had sent requests to the receiver is closed.
    ConnectionClosed { connection: ConnectionId },
    /// A message from shard to shard.
    ShardToShard { from: u16, to: u16, message: PeerMessage },
    /// Close one of the receiver's connections, because its response cannot be produced.
    Disconnect { connection: ConnectionId },
    /// The result of a job of the blocking pool.
    FileJobDone { shard: u16, done: FileJobResult },
    /// The result of a job of a transfer thread.
    TransferDone(TransferResult),
}

/// The inboxes of all executors.
#[derive(Debug)]
pub(crate) struct ExecutorMesh {
    inboxes: Vec<ExecutorInbox>,
}

#[derive(Debug)]
struct ExecutorInbox {
    messages: Mutex<VecDeque<MeshMessage>>,
    waker: UnixStream,
}

impl ExecutorMesh {
    /// Creates an inbox for each executor. Also returns the sockets on which the executors wait for
    /// wake-ups.
    pub(crate) fn new(executors: usize) -> std::io::Result<(ExecutorMesh, Vec<UnixStream>)> {
        let mut inboxes = Vec::new();
        let mut wake_sockets = Vec::new();
        for _ in 0..executors {
            let (waker, wake_socket) = UnixStream::pair()?;
            waker.set_nonblocking(true)?;
            inboxes.push(ExecutorInbox { messages: Mutex::default(), waker });
            wake_sockets.push(wake_socket);
        }
        Ok((ExecutorMesh { inboxes }, wake_sockets))
    }

    /// Returns the sockets that wake the executors, for threads that set flags.
    pub(crate) fn wakers(&self) -> std::io::Result<Vec<UnixStream>> {
        self.inboxes.iter().map(|inbox| inbox.waker.try_clone()).collect()
    }

    /// Sends a message to an executor.
    pub(crate) fn send(&self, executor: usize, message: MeshMessage) {
        let inbox = &self.inboxes[executor];
        let mut messages = inbox.messages.lock().unwrap_or_else(PoisonError::into_inner);
        let was_empty = messages.is_empty();
        messages.push_back(message);
        drop(messages);
        if was_empty {
            self.wake(executor);
        }
    }

    /// Wakes an executor, so that it checks its inbox and flags.
    pub(crate) fn wake(&self, executor: usize) {
        // A full socket already has a wake-up pending. A closed one means that the executor has
        // stopped.
        let _ = (&self.inboxes[executor].waker).write(&[1]);
    }

    pub(super) fn take_messages(&self, executor: usize) -> VecDeque<MeshMessage> {
        let mut messages =
            self.inboxes[executor].messages.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *messages)
    }
}
