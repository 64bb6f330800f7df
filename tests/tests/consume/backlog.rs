//! promise: live, at-least-once, fifo. Groups far behind the end of a topic get everything that they want.
//!
//! Messages of 1 KiB go through one topic. Four groups begin at random moments, one of them when all is sent, one with a
//! tag filter and one with an SQL filter. The broker restarts twice, so that most of the backlog is on the disk
//! only. Each group must get each message that it wants, and each queue in order.
//!
//! The usual form has 60 000 messages, small segments and small caches. The whole form has as many messages as the
//! environment says, and is run with segments of 16 MiB and of 256 MiB; it needs about 1.2 KiB of disk for each
//! message, in `TMPDIR`:
//!
//! ```text
//! RINGMQ_BACKLOG_MESSAGES=10000000 cargo test --release -p ringmq-tests --test live backlog::
//! ```
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, Filter, Message, Producer, PullConsumer, SendReceipt, TopicSpec,
};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, wait_for_topic};
use ringmq_tests::wait::Deadline;
use std::collections::VecDeque;
use std::collections::hash_map::RandomState;
use std::hash::BuildHasher;
use std::time::{Duration, Instant};
use tokio::sync::watch;

const QUEUES: usize = 4;
const BODY_BYTES: usize = 1024;
const CLOSE: Duration = Duration::from_secs(10);

/// Which messages a group wants, by number.
#[derive(Debug, Clone, Copy)]
struct Group {
    name: &'static str,
    filter: fn() -> Filter,
    wants: fn(u64) -> bool,
}

const GROUPS: [Group; 4] = [
    Group { name: "all", filter: Filter::all, wants: |_| true },
    Group { name: "by-tag", filter: || Filter::tags("rare"), wants: |n| n.is_multiple_of(7) },
    Group { name: "by-sql", filter: || Filter::sql("n < 3"), wants: |n| n % 10 < 3 },
    Group { name: "late", filter: Filter::all, wants: |_| true },
];

fn message(n: u64) -> Message {
    let mut body = n.to_le_bytes().to_vec();
    body.resize(BODY_BYTES, n as u8);
    let tag = if n.is_multiple_of(7) { "rare" } else { "common" };
    Message::new("orders", body).tag(tag).property("n", (n % 10).to_string())
}

/// The number of the message at each offset of each queue.
type Places = [Vec<u64>; QUEUES];

fn note(places: &mut Places, n: u64, receipt: &SendReceipt) {
    let queue = &mut places[receipt.queue.id as usize];
    let at = receipt.offset as usize;
    queue.resize(queue.len().max(at + 1), u64::MAX);
    queue[at] = n;
}

async fn send(
    producer: &Producer,
    numbers: std::ops::Range<u64>,
    places: &mut Places,
    sent: &watch::Sender<u64>,
) {
    let mut open = VecDeque::new();
    for n in numbers {
        open.push_back((n, producer.enqueue(message(n)).await.unwrap()));
        if open.len() >= 4096 {
            let (n, delivery) = open.pop_front().unwrap();
            note(places, n, &delivery.await.unwrap());
            sent.send_replace(n);
        }
    }
    for (n, delivery) in open {
        note(places, n, &delivery.await.unwrap());
        sent.send_replace(n + 1);
    }
}

/// A member joins; while the broker restarts nobody can.
async fn join(client: &Client, group: Group) -> PullConsumer {
    let builder = client.pull_consumer(group.name).from(ConsumeFrom::First);
    let builder = builder.auto_commit(Duration::from_secs(1));
    let builder = builder.subscribe("orders", (group.filter)());
    let deadline = Deadline::after(PATIENCE, group.name);
    loop {
        match builder.clone().build().await {
            Ok(consumer) => return consumer,
            Err(error) => deadline.pause(&error).await,
        }
    }
}

