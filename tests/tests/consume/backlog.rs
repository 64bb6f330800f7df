//! promise: live, at-least-once, fifo. Groups far behind the end of a topic get all messages that
//! match their filters.
//!
//! Messages of 1 KiB go through one topic. Four groups begin at random moments, one of them when
//! all is sent, one with a tag filter and one with an SQL filter. The broker restarts twice, so
//! that most of the backlog is on the disk only. Each group must get each message that matches its
//! filter, and each queue in order.
//!
//! The default run has 60 000 messages, small segments and small caches. A scaled run has segments
//! of 16 MiB and of 256 MiB, and needs about 1.2 KiB in `TMPDIR` for each message.

use super::support::CLOSE_TIMEOUT;
use ringmq::{Client, ConsumeFrom, Filter, Message, Producer, PullConsumer, SendReceipt};
use ringmq_test_kit::messages::{read_topic, wait_for_topic};
use ringmq_test_kit::wait::WaitDeadline;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually};
use ringmq_test_support::extent::{is_long_run, scaled};
use std::collections::VecDeque;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const QUEUES: usize = 4;
const BODY_BYTES: usize = 1024;

/// A consumer group, its filter, and the message numbers that the filter must match.
#[derive(Debug, Clone, Copy)]
struct FilteredGroup {
    name: &'static str,
    filter: fn() -> Filter,
    matches: fn(u64) -> bool,
}

const GROUPS: [FilteredGroup; 4] = [
    FilteredGroup { name: "all", filter: Filter::all, matches: |_| true },
    FilteredGroup {
        name: "by-tag",
        filter: || Filter::tags("rare"),
        matches: |n| n.is_multiple_of(7),
    },
    FilteredGroup { name: "by-sql", filter: || Filter::sql("n < 3"), matches: |n| n % 10 < 3 },
    FilteredGroup { name: "late", filter: Filter::all, matches: |_| true },
];

fn body(n: u64) -> Vec<u8> {
    let mut body = n.to_le_bytes().to_vec();
    body.resize(BODY_BYTES, n as u8);
    body
}

fn message(n: u64) -> Message {
    let tag = if n.is_multiple_of(7) { "rare" } else { "common" };
    Message::new("orders", body(n)).tag(tag).property("n", (n % 10).to_string())
}

/// The number of the message at each offset of each queue.
type NumbersByOffset = [Vec<u64>; QUEUES];

fn record_receipt(by_offset: &mut NumbersByOffset, n: u64, receipt: &SendReceipt) {
    let queue = &mut by_offset[receipt.queue.id as usize];
    let at = receipt.offset as usize;
    queue.resize(queue.len().max(at + 1), u64::MAX);
    queue[at] = n;
}

async fn send(
    producer: &Producer,
    numbers: std::ops::Range<u64>,
    by_offset: &mut NumbersByOffset,
    sent: &watch::Sender<u64>,
) {
    let mut in_flight = VecDeque::new();
    for n in numbers {
        in_flight.push_back((n, producer.enqueue(message(n)).await.unwrap()));
        if in_flight.len() >= 4096 {
            let (n, delivery) = in_flight.pop_front().unwrap();
            record_receipt(by_offset, n, &delivery.await.unwrap());
            sent.send_replace(n);
        }
    }
    for (n, delivery) in in_flight {
        record_receipt(by_offset, n, &delivery.await.unwrap());
        sent.send_replace(n + 1);
    }
}

/// Joins the group, and retries while the broker restarts.
async fn join(client: &Client, group: FilteredGroup) -> PullConsumer {
    let builder = client.pull_consumer(group.name).from(ConsumeFrom::First);
    let builder = builder.auto_commit(Duration::from_secs(1));
    let builder = builder.subscribe("orders", (group.filter)());
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, group.name);
    loop {
        match builder.clone().build().await {
            Ok(consumer) => return consumer,
            Err(error) => deadline.back_off(&error).await,
        }
    }
}

/// Consumes from the first message on until all expected messages are received. Returns their
/// offsets by queue, without redeliveries after a restart.
async fn consume(
    client: Client,
    group: FilteredGroup,
    start_after: u64,
    mut sent: watch::Receiver<u64>,
    mut total: watch::Receiver<Option<[u64; GROUPS.len()]>>,
) -> [Vec<u32>; QUEUES] {
    sent.wait_for(|sent| *sent >= start_after).await.unwrap();
    let mut consumer = join(&client, group).await;
    let mut seen = <[Vec<u32>; QUEUES]>::default();
    let at = GROUPS.iter().position(|other| other.name == group.name).unwrap();
    let mut count = 0;
    let mut progress_at = Instant::now();
    while total.borrow_and_update().is_none_or(|total| count < total[at]) {
        for record in consumer.poll(Duration::from_millis(100)).await.unwrap() {
            let n = u64::from_le_bytes(*record.body().first_chunk().unwrap());
            assert!((group.matches)(n), "{}: {n} is not wanted", group.name);
            let queue = &mut seen[record.queue().id as usize];
            let offset = record.offset() as u32;
            if queue.last().is_none_or(|last| *last < offset) {
                queue.push(offset);
                (count, progress_at) = (count + 1, Instant::now());
            }
        }
        if total.borrow().is_none() {
            // While messages are still being sent, the group may have nothing to consume.
            progress_at = Instant::now();
        }
        let stall_report =
            || format!("{} stands still after {count}: {:?}", group.name, consumer.positions());
        assert!(progress_at.elapsed() < WAIT_TIMEOUT, "{}", stall_report());
    }
    consumer.close(CLOSE_TIMEOUT).await.unwrap();
    seen
}

