//! promise: live, at-least-once, fifo. Servers restart, freeze and move while topics come and go.
//!
//! Two name servers and three brokers under load for 20 seconds, or half an hour in a whole run (`RINGMQ_LUCK_SECONDS`), with
//! one outage after the other, drawn from a seed (`RINGMQ_LUCK_SEED`). No call outlasts its limit. Afterwards a group has
//! received every acknowledged message, in its own topic; messages of a message group are on one queue in the order in which
//! they were sent; and all brokers have the same topics.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, ConsumeFrom, Filter, Message, MessageType, TopicSpec};
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{BrokerOptions, PATIENCE, Process};
use ringmq_tests::site::{wait_for_brokers, wait_for_topic};
use ringmq_tests::wait::{Deadline, eventually};
use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const BROKERS: [&str; 3] = ["broker-a", "broker-b", "broker-c"];
/// Of each send, and of each request of the administration.
const LIMIT: Duration = Duration::from_secs(5);
/// What a busy machine may add.
const MARGIN: Duration = Duration::from_secs(10);
const MESSAGE_GROUPS: u64 = 6;

/// Numbers drawn from a seed (splitmix64).
struct Draws(u64);

impl Draws {
    fn below(&mut self, end: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        (x ^ (x >> 31)) % end
    }
}

/// A server, and how it is started again.
struct Host {
    name: String,
    program: &'static str,
    args: Vec<String>,
    process: Option<Process>,
}

impl Host {
    fn start(name: &str, program: &'static str, args: Vec<String>) -> Host {
        let process = Process::start(name, program, &args);
        let mut host = Host { name: name.to_owned(), program, args, process: None };
        host.listen_at(process.address().port());
        host.process = Some(process);
        host
    }

    fn address(&self) -> String {
        self.process.as_ref().unwrap().address().to_string()
    }

    fn listen_at(&mut self, port: u16) {
        for arg in &mut self.args {
            if arg.starts_with("--port=") {
                *arg = format!("--port={port}");
            } else if arg.starts_with("--listen=") {
                *arg = format!("--listen=127.0.0.1:{port}");
            }
        }
    }

    /// It is away for this long: ended, killed, frozen, or back at another port.
    fn is_away(&mut self, draws: &mut Draws, time: Duration) -> String {
        let process = self.process.take().unwrap();
        let moves = self.program == "ringmq-broker";
        let (what, restarts) = match draws.below(if moves { 4 } else { 3 }) {
            0 => ("frozen", false),
            1 => ("ended", true),
            2 => ("killed", true),
            _ => ("moved", true),
        };
        if !restarts {
            process.freeze();
            std::thread::sleep(time);
            process.thaw();
            self.process = Some(process);
            return format!("{} {what}", self.name);
        }
        match what {
            "ended" => assert_eq!(process.terminate(), Some(0), "{}", self.name),
            _ => process.kill(),
        }
        std::thread::sleep(time);
        if what == "moved" {
            self.listen_at(0);
        }
        eventually("a server starts again", || {
            self.process = Process::try_start(&self.name, self.program, &self.args).ok();
            self.process.is_some()
        });
        let port = self.process.as_ref().unwrap().address().port();
        self.listen_at(port);
        format!("{} {what}", self.name)
    }
}

/// What the tasks of the load share.
#[derive(Default)]
struct Load {
    stop: AtomicBool,
    /// All producers have ended.
    is_sent: AtomicBool,
    /// Bodies that were acknowledged; each names its topic.
    acknowledged: Mutex<BTreeSet<String>>,
    failed: AtomicU64,
    longest_ms: AtomicU64,
}

impl Load {
    fn goes_on(&self) -> bool {
        !self.stop.load(Ordering::Relaxed)
    }

    /// A call has ended: within its limit.
    fn ended(&self, what: &str, begun: Instant) {
        let took = begun.elapsed();
        assert!(took < LIMIT + MARGIN, "{what} took {took:?}");
        self.longest_ms.fetch_max(took.as_millis() as u64, Ordering::Relaxed);
    }

