//! Delayed messages in segments that expire, and in topics that are deleted.

use super::{config, fetch, list_timers, recall, reopen, run_for, send_delayed};
use crate::harness::TestShard;
use ringmq_core::{DataFormat, Input, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::produce::Flush;
use std::collections::{BTreeMap, BTreeSet};

/// A few delayed messages do not pin disk space: they are copied forward, and their segments are
/// deleted.
#[test]
fn pending_messages_are_copied_before_their_segment_is_deleted() {
    let config = || ShardConfig { retention_ms: 2_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let start = shard.now.wall_ms;
    let mut next = 0;
    let mut pending = BTreeMap::new();
    let mut handles = Vec::new();
    for n in 0..400_u64 {
        shard.store_numbered(topic, 0, n, 1, 2000);
        if n % 10 == 0 {
            let due = start + 60_000 + (mix_bits(n) % 1_000) as i64;
            let position = send_delayed(&mut shard, topic, &[(1_000 + n, due)], 100)[0];
            pending.insert(1_000 + n, due);
            handles.push((1_000 + n, due, position));
        }
        run_for(&mut shard, 50);
        if n % 90 == 80 {
            shard = reopen(shard, config(), n % 180 == 80);
        }
    }
    let metrics = shard.core.metrics();
    assert!(shard.files.0.borrow().len() < 30, "{} {metrics:?}", shard.files.0.borrow().len());
    assert!(*shard.files.0.borrow().keys().next().unwrap() > handles[3].2, "segments were deleted");
    assert_eq!(metrics.timers_stored, pending.len() as u64);
    let (number, due, position) = handles[0];
    let listed = list_timers(&mut shard, topic, 1000);
    let ids: BTreeSet<u64> = listed.iter().map(|timer| timer.id_low() - 1).collect();
    assert!(ids.iter().eq(pending.keys()));
    let moved = listed.iter().find(|timer| timer.id_low() - 1 == number).unwrap();
    assert_eq!(moved.position(), position, "a copy keeps its handle");
    // The message can be recalled once.
    assert_eq!(recall(&mut shard, topic, number + 1, due, position), Status::NotFound, "another");
    assert_eq!(recall(&mut shard, topic, number, due, position), Status::Ok);
    assert_eq!(recall(&mut shard, topic, number, due, position), Status::NotFound);
    pending.remove(&number);
    let (number, due, _) = handles[1];
    let moved = listed.iter().find(|timer| timer.id_low() - 1 == number).unwrap();
    assert_eq!(recall(&mut shard, topic, number, due, moved.position()), Status::Ok);
    pending.remove(&number);
    shard = reopen(shard, config(), false);
    fetch(&mut shard, topic, &mut next);
    let remaining_ms = start + 59_000 - shard.now.wall_ms;
    run_for(&mut shard, remaining_ms as u64);
    let mut arrived = BTreeMap::new();
    for _ in 0..10 {
        run_for(&mut shard, 300);
        for (number, due, stored) in fetch(&mut shard, topic, &mut next) {
            assert!(stored >= due);
            assert_eq!(arrived.insert(number, due), None, "{number} arrived twice");
        }
    }
    assert_eq!(arrived, pending);
}

/// promise: fifo. Sends, recalls and restarts come between the copies, and copies are copied again.
/// Until the upgrade is finalized, a copy is one that the previous release reads.
#[test]
fn copied_messages_with_one_due_time_arrive_in_the_order_in_which_they_were_sent() {
    for format in [DataFormat::NEWEST, DataFormat::PREVIOUS] {
        let config = || ShardConfig { retention_ms: 2_000, format, ..config() };
        let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
        let filler = shard.create_topic("filler", 1);
        let due = shard.now.wall_ms + 60_000;
        let mut pending = BTreeMap::new();
        for n in 0..400_u64 {
            shard.store_numbered(filler, 0, n, 1, 2000);
            if n % 10 == 0 {
                pending.insert(n, send_delayed(&mut shard, topic, &[(n, due)], 100)[0]);
            }
            run_for(&mut shard, 50);
            if n % 90 == 80 {
                let (number, position) = pending.pop_first().unwrap();
                assert_eq!(recall(&mut shard, topic, number, due, position), Status::Ok);
                shard = reopen(shard, config(), n % 180 == 80);
            }
        }
        let listed = list_timers(&mut shard, topic, 7);
        let has_first_positions =
            listed.iter().map(|it| it.position()).eq(pending.values().copied());
        assert_eq!(has_first_positions, format == DataFormat::NEWEST);
        let remaining_ms = due + 100 - shard.now.wall_ms;
        run_for(&mut shard, remaining_ms as u64);
        shard = reopen(shard, config(), false);
        run_for(&mut shard, 100);
        let mut arrived: Vec<u64> =
            fetch(&mut shard, topic, &mut 0).iter().map(|it| it.0).collect();
        if format == DataFormat::PREVIOUS {
            arrived.sort_unstable();
        }
        assert!(arrived.iter().eq(pending.keys()), "{format:?}: {arrived:?}");
    }
}

/// Many messages are due at the same time. A recall finds the right one among them, and above a
/// limit the response says where to look.
#[test]
fn a_copied_message_is_found_among_many_that_are_due_at_its_time() {
    let config = ShardConfig { retention_ms: 2_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config, "orders", 1);
    let due = shard.now.wall_ms + 10_000_000;
    let mut handles = Vec::new();
    for n in 0..3_000 {
        // Filler, so that most of each segment can expire.
        shard.produce_numbered(topic, 0, n, 1, 1500, Flush::Sync);
        let due = if n < 100 { due } else { due + 1 + i64::from(n % 2 == 0) };
        if n % 3 == 0 {
            handles.push((n, due, send_delayed(&mut shard, topic, &[(n, due)], 100)[0]));
        }
        run_for(&mut shard, 20);
    }
    let first = *shard.files.0.borrow().keys().next().unwrap();
    let moved: Vec<_> = handles.iter().filter(|(.., position)| *position < first).collect();
    assert!(moved.len() > 200, "{}", moved.len());
    for (number, due, position) in moved.iter().step_by(37) {
        assert_eq!(recall(&mut shard, topic, *number, *due, *position), Status::Ok, "{number}");
        assert_eq!(recall(&mut shard, topic, *number, *due, *position), Status::NotFound);
    }
    let pending = shard.core.metrics().timers_stored;
    assert_eq!(pending, handles.len() as u64 - moved.iter().step_by(37).count() as u64);
}

/// A message due before the delivery mark (how far timers have fired) was recalled. While a
/// snapshot is written, another one below the mark is delivered. Whichever slice is being written
/// then, the first message stays recalled after replay.
#[test]
fn a_message_recalled_below_the_mark_stays_recalled_whenever_a_snapshot_is_written() {
    for slices in 0..24 {
        let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
        // A delivery advances the mark, and then the clock is set back.
        let start = shard.now.wall_ms;
        send_delayed(&mut shard, topic, &[(0, start + 20_000)], 100);
        run_for(&mut shard, 21_000);
        shard.now.wall_ms = start + 1_000;
        let soon = (1, start + 6_000);
        let later = (2, start + 12_000);
        let positions = send_delayed(&mut shard, topic, &[soon, later], 100);
        assert_eq!(recall(&mut shard, topic, later.0, later.1, positions[1]), Status::Ok);
        let before = shard.core.metrics().snapshots;
        let produce_filler = |shard: &mut TestShard| {
            shard.produce_in_turn(topic, 0, 1 << 40, 1, 1500, Flush::Sync);
        };
        // From here on, each input writes one snapshot slice.
        shard.hold_writes = true;
        while shard.core.metrics().snapshots == before {
            produce_filler(&mut shard);
        }
        for _ in 0..slices {
            shard.handle(Input::TurnEnd);
        }
        shard.now.wall_ms = soon.1;
        shard.now.mono_us += 1_000;
        shard.handle(Input::Tick);
        shard.resume_writes();
        run_for(&mut shard, 1_000);
        // Recovery begins with the snapshot that the first unit of the last segment names.
        let segments = shard.files.0.borrow().len();
        while shard.files.0.borrow().len() < segments + 2 {
            produce_filler(&mut shard);
        }
        assert_eq!(shard.core.metrics().snapshots, before + 1);
        let mut next = 0;
        fetch(&mut shard, topic, &mut next);
        let mut shard = reopen(shard, config(), false);
        run_for(&mut shard, 20_000);
        let arrived = fetch(&mut shard, topic, &mut next);
        assert_eq!(arrived, [], "after {slices} slices");
        assert_eq!(shard.core.metrics().timers_stored, 0, "after {slices} slices");
    }
}

/// A message is about to be delivered while later ones of its segment are copied, and then the
/// broker crashes.
#[test]
fn a_message_that_is_nearly_due_when_its_segment_is_emptied_survives_a_crash() {
    let config = || ShardConfig { retention_ms: 2_000, ..config() };
    // Runs until the first timer is copied out of the segment. Also returns the elapsed time.
    let run_until_moved = |near_ms: i64| {
        let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
        let start = shard.now.wall_ms;
        send_delayed(&mut shard, topic, &[(1, start + near_ms), (2, start + 60_000)], 100);
        while shard.core.metrics().timers_moved == 0 {
            shard.produce_numbered(topic, 0, 1 << 40, 1, 1500, Flush::Sync);
            run_for(&mut shard, 20);
        }
        let passed_ms = shard.now.wall_ms - start;
        (shard, topic, passed_ms)
    };
    let (.., moved_ms) = run_until_moved(50_000);
    for (ahead_ms, crashes) in [(50, true), (150, true), (250, true), (50, false), (150, false)] {
        let (mut shard, topic, passed_ms) = run_until_moved(moved_ms + ahead_ms);
        assert_eq!(passed_ms, moved_ms);
        let due = shard.now.wall_ms + ahead_ms;
        if crashes {
            shard = reopen(shard, config(), false);
        }
        assert_eq!(shard.core.metrics().timers_stored, 2, "{ahead_ms} ms before it is due");
        run_for(&mut shard, 1_000);
        let arrived = fetch(&mut shard, topic, &mut 0);
        assert!(arrived.contains(&(1, due, due)), "{ahead_ms} ms before it was due: {arrived:?}");
    }
}

/// A log that holds only delayed messages is not rewritten continuously.
#[test]
fn segments_full_of_timers_stay_until_they_are_old() {
    let config = || ShardConfig { retention_ms: 600_000, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", 1);
    let due = shard.now.wall_ms + 10_000_000;
    for n in 0..1_000 {
        send_delayed(&mut shard, topic, &[(n, due)], 500);
    }
    let segments = shard.files.0.borrow().len();
    run_for(&mut shard, 120_000);
    assert_eq!(shard.core.metrics().timers_moved, 0);
    assert!(shard.files.0.borrow().len() <= segments + 3);
}

/// Wherever a few delayed messages lie in the log, expired messages around them free their space.
#[test]
fn a_few_delayed_messages_do_not_pin_expired_messages_around_them() {
    let config = || ShardConfig { hole_bytes_min: 8 << 10, ..config() };
    let (mut shard, kept) = TestShard::with_topic(config(), "kept", 1);
    let short = shard.create_expiring_topic("short", 1, 1_000);
    let due = shard.now.wall_ms + 2_000_000;
    let produce_plain = |shard: &mut TestShard, topic| {
        shard.produce_in_turn(topic, 0, 1 << 40, 1, 2_000, Flush::Sync);
    };
    // This message pins the first segment forever.
    produce_plain(&mut shard, kept);
    for n in 0..1_500 {
        produce_plain(&mut shard, short);
        if n % 15 == 0 {
            send_delayed(&mut shard, kept, &[(n, due + n as i64)], 100);
        }
    }
    (0..60).for_each(|_| run_for(&mut shard, 1_000));
    let metrics = shard.core.metrics();
    assert_eq!((metrics.segments_retired, metrics.timers_stored), (0, 100));
    let fraction = metrics.punched_bytes as f64 / metrics.appended as f64;
    assert!(fraction > 0.7, "{fraction}");
    for clean in [true, false] {
        shard = reopen(shard, config(), clean);
        assert_eq!(shard.core.metrics().timers_stored, 100);
        assert_eq!(list_timers(&mut shard, kept, 30).len(), 100);
    }
    let remaining_ms = due + 2_000 - shard.now.wall_ms;
    run_for(&mut shard, remaining_ms as u64);
    let arrived: Vec<u64> = fetch(&mut shard, kept, &mut 0).iter().map(|found| found.0).collect();
    assert!(arrived[1..].iter().copied().eq((0..100).map(|n| n * 15)), "{arrived:?}");
    assert_eq!(shard.core.metrics().timers_lost, 0);
}

#[test]
fn deleting_a_topic_frees_its_delayed_messages() {
    let config = || ShardConfig { hole_bytes_min: 8 << 10, ..config() };
    let (mut shard, kept) = TestShard::with_topic(config(), "kept", 1);
    let deleted = shard.create_topic("gone", 1);
    let due = shard.now.wall_ms + 2_000_000;
    shard.produce_numbered(kept, 0, 1 << 40, 1, 2_000, Flush::Sync);
    // Most of the delayed messages are kept.
    for (topic, count) in [(deleted, 1_500), (kept, 4_000)] {
        for n in (0..count).step_by(10) {
            let messages: Vec<_> = (n..n + 10).map(|n| (n, due + n as i64)).collect();
            send_delayed(&mut shard, topic, &messages, 500);
        }
    }
    (0..10).for_each(|_| run_for(&mut shard, 1_000));
    assert_eq!((shard.core.metrics().punched_bytes, shard.core.metrics().timers_moved), (0, 0));
    shard.delete_topic("gone");
    (0..60).for_each(|_| run_for(&mut shard, 1_000));
    let punched = shard.core.metrics().punched_bytes;
    assert!(punched > 600_000, "{punched}");
    for clean in [false, true] {
        assert_eq!(list_timers(&mut shard, kept, 1000).len(), 4_000);
        assert!(shard.core.metrics().timers_stored < 4_200, "those around are few");
        shard = reopen(shard, config(), clean);
    }
    let remaining_ms = due + 5_000 - shard.now.wall_ms;
    run_for(&mut shard, remaining_ms as u64);
    assert_eq!(fetch(&mut shard, kept, &mut 0).len(), 4_001);
    assert_eq!(shard.core.metrics().timers_lost, 0);
}
