//! The files of one shard's segments.
//!
//! Invariants:
//! - a file gets its final name only when it has its whole length, durably;
//! - each file is opened up to three times: with O_DIRECT for plain writes and reads; with O_DIRECT
//!   and O_DSYNC for durable writes, several of which may be in progress; and buffered, for
//!   transfers;
//! - at most [`OPEN_MAX`] segments of a shard have open files, not counting those in use;
//! - every use of a segment holds it as [`InUse`]. It is taken out, to be removed or used again,
//!   only when nothing uses it;
//! - each open file has a shared lock. The kernel keeps it until the last write on that descriptor
//!   has ended, even if the process was killed. Recovery waits for it, so that no write of a dead
//!   broker can overwrite its successor's.

use super::file_check::{LOOK_EVERY, is_gone, leads_to};
use super::names::{failed, file_name, spare_indexes, spare_name};
use crate::signal::Waiters;
use crate::sys::runtime::Runtime;
use crate::sys::runtime::file::{Access, File};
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

/// Most segments of a shard with open files: those that are written and read. Opening one again
/// costs two system calls.
pub(super) const OPEN_MAX: usize = 32;
/// Retired segments that are kept while the log is idle: one to become the next segment, and one
/// for while that is being made.
pub(crate) const SPARES_AT_REST: usize = 2;
/// The file of a segment for transfers, opened by the first thread that needs it.
#[derive(Debug)]
pub(crate) struct Buffered {
    path: PathBuf,
    file: OnceLock<fs::File>,
}

impl Buffered {
    pub(crate) fn new(path: PathBuf) -> Buffered {
        Buffered { path, file: OnceLock::new() }
    }

    /// Returns the file. Opening it blocks, so only threads beside the executors may call this.
    pub(crate) fn file(&self) -> io::Result<&fs::File> {
        if let Some(file) = self.file.get() {
            return Ok(file);
        }
        let opened = fs::File::open(&self.path)?;
        Ok(self.file.get_or_init(|| opened))
    }
}

/// One segment.
#[derive(Debug)]
pub(crate) struct Segment {
    pub(crate) base: u64,
    pub(crate) bytes: u64,
    /// It was another segment before, so all of its blocks were written once.
    pub(crate) is_recycled: bool,
    path: PathBuf,
    plain: RefCell<Option<Rc<File>>>,
    durable: RefCell<Option<Rc<File>>>,
    buffered: RefCell<Arc<Buffered>>,
    used: Cell<u64>,
    is_listed: Cell<bool>,
    /// When the file was last found under its name.
    found: Cell<Option<Instant>>,
    /// Number of uses that began in this era, and in the one before: see
    /// [`Segment::current_uses_ended`].
    uses: [Cell<usize>; 2],
    era: Cell<usize>,
    ended: Waiters,
}

/// Held while a segment is used.
#[derive(Debug)]
pub(crate) struct InUse {
    segment: Rc<Segment>,
    era: usize,
}

impl Deref for InUse {
    type Target = Segment;

    fn deref(&self) -> &Segment {
        &self.segment
    }
}

impl Drop for InUse {
    fn drop(&mut self) {
        let uses = &self.segment.uses[self.era];
        uses.set(uses.get() - 1);
        if uses.get() == 0 {
            self.segment.ended.wake();
        }
    }
}

impl Segment {
    fn new(folder: &Path, file: SegmentFile, is_recycled: bool) -> Rc<Segment> {
        let path = folder.join(file_name(file.base));
        Rc::new(Segment {
            base: file.base,
            bytes: file.bytes,
            is_recycled,
            plain: RefCell::new(None),
            durable: RefCell::new(None),
            buffered: RefCell::new(Arc::new(Buffered::new(path.clone()))),
            path,
            used: Cell::new(0),
            is_listed: Cell::new(false),
            found: Cell::new(None),
            uses: Default::default(),
            era: Cell::new(0),
            ended: Waiters::default(),
        })
    }

    fn in_use(self: &Rc<Self>) -> InUse {
        let era = self.era.get();
        self.uses[era].set(self.uses[era].get() + 1);
        InUse { segment: Rc::clone(self), era }
    }

    fn is_used(&self) -> bool {
        self.uses.iter().any(|uses| uses.get() > 0)
    }

    /// Waits until all present uses have ended. Uses that begin meanwhile are not waited for.
    async fn current_uses_ended(&self) {
        // Only one task waits at a time: an era must end before the one after the next begins.
        let other = || self.uses[1 - self.era.get()].get() > 0;
        self.ended.wait_while(other).await;
        let ending = self.era.get();
        self.era.set(1 - ending);
        self.ended.wait_while(|| self.uses[ending].get() > 0).await;
    }

