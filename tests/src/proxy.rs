//! A loopback proxy in front of a broker that can cut it off from other brokers, without root.
//! Clients still reach the broker, and the broker still reaches the name servers.
//!
//! A client can have a [`Link`] of its own, with latency, a bandwidth and faults.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

use crate::runtime::Runtime;
use ringmq_schema::connection::Hello;
use ringmq_schema::frame::{self, Frame};
use std::collections::HashMap;
use std::io;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};

/// How a broker names itself in its `Hello`.
const BROKER: &str = "ringmq-broker ";
/// The connections of a link take turns in packets of this size.
const PACKET_BYTES: usize = 16 << 10;
/// Packets in flight in one direction of a connection, like TCP's window.
const PACKETS_MAX: usize = 256;

/// See the module. It ends with its runtime.
#[derive(Clone)]
pub struct Proxy {
    /// The address for the broker to advertise.
    pub address: SocketAddr,
    is_cut: watch::Sender<bool>,
    trap: Arc<Mutex<Trap>>,
    target: watch::Sender<Option<SocketAddr>>,
    links: Arc<Mutex<HashMap<String, Arc<Link>>>>,
}

/// The network of one client. Its connections share the bandwidth, also across proxies.
pub struct Link {
    round_trip: Duration,
    bits_per_second: Option<u64>,
    state: watch::Sender<LinkState>,
    /// Until when each direction is transmitting.
    busy_until: [Mutex<Instant>; 2],
}

/// What a [`Link`] does with its connections.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkState {
    /// They pass bytes.
    Up,
    /// They stay open and pass nothing, as if packets were dropped.
    Partitioned,
    /// They are closed at both ends, and so are new ones.
    Down,
}

