//! The log of one shard on its device.
//!
//! Invariants:
//! - a durable write uses O_DSYNC. A plain one is durable only after a sync of its file;
//! - work that blocks is done by another thread ([`beside`]), and only on files that nothing uses;
//! - a failed operation is reported and never tried again;
//! - a write that a restart would not find is not reported as done;
//! - the runtime owns the buffers until the operation ends.

pub(crate) mod ahead;
pub(crate) mod beside;
pub(crate) mod file_check;
mod index;
mod lengths;
mod markers;
pub(crate) mod memory;
pub(crate) mod names;
pub(crate) mod precedence;
pub(crate) mod recovery;
pub(crate) mod removal;
pub(crate) mod room;
pub(crate) mod segment;
mod staging;
pub(crate) mod truncated;

use ahead::Ahead;
use beside::Job;
use file_check::Folder;
use index::Indexes;
use memory::{LogBlock, new_buffer, total_bytes};
use names::{SPARES_MAX, failed};
use ringmq_core::{Block, DiskError, SegmentFile};
use segment::{InUse, Segments};
use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::ops::Deref;
use std::path::PathBuf;
use std::rc::Rc;

use crate::signal::Waiters;
use crate::sys::runtime::Runtime;

/// One read of the log counts as this many reads of an index, which are pages of 4 KiB and come in
/// large numbers.
const READ_WEIGHT: usize = 8;

/// Most files that a shard has open: each segment up to three times (to write, to read, to send
/// from), indexes, and the files that are being made or removed.
pub(crate) const FILES_OPEN_MAX: usize = 3 * segment::OPEN_MAX + index::OPEN_MAX + 32;

/// Settings of a disk.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Limits {
    pub(crate) zero_ahead_bytes: u64,
    /// Most reads of the log in progress.
    pub(crate) reads_max: usize,
    /// Most writes of the log in progress.
    pub(crate) writes_max: usize,
    /// Length of new segments. Segments of another length are not kept when they are retired.
    pub(crate) segment_bytes: u64,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct Disk {
    segments: Segments,
    place: Folder,
    indexes: Indexes,
    ahead: Ahead,
    ring: RefCell<Option<staging::StagingRing>>,
    limits: Limits,
    runtime: Runtime,
    /// Weights of the reads in progress.
    reads: Cell<usize>,
    readers: Waiters,
    /// Segments being retired, in order.
    retiring: RefCell<VecDeque<u64>>,
    retirers: Waiters,
    /// Retired segments that are about to become spares.
    becoming_spares: Cell<usize>,
}

impl Disk {
    pub(crate) fn new(
        folder: PathBuf,
        files: &[SegmentFile],
        spares: Vec<SegmentFile>,
        limits: Limits,
        runtime: &Runtime,
    ) -> Rc<Disk> {
        // With threads of its own, a disk that hangs delays no other.
        let runtime = runtime.with_threads(limits.reads_max + limits.writes_max);
        Rc::new(Disk {
            indexes: Indexes::new(folder.clone(), runtime.clone()),
            place: Folder::new(folder.clone()),
            segments: Segments::new(folder, files, spares),
            ahead: Ahead::new(limits.zero_ahead_bytes),
            ring: RefCell::default(),
            limits,
            runtime,
            reads: Cell::new(0),
            readers: Waiters::default(),
            retiring: RefCell::default(),
            retirers: Waiters::default(),
            becoming_spares: Cell::new(0),
        })
    }

    /// Announces a write. Must be called in the order of the log, before anything is awaited.
    pub(crate) fn announce(&self, position: u64, bytes: usize, durable: bool) {
        self.ahead.log_writes(position, bytes as u64, durable);
    }

    /// Writes whole blocks that were announced before.
    pub(crate) async fn write(
        &self,
        position: u64,
        blocks: &[impl Deref<Target = LogBlock>],
        durable: bool,
    ) -> Result<(), DiskError> {
        self.ahead.clear(position, total_bytes(blocks) as u64).await;
        self.put(position, blocks, durable).await
    }

    /// Writes a whole block over a damaged range, durably.
    pub(crate) async fn mend(&self, position: u64, block: &LogBlock) -> Result<(), DiskError> {
        self.put(position, &[block], true).await
    }

