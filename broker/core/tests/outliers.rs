//! A replica whose disk or clock differs from those of the others.

use crate::harness::{MemoryFiles, START, TestShard};
use crate::replicas::{SLAVE_LINK, TestSlave, filled_master, master_with, slave_config_for};
use crate::timers::send_delayed;
use ringmq_core::config::{InSyncMember, InSyncSet};
use ringmq_core::{Input, ReplicationConfig};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::records;
use std::sync::Arc;

/// The time of a write on a slow disk.
const SLOW_WRITE_MS: u64 = 200;

/// Replica 0 as the master, and the slaves 1 and 2. The test acts as their controller.
struct ReplicaSet {
    master: TestShard,
    slaves: [TestSlave; 2],
    topic: u32,
    in_sync_version: u64,
}

impl ReplicaSet {
    fn new(min_in_sync: u32) -> ReplicaSet {
        let replication =
            ReplicationConfig { epoch_id: 5001, min_in_sync, ..ReplicationConfig::default() };
        let mut master = master_with(replication, MemoryFiles::default(), START);
        let topic = master.create_topic("t", 1);
        let slaves = [1, 2].map(|replica| {
            let config = slave_config_for(replica);
            let mut slave = TestSlave::open_with(config, MemoryFiles::default(), master.now);
            slave.connection = SLAVE_LINK + u64::from(replica);
            slave.connect(&mut master);
            slave
        });
        let mut set = ReplicaSet { master, slaves, topic, in_sync_version: 0 };
        set.approve(&[1, 2]);
        set.send_for(2_000, &[]);
        assert_eq!(set.caught_up(), [1, 2]);
        set
    }

    fn approve(&mut self, slaves: &[u32]) {
        let member = |replica: &u32| InSyncMember {
            replica_number: *replica,
            disk_id: slave_config_for(*replica).replication.replica_id,
            is_controller_approved: true,
        };
        self.in_sync_version += 1;
        let members = slaves.iter().map(member).collect();
        let in_sync = InSyncSet { version: self.in_sync_version, members };
        self.master.handle(Input::InSync(Arc::new(in_sync)));
    }

    /// Sends messages for `ms`, while these replicas have slow disks. Returns how many of them were
    /// acknowledged at once.
    fn send_for(&mut self, ms: u64, slow: &[u32]) -> usize {
        let ReplicaSet { master, slaves, topic, .. } = self;
        let mut prompt = 0;
        for _ in 0..ms / SLOW_WRITE_MS {
            master.responses.retain(|response| response.connection > SLAVE_LINK);
            master.hold_writes = slow.contains(&0);
            master.produce_in_turn(*topic, 0, 0, 1, 100, Flush::Sync);
            for (slave, replica) in slaves.iter_mut().zip(1..) {
                slave.held_writes = slow.contains(&replica).then(Vec::new);
                slave.receive_from(master);
            }
            let to_client = master.responses.iter().filter(|it| it.connection < SLAVE_LINK);
            prompt += to_client.filter(|it| it.status == Status::Ok).count();
            master.advance(SLOW_WRITE_MS);
            master.resume_writes();
            for slave in slaves.iter_mut() {
                slave.finish_writes(master);
                slave.receive_from(master);
            }
        }
        prompt
    }

    fn slaves_where(&self, is_caught_up: bool) -> Vec<u32> {
        let slaves = self.master.core.replica_view().slaves.into_iter();
        slaves.filter(|it| it.is_caught_up == is_caught_up).map(|it| it.replica).collect()
    }

    /// The slaves that the master would add to the in-sync set, or keep there.
    fn caught_up(&self) -> Vec<u32> {
        self.slaves_where(true)
    }

    /// The slaves that the master wants removed.
    fn leaving(&self) -> Vec<u32> {
        self.slaves_where(false)
    }

    fn slow_replica(&self) -> Option<u32> {
        self.master.core.metrics().slow_replica.map(|(replica, _)| replica)
    }
}

#[test]
fn a_slow_slave_leaves_at_the_controller_first_and_returns_without_flapping() {
    let mut set = ReplicaSet::new(2);
    assert_eq!(set.send_for(1_600, &[1]), 0);
    assert_eq!((set.slow_replica(), set.caught_up()), (None, vec![1, 2]));
    assert_eq!(set.send_for(3_400, &[1]), 0, "it can still be elected");
    assert_eq!((set.slow_replica(), set.leaving()), (Some(1), vec![1]));
    set.approve(&[2]);
    assert_eq!(set.send_for(2_000, &[1]), 10);
    set.send_for(5_000, &[]);
    assert_eq!(set.caught_up(), [2]);
    set.send_for(10_000, &[]);
    assert_eq!((set.slow_replica(), set.caught_up()), (None, vec![1, 2]));
}

