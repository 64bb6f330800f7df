//! Writes zeros ahead of the log's end, so that writes find blocks that were written before.
//!
//! On fresh blocks of a file each write also waits for a kernel thread to convert an extent, and a
//! durable one for the file system's journal: 154–222 µs instead of 121 for 4 KiB (measured). While
//! the log is slow, the zeros cost almost nothing. At the speed of the disk they would double the
//! work, so then this stops.
//!
//! Invariants:
//! - zeros are never written at or below the highest position that a write was announced for;
//! - a write of the log that meets zeros in progress waits for them.

use super::memory::{BlockMemory, new_buffer};
use super::names::failed;
use super::segment::Segments;
use crate::signal::{Signal, Waiters};
use crate::sys::runtime::Runtime;
use glommio::io::DmaBuffer;
use ringmq_core::{DiskError, Memory};
use std::cell::{Cell, RefCell};
use std::ops::Range;
use std::rc::Rc;
use std::time::{Duration, Instant};

/// Zeros written at once. 128 appends of 4 KiB then share one conversion of an extent.
const CHUNK_BYTES: u64 = 512 << 10;
/// A plain write gains from zeros up to this length. Beside a longer one, the conversion is short.
const SHORT_BYTES: u64 = 8 << 10;
/// The same for a durable write, which also waits for the journal.
const SHORT_DURABLE_BYTES: u64 = 32 << 10;
/// Gap between the log's end and the first zeros, so that they rarely meet.
const GAP_BYTES: u64 = 128 << 10;
/// Above this the log runs at the speed of the disk, and zeros are expensive.
const LOG_BYTES_PER_SECOND_MAX: u64 = 48 << 20;
/// The log's speed is measured over at least this time.
const WINDOW: Duration = Duration::from_millis(50);

/// The zeros of one shard's log.
#[derive(Debug)]
pub(crate) struct Ahead {
    /// How far ahead zeros are written; 0 switches this off.
    bytes: u64,
    /// End of the highest write that has begun.
    end: Cell<u64>,
    /// End of the highest write that gains from zeros. `None` before the first.
    gaining_end: Cell<Option<u64>>,
    zeroed: Cell<u64>,
    under_way: RefCell<Option<Range<u64>>>,
    waiting: Waiters,
    signal: Signal,
    stopped: Cell<bool>,
    /// A sync failed here. The kernel reports each failure only once per descriptor: the log's own
    /// sync of the same file would succeed, although its data may be lost.
    failure: RefCell<Option<DiskError>>,
}

impl Ahead {
    pub(crate) fn new(bytes: u64) -> Ahead {
        Ahead {
            bytes,
            end: Cell::new(0),
            gaining_end: Cell::new(None),
            zeroed: Cell::new(0),
            under_way: RefCell::new(None),
            waiting: Waiters::default(),
            signal: Signal::default(),
            stopped: Cell::new(bytes == 0),
            failure: RefCell::new(None),
        }
    }

    /// The log is about to write there. Must be called before anything is awaited.
    pub(crate) fn log_writes(&self, position: u64, bytes: u64, durable: bool) {
        let end = (position + bytes).max(self.end.get());
        self.end.set(end);
        if bytes <= SHORT_BYTES || durable && bytes <= SHORT_DURABLE_BYTES {
            self.gaining_end.set(Some(end));
            if !self.stopped.get() && self.zeroed.get() < end + self.bytes {
                self.signal.set();
            }
        }
    }

    /// Waits for zeros in progress in this range.
    pub(crate) async fn clear(&self, position: u64, bytes: u64) {
        let meets = || {
            let under_way = self.under_way.borrow();
            under_way.as_ref().is_some_and(|z| z.start < position + bytes && position < z.end)
        };
        if meets() {
            self.waiting.wait_while(meets).await;
        }
    }

    /// If a sync failed here, returns why no sync of these files can be trusted any more.
    pub(crate) fn failure(&self) -> Option<DiskError> {
        self.failure.borrow().clone()
    }

    /// Checks again: a segment was made, or the log is being closed.
    pub(crate) fn look_again(&self) {
        self.signal.set();
    }

    /// Ends [`Ahead::run`].
    pub(crate) fn stop(&self) {
        self.stopped.set(true);
        self.signal.set();
    }

