//! The places that a simple consumer asks: each shard of each master broker that has queues of a
//! topic.

use super::Settings;
use super::receipts::AckTarget;
use crate::filter::Filter;
use crate::route::{Routes, TopicRoute};
use crate::types::Queue;
use std::collections::{BTreeMap, HashMap};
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
    /// The place's queues, by number.
    pub(super) queues: BTreeMap<u32, Arc<Queue>>,
}

/// Identifies a place, also across restarts and failovers: a request that waits for the old master
/// goes on to the new one, and would overtake a second request there.
pub(super) type TopicShardKey = (Arc<str>, u32, u16);

impl TopicShard {
    pub(super) fn key(&self) -> TopicShardKey {
        (Arc::clone(&self.broker), self.topic_id, self.shard)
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

fn add(route: &TopicRoute, filter: &Arc<Filter>, places: &mut Vec<Arc<TopicShard>>) {
    for broker in route.masters().filter(|broker| broker.is_readable()) {
        let mut shards: HashMap<u16, BTreeMap<u32, Arc<Queue>>> = HashMap::new();
        for id in 0..broker.read_queues {
            let queue = Queue::new(Arc::clone(&route.topic), Arc::clone(&broker.broker), id);
            shards.entry(broker.shard_of(id)).or_default().insert(id, Arc::new(queue));
        }
        let mut shards: Vec<_> = shards.into_iter().collect();
        shards.sort_unstable_by_key(|(shard, _)| *shard);
        places.extend(shards.into_iter().map(|(shard, queues)| {
            Arc::new(TopicShard {
                broker: Arc::clone(&broker.broker),
                instance: broker.instance,
                shard,
                topic: Arc::clone(&route.topic),
                topic_id: broker.topic_id,
                filter: Arc::clone(filter),
                queues,
            })
        }));
    }
}
