//! Everything restarts at once, and one replica may come back first with less than it had. Also
//! replicas whose disk is full or whose clock is days ahead.

use super::super::ReplicaSimulation;
use super::replica_page;
use crate::CheckResult;
use crate::disk::CrashKind;

/// Maximum delay of the other replicas' restart: longer than any timeout of the controller.
const MAX_RESTART_DELAY_US: u64 = 14_000_000;
/// The error of a wrong clock.
pub(super) const WRONG_CLOCK_MS: i64 = 4 * 86_400_000;

impl ReplicaSimulation {
    /// Snapshots the disk of a running replica, as an operator might.
    pub(super) fn snapshot_disk(&mut self) {
        let broker = self.random.index(self.brokers.len());
        let mut copy = self.brokers[broker].host.disk.clone();
        copy.crash(CrashKind::PowerLoss);
        self.brokers[broker].disk_snapshot = Some(copy);
        self.trace(|| format!("the disk of broker {broker} is copied"));
    }

    /// Crashes all brokers and name servers. The name servers may also lose their disks.
    pub(super) fn restart_everything(&mut self) -> CheckResult {
        let first = self.random.index(self.brokers.len());
        let may_lose = self.is_disk_loss_survivable(first) && !self.bit_rot.is_enabled();
        self.trace(|| format!("everything restarts, broker {first} first"));
        let kind = self.random_crash_kind();
        for broker in 0..self.brokers.len() {
            if self.brokers[broker].host.core.is_some() {
                self.take_down(broker, kind)?;
            }
        }
        if may_lose {
            self.lose_log_tail(first);
        }
        let loses_disks = self.rosters_are_complete() && self.random.percent(30);
        let now_us = self.now_us;
        let Some(elections) = &mut self.elections else { return Ok(()) };
        for (broker, agent) in elections.agents.iter_mut().enumerate() {
            (agent.restarts_in_process, agent.next_role) = (false, None);
            let delay_us =
                if broker == first { 0 } else { self.random.below(MAX_RESTART_DELAY_US) };
            agent.history.down_until_us = now_us + delay_us;
        }
        elections.in_transit.clear();
        elections.controller.restart(now_us / 1000, loses_disks);
        if loses_disks {
            self.trace(|| "the name servers have lost their disks".to_owned());
        }
        Ok(())
    }

    /// All name servers lose their disks, and the brokers keep running.
    pub(super) fn wipe_name_servers(&mut self) {
        let now_us = self.now_us;
        let all_know = self.rosters_are_complete();
        let Some(elections) = self.elections.as_mut().filter(|_| all_know) else { return };
        // Only the controller can detect that a disk is an old copy.
        if elections.agents.iter().any(|agent| agent.history.has_old_disk) {
            return;
        }
        // New name servers take longer than a lease to start and to elect their leader.
        let back_us = now_us + 1_100 * self.plan.config.replication.lease_ms;
        elections.agents.iter_mut().for_each(|agent| agent.disconnect_until(back_us));
        elections.in_transit.clear();
        elections.controller.restart(now_us / 1000, true);
        self.trace(|| "only the name servers have lost their disks".to_owned());
    }

    /// Whether every replica's roster is complete. A new controller learns only of replicas in
    /// rosters.
    fn rosters_are_complete(&self) -> bool {
        let count = self.brokers.len();
        let knows_all =
            |disk| replica_page(disk).is_some_and(|page| page.replica_numbers.len() == count);
        self.brokers.iter().all(|broker| knows_all(&broker.host.disk))
    }

    /// Restores a disk from its snapshot, or removes its last segments.
    fn lose_log_tail(&mut self, broker: usize) {
        let shortens = self.random.percent(30);
        let one = &mut self.brokers[broker];
        let segments = one.host.disk.segments();
        if shortens && segments.len() > 2 {
            // Remove two segments, because the last is often empty.
            segments.iter().rev().take(2).for_each(|last| one.host.disk.remove_segment(last.base));
            self.trace(|| format!("broker {broker} has lost the end of its log"));
        } else if let Some(snapshot) = one.disk_snapshot.take().filter(needs_controller) {
            one.host.disk = snapshot;
            self.trace(|| format!("broker {broker} has an older copy of its disk"));
        } else {
            return;
        }
        self.record_disk_loss(broker);
    }

    /// One replica reports a full disk or a wrong clock for a while.
    pub(in super::super) fn make_replica_unhealthy(&mut self, until_us: u64) {
        let broker = self.random.index(self.brokers.len());
        let is_full = self.random.percent(50);
        let Some(elections) = &mut self.elections else { return };
        let history = &mut elections.agents[broker].history;
        if is_full {
            history.disk_full_until_us = until_us;
        } else if broker == 1 {
            // Only one clock may be wrong: two of three would be the majority.
            history.clock_ahead_until_us = until_us;
        }
    }
}

/// Whether a broker with this disk waits for a controller. With an older copy it makes itself
/// master, as it did then.
pub(super) fn needs_controller(disk: &crate::disk::SimDisk) -> bool {
    replica_page(disk).is_some_and(|page| page.has_controller)
}
