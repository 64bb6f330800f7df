//! Translates between a queue's name, which applications see, and its place: the hosting broker and
//! the queue's number there, which requests use.

use super::{BrokerRoute, TopicRoute};
use crate::types::Queue;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

impl TopicRoute {
    /// All queues of the topic, sorted, also those of offline brokers. [`Queue::host`] says where each is.
    pub fn queues(&self) -> Vec<Queue> {
        let names = self
            .queue_counts_by_origin_broker()
            .into_iter()
            .flat_map(|(broker, count)| (0..count).map(move |id| (broker, id)));
        names.map(|(broker, id)| self.queue(broker, id)).collect()
    }

    /// The queues that are on a broker of this route.
    pub fn queues_on<'a>(&'a self, on: &'a BrokerRoute) -> impl Iterator<Item = Queue> + 'a {
        let hosted = self.places.hosted_queues(&on.broker, on.read_queues);
        hosted.map(|(_, (broker, id))| self.queue(&broker, id))
    }

    /// Whether queues of the topic have moved between brokers, or have begun to.
    pub fn has_moves(&self) -> bool {
        !self.places.is_empty()
    }

    /// How many queues were created on each broker.
    fn queue_counts_by_origin_broker(&self) -> BTreeMap<&Arc<str>, u32> {
        let routed = self.brokers.iter().chain(&self.away).map(|on| (&on.broker, on.read_queues));
        let laid_out = self.layout().into_iter().flatten().map(|(broker, count)| (broker, *count));
        let moved = self.places.moved().map(|((broker, id), _)| (broker, id + 1));
        let mut counts = BTreeMap::new();
        for (broker, count) in routed.chain(laid_out).chain(moved) {
            let known = counts.entry(broker).or_default();
            *known = self.places.created_queue_count(broker).unwrap_or(count).max(*known);
        }
        counts
    }

    /// The queue with this name, at its present place.
    pub(crate) fn queue(&self, broker: &Arc<str>, id: u32) -> Queue {
        Queue::from_name(&self.places, &self.topic, Arc::clone(broker), id)
    }

    /// The queues with earlier messages of this queue's message groups, and where those end.
    pub(crate) fn parents_of(&self, queue: &Queue) -> Vec<(Queue, u64)> {
        let parents = self.layout.iter().flat_map(|it| it.parents_of(&queue.broker, queue.id));
        parents.map(|(id, end)| (self.queue(&queue.broker, id), end)).collect()
    }

    /// The queue with this number on a broker. `None`: it has left, or the route does not have it yet.
    pub(crate) fn queue_by_host_number(&self, host: &str, number: u32) -> Option<Queue> {
        let on = self.master(host)?;
        // Until a topic is fixed, new numbers can only be the broker's own queues.
        let count = if self.layout.is_some() { on.read_queues } else { u32::MAX };
        Queue::from_host_number(&self.places, &self.topic, &on.broker, count, number)
    }

    /// Identifies the incarnation of a queue's topic. See [`Queue::topic_incarnation`].
    pub(crate) fn topic_incarnation_of(&self, queue: &Queue) -> Option<u32> {
        let queue = self.queue(&queue.broker, queue.id);
        Some(queue.topic_incarnation(self.master(queue.host())?.topic_id))
    }

    /// The route as if no queue had moved. A broker counts as connected while one of its queues is.
    /// One that does not have the topic any more has 0 shards.
    pub(crate) fn without_moves(&self) -> TopicRoute {
        let mut named = TopicRoute { places: Default::default(), ..self.clone() };
        let Some(any) = self.brokers.iter().chain(&self.away).next().filter(|_| self.has_moves())
        else {
            return named;
        };
        for (name, count) in self
            .queue_counts_by_origin_broker()
            .into_iter()
            .filter(|(name, _)| self.places.created_queue_count(name).is_some())
        {
            let hosts: BTreeSet<_> =
                (0..count).map(|id| self.places.place(name, id).host).collect();
            let online = hosts.iter().find_map(|host| self.master(host));
            let entry = BrokerRoute {
                broker: Arc::clone(name),
                broker_id: 0,
                shards: self.master(name).map_or(0, |own| own.shards),
                topic_id: self.places.topic_id(name).unwrap_or(0),
                read_queues: count,
                write_queues: self.layout_queue_count_on(name),
                ..online.unwrap_or(any).clone()
            };
            named.brokers.retain(|on| on.broker != *name);
            named.away.retain(|on| on.broker != *name);
            let is_online = online.is_some() || count == 0;
            if is_online { &mut named.brokers } else { &mut named.away }.push(entry);
        }
        named.brokers.sort_by(|a, b| a.broker.cmp(&b.broker));
        named
    }
}
