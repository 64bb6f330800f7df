//! The brokers of each topic: plain data, without I/O and clock.
//!
//! A broker's table belongs to the *session* (connection) that registered it. Invariants:
//! - at most one session speaks for a broker (name and id): the newest one that registered
//!   completely. Requests of an older one, and its end, change nothing;
//! - a full registration counts when it is complete, which is when the hash of its topics is the
//!   announced one. Until then the routes stay as they were, so no part of a long table is ever
//!   visible alone;
//! - when a broker's session ends, its table is kept and marked as away. It is forgotten when its
//!   time is over, or when more brokers are away than may be connected, the one that left first
//!   before the others;
//! - the snapshot of a topic never changes. A change makes a new one with a higher version. A topic
//!   that no broker has, connected or away, is not kept.

use ringmq_schema::layout::Layout;
use ringmq_schema::places::Places;
use ringmq_schema::{names, placement};
use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::sync::Arc;

/// A connection's number, which is not used again.
pub type Session = u64;

/// Identity of a broker, and where clients find it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Broker {
    /// Its cluster.
    pub cluster: String,
    /// Its name, the same for a master and its slaves.
    pub name: String,
    /// 0: master.
    pub id: u32,
    /// host:port for clients.
    pub address: String,
    /// A different number at every start.
    pub instance: u64,
    /// Its number of shards.
    pub shards: u16,
    /// Identity of its data directory; 0: unknown.
    pub data: u64,
    /// Features of its `Hello`.
    pub features: u64,
}

impl Broker {
    /// Whether a client of this cluster sees it; `None`: of all. A replica set that has not registered
    /// may be in any.
    pub fn is_in(&self, cluster: Option<&str>) -> bool {
        cluster.is_none_or(|name| self.cluster == name || self.cluster.is_empty())
    }
}

/// A topic as one broker has it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Topic {
    /// Its id there.
    pub id: u32,
    /// Version of its last change there.
    pub version: u64,
    /// Queues that can be read.
    pub read_queues: u32,
    /// Queues that can be written.
    pub write_queues: u32,
    /// 4 read, 2 write.
    pub permission: u8,
    /// `admin::MessageType`.
    pub message_type: u8,
    /// The key of a message chooses its queue.
    pub latest_per_key: bool,
    /// The queues of a fixed topic, on all brokers. `version` covers it in the hash.
    pub layout: Option<Layout>,
    /// Where its queues are that have moved.
    pub places: Places,
}

impl Topic {
    /// Returns its part of the table's hash.
    pub fn hash(&self, name: &str) -> u64 {
        let Topic { id, version, read_queues, write_queues, permission, message_type, .. } = *self;
        let queues = (read_queues, write_queues);
        placement::route_hash(name, id, version, queues.0, queues.1, permission, message_type)
    }
}

/// A topic of a registration or of a change. `None`: it was deleted.
pub type TopicEntry = (Arc<str>, Option<Topic>);

/// All brokers that have a topic, at one moment.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TopicSnapshot {
    /// Its name.
    pub topic: Arc<str>,
    /// Grows with each change.
    pub version: u64,
    /// Connected brokers, sorted by name and id.
    pub brokers: Vec<Place>,
    /// Brokers that are away, sorted likewise. If both lists are empty, there is no such topic.
    pub away: Vec<Place>,
}

impl TopicSnapshot {
    /// The route for a client of this cluster.
    pub fn within(mut self: Arc<Self>, cluster: Option<&str>) -> Arc<TopicSnapshot> {
        if cluster.is_some() {
            let route = Arc::make_mut(&mut self);
            route.brokers.retain(|(broker, _)| broker.is_in(cluster));
            route.away.retain(|(broker, _)| broker.is_in(cluster));
        }
        self
    }

    /// Whether no broker has the topic.
    pub fn is_unknown(&self) -> bool {
        self.brokers.is_empty() && self.away.is_empty()
    }

    /// The layout, if the topic is fixed. One broker is enough to tell, because the others may not
    /// have heard of it yet. An offline broker counts only if no connected one has a layout: the
    /// topic may have been created anew without it.
    pub fn layout(&self) -> Option<&Layout> {
        fn greatest(places: &[Place]) -> Option<&Layout> {
            places.iter().filter_map(|(_, topic)| topic.layout.as_ref()).max()
        }
        greatest(&self.brokers).or_else(|| greatest(&self.away))
    }

