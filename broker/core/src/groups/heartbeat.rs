//! The group coordinator: handles members' heartbeats, and responds with their assigned queues.

use crate::context::ShardContext;
use crate::context::checks::PERM_READ;
use crate::groups::assignment::TopicQueuesOnBroker;
use crate::groups::client_rebalance::ClientRebalance;
use crate::groups::filter_updates::FilterUpdates;
use crate::groups::leases::PendingLockRequest;
use crate::groups::leaving::record_departure;
use crate::groups::long_poll::PendingHeartbeat;
use crate::groups::members::{
    ConsumerGroupState, GroupMemberState, HeartbeatRejection, MemberHeartbeat,
};
use crate::groups::start_offsets::PendingGroupStarts;
use crate::groups::subscriptions::{SUBSCRIPTIONS_MAX, read_subscription};
use crate::id_base;
use crate::interface::{Action, Now, Outbox};
use crate::leave_reason::{LastDepartureByGroup, MemberLeaveReason};
use crate::peer::{
    GroupMemberId, GroupSettings, PeerMessage, QueueId, QueueOwnership, decode_member_id,
};
use crate::request::{ReplyTo, RequestError, RequestResult, parse_table, request_error};
use crate::route::TopicRoutes;
use ringmq_schema::consume::{
    GroupHeartbeat, GroupHeartbeatAnswer, GroupHeartbeatAnswerArgs, GroupLeave, OwnedQueue,
};
use ringmq_schema::error::Status;
use ringmq_schema::limits::{LONG_POLL_MS_MAX, QUEUES_PER_REQUEST_MAX};
use ringmq_schema::moves::Stage;
use ringmq_schema::names;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::{PAUSED_OWNER, is_lock_holder, shard_of_queue};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound::{Excluded, Unbounded};

/// Shortest session timeout: with less, a busy client would lose its queues.
const SESSION_TIMEOUT_MS_MIN: u64 = 1000;
/// Default session timeout. Owners from before a restart may also take this long to return.
const SESSION_TIMEOUT_MS: u64 = 10_000;
/// After reconciling a group with more queues than this, the shard waits [`COOLDOWN_PER_QUEUE_US`]
/// per queue before it does so again. So it has time for others, however often the group changes.
const COOLDOWN_QUEUES_MIN: usize = 256;
/// Cooldown per queue after a large group was reconciled. Reconciling a queue takes about 0.5 µs.
const COOLDOWN_PER_QUEUE_US: u64 = 4;
/// Reassigning a topic's queues takes as long as reconciling this many queues.
const WORK_PER_TOPIC: usize = 8;
/// How often the deadlines of groups are checked.
const GROUP_TICK_US: u64 = 100_000;
/// How long a heartbeat waits for its group to be created.
const AWAIT_GROUP_US: u64 = 3_000_000;
/// Longest name of a client in a heartbeat.
const CLIENT_BYTES_MAX: usize = 255;
/// Maximum bytes of topics and expressions in one subscription.
const SUBSCRIPTION_BYTES_MAX: usize = 64 << 10;
/// Maximum number of heartbeats that wait for their group to be created.
const AWAITING_GROUP_MAX: usize = 4096;

/// Coordinates the consumer groups that belong to this shard, and holds heartbeats for those that
/// do not exist yet.
#[derive(Debug, Default)]
pub(crate) struct GroupCoordinator {
    /// The state of each active group, by id.
    pub(crate) groups: BTreeMap<u32, ConsumerGroupState>,
    /// Heartbeats for groups that are being created, and until when they wait.
    pub(crate) awaiting_group: Vec<(u64, MemberHeartbeat)>,
    /// Consumers behind gateways that use client-side rebalancing, by group name.
    pub(super) client_rebalances: BTreeMap<String, ClientRebalance>,
    /// The highest version that gateways got for a group which has since left `client_rebalances`.
    pub(super) last_gateway_version: u64,
    /// Pending `LockQueues` requests, by group id.
    pub(super) pending_locks: BTreeMap<u32, Vec<PendingLockRequest>>,
    /// The members that most recently left their groups.
    pub(super) departures: LastDepartureByGroup,
    /// Routes of the topics that members subscribe to.
    routes: BTreeMap<String, TopicRoutes>,
    last_tick_us: u64,
    to_reconcile: BTreeSet<u32>,
    pub(super) filter_updates: FilterUpdates,
    /// The `BeginGroup` requests in flight.
    pub(crate) pending_starts: PendingGroupStarts,
}

