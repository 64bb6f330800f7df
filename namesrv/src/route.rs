//! The brokers of each topic: plain data, without I/O and clock.
//!
//! A broker's table belongs to the *session* (connection) that registered it. Invariants:
//! - at most one session owns a broker (name and id): the newest one that registered completely.
//!   Requests of an older one, and its closing, change nothing;
//! - a full registration takes effect when it is complete, which is when the hash of its topics is
//!   the announced one. Until then the routes stay as they were, so no part of a long table is ever
//!   visible alone;
//! - when a broker's session ends, its table is kept and marked offline. It is removed when it
//!   expires or, oldest first, when more brokers are offline than may be connected;
//! - the snapshot of a topic never changes. A change makes a new one with a higher version. A topic
//!   that no broker has, connected or offline, is not kept.

use ringmq_schema::layout::TopicLayout;
use ringmq_schema::ordering_layout::OrderingLayout;
use ringmq_schema::places::QueuePlaces;
use ringmq_schema::{names, placement};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// The bit of [`BrokerTopic::permission`] that allows writes.
const PERMISSION_WRITE: u8 = 2;

/// Id of a connection. It is never reused.
pub type SessionId = u64;

/// Identity of a broker, and where clients find it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RegisteredBroker {
    /// Name of the broker's cluster.
    pub cluster: String,
    /// The broker name, the same for a master and its slaves.
    pub name: String,
    /// The broker id; 0: master.
    pub id: u32,
    /// host:port for clients.
    pub address: String,
    /// The incarnation: a different number at every start.
    pub incarnation: u64,
    /// The broker's number of shards.
    pub shards: u16,
    /// Identity of the broker's data directory; 0: unknown.
    pub data_dir_id: u64,
    /// How a master's log relates to the one that is known under its name.
    pub log_standing: LogStanding,
}

/// How a master's log relates to the one that is known under its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LogStanding {
    /// It is the known log.
    Known,
    /// It is another log.
    Unconfirmed,
    /// It is the known log, and another one has had a master meanwhile.
    Returned,
}

impl RegisteredBroker {
    /// Whether the broker is visible to a client of this cluster; `None`: of all clusters. A
    /// replica set that has not registered may be in any.
    pub fn is_in_cluster(&self, cluster: Option<&str>) -> bool {
        cluster.is_none_or(|name| self.cluster == name || self.cluster.is_empty())
    }
}

/// A topic as one broker has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct BrokerTopic {
    /// The topic's id on that broker.
    pub id: u32,
    /// Version of the topic's last change on that broker.
    pub version: u64,
    /// Queues that can be read.
    pub read_queues: u32,
    /// Queues that can be written.
    pub write_queues: u32,
    /// Permission bits: 4 read, 2 write.
    pub permission: u8,
    /// `admin::MessageType`.
    pub message_type: u8,
    /// A compacted topic: the key of a message selects its queue.
    pub latest_per_key: bool,
    /// The queues of a fixed topic, on all brokers. `version` covers it in the hash.
    pub layout: Option<TopicLayout>,
    /// The queues over which message groups are hashed. `version` covers it too.
    pub ordering_layout: Option<OrderingLayout>,
    /// The brokers that host the topic's moved queues.
    pub moved_queue_places: QueuePlaces,
}

impl BrokerTopic {
    /// Returns this topic's contribution to the hash of its broker's table.
    pub fn hash(&self, name: &str) -> u64 {
        let BrokerTopic {
            id, version, read_queues, write_queues, permission, message_type, ..
        } = *self;
        let queues = (read_queues, write_queues);
        placement::route_hash(name, id, version, queues.0, queues.1, permission, message_type)
    }
}

/// A topic of a registration or of a change. `None`: it was deleted.
pub type TopicUpdate = (Arc<str>, Option<BrokerTopic>);

