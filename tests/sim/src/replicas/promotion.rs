//! Promotions in place. Each must give the tables that a replay of the same disk gives.

use super::ReplicaSimulation;
use crate::disk::SimDisk;
use crate::host::SimHost;
use crate::{CheckResult, violation};
use ringmq_core::interface::Now;
use ringmq_core::{NoReplicas, ShardReplica};

/// With bit rot, one of this many promotions replays, and so repairs the log before it serves.
const REPLAYS_ONE_IN: u64 = 2;

impl ReplicaSimulation {
    /// Decides whether a broker that starts is promoted in place. If so, returns a copy of its disk.
    pub(super) fn prepare_promotion(
        &mut self,
        broker: usize,
        is_slave: bool,
        incarnation: u64,
    ) -> Option<SimDisk> {
        let repairs = self.bit_rot.is_enabled() && incarnation.is_multiple_of(REPLAYS_ONE_IN);
        let replica = &mut self.brokers[broker];
        // Planted bugs change disks without their slaves' knowledge.
        if is_slave || repairs || replica.has_unreported_disk_loss || self.planted.has_bug() {
            replica.host.standby = None;
        }
        replica.host.standby.is_some().then(|| replica.host.disk.clone())
    }

    /// Compares a master that has just been opened with a replay of its disk from before.
    pub(super) fn check_promotion(
        &mut self,
        broker: usize,
        promoted: &ShardReplica,
        disk: SimDisk,
        now: Now,
    ) -> CheckResult {
        let config = self.brokers[broker].config.clone();
        let replayed = SimHost::new(disk).recover(config, false, &mut NoReplicas, None, now).0;
        // The slave had the records before they rotted.
        let is_intact = replayed.as_ref().is_ok_and(|it| it.corrupt_ranges().is_empty());
        if !is_intact && self.bit_rot.is_enabled() {
            return Ok(());
        }
        let (ShardReplica::Master(promoted), Ok(ShardReplica::Master(replayed))) =
            (promoted, &replayed)
        else {
            return violation(format!("broker {broker} cannot replay its log: {replayed:?}"));
        };
        if let Some(difference) = promoted.describe_table_difference(replayed) {
            return violation(format!("broker {broker} is promoted with {difference}"));
        }
        self.summary.promotions_in_place +=
            u64::from(promoted.metrics().replayed < replayed.metrics().replayed);
        Ok(())
    }
}
