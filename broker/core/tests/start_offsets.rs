//! Start offsets of groups that consume from the last message. They are decided once per topic, on
//! all shards, and are durable.

use crate::harness::{MemoryFiles, START, TestResponse, TestShard, build_batch, topic_args};
use ringmq_core::{Input, Now, ShardConfig};
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, CreateGroup, CreateGroupArgs, DeleteTopic, DeleteTopicArgs, Topic,
    TopicArgs,
};
use ringmq_schema::consume::{
    BeginGroup, BeginGroupAnswer, BeginGroupArgs, BeginTopic, BeginTopicArgs, CommitEntry,
    CommitOffsets, CommitOffsetsArgs, GroupHeartbeat, GroupHeartbeatArgs, GroupLeave,
    GroupLeaveArgs, MemberId, QueryOffsets, QueryOffsetsAnswer, QueryOffsetsArgs, QueueRef,
};
use ringmq_schema::error::Status;
use ringmq_schema::field_ids;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{shard_of_group, shard_of_queue};
use ringmq_schema::pop::{Pop, PopAnswer, PopArgs};

const SHARDS: u16 = 2;

/// All shards of a broker, with delivery of the messages between them.
pub(crate) struct MultiShardBroker {
    pub(crate) shards: Vec<TestShard>,
    /// How many more messages between shards are delivered. Later ones are lost.
    pub(crate) peer_deliveries_left: usize,
}

pub(crate) fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 256 << 10,
        unit_bytes: 64 << 10,
        tail_cache_bytes: 64 << 10,
        // Snapshots are written often.
        snapshot_bytes: 64 << 10,
        snapshot_interval_ms: 0,
        ..ShardConfig::new(0, SHARDS, 77)
    }
}

impl MultiShardBroker {
    /// Opens a shard for each of `files`, with these settings.
    pub(crate) fn open(config: &ShardConfig, files: &[MemoryFiles], now: Now) -> MultiShardBroker {
        let open = |(shard, its_files): (u16, &MemoryFiles)| {
            let config = ShardConfig { shard, shards: files.len() as u16, ..config.clone() };
            TestShard::open_in_multi_shard_broker(config, its_files.clone(), now)
        };
        let mut broker = MultiShardBroker {
            shards: (0..).zip(files).map(open).collect(),
            peer_deliveries_left: usize::MAX,
        };
        broker.deliver_messages();
        assert!(broker.shards.iter().all(|test_shard| test_shard.core.is_ready()));
        broker
    }

    pub(crate) fn new() -> MultiShardBroker {
        MultiShardBroker::open(&config(), &[MemoryFiles::default(), MemoryFiles::default()], START)
    }

    /// A broker with the topic `orders` and the group `billing`, and their ids.
    fn with_topic_and_group(queues: u32) -> (MultiShardBroker, u32, u32) {
        let mut broker = MultiShardBroker::new();
        let topic = broker.upsert_topic("orders", queues, Opcode::CreateTopic);
        let group = broker.create_group("billing");
        (broker, topic, group)
    }

    /// Starts again from what is on the disks.
    pub(crate) fn restart(&self) -> MultiShardBroker {
        self.restart_with(self.shards[0].core.config())
    }

    pub(crate) fn restart_with(&self, config: &ShardConfig) -> MultiShardBroker {
        let files: Vec<MemoryFiles> =
            self.shards.iter().map(|test_shard| test_shard.files.deep_copy()).collect();
        let Now { mono_us, wall_ms } = self.shards[0].now;
        MultiShardBroker::open(
            config,
            &files,
            Now { mono_us: mono_us + 1_000_000, wall_ms: wall_ms + 1000 },
        )
    }

