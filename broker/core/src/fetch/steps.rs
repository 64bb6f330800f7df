//! What a fetch does next, and the reads and runs that it may have to wait for.

use crate::index::IndexEntry;
use crate::interface::LogBlock;
use crate::queue::locate::IndexPageRange;
use std::collections::BTreeSet;
use std::rc::Rc;

/// The next step for a fetch.
pub(crate) enum FetchStep {
    /// Determine what the fetch needs.
    Plan,
    /// Read this record from disk, with its neighbours.
    Read(FetchDiskRead),
    /// Respond with the records that were read.
    Respond(FetchDiskRead, Rc<LogBlock>),
}

/// What a fetch needs next.
#[derive(Debug)]
pub(crate) enum FetchPlan {
    /// Respond from memory, beginning with this queue.
    FromMemory(usize),
    /// Read these index pages.
    ReadIndexPages(BTreeSet<IndexPageRange>),
    /// Read the requested record with the lowest position from disk.
    ReadRecord(FetchDiskRead),
    /// Read nothing: send this run from the file.
    SendFileToSocket(FileToSocketRun),
}

/// A read of the log for a fetch.
#[derive(Debug, Clone, Copy)]
pub(crate) struct FetchDiskRead {
    /// Where the read begins.
    pub(crate) start: u64,
    /// Index of the queue whose record is read.
    pub(crate) queue_index: usize,
    /// The record's index entry, the base of its segment, and its position in the log.
    pub(crate) entry: IndexEntry,
    pub(crate) base: u64,
    pub(crate) position: u64,
    /// Only that record is read, because a longer read failed.
    pub(crate) is_record_only: bool,
}

/// Records that are contiguous in the log and are sent as they lie in the file: from file to
/// socket, or from windows that were read ahead.
#[derive(Debug)]
pub(crate) struct FileToSocketRun {
    pub(crate) position: u64,
    pub(crate) bytes: u32,
    /// The queues in it, by index in the fetch, and how many records each has.
    pub(crate) records_by_queue_index: Vec<(usize, u32)>,
}

impl FileToSocketRun {
    pub(super) fn end(&self) -> u64 {
        self.position + u64::from(self.bytes)
    }
}

/// A run whose windows are being read.
#[derive(Debug)]
pub(super) struct AwaitedRun {
    pub(super) run: FileToSocketRun,
    pub(super) index_generation: u64,
    pub(super) has_failed: bool,
}