    async fn put(
        &self,
        position: u64,
        blocks: &[impl Deref<Target = LogBlock>],
        durable: bool,
    ) -> Result<(), DiskError> {
        let bytes = total_bytes(blocks);
        let operation = || format!("write {bytes} bytes at position {position}");
        let Some(segment) = self.segments.at(position) else {
            return Err(failed(operation(), "no segment has the position"));
        };
        assert!(position + bytes as u64 <= segment.end(), "a write lies in one segment");
        let file = segment.file(&self.runtime, durable).await?;
        let at = position - segment.base;
        let written = match blocks {
            [block] => self.runtime.write(&file, block.shared(), at).await,
            _ => {
                let buffers = blocks.iter().map(|block| block.shared()).collect();
                self.runtime.write_vectored(&file, buffers, at).await
            }
        };
        match written {
            Ok(written) if written == bytes => segment.has_its_name(&file),
            Ok(written) => Err(failed(operation(), format!("only {written} were written"))),
            Err(error) => Err(failed(operation(), error)),
        }
    }

    /// Makes everything durable that was written in the range.
    pub(crate) async fn sync(&self, from: u64, to: u64) -> Result<(), DiskError> {
        for segment in self.segments.within(from, to) {
            let file = segment.file(&self.runtime, false).await?;
            let synced = self.runtime.sync(&file).await;
            synced.map_err(|error| failed(format!("sync positions {from} to {to}"), error))?;
        }
        // promise: ack-is-durable. The kernel may have reported a failure to a sync beside this
        // one.
        self.ahead.failure().map_or(Ok(()), Err)
    }

    /// Whether the next segment needs no new space, because a retired one can be used again.
    pub(crate) fn has_spare(&self) -> bool {
        self.segments.spares() > 0
    }

    /// Makes a segment ready to be written. Returns whether a retired one was used again.
    pub(crate) async fn make_segment(&self, base: u64, bytes: u64) -> Result<bool, DiskError> {
        let is_first = self.segments.is_empty();
        let is_recycled = self.segments.make(&self.runtime, base, bytes).await?;
        self.place.is_there()?;
        if is_first {
            let folder = self.folder();
            self.runtime.blocking(move || markers::mark_start(&folder)).await;
        }
        self.ahead.look_again();
        Ok(is_recycled)
    }

    /// Reads a range of one segment.
    pub(crate) async fn read(&self, position: u64, bytes: usize) -> Result<LogBlock, DiskError> {
        let result = self.bounded(READ_WEIGHT, self.read_now(position, bytes)).await;
        self.segments.close_surplus();
        result
    }

    /// Waits while as many reads are in progress as are allowed.
    async fn bounded<T>(&self, weight: usize, read: impl Future<Output = T>) -> T {
        let most = self.limits.reads_max * READ_WEIGHT;
        self.readers.wait_while(|| self.reads.get() + weight > most).await;
        self.reads.set(self.reads.get() + weight);
        let result = read.await;
        self.reads.set(self.reads.get() - weight);
        self.readers.wake();
        result
    }

    async fn read_now(&self, position: u64, bytes: usize) -> Result<LogBlock, DiskError> {
        let operation = || format!("read {bytes} bytes at position {position}");
        let Some(segment) = self.segments.at(position) else {
            return Err(failed(operation(), "no segment has the position"));
        };
        let file = segment.file(&self.runtime, false).await?;
        let read = self.runtime.read(&file, new_buffer(bytes), position - segment.base).await;
        let block = LogBlock::from(read.map_err(|error| failed(operation(), error))?);
        match block.bytes().len() {
            found if found == bytes => Ok(block),
            found => Err(failed(operation(), format!("only {found} exist"))),
        }
    }

    /// Reads from the index of a segment.
    pub(crate) async fn read_index(
        &self,
        base: u64,
        at: u64,
        bytes: usize,
    ) -> Result<LogBlock, DiskError> {
        let block = self.bounded(1, self.indexes.read(base, at, bytes)).await?;
        match block.bytes().len() {
            found if found == bytes => Ok(block),
            found => {
                let operation = format!("read {bytes} bytes at {at} of the index of {base}");
                Err(failed(operation, format!("only {found} exist")))
            }
        }
    }

    /// Returns the folder of the shard's files.
    pub(crate) fn folder(&self) -> PathBuf {
        self.segments.folder.clone()
    }

    /// The index of a segment was replaced.
    pub(crate) fn index_was_written(&self, base: u64) {
        self.indexes.forget(base);
    }

    /// Returns an error if the shard's folder is not in its place. If names in the folder changed,
    /// returns the job for `shard` that checks each segment.
    pub(crate) fn look(&self, shard: u16) -> Result<Option<Job>, DiskError> {
        let has_changed = self.place.look()?;
        let (folder, segments) = (self.folder(), self.segments.bases());
        Ok(has_changed.then_some(Job::Look { shard, folder, segments }))
    }

