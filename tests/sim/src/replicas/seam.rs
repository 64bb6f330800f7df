//! Carries out what a broker asks for. A crash may come before any action.

use super::World;
use super::compare::has_old_units;
use super::events::Happens;
use crate::disk::{CrashKind, Op, Staging};
use crate::memory::SimBlock;
use crate::world::seam::describe;
use crate::{Verdict, violation};
use ringmq_core::seam::{Action, Block as _, Finding, Input, Slice};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{ProduceAnswer, SendStatus};
use ringmq_schema::replicate::ReplicateFetchAnswer;
use std::rc::Rc;

/// What an outbox leads to.
enum Then {
    Continues,
    Dies,
    /// It ended in order, or is to be opened again.
    Ends,
}

impl World {
    pub(super) fn carry_out_all(&mut self, broker: usize) -> Verdict {
        let mut out = std::mem::take(&mut self.brokers[broker].out);
        let (mut then, mut settings) = (Then::Continues, None);
        for action in out.actions.drain(..) {
            if let Some(left) = &mut self.brokers[broker].dies_in {
                if *left == 0 {
                    then = Then::Dies;
                    break;
                }
                *left -= 1;
            }
            match action {
                Action::Stopped => {
                    self.leaves(broker, false);
                    then = Then::Ends;
                }
                Action::Reopen { why } => {
                    self.leaves(broker, true);
                    self.trace(|| format!("broker {broker} is to be opened again: {why}"));
                    then = Then::Ends;
                }
                Action::Settings(new) => settings = Some(new),
                action => self.carry_out(broker, action, &out.heads, &out.slices)?,
            }
        }
        out.clear();
        self.brokers[broker].out = out;
        match then {
            Then::Continues => settings.map_or(Ok(()), |new| self.adopts(broker, new)),
            Then::Dies => {
                let kind = self.crash_kind();
                self.trace(|| format!("broker {broker} dies between two actions: {kind:?}"));
                self.went_down(broker, kind)
            }
            Then::Ends => {
                self.trace(|| format!("broker {broker} has ended"));
                self.brokers[broker].disk.finish_all();
                self.went_down(broker, CrashKind::Kill)
            }
        }
    }

