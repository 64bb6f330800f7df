//! Messages that are ready are delivered (promise: live): no fetch waits for a read that nobody
//! begins, or for a wake-up that never comes. After each step the desk asks the shard whether
//! anything does ([`ringmq_core::Shard::stalled`]).
#![allow(clippy::unwrap_used)]

use crate::desk::{Answer, Desk, Files, numbers, run};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;

const BATCH: u64 = 100;

/// The cache of the newest bytes begins inside a sealed segment, wherever the log ends.
fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 2 << 20,
        unit_bytes: 64 << 10,
        tail_cache_bytes: 3 << 20,
        read_cache_bytes: 0,
        transfer_bytes_min: 8 << 10,
        fetch_bytes: 128 << 10,
        ..ShardConfig::new(0, 1, 77)
    }
}

fn produce(
    desk: &mut Desk,
    (topic, queue): (u32, u32),
    messages: std::ops::Range<u64>,
    bytes: usize,
) {
    for first in messages.step_by(BATCH as usize) {
        let records = run(topic, queue, first, BATCH, bytes);
        let sent = desk.produce(topic, queue, &records, BATCH as u32, Flush::Sync);
        desk.handle(Input::TurnEnd);
        assert_eq!(desk.take(sent).expect("answered").status, Status::Ok);
    }
}

/// Fetches one queue, and waits if there are no messages.
fn fetch(desk: &mut Desk, (topic, queue): (u32, u32), offset: u64) -> Answer {
    let sent = desk.fetch(&[FetchQueue::new(topic, queue, offset, 0, 0, 0)], 10_000);
    desk.take(sent).unwrap_or_else(|| panic!("no answer at {offset}, and a message is ready"))
}

fn read_all(desk: &mut Desk, queue: (u32, u32), end: u64) {
    let mut next = 0;
    while next < end {
        for number in numbers(&fetch(desk, queue, next).run) {
            assert_eq!(number, next);
            next += 1;
        }
    }
}

#[test]
fn a_consumer_moves_from_file_to_memory_inside_a_sealed_segment() {
    for transfer_bytes_min in [8 << 10, 0] {
        let config = ShardConfig { transfer_bytes_min, ..config() };
        let mut desk = Desk::open(config, Files::default());
        let topic = desk.create_topic("orders", 1);
        produce(&mut desk, (topic, 0), 0..20_000, 300);
        read_all(&mut desk, (topic, 0), 20_000);
        assert_eq!(desk.transfers > 0, transfer_bytes_min > 0);
    }
}

/// Two consumers read at the same place. When the second one comes, the position of the record is
/// still known, but the page of the index with that position is no longer in memory.
#[test]
fn a_record_in_memory_is_sent_even_if_its_index_page_is_not_in_memory() {
    for transfer_bytes_min in [8 << 10, 0] {
        let config = ShardConfig { transfer_bytes_min, index_cache_bytes: 512 << 10, ..config() };
        let mut desk = Desk::open(config, Files::default());
        let [orders, other] = ["orders", "other"].map(|name| desk.create_topic(name, 1));
        produce(&mut desk, (other, 0), 0..40_000, 8);
        produce(&mut desk, (orders, 0), 0..10_000, 300);
        // This offset is in the sealed segment in which the cache of the newest bytes begins.
        let offset = 5_000;
        assert_eq!(numbers(&fetch(&mut desk, (orders, 0), offset).run)[0], offset);
        read_all(&mut desk, (other, 0), 40_000);
        assert_eq!(numbers(&fetch(&mut desk, (orders, 0), offset).run)[0], offset);
    }
}

/// A fetch that waits for many bytes waits for new messages, not for messages on the disk.
#[test]
fn a_fetch_does_not_wait_for_bytes_that_are_on_the_disk() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 2);
    produce(&mut desk, (topic, 0), 0..20_000, 300);
    produce(&mut desk, (topic, 1), 0..100, 8);
    for _ in 0..8 {
        let sent = desk.send(Opcode::Fetch, &[], |fbb| {
            let queues = [0, 1].map(|queue| FetchQueue::new(topic, queue, 0, 0, 0, 0));
            let queues = Some(fbb.create_vector(&queues));
            let args =
                FetchArgs { wait_ms: 10_000, min_bytes: 100 << 10, queues, ..FetchArgs::default() };
            Fetch::create(fbb, &args)
        });
        assert!(!desk.take(sent).expect("answered at once").run.is_empty());
    }
}

#[test]
fn a_fetch_that_waits_for_a_deleted_topic_is_answered_at_once() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let sent = desk.fetch(&[FetchQueue::new(topic, 0, 0, 0, 0, 0)], 10_000);
    assert!(desk.take(sent).is_none());
    desk.delete_topic("orders");
    assert!(desk.take(sent).is_some());
}

#[test]
fn a_fetch_whose_wake_up_was_lost_is_found_and_counted() {
    let mut desk = Desk::open(crate::desk::config(), Files::default());
    let topic = desk.create_topic("orders", 1);
    let fetch = desk.fetch(&[FetchQueue::new(topic, 0, 0, 0, 0, 0)], 10_000);
    desk.advance(1);
    desk.is_live = false;
    desk.shard.lose_wake_ups(topic, 0);
    desk.produce(topic, 0, &run(topic, 0, 0, 1, 8), 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    assert!(desk.take(fetch).is_none());
    assert_eq!(desk.shard.stalled().len(), 1);
    desk.advance(1000);
    assert_eq!(desk.take(fetch).unwrap().run.len(), run(topic, 0, 0, 1, 8).len());
    assert_eq!((desk.shard.stalled().len(), desk.shard.figures().stalled_fetches), (0, 1));
}
