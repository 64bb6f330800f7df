//! The push consumer: calls a listener.

use super::budget::{BUDGET_BYTES, BufferLimits};
use super::consume_from::ConsumeFrom;
use super::feed::FetchBuffer;
use super::lease::SessionTimeout;
use super::listener::{ListenerDelivery, ListenerSettings, ListenerWorkers};
use super::local_offsets::{self, LocalOffsetStore};
use super::missed::{Missed, MissedListener};
use super::queue_callbacks::QueueCallbacks;
use super::reader::{QueueConsumer, QueueConsumerSettings, RELEASE_TIMEOUT, TopicSubscription};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::record::Record;
use crate::types::Queue;
use ringmq_schema::names;
use std::fmt::Display;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

/// Settings of a [`PushConsumer`].
#[derive(Clone)]
#[must_use]
pub struct PushConsumerBuilder {
    client: Client,
    group: String,
    subscriptions: Vec<(String, Filter)>,
    from: Option<ConsumeFrom>,
    concurrency: usize,
    limits: BufferLimits,
    listener_settings: ListenerSettings,
    commit_interval: Duration,
    session_timeout: SessionTimeout,
    broadcasting: bool,
    instance: String,
    offsets_file: Option<PathBuf>,
    reads_unflushed: bool,
    on_missed: MissedListener,
    callbacks: QueueCallbacks,
    release_timeout: Duration,
}

/// A running push consumer. Clones share it. When the last clone is dropped, it stops, and its
/// queues go to other members.
#[derive(Clone)]
#[must_use = "a consumer stops when it is dropped"]
pub struct PushConsumer {
    inner: Arc<PushConsumerInner>,
}

struct PushConsumerInner {
    reader: Arc<QueueConsumer>,
    /// Keeps the client's connections open as long as the consumer lives.
    _client: Client,
}

impl Drop for PushConsumerInner {
    fn drop(&mut self) {
        self.reader.close_with_provisional_timeout();
    }
}

impl PushConsumerBuilder {
    pub(crate) fn new(client: Client, group: String) -> PushConsumerBuilder {
        PushConsumerBuilder {
            client,
            group,
            subscriptions: Vec::new(),
            from: None,
            concurrency: 20,
            limits: BufferLimits {
                queue_records: 1000,
                queue_bytes: 100 << 20,
                budget_bytes: BUDGET_BYTES,
            },
            listener_settings: ListenerSettings {
                records_max: 32,
                timeout: Duration::from_secs(15 * 60),
                backoff: None,
                is_blocking: false,
            },
            commit_interval: Duration::from_secs(5),
            session_timeout: SessionTimeout::DEFAULT,
            broadcasting: false,
            instance: "default".to_owned(),
            offsets_file: None,
            reads_unflushed: false,
            on_missed: MissedListener::default(),
            callbacks: QueueCallbacks::default(),
            release_timeout: RELEASE_TIMEOUT,
        }
    }

    /// Subscribes to a topic. While the members of a group have different filters, as in a rolling
    /// deploy, only those whose filter covers all others get its queues.
    pub fn subscribe(mut self, topic: impl Into<String>, filter: Filter) -> PushConsumerBuilder {
        self.subscriptions.push((topic.into(), filter));
        self
    }

    /// Where the group starts in queues that are new to it. Default: a new group starts at the
    /// first message, and a broadcasting consumer after the last.
    pub fn from(mut self, from: ConsumeFrom) -> PushConsumerBuilder {
        self.from = Some(from);
        self
    }

    /// Maximum number of concurrent listener calls. Default: 20.
    pub fn concurrency(mut self, calls: usize) -> PushConsumerBuilder {
        self.concurrency = calls.max(1);
        self
    }

    /// Maximum number of messages of one queue that wait in the client. Above that, it fetches no
    /// more. Those of a stuck message group count only as bytes. Default: 1000.
    pub fn max_waiting(mut self, messages: usize) -> PushConsumerBuilder {
        self.limits.queue_records = messages.max(1);
        self
    }

    /// Maximum bytes of one queue that wait in the client. Fetching from the queue stops when its
    /// waiting messages exceed half of this. Default: 100 MiB.
    pub fn max_waiting_bytes(mut self, bytes: usize) -> PushConsumerBuilder {
        self.limits.queue_bytes = bytes.max(1);
        self
    }

    /// Maximum bytes of all queues together that are fetched and not consumed, with bodies counted
    /// as decompressed. One response for each queue can exceed it. Concurrent batches share it.
    /// Once the waiting messages exceed half of it, fetching stops from each queue that holds more
    /// than an even share of that half. Default: 128 MiB.
    pub fn memory_budget(mut self, bytes: usize) -> PushConsumerBuilder {
        self.limits.budget_bytes = bytes.max(1);
        self
    }

