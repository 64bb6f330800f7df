//! RocketMQ's clients that are connected, and the groups that they form.
//!
//! A client reports what it produces and consumes: in heartbeats on a connection to each broker, or
//! in its settings with gRPC. It is removed when all its connections are closed, when it
//! unregisters, or when it is silent for `client_expiry`. The other members of its groups are told
//! to rebalance. gRPC clients do not rebalance: each pops single messages.
//!
//! Ids are not unique: two applications, even of two users, may have the same. So a heartbeat
//! applies to its connection, and an id has the union of its connections' heartbeats.
//!
//! These are only the clients of this gateway. Brokers know those of the others (`group_sync.rs`).

use crate::authentication::RequestPrincipal;
use crate::codec::codes::request::NOTIFY_CONSUMER_IDS_CHANGED;
use crate::codec::fields::HeaderFields;
use crate::grpc::TelemetrySender;
use crate::remoting::connection::RemotingConnection;
use ringmq::{Client, ClientInfo, Filter, RegisteredClient};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::Notify;

/// What a client consumes in a group: the filter of each topic, and its version, which is a
/// timestamp.
pub(crate) type GroupSubscriptions = BTreeMap<String, (Filter, i64)>;

/// The groups and subscriptions in a client's last heartbeat.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ClientHeartbeat {
    pub(crate) producer_groups: BTreeSet<String>,
    pub(crate) subscriptions_by_group: BTreeMap<String, GroupSubscriptions>,
    pub(crate) consume_modes_by_group: BTreeMap<String, ConsumeMode>,
}

impl ClientHeartbeat {
    fn subscription(&self, group: &str, topic: &str) -> Option<&(Filter, i64)> {
        self.subscriptions_by_group.get(group)?.get(topic)
    }

    /// Merges the heartbeat of another connection. The newer subscription to a topic wins.
    fn merge(&mut self, other: &ClientHeartbeat) {
        self.producer_groups.extend(other.producer_groups.iter().cloned());
        self.consume_modes_by_group.extend(
            other.consume_modes_by_group.iter().map(|(group, mode)| (group.clone(), mode.clone())),
        );
        for (group, subscriptions) in &other.subscriptions_by_group {
            let own = self.subscriptions_by_group.entry(group.clone()).or_default();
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
pub(crate) struct ConsumeMode {
    pub(crate) consume_type: String,
    pub(crate) message_model: String,
    pub(crate) consume_from: String,
}

/// The `consume_from` of a consumer that reads every queue from its first message.
pub(crate) const FROM_FIRST: &str = "CONSUME_FROM_FIRST_OFFSET";
/// The `consume_from` of a consumer that searches for its start by time.
pub(crate) const FROM_TIMESTAMP: &str = "CONSUME_FROM_TIMESTAMP";

impl Default for ConsumeMode {
    fn default() -> ConsumeMode {
        ConsumeMode {
            consume_type: "CONSUME_PASSIVELY".to_owned(),
            message_model: "CLUSTERING".to_owned(),
            consume_from: "CONSUME_FROM_LAST_OFFSET".to_owned(),
        }
    }
}

/// A connection on which the gateway can send requests to a client.
#[derive(Debug, Clone)]
pub(crate) enum ClientChannel {
    /// A connection of the remoting protocol.
    Remoting(Arc<RemotingConnection>),
    /// The telemetry stream of a gRPC client.
    Grpc(Arc<TelemetrySender>),
}

impl ClientChannel {
    fn is_closed(&self) -> bool {
        match self {
            ClientChannel::Remoting(link) => link.is_closed(),
            ClientChannel::Grpc(stream) => stream.is_closed(),
        }
    }

    /// A key that is unique among all live channels.
    fn key(&self) -> usize {
        match self {
            ClientChannel::Remoting(link) => Arc::as_ptr(link).addr(),
            ClientChannel::Grpc(stream) => Arc::as_ptr(stream).addr(),
        }
    }

    fn is_same(&self, other: &ClientChannel) -> bool {
        self.key() == other.key()
    }

    fn open_remoting_connection(&self) -> Option<&Arc<RemotingConnection>> {
        match self {
            ClientChannel::Remoting(link) => Some(link).filter(|link| !link.is_closed()),
            ClientChannel::Grpc(_) => None,
        }
    }
}

/// The client id in a request, and the user who signed it.
pub(crate) struct ClientIdentity<'a> {
    pub(crate) id: &'a str,
    pub(crate) sender: &'a RequestPrincipal,
}

/// One connection of a client.
struct ClientConnection {
    channel: ClientChannel,
    sender: RequestPrincipal,
    last_seen: Instant,
    heartbeat: ClientHeartbeat,
}

/// All connections with the same client id.
#[derive(Default)]
struct ClientEntry {
    connections: Vec<ClientConnection>,
    /// The union of the connections' heartbeats.
    heartbeat: ClientHeartbeat,
    /// The keys under which the connections are indexed.
    channel_keys: BTreeSet<usize>,
    language: String,
    /// The client's protocol and release.
    version: String,
    /// Shows the client to operators of the cluster.
    broker_registration: Option<RegisteredClient>,
}

impl ClientEntry {
    /// The connections of this user.
    fn user_connections<'a>(
        &'a mut self,
        sender: &'a RequestPrincipal,
    ) -> impl Iterator<Item = &'a mut ClientConnection> {
        self.connections.iter_mut().filter(|one| one.sender.is_same_user(sender))
    }

