//! Which member gets which queue, when, and under which generation.

use crate::groups::assignment::TopicQueuesOnBroker;
use crate::groups::assignment::assign_queues;
use crate::groups::members::ConsumerGroupState;
use crate::groups::members::HeartbeatRejection;
use crate::groups::members::MemberHeartbeat;
use crate::groups::subscriptions::{TopicSubscription, VARIANTS_MAX};
use crate::peer::GroupMemberId;
use crate::peer::QueueId;
use crate::peer::QueueOwnership;

const GRACE_US: u64 = 2_000_000;

pub(in crate::groups) fn heartbeat(
    member: GroupMemberId,
    known_version: u64,
    held: &[(QueueId, u32)],
) -> MemberHeartbeat {
    let topic = "t".to_owned();
    MemberHeartbeat {
        group: "g".to_owned(),
        member,
        client: "test".to_owned(),
        model: 0,
        longest_running: None,
        blocked_bytes: 0,
        requires_same_subscriptions: false,
        subscriptions: vec![TopicSubscription { topic, kind: 0, expression: "*".to_owned() }],
        session_timeout_us: 10_000_000,
        known_version,
        wait_us: 3_000_000,
        held_queues: held.iter().map(|(queue, _)| *queue).collect(),
        connection: 1,
        correlation: 1,
    }
}

fn placements() -> Vec<TopicQueuesOnBroker> {
    vec![TopicQueuesOnBroker {
        places: Default::default(),
        topic_name: "t".to_owned(),
        broker: "a".to_owned(),
        topic: 1,
        shards: 2,
        queues: 8,
    }]
}

/// Reconciles until stable, and confirms each assignment as the queue's shard would.
fn settle(group: &mut ConsumerGroupState, now_us: u64) {
    loop {
        let requested = group.reconcile(now_us, None);
        if requested.is_empty() {
            return;
        }
        requested.iter().for_each(|ownership| group.on_ownership_recorded(ownership));
    }
}

fn send_heartbeat(group: &mut ConsumerGroupState, member: GroupMemberId, now_us: u64) {
    let state = group.members.get(&member).map(|s| (s.version, s.assigned_queues.clone()));
    let (version, queues) = state.unwrap_or_default();
    let (changed, _) =
        group.apply_heartbeat(&heartbeat(member, version, &queues), now_us, 10, GRACE_US).unwrap();
    group.join_window.close();
    if changed {
        group.compute_target_assignment(&placements(), "a", None);
    }
    settle(group, now_us);
}

#[test]
fn a_queue_moves_only_after_it_was_released() {
    let mut group = ConsumerGroupState::new(1, 0, 0);
    send_heartbeat(&mut group, 1, 0);
    assert_eq!(group.members[&1].assigned_queues.len(), 8);
    let before = group.members[&1].assigned_queues.clone();
    send_heartbeat(&mut group, 2, 1);
    assert_eq!(group.members[&1].assigned_queues.len(), 4, "four are being taken away");
    assert!(group.members[&2].assigned_queues.is_empty(), "not given back yet");
    // A heartbeat with an old assignment version releases nothing.
    group.apply_heartbeat(&heartbeat(1, 1, &before), 2, 10, GRACE_US).unwrap();
    settle(&mut group, 2);
    assert!(group.members[&2].assigned_queues.is_empty());
    send_heartbeat(&mut group, 1, 3);
    assert_eq!(group.members[&2].assigned_queues.len(), 4);
    assert!(group.members[&2].assigned_queues.iter().all(|(_, generation)| *generation == 2));
}

#[test]
fn a_silent_owner_loses_its_queues_after_the_session_timeout() {
    let mut group = ConsumerGroupState::new(1, 0, 0);
    send_heartbeat(&mut group, 1, 0);
    send_heartbeat(&mut group, 2, 1);
    settle(&mut group, 9_000_000);
    assert!(group.members[&2].assigned_queues.is_empty());
    group.on_connection_closed(1, 0);
    assert_eq!(group.expired_members(10_000_002, GRACE_US), [1, 2]);
    group.remove_member(1, 0);
    group.compute_target_assignment(&placements(), "a", None);
    settle(&mut group, 10_000_002);
    assert_eq!(group.members[&2].assigned_queues.len(), 8);
}

#[test]
fn a_member_whose_connection_closed_returns_soon_or_is_removed() {
    let mut group = ConsumerGroupState::new(1, 0, 0);
    send_heartbeat(&mut group, 1, 0);
    let queues = group.members[&1].assigned_queues.clone();
    group.on_connection_closed(9, 5);
    assert!(group.expired_members(GRACE_US * 2, GRACE_US).is_empty(), "that was another's");
    group.on_connection_closed(1, 10);
    assert!(group.expired_members(GRACE_US + 10, GRACE_US).is_empty());
    let mut other = heartbeat(2, 0, &[]);
    other.connection = 2;
    other.model = 1;
    let result = group.apply_heartbeat(&other, 20, 10, GRACE_US);
    assert_eq!(result.unwrap_err(), HeartbeatRejection::RetryAt(GRACE_US + 10), "not for good");
    send_heartbeat(&mut group, 1, 30);
    assert_eq!(group.members[&1].assigned_queues, queues, "it came back and lost nothing");
    assert!(group.expired_members(GRACE_US * 2, GRACE_US).is_empty());
    group.on_connection_closed(1, 40);
    assert_eq!(group.expired_members(GRACE_US + 41, GRACE_US), [1]);
    group.remove_member(1, 0);
    group.apply_heartbeat(&other, GRACE_US + 41, 10, GRACE_US).unwrap();
}

