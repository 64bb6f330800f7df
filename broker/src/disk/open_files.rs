//! How many files a shard keeps open, and what happens when the process can open no more.
//!
//! The budget should prevent that, but slow transfers, other threads or other processes can use up
//! the rest.
//!
//! Invariants:
//! - a shortage is never reported to a shard, which would take it for a full or broken disk. The
//!   operation waits, and every shard closes its idle files within a tick;
//! - the segments that are written stay open, so no write needs a new descriptor.

use crate::sys::runtime::IoRuntime;
use std::fmt::Display;
use std::io;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::{Duration, Instant};

/// Backoff after a file could not be opened for lack of descriptors.
pub(crate) const SHORTAGE_BACKOFF: Duration = Duration::from_millis(50);
/// Shortages are logged at most this often.
const LOG_INTERVAL: Duration = Duration::from_secs(60);
/// A segment is open to read, to write durably, and for transfers.
const FILES_PER_SEGMENT: usize = 3;
/// A shard's staging ring, its connection to the master, and files that are being made or removed.
const OTHER_FILES: usize = 4;

/// Like the limit of open files, this belongs to the process.
static SHORTAGES: AtomicU64 = AtomicU64::new(0);

/// Maximum numbers of one shard's segments and indexes with open files.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct ShardFileLimits {
    pub(crate) segments: usize,
    pub(crate) indexes: usize,
}

impl ShardFileLimits {
    /// The active segment, the next one, and one that is read.
    pub(crate) const MIN: ShardFileLimits = ShardFileLimits { segments: 3, indexes: 2 };
    /// Opening a segment again costs two system calls. A look-up by key reads all indexes, and opening
    /// one takes longer than reading its page: with 16, each look-up in 10 GiB (40 segments) opened
    /// and closed 40.
    pub(crate) const MAX: ShardFileLimits = ShardFileLimits { segments: 32, indexes: 96 };

    /// The limits for a shard that may have this many files open.
    pub(crate) fn within(files: usize) -> ShardFileLimits {
        let (min, max) = (ShardFileLimits::MIN, ShardFileLimits::MAX);
        let spare = files.saturating_sub(min.files());
        let segments = (min.segments + spare / 2 / FILES_PER_SEGMENT).min(max.segments);
        let indexes = min.indexes + spare - (segments - min.segments) * FILES_PER_SEGMENT;
        ShardFileLimits { segments, indexes: indexes.min(max.indexes) }
    }

    /// The files that a shard with these limits has open at most.
    pub(crate) const fn files(self) -> usize {
        FILES_PER_SEGMENT * self.segments + self.indexes + OTHER_FILES
    }
}

/// Whether an error is for lack of descriptors. If so, the shards will close their idle files.
pub(crate) fn note_if_shortage(error: &impl Display) -> bool {
    static LOGGED_AT: Mutex<Option<Instant>> = Mutex::new(None);
    // The errors of the log have their cause only as text.
    let text = format!("{error:#}");
    let is_cause = |code| text.contains(&io::Error::from_raw_os_error(code).to_string());
    if !is_cause(libc::EMFILE) && !is_cause(libc::ENFILE) {
        return false;
    }
    SHORTAGES.fetch_add(1, Ordering::Relaxed);
    let mut logged_at = LOGGED_AT.lock().unwrap_or_else(PoisonError::into_inner);
    if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
        *logged_at = Some(Instant::now());
        tracing::warn!(
            "out of open files: {text}. Idle files are closed, and the operation waits. Raise \
             `ulimit -n` (reported once in {LOG_INTERVAL:?})"
        );
    }
    true
}

/// A number that changes with each shortage.
pub(crate) fn shortage_count() -> u64 {
    SHORTAGES.load(Ordering::Relaxed)
}

/// Repeats an operation while it fails for lack of descriptors.
pub(crate) async fn retry_in_shortage<T, E: Display, F: Future<Output = Result<T, E>>>(
    runtime: &IoRuntime,
    mut attempt: impl FnMut() -> F,
) -> Result<T, E> {
    loop {
        match attempt().await {
            Err(error) if note_if_shortage(&error) => runtime.sleep(SHORTAGE_BACKOFF).await,
            result => return result,
        }
    }
}
