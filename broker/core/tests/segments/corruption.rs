//! Which messages are lost when a log is truncated or corrupt.

use super::{QUEUES, config, copy_files, fill, fill_batched, read_all};
use crate::harness::{TestShard, build_batch};

/// promise: prefix. Wherever the log ends, it holds exactly the first part of what was written.
#[test]
fn a_log_truncated_anywhere_is_a_prefix() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..600, 700);
    let files = shard.files;
    let bases: Vec<u64> = files.0.borrow().keys().copied().collect();
    let end = shard.core.metrics().flushed;
    let from = bases[bases.len() - 4];
    let mut counts = Vec::new();
    for cut in (from..end + 512).step_by(512) {
        let files = copy_files(&files);
        // The file system lost everything from here on.
        for (base, file) in files.0.borrow_mut().iter_mut() {
            let keep = cut.saturating_sub(*base).min(file.len() as u64) as usize;
            file[keep..].fill(0);
        }
        files.1.borrow_mut().retain(|base, _| *base + (128 << 10) <= cut);
        let mut shard = TestShard::open(config(), files);
        let (seen, lost) = read_all(&mut shard, topic, 0);
        assert!(lost.is_empty(), "cut at {cut}: {lost:?}");
        for ((queue, offset), number) in &seen {
            assert_eq!(*number, offset * 3 + u64::from(*queue), "cut at {cut}");
        }
        // There is no gap between queues either, because they were written round-robin.
        assert_eq!(seen.values().max().map_or(0, |max| max + 1), seen.len() as u64, "cut at {cut}");
        counts.push(seen.len());
    }
    assert!(counts.is_sorted() && counts.last() == Some(&600), "{counts:?}");
}

/// promise: no-trust. A flipped bit loses at most the messages stored there. It never changes a
/// message, and no offset is used twice.
#[test]
fn a_flipped_bit_loses_at_most_the_messages_stored_there() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill(&mut shard, topic, 0..600, 700);
    shard.advance(1000);
    let files = shard.files;
    let end = shard.core.metrics().flushed;
    let bases: Vec<u64> = files.0.borrow().keys().copied().collect();
    let mut lossy_cases = 0;
    // Flip bits in the first segment, which has the topic's record, the last two sealed segments,
    // and all that follows.
    let last = bases[bases.len() - 4];
    let positions = (0..bases[1]).chain(last..end).step_by(1024);
    for (n, at) in positions.enumerate() {
        for with_indexes in [true, false] {
            let files = copy_files(&files);
            let base = *bases.iter().rev().find(|base| **base <= at).unwrap();
            let bit = (at - base) as usize * 8 + (n * 2731) % (1024 * 8);
            files.0.borrow_mut().get_mut(&base).unwrap()[bit / 8] ^= 1 << (bit % 8);
            if !with_indexes {
                files.1.borrow_mut().clear();
            }
            let context = format!("bit {bit} of segment {base}, indexes: {with_indexes}");
            let mut shard = TestShard::open(config(), files);
            if shard.create_topic("orders", QUEUES) != topic {
                // The record of the topic itself is lost, and all of its messages with it.
                assert!(at < 8192, "{context}");
                continue;
            }
            let (seen, lost) = read_all(&mut shard, topic, 0);
            for ((queue, offset), number) in &seen {
                assert_eq!(*number, offset * 3 + u64::from(*queue), "{context}");
            }
            lossy_cases += usize::from(!lost.is_empty());
            let missing = 600 - seen.len();
            assert!(missing <= 3 * 5, "{missing} messages: {context}");
            assert!(missing == 0 || !lost.is_empty() || at + 8192 > end, "{context}: {lost:?}");
            // New messages get offsets that were never used.
            let next = [0, 1, 2].map(|queue| {
                let response =
                    shard.try_store(topic, queue, &build_batch(topic, queue, 9999, 1, 8), 1);
                let table = response.read::<ringmq_schema::produce::ProduceAnswer>();
                table.base_offset()
            });
            assert!(next.iter().all(|next| *next >= 200), "{context}: {next:?}");
        }
    }
    assert!(lossy_cases > 100, "{lossy_cases}");
}

/// One response reports the whole corrupt range, instead of one response per message.
#[test]
fn a_corrupt_range_is_reported_in_one_response() {
    let (mut shard, topic) = TestShard::with_topic(config(), "orders", QUEUES);
    fill_batched(&mut shard, topic, 0..3000, 500, 30);
    let base = *shard.files.0.borrow().keys().nth(4).unwrap();
    shard.files.0.borrow_mut().get_mut(&base).unwrap()[20_000..80_000].fill(0);
    let (seen, lost) = read_all(&mut shard, topic, 0);
    let ranges: Vec<(u64, u64)> = lost.into_values().flatten().collect();
    let missing: u64 = ranges.iter().map(|(from, to)| to - from).sum();
    assert_eq!(seen.len() as u64 + missing, 3000);
    assert!(missing > 60, "{missing}");
    // One range per queue, plus the two messages in which the corruption begins and ends.
    assert!(ranges.len() <= QUEUES as usize + 2, "{ranges:?}");
    assert!(shard.core.metrics().corrupt_reads + 2 >= missing);
}
