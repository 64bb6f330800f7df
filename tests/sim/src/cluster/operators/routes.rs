//! The route of a topic, by the rules of `namesrv/src/route.rs`.

use super::World;
use super::requests::{Fallible, ShardAddress, fail};
use ringmq_operators::Topic;
use ringmq_schema::layout::Layout;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::places::{Places, QueueName};

/// The bit of a topic's permission.
const WRITE: u8 = 2;

pub(super) struct Route {
    /// The online brokers that have the topic.
    pub(super) masters: Vec<usize>,
    pub(super) has_offline: bool,
    pub(super) layout: Option<Layout>,
    /// Those on online brokers.
    pub(super) queues: Vec<RoutedQueue>,
}

#[derive(Clone)]
pub(super) struct RoutedQueue {
    pub(super) name: QueueName,
    pub(super) shard: ShardAddress,
    /// The id of the topic, and the number of the queue, on its host.
    pub(super) topic: u32,
    pub(super) number: u32,
    pub(super) is_writable: bool,
}

impl World {
    pub(super) fn route(&self, topic: Topic) -> Fallible<Route> {
        let name = topic.to_string();
        let listed = self.nodes.iter().enumerate();
        let listed = listed.filter_map(|(at, node)| Some((at, node.listed.as_ref()?.get(&name)?)));
        let (online, offline): (Vec<_>, Vec<_>) =
            listed.partition(|(at, _)| self.nodes[*at].is_online());
        if online.is_empty() {
            return fail("no online broker has the topic");
        }
        let is_fixed = online.iter().any(|(_, it)| it.settings.layout.is_some());
        let deciding = if is_fixed { &online } else { &offline }.iter().map(|(_, it)| &it.settings);
        let layout = deciding.clone().filter_map(|it| it.layout.clone()).max();
        let places = deciding.fold(Places::default(), |all, it| all.merged(&it.places()));
        let mut queues = Vec::new();
        for (at, change) in &online {
            let (node, settings) = (&self.nodes[*at], &change.settings);
            for (number, name) in places.hosted(&node.name, settings.read_queues) {
                let is_writable = match &layout {
                    Some(layout) => name.1 < layout.queues_of(&name.0),
                    None => number < settings.write_queues && settings.permission & WRITE != 0,
                };
                let shard = (*at, shard_of_queue(change.id, number, node.shard_count()));
                queues.push(RoutedQueue { name, shard, topic: change.id, number, is_writable });
            }
        }
        let masters = online.iter().map(|(at, _)| *at).collect();
        Ok(Route { masters, has_offline: !offline.is_empty(), layout, queues })
    }

    /// The route for a step that needs queues.
    pub(super) fn route_to_queues(&self, topic: Topic) -> Fallible<Route> {
        let route = self.route(topic)?;
        if route.queues.is_empty() {
            fail("all queues of the topic are offline")
        } else {
            Ok(route)
        }
    }
}

impl Route {
    /// The online brokers with queues of the layout.
    pub(super) fn hosts(&self) -> Vec<usize> {
        let is_host = |at: &usize| self.queues.iter().any(|it| it.is_writable && it.shard.0 == *at);
        self.masters.iter().copied().filter(is_host).collect()
    }
}
