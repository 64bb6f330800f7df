//! A master and a slave that replicates its log.

use crate::harness::{
    MemoryFiles, START, TestResponse, TestShard, body_numbers, config, fetch_from, no_space_error,
    parse_response,
};
use ringmq_core::config::{ElectedEpoch, InSyncMember, InSyncSet};
use ringmq_core::replicate::page::ReplicaPage;
use ringmq_core::{
    Action, BLOCK_BYTES, CorruptionEvent, Input, LogFiles, LogPosition, Now, Outbox,
    ReplicationConfig, ReplicationMode, ShardConfig, SlaveShard,
};
use ringmq_schema::admin::{QueryShard, QueryShardAnswer, QueryShardArgs};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, ProduceAnswer, SendStatus};
use ringmq_schema::record::UnitHeader;
use ringmq_sim::disk::DiskOp;
use ringmq_sim::host::{HostAction, take_actions};
use ringmq_sim::memory::SimMemory;

/// The slave's connection at its master.
pub(crate) const SLAVE_LINK: u64 = 70;

pub(crate) struct TestSlave {
    pub(crate) follower: SlaveShard,
    pub(crate) files: MemoryFiles,
    out: Outbox,
    /// Frames to and from the master are dropped.
    pub(crate) is_partitioned: bool,
    /// The disk has no space for new segments.
    disk_full: bool,
    /// Completions of writes are kept until `finish_writes`.
    pub(crate) held_writes: Option<Vec<Input<'static>>>,
    /// How far its wall clock is ahead of the master's.
    pub(crate) clock_ahead_ms: i64,
    pub(crate) wants_reopening: bool,
    pub(crate) errors: Vec<String>,
    stopped: bool,
    /// The slave's connection at the master.
    pub(crate) connection: u64,
    /// Responses to clients.
    pub(crate) responses: Vec<TestResponse>,
    pub(crate) reads: usize,
    /// Log ranges that the slave requested from its master for repairs.
    pub(crate) repair_reads: Vec<(u64, u32)>,
    pub(crate) corruption_events: Vec<CorruptionEvent>,
    /// Formats that the slave recorded, each with the end of its log at that time.
    pub(crate) formats_with_log_end: Vec<(ringmq_core::DataFormat, u64)>,
    /// The shared settings that the slave last received from its master.
    pub(crate) settings: Option<std::sync::Arc<ringmq_core::settings::ReplicaSetSettings>>,
}

pub(crate) fn slave_config_for(replica: u32) -> ShardConfig {
    let replication = ReplicationConfig {
        replica_number: replica,
        replica_id: 900 + u64::from(replica),
        ..ReplicationConfig::default()
    };
    ShardConfig { replication, ..config() }
}

impl TestSlave {
    pub(crate) fn open(files: MemoryFiles, now: Now) -> TestSlave {
        TestSlave::open_with(slave_config_for(1), files, now)
    }

    /// A slave with an empty disk, which has connected to `master`.
    pub(crate) fn connected_to(master: &mut TestShard) -> TestSlave {
        let mut slave = TestSlave::open(MemoryFiles::default(), master.now);
        slave.connect(master);
        slave
    }

    /// Like [`TestSlave::connected_to`], and lets `ms` pass.
    pub(crate) fn following(master: &mut TestShard, ms: u64) -> TestSlave {
        let mut slave = TestSlave::connected_to(master);
        slave.pass_time(master, ms);
        slave
    }

    pub(crate) fn open_with(config: ShardConfig, files: MemoryFiles, now: Now) -> TestSlave {
        let follower = SlaveShard::open(config, Box::new(SimMemory), &mut files.clone(), now)
            .expect("it opens");
        TestSlave {
            follower,
            files,
            out: Outbox::default(),
            is_partitioned: false,
            disk_full: false,
            held_writes: None,
            clock_ahead_ms: 0,
            wants_reopening: false,
            errors: Vec::new(),
            stopped: false,
            connection: SLAVE_LINK,
            responses: Vec::new(),
            reads: 0,
            repair_reads: Vec::new(),
            corruption_events: Vec::new(),
            formats_with_log_end: Vec::new(),
            settings: None,
        }
    }

