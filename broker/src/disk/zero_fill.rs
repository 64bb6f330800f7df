//! Writes zeros ahead of the log's end, so that writes find blocks that were written before.
//!
//! On fresh blocks of a file each write also waits for a kernel thread to convert an extent, and a
//! durable one for the file system's journal: 154–222 µs instead of 121 for 4 KiB (measured).
//! `zero_fill_policy` decides when the zeros are worth their cost.
//!
//! Invariants:
//! - zeros are never written at or below the highest position that a write was announced for;
//! - a log write that overlaps a zero write in flight waits for it.

use super::memory::{LogBlockAllocator, io_buffer, new_buffer};
use super::names::disk_error;
use super::segment::ShardSegments;
use super::zero_fill_policy::ZeroFillPolicy;
use crate::signal::{TaskWaiters, WakeSignal};
use crate::sys::runtime::IoRuntime;
use ringmq_blocks::AlignedBuffer;
use ringmq_core::{DiskError, Memory};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::Instant;

/// Zeros written at once. 128 appends of 4 KiB then share one conversion of an extent.
const CHUNK_BYTES: u64 = 512 << 10;
/// Gap between the log's end and the first zeros, so that they rarely overlap.
const GAP_BYTES: u64 = 128 << 10;
/// A log that has grown by this since the start has more than the records of the start itself.
const START_WRITES_BYTES: u64 = 64 << 10;

/// Pre-fills the space after the end of one shard's log with zeros.
#[derive(Debug)]
pub(crate) struct ZeroFiller {
    /// How far ahead zeros are written; 0 switches this off.
    ahead_bytes: u64,
    /// The same until the log has grown by [`START_WRITES_BYTES`].
    ahead_at_start_bytes: u64,
    /// Bytes of all writes that have begun.
    written_bytes: Cell<u64>,
    /// End of the highest write that has begun.
    log_write_end: Cell<u64>,
    policy: RefCell<ZeroFillPolicy>,
    /// End of the highest write that benefits from zeros. `None` before the first.
    short_write_end: Cell<Option<u64>>,
    zeroed_to: Cell<u64>,
    in_flight: RefCell<Option<Range<u64>>>,
    waiters: TaskWaiters,
    signal: WakeSignal,
    stopped: Cell<bool>,
    /// The error of a failed sync of zeros. The kernel reports each failure only once per
    /// descriptor: the log's own sync of the same file would succeed, although its data may be
    /// lost.
    failure: RefCell<Option<DiskError>>,
}

impl ZeroFiller {
    pub(crate) fn new(bytes: u64, at_start_bytes: u64) -> ZeroFiller {
        ZeroFiller {
            ahead_bytes: bytes,
            ahead_at_start_bytes: at_start_bytes.min(bytes),
            written_bytes: Cell::new(0),
            log_write_end: Cell::new(0),
            policy: RefCell::new(ZeroFillPolicy::new()),
            short_write_end: Cell::new(None),
            zeroed_to: Cell::new(0),
            in_flight: RefCell::new(None),
            waiters: TaskWaiters::default(),
            signal: WakeSignal::default(),
            stopped: Cell::new(bytes == 0),
            failure: RefCell::new(None),
        }
    }

    /// Records the range that the log is about to write. Must be called before anything is awaited.
    pub(crate) fn announce_write(&self, position: u64, bytes: u64, durable: bool) {
        let end = (position + bytes).max(self.log_write_end.get());
        self.log_write_end.set(end);
        self.written_bytes.set(self.written_bytes.get() + bytes);
        if self.policy.borrow_mut().begin_write(bytes, durable, Instant::now()) {
            self.short_write_end.set(Some(end));
            if !self.stopped.get()
                && self.zeroed_to.get() + CHUNK_BYTES <= end + self.distance_bytes()
            {
                self.signal.set();
            }
        }
    }

    /// Records how long a durable write to a segment that is not recycled has taken.
    pub(crate) fn time_write(&self, position: u64, bytes: u64, started: Instant) {
        let (now, was_zeroed) = (Instant::now(), position < self.zeroed_to.get());
        self.policy.borrow_mut().end_write(bytes, was_zeroed, now - started, now);
    }

    /// How far ahead of the last short write the zeros are to reach.
    fn distance_bytes(&self) -> u64 {
        let is_starting = self.written_bytes.get() < START_WRITES_BYTES;
        if is_starting { self.ahead_at_start_bytes } else { self.ahead_bytes }
    }

    /// Waits until no zero write in flight overlaps this range.
    pub(crate) async fn wait_for_overlapping_zeros(&self, position: u64, bytes: u64) {
        let overlaps = || {
            let in_flight = self.in_flight.borrow();
            in_flight.as_ref().is_some_and(|z| z.start < position + bytes && position < z.end)
        };
        if overlaps() {
            self.waiters.wait_while(overlaps).await;
        }
    }

    /// Returns the error of a failed sync of zeros, after which no sync of these files can be
    /// trusted.
    pub(crate) fn failure(&self) -> Option<DiskError> {
        self.failure.borrow().clone()
    }

    /// Wakes the zero-fill task, for example after a segment was created.
    pub(crate) fn wake(&self) {
        self.signal.set();
    }

    /// Ends [`ZeroFiller::run`].
    pub(crate) fn stop(&self) {
        self.stopped.set(true);
        self.signal.set();
    }

