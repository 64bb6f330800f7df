//! One group on one broker: its members, and which of this broker's queues each of them owns.
//!
//! This state lives on the group's shard. The queue's shard decides: an ownership takes effect once
//! that shard has made it durable, and only then it is reported to the new owner
//! (promise: one-owner).
//!
//! A queue passes from one member to another in these steps:
//! - it is missing from the next heartbeat response to its owner;
//! - the owner commits and releases the queue, by a heartbeat that confirms this response and no
//!   longer holds the queue. A queue is also free when its owner leaves or is silent for its
//!   session timeout;
//! - the queue's shard records the new owner under the next generation;
//! - the new owner gets the queue in its heartbeat response.
//!
//! Consumers behind gateways may share the group ([`ClientRebalance`]). Their queues have no owner.
//! Such a queue goes to a member when they have released it, and back to them as to another member.
//! A queue that one of them has locked ([`QueueLockLeases`]) is owned by that holder until its
//! lease ends.
//!
//! A member whose connection closed has usually exited. So it has only a short grace period to
//! reconnect, not its whole session timeout.
//!
//! The caller decides when to examine all queues ([`ConsumerGroupState::reconcile`]): not for each
//! heartbeat, as most change nothing.

use crate::groups::assignment::{TopicQueuesOnBroker, assign_queues};
use crate::groups::averagely::assign_averagely;
use crate::groups::client_rebalance::ClientRebalance;
use crate::groups::join_window::JoinWindow;
use crate::groups::leases::QueueLockLeases;
use crate::groups::long_poll::PendingHeartbeat;
use crate::groups::subscriptions::{
    MayReadTopicByVariant, MembersBySubscriptions, TopicSubscription, VARIANTS_MAX,
    subscribes_to_retry_topic,
};
use crate::interface::ConnectionId;
use crate::peer::{GroupMemberId, QueueId, QueueOwnership};
use ringmq_schema::consume::{FilterKind, RunningMessage};
use ringmq_schema::limits::LOCK_AFTER_START_MS;
use ringmq_schema::placement::{PAUSED_OWNER, is_lock_holder};
use std::collections::{BTreeMap, BTreeSet};

/// A decoded heartbeat of a group member.
#[derive(Debug, Clone)]
pub(crate) struct MemberHeartbeat {
    pub(crate) group: String,
    pub(crate) member: GroupMemberId,
    pub(super) client: String,
    pub(crate) model: u8,
    pub(super) longest_running: Option<RunningMessage>,
    pub(super) blocked_bytes: u64,
    /// Sorted by topic.
    pub(super) subscriptions: Vec<TopicSubscription>,
    pub(super) requires_same_subscriptions: bool,
    pub(super) session_timeout_us: u64,
    pub(super) known_version: u64,
    pub(crate) wait_us: u64,
    pub(crate) held_queues: BTreeSet<QueueId>,
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
}

#[derive(Debug)]
pub(crate) struct GroupMemberState {
    pub(crate) client: String,
    pub(crate) model: u8,
    pub(crate) subscriptions: Vec<TopicSubscription>,
    /// The message that its listeners have worked on for longest, as its last heartbeat said.
    pub(super) longest_running: Option<RunningMessage>,
    pub(super) blocked_bytes: u64,
    pub(super) session_timeout_us: u64,
    pub(super) last_seen_us: u64,
    /// Connection of its last heartbeat, and when that closed.
    pub(crate) connection: ConnectionId,
    closed_us: Option<u64>,
    pub(crate) pending: Option<PendingHeartbeat>,
    /// Version of `queues`: grows with each change.
    pub(crate) version: u64,
    pub(super) known_version: u64,
    held_queues: BTreeSet<QueueId>,
    /// Queues that it may consume, with their generations.
    pub(crate) assigned_queues: Vec<(QueueId, u32)>,
    /// Some of its queues are being revoked: its next heartbeat may release them.
    has_revoked_queues: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum OwnershipPhase {
    /// The queue's shard has recorded this owner.
    Settled,
    /// Left out of the owner's responses from `version` on; 0: the next response will leave it out.
    /// Without an owner: gateways are told from `version` on that the queue goes to a member.
    Revoking { since_us: u64, version: u64 },
    /// The queue's shard was asked to record this owner.
    Assigning,
}

#[derive(Debug, Clone, Copy)]
struct QueueOwner {
    member: GroupMemberId,
    generation: u32,
    phase: OwnershipPhase,
}

/// One consumer group on one broker: its members, and the current and target owner of each queue.
#[derive(Debug)]
pub(crate) struct ConsumerGroupState {
    pub(crate) id: u32,
    pub(crate) members: BTreeMap<GroupMemberId, GroupMemberState>,
    pub(super) subscribers: MembersBySubscriptions,
    owners: BTreeMap<QueueId, QueueOwner>,
    target_assignment: BTreeMap<QueueId, GroupMemberId>,
    /// Queue locks, which take precedence over `target_assignment`.
    pub(super) leases: QueueLockLeases,
    version: u64,
    /// Until then, owners known from the log may return and keep their queues.
    grace_end_us: u64,
    /// Members that left, to which the grace period after a restart no longer applies.
    departed: BTreeSet<GroupMemberId>,
    pub(super) join_window: JoinWindow,
    /// Some queue is being handed over to its next owner, which may depend on a timeout.
    is_rebalancing: bool,
    /// The queues must be assigned again, once no more members are joining.
    pub(super) is_target_stale: bool,
    /// The group is not reconciled again before this time.
    pub(super) cooldown_until_us: u64,
}

/// Why a heartbeat is rejected.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum HeartbeatRejection {
    /// Another member is another kind of consumer, or too many subscriptions differ.
    IncompatibleMember(String),
    /// A member whose connection closed is another kind of consumer. By this time it has returned or
    /// is removed.
    RetryAt(u64),
    TooManyMembers(usize),
}

