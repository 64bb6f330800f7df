//! Groups that belong to this shard: takes heartbeats of members and answers with their queues.

use crate::context::Context;
use crate::context::checks::READ;
use crate::groups::assignment::Placed;
use crate::groups::begin::Beginners;
use crate::groups::leaving::member_left;
use crate::groups::locks::Locking;
use crate::groups::members::{GroupState, Heartbeat, MemberState, Parked, Refused};
use crate::groups::sharing::Sharing;
use crate::groups::subscriptions::Subscription;
use crate::left::Left;
use crate::peer::{Member, Ownership, PeerMessage, QueueId, member_of};
use crate::request::{Handled, Refuse, ReplyTo, read, refuse};
use crate::route::TopicRoutes;
use crate::run;
use crate::seam::{Action, Memory, Now, Outbox};
use ringmq_schema::consume::{
    FilterKind, GroupHeartbeat, GroupHeartbeatAnswer, GroupHeartbeatAnswerArgs, GroupLeave,
    OwnedQueue,
};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{LONG_POLL_MS_MAX, QUEUES_PER_REQUEST_MAX};
use ringmq_schema::moves::Stage;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{PAUSED_OWNER, is_holder, shard_of_queue};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

/// Shortest session timeout: with less, a busy client would lose its queues.
const SESSION_TIMEOUT_MS_MIN: u64 = 1000;
/// Default session timeout. Owners from before a restart may also take this long to return.
const SESSION_TIMEOUT_MS: u64 = 10_000;
/// After its queues were examined, a group with more of them than this rests for [`REST_US`] per
/// queue. So the shard has time for others, however often something happens in the group.
const QUEUES_SMALL: usize = 256;
/// See [`QUEUES_SMALL`]. Examining a queue takes about 0.5 µs.
const REST_US: u64 = 4;
/// Assigning the queues of a topic again takes as long as examining this many queues.
const QUEUES_A_TOPIC: usize = 8;
/// How often the deadlines of groups are checked.
const GROUP_TICK_US: u64 = 100_000;
/// How long a heartbeat waits for its group to be created.
const AWAIT_GROUP_US: u64 = 3_000_000;
/// Most topics in one subscription.
const SUBSCRIPTIONS_MAX: usize = 1024;
/// Longest name of a client in a heartbeat.
const CLIENT_BYTES_MAX: usize = 255;
/// Most bytes of topics and expressions in one subscription.
const SUBSCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Most heartbeats that wait for groups.
const AWAITING_GROUP_MAX: usize = 4096;

/// Groups that belong to this shard, and heartbeats for those that do not exist yet.
#[derive(Debug, Default)]
pub(crate) struct Groups {
    /// By id.
    pub(crate) groups: BTreeMap<u32, GroupState>,
    /// Heartbeats for groups that are being created, and until when they wait.
    pub(crate) awaiting_group: Vec<(u64, Heartbeat)>,
    /// Consumers behind gateways that share out queues by themselves, by the names of their groups.
    pub(super) sharing: BTreeMap<String, Sharing>,
    /// The last version that gateways were told of a group which they share no more.
    pub(super) shared_version: u64,
    /// Requests for locks that wait, by the ids of their groups.
    pub(super) locking: BTreeMap<u32, Vec<Locking>>,
    /// Routes of the topics that members subscribe to.
    routes: BTreeMap<String, TopicRoutes>,
    looked_at_us: u64,
    to_reconcile: BTreeSet<u32>,
    /// Groups that are beginning in topics.
    pub(crate) beginners: Beginners,
}

impl Groups {
    pub(crate) fn new(now: Now) -> Groups {
        Groups { looked_at_us: now.mono_us, ..Groups::default() }
    }

