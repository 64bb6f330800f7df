//! Merges the routes that all name servers report for the topics that shards watch. Does no I/O.
//!
//! Rules:
//! - a broker has a topic if any reachable name server says so. If they describe it differently,
//!   the newest response wins. So a name server that has just started and knows few brokers removes
//!   nothing, and a dead broker is removed when the last name server has noticed;
//! - when a name server cannot be reached, nothing changes until another one responds. If none can
//!   be reached, the routes stay as they are;
//! - a shard gets the routes of a topic that it watches when they differ from what it got before.

use ringmq_core::route::{BrokerRoute, TopicRoutes};
use std::collections::{BTreeMap, BTreeSet};

#[derive(Debug, Default)]
struct WatchedTopic {
    watching_shards: BTreeSet<u16>,
    /// By name server: the arrival number of its last response, and the routes in it.
    routes_by_name_server: BTreeMap<usize, (u64, Vec<BrokerRoute>)>,
    merged: Option<Vec<BrokerRoute>>,
}

/// Routes of the topics that shards watch, merged from all name servers.
#[derive(Debug, Default)]
pub(crate) struct WatchedRoutes {
    watched: BTreeMap<String, WatchedTopic>,
    /// Topics in order of subscription. Each link remembers how many of them it has queried.
    names: Vec<String>,
    response_counter: u64,
}

impl WatchedRoutes {
    /// Subscribes a shard to a topic's routes. Returns the routes if they are already known.
    pub(crate) fn watch(&mut self, topic: &str, shard: u16) -> Option<TopicRoutes> {
        if !self.watched.contains_key(topic) {
            self.names.push(topic.to_owned());
        }
        let watched = self.watched.entry(topic.to_owned()).or_default();
        watched.watching_shards.insert(shard);
        let brokers = watched.merged.clone()?;
        Some(TopicRoutes { topic: topic.to_owned(), brokers })
    }

    /// Returns every watched topic, in order of subscription.
    pub(crate) fn topic_names(&self) -> &[String] {
        &self.names
    }

    /// Merges a name server's response. If the routes changed, returns them and the shards that
    /// watch the topic.
    pub(crate) fn merge_response(
        &mut self,
        server: usize,
        topic: &str,
        brokers: Vec<BrokerRoute>,
    ) -> Option<(TopicRoutes, Vec<u16>)> {
        self.response_counter += 1;
        let watched = self.watched.get_mut(topic)?;
        watched.routes_by_name_server.insert(server, (self.response_counter, brokers));
        let mut responses: Vec<_> = watched.routes_by_name_server.values().collect();
        responses.sort_by_key(|(arrival, _)| *arrival);
        let mut view: BTreeMap<(&str, u32), &BrokerRoute> = BTreeMap::new();
        for route in responses.into_iter().flat_map(|(_, routes)| routes) {
            view.insert((&route.broker, route.broker_id), route);
        }
        let view: Vec<BrokerRoute> = view.into_values().cloned().collect();
        if watched.merged.as_ref() == Some(&view) {
            return None;
        }
        watched.merged = Some(view.clone());
        let routes = TopicRoutes { topic: topic.to_owned(), brokers: view };
        Some((routes, watched.watching_shards.iter().copied().collect()))
    }

    /// Drops the responses of a name server that has become unreachable.
    pub(crate) fn forget_server(&mut self, server: usize) {
        for watched in self.watched.values_mut() {
            watched.routes_by_name_server.remove(&server);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn route(broker: &str, topic: u32) -> BrokerRoute {
        let broker = broker.to_owned();
        BrokerRoute { broker, broker_id: 0, topic, shards: 2, read_queues: 8 }
    }

    #[test]
    fn a_newly_started_name_server_removes_no_routes() {
        let mut routes = WatchedRoutes::default();
        assert_eq!(routes.watch("t", 3), None);
        let (merged, shards) =
            routes.merge_response(0, "t", vec![route("a", 1), route("b", 1)]).unwrap();
        assert_eq!((merged.brokers.len(), shards), (2, vec![3]));
        assert_eq!(routes.merge_response(1, "t", vec![]), None);
        assert_eq!(routes.merge_response(1, "t", vec![route("b", 1)]), None);
        // A newer description replaces an older one. A broker that both lack is removed.
        let (merged, _) = routes.merge_response(1, "t", vec![route("b", 9)]).unwrap();
        assert_eq!(merged.brokers, [route("a", 1), route("b", 9)]);
        let (merged, _) = routes.merge_response(0, "t", vec![]).unwrap();
        assert_eq!(merged.brokers, [route("b", 9)]);
    }

    #[test]
    fn routes_are_kept_while_no_name_server_is_reachable() {
        let mut routes = WatchedRoutes::default();
        routes.watch("t", 0);
        routes.merge_response(0, "t", vec![route("a", 1)]).unwrap();
        routes.forget_server(0);
        assert_eq!(routes.watch("t", 1).unwrap().brokers, [route("a", 1)]);
        // If the name server returns with the same routes, nothing changes. If it returns without
        // any, the topic is gone.
        assert_eq!(routes.merge_response(0, "t", vec![route("a", 1)]), None);
        let (merged, shards) = routes.merge_response(0, "t", vec![]).unwrap();
        assert_eq!((merged.brokers.len(), shards), (0, vec![0, 1]));
    }

    #[test]
    fn a_response_for_an_unwatched_topic_is_dropped() {
        let mut routes = WatchedRoutes::default();
        assert_eq!(routes.merge_response(0, "t", vec![route("a", 1)]), None);
        assert!(routes.topic_names().is_empty());
    }
}
