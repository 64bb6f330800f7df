//! Tests that members and gateway consumers of one group never use a queue at the same time.

use crate::groups::assignment::TopicQueuesOnBroker;
use crate::groups::averagely::assign_averagely;
use crate::groups::client_rebalance::{ClientRebalance, GATEWAY_TIMEOUT_US, GatewayConsumers};
use crate::groups::members::tests::heartbeat;
use crate::groups::members::{ConsumerGroupState, MemberHeartbeat};
use crate::peer::{GroupMemberId, QueueId};
use ringmq_schema::placement::mix_bits;
use std::collections::{BTreeMap, BTreeSet};

const GRACE_US: u64 = 2_000_000;
/// Queues on the broker of the test. Another broker has five.
const QUEUES: u32 = 7;

fn placements() -> [TopicQueuesOnBroker; 2] {
    [("a", QUEUES), ("b", 5)].map(|(broker, queues)| TopicQueuesOnBroker {
        places: Default::default(),
        topic_name: "t".to_owned(),
        broker: broker.to_owned(),
        topic: 1,
        shards: 2,
        queues,
    })
}

/// A gateway, and which queues its consumers use.
#[derive(Default)]
struct SimulatedGateway {
    consumers: BTreeMap<String, BTreeSet<QueueId>>,
    received_version: u64,
    known_version: u64,
}

struct RebalanceSimulation {
    group: ConsumerGroupState,
    rebalance: ClientRebalance,
    gateways: [SimulatedGateway; 2],
    /// Queues that each member uses.
    members: BTreeMap<GroupMemberId, BTreeSet<QueueId>>,
    /// The owners as the queues' shards have recorded them.
    owners: BTreeMap<QueueId, GroupMemberId>,
    now_us: u64,
    joined: u64,
}

impl RebalanceSimulation {
    fn new() -> RebalanceSimulation {
        RebalanceSimulation {
            group: ConsumerGroupState::new(1, 0, 0),
            rebalance: ClientRebalance::new(0),
            gateways: Default::default(),
            members: BTreeMap::new(),
            owners: BTreeMap::new(),
            now_us: 0,
            joined: 0,
        }
    }

    fn send_heartbeat(&mut self, member: GroupMemberId) {
        let state = self.group.members.get(&member);
        let (known_version, queues) =
            state.map(|s| (s.version, s.assigned_queues.clone())).unwrap_or_default();
        let held: BTreeSet<QueueId> = queues.iter().map(|(queue, _)| *queue).collect();
        self.members.insert(member, held.clone());
        let heartbeat = MemberHeartbeat { wait_us: 0, ..heartbeat(member, known_version, &queues) };
        self.group.apply_heartbeat(&heartbeat, self.now_us, 100, GRACE_US).unwrap();
        self.group.join_window.close();
    }

    /// Reports a gateway's consumers and their known version.
    fn report_consumers(&mut self, index: usize) {
        let SimulatedGateway { consumers, known_version, .. } = &self.gateways[index];
        let gateway = GatewayConsumers {
            consumers: consumers.keys().cloned().collect(),
            subscriptions: Vec::new(),
            locked_queues: BTreeSet::new(),
            known_version: *known_version,
            pending_poll: None,
            connection: 2,
            closed_us: None,
            seen_us: self.now_us,
        };
        self.rebalance.update_gateway(index as GroupMemberId + 1, gateway);
    }

    /// Rebalances the consumers of a gateway: they release the queues that are no longer theirs,
    /// and take the new ones that no member owns.
    fn rebalance_consumers(&mut self, gateway: usize) {
        let ids = self.rebalance.sorted_consumer_ids();
        let gateway = &mut self.gateways[gateway];
        gateway.received_version = self.rebalance.version;
        for (id, used) in &mut gateway.consumers {
            let only_it: Vec<_> = ids.iter().map(|(other, _)| (other == id).then_some(1)).collect();
            let own = assign_averagely(&placements(), &only_it).into_keys();
            let own = own.filter(|(broker, _)| *broker == 0);
            let own = own.map(|(_, queue)| QueueId { topic: 1, queue });
            *used = own.filter(|queue| self.owners.get(queue).is_none_or(|it| *it == 0)).collect();
        }
    }

    /// Divides the queues again, as the group's shard does after each change.
    fn settle(&mut self) {
        let is_shared = !self.rebalance.is_empty();
        self.rebalance.set_members(self.group.clustering_members().collect());
        let consumers: Vec<_> =
            self.rebalance.sorted_consumer_ids().into_iter().map(|(_, member)| member).collect();
        self.group.compute_target_assignment(&placements(), "a", is_shared.then_some(&consumers));
        loop {
            let requested = self.group.reconcile(self.now_us, is_shared.then_some(&self.rebalance));
            if requested.is_empty() {
                return;
            }
            for ownership in requested {
                assert_eq!(
                    self.queue_user_count(ownership.queue),
                    0,
                    "{ownership:?} is still used"
                );
                self.owners.insert(ownership.queue, ownership.member);
                self.group.on_ownership_recorded(&ownership);
                if ownership.member == 0 {
                    self.rebalance.record_release();
                }
            }
        }
    }

    /// Number of members that use a queue, and one more if consumers of gateways do.
    fn queue_user_count(&self, queue: QueueId) -> usize {
        let members = self.members.values().filter(|used| used.contains(&queue)).count();
        let mut consumers = self.gateways.iter().flat_map(|gateway| gateway.consumers.values());
        members + usize::from(consumers.any(|used| used.contains(&queue)))
    }

