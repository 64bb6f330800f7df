//! Looking up messages by key, unique id or stored id.

use super::{Admin, BrokerStatus};
use crate::connection::{Answer, Request};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::identity::MessageRef;
use crate::queues::{Pull, Pulled, SeekTo};
use crate::record::Record;
use crate::route::TopicRoute;
use crate::types::{Queue, StoredMessageId, unix_ms};
use bytes::Bytes;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::limits::FIND_RECORDS_MAX;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record;
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

/// Default for the number of records of a query.
const MOST: usize = 32;

/// Query for messages with a key.
///
/// Brokers of 0.2.0 index only the first four keys of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct KeyQuery {
    key: String,
    from: Option<SystemTime>,
    until: Option<SystemTime>,
    most: usize,
}

impl KeyQuery {
    /// The newest 32 messages with this key.
    pub fn new(key: impl Into<String>) -> KeyQuery {
        KeyQuery { key: key.into(), from: None, until: None, most: MOST }
    }

    /// Only messages stored at or after this time.
    pub fn from(mut self, time: SystemTime) -> KeyQuery {
        self.from = Some(time);
        self
    }

    /// Only messages stored before this time.
    pub fn until(mut self, time: SystemTime) -> KeyQuery {
        self.until = Some(time);
        self
    }

    /// Returns at most this many messages, the newest ones. Default: 32.
    pub fn most(mut self, records: usize) -> KeyQuery {
        self.most = records.max(1);
        self
    }
}

impl From<&str> for KeyQuery {
    fn from(key: &str) -> KeyQuery {
        KeyQuery::new(key)
    }
}

/// Messages that were found by a key.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct FoundMessages {
    /// The messages, the newest first by store time.
    pub records: Vec<Record>,
    /// Number of messages and parts of logs that could not be read. If it is not 0, messages with
    /// the key may be missing.
    pub unreadable: u64,
}

/// A shard that is asked.
struct Shard {
    broker: Arc<str>,
    shard: u16,
    /// 0: any topic.
    topic_id: u32,
    /// While a queue moves, two brokers report its messages. One route decides which of them counts.
    route: Option<Arc<TopicRoute>>,
}

impl Shard {
    fn of(broker: &BrokerStatus) -> impl Iterator<Item = Shard> {
        let name: Arc<str> = broker.broker.as_str().into();
        (0..broker.shards).map(move |shard| Shard {
            broker: Arc::clone(&name),
            shard,
            topic_id: 0,
            route: None,
        })
    }

    /// Shards that have queues of a topic.
    fn with(route: TopicRoute) -> Vec<Shard> {
        let (route, mut all) = (Arc::new(route), Vec::new());
        for on in route.masters() {
            let numbers = route.queues_on(on).map(|queue| queue.number()).chain(0..on.write_queues);
            for shard in numbers.map(|number| on.shard_of(number)).collect::<BTreeSet<_>>() {
                let (broker, route) = (Arc::clone(&on.broker), Some(Arc::clone(&route)));
                all.push(Shard { broker, shard, topic_id: on.topic_id, route });
            }
        }
        all
    }

    fn at(&self, error: Error) -> Error {
        error.on(format!("{}/{}", self.broker, self.shard))
    }

    /// The records of an answer, and the number of damaged ones.
    fn records(
        &self,
        topic: &str,
        route: Option<&TopicRoute>,
        answer: &Answer,
    ) -> Result<(Vec<Record>, u64)> {
        let run = answer.run();
        let (mut records, mut damaged) = (Vec::new(), 0);
        for found in record::records(&run) {
            let found = found.map_err(|error| self.at(Error::protocol(FIND, error)))?;
            let bytes = Bytes::copy_from_slice(found.bytes);
            let number = found.header.queue.get();
            let queue = match route.filter(|route| route.has_moves()) {
                Some(route) => route.queue_at(&self.broker, number),
                None => Some(Queue::new(topic, Arc::clone(&self.broker), number)),
            };
            let Some(queue) = queue else { continue };
            match Record::verify(&Arc::new(queue), self.shard, bytes) {
                Ok(record) => records.push(record),
                Err(_) => damaged += 1,
            }
        }
        Ok((records, damaged))
    }
}

const FIND: &str = "find messages";
const GET: &str = "get message";

