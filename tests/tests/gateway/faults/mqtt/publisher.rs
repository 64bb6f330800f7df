//! A publisher with several messages in flight. After a reconnect it resends its unacknowledged PUBLISH
//! and PUBREL packets, with their packet ids and in their order (MQTT 5, 4.4 and 4.6).

use super::TOPICS;
use super::device::Device;
use ringmq_tests::mqtt::Control;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

const IN_FLIGHT_MAX: usize = 8;
/// Packet ids begin anew after this one, so that a gateway sees each for many messages.
const ID_MAX: u16 = 12;

struct Publisher<'a> {
    device: Device<'a>,
    qos_2_percent: u64,
    /// Packet ids, each with the number of its message and the packet that awaits a response.
    in_flight: Vec<(u16, u64, Control)>,
    last_id: u16,
}

pub(super) fn run(device: Device<'_>, qos_2_percent: u64) {
    let mut publisher = Publisher { device, qos_2_percent, in_flight: Vec::new(), last_id: 0 };
    let mut due = Instant::now();
    while publisher.device.connect() {
        publisher.resend();
        while let Some(packets) = publisher.device.poll() {
            packets.into_iter().for_each(|packet| publisher.take(packet));
            if Instant::now() > due && publisher.device.world.produces.load(Relaxed) {
                (0..publisher.device.random.between(1, 4)).for_each(|_| publisher.publish());
                due = Instant::now() + Duration::from_millis(publisher.device.random.below(1_000));
            }
        }
    }
}

impl Publisher<'_> {
    fn resend(&mut self) {
        for (_, number, packet) in &mut self.in_flight {
            if let Control::Publish { is_duplicate, .. } = packet {
                *is_duplicate = true;
                self.device.world.ledger().mqtt.resent(self.device.client.0, *number);
            }
            self.device.send(packet);
        }
    }

    fn publish(&mut self) {
        if self.in_flight.len() >= IN_FLIGHT_MAX {
            return;
        }
        let (world, client @ (team, _)) = (self.device.world, self.device.client);
        let random = &mut self.device.random;
        let is_free = |id: &u16| self.in_flight.iter().all(|(used, ..)| used != id);
        let id = (self.last_id + 1..=ID_MAX).chain(1..).find(is_free).unwrap();
        let (topic, qos) =
            (random.pick(&TOPICS).0, 1 + u8::from(random.percent(self.qos_2_percent)));
        let number = world.ledger().mqtt.published(client, topic, qos);
        let (topic, body) = (format!("{team}/{topic}"), format!("{team}:{number}"));
        let packet = Control::Publish { id, qos, is_duplicate: false, topic, body };
        self.device.send(&packet);
        self.in_flight.push((id, number, packet));
        self.last_id = id;
    }

    fn take(&mut self, packet: Control) {
        let (world, client @ (team, _)) = (self.device.world, self.device.client);
        let is_awaited = |(used, _, sent): &(u16, u64, Control)| match (&packet, sent) {
            (Control::Puback { id, .. }, Control::Publish { qos: 1, .. })
            | (Control::Pubrec { id, .. }, Control::Publish { qos: 2, .. })
            | (Control::Pubcomp { id }, Control::Pubrel { .. }) => id == used,
            _ => false,
        };
        let Some(at) = self.in_flight.iter().position(is_awaited) else {
            return world.ledger().mqtt.unexpected(client, &packet);
        };
        let (id, number, _) = self.in_flight[at];
        if let Control::Puback { code, .. } | Control::Pubrec { code, .. } = packet {
            let mut ledger = world.ledger();
            ledger.mqtt.answered(team, number, code < 0x80);
            if code < 0x80 {
                ledger.saw(team, "publish", &format!("{team}:{number}"));
            }
        }
        if let Control::Pubrec { code: ..0x80, .. } = packet {
            self.in_flight[at].2 = Control::Pubrel { id };
            self.device.send(&Control::Pubrel { id });
        } else {
            self.in_flight.remove(at);
            world.ledger().mqtt.finished(team, number);
        }
    }
}
