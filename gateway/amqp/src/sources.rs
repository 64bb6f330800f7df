//! Where the messages for a consumer come from.

use super::Amqp;
use super::temporary::Temporary;
use super::terminus::Kind;
use super::unsettled::Taken;
use ringmq::gateway::pop_backlog;
use ringmq::{
    ConsumeFrom, ErrorKind, Filter, GroupAccess, PullConsumer, Queue, Record, Result, SeekTo,
    SimpleConsumer, SimpleConsumerBuilder,
};
use ringmq_gateway_base::drops::Protocol;
use ringmq_gateway_base::users::Agent;
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;
use tokio::sync::mpsc;

/// How long a consumer may take to give back what its client did not get.
const CLOSE_LIMIT: Duration = Duration::from_secs(5);
/// How often it is looked whether a temporary queue is read to its end.
const CATCHING_UP: Duration = Duration::from_millis(10);
/// How often it is looked whether a topic exists.
const AWAITING: Duration = Duration::from_secs(1);
/// Messages that are fetched ahead of a client.
const WAITING_MAX: usize = 256;
/// Their bytes, for each queue.
const WAITING_BYTES: usize = 1 << 20;

/// Messages for one consumer.
pub(super) enum Tap {
    /// Those of a group, which are shared with its other members.
    Pop(SimpleConsumer),
    /// The same, once the topic exists.
    Awaited(Box<SimpleConsumerBuilder>),
    /// All of a topic from now on, without a group.
    Read(Box<Reading>),
    /// A look at those that a group has not consumed.
    Browse(Box<Browsing>),
}

/// All messages of a topic, and those that the client gave back.
pub(super) struct Reading {
    consumer: PullConsumer,
    ready: VecDeque<Taken>,
    returned: mpsc::UnboundedReceiver<(Record, u32)>,
    /// The topic is shared, and these are the messages of one temporary queue.
    temporary: Option<Arc<Temporary>>,
    /// The client only looks at its messages.
    is_copy: bool,
    /// Where the topic ended when the client came. It hears of no end of the queue before.
    ends: Vec<(Queue, u64)>,
}

/// What is left to show of each queue: the next offset, and the end when the client came.
pub(super) struct Browsing {
    amqp: Arc<Amqp>,
    access: GroupAccess,
    filter: Filter,
    /// `None` before the first look.
    queues: Option<VecDeque<(Queue, u64, u64)>>,
    group: String,
    topic: String,
}

impl Tap {
    /// Reads a topic from its end. Messages that the client gives back come by `returned`.
    pub(super) async fn read(
        agent: &Agent,
        topic: &str,
        filter: Filter,
        returned: mpsc::UnboundedReceiver<(Record, u32)>,
    ) -> Result<Tap> {
        let consumer = agent.client.pull_consumer("").assign_topic(topic, filter);
        let consumer = consumer.max_waiting(WAITING_MAX).max_waiting_bytes(WAITING_BYTES);
        let consumer = consumer.max_records(32).from(ConsumeFrom::Last).build().await?;
        let (ready, temporary, is_copy, ends) = Default::default();
        Ok(Tap::Read(Box::new(Reading { consumer, ready, returned, temporary, is_copy, ends })))
    }

    /// Reads a temporary queue or topic. A queue has its messages since it was made.
    pub(super) async fn read_temporary(
        amqp: &Amqp,
        temporary: Arc<Temporary>,
        is_copy: bool,
        filter: Filter,
        returned: mpsc::UnboundedReceiver<(Record, u32)>,
    ) -> Result<Tap> {
        let mut consumer = amqp.client.pull_consumer("").from(ConsumeFrom::Last);
        for (queue, _) in &temporary.begin {
            consumer = consumer.assign(queue.clone(), filter.clone());
        }
        let mut consumer = consumer.max_waiting(WAITING_MAX).max_records(32).build().await?;
        let mut ends = Vec::new();
        if temporary.kind == Kind::TemporaryQueue {
            ends = consumer.positions();
            for (queue, begin) in &temporary.begin {
                consumer.seek(queue, SeekTo::Offset(*begin)).await?;
            }
        }
        let (ready, temporary) = (VecDeque::new(), Some(temporary));
        Ok(Tap::Read(Box::new(Reading { consumer, ready, returned, temporary, is_copy, ends })))
    }

    /// Shows what a group has not consumed yet.
    pub(super) fn browse(
        amqp: &Arc<Amqp>,
        agent: &Agent,
        topic: &str,
        group: &str,
        filter: Filter,
    ) -> Tap {
        Tap::Browse(Box::new(Browsing {
            amqp: Arc::clone(amqp),
            access: amqp.group(agent, group),
            filter,
            queues: None,
            group: group.to_owned(),
            topic: topic.to_owned(),
        }))
    }

