//! Pops that wait for a message, or for its write.

use super::{PopSpec, ack, attempts, parse_popped, produce, receipts};
use crate::harness::{TestShard, config};
use ringmq_core::Input;
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

#[test]
fn a_waiting_pop_gets_new_and_redelivered_messages() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    let request = PopSpec { wait_ms: 40_000, invisible_ms: 10_000, ..PopSpec::new(group, topic) };
    let waiting = request.send_in_turn(&mut shard);
    assert!(shard.take_response(waiting).is_none());
    produce(&mut shard, topic, 7, 1);
    let first = parse_popped(&shard.take_response(waiting).expect("the message came"));
    assert_eq!(attempts(&first), [(7, 1)]);
    let waiting = request.send_in_turn(&mut shard);
    shard.advance(9_999);
    assert!(shard.take_response(waiting).is_none());
    let due = shard.core.next_wake().unwrap();
    assert!(due <= shard.now.mono_us + 1_000, "the shard asks for a wake-up in time");
    shard.advance(1);
    assert_eq!(
        attempts(&parse_popped(&shard.take_response(waiting).expect("it was redelivered"))),
        [(7, 2)]
    );
    let waiting = request.send_in_turn(&mut shard);
    shard.handle(Input::ConnectionClosed { connection: 9 });
    shard.advance(10_001);
    assert!(shard.take_response(waiting).is_none());
    assert_eq!(shard.core.metrics().waiting_pops, 0);
    assert_eq!(attempts(&PopSpec::new(group, topic).pop(&mut shard)), [(7, 3)]);
}

#[test]
fn nothing_is_delivered_before_its_pop_record_is_written() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    produce(&mut shard, topic, 0, 1);
    shard.hold_writes = true;
    let sent = PopSpec::new(group, topic).send_in_turn(&mut shard);
    assert!(shard.take_response(sent).is_none());
    shard.finish_writes();
    assert_eq!(parse_popped(&shard.take_response(sent).unwrap()).len(), 1);
}

/// Push consumers wait for one write to the device, and pops wait no longer.
#[test]
fn a_waiting_pop_gets_a_message_with_the_write_that_stores_it() {
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    let request = PopSpec { wait_ms: 40_000, max: 3, ..PopSpec::new(group, topic) };
    let waiting = request.send(&mut shard);
    let second = request.send_in_turn(&mut shard);
    shard.hold_writes = true;
    for (flush, first, unacked) in [(Flush::Sync, 0, 0), (Flush::Async, 5, 2)] {
        shard.writes.clear();
        let (request, other) = match flush {
            Flush::Sync => (waiting, second),
            _ => (request.send(&mut shard), request.send(&mut shard)),
        };
        let sent = shard.produce_in_turn(topic, 0, first, 5, 100, flush);
        assert_eq!(
            shard.writes.len(),
            1,
            "the message and the record of the pop are written together"
        );
        assert!(
            shard.take_response(request).is_none(),
            "no message is visible before it is durable"
        );
        assert_eq!(shard.core.metrics().popped, first);
        // A crash here loses both, or neither.
        let files = shard.files.deep_copy();
        shard.finish_writes();
        assert_eq!(shard.take_response(sent).unwrap().status, Status::Ok);
        let got = parse_popped(&shard.take_response(request).expect("no further write is needed"));
        let expected: Vec<(u64, u16)> = (first..first + 3).map(|number| (number, 1)).collect();
        assert_eq!(attempts(&got), expected);
        assert_eq!(parse_popped(&shard.take_response(other).expect("the rest")).len(), 2);
        shard.hold_writes = false;
        let mut again = TestShard::open(config(), files);
        assert!(PopSpec::new(group, topic).pop(&mut again).is_empty(), "all are in flight");
        again.advance(30_000);
        assert_eq!(PopSpec::new(group, topic).pop(&mut again).len(), unacked + 5);
        ack(&mut shard, group, &receipts(topic, &got));
        shard.hold_writes = true;
    }
}
