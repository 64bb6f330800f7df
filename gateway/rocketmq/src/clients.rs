//! RocketMQ's clients that are connected, and the groups that they form.
//!
//! A client says what it produces and consumes: in heartbeats on a connection to each broker, or in
//! its settings with gRPC. It is gone when all its connections are closed, when it takes leave, or
//! when it says nothing for `client_expiry`. The others of its groups are told, so that they share
//! out the queues anew. Clients with gRPC share out nothing: each gets single messages.
//!
//! Ids are not unique: two applications, even of two users, may have the same. So what a client says
//! counts for its connection, and an id has what all its connections said.
//!
//! These are only the clients of this gateway. Brokers know those of the others (`sharing.rs`).

use crate::codec::codes::request::NOTIFY_CONSUMER_IDS_CHANGED;
use crate::codec::fields::Fields;
use crate::grpc::Stream;
use crate::remoting::connection::Link;
use crate::signatures::Sender;
use ringmq::{Client, ClientInfo, Filter, RegisteredClient};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// What a client consumes in a group: the filter of each topic, and when it was chosen.
pub(crate) type Subscriptions = BTreeMap<String, (Filter, i64)>;

/// What a client said in its last heartbeat.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Said {
    pub(crate) producers: BTreeSet<String>,
    pub(crate) consumers: BTreeMap<String, Subscriptions>,
    pub(crate) ways: BTreeMap<String, Way>,
}

impl Said {
    fn subscription(&self, group: &str, topic: &str) -> Option<&(Filter, i64)> {
        self.consumers.get(group)?.get(topic)
    }

    /// Adds what another connection said. The later subscription to a topic counts.
    fn add(&mut self, other: &Said) {
        self.producers.extend(other.producers.iter().cloned());
        self.ways.extend(other.ways.iter().map(|(group, way)| (group.clone(), way.clone())));
        for (group, subscriptions) in &other.consumers {
            let own = self.consumers.entry(group.clone()).or_default();
            for (topic, subscription) in subscriptions {
                if own.get(topic).is_none_or(|(_, version)| *version <= subscription.1) {
                    own.insert(topic.clone(), subscription.clone());
                }
            }
        }
    }
}

/// How a client consumes in a group, in RocketMQ's words.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Way {
    pub(crate) consume_type: String,
    pub(crate) message_model: String,
    pub(crate) consume_from: String,
}

/// The `consume_from` of a consumer that reads every queue from its first message.
pub(crate) const FROM_FIRST: &str = "CONSUME_FROM_FIRST_OFFSET";

impl Default for Way {
    fn default() -> Way {
        Way {
            consume_type: "CONSUME_PASSIVELY".to_owned(),
            message_model: "CLUSTERING".to_owned(),
            consume_from: "CONSUME_FROM_LAST_OFFSET".to_owned(),
        }
    }
}

/// A way to a client.
#[derive(Debug, Clone)]
pub(crate) enum Line {
    /// A connection of the remoting protocol.
    Remoting(Arc<Link>),
    /// What the gateway says to a client with gRPC.
    Grpc(Arc<Stream>),
}

impl Line {
    fn is_closed(&self) -> bool {
        match self {
            Line::Remoting(link) => link.is_closed(),
            Line::Grpc(stream) => stream.is_closed(),
        }
    }

    /// Tells it from every other line that exists.
    fn key(&self) -> usize {
        match self {
            Line::Remoting(link) => Arc::as_ptr(link).addr(),
            Line::Grpc(stream) => Arc::as_ptr(stream).addr(),
        }
    }

    fn is(&self, other: &Line) -> bool {
        self.key() == other.key()
    }

    fn remoting(&self) -> Option<&Arc<Link>> {
        match self {
            Line::Remoting(link) => Some(link).filter(|link| !link.is_closed()),
            Line::Grpc(_) => None,
        }
    }
}

/// The id that a client names, and who signed its request.
pub(crate) type Named<'a> = (&'a str, &'a Sender);

