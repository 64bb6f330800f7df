//! Which messages a pop gets: offsets, filters, bounds, message groups, and reads from disk.

use super::{
    Asked, FIRST, LAST, ack, attempts, committed, group, grouped, make_fifo, pass, popped, produce,
    receipts,
};
use crate::desk::{Desk, Files, config, run};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsArgs, ResetOffsets, ResetOffsetsArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Pop, PopAnswer, PopArgs};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::tag_hash;

#[test]
fn a_group_begins_where_it_asks_and_continues_where_it_is_reset() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let (late, early) = (group(&mut desk, "late"), group(&mut desk, "early"));
    produce(&mut desk, topic, 0, 3);
    // This pop asks for no messages. It only begins the group.
    let begin = Asked { start: LAST, max: 0, ..Asked::new(late, topic) };
    assert!(begin.take(&mut desk).is_empty());
    let mut desk = Desk::open(config(), desk.files.deep_copy());
    produce(&mut desk, topic, 3, 1);
    let ask = Asked { start: LAST, ..Asked::new(late, topic) };
    let tail = ask.take(&mut desk);
    assert_eq!(attempts(&tail), [(3, 1)]);
    assert_eq!(Asked::new(early, topic).take(&mut desk).len(), 4);
    let answer = desk.call(Opcode::ResetOffsets, &[], |fbb| {
        let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 2, 0, 0, 0)]));
        ResetOffsets::create(fbb, &ResetOffsetsArgs { group: late, entries })
    });
    assert_eq!(answer.status, Status::Ok);
    assert_eq!(ack(&mut desk, late, &receipts(topic, &tail)), [Status::BadReceipt]);
    assert_eq!(attempts(&ask.take(&mut desk)), [(2, 1), (3, 1)]);
}

#[test]
fn a_group_does_not_pop_again_what_a_member_committed() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 10);
    let ask = Asked { max: 2, ..Asked::new(group, topic) };
    let popped = ask.take(&mut desk);
    assert_eq!(attempts(&popped), [(0, 1), (1, 1)]);
    assert_eq!(ack(&mut desk, group, &receipts(topic, &popped[..1])), [Status::Ok]);
    let commit = |desk: &mut Desk, offset| {
        let answer = desk.call(Opcode::CommitOffsets, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, offset, 0, 0, 0)]));
            CommitOffsets::create(
                fbb,
                &CommitOffsetsArgs { group, member: None, entries, ..Default::default() },
            )
        });
        assert_eq!(answer.status, Status::Ok);
    };
    commit(&mut desk, 7);
    commit(&mut desk, 5);
    let mut desk = Desk::open(config(), desk.files.deep_copy());
    assert_eq!(attempts(&ask.take(&mut desk)), [(7, 1), (8, 1)]);
    // Message 1 was popped, but not acknowledged.
    pass(&mut desk, u64::from(ask.invisible_ms));
    assert_eq!(attempts(&ask.take(&mut desk)), [(1, 2), (7, 2)]);
}

#[test]
fn messages_that_a_filter_leaves_out_are_done() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 100);
    let odd = [tag_hash("odd")];
    let ask = Asked { tags: &odd, ..Asked::new(group, topic) };
    let mut seen = Vec::new();
    loop {
        let popped = ask.take(&mut desk);
        if popped.is_empty() {
            break;
        }
        assert!(popped.len() <= 32);
        seen.extend(popped.iter().map(|(number, _)| *number));
        ack(&mut desk, group, &receipts(topic, &popped));
    }
    assert_eq!(seen, (0..100).filter(|n| n % 2 == 1).collect::<Vec<u64>>());
    assert_eq!(committed(&mut desk, group, topic), 100);
}

/// promise: bounded
#[test]
fn a_group_that_acknowledges_nothing_gets_no_more_than_its_bound() {
    let config = ShardConfig { pop_in_flight: 50, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    produce(&mut desk, topic, 0, 100);
    let ask = Asked::new(group, topic);
    let (first, second) = (ask.take(&mut desk), ask.take(&mut desk));
    assert_eq!((first.len(), second.len()), (32, 18));
    let waiting = Asked { wait_ms: 1_000, ..ask }.send(&mut desk);
    desk.handle(Input::TurnEnd);
    assert!(desk.take(waiting).is_none());
    ack(&mut desk, group, &receipts(topic, &first[..3]));
    assert_eq!(popped(&desk.take(waiting).expect("there is room")).len(), 3);
    assert!(ask.take(&mut desk).is_empty());
}

/// promise: fifo
#[test]
fn a_message_group_continues_only_after_its_last_message_is_acknowledged() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    let messages = [(0, "a"), (1, "a"), (2, "b"), (3, ""), (4, "b"), (5, ""), (6, "a"), (7, "c")];
    let run = grouped(topic, &messages);
    desk.produce(topic, 0, &run, messages.len() as u32, Flush::Sync);
    desk.handle(Input::TurnEnd);
    // Messages without a message group are refused from here on. Those that are already stored are
    // delivered in the order of the queue.
    make_fifo(&mut desk, "orders");
    let sent = desk.produce(topic, 0, &run, messages.len() as u32, Flush::Sync);
    desk.handle(Input::TurnEnd);
    assert_eq!(desk.take(sent).unwrap().status, Status::WrongMessageType);
    let ask = Asked::new(group, topic);
    let first = ask.take(&mut desk);
    assert_eq!(attempts(&first), [(0, 1), (2, 1), (3, 1), (7, 1)]);
    assert!(ask.take(&mut desk).is_empty());
    // After a restart the shard still knows which messages wait for which.
    let mut desk = Desk::open(config(), desk.files.deep_copy());
    let waiting = Asked { wait_ms: 20_000, ..ask }.send(&mut desk);
    desk.handle(Input::TurnEnd);
    assert!(desk.take(waiting).is_none());
    ack(&mut desk, group, &receipts(topic, &first[..1]));
    let second = popped(&desk.take(waiting).expect("the next message of group a"));
    assert_eq!(attempts(&second), [(1, 1)]);
    desk.advance(30_000);
    let third = ask.take(&mut desk);
    let mut again = attempts(&third);
    again.sort_unstable();
    assert_eq!(again, [(1, 2), (2, 2), (3, 2), (7, 2)], "the same ones, not those after them");
    ack(&mut desk, group, &receipts(topic, &third));
    assert_eq!(attempts(&ask.take(&mut desk)), [(4, 1), (5, 1), (6, 1)]);
}

