//! promise: ack-is-durable. ASYNC messages are acknowledged from the staging ring.

#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::desk::{Desk, Files, Limited, Random, START, config, numbered_body, numbers, run};
use crate::replicas::Slave;
use ringmq_core::{
    DiskError, Follower, Format, Input, LogFiles, Outbox, Replication, Shard, ShardConfig,
    StagedUnits,
};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader, write_padding};
use ringmq_sim::memory::SimMemory;

/// A shard with one queue, whose messages are numbered.
struct Sender {
    desk: Desk,
    topic: u32,
    sent: u64,
}

impl Sender {
    /// Its first message has asked for the ring, and the log is idle.
    fn new(config: ShardConfig) -> Sender {
        let mut desk = Desk::open(config, Files::default());
        desk.staging_us = Some(2);
        let topic = desk.create_topic("orders", 1);
        assert!(desk.files.3.borrow().is_none(), "a start creates no ring");
        let mut sender = Sender { desk, topic, sent: 0 };
        assert!(sender.send(10));
        sender.desk.advance(1000);
        sender.desk.advance(1000);
        sender.desk.writes.clear();
        sender.desk.syncs = 0;
        sender
    }

    /// Returns whether the message is acknowledged at once.
    fn send_as(&mut self, flush: Flush, bytes: usize) -> bool {
        let run = run(self.topic, 0, self.sent, 1, bytes);
        let request = self.desk.produce(self.topic, 0, &run, 1, flush);
        self.sent += 1;
        self.desk.handle(Input::TurnEnd);
        self.desk.take(request).inspect(|answer| assert_eq!(answer.status, Status::Ok)).is_some()
    }

    fn send(&mut self, bytes: usize) -> bool {
        self.send_as(Flush::Async, bytes)
    }

    /// Whether a message is acknowledged before the device has it.
    fn stages(&mut self) -> bool {
        self.desk.hold_writes = true;
        let is_staged = self.send(10);
        self.desk.hold_writes = false;
        self.desk.finish_writes();
        is_staged
    }

    /// How many units of 16 KiB are acknowledged while the device ends no write.
    fn fill(&mut self) -> usize {
        self.desk.hold_writes = true;
        (0..10_000).take_while(|_| self.send(16_000)).count()
    }

    /// How many messages a start with these files finds. They have no gap.
    fn survivors(&self, files: Files) -> u64 {
        let mut desk = Desk::open(self.desk.shard.config().clone(), files);
        assert_eq!(desk.shard.damage(), []);
        assert!(desk.files.3.borrow().is_none(), "the ring is removed");
        let mut count = 0;
        loop {
            let fetch = desk.fetch(&[FetchQueue::new(self.topic, 0, count, 0, 0, 0)], 0);
            desk.handle(Input::TurnEnd);
            let found = numbers(&desk.take(fetch).unwrap().run);
            if found.is_empty() {
                return count;
            }
            assert_eq!(found, Vec::from_iter(count..count + found.len() as u64));
            count += found.len() as u64;
        }
    }

    fn ring(&self) -> Vec<u8> {
        self.desk.files.3.borrow().clone().unwrap()
    }

    fn with_ring(&self, ring: Vec<u8>) -> Files {
        let files = self.desk.files.deep_copy();
        files.3.replace(Some(ring));
        files
    }
}

fn small() -> ShardConfig {
    ShardConfig {
        segment_bytes: 128 << 10,
        unit_bytes: 32 << 10,
        staging_bytes: 64 << 10,
        ..config()
    }
}

