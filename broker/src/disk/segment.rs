//! The files of one shard's segments.
//!
//! Expired segments are recycled as new ones, because writes to blocks that were written before are
//! faster, and deleting a file can stall the disk.
//!
//! Invariants:
//! - a file gets its final name only when it has its whole length, durably;
//! - each file is opened up to three times: with O_DIRECT for plain writes and reads; with O_DIRECT
//!   and O_DSYNC for durable writes, several of which may be in progress; and buffered, for
//!   transfers;
//! - at most `open_max` segments of a shard have open files, not counting those in use. Those that
//!   will be written or synced are never closed;
//! - every use of a segment holds a [`SegmentUseGuard`]. A segment is removed or recycled only when nothing
//!   uses it;
//! - each open file has a shared lock. The kernel keeps it until the last write on that descriptor
//!   has ended, even if the process was killed. Recovery waits for it, so that no write of a dead
//!   broker can overwrite its successor's.

use super::file_check::{CHECK_INTERVAL, check_same_file, missing_file_error};
use super::names::{disk_error, file_name, spare_index_paths, spare_segment_name};
use super::open_files::retry_in_shortage;
use crate::signal::TaskWaiters;
use crate::sys::runtime::IoRuntime;
use crate::sys::runtime::file::{DirectFile, OpenMode};
use ringmq_core::{DiskError, SegmentFile};
use rustix::fs::FallocateFlags;
use rustix::io::Errno;
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::fs;
use std::io::{self, Read};
use std::ops::Deref;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::sync::{Arc, OnceLock};
use std::time::Instant;

/// Retired segments that are kept while the log is idle: one to become the next segment, and one
/// for while that is being made.
pub(crate) const IDLE_SPARES: usize = 2;
/// The file of a segment for transfers, opened by the first thread that needs it.
#[derive(Debug)]
pub(crate) struct LazySendfileSource {
    path: PathBuf,
    file: OnceLock<fs::File>,
}

impl LazySendfileSource {
    pub(crate) fn new(path: PathBuf) -> LazySendfileSource {
        LazySendfileSource { path, file: OnceLock::new() }
    }

    /// Returns the file. Opening it blocks, so executors must not call this.
    pub(crate) fn file(&self) -> io::Result<&fs::File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let opened = fs::File::open(&self.path)?;
        Ok(self.file.get_or_init(|| opened))
    }
}

/// One segment of the log, with its lazily opened files and use counts.
#[derive(Debug)]
pub(crate) struct SegmentHandle {
    pub(crate) base: u64,
    pub(crate) bytes: u64,
    /// The file was another segment before, so all of its blocks were written once.
    pub(crate) is_recycled: bool,
    path: PathBuf,
    plain_file: RefCell<Option<Rc<DirectFile>>>,
    durable_write_file: RefCell<Option<Rc<DirectFile>>>,
    transfer_file: RefCell<Arc<LazySendfileSource>>,
    last_use: Cell<u64>,
    is_in_open_list: Cell<bool>,
    /// When the file was last verified to exist at its path.
    checked_at: Cell<Option<Instant>>,
    /// Number of uses that began in this generation, and in the one before: see
    /// [`SegmentHandle::wait_for_current_uses`].
    uses_by_generation: [Cell<usize>; 2],
    generation: Cell<usize>,
    waiters: TaskWaiters,
}

/// Keeps a segment from being retired or closed while it is used.
#[derive(Debug)]
pub(crate) struct SegmentUseGuard {
    segment: Rc<SegmentHandle>,
    generation: usize,
}

impl Deref for SegmentUseGuard {
    type Target = SegmentHandle;

    fn deref(&self) -> &SegmentHandle {
        &self.segment
    }
}

impl Drop for SegmentUseGuard {
    fn drop(&mut self) {
        let uses = &self.segment.uses_by_generation[self.generation];
        uses.set(uses.get() - 1);
        if uses.get() == 0 {
            self.segment.waiters.wake();
        }
    }
}

