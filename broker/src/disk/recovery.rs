//! Access to the log's files during recovery, with plain blocking calls on the shard's own thread.
//!
//! Invariants:
//! - nothing else writes to the files. The kernel drops what this leaves in the page cache when
//!   O_DIRECT writes follow;
//! - a file gets its name only when it is complete. What a crash leaves incomplete ends with `.new`
//!   and is removed at the next start. Only the marker of the first segment ([`start_marker_position`]) stays.

use super::markers;
use super::names::{
    REPLICA_PAGE, REPLICATED, SPARES_MAX, STAGING_RING, base_of, disk_error, file_name, index_name,
    spare_base_of, spare_index_paths, spare_segment_name, start_marker_position,
};
use super::removal::{is_pending_removal, remove_if_exists};
use crate::sys;
use crate::sys::runtime::file::supports_direct_io;
use anyhow::Context;
use ringmq_core::replicate::page::ReplicaPage;
use ringmq_core::{
    BLOCK_BYTES, DiskError, LogFiles, SegmentFile, ShardConfig, check_segment_identity,
};
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Zeros written at once.
const WIPE_BYTES: usize = 1 << 20;

/// Reads of at least this size are sequential, and trigger read-ahead.
const READ_AHEAD_BYTES_MIN: usize = 1 << 20;

/// Timeout for the in-flight writes of a broker that was killed. They took some 10 ms in tests. A
/// disk that takes longer than this for one write is broken.
const STALE_WRITE_TIMEOUT: Duration = Duration::from_secs(10);

/// Blocking access to one shard's files, for recovery before the shard serves.
#[derive(Debug)]
pub(crate) struct RecoveryFiles {
    dir: PathBuf,
    segments: Vec<SegmentFile>,
    spares: Vec<SegmentFile>,
    to_remove: Vec<PathBuf>,
    open: Option<(SegmentFile, File)>,
    open_index: Option<(u64, File)>,
    completed_reads: Arc<AtomicU64>,
}

impl RecoveryFiles {
    /// Lists the segments of a shard directory, and removes the files that a crash left incomplete.
    pub(crate) fn open(shard_dir: PathBuf) -> Result<RecoveryFiles, DiskError> {
        let list = || -> std::io::Result<_> {
            let mut segments = Vec::new();
            let mut spares = Vec::new();
            let mut to_remove = Vec::new();
            for entry in fs::read_dir(&shard_dir)? {
                let entry = entry?;
                let name = entry.file_name().to_string_lossy().into_owned();
                if is_pending_removal(&entry.path()) {
                    to_remove.push(entry.path());
                } else if name.ends_with(".new") && start_marker_position(&name).is_none() {
                    fs::remove_file(entry.path())?;
                } else if let Some(base) = base_of(&name) {
                    segments.push(SegmentFile { base, bytes: entry.metadata()?.len() });
                } else if let Some(base) = spare_base_of(&name) {
                    spares.push(SegmentFile { base, bytes: entry.metadata()?.len() });
                }
            }
            segments.sort_by_key(|segment| segment.base);
            Ok((segments, spares, to_remove))
        };
        let (segments, spares, to_remove) =
            list().map_err(|e| disk_error(format!("list {}", shard_dir.display()), e))?;
        for segment in &segments {
            wait_for_old_process_writes(&shard_dir.join(file_name(segment.base)))?;
        }
        Ok(RecoveryFiles { spares, to_remove, ..RecoveryFiles::of_segments(shard_dir, segments) })
    }

    /// Reads and wipes these segments of a running shard, which must not write to them meanwhile.
    pub(crate) fn of_segments(shard_dir: PathBuf, segments: Vec<SegmentFile>) -> RecoveryFiles {
        RecoveryFiles {
            dir: shard_dir,
            segments,
            spares: Vec::new(),
            to_remove: Vec::new(),
            open: None,
            open_index: None,
            completed_reads: Arc::default(),
        }
    }

    /// Adds each successful read to `counter`, by which another thread sees recovery progress.
    pub(crate) fn count_reads_in(&mut self, counter: Arc<AtomicU64>) {
        self.completed_reads = counter;
    }

    /// Restores the length of truncated segments, and rejects a log with a missing segment.
    pub(crate) fn restore_lengths(&mut self, config: &ShardConfig) -> Result<(), DiskError> {
        super::lengths::restore_segment_lengths(&self.dir, &mut self.segments, config)
    }

    /// Writes the start and replication markers after recovery.
    pub(crate) fn write_markers(&self) {
        markers::write_log_start_marker(&self.dir);
        if read_replica_page(&self.dir).is_some() {
            markers::mark_replicated(&self.dir);
        }
    }

