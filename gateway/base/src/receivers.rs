//! The consumers that receive for clients: one for each user, group, topic and filter, which all its
//! clients share. They know nothing that a restart would lose.
//!
//! Invariant: a consumer that no client asks keeps no message. Its client may have gone on to another
//! gateway, filter or invisible time.

use crate::Base;
use crate::users::Agent;
use ringmq::{
    ConsumeFrom, Error, ErrorKind, Filter, Queue, Received, Result, SeekTo, SimpleConsumer,
};
use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, watch};

/// How long a consumer may take to give back what nobody received from it.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);

/// A consumer that is not asked for this long releases its prefetched messages.
const IDLE: Duration = Duration::from_millis(500);

/// What a client wants.
#[derive(Debug, Clone)]
pub struct Subscription {
    pub group: String,
    pub topic: String,
    pub filter: Filter,
    /// How long messages are hidden from others.
    pub invisible: Duration,
    /// Where a new group starts. `None`: as in RocketMQ, at the first message only if the topic is young.
    pub from: Option<ConsumeFrom>,
}

/// Why a client cannot receive.
#[derive(Debug, thiserror::Error)]
pub enum NoReceiver {
    #[error(
        "clients use {0} combinations of user, group, topic, filter and invisible time, which is the \
         limit (receivers_max); unused ones expire after client_expiry"
    )]
    Full(usize),
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// Requests with the same key share a consumer.
#[derive(Clone, PartialEq, Eq, Hash)]
struct Key {
    agent: Arc<str>,
    group: String,
    topic: String,
    expression: String,
    /// A tag can look like SQL.
    is_tags: bool,
    invisible: Duration,
    /// It applies again after the group was deleted.
    is_from_last: bool,
}

/// A consumer that clients share.
#[derive(Clone)]
pub struct SharedConsumer {
    consumer: SimpleConsumer,
    /// How many requests wait for it.
    calls: watch::Sender<usize>,
}

/// Counts a request, also one that is dropped.
struct Counted<'a>(&'a watch::Sender<usize>);

impl Drop for Counted<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|calls| *calls -= 1);
    }
}

impl SharedConsumer {
    /// Returns the next messages, or none after `wait`.
    pub async fn receive(&self, most: usize, wait: Duration) -> Result<Vec<Received>> {
        self.calls.send_modify(|calls| *calls += 1);
        let _counted = Counted(&self.calls);
        match self.consumer.receive(most, wait).await {
            // The last client of the group has left. Another one asks again, and begins anew.
            Err(error) if error.kind() == ErrorKind::Closed => Ok(Vec::new()),
            received => received,
        }
    }

    /// Releases messages. Those for which that fails are redelivered after their invisible time.
    pub async fn give_back(&self, messages: Vec<Received>) {
        drop(self.consumer.give_back(messages).await);
    }
}

/// Lets a consumer rest whenever it is idle. Ends when nobody can ask it any more.
async fn rest_when_idle(consumer: SimpleConsumer, mut calls: watch::Receiver<usize>) {
    while calls.changed().await.is_ok() {
        // A busy consumer wakes this once in that time, and not for each request.
        tokio::time::sleep(IDLE).await;
        if calls.has_changed().unwrap_or(true) || *calls.borrow() > 0 {
            continue;
        }
        tokio::select! {
            () = consumer.rest() => {}
            _ = calls.changed() => calls.mark_changed(),
        }
    }
}

struct Receiver {
    consumer: Arc<OnceCell<SharedConsumer>>,
    used: Instant,
}

/// See the module.
#[derive(Default)]
pub struct Receivers {
    all: Mutex<HashMap<Key, Receiver>>,
}

