//! Durability of names: a file that was created or renamed survives a crash only once its directory
//! is synced.

use anyhow::Context;
use std::fs::{self, File};
use std::io::Write;
use std::path::Path;

/// Writes a file durably, so that a crash leaves the old one or the new one.
pub(crate) fn replace_file(file: &Path, text: &str) -> anyhow::Result<()> {
    let new = file.with_added_extension("new");
    let write = || {
        let mut out = File::create(&new)?;
        out.write_all(text.as_bytes())?;
        out.sync_all()?;
        fs::rename(&new, file)
    };
    write().with_context(|| format!("cannot write {}", file.display()))?;
    sync_directory(file.parent().unwrap_or(Path::new(".")))
}

/// Makes the names in a directory durable.
pub(crate) fn sync_directory(path: &Path) -> anyhow::Result<()> {
    File::open(path)
        .and_then(|dir| dir.sync_all())
        .with_context(|| format!("cannot sync the directory {}", path.display()))
}
