//! The shard's interface: delivers its inputs, and executes the actions that it emits.

use super::events::SimEvent;
use super::{SingleBrokerSimulation, trace};
use crate::disk::{DiskOp, StagingOutcome};
use crate::host::{DiskResult, HostAction, is_crash_due, split_frames, take_actions};
use crate::oracle::EventTime;
use crate::protocol::{ParsedResponse, parse_response, send_status};
use crate::{CheckResult, violation};
use ringmq_core::interface::{Action, DiskError, Input};
use ringmq_core::peer::PeerMessage;
use ringmq_core::route::{BrokerRoute, TopicChange, TopicRoutes};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::produce::SendStatus;

impl SingleBrokerSimulation {
    /// Passes an input to a shard, and executes the resulting actions unless they are batched.
    pub(super) fn process_input(&mut self, shard: u16, input: Input<'_>) -> CheckResult {
        let mut now = self.clock.now();
        self.oracle.messages.observe_wall_clock(now.wall_ms);
        now.wall_ms += self.planted.wall_clock_lead_ms();
        now.mono_us += self.fake_elapsed_us;
        let defers_outbox = self.plan.executes_outbox_per_turn
            && matches!(input, Input::Request { .. } | Input::LateRequest { .. });
        let is_tick = matches!(input, Input::Tick);
        let host = &mut self.shards[usize::from(shard)].host;
        if is_tick && self.incarnation % 2 == 1 {
            // The clock's low bits stand for the varying memory use of other processes.
            let bytes = [0, 64 << 10, 1 << 20, 1 << 20][now.mono_us as usize % 4];
            let spare =
                ringmq_core::TailCacheAllowance { extra_bytes: bytes, max_cached_age_us: 50_000 };
            host.handle(now, Input::SpareMemory(spare));
        }
        host.handle(now, input);
        host.check_writes_continue()?;
        let Some(core) = host.master() else { return Ok(()) };
        // promise: live. Stalled fetches that the shard detected itself are missed wake-ups too.
        if is_tick
            && (core.metrics().stalled_fetches > 0 || !core.describe_lost_wake_ups().is_empty())
        {
            return violation(format!(
                "shard {shard} forgot a fetch: {:?}",
                core.describe_lost_wake_ups()
            ));
        }
        if !defers_outbox {
            self.execute_outbox(shard)?;
            self.check_ring_drains_to_disk(shard, is_tick)?;
        }
        self.schedule_tick(shard);
        Ok(())
    }

    pub(super) fn schedule_tick(&mut self, shard: u16) {
        let now_us = self.clock.mono_us();
        let slot = &mut self.shards[usize::from(shard)];
        let Some(core) = &slot.host.core else { return };
        let wake_us = core.next_wake().unwrap_or(u64::MAX).saturating_sub(self.fake_elapsed_us);
        let due_us = wake_us.min(now_us + 1_000_000);
        // Late by up to a millisecond, as a timer is; never at once, or time would stand still.
        let jitter_us = *self.random.pick(&[20, 20, 20, 1000]);
        let at_us = due_us.max(now_us + 1) + self.random.below(jitter_us);
        if slot.tick_us.is_none_or(|armed| due_us < armed.saturating_sub(1000)) {
            slot.tick_us = Some(at_us);
            self.schedule_at(at_us, SimEvent::Tick { shard, at_us });
        }
    }

    /// Executes a shard's outbox. A crash may come before any action.
    pub(super) fn execute_outbox(&mut self, shard: u16) -> CheckResult {
        for action in take_actions(&mut self.shards[usize::from(shard)].host.out) {
            if is_crash_due(&mut self.incarnation_plan.crash_at_action) {
                trace!(self, "the crash comes before {action:.100?}");
                self.crashing = true;
                break;
            }
            self.execute_action(shard, action)?;
        }
        let slot = &mut self.shards[usize::from(shard)];
        slot.read_ahead_bytes_sent = slot.read_ahead_bytes();
        Ok(())
    }

