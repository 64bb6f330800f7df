//! Killed broker: one of two brokers is killed while producers send at a
//! fixed rate.

use ringmq::{Client, ErrorKind, Message, Producer, Queue, SendReceipt};
use ringmq_test_kit::messages::{
    body_number, create_topic, read_topic, wait_for_brokers, wait_for_topic,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error_kind, eventually, until_ok};
use ringmq_test_support::extent::scaled;
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

/// Time between two bursts of messages.
const BURST_INTERVAL: Duration = Duration::from_millis(5);
/// Message groups of the idempotent producer. Every fourth of its messages has one.
const MESSAGE_GROUPS: u64 = 8;

/// A message that was acknowledged.
struct AckedSend {
    sent_at: Instant,
    latency: Duration,
    broker: Arc<str>,
}

/// Messages that are sent at a fixed rate, each with its number as body.
#[derive(Clone, Default)]
struct FixedRateSender {
    acked_sends: Arc<Mutex<Vec<AckedSend>>>,
    should_stop: Arc<AtomicBool>,
}

impl FixedRateSender {
    /// Sends until `should_stop` is set, and waits until everything is stored. Returns how many
    /// were sent.
    async fn send_until_stopped(
        self,
        producer: Producer,
        topic: &str,
        rate: u64,
        has_groups: bool,
    ) -> u64 {
        let mut steps = interval(BURST_INTERVAL);
        steps.set_missed_tick_behavior(MissedTickBehavior::Burst);
        let topic: Arc<str> = topic.into();
        let burst = (rate * BURST_INTERVAL.as_millis() as u64 / 1000).max(1);
        let mut sending = JoinSet::new();
        let mut number = 0_u64;
        while !self.should_stop.load(Ordering::Relaxed) {
            steps.tick().await;
            for _ in 0..burst {
                let mut message = Message::new(Arc::clone(&topic), number.to_string());
                if has_groups && number.is_multiple_of(4) {
                    message = message.group((number / 4 % MESSAGE_GROUPS).to_string());
                }
                let sent_at = Instant::now();
                let delivery = producer.enqueue(message).await.unwrap();
                let stored = Arc::clone(&self.acked_sends);
                sending.spawn(async move {
                    let receipt: SendReceipt = delivery.await.unwrap();
                    let latency = sent_at.elapsed();
                    let broker = Arc::clone(&receipt.queue.broker);
                    stored.lock().unwrap().push(AckedSend { sent_at, latency, broker });
                });
                number += 1;
            }
        }
        while let Some(ended) = sending.join_next().await {
            ended.unwrap();
        }
        number
    }

    fn count(&self, predicate: impl Fn(&AckedSend) -> bool) -> usize {
        self.acked_sends.lock().unwrap().iter().filter(|stored| predicate(stored)).count()
    }

    fn slowest(&self, predicate: impl Fn(&AckedSend) -> bool) -> Duration {
        let acked = self.acked_sends.lock().unwrap();
        acked.iter().filter(|it| predicate(it)).map(|it| it.latency).max().unwrap()
    }
}

/// Checks that all messages of a stream are stored, and those of a message group in order. Returns
/// how many are stored more than once.
async fn verify_and_count_duplicates(client: &Client, topic: &str, sent: u64) -> usize {
    let mut found: BTreeMap<u64, u32> = BTreeMap::new();
    for records in read_topic(client, topic).await.into_values() {
        let mut last: BTreeMap<(Arc<str>, String), u64> = BTreeMap::new();
        for record in records {
            let number = body_number(&record);
            *found.entry(number).or_default() += 1;
            let Some(group) = record.group() else { continue };
            let key = (Arc::clone(&record.queue().broker), group.to_owned());
            if let Some(earlier) = last.insert(key, number) {
                assert!(earlier < number, "group {group}: {number} after {earlier}");
            }
        }
    }
    // Every message was acknowledged, or the stream would have failed.
    assert!(found.keys().copied().eq(0..sent), "{} of {sent} messages are there", found.len());
    found.into_values().filter(|count| *count > 1).count()
}

