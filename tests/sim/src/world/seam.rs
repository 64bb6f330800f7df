//! The seam: inputs into a shard, and the actions that it leaves.

use super::events::Event;
use super::{World, trace};
use crate::disk::{Op, Staging};
use crate::memory::SimBlock;
use crate::talk::parse;
use crate::{Verdict, violation};
use ringmq_core::peer::PeerMessage;
use ringmq_core::route::{BrokerRoute, TopicChange, TopicRoutes};
use ringmq_core::seam::{Action, Block, Input, Slice};
use ringmq_schema::frame;
use std::rc::Rc;

impl World {
    /// One step of a shard, and what follows from it.
    pub(super) fn feed(&mut self, shard: u16, input: Input<'_, SimBlock>) -> Verdict {
        let mut now = self.clock.now();
        self.oracle.messages.wall_reached(now.wall_ms);
        now.wall_ms += self.planted.hastens();
        now.mono_us += self.slipped_us;
        let gathers =
            self.plan.batched && matches!(input, Input::Request { .. } | Input::LateRequest { .. });
        let is_tick = matches!(input, Input::Tick);
        let slot = &mut self.shards[usize::from(shard)];
        let Some(core) = slot.core.as_mut() else { return Ok(()) };
        if is_tick && self.life % 2 == 1 {
            // The clock's low bits stand for what the host's other processes take.
            let bytes = [0, 64 << 10, 1 << 20, 1 << 20][now.mono_us as usize % 4];
            let spare = ringmq_core::SpareMemory { bytes, keep_us: 50_000 };
            core.handle(now, Input::SpareMemory(spare), &mut slot.out);
        }
        core.handle(now, input, &mut slot.out);
        if !slot.faulted
            && let Some(reason) = core.failure()
        {
            return violation(format!("shard {shard} stopped writing on its own: {reason}"));
        }
        // promise: live. Those that the shard found itself were not woken, either.
        if is_tick && (core.figures().stalled_fetches > 0 || !core.stalled().is_empty()) {
            return violation(format!("shard {shard} forgot a fetch: {:?}", core.stalled()));
        }
        if !gathers {
            self.carry_out_all(shard)?;
            self.check_draining(shard, is_tick)?;
        }
        self.arm(shard);
        Ok(())
    }

    pub(super) fn arm(&mut self, shard: u16) {
        let now_us = self.clock.mono_us();
        let slot = &mut self.shards[usize::from(shard)];
        let Some(core) = &slot.core else { return };
        let wake_us = core.next_wake().unwrap_or(u64::MAX).saturating_sub(self.slipped_us);
        let wanted = wake_us.min(now_us + 1_000_000);
        // Late by up to a millisecond, as a timer is; never at once, or time would stand still.
        let late_us = *self.random.pick(&[20, 20, 20, 1000]);
        let at_us = wanted.max(now_us + 1) + self.random.below(late_us);
        if slot.tick_us.is_none_or(|armed| wanted < armed.saturating_sub(1000)) {
            slot.tick_us = Some(at_us);
            self.events.at(at_us, Event::Tick { life: self.life, shard, at_us });
        }
    }

    /// Carries out a shard's outbox. A crash may come before any action.
    pub(super) fn carry_out_all(&mut self, shard: u16) -> Verdict {
        let slot = &mut self.shards[usize::from(shard)];
        let mut out = std::mem::take(&mut slot.out);
        for action in out.actions.drain(..) {
            if let Some(left) = &mut self.living.crash_at_action {
                if *left == 0 {
                    trace!(self, "the crash comes before {action:.100?}");
                    self.crashing = true;
                    break;
                }
                *left -= 1;
            }
            self.carry_out(shard, action, &out.heads, &out.slices)?;
        }
        out.clear();
        self.shards[usize::from(shard)].out = out;
        Ok(())
    }

