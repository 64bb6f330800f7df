//! Faults that apply only to replica sets with a controller.

use super::super::ReplicaSimulation;
use super::disk_id;
use super::outage::needs_controller;
use crate::CheckResult;
use ringmq_core::election::RestartRole;
use ringmq_rules::replica_set::ControllerCommand;

impl ReplicaSimulation {
    /// May inject a fault that involves the controller. Returns false if the caller should inject a
    /// general fault.
    pub(in super::super) fn inject_controller_fault(&mut self) -> CheckResult<bool> {
        if self.elections.is_none() || !self.random.percent(40) {
            return Ok(false);
        }
        let master = self.master;
        let controller = self.brokers.len();
        let us = *self.random.pick(&[100_000, 1_000_000, 4_000_000]);
        let until_us = self.now_us + self.random.below(us);
        let slaves: Vec<usize> = (0..controller).filter(|broker| *broker != master).collect();
        let mut partitions = Vec::new();
        let mut description = "the master is cut off from";
        let kind = self.random.below(12);
        if matches!(kind, 0 | 1) {
            partitions.extend(slaves.iter().map(|slave| (master, *slave)));
        }
        if matches!(kind, 1 | 2) {
            partitions.push((master, controller));
        }
        match kind {
            3 => {
                description = "one way is cut";
                let broker = self.random.index(controller);
                let direction = *self.random.pick(&[(broker, controller), (controller, broker)]);
                self.partitioned_until_us.insert(direction, until_us);
            }
            4 | 5 => {
                description = "the controller is out of reach";
                if let Some(elections) = &mut self.elections {
                    elections.controller.unavailable_until_us = until_us;
                    elections.controller.change_leader();
                }
            }
            6 => {
                description = "an operator wants another master";
                if self.random.percent(50) {
                    self.block_inbound(master);
                }
                self.fail_over(None)?;
            }
            7 if self.random.percent(50) => {
                self.wipe_name_servers();
                return Ok(false);
            }
            7 => return Ok(false),
            8 | 9 => {
                self.snapshot_disk();
                return Ok(false);
            }
            10 if self.random.percent(50) => return self.restart_everything().map(|()| true),
            10 | 11 => {
                self.make_replica_unhealthy(until_us + us);
                return Ok(false);
            }
            _ => {}
        }
        for (one, other) in &partitions {
            self.partitioned_until_us.insert((*one, *other), until_us);
            self.partitioned_until_us.insert((*other, *one), until_us);
        }
        self.trace(|| format!("{description} {partitions:?} until {until_us}"));
        Ok(true)
    }

    /// Requests a failover to `broker`, as an operator would. Returns false if there is no
    /// controller.
    pub(in super::super) fn request_failover(&mut self, broker: usize) -> CheckResult<bool> {
        self.fail_over(Some(broker as u32))?;
        Ok(self.elections.is_some())
    }

    /// Sends the controller an operator's request for another master.
    pub(in super::super) fn fail_over(&mut self, to: Option<u32>) -> CheckResult {
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let Some(set) = elections.controller.replica_set() else { return Ok(()) };
        let (epoch, version) = (set.epoch, set.version);
        let command = ControllerCommand::FailOver { epoch, version, to, accept_loss: false };
        if elections.controller.ask_master_instead(&command, self.now_us / 1000) {
            return Ok(());
        }
        self.execute_command(self.master, command)
    }

    /// After a change of the in-sync set, may block all traffic to the master.
    pub(super) fn maybe_isolate_master(&mut self, master: usize) {
        if self.faults_enabled() && self.random.once_in(8) {
            self.block_inbound(master);
        }
    }

    /// Blocks traffic to a broker for a while. What was sent arrives later.
    fn block_inbound(&mut self, broker: usize) {
        for other in (0..=self.brokers.len()).filter(|other| *other != broker) {
            let until_us = self.now_us + self.random.below(3_000_000);
            self.partitioned_until_us.insert((other, broker), until_us);
            self.trace(|| format!("nothing gets from {other} to {broker} until {until_us}"));
        }
    }

    /// Restarts a broker that is down, or reschedules the restart if it is too early.
    pub(in super::super) fn restart_with_controller(&mut self, broker: usize) -> CheckResult {
        let Some(elections) = &self.elections else { return Ok(()) };
        let agent = &elections.agents[broker];
        if agent.history.down_until_us > self.now_us {
            self.events
                .schedule(agent.history.down_until_us, super::ReplicaSimEvent::Restart { broker });
            return Ok(());
        }
        if let (true, Some(RestartRole::Master(_, from_us))) =
            (agent.restarts_in_process, &agent.next_role)
        {
            let from_us = self.brokers[broker].to_simulation_us(*from_us);
            if from_us > self.now_us {
                self.events.schedule(from_us, super::ReplicaSimEvent::Restart { broker });
                return Ok(());
            }
        } else if !agent.restarts_in_process && self.is_disk_loss_survivable(broker) {
            self.maybe_replace_disk(broker);
        }
        self.start_broker(broker)
    }

    /// Whether another replica that can be elected has everything, whatever happens to this disk.
    pub(super) fn is_disk_loss_survivable(&mut self, broker: usize) -> bool {
        let others = self.electable_replicas(broker).unwrap_or_default();
        let Some(elections) = &self.elections else { return false };
        let changes = |payload: &super::network::ControllerPayload| {
            matches!(
                payload,
                super::network::ControllerPayload::Command(ControllerCommand::Change { .. })
            )
        };
        // An operator who replaces a disk waits for the end of an election: this broker may become
        // the only one in sync.
        let is_electing =
            elections.controller.replica_set().is_some_and(|set| set.election.is_some());
        let is_changing = elections.in_transit.values().any(|message| changes(&message.payload));
        !others.is_empty() && !is_electing && !is_changing
    }

    /// Whether a broker's disk may be restored from its snapshot.
    pub(in super::super) fn may_restore(&self, broker: usize) -> bool {
        self.elections.is_none()
            || self.brokers[broker].disk_snapshot.as_ref().is_some_and(needs_controller)
    }

    /// Whether a broker has less than it once had, and has not caught up since.
    pub(in super::super) fn has_lost_log_tail(&self, broker: usize) -> bool {
        self.elections.as_ref().is_some_and(|all| all.agents[broker].history.has_old_disk)
    }

    /// Records that a broker's disk is now an old copy, or empty.
    pub(in super::super) fn mark_old_disk(&mut self, broker: usize) {
        if let Some(elections) = &mut self.elections {
            elections.agents[broker].history.has_old_disk = true;
            elections.leadership.promised_epoch_by_broker.remove(&broker);
            let id = disk_id(&self.brokers[broker]);
            self.trace(|| format!("broker {broker} has disk {id:016x}"));
        }
    }
}
