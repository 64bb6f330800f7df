//! `log`: reads a broker's files without the broker.
//!
//! Invariant: only `repair`, `move` and `salvage` change a broker's files, and only while it is stopped.

#[path = "../../../../broker/offline/src/backup/mod.rs"]
mod backup;
#[path = "../../../../broker/offline/src/copy.rs"]
mod copy;
#[path = "../../../../broker/offline/src/diff.rs"]
mod diff;
#[path = "../../../../broker/offline/src/directory.rs"]
mod directory;
mod dump;
mod inspect;
#[path = "../../../../broker/offline/src/move_shard.rs"]
mod move_shard;
#[path = "../../../../broker/offline/src/repair.rs"]
mod repair;
mod salvage;
#[path = "../../../../broker/offline/src/saved_files.rs"]
mod saved_files;
#[path = "../../../../broker/offline/src/scan.rs"]
mod scan;
#[path = "../../../../broker/offline/src/segment_reader.rs"]
mod segment_reader;
#[path = "../../../../broker/offline/src/shard_copy.rs"]
mod shard_copy;
pub(super) mod topic_restore;
#[path = "../../../../broker/offline/src/trash.rs"]
mod trash;
#[path = "../../../../broker/offline/src/truncated.rs"]
mod truncated;
mod verify;

use ringmq_args::{GlobalOptions, LogBackupRestoreArgs, LogVerb};
use ringmq_commands::block_on_command;
use ringmq_terminal::failure::CommandError;

pub(super) fn run(verb: &LogVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    match verb {
        LogVerb::Inspect { dir, access } => match backup::as_store_url(dir) {
            Some(url) => backup::inspect(url, access, global),
            None => inspect::run(dir, global),
        },
        LogVerb::Verify { dir, access } => match backup::as_store_url(dir) {
            Some(url) => backup::verify(url, access, global),
            None => verify::run(dir, global),
        },
        LogVerb::Copy(args) => copy(args, global),
        LogVerb::Move(args) => move_shard::run(args, global),
        LogVerb::Salvage(args) => salvage::run(args, global),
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
    match (backup::as_store_url(&args.from), backup::as_store_url(&args.to)) {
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
        (None, Some(url)) => backup::back_up(url, args, global),
        (Some(url), None) => backup::restore(url, args, global),
        (None, None) => copy::run(args, global),
    }
}
