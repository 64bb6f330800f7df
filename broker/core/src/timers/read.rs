//! Disk reads for timers: index pages and log records.
//!
//! Invariant: delivery and relocation wait for an unreadable record without a time limit.

use crate::context::ShardContext;
use crate::index::PAGE_BYTES;
use crate::interface::{Action, BlockSlice, DiskError, LogBlock, Now, Outbox};
use crate::reads::{DiskReadOwner, ReadId};
use crate::state::timer_key::TimerKey;
use crate::timers::TimerScheduler;
use crate::timers::batch::{TimerReadBatch, TimerReadState, is_valid_timer};
use crate::timers::sources::MergedSegmentTimers;
use std::rc::Rc;

/// Backoff before a corrupt or unreadable record is read again.
const RETRY_BACKOFF_US: u64 = 200_000;
/// The backoff doubles with each failed read of a record, at most this often.
const BACKOFF_DOUBLINGS_MAX: u8 = 4;
/// Backoff before an unreadable index page is read again. Each segment may have one.
const PAGE_BACKOFF_US: u64 = 1_000_000;
/// A client waits for a request's reads, so they are retried at once, and only this often. The
/// client then learns that the record is unreadable.
const REQUEST_RETRIES_MAX: u8 = 19;

/// What a read is for.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum TimerReadPurpose {
    Delivery,
    Relocation,
    ClientRequest(u64),
}

/// A disk read in flight: an index page, or timer records.
#[derive(Debug)]
pub(crate) enum PendingTimerRead {
    Page {
        purpose: TimerReadPurpose,
        base: u64,
        page: u32,
        /// How often indexes had changed when the read began.
        index_version: u64,
    },
    Records {
        purpose: TimerReadPurpose,
        start: u64,
        keys: Vec<TimerKey>,
    },
}

/// The bytes of a timer's record, in the tail cache or read from disk.
pub(crate) enum TimerRecordBytes {
    TailCache(BlockSlice),
    Disk(Rc<[u8]>),
}

impl TimerRecordBytes {
    pub(crate) fn as_slice(&self) -> &[u8] {
        match self {
            TimerRecordBytes::TailCache(slice) => slice.bytes(),
            TimerRecordBytes::Disk(bytes) => bytes,
        }
    }
}

/// Whether the record of a staged timer is available.
pub(crate) enum RecordAvailability {
    Ready(TimerRecordBytes),
    /// The record is corrupt, or there is none.
    Lost,
    /// The record waits for a read that succeeds, or for its write unit.
    Pending,
}

impl TimerScheduler {
    /// Registers a new read and returns its id.
    fn register_read(&mut self, pending: PendingTimerRead) -> ReadId {
        let read = ReadId { owner: DiskReadOwner::Timers, number: self.next_id() };
        self.reads.insert(read.number, pending);
        read
    }

    /// Whether a corrupt timer waits for repair. All later timers wait with it, because a timer is
    /// finished once the delivery mark has passed it.
    pub(super) fn awaits_repair(&mut self, cx: &mut ShardContext, key: TimerKey) -> bool {
        let waits =
            !cx.state.timer_marks.is_recalled(key) && cx.report_corrupt_should_wait(key.position);
        if waits {
            self.reread_us.get_or_insert(cx.now.mono_us + RETRY_BACKOFF_US);
        }
        waits
    }

    /// Schedules another read of the corrupt and unreadable timers and pages, after the backoff.
    pub(super) fn reread_if_due(&mut self, now: Now) {
        if self.reread_us.take_if(|due| *due <= now.mono_us).is_some() {
            self.prefetched.reread_bad_records();
            self.relocation.iter_mut().for_each(|it| it.batch.reread_bad_records());
            for (base, page) in self.unreadable_pages.drain(..) {
                self.sources.discard_stale_page(base, page);
            }
        }
    }

    fn batch_for(&mut self, purpose: TimerReadPurpose) -> Option<&mut TimerReadBatch> {
        match purpose {
            TimerReadPurpose::Delivery => Some(&mut self.prefetched),
            TimerReadPurpose::Relocation => {
                self.relocation.as_mut().map(|relocation| &mut relocation.batch)
            }
            TimerReadPurpose::ClientRequest(job_id) => {
                self.jobs.get_mut(&job_id).map(|job| &mut job.batch)
            }
        }
    }

    fn sources_for(&mut self, purpose: TimerReadPurpose) -> Option<&mut MergedSegmentTimers> {
        match purpose {
            TimerReadPurpose::Delivery | TimerReadPurpose::Relocation => Some(&mut self.sources),
            TimerReadPurpose::ClientRequest(job_id) => {
                self.jobs.get_mut(&job_id).and_then(|job| job.sources())
            }
        }
    }
}

