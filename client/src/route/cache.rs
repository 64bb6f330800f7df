//! Routes from the name servers, kept up to date by subscriptions.
//!
//! The client stays connected to every name server, because a broker may reach only some of them.
//! Queries go to all of them at the same time. Each call ends within its limit. Until then it waits
//! for name servers that are away or silent, and for brokers.
//!
//! Invariants:
//! - while no name server answers, the known routes stay valid;
//! - `epoch` grows with every change, after the change is visible.

use super::server::NameServer;
use super::table::{Said, Table};
use super::{TopicRoute, address_from};
use crate::boxed::BoxFuture;
use crate::connection::{Actor, Answer, Build, Connection, Opening, Request, Tables, untyped};
use crate::error::{Error, ErrorKind, Result};
use crate::pool::Pool;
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
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};
use tokio::sync::{mpsc, watch};

/// Responses, each with the name server that sent it.
type Answers = Vec<(Arc<NameServer>, Answer)>;

/// All routes are queried again this often, in addition to the pushed changes.
const REFRESH: Duration = Duration::from_secs(30);
/// A route without a connected broker is queried again this often, in addition to the pushed
/// changes.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// A route is queried again this often if the name servers do not know it because they have just
/// started.
const STARTING_PAUSE: Duration = Duration::from_millis(100);
/// The last answers of a name server count for this long after its connection ended, if others are
/// connected.
const REMEMBERED: Duration = Duration::from_secs(30);
/// Pause before the name servers are asked for the addresses of brokers, after one was not found at
/// its own.
const LOST_PAUSE: Duration = Duration::from_millis(100);
/// Most pushed changes that wait. One more closes the connection, and all routes are queried again.
const PUSHES_MAX: usize = 4096;

/// See the module.
pub(crate) struct Routes {
    /// The name servers that are asked. They change if an endpoint names them, see `members`.
    pub(super) servers: watch::Sender<Vec<Arc<NameServer>>>,
    pool: Arc<Pool>,
    limit: Duration,
    known: Mutex<Table>,
    epoch: watch::Sender<u64>,
}

/// The user for whom name servers are asked, if not for the client itself. Known routes are shared by
/// all users: brokers check what each may do with a topic.
pub(crate) type Sender<'a> = Option<&'a Arc<Actor>>;

/// How much the name servers that answered know of brokers.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Knows {
    /// They have just started and brokers may still have to register, or a replica set has had no
    /// master since. A topic that they do not know may exist.
    Little,
    All,
}

impl Knows {
    fn or(self, answer: &RouteAnswer<'_>) -> Knows {
        if answer.starting() { self } else { Knows::All }
    }
}

/// Closes a connection when the task that follows it ends.
struct Followed(Arc<Connection>);

impl Drop for Followed {
    fn drop(&mut self) {
        self.0.close(Error::closed("follow routes"));
    }
}

impl Routes {
    pub(crate) fn new(servers: Vec<Arc<str>>, pool: Arc<Pool>, limit: Duration) -> Routes {
        let servers = servers.into_iter().enumerate();
        let servers = servers.map(|(number, at)| Arc::new(NameServer::new(at, number))).collect();
        let (servers, epoch) = (watch::Sender::new(servers), watch::Sender::new(1));
        Routes { servers, pool, limit, known: Mutex::default(), epoch }
    }

    pub(super) fn servers(&self) -> Vec<Arc<NameServer>> {
        self.servers.borrow().clone()
    }

    /// Number of name servers.
    pub(crate) fn count(&self) -> usize {
        self.servers.borrow().len()
    }

    /// A number that grows with every change of a route.
    pub(crate) fn epoch(&self) -> u64 {
        *self.epoch.borrow()
    }

    /// Returns the routes that changed after this epoch.
    pub(crate) fn changed_since(&self, epoch: u64) -> Vec<Arc<TopicRoute>> {
        self.table().changed_since(epoch)
    }

    /// Notifies of changes of routes.
    pub(crate) fn changes(&self) -> watch::Receiver<u64> {
        self.epoch.subscribe()
    }

    /// Returns the route if it is known and has a connected broker.
    pub(crate) fn known(&self, topic: &str) -> Option<Arc<TopicRoute>> {
        self.known_or_empty(topic).filter(|route| !route.brokers.is_empty())
    }

    /// Returns the route if it was ever queried. It has no brokers if the topic was deleted.
    pub(crate) fn known_or_empty(&self, topic: &str) -> Option<Arc<TopicRoute>> {
        self.table().get(topic).cloned()
    }

