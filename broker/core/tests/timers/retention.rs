//! Delayed messages in segments that expire, and in topics that are deleted.

use super::{config, fetch, list, pass, recall, reopen, send};
use crate::desk::{Desk, Files, run};
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::placement::mix;
use ringmq_schema::produce::Flush;
use std::collections::{BTreeMap, BTreeSet};

/// A few delayed messages do not hold the disk: they are copied, and their segments are deleted.
#[test]
fn pending_messages_are_copied_before_their_segment_is_deleted() {
    let config = || ShardConfig { retention_ms: 2_000, ..config() };
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let (begin, mut next) = (desk.now.wall_ms, 0);
    let mut pending = BTreeMap::new();
    let mut handles = Vec::new();
    for n in 0..400_u64 {
        let sent = desk.produce(topic, 0, &run(topic, 0, n, 1, 2000), 1, Flush::Sync);
        desk.handle(ringmq_core::Input::TurnEnd);
        assert_eq!(desk.take(sent).unwrap().status, Status::Ok);
        if n % 10 == 0 {
            let due = begin + 60_000 + (mix(n) % 1_000) as i64;
            let position = send(&mut desk, topic, &[(1_000 + n, due)], 100)[0];
            pending.insert(1_000 + n, due);
            handles.push((1_000 + n, due, position));
        }
        pass(&mut desk, 50);
        if n % 90 == 80 {
            desk = reopen(desk, config(), n % 180 == 80);
        }
    }
    let figures = desk.shard.figures();
    assert!(desk.files.0.borrow().len() < 30, "{} {figures:?}", desk.files.0.borrow().len());
    assert!(*desk.files.0.borrow().keys().next().unwrap() > handles[3].2, "segments were deleted");
    assert_eq!(figures.timers_stored, pending.len() as u64);
    let (number, due, position) = handles[0];
    let listed = list(&mut desk, topic, 1000);
    let ids: BTreeSet<u64> = listed.iter().map(|timer| timer.id_low() - 1).collect();
    assert!(ids.iter().eq(pending.keys()));
    let moved = listed.iter().find(|timer| timer.id_low() - 1 == number).unwrap();
    assert!(moved.position() > position, "it has moved");
    // The message can be recalled once, by its old or its new handle.
    assert_eq!(recall(&mut desk, topic, number + 1, due, position), Status::NotFound, "another");
    assert_eq!(recall(&mut desk, topic, number, due, position), Status::Ok);
    assert_eq!(recall(&mut desk, topic, number, due, position), Status::NotFound);
    assert_eq!(recall(&mut desk, topic, number, due, moved.position()), Status::NotFound);
    pending.remove(&number);
    let (number, due, _) = handles[1];
    let moved = listed.iter().find(|timer| timer.id_low() - 1 == number).unwrap();
    assert_eq!(recall(&mut desk, topic, number, due, moved.position()), Status::Ok);
    pending.remove(&number);
    desk = reopen(desk, config(), false);
    fetch(&mut desk, topic, &mut next);
    let left = begin + 59_000 - desk.now.wall_ms;
    pass(&mut desk, left as u64);
    let mut arrived = BTreeMap::new();
    for _ in 0..10 {
        pass(&mut desk, 300);
        for (number, due, stored) in fetch(&mut desk, topic, &mut next) {
            assert!(stored >= due);
            assert_eq!(arrived.insert(number, due), None, "{number} arrived twice");
        }
    }
    assert_eq!(arrived, pending);
}

