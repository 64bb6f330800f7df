//! A shard with a reliable disk in memory and one client. Time passes only when the test says so.
#![allow(unreachable_pub)]

mod files;
mod requests;

pub use files::{FailingFiles, MemoryFiles};
pub use requests::{FilterSpec, HeartbeatSpec, fetch_from, topic_args};

use ringmq_core::offline::{self, VerificationReport};
use ringmq_core::peer::PeerMessage;
use ringmq_core::{
    Action, CorruptionEvent, DiskError, Input, LogFiles, MemberLeaveReason, NoReplicas, Now,
    OpenError, Outbox, SegmentFile, Shard, ShardConfig, StagingRingLayout, StandbyTables,
    StartupRepairReplicas,
};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_sim::disk::DiskOp;
use ringmq_sim::host::{HostAction, split_frames, take_actions};
use ringmq_sim::memory::SimMemory;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::ControlFlow;

/// Crashes the shard before action number `crash_before_action`. `name` labels each action until then.
#[derive(Clone, Copy)]
pub struct CrashPoint {
    pub label_action: fn(&Action) -> &'static str,
    pub crash_before_action: usize,
}

pub fn parse_response(connection: u64, bytes: &[u8]) -> TestResponse {
    let frame = frame::parse(bytes, u32::MAX).unwrap().expect("whole");
    assert_eq!(frame.header.length.get() as usize, bytes.len());
    TestResponse {
        connection,
        correlation: frame.header.correlation.get(),
        status: frame.header.status(),
        table: frame.table.to_vec(),
        records: frame.records.to_vec(),
        frame: bytes.to_vec(),
    }
}

pub fn no_space_error(operation: &str) -> DiskError {
    DiskError { operation: operation.to_owned(), reason: "no space left on device".to_owned() }
}

fn read_error() -> DiskError {
    DiskError { operation: "read".to_owned(), reason: "input/output error".to_owned() }
}

/// An owned copy of a response frame.
#[derive(Debug, Clone)]
pub struct TestResponse {
    pub connection: u64,
    pub correlation: u64,
    pub status: Status,
    pub table: Vec<u8>,
    pub records: Vec<u8>,
    /// The complete frame, as it was sent.
    pub frame: Vec<u8>,
}

/// A shard with an in-memory disk, a manual clock, and switches that inject faults.
pub struct TestShard {
    pub core: Shard,
    out: Outbox,
    pub files: MemoryFiles,
    pub now: Now,
    /// The connection that requests are sent on.
    pub connection: u64,
    /// Requests have waited in the runtime for this long.
    pub request_queue_wait_us: u64,
    pub responses: Vec<TestResponse>,
    /// Writes are carried out, but the shard sees their completion only through `finish_writes`.
    pub hold_writes: bool,
    pub held_writes: Vec<u64>,
    pub writes: Vec<(u64, usize, bool)>,
    pub syncs: usize,
    /// How long a copy to the staging ring takes. With `None` it fails, and so does a new ring.
    pub staging_us: Option<u64>,
    ring: Option<StagingRingLayout>,
    pub reads: usize,
    pub index_reads: usize,
    pub index_bytes: u64,
    pub transfers: usize,
    pub stopped: bool,
    pub wants_reopening: bool,
    /// Messages for other shards.
    pub peer_messages: Vec<(u16, PeerMessage)>,
    /// Addresses and log ranges that the shard requested from replicas.
    pub replica_reads: Vec<(String, u64, u32)>,
    /// The shard's reports of corruption.
    pub corruption_events: Vec<CorruptionEvent>,
    /// The events that the shard logged for discarded data.
    pub discards: Vec<ringmq_core::discard::DiscardEvent>,
    /// Formats that the data directory was to record.
    pub recorded_formats: Vec<ringmq_core::DataFormat>,
    /// Why members left their groups.
    pub leave_reasons: Vec<MemberLeaveReason>,
    /// No segment can be created.
    pub disk_full: bool,
    /// Size of the disk. Segments and indexes take space, and holes free it.
    pub disk_capacity_bytes: u64,
    /// Blocks of segments that were punched.
    punched_blocks: BTreeSet<u64>,
    /// Segments are created only by `finish_segments`.
    pub hold_segments: bool,
    held_segments: Vec<DiskOp>,
    /// Indexes are written only by `finish_indexes`.
    pub hold_indexes: bool,
    pub held_indexes: Vec<DiskOp>,
    /// Reads are carried out by `finish_reads`.
    pub hold_reads: bool,
    pub held_reads: Vec<DiskOp>,
    /// All reads fail.
    pub failing_reads: bool,
    /// Reads of the log that touch these ranges fail.
    pub unreadable: Vec<std::ops::Range<u64>>,
    pub crash_point: Option<CrashPoint>,
    pub step_names: Vec<&'static str>,
    /// The crash point was reached: no more actions are carried out.
    pub has_crashed: bool,
    /// Whether to assert after each step that every waiter has something to wake it
    /// (promise: live).
    pub checks_liveness: bool,
    idle_ticks: u32,
    frames: FrameBuilder,
    request: Vec<u8>,
    correlation: u64,
}

