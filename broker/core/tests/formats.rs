//! The format of a log: what finalizing an upgrade changes, and which slaves may replicate it.

use crate::harness::{MemoryFiles, TestShard, config};
use crate::replicas::{SLAVE_LINK, TestSlave, async_replication, fill, slave_config_for};
use ringmq_core::{DataFormat, Input, ReplicationConfig, ShardConfig};
use ringmq_schema::admin::{FinalizeFormat, FinalizeFormatArgs};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::replicate::{
    ReplicateEpochs, ReplicateEpochsArgs, ReplicateFetch, ReplicateFetchArgs,
};

fn open_upgraded_master() -> TestShard {
    let replication = ReplicationConfig { replica_id: 900, epoch_id: 5001, ..async_replication() };
    TestShard::empty(ShardConfig { format: DataFormat::PREVIOUS, replication, ..config() })
}

fn finalize(master: &mut TestShard, DataFormat(format): DataFormat) -> Status {
    let args = FinalizeFormatArgs { format };
    master.call(Opcode::FinalizeFormat, &[], |fbb| FinalizeFormat::create(fbb, &args)).status
}

/// Sends the first request of a slave that reads the formats up to this one.
fn handshake(master: &mut TestShard, DataFormat(format): DataFormat) -> Status {
    let args =
        ReplicateEpochsArgs { log_id: 77, replica: 1, replica_id: 5, format, ..Default::default() };
    master.call(Opcode::ReplicateEpochs, &[], |fbb| ReplicateEpochs::create(fbb, &args)).status
}

#[test]
fn a_slave_records_each_format_before_it_gets_a_record_of_it() {
    let mut master = open_upgraded_master();
    let topic = master.create_topic("t", 1);
    // The previous release raises its directory only when it is told to.
    let config = ShardConfig { format: DataFormat(7), ..slave_config_for(1) };
    let mut slave = TestSlave::open_with(config, MemoryFiles::default(), master.now);
    slave.follow(&mut master, 300);
    assert_eq!(slave.formats_with_log_end, [(DataFormat::PREVIOUS, 0)]);
    assert_eq!(master.recorded_formats, []);

    let end = master.core.metrics().flushed;
    assert_eq!(finalize(&mut master, DataFormat::NEWEST), Status::Ok);
    fill(&mut master, topic, 0, 1);
    slave.pass_time(&mut master, 300);
    assert_eq!(master.recorded_formats, [DataFormat::NEWEST]);
    assert!(matches!(slave.formats_with_log_end[1..], [(DataFormat::NEWEST, at)] if at <= end));
}

#[test]
fn a_slave_of_the_previous_release_prevents_finalizing_and_is_rejected_afterwards() {
    let mut master = open_upgraded_master();
    master.connection = SLAVE_LINK;
    assert_eq!(handshake(&mut master, DataFormat(9)), Status::VersionMismatch);
    assert_eq!(handshake(&mut master, DataFormat::PREVIOUS), Status::Ok);
    assert_eq!(finalize(&mut master, DataFormat::NEWEST), Status::Unsupported);
    assert_eq!(master.recorded_formats, []);

    master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
    assert_eq!(finalize(&mut master, DataFormat::NEWEST), Status::Ok);
    assert_eq!(handshake(&mut master, DataFormat::PREVIOUS), Status::VersionMismatch);
    let args = ReplicateFetchArgs::default();
    let fetched = master.call(Opcode::ReplicateFetch, &[], |f| ReplicateFetch::create(f, &args));
    assert!(fetched.status != Status::Ok && fetched.records.is_empty());
}

#[test]
fn a_client_of_another_release_does_not_end_the_rollback() {
    let mut master = open_upgraded_master();
    for format in [0, DataFormat::NEWEST.0 + 1] {
        assert_eq!(finalize(&mut master, DataFormat(format)), Status::Unsupported);
    }
    assert_eq!(master.recorded_formats, []);
    assert_eq!(finalize(&mut master, DataFormat::NEWEST), Status::Ok);
    assert_eq!(finalize(&mut master, DataFormat(0)), Status::Ok, "there is nothing left to do");
}
