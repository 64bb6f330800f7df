//! Tracks the open connections with their `Hello`, and the clients registered on them.
//!
//! `Hello` reaches the shard that it names, and clients register on the home shard. A connection
//! may carry many clients, as that of a gateway does. Nothing of this is in the log: clients
//! register again after a restart.
//!
//! Invariants:
//! - a client is registered until it leaves or its connection closes;
//! - `client_count` and `memory_bytes` are the sums over all registered clients;
//! - a request registers all clients that it names, or changes nothing.

pub(crate) mod list;

use crate::context::ShardContext;
use crate::interface::{ClientHello, ConnectionId, Outbox};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use ringmq_schema::client::{RegisterClients, Registration};
use ringmq_schema::error::Status;
use ringmq_schema::limits::CLIENT_ID_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// The connections of a shard, and the clients registered on them.
#[derive(Debug, Default)]
pub(crate) struct ClientRegistry {
    connections: BTreeMap<ConnectionId, ClientConnection>,
    client_count: usize,
    memory_bytes: usize,
}

#[derive(Debug, Default)]
struct ClientConnection {
    /// Absent if the connection belongs to another shard.
    hello: Option<ConnectionHello>,
    clients: BTreeMap<Box<str>, RegisteredClient>,
    /// Client ids by producer group, for transaction check-backs.
    client_ids_by_producer_group: BTreeMap<Box<str>, BTreeSet<Box<str>>>,
}

impl ClientConnection {
    fn insert(&mut self, id: Box<str>, mut client: RegisteredClient) {
        if let Some(earlier) = self.remove(&id) {
            client.since_us = earlier.since_us;
        }
        for group in &client.producer_groups {
            self.client_ids_by_producer_group.entry(group.clone()).or_default().insert(id.clone());
        }
        self.clients.insert(id, client);
    }

    fn remove(&mut self, id: &str) -> Option<RegisteredClient> {
        let client = self.clients.remove(id)?;
        for group in &client.producer_groups {
            if let Some(clients) = self.client_ids_by_producer_group.get_mut(group) {
                clients.remove(id);
                if clients.is_empty() {
                    self.client_ids_by_producer_group.remove(group);
                }
            }
        }
        Some(client)
    }
}

#[derive(Debug)]
struct ConnectionHello {
    name: Box<str>,
    client: Box<str>,
    address: Box<str>,
    /// Empty if the connection did not authenticate.
    user: Box<str>,
    since_us: u64,
}

#[derive(Debug)]
struct RegisteredClient {
    language: Box<str>,
    version: Box<str>,
    /// Empty if the user is unknown.
    user: Box<str>,
    producer_groups: Vec<Box<str>>,
    subscriptions: Vec<RegisteredSubscription>,
    since_us: u64,
}

#[derive(Debug)]
struct RegisteredSubscription {
    /// Empty for a consumer without a group.
    group: Box<str>,
    topic: Box<str>,
    expression: Box<str>,
    kind: u8,
}

impl RegisteredClient {
    /// Memory that the registration uses, including its id.
    fn memory_bytes(&self, id: &str) -> usize {
        // Each group is stored here and in `ClientConnection::client_ids_by_producer_group`.
        let group_bytes = |group: &str| 4 * size_of::<Box<str>>() + 2 * group.len() + id.len();
        let groups = self.producer_groups.iter().map(|group| group_bytes(group));
        let subscriptions = self.subscriptions.iter().map(|subscribed| {
            let RegisteredSubscription { group, topic, expression, .. } = subscribed;
            size_of::<RegisteredSubscription>() + group.len() + topic.len() + expression.len()
        });
        let lists = groups.chain(subscriptions).sum::<usize>();
        id.len() + self.language.len() + self.version.len() + self.user.len() + lists
    }
}

impl ClientRegistry {
    /// Number of registered clients.
    pub(crate) fn len(&self) -> usize {
        self.client_count
    }

    /// Records a new connection to this shard.
    pub(crate) fn add_connection(
        &mut self,
        connection: ConnectionId,
        greeting: &ClientHello<'_>,
        now_us: u64,
    ) {
        let hello = ConnectionHello {
            name: truncate_name(greeting.name).into(),
            client: truncate_name(greeting.client).into(),
            address: greeting.address.into(),
            user: Box::default(),
            since_us: now_us,
        };
        self.connections.entry(connection).or_default().hello = Some(hello);
    }

    /// Records the user that a connection authenticated as.
    pub(crate) fn set_user(&mut self, connection: ConnectionId, user: &str) {
        let known = self.connections.get_mut(&connection);
        if let Some(hello) = known.and_then(|connection| connection.hello.as_mut()) {
            hello.user = truncate_name(user).into();
        }
    }

    /// Removes a closed connection and its clients.
    pub(crate) fn remove_connection(&mut self, connection: ConnectionId) {
        let Some(closed) = self.connections.remove(&connection) else { return };
        self.client_count -= closed.clients.len();
        self.memory_bytes -=
            closed.clients.iter().map(|(id, client)| client.memory_bytes(id)).sum::<usize>();
    }