    /// Handles an input, and carries out the slave's actions until none is left.
    pub(crate) fn handle(&mut self, master: &mut TestShard, input: Input<'_>) {
        let now = Now { wall_ms: master.now.wall_ms + self.clock_ahead_ms, ..master.now };
        self.follower.handle(now, input, &mut self.out);
        while !self.out.actions.is_empty() {
            for action in take_actions(&mut self.out) {
                match action {
                    HostAction::Disk(op) => {
                        if let Some(completion) = self.execute_disk_op(op) {
                            self.follower.handle(now, completion, &mut self.out);
                        }
                    }
                    HostAction::Respond { connection, bytes, .. } => {
                        self.responses.push(parse_response(connection, &bytes))
                    }
                    HostAction::ToMaster(_) if self.is_partitioned => {}
                    HostAction::ToMaster(bytes) => {
                        let frame = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
                        master.handle(Input::Request { connection: self.connection, frame });
                        master.handle(Input::TurnEnd);
                    }
                    HostAction::Other(action) => self.record_action(action),
                }
            }
        }
        assert_eq!(self.follower.stalled_requests(), [""; 0], "readers wait for nothing");
    }

    fn execute_disk_op(&mut self, op: DiskOp) -> Option<Input<'static>> {
        match op {
            DiskOp::Write { durable: false, .. } | DiskOp::Sync { .. } => {
                panic!("slaves write durably")
            }
            DiskOp::Write { .. } if self.held_writes.is_some() => {
                let completion = self.files.execute(op, &mut self.responses);
                self.held_writes.as_mut().unwrap().extend(completion);
                return None;
            }
            DiskOp::CreateSegment { .. } if self.disk_full => {
                return op.into_completion(Err(no_space_error("make segment")));
            }
            DiskOp::Read { .. } => self.reads += 1,
            _ => {}
        }
        self.files.execute(op, &mut self.responses)
    }

    /// Completes the writes that were held, and holds no more.
    pub(crate) fn finish_writes(&mut self, master: &mut TestShard) {
        for completion in self.held_writes.take().into_iter().flatten() {
            self.handle(master, completion);
        }
    }

    fn record_action(&mut self, action: Action) {
        match action {
            Action::Reopen { .. } => self.wants_reopening = true,
            Action::ReadFromReplica { address, position, bytes } => {
                assert_eq!(address, "", "a slave asks its master");
                self.repair_reads.push((position, bytes));
            }
            Action::Report(finding) => self.corruption_events.push(finding),
            Action::RaiseFormat(format) => {
                self.formats_with_log_end.push((format, self.follower.metrics().flushed))
            }
            Action::Settings(settings) => self.settings = Some(settings),
            Action::DisconnectMaster { reason } => self.errors.push(reason),
            Action::Stopped => self.stopped = true,
            other => unreachable!("a slave does not ask for {other:?}"),
        }
    }

    /// Delivers the master's responses to the slave, including those to the requests that they
    /// trigger.
    pub(crate) fn receive_from(&mut self, master: &mut TestShard) {
        let connection = self.connection;
        let is_for_slave = |response: &TestResponse| response.connection == connection;
        while let Some(at) = master.responses.iter().position(is_for_slave) {
            let bytes = master.responses.remove(at).frame;
            if self.is_partitioned {
                continue;
            }
            let frame = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
            self.handle(master, Input::FromMaster { frame });
        }
    }

    pub(crate) fn connect(&mut self, master: &mut TestShard) {
        self.handle(master, Input::MasterConnected);
        self.receive_from(master);
    }

    /// Connects, and replicates for `ms`.
    pub(crate) fn follow(&mut self, master: &mut TestShard, ms: u64) {
        self.connect(master);
        self.pass_time(master, ms);
    }

    /// Advances time by `ms`, and delivers everything that is sent.
    pub(crate) fn pass_time(&mut self, master: &mut TestShard, ms: u64) {
        for _ in 0..ms.div_ceil(50) {
            master.advance(50);
            self.handle(master, Input::Tick);
            self.receive_from(master);
        }
    }

    /// Truncates the log without reopening the shard, if that is possible.
    pub(crate) fn truncate_in_place(&mut self, master: &mut TestShard) -> bool {
        let truncated = self.follower.truncate_in_place(&mut self.files, master.now, &mut self.out);
        self.handle(master, Input::Tick);
        self.receive_from(master);
        truncated.unwrap()
    }

    /// Opens the shard again, as the runtime does when the log has to be truncated.
    fn reopen(self, master: &mut TestShard) -> TestSlave {
        master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        TestSlave::open(self.files, master.now)
    }
}

