//! Lists connections with their registered clients, then members of groups, in pages. The client
//! asks every shard, and joins the pages by the number of the connection.

use crate::clients::list::{Builder, Entry, Sight, text, write_subscribed};
use crate::groups::members::MemberState;
use crate::groups::subscriptions::Subscription;
use crate::peer::{Member, member_id, member_of};
use crate::request::{Handled, ReplyTo, push_answer, read};
use crate::seam::{Memory, Outbox};
use crate::shard::Shard;
use crate::state::registry::Registry;
use ringmq_access::{Action, Resource, rule};
use ringmq_schema::client::{self as wire, ListClients, ListClientsAnswer, ListClientsAnswerArgs};
use ringmq_schema::consume::MemberId;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::limits::LIST_CLIENTS_MAX;

/// Most bytes of texts in an answer; one entry always fits.
const PAGE_BYTES_MAX: usize = 1 << 20;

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

impl<M: Memory> Shard<M> {
    /// Serves `ListClients`.
    pub(super) fn list_clients(
        &mut self,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let Shard { cx, clients, groups, transacting, .. } = self;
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
        // The answer is built while the context is in use, so its rules are taken out.
        let reader = cx.reader.clone().filter(|_| !cx.shows(Resource::Cluster));
        let rules = reader.as_ref().and_then(|it| cx.user_of(it)).map(|user| user.rules.clone());
        let shows = |resource: Resource<'_>| {
            let known = rules.as_ref().zip(reader.as_ref());
            known.is_some_and(|(rules, it)| rule::allows(rules, Action::List, resource, it.address))
        };
        let sight = Sight { user: reader.as_ref().map(|it| &*it.user), shows: &shows };
        let connected = clients.entries_after(connection, client).filter(|it| it.is_in(&sight));
        let connected: Vec<Entry<'_>> =
            connected.take_while(|entry| page.takes(entry.bytes())).collect();
        let mut members = Vec::new();
        if !page.is_full {
            let found = groups.members_after(group, member).filter(|(id, ..)| {
                let name = cx.state.registry.group(*id).map_or("", |group| &group.name);
                sight.has(Resource::Group(name))
            });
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
                    entry.write(fbb, checked, &sight, now_us)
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
            let numbers = queues.iter().map(|(queue, _)| queue.queue);
            let places = topic.and_then(|it| registry.naming(it.id, numbers.clone()).write(fbb));
            let topic = topic.and_then(|topic| text(fbb, &topic.settings.name));
            let queues = Some(fbb.create_vector_from_iter(numbers));
            wire::HeldQueues::create(fbb, &wire::HeldQueuesArgs { topic, queues, places })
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
