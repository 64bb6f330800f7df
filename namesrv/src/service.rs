//! The name server's request handlers: requests in, frames out. No sockets and no clock: the time
//! is a parameter.
//!
//! Invariants:
//! - every request that is not one-way gets exactly one response; an error gives the reason;
//! - a change of a route wakes the subscribers of that topic in the same call;
//! - no input panics: tables are verified, and names and counts are checked before they are kept
//!   (promise: no-trust).

mod broker_logs;
mod memory;
mod registration;

use crate::config::NamesrvConfig;
use crate::controller::node::Controller;
use crate::controller::requests::is_controller_opcode;
use crate::liveness::SessionLiveness;
use crate::route::{
    BrokerTableSummary, LogStanding, RouteError, RouteTable, RouteTableLimits, SessionId,
    TopicRouteSnapshot,
};
use crate::subscribe::RouteSubscriptions;
use crate::unregistered_sets::UnregisteredMasters;
use crate::users::{AuthRejection, PeerIdentity, UserRegistry};
use crate::wire;
use ringmq_access::Action;
use ringmq_access::authenticator::Authenticator;
use ringmq_schema::access::ShareUsers;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{
    AuthenticateAnswer, AuthenticateAnswerArgs, Hello, HelloAnswer, HelloAnswerArgs, Ping,
    PingAnswer, PingAnswerArgs, RefusalArgs,
};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{Follow, Verifiable};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::hello::{self, FEATURE_ACCESS};
use ringmq_schema::opcode::{Opcode, RequestTarget};
use ringmq_schema::route::{
    BrokerAnswer, BrokerAnswerArgs, ForgetBroker, QueryClusterAnswer, QueryClusterAnswerArgs,
    QueryRoute, QueryTopics, QueryTopicsAnswer, QueryTopicsAnswerArgs, UnregisterBroker,
};
use ringmq_schema::{limits, names};
use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

/// Maximum number of routes in one pushed frame. More follow in further frames.
const ROUTES_PER_PUSH: usize = 256;
/// After the first broker has registered, all others find a restarted name server within this time.
/// Brokers try again at least every 2 s, and a send without its own timeout waits for 3 s.
const STARTUP_GRACE_MS: u64 = 2_500;

/// The current time on the monotonic clock and on the wall clock.
#[derive(Debug, Clone, Copy, Default)]
pub struct ClockReading {
    /// Milliseconds since some start. Never goes backwards.
    pub mono_ms: u64,
    /// Wall clock, ms since epoch.
    pub wall_ms: i64,
}

/// Counters since the start, for metrics.
#[derive(Debug, Clone, Copy, Default)]
pub struct NamesrvCounters {
    /// Requests received.
    pub requests: u64,
    /// Requests rejected.
    pub rejected_requests: u64,
    /// Routes pushed to subscribers.
    pub pushed_routes: u64,
    /// Brokers marked offline after a heartbeat timeout.
    pub expired_brokers: u64,
    /// Connections open.
    pub connections: usize,
}

/// Sizes of the tables.
#[derive(Debug, Clone, Copy)]
pub struct RouteTableSizes {
    /// Brokers connected.
    pub brokers: usize,
    /// Brokers that are remembered and not connected.
    pub offline_brokers: usize,
    /// Topics of all brokers.
    pub topics: usize,
    /// Route subscriptions, over all connections.
    pub subscriptions: usize,
}

struct NamesrvRequestError {
    status: Status,
    message: String,
    retry_after_ms: u32,
}

impl From<AuthRejection> for NamesrvRequestError {
    fn from((status, message, retry_after_ms): AuthRejection) -> NamesrvRequestError {
        NamesrvRequestError { status, message, retry_after_ms }
    }
}

impl From<RouteError> for NamesrvRequestError {
    fn from(error: RouteError) -> NamesrvRequestError {
        let status = match error {
            RouteError::TooMany { .. } => Status::TooMany,
            RouteError::Superseded { .. } => Status::Denied,
            RouteError::OtherBroker { .. } => Status::BadRequest,
        };
        NamesrvRequestError { status, message: error.to_string(), retry_after_ms: 0 }
    }
}