/// The settings of a master that responds without its slaves, so that a test chooses when they get
/// the log.
pub(crate) fn async_replication() -> ReplicationConfig {
    ReplicationConfig { mode: ReplicationMode::Async, ..ReplicationConfig::default() }
}

pub(crate) fn master_with(
    replication: ReplicationConfig,
    files: MemoryFiles,
    now: Now,
) -> TestShard {
    let replication = ReplicationConfig { replica_id: 900, ..replication };
    TestShard::open_at(ShardConfig { replication, ..config() }, files, now)
}

pub(crate) fn async_master(epoch_id: u64, files: MemoryFiles, now: Now) -> TestShard {
    master_with(ReplicationConfig { epoch_id, ..async_replication() }, files, now)
}

pub(crate) fn open_master() -> TestShard {
    async_master(5001, MemoryFiles::default(), START)
}

/// A master, and its topic `t` with this many batches of [`fill`].
pub(crate) fn filled_master(batches: u64) -> (TestShard, u32) {
    let mut master = open_master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, batches);
    (master, topic)
}

/// A [`filled_master`], a slave that has replicated for `ms`, and the topic.
pub(crate) fn master_and_slave(batches: u64, ms: u64) -> (TestShard, TestSlave, u32) {
    let (mut master, topic) = filled_master(batches);
    let slave = TestSlave::following(&mut master, ms);
    (master, slave, topic)
}

/// Closes the slave's connection, and drops the master's responses.
pub(crate) fn disconnect_slave(master: &mut TestShard) {
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    master.responses.clear();
}

pub(crate) fn fill(master: &mut TestShard, topic: u32, from: u64, batches: u64) {
    for batch in 0..batches {
        master.produce_in_turn(topic, 0, from + batch * 20, 20, 900, Flush::Sync);
    }
    master.responses.retain(|response| response.connection == SLAVE_LINK);
}

/// Takes the response to a client's request. The slave's requests can have the same correlation
/// ids.
pub(crate) fn client_response(master: &mut TestShard, sent: u64) -> Option<TestResponse> {
    let is_match =
        |response: &TestResponse| response.correlation == sent && response.connection != SLAVE_LINK;
    let at = master.responses.iter().position(is_match)?;
    Some(master.responses.remove(at))
}

/// Ends the turn, and takes a client's response that must have come by then.
#[track_caller]
pub(crate) fn client_response_after_turn(master: &mut TestShard, sent: u64) -> TestResponse {
    master.handle(Input::TurnEnd);
    client_response(master, sent).expect("answered")
}

/// Every byte of the log that the slave has is the same at the master.
pub(crate) fn assert_replicated(master: &TestShard, slave: &TestSlave) {
    let on_master = master.files.0.borrow();
    let on_slave = slave.files.0.borrow();
    let end = slave.follower.metrics().flushed;
    assert_eq!(end, master.core.metrics().flushed.max(end), "everything was copied");
    for (base, bytes) in on_slave.iter() {
        let used = end.saturating_sub(*base).min(bytes.len() as u64) as usize;
        assert!(on_master[base][..used] == bytes[..used], "segment {base} differs");
    }
}