impl ConsumerGroupState {
    /// `first_version` must be above all versions that earlier incarnations of the broker gave out.
    pub(crate) fn new(id: u32, first_version: u64, grace_end_us: u64) -> ConsumerGroupState {
        ConsumerGroupState {
            id,
            members: BTreeMap::new(),
            subscribers: MembersBySubscriptions::default(),
            owners: BTreeMap::new(),
            target_assignment: BTreeMap::new(),
            leases: QueueLockLeases::default(),
            version: first_version,
            grace_end_us,
            departed: BTreeSet::new(),
            join_window: JoinWindow::default(),
            is_rebalancing: true,
            is_target_stale: false,
            cooldown_until_us: 0,
        }
    }

    /// Whether a member may still fetch from a revoked queue, and skip what another one wants.
    pub(super) fn awaits_revocation(&self, requester: GroupMemberId) -> bool {
        let is_unaware = |(member, state): (&GroupMemberId, &GroupMemberState)| {
            *member != requester && state.has_revoked_queues && state.known_version < state.version
        };
        self.subscribers.subscriptions_differ()
            && (self.is_target_stale || self.members.iter().any(is_unaware))
    }

    /// Number of queues that [`ConsumerGroupState::reconcile`] examines.
    pub(crate) fn queue_count(&self) -> usize {
        self.owners.len().max(self.target_assignment.len())
    }

    /// Whether the group must be reconciled again as time passes.
    pub(crate) fn is_rebalancing(&self) -> bool {
        self.is_rebalancing
    }

    /// Whether queues of the member are being revoked, so that its heartbeat may have released
    /// them.
    pub(super) fn has_revoked_queues(&self, member: GroupMemberId) -> bool {
        self.members.get(&member).is_some_and(|state| state.has_revoked_queues)
    }