    /// Takes the retired segments that can become new ones of this length. The others are to be
    /// removed.
    pub(crate) fn take_spares(&mut self, bytes: u64) -> Vec<SegmentFile> {
        let mut kept = Vec::new();
        for spare in self.spares.drain(..) {
            if spare.bytes == bytes && kept.len() < SPARES_MAX {
                kept.push(spare)
            } else {
                self.to_remove.push(self.dir.join(spare_segment_name(spare.base)))
            }
        }
        kept
    }

    /// Takes the paths of large files that await removal, which is slow.
    pub(crate) fn take_pending_removals(&mut self) -> Vec<PathBuf> {
        std::mem::take(&mut self.to_remove)
    }

    pub(crate) fn segment_files(&self) -> &[SegmentFile] {
        &self.segments
    }

    fn file_at(&mut self, position: u64, bytes: u64) -> Result<(&File, u64), DiskError> {
        let found = self.segments.iter().rev().find(|segment| segment.base <= position).copied();
        let missing = || disk_error(format!("find position {position}"), "no segment has it");
        let segment = found.ok_or_else(missing)?;
        if position + bytes > segment.base + segment.bytes {
            return Err(missing());
        }
        if self.open.as_ref().is_none_or(|(open, _)| *open != segment) {
            let path = self.dir.join(file_name(segment.base));
            let opened = OpenOptions::new().read(true).write(true).open(&path);
            let file = opened.map_err(|e| disk_error(format!("open {}", path.display()), e))?;
            self.open = Some((segment, file));
        }
        let (_, file) = self.open.as_ref().expect("opened above");
        Ok((file, position - segment.base))
    }
}

/// Returns the replica page of a shard; `None`: the shard was never replicated.
pub(crate) fn read_replica_page(shard_dir: &Path) -> Option<ReplicaPage> {
    markers::newest_replica_page(&fs::read(shard_dir.join(REPLICA_PAGE)).ok()?)
        .map(|(page, _)| page)
}

/// Writes a block of the replica page. When this returns, the block is durable, and the file's name
/// too.
pub(crate) fn write_replica_page(
    shard_dir: &Path,
    block: u64,
    bytes: &[u8],
) -> Result<(), DiskError> {
    let path = shard_dir.join(REPLICA_PAGE);
    let write = || -> std::io::Result<()> {
        // An earlier attempt may have failed between creating the file and syncing its name.
        let is_new = !path.exists() || !shard_dir.join(REPLICATED).exists();
        let file = OpenOptions::new().write(true).create(true).truncate(false).open(&path)?;
        // Retention moves the start from another thread.
        file.lock()?;
        let start = markers::recorded_log_start(shard_dir)?;
        file.write_all_at(bytes, block * bytes.len() as u64)?;
        // Ignore errors: the page must be written even on a full disk.
        let _ = markers::write_log_start_to_page(shard_dir, &file, start);
        file.sync_data()?;
        if is_new {
            File::open(shard_dir)?.sync_all()?;
        }
        markers::mark_replicated(shard_dir);
        Ok(())
    };
    write().map_err(|error| disk_error(format!("write {}", path.display()), error))
}

/// Durably removes the replica page, as if the shard had never been replicated.
pub(crate) fn remove_replica_page(shard_dir: &Path) -> anyhow::Result<()> {
    // The marker goes first: without its page, it would keep a broker from starting.
    for path in [REPLICATED, REPLICA_PAGE].map(|name| shard_dir.join(name)) {
        remove_if_exists(&path).with_context(|| format!("cannot remove {}", path.display()))?;
        crate::directory::sync_directory(shard_dir)?;
    }
    Ok(())
}

/// Bytes of an index that are written at once. A whole index has 12 MiB and more, and would delay
/// the log's own small writes.
const INDEX_CHUNK_BYTES: usize = 1 << 20;

/// Writes a segment's index file, replacing any existing one. It is complete and durable before it
/// gets its name.
pub(super) struct IndexFileWriter {
    path: PathBuf,
    temp_path: PathBuf,
    /// After the first failure nothing more is written.
    file: std::io::Result<File>,
    end: u64,
}

impl IndexFileWriter {
    pub(super) fn create(shard_dir: &Path, base: u64) -> IndexFileWriter {
        let path = shard_dir.join(index_name(base));
        let temp_path = shard_dir.join(format!("{}.new", index_name(base)));
        let file =
            if spare_index_paths(shard_dir).any(|spare| fs::rename(spare, &temp_path).is_ok()) {
                OpenOptions::new().write(true).open(&temp_path)
            } else {
                File::create(&temp_path)
            };
        IndexFileWriter { path, temp_path, file, end: 0 }
    }

