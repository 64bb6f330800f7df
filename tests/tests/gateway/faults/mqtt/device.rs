//! The connections of one persistent session. Until the faults have ended, it leaves its gateway at
//! random: with a DISCONNECT, by closing the socket, or by connecting again while the socket stays open.

use super::super::judge::Client;
use super::super::session::{PASSWORD, TIMEOUT, World, trace};
use ringmq_tests::mqtt::{Control, Socket, Version};
use ringmq_tests::random::Random;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const PORT: u16 = 1883;
const POLL: Duration = Duration::from_millis(100);
/// A PINGREQ is sent after this much silence. Its response may take [`TIMEOUT`].
const PING: Duration = Duration::from_secs(1);

pub(super) struct Device<'a> {
    pub(super) world: &'a World,
    pub(super) client: Client,
    pub(super) random: Random,
    version: Version,
    socket: Option<Socket>,
    /// The last connection, of which the gateway has not seen the end.
    abandoned: Option<Socket>,
    /// Packets that came together with the CONNACK.
    early: Vec<Control>,
    heard_at: Instant,
    pinged_at: Option<Instant>,
    leaves_at: Instant,
}

impl<'a> Device<'a> {
    pub(super) fn new(world: &'a World, client: Client, mut random: Random) -> Device<'a> {
        let version = *random.pick(&[Version::V3_1_1, Version::V5_0]);
        let ((socket, abandoned, early, pinged_at), now) = (Default::default(), Instant::now());
        let (heard_at, leaves_at) = (now, now);
        Device {
            world,
            client,
            random,
            version,
            socket,
            abandoned,
            early,
            heard_at,
            pinged_at,
            leaves_at,
        }
    }

    /// Connects to any gateway, until one accepts. `false`: the run has ended.
    pub(super) fn connect(&mut self) -> bool {
        let mut pause_ms = if self.random.percent(25) { self.random.below(4_000) } else { 0 };
        while self.world.goes_on_after(pause_ms) {
            if self.try_connect().is_some() {
                let stay = Duration::from_millis(self.random.between(200, 12_000));
                (self.heard_at, self.pinged_at) = (Instant::now(), None);
                self.leaves_at = self.heard_at + stay;
                return true;
            }
            pause_ms = 300;
        }
        false
    }

    fn try_connect(&mut self) -> Option<()> {
        let (gateway, (team, id)) = (self.random.index(2), self.client);
        let address = SocketAddr::new(self.world.gateways[gateway].ip(), PORT);
        trace(self.client, format_args!("connects to gateway-{gateway}, {:?}", self.version));
        let mut socket = Socket::connect(address, self.version, id, (team, PASSWORD))?;
        let until = Instant::now() + TIMEOUT * self.random.between(1, 4) as u32;
        let mut packets = Vec::new();
        while packets.is_empty() {
            (Instant::now() < until && self.world.goes_on_after(0)).then_some(())?;
            packets = socket.poll(POLL)?;
        }
        trace(self.client, format_args!("gets {packets:?}"));
        let Control::Connack { code: 0, is_present } = packets.remove(0) else { return None };
        self.world.ledger().mqtt.connected(self.client, is_present);
        (self.socket, self.early) = (Some(socket), packets);
        Some(())
    }

    pub(super) fn send(&mut self, packet: &Control) {
        trace(self.client, format_args!("sends {packet:?}"));
        self.socket.as_mut().unwrap().send(packet);
    }

    /// The packets that come within a moment. `None`: the connection has ended.
    pub(super) fn poll(&mut self) -> Option<Vec<Control>> {
        let Some(mut packets) = self.try_poll() else {
            trace(self.client, format_args!("is disconnected"));
            self.socket = None;
            return None;
        };
        packets.retain(|packet| !matches!(packet, Control::Pingresp | Control::Disconnect { .. }));
        Some(packets)
    }

    fn try_poll(&mut self) -> Option<Vec<Control>> {
        self.world.goes_on_after(0).then_some(())?;
        if !self.early.is_empty() {
            return Some(std::mem::take(&mut self.early));
        }
        if Instant::now() > self.leaves_at && !self.world.is_calm() {
            match self.random.below(3) {
                0 => self.send(&Control::Disconnect { code: 0 }),
                1 => drop(std::mem::replace(&mut self.abandoned, self.socket.take())),
                _ => {}
            }
            return None;
        }
        let packets = self.socket.as_mut()?.poll(POLL)?;
        if !packets.is_empty() {
            trace(self.client, format_args!("gets {packets:?}"));
            (self.heard_at, self.pinged_at) = (Instant::now(), None);
        } else if let Some(at) = self.pinged_at {
            (at.elapsed() < TIMEOUT).then_some(())?;
        } else if self.heard_at.elapsed() > PING {
            self.send(&Control::Pingreq);
            self.pinged_at = Some(Instant::now());
        }
        Some(packets)
    }
}
