//! Consumers that read from a slave.

use crate::harness::{MemoryFiles, START, TestResponse, TestShard, body_numbers, fetch_from};
use crate::replicas::{
    SLAVE_LINK, TestSlave, client_response_after_turn, fill, master_and_slave, master_with,
    punching_config, slave_config_for,
};
use ringmq_core::{Input, ReplicationConfig};
use ringmq_schema::admin::{
    CreateGroup, CreateGroupArgs, ListTopics, ListTopicsAnswer, ListTopicsArgs,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsArgs, Fetch, FetchAnswer, FetchArgs, FetchQueue,
    QueryLag, QueryLagAnswer, QueryLagArgs, QueryOffsets, QueryOffsetsAnswer, QueryOffsetsArgs,
    QueueRef,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;

const READER_CONNECTION: u64 = 5;

impl TestSlave {
    pub(crate) fn request<T>(
        &mut self,
        master: &mut TestShard,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        let mut bytes = Vec::new();
        FrameBuilder::new().request(&mut bytes, opcode, 0, 1, &[], build);
        let frame = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
        self.handle(master, Input::Request { connection: READER_CONNECTION, frame });
        self.handle(master, Input::TurnEnd);
    }

    fn fetch(&mut self, master: &mut TestShard, queue: FetchQueue, group: u32, wait_ms: u32) {
        self.request(master, Opcode::Fetch, |fbb| {
            let queues = Some(fbb.create_vector(&[queue]));
            Fetch::create(fbb, &FetchArgs { group, wait_ms, queues, ..FetchArgs::default() })
        });
    }

    pub(crate) fn take_response(&mut self) -> Option<TestResponse> {
        assert!(self.responses.len() <= 1);
        self.responses.pop()
    }

    /// Fetches all messages from `offset` on.
    pub(crate) fn read_all(
        &mut self,
        master: &mut TestShard,
        topic: u32,
        mut offset: u64,
    ) -> Vec<u64> {
        let mut all = Vec::new();
        loop {
            self.fetch(master, fetch_from(topic, 0, offset), 0, 0);
            let response = self.take_response().unwrap();
            assert_eq!(response.status, Status::Ok);
            let found = body_numbers(&response.records);
            if found.is_empty() {
                return all;
            }
            offset += found.len() as u64;
            all.extend(found);
        }
    }
}

fn replicated_pair(messages: u64) -> (TestShard, TestSlave, u32) {
    let (master, slave, topic) = master_and_slave(messages / 20, 600);
    assert_eq!(slave.errors, [""; 0]);
    (master, slave, topic)
}

/// Creates a group and replicates it. The slave does not know yet that the master has its
/// acknowledgement.
fn create_group(master: &mut TestShard, slave: &mut TestSlave) -> u32 {
    let sent = master.send(Opcode::CreateGroup, &[], |fbb| {
        let name = Some(fbb.create_string("g"));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
    });
    master.handle(Input::TurnEnd);
    slave.receive_from(master);
    let created = crate::replicas::client_response(master, sent).unwrap();
    created.group_id()
}

fn numbers_below(count: u64) -> Vec<u64> {
    (0..count).collect()
}

#[test]
fn a_slave_serves_everything_whether_its_master_is_online_or_not() {
    let (mut master, mut slave, topic) = replicated_pair(5000);
    assert_eq!(slave.read_all(&mut master, topic, 0), numbers_below(5000));
    slave.request(&mut master, Opcode::ListTopics, |fbb| {
        ListTopics::create(fbb, &ListTopicsArgs { prefix: None })
    });
    let response = slave.take_response().unwrap();
    let topics = response.read::<ListTopicsAnswer>().topics().unwrap();
    assert_eq!(topics.iter().map(|topic| topic.id()).collect::<Vec<_>>(), [topic]);
    slave.is_partitioned = true;
    slave.handle(&mut master, Input::MasterDisconnected);
    slave.pass_time(&mut master, 3_600_000);
    assert_eq!(slave.read_all(&mut master, topic, 0), numbers_below(5000));
    // The slave restarts, without contact to its master.
    slave.handle(&mut master, Input::Stop);
    let mut slave = TestSlave::open(slave.files, master.now);
    assert_eq!(slave.read_all(&mut master, topic, 0), numbers_below(5000));
}

#[test]
fn a_reader_sees_nothing_that_another_slave_is_missing() {
    let (mut master, mut slave, topic) = replicated_pair(100);
    let mut other = TestSlave::open_with(slave_config_for(2), MemoryFiles::default(), master.now);
    // Both slaves are in sync, on connections of their own.
    let deliver = |master: &mut TestShard, slave: &mut TestSlave, other: &mut TestSlave| {
        for _ in 0..20 {
            slave.receive_from(master);
            other.receive_from(master);
        }
    };
    other.connection = SLAVE_LINK + 1;
    other.connect(&mut master);
    for _ in 0..20 {
        master.advance(50);
        slave.handle(&mut master, Input::Tick);
        other.handle(&mut master, Input::Tick);
        deliver(&mut master, &mut slave, &mut other);
    }
    assert_eq!(master.core.metrics().in_sync, 3);
    let sent = master.produce_in_turn(topic, 0, 100, 1, 100, Flush::Sync);
    assert!(master.take_response(sent).is_some());
    slave.receive_from(&mut master);
    let metrics = slave.follower.metrics();
    assert!(metrics.flushed > metrics.watermark, "it has the message, and the other does not");
    slave.fetch(&mut master, fetch_from(topic, 0, 100), 0, 10_000);
    assert!(slave.take_response().is_none());
    other.receive_from(&mut master);
    master.advance(250);
    slave.receive_from(&mut master);
    assert_eq!(body_numbers(&slave.take_response().unwrap().records), [100]);
}

#[test]
fn a_fetch_waits_for_what_the_slave_has_not_replicated_yet() {
    let (mut master, mut slave, topic) = replicated_pair(100);
    // An offset that only the master has.
    slave.fetch(&mut master, fetch_from(topic, 0, 119), 0, 10_000);
    assert!(slave.take_response().is_none());
    fill(&mut master, topic, 100, 1);
    slave.pass_time(&mut master, 300);
    assert_eq!(body_numbers(&slave.take_response().unwrap().records), [119]);
    // A generation that the slave does not know: the fetch waits until its timeout.
    let group = create_group(&mut master, &mut slave);
    slave.fetch(&mut master, fetch_from(topic, 0, 0), group, 0);
    assert_eq!(
        slave.take_response().unwrap().status,
        Status::NotReady,
        "the group is not there yet"
    );
    slave.pass_time(&mut master, 300);
    slave.fetch(&mut master, FetchQueue::new(topic, 0, 0, 7, 0, 0), group, 1000);
    assert!(slave.take_response().is_none());
    slave.pass_time(&mut master, 1100);
    let response = slave.take_response().unwrap();
    let queues = response.read::<FetchAnswer>().queues().unwrap();
    assert_eq!((response.status, queues.len(), response.records.len()), (Status::Ok, 0, 0));
}

#[test]
fn a_slave_serves_offsets_and_lag_and_rejects_commits() {
    let (mut master, mut slave, topic) = replicated_pair(100);
    let group = create_group(&mut master, &mut slave);
    let commit = |fbb: &mut FlatBufferBuilder<'static>| {
        let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 40, 0, 0, 0)]));
        CommitOffsets::create(
            fbb,
            &CommitOffsetsArgs { group, member: None, entries, ..Default::default() },
        )
    };
    let sent = master.send(Opcode::CommitOffsets, &[], commit);
    assert_eq!(client_response_after_turn(&mut master, sent).status, Status::Ok);
    // Commits become durable with the next sync.
    slave.pass_time(&mut master, 1000);
    slave.request(&mut master, Opcode::CommitOffsets, commit);
    assert_eq!(slave.take_response().unwrap().status, Status::NotMaster);
    let queues = [QueueRef::new(topic, 0)];
    slave.request(&mut master, Opcode::QueryOffsets, |fbb| {
        let queues = Some(fbb.create_vector(&queues));
        // The consumer read this far at the master, long after the slave started.
        let read_to = Some(fbb.create_vector(&[100_u64]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to })
    });
    let response = slave.take_response().unwrap();
    let offsets = response.read::<QueryOffsetsAnswer>();
    assert!(offsets.opened().unwrap().get(0) >= 100, "its data is no older copy");
    assert_eq!(slave.follower.metrics().queues_rewound, 0);
    let offsets = offsets.queues().unwrap().get(0);
    assert_eq!((offsets.committed(), offsets.max_offset()), (40, 100));
    slave.request(&mut master, Opcode::QueryLag, |fbb| {
        let queues = Some(fbb.create_vector(&queues));
        QueryLag::create(fbb, &QueryLagArgs { group, queues, unacked_from: None })
    });
    let response = slave.take_response().unwrap();
    let lag = response.read::<QueryLagAnswer>().queues().unwrap().get(0);
    assert_eq!((lag.committed(), lag.max_offset()), (40, 100));
}

