//! A TCP proxy on loopback that can delay, throttle, stall and cut. Of RingMQ's protocol it reads
//! only who connects, so that brokers and named clients can have faults of their own.
//!
//! A change applies to open connections too. No byte is dropped unless its connection is cut, or
//! the test asks for [that](SimulatedNetworkLink::drop_packets_with).

use crate::link::{SimulatedLinkState, SimulatedNetworkLink};
use crate::partition::BrokerPartition;
use crate::process::lock;
use crate::runtime::TestRuntime;
use ringmq_schema::connection::Hello;
use ringmq_schema::frame;
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// How a broker names itself in its `Hello`.
const BROKER_CLIENT_PREFIX: &str = "ringmq-broker ";

/// Forwards connections to one address. It ends with its runtime.
#[derive(Debug, Clone)]
pub struct TcpProxy {
    address: SocketAddr,
    link: Arc<SimulatedNetworkLink>,
    links_by_client_name: Arc<Mutex<HashMap<String, Arc<SimulatedNetworkLink>>>>,
    partition: Arc<BrokerPartition>,
}

impl TcpProxy {
    /// Starts a proxy without delay or limit. While nothing listens at `target`, it closes new
    /// connections.
    pub fn start(runtime: &TestRuntime, target: SocketAddr) -> TcpProxy {
        let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("loopback has free ports");
        listener.set_nonblocking(true).expect("it is a socket");
        let proxy = TcpProxy {
            address: listener.local_addr().expect("it is bound"),
            link: SimulatedNetworkLink::new(Duration::ZERO, None),
            links_by_client_name: Arc::default(),
            partition: Arc::default(),
        };
        let shared = proxy.clone();
        runtime.spawn(async move {
            let listener = TcpListener::from_std(listener).expect("the runtime has I/O");
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(shared.clone().serve(caller, target));
            }
        });
        proxy
    }

    async fn serve(self, caller: TcpStream, target: SocketAddr) -> io::Result<()> {
        let server = TcpStream::connect(target).await?;
        // A `Hello` is one small write, which loopback does not split.
        let (mut first, mut unasked) = ([0; 1024], [0]);
        let bytes = tokio::select! {
            bytes = caller.peek(&mut first) => bytes?,
            _ = server.peek(&mut unasked) => 0,
        };
        let hello = frame::parse(&first[..bytes], u32::MAX).ok().flatten();
        let client = hello.and_then(|it| frame::read_table::<Hello<'_>>(it.table).ok()?.client());
        let broker =
            client.and_then(|it| it.strip_prefix(BROKER_CLIENT_PREFIX)?.rsplit(' ').next());
        let link = client.and_then(|it| lock(&self.links_by_client_name).get(it).cloned());
        let partition = broker.map(|broker| (&*self.partition, broker));
        link.as_ref().unwrap_or(&self.link).carry(caller, server, partition).await
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The network between its clients and the server, for faults that have no method here.
    pub fn link(&self) -> &Arc<SimulatedNetworkLink> {
        &self.link
    }

    /// New connections of the client with this name go through `link` instead.
    pub fn attach_link(&self, client: &str, link: &Arc<SimulatedNetworkLink>) {
        lock(&self.links_by_client_name).insert(client.to_owned(), Arc::clone(link));
    }

    /// The partition of its broker from other brokers.
    pub fn partition(&self) -> &BrokerPartition {
        &self.partition
    }

    /// Adds this time to each round trip.
    pub fn delay(&self, round_trip: Duration) {
        self.link.set_round_trip(round_trip);
    }

    /// Limits all connections together, in each direction.
    pub fn throttle(&self, bytes_per_second: u64) {
        assert!(bytes_per_second > 0, "use `stall` to forward nothing");
        self.link.set_bits_per_second(Some(8 * bytes_per_second));
    }

    /// Limits what the server sends on each connection. A slave then falls behind, while producers
    /// keep their speed.
    pub fn throttle_responses(&self, bytes_per_second: u64) {
        assert!(bytes_per_second > 0, "use `stall` to forward nothing");
        self.link.set_response_bytes_per_second(Some(bytes_per_second));
    }

    /// Keeps connections open and forwards nothing, as if packets were dropped.
    pub fn stall(&self) {
        self.link.set_state(SimulatedLinkState::Partitioned);
    }

    /// Closes all connections at both ends, and new ones too.
    pub fn cut(&self) {
        self.link.set_state(SimulatedLinkState::Down);
    }

    /// Ends all of these.
    pub fn heal(&self) {
        self.link.set_round_trip(Duration::ZERO);
        self.link.set_bits_per_second(None);
        self.link.set_response_bytes_per_second(None);
        self.link.set_state(SimulatedLinkState::Up);
    }
}
