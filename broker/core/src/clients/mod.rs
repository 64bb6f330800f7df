//! Who is connected: what each connection said in its `Hello`, and the clients that registered.
//!
//! `Hello` reaches the shard that it names, and clients register on the home shard. A connection may
//! stand for many clients, as that of a gateway does. Nothing of this is in the log: clients
//! register again after a restart.
//!
//! Invariants:
//! - a client is registered until it leaves or its connection closes;
//! - `count` and `bytes` are the sums over all registered clients;
//! - a request registers all clients that it names, or changes nothing.

pub(crate) mod list;

use crate::context::Context;
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::seam::{ConnectionId, Greeting, Memory, Outbox};
use ringmq_schema::client::{RegisterClients, Registration};
use ringmq_schema::error::Status;
use ringmq_schema::limits::CLIENT_ID_BYTES_MAX;
use std::collections::{BTreeMap, BTreeSet};

/// See the module.
#[derive(Debug, Default)]
pub(crate) struct Clients {
    connections: BTreeMap<ConnectionId, Connection>,
    count: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
struct Connection {
    /// Absent if the connection belongs to another shard.
    hello: Option<Hello>,
    clients: BTreeMap<Box<str>, Registered>,
    /// Clients by the groups of their producers: each question about a transaction looks here.
    producers: BTreeMap<Box<str>, BTreeSet<Box<str>>>,
}

impl Connection {
    fn put(&mut self, id: Box<str>, mut client: Registered) {
        if let Some(earlier) = self.remove(&id) {
            client.since_us = earlier.since_us;
        }
        for group in &client.producer_groups {
            self.producers.entry(group.clone()).or_default().insert(id.clone());
        }
        self.clients.insert(id, client);
    }

    fn remove(&mut self, id: &str) -> Option<Registered> {
        let client = self.clients.remove(id)?;
        for group in &client.producer_groups {
            if let Some(clients) = self.producers.get_mut(group) {
                clients.remove(id);
                if clients.is_empty() {
                    self.producers.remove(group);
                }
            }
        }
        Some(client)
    }
}

#[derive(Debug)]
struct Hello {
    name: Box<str>,
    client: Box<str>,
    address: Box<str>,
    features: u64,
    /// Empty: it did not authenticate.
    user: Box<str>,
    since_us: u64,
}

#[derive(Debug)]
struct Registered {
    language: Box<str>,
    version: Box<str>,
    /// Empty: it is not known.
    user: Box<str>,
    producer_groups: Vec<Box<str>>,
    subscriptions: Vec<Subscribed>,
    since_us: u64,
}

#[derive(Debug)]
struct Subscribed {
    /// Empty: none.
    group: Box<str>,
    topic: Box<str>,
    expression: Box<str>,
    kind: u8,
}

impl Registered {
    /// Memory that it takes with its id.
    fn bytes(&self, id: &str) -> usize {
        // Each group stands here and in `Connection::producers`.
        let of_group = |group: &str| 4 * size_of::<Box<str>>() + 2 * group.len() + id.len();
        let groups = self.producer_groups.iter().map(|group| of_group(group));
        let subscriptions = self.subscriptions.iter().map(|subscribed| {
            let Subscribed { group, topic, expression, .. } = subscribed;
            size_of::<Subscribed>() + group.len() + topic.len() + expression.len()
        });
        let lists = groups.chain(subscriptions).sum::<usize>();
        id.len() + self.language.len() + self.version.len() + self.user.len() + lists
    }
}

impl Clients {
    /// Number of registered clients.
    pub(crate) fn len(&self) -> usize {
        self.count
    }

    /// A connection to this shard was opened.
    pub(crate) fn connected(
        &mut self,
        connection: ConnectionId,
        greeting: &Greeting<'_>,
        now_us: u64,
    ) {
        let hello = Hello {
            name: cut(greeting.name).into(),
            client: cut(greeting.client).into(),
            address: greeting.address.into(),
            features: greeting.features,
            user: Box::default(),
            since_us: now_us,
        };
        self.connections.entry(connection).or_default().hello = Some(hello);
    }

    /// The client of a connection proved that it is this user.
    pub(crate) fn authenticated(&mut self, connection: ConnectionId, user: &str) {
        let known = self.connections.get_mut(&connection);
        if let Some(hello) = known.and_then(|connection| connection.hello.as_mut()) {
            hello.user = cut(user).into();
        }
    }