impl SegmentHandle {
    fn new(dir: &Path, file: SegmentFile, is_recycled: bool) -> Rc<SegmentHandle> {
        let path = dir.join(file_name(file.base));
        Rc::new(SegmentHandle {
            base: file.base,
            bytes: file.bytes,
            is_recycled,
            plain_file: RefCell::new(None),
            durable_write_file: RefCell::new(None),
            transfer_file: RefCell::new(Arc::new(LazySendfileSource::new(path.clone()))),
            path,
            last_use: Cell::new(0),
            is_in_open_list: Cell::new(false),
            checked_at: Cell::new(None),
            uses_by_generation: Default::default(),
            generation: Cell::new(0),
            waiters: TaskWaiters::default(),
        })
    }

    fn acquire(self: &Rc<Self>) -> SegmentUseGuard {
        let generation = self.generation.get();
        self.uses_by_generation[generation].set(self.uses_by_generation[generation].get() + 1);
        SegmentUseGuard { segment: Rc::clone(self), generation }
    }

    fn is_used(&self) -> bool {
        self.uses_by_generation.iter().any(|uses| uses.get() > 0)
    }

    /// Waits until all current uses have ended. Uses that begin meanwhile are not waited for.
    async fn wait_for_current_uses(&self) {
        // Only one task waits at a time: a generation must end before the one after the next
        // begins.
        let other = || self.uses_by_generation[1 - self.generation.get()].get() > 0;
        self.waiters.wait_while(other).await;
        let ending = self.generation.get();
        self.generation.set(1 - ending);
        self.waiters.wait_while(|| self.uses_by_generation[ending].get() > 0).await;
    }

    pub(crate) fn end(&self) -> u64 {
        self.base + self.bytes
    }

    fn file_slot(&self, durable: bool) -> &RefCell<Option<Rc<DirectFile>>> {
        if durable { &self.durable_write_file } else { &self.plain_file }
    }

    /// Returns the file for durable writes, or for everything else.
    pub(crate) async fn file(
        &self,
        runtime: &IoRuntime,
        durable: bool,
    ) -> Result<Rc<DirectFile>, DiskError> {
        if let Some(file) = self.file_slot(durable).borrow().as_ref() {
            return Ok(Rc::clone(file));
        }
        // Boxed, so that the task of each write does not grow by this rare case.
        Box::pin(retry_in_shortage(runtime, || self.try_file(runtime, durable))).await
    }

    /// Like [`SegmentHandle::file`], but fails if the process is out of open files.
    async fn try_file(
        &self,
        runtime: &IoRuntime,
        durable: bool,
    ) -> Result<Rc<DirectFile>, DiskError> {
        let slot = self.file_slot(durable);
        if let Some(file) = slot.borrow().as_ref() {
            return Ok(Rc::clone(file));
        }
        let path = self.path.clone();
        let opened = runtime.blocking(move || open(&path, durable)).await?;
        // Another task may have opened it meanwhile. One of the two files is dropped.
        let mut slot = slot.borrow_mut();
        Ok(Rc::clone(slot.get_or_insert_with(|| Rc::new(opened))))
    }

    /// Returns an error if a restart would not find what was just written to this file of the
    /// segment.
    pub(super) fn check_file_still_at_path(&self, file: &DirectFile) -> Result<(), DiskError> {
        if self.checked_at.get().is_none_or(|checked_at| checked_at.elapsed() >= CHECK_INTERVAL) {
            check_same_file(&self.path, file)?;
            self.checked_at.set(Some(Instant::now()));
        }
        Ok(())
    }

    /// Returns an error if a restart would not find this segment. For a write unit that is not
    /// written yet.
    pub(super) fn check_path(&self) -> Result<(), DiskError> {
        let open =
            self.plain_file.borrow().clone().or_else(|| self.durable_write_file.borrow().clone());
        match open {
            Some(file) => self.check_file_still_at_path(&file),
            None if self.path.exists() => Ok(()),
            None => Err(missing_file_error(&self.path)),
        }
    }

