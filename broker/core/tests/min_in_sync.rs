//! How many copies a master with the default settings needs.

use crate::harness::{MemoryFiles, START, TestShard, config};
use crate::repairs::FakeReplicas;
use crate::replicas::{
    SLAVE_LINK, TestSlave, client_response, client_response_after_turn, master_with, open_master,
    send_status, slave_config_for,
};
use ringmq_core::config::{InSyncMember, InSyncSet};
use ringmq_core::{CorruptionEvent, Input, Now, ReplicationConfig, ShardConfig};
use ringmq_schema::admin::ForgetPeerAnswer;
use ringmq_schema::controller::{ForgetReplica, ForgetReplicaArgs};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{Flush, SendStatus};
use std::sync::Arc;

fn default_master() -> TestShard {
    let replication = ReplicationConfig { epoch_id: 5001, ..ReplicationConfig::default() };
    master_with(replication, MemoryFiles::default(), START)
}

fn send(master: &mut TestShard, topic: u32) -> u64 {
    master.produce_in_turn(topic, 0, 0, 1, 100, Flush::Sync)
}

fn assert_accepts_alone(master: &mut TestShard, topic: u32) {
    let sent = send(master, topic);
    assert_eq!(send_status(master, sent), Some(SendStatus::SendOk));
    assert_eq!(master.core.send_rejection_reason(), None);
}

/// Returns the reason.
fn assert_rejects(master: &mut TestShard, topic: u32) -> String {
    let stored = master.core.metrics().messages_in;
    let sent = send(master, topic);
    assert_eq!(client_response(master, sent).unwrap().status, Status::NotReady);
    assert_eq!(master.core.metrics().messages_in, stored);
    master.core.send_rejection_reason().unwrap()
}

/// Returns whether the master has expected the replica.
fn forget(master: &mut TestShard, replica: i64) -> Result<bool, Status> {
    let sent = master.send(Opcode::ForgetSlave, &[], |fbb| {
        let set = Some(fbb.create_string("broker-a"));
        ForgetReplica::create(fbb, &ForgetReplicaArgs { set, replica })
    });
    let response = client_response_after_turn(master, sent);
    match response.status {
        Status::Ok => Ok(response.read_ok::<ForgetPeerAnswer>().was_known()),
        status => Err(status),
    }
}

/// Starts a replica as the master, and skips the time in which it waits for its slaves.
fn restart(replica: u32, files: MemoryFiles, now: Now) -> TestShard {
    let mut master = TestShard::open_in_multi_shard_broker(slave_config_for(replica), files, now);
    master.advance(2001);
    master
}

fn add_slave(master: &mut TestShard, replica: u32) -> TestSlave {
    let config = slave_config_for(replica);
    let mut slave = TestSlave::open_with(config, MemoryFiles::default(), master.now);
    slave.follow(master, 300);
    assert_eq!(master.core.metrics().in_sync, 2);
    slave
}

/// promise: two-copies
#[test]
fn a_master_needs_two_copies_once_a_slave_has_been_in_sync() {
    let mut master = default_master();
    let topic = master.create_topic("t", 1);
    assert_accepts_alone(&mut master, topic);
    let mut slave = TestSlave::open(MemoryFiles::default(), master.now);
    slave.handle(&mut master, Input::MasterConnected);
    assert_eq!((master.core.metrics().slaves, master.core.metrics().in_sync), (1, 1));
    assert_accepts_alone(&mut master, topic);

    slave.pass_time(&mut master, 300);
    let sent = send(&mut master, topic);
    assert_eq!(send_status(&mut master, sent), None);
    slave.receive_from(&mut master);
    assert_eq!(send_status(&mut master, sent), Some(SendStatus::SendOk));

    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    let reason = assert_rejects(&mut master, topic);
    for remedy in ["Start its other", "--number N` for each (N is 1)", "`min_in_sync = 1`"] {
        assert!(reason.contains(remedy), "{reason}");
    }
    assert_rejects(&mut restart(0, master.files, master.now), topic);
}

/// The controller may have added the slave, although its response never came.
#[test]
fn a_master_needs_two_copies_once_it_may_have_asked_the_controller_to_add_a_slave() {
    let set_members = |master: &mut TestShard, version: u64, members: Vec<InSyncMember>| {
        master.handle(Input::InSync(Arc::new(InSyncSet { version, members })));
    };
    let mut master = default_master();
    let topic = master.create_topic("t", 1);
    set_members(&mut master, 1, Vec::new());
    let mut slave = TestSlave::open_with(slave_config_for(1), MemoryFiles::default(), master.now);
    slave.follow(&mut master, 300);
    let joining = InSyncMember { replica_number: 1, disk_id: 901, is_controller_approved: false };
    set_members(&mut master, 2, vec![joining]);
    slave.pass_time(&mut master, 300);
    let sent = send(&mut master, topic);
    assert_eq!(send_status(&mut master, sent), None);
    slave.receive_from(&mut master);
    assert_eq!(send_status(&mut master, sent), Some(SendStatus::SendOk));
    assert_eq!(forget(&mut master, 1), Err(Status::BadRequest));

    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    set_members(&mut master, 3, Vec::new());
    assert_rejects(&mut master, topic);
}