    /// Returns the next range to be zeroed, if there is one within a segment.
    fn next(&self, segments: &Segments) -> Option<Range<u64>> {
        let target = self.gaining_end.get()? + self.bytes;
        let end = self.end.get();
        let zeroed = self.zeroed.get();
        // The log has overtaken the zeros. They continue a little ahead of it.
        let start = if zeroed < end + GAP_BYTES / 2 { end + GAP_BYTES } else { zeroed };
        let start = start.next_multiple_of(4096);
        let segment = segments.at(start)?;
        if segment.is_recycled {
            // Blocks of a retired segment were written before.
            self.zeroed.set(segment.end());
            drop(segment);
            return self.next(segments);
        }
        let stop = (start + CHUNK_BYTES).min(segment.end());
        (start + CHUNK_BYTES <= target).then_some(start..stop)
    }

    /// Keeps the zeros ahead of the log until it is stopped.
    pub(crate) async fn run(&self, segments: &Segments, runtime: &Runtime) {
        let mut zeros: Option<Rc<DmaBuffer>> = None;
        let mut watched = (Instant::now(), 0);
        while !self.stopped.get() {
            let Some(range) = self.next(segments) else {
                zeros = None;
                self.signal.wait().await;
                // The zeros last until the log's speed is known: a burst gets the whole disk.
                watched = (Instant::now(), self.end.get());
                runtime.sleep(WINDOW).await;
                continue;
            };
            let (since, end) = (watched.0.elapsed(), self.end.get());
            if since >= WINDOW {
                let speed =
                    (end - watched.1).saturating_mul(1000) / since.as_millis().max(1) as u64;
                watched = (Instant::now(), end);
                if speed > LOG_BYTES_PER_SECOND_MAX {
                    runtime.sleep(WINDOW).await;
                    continue;
                }
            }
            let buffer = zeros.get_or_insert_with(|| {
                let mut block = BlockMemory.allocate(CHUNK_BYTES as usize);
                ringmq_core::Block::bytes_mut(&mut block).fill(0);
                block.shared()
            });
            if let Err(error) = self.zero(segments, runtime, Rc::clone(buffer), range).await {
                // A failed write of zeros only makes later writes slower. A failed sync makes the
                // log's next one fail too.
                tracing::warn!("zeros are no longer written ahead of the log: {error}");
                self.stopped.set(true);
            }
        }
    }

    async fn zero(
        &self,
        segments: &Segments,
        runtime: &Runtime,
        zeros: Rc<DmaBuffer>,
        range: Range<u64>,
    ) -> Result<(), DiskError> {
        let operation = || format!("write zeros at {}", range.start);
        let Some(segment) = segments.at(range.start) else { return Ok(()) };
        let file = segment.file(runtime, false).await?;
        // Opening the file took time, and the log may have reached this place.
        let end = self.end.get();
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
        *self.under_way.borrow_mut() = Some(range.clone());
        let written = runtime.write(&file, zeros, range.start - segment.base).await;
        *self.under_way.borrow_mut() = None;
        self.waiting.wake();
        written.map_err(|error| failed(operation(), error))?;
        // This converts the extents of the chunk at once, not with the next append.
        if let Err(error) = runtime.sync(&file).await {
            let error = failed(operation(), error);
            *self.failure.borrow_mut() = Some(error.clone());
            return Err(error);
        }
        self.zeroed.set(range.end);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_core::SegmentFile;
    use std::path::PathBuf;

    #[test]
    fn zeros_run_ahead_of_short_writes_alone() {
        let file = SegmentFile { base: 0, bytes: 8 << 20 };
        let segments = Segments::new(PathBuf::new(), &[file], Vec::new());
        let ahead = Ahead::new(2 << 20);
        assert_eq!(ahead.next(&segments), None, "nothing was written");
        ahead.log_writes(0, 1 << 20, false);
        assert_eq!(ahead.next(&segments), None, "a sync finds written blocks no faster");
        ahead.log_writes(0, SHORT_DURABLE_BYTES + 4096, true);
        assert_eq!(ahead.next(&segments), None, "zeros would double the bytes of bulk writes");
        ahead.log_writes(1 << 20, 4096, true);
        let first = (1 << 20) + 4096 + GAP_BYTES;
        assert_eq!(ahead.next(&segments), Some(first..first + CHUNK_BYTES));
        ahead.log_writes((1 << 20) + 4096, 2 << 20, false);
        assert_eq!(ahead.next(&segments), None, "the log came further than zeros were wanted");
        ahead.log_writes((3 << 20) + 4096, SHORT_BYTES, false);
        assert!(ahead.next(&segments).is_some());
    }
}
