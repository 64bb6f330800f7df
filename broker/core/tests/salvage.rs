//! promise: repair. A write unit that is corrupt on every replica loses only the records that none has intact.

use crate::harness::{MemoryFiles, TestShard};
use crate::repairs::{FakeReplicas, flip_bit, master_config, record_positions};
use crate::replicas::{TestSlave, assert_replicated, disconnect_slave, fill};
use crate::scrub::{ReplicaPair, read_all};
use ringmq_core::{BLOCK_BYTES, ShardConfig};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{HEADER_BYTES, RecordKind};

/// Byte offsets to corrupt in a record: in its length, its position, the rest of its header, and
/// its payload.
const FLIP_OFFSETS: [u64; 4] = [1, 40, 60, HEADER_BYTES as u64 + 100];

/// Config of a master that immediately skips corrupt ranges that no replica can repair.
fn skip_unrepaired_config(epoch_id: u64) -> ShardConfig {
    let mut config = master_config(epoch_id);
    (config.replication.skips_unrepaired, config.replication.repair_wait_ms) = (true, 0);
    config
}

/// A master and its slave, where messages 0 to 19 share a write unit. `batches` batches of 20
/// follow.
fn filled_pair(batches: u64) -> ReplicaPair {
    let (mut master, topic) = TestShard::with_topic(skip_unrepaired_config(5001), "t", 1);
    master.produce_in_turn(topic, 0, 0, 20, 1_000, Flush::Sync);
    fill(&mut master, topic, 20, batches);
    ReplicaPair::with_new_slave(master, topic)
}

fn numbers_except(lost: &[u64], batches: u64) -> Vec<u64> {
    (0..20 + 20 * batches).filter(|number| !lost.contains(number)).collect()
}

/// Starts a master on `files`, with `others` as its replicas. Returns the numbers of the messages
/// that consumers get.
fn start_and_read_all(
    files: MemoryFiles,
    others: Vec<MemoryFiles>,
    pair: &ReplicaPair,
) -> Vec<u64> {
    let mut others = FakeReplicas { files: others, ..FakeReplicas::default() };
    let mut master = TestShard::in_replica_set(
        skip_unrepaired_config(5002),
        files,
        &mut others,
        pair.master.now,
    );
    master.advance(3_000);
    read_all(&mut master, pair.topic)
}

#[test]
fn recovery_keeps_the_intact_messages_of_a_corrupt_unit() {
    let pair = filled_pair(3);
    let messages = record_positions(&pair.slave.files, RecordKind::Message);
    for at in FLIP_OFFSETS {
        let files = pair.slave.files.deep_copy();
        flip_bit(&files, messages[7] + at);
        assert_eq!(
            start_and_read_all(files, Vec::new(), &pair),
            numbers_except(&[7], 3),
            "byte {at}"
        );
    }
    // A block is lost, with the header of the unit.
    let files = pair.slave.files.deep_copy();
    let unit = messages[0] - 64;
    files.write(unit, &[0; BLOCK_BYTES]);
    let lost: Vec<u64> = (0..20).filter(|n| messages[*n as usize] < unit + 4096).collect();
    assert_eq!(start_and_read_all(files, Vec::new(), &pair), numbers_except(&lost, 3));
}

#[test]
fn a_master_that_starts_takes_each_message_from_the_replica_that_has_it() {
    let pair = filled_pair(3);
    let messages = record_positions(&pair.slave.files, RecordKind::Message);
    for (at, lost) in FLIP_OFFSETS.into_iter().flat_map(|at| [(at, &[][..]), (at, &[19])]) {
        // Each of three messages is intact on one replica.
        let mut replicas = [[1, 2], [0, 2], [0, 1]].map(|corrupt| {
            let files = pair.slave.files.deep_copy();
            corrupt.iter().chain(lost).for_each(|n| flip_bit(&files, messages[*n as usize] + at));
            files
        });
        flip_bit(&replicas[0], messages[0] - 8);
        let own = std::mem::take(&mut replicas[0]);
        assert_eq!(
            start_and_read_all(own, replicas[1..].to_vec(), &pair),
            numbers_except(lost, 3),
            "byte {at}"
        );
    }
}

#[test]
fn running_replicas_reassemble_a_unit_from_intact_records() {
    for lost in [&[][..], &[12]] {
        let mut pair = filled_pair(3);
        let messages = record_positions(&pair.slave.files, RecordKind::Message);
        for (files, own) in [(&pair.master.files, 3), (&pair.slave.files, 9)] {
            lost.iter()
                .chain([&own])
                .for_each(|n| flip_bit(files, messages[*n as usize] + FLIP_OFFSETS[2]));
        }
        // The master detects the corruption on a read, the slave on a restart.
        read_all(&mut pair.master, pair.topic);
        pair.restart_slave(0);
        pair.advance(5_000);
        assert_eq!(read_all(&mut pair.master, pair.topic), numbers_except(lost, 3));
        assert_eq!(
            start_and_read_all(pair.slave.files.deep_copy(), Vec::new(), &pair),
            numbers_except(lost, 3)
        );
        assert_eq!(pair.master.core.metrics().unrepaired_bytes > 0, !lost.is_empty());
    }
}

