//! The shard is stopped before every step of everything it does to its log, and nothing that was
//! acknowledged is lost.
//!
//! The disk of these tests works at once and keeps everything. Disks that lose power are part of
//! the simulated world. These tests show that no step relies on a later one.

use crate::harness::{CrashPoint, body_numbers, encode, tiny_segments, try_open};
use crate::harness::{MemoryFiles, TestShard};
use ringmq_core::{Action, Input, Now, ShardConfig};
use ringmq_schema::build::MessageSpec;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, ProduceAnswer};
use ringmq_schema::record::{self, RecordKind};
use ringmq_schema::timer::{Recall, RecallArgs};
use std::collections::{BTreeMap, BTreeSet};

fn config() -> ShardConfig {
    ShardConfig {
        units_in_flight: 2,
        tail_cache_bytes: 32 << 10,
        snapshot_bytes: 100 << 10,
        retention_ms: 1_500,
        hole_bytes_min: 8 << 10,
        transfer_bytes_min: 4 << 10,
        ..tiny_segments()
    }
}

/// Each of these crash points must have been reached.
const CRASH_POINTS: [&str; 19] = [
    "append: a message's unit",
    "timers: set",
    "timers: deliver",
    "timers: read a page of an index",
    "timers: copy",
    "timers: recall",
    "append: acknowledge",
    "roll: make the next segment",
    "roll: seal the full one",
    "roll: first unit of a segment",
    "seal: write the index",
    "snapshot: its beginning",
    "snapshot: a slice",
    "snapshot: its end",
    "retention: retire a segment",
    "holes: record them",
    "holes: punch",
    "open: begin the epoch",
    "stop: the last mark",
];

/// Names the step that the shard is about to take.
fn step_name(action: &Action) -> &'static str {
    let segment_bytes = config().segment_bytes;
    match action {
        Action::Write { position, block, .. } => {
            let mut kinds = BTreeSet::new();
            let mut delivers = false;
            let mut again = false;
            let mut seals = false;
            let mut at = record::UNIT_HEADER_BYTES;
            let bytes = block.bytes();
            while at < bytes.len() {
                seals |= bytes[at..].get(6) == Some(&(RecordKind::Seal as u8));
                let Ok((next, found)) = record::read_at(bytes, at) else { break };
                if let Some(found) = found {
                    let part = found.payload.get(1).copied().unwrap_or(0);
                    let kind = RecordKind::from_code(found.header.prefix.kind);
                    delivers |= found.header.flags.get() & record::FLAG_DELAYED != 0;
                    again |= kind == Some(RecordKind::Timer) && found.header.offset.get() != 0;
                    kinds.insert((kind.map(|kind| kind as u8), part));
                }
                at = next;
            }
            let has = |kind: RecordKind| kinds.iter().any(|(found, _)| *found == Some(kind as u8));
            let has_part = |part: u8| {
                kinds.iter().any(|(k, p)| *k == Some(RecordKind::Snapshot as u8) && *p == part)
            };
            match () {
                () if seals => "roll: seal the full one",
                () if position % segment_bytes == 0 && *position > 0 => {
                    "roll: first unit of a segment"
                }
                () if has_part(6) => "snapshot: its end",
                () if has_part(1) => "snapshot: its beginning",
                () if has(RecordKind::Snapshot) => "snapshot: a slice",
                () if has(RecordKind::Hole) => "holes: record them",
                () if has(RecordKind::Epoch) => "open: begin the epoch",
                () if again => "timers: copy",
                () if has(RecordKind::TimerEnd) => "timers: recall",
                () if has(RecordKind::Timer) => "timers: set",
                () if delivers => "timers: deliver",
                () if has(RecordKind::Message) => "append: a message's unit",
                () if kinds.is_empty() => "stop: the last mark",
                () => "append: other state",
            }
        }
        Action::Sync { .. } => "append: sync",
        Action::MakeSegment { .. } => "roll: make the next segment",
        Action::WriteIndex { .. } => "seal: write the index",
        Action::ReadIndex { read, .. } if read >> 60 == 1 => "timers: read a page of an index",
        Action::PunchHole { .. } => "holes: punch",
        Action::RetireSegment { .. } => "retention: retire a segment",
        Action::Respond { .. } => "append: acknowledge",
        _ => "other",
    }
}

