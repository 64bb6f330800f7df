//! `log`: reads a broker's files without the broker.
//!
//! Invariant: only `repair`, `move` and `salvage` change a broker's files, and only while it is stopped.

mod backup;
mod copy;
mod diff;
mod directory;
mod dump;
mod inspect;
mod move_shard;
mod repair;
mod salvage;
mod scan;
mod segment_reader;
mod shard_copy;
mod trash;
mod truncated;
mod verify;

use ringmq_args::{Copy, Global, LogVerb};
use ringmq_commands::with_client;
use ringmq_terminal::failure::Failure;

pub(super) fn run(verb: &LogVerb, global: &Global) -> Result<(), Failure> {
    match verb {
        LogVerb::Inspect { dir, access } => match backup::url(dir) {
            Some(url) => backup::inspect(url, access, global),
            None => inspect::run(dir, global),
        },
        LogVerb::Verify { dir, access } => match backup::url(dir) {
            Some(url) => backup::verify(url, access, global),
            None => verify::run(dir, global),
        },
        LogVerb::Copy(args) => copy(args, global),
        LogVerb::Move(args) => move_shard::run(args, global),
        LogVerb::Salvage(args) => salvage::run(args, global),
        LogVerb::Diff { first, second } => diff::run(first, second, global),
        LogVerb::Repair { dir, from } => with_client(repair::run(dir, from, global)),
        LogVerb::Dump(args) => dump::run(args, global),
        LogVerb::Trash(args) => trash::run(args, global),
        LogVerb::Truncated(args) => with_client(truncated::run(args, global)),
    }
}

fn copy(args: &Copy, global: &Global) -> Result<(), Failure> {
    let advice = "back up with `ringmq log copy DIR s3://BUCKET/PREFIX`, and restore with `ringmq log \
                  copy s3://BUCKET/PREFIX NEW_DIR`";
    let refuse = |message: &str| Err(Failure::usage(message, advice));
    match (backup::url(&args.from), backup::url(&args.to)) {
        (Some(_), Some(_)) => refuse("one side must be a directory"),
        (None, _) if args.at.is_some() || args.broker_id.is_some() => {
            refuse("--at and --broker-id need a URL as the source")
        }
        (_, None) if args.every.is_some() || args.keep.is_some() || args.take_over => {
            refuse("--every, --keep and --take-over need a URL as the destination")
        }
        (None, Some(url)) => backup::back_up(url, args, global),
        (Some(url), None) => backup::restore(url, args, global),
        (None, None) => copy::run(args, global),
    }
}