#[test]
fn a_new_replica_gets_the_intact_messages_of_a_corrupt_unit() {
    // The corrupt unit is in the active segment, then in a sealed one.
    for batches in [3, 400] {
        let mut pair = filled_pair(batches);
        let position = record_positions(&pair.master.files, RecordKind::Message)[7];
        flip_bit(&pair.master.files, position + FLIP_OFFSETS[3]);
        disconnect_slave(&mut pair.master);
        pair.slave.files = MemoryFiles::default();
        pair.restart_slave(0);
        pair.advance(5_000);
        assert_eq!(pair.slave.errors, [""; 0]);
        assert!(pair.slave.follower.metrics().unrepaired_bytes > 0);
        let files = pair.slave.files.deep_copy();
        assert_eq!(start_and_read_all(files, Vec::new(), &pair), numbers_except(&[7], batches));

        // The corrupt unit is not truncated as a torn tail, and is repaired when the master has it
        // intact again.
        pair.restart_slave(0);
        assert_eq!(pair.slave.follower.metrics().torn_bytes, 0);
        flip_bit(&pair.master.files, position + FLIP_OFFSETS[3]);
        pair.advance(5_000);
        assert_replicated(&pair.master, &pair.slave);
    }
}

/// A `sync_master` and its slave at the moment of a crash. Their last write has the messages 20 to 39.
fn crashed_pair() -> (ReplicaPair, [MemoryFiles; 2]) {
    let mut pair = filled_pair(0);
    let mut config = master_config(5002);
    config.replication.mode = ringmq_core::ReplicationMode::Sync;
    pair.master = TestShard::open_at(config, pair.master.files.clone(), pair.master.now);
    pair.restart_slave(0);
    pair.advance(2_000);
    let topic = pair.topic;
    let page = pair.slave.files.2.borrow().clone();
    pair.master.produce_in_turn(topic, 0, 20, 20, 1_000, Flush::Sync);
    pair.advance(50);
    let files = [&pair.master.files, &pair.slave.files].map(|files| files.deep_copy());
    // The slave's replica page is written a moment later.
    *files[1].2.borrow_mut() = page;
    (pair, files)
}

#[test]
fn a_last_write_that_is_corrupt_on_every_replica_is_reassembled() {
    for elected in [0, 1] {
        let (pair, files) = crashed_pair();
        let messages = record_positions(&files[0], RecordKind::Message);
        (0..2).for_each(|replica| {
            flip_bit(&files[replica], messages[25 + replica] + FLIP_OFFSETS[3])
        });
        // Both start as slaves, as they do with a controller.
        let slaves = files.each_ref().map(|files| TestSlave::open(files.clone(), pair.master.now));
        assert!(slaves[elected].follower.replica_view().log_end <= messages[20], "it looks torn");
        let others = vec![files[1 - elected].clone()];
        assert_eq!(
            start_and_read_all(files[elected].clone(), others, &pair),
            numbers_except(&[], 1)
        );
    }
}

#[test]
fn a_slave_truncates_its_torn_tail_before_it_replicates() {
    let (mut pair, [_, files]) = crashed_pair();
    flip_bit(&files, record_positions(&files, RecordKind::Message)[25] + FLIP_OFFSETS[3]);
    pair.slave.files = files;
    pair.restart_slave(0);
    pair.advance(100);
    assert!(pair.slave.wants_reopening);
    pair.restart_slave(0);
    pair.advance(1_000);
    assert_replicated(&pair.master, &pair.slave);
}

#[test]
fn a_rebuilt_index_has_the_intact_messages_of_a_corrupt_unit() {
    for flip_offset in [-8, 60] {
        let mut pair = filled_pair(400);
        let first = record_positions(&pair.master.files, RecordKind::Message)[0];
        flip_bit(&pair.master.files, first.wrapping_add_signed(flip_offset));
        pair.master.files.1.borrow_mut().get_mut(&0).unwrap()[4096..].fill(0);
        read_all(&mut pair.master, pair.topic);
        pair.master.advance(100);
        assert_eq!(pair.master.core.metrics().indexes_rebuilt, 1);
        let lost = if flip_offset < 0 { &[][..] } else { &[0] };
        assert_eq!(read_all(&mut pair.master, pair.topic), numbers_except(lost, 400));
    }
}
