//! promise: isolation. A queue that cannot be served is reported, and the other queues of the fetch
//! get their messages, also from disk, whatever the consumer keeps requesting.

use crate::harness::{HeartbeatSpec, TestShard, fetch_from, small_segments};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::consume::{FetchAnswer, FetchQueue, GroupHeartbeatAnswer, MemberId};
use ringmq_schema::error::Status;
use ringmq_schema::record;
use std::collections::{BTreeMap, BTreeSet};

/// Records of each queue.
const RECORDS: u64 = 20;

fn config(transfer_bytes_min: usize) -> ShardConfig {
    ShardConfig {
        tail_cache_bytes: 16 << 10,
        read_cache_bytes: 0,
        transfer_bytes_min,
        ..small_segments()
    }
}

/// A shard with a topic of this many queues, and the id of the topic. None of its messages are in
/// memory.
fn with_backlog(transfer_bytes_min: usize, queues: u32) -> (TestShard, u32) {
    with_ordered_backlog(config(transfer_bytes_min), &(0..queues).collect::<Vec<_>>())
}

/// Like [`with_backlog`], with [`RECORDS`] messages sent to each of `queues`, in that order.
fn with_ordered_backlog(config: ShardConfig, queues: &[u32]) -> (TestShard, u32) {
    let (mut shard, topic) =
        TestShard::with_topic(config, "orders", queues.iter().max().unwrap() + 1);
    let other = shard.create_topic("other", 1);
    for queue in queues {
        shard.store_numbered(topic, *queue, 0, RECORDS, 1000);
    }
    (0..15).for_each(|n| shard.store_numbered(other, 0, n * RECORDS, RECORDS, 1000));
    (shard, topic)
}

/// The result of a fetch: errors by queue, and the offsets and positions of records.
#[derive(Debug, Default)]
struct FetchSummary {
    errors: BTreeMap<u32, Status>,
    records: BTreeMap<u32, Vec<(u64, u64)>>,
}

fn fetch(shard: &mut TestShard, topic: u32, entries: &[(u32, u64)]) -> FetchSummary {
    let entries: Vec<FetchQueue> =
        entries.iter().map(|(q, offset)| fetch_from(topic, *q, *offset)).collect();
    let sent = shard.fetch(&entries, 0);
    let response = shard.take_response(sent).expect("answered at once");
    assert_eq!(response.status, Status::Ok);
    let mut result = FetchSummary::default();
    for found in record::records(&response.records) {
        let header = found.unwrap().header;
        let place = (header.offset.get(), header.position.get());
        result.records.entry(header.queue.get()).or_default().push(place);
    }
    let table = response.read::<FetchAnswer>();
    for found in table.queues().into_iter().flatten().filter(|found| found.status() != 0) {
        result.errors.insert(found.queue(), Status::from_code(found.status()));
    }
    result
}

/// Fetches all of these queues repeatedly, whatever the response, and the `stuck` ones always at
/// the same offset. Returns how many fetches it takes to read the `good` queues to their ends.
fn fetch_until_drained(
    shard: &mut TestShard,
    topic: u32,
    good: &BTreeSet<u32>,
    stuck: &BTreeMap<u32, (u64, Status)>,
) -> usize {
    let mut next: BTreeMap<u32, u64> = good.iter().map(|queue| (*queue, 0)).collect();
    let mut reported = BTreeSet::new();
    for count in 1..1000 {
        let mut entries: Vec<(u32, u64)> = next.iter().map(|(q, offset)| (*q, *offset)).collect();
        entries.extend(stuck.iter().map(|(queue, (offset, _))| (*queue, *offset)));
        entries.sort_unstable();
        let result = fetch(shard, topic, &entries);
        for (queue, status) in result.errors {
            assert_eq!(Some(status), stuck.get(&queue).map(|(_, status)| *status), "queue {queue}");
            reported.insert(queue);
        }
        for (queue, records) in result.records {
            let next = next.get_mut(&queue).expect("the other queues return nothing");
            for (offset, _) in records {
                assert_eq!(offset, *next, "queue {queue}");
                *next += 1;
            }
        }
        if next.values().all(|next| *next == RECORDS) {
            assert_eq!(reported, stuck.keys().copied().collect(), "all stuck queues are reported");
            return count;
        }
    }
    panic!("the others starve: {next:?}");
}