fn reject<T>(status: Status, message: impl Into<String>) -> Result<T, NamesrvRequestError> {
    Err(NamesrvRequestError { status, message: message.into(), retry_after_ms: 0 })
}

/// State of a connection between frames.
#[derive(Debug)]
pub struct PeerSession {
    /// Id of the connection.
    pub session: SessionId,
    /// Whether the `Hello` handshake is complete.
    pub hello_done: bool,
    /// Whether the peer's `Hello` is new enough for that of a broker.
    pub may_register: bool,
    /// The only cluster that the peer wants to see.
    pub cluster_filter: Option<String>,
    /// The peer's address and authentication state.
    pub identity: PeerIdentity,
}

/// The name server's state and request handlers, without I/O.
pub struct NamesrvService {
    config: NamesrvConfig,
    instance: u64,
    /// When the first broker registered.
    first_registration_ms: Option<u64>,
    table: RouteTable,
    masterless_sets: UnregisteredMasters,
    logs: broker_logs::BrokerLogs,
    liveness: SessionLiveness,
    subscriptions: RouteSubscriptions,
    sessions_to_wake: BTreeSet<SessionId>,
    builder: FrameBuilder,
    users: UserRegistry,
    /// Knows the elected master of each replica set.
    controller: Option<Arc<Controller>>,
    /// The number of changes that were handed to the writer of the cluster's file.
    taken_change_count: u64,
    /// Counters for metrics.
    pub counters: NamesrvCounters,
}

impl NamesrvService {
    /// A server that knows no broker yet. `instance` must be a different number at every start.
    pub fn new(config: NamesrvConfig, instance: u64, now: ClockReading) -> NamesrvService {
        let limits = RouteTableLimits {
            brokers: config.brokers_max,
            topics_per_broker: config.topics_per_broker_max,
        };
        let first_version = now.wall_ms.max(0).unsigned_abs() * 1000;
        NamesrvService {
            table: RouteTable::new(first_version, limits),
            masterless_sets: UnregisteredMasters::default(),
            logs: Default::default(),
            liveness: SessionLiveness::new(config.expiry.as_millis() as u64),
            subscriptions: RouteSubscriptions::default(),
            sessions_to_wake: BTreeSet::new(),
            builder: FrameBuilder::new(),
            users: UserRegistry::new(config.access, Authenticator::default()),
            controller: None,
            taken_change_count: 0,
            counters: NamesrvCounters::default(),
            instance,
            first_registration_ms: None,
            config,
        }
    }

    /// Sets the authenticator, which recognizes the cluster's servers by the cluster key.
    pub fn set_authenticator(&mut self, authenticator: Authenticator) {
        self.users = UserRegistry::new(self.config.access, authenticator);
    }

    /// Authenticates the peer by the name in its certificate, if that maps to a user.
    pub fn authenticate_certificate(&mut self, peer: &mut PeerSession, name: &str) {
        let certificates = self.config.certificates();
        if let Some(user) = certificates.user_of(name) {
            self.users.authenticate_certificate(peer.session, &mut peer.identity, user);
        }
    }

    /// Whether the peer may send this request. If not, [`NamesrvService::handle`] responds with the
    /// reason.
    pub fn is_authorized(&self, peer: &PeerSession, frame: &Frame<'_>) -> bool {
        let opcode = frame.header.opcode();
        opcode.is_none_or(|opcode| self.users.authorize(&peer.identity, opcode, frame).is_ok())
    }

    /// Attaches the controller. A master that it elected takes over its broker name at once.
    pub fn set_controller(&mut self, controller: Arc<Controller>) {
        self.controller = Some(controller);
    }

