//! Expired messages among kept ones become holes.

use super::{QUEUES, config, copy, expect_all, fill, fill_together, opened_again, read_all, stop};
use crate::desk::{Desk, Files, numbers};
use ringmq_core::ShardConfig;
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::error::Status;

/// Two topics alternate, and one expires early. Its runs become holes, and the other topic stays
/// readable.
#[test]
fn expired_messages_between_kept_ones_become_holes() {
    let config = ShardConfig { retention_ms: 0, hole_bytes_min: 16 << 10, ..config() };
    let mut desk = Desk::open(config.clone(), Files::default());
    let kept = desk.create_topic("kept", QUEUES);
    let short = desk.create_topic_for("short", QUEUES, 2_000);
    for n in 0..40 {
        fill(&mut desk, kept, n * 30..n * 30 + 30, 500);
        fill(&mut desk, short, n * 30..n * 30 + 30, 500);
    }
    let (before, _) = read_all(&mut desk, short, 0);
    assert!(before.len() > 300);
    for _ in 0..60 {
        desk.advance(1000);
    }
    let figures = desk.shard.figures();
    assert_eq!(figures.segments_retired, 0, "the other topic has something in each");
    assert!(figures.punched_bytes > 2 << 20, "{}", figures.punched_bytes);
    expect_all(&mut desk, kept, 1200);
    let (after, lost) = read_all(&mut desk, short, 0);
    assert!(lost.is_empty() && after.len() < 200, "{} {lost:?}", after.len());
    let report = desk.survey();
    assert!(!report.is_damaged(), "{:?}", report.losses);
    assert!(report.hole_bytes >= figures.punched_bytes, "{}", report.hole_bytes);
    // What has expired stays expired without the indexes, and after the clock was set back.
    for mut desk in opened_again(&desk, &config) {
        expect_all(&mut desk, kept, 1200);
        let (again, lost) = read_all(&mut desk, short, 0);
        assert!(lost.is_empty(), "{lost:?}");
        assert!(after.iter().all(|(at, number)| again.get(at) == Some(number)));
        stop(&mut desk);
        let mut desk = Desk::open(config.clone(), desk.files);
        expect_all(&mut desk, kept, 1200);
        assert_eq!(desk.shard.damage(), []);
    }
}

/// The log begins with messages that are kept forever. Expired messages after them still free their
/// space, as fast as new segments are created.
#[test]
fn expired_messages_after_kept_ones_become_holes() {
    let config = ShardConfig { retention_ms: 0, hole_bytes_min: 16 << 10, ..config() };
    let mut desk = Desk::open(config.clone(), Files::default());
    let kept = desk.create_topic("kept", QUEUES);
    let short = desk.create_topic_for("short", QUEUES, 1_000);
    fill(&mut desk, kept, 0..30, 500);
    fill(&mut desk, short, 0..3000, 500);
    for _ in 0..8 {
        desk.advance(1000);
    }
    let figures = desk.shard.figures();
    assert_eq!(figures.segments_retired, 0, "the first is needed");
    let share = figures.punched_bytes as f64 / figures.appended as f64;
    assert!(share > 0.8, "{share}");
    let report = desk.survey();
    assert!(!report.is_damaged(), "{:?}", report.losses);
    for mut desk in opened_again(&desk, &config) {
        expect_all(&mut desk, kept, 30);
        // Later messages free their space too, and the records about holes do not fill the log.
        let begin = desk.shard.figures().appended;
        fill(&mut desk, short, 3000..3600, 500);
        for _ in 0..60 {
            desk.advance(1000);
        }
        let figures = desk.shard.figures();
        let grown = figures.appended - begin;
        assert!(grown < 3 << 20, "{grown}");
        let share = figures.punched_bytes as f64 / grown as f64;
        assert!(share > 0.7, "{share}");
        expect_all(&mut desk, kept, 30);
        assert!(!desk.survey().is_damaged());
    }
}