    async fn send(&self, producer: &ringmq::Producer, message: Message) {
        let body = String::from_utf8(message.body().to_vec()).unwrap();
        let begun = Instant::now();
        let sent = producer.send(message).await;
        self.ended("a send", begun);
        match sent {
            Ok(_) => drop(self.acknowledged.lock().unwrap().insert(body)),
            Err(error) => {
                assert!(error.is_retryable() || error.status().is_none(), "{error}");
                self.failed.fetch_add(1, Ordering::Relaxed);
            }
        }
    }
}

/// One message after the other, of one message group when there is one.
async fn produce(client: Client, load: Arc<Load>, topic: &'static str, name: u64) {
    let producer = client.producer(format!("{topic}-{name}")).timeout(LIMIT).build().await.unwrap();
    let mut number = 0u64;
    while load.goes_on() {
        let message = Message::new(topic, format!("{topic}/{name}/{number:08}"));
        let message =
            if topic == "ordered" { message.group(format!("group-{name}")) } else { message };
        load.send(&producer, message).await;
        number += 1;
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    producer.close(LIMIT + MARGIN).await.unwrap();
}

type Received = Arc<Mutex<BTreeMap<String, (String, u32, u64)>>>;

/// Notes where each message was, until everything that was acknowledged is there.
async fn consume(client: Client, load: Arc<Load>, received: Received) {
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
            let body = String::from_utf8(record.body().to_vec()).unwrap();
            assert!(body.starts_with(record.topic()), "{body} is in {}", record.topic());
            let place = (record.broker().to_owned(), record.queue().id, record.offset());
            received.entry(body).or_insert(place);
        }
        if !load.is_sent.load(Ordering::Relaxed) {
            since = Instant::now();
            continue;
        }
        let acknowledged = load.acknowledged.lock().unwrap();
        let missing = acknowledged.iter().filter(|body| !received.contains_key(*body));
        let missing: Vec<_> = missing.take(5).collect();
        if missing.is_empty() {
            break;
        }
        assert!(since.elapsed() < PATIENCE, "missing, among others: {missing:?}");
    }
    consumer.close(LIMIT + MARGIN).await.unwrap();
}

/// Topics are made, altered and deleted; returns how many queues those have that are left.
async fn administrate(client: Client, load: Arc<Load>) -> BTreeMap<String, u32> {
    let admin = client.admin();
    let mut left = BTreeMap::new();
    let mut number = 0;
    while load.goes_on() {
        let topic = format!("extra-{number}");
        let spec = |queues| TopicSpec::new(&topic).queues(queues);
        // A change that reached some brokers only is repeated, as its error says.
        while admin.create_topic(spec(2)).await.is_err() && load.goes_on() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
        let begun = Instant::now();
        let altered = admin.alter_topic(spec(3)).await;
        load.ended("an alteration", begun);
        if number % 2 == 0 {
            let begun = Instant::now();
            let deleted = admin.delete_topic(&topic).await;
            load.ended("a deletion", begun);
            if deleted.is_ok() {
                left.insert(topic, 0);
            }
        } else if altered.is_ok() {
            left.insert(topic, 3);
        }
        number += 1;
        tokio::time::sleep(Duration::from_millis(300)).await;
    }
    left
}

/// All brokers have the topics that are left, with the same queues, and none of the others.
async fn agree(client: &Client, left: &BTreeMap<String, u32>) {
    let admin = client.admin();
    let deadline = Deadline::after(PATIENCE, "the brokers agree");
    for (topic, queues) in left {
        loop {
            let had = match admin.describe_topic(topic).await {
                Ok(had) => had.iter().map(|topic| topic.write_queues).collect(),
                Err(_) if *queues == 0 => Vec::new(),
                Err(error) => {
                    deadline.pause(&format!("{topic}: {error}")).await;
                    continue;
                }
            };
            let wanted = if *queues == 0 { Vec::new() } else { vec![*queues; BROKERS.len()] };
            if had == wanted {
                break;
            }
            deadline.pause(&format!("{topic}: {had:?} instead of {wanted:?} queues")).await;
        }
    }
}

/// Each message group lies on one queue, in the order of sending.
fn check_order(received: &BTreeMap<String, (String, u32, u64)>, acknowledged: &BTreeSet<String>) {
    for group in 0..MESSAGE_GROUPS {
        let prefix = format!("ordered/{group}/");
        let mine = acknowledged.iter().filter(|body| body.starts_with(&prefix));
        let places: Vec<_> = mine.map(|body| (body, &received[body])).collect();
        for pair in places.windows(2) {
            let [(_, before), (_, after)] = pair else { continue };
            let same = (&before.0, before.1) == (&after.0, after.1);
            assert!(same && before.2 < after.2, "out of order: {pair:?}");
        }
    }
}

