//! One connection to a name server: frames in and out, without sockets.
//!
//! Invariants:
//! - the broker is registered exactly while it is ready;
//! - after a registration only differences are sent, each with the table's version and hash after
//!   it. If the name server says that its table differs, or more has changed than is kept,
//!   everything is sent again.

use super::ControlConfig;
use super::exchange::Known;
use super::routes::Routes;
use super::topics::Topics;
use super::users::{self, Users};
use ringmq_access::exchange::{ClientHello, Handshake, ServerHello, reason};
use ringmq_core::route::{BrokerRoute, TopicChange};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD, Frame};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{
    BrokerAnswer, BrokerChanges, BrokerChangesArgs, BrokerHeartbeat, BrokerHeartbeatArgs,
    QueryCluster, QueryClusterAnswer, QueryClusterArgs, QueryRoute, QueryRouteArgs, RegisterBroker,
    RegisterBrokerArgs, RouteAnswer, TopicRegistration, TopicRegistrationArgs, TopicRoute,
    UnregisterBroker, UnregisterBrokerArgs,
};

/// Most bytes of topics in one frame. If the name server accepts less, three quarters of that.
const TOPIC_BYTES: usize = 512 << 10;
/// The name server is asked for the list of brokers once in this many heartbeats.
const BROKERS_BEATS: u32 = 5;
/// Most topics of one route query.
const QUERY_TOPICS: usize = 1_024;

/// What the name server knows from this connection.
#[derive(Debug, Clone, Copy)]
struct Told {
    /// Number of the change after the last one that was sent.
    end: u64,
    version: u64,
    /// Answers to earlier requests do not concern this registration.
    since: u64,
}

/// The content of a frame.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Received {
    /// Nothing that matters outside.
    Nothing,
    /// The name server answers. `instance` is a different number at each of its starts.
    Greeted { instance: u64, features: u64 },
    /// The name server accepted something, so the connection works.
    Accepted,
    /// Routes of topics.
    Routes(Vec<(String, Vec<BrokerRoute>)>),
    /// All brokers that are present.
    Brokers(Vec<Known>),
}

/// The state of one connection to a name server.
pub(super) struct Session {
    builder: FrameBuilder,
    correlation: u64,
    told: Option<Told>,
    asked: usize,
    topic_bytes: usize,
    /// Heartbeats until the name server is asked for the list of brokers.
    until_brokers: u32,
    handshake: Handshake,
    /// Number of the last change of a user that was sent; `None`: the name server takes none.
    users_told: Option<u64>,
}

impl Session {
    /// Begins a connection: appends the greeting.
    pub(super) fn begin(config: &ControlConfig, out: &mut Vec<u8>) -> Session {
        let client = format!("ringmq-broker {} {}", env!("CARGO_PKG_VERSION"), config.broker);
        let features = frame::FEATURE_FIXED_TOPICS
            | frame::FEATURE_FUNCTIONS
            | frame::FEATURE_USER_LIMITS
            | frame::FEATURE_FLOW_CONTROL
            | frame::FEATURE_MOVES
            | frame::FEATURE_METADATA;
        let hello = ClientHello { features, ..ClientHello::new(&client) };
        Session {
            builder: FrameBuilder::new(),
            correlation: 0,
            told: None,
            asked: 0,
            topic_bytes: TOPIC_BYTES,
            until_brokers: 0,
            handshake: Handshake::begin(hello, config.dial.credentials(), out),
            users_told: None,
        }
    }

    /// Whether the handshake is done.
    pub(super) fn is_greeted(&self) -> bool {
        self.handshake.is_done()
    }

