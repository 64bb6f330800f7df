//! Executes a broker's actions. A crash may come before any of them.

use super::ReplicaSimulation;
use super::compare::has_stale_valid_units;
use super::events::BrokerEvent;
use crate::disk::{CrashKind, DiskOp, StagingOutcome};
use crate::memory::{concat_blocks, concat_response};
use crate::world::actions::describe_op;
use crate::{CheckResult, violation};
use ringmq_core::interface::{Action, BlockSlice, CorruptionEvent, Input, LogBlock};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{ProduceAnswer, SendStatus};
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::rc::Rc;

/// The broker's state after its outbox was executed.
enum OutboxOutcome {
    Running,
    Crashed,
    /// The broker shut down cleanly, or is to be reopened.
    Stopped,
}

impl ReplicaSimulation {
    pub(super) fn execute_outbox(&mut self, broker: usize) -> CheckResult {
        let mut out = std::mem::take(&mut self.brokers[broker].out);
        let mut outcome = OutboxOutcome::Running;
        let mut settings = None;
        for action in out.actions.drain(..) {
            if let Some(left) = &mut self.brokers[broker].actions_until_crash {
                if *left == 0 {
                    outcome = OutboxOutcome::Crashed;
                    break;
                }
                *left -= 1;
            }
            match action {
                Action::Stopped => {
                    self.handle_clean_stop(broker, false);
                    outcome = OutboxOutcome::Stopped;
                }
                Action::Reopen { reason } => {
                    // Only corruption on its disk makes a master start again.
                    if self.brokers[broker].is_master() {
                        self.record_master_loss(broker);
                    }
                    self.handle_clean_stop(broker, true);
                    self.trace(|| format!("broker {broker} is to be opened again: {reason}"));
                    outcome = OutboxOutcome::Stopped;
                }
                Action::Settings(new) => settings = Some(new),
                action => {
                    self.execute_action(broker, action, &out.response_heads, &out.record_slices)?
                }
            }
        }
        out.clear();
        self.brokers[broker].out = out;
        match outcome {
            OutboxOutcome::Running => {
                settings.map_or(Ok(()), |new| self.apply_settings(broker, new))
            }
            OutboxOutcome::Crashed => {
                let kind = self.random_crash_kind();
                self.trace(|| format!("broker {broker} dies between two actions: {kind:?}"));
                self.take_down(broker, kind)
            }
            OutboxOutcome::Stopped => {
                self.trace(|| format!("broker {broker} has ended"));
                self.brokers[broker].disk.finish_all();
                self.end_process(broker, CrashKind::Kill)
            }
        }
    }

