//! Lists connections with their registered clients, then members of groups, in pages. The client
//! queries every shard, and joins the pages by connection id.

use crate::clients::list::{
    ClientVisibility, ConnectionOrClientEntry, ListBuilder, encode_string, write_subscription,
};
use crate::groups::members::GroupMemberState;
use crate::groups::subscriptions::TopicSubscription;
use crate::interface::Outbox;
use crate::peer::{GroupMemberId, decode_member_id, encode_member_id};
use crate::request::{ReplyTo, RequestResult, parse_table, push_response};
use crate::shard::Shard;
use crate::state::registry::MetadataRegistry;
use ringmq_access::{AclResource, Action, rule};
use ringmq_schema::client::{self as wire, ListClients, ListClientsAnswer, ListClientsAnswerArgs};
use ringmq_schema::consume::MemberId;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::limits::LIST_CLIENTS_MAX;

/// Maximum bytes of strings in a response; one entry always fits.
const PAGE_BYTES_MAX: usize = 1 << 20;

/// The remaining capacity of a `ListClients` response.
struct ResponsePageBudget {
    entries_left: usize,
    bytes_left: usize,
    is_full: bool,
}

impl ResponsePageBudget {
    fn try_reserve(&mut self, bytes: usize) -> bool {
        let is_first = self.bytes_left == PAGE_BYTES_MAX;
        self.is_full = self.entries_left == 0 || bytes > self.bytes_left && !is_first;
        if !self.is_full {
            self.entries_left -= 1;
            // Every entry counts as at least one byte, because `is_first` is derived from the
            // remaining bytes.
            self.bytes_left = self.bytes_left.saturating_sub(bytes.max(1));
        }
        !self.is_full
    }
}

impl Shard {
    /// Serves `ListClients`.
    pub(super) fn list_clients(
        &mut self,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let Shard { cx, clients, groups, transactions: transacting, .. } = self;
        let request = parse_table::<ListClients<'_>>(table)?;
        let after = request.after();
        let (mut connection, mut client, mut group, mut member) = after.map_or_else(
            || (0, "", 0, 0),
            |after| {
                let member = MemberId::new(after.member_high(), after.member_low());
                let client = after.client().unwrap_or_default();
                (after.connection(), client, after.group(), decode_member_id(Some(&member)))
            },
        );
        let entries = (request.max() as usize).clamp(1, LIST_CLIENTS_MAX);
        let mut page = ResponsePageBudget {
            entries_left: entries,
            bytes_left: PAGE_BYTES_MAX,
            is_full: false,
        };
        // The caller's ACL rules are cloned, because building the response borrows the context.
        let reader = cx.caller.clone().filter(|_| !cx.may_list(AclResource::Cluster));
        let rules = reader.as_ref().and_then(|it| cx.user_of(it)).map(|user| user.rules.clone());
        let may_list = |resource: AclResource<'_>| {
            let known = rules.as_ref().zip(reader.as_ref());
            known.is_some_and(|(rules, it)| rule::allows(rules, Action::List, resource, it.address))
        };
        let visibility = ClientVisibility {
            restricted_to_user: reader.as_ref().map(|it| &*it.user),
            is_allowed: &may_list,
        };
        let connected =
            clients.entries_after(connection, client).filter(|it| it.is_visible(&visibility));
        let connected: Vec<ConnectionOrClientEntry<'_>> =
            connected.take_while(|entry| page.try_reserve(entry.bytes())).collect();
        let mut members = Vec::new();
        if !page.is_full {
            let found = groups.members_after(group, member).filter(|(id, ..)| {
                let name = cx.state.registry.group(*id).map_or("", |group| &group.name);
                visibility.allows(AclResource::Group(name))
            });
            members.extend(found.take_while(|(.., state)| page.try_reserve(state.listed_bytes())));
        }
        if let Some(last) = connected.last() {
            (connection, client) = (last.connection, last.client_id());
        }
        if let Some((id, last, _)) = members.last() {
            (group, member) = (*id, *last);
        }
        let check_back_groups = transacting.polling_groups();
        let now_us = cx.now.mono_us;
        let registry = &cx.state.registry;
        let start = out.response_heads.len();
        cx.frames.response(
            &mut out.response_heads,
            reply_to.opcode,
            reply_to.correlation,
            0,
            |fbb| {
                let encoded: Vec<_> = connected
                    .iter()
                    .map(|entry| {
                        let check_back_groups =
                            check_back_groups.get(&entry.connection).copied().unwrap_or_default();
                        entry.encode(fbb, check_back_groups, &visibility, now_us)
                    })
                    .collect();
                let connected = Some(fbb.create_vector(&encoded));
                let encoded: Vec<_> = members
                    .iter()
                    .map(|(group, member, state)| {
                        write_member(fbb, registry, *group, *member, state)
                    })
                    .collect();
                let members = Some(fbb.create_vector(&encoded));
                let next = page.is_full.then(|| {
                    let client = Some(fbb.create_string(client));
                    let id = encode_member_id(member);
                    let member_high = id.high();
                    let member_low = id.low();
                    let args =
                        wire::PlaceArgs { connection, client, group, member_high, member_low };
                    wire::Place::create(fbb, &args)
                });
                ListClientsAnswer::create(fbb, &ListClientsAnswerArgs { connected, members, next })
            },
        );
        push_response(reply_to.connection, start, out);
        Ok(())
    }
}

fn write_member(
    fbb: &mut ListBuilder,
    registry: &MetadataRegistry,
    group: u32,
    member: GroupMemberId,
    state: &GroupMemberState,
) -> WIPOffset<wire::Member<'static>> {
    let group = registry.group(group).map_or("", |group| &group.name);
    let subscriptions: Vec<_> = state
        .subscriptions
        .iter()
        .map(|TopicSubscription { topic, kind, expression }| {
            write_subscription(fbb, "", topic, expression, *kind)
        })
        .collect();
    let by_topic = state.assigned_queues.chunk_by(|(a, _), (b, _)| a.topic == b.topic);
    let held: Vec<_> = by_topic
        .map(|queues| {
            let topic = queues.first().and_then(|(queue, _)| registry.topic(queue.topic));
            let numbers = queues.iter().map(|(queue, _)| queue.queue);
            let places =
                topic.and_then(|it| registry.queue_places(it.id, numbers.clone()).write(fbb));
            let topic = topic.and_then(|topic| encode_string(fbb, &topic.settings.name));
            let queues = Some(fbb.create_vector_from_iter(numbers));
            wire::HeldQueues::create(fbb, &wire::HeldQueuesArgs { topic, queues, places })
        })
        .collect();
    let id = encode_member_id(member);
    let args = wire::MemberArgs {
        connection: state.connection,
        group: encode_string(fbb, group),
        member_high: id.high(),
        member_low: id.low(),
        client: encode_string(fbb, &state.client),
        subscriptions: Some(fbb.create_vector(&subscriptions)),
        held: Some(fbb.create_vector(&held)),
    };
    wire::Member::create(fbb, &args)
}