    /// Delivers messages between shards until none is left.
    fn deliver_messages(&mut self) {
        for _ in 0..1000 {
            let mut is_quiet = true;
            for from in 0..self.shards.len() {
                for (to, message) in std::mem::take(&mut self.shards[from].peer_messages) {
                    if self.peer_deliveries_left == 0 {
                        continue;
                    }
                    self.peer_deliveries_left -= 1;
                    is_quiet = false;
                    let to = &mut self.shards[usize::from(to)];
                    to.handle(Input::Peer { from: from as u16, message });
                }
                let test_shard = &mut self.shards[from];
                if test_shard.core.next_wake().is_some_and(|due| due <= test_shard.now.mono_us) {
                    is_quiet = false;
                    test_shard.handle(Input::Tick);
                }
            }
            if is_quiet {
                return;
            }
        }
        panic!("the shards never stop sending messages");
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        self.shards.iter_mut().for_each(|test_shard| test_shard.advance(ms));
        self.deliver_messages();
    }

    fn try_call<T>(
        &mut self,
        shard: u16,
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Option<TestResponse> {
        let test_shard = &mut self.shards[usize::from(shard)];
        let sent = test_shard.send(opcode, run, build);
        test_shard.handle(Input::TurnEnd);
        self.deliver_messages();
        self.shards[usize::from(shard)].take_response(sent)
    }

    pub(crate) fn call<T>(
        &mut self,
        shard: u16,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> TestResponse {
        let response = self.try_call(shard, opcode, &[], build).expect("answered");
        assert_eq!(response.status, Status::Ok);
        response
    }

    /// Creates a topic, or gives it more queues. Returns its id.
    pub(crate) fn upsert_topic(&mut self, name: &str, queues: u32, opcode: Opcode) -> u32 {
        let response = self.call(0, opcode, |fbb| {
            let name = Some(fbb.create_string(name));
            let named = Some(1 << field_ids::topic::RESIZE);
            let args = TopicArgs { name, named, ..topic_args(queues) };
            // Both requests consist of the topic alone.
            let topic = Some(Topic::create(fbb, &args));
            AlterTopic::create(fbb, &AlterTopicArgs { topic })
        });
        response.topic().id()
    }

    pub(crate) fn create_group(&mut self, name: &str) -> u32 {
        let response = self.call(0, Opcode::CreateGroup, |fbb| {
            let name = Some(fbb.create_string(name));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
        });
        response.group_id()
    }

    pub(crate) fn send(&mut self, topic: u32, queue: u32, count: u64) {
        let run = build_batch(topic, queue, 0, count, 100);
        let test_shard = &mut self.shards[usize::from(shard_of_queue(topic, queue, SHARDS))];
        test_shard.store(topic, queue, &run, count as u32);
    }

    fn try_begin_group(
        &mut self,
        group: &str,
        topic: &str,
        since_ms: u64,
        query_only: bool,
    ) -> Option<i64> {
        let shard = shard_of_group(group, SHARDS);
        let response = self.try_call(shard, Opcode::BeginGroup, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            let topic = BeginTopic::create(fbb, &BeginTopicArgs { topic, since_ms });
            let group = Some(fbb.create_string(group));
            let topics = Some(fbb.create_vector(&[topic]));
            BeginGroup::create(fbb, &BeginGroupArgs { group, topics, only_ask: query_only })
        })?;
        let table = response.read_ok::<BeginGroupAnswer>();
        Some(table.since_ms().unwrap().get(0))
    }

    fn begin_group(&mut self, group: &str, topic: &str) -> i64 {
        self.try_begin_group(group, topic, 0, false).expect("answered")
    }

    /// The group's start offset in each queue: where the queue ended when the group began. -1 if it
    /// has none.
    fn start_offsets(&mut self, group: u32, topic: u32, queues: u32) -> Vec<i64> {
        let end = |queue: u32| {
            let shard = shard_of_queue(topic, queue, SHARDS);
            let response = self.call(shard, Opcode::QueryOffsets, |fbb| {
                let queues = Some(fbb.create_vector(&[QueueRef::new(topic, queue)]));
                QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to: None })
            });
            let table = response.read::<QueryOffsetsAnswer>();
            assert_eq!(table.queues().unwrap().get(0).committed(), -1);
            table.starts().unwrap().get(0)
        };
        (0..queues).map(end).collect()
    }
}