    fn execute_action(
        &mut self,
        broker: usize,
        action: Action,
        heads: &[u8],
        slices: &[BlockSlice],
    ) -> CheckResult {
        match action {
            Action::Write { write, position, block, durable } => {
                if !durable && !self.brokers[broker].is_master() {
                    return violation(format!("slave {broker} writes {position} without a sync"));
                }
                if self.brokers[broker].is_master() {
                    self.oracle.record_hole_records(block.bytes());
                }
                self.start_disk_op(
                    broker,
                    DiskOp::Write { write, position, block, durable, writes_completed_before: 0 },
                )
            }
            Action::WriteUnits { write, position, blocks, durable } => {
                let block = concat_blocks(&blocks);
                self.execute_action(
                    broker,
                    Action::Write { write, position, block, durable },
                    heads,
                    slices,
                )
            }
            Action::OpenRing { log_id, bytes } => {
                self.brokers[broker].disk.open_ring(log_id, bytes);
                self.schedule_within(broker, self.plan.device_us, BrokerEvent::StagingRingDone);
                Ok(())
            }
            Action::Stage(unit) => {
                self.trace(|| format!("broker {broker} stages {}", unit.position));
                self.staged_units += 1;
                self.schedule_within(broker, 3, BrokerEvent::StagingRingDone);
                self.brokers[broker].disk.stage(&unit, StagingOutcome::SucceedsAfterUs(2))
            }
            Action::Sync { sync, from, to } => self
                .start_disk_op(broker, DiskOp::Sync { sync, from, to, writes_completed_before: 0 }),
            Action::MakeSegment { base, bytes } => {
                self.start_disk_op(broker, DiskOp::CreateSegment { base, bytes })
            }
            Action::Read { read, position, bytes } => self.start_disk_op(
                broker,
                DiskOp::Read { read, position, bytes, data_read_at_start: None },
            ),
            Action::WriteIndex { rows } => self.start_disk_op(broker, DiskOp::WriteIndex { rows }),
            Action::ReadIndex { read, base, at, bytes } => {
                self.start_disk_op(broker, DiskOp::ReadIndex { read, base, at, bytes })
            }
            Action::RetireSegment { base } => {
                self.oracle.record_retired(&self.brokers[broker].disk, base);
                self.start_disk_op(broker, DiskOp::RetireSegment { base })
            }
            Action::ReadFromReplica { address, position, bytes } => {
                self.request_repair_range(broker, &address, position, bytes);
                Ok(())
            }
            Action::WriteRepair { position, block } => {
                let block = self.tamper_repair(block);
                self.start_disk_op(broker, DiskOp::Repair { position, block })
            }
            Action::Report(finding) => {
                self.trace(|| format!("broker {broker} reports {finding:?}"));
                // A broker that lost its log tail may have lost the record of a hole.
                let is_corruption = matches!(&finding, CorruptionEvent::Detected(range)
                    if !(self.has_lost_log_tail(broker) && self.oracle.is_deleted(range.from)));
                if is_corruption && !self.bit_rot.is_enabled() {
                    return violation(format!(
                        "broker {broker} reports {finding:?}, and nothing rots"
                    ));
                }
                Ok(())
            }
            Action::PunchHole { position, bytes } => {
                self.oracle.record_punched(position..position + bytes);
                self.start_disk_op(broker, DiskOp::PunchHole { position, bytes })
            }
            Action::Transfer { connection, head, position, bytes } => {
                let head = heads[head].to_vec();
                self.start_disk_op(broker, DiskOp::Transfer { connection, head, position, bytes })
            }
            Action::WritePage { block, bytes } => {
                self.start_disk_op(broker, DiskOp::WriteReplicaPage { block, bytes })
            }
            Action::Respond { connection, head, slices: range } => {
                let bytes = concat_response(&heads[head], &slices[range]);
                self.route_responses(broker, connection, &bytes)
            }
            Action::ToMaster { head } => {
                if let Some(link) = self.brokers[broker].master_link {
                    self.for_each_frame(&heads[head], |world, frame| {
                        world.check_promise(broker, link, frame)?;
                        world.send_frame(link, true, frame.to_vec());
                        Ok(())
                    })?;
                }
                Ok(())
            }
            Action::DisconnectMaster { reason } => {
                self.trace(|| format!("broker {broker} leaves its master: {reason}"));
                if let Some(link) = self.brokers[broker].master_link.take() {
                    self.close_link(link, true);
                }
                self.schedule_within(broker, 500_000, BrokerEvent::ConnectToMaster);
                Ok(())
            }
            Action::Peer { to, message } => violation(format!(
                "broker {broker} has one shard and tells shard {to}: {message:?}"
            )),
            Action::Topic(_)
            | Action::User(_)
            | Action::RaiseFormat(_)
            | Action::Discarded(_)
            | Action::WatchRoute { .. }
            | Action::FilterExpired { .. }
            | Action::MemberLeft { .. } => Ok(()),
            Action::Stopped | Action::Reopen { .. } | Action::Settings(_) => Ok(()),
        }
    }

