//! Producing to one shard, and fetching from it.

use crate::harness::{FilterSpec, TestShard, body_numbers, build_batch, config, fetch_from};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::produce::{Flush, ProduceAnswer};

#[test]
fn a_message_comes_out_as_it_went_in() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 4);
    let response = shard.try_store(topic, 1, &build_batch(topic, 1, 100, 3, 1000), 3);
    assert_eq!(response.status, Status::Ok);
    assert_eq!(response.read::<ProduceAnswer>().base_offset(), 0);
    let response = shard.fetch_at_once(topic, 1, 0);
    assert_eq!(body_numbers(&response.records), [100, 101, 102]);
    assert_eq!(response.first_queue().unwrap().next_offset(), 3);
}

/// promise: ack-is-durable, prefix
#[test]
fn nothing_is_acknowledged_or_visible_before_its_write_completes() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let fetch = shard.fetch(&[fetch_from(topic, 0, 0)], 10_000);
    shard.hold_writes = true;
    let sent = shard.produce_in_turn(topic, 0, 1, 1, 10, Flush::Sync);
    assert!(shard.take_response(sent).is_none() && shard.take_response(fetch).is_none());
    shard.finish_writes();
    assert!(shard.take_response(sent).is_some());
    assert_eq!(body_numbers(&shard.take_response(fetch).unwrap().records), [1]);
}

#[test]
fn a_waiting_consumer_makes_async_messages_durable_at_once() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let sent = shard.produce_in_turn(topic, 0, 1, 1, 10, Flush::Async);
    assert!(shard.take_response(sent).is_some());
    assert_eq!(shard.syncs, 0, "no consumer waits");
    let fetch = shard.fetch(&[fetch_from(topic, 0, 0)], 10_000);
    shard.handle(Input::TurnEnd);
    assert_eq!(shard.syncs, 1);
    assert_eq!(body_numbers(&shard.take_response(fetch).unwrap().records), [1]);
    shard.produce_in_turn(topic, 0, 2, 1, 10, Flush::Async);
    assert_eq!(shard.syncs, 1);
    shard.advance(500);
    assert_eq!(shard.syncs, 2, "after 500 ms in any case");
}

/// A large sync would delay the writes that follow it.
#[test]
fn async_messages_are_made_durable_in_small_parts() {
    let config = ShardConfig { segment_bytes: 64 << 20, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    for number in 0..100 {
        let sent = shard.produce_numbered(topic, 0, number, 1, 100_000, Flush::Async);
        assert_eq!(shard.response_after_turn(sent).status, Status::Ok);
        // No time has passed.
        let metrics = shard.core.metrics();
        assert!(metrics.written - metrics.flushed < 1 << 20, "after {number} messages");
    }
    assert!(shard.syncs < 12, "{}", shard.syncs);
}

#[test]
fn small_records_are_collected_while_writes_are_in_flight() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    shard.hold_writes = true;
    let before = shard.writes.len();
    for n in 0..100 {
        shard.produce_in_turn(topic, 0, n, 1, 500, Flush::Sync);
    }
    assert_eq!(shard.writes.len() - before, 2, "two small units are in flight");
    shard.finish_writes();
    shard.finish_writes();
    assert_eq!(shard.writes.len() - before, 3, "and the other 98 were sent together");
    assert_eq!(shard.responses.len(), 100);
}

#[test]
fn everything_is_there_after_a_restart_across_segments() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 2);
    let files = shard.files.clone();
    for n in 0..400 {
        let queue = (n % 2) as u32;
        shard.produce_in_turn(topic, queue, n * 10, 10, 1000, Flush::Default);
    }
    assert!(shard.responses.iter().all(|a| a.status == Status::Ok));
    assert!(files.0.borrow().len() > 4);
    let mut shard = TestShard::open(config(), files);
    assert_eq!(shard.core.metrics().replayed, 4000 + 2);
    for queue in 0..2u32 {
        let mut all = Vec::new();
        let mut offset = 0;
        while offset < 2000 {
            let response = shard.fetch_in_turn(topic, queue, offset);
            let next = response.first_queue().unwrap().next_offset();
            assert!(next > offset);
            all.extend(body_numbers(&response.records));
            offset = next;
        }
        let expected: Vec<u64> = (0..400)
            .filter(|n| n % 2 == u64::from(queue))
            .flat_map(|n| n * 10..n * 10 + 10)
            .collect();
        assert_eq!(all, expected);
    }
    assert!(shard.reads > 0, "the tail in memory is empty after a restart");
}

#[test]
fn filters_skip_messages_that_do_not_match() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    shard.produce_in_turn(topic, 0, 0, 10, 10, Flush::Sync);
    let filters = [FilterSpec::TagHashes(&[ringmq_schema::record::tag_hash("odd")])];
    let response =
        shard.call_fetch(&[FetchQueue::new(topic, 0, 0, 0, 1, 0)], &filters, FetchArgs::default());
    assert_eq!(body_numbers(&response.records), [1, 3, 5, 7, 9]);
    assert_eq!(response.first_queue().unwrap().next_offset(), 10);
}