impl TimerScheduler {
    /// Reads the index pages that are needed.
    pub(crate) fn read_pages(
        &mut self,
        cx: &mut ShardContext,
        purpose: TimerReadPurpose,
        out: &mut Outbox,
    ) {
        let Some(sources) = self.sources_for(purpose).filter(|sources| sources.needs_read()) else {
            return;
        };
        let index_version = cx.indexes.generation();
        for (base, page) in sources.request_pages() {
            let read =
                self.register_read(PendingTimerRead::Page { purpose, base, page, index_version });
            cx.metrics.index_reads += 1;
            let at = u64::from(page) * PAGE_BYTES as u64;
            cx.read_index_at(read, base, at, PAGE_BYTES as u32, out);
        }
    }

    /// Reads the records of a batch that are not in memory.
    pub(super) fn read_records(
        &mut self,
        cx: &mut ShardContext,
        purpose: TimerReadPurpose,
        out: &mut Outbox,
    ) {
        let log = &cx.log;
        let Some(batch) = self.batch_for(purpose) else { return };
        // The first record may have been in memory when it was staged, and evicted since.
        let first = batch.first().map(|(key, staged)| (key, staged.bytes, &staged.state));
        let is_stuck = first.is_some_and(|(key, bytes, state)| {
            matches!(state, TimerReadState::Unread) && log.tail.slice(key.position, bytes).is_none()
        });
        // Only delivery comes here too often to examine its whole batch each time.
        if purpose == TimerReadPurpose::Delivery && !batch.has_unplanned_reads() && !is_stuck {
            return;
        }
        let ranges = batch.plan_reads(|key, bytes| {
            // Whatever is no longer in memory has been written, though perhaps not durably.
            let is_on_disk = key.position < log.written();
            let is_in_memory = log.tail.slice(key.position, bytes).is_some();
            log.segment_of(key.position).filter(|_| is_on_disk && !is_in_memory)
        });
        for range in ranges {
            let start = range.start;
            let keys = range.keys;
            let read = self.register_read(PendingTimerRead::Records { purpose, start, keys });
            cx.metrics.read_bytes += u64::from(range.bytes);
            out.actions.push(Action::Read {
                read: read.encode(),
                position: start,
                bytes: range.bytes,
            });
        }
    }

    /// Handles a completed or failed read. Returns whether the timers need another step.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) -> bool {
        let now = cx.now;
        let bytes = result.as_ref().ok().map(|block| block.bytes());
        let is_request = |purpose| matches!(purpose, TimerReadPurpose::ClientRequest(_));
        let purpose = match self.reads.remove(&read) {
            None => return false,
            Some(PendingTimerRead::Page { purpose, base, page, index_version }) => {
                let is_stale = index_version != cx.indexes.generation();
                let is_retried = !is_stale && bytes.is_none() && !is_request(purpose);
                if is_retried {
                    self.unreadable_pages.push((base, page));
                    self.reread_us.get_or_insert(now.mono_us + PAGE_BACKOFF_US);
                }
                let is_valid = match self.sources_for(purpose) {
                    Some(_) if is_retried => false,
                    Some(sources) if is_stale => sources.discard_stale_page(base, page),
                    Some(sources) => sources.accept_page(base, page, bytes),
                    None => true,
                };
                if !is_valid {
                    cx.note_bad_index_read(DiskReadOwner::Timers, base, bytes.is_none());
                }
                purpose
            }
            Some(PendingTimerRead::Records { purpose, start, keys }) => {
                if bytes.is_none() {
                    cx.note_failed_read(DiskReadOwner::Timers, start);
                }
                let retries = if is_request(purpose) { REQUEST_RETRIES_MAX } else { 0 };
                let batch = self.batch_for(purpose);
                let failures = batch.map_or(0, |it| it.complete_read(start, &keys, bytes, retries));
                if failures > 0 && !is_request(purpose) {
                    let backoff_us = RETRY_BACKOFF_US << (failures - 1).min(BACKOFF_DOUBLINGS_MAX);
                    self.reread_us.get_or_insert(now.mono_us + backoff_us);
                }
                purpose
            }
        };
        let TimerReadPurpose::ClientRequest(job_id) = purpose else { return true };
        self.run_job(cx, job_id, out);
        false
    }
}

/// The bytes of a staged timer's record, from a completed read or the tail cache.
pub(super) fn staged_record(
    cx: &ShardContext,
    key: TimerKey,
    staged: &super::batch::TimerRecordRead,
) -> RecordAvailability {
    match &staged.state {
        TimerReadState::Loaded(bytes) => {
            RecordAvailability::Ready(TimerRecordBytes::Disk(Rc::clone(bytes)))
        }
        TimerReadState::Corrupt => RecordAvailability::Lost,
        TimerReadState::Unread | TimerReadState::Reading | TimerReadState::Unreadable => {
            match cx.log.tail.slice(key.position, staged.bytes) {
                Some(slice) => {
                    let bytes = TimerRecordBytes::TailCache(slice);
                    // Memory is not corrupt, but a client may have named a wrong position.
                    if is_valid_timer(key, bytes.as_slice()) {
                        RecordAvailability::Ready(bytes)
                    } else {
                        RecordAvailability::Lost
                    }
                }
                // A request reads it, and its segment was deleted meanwhile.
                None if cx.log.segment_of(key.position).is_none() => RecordAvailability::Lost,
                None => RecordAvailability::Pending,
            }
        }
    }
}
