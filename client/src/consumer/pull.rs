//! The pull consumer, which returns records when it is polled.

use super::budget::{BUDGET_BYTES, BufferLimits};
use super::consume_from::ConsumeFrom;
use super::feed::FetchBuffer;
use super::lease::SessionTimeout;
use super::listener::ListenerWorkers;
use super::missed::{Missed, MissedListener};
use super::push::validate_subscriptions;
use super::queue_callbacks::QueueCallbacks;
use super::reader::{QueueConsumer, QueueConsumerSettings, RELEASE_TIMEOUT};
use crate::boxed::BoxFuture;
use crate::client::Client;
use crate::deadline;
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::pacing::YieldPacer;
use crate::queues::{PullRequest, Pulled, SeekTo};
use crate::record::Record;
use crate::retry::RetryDeadline;
use crate::trace::{self, TraceResult};
use crate::types::Queue;
use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::Arc;
use std::time::{Duration, Instant};
use tokio::task::JoinSet;

/// A poll takes its records in chunks of at most this many, so that their bookkeeping stays in the
/// CPU's caches.
const POLL_CHUNK_RECORDS: usize = 256;
const NO_GROUP: &str = "the consumer reads without a group; name a group to commit offsets";

/// Settings of a [`PullConsumer`].
#[derive(Clone)]
#[must_use]
pub struct PullConsumerBuilder {
    client: Client,
    group: String,
    subscriptions: Vec<(String, Filter)>,
    assigned: Vec<(Queue, Filter)>,
    assigned_topics: Vec<(Arc<str>, Arc<Filter>)>,
    from: Option<ConsumeFrom>,
    max_records: usize,
    limits: BufferLimits,
    auto_commit: Option<Duration>,
    poll_interval_max: Duration,
    commit_before_release: bool,
    requires_same_subscriptions: bool,
    reads_unflushed: bool,
    on_missed: MissedListener,
    callbacks: QueueCallbacks,
    release_timeout: Duration,
}

/// A pull consumer. You poll it for records, and decide when it commits its position. When it is
/// dropped, its queues go to other members, and the messages of the last poll are not committed.
pub struct PullConsumer {
    reader: Arc<QueueConsumer>,
    filters: HashMap<Arc<str>, Arc<Filter>>,
    max_records: usize,
    /// Positions are committed at intervals. What a poll returned counts as consumed when the next
    /// one begins.
    auto_commits: bool,
    /// Until then, a seek waits for the first assignment.
    first_assignment_deadline: Instant,
    pacer: YieldPacer,
    async_commits: JoinSet<Result<()>>,
    _client: Client,
}

impl Drop for PullConsumer {
    fn drop(&mut self) {
        self.reader.polls.abandon(&self.reader.buffer, None);
        self.reader.close_in_background();
    }
}

impl PullConsumerBuilder {
    fn filters(&self) -> Vec<&Filter> {
        let subscribed = self.subscriptions.iter().map(|(_, filter)| filter);
        let of_queues = self.assigned.iter().map(|(_, filter)| filter);
        let of_topics = self.assigned_topics.iter().map(|(_, filter)| &**filter);
        subscribed.chain(of_queues).chain(of_topics).collect()
    }

    pub(crate) fn new(client: Client, group: String) -> PullConsumerBuilder {
        PullConsumerBuilder {
            client,
            group,
            subscriptions: Vec::new(),
            assigned: Vec::new(),
            assigned_topics: Vec::new(),
            from: None,
            max_records: 1024,
            limits: BufferLimits {
                queue_records: 4096,
                queue_bytes: 64 << 20,
                budget_bytes: BUDGET_BYTES,
            },
            auto_commit: None,
            poll_interval_max: Duration::MAX,
            commit_before_release: false,
            requires_same_subscriptions: false,
            reads_unflushed: false,
            on_missed: MissedListener::default(),
            callbacks: QueueCallbacks::default(),
            release_timeout: RELEASE_TIMEOUT,
        }
    }

    /// Subscribes to a topic, whose queues the members of the group share. Cannot be combined with
    /// `assign`.
    pub fn subscribe(mut self, topic: impl Into<String>, filter: Filter) -> PullConsumerBuilder {
        self.subscriptions.push((topic.into(), filter));
        self
    }

