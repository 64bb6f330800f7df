//! Checks that the log's files still exist at their paths.
//!
//! A file that was removed or moved accepts writes like any other, and so does a file on a disk
//! that was unmounted under the broker. But no restart finds it, so everything written there is
//! lost.
//!
//! Invariants:
//! - a write counts as done only if its segment had its name at most [`CHECK_INTERVAL`] before;
//! - a check never waits for a disk that works: the kernel has the names of open files in memory.

use super::names::{base_of, disk_error, file_name};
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

/// Interval between checks of the path of a segment that is being written. A check takes 4 µs, a
/// small durable write some 100 µs.
pub(super) const CHECK_INTERVAL: Duration = Duration::from_millis(1);

/// Returns an error if a path does not refer to this open file.
pub(crate) fn check_same_file(path: &Path, file: impl AsFd) -> Result<(), DiskError> {
    let is_same = match (file_id(CWD, path), file_id(file.as_fd(), Path::new(""))) {
        (Ok(at_path), Ok(open)) => at_path == open,
        (Err(Errno::NOENT | Errno::NOTDIR), _) => false,
        // Other errors prove nothing, so none is reported.
        _ => true,
    };
    if is_same { Ok(()) } else { Err(missing_file_error(path)) }
}

/// Device and inode of a path, or of `base` if the path is empty.
///
/// It does not request the file's times. Since Linux 6.13, the next write would then get a new
/// timestamp, and a durable one may have to write the inode too.
fn file_id(base: BorrowedFd<'_>, path: &Path) -> Result<(u64, u64), Errno> {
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
pub(crate) fn missing_file_error(path: &Path) -> DiskError {
    let reason = "it was removed or replaced, or its folder was moved or unmounted, while the broker ran: a restart \
                  would not find what is written there. Put it back, then restart the broker";
    disk_error(format!("look for {}", path.display()), reason)
}

/// Detects that a shard's directory was removed or replaced, or that its entries changed.
#[derive(Debug)]
pub(super) struct ShardDirMonitor {
    path: PathBuf,
    last_stamp: Cell<Option<DirStamp>>,
    had_changed: Cell<bool>,
}

/// A directory's device and inode, and when its entries last changed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct DirStamp {
    device_and_inode: (u64, u64),
    mtime: (i64, i64),
}

fn read_stamp(path: &Path) -> std::io::Result<DirStamp> {
    let found = fs::metadata(path)?;
    Ok(DirStamp {
        device_and_inode: (found.dev(), found.ino()),
        mtime: (found.mtime(), found.mtime_nsec()),
    })
}

impl ShardDirMonitor {
    /// Starts monitoring the directory that is now at `path`.
    pub(super) fn new(path: PathBuf) -> ShardDirMonitor {
        ShardDirMonitor {
            last_stamp: Cell::new(read_stamp(&path).ok()),
            path,
            had_changed: Cell::new(false),
        }
    }

    /// Returns an error if the directory is missing or was replaced.
    pub(super) fn check_present(&self) -> Result<(), DiskError> {
        self.checked_stamp().map(drop)
    }

    /// Does the same as [`ShardDirMonitor::check_present`]. Returns whether the directory's entries may have
    /// changed since the last call.
    pub(super) fn poll_changed(&self) -> Result<bool, DiskError> {
        let now = self.checked_stamp()?;
        let has_changed = now.is_some() && self.last_stamp.replace(now) != now;
        // A change is reported by two calls: the clock of a file system may stand still between it
        // and the next one.
        Ok(self.had_changed.replace(has_changed) || has_changed)
    }

    fn checked_stamp(&self) -> Result<Option<DirStamp>, DiskError> {
        match (read_stamp(&self.path), self.last_stamp.get()) {
            (Ok(now), Some(before)) if now.device_and_inode != before.device_and_inode => {
                Err(missing_file_error(&self.path))
            }
            (Ok(now), _) => Ok(Some(now)),
            (Err(error), _) if error.kind() == ErrorKind::NotFound => {
                Err(missing_file_error(&self.path))
            }
            // Other errors prove nothing, so none is reported.
            (Err(_), _) => Ok(None),
        }
    }
}

/// Returns an error if one of these segments has no file in the directory.
pub(super) fn check_segments_exist(dir: &Path, segments: &[u64]) -> Result<(), DiskError> {
    // If the directory cannot be listed, nothing is known.
    let Ok(entries) = fs::read_dir(dir) else { return Ok(()) };
    let names = entries.flatten().map(|entry| entry.file_name());
    let found: BTreeSet<u64> = names.filter_map(|name| base_of(&name.to_string_lossy())).collect();
    for base in segments.iter().filter(|base| !found.contains(base)) {
        let path = dir.join(file_name(*base));
        // A listing can miss an entry while others change, so check the file itself.
        if fs::metadata(&path).is_err_and(|error| error.kind() == ErrorKind::NotFound) {
            return Err(missing_file_error(&path));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::fs::File;

    #[test]
    fn an_open_file_matches_only_its_current_path() {
        let dir = tempfile::tempdir().unwrap();
        let [path, other] = ["a", "b"].map(|name| dir.path().join(name));
        let file = File::create(&path).unwrap();
        check_same_file(&path, &file).unwrap();
        fs::rename(&path, &other).unwrap();
        check_same_file(&path, &file).unwrap_err();
        check_same_file(&other, &file).unwrap();
        fs::write(&path, b"another").unwrap();
        check_same_file(&path, &file).unwrap_err();
        // The path leads through a file.
        check_same_file(&path.join("c"), &file).unwrap_err();
    }

    #[test]
    fn changed_entries_are_detected_and_a_replaced_directory_is_an_error() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("shard");
        fs::create_dir(&path).unwrap();
        let monitor = ShardDirMonitor::new(path.clone());
        // More than one tick of the file system's clock.
        let was = fs::metadata(&path).unwrap().mtime_nsec();
        while fs::metadata(&path).unwrap().mtime_nsec() == was {
            fs::write(path.join("a"), b"").unwrap();
            fs::remove_file(path.join("a")).unwrap();
        }
        monitor.check_present().unwrap();
        assert!(monitor.poll_changed().unwrap() && monitor.poll_changed().unwrap());
        assert!(!monitor.poll_changed().unwrap());
        let moved = dir.path().join("moved");
        fs::rename(&path, &moved).unwrap();
        monitor.poll_changed().unwrap_err();
        fs::create_dir(&path).unwrap();
        monitor.check_present().unwrap_err();
        monitor.poll_changed().unwrap_err();
    }

    #[test]
    fn a_segment_that_is_missing_is_named() {
        let dir = tempfile::tempdir().unwrap();
        for base in [0, 4096, 8192] {
            fs::write(dir.path().join(file_name(base)), b"").unwrap();
        }
        check_segments_exist(dir.path(), &[0, 4096, 8192]).unwrap();
        fs::remove_file(dir.path().join(file_name(4096))).unwrap();
        check_segments_exist(dir.path(), &[0, 8192]).unwrap();
        let error = check_segments_exist(dir.path(), &[0, 4096, 8192]).unwrap_err();
        assert!(error.operation.ends_with(&file_name(4096)), "{error}");
    }
}