/// All brokers that have a topic, at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicRouteSnapshot {
    /// The topic's name.
    pub topic: Arc<str>,
    /// Grows with each change.
    pub version: u64,
    /// Connected brokers, sorted by name and id.
    pub brokers: Vec<TopicHost>,
    /// Offline brokers, sorted likewise. If both lists are empty, there is no such topic.
    pub offline: Vec<TopicHost>,
}

impl TopicRouteSnapshot {
    /// The route for a client of this cluster.
    pub fn for_cluster(mut self: Arc<Self>, cluster: Option<&str>) -> Arc<TopicRouteSnapshot> {
        if cluster.is_some() {
            let route = Arc::make_mut(&mut self);
            route.brokers.retain(|(broker, _)| broker.is_in_cluster(cluster));
            route.offline.retain(|(broker, _)| broker.is_in_cluster(cluster));
        }
        self
    }

    /// Whether no broker has the topic.
    pub fn is_unknown(&self) -> bool {
        self.brokers.is_empty() && self.offline.is_empty()
    }

    /// The queues over which message groups are hashed. An offline broker may have those of a topic that
    /// was deleted since.
    pub fn ordering_layout(&self) -> Option<&OrderingLayout> {
        let hosts = if self.brokers.is_empty() { &self.offline } else { &self.brokers };
        hosts.iter().filter_map(|(_, topic)| topic.ordering_layout.as_ref()).max()
    }

    /// The layout, if the topic is fixed. One broker is enough to tell, because the others may not
    /// have received it yet. An offline broker counts only if no connected one has a layout: the
    /// topic may have been created anew without it.
    pub fn layout(&self) -> Option<&TopicLayout> {
        fn max_layout(entries: &[TopicHost]) -> Option<&TopicLayout> {
            entries.iter().filter_map(|(_, topic)| topic.layout.as_ref()).max()
        }
        max_layout(&self.brokers).or_else(|| max_layout(&self.offline))
    }

    /// The places of moved queues, merged from the brokers that determine the layout.
    pub fn moved_queue_places(&self) -> QueuePlaces {
        let is_fixed = self.brokers.iter().any(|(_, topic)| topic.layout.is_some());
        let brokers = if is_fixed { &self.brokers } else { &self.offline };
        brokers
            .iter()
            .fold(QueuePlaces::default(), |all, (_, topic)| all.merged(&topic.moved_queue_places))
    }
}

/// A broker, and the topic as that broker has it.
pub type TopicHost = (Arc<RegisteredBroker>, BrokerTopic);

/// The permission with which a host is offered: an unconfirmed broker gets no writes.
pub fn offered_permission((broker, topic): &TopicHost) -> u8 {
    match broker.log_standing {
        LogStanding::Unconfirmed => topic.permission & !PERMISSION_WRITE,
        LogStanding::Known | LogStanding::Returned => topic.permission,
    }
}

/// Limits of the table (promise: bounded).
#[derive(Debug, Clone, Copy)]
pub struct RouteTableLimits {
    /// Maximum number of brokers, including slaves.
    pub brokers: usize,
    /// Maximum number of topics of one broker.
    pub topics_per_broker: usize,
}

/// The result of a broker's request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct RouteUpdateResult {
    /// Topics whose route changed.
    pub changed_topics: Vec<Arc<str>>,
    /// The table here differs from the broker's, so the broker is to register again.
    pub needs_full_registration: bool,
}

impl RouteUpdateResult {
    fn needs_full_registration() -> RouteUpdateResult {
        RouteUpdateResult { changed_topics: Vec::new(), needs_full_registration: true }
    }
}

/// Why a broker's request is rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RouteError {
    /// A limit of the route table would be exceeded.
    #[error("{what}: at most {limit} are allowed here (see `{key}`)")]
    TooMany {
        /// What there would be too many of.
        what: String,
        /// The limit in force.
        limit: usize,
        /// The setting of the limit.
        key: &'static str,
    },
    /// A connection can register only one broker.
    #[error("this connection speaks for broker {own}: register {requested} on another connection")]
    OtherBroker {
        /// The broker that is registered.
        own: String,
        /// The broker that the request names.
        requested: String,
    },
    /// Another connection has registered this broker since.
    #[error(
        "broker {name} (id {id}) has since registered on another connection, from {address}: if that is another process, give one of them another name"
    )]
    Superseded {
        /// Broker's name.
        name: String,
        /// Broker's id.
        id: u32,
        /// Address that the newer registration advertises.
        address: String,
    },
}