/// One connection of a client.
struct Connected {
    line: Line,
    sender: Sender,
    seen: Instant,
    said: Said,
}

/// The connections that name one id.
struct Known {
    connections: Vec<Connected>,
    /// What all of them said.
    said: Said,
    /// Their keys, as they are in the index.
    lines: BTreeSet<usize>,
    language: String,
    /// Its protocol and release.
    version: String,
    /// Shows the client to operators of the cluster.
    registered: Option<RegisteredClient>,
}

impl Known {
    /// The connections of this user.
    fn of<'a>(&'a mut self, sender: &'a Sender) -> impl Iterator<Item = &'a mut Connected> {
        self.connections.iter_mut().filter(|one| one.sender.is_same_user(sender))
    }

    /// The remoting connections that consume for a group.
    fn links<'a>(&'a self, group: &'a str) -> impl Iterator<Item = &'a Arc<Link>> {
        let members = self.connections.iter().filter(|one| one.said.consumers.contains_key(group));
        members.filter_map(|one| one.line.remoting())
    }
}

/// Ids of clients, by their group or line.
type Index<K> = BTreeMap<K, BTreeSet<String>>;

/// All clients, and indexes, so that no request looks at all of them.
#[derive(Default)]
struct Table {
    by_id: BTreeMap<String, Known>,
    consumers: Index<String>,
    producers: Index<String>,
    by_line: Index<usize>,
}

impl Table {
    fn members<'a>(
        &'a self,
        index: &'a Index<String>,
        group: &str,
    ) -> impl Iterator<Item = (&'a String, &'a Known)> + use<'a> {
        index.get(group).into_iter().flatten().filter_map(|id| self.by_id.get_key_value(id))
    }

    /// The clients that consume for a group, sorted by id.
    fn consumers(&self, group: &str) -> impl Iterator<Item = (&String, &Known)> + use<'_> {
        self.members(&self.consumers, group)
    }
}