    /// Applies a heartbeat. Returns whether the members or their topics changed, and an earlier
    /// heartbeat of this member that still waits for its response.
    pub(crate) fn apply_heartbeat(
        &mut self,
        heartbeat: &MemberHeartbeat,
        now_us: u64,
        members_max: usize,
        grace_us: u64,
    ) -> Result<(bool, Option<PendingHeartbeat>), HeartbeatRejection> {
        self.check_heartbeat(heartbeat, members_max, grace_us)?;
        let mut changed = false;
        let version = self.version + 1;
        let state = self.members.entry(heartbeat.member).or_insert_with(|| {
            changed = true;
            GroupMemberState {
                client: String::new(),
                model: 0,
                subscriptions: Vec::new(),
                longest_running: None,
                blocked_bytes: 0,
                session_timeout_us: 0,
                last_seen_us: now_us,
                connection: heartbeat.connection,
                closed_us: None,
                pending: None,
                version,
                known_version: 0,
                held_queues: BTreeSet::new(),
                assigned_queues: Vec::new(),
                has_revoked_queues: false,
            }
        });
        if changed {
            self.version = version;
        }
        let is_new = changed;
        if is_new || state.subscriptions != heartbeat.subscriptions {
            changed = true;
            self.subscribers.set(heartbeat.member, &heartbeat.subscriptions);
            state.subscriptions.clone_from(&heartbeat.subscriptions);
        }
        state.client.clone_from(&heartbeat.client);
        state.model = heartbeat.model;
        state.longest_running = heartbeat.longest_running;
        state.blocked_bytes = heartbeat.blocked_bytes;
        state.session_timeout_us = heartbeat.session_timeout_us;
        state.last_seen_us = now_us;
        (state.connection, state.closed_us) = (heartbeat.connection, None);
        state.known_version = heartbeat.known_version;
        state.held_queues.clone_from(&heartbeat.held_queues);
        let earlier = state.pending.replace(PendingHeartbeat {
            connection: heartbeat.connection,
            correlation: heartbeat.correlation,
            due_us: now_us + heartbeat.wait_us,
        });
        if self.subscribers.subscriptions_differ() {
            // Owners may be skipping messages that this member wants.
            self.join_window.close();
        } else if is_new && self.members.len() > 1 {
            // The first member gets its queues at once. Those that follow are likely to be several.
            self.join_window.record_join(now_us);
        }
        Ok((changed, earlier))
    }

    fn check_heartbeat(
        &self,
        heartbeat: &MemberHeartbeat,
        members_max: usize,
        grace_us: u64,
    ) -> Result<(), HeartbeatRejection> {
        // All others are of the same kind, so one of them is enough: one with an open
        // connection if there is any.
        let others = self.members.iter().filter(|(member, _)| **member != heartbeat.member);
        if let Some((member, state)) = others.min_by_key(|(_, state)| state.closed_us)
            && (state.model != heartbeat.model
                || subscribes_to_retry_topic(&state.subscriptions, &heartbeat.group)
                    != subscribes_to_retry_topic(&heartbeat.subscriptions, &heartbeat.group))
        {
            if state.closed_us.is_some() {
                let ends =
                    self.members.values().filter_map(|state| state.removal_time_us(grace_us)).max();
                return Err(HeartbeatRejection::RetryAt(ends.unwrap_or(0)));
            }
            return Err(HeartbeatRejection::IncompatibleMember(format!(
                "member {:032x} ({}) subscribes to {}, but member {member:032x} ({}) to {}: all \
                 members of group {} must be of one kind: push, pull or broadcasting",
                heartbeat.member,
                heartbeat.client,
                format_subscriptions(&heartbeat.subscriptions),
                state.client,
                format_subscriptions(&state.subscriptions),
                heartbeat.group,
            )));
        }
        if heartbeat.requires_same_subscriptions
            && !self.members.contains_key(&heartbeat.member)
            && let Some(other) = self.members.values().find(|other| {
                other.closed_us.is_none() && other.subscriptions != heartbeat.subscriptions
            })
        {
            return Err(HeartbeatRejection::IncompatibleMember(format!(
                "member {} of group {} subscribes to {}, and not to {}",
                other.client,
                heartbeat.group,
                format_subscriptions(&other.subscriptions),
                format_subscriptions(&heartbeat.subscriptions),
            )));
        }
        if !self.subscribers.is_within_variant_limit(&heartbeat.subscriptions) {
            return Err(HeartbeatRejection::IncompatibleMember(format!(
                "the members of group {} have {VARIANTS_MAX} different subscriptions, the most \
                 allowed, and none is {}: stop the oldest version first",
                heartbeat.group,
                format_subscriptions(&heartbeat.subscriptions),
            )));
        }
        if self.members.len() >= members_max && !self.members.contains_key(&heartbeat.member) {
            return Err(HeartbeatRejection::TooManyMembers(members_max));
        }
        Ok(())
    }

    /// The queues that a member owns, also those that it is releasing.
    pub(super) fn ownerships_of(&self, member: GroupMemberId) -> Vec<QueueOwnership> {
        let owned = self.owners.iter().filter(|(_, owner)| owner.member == member);
        let group = self.id;
        owned
            .map(|(queue, it)| QueueOwnership {
                group,
                queue: *queue,
                member,
                generation: it.generation,
            })
            .collect()
    }

    /// Removes a member and returns its state.
    pub(crate) fn remove_member(
        &mut self,
        member: GroupMemberId,
        now_us: u64,
    ) -> Option<GroupMemberState> {
        self.departed.insert(member);
        self.join_window.close();
        self.subscribers.remove(member, now_us);
        self.members.remove(&member)
    }