    /// Takes out a segment when nothing uses it any more, and passes the remaining job for `shard`
    /// to `left`. Jobs come in the order of the calls, so that a crash leaves no gap between
    /// segments.
    pub(crate) async fn retire(
        &self,
        shard: u16,
        base: u64,
        has_room: impl Fn() -> bool,
        left: impl FnOnce(Job),
    ) {
        self.retiring.borrow_mut().push_back(base);
        let segment = self.segments.take_out(base).await;
        self.indexes.forget(base);
        self.retirers.wait_while(|| self.retiring.borrow().front() != Some(&base)).await;
        if let Some(segment) = segment {
            left(self.retirement(shard, segment, has_room()));
        }
        self.retiring.borrow_mut().pop_front();
        self.retirers.wake();
    }

    fn retirement(&self, shard: u16, segment: SegmentFile, has_room: bool) -> Job {
        let spares = self.segments.spares() + self.becoming_spares.get();
        let keep = segment.bytes == self.limits.segment_bytes && spares < SPARES_MAX && has_room;
        if keep {
            self.becoming_spares.set(self.becoming_spares.get() + 1);
        }
        Job::Retire { shard, folder: self.folder(), segment, keep }
    }

    /// The file of a segment was removed, or is kept to be used again.
    pub(crate) fn retired(&self, segment: SegmentFile, is_spare: bool, was_to_keep: bool) {
        if was_to_keep {
            self.becoming_spares.set(self.becoming_spares.get() - 1);
        }
        if is_spare {
            self.segments.add_spare(segment);
        }
    }

    /// Gives up the retired segments that are kept. Returns the files to be removed.
    pub(crate) fn drop_spares(&self) -> Vec<PathBuf> {
        self.segments.take_spares(0)
    }

    /// Gives up one of the retired segments that are kept, if more than a few were not needed since
    /// the last call. Returns the files to be removed.
    pub(crate) fn drop_idle_spare(&self) -> Vec<PathBuf> {
        self.segments.take_idle_spare()
    }

    /// Waits until the operations in progress on a segment have ended. Returns the remaining job
    /// for `shard`.
    pub(crate) async fn punch(
        &self,
        shard: u16,
        position: u64,
        bytes: u64,
    ) -> Result<Job, DiskError> {
        let operation = || format!("punch {bytes} bytes at position {position}");
        let base = match self.segments.at(position) {
            Some(segment) if position + bytes <= segment.end() => segment.base,
            _ => return Err(failed(operation(), "no segment has the range")),
        };
        self.segments.current_uses_ended(base).await;
        Ok(Job::Punch { shard, folder: self.folder(), base, at: position - base, bytes, done: 0 })
    }

    /// Holds the segment with this range, for a transfer.
    pub(crate) fn hold(&self, position: u64, bytes: u64) -> Option<InUse> {
        self.segments.at(position).filter(|segment| position + bytes <= segment.end())
    }

    /// Closes files that transfers opened, if too many are open.
    pub(crate) fn close_surplus(&self) {
        self.segments.close_surplus();
    }

    /// Keeps zeros ahead of the log until [`Disk::stop`].
    pub(crate) async fn write_ahead(self: Rc<Self>) {
        self.ahead.run(&self.segments, &self.runtime).await;
    }

    /// Ends [`Disk::write_ahead`].
    pub(crate) fn stop(&self) {
        self.ahead.stop();
    }

    /// Closes the files. No operation may be in progress.
    pub(crate) fn close(&self) {
        self.segments.close();
        self.indexes.close();
    }
}

#[cfg(test)]
mod tests {
    use super::memory::BlockMemory;
    use super::names::{file_name, index_name};
    use super::segment::SPARES_AT_REST;
    use super::*;
    use crate::sys::runtime::tests::on_runtime;
    use ringmq_core::Memory;
    use std::sync::mpsc::channel;

    const SEGMENT: u64 = 4 << 20;

    fn on_disk(test: impl AsyncFnOnce(PathBuf, &Runtime)) {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        on_runtime(async |runtime| test(dir.path().to_owned(), &runtime).await);
    }

    const LIMITS: Limits =
        Limits { zero_ahead_bytes: 0, reads_max: 2, writes_max: 2, segment_bytes: SEGMENT };

    fn filled(bytes: usize, with: u8) -> LogBlock {
        let mut block = BlockMemory.allocate(bytes);
        block.bytes_mut().fill(with);
        block
    }

