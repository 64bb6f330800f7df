//! Which messages a pop gets: offsets, filters, bounds, message groups, and reads from disk.

use super::{
    FROM_FIRST, FROM_LAST, PopSpec, ack, attempts, batch_with_message_groups, committed_offset,
    make_fifo, numbers, parse_popped, pass_time, pop_and_ack, produce, receipts,
};
use crate::harness::{TestShard, config};
use ringmq_core::ShardConfig;
use ringmq_schema::consume::CommitEntry;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Pop, PopAnswer, PopArgs};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::tag_hash;

#[test]
fn a_group_begins_at_the_requested_start_and_follows_a_reset() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let late = shard.create_group("late");
    let early = shard.create_group("early");
    produce(&mut shard, topic, 0, 3);
    // This pop requests no messages. It only sets the group's start offset.
    let begin = PopSpec { start: FROM_LAST, max: 0, ..PopSpec::new(late, topic) };
    assert!(begin.pop(&mut shard).is_empty());
    let mut shard = TestShard::open(config(), shard.files.deep_copy());
    produce(&mut shard, topic, 3, 1);
    let spec = PopSpec { start: FROM_LAST, ..PopSpec::new(late, topic) };
    let tail = spec.pop(&mut shard);
    assert_eq!(attempts(&tail), [(3, 1)]);
    assert_eq!(PopSpec::new(early, topic).pop(&mut shard).len(), 4);
    shard.reset_offset(late, topic, 2);
    assert_eq!(ack(&mut shard, late, &receipts(topic, &tail)), [Status::BadReceipt]);
    assert_eq!(attempts(&spec.pop(&mut shard)), [(2, 1), (3, 1)]);
}

#[test]
fn a_group_does_not_pop_again_what_a_member_committed() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 10);
    let spec = PopSpec { max: 2, ..PopSpec::new(group, topic) };
    let popped = spec.pop(&mut shard);
    assert_eq!(attempts(&popped), [(0, 1), (1, 1)]);
    assert_eq!(ack(&mut shard, group, &receipts(topic, &popped[..1])), [Status::Ok]);
    let commit = |shard: &mut TestShard, offset| {
        shard.commit(group, None, &[CommitEntry::new(topic, 0, offset, 0, 0, 0)]).assert_ok();
    };
    commit(&mut shard, 7);
    commit(&mut shard, 5);
    let mut shard = TestShard::open(config(), shard.files.deep_copy());
    assert_eq!(attempts(&spec.pop(&mut shard)), [(7, 1), (8, 1)]);
    // Message 1 was not acknowledged, but the commit has finished it.
    pass_time(&mut shard, u64::from(spec.invisible_ms));
    assert_eq!(attempts(&spec.pop(&mut shard)), [(7, 2), (8, 2)]);
}

#[test]
fn messages_that_a_filter_skips_count_as_consumed() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 100);
    let odd = [tag_hash("odd")];
    let spec = PopSpec { tags: &odd, ..PopSpec::new(group, topic) };
    let seen = numbers(&pop_and_ack(&mut shard, spec));
    assert_eq!(seen, (0..100).filter(|n| n % 2 == 1).collect::<Vec<u64>>());
    assert_eq!(committed_offset(&mut shard, group, topic), 100);
}

/// promise: bounded
#[test]
fn a_group_that_acknowledges_nothing_gets_no_more_than_its_bound() {
    let config = ShardConfig { pop_in_flight: 50, ..config() };
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config);
    produce(&mut shard, topic, 0, 100);
    let spec = PopSpec::new(group, topic);
    let first = spec.pop(&mut shard);
    let second = spec.pop(&mut shard);
    assert_eq!((first.len(), second.len()), (32, 18));
    let waiting = PopSpec { wait_ms: 1_000, ..spec }.send_in_turn(&mut shard);
    assert!(shard.take_response(waiting).is_none());
    ack(&mut shard, group, &receipts(topic, &first[..3]));
    assert_eq!(parse_popped(&shard.take_response(waiting).expect("there is room")).len(), 3);
    assert!(spec.pop(&mut shard).is_empty());
}

