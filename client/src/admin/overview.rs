//! Statistics of all groups and topics of a broker, with one request for each of its shards and a
//! further one for every few thousand queues.

use super::Admin;
use crate::connection::RequestHeader;
use crate::error::Result;
use crate::route::read_places;
use crate::types::{BrokerStatus, MessageType, Queue, from_unix_ms};
use ringmq_schema::admin as wire;
use ringmq_schema::opcode::Opcode;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// A consumer group's progress in one queue.
///
/// [`Admin::lag`] counts with the group's filter. This does not, and costs the broker much less.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueProgress {
    /// The consumer group.
    pub group: Arc<str>,
    /// The queue.
    pub queue: Queue,
    /// The group has consumed everything before this offset.
    pub committed: u64,
    /// Offset of the next message.
    pub max_offset: u64,
    /// Messages that the group has not consumed, whatever its filter.
    pub messages: u64,
    /// Those of `messages` that have been delivered to members.
    pub in_flight: u64,
    /// Delayed messages that enter this queue when they are due. In the group's retry topic, these
    /// are the messages that wait for their next attempt.
    pub delayed: u64,
    /// How often the queue got another owner in the group.
    pub moves: u32,
    /// Age of the oldest of `messages`; `None` if there are none. It is never too low. For a
    /// message in a sealed log segment it can be too high until the broker has looked it up.
    pub age: Option<Duration>,
    /// Time of the last commit.
    pub committed_at: Option<SystemTime>,
    /// The group's latest delivery attempts, of about half a minute. A shard counts them for a whole
    /// topic and reports them with its first queue, so use their sum.
    pub recent_attempts: u64,
    /// Those of `recent_attempts` that failed.
    pub recent_failures: u64,
    /// Simple consumers with filters get no new messages, because `max_pop_unwanted` others match none
    /// of them. Like the attempts, a shard reports this with the topic's first queue.
    pub is_blocked: bool,
    /// Delivery attempts of the message at `committed`, if it holds up its message group. Otherwise 0.
    pub ordered_attempts: u16,
}

/// Storage statistics of a topic on one broker.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct TopicFigures {
    /// The topic.
    pub topic: String,
    /// The broker.
    pub broker: String,
    /// Type of the messages that the topic accepts.
    pub message_type: MessageType,
    /// Number of readable queues.
    pub queues: u32,
    /// How long messages are kept; `None`: the broker's default.
    pub retention: Option<Duration>,
    /// Messages that can be read.
    pub messages: u64,
    /// Size of these messages.
    pub bytes: u64,
    /// Messages that were ever stored. The difference between two responses is what arrived.
    pub stored: u64,
    /// When the last message was stored.
    pub last_stored_at: Option<SystemTime>,
    /// Whether the topic is compacted: the newest message of each key is kept for ever.
    pub latest_per_key: bool,
    /// Those of `messages` that are dead letters which were retried or discarded.
    pub handled: u64,
    /// Delayed messages and open transactions.
    pub pending: u64,
}

impl Admin {
    /// Returns the progress of all consumer groups, or of one, in the queues of a broker.
    pub async fn progress(
        &self,
        broker: &BrokerStatus,
        group: Option<&str>,
    ) -> Result<Vec<QueueProgress>> {
        self.list_progress(broker, group, None).await
    }

    /// Returns a consumer group's progress in the queues of one topic on a broker. Unlike
    /// [`Admin::progress`], it includes them if the group has read the topic, or exists, only on
    /// other brokers.
    pub async fn progress_in(
        &self,
        broker: &BrokerStatus,
        group: &str,
        topic: &str,
    ) -> Result<Vec<QueueProgress>> {
        let mut found = self.list_progress(broker, Some(group), Some(topic)).await?;
        found.retain(|progress| *progress.queue.topic == *topic);
        Ok(found)
    }

