//! One connection to a name server: frames in and out, without sockets.
//!
//! Invariants:
//! - the broker is registered exactly while it is ready;
//! - after a registration only differences are sent, each with the table's version and hash after
//!   it. If the name server says that its table differs, or more has changed than is kept,
//!   everything is sent again.

use super::ControlPlaneConfig;
use super::metadata_sync::ListedBroker;
use super::routes::WatchedRoutes;
use super::topics::RegisteredTopics;
use super::users::{self, UserChangeLog};
use ringmq_access::handshake::{ClientHello, Handshake, ServerHello, error_message};
use ringmq_core::route::{BrokerRoute, TopicChange};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD, Frame};
use ringmq_schema::known_logs::KnownLogs;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{
    BrokerAnswer, BrokerChanges, BrokerChangesArgs, BrokerHeartbeat, BrokerHeartbeatArgs,
    QueryCluster, QueryClusterAnswer, QueryClusterArgs, QueryRoute, QueryRouteArgs, RegisterBroker,
    RegisterBrokerArgs, RouteAnswer, TopicRegistration, TopicRegistrationArgs, TopicRoute,
    UnregisterBroker, UnregisterBrokerArgs,
};

/// Maximum bytes of topics in one frame. If the name server accepts less, three quarters of that.
const TOPIC_BYTES: usize = 512 << 10;
/// The name server is queried for the list of brokers once in this many heartbeats.
const BROKER_QUERY_HEARTBEATS: u32 = 5;
/// Maximum number of topics in one route query.
const QUERY_TOPICS_MAX: usize = 1_024;

/// How much of the topic table this connection has sent to the name server.
#[derive(Debug, Clone, Copy)]
struct SentRegistration {
    /// Number of the change after the last one that was sent.
    next_change_sequence: u64,
    version: u64,
    /// Responses with a lower correlation ID do not concern this registration.
    first_correlation: u64,
}

/// What a frame from a name server means for the link.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum NamesrvEvent {
    /// The caller has nothing to do.
    Nothing,
    /// The handshake is complete. `instance` differs at each start of the name server.
    HandshakeDone { instance: u64 },
    /// The name server accepted a registration, change or heartbeat, so the connection works.
    Accepted,
    /// Routes of topics.
    Routes(Vec<(String, Vec<BrokerRoute>)>),
    /// All brokers that the name server lists, and the logs that it knows if it tells them.
    Brokers(Vec<ListedBroker>, Option<KnownLogs>),
}

/// The state of one connection to a name server.
pub(super) struct NamesrvSession {
    builder: FrameBuilder,
    correlation: u64,
    registration: Option<SentRegistration>,
    queried_topics: usize,
    topic_bytes_per_frame: usize,
    /// Heartbeats until the name server is queried for the list of brokers.
    broker_query_countdown: u32,
    handshake: Handshake,
    /// Sequence number of the last user change sent; `None` until the handshake is complete.
    last_sent_user_sequence: Option<u64>,
    /// What the name server is missing. The next registration or heartbeat takes it.
    pub(super) logs_to_share: KnownLogs,
}

impl NamesrvSession {
    /// Starts a session, and appends its `Hello` request.
    pub(super) fn begin(config: &ControlPlaneConfig, out: &mut Vec<u8>) -> NamesrvSession {
        let client = format!("ringmq-broker {} {}", env!("CARGO_PKG_VERSION"), config.broker);
        let hello = ClientHello::new(&client);
        NamesrvSession {
            builder: FrameBuilder::new(),
            correlation: 0,
            registration: None,
            queried_topics: 0,
            topic_bytes_per_frame: TOPIC_BYTES,
            broker_query_countdown: 0,
            handshake: Handshake::begin(hello, config.dial.credentials(), out),
            last_sent_user_sequence: None,
            logs_to_share: KnownLogs::default(),
        }
    }

    pub(super) fn is_established(&self) -> bool {
        self.handshake.is_done()
    }