    pub(crate) fn heartbeat<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<GroupHeartbeat<'_>>(table)?;
        let heartbeat = read_heartbeat(cx, &request, asker)?;
        cx.check_group_shard(&heartbeat.group)?;
        let Some(group) = cx.state.registry.group_named(&heartbeat.group) else {
            return self.await_group(cx, heartbeat, out);
        };
        let id = group.id;
        self.join(cx, id, &heartbeat, out)
    }

    /// Members of all groups after this one, in the order of groups.
    pub(crate) fn members_after(
        &self,
        group: u32,
        member: Member,
    ) -> impl Iterator<Item = (u32, Member, &MemberState)> {
        self.groups.range(group..).flat_map(move |(&id, state)| {
            let after = if id == group { Excluded(member) } else { Unbounded };
            let members = state.members.range((after, Unbounded));
            members.map(move |(member, state)| (id, *member, state))
        })
    }

    /// Has an unknown group created on first use, or refuses the heartbeat.
    fn await_group<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        heartbeat: Heartbeat,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let name = heartbeat.group.clone();
        if !cx.config.create_groups {
            let text = format!("there is no group {name} on broker {}", cx.config.broker);
            return Err(refuse(Status::UnknownGroup, text));
        }
        cx.check_writing()?;
        cx.check_group_limit(&name)?;
        if self.awaiting_group.len() >= AWAITING_GROUP_MAX {
            let text = "too many heartbeats wait for groups that are being created";
            return Err(Refuse { retry_after_ms: 200, ..refuse(Status::Busy, text) });
        }
        let asked = self.awaiting_group.iter().any(|(_, waiting)| waiting.group == name);
        // A member waits only once: its earlier heartbeat is refused.
        let member = heartbeat.member;
        let earlier =
            self.awaiting_group.iter().position(|(_, h)| h.member == member && h.group == name);
        let earlier = earlier.map(|index| self.awaiting_group.swap_remove(index).1);
        self.awaiting_group.push((now.mono_us + AWAIT_GROUP_US, heartbeat));
        if let Some(earlier) = earlier {
            let asker = heartbeat_asker(earlier.connection, earlier.correlation);
            cx.refuse(asker, &not_yet(), out);
        }
        if !asked {
            cx.ask_for_group(&name, out);
        }
        Ok(())
    }

    /// A group was created: members that wait for it join.
    pub(crate) fn group_created<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        name: &str,
        out: &mut Outbox<M::Block>,
    ) {
        cx.state.pops.set_attempts_max(id, cx.max_attempts(id));
        let mut waiting = Vec::new();
        self.awaiting_group.retain(|(_, heartbeat)| {
            let keep = heartbeat.group != *name;
            if !keep {
                waiting.push(heartbeat.clone());
            }
            keep
        });
        for heartbeat in waiting {
            let asker = heartbeat_asker(heartbeat.connection, heartbeat.correlation);
            if let Err(refused) = self.join(cx, id, &heartbeat, out) {
                cx.refuse(asker, &refused, out);
            }
        }
    }

    pub(super) fn group_state<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
    ) -> &mut GroupState {
        let first_version = run::numbers_from(cx.log.epoch(), cx.opened.wall_ms);
        let grace_end_us = cx.opened.mono_us + SESSION_TIMEOUT_MS * 1000;
        self.groups.entry(id).or_insert_with(|| GroupState::new(id, first_version, grace_end_us))
    }

    fn join<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        heartbeat: &Heartbeat,
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let now = cx.now;
        let (members_max, grace_us) = (cx.config.members, cx.config.reconnect_ms * 1000);
        let state = self.group_state(cx, id);
        let before = state.members.len();
        let taken = state.heartbeat(heartbeat, now.mono_us, members_max, grace_us);
        let (changed, earlier) = taken.map_err(|refused| match refused {
            Refused::Mismatch(text) => refuse(Status::SubscriptionMismatch, text),
            Refused::Until(at_us) => {
                let text = "a member of another kind has lost its connection and may come back";
                let left_ms = at_us.saturating_sub(now.mono_us) / 1000;
                let retry_after_ms = u32::try_from(left_ms).unwrap_or(u32::MAX).saturating_add(100);
                Refuse { retry_after_ms, ..refuse(Status::NotReady, text) }
            }
            Refused::TooManyMembers(most) => {
                refuse(Status::TooMany, format!("the group has {most} members, the most allowed"))
            }
        })?;
        if changed {
            for subscription in &heartbeat.subscriptions {
                let topic = subscription.topic.clone();
                if before == 0 || !self.routes.contains_key(&topic) {
                    out.actions.push(Action::WatchRoute { topic });
                }
            }
            self.look_again(id, true);
        }
        if let Some(parked) = earlier {
            self.answer_heartbeat(cx, id, heartbeat.member, parked, out);
        }
        let topics = heartbeat.subscriptions.iter().map(|s| s.topic.as_str());
        cx.ensure_retry_topic(id, topics, out);
        let Some(state) = self.groups.get_mut(&id) else { return Ok(()) };
        if state.is_revoked(heartbeat.member) {
            self.look_again(id, false);
        }
        // What the member owns is known only after the group's queues were examined.
        if !self.to_reconcile.contains(&id)
            && let Some(state) = self.groups.get_mut(&id)
            && let Some(parked) = state.answerable_of(heartbeat.member, now.mono_us)
        {
            self.answer_heartbeat(cx, id, heartbeat.member, parked, out);
        }
        Ok(())
    }

    pub(crate) fn leave<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        asker: ReplyTo,
        table: &[u8],
        out: &mut Outbox<M::Block>,
    ) -> Handled {
        let request = read::<GroupLeave<'_>>(table)?;
        let name = request.group();
        cx.check_group_shard(name)?;
        let member = member_of(request.member());
        let left = refuse(Status::UnknownMember, "the member left the group");
        let waits = |(_, h): &(u64, Heartbeat)| h.member == member && h.group == name;
        if let Some(at) = self.awaiting_group.iter().position(waits) {
            let (_, heartbeat) = self.awaiting_group.swap_remove(at);
            let waiting = heartbeat_asker(heartbeat.connection, heartbeat.correlation);
            cx.refuse(waiting, &left, out);
        }
        let id = cx.state.registry.group_named(name).map(|group| group.id);
        if let Some(id) = id
            && let Some(state) = self.groups.get_mut(&id)
            && let Some(gone) = state.leave(member)
        {
            if let Some(parked) = gone.parked {
                refuse_heartbeat(cx, parked, &left, out);
            }
            member_left(cx, id, (member, &gone), Left::given(request.reason()), out);
            self.look_again(id, true);
        }
        cx.done(asker, out);
        Ok(())
    }

    /// Has a group's queues examined at the end of the step, or after the group has rested. With
    /// `retarget` they are also assigned to its members again.
    pub(super) fn look_again(&mut self, id: u32, retarget: bool) {
        if let Some(state) = self.groups.get_mut(&id) {
            state.is_stale |= retarget;
            self.to_reconcile.insert(id);
        }
    }

    /// Assigns a group's queues to its members again if that is due. While members are joining it
    /// waits. Returns the number of topics, counted on each broker.
    fn retarget<M: Memory>(&mut self, cx: &mut Context<M>, id: u32) -> usize {
        let Some(state) = self.groups.get_mut(&id) else { return 0 };
        if state.joining.is_under_way() || !std::mem::take(&mut state.is_stale) {
            return 0;
        }
        let mut placed = Vec::new();
        for topic in state.subscribers.topics() {
            self.place(cx, &topic, &mut placed);
        }
        let Some(state) = self.groups.get_mut(&id) else { return 0 };
        let sharing = cx.state.registry.group(id).and_then(|it| self.sharing.get_mut(&*it.name));
        let consumers = sharing.map(|sharing| {
            sharing.meet(state.clustering().collect());
            sharing.ids().into_iter().map(|(_, member)| member).collect::<Vec<_>>()
        });
        state.retarget(&placed, &cx.config.broker, consumers.as_deref());
        for topic in cx.state.registry.moving() {
            let leaving = topic.settings.moves().filter(|it| it.stage >= Stage::Releasing);
            leaving.for_each(|it| state.withhold(QueueId { topic: topic.id, queue: it.number }));
        }
        placed.len()
    }

    /// Adds all brokers that have a topic. For this broker its own registry counts, not the name
    /// servers.
    fn place<M: Memory>(&self, cx: &Context<M>, topic: &str, placed: &mut Vec<Placed>) {
        let mut brokers: BTreeMap<&str, Placed> = BTreeMap::new();
        let own = cx.state.registry.topic_named(topic);
        let places = own.map(|own| own.settings.places()).unwrap_or_default();
        for route in self.routes.get(topic).into_iter().flat_map(|routes| &routes.brokers) {
            if route.broker_id == 0 && route.broker != cx.config.broker {
                let entry = Placed {
                    topic_name: topic.to_owned(),
                    broker: route.broker.clone(),
                    topic: route.topic,
                    shards: route.shards,
                    queues: route.read_queues,
                    places: places.clone(),
                };
                brokers.insert(&route.broker, entry);
            }
        }
        if let Some(own) = own
            && own.settings.permission & READ != 0
        {
            let entry = Placed {
                topic_name: topic.to_owned(),
                broker: cx.config.broker.clone(),
                topic: own.id,
                shards: cx.config.shards,
                queues: own.settings.read_queues,
                places,
            };
            brokers.insert(&cx.config.broker, entry);
        }
        placed.extend(brokers.into_values());
    }

    /// Examines a group's queues: asks their shards for new owners, and answers members.
    fn reconcile<M: Memory>(&mut self, cx: &mut Context<M>, id: u32, out: &mut Outbox<M::Block>) {
        let now = cx.now;
        let topics = self.retarget(cx, id);
        let Some(state) = self.groups.get_mut(&id) else { return };
        let work = state.queues() + topics * QUEUES_A_TOPIC;
        if work > QUEUES_SMALL {
            state.rests_until_us = now.mono_us + work as u64 * REST_US;
        }
        let name = cx.state.registry.group(id).map(|group| group.name.clone()).unwrap_or_default();
        for ownership in state.reconcile(now.mono_us, self.sharing.get(&*name)) {
            let QueueId { topic, queue } = ownership.queue;
            let shard = shard_of_queue(topic, queue, cx.config.shards);
            cx.send(shard, PeerMessage::Assign(ownership), out);
        }
        let Some(state) = self.groups.get_mut(&id) else { return };
        for (member, parked) in state.answerable(now.mono_us) {
            self.answer_heartbeat(cx, id, member, parked, out);
        }
        self.answer_gateways(cx, &name, out);
        self.answer_locks(cx, id, out);
    }

    fn answer_heartbeat<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        member: Member,
        parked: Parked,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(state) = self.groups.get(&id) else { return };
        let Some(found) = state.members.get(&member) else { return };
        let queues: Vec<OwnedQueue> = found
            .queues
            .iter()
            .map(|(queue, generation)| OwnedQueue::new(queue.topic, queue.queue, *generation, 0))
            .collect();
        let (version, members) = (found.version, state.members.len() as u32);
        let awaits_revocation = found.known_version == 0 && state.awaits_revocation(member);
        let max_attempts =
            cx.state.registry.group(id).map_or(0, |group| group.settings.max_attempts);
        let asker = heartbeat_asker(parked.connection, parked.correlation);
        cx.answer(asker, out, |fbb| {
            let queues = Some(fbb.create_vector(&queues));
            let args = GroupHeartbeatAnswerArgs {
                group: id,
                version,
                queues,
                members,
                max_attempts,
                awaits_revocation,
            };
            GroupHeartbeatAnswer::create(fbb, &args)
        });
    }

    /// Examines the queues of all groups in which something happened: once for each step, however
    /// much it was.
    pub(crate) fn reconcile_all<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        let mut resting = BTreeSet::new();
        while let Some(id) = self.to_reconcile.pop_first() {
            match self.groups.get(&id) {
                Some(state) if now.mono_us < state.rests_until_us => _ = resting.insert(id),
                _ => self.reconcile(cx, id, out),
            }
        }
        self.to_reconcile = resting;
    }

    /// A queue's shard has recorded an ownership that was `accepted`, or reports the one that it has.
    pub(crate) fn assigned<M: Memory>(
        &mut self,
        cx: &Context<M>,
        ownership: &Ownership,
        accepted: bool,
    ) {
        if let Some(state) = self.groups.get_mut(&ownership.group) {
            if !accepted {
                state.meet_holder(ownership, cx.now.mono_us);
            }
            state.assigned(ownership);
            if ownership.member == 0
                && let Some(group) = cx.state.registry.group(ownership.group)
                && let Some(sharing) = self.sharing.get_mut(&*group.name)
            {
                sharing.returned();
            }
            self.to_reconcile.insert(ownership.group);
        }
    }

    /// A queue's shard reports at start which member owned a queue.
    pub(crate) fn owned<M: Memory>(&mut self, cx: &mut Context<M>, ownership: &Ownership) {
        let state = self.group_state(cx, ownership.group);
        state.meet_holder(ownership, cx.now.mono_us);
        state.owned(ownership);
        self.to_reconcile.insert(ownership.group);
    }

    /// The name servers report the routes of a topic. Returns `false` if they are known already.
    pub(crate) fn take_routes(&mut self, routes: TopicRoutes) -> bool {
        let topic = routes.topic.clone();
        if self.routes.get(&topic) == Some(&routes) {
            return false;
        }
        self.routes.insert(topic.clone(), routes);
        self.topic_changed(&topic);
        true
    }

    /// Has groups that subscribe to a topic assign their queues again.
    pub(crate) fn topic_changed(&mut self, topic: &str) {
        let concerned: Vec<u32> = self
            .groups
            .iter()
            .filter(|(_, state)| state.subscribers.subscribe_to(topic))
            .map(|(id, _)| *id)
            .collect();
        concerned.into_iter().for_each(|id| self.look_again(id, true));
    }

    /// A topic was deleted: nobody owns its queues any more.
    pub(crate) fn topic_deleted(&mut self, topic: u32) {
        let concerned = self.groups.iter_mut().filter_map(|(id, state)| {
            let had_some = state.forget_topic(topic);
            had_some.then_some(*id)
        });
        let concerned: Vec<u32> = concerned.collect();
        concerned.into_iter().for_each(|id| self.look_again(id, true));
    }

    /// A group was deleted: waiting heartbeats of its members are refused.
    pub(crate) fn group_deleted<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        id: u32,
        out: &mut Outbox<M::Block>,
    ) {
        let refused = refuse(Status::UnknownGroup, "the group was deleted");
        self.end_beginnings(cx, Some(id), &refused, out);
        self.end_locking(cx, Some(id), &refused, out);
        let Some(mut state) = self.groups.remove(&id) else { return };
        for member in state.members.values_mut() {
            if let Some(parked) = member.parked.take() {
                refuse_heartbeat(cx, parked, &refused, out);
            }
        }
    }

    pub(crate) fn next_wake(&self) -> Option<u64> {
        if self.groups.is_empty() && self.awaiting_group.is_empty() && self.sharing.is_empty() {
            return None;
        }
        let rested = self.to_reconcile.iter().filter_map(|id| self.groups.get(id));
        let rested = rested.map(|state| state.rests_until_us);
        rested.chain([self.looked_at_us + GROUP_TICK_US]).min()
    }

    /// Checks deadlines: silent members, queues to take from their owners, heartbeats to answer.
    pub(crate) fn tick<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let now = cx.now;
        if now.mono_us < self.looked_at_us + GROUP_TICK_US {
            return;
        }
        self.looked_at_us = now.mono_us;
        self.expire_beginnings(cx, out);
        self.tick_gateways(cx, out);
        let mut late = Vec::new();
        self.awaiting_group.retain(|(due, heartbeat)| {
            let keep = now.mono_us < *due;
            if !keep {
                late.push(heartbeat_asker(heartbeat.connection, heartbeat.correlation));
            }
            keep
        });
        for asker in late {
            cx.refuse(asker, &not_yet(), out);
        }
        let ids: Vec<u32> = self.groups.keys().copied().collect();
        for id in ids {
            self.answer_locks(cx, id, out);
            let Some(state) = self.groups.get_mut(&id) else { continue };
            let expired = state.expired(now.mono_us, cx.config.reconnect_ms * 1000);
            for member in &expired {
                if let Some(gone) = state.leave(*member) {
                    member_left(cx, id, (*member, &gone), Left::Lost, out);
                }
            }
            let has_changed = state.joining.end(now.mono_us) || !expired.is_empty();
            if state.leases.expire(now.mono_us) || has_changed || state.is_moving() {
                self.look_again(id, has_changed);
                continue;
            }
            let answers = state.answerable(now.mono_us);
            let is_idle = state.is_idle(now.mono_us);
            for (member, parked) in answers {
                self.answer_heartbeat(cx, id, member, parked, out);
            }
            if is_idle {
                self.groups.remove(&id);
            }
        }
    }

    /// The shard stops: all waiting heartbeats are refused, and their clients try again.
    pub(crate) fn end_heartbeats<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) {
        let text = format!("broker {} is stopping", cx.config.broker);
        let refused = Refuse { retry_after_ms: 500, ..refuse(Status::NotReady, text) };
        self.end_beginnings(cx, None, &refused, out);
        self.end_gateways(cx, &refused, out);
        self.end_locking(cx, None, &refused, out);
        let mut parked: Vec<Parked> = Vec::new();
        for state in self.groups.values_mut() {
            parked.extend(state.members.values_mut().filter_map(|member| member.parked.take()));
        }
        for parked in parked {
            refuse_heartbeat(cx, parked, &refused, out);
        }
        for (_, heartbeat) in std::mem::take(&mut self.awaiting_group) {
            let asker = heartbeat_asker(heartbeat.connection, heartbeat.correlation);
            cx.refuse(asker, &refused, out);
        }
    }
}

