//! A slave that is promoted in place has the tables of a replay, without the replay.

use crate::harness::{MemoryFiles, TestShard, tiny_segments};
use crate::pop::PopSpec;
use crate::replicas::{SLAVE_LINK, TestSlave, async_replication};
use crate::timers::send_delayed;
use crate::transactions::{run_for, send_half};
use ringmq_core::{Input, ReplicationConfig, ShardConfig};

/// Messages that each round stores in queue 1 of the topic.
const MESSAGES_PER_ROUND: u64 = 10;

fn config(replica_number: u32) -> ShardConfig {
    let id = 900 + u64::from(replica_number);
    let replication =
        ReplicationConfig { replica_number, replica_id: id, epoch_id: id, ..async_replication() };
    ShardConfig {
        replication,
        snapshot_bytes: 128 << 10,
        delay_hold_ms: 0,
        scrub_rate: 0,
        ..tiny_segments()
    }
}

/// A master with records of most kinds, its topic, and a slave that has them all.
fn replicated_history(rounds: u64) -> (TestShard, u32, TestSlave) {
    let (mut master, topic) = TestShard::with_topic(config(0), "t", 2);
    let group = master.create_group("g");
    for round in 0..rounds {
        master.store_numbered(topic, 1, round * MESSAGES_PER_ROUND, MESSAGES_PER_ROUND, 900);
        let now_ms = master.now.wall_ms;
        let timers = [(2 * round, now_ms + 150), (2 * round + 1, now_ms + 3_600_000)];
        send_delayed(&mut master, topic, &timers, 100);
        send_half(&mut master, topic, round);
        PopSpec::new(group, topic).pop(&mut master);
        let name = format!("deleted-{round}");
        let deleted = master.create_topic(&name, 1);
        master.store_numbered(deleted, 0, 0, 1, 100);
        master.delete_topic(&name);
        run_for(&mut master, 100);
    }
    master.responses.clear();
    let mut slave = TestSlave::open_with(config(1), MemoryFiles::default(), master.now);
    slave.follow(&mut master, 2_000);
    assert_eq!(slave.errors, [""; 0]);
    (master, topic, slave)
}

/// Stops the slave, lets `change_files` at its disk, and promotes it. Asserts that it has the tables
/// of a replay, and returns whether it has replayed less.
fn promote(
    master: &mut TestShard,
    mut slave: TestSlave,
    change_files: impl FnOnce(&MemoryFiles),
) -> (TestShard, bool) {
    assert!(slave.follower.take_standby().is_none(), "it still runs");
    slave.handle(master, Input::Stop);
    let standby = slave.follower.take_standby();
    change_files(&slave.files);
    let replayed = TestShard::promoted(config(1), None, slave.files.deep_copy(), master.now);
    let promoted = TestShard::promoted(config(1), standby, slave.files, master.now);
    assert_eq!(promoted.core.describe_table_difference(&replayed.core), None);
    let is_in_place = promoted.core.metrics().replayed < replayed.core.metrics().replayed;
    (promoted, is_in_place)
}

fn assert_has_all_messages(shard: &mut TestShard, topic: u32, rounds: u64) {
    let count = rounds * MESSAGES_PER_ROUND;
    assert_eq!(shard.read_queue(topic, 1, 0), Vec::from_iter(0..count));
}

#[test]
fn a_slave_is_promoted_in_place_wherever_its_segments_and_snapshots_begin() {
    let mut snapshots = 0;
    for rounds in 1..=12 {
        let (mut master, topic, slave) = replicated_history(rounds);
        snapshots = master.core.metrics().snapshots;
        let (mut promoted, is_in_place) = promote(&mut master, slave, |_| {});
        assert!(is_in_place, "after {rounds} rounds");
        assert_has_all_messages(&mut promoted, topic, rounds);
    }
    assert!(snapshots > 1, "the standby has begun again");
}

#[test]
fn a_slave_that_has_restarted_is_promoted_in_place() {
    for rounds in [1, 9] {
        let (mut master, topic, mut slave) = replicated_history(rounds);
        slave.handle(&mut master, Input::Stop);
        master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        let slave = TestSlave::open_with(config(1), slave.files, master.now);
        let (mut promoted, is_in_place) = promote(&mut master, slave, |_| {});
        assert!(is_in_place, "after {rounds} rounds");
        assert_has_all_messages(&mut promoted, topic, rounds);
    }
}

#[test]
fn a_slave_that_lacks_an_index_replays_its_log() {
    let (mut master, topic, slave) = replicated_history(9);
    let remove_index = |files: &MemoryFiles| assert!(files.1.borrow_mut().pop_first().is_some());
    let (mut promoted, is_in_place) = promote(&mut master, slave, remove_index);
    assert!(!is_in_place);
    assert_has_all_messages(&mut promoted, topic, 9);
}

#[test]
fn a_master_that_stops_resigns_before_it_has_written_its_index() {
    let (mut master, _, mut slave) = replicated_history(1);
    master.hold_indexes = true;
    master.handle(Input::Stop);
    assert!(!master.core.replica_view().has_resigned, "its slave is missing the last snapshot");
    slave.pass_time(&mut master, 200);
    assert!(master.core.replica_view().has_resigned && !master.stopped);
}

#[test]
fn one_more_message_is_a_difference_of_the_tables() {
    let (mut shard, topic) = TestShard::with_topic(config(0), "t", 1);
    let (other, _) = TestShard::with_topic(config(0), "t", 1);
    assert_eq!(shard.core.describe_table_difference(&other.core), None);
    shard.store_numbered(topic, 0, 0, 1, 100);
    assert!(shard.core.describe_table_difference(&other.core).is_some());
}