    /// Maximum number of messages in one call of a batch listener. Default: 32.
    pub fn max_batch(mut self, messages: usize) -> PushConsumerBuilder {
        self.listener_settings.records_max = messages.max(1);
        self
    }

    /// Declares that dropping the future of a call does not stop the call.
    #[cfg(feature = "blocking")]
    pub(crate) fn with_blocking_listener(mut self) -> PushConsumerBuilder {
        self.listener_settings.is_blocking = true;
        self
    }

    /// A constant pause before an orderly or broadcasting listener gets a failed message again. By
    /// default, the pause doubles from 1 s up to the group's backoff
    /// ([`GroupSettings::retry`](crate::GroupSettings::retry)), which concurrent listeners use.
    pub fn orderly_pause(mut self, backoff: Duration) -> PushConsumerBuilder {
        self.listener_settings.backoff = Some(backoff);
        self
    }

    /// Longest listener call. A longer one is dropped, and its message has failed. Default: 15 min.
    pub fn listener_timeout(mut self, timeout: Duration) -> PushConsumerBuilder {
        self.listener_settings.timeout = deadline::capped(timeout);
        self
    }

    /// How often offsets are committed. Default: every 5 s.
    pub fn commit_interval(mut self, interval: Duration) -> PushConsumerBuilder {
        self.commit_interval = interval;
        self
    }

    /// If the brokers get no heartbeat from this member for this long, its queues go to other
    /// members. Shortly before that it stops calling the listener, and cancels orderly calls.
    /// Default: 10 s.
    pub fn session_timeout(mut self, timeout: Duration) -> PushConsumerBuilder {
        self.session_timeout = SessionTimeout::new(timeout);
        self
    }

    /// Delivers every message to every member. Each member keeps its offsets in a local file, which
    /// it writes at commit intervals and on close. After a restart it continues from there; a new
    /// member starts where [`PushConsumerBuilder::from`] says. A failed message is delivered to
    /// this member again after the [`orderly_pause`](PushConsumerBuilder::orderly_pause), and
    /// skipped after the group's maximum number of attempts.
    pub fn broadcasting(mut self) -> PushConsumerBuilder {
        self.broadcasting = true;
        self
    }

    /// Name of this broadcasting member. Members of a group on the same host need different names,
    /// because each keeps its own offsets. Default: `default`.
    pub fn instance(mut self, name: impl Into<String>) -> PushConsumerBuilder {
        self.instance = name.into();
        self
    }

    /// File in which a broadcasting consumer keeps its offsets. Default:
    /// `ringmq/broadcasting/GROUP@INSTANCE.offsets` in the user's state directory
    /// (`XDG_STATE_HOME`, or `~/.local/state`).
    pub fn offsets_file(mut self, path: impl Into<PathBuf>) -> PushConsumerBuilder {
        self.offsets_file = Some(path.into());
        self
    }

    /// Receives ASYNC messages as soon as the broker has acknowledged them, without waiting for its
    /// flush. If the broker then loses power, the consumer has seen messages that no longer exist:
    /// `on_missed` gets their offsets with [`MissedCause::Truncated`](crate::MissedCause::Truncated),
    /// and the new messages with these offsets are delivered. Offsets that you store yourself are
    /// not corrected. If the broker cannot tell which messages survived, as after a move of their
    /// queue, `on_missed` gets all that were received unflushed, and the survivors come again.
    ///
    /// The consumer still waits for the flush:
    /// - of SYNC, delayed and transactional messages, and of the messages after one in its shard;
    /// - on a `sync_master`, on a broker that has or had slaves, and under the controller. Learners
    ///   do not count as slaves;
    /// - if the topic or the group has a rate limit for consuming.
    ///
    /// A broadcasting consumer cannot have this option. Default: only durable messages are delivered.
    pub fn read_unflushed(mut self) -> PushConsumerBuilder {
        self.reads_unflushed = true;
        self
    }

    /// Calls this listener for messages that the consumer cannot get: they expired before they were
    /// read, or are corrupt on the broker's disk. The call comes as soon as they are to be fetched,
    /// before earlier messages are consumed, and comes again if their queue is read again. The
    /// listener may run on the client's thread, and must not block. Default: they are logged.
    pub fn on_missed(
        mut self,
        listener: impl Fn(&Missed) + Send + Sync + 'static,
    ) -> PushConsumerBuilder {
        self.on_missed = MissedListener::new(listener);
        self
    }

