//! An index says what its segment has, also after the segment lost a part.

use super::{QUEUES, config, copy, fill, read_all};
use crate::desk::{Desk, Files, Limited, START, run};
use ringmq_core::index::{Coverage, read_rows};
use ringmq_core::{Input, Outbox, Shard};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::frame::read_table;
use ringmq_schema::produce::{Flush, ProduceAnswer};
use ringmq_sim::memory::SimMemory;

/// promise: prefix. The next segment is empty, so no later unit says that the lost part was durable.
#[test]
fn positions_that_an_index_names_are_never_written_again() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..100, 700);
    let files = desk.files;
    let last = *files.1.borrow().keys().next_back().unwrap();
    for (base, file) in files.0.borrow_mut().range_mut(last..) {
        let kept = if *base == last { file.len() / 2 } else { 0 };
        file[kept..].fill(0);
    }
    let mut desk = Desk::open(config(), files);
    assert_eq!(desk.shard.figures().torn_bytes, 0);
    assert!(desk.shard.figures().flushed > last + config().segment_bytes);
    // Each position gets a message of another queue than it had.
    fill(&mut desk, topic, 1001..1100, 700);
    let (seen, lost) = read_all(&mut desk, topic, 0);
    assert_eq!(seen.values().filter(|number| **number > 1000).count(), 99);
    assert!(seen.iter().all(|((queue, _), number)| number % 3 == u64::from(*queue)));
    assert_eq!(lost.len(), QUEUES as usize);
}

/// The start of a shard may read its log twice, or end at any point.
#[test]
fn a_segment_cut_after_a_clean_stop_is_corrupt_at_each_attempt_to_start() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..80, 700);
    desk.handle(Input::Stop);
    let end = desk.shard.figures().flushed;
    desk.files.write(end - 5 * 4096, &[0; 5 * 4096]);
    for calls in 0..2 {
        let files = copy(&desk.files);
        let limited = &mut Limited { files: files.clone(), calls };
        assert!(Shard::open(config(), SimMemory, limited, START, &mut Outbox::default()).is_err());
        let opened = Desk::open(config(), files);
        let ranges: Vec<_> = opened.shard.damage().iter().map(|r| (r.from, r.to)).collect();
        assert_eq!(ranges, [(end - 5 * 4096, end)], "after {calls} calls");
    }
}

#[test]
fn segments_around_a_gap_of_offsets_are_read_once() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..100, 700);
    desk.advance(1_000);
    // A start without the last message skips offsets. Then the message is restored.
    let (at, mut unit) = (desk.shard.figures().flushed - 2 * 4096, [0; 4096]);
    desk.files.read_at(at, &mut unit);
    desk.files.write(at, &[0; 4096]);
    let mut desk = desk.reopened();
    assert_eq!(desk.shard.damage().len(), 1);
    desk.files.write(at, &unit);
    fill(&mut desk, topic, 100..400, 700);
    desk.handle(Input::Stop);
    // An earlier version wrote the indexes.
    for index in desk.files.1.borrow_mut().values_mut() {
        let mut rows = read_rows(index).unwrap();
        rows.coverage = Coverage::Unknown;
        *index = rows.encode();
    }
    let mut replayed = Vec::new();
    for _ in 0..2 {
        desk = desk.reopened();
        replayed.push(desk.shard.figures().replayed);
        desk.handle(Input::Stop);
    }
    assert!(replayed[0] > 20 && replayed[1] < 10, "{replayed:?}");
}

/// Sends one message to the first queue. Returns its offset and its position.
fn send_one(desk: &mut Desk, topic: u32) -> (u64, u64) {
    let sent = desk.produce(topic, 0, &run(topic, 0, 0, 1, 700), 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    let answer = desk.take(sent).unwrap();
    let answer = read_table::<ProduceAnswer<'_>>(&answer.table).unwrap();
    (answer.base_offset(), answer.position())
}

/// promise: fifo. Snapshots come before the message, after it, or not at all.
#[test]
fn a_queue_whose_only_message_and_index_are_corrupt_does_not_begin_again() {
    let amounts = [0, 90].into_iter().flat_map(|before| [40, 70, 160].map(|after| (before, after)));
    for (before, after) in amounts {
        for (is_read, stops) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut desk = Desk::open(config(), Files::default());
            let (busy, rare) = (desk.create_topic("busy", QUEUES), desk.create_topic("rare", 1));
            fill(&mut desk, busy, 0..before, 700);
            let (_, position) = send_one(&mut desk, rare);
            fill(&mut desk, busy, before..before + after, 700);
            desk.files.write(position, &[0xff; 16]);
            let mut indexes = desk.files.1.borrow_mut();
            indexes.range_mut(..=position).next_back().unwrap().1[4096..].fill(0);
            drop(indexes);
            for _ in 0..3 {
                // A read has the index rebuilt, and so has a start.
                for _ in 0..3 * u32::from(is_read) {
                    desk.fetch(&[FetchQueue::new(rare, 0, 0, 0, 0, 0)], 0);
                    desk.advance(100);
                }
                if stops {
                    desk.handle(Input::Stop);
                }
                desk = desk.reopened();
            }
            let (offset, _) = send_one(&mut desk, rare);
            assert!(offset > 0, "{before} before, {after} after, {is_read}, {stops}");
        }
    }
}
