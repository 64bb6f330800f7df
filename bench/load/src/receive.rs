//! The consumers of a run.

use std::collections::HashMap;
use std::convert::Infallible;
use std::future::ready;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context as _, bail};
use ringmq::{
    Client, ConsumeFrom, Filter, PullConsumer, PushConsumer, Queue, QueueStats, Record, SeekTo,
};

use crate::run::LoadRun;

/// Polling interval while waiting for a condition.
const CHECK_INTERVAL: Duration = Duration::from_millis(20);
/// A topic that delivers nothing for this long counts as drained.
const IDLE_TIMEOUT: Duration = Duration::from_secs(15);
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_TIMEOUT: Duration = Duration::from_millis(500);
const RECORDS_PER_POLL: usize = 4096;

/// Settings of a run's push consumer.
#[derive(Debug, Clone)]
pub struct PushSettings {
    /// The consumer group.
    pub group: String,
    /// The subscribed topic.
    pub topic: String,
    /// The offset that it starts from.
    pub from: ConsumeFrom,
    /// Max concurrent listener calls.
    pub concurrency: usize,
    /// Max messages per queue that the client buffers.
    pub max_buffered_per_queue: usize,
}

/// Identifies a subscription within a run, and so its checker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SubscriptionIndex {
    /// Index of the topic.
    pub topic: usize,
    /// Index of the subscription within the topic.
    pub subscription: usize,
}

/// Starts a push consumer that passes each message to the run, and waits until it owns `queues`
/// queues.
pub async fn start_push_consumer(
    client: &Client,
    run: &Arc<LoadRun>,
    settings: &PushSettings,
    queues: usize,
) -> anyhow::Result<PushConsumer> {
    start_push_consumer_for(client, run, settings, queues, SubscriptionIndex::default()).await
}

/// Like [`start_push_consumer`], for one of several subscriptions.
pub async fn start_push_consumer_for(
    client: &Client,
    run: &Arc<LoadRun>,
    settings: &PushSettings,
    queues: usize,
    index: SubscriptionIndex,
) -> anyhow::Result<PushConsumer> {
    let listener_run = Arc::clone(run);
    let consumer = client
        .push_consumer(settings.group.as_str())
        .subscribe(settings.topic.as_str(), Filter::all())
        .from(settings.from)
        .concurrency(settings.concurrency)
        .max_waiting(settings.max_buffered_per_queue)
        .listen(move |record: Record| {
            listener_run.record_received_by(index.topic, index.subscription, &record);
            ready(Ok::<(), Infallible>(()))
        })
        .await
        .with_context(|| format!("starting the consumer group {}", settings.group))?;
    let start = Instant::now();
    while consumer.queues().len() < queues {
        if start.elapsed() > IDLE_TIMEOUT {
            bail!(
                "the group {} got {} of {queues} queues in {IDLE_TIMEOUT:?}",
                settings.group,
                consumer.queues().len()
            );
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
    Ok(consumer)
}

/// Waits until every acknowledged message is received, or deliveries stop.
pub async fn wait_for_acked_messages(run: &LoadRun) {
    let mut last = (run.progress(), Instant::now());
    while run.acked_but_not_received() > 0 {
        let now = run.progress();
        if now.received != last.0.received {
            last = (now, Instant::now());
        } else if last.1.elapsed() > IDLE_TIMEOUT {
            return;
        }
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}

/// Reads the messages between two snapshots of a topic's queue offsets, and passes them to `run`.
/// Other groups may read there too.
pub async fn read_between(
    client: &Client,
    run: &LoadRun,
    from: &[QueueStats],
    to: &[QueueStats],
) -> anyhow::Result<()> {
    read_topic_between(client, run, 0, from, to).await
}

/// Like [`read_between`], for one of several topics.
pub async fn read_topic_between(
    client: &Client,
    run: &LoadRun,
    topic: usize,
    from: &[QueueStats],
    to: &[QueueStats],
) -> anyhow::Result<()> {
    let starts: HashMap<&Queue, u64> = from.iter().map(|q| (&q.queue, q.max_offset)).collect();
    let start_of = |queue: &Queue| starts.get(queue).copied().unwrap_or(0);
    let ranges: Vec<(&Queue, u64, u64)> = to
        .iter()
        .map(|q| (&q.queue, start_of(&q.queue), q.max_offset))
        .filter(|(_, start, end)| start < end)
        .collect();
    if ranges.is_empty() {
        return Ok(());
    }
    let group = format!("bench-check-{:x}-{topic}", run.id);
    let mut builder = client.pull_consumer(group.as_str());
    for (queue, start, _) in &ranges {
        builder = builder.assign((*queue).clone(), Filter::all());
        run.checker_of(topic, 0).set_start_offset(&queue.broker, queue.id, *start);
    }
    let mut consumer = builder
        .from(ConsumeFrom::First)
        .max_records(RECORDS_PER_POLL)
        .build()
        .await
        .context("starting the consumer that checks what was stored")?;
    for (queue, start, _) in &ranges {
        consumer.seek(queue, SeekTo::Offset(*start)).await.context("going to the run's start")?;
    }
    let ends = ranges.iter().map(|(queue, _, end)| ((*queue).clone(), *end)).collect();
    let read = read_topic_to(&mut consumer, run, topic, ends, u64::MAX).await;
    consumer.close(CLOSE_TIMEOUT).await.context("closing the checking consumer")?;
    client.admin().delete_group(&group).await.context("removing the checking consumer's group")?;
    read
}

/// Passes records to `run` until every queue has reached its end, or polls have returned at least
/// `count` records.
pub async fn read_to_offsets(
    consumer: &mut PullConsumer,
    run: &LoadRun,
    end_offsets: HashMap<Queue, u64>,
    count: u64,
) -> anyhow::Result<()> {
    read_topic_to(consumer, run, 0, end_offsets, count).await
}

async fn read_topic_to(
    consumer: &mut PullConsumer,
    run: &LoadRun,
    topic: usize,
    mut end_offsets: HashMap<Queue, u64>,
    count: u64,
) -> anyhow::Result<()> {
    let mut last = Instant::now();
    end_offsets.retain(|_, end| *end > 0);
    let mut polled = 0;
    while !end_offsets.is_empty() && polled < count {
        let records = consumer.poll(POLL_TIMEOUT).await.context("reading what was stored")?;
        if records.is_empty() {
            if last.elapsed() > IDLE_TIMEOUT {
                // The checker reports what is lost.
                return Ok(());
            }
            continue;
        }
        last = Instant::now();
        for record in &records {
            run.record_received_by(topic, 0, record);
            polled += 1;
        }
        // Only the last record of a queue can reach its end, and a poll may have records of many
        // queues.
        for record in &records {
            if end_offsets.get(record.queue()).is_some_and(|end| record.offset() + 1 >= *end) {
                end_offsets.remove(record.queue());
            }
        }
    }
    Ok(())
}
