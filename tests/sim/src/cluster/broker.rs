//! A broker of one shard whose disk finishes each operation at once, so a request is a call. Long
//! polls have connections of their own.

use crate::clock::SimClock;
use crate::disk::{CrashKind, DeviceProfile, DiskOp, SegmentFill, SimDisk, StagingOutcome};
use crate::memory::{SimBlock, SimMemory};
use crate::random::SeededRng;
use crate::world::recovery::SimLogFiles;
use crate::{CheckResult, Violation, violation};
use ringmq_core::interface::{Action, Input, Outbox};
use ringmq_core::route::TopicChange;
use ringmq_core::{Shard, ShardConfig};
use ringmq_schema::frame::{self, Frame};
use std::collections::VecDeque;
use std::rc::Rc;

/// Ticks after which a broker counts as stuck.
const TICKS_MAX: u32 = 1000;
const TICK_US: u64 = 1000;
/// The connection of [`SingleShardBroker::call`].
const CALL_CONNECTION: u64 = 1;

/// A shard with its disk and clock.
pub(super) struct SingleShardBroker {
    pub(super) config: ShardConfig,
    /// `None` while the broker is offline.
    shard: Option<Shard<SimMemory>>,
    disk: SimDisk,
    clock: SimClock,
    out: Outbox<SimBlock>,
    response: Vec<u8>,
    /// Responses to [`SingleShardBroker::send`], with their connections.
    pub(super) responses: Vec<(u64, Vec<u8>)>,
    /// If set, read completions wait here until the next tick.
    pub(super) slow_reads: Option<Vec<Input<'static, SimBlock>>>,
    /// The topic as the broker registers it with the name server.
    pub(super) announced: Option<TopicChange>,
}