#[test]
fn a_slave_replicates_the_log_of_its_master_and_can_be_promoted() {
    let (mut master, mut slave, topic) = master_and_slave(200, 300);
    assert_eq!(slave.errors, [""; 0]);
    fill(&mut master, topic, 4000, 100);
    slave.pass_time(&mut master, 1000);
    assert_replicated(&master, &slave);
    let indexes = |files: &MemoryFiles| files.1.borrow().keys().copied().collect::<Vec<_>>();
    assert!(!indexes(&slave.files).is_empty());
    assert_eq!(indexes(&slave.files), indexes(&master.files));
    let states = master.core.metrics();
    assert_eq!((states.slaves, states.in_sync, states.replica_lag_bytes), (1, 2, 0));

    slave.handle(&mut master, Input::Stop);
    assert!(slave.stopped);
    let mut promoted = async_master(5002, slave.files, master.now);
    let mut offset = 0;
    while offset < 6000 {
        let sent = promoted.fetch(&[fetch_from(topic, 0, offset)], 0);
        let response = loop {
            promoted.handle(Input::TurnEnd);
            if let Some(response) = client_response(&mut promoted, sent) {
                break response;
            }
        };
        let found = body_numbers(&response.records);
        assert_eq!(found.first(), Some(&offset));
        offset += found.len() as u64;
    }
    fill(&mut promoted, topic, 6000, 1);
}

pub(crate) fn send_status(shard: &mut TestShard, sent: u64) -> Option<SendStatus> {
    let response = client_response(shard, sent)?;
    Some(response.read_ok::<ProduceAnswer>().status())
}

#[test]
fn consumers_see_only_what_all_in_sync_replicas_have() {
    let (mut master, mut slave, topic) = master_and_slave(1, 300);
    assert_eq!(master.core.metrics().in_sync, 2);
    let sent = master.produce_in_turn(topic, 0, 20, 1, 100, Flush::Sync);
    assert_eq!(
        send_status(&mut master, sent),
        Some(SendStatus::SendOk),
        "an async_master does not wait"
    );
    let fetched = master.fetch(&[fetch_from(topic, 0, 20)], 10_000);
    master.handle(Input::TurnEnd);
    assert!(client_response(&mut master, fetched).is_none());
    slave.receive_from(&mut master);
    assert_eq!(body_numbers(&client_response(&mut master, fetched).unwrap().records), [20]);
}

#[test]
fn a_fetch_from_disk_ends_at_the_watermark() {
    let (mut master, _slave, topic) = master_and_slave(1, 300);
    assert_eq!(master.core.metrics().in_sync, 2);
    // Enough messages that the first are only on disk, in an indexed segment.
    fill(&mut master, topic, 20, 200);
    let fetched = master.fetch(&[fetch_from(topic, 0, 0)], 0);
    let found = body_numbers(&client_response_after_turn(&mut master, fetched).records);
    assert_eq!(found, (0..20).collect::<Vec<_>>());
}

#[test]
fn a_sync_master_acknowledges_after_its_slave_and_reports_when_there_is_none() {
    let waits = ReplicationConfig {
        mode: ReplicationMode::Sync,
        rejects_below_min: false,
        epoch_id: 7,
        ..async_replication()
    };
    let config = ShardConfig { replication: waits.clone(), ..config() };
    let mut master = TestShard::open_in_multi_shard_broker(config, MemoryFiles::default(), START);
    assert!(master.core.is_ready());
    // Skip the time after its start in which the master waits for slaves to connect.
    master.advance(2001);
    let topic = master.create_topic("t", 1);
    let send = |master: &mut TestShard, number| {
        master.produce_in_turn(topic, 0, number, 1, 100, Flush::Sync)
    };
    let alone = send(&mut master, 0);
    assert_eq!(send_status(&mut master, alone), Some(SendStatus::SlaveNotAvailable));
    assert_eq!(master.core.metrics().degraded_acks, 1);
    let mut slave = TestSlave::following(&mut master, 300);
    let both = send(&mut master, 1);
    assert_eq!(send_status(&mut master, both), None);
    slave.receive_from(&mut master);
    assert_eq!(send_status(&mut master, both), Some(SendStatus::SendOk));

    slave.is_partitioned = true;
    let late = send(&mut master, 2);
    slave.pass_time(&mut master, waits.slave_silence_ms_max + 900);
    assert_eq!(send_status(&mut master, late), None, "the slave may be back within a second");
    slave.pass_time(&mut master, 300);
    assert_eq!(send_status(&mut master, late), Some(SendStatus::SlaveNotAvailable));
}

