//! The readers that all clients of the gateway share: one for each RingMQ topic that a subscription needs.
//! They belong to no group, and begin at the end of the topic.
//!
//! Invariants:
//! - a reader delivers everything that is stored after [`SharedTopicReader::start`] has returned, also by a
//!   broker that it reaches later. There it begins early, and subscriptions leave out what is older
//!   than they are;
//! - a subscription begins where the brokers say that the queues end, because a reader may lag.

use super::MqttGateway;
use super::index::CatchUpIndexes;
use futures_util::future::join_all;
use ringmq::{ConsumeFrom, ErrorKind, Filter, PullConsumer, Queue, Result, SeekTo};
use ringmq_gateway_base::GATEWAY_NAME;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Longest wait for messages. That often, a reader looks for new queues.
const POLL_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff before a topic that does not exist, or cannot be read, is tried again.
const RETRY_BACKOFF: Duration = Duration::from_secs(1);
/// A broker's clock may be this far behind.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// The first subscription waits this long for the brokers of its topic.
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
/// Timeout of the query for a queue's end offset.
const END_OFFSET_TIMEOUT: Duration = Duration::from_secs(1);
/// Messages that are fetched ahead of the clients.
const PREFETCH_MAX: usize = 1_024;
/// Bytes that are prefetched for each queue.
const PREFETCH_BYTES: usize = 4 << 20;

/// Reads one RingMQ topic for all MQTT clients of the gateway.
#[derive(Default)]
pub(crate) struct SharedTopicReader {
    /// The read loop, which the first subscription starts.
    task: OnceCell<AbortHandle>,
    /// The next offset of each queue.
    next_offsets: Mutex<HashMap<Queue, u64>>,
    /// The topic id that each queue's offset refers to. It changes only while `next_offsets` is
    /// locked.
    topic_ids: Mutex<HashMap<Queue, u32>>,
    pub(crate) indexes: Arc<CatchUpIndexes>,
    /// The last known end offsets. Locked while the brokers are queried.
    cached_end_offsets: tokio::sync::Mutex<TopicEndOffsets>,
}

/// The end offsets of a topic's queues.
#[derive(Default, Clone)]
pub(crate) struct TopicEndOffsets {
    queried_at: Option<Instant>,
    pub(crate) offsets: Vec<(Queue, u64)>,
    /// The brokers that did not report the end of all their queues.
    pub(crate) unresponsive_brokers: HashSet<Arc<str>>,
}

impl Drop for SharedTopicReader {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl SharedTopicReader {
    /// Locks the positions. While the guard is held, no message is delivered to clients.
    pub(crate) fn next_offsets(&self) -> MutexGuard<'_, HashMap<Queue, u64>> {
        self.next_offsets.lock().expect("nothing panics with it locked")
    }