    /// Writes a piece of about [`INDEX_CHUNK_BYTES`] at most, and waits for the disk.
    /// [`IndexFileWriter::finish`] returns the first failure.
    pub(super) fn write(&mut self, at: u64, bytes: &[u8]) {
        self.end = self.end.max(at + bytes.len() as u64);
        let Ok(file) = &self.file else { return };
        let written = file.write_all_at(bytes, at);
        if let Err(error) = written.and_then(|()| sys::write_back(file, at, bytes.len() as u64)) {
            self.file = Err(error);
        }
    }

    pub(super) fn finish(self) -> Result<(), DiskError> {
        let IndexFileWriter { path, temp_path, file, end } = self;
        let finish = || -> std::io::Result<()> {
            let file = file?;
            file.set_len(end)?;
            file.sync_data()?;
            // Indexes are read without the page cache.
            rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)?;
            // A power loss may undo the rename, and then the index is rebuilt. One more flush with
            // each segment would slow all writes down.
            fs::rename(&temp_path, &path)
        };
        finish().map_err(|error| disk_error(format!("write {}", path.display()), error))
    }

    /// Removes the temporary file, and keeps the previous index.
    pub(super) fn abort(self) -> std::io::Result<()> {
        remove_if_exists(&self.temp_path)
    }
}

/// Writes the index of a segment.
pub(super) fn write_index(shard_dir: &Path, base: u64, bytes: &[u8]) -> Result<(), DiskError> {
    let mut index = IndexFileWriter::create(shard_dir, base);
    let offsets = (0u64..).step_by(INDEX_CHUNK_BYTES);
    bytes.chunks(INDEX_CHUNK_BYTES).zip(offsets).for_each(|(chunk, at)| index.write(at, chunk));
    index.finish()
}

/// Rejects a shard directory that has segments of another log or of a newer version, or that has
/// lost its replica page. Changes nothing.
pub(crate) fn check_shard_dir(config: &ShardConfig, shard_dir: &Path) -> anyhow::Result<()> {
    let shard = config.shard;
    let unreadable = || format!("shard {shard}: cannot read {}", shard_dir.display());
    if read_replica_page(shard_dir).is_none() {
        markers::check_never_replicated(shard_dir)?;
    }
    for entry in fs::read_dir(shard_dir).with_context(unreadable)? {
        let entry = entry.with_context(unreadable)?;
        let Some(base) = base_of(&entry.file_name().to_string_lossy()) else { continue };
        let mut block = [0; BLOCK_BYTES];
        let file = File::open(entry.path()).with_context(unreadable)?;
        // Recovery decides about a segment that cannot be read.
        if file.read_exact_at(&mut block, 0).is_ok() {
            check_segment_identity(config, base, &block).with_context(|| {
                format!("shard {shard} in {} does not open", shard_dir.display())
            })?;
        }
    }
    Ok(())
}

/// Waits until all writes of an earlier process to a file have ended: each holds a shared lock
/// until then.
fn wait_for_old_process_writes(path: &Path) -> Result<(), DiskError> {
    let lock_error = |error: std::io::Error| disk_error(format!("lock {}", path.display()), error);
    let file = File::open(path).map_err(lock_error)?;
    let started = Instant::now();
    loop {
        match rustix::fs::flock(&file, rustix::fs::FlockOperation::NonBlockingLockExclusive) {
            Ok(()) => break,
            Err(rustix::io::Errno::WOULDBLOCK) if started.elapsed() < STALE_WRITE_TIMEOUT => {
                std::thread::park_timeout(Duration::from_millis(1));
            }
            Err(error) => return Err(lock_error(error.into())),
        }
    }
    if !supports_direct_io(path).map_err(lock_error)? {
        // A write that failed had gone to the page cache first, where it would be read as if it
        // were on the disk.
        rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed)
            .map_err(|error| lock_error(error.into()))?;
    }
    Ok(())
}

impl LogFiles for RecoveryFiles {
    fn segments(&mut self) -> Result<Vec<SegmentFile>, DiskError> {
        Ok(self.segments.clone())
    }

    fn read(&mut self, position: u64, out: &mut [u8]) -> Result<(), DiskError> {
        let (file, at) = self.file_at(position, out.len() as u64)?;
        let operation = || format!("read {} bytes at position {position}", out.len());
        let operation = operation();
        if out.len() >= READ_AHEAD_BYTES_MIN {
            // The log is read from front to back: while this part is replayed, the disk reads the
            // next one. This is only advice, so its result does not matter.
            let next = at + out.len() as u64;
            let length = std::num::NonZeroU64::new(out.len() as u64);
            let _ = rustix::fs::fadvise(file, next, length, rustix::fs::Advice::WillNeed);
        }
        file.read_exact_at(out, at).map_err(|e| disk_error(operation, e))?;
        self.completed_reads.fetch_add(1, Ordering::Release);
        Ok(())
    }