/// The controller may have elected another master, which will truncate the message: sending it
/// again must not seem unnecessary.
#[test]
fn a_partitioned_master_acknowledges_nothing() {
    let (first, topic) = filled_master(0);
    let slave = InSyncMember { replica_number: 1, disk_id: 901, is_controller_approved: true };
    let elected = ElectedEpoch {
        epoch: 9,
        loss_epoch: 0,
        in_sync: InSyncSet { version: 1, members: vec![slave] },
        is_alone: false,
    };
    let epoch_id = 7;
    let elected = Some(elected);
    let waits =
        ReplicationConfig { mode: ReplicationMode::Sync, epoch_id, elected, ..async_replication() };
    let config = ShardConfig { replication: waits.clone(), ..config() };
    let mut master = TestShard::open_in_multi_shard_broker(config, first.files, first.now);
    let mut slave = TestSlave::following(&mut master, 1000);
    let send = |master: &mut TestShard, number| {
        master.produce_in_turn(topic, 0, number, 1, 100, Flush::Sync)
    };
    let both = send(&mut master, 0);
    slave.pass_time(&mut master, 100);
    assert_eq!(send_status(&mut master, both), Some(SendStatus::SendOk));
    slave.is_partitioned = true;
    let late = send(&mut master, 1);
    slave.pass_time(&mut master, 3 * waits.slave_ack_timeout_ms);
    assert_eq!(send_status(&mut master, late), None);
}

#[test]
fn a_slave_truncates_what_its_master_does_not_have() {
    let (mut old, mut slave, topic) = master_and_slave(10, 1000);
    slave.handle(&mut old, Input::Stop);
    // The old master keeps writing alone, and the slave is promoted.
    old.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    fill(&mut old, topic, 9000, 120);
    let mut new = async_master(5002, slave.files, old.now);
    fill(&mut new, topic, 200, 5);

    let mut slave = TestSlave::open(old.files, new.now);
    let before = slave.follower.metrics().flushed;
    slave.connect(&mut new);
    assert!(slave.wants_reopening, "{:?}", slave.errors);
    assert!(!slave.truncate_in_place(&mut new), "its tables have the records");
    let mut slave = slave.reopen(&mut new);
    assert!(
        slave.follower.metrics().flushed < before && slave.follower.metrics().truncated_bytes > 0
    );
    slave.follow(&mut new, 1000);
    assert_replicated(&new, &slave);
    assert_eq!(new.core.metrics().in_sync, 2);
}

/// While every replica that can be elected may be missing messages, an election waits for the
/// others.
#[test]
fn a_crashed_master_is_electable_at_once_after_replicating_its_successor() {
    let (mut old, mut slave, topic) = master_and_slave(10, 1000);
    slave.handle(&mut old, Input::Stop);
    old.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    let mut new = async_master(5002, slave.files, old.now);

    let mut slave = TestSlave::open(old.files, new.now);
    assert!(slave.follower.replica_view().has_crashed);
    slave.connect(&mut new);
    fill(&mut new, topic, 200, 5);
    slave.pass_time(&mut new, 1000);
    assert_replicated(&new, &slave);
    assert!(!slave.follower.replica_view().has_crashed);
}

