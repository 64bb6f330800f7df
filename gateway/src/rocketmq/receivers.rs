//! The consumers that receive for clients: one for each user, group, topic and filter, which all its
//! clients share. They know nothing that a restart would lose.

use crate::base::users::Agent;
use crate::rocketmq::RocketMq;
use ringmq::{ConsumeFrom, Error, Filter, Queue, Result, SimpleConsumer};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::OnceCell;

/// How long a consumer may take to give back what nobody received from it.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// What a client wants.
#[derive(Debug, Clone)]
pub(crate) struct Wanted {
    pub(crate) group: String,
    pub(crate) topic: String,
    pub(crate) filter: Filter,
    /// How long messages are hidden from others.
    pub(crate) invisible: Duration,
    /// A new group begins with the first message, however old the topic is.
    pub(crate) from_first: bool,
}

/// Why a client cannot receive.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NoReceiver {
    #[error("clients receive for {0} groups and topics, which is the limit")]
    Full(usize),
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// Agent, group, topic, filter, and for how long messages are hidden.
type Key = (Arc<str>, String, String, String, Duration);

struct Receiver {
    consumer: Arc<OnceCell<SimpleConsumer>>,
    used: Instant,
}

/// See the module.
#[derive(Default)]
pub(crate) struct Receivers {
    all: Mutex<HashMap<Key, Receiver>>,
}

impl Receivers {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Receiver>> {
        self.all.lock().expect("nothing panics with it locked")
    }

    /// Returns the consumer for this. The first one of a group begins the group.
    pub(crate) async fn get(
        &self,
        rocketmq: &RocketMq,
        agent: &Agent,
        wanted: &Wanted,
    ) -> std::result::Result<SimpleConsumer, NoReceiver> {
        let Wanted { group, topic, filter, invisible, .. } = wanted;
        filter.check()?;
        let who = Arc::clone(&agent.name);
        let key = (who, group.clone(), topic.clone(), filter.expression(), *invisible);
        let cell = {
            let (mut all, max) = (self.lock(), rocketmq.config.receivers_max);
            if all.len() >= max && !all.contains_key(&key) {
                return Err(NoReceiver::Full(max));
            }
            let new = || Receiver { consumer: Arc::default(), used: Instant::now() };
            let receiver = all.entry(key).or_insert_with(new);
            receiver.used = Instant::now();
            Arc::clone(&receiver.consumer)
        };
        Ok(cell.get_or_try_init(|| build(rocketmq, agent, wanted)).await?.clone())
    }

    /// Closes consumers from which nobody has received for this long.
    pub(crate) fn expire(&self, after: Duration) {
        self.close(|_, receiver| receiver.used.elapsed() > after);
    }

    /// Closes the consumers of a group that has no clients any more.
    pub(crate) fn close_group(&self, group: &str) {
        self.close(|(_, of, ..), _| of == group);
    }

    fn close(&self, ends: impl Fn(&Key, &Receiver) -> bool) {
        for (_, receiver) in self.lock().extract_if(|key, receiver| ends(key, receiver)) {
            let Some(consumer) = receiver.consumer.get().cloned() else { continue };
            tokio::spawn(async move {
                if let Err(error) = consumer.close(CLOSE_LIMIT).await {
                    tracing::debug!(%error, "messages will be redelivered after their invisible \
                                             time");
                }
            });
        }
    }
}

async fn build(rocketmq: &RocketMq, agent: &Agent, wanted: &Wanted) -> Result<SimpleConsumer> {
    let Wanted { group, topic, filter, invisible, from_first } = wanted;
    let is_first = *from_first || is_young(rocketmq, topic).await?;
    let from = if is_first { ConsumeFrom::First } else { ConsumeFrom::Last };
    let consumer = agent.client.simple_consumer(group).subscribe(topic, filter.clone());
    consumer.invisible_for(*invisible).from(from).build().await
}

/// Whether a new group gets all messages of a topic.
async fn is_young(rocketmq: &RocketMq, topic: &str) -> Result<bool> {
    for broker in ringmq::gateway::by_name(&rocketmq.admin.route(topic).await?).brokers {
        let own = |id| Queue::new(topic, Arc::clone(&broker.broker), id);
        for queue in (0..broker.read_queues).map(own) {
            if !rocketmq.is_young(&queue).await? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}