    /// The remoting connections that consume for a group.
    fn consumer_connections<'a>(
        &'a self,
        group: &'a str,
    ) -> impl Iterator<Item = &'a Arc<RemotingConnection>> {
        let members = self
            .connections
            .iter()
            .filter(|one| one.heartbeat.subscriptions_by_group.contains_key(group));
        members.filter_map(|one| one.channel.open_remoting_connection())
    }
}

/// Client ids by group or by channel.
type ClientIdIndex<K> = BTreeMap<K, BTreeSet<String>>;

/// All clients, and indexes, so that no request scans all of them.
#[derive(Default)]
struct ClientTable {
    by_id: BTreeMap<String, ClientEntry>,
    by_consumer_group: ClientIdIndex<String>,
    by_producer_group: ClientIdIndex<String>,
    by_channel: ClientIdIndex<usize>,
}

impl ClientTable {
    fn members<'a>(
        &'a self,
        index: &'a ClientIdIndex<String>,
        group: &str,
    ) -> impl Iterator<Item = (&'a String, &'a ClientEntry)> + use<'a> {
        index.get(group).into_iter().flatten().filter_map(|id| self.by_id.get_key_value(id))
    }

    /// The clients that consume for a group, sorted by id.
    fn consumers(&self, group: &str) -> impl Iterator<Item = (&String, &ClientEntry)> + use<'_> {
        self.members(&self.by_consumer_group, group)
    }
}

