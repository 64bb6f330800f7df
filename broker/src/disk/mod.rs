//! The log of one shard on its device.
//!
//! Invariants:
//! - a durable write uses O_DSYNC. A plain one is durable only after a sync of its file;
//! - work that blocks is done by another thread ([`blocking_pool`]), and only on files that nothing uses;
//! - a failed operation is reported and never tried again, unless it lacked a descriptor ([`open_files`]);
//! - a write that a restart would not find is not reported as done;
//! - the runtime owns the buffers until the operation ends.

pub(crate) mod blocking_pool;
pub(crate) mod file_check;
pub(crate) mod free_space;
mod index;
pub(crate) mod io_priority;
mod lengths;
mod markers;
pub(crate) mod memory;
pub(crate) mod names;
pub(crate) mod open_files;
mod read_queue;
pub(crate) mod recovery;
pub(crate) mod removal;
pub(crate) mod segment;
mod staging;
pub(crate) mod truncated;
pub(crate) mod zero_fill;
mod zero_fill_policy;

use blocking_pool::FileJob;
use file_check::ShardDirMonitor;
use index::IndexFileCache;
use memory::{block_from, io_buffer, new_buffer, total_bytes};
use names::{SPARES_MAX, disk_error};
use open_files::ShardFileLimits;
use read_queue::ReadQueue;
use ringmq_core::{DiskError, DiskReadOwner, LogBlock, SegmentFile};
use segment::{SegmentUseGuard, ShardSegments};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Deref;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::{Duration, Instant};
use zero_fill::ZeroFiller;

use crate::signal::TaskWaiters;
use crate::sys::runtime::IoRuntime;

/// One read of the log counts as this many reads of an index, which are pages of 4 KiB and come in
/// large numbers.
const READ_WEIGHT: usize = 8;

/// I/O limits and sizes for one shard's files.
#[derive(Debug, Clone, Copy)]
pub(crate) struct DiskLimits {
    pub(crate) zero_ahead_bytes: u64,
    /// Limits `zero_ahead_bytes` until the shard gets messages.
    pub(crate) zero_ahead_at_start_bytes: u64,
    pub(crate) open_files: ShardFileLimits,
    /// Maximum number of log reads in flight.
    pub(crate) reads_in_flight_max: usize,
    /// Maximum number of log writes in flight.
    pub(crate) writes_in_flight_max: usize,
    /// Length of new segments. Segments of another length are not kept when they are retired.
    pub(crate) segment_bytes: u64,
}

/// Performs the file I/O of one shard: its segments, indexes and staging ring.
#[derive(Debug)]
pub(crate) struct ShardDisk {
    segments: ShardSegments,
    dir_monitor: ShardDirMonitor,
    indexes: IndexFileCache,
    zero_fill: ZeroFiller,
    staging_ring: RefCell<Option<staging::StagingRing>>,
    limits: DiskLimits,
    runtime: IoRuntime,
    read_queue: ReadQueue,
    /// Segments being retired, in order.
    retiring: RefCell<VecDeque<u64>>,
    retire_waiters: TaskWaiters,
    /// Retired segments that are about to become spares.
    pending_spares: Cell<usize>,
}

impl ShardDisk {
    pub(crate) fn new(
        dir: PathBuf,
        files: &[SegmentFile],
        spares: Vec<SegmentFile>,
        limits: DiskLimits,
        runtime: &IoRuntime,
    ) -> Rc<ShardDisk> {
        // With threads of its own, a disk that hangs delays no other.
        let runtime =
            runtime.with_own_thread_pool(limits.reads_in_flight_max + limits.writes_in_flight_max);
        Rc::new(ShardDisk {
            indexes: IndexFileCache::new(dir.clone(), runtime.clone(), limits.open_files.indexes),
            dir_monitor: ShardDirMonitor::new(dir.clone()),
            segments: ShardSegments::new(dir, files, spares, limits.open_files.segments),
            zero_fill: ZeroFiller::new(limits.zero_ahead_bytes, limits.zero_ahead_at_start_bytes),
            staging_ring: RefCell::default(),
            limits,
            runtime,
            read_queue: ReadQueue::new(limits.reads_in_flight_max * READ_WEIGHT),
            retiring: RefCell::default(),
            retire_waiters: TaskWaiters::default(),
            pending_spares: Cell::new(0),
        })
    }

