//! The name servers of a client: those that it was given, or those that an endpoint names at the
//! moment.
//!
//! Invariants:
//! - a new name server is asked at once. One that the endpoint no longer names stays until
//!   [`MISSING`] answers in a row lack it, because brokers may learn of the change later;
//! - the last one that answers stays until another does;
//! - what a name server said ends with it: it keeps no broker connected.

use super::cache::Routes;
use super::server::NameServer;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringmq_addresses::{Listed, Poll};
use std::sync::Arc;
use std::time::Instant;

/// A name server is left after it was missing from this many answers in a row. Brokers wait for
/// more answers, so that they leave it after the clients.
const MISSING: u32 = 3;

impl Routes {
    /// Follows all name servers, and the changes of their list if an endpoint names them. Runs as
    /// long as it is polled.
    pub(crate) async fn follow_all(self: Arc<Self>, mut endpoint: Option<Poll>) {
        let follow = |server: Arc<NameServer>| {
            let routes = Arc::clone(&self);
            async move {
                tokio::select! {
                    () = routes.follow(&server) => {}
                    () = server.until_left() => {}
                }
            }
        };
        let mut following: FuturesUnordered<_> = self.servers().into_iter().map(follow).collect();
        let mut listed = Listed::default();
        listed.take(&self.addresses(), true);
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
            for address in listed.take(&found, true) {
                tracing::info!("{address} is a name server now");
                following.push(follow(self.join(address)));
            }
            let is_current = |server: &Arc<NameServer>| found.contains(&server.address);
            if self.servers().iter().any(|server| is_current(server) && server.is_prompt()) {
                for address in listed.drop_missing(MISSING) {
                    tracing::info!("{address} is no longer a name server");
                    self.leave(&address);
                }
            }
        }
    }

    pub(crate) fn addresses(&self) -> Vec<Arc<str>> {
        self.servers.borrow().iter().map(|server| Arc::clone(&server.address)).collect()
    }

    fn join(&self, address: Arc<str>) -> Arc<NameServer> {
        let mut servers = self.servers();
        let is_free = |number: &usize| servers.iter().all(|server| server.number != *number);
        let number = (0..).find(is_free).unwrap_or_default();
        let server = Arc::new(NameServer::new(address, number));
        servers.push(Arc::clone(&server));
        self.servers.send_replace(servers);
        server
    }

    fn leave(&self, address: &Arc<str>) {
        let (left, stay) = self.servers().into_iter().partition(|s| s.address == *address);
        self.servers.send_replace(stay);
        let left: Vec<Arc<NameServer>> = left;
        // Whoever applies an answer has the table locked, and looks whether its server has left.
        let mut table = self.table();
        for server in left {
            server.leave();
            table.forget(server.number, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::connection::PingInterval;
    use crate::pool::Pool;
    use crate::route::table::Said;
    use crate::route::{BrokerRoute, TopicRoute};
    use std::time::Duration;

    fn broker() -> BrokerRoute {
        BrokerRoute {
            cluster: "c".to_owned(),
            broker: "a".into(),
            broker_id: 0,
            address: "a:1".into(),
            instance: 1,
            shards: 1,
            topic_id: 1,
            read_queues: 1,
            write_queues: 1,
            permission: 6,
            message_type: 0,
            latest_per_key: false,
        }
    }

    #[test]
    fn a_name_server_that_left_keeps_no_broker_connected() {
        let limit = Duration::from_secs(1);
        let ping = PingInterval::new(PingInterval::DEFAULT).unwrap();
        let pool = Arc::new(Pool::new("test".to_owned(), None, limit, ping, (None, None)));
        let routes = Routes::new(vec!["first:1".into()], pool, limit);
        let first = Arc::clone(&routes.servers()[0]);
        let second = routes.join("second:1".into());
        assert_eq!((first.number, second.number), (0, 1));
        let hear = |server: &NameServer, brokers: Vec<BrokerRoute>, away: Vec<BrokerRoute>| {
            let route = TopicRoute {
                places: Default::default(),
                topic: "t".into(),
                version: 1,
                brokers,
                away,
                layout: None,
            };
            let said = Said { by: server.number, route: &route, is_news: false };
            routes.table().hear(said, Instant::now());
            routes.known("t").is_some()
        };
        assert!(hear(&first, vec![broker()], vec![]));
        assert!(hear(&second, vec![], vec![broker()]), "the first is connected to it");
        routes.leave(&first.address);
        assert!(first.has_left() && !second.has_left());
        assert!(!hear(&second, vec![], vec![broker()]));
        assert_eq!(routes.join("third:1".into()).number, 0);
    }
}
