//! Tells the shards of a topic's queues with which filters a group subscribes to the topic.
//!
//! Invariant: a shard gets a message only when the filters change, or when it gets a queue of the topic.

use crate::context::ShardContext;
use crate::groups::subscriptions::TopicSubscription;
use crate::interface::Outbox;
use crate::peer::PeerMessage;
use crate::selection::FilterSelection;
use ringmq_schema::names::RETRY_PREFIX;
use ringmq_schema::placement::shard_of_queue;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

/// A group's filters in one topic, and the shards that know them.
#[derive(Debug, Default, PartialEq)]
struct SentFilters {
    filters: BTreeSet<FilterSelection>,
    shards: BTreeSet<u16>,
}

/// What the shards were told, and for which groups that may be outdated.
#[derive(Debug, Default)]
pub(super) struct FilterUpdates {
    sent_by_group_and_topic: BTreeMap<u32, BTreeMap<u32, SentFilters>>,
    pub(super) outdated_groups: BTreeSet<u32>,
}

impl FilterUpdates {
    /// Sends what has changed, given all subscriptions of a group.
    pub(super) fn send<'a>(
        &mut self,
        cx: &mut ShardContext,
        group: u32,
        subscriptions: impl Iterator<Item = &'a TopicSubscription>,
        out: &mut Outbox,
    ) {
        let broker: Arc<str> = cx.config.broker.as_str().into();
        let mut current: BTreeMap<u32, SentFilters> = BTreeMap::new();
        // Retries are not filtered.
        for subscription in subscriptions.filter(|it| !it.topic.starts_with(RETRY_PREFIX)) {
            let Some(topic) = cx.state.registry.topic_named(&subscription.topic) else { continue };
            let entry = current.entry(topic.id).or_insert_with(|| {
                let places = topic.settings.places();
                let queues = places.hosted_queues(&broker, topic.settings.read_queues);
                let shards =
                    queues.map(|(queue, _)| shard_of_queue(topic.id, queue, cx.config.shards));
                SentFilters { filters: BTreeSet::new(), shards: shards.collect() }
            });
            entry.filters.insert(subscription.selection());
        }
        let before = self.sent_by_group_and_topic.remove(&group).unwrap_or_default();
        let nothing = SentFilters::default();
        for &topic in BTreeSet::from_iter(before.keys().chain(current.keys())) {
            let [old, new] = [&before, &current].map(|it| it.get(&topic).unwrap_or(&nothing));
            if old == new || cx.state.registry.topic(topic).is_none() {
                continue;
            }
            for &shard in old.shards.union(&new.shards) {
                let filters = new.filters.iter().filter(|_| new.shards.contains(&shard));
                let filters = filters.cloned().collect();
                cx.send_to_shard(
                    shard,
                    PeerMessage::SubscribedFilters { group, topic, filters },
                    out,
                );
            }
        }
        if !current.is_empty() {
            self.sent_by_group_and_topic.insert(group, current);
        }
    }

    pub(super) fn forget_group(&mut self, group: u32) {
        self.sent_by_group_and_topic.remove(&group);
    }
}
