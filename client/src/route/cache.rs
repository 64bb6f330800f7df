//! Routes from the name servers, kept up to date by subscriptions.
//!
//! The client stays connected to every name server, because a broker may reach only some of them.
//! Queries go to all of them at the same time. Each call ends within its timeout. Until then it
//! waits for name servers that are offline or unresponsive, and for brokers.
//!
//! Invariants:
//! - while no name server responds, the known routes stay valid;
//! - `epoch` grows with every change, after the change is visible.

use super::server::NameServerLink;
use super::table::{MergedRouteTable, RouteReport};
use super::{TopicRoute, reachable_address};
use crate::boxed::BoxFuture;
use crate::connection::{
    BuildTableFn, ConnectOptions, Connection, ImpersonatedUser, RequestHeader, ResponseFrame,
    TableBuilder, erase_table_type,
};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::ConnectionPool;
use crate::race::HEAD_START;
use crate::retry::BACKOFF;
use futures_util::StreamExt as _;
use futures_util::stream::FuturesUnordered;
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::WIPOffset;
use ringmq_schema::frame::ANY_SHARD;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{
    QueryCluster, QueryClusterAnswer, QueryClusterArgs, QueryRoute, QueryRouteArgs, RouteAnswer,
};
use std::collections::HashMap;
use std::mem::DropGuard;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// Responses, each with the name server that sent it.
type NameServerResponses = Vec<(Arc<NameServerLink>, ResponseFrame)>;

/// All routes are queried again this often, in addition to the pushed changes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(30);
/// A route without a connected broker is queried again this often, in addition to the pushed
/// changes.
const OFFLINE_RETRY_INTERVAL: Duration = Duration::from_secs(1);
/// A route is queried again this often if the name servers do not know it because they have just
/// started.
const STARTUP_BACKOFF: Duration = Duration::from_millis(100);
/// The last responses of a name server stay valid for this long after its connection ended, if
/// others are connected.
const DISCONNECTED_GRACE: Duration = Duration::from_secs(30);
/// Delay before the brokers' addresses are queried, after one was not found at its address.
const ADDRESS_LOOKUP_DELAY: Duration = Duration::from_millis(100);
/// Maximum number of queued route pushes. One more closes the connection, and all routes are
/// queried again.
const PUSHES_MAX: usize = 4096;

/// The client's cache of topic routes, with the name server connections that keep it up to date.
pub(crate) struct RouteCache {
    /// The name servers that are queried. The list changes if it comes from an HTTP endpoint, see
    /// `members`.
    pub(super) name_servers: watch::Sender<Vec<Arc<NameServerLink>>>,
    pool: Arc<ConnectionPool>,
    timeout: Duration,
    table: Mutex<MergedRouteTable>,
    route_change_counter: watch::Sender<u64>,
}

/// The user on whose behalf name servers are queried, if not the client itself. Known routes are
/// shared by all users: brokers check what each may do with a topic.
pub(crate) type OnBehalfOf<'a> = Option<&'a Arc<ImpersonatedUser>>;

/// Whether the name servers that responded know the topics of all brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum RouteCompleteness {
    /// The name servers have just started and brokers may still have to register, or a replica set
    /// has had no master since. A topic that they do not know may exist.
    Partial,
    Complete,
}

impl RouteCompleteness {
    fn merge(self, response: &RouteAnswer<'_>) -> RouteCompleteness {
        if response.starting() { self } else { RouteCompleteness::Complete }
    }
}

impl RouteCache {
    pub(crate) fn new(
        servers: Vec<Arc<str>>,
        pool: Arc<ConnectionPool>,
        timeout: Duration,
    ) -> RouteCache {
        let servers = servers.into_iter().enumerate();
        let servers =
            servers.map(|(number, at)| Arc::new(NameServerLink::new(at, number))).collect();
        RouteCache {
            name_servers: watch::Sender::new(servers),
            pool,
            timeout,
            table: Mutex::default(),
            route_change_counter: watch::Sender::new(1),
        }
    }

    pub(super) fn servers(&self) -> Vec<Arc<NameServerLink>> {
        self.name_servers.borrow().clone()
    }

    /// Number of name servers.
    pub(crate) fn server_count(&self) -> usize {
        self.name_servers.borrow().len()
    }

