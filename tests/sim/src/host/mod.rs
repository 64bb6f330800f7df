//! The machine that runs a simulated shard: its process, its disk and its outbox. Every simulation
//! runs its shards on it, and decides only when things happen and where responses go.
//!
//! Invariants:
//! - the host draws no random number, so a seed's run depends only on its simulation and its disks;
//! - every disk operation that is executed ends in `SimHost::finish_op`, and one that takes time
//!   asks `SimHost::is_op_delayed` first. So a fault of the disk that these two inject reaches all
//!   simulations. A fault that lasts for a while needs a clock: a simulation asks `SimHost::limp`.

mod action;
pub(crate) mod limp;
pub(crate) mod recovery;

pub use action::{DiskResult, HostAction, split_frames, take_actions};
pub use limp::DiskLimp;

use crate::disk::{CrashKind, DiskOp, SimDisk, StagingOutcome};
use crate::memory::SimMemory;
use crate::{CheckResult, violation};
use limp::LimpingDisk;
use recovery::SimLogFiles;
use ringmq_core::interface::{Action, Input, Now, Outbox};
use ringmq_core::{
    NoReplicas, OpenError, Shard, ShardConfig, ShardReplica, StandbyTables, StartupRepairReplicas,
};

/// One shard with its disk.
pub(crate) struct SimHost {
    /// `None` while the process is down.
    pub(crate) core: Option<ShardReplica>,
    pub(crate) disk: SimDisk,
    pub(crate) limp: LimpingDisk,
    /// The actions that have not been executed yet.
    pub(crate) out: Outbox,
    /// A write, a sync or a new segment has failed since the process started.
    pub(crate) has_failed_write: bool,
    /// What the slave that ran last has left to a promotion.
    pub(crate) standby: Option<StandbyTables>,
}

impl SimHost {
    /// Creates a host whose process is down.
    pub(crate) fn new(disk: SimDisk) -> SimHost {
        let limp = LimpingDisk::default();
        SimHost {
            core: None,
            disk,
            limp,
            out: Outbox::default(),
            has_failed_write: false,
            standby: None,
        }
    }

    /// The shard, if it runs as a master.
    pub(crate) fn master(&self) -> Option<&Shard> {
        match &self.core {
            Some(ShardReplica::Master(shard)) => Some(shard.as_ref()),
            _ => None,
        }
    }

    /// Starts the process, without faults and without other replicas.
    pub(crate) fn open(&mut self, config: &ShardConfig, is_slave: bool, now: Now) -> CheckResult {
        let opened = self.recover(config.clone(), is_slave, &mut NoReplicas, None, now).0;
        match opened {
            Ok(core) => self.core = Some(core),
            Err(error) => return violation(format!("{} does not start: {error}", config.broker)),
        }
        Ok(())
    }

    /// Runs recovery, which may crash after a number of calls. The files tell what it has done.
    pub(crate) fn recover(
        &mut self,
        config: ShardConfig,
        is_slave: bool,
        others: &mut dyn StartupRepairReplicas,
        calls_until_crash: Option<u64>,
        now: Now,
    ) -> (Result<ShardReplica, OpenError>, SimLogFiles<'_>) {
        let mut files = SimLogFiles::new(&mut self.disk, calls_until_crash);
        let memory = Box::new(SimMemory);
        let out = &mut self.out;
        let standby = self.standby.take();
        let opened =
            ShardReplica::open(config, is_slave, standby, memory, &mut files, others, now, out);
        (opened, files)
    }

    /// Ends the process. What it has not executed is dropped.
    pub(crate) fn crash(&mut self, kind: CrashKind) {
        (self.core, self.has_failed_write) = (None, false);
        self.out.clear();
        self.disk.crash(kind);
    }

    /// Passes an input to the shard, unless the process is down.
    pub(crate) fn handle(&mut self, now: Now, input: Input<'_>) {
        if let Some(core) = &mut self.core {
            core.handle(now, input, &mut self.out);
        }
    }

    /// Checks that the shard has stopped writing only if its disk has failed.
    pub(crate) fn check_writes_continue(&self) -> CheckResult {
        let Some(core) = self.core.as_ref().filter(|_| !self.has_failed_write) else {
            return Ok(());
        };
        let Some(reason) = core.failure() else { return Ok(()) };
        let (shard, replica) = (core.config().shard, core.config().replication.replica_number);
        violation(format!("shard {shard} of replica {replica} stops writing on its own: {reason}"))
    }

    /// Whether an operation in flight cannot end yet.
    pub(crate) fn is_op_delayed(&self, id: u64) -> bool {
        self.disk.is_blocked_by_earlier_op(id)
    }

    /// Ends an operation in flight.
    pub(crate) fn finish_op(&mut self, id: u64, fails: bool) -> (DiskOp, DiskResult) {
        if !fails {
            let (op, read) = self.disk.finish(id);
            return (op, Ok(read));
        }
        let (op, error) = self.disk.fail(id);
        self.has_failed_write |=
            matches!(op, DiskOp::Write { .. } | DiskOp::Sync { .. } | DiskOp::CreateSegment { .. });
        (op, Err(error))
    }

    /// Executes an action on a disk that takes no time. Returns the completion, if there is one.
    pub(crate) fn execute_at_once(
        &mut self,
        action: HostAction,
    ) -> CheckResult<Option<Input<'static>>> {
        match action {
            HostAction::Disk(op)
                if !matches!(op, DiskOp::Transfer { .. } | DiskOp::Repair { .. }) =>
            {
                let id = self.disk.start(op)?;
                let (op, result) = self.finish_op(id, false);
                Ok(op.into_completion(result))
            }
            HostAction::Other(Action::OpenRing { log_id, bytes }) => {
                self.disk.open_ring(log_id, bytes);
                Ok(self.disk.next_ring_completion())
            }
            HostAction::Other(Action::Stage(unit)) => {
                self.disk.stage(&unit, StagingOutcome::SucceedsAfterUs(2))?;
                Ok(self.disk.next_ring_completion())
            }
            HostAction::Other(
                Action::RaiseFormat(_) | Action::Discarded(_) | Action::Settings(_),
            ) => Ok(None),
            action => violation(format!("no shard with a healthy disk needs {action:.100?}")),
        }
    }
}

/// Counts an action towards a planned crash. Returns whether the crash comes before it.
pub(crate) fn is_crash_due(actions_until_crash: &mut Option<u64>) -> bool {
    let is_due = *actions_until_crash == Some(0);
    *actions_until_crash = actions_until_crash.map(|left| left.saturating_sub(1));
    is_due
}