#[test]
fn owners_from_before_a_restart_keep_their_queues() {
    let mut group = ConsumerGroupState::new(1, 1 << 32, 10_000_000);
    for queue in 0..8 {
        let queue = QueueId { topic: 1, queue };
        group.restore_owner(&QueueOwnership { group: 1, queue, member: 7, generation: 5 });
    }
    send_heartbeat(&mut group, 8, 0);
    assert!(group.members[&8].assigned_queues.is_empty(), "member 7 may come back");
    send_heartbeat(&mut group, 7, 1);
    assert_eq!(group.members[&7].assigned_queues.len(), 4);
    assert!(group.members[&7].assigned_queues.iter().all(|(_, generation)| *generation == 5));
    group.remove_member(7, 0);
    group.compute_target_assignment(&placements(), "a", None);
    settle(&mut group, 2);
    assert_eq!(
        group.members[&8].assigned_queues.len(),
        8,
        "7 came back and left: nobody waits for it"
    );
    let mut group = ConsumerGroupState::new(1, 1 << 32, 10_000_000);
    let queue = QueueId { topic: 1, queue: 0 };
    group.restore_owner(&QueueOwnership { group: 1, queue, member: 7, generation: 5 });
    send_heartbeat(&mut group, 8, 10_000_001);
    assert_eq!(group.members[&8].assigned_queues.len(), 8, "it did not");
    assert_eq!(group.members[&8].assigned_queues[0].1, 6);
}

#[test]
fn two_hundred_members_that_join_within_a_second_move_each_queue_at_most_twice() {
    let topic = |name: &str, broker: &str, topic, queues| {
        let topic_name = name.to_owned();
        let broker = broker.to_owned();
        TopicQueuesOnBroker {
            places: Default::default(),
            topic_name,
            broker,
            topic,
            shards: 4,
            queues,
        }
    };
    let topics = [topic("t", "a", 1, 300), topic("t", "b", 8, 100), topic("u", "a", 2, 500)];
    let mut group = ConsumerGroupState::new(1, 0, 0);
    let mut now_us = 0;
    let mut settled_us = 0;
    for step in 0..400u64 {
        now_us = step * 10_000;
        // For a second, two members join every 10 ms. Each member reports the queues that it holds.
        let joins = if step < 100 { 2 * step + 1..2 * step + 3 } else { 0..0 };
        let existing: Vec<GroupMemberId> = group.members.keys().copied().collect();
        for member in joins.map(GroupMemberId::from).chain(existing) {
            let state = group.members.get(&member);
            let (version, held) =
                state.map(|s| (s.version, s.assigned_queues.clone())).unwrap_or_default();
            let request = heartbeat(member, version, &held);
            let (joined, _) = group.apply_heartbeat(&request, now_us, 1000, GRACE_US).unwrap();
            if joined && !group.join_window.is_open() {
                group.compute_target_assignment(&topics, "a", None);
            }
        }
        // As often as the shard checks.
        if step % 10 == 0 && group.join_window.close_if_due(now_us) {
            group.compute_target_assignment(&topics, "a", None);
        }
        let before: Vec<_> = group.members.values().map(|s| s.assigned_queues.clone()).collect();
        settle(&mut group, now_us);
        if before != group.members.values().map(|s| s.assigned_queues.clone()).collect::<Vec<_>>() {
            settled_us = now_us;
        }
    }
    let generations = group.owners.values().map(|owner| owner.generation);
    let moves = generations.max().unwrap() - 1;
    println!("200 members: settled after {} ms, {moves} moves at most", settled_us / 1000);
    assert!(moves <= 2, "{moves}");
    assert!(settled_us < 3_000_000 && now_us > 3_000_000);
    assert_eq!(group.members.values().map(|s| s.assigned_queues.len()).sum::<usize>(), 800);
    // 900 queues with those of broker b: each member has 4 or 5.
    let all = assign_queues(&topics, &group.members.keys().copied().collect::<Vec<_>>());
    for member in group.members.keys() {
        let count = all.values().filter(|owner| *owner == member).count();
        assert!((4..=5).contains(&count), "{count}");
    }
}

#[test]
fn members_and_their_variants_are_limited() {
    let mut group = ConsumerGroupState::new(1, 0, 0);
    for member in 1..=VARIANTS_MAX + 1 {
        let mut request = heartbeat(member as GroupMemberId, 0, &[]);
        request.subscriptions[0].expression = format!("tag-{member}");
        let is_rejected = matches!(
            group.apply_heartbeat(&request, 0, 10, GRACE_US),
            Err(HeartbeatRejection::IncompatibleMember(_))
        );
        assert_eq!(is_rejected, member > VARIANTS_MAX);
    }
    group.remove_member(1, 0);
    assert_eq!(
        group.apply_heartbeat(&heartbeat(9, 0, &[]), 0, 1, GRACE_US),
        Err(HeartbeatRejection::TooManyMembers(1))
    );
}

#[test]
fn beside_a_gateway_a_reader_takes_the_share_of_a_narrower_member() {
    let mut group = ConsumerGroupState::new(1, 0, 0);
    let mut narrow = heartbeat(2, 0, &[]);
    narrow.subscriptions[0].expression = "paid".to_owned();
    for request in [heartbeat(1, 0, &[]), narrow] {
        group.apply_heartbeat(&request, 0, 10, GRACE_US).unwrap();
    }
    group.compute_target_assignment(&placements(), "a", Some(&[Some(1), None, Some(2)]));
    let targets: Vec<_> =
        group.target_assignment.iter().map(|(id, member)| (id.queue, *member)).collect();
    assert_eq!(targets, [0, 1, 2, 6, 7].map(|queue| (queue, 1)));
}