#[test]
fn start_offsets_are_set_once_and_later_queues_have_none() {
    let (mut broker, topic, group) = MultiShardBroker::with_topic_and_group(2);
    (0..2).for_each(|queue| broker.send(topic, queue, 10 + u64::from(queue)));
    assert_eq!(broker.try_begin_group("billing", "orders", 0, true), Some(-1));
    assert_eq!(broker.start_offsets(group, topic, 2), [-1, -1]);
    assert_eq!(broker.begin_group("billing", "orders"), 0);
    assert_eq!(broker.start_offsets(group, topic, 2), [10, 11]);
    // Before its first commit the group keeps these start offsets, through restarts, new queues and
    // snapshots.
    for _ in 0..3 {
        (0..2).for_each(|queue| broker.send(topic, queue, 500));
        broker.advance(1000);
        broker = broker.restart();
        assert!(broker.begin_group("billing", "orders") >= 1000);
        assert_eq!(broker.start_offsets(group, topic, 2), [10, 11]);
    }
    assert_eq!(broker.upsert_topic("orders", 4, Opcode::AlterTopic), topic);
    (0..4).for_each(|queue| broker.send(topic, queue, 5));
    assert!(broker.begin_group("billing", "orders") > 0);
    assert_eq!(broker.start_offsets(group, topic, 4), [10, 11, -1, -1]);
    // A topic that is created again is not new to the group.
    broker.call(0, Opcode::DeleteTopic, |fbb| {
        let name = Some(fbb.create_string("orders"));
        DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change: 0 })
    });
    broker = broker.restart();
    let again = broker.upsert_topic("orders", 2, Opcode::CreateTopic);
    (0..2).for_each(|queue| broker.send(again, queue, 5));
    assert!(broker.begin_group("billing", "orders") > 0);
    assert_eq!(broker.start_offsets(group, again, 2), [-1, -1]);
    // For another group the topic is new.
    let audit = broker.create_group("audit");
    assert_eq!(broker.begin_group("audit", "orders"), 0);
    assert_eq!(broker.start_offsets(audit, again, 2), [5, 5]);
}

#[test]
fn a_group_that_committed_somewhere_in_a_topic_has_begun_there() {
    let (mut broker, topic, group) = MultiShardBroker::with_topic_and_group(1);
    broker.send(topic, 0, 10);
    let shard = shard_of_queue(topic, 0, SHARDS);
    broker.call(shard, Opcode::CommitOffsets, |fbb| {
        let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 10, 0, 0, 0)]));
        CommitOffsets::create(
            fbb,
            &CommitOffsetsArgs { group, member: None, entries, ..Default::default() },
        )
    });
    broker.upsert_topic("orders", 4, Opcode::AlterTopic);
    (1..4).for_each(|queue| broker.send(topic, queue, 5));
    // This also holds if the start is only queried, because the response is passed on to other
    // brokers.
    let since_ms = broker.try_begin_group("billing", "orders", 0, true);
    assert_eq!(since_ms, Some(START.wall_ms));
    broker.begin_group("billing", "orders");
    let shard = shard_of_queue(topic, 1, SHARDS);
    let response = broker.call(shard, Opcode::QueryOffsets, |fbb| {
        let queues = Some(fbb.create_vector(&[QueueRef::new(topic, 1)]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to: None })
    });
    let table = response.read::<QueryOffsetsAnswer>();
    assert_eq!(table.starts().unwrap().get(0), -1);
}

#[test]
fn a_group_that_began_elsewhere_starts_at_what_was_stored_since_then() {
    let (mut broker, topic, group) = MultiShardBroker::with_topic_and_group(2);
    for _ in 0..20 {
        // Most messages are in sealed segments.
        (0..2).for_each(|queue| broker.send(topic, queue, 300));
        broker.advance(1000);
    }
    assert!(broker.try_begin_group("billing", "orders", 14_500, false).unwrap() >= 14_500);
    assert_eq!(broker.start_offsets(group, topic, 2), [6 * 300, 6 * 300]);
}