    #[test]
    fn what_is_written_is_read_over_segments() {
        on_disk(async |path, runtime| {
            let disk = Disk::new(path, &[], Vec::new(), LIMITS, runtime);
            let write = filled(4096, 1);
            assert!(disk.write(0, &[&write], true).await.is_err(), "no segment yet");
            for base in [0, SEGMENT] {
                disk.make_segment(base, SEGMENT).await.unwrap();
            }
            for (position, durable) in [(0, true), (SEGMENT - 8192, false), (SEGMENT, true)] {
                let block = filled(8192, (position >> 12) as u8 | 1);
                disk.announce(position, 8192, durable);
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
            let limits = Limits { zero_ahead_bytes: 2 << 20, ..LIMITS };
            let disk = Disk::new(path, &[], Vec::new(), limits, runtime);
            disk.make_segment(0, SEGMENT).await.unwrap();
            disk.make_segment(SEGMENT, SEGMENT).await.unwrap();
            let ahead = runtime.join(Rc::clone(&disk).write_ahead());
            let mut position = 0;
            let mut step = 4096;
            while position + step < 2 * SEGMENT {
                let room = SEGMENT - position % SEGMENT;
                let bytes = step.min(room) as usize;
                let block = filled(bytes, 0xAB);
                disk.announce(position, bytes, true);
                disk.write(position, &[&block], true).await.unwrap();
                position += bytes as u64;
                step = if step > 200_000 { 4096 } else { step + 28_672 };
            }
            disk.stop();
            ahead.await;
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
            let disk = Disk::new(path.clone(), &[], Vec::new(), LIMITS, runtime);
            disk.make_segment(0, SEGMENT).await.unwrap();
            let block = filled(4096, 1);
            let write = async |position| {
                // Longer than the result of a check is valid.
                runtime.sleep(2 * file_check::LOOK_EVERY).await;
                disk.write(position, &[&block], position == 0).await
            };
            write(0).await.unwrap();
            let (file, moved) = (path.join(file_name(0)), path.join("moved"));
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

    /// Does the remaining job, as the thread beside the executors would.
    fn finish(disk: &Disk, job: Job) {
        let (jobs, receiver) = channel();
        [job, Job::End].into_iter().for_each(|job| jobs.send(job).unwrap());
        beside::run(&receiver, &removal::Removals::new().0, |_, done| {
            if let beside::Done::Retired { segment, is_spare, was_to_keep } = done {
                disk.retired(segment, is_spare, was_to_keep);
            }
        });
    }

    fn names(path: &std::path::Path) -> Vec<String> {
        let name = |e: std::io::Result<std::fs::DirEntry>| e.unwrap().file_name();
        let all = std::fs::read_dir(path).unwrap().map(name);
        let mut all: Vec<_> = all.map(|name| name.into_string().unwrap()).collect();
        all.sort();
        all
    }

    #[test]
    fn retired_segments_become_new_ones() {
        on_disk(async |path, runtime| {
            let limits = Limits { zero_ahead_bytes: 1 << 20, ..LIMITS };
            let disk = Disk::new(path.clone(), &[], Vec::new(), limits, runtime);
            for base in 0..4 {
                assert!(!disk.make_segment(base * SEGMENT, SEGMENT).await.unwrap());
                std::fs::write(path.join(index_name(base * SEGMENT)), [0; 4096]).unwrap();
            }
            let block = filled(SEGMENT as usize, 9);
            for base in 0..3 {
                disk.announce(base * SEGMENT, SEGMENT as usize, true);
                disk.write(base * SEGMENT, &[&block], true).await.unwrap();
                disk.read_index(base * SEGMENT, 0, 4096).await.unwrap();
                disk.retire(0, base * SEGMENT, || true, |job| finish(&disk, job)).await;
                assert!(disk.read(base * SEGMENT, 4096).await.is_err());
                assert!(disk.read_index(base * SEGMENT, 0, 4096).await.is_err());
            }
            disk.retire(0, 0, || true, |job| panic!("it is gone: {job:?}")).await;
            // The log may soon need all of them. If it does not, all but a few are given up.
            assert!(disk.drop_idle_spare().is_empty(), "they have just come");
            assert_eq!(disk.segments.spares(), 3);
            disk.drop_idle_spare().iter().for_each(|path| removal::remove(path).unwrap());
            assert_eq!(disk.segments.spares(), SPARES_AT_REST);
            assert!(disk.drop_idle_spare().is_empty());
            assert_eq!(names(&path).iter().filter(|name| name.contains("spare")).count(), 4);
            let left = [3, 4].map(|base| file_name(base * SEGMENT));
            assert!(disk.make_segment(4 * SEGMENT, SEGMENT).await.unwrap(), "recycled");
            assert!(left.iter().all(|name| names(&path).contains(name)));
            assert!(names(&path).contains(&"spare-0.index".to_owned()));
            // No zeros are written ahead over it, so its old content is still there.
            let ahead = runtime.join(Rc::clone(&disk).write_ahead());
            let first = filled(4096, 1);
            disk.announce(4 * SEGMENT, 4096, true);
            disk.write(4 * SEGMENT, &[&first], true).await.unwrap();
            disk.stop();
            ahead.await;
            let read = disk.read(4 * SEGMENT, SEGMENT as usize).await.unwrap();
            assert!(read.bytes()[..4096] == *first.bytes());
            assert!(read.bytes()[4096..].iter().all(|b| *b == 9));
            assert!(!disk.make_segment(5 * SEGMENT, 2 * SEGMENT).await.unwrap(), "longer");
            assert_eq!(disk.segments.spares(), 1);
            disk.drop_spares().iter().for_each(|path| removal::remove(path).unwrap());
            assert!(!names(&path).iter().any(|name| name.contains("spare")));
            disk.close();
        });
    }

    #[test]
    fn a_segment_in_use_is_not_retired_and_one_with_new_uses_can_be_punched() {
        on_disk(async |path, runtime| {
            let disk = Disk::new(path, &[], Vec::new(), LIMITS, runtime);
            disk.make_segment(0, SEGMENT).await.unwrap();
            let ended = Rc::new(Cell::new(0));
            let before = disk.hold(4096, 4096).unwrap();
            let (punching, counting) = (Rc::clone(&disk), Rc::clone(&ended));
            let punch = runtime.join(async move {
                let job = punching.punch(0, 8192, 4096).await.unwrap();
                counting.set(counting.get() + 1);
                job
            });
            let round = || runtime.sleep(std::time::Duration::from_millis(2));
            round().await;
            let after = disk.hold(4096, 4096).unwrap();
            assert_eq!(ended.get(), 0);
            drop(before);
            assert!(matches!(punch.await, Job::Punch { base: 0, at: 8192, bytes: 4096, .. }));
            // A later segment waits for it, because a crash would otherwise leave a gap.
            disk.make_segment(SEGMENT, SEGMENT).await.unwrap();
            let order: Rc<RefCell<Vec<u64>>> = Rc::default();
            let retires = [0, SEGMENT].map(|base| {
                let (disk, order) = (Rc::clone(&disk), Rc::clone(&order));
                let retired = move |job| match job {
                    Job::Retire { segment, keep: false, .. } => {
                        order.borrow_mut().push(segment.base);
                    }
                    other => panic!("{other:?}"),
                };
                runtime.join(async move {
                    disk.retire(0, base, || false, retired).await;
                })
            });
            round().await;
            assert!(order.borrow().is_empty(), "a use is left");
            drop(after);
            for retire in retires {
                retire.await;
            }
            assert_eq!(*order.borrow(), [0, SEGMENT]);
            assert!(disk.punch(0, 8192, 4096).await.is_err());
            disk.close();
        });
    }

    #[test]
    fn a_folder_that_vanished_is_an_error_of_its_shard() {
        on_disk(async |path, runtime| {
            let folder = path.join("shard");
            std::fs::create_dir(&folder).unwrap();
            let disk = Disk::new(folder.clone(), &[], Vec::new(), LIMITS, runtime);
            disk.make_segment(0, SEGMENT).await.unwrap();
            std::fs::remove_dir_all(&folder).unwrap();
            let error = disk.make_segment(SEGMENT, SEGMENT).await.unwrap_err();
            assert!(error.operation.starts_with("make segment"), "{error}");
            assert!(disk.write(0, &[&filled(4096, 1)], true).await.is_err());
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
            let disk = Disk::new(path, &files, Vec::new(), LIMITS, runtime);
            for file in &files {
                let log = disk.read(file.base, 4096).await.unwrap();
                let index = disk.read_index(file.base, 4096, 4096).await.unwrap();
                assert_eq!((log.bytes()[0], index.bytes()[4095]), (1, 2));
                disk.hold(file.base, 8).unwrap().buffered().file().unwrap();
                disk.close_surplus();
            }
            assert_eq!(disk.segments.open_files(), 32);
            assert_eq!(disk.indexes.open_files(), 96);
            assert!(disk.read_index(0, 8192, 4096).await.is_err(), "past the end");
            assert!(disk.read_index(1, 0, 4096).await.is_err(), "no such index");
            // A replaced index is opened again.
            let folder = disk.folder();
            recovery::write_index(&folder, 0, &[3; 4096]).unwrap();
            disk.index_was_written(0);
            assert_eq!(disk.read_index(0, 0, 4096).await.unwrap().bytes()[0], 3);
            disk.close();
        });
    }
}
