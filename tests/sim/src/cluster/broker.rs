//! A broker of one shard whose disk finishes each operation at once, so a request is a call. Long
//! polls have connections of their own.

use crate::clock::Clock;
use crate::disk::{CrashKind, Device, Disk, Fill, Op, Staging};
use crate::memory::{SimBlock, SimMemory};
use crate::random::Random;
use crate::world::recovery::Files;
use crate::{Verdict, Violation, violation};
use ringmq_core::route::TopicChange;
use ringmq_core::seam::{Action, Input, Outbox};
use ringmq_core::{Shard, ShardConfig};
use ringmq_schema::frame::{self, Frame};
use std::collections::VecDeque;
use std::rc::Rc;

/// A broker that has not done what is awaited after this many ticks never will.
const TICKS_MAX: u32 = 1000;
const TICK_US: u64 = 1000;
/// The connection of [`Broker::call`].
const CALLS: u64 = 1;

/// A shard with its disk and clock.
pub(super) struct Broker {
    pub(super) config: ShardConfig,
    /// `None` while it is offline.
    shard: Option<Shard<SimMemory>>,
    disk: Disk,
    clock: Clock,
    out: Outbox<SimBlock>,
    response: Vec<u8>,
    /// Responses to [`Broker::send`], with their connections.
    pub(super) responses: Vec<(u64, Vec<u8>)>,
    /// If it is set, reads end with the next tick, and wait here.
    pub(super) slow_reads: Option<Vec<Input<'static, SimBlock>>>,
    /// What it tells the name server of the topic.
    pub(super) announced: Option<TopicChange>,
}

impl Broker {
    /// One that is offline, with an empty disk.
    pub(super) fn new(name: &str, random: &mut Random) -> Broker {
        let config = ShardConfig {
            broker: name.to_owned(),
            log_id: random.number() | 1,
            transfer_bytes_min: 0,
            ..crate::plan::config(1, random)
        };
        let fua = random.percent(50);
        let device = Device { fua, sector: 4096, fill: Fill::Zeros, capacity: None, watermark: 0 };
        let (disk, clock) = (Disk::new(device, random.fork()), Clock::new());
        Broker {
            config,
            shard: None,
            disk,
            clock,
            out: Outbox::default(),
            response: Vec::new(),
            responses: Vec::new(),
            slow_reads: None,
            announced: None,
        }
    }

    pub(super) fn is_online(&self) -> bool {
        self.shard.is_some()
    }

    pub(super) fn start(&mut self) -> Verdict {
        let (config, now) = (self.config.clone(), self.clock.now());
        let mut files = Files::new(&mut self.disk, None);
        let opened = Shard::open(config, SimMemory, &mut files, now, &mut self.out);
        self.shard = Some(opened.map_err(|error| Violation(format!("no start: {error}")))?);
        self.tick_until("is not ready", |it| it.shard.as_ref().is_some_and(Shard::is_ready))
    }

    pub(super) fn crash(&mut self, kind: CrashKind) {
        (self.shard, self.announced) = (None, None);
        self.slow_reads.iter_mut().for_each(Vec::clear);
        self.disk.crash(kind);
    }