    pub(crate) fn end(&self) -> u64 {
        self.base + self.bytes
    }

    /// Returns the file for durable writes, or for everything else.
    pub(crate) async fn file(
        &self,
        runtime: &Runtime,
        durable: bool,
    ) -> Result<Rc<File>, DiskError> {
        let slot = if durable { &self.durable } else { &self.plain };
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
    pub(super) fn has_its_name(&self, file: &File) -> Result<(), DiskError> {
        if self.found.get().is_none_or(|found| found.elapsed() >= LOOK_EVERY) {
            leads_to(&self.path, file)?;
            self.found.set(Some(Instant::now()));
        }
        Ok(())
    }

    /// The same for a unit that is yet to be written to it.
    pub(super) fn check_name(&self) -> Result<(), DiskError> {
        let open = self.plain.borrow().clone().or_else(|| self.durable.borrow().clone());
        match open {
            Some(file) => self.has_its_name(&file),
            None if self.path.exists() => Ok(()),
            None => Err(is_gone(&self.path)),
        }
    }

    /// Returns the file for transfers.
    pub(crate) fn buffered(&self) -> Arc<Buffered> {
        Arc::clone(&self.buffered.borrow())
    }

    #[cfg(test)]
    fn is_open(&self) -> bool {
        self.plain.borrow().is_some()
            || self.durable.borrow().is_some()
            || self.buffered.borrow().file.get().is_some()
    }

    /// Drops its files. Each is closed when its last user drops it.
    fn close(&self) {
        self.buffered.replace(Arc::new(Buffered::new(self.path.clone())));
        self.plain.take();
        self.durable.take();
    }
}

/// Opens the file of a segment for durable writes, or for everything else. This blocks.
fn open(path: &Path, durable: bool) -> Result<File, DiskError> {
    let access = if durable { Access::WriteDurably } else { Access::Write };
    let file = File::open(path, access);
    let file = file.map_err(|error| failed(format!("open {}", path.display()), error))?;
    rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockShared)
        .map_err(|error| failed(format!("lock {}", path.display()), error))?;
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

/// Makes the file of a segment, from a retired one if possible. Its whole length is allocated and
/// its name is durable. This blocks.
fn make(folder: &Path, new: SegmentFile, spare: Option<SegmentFile>) -> io::Result<()> {
    let path = folder.join(file_name(new.base));
    if let Some(spare) = spare {
        fs::rename(folder.join(spare_name(spare.base)), &path)?;
    } else {
        // The file gets its name only with its whole length. What a crash leaves incomplete has the
        // other name, and is removed at the next start.
        let unnamed = path.with_extension("new");
        create_allocated(&unnamed, new.bytes)?.sync_data()?;
        fs::rename(&unnamed, &path)?;
    }
    fs::File::open(folder)?.sync_all()
}

/// The segments of one shard.
#[derive(Debug)]
pub(crate) struct Segments {
    pub(crate) folder: PathBuf,
    all: RefCell<BTreeMap<u64, Rc<Segment>>>,
    /// Segments that may have open files.
    listed: RefCell<Vec<Rc<Segment>>>,
    spares: RefCell<Vec<SegmentFile>>,
    /// The fewest retired segments since the last [`Segments::take_idle_spare`].
    idle_spares: Cell<usize>,
    uses: Cell<u64>,
}

impl Segments {
    pub(crate) fn new(
        folder: PathBuf,
        files: &[SegmentFile],
        spares: Vec<SegmentFile>,
    ) -> Segments {
        let segment = |file: &SegmentFile| (file.base, Segment::new(&folder, *file, false));
        let all = files.iter().map(segment).collect();
        Segments {
            folder,
            all: RefCell::new(all),
            listed: RefCell::default(),
            idle_spares: Cell::new(spares.len()),
            spares: RefCell::new(spares),
            uses: Cell::new(0),
        }
    }

    /// Returns the segment that holds this position.
    pub(crate) fn at(&self, position: u64) -> Option<InUse> {
        let all = self.all.borrow();
        let (_, segment) = all.range(..=position).next_back()?;
        if position >= segment.end() {
            return None;
        }
        Some(self.in_use(segment))
    }

