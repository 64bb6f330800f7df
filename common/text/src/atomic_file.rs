//! Atomic file replacement: a crash leaves the old content or the new one.
//!
//! The temporary file is `NAME.new`, so one that a crash left behind is overwritten, and a path may
//! have only one writer at a time.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::path::Path;

/// Replaces or creates a file durably, and returns it open for writing.
pub fn replace(path: &Path, content: &[u8]) -> io::Result<File> {
    let file = write_and_rename(path, content)?;
    sync_parent(path)?;
    Ok(file)
}

/// Like [`replace`], but the caller must sync the directory.
pub fn write_and_rename(path: &Path, content: &[u8]) -> io::Result<File> {
    let temp_path = path.with_added_extension("new");
    let mut file = File::create(&temp_path)?;
    file.write_all(content)?;
    file.sync_all()?;
    fs::rename(&temp_path, path)?;
    Ok(file)
}

/// Makes a rename to `path` durable. Only Unix can sync a directory.
pub fn sync_parent(path: &Path) -> io::Result<()> {
    match path.parent().filter(|_| cfg!(unix)) {
        Some(directory) if directory.as_os_str().is_empty() => File::open(".")?.sync_all(),
        Some(directory) => File::open(directory)?.sync_all(),
        None => Ok(()),
    }
}
