//! Consuming from servers in memory: assignment, commits, redelivery, fencing, filters, positions.

#![allow(clippy::unwrap_used, unused_must_use)]

use crate::fake::{self, FakeCluster, eventually};
use crate::support::{enqueue_all, start, wait_for_receipts};
use futures_util::future::BoxFuture;
use ringmq::{
    Client, ConsumeFrom, Filter, Message, Missed, MissedCause, PushConsumerBuilder, Queue, Record,
    SeekTo, Status,
};
use ringmq_test_kit::WAIT_TIMEOUT;
use std::collections::HashMap;
use std::future::{Ready, ready};
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::sync::{AcquireError, Semaphore};

/// The messages that a listener received: queue, offset and delivery attempt.
#[derive(Clone, Default)]
struct ListenerDeliveryLog(Arc<Mutex<Vec<(Queue, u64, u32)>>>);

impl ListenerDeliveryLog {
    fn add(&self, record: &Record) {
        let seen = (record.queue().clone(), record.offset(), record.delivery_attempt());
        self.0.lock().unwrap().push(seen);
    }

    /// A listener that logs each record, and succeeds.
    fn accepting(&self) -> impl Fn(Record) -> Ready<Result<(), String>> + use<> {
        let log = self.clone();
        move |record| {
            log.add(&record);
            ready(Ok(()))
        }
    }

    fn all(&self) -> Vec<(Queue, u64, u32)> {
        self.0.lock().unwrap().clone()
    }

    fn count(&self) -> usize {
        self.0.lock().unwrap().len()
    }
}

/// Listener calls that wait until the test lets them end.
struct CallGate {
    may_end: Semaphore,
    running: AtomicUsize,
    peak: AtomicUsize,
}

impl CallGate {
    fn closed() -> Arc<CallGate> {
        Arc::new(CallGate { may_end: Semaphore::new(0), running: 0.into(), peak: 0.into() })
    }

    /// A listener that logs each record, and returns when the gate is open.
    fn listener(
        self: &Arc<Self>,
        seen: &ListenerDeliveryLog,
    ) -> impl Fn(Record) -> BoxFuture<'static, Result<(), AcquireError>> + use<> {
        let shared = (Arc::clone(self), seen.clone());
        move |record| {
            let (gate, seen) = shared.clone();
            Box::pin(async move {
                gate.peak
                    .fetch_max(gate.running.fetch_add(1, Ordering::SeqCst) + 1, Ordering::SeqCst);
                seen.add(&record);
                let entered = gate.may_end.acquire().await.map(drop);
                gate.running.fetch_sub(1, Ordering::SeqCst);
                entered
            })
        }
    }

    fn open(&self) {
        self.may_end.add_permits(1000);
    }

    /// The most calls that have run at the same time.
    fn peak(&self) -> usize {
        self.peak.load(Ordering::SeqCst)
    }
}

/// A member of the group `g` that consumes `t` from its first message.
fn push(client: &Client) -> PushConsumerBuilder {
    client.push_consumer("g").subscribe("t", Filter::all()).from(ConsumeFrom::First)
}

/// What `g` has committed for the first queue of the first broker.
fn committed_offset(fake: &FakeCluster) -> Option<u64> {
    fake.with_broker(0, |broker| broker.groups["g"].committed.get(&(1, 0)).copied())
}

async fn send(client: &Client, count: usize) {
    let producer = client.producer("p").build().await.unwrap();
    let messages = (0..count).map(|n| Message::new("t", n.to_string()));
    wait_for_receipts(enqueue_all(&producer, messages).await).await;
}

