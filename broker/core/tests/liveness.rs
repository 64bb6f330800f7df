//! Messages that are ready are delivered (promise: live): no fetch waits for a read that is never
//! started, or for a wake-up that never comes. After each step the harness checks the shard for
//! such waiters ([`ringmq_core::Shard::describe_lost_wake_ups`]).

use crate::harness::{TestResponse, TestShard, body_numbers, build_batch, fetch_from};
use ringmq_core::ShardConfig;
use ringmq_schema::consume::FetchArgs;
use ringmq_schema::produce::Flush;

const BATCH: u64 = 100;

/// The tail cache begins inside a sealed segment, wherever the log ends.
fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 2 << 20,
        unit_bytes: 64 << 10,
        tail_cache_bytes: 3 << 20,
        read_cache_bytes: 0,
        transfer_bytes_min: 8 << 10,
        fetch_bytes: 128 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

fn produce(
    shard: &mut TestShard,
    topic: u32,
    queue: u32,
    messages: std::ops::Range<u64>,
    bytes: usize,
) {
    for first in messages.step_by(BATCH as usize) {
        shard.store_numbered(topic, queue, first, BATCH, bytes);
    }
}

/// Fetches one queue, and waits if there are no messages.
fn fetch(shard: &mut TestShard, topic: u32, queue: u32, offset: u64) -> TestResponse {
    let sent = shard.fetch(&[fetch_from(topic, queue, offset)], 10_000);
    shard
        .take_response(sent)
        .unwrap_or_else(|| panic!("no answer at {offset}, and a message is ready"))
}

fn read_all(shard: &mut TestShard, topic: u32, queue: u32, end: u64) {
    let mut next = 0;
    while next < end {
        for number in body_numbers(&fetch(shard, topic, queue, next).records) {
            assert_eq!(number, next);
            next += 1;
        }
    }
}

#[test]
fn a_consumer_moves_from_file_to_memory_inside_a_sealed_segment() {
    for transfer_bytes_min in [8 << 10, 0] {
        let config = ShardConfig { transfer_bytes_min, ..config() };
        let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
        produce(&mut shard, topic, 0, 0..20_000, 300);
        read_all(&mut shard, topic, 0, 20_000);
        assert_eq!(shard.transfers > 0, transfer_bytes_min > 0);
    }
}

/// Two consumers read at the same offset. When the second one comes, the position of the record is
/// still known, but the page of the index with that position is no longer in memory.
#[test]
fn a_record_in_memory_is_sent_even_if_its_index_page_is_not_in_memory() {
    for transfer_bytes_min in [8 << 10, 0] {
        let config = ShardConfig { transfer_bytes_min, index_cache_bytes: 512 << 10, ..config() };
        let mut shard = TestShard::empty(config);
        let [orders, other] = ["orders", "other"].map(|name| shard.create_topic(name, 1));
        produce(&mut shard, other, 0, 0..40_000, 8);
        produce(&mut shard, orders, 0, 0..10_000, 300);
        // This offset is in the sealed segment in which the tail cache begins.
        let offset = 5_000;
        assert_eq!(body_numbers(&fetch(&mut shard, orders, 0, offset).records)[0], offset);
        read_all(&mut shard, other, 0, 40_000);
        assert_eq!(body_numbers(&fetch(&mut shard, orders, 0, offset).records)[0], offset);
    }
}

/// A fetch that waits for many bytes waits for new messages, not for messages on the disk.
#[test]
fn a_fetch_does_not_wait_for_bytes_that_are_on_the_disk() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 2);
    produce(&mut shard, topic, 0, 0..20_000, 300);
    produce(&mut shard, topic, 1, 0..100, 8);
    for _ in 0..8 {
        let queues = [0, 1].map(|queue| fetch_from(topic, queue, 0));
        let args = FetchArgs { wait_ms: 10_000, min_bytes: 100 << 10, ..FetchArgs::default() };
        let sent = shard.send_fetch(&queues, &[], args);
        assert!(!shard.take_response(sent).expect("answered at once").records.is_empty());
    }
}

#[test]
fn a_fetch_that_waits_for_a_deleted_topic_returns_at_once() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let sent = shard.fetch(&[fetch_from(topic, 0, 0)], 10_000);
    assert!(shard.take_response(sent).is_none());
    shard.delete_topic("orders");
    assert!(shard.take_response(sent).is_some());
}

#[test]
fn a_fetch_whose_wake_up_was_lost_is_found_and_counted() {
    let (mut shard, topic) = TestShard::with_topic(crate::harness::config(), "orders", 1);
    let fetch = shard.fetch(&[fetch_from(topic, 0, 0)], 10_000);
    shard.advance(1);
    shard.checks_liveness = false;
    shard.core.inject_lost_wake_ups(topic, 0);
    shard.produce_in_turn(topic, 0, 0, 1, 8, Flush::Sync);
    assert!(shard.take_response(fetch).is_none());
    assert_eq!(shard.core.describe_lost_wake_ups().len(), 1);
    shard.advance(1000);
    assert_eq!(
        shard.take_response(fetch).unwrap().records.len(),
        build_batch(topic, 0, 0, 1, 8).len()
    );
    assert_eq!(
        (shard.core.describe_lost_wake_ups().len(), shard.core.metrics().stalled_fetches),
        (0, 1)
    );
}