#[test]
fn staged_units_are_written_together_and_flushed_in_half_the_promised_time() {
    let mut sender = Sender::new(config());
    assert_eq!(sender.desk.formats.last(), Some(&Format::STAGING));
    assert!((0..5).all(|_| sender.send(10)));
    let desk = &mut sender.desk;
    assert_eq!(desk.writes, []);
    assert!(desk.shard.next_wake().unwrap() <= desk.now.mono_us + 100_000);
    desk.advance(100);
    assert!(matches!(desk.writes[..], [(_, 20_480, false)]), "{:?}", desk.writes);
    assert_eq!(desk.syncs, 0);
    desk.advance(150);
    assert_eq!(desk.shard.figures().flushed, desk.shard.figures().appended);
}

#[test]
fn a_sync_message_or_a_consumer_drains_the_ring_with_one_durable_write() {
    let mut sender = Sender::new(config());
    assert!(sender.send(10) && sender.send_as(Flush::Sync, 10));
    let fetch = sender.desk.fetch(&[FetchQueue::new(sender.topic, 0, 3, 0, 0, 0)], 10_000);
    sender.desk.hold_writes = true;
    assert!(sender.send(10));
    let desk = &mut sender.desk;
    assert!(desk.take(fetch).is_none(), "consumers see only durable messages");
    desk.finish_writes();
    assert_eq!(numbers(&desk.take(fetch).unwrap().run), [3]);
    assert!(matches!(desk.writes[..], [(_, 8192, true), (_, 4096, true)]), "{:?}", desk.writes);
    assert_eq!(desk.syncs, 0);
}

#[test]
fn an_unfinalized_upgrade_a_sync_master_and_a_size_of_zero_get_no_ring() {
    for config in [
        ShardConfig { format_max: Format::MOVES, ..config() },
        ShardConfig { format_max: Format::METADATA, ..config() },
        ShardConfig {
            replication: Replication { waits: true, min_in_sync: 1, ..config().replication },
            ..config()
        },
        ShardConfig { staging_bytes: 0, ..config() },
    ] {
        let mut sender = Sender::new(config);
        assert!(!sender.stages() && sender.desk.files.3.borrow().is_none());
        assert!(!sender.desk.formats.contains(&Format::STAGING));
    }
}

#[test]
fn staging_pauses_after_a_failure_a_stall_or_a_late_flush() {
    let mut sender = Sender::new(config());
    sender.desk.staging_us = Some(20_000);
    assert!(sender.stages() && !sender.stages());
    sender.desk.staging_us = Some(2);
    sender.desk.advance(200);
    assert!(sender.stages());

    sender.desk.staging_us = None;
    assert!(!sender.stages());
    sender.desk.staging_us = Some(2);
    assert!(!sender.stages() && !sender.stages());
    assert_eq!(sender.survivors(sender.desk.files.deep_copy()), sender.sent);
    sender.desk.advance(10_000);
    assert!(sender.send(10) && sender.stages());

    sender.desk.hold_writes = true;
    sender.desk.advance(400);
    assert!(!sender.stages());
}

#[test]
fn no_more_is_staged_than_the_ring_holds_and_the_disk_has_lately_flushed() {
    assert_eq!(Sender::new(small()).fill(), 4);
    let long = 8 << 20;
    let config = ShardConfig {
        segment_bytes: long,
        first_segment_bytes: long,
        staging_bytes: long,
        ..small()
    };
    assert_eq!(Sender::new(config.clone()).fill(), 8);
    for (last, staged) in [(Flush::Async, 50..=100), (Flush::Sync, 8..=8)] {
        let mut sender = Sender::new(config.clone());
        assert!((0..100).all(|_| sender.send(16_000)) && sender.send_as(last, 10));
        let count = sender.fill();
        assert!(staged.contains(&count), "{count} after {last:?}");
    }
}

