//! When delayed messages are delivered, and how they are listed and recalled.

use super::{config, delayed_batch, fetch, list_timers, recall, reopen, run_for, send_delayed};
use crate::harness::TestShard;
use ringmq_core::ShardConfig;
use ringmq_schema::consume::{OffsetAt, SearchOffsets, SearchOffsetsAnswer, SearchOffsetsArgs};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::produce::{Flush, ProduceAnswer};
use ringmq_schema::timer::PendingTimer;
use std::collections::BTreeMap;

/// promise: never-early
#[test]
fn a_clock_jump_delivers_nothing_early_and_delays_nothing_for_long() {
    let config = ShardConfig { delay_hold_ms: 10_000, ..config() };
    let mut shard = TestShard::empty(config);
    // The runtime reads the clock every second.
    let idle = |shard: &mut TestShard, seconds| (0..seconds).for_each(|_| run_for(shard, 1_000));
    let topic = shard.create_topic("orders", 1);
    let start = shard.now.wall_ms;
    let mut next = 0;
    send_delayed(&mut shard, topic, &[(1, start + 8_000), (2, start + 3_600_000)], 100);
    shard.now.wall_ms += 7_200_000;
    // A message that is sent meanwhile waits too.
    send_delayed(&mut shard, topic, &[(3, start + 9_000)], 100);
    idle(&mut shard, 6);
    assert_eq!(fetch(&mut shard, topic, &mut next), []);
    shard.now.wall_ms -= 7_200_000;
    idle(&mut shard, 3);
    let numbers =
        |arrived: Vec<(u64, i64, i64)>| arrived.iter().map(|message| message.0).collect::<Vec<_>>();
    assert_eq!(numbers(fetch(&mut shard, topic, &mut next)), [1, 3]);
    // The clock jumps and stays there, as after a machine was suspended.
    shard.now.wall_ms += 7_200_000;
    idle(&mut shard, 9);
    assert_eq!(fetch(&mut shard, topic, &mut next), []);
    idle(&mut shard, 3);
    assert_eq!(numbers(fetch(&mut shard, topic, &mut next)), [2]);
}

/// The wrong time stays in the mark of the timers, and in the time index.
#[test]
fn nothing_is_lost_or_early_once_a_wrong_clock_is_corrected() {
    const DAY_MS: i64 = 86_400_000;
    let config = || ShardConfig { delay_hold_ms: 10_000, timers_behind: 2, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let mut next = 0;
    let mut arrived = |shard: &mut TestShard| {
        Vec::from_iter(fetch(shard, topic, &mut next).iter().map(|it| it.0))
    };
    let due = shard.now.wall_ms + DAY_MS / 2;
    send_delayed(&mut shard, topic, &[(0, due)], 100);
    for jump_ms in [DAY_MS, -DAY_MS] {
        shard.now.wall_ms += jump_ms;
        (0..15).for_each(|_| run_for(&mut shard, 1_000));
    }
    assert_eq!(arrived(&mut shard), [0], "no slave has contradicted the clock");

    let due = shard.now.wall_ms + 2_000;
    send_delayed(&mut shard, topic, &[(1, due), (2, due)], 100);
    let third = delayed_batch(topic, &[(3, due + 1_000)], 100);
    let rejected = shard.try_store(topic, 0, &third, 1);
    assert_eq!(rejected.status, Status::Busy);
    assert!(rejected.error_message().contains("max_timers_behind"));
    shard = reopen(shard, config(), false);
    run_for(&mut shard, 1_999);
    assert!(arrived(&mut shard).is_empty());
    run_for(&mut shard, 500);
    assert_eq!(arrived(&mut shard), [1, 2]);
    shard.store(topic, 0, &third, 1);
    run_for(&mut shard, 1_000);
    assert_eq!(arrived(&mut shard), [3]);

    let queues = [OffsetAt::new(topic, 0, due)];
    let response = shard.call(Opcode::SearchOffsets, &[], |fbb| {
        let queues = Some(fbb.create_vector(&queues));
        SearchOffsets::create(fbb, &SearchOffsetsArgs { queues })
    });
    let found = response.read_ok::<SearchOffsetsAnswer>().queues().unwrap().get(0);
    assert_eq!(Status::from_code(found.status()), Status::Ok);
    assert!(found.offset() <= 1, "a search by time may begin early, but skips nothing");
}

#[test]
fn the_delayed_messages_of_a_deleted_topic_are_not_listed() {
    let (mut shard, kept) = TestShard::with_topic(config(), "orders", 1);
    let deleted = shard.create_topic("gone", 1);
    let due = shard.now.wall_ms + 60_000;
    send_delayed(&mut shard, deleted, &[(0, due)], 10);
    send_delayed(&mut shard, kept, &[(1, due + 1)], 10);
    shard.delete_topic("gone");
    let listed = list_timers(&mut shard, 0, 1);
    assert_eq!(Vec::from_iter(listed.iter().map(PendingTimer::topic)), [kept]);
}

#[test]
fn all_delayed_messages_are_listed_however_many_there_are() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = shard.now.wall_ms + 60_000;
    let all: Vec<(u64, i64)> = (0..2_500).map(|number| (number, due + number as i64)).collect();
    for batch in all.chunks(50) {
        send_delayed(&mut shard, topic, batch, 10);
    }
    for max in [700, 1_000, 5_000] {
        let listed = list_timers(&mut shard, 0, max);
        assert!(listed.iter().map(PendingTimer::due_ms).eq(all.iter().map(|(_, due)| *due)));
    }
}