    fn start_disk_op(&mut self, broker: usize, mut op: DiskOp) -> CheckResult {
        let one = &self.brokers[broker];
        if !one.is_master() {
            self.planted.tamper_slave_op(broker, &one.disk, &mut op);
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
        let latency_us = self.random.between(1, self.plan.device_us * factor * tail * 2);
        self.trace(|| {
            format!("broker {broker} starts {}, takes {latency_us} µs", describe_op(&op))
        });
        let op = self.brokers[broker].disk.start(op)?;
        self.schedule_at(broker, self.now_us + latency_us, BrokerEvent::DiskDone { op });
        Ok(())
    }

    /// Completes a disk operation, and reports it to the broker.
    pub(super) fn complete_disk_op(&mut self, broker: usize, id: u64) -> CheckResult {
        let disk = &mut self.brokers[broker].disk;
        if disk.is_blocked_by_earlier_op(id) {
            self.schedule_within(broker, self.plan.device_us, BrokerEvent::DiskDone { op: id });
            return Ok(());
        }
        if self.maybe_fail_write(broker, id)? {
            return Ok(());
        }
        let (op, read) = self.brokers[broker].disk.finish(id);
        let block =
            |bytes: Option<Vec<u8>>| Ok(Rc::new(LogBlock::from(bytes.expect("reads bring bytes"))));
        let input = match op {
            DiskOp::Write { write, position, block, .. } => {
                match self.brokers[broker].is_master() {
                    true => self.announce_topics_early(block.bytes()),
                    false => {
                        let disk = &mut self.brokers[broker].disk;
                        self.planted.maybe_append_slave_own_unit(disk, position, block.bytes());
                    }
                }
                Input::Written { write, result: Ok(()) }
            }
            DiskOp::Sync { sync, .. } => Input::Synced { sync, result: Ok(()) },
            DiskOp::CreateSegment { base, .. } => {
                if has_stale_valid_units(&self.brokers[broker].disk, base) {
                    return violation(format!(
                        "broker {broker} makes segment {base} of its old self"
                    ));
                }
                Input::SegmentReady { base, result: Ok(()) }
            }
            DiskOp::Read { read: id, .. } => Input::Read { read: id, result: block(read) },
            DiskOp::ReadIndex { read: id, .. } => {
                Input::IndexRead { read: id, result: block(read) }
            }
            DiskOp::WriteIndex { rows } => {
                let disk = &self.brokers[broker].disk;
                if let Some(Err(error)) =
                    disk.index(rows.base).map(|i| disk.topics_missing_from_index(rows.base, i))
                {
                    return violation(format!("broker {broker}: {error}"));
                }
                Input::IndexWritten { base: rows.base, result: Ok(rows.summary()) }
            }
            DiskOp::PunchHole { position, .. } => Input::Punched { position, result: Ok(()) },
            DiskOp::WriteReplicaPage { .. } => Input::PageWritten { result: Ok(()) },
            DiskOp::Repair { .. } => Input::RepairWritten { result: Ok(()) },
            DiskOp::Transfer { connection, mut head, .. } => {
                head.extend(read.expect("transfers bring their run"));
                return self.route_responses(broker, connection, &head);
            }
            DiskOp::RetireSegment { .. } => return Ok(()),
        };
        self.process_input(broker, input)
    }

    /// Calls `handle` for each frame in a buffer. Frames without records may be concatenated.
    pub(super) fn for_each_frame(
        &mut self,
        mut frames: &[u8],
        mut handle: impl FnMut(&mut ReplicaSimulation, &[u8]) -> CheckResult,
    ) -> CheckResult {
        while let Ok(Some(header)) = frame::parse_header(frames, u32::MAX) {
            let Some((one, rest)) = frames.split_at_checked(header.length.get() as usize) else {
                break;
            };
            handle(self, one)?;
            frames = rest;
        }
        match frames.len() {
            0 => Ok(()),
            bytes => violation(format!("{bytes} bytes are no frame")),
        }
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
        self.for_each_frame(bytes, |world, frame| {
            world.check_acked_offered_to_slaves(broker, frame)
        })?;
        if self.is_learner_connection(connection) {
            return self.for_each_frame(bytes, |world, frame| {
                world.send_to_learner(connection, frame);
                Ok(())
            });
        }
        self.for_each_frame(bytes, |world, frame| match world.links.contains_key(&connection) {
            true => {
                world.send_frame(connection, false, frame.to_vec());
                Ok(())
            }
            false => world.handle_client_response(broker, connection, frame),
        })
    }
}
