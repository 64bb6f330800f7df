//! Messages that are never acknowledged: dead letters, expiry and deleted topics.

use super::{
    PopSpec, ack, attempts, change_invisible, committed_offset, make_fifo, pass_time, produce,
    receipts,
};
use crate::harness::{TestShard, config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::admin::GroupSettingsArgs;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;

#[test]
fn after_sixteen_attempts_a_message_becomes_a_dead_letter_that_names_its_origin() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 2);
    let spec = PopSpec { max: 1, ..PopSpec::new(group, topic) };
    let mut last = Vec::new();
    for attempt in 1..=16u16 {
        last = spec.pop(&mut shard);
        assert_eq!(attempts(&last), [(0, attempt)]);
        let changed = change_invisible(&mut shard, group, &receipts(topic, &last), 0);
        assert_eq!(changed[0].status(), 0);
    }
    assert_eq!(attempts(&spec.pop(&mut shard)), [(1, 1)], "the next message is delivered");
    assert_eq!(ack(&mut shard, group, &receipts(topic, &last)), [Status::BadReceipt]);
    let metrics = shard.core.metrics();
    assert_eq!((metrics.popped_withheld, metrics.popped_in_flight), (1, 2), "not lost");
    assert_eq!(committed_offset(&mut shard, group, topic), 0);
    // The dead-letter topic exists now.
    shard.advance(1_000);
    assert!(spec.pop(&mut shard).is_empty());
    let metrics = shard.core.metrics();
    assert_eq!((metrics.dead_letters, metrics.popped_in_flight), (1, 1));
    assert_eq!(committed_offset(&mut shard, group, topic), 1);
    // Dead letters can be read like other messages.
    let dead_letter_topic = topic + 1;
    let response = shard.fetch_at_once(dead_letter_topic, 0, 0);
    let found = ringmq_schema::record::records(&response.records).next().unwrap().unwrap();
    found.check_header().unwrap();
    found.check_payload().unwrap();
    let message = found.message().unwrap();
    assert_eq!(found.header.attempts.get(), 16);
    assert_eq!(
        (message.origin_topic(), message.origin_queue(), message.origin_offset()),
        (Some("orders"), 0, 0)
    );
    assert_eq!(message.body().unwrap().bytes()[..8], 0u64.to_le_bytes());
    assert!(message.last_error().unwrap().contains("16 times"));
}

/// The last consumer that popped may never return.
#[test]
fn a_message_is_dead_lettered_when_its_last_invisible_time_ends() {
    for (restarts, is_readable) in [(false, true), (true, true), (true, false)] {
        let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
        produce(&mut shard, topic, 0, 3);
        make_fifo(&mut shard, "orders");
        // The default does not limit the attempts of ordered messages.
        let limit = GroupSettingsArgs { max_attempts: 5, ..Default::default() };
        shard.upsert_group(Opcode::AlterGroup, "billing", Some(&limit)).assert_ok();
        let spec = PopSpec::new(group, topic);
        for attempt in 1..=5u16 {
            let popped = spec.pop(&mut shard);
            assert_eq!(attempts(&popped), [(0, attempt)]);
            if attempt < 5 {
                change_invisible(&mut shard, group, &receipts(topic, &popped), 0);
            }
        }
        if restarts {
            shard = TestShard::open(config(), shard.files.deep_copy());
        }
        shard.failing_reads = !is_readable;
        pass_time(&mut shard, 29_900);
        assert_eq!(committed_offset(&mut shard, group, topic), 0);
        // The dead-letter topic is created first.
        pass_time(&mut shard, 2_000);
        if !is_readable {
            assert_eq!(committed_offset(&mut shard, group, topic), 0);
            shard.failing_reads = false;
            pass_time(&mut shard, 3_000);
        }
        assert_eq!(shard.core.metrics().dead_letters, 1);
        assert_eq!(committed_offset(&mut shard, group, topic), 1);
        // The next messages of its message group follow.
        assert_eq!(attempts(&spec.pop(&mut shard)), [(1, 1)]);
    }
}

/// A group that never returns does not keep using the in-flight limit that all groups share.
#[test]
fn expired_messages_are_no_longer_in_flight() {
    let config = ShardConfig {
        segment_bytes: 256 << 10,
        unit_bytes: 64 << 10,
        snapshot_bytes: 256 << 10,
        snapshot_interval_ms: 0,
        retention_ms: 60_000,
        ..config()
    };
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config);
    produce(&mut shard, topic, 0, 10);
    assert_eq!(PopSpec::new(group, topic).pop(&mut shard).len(), 10);
    while shard.core.metrics().expired_messages < 10 {
        produce(&mut shard, topic, 10, 100);
        pass_time(&mut shard, 20_000);
    }
    pass_time(&mut shard, 2_000);
    assert_eq!(shard.core.metrics().popped_in_flight, 0);
}

#[test]
fn a_deleted_topic_takes_its_popped_messages_with_it() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 5);
    let spec = PopSpec::new(group, topic);
    let popped = spec.pop(&mut shard);
    let waiting = PopSpec { wait_ms: 5_000, ..spec }.send_in_turn(&mut shard);
    shard.delete_topic("orders");
    shard.handle(Input::Tick);
    assert_eq!(shard.take_response(waiting).expect("told").status, Status::UnknownTopic);
    let statuses = ack(&mut shard, group, &receipts(topic, &popped));
    assert_eq!(statuses, [Status::UnknownTopic; 5]);
    assert_eq!(shard.core.metrics().popped_in_flight, 0);
    let shard = TestShard::open(config(), shard.files.deep_copy());
    assert_eq!(shard.core.metrics().popped_in_flight, 0);
}

#[test]
fn by_default_no_attempt_of_an_ordered_message_is_its_last() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 2);
    make_fifo(&mut shard, "orders");
    let spec = PopSpec::new(group, topic);
    for attempt in 1..=20 {
        assert_eq!(attempts(&spec.pop(&mut shard)), [(0, attempt)]);
        pass_time(&mut shard, u64::from(spec.invisible_ms) + 1);
    }
    assert_eq!(shard.core.metrics().dead_letters, 0);
}