#[test]
fn a_failed_write_stops_writing_but_not_reading() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    shard.produce_in_turn(topic, 0, 1, 1, 10, Flush::Sync);
    shard.hold_writes = true;
    let lost = shard.produce_in_turn(topic, 0, 2, 1, 10, Flush::Sync);
    let write = shard.held_writes[0];
    let error = ringmq_core::DiskError { operation: "write".into(), reason: "EIO".into() };
    shard.handle(Input::Written { write, result: Err(error) });
    assert_eq!(shard.take_response(lost).unwrap().status, Status::ShardFailed);
    let after = shard.produce_numbered(topic, 0, 3, 1, 10, Flush::Sync);
    assert_eq!(shard.take_response(after).unwrap().status, Status::ShardFailed);
    assert_eq!(body_numbers(&shard.fetch_at_once(topic, 0, 0).records), [1]);
    assert!(!shard.core.is_ready());
}

#[test]
fn stop_makes_everything_durable_and_an_idle_shard_writes_nothing() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    shard.produce_in_turn(topic, 0, 1, 1, 10, Flush::Async);
    shard.advance(500);
    shard.advance(500);
    let writes = shard.writes.len();
    shard.advance_in_steps(10, 1000);
    assert_eq!(shard.writes.len(), writes);
    shard.produce_in_turn(topic, 0, 2, 1, 10, Flush::Async);
    shard.handle(Input::Stop);
    assert!(shard.stopped);
    let metrics = shard.core.metrics();
    assert_eq!(metrics.flushed, metrics.appended);
}

/// promise: bounded. If the disk has no space for the next segment, nothing that is stored is lost.
#[test]
fn a_segment_that_cannot_be_created_is_tried_again() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    for number in 0..20 {
        shard.create_topic(&format!("old-{number}"), 1);
    }
    shard.disk_full = true;
    let mut stored = 0;
    let rejected = loop {
        let sent = shard.produce_in_turn(topic, 0, stored, 1, 100_000, Flush::Sync);
        match shard.take_response(sent) {
            Some(response) if response.status == Status::Ok => stored += 1,
            Some(response) => break response.status,
            // It was accepted into memory, for the segment that does not exist yet.
            None => {}
        }
        assert!(stored < 100);
    };
    assert_eq!(rejected, Status::DiskFull);
    assert!(shard.core.failure().is_none());
    assert!(!body_numbers(&shard.fetch_at_once(topic, 0, 0).records).is_empty(), "reads continue");
    // Records that may free space are accepted and durable: some kilobytes are reserved for them.
    (0..20).for_each(|number| shard.delete_topic(&format!("old-{number}")));
    assert!(shard.disk_full);
    shard.disk_full = false;
    // While creating the segment is retried, it is unknown whether there is space, so messages for
    // it are still rejected.
    shard.hold_segments = true;
    shard.advance(1000);
    let sent = shard.produce_numbered(topic, 0, stored, 1, 100_000, Flush::Sync);
    assert_eq!(shard.take_response(sent).map(|response| response.status), Some(Status::DiskFull));
    shard.finish_segments();
    shard.store_numbered(topic, 0, 1, 1, 10);
}

/// promise: bounded. Index rows that are not written yet stay in memory, and their number is
/// limited.
#[test]
fn messages_wait_while_too_many_segments_have_no_index() {
    let limited = ringmq_core::ShardConfig { unindexed_segments: 2, ..config() };
    let (mut shard, topic) = TestShard::with_topic(limited, "orders", 1);
    let mut number = 0;
    let mut produce = |shard: &mut TestShard| {
        let sent = shard.produce_numbered(topic, 0, number, 1, 100_000, Flush::Sync);
        number += 1;
        shard.response_after_turn(sent).status
    };
    shard.hold_indexes = true;
    let accepted = (0..1000).take_while(|_| produce(&mut shard) == Status::Ok).count();
    // A segment holds ten messages. One segment is being indexed, and two wait.
    assert!((30..40).contains(&accepted), "{accepted}");
    assert_eq!(produce(&mut shard), Status::Busy);
    shard.hold_indexes = false;
    shard.finish_indexes(true);
    shard.advance_in_steps(10, 1);
    assert_eq!(produce(&mut shard), Status::Ok);
}

/// promise: isolation. A filter skips a bounded part of the log per step, and its consumer
/// continues from there at once.
#[test]
fn a_filter_that_matches_nothing_returns_the_offset_where_it_stopped() {
    let config = ringmq_core::ShardConfig { tail_cache_bytes: 64 << 20, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    for n in 0..60 {
        shard.produce_in_turn(topic, 0, n * 1000, 1000, 8, Flush::Sync);
    }
    let mut next_from = |offset: u64| {
        let filters = [FilterSpec::TagHashes(&[1u32])];
        let args = FetchArgs { wait_ms: 10_000, ..FetchArgs::default() };
        let sent = shard.send_fetch(&[FetchQueue::new(topic, 0, offset, 0, 1, 0)], &filters, args);
        let response = shard.take_response(sent)?;
        Some(response.first_queue().unwrap().next_offset())
    };
    assert_eq!(next_from(0), Some(50_000), "at once, not when the wait is over");
    assert_eq!(next_from(50_000), None, "the rest was examined, so the fetch waits for more");
}