#[test]
fn a_kill_loses_nothing_and_a_ring_of_any_age_is_a_torn_tail() {
    let mut random = Random(88);
    let mut sender = Sender::new(small());
    let mut ages = vec![sender.ring()];
    for _ in 0..60 {
        assert!(sender.send(random.below(12_000) as usize));
        let mut ring = sender.ring();
        assert_eq!(sender.survivors(sender.with_ring(ring.clone())), sender.sent);
        let written = sender.survivors(sender.with_ring(ages[0].clone()));
        ages.push(ring.clone());
        for _ in 0..random.below(20) {
            let at = 4096 + 512 * random.below(128) as usize;
            let older = &ages[random.below(ages.len() as u64) as usize];
            ring[at..at + 512].copy_from_slice(&older[at..at + 512]);
        }
        ring[4096 + random.below(64 << 10) as usize] ^= 1;
        assert!(sender.survivors(sender.with_ring(ring)) >= written);
    }
}

#[test]
fn a_replay_can_be_interrupted_and_a_slave_replays_too() {
    let mut sender = Sender::new(small());
    assert!(sender.send(10) && sender.send(10));
    for calls in 0..4 {
        let mut files = Limited { files: sender.desk.files.deep_copy(), calls };
        drop(Shard::open(small(), SimMemory, &mut files, START, &mut Outbox::default()));
        assert_eq!(sender.survivors(files.files), 3);
    }
    let mut files = sender.desk.files.deep_copy();
    let slave = Follower::open(small(), SimMemory, &mut files, START).unwrap();
    assert_eq!(slave.figures().flushed, sender.desk.shard.figures().appended);
    assert_eq!(files.ring(), Ok(None), "a truncation may follow");
}

#[test]
fn an_old_ring_does_not_fill_a_hole() {
    let mut sender = Sender::new(small());
    let position = sender.desk.shard.figures().appended;
    assert!(sender.send(10));
    let ring = sender.ring();
    assert!((0..12).all(|_| sender.send_as(Flush::Sync, 16_000)));
    let files = sender.with_ring(ring);
    files.write(position, &[0; 4096]);
    let mut block = [1; 4096];
    Desk::open(small(), files).files.read_at(position, &mut block);
    assert_eq!(block, [0; 4096]);
}

#[test]
fn a_ring_that_a_restore_has_left_overwrites_nothing_durable() {
    let mut sender = Sender::new(small());
    let backup = sender.desk.files.deep_copy();
    assert!((0..5).all(|_| sender.send(10)));
    let mut restored = Sender { desk: Desk::open(small(), backup), topic: sender.topic, sent: 1 };
    // No later unit says that the last one is durable.
    for _ in 0..3 {
        assert!(restored.send_as(Flush::Sync, 16_000));
        assert_eq!(restored.survivors(restored.with_ring(sender.ring())), restored.sent);
    }
}

#[test]
fn a_ring_that_is_newer_than_its_segments_is_a_torn_tail() {
    let mut sender = Sender::new(small());
    let copy = sender.desk.files.deep_copy();
    for _ in 0..20 {
        assert!(sender.send_as(Flush::Sync, 16_000) && sender.send(10));
        copy.3.replace(Some(sender.ring()));
        assert_eq!(sender.survivors(copy.deep_copy()), 1);
        assert!(Desk::open(small(), copy.deep_copy()).shard.figures().torn_bytes > 0);
    }
}

#[test]
fn corruption_of_the_last_durable_unit_costs_no_staged_message() {
    let mut sender = Sender::new(small());
    let position = sender.desk.shard.figures().appended;
    assert!(sender.send_as(Flush::Sync, 6000) && sender.send(10));
    for (at, bytes) in [(0, UNIT_HEADER_BYTES), (32, 500), (4096, 512)] {
        let files = sender.desk.files.deep_copy();
        files.write(position + at, &vec![0xa5; bytes]);
        let mut desk = Desk::open(small(), files);
        assert_eq!(desk.shard.damage().len(), 1);
        let fetch = desk.fetch(&[FetchQueue::new(sender.topic, 0, 2, 0, 0, 0)], 0);
        desk.handle(Input::TurnEnd);
        assert_eq!(numbers(&desk.take(fetch).unwrap().run), [2]);
    }
}

