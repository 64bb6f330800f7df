//! Holes are punched where expired messages lie among retained ones.

use super::{
    QUEUES, assert_all_readable, config, copy_files, fill, fill_batched, read_all,
    reopen_with_and_without_indexes, stop_cleanly,
};
use crate::harness::{MemoryFiles, TestShard, body_numbers, fetch_from};
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;

/// Two topics alternate, and one expires early. Its ranges of the log become holes, and the other
/// topic stays readable.
#[test]
fn expired_messages_between_kept_ones_become_holes() {
    let config = ShardConfig { retention_ms: 0, hole_bytes_min: 16 << 10, ..config() };
    let (mut shard, kept) = TestShard::with_topic(config.clone(), "kept", QUEUES);
    let short = shard.create_expiring_topic("short", QUEUES, 2_000);
    for n in 0..40 {
        fill(&mut shard, kept, n * 30..n * 30 + 30, 500);
        fill(&mut shard, short, n * 30..n * 30 + 30, 500);
    }
    let (before, _) = read_all(&mut shard, short, 0);
    assert!(before.len() > 300);
    shard.advance_in_steps(60, 1000);
    let metrics = shard.core.metrics();
    assert_eq!(metrics.segments_retired, 0, "the other topic has something in each");
    assert!(metrics.punched_bytes > 2 << 20, "{}", metrics.punched_bytes);
    assert_all_readable(&mut shard, kept, 1200);
    let (after, lost) = read_all(&mut shard, short, 0);
    assert!(lost.is_empty() && after.len() < 200, "{} {lost:?}", after.len());
    let report = shard.verify_log_offline();
    assert!(!report.is_corrupt(), "{:?}", report.losses);
    assert!(report.hole_bytes >= metrics.punched_bytes, "{}", report.hole_bytes);
    // What has expired stays expired without the indexes, and after the clock was set back.
    for mut shard in reopen_with_and_without_indexes(&shard, &config) {
        assert_all_readable(&mut shard, kept, 1200);
        let (again, lost) = read_all(&mut shard, short, 0);
        assert!(lost.is_empty(), "{lost:?}");
        assert!(after.iter().all(|(at, number)| again.get(at) == Some(number)));
        stop_cleanly(&mut shard);
        let mut shard = TestShard::open(config.clone(), shard.files);
        assert_all_readable(&mut shard, kept, 1200);
        assert_eq!(shard.core.corrupt_ranges(), []);
    }
}

/// The log begins with messages that are kept forever. Expired messages after them still free their
/// space, as fast as new segments are created.
#[test]
fn expired_messages_after_kept_ones_become_holes() {
    let config = ShardConfig { retention_ms: 0, hole_bytes_min: 16 << 10, ..config() };
    let (mut shard, kept) = TestShard::with_topic(config.clone(), "kept", QUEUES);
    let short = shard.create_expiring_topic("short", QUEUES, 1_000);
    fill(&mut shard, kept, 0..30, 500);
    fill(&mut shard, short, 0..3000, 500);
    shard.advance_in_steps(8, 1000);
    let metrics = shard.core.metrics();
    assert_eq!(metrics.segments_retired, 0, "the first is needed");
    let fraction = metrics.punched_bytes as f64 / metrics.appended as f64;
    assert!(fraction > 0.8, "{fraction}");
    let report = shard.verify_log_offline();
    assert!(!report.is_corrupt(), "{:?}", report.losses);
    for mut shard in reopen_with_and_without_indexes(&shard, &config) {
        assert_all_readable(&mut shard, kept, 30);
        // Later messages free their space too, and the records about holes do not fill the log.
        let begin = shard.core.metrics().appended;
        fill(&mut shard, short, 3000..3600, 500);
        shard.advance_in_steps(60, 1000);
        let metrics = shard.core.metrics();
        let grown = metrics.appended - begin;
        assert!(grown < 3 << 20, "{grown}");
        let fraction = metrics.punched_bytes as f64 / grown as f64;
        assert!(fraction > 0.7, "{fraction}");
        assert_all_readable(&mut shard, kept, 30);
        assert!(!shard.verify_log_offline().is_corrupt());
    }
}

/// With the default `hole_bytes_min`, retained messages that lie far apart pin only their own
/// blocks.
#[test]
fn one_retained_message_per_mebibyte_does_not_pin_the_others() {
    let defaults = ShardConfig::new(0, 1, 77);
    let config = ShardConfig {
        retention_ms: 0,
        segment_bytes: 4 << 20,
        snapshot_bytes: 1 << 20,
        hole_bytes_min: defaults.hole_bytes_min,
        ..config()
    };
    let (mut shard, kept) = TestShard::with_topic(config.clone(), "kept", QUEUES);
    let short = shard.create_expiring_topic("short", QUEUES, 1_000);
    for n in 0..30 {
        fill(&mut shard, kept, n..n + 1, 100);
        fill(&mut shard, short, n * 30..n * 30 + 30, 30_000);
    }
    shard.advance_in_steps(20, 1000);
    let metrics = shard.core.metrics();
    assert_eq!(metrics.segments_retired, 0);
    let fraction = metrics.punched_bytes as f64 / metrics.appended as f64;
    assert!(fraction > 0.6, "{fraction}");
    for mut shard in reopen_with_and_without_indexes(&shard, &config) {
        assert_all_readable(&mut shard, kept, 30);
    }
}