impl Admin {
    /// Returns the messages of a topic with a certain key, from all brokers, the newest first.
    ///
    /// ```no_run
    /// # use ringmq::{Client, KeyQuery};
    /// # async fn example(client: Client) -> ringmq::Result<()> {
    /// let found = client.admin().find_messages("orders", KeyQuery::new("42").most(5)).await?;
    /// for record in found.records {
    ///     println!("{} {}", record.message_id(), record.stored_id());
    /// }
    /// # Ok(()) }
    /// ```
    pub async fn find_messages(
        &self,
        topic: &str,
        query: impl Into<KeyQuery>,
    ) -> Result<FoundMessages> {
        let query = query.into();
        let route = self.route_to_queues(FIND, topic).await?;
        let mut found = FoundMessages { records: Vec::new(), unreadable: 0 };
        for shard in Shard::with(route) {
            let asked = self.find_on(&shard, topic, &query, &mut found).await;
            asked.map_err(|error| shard.at(error))?;
        }
        let order = |record: &Record| (record.stored_at(), record.stored_id());
        found.records.sort_by_cached_key(|record| std::cmp::Reverse(order(record)));
        found.records.truncate(query.most);
        Ok(found)
    }

    /// The newest messages of one shard that have the key.
    async fn find_on(
        &self,
        shard: &Shard,
        topic: &str,
        query: &KeyQuery,
        found: &mut FoundMessages,
    ) -> Result<()> {
        let (mut left, mut before) = (query.most, 0);
        loop {
            let request = Request::new(Opcode::FindMessages, FIND).shard(shard.shard);
            let answer = self.ask(&shard.broker, request, |fbb| {
                let key = Some(fbb.create_string(&query.key));
                let args = wire::FindMessagesArgs {
                    topic: shard.topic_id,
                    key,
                    begin_ms: query.from.map_or(0, unix_ms),
                    end_ms: query.until.map_or(i64::MAX, unix_ms),
                    max_records: left.min(FIND_RECORDS_MAX) as u32,
                    before,
                };
                wire::FindMessages::create(fbb, &args)
            });
            let answer = answer.await?;
            let table = answer.read::<wire::FindMessagesAnswer<'_>>(FIND)?;
            let (records, damaged) = shard.records(topic, shard.route.as_deref(), &answer)?;
            found.unreadable += u64::from(table.unreadable()) + damaged;
            left = left.saturating_sub(records.len());
            found.records.extend(records);
            let next = table.next();
            if left == 0 || next == 0 {
                return Ok(());
            }
            before = below(before, next)?;
        }
    }

    /// Returns the message with this unique id or stored id. With `topic`, it looks only for
    /// messages of this topic, on the brokers that have it. If several messages have the same id,
    /// it returns one of them.
    ///
    /// An error of kind [`ErrorKind::NotFound`] means that no broker has the message. If some part
    /// of a log could not be read, or a broker that may have it is offline, the error has another kind.
    pub async fn message(
        &self,
        topic: Option<&str>,
        message: impl Into<MessageRef>,
    ) -> Result<Record> {
        let message = message.into();
        let mut failed = None;
        let mut shards = self.shards_with(topic).await?;
        let online: BTreeSet<String> = shards.iter().map(|it| it.broker.to_string()).collect();
        if let MessageRef::Stored(StoredMessageId { broker, shard, .. }) = &message {
            shards.retain(|known| known.broker == *broker && known.shard == *shard);
        }
        for shard in &shards {
            match self.get_on(shard, &message).await {
                Ok(Some(record)) => return Ok(record),
                Ok(None) => {}
                // Another shard may have it.
                Err(error) => drop(failed.get_or_insert(shard.at(error))),
            }
        }
        if let Some(error) = failed {
            return Err(error);
        }
        let mut missed = self.sets_with(topic).await?;
        missed.retain(|set| !online.contains(set));
        if let MessageRef::Stored(stored) = &message {
            missed.retain(|set| **set == *stored.broker);
        }
        let (kind, text) = match &missed[..] {
            [] => (ErrorKind::NotFound, "no broker has such a message".to_owned()),
            [one] => (ErrorKind::Unreachable, format!("broker {one} is offline, and may have it")),
            all => {
                let text = format!("brokers {} are offline, and may have it", all.join(", "));
                (ErrorKind::Unreachable, text)
            }
        };
        Err(Error::new(kind, GET, text).on(message.to_string()))
    }

