//! Fault injection, and operator actions: stopping a master cleanly, or replacing one that crashed.

use super::ReplicaSimulation;
use super::events::{BrokerEvent, ReplicaSimEvent};
use super::handover::HandoverCause;
use super::planted::ReplicationBug;
use crate::CheckResult;
use crate::disk::SimDisk;

impl ReplicaSimulation {
    /// Injects one fault, and schedules the next.
    pub(super) fn inject_fault(&mut self) -> CheckResult {
        self.check_logs()?;
        if self.now_us >= self.plan.fault_phase_us || self.has_only_learner_faults() {
            return Ok(());
        }
        let at_us = self.now_us + self.random.between(1, 2 * self.plan.fault_interval_us);
        self.events.schedule(at_us, ReplicaSimEvent::Fault);
        if self.plan.has_only_planned_changes {
            return self.inject_planned_change();
        }
        self.inject_limp();
        self.inject_bit_rot()?;
        if self.inject_controller_fault()? {
            return Ok(());
        }
        let broker = self.random.index(self.brokers.len());
        let is_up = self.brokers[broker].host.core.is_some();
        let now_us = self.now_us;
        match self.random.below(11) {
            0 if is_up => {
                let kind = self.random_crash_kind();
                self.trace(|| format!("broker {broker} dies: {kind:?}"));
                return self.take_down(broker, kind);
            }
            1 if is_up => {
                let actions = self.random.below(200);
                self.brokers[broker].actions_until_crash = Some(actions);
            }
            2 if is_up => {
                self.trace(|| format!("broker {broker} is told to stop"));
                self.schedule_within(broker, 1, BrokerEvent::HandOver(HandoverCause::Signal));
            }
            3 if is_up => {
                let us = *self.random.pick(&[10_000, 500_000, 3_000_000]);
                self.brokers[broker].paused_until_us = now_us + self.random.below(us);
                self.trace(|| format!("broker {broker} is paused"));
            }
            4 if self.random.percent(20) => {
                self.trace(|| "all brokers lose power".to_owned());
                for broker in 0..self.brokers.len() {
                    if self.brokers[broker].host.core.is_some() {
                        self.take_down(broker, crate::disk::CrashKind::PowerLoss)?;
                    }
                }
            }
            // The isolated master keeps writing, and crashes before anybody notices.
            10 if self.brokers[self.master].is_master() => {
                self.trace(|| "the master is cut off, and dies soon".to_owned());
                for other in 0..self.brokers.len() {
                    self.partitioned_until_us.insert((self.master, other), now_us + 1_000_000);
                    self.partitioned_until_us.insert((other, self.master), now_us + 1_000_000);
                }
                let actions = self.random.below(400);
                self.brokers[self.master].actions_until_crash = Some(actions);
            }
            // No clock jumps in these runs: delayed messages could fall due after the end.
            5 if self.bit_rot.is_enabled() => {}
            5 => {
                self.brokers[broker].jump_wall_clock(self.random.between(0, 20_000) as i64 - 10_000)
            }
            6 => {
                let links: Vec<u64> = self.links.keys().copied().collect();
                if !links.is_empty() {
                    let link = *self.random.pick(&links);
                    self.trace(|| format!("link {link} breaks"));
                    self.close_link(link, false);
                }
            }
            7 if self.random.percent(50) => return self.inject_planned_change(),
            _ => {
                let other = self.random.index(self.brokers.len());
                let us = *self.random.pick(&[10_000, 500_000, 3_000_000]);
                let until_us = now_us + self.random.below(us);
                self.trace(|| format!("nothing gets from {broker} to {other} until {until_us}"));
                self.partitioned_until_us.insert((broker, other), until_us);
            }
        }
        Ok(())
    }

    /// Restarts a broker that is down, perhaps in another role.
    pub(super) fn restart_broker(&mut self, broker: usize) -> CheckResult {
        if self.brokers[broker].host.core.is_some() {
            return Ok(());
        }
        if self.elections.is_some() {
            return self.restart_with_controller(broker);
        }
        let successor = self
            .bit_rot
            .successor
            .take_if(|successor| broker == self.master && self.promotable.contains(successor));
        if broker == self.master
            && !self.promotable.is_empty()
            && (successor.is_some() || self.random.percent(50))
        {
            let next = successor.unwrap_or_else(|| *self.random.pick(&self.promotable));
            self.trace(|| format!("broker {next} is promoted instead of {broker}"));
            self.master = next;
            self.promotable.clear();
            if self.brokers[next].host.core.is_some() {
                // The old master may restart before or after its successor.
                self.schedule_within(next, 1_000, BrokerEvent::Stop);
            }
        }
        if broker != self.master {
            self.maybe_replace_disk(broker);
        }
        self.start_broker(broker)?;
        // A master may crash again before it has served anybody. Its in-sync slaves can still be
        // promoted.
        let (percent, max_actions) = self.planted.start_crash_percent_and_actions();
        if broker == self.master && self.faults_enabled() && self.random.percent(percent) {
            let actions = self.random.below(max_actions);
            self.brokers[broker].actions_until_crash = Some(actions);
        }
        Ok(())
    }

    /// May give a slave an empty disk, or an older snapshot of its own.
    pub(super) fn maybe_replace_disk(&mut self, broker: usize) {
        // Not with bit rot: this disk may have the only intact copy.
        let percent = if self.faults_enabled() && !self.bit_rot.is_enabled() { 10 } else { 0 };
        let replica = &mut self.brokers[broker];
        if self.random.percent(percent) {
            let empty = SimDisk::new(self.plan.device, self.random.fork());
            replica.removed_disk = Some(std::mem::replace(&mut replica.host.disk, empty));
            if !self.planted.is(ReplicationBug::EmptyIsElected) {
                replica.config.replication.replica_id = self.random.next_u64() | 1;
            }
            self.record_disk_loss(broker);
            self.trace(|| format!("broker {broker} has an empty disk"));
        } else if self.random.percent(percent)
            && self.may_restore(broker)
            && let Some(snapshot) = self.brokers[broker].disk_snapshot.take()
        {
            let replica = &mut self.brokers[broker];
            replica.removed_disk = Some(std::mem::replace(&mut replica.host.disk, snapshot));
            self.record_disk_loss(broker);
            self.trace(|| format!("broker {broker} has an older copy of its disk"));
        } else if self.random.percent(30) {
            self.brokers[broker].disk_snapshot = Some(self.brokers[broker].host.disk.clone());
        }
    }

    /// Records that a broker lost its disk. It must not be promoted until a master knows its log.
    pub(super) fn record_disk_loss(&mut self, broker: usize) {
        if !self.planted.is(ReplicationBug::EmptyIsPromoted) {
            self.promotable.retain(|candidate| *candidate != broker);
        }
        self.brokers[broker].has_unreported_disk_loss = true;
        self.brokers[broker].config.replication.replica_set_settings = Default::default();
        // Messages that only this former master had are gone with its disk.
        if self.elections.is_some() && self.last_master == broker {
            self.last_master = self.brokers.len();
        }
        self.mark_old_disk(broker);
    }
}