/// Moves a client from some keys of an index to others.
fn reindex<'a, K: Ord + Clone + 'a>(
    index: &mut ClientIdIndex<K>,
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
const EXPIRY_BATCH_SIZE: usize = 64;

/// Prefix of the version with which gateways register their clients of the remoting protocol.
pub(crate) const REMOTING_VERSION_PREFIX: &str = "remoting ";

/// The message model of consumers that each read all queues.
pub(crate) const BROADCASTING: &str = "BROADCASTING";
/// The consume type of consumers that choose by themselves what they read.
pub(crate) const PULL_CONSUMER: &str = "CONSUME_ACTIVELY";

/// The RocketMQ clients that are connected to this gateway, with their groups.
pub(crate) struct ClientRegistry {
    cluster_client: Client,
    expiry: Duration,
    /// Maximum number of clients.
    max_clients: usize,
    table: Mutex<ClientTable>,
    /// Groups with changes that have not been reported to brokers yet.
    unreported_groups: Mutex<BTreeSet<String>>,
    has_changed: Notify,
}

impl ClientRegistry {
    pub(crate) fn new(client: Client, expiry: Duration, max: usize) -> ClientRegistry {
        let (table, changed, has_changed) = Default::default();
        ClientRegistry {
            cluster_client: client,
            expiry,
            max_clients: max,
            table,
            unreported_groups: changed,
            has_changed,
        }
    }

    fn lock(&self) -> MutexGuard<'_, ClientTable> {
        self.table.lock().expect("nothing panics with it locked")
    }

    /// Records a heartbeat. Fails if there are too many clients.
    pub(crate) fn handle_heartbeat(
        &self,
        ClientIdentity { id, sender }: ClientIdentity<'_>,
        channel: &ClientChannel,
        mut heartbeat: ClientHeartbeat,
        language: &str,
        version: String,
    ) -> Result<(), String> {
        let mut table = self.lock();
        if table.by_id.len() >= self.max_clients && !table.by_id.contains_key(id) {
            return Err(format!(
                "the gateway has {} clients, which is the limit",
                self.max_clients
            ));
        }
        let known = table.by_id.entry(id.to_owned()).or_insert_with(|| ClientEntry {
            language: language.to_lowercase(),
            version,
            ..ClientEntry::default()
        });
        if let ClientChannel::Grpc(_) = channel {
            // Settings name only the topics that a producer knew when it started.
            let streams = known
                .user_connections(sender)
                .filter(|one| matches!(one.channel, ClientChannel::Grpc(_)));
            heartbeat
                .producer_groups
                .extend(streams.flat_map(|one| one.heartbeat.producer_groups.iter().cloned()));
        }
        known
            .connections
            .retain(|other| !other.channel.is_closed() && !other.channel.is_same(channel));
        known.connections.push(ClientConnection {
            channel: channel.clone(),
            sender: sender.clone(),
            last_seen: Instant::now(),
            heartbeat,
        });
        self.reindex_client_changed_groups(&mut table, id);
        Ok(())
    }

    /// Updates the indexes after the connections with this id have changed. Returns the affected
    /// consumer groups.
    fn reindex_client_changed_groups(&self, table: &mut ClientTable, id: &str) -> BTreeSet<String> {
        let Some(known) = table.by_id.get_mut(id) else { return BTreeSet::new() };
        let channel_keys: BTreeSet<usize> =
            known.connections.iter().map(|one| one.channel.key()).collect();
        if channel_keys != known.channel_keys {
            reindex(&mut table.by_channel, id, [known.channel_keys.iter(), channel_keys.iter()]);
            known.channel_keys = channel_keys;
        }
        let mut heartbeat = ClientHeartbeat::default();
        known.connections.iter().for_each(|one| heartbeat.merge(&one.heartbeat));
        let changed = changed_groups(&known.heartbeat, &heartbeat);
        let has_changed = known.heartbeat != heartbeat;
        if has_changed {
            reindex(
                &mut table.by_consumer_group,
                id,
                [&known.heartbeat, &heartbeat].map(|it| it.subscriptions_by_group.keys()),
            );
            reindex(
                &mut table.by_producer_group,
                id,
                [&known.heartbeat, &heartbeat].map(|it| it.producer_groups.iter()),
            );
        }
        if known.connections.is_empty() {
            table.by_id.remove(id);
        } else if has_changed {
            known.heartbeat = heartbeat;
            self.register_with_brokers(id, known);
        }
        self.notify_changed(table, &changed);
        changed
    }

    /// Reports a client's groups and subscriptions to the brokers.
    fn register_with_brokers(&self, id: &str, known: &mut ClientEntry) {
        let mut info = ClientInfo::new(id).language(&known.language);
        info = info.version(&known.version);
        // Clients of several users may have one id. Then none of them sees all that it does.
        let mut users = known.connections.iter().map(|one| one.sender.user_name());
        if let Some(first) = users.next().filter(|first| users.all(|other| other == *first)) {
            info = info.user(first);
        }
        for group in &known.heartbeat.producer_groups {
            info = info.producer_group(group);
        }
        for (group, subscriptions) in &known.heartbeat.subscriptions_by_group {
            for (topic, (filter, _)) in subscriptions {
                info = info.subscribe(group, topic, filter);
            }
        }
        match self.cluster_client.register(info) {
            Ok(registered) => known.broker_registration = Some(registered),
            Err(error) => tracing::debug!(%error, id, "a client is not shown to operators"),
        }
    }

    /// Postpones a client's expiry.
    pub(crate) fn touch(&self, ClientIdentity { id, sender }: ClientIdentity<'_>) {
        if let Some(known) = self.lock().by_id.get_mut(id) {
            known.user_connections(sender).for_each(|one| one.last_seen = Instant::now());
        }
    }

    /// Records that a client begins transactions for a producer group.
    pub(crate) fn add_producer_group(
        &self,
        ClientIdentity { id, sender }: ClientIdentity<'_>,
        group: &str,
    ) {
        let mut table = self.lock();
        let Some(known) = table.by_id.get_mut(id) else { return };
        let mut is_new = false;
        known
            .user_connections(sender)
            .for_each(|one| is_new |= one.heartbeat.producer_groups.insert(group.to_owned()));
        if is_new {
            self.reindex_client_changed_groups(&mut table, id);
        }
    }

    /// Removes all connections of a client that terminates. Returns the groups for which it
    /// consumed.
    pub(crate) fn remove_client(
        &self,
        ClientIdentity { id, sender }: ClientIdentity<'_>,
    ) -> BTreeSet<String> {
        let mut table = self.lock();
        if let Some(known) = table.by_id.get_mut(id) {
            known.connections.retain(|one| !one.sender.is_same_user(sender));
        }
        self.reindex_client_changed_groups(&mut table, id)
    }

    /// Removes a client from a producer or consumer group. This applies to all its connections,
    /// because it does not unregister at the port of an offline broker.
    pub(crate) fn leave_groups(
        &self,
        ClientIdentity { id, sender }: ClientIdentity<'_>,
        producer: Option<&str>,
        consumer: Option<&str>,
    ) {
        let mut table = self.lock();
        let Some(known) = table.by_id.get_mut(id) else { return };
        for ClientConnection { heartbeat, .. } in known.user_connections(sender) {
            producer.map(|group| heartbeat.producer_groups.remove(group));
            consumer.map(|group| {
                (
                    heartbeat.subscriptions_by_group.remove(group),
                    heartbeat.consume_modes_by_group.remove(group),
                )
            });
        }
        known.connections.retain(|one| one.heartbeat != ClientHeartbeat::default());
        self.reindex_client_changed_groups(&mut table, id);
    }

    /// Removes a closed connection.
    pub(crate) fn remove_channel(&self, channel: &ClientChannel) {
        let mut table = self.lock();
        let ids = table.by_channel.remove(&channel.key()).unwrap_or_default();
        self.retain_connections(&mut table, ids, |one| !one.channel.is_same(channel));
    }

    /// Removes connections that have been silent for `client_expiry`.
    pub(crate) async fn expire(&self) {
        let mut from = Bound::Unbounded;
        while let Some(last) = self.expire_batch_after_id(from) {
            from = Bound::Excluded(last);
            tokio::task::yield_now().await;
        }
    }

    /// Expires the connections of the next batch of ids. Returns the last id.
    fn expire_batch_after_id(&self, from: Bound<String>) -> Option<String> {
        let table = &mut *self.lock();
        let now = Instant::now();
        let stays = |one: &ClientConnection| now.duration_since(one.last_seen) < self.expiry;
        let batch = table.by_id.range((from, Bound::Unbounded)).take(EXPIRY_BATCH_SIZE);
        let last = batch.clone().last()?.0.clone();
        let expired = batch.filter(|(_, known)| !known.connections.iter().all(stays));
        self.retain_connections(table, expired.map(|(id, _)| id.clone()).collect(), stays);
        Some(last)
    }

    fn retain_connections(
        &self,
        table: &mut ClientTable,
        ids: BTreeSet<String>,
        stays: impl Fn(&ClientConnection) -> bool,
    ) {
        for id in ids {
            if let Some(known) = table.by_id.get_mut(&id) {
                known.connections.retain(&stays);
                self.reindex_client_changed_groups(table, &id);
            }
        }
    }

    /// Ids of the remoting clients that consume for a group.
    pub(crate) fn remoting_consumer_ids(&self, group: &str) -> BTreeSet<String> {
        let table = self.lock();
        let members = table
            .consumers(group)
            .filter(|(_, known)| known.consumer_connections(group).next().is_some());
        members.map(|(id, _)| id.clone()).collect()
    }

    /// Ids of the remoting clients that divide a group's queues among themselves: all but
    /// broadcasting ones.
    pub(crate) fn clustering_consumers(&self, group: &str) -> BTreeSet<String> {
        let shares = |known: &ClientEntry| {
            let mode = known.heartbeat.consume_modes_by_group.get(group);
            let is_broadcasting = mode.is_some_and(|mode| mode.message_model == BROADCASTING);
            !is_broadcasting && known.consumer_connections(group).next().is_some()
        };
        self.lock()
            .consumers(group)
            .filter(|(_, known)| shares(known))
            .map(|(id, _)| id.clone())
            .collect()
    }

    /// The distinct topics and filters of these consumers in a group.
    pub(crate) fn subscriptions_of(
        &self,
        group: &str,
        ids: &BTreeSet<String>,
    ) -> Vec<(String, Filter)> {
        let table = self.lock();
        let consumers = ids.iter().filter_map(|id| table.by_id.get(id));
        let all =
            consumers.filter_map(|it| it.heartbeat.subscriptions_by_group.get(group)).flatten();
        let distinct: BTreeMap<_, _> =
            all.map(|(topic, (filter, _))| ((topic, filter.expression()), filter)).collect();
        distinct.into_iter().map(|((topic, _), filter)| (topic.clone(), filter.clone())).collect()
    }

    /// The groups that have remoting consumers at this gateway.
    pub(crate) fn remoting_consumer_groups(&self) -> BTreeSet<String> {
        let table = self.lock();
        let has_link = |group: &&String| {
            table
                .consumers(group)
                .any(|(_, known)| known.consumer_connections(group).next().is_some())
        };
        table.by_consumer_group.keys().filter(has_link).cloned().collect()
    }

    fn notify_changed(&self, table: &ClientTable, groups: &BTreeSet<String>) {
        groups.iter().for_each(|group| notify_rebalance(table, group));
        if !groups.is_empty() {
            self.lock_unreported_groups().extend(groups.iter().cloned());
            self.has_changed.notify_one();
        }
    }

    /// Tells the consumers of a group to rebalance.
    pub(crate) fn notify_rebalance(&self, group: &str) {
        notify_rebalance(&self.lock(), group);
    }

    fn lock_unreported_groups(&self) -> MutexGuard<'_, BTreeSet<String>> {
        self.unreported_groups.lock().expect("nothing panics with it locked")
    }

    /// Marks a group as having changes to report to brokers.
    pub(crate) fn mark_changed(&self, group: &str) {
        self.lock_unreported_groups().insert(group.to_owned());
        self.has_changed.notify_one();
    }

    /// Waits until groups have changes to report to brokers, and returns these groups.
    pub(crate) async fn wait_for_changed_groups(&self) -> BTreeSet<String> {
        loop {
            let changed = std::mem::take(&mut *self.lock_unreported_groups());
            if !changed.is_empty() {
                return changed;
            }
            self.has_changed.notified().await;
        }
    }

    /// Whether a client consumes for a group.
    pub(crate) fn has_consumers_in_group(&self, group: &str) -> bool {
        self.lock().by_consumer_group.contains_key(group)
    }

    /// The filter for a pull, with its version: that of the pull's own connection if it has at least
    /// `version`, and otherwise the newest of the group.
    pub(crate) fn pull_filter(
        &self,
        channel: &ClientChannel,
        group: &str,
        topic: &str,
        version: i64,
    ) -> Option<(Filter, i64)> {
        let table = self.lock();
        let ids = table.by_channel.get(&channel.key()).into_iter().flatten();
        let connections =
            ids.filter_map(|id| table.by_id.get(id)).flat_map(|entry| &entry.connections);
        let own = connections.filter(|one| one.channel.is_same(channel)).map(|one| &one.heartbeat);
        let mut own = own.filter_map(|heartbeat| heartbeat.subscription(group, topic));
        let others = table
            .consumers(group)
            .filter_map(|(_, entry)| entry.heartbeat.subscription(group, topic));
        let found = own.find(|(_, own)| *own >= version);
        found.or_else(|| others.max_by_key(|(_, version)| *version)).cloned()
    }

    /// How the clients of a group consume, if one of them has reported it to this gateway.
    pub(crate) fn consume_mode(&self, group: &str) -> Option<ConsumeMode> {
        self.lock()
            .consumers(group)
            .find_map(|(_, known)| known.heartbeat.consume_modes_by_group.get(group))
            .cloned()
    }

    /// The topics to which clients of a group subscribe.
    pub(crate) fn subscribed_topics(&self, group: &str) -> BTreeSet<String> {
        let table = self.lock();
        let subscribed = table
            .consumers(group)
            .filter_map(|(_, known)| known.heartbeat.subscriptions_by_group.get(group));
        subscribed.flat_map(|topics| topics.keys().cloned()).collect()
    }

    /// Whether this user's client with this id is connected.
    pub(crate) fn is_connected(&self, id: &str, user: &str) -> bool {
        let is_of_user = |one: &ClientConnection| one.sender.user_name() == user;
        self.lock().by_id.get(id).is_some_and(|known| known.connections.iter().any(is_of_user))
    }

    /// A remoting connection to the client with this id, of this user or of any.
    pub(crate) fn remoting_connection(
        &self,
        id: &str,
        sender: Option<&RequestPrincipal>,
    ) -> Option<Arc<RemotingConnection>> {
        let table = self.lock();
        let is_same_user =
            |one: &&ClientConnection| sender.is_none_or(|sender| sender.is_same_user(&one.sender));
        table
            .by_id
            .get(id)?
            .connections
            .iter()
            .filter(is_same_user)
            .find_map(|one| one.channel.open_remoting_connection())
            .cloned()
    }

    /// A remoting connection on which the client with this id consumes for a group.
    pub(crate) fn consumer_connection(
        &self,
        id: &str,
        group: &str,
    ) -> Option<Arc<RemotingConnection>> {
        self.lock().by_id.get(id)?.consumer_connections(group).next().cloned()
    }

    /// The connections that claim to produce for a group, with their users. Nobody has checked that.
    pub(crate) fn claimed_producer_channels(
        &self,
        group: &str,
    ) -> Vec<(ClientChannel, RequestPrincipal)> {
        let table = self.lock();
        let members = table.members(&table.by_producer_group, group);
        let connections = members.flat_map(|(_, known)| &known.connections);
        let claims = |one: &&ClientConnection| {
            one.heartbeat.producer_groups.contains(group) && !one.channel.is_closed()
        };
        connections.filter(claims).map(|one| (one.channel.clone(), one.sender.clone())).collect()
    }
}

/// Groups in which a client begins or ends to consume, or consumes something else.
fn changed_groups(before: &ClientHeartbeat, after: &ClientHeartbeat) -> BTreeSet<String> {
    let groups = before.subscriptions_by_group.keys().chain(after.subscriptions_by_group.keys());
    let is_changed = |group: &&String| {
        before.subscriptions_by_group.get(*group) != after.subscriptions_by_group.get(*group)
    };
    groups.filter(is_changed).cloned().collect()
}

/// Tells the consumers of a group to rebalance.
fn notify_rebalance(table: &ClientTable, group: &str) {
    for (_, known) in table.consumers(group) {
        if let Some(link) = known.consumer_connections(group).next() {
            link.send_one_way(
                NOTIFY_CONSUMER_IDS_CHANGED,
                HeaderFields::default().with("consumerGroup", group),
                &[],
            );
        }
    }
}
