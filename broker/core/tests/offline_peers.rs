//! A shard that is not caught up deletes nothing, until the grace is over or its disk is nearly full.
#![allow(clippy::unwrap_used)]

use crate::desk::{Desk, Files, run};
use crate::replicas::{Slave, master};
use ringmq_core::seam::CatchUp;
use ringmq_core::{Host, Input, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

const SEGMENT_BYTES: u64 = 128 << 10;
const GRACE_SECONDS: u64 = 1_000;

/// A shard that has this news, and its topic with a retention of 5 s.
fn open(news: CatchUp) -> (Desk, u32) {
    let config = ShardConfig {
        segment_bytes: SEGMENT_BYTES,
        unit_bytes: 32 << 10,
        small_unit_bytes: 16 << 10,
        snapshot_bytes: SEGMENT_BYTES,
        snapshot_pause_ms: 0,
        deletion_grace_ms: GRACE_SECONDS * 1000,
        ..ShardConfig::new(0, 1, 77)
    };
    let mut desk = Desk::open(config, Files::default());
    desk.handle(Input::CatchUp(news));
    let topic = desk.create_topic_for("short", 1, 5_000);
    (desk, topic)
}

fn send(desk: &mut Desk, topic: u32) -> Status {
    let sent = desk.produce(topic, 0, &run(topic, 0, 7, 1, 12_000), 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    desk.take(sent).unwrap().status
}

fn filled(news: CatchUp) -> Desk {
    let (mut desk, topic) = open(news);
    (0..40).for_each(|_| assert_eq!(send(&mut desk, topic), Status::Ok));
    desk
}

fn expires_within(desk: &mut Desk, seconds: u64) -> bool {
    (0..seconds).for_each(|_| desk.advance(1000));
    desk.shard.figures().expired_messages > 0
}

#[test]
fn retention_needs_a_lease_and_the_definitions_that_came_with_it() {
    let mut desk = filled(CatchUp { lease_us: 2_000_000, ..CatchUp::default() });
    assert!(!expires_within(&mut desk, 20));
    let caught_up = CatchUp { lease_us: 60_000_000, ..CatchUp::default() };
    desk.handle(Input::CatchUp(CatchUp { version: u64::MAX, ..caught_up }));
    assert!(!expires_within(&mut desk, 20));
    desk.handle(Input::CatchUp(caught_up));
    assert!(expires_within(&mut desk, 2) && !desk.shard.figures().ignores_peers);
}

#[test]
fn retention_resumes_after_the_grace() {
    let mut desk = filled(CatchUp::default());
    assert!(!expires_within(&mut desk, GRACE_SECONDS - 1));
    desk.handle(Input::CatchUp(CatchUp::default()));
    assert!(expires_within(&mut desk, 2) && desk.shard.figures().ignores_peers);
}

#[test]
fn no_disk_fills_up_while_a_peer_is_offline() {
    let (mut desk, topic) = open(CatchUp::default());
    desk.capacity = 24 * SEGMENT_BYTES;
    let disk_reserve = 4 * SEGMENT_BYTES;
    let mut least_free = u64::MAX;
    // This is three times the disk.
    for _ in 0..GRACE_SECONDS * 4 / 5 {
        let disk_free = desk.capacity - desk.used();
        least_free = least_free.min(disk_free);
        desk.shard.set_host(Host { disk_free, disk_reserve, ..Host::default() });
        assert_eq!(send(&mut desk, topic), Status::Ok);
        desk.advance(1000);
    }
    assert!((disk_reserve..2 * disk_reserve).contains(&least_free), "{least_free}");
}

#[test]
fn sends_and_delayed_messages_wait_for_the_first_exchange() {
    let (mut desk, topic) = open(CatchUp::default());
    let due_ms = desk.now.wall_ms + 1_000;
    crate::timers::send(&mut desk, topic, &[(1, due_ms)], 100);
    let mut desk = desk.reopened();
    desk.handle(Input::CatchUp(CatchUp { is_starting: true, ..CatchUp::default() }));
    desk.advance(2_000);
    assert_eq!(send(&mut desk, topic), Status::NotReady);
    assert_eq!(desk.shard.figures().timers_fired, 0);
    desk.handle(Input::CatchUp(CatchUp::default()));
    assert_eq!(desk.shard.figures().timers_fired, 1);
    assert_eq!(send(&mut desk, topic), Status::Ok);
}

#[test]
fn a_nearly_full_slave_ends_the_wait() {
    let mut master = master();
    master.handle(Input::CatchUp(CatchUp::default()));
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    for disk_free in [200, 199, 200] {
        slave.follower.set_host(Host { disk_free, disk_reserve: 100, ..Host::default() });
        (0..10).for_each(|_| slave.pass(&mut master, 500));
        assert_eq!(master.shard.figures().ignores_peers, disk_free < 200);
    }
}
