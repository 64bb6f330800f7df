//! The beginning of groups that start at the last message. A group begins in a topic before its
//! first consumer reads the topic.
//!
//! Each broker records where the topic's queues end at that moment. So the group gets every later
//! message, no matter when a member takes over a queue. A broker that is reached later, or gets the
//! topic later, learns how long ago the group began.

use super::ConsumeFrom;
use crate::connection::Request;
use crate::error::{Error, ErrorKind, Result};
use crate::race::side_by_side;
use crate::route::{BrokerRoute, Routes};
use crate::rpc::Asker;
use ringmq_schema::consume as wire;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement;
use std::collections::{BTreeMap, HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

/// Pause before a broker is asked again that was not ready.
const PAUSE: Duration = Duration::from_millis(20);
/// The client tells a broker that it reaches later a beginning that is this much too early. The
/// request takes time, and delivering a message too many is better than skipping one.
pub(super) const LATE: Duration = Duration::from_secs(1);

/// How long silent brokers are waited for after another one has answered.
pub(super) const MOMENT: Duration = Duration::from_secs(1);

/// Brokers by name, each with the topics that it has.
type Brokers = BTreeMap<Arc<str>, (BrokerRoute, Vec<Arc<str>>)>;
/// A broker's name, and the number of its start.
type Started = (Arc<str>, u64);

/// How long ago something happened, as it was known at a moment.
#[derive(Debug, Clone, Copy)]
struct Age {
    told: Instant,
    then: Duration,
}

impl Age {
    fn now(self) -> Duration {
        self.then + self.told.elapsed()
    }
}

/// See the module.
pub(super) struct Beginnings {
    group: String,
    /// Whether the group starts at the last message. Others need no beginning.
    is_last: bool,
    asker: Asker,
    known: Mutex<Known>,
    /// For each late broker, a lock that is held while the broker is asked, so that the request is
    /// not sent twice.
    asking: Mutex<HashMap<Arc<str>, Arc<tokio::sync::Mutex<()>>>>,
}

#[derive(Default)]
struct Known {
    /// How long ago the group began in each topic, at its first broker.
    ages: HashMap<Arc<str>, Age>,
    /// Brokers and topics where the group has begun, with the group's id there.
    begun: HashMap<(Started, Arc<str>), u32>,
    /// Older brokers, which do not record beginnings.
    older: HashSet<Started>,
}

/// Answer of a broker.
struct Told {
    /// Id of the group there; 0: the group does not exist there.
    group_id: u32,
    /// For each topic, how long ago the group began, in ms; below 0: it has not begun.
    since_ms: Vec<i64>,
}

fn started(broker: &BrokerRoute) -> Started {
    (Arc::clone(&broker.broker), broker.instance)
}

impl Known {
    /// Returns whether the group has begun in a topic at a broker; false if the broker is too old
    /// for that, and `None` if the group still has to begin.
    fn has_begun(&mut self, broker: &BrokerRoute, topic: &Arc<str>, group_id: u32) -> Option<bool> {
        let broker = started(broker);
        if self.older.contains(&broker) {
            return Some(false);
        }
        let begun = self.begun.get(&(broker, Arc::clone(topic)))?;
        if *begun == group_id {
            return Some(true);
        }
        // The group was deleted and created again, so it begins again everywhere.
        self.begun.retain(|(_, other), _| other != topic);
        self.ages.remove(topic);
        None
    }

    fn take(&mut self, broker: &BrokerRoute, topics: &[Arc<str>], asked: Instant, told: &Told) {
        for (topic, since_ms) in topics.iter().zip(&told.since_ms) {
            let Ok(since_ms) = u64::try_from(*since_ms) else { continue };
            self.take_age(topic, Age { told: asked, then: Duration::from_millis(since_ms) });
            self.begun.insert((started(broker), Arc::clone(topic)), told.group_id);
        }
    }

    fn take_age(&mut self, topic: &Arc<str>, age: Age) {
        let known = self.ages.entry(Arc::clone(topic)).or_insert(age);
        if age.now() > known.now() {
            *known = age;
        }
    }
}

impl Beginnings {
    pub(super) fn new(group: &str, from: ConsumeFrom, asker: Asker) -> Beginnings {
        Beginnings {
            group: group.to_owned(),
            is_last: from == ConsumeFrom::Last && !group.is_empty(),
            asker,
            known: Mutex::default(),
            asking: Mutex::default(),
        }
    }

    fn known(&self) -> MutexGuard<'_, Known> {
        self.known.lock().expect("nothing panics with it locked")
    }

    /// Begins the group in topics, at the same moment on every broker that has them. Leaves out
    /// brokers that are silent or cannot be reached. There the group begins before a queue is taken
    /// over.
    pub(super) async fn begin(
        &self,
        routes: &Routes,
        topics: impl Iterator<Item = &Arc<str>>,
    ) -> Result<()> {
        if !self.is_last {
            return Ok(());
        }
        let mut brokers = Brokers::new();
        for topic in topics {
            let Some(route) = routes.known(topic) else { continue };
            for master in route.masters() {
                let name = Arc::clone(&master.broker);
                let (_, here) = brokers.entry(name).or_insert_with(|| (master.clone(), Vec::new()));
                here.push(Arc::clone(topic));
            }
        }
        let asked = Instant::now();
        let take_ages = || {
            let mut known = self.known();
            for topic in brokers.values().flat_map(|(_, topics)| topics) {
                known.take_age(topic, Age { told: asked, then: Duration::ZERO });
            }
        };
        let (mut earlier, mut answering) = (Duration::ZERO, brokers.keys().cloned().collect());
        if brokers.len() > 1 {
            // If it has already begun at some brokers, it must begin at the others as of then.
            answering = self.find_begun(&brokers).await;
            earlier = asked.elapsed();
            if earlier >= MOMENT {
                // The group also gets the messages that came while silent brokers were waited for.
                take_ages();
                earlier = LATE;
            }
        }
        let answering = brokers.values().filter(|(broker, _)| answering.contains(&broker.broker));
        let beginning = answering.map(|(broker, topics)| self.ask(broker, topics, false, earlier));
        let ended = futures_util::future::join_all(beginning).await;
        take_ages();
        match ended.into_iter().filter_map(Result::err).find(|error| !error.is_retryable()) {
            Some(error) => Err(error),
            None => Ok(()),
        }
    }

    /// Asks all brokers how long ago the group began. Returns the brokers that answered.
    ///
    /// Silent brokers are waited for up to the limit of a request only if they may know more: the
    /// group exists, and no broker has said when it began in one of the topics.
    async fn find_begun(&self, brokers: &Brokers) -> HashSet<Arc<str>> {
        let mut answered = HashSet::new();
        let mut asking = Vec::new();
        for (broker, topics) in brokers.values() {
            asking.push(async move {
                (broker, topics, self.ask(broker, topics, true, Duration::ZERO).await)
            });
        }
        let all_ended = side_by_side(asking, MOMENT, |(broker, topics, ended)| {
            let (has_answered, is_known) = match ended {
                Ok(group_id) => {
                    let ages = &self.known().ages;
                    (true, group_id == 0 || topics.iter().all(|topic| ages.contains_key(topic)))
                }
                // A refusal is also an answer: the broker may be starting.
                Err(error) => (error.status().is_some() || !error.is_retryable(), false),
            };
            if has_answered {
                answered.insert(Arc::clone(&broker.broker));
            }
            is_known
        });
        all_ended.await;
        answered
    }

    /// Begins the group, which has this id at the broker, in a topic there, unless it already has.
    /// Returns whether the broker knows where the queues ended then; older brokers do not.
    pub(super) async fn begin_at(
        &self,
        broker: &BrokerRoute,
        topic: &Arc<str>,
        group_id: u32,
    ) -> Result<bool> {
        let has_begun = || self.known().has_begun(broker, topic, group_id);
        if let Some(has_begun) = has_begun() {
            return Ok(has_begun);
        }
        let asking = {
            let mut asking = self.asking.lock().expect("nothing panics with it locked");
            Arc::clone(asking.entry(Arc::clone(&broker.broker)).or_default())
        };
        let _asking = asking.lock().await;
        if let Some(has_begun) = has_begun() {
            return Ok(has_begun);
        }
        self.ask(broker, std::slice::from_ref(topic), false, LATE).await?;
        has_begun().ok_or_else(|| {
            let text = "the broker does not have the topic at the moment";
            Error::new(ErrorKind::Unreachable, "begin group", text).on(&**topic)
        })
    }

    /// Asks a broker how long ago the group began in topics. Unless `only_ask` is set, the group
    /// also begins where it has not yet, as of its beginning at the first broker and this much
    /// earlier. Returns the group's id there; 0: the group does not exist there.
    async fn ask(
        &self,
        broker: &BrokerRoute,
        topics: &[Arc<str>],
        only_ask: bool,
        earlier: Duration,
    ) -> Result<u32> {
        let deadline = Instant::now() + self.asker.limit;
        loop {
            let asked = Instant::now();
            let error = match self.request(broker, topics, only_ask, earlier).await {
                Ok(told) => {
                    self.known().take(broker, topics, asked, &told);
                    return Ok(told.group_id);
                }
                Err(error) => error,
            };
            match error.status() {
                Some(Status::UnknownOpcode | Status::Unsupported) => {
                    self.known().older.insert(started(broker));
                    return Ok(0);
                }
                // The broker creates the group at the moment, or is starting.
                Some(Status::NotReady | Status::Busy) if Instant::now() < deadline => {
                    tokio::time::sleep(error.retry_after().unwrap_or(PAUSE)).await;
                }
                _ => return Err(error.during("subscribe").on(self.group.as_str())),
            }
        }
    }

    async fn request(
        &self,
        broker: &BrokerRoute,
        topics: &[Arc<str>],
        only_ask: bool,
        earlier: Duration,
    ) -> Result<Told> {
        let operation = "begin group";
        let shard = placement::shard_of_group(&self.group, broker.shards);
        let request = Request::new(Opcode::BeginGroup, operation).shard(shard);
        let since_ms: Vec<u64> = {
            let known = self.known();
            let age = |topic: &Arc<str>| known.ages.get(topic).map(|age| age.now() + earlier);
            topics.iter().map(|topic| age(topic).map_or(0, |age| age.as_millis() as u64)).collect()
        };
        let connection = self.asker.control(&broker.broker).await?;
        let answer = connection
            .call(request, self.asker.limit, |fbb| {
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
                wire::BeginGroup::create(fbb, &wire::BeginGroupArgs { group, topics, only_ask })
            })
            .await?;
        let table = answer.read::<wire::BeginGroupAnswer<'_>>(operation)?;
        let since_ms: Vec<i64> = table.since_ms().into_iter().flatten().collect();
        if since_ms.len() == topics.len() {
            Ok(Told { group_id: table.group(), since_ms })
        } else {
            Err(Error::protocol(operation, "the response names other topics"))
        }
    }
}