    /// Handles one frame, and appends the response to `out`.
    pub fn handle(
        &mut self,
        peer: &mut PeerSession,
        frame: Frame<'_>,
        now: ClockReading,
        out: &mut Vec<u8>,
    ) {
        if frame.header.is_response() {
            // The name server sends no request that expects a response.
            return;
        }
        self.counters.requests += 1;
        let start = out.len();
        let header = frame.header;
        let code = header.opcode.get();
        let correlation = header.correlation.get();
        if let Err(error) = self.dispatch_request(peer, &frame, now, out) {
            self.counters.rejected_requests += 1;
            out.truncate(start);
            let NamesrvRequestError { status, message, retry_after_ms } = error;
            tracing::debug!(session = peer.session, opcode = code, %status, message, "refused");
            let more = RefusalArgs { retry_after_ms, ..RefusalArgs::default() };
            self.builder.error_response_with(out, code, correlation, status, &message, &more);
        }
        if header.is_one_way() {
            out.truncate(start);
        }
        self.announce_changed_logs();
    }

    /// Returns the sessions with route changes to push: see [`NamesrvService::push_routes`].
    pub fn take_sessions_to_wake(&mut self) -> BTreeSet<SessionId> {
        std::mem::take(&mut self.sessions_to_wake)
    }

    /// Appends at most one frame of changed routes for the session. Returns false if there were
    /// none. A frame without routes tells a broker that the known logs have changed.
    pub fn push_routes(&mut self, peer: &PeerSession, out: &mut Vec<u8>) -> bool {
        let due = self.subscriptions.take_topics_to_push(peer.session, ROUTES_PER_PUSH);
        if due.is_empty() && !self.logs.untold.remove(&peer.session) {
            return false;
        }
        self.counters.pushed_routes += due.len() as u64;
        let routes: Vec<_> = due.iter().map(|topic| self.route(peer, topic)).collect();
        let flags = frame::FLAG_ONE_WAY;
        let shard = frame::ANY_SHARD;
        self.builder.request_without_records(
            out,
            Opcode::RouteChanged,
            flags,
            shard,
            0,
            0,
            |fbb| wire::encode_routes(fbb, &routes, false),
        );
        true
    }

    /// Removes the state of a closed connection, and marks its broker offline.
    pub fn close_session(&mut self, session: SessionId, now: ClockReading) {
        self.subscriptions.remove(session);
        self.users.remove_session(session);
        self.liveness.remove(session);
        self.masterless_sets.unconfirmed.remove(&session);
        let changed = self.table.mark_session_offline(session, now.mono_ms);
        self.notify_subscribers(&changed);
    }

    /// Marks silent brokers offline, and forgets those that have been offline for too long.
    pub fn expire_brokers(&mut self, now: ClockReading) {
        let last_seen_ms = now.mono_ms.saturating_sub(self.config.expiry.as_millis() as u64);
        for session in self.liveness.remove_expired(now.mono_ms) {
            self.masterless_sets.unconfirmed.remove(&session);
            let changed = self.table.mark_session_offline(session, last_seen_ms);
            self.counters.expired_brokers += 1;
            let topics = changed.len();
            let silent_s = self.config.expiry.as_secs_f32();
            tracing::warn!(
                session,
                topics,
                silent_s,
                "a broker missed its heartbeats and was marked offline"
            );
            self.notify_subscribers(&changed);
        }
        let remember_ms = self.config.remember_brokers.map(|time| time.as_millis() as u64);
        if let Some(until_ms) = remember_ms.and_then(|ms| now.mono_ms.checked_sub(ms)) {
            let changed = self.table.expire_offline(until_ms);
            self.notify_subscribers(&changed);
            self.masterless_sets.expire(&self.table);
        }
    }

    /// Returns the sizes of the tables, for metrics.
    pub fn sizes(&self) -> RouteTableSizes {
        RouteTableSizes {
            brokers: self.table.brokers().count(),
            offline_brokers: self.table.offline_brokers().count(),
            topics: self.table.topic_count(),
            subscriptions: self.subscriptions.count(),
        }
    }

    fn route(&self, peer: &PeerSession, topic: &str) -> Arc<TopicRouteSnapshot> {
        self.table.route(topic).for_cluster(peer.cluster_filter.as_deref())
    }

