//! The push consumer: calls a listener.

use super::ConsumeFrom;
use super::feed::{Feed, Room};
use super::held::{Taken, Ticket, Unreadable, Waiting};
use super::local::{self, LocalOffsets};
use super::missed::{Missed, OnMissed};
use super::reader::{DROP_LIMIT, Reader, ReaderSettings, Subscription};
use super::retry::Returned;
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::error::{Error, Result};
use crate::filter::Filter;
use crate::record::Record;
use crate::telemetry;
use crate::trace::{self, TraceResult};
use crate::types::Queue;
use futures_util::FutureExt;
use ringmq_schema::names;
use std::fmt::Display;
use std::future::{Future, poll_fn};
use std::panic::AssertUnwindSafe;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;
use tokio::task::JoinSet;
use tracing::Instrument;

/// Settings of a [`PushConsumer`].
#[derive(Clone)]
#[must_use]
pub struct PushConsumerBuilder {
    client: Client,
    group: String,
    subscriptions: Vec<(String, Filter)>,
    from: ConsumeFrom,
    concurrency: usize,
    max_waiting: usize,
    max_waiting_bytes: usize,
    pause: Duration,
    listener_timeout: Duration,
    commit_interval: Duration,
    session_timeout: Duration,
    broadcasting: bool,
    instance: String,
    offsets_file: Option<PathBuf>,
    on_missed: OnMissed,
}

/// A running push consumer. Clones share it. When the last clone is dropped, it stops, and its
/// queues go to other members.
#[derive(Clone)]
pub struct PushConsumer {
    inner: Arc<Handle>,
}

struct Handle {
    reader: Arc<Reader>,
    /// Keeps the client's connections open as long as the consumer lives.
    _client: Client,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.reader.stop(DROP_LIMIT);
    }
}

impl PushConsumerBuilder {
    pub(crate) fn new(client: Client, group: String) -> PushConsumerBuilder {
        PushConsumerBuilder {
            client,
            group,
            subscriptions: Vec::new(),
            from: ConsumeFrom::default(),
            concurrency: 20,
            max_waiting: 1000,
            max_waiting_bytes: 100 << 20,
            pause: Duration::from_secs(1),
            listener_timeout: Duration::from_secs(15 * 60),
            commit_interval: Duration::from_secs(5),
            session_timeout: Duration::from_secs(10),
            broadcasting: false,
            instance: "default".to_owned(),
            offsets_file: None,
            on_missed: OnMissed::default(),
        }
    }

    /// Subscribes to a topic. All members of a group need the same subscriptions.
    pub fn subscribe(mut self, topic: impl Into<String>, filter: Filter) -> PushConsumerBuilder {
        self.subscriptions.push((topic.into(), filter));
        self
    }

    /// Where the group starts in queues that are new to it. Default: after the last message.
    pub fn from(mut self, from: ConsumeFrom) -> PushConsumerBuilder {
        self.from = from;
        self
    }

    /// Most listener calls at the same time. Default: 20.
    pub fn concurrency(mut self, calls: usize) -> PushConsumerBuilder {
        self.concurrency = calls.max(1);
        self
    }

    /// Most messages of one queue that wait in the client. Above that, it fetches no more. Default:
    /// 1000.
    pub fn max_waiting(mut self, messages: usize) -> PushConsumerBuilder {
        self.max_waiting = messages.max(1);
        self
    }

    /// Most bytes of one queue that wait in the client. Default: 100 MiB.
    pub fn max_waiting_bytes(mut self, bytes: usize) -> PushConsumerBuilder {
        self.max_waiting_bytes = bytes.max(1);
        self
    }

    /// Backoff before an orderly listener gets a failed message again. Default: 1 s. For concurrent
    /// listeners, the backoff is a setting of the group
    /// ([`GroupSettings::retry`](crate::GroupSettings::retry)).
    pub fn orderly_pause(mut self, pause: Duration) -> PushConsumerBuilder {
        self.pause = pause;
        self
    }

    /// Longest listener call. A longer one is dropped, and its message has failed. Default: 15 min.
    pub fn listener_timeout(mut self, limit: Duration) -> PushConsumerBuilder {
        self.listener_timeout = limit;
        self
    }

    /// How often offsets are committed. Default: every 5 s.
    pub fn commit_interval(mut self, interval: Duration) -> PushConsumerBuilder {
        self.commit_interval = interval;
        self
    }

    /// If the brokers hear nothing from this member for this long, its queues go to other members.
    /// Default: 10 s.
    pub fn session_timeout(mut self, limit: Duration) -> PushConsumerBuilder {
        self.session_timeout = limit;
        self
    }

    /// Delivers every message to every member. Each member keeps its offsets in a local file, which
    /// it writes at commit intervals and on close. After a restart it continues from there; a new
    /// member starts where [`PushConsumerBuilder::from`] says. A failed message is delivered to
    /// this member again after the [`orderly_pause`](PushConsumerBuilder::orderly_pause), and left
    /// out after the group's most attempts.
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

