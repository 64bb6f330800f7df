//! A peer of the name server over real TCP, for tests. It sends one request at a time.

use ringmq_namesrv::{NameServer, NameServerHandle, NamesrvConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloArgs, Refusal};
use ringmq_schema::error::Status;
use ringmq_schema::flatbuffers::{FlatBufferBuilder, ForwardsUOffset, Vector, WIPOffset};
use ringmq_schema::frame::{self, ANY_SHARD};
use ringmq_schema::hello;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::route_hash;
use ringmq_schema::route::*;
use std::io::{ErrorKind, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

pub const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);

pub fn config() -> NamesrvConfig {
    NamesrvConfig {
        listen: "127.0.0.1:0".parse().unwrap(),
        data_dir: None,
        ..NamesrvConfig::default()
    }
}

pub fn start(config: NamesrvConfig) -> NameServerHandle {
    NameServer::start(config).unwrap()
}

/// A response or push from the name server.
#[derive(Debug)]
pub struct ReceivedFrame {
    pub opcode: u16,
    pub flags: u8,
    pub status: Status,
    pub correlation: u64,
    pub table: Vec<u8>,
}

impl ReceivedFrame {
    pub fn error_message(&self) -> String {
        assert_ne!(self.status, Status::Ok);
        frame::read_table::<Refusal>(&self.table).unwrap().message().unwrap().to_owned()
    }

    #[track_caller]
    pub fn assert_error_contains(&self, part: &str) {
        let message = self.error_message();
        assert!(message.contains(part), "{message}");
    }

    /// Returns the table of a response to `QueryCluster`.
    pub fn cluster(&self) -> QueryClusterAnswer<'_> {
        frame::read_table::<QueryClusterAnswer>(&self.table).unwrap()
    }

    /// Returns each topic with its brokers and their ids of the topic.
    pub fn routes(&self) -> Vec<(String, Vec<(String, u32)>)> {
        self.decode_routes(|topic| topic.brokers())
    }

    /// Returns each topic with its offline brokers and their ids of the topic.
    pub fn offline_routes(&self) -> Vec<(String, Vec<(String, u32)>)> {
        self.decode_routes(|topic| topic.away())
    }

    fn decode_routes(
        &self,
        list: impl for<'a> Fn(&TopicRoute<'a>) -> Option<BrokerRouteVector<'a>>,
    ) -> Vec<(String, Vec<(String, u32)>)> {
        assert_eq!(self.status, Status::Ok);
        let response = frame::read_large_table::<RouteAnswer>(&self.table).unwrap();
        let host = |b: BrokerRoute<'_>| (b.broker().to_owned(), b.topic());
        let hosts = |topic| list(&topic).into_iter().flatten().map(host).collect();
        response.topics().unwrap().iter().map(|t| (t.topic().to_owned(), hosts(t))).collect()
    }

    pub fn needs_full_registration(&self) -> bool {
        assert_eq!(self.status, Status::Ok, "{}", self.error_message());
        frame::read_table::<BrokerAnswer>(&self.table).unwrap().need_full()
    }
}

pub struct NamesrvTestClient {
    pub stream: TcpStream,
    /// The address that its broker registers.
    pub advertised_address: String,
    /// The data directory that its broker registers; 0: none.
    pub data_dir_id: u64,
    builder: FrameBuilder,
    correlation: u64,
}

type BrokerRouteVector<'a> = Vector<'a, ForwardsUOffset<BrokerRoute<'a>>>;

pub type Fbb = FlatBufferBuilder<'static>;

impl NamesrvTestClient {
    /// Connects without sending `Hello`.
    pub fn without_hello(server: &NameServerHandle) -> NamesrvTestClient {
        let stream = TcpStream::connect(server.address()).unwrap();
        stream.set_read_timeout(Some(RESPONSE_TIMEOUT)).unwrap();
        stream.set_nodelay(true).unwrap();
        NamesrvTestClient {
            stream,
            advertised_address: "127.0.0.1:10911".to_owned(),
            data_dir_id: 0,
            builder: FrameBuilder::new(),
            correlation: 0,
        }
    }

    pub fn new(server: &NameServerHandle) -> NamesrvTestClient {
        let mut peer = NamesrvTestClient::without_hello(server);
        let response = peer.call(Opcode::Hello, |fbb| {
            Hello::create(fbb, &HelloArgs { version: hello::VERSION, ..HelloArgs::default() })
        });
        assert_eq!(response.status, Status::Ok);
        peer
    }

    pub fn send<T>(&mut self, opcode: Opcode, build: impl FnOnce(&mut Fbb) -> WIPOffset<T>) -> u64 {
        let mut out = Vec::new();
        self.correlation += 1;
        self.builder.request(&mut out, opcode, ANY_SHARD, self.correlation, &[], build);
        self.stream.write_all(&out).unwrap();
        self.correlation
    }

    /// Sends a request and waits for the response. No push may arrive in between.
    pub fn call<T>(
        &mut self,
        opcode: Opcode,
        build: impl FnOnce(&mut Fbb) -> WIPOffset<T>,
    ) -> ReceivedFrame {
        let correlation = self.send(opcode, build);
        let received = self.read();
        assert_eq!(
            (received.opcode, received.correlation),
            (opcode.code(), correlation),
            "{received:?}"
        );
        assert_eq!(received.flags, frame::FLAG_RESPONSE);
        received
    }