    /// A number that grows with every change of a route.
    pub(crate) fn epoch(&self) -> u64 {
        *self.route_change_counter.borrow()
    }

    /// Returns the routes that changed after this epoch.
    pub(crate) fn changed_since(&self, epoch: u64) -> Vec<Arc<TopicRoute>> {
        self.table().changed_since(epoch)
    }

    /// Notifies of changes of routes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.route_change_counter.subscribe()
    }

    /// Returns the route if it is known and has a connected broker.
    pub(crate) fn cached_if_online(&self, topic: &str) -> Option<Arc<TopicRoute>> {
        self.cached_or_empty(topic).filter(|route| !route.brokers.is_empty())
    }

    /// Returns the route if it was ever queried. It has no brokers if the topic was deleted.
    pub(crate) fn cached_or_empty(&self, topic: &str) -> Option<Arc<TopicRoute>> {
        self.table().get(topic).cloned()
    }

    /// Whether a broker had the topic at any time since this client was built.
    pub(crate) fn topic_ever_existed(&self, topic: &str) -> bool {
        // Only a broker that has the topic gives its route a version.
        self.cached_or_empty(topic).is_some_and(|route| route.version > 0)
    }

    /// Returns the route when it has a connected broker. Waits for one within the request timeout.
    pub(crate) async fn get(&self, topic: &str) -> Result<Arc<TopicRoute>> {
        let deadline = Instant::now() + self.timeout;
        self.get_until(topic, deadline, |route| !route.brokers.is_empty()).await
    }

    /// Returns the route as soon as it satisfies `is_sufficient`. Fails at once if no name server
    /// knows the topic.
    pub(crate) async fn get_until(
        &self,
        topic: &str,
        deadline: Instant,
        is_sufficient: impl Fn(&TopicRoute) -> bool,
    ) -> Result<Arc<TopicRoute>> {
        let mut changes = self.changes();
        let mut last = None;
        loop {
            changes.borrow_and_update();
            if let Some(route) = self.cached_or_empty(topic).filter(|route| is_sufficient(route)) {
                return Ok(route);
            }
            let queried = self.query_and_cache(&[topic.into()], deadline).await;
            let route = self.cached_or_empty(topic);
            if let Some(route) = route.clone().filter(|route| is_sufficient(route)) {
                return Ok(route);
            }
            let (error, backoff) = match (queried, route) {
                (Err(error), _) if error.kind() == ErrorKind::Closed => return Err(error.on(topic)),
                (Err(error), _) => (error.during("query route").on(topic), OFFLINE_RETRY_INTERVAL),
                (Ok(_), Some(route)) if !route.is_unknown() => {
                    (route.all_offline_error(), OFFLINE_RETRY_INTERVAL)
                }
                (Ok(RouteCompleteness::Partial), _) => {
                    (self.incomplete_routes_error(topic, deadline).await, STARTUP_BACKOFF)
                }
                (Ok(RouteCompleteness::Complete), _) => return Err(unknown_topic(topic)),
            };
            if Instant::now() >= deadline {
                // An attempt that the deadline cut short does not know the reason.
                return Err(last.unwrap_or(error));
            }
            let again = (Instant::now() + backoff).min(deadline);
            // The sender lives as long as `self`.
            let _ = tokio::time::timeout_at(again.into(), changes.changed()).await;
            if Instant::now() >= deadline || !error.is_retryable() {
                return Err(error);
            }
            last = Some(error);
        }
    }

    /// Queries the route again and returns it. Returns the cached one if no name server responds.
    pub(crate) async fn refresh(&self, topic: &str) -> Result<Arc<TopicRoute>> {
        let deadline = Instant::now() + self.timeout;
        let queried = self.query_and_cache(&[topic.into()], deadline).await;
        match (self.cached_or_empty(topic), queried) {
            (Some(route), _) if !route.brokers.is_empty() => Ok(route),
            (_, Err(error)) => Err(error.during("query route").on(topic)),
            (Some(route), _) if !route.is_unknown() => Err(route.all_offline_error()),
            (_, Ok(RouteCompleteness::Partial)) => {
                Err(self.incomplete_routes_error(topic, deadline).await)
            }
            (_, Ok(RouteCompleteness::Complete)) => Err(unknown_topic(topic)),
        }
    }

    /// Returns the route as the name servers show it at the moment, or `None` if none of them knows
    /// the topic. The cached route stays as it is.
    pub(crate) fn query_route<'a>(
        &'a self,
        acts_for: OnBehalfOf<'a>,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<Option<TopicRoute>>> {
        Box::pin(async move {
            let request = RequestHeader::new(Opcode::QueryRoute, "query route");
            let build = |fbb: &mut TableBuilder| build_query(fbb, topic);
            let deadline = Instant::now() + self.timeout;
            loop {
                let mut table = MergedRouteTable::default();
                let mut completeness = RouteCompleteness::Partial;
                let mut merge = |by: &NameServerLink, response: &ResponseFrame| -> Result<bool> {
                    let routes = response.read::<RouteAnswer<'_>>("query route")?;
                    completeness = completeness.merge(&routes);
                    merge_queried_routes(&mut table, by, &routes)?;
                    Ok(table.get(topic).is_some_and(|route| !route.is_unknown()))
                };
                let mut is_known = false;
                for (by, response) in
                    self.call_all(acts_for, request, deadline, &erase_table_type(build)).await?
                {
                    is_known = merge(&by, &response)?;
                }
                if !is_known {
                    for (by, response) in
                        self.query_other_dns_addresses(acts_for, &[topic.into()]).await
                    {
                        merge(&by, &response)?;
                    }
                }
                if let Some(route) = table.get(topic).filter(|route| !route.is_unknown()) {
                    self.update_pool_addresses(route);
                    return Ok(Some((**route).clone()));
                }
                if completeness == RouteCompleteness::Complete {
                    return Ok(None);
                }
                // Leaves the time of a second backoff to query the reason.
                if Instant::now() + 2 * STARTUP_BACKOFF >= deadline {
                    return Err(self.incomplete_routes_error(topic, deadline).await);
                }
                tokio::time::sleep(STARTUP_BACKOFF).await;
            }
        })
    }

    /// Like [`RouteCache::query_route`], but does not wait for name servers that have just started.
    pub(crate) async fn query_route_once(
        &self,
        acts_for: OnBehalfOf<'_>,
        topic: &str,
    ) -> Result<Option<Arc<TopicRoute>>> {
        let request = RequestHeader::new(Opcode::QueryRoute, "query route");
        let deadline = Instant::now() + self.timeout;
        let mut table = MergedRouteTable::default();
        let build = |fbb: &mut TableBuilder| build_query(fbb, topic);
        for (by, response) in
            self.call_all(acts_for, request, deadline, &erase_table_type(build)).await?
        {
            let routes = response.read::<RouteAnswer<'_>>("query route")?;
            merge_queried_routes(&mut table, &by, &routes)?;
        }
        Ok(table.get(topic).filter(|route| !route.is_unknown()).cloned())
    }

    /// Like [`RouteCache::query_route`], and waits for a connected broker within the request timeout.
    pub(crate) async fn query_online_route(
        &self,
        acts_for: OnBehalfOf<'_>,
        topic: &str,
    ) -> Result<Option<TopicRoute>> {
        let deadline = Instant::now() + self.timeout;
        loop {
            match self.query_route(acts_for, topic).await? {
                Some(route) if route.brokers.is_empty() => {
                    if Instant::now() + STARTUP_BACKOFF >= deadline {
                        return Err(route.all_offline_error());
                    }
                }
                found => return Ok(found),
            }
            tokio::time::sleep(STARTUP_BACKOFF).await;
        }
    }

    /// Sends a request to the name servers. Returns the response of each.
    pub(crate) async fn call_each<T>(
        &self,
        acts_for: OnBehalfOf<'_>,
        request: RequestHeader,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T> + Sync,
    ) -> Result<Vec<ResponseFrame>> {
        let responses = self
            .call_all(acts_for, request, Instant::now() + self.timeout, &erase_table_type(build))
            .await?;
        Ok(responses.into_iter().map(|(_, response)| response).collect())
    }

    /// Sends a request once, to the first name server that can be reached.
    pub(crate) async fn call_first_reachable<T>(
        &self,
        acts_for: OnBehalfOf<'_>,
        request: RequestHeader,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T> + Sync,
    ) -> Result<ResponseFrame> {
        self.pool.check_open(request.operation)?;
        let mut servers = self.servers();
        servers.sort_by_key(|server| !server.is_responsive());
        let timeout = self.timeout / u32::try_from(servers.len().max(1)).unwrap_or(1);
        for server in servers {
            if let Ok(Ok(connection)) = tokio::time::timeout(timeout, server.connection()).await {
                return connection.on_behalf_of(acts_for).call(request, self.timeout, build).await;
            }
        }
        Err(self.unreachable_error(request.operation, self.timeout))
    }

    /// Sends a request to every name server. `NotFound` is an error only if all of them return it.
    pub(crate) async fn broadcast<T>(
        &self,
        acts_for: OnBehalfOf<'_>,
        request: RequestHeader,
        build: impl Fn(&mut TableBuilder) -> WIPOffset<T> + Sync,
    ) -> Result<()> {
        self.broadcast_untyped(acts_for, request, &erase_table_type(build)).await
    }

    fn broadcast_untyped<'a>(
        &'a self,
        acts_for: OnBehalfOf<'a>,
        request: RequestHeader,
        build: BuildTableFn<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.pool.check_open(request.operation)?;
            let servers = self.servers();
            let calls = servers.iter().map(async |server| {
                let response = tokio::time::timeout(
                    self.timeout,
                    server.call_with_retry(acts_for, request, self.timeout, build),
                );
                match response.await {
                    _ if server.is_removed() => Ok(()),
                    Ok(response) => response.map(drop).map_err(|error| error.on(&*server.address)),
                    Err(_) => Err(Error::new(
                        ErrorKind::Unreachable,
                        request.operation,
                        format!(
                            "no response within {:?}; retry when it is back online",
                            self.timeout
                        ),
                    )
                    .on(&*server.address)),
                }
            });
            let responses = futures_util::future::join_all(calls).await;
            let is_missing = |response: &Result<()>| {
                response.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
            };
            let all_not_found = responses.iter().all(is_missing);
            let mut relevant =
                responses.into_iter().filter(|response| all_not_found || !is_missing(response));
            relevant.find(Result::is_err).unwrap_or(Ok(()))
        })
    }

    /// Queries the addresses of brokers, and passes them to the pool. Returns the response of each
    /// name server.
    pub(crate) fn refresh_addresses(&self) -> BoxFuture<'_, Result<Vec<ResponseFrame>>> {
        Box::pin(async move {
            let operation = "query cluster";
            let request = RequestHeader::new(Opcode::QueryCluster, operation);
            let build = |fbb: &mut TableBuilder| QueryCluster::create(fbb, &QueryClusterArgs {});
            let responses = self
                .call_all(None, request, Instant::now() + self.timeout, &erase_table_type(build))
                .await?;
            let mut newest = HashMap::new();
            for (by, response) in &responses {
                let table = response.read::<QueryClusterAnswer<'_>>(operation)?;
                for broker in table.brokers().into_iter().flatten() {
                    let identity = (broker.broker().to_owned(), broker.broker_id());
                    let known = newest.entry(identity).or_insert((broker, by));
                    if known.0.instance() < broker.instance() {
                        *known = (broker, by);
                    }
                }
            }
            let (masters, slaves): (Vec<_>, Vec<_>) =
                newest.values().partition(|(broker, _)| broker.broker_id() == 0);
            for (broker, by) in masters {
                let cluster = broker.cluster().unwrap_or_default();
                let address = reachable_address(broker.address(), &by.address);
                self.pool.set_master_address(broker.broker(), cluster, &address);
            }
            self.pool.set_slave_addresses(slaves.into_iter().map(|(broker, by)| {
                let cluster = broker.cluster().unwrap_or_default().into();
                let address = reachable_address(broker.address(), &by.address);
                (broker.broker().into(), broker.broker_id(), cluster, address.into())
            }));
            drop(newest);
            Ok(responses.into_iter().map(|(_, response)| response).collect())
        })
    }

    /// Queries the addresses of brokers whenever one was not found at its own. Runs as long as it
    /// is polled.
    pub(crate) async fn run_address_refresh(self: Arc<Self>) {
        loop {
            self.pool.broker_not_at_address.notified().await;
            tokio::time::sleep(ADDRESS_LOOKUP_DELAY).await;
            if let Err(error) = self.refresh_addresses().await {
                tracing::debug!(%error, "cannot query the addresses of brokers");
            }
        }
    }

    /// Passes the addresses of a route's brokers to the pool. This includes brokers that are
    /// offline, which may return at the same address.
    fn update_pool_addresses(&self, route: &TopicRoute) {
        let masters = route.brokers.iter().chain(&route.away).filter(|b| b.broker_id == 0);
        for master in masters {
            self.pool.set_master_address(&master.broker, &master.cluster, &master.address);
        }
    }

    /// Sends a request to all name servers at the same time, and to those that join meanwhile.
    /// Waits until the deadline for the first response, and then only briefly for the others.
    pub(super) fn call_all<'a>(
        &'a self,
        acts_for: OnBehalfOf<'a>,
        request: RequestHeader,
        deadline: Instant,
        build: BuildTableFn<'a>,
    ) -> BoxFuture<'a, Result<NameServerResponses>> {
        Box::pin(async move {
            self.pool.check_open(request.operation)?;
            let timeout = deadline.saturating_duration_since(Instant::now());
            let call = |server: Arc<NameServerLink>| async move {
                let response = server.call_with_retry(acts_for, request, timeout, build).await;
                (server, response)
            };
            let mut changes = self.name_servers.subscribe();
            let mut servers = changes.borrow_and_update().clone();
            let mut pending: FuturesUnordered<_> = servers.iter().cloned().map(call).collect();
            let mut responses = NameServerResponses::new();
            let mut rejection = None;
            let mut until = deadline;
            let has_responded = |responses: &[(Arc<NameServerLink>, ResponseFrame)],
                                 server: &Arc<NameServerLink>| {
                responses.iter().any(|(responder, _)| Arc::ptr_eq(responder, server))
            };
            loop {
                let ended = tokio::select! {
                    ended = tokio::time::timeout_at(until.into(), pending.next()) => ended,
                    // The sender lives as long as `self`.
                    Ok(()) = changes.changed() => {
                        for server in changes.borrow_and_update().iter() {
                            if !servers.iter().any(|queried| Arc::ptr_eq(queried, server)) {
                                servers.push(Arc::clone(server));
                                pending.push(call(Arc::clone(server)));
                            }
                        }
                        continue;
                    }
                };
                match ended {
                    Ok(Some((server, Ok(response)))) => {
                        server.set_slow(false);
                        responses.push((server, response));
                        until = until.min(Instant::now() + HEAD_START);
                        if !servers
                            .iter()
                            .any(|s| s.is_responsive() && !has_responded(&responses, s))
                        {
                            break;
                        }
                    }
                    // The error of a removed name server is ignored: the others got the request
                    // too.
                    Ok(Some((server, Err(_)))) if server.is_removed() => {}
                    Ok(Some((_, Err(error)))) => rejection = Some(error),
                    Ok(None) => break,
                    Err(_) => {
                        let late =
                            servers.iter().filter(|server| !has_responded(&responses, server));
                        late.for_each(|server| server.set_slow(true));
                        break;
                    }
                }
            }
            match rejection {
                _ if !responses.is_empty() => Ok(responses),
                Some(error) => Err(error),
                None => Err(self.unreachable_error(request.operation, timeout)),
            }
        })
    }

    fn unreachable_error(&self, operation: &'static str, timeout: Duration) -> Error {
        let servers = self.servers();
        let failures: Vec<Error> = servers.iter().map(|server| server.failure()).collect();
        let texts: Vec<String> = failures.iter().map(Error::target_and_message).collect();
        let text = format!("no name server responded within {timeout:.1?}: {}", texts.join("; "));
        let targets: Vec<&str> = servers.iter().map(|server| &*server.address).collect();
        let error = Error::new(ErrorKind::Unreachable, operation, text).on(targets.join(";"));
        match failures.into_iter().last() {
            Some(cause) => error.caused_by(cause),
            None => error,
        }
    }

    /// Waits until a name server is connected.
    pub(crate) async fn wait_connected(&self, timeout: Duration) -> Result<()> {
        let servers = self.servers();
        let waiting = servers.iter().map(|server| Box::pin(server.connection()));
        let any = futures_util::future::select_ok(waiting);
        match tokio::time::timeout(timeout, any).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(rejection)) => Err(rejection),
            Err(_) => Err(self.unreachable_error("connect", timeout)),
        }
    }

    /// Follows a name server: keeps a connection to it, and applies the changes that it pushes.
    /// Runs as long as it is polled.
    pub(super) async fn follow_server(&self, server: &NameServerLink) {
        let mut tries = 0;
        let mut gone: Option<Instant> = None;
        loop {
            let (sender, pushes) = mpsc::channel(PUSHES_MAX);
            let mut options = self.pool.connect_options(ANY_SHARD);
            options.pushes = Some(sender);
            match Connection::open(Arc::clone(&server.address), options).await {
                Ok(connection) => {
                    let _guard =
                        DropGuard::new((), |()| connection.close(Error::closed("follow routes")));
                    server.set_connection(Ok(Arc::clone(&connection)));
                    let options = self.pool.connect_options(ANY_SHARD);
                    let reason = tokio::select! {
                        () = self.apply_pushes(server, &connection, pushes) => "the connection ended",
                        () = server.wait_dns_change(&connection, &options) => "its name resolves to another address",
                    };
                    let ended = Error::new(ErrorKind::Unreachable, "connect", reason);
                    let ended = ended.on(&*server.address);
                    // Requests that wait for a response there are retried.
                    connection.close(ended.clone());
                    server.set_connection(Err(ended));
                    tracing::info!(server = %server.address, "lost a name server: {reason}");
                    (tries, gone) = (0, Some(Instant::now()));
                }
                Err(error) => {
                    tracing::debug!(%error, "a name server is not responding");
                    server.set_connection(Err(error));
                }
            }
            if gone.is_some_and(|since| since.elapsed() > DISCONNECTED_GRACE)
                && self.name_servers.borrow().iter().any(|server| server.is_responsive())
            {
                self.table().forget_server(server.route_table_index, Instant::now());
                gone = None;
            }
            tries += 1;
            tokio::time::sleep(BACKOFF.delay_after(tries)).await;
        }
    }

    /// Applies the changes that the name server pushes, until its connection ends.
    async fn apply_pushes(
        &self,
        server: &NameServerLink,
        connection: &Connection,
        mut pushes: mpsc::Receiver<ResponseFrame>,
    ) {
        let mut refresh = tokio::time::interval(REFRESH_INTERVAL);
        let mut members = self.name_servers.subscribe();
        loop {
            tokio::select! {
                // After a name server is removed, the others must confirm whether its brokers are
                // connected.
                Ok(()) = members.changed() => refresh.reset_immediately(),
                push = pushes.recv() => match push {
                    Some(push) => self.apply_routes(server, &push, true),
                    None => return,
                },
                () = connection.wait_closed() => return,
                _ = refresh.tick() => {
                    let topics = self.table().topic_names();
                    // There may be 100 000 topics: query them in portions.
                    for part in topics.chunks(1000) {
                        let request = RequestHeader::new(Opcode::QueryRoute, "query route");
                        match connection.call(request, self.timeout, |fbb| build_subscription(fbb, part)).await {
                            Ok(response) => self.apply_routes(server, &response, false),
                            Err(error) => {
                                tracing::debug!(%error, "cannot refresh routes");
                                break;
                            }
                        }
                    }
                }
            }
        }
    }

    /// Queries routes from all name servers, and stores them.
    fn query_and_cache<'a>(
        &'a self,
        topics: &'a [Arc<str>],
        deadline: Instant,
    ) -> BoxFuture<'a, Result<RouteCompleteness>> {
        Box::pin(async move {
            let request = RequestHeader::new(Opcode::QueryRoute, "query route");
            let responses = self
                .call_all(
                    None,
                    request,
                    deadline,
                    &erase_table_type(|fbb| build_subscription(fbb, topics)),
                )
                .await?;
            let mut completeness = RouteCompleteness::Partial;
            for (by, response) in &responses {
                self.apply_routes(by, response, false);
                completeness =
                    completeness.merge(&response.read::<RouteAnswer<'_>>("query route")?);
            }
            let is_unknown =
                |topic| self.cached_or_empty(topic).is_none_or(|route| route.is_unknown());
            if topics.iter().any(|topic| is_unknown(topic)) {
                for (by, response) in self.query_other_dns_addresses(None, topics).await {
                    self.apply_routes(&by, &response, false);
                    completeness =
                        completeness.merge(&response.read::<RouteAnswer<'_>>("query route")?);
                }
            }
            Ok(completeness)
        })
    }

    /// Queries routes from the other addresses that the name servers' names resolve to: a name
    /// server that has just started knows few brokers.
    async fn query_other_dns_addresses(
        &self,
        acts_for: OnBehalfOf<'_>,
        topics: &[Arc<str>],
    ) -> Vec<(Arc<NameServerLink>, ResponseFrame)> {
        let request = RequestHeader::new(Opcode::QueryRoute, "query route");
        let options = ConnectOptions {
            impersonated_user: acts_for.cloned(),
            ..self.pool.connect_options(ANY_SHARD)
        };
        let build = |fbb: &mut TableBuilder| build_subscription(fbb, topics);
        let mut responses = Vec::new();
        for server in self.servers() {
            let report =
                server.call_other_dns_addresses(&options, request, &erase_table_type(build)).await;
            responses.extend(report.into_iter().map(|response| (Arc::clone(&server), response)));
        }
        responses
    }

    fn apply_routes(&self, server: &NameServerLink, response: &ResponseFrame, is_pushed: bool) {
        let routes = match response.read::<RouteAnswer<'_>>("query route") {
            Ok(routes) => routes,
            Err(error) => return tracing::warn!(%error, "cannot read a route"),
        };
        let mut has_changed = false;
        let mut known = self.table();
        for table in routes.topics().into_iter().flatten() {
            let route = match TopicRoute::read(&table, &server.address) {
                Ok(route) => route,
                Err(error) => {
                    tracing::warn!(%error, "cannot read a route");
                    continue;
                }
            };
            let report = RouteReport {
                name_server_index: server.route_table_index,
                route: &route,
                is_authoritative: is_pushed,
            };
            let is_changed = known.merge_report(report, Instant::now());
            known.get(&route.topic).into_iter().for_each(|route| self.update_pool_addresses(route));
            if is_changed {
                has_changed = true;
                let brokers = route.brokers.len();
                let away = route.away.len();
                tracing::debug!(topic = %route.topic, brokers, away, "route changed");
            }
        }
        if server.is_removed() {
            // The name server responded before it was removed, and will not report later changes.
            known.forget_server(server.route_table_index, Instant::now());
        }
        let change = known.last_change_number();
        drop(known);
        if has_changed {
            self.route_change_counter.send_modify(|epoch| *epoch = change.max(*epoch));
        }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, MergedRouteTable> {
        self.table.lock().expect("nothing panics with it locked")
    }
}

