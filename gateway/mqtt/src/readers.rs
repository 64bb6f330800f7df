//! The readers that all clients of the gateway share: one for each RingMQ topic that a subscription needs.
//! They belong to no group, and begin at the end of the topic.
//!
//! Invariants:
//! - a reader brings everything that is stored after [`Reader::start`] has returned, also by a broker that
//!   it reaches later. There it begins early, and subscriptions leave out what is older than they are;
//! - a subscription begins where the brokers say that the queues end, because a reader may lag.

use super::Mqtt;
use super::index::Indexes;
use futures_util::future::join_all;
use ringmq::{ConsumeFrom, ErrorKind, Filter, PullConsumer, Queue, Result, SeekTo};
use ringmq_gateway_base::NAME;
use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Longest wait for messages. That often, a reader looks for new queues.
const POLL: Duration = Duration::from_secs(1);
/// Pause before a topic that does not exist, or cannot be read, is tried again.
const PAUSE: Duration = Duration::from_secs(1);
/// A broker's clock may be this far behind.
pub(crate) const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// The first subscription waits this long for the brokers of its topic.
const OPENING: Duration = Duration::from_secs(3);
/// Longest wait for the end of a queue.
const ANSWER: Duration = Duration::from_secs(1);
/// Messages that are fetched ahead of the clients.
const WAITING_MAX: usize = 1_024;
/// Their bytes, for each queue.
const WAITING_BYTES: usize = 4 << 20;

/// See the module.
#[derive(Default)]
pub(crate) struct Reader {
    /// Runs since the first subscription was ready.
    task: OnceCell<AbortHandle>,
    /// The next offset of each queue.
    next: Mutex<HashMap<Queue, u64>>,
    /// The topic in which each of them counts. It changes only while `next` is locked.
    topic_ids: Mutex<HashMap<Queue, u32>>,
    pub(crate) indexes: Arc<Indexes>,
    /// Locked while the brokers are asked.
    ends: tokio::sync::Mutex<Ends>,
}

/// Where the queues of a topic ended.
#[derive(Default, Clone)]
pub(crate) struct Ends {
    asked: Option<Instant>,
    pub(crate) offsets: Vec<(Queue, u64)>,
    /// The brokers that did not say it for all of their queues.
    pub(crate) silent: HashSet<Arc<str>>,
}

impl Drop for Reader {
    fn drop(&mut self) {
        if let Some(task) = self.task.get() {
            task.abort();
        }
    }
}

impl Reader {
    /// Locks the positions: while somebody has them, no message is handed to clients.
    pub(crate) fn next(&self) -> MutexGuard<'_, HashMap<Queue, u64>> {
        self.next.lock().expect("nothing panics with it locked")
    }

    /// Locks the ids of the topics, after the positions.
    pub(crate) fn topic_ids(&self) -> MutexGuard<'_, HashMap<Queue, u32>> {
        self.topic_ids.lock().expect("nothing panics with it locked")
    }

    /// Notes the topics of queues that are new to the reader.
    fn identify(&self, mqtt: &Mqtt, next: &HashMap<Queue, u64>) {
        let mut ids = self.topic_ids();
        for queue in next.keys() {
            if !ids.contains_key(queue) {
                let routed = ringmq::gateway::routed_topic_id(&mqtt.client, queue);
                ids.extend(routed.map(|id| (queue.clone(), id)));
            }
        }
    }

    /// Where the queues of its topic ended, at some moment after `called`.
    pub(crate) async fn ends(&self, mqtt: &Mqtt, topic: &Arc<str>, called: Instant) -> Ends {
        let mut ends = self.ends.lock().await;
        if ends.asked.is_none_or(|asked| asked < called) {
            let mut found = Ends { asked: Some(Instant::now()), ..Ends::default() };
            let mut queues = ringmq::gateway::known_queues(&mqtt.client, topic);
            if queues.is_empty() {
                queues.extend(self.next().keys().cloned());
            }
            let end = |queue| timeout(ANSWER, mqtt.admin.find_offset(queue, SeekTo::Last));
            let answers = join_all(queues.iter().map(end)).await;
            for (queue, end) in queues.into_iter().zip(answers) {
                match end {
                    Ok(Ok(end)) => found.offsets.push((queue, end)),
                    _ => _ = found.silent.insert(queue.broker),
                }
            }
            *ends = found;
        }
        ends.clone()
    }

    /// Starts reading, if it does not yet.
    pub(crate) async fn start(self: &Arc<Self>, mqtt: &Arc<Mqtt>, topic: &Arc<str>) -> Result<()> {
        let starting = || async {
            let consumer = match begin(mqtt, topic).await {
                Ok(consumer) => consumer,
                // It is read when somebody has created it, or its brokers are back.
                Err(error) if error.kind() == ErrorKind::NotFound || error.is_retryable() => None,
                Err(error) => return Err(error),
            };
            if let Some(consumer) = &consumer {
                let mut next = self.next();
                next.extend(consumer.positions());
                self.identify(mqtt, &next);
            }
            let (mqtt, reader) = (Arc::downgrade(mqtt), Arc::downgrade(self));
            let task = tokio::spawn(read(mqtt, reader, Arc::clone(topic), consumer));
            Ok(task.abort_handle())
        };
        self.task.get_or_try_init(starting).await.map(drop)
    }
}

/// Begins at the end of a topic. Creates the topic if the brokers want that. `None`: they are silent.
async fn begin(mqtt: &Mqtt, topic: &Arc<str>) -> Result<Option<PullConsumer>> {
    // A creation that is given up half-way would leave a topic that is not fixed.
    let creating = tokio::spawn(mqtt.own.ordered(NAME, &mqtt.config).topic(&**topic).build());
    let opening = async {
        creating.await.ok().transpose()?;
        open(mqtt, topic, ConsumeFrom::Last).await
    };
    timeout(OPENING, opening).await.ok().transpose()
}

async fn open(mqtt: &Mqtt, topic: &Arc<str>, from: ConsumeFrom) -> Result<PullConsumer> {
    let consumer = mqtt.client.pull_consumer("").assign_topic(Arc::clone(topic), Filter::all());
    let consumer = consumer.max_waiting(WAITING_MAX).max_waiting_bytes(WAITING_BYTES);
    consumer.from(from).build().await
}

/// Hands messages to clients for as long as the reader exists.
async fn read(
    mqtt: Weak<Mqtt>,
    reader: Weak<Reader>,
    topic: Arc<str>,
    mut consumer: Option<PullConsumer>,
) {
    let since = SystemTime::now() - CLOCK_SKEW;
    let mut looked = Instant::now();
    loop {
        let Some(open_consumer) = &mut consumer else {
            tokio::time::sleep(PAUSE).await;
            let Some(mqtt) = mqtt.upgrade() else { return };
            // The topic is new, or its brokers were offline.
            consumer = open(&mqtt, &topic, ConsumeFrom::Time(since)).await.ok();
            continue;
        };
        let polled = open_consumer.poll(POLL).await;
        let (Some(mqtt), Some(reader)) = (mqtt.upgrade(), reader.upgrade()) else { return };
        match polled {
            Ok(records) => {
                mqtt.deliver(&reader, &records);
                // Sessions may have a backlog in a queue that gets no new message.
                if looked.elapsed() >= POLL {
                    looked = Instant::now();
                    let mut next = reader.next();
                    mqtt.discover(&mut next, open_consumer.positions());
                    reader.identify(&mqtt, &next);
                }
            }
            Err(error) => {
                tracing::warn!(%error, %topic, "messages for MQTT clients cannot be read");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
