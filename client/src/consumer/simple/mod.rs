//! The simple consumer: it receives messages one by one, each with its own acknowledgement.
//!
//! The members of a group share the queues of a topic without an assignment. A shard hands each
//! message to one member, and hides it from the others for its invisible time. A message that is
//! not acknowledged by then goes to the next member that pops.

mod engine;
mod handle;
mod listener;
mod messages;
mod receipts;
mod received;
mod requests;
mod targets;

pub use handle::ReceiptHandle;
pub use messages::Messages;
pub(super) use receipts::{AckSender, SettleAction};
pub use received::Received;

use super::consume_from::ConsumeFrom;
use super::missed::{Missed, MissedListener};
use super::push::validate_subscriptions;
use super::reader::TopicSubscription;
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::filter::Filter;
use crate::registration::ProducerOrConsumerRegistration;
use engine::PopEngine;
use ringmq_filter::ORIGIN_TOPIC;
use ringmq_schema::limits::{GROUP_INVISIBLE_MS_MIN, INVISIBLE_MS_MAX, POP_RECORDS_MAX};
use ringmq_schema::names;
use std::sync::Arc;
use std::time::Duration;

/// Settings of a [`SimpleConsumer`].
#[derive(Clone)]
#[must_use]
pub struct SimpleConsumerBuilder {
    client: Client,
    group: String,
    subscriptions: Vec<(String, Filter)>,
    from: Option<ConsumeFrom>,
    invisible_time: Duration,
    keep_unmatched: bool,
    sticky_property: Option<&'static str>,
    on_missed: MissedListener,
}

/// A consumer that receives messages one by one, each with its own acknowledgement. Clones share
/// it. When the last clone is dropped, it stops.
#[derive(Clone)]
pub struct SimpleConsumer {
    shared: Arc<SimpleConsumerInner>,
}

struct SimpleConsumerInner {
    engine: Arc<PopEngine>,
    /// The registration that makes the consumer visible to operators.
    _role: ProducerOrConsumerRegistration,
    _client: Client,
}

impl Drop for SimpleConsumerInner {
    fn drop(&mut self) {
        self.engine.stop_without_waiting();
    }
}

/// Settings of a running consumer.
struct SimpleConsumerSettings {
    group: String,
    subscriptions: Vec<TopicSubscription>,
    /// The group's retry topic, with a filter for the retries of the subscribed topics.
    retries: Option<TopicSubscription>,
    from: Option<ConsumeFrom>,
    invisible_time: Duration,
    keep_unmatched: bool,
    sticky_property: Option<&'static str>,
    on_missed: MissedListener,
}

impl SimpleConsumerBuilder {
    pub(crate) fn new(client: Client, group: String) -> SimpleConsumerBuilder {
        SimpleConsumerBuilder {
            client,
            group,
            subscriptions: Vec::new(),
            from: None,
            invisible_time: Duration::from_secs(30),
            keep_unmatched: false,
            sticky_property: None,
            on_missed: MissedListener::default(),
        }
    }

    /// Subscribes to a topic.
    pub fn subscribe(mut self, topic: impl Into<String>, filter: Filter) -> SimpleConsumerBuilder {
        self.subscriptions.push((topic.into(), filter));
        self
    }

    /// How long a received message is hidden from the other members: 10 s to 12 h, or less if the
    /// [group allows it](crate::GroupSettings::shortest_invisible). Default: 30 s.
    pub fn invisible_for(mut self, time: Duration) -> SimpleConsumerBuilder {
        self.invisible_time = time;
        self
    }

    /// Whether messages that the filter does not select stay available for consumers of the group
    /// with other filters. By default, they count as consumed by the group. All consumers of a
    /// group should use the same setting. In each queue, a group can leave 10 000 messages
    /// (`max_pop_unwanted` of the broker); then its consumers with filters wait until others have
    /// taken some. Default: `false`.
    pub fn keep_unwanted(mut self, keep: bool) -> SimpleConsumerBuilder {
        self.keep_unmatched = keep;
        self
    }

    /// Messages with the same value of this property stay with the consumer that got the first.
    pub(crate) fn sticky_by_property(self, property: &'static str) -> SimpleConsumerBuilder {
        SimpleConsumerBuilder { sticky_property: Some(property), ..self }
    }

    /// Where the group starts in queues from which it has consumed nothing yet. Default: a new group
    /// starts at the first message.
    pub fn from(mut self, from: ConsumeFrom) -> SimpleConsumerBuilder {
        self.from = Some(from);
        self
    }

