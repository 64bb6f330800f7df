//! promise: offset-jump. When the queues of a shard jump, and that its log stays readable.

use crate::harness::{TestShard, build_batch, config};
use ringmq_core::config::{ElectedEpoch, InSyncSet};
use ringmq_core::interface::MetadataSyncStatus;
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::admin::{QueryShard, QueryShardAnswer, QueryShardArgs};
use ringmq_schema::consume::{QueryOffsets, QueryOffsetsArgs, QueueRef};
use ringmq_schema::error::Status;
use ringmq_schema::jumps::unused_offset_at;
use ringmq_schema::opcode::Opcode;

/// Opens the shard again, a second later.
fn restart(mut shard: TestShard, config: ShardConfig) -> TestShard {
    shard.advance(1000);
    TestShard::open_at(config, shard.files.deep_copy(), shard.now)
}

fn end_offset(shard: &mut TestShard, topic: u32) -> u64 {
    shard.fetch_at_once(topic, 0, 0).first_queue().expect("it has messages").high_watermark()
}

fn elected(epoch: u32, loss_epoch: u32) -> ShardConfig {
    let mut config = config();
    let in_sync = InSyncSet { version: 1, members: Vec::new() };
    config.replication.elected = Some(ElectedEpoch { epoch, loss_epoch, in_sync, is_alone: false });
    config.replication.epoch_id = epoch.into();
    config
}

#[test]
fn a_forced_election_makes_one_jump() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
    shard.store_numbered(topic, 0, 0, 5, 100);
    let mut shard = restart(shard, elected(5, 0));
    assert_eq!(end_offset(&mut shard, topic), 5);
    let mut shard = restart(shard, elected(6, 6));
    let end = unused_offset_at(shard.now.wall_ms);
    assert_eq!(end_offset(&mut shard, topic), end);
    let mut shard = restart(shard, elected(7, 6));
    assert_eq!(end_offset(&mut shard, topic), end);
}

#[test]
fn a_log_with_jumps_is_read_and_verified_across_segments_and_restarts() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
    for round in 0..3 {
        for batch in 0..50 {
            shard.store_numbered(topic, 0, round * 500 + batch * 10, 10, 2000);
        }
        shard = restart(shard, ShardConfig { is_restored: true, ..config() });
    }
    let mut shard = restart(shard, config());
    assert_eq!(shard.read_queue(topic, 0, 0), Vec::from_iter(0..1500));
    assert_eq!(shard.read_queue(topic, 0, 510), Vec::from_iter(500..1500));
    assert_eq!(shard.core.metrics().corrupt_reads, 0);
    assert!(!shard.verify_log_offline().is_corrupt());
}

#[test]
fn a_restored_shard_accepts_nothing_until_it_has_caught_up_once() {
    let (shard, topic) = TestShard::with_topic(config(), "t", 1);
    let send = |shard: &mut TestShard, caught_up_for_us| {
        let status = MetadataSyncStatus { caught_up_for_us, ..MetadataSyncStatus::default() };
        shard.handle(Input::CatchUp(status));
        shard.try_store(topic, 0, &build_batch(topic, 0, 7, 1, 100), 1).status
    };
    let mut shard = restart(shard, ShardConfig { is_restored: true, ..config() });
    assert_eq!(send(&mut shard, 0), Status::NotReady);
    let mut shard = restart(shard, config());
    assert_eq!(send(&mut shard, 0), Status::NotReady);
    assert_eq!(shard.core.send_rejection_reason(), None);
    shard.advance(10_000);
    assert!(shard.core.send_rejection_reason().unwrap().contains("cluster forget"));
    assert_eq!(send(&mut shard, 1_000_000), Status::Ok);
    assert_eq!(send(&mut shard, 0), Status::Ok);
    assert_eq!(send(&mut restart(shard, config()), 0), Status::Ok);
}

#[test]
fn a_log_that_replaces_a_lost_one_jumps_once() {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 1);
    let first = unused_offset_at(shard.now.wall_ms);
    for number in 0..2 {
        shard.handle(Input::ReplacesLostLog);
        shard.store_numbered(topic, 0, number, 1, 100);
        shard = restart(shard, config());
    }
    assert_eq!(end_offset(&mut shard, topic), first + 2);
}

#[test]
fn a_loss_that_a_consumer_reveals_is_reported_for_a_day() {
    const HOUR_MS: u64 = 3_600_000;
    let (mut shard, topic, group) = TestShard::with_topic_and_group(config());
    shard.advance(30 * HOUR_MS);
    shard.call(Opcode::QueryOffsets, &[], |fbb| {
        let queues = Some(fbb.create_vector(&[QueueRef::new(topic, 0)]));
        let read_to = Some(fbb.create_vector(&[100_u64]));
        QueryOffsets::create(fbb, &QueryOffsetsArgs { group, queues, read_to })
    });
    for (hours, expected) in [(23, 1), (1, 0)] {
        shard.advance(hours * HOUR_MS);
        let response =
            shard.call(Opcode::QueryShard, &[], |fbb| QueryShard::create(fbb, &QueryShardArgs {}));
        assert_eq!(response.read::<QueryShardAnswer>().queues_set_back(), expected);
    }
}
