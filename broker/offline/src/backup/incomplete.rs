//! The directory of a restore until it is complete, with what a repeated restore can use.
//!
//! ```text
//! DIR/shard-incomplete-restore/SHA256   a segment, named by its part of the manifest
//! ```
//!
//! Invariants:
//! - no broker starts with the directory: it has this folder from the start, and `ringmq.toml` last;
//! - a file has only chunks of the segment that its name describes, and zeros. So it serves every
//!   restore point with that segment;
//! - nothing records what was downloaded. A chunk counts if the file's bytes have its checksum.

use std::collections::HashSet;
use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use indicatif::ProgressBar;
use ringmq_broker::file_names::{IDENTITY, INCOMPLETE_RESTORE, LOCK, file_name, shard_name};
use ringmq_core::SegmentFile;
use rustix::fs::{FlockOperation, flock};

use super::manifest::{
    BackupManifest, BackupReadError, ShardManifest, download, object_checksum, sha256,
};
use super::store::BackupStore;
use crate::copy::{bad_destination_error, list_entries, sync, write_error, write_file_durably};
use crate::directory::{
    DirectoryIdentity, LogDirectory, OPTIONAL_FILES, ShardDirectory, shard_number,
};
use crate::error::OfflineError;
use crate::report::{Reporter, bytes};
use crate::shard_copy::{SparseFileWriter, zero_and_preallocate_tail};

/// Without a terminal, progress is printed at this interval.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(10);

pub(super) struct IncompleteRestore<'a> {
    to: &'a Path,
    folder: PathBuf,
    manifest: &'a BackupManifest,
    /// The segments of each shard, and their files in the folder.
    segments: Vec<Vec<(SegmentFile, PathBuf)>>,
    _lock: File,
}

/// A progress bar on a terminal, and lines in a log.
struct RestoreProgress {
    bar: ProgressBar,
    reporter: Reporter,
    /// `None`: no lines are printed.
    printed_at: Option<Instant>,
    reused_bytes: u64,
}

impl<'a> IncompleteRestore<'a> {
    /// Begins in a new or empty directory, or continues in that of an earlier restore.
    pub(super) fn open(
        to: &'a Path,
        manifest: &'a BackupManifest,
    ) -> Result<IncompleteRestore<'a>, OfflineError> {
        let failed = |error: io::Error| write_error(to, &error);
        let folder = to.join(INCOMPLETE_RESTORE);
        fs::create_dir_all(to).map_err(failed)?;
        let lock = File::open(to).map_err(failed)?;
        if flock(&lock, FlockOperation::NonBlockingLockExclusive)
            == Err(rustix::io::Errno::WOULDBLOCK)
        {
            let message = format!("another process restores to {}", to.display());
            return Err(OfflineError::new(message, "wait for it, or stop it"));
        }
        // These are left by an interrupted `complete`, and by a broker that has refused to start.
        let is_leftover = |path: &PathBuf| {
            let name = path.file_name().unwrap_or_default().to_string_lossy();
            let name = name.trim_end_matches(".new");
            shard_number(name).is_some() || OPTIONAL_FILES.contains(&name) || name == LOCK
        };
        let mut unneeded = list_entries(to)?;
        unneeded.retain(|path| *path != folder);
        if !unneeded.iter().all(|path| folder.is_dir() && is_leftover(path)) {
            return Err(bad_destination_error(to, "is not empty"));
        }
        fs::create_dir_all(&folder).and_then(|()| sync(to)).map_err(failed)?;
        let segments: Vec<_> =
            manifest.shards.iter().map(|it| segment_files(it, &folder)).collect();
        let needed: HashSet<_> = segments.iter().flatten().map(|(_, path)| path).collect();
        unneeded.extend(list_entries(&folder)?.into_iter().filter(|path| !needed.contains(path)));
        for path in unneeded {
            fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path)).map_err(failed)?;
        }
        Ok(IncompleteRestore { to, folder, manifest, segments, _lock: lock })
    }

    /// Downloads what is missing. Returns the logs, which are still in the folder.
    pub(super) fn download(
        &self,
        store: &BackupStore,
        identity: DirectoryIdentity,
    ) -> Result<LogDirectory, BackupReadError> {
        let reporter = store.reporter;
        let bar = reporter.progress(self.manifest.bytes());
        let printed_at = bar.is_hidden().then(Instant::now);
        let mut progress = RestoreProgress { bar, reporter, printed_at, reused_bytes: 0 };
        progress.print();
        let mut shards = Vec::new();
        for ((number, shard), segments) in (0..).zip(&self.manifest.shards).zip(&self.segments) {
            for (segment, path) in segments {
                download_segment(store, shard, *segment, path, &mut progress)?;
            }
            let empty = ShardDirectory::open(&self.folder, number, Some(&identity))?;
            shards.push(ShardDirectory { segments: segments.clone(), ..empty });
        }
        progress.bar.finish_and_clear();
        progress.print();
        if progress.reused_bytes > 0 {
            let reused = bytes(progress.reused_bytes);
            reporter.inform(&format!("{reused} were there from an earlier restore"));
        }
        Ok(LogDirectory { identity: Some(identity), shards, is_open_by_broker: false })
    }

    /// Makes it a data directory with this `ringmq.toml`.
    pub(super) fn complete(self, identity: &str) -> Result<(), OfflineError> {
        let failed = |error: io::Error| write_error(self.to, &error);
        write_file_durably(IDENTITY, identity.as_bytes(), &self.folder)?;
        for (number, segments) in (0..=u16::MAX).zip(&self.segments) {
            let shard_dir = self.to.join(shard_name(number));
            fs::create_dir(&shard_dir).map_err(failed)?;
            for (segment, path) in segments {
                fs::rename(path, shard_dir.join(file_name(segment.base))).map_err(failed)?;
            }
            sync(&shard_dir).map_err(failed)?;
        }
        for name in OPTIONAL_FILES {
            if let Some(text) = self.manifest.files.get(name) {
                write_file_durably(name, text.as_bytes(), self.to)?;
            }
        }
        sync(self.to)
            .and_then(|()| fs::rename(self.folder.join(IDENTITY), self.to.join(IDENTITY)))
            .and_then(|()| fs::remove_dir(&self.folder))
            .and_then(|()| sync(self.to))
            .map_err(failed)
    }
}