#[test]
fn messages_that_are_on_disk_only_are_popped_too() {
    let config = || ShardConfig {
        tail_cache_bytes: 0,
        read_cache_bytes: 0,
        fetch_bytes: 1 << 20,
        ..config()
    };
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 2);
    let group = group(&mut desk, "billing");
    for n in 0..300u64 {
        let queue = (n % 2) as u32;
        desk.produce(topic, queue, &run(topic, queue, n * 10, 10, 1000), 10, Flush::Sync);
        desk.handle(Input::TurnEnd);
    }
    desk.answers.clear();
    let mut desk = Desk::open(config(), desk.files.deep_copy());
    let mut seen = Vec::new();
    let ask = Asked::new(group, topic);
    for _ in 0..300 {
        let popped = ask.take(&mut desk);
        if popped.is_empty() {
            break;
        }
        seen.extend(popped.iter().map(|(number, _)| *number));
        assert!(ack(&mut desk, group, &receipts(topic, &popped)).iter().all(|s| *s == Status::Ok));
    }
    seen.sort_unstable();
    assert_eq!(seen, (0..3000).collect::<Vec<u64>>());
    assert!(desk.reads > 0 && desk.index_reads > 0);
}

#[test]
fn an_unreadable_message_is_reported_and_does_not_stop_another_queue() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 2);
    let group = group(&mut desk, "billing");
    for queue in 0..2 {
        let run = run(topic, queue, u64::from(queue), 1, 300_000);
        desk.produce(topic, queue, &run, 1, Flush::Sync);
        desk.handle(Input::TurnEnd);
    }
    let mut desk = Desk::open(config(), desk.files.deep_copy());
    desk.unreadable.push(0..200_000);
    let ask = Asked::new(group, topic);
    let readable = ask.take(&mut desk);
    assert_eq!(attempts(&readable), [(1, 1)]);
    let answer = desk.call(Opcode::Pop, &[], |fbb| {
        let queue = ringmq_schema::pop::PopQueue::new(0, 0, FIRST);
        let queues = Some(fbb.create_vector(&[queue]));
        Pop::create(fbb, &PopArgs { group, topic, queues, ..PopArgs::default() })
    });
    assert_eq!(answer.status, Status::ReadFailed);
    desk.unreadable.clear();
    assert_eq!(attempts(&ask.take(&mut desk)), [(0, 1)]);
}

#[test]
fn messages_that_expired_before_a_pop_are_reported_once() {
    let config = ShardConfig { retention_ms: 400, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let group = group(&mut desk, "billing");
    let ask = Asked { max: 1, ..Asked::new(group, topic) };
    produce(&mut desk, topic, 0, 1);
    let first = ask.take(&mut desk);
    assert_eq!(ack(&mut desk, group, &receipts(topic, &first)), [Status::Ok]);
    for n in 0..300 {
        produce(&mut desk, topic, 1 + n * 50, 50);
    }
    for _ in 0..10 {
        desk.advance(1000);
    }
    produce(&mut desk, topic, 15_001, 1);
    let (mut missed, mut got) = (Vec::new(), Vec::new());
    for _ in 0..3 {
        let sent = ask.send(&mut desk);
        desk.handle(Input::TurnEnd);
        let answer = desk.take(sent).expect("answered");
        let table = read_table::<PopAnswer<'_>>(&answer.table).unwrap();
        let ranges = table.missed().into_iter().flatten();
        missed.extend(ranges.map(|range| (range.from(), range.to(), range.status())));
        got.extend(popped(&answer).into_iter().map(|(number, _)| number));
    }
    assert!(got[0] > 1000, "{got:?}");
    assert_eq!(missed, [(1, got[0], Status::OffsetOutOfRange.code())]);
}
