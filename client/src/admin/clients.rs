//! Lists connected clients, by joining the brokers' connections, client registrations and group
//! members.
//!
//! Each shard knows a part. The connection id joins the parts of one broker, and the client's id
//! those of all brokers. Of clients without an id, connections with the same name from the same
//! host count as one client.

use super::Admin;
use super::groups::{filter_text, format_member_id};
use crate::connection::{RequestHeader, ResponseFrame};
use crate::error::Result;
use crate::route::read_places;
use crate::types::{BrokerStatus, Queue};
use ringmq_schema::client as wire;
use ringmq_schema::consume::FilterKind;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

const LIST: &str = "list clients";
/// Prefix of the name with which brokers connect to each other. They are not listed as clients.
const BROKER_NAME_PREFIX: &str = "ringmq-broker ";
/// Prefix of the name with which dashboards connect. They only observe, so they are not listed.
const DASHBOARD_NAME_PREFIX: &str = "ringmq-dashboard/";

/// A client that is connected to the cluster.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ConnectedClient {
    /// The id that the client chose, if it has one.
    pub id: Option<String>,
    /// Name of the client's application, see [`ClientBuilder::name`](crate::ClientBuilder::name).
    /// For a client of a gateway, its id.
    pub name: String,
    /// The client's programming language or protocol.
    pub language: Option<String>,
    /// Version of the client's library or protocol.
    pub version: Option<String>,
    /// The client whose connections this client uses, such as a gateway.
    pub through: Option<String>,
    /// The user as whom the client connects; `None` if it names none or a wrong password.
    pub user: Option<String>,
    /// Source addresses of the client's connections.
    pub addresses: BTreeSet<SocketAddr>,
    /// Brokers to which the client is connected.
    pub brokers: BTreeSet<String>,
    /// How long the client has been connected.
    pub connected: Duration,
    /// The groups of the client's producers.
    pub producer_groups: BTreeSet<String>,
    /// The topics that the client consumes.
    pub subscriptions: BTreeSet<ClientSubscription>,
    /// The consumer groups that assign queues to the client.
    pub memberships: Vec<Membership>,
}

/// A topic that a client consumes.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
#[non_exhaustive]
pub struct ClientSubscription {
    /// The consumer group; `None`: the client reads without one.
    pub group: Option<String>,
    /// The topic.
    pub topic: String,
    /// The filter, `*` for every message.
    pub filter: String,
    /// A tag expression can look like SQL.
    pub(super) is_sql: bool,
}

/// A client as a member of a consumer group.
#[derive(Debug, Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Membership {
    /// The consumer group.
    pub group: String,
    /// Id of the member, as in [`GroupMember::id`](crate::GroupMember::id).
    pub member: String,
    /// The queues that the member owns, sorted.
    pub queues: Vec<Queue>,
}

impl ConnectedClient {
    /// Whether the client consumes this topic.
    pub fn consumes(&self, topic: &str) -> bool {
        self.subscriptions.iter().any(|subscription| subscription.topic == topic)
    }

    /// Whether the client consumes or produces for this group.
    pub fn belongs_to(&self, group: &str) -> bool {
        let is_in_group =
            |subscription: &ClientSubscription| subscription.group.as_deref() == Some(group);
        self.producer_groups.contains(group) || self.subscriptions.iter().any(is_in_group)
    }
}

/// Identifies a client across connections and brokers.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
enum ClientKey {
    Id(String),
    /// A client without an id: its name and host.
    NameAndHost(String, Option<IpAddr>),
}

/// A client connection, as a broker lists it.
struct ListedConnection {
    key: ClientKey,
    address: Option<SocketAddr>,
}

type ClientsByKey = BTreeMap<ClientKey, ConnectedClient>;

impl Admin {
    /// Returns the clients that are connected to the cluster, sorted. Admin-only clients are
    /// included, dashboards are not; this client is included only if it has producers or consumers.
    ///
    /// Without the right to list the cluster, the list has the clients of this client's user, and those
    /// in groups that the user may see.
    pub async fn clients(&self) -> Result<Vec<ConnectedClient>> {
        self.collect_clients(self.masters(LIST).await?).await
    }

