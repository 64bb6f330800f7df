//! promise: repair. While one replica has a message, corruption on another one neither destroys nor
//! hides it.

use crate::desk::{Desk, Files, START, config, numbers, run};
use crate::pop::{Asked, group};
use crate::replicas::{LINK, Slave, settings, take};
use crate::scrub::{Pair, read_all};
use crate::timers::send;
use ringmq_core::seam::Awaited;
use ringmq_core::{DiskError, Finding, Input, Now, OtherReplicas, Replication, ShardConfig};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{self, HEADER_BYTES, Kind, UNIT_HEADER_BYTES, UnitHeader};

const DELAY_MS: i64 = 30_000;

pub(crate) fn master_config(epoch_id: u64) -> ShardConfig {
    let replication = Replication { epoch_id, replica_id: 900, ..Replication::default() };
    // Readers get nearly everything from the disk.
    ShardConfig { replication, tail_cache_bytes: 4096, delay_hold_ms: 0, ..config() }
}

/// Messages 0 to 9 are delayed, and 10 to 29 are not. Each has a write unit of its own.
fn pair() -> Pair {
    let mut master = Desk::open(master_config(5001), Files::default());
    let topic = master.create_topic("t", 1);
    for number in 0..10 {
        send(&mut master, topic, &[(number, START.wall_ms + DELAY_MS + number as i64)], 200);
    }
    for number in 10..30 {
        master.produce(topic, 0, &run(topic, 0, number, 1, 200), 1, Flush::Sync);
        master.handle(Input::TurnEnd);
    }
    master.answers.clear();
    let mut slave_config = settings(1);
    slave_config.replication.address = "slave:1".to_owned();
    let slave = Slave::open_with(slave_config, Files::default(), master.now);
    let mut pair = Pair { master, slave, topic };
    pair.slave.link(&mut pair.master);
    pair.pass(2_000);
    pair
}

/// All messages, in the order of their delivery.
fn all() -> Vec<u64> {
    (10..30).chain(0..10).collect()
}