type Condition = Box<dyn Fn(&Frame<'_>) -> bool + Send>;

#[derive(Default)]
struct Trap {
    condition: Option<Condition>,
    sprung_by: Option<String>,
}

impl Proxy {
    /// Passes connections on to the broker at `target`.
    pub fn new(runtime: &Runtime, target: SocketAddr) -> Proxy {
        let proxy = Proxy::without_target(runtime);
        proxy.set_target(Some(target));
        proxy
    }

    /// For a server that has yet to start. It closes connections until it has a target.
    pub fn without_target(runtime: &Runtime) -> Proxy {
        let listener = runtime.block_on(TcpListener::bind("127.0.0.1:0"));
        let listener = listener.expect("loopback has free ports");
        let address = listener.local_addr().expect("it is bound");
        let proxy = Proxy {
            address,
            is_cut: watch::Sender::new(false),
            trap: Arc::default(),
            target: watch::Sender::new(None),
            links: Arc::default(),
        };
        let watched = proxy.clone();
        runtime.spawn(async move {
            while let Ok((caller, _)) = listener.accept().await {
                let Some(target) = *watched.target.borrow() else { continue };
                tokio::spawn(serve(caller, target, watched.clone()));
            }
        });
        proxy
    }

    /// Where new connections go.
    pub fn set_target(&self, target: Option<SocketAddr>) {
        self.target.send_replace(target);
    }

    /// New connections of the client with this name go through `link`.
    pub fn attach(&self, client: &str, link: &Arc<Link>) {
        self.links.lock().expect("not poisoned").insert(client.to_owned(), Arc::clone(link));
    }

    /// Cuts the link right before the next request of a broker for which this holds.
    pub fn cut_at(&self, condition: impl Fn(&Frame<'_>) -> bool + Send + 'static) {
        self.trap().condition = Some(Box::new(condition));
    }

    /// The broker whose request has cut the link.
    pub fn cut_by(&self) -> Option<String> {
        self.trap().sprung_by.clone()
    }

    fn trap(&self) -> MutexGuard<'_, Trap> {
        self.trap.lock().expect("not poisoned")
    }

    /// Brokers wait for each response, so a read begins with a request.
    fn inspect(&self, sender: &str, bytes: &[u8]) {
        let mut trap = self.trap();
        if let Ok(Some(frame)) = frame::parse(bytes, u32::MAX)
            && !frame.header.is_answer()
            && trap.condition.take_if(|holds| holds(&frame)).is_some()
        {
            trap.sprung_by = Some(sender.to_owned());
            self.is_cut.send_replace(true);
        }
    }

    /// While it is cut, connections of brokers stay open and pass nothing, as if packets were
    /// dropped.
    pub fn cut(&self, is_cut: bool) {
        self.trap().sprung_by = None;
        self.is_cut.send_replace(is_cut);
    }
}

impl Link {
    /// A link that is up. The bandwidth is that of each direction.
    pub fn new(round_trip: Duration, bits_per_second: Option<u64>) -> Arc<Link> {
        let state = watch::Sender::new(LinkState::Up);
        let busy_until = [Instant::now(); 2].map(Mutex::new);
        Arc::new(Link { round_trip, bits_per_second, state, busy_until })
    }

    /// Begins or ends a fault.
    pub fn set(&self, state: LinkState) {
        self.state.send_replace(state);
    }

    async fn reaches(&self, state: LinkState) {
        self.state.subscribe().wait_for(|it| *it == state).await.expect("the link has the sender");
    }

    async fn transmit(&self, direction: usize, bytes: usize) {
        let Some(rate) = self.bits_per_second else { return };
        let until = {
            let mut until = self.busy_until[direction].lock().expect("not poisoned");
            let time = Duration::from_micros(bytes as u64 * 8_000_000 / rate);
            // Catching up by one packet keeps late timers from lowering the rate.
            *until = (*until + time).max(Instant::now());
            *until
        };
        sleep_until(until).await;
    }

    async fn carry(&self, direction: usize, mut from: ReadHalf<'_>, mut to: WriteHalf<'_>) {
        let (sender, mut in_flight) = mpsc::channel(PACKETS_MAX);
        let reading = async move {
            let mut buffer = vec![0; PACKET_BYTES];
            while let Ok(bytes @ 1..) = from.read(&mut buffer).await {
                self.transmit(direction, bytes).await;
                let arrival = Instant::now() + self.round_trip / 2;
                if sender.send((arrival, buffer[..bytes].to_vec())).await.is_err() {
                    break;
                }
            }
        };
        let writing = async move {
            while let Some((arrival, packet)) = in_flight.recv().await {
                if arrival > Instant::now() {
                    sleep_until(arrival).await;
                }
                self.reaches(LinkState::Up).await;
                if to.write_all(&packet).await.is_err() {
                    break;
                }
            }
        };
        tokio::join!(reading, writing);
        // The end of a connection does not cross a partition either.
        self.reaches(LinkState::Up).await;
    }
}

async fn serve(mut caller: TcpStream, target: SocketAddr, proxy: Proxy) -> io::Result<()> {
    // A `Hello` is one small write, which loopback does not split.
    let mut hello = [0; 1024];
    let bytes = caller.peek(&mut hello).await?;
    let hello = frame::parse(&hello[..bytes], u32::MAX).ok().flatten();
    let client = hello.and_then(|it| frame::read_table::<Hello<'_>>(it.table).ok()?.client());
    let sender = client.and_then(|it| it.strip_prefix(BROKER)?.rsplit(' ').next());
    let cuts = sender.map(|sender| (&proxy, sender));
    let link = client.and_then(|it| proxy.links.lock().expect("not poisoned").get(it).cloned());
    let mut broker = TcpStream::connect(target).await?;
    caller.set_nodelay(true)?;
    broker.set_nodelay(true)?;
    let ((from_caller, to_caller), (from_broker, to_broker)) = (caller.split(), broker.split());
    if let Some(link) = link {
        tokio::select! {
            () = link.reaches(LinkState::Down) => {}
            () = link.carry(0, from_caller, to_broker) => {}
            () = link.carry(1, from_broker, to_caller) => {}
        }
        return Ok(());
    }
    tokio::select! {
        ended = pass(from_caller, to_broker, cuts) => ended,
        ended = pass(from_broker, to_caller, cuts) => ended,
    }
}

async fn pass(
    mut from: ReadHalf<'_>,
    mut to: WriteHalf<'_>,
    cuts: Option<(&Proxy, &str)>,
) -> io::Result<()> {
    let mut buffer = vec![0; 64 << 10];
    loop {
        let bytes = from.read(&mut buffer).await?;
        if let Some((proxy, sender)) = cuts {
            proxy.inspect(sender, &buffer[..bytes]);
            let mut is_cut = proxy.is_cut.subscribe();
            is_cut.wait_for(|is_cut| !is_cut).await.map(drop).map_err(io::Error::other)?;
        }
        if bytes == 0 {
            return Ok(());
        }
        to.write_all(&buffer[..bytes]).await?;
    }
}