const QUEUES: u32 = 2;

/// The messages that the shard acknowledged: their numbers by queue and offset.
#[derive(Default, Clone)]
struct AckJournal {
    number_by_queue_offset: BTreeMap<(u32, u64), u64>,
    next_number: u64,
    /// Delayed messages that were acknowledged: number, due time and position.
    due_ms_and_position_by_number: BTreeMap<u64, (i64, u64)>,
    /// Messages that were recalled, and whether the recall was confirmed.
    recall_confirmed_by_number: BTreeMap<u64, bool>,
}

/// `topics` are one with [`QUEUES`] queues, and one that keeps a message in most segments for
/// longer.
fn produce(shard: &mut TestShard, topics: [u32; 3], journal: &mut AckJournal, messages: u64) {
    for _ in 0..messages {
        let number = journal.next_number;
        let queue = (journal.next_number % u64::from(QUEUES)) as u32;
        let is_kept = number % 20 == 7;
        let (topic, queue) = if is_kept { (topics[1], 0) } else { (topics[0], queue) };
        journal.next_number += 1;
        let flush = if number.is_multiple_of(3) { Flush::Async } else { Flush::Sync };
        // Units of one or two blocks: so in some segments the last unit is one block too short to
        // fill them.
        let bytes = if number.is_multiple_of(4) { 5000 } else { 1500 };
        let sent = shard.produce_in_turn(topic, queue, number, 1, bytes, flush);
        let Some(response) =
            shard.take_response(sent).filter(|response| response.status == Status::Ok)
        else {
            continue;
        };
        let table = response.read::<ProduceAnswer>();
        let at = (if is_kept { QUEUES } else { queue }, table.base_offset());
        assert_eq!(
            journal.number_by_queue_offset.insert(at, number),
            None,
            "an offset was used twice"
        );
    }
}

/// Delayed messages have numbers from here on.
const FIRST_DELAYED_NUMBER: u64 = 1 << 32;

/// Sends a delayed message to the topic that keeps its messages.
fn send_delayed(shard: &mut TestShard, topic: u32, journal: &mut AckJournal, delay_ms: i64) {
    let number = FIRST_DELAYED_NUMBER + journal.next_number;
    let deliver_ms = shard.now.wall_ms + delay_ms;
    journal.next_number += 1;
    let message_id = u128::from(number).to_be_bytes();
    let body = number.to_le_bytes();
    let spec = MessageSpec { body: &body, deliver_ms, message_id, ..MessageSpec::default() };
    let sent = shard.produce(topic, 0, &encode(topic, 0, &spec), 1, Flush::Sync);
    shard.handle(Input::TurnEnd);
    let Some(response) = shard.take_response(sent).filter(|response| response.status == Status::Ok)
    else {
        return;
    };
    let table = response.read::<ProduceAnswer>();
    assert_eq!(table.base_offset(), record::NO_OFFSET);
    journal.due_ms_and_position_by_number.insert(number, (deliver_ms, table.position()));
}

/// Recalls the last delayed message that was acknowledged.
fn recall_last(shard: &mut TestShard, topic: u32, journal: &mut AckJournal) {
    let Some((number, (due_ms, position))) = journal.due_ms_and_position_by_number.last_key_value()
    else {
        return;
    };
    let number = *number;
    let due_ms = *due_ms;
    let position = *position;
    let args =
        RecallArgs { moved: false, topic, queue: 0, position, due_ms, id_high: 0, id_low: number };
    let sent = shard.send(Opcode::Recall, &[], |fbb| Recall::create(fbb, &args));
    shard.handle(Input::TurnEnd);
    let done = shard.take_response(sent).is_some_and(|response| response.status == Status::Ok);
    journal.recall_confirmed_by_number.insert(number, done);
}

