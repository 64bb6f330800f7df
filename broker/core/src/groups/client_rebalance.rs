//! Client-side rebalancing: consumers that divide a group's queues among themselves, as RocketMQ's
//! clients do. They are not members; gateways represent them.
//!
//! While a group has such consumers, its shard divides the queues among them and the members by the
//! rule of those clients ([`assign_averagely`](crate::groups::averagely::assign_averagely)). Their queues have no
//! owner: any of them may read such a queue, and no member may.
//!
//! Invariants:
//! - `version` grows with each change of what gateways are told;
//! - a queue goes from these consumers to a member when every gateway has told them of the change,
//!   or has timed out, and none of them keeps the queue. So their offsets are committed first.

use crate::groups::long_poll::PendingHeartbeat;
use crate::groups::subscriptions::TopicSubscription;
use crate::interface::ConnectionId;
use crate::peer::{GroupMemberId, QueueId};
use std::collections::{BTreeMap, BTreeSet};

/// A gateway that is silent for this long is removed. A queue does not wait longer for a gateway
/// that has not told its consumers.
pub(super) const GATEWAY_TIMEOUT_US: u64 = 10_000_000;

/// The consumers of one group that a gateway last reported.
#[derive(Debug)]
pub(super) struct GatewayConsumers {
    pub(super) consumers: BTreeSet<String>,
    pub(super) subscriptions: Vec<TopicSubscription>,
    /// Queues that these consumers have locked.
    pub(super) locked_queues: BTreeSet<QueueId>,
    /// The newest version that these consumers have had time to apply.
    pub(super) known_version: u64,
    /// The gateway's pending long poll.
    pub(super) pending_poll: Option<PendingHeartbeat>,
    pub(super) connection: ConnectionId,
    pub(super) closed_us: Option<u64>,
    pub(super) seen_us: u64,
}

/// A group's consumers that use client-side rebalancing, by gateway, and the members that they
/// share the queues with.
#[derive(Debug)]
pub(crate) struct ClientRebalance {
    gateways: BTreeMap<GroupMemberId, GatewayConsumers>,
    /// Members among which queues are divided.
    members: BTreeSet<GroupMemberId>,
    pub(super) version: u64,
    /// How many queues members have released to these consumers.
    pub(super) released_queue_count: u64,
}

impl ClientRebalance {
    /// `first_version` must be above all versions that earlier incarnations of the broker gave out.
    pub(super) fn new(first_version: u64) -> ClientRebalance {
        let (gateways, members) = Default::default();
        ClientRebalance { gateways, members, version: first_version, released_queue_count: 0 }
    }

    /// Stores a gateway's report. Returns whether the consumers changed, and an earlier request of
    /// the gateway that still waits for its response.
    pub(super) fn update_gateway(
        &mut self,
        id: GroupMemberId,
        gateway: GatewayConsumers,
    ) -> (bool, Option<PendingHeartbeat>) {
        let consumers = gateway.consumers.clone();
        let earlier = if consumers.is_empty() {
            self.gateways.remove(&id)
        } else {
            self.gateways.insert(id, gateway)
        };
        let before =
            earlier.as_ref().map_or(&BTreeSet::new(), |earlier| &earlier.consumers).clone();
        let has_changed = before != consumers;
        self.version += u64::from(has_changed);
        (has_changed, earlier.and_then(|earlier| earlier.pending_poll))
    }

    /// Sets the group's members, and raises the version if they changed.
    pub(super) fn set_members(&mut self, members: BTreeSet<GroupMemberId>) {
        if self.members != members {
            self.members = members;
            self.version += 1;
        }
    }

    /// Records that a member has released a queue to these consumers.
    pub(super) fn record_release(&mut self) {
        self.released_queue_count += 1;
        self.version += 1;
    }

    /// No gateway has consumers of the group any more.
    pub(super) fn is_empty(&self) -> bool {
        self.gateways.is_empty()
    }

    pub(super) fn subscriptions(&self) -> impl Iterator<Item = &TopicSubscription> {
        self.gateways.values().flat_map(|gateway| &gateway.subscriptions)
    }