    /// Calls this listener for messages that the consumer cannot get: they expired before they were
    /// read, or are corrupt on the broker's disk. The call comes as soon as they are to be fetched,
    /// before earlier messages are consumed, and comes again if their queue is read again. The
    /// listener must not block. Default: they are logged.
    pub fn on_missed(
        mut self,
        listener: impl Fn(&Missed) + Send + Sync + 'static,
    ) -> PushConsumerBuilder {
        self.on_missed = OnMissed::call(listener);
        self
    }

    /// Starts the consumer. The listener handles messages in parallel. `Ok` means that a message is
    /// consumed. After an `Err` or a panic, the message goes to the group's retry topic, and is
    /// delivered again after a backoff, to any member. After the group's maximum number of attempts
    /// it goes to the dead-letter topic `%DLQ%group`.
    pub async fn listen<L, F, E>(self, listener: L) -> Result<PushConsumer>
    where
        L: Fn(Record) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        self.start(listener, false).await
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
        self.start(listener, true).await
    }

    async fn start<L, F, E>(self, listener: L, orderly: bool) -> Result<PushConsumer>
    where
        L: Fn(Record) -> F + Send + Sync + 'static,
        F: Future<Output = Result<(), E>> + Send + 'static,
        E: Display + Send + 'static,
    {
        let mut subscriptions = check(&self.group, &self.subscriptions)?;
        let called = self.subscriptions.iter().flat_map(|(_, filter)| filter.functions()).collect();
        self.client.admin().check_functions(called).await?;
        let local = self.local_offsets().await?;
        let retry_topic: Arc<str> = names::retry_topic(&self.group).into();
        if local.is_none()
            && !subscriptions.iter().any(|subscription| subscription.topic == retry_topic)
        {
            let (topic, filter) = (Arc::clone(&retry_topic), Arc::new(Filter::all()));
            subscriptions.push(Subscription { topic, filter });
        }
        let settings = ReaderSettings {
            group: self.group,
            subscriptions,
            from: self.from,
            commit_interval: Some(self.commit_interval),
            commit_on_close: true,
            release_committed: false,
            session_timeout: self.session_timeout,
            listeners: self.concurrency,
            retry_topic: local.is_none().then_some(retry_topic),
            local,
        };
        let room = Room { records: self.max_waiting, bytes: self.max_waiting_bytes };
        let reader = Reader::new(&self.client, settings, Feed::new(room, orderly, self.on_missed));
        let work = Arc::new(Work {
            reader: Arc::clone(&reader),
            listener,
            orderly,
            pause: self.pause,
            limit: self.listener_timeout,
        });
        let mut workers = JoinSet::new();
        for worker in 0..self.concurrency {
            workers.spawn(Arc::clone(&work).run(worker));
        }
        workers.spawn(redeliver(Arc::clone(&reader)));
        let span = tracing::info_span!("consumer", group = reader.settings.group);
        tokio::spawn(Arc::clone(&reader).supervise(workers).instrument(span));
        let inner = Arc::new(Handle { reader, _client: self.client });
        let consumer = PushConsumer { inner };
        if let Err(error) = consumer.inner.reader.join().await {
            consumer.inner.reader.fail();
            // The error says why it did not start. How closing it ends does not matter.
            let _ = consumer.close(Duration::from_secs(1)).await;
            return Err(error);
        }
        Ok(consumer)
    }

    fn local_offsets(&self) -> BoxFuture<'_, Result<Option<Arc<LocalOffsets>>>> {
        Box::pin(async move {
            if !self.broadcasting {
                return Ok(None);
            }
            let path = match &self.offsets_file {
                Some(path) => path.clone(),
                None => local::default_path(&self.group, &self.instance)?,
            };
            LocalOffsets::open(path, &self.group).await.map(Some)
        })
    }
}

/// Checks the group's name and the subscriptions before anything is sent.
pub(super) fn check(group: &str, subscribed: &[(String, Filter)]) -> Result<Vec<Subscription>> {
    names::check_group(group).map_err(|error| Error::invalid("subscribe", error).on(group))?;
    let mut subscriptions: Vec<Subscription> = Vec::with_capacity(subscribed.len());
    for (topic, filter) in subscribed {
        let topic = topic.as_str();
        names::check_topic(topic).map_err(|error| Error::invalid("subscribe", error).on(topic))?;
        filter.check().map_err(|error| error.on(topic))?;
        if subscriptions.iter().any(|other| &*other.topic == topic) {
            return Err(Error::invalid("subscribe", "the topic is subscribed to twice").on(topic));
        }
        let (topic, filter) = (topic.into(), Arc::new(filter.clone()));
        subscriptions.push(Subscription { topic, filter });
    }
    if subscriptions.is_empty() {
        return Err(Error::invalid("subscribe", "no topic is given").on(group));
    }
    Ok(subscriptions)
}

/// Calls the listener for each message.
struct Work<L> {
    reader: Arc<Reader>,
    listener: L,
    orderly: bool,
    pause: Duration,
    limit: Duration,
}