#[test]
fn a_promoted_slave_has_what_its_master_had_lost_to_corruption() {
    // Topics are numbered by the second in which their master started.
    let now = Now { wall_ms: 1_800_000_000_000, ..START };
    let mut master = async_master(5001, MemoryFiles::default(), now);
    let topic = master.create_topic("t", 1);
    let corrupt_at = master.core.metrics().flushed;
    let lost = master.create_topic("lost", 1);
    fill(&mut master, topic, 0, 3);
    let mut slave = TestSlave::following(&mut master, 5000);
    master.files.write(corrupt_at, &[0x77; 4096]);
    // The master gives the next topic the same version, and its queue skips offsets.
    let mut master = async_master(5002, master.files, master.now);
    assert_eq!(master.core.corrupt_ranges().len(), 1);
    let next = master.create_topic("next", 1);
    fill(&mut master, topic, 60, 1);
    slave.follow(&mut master, 600);
    slave.handle(&mut master, Input::Stop);
    let mut promoted = async_master(5003, slave.files, master.now);
    assert!(lost != next);
    for topic in [topic, lost, next] {
        let sent = promoted.produce_in_turn(topic, 0, 0, 1, 100, Flush::Sync);
        assert_eq!(send_status(&mut promoted, sent), Some(SendStatus::SendOk), "topic {topic}");
    }
}

#[test]
fn a_slave_that_was_offline_for_too_long_replicates_from_scratch() {
    let (_, mut slave, _) = master_and_slave(10, 600);
    // This master has a log of the same name, and no epoch in common with the slave.
    let mut other = async_master(6001, MemoryFiles::default(), START);
    let topic = other.create_topic("u", 1);
    fill(&mut other, topic, 0, 30);
    slave.connect(&mut other);
    assert!(slave.wants_reopening, "{:?}", slave.errors);
    let mut slave = slave.reopen(&mut other);
    slave.follow(&mut other, 1000);
    assert_replicated(&other, &slave);
}

#[test]
fn a_slave_missing_the_oldest_segment_of_its_master_is_the_last_choice() {
    let (mut master, _) = filled_master(200);
    let mut slave = TestSlave::open(MemoryFiles::default(), master.now);
    for is_missing in [false, true] {
        if is_missing {
            slave.files.remove_segment(0).unwrap();
            slave = slave.reopen(&mut master);
        }
        slave.follow(&mut master, 2000);
        assert_replicated(&master, &slave);
        assert_eq!(slave.follower.replica_view().is_corrupt, is_missing);
    }
}

/// The files and log end of a slave that replicated everything and then crashed. No time has
/// passed, so its replica page records none of that.
fn crashed_replica(master: &mut TestShard) -> (MemoryFiles, u64) {
    let slave = TestSlave::connected_to(master);
    assert_eq!(slave.errors, [""; 0]);
    let end = slave.follower.metrics().flushed;
    assert!(end > 2 << 20, "{end}");
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    (slave.files, end)
}

#[test]
fn a_torn_write_is_found_before_an_intact_segment() {
    let (mut master, _) = filled_master(200);
    let (files, end) = crashed_replica(&mut master);
    files.write(600 << 10, &[0; 4096]);
    let mut slave = TestSlave::open(files, master.now);
    let metrics = slave.follower.metrics();
    assert!(metrics.flushed <= 600 << 10 && metrics.torn_bytes > end / 2, "{metrics:?}");
    slave.follow(&mut master, 1000);
    assert_replicated(&master, &slave);
}

#[test]
fn a_slave_that_crashed_still_knows_the_epochs_of_its_log() {
    let (first, topic) = filled_master(100);
    let mut master = async_master(5002, first.files, first.now);
    fill(&mut master, topic, 2000, 100);
    let (files, end) = crashed_replica(&mut master);
    let mut slave = TestSlave::open(files, master.now);
    slave.connect(&mut master);
    assert!(!slave.wants_reopening, "it has nothing to cut");
    assert_eq!(slave.follower.metrics().flushed, end);
}

/// The settings of a master that soon punches holes.
pub(crate) fn punching_config() -> ShardConfig {
    let replication = ReplicationConfig { epoch_id: 5001, replica_id: 900, ..async_replication() };
    ShardConfig {
        replication,
        retention_ms: 0,
        hole_bytes_min: 16 << 10,
        snapshot_bytes: 256 << 10,
        snapshot_interval_ms: 0,
        ..config()
    }
}

