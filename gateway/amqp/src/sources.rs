//! Where the messages for a consumer come from.

use super::AmqpState;
use super::temporary::TemporaryDestination;
use super::terminus::DestinationKind;
use super::unsettled::FetchedMessage;
use ringmq::gateway::pop_backlog;
use ringmq::{
    ConsumeFrom, ErrorKind, Filter, GroupAccess, PullConsumer, Queue, Record, Result, SeekTo,
    SimpleConsumer, SimpleConsumerBuilder,
};
use ringmq_gateway_base::drops::Protocol;
use ringmq_gateway_base::users::UserClient;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a consumer may take to release what its client did not get.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
/// How often to check whether a temporary queue is read to its end.
const CATCH_UP_INTERVAL: Duration = Duration::from_millis(10);
/// How often to check whether a topic exists.
const TOPIC_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// Messages that are fetched ahead of a client.
const PREFETCH_MAX: usize = 256;
/// Limit on prefetched bytes for each queue.
const PREFETCH_BYTES_MAX: usize = 1 << 20;

/// Where one consumer link gets its messages.
pub(super) enum MessageSource {
    /// Pops for a consumer group, whose members share the messages.
    Pop(SimpleConsumer),
    /// Becomes `Pop` once the topic exists.
    AwaitingTopic(Box<SimpleConsumerBuilder>),
    /// Reads all new messages of a topic, without a group.
    ReadWithoutGroup(Box<GrouplessTopicReader>),
    /// Browses the messages that a group has not consumed.
    Browse(Box<QueueBrowser>),
}

/// Reads a topic without a group, and redelivers the messages that the client released.
pub(super) struct GrouplessTopicReader {
    consumer: PullConsumer,
    ready: VecDeque<FetchedMessage>,
    released: mpsc::UnboundedReceiver<(Record, u32)>,
    /// Set if the reader serves a temporary destination within the shared topic.
    temporary: Option<Arc<TemporaryDestination>>,
    /// The client browses, and does not consume.
    is_browser: bool,
    /// End offsets when the client attached. The queue is not reported as empty before they are
    /// reached.
    end_offsets_at_attach: Vec<(Queue, u64)>,
}

/// Reads the messages that a group has not consumed, without consuming them.
pub(super) struct QueueBrowser {
    amqp: Arc<AmqpState>,
    access: GroupAccess,
    filter: Filter,
    /// Each remaining queue with its next offset, and its end when browsing began. `None` before
    /// the first receive.
    queues_with_next_and_end: Option<VecDeque<(Queue, u64, u64)>>,
    group: String,
    topic: String,
}

impl MessageSource {
    /// Reads a topic from its end. Messages that the client releases arrive on `released`.
    pub(super) async fn read_topic(
        user_client: &UserClient,
        topic: &str,
        filter: Filter,
        released: mpsc::UnboundedReceiver<(Record, u32)>,
    ) -> Result<MessageSource> {
        let consumer = user_client.client.pull_consumer("").assign_topic(topic, filter);
        let consumer = consumer.max_waiting(PREFETCH_MAX).max_waiting_bytes(PREFETCH_BYTES_MAX);
        let consumer = consumer.max_records(32).from(ConsumeFrom::Last).build().await?;
        let (ready, temporary, is_browser, ends) = Default::default();
        Ok(MessageSource::ReadWithoutGroup(Box::new(GrouplessTopicReader {
            consumer,
            ready,
            released,
            temporary,
            is_browser,
            end_offsets_at_attach: ends,
        })))
    }

