//! The route of a topic, by the rules of `namesrv/src/route.rs`.

use super::super::ShardAddress;
use super::OperatorSimulation;
use super::requests::{StepResult, fail};
use ringmq_operators::HistoryTopic;
use ringmq_schema::layout::TopicLayout;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::places::{OriginalQueueId, QueuePlaces};

const PERMISSION_WRITE: u8 = 2;

pub(super) struct SimTopicRoute {
    /// The online brokers that have the topic.
    pub(super) masters: Vec<usize>,
    pub(super) has_offline_brokers: bool,
    pub(super) layout: Option<TopicLayout>,
    /// The queues on online brokers.
    pub(super) queues: Vec<RoutedQueue>,
}

#[derive(Clone)]
pub(super) struct RoutedQueue {
    pub(super) name: OriginalQueueId,
    pub(super) shard: ShardAddress,
    /// The id of the topic, and the number of the queue, on its host.
    pub(super) topic_id: u32,
    pub(super) number_on_host: u32,
    pub(super) is_writable: bool,
}

impl OperatorSimulation {
    pub(super) fn route(&self, topic: HistoryTopic) -> StepResult<SimTopicRoute> {
        let name = topic.to_string();
        let listed = self.nodes.iter().enumerate();
        let listed = listed
            .filter_map(|(at, node)| Some((at, node.registered_topics.as_ref()?.get(&name)?)));
        let (online, offline): (Vec<_>, Vec<_>) =
            listed.partition(|(at, _)| self.nodes[*at].is_online());
        if online.is_empty() {
            return fail("no online broker has the topic");
        }
        let is_fixed = online.iter().any(|(_, it)| it.settings.layout.is_some());
        let deciding = if is_fixed { &online } else { &offline }.iter().map(|(_, it)| &it.settings);
        let layout = deciding.clone().filter_map(|it| it.layout.clone()).max();
        let places = deciding.fold(QueuePlaces::default(), |all, it| all.merged(&it.places()));
        let mut queues = Vec::new();
        for (at, change) in &online {
            let node = &self.nodes[*at];
            let settings = &change.settings;
            for (number, name) in places.hosted_queues(&node.name, settings.read_queues) {
                let is_writable = match &layout {
                    Some(layout) => name.1 < layout.queue_count_on(&name.0),
                    None => {
                        number < settings.write_queues
                            && settings.permission & PERMISSION_WRITE != 0
                    }
                };
                let shard = ShardAddress {
                    broker: *at,
                    shard: shard_of_queue(change.id, number, node.shard_count()),
                };
                queues.push(RoutedQueue {
                    name,
                    shard,
                    topic_id: change.id,
                    number_on_host: number,
                    is_writable,
                });
            }
        }
        let masters = online.iter().map(|(at, _)| *at).collect();
        Ok(SimTopicRoute { masters, has_offline_brokers: !offline.is_empty(), layout, queues })
    }

    /// The route for a step that needs queues.
    pub(super) fn route_with_queues(&self, topic: HistoryTopic) -> StepResult<SimTopicRoute> {
        let route = self.route(topic)?;
        if route.queues.is_empty() {
            fail("all queues of the topic are offline")
        } else {
            Ok(route)
        }
    }
}

impl SimTopicRoute {
    /// The online brokers with queues of the layout.
    pub(super) fn hosts(&self) -> Vec<usize> {
        let is_host =
            |at: &usize| self.queues.iter().any(|it| it.is_writable && it.shard.broker == *at);
        self.masters.iter().copied().filter(is_host).collect()
    }
}