#[test]
fn a_retry_after_any_failed_step_keeps_the_start_offsets() {
    for delivered in 0..20 {
        let (mut broker, topic, group) = MultiShardBroker::with_topic_and_group(2);
        (0..2).for_each(|queue| broker.send(topic, queue, 10));
        broker.peer_deliveries_left = delivered;
        let has_begun = broker.try_begin_group("billing", "orders", 0, false).is_some();
        let mut broker = broker.restart();
        let before = broker.start_offsets(group, topic, 2);
        (0..2).for_each(|queue| broker.send(topic, queue, 7));
        broker.begin_group("billing", "orders");
        let after = broker.start_offsets(group, topic, 2);
        for (before, after) in before.into_iter().zip(after) {
            assert!(before == -1 && !has_begun && after == 17 || (before, after) == (10, 10));
        }
        if has_begun {
            return;
        }
    }
    panic!("it never begins");
}

#[test]
fn pops_start_where_the_group_began() {
    let (mut broker, topic, group) = MultiShardBroker::with_topic_and_group(2);
    (0..2).for_each(|queue| broker.send(topic, queue, 10));
    broker.begin_group("billing", "orders");
    (0..2).for_each(|queue| broker.send(topic, queue, 3));
    broker.upsert_topic("orders", 4, Opcode::AlterTopic);
    (2..4).for_each(|queue| broker.send(topic, queue, 3));
    let popped = (0..SHARDS).map(|shard| {
        let response = broker.call(shard, Opcode::Pop, |fbb| {
            Pop::create(fbb, &PopArgs { group, topic, start: -3, ..PopArgs::default() })
        });
        let table = response.read::<PopAnswer>();
        table.records().unwrap().iter().map(|record| (record.queue(), record.offset())).collect()
    });
    let mut popped: Vec<(u32, u64)> = popped.collect::<Vec<Vec<_>>>().concat();
    popped.sort_unstable();
    let mut expected = Vec::new();
    for (queue, start) in [10, 10, 0, 0].into_iter().enumerate() {
        expected.extend((start..start + 3).map(|offset| (queue as u32, offset)));
    }
    assert_eq!(popped, expected);
}

#[test]
fn leaving_before_the_group_is_created_completes_the_pending_heartbeat() {
    let mut broker = MultiShardBroker::new();
    let mut names = ["a", "b", "c", "d", "e", "f"].into_iter();
    let name = names
        .find(|name| shard_of_group(name, SHARDS) == 1)
        .expect("one of the names belongs to shard 1");
    let test_shard = &mut broker.shards[1];
    let member = MemberId::new(7, 7);
    // The home shard does not know the group yet.
    let joins = test_shard.send(Opcode::GroupHeartbeat, &[], |fbb| {
        let group = Some(fbb.create_string(name));
        let args = GroupHeartbeatArgs { group, member: Some(&member), ..Default::default() };
        GroupHeartbeat::create(fbb, &args)
    });
    assert!(test_shard.take_response(joins).is_none());
    let leaves = test_shard.send(Opcode::GroupLeave, &[], |fbb| {
        let group = Some(fbb.create_string(name));
        GroupLeave::create(
            fbb,
            &GroupLeaveArgs { group, member: Some(&member), ..Default::default() },
        )
    });
    assert_eq!(test_shard.take_response(leaves).expect("answered at once").status, Status::Ok);
    assert_eq!(
        test_shard.take_response(joins).expect("the heartbeat is answered").status,
        Status::UnknownMember
    );
}

#[test]
fn a_group_missing_on_a_shard_is_not_returned_to_a_second_client() {
    let mut broker = MultiShardBroker::new();
    broker.peer_deliveries_left = 0;
    let mut create = || {
        broker.try_call(0, Opcode::CreateGroup, &[], |fbb| {
            let name = Some(fbb.create_string("billing"));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None, declares: false })
        })
    };
    assert!(create().is_none(), "the other shard has not confirmed the group");
    assert_eq!(create().unwrap().status, Status::NotReady);
}
