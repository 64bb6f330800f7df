//! Start offsets of consumer groups. A group is started in a topic before its first consumer reads
//! the topic, if that consumer starts at the last message or does not say where. In the second
//! case, a new group starts before all messages, and a group that has started keeps its start.
//!
//! Each broker records where the topic's queues end at that moment. So the group gets every later
//! message, no matter when a member acquires a queue. A broker that is reached later, or gets the
//! topic later, learns how long ago the group started.

use super::consume_from::ConsumeFrom;
use crate::connection::RequestHeader;
use crate::error::{Error, ErrorKind, Result};
use crate::race::join_with_grace;
use crate::route::{BrokerRoute, RouteCache};
use crate::rpc::BrokerRpc;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::limits::SINCE_FIRST_MESSAGE;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Backoff before retrying a broker that was not ready.
const RETRY_BACKOFF: Duration = Duration::from_millis(20);
/// On a broker that is reached later, the group's start is backdated by this much. The request
/// takes time, and delivering an extra message is better than skipping one.
pub(super) const BACKDATE_MARGIN: Duration = Duration::from_secs(1);

/// How long to wait for unresponsive brokers after another one has responded.
pub(super) const STRAGGLER_TIMEOUT: Duration = Duration::from_secs(1);

/// Brokers by name, each with the topics that it has.
type TopicsByBroker = BTreeMap<Arc<str>, (BrokerRoute, Vec<Arc<str>>)>;
/// A broker's name and its incarnation.
type BrokerIncarnation = (Arc<str>, u64);

/// Time since a group started in a topic, as measured at some instant.
#[derive(Debug, Clone, Copy)]
struct GroupStartAge {
    measured_at: Instant,
    age_when_measured: Duration,
}

impl GroupStartAge {
    fn current(self) -> Duration {
        self.age_when_measured + self.measured_at.elapsed()
    }
}

/// Has each broker record a group's start offsets, and tracks where that has been done.
pub(super) struct GroupStartTracker {
    group: String,
    /// Whether the consumer starts at the group's recorded start offsets.
    uses_start_offsets: bool,
    /// Whether a group that has not started yet starts at the first message.
    starts_at_first: bool,
    rpc: BrokerRpc,
    state: Mutex<KnownGroupStarts>,
    /// One lock for each broker that is reached later. It is held during the request, so that this
    /// is not sent twice.
    request_locks: Mutex<HashMap<Arc<str>, Arc<tokio::sync::Mutex<()>>>>,
}

#[derive(Default)]
struct KnownGroupStarts {
    /// How long ago the group started in each topic, at its first broker.
    start_age_by_topic: HashMap<Arc<str>, GroupStartAge>,
    /// Brokers and topics where the group has started, with the group's id there.
    group_id_where_started: HashMap<(BrokerIncarnation, Arc<str>), u32>,
}

/// A broker's response to `BeginGroup`.
struct GroupStartResponse {
    /// The group's id on the broker; 0 if it does not exist there.
    group_id: u32,
    /// For each topic, how long ago the group started, in ms; below 0: it has not started.
    start_age_ms_by_topic: Vec<i64>,
}

/// Whether a consumer starts where brokers have recorded its group's start. `None` is the default.
pub(super) fn uses_start_offsets(from: Option<ConsumeFrom>) -> bool {
    matches!(from, None | Some(ConsumeFrom::Last))
}

fn incarnation_of(broker: &BrokerRoute) -> BrokerIncarnation {
    (Arc::clone(&broker.broker), broker.instance)
}

impl KnownGroupStarts {
    /// Whether the group has started in a topic on a broker.
    fn has_started(&mut self, broker: &BrokerRoute, topic: &Arc<str>, group_id: u32) -> bool {
        let key = (incarnation_of(broker), Arc::clone(topic));
        let Some(begun) = self.group_id_where_started.get(&key) else { return false };
        if *begun == group_id {
            return true;
        }
        // The group was deleted and created again, so it starts again everywhere.
        self.group_id_where_started.retain(|(_, other), _| other != topic);
        self.start_age_by_topic.remove(topic);
        false
    }

