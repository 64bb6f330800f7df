//! Requests of brokers to the controller, and its responses. Any may be delayed or lost. A request
//! whose response is lost has still been executed.

use super::super::ReplicaSimulation;
use super::super::events::{BrokerEvent, ReplicaSimEvent};
use super::super::handover::HandoverCause;
use super::disk_id;
use crate::{CheckResult, violation};
use ringmq_core::ReplicationMode;
use ringmq_core::election::ReplicaSetEntry;
use ringmq_rules::liveness::ReplicaHeartbeat;
use ringmq_rules::replica_set::{CommandRejection, ControllerCommand};

/// The content of a message between a broker and the controller.
#[derive(Debug, Clone)]
pub(super) enum ControllerPayload {
    /// A request to change the replica set.
    Command(ControllerCommand),
    /// A heartbeat.
    Heartbeat(ReplicaHeartbeat),
    /// The broker waits for changes after this one.
    WatchAfterChange(u64),
    /// The current state of the replica set.
    Entry(ReplicaSetEntry),
    /// The broker has to register again.
    NotRegistered,
}

/// A message in transit between a broker and the controller.
#[derive(Debug, Clone)]
pub(super) struct ControllerMessage {
    broker: usize,
    /// The broker's incarnation when the message was sent.
    incarnation: u64,
    pub(super) payload: ControllerPayload,
}

impl ControllerMessage {
    fn is_request(&self) -> bool {
        matches!(
            self.payload,
            ControllerPayload::Command(_)
                | ControllerPayload::Heartbeat(_)
                | ControllerPayload::WatchAfterChange(_)
        )
    }
}

impl ReplicaSimulation {
    /// Sends a message between a broker and the controller, with a random delay.
    pub(super) fn send_control(&mut self, broker: usize, payload: ControllerPayload) {
        let is_slow = self.faults_enabled() && self.random.once_in(40);
        let max_delay_us = if is_slow { 3_000_000 } else { 2 * self.plan.network_us };
        let at_us = self.now_us + self.random.between(1, max_delay_us);
        let incarnation = self.brokers[broker].incarnation;
        self.schedule_control(at_us, ControllerMessage { broker, incarnation, payload });
    }

    fn schedule_control(&mut self, at_us: u64, message: ControllerMessage) {
        let Some(elections) = &mut self.elections else { return };
        elections.next_message_id += 1;
        elections.in_transit.insert(elections.next_message_id, message);
        self.events
            .schedule(at_us, ReplicaSimEvent::ControlMessage { number: elections.next_message_id });
    }

    /// Delivers, delays or drops a controller message.
    pub(in super::super) fn deliver_control(&mut self, number: u64) -> CheckResult {
        let now_us = self.now_us;
        let controller = self.brokers.len();
        let faults_enabled = self.faults_enabled();
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let Some(message) = elections.in_transit.remove(&number) else { return Ok(()) };
        let broker = message.broker;
        let is_request = message.is_request();
        let (from, to) = if is_request { (broker, controller) } else { (controller, broker) };
        let may_be_unavailable = is_request && faults_enabled;
        let unavailable_us =
            if may_be_unavailable { elections.controller.unavailable_until_us } else { 0 };
        let paused_us = if is_request { 0 } else { self.brokers[broker].paused_until_us };
        let blocked_until_us = self.partitioned_until(from, to).max(unavailable_us);
        if blocked_until_us.max(paused_us) > now_us {
            // The network retransmits the message, or the connection breaks.
            if blocked_until_us <= now_us || self.random.percent(50) {
                let at_us = blocked_until_us.max(paused_us) + self.random.below(1_000);
                self.schedule_control(at_us, message);
            } else {
                self.break_control_connection(&message);
            }
            return Ok(());
        }
        if faults_enabled && self.random.once_in(30) {
            self.break_control_connection(&message);
            return Ok(());
        }
        self.trace(|| format!("letter of broker {broker}: {:?}", message.payload));
        match message.payload {
            ControllerPayload::Entry(_) | ControllerPayload::NotRegistered
                if self.brokers[broker].incarnation != message.incarnation =>
            {
                Ok(())
            }
            ControllerPayload::Entry(entry) => self.deliver_entry(broker, entry),
            ControllerPayload::NotRegistered => {
                self.break_control_connection(&message);
                Ok(())
            }
            ControllerPayload::Command(command) => self.execute_command(broker, command),
            ControllerPayload::WatchAfterChange(seen) => {
                let entry = self.elections.as_ref().and_then(|all| all.controller.entry());
                let entry = entry.filter(|entry| entry.revision > seen);
                entry
                    .into_iter()
                    .for_each(|entry| self.send_control(broker, ControllerPayload::Entry(entry)));
                Ok(())
            }
            ControllerPayload::Heartbeat(heartbeat) => {
                let Some(elections) = &mut self.elections else { return Ok(()) };
                match elections.controller.record_heartbeat(broker as u32, heartbeat, now_us / 1000)
                {
                    Ok(None) => {}
                    Ok(Some(request)) => {
                        let event =
                            BrokerEvent::HandOver(HandoverCause::Command(request.successor));
                        self.schedule_within(broker, 100_000, event);
                    }
                    Err(_) => self.send_control(broker, ControllerPayload::NotRegistered),
                }
                Ok(())
            }
        }
    }