    /// Appends everything that the name server does not know yet. A broker that is drained and
    /// leaves is forgotten.
    pub(super) fn update(
        &mut self,
        config: &ControlConfig,
        (ready, is_done): (bool, bool),
        (topics, routes): (&Topics, &Routes),
        out: &mut Vec<u8>,
    ) {
        if !self.is_greeted() {
            return;
        }
        match self.told {
            None if ready => self.register(config, topics, out),
            Some(_) if !ready => {
                self.leave(is_done, out);
            }
            Some(told) if told.end != topics.end() => self.changes(config, told, topics, out),
            _ => {}
        }
        for names in routes.names()[self.asked..].chunks(QUERY_TOPICS) {
            self.request(out, Opcode::QueryRoute, |fbb| {
                let names: Vec<_> = names.iter().map(|name| fbb.create_string(name)).collect();
                let topics = Some(fbb.create_vector(&names));
                QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: true })
            });
        }
        self.asked = routes.names().len();
        if self.until_brokers == 0 {
            self.query_brokers(out);
            if config.broker_id > 0 {
                // A slave follows the next master soon.
                self.until_brokers = 1;
            }
        }
    }

    /// Appends the users that the name server does not know yet. It decides by the newest change, so
    /// a broker may tell it before it registers.
    pub(super) fn share(&mut self, users: &Users, out: &mut Vec<u8>) {
        while let Some(told) = self.users_told.filter(|told| *told < users.last()) {
            let (changes, last) = users.after(told);
            let is_last = last == users.last();
            self.request(out, Opcode::ShareUsers, |fbb| users::write(fbb, &changes, is_last));
            self.users_told = Some(last);
        }
    }

    /// Asks for the list of brokers with the next heartbeat at the latest.
    pub(super) fn watch_brokers(&mut self) {
        self.until_brokers = self.until_brokers.min(1);
    }

    /// Asks for the list of brokers.
    fn query_brokers(&mut self, out: &mut Vec<u8>) {
        self.until_brokers = BROKERS_BEATS;
        self.request(out, Opcode::QueryCluster, |fbb| {
            QueryCluster::create(fbb, &QueryClusterArgs {})
        });
    }

    /// Appends a heartbeat, which is due each second.
    pub(super) fn heartbeat(&mut self, topics: &Topics, out: &mut Vec<u8>) {
        self.until_brokers = self.until_brokers.saturating_sub(1);
        match self.told {
            Some(told) if told.end == topics.end() => {
                let (version, hash) = topics.state();
                self.request(out, Opcode::BrokerHeartbeat, |fbb| {
                    BrokerHeartbeat::create(fbb, &BrokerHeartbeatArgs { version, hash })
                });
            }
            _ if self.is_greeted() => {
                self.request(out, Opcode::Ping, |fbb| Ping::create(fbb, &PingArgs { sent_ms: 0 }));
            }
            _ => {}
        }
    }

    /// Appends that the broker leaves, perhaps for good. Returns false if it was not registered.
    pub(super) fn leave(&mut self, for_good: bool, out: &mut Vec<u8>) -> bool {
        let registered = self.told.take().is_some();
        if registered {
            self.request(out, Opcode::UnregisterBroker, |fbb| {
                UnregisterBroker::create(fbb, &UnregisterBrokerArgs { for_good })
            });
        }
        registered
    }

    /// Takes a frame. An error ends the connection.
    pub(super) fn receive(
        &mut self,
        frame: &Frame<'_>,
        out: &mut Vec<u8>,
    ) -> Result<Received, String> {
        if !self.is_greeted() {
            return self.greet(frame, out);
        }
        let Some(opcode) = frame.header.opcode() else {
            return Err(refusal(frame, "the connection"));
        };
        if frame.header.status() != Status::Ok {
            let fault = refusal(frame, opcode.name());
            if opcode == Opcode::QueryCluster {
                tracing::warn!("{fault}");
                return Ok(Received::Brokers(Vec::new()));
            }
            if opcode == Opcode::QueryRoute {
                // The registration is still useful without routes.
                tracing::warn!("{fault}");
                return Ok(Received::Nothing);
            }
            return Err(fault);
        }
        let unreadable = |error| format!("the response to {} is malformed: {error}", opcode.name());
        match opcode {
            Opcode::RegisterBroker | Opcode::BrokerChanges | Opcode::BrokerHeartbeat => {
                let answer = frame::read_table::<BrokerAnswer>(frame.table).map_err(unreadable)?;
                let correlation = frame.header.correlation.get();
                let counts = self.told.is_some_and(|told| correlation >= told.since);
                if answer.need_full() && counts {
                    self.told = None;
                }
                Ok(Received::Accepted)
            }
            Opcode::QueryRoute | Opcode::RouteChanged => {
                let answer =
                    frame::read_large_table::<RouteAnswer>(frame.table).map_err(unreadable)?;
                let topics = answer.topics().into_iter().flatten();
                Ok(Received::Routes(topics.map(|topic| route_of(&topic)).collect()))
            }
            Opcode::QueryCluster => {
                let answer = frame::read_large_table::<QueryClusterAnswer>(frame.table)
                    .map_err(unreadable)?;
                let connected = answer.brokers().into_iter().flatten().map(|it| (it, true));
                let all =
                    connected.chain(answer.away().into_iter().flatten().map(|it| (it, false)));
                let known = all.map(|(broker, is_connected)| Known {
                    cluster: broker.cluster().unwrap_or_default().to_owned(),
                    broker: broker.broker().to_owned(),
                    address: broker.address().to_owned(),
                    instance: broker.instance(),
                    is_master: is_connected && broker.broker_id() == 0,
                });
                Ok(Received::Brokers(known.collect()))
            }
            _ => Ok(Received::Nothing),
        }
    }

    fn greet(&mut self, frame: &Frame<'_>, out: &mut Vec<u8>) -> Result<Received, String> {
        let server = self.handshake.take(frame, out).map_err(|error| error.to_string())?;
        let &ServerHello { instance, frame_bytes_max, features, .. } = server;
        if !self.is_greeted() {
            return Ok(Received::Nothing);
        }
        self.topic_bytes = TOPIC_BYTES.min(frame_bytes_max as usize / 4 * 3);
        self.users_told = (features & frame::FEATURE_AUTHENTICATE != 0).then_some(0);
        Ok(Received::Greeted { instance, features })
    }

    fn register(&mut self, config: &ControlConfig, topics: &Topics, out: &mut Vec<u8>) {
        let (version, hash) = topics.state();
        let all: Vec<_> = topics.all().collect();
        let mut frames = split(&all, self.topic_bytes).into_iter();
        self.told = Some(Told { end: topics.end(), version, since: self.correlation + 1 });
        let first = frames.next().unwrap_or_default();
        self.request(out, Opcode::RegisterBroker, |fbb| {
            let cluster = Some(fbb.create_string(&config.cluster));
            let broker = Some(fbb.create_string(&config.broker));
            let address = Some(fbb.create_string(&config.advertise));
            let topics = Some(registrations(fbb, first));
            let (broker_id, instance, shards) = (config.broker_id, config.instance, config.shards);
            let args = RegisterBrokerArgs {
                cluster,
                broker,
                broker_id,
                address,
                instance,
                shards,
                version,
                hash,
                topics,
                data: config.data,
            };
            RegisterBroker::create(fbb, &args)
        });
        for rest in frames {
            self.change_frame(version, (version, hash), rest, out);
        }
    }

    fn changes(&mut self, config: &ControlConfig, told: Told, topics: &Topics, out: &mut Vec<u8>) {
        let changes: Option<Vec<_>> = topics.since(told.end).map(Iterator::collect);
        // The hash is that of the table after all changes, so they go into one frame or not at all.
        match changes.filter(|changes| split(changes, self.topic_bytes).len() == 1) {
            None => self.register(config, topics, out),
            Some(changes) => {
                let state = topics.state();
                self.change_frame(told.version, state, &changes, out);
                self.told = Some(Told { end: topics.end(), version: state.0, ..told });
            }
        }
    }

    fn change_frame(
        &mut self,
        from_version: u64,
        (version, hash): (u64, u64),
        changes: &[&TopicChange],
        out: &mut Vec<u8>,
    ) {
        self.request(out, Opcode::BrokerChanges, |fbb| {
            let topics = Some(registrations(fbb, changes));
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

/// Cuts the list so that the topics of each part fit into a frame.
fn split<'a>(topics: &'a [&'a TopicChange], bytes: usize) -> Vec<&'a [&'a TopicChange]> {
    let mut frames = Vec::new();
    let (mut start, mut taken) = (0, 0);
    for (at, topic) in topics.iter().enumerate() {
        // Vector slot, table, vtable, string with its length and padding: 64 is the most.
        let layout = topic.settings.layout.as_ref().map_or(0, |layout| 16 + layout.encoded_bytes());
        let needs =
            64 + topic.settings.name.len() + layout + topic.settings.places().encoded_bytes();
        if taken + needs > bytes && at > start {
            frames.push(&topics[start..at]);
            (start, taken) = (at, 0);
        }
        taken += needs;
    }
    frames.push(&topics[start..]);
    frames
}

type Registrations<'a> = WIPOffset<Vector<'a, ForwardsUOffset<TopicRegistration<'a>>>>;

fn registrations(
    fbb: &mut FlatBufferBuilder<'static>,
    changes: &[&TopicChange],
) -> Registrations<'static> {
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
            places: settings.places().write(fbb),
        };
        list.push(TopicRegistration::create(fbb, &args));
    }
    fbb.create_vector(&list)
}

fn route_of(topic: &TopicRoute<'_>) -> (String, Vec<BrokerRoute>) {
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

fn refusal(frame: &Frame<'_>, what: &str) -> String {
    format!("{what} was refused with {}: {}", frame.header.status(), reason(frame))
}
