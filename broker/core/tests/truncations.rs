//! A slave that has more than its new master truncates its log while it runs.

use crate::harness::{MemoryFiles, TestShard, config};
use crate::replicas::{
    SLAVE_LINK, TestSlave, async_master, async_replication, fill, filled_master, slave_config_for,
};
use ringmq_core::{Input, ReplicationConfig, ShardConfig};

/// A new master with the messages 0 to 299, its topic, and a slave that has just found that its log
/// has diverged after message 199.
fn diverged_slave(reaches_next_segment: bool) -> (TestShard, u32, TestSlave) {
    let (mut old, topic) = filled_master(10);
    let mut ahead = TestSlave::connected_to(&mut old);
    let mut behind = TestSlave::open_with(slave_config_for(2), MemoryFiles::default(), old.now);
    behind.connection = SLAVE_LINK + 1;
    behind.connect(&mut old);
    for _ in 0..20 {
        ahead.pass_time(&mut old, 50);
        behind.pass_time(&mut old, 50);
    }
    assert_eq!(old.core.metrics().in_sync, 3);
    let segments = ahead.files.0.borrow().len();
    for batch in 0..100 {
        fill(&mut old, topic, 9000 + 20 * batch, 1);
        ahead.receive_from(&mut old);
        if !reaches_next_segment || ahead.files.0.borrow().len() > segments {
            break;
        }
    }
    behind.handle(&mut old, Input::Stop);
    ahead.handle(&mut old, Input::MasterDisconnected);
    let mut new = async_master(5002, behind.files, old.now);
    fill(&mut new, topic, 200, 5);
    ahead.connect(&mut new);
    assert!(ahead.wants_reopening, "{:?}", ahead.errors);
    (new, topic, ahead)
}

#[test]
fn a_slave_truncates_in_place_and_keeps_its_standby() {
    for reaches_next_segment in [false, true] {
        let (mut master, topic, mut slave) = diverged_slave(reaches_next_segment);
        let tail = slave.follower.diverged_tail().unwrap();
        assert_eq!(tail.segments.len(), 1 + usize::from(reaches_next_segment));
        assert!(slave.truncate_in_place(&mut master));
        slave.pass_time(&mut master, 1000);
        assert_eq!(slave.errors, [""; 0]);
        assert_eq!(slave.follower.metrics().flushed, master.core.metrics().flushed);
        assert_eq!(master.core.metrics().in_sync, 2);

        slave.handle(&mut master, Input::Stop);
        let standby = slave.follower.take_standby();
        let promote = |standby, files| {
            let replication = ReplicationConfig { epoch_id: 5003, ..async_replication() };
            TestShard::promoted(ShardConfig { replication, ..config() }, standby, files, master.now)
        };
        let replayed = promote(None, slave.files.deep_copy());
        let mut promoted = promote(standby, slave.files);
        assert_eq!(replayed.core.metrics().torn_bytes, 0, "the whole tail was wiped");
        assert!(promoted.core.metrics().replayed < replayed.core.metrics().replayed);
        assert_eq!(promoted.core.describe_table_difference(&replayed.core), None);
        assert_eq!(promoted.read_queue(topic, 0, 0), Vec::from_iter(0..300));
    }
}

#[test]
fn a_slave_that_loses_its_connection_truncates_when_it_is_reopened() {
    let (mut master, _, mut slave) = diverged_slave(false);
    slave.handle(&mut master, Input::MasterDisconnected);
    assert!(!slave.truncate_in_place(&mut master));
    let slave = TestSlave::open(slave.files, master.now);
    assert!(slave.follower.metrics().truncated_bytes > 0);
}
