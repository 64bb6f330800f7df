//! promise: ack-is-durable. ASYNC messages are acknowledged from the staging ring.

use crate::harness::{
    FailingFiles, MemoryFiles, START, TestShard, XorShiftRng, body_numbers, config, fetch_from,
    numbered_body, try_open,
};
use crate::replicas::TestSlave;
use ringmq_core::{
    DiskError, Input, LogFiles, RecoveredRingUnits, ReplicationConfig, ShardConfig, SlaveShard,
};
use ringmq_schema::consume::{
    Fetch, FetchArgs, OffsetAt, SearchOffsets, SearchOffsetsAnswer, SearchOffsetsArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader, write_padding};
use ringmq_sim::memory::SimMemory;

/// A shard with one queue, whose messages are numbered.
struct StagingRingFixture {
    shard: TestShard,
    topic: u32,
    sent_count: u64,
}

impl StagingRingFixture {
    /// Opens a shard, sends a first message to trigger creation of the staging ring, and lets the
    /// log go idle.
    fn new(config: ShardConfig) -> StagingRingFixture {
        let mut shard = TestShard::empty(config);
        shard.staging_us = Some(2);
        let topic = shard.create_topic("orders", 1);
        assert!(shard.files.3.borrow().is_none(), "a start creates no ring");
        let mut fixture = StagingRingFixture { shard, topic, sent_count: 0 };
        assert!(fixture.async_send_is_acked_at_once(10));
        fixture.shard.advance(1000);
        fixture.shard.advance(1000);
        fixture.shard.writes.clear();
        fixture.shard.syncs = 0;
        fixture
    }

    /// Sends one message. Returns whether it is acknowledged immediately.
    fn send_is_acked_at_once(&mut self, flush: Flush, bytes: usize) -> bool {
        let request = self.shard.produce_in_turn(self.topic, 0, self.sent_count, 1, bytes, flush);
        self.sent_count += 1;
        self.shard
            .take_response(request)
            .inspect(|response| assert_eq!(response.status, Status::Ok))
            .is_some()
    }

    fn async_send_is_acked_at_once(&mut self, bytes: usize) -> bool {
        self.send_is_acked_at_once(Flush::Async, bytes)
    }

    /// Sends one message. Returns whether it is acknowledged before the device has it.
    fn send_is_acked_before_write(&mut self) -> bool {
        self.shard.hold_writes = true;
        let is_staged = self.async_send_is_acked_at_once(10);
        self.shard.resume_writes();
        is_staged
    }

    /// Stalls disk writes, and returns how many 16 KiB units are still acknowledged.
    fn count_acks_while_disk_stalls(&mut self) -> usize {
        self.shard.hold_writes = true;
        (0..10_000).take_while(|_| self.async_send_is_acked_at_once(16_000)).count()
    }

    /// Recovers a shard from `files` and counts its messages. Asserts that there is no gap.
    fn count_recovered(&self, files: MemoryFiles) -> u64 {
        let mut shard = TestShard::open(self.shard.core.config().clone(), files);
        assert_eq!(shard.core.corrupt_ranges(), []);
        assert!(shard.files.3.borrow().is_none(), "the ring is removed");
        let found = shard.read_queue(self.topic, 0, 0);
        let count = found.len() as u64;
        assert_eq!(found, Vec::from_iter(0..count));
        count
    }

    fn ring_bytes(&self) -> Vec<u8> {
        self.shard.files.3.borrow().clone().unwrap()
    }

    fn files_with_ring(&self, ring: Vec<u8>) -> MemoryFiles {
        let files = self.shard.files.deep_copy();
        files.3.replace(Some(ring));
        files
    }
}

fn small_config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 128 << 10,
        unit_bytes: 32 << 10,
        staging_bytes: 64 << 10,
        ..config()
    }
}

#[test]
fn staged_units_are_written_together_and_flushed_in_half_the_promised_time() {
    let mut fixture = StagingRingFixture::new(config());
    assert!((0..5).all(|_| fixture.async_send_is_acked_at_once(10)));
    let shard = &mut fixture.shard;
    assert_eq!(shard.writes, []);
    assert!(shard.core.next_wake().unwrap() <= shard.now.mono_us + 100_000);
    shard.advance(100);
    assert!(matches!(shard.writes[..], [(_, 20_480, false)]), "{:?}", shard.writes);
    assert_eq!(shard.syncs, 0);
    shard.advance(150);
    assert_eq!(shard.core.metrics().flushed, shard.core.metrics().appended);
}

