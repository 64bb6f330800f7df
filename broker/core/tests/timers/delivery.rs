//! When delayed messages are delivered, and how they are listed and recalled.

use super::{config, delayed, fetch, list, pass, recall, reopen, send};
use crate::desk::{Desk, Files, run};
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::placement::mix;
use ringmq_schema::produce::{Flush, ProduceAnswer};
use ringmq_schema::timer::PendingTimer;
use std::collections::BTreeMap;

/// promise: never-early
#[test]
fn a_leap_of_the_clock_delivers_nothing_early_and_holds_up_nothing_for_long() {
    let config = ShardConfig { delay_hold_ms: 10_000, ..config() };
    let mut desk = Desk::open(config, Files::default());
    // The runtime looks at the clock every second.
    let rest = |desk: &mut Desk, seconds| (0..seconds).for_each(|_| pass(desk, 1_000));
    let topic = desk.create_topic("orders", 1);
    let (begin, mut next) = (desk.now.wall_ms, 0);
    send(&mut desk, topic, &[(1, begin + 8_000), (2, begin + 3_600_000)], 100);
    desk.now.wall_ms += 7_200_000;
    // A message that is sent meanwhile waits too.
    send(&mut desk, topic, &[(3, begin + 9_000)], 100);
    rest(&mut desk, 6);
    assert_eq!(fetch(&mut desk, topic, &mut next), []);
    desk.now.wall_ms -= 7_200_000;
    rest(&mut desk, 3);
    let numbers = |came: Vec<(u64, i64, i64)>| came.iter().map(|one| one.0).collect::<Vec<_>>();
    assert_eq!(numbers(fetch(&mut desk, topic, &mut next)), [1, 3]);
    // This is like a machine that has slept: the new time stays.
    desk.now.wall_ms += 7_200_000;
    rest(&mut desk, 9);
    assert_eq!(fetch(&mut desk, topic, &mut next), []);
    rest(&mut desk, 3);
    assert_eq!(numbers(fetch(&mut desk, topic, &mut next)), [2]);
}

#[test]
fn all_delayed_messages_are_listed_however_many_there_are() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let due = desk.now.wall_ms + 60_000;
    let all: Vec<(u64, i64)> = (0..2_500).map(|number| (number, due + number as i64)).collect();
    for some in all.chunks(50) {
        send(&mut desk, topic, some, 10);
    }
    for max in [700, 1_000, 5_000] {
        let listed = list(&mut desk, 0, max);
        assert!(listed.iter().map(PendingTimer::due_ms).eq(all.iter().map(|(_, due)| *due)));
    }
}

/// promise: never-early
#[test]
fn a_delayed_message_arrives_at_its_time_and_not_before() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let (begin, mut next) = (desk.now.wall_ms, 0);
    send(&mut desk, topic, &[(1, begin + 5_000), (2, begin + 3_000), (3, begin + 3_000)], 100);
    pass(&mut desk, 2_999);
    assert_eq!(fetch(&mut desk, topic, &mut next), []);
    desk = reopen(desk, config(), false);
    pass(&mut desk, 1);
    let arrived = fetch(&mut desk, topic, &mut next);
    assert_eq!(arrived, [(2, begin + 3_000, begin + 3_000), (3, begin + 3_000, begin + 3_000)]);
    desk = reopen(desk, config(), true);
    pass(&mut desk, 10_000);
    let arrived = fetch(&mut desk, topic, &mut next);
    assert_eq!(arrived, [(1, begin + 5_000, begin + 5_000)]);
    assert_eq!(desk.shard.figures().timers_pending, 0);
}