#[derive(Debug)]
struct BrokerTopicTable {
    broker: Arc<RegisteredBroker>,
    version: u64,
    hash: u64,
    topics: HashMap<Arc<str>, BrokerTopic>,
}

/// Summary of a broker's table.
#[derive(Debug, Clone, Copy)]
pub struct BrokerTableSummary<'a> {
    /// The broker that registered the table.
    pub broker: &'a RegisteredBroker,
    /// Number of topics in the table.
    pub topic_count: usize,
    /// Version of the table.
    pub version: u64,
}

impl BrokerTopicTable {
    fn summary(&self) -> BrokerTableSummary<'_> {
        let BrokerTopicTable { broker, version, topics, .. } = self;
        BrokerTableSummary { broker, topic_count: topics.len(), version: *version }
    }

    fn apply(&mut self, (name, topic): TopicUpdate) {
        let before = match topic {
            Some(topic) => {
                self.hash = self.hash.wrapping_add(topic.hash(&name));
                self.topics.insert(name.clone(), topic)
            }
            None => self.topics.remove(&name),
        };
        if let Some(before) = before {
            self.hash = self.hash.wrapping_sub(before.hash(&name));
        }
    }
}

/// A full registration that is not complete yet.
#[derive(Debug)]
struct PartialRegistration {
    table: BrokerTopicTable,
    announced_hash: u64,
}

#[derive(Debug, Default)]
struct SessionRegistration {
    active_table: Option<BrokerTopicTable>,
    partial: Option<PartialRegistration>,
}

/// Name and id of a broker.
pub type BrokerKey = (String, u32);

/// The table of a broker whose session ended.
#[derive(Debug)]
struct OfflineBroker {
    table: BrokerTopicTable,
    since_ms: u64,
}

/// The routes of all topics, built from the registrations of online and offline brokers.
#[derive(Debug)]
pub struct RouteTable {
    limits: RouteTableLimits,
    version: u64,
    sessions: HashMap<SessionId, SessionRegistration>,
    session_by_broker: BTreeMap<BrokerKey, SessionId>,
    offline: BTreeMap<BrokerKey, OfflineBroker>,
    superseded_sessions: HashMap<SessionId, RouteError>,
    /// Looked up by name tens of thousands of times a second.
    topics: HashMap<Arc<str>, Arc<TopicRouteSnapshot>>,
    /// The keys of `topics`, sorted.
    sorted_topic_names: BTreeSet<Arc<str>>,
}

impl RouteTable {
    /// An empty table. Versions of routes start above `first_version`. With the microseconds of the
    /// wall clock they also grow over restarts.
    pub fn new(first_version: u64, limits: RouteTableLimits) -> RouteTable {
        RouteTable {
            limits,
            version: first_version,
            sessions: HashMap::new(),
            session_by_broker: BTreeMap::new(),
            offline: BTreeMap::new(),
            superseded_sessions: HashMap::new(),
            topics: HashMap::new(),
            sorted_topic_names: BTreeSet::new(),
        }
    }