    /// Opens the segments in which the log continues, while the process has descriptors. This blocks.
    pub(crate) fn open_last_segments(&self) {
        self.segments.open_last();
    }

    /// Announces a write, so that zero-filling avoids its range. Must be called in the order of the
    /// log, before anything is awaited.
    pub(crate) fn exclude_from_zero_fill(&self, position: u64, bytes: usize, durable: bool) {
        self.zero_fill.announce_write(position, bytes as u64, durable);
    }

    /// Writes whole blocks that were announced before.
    pub(crate) async fn write(
        &self,
        position: u64,
        blocks: &[impl Deref<Target = LogBlock>],
        durable: bool,
    ) -> Result<(), DiskError> {
        let bytes = total_bytes(blocks) as u64;
        self.segments.note_write(position, bytes, durable);
        let is_timed =
            durable && self.segments.containing(position).is_some_and(|it| !it.is_recycled);
        let started = is_timed.then(Instant::now);
        self.zero_fill.wait_for_overlapping_zeros(position, bytes).await;
        self.write_blocks(position, blocks, durable).await?;
        if let Some(started) = started {
            self.zero_fill.time_write(position, bytes, started);
        }
        Ok(())
    }

    /// Writes a whole block over a corrupt range, durably.
    pub(crate) async fn repair(&self, position: u64, block: &LogBlock) -> Result<(), DiskError> {
        self.write_blocks(position, &[block], true).await
    }

    async fn write_blocks(
        &self,
        position: u64,
        blocks: &[impl Deref<Target = LogBlock>],
        durable: bool,
    ) -> Result<(), DiskError> {
        let bytes = total_bytes(blocks);
        let operation = || format!("write {bytes} bytes at position {position}");
        let Some(segment) = self.segments.containing(position) else {
            return Err(disk_error(operation(), "no segment has the position"));
        };
        assert!(position + bytes as u64 <= segment.end(), "a write lies in one segment");
        let file = segment.file(&self.runtime, durable).await?;
        let at = position - segment.base;
        let written = match blocks {
            [block] => self.runtime.write(&file, io_buffer(block), at).await,
            _ => {
                let buffers = blocks.iter().map(|block| io_buffer(block)).collect();
                self.runtime.write_vectored(&file, buffers, at).await
            }
        };
        match written {
            Ok(written) if written == bytes => segment.check_file_still_at_path(&file),
            Ok(written) => Err(disk_error(operation(), format!("only {written} were written"))),
            Err(error) => Err(disk_error(operation(), error)),
        }
    }

    /// Makes everything durable that was written in the range.
    pub(crate) async fn sync(&self, from: u64, to: u64) -> Result<(), DiskError> {
        for segment in self.segments.overlapping(from, to) {
            let file = segment.file(&self.runtime, false).await?;
            let synced = self.runtime.sync(&file).await;
            synced.map_err(|error| disk_error(format!("sync positions {from} to {to}"), error))?;
        }
        self.segments.note_sync(to);
        // promise: ack-is-durable. The kernel may have reported a failure to a sync concurrent with
        // this
        // one.
        self.zero_fill.failure().map_or(Ok(()), Err)
    }

    /// Whether the next segment needs no new space, because a retired one can be used again.
    pub(crate) fn has_spare_segment(&self) -> bool {
        self.segments.spare_count() > 0
    }

    /// Creates a segment, ready for writing. Returns whether a retired one was recycled.
    pub(crate) async fn create_segment(&self, base: u64, bytes: u64) -> Result<bool, DiskError> {
        let is_first = self.segments.is_empty();
        let is_recycled = self.segments.create(&self.runtime, base, bytes).await?;
        self.dir_monitor.check_present()?;
        if is_first {
            let dir = self.dir();
            self.runtime.blocking(move || markers::write_log_start_marker(&dir)).await;
        }
        self.zero_fill.wake();
        Ok(is_recycled)
    }