    /// How long a queue that goes to another member waits for running calls of a concurrent listener.
    /// After that, the new owner repeats what is not committed. Brokers allow at most their
    /// `max_session_timeout`, 5 min by default. Default: 8 s.
    pub fn release_timeout(mut self, timeout: Duration) -> PushConsumerBuilder {
        self.release_timeout = deadline::capped(timeout);
        self
    }

    /// Calls this for each queue that the consumer gets, before it delivers a message of that queue.
    /// The callback may run on the client's thread, and must not block.
    pub fn on_assigned(
        mut self,
        callback: impl Fn(&Queue) + Send + Sync + 'static,
    ) -> PushConsumerBuilder {
        self.callbacks.on_assigned = Some(Arc::new(callback));
        self
    }

    /// Calls this for each queue that the consumer has released or lost, and for all when it closes.
    /// Nothing more can be committed there. The callback may run on the client's thread, and must not block.
    pub fn on_revoked(
        mut self,
        callback: impl Fn(&Queue) + Send + Sync + 'static,
    ) -> PushConsumerBuilder {
        self.callbacks.on_revoked = Some(Arc::new(callback));
        self
    }

    /// Starts the consumer. The listener handles messages in parallel. `Ok` means that a message is
    /// consumed. After an `Err` or a panic, the message goes to the group's retry topic, and is
    /// delivered again after a backoff, to any member. After the group's maximum number of attempts
    /// it goes to the dead-letter topic `%DLQ%group`, and at once with
    /// [`ListenerError::dead_letter`](crate::ListenerError::dead_letter).
    ///
    /// In a FIFO topic, this is [`PushConsumerBuilder::listen_orderly`].
    pub async fn listen<L, F, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Record) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.max_batch(1).start(move |batch| listener(batch[0].record.clone()), false).await
    }

    /// Like [`PushConsumerBuilder::listen`], but in the order of each queue, one message at a time.
    /// With message groups, the order holds for each group, and different groups of a queue are
    /// handled in parallel. A failed message is delivered again after a backoff, and later messages
    /// wait for it. After the group's maximum number of attempts it goes to the dead-letter topic.
    /// The number of failed attempts is committed with the offset, so another member that gets the
    /// queue continues the count.
    pub async fn listen_orderly<L, F, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Record) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.max_batch(1).start(move |batch| listener(batch[0].record.clone()), true).await
    }

    /// Like [`PushConsumerBuilder::listen`], with up to [`max_batch`](Self::max_batch) messages of
    /// one queue in a call. A batch has the messages that are available, and does not wait for
    /// more. If the call fails, all of them have failed. Each is then retried in a call of its own.
    ///
    /// ```no_run
    /// # async fn insert(_: &[ringmq::Record]) -> std::io::Result<()> { Ok(()) }
    /// # async fn example(client: ringmq::Client) -> ringmq::Result<()> {
    /// let archive = client.push_consumer("archive").subscribe("orders", ringmq::Filter::all());
    /// let archive = archive.listen_batch(|orders| async move { insert(&orders).await }).await?;
    /// # Ok(()) }
    /// ```
    pub async fn listen_batch<L, F, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Vec<Record>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.start(move |batch| listener(records_of(batch)), false).await
    }

    /// Like [`PushConsumerBuilder::listen_orderly`], with batches as in
    /// [`PushConsumerBuilder::listen_batch`]. A batch is in queue order, and can have several
    /// message groups. No other call has one of these groups at the same time.
    pub async fn listen_orderly_batch<L, F, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Vec<Record>) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.start(move |batch| listener(records_of(batch)), true).await
    }

    async fn start<L, F, E>(self, listener: L, orderly: bool) -> Result<PushConsumer>
    where
        L: Fn(&[ListenerDelivery]) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let mut subscriptions = validate_subscriptions(&self.group, &self.subscriptions)?;
        let filters = self.subscriptions.iter().map(|(_, filter)| filter).collect();
        self.client.admin().check_functions(filters).await?;
        let local = self.open_broadcast_offset_store().await?;
        let retry_topic: Arc<str> = names::retry_topic(&self.group).into();
        if local.is_none()
            && !subscriptions.iter().any(|subscription| subscription.topic == retry_topic)
        {
            let topic = Arc::clone(&retry_topic);
            let filter = Arc::new(Filter::all());
            subscriptions.push(TopicSubscription { topic, filter });
        }
        let settings = QueueConsumerSettings {
            group: self.group,
            subscriptions,
            from: self.from,
            commit_interval: Some(self.commit_interval),
            poll_interval_max: Duration::MAX,
            commit_before_release: false,
            requires_same_subscriptions: false,
            release_timeout: self.release_timeout,
            session_timeout: self.session_timeout,
            concurrency: self.concurrency,
            orderly,
            retry_topic: local.is_none().then_some(retry_topic),
            local_offsets: local,
        };
        let feed = FetchBuffer::new(self.limits, self.on_missed)
            .with_callbacks(self.callbacks)
            .with_unflushed_reads(self.reads_unflushed);
        let reader = QueueConsumer::new(&self.client, settings, feed)?;
        reader.spawn_lifecycle_tasks(ListenerWorkers::start(
            &reader,
            self.listener_settings,
            listener,
        ));
        let inner = Arc::new(PushConsumerInner { reader, _client: self.client });
        let consumer = PushConsumer { inner };
        if let Err(error) = consumer.inner.reader.join_group().await {
            consumer.inner.reader.mark_failed();
            // The join error is the one to report, so the result of closing is ignored.
            let _ = consumer.close(Duration::from_secs(1)).await;
            return Err(error);
        }
        Ok(consumer)
    }

    fn open_broadcast_offset_store(&self) -> BoxFuture<'_, Result<Option<Arc<LocalOffsetStore>>>> {
        Box::pin(async move {
            if !self.broadcasting {
                return Ok(None);
            }
            if self.reads_unflushed {
                let text = "a broadcasting consumer cannot read unflushed messages: after a power \
                            loss at the broker, the offsets in its file would skip new ones";
                return Err(Error::new(ErrorKind::Invalid, "start consumer", text));
            }
            let path = match &self.offsets_file {
                Some(path) => path.clone(),
                None => local_offsets::default_path(&self.group, &self.instance)?,
            };
            LocalOffsetStore::open(path, &self.group).await.map(Some)
        })
    }
}