    /// Breaks a message's connection, so that its broker must register again.
    fn break_control_connection(&mut self, message: &ControllerMessage) {
        let now_us = self.now_us;
        if let Some(elections) = &mut self.elections
            && self.brokers[message.broker].incarnation == message.incarnation
        {
            elections.agents[message.broker].reset_registration(now_us);
        }
    }

    /// Has the controller execute or reject a broker's command, and sends the response.
    pub(super) fn execute_command(
        &mut self,
        broker: usize,
        command: ControllerCommand,
    ) -> CheckResult {
        let now_ms = self.now_us / 1000;
        let registers = matches!(command, ControllerCommand::Register(_));
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let mut promised = None;
        if let ControllerCommand::Promise { epoch, promise, .. } = &command
            && disk_id(&self.brokers[broker]) == promise.id
        {
            promised = Some(*epoch);
            let set = elections.controller.replica_set();
            let is_current_election =
                set.and_then(|set| set.election.as_ref()).is_some_and(|e| e.epoch == *epoch);
            // A recovery lists slaves that lag too, until a master registers.
            let is_member = set.is_some_and(|set| {
                let is_recovery = set.election.as_ref().is_some_and(|e| e.is_recovery);
                !is_recovery && set.in_sync.contains_key(&(broker as u32))
            });
            let has_all =
                is_current_election && is_member && !elections.agents[broker].history.has_old_disk;
            if has_all && elections.controller.is_promised_log_outdated(promise) {
                return violation(format!(
                    "broker {broker} has an old log, says the controller: {promise:?}"
                ));
            }
        }
        let replication = &self.plan.config.replication;
        let min =
            if replication.mode == ReplicationMode::Async { 0 } else { replication.min_in_sync };
        let Some(command) = elections.controller.review_command(command, min, now_ms) else {
            return Ok(());
        };
        let changes = matches!(command, ControllerCommand::Change { .. });
        match elections.controller.execute(command, now_ms) {
            Ok(entry) => {
                let is_alone = entry.replicas.iter().filter(|it| it.in_sync).count() == 1;
                // A later process of the broker may be elected, and remove a slave before it serves.
                let sender = &self.brokers[broker];
                let has_restarted = sender.host.core.is_some() && sender.handover.is_none();
                let has_handed_over = sender.has_handed_over && !sender.has_incomplete_handover;
                if changes && is_alone && has_handed_over && !has_restarted {
                    return violation(format!(
                        "broker {broker} has handed over, and removes the last replica that could \
                         succeed it"
                    ));
                }
                if let Some(epoch) = promised {
                    elections.leadership.promised_epoch_by_broker.insert(broker, epoch);
                }
                self.send_control(broker, ControllerPayload::Entry(entry));
                if changes {
                    self.maybe_isolate_master(broker);
                }
            }
            Err(CommandRejection::Unknown(_)) => {
                self.send_control(broker, ControllerPayload::NotRegistered)
            }
            Err(error) => {
                self.trace(|| format!("the controller refuses broker {broker}: {error}"));
                // Only a rejected registration needs a response; otherwise the next entry shows the
                // state.
                if registers {
                    self.send_control(broker, ControllerPayload::NotRegistered);
                }
            }
        }
        self.broadcast_entry();
        Ok(())
    }

    /// Sends the replica set's entry to all registered brokers, if it has changed.
    pub(super) fn broadcast_entry(&mut self) {
        let Some(elections) = &mut self.elections else { return };
        let change = elections.controller.last_change();
        if std::mem::replace(&mut elections.last_broadcast_change, change) == change {
            return;
        }
        let Some(entry) = elections.controller.entry() else { return };
        for broker in 0..self.brokers.len() {
            if self.elections.as_ref().is_some_and(|all| all.agents[broker].is_registered()) {
                self.send_control(broker, ControllerPayload::Entry(entry.clone()));
            }
        }
    }

    fn deliver_entry(&mut self, broker: usize, entry: ReplicaSetEntry) -> CheckResult {
        let Some(elections) = &mut self.elections else { return Ok(()) };
        let agent = &mut elections.agents[broker];
        let is_new = !agent.mark_registered();
        let seen = entry.revision;
        agent.handle_entry(&self.planted, entry);
        if is_new {
            self.send_control(broker, ControllerPayload::WatchAfterChange(seen));
        }
        self.poll_agent(broker, false)
    }
}