    fn in_use(&self, segment: &Rc<Segment>) -> InUse {
        self.uses.set(self.uses.get() + 1);
        segment.used.set(self.uses.get());
        if !segment.is_listed.replace(true) {
            self.listed.borrow_mut().push(Rc::clone(segment));
        }
        segment.in_use()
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
    pub(crate) fn within(&self, from: u64, to: u64) -> Vec<InUse> {
        let all = self.all.borrow();
        let covers = |segment: &&Rc<Segment>| segment.end() > from;
        all.range(..to).map(|(_, segment)| segment).filter(covers).map(|s| self.in_use(s)).collect()
    }

    /// Makes a segment with its whole length allocated, its name durable, and open for writing.
    /// Returns whether a retired one was used for it.
    pub(crate) async fn make(
        &self,
        runtime: &Runtime,
        base: u64,
        bytes: u64,
    ) -> Result<bool, DiskError> {
        let there = self.at(base);
        if let Some(segment) = there.filter(|s| s.base == base && s.bytes == bytes) {
            return segment.file(runtime, true).await.map(|_| false);
        }
        let (spare, folder, new) =
            (self.take_spare(bytes), self.folder.clone(), SegmentFile { base, bytes });
        let made = runtime.blocking(move || make(&folder, new, spare)).await;
        made.map_err(|error| {
            let path = self.folder.join(file_name(base));
            failed(format!("make segment {}", path.display()), error)
        })?;
        let is_recycled = spare.is_some();
        let segment = Segment::new(&self.folder, new, is_recycled);
        let in_use = self.in_use(&segment);
        in_use.file(runtime, false).await?;
        in_use.file(runtime, true).await?;
        drop(in_use);
        self.all.borrow_mut().insert(base, segment);
        self.close_surplus();
        Ok(is_recycled)
    }

    /// Takes a segment out when nothing uses it any more, and closes it.
    pub(crate) async fn take_out(&self, base: u64) -> Option<SegmentFile> {
        let segment = self.all.borrow_mut().remove(&base)?;
        segment.ended.wait_while(|| segment.is_used()).await;
        self.listed.borrow_mut().retain(|listed| !Rc::ptr_eq(listed, &segment));
        segment.close();
        Some(SegmentFile { base, bytes: segment.bytes })
    }

    /// Waits until all present uses of a segment have ended.
    pub(crate) async fn current_uses_ended(&self, base: u64) {
        let segment = self.all.borrow().get(&base).cloned();
        if let Some(segment) = segment {
            segment.current_uses_ended().await;
        }
    }

    fn take_spare(&self, bytes: u64) -> Option<SegmentFile> {
        let mut spares = self.spares.borrow_mut();
        let at = spares.iter().position(|spare| spare.bytes == bytes)?;
        let spare = spares.swap_remove(at);
        self.idle_spares.set(self.idle_spares.get().min(spares.len()));
        Some(spare)
    }

    /// Returns how many retired segments are kept to become new ones.
    pub(crate) fn spares(&self) -> usize {
        self.spares.borrow().len()
    }

    /// A retired segment is kept to be used again.
    pub(crate) fn add_spare(&self, spare: SegmentFile) {
        self.spares.borrow_mut().push(spare);
    }

    /// Forgets all retired segments but this many. Returns their files, and those of the indexes
    /// that were kept with them.
    pub(crate) fn take_spares(&self, but: usize) -> Vec<PathBuf> {
        let mut spares = self.spares.borrow_mut();
        if spares.len() <= but {
            return Vec::new();
        }
        let segments = spares.drain(but..).map(|spare| self.folder.join(spare_name(spare.base)));
        segments.chain(spare_indexes(&self.folder).skip(but)).collect()
    }

    /// Does the same with one retired segment, if more than [`SPARES_AT_REST`] were not needed
    /// since the last call.
    pub(crate) fn take_idle_spare(&self) -> Vec<PathBuf> {
        let idle = self.idle_spares.get().min(self.spares());
        let paths = self.take_spares(self.spares() - usize::from(idle > SPARES_AT_REST));
        self.idle_spares.set(self.spares());
        paths
    }

    /// If too many files are open, closes those that were not used for the longest time.
    pub(crate) fn close_surplus(&self) {
        let surplus: Vec<Rc<Segment>> = {
            let mut listed = self.listed.borrow_mut();
            if listed.len() <= OPEN_MAX {
                return;
            }
            listed.sort_by_key(|segment| segment.used.get());
            let mut surplus = listed.len() - OPEN_MAX;
            let goes = |segment: &mut Rc<Segment>| {
                let goes = surplus > 0 && !segment.is_used();
                surplus -= usize::from(goes);
                goes
            };
            listed.extract_if(.., goes).collect()
        };
        for segment in surplus {
            segment.is_listed.set(false);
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
