//! Executes a broker's actions. A crash may come before any of them.

use super::ReplicaSimulation;
use super::compare::has_stale_valid_units;
use super::events::BrokerEvent;
use crate::disk::{CrashKind, DiskOp, StagingOutcome};
use crate::host::{HostAction, is_crash_due, split_frames, take_actions};
use crate::{CheckResult, violation};
use ringmq_core::interface::{Action, CorruptionEvent};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{ProduceAnswer, SendStatus};
use ringmq_schema::replicate::ReplicateFetchAnswer;

/// The broker's state after its outbox was executed.
enum OutboxOutcome {
    Running,
    Crashed,
    /// The broker shut down cleanly, or is to be reopened.
    Stopped,
}

impl ReplicaSimulation {
    pub(super) fn execute_outbox(&mut self, broker: usize) -> CheckResult {
        let mut outcome = OutboxOutcome::Running;
        let mut settings = None;
        let mut has_truncated = false;
        for action in take_actions(&mut self.brokers[broker].host.out) {
            if is_crash_due(&mut self.brokers[broker].actions_until_crash) {
                outcome = OutboxOutcome::Crashed;
                break;
            }
            match action {
                HostAction::Other(Action::Stopped) => {
                    self.handle_clean_stop(broker, false);
                    outcome = OutboxOutcome::Stopped;
                }
                HostAction::Other(Action::Reopen { reason }) => {
                    if self.truncate_in_place(broker)? {
                        has_truncated = true;
                        continue;
                    }
                    // Only corruption on its disk makes a master start again.
                    if self.brokers[broker].is_master() {
                        self.record_master_loss(broker);
                    }
                    self.handle_clean_stop(broker, true);
                    self.trace(|| format!("broker {broker} is to be opened again: {reason}"));
                    outcome = OutboxOutcome::Stopped;
                }
                HostAction::Other(Action::Settings(new)) => settings = Some(new),
                action => self.execute_action(broker, action)?,
            }
        }
        match outcome {
            OutboxOutcome::Running => {
                settings.map_or(Ok(()), |new| self.apply_settings(broker, new))?;
                if has_truncated { self.execute_outbox(broker) } else { Ok(()) }
            }
            OutboxOutcome::Crashed => {
                let kind = self.random_crash_kind();
                self.trace(|| format!("broker {broker} dies between two actions: {kind:?}"));
                self.take_down(broker, kind)
            }
            OutboxOutcome::Stopped => {
                self.trace(|| format!("broker {broker} has ended"));
                self.brokers[broker].host.disk.finish_all();
                self.end_process(broker, CrashKind::Kill)
            }
        }
    }

    fn execute_action(&mut self, broker: usize, action: HostAction) -> CheckResult {
        match action {
            HostAction::Disk(op) => self.start_disk_op(broker, op)?,
            HostAction::Other(Action::OpenRing { log_id, bytes }) => {
                self.brokers[broker].host.disk.open_ring(log_id, bytes);
                self.schedule_within(broker, self.plan.device_us, BrokerEvent::StagingRingDone);
            }
            HostAction::Other(Action::Stage(unit)) => {
                self.trace(|| format!("broker {broker} stages {}", unit.position));
                self.summary.staged_units += 1;
                self.schedule_within(broker, 3, BrokerEvent::StagingRingDone);
                self.brokers[broker].host.disk.stage(&unit, StagingOutcome::SucceedsAfterUs(2))?;
            }
            HostAction::Other(Action::ReadFromReplica { address, position, bytes }) => {
                self.request_repair_range(broker, &address, position, bytes);
            }
            HostAction::Other(Action::Report(finding)) => {
                self.trace(|| format!("broker {broker} reports {finding:?}"));
                // A broker that lost its log tail may have lost the record of a hole.
                let is_corruption = matches!(&finding, CorruptionEvent::Detected(range)
                    if !(self.has_lost_log_tail(broker) && self.oracle.is_deleted(range.from)));
                if is_corruption && !self.bit_rot.is_enabled() {
                    return violation(format!(
                        "broker {broker} reports {finding:?}, and nothing rots"
                    ));
                }
            }
            HostAction::Respond { connection, bytes, .. } => {
                self.route_responses(broker, connection, &bytes)?
            }
            HostAction::ToMaster(bytes) => {
                let Some(link) = self.brokers[broker].master_link else { return Ok(()) };
                for frame in split_frames(&bytes)? {
                    self.check_promise(broker, link, frame)?;
                    self.send_frame(link, true, frame.to_vec());
                }
            }
            HostAction::Other(Action::DisconnectMaster { reason }) => {
                self.trace(|| format!("broker {broker} leaves its master: {reason}"));
                if let Some(link) = self.brokers[broker].master_link.take() {
                    self.close_link(link, true);
                }
                self.schedule_within(broker, 500_000, BrokerEvent::ConnectToMaster);
            }
            HostAction::Other(Action::Peer { to, message }) => {
                return violation(format!(
                    "broker {broker} has one shard and tells shard {to}: {message:?}"
                ));
            }
            HostAction::Other(_) => {}
        }
        Ok(())
    }

