//! Where a restore point is kept while `topic restore` reads it.
//!
//! Invariants:
//! - an incomplete download stays, and a repetition of the command finds it;
//! - a complete one is deleted, and is never taken for the point that a later command chooses.

use std::fs::{self, DirBuilder, File, TryLockError};
use std::io;
use std::os::unix::fs::{DirBuilderExt, MetadataExt};
use std::path::{Path, PathBuf};

use ringmq_broker::file_names::{IDENTITY, INCOMPLETE_RESTORE};

use super::manifest::sha256;
use super::url::StoreUrl;
use crate::copy::write_error;
use crate::error::OfflineError;
use crate::report::Reporter;

/// The directory of one download. It is deleted when it is dropped, unless it is incomplete.
#[derive(Debug)]
pub struct DownloadDirectory {
    path: PathBuf,
    reporter: Reporter,
    _lock: File,
}

impl DownloadDirectory {
    /// Creates the directory for this backup and topic in `parent`, or finds it again.
    pub fn open(
        parent: &Path,
        url: &StoreUrl,
        topic: &str,
        reporter: Reporter,
    ) -> Result<DownloadDirectory, OfflineError> {
        let name = sha256(format!("{topic} {}", url.as_str()).as_bytes());
        let path = parent.join(format!("ringmq-restore-{}", &name[..12]));
        let failed = |error: io::Error| write_error(&path, &error);
        DirBuilder::new().recursive(true).mode(0o700).create(&path).map_err(failed)?;
        // The name can be predicted, and the parent may be shared.
        let found = fs::symlink_metadata(&path).map_err(failed)?;
        if !found.is_dir() || found.uid() != nix::unistd::geteuid().as_raw() {
            let message = format!("{} is not a directory of this user", path.display());
            return Err(OfflineError::new(message, "remove it, or name another --download-dir"));
        }
        let lock = File::open(&path).map_err(failed)?;
        if let Err(TryLockError::WouldBlock) = lock.try_lock() {
            let message = format!("a restore of {topic} already downloads to {}", path.display());
            return Err(OfflineError::new(message, "wait for it, and name each source once"));
        }
        let directory = DownloadDirectory { path: path.clone(), reporter, _lock: lock };
        if directory.data_dir().join(IDENTITY).exists() {
            fs::remove_dir_all(directory.data_dir()).map_err(failed)?;
        }
        Ok(directory)
    }

    /// Where the point is restored to.
    pub fn data_dir(&self) -> PathBuf {
        self.path.join("data")
    }
}

impl Drop for DownloadDirectory {
    fn drop(&mut self) {
        let shown = self.path.display();
        if self.data_dir().join(INCOMPLETE_RESTORE).exists() {
            self.reporter.note(&format!("a repetition continues the download in {shown}"));
        } else if let Err(error) = fs::remove_dir_all(&self.path) {
            self.reporter.warn(&format!("cannot delete {shown}: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_an_incomplete_download_is_found_again() {
        let parent = tempfile::tempdir().expect("a directory");
        let url = StoreUrl::new("s3://backups/a");
        let open = || DownloadDirectory::open(parent.path(), &url, "orders", Reporter::SILENT);
        let first = open().expect("it is new");
        assert!(open().is_err(), "one command at a time");
        let data_dir = first.data_dir();
        fs::create_dir_all(data_dir.join(INCOMPLETE_RESTORE)).expect("can be written");
        drop(first);

        let second = open().expect("it continues");
        fs::remove_dir(second.data_dir().join(INCOMPLETE_RESTORE)).expect("it was kept");
        drop(second);
        assert_eq!(fs::read_dir(parent.path()).expect("can be read").count(), 0);

        fs::create_dir_all(&data_dir).expect("can be written");
        fs::write(data_dir.join(IDENTITY), "").expect("can be written");
        assert!(!open().expect("it begins anew").data_dir().exists());
    }
}
