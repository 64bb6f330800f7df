//! Checks that the log's files still have their names.
//!
//! A file that was removed or moved accepts writes like any other, and so does a file on a disk
//! that was unmounted under the broker. But no restart finds it, so everything written there is
//! lost.
//!
//! Invariants:
//! - a write counts as done only if its segment had its name at most [`LOOK_EVERY`] before;
//! - a check never waits for a disk that works: the kernel has the names of open files in memory.

use super::names::{base_of, failed, file_name};
use ringmq_core::DiskError;
use rustix::fs::{AtFlags, CWD, StatxFlags};
use rustix::io::Errno;
use std::cell::Cell;
use std::collections::BTreeSet;
use std::fs;
use std::io::ErrorKind;
use std::os::fd::{AsFd, BorrowedFd};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

/// Pause between two checks of the name of a segment that is being written. A check takes 4 µs, a
/// small durable write some 100 µs.
pub(super) const LOOK_EVERY: Duration = Duration::from_millis(1);

/// Returns an error if a path does not lead to this open file.
pub(crate) fn leads_to(path: &Path, file: impl AsFd) -> Result<(), DiskError> {
    let is_there = match (identity(CWD, path), identity(file.as_fd(), Path::new(""))) {
        (Ok(there), Ok(open)) => there == open,
        (Err(Errno::NOENT | Errno::NOTDIR), _) => false,
        // Unknown, so nothing is reported.
        _ => true,
    };
    if is_there { Ok(()) } else { Err(is_gone(path)) }
}

/// Device and inode of a path, or of `base` if the path is empty.
///
/// It does not ask for the file's times. Since Linux 6.13, the next write would then get a new
/// timestamp, and a durable one may have to write the inode too.
fn identity(base: BorrowedFd<'_>, path: &Path) -> Result<(u64, u64), Errno> {
    match rustix::fs::statx(base, path, AtFlags::EMPTY_PATH, StatxFlags::INO) {
        Ok(found) => {
            Ok((rustix::fs::makedev(found.stx_dev_major, found.stx_dev_minor), found.stx_ino))
        }
        // Old seccomp profiles refuse `statx`.
        Err(_) => rustix::fs::statat(base, path, AtFlags::EMPTY_PATH)
            .map(|found| (found.st_dev, found.st_ino)),
    }
}

/// Returns the error for a missing file.
pub(crate) fn is_gone(path: &Path) -> DiskError {
    let reason = "it was removed or replaced, or its folder was moved or unmounted, while the broker ran: a restart \
                  would not find what is written there. Put it back, then restart the broker";
    failed(format!("look for {}", path.display()), reason)
}

/// A shard's folder, which is checked regularly.
#[derive(Debug)]
pub(super) struct Folder {
    path: PathBuf,
    seen: Cell<Option<Seen>>,
    had_changed: Cell<bool>,
}

/// The identity of the folder, and when a name in it changed last.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Seen {
    is: (u64, u64),
    changed: (i64, i64),
}

fn seen(path: &Path) -> std::io::Result<Seen> {
    let found = fs::metadata(path)?;
    Ok(Seen { is: (found.dev(), found.ino()), changed: (found.mtime(), found.mtime_nsec()) })
}

impl Folder {
    /// Remembers the folder that has this path.
    pub(super) fn new(path: PathBuf) -> Folder {
        Folder { seen: Cell::new(seen(&path).ok()), path, had_changed: Cell::new(false) }
    }

    /// Returns an error if it is missing, or another folder has its path.
    pub(super) fn is_there(&self) -> Result<(), DiskError> {
        self.see().map(drop)
    }

    /// Does the same as [`Folder::is_there`]. Returns whether names in it may have changed since
    /// the last call.
    pub(super) fn look(&self) -> Result<bool, DiskError> {
        let now = self.see()?;
        let has_changed = now.is_some() && self.seen.replace(now) != now;
        // A change counts for two calls: the clock of a file system may stand still between it and
        // the next one.
        Ok(self.had_changed.replace(has_changed) || has_changed)
    }

    fn see(&self) -> Result<Option<Seen>, DiskError> {
        match (seen(&self.path), self.seen.get()) {
            (Ok(now), Some(before)) if now.is != before.is => Err(is_gone(&self.path)),
            (Ok(now), _) => Ok(Some(now)),
            (Err(error), _) if error.kind() == ErrorKind::NotFound => Err(is_gone(&self.path)),
            // Unknown, so nothing is reported.
            (Err(_), _) => Ok(None),
        }
    }
}

/// Returns an error if one of these segments has no file in the folder.
pub(super) fn are_there(folder: &Path, segments: &[u64]) -> Result<(), DiskError> {
    // If the folder cannot be listed, nothing is known.
    let Ok(entries) = fs::read_dir(folder) else { return Ok(()) };
    let names = entries.flatten().map(|entry| entry.file_name());
    let found: BTreeSet<u64> = names.filter_map(|name| base_of(&name.to_string_lossy())).collect();
    for base in segments.iter().filter(|base| !found.contains(base)) {
        let path = folder.join(file_name(*base));
        // The list may lack a name while others change.
        if fs::metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Err(is_gone(&path));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn a_file_is_there_under_its_own_name_only() {
        let dir = tempfile::tempdir().unwrap();
        let [path, other] = ["a", "b"].map(|name| dir.path().join(name));
        let file = File::create(&path).unwrap();
        leads_to(&path, &file).unwrap();
        fs::rename(&path, &other).unwrap();
        leads_to(&path, &file).unwrap_err();
        leads_to(&other, &file).unwrap();
        fs::write(&path, b"another").unwrap();
        leads_to(&path, &file).unwrap_err();
        // The path leads through a file.
        leads_to(&path.join("c"), &file).unwrap_err();
    }

    #[test]
    fn a_folder_is_looked_through_when_names_changed_and_refused_when_it_is_another() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard");
        fs::create_dir(&path).unwrap();
        let folder = Folder::new(path.clone());
        // More than one tick of the file system's clock.
        let was = fs::metadata(&path).unwrap().mtime_nsec();
        while fs::metadata(&path).unwrap().mtime_nsec() == was {
            fs::write(path.join("a"), b"").unwrap();
            fs::remove_file(path.join("a")).unwrap();
        }
        folder.is_there().unwrap();
        assert!(folder.look().unwrap() && folder.look().unwrap());
        assert!(!folder.look().unwrap());
        let moved = dir.path().join("moved");
        fs::rename(&path, &moved).unwrap();
        folder.look().unwrap_err();
        fs::create_dir(&path).unwrap();
        folder.is_there().unwrap_err();
        folder.look().unwrap_err();
    }

    #[test]
    fn a_segment_that_is_missing_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for base in [0, 4096, 8192] {
            fs::write(dir.path().join(file_name(base)), b"").unwrap();
        }
        are_there(dir.path(), &[0, 4096, 8192]).unwrap();
        fs::remove_file(dir.path().join(file_name(4096))).unwrap();
        are_there(dir.path(), &[0, 8192]).unwrap();
        let error = are_there(dir.path(), &[0, 4096, 8192]).unwrap_err();
        assert!(error.operation.ends_with(&file_name(4096)), "{error}");
    }
}