fn run_backlog_test(messages: u64, flags: &[&str]) {
    let builder = Cluster::builder().broker("backlog").broker_flags(flags);
    let cluster = builder.topic("orders", QUEUES as u32).start();
    let client = cluster.client();
    let (sent, sent_so_far) = watch::channel(0);
    let (total, total_known) = watch::channel(None);
    // After how many sent messages each group starts. The last starts when all are sent.
    let begins = [0, 1, 2].map(|n| RandomState::new().hash_one(n) % messages);
    let begins = [begins[0], begins[1], begins[2], messages];
    ringmq_tests::print_uncaptured(format!(
        "{messages} messages, {flags:?}; the groups begin at {begins:?}"
    ));
    let readers = GROUPS.into_iter().zip(begins).map(|(group, begin)| {
        let sent = sent_so_far.clone();
        let total = total_known.clone();
        cluster.runtime().spawn(consume(client.clone(), group, begin, sent, total))
    });
    let readers: Vec<_> = readers.collect();
    let mut by_offset = NumbersByOffset::default();
    let parts = [0, messages / 3, messages / 3 * 2, messages];
    for part in parts.windows(2) {
        cluster.block_on(async {
            wait_for_topic(client, "orders").await;
            let producer = client.producer("backlog").timeout(WAIT_TIMEOUT).build().await.unwrap();
            send(&producer, part[0]..part[1], &mut by_offset, &sent).await;
            producer.close(CLOSE_TIMEOUT).await.unwrap();
        });
        if part[1] < messages {
            cluster.first_broker().stop_and_restart();
        }
    }
    let matching =
        |group: FilteredGroup| by_offset.iter().flatten().filter(|n| (group.matches)(**n)).count();
    total.send_replace(Some(GROUPS.map(|group| matching(group) as u64)));
    for (group, reader) in GROUPS.into_iter().zip(readers) {
        let seen = cluster.block_on(reader).unwrap();
        for (queue, (seen, by_offset)) in seen.iter().zip(&by_offset).enumerate() {
            let matching = by_offset.iter().enumerate().filter(|(_, n)| (group.matches)(**n));
            let matching = matching.map(|(offset, _)| offset as u32);
            assert!(matching.eq(seen.iter().copied()), "{}: queue {queue}", group.name);
        }
    }
    let stalled = cluster.first_broker().metric("ringmq_stalled_fetches_total");
    assert!(stalled == 0.0, "a fetch was not woken");
    cluster.block_on(client.shutdown(CLOSE_TIMEOUT)).unwrap();
    cluster.shut_down();
}

#[test]
fn groups_far_behind_get_everything_in_order() {
    let messages = scaled(60_000);
    if is_long_run() {
        for segment in ["--segment-bytes=16 MiB", "--segment-bytes=256 MiB"] {
            run_backlog_test(messages, &[segment]);
        }
    } else {
        let segment = ["--segment-bytes=2 MiB", "--unit-bytes=256 KiB"];
        let caches = ["--tail-cache-bytes=3 MiB", "--read-cache-bytes=1 MiB"];
        run_backlog_test(messages, &[segment, caches].concat());
    }
}

#[test]
fn a_backlog_that_is_read_ahead_arrives_unchanged() {
    const MESSAGES: u64 = 20_000;
    // Short runs follow each other quickly enough even in a debug build.
    let flags = ["--segment-bytes=8 MiB", "--fetch-bytes=128 KiB", "--direct-read-step-bytes=1"];
    let cluster =
        Cluster::builder().broker("backlog").broker_flags(&flags).topic("orders", 1).start();
    cluster.run(async |client| {
        let producer = client.producer("backlog").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let sent = watch::channel(0).0;
        send(&producer, 0..MESSAGES, &mut NumbersByOffset::default(), &sent).await;
    });
    cluster.first_broker().stop_and_restart();
    eventually("records were read ahead", || {
        let records = cluster.run(async |client| {
            wait_for_topic(&client, "orders").await;
            read_topic(&client, "orders").await.remove(&0).unwrap()
        });
        assert_eq!(records.len() as u64, MESSAGES);
        assert!((0..).zip(records).all(|(n, record)| record.body()[..] == body(n)));
        cluster.first_broker().metric("ringmq_read_ahead_records_bytes_total") > 0.0
    });
    cluster.shut_down();
}