impl GroupCoordinator {
    pub(crate) fn new(now: Now) -> GroupCoordinator {
        GroupCoordinator { last_tick_us: now.mono_us, ..GroupCoordinator::default() }
    }

    pub(crate) fn handle_heartbeat(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<GroupHeartbeat<'_>>(table)?;
        let heartbeat = read_heartbeat(cx, &request, reply_to)?;
        cx.check_group_shard(&heartbeat.group)?;
        let Some(group) = cx.state.registry.group_named(&heartbeat.group) else {
            return self.create_group_and_wait(cx, heartbeat, out);
        };
        let id = group.id;
        self.apply_heartbeat(cx, id, &heartbeat, out)
    }

    /// Members of all groups after this one, in the order of groups.
    pub(crate) fn members_after(
        &self,
        group: u32,
        member: GroupMemberId,
    ) -> impl Iterator<Item = (u32, GroupMemberId, &GroupMemberState)> {
        self.groups.range(group..).flat_map(move |(&id, state)| {
            let after = if id == group { Excluded(member) } else { Unbounded };
            let members = state.members.range((after, Unbounded));
            members.map(move |(member, state)| (id, *member, state))
        })
    }

    /// Has an unknown group created on first use, or rejects the heartbeat.
    fn create_group_and_wait(
        &mut self,
        cx: &mut ShardContext,
        heartbeat: MemberHeartbeat,
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let name = heartbeat.group.clone();
        if !cx.config.create_groups {
            let text = format!("there is no group {name} on broker {}", cx.config.broker);
            return Err(request_error(Status::UnknownGroup, text));
        }
        cx.check_can_write()?;
        cx.check_group_limit(&name)?;
        if self.awaiting_group.len() >= AWAITING_GROUP_MAX {
            let text = "too many heartbeats wait for groups that are being created";
            return Err(request_error(Status::Busy, text).with_retry_after_ms(200));
        }
        let is_requested = self.awaiting_group.iter().any(|(_, waiting)| waiting.group == name);
        // A member waits only once: its earlier heartbeat is rejected.
        let member = heartbeat.member;
        let earlier =
            self.awaiting_group.iter().position(|(_, h)| h.member == member && h.group == name);
        let earlier = earlier.map(|index| self.awaiting_group.swap_remove(index).1);
        self.awaiting_group.push((now.mono_us + AWAIT_GROUP_US, heartbeat));
        if let Some(earlier) = earlier {
            let reply_to = heartbeat_reply_to(earlier.connection, earlier.correlation);
            cx.reject(reply_to, &group_not_ready_error(), out);
        }
        if !is_requested {
            cx.request_group_creation(&name, out);
        }
        Ok(())
    }

    /// Lets the members that waited for a new group join it.
    pub(crate) fn on_group_created(
        &mut self,
        cx: &mut ShardContext,
        id: u32,
        name: &str,
        out: &mut Outbox,
    ) {
        cx.state.pops.set_attempts_max(id, cx.max_attempts(id));
        self.filter_updates.outdated_groups.insert(id);
        let mut waiting = Vec::new();
        self.awaiting_group.retain(|(_, heartbeat)| {
            let keep = heartbeat.group != *name;
            if !keep {
                waiting.push(heartbeat.clone());
            }
            keep
        });
        for heartbeat in waiting {
            let reply_to = heartbeat_reply_to(heartbeat.connection, heartbeat.correlation);
            if let Err(error) = self.apply_heartbeat(cx, id, &heartbeat, out) {
                cx.reject(reply_to, &error, out);
            }
        }
    }

    pub(super) fn group_state(
        &mut self,
        cx: &mut ShardContext,
        id: u32,
    ) -> &mut ConsumerGroupState {
        let first_version =
            id_base::first_receipt_and_version(cx.log.epoch(), cx.opened_at.wall_ms);
        let grace_end_us = cx.opened_at.mono_us + SESSION_TIMEOUT_MS * 1000;
        self.groups
            .entry(id)
            .or_insert_with(|| ConsumerGroupState::new(id, first_version, grace_end_us))
    }

