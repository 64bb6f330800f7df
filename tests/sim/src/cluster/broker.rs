//! A broker of one shard whose disk finishes each operation at once, so a request is a call. Long
//! polls have connections of their own.

use crate::clock::SimClock;
use crate::disk::{CrashKind, DeviceProfile, DiskOp, SimDisk, StagingOutcome};
use crate::host::recovery::SimLogFiles;
use crate::memory::{SimMemory, concat_blocks, concat_response};
use crate::random::SeededRng;
use crate::{CheckResult, Violation, violation};
use ringmq_core::interface::{Action, Input, LogBlock, Outbox};
use ringmq_core::route::TopicChange;
use ringmq_core::{Shard, ShardConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_test_support::settings::SeedSettings;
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
    running_shard: Option<Shard>,
    disk: SimDisk,
    clock: SimClock,
    out: Outbox,
    call_response: Vec<u8>,
    /// Responses to [`SingleShardBroker::send`], with their connections.
    pub(super) responses: Vec<(u64, Vec<u8>)>,
    /// If set, read completions wait here until the next tick.
    pub(super) deferred_read_completions: Option<Vec<Input<'static>>>,
    /// The topic as the broker registers it with the name server.
    pub(super) registered_topic: Option<TopicChange>,
}

impl SingleShardBroker {
    /// Creates an offline broker with an empty disk.
    pub(super) fn new(
        name: &str,
        settings: SeedSettings,
        random: &mut SeededRng,
    ) -> SingleShardBroker {
        let mut config = ShardConfig {
            broker: name.to_owned(),
            log_id: random.next_u64() | 1,
            transfer_bytes_min: 0,
            ..crate::plan::random_shard_config(1, random)
        };
        if settings.is_default() {
            crate::plan::reset_flush_and_timeouts(&mut config);
        }
        let fua = random.percent(50);
        let device = DeviceProfile::plain(fua);
        let disk = SimDisk::new(device, random.fork());
        let clock = SimClock::new();
        SingleShardBroker {
            config,
            running_shard: None,
            disk,
            clock,
            out: Outbox::default(),
            call_response: Vec::new(),
            responses: Vec::new(),
            deferred_read_completions: None,
            registered_topic: None,
        }
    }

    pub(super) fn is_online(&self) -> bool {
        self.running_shard.is_some()
    }

    pub(super) fn start(&mut self) -> CheckResult {
        let config = self.config.clone();
        let now = self.clock.now();
        let mut files = SimLogFiles::new(&mut self.disk, None);
        let opened = Shard::open(config, Box::new(SimMemory), &mut files, now, &mut self.out);
        self.running_shard = Some(opened.map_err(|error| Violation(format!("no start: {error}")))?);
        self.tick_until("is not ready", |it| it.running_shard.as_ref().is_some_and(Shard::is_ready))
    }

    pub(super) fn crash(&mut self, kind: CrashKind) {
        (self.running_shard, self.registered_topic) = (None, None);
        self.deferred_read_completions.iter_mut().for_each(Vec::clear);
        self.disk.crash(kind);
    }