    /// Reads this queue, even if others do. Cannot be combined with `subscribe`.
    pub fn assign(mut self, queue: Queue, filter: Filter) -> PullConsumerBuilder {
        self.assigned.push((queue, filter));
        self
    }

    /// Reads all queues of a topic, even if others do. This includes queues that the topic gets
    /// later, and the topic itself if it is deleted and created again. Cannot be combined with
    /// `subscribe`.
    pub fn assign_topic(
        mut self,
        topic: impl Into<Arc<str>>,
        filter: Filter,
    ) -> PullConsumerBuilder {
        self.assigned_topics.push((topic.into(), Arc::new(filter)));
        self
    }

    /// Where to start in queues for which the group never committed. Default: a new group starts at
    /// the first message, and so does a consumer without a group.
    pub fn from(mut self, from: ConsumeFrom) -> PullConsumerBuilder {
        self.from = Some(from);
        self
    }

    /// Maximum number of records that one poll returns. Default: 1024.
    pub fn max_records(mut self, records: usize) -> PullConsumerBuilder {
        self.max_records = records.max(1);
        self
    }

    /// Maximum number of messages of one queue that are fetched ahead of polls. Default: 4096.
    pub fn max_waiting(mut self, messages: usize) -> PullConsumerBuilder {
        self.limits.queue_records = messages.max(1);
        self
    }

    /// Maximum bytes of one queue that are fetched ahead of polls. Default: 64 MiB.
    pub fn max_waiting_bytes(mut self, bytes: usize) -> PullConsumerBuilder {
        self.limits.queue_bytes = bytes.max(1);
        self
    }

    /// Maximum bytes of all queues together that are fetched and not consumed, with bodies counted
    /// as decompressed. One response for each queue can exceed it. A poll returns up to half of it.
    /// Default: 128 MiB.
    pub fn memory_budget(mut self, bytes: usize) -> PullConsumerBuilder {
        self.limits.budget_bytes = bytes.max(1);
        self
    }

    /// Longest time between two polls. After it, a consumer that subscribes leaves its group, so
    /// that other members get its queues. The next poll joins again, and repeats uncommitted
    /// records, so allow for the slowest batch. Default: no limit.
    pub fn max_poll_interval(mut self, interval: Duration) -> PullConsumerBuilder {
        self.poll_interval_max = interval;
        self
    }

    /// Commits automatically, this often and on close. What a poll returned counts as consumed when
    /// the next poll begins, so a crash does not lose messages that are in processing. Default:
    /// only [`commit`](PullConsumer::commit) commits.
    ///
    /// [`close`](PullConsumer::close) commits the last poll. [`Client::shutdown`] does not: in the
    /// task that polled it returns an error, and in another it waits for the next poll.
    pub fn auto_commit(mut self, interval: Duration) -> PullConsumerBuilder {
        self.auto_commit = Some(interval);
        self
    }

    /// Gives a queue to another member only after a commit of everything that polls returned, so
    /// that the other member does not get the same messages. [`PullConsumer::is_commit_due`] says
    /// whether a queue waits for this, at most its [`release_timeout`](Self::release_timeout). Default: the next poll also ends the wait.
    pub fn commit_before_release(mut self) -> PullConsumerBuilder {
        self.commit_before_release = true;
        self
    }

    /// Fails with [`SubscriptionMismatch`](crate::ErrorKind::SubscriptionMismatch) if a connected
    /// member has other subscriptions. Default: brokers take that for a rolling deploy, in which the
    /// other members can lose their queues.
    pub fn require_same_subscriptions(mut self) -> PullConsumerBuilder {
        self.requires_same_subscriptions = true;
        self
    }

    /// Receives ASYNC messages as soon as the broker has acknowledged them, without waiting for its
    /// flush. If the broker then loses power, the consumer has seen messages that no longer exist:
    /// `on_missed` gets their offsets with [`MissedCause::Truncated`](crate::MissedCause::Truncated),
    /// and the new messages with these offsets are delivered. Offsets that you store yourself are
    /// not corrected.
    ///
    /// [`PushConsumerBuilder::read_unflushed`](crate::PushConsumerBuilder::read_unflushed) lists
    /// what still waits for the flush. Default: only durable messages are delivered.
    pub fn read_unflushed(mut self) -> PullConsumerBuilder {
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
    ) -> PullConsumerBuilder {
        self.on_missed = MissedListener::new(listener);
        self
    }