fn read_heartbeat<M: Memory>(
    cx: &mut Context<M>,
    request: &GroupHeartbeat<'_>,
    asker: ReplyTo,
) -> Result<Heartbeat, Refuse> {
    let group = request.group();
    names::check_group(group).map_err(|e| refuse(Status::BadName, e.to_string()))?;
    let member = member_of(request.member());
    if member == 0 || member == PAUSED_OWNER || is_holder(member) {
        return Err(refuse(Status::BadRequest, "the heartbeat names no member"));
    }
    let subscriptions = request.subscriptions().unwrap_or_default();
    let held = request.held().unwrap_or_default();
    if subscriptions.len() > SUBSCRIPTIONS_MAX || held.len() > QUEUES_PER_REQUEST_MAX {
        let text = format!(
            "{} subscriptions and {} held queues; at most {SUBSCRIPTIONS_MAX} and {QUEUES_PER_REQUEST_MAX} are allowed",
            subscriptions.len(),
            held.len()
        );
        return Err(refuse(Status::TooMany, text));
    }
    let client = request.client().unwrap_or_default();
    let texts: usize =
        subscriptions.iter().map(|s| s.topic().len() + s.expression().map_or(0, str::len)).sum();
    if client.len() > CLIENT_BYTES_MAX || texts > SUBSCRIPTION_BYTES_MAX {
        let text = format!(
            "the client's name has {} bytes and the subscriptions {texts}; at most {CLIENT_BYTES_MAX} and {SUBSCRIPTION_BYTES_MAX} are allowed",
            client.len()
        );
        return Err(refuse(Status::TooMany, text));
    }
    let mut listed = Vec::with_capacity(subscriptions.len());
    for subscription in subscriptions {
        let topic = subscription.topic();
        names::check_topic(topic).map_err(|e| refuse(Status::BadName, e.to_string()))?;
        let expression = read_expression(cx, &subscription)?;
        let kind = subscription.kind().0;
        listed.push(Subscription { topic: topic.to_owned(), kind, expression });
    }
    listed.sort();
    let timeout = match u64::from(request.session_timeout_ms()) {
        0 => SESSION_TIMEOUT_MS,
        given => given,
    };
    let longest = cx.config.session_timeout_ms.max(SESSION_TIMEOUT_MS_MIN);
    Ok(Heartbeat {
        group: group.to_owned(),
        member,
        client: client.to_owned(),
        model: request.model().0,
        longest: request.longest().copied(),
        blocked_bytes: request.blocked_bytes(),
        subscriptions: listed,
        requires_same_subscriptions: request.requires_same_subscriptions(),
        session_timeout_us: timeout.clamp(SESSION_TIMEOUT_MS_MIN, longest) * 1000,
        known_version: request.known_version(),
        wait_us: u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000,
        held: held
            .iter()
            .map(|queue| QueueId { topic: queue.topic(), queue: queue.queue() })
            .collect(),
        connection: asker.connection,
        correlation: asker.correlation,
    })
}