    /// A connection was closed: its clients are gone.
    pub(crate) fn close(&mut self, connection: ConnectionId) {
        let Some(closed) = self.connections.remove(&connection) else { return };
        self.count -= closed.clients.len();
        self.bytes -= closed.clients.iter().map(|(id, client)| client.bytes(id)).sum::<usize>();
    }

    /// Returns a client of this connection that has producers of the group.
    pub(crate) fn producer_of(&self, connection: ConnectionId, group: &str) -> Option<&str> {
        let clients = self.connections.get(&connection)?.producers.get(group)?;
        clients.first().map(|id| &**id)
    }

    /// Serves `RegisterClients`.
    pub(crate) fn register<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<RegisterClients<'_>>(table)?;
        let mut new = BTreeMap::new();
        for registration in request.clients().into_iter().flatten() {
            let (id, mut client) = read_registration(&registration, cx.now.mono_us)?;
            // Only servers say whose a client is.
            if let Some(sender) = &cx.reader {
                client.user = (*sender.user).into();
            }
            new.insert(id, client);
        }
        let gone: BTreeSet<&str> = request.gone().into_iter().flatten().collect();
        let (count, bytes) = self.sums_with(cx, asker.connection, &new, &gone)?;
        (self.count, self.bytes) = (count, bytes);
        let connection = self.connections.entry(asker.connection).or_default();
        for id in gone {
            connection.remove(id);
        }
        for (id, client) in new {
            connection.put(id, client);
        }
        if connection.clients.is_empty() && connection.hello.is_none() {
            self.connections.remove(&asker.connection);
        }
        cx.done(asker, out);
        Ok(())
    }

    /// Returns `count` and `bytes` as they are after a request, or refuses it.
    fn sums_with<M: Memory>(
        &self,
        cx: &Context<M>,
        connection: ConnectionId,
        new: &BTreeMap<Box<str>, Registered>,
        gone: &BTreeSet<&str>,
    ) -> Result<(usize, usize), Refuse> {
        let known = self.connections.get(&connection).map(|connection| &connection.clients);
        let replaced = new.keys().map(|id| &**id).filter(|id| !gone.contains(id));
        let (mut left, mut left_bytes) = (0, 0);
        for id in replaced.chain(gone.iter().copied()) {
            if let Some(client) = known.and_then(|known| known.get(id)) {
                left += 1;
                left_bytes += client.bytes(id);
            }
        }
        let of_connection = known.map_or(0, BTreeMap::len) - left + new.len();
        let count = self.count - left + new.len();
        let new_bytes = new.iter().map(|(id, client)| client.bytes(id)).sum::<usize>();
        let bytes = self.bytes - left_bytes + new_bytes;
        let config = &cx.config;
        let limits = [
            (of_connection, config.connection_clients, "this connection", "max_connection_clients"),
            (count, config.clients, "the shard", "max_clients"),
        ];
        // Clients may always leave.
        if new.is_empty() {
            return Ok((count, bytes));
        }
        if let Some((wanted, most, of, setting)) =
            limits.iter().find(|(wanted, most, ..)| wanted > most)
        {
            let text = format!(
                "{of} would have {wanted} registered clients; the limit is {most} ({setting})"
            );
            return Err(refuse(Status::TooMany, text));
        }
        if bytes > config.client_bytes {
            let text = format!(
                "the registered clients of the shard would take {bytes} bytes; the limit is {} (max_client_bytes)",
                config.client_bytes
            );
            return Err(refuse(Status::TooMany, text));
        }
        Ok((count, bytes))
    }
}

fn read_registration(
    registration: &Registration<'_>,
    now_us: u64,
) -> Result<(Box<str>, Registered), Refuse> {
    let id = registration.client();
    if id.is_empty() || id.len() > CLIENT_ID_BYTES_MAX {
        let text = format!(
            "the id of a client has {} bytes; 1 to {CLIENT_ID_BYTES_MAX} are allowed",
            id.len()
        );
        return Err(refuse(Status::BadRequest, text));
    }
    let text = |text: Option<&str>| text.unwrap_or_default().into();
    let subscriptions =
        registration.subscriptions().into_iter().flatten().map(|subscribed| Subscribed {
            group: text(subscribed.group()),
            topic: subscribed.topic().into(),
            expression: text(subscribed.expression()),
            kind: subscribed.kind(),
        });
    let client = Registered {
        language: text(registration.language()),
        version: text(registration.version()),
        user: text(registration.user().map(cut)),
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

/// The beginning of a text that a `Hello` has.
fn cut(text: &str) -> &str {
    &text[..text.floor_char_boundary(CLIENT_ID_BYTES_MAX)]
}
