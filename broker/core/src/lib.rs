//! One shard of a broker as a state machine: plain data in, plain data out.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! **Invariant: no I/O.** No code here uses a file, socket, clock, thread, random number or the
//! iteration order of a hash map (`clippy.toml` beside this crate forbids them). So the same code
//! runs in production and in tests with a simulated disk and clock, where a seed replays
//! everything.
//!
//! [`interface`] is the whole interface: a [`Shard`] takes an [`Input`] and leaves [`Action`]s in an
//! [`Outbox`].

#![forbid(unsafe_code)]

mod attempts;
mod calls;
mod clients;
mod clock;
mod clock_jumps;
mod compacted;
pub mod config;
mod context;
mod dead_letter;
mod definition;
pub mod discard;
pub mod election;
mod fetch;
mod filter;
mod follow;
mod format;
mod functions;
mod group_start;
mod groups;
mod hash_map;
pub mod hole;
mod id_base;
pub mod index;
pub mod interface;
mod leave_reason;
mod log;
mod lookup;
mod maintenance;
mod memory;
pub mod metadata_sync;
pub mod moves;
pub mod offline;
pub mod peer;
mod pop;
mod position;
mod produce;
mod queue;
mod read_owner;
mod reader;
mod reads;
mod replica;
pub mod replicate;
mod replies;
mod report;
mod request;
pub mod route;
mod scrub;
mod selection;
pub mod settings;
mod shard;
mod state;
mod timers;
mod topic_moves;
mod topics;
mod transactions;
mod users;

pub use attempts::DeliveryAttemptCounts;
pub use calls::runner::{FilterFunctionStats, LastFunctionFault};
pub use config::{
    FilterFunctionConfig, FlushMode, HostStats, LATENESS_BOUNDS_MS, ReplicationConfig,
    ReplicationMode, ShardConfig, ShardMetrics,
};
pub use follow::{DivergedTail, SlaveShard};
pub use format::DataFormat;
pub use interface::{
    Action, AppendStamp, BLOCK_BYTES, Block, BlockSlice, ClientHello, ConnectionId, CorruptRange,
    CorruptionEvent, DiskError, Input, LogBlock, LogFiles, Memory, NoReplicas, Now, Outbox,
    SegmentFile, StagedUnit, StartupRepairReplicas, TailCacheAllowance,
};
pub use leave_reason::MemberLeaveReason;
pub use log::error::OpenError;
pub use log::ring_file::{RecoveredRingUnits, StagingRingLayout};
pub use position::LogPosition;
pub use read_owner::{DiskReadOwner, FailingReaders};
pub use replica::ShardReplica;
pub use ringmq_function::{FunctionFaultKind, FunctionLimits as CallLimits};
pub use scrub::REPLICA_MAY_HAVE_RANGE;
pub use shard::{GroupLag, Shard, UnreadExpiry, check_segment_identity};
pub use state::standby::StandbyTables;
