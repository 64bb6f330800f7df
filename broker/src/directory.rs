//! Durability of directory entries: a file that was created or renamed survives a crash only once
//! its directory is synced.

use anyhow::Context;
use std::fs::{self, File};
use std::io::ErrorKind;
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

/// Writes a file durably, so that a crash leaves the old one or the new one.
pub(crate) fn replace_file(file: &Path, text: &str) -> anyhow::Result<()> {
    ringmq_text::atomic_file::write_and_rename(file, text.as_bytes())
        .with_context(|| format!("cannot write {}", file.display()))?;
    sync_directory(file.parent().unwrap_or(Path::new(".")))
}

/// Makes the entries in a directory durable.
pub(crate) fn sync_directory(path: &Path) -> anyhow::Result<()> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .with_context(|| format!("cannot sync the directory {}", path.display()))
}

/// Syncs all ancestors of `path`: an earlier start may have created them and failed before it
/// synced them.
pub(crate) fn sync_ancestors(path: &Path) -> anyhow::Result<()> {
    for dir in path.ancestors().skip(1) {
        match File::open(dir).and_then(|dir| dir.sync_all()) {
            // A broker can read and sync the directories that it made. One that it cannot read
            // existed before.
            Err(error)
                if matches!(
                    error.kind(),
                    ErrorKind::PermissionDenied | ErrorKind::InvalidInput
                ) => {}
            synced => {
                synced.with_context(|| format!("cannot sync the directory {}", dir.display()))?
            }
        }
    }
    Ok(())
}

/// Creates a data directory that other users of the host cannot read. One that exists keeps its
/// mode.
pub(crate) fn create_private_dir(path: &Path) -> anyhow::Result<()> {
    let parent = path.parent().map_or(Ok(()), fs::create_dir_all);
    parent
        .and_then(|()| fs::DirBuilder::new().recursive(true).mode(0o750).create(path))
        .with_context(|| format!("cannot make the data directory {}", path.display()))
}
