//! Runs a shard at the second site: the learner, or a master on a promoted copy of its disk.

use crate::CheckResult;
use crate::disk::CrashKind;
use crate::host::{HostAction, take_actions};
use crate::random::SeededRng;
use crate::replicas::broker::SimReplica;
use ringmq_core::interface::{Action, Input};

/// A shard whose disk operations end when the caller says so. It uses neither a staging ring nor
/// transfers, and has no other replica.
pub(super) struct SecondSiteShard {
    pub(super) replica: SimReplica,
    /// What the shard wants of its connections, or that it is to be opened again.
    pub(super) outputs: Vec<HostAction>,
    ops_in_flight: Vec<u64>,
}

impl SecondSiteShard {
    pub(super) fn new(replica: SimReplica) -> SecondSiteShard {
        SecondSiteShard { replica, outputs: Vec::new(), ops_in_flight: Vec::new() }
    }

    pub(super) fn open(&mut self, follows: bool, now_us: u64) -> CheckResult {
        let now = self.replica.now(now_us);
        self.replica.host.open(&self.replica.config, follows, now)?;
        self.execute_actions()
    }

    pub(super) fn crash(&mut self, kind: CrashKind) {
        self.replica.host.crash(kind);
        self.outputs.clear();
        self.ops_in_flight.clear();
    }

    pub(super) fn handle(&mut self, now_us: u64, input: Input<'_>) -> CheckResult {
        let now = self.replica.now(now_us);
        self.replica.host.handle(now, input);
        self.replica.host.check_writes_continue()?;
        self.execute_actions()
    }

    fn execute_actions(&mut self) -> CheckResult {
        for action in take_actions(&mut self.replica.host.out) {
            match action {
                HostAction::Disk(op) => self.ops_in_flight.push(self.replica.host.disk.start(op)?),
                HostAction::Respond { .. }
                | HostAction::ToMaster(_)
                | HostAction::Other(Action::DisconnectMaster { .. } | Action::Reopen { .. }) => {
                    self.outputs.push(action)
                }
                HostAction::Other(_) => {}
            }
        }
        Ok(())
    }

    /// Completes most of the operations in flight, so that they end in any order.
    pub(super) fn complete_disk_ops(&mut self, now_us: u64, random: &mut SeededRng) -> CheckResult {
        for id in std::mem::take(&mut self.ops_in_flight) {
            if random.percent(25) || self.replica.host.is_op_delayed(id) {
                self.ops_in_flight.push(id);
                continue;
            }
            let (op, result) = self.replica.host.finish_op(id, false);
            op.into_completion(result).map_or(Ok(()), |input| self.handle(now_us, input))?;
        }
        Ok(())
    }
}
