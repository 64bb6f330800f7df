//! Messages that are never acknowledged: dead letters, expiry and deleted topics.

use super::{Asked, ack, attempts, change, committed, group, make_fifo, pass, produce, receipts};
use crate::desk::{Desk, Files, config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::error::Status;

#[test]
fn after_sixteen_attempts_a_message_becomes_a_dead_letter_that_names_its_origin() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 2);
    let ask = Asked { max: 1, ..Asked::new(group, topic) };
    let mut last = Vec::new();
    for attempt in 1..=16u16 {
        last = ask.take(&mut desk);
        assert_eq!(attempts(&last), [(0, attempt)]);
        let changed = change(&mut desk, group, &receipts(topic, &last), 0);
        assert_eq!(changed[0].status(), 0);
    }
    assert_eq!(attempts(&ask.take(&mut desk)), [(1, 1)], "the next message is delivered");
    assert_eq!(ack(&mut desk, group, &receipts(topic, &last)), [Status::BadReceipt]);
    let figures = desk.shard.figures();
    assert_eq!((figures.popped_kept_back, figures.popped_in_flight), (1, 2), "not lost");
    assert_eq!(committed(&mut desk, group, topic), 0);
    // The topic of the dead letters exists now.
    desk.advance(1_000);
    assert!(ask.take(&mut desk).is_empty());
    let figures = desk.shard.figures();
    assert_eq!((figures.dead_letters, figures.popped_in_flight), (1, 1));
    assert_eq!(committed(&mut desk, group, topic), 1);
    // Dead letters can be read like other messages.
    let letters = topic + 1;
    let fetch = desk.fetch(&[FetchQueue::new(letters, 0, 0, 0, 0, 0)], 0);
    let answer = desk.take(fetch).unwrap();
    let found = ringmq_schema::record::records(&answer.run).next().unwrap().unwrap();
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
fn a_message_whose_attempts_are_used_up_becomes_a_dead_letter_when_its_time_is_over() {
    for (restarts, is_readable) in [(false, true), (true, true), (true, false)] {
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("orders", 1);
        let group = group(&mut desk, "billing");
        produce(&mut desk, topic, 0, 3);
        make_fifo(&mut desk, "orders");
        let ask = Asked::new(group, topic);
        for attempt in 1..=16u16 {
            let popped = ask.take(&mut desk);
            assert_eq!(attempts(&popped), [(0, attempt)]);
            if attempt < 16 {
                change(&mut desk, group, &receipts(topic, &popped), 0);
            }
        }
        if restarts {
            desk = Desk::open(config(), desk.files.deep_copy());
        }
        desk.failing_reads = !is_readable;
        pass(&mut desk, 29_900);
        assert_eq!(committed(&mut desk, group, topic), 0);
        // The topic of the dead letters is created first.
        pass(&mut desk, 2_000);
        if !is_readable {
            assert_eq!(committed(&mut desk, group, topic), 0);
            desk.failing_reads = false;
            pass(&mut desk, 3_000);
        }
        assert_eq!(desk.shard.figures().dead_letters, 1);
        assert_eq!(committed(&mut desk, group, topic), 1);
        // The next messages of its message group follow.
        assert_eq!(attempts(&ask.take(&mut desk)), [(1, 1)]);
    }
}

/// A group that never returns keeps nothing of the limit that all groups share.
#[test]
fn expired_messages_are_no_longer_in_flight() {
    let config = ShardConfig {
        segment_bytes: 256 << 10,
        unit_bytes: 64 << 10,
        snapshot_bytes: 256 << 10,
        snapshot_pause_ms: 0,
        retention_ms: 60_000,
        ..config()
    };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 10);
    assert_eq!(Asked::new(group, topic).take(&mut desk).len(), 10);
    while desk.shard.figures().expired_messages < 10 {
        produce(&mut desk, topic, 10, 100);
        pass(&mut desk, 20_000);
    }
    pass(&mut desk, 2_000);
    assert_eq!(desk.shard.figures().popped_in_flight, 0);
}

#[test]
fn a_deleted_topic_takes_its_popped_messages_with_it() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 5);
    let ask = Asked::new(group, topic);
    let popped = ask.take(&mut desk);
    let waiting = Asked { wait_ms: 5_000, ..ask }.send(&mut desk);
    desk.handle(Input::TurnEnd);
    desk.delete_topic("orders");
    desk.handle(Input::Tick);
    assert_eq!(desk.take(waiting).expect("told").status, Status::UnknownTopic);
    let statuses = ack(&mut desk, group, &receipts(topic, &popped));
    assert_eq!(statuses, [Status::UnknownTopic; 5]);
    assert_eq!(desk.shard.figures().popped_in_flight, 0);
    let desk = Desk::open(config(), desk.files.deep_copy());
    assert_eq!(desk.shard.figures().popped_in_flight, 0);
}