/// The first unit of a segment is never punched. It is small, however many messages arrive
/// together.
#[test]
fn a_segment_that_expired_keeps_one_block_while_an_earlier_one_is_needed() {
    let config = ShardConfig {
        retention_ms: 0,
        segment_bytes: 1 << 20,
        unit_bytes: 512 << 10,
        snapshot_bytes: 1 << 20,
        hole_bytes_min: 64 << 10,
        ..config()
    };
    let (mut shard, kept) = TestShard::with_topic(config.clone(), "kept", QUEUES);
    let short = shard.create_expiring_topic("short", QUEUES, 1_000);
    fill(&mut shard, kept, 0..1, 100);
    fill(&mut shard, short, 0..100, 200_000);
    shard.advance_in_steps(40, 1000);
    let metrics = shard.core.metrics();
    assert_eq!(metrics.segments_retired, 0);
    let left = shard.used_bytes() as f64 / metrics.appended as f64;
    assert!(left < 0.3, "{left}");
    for mut shard in reopen_with_and_without_indexes(&shard, &config) {
        assert_all_readable(&mut shard, kept, 1);
    }
}

/// When messages become holes, their rows are removed from the index. Consumers notice nothing.
#[test]
fn an_index_becomes_smaller_with_its_segment() {
    let config = ShardConfig {
        retention_ms: 0,
        hole_bytes_min: 16 << 10,
        segment_bytes: 1 << 20,
        ..config()
    };
    let (mut shard, kept) = TestShard::with_topic(config.clone(), "kept", QUEUES);
    let short = shard.create_expiring_topic("short", QUEUES, 60_000);
    fill(&mut shard, kept, 0..30, 8);
    fill_batched(&mut shard, short, 0..24_000, 8, 60);
    let bytes = |shard: &TestShard| shard.files.1.borrow().values().map(Vec::len).sum::<usize>();
    let before = bytes(&shard);
    // A fetch that needs an index while it is replaced waits for the new one.
    shard.hold_indexes = true;
    for _ in 0..120 {
        if shard.held_indexes.is_empty() {
            shard.advance(1000);
        }
    }
    assert_eq!(shard.held_indexes.len(), 1);
    let sent = shard.fetch(&[fetch_from(kept, 0, 0)], 0);
    assert!(shard.take_response(sent).is_none());
    shard.hold_indexes = false;
    shard.finish_indexes(true);
    let response = shard.take_response(sent).expect("answered");
    assert_eq!((response.status, body_numbers(&response.records).len()), (Status::Ok, 10));
    shard.advance_in_steps(20, 1000);
    let after = bytes(&shard);
    assert!(after < before / 2, "{before} bytes, then {after}");
    assert_eq!(shard.core.metrics().indexes_rebuilt, 0);
    assert_all_readable(&mut shard, kept, 30);
    for mut shard in reopen_with_and_without_indexes(&shard, &config) {
        assert_all_readable(&mut shard, kept, 30);
    }
}

/// A stop between logging a hole and punching it leaks no space.
#[test]
fn a_hole_that_was_not_punched_is_punched_after_the_next_start() {
    let config = ShardConfig { retention_ms: 0, hole_bytes_min: 16 << 10, ..config() };
    let (mut shard, kept) = TestShard::with_topic(config.clone(), "kept", QUEUES);
    let short = shard.create_expiring_topic("short", QUEUES, 1_000);
    fill(&mut shard, kept, 0..30, 500);
    fill(&mut shard, short, 0..3000, 500);
    let unpunched = copy_files(&shard.files);
    while shard.core.metrics().punched_bytes == 0 {
        shard.advance(1000);
    }
    let is_zero = |block: &[u8]| block.iter().all(|byte| *byte == 0);
    let zeros = |files: &MemoryFiles| {
        let files = files.0.borrow();
        let blocks = files.values().take(15).flat_map(|file| file.chunks(4096));
        blocks.filter(|block| is_zero(block)).count()
    };
    let expected = zeros(&shard.files);
    // The records of the holes are in the log, but the space is restored, as if nothing had been
    // punched.
    let files = copy_files(&shard.files);
    for (base, file) in files.0.borrow_mut().iter_mut() {
        let unpunched = unpunched.0.borrow();
        let Some(before) = unpunched.get(base) else { continue };
        for (now, before) in file.chunks_mut(4096).zip(before.chunks(4096)) {
            if is_zero(now) {
                now.copy_from_slice(before);
            }
        }
    }
    assert!(zeros(&files) < expected / 2);
    let mut shard = TestShard::open(config, files);
    fill(&mut shard, short, 3000..3600, 500);
    shard.advance_in_steps(8, 1000);
    assert!(zeros(&shard.files) >= expected);
    assert_all_readable(&mut shard, kept, 30);
}
