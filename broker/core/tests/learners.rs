//! A master and its learners, and their promotion.

use crate::harness::{MemoryFiles, TestShard, config, tiny_segments};
use crate::repairs::{flip_bit, record_positions};
use crate::replicas::{
    SLAVE_LINK, TestSlave, assert_replicated, fill, filled_master, master_with, open_master,
};
use ringmq_core::config::{InSyncMember, InSyncSet};
use ringmq_core::offline::{PromotionError, ShardPromotion};
use ringmq_core::replicate::learners::LEARNERS_MAX;
use ringmq_core::{HostStats, Input, ReplicationConfig, ShardConfig};
use ringmq_schema::admin::{ListTopics, ListTopicsArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{HEADER_BYTES, RecordKind};

/// A learner with the number of its master.
fn open_learner(id: u64, files: MemoryFiles, master: &TestShard) -> TestSlave {
    let replication = ReplicationConfig { is_learner: true, replica_id: id, ..Default::default() };
    let config = ShardConfig { replication, ..master.core.config().clone() };
    TestSlave::open_with(config, files, master.now)
}

fn caught_up_learner(master: &mut TestShard) -> TestSlave {
    let mut learner = open_learner(1, MemoryFiles::default(), master);
    learner.follow(master, 1_500);
    learner
}

fn plan(learner: &TestSlave) -> Result<ShardPromotion, PromotionError> {
    ShardPromotion::plan(learner.follower.config(), &mut learner.files.clone())
}

fn complete_until_ms(learner: &TestSlave) -> i64 {
    plan(learner).expect("it can be promoted").checkpoint.complete_until_ms
}

#[test]
fn an_idle_learners_time_advances_and_its_lag_grows_while_it_is_cut_off() {
    let mut master = open_master();
    let mut learner = caught_up_learner(&mut master);
    let idle_since_ms = master.now.wall_ms;
    learner.pass_time(&mut master, 2_000);
    assert!(complete_until_ms(&learner) > idle_since_ms + 1_000);
    assert!(learner.follower.metrics().replica_lag_ms <= 200);
    let cut_ms = master.now.wall_ms;
    learner.is_partitioned = true;
    learner.pass_time(&mut master, 5_000);
    assert!(complete_until_ms(&learner) <= cut_ms);
    let restarted = open_learner(1, learner.files.clone(), &master);
    for learner in [learner, restarted] {
        assert!(learner.follower.metrics().replica_lag_ms >= 5_000);
    }
}

#[test]
fn a_master_without_its_lease_gives_a_learner_no_time() {
    let member = InSyncMember { replica_number: 1, disk_id: 901, is_controller_approved: true };
    let in_sync = InSyncSet { version: 1, members: vec![member] };
    let mut master = open_master();
    let mut slave = TestSlave::connected_to(&mut master);
    master.handle(Input::InSync(in_sync.into()));
    let mut learner = open_learner(1, MemoryFiles::default(), &master);
    learner.connection += 1;
    learner.connect(&mut master);
    for _ in 0..20 {
        slave.pass_time(&mut master, 50);
        learner.pass_time(&mut master, 50);
    }
    let lease_end_ms = master.now.wall_ms + 1_000;
    learner.pass_time(&mut master, 5_000);
    assert!((lease_end_ms - 1_500..=lease_end_ms).contains(&complete_until_ms(&learner)));
}

#[test]
fn a_learner_is_no_slave_for_its_master_and_serves_no_client() {
    let (mut master, topic) = filled_master(0);
    let mut learner = caught_up_learner(&mut master);
    learner.is_partitioned = true;
    fill(&mut master, topic, 0, 3);
    let metrics = master.core.metrics();
    assert_eq!((metrics.learners, metrics.slaves, metrics.in_sync), (1, 0, 1));
    assert_eq!((metrics.watermark, metrics.is_replicated), (metrics.flushed, false));
    master.handle(Input::Handover(Some(1)));
    let view = master.core.replica_view();
    assert!(view.slaves.is_empty() && view.handover.is_some_and(|it| !it.has_had_slaves));

    learner.request(&mut master, Opcode::ListTopics, |fbb| {
        ListTopics::create(fbb, &ListTopicsArgs::default())
    });
    let response = learner.responses.pop().unwrap();
    assert!(response.status == Status::NotMaster && response.error_message().contains("learner"));
}

#[test]
fn a_master_waits_for_a_repair_only_once_it_has_had_a_slave() {
    let (mut master, topic) = filled_master(0);
    let mut learner = caught_up_learner(&mut master);
    fill(&mut master, topic, 0, 3);
    let replication = || ReplicationConfig { epoch_id: 5002, ..Default::default() };
    let mut master = master_with(replication(), master.files, master.now);
    assert!(!master.core.metrics().is_replicated);
    learner.handle(&mut master, Input::MasterDisconnected);
    learner.follow(&mut master, 1_000);
    assert!(!learner.wants_reopening && learner.errors.is_empty(), "the epochs are kept");
    assert_replicated(&master, &learner);

    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    TestSlave::connected_to(&mut master);
    assert!(master_with(replication(), master.files, master.now).core.metrics().is_replicated);
}

#[test]
fn a_master_has_a_limited_number_of_learners() {
    let mut master = open_master();
    for id in 0..=LEARNERS_MAX as u64 {
        let mut learner = open_learner(id, MemoryFiles::default(), &master);
        learner.connection += id;
        learner.connect(&mut master);
        let is_rejected = learner.errors.iter().any(|it| it.contains("at most 4 learners"));
        assert_eq!(is_rejected, id == LEARNERS_MAX as u64, "{:?}", learner.errors);
    }
}

#[test]
fn a_learner_keeps_acknowledged_messages_that_its_master_does_not_have() {
    let (mut old, topic) = filled_master(0);
    let mut learner = caught_up_learner(&mut old);
    let (snapshot, backup) = (old.files.deep_copy(), old.files.deep_copy());
    backup.2.borrow_mut().clear();
    fill(&mut old, topic, 0, 5);
    learner.pass_time(&mut old, 1_500);
    for files in [snapshot, backup] {
        let replication = ReplicationConfig { epoch_id: 5002, ..Default::default() };
        let mut new = master_with(replication, files, old.now);
        fill(&mut new, topic, 0, 20);
        learner.connect(&mut new);
        let error = learner.errors.pop().unwrap();
        assert!(error.contains("keeps them") && !learner.wants_reopening, "{error}");
    }
}

#[test]
fn segments_are_kept_for_a_learner_only_with_space_and_then_it_cannot_be_promoted() {
    let replication = ReplicationConfig { epoch_id: 5, ..Default::default() };
    let mut master =
        TestShard::empty(ShardConfig { replication, snapshot_bytes: 128 << 10, ..tiny_segments() });
    let topic = master.create_expiring_topic("t", 1, 1_000);
    let mut learner = caught_up_learner(&mut master);
    for (disk_free, is_kept) in [(300, true), (299, false)] {
        master.core.set_host_stats(HostStats {
            disk_free,
            disk_reserve: 100,
            ..Default::default()
        });
        for number in 0..200 {
            master.produce_in_turn(topic, 0, number, 1, 6_000, Flush::Sync);
            master.advance(100);
        }
        assert_eq!(master.files.0.borrow().contains_key(&0), is_kept);
    }
    learner.receive_from(&mut master);
    assert!(learner.errors.iter().any(|it| it.contains("has deleted")), "{:?}", learner.errors);
    plan(&learner).unwrap();
    learner.connect(&mut master);
    assert!(matches!(plan(&learner), Err(PromotionError::IncompleteSync)));
    let mut learner = open_learner(1, learner.files, &master);
    learner.follow(&mut master, 1_500);
    plan(&learner).unwrap();
}

#[test]
fn a_learner_whose_disk_has_lost_the_end_of_its_log_is_not_promoted() {
    let (mut master, _) = filled_master(3);
    let learner = caught_up_learner(&mut master);
    let last = *record_positions(&learner.files, RecordKind::Message).last().unwrap();
    let end = plan(&learner).unwrap().end.0;
    flip_bit(&learner.files, last + HEADER_BYTES as u64);
    learner.files.write(end - 4096, &[0; 4096]);
    assert!(matches!(plan(&learner), Err(PromotionError::LostEnd { .. })));
}

#[test]
fn a_shard_ends_before_a_deletion_that_the_home_shard_does_not_have() {
    let mut master = open_master();
    master.create_topic("t", 1);
    let mut learner = caught_up_learner(&mut master);
    let early = plan(&learner).unwrap();
    master.advance(10);
    let deleted_ms = master.now.wall_ms;
    learner.receive_from(&mut master);
    master.delete_topic("t");
    learner.pass_time(&mut master, 1_500);
    let late = plan(&learner).unwrap();
    for (home, until_ms) in [(early, deleted_ms), (late, late.checkpoint.complete_until_ms)] {
        let mut shard = late;
        let kept = shard.end_before_change_unknown_to_home(&home, &config(), &mut learner.files);
        assert_eq!((kept.unwrap(), shard.checkpoint.complete_until_ms), (None, until_ms));
        assert_eq!(shard.end, home.end);
    }
}

/// 50 MiB/s at 100 ms need 5 MiB in each round trip.
#[test]
fn one_round_trip_carries_8_mib_even_if_responses_are_half_full() {
    let bytes = 16 << 20;
    let (segment_bytes, first_segment_bytes) = (bytes, bytes);
    let config =
        ShardConfig { segment_bytes, first_segment_bytes, unit_bytes: 1 << 20, ..config() };
    let (mut master, topic) = TestShard::with_topic(config, "t", 1);
    for number in 0..20 {
        master.store_numbered(topic, 0, number, 1, 520 << 10);
    }
    let mut learner = open_learner(1, MemoryFiles::default(), &master);
    learner.handle(&mut master, Input::MasterConnected);
    let handshake = master.responses.remove(0).frame;
    let frame = frame::parse(&handshake, u32::MAX).unwrap().unwrap();
    learner.handle(&mut master, Input::FromMaster { frame });
    let in_transit: usize = master.responses.iter().map(|response| response.frame.len()).sum();
    assert!(in_transit >= 8 << 20, "{in_transit}");
}