    /// Reads a temporary queue or topic. A queue is read from the point of its creation.
    pub(super) async fn read_temporary(
        amqp: &AmqpState,
        temporary: Arc<TemporaryDestination>,
        is_browser: bool,
        filter: Filter,
        released: mpsc::UnboundedReceiver<(Record, u32)>,
    ) -> Result<MessageSource> {
        let mut consumer = amqp.client.pull_consumer("").from(ConsumeFrom::Last);
        for (queue, _) in &temporary.start_offsets {
            consumer = consumer.assign(queue.clone(), filter.clone());
        }
        let mut consumer = consumer.max_waiting(PREFETCH_MAX).max_records(32).build().await?;
        let mut ends = Vec::new();
        if temporary.kind == DestinationKind::TemporaryQueue {
            ends = consumer.positions();
            for (queue, begin) in &temporary.start_offsets {
                consumer.seek(queue, SeekTo::Offset(*begin)).await?;
            }
        }
        Ok(MessageSource::ReadWithoutGroup(Box::new(GrouplessTopicReader {
            consumer,
            ready: VecDeque::new(),
            released,
            temporary: Some(temporary),
            is_browser,
            end_offsets_at_attach: ends,
        })))
    }

    /// Browses what a group has not consumed yet.
    pub(super) fn browse(
        amqp: &Arc<AmqpState>,
        user_client: &UserClient,
        topic: &str,
        group: &str,
        filter: Filter,
    ) -> MessageSource {
        MessageSource::Browse(Box::new(QueueBrowser {
            amqp: Arc::clone(amqp),
            access: amqp.group_access(user_client, group),
            filter,
            queues_with_next_and_end: None,
            group: group.to_owned(),
            topic: topic.to_owned(),
        }))
    }

    /// Returns the next messages, at most `max`, or none after `wait`. With `drain`, the client is
    /// told of an empty result, so this first waits for the responses of a group's brokers.
    /// Dropping the future loses nothing.
    pub(super) async fn receive(
        &mut self,
        max: usize,
        wait: Duration,
        drain: bool,
    ) -> Result<Vec<FetchedMessage>> {
        match self {
            MessageSource::AwaitingTopic(builder) => {
                match builder.clone().build().await {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        tokio::time::sleep(wait.min(TOPIC_CHECK_INTERVAL)).await;
                    }
                    built => {
                        *self = MessageSource::Pop(built?);
                        return Box::pin(self.receive(max, wait, drain)).await;
                    }
                }
                Ok(Vec::new())
            }
            MessageSource::Pop(consumer) => {
                let mut received = match drain {
                    true => ringmq::gateway::drain(consumer, max).await?,
                    false => consumer.receive(max, wait).await?,
                };
                // Released messages arrive in the order of their release, so sort them by offset.
                received.sort_by(|a, b| (a.queue(), a.offset()).cmp(&(b.queue(), b.offset())));
                Ok(received.into_iter().map(|one| FetchedMessage::Popped(Box::new(one))).collect())
            }
            MessageSource::ReadWithoutGroup(reader) => reader.receive(max, wait).await,
            MessageSource::Browse(browser) => browser.receive(max, wait).await,
        }
    }

    /// Whether the source browses, and leaves the messages in their queue.
    pub(super) fn is_browser(&self) -> bool {
        matches!(self, MessageSource::Browse(_))
            || matches!(self, MessageSource::ReadWithoutGroup(reader) if reader.is_browser)
    }

    /// The pop consumer, if the source has one.
    pub(super) fn consumer(&self) -> Option<&SimpleConsumer> {
        match self {
            MessageSource::Pop(consumer) => Some(consumer),
            MessageSource::AwaitingTopic(_)
            | MessageSource::ReadWithoutGroup(_)
            | MessageSource::Browse(_) => None,
        }
    }

    /// Closes the source, and releases the messages that the client did not get.
    pub(super) async fn close(self) {
        let closed = match self {
            MessageSource::Pop(consumer) => consumer.close(CLOSE_TIMEOUT).await,
            MessageSource::ReadWithoutGroup(mut reader) => {
                reader.release_undelivered();
                reader.consumer.close(CLOSE_TIMEOUT).await
            }
            MessageSource::AwaitingTopic(_) | MessageSource::Browse(_) => Ok(()),
        };
        if let Err(error) = closed {
            tracing::debug!(%error, "messages will be redelivered after their invisible time");
        }
    }
}