#[test]
fn a_sync_message_or_a_consumer_drains_the_ring_with_one_durable_write() {
    let mut fixture = StagingRingFixture::new(config());
    assert!(
        fixture.async_send_is_acked_at_once(10) && fixture.send_is_acked_at_once(Flush::Sync, 10)
    );
    let fetch = fixture.shard.fetch(&[fetch_from(fixture.topic, 0, 3)], 10_000);
    fixture.shard.hold_writes = true;
    assert!(fixture.async_send_is_acked_at_once(10));
    let shard = &mut fixture.shard;
    assert!(shard.take_response(fetch).is_none(), "consumers see only durable messages");
    shard.finish_writes();
    assert_eq!(body_numbers(&shard.take_response(fetch).unwrap().records), [3]);
    assert!(matches!(shard.writes[..], [(_, 8192, true), (_, 4096, true)]), "{:?}", shard.writes);
    assert_eq!(shard.syncs, 0);
}

#[test]
fn a_sync_master_and_a_size_of_zero_get_no_ring() {
    for config in [
        ShardConfig {
            replication: ReplicationConfig {
                mode: ringmq_core::ReplicationMode::Sync,
                min_in_sync: 1,
                ..config().replication
            },
            ..config()
        },
        ShardConfig { staging_bytes: 0, ..config() },
    ] {
        let mut fixture = StagingRingFixture::new(config);
        assert!(!fixture.send_is_acked_before_write() && fixture.shard.files.3.borrow().is_none());
    }
}

#[test]
fn staging_pauses_after_a_failure_a_stall_or_a_late_flush() {
    let mut fixture = StagingRingFixture::new(config());
    fixture.shard.staging_us = Some(20_000);
    assert!(fixture.send_is_acked_before_write() && !fixture.send_is_acked_before_write());
    fixture.shard.staging_us = Some(2);
    fixture.shard.advance(200);
    assert!(fixture.send_is_acked_before_write());

    fixture.shard.staging_us = None;
    assert!(!fixture.send_is_acked_before_write());
    fixture.shard.staging_us = Some(2);
    assert!(!fixture.send_is_acked_before_write() && !fixture.send_is_acked_before_write());
    assert_eq!(fixture.count_recovered(fixture.shard.files.deep_copy()), fixture.sent_count);
    fixture.shard.advance(10_000);
    assert!(fixture.async_send_is_acked_at_once(10) && fixture.send_is_acked_before_write());

    fixture.shard.hold_writes = true;
    fixture.shard.advance(400);
    assert!(!fixture.send_is_acked_before_write());
}

#[test]
fn staging_is_limited_by_ring_capacity_and_recently_flushed_bytes() {
    assert_eq!(StagingRingFixture::new(small_config()).count_acks_while_disk_stalls(), 4);
    let long = 8 << 20;
    let config = ShardConfig {
        segment_bytes: long,
        first_segment_bytes: long,
        staging_bytes: long,
        ..small_config()
    };
    assert_eq!(StagingRingFixture::new(config.clone()).count_acks_while_disk_stalls(), 8);
    for (last, staged) in [(Flush::Async, 50..=100), (Flush::Sync, 8..=8)] {
        let mut fixture = StagingRingFixture::new(config.clone());
        assert!(
            (0..100).all(|_| fixture.async_send_is_acked_at_once(16_000))
                && fixture.send_is_acked_at_once(last, 10)
        );
        let count = fixture.count_acks_while_disk_stalls();
        assert!(staged.contains(&count), "{count} after {last:?}");
    }
}