/// Checks the group's name and the subscriptions before anything is sent.
pub(super) fn validate_subscriptions(
    group: &str,
    subscribed: &[(String, Filter)],
) -> Result<Vec<TopicSubscription>> {
    names::check_group(group).map_err(|error| Error::invalid("subscribe", error).on(group))?;
    let mut subscriptions: Vec<TopicSubscription> = Vec::with_capacity(subscribed.len());
    for (topic, filter) in subscribed {
        let topic = topic.as_str();
        names::check_topic(topic).map_err(|error| Error::invalid("subscribe", error).on(topic))?;
        filter.check().map_err(|error| error.on(topic))?;
        if subscriptions.iter().any(|other| &*other.topic == topic) {
            return Err(Error::invalid("subscribe", "the topic is subscribed to twice").on(topic));
        }
        let topic = topic.into();
        let filter = Arc::new(filter.clone());
        subscriptions.push(TopicSubscription { topic, filter });
    }
    if subscriptions.is_empty() {
        return Err(Error::invalid("subscribe", "no topic is given").on(group));
    }
    Ok(subscriptions)
}

fn records_of(batch: &[ListenerDelivery]) -> Vec<Record> {
    batch.iter().map(|delivery| delivery.record.clone()).collect()
}

impl PushConsumer {
    #[cfg(feature = "blocking")]
    pub(crate) fn as_closeable(&self) -> Arc<dyn crate::closing::Closeable> {
        Arc::clone(&self.inner.reader) as _
    }

    /// The queues of the subscribed topics that this consumer currently owns.
    pub fn queues(&self) -> Vec<Queue> {
        self.positions().into_iter().map(|(queue, _)| queue).collect()
    }

    /// The offset that a commit would write, of each queue of its topics that it owns at the
    /// moment.
    pub fn positions(&self) -> Vec<(Queue, u64)> {
        let reader = &self.inner.reader;
        let mut positions = reader.buffer.committable_positions();
        positions.retain(|(queue, _)| !reader.is_retry_topic(&queue.topic));
        positions
    }

    /// Commits [`PushConsumer::positions`] at once instead of at the next interval. In each queue,
    /// this covers the messages up to the first one whose listener call has not ended.
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the offsets of all, some or none of the queues are committed. The
    /// next commit covers the rest.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # async fn example(consumer: ringmq::PushConsumer) -> ringmq::Result<()> {
    /// let positions = consumer.positions();
    /// consumer.commit().await?;
    /// println!("committed at least {positions:?}");
    /// # Ok(()) }
    /// ```
    pub async fn commit(&self) -> Result<()> {
        self.inner.reader.commit_with_retry().await
    }

    /// Stops fetching, waits at most `timeout` for running listener calls, commits, and leaves the
    /// group. An orderly listener is still called for message groups that are behind others. `Ok`
    /// means that all calls have ended and are committed.
    ///
    /// A listener may close its own consumer. Its message is committed when its call has ended.
    pub async fn close(&self, timeout: Duration) -> Result<()> {
        self.inner.reader.close(timeout).await
    }
}
