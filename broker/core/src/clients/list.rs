//! Connections and their registered clients as entries of a list, in the order of its pages.
//!
//! Invariant: without a right on the cluster, a reader sees the clients of its own user, and of other clients
//! only what they do in groups that it may see.

use super::{Clients, Hello, Registered, Subscribed};
use crate::seam::ConnectionId;
use ringmq_access::Resource;
use ringmq_schema::client as wire;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use std::ops::Bound::{Excluded, Unbounded};

pub(crate) type Builder = FlatBufferBuilder<'static>;
type Tables<T> = WIPOffset<Vector<'static, ForwardsUOffset<T>>>;

/// What the reader of a list may see.
pub(crate) struct Sight<'a> {
    /// `None`: it sees all clients.
    pub(crate) user: Option<&'a str>,
    pub(crate) shows: &'a dyn Fn(Resource<'_>) -> bool,
}

impl Sight<'_> {
    fn has_all_of(&self, user: &str) -> bool {
        self.user.is_none_or(|own| own == user)
    }

    pub(crate) fn has(&self, resource: Resource<'_>) -> bool {
        self.user.is_none() || (self.shows)(resource)
    }

    fn has_subscription(&self, subscribed: &Subscribed) -> bool {
        let Subscribed { group, topic, .. } = subscribed;
        !group.is_empty() && self.has(Resource::Group(group)) && self.has(Resource::of_topic(topic))
    }
}

/// A connection, or a client that registered on it.
pub(crate) struct Entry<'a> {
    pub(crate) connection: ConnectionId,
    what: What<'a>,
}

enum What<'a> {
    Connection(&'a Hello),
    Client(&'a str, &'a Registered),
}

impl Clients {
    pub(crate) fn entries_after<'a>(
        &'a self,
        connection: ConnectionId,
        client: &'a str,
    ) -> impl Iterator<Item = Entry<'a>> {
        self.connections.range(connection..).flat_map(move |(&number, found)| {
            // Of the connection at which the last page ended, only further clients are wanted.
            let is_begun = number == connection;
            let hello = found.hello.as_ref().filter(|_| !is_begun).map(What::Connection);
            let after = if is_begun { client } else { "" };
            let clients = found.clients.range::<str, _>((Excluded(after), Unbounded));
            let clients = clients.map(|(id, client)| What::Client(id, client));
            hello.into_iter().chain(clients).map(move |what| Entry { connection: number, what })
        })
    }
}

impl<'a> Entry<'a> {
    /// Id of the registered client; empty: it is the connection itself.
    pub(crate) fn client(&self) -> &'a str {
        match self.what {
            What::Connection(_) => "",
            What::Client(id, _) => id,
        }
    }

    pub(crate) fn is_in(&self, sight: &Sight<'_>) -> bool {
        match self.what {
            What::Connection(hello) => sight.has_all_of(&hello.user),
            What::Client(_, client) => {
                sight.has_all_of(&client.user)
                    || client.subscriptions.iter().any(|it| sight.has_subscription(it))
                    || client.producer_groups.iter().any(|it| sight.has(Resource::Group(it)))
            }
        }
    }

    pub(crate) fn bytes(&self) -> usize {
        match self.what {
            What::Connection(hello) => {
                hello.name.len() + hello.client.len() + hello.address.len() + hello.user.len()
            }
            What::Client(id, client) => client.bytes(id),
        }
    }

    pub(crate) fn write(
        &self,
        fbb: &mut Builder,
        checked: &[Box<str>],
        sight: &Sight<'_>,
        now_us: u64,
    ) -> WIPOffset<wire::Connected<'static>> {
        let connection = self.connection;
        let age_ms = |since_us: u64| now_us.saturating_sub(since_us) / 1000;
        let args = match self.what {
            What::Connection(hello) => wire::ConnectedArgs {
                connection,
                connected_ms: age_ms(hello.since_us),
                name: text(fbb, &hello.name),
                client: text(fbb, &hello.client),
                address: text(fbb, &hello.address),
                features: hello.features,
                checked_groups: texts(fbb, checked),
                user: text(fbb, &hello.user),
                registration: None,
            },
            What::Client(id, client) => wire::ConnectedArgs {
                connection,
                connected_ms: age_ms(client.since_us),
                registration: Some(write_registration(fbb, id, client, sight)),
                ..wire::ConnectedArgs::default()
            },
        };
        wire::Connected::create(fbb, &args)
    }
}

/// A text of a table; an empty one is left out.
pub(crate) fn text(fbb: &mut Builder, text: &str) -> Option<WIPOffset<&'static str>> {
    (!text.is_empty()).then(|| fbb.create_string(text))
}

fn texts(fbb: &mut Builder, texts: &[Box<str>]) -> Option<Tables<&'static str>> {
    let texts: Vec<_> = texts.iter().map(|text| fbb.create_string(text)).collect();
    (!texts.is_empty()).then(|| fbb.create_vector(&texts))
}

fn write_registration(
    fbb: &mut Builder,
    id: &str,
    client: &Registered,
    sight: &Sight<'_>,
) -> WIPOffset<wire::Registration<'static>> {
    let is_whole = sight.has_all_of(&client.user);
    let mut producer_groups = client.producer_groups.clone();
    producer_groups.retain(|group| is_whole || sight.has(Resource::Group(group)));
    let subscriptions: Vec<_> = client
        .subscriptions
        .iter()
        .filter(|subscribed| is_whole || sight.has_subscription(subscribed))
        .map(|Subscribed { group, topic, expression, kind }| {
            write_subscribed(fbb, group, (topic, expression, *kind))
        })
        .collect();
    let args = wire::RegistrationArgs {
        client: Some(fbb.create_string(id)),
        language: text(fbb, &client.language),
        version: text(fbb, &client.version),
        user: text(fbb, if is_whole { &client.user } else { "" }),
        producer_groups: texts(fbb, &producer_groups),
        subscriptions: Some(fbb.create_vector(&subscriptions)),
    };
    wire::Registration::create(fbb, &args)
}

pub(crate) fn write_subscribed(
    fbb: &mut Builder,
    group: &str,
    (topic, expression, kind): (&str, &str, u8),
) -> WIPOffset<wire::Subscribed<'static>> {
    let args = wire::SubscribedArgs {
        group: text(fbb, group),
        topic: Some(fbb.create_string(topic)),
        expression: text(fbb, expression),
        kind,
    };
    wire::Subscribed::create(fbb, &args)
}