    /// Returns the response to a request.
    pub(super) fn call(&mut self, request: &[u8]) -> CheckResult<Frame<'_>> {
        self.call_response.clear();
        self.send(CALL_CONNECTION, request)?;
        self.tick_until("does not respond", |it| !it.call_response.is_empty())?;
        parse_frame(&self.call_response)
    }

    /// Sends a request, and does not wait.
    pub(super) fn send(&mut self, connection: u64, request: &[u8]) -> CheckResult {
        self.process_input(Input::Request { connection, frame: parse_frame(request)? })?;
        self.process_input(Input::TurnEnd)
    }

    /// Advances the clock by `us`, completes slow reads and ticks the shard.
    pub(super) fn tick(&mut self, us: u64) -> CheckResult {
        self.clock.advance_to(self.clock.mono_us() + us);
        let reads = self.deferred_read_completions.as_mut().map(std::mem::take).unwrap_or_default();
        reads.into_iter().chain([Input::Tick]).try_for_each(|input| self.process_input(input))?;
        // Tick again if the shard is due, as a runtime would right after a round of function calls.
        if self
            .running_shard
            .as_ref()
            .and_then(Shard::next_wake)
            .is_some_and(|us| us <= self.clock.now().mono_us)
        {
            self.process_input(Input::Tick)?;
        }
        self.running_shard
            .iter()
            .flat_map(Shard::describe_lost_wake_ups)
            .next()
            .map_or(Ok(()), violation)
    }

    /// Tells the shard whether it has missed no deploy.
    pub(super) fn set_functions_up_to_date(&mut self, has_all_deploys: bool) -> CheckResult {
        self.process_input(Input::FunctionsConfirmed(has_all_deploys))
    }

    /// The fuel that the present versions of its functions have used.
    pub(super) fn fuel_used(&self) -> u64 {
        self.running_shard.iter().flat_map(Shard::function_usage).map(|usage| usage.fuel).sum()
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

    fn process_input(&mut self, input: Input<'_>) -> CheckResult {
        let mut inputs = VecDeque::from([input]);
        while let (Some(input), Some(shard)) = (inputs.pop_front(), &mut self.running_shard) {
            shard.handle(self.clock.now(), input, &mut self.out);
            for action in self.out.actions.drain(..) {
                match action {
                    Action::Respond { connection, head, slices } => {
                        let bytes = concat_response(
                            &self.out.response_heads[head],
                            &self.out.record_slices[slices],
                        );
                        match connection {
                            CALL_CONNECTION => self.call_response.extend(bytes),
                            _ => self.responses.push((connection, bytes)),
                        }
                    }
                    Action::Topic(change) => self.registered_topic = Some(change),
                    action => {
                        match (
                            execute_disk_action(&mut self.disk, action)?,
                            &mut self.deferred_read_completions,
                        ) {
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

pub(super) fn encode_request<T>(
    opcode: Opcode,
    shard: u16,
    run: &[u8],
    build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
) -> Vec<u8> {
    let mut frame = Vec::new();
    FrameBuilder::new().request(&mut frame, opcode, shard, 1, run, build);
    frame
}

pub(super) fn parse_frame(bytes: &[u8]) -> CheckResult<Frame<'_>> {
    let frame = frame::parse(bytes, u32::MAX).ok().flatten();
    frame.ok_or_else(|| Violation(format!("{} bytes are no frame", bytes.len())))
}

/// Executes a disk action at once. Returns the completion for the shard, if there is one.
pub(super) fn execute_disk_action<'a>(
    disk: &mut SimDisk,
    action: Action,
) -> CheckResult<Option<Input<'a>>> {
    let mut run = |op: DiskOp| -> CheckResult<Rc<LogBlock>> {
        let number = disk.start(op)?;
        Ok(Rc::new(LogBlock::from(disk.finish(number).1.unwrap_or_default())))
    };
    Ok(Some(match action {
        Action::Write { write, position, block, durable } => {
            run(DiskOp::Write { write, position, block, durable, writes_completed_before: 0 })?;
            Input::Written { write, result: Ok(()) }
        }
        Action::WriteUnits { write, position, blocks, durable } => {
            let block = concat_blocks(&blocks);
            return execute_disk_action(disk, Action::Write { write, position, block, durable });
        }
        Action::OpenRing { log_id, bytes } => {
            disk.open_ring(log_id, bytes);
            return Ok(disk.next_ring_completion());
        }
        Action::Stage(unit) => {
            return disk
                .stage(&unit, StagingOutcome::SucceedsAfterUs(2))
                .map(|()| disk.next_ring_completion());
        }
        Action::Sync { sync, from, to } => {
            run(DiskOp::Sync { sync, from, to, writes_completed_before: 0 })?;
            Input::Synced { sync, result: Ok(()) }
        }
        Action::MakeSegment { base, bytes } => {
            run(DiskOp::CreateSegment { base, bytes })?;
            Input::SegmentReady { base, result: Ok(()) }
        }
        Action::Read { read, position, bytes } => Input::Read {
            read,
            result: Ok(run(DiskOp::Read { read, position, bytes, data_read_at_start: None })?),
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
            run(DiskOp::PunchHole { position, bytes })?;
            Input::Punched { position, result: Ok(()) }
        }
        Action::WritePage { block, bytes } => {
            run(DiskOp::WriteReplicaPage { block, bytes })?;
            Input::PageWritten { result: Ok(()) }
        }
        Action::RetireSegment { base } => return run(DiskOp::RetireSegment { base }).map(|_| None),
        Action::RaiseFormat(_) | Action::Discarded(_) | Action::Settings(_) => return Ok(None),
        _ => return violation("an action that no single broker with a healthy disk needs"),
    }))
}