/// Every delayed message that was not recalled arrives once, at its time.
fn check_delayed(shard: &TestShard, journal: &AckJournal, seen: &[(u64, i64)], context: &str) {
    let mut arrived = BTreeSet::new();
    for (number, stored_ms) in seen.iter().filter(|(number, _)| *number >= FIRST_DELAYED_NUMBER) {
        assert!(arrived.insert(*number), "{context}: {number} arrived twice");
        let known = journal.due_ms_and_position_by_number.get(number);
        // promise: never-early
        assert!(
            known.is_none_or(|(due_ms, _)| stored_ms >= due_ms),
            "{context}: {number} is early"
        );
        assert_ne!(
            journal.recall_confirmed_by_number.get(number),
            Some(&true),
            "{context}: {number} was recalled"
        );
    }
    for number in journal.due_ms_and_position_by_number.keys() {
        let gone =
            journal.recall_confirmed_by_number.contains_key(number) || arrived.contains(number);
        assert!(gone, "{context}: {number} is lost: {:?}", shard.core.metrics());
    }
}

fn create_topics(shard: &mut TestShard) -> Option<[u32; 3]> {
    Some([
        shard.try_create_expiring_topic("orders", QUEUES, 0)?,
        shard.try_create_expiring_topic("kept", 1, 4_000)?,
        shard.try_create_expiring_topic("delayed", 1, 1 << 40)?,
    ])
}

/// Runs the shard twice: the first run ends cleanly, the second does not. Returns the steps that it
/// took before `stop_at`.
fn run_workload(
    files: &MemoryFiles,
    journal: &mut AckJournal,
    stop_at: usize,
) -> Vec<&'static str> {
    let crash_point = CrashPoint { label_action: step_name, crash_before_action: stop_at };
    let mut shard = TestShard::with_crash_point(config(), files.clone(), crash_point);
    let Some(topics) = create_topics(&mut shard) else { return shard.step_names };
    for delay_ms in [60_000, 8_000_000, 9_000_000] {
        send_delayed(&mut shard, topics[2], journal, delay_ms);
    }
    recall_last(&mut shard, topics[2], journal);
    produce(&mut shard, topics, journal, 120);
    shard.advance(200);
    shard.handle(Input::Stop);
    let names = std::mem::take(&mut shard.step_names);
    let is_dead = shard.has_crashed;
    if is_dead {
        return names;
    }
    let crash_point =
        CrashPoint { label_action: step_name, crash_before_action: stop_at - names.len() };
    let mut shard = TestShard::with_crash_point(config(), files.clone(), crash_point);
    for _ in 0..6 {
        produce(&mut shard, topics, journal, 40);
        send_delayed(&mut shard, topics[2], journal, 700);
        shard.advance(1000);
    }
    [names, std::mem::take(&mut shard.step_names)].concat()
}

