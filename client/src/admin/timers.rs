//! Listing delayed messages that wait for their time, and taking them back.

use super::Admin;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::route::{BrokerRoute, TopicRoute};
use crate::types::{MessageId, Queue, RecallHandle, time_of};
use ringmq_schema::admin::{ListTopics, ListTopicsAnswer, ListTopicsArgs};
use ringmq_schema::limits::LIST_TIMERS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::timer as wire;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::SystemTime;

const LIST: &str = "list delayed messages";
const RECALL: &str = "recall";

/// A delayed message that waits for its time.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct PendingMessage {
    /// Handle that takes the message back. It also names the queue, the due time and the unique id.
    pub handle: RecallHandle,
    /// When it was stored. A message that waits for long is stored again before its log segment is
    /// deleted.
    pub stored_at: SystemTime,
    /// Its length in the log.
    pub stored_bytes: usize,
}

/// Delayed messages that wait for their time.
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct PendingMessages {
    /// The messages, in the order of their due time.
    pub messages: Vec<PendingMessage>,
    /// Number of waiting messages of all topics, on the brokers that were asked.
    pub total: u64,
    /// Number of messages that could not be read.
    pub unreadable: u64,
}

/// A shard that is asked.
struct Shard {
    broker: Arc<str>,
    shard: u16,
    /// 0: any topic.
    topic_id: u32,
    /// Names of topics by id.
    names: Arc<BTreeMap<u32, String>>,
}

impl Admin {
    /// Takes a delayed message back. See [`Producer::recall`](crate::Producer::recall).
    pub async fn recall(&self, handle: &RecallHandle) -> Result<()> {
        let Queue { topic, broker, id, .. } = &handle.queue;
        let route = self.route_to_queues(RECALL, topic).await?;
        let recalled = if route.has_moves() {
            Box::pin(self.recall_moved(route, handle)).await
        } else {
            let master = route.master(broker).ok_or_else(|| {
                let text = format!("broker {broker} does not have topic {topic}, or is offline");
                Error::new(ErrorKind::NotFound, RECALL, text)
            })?;
            self.recall_at(master, master.shard_of(*id), Some(*id), handle).await
        };
        recalled.map_err(|error| error.on(handle.message_id.to_string()))
    }

