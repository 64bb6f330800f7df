//! Reads indexes of sealed segments, with aligned O_DIRECT reads like those of the log.
//!
//! Invariants:
//! - at most `open_max` indexes of a shard are open, not counting those that are being read;
//! - after an index was replaced and this is known here, its old file is not read any more.

use super::memory::{block_from, new_buffer};
use super::names::{disk_error, index_name};
use super::open_files::retry_in_shortage;
use crate::sys::runtime::IoRuntime;
use crate::sys::runtime::file::{DirectFile, OpenMode};
use ringmq_core::{DiskError, LogBlock};
use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::path::PathBuf;
use std::rc::Rc;

#[derive(Debug)]
struct OpenIndexFile {
    file: Rc<DirectFile>,
    last_use: u64,
}

/// Reads a shard's index files, and keeps the most recently used ones open.
#[derive(Debug)]
pub(crate) struct IndexFileCache {
    dir: PathBuf,
    runtime: IoRuntime,
    open_max: usize,
    open: RefCell<BTreeMap<u64, OpenIndexFile>>,
    lru_clock: Cell<u64>,
    /// Number of indexes that were replaced or removed.
    invalidations: Cell<u64>,
}

impl IndexFileCache {
    pub(crate) fn new(dir: PathBuf, runtime: IoRuntime, open_max: usize) -> IndexFileCache {
        IndexFileCache {
            dir,
            runtime,
            open_max,
            open: RefCell::default(),
            lru_clock: Cell::new(0),
            invalidations: Cell::new(0),
        }
    }

    /// Reads from the index of the segment at `base`. The result may be shorter.
    pub(crate) async fn read(
        &self,
        base: u64,
        at: u64,
        bytes: usize,
    ) -> Result<LogBlock, DiskError> {
        let file = self.file(base).await?;
        let read = self.runtime.read(&file, new_buffer(bytes), at).await;
        drop(file);
        self.close_idle_above(self.open_max);
        read.map(block_from).map_err(|error| {
            disk_error(format!("read {bytes} bytes at {at} of {}", index_name(base)), error)
        })
    }

    async fn file(&self, base: u64) -> Result<Rc<DirectFile>, DiskError> {
        let used = self.lru_clock.get() + 1;
        self.lru_clock.set(used);
        if let Some(open) = self.open.borrow_mut().get_mut(&base) {
            open.last_use = used;
            return Ok(Rc::clone(&open.file));
        }
        let changes = self.invalidations.get();
        let path = self.dir.join(index_name(base));
        let opening = path.clone();
        self.close_idle_above(self.open_max - 1);
        let open = move || DirectFile::open(&opening, OpenMode::Read);
        let opened = retry_in_shortage(&self.runtime, || self.runtime.blocking(open.clone())).await;
        let opened =
            opened.map_err(|error| disk_error(format!("open {}", path.display()), error))?;
        let opened = Rc::new(opened);
        if changes != self.invalidations.get() {
            // This may be an old file. It is good enough for this read, which was requested before
            // the change.
            return Ok(opened);
        }
        let mut open = self.open.borrow_mut();
        let kept = open.entry(base).or_insert(OpenIndexFile { file: opened, last_use: used });
        Ok(Rc::clone(&kept.file))
    }

    /// Drops the open file of an index that was replaced or is about to be removed.
    pub(crate) fn invalidate(&self, base: u64) {
        self.invalidations.set(self.invalidations.get() + 1);
        self.open.borrow_mut().remove(&base);
    }

    /// Closes the least recently used indexes that are not being read, until `count` are open.
    pub(super) fn close_idle_above(&self, count: usize) {
        let mut open = self.open.borrow_mut();
        while open.len() > count {
            let idle = open.iter().filter(|(_, open)| Rc::strong_count(&open.file) == 1);
            let oldest = idle.min_by_key(|(_, open)| open.last_use).map(|(base, _)| *base);
            let Some(oldest) = oldest else { return };
            open.remove(&oldest);
        }
    }

    /// Closes all indexes.
    pub(crate) fn close(&self) {
        self.open.take();
    }

    #[cfg(test)]
    pub(super) fn open_files(&self) -> usize {
        self.open.borrow().len()
    }
}