    fn carry_out(
        &mut self,
        shard: u16,
        action: Action<SimBlock>,
        heads: &[u8],
        slices: &[Slice<SimBlock>],
    ) -> Verdict {
        match action {
            Action::Write { write, position, block, durable } => {
                let slot = &mut self.shards[usize::from(shard)];
                if slot.earlier_writes > 0 {
                    slot.earlier_writes -= 1;
                } else if slot.poisoned {
                    return violation(format!("shard {shard} writes after a failed write or sync"));
                }
                self.start(shard, Op::Write { write, position, block, durable, covers: 0 })
            }
            Action::WriteUnits { write, position, blocks, durable } => {
                let block = SimBlock::joined(&blocks);
                self.carry_out(
                    shard,
                    Action::Write { write, position, block, durable },
                    heads,
                    slices,
                )
            }
            Action::OpenRing { log_id, bytes } => {
                self.shards[usize::from(shard)].disk.open_ring(log_id, bytes);
                self.report_ring(shard, self.plan.device_us);
                self.check_new_ring()
            }
            Action::Stage(unit) => {
                let end = unit.position + unit.block.bytes().len() as u64;
                self.check_staged(shard, unit.position..end)?;
                let how = self.staging();
                trace!(self, "shard {shard} stages {}: {how:?}", unit.position);
                self.oracle.summary.staged += 1;
                self.report_ring(shard, 3);
                self.shards[usize::from(shard)].disk.stage(&unit, how)
            }
            Action::Sync { sync, from, to } => {
                self.start(shard, Op::Sync { sync, from, to, covers: 0 })
            }
            Action::MakeSegment { base, bytes } => self.start(shard, Op::Make { base, bytes }),
            Action::Read { read, position, bytes } => {
                self.start(shard, Op::Read { read, position, bytes, early: None })
            }
            Action::WriteIndex { rows } => self.start(shard, Op::WriteIndex { rows }),
            Action::ReadIndex { read, base, at, bytes } => {
                self.start(shard, Op::ReadIndex { read, base, at, bytes })
            }
            Action::Retire { base } => self.retire(shard, base),
            Action::Punch { position, bytes } => self.punch(shard, position, bytes),
            Action::Transfer { connection, head, position, bytes } => {
                let head = heads[head].to_vec();
                self.transfer(shard, Op::Transfer { connection, head, position, bytes })
            }
            Action::Answer { connection, head, slices: of } => {
                if of.is_empty() {
                    return self.answered_each(shard, connection, &heads[head]);
                }
                let mut bytes = heads[head].to_vec();
                for slice in &slices[of] {
                    let range = slice.range.start as usize..slice.range.end as usize;
                    bytes.extend_from_slice(&slice.block.bytes()[range]);
                }
                self.answered(shard, connection, &bytes)
            }
            Action::Peer { to, message } => {
                self.tell_peer(shard, to, message);
                Ok(())
            }
            Action::Topic(change) => self.topic_changed(shard, change),
            Action::WatchRoute { topic } => {
                self.tell_routes(shard, &topic);
                self.watched.insert((shard, topic));
                Ok(())
            }
            Action::MemberLeft { .. } | Action::Report(_) | Action::User(_) => Ok(()),
            Action::RaiseFormat(_) | Action::Discarded(_) | Action::Settings(_) => Ok(()),
            // This broker has no slaves, and is none.
            Action::WritePage { .. }
            | Action::ToMaster { .. }
            | Action::Unlink { .. }
            | Action::AskReplica { .. }
            | Action::Mend { .. }
            | Action::Reopen { .. } => {
                violation(format!("shard {shard} asks for what only replicas need: {action:.100?}"))
            }
            Action::Stopped => {
                trace!(self, "shard {shard} has stopped");
                self.shards[usize::from(shard)].stopped = true;
                Ok(())
            }
        }
    }

