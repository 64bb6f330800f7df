//! The targets from which a simple consumer pops: each shard of each master that has queues of a
//! topic. In a priority topic, each queue is a target.

use super::SimpleConsumerSettings;
use super::receipts::AckTarget;
use crate::consumer::fetch_path::SHARING_SHARDS_MIN;
use crate::filter::Filter;
use crate::route::{RouteCache, TopicRoute};
use crate::types::Queue;
use ringmq_schema::admin::MessageType;
use ringmq_schema::frame::ANY_SHARD;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// What a pop request addresses: one topic on one shard, or one queue of a priority topic.
#[derive(Debug)]
pub(super) struct PopTarget {
    pub(super) broker: Arc<str>,
    /// Identifies the broker's incarnation: it changes with each restart.
    pub(super) broker_incarnation: u64,
    pub(super) shard: u16,
    /// The shard that its connection names. The retry topic has a queue on each shard, and rarely a
    /// message, so its targets share a connection.
    pub(super) connection_shard: u16,
    pub(super) topic: Arc<str>,
    pub(super) topic_id: u32,
    pub(super) filter: Arc<Filter>,
    /// The topic is the group's retry topic, which has what push consumers have failed.
    pub(super) is_retries: bool,
    /// In a priority topic: the number of its only queue.
    pub(super) priority: Option<u32>,
    /// The target's queues, by number.
    pub(super) queues: BTreeMap<u32, Arc<Queue>>,
}

/// Identifies a pop target, even across restarts and failovers: a request that waits for the old
/// master goes on to the new one, and would overtake a second request there.
pub(super) type PopTargetKey = (Arc<str>, u32, u16, Option<u32>);

impl PopTarget {
    pub(super) fn key(&self) -> PopTargetKey {
        (Arc::clone(&self.broker), self.topic_id, self.shard, self.priority)
    }

    /// Where this group's acknowledgements go.
    pub(super) fn ack_target(&self, group_id: u32) -> AckTarget {
        (Arc::clone(&self.broker), self.shard, group_id)
    }

    pub(super) fn name(&self) -> String {
        format!("{}/{} shard {}", self.topic, self.broker, self.shard)
    }
}

/// All pop targets of a consumer. They are recomputed when a route changes.
#[derive(Debug, Default)]
pub(super) struct PopTargetCache {
    route_epoch_and_targets: Mutex<(u64, Arc<Vec<Arc<PopTarget>>>)>,
}

impl PopTargetCache {
    pub(super) fn get(
        &self,
        settings: &SimpleConsumerSettings,
        routes: &RouteCache,
    ) -> Arc<Vec<Arc<PopTarget>>> {
        let epoch = routes.epoch();
        let mut cache = self.route_epoch_and_targets.lock().expect("nothing panics with it locked");
        if cache.0 != epoch {
            let mut targets = Vec::new();
            let own = settings.subscriptions.iter().map(|it| (it, false));
            for (subscription, is_retries) in
                own.chain(settings.retries.iter().map(|it| (it, true)))
            {
                if let Some(route) = routes.cached_if_online(&subscription.topic) {
                    add_targets(&route, &subscription.filter, is_retries, &mut targets);
                }
            }
            *cache = (epoch, Arc::new(targets));
        }
        Arc::clone(&cache.1)
    }

    /// Makes the next call recompute the targets, because routes were queried.
    pub(super) fn invalidate(&self) {
        self.route_epoch_and_targets.lock().expect("nothing panics with it locked").0 = 0;
    }
}

/// The order in which a call pops from the targets, if some have a priority: round-robin from
/// `first` on, but within a priority topic the highest priority first.
pub(super) fn order_by_priority(targets: &[Arc<PopTarget>], first: usize) -> Vec<Arc<PopTarget>> {
    let mut order = targets.to_vec();
    order.rotate_left(first % targets.len().max(1));
    let mut topics: Vec<&Arc<str>> = Vec::new();
    for target in &order {
        if !topics.contains(&&target.topic) {
            topics.push(&target.topic);
        }
    }
    let topics: Vec<Arc<str>> = topics.into_iter().cloned().collect();
    let topic_rank = |target: &PopTarget| topics.iter().position(|topic| *topic == target.topic);
    order.sort_by_key(|target| (topic_rank(target), Reverse(target.priority)));
    order
}

fn add_targets(
    route: &TopicRoute,
    filter: &Arc<Filter>,
    is_retries: bool,
    targets: &mut Vec<Arc<PopTarget>>,
) {
    for broker in route.masters().filter(|broker| broker.is_readable()) {
        let has_priorities = broker.message_type == MessageType::Priority.0;
        let mut shards: BTreeMap<_, BTreeMap<u32, Arc<Queue>>> = BTreeMap::new();
        for queue in route.queues_on(broker) {
            let target =
                (broker.shard_of(queue.number_on_host()), has_priorities.then_some(queue.id));
            shards.entry(target).or_default().insert(queue.number_on_host(), Arc::new(queue));
        }
        let is_shared = is_retries && broker.shards >= SHARING_SHARDS_MIN;
        targets.extend(shards.into_iter().map(|((shard, priority), queues)| {
            Arc::new(PopTarget {
                broker: Arc::clone(&broker.broker),
                broker_incarnation: broker.instance,
                shard,
                connection_shard: if is_shared { ANY_SHARD } else { shard },
                topic: Arc::clone(&route.topic),
                topic_id: broker.topic_id,
                filter: Arc::clone(filter),
                is_retries,
                priority,
                queues,
            })
        }));
    }
}
