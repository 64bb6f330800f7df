//! Migrates a RocketMQ cluster to this one while both are in use: topics, messages, groups with
//! their offsets, delayed messages, retries and dead letters.
//!
//! The Rust API of this crate is internal to RingMQ and may change in any release.
//!
//! Invariants:
//! - the copies of a source queue are in one queue, in their order;
//! - each copy names its original, so the copies themselves say where the next run continues: none is
//!   missing and none is there twice, however a run ended;
//! - an unreachable source broker blocks no other, and counts as unknown, never as empty.
//!
//! | | |
//! |---|---|
//! | `source`, `requests`, `fastjson`, `gather`, `records`, `system`, `cluster`, `pending`, `failures` | read the source |
//! | `ledger`, `copies`, `targets` | read what has been copied |
//! | `topics`, `copying`, `groups`, `delayed`, `handover` | copy; `tasks` runs them |
//! | `check` | compares both clusters; `check/places` lists where the source can hold anything |

mod check;
mod cluster;
mod context;
mod copies;
mod copying;
mod delayed;
mod errors;
mod failures;
mod fastjson;
pub mod fuzzing;
mod gather;
mod groups;
mod handover;
mod ledger;
mod pending;
mod progress;
mod records;
mod requests;
mod source;
mod system;
mod targets;
mod tasks;
mod topics;

pub use check::{
    ClusterComparison, GroupComparison, MigrationFinding, MigrationStep, PlaceVerdict, SourcePlace,
    TopicComparison,
};
pub use progress::{MirrorProgress, TopicProgress};
pub use source::SourceConfig;

use futures_util::FutureExt;
use futures_util::future::LocalBoxFuture;
use ringmq::Client;
use std::time::Duration;

/// What is copied, and how.
#[derive(Debug, Clone)]
pub struct MirrorOptions {
    /// The RocketMQ cluster.
    pub source: SourceConfig,
    /// The topics to copy; empty: all but RocketMQ's system topics.
    pub topics: Vec<String>,
    /// Brokers that were removed from the source permanently.
    pub removed_brokers: Vec<String>,
    /// Ends when everything is copied that was there at the start.
    pub stop_at_initial_end: bool,
    /// Skips messages that are beyond the limits of this cluster, instead of failing on them.
    pub skip_invalid: bool,
    /// Ends when a transient error has lasted this long.
    pub max_outage: Option<Duration>,
    /// The retries of a group are copied after it has had no consumer in the source for this long, even if it
    /// has none here.
    pub group_idle_timeout: Duration,
}

impl MirrorOptions {
    /// Copies to the cluster of `client`. Without `stop_at_initial_end` this returns only on a permanent
    /// error.
    pub fn run<'a>(
        &'a self,
        client: &'a Client,
        progress: &'a MirrorProgress,
    ) -> LocalBoxFuture<'a, anyhow::Result<()>> {
        tasks::run(self, client, progress).boxed_local()
    }

    /// Compares both clusters until it is safe to take the step, or `wait` is over. Changes nothing.
    /// What the mirror cannot copy from the `accepted_losses` places blocks no step.
    pub fn check_migration_step<'a>(
        &'a self,
        client: &'a Client,
        step: MigrationStep,
        wait: Option<Duration>,
        accepted_losses: &'a [SourcePlace],
    ) -> LocalBoxFuture<'a, anyhow::Result<ClusterComparison>> {
        check::run_check(self, client, step, wait, accepted_losses).boxed_local()
    }
}