    /// The message is at the place of its queue, or still at an earlier one. It only goes from there to
    /// the present place, so that is asked last.
    async fn recall_moved(&self, mut route: TopicRoute, handle: &RecallHandle) -> Result<()> {
        let Queue { topic, broker, id, .. } = &handle.queue;
        let is_missed =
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
            let (place, mut others) = ((host, host.shard_of(queue.number())), Vec::new());
            let may_have =
                |on: &BrokerRoute| queue.has_moved() && route.places.own(&on.broker).is_some();
            for on in route.masters().chain([host]) {
                others.extend((0..on.shards).map(|shard| (on, shard)).filter(|_| may_have(on)));
            }
            let mut result = self.recall_at(place.0, place.1, Some(queue.number()), handle).await;
            for (on, shard) in others {
                if is_missed(&result) {
                    result = self.recall_at(on, shard, None, handle).await;
                }
            }
            if !is_missed(&result) {
                return result;
            }
            let newer = self.route_to_queues(RECALL, topic).await?;
            if !newer.queue(broker, *id).is_after(&queue) {
                let missed = route.away.iter().find(|on| on.broker_id == 0 && may_have(on));
                return missed.map_or(result, |on| Err(offline(&on.broker)));
            }
            route = newer;
        }
    }

    /// Without the number of its queue, the shard searches by time and id.
    async fn recall_at(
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
        let request = Request::new(Opcode::Recall, RECALL).shard(shard);
        self.ask(&on.broker, request, |fbb| wire::Recall::create(fbb, &args)).await.map(drop)
    }

    /// Returns at most `most` delayed messages of one topic or of all topics, those that are due
    /// next.
    pub async fn pending_messages(
        &self,
        topic: Option<&str>,
        most: usize,
    ) -> Result<PendingMessages> {
        let mut found = PendingMessages::default();
        for shard in self.timer_shards(topic).await? {
            let asked = self.pending_on(&shard, most, &mut found).await;
            asked.map_err(|error| error.on(format!("{}/{}", shard.broker, shard.shard)))?;
        }
        let order = |message: &PendingMessage| {
            let handle = &message.handle;
            (handle.due_ms, Arc::clone(&handle.queue.broker), handle.position)
        };
        found.messages.sort_by_cached_key(order);
        found.messages.truncate(most);
        Ok(found)
    }

    async fn timer_shards(&self, topic: Option<&str>) -> Result<Vec<Shard>> {
        let mut shards = Vec::new();
        if let Some(topic) = topic {
            let route = self.route_to_queues(LIST, topic).await?;
            for master in route.masters() {
                let names = Arc::new(BTreeMap::from([(master.topic_id, topic.to_owned())]));
                shards.extend((0..master.shards).map(|shard| Shard {
                    broker: Arc::clone(&master.broker),
                    shard,
                    topic_id: master.topic_id,
                    names: Arc::clone(&names),
                }));
            }
            return Ok(shards);
        }
        for broker in self.masters(LIST).await? {
            let request = Request::new(Opcode::ListTopics, LIST);
            let answer = self.ask(&broker.broker, request, |fbb| {
                ListTopics::create(fbb, &ListTopicsArgs::default())
            });
            let answer = answer.await?;
            let table = answer.read::<ListTopicsAnswer<'_>>(LIST)?;
            let topics = table.topics().into_iter().flatten();
            let names: BTreeMap<u32, String> =
                topics.map(|topic| (topic.id(), topic.name().to_owned())).collect();
            let names = Arc::new(names);
            shards.extend((0..broker.shards).map(|shard| Shard {
                broker: broker.broker.as_str().into(),
                shard,
                topic_id: 0,
                names: Arc::clone(&names),
            }));
        }
        Ok(shards)
    }

    /// Adds the waiting messages of one shard.
    async fn pending_on(
        &self,
        shard: &Shard,
        most: usize,
        found: &mut PendingMessages,
    ) -> Result<()> {
        let (mut left, mut after) = (most, (i64::MIN, 0));
        loop {
            let request = Request::new(Opcode::ListTimers, LIST).shard(shard.shard);
            let args = wire::ListTimersArgs {
                after_due_ms: after.0,
                after_position: after.1,
                topic: shard.topic_id,
                max: left.clamp(1, LIST_TIMERS_MAX) as u32,
            };
            let asked =
                self.ask(&shard.broker, request, |fbb| wire::ListTimers::create(fbb, &args));
            let answer = asked.await?;
            let table = answer.read::<wire::ListTimersAnswer<'_>>(LIST)?;
            let (timers, mut named) =
                (table.timers().into_iter().flatten(), table.brokers().into_iter().flatten());
            let before = found.messages.len();
            found.messages.extend(timers.map(|timer| shard.pending(timer, named.next())));
            found.unreadable += u64::from(table.unreadable());
            left = left.saturating_sub(found.messages.len() - before);
            let next = (table.next_due_ms(), table.next_position());
            if left == 0 || !table.more() {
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

impl Shard {
    fn pending(&self, timer: &wire::PendingTimer, broker: Option<&str>) -> PendingMessage {
        let name = self.names.get(&timer.topic()).cloned();
        // The topic was created after the topics were listed.
        let topic = name.unwrap_or_else(|| format!("#{}", timer.topic()));
        let id = u128::from(timer.id_high()) << 64 | u128::from(timer.id_low());
        let handle = RecallHandle {
            queue: Queue::new(topic, broker.unwrap_or(&self.broker), timer.queue()),
            position: timer.position(),
            due_ms: timer.due_ms(),
            message_id: MessageId(id.to_be_bytes()),
        };
        let stored_at = time_of(timer.stored_ms());
        PendingMessage { handle, stored_at, stored_bytes: timer.bytes() as usize }
    }
}