    fn notify_subscribers(&mut self, changed: &[Arc<str>]) {
        let mut sessions = self.subscriptions.mark_changed(changed);
        self.sessions_to_wake.append(&mut sessions);
    }

    fn dispatch_request(
        &mut self,
        peer: &mut PeerSession,
        frame: &Frame<'_>,
        now: ClockReading,
        out: &mut Vec<u8>,
    ) -> Result<(), NamesrvRequestError> {
        let header = frame.header;
        let code = header.opcode.get();
        let Some(opcode) = header.opcode() else {
            return reject(Status::UnknownOpcode, format!("there is no opcode {code}"));
        };
        if !matches!(opcode.place(), RequestTarget::Connection | RequestTarget::NameServer) {
            let message = format!("{} is served by brokers, this is a name server", opcode.name());
            return reject(Status::Unsupported, message);
        }
        if !peer.hello_done && opcode != Opcode::Hello {
            let message = format!("{} was sent before Hello", opcode.name());
            return reject(Status::HelloRequired, message);
        }
        if let Err(error) = self.users.authorize(&peer.identity, opcode, frame)
            && !(opcode == Opcode::QueryRoute && self.may_see_any_topic(&peer.identity, frame))
        {
            return Err(error.into());
        }
        if !frame.records.is_empty() {
            let name = opcode.name();
            let bytes = frame.records.len();
            let message = format!("{name} has no records, but {bytes} bytes follow its metadata");
            return reject(Status::BadRequest, message);
        }
        let correlation = header.correlation.get();
        match opcode {
            Opcode::Hello => self.handle_hello(peer, frame, now, out),
            Opcode::Ping => {
                let sent_ms = decode_table::<Ping>(frame, opcode)?.sent_ms();
                let args = PingAnswerArgs { sent_ms, server_ms: now.wall_ms };
                self.builder
                    .response(out, code, correlation, 0, |fbb| PingAnswer::create(fbb, &args));
                Ok(())
            }
            Opcode::RegisterBroker | Opcode::BrokerChanges | Opcode::BrokerHeartbeat => {
                self.liveness.mark_alive(peer.session, now.mono_ms);
                let outcome = match opcode {
                    Opcode::RegisterBroker => self.handle_register(peer, frame, now),
                    Opcode::BrokerChanges => self.handle_changes(peer.session, frame),
                    _ => self.handle_heartbeat(peer.session, frame, now),
                }?;
                if let Some(name) = self.table.broker(peer.session).map(|it| it.name.clone()) {
                    self.first_registration_ms.get_or_insert(now.mono_ms);
                    self.review_master_log(&name, now);
                }
                self.notify_subscribers(&outcome.changed_topics);
                let args = BrokerAnswerArgs { need_full: outcome.needs_full_registration };
                self.builder
                    .response(out, code, correlation, 0, |fbb| BrokerAnswer::create(fbb, &args));
                Ok(())
            }
            Opcode::UnregisterBroker => {
                self.liveness.remove(peer.session);
                let changed = if decode_table::<UnregisterBroker>(frame, opcode)?.for_good() {
                    self.remove_permanently(peer.session, now)
                } else {
                    self.table.mark_session_offline(peer.session, now.mono_ms)
                };
                self.notify_subscribers(&changed);
                self.builder.empty_response(out, code, correlation);
                Ok(())
            }
            Opcode::Authenticate => {
                let session = peer.session;
                let identity = &mut peer.identity;
                let message =
                    self.users.authenticate(session, identity, frame.table, now.mono_ms)?;
                self.builder.response(out, code, correlation, 0, |fbb| {
                    let message = Some(fbb.create_vector(message.as_bytes()));
                    AuthenticateAnswer::create(fbb, &AuthenticateAnswerArgs { message })
                });
                Ok(())
            }
            Opcode::ActFor => {
                peer.identity.act_for(frame.table)?;
                self.builder.empty_response(out, code, correlation);
                Ok(())
            }
            Opcode::ShareUsers => {
                let request = decode_large_table::<ShareUsers>(frame, opcode)?;
                // Revoked sessions get no more routes, and an error on their next request.
                self.users
                    .merge_and_list_revoked(peer.session, &request)?
                    .into_iter()
                    .for_each(|revoked| self.subscriptions.remove(revoked));
                self.builder.response(out, code, correlation, 0, |fbb| {
                    self.users.encode_newer_users(fbb, &request)
                });
                Ok(())
            }
            Opcode::QueryRoute => self.query_route(peer, frame, now, out),
            Opcode::QueryCluster => self.query_cluster(peer, frame, now, out),
            Opcode::QueryTopics => self.query_topics(peer, frame, out),
            Opcode::ForgetBroker => self.forget_broker(frame, now, out),
            _ if is_controller_opcode(opcode) => {
                let name = opcode.name();
                let text = format!(
                    "{name} is for the controller: start the name servers with --controller"
                );
                reject(Status::Unsupported, text)
            }
            _ => reject(Status::Unsupported, format!("{} is not served here", opcode.name())),
        }
    }

