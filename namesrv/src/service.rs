//! The answers of the name server: requests in, frames out. It has no sockets and no clock: each
//! call gets the time.
//!
//! Invariants:
//! - every request that wants an answer gets exactly one; a refusal says why;
//! - a change of a route wakes the subscribers of that topic in the same call;
//! - no input panics: tables are verified, and names and counts are checked before they are kept
//!   (promise: no-trust).

use crate::config::NamesrvConfig;
use crate::controller::admission::{cluster_of, in_other_cluster};
use crate::controller::node::Controller;
use crate::controller::requests::are_for_controller;
use crate::liveness::Liveness;
use crate::route::{
    Broker, Outcome, Registered, RouteError, RouteTable, Session, TableLimits, TopicSnapshot,
};
use crate::subscribe::Subscriptions;
use crate::unheard::Unheard;
use crate::users::{Refusal, Users, Visitor};
use crate::wire;
use ringmq_access::Action;
use ringmq_access::guard::Guard;
use ringmq_schema::access::ShareUsers;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{
    AuthenticateAnswer, AuthenticateAnswerArgs, Hello, HelloAnswer, HelloAnswerArgs, Ping,
    PingAnswer, PingAnswerArgs, RefusalArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{Follow, Verifiable};
use ringmq_schema::frame::{
    self, FEATURE_ACCESS, FEATURE_ACT_FOR, FEATURE_AUTHENTICATE, FEATURE_FIXED_TOPICS,
    FEATURE_MOVES, Frame,
};
use ringmq_schema::opcode::{Opcode, Place};
use ringmq_schema::route::{
    BrokerAnswer, BrokerAnswerArgs, BrokerChanges, BrokerHeartbeat, ForgetBroker,
    QueryClusterAnswer, QueryClusterAnswerArgs, QueryRoute, QueryTopics, QueryTopicsAnswer,
    QueryTopicsAnswerArgs, RegisterBroker, UnregisterBroker,
};
use ringmq_schema::{limits, names};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Most routes in one pushed frame. More follow in further frames.
const ROUTES_PER_PUSH: usize = 256;
/// After the first broker has registered, all others find a restarted name server within this time.
/// Brokers try again at least every 2 s, and a send without its own limit waits for 3 s.
const STARTING_MS: u64 = 2_500;
/// A broker that was heard of within this time, three heartbeats, keeps its name.
const HOLDS_NAME_MS: u64 = 3_000;

/// The time of a call.
#[derive(Debug, Clone, Copy, Default)]
pub struct Now {
    /// Milliseconds since some start. Never goes backwards.
    pub mono_ms: u64,
    /// Wall clock, ms since epoch.
    pub wall_ms: i64,
}

/// Counters since the start, for metrics.
#[derive(Debug, Clone, Copy, Default)]
pub struct Counters {
    /// Requests received.
    pub requests: u64,
    /// Requests refused.
    pub refused: u64,
    /// Routes pushed to subscribers.
    pub pushed: u64,
    /// Brokers dropped because they were silent.
    pub expired: u64,
    /// Connections open.
    pub connections: usize,
}

/// Sizes of the tables.
#[derive(Debug, Clone, Copy)]
pub struct Sizes {
    /// Brokers connected.
    pub brokers: usize,
    /// Brokers that are remembered and not connected.
    pub away: usize,
    /// Topics of all brokers.
    pub topics: usize,
    /// Over all connections.
    pub subscriptions: usize,
}

struct Refused {
    status: Status,
    message: String,
    retry_after_ms: u32,
}

impl From<Refusal> for Refused {
    fn from((status, message, retry_after_ms): Refusal) -> Refused {
        Refused { status, message, retry_after_ms }
    }
}

impl From<RouteError> for Refused {
    fn from(error: RouteError) -> Refused {
        let status = match error {
            RouteError::TooMany { .. } => Status::TooMany,
            RouteError::Superseded { .. } => Status::Denied,
            RouteError::OtherBroker { .. } => Status::BadRequest,
        };
        Refused { status, message: error.to_string(), retry_after_ms: 0 }
    }
}

fn refused<T>(status: Status, message: impl Into<String>) -> Result<T, Refused> {
    Err(Refused { status, message: message.into(), retry_after_ms: 0 })
}

/// State of a connection between frames.
#[derive(Debug)]
pub struct Peer {
    /// Its session.
    pub session: Session,
    /// Whether `Hello` was answered.
    pub greeted: bool,
    /// Features of its `Hello`.
    pub features: u64,
    /// The only cluster that it wants to see.
    pub cluster: Option<String>,
    /// Who is on the other side.
    pub visitor: Visitor,
}

/// See the module.
pub struct Service {
    config: NamesrvConfig,
    instance: u64,
    /// When the first broker registered.
    first_broker_ms: Option<u64>,
    table: RouteTable,
    unheard: Unheard,
    liveness: Liveness,
    subscriptions: Subscriptions,
    wake: BTreeSet<Session>,
    builder: FrameBuilder,
    users: Users,
    /// Knows which broker of a set leads.
    controller: Option<Arc<Controller>>,
    /// Figures for metrics.
    pub counters: Counters,
}

impl Service {
    /// A server that knows no broker yet. `instance` must be a different number at every start.
    pub fn new(config: NamesrvConfig, instance: u64, now: Now) -> Service {
        let limits = TableLimits {
            brokers: config.brokers_max,
            topics_per_broker: config.topics_per_broker_max,
        };
        let first_version = now.wall_ms.max(0).unsigned_abs() * 1000;
        Service {
            table: RouteTable::new(first_version, limits),
            unheard: Unheard::default(),
            liveness: Liveness::new(config.expiry.as_millis() as u64),
            subscriptions: Subscriptions::default(),
            wake: BTreeSet::new(),
            builder: FrameBuilder::new(),
            users: Users::new(config.access, Guard::default()),
            controller: None,
            counters: Counters::default(),
            instance,
            first_broker_ms: None,
            config,
        }
    }

    /// From now on servers of the cluster are known by its key.
    pub fn guard(&mut self, guard: Guard) {
        self.users = Users::new(self.config.access, guard);
    }

    /// The peer has shown a certificate with this name, which may stand for a user.
    pub fn recognize(&mut self, peer: &mut Peer, name: &str) {
        let certificates = self.config.certificates();
        if let Some(user) = certificates.user_of(name) {
            self.users.recognize(peer.session, &mut peer.visitor, user);
        }
    }

    /// Whether the sender of a request may send it. If not, [`Service::handle`] says why.
    pub fn admits(&self, peer: &Peer, frame: &Frame<'_>) -> bool {
        let opcode = frame.header.opcode();
        opcode.is_none_or(|opcode| self.users.check(&peer.visitor, opcode, frame).is_ok())
    }

    /// Whether only known users are served.
    pub fn checks_access(&self) -> bool {
        self.users.is_on()
    }

    /// From now on a master that this controller elected gets its name at once.
    pub fn follow(&mut self, controller: Arc<Controller>) {
        self.controller = Some(controller);
    }

    /// Handles one frame, and appends the answer to `out`.
    pub fn handle(&mut self, peer: &mut Peer, frame: Frame<'_>, now: Now, out: &mut Vec<u8>) {
        if frame.header.is_answer() {
            // Clients are never asked anything, so nothing waits for an answer.
            return;
        }
        self.counters.requests += 1;
        let (start, header) = (out.len(), frame.header);
        let (code, correlation) = (header.opcode.get(), header.correlation.get());
        if let Err(refused) = self.answer(peer, &frame, now, out) {
            self.counters.refused += 1;
            out.truncate(start);
            let Refused { status, message, retry_after_ms } = refused;
            tracing::debug!(session = peer.session, opcode = code, %status, message, "refused");
            let more = RefusalArgs { retry_after_ms, ..RefusalArgs::default() };
            self.builder.refuse_with(out, code, correlation, status, &message, &more);
        }
        if header.is_one_way() {
            out.truncate(start);
        }
    }

    /// Returns the sessions that have something to be told: see [`Service::push`].
    pub fn take_wake(&mut self) -> BTreeSet<Session> {
        std::mem::take(&mut self.wake)
    }

    /// Appends what the session is to be told, at most one frame. Returns false if there was
    /// nothing.
    pub fn push(&mut self, peer: &Peer, out: &mut Vec<u8>) -> bool {
        let due = self.subscriptions.take_due(peer.session, ROUTES_PER_PUSH);
        if due.is_empty() {
            return false;
        }
        self.counters.pushed += due.len() as u64;
        let routes: Vec<_> = due.iter().map(|topic| self.route(peer, topic)).collect();
        let (flags, shard) = (frame::FLAG_ONE_WAY, frame::ANY_SHARD);
        self.builder.request_head(out, Opcode::RouteChanged, flags, shard, 0, 0, |fbb| {
            wire::routes(fbb, &routes, false)
        });
        true
    }

    /// The connection is closed.
    pub fn closed(&mut self, session: Session, now: Now) {
        self.subscriptions.remove(session);
        self.users.forget(session);
        self.liveness.forget(session);
        let changed = self.table.remove(session, now.mono_ms);
        self.wake(&changed);
    }

    /// Drops silent brokers, and forgets those that were away for too long.
    pub fn expire(&mut self, now: Now) {
        let heard_ms = now.mono_ms.saturating_sub(self.config.expiry.as_millis() as u64);
        for session in self.liveness.expired(now.mono_ms) {
            let changed = self.table.remove(session, heard_ms);
            self.counters.expired += 1;
            let (topics, silent_s) = (changed.len(), self.config.expiry.as_secs_f32());
            tracing::warn!(
                session,
                topics,
                silent_s,
                "a broker missed its heartbeats and was marked offline"
            );
            self.wake(&changed);
        }
        if let Some(until_ms) =
            now.mono_ms.checked_sub(self.config.remember_brokers.as_millis() as u64)
        {
            let changed = self.table.forget_away(until_ms);
            self.wake(&changed);
        }
    }

    /// Returns the sizes of the tables, for metrics.
    pub fn sizes(&self) -> Sizes {
        Sizes {
            brokers: self.table.brokers().count(),
            away: self.table.away().count(),
            topics: self.table.topic_count(),
            subscriptions: self.subscriptions.count(),
        }
    }

    fn route(&self, peer: &Peer, topic: &str) -> Arc<TopicSnapshot> {
        self.table.route(topic).within(peer.cluster.as_deref())
    }

    fn wake(&mut self, changed: &[Arc<str>]) {
        let mut sessions = self.subscriptions.changed(changed);
        self.wake.append(&mut sessions);
    }

    fn answer(
        &mut self,
        peer: &mut Peer,
        frame: &Frame<'_>,
        now: Now,
        out: &mut Vec<u8>,
    ) -> Result<(), Refused> {
        let header = frame.header;
        let code = header.opcode.get();
        let Some(opcode) = header.opcode() else {
            return refused(Status::UnknownOpcode, format!("there is no opcode {code}"));
        };
        if !matches!(opcode.place(), Place::Connection | Place::NameServer) {
            let message = format!("{} is served by brokers, this is a name server", opcode.name());
            return refused(Status::Unsupported, message);
        }
        if !peer.greeted && opcode != Opcode::Hello {
            let message = format!("{} was sent before Hello", opcode.name());
            return refused(Status::HelloRequired, message);
        }
        if let Err(refusal) = self.users.check(&peer.visitor, opcode, frame)
            && !(opcode == Opcode::QueryRoute && self.may_see_some(&peer.visitor, frame))
        {
            return Err(refusal.into());
        }
        if !frame.run.is_empty() {
            let (name, bytes) = (opcode.name(), frame.run.len());
            let message = format!("{name} has no records, but {bytes} bytes follow its metadata");
            return refused(Status::BadRequest, message);
        }
        let correlation = header.correlation.get();
        match opcode {
            Opcode::Hello => self.hello(peer, frame, now, out),
            Opcode::Ping => {
                let sent_ms = table::<Ping>(frame, opcode)?.sent_ms();
                let args = PingAnswerArgs { sent_ms, server_ms: now.wall_ms };
                self.builder
                    .answer(out, code, correlation, 0, |fbb| PingAnswer::create(fbb, &args));
                Ok(())
            }
            Opcode::RegisterBroker | Opcode::BrokerChanges | Opcode::BrokerHeartbeat => {
                self.liveness.heard(peer.session, now.mono_ms);
                let outcome = match opcode {
                    Opcode::RegisterBroker => self.register(peer, frame, now),
                    Opcode::BrokerChanges => self.changes(peer.session, frame),
                    _ => self.heartbeat(peer.session, frame),
                }?;
                self.first_broker_ms.get_or_insert(now.mono_ms);
                self.wake(&outcome.changed);
                let args = BrokerAnswerArgs { need_full: outcome.need_full };
                self.builder
                    .answer(out, code, correlation, 0, |fbb| BrokerAnswer::create(fbb, &args));
                Ok(())
            }
            Opcode::UnregisterBroker => {
                self.liveness.forget(peer.session);
                let changed = if table::<UnregisterBroker>(frame, opcode)?.for_good() {
                    self.remove_for_good(peer.session)
                } else {
                    self.table.remove(peer.session, now.mono_ms)
                };
                self.wake(&changed);
                self.builder.done(out, code, correlation);
                Ok(())
            }
            Opcode::Authenticate => {
                let (session, visitor) = (peer.session, &mut peer.visitor);
                let message =
                    self.users.authenticate(session, visitor, frame.table, now.mono_ms)?;
                self.builder.answer(out, code, correlation, 0, |fbb| {
                    let message = Some(fbb.create_vector(message.as_bytes()));
                    AuthenticateAnswer::create(fbb, &AuthenticateAnswerArgs { message })
                });
                Ok(())
            }
            Opcode::ActFor => {
                peer.visitor.act_for(frame.table)?;
                self.builder.done(out, code, correlation);
                Ok(())
            }
            Opcode::ShareUsers => {
                let told = large_table::<ShareUsers>(frame, opcode)?;
                // They get no more routes, and are told why when they ask.
                self.users
                    .learn(&told)?
                    .into_iter()
                    .for_each(|left| self.subscriptions.remove(left));
                self.builder
                    .answer(out, code, correlation, 0, |fbb| self.users.write_newer(fbb, &told));
                Ok(())
            }
            Opcode::QueryRoute => self.query_route(peer, frame, now, out),
            Opcode::QueryCluster => self.query_cluster(peer, frame, now, out),
            Opcode::QueryTopics => self.query_topics(peer, frame, out),
            Opcode::ForgetBroker => self.forget_broker(frame, out),
            _ if are_for_controller(opcode) => {
                let name = opcode.name();
                let text = format!(
                    "{name} is for the controller: start the name servers with --controller"
                );
                refused(Status::Unsupported, text)
            }
            _ => refused(Status::Unsupported, format!("{} is not served here", opcode.name())),
        }
    }

    fn hello(
        &mut self,
        peer: &mut Peer,
        frame: &Frame<'_>,
        now: Now,
        out: &mut Vec<u8>,
    ) -> Result<(), Refused> {
        let hello = table::<Hello>(frame, Opcode::Hello)?;
        let ours = u16::from(frame::VERSION);
        if hello.version() < ours {
            let message = format!(
                "the client speaks protocol version {} at most, this name server {ours}",
                hello.version()
            );
            return refused(Status::VersionMismatch, message);
        }
        if let Some(cluster) = hello.cluster() {
            wire::check_label("cluster", cluster)
                .or_else(|why| refused(Status::BadRequest, why))?;
        }
        peer.cluster = hello.cluster().map(str::to_owned);
        (peer.greeted, peer.features) = (true, hello.features());
        let (code, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        let (name, instance) = (&self.config.name, self.instance);
        let max_frame_bytes = self.config.frame_bytes_max;
        let checks = if self.users.is_on() { FEATURE_ACCESS } else { 0 };
        self.builder.answer(out, code, correlation, 0, |fbb| {
            let broker = Some(fbb.create_string(name));
            let args = HelloAnswerArgs {
                version: ours,
                features: FEATURE_AUTHENTICATE
                    | FEATURE_ACT_FOR
                    | FEATURE_FIXED_TOPICS
                    | FEATURE_MOVES
                    | checks,
                cluster: hello.cluster().map(|name| fbb.create_string(name)),
                broker,
                instance,
                max_frame_bytes,
                max_body_bytes: limits::BODY_BYTES_MAX as u32,
                max_properties: limits::PROPERTIES_MAX as u32,
                max_properties_bytes: limits::PROPERTIES_BYTES_MAX as u32,
                server_ms: now.wall_ms,
                ..HelloAnswerArgs::default()
            };
            HelloAnswer::create(fbb, &args)
        });
        Ok(())
    }

    fn register(&mut self, peer: &Peer, frame: &Frame<'_>, now: Now) -> Result<Outcome, Refused> {
        let Peer { session, features, .. } = *peer;
        let table = large_table::<RegisterBroker>(frame, Opcode::RegisterBroker)?;
        let broker =
            wire::broker(&table, features).or_else(|fault| refused(Status::BadRequest, fault))?;
        let topics =
            wire::topics(table.topics()).or_else(|fault| refused(Status::BadRequest, fault))?;
        self.check_cluster(&broker)?;
        self.check_name(session, &broker, now)?;
        let (name, id, count) = (broker.name.clone(), broker.id, topics.len());
        let announced = (table.version(), table.hash());
        let outcome = self.table.register(session, broker, announced, topics)?;
        if id == 0 {
            self.unheard.heard(&name);
        }
        let changed = outcome.changed.len();
        tracing::info!(session, broker = name, id, topics = count, changed, "registration");
        Ok(outcome)
    }

    /// The session's broker will not return. Returns the topics whose route changed.
    fn remove_for_good(&mut self, session: Session) -> Vec<Arc<str>> {
        let master = self.table.broker(session).filter(|broker| broker.id == 0);
        let name = master.map(|master| master.name.clone());
        let changed = self.table.remove_for_good(session);
        if let Some(name) = name {
            self.unheard.retire(&name, &self.table, self.controller.as_deref());
        }
        changed
    }

    /// If two brokers were started under one name, they would take it from each other for ever. So
    /// the first keeps it. A broker that was restarted (same address) or whose connection broke
    /// (same instance) is the same broker. One that was elected takes the name of its predecessor.
    fn check_name(&self, session: Session, broker: &Broker, now: Now) -> Result<(), Refused> {
        let Some((holder, held)) = self.table.holder(&broker.name, broker.id) else {
            return Ok(());
        };
        let idle_ms = self.liveness.idle_ms(holder, now.mono_ms).unwrap_or(u64::MAX);
        let same =
            holder == session || held.instance == broker.instance || held.address == broker.address;
        let leads =
            |controller: &Arc<Controller>| controller.has_elected(&broker.name, &broker.address);
        if same || idle_ms > HOLDS_NAME_MS || self.controller.as_ref().is_some_and(leads) {
            return Ok(());
        }
        let (name, id, address) = (&broker.name, broker.id, &held.address);
        let message = format!(
            "broker {name} (id {id}) already runs at {address}: give the one at {} another name",
            broker.address
        );
        refused(Status::Denied, message)
    }

    /// Refuses a broker whose name is that of a replica set in another cluster. The controller knows
    /// the cluster of a set. Without it the master decides, so that no slave can keep a master out.
    fn check_cluster(&self, broker: &Broker) -> Result<(), Refused> {
        let Broker { name, cluster, address, .. } = broker;
        let by_controller = self.controller.as_ref().and_then(|controller| {
            controller.table(|table| cluster_of(&table.sets.get(name)?.set).map(str::to_owned))
        });
        let by_master = || Some(self.table.master(name).filter(|_| broker.id > 0)?.cluster.clone());
        match by_controller.or_else(by_master).filter(|there| there != cluster) {
            Some(there) => {
                refused(Status::Denied, in_other_cluster(name, &there, (address, cluster)))
            }
            None => Ok(()),
        }
    }

    fn changes(&mut self, session: Session, frame: &Frame<'_>) -> Result<Outcome, Refused> {
        let table = large_table::<BrokerChanges>(frame, Opcode::BrokerChanges)?;
        let topics =
            wire::topics(table.topics()).or_else(|fault| refused(Status::BadRequest, fault))?;
        let announced = (table.version(), table.hash());
        Ok(self.table.change(session, table.from_version(), announced, topics)?)
    }

    fn heartbeat(&mut self, session: Session, frame: &Frame<'_>) -> Result<Outcome, Refused> {
        let table = table::<BrokerHeartbeat>(frame, Opcode::BrokerHeartbeat)?;
        // It may have registered before the brokers of the set did.
        if let Some(Err(refused)) = self.table.broker(session).map(|own| self.check_cluster(own)) {
            self.liveness.forget(session);
            let changed = self.table.remove_for_good(session);
            self.wake(&changed);
            return Err(refused);
        }
        let need_full = self.table.heartbeat(session, table.version(), table.hash())?;
        Ok(Outcome { changed: Vec::new(), need_full })
    }

    /// Whether a query for routes names a topic that its sender may see. The others are left out, so
    /// that a rule about one topic does not cost a client all of its routes.
    fn may_see_some(&self, visitor: &Visitor, frame: &Frame<'_>) -> bool {
        let query = table::<QueryRoute>(frame, Opcode::QueryRoute);
        let topics = query.ok().and_then(|query| query.topics());
        let mut topics = topics.into_iter().flatten();
        visitor.is_known()
            && topics.any(|topic| self.users.may((visitor, frame.header), Action::Get, topic))
    }

    fn query_route(
        &mut self,
        peer: &Peer,
        frame: &Frame<'_>,
        now: Now,
        out: &mut Vec<u8>,
    ) -> Result<(), Refused> {
        let query = table::<QueryRoute>(frame, Opcode::QueryRoute)?;
        let mut topics: Vec<&str> = query.topics().into_iter().flatten().collect();
        let limit = self.config.topics_per_query_max;
        if topics.len() > limit {
            let count = topics.len();
            let message = format!("{count} topics in one query, at most {limit} are allowed");
            return refused(Status::TooMany, message);
        }
        for topic in &topics {
            names::check_topic(topic)
                .or_else(|error| refused(Status::BadName, error.to_string()))?;
        }
        let from = (&peer.visitor, frame.header);
        topics.retain(|topic| self.users.may(from, Action::Get, topic));
        let routes: Vec<_> = topics.iter().map(|topic| self.route(peer, topic)).collect();
        self.check_answer(routes.iter().map(|route| wire::route_bytes(route)).sum(), "topics")?;
        if query.subscribe() {
            let session = peer.session;
            let limit = self.config.subscriptions_max;
            if let Err(total) = self.subscriptions.subscribe(session, &topics, limit) {
                let message = format!(
                    "this connection would subscribe to {total} topics, at most {limit} are allowed"
                );
                return refused(Status::TooMany, message);
            }
        }
        let (code, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        let since_first = self.first_broker_ms.map(|first_ms| now.mono_ms.saturating_sub(first_ms));
        let starting = since_first.is_none_or(|passed_ms| passed_ms < STARTING_MS)
            || self.may_be_unheard(&routes);
        self.builder.answer(out, code, correlation, 0, |fbb| wire::routes(fbb, &routes, starting));
        Ok(())
    }

    /// Whether a topic without brokers may be on a replica set whose topics are not known here.
    fn may_be_unheard(&self, routes: &[Arc<TopicSnapshot>]) -> bool {
        // Each broker creates the retry and dead-letter topics of a group when it needs them.
        // Consumers on the other replica sets must not wait for these.
        let is_of_group = |topic: &str| {
            names::group_of(topic).is_some()
                && self.table.brokers().any(|(registered, _)| registered.broker.id == 0)
        };
        let mut unknown = routes.iter().filter(|it| it.is_unknown());
        unknown.any(|route| !is_of_group(&route.topic))
            && !self.unheard.masters(&self.table, self.controller.as_deref()).is_empty()
    }

    fn query_cluster(
        &mut self,
        peer: &Peer,
        frame: &Frame<'_>,
        now: Now,
        out: &mut Vec<u8>,
    ) -> Result<(), Refused> {
        let (code, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        let (table, liveness) = (&self.table, &self.liveness);
        let connected = table.brokers().map(|(registered, session)| {
            (registered, liveness.idle_ms(session, now.mono_ms).unwrap_or(0))
        });
        let away = table
            .away()
            .map(|(registered, since_ms)| (registered, now.mono_ms.saturating_sub(since_ms)));
        let unheard = self.unheard.masters(table, self.controller.as_deref());
        let unheard =
            unheard.iter().map(|broker| Registered { broker, topics: 0, version: 0, lost: 0 });
        // They have been missing since this name server started.
        let away = away.chain(unheard.map(|registered| (registered, now.mono_ms)));
        let is_shown = |(it, _): &(Registered<'_>, u64)| it.broker.is_in(peer.cluster.as_deref());
        self.builder.answer(out, code, correlation, 0, |fbb| {
            let brokers = Some(wire::entries(fbb, connected.filter(is_shown)));
            let away = Some(wire::entries(fbb, away.filter(is_shown)));
            QueryClusterAnswer::create(fbb, &QueryClusterAnswerArgs { brokers, away })
        });
        Ok(())
    }

    fn forget_broker(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<(), Refused> {
        let request = table::<ForgetBroker>(frame, Opcode::ForgetBroker)?;
        let identity = (request.broker().to_owned(), request.broker_id());
        let (name, id) = &identity;
        if let Some((_, broker)) = self.table.holder(name, *id) {
            let message = format!(
                "broker {name} (id {id}) is connected, from {}: only an offline broker can be \
                 forgotten",
                broker.address
            );
            return refused(Status::BadRequest, message);
        }
        let changed = self.table.forget(&identity);
        let is_retired =
            *id == 0 && self.unheard.retire(name, &self.table, self.controller.as_deref());
        let Some(changed) = changed.or_else(|| is_retired.then(Vec::new)) else {
            let message = format!("no broker {name} (id {id}) is offline");
            return refused(Status::NotFound, message);
        };
        tracing::info!(
            broker = name,
            id,
            topics = changed.len(),
            "a broker was forgotten on request"
        );
        self.wake(&changed);
        self.builder.done(out, frame.header.opcode.get(), frame.header.correlation.get());
        Ok(())
    }

    fn query_topics(
        &mut self,
        peer: &Peer,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), Refused> {
        let query = table::<QueryTopics>(frame, Opcode::QueryTopics)?;
        let prefix = query.prefix().unwrap_or("");
        let bytes = self.table.topics(prefix).map(|name| name.len() + 12).sum();
        self.check_answer(bytes, "topic names")?;
        let (code, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        let (users, from) = (&self.users, (&peer.visitor, frame.header));
        let topics = self.table.topics(prefix).filter(|topic| users.may(from, Action::List, topic));
        let cluster = peer.cluster.as_deref();
        let topics = topics.filter(|topic| !self.table.route(topic).within(cluster).is_unknown());
        self.builder.answer(out, code, correlation, 0, |fbb| {
            let names: Vec<_> = topics.map(|name| fbb.create_string(name)).collect();
            let topics = Some(fbb.create_vector(&names));
            QueryTopicsAnswer::create(fbb, &QueryTopicsAnswerArgs { topics })
        });
        Ok(())
    }

    /// Answers cannot be split. One that is longer than clients accept is refused, with the remedy.
    fn check_answer(&self, bytes: usize, what: &str) -> Result<(), Refused> {
        let limit = limits::FETCH_BYTES_MAX;
        if bytes <= limit {
            return Ok(());
        }
        let remedy = format!(
            "the {what} would take {bytes} bytes, but a response has at most {limit}: ask for \
             fewer at once"
        );
        refused(Status::TooMany, remedy)
    }
}

fn table<'a, T>(frame: &Frame<'a>, opcode: Opcode) -> Result<T::Inner, Refused>
where
    T: Follow<'a> + Verifiable + 'a,
{
    frame::read_table::<T>(frame.table).or_else(|error| bad_table(opcode, &error))
}

fn large_table<'a, T>(frame: &Frame<'a>, opcode: Opcode) -> Result<T::Inner, Refused>
where
    T: Follow<'a> + Verifiable + 'a,
{
    frame::read_large_table::<T>(frame.table).or_else(|error| bad_table(opcode, &error))
}

fn bad_table<T>(opcode: Opcode, error: &dyn std::fmt::Display) -> Result<T, Refused> {
    refused(Status::BadRequest, format!("malformed {} request: {error}", opcode.name()))
}

/// How to wake each session's connection. Kept outside the service, which knows no tasks.
pub(crate) type Wakers = HashMap<Session, Arc<tokio::sync::Notify>>;