    /// Starts a broker's full registration. Usually this first frame completes it too.
    pub fn register(
        &mut self,
        session: SessionId,
        broker: RegisteredBroker,
        version: u64,
        announced_hash: u64,
        topics: Vec<TopicUpdate>,
    ) -> Result<RouteUpdateResult, RouteError> {
        self.check_superseded(session)?;
        if let Some(own) = self.sessions.get(&session) {
            let registered = own.active_table.as_ref().map(|table| &table.broker);
            if let Some(own) =
                registered.filter(|own| (&own.name, own.id) != (&broker.name, broker.id))
            {
                let own = own.name.clone();
                let requested = broker.name;
                return Err(RouteError::OtherBroker { own, requested });
            }
        } else if self.sessions.len() >= self.limits.brokers {
            let what = format!("broker {} (id {}) would be one too many", broker.name, broker.id);
            let limit = self.limits.brokers;
            let key = "brokers_max";
            return Err(RouteError::TooMany { what, limit, key });
        }
        let broker = Arc::new(broker);
        let table = BrokerTopicTable { broker, version, hash: 0, topics: HashMap::new() };
        let staged = PartialRegistration { table, announced_hash };
        self.sessions.entry(session).or_default().partial = Some(staged);
        self.extend_registration(session, topics)
    }

    /// Applies the changes since `from_version`, or the next part of a registration of many frames.
    pub fn apply_changes(
        &mut self,
        session: SessionId,
        from_version: u64,
        version: u64,
        hash: u64,
        topics: Vec<TopicUpdate>,
    ) -> Result<RouteUpdateResult, RouteError> {
        self.check_superseded(session)?;
        let Some(registration) = self.sessions.get_mut(&session) else {
            return Ok(RouteUpdateResult::needs_full_registration());
        };
        if let Some(staged) = &registration.partial {
            let continues = from_version == staged.table.version
                && version == staged.table.version
                && hash == staged.announced_hash;
            if continues {
                return self.extend_registration(session, topics);
            }
            registration.partial = None;
            return Ok(RouteUpdateResult::needs_full_registration());
        }
        let Some(table) = &mut registration.active_table else {
            return Ok(RouteUpdateResult::needs_full_registration());
        };
        if from_version != table.version {
            return Ok(RouteUpdateResult::needs_full_registration());
        }
        let added = topics
            .iter()
            .filter(|(name, topic)| topic.is_some() && !table.topics.contains_key(name))
            .count();
        check_topic_limit(&self.limits, &table.broker, table.topics.len() + added)?;
        let mut changed = Vec::with_capacity(topics.len());
        let mut deleted = Vec::new();
        for (name, topic) in topics {
            let name = intern(&self.topics, name);
            if topic.is_none() {
                deleted.push(name.clone());
            }
            if table.topics.get(&name) != topic.as_ref() {
                changed.push(name.clone());
            }
            table.apply((name, topic));
        }
        table.version = version;
        let need_full = table.hash != hash;
        let broker = table.broker.clone();
        self.rebuild_snapshots(&changed, &broker);
        self.drop_deleted_from_offline(&deleted, &broker.cluster);
        Ok(RouteUpdateResult { changed_topics: changed, needs_full_registration: need_full })
    }

    /// Removes topics from the offline brokers of a cluster once no connected broker there has
    /// them. Those brokers delete them when they return.
    fn drop_deleted_from_offline(&mut self, deleted: &[Arc<str>], cluster: &str) {
        for name in deleted {
            let route = self.route(name).for_cluster(Some(cluster));
            if !route.brokers.is_empty() {
                continue;
            }
            for (broker, _) in route.offline.clone() {
                if let Some(offline) = self.offline.get_mut(&(broker.name.clone(), broker.id)) {
                    offline.table.apply((name.clone(), None));
                }
                self.rebuild_snapshots(std::slice::from_ref(name), &broker);
            }
        }
    }

    /// Compares a heartbeat with the registered table. Returns whether the broker is to register
    /// again.
    pub fn needs_full_registration(
        &self,
        session: SessionId,
        version: u64,
        hash: u64,
    ) -> Result<bool, RouteError> {
        self.check_superseded(session)?;
        let table = self.active_table(session);
        Ok(table.is_none_or(|table| (table.version, table.hash) != (version, hash)))
    }

    /// Returns the broker that is registered under that name and id, and its session.
    pub fn online_broker(&self, name: &str, id: u32) -> Option<(SessionId, &RegisteredBroker)> {
        let session = *self.session_by_broker.get(&(name.to_owned(), id))?;
        Some((session, self.broker(session)?))
    }

