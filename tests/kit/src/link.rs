//! A simulated network between two sockets, with latency, a bandwidth and faults.

use crate::partition::BrokerPartition;
use crate::process::lock;
use std::io;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// The connections of a link are interleaved in packets of this size.
const PACKET_BYTES: usize = 16 << 10;
/// Packets in flight in one direction of a connection, like TCP's window.
const MAX_PACKETS_IN_FLIGHT: usize = 256;

/// The network of one client or server. Its connections share the bandwidth, also across proxies.
#[derive(Debug)]
pub struct SimulatedNetworkLink {
    round_trip_us: AtomicU64,
    /// 0: unlimited.
    bits_per_second: AtomicU64,
    /// What the server may send on each connection. 0: unlimited.
    response_bytes_per_second: AtomicU64,
    state: watch::Sender<SimulatedLinkState>,
    /// Changes each time the link goes down, so that no connection misses a short outage.
    outages: watch::Sender<()>,
    /// Whether each connection is still open at its caller's end. The index is its number.
    connections: Mutex<Vec<bool>>,
    /// A new connection carries nothing for a round trip.
    delays_handshakes: AtomicBool,
    /// The connections with a lower number deliver nothing.
    held_below: watch::Sender<usize>,
    /// The next response that contains these bytes is lost.
    cut_marker: Mutex<Option<&'static [u8]>>,
    /// Every packet that contains these bytes is dropped.
    drop_marker: Mutex<Option<&'static [u8]>>,
    /// Until when each direction is transmitting.
    busy_until: [Mutex<Instant>; 2],
}

/// What a [`SimulatedNetworkLink`] does with its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum SimulatedLinkState {
    /// Connections forward bytes.
    Up,
    /// Connections stay open and forward nothing, as if packets were dropped.
    Partitioned,
    /// Connections are closed at both ends, and so are new ones.
    Down,
}

impl SimulatedNetworkLink {
    /// A link that is up. The bandwidth is that of each direction.
    pub fn new(round_trip: Duration, bits_per_second: Option<u64>) -> Arc<SimulatedNetworkLink> {
        let link = SimulatedNetworkLink {
            round_trip_us: AtomicU64::default(),
            bits_per_second: AtomicU64::default(),
            response_bytes_per_second: AtomicU64::default(),
            state: watch::Sender::new(SimulatedLinkState::Up),
            outages: watch::Sender::new(()),
            connections: Mutex::default(),
            delays_handshakes: AtomicBool::default(),
            held_below: watch::Sender::new(0),
            cut_marker: Mutex::default(),
            drop_marker: Mutex::default(),
            busy_until: [Instant::now(); 2].map(Mutex::new),
        };
        link.set_round_trip(round_trip);
        link.set_bits_per_second(bits_per_second);
        Arc::new(link)
    }

    /// Changes the latency.
    pub fn set_round_trip(&self, round_trip: Duration) {
        self.round_trip_us.store(round_trip.as_micros() as u64, Ordering::Relaxed);
    }

    /// From now on, TCP's handshake takes a round trip too.
    pub fn delay_handshakes(&self) {
        self.delays_handshakes.store(true, Ordering::Relaxed);
    }

    fn round_trip(&self) -> Duration {
        Duration::from_micros(self.round_trip_us.load(Ordering::Relaxed))
    }

    /// Changes the bandwidth of each direction.
    pub fn set_bits_per_second(&self, bits_per_second: Option<u64>) {
        self.bits_per_second.store(bits_per_second.unwrap_or(0), Ordering::Relaxed);
    }

    /// Limits what the server sends on each connection. Connections do not share this bandwidth.
    pub fn set_response_bytes_per_second(&self, rate: Option<u64>) {
        self.response_bytes_per_second.store(rate.unwrap_or(0), Ordering::Relaxed);
    }

    /// Forwards in both directions, until both sides have closed or the link goes down.
    /// `partition` applies if the caller is a broker, and has its name.
    pub async fn carry(
        &self,
        mut caller: TcpStream,
        mut server: TcpStream,
        partition: Option<(&BrokerPartition, &str)>,
    ) -> io::Result<()> {
        caller.set_nodelay(true)?;
        server.set_nodelay(true)?;
        let (from_caller, to_caller) = caller.split();
        let (from_server, to_server) = server.split();
        let mut outages = self.outages.subscribe();
        let connection = self.add_connection();
        let both = async {
            if self.delays_handshakes.load(Ordering::Relaxed) {
                sleep(self.round_trip()).await;
            }
            tokio::join!(
                self.forward(connection, 0, from_caller, to_server, partition),
                self.forward(connection, 1, from_server, to_caller, partition)
            );
        };
        tokio::select! {
            biased;
            _ = outages.changed() => {}
            () = self.wait_for_state(SimulatedLinkState::Down) => {}
            () = both => {}
        }
        self.mark_closed(connection);
        Ok(())
    }

