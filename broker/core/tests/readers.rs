//! Consumers that read from a slave.

use crate::desk::{Answer, Desk, Files, numbers, run};
use crate::replicas::{LINK, Slave, fill, master, settings};
use ringmq_core::{Input, Replication, ShardConfig};
use ringmq_schema::admin::{
    CreateGroup, CreateGroupArgs, GroupAnswer, ListTopics, ListTopicsAnswer, ListTopicsArgs,
};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsArgs, Fetch, FetchAnswer, FetchArgs, FetchQueue,
    QueryLag, QueryLagAnswer, QueryLagArgs, QueryOffsets, QueryOffsetsAnswer, QueryOffsetsArgs,
    QueueRef,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::{self, read_table};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;

const READER: u64 = 5;

impl Slave {
    pub(crate) fn ask<T>(
        &mut self,
        master: &mut Desk,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        let mut bytes = Vec::new();
        FrameBuilder::new().request(&mut bytes, opcode, 0, 1, &[], build);
        let frame = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
        self.handle(master, Input::Request { connection: READER, frame });
        self.handle(master, Input::TurnEnd);
    }

    fn fetch(&mut self, master: &mut Desk, queue: FetchQueue, group: u32, wait_ms: u32) {
        self.ask(master, Opcode::Fetch, |fbb| {
            let queues = Some(fbb.create_vector(&[queue]));
            Fetch::create(fbb, &FetchArgs { group, wait_ms, queues, ..FetchArgs::default() })
        });
    }

    pub(crate) fn answer(&mut self) -> Option<Answer> {
        assert!(self.answers.len() <= 1);
        self.answers.pop()
    }

    /// Fetches all messages from `offset` on.
    pub(crate) fn read_all(&mut self, master: &mut Desk, topic: u32, mut offset: u64) -> Vec<u64> {
        let mut all = Vec::new();
        loop {
            self.fetch(master, FetchQueue::new(topic, 0, offset, 0, 0, 0), 0, 0);
            let answer = self.answer().unwrap();
            assert_eq!(answer.status, Status::Ok);
            let found = numbers(&answer.run);
            if found.is_empty() {
                return all;
            }
            offset += found.len() as u64;
            all.extend(found);
        }
    }
}

fn copied(messages: u64) -> (Desk, Slave, u32) {
    let mut master = master();
    let topic = master.create_topic("t", 1);
    fill(&mut master, topic, 0, messages / 20);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 600);
    assert_eq!(slave.trouble, [""; 0]);
    (master, slave, topic)
}

/// The slave has the group, and has not heard that the master knows.
fn create_group(master: &mut Desk, slave: &mut Slave) -> u32 {
    let sent = master.send(Opcode::CreateGroup, &[], |fbb| {
        let name = Some(fbb.create_string("g"));
        CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
    });
    master.handle(Input::TurnEnd);
    slave.hear(master);
    let created = crate::replicas::take(master, sent).unwrap();
    read_table::<GroupAnswer<'_>>(&created.table).unwrap().group().unwrap().id()
}

fn all(count: u64) -> Vec<u64> {
    (0..count).collect()
}

#[test]
fn a_slave_serves_everything_whether_its_master_is_there_or_not() {
    let (mut master, mut slave, topic) = copied(5000);
    assert_eq!(slave.read_all(&mut master, topic, 0), all(5000));
    slave.ask(&mut master, Opcode::ListTopics, |fbb| {
        ListTopics::create(fbb, &ListTopicsArgs { prefix: None })
    });
    let answer = slave.answer().unwrap();
    let topics = read_table::<ListTopicsAnswer<'_>>(&answer.table).unwrap().topics().unwrap();
    assert_eq!(topics.iter().map(|topic| topic.id()).collect::<Vec<_>>(), [topic]);
    slave.is_cut_off = true;
    slave.handle(&mut master, Input::Unlinked);
    slave.pass(&mut master, 3_600_000);
    assert_eq!(slave.read_all(&mut master, topic, 0), all(5000));
    // It starts again, and nobody tells it anything.
    slave.handle(&mut master, Input::Stop);
    let mut slave = Slave::open(slave.files, master.now);
    assert_eq!(slave.read_all(&mut master, topic, 0), all(5000));
}

