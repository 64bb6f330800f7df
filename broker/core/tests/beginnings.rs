//! Where groups begin that start at the last message: this is decided once for each topic, on all
//! shards, durably.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::desk::{Answer, Desk, Files, START};
use ringmq_core::{Input, Now, ShardConfig};
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, CreateGroup, CreateGroupArgs, DeleteTopic, DeleteTopicArgs,
    GroupAnswer, Topic, TopicAnswer, TopicArgs,
};
use ringmq_schema::consume::{
    BeginGroup, BeginGroupAnswer, BeginGroupArgs, BeginTopic, BeginTopicArgs, CommitEntry,
    CommitOffsets, CommitOffsetsArgs, GroupHeartbeat, GroupHeartbeatArgs, GroupLeave,
    GroupLeaveArgs, MemberId, QueryOffsets, QueryOffsetsAnswer, QueryOffsetsArgs, QueueRef,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, WIPOffset};
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{shard_of_group, shard_of_queue};
use ringmq_schema::pop::{Pop, PopAnswer, PopArgs};
use ringmq_schema::produce::Flush;

const SHARDS: u16 = 2;

/// All shards of a broker. They pass on each other's messages.
pub(crate) struct Broker {
    pub(crate) desks: Vec<Desk>,
    /// Messages between shards that are delivered. Later ones are lost.
    pub(crate) delivered_max: usize,
}

fn config(shard: u16) -> ShardConfig {
    let (segment_bytes, unit_bytes) = (256 << 10, 64 << 10);
    let tail_cache_bytes = 64 << 10;
    // Snapshots are written often.
    let (snapshot_bytes, snapshot_pause_ms) = (64 << 10, 0);
    ShardConfig {
        segment_bytes,
        unit_bytes,
        tail_cache_bytes,
        snapshot_bytes,
        snapshot_pause_ms,
        ..ShardConfig::new(shard, SHARDS, 77)
    }
}

impl Broker {
    fn open(files: &[Files], now: Now) -> Broker {
        let open = |shard: u16| {
            Desk::one_of_several(config(shard), files[usize::from(shard)].clone(), now)
        };
        let mut broker =
            Broker { desks: (0..SHARDS).map(open).collect(), delivered_max: usize::MAX };
        broker.talk();
        assert!(broker.desks.iter().all(|desk| desk.shard.is_ready()));
        broker
    }

    pub(crate) fn new() -> Broker {
        Broker::open(&[Files::default(), Files::default()], START)
    }

    /// Starts again from what is on the disks.
    pub(crate) fn restart(&self) -> Broker {
        let files: Vec<Files> = self.desks.iter().map(|desk| desk.files.deep_copy()).collect();
        let Now { mono_us, wall_ms } = self.desks[0].now;
        Broker::open(&files, Now { mono_us: mono_us + 1_000_000, wall_ms: wall_ms + 1000 })
    }

    /// Passes on messages until no shard has any.
    fn talk(&mut self) {
        for _ in 0..1000 {
            let mut is_quiet = true;
            for from in 0..self.desks.len() {
                for (to, message) in std::mem::take(&mut self.desks[from].peers) {
                    if self.delivered_max == 0 {
                        continue;
                    }
                    self.delivered_max -= 1;
                    is_quiet = false;
                    let to = &mut self.desks[usize::from(to)];
                    to.handle(Input::Peer { from: from as u16, message });
                }
                let desk = &mut self.desks[from];
                if desk.shard.next_wake().is_some_and(|due| due <= desk.now.mono_us) {
                    is_quiet = false;
                    desk.handle(Input::Tick);
                }
            }
            if is_quiet {
                return;
            }
        }
        panic!("the shards never stop sending messages");
    }

    pub(crate) fn advance(&mut self, ms: u64) {
        self.desks.iter_mut().for_each(|desk| desk.advance(ms));
        self.talk();
    }