    fn execute_action(&mut self, shard: u16, action: HostAction) -> CheckResult {
        let slot = &mut self.shards[usize::from(shard)];
        match action {
            HostAction::Disk(op @ DiskOp::Write { .. }) => {
                if slot.writes_issued_before_failure > 0 {
                    slot.writes_issued_before_failure -= 1;
                } else if slot.must_not_write {
                    return violation(format!("shard {shard} writes after a failed write or sync"));
                }
                self.start_disk_op(shard, op)?;
            }
            HostAction::Disk(DiskOp::RetireSegment { base }) => self.retire_segment(shard, base)?,
            HostAction::Disk(DiskOp::PunchHole { position, bytes }) => {
                self.punch_hole(shard, position, bytes)?
            }
            HostAction::Disk(op @ DiskOp::Transfer { .. }) => self.start_transfer(shard, op)?,
            HostAction::Disk(op)
                if !matches!(op, DiskOp::WriteReplicaPage { .. } | DiskOp::Repair { .. }) =>
            {
                self.start_disk_op(shard, op)?
            }
            HostAction::Other(Action::OpenRing { log_id, bytes }) => {
                slot.host.disk.open_ring(log_id, bytes);
                self.schedule_within(self.plan.device_us, SimEvent::StagingRingDone { shard });
            }
            HostAction::Other(Action::Stage(unit)) => {
                let end = unit.position + unit.block.bytes().len() as u64;
                self.check_staging_limits(shard, unit.position..end)?;
                let outcome = self.pick_staging_outcome();
                trace!(self, "shard {shard} stages {}: {outcome:?}", unit.position);
                self.oracle.summary.staged += 1;
                self.schedule_within(3, SimEvent::StagingRingDone { shard });
                self.shards[usize::from(shard)].host.disk.stage(&unit, outcome)?;
            }
            HostAction::Respond { connection, bytes, head_bytes } if head_bytes == bytes.len() => {
                for frame in split_frames(&bytes)? {
                    self.emit_response(shard, connection, frame)?;
                }
            }
            HostAction::Respond { connection, bytes, head_bytes } => {
                // Like a transfer, a run that was read ahead is left to the client to verify.
                let (head, run) = bytes.split_at(head_bytes);
                let run_bytes = slot.read_ahead_bytes().saturating_sub(slot.read_ahead_bytes_sent);
                let may_be_corrupt =
                    run_bytes >= run.len() as u64 && slot.host.disk.is_corrupt(0..u64::MAX);
                self.emit_records(shard, connection, head, run, may_be_corrupt)?;
            }
            HostAction::Other(Action::Peer { to, message }) => {
                self.send_to_peer(shard, to, message)
            }
            HostAction::Other(Action::Topic(change)) => self.handle_topic_change(shard, change)?,
            HostAction::Other(Action::WatchRoute { topic }) => {
                self.send_routes(shard, &topic);
                self.route_watches.insert((shard, topic));
            }
            HostAction::Other(Action::Stopped) => {
                slot.stopped = true;
                trace!(self, "shard {shard} has stopped");
            }
            HostAction::Other(
                Action::MemberLeft { .. }
                | Action::FilterExpired { .. }
                | Action::Report(_)
                | Action::User(_)
                | Action::RaiseFormat(_)
                | Action::Discarded(_)
                | Action::Settings(_),
            ) => {}
            action => return violation(format!("only a replica needs {action:.100?}")),
        }
        Ok(())
    }

    fn pick_staging_outcome(&mut self) -> StagingOutcome {
        let faults = self.incarnation_plan.faults;
        if self.planted.fakes_staging() {
            StagingOutcome::FakesSuccess
        } else if faults.maintenance_error > 0 && self.random.once_in(10 * faults.maintenance_error)
        {
            StagingOutcome::Fails
        } else if faults.slow_disk_op > 0 && self.random.once_in(faults.slow_disk_op) {
            StagingOutcome::SucceedsAfterUs(10_000)
        } else {
            StagingOutcome::SucceedsAfterUs(2)
        }
    }