    /// How long a queue that goes to another member waits for a commit or the next poll.
    /// After that, the new owner repeats what is not committed. Brokers allow at most their
    /// `max_session_timeout`, 5 min by default. Default: 8 s.
    pub fn release_timeout(mut self, timeout: Duration) -> PullConsumerBuilder {
        self.release_timeout = deadline::capped(timeout);
        self
    }

    /// Calls this for each queue that the consumer gets, before it delivers a message of that queue.
    /// The callback may run on the client's thread, and must not block.
    pub fn on_assigned(
        mut self,
        callback: impl Fn(&Queue) + Send + Sync + 'static,
    ) -> PullConsumerBuilder {
        self.callbacks.on_assigned = Some(Arc::new(callback));
        self
    }

    /// Calls this for each queue that the consumer has released or lost, and for all when it closes.
    /// Nothing more can be committed there. The callback may run on the client's thread, and must not block.
    pub fn on_revoked(
        mut self,
        callback: impl Fn(&Queue) + Send + Sync + 'static,
    ) -> PullConsumerBuilder {
        self.callbacks.on_revoked = Some(Arc::new(callback));
        self
    }

    /// Starts the consumer.
    pub async fn build(self) -> Result<PullConsumer> {
        self.start().await
    }

    fn start(self) -> BoxFuture<'static, Result<PullConsumer>> {
        Box::pin(async move {
            let is_manual = !(self.assigned.is_empty() && self.assigned_topics.is_empty());
            if is_manual && !self.subscriptions.is_empty() {
                let text = "subscribe to topics or assign queues, not both";
                return Err(Error::invalid("subscribe", text).on(self.group));
            }
            if is_manual && self.group.is_empty() && self.auto_commit.is_some() {
                return Err(Error::invalid("subscribe", NO_GROUP));
            }
            let subscriptions = if is_manual {
                Vec::new()
            } else {
                validate_subscriptions(&self.group, &self.subscriptions)?
            };
            self.client.admin().check_functions(self.filters()).await?;
            let settings = QueueConsumerSettings {
                group: self.group,
                subscriptions,
                from: self.from,
                commit_interval: self.auto_commit,
                poll_interval_max: self.poll_interval_max,
                commit_before_release: self.commit_before_release,
                requires_same_subscriptions: self.requires_same_subscriptions,
                release_timeout: self.release_timeout,
                session_timeout: SessionTimeout::DEFAULT,
                concurrency: 0,
                orderly: false,
                retry_topic: None,
                local_offsets: None,
            };
            let feed = FetchBuffer::new(self.limits, self.on_missed)
                .with_callbacks(self.callbacks)
                .with_unflushed_reads(self.reads_unflushed);
            let reader = QueueConsumer::new(&self.client, settings, feed)?;
            reader.spawn_lifecycle_tasks(ListenerWorkers::default());
            let assigned = self
                .assigned
                .iter()
                .map(|(queue, filter)| (Arc::clone(&queue.topic), Arc::new(filter.clone())))
                .chain(self.assigned_topics.iter().cloned());
            let subscribed = reader.settings.subscriptions.iter().map(|subscription| {
                (Arc::clone(&subscription.topic), Arc::clone(&subscription.filter))
            });
            let mut consumer = PullConsumer {
                filters: assigned.chain(subscribed).collect(),
                reader,
                max_records: self.max_records,
                auto_commits: self.auto_commit.is_some(),
                first_assignment_deadline: Instant::now(),
                pacer: YieldPacer::new(),
                async_commits: JoinSet::new(),
                _client: self.client,
            };
            if is_manual {
                consumer.reader.register_role(
                    consumer.filters.iter().map(|(topic, filter)| (&**topic, &**filter)),
                );
                consumer.reader.assign(&self.assigned).await?;
                consumer.reader.assign_topics(self.assigned_topics).await?;
            } else {
                consumer.reader.join_group().await?;
                consumer.reader.polls.end();
                consumer.first_assignment_deadline = deadline::after(consumer.reader.rpc.timeout);
            }
            Ok(consumer)
        })
    }
}

impl PullConsumer {
    #[cfg(feature = "blocking")]
    pub(crate) fn as_closeable(&self) -> Arc<dyn crate::closing::Closeable> {
        Arc::clone(&self.reader) as _
    }

