//! Reads, copies and backs up the files of a broker's data directory, without the broker.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariants:
//! - only [`repair_directory`] and [`move_shard()`] change a broker's files, and only while it is stopped;
//! - nothing here prints or parses a command line: warnings and progress go to a [`Reporter`];
//! - no server links this crate, and no other crate links `object_store`.

#![forbid(unsafe_code)]
#![deny(clippy::print_stdout, clippy::print_stderr)]

pub mod backup;
mod copy;
mod diff;
pub mod directory;
mod error;
mod move_shard;
mod repair;
mod report;
mod saved_files;
pub mod scan;
mod segment_reader;
mod shard_copy;
mod trash;
mod truncated;

pub use copy::copy_directory;
pub use diff::{ShardDiff, diff_directories};
pub use error::{OfflineError, OfflineErrorKind};
pub use move_shard::move_shard;
pub use repair::{RepairOutcome, repair_directory};
pub use report::Reporter;
pub use saved_files::BrokerCopy;
pub use trash::ShardTrash;
pub use truncated::TruncatedFiles;