impl Receivers {
    fn lock(&self) -> MutexGuard<'_, HashMap<Key, Receiver>> {
        self.all.lock().expect("nothing panics with it locked")
    }

    /// Returns the consumer for this. The first one of a group begins the group.
    pub async fn get(
        &self,
        base: &Base,
        agent: &Agent,
        subscription: &Subscription,
    ) -> std::result::Result<SharedConsumer, NoReceiver> {
        let Subscription { group, topic, filter, invisible, from } = subscription;
        filter.check()?;
        let expression = filter.expression();
        let key = Key {
            agent: Arc::clone(&agent.name),
            group: group.clone(),
            topic: topic.clone(),
            is_tags: *filter == Filter::tags(&expression),
            expression,
            invisible: *invisible,
            is_from_last: *from == Some(ConsumeFrom::Last),
        };
        let cell = {
            let (mut all, max) = (self.lock(), base.config.receivers_max);
            if all.len() >= max && !all.contains_key(&key) {
                return Err(NoReceiver::Full(max));
            }
            let new = || Receiver { consumer: Arc::default(), used: Instant::now() };
            let receiver = all.entry(key.clone()).or_insert_with(new);
            receiver.used = Instant::now();
            Arc::clone(&receiver.consumer)
        };
        let built = cell.get_or_try_init(|| build(base, agent, subscription)).await.cloned();
        if built.is_err() {
            // Otherwise requests for unknown or denied topics would use up `receivers_max`.
            drop(cell);
            let mut all = self.lock();
            let is_unused =
                |it: &Receiver| Arc::strong_count(&it.consumer) == 1 && !it.consumer.initialized();
            if all.get(&key).is_some_and(is_unused) {
                all.remove(&key);
            }
        }
        Ok(built?)
    }

    /// Closes consumers from which nobody has received for this long.
    pub fn expire(&self, after: Duration) {
        self.close(|_, receiver| receiver.used.elapsed() > after);
    }

    /// Closes the consumers of a group that has no clients any more.
    pub fn close_group(&self, group: &str) {
        self.close(|key, _| key.group == group);
    }

    fn close(&self, ends: impl Fn(&Key, &Receiver) -> bool) {
        for (_, receiver) in self.lock().extract_if(|key, receiver| ends(key, receiver)) {
            let Some(SharedConsumer { consumer, .. }) = receiver.consumer.get().cloned() else {
                continue;
            };
            tokio::spawn(async move {
                if let Err(error) = consumer.close(CLOSE_LIMIT).await {
                    tracing::debug!(%error, "messages will be redelivered after their invisible \
                                             time");
                }
            });
        }
    }
}

async fn build(base: &Base, agent: &Agent, subscription: &Subscription) -> Result<SharedConsumer> {
    let Subscription { group, topic, filter, invisible, from } = subscription;
    let from = match from {
        Some(from) => *from,
        None if is_young(base, topic).await? => ConsumeFrom::First,
        None => ConsumeFrom::Last,
    };
    let consumer = agent.client.simple_consumer(group).subscribe(topic, filter.clone());
    let consumer = consumer.invisible_for(*invisible).from(from).build().await?;
    let (calls, watched) = watch::channel(0);
    tokio::spawn(rest_when_idle(consumer.clone(), watched));
    Ok(SharedConsumer { consumer, calls })
}

/// Whether a new group gets all messages of a topic.
async fn is_young(base: &Base, topic: &str) -> Result<bool> {
    for broker in ringmq::gateway::by_name(&base.admin.route(topic).await?).brokers {
        let own = |id| Queue::new(topic, Arc::clone(&broker.broker), id);
        for queue in (0..broker.read_queues).map(own) {
            if !base.is_young(&queue).await? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

impl Base {
    /// Whether a new group reads a queue from its first message, as with RocketMQ: the queue has it,
    /// and not many others.
    pub async fn is_young(&self, queue: &Queue) -> Result<bool> {
        Ok(self.admin.find_offset(queue, SeekTo::First).await? == 0
            && self.admin.find_offset(queue, SeekTo::Last).await?
                <= self.config.young_queue_messages)
    }
}