#[test]
fn a_slow_slave_is_in_sync_whenever_the_minimum_needs_it() {
    let mut set = ReplicaSet::new(3);
    set.send_for(5_000, &[1]);
    assert_eq!((set.slow_replica(), set.caught_up()), (Some(1), vec![1, 2]));

    let mut set = ReplicaSet::new(2);
    set.send_for(5_000, &[1]);
    set.approve(&[2]);
    set.slaves[1].is_partitioned = true;
    set.send_for(1_000, &[1]);
    assert_eq!((set.caught_up(), set.leaving()), (vec![1], vec![2]));
}

/// Returns a replica set whose slave 1 has returned, and has made one slow write.
fn after_slow_return() -> ReplicaSet {
    let mut set = ReplicaSet::new(2);
    set.slaves[0].is_partitioned = true;
    set.master.handle(Input::ConnectionClosed { connection: set.slaves[0].connection });
    set.approve(&[2]);
    set.send_for(2_000, &[]);
    set.slaves[0].is_partitioned = false;
    set.slaves[0].held_writes = Some(Vec::new());
    set.slaves[0].connect(&mut set.master);
    set.master.advance(SLOW_WRITE_MS);
    set.slaves[1].receive_from(&mut set.master);
    set.slaves[0].finish_writes(&mut set.master);
    assert_eq!(set.caught_up(), [2]);
    set
}

#[test]
fn a_slave_does_not_join_while_its_writes_are_slow() {
    let mut set = after_slow_return();
    set.send_for(3_000, &[]);
    assert_eq!(set.caught_up(), [1, 2]);

    let mut set = after_slow_return();
    assert_eq!(set.send_for(6_000, &[1]), 30, "no send waits for it");
    assert_eq!(set.caught_up(), [2]);
}

#[test]
fn a_slave_with_an_occasional_slow_write_joins() {
    let mut set = after_slow_return();
    for _ in 0..4 {
        set.send_for(1_400, &[]);
        set.send_for(SLOW_WRITE_MS, &[1]);
    }
    assert_eq!((set.slow_replica(), set.caught_up()), (None, vec![1, 2]));
}

#[test]
fn a_slow_master_asks_to_be_replaced_if_its_slaves_can_do_without_it() {
    for (min_in_sync, yields) in [(2, true), (3, false)] {
        let mut set = ReplicaSet::new(min_in_sync);
        set.send_for(5_000, &[0]);
        assert_eq!((set.slow_replica(), set.caught_up()), (Some(0), vec![1, 2]));
        assert_eq!(set.master.core.replica_view().is_disk_slow, yields);
    }
}

#[test]
fn no_replica_is_slow_if_most_are() {
    for slow in [&[0, 1, 2][..], &[0, 1], &[1, 2]] {
        let mut set = ReplicaSet::new(2);
        set.send_for(6_000, slow);
        assert_eq!((set.slow_replica(), set.caught_up()), (None, vec![1, 2]), "{slow:?}");
    }
}

/// promise: never-early
#[test]
fn a_clock_jump_of_the_master_alone_leaves_no_trace() {
    const DAY_MS: i64 = 86_400_000;
    for jump_ms in [DAY_MS, -DAY_MS] {
        let (mut master, topic) = filled_master(0);
        let due_ms = master.now.wall_ms + DAY_MS / 2;
        send_delayed(&mut master, topic, &[(1, due_ms)], 100);
        let mut slave = TestSlave::following(&mut master, 300);

        master.now.wall_ms += jump_ms;
        slave.clock_ahead_ms = -jump_ms;
        slave.pass_time(&mut master, 15_000);
        let right_ms = master.now.wall_ms - jump_ms;
        assert_eq!(master.core.wall_ms(master.now), right_ms);
        master.produce_in_turn(topic, 0, 0, 1, 100, Flush::Sync);
        master.now.wall_ms -= jump_ms;
        slave.clock_ahead_ms = 0;
        slave.pass_time(&mut master, 15_000);
        let fetched = master.fetch_in_turn(topic, 0, 0);
        let stored = records(&fetched.records).map(|it| it.unwrap().header.store_ms.get());
        assert_eq!(Vec::from_iter(stored), [right_ms]);
        assert_eq!(master.core.metrics().timers_pending, 1);

        // Both clocks are set.
        master.now.wall_ms += DAY_MS;
        slave.pass_time(&mut master, 15_000);
        assert_eq!(master.core.metrics().timers_pending, 0);
    }
}
