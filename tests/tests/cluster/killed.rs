//! `docs/internals/guarantees.md`, "killed broker": one of two brokers is killed while producers send at a
//! fixed rate.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ErrorKind, Message, Producer, Queue, SendReceipt, TopicSpec};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic, wait_for_brokers, wait_for_topic};
use ringmq_tests::wait::{eventually, until_ok};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

/// Time between two bursts of messages.
const STEP: Duration = Duration::from_millis(5);
/// Message groups of the idempotent producer. Every fourth of its messages has one.
const GROUPS: u64 = 8;

/// A message that was acknowledged.
struct Stored {
    sent: Instant,
    took: Duration,
    broker: Arc<str>,
}

/// Messages that are sent at a fixed rate, each with its number as body.
#[derive(Clone, Default)]
struct Stream {
    stored: Arc<Mutex<Vec<Stored>>>,
    is_over: Arc<AtomicBool>,
}

impl Stream {
    /// Sends until it is over, and waits until everything is stored. Returns how many were sent.
    async fn send(self, producer: Producer, topic: &str, rate: u64, has_groups: bool) -> u64 {
        let mut steps = interval(STEP);
        steps.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let topic: Arc<str> = topic.into();
        let burst = (rate * STEP.as_millis() as u64 / 1000).max(1);
        let (mut sending, mut number) = (JoinSet::new(), 0_u64);
        while !self.is_over.load(Ordering::Relaxed) {
            steps.tick().await;
            for _ in 0..burst {
                let mut message = Message::new(Arc::clone(&topic), number.to_string());
                if has_groups && number.is_multiple_of(4) {
                    message = message.group((number / 4 % GROUPS).to_string());
                }
                let sent = Instant::now();
                let delivery = producer.enqueue(message).await.unwrap();
                let stored = Arc::clone(&self.stored);
                sending.spawn(async move {
                    let receipt: SendReceipt = delivery.await.unwrap();
                    let (took, broker) = (sent.elapsed(), Arc::clone(&receipt.queue.broker));
                    stored.lock().unwrap().push(Stored { sent, took, broker });
                });
                number += 1;
            }
        }
        while let Some(ended) = sending.join_next().await {
            ended.unwrap();
        }
        number
    }

    fn count(&self, wanted: impl Fn(&Stored) -> bool) -> usize {
        self.stored.lock().unwrap().iter().filter(|stored| wanted(stored)).count()
    }
}

/// Checks that all messages of a stream are stored, and those of a message group in order. Returns
/// how many are stored more than once.
async fn judge(client: &Client, topic: &str, sent: u64) -> usize {
    let mut found: BTreeMap<u64, u32> = BTreeMap::new();
    for records in read_topic(client, topic).await.into_values() {
        let mut last: BTreeMap<(Arc<str>, String), u64> = BTreeMap::new();
        for record in records {
            let number = std::str::from_utf8(record.body()).unwrap().parse().unwrap();
            *found.entry(number).or_default() += 1;
            let Some(group) = record.group() else { continue };
            let place = (Arc::clone(&record.queue().broker), group.to_owned());
            if let Some(earlier) = last.insert(place, number) {
                assert!(earlier < number, "group {group}: {number} after {earlier}");
            }
        }
    }
    // Each of them was acknowledged, or the stream would have failed.
    assert!(found.keys().copied().eq(0..sent), "{} of {sent} messages are there", found.len());
    found.into_values().filter(|count| *count > 1).count()
}