    fn try_call<T>(
        &mut self,
        shard: u16,
        opcode: Opcode,
        run: &[u8],
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Option<Answer> {
        let desk = &mut self.desks[usize::from(shard)];
        let sent = desk.send(opcode, run, build);
        desk.handle(Input::TurnEnd);
        self.talk();
        self.desks[usize::from(shard)].take(sent)
    }

    fn call<T>(
        &mut self,
        shard: u16,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) -> Answer {
        let answer = self.try_call(shard, opcode, &[], build).expect("answered");
        assert_eq!(answer.status, Status::Ok);
        answer
    }

    /// Creates a topic, or gives it more queues. Returns its id.
    pub(crate) fn topic(&mut self, name: &str, queues: u32, opcode: Opcode) -> u32 {
        let answer = self.call(0, opcode, |fbb| {
            let name = Some(fbb.create_string(name));
            let (read_queues, write_queues, permission) = (queues, queues, 6);
            let args =
                TopicArgs { name, read_queues, write_queues, permission, ..TopicArgs::default() };
            // Both requests consist of the topic alone.
            let topic = Some(Topic::create(fbb, &args));
            AlterTopic::create(fbb, &AlterTopicArgs { topic })
        });
        read_table::<TopicAnswer<'_>>(&answer.table).unwrap().topic().unwrap().id()
    }

    fn group(&mut self, name: &str) -> u32 {
        let answer = self.call(0, Opcode::CreateGroup, |fbb| {
            let name = Some(fbb.create_string(name));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
        });
        read_table::<GroupAnswer<'_>>(&answer.table).unwrap().group().unwrap().id()
    }

    pub(crate) fn send(&mut self, topic: u32, queue: u32, count: u64) {
        let run = crate::desk::run(topic, queue, 0, count, 100);
        let desk = &mut self.desks[usize::from(shard_of_queue(topic, queue, SHARDS))];
        let sent = desk.produce(topic, queue, &run, count as u32, Flush::Sync);
        desk.handle(Input::TurnEnd);
        assert_eq!(desk.take(sent).unwrap().status, Status::Ok);
    }

    fn try_begin(
        &mut self,
        group: &str,
        topic: &str,
        since_ms: u64,
        only_ask: bool,
    ) -> Option<i64> {
        let shard = shard_of_group(group, SHARDS);
        let answer = self.try_call(shard, Opcode::BeginGroup, &[], |fbb| {
            let topic = Some(fbb.create_string(topic));
            let topic = BeginTopic::create(fbb, &BeginTopicArgs { topic, since_ms });
            let (group, topics) =
                (Some(fbb.create_string(group)), Some(fbb.create_vector(&[topic])));
            BeginGroup::create(fbb, &BeginGroupArgs { group, topics, only_ask })
        })?;
        assert_eq!(answer.status, Status::Ok);
        let table = read_table::<BeginGroupAnswer<'_>>(&answer.table).unwrap();
        Some(table.since_ms().unwrap().get(0))
    }

    fn begin(&mut self, group: &str, topic: &str) -> i64 {
        self.try_begin(group, topic, 0, false).expect("answered")
    }

    /// Where queues ended when the group began; -1: not known.
    fn ends(&mut self, group: u32, topic: u32, queues: u32) -> Vec<i64> {
        let end = |queue: u32| {
            let shard = shard_of_queue(topic, queue, SHARDS);
            let answer = self.call(shard, Opcode::QueryOffsets, |fbb| {
                let queues = Some(fbb.create_vector(&[QueueRef::new(topic, queue)]));
                QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to: None })
            });
            let table = read_table::<QueryOffsetsAnswer<'_>>(&answer.table).unwrap();
            assert_eq!(table.queues().unwrap().get(0).committed(), -1);
            table.starts().unwrap().get(0)
        };
        (0..queues).map(end).collect()
    }
}

#[test]
fn a_group_begins_once_and_queues_that_come_later_have_no_end() {
    let mut broker = Broker::new();
    let topic = broker.topic("orders", 2, Opcode::CreateTopic);
    let group = broker.group("billing");
    (0..2).for_each(|queue| broker.send(topic, queue, 10 + u64::from(queue)));
    assert_eq!(broker.try_begin("billing", "orders", 0, true), Some(-1));
    assert_eq!(broker.ends(group, topic, 2), [-1, -1]);
    assert_eq!(broker.begin("billing", "orders"), 0);
    assert_eq!(broker.ends(group, topic, 2), [10, 11]);
    // Before its first commit the group keeps this beginning, through restarts, new queues and
    // snapshots.
    for _ in 0..3 {
        (0..2).for_each(|queue| broker.send(topic, queue, 500));
        broker.advance(1000);
        broker = broker.restart();
        assert!(broker.begin("billing", "orders") >= 1000);
        assert_eq!(broker.ends(group, topic, 2), [10, 11]);
    }
    assert_eq!(broker.topic("orders", 4, Opcode::AlterTopic), topic);
    (0..4).for_each(|queue| broker.send(topic, queue, 5));
    assert!(broker.begin("billing", "orders") > 0);
    assert_eq!(broker.ends(group, topic, 4), [10, 11, -1, -1]);
    // A topic that is created again is not new to the group.
    broker.call(0, Opcode::DeleteTopic, |fbb| {
        let name = Some(fbb.create_string("orders"));
        DeleteTopic::create(fbb, &DeleteTopicArgs { name, no_trash: false, change: 0 })
    });
    broker = broker.restart();
    let again = broker.topic("orders", 2, Opcode::CreateTopic);
    (0..2).for_each(|queue| broker.send(again, queue, 5));
    assert!(broker.begin("billing", "orders") > 0);
    assert_eq!(broker.ends(group, again, 2), [-1, -1]);
    // For another group it is new.
    let audit = broker.group("audit");
    assert_eq!(broker.begin("audit", "orders"), 0);
    assert_eq!(broker.ends(audit, again, 2), [5, 5]);
}

