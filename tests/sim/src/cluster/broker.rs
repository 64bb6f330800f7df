//! A broker of one shard whose disk finishes each operation at once, so a request is a call. Long
//! polls have connections of their own.

use crate::clock::SimClock;
use crate::disk::{CrashKind, DeviceProfile, SimDisk};
use crate::host::{HostAction, SimHost, take_actions};
use crate::random::SeededRng;
use crate::{CheckResult, Violation, violation};
use ringmq_core::interface::{Action, Input, Now};
use ringmq_core::route::TopicChange;
use ringmq_core::{Shard, ShardConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_test_support::settings::SeedSettings;
use std::collections::VecDeque;

/// Ticks after which a broker counts as stuck.
const TICKS_MAX: u32 = 1000;
const TICK_US: u64 = 1000;
/// The connection of [`SingleShardBroker::call`].
const CALL_CONNECTION: u64 = 1;

/// An input that waits for its shard, and so owns its frame.
pub(super) enum QueuedInput {
    Input(Input<'static>),
    /// A request on this connection.
    Request(u64, Vec<u8>),
    FromMaster(Vec<u8>),
}

impl QueuedInput {
    /// Passes the input to a shard. A frame has a turn of its own.
    pub(super) fn deliver(self, host: &mut SimHost, now: Now) -> CheckResult {
        match self {
            QueuedInput::Input(input) => host.handle(now, input),
            QueuedInput::Request(connection, bytes) => {
                host.handle(now, Input::Request { connection, frame: parse_frame(&bytes)? });
                host.handle(now, Input::TurnEnd);
            }
            QueuedInput::FromMaster(bytes) => {
                host.handle(now, Input::FromMaster { frame: parse_frame(&bytes)? });
                host.handle(now, Input::TurnEnd);
            }
        }
        Ok(())
    }
}

/// A shard with its disk and clock.
pub(super) struct SingleShardBroker {
    pub(super) config: ShardConfig,
    host: SimHost,
    clock: SimClock,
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
        let clock = SimClock::default();
        SingleShardBroker {
            config,
            host: SimHost::new(disk),
            clock,
            call_response: Vec::new(),
            responses: Vec::new(),
            deferred_read_completions: None,
            registered_topic: None,
        }
    }

    pub(super) fn is_online(&self) -> bool {
        self.host.core.is_some()
    }

    pub(super) fn start(&mut self) -> CheckResult {
        self.host.open(&self.config, false, self.clock.now())?;
        self.tick_until("is not ready", |it| it.host.master().is_some_and(Shard::is_ready))
    }

    pub(super) fn crash(&mut self, kind: CrashKind) {
        self.registered_topic = None;
        self.deferred_read_completions.iter_mut().for_each(Vec::clear);
        self.host.crash(kind);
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
        let wake_us = self.host.master().and_then(Shard::next_wake);
        if wake_us.is_some_and(|us| us <= self.clock.mono_us()) {
            self.process_input(Input::Tick)?;
        }
        let lost = self.host.master().into_iter().flat_map(Shard::describe_lost_wake_ups).next();
        lost.map_or(Ok(()), violation)
    }

    /// Tells the shard whether it has missed no deploy.
    pub(super) fn set_functions_up_to_date(&mut self, has_all_deploys: bool) -> CheckResult {
        self.process_input(Input::FunctionsConfirmed(has_all_deploys))
    }

    /// The fuel that the present versions of its functions have used.
    pub(super) fn fuel_used(&self) -> u64 {
        self.host.master().into_iter().flat_map(Shard::function_usage).map(|usage| usage.fuel).sum()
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
        while let Some(input) = inputs.pop_front() {
            self.host.handle(self.clock.now(), input);
            for action in take_actions(&mut self.host.out) {
                match action {
                    HostAction::Respond { connection: CALL_CONNECTION, bytes, .. } => {
                        self.call_response.extend(bytes)
                    }
                    HostAction::Respond { connection, bytes, .. } => {
                        self.responses.push((connection, bytes))
                    }
                    HostAction::Other(Action::Topic(change)) => {
                        self.registered_topic = Some(change)
                    }
                    action => {
                        let done = self.host.execute_at_once(action)?;
                        let is_read =
                            matches!(done, Some(Input::Read { .. } | Input::IndexRead { .. }));
                        match &mut self.deferred_read_completions {
                            Some(slow) if is_read => slow.extend(done),
                            _ => inputs.extend(done),
                        }
                    }
                }
            }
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