/// Positions of the records of a kind.
pub(crate) fn positions(files: &Files, kind: Kind) -> Vec<u64> {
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

pub(crate) fn flip(files: &Files, position: u64) {
    let mut byte = [0];
    files.read_at(position, &mut byte);
    files.write(position, &[byte[0] ^ 0x10]);
}

/// Flips a bit in the payload of the record of a kind with this number.
fn corrupt(files: &Files, kind: Kind, number: usize) {
    flip(files, positions(files, kind)[number] + HEADER_BYTES as u64 + 2);
}

/// Replicas whose addresses are their numbers. They are offline for some rounds.
#[derive(Default)]
pub(crate) struct Others {
    pub(crate) files: Vec<Files>,
    pub(crate) offline_rounds: u32,
    /// They refuse a range that goes beyond it.
    pub(crate) end: Option<u64>,
    pub(crate) findings: Vec<Finding>,
}

impl OtherReplicas for Others {
    fn addresses(&mut self) -> Vec<String> {
        (0..self.files.len()).map(|number| number.to_string()).collect()
    }
    fn read(&mut self, address: &str, position: u64, bytes: u32) -> Result<Vec<u8>, String> {
        if self.offline_rounds > 0 {
            return Err("it is offline".to_owned());
        }
        if self.end.is_some_and(|end| position + u64::from(bytes) > end) {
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
    fn wait(&mut self, _: Awaited) -> Result<bool, DiskError> {
        let was_offline = self.offline_rounds > 0;
        self.offline_rounds -= u32::from(was_offline);
        Ok(was_offline)
    }
    fn report(&mut self, finding: Finding) {
        self.findings.push(finding);
    }
}

fn promote(files: Files, others: &mut Others, now: Now) -> Desk {
    let mut master = Desk::in_set(master_config(5002), (files, others), now);
    for _ in 0..40 {
        master.advance(1_000);
    }
    master
}

/// Status, next offset and messages of one fetch.
fn fetch(desk: &mut Desk, topic: u32, offset: u64) -> (Status, u64, Vec<u64>) {
    let sent = desk.fetch(&[FetchQueue::new(topic, 0, offset, 0, 0, 0)], 0);
    desk.handle(Input::TurnEnd);
    let answer = take(desk, sent).unwrap();
    let queue = *read_table::<FetchAnswer<'_>>(&answer.table).unwrap().queues().unwrap().get(0);
    (Status::from_code(queue.status()), queue.next_offset(), numbers(&answer.run))
}

#[test]
fn a_promoted_replica_repairs_every_kind_of_record_before_it_derives_state() {
    let Pair { master, slave, topic } = pair();
    for (kind, number) in [(Kind::Topic, 0), (Kind::Timer, 0), (Kind::Message, 19)] {
        let files = slave.files.deep_copy();
        corrupt(&files, kind, number);
        // The replica that is asked first has the same corruption, and both are offline at first.
        let replicas = vec![master.files.clone(), files.deep_copy()];
        let mut others = Others { files: replicas, offline_rounds: 2, ..Others::default() };
        let mut promoted = promote(files, &mut others, master.now);
        assert!(matches!(others.findings[..], [Finding::Repaired { .. }]), "{kind:?}");
        assert_eq!(promoted.shard.damage(), []);
        // No offset was skipped.
        assert_eq!(fetch(&mut promoted, topic, 29).1, 30, "{kind:?}");
        assert_eq!(read_all(&mut promoted, topic), all(), "{kind:?}");
    }
}

#[test]
fn a_master_takes_its_corrupt_last_unit_back_after_a_crash() {
    // In the header of the unit, and in the payload. The last one is longer than a block.
    for at in [-8, HEADER_BYTES as i64 + 100] {
        let mut pair = pair();
        let topic = pair.topic;
        pair.master.produce(topic, 0, &run(topic, 0, 30, 1, 9_000), 1, Flush::Sync);
        pair.master.handle(Input::TurnEnd);
        let crashed = pair.master.files.deep_copy();
        pair.pass(100);
        flip(&crashed, positions(&crashed, Kind::Message)[20].wrapping_add_signed(at));
        let mut others =
            Others { files: vec![Files::default(), pair.slave.files], ..Others::default() };
        let mut master = Desk::in_set(master_config(5002), (crashed, &mut others), pair.master.now);
        assert!(matches!(others.findings[..], [Finding::Repaired { .. }]), "{:?}", others.findings);
        master.advance(3_000);
        assert_eq!(fetch(&mut master, topic, 20).2, [30]);
    }
}

#[test]
fn a_slave_whose_log_ends_within_a_corrupt_range_repairs_what_it_has() {
    for restarts in [true, false] {
        let mut pair = pair();
        let (topic, end) = (pair.topic, Some(pair.slave.follower.view().end));
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        for number in 30..40 {
            pair.master.produce(topic, 0, &run(topic, 0, number, 1, 200), 1, Flush::Sync);
            pair.master.handle(Input::TurnEnd);
            pair.master.advance(500);
        }
        pair.master.answers.clear();
        // The slave has the offsets below 20.
        let at = positions(&pair.master.files, Kind::Message);
        pair.master.files.write(at[9], &vec![0; (at[23] - at[9]) as usize]);
        let mut master = if restarts {
            let mut others = Others { files: vec![pair.slave.files], end, ..Others::default() };
            Desk::in_set(master_config(5002), (pair.master.files, &mut others), pair.master.now)
        } else {
            assert_eq!(fetch(&mut pair.master, topic, 9).0, Status::ReadFailed);
            pair.slave.link(&mut pair.master);
            pair.pass(3_000);
            pair.master
        };
        master.advance(3_000);
        assert_eq!(fetch(&mut master, topic, 9).2, Vec::from_iter(19..30), "restarts: {restarts}");
    }
}

#[test]
fn a_master_starts_without_what_no_replica_has() {
    let Pair { master, slave, topic } = pair();
    corrupt(&slave.files, Kind::Message, 5);
    let mut others = Others { files: vec![slave.files.deep_copy()], ..Others::default() };
    let mut promoted = promote(slave.files, &mut others, master.now);
    assert!(matches!(others.findings[..], [Finding::NotRepaired { .. }]));
    // The start may not have known all replicas.
    assert_eq!(fetch(&mut promoted, topic, 5), (Status::ReadFailed, 5, vec![]));
    let mut config = master_config(5003);
    config.replication.skips_unrepaired = true;
    let mut forced = Desk::in_set(config, (promoted.files, &mut others), promoted.now);
    assert_eq!(fetch(&mut forced, topic, 5), (Status::Corrupt, 6, vec![]));
}

#[test]
fn a_replica_whose_log_has_diverged_repairs_nothing() {
    let Pair { master, slave, topic } = pair();
    // Two masters continue the same log. The epoch of one begins with a corrupt unit.
    let mut rival = Desk::open_at(master_config(7007), master.files.deep_copy(), master.now);
    let mut own = Desk::open_at(master_config(5002), slave.files, master.now);
    for desk in [&mut rival, &mut own] {
        desk.produce(topic, 0, &run(topic, 0, 30, 1, 200), 1, Flush::Sync);
        desk.handle(Input::TurnEnd);
        desk.advance(2_000);
    }
    flip(&own.files, positions(&own.files, Kind::Epoch)[1] + 40);
    let mut others = Others { files: vec![rival.files], ..Others::default() };
    let reopened = Desk::in_set(master_config(5003), (own.files, &mut others), own.now);
    assert_eq!(reopened.shard.damage().len(), 1, "{:?}", others.findings);
}

#[test]
fn a_slave_says_that_it_is_corrupt_until_it_is_repaired() {
    let mut pair = pair();
    assert!(!pair.slave.follower.view().is_damaged);
    corrupt(&pair.slave.files, Kind::Timer, 3);
    pair.restart_slave(0);
    assert!(pair.slave.follower.view().is_damaged);
    pair.pass(1_000);
    assert!(pair.slave.wants_reopening);
    pair.restart_slave(0);
    assert!(!pair.slave.follower.view().is_damaged);
}

#[test]
fn a_slave_whose_log_is_all_zeros_starts_and_is_repaired() {
    let mut pair = pair();
    pair.slave.files.0.borrow_mut().values_mut().for_each(|segment| segment.fill(0));
    pair.restart_slave(0);
    assert!(pair.slave.follower.view().is_damaged);
    pair.pass(1_000);
    assert!(pair.slave.wants_reopening);
    pair.restart_slave(0);
    pair.pass(1_000);
    assert_eq!(pair.slave.read_all(&mut pair.master, pair.topic, 0), Vec::from_iter(10..30));
}

#[test]
fn consumers_wait_for_a_corrupt_message_in_the_active_segment() {
    // In the header, and in the payload.
    for at in [40, HEADER_BYTES as u64 + 100] {
        let mut pair = pair();
        let topic = pair.topic;
        // Requests are answered at once while the slave is not waited for.
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        pair.master.answers.clear();
        let group = group(&mut pair.master, "g");
        flip(&pair.master.files, positions(&pair.master.files, Kind::Message)[5] + at);
        assert_eq!(fetch(&mut pair.master, topic, 0), (Status::Ok, 5, (10..15).collect()));
        assert_eq!(fetch(&mut pair.master, topic, 5), (Status::ReadFailed, 5, vec![]));
        let pop = |desk: &mut Desk| {
            let popped = Asked::new(group, topic).take(desk);
            popped.into_iter().map(|(number, _)| number).collect::<Vec<u64>>()
        };
        let mut popped = pop(&mut pair.master);
        assert_eq!(pop(&mut pair.master), [0; 0]);
        pair.slave.link(&mut pair.master);
        pair.pass(1_200);
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        pair.master.answers.clear();
        let findings = pair.findings();
        let is_repaired = matches!(findings[..], [Finding::Damaged(_), Finding::Repaired { .. }]);
        assert!(is_repaired, "{findings:?}");
        assert_eq!(read_all(&mut pair.master, topic), all()[..20]);
        popped.extend((0..20).flat_map(|_| pop(&mut pair.master)));
        assert_eq!(popped, all()[..20]);
    }
}

#[test]
fn consumers_wait_for_an_offline_replica_and_skip_only_what_none_has() {
    for has_it in [true, false] {
        let mut pair = pair();
        let (topic, limit_ms) = (pair.topic, Replication::default().repair_wait_ms);
        pair.master.handle(Input::Roster(&[0, 1]));
        corrupt(&pair.master.files, Kind::Message, 5);
        if !has_it {
            corrupt(&pair.slave.files, Kind::Message, 5);
        }
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        for _ in 0..10 {
            assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
            pair.master.advance(limit_ms);
        }
        assert!(pair.master.shard.figures().unrepaired_bytes > 0);
        pair.slave.link(&mut pair.master);
        pair.pass(2_000);
        let expected = if has_it { [Status::Ok; 2] } else { [Status::ReadFailed, Status::Corrupt] };
        assert_eq!(fetch(&mut pair.master, topic, 5).0, expected[0]);
        pair.pass(limit_ms);
        // What no replica had stays skipped.
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        assert_eq!(fetch(&mut pair.master, topic, 5).0, expected[1]);
    }
}

#[test]
fn a_replica_of_the_roster_is_waited_for_until_it_is_forgotten() {
    let mut pair = pair();
    let (topic, limit_ms) = (pair.topic, Replication::default().repair_wait_ms);
    [&pair.master.files, &pair.slave.files]
        .into_iter()
        .for_each(|files| corrupt(files, Kind::Message, 5));
    // Without a roster, there may be any number of others.
    for roster in [&[][..], &[0, 1, 2], &[0, 1]] {
        pair.master.handle(Input::Roster(roster));
        assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
        pair.pass(limit_ms + 2_000);
    }
    assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::Corrupt);
}

#[test]
fn a_corrupt_delayed_message_is_repaired_before_later_ones_are_delivered() {
    let mut pair = pair();
    corrupt(&pair.master.files, Kind::Timer, 3);
    pair.pass(DELAY_MS as u64 + 2_000);
    assert_eq!(read_all(&mut pair.master, pair.topic), all());
    assert_eq!(pair.master.shard.figures().timers_lost, 0);
}

#[test]
fn consumers_wait_for_what_a_rebuilt_index_lacks() {
    let mut pair = pair();
    let topic = pair.topic;
    crate::replicas::fill(&mut pair.master, topic, 30, 100);
    pair.pass(1_000);
    corrupt(&pair.master.files, Kind::Message, 5);
    // The index is corrupt too, and is rebuilt from the segment.
    pair.master.files.1.borrow_mut().get_mut(&0).unwrap()[4096..].fill(0);
    for _ in 0..5 {
        assert_eq!(fetch(&mut pair.master, topic, 5).0, Status::ReadFailed);
        pair.master.advance(100);
    }
    assert_eq!(pair.master.shard.figures().indexes_mended, 1);
    pair.pass(2_000);
    assert_eq!(fetch(&mut pair.master, topic, 5).2[0], 15);
}

#[test]
fn a_new_slave_waits_for_what_is_corrupt_at_its_master() {
    // In the header, and in the payload.
    for at in [40, HEADER_BYTES as u64 + 100] {
        let mut pair = pair();
        let position = positions(&pair.master.files, Kind::Message)[5];
        flip(&pair.master.files, position + at);
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        pair.master.answers.clear();
        let mut new = Slave::open_with(settings(2), Files::default(), pair.master.now);
        new.link(&mut pair.master);
        new.pass(&mut pair.master, 1_500);
        assert_eq!(new.trouble, [""; 0]);
        assert!(new.follower.figures().flushed <= position);
        assert!(pair.master.shard.figures().unrepaired_bytes > 0);

        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        pair.master.answers.clear();
        pair.slave.link(&mut pair.master);
        pair.pass(3_000);
        pair.master.handle(Input::ConnectionClosed { connection: LINK });
        pair.master.answers.clear();
        new.link(&mut pair.master);
        new.pass(&mut pair.master, 1_500);
        crate::replicas::assert_copied(&pair.master, &new);
    }
}

#[test]
fn consumers_wait_from_the_moment_that_the_first_slave_connects() {
    let mut master = Desk::open(master_config(5001), Files::default());
    let topic = master.create_topic("t", 1);
    crate::replicas::fill(&mut master, topic, 0, 3);
    let mut slave = Slave::open(Files::default(), master.now);
    slave.link(&mut master);
    flip(&master.files, positions(&master.files, Kind::Message)[0] + 40);
    assert_eq!(fetch(&mut master, topic, 0), (Status::ReadFailed, 0, vec![]));
}