    /// Appends everything that the name server does not know yet. A broker that is drained and
    /// leaves is forgotten.
    pub(super) fn append_updates(
        &mut self,
        config: &ControlPlaneConfig,
        ready: bool,
        can_be_forgotten: bool,
        topics: &RegisteredTopics,
        routes: &WatchedRoutes,
        out: &mut Vec<u8>,
    ) {
        if !self.is_established() {
            return;
        }
        match self.registration {
            None if ready => self.register(config, topics, out),
            Some(_) if !ready => {
                self.unregister(can_be_forgotten, out);
            }
            Some(sent) if sent.next_change_sequence != topics.next_sequence() => {
                self.append_changes(config, sent, topics, out)
            }
            _ => {}
        }
        for names in routes.topic_names()[self.queried_topics..].chunks(QUERY_TOPICS_MAX) {
            self.request(out, Opcode::QueryRoute, |fbb| {
                let names: Vec<_> = names.iter().map(|name| fbb.create_string(name)).collect();
                let topics = Some(fbb.create_vector(&names));
                QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: true })
            });
        }
        self.queried_topics = routes.topic_names().len();
        if self.broker_query_countdown == 0 {
            self.query_brokers(out);
            if config.broker_id > 0 {
                // A slave queries with every heartbeat, to find a new master quickly.
                self.broker_query_countdown = 1;
            }
        }
    }

    /// Appends the users that the name server does not know yet. The newest change wins there, so a
    /// broker may send them before it registers.
    pub(super) fn append_user_changes(&mut self, users: &UserChangeLog, out: &mut Vec<u8>) {
        while let Some(sent) =
            self.last_sent_user_sequence.filter(|sent| *sent < users.last_sequence())
        {
            let (changes, last) = users.changes_after(sent);
            let is_last = last == users.last_sequence();
            self.request(out, Opcode::ShareUsers, |fbb| {
                users::encode_share_users(fbb, &changes, is_last)
            });
            self.last_sent_user_sequence = Some(last);
        }
    }

    /// Schedules a query of the broker list for the next heartbeat at the latest.
    pub(super) fn query_brokers_soon(&mut self) {
        self.broker_query_countdown = self.broker_query_countdown.min(1);
    }

    /// Appends a query for the list of brokers.
    fn query_brokers(&mut self, out: &mut Vec<u8>) {
        self.broker_query_countdown = BROKER_QUERY_HEARTBEATS;
        self.request(out, Opcode::QueryCluster, |fbb| {
            QueryCluster::create(fbb, &QueryClusterArgs {})
        });
    }

    /// Appends a heartbeat, which is due each second. An unconfirmed master names itself in it, so
    /// that operators learn why it is not registered.
    pub(super) fn heartbeat(
        &mut self,
        config: &ControlPlaneConfig,
        is_unconfirmed: bool,
        topics: &RegisteredTopics,
        out: &mut Vec<u8>,
    ) {
        self.broker_query_countdown = self.broker_query_countdown.saturating_sub(1);
        match self.registration {
            Some(sent) if sent.next_change_sequence == topics.next_sequence() => {
                let (version, hash) = topics.version_and_hash();
                let logs = std::mem::take(&mut self.logs_to_share);
                self.request(out, Opcode::BrokerHeartbeat, |fbb| {
                    let logs = logs.write(fbb);
                    let args = BrokerHeartbeatArgs { version, hash, logs, ..Default::default() };
                    BrokerHeartbeat::create(fbb, &args)
                });
            }
            None if is_unconfirmed && self.is_established() => {
                let logs = std::mem::take(&mut self.logs_to_share);
                self.request(out, Opcode::BrokerHeartbeat, |fbb| {
                    let identity = encode_identity(fbb, config);
                    let unconfirmed = Some(RegisterBroker::create(fbb, &identity));
                    let logs = logs.write(fbb);
                    let args = BrokerHeartbeatArgs { logs, unconfirmed, ..Default::default() };
                    BrokerHeartbeat::create(fbb, &args)
                });
            }
            _ if self.is_established() => {
                self.request(out, Opcode::Ping, |fbb| Ping::create(fbb, &PingArgs { sent_ms: 0 }));
            }
            _ => {}
        }
    }

    /// Appends an `UnregisterBroker` request. Returns false if the broker was not registered.
    pub(super) fn unregister(&mut self, permanently: bool, out: &mut Vec<u8>) -> bool {
        let registered = self.registration.take().is_some();
        if registered {
            self.request(out, Opcode::UnregisterBroker, |fbb| {
                UnregisterBroker::create(fbb, &UnregisterBrokerArgs { for_good: permanently })
            });
        }
        registered
    }

    /// Handles a frame from the name server. An error closes the connection.
    pub(super) fn handle_frame(
        &mut self,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<NamesrvEvent, String> {
        if !self.is_established() {
            return self.handle_handshake(frame, out);
        }
        let Some(opcode) = frame.header.opcode() else {
            return Err(rejection_message(frame, "the connection"));
        };
        if frame.header.status() != Status::Ok {
            let message = rejection_message(frame, opcode.name());
            if opcode == Opcode::QueryCluster {
                tracing::warn!("{message}");
                return Ok(NamesrvEvent::Brokers(Vec::new(), None));
            }
            if opcode == Opcode::QueryRoute {
                // The registration is still useful without routes.
                tracing::warn!("{message}");
                return Ok(NamesrvEvent::Nothing);
            }
            return Err(message);
        }
        let malformed = |error| format!("the response to {} is malformed: {error}", opcode.name());
        match opcode {
            Opcode::RegisterBroker | Opcode::BrokerChanges | Opcode::BrokerHeartbeat => {
                let response = frame::read_table::<BrokerAnswer>(frame.table).map_err(malformed)?;
                let correlation = frame.header.correlation.get();
                let is_current =
                    self.registration.is_some_and(|sent| correlation >= sent.first_correlation);
                // The heartbeat of an unconfirmed master does not make the name server list it.
                if opcode == Opcode::BrokerHeartbeat && !is_current {
                    return Ok(NamesrvEvent::Nothing);
                }
                if response.need_full() && is_current {
                    self.registration = None;
                }
                Ok(NamesrvEvent::Accepted)
            }
            Opcode::QueryRoute | Opcode::RouteChanged => {
                let response =
                    frame::read_large_table::<RouteAnswer>(frame.table).map_err(malformed)?;
                if opcode == Opcode::RouteChanged
                    && response.topics().is_none_or(|it| it.is_empty())
                {
                    // The known logs have changed, and the list of brokers has them.
                    self.broker_query_countdown = 0;
                }
                let topics = response.topics().into_iter().flatten();
                Ok(NamesrvEvent::Routes(topics.map(|topic| decode_route(&topic)).collect()))
            }
            Opcode::QueryCluster => {
                let response = frame::read_large_table::<QueryClusterAnswer>(frame.table)
                    .map_err(malformed)?;
                let connected = response.brokers().into_iter().flatten().map(|it| (it, true));
                let all =
                    connected.chain(response.away().into_iter().flatten().map(|it| (it, false)));
                let known = all.map(|(broker, is_connected)| ListedBroker {
                    cluster: broker.cluster().unwrap_or_default().to_owned(),
                    broker: broker.broker().to_owned(),
                    address: broker.address().to_owned(),
                    instance: broker.instance(),
                    is_master: is_connected && broker.broker_id() == 0,
                });
                let logs = response.logs().map(|logs| KnownLogs::read(Some(logs)));
                Ok(NamesrvEvent::Brokers(known.collect(), logs))
            }
            _ => Ok(NamesrvEvent::Nothing),
        }
    }

    fn handle_handshake(
        &mut self,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<NamesrvEvent, String> {
        let server =
            self.handshake.handle_response(frame, out).map_err(|error| error.to_string())?;
        let &ServerHello { incarnation: instance, frame_bytes_max, .. } = server;
        if !self.is_established() {
            return Ok(NamesrvEvent::Nothing);
        }
        self.topic_bytes_per_frame = TOPIC_BYTES.min(frame_bytes_max as usize / 4 * 3);
        self.last_sent_user_sequence = Some(0);
        Ok(NamesrvEvent::HandshakeDone { instance })
    }

    fn register(
        &mut self,
        config: &ControlPlaneConfig,
        topics: &RegisteredTopics,
        out: &mut Vec<u8>,
    ) {
        let (version, hash) = topics.version_and_hash();
        let all: Vec<_> = topics.all().collect();
        let mut frames = split_into_frames(&all, self.topic_bytes_per_frame).into_iter();
        self.registration = Some(SentRegistration {
            next_change_sequence: topics.next_sequence(),
            version,
            first_correlation: self.correlation + 1,
        });
        let first = frames.next().unwrap_or_default();
        let logs = std::mem::take(&mut self.logs_to_share);
        // The list has what the name server now knows of this broker's log.
        self.broker_query_countdown = 0;
        self.request(out, Opcode::RegisterBroker, |fbb| {
            let identity = encode_identity(fbb, config);
            let topics = Some(encode_registrations(fbb, first));
            let logs = logs.write(fbb);
            let args = RegisterBrokerArgs { version, hash, topics, logs, ..identity };
            RegisterBroker::create(fbb, &args)
        });
        for rest in frames {
            self.append_change_frame(version, version, hash, rest, out);
        }
    }

    fn append_changes(
        &mut self,
        config: &ControlPlaneConfig,
        sent: SentRegistration,
        topics: &RegisteredTopics,
        out: &mut Vec<u8>,
    ) {
        let changes: Option<Vec<_>> =
            topics.changes_since(sent.next_change_sequence).map(Iterator::collect);
        // The hash is that of the table after all changes, so they go into one frame or not at all.
        match changes
            .filter(|changes| split_into_frames(changes, self.topic_bytes_per_frame).len() == 1)
        {
            None => self.register(config, topics, out),
            Some(changes) => {
                let (version, hash) = topics.version_and_hash();
                self.append_change_frame(sent.version, version, hash, &changes, out);
                self.registration = Some(SentRegistration {
                    next_change_sequence: topics.next_sequence(),
                    version,
                    ..sent
                });
            }
        }
    }

    fn append_change_frame(
        &mut self,
        from_version: u64,
        version: u64,
        hash: u64,
        changes: &[&TopicChange],
        out: &mut Vec<u8>,
    ) {
        self.request(out, Opcode::BrokerChanges, |fbb| {
            let topics = Some(encode_registrations(fbb, changes));
            let args = BrokerChangesArgs { from_version, version, hash, topics };
            BrokerChanges::create(fbb, &args)
        });
    }

    pub(super) fn request<T>(
        &mut self,
        out: &mut Vec<u8>,
        opcode: Opcode,
        build: impl FnOnce(&mut FlatBufferBuilder<'static>) -> WIPOffset<T>,
    ) {
        self.correlation += 1;
        self.builder.request(out, opcode, ANY_SHARD, self.correlation, &[], build);
    }
}

/// Returns the fields of a registration that say who the broker is.
fn encode_identity(
    fbb: &mut FlatBufferBuilder<'static>,
    config: &ControlPlaneConfig,
) -> RegisterBrokerArgs<'static> {
    RegisterBrokerArgs {
        cluster: Some(fbb.create_string(&config.cluster)),
        broker: Some(fbb.create_string(&config.broker)),
        broker_id: config.broker_id,
        address: Some(fbb.create_string(&config.advertise)),
        instance: config.incarnation_id,
        shards: config.shards,
        data: config.data_dir_id,
        ..RegisterBrokerArgs::default()
    }
}

/// Splits the list so that the topics of each part fit into a frame.
fn split_into_frames<'a>(
    topics: &'a [&'a TopicChange],
    bytes: usize,
) -> Vec<&'a [&'a TopicChange]> {
    let mut frames = Vec::new();
    let mut start = 0;
    let mut used = 0;
    for (index, topic) in topics.iter().enumerate() {
        // Vector slot, table, vtable, string with its length and padding: at most 64 bytes.
        let layout = topic
            .settings
            .layout
            .as_ref()
            .map_or(0, |layout| 32 + layout.encoded_bytes() + layout.encoded_growths_bytes());
        let ordering =
            topic.settings.ordering_layout.as_ref().map_or(0, |it| 32 + it.encoded_bytes());
        let size = 64
            + topic.settings.name.len()
            + layout
            + ordering
            + topic.settings.places().encoded_bytes();
        if used + size > bytes && index > start {
            frames.push(&topics[start..index]);
            (start, used) = (index, 0);
        }
        used += size;
    }
    frames.push(&topics[start..]);
    frames
}