/// The generator xorshift64*.
pub struct XorShiftRng(pub u64);

impl XorShiftRng {
    pub fn next(&mut self) -> u64 {
        self.0 ^= self.0 >> 12;
        self.0 ^= self.0 << 25;
        self.0 ^= self.0 >> 27;
        self.0.wrapping_mul(0x2545_f491_4f6c_dd1d)
    }

    pub fn below(&mut self, limit: u64) -> u64 {
        self.next() % limit
    }
}

/// No input leads to this many rounds of actions and results.
const ROUNDS_MAX: u32 = 100_000;

/// The time when test shards are opened.
pub const START: Now = Now { mono_us: 1_000_000, wall_ms: 1_700_000_000_000 };

pub fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 1 << 20,
        unit_bytes: 256 << 10,
        tail_cache_bytes: 1 << 20,
        // Tests of other subjects count reads.
        scrub_rate: 0,
        ..ShardConfig::new(0, 1, 77)
    }
}

/// Segments of 64 KiB, few messages in memory, and no pause between snapshots.
pub fn tiny_segments() -> ShardConfig {
    ShardConfig {
        segment_bytes: 64 << 10,
        unit_bytes: 16 << 10,
        small_unit_bytes: 8 << 10,
        tail_cache_bytes: 16 << 10,
        snapshot_interval_ms: 0,
        ..ShardConfig::new(0, 1, 77)
    }
}