impl SingleShardBroker {
    /// Creates an offline broker with an empty disk.
    pub(super) fn new(name: &str, random: &mut SeededRng) -> SingleShardBroker {
        let config = ShardConfig {
            broker: name.to_owned(),
            log_id: random.next_u64() | 1,
            transfer_bytes_min: 0,
            ..crate::plan::random_shard_config(1, random)
        };
        let fua = random.percent(50);
        let device = DeviceProfile {
            fua,
            sector: 4096,
            fill: SegmentFill::Zeros,
            capacity: None,
            watermark: 0,
        };
        let disk = SimDisk::new(device, random.fork());
        let clock = SimClock::new();
        SingleShardBroker {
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

    pub(super) fn start(&mut self) -> CheckResult {
        let config = self.config.clone();
        let now = self.clock.now();
        let mut files = SimLogFiles::new(&mut self.disk, None);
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
    pub(super) fn call(&mut self, request: &[u8]) -> CheckResult<Frame<'_>> {
        self.response.clear();
        self.send(CALL_CONNECTION, request)?;
        self.tick_until("does not respond", |it| !it.response.is_empty())?;
        parse_frame(&self.response)
    }

    /// Sends a request, and does not wait.
    pub(super) fn send(&mut self, connection: u64, request: &[u8]) -> CheckResult {
        self.process_input(Input::Request { connection, frame: parse_frame(request)? })?;
        self.process_input(Input::TurnEnd)
    }

    /// Advances the clock by `us`, completes slow reads and ticks the shard.
    pub(super) fn tick(&mut self, us: u64) -> CheckResult {
        self.clock.advance(self.clock.mono_us() + us);
        let reads = self.slow_reads.as_mut().map(std::mem::take).unwrap_or_default();
        reads.into_iter().chain([Input::Tick]).try_for_each(|input| self.process_input(input))?;
        // Tick again if the shard is due, as a runtime would right after a round of function calls.
        if self
            .shard
            .as_ref()
            .and_then(Shard::next_wake)
            .is_some_and(|us| us <= self.clock.now().mono_us)
        {
            self.process_input(Input::Tick)?;
        }
        self.shard.iter().flat_map(Shard::stalled_requests).next().map_or(Ok(()), violation)
    }

    /// Tells the shard whether it has missed no deploy.
    pub(super) fn confirm_functions(&mut self, is_confirmed: bool) -> CheckResult {
        self.process_input(Input::FunctionsConfirmed(is_confirmed))
    }

    /// The fuel that the present versions of its functions have used.
    pub(super) fn fuel_used(&self) -> u64 {
        self.shard.iter().flat_map(Shard::function_usage).map(|usage| usage.fuel).sum()
    }

    fn tick_until(
        &mut self,
        failure: &str,
        is_done: fn(&SingleShardBroker) -> bool,
    ) -> CheckResult {
        for _ in 0..TICKS_MAX {
            self.tick(TICK_US)?;
            if is_done(self) {
                return Ok(());
            }
        }
        violation(format!("broker {} {failure}", self.config.broker))
    }

    fn process_input(&mut self, input: Input<'_, SimBlock>) -> CheckResult {
        let mut inputs = VecDeque::from([input]);
        while let (Some(input), Some(shard)) = (inputs.pop_front(), &mut self.shard) {
            shard.handle(self.clock.now(), input, &mut self.out);
            for action in self.out.actions.drain(..) {
                match action {
                    Action::Respond { connection, head, slices } => {
                        let mut bytes = self.out.heads[head].to_vec();
                        for slice in &self.out.slices[slices] {
                            bytes.extend_from_slice(slice.bytes());
                        }
                        match connection {
                            CALL_CONNECTION => self.response.append(&mut bytes),
                            _ => self.responses.push((connection, bytes)),
                        }
                    }
                    Action::Topic(change) => self.announced = Some(change),
                    action => {
                        match (execute_disk_action(&mut self.disk, action)?, &mut self.slow_reads) {
                            (
                                Some(read @ (Input::Read { .. } | Input::IndexRead { .. })),
                                Some(slow),
                            ) => slow.push(read),
                            (input, _) => inputs.extend(input),
                        }
                    }
                }
            }
            self.out.clear();
        }
        Ok(())
    }
}

pub(super) fn parse_frame(bytes: &[u8]) -> CheckResult<Frame<'_>> {
    let frame = frame::parse(bytes, u32::MAX).ok().flatten();
    frame.ok_or_else(|| Violation(format!("{} bytes are no frame", bytes.len())))
}

/// Executes a disk action at once. Returns the completion for the shard, if there is one.
pub(super) fn execute_disk_action<'a>(
    disk: &mut SimDisk,
    action: Action<SimBlock>,
) -> CheckResult<Option<Input<'a, SimBlock>>> {
    let mut run = |op: DiskOp| -> CheckResult<Rc<SimBlock>> {
        let number = disk.start(op)?;
        Ok(Rc::new(SimBlock::from_bytes(disk.finish(number).1.unwrap_or_default())))
    };
    Ok(Some(match action {
        Action::Write { write, position, block, durable } => {
            run(DiskOp::Write { write, position, block, durable, covers: 0 })?;
            Input::Written { write, result: Ok(()) }
        }
        Action::WriteUnits { write, position, blocks, durable } => {
            let block = SimBlock::concat(&blocks);
            return execute_disk_action(disk, Action::Write { write, position, block, durable });
        }
        Action::OpenRing { log_id, bytes } => {
            disk.open_ring(log_id, bytes);
            return Ok(disk.next_ring_completion());
        }
        Action::Stage(unit) => {
            return disk
                .stage(&unit, StagingOutcome::Takes(2))
                .map(|()| disk.next_ring_completion());
        }
        Action::Sync { sync, from, to } => {
            run(DiskOp::Sync { sync, from, to, covers: 0 })?;
            Input::Synced { sync, result: Ok(()) }
        }
        Action::MakeSegment { base, bytes } => {
            run(DiskOp::Make { base, bytes })?;
            Input::SegmentReady { base, result: Ok(()) }
        }
        Action::Read { read, position, bytes } => Input::Read {
            read,
            result: Ok(run(DiskOp::Read { read, position, bytes, early: None })?),
        },
        Action::WriteIndex { rows } => {
            let written = Input::IndexWritten { base: rows.base, result: Ok(rows.summary()) };
            run(DiskOp::WriteIndex { rows })?;
            written
        }
        Action::ReadIndex { read, base, at, bytes } => {
            Input::IndexRead { read, result: Ok(run(DiskOp::ReadIndex { read, base, at, bytes })?) }
        }
        Action::PunchHole { position, bytes } => {
            run(DiskOp::Punch { position, bytes })?;
            Input::Punched { position, result: Ok(()) }
        }
        Action::WritePage { block, bytes } => {
            run(DiskOp::WritePage { block, bytes })?;
            Input::PageWritten { result: Ok(()) }
        }
        Action::RetireSegment { base } => return run(DiskOp::Retire { base }).map(|_| None),
        Action::RaiseFormat(_) | Action::Discarded(_) | Action::Settings(_) => return Ok(None),
        _ => return violation("an action that no single broker with a healthy disk needs"),
    }))
}
