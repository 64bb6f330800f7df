//! A log of many segments: everything stored can be read again, however the shard stopped, with and
//! without the files that are derived from the log.
#![allow(clippy::unwrap_used)]

mod corruption;
mod holes;
mod retention;
mod sealing;
mod stale_indexes;

use crate::desk::{Desk, Files, run};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::produce::Flush;
use std::collections::BTreeMap;

const QUEUES: u32 = 3;

fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 128 << 10,
        unit_bytes: 32 << 10,
        small_unit_bytes: 16 << 10,
        units_in_flight: 2,
        tail_cache_bytes: 64 << 10,
        snapshot_bytes: 300 << 10,
        snapshot_pause_ms: 0,
        transfer_bytes_min: 8 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

/// Queue `n % QUEUES` gets message `n`.
fn fill(desk: &mut Desk, topic: u32, numbers: std::ops::Range<u64>, bytes: usize) {
    fill_together(desk, topic, numbers, bytes, 1);
}

/// The same, with `together` messages in each write unit.
fn fill_together(
    desk: &mut Desk,
    topic: u32,
    numbers: std::ops::Range<u64>,
    bytes: usize,
    together: u64,
) {
    let all: Vec<u64> = numbers.collect();
    for turn in all.chunks(together as usize) {
        let mut sent = Vec::new();
        for n in turn {
            let queue = (n % u64::from(QUEUES)) as u32;
            let body = run(topic, queue, *n, 1, bytes);
            sent.push(desk.produce(topic, queue, &body, 1, Flush::Sync));
        }
        desk.handle(Input::TurnEnd);
        for sent in sent {
            assert_eq!(desk.take(sent).expect("answered").status, Status::Ok);
        }
        if turn[0] % 30 == 0 {
            desk.advance(10);
        }
    }
}

/// What consumers of all queues get from `from` on: messages by queue and offset, and the offsets
/// that are `Corrupt`.
type Seen = (BTreeMap<(u32, u64), u64>, BTreeMap<u32, Vec<(u64, u64)>>);

fn read_all(desk: &mut Desk, topic: u32, from: u64) -> Seen {
    let (mut seen, mut lost) = (BTreeMap::new(), BTreeMap::<u32, Vec<(u64, u64)>>::new());
    let mut next = [from; QUEUES as usize];
    let (mut checked, mut mending) = (false, 0);
    for _ in 0..100_000 {
        let wanted: Vec<FetchQueue> =
            (0..QUEUES).map(|q| FetchQueue::new(topic, q, next[q as usize], 0, 0, 0)).collect();
        let sent = desk.fetch_with(&wanted, 0, checked);
        let answer = desk.take(sent).expect("answered at once");
        assert_eq!(answer.status, Status::Ok);
        // Bytes sent directly from the file may be damaged. Then the fetch is repeated, and the
        // shard checks them.
        let is_sound = ringmq_schema::record::records(&answer.run)
            .all(|record| record.is_ok_and(|record| record.check_header().is_ok()));
        assert!(is_sound || !checked);
        checked = !is_sound;
        if checked {
            continue;
        }
        let table = read_table::<FetchAnswer<'_>>(&answer.table).unwrap();
        let mut offsets = next;
        for record in ringmq_schema::record::records(&answer.run) {
            let record = record.unwrap();
            record.check_header().unwrap();
            let (queue, offset) = (record.header.queue.get(), record.header.offset.get());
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
        let mut moved = false;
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
                Status::ReadFailed if mending < 100 => {
                    mending += 1;
                    desk.advance(1);
                    moved = true;
                }
                other => panic!("queue {queue} at {before}: {other:?}"),
            }
            moved |= next[queue] != before;
        }
        if !moved {
            return (seen, lost);
        }
    }
    panic!("a consumer never reaches the end");
}

fn expect_all(desk: &mut Desk, topic: u32, count: u64) {
    let (seen, lost) = read_all(desk, topic, 0);
    assert!(lost.is_empty(), "{lost:?}");
    assert_eq!(seen.len() as u64, count);
    for ((queue, offset), number) in seen {
        assert_eq!(number, offset * u64::from(QUEUES) + u64::from(queue));
    }
}

fn copy(files: &Files) -> Files {
    let copy = Files::default();
    copy.0.replace(files.0.borrow().clone());
    copy.1.replace(files.1.borrow().clone());
    copy
}

/// Opens the same log twice, the second time without its indexes. Neither log has damage.
fn opened_again(desk: &Desk, config: &ShardConfig) -> [Desk; 2] {
    [false, true].map(|without_indexes| {
        let files = copy(&desk.files);
        if without_indexes {
            files.1.borrow_mut().clear();
        }
        let desk = Desk::open(config.clone(), files);
        assert_eq!(desk.shard.damage(), []);
        desk
    })
}

fn stop(desk: &mut Desk) {
    desk.handle(Input::Stop);
    assert!(desk.stopped, "a shard with a fast disk stops at once");
}