#[test]
fn a_kill_loses_nothing_and_a_ring_of_any_age_is_a_torn_tail() {
    let mut random = XorShiftRng(88);
    let mut fixture = StagingRingFixture::new(small_config());
    let mut ring_versions = vec![fixture.ring_bytes()];
    for _ in 0..60 {
        assert!(fixture.async_send_is_acked_at_once(random.below(12_000) as usize));
        let mut ring = fixture.ring_bytes();
        assert_eq!(
            fixture.count_recovered(fixture.files_with_ring(ring.clone())),
            fixture.sent_count
        );
        let written = fixture.count_recovered(fixture.files_with_ring(ring_versions[0].clone()));
        ring_versions.push(ring.clone());
        for _ in 0..random.below(20) {
            let at = 4096 + 512 * random.below(128) as usize;
            let older = &ring_versions[random.below(ring_versions.len() as u64) as usize];
            ring[at..at + 512].copy_from_slice(&older[at..at + 512]);
        }
        ring[4096 + random.below(64 << 10) as usize] ^= 1;
        assert!(fixture.count_recovered(fixture.files_with_ring(ring)) >= written);
    }
}

#[test]
fn a_replay_can_be_interrupted_and_a_slave_replays_too() {
    let mut fixture = StagingRingFixture::new(small_config());
    assert!(fixture.async_send_is_acked_at_once(10) && fixture.async_send_is_acked_at_once(10));
    for calls in 0..4 {
        let mut files = FailingFiles::after_changes(fixture.shard.files.deep_copy(), calls);
        drop(try_open(small_config(), &mut files, START));
        assert_eq!(fixture.count_recovered(files.files), 3);
    }
    let mut files = fixture.shard.files.deep_copy();
    let slave = SlaveShard::open(small_config(), Box::new(SimMemory), &mut files, START).unwrap();
    assert_eq!(slave.metrics().flushed, fixture.shard.core.metrics().appended);
    assert_eq!(files.read_staging_ring(), Ok(None), "a truncation may follow");
}

#[test]
fn an_old_ring_does_not_fill_a_hole() {
    let mut fixture = StagingRingFixture::new(small_config());
    let position = fixture.shard.core.metrics().appended;
    assert!(fixture.async_send_is_acked_at_once(10));
    let ring = fixture.ring_bytes();
    assert!((0..12).all(|_| fixture.send_is_acked_at_once(Flush::Sync, 16_000)));
    let files = fixture.files_with_ring(ring);
    files.write(position, &[0; 4096]);
    let mut block = [1; 4096];
    TestShard::open(small_config(), files).files.read_at(position, &mut block);
    assert_eq!(block, [0; 4096]);
}

#[test]
fn a_ring_left_over_after_a_restore_overwrites_nothing_durable() {
    let mut fixture = StagingRingFixture::new(small_config());
    let backup = fixture.shard.files.deep_copy();
    assert!((0..5).all(|_| fixture.async_send_is_acked_at_once(10)));
    let mut restored = StagingRingFixture {
        shard: TestShard::open(small_config(), backup),
        topic: fixture.topic,
        sent_count: 1,
    };
    // No later unit shows that the last one is durable.
    for _ in 0..3 {
        assert!(restored.send_is_acked_at_once(Flush::Sync, 16_000));
        assert_eq!(
            restored.count_recovered(restored.files_with_ring(fixture.ring_bytes())),
            restored.sent_count
        );
    }
}

#[test]
fn a_ring_that_is_newer_than_its_segments_is_a_torn_tail() {
    let mut fixture = StagingRingFixture::new(small_config());
    let copy = fixture.shard.files.deep_copy();
    for _ in 0..20 {
        assert!(
            fixture.send_is_acked_at_once(Flush::Sync, 16_000)
                && fixture.async_send_is_acked_at_once(10)
        );
        copy.3.replace(Some(fixture.ring_bytes()));
        assert_eq!(fixture.count_recovered(copy.deep_copy()), 1);
        let metrics = TestShard::open(small_config(), copy.deep_copy()).core.metrics();
        assert!(metrics.unreplayed_bytes > 0 && metrics.torn_bytes >= metrics.unreplayed_bytes);
    }
}