    pub(crate) fn transfer_file(&self) -> Arc<LazySendfileSource> {
        Arc::clone(&self.transfer_file.borrow())
    }

    #[cfg(test)]
    fn is_open(&self) -> bool {
        self.plain_file.borrow().is_some()
            || self.durable_write_file.borrow().is_some()
            || self.transfer_file.borrow().file.get().is_some()
    }

    /// Drops its files. Each is closed when its last user drops it.
    fn close(&self) {
        self.transfer_file.replace(Arc::new(LazySendfileSource::new(self.path.clone())));
        self.plain_file.take();
        self.durable_write_file.take();
    }
}

/// Opens the file of a segment for durable writes, or for everything else. This blocks.
fn open(path: &Path, durable: bool) -> Result<DirectFile, DiskError> {
    let access = if durable { OpenMode::WriteDurably } else { OpenMode::Write };
    let file = DirectFile::open(path, access);
    let file = file.map_err(|error| disk_error(format!("open {}", path.display()), error))?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared)
        .map_err(|error| disk_error(format!("lock {}", path.display()), error))?;
    Ok(file)
}

/// Creates a file of zeros, with its space reserved. This blocks.
pub(super) fn create_allocated(path: &Path, bytes: u64) -> io::Result<fs::File> {
    let mut file = fs::File::create(path)?;
    match rustix::fs::fallocate(&file, FallocateFlags::empty(), 0, bytes) {
        // Some file systems allocate only blocks that are written.
        Err(Errno::OPNOTSUPP) => drop(io::copy(&mut io::repeat(0).take(bytes), &mut file)?),
        allocated => allocated?,
    }
    Ok(file)
}

/// Creates the file of a segment, from a retired one if possible. Its whole length is allocated and
/// its name is durable. This blocks.
fn create_segment_file(
    dir: &Path,
    open_dir: &fs::File,
    new: SegmentFile,
    spare: Option<SegmentFile>,
) -> io::Result<()> {
    let path = dir.join(file_name(new.base));
    if let Some(spare) = spare {
        fs::rename(dir.join(spare_segment_name(spare.base)), &path)?;
    } else {
        // The file gets its name only with its whole length. What a crash leaves incomplete has the
        // other name, and is removed at the next start.
        let temp_path = path.with_extension("new");
        create_allocated(&temp_path, new.bytes)?.sync_data()?;
        fs::rename(&temp_path, &path)?;
    }
    open_dir.sync_all()
}

/// The segments of one shard, and its spares.
#[derive(Debug)]
pub(crate) struct ShardSegments {
    pub(crate) dir: PathBuf,
    all: RefCell<BTreeMap<u64, Rc<SegmentHandle>>>,
    /// Segments that may have open files.
    with_open_files: RefCell<Vec<Rc<SegmentHandle>>>,
    open_max: usize,
    /// Position of the last write.
    write_position: Cell<u64>,
    /// Start and end of the plain writes that no sync has covered.
    unsynced: Cell<Option<(u64, u64)>>,
    spares: RefCell<Vec<SegmentFile>>,
    /// The lowest number of spares since the last [`ShardSegments::take_idle_spare`].
    min_recent_spares: Cell<usize>,
    lru_clock: Cell<u64>,
}

impl ShardSegments {
    pub(crate) fn new(
        dir: PathBuf,
        files: &[SegmentFile],
        spares: Vec<SegmentFile>,
        open_max: usize,
    ) -> ShardSegments {
        let segment = |file: &SegmentFile| (file.base, SegmentHandle::new(&dir, *file, false));
        let all = files.iter().map(segment).collect();
        ShardSegments {
            dir,
            all: RefCell::new(all),
            with_open_files: RefCell::default(),
            open_max,
            write_position: Cell::new(u64::MAX),
            unsynced: Cell::new(None),
            min_recent_spares: Cell::new(spares.len()),
            spares: RefCell::new(spares),
            lru_clock: Cell::new(0),
        }
    }

