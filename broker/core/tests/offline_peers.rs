//! A shard that is not caught up deletes nothing, until the grace period is over or its disk is
//! nearly full.

use crate::harness::{TestShard, build_batch};
use crate::replicas::{TestSlave, open_master};
use ringmq_core::interface::MetadataSyncStatus;
use ringmq_core::{HostStats, Input, ShardConfig};
use ringmq_schema::error::Status;

const SEGMENT_BYTES: u64 = 128 << 10;
const GRACE_SECONDS: u64 = 1_000;

/// A shard with this catch-up state, and its topic with a retention of 5 s.
fn open(catch_up: MetadataSyncStatus) -> (TestShard, u32) {
    let config = ShardConfig {
        segment_bytes: SEGMENT_BYTES,
        unit_bytes: 32 << 10,
        small_unit_bytes: 16 << 10,
        snapshot_bytes: SEGMENT_BYTES,
        snapshot_interval_ms: 0,
        deletion_grace_ms: GRACE_SECONDS * 1000,
        ..ShardConfig::new(0, 1, 77)
    };
    let mut shard = TestShard::empty(config);
    shard.handle(Input::CatchUp(catch_up));
    let topic = shard.create_expiring_topic("short", 1, 5_000);
    (shard, topic)
}

fn send(shard: &mut TestShard, topic: u32) -> Status {
    shard.try_store(topic, 0, &build_batch(topic, 0, 7, 1, 12_000), 1).status
}

fn filled_shard(catch_up: MetadataSyncStatus) -> TestShard {
    let (mut shard, topic) = open(catch_up);
    (0..40).for_each(|_| assert_eq!(send(&mut shard, topic), Status::Ok));
    shard
}

fn expires_within(shard: &mut TestShard, seconds: u64) -> bool {
    (0..seconds).for_each(|_| shard.advance(1000));
    shard.core.metrics().expired_messages > 0
}

#[test]
fn retention_needs_a_lease_and_the_definitions_that_came_with_it() {
    let mut shard = filled_shard(MetadataSyncStatus {
        caught_up_for_us: 2_000_000,
        ..MetadataSyncStatus::default()
    });
    assert!(!expires_within(&mut shard, 20));
    let caught_up =
        MetadataSyncStatus { caught_up_for_us: 60_000_000, ..MetadataSyncStatus::default() };
    shard.handle(Input::CatchUp(MetadataSyncStatus { registry_version: u64::MAX, ..caught_up }));
    assert!(!expires_within(&mut shard, 20));
    shard.handle(Input::CatchUp(caught_up));
    assert!(expires_within(&mut shard, 2) && !shard.core.metrics().ignores_peers);
}

#[test]
fn retention_resumes_after_the_grace_period() {
    let mut shard = filled_shard(MetadataSyncStatus::default());
    assert!(!expires_within(&mut shard, GRACE_SECONDS - 1));
    shard.handle(Input::CatchUp(MetadataSyncStatus::default()));
    assert!(expires_within(&mut shard, 2) && shard.core.metrics().ignores_peers);
}

#[test]
fn no_disk_fills_up_while_a_peer_is_offline() {
    let (mut shard, topic) = open(MetadataSyncStatus::default());
    shard.disk_capacity_bytes = 24 * SEGMENT_BYTES;
    let disk_reserve = 4 * SEGMENT_BYTES;
    let mut min_free = u64::MAX;
    // The sends total three times the disk's capacity.
    for _ in 0..GRACE_SECONDS * 4 / 5 {
        let disk_free = shard.disk_capacity_bytes - shard.used_bytes();
        min_free = min_free.min(disk_free);
        shard.core.set_host_stats(HostStats { disk_free, disk_reserve, ..HostStats::default() });
        assert_eq!(send(&mut shard, topic), Status::Ok);
        shard.advance(1000);
    }
    assert!((disk_reserve..2 * disk_reserve).contains(&min_free), "{min_free}");
}

#[test]
fn sends_and_delayed_messages_wait_for_the_first_metadata_sync() {
    let (mut shard, topic) = open(MetadataSyncStatus::default());
    let due_ms = shard.now.wall_ms + 1_000;
    crate::timers::send_delayed(&mut shard, topic, &[(1, due_ms)], 100);
    let mut shard = shard.reopen();
    shard.handle(Input::CatchUp(MetadataSyncStatus {
        is_starting: true,
        ..MetadataSyncStatus::default()
    }));
    shard.advance(2_000);
    assert_eq!(send(&mut shard, topic), Status::NotReady);
    assert_eq!(shard.core.metrics().timers_fired, 0);
    shard.handle(Input::CatchUp(MetadataSyncStatus::default()));
    assert_eq!(shard.core.metrics().timers_fired, 1);
    assert_eq!(send(&mut shard, topic), Status::Ok);
}

#[test]
fn a_nearly_full_slave_ends_the_wait() {
    let mut master = open_master();
    master.handle(Input::CatchUp(MetadataSyncStatus::default()));
    let mut slave = TestSlave::connected_to(&mut master);
    for disk_free in [200, 199, 200] {
        slave.follower.set_host_stats(HostStats {
            disk_free,
            disk_reserve: 100,
            ..HostStats::default()
        });
        (0..10).for_each(|_| slave.pass_time(&mut master, 500));
        assert_eq!(master.core.metrics().ignores_peers, disk_free < 200);
    }
}