    /// Like [`Admin::clients`], for the clients of one broker.
    pub async fn clients_of(&self, broker: &str) -> Result<Vec<ConnectedClient>> {
        self.collect_clients(vec![self.online_master(LIST, broker).await?]).await
    }

    async fn collect_clients(&self, brokers: Vec<BrokerStatus>) -> Result<Vec<ConnectedClient>> {
        let requests = brokers.iter().map(|broker| async {
            let shards =
                (0..broker.shards).map(|shard| self.fetch_client_list_pages(&broker.broker, shard));
            futures_util::future::try_join_all(shards).await
        });
        let mut clients = ClientsByKey::new();
        let responses = futures_util::future::try_join_all(requests).await?;
        for (broker, shards) in brokers.iter().zip(responses) {
            let pages: Vec<ResponseFrame> = shards.into_iter().flatten().collect();
            merge_pages(&broker.broker, &pages, &mut clients)?;
        }
        // Leave out this client if it is connected only for this query.
        let own = ClientKey::Id(self.rpc().pool.registrations.id.to_string());
        if clients.get(&own).is_some_and(|client| client.language.is_none()) {
            clients.remove(&own);
        }
        let mut clients: Vec<ConnectedClient> = clients.into_values().collect();
        for membership in clients.iter_mut().flat_map(|client| &mut client.memberships) {
            membership.queues.sort();
        }
        Ok(clients)
    }

