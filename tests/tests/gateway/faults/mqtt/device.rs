//! The connections of one persistent session. Until the faults have ended, the client leaves its
//! gateway at random: with a DISCONNECT, by closing the socket, or by connecting again while the
//! socket stays open.

use super::super::checker::TeamClientId;
use super::super::session::{FaultRunContext, PASSWORD, TIMEOUT, trace};
use ringmq_tests::mqtt::{ControlPacket, RawMqttClient, Version};
use ringmq_tests::random::SeededRng;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

const PORT: u16 = 1883;
const POLL_TIMEOUT: Duration = Duration::from_millis(100);
/// A PINGREQ is sent after this much silence. Its response may take [`TIMEOUT`].
const PING_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct MqttDevice<'a> {
    pub(super) context: &'a FaultRunContext,
    pub(super) client: TeamClientId,
    pub(super) random: SeededRng,
    version: Version,
    socket: Option<RawMqttClient>,
    /// An earlier connection that is left open, so that the gateway does not see it end.
    abandoned_open_socket: Option<RawMqttClient>,
    /// Packets that came together with the CONNACK.
    packets_read_with_connack: Vec<ControlPacket>,
    received_at: Instant,
    pinged_at: Option<Instant>,
    disconnect_at: Instant,
}

impl<'a> MqttDevice<'a> {
    pub(super) fn new(
        context: &'a FaultRunContext,
        client: TeamClientId,
        mut random: SeededRng,
    ) -> MqttDevice<'a> {
        let version = *random.pick(&[Version::V3_1_1, Version::V5_0]);
        let (socket, abandoned, early_packets, pinged_at) = Default::default();
        let now = Instant::now();
        let received_at = now;
        let disconnect_at = now;
        MqttDevice {
            context,
            client,
            random,
            version,
            socket,
            abandoned_open_socket: abandoned,
            packets_read_with_connack: early_packets,
            received_at,
            pinged_at,
            disconnect_at,
        }
    }

    /// Tries random gateways until one accepts the connection. Returns `false` if the run has
    /// ended.
    pub(super) fn connect_until_run_ends(&mut self) -> bool {
        let mut backoff_ms = if self.random.percent(25) { self.random.below(4_000) } else { 0 };
        while self.context.sleep_then_is_running(backoff_ms) {
            if self.try_connect().is_some() {
                let stay = Duration::from_millis(self.random.between(200, 12_000));
                (self.received_at, self.pinged_at) = (Instant::now(), None);
                self.disconnect_at = self.received_at + stay;
                return true;
            }
            backoff_ms = 300;
        }
        false
    }

    fn try_connect(&mut self) -> Option<()> {
        let gateway = self.random.index(2);
        let (team, id) = self.client;
        let address = SocketAddr::new(self.context.gateways[gateway].ip(), PORT);
        trace(self.client, format_args!("connects to gateway-{gateway}, {:?}", self.version));
        let mut socket = RawMqttClient::connect(address, self.version, id, team, PASSWORD)?;
        let until = Instant::now() + TIMEOUT * self.random.between(1, 4) as u32;
        let mut packets = Vec::new();
        while packets.is_empty() {
            (Instant::now() < until && self.context.sleep_then_is_running(0)).then_some(())?;
            packets = socket.poll(POLL_TIMEOUT)?;
        }
        trace(self.client, format_args!("gets {packets:?}"));
        let ControlPacket::Connack { code: 0, session_present: is_present } = packets.remove(0)
        else {
            return None;
        };
        self.context.ledger().mqtt.record_connack(self.client, is_present);
        (self.socket, self.packets_read_with_connack) = (Some(socket), packets);
        Some(())
    }

    pub(super) fn send(&mut self, packet: &ControlPacket) {
        trace(self.client, format_args!("sends {packet:?}"));
        self.socket.as_mut().unwrap().send(packet);
    }

    /// Returns the packets that arrive within [`POLL_TIMEOUT`], or `None` if the connection has
    /// ended.
    pub(super) fn poll(&mut self) -> Option<Vec<ControlPacket>> {
        let Some(mut packets) = self.try_poll() else {
            trace(self.client, format_args!("is disconnected"));
            self.socket = None;
            return None;
        };
        packets.retain(|packet| {
            !matches!(packet, ControlPacket::Pingresp | ControlPacket::Disconnect { .. })
        });
        Some(packets)
    }

    fn try_poll(&mut self) -> Option<Vec<ControlPacket>> {
        self.context.sleep_then_is_running(0).then_some(())?;
        if !self.packets_read_with_connack.is_empty() {
            return Some(std::mem::take(&mut self.packets_read_with_connack));
        }
        if Instant::now() > self.disconnect_at && !self.context.faults_ended() {
            match self.random.below(3) {
                0 => self.send(&ControlPacket::Disconnect { code: 0 }),
                1 => drop(std::mem::replace(&mut self.abandoned_open_socket, self.socket.take())),
                _ => {}
            }
            return None;
        }
        let packets = self.socket.as_mut()?.poll(POLL_TIMEOUT)?;
        if !packets.is_empty() {
            trace(self.client, format_args!("gets {packets:?}"));
            (self.received_at, self.pinged_at) = (Instant::now(), None);
        } else if let Some(at) = self.pinged_at {
            (at.elapsed() < TIMEOUT).then_some(())?;
        } else if self.received_at.elapsed() > PING_INTERVAL {
            self.send(&ControlPacket::Pingreq);
            self.pinged_at = Some(Instant::now());
        }
        Some(packets)
    }
}
