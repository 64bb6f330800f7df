//! promise: repair. While one replica has a message, corruption on another one neither destroys nor
//! hides it.

use crate::harness::{MemoryFiles, START, TestShard, body_numbers, config, fetch_from};
use crate::pop::{PopSpec, numbers};
use crate::replicas::{
    SLAVE_LINK, TestSlave, client_response_after_turn, disconnect_slave, slave_config_for,
};
use crate::scrub::{ReplicaPair, read_all};
use crate::timers::send_delayed;
use ringmq_core::interface::StartupRepairNeed;
use ringmq_core::{
    CorruptionEvent, DiskError, Input, Now, ReplicationConfig, ShardConfig, StartupRepairReplicas,
};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{self, HEADER_BYTES, RecordKind, UNIT_HEADER_BYTES, UnitHeader};

const DELAY_MS: i64 = 30_000;

pub(crate) fn master_config(epoch_id: u64) -> ShardConfig {
    let replication =
        ReplicationConfig { epoch_id, replica_id: 900, ..crate::replicas::async_replication() };
    // Readers get nearly everything from the disk.
    ShardConfig { replication, tail_cache_bytes: 4096, delay_hold_ms: 0, ..config() }
}

/// Messages 0 to 9 are delayed, and 10 to 29 are not. Each has a write unit of its own.
fn replicated_pair() -> ReplicaPair {
    let (mut master, topic) = TestShard::with_topic(master_config(5001), "t", 1);
    for number in 0..10 {
        send_delayed(
            &mut master,
            topic,
            &[(number, START.wall_ms + DELAY_MS + number as i64)],
            200,
        );
    }
    for number in 10..30 {
        master.produce_in_turn(topic, 0, number, 1, 200, Flush::Sync);
    }
    ReplicaPair::with_new_slave(master, topic)
}

/// All messages, in the order of their delivery.
fn all_numbers() -> Vec<u64> {
    (10..30).chain(0..10).collect()
}

/// Positions of the records of a kind.
pub(crate) fn record_positions(files: &MemoryFiles, kind: RecordKind) -> Vec<u64> {
    let mut found = Vec::new();
    for file in files.0.borrow().values() {
        let mut rest = &file[..];
        while let Some(header) = UnitHeader::read(rest) {
            let (unit, after) = rest.split_at(header.unit_bytes.get() as usize);
            let records = record::records(&unit[UNIT_HEADER_BYTES..]).flatten();
            let headers = records.map(|record| record.header);
            found.extend(headers.filter(|h| h.prefix.kind == kind as u8).map(|h| h.position.get()));
            rest = after;
        }
    }
    found
}

pub(crate) fn flip_bit(files: &MemoryFiles, position: u64) {
    let mut byte = [0];
    files.read_at(position, &mut byte);
    files.write(position, &[byte[0] ^ 0x10]);
}

/// Flips a bit in the payload of the `number`th record of this kind.
fn corrupt(files: &MemoryFiles, kind: RecordKind, number: usize) {
    flip_bit(files, record_positions(files, kind)[number] + HEADER_BYTES as u64 + 2);
}

/// Replicas whose addresses are their indexes. They are offline for some rounds.
#[derive(Default)]
pub(crate) struct FakeReplicas {
    pub(crate) files: Vec<MemoryFiles>,
    pub(crate) offline_rounds: u32,
    /// The replica that responds during those rounds too.
    pub(crate) stays_online: Option<&'static str>,
    pub(crate) expected_slaves: Vec<u32>,
    /// End of the replicas' logs. They reject reads beyond it.
    pub(crate) log_end: Option<u64>,
    pub(crate) corruption_events: Vec<CorruptionEvent>,
}

