//! Replicas that rejoin with less data than they had, and a master with too few in-sync replicas.

use crate::harness::{MemoryFiles, START, TestShard, config};
use crate::repairs::FakeReplicas;
use crate::replicas::{
    SLAVE_LINK, TestSlave, assert_replicated, async_master, client_response, fill, master_and_slave,
};
use ringmq_core::{DiskError, Input, ReplicationConfig, ReplicationMode, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

#[test]
fn a_former_master_keeps_what_its_slaves_acknowledged_until_a_loss_is_accepted() {
    let (mut old, mut slave, topic) = master_and_slave(10, 1500);
    let restored = slave.files.deep_copy();
    fill(&mut old, topic, 200, 10);
    slave.pass_time(&mut old, 1000);
    let mut new = async_master(5002, restored, old.now);

    let mut former = TestSlave::open(old.files, new.now);
    former.connect(&mut new);
    assert!(!former.wants_reopening);
    let [reason] = &former.errors[..] else { panic!("{:?}", former.errors) };
    assert!(reason.contains("--accept-loss") && !reason.contains("remove"), "{reason}");
    former.handle(&mut new, Input::Promise { epoch: 0, may_lose: true });
    former.connect(&mut new);
    assert!(former.wants_reopening);
}

#[test]
fn a_slave_with_a_truncated_segment_reports_it_and_replicates_it_again() {
    let (mut master, mut slave, topic) = master_and_slave(10, 1500);
    slave.handle(&mut master, Input::Stop);
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    let end = slave.follower.replica_view().log_end;
    {
        let mut segments = slave.files.0.borrow_mut();
        let (base, last) = segments.iter_mut().next_back().unwrap();
        last.truncate(((end - base) / 2).next_multiple_of(4096) as usize);
    }
    let mut slave = TestSlave::open(slave.files, master.now);
    let view = slave.follower.replica_view();
    assert!(view.log_end < end && view.watermark == end && !view.has_caught_up, "{view:?}");

    slave.connect(&mut master);
    assert!(slave.wants_reopening, "{:?}", slave.errors);
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    let mut slave = TestSlave::open(slave.files, master.now);
    fill(&mut master, topic, 200, 5);
    slave.follow(&mut master, 1000);
    assert_replicated(&master, &slave);
    assert!(slave.follower.replica_view().has_caught_up);
}

#[test]
fn a_master_below_min_in_sync_stores_nothing() {
    let mut master =
        TestShard::open_in_multi_shard_broker(sync_master_config(7), MemoryFiles::default(), START);
    master.advance(2001);
    let topic = master.create_topic("t", 1);
    let send = |master: &mut TestShard| master.produce_in_turn(topic, 0, 0, 1, 100, Flush::Sync);
    let unreplicated = send(&mut master);
    assert_eq!(client_response(&mut master, unreplicated).unwrap().status, Status::NotReady);
    assert_eq!(master.core.metrics().messages_in, 0);
    let mut slave = TestSlave::following(&mut master, 300);
    let replicated = send(&mut master);
    slave.receive_from(&mut master);
    assert_eq!(client_response(&mut master, replicated).unwrap().status, Status::Ok);
    assert_eq!(master.core.metrics().messages_in, 1);
}

fn sync_master_config(epoch_id: u64) -> ShardConfig {
    let replication = ReplicationConfig {
        mode: ReplicationMode::Sync,
        epoch_id,
        replica_id: 900,
        ..crate::replicas::async_replication()
    };
    ShardConfig { replication, ..config() }
}

/// Sets up a slave that has a message whose write is still in flight on the `sync_master`. Also
/// returns the master's files without that write, and the send's correlation ID.
fn slave_ahead_of_master() -> (TestShard, TestSlave, MemoryFiles, u64) {
    let mut master =
        TestShard::open_in_multi_shard_broker(sync_master_config(7), MemoryFiles::default(), START);
    master.advance(2001);
    let topic = master.create_topic("t", 1);
    let mut slave = TestSlave::following(&mut master, 1500);
    let files = master.files.deep_copy();
    let watermark = master.core.metrics().watermark;
    master.hold_writes = true;
    let sent = master.produce_in_turn(topic, 0, 0, 1, 100, Flush::Sync);
    slave.receive_from(&mut master);
    assert!(slave.follower.metrics().flushed > master.core.metrics().flushed);
    assert_eq!(master.core.metrics().watermark, watermark);
    assert!(client_response(&mut master, sent).is_none());
    (master, slave, files, sent)
}

#[test]
fn master_and_slave_write_in_parallel_and_the_acknowledgement_waits_for_both() {
    let (mut master, mut slave, _, sent) = slave_ahead_of_master();
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    slave.handle(&mut master, Input::MasterDisconnected);
    slave.follow(&mut master, 300);
    assert!(!slave.wants_reopening && slave.errors.is_empty(), "{:?}", slave.errors);
    assert!(client_response(&mut master, sent).is_none());
    master.finish_writes();
    assert_eq!(client_response(&mut master, sent).unwrap().status, Status::Ok);
}

#[test]
fn a_write_that_the_master_lost_is_recovered_from_its_slave_or_truncated_there() {
    for is_online in [true, false] {
        let (mut failed, mut slave, files, sent) = slave_ahead_of_master();
        let error = DiskError { operation: "write".to_owned(), reason: "I/O error".to_owned() };
        let write = failed.held_writes[0];
        failed.handle(Input::Written { write, result: Err(error) });
        slave.pass_time(&mut failed, 300);
        assert_ne!(client_response(&mut failed, sent).unwrap().status, Status::Ok);

        let mut others = FakeReplicas::default();
        others.files.extend(is_online.then(|| slave.files.clone()));
        let mut master =
            TestShard::in_replica_set(sync_master_config(8), files, &mut others, failed.now);
        slave.handle(&mut master, Input::MasterDisconnected);
        slave.connect(&mut master);
        assert_eq!(slave.errors, [""; 0]);
        assert_eq!(slave.wants_reopening, !is_online);
        master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        let mut slave = TestSlave::open(slave.files, master.now);
        slave.follow(&mut master, 1000);
        assert_replicated(&master, &slave);
        assert_eq!(master.core.metrics().in_sync, 2);
    }
}