    /// Members that were silent for longer than their session timeout, or than the grace period
    /// after their connection closed.
    pub(crate) fn expired_members(&self, now_us: u64, grace_us: u64) -> Vec<GroupMemberId> {
        self.members
            .iter()
            .filter(|(_, state)| {
                let has_timed_out = now_us > state.last_seen_us + state.session_timeout_us;
                let is_gone = state.removal_time_us(grace_us).is_some_and(|at| now_us > at);
                state.pending.is_none() && (has_timed_out || is_gone)
            })
            .map(|(member, _)| *member)
            .collect()
    }

    /// Drops the pending heartbeats of a closed connection, and starts the grace period of its
    /// members.
    pub(crate) fn on_connection_closed(&mut self, connection: ConnectionId, now_us: u64) {
        for state in self.members.values_mut().filter(|state| state.connection == connection) {
            if state.pending.take().is_some() {
                state.last_seen_us = now_us;
            }
            state.closed_us.get_or_insert(now_us);
        }
    }

    /// The members in clustering mode. Broadcasting members read all queues.
    pub(super) fn clustering_members(&self) -> impl Iterator<Item = GroupMemberId> {
        self.members.iter().filter(|(_, state)| state.model == 0).map(|(member, _)| *member)
    }

    /// Recomputes the target assignment. `placements` is sorted by topic and broker. With
    /// client-side rebalancing, `consumers` lists all consumers of the group, including members, in
    /// the order of their ids.
    pub(super) fn compute_target_assignment(
        &mut self,
        placements: &[TopicQueuesOnBroker],
        broker: &str,
        consumers: Option<&[Option<GroupMemberId>]>,
    ) {
        self.target_assignment.clear();
        if self.clustering_members().next().is_none() {
            return;
        }
        let mut parts: BTreeMap<MayReadTopicByVariant, Vec<TopicQueuesOnBroker>> = BTreeMap::new();
        for topic in placements.chunk_by(|a, b| a.topic_name == b.topic_name) {
            let reading = self.subscribers.eligible_variants(&topic[0].topic_name);
            parts.entry(reading).or_default().extend_from_slice(topic);
        }
        for (reading, placements) in parts {
            let readers = self.subscribers.eligible_members(&reading);
            if readers == [PAUSED_OWNER] {
                // The conflicting members are back, so the pause can end as soon as they leave.
                self.departed.insert(PAUSED_OWNER);
            }
            let owners = match consumers {
                Some(consumers) => assign_averagely(&placements, consumers),
                None => assign_queues(&placements, &readers),
            };
            for ((index, queue), mut member) in owners {
                // Consumers of gateways leave a share to every member, also to one that may not read.
                if readers.binary_search(&member).is_err() {
                    member = readers[queue as usize % readers.len()];
                }
                if placements[index].broker == broker {
                    self.target_assignment
                        .insert(QueueId { topic: placements[index].topic, queue }, member);
                }
            }
        }
    }

    /// Removes a queue that is about to move from the target assignment, so that its owner commits
    /// and releases it.
    pub(super) fn unassign_moving_queue(&mut self, queue: QueueId) {
        self.target_assignment.remove(&queue);
    }

    /// Whether a holder has the lease of a queue, or may get it: no member has the queue or waits for it.
    pub(super) fn may_lock(&self, queue: QueueId, holder: GroupMemberId) -> bool {
        let is_members = |owner: &QueueOwner| owner.member != 0 && !is_lock_holder(owner.member);
        match self.leases.holder(queue) {
            Some(other) => other == holder,
            None => {
                !self.target_assignment.contains_key(&queue)
                    && !self.owners.get(&queue).is_some_and(is_members)
            }
        }
    }

    /// Whether the queue's shard has this holder as the owner, and is not asked for another.
    pub(super) fn has_locked(&self, queue: QueueId, holder: GroupMemberId) -> bool {
        let owner = self.owners.get(&queue);
        owner.is_some_and(|owner| owner.member == holder && owner.phase == OwnershipPhase::Settled)
    }

    /// Restores the lease of a lock holder that a queue's shard reports as its owner, perhaps from
    /// before a restart: its consumer may still rely on the lock.
    pub(super) fn restore_lock_lease(&mut self, ownership: &QueueOwnership, now_us: u64) {
        let QueueOwnership { queue, member, generation, .. } = *ownership;
        let is_superseded =
            |known: &QueueOwner| known.member != member && known.generation < generation;
        if is_lock_holder(member) && self.owners.get(&queue).is_none_or(is_superseded) {
            self.leases.set(queue, member, now_us + LOCK_AFTER_START_MS * 1000, None);
        }
    }

