//! The replica page of a master, and the slaves that wait for it.
//!
//! Invariant: a slave hears of an epoch only when this page has it durably. Otherwise a master that
//! loses power could forget the epoch, and the slave would remove its log as that of another master.
//!
//! The page also gets the high watermark, so that this replica does not truncate below it as a slave.
//! Nothing waits for that. One write is in flight at a time, so a power failure tears one block at most.

use crate::log::replica_page::{PAGE_US, Page, PageFile};
use crate::position::LogPosition;
use crate::request::ReplyTo;
use crate::seam::{Action, ConnectionId, Outbox};

/// Most greetings that wait.
const GREETINGS_MAX: usize = 16;

/// A master's replica page, with its write in flight and the greetings that wait for it.
#[derive(Debug)]
pub(super) struct OwnPage {
    file: PageFile,
    /// A write has not ended.
    is_writing: bool,
    /// The page changed since that write began.
    is_owed: bool,
    /// The disk may lack more of the page than its watermark.
    is_changed: bool,
    /// The watermark is not written again before this time, in `Now::mono_us`.
    watermark_due_us: u64,
    /// Greetings of slaves, with their tables.
    held: Vec<(ReplyTo, Vec<u8>)>,
}

impl OwnPage {
    /// What was read, or written, before the shard serves.
    pub(super) fn new(file: PageFile) -> OwnPage {
        OwnPage {
            file,
            is_writing: false,
            is_owed: false,
            is_changed: false,
            watermark_due_us: 0,
            held: Vec::new(),
        }
    }

    pub(super) fn get(&self) -> &Page {
        &self.file.page
    }

    pub(super) fn get_mut(&mut self) -> &mut Page {
        &mut self.file.page
    }

    /// Whether the log was ever copied.
    pub(super) fn exists(&self) -> bool {
        self.file.exists
    }

    /// Whether the disk has the page as it is here.
    pub(super) fn is_durable(&self) -> bool {
        self.file.exists && !self.is_changed
    }

    /// Writes the page.
    pub(super) fn store<B>(&mut self, out: &mut Outbox<B>) {
        self.is_changed = true;
        self.write(out);
    }

    /// Writes a high watermark that has risen, unless one was written a moment ago and it is not the
    /// last one.
    pub(super) fn note_watermark<B>(
        &mut self,
        (watermark, is_last): (LogPosition, bool),
        now_us: u64,
        out: &mut Outbox<B>,
    ) {
        let is_due = is_last || now_us >= self.watermark_due_us;
        if is_due && watermark > self.file.page.watermark && !self.is_writing && self.is_durable() {
            self.file.page.watermark = watermark;
            self.watermark_due_us = now_us + PAGE_US;
            self.write(out);
        }
    }

    fn write<B>(&mut self, out: &mut Outbox<B>) {
        self.is_owed = std::mem::replace(&mut self.is_writing, true);
        if !self.is_owed {
            let (block, bytes) = self.file.next();
            out.actions.push(Action::WritePage { block, bytes });
        }
    }

    /// Keeps a greeting until the page is durable. A connection has one greeting at most. Returns false
    /// if too many wait.
    pub(super) fn hold(&mut self, asker: ReplyTo, table: &[u8]) -> bool {
        self.close(asker.connection);
        let has_room = self.held.len() < GREETINGS_MAX;
        if has_room {
            self.held.push((asker, table.to_vec()));
        }
        has_room
    }

    /// Whether a write is under way.
    pub(super) fn is_written_now(&self) -> bool {
        self.is_writing
    }

    /// A write has ended. Returns the greetings that waited for it.
    pub(super) fn written<B>(
        &mut self,
        has_failed: bool,
        out: &mut Outbox<B>,
    ) -> Vec<(ReplyTo, Vec<u8>)> {
        self.is_writing = false;
        if has_failed {
            self.file.repeat_block();
        }
        if self.is_owed {
            self.write(out);
            return Vec::new();
        }
        self.is_changed &= has_failed;
        std::mem::take(&mut self.held)
    }

    /// A connection was closed.
    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.held.retain(|(asker, _)| asker.connection != connection);
    }
}