    /// Returns the next messages, at most `max`, or none after `wait`. With `drain`, the client is told
    /// of an empty result, so a group's brokers are heard first. Dropping the future loses nothing.
    pub(super) async fn receive(
        &mut self,
        max: usize,
        wait: Duration,
        drain: bool,
    ) -> Result<Vec<Taken>> {
        match self {
            Tap::Awaited(builder) => {
                match builder.clone().build().await {
                    Err(error) if error.kind() == ErrorKind::NotFound => {
                        tokio::time::sleep(wait.min(AWAITING)).await;
                    }
                    built => {
                        *self = Tap::Pop(built?);
                        return Box::pin(self.receive(max, wait, drain)).await;
                    }
                }
                Ok(Vec::new())
            }
            Tap::Pop(consumer) => {
                let mut received = match drain {
                    true => ringmq::gateway::drain(consumer, max).await?,
                    false => consumer.receive(max, wait).await?,
                };
                // Messages that others gave back come in the order in which they did so.
                received.sort_by(|a, b| (a.queue(), a.offset()).cmp(&(b.queue(), b.offset())));
                Ok(received.into_iter().map(|one| Taken::Popped(Box::new(one))).collect())
            }
            Tap::Read(reading) => reading.receive(max, wait).await,
            Tap::Browse(browsing) => browsing.receive(max, wait).await,
        }
    }

    /// Whether its messages stay in their queue.
    pub(super) fn is_browser(&self) -> bool {
        matches!(self, Tap::Browse(_)) || matches!(self, Tap::Read(reading) if reading.is_copy)
    }

    /// The member of the group, if there is one.
    pub(super) fn consumer(&self) -> Option<SimpleConsumer> {
        match self {
            Tap::Pop(consumer) => Some(consumer.clone()),
            Tap::Awaited(_) | Tap::Read(_) | Tap::Browse(_) => None,
        }
    }

    /// Lets others have what the client did not get.
    pub(super) async fn close(self) {
        let closed = match self {
            Tap::Pop(consumer) => consumer.close(CLOSE_LIMIT).await,
            Tap::Read(mut reading) => {
                reading.give_back();
                reading.consumer.close(CLOSE_LIMIT).await
            }
            Tap::Awaited(_) | Tap::Browse(_) => Ok(()),
        };
        if let Err(error) = closed {
            tracing::debug!(%error, "messages will be redelivered after their invisible time");
        }
    }
}

impl Reading {
    /// Lets other consumers of a temporary queue have what the client did not get.
    fn give_back(&mut self) {
        let Some(temporary) = self.temporary.as_ref().filter(|_| !self.is_copy) else { return };
        let give_back = |record: &Record| temporary.give_back(record.queue(), record.offset());
        self.ready.drain(..).for_each(|taken| give_back(taken.record()));
        while let Ok((record, _)) = self.returned.try_recv() {
            give_back(&record);
        }
    }

    async fn receive(&mut self, max: usize, wait: Duration) -> Result<Vec<Taken>> {
        let mut returned = Vec::from_iter(std::iter::from_fn(|| self.returned.try_recv().ok()));
        returned.sort_by_key(|(record, _)| record.offset());
        for (record, attempts) in returned.into_iter().rev() {
            self.ready.push_front(Taken::Read(record, attempts));
        }
        while self.ready.is_empty() {
            let positions = self.consumer.positions();
            self.ends
                .retain(|(queue, end)| positions.iter().any(|at| at.0 == *queue && at.1 < *end));
            let wait = if self.ends.is_empty() { wait } else { CATCHING_UP };
            tokio::select! {
                polled = self.consumer.poll(wait) => {
                    let (temporary, is_copy) = (self.temporary.as_deref(), self.is_copy);
                    let is_free = |record: &Record| {
                        temporary.is_none_or(|it| it.take(record.queue(), record.offset(), is_copy))
                    };
                    let free = polled?.into_iter().filter(is_free);
                    self.ready.extend(free.map(|record| Taken::Read(record, 0)));
                }
                Some((record, attempts)) = self.returned.recv() => {
                    self.ready.push_back(Taken::Read(record, attempts));
                }
            }
            if self.ends.is_empty() {
                break;
            }
        }
        let count = max.min(self.ready.len());
        Ok(self.ready.drain(..count).collect())
    }
}

impl Browsing {
    async fn receive(&mut self, max: usize, wait: Duration) -> Result<Vec<Taken>> {
        if self.queues.is_none() {
            let positions = self.amqp.admin.positions(&self.group, Some(&self.topic)).await?;
            let left = positions.into_iter().map(|at| {
                let next = at.next_offset.max(at.min_offset);
                (at.queue, next, at.max_offset)
            });
            self.queues = Some(left.filter(|(_, next, end)| next < end).collect());
        }
        let queues = self.queues.get_or_insert_default();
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
                    self.amqp.figures.drops.skip_corrupt(Protocol::Amqp, queue, error)?,
                ),
            };
            // A selector may have matched messages beyond the range, which could be acknowledged.
            let beyond = records.iter().map(Record::offset).find(|offset| *offset >= until);
            *next = beyond.unwrap_or(next_offset).max(from + 1);
            let records = records.into_iter().filter(|record| record.offset() < until);
            let records: Vec<Taken> = records.map(|record| Taken::Read(record, 0)).collect();
            if !records.is_empty() {
                return Ok(records);
            }
        }
        // Everything was shown. A client that wants to know it asks without waiting.
        tokio::time::sleep(wait).await;
        Ok(Vec::new())
    }
}
