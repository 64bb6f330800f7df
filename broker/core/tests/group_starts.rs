//! The start of a group in a topic reaches brokers that the group has never read.

use crate::definitions::{query_definitions, sync_definitions};
use crate::harness::{TestShard, config};
use crate::pop::{PopSpec, committed_offset, produce};
use ringmq_core::ShardConfig;
use ringmq_schema::admin::*;
use ringmq_schema::consume::{BeginGroup, BeginGroupArgs, BeginTopic, BeginTopicArgs};
use ringmq_schema::error::Status;
use ringmq_schema::limits::SINCE_FIRST_MESSAGE;
use ringmq_schema::opcode::Opcode;

/// The `start` of a pop that means the group's start offset.
const FROM_GROUP_START: i64 = -3;

/// A broker, and the id of its topic `t`.
fn open_shard_with_topic(log_id: u64) -> (TestShard, u32) {
    TestShard::with_topic(ShardConfig { log_id, ..config() }, "t", 1)
}

/// How many messages a consumer of `g` that starts at the last message gets.
fn count_popped_from_group_start(shard: &mut TestShard, topic: u32) -> usize {
    PopSpec { start: FROM_GROUP_START, ..PopSpec::new(create_group_with_start(shard, "g"), topic) }
        .pop(shard)
        .len()
}

/// Begins a group in `t`, and returns its id.
fn create_group_with_start(shard: &mut TestShard, name: &str) -> u32 {
    begin_group(shard, name, 0)
}

fn begin_group(shard: &mut TestShard, name: &str, since_ms: u64) -> u32 {
    let id = shard.create_group(name);
    shard.call_ok(Opcode::BeginGroup, |fbb| {
        let topic = Some(fbb.create_string("t"));
        let topic = BeginTopic::create(fbb, &BeginTopicArgs { topic, since_ms });
        let topics = Some(fbb.create_vector(&[topic]));
        let group = Some(fbb.create_string(name));
        BeginGroup::create(fbb, &BeginGroupArgs { group, topics, only_ask: false })
    });
    id
}

/// The times of all starts that a broker offers to others.
fn group_start_times(shard: &mut TestShard) -> Vec<Option<i64>> {
    let page = query_definitions(shard, 0);
    let all = page.read::<Definitions>().definitions().unwrap();
    all.iter().filter_map(|it| Some(it.group_start()?.at_ms())).collect()
}

fn delete_offsets(shard: &mut TestShard) -> Status {
    let response = shard.call(Opcode::DeleteOffsets, &[], |fbb| {
        let group = Some(fbb.create_string("g"));
        let topic = Some(fbb.create_string("t"));
        DeleteOffsets::create(fbb, &DeleteOffsetsArgs { group, topic })
    });
    response.status
}

#[test]
fn another_broker_begins_a_group_as_of_its_start_even_by_a_clock_that_is_ahead() {
    for ahead_ms in [0, 3_600_000] {
        let (mut a, on_a) = open_shard_with_topic(1);
        let (mut b, on_b) = open_shard_with_topic(2);
        produce(&mut b, on_b, 0, 3);
        a.advance(5000 + ahead_ms);
        b.advance(5000);
        count_popped_from_group_start(&mut a, on_a);
        sync_definitions(&mut a, &mut b);
        produce(&mut b, on_b, 3, 4);
        b.advance(60_000);
        assert_eq!(count_popped_from_group_start(&mut b.reopen(), on_b), 4);
    }
}

#[test]
fn snapshots_keep_a_start_that_only_a_peer_knew() {
    let (mut a, on_a) = open_shard_with_topic(1);
    let often = ShardConfig { snapshot_bytes: 64 << 10, snapshot_interval_ms: 0, ..config() };
    let (mut b, other) = TestShard::with_topic(often, "other", 1);
    count_popped_from_group_start(&mut a, on_a);
    sync_definitions(&mut a, &mut b);
    let has_snapshots = (0..200).any(|_| {
        produce(&mut b, other, 0, 200);
        b.advance(100);
        b.core.metrics().snapshots > 2
    });
    assert!(has_snapshots);
    assert!(matches!(group_start_times(&mut b.reopen())[..], [Some(_)]));
}