/// promise: fifo
#[test]
fn a_message_group_continues_only_after_its_last_message_is_acknowledged() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    let messages = [(0, "a"), (1, "a"), (2, "b"), (3, ""), (4, "b"), (5, ""), (6, "a"), (7, "c")];
    let run = batch_with_message_groups(topic, &messages);
    shard.store(topic, 0, &run, messages.len() as u32);
    // Messages without a message group are rejected from here on. Those that are already stored are
    // delivered in the order of the queue.
    make_fifo(&mut shard, "orders");
    assert_eq!(
        shard.try_store(topic, 0, &run, messages.len() as u32).status,
        Status::WrongMessageType
    );
    let spec = PopSpec::new(group, topic);
    let first = spec.pop(&mut shard);
    assert_eq!(attempts(&first), [(0, 1), (2, 1), (3, 1), (7, 1)]);
    assert!(spec.pop(&mut shard).is_empty());
    // After a restart the shard still knows which messages wait for which.
    let mut shard = TestShard::open(config(), shard.files.deep_copy());
    let waiting = PopSpec { wait_ms: 20_000, ..spec }.send_in_turn(&mut shard);
    assert!(shard.take_response(waiting).is_none());
    ack(&mut shard, group, &receipts(topic, &first[..1]));
    let second = parse_popped(&shard.take_response(waiting).expect("the next message of group a"));
    assert_eq!(attempts(&second), [(1, 1)]);
    shard.advance(30_000);
    let third = spec.pop(&mut shard);
    let mut again = attempts(&third);
    again.sort_unstable();
    assert_eq!(again, [(1, 2), (2, 2), (3, 2), (7, 2)], "the same ones, not those after them");
    ack(&mut shard, group, &receipts(topic, &third));
    assert_eq!(attempts(&spec.pop(&mut shard)), [(4, 1), (5, 1), (6, 1)]);
}

#[test]
fn messages_that_are_on_disk_only_are_popped_too() {
    let config = || ShardConfig {
        tail_cache_bytes: 0,
        read_cache_bytes: 0,
        fetch_bytes: 1 << 20,
        ..config()
    };
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 2);
    let group = shard.create_group("billing");
    for n in 0..300u64 {
        let queue = (n % 2) as u32;
        shard.produce_in_turn(topic, queue, n * 10, 10, 1000, Flush::Sync);
    }
    shard.responses.clear();
    let mut shard = TestShard::open(config(), shard.files.deep_copy());
    let mut seen = numbers(&pop_and_ack(&mut shard, PopSpec::new(group, topic)));
    seen.sort_unstable();
    assert_eq!(seen, (0..3000).collect::<Vec<u64>>());
    assert!(shard.reads > 0 && shard.index_reads > 0);
}

#[test]
fn an_unreadable_message_is_reported_and_does_not_stop_another_queue() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 2);
    let group = shard.create_group("billing");
    for queue in 0..2 {
        shard.produce_in_turn(topic, queue, u64::from(queue), 1, 300_000, Flush::Sync);
    }
    let mut shard = TestShard::open(config(), shard.files.deep_copy());
    shard.unreadable.push(0..200_000);
    let spec = PopSpec::new(group, topic);
    let readable = spec.pop(&mut shard);
    assert_eq!(attempts(&readable), [(1, 1)]);
    let response = shard.call(Opcode::Pop, &[], |fbb| {
        let queue = ringmq_schema::pop::PopQueue::new(0, 0, FROM_FIRST);
        let queues = Some(fbb.create_vector(&[queue]));
        Pop::create(fbb, &PopArgs { group, topic, queues, ..PopArgs::default() })
    });
    assert_eq!(response.status, Status::ReadFailed);
    shard.unreadable.clear();
    assert_eq!(attempts(&spec.pop(&mut shard)), [(0, 1)]);
}

#[test]
fn messages_that_expired_before_a_pop_are_reported_once() {
    let config = ShardConfig { retention_ms: 400, ..config() };
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config);
    let spec = PopSpec { max: 1, ..PopSpec::new(group, topic) };
    produce(&mut shard, topic, 0, 1);
    let first = spec.pop(&mut shard);
    assert_eq!(ack(&mut shard, group, &receipts(topic, &first)), [Status::Ok]);
    for n in 0..300 {
        produce(&mut shard, topic, 1 + n * 50, 50);
    }
    shard.advance_in_steps(10, 1000);
    produce(&mut shard, topic, 15_001, 1);
    let mut missed = Vec::new();
    let mut got = Vec::new();
    for _ in 0..3 {
        let sent = spec.send(&mut shard);
        let response = shard.response_after_turn(sent);
        let table = response.read::<PopAnswer>();
        let ranges = table.missed().into_iter().flatten();
        missed.extend(ranges.map(|range| (range.from(), range.to(), range.status())));
        got.extend(parse_popped(&response).into_iter().map(|(number, _)| number));
    }
    assert!(got[0] > 1000, "{got:?}");
    assert_eq!(missed, [(1, got[0], Status::OffsetOutOfRange.code())]);
}