    /// What the brokers that count for the layout know of moved queues.
    pub fn places(&self) -> Places {
        let is_fixed = self.brokers.iter().any(|(_, topic)| topic.layout.is_some());
        let brokers = if is_fixed { &self.brokers } else { &self.away };
        brokers.iter().fold(Places::default(), |all, (_, topic)| all.merged(&topic.places))
    }
}

/// A broker, and the topic as that broker has it.
pub type Place = (Arc<Broker>, Topic);

/// Limits of the table (promise: bounded).
#[derive(Debug, Clone, Copy)]
pub struct TableLimits {
    /// Most brokers, including slaves.
    pub brokers: usize,
    /// Most topics of one broker.
    pub topics_per_broker: usize,
}

/// The result of a broker's request.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Topics whose route changed.
    pub changed: Vec<Arc<str>>,
    /// The table here differs from the broker's, so the broker is to register again.
    pub need_full: bool,
}

impl Outcome {
    fn need_full() -> Outcome {
        Outcome { changed: Vec::new(), need_full: true }
    }
}

/// Why a broker's request is refused.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum RouteError {
    /// A limit of the table.
    #[error("{what}: at most {limit} are allowed here (see `{key}`)")]
    TooMany {
        /// What there would be too many of.
        what: String,
        /// The limit in force.
        limit: usize,
        /// The setting of the limit.
        key: &'static str,
    },
    /// A connection speaks for only one broker.
    #[error("this connection speaks for broker {own}: register {asked} on another connection")]
    OtherBroker {
        /// The broker that is registered.
        own: String,
        /// The broker that was asked for.
        asked: String,
    },
    /// Another connection speaks for this broker now.
    #[error(
        "broker {name} (id {id}) has since registered on another connection, from {address}: if that is another process, give one of them another name"
    )]
    Superseded {
        /// Broker's name.
        name: String,
        /// Broker's id.
        id: u32,
        /// Address that the other one advertises.
        address: String,
    },
}

#[derive(Debug)]
struct Table {
    broker: Arc<Broker>,
    version: u64,
    hash: u64,
    topics: HashMap<Arc<str>, Topic>,
    /// Number of topics that it had before it started with another data directory.
    lost: u32,
}

/// Summary of a broker's table.
#[derive(Debug, Clone, Copy)]
pub struct Registered<'a> {
    /// Whose.
    pub broker: &'a Broker,
    /// Its number of topics.
    pub topics: usize,
    /// Its version.
    pub version: u64,
    /// Number of topics that the broker had before it started with another data directory.
    pub lost: u32,
}

