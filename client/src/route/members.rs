//! The name servers of a client: those that it was given, or those that an HTTP endpoint currently
//! lists.
//!
//! Invariants:
//! - a new name server is queried at once. One that the endpoint no longer lists stays until it is
//!   missing from [`MISSES_BEFORE_REMOVAL`] responses in a row, because brokers may learn of the
//!   change later;
//! - the last one that responds stays until another does;
//! - the reports of a removed name server are discarded: it keeps no broker connected.

use super::cache::RouteCache;
use super::server::NameServerLink;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringmq_addresses::{EndpointPoller, MissedLookupsByAddress};
use std::sync::Arc;
use std::time::Instant;

/// A name server is removed after it was missing from this many endpoint responses in a row.
/// Brokers wait for more, so that they leave it after the clients.
const MISSES_BEFORE_REMOVAL: u32 = 3;

impl RouteCache {
    /// Follows all name servers, and the changes of their list if an endpoint names them. Runs as
    /// long as it is polled.
    pub(crate) async fn follow_all(self: Arc<Self>, mut endpoint: Option<EndpointPoller>) {
        let follow = |server: Arc<NameServerLink>| {
            let routes = Arc::clone(&self);
            async move {
                tokio::select! {
                    () = routes.follow_server(&server) => {}
                    () = server.wait_removed() => {}
                }
            }
        };
        let mut following: FuturesUnordered<_> = self.servers().into_iter().map(follow).collect();
        let mut listed = MissedLookupsByAddress::default();
        listed.record_lookup(&self.addresses(), true);
        loop {
            let next = async {
                match &mut endpoint {
                    Some(endpoint) => endpoint.next().await,
                    None => std::future::pending().await,
                }
            };
            let found: Vec<Arc<str>> = tokio::select! {
                found = next => found.into_iter().map(Arc::from).collect(),
                Some(()) = following.next() => continue,
            };
            for address in listed.record_lookup(&found, true) {
                tracing::info!("{address} is a name server now");
                following.push(follow(self.add_server(address)));
            }
            let is_current = |server: &Arc<NameServerLink>| found.contains(&server.address);
            if self.servers().iter().any(|server| is_current(server) && server.is_responsive()) {
                for address in listed.drop_missing(MISSES_BEFORE_REMOVAL) {
                    tracing::info!("{address} is no longer a name server");
                    self.remove_server(&address);
                }
            }
        }
    }

    pub(crate) fn addresses(&self) -> Vec<Arc<str>> {
        self.name_servers.borrow().iter().map(|server| Arc::clone(&server.address)).collect()
    }

    fn add_server(&self, address: Arc<str>) -> Arc<NameServerLink> {
        let mut servers = self.servers();
        let is_free =
            |number: &usize| servers.iter().all(|server| server.route_table_index != *number);
        let number = (0..).find(is_free).unwrap_or_default();
        let server = Arc::new(NameServerLink::new(address, number));
        servers.push(Arc::clone(&server));
        self.name_servers.send_replace(servers);
        server
    }

    fn remove_server(&self, address: &Arc<str>) {
        let (left, stay) = self.servers().into_iter().partition(|s| s.address == *address);
        self.name_servers.send_replace(stay);
        let left: Vec<Arc<NameServerLink>> = left;
        // A task that applies a response holds the table's lock, and checks whether its server was
        // removed.
        let mut table = self.table();
        for server in left {
            server.mark_removed();
            table.forget_server(server.route_table_index, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::PingInterval;
    use crate::pool::ConnectionPool;
    use crate::route::table::RouteReport;
    use crate::route::{BrokerRoute, TopicRoute};
    use std::time::Duration;

    #[test]
    fn a_name_server_that_left_keeps_no_broker_connected() {
        let timeout = Duration::from_secs(1);
        let ping = PingInterval::new(PingInterval::DEFAULT).unwrap();
        let pool =
            Arc::new(ConnectionPool::new("test".to_owned(), None, timeout, ping, None, None));
        let routes = RouteCache::new(vec!["first:1".into()], pool, timeout);
        let first = Arc::clone(&routes.servers()[0]);
        let second = routes.add_server("second:1".into());
        assert_eq!((first.route_table_index, second.route_table_index), (0, 1));
        let merge = |server: &NameServerLink, brokers: Vec<BrokerRoute>, away: Vec<BrokerRoute>| {
            let route = TopicRoute { version: 1, brokers, away, ..TopicRoute::unknown("t".into()) };
            let report = RouteReport {
                name_server_index: server.route_table_index,
                route: &route,
                is_authoritative: false,
            };
            routes.table().merge_report(report, Instant::now());
            routes.cached_if_online("t").is_some()
        };
        let broker = BrokerRoute::for_test("a", 1);
        assert!(merge(&first, vec![broker.clone()], vec![]));
        assert!(merge(&second, vec![], vec![broker.clone()]), "the first is connected to it");
        routes.remove_server(&first.address);
        assert!(first.is_removed() && !second.is_removed());
        assert!(!merge(&second, vec![], vec![broker]));
        assert_eq!(routes.add_server("third:1".into()).route_table_index, 0);
    }
}
