//! `log`: reads a broker's files without the broker.
//!
//! Invariant: only `repair`, `move` and `salvage` change a broker's files, and only while it is stopped.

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

use ringmq_args::{Global, LogVerb};
use ringmq_commands::with_client;
use ringmq_terminal::failure::Failure;

pub(super) fn run(verb: &LogVerb, global: &Global) -> Result<(), Failure> {
    match verb {
        LogVerb::Inspect { dir } => inspect::run(dir, global),
        LogVerb::Verify { dir } => verify::run(dir, global),
        LogVerb::Copy(args) => copy::run(args, global),
        LogVerb::Move(args) => move_shard::run(args, global),
        LogVerb::Salvage(args) => salvage::run(args, global),
        LogVerb::Diff { first, second } => diff::run(first, second, global),
        LogVerb::Repair { dir, from } => with_client(repair::run(dir, from, global)),
        LogVerb::Dump(args) => dump::run(args, global),
        LogVerb::Trash(args) => trash::run(args, global),
        LogVerb::Truncated(args) => with_client(truncated::run(args, global)),
    }
}