/// promise: ack-is-durable
#[test]
fn a_killed_broker_loses_no_message_and_blocks_no_producer() {
    let rate = scaled(1000).min(10_000);
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).start();
    let runtime = cluster.runtime();
    let build = async |client: &Client, name: &str, timeout, idempotent| {
        let producer = client.producer(name).timeout(timeout).idempotent(idempotent);
        producer.build().await.unwrap()
    };
    let (client, plain, once, short_timeout) = runtime.block_on(async {
        let client = cluster.new_client().await;
        for topic in ["plain", "once", "hasty"] {
            create_topic(&client, topic, 2).await;
            wait_for_topic(&client, topic).await;
        }
        let plain = build(&client, "plain", WAIT_TIMEOUT, false).await;
        let once = build(&client, "once", WAIT_TIMEOUT, true).await;
        let second = Duration::from_secs(1);
        let short_timeout =
            [build(&client, "i", second, true).await, build(&client, "o", second, false).await];
        for producer in &short_timeout {
            // On a busy machine, a second may be too short for the first send.
            let first = || Message::new("hasty", "first").queue(Queue::new("hasty", "broker-a", 0));
            let _ = until_ok("the first send", async || producer.send(first()).await).await;
        }
        (client, plain, once, short_timeout)
    });
    let streams = [FixedRateSender::default(), FixedRateSender::default()];
    let [to_plain, to_once] = &streams;
    let sending = [
        runtime.spawn(to_plain.clone().send_until_stopped(plain, "plain", rate, false)),
        runtime.spawn(to_once.clone().send_until_stopped(once, "once", rate, true)),
    ];
    let on = |broker: &'static str| move |stored: &AckedSend| &*stored.broker == broker;
    for stream in &streams {
        eventually("both brokers store messages", || {
            stream.count(on("broker-a")) > 100 && stream.count(on("broker-b")) > 100
        });
    }

    // Freeze the broker first, so that these sends are certainly in flight when it is killed.
    cluster.broker("broker-a").freeze();
    let in_flight = runtime.block_on(async {
        let queue = Queue::new("hasty", "broker-a", 0);
        let message = || Message::new("hasty", "lost").queue(queue.clone());
        let [idempotent, ordered] = &short_timeout;
        let idempotent = idempotent.enqueue(message()).await.unwrap();
        [idempotent, ordered.enqueue(message()).await.unwrap()]
    });
    cluster.broker("broker-a").kill();
    let killed_at = Instant::now();
    // Both streams go on before the broker is back.
    for stream in &streams {
        eventually("the other broker takes new messages", || {
            stream.count(|stored| stored.sent_at > killed_at && &*stored.broker == "broker-b")
                as u64
                > rate
        });
    }
    for delivery in in_flight {
        assert_error_kind(runtime.block_on(delivery), ErrorKind::Unknown);
    }
    let slowest = to_plain.slowest(|stored| stored.sent_at > killed_at);
    cluster.broker("broker-a").start();
    streams.iter().for_each(|stream| stream.should_stop.store(true, Ordering::Relaxed));
    runtime.block_on(async {
        let [sent_plain, sent_once] = sending;
        let sent_plain = sent_plain.await.unwrap();
        let sent_once = sent_once.await.unwrap();
        wait_for_brokers(&client, 2).await;
        let duplicates = verify_and_count_duplicates(&client, "plain", sent_plain).await;
        assert_eq!(verify_and_count_duplicates(&client, "once", sent_once).await, 0, "idempotence leaves no duplicates");
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
        ringmq_tests::print_uncaptured(format_args!(
            "killed broker: {} messages at {} a second, none lost, {duplicates} of the plain ones twice; \
             a plain message sent after the kill took {slowest:?} at most",
            sent_plain + sent_once,
            2 * rate,
        ));
    });
    cluster.shut_down();
}

/// Both brokers restart, one after the other: the first is drained as the manual says, the second
/// is not.
#[test]
fn a_rolling_restart_loses_nothing_and_blocks_no_producer() {
    let cluster = Cluster::builder().brokers(&["broker-a", "broker-b"]).topic("orders", 2).start();
    let runtime = cluster.runtime();
    let client = runtime.block_on(cluster.new_client());
    let producer = runtime.block_on(client.producer("p").timeout(WAIT_TIMEOUT).build()).unwrap();
    let stream = FixedRateSender::default();
    let admin = client.admin();
    let sending = runtime.spawn(stream.clone().send_until_stopped(producer, "orders", 1000, false));
    let wait_for_traffic = |broker: &str| {
        let since = Instant::now();
        eventually("the broker takes messages", || {
            stream.count(|stored| stored.sent_at > since && &*stored.broker == broker) > 100
        });
    };
    wait_for_traffic("broker-a");
    for (name, is_drained) in [("broker-a", true), ("broker-b", false)] {
        if is_drained {
            runtime.block_on(admin.drain(name)).unwrap();
        }
        cluster.broker(name).stop_and_restart();
        if is_drained {
            runtime.block_on(until_ok("undrain", async || admin.undrain(name).await));
        }
        wait_for_traffic(name);
    }
    stream.should_stop.store(true, Ordering::Relaxed);
    let sent = runtime.block_on(sending).unwrap();
    let slowest = stream.slowest(|_| true);
    let duplicates = runtime.block_on(verify_and_count_duplicates(&client, "orders", sent));
    runtime.block_on(client.shutdown(WAIT_TIMEOUT)).unwrap();
    ringmq_tests::print_uncaptured(format_args!(
        "rolling restart: {sent} messages at 1000 a second, none lost, {duplicates} twice; the slowest took {slowest:?}"
    ));
    cluster.shut_down();
}