#[test]
fn groups_get_their_starts_also_if_more_begin_than_can_wait_for_the_disk() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
    let groups = Vec::from_iter((0..150).map(|n| shard.create_group(&format!("g{n}"))));
    shard.hold_writes = true;
    groups.into_iter().for_each(|group| _ = PopSpec::new(group, topic).send(&mut shard));
    shard.resume_writes();
    create_group_with_start(&mut shard, "idle");
    shard.advance_in_steps(6, 1000);
    assert_eq!(group_start_times(&mut shard).into_iter().flatten().count(), 151);
    shard.delete_topic("t");
    shard.create_topic("t", 1);
    shard.advance_in_steps(4, 1000);
    assert_eq!(group_start_times(&mut shard), []);
}

#[test]
fn a_peer_deletes_no_offsets_and_revives_no_deleted_start() {
    let (mut a, on_a) = open_shard_with_topic(1);
    let (mut b, on_b) = open_shard_with_topic(2);
    count_popped_from_group_start(&mut a, on_a);
    sync_definitions(&mut a, &mut b);
    count_popped_from_group_start(&mut b, on_b);
    assert_eq!(delete_offsets(&mut a), Status::Ok);
    let lines: Vec<_> = a.discards.iter().map(|it| format!("{}: {}", it.action, it.data)).collect();
    assert_eq!(lines, ["discarded: group g, committed t/0 at 0"]);
    sync_definitions(&mut b, &mut a);
    let mut a = a.reopen();
    assert_eq!(group_start_times(&mut a), [None]);
    sync_definitions(&mut a, &mut b);
    for (shard, topic, expected) in [(&mut a, on_a, -1), (&mut b, on_b, 0)] {
        let id = shard.create_group("g");
        assert_eq!(committed_offset(shard, id, topic), expected);
    }
    b.advance_in_steps(3, 1000);
    sync_definitions(&mut b, &mut a);
    assert!(group_start_times(&mut a)[0].is_some(), "the group still consumes the topic on b");

    a.advance(10_000);
    a.delete_group("g");
    a.create_group("g");
    sync_definitions(&mut b, &mut a);
    assert_eq!(group_start_times(&mut a), [], "that start belongs to the deleted group");
}

#[test]
fn a_recorded_start_wins_over_the_first_message() {
    let (mut a, on_a) = open_shard_with_topic(1);
    let (mut b, on_b) = open_shard_with_topic(2);
    produce(&mut b, on_b, 0, 3);
    [&mut a, &mut b].into_iter().for_each(|shard| shard.advance(5000));
    count_popped_from_group_start(&mut a, on_a);
    sync_definitions(&mut a, &mut b);
    produce(&mut b, on_b, 3, 4);
    b.advance(60_000);
    for (group, expected) in [("g", 4), ("new", 7)] {
        let id = begin_group(&mut b, group, SINCE_FIRST_MESSAGE);
        let popped = PopSpec { start: FROM_GROUP_START, ..PopSpec::new(id, on_b) }.pop(&mut b);
        assert_eq!(popped.len(), expected, "{group}");
    }
}

#[test]
fn a_declared_group_starts_at_its_declaration_on_every_broker_until_its_offsets_are_deleted() {
    // The stamp of a client whose clock is ahead must not postpone the start.
    for (declares, ahead_ms, expected) in [(true, 0, 4), (true, 30_000, 4), (false, 0, 0)] {
        let (mut a, _) = open_shard_with_topic(1);
        let (mut b, on_b) = open_shard_with_topic(2);
        produce(&mut b, on_b, 0, 3);
        [&mut a, &mut b].into_iter().for_each(|shard| shard.advance(5000));
        let change = (a.now.wall_ms as u64 + ahead_ms) << 16;
        a.call_ok(Opcode::CreateGroup, |fbb| {
            let name = Some(fbb.create_string("g"));
            let args = GroupSettingsArgs { change, ..Default::default() };
            let settings = Some(GroupSettings::create(fbb, &args));
            CreateGroup::create(fbb, &CreateGroupArgs { name, settings, declares })
        });
        sync_definitions(&mut a, &mut b);
        produce(&mut b, on_b, 3, 4);
        b.advance(60_000);
        let mut b = b.reopen();
        assert_eq!(count_popped_from_group_start(&mut b, on_b), expected);
        assert_eq!(delete_offsets(&mut b), Status::Ok);
        assert_eq!(count_popped_from_group_start(&mut b, on_b), 0);
    }
}