/// Everything that was acknowledged can be read, except what has expired. New messages get new
/// offsets.
fn check_recovery(files: MemoryFiles, journal: &AckJournal, context: &str) {
    let mut shard = TestShard::open(config(), files);
    let topics = create_topics(&mut shard).expect("answered");
    let kept = (QUEUES, topics[1], 0);
    for (known, topic, queue) in (0..QUEUES).map(|q| (q, topics[0], q)).chain([kept]) {
        let mut next = 0;
        let mut end = false;
        while !end {
            let response = shard.fetch_at_once(topic, queue, next);
            let numbers = body_numbers(&response.records);
            let found = response.first_queue();
            let status = found.map_or(Status::Ok, |found| Status::from_code(found.status()));
            match status {
                Status::OffsetOutOfRange if next == 0 => {
                    next = found.unwrap().min_offset();
                    assert!(next > 0, "{context}");
                    continue;
                }
                Status::Ok => {}
                other => panic!("{context}: queue {known} at {next}: {other}"),
            }
            for (offset, number) in (next..).zip(&numbers) {
                let sent = journal.number_by_queue_offset.get(&(known, offset));
                assert!(sent.is_none_or(|sent| sent == number), "{context}: {known} {offset}");
            }
            next += numbers.len() as u64;
            end = numbers.is_empty();
        }
        let last = journal.number_by_queue_offset.range((known, 0)..(known + 1, 0)).next_back();
        let acknowledged = last.map_or(0, |((_, offset), _)| offset + 1);
        assert!(
            next >= acknowledged,
            "{context}: queue {known} ends at {next}, not {acknowledged}"
        );
    }
    shard.now.wall_ms += 100_000_000;
    shard.now.mono_us += 100_000_000_000;
    for _ in 0..20 {
        shard.handle(Input::Tick);
    }
    let mut seen = Vec::new();
    let mut next = 0;
    loop {
        let response = shard.fetch_at_once(topics[2], 0, next);
        let before = seen.len();
        for (found, number) in
            record::records(&response.records).zip(body_numbers(&response.records))
        {
            seen.push((number, found.unwrap().header.store_ms.get()));
        }
        next += (seen.len() - before) as u64;
        if seen.len() == before {
            break;
        }
    }
    check_delayed(&shard, journal, &seen, context);
    let mut after = journal.clone();
    produce(&mut shard, topics, &mut after, 6);
    assert_eq!(
        after.number_by_queue_offset.len(),
        journal.number_by_queue_offset.len() + 6,
        "{context}"
    );
}

/// promise: ack-is-durable, for every step.
#[test]
fn the_shard_may_stop_before_any_step() {
    let mut journal = AckJournal::default();
    let files = MemoryFiles::default();
    let all = run_workload(&files, &mut journal, usize::MAX);
    check_recovery(files, &journal, "not stopped");
    assert!(journal.number_by_queue_offset.len() == 360 && all.len() > 700, "{}", all.len());
    for point in CRASH_POINTS {
        assert!(all.contains(&point), "{point} is never reached");
    }
    for (stop_at, name) in all.iter().enumerate() {
        let mut journal = AckJournal::default();
        let files = MemoryFiles::default();
        let names = run_workload(&files, &mut journal, stop_at);
        assert_eq!(names, all[..stop_at], "the same steps as before");
        check_recovery(files, &journal, &format!("stopped at {stop_at}, before {name:?}"));
    }
}

/// Recovery may also stop before anything that it writes.
#[test]
fn recovery_may_stop_before_anything_it_writes() {
    let mut journal = AckJournal::default();
    let files = MemoryFiles::default();
    let all = run_workload(&files, &mut journal, usize::MAX);
    let mut max_calls = 0;
    for stop_at in (0..all.len()).step_by(37) {
        let mut journal = AckJournal::default();
        let files = MemoryFiles::default();
        run_workload(&files, &mut journal, stop_at);
        // Without indexes, there is more to write.
        if stop_at % 2 == 0 {
            files.1.borrow_mut().clear();
        }
        for calls in 0.. {
            let files = files.deep_copy();
            let mut limited = crate::harness::FailingFiles::after_changes(files.clone(), calls);
            let opened =
                try_open(config(), &mut limited, Now { mono_us: 1, wall_ms: 1_700_000_000_000 });
            let is_open = opened.is_ok();
            drop(opened);
            check_recovery(
                files,
                &journal,
                &format!("stopped at {stop_at}, recovery at call {calls}"),
            );
            if is_open {
                max_calls = max_calls.max(calls);
                break;
            }
        }
    }
    assert!(max_calls >= 3, "{max_calls}");
}