    /// Restores the owner of a queue, which the queue's shard reports at startup.
    pub(crate) fn restore_owner(&mut self, ownership: &QueueOwnership) {
        let phase = OwnershipPhase::Settled;
        let QueueOwnership { queue, member, generation, .. } = *ownership;
        let owner = self.owners.entry(queue).or_insert(QueueOwner { member, generation, phase });
        if generation > owner.generation {
            *owner = QueueOwner { member, generation, phase };
        }
    }

    /// A queue's shard has made an ownership durable, or has a newer one.
    pub(crate) fn on_ownership_recorded(&mut self, ownership: &QueueOwnership) {
        let QueueOwnership { queue, member, generation, .. } = *ownership;
        if self.owners.get(&queue).is_none_or(|owner| generation >= owner.generation) {
            self.owners
                .insert(queue, QueueOwner { member, generation, phase: OwnershipPhase::Settled });
        }
    }

    /// Moves queues towards their next owners, as far as possible. Returns the ownerships that the
    /// queues' shards are asked to record. Members whose assignment changed get a new version.
    pub(super) fn reconcile(
        &mut self,
        now_us: u64,
        rebalance: Option<&ClientRebalance>,
    ) -> Vec<QueueOwnership> {
        let mut assign = Vec::new();
        let mut queues: BTreeSet<QueueId> = self.target_assignment.keys().copied().collect();
        queues.extend(self.owners.keys().copied().chain(self.leases.queues()));
        self.is_rebalancing = now_us < self.grace_end_us;
        for queue in queues {
            let holder = self.leases.holder(queue);
            let target =
                holder.or_else(|| self.target_assignment.get(&queue).copied()).unwrap_or(0);
            // Consumers of gateways leave a queue to each other by their own rules.
            let rebalance = rebalance.filter(|_| holder.is_none());
            let fresh = QueueOwner { member: 0, generation: 0, phase: OwnershipPhase::Settled };
            let mut owner = self.owners.get(&queue).copied().unwrap_or(fresh);
            if owner.phase == OwnershipPhase::Assigning {
                // Its shard has not responded yet.
                continue;
            }
            if owner.member == target {
                owner.phase = OwnershipPhase::Settled;
            } else if self.is_released_by_owner(&mut owner, queue, now_us, rebalance) {
                owner.phase = OwnershipPhase::Assigning;
                assert_eq!(
                    is_lock_holder(target),
                    holder.is_some(),
                    "a lock is granted only with a lease"
                );
                let generation = owner.generation + 1;
                assign.push(QueueOwnership { group: self.id, queue, member: target, generation });
            } else {
                self.is_rebalancing = true;
            }
            self.owners.insert(queue, owner);
        }
        if now_us >= self.grace_end_us {
            self.departed.clear();
        }
        self.refresh_assignments();
        assign
    }

    /// Whether the owner has released the queue, or has to.
    fn is_released_by_owner(
        &self,
        owner: &mut QueueOwner,
        queue: QueueId,
        now_us: u64,
        rebalance: Option<&ClientRebalance>,
    ) -> bool {
        if owner.member == 0 {
            // Consumers that are no members may be reading it.
            let Some(rebalance) = rebalance else { return true };
            let (since_us, version) = match owner.phase {
                OwnershipPhase::Revoking { since_us, version } => (since_us, version),
                _ => (now_us, rebalance.version),
            };
            owner.phase = OwnershipPhase::Revoking { since_us, version };
            return rebalance.has_released(queue, since_us, version, now_us);
        }
        if is_lock_holder(owner.member) {
            // Otherwise it would be the target.
            return true;
        }
        let Some(state) = self.members.get(&owner.member) else {
            return now_us >= self.grace_end_us || self.departed.contains(&owner.member);
        };
        match owner.phase {
            OwnershipPhase::Revoking { since_us, version } => {
                let is_notified = version != 0 && state.known_version >= version;
                let is_released = is_notified && !state.held_queues.contains(&queue);
                is_released || now_us > since_us + state.session_timeout_us
            }
            _ if self.join_window.is_open() => false,
            _ => {
                owner.phase = OwnershipPhase::Revoking { since_us: now_us, version: 0 };
                false
            }
        }
    }