/// Returns the expression by which members are compared: for SQL its canonical text, so that
/// spelling does not matter.
fn read_expression<M: Memory>(
    cx: &mut Context<M>,
    subscription: &ringmq_schema::consume::Subscription<'_>,
) -> Result<String, Refuse> {
    let expression = subscription.expression();
    match subscription.kind() {
        FilterKind::Tags => {
            let tags = expression.unwrap_or("*");
            cx.check_tags(tags.split("||").count())
                .map_err(|refused| in_subscription(subscription.topic(), refused))?;
            Ok(tags.to_owned())
        }
        FilterKind::Sql92 => {
            let program = cx.programs.get(expression.unwrap_or_default());
            let program =
                program.map_err(|refused| in_subscription(subscription.topic(), refused))?;
            Ok(program.text().to_owned())
        }
        other => {
            let text = format!("there is no kind of filter with the number {}", other.0);
            Err(refuse(Status::BadRequest, text))
        }
    }
}

fn refuse_heartbeat<M: Memory>(
    cx: &mut Context<M>,
    parked: Parked,
    why: &Refuse,
    out: &mut Outbox<M::Block>,
) {
    cx.refuse(heartbeat_asker(parked.connection, parked.correlation), why, out);
}

/// Checks that a member may subscribe to this many topics.
pub(super) fn check_subscriptions(count: usize) -> Handled {
    if count <= SUBSCRIPTIONS_MAX {
        return Ok(());
    }
    let text = format!("{count} topics are named; at most {SUBSCRIPTIONS_MAX} are allowed");
    Err(refuse(Status::TooMany, text))
}

fn not_yet() -> Refuse {
    let text = "the group is still being created";
    Refuse { retry_after_ms: 500, ..refuse(Status::NotReady, text) }
}

/// Adds to a refusal the topic that the filter is for.
fn in_subscription(topic: &str, refused: Refuse) -> Refuse {
    Refuse { message: format!("the filter of topic {topic}: {}", refused.message), ..refused }
}

fn heartbeat_asker(connection: u64, correlation: u64) -> ReplyTo {
    ReplyTo { connection, correlation, opcode: Opcode::GroupHeartbeat.code(), one_way: false }
}