    pub fn read(&mut self) -> ReceivedFrame {
        let mut bytes = vec![0; frame::HEADER_BYTES];
        self.stream.read_exact(&mut bytes).unwrap();
        let header = *frame::parse_header(&bytes, u32::MAX).unwrap().unwrap();
        bytes.resize(header.length.get() as usize, 0);
        self.stream.read_exact(&mut bytes[frame::HEADER_BYTES..]).unwrap();
        let parsed = frame::parse(&bytes, u32::MAX).unwrap().unwrap();
        ReceivedFrame {
            opcode: header.opcode.get(),
            flags: header.flags,
            status: header.status(),
            correlation: header.correlation.get(),
            table: parsed.table.to_vec(),
        }
    }

    /// Reads until the server has closed the connection. Panics if it sends anything, or does not
    /// close.
    pub fn assert_closed(&mut self) {
        let mut byte = [0];
        match self.stream.read(&mut byte) {
            Ok(0) => {}
            Err(error) if error.kind() == ErrorKind::ConnectionReset => {}
            other => panic!("the connection should be closed: {other:?}"),
        }
    }

    pub fn register(&mut self, broker: &str, instance: u64, topics: &[TestTopic]) -> ReceivedFrame {
        let hash = hash(topics);
        self.register_part(broker, instance, 1, hash, topics)
    }

    pub fn register_part(
        &mut self,
        broker: &str,
        instance: u64,
        version: u64,
        hash: u64,
        topics: &[TestTopic],
    ) -> ReceivedFrame {
        let (address, data) = (self.advertised_address.clone(), self.data_dir_id);
        self.call(Opcode::RegisterBroker, |fbb| {
            let args = RegisterBrokerArgs {
                cluster: Some(fbb.create_string("test")),
                broker: Some(fbb.create_string(broker)),
                address: Some(fbb.create_string(&address)),
                topics: Some(encode_topics(fbb, topics)),
                instance,
                shards: 2,
                version,
                hash,
                data,
                ..Default::default()
            };
            RegisterBroker::create(fbb, &args)
        })
    }

    pub fn send_changes(
        &mut self,
        from_version: u64,
        version: u64,
        hash: u64,
        topics: &[TestTopic],
    ) -> ReceivedFrame {
        self.call(Opcode::BrokerChanges, |fbb| {
            let topics = Some(encode_topics(fbb, topics));
            let args = BrokerChangesArgs { from_version, version, hash, topics };
            BrokerChanges::create(fbb, &args)
        })
    }

    pub fn heartbeat(&mut self, version: u64, hash: u64) -> ReceivedFrame {
        self.call(Opcode::BrokerHeartbeat, |fbb| {
            BrokerHeartbeat::create(
                fbb,
                &BrokerHeartbeatArgs { version, hash, ..Default::default() },
            )
        })
    }

    pub fn query_routes(&mut self, topics: &[&str], subscribe: bool) -> ReceivedFrame {
        self.call(Opcode::QueryRoute, |fbb| {
            let names: Vec<_> = topics.iter().map(|name| fbb.create_string(name)).collect();
            let topics = Some(fbb.create_vector(&names));
            QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe })
        })
    }

    pub fn query_cluster(&mut self) -> ReceivedFrame {
        self.call(Opcode::QueryCluster, |fbb| QueryCluster::create(fbb, &QueryClusterArgs {}))
    }

    pub fn unregister(&mut self, for_good: bool) -> ReceivedFrame {
        let args = UnregisterBrokerArgs { for_good };
        self.call(Opcode::UnregisterBroker, |fbb| UnregisterBroker::create(fbb, &args))
    }

    /// Waits for the next `RouteChanged` push, and returns its routes.
    pub fn next_push(&mut self) -> Vec<(String, Vec<(String, u32)>)> {
        let received = self.read();
        assert_eq!(received.opcode, Opcode::RouteChanged.code());
        assert_eq!(received.flags, frame::FLAG_ONE_WAY);
        received.routes()
    }
}

#[derive(Debug, Clone)]
pub struct TestTopic {
    pub name: String,
    pub id: u32,
    pub deleted: bool,
}

pub fn topic(name: &str, id: u32) -> TestTopic {
    TestTopic { name: name.to_owned(), id, deleted: false }
}

pub fn hash(topics: &[TestTopic]) -> u64 {
    topics
        .iter()
        .fold(0, |hash, topic| hash.wrapping_add(route_hash(&topic.name, topic.id, 1, 8, 8, 6, 0)))
}

type TopicRegistrationVector<'a> = Vector<'a, ForwardsUOffset<TopicRegistration<'a>>>;

fn encode_topics(
    fbb: &mut Fbb,
    topics: &[TestTopic],
) -> WIPOffset<TopicRegistrationVector<'static>> {
    let list: Vec<_> = topics
        .iter()
        .map(|topic| {
            let args = TopicRegistrationArgs {
                name: Some(fbb.create_string(&topic.name)),
                id: topic.id,
                version: 1,
                read_queues: 8,
                write_queues: 8,
                permission: 6,
                deleted: topic.deleted,
                ..Default::default()
            };
            TopicRegistration::create(fbb, &args)
        })
        .collect();
    fbb.create_vector(&list)
}

pub fn expected_route(topic: &str, brokers: &[(&str, u32)]) -> (String, Vec<(String, u32)>) {
    (topic.to_owned(), brokers.iter().map(|(name, id)| ((*name).to_owned(), *id)).collect())
}