    fn carry_out(
        &mut self,
        broker: usize,
        action: Action<SimBlock>,
        heads: &[u8],
        slices: &[Slice<SimBlock>],
    ) -> Verdict {
        match action {
            Action::Write { write, position, block, durable } => {
                if !durable && !self.brokers[broker].leads() {
                    return violation(format!("slave {broker} writes {position} without a sync"));
                }
                if self.brokers[broker].leads() {
                    self.judge.written(block.bytes());
                }
                self.start(broker, Op::Write { write, position, block, durable, covers: 0 })
            }
            Action::WriteUnits { write, position, blocks, durable } => {
                let block = SimBlock::joined(&blocks);
                self.carry_out(
                    broker,
                    Action::Write { write, position, block, durable },
                    heads,
                    slices,
                )
            }
            Action::OpenRing { log_id, bytes } => {
                self.brokers[broker].disk.open_ring(log_id, bytes);
                self.later(broker, self.plan.device_us, Happens::Ring);
                Ok(())
            }
            Action::Stage(unit) => {
                self.trace(|| format!("broker {broker} stages {}", unit.position));
                self.staged += 1;
                self.later(broker, 3, Happens::Ring);
                self.brokers[broker].disk.stage(&unit, Staging::Takes(2))
            }
            Action::Sync { sync, from, to } => {
                self.start(broker, Op::Sync { sync, from, to, covers: 0 })
            }
            Action::MakeSegment { base, bytes } => self.start(broker, Op::Make { base, bytes }),
            Action::Read { read, position, bytes } => {
                self.start(broker, Op::Read { read, position, bytes, early: None })
            }
            Action::WriteIndex { rows } => self.start(broker, Op::WriteIndex { rows }),
            Action::ReadIndex { read, base, at, bytes } => {
                self.start(broker, Op::ReadIndex { read, base, at, bytes })
            }
            Action::Retire { base } => {
                self.judge.retired(&self.brokers[broker].disk, base);
                self.start(broker, Op::Retire { base })
            }
            Action::AskReplica { address, position, bytes } => {
                self.asks(broker, &address, position, bytes);
                Ok(())
            }
            Action::Mend { position, block } => {
                let block = self.mends(block);
                self.start(broker, Op::Mend { position, block })
            }
            Action::Report(finding) => {
                self.trace(|| format!("broker {broker} reports {finding:?}"));
                // With the end of its log it may have lost the record of a hole.
                let is_damage = matches!(&finding, Finding::Damaged(range)
                    if !(self.lacks_its_end(broker) && self.judge.is_gone_for_good(range.from)));
                if is_damage && !self.rot.is_on() {
                    return violation(format!(
                        "broker {broker} reports {finding:?}, and nothing rots"
                    ));
                }
                Ok(())
            }
            Action::Punch { position, bytes } => {
                self.judge.punched(position..position + bytes);
                self.start(broker, Op::Punch { position, bytes })
            }
            Action::Transfer { connection, head, position, bytes } => {
                let head = heads[head].to_vec();
                self.start(broker, Op::Transfer { connection, head, position, bytes })
            }
            Action::WritePage { block, bytes } => {
                self.start(broker, Op::WritePage { block, bytes })
            }
            Action::Answer { connection, head, slices: of } => {
                let mut bytes = heads[head].to_vec();
                for slice in &slices[of] {
                    bytes.extend_from_slice(slice.bytes());
                }
                self.answers(broker, connection, &bytes)
            }
            Action::ToMaster { head } => {
                if let Some(link) = self.brokers[broker].link {
                    self.each_frame(&heads[head], |world, frame| {
                        world.check_promise(broker, link, frame)?;
                        world.sends(link, true, frame.to_vec());
                        Ok(())
                    })?;
                }
                Ok(())
            }
            Action::Unlink { why } => {
                self.trace(|| format!("broker {broker} leaves its master: {why}"));
                if let Some(link) = self.brokers[broker].link.take() {
                    self.close_link(link, true);
                }
                self.later(broker, 500_000, Happens::Connect);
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
            | Action::MemberLeft { .. } => Ok(()),
            Action::Stopped | Action::Reopen { .. } | Action::Settings(_) => Ok(()),
        }
    }

    fn start(&mut self, broker: usize, mut op: Op) -> Verdict {
        let one = &self.brokers[broker];
        if !one.leads() {
            self.planted.starts(broker, &one.disk, &mut op);
        }
        let factor = match op {
            Op::Write { durable: false, .. } | Op::Read { .. } | Op::ReadIndex { .. } => 1,
            Op::Make { .. } | Op::Retire { .. } | Op::Punch { .. } | Op::WriteIndex { .. } => 10,
            _ => 3,
        };
        let tail = if self.random.once_in(50) { 10 } else { 1 };
        let takes_us = self.random.between(1, self.plan.device_us * factor * tail * 2);
        self.trace(|| format!("broker {broker} starts {}, takes {takes_us} µs", describe(&op)));
        let op = self.brokers[broker].disk.start(op)?;
        self.at(broker, self.now_us + takes_us, Happens::Done { op });
        Ok(())
    }

    /// An operation of a disk ended.
    pub(super) fn done(&mut self, broker: usize, number: u64) -> Verdict {
        let disk = &mut self.brokers[broker].disk;
        if disk.must_wait(number) {
            self.later(broker, self.plan.device_us, Happens::Done { op: number });
            return Ok(());
        }
        if self.fails_write(broker, number)? {
            return Ok(());
        }
        let (op, read) = self.brokers[broker].disk.finish(number);
        let block = |bytes: Option<Vec<u8>>| {
            Ok(Rc::new(SimBlock::holding(bytes.expect("reads bring bytes"))))
        };
        let input = match op {
            Op::Write { write, position, block, .. } => {
                match self.brokers[broker].leads() {
                    true => self.tells_topics(block.bytes()),
                    false => {
                        let disk = &mut self.brokers[broker].disk;
                        self.planted.has_written(disk, position, block.bytes());
                    }
                }
                Input::Written { write, result: Ok(()) }
            }
            Op::Sync { sync, .. } => Input::Synced { sync, result: Ok(()) },
            Op::Make { base, .. } => {
                if has_old_units(&self.brokers[broker].disk, base) {
                    return violation(format!(
                        "broker {broker} makes segment {base} of its old self"
                    ));
                }
                Input::SegmentReady { base, result: Ok(()) }
            }
            Op::Read { read: number, .. } => Input::Read { read: number, result: block(read) },
            Op::ReadIndex { read: number, .. } => {
                Input::IndexRead { read: number, result: block(read) }
            }
            Op::WriteIndex { rows } => {
                let disk = &self.brokers[broker].disk;
                if let Some(Err(wrong)) =
                    disk.index(rows.base).map(|i| disk.compare_index(rows.base, i))
                {
                    return violation(format!("broker {broker}: {wrong}"));
                }
                Input::IndexWritten { base: rows.base, result: Ok(rows.indexed()) }
            }
            Op::Punch { position, .. } => Input::Punched { position, result: Ok(()) },
            Op::WritePage { .. } => Input::PageWritten { result: Ok(()) },
            Op::Mend { .. } => Input::Mended { result: Ok(()) },
            Op::Transfer { connection, mut head, .. } => {
                head.extend(read.expect("transfers bring their run"));
                return self.answers(broker, connection, &head);
            }
            Op::Retire { .. } => return Ok(()),
        };
        self.feed(broker, input)
    }

    /// Frames without runs come several at once.
    pub(super) fn each_frame(
        &mut self,
        mut frames: &[u8],
        mut act: impl FnMut(&mut World, &[u8]) -> Verdict,
    ) -> Verdict {
        while let Ok(Some(header)) = frame::parse_header(frames, u32::MAX) {
            let Some((one, rest)) = frames.split_at_checked(header.length.get() as usize) else {
                break;
            };
            act(self, one)?;
            frames = rest;
        }
        match frames.len() {
            0 => Ok(()),
            bytes => violation(format!("{bytes} bytes are no frame")),
        }
    }

    /// A master offers its slaves all that it has acknowledged, even after its disk has failed.
    fn check_offer(&mut self, broker: usize, bytes: &[u8]) -> Verdict {
        let Ok(Some(answer)) = frame::parse(bytes, u32::MAX) else { return Ok(()) };
        let is =
            |opcode| answer.header.opcode() == Some(opcode) && answer.header.status() == Status::Ok;
        let acknowledged = &mut self.brokers[broker].acknowledged;
        if is(Opcode::Produce)
            && let Ok(sent) = frame::read_table::<ProduceAnswer<'_>>(answer.table)
            && sent.status() == SendStatus::SendOk
        {
            *acknowledged = sent.position().max(*acknowledged);
        } else if is(Opcode::ReplicateFetch)
            && let Ok(offer) = frame::read_table::<ReplicateFetchAnswer<'_>>(answer.table)
            && offer.end() < *acknowledged
        {
            let end = offer.end();
            return violation(format!(
                "master {broker} acknowledged {acknowledged}, and offers {end}"
            ));
        }
        Ok(())
    }

    fn answers(&mut self, broker: usize, connection: u64, bytes: &[u8]) -> Verdict {
        self.each_frame(bytes, |world, frame| world.check_offer(broker, frame))?;
        self.each_frame(bytes, |world, frame| match world.links.contains_key(&connection) {
            true => {
                world.sends(connection, false, frame.to_vec());
                Ok(())
            }
            false => world.client_hears(broker, connection, frame),
        })
    }
}