    fn apply_heartbeat(
        &mut self,
        cx: &mut ShardContext,
        id: u32,
        heartbeat: &MemberHeartbeat,
        out: &mut Outbox,
    ) -> RequestResult {
        let now = cx.now;
        let members_max = cx.config.members;
        let grace_us = cx.config.reconnect_ms * 1000;
        let state = self.group_state(cx, id);
        let before = state.members.len();
        let result = state.apply_heartbeat(heartbeat, now.mono_us, members_max, grace_us);
        let (changed, earlier) = result.map_err(|error| match error {
            HeartbeatRejection::IncompatibleMember(text) => {
                request_error(Status::SubscriptionMismatch, text)
            }
            HeartbeatRejection::RetryAt(at_us) => {
                let text = "a member of another kind has lost its connection and may come back";
                let left_ms = at_us.saturating_sub(now.mono_us) / 1000;
                let retry_after_ms = u32::try_from(left_ms).unwrap_or(u32::MAX).saturating_add(100);
                request_error(Status::NotReady, text).with_retry_after_ms(retry_after_ms)
            }
            HeartbeatRejection::TooManyMembers(max) => request_error(
                Status::TooMany,
                format!("the group has {max} members, the most allowed"),
            ),
        })?;
        if changed {
            for subscription in &heartbeat.subscriptions {
                let topic = subscription.topic.clone();
                if before == 0 || !self.routes.contains_key(&topic) {
                    out.actions.push(Action::WatchRoute { topic });
                }
            }
            self.schedule_rebalance(id, true);
        }
        if let Some(poll) = earlier {
            self.respond_to_heartbeat(cx, id, heartbeat.member, poll, out);
        }
        let topics = heartbeat.subscriptions.iter().map(|s| s.topic.as_str());
        cx.ensure_retry_topic(id, topics, out);
        let Some(state) = self.groups.get_mut(&id) else { return Ok(()) };
        if state.has_revoked_queues(heartbeat.member) {
            self.schedule_rebalance(id, false);
        }
        // What the member owns is known only after the group's queues were reconciled.
        if !self.to_reconcile.contains(&id)
            && let Some(state) = self.groups.get_mut(&id)
            && let Some(poll) = state.take_due_heartbeat(heartbeat.member, now.mono_us)
        {
            self.respond_to_heartbeat(cx, id, heartbeat.member, poll, out);
        }
        Ok(())
    }

    pub(crate) fn handle_leave(
        &mut self,
        cx: &mut ShardContext,
        reply_to: ReplyTo,
        table: &[u8],
        out: &mut Outbox,
    ) -> RequestResult {
        let request = parse_table::<GroupLeave<'_>>(table)?;
        let name = request.group();
        cx.check_group_shard(name)?;
        let member = decode_member_id(request.member());
        let error = request_error(Status::UnknownMember, "the member left the group");
        let waits = |(_, h): &(u64, MemberHeartbeat)| h.member == member && h.group == name;
        if let Some(at) = self.awaiting_group.iter().position(waits) {
            let (_, heartbeat) = self.awaiting_group.swap_remove(at);
            let waiting = heartbeat_reply_to(heartbeat.connection, heartbeat.correlation);
            cx.reject(waiting, &error, out);
        }
        let id = cx.state.registry.group_named(name).map(|group| group.id);
        if let Some(id) = id
            && let Some(state) = self.groups.get_mut(&id)
            && let Some(gone) = state.remove_member(member, cx.now.mono_us)
        {
            if let Some(poll) = gone.pending {
                reject_heartbeat(cx, poll, &error, out);
            }
            record_departure(
                cx,
                &mut self.departures,
                id,
                member,
                &gone,
                MemberLeaveReason::from_wire(request.reason()),
                out,
            );
            self.schedule_rebalance(id, true);
        }
        cx.respond_ok(reply_to, out);
        Ok(())
    }

    /// Schedules a group's reconciliation for the end of the step, or of its cooldown. With
    /// `retarget`, the target assignment is recomputed too.
    pub(super) fn schedule_rebalance(&mut self, id: u32, retarget: bool) {
        if let Some(state) = self.groups.get_mut(&id) {
            state.is_target_stale |= retarget;
            self.to_reconcile.insert(id);
            self.filter_updates.outdated_groups.extend(retarget.then_some(id));
        }
    }

