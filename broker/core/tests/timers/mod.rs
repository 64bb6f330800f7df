//! Delayed messages are delivered once, in order and never early, whatever happens to clock, shard
//! and indexes.

mod arrivals;
mod delivery;
mod random;
mod read_errors;
mod retention;
mod sampling;

use crate::harness::{TestShard, body_numbers, numbered_body, tiny_segments};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::ProduceAnswer;
use ringmq_schema::record::{FLAG_DELAYED, NO_OFFSET, records};
use ringmq_schema::timer::{
    ListTimers, ListTimersAnswer, ListTimersArgs, PendingTimer, Recall, RecallArgs,
};

fn config() -> ShardConfig {
    ShardConfig {
        snapshot_bytes: 256 << 10,
        retention_ms: 0,
        hole_bytes_min: 0,
        delay_hold_ms: 0,
        ..tiny_segments()
    }
}

fn message_id_for(number: u64) -> [u8; 16] {
    (u128::from(number) + 1).to_be_bytes()
}

/// Encodes a batch of delayed messages with these numbers and delivery times.
fn delayed_batch(topic: u32, messages: &[(u64, i64)], bytes: usize) -> Vec<u8> {
    let mut builder = RecordBuilder::new();
    let mut out = Vec::new();
    for &(number, deliver_ms) in messages {
        let body = numbered_body(number, bytes);
        let message_id = message_id_for(number);
        let spec = MessageSpec { body: &body, deliver_ms, message_id, ..MessageSpec::default() };
        builder.append(&mut out, topic, 0, &spec).expect("fits");
    }
    out
}

/// Sends a batch of delayed messages, given as number and delivery time. Returns their log
/// positions.
pub(crate) fn send_delayed(
    shard: &mut TestShard,
    topic: u32,
    messages: &[(u64, i64)],
    bytes: usize,
) -> Vec<u64> {
    let run = delayed_batch(topic, messages, bytes);
    let response = shard.try_store(topic, 0, &run, messages.len() as u32);
    let table = response.read_ok::<ProduceAnswer>();
    assert_eq!(table.base_offset(), NO_OFFSET);
    records(&run).map(|found| table.position() + found.unwrap().byte_offset as u64).collect()
}

/// Fetches queue 0 from offset `next` to its end. Returns each message's number, due time and store
/// time.
fn fetch(shard: &mut TestShard, topic: u32, next: &mut u64) -> Vec<(u64, i64, i64)> {
    let mut all = Vec::new();
    loop {
        let response = shard.fetch_in_turn(topic, 0, *next);
        let range = response.first_queue();
        if let Some(range) = range.filter(|range| range.status() != 0) {
            assert_eq!(Status::from_code(range.status()), Status::OffsetOutOfRange);
            assert!(range.min_offset() > *next);
            *next = range.min_offset();
            continue;
        }
        let before = all.len();
        for (found, number) in records(&response.records).zip(body_numbers(&response.records)) {
            let header = found.unwrap().header;
            assert_eq!(header.offset.get(), *next);
            *next += 1;
            all.push((number, header.deliver_ms.get(), header.store_ms.get()));
            assert_eq!(header.deliver_ms.get() != 0, header.flags.get() & FLAG_DELAYED != 0);
        }
        if all.len() == before {
            return all;
        }
    }
}

/// Advances time by `ms` as an executor does, with a tick at each wake-up time of the shard.
fn run_for(shard: &mut TestShard, ms: u64) {
    let end = shard.now.mono_us + ms * 1000;
    for _ in 0..100_000 {
        let wake = shard.core.next_wake().unwrap_or(end).max(shard.now.mono_us + 1);
        let step_us = wake.min(end) - shard.now.mono_us;
        shard.now.mono_us += step_us;
        // The wall clock moves by whole ms. The monotonic clock keeps the rest.
        let passed = shard.now.mono_us / 1000 - (shard.now.mono_us - step_us) / 1000;
        shard.now.wall_ms += passed as i64;
        shard.handle(Input::Tick);
        if shard.now.mono_us >= end {
            return;
        }
    }
    panic!("the shard always has something to do");
}

pub(crate) fn reopen(mut shard: TestShard, config: ShardConfig, clean: bool) -> TestShard {
    let files = shard.files.clone();
    let now = shard.now;
    if clean {
        shard.handle(Input::Stop);
        for _ in 0..100 {
            if shard.stopped {
                break;
            }
            shard.handle(Input::Tick);
        }
        assert!(shard.stopped);
    }
    drop(shard);
    TestShard::open_at(config, files, now)
}

fn recall(shard: &mut TestShard, topic: u32, number: u64, due_ms: i64, position: u64) -> Status {
    let id_low = u128::from_be_bytes(message_id_for(number)) as u64;
    let args = RecallArgs { topic, position, due_ms, id_low, ..Default::default() };
    shard.call(Opcode::Recall, &[], |fbb| Recall::create(fbb, &args)).status
}

/// Lists all pending delayed messages, with as many requests as needed.
fn list_timers(shard: &mut TestShard, topic: u32, max: u32) -> Vec<PendingTimer> {
    let mut all = Vec::new();
    let mut after_due_ms = i64::MIN;
    let mut after_position = 0;
    loop {
        let args = ListTimersArgs { after_due_ms, after_position, topic, max };
        let response = shard.call(Opcode::ListTimers, &[], |fbb| ListTimers::create(fbb, &args));
        let table = response.read_ok::<ListTimersAnswer>();
        assert_eq!(table.unreadable(), 0);
        all.extend(table.timers().into_iter().flatten().copied());
        (after_due_ms, after_position) = (table.next_due_ms(), table.next_position());
        if !table.more() {
            return all;
        }
    }
}