    /// Returns the next range to be zeroed, if there is one within a segment.
    fn next_range(&self, segments: &ShardSegments) -> Option<Range<u64>> {
        let target = self.short_write_end.get()? + self.distance_bytes();
        let end = self.log_write_end.get();
        let zeroed = self.zeroed_to.get();
        // The log has overtaken the zeros. They continue a little ahead of it.
        let start = if zeroed < end + GAP_BYTES / 2 { end + GAP_BYTES } else { zeroed };
        let start = start.next_multiple_of(4096);
        let segment = segments.containing(start)?;
        if segment.is_recycled {
            // Blocks of a retired segment were written before.
            self.zeroed_to.set(segment.end());
            drop(segment);
            return self.next_range(segments);
        }
        let stop = (start + CHUNK_BYTES).min(segment.end());
        (start + CHUNK_BYTES <= target).then_some(start..stop)
    }

    /// Keeps the zeros ahead of the log until it is stopped.
    pub(crate) async fn run(&self, segments: &ShardSegments, runtime: &IoRuntime) {
        let mut zeros: Option<Rc<AlignedBuffer>> = None;
        while !self.stopped.get() {
            let Some(range) = self.next_range(segments) else {
                zeros = None;
                self.signal.wait().await;
                continue;
            };
            let buffer = zeros.get_or_insert_with(|| {
                let mut block = LogBlockAllocator.allocate(CHUNK_BYTES as usize);
                block.bytes_mut().fill(0);
                io_buffer(&block)
            });
            if let Err(error) = self.write_zeros(segments, runtime, Rc::clone(buffer), range).await
            {
                // A failed write of zeros only makes later writes slower. A failed sync makes the
                // log's next one fail too.
                tracing::warn!("zeros are no longer written ahead of the log: {error}");
                self.stopped.set(true);
            }
        }
    }

    async fn write_zeros(
        &self,
        segments: &ShardSegments,
        runtime: &IoRuntime,
        zeros: Rc<AlignedBuffer>,
        range: Range<u64>,
    ) -> Result<(), DiskError> {
        let operation = || format!("write zeros at {}", range.start);
        let Some(segment) = segments.containing(range.start) else { return Ok(()) };
        let file = segment.file(runtime, false).await?;
        // Opening the file took time, and the log may have reached this range.
        let end = self.log_write_end.get();
        if range.start < end + GAP_BYTES / 2 {
            return Ok(());
        }
        let zeros = match (range.end - range.start) as usize {
            bytes if bytes == zeros.len() => zeros,
            bytes => {
                let mut short = new_buffer(bytes);
                short.as_bytes_mut().fill(0);
                Rc::new(short)
            }
        };
        assert!(range.start >= end, "zeros never touch what the log writes");
        *self.in_flight.borrow_mut() = Some(range.clone());
        let written = runtime.write(&file, zeros, range.start - segment.base).await;
        *self.in_flight.borrow_mut() = None;
        self.waiters.wake();
        written.map_err(|error| disk_error(operation(), error))?;
        // This converts the extents of the chunk at once, not with the next append.
        if let Err(error) = runtime.sync(&file).await {
            let error = disk_error(operation(), error);
            *self.failure.borrow_mut() = Some(error.clone());
            return Err(error);
        }
        self.zeroed_to.set(range.end);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::disk::zero_fill_policy::{SHORT_DURABLE_BYTES, SHORT_WRITE_BYTES};
    use ringmq_core::SegmentFile;
    use std::path::PathBuf;

    #[test]
    fn zeros_run_ahead_only_of_short_writes() {
        let file = SegmentFile { base: 0, bytes: 8 << 20 };
        let segments = ShardSegments::new(PathBuf::new(), &[file], Vec::new(), 1);
        let filler = ZeroFiller::new(2 << 20, 2 << 20);
        assert_eq!(filler.next_range(&segments), None, "nothing was written");
        filler.announce_write(0, 1 << 20, false);
        assert_eq!(filler.next_range(&segments), None, "a sync finds written blocks no faster");
        filler.announce_write(0, SHORT_DURABLE_BYTES + 4096, true);
        assert_eq!(
            filler.next_range(&segments),
            None,
            "zeros would double the bytes of bulk writes"
        );
        filler.announce_write(1 << 20, 4096, true);
        let first = (1 << 20) + 4096 + GAP_BYTES;
        assert_eq!(filler.next_range(&segments), Some(first..first + CHUNK_BYTES));
        filler.announce_write((1 << 20) + 4096, 2 << 20, false);
        assert_eq!(
            filler.next_range(&segments),
            None,
            "the log came further than zeros were wanted"
        );
        // The long writes so far may count as bulk, which has its own test.
        filler.policy.replace(ZeroFillPolicy::new());
        filler.announce_write((3 << 20) + 4096, SHORT_WRITE_BYTES, false);
        assert!(filler.next_range(&segments).is_some());
    }

    #[test]
    fn a_start_gets_only_its_share_of_zeros() {
        let file = SegmentFile { base: 0, bytes: 8 << 20 };
        let segments = ShardSegments::new(PathBuf::new(), &[file], Vec::new(), 1);
        let filler = ZeroFiller::new(2 << 20, CHUNK_BYTES);
        for position in (0..START_WRITES_BYTES).step_by(4096) {
            assert_eq!(filler.next_range(&segments), None, "at {position}");
            filler.announce_write(position, 4096, true);
        }
        assert!(filler.next_range(&segments).is_some());
    }
}