    pub(super) fn start_disk_op(&mut self, shard: u16, mut op: DiskOp) -> CheckResult {
        let early = self.planted.tamper_op_completes_early(&mut op);
        let usual_us = self.pick_latency_us(&op);
        let limp = &mut self.shards[usize::from(shard)].host.limp;
        let mut latency_us = limp.latency_us(&op, self.clock.mono_us(), usual_us);
        if let (true, DiskOp::Write { write, .. }) = (early, &op) {
            let write = *write;
            self.schedule_at(
                self.clock.mono_us() + 1,
                SimEvent::WriteReportedEarly { shard, write },
            );
            latency_us *= 20;
        }
        trace!(self, "shard {shard} starts {op}, takes {latency_us} µs");
        if matches!(op, DiskOp::CreateSegment { .. }) {
            self.oracle.summary.segments += 1;
        }
        let slot = &mut self.shards[usize::from(shard)];
        let id = slot.host.disk.start(op)?;
        if early {
            slot.ops_reported_early.insert(id);
        }
        let at_us = self.clock.mono_us() + latency_us;
        self.schedule_at(at_us, SimEvent::DiskDone { shard, op: id });
        Ok(())
    }

    fn pick_latency_us(&mut self, op: &DiskOp) -> u64 {
        let factor = match op {
            DiskOp::Write { durable: false, .. }
            | DiskOp::Read { .. }
            | DiskOp::ReadIndex { .. } => 1,
            DiskOp::Write { .. } | DiskOp::Sync { .. } | DiskOp::Transfer { .. } => 3,
            DiskOp::WriteReplicaPage { .. } | DiskOp::Repair { .. } => 3,
            DiskOp::CreateSegment { .. }
            | DiskOp::RetireSegment { .. }
            | DiskOp::PunchHole { .. } => 10,
            DiskOp::WriteIndex { .. } => 20,
        };
        let slow = self.incarnation_plan.faults.slow_disk_op;
        let slow = slow > 0 && self.random.once_in(slow);
        let tail = if self.random.once_in(50) { 10 } else { 1 };
        let base = self.plan.device_us * factor * tail * if slow { 100 } else { 1 };
        self.random.between(base / 2 + 1, base * 2)
    }

    /// Longest time of an operation that is not slowed down by a fault.
    pub(super) fn device_us_max(&self) -> u64 {
        self.plan.device_us * 10 * 10 * 2
    }