/// Moves a client from some keys of an index to others.
fn reindex<'a, K: Ord + Clone + 'a>(
    index: &mut Index<K>,
    id: &str,
    [before, after]: [impl Iterator<Item = &'a K>; 2],
) {
    for key in before {
        if index.get_mut(key).is_some_and(|ids| ids.remove(id) && ids.is_empty()) {
            index.remove(key);
        }
    }
    for key in after {
        index.entry(key.clone()).or_default().insert(id.to_owned());
    }
}

/// Clients that are checked for expiry at a time. Requests wait meanwhile.
const EXPIRY_STEP: usize = 64;

/// Begins the version with which gateways register their clients of the remoting protocol.
pub(crate) const REMOTING: &str = "remoting ";

/// The message model of consumers that each read all queues.
pub(crate) const BROADCASTING: &str = "BROADCASTING";
/// The way of consumers that choose by themselves what they read.
pub(crate) const PULL_CONSUMER: &str = "CONSUME_ACTIVELY";

/// See the module.
pub(crate) struct Clients {
    client: Client,
    expiry: Duration,
    /// Most clients.
    max: usize,
    known: Mutex<Table>,
    /// Groups in which something changed that brokers are not told yet.
    changed: Mutex<BTreeSet<String>>,
    has_changed: Notify,
}

impl Clients {
    pub(crate) fn new(client: Client, expiry: Duration, max: usize) -> Clients {
        let (known, changed, has_changed) = Default::default();
        Clients { client, expiry, max, known, changed, has_changed }
    }

    fn lock(&self) -> MutexGuard<'_, Table> {
        self.known.lock().expect("nothing panics with it locked")
    }

    /// Takes a heartbeat. Fails if there are too many clients.
    pub(crate) fn heard(
        &self,
        (id, sender): Named<'_>,
        line: &Line,
        mut said: Said,
        (language, version): (&str, String),
    ) -> Result<(), String> {
        let mut all = self.lock();
        if all.by_id.len() >= self.max && !all.by_id.contains_key(id) {
            return Err(format!("the gateway has {} clients, which is the limit", self.max));
        }
        let known = all.by_id.entry(id.to_owned()).or_insert_with(|| Known {
            connections: Vec::new(),
            said: Said::default(),
            lines: BTreeSet::new(),
            language: language.to_lowercase(),
            version,
            registered: None,
        });
        if let Line::Grpc(_) = line {
            // Settings name only the topics that a producer knew when it started.
            let streams = known.of(sender).filter(|one| matches!(one.line, Line::Grpc(_)));
            said.producers.extend(streams.flat_map(|one| one.said.producers.iter().cloned()));
        }
        known.connections.retain(|other| !other.line.is_closed() && !other.line.is(line));
        let (line, sender) = (line.clone(), sender.clone());
        known.connections.push(Connected { line, sender, seen: Instant::now(), said });
        self.update(&mut all, id);
        Ok(())
    }

    /// Acts on a change of the connections with this id. Returns the groups in which it shows.
    fn update(&self, all: &mut Table, id: &str) -> BTreeSet<String> {
        let Some(known) = all.by_id.get_mut(id) else { return BTreeSet::new() };
        let lines: BTreeSet<usize> = known.connections.iter().map(|one| one.line.key()).collect();
        if lines != known.lines {
            reindex(&mut all.by_line, id, [known.lines.iter(), lines.iter()]);
            known.lines = lines;
        }
        let mut said = Said::default();
        known.connections.iter().for_each(|one| said.add(&one.said));
        let changed = changed_groups(&known.said, &said);
        let has_changed = known.said != said;
        if has_changed {
            reindex(&mut all.consumers, id, [&known.said, &said].map(|of| of.consumers.keys()));
            reindex(&mut all.producers, id, [&known.said, &said].map(|of| of.producers.iter()));
        }
        if known.connections.is_empty() {
            all.by_id.remove(id);
        } else if has_changed {
            known.said = said;
            self.register(id, known);
        }
        self.notify(all, &changed);
        changed
    }

    /// Tells the brokers what a client does.
    fn register(&self, id: &str, known: &mut Known) {
        let mut info = ClientInfo::new(id).language(&known.language);
        info = info.version(&known.version);
        // Clients of several users may have one id. Then none of them sees all that it does.
        let mut users = known.connections.iter().map(|one| one.sender.user_name());
        if let Some(first) = users.next().filter(|first| users.all(|other| other == *first)) {
            info = info.user(first);
        }
        for group in &known.said.producers {
            info = info.producer_group(group);
        }
        for (group, subscriptions) in &known.said.consumers {
            for (topic, (filter, _)) in subscriptions {
                info = info.subscribe(group, topic, filter);
            }
        }
        match self.client.register(info) {
            Ok(registered) => known.registered = Some(registered),
            Err(error) => tracing::debug!(%error, id, "a client is not shown to operators"),
        }
    }

    /// A client is still there.
    pub(crate) fn touch(&self, (id, sender): Named<'_>) {
        if let Some(known) = self.lock().by_id.get_mut(id) {
            known.of(sender).for_each(|one| one.seen = Instant::now());
        }
    }

    /// A client begins transactions for a group.
    pub(crate) fn produces(&self, (id, sender): Named<'_>, group: &str) {
        let mut all = self.lock();
        let Some(known) = all.by_id.get_mut(id) else { return };
        let mut is_new = false;
        known.of(sender).for_each(|one| is_new |= one.said.producers.insert(group.to_owned()));
        if is_new {
            self.update(&mut all, id);
        }
    }

    /// A client takes leave altogether. Returns the groups for which it consumed.
    pub(crate) fn gone(&self, (id, sender): Named<'_>) -> BTreeSet<String> {
        let mut all = self.lock();
        if let Some(known) = all.by_id.get_mut(id) {
            known.connections.retain(|one| !one.sender.is_same_user(sender));
        }
        self.update(&mut all, id)
    }

    /// A client takes leave as a producer or consumer of a group. That counts for all its
    /// connections: it says nothing more at the port of an offline broker.
    pub(crate) fn left(
        &self,
        (id, sender): Named<'_>,
        producer: Option<&str>,
        consumer: Option<&str>,
    ) {
        let mut all = self.lock();
        let Some(known) = all.by_id.get_mut(id) else { return };
        for Connected { said, .. } in known.of(sender) {
            producer.map(|group| said.producers.remove(group));
            consumer.map(|group| (said.consumers.remove(group), said.ways.remove(group)));
        }
        known.connections.retain(|one| one.said != Said::default());
        self.update(&mut all, id);
    }

    /// A connection was closed.
    pub(crate) fn disconnected(&self, line: &Line) {
        let mut all = self.lock();
        let ids = all.by_line.remove(&line.key()).unwrap_or_default();
        self.keep(&mut all, ids, |one| !one.line.is(line));
    }

    /// Forgets connections that say nothing any more.
    pub(crate) async fn expire(&self) {
        let mut from = Bound::Unbounded;
        while let Some(last) = self.expire_some(from) {
            from = Bound::Excluded(last);
            tokio::task::yield_now().await;
        }
    }

    /// Does it for the next ids. Returns the last of them.
    fn expire_some(&self, from: Bound<String>) -> Option<String> {
        let (all, now) = (&mut *self.lock(), Instant::now());
        let stays = |one: &Connected| now.duration_since(one.seen) < self.expiry;
        let some = all.by_id.range((from, Bound::Unbounded)).take(EXPIRY_STEP);
        let last = some.clone().last()?.0.clone();
        let expired = some.filter(|(_, known)| !known.connections.iter().all(stays));
        self.keep(all, expired.map(|(id, _)| id.clone()).collect(), stays);
        Some(last)
    }

    fn keep(&self, all: &mut Table, ids: BTreeSet<String>, stays: impl Fn(&Connected) -> bool) {
        for id in ids {
            if let Some(known) = all.by_id.get_mut(&id) {
                known.connections.retain(&stays);
                self.update(all, &id);
            }
        }
    }

    /// Ids of the remoting clients that consume for a group.
    pub(crate) fn consumers(&self, group: &str) -> BTreeSet<String> {
        let all = self.lock();
        let members = all.consumers(group).filter(|(_, known)| known.links(group).next().is_some());
        members.map(|(id, _)| id.clone()).collect()
    }

    /// Ids of those among them that share out its queues.
    pub(crate) fn sharers(&self, group: &str) -> BTreeSet<String> {
        let shares = |known: &Known| {
            let way = known.said.ways.get(group);
            let is_broadcasting = way.is_some_and(|way| way.message_model == BROADCASTING);
            !is_broadcasting && known.links(group).next().is_some()
        };
        self.lock()
            .consumers(group)
            .filter(|(_, known)| shares(known))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// Groups whose queues clients here share out.
    pub(crate) fn groups(&self) -> BTreeSet<String> {
        let all = self.lock();
        let has_link = |group: &&String| {
            all.consumers(group).any(|(_, known)| known.links(group).next().is_some())
        };
        all.consumers.keys().filter(has_link).cloned().collect()
    }

    fn notify(&self, all: &Table, groups: &BTreeSet<String>) {
        groups.iter().for_each(|group| tell(all, group));
        if !groups.is_empty() {
            self.changed().extend(groups.iter().cloned());
            self.has_changed.notify_one();
        }
    }

    /// Tells the consumers of a group to share out its queues anew.
    pub(crate) fn tell(&self, group: &str) {
        tell(&self.lock(), group);
    }

    fn changed(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.changed.lock().expect("nothing panics with it locked")
    }

    /// Something changed in a group that brokers have to know.
    pub(crate) fn mark(&self, group: &str) {
        self.changed().insert(group.to_owned());
        self.has_changed.notify_one();
    }

    /// Waits until something changed in groups that brokers have to know, and returns these.
    pub(crate) async fn changed_groups(&self) -> BTreeSet<String> {
        loop {
            let changed = std::mem::take(&mut *self.changed());
            if !changed.is_empty() {
                return changed;
            }
            self.has_changed.notified().await;
        }
    }

    /// Whether a client consumes for a group.
    pub(crate) fn has_group(&self, group: &str) -> bool {
        self.lock().consumers.contains_key(group)
    }

    /// The filter for a pull, with its version: that of the pull's own connection if it has at least
    /// `version`, and otherwise the newest of the group.
    pub(crate) fn filter(
        &self,
        line: &Line,
        (group, topic): (&str, &str),
        version: i64,
    ) -> Option<(Filter, i64)> {
        let all = self.lock();
        let ids = all.by_line.get(&line.key()).into_iter().flatten();
        let connections = ids.filter_map(|id| all.by_id.get(id)).flat_map(|of| &of.connections);
        let own = connections.filter(|one| one.line.is(line)).map(|one| &one.said);
        let mut own = own.filter_map(|said| said.subscription(group, topic));
        let others = all.consumers(group).filter_map(|(_, of)| of.said.subscription(group, topic));
        let found = own.find(|(_, own)| *own >= version);
        found.or_else(|| others.max_by_key(|(_, version)| *version)).cloned()
    }

    /// How the clients of a group consume, as far as one of them said so here.
    pub(crate) fn way(&self, group: &str) -> Option<Way> {
        self.lock().consumers(group).find_map(|(_, known)| known.said.ways.get(group)).cloned()
    }

    /// The topics to which clients of a group subscribe.
    pub(crate) fn topics(&self, group: &str) -> BTreeSet<String> {
        let all = self.lock();
        let subscribed =
            all.consumers(group).filter_map(|(_, known)| known.said.consumers.get(group));
        subscribed.flat_map(|topics| topics.keys().cloned()).collect()
    }

    /// Whether the client with this id is connected.
    pub(crate) fn has(&self, id: &str) -> bool {
        self.lock().by_id.contains_key(id)
    }

    /// A remoting connection to the client with this id, of this user or of any.
    pub(crate) fn link(&self, id: &str, sender: Option<&Sender>) -> Option<Arc<Link>> {
        let all = self.lock();
        let is_its =
            |one: &&Connected| sender.is_none_or(|sender| sender.is_same_user(&one.sender));
        all.by_id
            .get(id)?
            .connections
            .iter()
            .filter(is_its)
            .find_map(|one| one.line.remoting())
            .cloned()
    }

    /// A remoting connection on which the client with this id consumes for a group.
    pub(crate) fn consumer_link(&self, id: &str, group: &str) -> Option<Arc<Link>> {
        self.lock().by_id.get(id)?.links(group).next().cloned()
    }

    /// The connections that claim to produce for a group, with their users. Nobody has checked that.
    pub(crate) fn producers(&self, group: &str) -> Vec<(Line, Sender)> {
        let all = self.lock();
        let members = all.members(&all.producers, group);
        let connections = members.flat_map(|(_, known)| &known.connections);
        let claims = |one: &&Connected| one.said.producers.contains(group) && !one.line.is_closed();
        connections.filter(claims).map(|one| (one.line.clone(), one.sender.clone())).collect()
    }
}

/// Groups in which a client begins or ends to consume, or consumes something else.
fn changed_groups(before: &Said, after: &Said) -> BTreeSet<String> {
    let groups = before.consumers.keys().chain(after.consumers.keys());
    let is_changed = |group: &&String| before.consumers.get(*group) != after.consumers.get(*group);
    groups.filter(is_changed).cloned().collect()
}

/// Tells the consumers of a group to share out its queues anew.
fn tell(all: &Table, group: &str) {
    for (_, known) in all.consumers(group) {
        if let Some(link) = known.links(group).next() {
            link.notify(
                NOTIFY_CONSUMER_IDS_CHANGED,
                Fields::default().with("consumerGroup", group),
                &[],
            );
        }
    }
}