    /// Sets the standing of a connected master. Returns its topics if that has changed.
    pub fn set_log_standing(&mut self, name: &str, standing: LogStanding) -> Option<Vec<Arc<str>>> {
        let (session, _) =
            self.online_broker(name, 0).filter(|it| it.1.log_standing != standing)?;
        let table = self.sessions.get_mut(&session)?.active_table.as_mut()?;
        Arc::make_mut(&mut table.broker).log_standing = standing;
        let (broker, changed) =
            (table.broker.clone(), Vec::from_iter(table.topics.keys().cloned()));
        self.rebuild_snapshots(&changed, &broker);
        Some(changed)
    }

    /// Returns the master of that name, connected or offline.
    pub fn master(&self, name: &str) -> Option<&RegisteredBroker> {
        let offline =
            || self.offline.get(&(name.to_owned(), 0)).map(|offline| &*offline.table.broker);
        self.online_broker(name, 0).map(|(_, broker)| broker).or_else(offline)
    }

    /// Returns the broker that a session has registered.
    pub fn broker(&self, session: SessionId) -> Option<&RegisteredBroker> {
        Some(&self.active_table(session)?.broker)
    }

    fn active_table(&self, session: SessionId) -> Option<&BrokerTopicTable> {
        self.sessions.get(&session)?.active_table.as_ref()
    }

    /// Removes a closed session. If it still owns its broker, that is offline from `since_ms`.
    /// Returns the topics whose route changed.
    pub fn mark_session_offline(&mut self, session: SessionId, since_ms: u64) -> Vec<Arc<str>> {
        self.superseded_sessions.remove(&session);
        let Some(registration) = self.sessions.remove(&session) else { return Vec::new() };
        let Some(table) = registration.active_table else { return Vec::new() };
        let broker = table.broker.clone();
        let mut changed: Vec<_> = table.topics.keys().cloned().collect();
        let identity = (broker.name.clone(), broker.id);
        self.session_by_broker.remove(&identity);
        self.offline.insert(identity, OfflineBroker { table, since_ms });
        self.rebuild_snapshots(&changed, &broker);
        if self.offline.len() > self.limits.brokers {
            let first = self.offline.iter().min_by_key(|(_, offline)| offline.since_ms);
            let first = first.map(|(identity, _)| identity.clone());
            changed
                .extend(first.and_then(|it| self.forget_offline_broker(&it)).unwrap_or_default());
        }
        changed
    }

    /// Removes the session's broker without remembering it as offline. Returns the topics whose
    /// route changed.
    pub fn remove_permanently(&mut self, session: SessionId) -> Vec<Arc<str>> {
        let identity = self.broker(session).map(|broker| (broker.name.clone(), broker.id));
        let mut changed = self.mark_session_offline(session, 0);
        changed.extend(identity.and_then(|it| self.forget_offline_broker(&it)).unwrap_or_default());
        changed
    }

    /// Forgets brokers that went offline at `until_ms` or earlier. Returns the topics whose route
    /// changed.
    pub fn expire_offline(&mut self, until_ms: u64) -> Vec<Arc<str>> {
        let expired = self.offline.iter().filter(|(_, offline)| offline.since_ms <= until_ms);
        let expired: Vec<_> = expired.map(|(identity, _)| identity.clone()).collect();
        expired.iter().filter_map(|it| self.forget_offline_broker(it)).flatten().collect()
    }

    /// Forgets an offline broker. Returns the topics whose route changed, or `None` if it is not
    /// offline.
    pub fn forget_offline_broker(&mut self, identity: &BrokerKey) -> Option<Vec<Arc<str>>> {
        let OfflineBroker { table, .. } = self.offline.remove(identity)?;
        let changed: Vec<_> = table.topics.into_keys().collect();
        self.rebuild_snapshots(&changed, &table.broker);
        Some(changed)
    }

