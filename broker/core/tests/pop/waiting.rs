//! Pops that wait for a message, or for its write.

use super::{Asked, ack, attempts, group, popped, produce, receipts};
use crate::desk::{Desk, Files, config, run};
use ringmq_core::Input;
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

#[test]
fn a_waiting_pop_gets_new_and_redelivered_messages() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    let ask = Asked { wait_ms: 40_000, invisible_ms: 10_000, ..Asked::new(group, topic) };
    let waiting = ask.send(&mut desk);
    desk.handle(Input::TurnEnd);
    assert!(desk.take(waiting).is_none());
    produce(&mut desk, topic, 7, 1);
    let first = popped(&desk.take(waiting).expect("the message came"));
    assert_eq!(attempts(&first), [(7, 1)]);
    let waiting = ask.send(&mut desk);
    desk.handle(Input::TurnEnd);
    desk.advance(9_999);
    assert!(desk.take(waiting).is_none());
    let due = desk.shard.next_wake().unwrap();
    assert!(due <= desk.now.mono_us + 1_000, "the shard asks for a wake-up in time");
    desk.advance(1);
    assert_eq!(attempts(&popped(&desk.take(waiting).expect("it was redelivered"))), [(7, 2)]);
    let waiting = ask.send(&mut desk);
    desk.handle(Input::TurnEnd);
    desk.handle(Input::ConnectionClosed { connection: 9 });
    desk.advance(10_001);
    assert!(desk.take(waiting).is_none());
    assert_eq!(desk.shard.figures().waiting_pops, 0);
    assert_eq!(attempts(&Asked::new(group, topic).take(&mut desk)), [(7, 3)]);
}

#[test]
fn nothing_is_handed_out_before_its_record_is_written() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 1);
    desk.hold_writes = true;
    let sent = Asked::new(group, topic).send(&mut desk);
    desk.handle(Input::TurnEnd);
    assert!(desk.take(sent).is_none());
    desk.finish_writes();
    assert_eq!(popped(&desk.take(sent).unwrap()).len(), 1);
}

/// Push consumers wait for one write to the device, and pops wait no longer.
#[test]
fn a_waiting_pop_gets_a_message_with_the_write_that_stores_it() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    let ask = Asked { wait_ms: 40_000, max: 3, ..Asked::new(group, topic) };
    let (waiting, second) = (ask.send(&mut desk), ask.send(&mut desk));
    desk.handle(Input::TurnEnd);
    desk.hold_writes = true;
    for (flush, first, had) in [(Flush::Sync, 0, 0), (Flush::Async, 5, 2)] {
        desk.writes.clear();
        let (ask, other) = match flush {
            Flush::Sync => (waiting, second),
            _ => (ask.send(&mut desk), ask.send(&mut desk)),
        };
        let sent = desk.produce(topic, 0, &run(topic, 0, first, 5, 100), 5, flush);
        desk.handle(Input::TurnEnd);
        assert_eq!(
            desk.writes.len(),
            1,
            "the message and the record of the pop are written together"
        );
        assert!(desk.take(ask).is_none(), "no message is visible before it is durable");
        assert_eq!(desk.shard.figures().popped, first);
        // A crash here loses both, or neither.
        let files = desk.files.deep_copy();
        desk.finish_writes();
        assert_eq!(desk.take(sent).unwrap().status, Status::Ok);
        let got = popped(&desk.take(ask).expect("no further write is needed"));
        let expected: Vec<(u64, u16)> = (first..first + 3).map(|number| (number, 1)).collect();
        assert_eq!(attempts(&got), expected);
        assert_eq!(popped(&desk.take(other).expect("the rest")).len(), 2);
        desk.hold_writes = false;
        let mut again = Desk::open(config(), files);
        assert!(Asked::new(group, topic).take(&mut again).is_empty(), "all are in flight");
        again.advance(30_000);
        assert_eq!(Asked::new(group, topic).take(&mut again).len(), had + 5);
        ack(&mut desk, group, &receipts(topic, &got));
        desk.hold_writes = true;
    }
}