#[test]
fn corruption_of_the_last_durable_unit_loses_no_staged_message() {
    let mut fixture = StagingRingFixture::new(small_config());
    let position = fixture.shard.core.metrics().appended;
    assert!(
        fixture.send_is_acked_at_once(Flush::Sync, 6000) && fixture.async_send_is_acked_at_once(10)
    );
    for (at, bytes) in [(0, UNIT_HEADER_BYTES), (32, 500), (4096, 512)] {
        let files = fixture.shard.files.deep_copy();
        files.write(position + at, &vec![0xa5; bytes]);
        let mut shard = TestShard::open(small_config(), files);
        assert_eq!(shard.core.corrupt_ranges().len(), 1);
        assert_eq!(body_numbers(&shard.fetch_in_turn(fixture.topic, 0, 2).records), [2]);
    }
}

#[test]
fn old_padding_and_the_image_of_a_unit_are_not_replayed() {
    let mut fixture = StagingRingFixture::new(small_config());
    let position = fixture.shard.core.metrics().appended;
    assert!(fixture.async_send_is_acked_at_once(10));
    let unit_in = |ring: &[u8]| {
        let mut unit = vec![0; 4096];
        RecoveredRingUnits::read(ring, None).unwrap().overlay_on_log_bytes(position, &mut unit);
        UnitHeader::read(&unit).is_some().then_some(unit)
    };
    let at = 4096 + position as usize;
    let mut padded = fixture.ring_bytes();
    write_padding(&mut padded[at + UNIT_HEADER_BYTES..at + 4096], false);
    assert_eq!(unit_in(&padded), None);
    let mut image = fixture.ring_bytes();
    image[at..at + 4096].copy_from_slice(&unit_in(&fixture.ring_bytes()).unwrap());
    assert_eq!(unit_in(&image), None);
}

#[test]
fn a_corrupt_or_foreign_ring_is_rejected_and_kept() {
    let fixture = StagingRingFixture::new(small_config());
    let mut flipped = fixture.ring_bytes();
    flipped[17] ^= 1;
    let foreign = StagingRingFixture::new(ShardConfig { log_id: 5, ..small_config() }).ring_bytes();
    for ring in [flipped, foreign, fixture.ring_bytes()[..8192].to_vec(), Vec::new()] {
        let mut files = fixture.files_with_ring(ring);
        let opened = try_open(small_config(), &mut files, START);
        assert!(opened.unwrap_err().to_string().contains("staging.ring"));
        assert!(files.read_staging_ring().unwrap().is_some());
    }
}

#[test]
fn staged_messages_count_as_lag_and_a_failed_master_sends_them() {
    let mut fixture =
        StagingRingFixture::new(ShardConfig { tail_cache_bytes: 16 << 10, ..config() });
    let mut slave = TestSlave::following(&mut fixture.shard, 1000);
    // These units need more responses than the slave has requested.
    for _ in 0..40 {
        fixture.shard.produce_in_turn(fixture.topic, 0, 1, 1, 10, Flush::Async);
    }
    let master = &mut fixture.shard;
    let staged = master.core.metrics().appended;
    assert_eq!(master.core.metrics().replica_lag_bytes, 40 * 4096);

    master.hold_writes = true;
    master.advance(100);
    let write = master.held_writes.remove(0);
    let error = DiskError { operation: "write".to_owned(), reason: "I/O error".to_owned() };
    master.handle(Input::Written { write, result: Err(error) });
    slave.pass_time(master, 300);
    assert_eq!(slave.follower.metrics().flushed, staged);
}

#[test]
fn the_ring_keeps_no_message_whose_log_space_was_reclaimed() {
    for has_hole in [false, true] {
        let config =
            ShardConfig { hole_bytes_min: 4096, snapshot_bytes: 64 << 10, ..small_config() };
        let mut fixture = StagingRingFixture::new(config);
        fixture.topic = fixture.shard.create_expiring_topic("brief", 1, 1000);
        if !has_hole {
            fixture.shard = TestShard::empty(small_config());
            fixture.shard.staging_us = Some(2);
            fixture.topic = fixture.shard.create_expiring_topic("brief", 1, 1000);
        }
        assert!(
            fixture.async_send_is_acked_at_once(10) && fixture.async_send_is_acked_at_once(16_000)
        );
        assert!((0..30).all(|_| fixture.send_is_acked_at_once(Flush::Sync, 16_000)));
        let body = numbered_body(2, 16_000);
        let has_body = |fixture: &StagingRingFixture| {
            fixture.ring_bytes().windows(64).any(|it| it == &body[..64])
        };
        assert!(has_body(&fixture));
        fixture.shard.advance_in_steps(120, 1000);
        assert_eq!(fixture.shard.core.metrics().segments_retired == 0, has_hole);
        assert!(!has_hole || fixture.shard.core.metrics().punched_bytes > 0);
        assert!(!has_body(&fixture), "with a hole: {has_hole}");
        assert!(fixture.send_is_acked_before_write());
    }
}

