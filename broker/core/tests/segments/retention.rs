//! Expired segments are deleted, and a clock jump deletes nothing.

use super::{QUEUES, assert_all_readable, config, fill, read_all, stop_cleanly};
use crate::harness::TestShard;
use ringmq_core::ShardConfig;

const DAY_MS: i64 = 86_400_000;

#[test]
fn expired_segments_are_retired_and_the_log_opens_without_them() {
    let config = ShardConfig { retention_ms: 400, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config.clone(), "orders", QUEUES);
    fill(&mut shard, topic, 0..6000, 500);
    shard.advance_in_steps(10, 1000);
    let metrics = shard.core.metrics();
    assert!(metrics.segments_retired > 10, "{}", metrics.segments_retired);
    assert!(metrics.expired_messages > 1000, "{}", metrics.expired_messages);
    fill(&mut shard, topic, 6000..6300, 500);
    let (seen, lost) = read_all(&mut shard, topic, 0);
    assert!(lost.is_empty());
    assert!(shard.core.metrics().out_of_range > 0);
    let first = seen.keys().next().unwrap().1;
    assert!(first > 300, "{first}");
    for ((queue, offset), number) in &seen {
        assert_eq!(*number, offset * 3 + u64::from(*queue));
    }
    let mut shard = TestShard::open(config, shard.files);
    let (again, lost) = read_all(&mut shard, topic, 0);
    assert!(lost.is_empty());
    assert!(
        seen.iter().all(|(at, number)| again.get(at) == Some(number)),
        "no segment was deleted"
    );
    fill(&mut shard, topic, 6300..6600, 500);
    let (_, lost) = read_all(&mut shard, topic, 0);
    assert!(lost.is_empty());
}

