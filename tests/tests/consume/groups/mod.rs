//! The guarantees of `docs/internals/guarantees.md` about consumer groups: start offsets, resets,
//! queue assignment, lag, and pull and broadcasting consumers.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

mod assignment;
mod batches;
mod broadcasting;
mod draining;
mod lag;
mod leases;
mod pull;
mod readers;
mod reset;
mod rollout;
mod start;
mod start_at_last;

use ringmq::{
    Client, ConsumeFrom, Filter, Message, PullConsumer, PushConsumer, Queue, Record, TopicSpec,
};
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::test_cluster::send_all;
use std::convert::Infallible;
use std::future::pending;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);

/// The queue, offset and body of each message delivered to a consumer, in order.
#[derive(Clone, Default)]
struct DeliveryLog(Arc<Mutex<Vec<(Queue, u64, String)>>>);

impl DeliveryLog {
    fn add(&self, record: &Record) {
        let body = String::from_utf8(record.body().to_vec()).unwrap();
        self.0.lock().unwrap().push((record.queue().clone(), record.offset(), body));
    }

    fn all(&self) -> Vec<(Queue, u64, String)> {
        self.0.lock().unwrap().clone()
    }

    fn sorted_bodies(&self) -> Vec<String> {
        let mut bodies: Vec<String> = self.all().into_iter().map(|(_, _, body)| body).collect();
        bodies.sort_unstable();
        bodies
    }

    fn clear(&self) {
        self.0.lock().unwrap().clear();
    }
}

/// Lets a fixed time pass, where there is no condition to wait for.
async fn let_time_pass(time: Duration) {
    let _ = tokio::time::timeout(time, pending::<()>()).await;
}

async fn create_test_topic(client: &Client, name: &str, queues: u32) {
    client.admin().create_topic(TopicSpec::new(name).queues(queues)).await.unwrap();
}

async fn send(client: &Client, topic: &str, bodies: impl IntoIterator<Item = String>) {
    let producer = client.producer("tests").build().await.unwrap();
    send_all(&producer, bodies.into_iter().map(|body| Message::new(topic, body))).await;
    producer.close(CLOSE_TIMEOUT).await.unwrap();
}

fn numbered_bodies(range: std::ops::Range<u32>) -> impl Iterator<Item = String> {
    range.map(|n| format!("{n:05}"))
}

/// Starts a push consumer that records every message in `seen`, and never fails.
async fn start_recording_member(
    client: &Client,
    group: &str,
    topic: &str,
    seen: &DeliveryLog,
) -> PushConsumer {
    let sink = seen.clone();
    let consumer = client.push_consumer(group).subscribe(topic, Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).listen(move |record| {
        sink.add(&record);
        async { Ok::<(), Infallible>(()) }
    });
    consumer.await.unwrap()
}

async fn committed_total(client: &Client, group: &str) -> u64 {
    let lag = client.admin().lag(group).await.unwrap();
    let counted = lag.iter().filter(|lag| !lag.queue.topic.starts_with('%'));
    counted.filter_map(|lag| lag.committed).sum()
}

async fn start_polling_member(client: &Client, group: &str, topic: &str) -> PullConsumer {
    let builder = client.pull_consumer(group).subscribe(topic, Filter::all());
    builder.from(ConsumeFrom::First).build().await.unwrap()
}

/// Polls until `count` records have arrived.
async fn poll_all(consumer: &mut PullConsumer, count: usize) -> Vec<Record> {
    let mut all = Vec::new();
    let started = Instant::now();
    while all.len() < count {
        all.extend(consumer.poll(Duration::from_millis(100)).await.unwrap());
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} of {count} came", all.len());
    }
    all
}