    /// Returns a client of this connection that has producers of the group.
    pub(crate) fn producer_client_id(&self, connection: ConnectionId, group: &str) -> Option<&str> {
        let clients = self.connections.get(&connection)?.client_ids_by_producer_group.get(group)?;
        clients.first().map(|id| &**id)
    }

    /// Serves `RegisterClients`.
    pub(crate) fn register(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<RegisterClients<'_>>(table)?;
        let mut new = BTreeMap::new();
        for registration in request.clients().into_iter().flatten() {
            let (id, mut client) = read_registration(&registration, cx.now.mono_us)?;
            // Only servers may register a client under another user.
            if let Some(sender) = &cx.caller {
                client.user = (*sender.user).into();
            }
            new.insert(id, client);
        }
        let gone: BTreeSet<&str> = request.gone().into_iter().flatten().collect();
        let (count, bytes) =
            self.checked_count_and_bytes_after(cx, reply_to.connection, &new, &gone)?;
        (self.client_count, self.memory_bytes) = (count, bytes);
        let connection = self.connections.entry(reply_to.connection).or_default();
        for id in gone {
            connection.remove(id);
        }
        for (id, client) in new {
            connection.insert(id, client);
        }
        if connection.clients.is_empty() && connection.hello.is_none() {
            self.connections.remove(&reply_to.connection);
        }
        cx.respond_ok(reply_to, out);
        Ok(())
    }

    /// Returns the values of `count` and `bytes` after a request, or rejects it if it exceeds a
    /// limit.
    fn checked_count_and_bytes_after(
        &self,
        cx: &ShardContext,
        connection: ConnectionId,
        new: &BTreeMap<Box<str>, RegisteredClient>,
        gone: &BTreeSet<&str>,
    ) -> Result<(usize, usize), RequestError> {
        let known = self.connections.get(&connection).map(|connection| &connection.clients);
        let replaced = new.keys().map(|id| &**id).filter(|id| !gone.contains(id));
        let mut removed = 0;
        let mut removed_bytes = 0;
        for id in replaced.chain(gone.iter().copied()) {
            if let Some(client) = known.and_then(|known| known.get(id)) {
                removed += 1;
                removed_bytes += client.memory_bytes(id);
            }
        }
        let connection_count = known.map_or(0, BTreeMap::len) - removed + new.len();
        let count = self.client_count - removed + new.len();
        let new_bytes = new.iter().map(|(id, client)| client.memory_bytes(id)).sum::<usize>();
        let bytes = self.memory_bytes - removed_bytes + new_bytes;
        let config = &cx.config;
        let limits = [
            (
                connection_count,
                config.connection_clients,
                "this connection",
                "max_connection_clients",
            ),
            (count, config.clients, "the shard", "max_clients"),
        ];
        // Clients may always leave.
        if new.is_empty() {
            return Ok((count, bytes));
        }
        if let Some((total, max, scope, setting)) =
            limits.iter().find(|(total, max, ..)| total > max)
        {
            let text = format!(
                "{scope} would have {total} registered clients; the limit is {max} ({setting})"
            );
            return Err(request_error(Status::TooMany, text));
        }
        if bytes > config.client_bytes {
            let text = format!(
                "the registered clients of the shard would take {bytes} bytes; the limit is {} (max_client_bytes)",
                config.client_bytes
            );
            return Err(request_error(Status::TooMany, text));
        }
        Ok((count, bytes))
    }
}

fn read_registration(
    registration: &Registration<'_>,
    now_us: u64,
) -> Result<(Box<str>, RegisteredClient), RequestError> {
    let id = registration.client();
    if id.is_empty() || id.len() > CLIENT_ID_BYTES_MAX {
        let text = format!(
            "the id of a client has {} bytes; 1 to {CLIENT_ID_BYTES_MAX} are allowed",
            id.len()
        );
        return Err(request_error(Status::BadRequest, text));
    }
    let text = |text: Option<&str>| text.unwrap_or_default().into();
    let subscriptions = registration.subscriptions().into_iter().flatten().map(|subscribed| {
        RegisteredSubscription {
            group: text(subscribed.group()),
            topic: subscribed.topic().into(),
            expression: text(subscribed.expression()),
            kind: subscribed.kind(),
        }
    });
    let client = RegisteredClient {
        language: text(registration.language()),
        version: text(registration.version()),
        user: text(registration.user().map(truncate_name)),
        producer_groups: registration
            .producer_groups()
            .into_iter()
            .flatten()
            .map(Box::from)
            .collect(),
        subscriptions: subscriptions.collect(),
        since_us: now_us,
    };
    Ok((id.into(), client))
}

/// Truncates a string of a `Hello` to the maximum length of a client id.
fn truncate_name(text: &str) -> &str {
    &text[..text.floor_char_boundary(CLIENT_ID_BYTES_MAX)]
}