    pub(super) fn member_count(&self) -> usize {
        self.members.len()
    }

    /// Whether the group would have more than `max` consumers with those of a gateway. Gateways
    /// also name consumers that they know from others.
    pub(super) fn would_exceed_consumer_limit(
        &self,
        id: GroupMemberId,
        consumers: &BTreeSet<String>,
        max: usize,
    ) -> bool {
        let others = || self.gateways.iter().filter(|(gateway, _)| **gateway != id);
        let counted = others().map(|(_, gateway)| gateway.consumers.len()).sum::<usize>();
        if counted + consumers.len() <= max {
            return false;
        }
        let all: BTreeSet<&String> =
            others().flat_map(|(_, gateway)| &gateway.consumers).chain(consumers).collect();
        all.len() > max
    }

    /// Ids of all consumers in the order in which RocketMQ's clients sort them, each with its number if
    /// it is a member. Java compares UTF-16.
    pub(super) fn sorted_consumer_ids(&self) -> Vec<(String, Option<GroupMemberId>)> {
        let consumers = self.gateways.values().flat_map(|gateway| &gateway.consumers);
        let consumers = consumers.map(|id| (id.clone(), None));
        let members = self.members.iter().map(|member| (format!("{member:032x}"), Some(*member)));
        let mut ids: Vec<_> = consumers.chain(members).collect();
        ids.sort_by(|(a, _), (b, _)| a.encode_utf16().cmp(b.encode_utf16()));
        ids.dedup_by(|(a, _), (b, _)| a == b);
        ids
    }

    /// Whether these consumers have released a queue whose revocation began at this time and
    /// version.
    pub(super) fn has_released(
        &self,
        queue: QueueId,
        since_us: u64,
        version: u64,
        now_us: u64,
    ) -> bool {
        let has_timed_out = now_us > since_us + GATEWAY_TIMEOUT_US;
        self.gateways.values().all(|gateway| {
            !gateway.locked_queues.contains(&queue)
                && (has_timed_out || gateway.known_version >= version)
        })
    }

    pub(super) fn on_connection_closed(&mut self, connection: ConnectionId, now_us: u64) {
        let affected = self.gateways.values_mut().filter(|one| one.connection == connection);
        for gateway in affected {
            if gateway.pending_poll.take().is_some() {
                gateway.seen_us = now_us;
            }
            gateway.closed_us.get_or_insert(now_us);
        }
    }

    /// Removes gateways that are silent, or whose connection closed and that did not come back in time.
    /// Returns whether there were any.
    pub(super) fn remove_expired_gateways(&mut self, now_us: u64, grace_us: u64) -> bool {
        let before = self.gateways.len();
        self.gateways.retain(|_, gateway| {
            let has_timed_out = now_us > gateway.seen_us + GATEWAY_TIMEOUT_US;
            let is_gone = gateway.closed_us.is_some_and(|at| now_us > at + grace_us);
            gateway.pending_poll.is_some() || !(has_timed_out || is_gone)
        });
        let has_changed = self.gateways.len() != before;
        self.version += u64::from(has_changed);
        has_changed
    }

    /// Removes and returns the long polls whose response is due.
    pub(super) fn take_due_polls(&mut self, now_us: u64) -> Vec<PendingHeartbeat> {
        let version = self.version;
        let ready = self.gateways.values_mut().filter_map(|gateway| {
            let is_due = |poll: &mut PendingHeartbeat| {
                gateway.known_version != version || now_us >= poll.due_us
            };
            let poll = gateway.pending_poll.take_if(is_due)?;
            gateway.seen_us = now_us;
            Some(poll)
        });
        ready.collect()
    }

    /// Removes and returns all pending long polls.
    pub(super) fn take_all_polls(&mut self) -> Vec<PendingHeartbeat> {
        self.gateways.values_mut().filter_map(|gateway| gateway.pending_poll.take()).collect()
    }
}

#[cfg(test)]
mod tests;
