//! The places that a simple consumer asks: each shard of each master broker that has queues of a
//! topic. In a priority topic, each queue is a place.

use super::Settings;
use super::receipts::AckTarget;
use crate::filter::Filter;
use crate::route::{Routes, TopicRoute};
use crate::types::Queue;
use ringmq_schema::admin::MessageType;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};

/// One topic on one shard.
#[derive(Debug)]
pub(super) struct TopicShard {
    pub(super) broker: Arc<str>,
    /// Identifies the start of the broker: it is different after a restart.
    pub(super) instance: u64,
    pub(super) shard: u16,
    pub(super) topic: Arc<str>,
    pub(super) topic_id: u32,
    pub(super) filter: Arc<Filter>,
    /// In a priority topic: the number of its only queue.
    pub(super) priority: Option<u32>,
    /// The place's queues, by number.
    pub(super) queues: BTreeMap<u32, Arc<Queue>>,
}

/// Identifies a place, also across restarts and failovers: a request that waits for the old master
/// goes on to the new one, and would overtake a second request there.
pub(super) type TopicShardKey = (Arc<str>, u32, u16, Option<u32>);

impl TopicShard {
    pub(super) fn key(&self) -> TopicShardKey {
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

/// All places. They are determined again when a route changed.
#[derive(Debug, Default)]
pub(super) struct TopicShards {
    known: Mutex<(u64, Arc<Vec<Arc<TopicShard>>>)>,
}

impl TopicShards {
    pub(super) fn get(&self, settings: &Settings, routes: &Routes) -> Arc<Vec<Arc<TopicShard>>> {
        let epoch = routes.epoch();
        let mut known = self.known.lock().expect("nothing panics with it locked");
        if known.0 != epoch {
            let mut places = Vec::new();
            for subscription in &settings.subscriptions {
                if let Some(route) = routes.known(&subscription.topic) {
                    add(&route, &subscription.filter, &mut places);
                }
            }
            *known = (epoch, Arc::new(places));
        }
        Arc::clone(&known.1)
    }

    /// Determines the places again with the next call, because routes were queried.
    pub(super) fn forget(&self) {
        self.known.lock().expect("nothing panics with it locked").0 = 0;
    }
}

/// The order in which a call asks the places, if some have a priority: in turn from `first` on, but within
/// a priority topic the highest priority first.
pub(super) fn by_priority(places: &[Arc<TopicShard>], first: usize) -> Vec<Arc<TopicShard>> {
    let mut order = places.to_vec();
    order.rotate_left(first % places.len().max(1));
    let mut topics: Vec<&Arc<str>> = Vec::new();
    for place in &order {
        if !topics.contains(&&place.topic) {
            topics.push(&place.topic);
        }
    }
    let topics: Vec<Arc<str>> = topics.into_iter().cloned().collect();
    let turn = |place: &TopicShard| topics.iter().position(|topic| *topic == place.topic);
    order.sort_by_key(|place| (turn(place), Reverse(place.priority)));
    order
}

fn add(route: &TopicRoute, filter: &Arc<Filter>, places: &mut Vec<Arc<TopicShard>>) {
    for broker in route.masters().filter(|broker| broker.is_readable()) {
        let has_priorities = broker.message_type == MessageType::Priority.0;
        let mut shards: BTreeMap<_, BTreeMap<u32, Arc<Queue>>> = BTreeMap::new();
        for queue in route.queues_on(broker) {
            let place = (broker.shard_of(queue.number()), has_priorities.then_some(queue.id));
            shards.entry(place).or_default().insert(queue.number(), Arc::new(queue));
        }
        places.extend(shards.into_iter().map(|((shard, priority), queues)| {
            Arc::new(TopicShard {
                broker: Arc::clone(&broker.broker),
                instance: broker.instance,
                shard,
                topic: Arc::clone(&route.topic),
                topic_id: broker.topic_id,
                filter: Arc::clone(filter),
                priority,
                queues,
            })
        }));
    }
}