/// promise: ack-is-durable
#[test]
fn a_killed_broker_costs_no_message_and_holds_up_none() {
    let rate = ringmq_tests::rounds("RINGMQ_KILLED_RATE", 1000, 10_000);
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a", "broker-b"], &[]).keeping_ports();
    let runtime = Runtime::new();
    let build = async |client: &Client, name: &str, limit, idempotent| {
        let producer = client.producer(name).timeout(limit).idempotent(idempotent);
        producer.build().await.unwrap()
    };
    let (client, plain, once, hasty) = runtime.block_on(async {
        let client = site.client().await;
        for topic in ["plain", "once", "hasty"] {
            client.admin().create_topic(TopicSpec::new(topic).queues(2)).await.unwrap();
            wait_for_topic(&client, topic).await;
        }
        let plain = build(&client, "plain", PATIENCE, false).await;
        let once = build(&client, "once", PATIENCE, true).await;
        let second = Duration::from_secs(1);
        let hasty =
            [build(&client, "i", second, true).await, build(&client, "o", second, false).await];
        for producer in &hasty {
            // On a busy machine, a second may be too short for the first one.
            let first = || Message::new("hasty", "first").queue(Queue::new("hasty", "broker-a", 0));
            let _ = until_ok("the first send", async || producer.send(first()).await).await;
        }
        (client, plain, once, hasty)
    });
    let streams = [Stream::default(), Stream::default()];
    let [to_plain, to_once] = &streams;
    let sending = [
        runtime.spawn(to_plain.clone().send(plain, "plain", rate, false)),
        runtime.spawn(to_once.clone().send(once, "once", rate, true)),
    ];
    let on = |broker: &'static str| move |stored: &Stored| &*stored.broker == broker;
    for stream in &streams {
        eventually("both brokers store messages", || {
            stream.count(on("broker-a")) > 100 && stream.count(on("broker-b")) > 100
        });
    }

    // For a moment it answers nothing, so that these are on their way for sure when it dies.
    site.broker().freeze();
    let under_way = runtime.block_on(async {
        let queue = Queue::new("hasty", "broker-a", 0);
        let message = || Message::new("hasty", "lost").queue(queue.clone());
        let [idempotent, ordered] = &hasty;
        let idempotent = idempotent.enqueue(message()).await.unwrap();
        [idempotent, ordered.enqueue(message()).await.unwrap()]
    });
    site.kill(0);
    let begun = Instant::now();
    // Both streams go on before the broker is back.
    for stream in &streams {
        eventually("the other broker takes new messages", || {
            stream.count(|stored| stored.sent > begun && &*stored.broker == "broker-b") as u64
                > rate
        });
    }
    for delivery in under_way {
        let error = runtime.block_on(delivery).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unknown, "{error}");
    }
    let slowest = {
        let stored = to_plain.stored.lock().unwrap();
        stored.iter().filter(|stored| stored.sent > begun).map(|stored| stored.took).max().unwrap()
    };
    site.restart(0);
    streams.iter().for_each(|stream| stream.is_over.store(true, Ordering::Relaxed));
    runtime.block_on(async {
        let [sent_plain, sent_once] = sending;
        let (sent_plain, sent_once) = (sent_plain.await.unwrap(), sent_once.await.unwrap());
        wait_for_brokers(&client, 2).await;
        let twice = judge(&client, "plain", sent_plain).await;
        assert_eq!(judge(&client, "once", sent_once).await, 0, "idempotence leaves no duplicates");
        client.shutdown(PATIENCE).await.unwrap();
        ringmq_tests::say(format_args!(
            "killed broker: {} messages at {} a second, none lost, {twice} of the plain ones twice; \
             a plain message sent after the kill took {slowest:?} at most",
            sent_plain + sent_once,
            2 * rate,
        ));
    });
    site.end();
}

/// Both brokers restart, one after the other: the first as the manual says, the second without a word.
#[test]
fn a_rolling_restart_loses_nothing_and_holds_up_no_producer() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a", "broker-b"], &[]).keeping_ports();
    let runtime = Runtime::new();
    let (client, producer) = runtime.block_on(async {
        let client = site.client().await;
        client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
        let producer = client.producer("p").timeout(PATIENCE).build().await.unwrap();
        (client, producer)
    });
    let (stream, admin) = (Stream::default(), client.admin());
    let sending = runtime.spawn(stream.clone().send(producer, "orders", 1000, false));
    let takes_messages = |broker: &str| {
        let since = Instant::now();
        eventually("the broker takes messages", || {
            stream.count(|stored| stored.sent > since && &*stored.broker == broker) > 100
        });
    };
    takes_messages("broker-a");
    for (number, name) in ["broker-a", "broker-b"].into_iter().enumerate() {
        let is_drained = number == 0;
        if is_drained {
            runtime.block_on(admin.drain(name)).unwrap();
        }
        site.stop(number);
        site.restart(number);
        if is_drained {
            runtime.block_on(until_ok("undrain", async || admin.undrain(name).await));
        }
        takes_messages(name);
    }
    stream.is_over.store(true, Ordering::Relaxed);
    let sent = runtime.block_on(sending).unwrap();
    let slowest = stream.stored.lock().unwrap().iter().map(|stored| stored.took).max().unwrap();
    let twice = runtime.block_on(judge(&client, "orders", sent));
    runtime.block_on(client.shutdown(PATIENCE)).unwrap();
    ringmq_tests::say(format_args!(
        "rolling restart: {sent} messages at 1000 a second, none lost, {twice} twice; the slowest took {slowest:?}"
    ));
    site.end();
}