#[test]
fn a_group_that_committed_somewhere_in_a_topic_has_begun_there() {
    let mut broker = Broker::new();
    let topic = broker.topic("orders", 1, Opcode::CreateTopic);
    let group = broker.group("billing");
    broker.send(topic, 0, 10);
    let shard = shard_of_queue(topic, 0, SHARDS);
    broker.call(shard, Opcode::CommitOffsets, |fbb| {
        let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 10, 0, 0, 0)]));
        CommitOffsets::create(
            fbb,
            &CommitOffsetsArgs { group, member: None, entries, ..Default::default() },
        )
    });
    broker.topic("orders", 4, Opcode::AlterTopic);
    (1..4).for_each(|queue| broker.send(topic, queue, 5));
    // This also holds if the beginning is only asked for, because the answer is passed on to other
    // brokers.
    let since_ms = broker.try_begin("billing", "orders", 0, true);
    assert_eq!(since_ms, Some(START.wall_ms));
    broker.begin("billing", "orders");
    let shard = shard_of_queue(topic, 1, SHARDS);
    let answer = broker.call(shard, Opcode::QueryOffsets, |fbb| {
        let queues = Some(fbb.create_vector(&[QueueRef::new(topic, 1)]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to: None })
    });
    let table = read_table::<QueryOffsetsAnswer<'_>>(&answer.table).unwrap();
    assert_eq!(table.starts().unwrap().get(0), -1);
}

#[test]
fn a_group_that_began_elsewhere_starts_at_what_was_stored_since_then() {
    let mut broker = Broker::new();
    let topic = broker.topic("orders", 2, Opcode::CreateTopic);
    let group = broker.group("billing");
    for _ in 0..20 {
        // Most messages are in sealed segments.
        (0..2).for_each(|queue| broker.send(topic, queue, 300));
        broker.advance(1000);
    }
    assert!(broker.try_begin("billing", "orders", 14_500, false).unwrap() >= 14_500);
    assert_eq!(broker.ends(group, topic, 2), [6 * 300, 6 * 300]);
}

#[test]
fn whatever_step_fails_the_next_try_moves_nothing() {
    for delivered in 0..20 {
        let mut broker = Broker::new();
        let topic = broker.topic("orders", 2, Opcode::CreateTopic);
        let group = broker.group("billing");
        (0..2).for_each(|queue| broker.send(topic, queue, 10));
        broker.delivered_max = delivered;
        let has_begun = broker.try_begin("billing", "orders", 0, false).is_some();
        let mut broker = broker.restart();
        let before = broker.ends(group, topic, 2);
        (0..2).for_each(|queue| broker.send(topic, queue, 7));
        broker.begin("billing", "orders");
        let after = broker.ends(group, topic, 2);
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
    let mut broker = Broker::new();
    let topic = broker.topic("orders", 2, Opcode::CreateTopic);
    let group = broker.group("billing");
    (0..2).for_each(|queue| broker.send(topic, queue, 10));
    broker.begin("billing", "orders");
    (0..2).for_each(|queue| broker.send(topic, queue, 3));
    broker.topic("orders", 4, Opcode::AlterTopic);
    (2..4).for_each(|queue| broker.send(topic, queue, 3));
    let popped = (0..SHARDS).map(|shard| {
        let answer = broker.call(shard, Opcode::Pop, |fbb| {
            Pop::create(fbb, &PopArgs { group, topic, start: -3, ..PopArgs::default() })
        });
        let table = read_table::<PopAnswer<'_>>(&answer.table).unwrap();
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
fn a_member_that_leaves_before_its_group_is_made_has_its_heartbeat_answered() {
    let mut broker = Broker::new();
    let mut names = ["a", "b", "c", "d", "e", "f"].into_iter();
    let name = names
        .find(|name| shard_of_group(name, SHARDS) == 1)
        .expect("one of the names belongs to shard 1");
    let desk = &mut broker.desks[1];
    let member = MemberId::new(7, 7);
    // The home shard does not know the group yet.
    let joins = desk.send(Opcode::GroupHeartbeat, &[], |fbb| {
        let group = Some(fbb.create_string(name));
        let args = GroupHeartbeatArgs { group, member: Some(&member), ..Default::default() };
        GroupHeartbeat::create(fbb, &args)
    });
    assert!(desk.take(joins).is_none());
    let leaves = desk.send(Opcode::GroupLeave, &[], |fbb| {
        let group = Some(fbb.create_string(name));
        GroupLeave::create(
            fbb,
            &GroupLeaveArgs { group, member: Some(&member), ..Default::default() },
        )
    });
    assert_eq!(desk.take(leaves).expect("answered at once").status, Status::Ok);
    assert_eq!(desk.take(joins).expect("the heartbeat is answered").status, Status::UnknownMember);
}

#[test]
fn a_group_that_some_shard_lacks_is_not_given_to_a_second_client() {
    let mut broker = Broker::new();
    broker.delivered_max = 0;
    let mut create = || {
        broker.try_call(0, Opcode::CreateGroup, &[], |fbb| {
            let name = Some(fbb.create_string("billing"));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings: None })
        })
    };
    assert!(create().is_none(), "the other shard has not confirmed the group");
    assert_eq!(create().unwrap().status, Status::NotReady);
}