    fn record_response(
        &mut self,
        broker: &BrokerRoute,
        topics: &[Arc<str>],
        requested_at: Instant,
        response: &GroupStartResponse,
    ) {
        for (topic, since_ms) in topics.iter().zip(&response.start_age_ms_by_topic) {
            let Ok(since_ms) = u64::try_from(*since_ms) else { continue };
            self.keep_oldest_age(
                topic,
                GroupStartAge {
                    measured_at: requested_at,
                    age_when_measured: Duration::from_millis(since_ms),
                },
            );
            self.group_id_where_started
                .insert((incarnation_of(broker), Arc::clone(topic)), response.group_id);
        }
    }

    fn keep_oldest_age(&mut self, topic: &Arc<str>, age: GroupStartAge) {
        let known = self.start_age_by_topic.entry(Arc::clone(topic)).or_insert(age);
        if age.current() > known.current() {
            *known = age;
        }
    }
}

impl GroupStartTracker {
    pub(super) fn new(group: &str, from: Option<ConsumeFrom>, rpc: BrokerRpc) -> GroupStartTracker {
        GroupStartTracker {
            group: group.to_owned(),
            uses_start_offsets: uses_start_offsets(from) && !group.is_empty(),
            starts_at_first: from.is_none(),
            rpc,
            state: Mutex::default(),
            request_locks: Mutex::default(),
        }
    }