impl StartupRepairReplicas for FakeReplicas {
    fn addresses(&mut self) -> Vec<String> {
        (0..self.files.len()).map(|number| number.to_string()).collect()
    }
    fn expect_slaves(&mut self, replica_numbers: Vec<u32>) {
        self.expected_slaves = replica_numbers;
    }
    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String> {
        if self.offline_rounds > 0 && self.stays_online != Some(address) {
            return Err("it is offline".to_owned());
        }
        if self.log_end.is_some_and(|end| position + u64::from(bytes) > end) {
            return Err("its log ends".to_owned());
        }
        let mut range = vec![0; bytes as usize];
        let files = &self.files[address.parse::<usize>().unwrap()];
        if files.0.borrow().is_empty() {
            return Err("its disk is empty".to_owned());
        }
        files.read_at(position, &mut range);
        Ok(range)
    }
    fn wait_for_retry(&mut self, _: StartupRepairNeed) -> Result<bool, DiskError> {
        let was_offline = self.offline_rounds > 0;
        self.offline_rounds -= u32::from(was_offline);
        Ok(was_offline)
    }
    fn report(&mut self, finding: CorruptionEvent) {
        self.corruption_events.push(finding);
    }
}

fn promote(files: MemoryFiles, others: &mut FakeReplicas, now: Now) -> TestShard {
    let mut master = TestShard::in_replica_set(master_config(5002), files, others, now);
    master.advance_in_steps(40, 1_000);
    master
}

/// Status, next offset and messages of one fetch.
fn fetch(shard: &mut TestShard, topic: u32, offset: u64) -> (Status, u64, Vec<u64>) {
    let sent = shard.fetch(&[fetch_from(topic, 0, offset)], 0);
    let response = client_response_after_turn(shard, sent);
    let queue = *response.first_queue().unwrap();
    (Status::from_code(queue.status()), queue.next_offset(), body_numbers(&response.records))
}

#[test]
fn a_promoted_replica_repairs_every_kind_of_record_before_it_derives_state() {
    let ReplicaPair { master, slave, topic } = replicated_pair();
    for (kind, number) in
        [(RecordKind::Topic, 0), (RecordKind::Timer, 0), (RecordKind::Message, 19)]
    {
        let files = slave.files.deep_copy();
        corrupt(&files, kind, number);
        // The replica that is queried first has the same corruption, and both are offline at first.
        let replicas = vec![master.files.clone(), files.deep_copy()];
        let mut others =
            FakeReplicas { files: replicas, offline_rounds: 2, ..FakeReplicas::default() };
        let mut promoted = promote(files, &mut others, master.now);
        assert!(
            matches!(others.corruption_events[..], [CorruptionEvent::Repaired { .. }]),
            "{kind:?}"
        );
        assert_eq!(promoted.core.corrupt_ranges(), []);
        // No offset was skipped.
        assert_eq!(fetch(&mut promoted, topic, 29).1, 30, "{kind:?}");
        assert_eq!(read_all(&mut promoted, topic), all_numbers(), "{kind:?}");
    }
}

#[test]
fn a_master_repairs_its_corrupt_last_unit_after_a_crash() {
    // Corrupt the header of the unit, then the payload. The last unit is longer than a block.
    for at in [-8, HEADER_BYTES as i64 + 100] {
        let mut pair = replicated_pair();
        let topic = pair.topic;
        pair.master.produce_in_turn(topic, 0, 30, 1, 9_000, Flush::Sync);
        let crashed = pair.master.files.deep_copy();
        pair.advance(100);
        flip_bit(
            &crashed,
            record_positions(&crashed, RecordKind::Message)[20].wrapping_add_signed(at),
        );
        let mut others = FakeReplicas {
            files: vec![MemoryFiles::default(), pair.slave.files],
            ..FakeReplicas::default()
        };
        let mut master =
            TestShard::in_replica_set(master_config(5002), crashed, &mut others, pair.master.now);
        assert!(
            matches!(others.corruption_events[..], [CorruptionEvent::Repaired { .. }]),
            "{:?}",
            others.corruption_events
        );
        master.advance(3_000);
        assert_eq!(fetch(&mut master, topic, 20).2, [30]);
    }
}

