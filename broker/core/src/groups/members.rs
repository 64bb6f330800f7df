//! One group on one broker: its members, and which of this broker's queues each of them owns.
//!
//! This state lives on the group's shard. The queue's shard decides: an ownership counts once that
//! shard has made it durable, and only then it is reported to the new owner (promise: one-owner).
//!
//! A queue passes from one member to another in these steps:
//! - it is missing from the next answer to its owner;
//! - the owner commits and gives the queue back, by a heartbeat that knows this answer and no
//!   longer holds the queue. A queue is also free when its owner leaves or is silent for its
//!   session timeout;
//! - the queue's shard records the new owner under the next generation;
//! - the new owner gets the queue in its answer.
//!
//! Consumers behind gateways may share the group ([`Sharing`]). Their queues have no owner. Such a queue
//! goes to a member when they have given it up, and back to them as to another member. A queue that one
//! of them has locked ([`Leases`]) is owned by that holder until its lease ends.
//!
//! A member whose connection closed has usually ended. So it has only a short *grace* to reconnect,
//! not its whole session timeout.
//!
//! The caller decides when to examine all queues ([`GroupState::reconcile`]): not for each
//! heartbeat, as most change nothing.

use crate::groups::assignment::{Placed, assign};
use crate::groups::averagely::share_out;
use crate::groups::joining::Joining;
use crate::groups::leases::Leases;
use crate::groups::sharing::Sharing;
use crate::groups::subscriptions::{
    ReadingVariants, Subscribers, Subscription, VARIANTS_MAX, reads_retries,
};
use crate::peer::{Member, Ownership, QueueId};
use crate::seam::ConnectionId;
use ringmq_schema::consume::{FilterKind, RunningMessage};
use ringmq_schema::limits::LOCK_AFTER_START_MS;
use ringmq_schema::placement::{PAUSED_OWNER, is_holder};
use std::collections::{BTreeMap, BTreeSet};

/// The content of a heartbeat.
#[derive(Debug, Clone)]
pub(crate) struct Heartbeat {
    pub(crate) group: String,
    pub(crate) member: Member,
    pub(super) client: String,
    pub(crate) model: u8,
    pub(super) longest: Option<RunningMessage>,
    pub(super) blocked_bytes: u64,
    /// Sorted by topic.
    pub(super) subscriptions: Vec<Subscription>,
    pub(super) requires_same_subscriptions: bool,
    pub(super) session_timeout_us: u64,
    pub(super) known_version: u64,
    pub(crate) wait_us: u64,
    pub(crate) held: BTreeSet<QueueId>,
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
}

/// A heartbeat that waits for its answer.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Parked {
    pub(crate) connection: ConnectionId,
    pub(crate) correlation: u64,
    pub(crate) due_us: u64,
}

#[derive(Debug)]
pub(crate) struct MemberState {
    pub(crate) client: String,
    pub(crate) model: u8,
    pub(crate) subscriptions: Vec<Subscription>,
    /// The message that its listeners have worked on for longest, as its last heartbeat said.
    pub(super) longest: Option<RunningMessage>,
    pub(super) blocked_bytes: u64,
    pub(super) session_timeout_us: u64,
    pub(super) last_seen_us: u64,
    /// Connection of its last heartbeat, and when that closed.
    pub(crate) connection: ConnectionId,
    closed_us: Option<u64>,
    pub(crate) parked: Option<Parked>,
    /// Version of `queues`: grows with each change.
    pub(crate) version: u64,
    pub(super) known_version: u64,
    held: BTreeSet<QueueId>,
    /// Queues that it may consume, with their generations.
    pub(crate) queues: Vec<(QueueId, u32)>,
    /// Some of its queues are to go to others: its next heartbeat may give them back.
    is_revoked: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// The queue's shard has this owner.
    Settled,
    /// Left out of the owner's answers from `version` on; 0: the next answer will leave it out. Without
    /// an owner: gateways are told from `version` on that the queue goes to a member.
    Revoking { since_us: u64, version: u64 },
    /// The queue's shard was asked to record this owner.
    Assigning,
}

#[derive(Debug, Clone, Copy)]
struct Owner {
    member: Member,
    generation: u32,
    phase: Phase,
}

