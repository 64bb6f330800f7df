//! Settings of a replica set in its log.

use crate::harness::{MemoryFiles, START, TestShard, config, try_open};
use crate::replicas::{
    TestSlave, client_response, disconnect_slave, fill, master_with, open_master, slave_config_for,
};
use ringmq_core::settings::{ReplicaSetSettings, RetentionLimits, SettingOverridesRequest};
use ringmq_core::{Input, OpenError, ReplicationConfig, ShardConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::checksum::crc32;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{self, HEADER_BYTES, RecordHeader, RecordKind, UNIT_HEADER_BYTES};
use ringmq_schema::zerocopy::FromBytes as _;
use std::sync::Arc;

/// Correlation ID of the `ChangeConfig` requests.
const CHANGE_ID: u64 = 9999;

fn set_retention(master: &mut TestShard, value: &str) {
    let mut response = Vec::new();
    FrameBuilder::new().empty_response(&mut response, Opcode::ChangeConfig.code(), CHANGE_ID);
    let overrides = vec![("retention".to_owned(), Some(value.to_owned()))];
    let change = SettingOverridesRequest {
        connection: 9,
        correlation: CHANGE_ID,
        overrides,
        dry_run: false,
        success_frame: response,
    };
    master.handle(Input::ChangeSettings(Box::new(change)));
}

fn retention_override(number: u64, value: &str) -> Arc<ReplicaSetSettings> {
    let overrides = [("retention".to_owned(), value.to_owned())].into();
    Arc::new(ReplicaSetSettings { version: number, overrides, ..ReplicaSetSettings::default() })
}

fn attach_slave(
    master: &mut TestShard,
    retention: [u64; 3],
    known: Arc<ReplicaSetSettings>,
) -> TestSlave {
    disconnect_slave(master);
    let mut config = slave_config_for(1);
    (config.replication.retention, config.replication.replica_set_settings) =
        (RetentionLimits(retention), known);
    let mut slave = TestSlave::open_with(config, MemoryFiles::default(), master.now);
    slave.follow(master, 300);
    slave
}

#[test]
fn a_change_is_acknowledged_once_replicated_and_outlives_its_segment() {
    let short = ShardConfig { retention_ms: 1000, snapshot_bytes: 1 << 18, ..config() };
    let (mut master, topic) =
        TestShard::with_topic(ShardConfig { snapshot_interval_ms: 0, ..short }, "t", 1);
    let mut slave = attach_slave(&mut master, [0; 3], Arc::default());
    set_retention(&mut master, "30d");
    assert!(client_response(&mut master, CHANGE_ID).is_none());
    slave.pass_time(&mut master, 300);
    assert_eq!(client_response(&mut master, CHANGE_ID).unwrap().status, Status::Ok);

    for round in 0..8 {
        fill(&mut master, topic, round * 600, 30);
        slave.pass_time(&mut master, 1500);
    }
    assert!(!slave.files.0.borrow().contains_key(&0), "only snapshots have the settings");
    let promoted = master_with(crate::replicas::async_replication(), slave.files, master.now);
    assert_eq!(promoted.core.replica_set_settings(), Some(retention_override(1, "30d")));
}

#[test]
fn a_slave_receives_the_settings_before_the_log_and_writes_them_if_promoted_early() {
    let settings = retention_override(4, "30d");
    let replication = ReplicationConfig {
        replica_set_settings: Arc::clone(&settings),
        ..crate::replicas::async_replication()
    };
    let mut master = master_with(replication, MemoryFiles::default(), START);
    master.advance(50);
    assert_eq!(master.core.replica_set_settings(), Some(retention_override(5, "30d")));
    let mut slave = TestSlave::open(MemoryFiles::default(), master.now);
    slave.handle(&mut master, Input::MasterConnected);
    while slave.follower.metrics().flushed == 0 {
        assert_eq!(slave.settings, None);
        let frame = master.responses.remove(0).frame;
        let frame = ringmq_schema::frame::parse(&frame, u32::MAX).unwrap().unwrap();
        slave.handle(&mut master, Input::FromMaster { frame });
    }
    assert_eq!(slave.settings, Some(settings));
}

#[test]
fn a_master_records_its_retention_only_for_a_slave_that_retains_less() {
    let own = RetentionLimits([30, 30, 30]);
    let with = |replica, retention| ReplicationConfig {
        replica_number: replica,
        retention,
        ..crate::replicas::async_replication()
    };
    for shorter in [[1, 99, 30], [30, 1, 30], [30, 30, 1]] {
        let mut master = master_with(with(0, own), MemoryFiles::default(), START);
        attach_slave(&mut master, own.0, Arc::default());
        attach_slave(&mut master, [99; 3], Arc::default());
        assert!(master.core.replica_set_settings().is_none());
        attach_slave(&mut master, shorter, Arc::default());
        assert_eq!(
            master.core.replica_set_settings().unwrap().retention_by_master,
            [(0, own)].into()
        );
    }

    // Replica 1 was the master. It returns with the same configuration, and then with a shorter
    // retention.
    let mut master = master_with(with(1, own), MemoryFiles::default(), START);
    let config = ShardConfig { replication: with(2, RetentionLimits([1; 3])), ..config() };
    let mut slave = TestSlave::open_with(config, MemoryFiles::default(), master.now);
    slave.follow(&mut master, 300);
    let mut next = master_with(with(2, RetentionLimits([1; 3])), slave.files, master.now);
    for retention in [own.0, [1; 3]] {
        attach_slave(&mut next, retention, Arc::default());
        let masters = next.core.replica_set_settings().unwrap().retention_by_master.clone();
        assert_eq!(masters, [(1, RetentionLimits(retention))].into());
    }
}

#[test]
fn local_overrides_are_written_to_the_log_when_a_slave_has_different_ones() {
    let replication = ReplicationConfig {
        replica_set_settings: retention_override(0, "30d"),
        ..crate::replicas::async_replication()
    };
    let mut master = master_with(replication, MemoryFiles::default(), START);
    attach_slave(&mut master, [0; 3], retention_override(0, "30d"));
    assert_eq!(master.core.replica_set_settings(), None);
    attach_slave(&mut master, [0; 3], Arc::default());
    assert_eq!(master.core.replica_set_settings(), Some(retention_override(1, "30d")));
}

/// promise: prefix. The record is the last in the log, where corruption would be truncated.
#[test]
fn an_intact_record_of_a_newer_version_is_neither_corruption_nor_a_torn_tail() {
    let changes: [fn(&mut RecordHeader, &mut [u8]); 5] = [
        |header, _| header.prefix.kind = 99,
        |header, _| header.prefix.version += 1,
        |_, payload| payload[0] = 9,
        |_, payload| payload[9] = 99,
        |header, payload| (header.prefix.kind, payload[1]) = (RecordKind::Snapshot as u8, 99),
    ];
    for change in changes {
        let mut shard = open_master();
        let at = shard.core.metrics().flushed as usize + UNIT_HEADER_BYTES;
        set_retention(&mut shard, "30d");
        let mut files = shard.files.deep_copy();
        {
            let mut segments = files.0.borrow_mut();
            let log = segments.get_mut(&0).unwrap();
            let length = record::read_at(log, at).unwrap().1.unwrap().payload.len();
            let (header, payload) = log[at..].split_at_mut(HEADER_BYTES);
            let header = RecordHeader::mut_from_bytes(header).unwrap();
            let payload = &mut payload[..length];
            change(header, payload);
            header.payload_checksum = crc32(payload).into();
            header.update_checksum();
        }
        let before = files.0.borrow().clone();
        let opened = try_open(config(), &mut files, START);
        let error = opened.unwrap_err();
        assert!(matches!(error, OpenError::WrittenByNewerVersion { .. }), "{error}");
        assert!(*files.0.borrow() == before, "nothing was changed");
    }
}