#[test]
fn a_reader_sees_nothing_that_another_slave_lacks() {
    let (mut master, mut slave, topic) = copied(100);
    let config = ShardConfig { replication: settings(2).replication, ..settings(2) };
    let mut other = Slave::open_with(config, Files::default(), master.now);
    // Both are members, on connections of their own.
    let hear = |master: &mut Desk, slave: &mut Slave, other: &mut Slave| {
        for _ in 0..20 {
            slave.hear(master);
            other.hear(master);
        }
    };
    other.connection = LINK + 1;
    other.link(&mut master);
    for _ in 0..20 {
        master.advance(50);
        slave.handle(&mut master, Input::Tick);
        other.handle(&mut master, Input::Tick);
        hear(&mut master, &mut slave, &mut other);
    }
    assert_eq!(master.shard.figures().in_sync, 3);
    let sent = master.produce(topic, 0, &run(topic, 0, 100, 1, 100), 1, Flush::Sync);
    master.handle(Input::TurnEnd);
    assert!(master.take(sent).is_some());
    slave.hear(&mut master);
    let figures = slave.follower.figures();
    assert!(figures.flushed > figures.watermark, "it has the message, and the other does not");
    slave.fetch(&mut master, FetchQueue::new(topic, 0, 100, 0, 0, 0), 0, 10_000);
    assert!(slave.answer().is_none());
    other.hear(&mut master);
    master.advance(250);
    slave.hear(&mut master);
    assert_eq!(numbers(&slave.answer().unwrap().run), [100]);
}

#[test]
fn what_a_slave_does_not_have_yet_is_waited_for() {
    let (mut master, mut slave, topic) = copied(100);
    // An offset that only the master has.
    slave.fetch(&mut master, FetchQueue::new(topic, 0, 119, 0, 0, 0), 0, 10_000);
    assert!(slave.answer().is_none());
    fill(&mut master, topic, 100, 1);
    slave.pass(&mut master, 300);
    assert_eq!(numbers(&slave.answer().unwrap().run), [119]);
    // A generation that only the master knows, until nobody waits any more.
    let group = create_group(&mut master, &mut slave);
    slave.fetch(&mut master, FetchQueue::new(topic, 0, 0, 0, 0, 0), group, 0);
    assert_eq!(slave.answer().unwrap().status, Status::NotReady, "the group is not there yet");
    slave.pass(&mut master, 300);
    slave.fetch(&mut master, FetchQueue::new(topic, 0, 0, 7, 0, 0), group, 1000);
    assert!(slave.answer().is_none());
    slave.pass(&mut master, 1100);
    let answer = slave.answer().unwrap();
    let queues = read_table::<FetchAnswer<'_>>(&answer.table).unwrap().queues().unwrap();
    assert_eq!((answer.status, queues.len(), answer.run.len()), (Status::Ok, 0, 0));
}

