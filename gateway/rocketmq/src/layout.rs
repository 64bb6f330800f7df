//! The brokers that a route for RocketMQ's clients lists.
//!
//! These clients hash over the writable queues of the route. For a fixed topic those are always the
//! queues of its layout. An offline broker is listed as write-only: a send to it fails instead of
//! going elsewhere, and consumers do not wait for it.

use ringmq::{BrokerRoute, TopicRoute};
use std::sync::Arc;

/// Permission to write.
const WRITE: u8 = 2;
/// Number of shards of a broker that no name server knows.
pub(crate) const SHARDS_UNKNOWN: u16 = 0;

/// Returns the masters with queues, sorted by name. Only their names, clusters, shards, queues,
/// permissions and message types are meaningful.
pub(crate) fn masters_for_client_route(route: &TopicRoute) -> Vec<BrokerRoute> {
    let route = &ringmq::gateway::by_name(route);
    let masters = route.brokers.iter().filter(|broker| broker.broker_id == 0);
    let mut listed: Vec<BrokerRoute> = masters.cloned().collect();
    if let (Some(layout), Some(any)) =
        (route.layout(), route.brokers.iter().chain(&route.away).next())
        && !route.is_read_only()
    {
        for broker in &mut listed {
            broker.write_queues = 0;
        }
        for (name, queues) in layout {
            if let Some(online) = listed.iter_mut().find(|broker| broker.broker == *name) {
                (online.write_queues, online.permission) = (*queues, online.permission | WRITE);
                continue;
            }
            let mut offline = any.clone();
            (offline.broker, offline.shards) = (Arc::clone(name), SHARDS_UNKNOWN);
            (offline.read_queues, offline.write_queues) = (*queues, *queues);
            offline.permission = WRITE;
            listed.push(offline);
        }
        listed.sort_by(|a, b| a.broker.cmp(&b.broker));
    }
    listed.retain(|broker| broker.read_queues > 0 || broker.write_queues > 0);
    listed
}