    /// Fetches all pages of a shard's client list.
    async fn fetch_client_list_pages(
        &self,
        broker: &str,
        shard: u16,
    ) -> Result<Vec<ResponseFrame>> {
        let mut pages: Vec<ResponseFrame> = Vec::new();
        loop {
            let last = pages.last().map(|page| page.read::<wire::ListClientsAnswer<'_>>(LIST));
            let after = last.transpose()?.and_then(|last| last.next());
            if !pages.is_empty() && after.is_none() {
                return Ok(pages);
            }
            let request = RequestHeader::new(Opcode::ListClients, LIST).shard(shard);
            let response = self.call_broker(broker, request, |fbb| {
                let after = after.map(|after| {
                    let args = wire::PlaceArgs {
                        connection: after.connection(),
                        client: after.client().map(|client| fbb.create_string(client)),
                        group: after.group(),
                        member_high: after.member_high(),
                        member_low: after.member_low(),
                    };
                    wire::Place::create(fbb, &args)
                });
                wire::ListClients::create(
                    fbb,
                    &wire::ListClientsArgs { after, ..wire::ListClientsArgs::default() },
                )
            });
            let response = response.await.map_err(|error| error.on(format!("{broker}/{shard}")))?;
            pages.push(response);
        }
    }
}

/// Merges the client lists of a broker's shards into `clients`.
fn merge_pages(broker: &str, pages: &[ResponseFrame], clients: &mut ClientsByKey) -> Result<()> {
    let mut tables = Vec::with_capacity(pages.len());
    for page in pages {
        tables.push(page.read::<wire::ListClientsAnswer<'_>>(LIST)?);
    }
    let entries = || tables.iter().flat_map(|table| table.connected().into_iter().flatten());
    let mut connections: HashMap<u64, ListedConnection> = HashMap::new();
    for entry in entries().filter(|entry| entry.registration().is_none()) {
        let name = entry.name().unwrap_or_default();
        let is_broker = name.starts_with(BROKER_NAME_PREFIX) && entry.client().is_none();
        if is_broker || name.starts_with(DASHBOARD_NAME_PREFIX) {
            continue;
        }
        let address: Option<SocketAddr> = entry.address().and_then(|text| text.parse().ok());
        let key = match entry.client() {
            Some(id) => ClientKey::Id(id.to_owned()),
            None => ClientKey::NameAndHost(name.to_owned(), address.map(|address| address.ip())),
        };
        let client = upsert_client(clients, &key, broker, address);
        client.name = name.to_owned();
        client.user = entry.user().map(str::to_owned).or(client.user.take());
        client.connected = client.connected.max(Duration::from_millis(entry.connected_ms()));
        client
            .producer_groups
            .extend(entry.checked_groups().into_iter().flatten().map(str::to_owned));
        connections.insert(entry.connection(), ListedConnection { key, address });
    }
    for entry in entries() {
        let Some(registration) = entry.registration() else { continue };
        let key = ClientKey::Id(registration.client().to_owned());
        let connection = connections.get(&entry.connection());
        let client =
            upsert_client(clients, &key, broker, connection.and_then(|found| found.address));
        let text = |text: Option<&str>| text.filter(|text| !text.is_empty()).map(str::to_owned);
        client.language = text(registration.language());
        client.version = text(registration.version());
        client.user = text(registration.user()).or(client.user.take());
        // The client has no connection of its own, or the caller may not see it.
        if client.name.is_empty() && connection.is_none_or(|connection| connection.key != key) {
            registration.client().clone_into(&mut client.name);
        }
        client.connected = client.connected.max(Duration::from_millis(entry.connected_ms()));
        let groups = registration.producer_groups().into_iter().flatten();
        client.producer_groups.extend(groups.map(str::to_owned));
        let subscriptions = registration.subscriptions().into_iter().flatten();
        client.subscriptions.extend(subscriptions.map(|one| read_subscription(one.group(), &one)));
        if let Some(carrier) = connection.filter(|connection| connection.key != key) {
            client.through = Some(match &carrier.key {
                ClientKey::Id(id) => id.clone(),
                ClientKey::NameAndHost(name, _) => name.clone(),
            });
        }
    }
    for member in tables.iter().flat_map(|table| table.members().into_iter().flatten()) {
        // A member whose connection has closed may come back: until then it is not connected.
        let Some(connection) = connections.get(&member.connection()) else { continue };
        let Some(client) = clients.get_mut(&connection.key) else { continue };
        let group = member.group().unwrap_or_default();
        let retry_topic = names::retry_topic(group);
        let subscriptions = member.subscriptions().into_iter().flatten();
        let subscriptions = subscriptions.filter(|one| *one.topic() != *retry_topic);
        client.subscriptions.extend(subscriptions.map(|one| read_subscription(Some(group), &one)));
        let id = format_member_id(member.member_high(), member.member_low());
        let queues = member.held().into_iter().flatten().flat_map(|held| {
            let topic: Arc<str> = held.topic().unwrap_or_default().into();
            let numbers = held.queues().into_iter().flatten();
            let places = read_places(held.places(), &topic).ok();
            let host = broker.into();
            numbers.filter_map(move |number| {
                Queue::from_host_number(places.as_ref()?, &topic, &host, u32::MAX, number)
            })
        });
        match client.memberships.iter_mut().find(|known| known.member == id) {
            Some(known) => known.queues.extend(queues),
            None => client.memberships.push(Membership {
                group: group.to_owned(),
                member: id,
                queues: queues.collect(),
            }),
        }
    }
    Ok(())
}

fn upsert_client<'a>(
    clients: &'a mut ClientsByKey,
    key: &ClientKey,
    broker: &str,
    address: Option<SocketAddr>,
) -> &'a mut ConnectedClient {
    let client = clients.entry(key.clone()).or_default();
    if let ClientKey::Id(id) = key {
        client.id = Some(id.clone());
    }
    client.brokers.insert(broker.to_owned());
    client.addresses.extend(address);
    client
}

fn read_subscription(group: Option<&str>, subscribed: &wire::Subscribed<'_>) -> ClientSubscription {
    ClientSubscription {
        group: group.map(str::to_owned),
        topic: subscribed.topic().to_owned(),
        filter: filter_text(subscribed.kind(), subscribed.expression()),
        is_sql: FilterKind(subscribed.kind()) == FilterKind::Sql92,
    }
}
