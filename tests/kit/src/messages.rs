//! What many tests do with a client: create, send, wait and read back. Each panics if it fails.

use crate::wait::{WAIT_TIMEOUT, WaitDeadline};
use ringmq::{
    Admin, Client, ConsumeFrom, Filter, Message, Producer, PullConsumer, PullConsumerBuilder,
    PushConsumerBuilder, Queue, QueueStats, Record, SendReceipt, SimpleConsumerBuilder, TopicSpec,
};
use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

/// Creates a topic with this number of queues on each broker.
pub async fn create_topic(client: &Client, name: &str, queues: u32) {
    let spec = TopicSpec::new(name).queues(queues);
    client.admin().create_topic(spec).await.expect("the topic is created");
}

/// Sends these messages with a producer of their own, and waits for all acknowledgements.
pub async fn send_messages(
    client: &Client,
    messages: impl IntoIterator<Item = Message>,
) -> Vec<SendReceipt> {
    let producer = client.producer("sender").build().await.expect("the client works");
    let receipts = send_all(&producer, messages).await;
    producer.close(WAIT_TIMEOUT).await.expect("nothing is left to send");
    receipts
}

/// Sends a message for each of these texts or numbers, and waits for all acknowledgements.
pub async fn send_bodies(
    client: &Client,
    topic: &str,
    bodies: impl IntoIterator<Item = impl ToString>,
) -> Vec<SendReceipt> {
    let messages = bodies.into_iter().map(|body| Message::new(topic, body.to_string()));
    send_messages(client, Vec::from_iter(messages)).await
}

/// A message's body as text.
pub fn body_text(record: &Record) -> String {
    String::from_utf8_lossy(record.body()).into_owned()
}

/// The number that is a message's body.
pub fn body_number(record: &Record) -> u64 {
    crate::numbered::number_of(record).expect("the body is a number")
}

/// The bodies of [`read_topic`] as text, queue by queue.
pub async fn stored_bodies(client: &Client, topic: &str) -> Vec<String> {
    read_topic(client, topic).await.values().flatten().map(body_text).collect()
}

/// The sum of a consumer group's committed offsets.
pub async fn committed_total(client: &Client, group: &str) -> u64 {
    let queues = client.admin().lag(group).await.expect("the group is there");
    queues.iter().filter_map(|queue| queue.committed).sum()
}

/// The messages that a consumer group has yet to consume.
pub async fn lag_total(client: &Client, group: &str) -> u64 {
    let queues = client.admin().lag(group).await.expect("the group is there");
    queues.iter().map(|queue| queue.messages).sum()
}

/// Waits until `count` brokers are registered.
pub async fn wait_for_brokers(client: &Client, count: usize) {
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, "the brokers register");
    while client.admin().brokers().await.map_or(0, |brokers| brokers.len()) < count {
        deadline.back_off(&format!("({count} are expected)")).await;
    }
}

/// Waits until a topic's route has a broker: one that has just started registers its topics only
/// when it is ready.
pub async fn wait_for_topic(client: &Client, topic: &str) {
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, "the topic is known");
    let is_known = async || {
        // The topic is known while its broker is offline too, so check for a broker.
        client.admin().route(topic).await.is_ok_and(|route| !route.brokers.is_empty())
    };
    while !is_known().await {
        deadline.back_off(&topic).await;
    }
}

/// Sends these messages, and waits for all acknowledgements.
pub async fn send_all(
    producer: &Producer,
    messages: impl IntoIterator<Item = Message>,
) -> Vec<SendReceipt> {
    let mut deliveries = Vec::new();
    let mut receipts = Vec::new();
    for message in messages {
        deliveries.push(producer.enqueue(message).await.expect("it may be sent"));
        if deliveries.len() == 500 {
            for delivery in deliveries.drain(..) {
                receipts.push(delivery.await.expect("it is stored"));
            }
        }
    }
    for delivery in deliveries {
        receipts.push(delivery.await.expect("it is stored"));
    }
    receipts
}

/// Sends these messages, and waits for each acknowledgement before the next send.
pub async fn send_each(producer: &Producer, messages: impl IntoIterator<Item = Message>) {
    for message in messages {
        let _ = producer.send(message).await.expect("it is stored");
    }
}

/// A push consumer of a whole topic, whose group starts at the first message.
pub fn push_from_first(client: &Client, group: &str, topic: &str) -> PushConsumerBuilder {
    client.push_consumer(group).subscribe(topic, Filter::all()).from(ConsumeFrom::First)
}

