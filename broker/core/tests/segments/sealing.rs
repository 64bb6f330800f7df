//! Segments grow, are sealed, and are read through their indexes, also after a restart.

use super::{QUEUES, assert_all_readable, config, copy_files, fill, fill_batched, stop_cleanly};
use crate::harness::{MemoryFiles, TestShard, body_numbers, build_batch};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

#[test]
fn sealed_segments_are_read_through_their_indexes() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill_batched(&mut shard, topic, 0..3000, 500, 30);
    let segments = shard.files.0.borrow().len();
    assert!(segments > 12, "{segments}");
    assert!(shard.files.1.borrow().len() >= segments - 2, "all but the active one and the next");
    assert_all_readable(&mut shard, topic, 3000);
    assert!(shard.transfers > 10, "{}", shard.transfers);
    // One queue has only a third of the messages, so they are read from disk and gathered.
    let before = shard.reads;
    let found = body_numbers(&shard.fetch_at_once(topic, 1, 10).records);
    assert!(found.len() > 40, "{}", found.len());
    assert!(found.iter().zip(10..).all(|(n, offset)| *n == offset * 3 + 1));
    assert_eq!(shard.reads, before + 1);
}

#[test]
fn a_batch_with_one_corrupt_payload_is_rejected_as_a_whole() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    for number in 0..1200 {
        let mut batch = build_batch(topic, 1, 1 << 40, 3, 500);
        let record_bytes = batch.len() / 3;
        batch[record_bytes * (number as usize % 3) + record_bytes / 2] ^= 1;
        let sent = shard.produce(topic, 1, &batch, 3, Flush::Sync);
        let response = shard.take_response(sent).expect("refused at once");
        assert_eq!(response.status, Status::BadChecksum);
        if number % 2 == 0 {
            shard.handle(Input::TurnEnd);
        }
        fill(&mut shard, topic, number..number + 1, 500);
    }
    assert!(shard.files.1.borrow().len() > 5, "it is in no index either");
    assert_all_readable(&mut shard, topic, 1200);
    shard.files.1.borrow_mut().clear();
    assert_all_readable(&mut TestShard::open(config(), shard.files), topic, 1200);
}

#[test]
fn a_full_segment_of_async_messages_is_synced_immediately_and_only_once() {
    let config = ShardConfig { snapshot_bytes: 1 << 40, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config.clone(), "plain", QUEUES);
    let before = shard.core.metrics();
    for number in 0..50 {
        // Each unit takes three blocks, and a segment is not a multiple of that.
        let sent = shard.produce_numbered(topic, 0, number, 1, 9000, Flush::Async);
        assert_eq!(shard.response_after_turn(sent).status, Status::Ok);
    }
    let after = shard.core.metrics();
    let full = after.written / config.segment_bytes;
    assert!(full >= 3);
    // No time has passed, so the full segments alone caused the syncs.
    assert_eq!(after.flushed / config.segment_bytes, full, "its index does not wait");
    assert_eq!(after.syncs - before.syncs, full);
}

#[test]
fn nothing_changes_when_indexes_are_lost_or_corrupt() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..1500, 500);
    let files = shard.files;
    let bases: Vec<u64> = files.1.borrow().keys().copied().collect();
    let reopen_and_verify = |files: MemoryFiles| {
        let mut shard = TestShard::open(config(), files);
        assert_all_readable(&mut shard, topic, 1500);
        shard.files
    };
    reopen_and_verify(copy_files(&files));
    let mut rebuilt = 0;
    for base in &bases {
        let files = copy_files(&files);
        files.1.borrow_mut().remove(base);
        let files = reopen_and_verify(files);
        assert!(files.1.borrow().contains_key(base), "the index is rebuilt");
        for length in [0, 100, 4096, 5000] {
            let files = copy_files(&files);
            files.1.borrow_mut().get_mut(base).unwrap().truncate(length);
            reopen_and_verify(files);
        }
        for bit in [5, 8 * 30, 8 * 4096 + 77, 8 * 8192 + 5, 8 * 12388, 8 * 16484 + 3] {
            let files = copy_files(&files);
            files.1.borrow_mut().get_mut(base).unwrap()[bit / 8] ^= 1 << (bit % 8);
            let mut shard = TestShard::open(config(), files);
            // Opening the shard does not read the index's entry pages. So the first fetch finds the
            // corruption and fails, and then the index is rebuilt.
            assert_all_readable(&mut shard, topic, 1500);
            let bytes = shard.files.1.borrow()[base].clone();
            let count = shard.core.metrics().indexes_rebuilt;
            assert!(count == 0 || ringmq_core::index::verify(&bytes).is_ok());
            rebuilt += count;
        }
    }
    assert!(rebuilt > 3, "{rebuilt}");
    let all = copy_files(&files);
    all.1.borrow_mut().clear();
    reopen_and_verify(all);
}

#[test]
fn a_shard_that_stopped_cleanly_restarts_with_little_replay() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..1500, 500);
    let epoch = shard.core.metrics().epoch;
    stop_cleanly(&mut shard);
    let indexes = shard.files.1.borrow().len();
    let mut shard = TestShard::open(config(), shard.files);
    let metrics = shard.core.metrics();
    assert!(metrics.replayed < 20, "{} records", metrics.replayed);
    assert!(metrics.epoch > epoch && metrics.torn_bytes == 0 && metrics.corrupt_bytes == 0);
    assert_eq!(shard.files.1.borrow().len(), indexes - 1, "the index of the clean stop is removed");
    assert_all_readable(&mut shard, topic, 1500);
    // The log continues, also without another clean stop.
    fill(&mut shard, topic, 1500..2100, 500);
    let mut shard = TestShard::open(config(), shard.files);
    assert_all_readable(&mut shard, topic, 2100);
    // The log also continues without the index that the clean stop wrote.
    stop_cleanly(&mut shard);
    let last = *shard.files.1.borrow().keys().next_back().unwrap();
    shard.files.1.borrow_mut().remove(&last);
    let mut shard = TestShard::open(config(), shard.files);
    assert_all_readable(&mut shard, topic, 2100);
    for _ in 0..5 {
        stop_cleanly(&mut shard);
        shard = TestShard::open(config(), shard.files);
    }
    assert_all_readable(&mut shard, topic, 2100);
    assert_eq!(shard.create_topic("orders", QUEUES), topic, "the registry is in the snapshot");
}

#[test]
fn a_new_log_uses_little_disk_space_and_its_segments_grow() {
    let config = ShardConfig { segment_bytes: 4 << 20, first_segment_bytes: 256 << 10, ..config() };
    let (mut shard, topic) = TestShard::with_topic(config.clone(), "t", QUEUES);
    // The first segment, and the next one, which is preallocated.
    assert_eq!(shard.used_bytes(), 3 * (256 << 10));
    fill_batched(&mut shard, topic, 0..1_200, 8_000, 10);
    let lengths = |shard: &TestShard| -> Vec<u64> {
        shard.files.0.borrow().values().map(|file| file.len() as u64 >> 10).collect()
    };
    assert_eq!(lengths(&shard), [256, 512, 1024, 2048, 4096, 4096, 4096]);
    let mut shard = shard.reopen();
    fill_batched(&mut shard, topic, 1_200..1_800, 8_000, 10);
    assert!(lengths(&shard)[4..].iter().all(|length| *length == 4096));
}
