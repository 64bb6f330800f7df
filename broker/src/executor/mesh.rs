//! What executors send each other, and what the threads beside them send them.
//!
//! Invariants:
//! - parcels from one executor to another arrive in order and exactly once, while both run;
//! - nobody waits for room while holding anything: parcels queue at the receiver. Their number is
//!   bounded by what connections may have in flight;
//! - a parcel that finds the inbox empty rings its bell, and the receiver empties the inbox after
//!   each ring. So no parcel is left without a ring after it.
//!
//! A request at its own shard needs none of this. glommio's own mesh is not used: its `MeshBuilder`
//! shares an `Rc` and a lock without atomics between threads, and two executors that joined it at
//! the same moment were seen to wait for each other for ever.

use crate::disk::beside::Done;
use crate::net::transfer::Returned;
use ringmq_access::Caller;
use ringmq_core::ConnectionId;
use ringmq_core::peer::PeerMessage;
use ringmq_tls::Session;
use std::collections::VecDeque;
use std::io::Write;
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::sync::{Arc, Mutex, PoisonError};

/// Something sent to an executor.
#[derive(Debug)]
pub(crate) enum Parcel {
    /// A connection that the receiver is to serve. `head` was already received; it begins with the
    /// `Hello`. Its TLS session may hold bytes that come after these.
    Connection { fd: OwnedFd, tls: Option<Box<Session>>, head: Vec<u8> },
    /// A frame for one of the receiver's shards. With a `caller`, the shard checks what that may do.
    Request { shard: u16, connection: ConnectionId, caller: Option<Arc<Caller>>, frame: Vec<u8> },
    /// For the home shard, which the receiver runs.
    Settings(Box<ringmq_core::settings::SettingsChange>),
    /// A frame for one of the receiver's connections.
    Answer { connection: ConnectionId, frame: Vec<u8> },
    /// A connection that had sent requests to the receiver is closed.
    Closed { connection: ConnectionId },
    /// A message from shard to shard.
    Peer { from: u16, to: u16, message: PeerMessage },
    /// One of the receiver's connections cannot have its answer, and is to be closed.
    Cut { connection: ConnectionId },
    /// From a thread that does what would block an executor.
    Beside { shard: u16, done: Done },
    /// From a transfer thread.
    Returned(Returned),
}

/// The inboxes of all executors.
#[derive(Debug)]
pub(crate) struct Mesh {
    inboxes: Vec<Inbox>,
}

#[derive(Debug)]
struct Inbox {
    parcels: Mutex<VecDeque<Parcel>>,
    bell: UnixStream,
}

impl Mesh {
    /// Makes an inbox for each of this many executors. Returns the ends of their bells too, at
    /// which the executors listen.
    pub(crate) fn new(executors: usize) -> std::io::Result<(Mesh, Vec<UnixStream>)> {
        let (mut inboxes, mut ears) = (Vec::new(), Vec::new());
        for _ in 0..executors {
            let (bell, ear) = UnixStream::pair()?;
            bell.set_nonblocking(true)?;
            inboxes.push(Inbox { parcels: Mutex::default(), bell });
            ears.push(ear);
        }
        Ok((Mesh { inboxes }, ears))
    }

    /// Returns the bells of all executors, for others who set flags.
    pub(crate) fn bells(&self) -> std::io::Result<Vec<UnixStream>> {
        self.inboxes.iter().map(|inbox| inbox.bell.try_clone()).collect()
    }

    /// Sends a parcel to an executor.
    pub(crate) fn send(&self, executor: usize, parcel: Parcel) {
        let inbox = &self.inboxes[executor];
        let mut parcels = inbox.parcels.lock().unwrap_or_else(PoisonError::into_inner);
        let was_empty = parcels.is_empty();
        parcels.push_back(parcel);
        drop(parcels);
        if was_empty {
            self.ring(executor);
        }
    }

    /// Makes an executor look into its inbox, and at its flags.
    pub(crate) fn ring(&self, executor: usize) {
        // If the bell is full, it rings already. If nobody listens, the executor has ended.
        let _ = (&self.inboxes[executor].bell).write(&[1]);
    }

    pub(super) fn take(&self, executor: usize) -> VecDeque<Parcel> {
        let mut parcels =
            self.inboxes[executor].parcels.lock().unwrap_or_else(PoisonError::into_inner);
        std::mem::take(&mut *parcels)
    }
}
