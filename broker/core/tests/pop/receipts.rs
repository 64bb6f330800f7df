//! Receipts and invisible times: when a popped message is delivered again.

use super::{
    Asked, ack, ask_change, attempts, change, committed, give_back, group, popped, produce,
    receipts,
};
use crate::desk::{Desk, Files, config};
use ringmq_core::Input;
use ringmq_schema::error::Status;
use ringmq_schema::pop::Receipt;

#[test]
fn an_unacknowledged_message_is_redelivered_and_its_old_receipt_is_refused() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 4);
    let ask = Asked::new(group, topic);
    let first = ask.take(&mut desk);
    assert_eq!(attempts(&first), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    assert!(ask.take(&mut desk).is_empty(), "all of them are in flight");
    let receipts = receipts(topic, &first);
    assert_eq!(ack(&mut desk, group, &receipts[..1]), [Status::Ok]);
    assert_eq!(ack(&mut desk, group, &receipts[..1]), [Status::BadReceipt], "once");
    assert_eq!(committed(&mut desk, group, topic), 1);
    desk.advance(29_999);
    assert!(ask.take(&mut desk).is_empty());
    desk.advance(1);
    // Its time is over, but no other consumer has it, so the receipt still counts.
    assert_eq!(ack(&mut desk, group, &receipts[2..3]), [Status::Ok]);
    let second = ask.take(&mut desk);
    assert_eq!(attempts(&second), [(1, 2), (3, 2)]);
    assert_eq!(ack(&mut desk, group, &receipts[1..]), [Status::BadReceipt; 3]);
    let renewed = self::receipts(topic, &second);
    assert_eq!(ack(&mut desk, group, &renewed), [Status::Ok; 2]);
    assert_eq!(committed(&mut desk, group, topic), 4);
    desk.advance(60_000);
    assert!(ask.take(&mut desk).is_empty());
    assert_eq!(desk.shard.figures().popped_in_flight, 0);
}

#[test]
fn an_invisible_time_can_be_extended_and_cut_short() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 2);
    let ask = Asked::new(group, topic);
    let old = receipts(topic, &ask.take(&mut desk));
    desk.advance(20_000);
    let extended = change(&mut desk, group, &old[..1], 30_000);
    let shortened = change(&mut desk, group, &old[1..], 0);
    assert_eq!(shortened[0].status(), 0);
    assert_eq!(attempts(&ask.take(&mut desk)), [(1, 2)], "the one that is wanted again at once");
    desk.advance(29_000);
    assert!(ask.take(&mut desk).is_empty(), "49 s after it was handed out for 30");
    assert_eq!(ack(&mut desk, group, &old[..1]), [Status::BadReceipt], "it has a new receipt");
    let receipt = Receipt::new(topic, 0, 0, extended[0].nonce());
    assert_eq!(ack(&mut desk, group, &[receipt]), [Status::Ok]);
    let refused = change(&mut desk, group, &[receipt], 1_000);
    assert_eq!(Status::from_code(refused[0].status()), Status::BadReceipt);
}

#[test]
fn messages_that_are_given_back_lose_no_attempt_and_keep_their_order() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 1_000);
    let ask = Asked::new(group, topic);
    // More often than a group is handed the same message.
    for _ in 0..20 {
        let mut held = Vec::new();
        loop {
            let popped = ask.take(&mut desk);
            if popped.is_empty() {
                break;
            }
            held.extend(popped);
        }
        let expected: Vec<_> = (0..1_000).map(|number| (number, 1)).collect();
        assert_eq!(attempts(&held), expected);
        let receipts = receipts(topic, &held);
        for part in receipts.rchunks(300) {
            assert!(give_back(&mut desk, group, part).iter().all(|status| *status == Status::Ok));
        }
        assert_eq!(give_back(&mut desk, group, &receipts[..1]), [Status::BadReceipt], "once");
        assert_eq!(ack(&mut desk, group, &receipts[..1]), [Status::BadReceipt]);
        desk = Desk::open(config(), desk.files.deep_copy());
    }
    assert_eq!(desk.shard.figures().dead_letters, 0);
    // The hand-outs before still count.
    let first = Asked { max: 2, ..ask }.take(&mut desk);
    assert_eq!(change(&mut desk, group, &receipts(topic, &first), 0).len(), 2);
    let second = Asked { max: 2, ..ask }.take(&mut desk);
    assert_eq!(attempts(&second), [(2, 1), (3, 1)], "those that were given back come first");
    give_back(&mut desk, group, &receipts(topic, &second));
    let all = ask.take(&mut desk);
    let of = |number| all.iter().find(|(found, _)| *found == number).map(|(_, p)| p.attempt());
    assert_eq!((of(2), of(3)), (Some(1), Some(1)));
}

#[test]
fn messages_are_given_back_uncounted_only_at_once() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 1);
    let held = receipts(topic, &Asked::new(group, topic).take(&mut desk));
    let refused = ask_change(&mut desk, group, &held, (1_000, true));
    assert_eq!(refused.status, Status::BadRequest);
    // A pop that waits gets it at once.
    let ask = Asked { wait_ms: 40_000, ..Asked::new(group, topic) };
    let waiting = ask.send(&mut desk);
    desk.handle(Input::TurnEnd);
    assert!(desk.take(waiting).is_none());
    assert_eq!(give_back(&mut desk, group, &held), [Status::Ok]);
    desk.advance(0);
    assert_eq!(attempts(&popped(&desk.take(waiting).expect("it is there"))), [(0, 1)]);
}