#[test]
fn a_batch_is_delayed_as_a_whole_or_not_at_all_and_not_for_too_long() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let now = desk.now.wall_ms;
    let day = 86_400_000;
    let refused: [(&[(u64, i64)], &str); 3] = [
        (&[(1, 0), (2, now + 10)], "separate batches"),
        (&[(1, now + 41 * day)], "40 days"),
        (&[(1, -5)], "1970"),
    ];
    for (messages, text) in refused {
        let run = delayed(topic, messages, 100);
        let sent = desk.produce(topic, 0, &run, messages.len() as u32, Flush::Sync);
        let answer = desk.take(sent).unwrap();
        assert_eq!(answer.status, Status::BadRecord);
        let refusal = read_table::<ringmq_schema::connection::Refusal<'_>>(&answer.table).unwrap();
        assert!(refusal.message().unwrap().contains(text), "{:?}", refusal.message());
    }
    send(&mut desk, topic, &[(1, now + 40 * day), (2, 5)], 100);
    // A message that is already due is an ordinary message.
    let run = delayed(topic, &[(3, now), (4, 1)], 100);
    let sent = desk.produce(topic, 0, &run, 2, Flush::Sync);
    desk.handle(ringmq_core::Input::TurnEnd);
    let answer = desk.take(sent).unwrap();
    let table = read_table::<ProduceAnswer<'_>>(&answer.table).unwrap();
    assert!(table.base_offset() < 2);
    assert_eq!(desk.shard.figures().timers_pending, 1);
}

#[test]
fn a_recalled_message_is_not_delivered() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let (due, mut next) = (desk.now.wall_ms + 60_000, 0);
    let positions = send(&mut desk, topic, &[(1, due), (2, due), (3, due + 50)], 100);
    assert_eq!(recall(&mut desk, topic, 2, due, positions[1] + 8), Status::NotFound);
    assert_eq!(recall(&mut desk, topic, 1, due, positions[1]), Status::NotFound);
    assert_eq!(recall(&mut desk, topic, 2, due + 1, positions[1]), Status::NotFound);
    assert_eq!(recall(&mut desk, topic, 2, due, u64::MAX - 7), Status::NotFound);
    assert_eq!(recall(&mut desk, topic, 2, due, positions[1]), Status::Ok);
    assert_eq!(recall(&mut desk, topic, 2, due, positions[1]), Status::NotFound);
    for clean in [false, true] {
        desk = reopen(desk, config(), clean);
        assert_eq!(recall(&mut desk, topic, 2, due, positions[1]), Status::NotFound);
        let listed = list(&mut desk, topic, 1);
        assert_eq!(listed.iter().map(PendingTimer::id_low).collect::<Vec<_>>(), [2, 4]);
    }
    assert_eq!(desk.shard.figures().timers_pending, 2);
    pass(&mut desk, 60_000);
    let arrived: Vec<u64> = fetch(&mut desk, topic, &mut next).iter().map(|m| m.0).collect();
    assert_eq!(arrived, [1]);
    assert_eq!(recall(&mut desk, topic, 1, due, positions[0]), Status::NotFound);
    pass(&mut desk, 60_000);
    assert_eq!(fetch(&mut desk, topic, &mut next).len(), 1);
}

