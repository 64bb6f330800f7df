//! `log copy`: copies a data directory, also while its broker runs. A broker can start with the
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
use std::time::Instant;

use ringmq_args::{GlobalOptions, LogBackupRestoreArgs};
use ringmq_broker::file_names::IDENTITY;
use ringmq_terminal::failure::CommandError;

use super::directory::{LogDirectory, OPTIONAL_FILES, read_error};
use super::scan::{self, ShardScan};
use super::shard_copy::ShardCopy;
use super::verify;

pub(super) fn run(args: &LogBackupRestoreArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let from = LogDirectory::find(&args.from)?;
    if !args.from.join(IDENTITY).is_file() {
        let message = format!("{} has no {IDENTITY}", args.from.display());
        return Err(CommandError::usage(message, "name the whole data directory of a broker"));
    }
    if let Some(shard_dir) = from.shards.iter().find(|shard_dir| shard_dir.missing) {
        let message = format!(
            "{} is missing or empty, so a copy would lack its messages",
            shard_dir.path.display()
        );
        return Err(CommandError::new(
            message,
            "mount its disk, or give it up with `ringmq log salvage`",
        ));
    }
    let is_new = create_empty_destination(&args.from, &args.to)?;
    let started_at = Instant::now();
    let copied = copy_directory(&from, args, global)
        .inspect_err(|_| remove_incomplete_copy(&args.to, is_new))?;
    let segments = copied.iter().flat_map(|shard| &shard.report.segments);
    let total = segments.map(|segment| segment.bytes).sum();
    verify::print_report(
        "copy",
        from.is_open_by_broker,
        total,
        &copied,
        started_at.elapsed(),
        global,
    )?;
    if !global.quiet {
        eprintln!("a broker can use {} as its data directory", args.to.display());
    }
    scan::fail_if_corrupt(&copied)
}

/// Creates the new directory. It must be empty and outside of the original. Returns false if it existed.
fn create_empty_destination(from: &Path, to: &Path) -> Result<bool, CommandError> {
    check_not_inside_source(from, to)?;
    let is_new = !to.exists();
    fs::create_dir_all(to).map_err(|error| write_error(to, &error))?;
    if !list_entries(to)?.is_empty() {
        return Err(bad_destination_error(to, "is not empty"));
    }
    Ok(is_new)
}

pub(super) fn check_not_inside_source(from: &Path, to: &Path) -> Result<(), CommandError> {
    let absolute = std::path::absolute(to)?;
    let parent = absolute.ancestors().find_map(|path| fs::canonicalize(path).ok());
    if parent
        .is_some_and(|parent| fs::canonicalize(from).is_ok_and(|from| parent.starts_with(from)))
    {
        return Err(bad_destination_error(to, "is inside the directory that is copied"));
    }
    Ok(())
}

pub(super) fn bad_destination_error(to: &Path, reason: &str) -> CommandError {
    CommandError::usage(format!("{} {reason}", to.display()), "name a new directory for the copy")
}

/// Lists a directory, without `lost+found`.
pub(super) fn list_entries(dir: &Path) -> io::Result<Vec<PathBuf>> {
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

fn copy_directory(
    from: &LogDirectory,
    args: &LogBackupRestoreArgs,
    global: &GlobalOptions,
) -> Result<Vec<ShardScan>, CommandError> {
    let bar = scan::progress_bar(from.bytes(), global.quiet);
    let mut shards = Vec::new();
    for shard_dir in &from.shards {
        let to = args.to.join(shard_dir.path.file_name().unwrap_or_default());
        shards.push(ShardCopy::begin(shard_dir, &to, from.is_open_by_broker)?);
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
    for name in OPTIONAL_FILES.into_iter().filter(|name| args.from.join(name).is_file()) {
        copy_file(name, &args.from, &args.to)?;
    }
    copy_file(IDENTITY, &args.from, &args.to)?;
    Ok(copied)
}

fn copy_file(name: &str, from: &Path, to: &Path) -> Result<(), CommandError> {
    let text = fs::read(from.join(name)).map_err(|error| read_error(from, &error))?;
    write_file_durably(name, &text, to)
}

/// Writes a file durably, after all else in its directory.
pub(super) fn write_file_durably(name: &str, text: &[u8], to: &Path) -> Result<(), CommandError> {
    sync(to)
        .and_then(|()| ringmq_text::atomic_file::replace(&to.join(name), text))
        .map(drop)
        .map_err(|error| write_error(to, &error))
}

/// Makes a file or a directory's entries durable.
pub(super) fn sync(path: &Path) -> io::Result<()> {
    File::open(path)?.sync_all()
}

/// The failure of a write to the copy.
pub(super) fn write_error(path: &Path, error: &io::Error) -> CommandError {
    let message = format!("cannot write {}: {error}", path.display());
    CommandError::new(message, "free space on this disk, or choose another one")
}