/// promise: never-early
#[test]
fn a_delayed_message_arrives_at_its_time_and_not_before() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let start = shard.now.wall_ms;
    let mut next = 0;
    send_delayed(
        &mut shard,
        topic,
        &[(1, start + 5_000), (2, start + 3_000), (3, start + 3_000)],
        100,
    );
    run_for(&mut shard, 2_999);
    assert_eq!(fetch(&mut shard, topic, &mut next), []);
    shard = reopen(shard, config(), false);
    run_for(&mut shard, 1);
    let arrived = fetch(&mut shard, topic, &mut next);
    assert_eq!(arrived, [(2, start + 3_000, start + 3_000), (3, start + 3_000, start + 3_000)]);
    shard = reopen(shard, config(), true);
    run_for(&mut shard, 10_000);
    let arrived = fetch(&mut shard, topic, &mut next);
    assert_eq!(arrived, [(1, start + 5_000, start + 5_000)]);
    assert_eq!(shard.core.metrics().timers_pending, 0);
}

#[test]
fn a_batch_is_delayed_as_a_whole_or_not_at_all_and_not_for_too_long() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let now = shard.now.wall_ms;
    let day = 86_400_000;
    let rejected: [(&[(u64, i64)], &str); 3] = [
        (&[(1, 0), (2, now + 10)], "separate batches"),
        (&[(1, now + 41 * day)], "40 days"),
        (&[(1, -5)], "1970"),
    ];
    for (messages, text) in rejected {
        let run = delayed_batch(topic, messages, 100);
        let sent = shard.produce(topic, 0, &run, messages.len() as u32, Flush::Sync);
        let response = shard.take_response(sent).unwrap();
        assert_eq!(response.status, Status::BadRecord);
        let error = response.read::<ringmq_schema::connection::Refusal>();
        assert!(error.message().unwrap().contains(text), "{:?}", error.message());
    }
    send_delayed(&mut shard, topic, &[(1, now + 40 * day), (2, 5)], 100);
    run_for(&mut shard, 1);
    // A message that is already due is an ordinary message.
    let run = delayed_batch(topic, &[(3, now), (4, 1)], 100);
    let response = shard.try_store(topic, 0, &run, 2);
    let table = response.read::<ProduceAnswer>();
    assert!(table.base_offset() < 2);
    assert_eq!(shard.core.metrics().timers_pending, 1);
}

/// promise: fifo
#[test]
fn a_message_that_is_due_on_arrival_follows_those_that_wait_for_the_same_time() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = shard.now.wall_ms + 50;
    // More than one step delivers.
    for first in (0..1_000).step_by(50) {
        let batch: Vec<_> = (first..first + 50).map(|number| (number, due)).collect();
        send_delayed(&mut shard, topic, &batch, 10);
    }
    shard.now.wall_ms = due;
    shard.now.mono_us += 50_000;
    shard.store(topic, 0, &delayed_batch(topic, &[(1_000, due)], 10), 1);
    run_for(&mut shard, 1_000);
    assert!(fetch(&mut shard, topic, &mut 0).iter().map(|it| it.0).eq(0..=1_000));
}