fn segment_files(shard: &ShardManifest, folder: &Path) -> Vec<(SegmentFile, PathBuf)> {
    let mut files = Vec::new();
    for (&base, entry) in &shard.segments {
        let chunks = Vec::from_iter(shard.chunks.range(base..base + entry.bytes));
        let description = serde_json::to_vec(&(base, entry, chunks)).expect("it has no map");
        files.push((SegmentFile { base, bytes: entry.bytes }, folder.join(sha256(&description))));
    }
    files
}

fn download_segment(
    store: &BackupStore,
    shard: &ShardManifest,
    segment: SegmentFile,
    path: &Path,
    progress: &mut RestoreProgress,
) -> Result<(), BackupReadError> {
    let failed = |error: io::Error| write_error(path, &error);
    let SegmentFile { base, bytes } = segment;
    let mut file = SparseFileWriter::open(path).map_err(failed)?;
    let mut missing = Vec::new();
    for (&position, chunk) in shard.chunks.range(base..base + bytes) {
        // A chunk with a hole that is newer than it has other bytes here, and is downloaded again.
        let content = file.read(position - base, chunk.bytes);
        if content.is_some_and(|content| sha256(&content) == object_checksum(&chunk.object)) {
            progress.reused_bytes += chunk.bytes;
            progress.add(chunk.bytes);
        } else {
            missing.push((position, &chunk.object));
        }
    }
    let contents = download(store, missing.iter().map(|(_, object)| *object));
    for (&(position, _), content) in missing.iter().zip(contents) {
        let mut content = content?;
        let chunk_bytes = content.len() as u64;
        let index = |at: u64| at.saturating_sub(position).min(chunk_bytes) as usize;
        for &(from, length) in &shard.segments[&base].holes {
            content[index(from)..index(from + length)].fill(0);
        }
        file.write(position - base, &content).map_err(failed)?;
        progress.add(chunk_bytes);
    }
    file.finish(bytes).map_err(failed)?;
    if (base..base + bytes).contains(&shard.end_position()) {
        zero_and_preallocate_tail(path, shard.end_position() - base, bytes).map_err(failed)?;
    }
    Ok(())
}

impl RestoreProgress {
    fn add(&mut self, bytes: u64) {
        self.bar.inc(bytes);
        if self.printed_at.is_some_and(|at| at.elapsed() >= PROGRESS_INTERVAL) {
            self.print();
        }
    }

    fn print(&mut self) {
        let Some(printed_at) = &mut self.printed_at else { return };
        *printed_at = Instant::now();
        let total = self.bar.length().unwrap_or_default();
        let done = self.bar.position().min(total);
        self.reporter.inform(&format!("downloaded {} of {}", bytes(done), bytes(total)));
    }
}