#[test]
fn a_slave_knows_offsets_and_lag_and_takes_no_commits() {
    let (mut master, mut slave, topic) = copied(100);
    let group = create_group(&mut master, &mut slave);
    let commit = |fbb: &mut FlatBufferBuilder<'static>| {
        let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 40, 0, 0, 0)]));
        CommitOffsets::create(
            fbb,
            &CommitOffsetsArgs { group, member: None, entries, ..Default::default() },
        )
    };
    let sent = master.send(Opcode::CommitOffsets, &[], commit);
    master.handle(Input::TurnEnd);
    assert_eq!(crate::replicas::take(&mut master, sent).unwrap().status, Status::Ok);
    // Commits become durable with the next sync.
    slave.pass(&mut master, 1000);
    slave.ask(&mut master, Opcode::CommitOffsets, commit);
    assert_eq!(slave.answer().unwrap().status, Status::NotMaster);
    let queues = [QueueRef::new(topic, 0)];
    slave.ask(&mut master, Opcode::QueryOffsets, |fbb| {
        let queues = Some(fbb.create_vector(&queues));
        // Read at the master, long after the slave was started.
        let read_to = Some(fbb.create_vector(&[100_u64]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to })
    });
    let answer = slave.answer().unwrap();
    let offsets = read_table::<QueryOffsetsAnswer<'_>>(&answer.table).unwrap();
    assert!(offsets.opened().unwrap().get(0) >= 100, "its data is no older copy");
    assert_eq!(slave.follower.figures().queues_set_back, 0);
    let offsets = offsets.queues().unwrap().get(0);
    assert_eq!((offsets.committed(), offsets.max_offset()), (40, 100));
    slave.ask(&mut master, Opcode::QueryLag, |fbb| {
        let queues = Some(fbb.create_vector(&queues));
        QueryLag::create(fbb, &QueryLagArgs { group, queues, unacked_from: None })
    });
    let answer = slave.answer().unwrap();
    let lag = read_table::<QueryLagAnswer<'_>>(&answer.table).unwrap().queues().unwrap().get(0);
    assert_eq!((lag.committed(), lag.max_offset()), (40, 100));
}

#[test]
fn a_master_sends_readers_of_old_messages_to_a_slave() {
    for read_from_slaves in [false, true] {
        let mut master = crate::replicas::master_with(
            ringmq_core::Replication { epoch_id: 5001, read_from_slaves, ..Default::default() },
            Files::default(),
            crate::desk::START,
        );
        let topic = master.create_topic("t", 1);
        fill(&mut master, topic, 0, 250);
        let mut slave = Slave::open(Files::default(), master.now);
        slave.link(&mut master);
        slave.pass(&mut master, 600);
        let mut suggested = |offset| {
            let sent = master.fetch(&[FetchQueue::new(topic, 0, offset, 0, 0, 0)], 0);
            master.handle(Input::TurnEnd);
            let answer = crate::replicas::take(&mut master, sent).unwrap();
            assert_eq!(numbers(&answer.run).first(), Some(&offset));
            read_table::<FetchAnswer<'_>>(&answer.table).unwrap().slave()
        };
        assert_eq!(suggested(0), if read_from_slaves { 2 } else { 0 });
        assert_eq!(suggested(4999), 0, "this is in the master's memory");
    }
}

#[test]
fn a_reader_that_waits_while_its_slave_catches_up_takes_no_hole_for_damage() {
    let config = ShardConfig {
        replication: Replication { epoch_id: 5001, replica_id: 900, ..Replication::default() },
        retention_ms: 0,
        hole_bytes_min: 16 << 10,
        snapshot_bytes: 256 << 10,
        snapshot_pause_ms: 0,
        ..crate::desk::config()
    };
    let mut master = Desk::open(config, Files::default());
    let kept = master.create_topic("kept", 1);
    let short = master.create_topic_for("short", 1, 2_000);
    fill(&mut master, short, 0, 1);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 600);
    // The slave has none of these yet.
    let offsets = (100..2000).step_by(100);
    for offset in offsets.clone() {
        slave.fetch(&mut master, FetchQueue::new(short, 0, offset, 0, 0, 0), 0, 600_000);
    }
    assert!(slave.answers.is_empty());

    master.handle(Input::ConnectionClosed { connection: LINK });
    slave.handle(&mut master, Input::Unlinked);
    // Enough messages that the last hole is punched after the last snapshot.
    for n in 0..52 {
        // The first messages that expire share a unit with others, which keep it.
        master.produce(kept, 0, &run(kept, 0, n * 20, 20, 900), 20, Flush::Sync);
        fill(&mut master, short, 20 + n * 40, 2);
        master.advance(200);
    }
    slave.link(&mut master);
    slave.pass(&mut master, 1000);
    assert_eq!(slave.answers.len(), offsets.count());
    for answer in &slave.answers {
        let queues = read_table::<FetchAnswer<'_>>(&answer.table).unwrap().queues().unwrap();
        assert!(queues.iter().all(|queue| queue.status() != Status::Corrupt.code()), "{queues:?}");
    }
}