#[test]
fn a_slave_whose_log_ends_within_a_corrupt_range_repairs_what_it_has() {
    for restarts in [true, false] {
        let mut pair = replicated_pair();
        let topic = pair.topic;
        let end = Some(pair.slave.follower.replica_view().log_end);
        pair.master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        for number in 30..40 {
            pair.master.produce_in_turn(topic, 0, number, 1, 200, Flush::Sync);
            pair.master.advance(500);
        }
        pair.master.responses.clear();
        // The slave has the offsets below 20.
        let at = record_positions(&pair.master.files, RecordKind::Message);
        pair.master.files.write(at[9], &vec![0; (at[23] - at[9]) as usize]);
        let mut master = if restarts {
            let mut others = FakeReplicas {
                files: vec![pair.slave.files],
                log_end: end,
                ..FakeReplicas::default()
            };
            TestShard::in_replica_set(
                master_config(5002),
                pair.master.files,
                &mut others,
                pair.master.now,
            )
        } else {
            assert_eq!(fetch(&mut pair.master, topic, 9).0, Status::ReadFailed);
            pair.slave.connect(&mut pair.master);
            pair.advance(3_000);
            pair.master
        };
        master.advance(3_000);
        assert_eq!(fetch(&mut master, topic, 9).2, Vec::from_iter(19..30), "restarts: {restarts}");
    }
}

#[test]
fn a_master_starts_without_what_no_replica_has() {
    let ReplicaPair { master, slave, topic } = replicated_pair();
    corrupt(&slave.files, RecordKind::Message, 5);
    let mut others =
        FakeReplicas { files: vec![slave.files.deep_copy()], ..FakeReplicas::default() };
    let mut promoted = promote(slave.files, &mut others, master.now);
    assert!(matches!(others.corruption_events[..], [CorruptionEvent::NotRepaired { .. }]));
    // The master may not have known all replicas at its start, so it does not skip the message yet.
    assert_eq!(fetch(&mut promoted, topic, 5), (Status::ReadFailed, 5, vec![]));
    let mut config = master_config(5003);
    config.replication.skips_unrepaired = true;
    let mut forced = TestShard::in_replica_set(config, promoted.files, &mut others, promoted.now);
    assert_eq!(fetch(&mut forced, topic, 5), (Status::Corrupt, 6, vec![]));
}

#[test]
fn a_replica_whose_log_has_diverged_repairs_nothing() {
    let ReplicaPair { master, slave, topic } = replicated_pair();
    // Two masters continue the same log. The epoch of one begins with a corrupt unit.
    let mut rival = TestShard::open_at(master_config(7007), master.files.deep_copy(), master.now);
    let mut own = TestShard::open_at(master_config(5002), slave.files, master.now);
    for shard in [&mut rival, &mut own] {
        shard.produce_in_turn(topic, 0, 30, 1, 200, Flush::Sync);
        shard.advance(2_000);
    }
    flip_bit(&own.files, record_positions(&own.files, RecordKind::Epoch)[1] + 40);
    let mut others = FakeReplicas { files: vec![rival.files], ..FakeReplicas::default() };
    let reopened = TestShard::in_replica_set(master_config(5003), own.files, &mut others, own.now);
    assert_eq!(reopened.core.corrupt_ranges().len(), 1, "{:?}", others.corruption_events);
}

#[test]
fn a_slave_reports_corruption_until_it_is_repaired() {
    let mut pair = replicated_pair();
    assert!(!pair.slave.follower.replica_view().is_corrupt);
    corrupt(&pair.slave.files, RecordKind::Timer, 3);
    pair.restart_slave(0);
    assert!(pair.slave.follower.replica_view().is_corrupt);
    pair.advance(1_000);
    assert!(pair.slave.wants_reopening);
    pair.restart_slave(0);
    assert!(!pair.slave.follower.replica_view().is_corrupt);
}