    /// Returns the route of a topic. If no broker has it, the route has no brokers.
    pub fn route(&self, topic: &str) -> Arc<TopicRouteSnapshot> {
        self.topics.get(topic).cloned().unwrap_or_else(|| {
            let topic = topic.into();
            let version = self.version;
            Arc::new(TopicRouteSnapshot {
                topic,
                version,
                brokers: Vec::new(),
                offline: Vec::new(),
            })
        })
    }

    /// Returns the topics whose names start with `prefix`, sorted.
    pub fn topics<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        let from = std::ops::Bound::Included(prefix);
        let range = self.sorted_topic_names.range::<str, _>((from, std::ops::Bound::Unbounded));
        range.take_while(move |name| name.starts_with(prefix))
    }

    /// Returns the number of topics.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the connected brokers by name and id, each with its session.
    pub fn brokers(&self) -> impl Iterator<Item = (BrokerTableSummary<'_>, SessionId)> {
        let sessions = self.session_by_broker.values();
        sessions.filter_map(|session| Some((self.active_table(*session)?.summary(), *session)))
    }

    /// Returns the offline brokers by name and id, each with the time at which it went offline. A
    /// slave whose address is that of its connected master was promoted while it was not connected.
    pub fn offline_brokers(&self) -> impl Iterator<Item = (BrokerTableSummary<'_>, u64)> {
        let is_promoted = |slave: &RegisteredBroker| {
            self.online_broker(&slave.name, 0).is_some_and(|(_, it)| it.address == slave.address)
        };
        let offline = self.offline.values().filter(move |it| !is_promoted(&it.table.broker));
        offline.map(|OfflineBroker { table, since_ms }| (table.summary(), *since_ms))
    }

    /// Returns how many topics an offline master had, without the reserved ones of consumer groups.
    pub fn offline_user_topic_count(&self, name: &str) -> usize {
        let offline = self.offline.get(&(name.to_owned(), 0));
        let topics = offline.into_iter().flat_map(|offline| offline.table.topics.keys());
        topics.filter(|topic| !names::is_reserved(topic)).count()
    }

    fn check_superseded(&self, session: SessionId) -> Result<(), RouteError> {
        self.superseded_sessions.get(&session).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Adds topics to the staged table, which becomes the live one when it is complete.
    fn extend_registration(
        &mut self,
        session: SessionId,
        topics: Vec<TopicUpdate>,
    ) -> Result<RouteUpdateResult, RouteError> {
        let registration = self.sessions.entry(session).or_default();
        let Some(staged) = &mut registration.partial else {
            return Ok(RouteUpdateResult::needs_full_registration());
        };
        let total = staged.table.topics.len() + topics.len();
        if let Err(error) = check_topic_limit(&self.limits, &staged.table.broker, total) {
            registration.partial = None;
            self.remove_session_if_empty(session);
            return Err(error);
        }
        for (name, topic) in topics {
            staged.table.apply((intern(&self.topics, name), topic));
        }
        if staged.table.hash != staged.announced_hash {
            return Ok(RouteUpdateResult::default());
        }
        let Some(PartialRegistration { table, .. }) = registration.partial.take() else {
            return Ok(RouteUpdateResult::needs_full_registration());
        };
        Ok(RouteUpdateResult {
            changed_topics: self.commit_registration(session, table),
            needs_full_registration: false,
        })
    }

    fn commit_registration(
        &mut self,
        session: SessionId,
        table: BrokerTopicTable,
    ) -> Vec<Arc<str>> {
        let broker = table.broker.clone();
        let identity = (broker.name.clone(), broker.id);
        let offline = self.offline.remove(&identity);
        let mut before = self.sessions.get_mut(&session).and_then(|own| own.active_table.take());
        if let Some(other) = self.session_by_broker.insert(identity, session)
            && other != session
        {
            before =
                self.sessions.remove(&other).and_then(|registration| registration.active_table);
            let RegisteredBroker { name, id, address, .. } = (*broker).clone();
            self.superseded_sessions.insert(other, RouteError::Superseded { name, id, address });
        }
        let mut changed = changed_topics(before.as_ref(), &table);
        if let Some(OfflineBroker { table: had, .. }) = offline {
            changed.extend(had.topics.into_keys().filter(|name| !table.topics.contains_key(name)));
        }
        self.sessions.entry(session).or_default().active_table = Some(table);
        self.rebuild_snapshots(&changed, &broker);
        changed
    }

    /// Makes new snapshots of the topics for which `broker`'s part has changed.
    fn rebuild_snapshots(&mut self, changed: &[Arc<str>], broker: &RegisteredBroker) {
        let identity = (broker.name.clone(), broker.id);
        let session =
            self.session_by_broker.get(&identity).and_then(|session| self.sessions.get(session));
        let live = session.and_then(|registration| registration.active_table.as_ref());
        let offline = self.offline.get(&identity).map(|offline| &offline.table);
        for name in changed {
            self.version += 1;
            let (mut brokers, mut offline_hosts) = self
                .topics
                .get(name)
                .map_or_else(Default::default, |old| (old.brokers.clone(), old.offline.clone()));
            update_host(&mut brokers, &identity, live, name);
            update_host(&mut offline_hosts, &identity, offline, name);
            if brokers.is_empty() && offline_hosts.is_empty() {
                self.topics.remove(name);
                self.sorted_topic_names.remove(name);
            } else {
                let topic = name.clone();
                let version = self.version;
                let snapshot =
                    TopicRouteSnapshot { topic, version, brokers, offline: offline_hosts };
                if self.topics.insert(name.clone(), Arc::new(snapshot)).is_none() {
                    self.sorted_topic_names.insert(name.clone());
                }
            }
        }
    }

    fn remove_session_if_empty(&mut self, session: SessionId) {
        if self
            .sessions
            .get(&session)
            .is_some_and(|r| r.active_table.is_none() && r.partial.is_none())
        {
            self.sessions.remove(&session);
        }
    }
}

