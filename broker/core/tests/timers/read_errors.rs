//! A disk that fails its reads delays delayed messages, and loses none.

use super::{config, fetch, recall, run_for, send_delayed};
use crate::harness::TestShard;
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

/// Sends 40 delayed messages, each before enough messages of `filler` to evict it from memory.
/// All are due at `due_ms`. Returns their log positions.
fn send_to_disk(shard: &mut TestShard, topic: u32, filler: u32, due_ms: i64) -> Vec<u64> {
    let mut positions = Vec::new();
    for number in 0..40 {
        positions.extend(send_delayed(shard, topic, &[(number, due_ms)], 100));
        for _ in 0..10 {
            shard.produce_in_turn(filler, 0, 1 << 40, 1, 2_000, Flush::Sync);
        }
    }
    positions
}

#[track_caller]
fn assert_all_delivered(shard: &mut TestShard, topic: u32) {
    let arrived: Vec<u64> = fetch(shard, topic, &mut 0).iter().map(|found| found.0).collect();
    assert!(arrived.iter().copied().eq(0..40), "{arrived:?}");
    assert_eq!(shard.core.metrics().timers_lost, 0);
}

#[test]
fn due_messages_wait_for_the_disk() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let filler = shard.create_topic("filler", 1);
    let due_ms = shard.now.wall_ms + 8_000;
    let positions = send_to_disk(&mut shard, topic, filler, due_ms);
    run_for(&mut shard, 1_000);
    shard.failing_reads = true;
    assert_eq!(recall(&mut shard, topic, 0, due_ms, positions[0]), Status::ReadFailed);
    // More than 255 attempts.
    (0..900).for_each(|_| run_for(&mut shard, 1_000));
    assert_eq!(shard.core.metrics().timers_fired, 0);
    assert!(shard.core.metrics().failing_readers.names().contains(&"timers"));
    shard.failing_reads = false;
    run_for(&mut shard, 40_000);
    assert!(shard.core.metrics().failing_readers.is_empty());
    assert_all_delivered(&mut shard, topic);
}

#[test]
fn an_index_is_rebuilt_only_if_it_stays_unreadable() {
    for (seconds, is_rebuilt) in [(2, false), (10, true)] {
        let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
        let filler = shard.create_topic("filler", 1);
        let due_ms = shard.now.wall_ms + 1_000;
        shard.failing_reads = true;
        // The timers of each sealed segment read its index.
        send_to_disk(&mut shard, topic, filler, due_ms);
        (0..seconds).for_each(|_| run_for(&mut shard, 1_000));
        assert!(shard.core.metrics().failing_readers.names().contains(&"timers"));
        shard.failing_reads = false;
        (0..20).for_each(|_| run_for(&mut shard, 1_000));
        assert_eq!(shard.core.metrics().indexes_rebuilt > 0, is_rebuilt);
        assert_all_delivered(&mut shard, topic);
    }
}

#[test]
fn a_segment_stays_until_its_delayed_messages_can_be_copied() {
    let config = ShardConfig { hole_bytes_min: 8 << 10, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let filler = shard.create_expiring_topic("filler", 1, 5_000);
    let due_ms = shard.now.wall_ms + 200_000;
    let positions = send_to_disk(&mut shard, topic, filler, due_ms);
    shard.unreadable = positions.iter().map(|position| *position..position + 1).collect();
    (0..60).for_each(|_| run_for(&mut shard, 1_000));
    assert_eq!(shard.core.metrics().timers_moved, 0);
    shard.unreadable.clear();
    (0..60).for_each(|_| run_for(&mut shard, 1_000));
    assert!(shard.core.metrics().timers_moved > 0);
    run_for(&mut shard, 90_000);
    assert_all_delivered(&mut shard, topic);
}