#[test]
fn a_master_acknowledges_alone_only_when_all_its_slaves_are_forgotten() {
    let mut master = default_master();
    let topic = master.create_topic("t", 1);
    for replica in [1, 2] {
        add_slave(&mut master, replica);
        assert_eq!(forget(&mut master, replica.into()), Err(Status::BadRequest));
        master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    }
    assert_eq!(forget(&mut master, -1), Err(Status::BadRequest));
    assert_eq!([7, 1, 1].map(|it| forget(&mut master, it)), [Ok(false), Ok(true), Ok(false)]);
    assert_rejects(&mut master, topic);
    assert_eq!(forget(&mut master, 2), Ok(true));
    assert_accepts_alone(&mut master, topic);
    assert_accepts_alone(&mut restart(0, master.files, master.now), topic);
}

#[test]
fn a_promoted_slave_needs_two_copies_whatever_its_master_needed() {
    for mut master in [default_master(), open_master()] {
        let topic = master.create_topic("t", 1);
        let slave = add_slave(&mut master, 1);
        let mut promoted = restart(1, slave.files, master.now);
        assert_rejects(&mut promoted, topic);
        assert_eq!([1, 7, 0].map(|it| forget(&mut promoted, it)), [Ok(false), Ok(false), Ok(true)]);
        assert_accepts_alone(&mut promoted, topic);
    }
}

#[test]
fn a_promoted_slave_expects_the_replicas_that_its_master_expects() {
    for is_one_forgotten in [false, true] {
        let mut master = default_master();
        let topic = master.create_topic("t", 1);
        add_slave(&mut master, 2);
        master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        let mut slave = add_slave(&mut master, 1);
        if is_one_forgotten {
            assert_eq!(forget(&mut master, 2), Ok(true));
            slave.pass_time(&mut master, 500);
        }
        let mut promoted = restart(1, slave.files, master.now);
        assert_eq!(forget(&mut promoted, 2), Ok(!is_one_forgotten));
        assert!(assert_rejects(&mut promoted, topic).contains("(N is 0)"));
    }
}

#[test]
fn a_master_expects_a_limited_number_of_replicas() {
    let mut master = default_master();
    let last = ringmq_core::replicate::page::ROSTER_MAX as u32 + 1;
    for replica in 1..=last {
        add_slave(&mut master, replica);
        master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    }
    assert_eq!([last, last - 1].map(|it| forget(&mut master, it.into())), [Ok(false), Ok(true)]);
}

#[test]
fn a_crashed_master_waits_for_its_slave_and_takes_back_writes_that_its_disk_has_lost() {
    let mut master = default_master();
    let topic = master.create_topic("t", 1);
    let mut slave = add_slave(&mut master, 1);
    let crashed = master.files.deep_copy();
    // The first copy is that of a slave that was behind.
    let files = Vec::from([(); 2].map(|()| {
        let sent = send(&mut master, topic);
        slave.receive_from(&mut master);
        assert_eq!(send_status(&mut master, sent), Some(SendStatus::SendOk));
        slave.files.deep_copy()
    }));

    let mut others = FakeReplicas {
        files,
        offline_rounds: 3,
        stays_online: Some("0"),
        ..FakeReplicas::default()
    };
    let replication = ReplicationConfig { epoch_id: 5002, ..ReplicationConfig::default() };
    let config = ShardConfig { replication, ..config() };
    TestShard::in_replica_set(config, crashed, &mut others, master.now);
    let events = others.corruption_events;
    let is_repair = |it: &CorruptionEvent| matches!(it, CorruptionEvent::Repaired { .. });
    assert!(events.len() == 2 && events.iter().all(is_repair), "{events:?}");
    assert_eq!(others.expected_slaves, [1]);
}

#[test]
fn a_restarted_slave_that_has_all_of_a_stopping_master_can_be_promoted() {
    let mut master = default_master();
    let files = add_slave(&mut master, 1).files;
    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    let mut slave = TestSlave::open_with(slave_config_for(1), files, master.now);
    slave.follow(&mut master, 500);
    assert!(slave.follower.metrics().is_in_doubt);
    master.handle(Input::Stop);
    slave.pass_time(&mut master, 100);
    assert!(!slave.follower.metrics().is_in_doubt);
}
