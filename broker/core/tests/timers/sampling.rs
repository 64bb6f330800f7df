//! A segment's delayed messages are sampled to see whether they are of deleted topics. Those that
//! stay in the segment are delivered, whatever happens to its index meanwhile.

use super::{config, fetch, run_for, send_delayed};
use crate::harness::TestShard;
use ringmq_core::ShardConfig;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::timer::{ListTimers, ListTimersArgs};
use ringmq_sim::disk::DiskOp;

const MESSAGES: u64 = 200;
const DELAY_SECONDS: u64 = 40;

fn empty_shard() -> TestShard {
    TestShard::empty(ShardConfig { hole_bytes_min: 8 << 10, ..config() })
}

/// Fills the first segments with delayed messages, and returns their topic. The first segment also
/// has one that is due much later. Deleting the topic `gone` begins the sampling.
fn fill(shard: &mut TestShard) -> u32 {
    let [topic, filler, gone] = ["orders", "filler", "gone"].map(|it| shard.create_topic(it, 1));
    let send_filler = |shard: &mut TestShard| {
        shard.produce_in_turn(filler, 0, 1 << 40, 1, 2_000, Flush::Sync);
    };
    let due_ms = shard.now.wall_ms + DELAY_SECONDS as i64 * 1_000;
    let far_ms = due_ms + 10_000_000;
    send_filler(shard);
    let near = (0..MESSAGES).map(|number| (number, due_ms + number as i64));
    let messages: Vec<_> = [(MESSAGES, far_ms)].into_iter().chain(near).collect();
    for batch in messages.chunks(10) {
        send_delayed(shard, topic, batch, 500);
    }
    // Only segments before the last two snapshots can become holes.
    (0..400).for_each(|_| send_filler(shard));
    send_delayed(shard, gone, &[(0, far_ms)], 100);
    topic
}

fn run_seconds(shard: &mut TestShard, seconds: u64) {
    (0..seconds).for_each(|_| run_for(shard, 1_000));
}

#[track_caller]
fn assert_all_delivered(shard: &mut TestShard, topic: u32) {
    let arrived: Vec<u64> = fetch(shard, topic, &mut 0).iter().map(|found| found.0).collect();
    assert!(arrived.iter().copied().eq(0..MESSAGES), "{arrived:?}");
    assert_eq!(shard.core.metrics().timers_pending, 1);
}

#[test]
fn a_sample_that_ends_while_its_index_is_rebuilt_loses_nothing() {
    let mut shard = empty_shard();
    let topic = fill(&mut shard);
    run_seconds(&mut shard, 5);
    shard.unreadable.push(0..u64::MAX);
    shard.delete_topic("gone");
    run_seconds(&mut shard, 15);
    assert!(shard.core.metrics().failing_readers.names().contains(&"timers"), "a sample waits");
    // A list finds the index corrupt.
    shard.files.1.borrow_mut().get_mut(&0).unwrap().fill(0);
    let args = ListTimersArgs { after_due_ms: i64::MIN, after_position: 0, topic: 0, max: 1 };
    let response = shard.call(Opcode::ListTimers, &[], |fbb| ListTimers::create(fbb, &args));
    assert_eq!(response.status, Status::ReadFailed);
    run_seconds(&mut shard, 1);
    // Only the rebuild needs the first block.
    shard.unreadable[0] = 0..1;
    run_seconds(&mut shard, DELAY_SECONDS);
    assert_eq!(shard.core.metrics().indexes_rebuilt, 0);
    shard.unreadable.clear();
    run_seconds(&mut shard, 40);
    assert_eq!(shard.core.metrics().indexes_rebuilt, 1);
    assert_all_delivered(&mut shard, topic);
}

#[test]
fn a_sample_that_ends_before_its_index_is_first_read_loses_nothing() {
    let mut shard = empty_shard();
    shard.hold_reads = true;
    let topic = fill(&mut shard);
    shard.delete_topic("gone");
    let is_of_log = |op: &DiskOp| matches!(op, DiskOp::Read { .. });
    for _ in 0..DELAY_SECONDS + 5 {
        run_seconds(&mut shard, 1);
        while let Some(at) = shard.held_reads.iter().position(is_of_log) {
            shard.held_reads.swap(0, at);
            shard.finish_one_read();
        }
    }
    shard.finish_reads();
    run_seconds(&mut shard, 1);
    assert_all_delivered(&mut shard, topic);
}
