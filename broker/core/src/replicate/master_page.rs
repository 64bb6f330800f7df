//! The replica page of a master, and the slaves that wait for it.
//!
//! Invariant: a slave learns of an epoch only when this page has it durably. Otherwise a master
//! that loses power could forget the epoch, and the slave would remove its log as that of another
//! master.
//!
//! The page also gets the high watermark, so that this replica does not truncate below it as a slave.
//! Nothing waits for that. One write is in flight at a time, so a power failure tears one block at most.

use crate::interface::{Action, ConnectionId, Outbox};
use crate::log::replica_page::{PAGE_WRITE_INTERVAL_US, ReplicaPage, ReplicaPageFile};
use crate::position::LogPosition;
use crate::request::ReplyTo;

/// Maximum number of waiting handshakes.
const HANDSHAKES_MAX: usize = 16;

/// A master's replica page, with its write in flight and the handshakes that wait for it.
#[derive(Debug)]
pub(super) struct MasterReplicaPageWriter {
    file: ReplicaPageFile,
    /// A write is in flight.
    is_writing: bool,
    /// The page changed since the write in flight began.
    needs_rewrite: bool,
    /// The page has changes other than the watermark that may not be durable.
    is_dirty: bool,
    /// The watermark is not written again before this time, in `Now::mono_us`.
    watermark_due_us: u64,
    /// Waiting handshakes of slaves, with their request tables.
    waiting_handshakes: Vec<(ReplyTo, Vec<u8>)>,
}

impl MasterReplicaPageWriter {
    /// Wraps the page that was read or written before the shard serves.
    pub(super) fn new(file: ReplicaPageFile) -> MasterReplicaPageWriter {
        MasterReplicaPageWriter {
            file,
            is_writing: false,
            needs_rewrite: false,
            is_dirty: false,
            watermark_due_us: 0,
            waiting_handshakes: Vec::new(),
        }
    }

    pub(super) fn get(&self) -> &ReplicaPage {
        &self.file.page
    }

    pub(super) fn get_mut(&mut self) -> &mut ReplicaPage {
        &mut self.file.page
    }

    /// See [`ReplicaPage::is_in_replica_set`].
    pub(super) fn is_in_replica_set(&self) -> bool {
        self.file.is_in_replica_set()
    }

    /// Notes which kind of replica has sent a handshake. If the page is to say so, it is not durable
    /// any more.
    pub(super) fn note_handshake(&mut self, is_learner: bool, out: &mut Outbox) {
        if !self.file.exists {
            self.file.page.has_only_learners = is_learner;
        } else if !is_learner && std::mem::take(&mut self.file.page.has_only_learners) {
            self.store(out);
        }
    }

    /// Whether the disk has the page as it is here.
    pub(super) fn is_durable(&self) -> bool {
        self.file.exists && !self.is_dirty
    }

    /// Writes the page.
    pub(super) fn store(&mut self, out: &mut Outbox) {
        self.is_dirty = true;
        self.write(out);
    }

    /// Writes a high watermark that has risen, unless one was written a moment ago and it is not the
    /// last one.
    pub(super) fn checkpoint_watermark(
        &mut self,
        watermark: LogPosition,
        is_last: bool,
        now_us: u64,
        out: &mut Outbox,
    ) {
        let is_due = is_last || now_us >= self.watermark_due_us;
        if is_due && watermark > self.file.page.watermark && !self.is_writing && self.is_durable() {
            self.file.page.watermark = watermark;
            self.watermark_due_us = now_us + PAGE_WRITE_INTERVAL_US;
            self.write(out);
        }
    }

    fn write(&mut self, out: &mut Outbox) {
        self.needs_rewrite = std::mem::replace(&mut self.is_writing, true);
        if !self.needs_rewrite {
            let (block, bytes) = self.file.next_block_to_write();
            out.actions.push(Action::WritePage { block, bytes });
        }
    }

    /// Defers a handshake until the page is durable. A connection has one handshake at most.
    /// Returns false if too many wait.
    pub(super) fn try_defer_handshake(&mut self, reply_to: ReplyTo, table: &[u8]) -> bool {
        self.drop_handshake(reply_to.connection);
        let has_capacity = self.waiting_handshakes.len() < HANDSHAKES_MAX;
        if has_capacity {
            self.waiting_handshakes.push((reply_to, table.to_vec()));
        }
        has_capacity
    }

    /// Whether a write is in flight.
    pub(super) fn is_writing(&self) -> bool {
        self.is_writing
    }

    /// Handles the end of a write. Returns the handshakes that waited for it.
    pub(super) fn complete_write(
        &mut self,
        has_failed: bool,
        out: &mut Outbox,
    ) -> Vec<(ReplyTo, Vec<u8>)> {
        self.is_writing = false;
        if has_failed {
            self.file.retry_same_block();
        }
        if self.needs_rewrite {
            self.write(out);
            return Vec::new();
        }
        self.is_dirty &= has_failed;
        std::mem::take(&mut self.waiting_handshakes)
    }

    /// Drops the waiting handshake of a connection.
    pub(super) fn drop_handshake(&mut self, connection: ConnectionId) {
        self.waiting_handshakes.retain(|(reply_to, _)| reply_to.connection != connection);
    }
}