/// Makes the first record of these queues unreadable.
fn make_unreadable(shard: &mut TestShard, topic: u32, queues: impl IntoIterator<Item = u32>) {
    for queue in queues {
        let (_, position) = fetch(shard, topic, &[(queue, 0)]).records[&queue][0];
        let block = position / 4096 * 4096;
        shard.unreadable.push(block..block + 4096);
    }
}

/// One connection fetches many queues from disk, each with its own request, and then another
/// connection fetches one. Returns how many reads complete before the second connection gets its
/// response.
fn reads_until_other_client_served(connection_reads: usize) -> usize {
    let config = ShardConfig { connection_reads, ..config(0) };
    let (mut shard, topic) = with_ordered_backlog(config, &(0..200).collect::<Vec<_>>());
    shard.hold_reads = true;
    let mut send_fetch = |connection, queue| {
        shard.connection = connection;
        shard.fetch(&[fetch_from(topic, queue, 0)], 0)
    };
    let noisy_fetches: Vec<u64> = (0..150).map(|queue| send_fetch(1, queue)).collect();
    let other_fetch = send_fetch(2, 199);
    let reads = shard.reads;
    while !shard.responses.iter().any(|response| response.correlation == other_fetch) {
        assert!(shard.finish_one_read(), "it waits for nothing");
    }
    let before = shard.reads - reads;
    while shard.finish_one_read() {}
    for fetch in noisy_fetches {
        assert!(!shard.take_response(fetch).expect("each has its turn").records.is_empty());
    }
    before
}

#[test]
fn many_fetches_of_one_connection_do_not_hold_up_the_one_of_another() {
    let limited = reads_until_other_client_served(2);
    let unlimited = reads_until_other_client_served(1_000);
    assert!(limited <= 12 && unlimited > 3 * limited, "{limited}, or {unlimited} reads before");
}

#[test]
fn a_queue_that_cannot_be_read_does_not_keep_cold_records_of_others_back() {
    let (mut shard, topic) = with_backlog(0, 6);
    // One unreadable queue is the first in the log, the other lies between good ones.
    make_unreadable(&mut shard, topic, [0, 3]);
    let stuck = [0, 3].map(|queue| (queue, (0, Status::ReadFailed))).into();
    let fetches = fetch_until_drained(&mut shard, topic, &[1, 2, 4, 5].into(), &stuck);
    assert!(fetches <= 40, "{fetches} fetches");
    shard.unreadable.clear();
    assert_eq!(fetch(&mut shard, topic, &[(0, 0)]).records[&0][0].0, 0, "the queues recover");
}

#[test]
fn a_transfer_that_begins_elsewhere_after_a_failed_read_skips_no_message() {
    let config = ShardConfig { segment_bytes: 256 << 10, ..config(4096) };
    let (mut shard, topic) = with_ordered_backlog(config, &[0, 3, 2, 1, 2]);
    // Queue 0 has too few records left for a file transfer, so the shard reads them. After that it
    // continues with queue 1, which lies after half of queue 2.
    let entries = [(0, RECORDS - 2), (1, 0), (2, 0)];
    let (_, position) = fetch(&mut shard, topic, &entries[..1]).records[&0][0];
    shard.unreadable.push(position / 4096 * 4096..position + 1);
    let before = shard.transfers;
    let result = fetch(&mut shard, topic, &entries);
    assert!(shard.transfers > before && result.records.contains_key(&1), "{result:?}");
    for (queue, records) in result.records {
        for (nth, (offset, _)) in records.into_iter().enumerate() {
            assert_eq!(offset, nth as u64, "queue {queue}");
        }
    }
}

