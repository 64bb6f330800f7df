//! Counts the instructions of the client for each message.
//!
//! `cargo bench -p ringmq --bench instructions --profile release` counts each path twice, once with
//! double the messages. The difference is the cost of the messages. The result is compared with
//! `instructions.txt` beside this file, and fails if a path takes over a tenth more; `-- --write`
//! writes a new file.
//!
//! The servers are the tests' fakes, and run in the parent process: their instructions are not
//! counted. `-- serve` only starts them, and prints how to run a path, for a profiler.
#![allow(clippy::unwrap_used, clippy::expect_used)] // A failure here is a bug in the benchmark.

#[path = "../tests/fake/mod.rs"]
mod fake;

use fake::FakeCluster;
use futures_util::stream::{FuturesUnordered, StreamExt};
use ringmq::{Client, Compression, ConsumeFrom, Delivery, Filter, Message, Producer};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::record::{self, RecordHeader};
use ringmq_schema::zerocopy::{FromBytes, IntoBytes};
use ringmq_test_support::counting;
use std::collections::VecDeque;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;
use tokio::sync::Notify;

/// Number of messages in the shorter run. The longer run has twice as many.
const MESSAGES: u64 = 20_000;
/// Number of messages after which buffers are reused.
const WARM_UP_MESSAGES: u64 = 20_000;
const BODY: [u8; 1024] = [7; 1024];
const BATCH_MESSAGES: u64 = 100;
const BATCHES_IN_FLIGHT: usize = 64;
const QUEUES: u32 = 4;
const TIMEOUT: Duration = Duration::from_secs(60);
const BASELINE_FILE: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/benches/instructions.txt");
const PATHS: [&str; 4] = ["send_batch, 100 messages", "enqueue", "poll", "listen"];

fn main() -> ExitCode {
    let args: Vec<String> = std::env::args().skip(1).collect();
    if let [run, path, messages, servers] = args.as_slice()
        && run == "run"
    {
        let path: usize = path.parse().unwrap();
        let messages: u64 = messages.parse().unwrap();
        // With one thread, tasks are scheduled in the same order in every run.
        let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
        runtime.block_on(run_benchmark_case(path, messages, servers.clone()));
        return ExitCode::SUCCESS;
    }
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().unwrap();
    let servers = runtime.block_on(FakeCluster::start(&["b"]));
    let _entered = runtime.enter();
    if args.iter().any(|arg| arg == "serve") {
        let max_messages = 2_000_000;
        fill_topic(&servers, max_messages);
        println!(
            "run 0 to {}, up to {max_messages} messages, {}",
            PATHS.len() - 1,
            servers.name_server
        );
        runtime.block_on(std::future::pending::<()>());
    }
    let counted = PATHS.iter().enumerate().map(|(path, name)| {
        let count = |messages: u64| {
            fill_topic(&servers, WARM_UP_MESSAGES + messages);
            let path = path.to_string();
            let messages = (WARM_UP_MESSAGES + messages).to_string();
            counting::count_instructions(&["run", &path, &messages, &servers.name_server])
        };
        let difference = count(2 * MESSAGES) - count(MESSAGES);
        (*name, difference as f64 / MESSAGES as f64)
    });
    counting::compare_with_baseline(BASELINE_FILE, counted)
}

/// Empties the broker, and fills the topic `full` with this many messages.
fn fill_topic(servers: &FakeCluster, messages: u64) {
    servers.with_broker(0, |broker| {
        (broker.queues.clear(), broker.groups.clear(), broker.topics.clear())
    });
    servers.create_topic("empty", QUEUES).create_topic("full", QUEUES);
    let mut built = Vec::new();
    let spec = MessageSpec { body: &BODY, ..MessageSpec::default() };
    servers.with_broker(0, |broker| {
        let (topic, _) = broker.topics["full"];
        for queue in 0..QUEUES {
            built.clear();
            RecordBuilder::new().append(&mut built, topic, queue, &spec).unwrap();
            let (mut header, _) = RecordHeader::read_from_prefix(&built).unwrap();
            let record = |offset: u64| {
                header.offset = offset.into();
                header.update_checksum();
                built[..record::HEADER_BYTES].copy_from_slice(header.as_bytes());
                built.clone()
            };
            let stored = (0..messages.div_ceil(u64::from(QUEUES))).map(record).collect();
            broker.queues.insert((topic, queue), stored);
        }
    });
}

/// Sends or receives this many messages.
async fn run_benchmark_case(path: usize, messages: u64, servers: String) {
    let client = Client::connect(servers).await.unwrap();
    match path {
        0 => send_batches(&producer(&client).await, messages).await,
        1 => enqueue(&producer(&client).await, messages).await,
        2 => poll(&client, messages).await,
        _ => listen(&client, messages).await,
    }
}

async fn producer(client: &Client) -> Producer {
    client.producer("p").compression(Compression::None).timeout(TIMEOUT).build().await.unwrap()
}

fn message(topic: &Arc<str>) -> Message {
    Message::new(Arc::clone(topic), &BODY[..])
}

async fn send_batches(producer: &Producer, messages: u64) {
    let topic = Arc::from("empty");
    let mut in_flight = FuturesUnordered::new();
    for _ in 0..messages / BATCH_MESSAGES {
        if in_flight.len() == BATCHES_IN_FLIGHT {
            let sent: Option<ringmq::Result<_>> = in_flight.next().await;
            sent.unwrap().unwrap();
        }
        let batch: Vec<Message> = (0..BATCH_MESSAGES).map(|_| message(&topic)).collect();
        in_flight.push(producer.send_batch(batch));
    }
    while let Some(sent) = in_flight.next().await {
        sent.unwrap();
    }
}

async fn enqueue(producer: &Producer, messages: u64) {
    let topic = Arc::from("empty");
    let mut in_flight = VecDeque::<Delivery>::new();
    for _ in 0..messages {
        if in_flight.len() == BATCHES_IN_FLIGHT * BATCH_MESSAGES as usize {
            drop(in_flight.pop_front().unwrap().await.unwrap());
        }
        in_flight.push_back(producer.enqueue(message(&topic)).await.unwrap());
    }
    for sent in in_flight {
        drop(sent.await.unwrap());
    }
}

async fn poll(client: &Client, messages: u64) {
    let builder = client.pull_consumer("pull").from(ConsumeFrom::First);
    let mut consumer = builder.assign_topic("full", Filter::all()).build().await.unwrap();
    let mut received = 0;
    while received < messages {
        let records = consumer.poll(TIMEOUT).await.unwrap();
        assert!(records.iter().all(|record| record.body().len() == BODY.len()));
        received += records.len() as u64;
    }
}

async fn listen(client: &Client, messages: u64) {
    let received = Arc::new(AtomicU64::new(0));
    let all_received = Arc::new(Notify::new());
    let counter = Arc::clone(&received);
    let done = Arc::clone(&all_received);
    // A new group, because the consumer of an earlier run could still own the queues.
    let group = format!("push-{}", std::process::id());
    let builder = client.push_consumer(group).from(ConsumeFrom::First);
    let listener = move |record: ringmq::Record| {
        assert_eq!(record.body().len(), BODY.len());
        if counter.fetch_add(1, Ordering::Relaxed) + 1 == messages {
            done.notify_one();
        }
        std::future::ready(Ok::<(), String>(()))
    };
    let _consumer = builder.subscribe("full", Filter::all()).listen(listener).await.unwrap();
    all_received.notified().await;
}
