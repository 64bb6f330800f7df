//! A shard that is not caught up deletes nothing, however long it waits and however full its disk is.

use crate::harness::{TestShard, build_batch, small_segments};
use ringmq_core::interface::MetadataSyncStatus;
use ringmq_core::{HostStats, Input, ShardConfig};
use ringmq_schema::error::Status;

const GRACE_SECONDS: u64 = 1_000;

/// A shard with this catch-up state, and its topic with a retention of 5 s.
fn open(catch_up: MetadataSyncStatus) -> (TestShard, u32) {
    let config = ShardConfig {
        snapshot_bytes: small_segments().segment_bytes,
        snapshot_interval_ms: 0,
        deletion_grace_ms: GRACE_SECONDS * 1000,
        ..small_segments()
    };
    let mut shard = TestShard::empty(config);
    shard.handle(Input::CatchUp(catch_up));
    let topic = shard.create_expiring_topic("short", 1, 5_000);
    (shard, topic)
}

fn caught_up_for(us: u64) -> MetadataSyncStatus {
    MetadataSyncStatus { caught_up_for_us: us, ..MetadataSyncStatus::default() }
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
    shard.advance_in_steps(seconds, 1000);
    shard.core.metrics().expired_messages > 0
}

#[test]
fn retention_needs_a_lease_and_the_definitions_that_came_with_it() {
    let mut shard = filled_shard(caught_up_for(2_000_000));
    assert!(!expires_within(&mut shard, 20));
    let caught_up = caught_up_for(60_000_000);
    shard.handle(Input::CatchUp(MetadataSyncStatus { registry_version: u64::MAX, ..caught_up }));
    assert!(!expires_within(&mut shard, 20));
    shard.handle(Input::CatchUp(caught_up));
    assert!(expires_within(&mut shard, 2));
}

#[test]
fn retention_waits_beyond_the_grace_period_and_on_a_full_disk() {
    let mut shard = filled_shard(MetadataSyncStatus::default());
    assert!(!expires_within(&mut shard, 2 * GRACE_SECONDS));
    let full = HostStats { disk_free: 1, disk_reserve: 100, ..HostStats::default() };
    shard.core.set_host_stats(full);
    assert!(!expires_within(&mut shard, 20));
    let caught_up = caught_up_for(60_000_000);
    shard.handle(Input::CatchUp(caught_up));
    assert!(expires_within(&mut shard, 2));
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