#[test]
fn an_idle_shard_deletes_expired_segments() {
    let config = ShardConfig { retention_ms: 5_000, snapshot_bytes: 1 << 30, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", QUEUES);
    fill(&mut shard, topic, 0..3000, 500);
    let before = shard.files.0.borrow().len();
    shard.advance_in_steps(300, 1000);
    let after = shard.files.0.borrow().len();
    assert!(before > 14 && after <= 6, "{before} segments, then {after}");
    shard.advance_in_steps(300, 1000);
    assert!(shard.files.0.borrow().len() <= 6, "and there are no more later");
    let end = shard.core.metrics().appended;
    shard.advance_in_steps(600, 1000);
    assert_eq!(shard.core.metrics().appended, end);
}

fn idle(shard: &mut TestShard, ms: u64) {
    shard.advance_in_steps(ms.div_ceil(1000), 1000);
}

/// Moves the wall clock by `ms`, but not the monotonic clock.
fn jump_clock(shard: &mut TestShard, ms: i64) {
    shard.now.wall_ms += ms;
}

#[test]
fn a_wall_clock_jump_deletes_nothing() {
    let config = ShardConfig { is_retention_set: true, ..config() };
    let hold_ms = config.clock_hold_ms;
    let (mut shard, topic) = TestShard::with_topic(config.clone(), "orders", QUEUES);
    fill(&mut shard, topic, 0..1200, 500);
    jump_clock(&mut shard, 4 * DAY_MS);
    idle(&mut shard, 6000);
    assert_eq!(shard.core.metrics().clock_ahead_ms, 4 * DAY_MS as u64);
    jump_clock(&mut shard, -4 * DAY_MS);
    idle(&mut shard, 6000);
    assert_eq!(shard.core.metrics().clock_ahead_ms, 0);
    assert_all_readable(&mut shard, topic, 1200);
    // The shard starts with a clock that is ahead, and the clock is corrected before the shard
    // trusts it.
    let mut now = shard.now;
    now.wall_ms += 4 * DAY_MS;
    let mut shard = TestShard::open_at(config.clone(), shard.files, now);
    idle(&mut shard, hold_ms / 2);
    jump_clock(&mut shard, -4 * DAY_MS);
    idle(&mut shard, hold_ms);
    assert_all_readable(&mut shard, topic, 1200);
    // This time the shard really was down for four days.
    fill(&mut shard, topic, 1200..1203, 500);
    now = shard.now;
    now.wall_ms += 4 * DAY_MS;
    let mut shard = TestShard::open_at(config, shard.files, now);
    idle(&mut shard, hold_ms / 2);
    assert_eq!(shard.core.metrics().expired_messages, 0);
    idle(&mut shard, hold_ms);
    assert!(shard.core.metrics().expired_messages > 1000);
}

/// Recovery must not trust the store time of a message that arrived while the clock was ahead.
#[test]
fn a_message_stored_during_a_clock_jump_deletes_nothing_after_a_restart() {
    let config = ShardConfig { is_retention_set: true, ..config() };
    let hold_ms = config.clock_hold_ms;
    let (mut shard, topic) = TestShard::with_topic(config.clone(), "orders", QUEUES);
    fill(&mut shard, topic, 0..1200, 500);
    jump_clock(&mut shard, 4 * DAY_MS);
    fill(&mut shard, topic, 1200..1203, 500);
    let mut shard = TestShard::open_at(config, shard.files, shard.now);
    idle(&mut shard, hold_ms / 2);
    jump_clock(&mut shard, -4 * DAY_MS);
    idle(&mut shard, hold_ms);
    assert_all_readable(&mut shard, topic, 1203);
}

/// The clock was four days behind when the messages were stored, and is then corrected.
#[test]
fn messages_stored_while_the_clock_was_behind_get_their_full_retention() {
    let config = ShardConfig { is_retention_set: true, ..config() };
    let hold_ms = config.clock_hold_ms;
    let (mut shard, topic) = TestShard::with_topic(config, "orders", QUEUES);
    fill(&mut shard, topic, 0..1200, 500);
    jump_clock(&mut shard, 4 * DAY_MS);
    idle(&mut shard, 2 * hold_ms);
    assert_eq!(shard.core.metrics().clock_ahead_ms, 0, "it is believed");
    assert_all_readable(&mut shard, topic, 1200);
}

/// A clock that was behind is corrected, and the shard restarts before or after it trusts the new
/// time. Only the log shows that the clock jumped.
#[test]
fn messages_stored_while_the_clock_was_behind_survive_a_restart() {
    let config = ShardConfig { is_retention_set: true, ..config() };
    let hold_ms = config.clock_hold_ms;
    for (before_ms, is_stopped) in [(2000, true), (2000, false), (2 * hold_ms, true)] {
        let (mut shard, topic) = TestShard::with_topic(config.clone(), "orders", QUEUES);
        fill(&mut shard, topic, 0..1200, 500);
        jump_clock(&mut shard, 4 * DAY_MS);
        idle(&mut shard, before_ms);
        if is_stopped {
            stop_cleanly(&mut shard);
        }
        let mut shard = TestShard::open_at(config.clone(), shard.files, shard.now);
        idle(&mut shard, 2 * hold_ms);
        assert_all_readable(&mut shard, topic, 1200);
        // The messages are deleted once their retention has really elapsed.
        shard.now.mono_us += 4 * DAY_MS as u64 * 1000;
        jump_clock(&mut shard, 4 * DAY_MS);
        idle(&mut shard, 2 * hold_ms);
        assert!(shard.core.metrics().expired_messages > 1000);
    }
}

/// A topic that is hardly used never fills a segment.
#[test]
fn a_few_messages_expire_without_newer_ones() {
    let config = ShardConfig { retention_ms: 5_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", QUEUES);
    fill(&mut shard, topic, 0..8, 100);
    shard.advance_in_steps(150, 1000);
    assert_eq!(shard.core.metrics().expired_messages, 8);
    let end = shard.core.metrics().appended;
    shard.advance_in_steps(300, 1000);
    assert_eq!(shard.core.metrics().appended, end, "nothing more is written");
}

/// Messages that a wrong clock dated far ahead expire when their retention has elapsed.
#[test]
fn messages_with_future_timestamps_expire() {
    let config = ShardConfig { retention_ms: 60_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", QUEUES);
    jump_clock(&mut shard, 1 << 40);
    fill(&mut shard, topic, 0..1200, 500);
    jump_clock(&mut shard, -(1 << 40));
    shard.advance_in_steps(50, 1000);
    assert_eq!(shard.core.metrics().expired_messages, 0);
    shard.advance_in_steps(20, 1000);
    assert!(shard.core.metrics().expired_messages > 1000);
}