    /// Calls this listener for messages that the group cannot get: they expired before they were
    /// received, or are corrupt on the broker's disk. The listener must not block. Default: they
    /// are logged.
    pub fn on_missed(
        mut self,
        listener: impl Fn(&Missed) + Send + Sync + 'static,
    ) -> SimpleConsumerBuilder {
        self.on_missed = MissedListener::new(listener);
        self
    }

    /// Starts the consumer. The group has then started on every shard that responds.
    pub async fn build(self) -> Result<SimpleConsumer> {
        self.start().await
    }

    fn start(self) -> BoxFuture<'static, Result<SimpleConsumer>> {
        Box::pin(async move {
            let subscriptions = validate_subscriptions(&self.group, &self.subscriptions)?;
            let filters = self.subscriptions.iter().map(|(_, filter)| filter).collect();
            self.client.admin().check_functions(filters).await?;
            check_invisible_time("subscribe", self.invisible_time, GROUP_INVISIBLE_MS_MIN)?;
            let SimpleConsumerBuilder {
                client,
                group,
                from,
                invisible_time: invisible,
                on_missed,
                ..
            } = self;
            let keep_unmatched = self.keep_unmatched;
            let binds_by = self.sticky_property;
            let mut settings = SimpleConsumerSettings {
                // The groups of JMS consumers, which bind messages, never have push consumers.
                retries: retry_subscription(&group, &subscriptions, keep_unmatched)
                    .filter(|_| binds_by.is_none()),
                group,
                subscriptions,
                from,
                invisible_time: invisible,
                keep_unmatched,
                sticky_property: binds_by,
                on_missed,
            };
            let subscribed = settings.subscriptions.iter().map(|s| (&*s.topic, &*s.filter));
            let _role =
                client.inner.pool().registrations.register_consumer(&settings.group, subscribed);
            if keep_unmatched {
                for subscription in &mut settings.subscriptions {
                    let filter = subscription.filter.tags_as_sql();
                    filter.check().map_err(|error| error.on(&*subscription.topic))?;
                    subscription.filter = Arc::new(filter);
                }
            }
            let engine = PopEngine::new(&client, settings);
            let shared = Arc::new(SimpleConsumerInner { engine, _role, _client: client });
            let consumer = SimpleConsumer { shared };
            consumer.shared.engine.start_group_on_all().await?;
            Ok(consumer)
        })
    }
}