    /// Returns the response to a request.
    pub(super) fn call(&mut self, request: &[u8]) -> Verdict<Frame<'_>> {
        self.response.clear();
        self.send(CALLS, request)?;
        self.tick_until("does not respond", |it| !it.response.is_empty())?;
        whole(&self.response)
    }

    /// Sends a request, and does not wait.
    pub(super) fn send(&mut self, connection: u64, request: &[u8]) -> Verdict {
        self.feed(Input::Request { connection, frame: whole(request)? })?;
        self.feed(Input::TurnEnd)
    }

    /// Lets time pass.
    pub(super) fn tick(&mut self, us: u64) -> Verdict {
        self.clock.advance(self.clock.mono_us() + us);
        let reads = self.slow_reads.as_mut().map(std::mem::take).unwrap_or_default();
        reads.into_iter().chain([Input::Tick]).try_for_each(|input| self.feed(input))?;
        // As a runtime would, right after a turn of functions.
        if self
            .shard
            .as_ref()
            .and_then(Shard::next_wake)
            .is_some_and(|us| us <= self.clock.now().mono_us)
        {
            self.feed(Input::Tick)?;
        }
        self.shard.iter().flat_map(Shard::stalled).next().map_or(Ok(()), violation)
    }

    /// Tells the shard whether it has missed no deploy.
    pub(super) fn confirm(&mut self, is_confirmed: bool) -> Verdict {
        self.feed(Input::FunctionsConfirmed(is_confirmed))
    }

    /// The fuel that the present versions of its functions have used.
    pub(super) fn fuel(&self) -> u64 {
        self.shard.iter().flat_map(Shard::function_usage).map(|usage| usage.fuel).sum()
    }

    fn tick_until(&mut self, failure: &str, is_done: fn(&Broker) -> bool) -> Verdict {
        for _ in 0..TICKS_MAX {
            self.tick(TICK_US)?;
            if is_done(self) {
                return Ok(());
            }
        }
        violation(format!("broker {} {failure}", self.config.broker))
    }

    fn feed(&mut self, input: Input<'_, SimBlock>) -> Verdict {
        let mut inputs = VecDeque::from([input]);
        while let (Some(input), Some(shard)) = (inputs.pop_front(), &mut self.shard) {
            shard.handle(self.clock.now(), input, &mut self.out);
            for action in self.out.actions.drain(..) {
                match action {
                    Action::Answer { connection, head, slices } => {
                        let mut bytes = self.out.heads[head].to_vec();
                        for slice in &self.out.slices[slices] {
                            bytes.extend_from_slice(slice.bytes());
                        }
                        match connection {
                            CALLS => self.response.append(&mut bytes),
                            _ => self.responses.push((connection, bytes)),
                        }
                    }
                    Action::Topic(change) => self.announced = Some(change),
                    action => match (carry_out(&mut self.disk, action)?, &mut self.slow_reads) {
                        (
                            Some(read @ (Input::Read { .. } | Input::IndexRead { .. })),
                            Some(slow),
                        ) => slow.push(read),
                        (input, _) => inputs.extend(input),
                    },
                }
            }
            self.out.clear();
        }
        Ok(())
    }
}

pub(super) fn whole(bytes: &[u8]) -> Verdict<Frame<'_>> {
    let frame = frame::parse(bytes, u32::MAX).ok().flatten();
    frame.ok_or_else(|| Violation(format!("{} bytes are no frame", bytes.len())))
}

/// Returns what the shard is told of the action's end.
pub(super) fn carry_out<'a>(
    disk: &mut Disk,
    action: Action<SimBlock>,
) -> Verdict<Option<Input<'a, SimBlock>>> {
    let mut run = |op: Op| -> Verdict<Rc<SimBlock>> {
        let number = disk.start(op)?;
        Ok(Rc::new(SimBlock::holding(disk.finish(number).1.unwrap_or_default())))
    };
    Ok(Some(match action {
        Action::Write { write, position, block, durable } => {
            run(Op::Write { write, position, block, durable, covers: 0 })?;
            Input::Written { write, result: Ok(()) }
        }
        Action::WriteUnits { write, position, blocks, durable } => {
            let block = SimBlock::joined(&blocks);
            return carry_out(disk, Action::Write { write, position, block, durable });
        }
        Action::OpenRing { log_id, bytes } => {
            disk.open_ring(log_id, bytes);
            return Ok(disk.ring_input());
        }
        Action::Stage(unit) => {
            return disk.stage(&unit, Staging::Takes(2)).map(|()| disk.ring_input());
        }
        Action::Sync { sync, from, to } => {
            run(Op::Sync { sync, from, to, covers: 0 })?;
            Input::Synced { sync, result: Ok(()) }
        }
        Action::MakeSegment { base, bytes } => {
            run(Op::Make { base, bytes })?;
            Input::SegmentReady { base, result: Ok(()) }
        }
        Action::Read { read, position, bytes } => {
            Input::Read { read, result: Ok(run(Op::Read { read, position, bytes, early: None })?) }
        }
        Action::WriteIndex { rows } => {
            let written = Input::IndexWritten { base: rows.base, result: Ok(rows.indexed()) };
            run(Op::WriteIndex { rows })?;
            written
        }
        Action::ReadIndex { read, base, at, bytes } => {
            Input::IndexRead { read, result: Ok(run(Op::ReadIndex { read, base, at, bytes })?) }
        }
        Action::Punch { position, bytes } => {
            run(Op::Punch { position, bytes })?;
            Input::Punched { position, result: Ok(()) }
        }
        Action::WritePage { block, bytes } => {
            run(Op::WritePage { block, bytes })?;
            Input::PageWritten { result: Ok(()) }
        }
        Action::Retire { base } => return run(Op::Retire { base }).map(|_| None),
        Action::RaiseFormat(_) | Action::Discarded(_) | Action::Settings(_) => return Ok(None),
        _ => return violation("an action that no single broker with a healthy disk needs"),
    }))
}