#[test]
fn a_slave_whose_log_is_all_zeros_starts_and_is_repaired() {
    let mut pair = replicated_pair();
    pair.slave.files.0.borrow_mut().values_mut().for_each(|segment| segment.fill(0));
    pair.restart_slave(0);
    assert!(pair.slave.follower.replica_view().is_corrupt);
    pair.advance(1_000);
    assert!(pair.slave.wants_reopening);
    pair.restart_slave(0);
    pair.advance(1_000);
    assert_eq!(pair.slave.read_all(&mut pair.master, pair.topic, 0), Vec::from_iter(10..30));
}

#[test]
fn consumers_wait_for_a_corrupt_message_in_the_active_segment() {
    // Corrupt the record's header, then its payload.
    for at in [40, HEADER_BYTES as u64 + 100] {
        let mut pair = replicated_pair();
        let topic = pair.topic;
        // With the slave disconnected, responses do not wait for replication.
        disconnect_slave(&mut pair.master);
        let group = pair.master.create_group("g");
        flip_bit(
            &pair.master.files,
            record_positions(&pair.master.files, RecordKind::Message)[5] + at,
        );
        assert_eq!(fetch(&mut pair.master, topic, 0), (Status::Ok, 5, (10..15).collect()));
        assert_eq!(fetch(&mut pair.master, topic, 5), (Status::ReadFailed, 5, vec![]));
        let pop = |shard: &mut TestShard| numbers(&PopSpec::new(group, topic).pop(shard));
        let mut popped = pop(&mut pair.master);
        assert_eq!(pop(&mut pair.master), [0; 0]);
        pair.slave.connect(&mut pair.master);
        pair.advance(1_200);
        disconnect_slave(&mut pair.master);
        let findings = pair.take_corruption_events();
        let is_repaired = matches!(
            findings[..],
            [CorruptionEvent::Detected(_), CorruptionEvent::Repaired { .. }]
        );
        assert!(is_repaired, "{findings:?}");
        assert_eq!(read_all(&mut pair.master, topic), all_numbers()[..20]);
        popped.extend((0..20).flat_map(|_| pop(&mut pair.master)));
        assert_eq!(popped, all_numbers()[..20]);
    }
}

#[test]
fn consumers_wait_for_an_offline_replica_and_skip_only_what_none_has() {
    for has_it in [true, false] {
        let mut pair = replicated_pair();
        let topic = pair.topic;
        let wait_ms = ReplicationConfig::default().repair_wait_ms;
        pair.master.handle(Input::Roster(&[0, 1]));
        corrupt(&pair.master.files, RecordKind::Message, 5);
        if !has_it {
            corrupt(&pair.slave.files, RecordKind::Message, 5);
        }
        pair.master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        for _ in 0..10 {
            assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
            pair.master.advance(wait_ms);
        }
        assert!(pair.master.core.metrics().unrepaired_bytes > 0);
        pair.slave.connect(&mut pair.master);
        pair.advance(2_000);
        let expected = if has_it { [Status::Ok; 2] } else { [Status::ReadFailed, Status::Corrupt] };
        assert_eq!(fetch(&mut pair.master, topic, 5).0, expected[0]);
        pair.advance(wait_ms);
        // What no replica had stays skipped.
        pair.master.handle(Input::ConnectionClosed { connection: SLAVE_LINK });
        assert_eq!(fetch(&mut pair.master, topic, 5).0, expected[1]);
    }
}