    pub(super) fn complete_disk_op(&mut self, shard: u16, id: u64) -> CheckResult {
        let faults = self.incarnation_plan.faults;
        let slot = &mut self.shards[usize::from(shard)];
        let now_us = self.clock.mono_us();
        if slot.host.is_op_delayed(id) {
            let within_us = slot.host.limp.retry_within_us(now_us, self.plan.device_us);
            self.schedule_within(within_us, SimEvent::DiskDone { shard, op: id });
            return Ok(());
        }
        let op = slot.host.disk.op(id);
        let failing_for_us = slot.host.limp.failing_for_us(op, now_us);
        let one_in = match op {
            DiskOp::Write { .. } => faults.write_error,
            DiskOp::Sync { .. } => faults.sync_error,
            DiskOp::CreateSegment { .. } => faults.create_segment_error,
            DiskOp::Read { .. } | DiskOp::ReadIndex { .. } | DiskOp::Transfer { .. } => {
                faults.read_error
            }
            DiskOp::WriteIndex { .. } | DiskOp::PunchHole { .. } => faults.maintenance_error,
            DiskOp::RetireSegment { .. }
            | DiskOp::WriteReplicaPage { .. }
            | DiskOp::Repair { .. } => 0,
        };
        if self.planted.misdirects_write()
            && let DiskOp::Write { position, block, .. } = op
        {
            let at = *position + 4096;
            let bytes = block.bytes().len() as u64;
            if slot.host.disk.contains_range(at, bytes)
                && let DiskOp::Write { position, .. } = slot.host.disk.op(id)
            {
                *position = at;
            }
        }
        let early = slot.ops_reported_early.remove(&id);
        let fails = failing_for_us.is_some() || one_in > 0 && self.random.once_in(one_in);
        let fails = !early && (fails || slot.host.disk.is_too_full_for(id));
        if !fails && self.planted.skips_op(slot.host.disk.op(id)) {
            let op = slot.host.disk.finish_without_executing(id);
            return self.report_disk_op(shard, op, Ok(None));
        }
        if !fails && self.planted.drops_completion(slot.host.disk.op(id)) {
            drop(slot.host.disk.finish_without_executing(id));
            return Ok(());
        }
        let (op, result) = slot.host.finish_op(id, fails);
        // promise: ack-is-durable. After a failed write or sync nothing is written any more.
        if fails && !slot.must_not_write {
            let is_write = |action: &&Action| {
                matches!(action, Action::Write { .. } | Action::WriteUnits { .. })
            };
            slot.writes_issued_before_failure =
                slot.host.out.actions.iter().filter(is_write).count();
            slot.must_not_write = matches!(op, DiskOp::Write { .. } | DiskOp::Sync { .. });
        }
        self.oracle.summary.failed_operations += u64::from(fails);
        trace!(self, "shard {shard} {} {op}", if fails { "FAILS" } else { "has done" });
        let abandoned = failing_for_us.and_then(|us| self.planted.bytes_of_abandoned_read(&op, us));
        let result = abandoned.map_or(result, |bytes| Ok(Some(bytes)));
        if early { Ok(()) } else { self.report_disk_op(shard, op, result) }
    }

    /// Tells the shard of an operation's end, or the client if it is a transfer.
    fn report_disk_op(&mut self, shard: u16, op: DiskOp, mut result: DiskResult) -> CheckResult {
        let disk = &self.shards[usize::from(shard)].host.disk;
        match (&op, &mut result) {
            (DiskOp::Read { read, position, .. }, Ok(Some(bytes))) => {
                self.planted.tamper_read(disk, *position, bytes);
                self.planted.tamper_rewrite_read(*read, bytes);
            }
            (DiskOp::ReadIndex { base, at, .. }, Ok(Some(page))) => {
                self.planted.tamper_index_read(disk, *base, *at, page);
                let flips = self.incarnation_plan.faults.index_flip;
                if flips > 0 && self.random.once_in(flips) {
                    let bit = self.random.index(page.len() * 8);
                    trace!(self, "shard {shard} gets a wrong bit with page {at} of index {base}");
                    page[bit / 8] ^= 1 << (bit % 8);
                }
            }
            (DiskOp::ReadIndex { .. }, Ok(None)) => {
                let reason = "No such file or directory (os error 2)".to_owned();
                result = Err(DiskError { operation: op.to_string(), reason });
            }
            (DiskOp::WriteIndex { rows }, Ok(_)) => self.check_written_index(shard, rows.base)?,
            (DiskOp::Transfer { connection, head, position, .. }, Ok(Some(run))) => {
                self.planted.tamper_transfer(disk, *position, run);
                let has_bit_rot = disk.is_corrupt(*position..*position + run.len() as u64);
                self.emit_records(shard, *connection, head, run, has_bit_rot)?;
            }
            (DiskOp::Transfer { connection, .. }, _) => self.abort_connection(shard, *connection),
            _ => {}
        }
        op.into_completion(result).map_or(Ok(()), |input| self.process_input(shard, input))
    }

