//! promise: live, at-least-once, fifo. Servers restart, freeze and move while topics come and go.
//!
//! Two name servers and three brokers under load for 20 seconds, with one outage after the other,
//! drawn from a seed. Every call ends. Afterwards a group has received every
//! acknowledged message, in its own topic; messages of a message group are on one queue in the
//! order in which they were sent; and all brokers have the same topics.

use ringmq::{Client, ConsumeFrom, Filter, Message, MessageType, TopicSpec};
use ringmq_test_kit::messages::{body_text, wait_for_topic};
use ringmq_test_kit::numbered::check_none_lost;
use ringmq_test_kit::wait::WaitDeadline;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, unshared_address};
use ringmq_test_support::extent::{replay_on_panic, scaled, seeds_or};
use ringmq_tests::random::SmallRng;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const BROKERS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
/// The timeout of each send and each admin request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const MESSAGE_GROUPS: u64 = 6;

/// Takes a server offline for `time`: stopped, killed, frozen, or, if it is a broker, restarted at
/// another address. Returns a description.
fn inject_outage(server: &TestServer, random: &mut SmallRng, time: Duration) -> String {
    let is_broker = server.flag("--broker").is_some();
    let outage =
        ["frozen", "ended", "killed", "moved"][random.below(if is_broker { 4 } else { 3 })];
    match outage {
        "frozen" => server.freeze(),
        "ended" => server.stop(),
        _ => server.kill(),
    }
    std::thread::sleep(time);
    if outage == "moved" {
        server.set_address(unshared_address());
    }
    if outage == "frozen" {
        server.thaw()
    } else {
        server.start()
    }
    format!("{} {outage}", server.name())
}

/// What the tasks of the load share.
#[derive(Default)]
struct SharedLoadState {
    stop: AtomicBool,
    /// All producers have ended.
    producers_done: AtomicBool,
    /// Bodies that were acknowledged; each names its topic.
    acked_bodies: Mutex<BTreeSet<String>>,
    failed_sends: AtomicU64,
    longest_call_ms: AtomicU64,
}