/// Delayed messages in many segments are delivered in order and read from disk, and do not take
/// more memory.
/// promise: live. The device has taken the message, and nobody needed it to be durable yet.
#[test]
fn a_message_that_is_neither_durable_nor_in_memory_is_recalled() {
    // The end of a segment would be a reason to sync.
    let config = ShardConfig { segment_bytes: 1 << 20, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let due = desk.now.wall_ms + 60_000;
    let sent = desk.produce(topic, 0, &delayed(topic, &[(0, due)], 100), 1, Flush::Async);
    desk.handle(ringmq_core::Input::TurnEnd);
    let answer = desk.take(sent).expect("answered");
    let position = read_table::<ProduceAnswer<'_>>(&answer.table).unwrap().position();
    for number in 1..6 {
        desk.produce(topic, 0, &run(topic, 0, number, 1, 10_000), 1, Flush::Async);
        desk.handle(ringmq_core::Input::TurnEnd);
    }
    let figures = desk.shard.figures();
    assert!(figures.flushed <= position && figures.written > position);
    assert_eq!(recall(&mut desk, topic, 0, due, position), Status::Ok);
}

#[test]
fn far_timers_lie_in_the_log_and_arrive_in_order() {
    assert_eq!(deliver_far_timers(true), None, "no timer is copied");
}

#[test]
fn far_timers_that_are_copied_arrive_in_the_order_of_time() {
    assert!(deliver_far_timers(false).is_some());
}

/// Returns how many timers arrived before the first was copied. With `pins_segments`, each segment
/// also has a plain message, so that copying would free nothing.
fn deliver_far_timers(pins_segments: bool) -> Option<usize> {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let plain = desk.create_topic("plain", 1);
    let begin = desk.now.wall_ms;
    let mut model = BTreeMap::new();
    for n in 0..6_000_u64 {
        let due = begin + 100_000 + (mix(n) % 5_000) as i64;
        let position = send(&mut desk, topic, &[(n, due)], 60)[0];
        model.insert((due, position), n);
        if pins_segments {
            desk.produce(plain, 0, &run(plain, 0, n, 1, 60), 1, Flush::Async);
        }
    }
    assert!(desk.files.0.borrow().len() > 100);
    let mut expected: Vec<u64> = model.values().copied().collect();
    let listed: Vec<u64> = list(&mut desk, 0, 700).iter().map(|t| t.id_low() - 1).collect();
    assert_eq!(listed, expected);
    // The result is the same with and without indexes.
    let files = desk.files.deep_copy();
    files.1.borrow_mut().clear();
    let mut bare = Desk::open_at(config(), files, desk.now);
    let listed: Vec<u64> = list(&mut bare, 0, 1000).iter().map(|t| t.id_low() - 1).collect();
    assert_eq!(listed, expected);
    desk = reopen(desk, config(), true);
    assert_eq!(desk.shard.figures().timers_pending, 6_000);
    let (mut next, mut arrived) = (0, Vec::new());
    let (mut last_due, mut before_copies) = (0, None);
    for round in 0..12 {
        let left = begin + 100_000 - desk.now.wall_ms;
        pass(&mut desk, if round == 0 { left as u64 } else { 500 });
        if desk.shard.figures().timers_moved > 0 {
            before_copies.get_or_insert(arrived.len());
        }
        if round % 4 == 2 {
            desk = reopen(desk, config(), round % 8 == 2);
        }
        for (number, due, stored) in fetch(&mut desk, topic, &mut next) {
            assert!(stored >= due && stored - due < 100, "{number}: due {due}, stored {stored}");
            assert!(std::mem::replace(&mut last_due, due) <= due, "in the order of time");
            arrived.push(number);
        }
    }
    // A copy comes after other timers that are due at the same time.
    let count = before_copies.unwrap_or(expected.len());
    assert!(count > 1_000, "only {count} arrived before the first copy");
    assert!(expected[..count] == arrived[..count], "in the order of time and position");
    arrived.sort_unstable();
    expected.sort_unstable();
    assert!(arrived == expected);
    assert_eq!(desk.shard.figures().timers_pending, 0);
    before_copies
}

/// After a restart, delivery and lists continue wherever the first pending message is in its index,
/// also at the beginning of a page.
#[test]
fn delivery_continues_from_the_beginning_of_any_page() {
    // Rows on one page of an index.
    const PER_PAGE: u64 = 255;
    let config = || ShardConfig { segment_bytes: 512 << 10, ..config() };
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let begin = desk.now.wall_ms + 10_000;
    let count = 4 * PER_PAGE + 10;
    let messages: Vec<_> = (0..count).map(|n| (n, begin + n as i64)).collect();
    messages.chunks(100).for_each(|some| drop(send(&mut desk, topic, some, 8)));
    while desk.files.1.borrow().is_empty() {
        desk.produce(topic, 0, &run(topic, 0, 1 << 40, 1, 9_000), 1, Flush::Sync);
        desk.handle(ringmq_core::Input::TurnEnd);
    }
    for max in [PER_PAGE as u32, 2 * PER_PAGE as u32] {
        assert_eq!(list(&mut desk, topic, max).len() as u64, count);
    }
    let mut next = 0;
    fetch(&mut desk, topic, &mut next);
    let mut arrived = 0;
    for over in [PER_PAGE - 1, PER_PAGE, PER_PAGE + 1, 2 * PER_PAGE, 3 * PER_PAGE, 4 * PER_PAGE] {
        let until = begin + over as i64 - 1;
        let left = until - desk.now.wall_ms;
        pass(&mut desk, left as u64);
        arrived += fetch(&mut desk, topic, &mut next).len() as u64;
        assert_eq!(arrived, over);
        desk = reopen(desk, config(), false);
        pass(&mut desk, 1);
        arrived += fetch(&mut desk, topic, &mut next).len() as u64;
        assert_eq!(arrived, over + 1, "after a restart with {over} delivered");
        assert!(desk.shard.figures().index_reads < 20);
    }
}