    fn handle_hello(
        &mut self,
        peer: &mut PeerSession,
        frame: &Frame<'_>,
        now: ClockReading,
        out: &mut Vec<u8>,
    ) -> Result<(), NamesrvRequestError> {
        let hello = decode_table::<Hello>(frame, Opcode::Hello)?;
        if hello.version() < hello::VERSION_MIN {
            let (min, theirs) = (hello::VERSION_MIN, hello.version());
            let message =
                format!("this name server speaks protocol version {min} or later, not {theirs}");
            return reject(Status::VersionMismatch, message);
        }
        if let Some(cluster) = hello.cluster() {
            wire::check_label("cluster", cluster)
                .or_else(|reason| reject(Status::BadRequest, reason))?;
        }
        peer.cluster_filter = hello.cluster().map(str::to_owned);
        (peer.hello_done, peer.may_register) = (true, hello::may_register(&hello));
        let code = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        let name = &self.config.name;
        let instance = self.instance;
        let max_frame_bytes = self.config.frame_bytes_max;
        let checks = if self.users.is_access_control_on() { FEATURE_ACCESS } else { 0 };
        self.builder.response(out, code, correlation, 0, |fbb| {
            let broker = Some(fbb.create_string(name));
            let args = HelloAnswerArgs {
                version: hello.version().min(hello::VERSION),
                features: hello::FEATURES | checks,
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

    /// Whether a query for routes names a topic that its sender may see. The others are left out,
    /// so that an ACL rule about one topic does not cost a client all of its routes.
    fn may_see_any_topic(&self, identity: &PeerIdentity, frame: &Frame<'_>) -> bool {
        let query = decode_table::<QueryRoute>(frame, Opcode::QueryRoute);
        let topics = query.ok().and_then(|query| query.topics());
        let mut topics = topics.into_iter().flatten();
        identity.is_authenticated()
            && topics.any(|topic| self.users.is_allowed(identity, frame.header, Action::Get, topic))
    }

    fn query_route(
        &mut self,
        peer: &PeerSession,
        frame: &Frame<'_>,
        now: ClockReading,
        out: &mut Vec<u8>,
    ) -> Result<(), NamesrvRequestError> {
        let query = decode_table::<QueryRoute>(frame, Opcode::QueryRoute)?;
        let mut topics: Vec<&str> = query.topics().into_iter().flatten().collect();
        let limit = self.config.topics_per_query_max;
        if topics.len() > limit {
            let count = topics.len();
            let message = format!("{count} topics in one query, at most {limit} are allowed");
            return reject(Status::TooMany, message);
        }
        for topic in &topics {
            names::check_topic(topic)
                .or_else(|error| reject(Status::BadName, error.to_string()))?;
        }
        topics.retain(|topic| {
            self.users.is_allowed(&peer.identity, frame.header, Action::Get, topic)
        });
        let routes: Vec<_> = topics.iter().map(|topic| self.route(peer, topic)).collect();
        self.check_response_size(
            routes.iter().map(|route| wire::max_encoded_route_bytes(route)).sum(),
            "topics",
        )?;
        if query.subscribe() {
            let session = peer.session;
            let limit = self.config.subscriptions_max;
            if let Err(total) = self.subscriptions.subscribe(session, &topics, limit) {
                let message = format!(
                    "this connection would subscribe to {total} topics, at most {limit} are allowed"
                );
                return reject(Status::TooMany, message);
            }
        }
        let code = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        let since_first =
            self.first_registration_ms.map(|first_ms| now.mono_ms.saturating_sub(first_ms));
        let starting = since_first.is_none_or(|passed_ms| passed_ms < STARTUP_GRACE_MS)
            || self.may_be_on_unregistered_set(&routes);
        self.builder
            .response(out, code, correlation, 0, |fbb| wire::encode_routes(fbb, &routes, starting));
        Ok(())
    }

    /// Whether a topic without brokers may be on a replica set whose topics are not known here.
    fn may_be_on_unregistered_set(&self, routes: &[Arc<TopicRouteSnapshot>]) -> bool {
        // Each broker creates the retry and dead-letter topics of a group when it needs them.
        // Consumers on the other replica sets must not wait for these.
        let is_group_topic = |topic: &str| {
            names::owning_group(topic).is_some()
                && self.table.brokers().any(|(registered, _)| registered.broker.id == 0)
        };
        let mut unknown = routes.iter().filter(|it| it.is_unknown());
        unknown.any(|route| !is_group_topic(&route.topic))
            && !self
                .masterless_sets
                .placeholder_masters(&self.table, self.controller.as_deref())
                .is_empty()
    }

    fn query_cluster(
        &mut self,
        peer: &PeerSession,
        frame: &Frame<'_>,
        now: ClockReading,
        out: &mut Vec<u8>,
    ) -> Result<(), NamesrvRequestError> {
        let code = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        let table = &self.table;
        let liveness = &self.liveness;
        let connected = table.brokers().map(|(registered, session)| {
            (registered, liveness.idle_ms(session, now.mono_ms).unwrap_or(0))
        });
        let offline = table
            .offline_brokers()
            .map(|(registered, since_ms)| (registered, now.mono_ms.saturating_sub(since_ms)));
        let unregistered =
            self.masterless_sets.placeholder_masters(table, self.controller.as_deref());
        let unregistered = unregistered.iter().map(|broker| BrokerTableSummary {
            broker,
            topic_count: 0,
            version: 0,
        });
        // Unregistered masters have been missing since this name server started.
        let offline = offline.chain(unregistered.map(|registered| (registered, now.mono_ms)));
        let is_shown = |(it, _): &(BrokerTableSummary<'_>, u64)| {
            it.broker.is_in_cluster(peer.cluster_filter.as_deref())
        };
        let connected = connected.filter(is_shown).map(|(it, idle_ms)| {
            (it, idle_ms, (it.broker.log_standing == LogStanding::Unconfirmed).then_some(0))
        });
        let offline: Vec<_> = offline
            .filter(is_shown)
            .map(|(it, idle_ms)| (it, idle_ms, self.topics_lost_by_unconfirmed(it.broker)))
            .collect();
        self.builder.response(out, code, correlation, 0, |fbb| {
            let brokers = Some(wire::encode_brokers(fbb, connected, |_| None));
            let offline = Some(wire::encode_brokers(fbb, offline.into_iter(), |broker| {
                self.masterless_sets.wait_of(broker, now.mono_ms)
            }));
            let logs = self.logs.known.write(fbb);
            let keys: Vec<_> =
                self.config.unsafe_keys().map(|key| fbb.create_string(key)).collect();
            let unsafe_settings = Some(fbb.create_vector(&keys));
            QueryClusterAnswer::create(
                fbb,
                &QueryClusterAnswerArgs { brokers, away: offline, logs, unsafe_settings },
            )
        });
        Ok(())
    }

    fn forget_broker(
        &mut self,
        frame: &Frame<'_>,
        now: ClockReading,
        out: &mut Vec<u8>,
    ) -> Result<(), NamesrvRequestError> {
        let request = decode_table::<ForgetBroker>(frame, Opcode::ForgetBroker)?;
        let (code, correlation) = (frame.header.opcode.get(), frame.header.correlation.get());
        if request.other_logs() {
            self.confirm_master_log(request.broker(), now)?;
            self.builder.empty_response(out, code, correlation);
            return Ok(());
        }
        let (name, id) = (request.broker(), request.broker_id());
        if let Some((_, broker)) = self.table.online_broker(name, id) {
            let message = format!(
                "broker {name} (id {id}) is connected, from {}: only an offline broker can be \
                 forgotten",
                broker.address
            );
            return reject(Status::BadRequest, message);
        }
        let was_known =
            if id == 0 { self.free_name(name, now) } else { self.forget_offline(name, id) };
        if !was_known {
            return reject(Status::NotFound, format!("no broker {name} (id {id}) is offline"));
        }
        tracing::info!(broker = name, id, "a broker was forgotten on request");
        self.builder.empty_response(out, code, correlation);
        Ok(())
    }

    fn query_topics(
        &mut self,
        peer: &PeerSession,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<(), NamesrvRequestError> {
        let query = decode_table::<QueryTopics>(frame, Opcode::QueryTopics)?;
        let prefix = query.prefix().unwrap_or("");
        let bytes = self.table.topics(prefix).map(|name| name.len() + 12).sum();
        self.check_response_size(bytes, "topic names")?;
        let code = frame.header.opcode.get();
        let correlation = frame.header.correlation.get();
        let users = &self.users;
        let topics = self
            .table
            .topics(prefix)
            .filter(|topic| users.is_allowed(&peer.identity, frame.header, Action::List, topic));
        let cluster = peer.cluster_filter.as_deref();
        let topics =
            topics.filter(|topic| !self.table.route(topic).for_cluster(cluster).is_unknown());
        self.builder.response(out, code, correlation, 0, |fbb| {
            let names: Vec<_> = topics.map(|name| fbb.create_string(name)).collect();
            let topics = Some(fbb.create_vector(&names));
            QueryTopicsAnswer::create(fbb, &QueryTopicsAnswerArgs { topics })
        });
        Ok(())
    }

    /// Rejects a request whose response would be longer than clients accept: responses cannot be
    /// split.
    fn check_response_size(&self, bytes: usize, what: &str) -> Result<(), NamesrvRequestError> {
        let limit = limits::FETCH_BYTES_MAX;
        if bytes <= limit {
            return Ok(());
        }
        let remedy = format!(
            "the {what} would take {bytes} bytes, but a response has at most {limit}: ask for \
             fewer at once"
        );
        reject(Status::TooMany, remedy)
    }
}

fn decode_table<'a, T>(frame: &Frame<'a>, opcode: Opcode) -> Result<T::Inner, NamesrvRequestError>
where
    T: Follow<'a> + Verifiable + 'a,
{
    frame::read_table::<T>(frame.table).or_else(|error| reject_malformed(opcode, &error))
}

fn decode_large_table<'a, T>(
    frame: &Frame<'a>,
    opcode: Opcode,
) -> Result<T::Inner, NamesrvRequestError>
where
    T: Follow<'a> + Verifiable + 'a,
{
    frame::read_large_table::<T>(frame.table).or_else(|error| reject_malformed(opcode, &error))
}

fn reject_malformed<T>(
    opcode: Opcode,
    error: &dyn std::fmt::Display,
) -> Result<T, NamesrvRequestError> {
    reject(Status::BadRequest, format!("malformed {} request: {error}", opcode.name()))
}

/// How to wake each session's connection. Kept outside the service, which knows no tasks.
pub(crate) type SessionWakers = HashMap<SessionId, Arc<tokio::sync::Notify>>;
