//! Lists connections with their registered clients, then members of groups, in pages. The client
//! asks every shard, and joins the pages by the number of the connection.

use super::{Clients, Hello, Registered, Subscribed};
use crate::context::Context;
use crate::groups::heartbeat::Groups;
use crate::groups::members::{MemberState, Subscription};
use crate::peer::{Member, member_id, member_of};
use crate::request::{Handled, ReplyTo, push_answer, read};
use crate::seam::{ConnectionId, Memory, Outbox};
use crate::state::registry::Registry;
use crate::transactions::Transacting;
use ringmq_schema::client::{self as wire, ListClients, ListClientsAnswer, ListClientsAnswerArgs};
use ringmq_schema::consume::MemberId;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::limits::LIST_CLIENTS_MAX;
use std::ops::Bound::{Excluded, Unbounded};

/// Most bytes of texts in an answer; one entry always fits.
const PAGE_BYTES_MAX: usize = 1 << 20;

type Builder = FlatBufferBuilder<'static>;
type Tables<T> = WIPOffset<Vector<'static, ForwardsUOffset<T>>>;

/// A connection, or a client that registered on it.
struct Entry<'a> {
    connection: ConnectionId,
    what: What<'a>,
}

enum What<'a> {
    Connection(&'a Hello),
    Client(&'a str, &'a Registered),
}

/// What still fits an answer.
struct Page {
    entries: usize,
    bytes: usize,
    is_full: bool,
}

impl Page {
    fn takes(&mut self, bytes: usize) -> bool {
        let is_first = self.bytes == PAGE_BYTES_MAX;
        self.is_full = self.entries == 0 || bytes > self.bytes && !is_first;
        if !self.is_full {
            self.entries -= 1;
            // The first entry counts at least one byte, so that it is known to be there.
            self.bytes = self.bytes.saturating_sub(bytes.max(1));
        }
        !self.is_full
    }
}

impl Clients {
    fn entries_after<'a>(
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

    /// Serves `ListClients`.
    pub(crate) fn list<M: Memory>(
        &self,
        cx: &mut Context<M>,
        (groups, transacting): (&Groups, &Transacting),
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<ListClients<'_>>(table)?;
        let after = request.after();
        let (mut connection, mut client, mut group, mut member) = after.map_or_else(
            || (0, "", 0, 0),
            |after| {
                let member = MemberId::new(after.member_high(), after.member_low());
                let client = after.client().unwrap_or_default();
                (after.connection(), client, after.group(), member_of(Some(&member)))
            },
        );
        let entries = (request.max() as usize).clamp(1, LIST_CLIENTS_MAX);
        let mut page = Page { entries, bytes: PAGE_BYTES_MAX, is_full: false };
        let connected = self.entries_after(connection, client);
        let connected: Vec<Entry<'_>> =
            connected.take_while(|entry| page.takes(entry.bytes())).collect();
        let mut members = Vec::new();
        if !page.is_full {
            let found = groups.members_after(group, member);
            members.extend(found.take_while(|(.., state)| page.takes(state.listed_bytes())));
        }
        if let Some(last) = connected.last() {
            (connection, client) = (last.connection, last.client());
        }
        if let Some((id, last, _)) = members.last() {
            (group, member) = (*id, *last);
        }
        let checked = transacting.waiting_groups();
        let now_us = cx.now.mono_us;
        let registry = &cx.state.registry;
        let start = out.heads.len();
        cx.frames.answer(&mut out.heads, asker.opcode, asker.correlation, 0, |fbb| {
            let written: Vec<_> = connected
                .iter()
                .map(|entry| {
                    let checked = checked.get(&entry.connection).copied().unwrap_or_default();
                    entry.write(fbb, checked, now_us)
                })
                .collect();
            let connected = Some(fbb.create_vector(&written));
            let written: Vec<_> = members
                .iter()
                .map(|(group, member, state)| write_member(fbb, registry, *group, *member, state))
                .collect();
            let members = Some(fbb.create_vector(&written));
            let next = page.is_full.then(|| {
                let client = Some(fbb.create_string(client));
                let id = member_id(member);
                let (member_high, member_low) = (id.high(), id.low());
                let args = wire::PlaceArgs { connection, client, group, member_high, member_low };
                wire::Place::create(fbb, &args)
            });
            ListClientsAnswer::create(fbb, &ListClientsAnswerArgs { connected, members, next })
        });
        push_answer(asker.connection, start, out);
        Ok(())
    }
}