/// A query for one route.
fn build_query(fbb: &mut TableBuilder, topic: &str) -> WIPOffset<QueryRoute<'static>> {
    let name = fbb.create_string(topic);
    let topics = Some(fbb.create_vector(&[name]));
    QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: false })
}

/// A query for routes that also subscribes to their changes.
fn build_subscription(
    fbb: &mut TableBuilder,
    topics: &[Arc<str>],
) -> WIPOffset<QueryRoute<'static>> {
    let names: Vec<_> = topics.iter().map(|name| fbb.create_string(name)).collect();
    let topics = Some(fbb.create_vector(&names));
    QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: true })
}

/// The error for a topic that no name server knows.
pub(crate) fn unknown_topic(topic: &str) -> Error {
    let mut error = Error::from_status("query route", Status::UnknownTopic).on(topic);
    error.set_message("no name server knows a topic with this name");
    error
}

/// Adds a name server's response to a query to the routes that the others have reported.
fn merge_queried_routes(
    table: &mut MergedRouteTable,
    by: &NameServerLink,
    routes: &RouteAnswer<'_>,
) -> Result<()> {
    let name_server_index = by.route_table_index;
    for route in routes.topics().into_iter().flatten() {
        let route = &TopicRoute::read(&route, &by.address)?;
        let report = RouteReport { name_server_index, route, is_authoritative: false };
        table.merge_report(report, Instant::now());
    }
    Ok(())
}