/// Reads from the first message on until it has as many as there are; returns the offsets that came, by queue. What came
/// again after a restart is left out.
async fn consume(
    client: Client,
    group: Group,
    begin: u64,
    mut sent: watch::Receiver<u64>,
    mut total: watch::Receiver<Option<[u64; GROUPS.len()]>>,
) -> [Vec<u32>; QUEUES] {
    sent.wait_for(|sent| *sent >= begin).await.unwrap();
    let mut consumer = join(&client, group).await;
    let mut seen = <[Vec<u32>; QUEUES]>::default();
    let at = GROUPS.iter().position(|other| other.name == group.name).unwrap();
    let (mut count, mut moved) = (0, Instant::now());
    while total.borrow_and_update().is_none_or(|total| count < total[at]) {
        for record in consumer.poll(Duration::from_millis(100)).await.unwrap() {
            let n = u64::from_le_bytes(*record.body().first_chunk().unwrap());
            assert!((group.wants)(n), "{}: {n} is not wanted", group.name);
            let (queue, offset) = (&mut seen[record.queue().id as usize], record.offset() as u32);
            if queue.last().is_none_or(|last| *last < offset) {
                queue.push(offset);
                (count, moved) = (count + 1, Instant::now());
            }
        }
        if total.borrow().is_none() {
            // There may be nothing for it yet.
            moved = Instant::now();
        }
        let stands =
            || format!("{} stands still after {count}: {:?}", group.name, consumer.positions());
        assert!(moved.elapsed() < PATIENCE, "{}", stands());
    }
    consumer.close(CLOSE).await.unwrap();
    seen
}

fn backlog(messages: u64, flags: &[&str]) {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::empty(folder.path(), &["backlog-names"]);
    let mut site = site.with_brokers(&["backlog"], flags).keeping_ports();
    let runtime = Runtime::new();
    let (sent, sent_so_far) = watch::channel(0);
    let (total, total_known) = watch::channel(None);
    let client = runtime.block_on(async {
        let client = site.client().await;
        client.admin().create_topic(TopicSpec::new("orders").queues(QUEUES as u32)).await.unwrap();
        client
    });
    // When each begins: the last when all is sent.
    let begins = [0, 1, 2].map(|n| RandomState::new().hash_one(n) % messages);
    let begins = [begins[0], begins[1], begins[2], messages];
    ringmq_tests::say(format!("{messages} messages, {flags:?}; the groups begin at {begins:?}"));
    let readers = GROUPS.into_iter().zip(begins).map(|(group, begin)| {
        let (sent, total) = (sent_so_far.clone(), total_known.clone());
        runtime.spawn(consume(client.clone(), group, begin, sent, total))
    });
    let readers: Vec<_> = readers.collect();
    let mut places = Places::default();
    let parts = [0, messages / 3, messages / 3 * 2, messages];
    for part in parts.windows(2) {
        runtime.block_on(async {
            wait_for_topic(&client, "orders").await;
            let timeout = Duration::from_secs(30);
            let producer = client.producer("backlog").timeout(timeout).build().await.unwrap();
            send(&producer, part[0]..part[1], &mut places, &sent).await;
            producer.close(CLOSE).await.unwrap();
        });
        if part[1] < messages {
            site = site.stop_and_restart();
        }
    }
    let wanted = |group: Group| places.iter().flatten().filter(|n| (group.wants)(**n)).count();
    total.send_replace(Some(GROUPS.map(|group| wanted(group) as u64)));
    for (group, reader) in GROUPS.into_iter().zip(readers) {
        let seen = runtime.block_on(reader).unwrap();
        for (queue, (seen, places)) in seen.iter().zip(&places).enumerate() {
            let wanted = places.iter().enumerate().filter(|(_, n)| (group.wants)(**n));
            let wanted = wanted.map(|(offset, _)| offset as u32);
            assert!(wanted.eq(seen.iter().copied()), "{}: queue {queue}", group.name);
        }
    }
    assert!(site.broker().metric("ringmq_stalled_fetches_total") == 0.0, "a fetch was not woken");
    runtime.block_on(client.shutdown(CLOSE)).unwrap();
    site.end();
}

#[test]
fn groups_far_behind_get_everything_in_order() {
    match std::env::var("RINGMQ_BACKLOG_MESSAGES") {
        Ok(messages) => {
            for segment in ["--segment-bytes=16 MiB", "--segment-bytes=256 MiB"] {
                backlog(messages.parse().expect("a number of messages"), &[segment]);
            }
        }
        Err(_) => {
            let segment = ["--segment-bytes=2 MiB", "--unit-bytes=256 KiB"];
            let caches = ["--tail-cache-bytes=3 MiB", "--read-cache-bytes=1 MiB"];
            backlog(60_000, &[segment, caches].concat());
        }
    }
}