/// Kept messages that lie far apart hold only their own blocks, with the default settings of a
/// broker.
#[test]
fn one_kept_message_in_each_mebibyte_does_not_hold_the_others() {
    let defaults = ShardConfig::new(0, 1, 77);
    let config = ShardConfig {
        retention_ms: 0,
        segment_bytes: 4 << 20,
        snapshot_bytes: 1 << 20,
        hole_bytes_min: defaults.hole_bytes_min,
        ..config()
    };
    let mut desk = Desk::open(config.clone(), Files::default());
    let kept = desk.create_topic("kept", QUEUES);
    let short = desk.create_topic_for("short", QUEUES, 1_000);
    for n in 0..30 {
        fill(&mut desk, kept, n..n + 1, 100);
        fill(&mut desk, short, n * 30..n * 30 + 30, 30_000);
    }
    for _ in 0..20 {
        desk.advance(1000);
    }
    let figures = desk.shard.figures();
    assert_eq!(figures.segments_retired, 0);
    let share = figures.punched_bytes as f64 / figures.appended as f64;
    assert!(share > 0.6, "{share}");
    for mut desk in opened_again(&desk, &config) {
        expect_all(&mut desk, kept, 30);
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
    let mut desk = Desk::open(config.clone(), Files::default());
    let kept = desk.create_topic("kept", QUEUES);
    let short = desk.create_topic_for("short", QUEUES, 1_000);
    fill(&mut desk, kept, 0..1, 100);
    fill(&mut desk, short, 0..100, 200_000);
    for _ in 0..40 {
        desk.advance(1000);
    }
    let figures = desk.shard.figures();
    assert_eq!(figures.segments_retired, 0);
    let left = desk.used() as f64 / figures.appended as f64;
    assert!(left < 0.3, "{left}");
    for mut desk in opened_again(&desk, &config) {
        expect_all(&mut desk, kept, 1);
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
    let mut desk = Desk::open(config.clone(), Files::default());
    let kept = desk.create_topic("kept", QUEUES);
    let short = desk.create_topic_for("short", QUEUES, 60_000);
    fill(&mut desk, kept, 0..30, 8);
    fill_together(&mut desk, short, 0..24_000, 8, 60);
    let bytes = |desk: &Desk| desk.files.1.borrow().values().map(Vec::len).sum::<usize>();
    let before = bytes(&desk);
    // A fetch that needs an index while it is replaced waits for the new one.
    desk.hold_indexes = true;
    for _ in 0..120 {
        if desk.held_indexes.is_empty() {
            desk.advance(1000);
        }
    }
    assert_eq!(desk.held_indexes.len(), 1);
    let sent = desk.fetch(&[FetchQueue::new(kept, 0, 0, 0, 0, 0)], 0);
    assert!(desk.take(sent).is_none());
    desk.hold_indexes = false;
    desk.finish_indexes(true);
    let answer = desk.take(sent).expect("answered");
    assert_eq!((answer.status, numbers(&answer.run).len()), (Status::Ok, 10));
    for _ in 0..20 {
        desk.advance(1000);
    }
    let after = bytes(&desk);
    assert!(after < before / 2, "{before} bytes, then {after}");
    assert_eq!(desk.shard.figures().indexes_mended, 0);
    expect_all(&mut desk, kept, 30);
    for mut desk in opened_again(&desk, &config) {
        expect_all(&mut desk, kept, 30);
    }
}

/// A stop between the record of a hole and its punch loses no space.
#[test]
fn a_hole_that_was_not_punched_is_punched_after_the_next_start() {
    let config = ShardConfig { retention_ms: 0, hole_bytes_min: 16 << 10, ..config() };
    let mut desk = Desk::open(config.clone(), Files::default());
    let kept = desk.create_topic("kept", QUEUES);
    let short = desk.create_topic_for("short", QUEUES, 1_000);
    fill(&mut desk, kept, 0..30, 500);
    fill(&mut desk, short, 0..3000, 500);
    let whole = copy(&desk.files);
    while desk.shard.figures().punched_bytes == 0 {
        desk.advance(1000);
    }
    let is_zero = |block: &[u8]| block.iter().all(|byte| *byte == 0);
    let zeros = |files: &Files| {
        let files = files.0.borrow();
        let blocks = files.values().take(15).flat_map(|file| file.chunks(4096));
        blocks.filter(|block| is_zero(block)).count()
    };
    let expected = zeros(&desk.files);
    // The records of the holes are in the log, but the space is restored, as if nothing had been
    // punched.
    let files = copy(&desk.files);
    for (base, file) in files.0.borrow_mut().iter_mut() {
        let whole = whole.0.borrow();
        let Some(before) = whole.get(base) else { continue };
        for (now, before) in file.chunks_mut(4096).zip(before.chunks(4096)) {
            if is_zero(now) {
                now.copy_from_slice(before);
            }
        }
    }
    assert!(zeros(&files) < expected / 2);
    let mut desk = Desk::open(config, files);
    fill(&mut desk, short, 3000..3600, 500);
    for _ in 0..8 {
        desk.advance(1000);
    }
    assert!(zeros(&desk.files) >= expected);
    expect_all(&mut desk, kept, 30);
}
