//! A full disk: expired messages free their space within seconds, stored ones stay readable, and
//! what cannot be written is rejected at once.

use crate::harness::{TestShard, body_numbers, build_batch, fetch_from};
use crate::pop::PopSpec;
use crate::timers::send_delayed;
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::connection::Refusal;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::pop::{Ack, AckArgs, PopAnswer, Receipt};

const MIB: u64 = 1 << 20;
const SECOND: u64 = 1000;
/// Longest time from when messages expire until new ones are accepted.
const RECLAIM_MS: u64 = 10 * SECOND;

fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: MIB,
        unit_bytes: 128 << 10,
        small_unit_bytes: 16 << 10,
        tail_cache_bytes: 256 << 10,
        hole_bytes_min: 16 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

/// Sends a message. The response must come at once.
fn send(shard: &mut TestShard, topic: u32, bytes: usize) -> Status {
    shard.try_store(topic, 0, &build_batch(topic, 0, 7, 1, bytes), 1).status
}

/// Fills the disk. Returns how many messages it accepted.
pub(crate) fn fill_disk(shard: &mut TestShard, topic: u32) -> usize {
    for count in 0..100_000 {
        match send(shard, topic, 8000) {
            Status::Ok => {}
            Status::DiskFull => return count,
            other => panic!("{other}"),
        }
    }
    panic!("the disk is never full");
}

fn pass_time(shard: &mut TestShard, ms: u64) {
    (0..ms).step_by(100).for_each(|_| shard.advance(100));
}

/// Lets time pass until a message is accepted. Returns how much.
pub(crate) fn ms_until_send_accepted(shard: &mut TestShard, topic: u32, timeout_ms: u64) -> u64 {
    for ms in (0..timeout_ms).step_by(100) {
        if send(shard, topic, 8000) == Status::Ok {
            return ms;
        }
        shard.advance(100);
    }
    panic!("no room after {timeout_ms} ms: {}", debug_state(shard));
}

/// The segments by base and length, and the metrics of the shard.
fn debug_state(shard: &TestShard) -> String {
    let files: Vec<_> = shard.files.0.borrow().iter().map(|(b, f)| (*b, f.len())).collect();
    format!("{files:?} {:?}", shard.core.metrics())
}

const CAPACITIES: [u64; 6] = [5 * MIB / 2, 3 * MIB, 7 * MIB / 2, 4 * MIB, 6 * MIB, 12 * MIB];

#[test]
fn expiry_frees_space_on_a_disk_of_any_size() {
    for capacity in CAPACITIES {
        let mut shard = TestShard::empty(config());
        shard.disk_capacity_bytes = capacity;
        let topic = shard.create_expiring_topic("short", 1, 5 * SECOND);
        for round in 0..5 {
            let accepted = fill_disk(&mut shard, topic);
            assert!(
                accepted as u64 * 8000 > capacity / 8,
                "{capacity} {round}: {accepted} {}",
                debug_state(&shard)
            );
            ms_until_send_accepted(&mut shard, topic, 5 * SECOND + RECLAIM_MS);
            pass_time(&mut shard, RECLAIM_MS);
            // This also holds after a kill in between. Expired messages are not mistaken for
            // corruption.
            shard = shard.reopen();
            let response = shard.fetch_at_once(topic, 0, 0);
            let status = response.first_queue().unwrap().status();
            assert_eq!(Status::from_code(status), Status::OffsetOutOfRange, "{capacity} {round}");
            if round % 2 == 1 {
                fill_disk(&mut shard, topic);
                shard = shard.reopen();
                pass_time(&mut shard, 5 * SECOND + RECLAIM_MS);
            }
        }
        assert!(!shard.verify_log_offline().is_corrupt());
    }
}

#[test]
fn a_deletion_frees_space_on_a_disk_of_any_size() {
    for capacity in CAPACITIES {
        for restart in [false, true] {
            let mut shard = TestShard::empty(config());
            shard.disk_capacity_bytes = capacity;
            let first = shard.create_topic("first", 1);
            fill_disk(&mut shard, first);
            shard.advance(60 * SECOND);
            assert_eq!(send(&mut shard, first, 8000), Status::DiskFull);
            shard.delete_topic("first");
            if restart {
                shard = shard.reopen();
            }
            let second = shard.create_topic("second", 1);
            pass_time(&mut shard, RECLAIM_MS);
            let before = debug_state(&shard);
            let accepted = fill_disk(&mut shard, second);
            assert!(
                accepted as u64 * 8000 > capacity / 8,
                "{capacity} {restart}: {accepted} {before} {}",
                debug_state(&shard)
            );
        }
    }
}

/// One message with a long retention pins the first segment. Expired messages after it become
/// holes.
#[test]
fn one_long_kept_message_does_not_keep_a_disk_full() {
    for capacity in CAPACITIES.into_iter().filter(|capacity| *capacity >= 3 * MIB) {
        let mut shard = TestShard::empty(config());
        shard.disk_capacity_bytes = capacity;
        let long = shard.create_expiring_topic("long", 1, 3600 * SECOND);
        let short = shard.create_expiring_topic("short", 1, 5 * SECOND);
        assert_eq!(send(&mut shard, long, 100), Status::Ok);
        for _ in 0..5 {
            fill_disk(&mut shard, short);
            ms_until_send_accepted(&mut shard, short, 5 * SECOND + RECLAIM_MS);
        }
        let shard = &mut shard.reopen();
        let response = shard.fetch_at_once(long, 0, 0);
        assert_eq!(body_numbers(&response.records), [7], "it is still there");
        assert!(!shard.verify_log_offline().is_corrupt());
    }
}