#[test]
fn ordinary_bad_luck_costs_nothing_acknowledged() {
    let seconds = ringmq_tests::rounds("RINGMQ_LUCK_SECONDS", 20, 1800);
    let seed = ringmq_tests::rounds("RINGMQ_LUCK_SEED", 1, 1);
    let folder = tempfile::tempdir().unwrap();
    let mut hosts: Vec<Host> = (0..2)
        .map(|number| {
            let name = format!("names-{number}");
            let args = ["--listen=127.0.0.1:0", "--http-listen=off", &format!("--name={name}")];
            Host::start(&name, "ringmq-namesrv", args.map(str::to_owned).to_vec())
        })
        .collect();
    let names = hosts.iter().map(Host::address).collect::<Vec<_>>().join(";");
    // A cluster may have both runtimes.
    for (name, runtime) in BROKERS.into_iter().zip(["auto", "portable", "auto"]) {
        let options = BrokerOptions::new(name, &folder.path().join(name));
        let mut options = options.with("--runtime", runtime);
        options.namesrv = hosts[..2].iter().map(|host| host.address().parse().unwrap()).collect();
        hosts.push(Host::start(name, "ringmq-broker", options.args()));
    }
    let runtime = Runtime::new();
    let client = runtime.block_on(async {
        let client = Client::builder(names).request_timeout(LIMIT).connect().await.unwrap();
        wait_for_brokers(&client, BROKERS.len()).await;
        client.admin().create_topic(TopicSpec::new("plain").queues(4)).await.unwrap();
        let ordered = TopicSpec::new("ordered").queues(4).message_type(MessageType::Fifo);
        client.admin().create_topic(ordered).await.unwrap();
        wait_for_topic(&client, "plain").await;
        wait_for_topic(&client, "ordered").await;
        client
    });
    let (load, received) = (Arc::<Load>::default(), Received::default());
    let consuming = runtime.spawn(consume(client.clone(), load.clone(), received.clone()));
    let administrating = runtime.spawn(administrate(client.clone(), load.clone()));
    let of = |topic, name| runtime.spawn(produce(client.clone(), load.clone(), topic, name));
    let producing: Vec<_> = (0..MESSAGE_GROUPS)
        .map(|name| of("ordered", name))
        .chain((0..8).map(|name| of("plain", name)))
        .collect();

    // In half an hour an outage each 20 seconds, of up to 12.
    let between = Duration::from_secs((seconds / 8).clamp(2, 20));
    let (begun, mut draws, mut outages) = (Instant::now(), Draws(seed), Vec::new());
    while begun.elapsed() < Duration::from_secs(seconds) {
        let (next, time) = (Instant::now() + between, between.mul_f64(0.6));
        let time = time.mul_f64(draws.below(100) as f64 / 100.0);
        let host = draws.below(hosts.len() as u64) as usize;
        outages.push(hosts[host].is_away(&mut draws, time));
        std::thread::sleep(next.saturating_duration_since(Instant::now()));
    }
    load.stop.store(true, Ordering::Relaxed);
    runtime.block_on(async {
        for task in producing {
            task.await.unwrap();
        }
        load.is_sent.store(true, Ordering::Relaxed);
        consuming.await.unwrap();
        let left = administrating.await.unwrap();
        agree(&client, &left).await;
        client.shutdown(LIMIT + MARGIN).await.unwrap();
        let acknowledged = load.acknowledged.lock().unwrap();
        check_order(&received.lock().unwrap(), &acknowledged);
        ringmq_tests::say(format_args!(
            "bad luck: {} messages acknowledged, {} sends failed, the longest call took {} ms, {} topics; {}",
            acknowledged.len(),
            load.failed.load(Ordering::Relaxed),
            load.longest_ms.load(Ordering::Relaxed),
            left.len(),
            outages.join(", "),
        ));
    });
    for host in hosts {
        assert_eq!(host.process.unwrap().terminate(), Some(0), "{}", host.name);
    }
}
