//! A log of many segments: everything stored can be read again, however the shard stopped, with and
//! without the files that are derived from the log.

mod corruption;
mod holes;
mod retention;
mod sealing;
mod stale_indexes;

use crate::harness::{MemoryFiles, TestShard, fetch_from, small_segments};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use std::collections::BTreeMap;

const QUEUES: u32 = 3;

fn config() -> ShardConfig {
    ShardConfig {
        units_in_flight: 2,
        tail_cache_bytes: 64 << 10,
        snapshot_bytes: 300 << 10,
        snapshot_interval_ms: 0,
        transfer_bytes_min: 8 << 10,
        ..small_segments()
    }
}

/// Produces the messages `numbers`. Message `n` goes to queue `n % QUEUES`.
fn fill(shard: &mut TestShard, topic: u32, numbers: std::ops::Range<u64>, bytes: usize) {
    fill_batched(shard, topic, numbers, bytes, 1);
}

/// Like `fill`, with `per_unit` messages in each write unit.
fn fill_batched(
    shard: &mut TestShard,
    topic: u32,
    numbers: std::ops::Range<u64>,
    bytes: usize,
    per_unit: u64,
) {
    let all: Vec<u64> = numbers.collect();
    for batch in all.chunks(per_unit as usize) {
        let mut sent = Vec::new();
        for n in batch {
            let queue = (n % u64::from(QUEUES)) as u32;
            sent.push(shard.produce_numbered(topic, queue, *n, 1, bytes, Flush::Sync));
        }
        shard.handle(Input::TurnEnd);
        for sent in sent {
            assert_eq!(shard.take_response(sent).expect("answered").status, Status::Ok);
        }
        if batch[0] % 30 == 0 {
            shard.advance(10);
        }
    }
}

/// Result of reading all queues: message numbers by queue and offset, and each queue's corrupt
/// offset ranges.
type MessagesAndCorruptRanges = (BTreeMap<(u32, u64), u64>, BTreeMap<u32, Vec<(u64, u64)>>);

fn read_all(shard: &mut TestShard, topic: u32, from: u64) -> MessagesAndCorruptRanges {
    let mut seen = BTreeMap::new();
    let mut lost = BTreeMap::<u32, Vec<(u64, u64)>>::new();
    let mut next = [from; QUEUES as usize];
    let mut checked = false;
    let mut read_failures = 0;
    for _ in 0..100_000 {
        let queues: Vec<FetchQueue> =
            (0..QUEUES).map(|q| fetch_from(topic, q, next[q as usize])).collect();
        let sent = shard.fetch_with(&queues, 0, checked);
        let response = shard.take_response(sent).expect("answered at once");
        assert_eq!(response.status, Status::Ok);
        // Bytes sent directly from the file may be corrupt. Then the fetch is repeated, and the
        // shard checks them.
        let is_intact = ringmq_schema::record::records(&response.records)
            .all(|record| record.is_ok_and(|record| record.check_header().is_ok()));
        assert!(is_intact || !checked);
        checked = !is_intact;
        if checked {
            continue;
        }
        let table = response.read::<FetchAnswer>();
        let mut offsets = next;
        for record in ringmq_schema::record::records(&response.records) {
            let record = record.unwrap();
            record.check_header().unwrap();
            let queue = record.header.queue.get();
            let offset = record.header.offset.get();
            assert_eq!(record.header.topic.get(), topic);
            assert_eq!(offset, offsets[queue as usize], "queue {queue} has no gap");
            offsets[queue as usize] += 1;
            if record.check_payload().is_ok() {
                let body = record.message().unwrap().body().unwrap().bytes().to_vec();
                let number = u64::from_le_bytes(body[..8].try_into().unwrap());
                assert_eq!(seen.insert((queue, offset), number), None);
            } else {
                lost.entry(queue).or_default().push((offset, offset + 1));
            }
        }
        let mut progressed = false;
        for found in table.queues().into_iter().flatten() {
            let queue = found.queue() as usize;
            let before = next[queue];
            match Status::from_code(found.status()) {
                Status::Ok => {
                    assert_eq!(found.next_offset(), offsets[queue]);
                    assert_eq!(u64::from(found.records()), offsets[queue] - before);
                    next[queue] = found.next_offset();
                }
                Status::Corrupt => {
                    assert!(found.next_offset() > before && found.records() == 0);
                    lost.entry(found.queue()).or_default().push((before, found.next_offset()));
                    next[queue] = found.next_offset();
                }
                Status::OffsetOutOfRange if before < found.min_offset() => {
                    next[queue] = found.min_offset();
                }
                // An index is being rebuilt.
                Status::ReadFailed if read_failures < 100 => {
                    read_failures += 1;
                    shard.advance(1);
                    progressed = true;
                }
                other => panic!("queue {queue} at {before}: {other:?}"),
            }
            progressed |= next[queue] != before;
        }
        if !progressed {
            return (seen, lost);
        }
    }
    panic!("a consumer never reaches the end");
}

fn assert_all_readable(shard: &mut TestShard, topic: u32, count: u64) {
    let (seen, lost) = read_all(shard, topic, 0);
    assert!(lost.is_empty(), "{lost:?}");
    assert_eq!(seen.len() as u64, count);
    for ((queue, offset), number) in seen {
        assert_eq!(number, offset * u64::from(QUEUES) + u64::from(queue));
    }
}

fn copy_files(files: &MemoryFiles) -> MemoryFiles {
    let copy = MemoryFiles::default();
    copy.0.replace(files.0.borrow().clone());
    copy.1.replace(files.1.borrow().clone());
    copy
}

/// Opens the same log twice, the second time without its indexes. Asserts that neither has
/// corruption.
fn reopen_with_and_without_indexes(shard: &TestShard, config: &ShardConfig) -> [TestShard; 2] {
    [false, true].map(|without_indexes| {
        let files = copy_files(&shard.files);
        if without_indexes {
            files.1.borrow_mut().clear();
        }
        let shard = TestShard::open(config.clone(), files);
        assert_eq!(shard.core.corrupt_ranges(), []);
        shard
    })
}

fn stop_cleanly(shard: &mut TestShard) {
    shard.handle(Input::Stop);
    assert!(shard.stopped, "a shard with a fast disk stops at once");
}