    /// Opens the last two segments, in which the log continues. This blocks.
    pub(super) fn open_last(&self) {
        for segment in self.all.borrow().values().rev().take(2) {
            let segment = self.acquire(segment);
            self.write_position.set(segment.base);
            for durable in [false, true] {
                // After a failure, the first use tries again and reports it.
                segment.file_slot(durable).replace(open(&segment.path, durable).ok().map(Rc::new));
            }
        }
    }

    /// Records a write of the log, whose segment stays open until it is durable.
    pub(super) fn note_write(&self, position: u64, bytes: u64, durable: bool) {
        self.write_position.set(position);
        if !durable {
            let from = self.unsynced.get().map_or(position, |(from, _)| from);
            self.unsynced.set(Some((from, position + bytes)));
        }
    }

    /// Records that the log is synced up to a position.
    pub(super) fn note_sync(&self, to: u64) {
        let left = self.unsynced.get().map(|(from, end)| (from.max(to), end));
        self.unsynced.set(left.filter(|(from, end)| from < end));
    }

    /// Returns the segment that holds this position.
    pub(crate) fn containing(&self, position: u64) -> Option<SegmentUseGuard> {
        let all = self.all.borrow();
        let (_, segment) = all.range(..=position).next_back()?;
        if position >= segment.end() {
            return None;
        }
        Some(self.acquire(segment))
    }

    fn acquire(&self, segment: &Rc<SegmentHandle>) -> SegmentUseGuard {
        self.lru_clock.set(self.lru_clock.get() + 1);
        segment.last_use.set(self.lru_clock.get());
        if !segment.is_in_open_list.replace(true) {
            self.with_open_files.borrow_mut().push(Rc::clone(segment));
        }
        segment.acquire()
    }

    /// Whether the log has no segment yet.
    pub(super) fn is_empty(&self) -> bool {
        self.all.borrow().is_empty()
    }

    /// Returns the first position of each segment.
    pub(super) fn bases(&self) -> Vec<u64> {
        self.all.borrow().keys().copied().collect()
    }

    /// Returns the segments that hold bytes of this range.
    pub(crate) fn overlapping(&self, from: u64, to: u64) -> Vec<SegmentUseGuard> {
        let all = self.all.borrow();
        let covers = |segment: &&Rc<SegmentHandle>| segment.end() > from;
        all.range(..to)
            .map(|(_, segment)| segment)
            .filter(covers)
            .map(|s| self.acquire(s))
            .collect()
    }

    /// Creates a segment with its whole length allocated, its name durable, and open for writing.
    /// Returns whether a retired one was used for it.
    pub(crate) async fn create(
        &self,
        runtime: &IoRuntime,
        base: u64,
        bytes: u64,
    ) -> Result<bool, DiskError> {
        let existing = self.containing(base);
        if let Some(segment) = existing.filter(|s| s.base == base && s.bytes == bytes) {
            return segment.try_file(runtime, true).await.map(|_| false);
        }
        let describe = |error| {
            let path = self.dir.join(file_name(base));
            disk_error(format!("make segment {}", path.display()), error)
        };
        // This comes first, so that a lack of descriptors does not use up the spares.
        let dir = self.dir.clone();
        let open_dir = runtime.blocking(move || fs::File::open(dir)).await.map_err(describe)?;
        let spare = self.take_spare(bytes);
        let dir = self.dir.clone();
        let new = SegmentFile { base, bytes };
        let create = move || create_segment_file(&dir, &open_dir, new, spare);
        runtime.blocking(create).await.map_err(describe)?;
        let is_recycled = spare.is_some();
        let segment = SegmentHandle::new(&self.dir, new, is_recycled);
        segment.try_file(runtime, false).await?;
        segment.try_file(runtime, true).await?;
        drop(self.acquire(&segment));
        self.all.borrow_mut().insert(base, segment);
        self.close_surplus_files();
        Ok(is_recycled)
    }

