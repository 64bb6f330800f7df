//! The consumers that receive for clients: one for each user, group, topic and filter, which all
//! its clients share. They hold no state that a restart would lose.
//!
//! Invariants:
//! - a consumer that no client polls holds no message. Its client may have moved to another gateway,
//!   filter or invisible time;
//! - a user makes space only by closing its own idle consumers, unless the whole pool is full.

use crate::GatewayBase;
use crate::consumer_shares::{ConsumerShareExceeded, ConsumerSlot};
use crate::prefetch::release_when_idle;
use crate::users::UserClient;
use ringmq::{
    ConsumeFrom, Error, ErrorKind, Filter, Queue, Received, Result, SeekTo, SimpleConsumer,
};
use ringmq_access::Action;
use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{OnceCell, watch};

/// How long a consumer may take to release its prefetched messages when it closes.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// A user gets one of this many equal parts of `receivers_max`.
const USER_SHARES: usize = 4;

/// The group, topic, filter and options with which a client receives.
#[derive(Debug, Clone)]
pub struct ReceiveSubscription {
    pub group: String,
    pub topic: String,
    pub filter: Filter,
    /// How long messages are hidden from others.
    pub invisible_time: Duration,
    /// Where a new group starts. `None`: as in RocketMQ, at the first message only if the topic is young.
    pub consume_from: Option<ConsumeFrom>,
}

