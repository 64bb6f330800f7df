//! Settings of a replica set in its log, and the format that their record needs.

use crate::desk::{Desk, Files, START, config};
use crate::replicas::{LINK, Slave, fill, master, master_with, settings, take};
use ringmq_core::settings::{Retention, SettingsChange, SharedSettings};
use ringmq_core::{Format, Input, OpenError, Outbox, Replication, Shard, ShardConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::checksum::crc32;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{self, HEADER_BYTES, Kind, RecordHeader, UNIT_HEADER_BYTES};
use ringmq_schema::replicate::{
    ReplicateEpochs, ReplicateEpochsArgs, ReplicateFetch, ReplicateFetchArgs,
};
use ringmq_schema::zerocopy::FromBytes as _;
use ringmq_sim::memory::SimMemory;
use std::sync::Arc;

/// Correlation of changes.
const CHANGE: u64 = 9999;

fn set(master: &mut Desk, value: &str) {
    let mut response = Vec::new();
    FrameBuilder::new().done(&mut response, Opcode::ChangeConfig.code(), CHANGE);
    let overrides = vec![("retention".to_owned(), Some(value.to_owned()))];
    let change =
        SettingsChange { connection: 9, correlation: CHANGE, overrides, dry_run: false, response };
    master.handle(Input::ChangeSettings(Box::new(change)));
}

fn overriding(number: u64, value: &str) -> Arc<SharedSettings> {
    let overrides = [("retention".to_owned(), value.to_owned())].into();
    Arc::new(SharedSettings { number, overrides, ..SharedSettings::default() })
}

fn join(master: &mut Desk, retention: [u64; 3], known: Arc<SharedSettings>) -> Slave {
    master.handle(Input::ConnectionClosed { connection: LINK });
    master.answers.clear();
    let mut config = settings(1);
    (config.replication.retention, config.replication.settings) = (Retention(retention), known);
    let mut slave = Slave::open_with(config, Files::default(), master.now);
    slave.link(master);
    slave.pass(master, 300);
    slave
}

/// The first request of a slave of 0.2.0.
fn greet_as_old_slave(master: &mut Desk) -> Status {
    let args = ReplicateEpochsArgs { log_id: 77, replica: 1, replica_id: 5, ..Default::default() };
    master.call(Opcode::ReplicateEpochs, &[], |fbb| ReplicateEpochs::create(fbb, &args)).status
}

#[test]
fn a_change_is_answered_when_the_slave_has_it_and_outlasts_its_segment() {
    let short = ShardConfig { retention_ms: 1000, snapshot_bytes: 1 << 18, ..config() };
    let mut master = Desk::open(ShardConfig { snapshot_pause_ms: 0, ..short }, Files::default());
    let topic = master.create_topic("t", 1);
    let mut slave = join(&mut master, [0; 3], Arc::default());
    assert!(master.formats.is_empty() && slave.formats.is_empty(), "0.2.0 still reads both");
    let end = master.shard.figures().flushed;
    set(&mut master, "30d");
    assert!(take(&mut master, CHANGE).is_none());
    slave.pass(&mut master, 300);
    assert_eq!(take(&mut master, CHANGE).unwrap().status, Status::Ok);
    assert_eq!(master.formats, [Format::OF_0_3]);
    assert!(matches!(slave.formats[..], [(Format::OF_0_3, at)] if at <= end), "before the record");

    for round in 0..8 {
        fill(&mut master, topic, round * 600, 30);
        slave.pass(&mut master, 1500);
    }
    assert!(!slave.files.0.borrow().contains_key(&0), "only snapshots have the settings");
    let promoted = master_with(Replication::default(), slave.files, master.now);
    assert_eq!(promoted.shard.shared_settings(), Some(overriding(1, "30d")));
}

#[test]
fn a_slave_is_told_the_settings_before_the_log_and_writes_them_if_it_is_promoted_early() {
    let settings = overriding(4, "30d");
    let known = Replication { settings: Arc::clone(&settings), ..Replication::default() };
    let mut master = master_with(known, Files::default(), START);
    master.advance(50);
    assert_eq!(master.shard.shared_settings(), Some(overriding(5, "30d")));
    let mut slave = Slave::open(Files::default(), master.now);
    slave.handle(&mut master, Input::Linked);
    while slave.follower.figures().flushed == 0 {
        assert_eq!(slave.settings, None);
        let frame = master.answers.remove(0).frame;
        let frame = ringmq_schema::frame::parse(&frame, u32::MAX).unwrap().unwrap();
        slave.handle(&mut master, Input::FromMaster { frame });
    }
    assert_eq!(slave.settings, Some(settings));
}

#[test]
fn a_master_records_its_retention_only_for_a_slave_that_retains_less() {
    let own = Retention([30, 30, 30]);
    let with = |replica, retention| Replication { replica, retention, ..Replication::default() };
    for shorter in [[1, 99, 30], [30, 1, 30], [30, 30, 1]] {
        let mut master = master_with(with(0, own), Files::default(), START);
        join(&mut master, own.0, Arc::default());
        join(&mut master, [99; 3], Arc::default());
        assert!(master.shard.shared_settings().is_none() && master.formats.is_empty());
        join(&mut master, shorter, Arc::default());
        assert_eq!(master.shard.shared_settings().unwrap().masters, [(0, own)].into());
    }

    // Replica 1 was the master. It returns with the same configuration, and then with a shorter one.
    let mut master = master_with(with(1, own), Files::default(), START);
    let config = ShardConfig { replication: with(2, Retention([1; 3])), ..config() };
    let mut slave = Slave::open_with(config, Files::default(), master.now);
    slave.link(&mut master);
    slave.pass(&mut master, 300);
    let mut next = master_with(with(2, Retention([1; 3])), slave.files, master.now);
    for retention in [own.0, [1; 3]] {
        join(&mut next, retention, Arc::default());
        let masters = next.shard.shared_settings().unwrap().masters.clone();
        assert_eq!(masters, [(1, Retention(retention))].into());
    }
}

#[test]
fn overrides_of_one_directory_go_into_the_log_when_a_slave_has_others() {
    let known = Replication { settings: overriding(0, "30d"), ..Replication::default() };
    let mut master = master_with(known, Files::default(), START);
    join(&mut master, [0; 3], overriding(0, "30d"));
    assert!(master.formats.is_empty(), "a plain upgrade can be rolled back");
    join(&mut master, [0; 3], Arc::default());
    assert_eq!(master.shard.shared_settings(), Some(overriding(1, "30d")));
}

#[test]
fn an_older_slave_holds_back_a_change_or_is_refused() {
    let mut master = master();
    master.connection = LINK;
    assert_eq!(greet_as_old_slave(&mut master), Status::Ok);
    set(&mut master, "30d");
    assert_eq!(take(&mut master, CHANGE).unwrap().status, Status::Unsupported);
    assert!(master.formats.is_empty());

    master.handle(Input::ConnectionClosed { connection: LINK });
    set(&mut master, "30d");
    assert_eq!(take(&mut master, CHANGE).unwrap().status, Status::Ok);
    assert_eq!(greet_as_old_slave(&mut master), Status::VersionMismatch);
    let args = ReplicateFetchArgs::default();
    let fetched = master.call(Opcode::ReplicateFetch, &[], |f| ReplicateFetch::create(f, &args));
    assert!(fetched.status != Status::Ok && fetched.run.is_empty());
}

/// promise: prefix. Such a record is the last one, where corruption would be truncated.
#[test]
fn an_intact_record_of_a_newer_version_is_neither_corruption_nor_a_torn_tail() {
    let changes: [fn(&mut RecordHeader, &mut [u8]); 5] = [
        |header, _| header.prefix.kind = 99,
        |header, _| header.prefix.version += 1,
        |_, payload| payload[0] = 9,
        |_, payload| payload[9] = 99,
        |header, payload| (header.prefix.kind, payload[1]) = (Kind::Snapshot as u8, 99),
    ];
    for change in changes {
        let mut desk = master();
        let at = desk.shard.figures().flushed as usize + UNIT_HEADER_BYTES;
        set(&mut desk, "30d");
        let mut files = desk.files.deep_copy();
        {
            let mut segments = files.0.borrow_mut();
            let log = segments.get_mut(&0).unwrap();
            let length = record::read_one(log, at).unwrap().1.unwrap().payload.len();
            let (header, payload) = log[at..].split_at_mut(HEADER_BYTES);
            let (header, payload) =
                (RecordHeader::mut_from_bytes(header).unwrap(), &mut payload[..length]);
            change(header, payload);
            header.payload_checksum = crc32(payload).into();
            header.seal();
        }
        let before = files.0.borrow().clone();
        let opened = Shard::open(config(), SimMemory, &mut files, START, &mut Outbox::default());
        let error = opened.unwrap_err();
        assert!(matches!(error, OpenError::Newer { .. }), "{error}");
        assert!(*files.0.borrow() == before, "nothing was changed");
    }
}
