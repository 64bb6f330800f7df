//! A TCP proxy on loopback that can delay, throttle, stall and cut. It knows no protocol.
//!
//! A change applies to open connections too, and no byte is dropped unless its connection is cut.

use crate::link::{SimulatedLinkState, SimulatedNetworkLink};
use crate::runtime::TestRuntime;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;
use tokio::net::{TcpListener, TcpStream};

/// Forwards connections to one address. It ends with its runtime.
#[derive(Debug)]
pub struct TcpProxy {
    address: SocketAddr,
    link: Arc<SimulatedNetworkLink>,
}

impl TcpProxy {
    /// Starts a proxy without delay or limit. While nothing listens at `target`, it closes new
    /// connections.
    pub fn start(runtime: &TestRuntime, target: SocketAddr) -> TcpProxy {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let listener = listener.expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound");
        let link = SimulatedNetworkLink::new(Duration::ZERO, None);
        let shared = Arc::clone(&link);
        runtime.spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                tokio::spawn(serve(caller, target, Arc::clone(&shared)));
            }
        });
        TcpProxy { address, link }
    }

    /// Where it listens.
    pub fn address(&self) -> SocketAddr {
        self.address
    }

    /// The network between its clients and the server, for faults that have no method here.
    pub fn link(&self) -> &Arc<SimulatedNetworkLink> {
        &self.link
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

async fn serve(
    caller: TcpStream,
    target: SocketAddr,
    link: Arc<SimulatedNetworkLink>,
) -> io::Result<()> {
    link.carry(caller, TcpStream::connect(target).await?).await
}