/// Why a client cannot receive.
#[derive(Debug, thiserror::Error)]
pub enum ReceiverError {
    #[error(
        "{0} combinations of user, group, topic, filter and invisible time are being polled, which is \
         the limit (receivers_max, of which a user gets a quarter)"
    )]
    ConsumerLimitReached(usize),
    #[error(transparent)]
    ShareExceeded(#[from] ConsumerShareExceeded),
    #[error("{0}")]
    Denied(String),
    #[error(transparent)]
    Cluster(#[from] Error),
}

/// Requests with the same key share a consumer.
#[derive(Clone, PartialEq, Eq, Hash)]
struct ConsumerKey {
    user: Arc<str>,
    group: String,
    topic: String,
    filter_expression: String,
    /// Part of the key, because a tag expression can look like SQL.
    is_tag_filter: bool,
    invisible_time: Duration,
    /// Part of the key, because the start position applies again after the group is deleted.
    is_from_last: bool,
}

/// A consumer that clients share.
#[derive(Clone)]
pub struct SharedConsumer {
    consumer: SimpleConsumer,
    /// The number of receive calls in flight.
    receives_in_flight: watch::Sender<usize>,
    /// Its reference count tells whether a request uses the consumer.
    slot: Arc<ConsumerSlot>,
}

impl SharedConsumer {
    /// Returns the next messages, or none after `wait`.
    pub async fn receive(&self, max_messages: usize, wait: Duration) -> Result<Vec<Received>> {
        self.count_call(self.consumer.receive(max_messages, wait)).await
    }

    /// See [`receive_with_suspects`](ringmq::gateway::receive_with_suspects).
    pub async fn receive_with_suspects(
        &self,
        max_messages: usize,
        wait: Duration,
    ) -> Result<Vec<Received>> {
        self.count_call(ringmq::gateway::receive_with_suspects(&self.consumer, max_messages, wait))
            .await
    }

    /// Whether push or pull consumers of the group own all queues, so that no message can come.
    pub fn is_owned_by_members(&self) -> bool {
        ringmq::gateway::is_owned_by_members(&self.consumer)
    }

    async fn count_call(
        &self,
        receive: impl Future<Output = Result<Vec<Received>>>,
    ) -> Result<Vec<Received>> {
        self.receives_in_flight.send_modify(|calls| *calls += 1);
        let _guard =
            DropGuard::new((), |()| self.receives_in_flight.send_modify(|calls| *calls -= 1));
        match receive.await {
            // The last client of the group has left. The next request creates a new consumer.
            Err(error) if error.kind() == ErrorKind::Closed => Ok(Vec::new()),
            received => received,
        }
    }

    /// Releases messages. Those for which that fails are redelivered after their invisible time.
    pub async fn release(&self, messages: Vec<Received>) {
        drop(self.consumer.give_back(messages).await);
    }
}

struct PooledConsumer {
    consumer: Arc<OnceCell<SharedConsumer>>,
    /// Without the address, unlike in the key.
    user: Box<str>,
    last_used: Instant,
}

type PooledConsumers = HashMap<ConsumerKey, PooledConsumer>;

impl PooledConsumer {
    fn is_idle(&self) -> bool {
        Arc::strong_count(&self.consumer) == 1
            && self.consumer.get().is_none_or(|shared| Arc::strong_count(&shared.slot) == 1)
    }

    fn close(self) {
        let Some(SharedConsumer { consumer, .. }) = self.consumer.get().cloned() else { return };
        tokio::spawn(async move {
            if let Err(error) = consumer.close(CLOSE_TIMEOUT).await {
                tracing::debug!(%error, "messages will be redelivered after their invisible time");
            }
        });
    }
}

/// Closes the idle consumer that was used longest ago, of one user or of any. Returns whether there
/// was one.
fn close_least_recently_used(all: &mut PooledConsumers, user: Option<&str>) -> bool {
    let idle =
        all.iter().filter(|(_, it)| user.is_none_or(|user| *it.user == *user) && it.is_idle());
    let oldest = idle.min_by_key(|(_, it)| it.last_used).map(|(key, _)| key.clone());
    oldest.and_then(|key| all.remove(&key)).map(PooledConsumer::close).is_some()
}

/// Makes space for one more consumer of a user.
fn make_space(
    all: &mut PooledConsumers,
    base: &GatewayBase,
    user: &str,
) -> std::result::Result<(), ReceiverError> {
    let max = base.config.receivers_max;
    if !user.is_empty() {
        let count = all.values().filter(|it| *it.user == *user).count();
        let share = max.div_ceil(USER_SHARES);
        // One connection of a client can poll many consumers, so this quota limits only idle ones.
        let quota = base.accounts.user(user).map_or(0, |user| user.quotas.connections) as usize;
        let idle = all.values().filter(|it| *it.user == *user && it.is_idle());
        let is_crowded = count >= share || quota > 0 && idle.count() >= quota;
        if is_crowded && !close_least_recently_used(all, Some(user)) && count >= share {
            return Err(ReceiverError::ConsumerLimitReached(share));
        }
    }
    if all.len() >= max && !close_least_recently_used(all, None) {
        return Err(ReceiverError::ConsumerLimitReached(max));
    }
    Ok(())
}

/// The consumers that clients share: one for each user and subscription.
#[derive(Default)]
pub struct ConsumerPool {
    consumers: Mutex<PooledConsumers>,
}

impl ConsumerPool {
    fn lock(&self) -> MutexGuard<'_, PooledConsumers> {
        self.consumers.lock().expect("nothing panics with it locked")
    }

    /// Returns the shared consumer for a subscription, creating it if needed. A group's first
    /// consumer sets its start offsets.
    pub async fn consumer_for(
        &self,
        base: &GatewayBase,
        user_client: &UserClient,
        subscription: &ReceiveSubscription,
    ) -> std::result::Result<SharedConsumer, ReceiverError> {
        let ReceiveSubscription {
            group,
            topic,
            filter,
            invisible_time: invisible,
            consume_from: from,
        } = subscription;
        filter.check()?;
        let expression = filter.expression();
        let key = ConsumerKey {
            user: Arc::clone(&user_client.name),
            group: group.clone(),
            topic: topic.clone(),
            is_tag_filter: *filter == Filter::tags(&expression),
            filter_expression: expression,
            invisible_time: *invisible,
            is_from_last: *from == Some(ConsumeFrom::Last),
        };
        let cell = {
            let mut all = self.lock();
            let user = user_client.user();
            if !all.contains_key(&key) {
                make_space(&mut all, base, user)?;
            }
            let new = || PooledConsumer {
                consumer: Arc::default(),
                user: user.into(),
                last_used: Instant::now(),
            };
            let receiver = all.entry(key.clone()).or_insert_with(new);
            receiver.last_used = Instant::now();
            Arc::clone(&receiver.consumer)
        };
        let built =
            cell.get_or_try_init(|| build_consumer(base, user_client, subscription)).await.cloned();
        if built.is_err() {
            // Otherwise requests for unknown or denied topics would use up `receivers_max`.
            drop(cell);
            let mut all = self.lock();
            let is_unused = |it: &PooledConsumer| {
                Arc::strong_count(&it.consumer) == 1 && !it.consumer.initialized()
            };
            if all.get(&key).is_some_and(is_unused) {
                all.remove(&key);
            }
        }
        if built.is_err()
            && let Some(denial) = user_client.denial_if_hidden(base, Action::Subscribe, topic).await
        {
            return Err(ReceiverError::Denied(denial));
        }
        built
    }

    pub(crate) fn close_least_recently_used(&self, user: &str) -> bool {
        close_least_recently_used(&mut self.lock(), Some(user))
    }

    /// Closes consumers from which nobody has received for this long.
    pub fn close_idle(&self, max_idle: Duration) {
        self.close_matching(|_, receiver| receiver.last_used.elapsed() > max_idle);
    }

    /// Closes the consumers of a group that has no clients any more.
    pub fn close_group(&self, group: &str) {
        self.close_matching(|key, _| key.group == group);
    }

    fn close_matching(&self, should_close: impl Fn(&ConsumerKey, &PooledConsumer) -> bool) {
        for (_, receiver) in self.lock().extract_if(|key, receiver| should_close(key, receiver)) {
            receiver.close();
        }
    }
}