impl Table {
    fn registered(&self) -> Registered<'_> {
        let Table { broker, version, topics, lost, .. } = self;
        Registered { broker, topics: topics.len(), version: *version, lost: *lost }
    }

    /// Returns how many topics of `before` were lost, without those of groups.
    fn lost_since(&self, before: &Table) -> u32 {
        let (ours, theirs) = (&self.broker, &before.broker);
        if ours.instance == theirs.instance {
            return before.lost;
        }
        if ours.data == theirs.data || ours.data == 0 || theirs.data == 0 {
            return 0;
        }
        before.topics.keys().filter(|name| !names::is_reserved(name)).count() as u32
    }

    fn apply(&mut self, (name, topic): TopicEntry) {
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
struct Staged {
    table: Table,
    announced_hash: u64,
}

#[derive(Debug, Default)]
struct Registration {
    live: Option<Table>,
    staged: Option<Staged>,
}

/// Name and id of a broker.
pub type Identity = (String, u32);

/// The table of a broker whose session ended.
#[derive(Debug)]
struct Away {
    table: Table,
    since_ms: u64,
}

/// See the module.
#[derive(Debug)]
pub struct RouteTable {
    limits: TableLimits,
    version: u64,
    sessions: HashMap<Session, Registration>,
    live: BTreeMap<Identity, Session>,
    away: BTreeMap<Identity, Away>,
    superseded: HashMap<Session, RouteError>,
    /// Looked up by name tens of thousands of times a second.
    topics: HashMap<Arc<str>, Arc<TopicSnapshot>>,
    /// The same names in order.
    names: BTreeSet<Arc<str>>,
}

impl RouteTable {
    /// An empty table. Versions of routes start above `first_version`. With the microseconds of the
    /// wall clock they also grow over restarts.
    pub fn new(first_version: u64, limits: TableLimits) -> RouteTable {
        RouteTable {
            limits,
            version: first_version,
            sessions: HashMap::new(),
            live: BTreeMap::new(),
            away: BTreeMap::new(),
            superseded: HashMap::new(),
            topics: HashMap::new(),
            names: BTreeSet::new(),
        }
    }

    /// Begins a broker's full table, and mostly completes it.
    pub fn register(
        &mut self,
        session: Session,
        broker: Broker,
        (version, announced_hash): (u64, u64),
        topics: Vec<TopicEntry>,
    ) -> Result<Outcome, RouteError> {
        self.check_superseded(session)?;
        if let Some(own) = self.sessions.get(&session) {
            let speaks_for = own.live.as_ref().map(|table| &table.broker);
            if let Some(own) =
                speaks_for.filter(|own| (&own.name, own.id) != (&broker.name, broker.id))
            {
                let (own, asked) = (own.name.clone(), broker.name);
                return Err(RouteError::OtherBroker { own, asked });
            }
        } else if self.sessions.len() >= self.limits.brokers {
            let what = format!("broker {} (id {}) would be one too many", broker.name, broker.id);
            let (limit, key) = (self.limits.brokers, "brokers_max");
            return Err(RouteError::TooMany { what, limit, key });
        }
        let broker = Arc::new(broker);
        let table = Table { broker, version, hash: 0, topics: HashMap::new(), lost: 0 };
        let staged = Staged { table, announced_hash };
        self.sessions.entry(session).or_default().staged = Some(staged);
        self.stage(session, topics)
    }

    /// Takes the changes since `from_version`, or the next part of a registration of many frames.
    pub fn change(
        &mut self,
        session: Session,
        from_version: u64,
        (version, hash): (u64, u64),
        topics: Vec<TopicEntry>,
    ) -> Result<Outcome, RouteError> {
        self.check_superseded(session)?;
        let Some(registration) = self.sessions.get_mut(&session) else {
            return Ok(Outcome::need_full());
        };
        if let Some(staged) = &registration.staged {
            let continues = from_version == staged.table.version
                && version == staged.table.version
                && hash == staged.announced_hash;
            if continues {
                return self.stage(session, topics);
            }
            registration.staged = None;
            return Ok(Outcome::need_full());
        }
        let Some(table) = &mut registration.live else { return Ok(Outcome::need_full()) };
        if from_version != table.version {
            return Ok(Outcome::need_full());
        }
        let made = topics.iter().filter(|(_, topic)| topic.is_some()).count();
        check_topics(&self.limits, &table.broker, table.topics.len() + made)?;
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
        self.refresh(&changed, &broker);
        self.forget_deleted(&deleted, &broker.cluster);
        Ok(Outcome { changed, need_full })
    }

    /// If a topic is deleted on the last connected broker of a cluster that has it, it is deleted there.
    /// Brokers that are away delete it when they return.
    fn forget_deleted(&mut self, deleted: &[Arc<str>], cluster: &str) {
        for name in deleted {
            let route = self.route(name).within(Some(cluster));
            if !route.brokers.is_empty() {
                continue;
            }
            for (broker, _) in route.away.clone() {
                if let Some(away) = self.away.get_mut(&(broker.name.clone(), broker.id)) {
                    away.table.apply((name.clone(), None));
                }
                self.refresh(std::slice::from_ref(name), &broker);
            }
        }
    }

    /// Takes a heartbeat. Returns whether the broker is to register again.
    pub fn heartbeat(&self, session: Session, version: u64, hash: u64) -> Result<bool, RouteError> {
        self.check_superseded(session)?;
        let table = self.sessions.get(&session).and_then(|registration| registration.live.as_ref());
        Ok(table.is_none_or(|table| (table.version, table.hash) != (version, hash)))
    }

    /// Returns the broker that is registered under that name and id, and its session.
    pub fn holder(&self, name: &str, id: u32) -> Option<(Session, &Broker)> {
        let session = *self.live.get(&(name.to_owned(), id))?;
        Some((session, &self.sessions.get(&session)?.live.as_ref()?.broker))
    }

    /// Returns the master of that name, connected or away.
    pub fn master(&self, name: &str) -> Option<&Broker> {
        let away = || self.away.get(&(name.to_owned(), 0)).map(|away| &*away.table.broker);
        self.holder(name, 0).map(|(_, broker)| broker).or_else(away)
    }

    /// Returns the broker that a session speaks for.
    pub fn broker(&self, session: Session) -> Option<&Broker> {
        Some(&self.sessions.get(&session)?.live.as_ref()?.broker)
    }

    /// The session has ended. Its broker is away since `since_ms`, if the session still speaks for
    /// it. Returns the topics whose route changed.
    pub fn remove(&mut self, session: Session, since_ms: u64) -> Vec<Arc<str>> {
        self.superseded.remove(&session);
        let Some(registration) = self.sessions.remove(&session) else { return Vec::new() };
        let Some(table) = registration.live else { return Vec::new() };
        let broker = table.broker.clone();
        let mut changed: Vec<_> = table.topics.keys().cloned().collect();
        let identity = (broker.name.clone(), broker.id);
        self.live.remove(&identity);
        self.away.insert(identity, Away { table, since_ms });
        self.refresh(&changed, &broker);
        if self.away.len() > self.limits.brokers {
            let first = self.away.iter().min_by_key(|(_, away)| away.since_ms);
            let first = first.map(|(identity, _)| identity.clone());
            changed.extend(first.and_then(|identity| self.forget(&identity)).into_iter().flatten());
        }
        changed
    }

    /// The session's broker leaves for good. Returns the topics whose route changed.
    pub fn remove_for_good(&mut self, session: Session) -> Vec<Arc<str>> {
        let table = self.sessions.get(&session).and_then(|registration| registration.live.as_ref());
        let identity = table.map(|table| (table.broker.name.clone(), table.broker.id));
        let mut changed = self.remove(session, 0);
        changed.extend(identity.and_then(|identity| self.forget(&identity)).into_iter().flatten());
        changed
    }

    /// Forgets brokers that left at `until_ms` or earlier. Returns the topics whose route changed.
    pub fn forget_away(&mut self, until_ms: u64) -> Vec<Arc<str>> {
        let is_over = |away: &Away| away.since_ms <= until_ms;
        let over: Vec<_> =
            self.away.iter().filter(|(_, away)| is_over(away)).map(|(id, _)| id.clone()).collect();
        over.iter().filter_map(|identity| self.forget(identity)).flatten().collect()
    }

    /// Forgets a broker that is away. Returns the topics whose route changed, or `None` if it is
    /// not away.
    pub fn forget(&mut self, identity: &Identity) -> Option<Vec<Arc<str>>> {
        let Away { table, .. } = self.away.remove(identity)?;
        let changed: Vec<_> = table.topics.into_keys().collect();
        self.refresh(&changed, &table.broker);
        Some(changed)
    }

    /// Returns the route of a topic. If no broker has it, the route has no brokers.
    pub fn route(&self, topic: &str) -> Arc<TopicSnapshot> {
        self.topics.get(topic).cloned().unwrap_or_else(|| {
            let (topic, version) = (topic.into(), self.version);
            Arc::new(TopicSnapshot { topic, version, brokers: Vec::new(), away: Vec::new() })
        })
    }

    /// Returns the topics whose names start with `prefix`, sorted.
    pub fn topics<'a>(&'a self, prefix: &'a str) -> impl Iterator<Item = &'a Arc<str>> {
        let from = std::ops::Bound::Included(prefix);
        let range = self.names.range::<str, _>((from, std::ops::Bound::Unbounded));
        range.take_while(move |name| name.starts_with(prefix))
    }

    /// Returns the number of topics.
    pub fn topic_count(&self) -> usize {
        self.topics.len()
    }

    /// Returns the connected brokers by name and id, each with its session.
    pub fn brokers(&self) -> impl Iterator<Item = (Registered<'_>, Session)> {
        self.live.values().filter_map(|session| {
            let table = self.sessions.get(session)?.live.as_ref()?;
            Some((table.registered(), *session))
        })
    }

    /// Returns the brokers that are away by name and id, each with the time since when.
    pub fn away(&self) -> impl Iterator<Item = (Registered<'_>, u64)> {
        self.away.values().map(|Away { table, since_ms }| (table.registered(), *since_ms))
    }

    fn check_superseded(&self, session: Session) -> Result<(), RouteError> {
        self.superseded.get(&session).map_or(Ok(()), |error| Err(error.clone()))
    }

    /// Adds topics to the staged table, which becomes the live one when it is complete.
    fn stage(&mut self, session: Session, topics: Vec<TopicEntry>) -> Result<Outcome, RouteError> {
        let registration = self.sessions.entry(session).or_default();
        let Some(staged) = &mut registration.staged else { return Ok(Outcome::need_full()) };
        let total = staged.table.topics.len() + topics.len();
        if let Err(error) = check_topics(&self.limits, &staged.table.broker, total) {
            registration.staged = None;
            self.forget_if_empty(session);
            return Err(error);
        }
        for (name, topic) in topics {
            staged.table.apply((intern(&self.topics, name), topic));
        }
        if staged.table.hash != staged.announced_hash {
            return Ok(Outcome::default());
        }
        let Some(Staged { table, .. }) = registration.staged.take() else {
            return Ok(Outcome::need_full());
        };
        Ok(Outcome { changed: self.commit(session, table), need_full: false })
    }

    fn commit(&mut self, session: Session, mut table: Table) -> Vec<Arc<str>> {
        let broker = table.broker.clone();
        let identity = (broker.name.clone(), broker.id);
        let away = self.away.remove(&identity);
        let mut before = self.sessions.get_mut(&session).and_then(|own| own.live.take());
        if let Some(other) = self.live.insert(identity, session)
            && other != session
        {
            before = self.sessions.remove(&other).and_then(|registration| registration.live);
            let Broker { name, id, address, .. } = (*broker).clone();
            self.superseded.insert(other, RouteError::Superseded { name, id, address });
        }
        if let Some(before) = before.as_ref().or(away.as_ref().map(|away| &away.table)) {
            table.lost = table.lost_since(before);
        }
        let mut changed = difference(before.as_ref(), &table);
        if let Some(Away { table: had, .. }) = away {
            changed.extend(had.topics.into_keys().filter(|name| !table.topics.contains_key(name)));
        }
        self.sessions.entry(session).or_default().live = Some(table);
        self.refresh(&changed, &broker);
        changed
    }

    /// Makes new snapshots of the topics for which `broker`'s part has changed.
    fn refresh(&mut self, changed: &[Arc<str>], broker: &Broker) {
        let identity = (broker.name.clone(), broker.id);
        let session = self.live.get(&identity).and_then(|session| self.sessions.get(session));
        let live = session.and_then(|registration| registration.live.as_ref());
        let away = self.away.get(&identity).map(|away| &away.table);
        for name in changed {
            self.version += 1;
            let (mut brokers, mut gone) = self
                .topics
                .get(name)
                .map_or_else(Default::default, |old| (old.brokers.clone(), old.away.clone()));
            place(&mut brokers, &identity, live, name);
            place(&mut gone, &identity, away, name);
            if brokers.is_empty() && gone.is_empty() {
                self.topics.remove(name);
                self.names.remove(name);
            } else {
                let (topic, version) = (name.clone(), self.version);
                let snapshot = TopicSnapshot { topic, version, brokers, away: gone };
                if self.topics.insert(name.clone(), Arc::new(snapshot)).is_none() {
                    self.names.insert(name.clone());
                }
            }
        }
    }

    fn forget_if_empty(&mut self, session: Session) {
        if self.sessions.get(&session).is_some_and(|r| r.live.is_none() && r.staged.is_none()) {
            self.sessions.remove(&session);
        }
    }
}

/// Replaces a broker's part of a topic by what its table says.
fn place(places: &mut Vec<Place>, identity: &Identity, table: Option<&Table>, topic: &str) {
    let order = |broker: &Broker| (&*broker.name, broker.id).cmp(&(&*identity.0, identity.1));
    places.retain(|(broker, _)| order(broker).is_ne());
    if let Some((table, topic)) = table.and_then(|table| Some((table, table.topics.get(topic)?))) {
        let at = places.partition_point(|(broker, _)| order(broker).is_lt());
        places.insert(at, (table.broker.clone(), topic.clone()));
    }
}

/// Returns the topics in which two tables differ, or all of both if the broker itself does.
fn difference(before: Option<&Table>, after: &Table) -> Vec<Arc<str>> {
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
fn intern(topics: &HashMap<Arc<str>, Arc<TopicSnapshot>>, name: Arc<str>) -> Arc<str> {
    topics.get_key_value(&name).map_or(name, |(known, _)| known.clone())
}

fn check_topics(limits: &TableLimits, broker: &Broker, topics: usize) -> Result<(), RouteError> {
    if topics <= limits.topics_per_broker {
        return Ok(());
    }
    let what = format!("broker {} would have {topics} topics", broker.name);
    let (limit, key) = (limits.topics_per_broker, "topics_per_broker_max");
    Err(RouteError::TooMany { what, limit, key })
}

#[cfg(test)]
mod tests;