    fn write_zeros(&mut self, position: u64, bytes: u64) -> Result<(), DiskError> {
        let (file, at) = self.file_at(position, bytes)?;
        let zeros = vec![0; WIPE_BYTES.min(usize::try_from(bytes).unwrap_or(WIPE_BYTES))];
        let write = || -> std::io::Result<()> {
            let mut done = 0;
            while done < bytes {
                let part = (bytes - done).min(zeros.len() as u64);
                file.write_all_at(&zeros[..part as usize], at + done)?;
                done += part;
            }
            file.sync_data()
        };
        write().map_err(|error| {
            // The next start would read these zeros from the page cache, and find nothing to wipe.
            let _ = rustix::fs::fadvise(file, 0, None, rustix::fs::Advice::DontNeed);
            disk_error(format!("wipe {bytes} bytes at position {position}"), error)
        })
    }

    fn write_repair(&mut self, position: u64, units: &[u8]) -> Result<(), DiskError> {
        let bytes = units.len() as u64;
        let (file, at) = self.file_at(position, bytes)?;
        let written = file.write_all_at(units, at).and_then(|()| file.sync_data());
        written.map_err(|e| disk_error(format!("repair {bytes} bytes at position {position}"), e))
    }

    fn index_bytes(&mut self, base: u64) -> Result<Option<u64>, DiskError> {
        let path = self.dir.join(index_name(base));
        match fs::metadata(&path) {
            Ok(found) => Ok(Some(found.len())),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(disk_error(format!("look at {}", path.display()), error)),
        }
    }

    fn read_index(&mut self, base: u64, at: u64, out: &mut [u8]) -> Result<(), DiskError> {
        let path = self.dir.join(index_name(base));
        let operation = format!("read {} bytes at {at} of {}", out.len(), path.display());
        let mut read = || -> std::io::Result<()> {
            if self.open_index.as_ref().is_none_or(|(open, _)| *open != base) {
                self.open_index = Some((base, File::open(&path)?));
            }
            let (_, file) = self.open_index.as_ref().expect("opened above");
            file.read_exact_at(out, at)
        };
        read().map_err(|error| disk_error(operation, error))?;
        self.completed_reads.fetch_add(1, Ordering::Release);
        Ok(())
    }

    fn write_index(&mut self, base: u64, bytes: &[u8]) -> Result<(), DiskError> {
        self.open_index = None;
        write_index(&self.dir, base, bytes)
    }

    fn remove_index(&mut self, base: u64) -> Result<(), DiskError> {
        self.open_index = None;
        let path = self.dir.join(index_name(base));
        let removed = remove_if_exists(&path).and_then(|()| File::open(&self.dir)?.sync_all());
        removed.map_err(|error| disk_error(format!("remove {}", path.display()), error))
    }

    fn remove_segment(&mut self, base: u64) -> Result<(), DiskError> {
        if self.segments.first().is_some_and(|first| first.base == base) {
            let operation = || format!("unmark the first segment in {}", self.dir.display());
            markers::clear_log_start_marker(&self.dir)
                .map_err(|error| disk_error(operation(), error))?;
        }
        self.remove_index(base)?;
        self.open = None;
        let path = self.dir.join(file_name(base));
        let removed = remove_if_exists(&path).and_then(|()| File::open(&self.dir)?.sync_all());
        removed.map_err(|error| disk_error(format!("remove {}", path.display()), error))?;
        self.segments.retain(|segment| segment.base != base);
        Ok(())
    }

    fn replica_page(&mut self) -> Result<Vec<u8>, DiskError> {
        let path = self.dir.join(REPLICA_PAGE);
        match fs::read(&path) {
            Ok(bytes) => Ok(bytes),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(Vec::new()),
            Err(error) => Err(disk_error(format!("read {}", path.display()), error)),
        }
    }

    fn write_replica_page(&mut self, block: u64, bytes: &[u8]) -> Result<(), DiskError> {
        write_replica_page(&self.dir, block, bytes)
    }

    fn read_staging_ring(&mut self) -> Result<Option<Vec<u8>>, DiskError> {
        let path = self.dir.join(STAGING_RING);
        match fs::read(&path) {
            Ok(bytes) => Ok(Some(bytes)),
            Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
            Err(error) => Err(disk_error(format!("read {}", path.display()), error)),
        }
    }