/// Many messages are due at the same time. The right one is found among them, and above a limit the
/// answer says where to look.
#[test]
fn a_copied_message_is_found_among_many_that_are_due_at_its_time() {
    let config = ShardConfig { retention_ms: 2_000, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = desk.create_topic("orders", 1);
    let due = desk.now.wall_ms + 10_000_000;
    let mut handles = Vec::new();
    for n in 0..3_000 {
        // Most messages in its segment may expire.
        let run = run(topic, 0, n, 1, 1500);
        desk.produce(topic, 0, &run, 1, Flush::Sync);
        let due = if n < 100 { due } else { due + 1 + i64::from(n % 2 == 0) };
        if n % 3 == 0 {
            handles.push((n, due, send(&mut desk, topic, &[(n, due)], 100)[0]));
        }
        pass(&mut desk, 20);
    }
    let first = *desk.files.0.borrow().keys().next().unwrap();
    let moved: Vec<_> = handles.iter().filter(|(.., position)| *position < first).collect();
    assert!(moved.len() > 200, "{}", moved.len());
    for (number, due, position) in moved.iter().step_by(37) {
        assert_eq!(recall(&mut desk, topic, *number, *due, *position), Status::Ok, "{number}");
        assert_eq!(recall(&mut desk, topic, *number, *due, *position), Status::NotFound);
    }
    let pending = desk.shard.figures().timers_stored;
    assert_eq!(pending, handles.len() as u64 - moved.iter().step_by(37).count() as u64);
}

/// A message below the mark was recalled. While a snapshot is written, another one below the mark
/// is delivered. Whichever slice is being written then, the first message stays recalled after
/// replay.
#[test]
fn a_message_recalled_below_the_mark_stays_recalled_whenever_a_snapshot_is_written() {
    for slices in 0..24 {
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("orders", 1);
        // The mark is set, and then the clock is set back.
        let start = desk.now.wall_ms;
        send(&mut desk, topic, &[(0, start + 20_000)], 100);
        pass(&mut desk, 21_000);
        desk.now.wall_ms = start + 1_000;
        let soon = (1, start + 6_000);
        let later = (2, start + 12_000);
        let positions = send(&mut desk, topic, &[soon, later], 100);
        assert_eq!(recall(&mut desk, topic, later.0, later.1, positions[1]), Status::Ok);
        let before = desk.shard.figures().snapshots;
        let more = |desk: &mut Desk| {
            desk.produce(topic, 0, &run(topic, 0, 1 << 40, 1, 1500), 1, Flush::Sync);
            desk.handle(ringmq_core::Input::TurnEnd);
        };
        // From here on, each input writes one slice.
        desk.hold_writes = true;
        while desk.shard.figures().snapshots == before {
            more(&mut desk);
        }
        for _ in 0..slices {
            desk.handle(ringmq_core::Input::TurnEnd);
        }
        desk.now.wall_ms = soon.1;
        desk.now.mono_us += 1_000;
        desk.handle(ringmq_core::Input::Tick);
        desk.hold_writes = false;
        desk.finish_writes();
        pass(&mut desk, 1_000);
        // Recovery begins with the snapshot that the first unit of the last segment names.
        let segments = desk.files.0.borrow().len();
        while desk.files.0.borrow().len() < segments + 2 {
            more(&mut desk);
        }
        assert_eq!(desk.shard.figures().snapshots, before + 1);
        let mut next = 0;
        fetch(&mut desk, topic, &mut next);
        let mut desk = reopen(desk, config(), false);
        pass(&mut desk, 20_000);
        let arrived = fetch(&mut desk, topic, &mut next);
        assert_eq!(arrived, [], "after {slices} slices");
        assert_eq!(desk.shard.figures().timers_stored, 0, "after {slices} slices");
    }
}

/// A message is about to be delivered while later ones of its segment are copied, and then the
/// broker crashes.
#[test]
fn a_message_that_is_nearly_due_when_its_segment_is_emptied_survives_a_crash() {
    let config = || ShardConfig { retention_ms: 2_000, ..config() };
    // Runs until the segment is being emptied. Returns when that was.
    let run_until_moved = |near_ms: i64| {
        let mut desk = Desk::open(config(), Files::default());
        let topic = desk.create_topic("orders", 1);
        let start = desk.now.wall_ms;
        send(&mut desk, topic, &[(1, start + near_ms), (2, start + 60_000)], 100);
        while desk.shard.figures().timers_moved == 0 {
            desk.produce(topic, 0, &run(topic, 0, 1 << 40, 1, 1500), 1, Flush::Sync);
            pass(&mut desk, 20);
        }
        let passed_ms = desk.now.wall_ms - start;
        (desk, topic, passed_ms)
    };
    let (.., moved_ms) = run_until_moved(50_000);
    for (ahead_ms, crashes) in [(50, true), (150, true), (250, true), (50, false), (150, false)] {
        let (mut desk, topic, passed_ms) = run_until_moved(moved_ms + ahead_ms);
        assert_eq!(passed_ms, moved_ms);
        let due = desk.now.wall_ms + ahead_ms;
        if crashes {
            desk = reopen(desk, config(), false);
        }
        assert_eq!(desk.shard.figures().timers_stored, 2, "{ahead_ms} ms before it is due");
        pass(&mut desk, 1_000);
        let arrived = fetch(&mut desk, topic, &mut 0);
        assert!(arrived.contains(&(1, due, due)), "{ahead_ms} ms before it was due: {arrived:?}");
    }
}

/// A log that holds only delayed messages is not rewritten again and again.
#[test]
fn segments_full_of_timers_stay_until_they_are_old() {
    let config = || ShardConfig { retention_ms: 600_000, ..config() };
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let due = desk.now.wall_ms + 10_000_000;
    for n in 0..1_000 {
        send(&mut desk, topic, &[(n, due)], 500);
    }
    let segments = desk.files.0.borrow().len();
    pass(&mut desk, 120_000);
    assert_eq!(desk.shard.figures().timers_moved, 0);
    assert!(desk.files.0.borrow().len() <= segments + 3);
}

/// Wherever a few delayed messages lie in the log, expired messages around them free their space.
#[test]
fn a_few_delayed_messages_do_not_hold_what_expired_around_them() {
    let config = || ShardConfig { hole_bytes_min: 8 << 10, ..config() };
    let mut desk = Desk::open(config(), Files::default());
    let (kept, short) = (desk.create_topic("kept", 1), desk.create_topic_for("short", 1, 1_000));
    let due = desk.now.wall_ms + 2_000_000;
    let plain = |desk: &mut Desk, topic| {
        desk.produce(topic, 0, &run(topic, 0, 1 << 40, 1, 2_000), 1, Flush::Sync);
        desk.handle(ringmq_core::Input::TurnEnd);
    };
    // This message holds the first segment forever.
    plain(&mut desk, kept);
    for n in 0..1_500 {
        plain(&mut desk, short);
        if n % 15 == 0 {
            send(&mut desk, kept, &[(n, due + n as i64)], 100);
        }
    }
    (0..60).for_each(|_| pass(&mut desk, 1_000));
    let figures = desk.shard.figures();
    assert_eq!((figures.segments_retired, figures.timers_stored), (0, 100));
    let share = figures.punched_bytes as f64 / figures.appended as f64;
    assert!(share > 0.7, "{share}");
    for clean in [true, false] {
        desk = reopen(desk, config(), clean);
        assert_eq!(desk.shard.figures().timers_stored, 100);
        assert_eq!(list(&mut desk, kept, 30).len(), 100);
    }
    let left = due + 2_000 - desk.now.wall_ms;
    pass(&mut desk, left as u64);
    let arrived: Vec<u64> = fetch(&mut desk, kept, &mut 0).iter().map(|found| found.0).collect();
    assert!(arrived[1..].iter().copied().eq((0..100).map(|n| n * 15)), "{arrived:?}");
    assert_eq!(desk.shard.figures().timers_lost, 0);
}

#[test]
fn a_deleted_topic_takes_its_delayed_messages_with_it() {
    let config = || ShardConfig { hole_bytes_min: 8 << 10, ..config() };
    let mut desk = Desk::open(config(), Files::default());
    let (kept, gone) = (desk.create_topic("kept", 1), desk.create_topic("gone", 1));
    let due = desk.now.wall_ms + 2_000_000;
    desk.produce(kept, 0, &run(kept, 0, 1 << 40, 1, 2_000), 1, Flush::Sync);
    // Most of the delayed messages are kept.
    for (topic, count) in [(gone, 1_500), (kept, 4_000)] {
        for n in (0..count).step_by(10) {
            let messages: Vec<_> = (n..n + 10).map(|n| (n, due + n as i64)).collect();
            send(&mut desk, topic, &messages, 500);
        }
    }
    (0..10).for_each(|_| pass(&mut desk, 1_000));
    assert_eq!((desk.shard.figures().punched_bytes, desk.shard.figures().timers_moved), (0, 0));
    desk.delete_topic("gone");
    (0..60).for_each(|_| pass(&mut desk, 1_000));
    let punched = desk.shard.figures().punched_bytes;
    assert!(punched > 600_000, "{punched}");
    for clean in [false, true] {
        assert_eq!(list(&mut desk, kept, 1000).len(), 4_000);
        assert!(desk.shard.figures().timers_stored < 4_200, "those around are few");
        desk = reopen(desk, config(), clean);
    }
    let left = due + 5_000 - desk.now.wall_ms;
    pass(&mut desk, left as u64);
    assert_eq!(fetch(&mut desk, kept, &mut 0).len(), 4_001);
    assert_eq!(desk.shard.figures().timers_lost, 0);
}