impl GrouplessTopicReader {
    /// Releases the messages that the client did not get to other consumers of a temporary queue.
    fn release_undelivered(&mut self) {
        let Some(temporary) = self.temporary.as_ref().filter(|_| !self.is_browser) else { return };
        let release = |record: &Record| temporary.release(record.queue(), record.offset());
        self.ready.drain(..).for_each(|taken| release(taken.record()));
        while let Ok((record, _)) = self.released.try_recv() {
            release(&record);
        }
    }

    async fn receive(&mut self, max: usize, wait: Duration) -> Result<Vec<FetchedMessage>> {
        let mut released = Vec::from_iter(std::iter::from_fn(|| self.released.try_recv().ok()));
        released.sort_by_key(|(record, _)| record.offset());
        for (record, attempts) in released.into_iter().rev() {
            self.ready.push_front(FetchedMessage::ReadWithAttempts(record, attempts));
        }
        while self.ready.is_empty() {
            let positions = self.consumer.positions();
            self.end_offsets_at_attach
                .retain(|(queue, end)| positions.iter().any(|at| at.0 == *queue && at.1 < *end));
            let wait = if self.end_offsets_at_attach.is_empty() { wait } else { CATCH_UP_INTERVAL };
            tokio::select! {
                polled = self.consumer.poll(wait) => {
                    let (temporary, is_browser) = (self.temporary.as_deref(), self.is_browser);
                    let is_free = |record: &Record| {
                        temporary.is_none_or(|it| it.try_acquire(record.queue(), record.offset(), is_browser))
                    };
                    let free = polled?.into_iter().filter(is_free);
                    self.ready.extend(free.map(|record| FetchedMessage::ReadWithAttempts(record, 0)));
                }
                Some((record, attempts)) = self.released.recv() => {
                    self.ready.push_back(FetchedMessage::ReadWithAttempts(record, attempts));
                }
            }
            if self.end_offsets_at_attach.is_empty() {
                break;
            }
        }
        let count = max.min(self.ready.len());
        Ok(self.ready.drain(..count).collect())
    }
}

impl QueueBrowser {
    async fn receive(&mut self, max: usize, wait: Duration) -> Result<Vec<FetchedMessage>> {
        if self.queues_with_next_and_end.is_none() {
            let positions = self.amqp.admin.positions(&self.group, Some(&self.topic)).await?;
            let left = positions.into_iter().map(|at| {
                let next = at.next_offset.max(at.min_offset);
                (at.queue, next, at.max_offset)
            });
            self.queues_with_next_and_end =
                Some(left.filter(|(_, next, end)| next < end).collect());
        }
        let queues = self.queues_with_next_and_end.get_or_insert_default();
        while let Some((queue, next, end)) = queues.front_mut() {
            let unacked = pop_backlog(&self.access, queue, *next).await?.unacked;
            let from = unacked.start;
            let until = unacked.end.min(*end);
            if from >= until {
                queues.pop_front();
                continue;
            }
            let max = (until - from).min(max as u64) as usize;
            let pulling = self.access.pull(queue, &self.filter, from, max, Duration::ZERO);
            let (records, next_offset) = match pulling.await {
                Ok(pulled) => (pulled.records, pulled.next_offset),
                Err(error) => (
                    Vec::new(),
                    self.amqp.metrics.drops.skip_corrupt(Protocol::Amqp, queue, error)?,
                ),
            };
            // A selector may have matched messages beyond the range, which could be acknowledged.
            let beyond = records.iter().map(Record::offset).find(|offset| *offset >= until);
            *next = beyond.unwrap_or(next_offset).max(from + 1);
            let records = records.into_iter().filter(|record| record.offset() < until);
            let records: Vec<FetchedMessage> =
                records.map(|record| FetchedMessage::ReadWithAttempts(record, 0)).collect();
            if !records.is_empty() {
                return Ok(records);
            }
        }
        // Everything was browsed. A client that needs to know this drains, and so does not wait.
        tokio::time::sleep(wait).await;
        Ok(Vec::new())
    }
}