    /// Removes a segment from the set, waits until nothing uses it, and closes it.
    pub(crate) async fn detach(&self, base: u64) -> Option<SegmentFile> {
        let segment = self.all.borrow_mut().remove(&base)?;
        segment.waiters.wait_while(|| segment.is_used()).await;
        self.with_open_files.borrow_mut().retain(|listed| !Rc::ptr_eq(listed, &segment));
        segment.close();
        Some(SegmentFile { base, bytes: segment.bytes })
    }

    /// Waits until all current uses of a segment have ended.
    pub(crate) async fn wait_for_current_uses(&self, base: u64) {
        let segment = self.all.borrow().get(&base).cloned();
        if let Some(segment) = segment {
            segment.wait_for_current_uses().await;
        }
    }

    fn take_spare(&self, bytes: u64) -> Option<SegmentFile> {
        let mut spares = self.spares.borrow_mut();
        let at = spares.iter().position(|spare| spare.bytes == bytes)?;
        let spare = spares.swap_remove(at);
        self.min_recent_spares.set(self.min_recent_spares.get().min(spares.len()));
        Some(spare)
    }

    /// Returns how many retired segments are kept to become new ones.
    pub(crate) fn spare_count(&self) -> usize {
        self.spares.borrow().len()
    }

    /// Keeps a retired segment for reuse.
    pub(crate) fn add_spare(&self, spare: SegmentFile) {
        self.spares.borrow_mut().push(spare);
    }

    /// Releases all but `keep` spares. Returns their files, and those of the indexes that were kept
    /// with them.
    pub(crate) fn take_spares(&self, keep: usize) -> Vec<PathBuf> {
        let mut spares = self.spares.borrow_mut();
        if spares.len() <= keep {
            return Vec::new();
        }
        let segments =
            spares.drain(keep..).map(|spare| self.dir.join(spare_segment_name(spare.base)));
        segments.chain(spare_index_paths(&self.dir).skip(keep)).collect()
    }

    /// Releases one spare and returns its files, if more than [`IDLE_SPARES`] were not needed
    /// since the last call.
    pub(crate) fn take_idle_spare(&self) -> Vec<PathBuf> {
        let idle = self.min_recent_spares.get().min(self.spare_count());
        let paths = self.take_spares(self.spare_count() - usize::from(idle > IDLE_SPARES));
        self.min_recent_spares.set(self.spare_count());
        paths
    }

    /// If too many files are open, closes the least recently used ones.
    pub(crate) fn close_surplus_files(&self) {
        self.close_idle_above(self.open_max);
    }

    /// Closes the least recently used segments that are idle, until `count` are open.
    pub(super) fn close_idle_above(&self, count: usize) {
        let unsynced = self.unsynced.get().map_or(u64::MAX, |(from, _)| from);
        let needed_from = self.write_position.get().min(unsynced);
        let surplus: Vec<Rc<SegmentHandle>> = {
            let mut listed = self.with_open_files.borrow_mut();
            if listed.len() <= count {
                return;
            }
            listed.sort_by_key(|segment| segment.last_use.get());
            let mut surplus = listed.len() - count;
            let evict = |segment: &mut Rc<SegmentHandle>| {
                let evict = surplus > 0 && !segment.is_used() && segment.end() <= needed_from;
                surplus -= usize::from(evict);
                evict
            };
            listed.extract_if(.., evict).collect()
        };
        for segment in surplus {
            segment.is_in_open_list.set(false);
            segment.close();
        }
    }

    /// Closes all files.
    pub(crate) fn close(&self) {
        self.all.borrow().values().for_each(|segment| segment.close());
    }

    #[cfg(test)]
    pub(super) fn open_files(&self) -> usize {
        self.all.borrow().values().filter(|segment| segment.is_open()).count()
    }
}