#[test]
fn a_recalled_message_is_not_delivered() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = shard.now.wall_ms + 60_000;
    let mut next = 0;
    let positions = send_delayed(&mut shard, topic, &[(1, due), (2, due), (3, due + 50)], 100);
    assert_eq!(recall(&mut shard, topic, 2, due, positions[1] + 8), Status::NotFound);
    assert_eq!(recall(&mut shard, topic, 1, due, positions[1]), Status::NotFound);
    assert_eq!(recall(&mut shard, topic, 2, due + 1, positions[1]), Status::NotFound);
    assert_eq!(recall(&mut shard, topic, 2, due, u64::MAX - 7), Status::NotFound);
    assert_eq!(recall(&mut shard, topic, 2, due, positions[1]), Status::Ok);
    assert_eq!(recall(&mut shard, topic, 2, due, positions[1]), Status::NotFound);
    for clean in [false, true] {
        shard = reopen(shard, config(), clean);
        assert_eq!(recall(&mut shard, topic, 2, due, positions[1]), Status::NotFound);
        let listed = list_timers(&mut shard, topic, 1);
        assert_eq!(listed.iter().map(PendingTimer::id_low).collect::<Vec<_>>(), [2, 4]);
    }
    assert_eq!(shard.core.metrics().timers_pending, 2);
    run_for(&mut shard, 60_000);
    let arrived: Vec<u64> = fetch(&mut shard, topic, &mut next).iter().map(|m| m.0).collect();
    assert_eq!(arrived, [1]);
    assert_eq!(recall(&mut shard, topic, 1, due, positions[0]), Status::NotFound);
    run_for(&mut shard, 60_000);
    assert_eq!(fetch(&mut shard, topic, &mut next).len(), 1);
}