    /// Names of the replica sets with queues of a topic, or of all. Also of offline ones.
    async fn sets_with(&self, topic: Option<&str>) -> Result<Vec<String>> {
        let names: BTreeSet<String> = if let Some(topic) = topic {
            let route = self.route(topic).await.map_err(|error| error.during(GET))?;
            route.queues().iter().map(|queue| queue.host().to_string()).collect()
        } else {
            let (connected, away) = self.query_cluster().await?;
            connected.into_iter().chain(away).map(|status| status.broker).collect()
        };
        Ok(names.into_iter().collect())
    }

    /// Shards of the masters that have a topic, or of all.
    async fn shards_with(&self, topic: Option<&str>) -> Result<Vec<Shard>> {
        Ok(match topic {
            Some(topic) => {
                let route = self.route(topic).await.map_err(|error| error.during(GET))?;
                Shard::with(route)
            }
            None => self.masters(GET).await?.iter().flat_map(Shard::of).collect(),
        })
    }

    async fn get_on(&self, shard: &Shard, message: &MessageRef) -> Result<Option<Record>> {
        let (mut before, mut unreadable) = (0, 0);
        let (id, position) = match message {
            MessageRef::Stored(stored) => (None, stored.position),
            MessageRef::Unique(id) => {
                let id = u128::from_be_bytes(id.0);
                (Some(wire::MessageId::new((id >> 64) as u64, id as u64)), 0)
            }
        };
        loop {
            let request = Request::new(Opcode::GetMessage, GET).shard(shard.shard);
            let topic = shard.topic_id;
            let answer = self.ask(&shard.broker, request, |fbb| {
                let args = wire::GetMessageArgs { id: id.as_ref(), position, topic, before };
                wire::GetMessage::create(fbb, &args)
            });
            let answer = match answer.await {
                Err(error) if error.status() == Some(Status::NotFound) && unreadable == 0 => {
                    return Ok(None);
                }
                Err(error) if error.status() == Some(Status::NotFound) => {
                    let text = format!("{unreadable} parts of the log could not be read");
                    return Err(Error::new(ErrorKind::Server, GET, text));
                }
                answer => answer?,
            };
            let table = answer.read::<wire::GetMessageAnswer<'_>>(GET)?;
            unreadable += u64::from(table.unreadable());
            let (name, mut route) = (table.topic().unwrap_or_default(), shard.route.clone());
            if route.is_none() && !answer.run().is_empty() {
                route = self.routes().get(name).await.ok();
            }
            let (records, damaged) = shard.records(name, route.as_deref(), &answer)?;
            if let Some(record) = records.into_iter().next() {
                return Ok(Some(record));
            }
            if damaged > 0 {
                let text = "the message exists, but is corrupt";
                return Err(Error::new(ErrorKind::Corrupt, GET, text));
            }
            if !answer.run().is_empty() {
                // It is a copy in a queue that is moving.
                return Ok(None);
            }
            before = below(before, table.next())?;
        }
    }
}

impl Admin {
    /// Returns at most `max` messages of a queue from `offset` on, without waiting. No group is
    /// affected.
    pub async fn pull(&self, queue: &Queue, offset: u64, max: usize) -> Result<Pulled> {
        self.pull_within(queue, offset, max, Duration::ZERO).await
    }

    pub(crate) async fn pull_within(
        &self,
        queue: &Queue,
        offset: u64,
        max: usize,
        wait: Duration,
    ) -> Result<Pulled> {
        let filter = Filter::all();
        self.asker()
            .pull(&self.routes(), Pull { wait, ..Pull::new(queue, &filter, offset, max) })
            .await
    }

    /// Returns the offset of a position in a queue.
    pub async fn find_offset(&self, queue: &Queue, to: SeekTo) -> Result<u64> {
        let (asker, routes) = (self.asker(), self.routes());
        match to.known() {
            Ok(offset) => asker.place_of(&routes, queue).await.map(|_| offset),
            Err(at_ms) => asker.search_queue(&routes, queue, at_ms).await,
        }
    }
}

/// Checks where the next request continues. It must be further down, or a broker could keep this
/// client busy for ever.
fn below(before: u64, next: u64) -> Result<u64> {
    if next > 0 && (before == 0 || next < before) {
        return Ok(next);
    }
    Err(Error::protocol(FIND, format!("the broker continued at {next}, not below {before}")))
}
