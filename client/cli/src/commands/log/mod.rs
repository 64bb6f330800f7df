//! `log`: reads a broker's files without the broker.
//!
//! Invariant: a broker's files are opened for reading only, and nothing is created beside them.

mod copy;
mod diff;
mod directory;
mod dump;
mod inspect;
mod repair;
mod scan;
mod shard_copy;
mod truncated;
mod verify;

use super::with_client;
use crate::args::{Global, LogVerb};
use crate::failure::Failure;

pub(super) fn run(verb: &LogVerb, global: &Global) -> Result<(), Failure> {
    match verb {
        LogVerb::Inspect { dir } => inspect::run(dir, global),
        LogVerb::Verify { dir } => verify::run(dir, global),
        LogVerb::Copy(args) => copy::run(args, global),
        LogVerb::Diff { first, second } => diff::run(first, second, global),
        LogVerb::Repair { dir, from } => with_client(repair::run(dir, from, global)),
        LogVerb::Dump(args) => dump::run(args, global),
        LogVerb::Truncated(args) => with_client(truncated::run(args, global)),
    }
}