/// What cannot be written is rejected at once, what frees space is accepted longest, and reads
/// continue.
#[test]
fn a_full_disk_rejects_writes_at_once_and_serves_reads() {
    let mut shard = TestShard::empty(config());
    shard.disk_capacity_bytes = 4 * MIB;
    let topic = shard.create_topic("orders", 1);
    let group = shard.create_group("workers");
    fill_disk(&mut shard, topic);
    shard.disk_full = true;
    // Pops use up the reserve, and are rejected while enough of it is left to free space.
    let mut popped = Vec::new();
    let rejected = loop {
        let sent = PopSpec { max: 1, ..PopSpec::new(group, topic) }.send(&mut shard);
        let response = shard.finish_call(sent);
        if response.status != Status::Ok {
            break response;
        }
        let table = response.read::<PopAnswer>();
        popped.extend(table.records().unwrap().iter().copied());
        assert!(popped.len() < 10_000);
    };
    assert_eq!(rejected.status, Status::DiskFull);
    let error = rejected.read::<Refusal>();
    let text = error.message().unwrap();
    assert!(text.contains("Delete a topic"), "it says what to do: {text}");
    let sent = shard.fetch(&[fetch_from(topic, 0, 0)], 0);
    assert!(!shard.take_response(sent).expect("answered at once").records.is_empty());
    let response = shard.call(Opcode::Ack, &[], |fbb| {
        let receipt = Receipt::new(topic, 0, popped[0].offset(), popped[0].nonce());
        let receipts = Some(fbb.create_vector(&[receipt]));
        Ack::create(fbb, &AckArgs { group, receipts })
    });
    assert_eq!(response.status, Status::Ok);
    shard.delete_topic("orders");
    shard.disk_full = false;
    pass_time(&mut shard, RECLAIM_MS);
    let again = shard.create_topic("again", 1);
    ms_until_send_accepted(&mut shard, again, RECLAIM_MS);
}

/// Until the creation of a segment fails, a shard does not know that its disk is full.
#[test]
fn a_segment_is_not_sealed_early_before_the_next_one_exists() {
    let mut shard = TestShard::empty(config());
    let long = shard.create_expiring_topic("long", 1, 3600 * SECOND);
    let short = shard.create_expiring_topic("short", 1, 5 * SECOND);
    assert_eq!(send(&mut shard, long, 100), Status::Ok);
    shard.hold_segments = true;
    while shard.core.metrics().appended < 5 * MIB / 4 {
        assert_eq!(send(&mut shard, short, 8000), Status::Ok);
    }
    // An active segment is sealed a minute after its messages have expired.
    pass_time(&mut shard, 70 * SECOND);
    shard.disk_full = true;
    shard.finish_segments();
    shard.delete_topic("long");
    pass_time(&mut shard, RECLAIM_MS);
    assert_eq!(shard.core.metrics().segments_retired, 1, "{}", debug_state(&shard));
}

#[test]
fn a_copy_that_is_longer_than_the_reserve_does_not_stall_the_log() {
    let mut shard = TestShard::empty(ShardConfig { hole_bytes_min: 0, ..config() });
    // Four segments, their indexes, and a reserve of half a segment.
    shard.disk_capacity_bytes = 19 * MIB / 4;
    let delayed = shard.create_topic("delayed", 1);
    let short = shard.create_expiring_topic("short", 1, 5 * SECOND);
    let due_ms = shard.now.wall_ms + 3_600_000;
    send_delayed(&mut shard, delayed, &[(0, due_ms)], 700_000);
    fill_disk(&mut shard, short);
    pass_time(&mut shard, 5 * SECOND + RECLAIM_MS);
    shard.delete_topic("delayed");
    ms_until_send_accepted(&mut shard, short, RECLAIM_MS);
}

/// Nothing is delivered on a full disk, so delivery cannot free their segments.
#[test]
fn due_messages_do_not_keep_a_disk_full() {
    for restart in [false, true] {
        let (mut shard, delayed) = TestShard::with_topic(config(), "delayed", 1);
        let short = shard.create_expiring_topic("short", 1, 5 * SECOND);
        let due_ms = shard.now.wall_ms + 1_000;
        for number in 0..20 {
            send_delayed(&mut shard, delayed, &[(number, due_ms)], 100);
            (0..20).for_each(|_| assert_eq!(send(&mut shard, short, 8000), Status::Ok));
        }
        shard.handle(Input::DiskHasSpace(false));
        pass_time(&mut shard, 5 * SECOND + RECLAIM_MS);
        assert!(shard.core.metrics().segments_retired >= 3, "{}", debug_state(&shard));
        if restart {
            shard = shard.reopen();
        }
        shard.handle(Input::DiskHasSpace(true));
        pass_time(&mut shard, SECOND);
        assert_eq!(shard.read_queue(delayed, 0, 0), (0..20).collect::<Vec<u64>>());
    }
}