impl<L, F, E> Work<L>
where
    L: Fn(Record) -> F + Send + Sync + 'static,
    F: Future<Output = Result<(), E>> + Send + 'static,
    E: Display + Send + 'static,
{
    async fn run(self: Arc<Self>, worker: usize) {
        loop {
            match self.reader.feed.take() {
                Some(taken) => self.process(worker, taken).await,
                None if self.reader.is_running() => self.reader.feed.ready.notified().await,
                None => return,
            }
            // A listener that never waits must let the tasks of the connections run.
            tokio::task::coop::consume_budget().await;
        }
    }

    async fn process(&self, worker: usize, taken: Taken) {
        let Taken { ticket, record, wanted } = taken;
        let feed = &self.reader.feed;
        let record = match record {
            Ok(record) => record.received_by(&self.reader.asker),
            Err(Unreadable { why, raw }) => {
                let offset = ticket.offset;
                tracing::error!(
                    offset,
                    error = why,
                    "a message cannot be read, and becomes a dead letter"
                );
                let (waiting, error) = (Waiting::Raw(raw), format!("it cannot be read: {why}"));
                if self.reader.settings.local.is_some() {
                    feed.leave_out(&ticket);
                    return feed.finish(ticket);
                }
                let returned = Returned { ticket, waiting, dead_letter: true, error };
                return self.reader.send_back(returned);
            }
        };
        if !wanted {
            return feed.finish(ticket);
        }
        let offset = ticket.offset;
        let span = tracing::debug_span!("process", queue = %record.queue(), offset);
        let running = self.reader.running.begin(worker, &ticket);
        let group = &self.reader.settings.group;
        let traced = trace::begin(self.reader.trace.as_ref(), &record, group);
        let calling = self.call(record.clone()).instrument(span);
        let done = telemetry::process(&record, group, calling).await;
        drop(running);
        if let Some(traced) = traced {
            let is_last = record.delivery_attempt() >= self.reader.max_attempts();
            let is_local = self.reader.settings.local.is_some();
            let last = if is_local { TraceResult::LeftOut } else { TraceResult::DeadLetter };
            traced.listened(&done, self.limit, is_last.then_some(last));
        }
        match done {
            Ok(()) => feed.finish(ticket),
            Err(error) => self.failed(ticket, record, error),
        }
    }

    /// Handles a failed message. It goes back to the broker, or, in an orderly queue, is repeated
    /// here until its attempts are used up.
    fn failed(&self, ticket: Ticket, record: Record, error: String) {
        let attempt = record.delivery_attempt();
        let (queue, offset) = (record.queue(), ticket.offset);
        tracing::warn!(%queue, offset, attempt, error, "a listener failed");
        let is_local = self.reader.settings.local.is_some();
        let waiting = Waiting::Again(Box::new(record));
        if (self.orderly || is_local) && attempt < self.reader.max_attempts() {
            return self.reader.feed.again(ticket, waiting.once_more(), self.pause);
        }
        if is_local {
            // It must not go to the retry topic: the other members already have it.
            tracing::error!(
                offset = ticket.offset,
                attempt,
                "a message has failed too often and is left out"
            );
            return self.reader.feed.finish(ticket);
        }
        let dead_letter = self.orderly;
        self.reader.send_back(Returned { ticket, waiting, dead_letter, error });
    }

    async fn call(&self, record: Record) -> Result<(), String> {
        // The listener may also panic before it returns its future.
        let calling = AssertUnwindSafe(async { (self.listener)(record).await }).catch_unwind();
        let mut calling = pin!(calling);
        // Most calls that never wait take less time than starting a timer.
        let at_once = poll_fn(|context| Poll::Ready(calling.as_mut().poll(context))).await;
        let called = match at_once {
            Poll::Ready(called) => Ok(called),
            Poll::Pending => tokio::time::timeout(self.limit, calling).await,
        };
        match called {
            Ok(Ok(Ok(()))) => Ok(()),
            Ok(Ok(Err(error))) => Err(error.to_string()),
            Ok(Err(_panic)) => Err("the listener panicked".to_owned()),
            Err(_) => Err(format!("the listener took longer than {:?}", self.limit)),
        }
    }
}

/// Gives out failed records again when their pause is over.
async fn redeliver(reader: Arc<Reader>) {
    loop {
        match reader.feed.redeliver() {
            Some(next) => tokio::select! {
                () = tokio::time::sleep_until(next.into()) => {}
                () = reader.feed.delayed.notified() => {}
            },
            None => reader.feed.delayed.notified().await,
        }
    }
}

impl PushConsumer {
    /// The queues of its topics that it owns at the moment.
    pub fn queues(&self) -> Vec<Queue> {
        self.positions().into_iter().map(|(queue, _)| queue).collect()
    }

    /// The offset that a commit would write, of each queue of its topics that it owns at the
    /// moment.
    pub fn positions(&self) -> Vec<(Queue, u64)> {
        let reader = &self.inner.reader;
        let mut positions = reader.feed.positions();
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
        self.inner.reader.commit_patiently().await
    }

    /// Stops fetching, waits at most `limit` for running listener calls, commits, and leaves the
    /// group.
    pub async fn close(&self, limit: Duration) -> Result<()> {
        self.inner.reader.close(limit).await
    }
}
