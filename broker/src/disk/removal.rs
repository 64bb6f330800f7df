//! Frees the space of large files, which takes seconds. One thread does it for all executors.
//!
//! Invariants:
//! - a file is first renamed, so that the next start can finish its removal. So shutdown need not
//!   wait for this thread;
//! - space is freed in small pieces, with a pause after each that is as long as the piece took.

use rustix::fs::FallocateFlags;
use std::fs::{self, File, OpenOptions};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, Sender, channel};
use std::time::{Duration, Instant};

/// Bytes that are freed at once. A disk that is mounted with `discard` may write nothing meanwhile:
/// 25 to 50 ms for 200 MB (measured). With this length, a write waits 1 to 2 ms.
pub(super) const FREE_CHUNK_BYTES: u64 = 8 << 20;

/// Backoff after a file could not be retired or removed.
pub(super) const RETRY_BACKOFF: Duration = Duration::from_secs(1);

/// The extension of files that are being removed.
const REMOVAL_EXTENSION: &str = "leaving";

/// Queues files for the removal thread.
#[derive(Debug)]
pub(crate) struct RemovalQueue {
    /// `None` stops the thread.
    files: Sender<Option<PathBuf>>,
    is_stopping: Arc<AtomicBool>,
}

/// The removal thread, which frees queued files chunk by chunk.
#[derive(Debug)]
pub(crate) struct RemovalWorker {
    files: Receiver<Option<PathBuf>>,
    is_stopping: Arc<AtomicBool>,
}

impl RemovalQueue {
    pub(crate) fn new() -> (RemovalQueue, RemovalWorker) {
        let (sender, receiver) = channel();
        let is_stopping = Arc::new(AtomicBool::new(false));
        let remover = RemovalWorker { files: receiver, is_stopping: Arc::clone(&is_stopping) };
        (RemovalQueue { files: sender, is_stopping }, remover)
    }

    /// Removes files that nothing uses. They need not exist.
    pub(crate) fn remove(&self, paths: impl IntoIterator<Item = PathBuf>) {
        for path in paths {
            // If the thread has stopped, the next start removes the file.
            let _ = self.files.send(Some(path));
        }
    }

    /// Stops the thread without finishing the queued removals.
    pub(crate) fn stop(&self) {
        self.is_stopping.store(true, Ordering::Relaxed);
        // This fails only if the thread never started.
        let _ = self.files.send(None);
    }
}

impl RemovalWorker {
    /// Removes files until [`RemovalQueue::stop`]. Failed removals are retried while it is idle.
    pub(crate) fn run(self) {
        let remove =
            |path: &Path| rename_for_removal(path).and_then(|renamed| self.remove(&renamed));
        let mut failed: Vec<PathBuf> = Vec::new();
        loop {
            let received = match failed.is_empty() {
                true => self.files.recv().map_err(RecvTimeoutError::from),
                false => self.files.recv_timeout(RETRY_BACKOFF),
            };
            match received {
                Ok(Some(path)) => {
                    if let Err(error) = remove(&path) {
                        tracing::warn!("cannot remove {}: {error}. It is retried", path.display());
                        failed.push(path);
                    }
                }
                Err(RecvTimeoutError::Timeout) => failed.retain(|path| remove(path).is_err()),
                Ok(None) | Err(RecvTimeoutError::Disconnected) => return,
            }
        }
    }

    fn remove(&self, renamed: &Path) -> std::io::Result<()> {
        let is_running = || !self.is_stopping.load(Ordering::Relaxed);
        if let Ok(file) = OpenOptions::new().write(true).open(renamed) {
            let mut at = 0;
            let end = file.metadata()?.len();
            while at < end && is_running() {
                // Where holes are impossible, the whole file is removed at once.
                let Ok((bytes, pause)) = free_chunk(&file, at, end - at) else { break };
                at += bytes;
                std::thread::sleep(pause);
            }
        }
        if is_running() { remove_if_exists(renamed) } else { Ok(()) }
    }
}

/// Whether this is the name of a file that is being removed.
pub(super) fn is_pending_removal(path: &Path) -> bool {
    path.extension().is_some_and(|extension| extension == REMOVAL_EXTENSION)
}

/// Renames a file that is to be removed, if it exists. Returns the new name.
pub(super) fn rename_for_removal(path: &Path) -> std::io::Result<PathBuf> {
    let renamed = path.with_extension(REMOVAL_EXTENSION);
    ignore_not_found(fs::rename(path, &renamed))?;
    Ok(renamed)
}

/// Frees up to [`FREE_CHUNK_BYTES`] of an unused range. Returns the bytes freed, and how long to
/// pause in favour of writes.
pub(super) fn free_chunk(file: &File, at: u64, bytes: u64) -> std::io::Result<(u64, Duration)> {
    let flags = FallocateFlags::PUNCH_HOLE | FallocateFlags::KEEP_SIZE;
    let started = Instant::now();
    let bytes = bytes.min(FREE_CHUNK_BYTES);
    rustix::fs::fallocate(file, flags, at, bytes)?;
    Ok((bytes, started.elapsed()))
}

pub(crate) fn remove_if_exists(path: &Path) -> std::io::Result<()> {
    ignore_not_found(fs::remove_file(path))
}

pub(super) fn ignore_not_found(result: std::io::Result<()>) -> std::io::Result<()> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_removed_and_those_pending_at_shutdown_are_renamed() {
        let dir = tempfile::tempdir_in(env!("CARGO_MANIFEST_DIR")).unwrap();
        let [segment, spare, last] =
            ["1.log", "2.spare", "3.log"].map(|name| dir.path().join(name));
        for path in [&segment, &spare, &last] {
            fs::write(path, vec![7; (FREE_CHUNK_BYTES + 4096) as usize]).unwrap();
        }
        let (removals, remover) = RemovalQueue::new();
        let renamed = rename_for_removal(&segment).unwrap();
        assert!(is_pending_removal(&renamed) && !is_pending_removal(&segment));
        assert!(!is_pending_removal(Path::new("1.index.new")));
        removals.remove([renamed, spare, dir.path().join("missing.log")]);
        removals.files.send(None).unwrap();
        remover.run();
        assert!(fs::read_dir(dir.path()).unwrap().count() == 1 && last.exists());

        let (removals, remover) = RemovalQueue::new();
        removals.remove([last.clone()]);
        removals.stop();
        remover.run();
        assert!(!last.exists() && dir.path().join("3.leaving").exists());
    }
}