/// promise: live. The device has written the message, and nothing has required a sync yet.
#[test]
fn a_message_that_is_neither_durable_nor_in_memory_is_recalled() {
    // Large segments, because a segment roll would trigger a sync.
    let config = ShardConfig { segment_bytes: 1 << 20, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let due = shard.now.wall_ms + 60_000;
    let sent = shard.produce(topic, 0, &delayed_batch(topic, &[(0, due)], 100), 1, Flush::Async);
    let response = shard.response_after_turn(sent);
    let position = response.read::<ProduceAnswer>().position();
    for number in 1..6 {
        shard.produce_in_turn(topic, 0, number, 1, 10_000, Flush::Async);
    }
    let metrics = shard.core.metrics();
    assert!(metrics.flushed <= position && metrics.written > position);
    assert_eq!(recall(&mut shard, topic, 0, due, position), Status::Ok);
}

#[test]
fn far_future_timers_stay_in_the_log_and_arrive_in_order() {
    assert_eq!(timers_fired_before_first_copy(true), None, "no timer is copied");
}

#[test]
fn far_future_timers_that_are_copied_arrive_in_due_time_order() {
    assert!(timers_fired_before_first_copy(false).is_some());
}

/// Returns how many timers arrived before the first was copied. With `pins_segments`, each segment
/// also has a plain message, so that copying would free nothing.
fn timers_fired_before_first_copy(pins_segments: bool) -> Option<usize> {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let plain = shard.create_topic("plain", 1);
    let start = shard.now.wall_ms;
    let mut model = BTreeMap::new();
    for n in 0..6_000_u64 {
        let due = start + 100_000 + (mix_bits(n) % 5_000) as i64;
        let position = send_delayed(&mut shard, topic, &[(n, due)], 60)[0];
        model.insert((due, position), n);
        if pins_segments {
            shard.produce_numbered(plain, 0, n, 1, 60, Flush::Async);
        }
    }
    assert!(shard.files.0.borrow().len() > 100);
    let expected: Vec<u64> = model.values().copied().collect();
    let listed: Vec<u64> = list_timers(&mut shard, 0, 700).iter().map(|t| t.id_low() - 1).collect();
    assert_eq!(listed, expected);
    // The result is the same with and without indexes.
    let files = shard.files.deep_copy();
    files.1.borrow_mut().clear();
    let mut unindexed = TestShard::open_at(config(), files, shard.now);
    let listed: Vec<u64> =
        list_timers(&mut unindexed, 0, 1000).iter().map(|t| t.id_low() - 1).collect();
    assert_eq!(listed, expected);
    shard = reopen(shard, config(), true);
    assert_eq!(shard.core.metrics().timers_pending, 6_000);
    let mut next = 0;
    let mut arrived = Vec::new();
    let mut last_due = 0;
    let mut before_copies = None;
    for round in 0..12 {
        let remaining_ms = start + 100_000 - shard.now.wall_ms;
        run_for(&mut shard, if round == 0 { remaining_ms as u64 } else { 500 });
        if shard.core.metrics().timers_moved > 0 {
            before_copies.get_or_insert(arrived.len());
        }
        if round % 4 == 2 {
            shard = reopen(shard, config(), round % 8 == 2);
        }
        for (number, due, stored) in fetch(&mut shard, topic, &mut next) {
            assert!(stored >= due && stored - due < 100, "{number}: due {due}, stored {stored}");
            assert!(std::mem::replace(&mut last_due, due) <= due, "in the order of time");
            arrived.push(number);
        }
    }
    let count = before_copies.unwrap_or(expected.len());
    assert!(count > 1_000, "only {count} arrived before the first copy");
    assert!(arrived == expected, "in the order of time and position");
    assert_eq!(shard.core.metrics().timers_pending, 0);
    before_copies
}

/// After a restart, delivery and listing resume wherever the first pending message is in its index,
/// also at the beginning of a page.
#[test]
fn delivery_resumes_at_any_index_page_boundary() {
    // Rows on one page of an index.
    const PER_PAGE: u64 = 255;
    let config = || ShardConfig { segment_bytes: 512 << 10, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let start = shard.now.wall_ms + 10_000;
    let count = 4 * PER_PAGE + 10;
    let messages: Vec<_> = (0..count).map(|n| (n, start + n as i64)).collect();
    messages.chunks(100).for_each(|batch| drop(send_delayed(&mut shard, topic, batch, 8)));
    while shard.files.1.borrow().is_empty() {
        shard.produce_in_turn(topic, 0, 1 << 40, 1, 9_000, Flush::Sync);
    }
    for max in [PER_PAGE as u32, 2 * PER_PAGE as u32] {
        assert_eq!(list_timers(&mut shard, topic, max).len() as u64, count);
    }
    let mut next = 0;
    fetch(&mut shard, topic, &mut next);
    let mut arrived = 0;
    for due_count in
        [PER_PAGE - 1, PER_PAGE, PER_PAGE + 1, 2 * PER_PAGE, 3 * PER_PAGE, 4 * PER_PAGE]
    {
        let until = start + due_count as i64 - 1;
        let remaining_ms = until - shard.now.wall_ms;
        run_for(&mut shard, remaining_ms as u64);
        arrived += fetch(&mut shard, topic, &mut next).len() as u64;
        assert_eq!(arrived, due_count);
        shard = reopen(shard, config(), false);
        run_for(&mut shard, 1);
        arrived += fetch(&mut shard, topic, &mut next).len() as u64;
        assert_eq!(arrived, due_count + 1, "after a restart with {due_count} delivered");
        assert!(shard.core.metrics().index_reads < 20);
    }
}

#[test]
fn listing_a_small_topic_skips_the_delayed_messages_of_others() {
    let (mut shard, large) = TestShard::with_topic(config(), "large", 1);
    let [small, empty] = ["small", "empty"].map(|name| shard.create_topic(name, 1));
    let due = shard.now.wall_ms + 1_000_000;
    for first in (0..10_000).step_by(20) {
        let messages: Vec<_> = (first..first + 20).map(|n| (n, due + n as i64)).collect();
        send_delayed(&mut shard, large, &messages, 100);
    }
    send_delayed(&mut shard, small, &[(10_000, due + 5_000)], 100);
    run_for(&mut shard, 1_000);
    let check = |shard: &mut TestShard| {
        let [all, one, none] = [large, small, empty].map(|topic| {
            let before = shard.core.metrics().read_bytes;
            let found = list_timers(shard, topic, 1_000).len();
            (found, shard.core.metrics().read_bytes - before)
        });
        assert_eq!([all.0, one.0, none.0], [10_000, 1, 0]);
        assert!(one.1.max(none.1) < all.1 / 4, "{one:?} and {none:?} of {all:?}");
    };
    check(&mut shard);
    // A crash replays the message, and a stop writes a snapshot after it.
    for clean in [false, true] {
        shard = reopen(shard, config(), clean);
        run_for(&mut shard, 1_000);
        check(&mut shard);
    }
}

#[test]
fn a_message_that_replay_did_not_count_is_listed() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = shard.now.wall_ms + 1_000_000;
    let position = send_delayed(&mut shard, topic, &[(0, due)], 100)[0];
    while shard.files.1.borrow().is_empty() {
        shard.produce_in_turn(topic, 0, 1 << 40, 1, 2_000, Flush::Sync);
    }
    // The index has the message, and its record is corrupt only during the start.
    let intact = shard.files.read_bytes(position, 64);
    shard.files.write(position, &[0x5a; 64]);
    let mut shard = reopen(shard, config(), false);
    shard.files.write(position, &intact);
    assert_eq!(shard.core.metrics().timers_pending, 0);
    assert_eq!(list_timers(&mut shard, topic, 10).len(), 1);
}