    fn lock(&self) -> MutexGuard<'_, KnownGroupStarts> {
        self.state.lock().expect("nothing panics with it locked")
    }

    /// Starts the group in topics, as of the same moment on every broker that has them. Skips
    /// unresponsive and unreachable brokers: there, the group is started before a queue is
    /// acquired.
    pub(super) async fn record_start_on_all_brokers(
        &self,
        routes: &RouteCache,
        topics: impl Iterator<Item = &Arc<str>>,
    ) -> Result<()> {
        if !self.uses_start_offsets {
            return Ok(());
        }
        let mut brokers = TopicsByBroker::new();
        for topic in topics {
            let Some(route) = routes.cached_if_online(topic) else { continue };
            for master in route.masters() {
                let name = Arc::clone(&master.broker);
                let (_, here) = brokers.entry(name).or_insert_with(|| (master.clone(), Vec::new()));
                here.push(Arc::clone(topic));
            }
        }
        let requested_at = Instant::now();
        let record_ages = || {
            if self.starts_at_first {
                return;
            }
            let mut known = self.lock();
            for topic in brokers.values().flat_map(|(_, topics)| topics) {
                known.keep_oldest_age(
                    topic,
                    GroupStartAge { measured_at: requested_at, age_when_measured: Duration::ZERO },
                );
            }
        };
        let mut backdate = Duration::ZERO;
        let mut responsive = brokers.keys().cloned().collect();
        if brokers.len() > 1 {
            // If the group has already started on some brokers, it must start on the others as of
            // then.
            responsive = self.query_start_ages(&brokers).await;
            backdate = requested_at.elapsed();
            if backdate >= STRAGGLER_TIMEOUT {
                // The group also gets the messages that arrived during the wait for unresponsive
                // brokers.
                record_ages();
                backdate = BACKDATE_MARGIN;
            }
        }
        let responsive = brokers.values().filter(|(broker, _)| responsive.contains(&broker.broker));
        let requests = responsive
            .map(|(broker, topics)| self.begin_group_with_retry(broker, topics, false, backdate));
        let results = futures_util::future::join_all(requests).await;
        record_ages();
        match results.into_iter().filter_map(Result::err).find(|error| !error.is_retryable()) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Queries all brokers for how long ago the group started. Returns those that responded.
    ///
    /// Waits up to the request timeout for unresponsive brokers only if they may know more: the
    /// group exists, and no broker has reported its start in one of the topics.
    async fn query_start_ages(&self, brokers: &TopicsByBroker) -> HashSet<Arc<str>> {
        let mut responsive = HashSet::new();
        let mut queries = Vec::new();
        for (broker, topics) in brokers.values() {
            queries.push(async move {
                (
                    broker,
                    topics,
                    self.begin_group_with_retry(broker, topics, true, Duration::ZERO).await,
                )
            });
        }
        let all_ended = join_with_grace(queries, STRAGGLER_TIMEOUT, |(broker, topics, result)| {
            let (has_responded, is_known) = match result {
                Ok(group_id) => {
                    let ages = &self.lock().start_age_by_topic;
                    (true, group_id == 0 || topics.iter().all(|topic| ages.contains_key(topic)))
                }
                // A rejection counts as a response: the broker may be starting.
                Err(error) => (error.status().is_some() || !error.is_retryable(), false),
            };
            if has_responded {
                responsive.insert(Arc::clone(&broker.broker));
            }
            is_known
        });
        all_ended.await;
        responsive
    }

    /// Starts the group in a topic on one broker, unless it has started there.
    pub(super) async fn record_start_on_broker(
        &self,
        broker: &BrokerRoute,
        topic: &Arc<str>,
        group_id: u32,
    ) -> Result<()> {
        let has_started = || self.lock().has_started(broker, topic, group_id);
        if has_started() {
            return Ok(());
        }
        let lock = {
            let mut lock = self.request_locks.lock().expect("nothing panics with it locked");
            Arc::clone(lock.entry(Arc::clone(&broker.broker)).or_default())
        };
        let _guard = lock.lock().await;
        if has_started() {
            return Ok(());
        }
        self.begin_group_with_retry(broker, std::slice::from_ref(topic), false, BACKDATE_MARGIN)
            .await?;
        has_started().then_some(()).ok_or_else(|| {
            let text = "the broker does not have the topic at the moment";
            Error::new(ErrorKind::Unreachable, "begin group", text).on(&**topic)
        })
    }

    /// Queries a broker for how long ago the group started in topics. Unless `query_only` is set,
    /// also starts it where it has not started, as of `backdate` before its start on the first
    /// broker. Returns the group's id on the broker; 0 if it does not exist there.
    async fn begin_group_with_retry(
        &self,
        broker: &BrokerRoute,
        topics: &[Arc<str>],
        query_only: bool,
        backdate: Duration,
    ) -> Result<u32> {
        let deadline = Instant::now() + self.rpc.timeout;
        loop {
            let requested_at = Instant::now();
            let error = match self.send_begin_group(broker, topics, query_only, backdate).await {
                Ok(response) => {
                    self.lock().record_response(broker, topics, requested_at, &response);
                    return Ok(response.group_id);
                }
                Err(error) => error,
            };
            match error.status() {
                // The broker is creating the group, or is starting.
                Some(Status::NotReady | Status::Busy) if Instant::now() < deadline => {
                    tokio::time::sleep(error.retry_after().unwrap_or(RETRY_BACKOFF)).await;
                }
                _ => return Err(error.during("subscribe").on(self.group.as_str())),
            }
        }
    }

    async fn send_begin_group(
        &self,
        broker: &BrokerRoute,
        topics: &[Arc<str>],
        query_only: bool,
        backdate: Duration,
    ) -> Result<GroupStartResponse> {
        let operation = "begin group";
        let shard = placement::shard_of_group(&self.group, broker.shards);
        let request = RequestHeader::new(Opcode::BeginGroup, operation).shard(shard);
        let since_ms: Vec<u64> = {
            let known = self.lock();
            let age = |topic: &Arc<str>| {
                known.start_age_by_topic.get(topic).map(|age| age.current() + backdate)
            };
            let unknown = if self.starts_at_first { SINCE_FIRST_MESSAGE } else { 0 };
            topics.iter().map(|it| age(it).map_or(unknown, |age| age.as_millis() as u64)).collect()
        };
        let connection = self.rpc.control_connection(&broker.broker).await?;
        let response = connection
            .call(request, self.rpc.timeout, |fbb| {
                let topics: Vec<_> = topics
                    .iter()
                    .zip(&since_ms)
                    .map(|(topic, since_ms)| {
                        let topic = Some(fbb.create_string(topic));
                        let args = wire::BeginTopicArgs { topic, since_ms: *since_ms };
                        wire::BeginTopic::create(fbb, &args)
                    })
                    .collect();
                let group = Some(fbb.create_string(&self.group));
                let topics = Some(fbb.create_vector(&topics));
                wire::BeginGroup::create(
                    fbb,
                    &wire::BeginGroupArgs { group, topics, only_ask: query_only },
                )
            })
            .await?;
        let table = response.read::<wire::BeginGroupAnswer<'_>>(operation)?;
        let since_ms: Vec<i64> = table.since_ms().into_iter().flatten().collect();
        if since_ms.len() == topics.len() {
            Ok(GroupStartResponse { group_id: table.group(), start_age_ms_by_topic: since_ms })
        } else {
            Err(Error::protocol(operation, "the response names other topics"))
        }
    }
}