#[test]
fn a_master_sends_readers_of_old_messages_to_a_slave() {
    for read_from_slaves in [false, true] {
        let replication =
            ReplicationConfig { epoch_id: 5001, read_from_slaves, ..Default::default() };
        let mut master = master_with(replication, MemoryFiles::default(), START);
        let topic = master.create_topic("t", 1);
        fill(&mut master, topic, 0, 250);
        let _slave = TestSlave::following(&mut master, 600);
        let mut suggested = |offset| {
            let sent = master.fetch(&[fetch_from(topic, 0, offset)], 0);
            let response = client_response_after_turn(&mut master, sent);
            assert_eq!(body_numbers(&response.records).first(), Some(&offset));
            response.read::<FetchAnswer>().slave()
        };
        assert_eq!(suggested(0), if read_from_slaves { 2 } else { 0 });
        assert_eq!(suggested(4999), 0, "this is in the master's memory");
    }
}

#[test]
fn a_reader_that_waits_while_its_slave_catches_up_sees_no_hole_as_corrupt() {
    let (mut master, kept) = TestShard::with_topic(punching_config(), "kept", 1);
    let short = master.create_expiring_topic("short", 1, 2_000);
    fill(&mut master, short, 0, 1);
    let mut slave = TestSlave::following(&mut master, 600);
    // The slave has none of these offsets yet.
    let offsets = (100..2000).step_by(100);
    for offset in offsets.clone() {
        slave.fetch(&mut master, fetch_from(short, 0, offset), 0, 600_000);
    }
    assert!(slave.responses.is_empty());

    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    slave.handle(&mut master, Input::MasterDisconnected);
    // Enough messages that the last hole is punched after the last snapshot.
    for n in 0..52 {
        // The first messages that expire share a unit with others, which keep it.
        master.produce_numbered(kept, 0, n * 20, 20, 900, Flush::Sync);
        fill(&mut master, short, 20 + n * 40, 2);
        master.advance(200);
    }
    slave.follow(&mut master, 1000);
    assert_eq!(slave.responses.len(), offsets.count());
    for response in &slave.responses {
        let queues = response.read::<FetchAnswer>().queues().unwrap();
        assert!(queues.iter().all(|queue| queue.status() != Status::Corrupt.code()), "{queues:?}");
    }
}