    pub(super) fn emit_response(
        &mut self,
        shard: u16,
        connection: u64,
        bytes: &[u8],
    ) -> CheckResult {
        let frame = match frame::parse(bytes, u32::MAX) {
            Ok(Some(frame)) => frame,
            other => return violation(format!("shard {shard} answers {other:?}")),
        };
        let header = frame.header;
        if header.length.get() as usize != bytes.len() || !header.is_response() {
            return violation(format!("an answer of {} bytes says {header:?}", bytes.len()));
        }
        match self.connections.get(&connection) {
            None => {
                return violation(format!("an answer on connection {connection}, which never was"));
            }
            Some(link) if !link.open => return Ok(()),
            Some(_) => {}
        }
        let correlation = header.correlation.get();
        let pending = self.pending.remove(&correlation);
        let Some(pending) = pending.filter(|p| p.connection == connection && p.shard == shard)
        else {
            return violation(format!("an answer nobody waits for: {header:?}"));
        };
        let mut response = parse_response(&frame, &pending.intent)?;
        // For a producer, this status is a failure. Only a disk that limps may cause it.
        if matches!(response, ParsedResponse::Produced(_))
            && self.incarnation_plan.limp.is_some()
            && send_status(&frame) == SendStatus::FlushDiskTimeout
        {
            let (status, message) = (Status::FlushDiskTimeout, "not flushed in time".to_owned());
            response = ParsedResponse::Rejected { status, message, maybe_stored: true };
        }
        self.planted.tamper_response(&pending.intent, &mut response);
        trace!(self, "shard {shard} answers {correlation}: {response:.200?}");
        let when = EventTime { at_us: self.clock.mono_us(), event_number: self.event_number };
        let disk = &self.shards[usize::from(shard)].host.disk;
        self.oracle.check_response(&pending, &response, when, disk)?;
        self.record_awaited_by_fetch(&pending, &response);
        let link = self.connections.get_mut(&connection).expect("it was just there");
        link.responses.push_back((pending.intent, response));
        self.schedule_within(self.plan.network_us, SimEvent::Response { connection });
        Ok(())
    }

    fn send_to_peer(&mut self, from: u16, to: u16, message: PeerMessage) {
        if self.planted.loses_peer_message() {
            return;
        }
        let (from, to, message) = match self.planted.intercept_peer_message(&message) {
            Some(response) => (to, from, response),
            None => (from, to, message),
        };
        self.peers.entry((from, to)).or_default().push_back(message);
        self.schedule_within(200, SimEvent::Peer { from, to });
    }

    fn handle_topic_change(&mut self, shard: u16, change: TopicChange) -> CheckResult {
        if shard != 0 {
            return violation(format!("shard {shard} is not home and tells of {change:?}"));
        }
        trace!(self, "{change:?}");
        let topic = change.settings.name.clone();
        if change.deleted {
            self.topics.remove(&topic);
        } else {
            self.oracle.topics.mark_announced(change.id);
            self.topics.insert(topic.clone(), change);
        }
        for shard in 0..self.plan.shards {
            if self.route_watches.contains(&(shard, topic.clone())) {
                self.send_routes(shard, &topic);
            }
        }
        Ok(())
    }

    fn send_routes(&mut self, shard: u16, topic: &str) {
        let mut brokers = Vec::new();
        if let Some(change) = self.topics.get(topic) {
            brokers.push(BrokerRoute {
                broker: self.plan.config.broker.clone(),
                broker_id: 0,
                topic: change.id,
                shards: self.plan.shards,
                read_queues: change.settings.read_queues,
            });
            if self.plan.has_peer_broker {
                let broker = "broker-b".to_owned();
                let topic = 77;
                let shards = 2;
                let read_queues = 4;
                brokers.push(BrokerRoute { broker, broker_id: 0, topic, shards, read_queues });
            }
        }
        let routes = TopicRoutes { topic: topic.to_owned(), brokers };
        // A fixed delay keeps route updates in order.
        let at_us = self.clock.mono_us() + 2 * self.plan.network_us;
        self.schedule_at(at_us, SimEvent::Routes { shard, routes });
    }
}