    fn remove_staging_ring(&mut self) -> Result<(), DiskError> {
        super::staging::remove_ring(&self.dir)
    }

    fn sync(&mut self) -> Result<(), DiskError> {
        for segment in &self.segments {
            let path = self.dir.join(file_name(segment.base));
            let synced = File::open(&path).and_then(|file| file.sync_data());
            synced.map_err(|e| disk_error(format!("sync {}", path.display()), e))?;
        }
        let synced = File::open(&self.dir).and_then(|shard_dir| shard_dir.sync_all());
        synced.map_err(|e| disk_error(format!("sync {}", self.dir.display()), e))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use ringmq_test_support::WAIT_TIMEOUT;

    #[test]
    fn segments_are_listed_read_and_wiped_and_leftovers_are_removed() {
        let dir = tempfile::tempdir().unwrap();
        for base in [8192u64, 0] {
            fs::write(dir.path().join(file_name(base)), vec![base as u8 | 1; 8192]).unwrap();
        }
        fs::write(dir.path().join("00000000000000016384.new"), b"half").unwrap();
        let mut files = RecoveryFiles::open(dir.path().to_owned()).unwrap();
        let bases: Vec<u64> = files.segments().unwrap().iter().map(|s| s.base).collect();
        assert_eq!(bases, [0, 8192]);
        assert!(!dir.path().join("00000000000000016384.new").exists());
        let mut out = [0; 100];
        files.read(8192 + 50, &mut out).unwrap();
        assert_eq!(out, [1; 100]);
        files.write_zeros(4096, 4096).unwrap();
        files.read(4050, &mut out).unwrap();
        assert_eq!((out[45], out[46]), (1, 0));
        assert!(files.read(8150, &mut out).is_err(), "across two segments");
        assert!(files.read(1 << 20, &mut out).is_err());
        assert_eq!(files.completed_reads.load(Ordering::Relaxed), 2, "failures are no progress");
        files.sync().unwrap();
    }

    #[test]
    fn an_index_is_replaced_whole_and_is_no_segment() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(file_name(0)), vec![0; 4096]).unwrap();
        fs::write(dir.path().join("00000000000000000000.index.new"), b"half").unwrap();
        let mut files = RecoveryFiles::open(dir.path().to_owned()).unwrap();
        assert_eq!(files.index_bytes(0), Ok(None));
        let mut out = [0; 3];
        assert!(files.read_index(0, 0, &mut out).is_err());
        for with in [1u8, 2] {
            files.write_index(0, &vec![with; 4096 * usize::from(with)]).unwrap();
            assert_eq!(files.index_bytes(0), Ok(Some(4096 * u64::from(with))));
            files.read_index(0, 4000, &mut out).unwrap();
            assert_eq!(out, [with; 3]);
        }
        assert!(files.read_index(0, 8190, &mut out).is_err(), "past the end");
        let files = RecoveryFiles::open(dir.path().to_owned()).unwrap();
        assert_eq!(files.segment_files(), [SegmentFile { base: 0, bytes: 4096 }]);
        assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 2);
    }

    #[test]
    fn spares_of_the_right_length_are_kept_up_to_the_limit() {
        let dir = tempfile::tempdir().unwrap();
        let right = (1..20).map(|number| (number * 4096, 4096));
        for (base, bytes) in [(0, 8192)].into_iter().chain(right) {
            fs::write(dir.path().join(spare_segment_name(base)), vec![0; bytes]).unwrap();
        }
        let mut files = RecoveryFiles::open(dir.path().to_owned()).unwrap();
        assert_eq!(files.segment_files(), []);
        let kept = files.take_spares(4096);
        assert!(kept.len() == SPARES_MAX && kept.iter().all(|spare| spare.bytes == 4096));
        assert_eq!(files.take_pending_removals().len(), 20 - SPARES_MAX);
    }

    #[test]
    fn recovery_waits_for_writes_of_a_dead_broker() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join(file_name(0));
        fs::write(&path, vec![0; 4096]).unwrap();
        let held = File::open(&path).unwrap();
        rustix::fs::flock(&held, rustix::fs::FlockOperation::LockShared).unwrap();
        let shard_dir = dir.path().to_owned();
        let (sender, opened) = std::sync::mpsc::channel();
        let recovery = std::thread::spawn(move || {
            let files = RecoveryFiles::open(shard_dir);
            sender.send(()).unwrap();
            files.unwrap();
        });
        assert!(opened.recv_timeout(Duration::from_millis(100)).is_err(), "it waits");
        drop(held);
        opened.recv_timeout(WAIT_TIMEOUT).unwrap();
        recovery.join().unwrap();
    }
}