impl SharedLoadState {
    fn is_running(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    fn record_call_duration(&self, started: Instant) {
        let took = started.elapsed();
        self.longest_call_ms.fetch_max(took.as_millis() as u64, Ordering::Relaxed);
    }

    async fn send(&self, producer: &ringmq::Producer, message: Message) {
        let body = String::from_utf8(message.body().to_vec()).unwrap();
        let started = Instant::now();
        let sent = producer.send(message).await;
        self.record_call_duration(started);
        match sent {
            Ok(_) => drop(self.acked_bodies.lock().unwrap().insert(body)),
            Err(error) => {
                assert!(error.is_retryable() || error.status().is_none(), "{error}");
                self.failed_sends.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// Sends one message after the other. In the topic `ordered`, all have one message group.
async fn produce(client: Client, load: Arc<SharedLoadState>, topic: &'static str, name: u64) {
    let producer =
        client.producer(format!("{topic}-{name}")).timeout(REQUEST_TIMEOUT).build().await.unwrap();
    let mut number = 0u64;
    while load.is_running() {
        let message = Message::new(topic, format!("{topic}/{name}/{number:08}"));
        let message =
            if topic == "ordered" { message.group(format!("group-{name}")) } else { message };
        load.send(&producer, message).await;
        number += 1;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

type LocationsByBody = Arc<Mutex<BTreeMap<String, (String, u32, u64)>>>;

/// Records the location of each message, until all acknowledged messages are received.
async fn consume(client: Client, load: Arc<SharedLoadState>, received: LocationsByBody) {
    let mut consumer = client
        .pull_consumer("all")
        .subscribe("plain", Filter::all())
        .subscribe("ordered", Filter::all())
        .from(ConsumeFrom::First)
        .build()
        .await
        .unwrap();
    let mut since = Instant::now();
    loop {
        let records = consumer.poll(Duration::from_millis(100)).await.unwrap();
        let mut received = received.lock().unwrap();
        for record in &records {
            let body = body_text(record);
            assert!(body.starts_with(record.topic()), "{body} is in {}", record.topic());
            let location = (record.broker().to_owned(), record.queue().id, record.offset());
            received.entry(body).or_insert(location);
        }
        if !load.producers_done.load(Ordering::Relaxed) {
            since = Instant::now();
            continue;
        }
        let acknowledged = load.acked_bodies.lock().unwrap();
        let Err(lost) = check_none_lost(acknowledged.iter(), |it| received.contains_key(*it))
        else {
            break;
        };
        assert!(since.elapsed() < WAIT_TIMEOUT, "{lost}");
    }
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

/// Creates, alters and deletes topics. Returns the expected number of queues of each; 0 if it was
/// deleted.
async fn churn_topics(client: Client, load: Arc<SharedLoadState>) -> BTreeMap<String, u32> {
    let admin = client.admin();
    let mut remaining = BTreeMap::new();
    let mut number = 0;
    while load.is_running() {
        let topic = format!("extra-{number}");
        let spec = |queues| TopicSpec::new(&topic).queues(queues);
        // A change that reached some brokers only is repeated, as its error says.
        while admin.create_topic(spec(2)).await.is_err() && load.is_running() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let started = Instant::now();
        let altered = admin.alter_topic(spec(3)).await;
        load.record_call_duration(started);
        if number % 2 == 0 {
            let started = Instant::now();
            let deleted = admin.delete_topic(&topic).await;
            load.record_call_duration(started);
            if deleted.is_ok() {
                remaining.insert(topic, 0);
            }
        } else if altered.is_ok() {
            remaining.insert(topic, 3);
        }
        number += 1;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    remaining
}

/// Waits until all brokers have the remaining topics with the expected queues, and none of the
/// deleted ones.
async fn wait_until_topics_converge(client: &Client, queue_count_by_topic: &BTreeMap<String, u32>) {
    let admin = client.admin();
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, "the brokers agree");
    for (topic, queues) in queue_count_by_topic {
        loop {
            let actual = match admin.describe_topic(topic).await {
                Ok(actual) => actual.iter().map(|topic| topic.write_queues).collect(),
                Err(_) if *queues == 0 => Vec::new(),
                Err(error) => {
                    deadline.back_off(&format!("{topic}: {error}")).await;
                    continue;
                }
            };
            let expected = if *queues == 0 { Vec::new() } else { vec![*queues; BROKERS.len()] };
            if actual == expected {
                break;
            }
            deadline.back_off(&format!("{topic}: {actual:?} instead of {expected:?} queues")).await;
        }
    }
}

/// Checks that each message group is in one queue, in the order of sending.
fn check_order(received: &BTreeMap<String, (String, u32, u64)>, acknowledged: &BTreeSet<String>) {
    for group in 0..MESSAGE_GROUPS {
        let prefix = format!("ordered/{group}/");
        let in_group = acknowledged.iter().filter(|body| body.starts_with(&prefix));
        let locations: Vec<_> = in_group.map(|body| (body, &received[body])).collect();
        for pair in locations.windows(2) {
            let [(_, before), (_, after)] = pair else { continue };
            let same = (&before.0, before.1) == (&after.0, after.1);
            assert!(same && before.2 < after.2, "out of order: {pair:?}");
        }
    }
}

#[test]
fn random_outages_lose_no_acknowledged_message() {
    for seed in seeds_or([1]) {
        replay_on_panic(seed, run_outages);
    }
}

fn run_outages(seed: u64) {
    let seconds = scaled(20);
    let ordered = TopicSpec::new("ordered").queues(4).message_type(MessageType::Fifo);
    let builder = Cluster::builder().name_servers(2).brokers(&BROKERS);
    let cluster = builder.topic("plain", 4).topic_with(ordered).build();
    // A cluster may have both runtimes.
    for (broker, runtime) in cluster.brokers().zip(["auto", "portable", "auto"]) {
        broker.set_flag("--runtime", runtime);
    }
    cluster.start_all();
    let hosts = Vec::from_iter(cluster.servers());
    let runtime = cluster.runtime();
    let client = runtime.block_on(async {
        let client = cluster.client_builder().request_timeout(REQUEST_TIMEOUT);
        let client = client.connect().await.unwrap();
        wait_for_topic(&client, "plain").await;
        wait_for_topic(&client, "ordered").await;
        client
    });
    let load = Arc::<SharedLoadState>::default();
    let received = LocationsByBody::default();
    let consuming = runtime.spawn(consume(client.clone(), load.clone(), received.clone()));
    let administrating = runtime.spawn(churn_topics(client.clone(), load.clone()));
    let spawn_producer =
        |topic, name| runtime.spawn(produce(client.clone(), load.clone(), topic, name));
    let producing: Vec<_> = (0..MESSAGE_GROUPS)
        .map(|name| spawn_producer("ordered", name))
        .chain((0..8).map(|name| spawn_producer("plain", name)))
        .collect();

    // A long run has an outage of up to 12 s every 20 s.
    let between = Duration::from_secs((seconds / 8).clamp(2, 20));
    let started = Instant::now();
    let mut random = SmallRng::splitmix(seed);
    let mut outages = Vec::new();
    while started.elapsed() < Duration::from_secs(seconds) {
        let next = Instant::now() + between;
        let time = between.mul_f64(0.6);
        let time = time.mul_f64(random.below(100) as f64 / 100.0);
        let host = random.below(hosts.len());
        outages.push(inject_outage(hosts[host], &mut random, time));
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    load.stop.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        for task in producing {
            task.await.unwrap();
        }
        load.producers_done.store(true, Ordering::Relaxed);
        consuming.await.unwrap();
        let remaining = administrating.await.unwrap();
        wait_until_topics_converge(&client, &remaining).await;
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
        let acknowledged = load.acked_bodies.lock().unwrap();
        check_order(&received.lock().unwrap(), &acknowledged);
        ringmq_tests::print_uncaptured(format_args!(
            "bad luck: {} messages acknowledged, {} sends failed, the longest call took {} ms, {} topics; {}",
            acknowledged.len(),
            load.failed_sends.load(Ordering::Relaxed),
            load.longest_call_ms.load(Ordering::Relaxed),
            remaining.len(),
            outages.join(", "),
        ));
    });
    cluster.servers().for_each(TestServer::stop);
}