    fn refresh_assignments(&mut self) {
        let mut settled: BTreeMap<GroupMemberId, Vec<(QueueId, u32)>> = BTreeMap::new();
        for (queue, owner) in &self.owners {
            if owner.phase == OwnershipPhase::Settled {
                settled.entry(owner.member).or_default().push((*queue, owner.generation));
            }
        }
        for (member, state) in &mut self.members {
            assert!(*member != 0 && *member != PAUSED_OWNER, "reserved ids are refused");
            let queues = settled.remove(member).unwrap_or_default();
            if queues != state.assigned_queues {
                // Generation 0 would commit without the check of ownership.
                assert!(
                    queues.iter().all(|(_, generation)| *generation > 0),
                    "an owner was recorded"
                );
                self.version += 1;
                state.version = self.version;
                state.assigned_queues = queues;
            }
        }
        self.members.values_mut().for_each(|state| state.has_revoked_queues = false);
        for owner in self.owners.values_mut() {
            if let OwnershipPhase::Revoking { version, .. } = &mut owner.phase
                && let Some(state) = self.members.get_mut(&owner.member)
            {
                state.has_revoked_queues = true;
                if *version == 0 {
                    *version = state.version;
                }
            }
        }
        // Forget queues that have no owner and need none. Their shard remembers the generation.
        let needs_owner = |queue| {
            self.target_assignment.contains_key(&queue) || self.leases.holder(queue).is_some()
        };
        self.owners.retain(|queue, owner| {
            owner.member != 0 || owner.phase != OwnershipPhase::Settled || needs_owner(*queue)
        });
    }

    /// Removes and returns the waiting heartbeats whose response is due.
    pub(super) fn take_due_heartbeats(
        &mut self,
        now_us: u64,
    ) -> Vec<(GroupMemberId, PendingHeartbeat)> {
        let members = self.members.iter_mut();
        members
            .filter_map(|(member, state)| Some((*member, state.take_due_heartbeat(now_us)?)))
            .collect()
    }

    /// Removes and returns the member's waiting heartbeat, if its response is due.
    pub(super) fn take_due_heartbeat(
        &mut self,
        member: GroupMemberId,
        now_us: u64,
    ) -> Option<PendingHeartbeat> {
        self.members.get_mut(&member)?.take_due_heartbeat(now_us)
    }

    /// Forgets the queues of a deleted topic; returns whether there were any.
    pub(crate) fn remove_topic(&mut self, topic: u32) -> bool {
        let before = self.owners.len() + self.target_assignment.len();
        self.owners.retain(|queue, _| queue.topic != topic);
        self.target_assignment.retain(|queue, _| queue.topic != topic);
        self.leases.remove_topic(topic);
        self.owners.len() + self.target_assignment.len() < before
    }

    /// Whether this state can be dropped: the group has no members and nothing is in flight.
    pub(crate) fn is_idle(&self, now_us: u64) -> bool {
        self.members.is_empty()
            && self.subscribers.is_empty()
            && self.leases.is_empty()
            && now_us >= self.grace_end_us
            && self.owners.values().all(|o| o.member == 0 && o.phase == OwnershipPhase::Settled)
    }
}

impl GroupMemberState {
    /// About how many bytes it takes in a list of clients.
    pub(crate) fn listed_bytes(&self) -> usize {
        let subscriptions = self.subscriptions.iter();
        let texts = subscriptions.map(|s| size_of_val(s) + s.topic.len() + s.expression.len());
        self.client.len() + texts.sum::<usize>() + self.assigned_queues.len() * size_of::<u32>()
    }

    /// When a member whose connection closed is removed.
    fn removal_time_us(&self, grace_us: u64) -> Option<u64> {
        Some(self.closed_us? + grace_us)
    }

    fn take_due_heartbeat(&mut self, now_us: u64) -> Option<PendingHeartbeat> {
        let pending = self.pending?;
        if self.version == self.known_version && now_us < pending.due_us {
            return None;
        }
        self.pending = None;
        self.last_seen_us = now_us;
        Some(pending)
    }
}

fn format_subscriptions(subscriptions: &[TopicSubscription]) -> String {
    let each = subscriptions.iter().map(|s| {
        let kind = if s.kind == FilterKind::Sql92.0 { "SQL: " } else { "" };
        format!("{} ({kind}{})", s.topic, s.expression)
    });
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
pub(super) mod tests;