/// See the module.
#[derive(Debug)]
pub(crate) struct GroupState {
    pub(crate) id: u32,
    pub(crate) members: BTreeMap<Member, MemberState>,
    pub(super) subscribers: Subscribers,
    owners: BTreeMap<QueueId, Owner>,
    target: BTreeMap<QueueId, Member>,
    /// They count before `target`.
    pub(super) leases: Leases,
    version: u64,
    /// Until then, owners known from the log may return and keep their queues.
    grace_end_us: u64,
    /// Members that left: for them this grace is over.
    gone: BTreeSet<Member>,
    pub(super) joining: Joining,
    /// Some queue is on its way to its next owner, which may depend on time.
    is_moving: bool,
    /// The queues must be assigned again, once no more members are joining.
    pub(super) is_stale: bool,
    /// Its queues are not examined again before this time.
    pub(super) rests_until_us: u64,
}

/// Why a heartbeat is refused.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Refused {
    /// Another member is another kind of consumer, or too many subscriptions differ.
    Mismatch(String),
    /// A member whose connection closed is another kind of consumer. By this time it has returned or
    /// is removed.
    Until(u64),
    TooManyMembers(usize),
}

impl GroupState {
    /// `first_version` must be above all versions that earlier runs of the broker gave out.
    pub(crate) fn new(id: u32, first_version: u64, grace_end_us: u64) -> GroupState {
        GroupState {
            id,
            members: BTreeMap::new(),
            subscribers: Subscribers::default(),
            owners: BTreeMap::new(),
            target: BTreeMap::new(),
            leases: Leases::default(),
            version: first_version,
            grace_end_us,
            gone: BTreeSet::new(),
            joining: Joining::default(),
            is_moving: true,
            is_stale: false,
            rests_until_us: 0,
        }
    }

    /// Whether a member may still fetch from a revoked queue, and skip what another one wants.
    pub(super) fn awaits_revocation(&self, asker: Member) -> bool {
        let is_unaware = |(member, state): (&Member, &MemberState)| {
            *member != asker && state.is_revoked && state.known_version < state.version
        };
        self.subscribers.differ() && (self.is_stale || self.members.iter().any(is_unaware))
    }

    /// Number of queues that [`GroupState::reconcile`] examines.
    pub(crate) fn queues(&self) -> usize {
        self.owners.len().max(self.target.len())
    }

    /// Whether its queues must be examined again as time passes.
    pub(crate) fn is_moving(&self) -> bool {
        self.is_moving
    }

    /// Whether a heartbeat of the member may have given queues back.
    pub(super) fn is_revoked(&self, member: Member) -> bool {
        self.members.get(&member).is_some_and(|state| state.is_revoked)
    }