    async fn list_progress(
        &self,
        broker: &BrokerStatus,
        group: Option<&str>,
        topic: Option<&str>,
    ) -> Result<Vec<QueueProgress>> {
        let operation = "list progress";
        let name: Arc<str> = broker.broker.as_str().into();
        let mut found = Vec::new();
        for shard in 0..broker.shards {
            let mut after = None;
            loop {
                let request = RequestHeader::new(Opcode::ListProgress, operation).shard(shard);
                let response = self.call_broker(&name, request, |fbb| {
                    let group = group.map(|group| fbb.create_string(group));
                    let topic = topic.map(|topic| fbb.create_string(topic));
                    let args = wire::ListProgressArgs { group, after: after.as_ref(), topic };
                    wire::ListProgress::create(fbb, &args)
                });
                let response =
                    response.await.map_err(|error| error.on(format!("{name}/{shard}")))?;
                let table = response.read::<wire::ListProgressAnswer<'_>>(operation)?;
                for part in table.groups().into_iter().flatten() {
                    let group: Arc<str> = part.group().unwrap_or_default().into();
                    let topic: Arc<str> = part.topic().unwrap_or_default().into();
                    let queues = part.queues().into_iter().flatten();
                    let places = read_places(part.places(), &topic)?;
                    let first = found.len();
                    let attempts = part.ordered_attempts().into_iter().flatten();
                    let queues = queues.zip(attempts.chain(std::iter::repeat(0)));
                    found.extend(queues.filter_map(|(queue, ordered_attempts)| {
                        let place = Queue::from_host_number(
                            &places,
                            &topic,
                            &name,
                            u32::MAX,
                            queue.queue(),
                        )?;
                        Some(QueueProgress {
                            ordered_attempts,
                            ..read_progress(&group, place, queue)
                        })
                    }));
                    if let Some(first) = found.get_mut(first) {
                        first.recent_attempts = part.recent_attempts();
                        first.recent_failures = part.recent_failures();
                        first.is_blocked = part.blocked();
                    }
                }
                after = table.next().copied();
                if after.is_none() {
                    break;
                }
            }
        }
        Ok(found)
    }

    /// Returns the storage statistics of all topics on a broker, sorted by name.
    pub async fn topic_figures(&self, broker: &BrokerStatus) -> Result<Vec<TopicFigures>> {
        let operation = "list stored messages";
        let name: Arc<str> = broker.broker.as_str().into();
        let mut found: BTreeMap<String, TopicFigures> = BTreeMap::new();
        for shard in 0..broker.shards {
            let mut after = 0;
            loop {
                let request = RequestHeader::new(Opcode::ListStored, operation).shard(shard);
                let response = self.call_broker(&name, request, |fbb| {
                    wire::ListStored::create(fbb, &wire::ListStoredArgs { after })
                });
                let response =
                    response.await.map_err(|error| error.on(format!("{name}/{shard}")))?;
                let table = response.read::<wire::ListStoredAnswer<'_>>(operation)?;
                for topic in table.topics().into_iter().flatten() {
                    let stats = read_topic_stats(&name, &topic);
                    match found.get_mut(&stats.topic) {
                        Some(known) => {
                            known.messages += stats.messages;
                            known.handled += stats.handled;
                            known.pending += stats.pending;
                            known.bytes += stats.bytes;
                            known.stored += stats.stored;
                            known.last_stored_at = known.last_stored_at.max(stats.last_stored_at);
                        }
                        None => drop(found.insert(stats.topic.clone(), stats)),
                    }
                }
                after = table.next();
                if after == 0 {
                    break;
                }
            }
        }
        Ok(found.into_values().collect())
    }
}

fn read_progress(group: &Arc<str>, queue: Queue, reported: &wire::QueueProgress) -> QueueProgress {
    QueueProgress {
        group: Arc::clone(group),
        queue,
        committed: reported.committed(),
        max_offset: reported.max_offset(),
        messages: reported.messages(),
        in_flight: reported.in_flight(),
        delayed: reported.delayed(),
        moves: reported.generation(),
        age: (reported.messages() > 0).then(|| Duration::from_millis(reported.age_ms())),
        committed_at: (reported.committed_ms() > 0).then(|| from_unix_ms(reported.committed_ms())),
        recent_attempts: 0,
        recent_failures: 0,
        is_blocked: false,
        ordered_attempts: 0,
    }
}

fn read_topic_stats(broker: &str, topic: &wire::StoredTopic<'_>) -> TopicFigures {
    let last_ms = topic.last_store_ms();
    TopicFigures {
        topic: topic.name().unwrap_or_default().to_owned(),
        broker: broker.to_owned(),
        message_type: MessageType::from_code(topic.message_type().0),
        queues: topic.read_queues(),
        retention: (topic.retention_ms() > 0).then(|| Duration::from_millis(topic.retention_ms())),
        messages: topic.messages(),
        bytes: topic.bytes(),
        stored: topic.stored(),
        last_stored_at: (last_ms > 0).then(|| from_unix_ms(last_ms)),
        latest_per_key: topic.latest_per_key(),
        handled: topic.handled(),
        pending: topic.pending(),
    }
}