/// A pull consumer of a whole topic, whose group starts at the first message.
pub fn pull_from_first(client: &Client, group: &str, topic: &str) -> PullConsumerBuilder {
    client.pull_consumer(group).subscribe(topic, Filter::all()).from(ConsumeFrom::First)
}

/// A simple consumer of a whole topic, whose group starts at the first message.
pub fn pop_from_first(client: &Client, group: &str, topic: &str) -> SimpleConsumerBuilder {
    client.simple_consumer(group).subscribe(topic, Filter::all()).from(ConsumeFrom::First)
}

/// Polls until `count` records have arrived.
pub async fn poll_all(consumer: &mut PullConsumer, count: usize) -> Vec<Record> {
    let mut all = Vec::new();
    let started = Instant::now();
    while all.len() < count {
        all.extend(consumer.poll(Duration::from_millis(100)).await.expect("it goes on"));
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} of {count} came", all.len());
    }
    all
}

/// The min and max offset of each queue of a topic. The max offset is the next to be assigned.
pub async fn queue_bounds(client: &Client, topic: &str) -> BTreeMap<Queue, (u64, u64)> {
    let stats = client.admin().topic_stats(topic).await.expect("the topic is there");
    stats.into_iter().map(|stat| (stat.queue, (stat.min_offset, stat.max_offset))).collect()
}

/// Everything that a topic holds, queue by queue in the order in which a consumer gets it.
pub async fn read_topic(client: &Client, topic: &str) -> BTreeMap<u32, Vec<Record>> {
    let bounds = queue_bounds(client, topic).await;
    read_queues(client, bounds.into_iter().map(|(queue, (_, end))| (queue, end))).await
}

/// Reads these queues from their first offsets up to the given ones.
pub async fn read_queues(
    client: &Client,
    queues: impl IntoIterator<Item = (Queue, u64)>,
) -> BTreeMap<u32, Vec<Record>> {
    static READS: AtomicU64 = AtomicU64::new(0);
    // A group of its own, so that it begins at the first offset.
    let group = format!("reads-{}", READS.fetch_add(1, Ordering::Relaxed));
    let queues: Vec<(Queue, u64)> = queues.into_iter().collect();
    let deadline = WaitDeadline::after(WAIT_TIMEOUT, "the queues are online");
    let mut consumer = loop {
        let mut consumer = client.pull_consumer(&group).from(ConsumeFrom::First);
        for (queue, _) in &queues {
            consumer = consumer.assign(queue.clone(), Filter::all());
        }
        match consumer.build().await {
            // The client's cached route learns of a broker's return later than a query does.
            Err(error) if error.is_retryable() => deadline.back_off(&error).await,
            built => break built.expect("the queues can be read"),
        }
    };
    let mut read: BTreeMap<u32, Vec<Record>> = BTreeMap::new();
    // Only a lack of progress times out: a long run leaves more than a busy machine reads in that
    // time.
    let mut last_read = Instant::now();
    loop {
        for record in consumer.poll(Duration::from_millis(50)).await.expect("it goes on") {
            last_read = Instant::now();
            read.entry(record.queue().id).or_default().push(record);
        }
        let at: BTreeMap<Queue, u64> = consumer.positions().into_iter().collect();
        if queues.iter().all(|(queue, end)| at.get(queue).is_some_and(|at| at >= end)) {
            break;
        }
        assert!(last_read.elapsed() < WAIT_TIMEOUT, "it stands at {at:?}, {queues:?} are there");
    }
    consumer.close(WAIT_TIMEOUT).await.expect("it ends");
    read
}

/// All messages of a topic, queue by queue. Unlike [`read_topic`], it creates no consumer group.
pub async fn pull_topic(client: &Client, topic: &str) -> ringmq::Result<Vec<Record>> {
    let admin = client.admin();
    let mut records = Vec::new();
    for stats in admin.topic_stats(topic).await? {
        records.extend(pull_queue(&admin, &stats).await?);
    }
    Ok(records)
}

/// The messages of a queue, up to its end in `stats` or to the first that cannot be read.
pub async fn pull_queue(admin: &Admin, stats: &QueueStats) -> ringmq::Result<Vec<Record>> {
    let mut records = Vec::new();
    let mut offset = stats.min_offset;
    while offset < stats.max_offset {
        let pulled = admin.pull(&stats.queue, offset, 1000).await?;
        records.extend(pulled.records);
        if pulled.next_offset <= offset {
            break;
        }
        offset = pulled.next_offset;
    }
    Ok(records)
}