    /// Takes a heartbeat. Returns whether the members or their topics changed, and an earlier
    /// heartbeat of this member that still waits for its answer.
    pub(crate) fn heartbeat(
        &mut self,
        heartbeat: &Heartbeat,
        now_us: u64,
        members_max: usize,
        grace_us: u64,
    ) -> Result<(bool, Option<Parked>), Refused> {
        self.check(heartbeat, members_max, grace_us)?;
        let mut changed = false;
        let version = self.version + 1;
        let state = self.members.entry(heartbeat.member).or_insert_with(|| {
            changed = true;
            MemberState {
                client: String::new(),
                model: 0,
                subscriptions: Vec::new(),
                longest: None,
                blocked_bytes: 0,
                session_timeout_us: 0,
                last_seen_us: now_us,
                connection: heartbeat.connection,
                closed_us: None,
                parked: None,
                version,
                known_version: 0,
                held: BTreeSet::new(),
                queues: Vec::new(),
                is_revoked: false,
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
        state.longest = heartbeat.longest;
        state.blocked_bytes = heartbeat.blocked_bytes;
        state.session_timeout_us = heartbeat.session_timeout_us;
        state.last_seen_us = now_us;
        (state.connection, state.closed_us) = (heartbeat.connection, None);
        state.known_version = heartbeat.known_version;
        state.held.clone_from(&heartbeat.held);
        let earlier = state.parked.replace(Parked {
            connection: heartbeat.connection,
            correlation: heartbeat.correlation,
            due_us: now_us + heartbeat.wait_us,
        });
        if self.subscribers.differ() {
            // Owners may be skipping messages that this member wants.
            self.joining.cut_short();
        } else if is_new && self.members.len() > 1 {
            // The first member gets its queues at once. Those that follow are likely to be several.
            self.joining.joined(now_us);
        }
        Ok((changed, earlier))
    }

    fn check(
        &self,
        heartbeat: &Heartbeat,
        members_max: usize,
        grace_us: u64,
    ) -> Result<(), Refused> {
        // All others are of the same kind, so one of them is enough: one with an open
        // connection if there is any.
        let others = self.members.iter().filter(|(member, _)| **member != heartbeat.member);
        if let Some((member, state)) = others.min_by_key(|(_, state)| state.closed_us)
            && (state.model != heartbeat.model
                || reads_retries(&state.subscriptions, &heartbeat.group)
                    != reads_retries(&heartbeat.subscriptions, &heartbeat.group))
        {
            if state.closed_us.is_some() {
                let ends = self.members.values().filter_map(|state| state.gone_at(grace_us)).max();
                return Err(Refused::Until(ends.unwrap_or(0)));
            }
            return Err(Refused::Mismatch(format!(
                "member {:032x} ({}) subscribes to {}, but member {member:032x} ({}) to {}: all \
                 members of group {} must be of one kind: push, pull or broadcasting",
                heartbeat.member,
                heartbeat.client,
                listed(&heartbeat.subscriptions),
                state.client,
                listed(&state.subscriptions),
                heartbeat.group,
            )));
        }
        if heartbeat.requires_same_subscriptions
            && !self.members.contains_key(&heartbeat.member)
            && let Some(other) = self.members.values().find(|other| {
                other.closed_us.is_none() && other.subscriptions != heartbeat.subscriptions
            })
        {
            return Err(Refused::Mismatch(format!(
                "member {} of group {} subscribes to {}, and not to {}",
                other.client,
                heartbeat.group,
                listed(&other.subscriptions),
                listed(&heartbeat.subscriptions),
            )));
        }
        if !self.subscribers.admits(&heartbeat.subscriptions) {
            return Err(Refused::Mismatch(format!(
                "the members of group {} have {VARIANTS_MAX} different subscriptions, the most \
                 allowed, and none is {}: stop the oldest version first",
                heartbeat.group,
                listed(&heartbeat.subscriptions),
            )));
        }
        if self.members.len() >= members_max && !self.members.contains_key(&heartbeat.member) {
            return Err(Refused::TooManyMembers(members_max));
        }
        Ok(())
    }

    /// Removes a member and returns its state.
    pub(crate) fn leave(&mut self, member: Member) -> Option<MemberState> {
        self.gone.insert(member);
        self.joining.cut_short();
        self.subscribers.remove(member);
        self.members.remove(&member)
    }

    /// Members that were silent for longer than their session timeout, or than the grace after
    /// their connection closed.
    pub(crate) fn expired(&self, now_us: u64, grace_us: u64) -> Vec<Member> {
        self.members
            .iter()
            .filter(|(_, state)| {
                let is_late = now_us > state.last_seen_us + state.session_timeout_us;
                let is_gone = state.gone_at(grace_us).is_some_and(|at| now_us > at);
                state.parked.is_none() && (is_late || is_gone)
            })
            .map(|(member, _)| *member)
            .collect()
    }

    /// A connection was closed: heartbeats that wait on it are never answered.
    pub(crate) fn connection_closed(&mut self, connection: ConnectionId, now_us: u64) {
        for state in self.members.values_mut().filter(|state| state.connection == connection) {
            if state.parked.take().is_some() {
                state.last_seen_us = now_us;
            }
            state.closed_us.get_or_insert(now_us);
        }
    }

    /// Members that share the queues. The others read all of them.
    pub(super) fn clustering(&self) -> impl Iterator<Item = Member> {
        self.members.iter().filter(|(_, state)| state.model == 0).map(|(member, _)| *member)
    }

    /// Assigns all queues to the members again. `placed` is sorted by topic and broker. If `consumers`
    /// share out queues by themselves, these are all of the group, members among them, by their ids.
    pub(super) fn retarget(
        &mut self,
        placed: &[Placed],
        broker: &str,
        consumers: Option<&[Option<Member>]>,
    ) {
        self.target.clear();
        if self.clustering().next().is_none() {
            return;
        }
        let mut parts: BTreeMap<ReadingVariants, Vec<Placed>> = BTreeMap::new();
        for topic in placed.chunk_by(|a, b| a.topic_name == b.topic_name) {
            let reading = self.subscribers.reading(&topic[0].topic_name);
            parts.entry(reading).or_default().extend_from_slice(topic);
        }
        for (reading, placed) in parts {
            let readers = self.subscribers.readers(&reading);
            if readers == [PAUSED_OWNER] {
                // The conflicting members are back, so the pause can end as soon as they leave.
                self.gone.insert(PAUSED_OWNER);
            }
            let owners = match consumers {
                Some(consumers) => share_out(&placed, consumers),
                None => assign(&placed, &readers),
            };
            for ((index, queue), mut member) in owners {
                // Consumers of gateways leave a share to every member, also to one that may not read.
                if readers.binary_search(&member).is_err() {
                    member = readers[queue as usize % readers.len()];
                }
                if placed[index].broker == broker {
                    self.target.insert(QueueId { topic: placed[index].topic, queue }, member);
                }
            }
        }
    }

    /// No member gets a queue that is about to move, so its owner commits and releases it.
    pub(super) fn withhold(&mut self, queue: QueueId) {
        self.target.remove(&queue);
    }

    /// Whether a holder has the lease of a queue, or may get it: no member has the queue or waits for it.
    pub(super) fn may_lock(&self, queue: QueueId, holder: Member) -> bool {
        let is_members = |owner: &Owner| owner.member != 0 && !is_holder(owner.member);
        match self.leases.holder(queue) {
            Some(other) => other == holder,
            None => {
                !self.target.contains_key(&queue)
                    && !self.owners.get(&queue).is_some_and(is_members)
            }
        }
    }

    /// Whether the queue's shard has this holder as the owner, and is not asked for another.
    pub(super) fn has_locked(&self, queue: QueueId, holder: Member) -> bool {
        let owner = self.owners.get(&queue);
        owner.is_some_and(|owner| owner.member == holder && owner.phase == Phase::Settled)
    }

    /// A queue's shard has an owner that may be from before the start. If that is a holder, its consumer
    /// may still rely on the lock.
    pub(super) fn meet_holder(&mut self, ownership: &Ownership, now_us: u64) {
        let Ownership { queue, member, generation, .. } = *ownership;
        let is_news = |known: &Owner| known.member != member && known.generation < generation;
        if is_holder(member) && self.owners.get(&queue).is_none_or(is_news) {
            self.leases.set(queue, member, now_us + LOCK_AFTER_START_MS * 1000, None);
        }
    }

    /// A queue's shard reports at start which member owned a queue.
    pub(crate) fn owned(&mut self, ownership: &Ownership) {
        let phase = Phase::Settled;
        let Ownership { queue, member, generation, .. } = *ownership;
        let owner = self.owners.entry(queue).or_insert(Owner { member, generation, phase });
        if generation > owner.generation {
            *owner = Owner { member, generation, phase };
        }
    }

    /// A queue's shard has made an ownership durable, or has a newer one.
    pub(crate) fn assigned(&mut self, ownership: &Ownership) {
        let Ownership { queue, member, generation, .. } = *ownership;
        if self.owners.get(&queue).is_none_or(|owner| generation >= owner.generation) {
            self.owners.insert(queue, Owner { member, generation, phase: Phase::Settled });
        }
    }

    /// Moves queues towards their next owners, as far as possible. Returns the ownerships that the
    /// queues' shards are asked to record. Members whose answer changed get a new version.
    pub(super) fn reconcile(&mut self, now_us: u64, sharing: Option<&Sharing>) -> Vec<Ownership> {
        let mut assign = Vec::new();
        let mut queues: BTreeSet<QueueId> = self.target.keys().copied().collect();
        queues.extend(self.owners.keys().copied().chain(self.leases.queues()));
        self.is_moving = now_us < self.grace_end_us;
        for queue in queues {
            let holder = self.leases.holder(queue);
            let target = holder.or_else(|| self.target.get(&queue).copied()).unwrap_or(0);
            // Consumers of gateways leave a queue to each other by their own rules.
            let sharing = sharing.filter(|_| holder.is_none());
            let fresh = Owner { member: 0, generation: 0, phase: Phase::Settled };
            let mut owner = self.owners.get(&queue).copied().unwrap_or(fresh);
            if owner.phase == Phase::Assigning {
                // Its shard has not answered yet.
                continue;
            }
            if owner.member == target {
                owner.phase = Phase::Settled;
            } else if self.is_free(&mut owner, queue, (now_us, sharing)) {
                owner.phase = Phase::Assigning;
                assert_eq!(
                    is_holder(target),
                    holder.is_some(),
                    "a lock is granted only with a lease"
                );
                let generation = owner.generation + 1;
                assign.push(Ownership { group: self.id, queue, member: target, generation });
            } else {
                self.is_moving = true;
            }
            self.owners.insert(queue, owner);
        }
        if now_us >= self.grace_end_us {
            self.gone.clear();
        }
        self.refresh_answers();
        assign
    }

    /// Whether the owner has given up the queue, or has to.
    fn is_free(
        &self,
        owner: &mut Owner,
        queue: QueueId,
        (now_us, sharing): (u64, Option<&Sharing>),
    ) -> bool {
        if owner.member == 0 {
            // Consumers that are no members may be reading it.
            let Some(sharing) = sharing else { return true };
            let since = match owner.phase {
                Phase::Revoking { since_us, version } => (since_us, version),
                _ => (now_us, sharing.version),
            };
            owner.phase = Phase::Revoking { since_us: since.0, version: since.1 };
            return sharing.has_left(queue, since, now_us);
        }
        if is_holder(owner.member) {
            // Otherwise it would be the target.
            return true;
        }
        let Some(state) = self.members.get(&owner.member) else {
            return now_us >= self.grace_end_us || self.gone.contains(&owner.member);
        };
        match owner.phase {
            Phase::Revoking { since_us, version } => {
                let told = version != 0 && state.known_version >= version;
                let given_back = told && !state.held.contains(&queue);
                given_back || now_us > since_us + state.session_timeout_us
            }
            _ if self.joining.is_under_way() => false,
            _ => {
                owner.phase = Phase::Revoking { since_us: now_us, version: 0 };
                false
            }
        }
    }

    fn refresh_answers(&mut self) {
        let mut settled: BTreeMap<Member, Vec<(QueueId, u32)>> = BTreeMap::new();
        for (queue, owner) in &self.owners {
            if owner.phase == Phase::Settled {
                settled.entry(owner.member).or_default().push((*queue, owner.generation));
            }
        }
        for (member, state) in &mut self.members {
            assert!(*member != 0 && *member != PAUSED_OWNER, "reserved ids are refused");
            let queues = settled.remove(member).unwrap_or_default();
            if queues != state.queues {
                // Generation 0 would commit without the check of ownership.
                assert!(
                    queues.iter().all(|(_, generation)| *generation > 0),
                    "an owner was recorded"
                );
                self.version += 1;
                state.version = self.version;
                state.queues = queues;
            }
        }
        self.members.values_mut().for_each(|state| state.is_revoked = false);
        for owner in self.owners.values_mut() {
            if let Phase::Revoking { version, .. } = &mut owner.phase
                && let Some(state) = self.members.get_mut(&owner.member)
            {
                state.is_revoked = true;
                if *version == 0 {
                    *version = state.version;
                }
            }
        }
        // Forget queues that have no owner and need none. Their shard remembers the generation.
        let is_wanted =
            |queue| self.target.contains_key(&queue) || self.leases.holder(queue).is_some();
        self.owners.retain(|queue, owner| {
            owner.member != 0 || owner.phase != Phase::Settled || is_wanted(*queue)
        });
    }

    /// Removes and returns the waiting heartbeats that are to be answered now.
    pub(super) fn answerable(&mut self, now_us: u64) -> Vec<(Member, Parked)> {
        let answers = self.members.iter_mut();
        answers.filter_map(|(member, state)| Some((*member, state.answerable(now_us)?))).collect()
    }

    /// Removes and returns the member's waiting heartbeat, if it is to be answered now.
    pub(super) fn answerable_of(&mut self, member: Member, now_us: u64) -> Option<Parked> {
        self.members.get_mut(&member)?.answerable(now_us)
    }

    /// Forgets the queues of a deleted topic; returns whether there were any.
    pub(crate) fn forget_topic(&mut self, topic: u32) -> bool {
        let before = self.owners.len() + self.target.len();
        self.owners.retain(|queue, _| queue.topic != topic);
        self.target.retain(|queue, _| queue.topic != topic);
        self.leases.forget_topic(topic);
        self.owners.len() + self.target.len() < before
    }

    /// Whether this state can be dropped: the group has no members and nothing is under way.
    pub(crate) fn is_idle(&self, now_us: u64) -> bool {
        self.members.is_empty()
            && self.leases.is_empty()
            && now_us >= self.grace_end_us
            && self.owners.values().all(|o| o.member == 0 && o.phase == Phase::Settled)
    }
}

impl MemberState {
    /// About how many bytes it takes in a list of clients.
    pub(crate) fn listed_bytes(&self) -> usize {
        let subscriptions = self.subscriptions.iter();
        let texts = subscriptions.map(|s| size_of_val(s) + s.topic.len() + s.expression.len());
        self.client.len() + texts.sum::<usize>() + self.queues.len() * size_of::<u32>()
    }

    /// When a member whose connection closed is removed.
    fn gone_at(&self, grace_us: u64) -> Option<u64> {
        Some(self.closed_us? + grace_us)
    }

    fn answerable(&mut self, now_us: u64) -> Option<Parked> {
        let parked = self.parked?;
        if self.version == self.known_version && now_us < parked.due_us {
            return None;
        }
        self.parked = None;
        self.last_seen_us = now_us;
        Some(parked)
    }
}

fn listed(subscriptions: &[Subscription]) -> String {
    let each = subscriptions.iter().map(|s| {
        let kind = if s.kind == FilterKind::Sql92.0 { "SQL: " } else { "" };
        format!("{} ({kind}{})", s.topic, s.expression)
    });
    each.collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests;
