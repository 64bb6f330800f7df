//! `log`: the verbs that read a broker's files without the broker, and what they print. The crate
//! `ringmq-offline` does their work.
//!
//! Invariant: only `repair`, `move`, `salvage` and `promote` change a broker's files, and only while it
//! is stopped.

mod backup;
mod diff;
mod dump;
mod inspect;
mod live_queue;
mod promote;
mod repair;
mod salvage;
pub(super) mod topic_restore;
mod trash;
mod truncated;
mod verify;

use std::path::Path;
use std::time::Instant;

use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};
use ringmq_args::{GlobalOptions, LogBackupRestoreArgs, LogVerb, MoveShardToDiskArgs};
use ringmq_commands::block_on_command;
use ringmq_offline::backup::StoreUrl;
use ringmq_offline::directory::LogDirectory;
use ringmq_offline::{OfflineError, OfflineErrorKind, Reporter};
use ringmq_terminal::failure::{CommandError, CommandExit};

pub(super) fn run(verb: &LogVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    match verb {
        LogVerb::Inspect { dir, access } => match StoreUrl::from_argument(dir) {
            Some(url) => backup::inspect(&url, access, global),
            None => inspect::run(dir, global),
        },
        LogVerb::Verify { dir, access } => match StoreUrl::from_argument(dir) {
            Some(url) => backup::verify(&url, access, global),
            None => verify::run(dir, global),
        },
        LogVerb::Copy(args) => copy(args, global),
        LogVerb::Move(args) => move_shard(args, global),
        LogVerb::Salvage(args) => salvage::run(args, global),
        LogVerb::Promote(args) => promote::run(args, global),
        LogVerb::Diff { first, second } => diff::run(first, second, global),
        LogVerb::Repair { dir, from } => block_on_command(repair::run(dir, from, global)),
        LogVerb::Dump(args) => dump::run(args, global),
        LogVerb::Trash(args) => trash::run(args, global),
        LogVerb::Truncated(args) => block_on_command(truncated::run(args, global)),
    }
}

fn copy(args: &LogBackupRestoreArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let advice = "back up with `ringmq log copy DIR s3://BUCKET/PREFIX`, and restore with `ringmq log \
                  copy s3://BUCKET/PREFIX NEW_DIR`";
    let usage_error = |message: &str| Err(CommandError::usage(message, advice));
    match (StoreUrl::from_argument(&args.from), StoreUrl::from_argument(&args.to)) {
        (Some(_), Some(_)) => usage_error("one side must be a directory"),
        (None, _) if args.at.is_some() || args.broker_id.is_some() => {
            usage_error("--at and --broker-id need a URL as the source")
        }
        (None, _) if !args.with_backup.is_empty() => {
            usage_error("--with-backup needs a URL as the source")
        }
        (_, None) if args.every.is_some() || args.keep.is_some() || args.take_over => {
            usage_error("--every, --keep and --take-over need a URL as the destination")
        }
        (None, Some(url)) => backup::back_up(&url, args, global),
        (Some(url), None) => backup::restore(&url, args, global),
        (None, None) => copy_directory(args, global),
    }
}

fn copy_directory(args: &LogBackupRestoreArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let started_at = Instant::now();
    let (from, copied) =
        ringmq_offline::copy_directory(&args.from, &args.to, reporter(global)).map_err(failure)?;
    let segments = copied.iter().flat_map(|shard| &shard.report.segments);
    let total = segments.map(|segment| segment.bytes).sum();
    verify::print_report("copy", from.is_open_by_broker, total, &copied, started_at, global)?;
    global
        .print_status(format_args!("a broker can use {} as its data directory", args.to.display()));
    verify::fail_if_corrupt(&copied)
}

fn move_shard(args: &MoveShardToDiskArgs, global: &GlobalOptions) -> Result<(), CommandError> {
    let to = ringmq_offline::move_shard(&args.dir, args.shard, &args.to, reporter(global))
        .map_err(failure)?;
    global.print_status(format_args!("shard {} is in {}", args.shard, to.display()));
    Ok(())
}

/// Opens a directory for reading, and warns if a broker uses it.
fn open_directory(path: &Path, global: &GlobalOptions) -> Result<LogDirectory, CommandError> {
    let directory = LogDirectory::find(path, reporter(global)).map_err(failure)?;
    if directory.is_open_by_broker && !global.quiet {
        eprintln!(
            "warning: a broker has {} open; what it writes now may look like a torn tail",
            path.display()
        );
    }
    Ok(directory)
}

/// Prints to stderr, and draws progress bars there if it is a terminal.
fn reporter(global: &GlobalOptions) -> Reporter {
    Reporter { is_quiet: global.quiet, print: |line| eprintln!("{line}"), progress_bar }
}

fn progress_bar(bytes: u64) -> ProgressBar {
    let style = "{bar:40} {percent:>3} %  {binary_bytes} of {binary_total_bytes}  \
                 {binary_bytes_per_sec}";
    ProgressBar::with_draw_target(Some(bytes), ProgressDrawTarget::stderr_with_hz(10))
        .with_style(ProgressStyle::with_template(style).expect("a constant template that parses"))
}

fn failure(OfflineError { kind, message, advice }: OfflineError) -> CommandError {
    let exit = match kind {
        OfflineErrorKind::OutputClosed => CommandExit::OutputClosed,
        OfflineErrorKind::Failed => CommandExit::Failed,
        OfflineErrorKind::Usage => CommandExit::Usage,
        OfflineErrorKind::NotFound => CommandExit::NotFound,
        OfflineErrorKind::Denied => CommandExit::Denied,
        OfflineErrorKind::Unreachable => CommandExit::Unreachable,
    };
    CommandError { exit, message, advice }
}