impl<'a> Entry<'a> {
    /// Id of the registered client; empty: it is the connection itself.
    fn client(&self) -> &'a str {
        match self.what {
            What::Connection(_) => "",
            What::Client(id, _) => id,
        }
    }

    fn bytes(&self) -> usize {
        match self.what {
            What::Connection(hello) => {
                hello.name.len() + hello.client.len() + hello.address.len() + hello.user.len()
            }
            What::Client(id, client) => client.bytes(id),
        }
    }

    fn write(
        &self,
        fbb: &mut Builder,
        checked: &[Box<str>],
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
                checked_groups: texts(fbb, checked),
                user: text(fbb, &hello.user),
                registration: None,
            },
            What::Client(id, client) => wire::ConnectedArgs {
                connection,
                connected_ms: age_ms(client.since_us),
                registration: Some(write_registration(fbb, id, client)),
                ..wire::ConnectedArgs::default()
            },
        };
        wire::Connected::create(fbb, &args)
    }
}

/// A text of a table; an empty one is left out.
fn text(fbb: &mut Builder, text: &str) -> Option<WIPOffset<&'static str>> {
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
) -> WIPOffset<wire::Registration<'static>> {
    let subscriptions: Vec<_> = client
        .subscriptions
        .iter()
        .map(|Subscribed { group, topic, expression, kind }| {
            write_subscribed(fbb, group, (topic, expression, *kind))
        })
        .collect();
    let args = wire::RegistrationArgs {
        client: Some(fbb.create_string(id)),
        language: text(fbb, &client.language),
        version: text(fbb, &client.version),
        producer_groups: texts(fbb, &client.producer_groups),
        subscriptions: Some(fbb.create_vector(&subscriptions)),
    };
    wire::Registration::create(fbb, &args)
}

fn write_subscribed(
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

fn write_member(
    fbb: &mut Builder,
    registry: &Registry,
    group: u32,
    member: Member,
    state: &MemberState,
) -> WIPOffset<wire::Member<'static>> {
    let group = registry.group(group).map_or("", |group| &group.name);
    let subscriptions: Vec<_> = state
        .subscriptions
        .iter()
        .map(|Subscription { topic, kind, expression }| {
            write_subscribed(fbb, "", (topic, expression, *kind))
        })
        .collect();
    let by_topic = state.queues.chunk_by(|(a, _), (b, _)| a.topic == b.topic);
    let held: Vec<_> = by_topic
        .map(|queues| {
            let topic = queues.first().and_then(|(queue, _)| registry.topic(queue.topic));
            let topic = topic.and_then(|topic| text(fbb, &topic.settings.name));
            let queues: Vec<u32> = queues.iter().map(|(queue, _)| queue.queue).collect();
            let queues = Some(fbb.create_vector(&queues));
            wire::HeldQueues::create(fbb, &wire::HeldQueuesArgs { topic, queues })
        })
        .collect();
    let id = member_id(member);
    let args = wire::MemberArgs {
        connection: state.connection,
        group: text(fbb, group),
        member_high: id.high(),
        member_low: id.low(),
        client: text(fbb, &state.client),
        subscriptions: Some(fbb.create_vector(&subscriptions)),
        held: Some(fbb.create_vector(&held)),
    };
    wire::Member::create(fbb, &args)
}