    fn staging(&mut self) -> Staging {
        let faults = self.living.faults;
        if self.planted.pretends_staging() {
            Staging::IsPretended
        } else if faults.beside > 0 && self.random.once_in(10 * faults.beside) {
            Staging::Fails
        } else if faults.slow > 0 && self.random.once_in(faults.slow) {
            Staging::Takes(10_000)
        } else {
            Staging::Takes(2)
        }
    }

    fn report_ring(&mut self, shard: u16, within_us: u64) {
        let at_us = self.clock.mono_us() + self.random.between(1, within_us);
        self.events.at(at_us, Event::Ring { life: self.life, shard });
    }

    pub(super) fn start(&mut self, shard: u16, mut op: Op) -> Verdict {
        let early = self.planted.starts(&mut op);
        let mut takes_us = self.device_us(&op);
        if let (true, Op::Write { write, .. }) = (early, &op) {
            let (life, write) = (self.life, *write);
            self.events.at(self.clock.mono_us() + 1, Event::Reported { life, shard, write });
            takes_us *= 20;
        }
        trace!(self, "shard {shard} starts {}, takes {takes_us} µs", describe(&op));
        if matches!(op, Op::Make { .. }) {
            self.oracle.summary.segments += 1;
        }
        let slot = &mut self.shards[usize::from(shard)];
        let number = slot.disk.start(op)?;
        if early {
            slot.early.insert(number);
        }
        let at_us = self.clock.mono_us() + takes_us;
        self.events.at(at_us, Event::DiskDone { life: self.life, shard, op: number });
        Ok(())
    }

    fn device_us(&mut self, op: &Op) -> u64 {
        let factor = match op {
            Op::Write { durable: false, .. } | Op::Read { .. } | Op::ReadIndex { .. } => 1,
            Op::Write { .. } | Op::Sync { .. } | Op::Transfer { .. } => 3,
            Op::WritePage { .. } | Op::Mend { .. } => 3,
            Op::Make { .. } | Op::Retire { .. } | Op::Punch { .. } => 10,
            Op::WriteIndex { .. } => 20,
        };
        let slow = self.living.faults.slow;
        let slow = slow > 0 && self.random.once_in(slow);
        let tail = if self.random.once_in(50) { 10 } else { 1 };
        let base = self.plan.device_us * factor * tail * if slow { 100 } else { 1 };
        self.random.between(base / 2 + 1, base * 2)
    }

    /// Longest time of an operation that is not slowed down by a fault.
    pub(super) fn device_us_max(&self) -> u64 {
        self.plan.device_us * 10 * 10 * 2
    }

    pub(super) fn disk_done(&mut self, shard: u16, number: u64) -> Verdict {
        let faults = self.living.faults;
        let slot = &mut self.shards[usize::from(shard)];
        if slot.disk.must_wait(number) {
            let at_us = self.clock.mono_us() + self.random.between(1, self.plan.device_us);
            self.events.at(at_us, Event::DiskDone { life: self.life, shard, op: number });
            return Ok(());
        }
        let op = slot.disk.op(number);
        let one_in = match op {
            Op::Write { .. } => faults.write,
            Op::Sync { .. } => faults.sync,
            Op::Make { .. } => faults.make,
            Op::Read { .. } | Op::ReadIndex { .. } | Op::Transfer { .. } => faults.read,
            Op::WriteIndex { .. } | Op::Punch { .. } => faults.beside,
            Op::Retire { .. } | Op::WritePage { .. } | Op::Mend { .. } => 0,
        };
        if self.planted.misdirects()
            && let Op::Write { position, block, .. } = op
        {
            let (at, bytes) = (*position + 4096, block.bytes().len() as u64);
            if slot.disk.has(at, bytes)
                && let Op::Write { position, .. } = slot.disk.op(number)
            {
                *position = at;
            }
        }
        let early = slot.early.remove(&number);
        let fails = one_in > 0 && self.random.once_in(one_in);
        if !early && (fails || slot.disk.is_too_full_for(number)) {
            return self.disk_failed(shard, number);
        }
        if self.planted.skips(slot.disk.op(number)) {
            let op = slot.disk.skip(number);
            return self.report(shard, op, None);
        }
        if self.planted.hushes(slot.disk.op(number)) {
            drop(slot.disk.skip(number));
            return Ok(());
        }
        let (op, read) = slot.disk.finish(number);
        trace!(self, "shard {shard} has done {}", describe(&op));
        if early {
            return Ok(());
        }
        self.report(shard, op, read)
    }