/// Segments of 128 KiB, with write units to match.
pub fn small_segments() -> ShardConfig {
    ShardConfig {
        segment_bytes: 128 << 10,
        unit_bytes: 32 << 10,
        small_unit_bytes: 16 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

impl TestShard {
    /// A shard on an empty disk.
    pub fn empty(config: ShardConfig) -> TestShard {
        TestShard::open(config, MemoryFiles::default())
    }

    pub fn open(config: ShardConfig, files: MemoryFiles) -> TestShard {
        TestShard::open_at(config, files, START)
    }

    pub fn open_at(config: ShardConfig, files: MemoryFiles, now: Now) -> TestShard {
        TestShard::open_with(config, files, now, u64::MAX, BTreeSet::new())
    }

    fn open_with(
        config: ShardConfig,
        files: MemoryFiles,
        now: Now,
        capacity: u64,
        punched: BTreeSet<u64>,
    ) -> TestShard {
        let mut shard = TestShard::new(config, None, files, &mut NoReplicas, now, None);
        (shard.disk_capacity_bytes, shard.punched_blocks) = (capacity, punched);
        shard.run_actions();
        assert!(shard.core.is_ready());
        shard
    }

    /// One of several shards. It is ready when it has exchanged messages with the others.
    pub fn open_in_multi_shard_broker(
        config: ShardConfig,
        files: MemoryFiles,
        now: Now,
    ) -> TestShard {
        TestShard::new(config, None, files, &mut NoReplicas, now, None).started()
    }

    /// A shard that stops at some step, perhaps before it is ready.
    pub fn with_crash_point(
        config: ShardConfig,
        files: MemoryFiles,
        crash_point: CrashPoint,
    ) -> TestShard {
        TestShard::new(config, None, files, &mut NoReplicas, START, Some(crash_point)).started()
    }

    /// A master that can read from other replicas while it starts.
    pub fn in_replica_set(
        config: ShardConfig,
        files: MemoryFiles,
        others: &mut dyn StartupRepairReplicas,
        now: Now,
    ) -> TestShard {
        TestShard::new(config, None, files, others, now, None).started()
    }

    /// A master on the files of a slave, with the tables that the slave has left.
    pub fn promoted(
        config: ShardConfig,
        standby: Option<StandbyTables>,
        files: MemoryFiles,
        now: Now,
    ) -> TestShard {
        TestShard::new(config, standby, files, &mut NoReplicas, now, None).started()
    }

    fn started(mut self) -> TestShard {
        self.run_actions();
        self
    }

    fn new(
        config: ShardConfig,
        standby: Option<StandbyTables>,
        files: MemoryFiles,
        others: &mut dyn StartupRepairReplicas,
        now: Now,
        crash_point: Option<CrashPoint>,
    ) -> TestShard {
        let mut out = Outbox::default();
        let mut log_files = files.clone();
        let shard = Shard::open_in_replica_set(
            config,
            standby,
            Box::new(SimMemory),
            &mut log_files,
            others,
            now,
            &mut out,
        )
        .expect("opens");
        TestShard {
            core: shard,
            out,
            files,
            now,
            connection: 9,
            request_queue_wait_us: 0,
            responses: Vec::new(),
            hold_writes: false,
            held_writes: Vec::new(),
            writes: Vec::new(),
            syncs: 0,
            staging_us: None,
            ring: None,
            reads: 0,
            index_reads: 0,
            index_bytes: 0,
            transfers: 0,
            stopped: false,
            wants_reopening: false,
            peer_messages: Vec::new(),
            replica_reads: Vec::new(),
            corruption_events: Vec::new(),
            discards: Vec::new(),
            recorded_formats: Vec::new(),
            leave_reasons: Vec::new(),
            disk_full: false,
            disk_capacity_bytes: u64::MAX,
            punched_blocks: BTreeSet::new(),
            hold_segments: false,
            held_segments: Vec::new(),
            hold_indexes: false,
            held_indexes: Vec::new(),
            hold_reads: false,
            held_reads: Vec::new(),
            failing_reads: false,
            unreadable: Vec::new(),
            crash_point,
            step_names: Vec::new(),
            has_crashed: false,
            checks_liveness: true,
            idle_ticks: 0,
            frames: FrameBuilder::new(),
            request: Vec::new(),
            correlation: 0,
        }
    }

    pub fn handle(&mut self, input: Input<'_>) {
        let is_tick = matches!(input, Input::Tick);
        self.core.handle(self.now, input, &mut self.out);
        let is_idle = is_tick && self.out.actions.is_empty();
        let wants_another = self.core.next_wake().is_some_and(|wake| wake <= self.now.mono_us);
        self.idle_ticks = if is_idle && wants_another { self.idle_ticks + 1 } else { 0 };
        assert!(self.idle_ticks < 1_000, "the shard wants ticks without end and does nothing");
        self.run_actions();
        if self.checks_liveness && !self.has_crashed {
            assert_eq!(self.core.describe_lost_wake_ups(), [""; 0]);
        }
    }

    fn read_fails(&self, position: u64, bytes: u32) -> bool {
        let end = position + u64::from(bytes);
        let touches = |range: &std::ops::Range<u64>| range.start < end && position < range.end;
        self.failing_reads || self.unreadable.iter().any(touches)
    }

    /// Bytes that segments and indexes take of the disk.
    pub fn used_bytes(&self) -> u64 {
        let files: usize = self.files.0.borrow().values().map(Vec::len).sum();
        let indexes: usize = self.files.1.borrow().values().map(Vec::len).sum();
        (files + indexes) as u64 - 4096 * self.punched_blocks.len() as u64
    }

    /// Opens the shard again from the same disk, as after a kill.
    pub fn reopen(self) -> TestShard {
        let config = self.core.config().clone();
        TestShard::open_with(
            config,
            self.files,
            self.now,
            self.disk_capacity_bytes,
            self.punched_blocks,
        )
    }

    pub fn finish_segments(&mut self) {
        self.hold_segments = false;
        let segments = std::mem::take(&mut self.held_segments);
        self.resume_ops(segments);
    }

    /// Starts operations again that were held back.
    pub fn resume_ops(&mut self, ops: Vec<DiskOp>) {
        self.run_round(ops.into_iter().map(HostAction::Disk).collect());
        self.run_actions();
    }

    pub fn run_actions(&mut self) {
        let mut rounds = 0;
        while !self.out.actions.is_empty() {
            rounds += 1;
            assert!(rounds < ROUNDS_MAX, "the shard always has something to do");
            if let Some(crash_point) = self.crash_point {
                self.out.actions.retain(|action| {
                    self.has_crashed |= self.step_names.len() == crash_point.crash_before_action;
                    if !self.has_crashed {
                        self.step_names.push((crash_point.label_action)(action));
                    }
                    !self.has_crashed
                });
            }
            let actions = take_actions(&mut self.out);
            self.run_round(actions);
        }
    }

    /// Carries out all of these actions before the shard gets their completions.
    fn run_round(&mut self, actions: Vec<HostAction>) {
        let mut completions = Vec::new();
        for action in actions {
            match action {
                HostAction::Disk(op) => completions.extend(self.execute_disk_op(op)),
                HostAction::Respond { connection, bytes, head_bytes } => {
                    let has_records = head_bytes < bytes.len();
                    let frames =
                        if has_records { vec![&bytes[..]] } else { split_frames(&bytes).unwrap() };
                    self.responses.extend(frames.iter().map(|it| parse_response(connection, it)));
                }
                HostAction::ToMaster(_) => unreachable!("a shard that leads has no master"),
                HostAction::Other(action) => completions.extend(self.execute_other(action)),
            }
        }
        for input in completions {
            self.core.handle(self.now, input, &mut self.out);
        }
    }

    /// Holds back, fails or carries out an operation, as the test's switches say.
    fn execute_disk_op(&mut self, op: DiskOp) -> Option<Input<'static>> {
        let held = match op {
            DiskOp::CreateSegment { .. } if self.hold_segments => Some(&mut self.held_segments),
            DiskOp::WriteIndex { .. } if self.hold_indexes => Some(&mut self.held_indexes),
            DiskOp::Read { .. } | DiskOp::ReadIndex { .. } if self.hold_reads => {
                Some(&mut self.held_reads)
            }
            _ => None,
        };
        if let Some(held) = held {
            held.push(op);
            return None;
        }
        if let Some(error) = self.injected_error(&op) {
            return op.into_completion(Err(error));
        }
        match &op {
            DiskOp::Write { position, block, durable, .. } => {
                self.writes.push((*position, block.bytes().len(), *durable))
            }
            DiskOp::Sync { .. } => self.syncs += 1,
            DiskOp::Read { .. } => self.reads += 1,
            DiskOp::Transfer { .. } => self.transfers += 1,
            DiskOp::ReadIndex { bytes, .. } => {
                self.index_reads += 1;
                self.index_bytes += u64::from(*bytes);
            }
            DiskOp::RetireSegment { base } => {
                let end = base + self.files.0.borrow().get(base).map_or(0, |it| it.len() as u64);
                self.punched_blocks.retain(|block| !(*base..end).contains(block));
            }
            DiskOp::PunchHole { position, bytes } => {
                self.punched_blocks.extend((*position..position + bytes).step_by(4096))
            }
            _ => {}
        }
        match self.files.execute(op, &mut self.responses) {
            Some(Input::Written { write, .. }) if self.hold_writes => {
                self.held_writes.push(write);
                None
            }
            completion => completion,
        }
    }

    fn injected_error(&self, op: &DiskOp) -> Option<DiskError> {
        match *op {
            DiskOp::CreateSegment { bytes, .. } => {
                let fits = self.used_bytes().saturating_add(bytes) <= self.disk_capacity_bytes;
                (self.disk_full || !fits).then(|| no_space_error("make segment"))
            }
            DiskOp::WriteIndex { .. } if self.used_bytes() >= self.disk_capacity_bytes => {
                Some(no_space_error("write index"))
            }
            DiskOp::Read { position, bytes, .. } => {
                self.read_fails(position, bytes).then(read_error)
            }
            DiskOp::ReadIndex { .. } => self.failing_reads.then(read_error),
            _ => None,
        }
    }

    fn execute_other(&mut self, action: Action) -> Option<Input<'static>> {
        match action {
            Action::OpenRing { log_id, bytes } => {
                let result = self.staging_us.ok_or_else(read_error).map(|_| {
                    let layout =
                        self.ring.insert(StagingRingLayout { log_id, secret_key: !0 / 7, bytes });
                    self.files.3.replace(Some(vec![0; layout.file_bytes() as usize]));
                    self.files.write_ring(0, &layout.header());
                });
                return Some(Input::RingReady { result });
            }
            Action::Stage(unit) => {
                let placed = self.ring.unwrap().write_unit(&unit, |at, pieces| {
                    self.staging_us.ok_or_else(read_error)?;
                    self.files.write_ring(at, &pieces.concat());
                    Ok(())
                });
                let end = unit.position + unit.block.bytes().len() as u64;
                let result = placed.map(|()| self.staging_us.unwrap());
                return Some(Input::Staged { end, result });
            }
            Action::Stopped => self.stopped = true,
            Action::Peer { to, message } => self.peer_messages.push((to, message)),
            Action::MemberLeft { reason, .. } => self.leave_reasons.push(reason),
            Action::ReadFromReplica { address, position, bytes } => {
                self.replica_reads.push((address, position, bytes));
            }
            Action::Discarded(event) => self.discards.push(*event),
            Action::Report(finding) => self.corruption_events.push(finding),
            Action::RaiseFormat(format) => self.recorded_formats.push(format),
            Action::Reopen { .. } => self.wants_reopening = true,
            Action::Topic(_)
            | Action::User(_)
            | Action::Settings(_)
            | Action::FilterExpired { .. }
            | Action::WatchRoute { .. } => {}
            other => unreachable!("a shard that leads does not ask for {other:?}"),
        }
        None
    }

    /// What the offline tools report about the files.
    pub fn verify_log_offline(&self) -> VerificationReport {
        let log = offline::LogIdentity { id: self.core.config().log_id, shard: 0 };
        verify_segments_offline(&self.files.0.borrow(), Some(log))
    }

    pub fn finish_writes(&mut self) {
        for write in std::mem::take(&mut self.held_writes) {
            self.handle(Input::Written { write, result: Ok(()) });
        }
    }

    /// Completes the writes that were held back, and holds no more.
    pub fn resume_writes(&mut self) {
        self.hold_writes = false;
        self.finish_writes();
    }

    /// Completes the index writes that `hold_indexes` held back. They fail unless `succeeds`.
    pub fn finish_indexes(&mut self, succeeds: bool) {
        for op in std::mem::take(&mut self.held_indexes) {
            let completion = match succeeds {
                true => self.files.execute(op, &mut self.responses),
                false => op.into_completion(Err(read_error())),
            };
            self.handle(completion.unwrap());
        }
    }

    /// Carries out the first of the reads that `hold_reads` held back. Returns whether there was
    /// one.
    pub fn finish_one_read(&mut self) -> bool {
        if self.held_reads.is_empty() {
            return false;
        }
        self.reads += 1;
        let completion = self.files.execute(self.held_reads.remove(0), &mut self.responses);
        self.handle(completion.unwrap());
        true
    }

    /// Carries out the reads that were held back, and holds no more.
    pub fn finish_reads(&mut self) {
        self.hold_reads = false;
        let reads = std::mem::take(&mut self.held_reads);
        self.resume_ops(reads);
    }

    pub fn advance(&mut self, ms: u64) {
        self.now.mono_us += ms * 1000;
        self.now.wall_ms += ms as i64;
        self.handle(Input::Tick);
    }

    /// Advances time by `steps` ticks that are `ms` apart.
    pub fn advance_in_steps(&mut self, steps: u64, ms: u64) {
        (0..steps).for_each(|_| self.advance(ms));
    }

    /// Sends a request, but does not end the turn.
    pub fn send<T>(
        &mut self,
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> u64 {
        self.correlation += 1;
        let mut request = std::mem::take(&mut self.request);
        request.clear();
        self.frames.request(&mut request, opcode, 0, self.correlation, run, build);
        let frame = frame::parse(&request, u32::MAX).unwrap().expect("whole");
        let connection = self.connection;
        let waited_us = self.request_queue_wait_us;
        self.handle(match waited_us {
            0 => Input::Request { connection, frame },
            _ => Input::LateRequest { connection, frame, waited_us },
        });
        self.request = request;
        self.correlation
    }

    pub fn call<T>(
        &mut self,
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> TestResponse {
        let correlation = self.send(opcode, run, build);
        self.finish_call(correlation)
    }

    /// Calls a request that must succeed.
    #[track_caller]
    pub fn call_ok<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.call(opcode, &[], build).assert_ok();
    }

    /// Ends the turn, and takes the response to a request that takes no time.
    pub fn finish_call(&mut self, correlation: u64) -> TestResponse {
        self.handle(Input::TurnEnd);
        // Work that is done in slices continues by itself.
        for _ in 0..1000 {
            let has_response = self.responses.iter().any(|a| a.correlation == correlation);
            let is_due = self.core.next_wake().is_some_and(|due| due <= self.now.mono_us);
            if has_response || !is_due {
                break;
            }
            self.handle(Input::Tick);
        }
        self.take_response(correlation).expect("answered")
    }

    /// Sends a request with a table that another shard built.
    pub fn call_with_raw_table(&mut self, opcode: Opcode, table: &[u8]) -> TestResponse {
        self.correlation += 1;
        let mut request = Vec::new();
        FrameBuilder::forward_request(&mut request, opcode, self.correlation, table);
        let frame = frame::parse(&request, u32::MAX).unwrap().expect("whole");
        self.handle(Input::Request { connection: self.connection, frame });
        self.response_after_turn(self.correlation)
    }

    /// Ends the turn, and takes a response that must have come by then.
    #[track_caller]
    pub fn response_after_turn(&mut self, correlation: u64) -> TestResponse {
        self.handle(Input::TurnEnd);
        self.take_response(correlation).expect("answered")
    }

    pub fn take_response(&mut self, correlation: u64) -> Option<TestResponse> {
        let index = self.responses.iter().position(|a| a.correlation == correlation)?;
        Some(self.responses.remove(index))
    }
}

/// Opens a shard without carrying out its actions.
pub fn try_open(
    config: ShardConfig,
    files: &mut dyn LogFiles,
    now: Now,
) -> Result<Shard, OpenError> {
    Shard::open(config, Box::new(SimMemory), files, now, &mut Outbox::default())
}

/// What the offline tools report about these segments.
pub fn verify_segments_offline(
    disk: &BTreeMap<u64, Vec<u8>>,
    log: Option<offline::LogIdentity>,
) -> VerificationReport {
    let mut survey = offline::LogVerifier::default();
    let walk = walk_segments(disk, log, |event| survey.handle_event(&event));
    survey.finish(walk.flushed())
}

/// Walks these segments as the offline tools do.
pub fn walk_segments(
    disk: &BTreeMap<u64, Vec<u8>>,
    log: Option<offline::LogIdentity>,
    mut visit: impl FnMut(offline::WalkEvent<'_>),
) -> offline::LogWalker {
    let mut walk = offline::LogWalker::new(log, offline::VerifyLevel::Everything);
    for (&base, file) in disk {
        let mut read = |position: u64, out: &mut [u8]| {
            let at = (position - base) as usize;
            let bytes = file.get(at..at + out.len());
            bytes.map(|bytes| out.copy_from_slice(bytes)).is_some()
        };
        let segment = SegmentFile { base, bytes: file.len() as u64 };
        let ended = walk.walk_segment(segment, &mut read, &mut |event| {
            visit(event);
            ControlFlow::Continue(())
        });
        assert!(ended.is_continue());
    }
    walk
}

/// A body of at least 8 bytes that begins with its number.
pub fn numbered_body(number: u64, bytes: usize) -> Vec<u8> {
    let mut body = vec![number as u8; bytes.max(8)];
    body[..8].copy_from_slice(&number.to_le_bytes());
    body
}

/// A batch of encoded messages. Their bodies have `bytes` bytes and begin with the numbers from
/// `first` on.
pub fn build_batch(topic: u32, queue: u32, first: u64, count: u64, bytes: usize) -> Vec<u8> {
    let mut builder = RecordBuilder::new();
    let mut out = Vec::new();
    for n in first..first + count {
        let body = numbered_body(n, bytes);
        let tag = if n % 2 == 0 { "even" } else { "odd" };
        let spec = MessageSpec { body: &body, tag: Some(tag), ..MessageSpec::default() };
        builder.append(&mut out, topic, queue, &spec).expect("fits");
    }
    out
}

/// A batch of one message.
pub fn encode(topic: u32, queue: u32, spec: &MessageSpec<'_>) -> Vec<u8> {
    let mut run = Vec::new();
    RecordBuilder::new().append(&mut run, topic, queue, spec).expect("fits");
    run
}

/// The numbers in the bodies of a batch.
pub fn body_numbers(run: &[u8]) -> Vec<u64> {
    ringmq_schema::record::records(run)
        .map(|record| {
            let record = record.unwrap();
            record.check_header().unwrap();
            record.check_payload().unwrap();
            let body = record.message().unwrap().body().unwrap().bytes();
            u64::from_le_bytes(body[..8].try_into().unwrap())
        })
        .collect()
}