    /// Recomputes a group's target assignment if it is stale. While members are joining it waits.
    /// Returns the number of topics, counted on each broker.
    fn update_target_assignment(&mut self, cx: &mut ShardContext, id: u32) -> usize {
        let Some(state) = self.groups.get_mut(&id) else { return 0 };
        if state.join_window.is_open() || !std::mem::take(&mut state.is_target_stale) {
            return 0;
        }
        let mut placements = Vec::new();
        for topic in state.subscribers.topics() {
            self.collect_placements(cx, &topic, &mut placements);
        }
        let Some(state) = self.groups.get_mut(&id) else { return 0 };
        let rebalance =
            cx.state.registry.group(id).and_then(|it| self.client_rebalances.get_mut(&*it.name));
        let consumers = rebalance.map(|rebalance| {
            rebalance.set_members(state.clustering_members().collect());
            rebalance
                .sorted_consumer_ids()
                .into_iter()
                .map(|(_, member)| member)
                .collect::<Vec<_>>()
        });
        state.compute_target_assignment(&placements, &cx.config.broker, consumers.as_deref());
        for topic in cx.state.registry.moving_topics() {
            let leaving = topic.settings.moves().filter(|it| it.stage >= Stage::Releasing);
            leaving.for_each(|it| {
                state.unassign_moving_queue(QueueId {
                    topic: topic.id,
                    queue: it.local_queue_number,
                })
            });
        }
        placements.len()
    }