#[test]
fn many_queues_that_cannot_be_read_do_not_starve_the_few_that_can() {
    let (mut shard, topic) = with_backlog(0, 30);
    let good = BTreeSet::from([11, 29]);
    let bad = || (0..30).filter(|queue| !good.contains(queue));
    make_unreadable(&mut shard, topic, bad());
    let stuck = bad().map(|queue| (queue, (0, Status::ReadFailed))).collect();
    let fetches = fetch_until_drained(&mut shard, topic, &good, &stuck);
    assert!(fetches <= 200, "{fetches} fetches");
    let reads = shard.reads;
    fetch(&mut shard, topic, &bad().map(|queue| (queue, 0)).collect::<Vec<_>>());
    assert!(shard.reads - reads <= 32, "a fetch must give up at some time");
}

#[test]
fn a_faulty_queue_is_reported_beside_cold_records_of_others() {
    for transfer_bytes_min in [0, 4096] {
        let (mut shard, topic) = with_backlog(transfer_bytes_min, 4);
        let stuck = [
            (1, (RECORDS + 1, Status::OffsetOutOfRange)),
            (3, (u64::MAX, Status::OffsetOutOfRange)),
            (9, (0, Status::UnknownQueue)),
        ];
        let fetches = fetch_until_drained(&mut shard, topic, &[0, 2].into(), &stuck.into());
        assert!(fetches <= 40, "{fetches} fetches");
        assert_eq!(shard.transfers > 0, transfer_bytes_min > 0, "{} transfers", shard.transfers);
    }
}

#[test]
fn the_core_falls_back_to_reads_while_transfers_are_unavailable() {
    let (mut shard, topic) = with_backlog(4096, 1);
    let everything = |shard: &mut TestShard| fetch(shard, topic, &[(0, 0)]).records[&0].len();
    assert!(everything(&mut shard) > 0 && shard.transfers > 0);
    let reads = shard.reads;
    let transfers = shard.transfers;
    shard.handle(Input::CanTransfer(false));
    assert!(everything(&mut shard) > 0 && shard.transfers == transfers && shard.reads > reads);
    shard.handle(Input::CanTransfer(true));
    assert!(everything(&mut shard) > 0 && shard.transfers > transfers);
}

/// Sends a member's heartbeat, which waits for changes.
fn heartbeat(shard: &mut TestShard, known_version: u64) -> u64 {
    let heartbeat = HeartbeatSpec::new("billing", MemberId::new(7, 7), &["orders"]);
    let sent = HeartbeatSpec { known_version, wait_ms: 3000, ..heartbeat }.send(shard);
    shard.handle(Input::TurnEnd);
    sent
}

#[test]
fn a_large_group_is_throttled_after_a_queue_scan_and_others_are_served() {
    let mut shard = TestShard::empty(crate::harness::config());
    shard.create_topic("orders", 1000);
    let other = shard.create_topic("other", 1);
    // The group is created when it is first used.
    let joined = heartbeat(&mut shard, 0);
    let response = shard.take_response(joined).expect("answered at once");
    let version = response.read::<GroupHeartbeatAnswer>().version();
    let waits = heartbeat(&mut shard, version);
    assert!(shard.take_response(waits).is_none(), "its queues were examined a moment ago");
    shard.store_numbered(other, 0, 0, 1, 100);
    let due_us = shard.core.next_wake().expect("the group continues by itself");
    assert!((1..=10_000).contains(&(due_us - shard.now.mono_us)));
    shard.advance(10);
    let response = shard.take_response(waits).expect("its pause is over");
    let table = response.read::<GroupHeartbeatAnswer>();
    assert_eq!(table.queues().unwrap().len(), 1000);
}