type TopicRegistrationVector<'a> = WIPOffset<Vector<'a, ForwardsUOffset<TopicRegistration<'a>>>>;

fn encode_registrations(
    fbb: &mut FlatBufferBuilder<'static>,
    changes: &[&TopicChange],
) -> TopicRegistrationVector<'static> {
    let mut list = Vec::with_capacity(changes.len());
    for change in changes {
        let settings = &change.settings;
        let args = TopicRegistrationArgs {
            name: Some(fbb.create_string(&settings.name)),
            id: change.id,
            version: change.version,
            read_queues: settings.read_queues,
            write_queues: settings.write_queues,
            permission: settings.permission,
            message_type: settings.message_type,
            deleted: change.deleted,
            latest_per_key: settings.latest_per_key,
            layout: settings.layout.as_ref().map(|layout| fbb.create_vector(&layout.to_bytes())),
            ordering_layout: settings
                .ordering_layout
                .as_ref()
                .map(|it| fbb.create_vector(&it.to_bytes())),
            places: settings.places().write(fbb),
            growths: (settings.layout.as_ref())
                .and_then(|layout| Some(fbb.create_vector(&layout.growths_to_bytes()?))),
        };
        list.push(TopicRegistration::create(fbb, &args));
    }
    fbb.create_vector(&list)
}

fn decode_route(topic: &TopicRoute<'_>) -> (String, Vec<BrokerRoute>) {
    let brokers = topic.brokers().into_iter().flatten();
    let routes = brokers.filter(|route| route.shards() > 0).map(|route| BrokerRoute {
        broker: route.broker().to_owned(),
        broker_id: route.broker_id(),
        topic: route.topic(),
        shards: route.shards(),
        read_queues: route.read_queues(),
    });
    (topic.topic().to_owned(), routes.collect())
}

fn rejection_message(frame: &Frame<'_>, what: &str) -> String {
    format!("{what} was refused with {}: {}", frame.header.status(), error_message(frame))
}
