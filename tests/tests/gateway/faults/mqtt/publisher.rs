//! A publisher with several messages in flight. After a reconnect it resends its unacknowledged PUBLISH
//! and PUBREL packets, with their packet ids and in their order (MQTT 5, 4.4 and 4.6).

use super::TOPICS;
use super::device::MqttDevice;
use ringmq_tests::mqtt::ControlPacket;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const IN_FLIGHT_MAX: usize = 8;
/// Packet ids wrap around after this one, so that a gateway sees each reused for many messages.
const PACKET_ID_MAX: u16 = 12;

struct MqttPublisher<'a> {
    device: MqttDevice<'a>,
    qos_2_percent: u64,
    /// Packet ids, each with the number of its message and the packet that awaits a response.
    in_flight: Vec<(u16, u64, ControlPacket)>,
    last_id: u16,
}

pub(super) fn run(device: MqttDevice<'_>, qos_2_percent: u64) {
    let mut publisher = MqttPublisher { device, qos_2_percent, in_flight: Vec::new(), last_id: 0 };
    let mut due = Instant::now();
    while publisher.device.connect_until_run_ends() {
        publisher.resend();
        while let Some(packets) = publisher.device.poll() {
            packets.into_iter().for_each(|packet| publisher.handle_packet(packet));
            if Instant::now() > due && publisher.device.context.is_producing.load(Relaxed) {
                (0..publisher.device.random.between(1, 4)).for_each(|_| publisher.publish());
                due = Instant::now() + Duration::from_millis(publisher.device.random.below(1_000));
            }
        }
    }
}

impl MqttPublisher<'_> {
    fn resend(&mut self) {
        for (_, number, packet) in &mut self.in_flight {
            if let ControlPacket::Publish { is_duplicate, .. } = packet {
                *is_duplicate = true;
                self.device.context.ledger().mqtt.record_resend(self.device.client.0, *number);
            }
            self.device.send(packet);
        }
    }

    fn publish(&mut self) {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return;
        }
        let context = self.device.context;
        let client @ (team, _) = self.device.client;
        let random = &mut self.device.random;
        let is_free = |id: &u16| self.in_flight.iter().all(|(used, ..)| used != id);
        let id = (self.last_id + 1..=PACKET_ID_MAX).chain(1..).find(is_free).unwrap();
        let topic = random.pick(&TOPICS).0;
        let qos = 1 + u8::from(random.percent(self.qos_2_percent));
        let number = context.ledger().mqtt.record_publish(client, topic, qos);
        let topic = format!("{team}/{topic}");
        let body = format!("{team}:{number}");
        let packet = ControlPacket::Publish { id, qos, is_duplicate: false, topic, body };
        self.device.send(&packet);
        self.in_flight.push((id, number, packet));
        self.last_id = id;
    }

    fn handle_packet(&mut self, packet: ControlPacket) {
        let context = self.device.context;
        let client @ (team, _) = self.device.client;
        let is_awaited = |(used, _, sent): &(u16, u64, ControlPacket)| match (&packet, sent) {
            (ControlPacket::Puback { id, .. }, ControlPacket::Publish { qos: 1, .. })
            | (ControlPacket::Pubrec { id, .. }, ControlPacket::Publish { qos: 2, .. })
            | (ControlPacket::Pubcomp { id }, ControlPacket::Pubrel { .. }) => id == used,
            _ => false,
        };
        let Some(at) = self.in_flight.iter().position(is_awaited) else {
            return context.ledger().mqtt.record_unexpected(client, &packet);
        };
        let (id, number, _) = self.in_flight[at];
        if let ControlPacket::Puback { code, .. } | ControlPacket::Pubrec { code, .. } = packet {
            let mut ledger = context.ledger();
            ledger.mqtt.record_publish_ack(team, number, code < 0x80);
            if code < 0x80 {
                ledger.record_operation(team, "publish", &format!("{team}:{number}"));
            }
        }
        if let ControlPacket::Pubrec { code: ..0x80, .. } = packet {
            self.in_flight[at].2 = ControlPacket::Pubrel { id };
            self.device.send(&ControlPacket::Pubrel { id });
        } else {
            self.in_flight.remove(at);
            context.ledger().mqtt.record_publish_complete(team, number);
        }
    }
}
