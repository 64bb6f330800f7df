//! The start of a group in a topic reaches brokers that the group has never read.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::definitions::tell;
use crate::desk::{Desk, Files, config};
use crate::pop::{Asked, committed, group, produce};
use ringmq_core::{Format, ShardConfig};
use ringmq_schema::admin::*;
use ringmq_schema::consume::{BeginGroup, BeginGroupArgs, BeginTopic, BeginTopicArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;

/// In a pop: where the group began.
const BEGUN: i64 = -3;

/// A broker, and the id of its topic `t`.
fn broker(log_id: u64) -> (Desk, u32) {
    let mut desk = Desk::open(ShardConfig { log_id, ..config() }, Files::default());
    let topic = desk.create_topic("t", 1);
    (desk, topic)
}

/// How many messages a consumer of `g` with the default start gets.
fn consume(desk: &mut Desk, topic: u32) -> usize {
    Asked { start: BEGUN, ..Asked::new(begin(desk, "g"), topic) }.take(desk).len()
}

/// Begins a group in `t`, and returns its id.
fn begin(desk: &mut Desk, name: &str) -> u32 {
    let id = group(desk, name);
    let answer = desk.call(Opcode::BeginGroup, &[], |fbb| {
        let topic = Some(fbb.create_string("t"));
        let topic = BeginTopic::create(fbb, &BeginTopicArgs { topic, since_ms: 0 });
        let topics = Some(fbb.create_vector(&[topic]));
        let group = Some(fbb.create_string(name));
        BeginGroup::create(fbb, &BeginGroupArgs { group, topics, only_ask: false })
    });
    assert_eq!(answer.status, Status::Ok);
    id
}

/// The times of all starts that a broker offers to others.
fn starts(desk: &mut Desk) -> Vec<Option<i64>> {
    let page = desk.call(Opcode::QueryDefinitions, &[], |fbb| {
        QueryDefinitions::create(fbb, &QueryDefinitionsArgs::default())
    });
    let all = read_table::<Definitions<'_>>(&page.table).unwrap().definitions().unwrap();
    all.iter().filter_map(|it| Some(it.group_start()?.at_ms())).collect()
}

fn delete_offsets(desk: &mut Desk) -> Status {
    let answer = desk.call(Opcode::DeleteOffsets, &[], |fbb| {
        let group = Some(fbb.create_string("g"));
        let topic = Some(fbb.create_string("t"));
        DeleteOffsets::create(fbb, &DeleteOffsetsArgs { group, topic })
    });
    answer.status
}

#[test]
fn another_broker_begins_a_group_as_of_its_start_even_by_a_clock_that_is_ahead() {
    for ahead_ms in [0, 3_600_000] {
        let (mut a, on_a) = broker(1);
        let (mut b, on_b) = broker(2);
        produce(&mut b, on_b, 0, 3);
        a.advance(5000 + ahead_ms);
        b.advance(5000);
        consume(&mut a, on_a);
        tell(&mut a, &mut b);
        produce(&mut b, on_b, 3, 4);
        b.advance(60_000);
        assert_eq!(consume(&mut b.reopened(), on_b), 4);
    }
}

#[test]
fn snapshots_keep_a_start_that_only_a_peer_knew() {
    let (mut a, on_a) = broker(1);
    let often = ShardConfig { snapshot_bytes: 64 << 10, snapshot_pause_ms: 0, ..config() };
    let mut b = Desk::open(often, Files::default());
    let other = b.create_topic("other", 1);
    consume(&mut a, on_a);
    tell(&mut a, &mut b);
    let has_snapshots = (0..200).any(|_| {
        produce(&mut b, other, 0, 200);
        b.advance(100);
        b.shard.figures().snapshots > 2
    });
    assert!(has_snapshots);
    assert!(matches!(starts(&mut b.reopened())[..], [Some(_)]));
}

#[test]
fn groups_of_an_upgraded_broker_get_their_starts_when_it_is_finalized() {
    let upgraded = ShardConfig { format_max: Format::MOVES, ..config() };
    let mut desk = Desk::open(upgraded, Files::default());
    let topic = desk.create_topic("t", 1);
    // More than can wait for the disk at once.
    for name in (1..150).map(|n| format!("g{n}")).chain(["g".to_owned()]) {
        Asked::new(group(&mut desk, &name), topic).take(&mut desk);
    }
    desk.advance(1000);
    begin(&mut desk, "idle");
    assert_eq!(starts(&mut desk), []);
    assert_eq!(delete_offsets(&mut desk), Status::Unsupported);
    let mut desk = Desk::open_at(config(), desk.files.deep_copy(), desk.now);
    (0..6).for_each(|_| desk.advance(1000));
    assert_eq!(starts(&mut desk).into_iter().flatten().count(), 151);
    desk.delete_topic("t");
    desk.create_topic("t", 1);
    (0..4).for_each(|_| desk.advance(1000));
    assert_eq!(starts(&mut desk), []);
}

#[test]
fn a_peer_deletes_no_offsets_and_revives_no_deleted_start() {
    let (mut a, on_a) = broker(1);
    let (mut b, on_b) = broker(2);
    consume(&mut a, on_a);
    tell(&mut a, &mut b);
    consume(&mut b, on_b);
    assert_eq!(delete_offsets(&mut a), Status::Ok);
    let lines: Vec<_> = a.discards.iter().map(|it| format!("{}: {}", it.action, it.what)).collect();
    assert_eq!(lines, ["discarded: group g, committed t/0 at 0"]);
    tell(&mut b, &mut a);
    let mut a = a.reopened();
    assert_eq!(starts(&mut a), [None]);
    tell(&mut a, &mut b);
    for (desk, topic, expected) in [(&mut a, on_a, -1), (&mut b, on_b, 0)] {
        let id = group(desk, "g");
        assert_eq!(committed(desk, id, topic), expected);
    }
    (0..3).for_each(|_| b.advance(1000));
    tell(&mut b, &mut a);
    assert!(starts(&mut a)[0].is_some(), "the group still consumes the topic on b");

    a.advance(10_000);
    a.call(Opcode::DeleteGroup, &[], |fbb| {
        let name = Some(fbb.create_string("g"));
        DeleteGroup::create(fbb, &DeleteGroupArgs { name, change: 0 })
    });
    group(&mut a, "g");
    tell(&mut b, &mut a);
    assert_eq!(starts(&mut a), [], "that start belongs to the deleted group");
}
