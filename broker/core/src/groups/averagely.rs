//! How RocketMQ's clients allocate the queues of a topic: `AllocateMessageQueueAveragely`, their
//! default strategy.
//!
//! Each client sorts the ids of the group's consumers, and the topic's queues by broker and number. With
//! the same ids and the same route, all of them find the same owners.

use crate::groups::assignment::{PlacementIndexAndQueue, TopicQueuesOnBroker};
use crate::peer::GroupMemberId;
use ringmq_schema::placement::allocate_averagely;
use std::collections::BTreeMap;

/// Returns which queues go to members. `placements` is sorted by topic name and broker. `consumers`
/// has an entry for each consumer of the group, in the order of their ids; `None` is one that reads
/// without being a member.
pub(super) fn assign_averagely(
    placements: &[TopicQueuesOnBroker],
    consumers: &[Option<GroupMemberId>],
) -> BTreeMap<PlacementIndexAndQueue, GroupMemberId> {
    let mut owners = BTreeMap::new();
    if consumers.is_empty() {
        return owners;
    }
    let mut first = 0;
    for topic in placements.chunk_by(|a, b| a.topic_name == b.topic_name) {
        let mut named = Vec::new();
        for (at, placements) in (first..).zip(topic) {
            let broker = placements.broker.as_str().into();
            named.extend(
                placements
                    .places
                    .hosted_queues(&broker, placements.queues)
                    .map(|(number, name)| (name, (at, number))),
            );
        }
        // These clients know a queue by its name, wherever it is.
        named.sort();
        let places: Vec<PlacementIndexAndQueue> =
            named.into_iter().map(|(_, place)| place).collect();
        for (at, member) in consumers.iter().enumerate() {
            let theirs = &places[allocate_averagely(places.len(), consumers.len(), at)];
            owners.extend(member.iter().flat_map(|member| theirs.iter().map(|p| (*p, *member))));
        }
        first += topic.len();
    }
    owners
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Numbers of the queues that each consumer gets.
    fn shares(queues: usize, consumers: usize) -> Vec<Vec<usize>> {
        (0..consumers).map(|at| allocate_averagely(queues, consumers, at).collect()).collect()
    }

    #[test]
    fn shares_are_those_of_rocketmqs_clients() {
        assert_eq!(shares(8, 1), [[0, 1, 2, 3, 4, 5, 6, 7]]);
        assert_eq!(shares(8, 2), [[0, 1, 2, 3], [4, 5, 6, 7]]);
        assert_eq!(shares(8, 3), [vec![0, 1, 2], vec![3, 4, 5], vec![6, 7]]);
        assert_eq!(shares(10, 4), [vec![0, 1, 2], vec![3, 4, 5], vec![6, 7], vec![8, 9]]);
        assert_eq!(shares(5, 5), [[0], [1], [2], [3], [4]]);
        assert_eq!(shares(2, 4), [vec![0], vec![1], vec![], vec![]]);
        assert_eq!(shares(0, 2), [[0; 0]; 2]);
    }

    /// What each client computes for itself, from the definition: where its part begins, and how many
    /// queues it has.
    fn client_share(index: usize, queues: usize, consumers: usize) -> Vec<usize> {
        let more = queues % consumers;
        let has_more = more > 0 && index < more;
        let size = match queues <= consumers {
            true => 1,
            false => queues / consumers + usize::from(has_more),
        };
        let start = if has_more { index * size } else { index * size + more };
        (start..queues.min(start + size)).collect()
    }

    #[test]
    fn clients_that_compute_only_their_own_share_agree() {
        for queues in 0..40 {
            for consumers in 1..20 {
                let own = |index| client_share(index, queues, consumers);
                let own: Vec<_> = (0..consumers).map(own).collect();
                assert_eq!(shares(queues, consumers), own, "{queues} among {consumers}");
            }
        }
    }

    #[test]
    fn each_topic_is_allocated_across_all_its_brokers() {
        let placements = [("orders", "a", 3), ("orders", "b", 2), ("prices", "a", 1)];
        let placements = placements.map(|(topic, broker, queues)| TopicQueuesOnBroker {
            places: Default::default(),
            topic_name: topic.to_owned(),
            broker: broker.to_owned(),
            topic: 1,
            shards: 1,
            queues,
        });
        // The second of three consumers is no member: it gets queue 2 of a and 0 of b.
        let owners = assign_averagely(&placements, &[Some(7), None, Some(9)]);
        let expected = [((0, 0), 7), ((0, 1), 7), ((1, 1), 9), ((2, 0), 7)];
        assert_eq!(owners, expected.into());
        assert!(assign_averagely(&placements, &[]).is_empty());
    }
}