async fn build_consumer(
    base: &GatewayBase,
    user_client: &UserClient,
    subscription: &ReceiveSubscription,
) -> std::result::Result<SharedConsumer, ReceiverError> {
    let ReceiveSubscription { group, topic, filter, invisible_time: invisible, consume_from: from } =
        subscription;
    let slot = Arc::new(base.acquire_consumer_slot(user_client.user(), &[topic]).await?);
    let from = match from {
        Some(from) => *from,
        None if new_group_reads_whole_topic(base, topic).await? => ConsumeFrom::First,
        None => ConsumeFrom::Last,
    };
    let consumer = user_client.client.simple_consumer(group).subscribe(topic, filter.clone());
    let consumer = consumer.invisible_for(*invisible).from(from).build().await?;
    let (calls, watched) = watch::channel(0);
    tokio::spawn(release_when_idle(consumer.clone(), watched));
    Ok(SharedConsumer { consumer, receives_in_flight: calls, slot })
}

/// Whether a new group gets all messages of a topic.
async fn new_group_reads_whole_topic(base: &GatewayBase, topic: &str) -> Result<bool> {
    for broker in ringmq::gateway::by_name(&base.admin.route(topic).await?).brokers {
        let queue_of = |id| Queue::new(topic, Arc::clone(&broker.broker), id);
        for queue in (0..broker.read_queues).map(queue_of) {
            if !base.new_group_reads_whole_queue(&queue).await? {
                return Ok(false);
            }
        }
    }
    Ok(true)
}

impl GatewayBase {
    /// Whether a new group reads a queue from its first message, as with RocketMQ: the queue still
    /// has offset 0, and at most `young_queue_messages` messages.
    pub async fn new_group_reads_whole_queue(&self, queue: &Queue) -> Result<bool> {
        Ok(self.admin.find_offset(queue, SeekTo::First).await? == 0
            && self.admin.find_offset(queue, SeekTo::Last).await?
                <= self.config.young_queue_messages)
    }
}