#[test]
fn consumers_wait_for_a_replica_whose_disk_fails_its_reads() {
    let mut pair = replicated_pair();
    let topic = pair.topic;
    let wait_ms = ReplicationConfig::default().repair_wait_ms;
    pair.master.handle(Input::Roster(&[0, 1]));
    corrupt(&pair.master.files, RecordKind::Message, 5);
    for _ in 0..2 * wait_ms / 1_000 {
        assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
        (0..20).for_each(|_| pair.slave.pass_time(&mut pair.master, 50));
        while pair.master.replica_reads.pop().is_some() {
            let result = Err(ringmq_core::REPLICA_MAY_HAVE_RANGE.to_owned());
            pair.master.handle(Input::ReplicaResponse { result });
        }
    }
    pair.advance(3_000);
    assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::Ok);
}

#[test]
fn a_replica_of_the_roster_is_waited_for_until_it_is_forgotten() {
    let mut pair = replicated_pair();
    let topic = pair.topic;
    let wait_ms = ReplicationConfig::default().repair_wait_ms;
    [&pair.master.files, &pair.slave.files]
        .into_iter()
        .for_each(|files| corrupt(files, RecordKind::Message, 5));
    // Without a roster, there may be any number of other replicas.
    for roster in [&[][..], &[0, 1, 2], &[0, 1]] {
        pair.master.handle(Input::Roster(roster));
        assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
        pair.advance(wait_ms + 2_000);
    }
    assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::Corrupt);
}

#[test]
fn a_corrupt_delayed_message_is_repaired_before_later_ones_are_delivered() {
    let mut pair = replicated_pair();
    corrupt(&pair.master.files, RecordKind::Timer, 3);
    pair.advance(DELAY_MS as u64 + 2_000);
    assert_eq!(read_all(&mut pair.master, pair.topic), all_numbers());
    assert_eq!(pair.master.core.metrics().timers_lost, 0);
}

#[test]
fn consumers_wait_for_messages_missing_from_a_rebuilt_index() {
    let mut pair = replicated_pair();
    let topic = pair.topic;
    crate::replicas::fill(&mut pair.master, topic, 30, 100);
    pair.advance(1_000);
    corrupt(&pair.master.files, RecordKind::Message, 5);
    // The index is corrupt too, and is rebuilt from the segment.
    pair.master.files.1.borrow_mut().get_mut(&0).unwrap()[4096..].fill(0);
    for _ in 0..5 {
        assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
        pair.master.advance(100);
    }
    assert_eq!(pair.master.core.metrics().indexes_rebuilt, 1);
    pair.advance(2_000);
    assert_eq!(fetch(&mut pair.master, topic, 5).2[0], 15);
}

#[test]
fn a_new_slave_waits_for_what_is_corrupt_at_its_master() {
    // Corrupt the record's header, then its payload.
    for at in [40, HEADER_BYTES as u64 + 100] {
        let mut pair = replicated_pair();
        let position = record_positions(&pair.master.files, RecordKind::Message)[5];
        flip_bit(&pair.master.files, position + at);
        disconnect_slave(&mut pair.master);
        let mut new =
            TestSlave::open_with(slave_config_for(2), MemoryFiles::default(), pair.master.now);
        new.follow(&mut pair.master, 1_500);
        assert_eq!(new.errors, [""; 0]);
        assert!(new.follower.metrics().flushed <= position);
        assert!(pair.master.core.metrics().unrepaired_bytes > 0);

        disconnect_slave(&mut pair.master);
        pair.slave.connect(&mut pair.master);
        pair.advance(3_000);
        disconnect_slave(&mut pair.master);
        new.follow(&mut pair.master, 1_500);
        crate::replicas::assert_replicated(&pair.master, &new);
    }
}

#[test]
fn consumers_wait_from_the_moment_that_the_first_slave_connects() {
    let (mut master, topic) = TestShard::with_topic(master_config(5001), "t", 1);
    crate::replicas::fill(&mut master, topic, 0, 3);
    let _slave = TestSlave::connected_to(&mut master);
    flip_bit(&master.files, record_positions(&master.files, RecordKind::Message)[0] + 40);
    assert_eq!(fetch(&mut master, topic, 0), (Status::ReadFailed, 0, vec![]));
}