    /// Returns the next records, each queue in order. Waits for at least one record, and returns
    /// none after `timeout`. If an earlier `commit_async` failed, its error is returned here.
    ///
    /// An error of kind [`Fenced`](ErrorKind::Fenced) can also say that a queue was revoked while
    /// you were replaying it after a [`seek`](PullConsumer::seek). You can continue to poll.
    ///
    /// # Cancel safety
    ///
    /// A dropped future has taken no records: the next call returns them. With
    /// [`auto_commit`](PullConsumerBuilder::auto_commit), the records of the previous call count as
    /// consumed as soon as this one starts, even if it is dropped later.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(mut consumer: ringmq::PullConsumer) -> ringmq::Result<()> {
    /// # let (_stop, mut shutdown) = tokio::sync::oneshot::channel::<()>();
    /// loop {
    ///     let records = tokio::select! {
    ///         records = consumer.poll(Duration::from_secs(5)) => records?,
    ///         _ = &mut shutdown => break,
    ///     };
    ///     records.iter().for_each(|record| println!("{}", record.offset()));
    ///     consumer.commit().await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn poll(&mut self, timeout: Duration) -> Result<Vec<Record>> {
        self.finish_last_poll();
        self.check_async_commits()?;
        self.reader.rpc.pool.check_open("poll")?;
        let deadline = deadline::after(timeout).into();
        self.reader.polls.begin();
        self.reader.buffer.begin_poll();
        let _polling = DropGuard::new((), |()| self.reader.polls.end());
        self.pacer.yield_if_due().await;
        loop {
            if let Some(error) = self.reader.buffer.take_lost_replay_error() {
                return Err(error);
            }
            // Nothing is awaited between taking and returning records, so a dropped future has
            // taken none.
            let records = self.take_records();
            if !records.is_empty() {
                return Ok(records);
            }
            if let Some(error) = self.reader.buffer.take_fetch_error() {
                return Err(error);
            }
            if !self.reader.is_running() {
                return Err(Error::closed("poll").on(self.reader.settings.group.as_str()));
            }
            let ready = self.reader.buffer.records_ready.notified();
            if tokio::time::timeout_at(deadline, ready).await.is_err() {
                return Ok(self.take_records());
            }
        }
    }

    fn take_records(&self) -> Vec<Record> {
        let feed = &self.reader.buffer;
        let mut records = Vec::new();
        let mut bytes_left = feed.limits.budget_bytes.div_ceil(2);
        loop {
            let records_max = (self.max_records - records.len()).min(POLL_CHUNK_RECORDS);
            let chunk = feed.take_for_poll(records_max, &mut bytes_left);
            let count = chunk.len();
            let mut delivered = Vec::with_capacity(count);
            let mut skipped = Vec::new();
            records.reserve(count);
            for taken in chunk {
                match taken.record {
                    Ok(record) if taken.matches_filter => {
                        let group = &self.reader.settings.group;
                        if let Some(traced) =
                            trace::begin_delivery(self.reader.trace.as_ref(), &record, group)
                        {
                            traced.end(TraceResult::HandedOut);
                        }
                        records.push(record.with_reply_rpc(&self.reader.rpc));
                        delivered.push(taken.ticket);
                        continue;
                    }
                    Ok(_) => {}
                    Err(unreadable) => {
                        let offset = taken.ticket.offset;
                        let error = unreadable.reason;
                        tracing::debug!(offset, error, "a record cannot be read and is left out");
                        feed.report_corrupt(&taken.ticket);
                    }
                }
                bytes_left += taken.ticket.bytes as usize;
                skipped.push(taken.ticket);
            }
            if self.auto_commits {
                self.reader.polls.track_delivered(std::mem::take(&mut delivered));
            }
            delivered.append(&mut skipped);
            feed.finish_deliveries(delivered);
            if count == 0 || records.len() == self.max_records {
                return records;
            }
        }
    }

    /// Counts the records of the last poll as consumed.
    fn finish_last_poll(&self) {
        self.reader.polls.mark_last_poll_consumed(&self.reader.buffer);
    }

    fn check_has_group(&self) -> Result<()> {
        if self.reader.settings.group.is_empty() {
            Err(Error::invalid("commit", NO_GROUP))
        } else {
            Ok(())
        }
    }

    fn check_async_commits(&mut self) -> Result<()> {
        let mut earlier = Ok(());
        while let Some(ended) = self.async_commits.try_join_next() {
            earlier = earlier.and(ended.unwrap_or_else(|_| Err(Error::closed("commit"))));
        }
        earlier
    }

    /// Returns at most `max` records of a queue from `offset` on, without waiting. The consumer
    /// need not hold the queue, and keeps its position. If it has a filter for the topic, the
    /// filter applies.
    ///
    /// ```no_run
    /// # async fn example(consumer: ringmq::PullConsumer, queue: ringmq::Queue) -> ringmq::Result<()> {
    /// let mut offset = 0;
    /// loop {
    ///     let pulled = consumer.pull(&queue, offset, 32).await?;
    ///     pulled.records.iter().for_each(|record| println!("{}", record.offset()));
    ///     if pulled.next_offset == offset {
    ///         break Ok(());
    ///     }
    ///     offset = pulled.next_offset;
    /// }
    /// # }
    /// ```
    pub async fn pull(&self, queue: &Queue, offset: u64, max: usize) -> Result<Pulled> {
        let all = Filter::all();
        let filter = self.filters.get(&queue.topic).map_or(&all, |filter| filter);
        self.reader
            .rpc
            .pull(&self.reader.routes, PullRequest::new(queue, filter, offset, max))
            .await
    }

    /// Moves to another position of a queue, and drops its fetched messages. Commits never move a
    /// group backwards, not even after a seek to an earlier position;
    /// [`Admin::reset_offsets`](crate::Admin::reset_offsets) does.
    ///
    /// Other queues are not affected. To get the rest of a poll again, seek in each of its queues.
    /// A consumer that has just subscribed waits for the queue, for at most the request timeout.
    pub async fn seek(&mut self, queue: &Queue, to: SeekTo) -> Result<()> {
        let feed = &self.reader.buffer;
        if self.filters.contains_key(&queue.topic) {
            feed.wait_until(self.first_assignment_deadline, || feed.find(queue).is_some()).await;
        }
        let not_held = || {
            let text = "the consumer does not hold this queue at the moment";
            Error::new(ErrorKind::NotFound, "seek", text).on(queue.to_string())
        };
        let Some((id, assignment)) = feed.find(queue) else { return Err(not_held()) };
        let offset = match to.offset_or_timestamp() {
            Ok(offset) => offset,
            Err(at_ms) => {
                self.reader
                    .rpc
                    .search_queue_offset_at_time(&self.reader.routes, &assignment.queue, at_ms)
                    .await?
            }
        };
        feed.seek(id, offset);
        let is_held = feed.is_assigned(id);
        self.reader.polls.abandon(feed, Some(id));
        if is_held { Ok(()) } else { Err(not_held()) }
    }

    /// Commits everything that `poll` has returned, in every queue.
    ///
    /// An error of kind [`Fenced`](ErrorKind::Fenced) names queues that were revoked before their
    /// records were committed. Their next owners get these records again, and you can continue to
    /// poll. A revoked queue waits for a commit until the next poll, for at most its
    /// [`release_timeout`](PullConsumerBuilder::release_timeout).
    ///
    /// # Cancel safety
    ///
    /// If you drop the future, the offsets of all, some or none of the queues are committed. The
    /// next commit covers the rest. Without one, the next owner of a queue gets the uncommitted
    /// records again.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// # use std::time::Duration;
    /// # async fn example(mut consumer: ringmq::PullConsumer) -> ringmq::Result<()> {
    /// for record in consumer.poll(Duration::from_secs(5)).await? {
    ///     println!("{}", String::from_utf8_lossy(record.body()));
    /// }
    /// consumer.commit().await?; // after processing, so that a crash skips nothing
    /// # Ok(()) }
    /// ```
    pub async fn commit(&mut self) -> Result<()> {
        self.check_has_group()?;
        self.finish_last_poll();
        self.reader.polls.check_uninterrupted(&self.reader.settings.group)?;
        let committed = self.reader.commit_with_retry().await;
        self.reader.buffer.set_pending_commits(&[]);
        if committed.as_ref().is_err_and(|error| error.kind() != ErrorKind::Fenced) {
            return committed;
        }
        // This commit covers the earlier ones, so their failures no longer matter.
        self.async_commits = JoinSet::new();
        self.reader.buffer.check_and_clear_lost_queues().and(committed)
    }

    /// Commits a record that `poll` has returned, and those before it in its queue. Later records
    /// and other queues stay uncommitted, unless [`auto_commit`](PullConsumerBuilder::auto_commit) is on.
    ///
    /// An error of kind [`Fenced`](ErrorKind::Fenced) means that the queue was revoked meanwhile.
    pub async fn commit_up_to(&mut self, record: &Record) -> Result<()> {
        self.check_has_group()?;
        let queue = record.queue();
        let mut retry = RetryDeadline::new(self.reader.rpc.timeout);
        loop {
            let Some(commit) = self.reader.buffer.commit_before(queue, record.offset() + 1) else {
                let text = "the consumer has not polled this record, or has lost its queue since";
                return Err(Error::new(ErrorKind::Fenced, "commit", text).on(queue.to_string()));
            };
            let id = commit.id;
            match self.reader.commit_positions(vec![commit]).await {
                // A broker that has lost messages of the queue voids its assignment, and the commit with it.
                Ok(())
                    if self.reader.buffer.is_assigned(id)
                        || self.reader.buffer.find(queue).is_none() =>
                {
                    return Ok(());
                }
                Ok(()) => {}
                Err(error) => retry.back_off(error).await?,
            }
        }
    }

    /// Like `commit`, but returns at once. If it fails, the next call of `commit_async`, `poll` or
    /// `close` returns the error, unless a `commit` has succeeded since. [`Client::shutdown`]
    /// completes the last one, or fails.
    pub fn commit_async(&mut self) -> Result<()> {
        self.check_has_group()?;
        self.finish_last_poll();
        let earlier = self.check_async_commits();
        let reader = Arc::clone(&self.reader);
        let commits = self.reader.buffer.uncommitted_positions(None);
        reader.buffer.set_pending_commits(&commits);
        let committing = async move { reader.commit_positions(commits).await };
        self.async_commits.spawn_on(committing, &self.reader.background_runtime);
        earlier
    }

    /// Whether a queue waits for a commit before it goes to another member. See
    /// [`PullConsumerBuilder::commit_before_release`].
    pub fn is_commit_due(&self) -> bool {
        self.reader.settings.commit_before_release && self.reader.buffer.has_uncommitted_revoked()
    }

    /// Id of this member in its group, as in [`GroupMember::id`](crate::GroupMember::id) and
    /// [`QueueLag::owner`](crate::QueueLag::owner).
    pub fn member_id(&self) -> String {
        let member = self.reader.member;
        uuid::Uuid::from_u64_pair(member.high(), member.low()).hyphenated().to_string()
    }

    /// The next offset that `poll` returns, of each queue that the consumer holds.
    pub fn positions(&self) -> Vec<(Queue, u64)> {
        self.reader.buffer.next_delivery_offsets()
    }

    /// Stops returning records of a queue, until `resume`. This also holds if the queue goes to
    /// another member and returns.
    pub fn pause(&mut self, queue: &Queue) {
        self.reader.buffer.set_paused(queue, true);
    }

    /// Returns records of a paused queue again.
    pub fn resume(&mut self, queue: &Queue) {
        self.reader.buffer.set_paused(queue, false);
    }

    /// Releases its queues and leaves the group. Commits only with
    /// [`auto_commit`](PullConsumerBuilder::auto_commit).
    pub async fn close(mut self, timeout: Duration) -> Result<()> {
        self.finish_last_poll();
        let mut earlier = self.check_async_commits();
        let deadline = deadline::after(timeout).into();
        while let Ok(Some(ended)) =
            tokio::time::timeout_at(deadline, self.async_commits.join_next()).await
        {
            earlier = earlier.and(ended.unwrap_or_else(|_| Err(Error::closed("commit"))));
        }
        if !self.async_commits.is_empty() {
            let text = format!("no response within {timeout:?}");
            earlier = earlier.and(Err(Error::new(ErrorKind::Unknown, "commit", text)));
        }
        // `earlier` has the results of the pending commits.
        self.reader.buffer.set_pending_commits(&[]);
        let left = deadline.saturating_duration_since(tokio::time::Instant::now());
        let closed = self.reader.close(left).await;
        // With auto-commit, closing covers the earlier commits.
        if self.auto_commits { closed } else { earlier.and(closed) }
    }
}