impl StagingRingFixture {
    /// Asks for the end of the queue, `count` times in one request.
    fn ask_for_end(&mut self, count: usize) -> u64 {
        let queues = vec![OffsetAt::new(self.topic, 0, -2); count];
        let request = self.shard.send(Opcode::SearchOffsets, &[], |fbb| {
            let queues = Some(fbb.create_vector(&queues));
            SearchOffsets::create(fbb, &SearchOffsetsArgs { queues })
        });
        self.shard.handle(Input::TurnEnd);
        request
    }

    fn reported_end(&mut self, request: u64) -> Option<u64> {
        let response = self.shard.take_response(request)?;
        let table = response.read::<SearchOffsetsAnswer>();
        Some(table.queues().unwrap().get(0).offset())
    }
}

#[test]
fn a_read_of_the_end_waits_for_acknowledged_messages_and_for_a_hanging_disk_only_once() {
    let mut fixture = StagingRingFixture::new(config());
    assert!(fixture.async_send_is_acked_at_once(10));
    let request = fixture.ask_for_end(1);
    assert_eq!(fixture.reported_end(request), Some(2));

    fixture.shard.hold_writes = true;
    assert!(fixture.async_send_is_acked_at_once(10));
    let request = fixture.ask_for_end(1);
    assert_eq!(fixture.reported_end(request), None);
    fixture.shard.advance(2_000);
    assert_eq!(fixture.reported_end(request), Some(2));
    let request = fixture.ask_for_end(1);
    assert_eq!(fixture.reported_end(request), Some(2));
}

#[test]
fn reads_that_wait_for_acknowledged_messages_are_bounded() {
    let mut fixture = StagingRingFixture::new(config());
    fixture.shard.hold_writes = true;
    assert!(fixture.async_send_is_acked_at_once(10));
    let requests = [(); 300].map(|()| fixture.ask_for_end(1024));
    assert_eq!(fixture.reported_end(requests[0]), None);
    assert_eq!(fixture.reported_end(requests[299]), Some(1));
}

/// promise: unflushed
#[test]
fn only_async_messages_are_read_before_the_flush_and_only_by_fetches_that_ask() {
    let mut fixture = StagingRingFixture::new(config());
    let queues = |topic, offset| [fetch_from(topic, 0, offset)];
    let fetch_unflushed = |fixture: &mut StagingRingFixture| {
        let queues = queues(fixture.topic, fixture.sent_count);
        fixture.shard.send(Opcode::Fetch, &[], |fbb| {
            let queues = Some(fbb.create_vector(&queues));
            let args = FetchArgs { wait_ms: 9000, queues, unflushed: true, ..Default::default() };
            Fetch::create(fbb, &args)
        })
    };
    let received = |fixture: &mut StagingRingFixture, fetch| {
        fixture.shard.take_response(fetch).map(|response| body_numbers(&response.records))
    };

    let early = fetch_unflushed(&mut fixture);
    assert!(fixture.async_send_is_acked_at_once(10));
    assert_eq!(received(&mut fixture, early), Some(vec![1]));
    let early = fetch_unflushed(&mut fixture);
    assert_eq!((fixture.shard.writes.len(), fixture.shard.syncs), (0, 0), "nothing is flushed");

    fixture.shard.hold_writes = true;
    let plain = fixture.shard.fetch(&queues(fixture.topic, 1), 9000);
    assert!(!fixture.send_is_acked_at_once(Flush::Sync, 10));
    fixture.async_send_is_acked_at_once(10);
    assert_eq!([early, plain].map(|fetch| received(&mut fixture, fetch)), [None, None]);
    fixture.shard.resume_writes();
    assert_eq!(received(&mut fixture, early).unwrap()[0], 2);
    assert_eq!(received(&mut fixture, plain).unwrap()[0], 1);
}