    /// Runs a read of the log or of an index once the limit on reads in flight allows it. `None`:
    /// see [`ShardDisk::reject_overdue_reads`].
    pub(crate) async fn queue_read<T>(
        &self,
        owner: DiskReadOwner,
        is_index: bool,
        read: impl Future<Output = T>,
    ) -> Option<T> {
        let ShardFileLimits { segments, indexes } = self.limits.open_files;
        let (usual, open_max) = if is_index { (1, indexes) } else { (READ_WEIGHT, segments) };
        // Each read may need a file of its own, so only about `open_max` are in flight.
        let weight = usual.max(self.limits.reads_in_flight_max * READ_WEIGHT / open_max);
        self.read_queue.run(owner, weight, read).await
    }

    /// Rejects the reads that have been queued for longer than `timeout`.
    pub(crate) fn reject_overdue_reads(&self, timeout: Duration) {
        self.read_queue.reject_overdue(Instant::now(), timeout);
    }

    /// Reads a range of one segment.
    pub(crate) async fn read(&self, position: u64, bytes: usize) -> Result<LogBlock, DiskError> {
        let result = self.read_segment(position, bytes).await;
        self.segments.close_surplus_files();
        result
    }

    async fn read_segment(&self, position: u64, bytes: usize) -> Result<LogBlock, DiskError> {
        let operation = || format!("read {bytes} bytes at position {position}");
        let Some(segment) = self.segments.containing(position) else {
            return Err(disk_error(operation(), "no segment has the position"));
        };
        self.segments.close_surplus_files();
        let file = segment.file(&self.runtime, false).await?;
        let read = self.runtime.read(&file, new_buffer(bytes), position - segment.base).await;
        let block = block_from(read.map_err(|error| disk_error(operation(), error))?);
        match block.bytes().len() {
            found if found == bytes => Ok(block),
            found => Err(disk_error(operation(), format!("only {found} exist"))),
        }
    }

    /// Reads from the index of a segment.
    pub(crate) async fn read_index(
        &self,
        base: u64,
        at: u64,
        bytes: usize,
    ) -> Result<LogBlock, DiskError> {
        let block = self.indexes.read(base, at, bytes).await?;
        match block.bytes().len() {
            found if found == bytes => Ok(block),
            found => {
                let operation = format!("read {bytes} bytes at {at} of the index of {base}");
                Err(disk_error(operation, format!("only {found} exist")))
            }
        }
    }

    /// Returns the directory of the shard's files.
    pub(crate) fn dir(&self) -> PathBuf {
        self.segments.dir.clone()
    }

    /// Drops the open file of an index that was replaced.
    pub(crate) fn invalidate_index(&self, base: u64) {
        self.indexes.invalidate(base);
    }

    /// Returns an error if the shard's directory was moved or removed. If its entries changed,
    /// returns a job that checks that each segment still exists.
    pub(crate) fn check_dir(&self, shard: u16) -> Result<Option<FileJob>, DiskError> {
        let has_changed = self.dir_monitor.poll_changed()?;
        let dir = self.dir();
        let segments = self.segments.bases();
        Ok(has_changed.then_some(FileJob::CheckSegmentsExist { shard, dir, segments }))
    }

    /// Removes a segment from the log once nothing uses it, and passes the job for its files to
    /// `submit`. Jobs are submitted in the order of the calls, so that a crash leaves no gap
    /// between segments.
    pub(crate) async fn retire_segment(
        &self,
        shard: u16,
        base: u64,
        has_space: impl Fn() -> bool,
        submit: impl FnOnce(FileJob),
    ) {
        self.retiring.borrow_mut().push_back(base);
        let segment = self.segments.detach(base).await;
        self.indexes.invalidate(base);
        self.retire_waiters.wait_while(|| self.retiring.borrow().front() != Some(&base)).await;
        if let Some(segment) = segment {
            submit(self.retire_job(shard, segment, has_space()));
        }
        self.retiring.borrow_mut().pop_front();
        self.retire_waiters.wake();
    }

    fn retire_job(&self, shard: u16, segment: SegmentFile, has_space: bool) -> FileJob {
        let spares = self.segments.spare_count() + self.pending_spares.get();
        let keep = segment.bytes == self.limits.segment_bytes && spares < SPARES_MAX && has_space;
        if keep {
            self.pending_spares.set(self.pending_spares.get() + 1);
        }
        FileJob::Retire { shard, dir: self.dir(), segment, keep_as_spare: keep }
    }

