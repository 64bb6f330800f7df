//! Lists connections and their registered clients, in pagination order.
//!
//! Invariant: without a permission on the cluster, a caller sees the clients of its own user, and
//! of other clients only what they do in groups that it may see.

use super::{ClientRegistry, ConnectionHello, RegisteredClient, RegisteredSubscription};
use crate::interface::ConnectionId;
use ringmq_access::AclResource;
use ringmq_schema::client as wire;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use std::ops::Bound::{Excluded, Unbounded};

pub(crate) type ListBuilder = FlatBufferBuilder<'static>;
type TableVector<T> = WIPOffset<Vector<'static, ForwardsUOffset<T>>>;

/// Which clients and resources the caller of a list request may see.
pub(crate) struct ClientVisibility<'a> {
    /// The caller's user, or `None` if it may see all clients.
    pub(crate) restricted_to_user: Option<&'a str>,
    pub(crate) is_allowed: &'a dyn Fn(AclResource<'_>) -> bool,
}

impl ClientVisibility<'_> {
    fn allows_user(&self, user: &str) -> bool {
        self.restricted_to_user.is_none_or(|own| own == user)
    }

    pub(crate) fn allows(&self, resource: AclResource<'_>) -> bool {
        self.restricted_to_user.is_none() || (self.is_allowed)(resource)
    }

    fn allows_subscription(&self, subscribed: &RegisteredSubscription) -> bool {
        let RegisteredSubscription { group, topic, .. } = subscribed;
        !group.is_empty()
            && self.allows(AclResource::Group(group))
            && self.allows(AclResource::for_topic(topic))
    }
}

/// A connection, or a client that registered on it.
pub(crate) struct ConnectionOrClientEntry<'a> {
    pub(crate) connection: ConnectionId,
    kind: ClientEntryKind<'a>,
}

enum ClientEntryKind<'a> {
    Connection(&'a ConnectionHello),
    Client(&'a str, &'a RegisteredClient),
}

impl ClientRegistry {
    pub(crate) fn entries_after<'a>(
        &'a self,
        connection: ConnectionId,
        client: &'a str,
    ) -> impl Iterator<Item = ConnectionOrClientEntry<'a>> {
        self.connections.range(connection..).flat_map(move |(&number, found)| {
            // For the connection at which the previous page ended, list only the remaining clients.
            let is_resumed = number == connection;
            let hello =
                found.hello.as_ref().filter(|_| !is_resumed).map(ClientEntryKind::Connection);
            let after = if is_resumed { client } else { "" };
            let clients = found.clients.range::<str, _>((Excluded(after), Unbounded));
            let clients = clients.map(|(id, client)| ClientEntryKind::Client(id, client));
            hello
                .into_iter()
                .chain(clients)
                .map(move |kind| ConnectionOrClientEntry { connection: number, kind })
        })
    }
}

impl<'a> ConnectionOrClientEntry<'a> {
    /// Id of the registered client; empty: it is the connection itself.
    pub(crate) fn client_id(&self) -> &'a str {
        match self.kind {
            ClientEntryKind::Connection(_) => "",
            ClientEntryKind::Client(id, _) => id,
        }
    }

    pub(crate) fn is_visible(&self, visibility: &ClientVisibility<'_>) -> bool {
        match self.kind {
            ClientEntryKind::Connection(hello) => visibility.allows_user(&hello.user),
            ClientEntryKind::Client(_, client) => {
                visibility.allows_user(&client.user)
                    || client.subscriptions.iter().any(|it| visibility.allows_subscription(it))
                    || client
                        .producer_groups
                        .iter()
                        .any(|it| visibility.allows(AclResource::Group(it)))
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match self.kind {
            ClientEntryKind::Connection(hello) => {
                hello.name.len() + hello.client.len() + hello.address.len() + hello.user.len()
            }
            ClientEntryKind::Client(id, client) => client.memory_bytes(id),
        }
    }

    pub(crate) fn encode(
        &self,
        fbb: &mut ListBuilder,
        checked_groups: &[Box<str>],
        visibility: &ClientVisibility<'_>,
        now_us: u64,
    ) -> WIPOffset<wire::Connected<'static>> {
        let connection = self.connection;
        let age_ms = |since_us: u64| now_us.saturating_sub(since_us) / 1000;
        let args = match self.kind {
            ClientEntryKind::Connection(hello) => wire::ConnectedArgs {
                connection,
                connected_ms: age_ms(hello.since_us),
                name: encode_string(fbb, &hello.name),
                client: encode_string(fbb, &hello.client),
                address: encode_string(fbb, &hello.address),
                features: ringmq_schema::hello::FEATURES,
                checked_groups: encode_strings(fbb, checked_groups),
                user: encode_string(fbb, &hello.user),
                registration: None,
            },
            ClientEntryKind::Client(id, client) => wire::ConnectedArgs {
                connection,
                connected_ms: age_ms(client.since_us),
                registration: Some(write_registration(fbb, id, client, visibility)),
                ..wire::ConnectedArgs::default()
            },
        };
        wire::Connected::create(fbb, &args)
    }
}

/// Encodes a string field; an empty one is omitted.
pub(crate) fn encode_string(fbb: &mut ListBuilder, text: &str) -> Option<WIPOffset<&'static str>> {
    (!text.is_empty()).then(|| fbb.create_string(text))
}

fn encode_strings(fbb: &mut ListBuilder, texts: &[Box<str>]) -> Option<TableVector<&'static str>> {
    let texts: Vec<_> = texts.iter().map(|text| fbb.create_string(text)).collect();
    (!texts.is_empty()).then(|| fbb.create_vector(&texts))
}

fn write_registration(
    fbb: &mut ListBuilder,
    id: &str,
    client: &RegisteredClient,
    visibility: &ClientVisibility<'_>,
) -> WIPOffset<wire::Registration<'static>> {
    let shows_all = visibility.allows_user(&client.user);
    let mut producer_groups = client.producer_groups.clone();
    producer_groups.retain(|group| shows_all || visibility.allows(AclResource::Group(group)));
    let subscriptions: Vec<_> = client
        .subscriptions
        .iter()
        .filter(|subscribed| shows_all || visibility.allows_subscription(subscribed))
        .map(|RegisteredSubscription { group, topic, expression, kind }| {
            write_subscription(fbb, group, topic, expression, *kind)
        })
        .collect();
    let args = wire::RegistrationArgs {
        client: Some(fbb.create_string(id)),
        language: encode_string(fbb, &client.language),
        version: encode_string(fbb, &client.version),
        user: encode_string(fbb, if shows_all { &client.user } else { "" }),
        producer_groups: encode_strings(fbb, &producer_groups),
        subscriptions: Some(fbb.create_vector(&subscriptions)),
    };
    wire::Registration::create(fbb, &args)
}

pub(crate) fn write_subscription(
    fbb: &mut ListBuilder,
    group: &str,
    topic: &str,
    expression: &str,
    kind: u8,
) -> WIPOffset<wire::Subscribed<'static>> {
    let args = wire::SubscribedArgs {
        group: encode_string(fbb, group),
        topic: Some(fbb.create_string(topic)),
        expression: encode_string(fbb, expression),
        kind,
    };
    wire::Subscribed::create(fbb, &args)
}
