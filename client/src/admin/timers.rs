//! Lists and recalls delayed messages that are not due yet.

use super::Admin;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::route::{BrokerRoute, TopicRoute};
use crate::types::{MessageId, Queue, RecallHandle, from_unix_ms};
use ringmq_schema::admin::ListTopicsAnswer;
use ringmq_schema::limits::LIST_TIMERS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::timer as wire;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

const LIST: &str = "list delayed messages";
const RECALL: &str = "recall";

/// A delayed message that is not due yet.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingMessage {
    /// Handle that recalls the message. It also names the queue, the due time and the unique id.
    pub handle: RecallHandle,
    /// When the message was stored. A message that waits for long is stored again before its log
    /// segment is deleted.
    pub stored_at: SystemTime,
    /// The message's length in the log.
    pub stored_bytes: usize,
}

/// Delayed messages that are not due yet.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PendingMessages {
    /// The messages, in the order of their due time.
    pub messages: Vec<PendingMessage>,
    /// Number of pending messages of all topics, on the brokers that were queried.
    pub total: u64,
    /// Number of messages that could not be read.
    pub unreadable: u64,
}

/// A shard that is queried for delayed messages.
struct TimerQueryShard {
    broker: Arc<str>,
    shard: u16,
    /// 0: any topic.
    topic_id: u32,
    /// Names of topics by id.
    topic_names: Arc<BTreeMap<u32, String>>,
}

impl Admin {
    /// Recalls a delayed message. See [`Producer::recall`](crate::Producer::recall).
    pub async fn recall(&self, handle: &RecallHandle) -> Result<()> {
        let Queue { topic, broker, id, .. } = &handle.queue;
        let route = self.route_with_online_queues(RECALL, topic).await?;
        let recalled = if route.has_moves() {
            Box::pin(self.recall_from_moved_queue(route, handle)).await
        } else {
            let master = route.master(broker).ok_or_else(|| {
                let text = format!("broker {broker} does not have topic {topic}, or is offline");
                Error::new(ErrorKind::NotFound, RECALL, text)
            })?;
            let shard = master.shard_of(*id);
            match self.recall_on_shard(master, shard, Some(*id), handle).await {
                // A restore of its topic has given the message another position.
                Err(error) if error.kind() == ErrorKind::NotFound => {
                    self.recall_on_shard(master, shard, None, handle).await
                }
                recalled => recalled,
            }
        };
        recalled.map_err(|error| error.on(handle.message_id.to_string()))
    }

    /// Recalls a message of a topic with moved queues. It is on the queue's current host or still
    /// on an earlier one. It only moves towards the current host, so that is tried again last.
    async fn recall_from_moved_queue(
        &self,
        mut route: TopicRoute,
        handle: &RecallHandle,
    ) -> Result<()> {
        let Queue { topic, broker, id, .. } = &handle.queue;
        let is_not_found =
            |result: &Result<()>| result.as_ref().is_err_and(|it| it.kind() == ErrorKind::NotFound);
        loop {
            let queue = route.queue(broker, *id);
            let offline = |name: &str| {
                Error::new(
                    ErrorKind::Unreachable,
                    RECALL,
                    format!("broker {name} is offline, and may have it"),
                )
            };
            let host = route.master(queue.host()).ok_or_else(|| offline(queue.host()))?;
            let place = (host, host.shard_of(queue.number_on_host()));
            let mut others = Vec::new();
            let may_have = |on: &BrokerRoute| {
                queue.has_moved() && route.places.created_queue_count(&on.broker).is_some()
            };
            for on in route.masters().chain([host]) {
                others.extend((0..on.shards).map(|shard| (on, shard)).filter(|_| may_have(on)));
            }
            let mut result =
                self.recall_on_shard(place.0, place.1, Some(queue.number_on_host()), handle).await;
            for (on, shard) in others {
                if is_not_found(&result) {
                    result = self.recall_on_shard(on, shard, None, handle).await;
                }
            }
            if !is_not_found(&result) {
                return result;
            }
            let newer = self.route_with_online_queues(RECALL, topic).await?;
            if !newer.queue(broker, *id).has_newer_place(&queue) {
                let missed = route.away.iter().find(|on| on.broker_id == 0 && may_have(on));
                return missed.map_or(result, |on| Err(offline(&on.broker)));
            }
            route = newer;
        }
    }

    /// Sends the recall to one shard. Without the queue number, the shard searches by time and id.
    async fn recall_on_shard(
        &self,
        on: &BrokerRoute,
        shard: u16,
        number: Option<u32>,
        handle: &RecallHandle,
    ) -> Result<()> {
        let id = u128::from_be_bytes(handle.message_id.0);
        let args = wire::RecallArgs {
            topic: on.topic_id,
            queue: number.unwrap_or(0),
            position: handle.position,
            due_ms: handle.due_ms,
            id_high: (id >> 64) as u64,
            id_low: id as u64,
            moved: number.is_none(),
        };
        let request = RequestHeader::new(Opcode::Recall, RECALL).shard(shard);
        self.call_broker(&on.broker, request, |fbb| wire::Recall::create(fbb, &args))
            .await
            .map(drop)
    }

