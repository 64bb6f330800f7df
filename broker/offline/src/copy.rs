//! Copies a data directory, also while its broker runs. A broker can start with the
//! copy.
//!
//! Every byte is checked as it is copied. The full segments come first, then the end of each log,
//! so that the copies of all shards end at about the same time. The home shard, which has the
//! newest topics and groups, comes last. The copy of a shard is what a crash at that moment would
//! have left: the segments that the broker still needs, up to the last complete unit. What `config
//! set` changed is copied too.
//!
//! Invariants:
//! - the original is only read;
//! - the copy gets its `ringmq.toml` last and durably, because a broker refuses a directory without
//!   it.

use std::fs::{self, File};
use std::io;
use std::path::{Path, PathBuf};

use ringmq_broker::file_names::IDENTITY;

use crate::directory::{LogDirectory, OPTIONAL_FILES, read_error};
use crate::error::OfflineError;
use crate::report::Reporter;
use crate::scan::ShardScan;
use crate::shard_copy::ShardCopy;

/// Copies a data directory. Returns the original, and what was found in the copied logs.
pub fn copy_directory(
    from: &Path,
    to: &Path,
    reporter: Reporter,
) -> Result<(LogDirectory, Vec<ShardScan>), OfflineError> {
    let source = LogDirectory::find(from, reporter)?;
    if !from.join(IDENTITY).is_file() {
        let message = format!("{} has no {IDENTITY}", from.display());
        return Err(OfflineError::usage(message, "name the whole data directory of a broker"));
    }
    if let Some(shard_dir) = source.shards.iter().find(|shard_dir| shard_dir.missing) {
        let message = format!(
            "{} is missing or empty, so a copy would lack its messages",
            shard_dir.path.display()
        );
        return Err(OfflineError::new(
            message,
            "mount its disk, or give it up with `ringmq log salvage`",
        ));
    }
    let is_new = create_empty_destination(from, to)?;
    let copied = copy_files(&source, from, to, reporter)
        .inspect_err(|_| remove_incomplete_copy(to, is_new))?;
    Ok((source, copied))
}

/// Creates the new directory. It must be empty and outside of the original. Returns false if it existed.
fn create_empty_destination(from: &Path, to: &Path) -> Result<bool, OfflineError> {
    check_not_inside_source(from, to)?;
    let is_new = !to.exists();
    fs::create_dir_all(to).map_err(|error| write_error(to, &error))?;
    if !list_entries(to)?.is_empty() {
        return Err(bad_destination_error(to, "is not empty"));
    }
    Ok(is_new)
}

pub(crate) fn check_not_inside_source(from: &Path, to: &Path) -> Result<(), OfflineError> {
    let absolute = std::path::absolute(to)?;
    let parent = absolute.ancestors().find_map(|path| fs::canonicalize(path).ok());
    if parent
        .is_some_and(|parent| fs::canonicalize(from).is_ok_and(|from| parent.starts_with(from)))
    {
        return Err(bad_destination_error(to, "is inside the directory that is copied"));
    }
    Ok(())
}

pub(crate) fn bad_destination_error(to: &Path, reason: &str) -> OfflineError {
    OfflineError::usage(format!("{} {reason}", to.display()), "name a new directory for the copy")
}

/// Lists a directory, without `lost+found`.
pub(crate) fn list_entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
    let paths = fs::read_dir(dir)?.map(|entry| entry.map(|entry| entry.path()));
    paths.filter(|path| !path.as_ref().is_ok_and(|path| path.ends_with("lost+found"))).collect()
}

/// Removes an incomplete copy. If this fails, a broker and the next copy reject what is left.
fn remove_incomplete_copy(to: &Path, is_new: bool) {
    for path in list_entries(to).unwrap_or_default() {
        let _ = fs::remove_file(&path).or_else(|_| fs::remove_dir_all(&path));
    }
    if is_new {
        let _ = fs::remove_dir(to);
    }
}

fn copy_files(
    source: &LogDirectory,
    from: &Path,
    to: &Path,
    reporter: Reporter,
) -> Result<Vec<ShardScan>, OfflineError> {
    let bar = reporter.progress(source.bytes());
    let mut shards = Vec::new();
    for shard_dir in &source.shards {
        let to = to.join(shard_dir.path.file_name().unwrap_or_default());
        shards.push(ShardCopy::begin(shard_dir, &to, source.is_open_by_broker)?);
    }
    for shard in &mut shards {
        shard.copy_full_segments(&bar)?;
    }
    let mut copied = Vec::new();
    for shard in shards.into_iter().rev() {
        copied.push(shard.finish(&bar)?);
    }
    copied.reverse();
    bar.finish_and_clear();
    for name in OPTIONAL_FILES.into_iter().filter(|name| from.join(name).is_file()) {
        copy_file(name, from, to)?;
    }
    copy_file(IDENTITY, from, to)?;
    Ok(copied)
}

fn copy_file(name: &str, from: &Path, to: &Path) -> Result<(), OfflineError> {
    let text = fs::read(from.join(name)).map_err(|error| read_error(from, &error))?;
    write_file_durably(name, &text, to)
}

/// Writes a file durably, after all else in its directory.
pub(crate) fn write_file_durably(name: &str, text: &[u8], to: &Path) -> Result<(), OfflineError> {
    sync(to)
        .and_then(|()| ringmq_text::atomic_file::replace(&to.join(name), text))
        .map(drop)
        .map_err(|error| write_error(to, &error))
}

/// Makes a file or a directory's entries durable.
pub(crate) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The failure of a write to the copy.
pub(crate) fn write_error(path: &Path, error: &io::Error) -> OfflineError {
    let message = format!("cannot write {}: {error}", path.display());
    OfflineError::new(message, "free space on this disk, or choose another one")
}