    fn report(&mut self, shard: u16, op: Op, read: Option<Vec<u8>>) -> Verdict {
        match op {
            Op::Write { write, .. } => self.feed(shard, Input::Written { write, result: Ok(()) }),
            Op::Sync { sync, .. } => self.feed(shard, Input::Synced { sync, result: Ok(()) }),
            Op::Make { base, .. } => self.feed(shard, Input::SegmentReady { base, result: Ok(()) }),
            Op::Read { read: number, position, .. } => {
                let mut bytes = read.expect("reads bring bytes");
                let slot = &self.shards[usize::from(shard)];
                self.planted.reads(&slot.disk, position, &mut bytes);
                self.planted.reads_timer(number, &mut bytes);
                let block = Rc::new(SimBlock::holding(bytes));
                self.feed(shard, Input::Read { read: number, result: Ok(block) })
            }
            beside => self.report_beside(shard, beside, read),
        }
    }

    fn disk_failed(&mut self, shard: u16, number: u64) -> Verdict {
        let slot = &mut self.shards[usize::from(shard)];
        self.oracle.summary.failed_operations += 1;
        let (op, error) = slot.disk.fail(number);
        slot.faulted |= matches!(op, Op::Write { .. } | Op::Sync { .. } | Op::Make { .. });
        // promise: ack-is-durable. After a failed write or sync nothing is written any more.
        if !slot.poisoned {
            let is_write = |action: &&Action<SimBlock>| {
                matches!(action, Action::Write { .. } | Action::WriteUnits { .. })
            };
            slot.earlier_writes = slot.out.actions.iter().filter(is_write).count();
        }
        slot.poisoned |= matches!(op, Op::Write { .. } | Op::Sync { .. });
        trace!(self, "shard {shard} FAILS {}", describe(&op));
        match op {
            Op::Write { write, .. } => {
                self.feed(shard, Input::Written { write, result: Err(error) })
            }
            Op::Sync { sync, .. } => self.feed(shard, Input::Synced { sync, result: Err(error) }),
            Op::Make { base, .. } => {
                self.feed(shard, Input::SegmentReady { base, result: Err(error) })
            }
            Op::Read { read, .. } => self.feed(shard, Input::Read { read, result: Err(error) }),
            beside => self.report_failed_beside(shard, beside, error),
        }
    }

    /// Frames without runs come several at once.
    fn answered_each(&mut self, shard: u16, connection: u64, mut frames: &[u8]) -> Verdict {
        while let Ok(Some(header)) = frame::parse_header(frames, u32::MAX) {
            let Some((one, rest)) = frames.split_at_checked(header.length.get() as usize) else {
                break;
            };
            self.answered(shard, connection, one)?;
            frames = rest;
        }
        match frames.len() {
            0 => Ok(()),
            bytes => violation(format!("shard {shard}: {bytes} bytes of an answer are no frame")),
        }
    }

