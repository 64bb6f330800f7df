//! Durability of names: a file that was created or renamed survives a crash only once its directory
//! is synced.

use anyhow::Context;
use std::fs::File;
use std::path::Path;

/// Makes the names in a directory durable.
pub(crate) fn sync_directory(path: &Path) -> anyhow::Result<()> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .with_context(|| format!("cannot sync the directory {}", path.display()))
}
