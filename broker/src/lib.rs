//! The RingMQ broker: one executor for each CPU, each with its shards, their logs and connections.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! The shards themselves are `ringmq-core`, which does no I/O. This crate is the runtime around
//! them: sockets, O_DIRECT files, timers, the channels between executors, and the control plane on
//! its own thread. [`Broker::start`] runs a broker inside another program, and the binary
//! `ringmq-broker` runs one alone.

#![deny(unsafe_code)]

/// The binaries use the same allocator.
#[cfg(test)]
#[global_allocator]
static ALLOCATOR: ringmq_blocks::BlockAllocator = ringmq_blocks::BlockAllocator;

// Replaces std's macro, which panics if stderr cannot be written.
#[macro_use(eprintln)]
extern crate ringmq_service;

mod advertise;
mod broker;
mod caught_up;
mod clock;
pub mod config;
pub mod control;
mod data_dir;
mod directory;
mod disk;
mod executor;
mod machine;
mod net;
mod peer_identity;
mod placement;
mod preflight;
pub mod program;
mod promotion;
mod shard_dirs;
mod signal;
mod sys;

/// File names in a data directory, for tools that read one.
pub mod file_names {
    pub use crate::config::live::OVERRIDES_FILE;
    pub use crate::data_dir::restored::RESTORED;
    pub use crate::data_dir::{IDENTITY, LOCK, PEERS, REMOVED_PEERS, TRUNCATED};
    pub use crate::disk::names::{STAGING_RING, base_of, file_name, index_name};
    pub use crate::shard_dirs::{COMPLETE, INCOMPLETE_RESTORE, shard_dir_name as shard_name};
}

pub use broker::{Broker, BrokerHandle};
pub use caught_up::read_caught_up_ms;
pub use config::BrokerConfig;
pub use data_dir::promotion_report::{PromotedShard, PromotionReport, QueueHandover};
pub use data_dir::salvage::SalvagePlan;
#[doc(hidden)]
pub use executor::log_bench;
pub use preflight::{DetectedRuntime, detect_runtime};
pub use promotion::LearnerPromotion;
pub use ringmq_core::FlushMode;
pub use sys::ShutdownSignals;
pub use sys::runtime::choice::{KERNEL_MIN, RuntimePreference};