    fn step(&mut self, random: u64) {
        self.now_us += 1000;
        let gateway = (random >> 8) as usize % 2;
        let pick = (random >> 16) as usize;
        match random % 9 {
            0 if self.members.len() < 4 => {
                self.joined += 1;
                self.send_heartbeat(mix_bits(self.joined).into());
            }
            1 if !self.members.is_empty() => {
                let member = *self.members.keys().nth(pick % self.members.len()).unwrap();
                self.members.remove(&member);
                self.group.remove_member(member, 0);
            }
            2 if self.gateways[gateway].consumers.len() < 3 => {
                self.joined += 1;
                // Some ids are before those of members, and some after.
                let id = format!("{:x}@{}", mix_bits(self.joined) % 16, self.joined);
                self.gateways[gateway].consumers.insert(id, BTreeSet::new());
                self.report_consumers(gateway);
            }
            3 if !self.gateways[gateway].consumers.is_empty() => {
                let consumers = &mut self.gateways[gateway].consumers;
                let id = consumers.keys().nth(pick % consumers.len()).unwrap().clone();
                consumers.remove(&id);
                self.report_consumers(gateway);
            }
            4 | 5 => self.rebalance_consumers(gateway),
            6 => {
                self.gateways[gateway].known_version = self.gateways[gateway].received_version;
                self.report_consumers(gateway);
            }
            _ => {
                let all: Vec<GroupMemberId> = self.members.keys().copied().collect();
                all.into_iter().for_each(|member| self.send_heartbeat(member));
            }
        }
        self.settle();
        for queue in (0..QUEUES).map(|queue| QueueId { topic: 1, queue }) {
            assert!(self.queue_user_count(queue) <= 1, "{queue:?} has two users");
        }
    }
}

#[test]
fn members_and_other_consumers_never_use_one_queue_at_a_time() {
    let mut mixed = 0;
    let mut moved = 0;
    for seed in 0..300 {
        let mut sim = RebalanceSimulation::new();
        for step in 0..200 {
            sim.step(mix_bits(seed << 32 | step));
        }
        // Membership no longer changes; let everyone converge.
        for _ in 0..4 {
            for gateway in 0..2 {
                sim.rebalance_consumers(gateway);
                sim.gateways[gateway].known_version = sim.gateways[gateway].received_version;
                sim.report_consumers(gateway);
            }
            sim.members
                .keys()
                .copied()
                .collect::<Vec<_>>()
                .into_iter()
                .for_each(|m| sim.send_heartbeat(m));
            sim.settle();
        }
        let consumers: usize = sim.gateways.iter().map(|it| it.consumers.len()).sum();
        let has_users = !sim.members.is_empty() || consumers > 0;
        for queue in (0..QUEUES).map(|queue| QueueId { topic: 1, queue }) {
            assert_eq!(
                sim.queue_user_count(queue),
                usize::from(has_users),
                "seed {seed}: {queue:?}"
            );
        }
        mixed += u32::from(!sim.members.is_empty() && consumers > 0);
        moved += sim.rebalance.released_queue_count;
    }
    assert!(mixed > 50 && moved > 1000, "{mixed} {moved}: the test does what it is for");
}

#[test]
fn a_slow_gateway_delays_members_until_its_timeout_and_a_lock_for_longer() {
    let mut rebalance = ClientRebalance::new(10);
    let queue = |queue| QueueId { topic: 1, queue };
    let gateway = |kept: &[QueueId], known_version| GatewayConsumers {
        consumers: BTreeSet::from(["c".to_owned()]),
        subscriptions: Vec::new(),
        locked_queues: kept.iter().copied().collect(),
        known_version,
        pending_poll: None,
        connection: 1,
        closed_us: None,
        seen_us: 0,
    };
    assert!(rebalance.update_gateway(1, gateway(&[queue(0)], 0)).0);
    rebalance.set_members(BTreeSet::from([7]));
    let since_us = 5;
    let version = rebalance.version;
    assert!(!rebalance.has_released(queue(1), since_us, version, 5 + GATEWAY_TIMEOUT_US));
    assert!(
        rebalance.has_released(queue(1), since_us, version, 6 + GATEWAY_TIMEOUT_US),
        "it has not answered in time"
    );
    assert!(
        !rebalance.has_released(queue(0), since_us, version, u64::MAX),
        "a client has locked it"
    );
    assert!(!rebalance.update_gateway(1, gateway(&[], rebalance.version)).0);
    assert!(
        rebalance.has_released(queue(0), since_us, version, 5)
            && rebalance.has_released(queue(1), since_us, version, 5)
    );
    assert!(
        !rebalance.remove_expired_gateways(GATEWAY_TIMEOUT_US, GRACE_US)
            && rebalance.remove_expired_gateways(GATEWAY_TIMEOUT_US + 1, GRACE_US)
    );
    assert!(rebalance.is_empty());
}

#[test]
fn ids_are_sorted_as_java_does() {
    let mut rebalance = ClientRebalance::new(0);
    // U+FF21 is above U+1F600 in UTF-16, and below it in UTF-8.
    let ids = ["\u{FF21}", "\u{1F600}", "10.0.0.9@1", "z"].map(str::to_owned);
    let gateway = GatewayConsumers {
        consumers: ids.into(),
        subscriptions: Vec::new(),
        locked_queues: BTreeSet::new(),
        known_version: 0,
        pending_poll: None,
        connection: 1,
        closed_us: None,
        seen_us: 0,
    };
    rebalance.update_gateway(1, gateway);
    rebalance.set_members(BTreeSet::from([0xabc]));
    let ids: Vec<String> = rebalance.sorted_consumer_ids().into_iter().map(|(id, _)| id).collect();
    let member = "00000000000000000000000000000abc";
    assert_eq!(ids, [member, "10.0.0.9@1", "z", "\u{1F600}", "\u{FF21}"]);
}
