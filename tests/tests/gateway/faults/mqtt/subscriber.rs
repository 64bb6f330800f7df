//! A subscriber that lags and changes its subscriptions. It takes a QoS 2 message at its PUBLISH, and
//! ignores that packet id until the PUBREL (MQTT 5, 4.3.3).

use super::super::USERS;
use super::FILTERS;
use super::device::Device;
use ringmq_tests::mqtt::Control;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// It has one request in flight at a time.
const REQUEST_ID: u16 = 1;

/// A request that is repeated until it is answered, because nobody knows what became of it.
#[derive(Clone, Copy)]
enum Request {
    Subscribe(&'static str),
    Unsubscribe(&'static str),
    /// To the topics of the other user, which its ACLs do not allow.
    Forbidden,
}

struct Subscriber<'a> {
    device: Device<'a>,
    qos: u8,
    filters: BTreeSet<&'static str>,
    request: Option<Request>,
    /// The request was sent on this connection.
    is_asking: bool,
    unreleased: BTreeSet<u16>,
}

pub(super) fn run(device: Device<'_>, qos: u8) {
    let (world, (filters, request, is_asking, unreleased)) = (device.world, Default::default());
    let mut subscriber = Subscriber { device, qos, filters, request, is_asking, unreleased };
    let mut due = Instant::now();
    while subscriber.device.connect() {
        subscriber.is_asking = false;
        loop {
            if Instant::now() > due && subscriber.request.is_none() {
                subscriber.choose();
                let most_ms = if subscriber.filters.len() < 2 { 500 } else { 6_000 };
                due =
                    Instant::now() + Duration::from_millis(subscriber.device.random.below(most_ms));
            }
            subscriber.ask();
            if !world.is_calm() && subscriber.device.random.once_in(100) {
                world.goes_on_after(subscriber.device.random.below(6_000));
            }
            let Some(packets) = subscriber.device.poll() else { break };
            packets.into_iter().for_each(|packet| subscriber.take(packet));
        }
    }
}

impl Subscriber<'_> {
    /// The first filter stays for the whole run. Without faults, subscriptions are only added.
    fn choose(&mut self) {
        let (world, client) = (self.device.world, self.device.client);
        let random = &mut self.device.random;
        let filter = if self.filters.is_empty() { FILTERS[0] } else { *random.pick(&FILTERS[1..]) };
        if !self.filters.contains(filter) {
            world.ledger().mqtt.subscribing(client, filter, self.qos);
            self.request = Some(Request::Subscribe(filter));
        } else if random.percent(20) {
            self.request = Some(Request::Forbidden);
        } else if !world.is_calm() {
            world.ledger().mqtt.unsubscribing(client, filter);
            self.request = Some(Request::Unsubscribe(filter));
        }
    }

    fn ask(&mut self) {
        let Some(request) = self.request.filter(|_| !self.is_asking) else { return };
        let (team, id, qos) = (self.device.client.0, REQUEST_ID, self.qos);
        let other = USERS.into_iter().find(|other| *other != team).unwrap();
        self.is_asking = true;
        self.device.send(&match request {
            Request::Subscribe(it) => {
                Control::Subscribe { id, filter: format!("{team}/{it}"), qos }
            }
            Request::Unsubscribe(it) => Control::Unsubscribe { id, filter: format!("{team}/{it}") },
            Request::Forbidden => Control::Subscribe { id, filter: format!("{other}/#"), qos },
        });
    }

    fn take(&mut self, packet: Control) {
        let (world, client) = (self.device.world, self.device.client);
        match (&packet, self.request) {
            (&Control::Publish { id, qos: qos @ 1.., ref topic, ref body, .. }, _) => {
                if qos == 1 || self.unreleased.insert(id) {
                    let mut ledger = world.ledger();
                    ledger.saw(client.0, client.1, body);
                    ledger.mqtt.delivered(client, (topic, body), qos);
                }
                let code = 0;
                let ack = if qos == 1 {
                    Control::Puback { id, code }
                } else {
                    Control::Pubrec { id, code }
                };
                return self.device.send(&ack);
            }
            (&Control::Pubrel { id }, _) => {
                self.unreleased.remove(&id);
                return self.device.send(&Control::Pubcomp { id });
            }
            (Control::Suback { code: 0x80.., .. }, Some(Request::Subscribe(_))) => {
                self.is_asking = false;
                world.goes_on_after(300);
                return;
            }
            (Control::Suback { code, .. }, Some(Request::Subscribe(it))) if *code == self.qos => {
                world.ledger().mqtt.subscribed(client, it);
                self.filters.insert(it);
            }
            (Control::Unsuback { .. }, Some(Request::Unsubscribe(filter))) => {
                world.ledger().mqtt.unsubscribed(client, filter);
                self.filters.remove(filter);
            }
            (Control::Suback { code: 0x80.., .. }, Some(Request::Forbidden)) => {}
            _ => world.ledger().mqtt.unexpected(client, &packet),
        }
        (self.request, self.is_asking) = (None, false);
    }
}