    /// Whether a broker had the topic at any time since this client was built.
    pub(crate) fn was_known(&self, topic: &str) -> bool {
        // Only a broker that has the topic gives its route a version.
        self.known_or_empty(topic).is_some_and(|route| route.version > 0)
    }

    /// Returns the route when it has a connected broker. Waits for one within the limit of a
    /// request.
    pub(crate) async fn get(&self, topic: &str) -> Result<Arc<TopicRoute>> {
        let deadline = Instant::now() + self.limit;
        self.get_until(topic, deadline, |route| !route.brokers.is_empty()).await
    }

    /// Returns the route as soon as it is `enough`. Fails at once if no name server knows the
    /// topic.
    pub(crate) async fn get_until(
        &self,
        topic: &str,
        deadline: Instant,
        enough: impl Fn(&TopicRoute) -> bool,
    ) -> Result<Arc<TopicRoute>> {
        let (mut changes, mut last) = (self.changes(), None);
        loop {
            changes.borrow_and_update();
            if let Some(route) = self.known_or_empty(topic).filter(|route| enough(route)) {
                return Ok(route);
            }
            let asked = self.ask_for(&[topic.into()], deadline).await;
            let route = self.known_or_empty(topic);
            if let Some(route) = route.clone().filter(|route| enough(route)) {
                return Ok(route);
            }
            let (error, pause) = match (asked, route) {
                (Err(error), _) if error.kind() == ErrorKind::Closed => return Err(error.on(topic)),
                (Err(error), _) => (error.during("query route").on(topic), ASK_AGAIN),
                (Ok(_), Some(route)) if !route.is_unknown() => (route.nobody_there(), ASK_AGAIN),
                (Ok(Knows::Little), _) => {
                    (self.nobody_knows(topic, deadline).await, STARTING_PAUSE)
                }
                (Ok(Knows::All), _) => return Err(unknown_topic(topic)),
            };
            if Instant::now() >= deadline {
                // An attempt that the deadline cut short does not know the reason.
                return Err(last.unwrap_or(error));
            }
            let again = (Instant::now() + pause).min(deadline);
            // The sender lives as long as `self`.
            let _ = tokio::time::timeout_at(again.into(), changes.changed()).await;
            if Instant::now() >= deadline || !error.is_retryable() {
                return Err(error);
            }
            last = Some(error);
        }
    }

    /// Queries the route again and returns it. Returns the known one if no name server answers.
    pub(crate) async fn refresh(&self, topic: &str) -> Result<Arc<TopicRoute>> {
        let deadline = Instant::now() + self.limit;
        let asked = self.ask_for(&[topic.into()], deadline).await;
        match (self.known_or_empty(topic), asked) {
            (Some(route), _) if !route.brokers.is_empty() => Ok(route),
            (_, Err(error)) => Err(error.during("query route").on(topic)),
            (Some(route), _) if !route.is_unknown() => Err(route.nobody_there()),
            (_, Ok(Knows::Little)) => Err(self.nobody_knows(topic, deadline).await),
            (_, Ok(Knows::All)) => Err(unknown_topic(topic)),
        }
    }

