//! Which member consumes which queue: a pure function of the members and of all queues of their
//! topics.
//!
//! It uses rendezvous hashing with exact quotas. Each member gets ⌊queues/members⌋ queues or one
//! more. Few queues move when members come and go. All queues of one shard of one broker go to the
//! same member as far as the quotas allow, so that its fetches are long contiguous runs of that
//! shard's log. Every broker computes the same result from the same members and routes.

use crate::peer::GroupMemberId;
use ringmq_schema::placement::{fnv1a, mix_bits, shard_of_queue};
use ringmq_schema::places::QueuePlaces;
use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::sync::Arc;

/// The queues of one topic on one broker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct TopicQueuesOnBroker {
    pub(super) topic_name: String,
    pub(crate) broker: String,
    /// Id of the topic on that broker.
    pub(crate) topic: u32,
    pub(crate) shards: u16,
    pub(crate) queues: u32,
    pub(crate) places: QueuePlaces,
}

/// A queue anywhere in the cluster: index of its [`TopicQueuesOnBroker`], and number of the queue.
pub(crate) type PlacementIndexAndQueue = (usize, u32);

/// Returns the owner of each queue; empty if there are no members. `topics` is sorted by topic name
/// and broker, `members` is sorted.
pub(crate) fn assign_queues(
    topics: &[TopicQueuesOnBroker],
    members: &[GroupMemberId],
) -> BTreeMap<PlacementIndexAndQueue, GroupMemberId> {
    let mut owners = BTreeMap::new();
    if members.is_empty() {
        return owners;
    }
    let mut bundles: Vec<(u64, Vec<PlacementIndexAndQueue>)> = Vec::new();
    for (index, topic) in topics.iter().enumerate() {
        if topic.shards == 0 {
            continue;
        }
        let name = mix_bits(fnv1a(topic.topic_name.as_bytes())) ^ fnv1a(topic.broker.as_bytes());
        let mut shards: BTreeMap<u16, Vec<PlacementIndexAndQueue>> = BTreeMap::new();
        for (queue, _) in topic.places.hosted_queues(&Arc::from(&*topic.broker), topic.queues) {
            let shard = shard_of_queue(topic.topic, queue, topic.shards);
            shards.entry(shard).or_default().push((index, queue));
        }
        for (shard, queues) in shards {
            bundles.push((mix_bits(name.wrapping_add(u64::from(shard) + 1)), queues));
        }
    }
    // Large bundles first: they are the hardest to keep together.
    bundles.sort_by(|a, b| (b.1.len(), a.0).cmp(&(a.1.len(), b.0)));
    let total: usize = bundles.iter().map(|(_, queues)| queues.len()).sum();
    let floor = total / members.len();
    let mut extra = total % members.len();
    let mut counts = vec![0usize; members.len()];
    let seeds: Vec<u64> = members
        .iter()
        .map(|member| mix_bits((*member >> 64) as u64 ^ mix_bits(*member as u64)))
        .collect();
    let mut ranked: Vec<(u64, Reverse<usize>)> = Vec::with_capacity(members.len());
    for (hash, queues) in bundles {
        let mut queues = queues.into_iter().peekable();
        // First fill members up to the floor in order of rank, then hand out the remaining queues.
        for quota in [floor, floor + 1] {
            if queues.peek().is_none() {
                break;
            }
            let below_quota = (0..members.len()).filter(|member| counts[*member] < quota);
            ranked.clear();
            ranked.extend(
                below_quota.map(|member| (mix_bits(seeds[member] ^ hash), Reverse(member))),
            );
            // Usually the first few members have capacity for all of the queues: a heap avoids
            // sorting the others.
            let mut by_rank = BinaryHeap::from(std::mem::take(&mut ranked));
            while queues.peek().is_some()
                && let Some((_, Reverse(member))) = by_rank.pop()
            {
                while counts[member] < floor || (counts[member] < quota && extra > 0) {
                    let Some(place) = queues.next() else { break };
                    extra -= usize::from(counts[member] == floor);
                    counts[member] += 1;
                    owners.insert(place, members[member]);
                }
            }
            ranked = by_rank.into_vec();
        }
    }
    assert_eq!(counts.iter().sum::<usize>(), total, "every queue has an owner");
    assert!(counts.iter().all(|count| (floor..=floor + 1).contains(count)), "shares differ by one");
    owners
}

#[cfg(test)]
mod tests {
    use super::*;

    fn placements(brokers: u32, queues: u32, shards: u16) -> Vec<TopicQueuesOnBroker> {
        (0..brokers)
            .map(|n| TopicQueuesOnBroker {
                places: Default::default(),
                topic_name: "orders".to_owned(),
                broker: format!("broker-{n}"),
                topic: n + 1,
                shards,
                queues,
            })
            .collect()
    }

    fn members(count: u64) -> Vec<GroupMemberId> {
        let mut members: Vec<GroupMemberId> = (0..count)
            .map(|n| (u128::from(mix_bits(n + 1)) << 64) | u128::from(mix_bits(n + 1000)))
            .collect();
        members.sort_unstable();
        members
    }

    #[test]
    fn every_queue_has_one_owner_and_members_differ_by_one() {
        for (brokers, queues, count) in [(1, 8, 3), (3, 16, 5), (2, 7, 20), (1, 1, 1), (4, 64, 200)]
        {
            let owners = assign_queues(&placements(brokers, queues, 4), &members(count));
            assert_eq!(owners.len() as u32, brokers * queues);
            let counts: Vec<usize> = members(count)
                .iter()
                .map(|member| owners.values().filter(|owner| *owner == member).count())
                .collect();
            let min = counts.iter().min().unwrap();
            let max = counts.iter().max().unwrap();
            assert!(max - min <= 1, "{counts:?}");
        }
        assert!(assign_queues(&placements(1, 8, 2), &[]).is_empty());
    }

    #[test]
    fn few_queues_move_when_a_member_leaves() {
        let topics = placements(2, 32, 8);
        let all = members(8);
        let before = assign_queues(&topics, &all);
        let after = assign_queues(&topics, &all[1..]);
        let moved = before
            .iter()
            .filter(|(place, owner)| **owner != all[0] && after[*place] != **owner)
            .count();
        // 8 of 64 must move because their owner is gone; few others.
        assert!(moved <= 24, "{moved}");
    }

    #[test]
    fn queues_of_a_shard_stay_together_where_balance_allows() {
        let owners = assign_queues(&placements(1, 16, 4), &members(4));
        let mut together = 0;
        for shard in 0..4 {
            let mut of_shard: Vec<GroupMemberId> = (0..16)
                .filter(|queue| shard_of_queue(1, *queue, 4) == shard)
                .map(|queue| owners[&(0, queue)])
                .collect();
            of_shard.dedup();
            together += usize::from(of_shard.len() == 1);
        }
        assert!(together >= 3, "{together}");
    }
}