/// Replaces a broker's entry in a topic's route by the one in its table, if any.
fn update_host(
    entries: &mut Vec<TopicHost>,
    identity: &BrokerKey,
    table: Option<&BrokerTopicTable>,
    topic: &str,
) {
    let order =
        |broker: &RegisteredBroker| (&*broker.name, broker.id).cmp(&(&*identity.0, identity.1));
    entries.retain(|(broker, _)| order(broker).is_ne());
    if let Some((table, topic)) = table.and_then(|table| Some((table, table.topics.get(topic)?))) {
        let at = entries.partition_point(|(broker, _)| order(broker).is_lt());
        entries.insert(at, (table.broker.clone(), topic.clone()));
    }
}

/// Returns the topics in which two tables differ, or all of both if the broker itself does.
fn changed_topics(before: Option<&BrokerTopicTable>, after: &BrokerTopicTable) -> Vec<Arc<str>> {
    let Some(before) = before else { return after.topics.keys().cloned().collect() };
    let moved = before.broker != after.broker;
    let mut changed: HashSet<Arc<str>> = HashSet::new();
    for (name, topic) in &after.topics {
        if moved || before.topics.get(name) != Some(topic) {
            changed.insert(name.clone());
        }
    }
    changed.extend(before.topics.keys().filter(|n| !after.topics.contains_key(*n)).cloned());
    changed.into_iter().collect()
}

/// Returns one allocation for each name, however many brokers have the topic.
fn intern(topics: &HashMap<Arc<str>, Arc<TopicRouteSnapshot>>, name: Arc<str>) -> Arc<str> {
    topics.get_key_value(&name).map_or(name, |(known, _)| known.clone())
}

fn check_topic_limit(
    limits: &RouteTableLimits,
    broker: &RegisteredBroker,
    topics: usize,
) -> Result<(), RouteError> {
    if topics <= limits.topics_per_broker {
        return Ok(());
    }
    let what = format!("broker {} would have {topics} topics", broker.name);
    let limit = limits.topics_per_broker;
    let key = "topics_per_broker_max";
    Err(RouteError::TooMany { what, limit, key })
}

#[cfg(test)]
mod tests;