#[test]
fn old_padding_and_the_image_of_a_unit_are_not_replayed() {
    let mut sender = Sender::new(small());
    let position = sender.desk.shard.figures().appended;
    assert!(sender.send(10));
    let unit_in = |ring: &[u8]| {
        let mut unit = vec![0; 4096];
        StagedUnits::read(ring, None).unwrap().overlay(position, &mut unit);
        UnitHeader::read(&unit).is_some().then_some(unit)
    };
    let at = 4096 + position as usize;
    let mut padded = sender.ring();
    write_padding(&mut padded[at + UNIT_HEADER_BYTES..at + 4096], false);
    assert_eq!(unit_in(&padded), None);
    let mut image = sender.ring();
    image[at..at + 4096].copy_from_slice(&unit_in(&sender.ring()).unwrap());
    assert_eq!(unit_in(&image), None);
}

#[test]
fn a_corrupt_or_foreign_ring_is_refused_and_kept() {
    let sender = Sender::new(small());
    let mut flipped = sender.ring();
    flipped[17] ^= 1;
    let foreign = Sender::new(ShardConfig { log_id: 5, ..small() }).ring();
    for ring in [flipped, foreign, sender.ring()[..8192].to_vec(), Vec::new()] {
        let mut files = sender.with_ring(ring);
        let opened = Shard::open(small(), SimMemory, &mut files, START, &mut Outbox::default());
        assert!(opened.unwrap_err().to_string().contains("staging.ring"));
        assert!(files.ring().unwrap().is_some());
    }
}

#[test]
fn staged_messages_count_as_lag_and_a_failed_master_sends_them() {
    let mut sender = Sender::new(ShardConfig { tail_cache_bytes: 16 << 10, ..config() });
    let mut slave = Slave::open(Files::default(), sender.desk.now);
    slave.link(&mut sender.desk);
    slave.pass(&mut sender.desk, 1000);
    // More responses than the slave has asked for.
    for _ in 0..40 {
        sender.desk.produce(sender.topic, 0, &run(sender.topic, 0, 1, 1, 10), 1, Flush::Async);
        sender.desk.handle(Input::TurnEnd);
    }
    let master = &mut sender.desk;
    let staged = master.shard.figures().appended;
    assert_eq!(master.shard.figures().replica_lag_bytes, 40 * 4096);

    master.hold_writes = true;
    master.advance(100);
    let write = master.held.remove(0);
    let error = DiskError { operation: "write".to_owned(), reason: "I/O error".to_owned() };
    master.handle(Input::Written { write, result: Err(error) });
    slave.pass(master, 300);
    assert_eq!(slave.follower.figures().flushed, staged);
}

#[test]
fn the_ring_keeps_no_message_whose_space_the_log_has_given_up() {
    for has_hole in [false, true] {
        let config = ShardConfig { hole_bytes_min: 4096, snapshot_bytes: 64 << 10, ..small() };
        let mut sender = Sender::new(config);
        sender.topic = sender.desk.create_topic_for("brief", 1, 1000);
        if !has_hole {
            sender.desk = Desk::open(small(), Files::default());
            sender.desk.staging_us = Some(2);
            sender.topic = sender.desk.create_topic_for("brief", 1, 1000);
        }
        assert!(sender.send(10) && sender.send(16_000));
        assert!((0..30).all(|_| sender.send_as(Flush::Sync, 16_000)));
        let body = numbered_body(2, 16_000);
        let has_body = |sender: &Sender| sender.ring().windows(64).any(|it| it == &body[..64]);
        assert!(has_body(&sender));
        (0..120).for_each(|_| sender.desk.advance(1000));
        assert_eq!(sender.desk.shard.figures().segments_retired == 0, has_hole);
        assert!(!has_hole || sender.desk.shard.figures().punched_bytes > 0);
        assert!(!has_body(&sender), "with a hole: {has_hole}");
        assert!(sender.stages());
    }
}
