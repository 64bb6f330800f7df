//! Expired segments are deleted, and a clock jump deletes nothing.

use super::{QUEUES, config, expect_all, fill, read_all, stop};
use crate::desk::{Desk, Files};
use ringmq_core::ShardConfig;

#[test]
fn expired_segments_are_retired_and_the_log_opens_without_them() {
    let config = ShardConfig { retention_ms: 400, ..config() };
    let mut desk = Desk::open(config.clone(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..6000, 500);
    for _ in 0..10 {
        desk.advance(1000);
    }
    let figures = desk.shard.figures();
    assert!(figures.segments_retired > 10, "{}", figures.segments_retired);
    assert!(figures.expired_messages > 1000, "{}", figures.expired_messages);
    fill(&mut desk, topic, 6000..6300, 500);
    let (seen, lost) = read_all(&mut desk, topic, 0);
    assert!(lost.is_empty());
    assert!(desk.shard.figures().out_of_range > 0);
    let first = seen.keys().next().unwrap().1;
    assert!(first > 300, "{first}");
    for ((queue, offset), number) in &seen {
        assert_eq!(*number, offset * 3 + u64::from(*queue));
    }
    let mut desk = Desk::open(config, desk.files);
    let (again, lost) = read_all(&mut desk, topic, 0);
    assert!(lost.is_empty());
    assert!(
        seen.iter().all(|(at, number)| again.get(at) == Some(number)),
        "no segment was deleted"
    );
    fill(&mut desk, topic, 6300..6600, 500);
    let (_, lost) = read_all(&mut desk, topic, 0);
    assert!(lost.is_empty());
}

#[test]
fn an_idle_shard_deletes_expired_segments() {
    let config = ShardConfig { retention_ms: 5_000, snapshot_bytes: 1 << 30, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..3000, 500);
    let before = desk.files.0.borrow().len();
    for _ in 0..300 {
        desk.advance(1000);
    }
    let after = desk.files.0.borrow().len();
    assert!(before > 14 && after <= 6, "{before} segments, then {after}");
    for _ in 0..300 {
        desk.advance(1000);
    }
    assert!(desk.files.0.borrow().len() <= 6, "and there are no more later");
    let end = desk.shard.figures().appended;
    for _ in 0..600 {
        desk.advance(1000);
    }
    assert_eq!(desk.shard.figures().appended, end);
}

/// Only the wall clock moves.
fn leap(desk: &mut Desk, ms: i64) {
    desk.now.wall_ms += ms;
}

#[test]
fn a_leap_of_the_wall_clock_deletes_nothing() {
    const DAY: i64 = 86_400_000;
    let config = ShardConfig { retention_ms: 3 * DAY as u64, ..config() };
    let hold_ms = config.clock_hold_ms;
    let mut desk = Desk::open(config.clone(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..1200, 500);
    let rest = |desk: &mut Desk, ms: u64| (0..ms).step_by(1000).for_each(|_| desk.advance(1000));
    leap(&mut desk, 4 * DAY);
    rest(&mut desk, 6000);
    assert_eq!(desk.shard.figures().clock_ahead_ms, 4 * DAY as u64);
    leap(&mut desk, -4 * DAY);
    rest(&mut desk, 6000);
    assert_eq!(desk.shard.figures().clock_ahead_ms, 0);
    expect_all(&mut desk, topic, 1200);
    // The shard starts with a clock that is ahead, and the clock is set right before it is
    // believed.
    let mut now = desk.now;
    now.wall_ms += 4 * DAY;
    let mut desk = Desk::open_at(config.clone(), desk.files, now);
    rest(&mut desk, hold_ms / 2);
    leap(&mut desk, -4 * DAY);
    rest(&mut desk, hold_ms);
    expect_all(&mut desk, topic, 1200);
    // This time the shard really was off for four days.
    fill(&mut desk, topic, 1200..1203, 500);
    now = desk.now;
    now.wall_ms += 4 * DAY;
    let mut desk = Desk::open_at(config, desk.files, now);
    rest(&mut desk, hold_ms / 2);
    assert_eq!(desk.shard.figures().expired_messages, 0);
    rest(&mut desk, hold_ms);
    assert!(desk.shard.figures().expired_messages > 1000);
}

/// The next start must not believe the time of such a message.
#[test]
fn a_message_that_came_during_a_leap_deletes_nothing_after_a_restart() {
    const DAY: i64 = 86_400_000;
    let config = ShardConfig { retention_ms: 3 * DAY as u64, ..config() };
    let hold_ms = config.clock_hold_ms;
    let mut desk = Desk::open(config.clone(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..1200, 500);
    leap(&mut desk, 4 * DAY);
    fill(&mut desk, topic, 1200..1203, 500);
    let mut desk = Desk::open_at(config, desk.files, desk.now);
    (0..hold_ms / 2).step_by(1000).for_each(|_| desk.advance(1000));
    leap(&mut desk, -4 * DAY);
    (0..hold_ms).step_by(1000).for_each(|_| desk.advance(1000));
    expect_all(&mut desk, topic, 1203);
}

/// The clock was four days behind when messages came, and is then set right.
#[test]
fn messages_from_the_past_stay_for_their_time() {
    const DAY: i64 = 86_400_000;
    let config = ShardConfig { retention_ms: 3 * DAY as u64, ..config() };
    let hold_ms = config.clock_hold_ms;
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..1200, 500);
    leap(&mut desk, 4 * DAY);
    (0..2 * hold_ms).step_by(1000).for_each(|_| desk.advance(1000));
    assert_eq!(desk.shard.figures().clock_ahead_ms, 0, "it is believed");
    expect_all(&mut desk, topic, 1200);
}

/// The same, with a restart before or after the new time is believed. Only the log can tell that
/// the clock was set.
#[test]
fn messages_from_the_past_outlive_a_restart() {
    const DAY: i64 = 86_400_000;
    let config = ShardConfig { retention_ms: 3 * DAY as u64, ..config() };
    let hold_ms = config.clock_hold_ms;
    let rest = |desk: &mut Desk, ms: u64| (0..ms).step_by(1000).for_each(|_| desk.advance(1000));
    for (before_ms, is_stopped) in [(2000, true), (2000, false), (2 * hold_ms, true)] {
        let mut desk = Desk::open(config.clone(), Files::default());
        let topic = desk.create_topic("orders", QUEUES);
        fill(&mut desk, topic, 0..1200, 500);
        leap(&mut desk, 4 * DAY);
        rest(&mut desk, before_ms);
        if is_stopped {
            stop(&mut desk);
        }
        let mut desk = Desk::open_at(config.clone(), desk.files, desk.now);
        rest(&mut desk, 2 * hold_ms);
        expect_all(&mut desk, topic, 1200);
        // They are deleted when their time is over.
        desk.now.mono_us += 4 * DAY as u64 * 1000;
        leap(&mut desk, 4 * DAY);
        rest(&mut desk, 2 * hold_ms);
        assert!(desk.shard.figures().expired_messages > 1000);
    }
}

/// A topic that is hardly used never fills a segment.
#[test]
fn a_few_messages_expire_without_newer_ones() {
    let config = ShardConfig { retention_ms: 5_000, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..8, 100);
    (0..150).for_each(|_| desk.advance(1000));
    assert_eq!(desk.shard.figures().expired_messages, 8);
    let end = desk.shard.figures().appended;
    (0..300).for_each(|_| desk.advance(1000));
    assert_eq!(desk.shard.figures().appended, end, "nothing more is written");
}

/// Messages that a wrong clock dated far ahead expire when their time has passed.
#[test]
fn messages_from_the_future_expire() {
    let config = ShardConfig { retention_ms: 60_000, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    leap(&mut desk, 1 << 40);
    fill(&mut desk, topic, 0..1200, 500);
    leap(&mut desk, -(1 << 40));
    (0..50).for_each(|_| desk.advance(1000));
    assert_eq!(desk.shard.figures().expired_messages, 0);
    (0..20).for_each(|_| desk.advance(1000));
    assert!(desk.shard.figures().expired_messages > 1000);
}
