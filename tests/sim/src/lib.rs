//! Deterministic simulation of the shard core: one seed fixes everything that happens.
//!
//! - [`plan`]: the parameters that the seed decides up front;
//! - [`host`]: runs a shard on its disk, in every simulation;
//! - [`world`]: time, shards and network of one broker;
//! - [`disk`], [`memory`], [`clock`], [`random`]: a shard's simulated environment;
//! - [`client`]: producers, consumers, admins, faulty clients and the auditor; [`protocol`] encodes
//!   their requests;
//! - [`oracle`]: the journal of everything sent, acknowledged and seen, and the checks against it;
//! - [`planted`]: bugs injected at the shard's interface, to prove that the oracle finds them;
//! - [`replicas`]: a second simulation, of a master and its slaves, with its own oracle;
//! - [`cluster`]: a third, of brokers that are drained, added and killed under ordered traffic;
//!   [`cluster::functions`] deploys filter functions on such brokers, and [`cluster::moves`] moves
//!   queues between replica sets. [`cluster::operators`] runs generated histories of operators' commands.
//!
//! The last digit of the seed selects the scenario: see [`plan::Scenario`].
//!
//! A run consists of several incarnations of one broker. Each ends with a crash; after each restart
//! the auditor reads every queue from the beginning, and the oracle compares. The last incarnation
//! has no faults, and everything must complete. In every incarnation requests get their responses
//! in time, and deliverable messages are delivered: see [`oracle::liveness`].

pub mod client;
pub mod clock;
pub mod cluster;
pub mod disk;
mod events;
pub mod host;
pub mod memory;
pub mod modules;
pub mod oracle;
pub mod plan;
pub mod planted;
pub mod protocol;
pub mod replicas;
pub mod world;

pub use ringmq_test_support::output::print_uncaptured;
pub use ringmq_test_support::random;

use crate::planted::RuntimeBug;
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_test_support::settings::SeedSettings;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

/// A broken guarantee that an oracle detected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct Violation(pub String);

/// The result of an oracle check.
pub type CheckResult<T = ()> = Result<T, Violation>;

/// Returns a failed check with this description.
pub fn violation<T>(description: impl Into<String>) -> CheckResult<T> {
    Err(Violation(description.into()))
}

/// Counters of a run that found no violation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RunSummary {
    /// Incarnations that ended in a crash.
    pub crashes: u64,
    /// Crashes that lost data that was not yet durable.
    pub power_losses: u64,
    /// Messages acknowledged, all compared byte for byte at least once.
    pub acknowledged: u64,
    /// Records that consumers and auditors received and compared.
    pub seen: u64,
    /// Those of them that were read before the flush.
    pub seen_unflushed: u64,
    /// Acknowledged messages that are gone, by the exception that allows it.
    pub excused: ExcuseCounts,
    /// Commits of group members that were accepted.
    pub commits: u64,
    /// Messages popped.
    pub popped: u64,
    /// Popped messages that were acknowledged.
    pub acked: u64,
    /// Disk operations that failed by fault injection.
    pub failed_operations: u64,
    /// Units copied to a staging ring.
    pub staged: u64,
    /// Segments created.
    pub segments: u64,
    /// Indexes written while shards were serving.
    pub indexes: u64,
    /// Indexes corrupted between incarnations.
    pub spoiled: u64,
    /// Write units of the log corrupted between incarnations.
    pub rotten: u64,
    /// Responses that reported expired messages.
    pub expired: u64,
    /// Transfers from file to socket.
    pub transfers: u64,
    /// Bytes of runs that were read ahead instead.
    pub read_ahead_bytes: u64,
    /// Segments retired.
    pub retired: u64,
    /// Holes punched.
    pub holes: u64,
    /// Offsets that filters skipped.
    pub left_out: u64,
    /// Messages delivered after others of their message group.
    pub ordered: u64,
    /// Messages that group members sent back for retry.
    pub retries: u64,
    /// Delayed messages recalled.
    pub recalled: u64,
    /// Half messages acknowledged.
    pub transactions: u64,
    /// Responses that reported a transaction's outcome.
    pub ended: u64,
    /// Check-backs sent to producers.
    pub checks: u64,
    /// Batches of idempotent producers that were acknowledged again.
    pub repeated: u64,
    /// Wall clock jumps of days.
    pub leaps: u64,
    /// Times that a disk was found full.
    pub full: u64,
    /// Queues of compacted topics that were read and compared.
    pub tables: u64,
    /// Simulation events processed.
    pub events: u64,
}

impl std::ops::AddAssign for RunSummary {
    fn add_assign(&mut self, other: RunSummary) {
        self.crashes += other.crashes;
        self.power_losses += other.power_losses;
        self.acknowledged += other.acknowledged;
        self.seen += other.seen;
        self.seen_unflushed += other.seen_unflushed;
        self.excused += other.excused;
        self.commits += other.commits;
        self.popped += other.popped;
        self.acked += other.acked;
        self.failed_operations += other.failed_operations;
        self.staged += other.staged;
        self.segments += other.segments;
        self.indexes += other.indexes;
        self.spoiled += other.spoiled;
        self.rotten += other.rotten;
        self.expired += other.expired;
        self.transfers += other.transfers;
        self.read_ahead_bytes += other.read_ahead_bytes;
        self.retired += other.retired;
        self.holes += other.holes;
        self.left_out += other.left_out;
        self.ordered += other.ordered;
        self.retries += other.retries;
        self.recalled += other.recalled;
        self.transactions += other.transactions;
        self.ended += other.ended;
        self.checks += other.checks;
        self.repeated += other.repeated;
        self.leaps += other.leaps;
        self.full += other.full;
        self.tables += other.tables;
        self.events += other.events;
    }
}

/// Runs the simulation for one seed. A panic also counts as a violation.
pub fn run(
    seed: u64,
    settings: SeedSettings,
    bug: Option<RuntimeBug>,
    trace: bool,
) -> CheckResult<RunSummary> {
    run_catching_panics(|| world::SingleBrokerSimulation::new(seed, settings, bug, trace).run())
}

/// Like [`run`], with disks that limp, and in some seeds with ten times the delayed messages and
/// transactions.
pub fn run_limping(
    seed: u64,
    settings: SeedSettings,
    bug: Option<RuntimeBug>,
    trace: bool,
) -> CheckResult<RunSummary> {
    run_catching_panics(|| {
        world::SingleBrokerSimulation::new(seed, settings, bug, trace).with_limping(seed).run()
    })
}

/// Turns a panic of a shard or a disk into a violation.
fn run_catching_panics<T>(run: impl FnOnce() -> CheckResult<T>) -> CheckResult<T> {
    catch_unwind(AssertUnwindSafe(run))
        .unwrap_or_else(|panic| violation(format!("panic: {}", panic_text(panic.as_ref()))))
}

fn panic_text(panic: &(dyn Any + Send)) -> &str {
    if let Some(text) = panic.downcast_ref::<&str>() {
        text
    } else {
        panic.downcast_ref::<String>().map_or("without a text", String::as_str)
    }
}
