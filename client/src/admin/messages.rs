//! Looking up messages by key, unique id or stored id.

use super::Admin;
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::{Error, ErrorKind, Result};
use crate::filter::Filter;
use crate::identity::MessageRef;
use crate::queues::{PullRequest, Pulled, SeekTo};
use crate::record::Record;
use crate::route::TopicRoute;
use crate::types::{BrokerStatus, Queue, StoredMessageId, unix_ms};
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
const DEFAULT_MAX_RECORDS: usize = 32;

/// Query for messages with a key.
///
/// In segments that 0.2.0 indexed, only the first four keys of a message are found.
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct KeyQuery {
    key: String,
    from: Option<SystemTime>,
    until: Option<SystemTime>,
    max_records: usize,
}

impl KeyQuery {
    /// The newest 32 messages with this key.
    pub fn new(key: impl Into<String>) -> KeyQuery {
        KeyQuery { key: key.into(), from: None, until: None, max_records: DEFAULT_MAX_RECORDS }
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
        self.max_records = records.max(1);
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

/// A shard that is searched for messages.
struct LookupShard {
    broker: Arc<str>,
    shard: u16,
    /// 0: any topic.
    topic_id: u32,
    /// While a queue moves, two brokers report its messages. One route decides which of them counts.
    route: Option<Arc<TopicRoute>>,
}

impl LookupShard {
    fn for_broker(broker: &BrokerStatus) -> impl Iterator<Item = LookupShard> {
        let name: Arc<str> = broker.broker.as_str().into();
        (0..broker.shards).map(move |shard| LookupShard {
            broker: Arc::clone(&name),
            shard,
            topic_id: 0,
            route: None,
        })
    }

    /// Shards that have queues of a topic.
    fn for_route(route: TopicRoute) -> Vec<LookupShard> {
        let route = Arc::new(route);
        let mut all = Vec::new();
        for on in route.masters() {
            let numbers =
                route.queues_on(on).map(|queue| queue.number_on_host()).chain(0..on.write_queues);
            for shard in numbers.map(|number| on.shard_of(number)).collect::<BTreeSet<_>>() {
                let broker = Arc::clone(&on.broker);
                let route = Some(Arc::clone(&route));
                all.push(LookupShard { broker, shard, topic_id: on.topic_id, route });
            }
        }
        all
    }

    fn annotate_error(&self, error: Error) -> Error {
        error.on(format!("{}/{}", self.broker, self.shard))
    }

    /// Decodes the records of a response, and counts the corrupt ones.
    fn decode_and_count_corrupt(
        &self,
        topic: &str,
        route: Option<&TopicRoute>,
        response: &ResponseFrame,
    ) -> Result<(Vec<Record>, u64)> {
        let run = response.records();
        let mut records = Vec::new();
        let mut corrupt = 0;
        for found in record::records(&run) {
            let found = found.map_err(|error| self.annotate_error(Error::protocol(FIND, error)))?;
            let bytes = Bytes::copy_from_slice(found.bytes);
            let number = found.header.queue.get();
            let queue = match route.filter(|route| route.has_moves()) {
                Some(route) => route.queue_by_host_number(&self.broker, number),
                None => Some(Queue::new(topic, Arc::clone(&self.broker), number)),
            };
            let Some(queue) = queue else { continue };
            match Record::verify(&Arc::new(queue), self.shard, bytes) {
                Ok(record) => records.push(record),
                Err(_) => corrupt += 1,
            }
        }
        Ok((records, corrupt))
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
        let route = self.route_with_online_queues(FIND, topic).await?;
        let mut found = FoundMessages { records: Vec::new(), unreadable: 0 };
        for shard in LookupShard::for_route(route) {
            let result = self.find_on_shard(&shard, topic, &query, &mut found).await;
            result.map_err(|error| shard.annotate_error(error))?;
        }
        let order = |record: &Record| (record.stored_at(), record.stored_id());
        found.records.sort_by_cached_key(|record| std::cmp::Reverse(order(record)));
        found.records.truncate(query.max_records);
        Ok(found)
    }

    /// The newest messages of one shard that have the key.
    async fn find_on_shard(
        &self,
        shard: &LookupShard,
        topic: &str,
        query: &KeyQuery,
        found: &mut FoundMessages,
    ) -> Result<()> {
        let mut remaining = query.max_records;
        let mut before = 0;
        loop {
            let request = RequestHeader::new(Opcode::FindMessages, FIND).shard(shard.shard);
            let response = self.call_broker(&shard.broker, request, |fbb| {
                let key = Some(fbb.create_string(&query.key));
                let args = wire::FindMessagesArgs {
                    topic: shard.topic_id,
                    key,
                    begin_ms: query.from.map_or(0, unix_ms),
                    end_ms: query.until.map_or(i64::MAX, unix_ms),
                    max_records: remaining.min(FIND_RECORDS_MAX) as u32,
                    before,
                };
                wire::FindMessages::create(fbb, &args)
            });
            let response = response.await?;
            let table = response.read::<wire::FindMessagesAnswer<'_>>(FIND)?;
            let (records, corrupt) =
                shard.decode_and_count_corrupt(topic, shard.route.as_deref(), &response)?;
            found.unreadable += u64::from(table.unreadable()) + corrupt;
            remaining = remaining.saturating_sub(records.len());
            found.records.extend(records);
            let next = table.next();
            if remaining == 0 || next == 0 {
                return Ok(());
            }
            before = check_cursor_decreases(before, next)?;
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
        let mut shards = self.lookup_shards(topic).await?;
        let online: BTreeSet<String> = shards.iter().map(|it| it.broker.to_string()).collect();
        if let MessageRef::Stored(StoredMessageId { broker, shard, .. }) = &message {
            shards.retain(|known| known.broker == *broker && known.shard == *shard);
        }
        for shard in &shards {
            match self.read_from_shard(shard, &message).await {
                Ok(Some(record)) => return Ok(record),
                Ok(None) => {}
                // Another shard may have it.
                Err(error) => drop(failed.get_or_insert(shard.annotate_error(error))),
            }
        }
        if let Some(error) = failed {
            return Err(error);
        }
        let mut missed = self.replica_sets_of_topic(topic).await?;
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

    /// Names of the replica sets, online or offline, that have queues of a topic; without a topic,
    /// of all.
    async fn replica_sets_of_topic(&self, topic: Option<&str>) -> Result<Vec<String>> {
        let names: BTreeSet<String> = if let Some(topic) = topic {
            let route = self.route(topic).await.map_err(|error| error.during(GET))?;
            route.queues().iter().map(|queue| queue.host().to_string()).collect()
        } else {
            let (connected, offline) = self.online_and_offline_brokers().await?;
            connected.into_iter().chain(offline).map(|status| status.broker).collect()
        };
        Ok(names.into_iter().collect())
    }

    /// Shards of the masters that have a topic, or of all.
    async fn lookup_shards(&self, topic: Option<&str>) -> Result<Vec<LookupShard>> {
        Ok(match topic {
            Some(topic) => {
                let route = self.route(topic).await.map_err(|error| error.during(GET))?;
                LookupShard::for_route(route)
            }
            None => self.masters(GET).await?.iter().flat_map(LookupShard::for_broker).collect(),
        })
    }

    async fn read_from_shard(
        &self,
        shard: &LookupShard,
        message: &MessageRef,
    ) -> Result<Option<Record>> {
        let mut before = 0;
        let mut unreadable = 0;
        let (id, position) = match message {
            MessageRef::Stored(stored) => (None, stored.position),
            MessageRef::Unique(id) => {
                let id = u128::from_be_bytes(id.0);
                (Some(wire::MessageId::new((id >> 64) as u64, id as u64)), 0)
            }
        };
        loop {
            let request = RequestHeader::new(Opcode::GetMessage, GET).shard(shard.shard);
            let topic = shard.topic_id;
            let response = self.call_broker(&shard.broker, request, |fbb| {
                let args = wire::GetMessageArgs {
                    id: id.as_ref(),
                    position,
                    topic,
                    before,
                    delayed: false,
                };
                wire::GetMessage::create(fbb, &args)
            });
            let response = match response.await {
                Err(error) if error.status() == Some(Status::NotFound) && unreadable == 0 => {
                    return Ok(None);
                }
                Err(error) if error.status() == Some(Status::NotFound) => {
                    let text = format!("{unreadable} parts of the log could not be read");
                    return Err(Error::new(ErrorKind::Server, GET, text));
                }
                response => response?,
            };
            let table = response.read::<wire::GetMessageAnswer<'_>>(GET)?;
            unreadable += u64::from(table.unreadable());
            let name = table.topic().unwrap_or_default();
            let mut route = shard.route.clone();
            if route.is_none() && !response.records().is_empty() {
                route = self.routes().get(name).await.ok();
            }
            let (records, corrupt) =
                shard.decode_and_count_corrupt(name, route.as_deref(), &response)?;
            if let Some(record) = records.into_iter().next() {
                return Ok(Some(record));
            }
            if corrupt > 0 {
                let text = "the message exists, but is corrupt";
                return Err(Error::new(ErrorKind::Corrupt, GET, text));
            }
            if !response.records().is_empty() {
                // It is a copy in a queue that is moving.
                return Ok(None);
            }
            before = check_cursor_decreases(before, table.next())?;
        }
    }

    /// Returns at most `max` messages of a queue from `offset` on, without waiting. No group is
    /// affected.
    pub async fn pull(&self, queue: &Queue, offset: u64, max: usize) -> Result<Pulled> {
        self.pull_with_long_poll(queue, offset, max, Duration::ZERO).await
    }

    pub(crate) async fn pull_with_long_poll(
        &self,
        queue: &Queue,
        offset: u64,
        max: usize,
        wait: Duration,
    ) -> Result<Pulled> {
        let filter = Filter::all();
        self.rpc()
            .pull(
                &self.routes(),
                PullRequest { wait, ..PullRequest::new(queue, &filter, offset, max) },
            )
            .await
    }

    /// Returns the offset of a position in a queue.
    pub async fn find_offset(&self, queue: &Queue, to: SeekTo) -> Result<u64> {
        let rpc = self.rpc();
        let routes = self.routes();
        match to.offset_or_timestamp() {
            Ok(offset) => rpc.locate_queue(&routes, queue).await.map(|_| offset),
            Err(at_ms) => rpc.search_queue_offset_at_time(&routes, queue, at_ms).await,
        }
    }
}

/// Checks the position at which the next request continues. It must decrease, or a broker could
/// keep this client busy for ever.
fn check_cursor_decreases(before: u64, next: u64) -> Result<u64> {
    if next > 0 && (before == 0 || next < before) {
        return Ok(next);
    }
    Err(Error::protocol(FIND, format!("the broker continued at {next}, not below {before}")))
}