    /// Adds the topic's placement on each broker that has it. For this broker the local registry is
    /// used, not the name servers.
    fn collect_placements(
        &self,
        cx: &ShardContext,
        topic: &str,
        placements: &mut Vec<TopicQueuesOnBroker>,
    ) {
        let mut brokers: BTreeMap<&str, TopicQueuesOnBroker> = BTreeMap::new();
        let own = cx.state.registry.topic_named(topic);
        let places = own.map(|own| own.settings.places()).unwrap_or_default();
        for route in self.routes.get(topic).into_iter().flat_map(|routes| &routes.brokers) {
            if route.broker_id == 0 && route.broker != cx.config.broker {
                let entry = TopicQueuesOnBroker {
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
            && own.settings.permission & PERM_READ != 0
        {
            let entry = TopicQueuesOnBroker {
                topic_name: topic.to_owned(),
                broker: cx.config.broker.clone(),
                topic: own.id,
                shards: cx.config.shards,
                queues: own.settings.read_queues,
                places,
            };
            brokers.insert(&cx.config.broker, entry);
        }
        placements.extend(brokers.into_values());
    }

    /// Moves a group towards its target assignment: asks the queues' shards to record new owners,
    /// and responds to members.
    fn reconcile_assignment(&mut self, cx: &mut ShardContext, id: u32, out: &mut Outbox) {
        let now = cx.now;
        let topics = self.update_target_assignment(cx, id);
        let Some(state) = self.groups.get_mut(&id) else { return };
        let work = state.queue_count() + topics * WORK_PER_TOPIC;
        if work > COOLDOWN_QUEUES_MIN {
            state.cooldown_until_us = now.mono_us + work as u64 * COOLDOWN_PER_QUEUE_US;
        }
        let name = cx.state.registry.group(id).map(|group| group.name.clone()).unwrap_or_default();
        for ownership in state.reconcile(now.mono_us, self.client_rebalances.get(&*name)) {
            let QueueId { topic, queue } = ownership.queue;
            let shard = shard_of_queue(topic, queue, cx.config.shards);
            cx.send_to_shard(shard, PeerMessage::Assign(ownership), out);
        }
        let Some(state) = self.groups.get_mut(&id) else { return };
        for (member, poll) in state.take_due_heartbeats(now.mono_us) {
            self.respond_to_heartbeat(cx, id, member, poll, out);
        }
        self.respond_to_gateways(cx, &name, out);
        self.respond_to_locks(cx, id, out);
    }

    fn respond_to_heartbeat(
        &mut self,
        cx: &mut ShardContext,
        id: u32,
        member: GroupMemberId,
        poll: PendingHeartbeat,
        out: &mut Outbox,
    ) {
        let Some(state) = self.groups.get(&id) else { return };
        let Some(found) = state.members.get(&member) else { return };
        let queues: Vec<OwnedQueue> = found
            .assigned_queues
            .iter()
            .map(|(queue, generation)| OwnedQueue::new(queue.topic, queue.queue, *generation, 0))
            .collect();
        let version = found.version;
        let members = state.members.len() as u32;
        let awaits_revocation = found.known_version == 0 && state.awaits_revocation(member);
        let filters_differ =
            state.subscribers.subscriptions_differ() || cx.state.pops.filters.differ_for(id);
        let settings = cx.state.registry.group(id).map(|group| &group.settings);
        let max_attempts = settings.map_or(0, |settings| settings.max_attempts);
        let limits_ordered = settings.is_some_and(|settings| settings.limits_ordered);
        let backoff_ms = settings.map(GroupSettings::backoff_schedule_ms).unwrap_or_default();
        let reconnect_ms = Some(cx.config.reconnect_ms);
        let session_timeout_max_ms = Some(cx.config.session_timeout_ms);
        let reply_to = heartbeat_reply_to(poll.connection, poll.correlation);
        cx.respond(reply_to, out, |fbb| {
            let queues = Some(fbb.create_vector(&queues));
            let args = GroupHeartbeatAnswerArgs {
                group: id,
                version,
                queues,
                members,
                max_attempts,
                limits_ordered,
                awaits_revocation,
                backoff_ms: Some(fbb.create_vector(&backoff_ms)),
                reconnect_ms,
                session_timeout_max_ms,
                filters_differ,
            };
            GroupHeartbeatAnswer::create(fbb, &args)
        });
    }

    /// Reconciles all groups that have changed: once per step, however many changes there were.
    pub(crate) fn reconcile_all(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        while let Some(id) = self.filter_updates.outdated_groups.pop_first() {
            let Some(group) = cx.state.registry.group(id) else { continue };
            let of_gateways = self.client_rebalances.get(&*group.name).into_iter();
            // Broadcasting members commit nothing.
            let state = self.groups.get(&id).filter(|it| it.clustering_members().next().is_some());
            let of_members = state.into_iter().flat_map(|it| it.subscribers.present());
            let all = of_members.chain(of_gateways.flat_map(ClientRebalance::subscriptions));
            self.filter_updates.send(cx, id, all, out);
        }
        let mut cooling_down = BTreeSet::new();
        while let Some(id) = self.to_reconcile.pop_first() {
            match self.groups.get(&id) {
                Some(state) if now.mono_us < state.cooldown_until_us => _ = cooling_down.insert(id),
                _ => self.reconcile_assignment(cx, id, out),
            }
        }
        self.to_reconcile = cooling_down;
    }

    /// A queue's shard has recorded an ownership that was `accepted`, or reports the one that it has.
    pub(crate) fn on_ownership_recorded(
        &mut self,
        cx: &ShardContext,
        ownership: &QueueOwnership,
        accepted: bool,
    ) {
        if let Some(state) = self.groups.get_mut(&ownership.group) {
            if !accepted {
                state.restore_lock_lease(ownership, cx.now.mono_us);
            }
            state.on_ownership_recorded(ownership);
            if ownership.member == 0
                && let Some(group) = cx.state.registry.group(ownership.group)
                && let Some(rebalance) = self.client_rebalances.get_mut(&*group.name)
            {
                rebalance.record_release();
            }
            self.to_reconcile.insert(ownership.group);
        }
    }

    /// Restores the owner of a queue, which the queue's shard reports at startup.
    pub(crate) fn restore_owner(&mut self, cx: &mut ShardContext, ownership: &QueueOwnership) {
        let state = self.group_state(cx, ownership.group);
        state.restore_lock_lease(ownership, cx.now.mono_us);
        state.restore_owner(ownership);
        self.to_reconcile.insert(ownership.group);
    }

    /// Stores a topic's routes from the name servers. Returns `false` if they are known already.
    pub(crate) fn update_routes(&mut self, routes: TopicRoutes) -> bool {
        let topic = routes.topic.clone();
        if self.routes.get(&topic) == Some(&routes) {
            return false;
        }
        self.routes.insert(topic.clone(), routes);
        self.on_topic_changed(&topic);
        true
    }

    /// Schedules a rebalance of the groups that subscribe to a topic.
    pub(crate) fn on_topic_changed(&mut self, topic: &str) {
        let affected: Vec<u32> = self
            .groups
            .iter()
            .filter(|(_, state)| state.subscribers.has_topic(topic))
            .map(|(id, _)| *id)
            .collect();
        affected.into_iter().for_each(|id| self.schedule_rebalance(id, true));
    }

    /// Drops the ownerships of a deleted topic's queues.
    pub(crate) fn on_topic_deleted(&mut self, topic: u32) {
        let affected = self.groups.iter_mut().filter_map(|(id, state)| {
            let had_some = state.remove_topic(topic);
            had_some.then_some(*id)
        });
        let affected: Vec<u32> = affected.collect();
        affected.into_iter().for_each(|id| self.schedule_rebalance(id, true));
    }

    /// Drops a deleted group, and rejects its pending requests.
    pub(crate) fn on_group_deleted(&mut self, cx: &mut ShardContext, id: u32, out: &mut Outbox) {
        let error = request_error(Status::UnknownGroup, "the group was deleted");
        self.pending_starts.abort_group_starts(cx, Some(id), &error, out);
        self.abort_lock_requests(cx, Some(id), &error, out);
        self.filter_updates.forget_group(id);
        let Some(mut state) = self.groups.remove(&id) else { return };
        for member in state.members.values_mut() {
            if let Some(poll) = member.pending.take() {
                reject_heartbeat(cx, poll, &error, out);
            }
        }
    }

    pub(crate) fn next_wake(&self) -> Option<u64> {
        if self.groups.is_empty()
            && self.awaiting_group.is_empty()
            && self.client_rebalances.is_empty()
        {
            return None;
        }
        let cooldown_ends = self.to_reconcile.iter().filter_map(|id| self.groups.get(id));
        let cooldown_ends = cooldown_ends.map(|state| state.cooldown_until_us);
        cooldown_ends.chain([self.last_tick_us + GROUP_TICK_US]).min()
    }

    /// Checks deadlines: silent members, queues to revoke, heartbeats that are due.
    pub(crate) fn tick(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let now = cx.now;
        if now.mono_us < self.last_tick_us + GROUP_TICK_US {
            return;
        }
        self.last_tick_us = now.mono_us;
        self.pending_starts.expire_group_starts(cx, out);
        self.tick_gateways(cx, out);
        let mut timed_out = Vec::new();
        self.awaiting_group.retain(|(due, heartbeat)| {
            let keep = now.mono_us < *due;
            if !keep {
                timed_out.push(heartbeat_reply_to(heartbeat.connection, heartbeat.correlation));
            }
            keep
        });
        for reply_to in timed_out {
            cx.reject(reply_to, &group_not_ready_error(), out);
        }
        let ids: Vec<u32> = self.groups.keys().copied().collect();
        for id in ids {
            self.respond_to_locks(cx, id, out);
            let Some(state) = self.groups.get_mut(&id) else { continue };
            let expired = state.expired_members(now.mono_us, cx.config.reconnect_ms * 1000);
            for member in &expired {
                for owned in state.ownerships_of(*member) {
                    let shard =
                        shard_of_queue(owned.queue.topic, owned.queue.queue, cx.config.shards);
                    cx.send_to_shard(shard, PeerMessage::OwnerVanished(owned), out);
                }
                if let Some(gone) = state.remove_member(*member, now.mono_us) {
                    record_departure(
                        cx,
                        &mut self.departures,
                        id,
                        *member,
                        &gone,
                        MemberLeaveReason::Lost,
                        out,
                    );
                }
            }
            let has_changed = state.join_window.close_if_due(now.mono_us)
                | state.subscribers.forget_absent(now.mono_us)
                | !expired.is_empty();
            if state.leases.expire(now.mono_us) || has_changed || state.is_rebalancing() {
                self.schedule_rebalance(id, has_changed);
                continue;
            }
            let ready = state.take_due_heartbeats(now.mono_us);
            let is_idle = state.is_idle(now.mono_us);
            for (member, poll) in ready {
                self.respond_to_heartbeat(cx, id, member, poll, out);
            }
            if is_idle {
                self.groups.remove(&id);
            }
        }
    }

    /// Rejects all pending group requests because the shard stops; their clients retry.
    pub(crate) fn abort_all(&mut self, cx: &mut ShardContext, out: &mut Outbox) {
        let text = format!("broker {} is stopping", cx.config.broker);
        let error = request_error(Status::NotReady, text).with_retry_after_ms(500);
        self.pending_starts.abort_group_starts(cx, None, &error, out);
        self.abort_gateway_polls(cx, &error, out);
        self.abort_lock_requests(cx, None, &error, out);
        let mut poll: Vec<PendingHeartbeat> = Vec::new();
        for state in self.groups.values_mut() {
            poll.extend(state.members.values_mut().filter_map(|member| member.pending.take()));
        }
        for poll in poll {
            reject_heartbeat(cx, poll, &error, out);
        }
        for (_, heartbeat) in std::mem::take(&mut self.awaiting_group) {
            let reply_to = heartbeat_reply_to(heartbeat.connection, heartbeat.correlation);
            cx.reject(reply_to, &error, out);
        }
    }
}

fn read_heartbeat(
    cx: &mut ShardContext,
    request: &GroupHeartbeat<'_>,
    reply_to: ReplyTo,
) -> Result<MemberHeartbeat, RequestError> {
    let group = request.group();
    names::check_group(group).map_err(|e| request_error(Status::BadName, e.to_string()))?;
    let member = decode_member_id(request.member());
    if member == 0 || member == PAUSED_OWNER || is_lock_holder(member) {
        return Err(request_error(Status::BadRequest, "the heartbeat names no member"));
    }
    let subscriptions = request.subscriptions().unwrap_or_default();
    let held = request.held().unwrap_or_default();
    if subscriptions.len() > SUBSCRIPTIONS_MAX || held.len() > QUEUES_PER_REQUEST_MAX {
        let text = format!(
            "{} subscriptions and {} held queues; at most {SUBSCRIPTIONS_MAX} and {QUEUES_PER_REQUEST_MAX} are allowed",
            subscriptions.len(),
            held.len()
        );
        return Err(request_error(Status::TooMany, text));
    }
    let client = request.client().unwrap_or_default();
    let texts: usize =
        subscriptions.iter().map(|s| s.topic().len() + s.expression().map_or(0, str::len)).sum();
    if client.len() > CLIENT_BYTES_MAX || texts > SUBSCRIPTION_BYTES_MAX {
        let text = format!(
            "the client's name has {} bytes and the subscriptions {texts}; at most {CLIENT_BYTES_MAX} and {SUBSCRIPTION_BYTES_MAX} are allowed",
            client.len()
        );
        return Err(request_error(Status::TooMany, text));
    }
    let listed = subscriptions.iter().map(|it| read_subscription(cx, &it));
    let mut listed = listed.collect::<Result<Vec<_>, _>>()?;
    listed.sort();
    let timeout = match u64::from(request.session_timeout_ms()) {
        0 => SESSION_TIMEOUT_MS,
        given => given,
    };
    let longest = cx.config.session_timeout_ms.max(SESSION_TIMEOUT_MS_MIN);
    Ok(MemberHeartbeat {
        group: group.to_owned(),
        member,
        client: client.to_owned(),
        model: request.model().0,
        longest_running: request.longest().copied(),
        blocked_bytes: request.blocked_bytes(),
        subscriptions: listed,
        requires_same_subscriptions: request.requires_same_subscriptions(),
        session_timeout_us: timeout.clamp(SESSION_TIMEOUT_MS_MIN, longest) * 1000,
        known_version: request.known_version(),
        wait_us: u64::from(request.wait_ms().min(LONG_POLL_MS_MAX)) * 1000,
        held_queues: held
            .iter()
            .map(|queue| QueueId { topic: queue.topic(), queue: queue.queue() })
            .collect(),
        connection: reply_to.connection,
        correlation: reply_to.correlation,
    })
}

fn reject_heartbeat(
    cx: &mut ShardContext,
    poll: PendingHeartbeat,
    error: &RequestError,
    out: &mut Outbox,
) {
    cx.reject(heartbeat_reply_to(poll.connection, poll.correlation), error, out);
}

fn group_not_ready_error() -> RequestError {
    let text = "the group is still being created";
    request_error(Status::NotReady, text).with_retry_after_ms(500)
}

fn heartbeat_reply_to(connection: u64, correlation: u64) -> ReplyTo {
    ReplyTo { connection, correlation, opcode: Opcode::GroupHeartbeat.code(), one_way: false }
}