    /// Records that a retired segment's file was removed, or kept as a spare.
    pub(crate) fn finish_retire(&self, segment: SegmentFile, is_spare: bool, keep_requested: bool) {
        if keep_requested {
            self.pending_spares.set(self.pending_spares.get() - 1);
        }
        if is_spare {
            self.segments.add_spare(segment);
        }
    }

    /// Releases all spare segments. Returns the files to be removed.
    pub(crate) fn drop_spares(&self) -> Vec<PathBuf> {
        self.segments.take_spares(0)
    }

    /// Releases one spare segment, if more than a few were not needed since the last call. Returns
    /// the files to be removed.
    pub(crate) fn release_idle_spare_segment(&self) -> Vec<PathBuf> {
        self.segments.take_idle_spare()
    }

    /// Waits for the operations in flight on the range's segment, and returns the job that punches
    /// the hole.
    pub(crate) async fn prepare_punch(
        &self,
        shard: u16,
        position: u64,
        bytes: u64,
    ) -> Result<FileJob, DiskError> {
        let operation = || format!("punch {bytes} bytes at position {position}");
        let base = match self.segments.containing(position) {
            Some(segment) if position + bytes <= segment.end() => segment.base,
            _ => return Err(disk_error(operation(), "no segment has the range")),
        };
        self.segments.wait_for_current_uses(base).await;
        Ok(FileJob::PunchHole {
            shard,
            dir: self.dir(),
            base,
            at: position - base,
            bytes,
            freed_bytes: 0,
        })
    }

    /// Pins the segment that contains this range, for a transfer.
    pub(crate) fn pin_segment(&self, position: u64, bytes: u64) -> Option<SegmentUseGuard> {
        self.segments.containing(position).filter(|segment| position + bytes <= segment.end())
    }

    /// Closes files that transfers opened, if too many are open.
    pub(crate) fn close_surplus_files(&self) {
        self.segments.close_surplus_files();
    }

    /// Closes all files that are only kept for later reads.
    pub(crate) fn close_idle_files(&self) {
        self.segments.close_idle_above(0);
        self.indexes.close_idle_above(0);
    }

    /// Keeps zeros ahead of the log until [`ShardDisk::stop_zero_fill`].
    pub(crate) async fn run_zero_fill(self: Rc<Self>) {
        self.zero_fill.run(&self.segments, &self.runtime).await;
    }

    /// Ends [`ShardDisk::run_zero_fill`].
    pub(crate) fn stop_zero_fill(&self) {
        self.zero_fill.stop();
    }

    /// Closes the files. No operation may be in progress.
    pub(crate) fn close(&self) {
        self.segments.close();
        self.indexes.close();
    }
}

#[cfg(test)]
mod tests {
    use super::memory::LogBlockAllocator;
    use super::names::{file_name, index_name};
    use super::segment::IDLE_SPARES;
    use super::*;
    use crate::sys::runtime::tests::on_runtime;
    use ringmq_core::Memory;
    use std::sync::mpsc::channel;

    const SEGMENT: u64 = 4 << 20;