    /// For each connection that it has carried, in their order: whether its caller has it open.
    pub fn open_connections(&self) -> Vec<bool> {
        lock(&self.connections).clone()
    }

    fn add_connection(&self) -> usize {
        let mut connections = lock(&self.connections);
        connections.push(true);
        connections.len() - 1
    }

    fn mark_closed(&self, connection: usize) {
        lock(&self.connections)[connection] = false;
    }

    /// Begins or ends a fault.
    pub fn set_state(&self, state: SimulatedLinkState) {
        self.state.send_replace(state);
        if state == SimulatedLinkState::Down {
            self.outages.send_replace(());
        }
    }

    /// Holds back what the open connections carry, while new ones work. With `false`, they deliver
    /// it, even if its sender has closed them since.
    pub fn hold_open_connections(&self, is_held: bool) {
        let opened = lock(&self.connections).len();
        self.held_below.send_replace(if is_held { opened } else { 0 });
    }

    /// Closes the open connections, once, instead of delivering a response that contains `marker`.
    pub fn cut_at_response(&self, marker: Option<&'static [u8]>) {
        *lock(&self.cut_marker) = marker;
    }

    /// Drops every packet that contains `marker`, in both directions. Connections stay open.
    pub fn drop_packets_with(&self, marker: &'static [u8]) {
        *lock(&self.drop_marker) = Some(marker);
    }

    fn take_cut(&self, response: &[u8]) -> bool {
        lock(&self.cut_marker).take_if(|marker| contains(response, marker)).is_some()
    }

    async fn wait_until_forwarding(&self, connection: usize) {
        let mut held_below = self.held_below.subscribe();
        held_below.wait_for(|it| connection >= *it).await.expect("the link has the sender");
        self.wait_for_state(SimulatedLinkState::Up).await;
    }

    async fn wait_for_state(&self, state: SimulatedLinkState) {
        self.state.subscribe().wait_for(|it| *it == state).await.expect("the link has the sender");
    }

    async fn wait_for_bandwidth(&self, direction: usize, bytes: usize) {
        let rate @ 1.. = self.bits_per_second.load(Ordering::Relaxed) else { return };
        let until = {
            let mut until = lock(&self.busy_until[direction]);
            let time = Duration::from_micros(bytes as u64 * 8_000_000 / rate);
            // Catching up by one packet keeps late timers from lowering the rate.
            *until = (*until + time).max(Instant::now());
            *until
        };
        sleep_until(until).await;
    }

    async fn forward(
        &self,
        connection: usize,
        direction: usize,
        mut from: ReadHalf<'_>,
        mut to: WriteHalf<'_>,
        partition: Option<(&BrokerPartition, &str)>,
    ) {
        let (sender, mut in_flight) = mpsc::channel(MAX_PACKETS_IN_FLIGHT);
        let reading = async move {
            let mut buffer = vec![0; PACKET_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
                if direction == 1 && self.take_cut(&buffer[..bytes]) {
                    self.outages.send_replace(());
                    break;
                }
                if lock(&self.drop_marker).is_some_and(|it| contains(&buffer[..bytes], it)) {
                    continue;
                }
                self.wait_for_bandwidth(direction, bytes).await;
                if let (1, rate @ 1..) =
                    (direction, self.response_bytes_per_second.load(Ordering::Relaxed))
                {
                    sleep(Duration::from_micros(bytes as u64 * 1_000_000 / rate)).await;
                }
                let arrival = Instant::now() + self.round_trip() / 2;
                if sender.send((arrival, buffer[..bytes].to_vec())).await.is_err() {
                    break;
                }
            }
            if direction == 0 {
                self.mark_closed(connection);
            }
        };
        let pass = move |packet: Vec<u8>| async move {
            self.wait_until_forwarding(connection).await;
            if let Some((partition, broker)) = partition {
                partition.pass(broker, &packet).await;
            }
            packet
        };
        let writing = async move {
            while let Some((arrival, packet)) = in_flight.recv().await {
                if arrival > Instant::now() {
                    sleep_until(arrival).await;
                }
                if to.write_all(&pass(packet).await).await.is_err() {
                    break;
                }
            }
            // The end of a connection does not cross a partition either.
            pass(Vec::new()).await;
            // It fails if the other side has gone too.
            let _ = to.shutdown().await;
        };
        tokio::join!(reading, writing);
    }
}

fn contains(packet: &[u8], marker: &[u8]) -> bool {
    packet.windows(marker.len()).any(|bytes| bytes == marker)
}