    /// Locks the ids of the topics, after the positions.
    pub(crate) fn topic_ids(&self) -> MutexGuard<'_, HashMap<Queue, u32>> {
        self.topic_ids.lock().expect("nothing panics with it locked")
    }

    /// Records the topic ids of queues that are new to the reader.
    fn record_topic_ids(&self, mqtt: &MqttGateway, next: &HashMap<Queue, u64>) {
        let mut ids = self.topic_ids();
        for queue in next.keys() {
            if !ids.contains_key(queue) {
                let routed = ringmq::gateway::routed_topic_id(&mqtt.client, queue);
                ids.extend(routed.map(|id| (queue.clone(), id)));
            }
        }
    }

    /// The end offsets of the topic's queues, at some moment after `not_before`.
    pub(crate) async fn end_offsets(
        &self,
        mqtt: &MqttGateway,
        topic: &Arc<str>,
        not_before: Instant,
    ) -> TopicEndOffsets {
        let mut ends = self.cached_end_offsets.lock().await;
        if ends.queried_at.is_none_or(|queried_at| queried_at < not_before) {
            let mut found =
                TopicEndOffsets { queried_at: Some(Instant::now()), ..TopicEndOffsets::default() };
            let mut queues = ringmq::gateway::known_queues(&mqtt.client, topic);
            if queues.is_empty() {
                queues.extend(self.next_offsets().keys().cloned());
            }
            let end =
                |queue| timeout(END_OFFSET_TIMEOUT, mqtt.admin.find_offset(queue, SeekTo::Last));
            let responses = join_all(queues.iter().map(end)).await;
            for (queue, end) in queues.into_iter().zip(responses) {
                match end {
                    Ok(Ok(end)) => found.offsets.push((queue, end)),
                    _ => _ = found.unresponsive_brokers.insert(queue.broker),
                }
            }
            *ends = found;
        }
        ends.clone()
    }

    /// Starts reading, if it does not yet.
    pub(crate) async fn start(
        self: &Arc<Self>,
        mqtt: &Arc<MqttGateway>,
        topic: &Arc<str>,
    ) -> Result<()> {
        let starting = || async {
            let consumer = match open_at_end(mqtt, topic).await {
                Ok(consumer) => consumer,
                // The topic is read once it exists, or its brokers are back.
                Err(error) if error.kind() == ErrorKind::NotFound || error.is_retryable() => None,
                Err(error) => return Err(error),
            };
            if let Some(consumer) = &consumer {
                let mut next = self.next_offsets();
                next.extend(consumer.positions());
                self.record_topic_ids(mqtt, &next);
            }
            let mqtt = Arc::downgrade(mqtt);
            let reader = Arc::downgrade(self);
            let task = tokio::spawn(read_loop(mqtt, reader, Arc::clone(topic), consumer));
            Ok(task.abort_handle())
        };
        self.task.get_or_try_init(starting).await.map(drop)
    }
}

/// Opens a consumer at the end of a topic, which is auto-created if the brokers allow it. `None`:
/// they did not respond in time.
async fn open_at_end(mqtt: &MqttGateway, topic: &Arc<str>) -> Result<Option<PullConsumer>> {
    // A creation that is cancelled half-way would leave a topic whose queues are not fixed.
    let creating = tokio::spawn(
        mqtt.own_client.ordered_producer(GATEWAY_NAME, &mqtt.config).topic(&**topic).build(),
    );
    let opening = async {
        creating.await.ok().transpose()?;
        open_consumer(mqtt, topic, ConsumeFrom::Last).await
    };
    timeout(OPEN_TIMEOUT, opening).await.ok().transpose()
}

async fn open_consumer(
    mqtt: &MqttGateway,
    topic: &Arc<str>,
    from: ConsumeFrom,
) -> Result<PullConsumer> {
    let consumer = mqtt.client.pull_consumer("").assign_topic(Arc::clone(topic), Filter::all());
    let consumer = consumer.max_waiting(PREFETCH_MAX).max_waiting_bytes(PREFETCH_BYTES);
    consumer.from(from).build().await
}

/// Hands messages to clients for as long as the reader exists.
async fn read_loop(
    mqtt: Weak<MqttGateway>,
    reader: Weak<SharedTopicReader>,
    topic: Arc<str>,
    mut consumer: Option<PullConsumer>,
) {
    let since = SystemTime::now() - CLOCK_SKEW;
    let mut last_discovery = Instant::now();
    loop {
        let Some(active) = &mut consumer else {
            tokio::time::sleep(RETRY_BACKOFF).await;
            let Some(mqtt) = mqtt.upgrade() else { return };
            // The topic is new, or its brokers were offline.
            consumer = open_consumer(&mqtt, &topic, ConsumeFrom::Time(since)).await.ok();
            continue;
        };
        let polled = active.poll(POLL_TIMEOUT).await;
        let (Some(mqtt), Some(reader)) = (mqtt.upgrade(), reader.upgrade()) else { return };
        match polled {
            Ok(records) => {
                mqtt.deliver(&reader, &records);
                // Sessions may have a backlog in a queue that gets no new message.
                if last_discovery.elapsed() >= POLL_TIMEOUT {
                    last_discovery = Instant::now();
                    let mut next = reader.next_offsets();
                    mqtt.add_new_reader_queues(&mut next, active.positions());
                    reader.record_topic_ids(&mqtt, &next);
                }
            }
            Err(error) => {
                tracing::warn!(%error, %topic, "messages for MQTT clients cannot be read");
                tokio::time::sleep(RETRY_BACKOFF).await;
            }
        }
    }
}