#[tokio::test]
async fn a_group_gets_every_message_once_in_order_per_queue() {
    let (fake, client) = start(&["a", "b"], 4).await;
    send(&client, 5000).await;
    let seen = ListenerDeliveryLog::default();
    let consumer = push(&client).listen_orderly(seen.accepting()).await.unwrap();
    eventually("5000 messages", || seen.count() == 5000).await;
    send(&client, 500).await;
    eventually("500 more", || seen.count() == 5500).await;
    let mut next: HashMap<Queue, u64> = HashMap::new();
    for (queue, offset, attempt) in seen.all() {
        let at = next.entry(queue).or_default();
        assert_eq!((offset, attempt), (*at, 1));
        *at += 1;
    }
    assert_eq!(consumer.queues().len(), 8);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    for broker in 0..2 {
        fake.with_broker(broker, |broker| {
            assert_eq!(broker.leave_requests, 1);
            let group = &broker.groups["g"];
            let committed: u64 = group.committed.values().sum();
            let stored: usize = broker.queues.values().map(Vec::len).sum();
            assert_eq!(committed, stored as u64);
            assert!(group.members.is_empty());
        });
    }
}

#[tokio::test]
async fn a_new_group_starts_beside_a_name_server_that_has_just_started() {
    let (fake, client) = start(&["a"], 1).await;
    fake.lock().is_namesrv_starting = true;
    send(&client, 3).await;
    let seen = ListenerDeliveryLog::default();
    let consumer = push(&client).listen(seen.accepting()).await.unwrap();
    eventually("3 messages", || seen.count() == 3).await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn offsets_are_resumed_and_a_new_group_starts_at_the_tail() {
    let (fake, client) = start(&["a"], 1).await;
    send(&client, 10).await;
    for round in 0..2u64 {
        let seen = ListenerDeliveryLog::default();
        let builder = client.push_consumer("g").subscribe("t", Filter::all());
        let consumer = builder.from(ConsumeFrom::Last).listen(seen.accepting()).await.unwrap();
        eventually("a queue", || consumer.queues().len() == 1).await;
        // The start offset is committed before anything was consumed.
        assert_eq!(committed_offset(&fake), Some(10 + round * 3));
        send(&client, 3).await;
        eventually("3 messages", || seen.count() == 3).await;
        let offsets: Vec<u64> = seen.all().iter().map(|(_, offset, _)| *offset).collect();
        assert_eq!(offsets.iter().min(), Some(&(10 + round * 3)));
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    }
}

#[tokio::test]
async fn a_failed_message_goes_to_the_retry_topic_and_is_committed_past_only_then() {
    let fake = FakeCluster::start(&["a"]).await;
    fake.create_topic("t", 1);
    fake.with_broker(0, |b| b.send_back_errors.extend([Status::NotReady; 3]));
    let client = fake.client().await;
    send(&client, 10).await;
    let seen = ListenerDeliveryLog::default();
    let cured = Arc::new(AtomicBool::new(false));
    let listener = seen.clone();
    let cure = Arc::clone(&cured);
    let consumer = push(&client)
        .commit_interval(Duration::from_millis(5))
        .listen(move |record| {
            listener.add(&record);
            let failed = record.offset() == 3 && !cure.load(Ordering::SeqCst);
            async move { if failed { Err("not yet") } else { Ok(()) } }
        })
        .await
        .unwrap();
    // The brokers' retry topic is not there yet: nothing can be sent back.
    eventually("all others", || seen.count() == 10).await;
    eventually("a commit up to it", || committed_offset(&fake) == Some(3)).await;
    assert_eq!(consumer.positions()[0].1, 3);
    cured.store(true, Ordering::SeqCst);
    fake.create_topic("%RETRY%g", 1);
    eventually("a commit past it", || committed_offset(&fake) == Some(10)).await;
    eventually("it comes again", || seen.count() == 11).await;
    let all = seen.all();
    let (queue, offset, attempt) = &all[10];
    assert_eq!((&*queue.topic, *offset, *attempt), ("%RETRY%g", 0, 2));
    assert_eq!(all.iter().filter(|s| s.1 == 3).count(), 1, "the others came once");
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn orderly_listeners_wait_for_a_failed_message() {
    let (_fake, client) = start(&["a"], 1).await;
    send(&client, 6).await;
    let seen = ListenerDeliveryLog::default();
    let listener = seen.clone();
    let consumer = push(&client)
        .orderly_pause(Duration::from_millis(2))
        .listen_orderly(move |record| {
            listener.add(&record);
            assert!(record.offset() != 2 || record.delivery_attempt() > 1, "a panic is a failure");
            let failed = record.offset() == 4 && record.delivery_attempt() < 3;
            async move { if failed { Err("not yet") } else { Ok(()) } }
        })
        .await
        .unwrap();
    eventually("all", || seen.all().iter().any(|s| s.1 == 5)).await;
    let order: Vec<(u64, u32)> = seen.all().iter().map(|s| (s.1, s.2)).collect();
    assert_eq!(order, [(0, 1), (1, 1), (2, 1), (2, 2), (3, 1), (4, 1), (4, 2), (4, 3), (5, 1)]);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn queues_move_to_a_member_that_joins_and_back_when_it_leaves() {
    let (fake, client) = start(&["a"], 4).await;
    let first_seen = ListenerDeliveryLog::default();
    let second_seen = ListenerDeliveryLog::default();
    let first = push(&client).listen(first_seen.accepting()).await.unwrap();
    eventually("all queues", || first.queues().len() == 4).await;
    send(&client, 400).await;
    eventually("400", || first_seen.count() == 400).await;
    let second = push(&client).listen(second_seen.accepting()).await.unwrap();
    eventually("half", || first.queues().len() == 2 && second.queues().len() == 2).await;
    send(&client, 400).await;
    eventually("800", || first_seen.count() + second_seen.count() == 800).await;
    second.close(WAIT_TIMEOUT).await.unwrap();
    eventually("all again", || first.queues().len() == 4).await;
    send(&client, 400).await;
    eventually("1200", || first_seen.count() + second_seen.count() == 1200).await;
    let mut all: Vec<_> = first_seen.all();
    all.extend(second_seen.all());
    all.sort();
    all.dedup();
    assert_eq!(all.len(), 1200, "nothing twice over clean moves");
    // Dropping a consumer also makes it leave the group.
    drop(first);
    eventually("left", || fake.with_broker(0, |b| b.groups["g"].members.is_empty())).await;
}

#[tokio::test]
async fn a_fenced_queue_is_dropped_and_nothing_of_it_committed() {
    let (fake, client) = start(&["a"], 1).await;
    send(&client, 5).await;
    let seen = ListenerDeliveryLog::default();
    let gate = CallGate::closed();
    let builder = push(&client).commit_interval(Duration::from_millis(5));
    let consumer = builder.listen_orderly(gate.listener(&seen)).await.unwrap();
    eventually("the first message", || seen.count() == 1).await;
    // Reassign the queue to another member, which commits an offset.
    fake.with_broker(0, |broker| {
        let group = broker.groups.get_mut("g").unwrap();
        group.owners.insert((1, 0), ((9, 9), 77));
        group.members.insert(
            (0, 0),
            fake::FakeGroupMember { topics: vec!["t".into()], ..Default::default() },
        );
        group.members.insert((9, 9), fake::FakeGroupMember::default());
        group.committed.insert((1, 0), 2);
    });
    gate.open();
    eventually("the queue dropped", || consumer.queues().is_empty()).await;
    assert_eq!(committed_offset(&fake), Some(2));
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(committed_offset(&fake), Some(2));
}

#[tokio::test]
async fn tag_filters_are_exact() {
    let (_fake, client) = start(&["a"], 1).await;
    let producer = client.producer("p").build().await.unwrap();
    for tag in ["paid", "open", "refunded", "paid"] {
        producer.send(Message::new("t", tag).tag(tag)).await.map(drop).unwrap();
    }
    producer.send(Message::new("t", "none")).await.map(drop).unwrap();
    // "plumless" and "buckeroo" have the same CRC-32: the broker cannot tell them apart.
    for tag in ["plumless", "buckeroo"] {
        producer.send(Message::new("t", tag).tag(tag)).await.map(drop).unwrap();
    }
    let bodies = Arc::new(Mutex::new(Vec::new()));
    let listener = Arc::clone(&bodies);
    let consumer = client
        .push_consumer("g")
        .subscribe("t", Filter::tags("paid || plumless"))
        .from(ConsumeFrom::First)
        .concurrency(1)
        .listen(move |record| {
            assert_eq!(record.tag().map(str::as_bytes), Some(record.body()));
            listener.lock().unwrap().push(String::from_utf8(record.body().to_vec()).unwrap());
            async { Ok::<(), String>(()) }
        })
        .await
        .unwrap();
    eventually("past all", || consumer.positions().first().is_some_and(|p| p.1 == 7)).await;
    assert_eq!(*bodies.lock().unwrap(), ["paid", "paid", "plumless"]);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn concurrent_listeners_run_in_parallel_up_to_the_limit() {
    let (_fake, client) = start(&["a"], 1).await;
    send(&client, 64).await;
    let gate = CallGate::closed();
    let listener = gate.listener(&ListenerDeliveryLog::default());
    let consumer = push(&client).concurrency(8).listen(listener).await.unwrap();
    eventually("eight at a time", || gate.running.load(Ordering::SeqCst) == 8).await;
    gate.open();
    eventually("all", || consumer.positions()[0].1 == 64).await;
    assert_eq!(gate.peak(), 8);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_consumer_survives_broken_connections() {
    let (fake, client) = start(&["a"], 2).await;
    let seen = ListenerDeliveryLog::default();
    let consumer = push(&client).listen(seen.accepting()).await.unwrap();
    for round in 1..=3 {
        send(&client, 100).await;
        eventually("a round", || seen.count() == 100 * round).await;
        fake.close_connections();
    }
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_long_poll_on_a_connection_that_a_firewall_dropped_is_retried() {
    let (fake, client) = start(&["a"], 1).await;
    let seen = ListenerDeliveryLog::default();
    let consumer = push(&client).listen(seen.accepting()).await.unwrap();
    send(&client, 1).await;
    eventually("the first", || seen.count() == 1).await;
    fake.blackhole_connections();
    send(&fake.client().await, 1).await;
    eventually("the second", || seen.count() == 2).await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_frozen_broker_blocks_no_consumer_while_another_rejects_a_heartbeat() {
    let fake = FakeCluster::start(&["a", "b"]).await;
    fake.create_topic("t", 1);
    fake.with_broker(0, |broker| broker.is_frozen = true);
    fake.with_broker(1, |broker| broker.heartbeat_errors.push_back(Status::NotReady));
    let hour = Duration::from_secs(3600);
    let client = Client::builder(fake.name_server.clone()).request_timeout(hour);
    let client = client.connect_timeout(hour).connect().await.unwrap();
    let listening = push(&client).listen(async |_| Ok::<(), std::convert::Infallible>(()));
    tokio::time::timeout(WAIT_TIMEOUT, listening).await.expect("it waits for a").unwrap();
}

#[tokio::test]
async fn close_respects_its_timeout_while_a_commit_gets_no_response() {
    let (fake, _) = start(&["a"], 1).await;
    let client =
        Client::builder(fake.name_server.clone()).request_timeout(Duration::from_secs(3600));
    let client = client.connect().await.unwrap();
    let seen = ListenerDeliveryLog::default();
    let builder = push(&client).commit_interval(Duration::from_millis(200));
    let consumer = builder.listen(seen.accepting()).await.unwrap();
    send(&client, 1).await;
    eventually("a message", || seen.count() == 1).await;
    fake.with_broker(0, |broker| broker.is_frozen = true);
    // A commit is in flight by then.
    tokio::time::sleep(Duration::from_millis(300)).await;
    let closing = consumer.close(Duration::from_secs(1));
    tokio::time::timeout(WAIT_TIMEOUT, closing).await.expect("it waits for the commit");
}

#[tokio::test]
async fn polls_seek_commit_and_pause() {
    let (_fake, client) = start(&["a"], 1).await;
    send(&client, 20).await;
    let queue = Queue::new("t", "a", 0);
    let builder = client.pull_consumer("audit").from(ConsumeFrom::First).max_records(8);
    let mut pull = builder.clone().assign(queue.clone(), Filter::all()).build().await.unwrap();
    let first = pull.poll(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(first.iter().map(Record::offset).collect::<Vec<_>>(), (0..8).collect::<Vec<_>>());
    assert_eq!(pull.positions(), [(queue.clone(), 8)]);
    pull.commit().await.unwrap();
    pull.seek(&queue, SeekTo::Offset(15)).await.unwrap();
    assert_eq!(pull.poll(WAIT_TIMEOUT).await.unwrap()[0].offset(), 15);
    pull.seek(&queue, SeekTo::First).await.unwrap();
    assert_eq!(pull.poll(WAIT_TIMEOUT).await.unwrap()[0].offset(), 0);
    pull.seek(&queue, SeekTo::Last).await.unwrap();
    assert!(pull.poll(Duration::from_millis(20)).await.unwrap().is_empty());
    pull.pause(&queue);
    send(&client, 1).await;
    assert!(pull.poll(Duration::from_millis(20)).await.unwrap().is_empty());
    pull.resume(&queue);
    assert_eq!(pull.poll(WAIT_TIMEOUT).await.unwrap()[0].offset(), 20);
    let nowhere = Queue::new("t", "a", 7);
    assert!(pull.seek(&nowhere, SeekTo::First).await.is_err());
    pull.close(WAIT_TIMEOUT).await.unwrap();
    // The next consumer starts at the explicit commit; closing committed nothing.
    let mut again = builder.subscribe("t", Filter::all()).build().await.unwrap();
    assert_eq!(again.poll(WAIT_TIMEOUT).await.unwrap()[0].offset(), 8);
}

#[tokio::test]
async fn a_minute_ago_is_calculated_by_each_brokers_own_clock() {
    let fake = FakeCluster::start(&["a", "b"]).await;
    fake.create_topic("t", 1);
    fake.lock().brokers[1].clock_ahead_ms = 300_000;
    let client = fake.client().await;
    let builder = client.pull_consumer("audit").assign_topic("t", Filter::all());
    let mut pull = builder.build().await.unwrap();
    let minute_ago = Instant::now() - Duration::from_secs(60);
    for broker in ["a", "b"] {
        pull.seek(&Queue::new("t", broker, 0), SeekTo::since(minute_ago)).await.unwrap();
    }
    for broker in &fake.lock().brokers {
        let expected = broker.clock_ms() - 60_000;
        let searched = *broker.offset_lookup_timestamps_ms.last().unwrap();
        assert!(
            (expected - 30_000..=expected + 1_000).contains(&searched),
            "{expected}: {searched}"
        );
    }
    pull.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_poll_that_is_dropped_loses_nothing() {
    let (_fake, client) = start(&["a"], 1).await;
    let pull = client.pull_consumer("audit").from(ConsumeFrom::First);
    let mut pull = pull.subscribe("t", Filter::all()).build().await.unwrap();
    let mut offsets = Vec::new();
    for n in 0..50 {
        send(&client, 4).await;
        while offsets.len() < (n + 1) * 2 {
            let timeout = Duration::from_micros(50 * (n as u64 % 7));
            let polled = tokio::time::timeout(timeout, pull.poll(WAIT_TIMEOUT)).await;
            offsets.extend(polled.into_iter().flatten().flatten().map(|r| r.offset()));
        }
    }
    while offsets.len() < 200 {
        offsets.extend(pull.poll(WAIT_TIMEOUT).await.unwrap().iter().map(Record::offset));
    }
    assert_eq!(offsets, (0..200).collect::<Vec<_>>());
}

#[tokio::test]
async fn an_orderly_listener_gets_one_message_at_a_time_even_across_an_offset_reset() {
    let (fake, client) = start(&["a"], 1).await;
    send(&client, 5).await;
    let seen = ListenerDeliveryLog::default();
    let gate = CallGate::closed();
    let consumer = push(&client).listen_orderly(gate.listener(&seen)).await.unwrap();
    eventually("the first message", || seen.count() == 1).await;
    // A reset: the same member has the queue under a new generation, from the first message on.
    let fetches = fake.with_broker(0, |broker| {
        let group = broker.groups.get_mut("g").unwrap();
        group.owners.get_mut(&(1, 0)).unwrap().1 += 1;
        group.committed.insert((1, 0), 0);
        broker.fetches
    });
    // The first fetch returns the queue's messages; the second polls for later ones.
    eventually("it is fetched anew", || {
        fake.with_broker(0, |broker| broker.fetches) >= fetches + 2
    })
    .await;
    assert_eq!((seen.count(), gate.peak()), (1, 1));
    gate.open();
    eventually("all from the first on", || seen.count() == 6).await;
    assert_eq!(gate.peak(), 1);
    let offsets: Vec<u64> = seen.all().iter().map(|(_, offset, _)| *offset).collect();
    assert_eq!(offsets, [0, 0, 1, 2, 3, 4]);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_paused_queue_stays_paused_when_it_leaves_and_returns() {
    let (_fake, client) = start(&["a"], 2).await;
    let member =
        || client.pull_consumer("g").from(ConsumeFrom::First).subscribe("t", Filter::all());
    let mut first = member().build().await.unwrap();
    eventually("both queues", || first.positions().len() == 2).await;
    let queues: Vec<Queue> = first.positions().into_iter().map(|(queue, _)| queue).collect();
    queues.iter().for_each(|queue| first.pause(queue));
    let second = member().build().await.unwrap();
    eventually("one each", || first.positions().len() == 1 && second.positions().len() == 1).await;
    second.close(WAIT_TIMEOUT).await.unwrap();
    eventually("both again", || first.positions().len() == 2).await;
    send(&client, 40).await;
    assert!(first.poll(Duration::from_millis(50)).await.unwrap().is_empty());
    queues.iter().for_each(|queue| first.resume(queue));
    let mut got = 0;
    while got < 40 {
        got += first.poll(WAIT_TIMEOUT).await.unwrap().len();
    }
}

/// A cluster with 100 messages, of which the first 20 have expired and 30 others are corrupt.
async fn cluster_with_losses() -> (FakeCluster, Client) {
    let (fake, client) = start(&["a"], 1).await;
    send(&client, 100).await;
    fake.with_broker(0, |broker| {
        // A group whose committed offset is 5.
        broker.groups.insert("g".to_owned(), fake::FakeGroup { id: 1, ..Default::default() });
        broker.groups.get_mut("g").unwrap().committed.insert((1, 0), 5);
        broker.min_offsets.insert((1, 0), 20);
        broker.corrupt.insert((1, 0), 40..70);
    });
    (fake, client)
}

type MissedRanges = Arc<Mutex<Vec<(u64, u64, MissedCause)>>>;

fn record_missed(losses: &MissedRanges) -> impl Fn(&Missed) + Send + Sync + 'static {
    let losses = Arc::clone(losses);
    move |missed| {
        assert_eq!(missed.queue, Queue::new("t", "a", 0));
        let range = &missed.offsets;
        losses.lock().unwrap().push((range.start, range.end, missed.cause));
    }
}

const EXPECTED_LOSSES: [(u64, u64, MissedCause); 2] =
    [(5, 20, MissedCause::Expired), (40, 70, MissedCause::Damaged)];

#[tokio::test]
async fn a_pull_consumer_learns_once_of_each_missed_range() {
    let (_fake, client) = cluster_with_losses().await;
    let losses = MissedRanges::default();
    let pull =
        client.pull_consumer("g").subscribe("t", Filter::all()).on_missed(record_missed(&losses));
    let mut pull = pull.build().await.unwrap();
    let mut got = Vec::new();
    while got.last() != Some(&99) {
        got.extend(pull.poll(WAIT_TIMEOUT).await.unwrap().iter().map(Record::offset));
    }
    assert_eq!(got, (20..40).chain(70..100).collect::<Vec<_>>());
    assert_eq!(*losses.lock().unwrap(), EXPECTED_LOSSES);
    pull.close(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
async fn a_push_consumer_learns_once_of_each_missed_range() {
    let (_fake, client) = cluster_with_losses().await;
    let losses = MissedRanges::default();
    let seen = ListenerDeliveryLog::default();
    let builder =
        client.push_consumer("g").subscribe("t", Filter::all()).on_missed(record_missed(&losses));
    let consumer = builder.listen(seen.accepting()).await.unwrap();
    eventually("what is there", || seen.count() == 50).await;
    assert_eq!(*losses.lock().unwrap(), EXPECTED_LOSSES);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}