    /// Returns at most `max` delayed messages of one topic or of all topics, those that are due
    /// next.
    pub async fn pending_messages(
        &self,
        topic: Option<&str>,
        max: usize,
    ) -> Result<PendingMessages> {
        let mut found = PendingMessages::default();
        for shard in self.timer_shards(topic).await? {
            let result = self.list_shard_timers(&shard, max, &mut found).await;
            result.map_err(|error| error.on(format!("{}/{}", shard.broker, shard.shard)))?;
        }
        let order = |message: &PendingMessage| {
            let handle = &message.handle;
            (handle.due_ms, Arc::clone(&handle.queue.broker), handle.position)
        };
        found.messages.sort_by_cached_key(order);
        found.messages.truncate(max);
        Ok(found)
    }

    async fn timer_shards(&self, topic: Option<&str>) -> Result<Vec<TimerQueryShard>> {
        let mut shards = Vec::new();
        if let Some(topic) = topic {
            let route = self.route_with_online_queues(LIST, topic).await?;
            for master in route.masters() {
                let names = Arc::new(BTreeMap::from([(master.topic_id, topic.to_owned())]));
                shards.extend((0..master.shards).map(|shard| TimerQueryShard {
                    broker: Arc::clone(&master.broker),
                    shard,
                    topic_id: master.topic_id,
                    topic_names: Arc::clone(&names),
                }));
            }
            return Ok(shards);
        }
        for broker in self.masters(LIST).await? {
            let response = self.list_topics(LIST, &broker.broker, "").await?;
            let table = response.read::<ListTopicsAnswer<'_>>(LIST)?;
            let topics = table.topics().into_iter().flatten();
            let names: BTreeMap<u32, String> =
                topics.map(|topic| (topic.id(), topic.name().to_owned())).collect();
            let names = Arc::new(names);
            shards.extend((0..broker.shards).map(|shard| TimerQueryShard {
                broker: broker.broker.as_str().into(),
                shard,
                topic_id: 0,
                topic_names: Arc::clone(&names),
            }));
        }
        Ok(shards)
    }

    /// Adds the pending delayed messages of one shard to `found`.
    async fn list_shard_timers(
        &self,
        shard: &TimerQueryShard,
        max: usize,
        found: &mut PendingMessages,
    ) -> Result<()> {
        let mut remaining = max;
        let mut after = (i64::MIN, 0);
        loop {
            let request = RequestHeader::new(Opcode::ListTimers, LIST).shard(shard.shard);
            let args = wire::ListTimersArgs {
                after_due_ms: after.0,
                after_position: after.1,
                topic: shard.topic_id,
                max: remaining.clamp(1, LIST_TIMERS_MAX) as u32,
            };
            let pending = self
                .call_broker(&shard.broker, request, |fbb| wire::ListTimers::create(fbb, &args));
            let response = pending.await?;
            let table = response.read::<wire::ListTimersAnswer<'_>>(LIST)?;
            let timers = table.timers().into_iter().flatten();
            let mut named = table.brokers().into_iter().flatten();
            let before = found.messages.len();
            found.messages.extend(timers.map(|timer| shard.pending_message(timer, named.next())));
            found.unreadable += u64::from(table.unreadable());
            remaining = remaining.saturating_sub(found.messages.len() - before);
            let next = (table.next_due_ms(), table.next_position());
            if remaining == 0 || !table.more() {
                found.total += table.pending();
                return Ok(());
            }
            if next <= after {
                let text = format!("the broker continued at {next:?}, not after {after:?}");
                return Err(Error::protocol(LIST, text));
            }
            after = next;
        }
    }
}

impl TimerQueryShard {
    fn pending_message(&self, timer: &wire::PendingTimer, broker: Option<&str>) -> PendingMessage {
        let name = self.topic_names.get(&timer.topic()).cloned();
        // The topic was created after the topics were listed.
        let topic = name.unwrap_or_else(|| format!("#{}", timer.topic()));
        let id = u128::from(timer.id_high()) << 64 | u128::from(timer.id_low());
        let handle = RecallHandle {
            queue: Queue::new(topic, broker.unwrap_or(&self.broker), timer.queue()),
            position: timer.position(),
            due_ms: timer.due_ms(),
            message_id: MessageId(id.to_be_bytes()),
        };
        let stored_at = from_unix_ms(timer.stored_ms());
        PendingMessage { handle, stored_at, stored_bytes: timer.bytes() as usize }
    }
}
