//! Receipts and invisible times: when a popped message is delivered again.

use super::{
    PopSpec, ack, attempts, call_change_invisible, change_invisible, committed_offset,
    parse_popped, produce, receipts, release,
};
use crate::harness::{TestShard, config};
use ringmq_schema::error::Status;
use ringmq_schema::pop::Receipt;

#[test]
fn an_unacknowledged_message_is_redelivered_and_its_old_receipt_is_rejected() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 4);
    let spec = PopSpec::new(group, topic);
    let first = spec.pop(&mut shard);
    assert_eq!(attempts(&first), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert!(spec.pop(&mut shard).is_empty(), "all of them are in flight");
    let receipts = receipts(topic, &first);
    assert_eq!(ack(&mut shard, group, &receipts[..1]), [Status::Ok]);
    assert_eq!(ack(&mut shard, group, &receipts[..1]), [Status::BadReceipt], "once");
    assert_eq!(committed_offset(&mut shard, group, topic), 1);
    shard.advance(29_999);
    assert!(spec.pop(&mut shard).is_empty());
    shard.advance(1);
    // The invisible time is over, but no other consumer has the message, so the receipt is still
    // valid.
    assert_eq!(ack(&mut shard, group, &receipts[2..3]), [Status::Ok]);
    let second = spec.pop(&mut shard);
    assert_eq!(attempts(&second), [(1, 2), (3, 2)]);
    assert_eq!(ack(&mut shard, group, &receipts[1..]), [Status::BadReceipt; 3]);
    let renewed = self::receipts(topic, &second);
    assert_eq!(ack(&mut shard, group, &renewed), [Status::Ok; 2]);
    assert_eq!(committed_offset(&mut shard, group, topic), 4);
    shard.advance(60_000);
    assert!(spec.pop(&mut shard).is_empty());
    assert_eq!(shard.core.metrics().popped_in_flight, 0);
}

#[test]
fn an_invisible_time_can_be_extended_and_cut_short() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 2);
    let spec = PopSpec::new(group, topic);
    let old = receipts(topic, &spec.pop(&mut shard));
    shard.advance(20_000);
    let extended = change_invisible(&mut shard, group, &old[..1], 30_000);
    let shortened = change_invisible(&mut shard, group, &old[1..], 0);
    assert_eq!(shortened[0].status(), 0);
    assert_eq!(attempts(&spec.pop(&mut shard)), [(1, 2)], "the one that is wanted again at once");
    shard.advance(29_000);
    assert!(spec.pop(&mut shard).is_empty(), "49 s after it was handed out for 30");
    assert_eq!(ack(&mut shard, group, &old[..1]), [Status::BadReceipt], "it has a new receipt");
    let receipt = Receipt::new(topic, 0, 0, extended[0].nonce());
    assert_eq!(ack(&mut shard, group, &[receipt]), [Status::Ok]);
    let rejected = change_invisible(&mut shard, group, &[receipt], 1_000);
    assert_eq!(Status::from_code(rejected[0].status()), Status::BadReceipt);
}

#[test]
fn released_messages_lose_no_attempt_and_keep_their_order() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 1_000);
    let spec = PopSpec::new(group, topic);
    // More rounds than a group's max delivery attempts.
    for _ in 0..20 {
        let mut held = Vec::new();
        loop {
            let popped = spec.pop(&mut shard);
            if popped.is_empty() {
                break;
            }
            held.extend(popped);
        }
        let expected: Vec<_> = (0..1_000).map(|number| (number, 1)).collect();
        assert_eq!(attempts(&held), expected);
        let receipts = receipts(topic, &held);
        for part in receipts.rchunks(300) {
            assert!(release(&mut shard, group, part).iter().all(|status| *status == Status::Ok));
        }
        assert_eq!(release(&mut shard, group, &receipts[..1]), [Status::BadReceipt], "once");
        assert_eq!(ack(&mut shard, group, &receipts[..1]), [Status::BadReceipt]);
        shard = TestShard::open(config(), shard.files.deep_copy());
    }
    assert_eq!(shard.core.metrics().dead_letters, 0);
    // Earlier deliveries still count.
    let first = PopSpec { max: 2, ..spec }.pop(&mut shard);
    assert_eq!(change_invisible(&mut shard, group, &receipts(topic, &first), 0).len(), 2);
    let second = PopSpec { max: 2, ..spec }.pop(&mut shard);
    assert_eq!(attempts(&second), [(2, 1), (3, 1)], "those that were given back come first");
    release(&mut shard, group, &receipts(topic, &second));
    let all = spec.pop(&mut shard);
    let attempt_of =
        |number| all.iter().find(|(found, _)| *found == number).map(|(_, p)| p.attempt());
    assert_eq!((attempt_of(2), attempt_of(3)), (Some(1), Some(1)));
}

#[test]
fn an_uncounted_release_cannot_have_a_delay() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 1);
    let held = receipts(topic, &PopSpec::new(group, topic).pop(&mut shard));
    let rejected = call_change_invisible(&mut shard, group, &held, 1_000, true);
    assert_eq!(rejected.status, Status::BadRequest);
    // A waiting pop gets a released message at once.
    let spec = PopSpec { wait_ms: 40_000, ..PopSpec::new(group, topic) };
    let waiting = spec.send_in_turn(&mut shard);
    assert!(shard.take_response(waiting).is_none());
    assert_eq!(release(&mut shard, group, &held), [Status::Ok]);
    shard.advance(0);
    assert_eq!(
        attempts(&parse_popped(&shard.take_response(waiting).expect("it is there"))),
        [(0, 1)]
    );
}