/// A master that has holes in its log, and the topic of which nothing has expired.
fn master_with_holes() -> (TestShard, u32) {
    let (mut master, kept) = TestShard::with_topic(punching_config(), "kept", 1);
    let short = master.create_expiring_topic("short", 1, 2_000);
    for n in 0..60 {
        fill(&mut master, kept, n * 40, 2);
        fill(&mut master, short, n * 40, 2);
    }
    master.advance_in_steps(60, 1000);
    assert!(master.core.metrics().punched_bytes > 0);
    (master, kept)
}

#[test]
fn a_hole_is_no_torn_tail() {
    let (mut master, _) = master_with_holes();
    let (files, end) = crashed_replica(&mut master);
    let slave = TestSlave::open(files, master.now);
    assert_eq!(slave.follower.metrics().flushed, end);
}

/// Truncates a replica's log at the end of the first hole that is followed by a unit.
fn truncate_after_hole(files: &MemoryFiles) {
    let unit_at = |segment: &[u8], at: usize| {
        UnitHeader::read(&segment[at..]).map(|header| header.unit_bytes.get() as usize)
    };
    let mut segments = files.0.borrow_mut();
    let mut end = 0;
    let mut first = 0;
    for (base, segment) in segments.iter() {
        let mut at = 0;
        let mut is_behind_hole = false;
        while at < segment.len() && end == 0 {
            match unit_at(segment, at) {
                Some(_) if is_behind_hole => (end, first) = (base + at as u64, *base),
                Some(bytes) => at += bytes,
                None => (at, is_behind_hole) = (at + BLOCK_BYTES, true),
            }
        }
    }
    assert!(end > 0, "no hole lies before a unit");
    segments.retain(|base, _| *base <= first);
    segments.get_mut(&first).unwrap()[(end - first) as usize..].fill(0);
    files.1.borrow_mut().retain(|base, _| *base < first);
    let mut pages = files.2.borrow_mut();
    let newest = pages.chunks(BLOCK_BYTES).filter_map(ReplicaPage::decode).max_by_key(|(_, n)| *n);
    let (mut page, counter) = newest.unwrap();
    (page.durable, page.watermark) = (LogPosition(end), LogPosition(end));
    let at = counter as usize % 2 * BLOCK_BYTES;
    pages[at..at + BLOCK_BYTES].copy_from_slice(&page.encode(counter));
}

#[test]
fn a_replica_whose_log_ends_with_a_hole_continues_after_it() {
    let (mut master, kept) = master_with_holes();
    let (files, _) = crashed_replica(&mut master);
    truncate_after_hole(&files);
    let mut slave = TestSlave::open(files, master.now);
    slave.follow(&mut master, 2_000);
    assert_eq!(slave.errors, [""; 0]);
    assert_eq!(slave.read_all(&mut master, kept, 0), (0..2_400).collect::<Vec<_>>());
}

#[test]
fn a_slave_with_a_full_disk_keeps_its_master_and_little_in_memory() {
    let (mut master, mut slave, topic) = master_and_slave(0, 300);
    slave.disk_full = true;
    let mut held = 0;
    for round in 0..30 {
        fill(&mut master, topic, round * 400, 20);
        slave.pass_time(&mut master, 1_000);
        if round % 10 == 9 {
            // Reconnecting must not make the master send more.
            slave.handle(&mut master, Input::MasterDisconnected);
            slave.connect(&mut master);
        }
        let metrics = slave.follower.metrics();
        let waits = metrics.appended - metrics.flushed;
        assert!(round < 15 || waits <= held, "{waits} bytes wait in memory, {held} did before");
        held = held.max(waits);
    }
    assert_eq!(slave.errors, [""; 0], "the master is not silent");
    slave.request(&mut master, Opcode::QueryShard, |fbb| {
        QueryShard::create(fbb, &QueryShardArgs {})
    });
    let response = slave.take_response().expect("it answers");
    let response = response.read::<QueryShardAnswer>();
    assert!(response.refuses().unwrap_or_default().contains("no space left"), "{response:?}");

    slave.disk_full = false;
    slave.pass_time(&mut master, 5_000);
    assert_replicated(&master, &slave);
}
