//! One shard of a broker as a state machine: plain data in, plain data out.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! **Invariant: no I/O.** No code here uses a file, socket, clock, thread, random number or the
//! iteration order of a hash map (`clippy.toml` beside this crate refuses them). So the same code
//! runs in production and in tests with a simulated disk and clock, where a seed replays
//! everything.
//!
//! [`seam`] is the whole interface: a [`Shard`] takes an [`Input`] and leaves [`Action`]s in an
//! [`Outbox`].

#![forbid(unsafe_code)]

mod attempts;
mod calls;
mod clients;
mod clock;
pub mod config;
mod context;
mod definition;
pub mod discard;
pub mod elect;
pub mod exchange;
mod fetch;
mod filter;
mod follow;
mod format;
mod functions;
mod group_start;
mod groups;
pub mod hole;
pub mod index;
mod latest;
mod leaps;
mod left;
mod letter;
mod log;
mod lookup;
pub mod moves;
pub mod offline;
pub mod peer;
mod pop;
mod position;
mod produce;
mod queue;
mod reader;
mod reads;
mod replica;
pub mod replicate;
mod replies;
mod report;
mod request;
pub mod route;
mod run;
mod scrub;
pub mod seam;
pub mod settings;
mod shard;
mod state;
mod table;
mod timers;
mod topic_moves;
mod topics;
mod transactions;
mod upkeep;
mod users;

pub use attempts::AttemptCounts;
pub use calls::runner::{FunctionUsage, LastFault};
pub use config::{
    Figures, FlushMode, FunctionConfig, Host, LATENESS_BOUNDS_MS, Replication, ShardConfig,
};
pub use follow::Follower;
pub use format::Format;
pub use left::Left;
pub use log::error::OpenError;
pub use log::ring_file::{RingLayout, StagedUnits};
pub use position::LogPosition;
pub use replica::Replica;
pub use ringmq_function::{FaultKind, Limits as CallLimits};
pub use seam::{
    Action, BLOCK_BYTES, Block, ConnectionId, DamagedRange, DiskError, Finding, Greeting, Input,
    LogFiles, Memory, NoReplicas, Now, OtherReplicas, Outbox, SegmentFile, Slice, SpareMemory,
    StagedUnit, Stamp,
};
pub use shard::{GroupLag, Shard, check_segment};
