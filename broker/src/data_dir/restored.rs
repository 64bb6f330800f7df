//! Remembers that logs may have lost their ends, until their queues have jumped over the offsets of
//! the lost messages.
//!
//! The file [`RESTORED`] lists the shards concerned. An empty one stands for all, and can be made on a
//! full disk.
//!
//! Invariants:
//! - a restored directory has no lock file, or a copy of one, and gets the marker durably before it
//!   gets its own. A snapshot of a whole file system looks like a power failure;
//! - the marker goes only when each of its shards has a durable epoch as a master, or has caught up
//!   with another master. So a crash can repeat a jump, but not leave one out.

use super::{IDENTITY, LOCK};
use crate::directory::{replace_file, sync_directory};
use crate::disk::removal::remove_if_exists;
use anyhow::Context;
use std::collections::BTreeSet;
use std::fs::{self, Metadata};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::UNIX_EPOCH;

/// Marker file: the logs may be missing their newest messages, and no master has run on them since.
pub const RESTORED: &str = "restored";

/// The shards of an open directory that its marker names, and that have not settled yet.
#[derive(Debug)]
pub(crate) struct RestoredShards {
    path: PathBuf,
    shards: Mutex<BTreeSet<u16>>,
}

/// Whether no broker has run in this data directory since it was copied or promoted. Fails if its files
/// cannot be read: a start would replace the lock file's evidence, and reuse the offsets of lost messages.
pub(crate) fn is_restored(path: &Path) -> anyhow::Result<bool> {
    let (identity, lock) = (path.join(IDENTITY), path.join(LOCK));
    if !identity.try_exists().with_context(|| format!("cannot read {}", identity.display()))? {
        return Ok(false);
    }
    let (bytes, metadata) = match fs::read(&lock).and_then(|it| Ok((it, fs::metadata(&lock)?))) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(true),
        read => read.with_context(|| {
            format!("cannot read {}, which tells whether the directory is a copy", lock.display())
        })?,
    };
    let text = String::from_utf8_lossy(&bytes);
    let times = text.lines().nth(1).zip(birth_time(&metadata));
    Ok(times.is_some_and(|(noted, actual)| noted != actual))
}

/// The second line of the lock file, which no copy of that file can keep true. Not every file system
/// has birth times.
pub(super) fn birth_time(lock: &Metadata) -> Option<String> {
    Some(lock.created().ok()?.duration_since(UNIX_EPOCH).ok()?.as_nanos().to_string())
}

/// Marks a directory that [`is_restored`].
pub(super) fn mark_if_restored(path: &Path) -> anyhow::Result<()> {
    if is_restored(path)? {
        replace_file(&path.join(RESTORED), "")?;
    }
    Ok(())
}

/// Marks these shards, beside those that are marked already.
pub(super) fn mark_shards(path: &Path, count: u16, shards: &[u16]) -> anyhow::Result<()> {
    let mut all = read_shards(path, count)?;
    all.extend(shards);
    if all.is_empty() {
        return Ok(());
    }
    replace_file(&path.join(RESTORED), &String::from_iter(all.iter().map(|it| format!("{it}\n"))))
}

fn read_shards(path: &Path, count: u16) -> anyhow::Result<BTreeSet<u16>> {
    let file = path.join(RESTORED);
    let text = match fs::read(&file) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Ok(BTreeSet::new()),
        text => text.with_context(|| format!("cannot read {}", file.display()))?,
    };
    let number = |line: &str| line.parse().ok().filter(|shard| *shard < count);
    let listed: Option<BTreeSet<u16>> =
        String::from_utf8_lossy(&text).lines().map(number).collect();
    Ok(listed.filter(|it| !it.is_empty()).unwrap_or_else(|| (0..count).collect()))
}

impl RestoredShards {
    pub(super) fn read(path: &Path, count: u16) -> anyhow::Result<RestoredShards> {
        Ok(RestoredShards { path: path.to_owned(), shards: Mutex::new(read_shards(path, count)?) })
    }

    fn shards(&self) -> MutexGuard<'_, BTreeSet<u16>> {
        self.shards.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether this shard's log may be missing its newest messages.
    pub(crate) fn contains(&self, shard: u16) -> bool {
        self.shards().contains(&shard)
    }

    /// Marks all shards for the next start. Nothing settles them before it.
    pub(crate) fn mark_for_next_start(&self) -> anyhow::Result<()> {
        let mut shards = self.shards();
        replace_file(&self.path.join(RESTORED), "")?;
        shards.clear();
        Ok(())
    }

    /// Records that a shard needs no further jump. The last one removes the marker.
    pub(crate) fn settle(&self, shard: u16) {
        let mut shards = self.shards();
        if shards.remove(&shard) && shards.is_empty() {
            let removed = remove_if_exists(&self.path.join(RESTORED)).map_err(anyhow::Error::from);
            if let Err(error) = removed.and_then(|_| sync_directory(&self.path)) {
                tracing::warn!("cannot remove {RESTORED}, so queues will jump again: {error:#}");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::data_dir::{DataDir, DataDirOwner};

    #[test]
    fn a_copy_stays_marked_through_starts_until_all_its_shards_have_settled() {
        let dir = tempfile::tempdir().unwrap();
        let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };
        let open = || DataDir::open(dir.path(), owner, 2, None).unwrap();
        let marked = || {
            let opened = open();
            [0, 1].map(|shard| opened.restored.contains(shard))
        };
        assert_eq!([marked(), marked()], [[false; 2]; 2]);
        fs::remove_file(dir.path().join(LOCK)).unwrap();
        open().restored.settle(0);
        assert_eq!(marked(), [true; 2]);
        let opened = open();
        (0..2).for_each(|shard| opened.restored.settle(shard));
        drop(opened);
        assert_eq!(marked(), [false; 2]);
        mark_shards(dir.path(), 2, &[1]).unwrap();
        assert_eq!(marked(), [false, true]);
    }

    #[test]
    fn an_unreadable_lock_file_does_not_pass_for_an_original() {
        let dir = tempfile::tempdir().unwrap();
        fs::write(dir.path().join(IDENTITY), "").unwrap();
        // Unlike permissions, this also fails the reads of root.
        fs::create_dir(dir.path().join(LOCK)).unwrap();
        let error = mark_if_restored(dir.path()).unwrap_err().to_string();
        assert!(error.contains("whether the directory is a copy"), "{error}");
    }

    #[test]
    fn a_lock_file_that_was_born_later_than_it_says_is_a_copy() {
        let dir = tempfile::tempdir().unwrap();
        let owner = DataDirOwner { cluster: "c", broker: "b", broker_id: 0 };
        drop(DataDir::open(dir.path(), owner, 1, None).unwrap());
        let lock = dir.path().join(LOCK);
        let born = birth_time(&fs::metadata(&lock).unwrap());
        assert_eq!(fs::read_to_string(&lock).unwrap().lines().nth(1), born.as_deref());
        assert!(!is_restored(dir.path()).unwrap());
        // Release 0.5.0 writes only its process ID.
        for (text, is_copy) in [("7\n", false), ("7\n1\n", born.is_some())] {
            fs::write(&lock, text).unwrap();
            let opened = DataDir::open(dir.path(), owner, 1, None).unwrap();
            assert_eq!(opened.restored.contains(0), is_copy);
        }
    }
}