    /// Returns the route as the name servers show it at the moment, or `None` if none of them knows
    /// the topic. The known route stays as it is.
    pub(crate) fn ask_route<'a>(
        &'a self,
        acts_for: Sender<'a>,
        topic: &'a str,
    ) -> BoxFuture<'a, Result<Option<TopicRoute>>> {
        Box::pin(async move {
            let request = Request::new(Opcode::QueryRoute, "query route");
            let build = |fbb: &mut Tables| query_of(fbb, topic);
            let deadline = Instant::now() + self.limit;
            loop {
                let (mut table, mut knows) = (Table::default(), Knows::Little);
                let mut hear = |by: &NameServer, answer: &Answer| -> Result<bool> {
                    let routes = answer.read::<RouteAnswer<'_>>("query route")?;
                    knows = knows.or(&routes);
                    for route in routes.topics().into_iter().flatten() {
                        let route = &TopicRoute::read(&route, &by.address)?;
                        table.hear(Said { by: by.number, route, is_news: false }, Instant::now());
                    }
                    Ok(table.get(topic).is_some_and(|route| !route.is_unknown()))
                };
                let mut is_known = false;
                for (by, answer) in
                    self.ask_all(acts_for, request, deadline, &untyped(build)).await?
                {
                    is_known = hear(&by, &answer)?;
                }
                if !is_known {
                    for (by, answer) in self.ask_elsewhere(acts_for, &[topic.into()]).await {
                        hear(&by, &answer)?;
                    }
                }
                if let Some(route) = table.get(topic).filter(|route| !route.is_unknown()) {
                    self.locate(route);
                    return Ok(Some((**route).clone()));
                }
                if knows == Knows::All {
                    return Ok(None);
                }
                // The second pause is the time to ask for the reason.
                if Instant::now() + 2 * STARTING_PAUSE >= deadline {
                    return Err(self.nobody_knows(topic, deadline).await);
                }
                tokio::time::sleep(STARTING_PAUSE).await;
            }
        })
    }

    /// Like [`Routes::ask_route`], but does not wait for name servers that have just started.
    pub(crate) async fn ask_route_once(
        &self,
        acts_for: Sender<'_>,
        topic: &str,
    ) -> Result<Option<Arc<TopicRoute>>> {
        let request = Request::new(Opcode::QueryRoute, "query route");
        let (deadline, mut table) = (Instant::now() + self.limit, Table::default());
        let build = |fbb: &mut Tables| query_of(fbb, topic);
        for (by, answer) in self.ask_all(acts_for, request, deadline, &untyped(build)).await? {
            let routes = answer.read::<RouteAnswer<'_>>("query route")?;
            for route in routes.topics().into_iter().flatten() {
                let route = &TopicRoute::read(&route, &by.address)?;
                table.hear(Said { by: by.number, route, is_news: false }, Instant::now());
            }
        }
        Ok(table.get(topic).filter(|route| !route.is_unknown()).cloned())
    }

    /// Like [`Routes::ask_route`], and waits for a connected broker within the limit of a request.
    pub(crate) async fn ask_connected(
        &self,
        acts_for: Sender<'_>,
        topic: &str,
    ) -> Result<Option<TopicRoute>> {
        let deadline = Instant::now() + self.limit;
        loop {
            match self.ask_route(acts_for, topic).await? {
                Some(route) if route.brokers.is_empty() => {
                    if Instant::now() + STARTING_PAUSE >= deadline {
                        return Err(route.nobody_there());
                    }
                }
                found => return Ok(found),
            }
            tokio::time::sleep(STARTING_PAUSE).await;
        }
    }

    /// Sends a request to the name servers. Returns the answer of each.
    pub(crate) async fn ask_each<T>(
        &self,
        acts_for: Sender<'_>,
        request: Request,
        build: impl Fn(&mut Tables) -> WIPOffset<T> + Sync,
    ) -> Result<Vec<Answer>> {
        let answers =
            self.ask_all(acts_for, request, Instant::now() + self.limit, &untyped(build)).await?;
        Ok(answers.into_iter().map(|(_, answer)| answer).collect())
    }

    /// The address of a connected name server that is older than 0.3.0.
    pub(crate) fn older_server(&self) -> Option<Arc<str>> {
        self.servers().iter().find(|it| it.is_older()).map(|it| Arc::clone(&it.address))
    }

    /// Sends a request once, to the first name server that can be reached.
    pub(crate) async fn ask_one<T>(
        &self,
        acts_for: Sender<'_>,
        request: Request,
        build: impl Fn(&mut Tables) -> WIPOffset<T> + Sync,
    ) -> Result<Answer> {
        self.pool.check_open(request.operation)?;
        let mut servers = self.servers();
        servers.sort_by_key(|server| !server.is_prompt());
        let limit = self.limit / u32::try_from(servers.len().max(1)).unwrap_or(1);
        for server in servers {
            if let Ok(Ok(connection)) = tokio::time::timeout(limit, server.connection()).await {
                return connection.acting(acts_for).call(request, self.limit, build).await;
            }
        }
        Err(self.unreachable(request.operation, self.limit))
    }

    /// Sends a request to every name server. `NotFound` is an error only if all of them answer so.
    pub(crate) async fn tell_each<T>(
        &self,
        acts_for: Sender<'_>,
        request: Request,
        build: impl Fn(&mut Tables) -> WIPOffset<T> + Sync,
    ) -> Result<()> {
        self.tell_all(acts_for, request, &untyped(build)).await
    }

    fn tell_all<'a>(
        &'a self,
        acts_for: Sender<'a>,
        request: Request,
        build: Build<'a>,
    ) -> BoxFuture<'a, Result<()>> {
        Box::pin(async move {
            self.pool.check_open(request.operation)?;
            let servers = self.servers();
            let telling = servers.iter().map(async |server| {
                let answer = tokio::time::timeout(
                    self.limit,
                    server.ask(acts_for, request, self.limit, build),
                );
                match answer.await {
                    _ if server.has_left() => Ok(()),
                    Ok(answer) => answer.map(drop).map_err(|error| error.on(&*server.address)),
                    Err(_) => Err(Error::new(
                        ErrorKind::Unreachable,
                        request.operation,
                        format!(
                            "no response within {:?}; retry when it is back online",
                            self.limit
                        ),
                    )
                    .on(&*server.address)),
                }
            });
            let answers = futures_util::future::join_all(telling).await;
            let is_missing = |answer: &Result<()>| {
                answer.as_ref().is_err_and(|error| error.kind() == ErrorKind::NotFound)
            };
            let all_miss_it = answers.iter().all(is_missing);
            let mut that_count =
                answers.into_iter().filter(|answer| all_miss_it || !is_missing(answer));
            that_count.find(Result::is_err).unwrap_or(Ok(()))
        })
    }

    /// Queries the addresses of brokers, and passes them to the pool. Returns the answer of each
    /// name server.
    pub(crate) fn find_brokers(&self) -> BoxFuture<'_, Result<Vec<Answer>>> {
        Box::pin(async move {
            let operation = "query cluster";
            let request = Request::new(Opcode::QueryCluster, operation);
            let build = |fbb: &mut Tables| QueryCluster::create(fbb, &QueryClusterArgs {});
            let answers =
                self.ask_all(None, request, Instant::now() + self.limit, &untyped(build)).await?;
            let mut newest = HashMap::new();
            for (by, answer) in &answers {
                let table = answer.read::<QueryClusterAnswer<'_>>(operation)?;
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
                let address = address_from(broker.address(), &by.address);
                self.pool.locate(broker.broker(), cluster, &address);
            }
            self.pool.locate_slaves(slaves.into_iter().map(|(broker, by)| {
                let cluster = broker.cluster().unwrap_or_default().into();
                let address = address_from(broker.address(), &by.address);
                (broker.broker().into(), broker.broker_id(), cluster, address.into())
            }));
            drop(newest);
            Ok(answers.into_iter().map(|(_, answer)| answer).collect())
        })
    }

    /// Queries the addresses of brokers whenever one was not found at its own. Runs as long as it
    /// is polled.
    pub(crate) async fn find_lost_brokers(self: Arc<Self>) {
        loop {
            self.pool.not_found.notified().await;
            tokio::time::sleep(LOST_PAUSE).await;
            if let Err(error) = self.find_brokers().await {
                tracing::debug!(%error, "cannot query the addresses of brokers");
            }
        }
    }

    /// Passes the addresses of a route's brokers to the pool. This includes brokers that are away,
    /// which may return at the same address.
    fn locate(&self, route: &TopicRoute) {
        let masters = route.brokers.iter().chain(&route.away).filter(|b| b.broker_id == 0);
        for master in masters {
            self.pool.locate(&master.broker, &master.cluster, &master.address);
        }
    }

    /// Sends a request to all name servers at the same time, and to those that join meanwhile.
    /// Waits until the deadline for the first answer, and then only a moment for the others.
    pub(super) fn ask_all<'a>(
        &'a self,
        acts_for: Sender<'a>,
        request: Request,
        deadline: Instant,
        build: Build<'a>,
    ) -> BoxFuture<'a, Result<Answers>> {
        Box::pin(async move {
            self.pool.check_open(request.operation)?;
            let limit = deadline.saturating_duration_since(Instant::now());
            let ask = |server: Arc<NameServer>| async move {
                let answer = server.ask(acts_for, request, limit, build).await;
                (server, answer)
            };
            let mut changes = self.servers.subscribe();
            let mut servers = changes.borrow_and_update().clone();
            let mut asking: FuturesUnordered<_> = servers.iter().cloned().map(ask).collect();
            let mut answers = Answers::new();
            let mut refused = None;
            let mut until = deadline;
            let has_answered = |answers: &[(Arc<NameServer>, Answer)], server: &Arc<NameServer>| {
                answers.iter().any(|(answered, _)| Arc::ptr_eq(answered, server))
            };
            loop {
                let ended = tokio::select! {
                    ended = tokio::time::timeout_at(until.into(), asking.next()) => ended,
                    // The sender lives as long as `self`.
                    Ok(()) = changes.changed() => {
                        for server in changes.borrow_and_update().iter() {
                            if !servers.iter().any(|asked| Arc::ptr_eq(asked, server)) {
                                servers.push(Arc::clone(server));
                                asking.push(ask(Arc::clone(server)));
                            }
                        }
                        continue;
                    }
                };
                match ended {
                    Ok(Some((server, Ok(answer)))) => {
                        server.was_late(false);
                        answers.push((server, answer));
                        until = until.min(Instant::now() + HEAD_START);
                        if !servers.iter().any(|s| s.is_prompt() && !has_answered(&answers, s)) {
                            break;
                        }
                    }
                    // The others were asked, too.
                    Ok(Some((server, Err(_)))) if server.has_left() => {}
                    Ok(Some((_, Err(error)))) => refused = Some(error),
                    Ok(None) => break,
                    Err(_) => {
                        let late = servers.iter().filter(|server| !has_answered(&answers, server));
                        late.for_each(|server| server.was_late(true));
                        break;
                    }
                }
            }
            match refused {
                _ if !answers.is_empty() => Ok(answers),
                Some(error) => Err(error),
                None => Err(self.unreachable(request.operation, limit)),
            }
        })
    }

    fn unreachable(&self, operation: &'static str, limit: Duration) -> Error {
        let servers = self.servers();
        let failures: Vec<Error> = servers.iter().map(|server| server.failure()).collect();
        let texts: Vec<String> = failures.iter().map(Error::located).collect();
        let text = format!("no name server responded within {limit:.1?}: {}", texts.join("; "));
        let targets: Vec<&str> = servers.iter().map(|server| &*server.address).collect();
        let error = Error::new(ErrorKind::Unreachable, operation, text).on(targets.join(";"));
        match failures.into_iter().last() {
            Some(cause) => error.because(cause),
            None => error,
        }
    }

    /// Waits until a name server is connected.
    pub(crate) async fn connected(&self, limit: Duration) -> Result<()> {
        let servers = self.servers();
        let waiting = servers.iter().map(|server| Box::pin(server.connection()));
        let any = futures_util::future::select_ok(waiting);
        match tokio::time::timeout(limit, any).await {
            Ok(Ok(_)) => Ok(()),
            Ok(Err(refused)) => Err(refused),
            Err(_) => Err(self.unreachable("connect", limit)),
        }
    }

    /// Follows a name server: keeps a connection to it, and takes the changes that it pushes. Runs
    /// as long as it is polled.
    pub(super) async fn follow(&self, server: &NameServer) {
        let mut tries = 0;
        let mut gone: Option<Instant> = None;
        loop {
            let (sender, pushes) = mpsc::channel(PUSHES_MAX);
            let mut opening = self.pool.opening(ANY_SHARD);
            opening.pushes = Some(sender);
            match Connection::open(Arc::clone(&server.address), opening).await {
                Ok(connection) => {
                    let followed = Followed(connection);
                    server.connected(Ok(Arc::clone(&followed.0)));
                    let opening = self.pool.opening(ANY_SHARD);
                    let why = tokio::select! {
                        () = self.take_changes(server, &followed.0, pushes) => "the connection ended",
                        () = server.moved(&followed.0, &opening) => "its name resolves to another address",
                    };
                    let ended = Error::new(ErrorKind::Unreachable, "connect", why);
                    let ended = ended.on(&*server.address);
                    // Requests that wait for an answer there are repeated.
                    followed.0.close(ended.clone());
                    server.connected(Err(ended));
                    tracing::info!(server = %server.address, "lost a name server: {why}");
                    (tries, gone) = (0, Some(Instant::now()));
                }
                Err(error) => {
                    tracing::debug!(%error, "a name server is not responding");
                    server.connected(Err(error));
                }
            }
            if gone.is_some_and(|since| since.elapsed() > REMEMBERED)
                && self.servers.borrow().iter().any(|server| server.is_prompt())
            {
                self.table().forget(server.number, Instant::now());
                gone = None;
            }
            tries += 1;
            tokio::time::sleep(BACKOFF.after(tries)).await;
        }
    }

    /// Takes the changes that the name server pushes, until its connection ends.
    async fn take_changes(
        &self,
        server: &NameServer,
        connection: &Connection,
        mut pushes: mpsc::Receiver<Answer>,
    ) {
        let mut refresh = tokio::time::interval(REFRESH);
        let mut members = self.servers.subscribe();
        loop {
            tokio::select! {
                // The others know whether brokers are connected that one which left knew.
                Ok(()) = members.changed() => refresh.reset_immediately(),
                push = pushes.recv() => match push {
                    Some(push) => self.apply(server, &push, true),
                    None => return,
                },
                () = connection.wait_closed() => return,
                _ = refresh.tick() => {
                    let topics = self.table().names();
                    // There may be 100 000 topics: query them in portions.
                    for part in topics.chunks(1000) {
                        let request = Request::new(Opcode::QueryRoute, "query route");
                        match connection.call(request, self.limit, |fbb| subscribing(fbb, part)).await {
                            Ok(answer) => self.apply(server, &answer, false),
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
    fn ask_for<'a>(
        &'a self,
        topics: &'a [Arc<str>],
        deadline: Instant,
    ) -> BoxFuture<'a, Result<Knows>> {
        Box::pin(async move {
            let request = Request::new(Opcode::QueryRoute, "query route");
            let answers = self
                .ask_all(None, request, deadline, &untyped(|fbb| subscribing(fbb, topics)))
                .await?;
            let mut knows = Knows::Little;
            for (by, answer) in &answers {
                self.apply(by, answer, false);
                knows = knows.or(&answer.read::<RouteAnswer<'_>>("query route")?);
            }
            let is_unknown =
                |topic| self.known_or_empty(topic).is_none_or(|route| route.is_unknown());
            if topics.iter().any(|topic| is_unknown(topic)) {
                for (by, answer) in self.ask_elsewhere(None, topics).await {
                    self.apply(&by, &answer, false);
                    knows = knows.or(&answer.read::<RouteAnswer<'_>>("query route")?);
                }
            }
            Ok(knows)
        })
    }

    /// Queries routes from the other addresses that the name servers' names resolve to: a name
    /// server that has just started knows few brokers.
    async fn ask_elsewhere(
        &self,
        acts_for: Sender<'_>,
        topics: &[Arc<str>],
    ) -> Vec<(Arc<NameServer>, Answer)> {
        let request = Request::new(Opcode::QueryRoute, "query route");
        let opening = Opening { acts_for: acts_for.cloned(), ..self.pool.opening(ANY_SHARD) };
        let build = |fbb: &mut Tables| subscribing(fbb, topics);
        let mut answers = Vec::new();
        for server in self.servers() {
            let said = server.ask_elsewhere(&opening, request, &untyped(build)).await;
            answers.extend(said.into_iter().map(|answer| (Arc::clone(&server), answer)));
        }
        answers
    }

    fn apply(&self, server: &NameServer, answer: &Answer, is_pushed: bool) {
        let routes = match answer.read::<RouteAnswer<'_>>("query route") {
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
            // Older name servers do not list brokers that are away. They push the same for a
            // deleted topic and for a broker that restarts.
            let is_news = is_pushed && table.away().is_some();
            let said = Said { by: server.number, route: &route, is_news };
            let is_changed = known.hear(said, Instant::now());
            known.get(&route.topic).into_iter().for_each(|route| self.locate(route));
            if is_changed {
                has_changed = true;
                let (brokers, away) = (route.brokers.len(), route.away.len());
                tracing::debug!(topic = %route.topic, brokers, away, "route changed");
            }
        }
        if server.has_left() {
            // It answered before, and will not say when this ends.
            known.forget(server.number, Instant::now());
        }
        let change = known.last_change();
        drop(known);
        if has_changed {
            self.epoch.send_modify(|epoch| *epoch = change.max(*epoch));
        }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, Table> {
        self.known.lock().expect("nothing panics with it locked")
    }
}

/// A query for one route.
fn query_of(fbb: &mut Tables, topic: &str) -> WIPOffset<QueryRoute<'static>> {
    let name = fbb.create_string(topic);
    let topics = Some(fbb.create_vector(&[name]));
    QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: false })
}

/// A query for routes that also subscribes to their changes.
fn subscribing(fbb: &mut Tables, topics: &[Arc<str>]) -> WIPOffset<QueryRoute<'static>> {
    let names: Vec<_> = topics.iter().map(|name| fbb.create_string(name)).collect();
    let topics = Some(fbb.create_vector(&names));
    QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: true })
}

/// The error for a topic that no name server knows.
pub(crate) fn unknown_topic(topic: &str) -> Error {
    let mut error = Error::of_status("query route", Status::UnknownTopic).on(topic);
    error.say("no name server knows a topic with this name");
    error
}