impl SimpleConsumer {
    /// Returns the next messages, at most `max` and never more than 32. Waits for at least one
    /// message, and returns none after `wait`.
    ///
    /// Calls that follow each other get the messages of a queue in order, except for redeliveries.
    /// Concurrent calls have no order. A message whose last attempt follows one that got no response
    /// is returned alone, because it may end your process. For jobs that take long, use
    /// [`listen`](SimpleConsumer::listen).
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, its requests continue, and the next call returns their messages. The
    /// invisible time of these messages runs meanwhile. If it ends, that counts as a failed
    /// attempt: they are redelivered, or become dead letters after the last attempt. So if no call
    /// follows soon, release them with [`rest`](SimpleConsumer::rest) or
    /// [`close`](SimpleConsumer::close).
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(consumer: ringmq::SimpleConsumer) -> ringmq::Result<()> {
    /// # let (_stop, mut shutdown) = tokio::sync::oneshot::channel::<()>();
    /// loop {
    ///     let messages = tokio::select! {
    ///         messages = consumer.receive(32, Duration::from_secs(5)) => messages?,
    ///         _ = &mut shutdown => break,
    ///     };
    ///     for message in messages {
    ///         println!("{}", String::from_utf8_lossy(message.body()));
    ///         message.ack().await?;
    ///     }
    /// }
    /// consumer.close(Duration::from_secs(10)).await?;
    /// # Ok(()) }
    /// ```
    pub async fn receive(&self, max: usize, wait: Duration) -> Result<Vec<Received>> {
        let max = max.clamp(1, POP_RECORDS_MAX);
        self.shared.engine.receive(max, max, wait).await
    }

    /// See [`crate::gateway::receive_with_suspects`].
    pub(crate) async fn receive_with_suspects(
        &self,
        max: usize,
        wait: Duration,
    ) -> Result<Vec<Received>> {
        let max = max.clamp(1, POP_RECORDS_MAX);
        self.shared.engine.receive_with_suspects(max, max, wait).await
    }

    /// See [`crate::gateway::is_owned_by_members`].
    pub(crate) fn is_owned_by_members(&self) -> bool {
        self.shared.engine.is_owned_by_members()
    }

    /// See [`crate::gateway::drain`].
    pub(crate) async fn drain(&self, max: usize) -> Result<Vec<Received>> {
        self.shared.engine.drain(max.clamp(1, POP_RECORDS_MAX)).await
    }

    /// See [`crate::gateway::silent_brokers`].
    pub(crate) fn unresponsive_brokers(&self) -> Vec<Arc<str>> {
        self.shared.engine.unresponsive_brokers().into_iter().collect()
    }

    /// Returns the messages as a stream, which ends when the consumer is closed. While you take
    /// messages from the stream, it requests further ones in advance, with concurrent calls of
    /// [`SimpleConsumer::receive`]: about as many as you take in a twentieth of the invisible time.
    /// Those that wait for more than a tenth of it are released, and lose no attempt.
    pub fn messages(&self) -> Messages {
        Messages::new(self.clone())
    }

    /// Acknowledges several messages. Returns a result for each, in the same order.
    #[must_use = "a message whose acknowledgement failed is delivered again"]
    pub async fn ack_batch(&self, messages: impl IntoIterator<Item = Received>) -> Vec<Result<()>> {
        received::ack_all(&self.shared.engine.ack_sender, messages.into_iter().collect()).await
    }

    /// Releases messages as if you had never received them: the group gets them again at once, and
    /// this delivery does not count as an attempt. Returns a result for each, in the same order.
    /// Use it for messages that you received in advance and did not begin to process. Brokers older
    /// than this method count the attempt.
    #[must_use = "a message that was not released is delivered again when its invisible time is \
                  over"]
    pub async fn give_back(&self, messages: impl IntoIterator<Item = Received>) -> Vec<Result<()>> {
        received::release_all(&self.shared.engine.ack_sender, messages.into_iter().collect()).await
    }

    /// Lets other members have the messages that this one received in advance, and takes no more
    /// until the next `receive`. Call it when you are busy for a while: the long polls of an earlier
    /// `receive` may still bring messages.
    pub async fn rest(&self) {
        self.shared.engine.end_polls_and_release_prefetched().await;
    }

    /// Stops receiving. Messages that were received in advance and not returned to you go to other
    /// members at once. You can still acknowledge the messages that you have, and
    /// [`Client::shutdown`] waits for that.
    pub async fn close(self, timeout: Duration) -> Result<()> {
        self.shared.engine.close(timeout).await
    }
}

/// The subscription to all retries of these subscriptions' topics, because those that no filter selects
/// would wait for ever. With `keeps_unmatched`, the filters apply if they fit into one expression.
fn retry_subscription(
    group: &str,
    subscriptions: &[TopicSubscription],
    keeps_unmatched: bool,
) -> Option<TopicSubscription> {
    let topic = names::retry_topic(group);
    if subscriptions.iter().any(|it| *it.topic == topic) {
        return None;
    }
    let term = |it: &TopicSubscription| match it.filter.tags_as_sql().sql_text() {
        Some(filter) => format!("({ORIGIN_TOPIC} = '{}' AND ({filter}))", it.topic),
        None => format!("{ORIGIN_TOPIC} = '{}'", it.topic),
    };
    let exact = subscriptions.iter().map(term).collect::<Vec<_>>().join(" OR ");
    let topics = subscriptions.iter().map(|it| &*it.topic).collect::<Vec<_>>().join("','");
    let candidates = [exact, format!("{ORIGIN_TOPIC} IN ('{topics}')")];
    let filter = candidates
        .into_iter()
        .skip(usize::from(!keeps_unmatched))
        .map(Filter::sql)
        .find(|filter| filter.check().is_ok())?;
    Some(TopicSubscription { topic: topic.into(), filter: Arc::new(filter) })
}

/// Validates an invisible time, and returns it in milliseconds.
pub(super) fn check_invisible_time(
    operation: &'static str,
    time: Duration,
    min_ms: u32,
) -> Result<u32> {
    let min = Duration::from_millis(u64::from(min_ms));
    let max = Duration::from_millis(u64::from(INVISIBLE_MS_MAX));
    if !(min..=max).contains(&time) {
        let text = format!("the invisible time is {time:?}; {min:?} to {max:?} are allowed");
        return Err(Error::invalid(operation, text));
    }
    Ok(time.as_millis() as u32)
}