    fn start_disk_op(&mut self, broker: usize, mut op: DiskOp) -> CheckResult {
        let one = &self.brokers[broker];
        match &mut op {
            DiskOp::Write { block, .. } if one.is_master() => {
                self.oracle.record_hole_records(block.bytes())
            }
            DiskOp::Write { position, durable: false, .. } => {
                return violation(format!("slave {broker} writes {position} without a sync"));
            }
            DiskOp::RetireSegment { base } => self.oracle.record_retired(&one.host.disk, *base),
            DiskOp::PunchHole { position, bytes } => {
                self.oracle.record_punched(*position..*position + *bytes)
            }
            DiskOp::Repair { block, .. } => *block = self.tamper_repair(block.clone()),
            _ => {}
        }
        if !one.is_master() {
            self.planted.tamper_slave_op(broker, &one.host.disk, &mut op);
        }
        let factor = match op {
            DiskOp::Write { durable: false, .. }
            | DiskOp::Read { .. }
            | DiskOp::ReadIndex { .. } => 1,
            DiskOp::CreateSegment { .. }
            | DiskOp::RetireSegment { .. }
            | DiskOp::PunchHole { .. }
            | DiskOp::WriteIndex { .. } => 10,
            _ => 3,
        };
        let tail = if self.random.once_in(50) { 10 } else { 1 };
        let usual_us = self.random.between(1, self.plan.device_us * factor * tail * 2);
        let latency_us = self.brokers[broker].host.limp.latency_us(&op, self.now_us, usual_us);
        self.trace(|| format!("broker {broker} starts {op}, takes {latency_us} µs"));
        let op = self.brokers[broker].host.disk.start(op)?;
        self.schedule_at(broker, self.now_us + latency_us, BrokerEvent::DiskDone { op });
        Ok(())
    }

    /// Completes a disk operation, and reports it to the broker.
    pub(super) fn complete_disk_op(&mut self, broker: usize, id: u64) -> CheckResult {
        let host = &self.brokers[broker].host;
        if host.is_op_delayed(id) {
            let within_us = host.limp.retry_within_us(self.now_us, self.plan.device_us);
            self.schedule_within(broker, within_us, BrokerEvent::DiskDone { op: id });
            return Ok(());
        }
        let one = &mut self.brokers[broker];
        let fails_writes = one.fails_writes();
        let fails = match one.host.disk.op(id) {
            DiskOp::Write { .. } => fails_writes,
            // A failed transfer ends its connection, and these clients cannot reconnect.
            DiskOp::Transfer { .. } => false,
            op => one.host.limp.failing_for_us(op, self.now_us).is_some(),
        };
        let (op, result) = one.host.finish_op(id, fails);
        let is_master = one.is_master();
        let disk = &mut one.host.disk;
        match (&op, &result) {
            (DiskOp::Write { .. }, Err(_)) => {
                self.trace(|| format!("a write of broker {broker} fails"));
                self.record_master_loss(broker);
                self.schedule_within(broker, 500_000, BrokerEvent::Killed);
            }
            (DiskOp::Write { block, .. }, _) if is_master => {
                self.announce_topics_early(block.bytes())
            }
            (DiskOp::Write { position, block, .. }, _) => {
                self.planted.maybe_append_slave_own_unit(disk, *position, block.bytes())
            }
            (DiskOp::CreateSegment { base, .. }, _) if has_stale_valid_units(disk, *base) => {
                return violation(format!("broker {broker} makes segment {base} of its old self"));
            }
            (DiskOp::WriteIndex { rows }, _) => {
                let index = disk.index(rows.base);
                let omitted = index.map(|it| disk.topics_missing_from_index(rows.base, it));
                if let Some(Err(error)) = omitted {
                    return violation(format!("broker {broker}: {error}"));
                }
            }
            (DiskOp::Transfer { connection, head, .. }, Ok(Some(run))) => {
                self.route_responses(broker, *connection, &[&head[..], &run[..]].concat())?
            }
            _ => {}
        }
        op.into_completion(result).map_or(Ok(()), |input| self.process_input(broker, input))
    }

    /// Checks that a master offers its slaves all that it has acknowledged, even after its disk has
    /// failed.
    fn check_acked_offered_to_slaves(&mut self, broker: usize, bytes: &[u8]) -> CheckResult {
        let Ok(Some(response)) = frame::parse(bytes, u32::MAX) else { return Ok(()) };
        let is = |opcode| {
            response.header.opcode() == Some(opcode) && response.header.status() == Status::Ok
        };
        let acknowledged = &mut self.brokers[broker].max_acked_position;
        if is(Opcode::Produce)
            && let Ok(sent) = frame::read_table::<ProduceAnswer<'_>>(response.table)
            && sent.status() == SendStatus::SendOk
        {
            *acknowledged = sent.position().max(*acknowledged);
        } else if is(Opcode::ReplicateFetch)
            && let Ok(offer) = frame::read_table::<ReplicateFetchAnswer<'_>>(response.table)
            && offer.end() < *acknowledged
        {
            let end = offer.end();
            return violation(format!(
                "master {broker} acknowledged {acknowledged}, and offers {end}"
            ));
        }
        Ok(())
    }

    fn route_responses(&mut self, broker: usize, connection: u64, bytes: &[u8]) -> CheckResult {
        let frames = split_frames(bytes)?;
        frames.iter().try_for_each(|frame| self.check_acked_offered_to_slaves(broker, frame))?;
        for frame in frames {
            if self.is_learner_connection(connection) {
                self.send_to_learner(connection, frame);
            } else if self.links.contains_key(&connection) {
                self.send_frame(connection, false, frame.to_vec());
            } else {
                self.handle_client_response(broker, connection, frame)?;
            }
        }
        Ok(())
    }
}
