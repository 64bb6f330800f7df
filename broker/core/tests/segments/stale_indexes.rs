//! An index stays consistent with its segment, even after part of the segment is lost.

use super::{QUEUES, config, copy_files, fill, read_all};
use crate::harness::{FailingFiles, START, TestShard, build_batch, fetch_from, try_open};
use ringmq_core::Input;
use ringmq_core::index::{IndexCoverage, read_rows};
use ringmq_schema::produce::ProduceAnswer;

/// promise: prefix. The next segment is empty, so no later unit shows that the lost part was
/// durable.
#[test]
fn indexed_positions_are_never_overwritten() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..100, 700);
    let files = shard.files;
    let last = *files.1.borrow().keys().next_back().unwrap();
    for (base, file) in files.0.borrow_mut().range_mut(last..) {
        let kept = if *base == last { file.len() / 2 } else { 0 };
        file[kept..].fill(0);
    }
    let mut shard = TestShard::open(config(), files);
    assert_eq!(shard.core.metrics().torn_bytes, 0);
    assert!(shard.core.metrics().flushed > last + config().segment_bytes);
    // If positions were reused, each would now get a message of a different queue.
    fill(&mut shard, topic, 1001..1100, 700);
    let (seen, lost) = read_all(&mut shard, topic, 0);
    assert_eq!(seen.values().filter(|number| **number > 1000).count(), 99);
    assert!(seen.iter().all(|((queue, _), number)| number % 3 == u64::from(*queue)));
    assert_eq!(lost.len(), QUEUES as usize);
}

/// Recovery may read the log twice, or be interrupted at any point.
#[test]
fn a_segment_truncated_after_a_clean_stop_is_corrupt_at_each_recovery_attempt() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..80, 700);
    shard.handle(Input::Stop);
    let end = shard.core.metrics().flushed;
    shard.files.write(end - 5 * 4096, &[0; 5 * 4096]);
    for calls in 0..2 {
        let files = copy_files(&shard.files);
        let limited = &mut FailingFiles::after_changes(files.clone(), calls);
        assert!(try_open(config(), limited, START).is_err());
        let opened = TestShard::open(config(), files);
        let ranges: Vec<_> = opened.core.corrupt_ranges().iter().map(|r| (r.from, r.to)).collect();
        assert_eq!(ranges, [(end - 5 * 4096, end)], "after {calls} calls");
    }
}

#[test]
fn segments_around_a_gap_of_offsets_are_read_once() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..100, 700);
    shard.advance(1_000);
    // Recovery without the last message skips offsets. Then the message is restored.
    let at = shard.core.metrics().flushed - 2 * 4096;
    let mut unit = [0; 4096];
    shard.files.read_at(at, &mut unit);
    shard.files.write(at, &[0; 4096]);
    let mut shard = shard.reopen();
    assert_eq!(shard.core.corrupt_ranges().len(), 1);
    shard.files.write(at, &unit);
    fill(&mut shard, topic, 100..400, 700);
    shard.handle(Input::Stop);
    // An earlier version wrote the indexes.
    for index in shard.files.1.borrow_mut().values_mut() {
        let mut rows = read_rows(index).unwrap();
        rows.coverage = IndexCoverage::Unknown;
        *index = rows.encode();
    }
    let mut replayed = Vec::new();
    for _ in 0..2 {
        shard = shard.reopen();
        replayed.push(shard.core.metrics().replayed);
        shard.handle(Input::Stop);
    }
    assert!(replayed[0] > 20 && replayed[1] < 10, "{replayed:?}");
}

/// Sends one message to the first queue. Returns its offset and its position.
fn send_one(shard: &mut TestShard, topic: u32) -> (u64, u64) {
    let response = shard.try_store(topic, 0, &build_batch(topic, 0, 0, 1, 700), 1);
    let response = response.read::<ProduceAnswer>();
    (response.base_offset(), response.position())
}

/// promise: fifo. Snapshots come before the message, after it, or not at all.
#[test]
fn a_queue_whose_only_message_and_index_are_corrupt_does_not_reuse_offset_zero() {
    let amounts = [0, 90].into_iter().flat_map(|before| [40, 70, 160].map(|after| (before, after)));
    for (before, after) in amounts {
        for (is_read, stops) in [(false, false), (false, true), (true, false), (true, true)] {
            let (mut shard, busy) = TestShard::with_topic(config(), "busy", QUEUES);
            let rare = shard.create_topic("rare", 1);
            fill(&mut shard, busy, 0..before, 700);
            let (_, position) = send_one(&mut shard, rare);
            fill(&mut shard, busy, before..before + after, 700);
            shard.files.write(position, &[0xff; 16]);
            let mut indexes = shard.files.1.borrow_mut();
            indexes.range_mut(..=position).next_back().unwrap().1[4096..].fill(0);
            drop(indexes);
            for _ in 0..3 {
                // Both a read and a restart trigger an index rebuild.
                for _ in 0..3 * u32::from(is_read) {
                    shard.fetch(&[fetch_from(rare, 0, 0)], 0);
                    shard.advance(100);
                }
                if stops {
                    shard.handle(Input::Stop);
                }
                shard = shard.reopen();
            }
            let (offset, _) = send_one(&mut shard, rare);
            assert!(offset > 0, "{before} before, {after} after, {is_read}, {stops}");
        }
    }
}