    fn on_disk(test: impl AsyncFnOnce(PathBuf, &IoRuntime)) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        on_runtime(async |runtime| test(dir.path().to_owned(), &runtime).await);
    }

    const LIMITS: DiskLimits = DiskLimits {
        zero_ahead_bytes: 0,
        zero_ahead_at_start_bytes: u64::MAX,
        open_files: ShardFileLimits::MAX,
        reads_in_flight_max: 2,
        writes_in_flight_max: 2,
        segment_bytes: SEGMENT,
    };

    fn filled_block(bytes: usize, byte: u8) -> LogBlock {
        let mut block = LogBlockAllocator.allocate(bytes);
        block.bytes_mut().fill(byte);
        block
    }

    #[test]
    fn what_is_written_is_read_over_segments() {
        on_disk(async |path, runtime| {
            let disk = ShardDisk::new(path, &[], Vec::new(), LIMITS, runtime);
            let write = filled_block(4096, 1);
            assert!(disk.write(0, &[&write], true).await.is_err(), "no segment yet");
            for base in [0, SEGMENT] {
                disk.create_segment(base, SEGMENT).await.unwrap();
            }
            for (position, durable) in [(0, true), (SEGMENT - 8192, false), (SEGMENT, true)] {
                let block = filled_block(8192, (position >> 12) as u8 | 1);
                disk.exclude_from_zero_fill(position, 8192, durable);
                disk.write(position, &[&block], durable).await.unwrap();
            }
            disk.sync(0, SEGMENT + 8192).await.unwrap();
            let read = disk.read(SEGMENT - 8192, 8192).await.unwrap();
            assert!(read.bytes().iter().all(|b| *b == ((SEGMENT - 8192) >> 12) as u8 | 1));
            assert!(disk.read(2 * SEGMENT, 4096).await.is_err());
            disk.close();
        });
    }

    #[test]
    fn zeros_run_ahead_and_never_over_the_log() {
        on_disk(async |path, runtime| {
            let limits = DiskLimits { zero_ahead_bytes: 2 << 20, ..LIMITS };
            let disk = ShardDisk::new(path, &[], Vec::new(), limits, runtime);
            disk.create_segment(0, SEGMENT).await.unwrap();
            disk.create_segment(SEGMENT, SEGMENT).await.unwrap();
            let zero_fill = runtime.spawn_joinable(Rc::clone(&disk).run_zero_fill());
            let mut position = 0;
            let mut step = 4096;
            while position + step < 2 * SEGMENT {
                let remaining = SEGMENT - position % SEGMENT;
                let bytes = step.min(remaining) as usize;
                let block = filled_block(bytes, 0xAB);
                disk.exclude_from_zero_fill(position, bytes, true);
                disk.write(position, &[&block], true).await.unwrap();
                position += bytes as u64;
                step = if step > 200_000 { 4096 } else { step + 28_672 };
            }
            disk.stop_zero_fill();
            zero_fill.await;
            let mut at = 0;
            while at < position {
                let bytes = (position - at).min(1 << 20) as usize;
                let read = disk.read(at, bytes).await.unwrap();
                assert!(read.bytes().iter().all(|b| *b == 0xAB), "at {at}");
                at += bytes as u64;
            }
            disk.close();
        });
    }

    #[test]
    fn a_write_that_no_restart_would_find_has_failed() {
        on_disk(async |path, runtime| {
            let disk = ShardDisk::new(path.clone(), &[], Vec::new(), LIMITS, runtime);
            disk.create_segment(0, SEGMENT).await.unwrap();
            let block = filled_block(4096, 1);
            let write = async |position| {
                // Sleep until the last file check has expired.
                runtime.sleep(2 * file_check::CHECK_INTERVAL).await;
                disk.write(position, &[&block], position == 0).await
            };
            write(0).await.unwrap();
            let file = path.join(file_name(0));
            let moved = path.join("moved");
            std::fs::rename(&file, &moved).unwrap();
            let error = write(4096).await.unwrap_err();
            assert!(error.operation.contains(&file_name(0)), "{error}");
            std::fs::copy(&moved, &file).unwrap();
            assert!(write(8192).await.is_err(), "it is another file");
            std::fs::rename(&moved, &file).unwrap();
            write(8192).await.unwrap();
            disk.close();
        });
    }

    /// Runs a job as the blocking pool would.
    fn run_job(disk: &ShardDisk, job: FileJob) {
        let (jobs, receiver) = channel();
        [job, FileJob::Stop].into_iter().for_each(|job| jobs.send(job).unwrap());
        blocking_pool::run(&receiver, &removal::RemovalQueue::new().0, |_, done| {
            if let blocking_pool::FileJobResult::Retired { segment, is_spare, keep_requested } =
                done
            {
                disk.finish_retire(segment, is_spare, keep_requested);
            }
        });
    }

    fn file_names(path: &std::path::Path) -> Vec<String> {
        let name = |e: std::io::Result<std::fs::DirEntry>| e.unwrap().file_name();
        let all = std::fs::read_dir(path).unwrap().map(name);
        let mut all: Vec<_> = all.map(|name| name.into_string().unwrap()).collect();
        all.sort();
        all
    }

    #[test]
    fn retired_segments_become_new_ones() {
        on_disk(async |path, runtime| {
            let limits = DiskLimits { zero_ahead_bytes: 1 << 20, ..LIMITS };
            let disk = ShardDisk::new(path.clone(), &[], Vec::new(), limits, runtime);
            for base in 0..4 {
                assert!(!disk.create_segment(base * SEGMENT, SEGMENT).await.unwrap());
                std::fs::write(path.join(index_name(base * SEGMENT)), [0; 4096]).unwrap();
            }
            let block = filled_block(SEGMENT as usize, 9);
            for base in 0..3 {
                disk.exclude_from_zero_fill(base * SEGMENT, SEGMENT as usize, true);
                disk.write(base * SEGMENT, &[&block], true).await.unwrap();
                disk.read_index(base * SEGMENT, 0, 4096).await.unwrap();
                disk.retire_segment(0, base * SEGMENT, || true, |job| run_job(&disk, job)).await;
                assert!(disk.read(base * SEGMENT, 4096).await.is_err());
                assert!(disk.read_index(base * SEGMENT, 0, 4096).await.is_err());
            }
            disk.retire_segment(0, 0, || true, |job| panic!("it is gone: {job:?}")).await;
            // The log may soon need all spares. If it does not, all but a few are released.
            assert!(disk.release_idle_spare_segment().is_empty(), "they have just come");
            assert_eq!(disk.segments.spare_count(), 3);
            disk.release_idle_spare_segment()
                .iter()
                .for_each(|path| removal::remove_if_exists(path).unwrap());
            assert_eq!(disk.segments.spare_count(), IDLE_SPARES);
            assert!(disk.release_idle_spare_segment().is_empty());
            assert_eq!(file_names(&path).iter().filter(|name| name.contains("spare")).count(), 4);
            let left = [3, 4].map(|base| file_name(base * SEGMENT));
            assert!(disk.create_segment(4 * SEGMENT, SEGMENT).await.unwrap(), "recycled");
            assert!(left.iter().all(|name| file_names(&path).contains(name)));
            assert!(file_names(&path).contains(&"spare-0.index".to_owned()));
            // No zeros are written ahead over a recycled segment, so its old content is still
            // there.
            let zero_fill = runtime.spawn_joinable(Rc::clone(&disk).run_zero_fill());
            let first = filled_block(4096, 1);
            disk.exclude_from_zero_fill(4 * SEGMENT, 4096, true);
            disk.write(4 * SEGMENT, &[&first], true).await.unwrap();
            disk.stop_zero_fill();
            zero_fill.await;
            let read = disk.read(4 * SEGMENT, SEGMENT as usize).await.unwrap();
            assert!(read.bytes()[..4096] == *first.bytes());
            assert!(read.bytes()[4096..].iter().all(|b| *b == 9));
            assert!(!disk.create_segment(5 * SEGMENT, 2 * SEGMENT).await.unwrap(), "longer");
            assert_eq!(disk.segments.spare_count(), 1);
            disk.drop_spares().iter().for_each(|path| removal::remove_if_exists(path).unwrap());
            assert!(!file_names(&path).iter().any(|name| name.contains("spare")));
            disk.close();
        });
    }

    #[test]
    fn a_segment_in_use_is_not_retired_and_one_with_new_uses_can_be_punched() {
        on_disk(async |path, runtime| {
            let disk = ShardDisk::new(path, &[], Vec::new(), LIMITS, runtime);
            disk.create_segment(0, SEGMENT).await.unwrap();
            let ended = Rc::new(Cell::new(0));
            let before = disk.pin_segment(4096, 4096).unwrap();
            let punching = Rc::clone(&disk);
            let counting = Rc::clone(&ended);
            let punch = runtime.spawn_joinable(async move {
                let job = punching.prepare_punch(0, 8192, 4096).await.unwrap();
                counting.set(counting.get() + 1);
                job
            });
            let round = || runtime.sleep(std::time::Duration::from_millis(2));
            round().await;
            let after = disk.pin_segment(4096, 4096).unwrap();
            assert_eq!(ended.get(), 0);
            drop(before);
            assert!(matches!(
                punch.await,
                FileJob::PunchHole { base: 0, at: 8192, bytes: 4096, .. }
            ));
            // A later segment is retired only after the one in use, because a crash would otherwise
            // leave a gap.
            disk.create_segment(SEGMENT, SEGMENT).await.unwrap();
            let order: Rc<RefCell<Vec<u64>>> = Rc::default();
            let retires = [0, SEGMENT].map(|base| {
                let disk = Rc::clone(&disk);
                let order = Rc::clone(&order);
                let retired = move |job| match job {
                    FileJob::Retire { segment, keep_as_spare: false, .. } => {
                        order.borrow_mut().push(segment.base);
                    }
                    other => panic!("{other:?}"),
                };
                runtime.spawn_joinable(async move {
                    disk.retire_segment(0, base, || false, retired).await;
                })
            });
            round().await;
            assert!(order.borrow().is_empty(), "a use is left");
            drop(after);
            for retire in retires {
                retire.await;
            }
            assert_eq!(*order.borrow(), [0, SEGMENT]);
            assert!(disk.prepare_punch(0, 8192, 4096).await.is_err());
            disk.close();
        });
    }

    #[test]
    fn a_vanished_directory_is_an_error_of_its_shard() {
        on_disk(async |path, runtime| {
            let dir = path.join("shard");
            std::fs::create_dir(&dir).unwrap();
            let disk = ShardDisk::new(dir.clone(), &[], Vec::new(), LIMITS, runtime);
            disk.create_segment(0, SEGMENT).await.unwrap();
            std::fs::remove_dir_all(&dir).unwrap();
            let error = disk.create_segment(SEGMENT, SEGMENT).await.unwrap_err();
            assert!(error.operation.starts_with("make segment"), "{error}");
            assert!(disk.write(0, &[&filled_block(4096, 1)], true).await.is_err());
        });
    }

    #[test]
    fn segments_that_will_be_written_or_synced_stay_open() {
        on_disk(async |path, runtime| {
            let disk = ShardDisk::new(path, &[], Vec::new(), LIMITS, runtime);
            for base in 0..4 {
                disk.create_segment(base * SEGMENT, SEGMENT).await.unwrap();
            }
            let block = filled_block(4096, 1);
            for (position, durable) in [(0, true), (SEGMENT, false), (2 * SEGMENT, true)] {
                disk.write(position, &[&block], durable).await.unwrap();
            }
            disk.close_idle_files();
            assert_eq!(disk.segments.open_files(), 3);
            disk.sync(SEGMENT, SEGMENT + 4096).await.unwrap();
            disk.close_idle_files();
            assert_eq!(disk.segments.open_files(), 2);
            disk.close();
        });
    }

    #[test]
    fn catching_up_over_many_segments_keeps_few_files_open() {
        on_disk(async |path, runtime| {
            let small = 8192;
            for base in (0..120).map(|number| number * small) {
                std::fs::write(path.join(file_name(base)), [1; 8192]).unwrap();
                std::fs::write(path.join(index_name(base)), [2; 8192]).unwrap();
            }
            let files: Vec<_> =
                (0..120).map(|n| SegmentFile { base: n * small, bytes: small }).collect();
            let disk = ShardDisk::new(path, &files, Vec::new(), LIMITS, runtime);
            for file in &files {
                let log = disk.read(file.base, 4096).await.unwrap();
                let index = disk.read_index(file.base, 4096, 4096).await.unwrap();
                assert_eq!((log.bytes()[0], index.bytes()[4095]), (1, 2));
                disk.pin_segment(file.base, 8).unwrap().transfer_file().file().unwrap();
                disk.close_surplus_files();
            }
            assert_eq!(disk.segments.open_files(), 32);
            assert_eq!(disk.indexes.open_files(), 96);
            assert!(disk.read_index(0, 8192, 4096).await.is_err(), "past the end");
            assert!(disk.read_index(1, 0, 4096).await.is_err(), "no such index");
            // A replaced index is opened again.
            let dir = disk.dir();
            recovery::write_index(&dir, 0, &[3; 4096]).unwrap();
            disk.invalidate_index(0);
            assert_eq!(disk.read_index(0, 0, 4096).await.unwrap().bytes()[0], 3);
            disk.close();
        });
    }
}