    pub(super) fn answered(&mut self, shard: u16, connection: u64, bytes: &[u8]) -> Verdict {
        let frame = match frame::parse(bytes, u32::MAX) {
            Ok(Some(frame)) => frame,
            other => return violation(format!("shard {shard} answers {other:?}")),
        };
        let header = frame.header;
        if header.length.get() as usize != bytes.len() || !header.is_answer() {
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
        let mut reply = parse(&frame, &pending.intent)?;
        self.planted.answers(&pending.intent, &mut reply);
        trace!(self, "shard {shard} answers {correlation}: {reply:.200?}");
        let when = (self.clock.mono_us(), self.moment);
        let disk = &self.shards[usize::from(shard)].disk;
        self.oracle.answered(&pending, &reply, when, disk)?;
        self.note_awaited(&pending, &reply);
        let link = self.connections.get_mut(&connection).expect("it was just there");
        link.replies.push_back((pending.intent, reply));
        let at_us = self.clock.mono_us() + self.random.between(1, self.plan.network_us);
        self.events.at(at_us, Event::Answer { life: self.life, connection });
        Ok(())
    }

    fn tell_peer(&mut self, from: u16, to: u16, message: PeerMessage) {
        if self.planted.loses_peer() {
            return;
        }
        let (from, to, message) = match self.planted.pretends(&message) {
            Some(answer) => (to, from, answer),
            None => (from, to, message),
        };
        self.peers.entry((from, to)).or_default().push_back(message);
        let at_us = self.clock.mono_us() + self.random.between(1, 200);
        self.events.at(at_us, Event::Peer { life: self.life, from, to });
    }

    fn topic_changed(&mut self, shard: u16, change: TopicChange) -> Verdict {
        if shard != 0 {
            return violation(format!("shard {shard} is not home and tells of {change:?}"));
        }
        trace!(self, "{change:?}");
        let topic = change.settings.name.clone();
        if change.deleted {
            self.topics.remove(&topic);
        } else {
            self.oracle.topics.told(change.id);
            self.topics.insert(topic.clone(), change);
        }
        for shard in 0..self.plan.shards {
            if self.watched.contains(&(shard, topic.clone())) {
                self.tell_routes(shard, &topic);
            }
        }
        Ok(())
    }

    fn tell_routes(&mut self, shard: u16, topic: &str) {
        let mut brokers = Vec::new();
        if let Some(change) = self.topics.get(topic) {
            brokers.push(BrokerRoute {
                broker: self.plan.config.broker.clone(),
                broker_id: 0,
                topic: change.id,
                shards: self.plan.shards,
                read_queues: change.settings.read_queues,
            });
            if self.plan.other_broker {
                let broker = "broker-b".to_owned();
                let (topic, shards, read_queues) = (77, 2, 4);
                brokers.push(BrokerRoute { broker, broker_id: 0, topic, shards, read_queues });
            }
        }
        let routes = TopicRoutes { topic: topic.to_owned(), brokers };
        // One delay for all, so that they come in the order of the changes.
        let at_us = self.clock.mono_us() + 2 * self.plan.network_us;
        self.events.at(at_us, Event::Routes { life: self.life, shard, routes });
    }
}

/// An operation in words, without its bytes.
pub(crate) fn describe(op: &Op) -> String {
    match op {
        Op::Write { write, position, block, durable, .. } => {
            let how = if *durable { "durable" } else { "plain" };
            format!("{how} write {write} of {} bytes at {position}", block.bytes().len())
        }
        Op::Sync { sync, from, to, .. } => format!("sync {sync} of {from}..{to}"),
        Op::Make { base, bytes } => format!("segment {base} of {bytes} bytes"),
        Op::Read { read, position, bytes, .. } => {
            format!("read {read} of {bytes} bytes at {position}")
        }
        Op::WriteIndex { rows } => format!("index of {}..{}", rows.base, rows.end),
        Op::ReadIndex { read, base, at, bytes } => {
            format!("read {read} of {bytes} bytes at {at} of index {base}")
        }
        Op::Retire { base } => format!("retirement of segment {base}"),
        Op::Punch { position, bytes } => format!("hole of {bytes} bytes at {position}"),
        Op::Transfer { connection, position, bytes, .. } => {
            format!("transfer of {bytes} bytes at {position} to connection {connection}")
        }
        Op::Mend { position, .. } => format!("repair at {position}"),
        Op::WritePage { block, .. } => format!("block {block} of the replica page"),
    }
}
