//! Segments grow, are sealed, and are read through their indexes, also after a restart.

use super::{QUEUES, config, copy, expect_all, fill, fill_together, stop};
use crate::desk::{Desk, Files, numbers, run};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::FetchQueue;
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;

#[test]
fn sealed_segments_are_read_through_their_indexes() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill_together(&mut desk, topic, 0..3000, 500, 30);
    let segments = desk.files.0.borrow().len();
    assert!(segments > 12, "{segments}");
    assert!(desk.files.1.borrow().len() >= segments - 2, "all but the active one and the next");
    expect_all(&mut desk, topic, 3000);
    assert!(desk.transfers > 10, "{}", desk.transfers);
    // A third of the messages of one queue lie together. They are read and gathered.
    let before = desk.reads;
    let sent = desk.fetch(&[FetchQueue::new(topic, 1, 10, 0, 0, 0)], 0);
    let found = numbers(&desk.take(sent).unwrap().run);
    assert!(found.len() > 40, "{}", found.len());
    assert!(found.iter().zip(10..).all(|(n, offset)| *n == offset * 3 + 1));
    assert_eq!(desk.reads, before + 1);
}

#[test]
fn one_damaged_payload_keeps_its_whole_batch_out() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    for number in 0..1200 {
        let mut batch = run(topic, 1, 1 << 40, 3, 500);
        let record = batch.len() / 3;
        batch[record * (number as usize % 3) + record / 2] ^= 1;
        let sent = desk.produce(topic, 1, &batch, 3, Flush::Sync);
        let answer = desk.take(sent).expect("refused at once");
        assert_eq!(answer.status, Status::BadChecksum);
        if number % 2 == 0 {
            desk.handle(Input::TurnEnd);
        }
        fill(&mut desk, topic, number..number + 1, 500);
    }
    assert!(desk.files.1.borrow().len() > 5, "it is in no index either");
    expect_all(&mut desk, topic, 1200);
    desk.files.1.borrow_mut().clear();
    expect_all(&mut Desk::open(config(), desk.files), topic, 1200);
}

#[test]
fn a_full_segment_of_plain_messages_is_made_durable_once_and_at_once() {
    let config = ShardConfig { snapshot_bytes: 1 << 40, ..config() };
    let mut desk = Desk::open(config.clone(), Files::default());
    let topic = desk.create_topic("plain", QUEUES);
    let before = desk.shard.figures();
    for number in 0..50 {
        // Each unit takes three blocks, and a segment is not a multiple of that.
        let body = run(topic, 0, number, 1, 9000);
        let sent = desk.produce(topic, 0, &body, 1, Flush::Async);
        desk.handle(Input::TurnEnd);
        assert_eq!(desk.take(sent).expect("answered").status, Status::Ok);
    }
    let after = desk.shard.figures();
    let full = after.written / config.segment_bytes;
    assert!(full >= 3);
    // No time has passed, so the full segments alone caused the syncs.
    assert_eq!(after.flushed / config.segment_bytes, full, "its index does not wait");
    assert_eq!(after.syncs - before.syncs, full);
}

#[test]
fn nothing_changes_when_indexes_are_lost_or_damaged() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..1500, 500);
    let files = desk.files;
    let bases: Vec<u64> = files.1.borrow().keys().copied().collect();
    let reopened = |files: Files| {
        let mut desk = Desk::open(config(), files);
        expect_all(&mut desk, topic, 1500);
        desk.files
    };
    reopened(copy(&files));
    let mut mended = 0;
    for base in &bases {
        let files = copy(&files);
        files.1.borrow_mut().remove(base);
        let files = reopened(files);
        assert!(files.1.borrow().contains_key(base), "the index is rebuilt");
        for length in [0, 100, 4096, 5000] {
            let files = copy(&files);
            files.1.borrow_mut().get_mut(base).unwrap().truncate(length);
            reopened(files);
        }
        for bit in [5, 8 * 30, 8 * 4096 + 77, 8 * 8192 + 5, 8 * 12388, 8 * 16484 + 3] {
            let files = copy(&files);
            files.1.borrow_mut().get_mut(base).unwrap()[bit / 8] ^= 1 << (bit % 8);
            let mut desk = Desk::open(config(), files);
            // Opening the shard does not read pages of entries. So the first fetch finds the damage
            // and fails, and then the index is rebuilt.
            expect_all(&mut desk, topic, 1500);
            let (bytes, count) =
                (desk.files.1.borrow()[base].clone(), desk.shard.figures().indexes_mended);
            assert!(count == 0 || ringmq_core::index::verify(&bytes).is_ok());
            mended += count;
        }
    }
    assert!(mended > 3, "{mended}");
    let all = copy(&files);
    all.1.borrow_mut().clear();
    reopened(all);
}

#[test]
fn a_shard_that_stopped_cleanly_continues_at_once() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", QUEUES);
    fill(&mut desk, topic, 0..1500, 500);
    let epoch = desk.shard.figures().epoch;
    stop(&mut desk);
    let indexes = desk.files.1.borrow().len();
    let mut desk = Desk::open(config(), desk.files);
    let figures = desk.shard.figures();
    assert!(figures.replayed < 20, "{} records", figures.replayed);
    assert!(figures.epoch > epoch && figures.torn_bytes == 0 && figures.fenced_bytes == 0);
    assert_eq!(desk.files.1.borrow().len(), indexes - 1, "the index of the clean stop is removed");
    expect_all(&mut desk, topic, 1500);
    // The log continues, also without another clean stop.
    fill(&mut desk, topic, 1500..2100, 500);
    let mut desk = Desk::open(config(), desk.files);
    expect_all(&mut desk, topic, 2100);
    // It also continues without the index of the clean stop.
    stop(&mut desk);
    let last = *desk.files.1.borrow().keys().next_back().unwrap();
    desk.files.1.borrow_mut().remove(&last);
    let mut desk = Desk::open(config(), desk.files);
    expect_all(&mut desk, topic, 2100);
    for _ in 0..5 {
        stop(&mut desk);
        desk = Desk::open(config(), desk.files);
    }
    expect_all(&mut desk, topic, 2100);
    assert_eq!(desk.create_topic("orders", QUEUES), topic, "the registry is in the snapshot");
}

#[test]
fn a_young_log_takes_little_of_the_disk_and_its_segments_grow() {
    let config = ShardConfig { segment_bytes: 4 << 20, first_segment_bytes: 256 << 10, ..config() };
    let mut desk = Desk::open(config.clone(), Files::default());
    let topic = desk.create_topic("t", QUEUES);
    // The first segment, and the next one, which is created ahead of need.
    assert_eq!(desk.used(), 3 * (256 << 10));
    fill_together(&mut desk, topic, 0..1_200, 8_000, 10);
    let lengths = |desk: &Desk| -> Vec<u64> {
        desk.files.0.borrow().values().map(|file| file.len() as u64 >> 10).collect()
    };
    assert_eq!(lengths(&desk), [256, 512, 1024, 2048, 4096, 4096, 4096]);
    let mut desk = desk.reopened();
    fill_together(&mut desk, topic, 1_200..1_800, 8_000, 10);
    assert!(lengths(&desk)[4..].iter().all(|length| *length == 4096));
}
