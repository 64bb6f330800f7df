//! The readers that all clients of the gateway share: one for each RingMQ topic that a subscription needs.
//! They belong to no group, and begin at the end of the topic.
//!
//! Invariants:
//! - a subscription is acknowledged when its readers know where the topic's queues end. So the client
//!   misses nothing that was acknowledged to a publisher afterwards;
//! - it begins where the brokers say that they end, because a reader may lag.

use super::Mqtt;
use super::index::Indexes;
use crate::base::NAME;
use futures_util::future::join_all;
use ringmq::{Admin, ConsumeFrom, ErrorKind, Filter, PullConsumer, Queue, Result, SeekTo};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::time::{Duration, Instant, SystemTime};
use tokio::sync::OnceCell;
use tokio::task::AbortHandle;
use tokio::time::timeout;

/// Longest wait for messages. Afterwards it is only asked again.
const POLL: Duration = Duration::from_secs(30);
/// Pause before a topic that does not exist, or cannot be read, is tried again.
const PAUSE: Duration = Duration::from_secs(1);
/// A broker's clock may be this far behind.
const CLOCK_SKEW: Duration = Duration::from_secs(60);
/// New subscriptions wait this long for a broker that goes offline, which is enough for a failover.
const OUTAGE: Duration = Duration::from_secs(10);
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
    pub(crate) indexes: Arc<Indexes>,
    /// Locked while the brokers are asked.
    ends: tokio::sync::Mutex<Ends>,
}

/// Where the queues of a topic ended.
#[derive(Default)]
struct Ends {
    asked: Option<Instant>,
    offsets: HashMap<Queue, u64>,
    /// Since when some broker has not responded.
    failing: Option<Instant>,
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

    /// Where the queues end that the reader knows. For a broker that has not responded for [`OUTAGE`], it
    /// is where the reader is.
    pub(crate) async fn ends(&self, admin: &Admin) -> HashMap<Queue, u64> {
        let called = Instant::now();
        let mut ends = self.ends.lock().await;
        // A request that began after this call serves it, too.
        while ends.asked.is_none_or(|asked| asked < called) {
            let begun = Instant::now();
            let queues: Vec<Queue> = self.next().keys().cloned().collect();
            let end = async |queue: Queue| {
                let end = timeout(ANSWER, admin.find_offset(&queue, SeekTo::Last)).await.ok()?;
                match end {
                    Err(error) if error.kind() == ErrorKind::NotFound => Some((queue, 0)),
                    end => Some((queue, end.ok()?)),
                }
            };
            let found = join_all(queues.into_iter().map(end)).await;
            ends.failing = found.contains(&None).then(|| ends.failing.unwrap_or(begun));
            if ends.failing.is_some_and(|since| since.elapsed() < OUTAGE) {
                tokio::time::sleep(ANSWER / 10).await;
                continue;
            }
            (ends.asked, ends.offsets) = (Some(begun), found.into_iter().flatten().collect());
        }
        let end = |queue: &Queue| ends.offsets.get(queue).copied().unwrap_or(0);
        self.next().iter().map(|(queue, next)| (queue.clone(), end(queue).max(*next))).collect()
    }

    /// Starts reading, if it does not yet.
    pub(crate) async fn start(self: &Arc<Self>, mqtt: &Arc<Mqtt>, topic: &Arc<str>) -> Result<()> {
        let starting = || async {
            let consumer = match begin(mqtt, topic).await {
                Ok(consumer) => Some(consumer),
                // Whoever creates it sends the first message.
                Err(error) if error.kind() == ErrorKind::NotFound => None,
                Err(error) => return Err(error),
            };
            if let Some(consumer) = &consumer {
                self.next().extend(consumer.positions());
            }
            let (mqtt, reader) = (Arc::downgrade(mqtt), Arc::downgrade(self));
            let task = tokio::spawn(read(mqtt, reader, Arc::clone(topic), consumer));
            Ok(task.abort_handle())
        };
        self.task.get_or_try_init(starting).await.map(drop)
    }
}

/// Begins at the end of a topic. Creates the topic if the brokers want that.
async fn begin(mqtt: &Mqtt, topic: &Arc<str>) -> Result<PullConsumer> {
    mqtt.own.ordered(NAME, &mqtt.config).topic(&**topic).build().await?;
    open(mqtt, topic, ConsumeFrom::Last).await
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
    loop {
        let Some(open_consumer) = &mut consumer else {
            tokio::time::sleep(PAUSE).await;
            let Some(mqtt) = mqtt.upgrade() else { return };
            // The topic is new, or the name servers knew nothing of its offline broker.
            consumer = open(&mqtt, &topic, ConsumeFrom::Time(since)).await.ok();
            continue;
        };
        let polled = open_consumer.poll(POLL).await;
        let (Some(mqtt), Some(reader)) = (mqtt.upgrade(), reader.upgrade()) else { return };
        match polled {
            Ok(records) => mqtt.deliver(&reader, &records),
            Err(error) => {
                tracing::warn!(%error, %topic, "messages for MQTT clients cannot be read");
                tokio::time::sleep(PAUSE).await;
            }
        }
    }
}
