//! A subscriber that lags and changes its subscriptions. It accepts a QoS 2 message at its PUBLISH,
//! and ignores that packet id until the PUBREL (MQTT 5, 4.3.3).

use super::super::PASSWORD_TEAMS;
use super::FILTERS;
use super::device::MqttDevice;
use ringmq_tests::mqtt::ControlPacket;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

/// One packet id is enough, because only one request is in flight at a time.
const REQUEST_ID: u16 = 1;

/// A SUBSCRIBE or UNSUBSCRIBE. It is resent until it gets a response, because its outcome is
/// unknown until then.
#[derive(Clone, Copy)]
enum SubscriptionRequest {
    Subscribe(&'static str),
    Unsubscribe(&'static str),
    /// A SUBSCRIBE to the other user's topics, which the ACLs deny.
    SubscribeDeniedByAcl,
}

struct MqttSubscriber<'a> {
    device: MqttDevice<'a>,
    qos: u8,
    filters: BTreeSet<&'static str>,
    request: Option<SubscriptionRequest>,
    /// The request was sent on this connection.
    is_request_sent: bool,
    ids_awaiting_pubrel: BTreeSet<u16>,
}

pub(super) fn run(device: MqttDevice<'_>, qos: u8) {
    let context = device.context;
    let (filters, request, is_request_sent, unreleased) = Default::default();
    let mut subscriber = MqttSubscriber {
        device,
        qos,
        filters,
        request,
        is_request_sent,
        ids_awaiting_pubrel: unreleased,
    };
    let mut due = Instant::now();
    while subscriber.device.connect_until_run_ends() {
        subscriber.is_request_sent = false;
        loop {
            if Instant::now() > due && subscriber.request.is_none() {
                subscriber.choose_request();
                let max_ms = if subscriber.filters.len() < 2 { 500 } else { 6_000 };
                due =
                    Instant::now() + Duration::from_millis(subscriber.device.random.below(max_ms));
            }
            subscriber.send_request();
            if !context.faults_ended() && subscriber.device.random.once_in(100) {
                context.sleep_then_is_running(subscriber.device.random.below(6_000));
            }
            let Some(packets) = subscriber.device.poll() else { break };
            packets.into_iter().for_each(|packet| subscriber.handle_packet(packet));
        }
    }
}

impl MqttSubscriber<'_> {
    /// Picks the next subscription change. The first filter stays for the whole run. Without
    /// faults, subscriptions are only added.
    fn choose_request(&mut self) {
        let context = self.device.context;
        let client = self.device.client;
        let random = &mut self.device.random;
        let filter = if self.filters.is_empty() { FILTERS[0] } else { *random.pick(&FILTERS[1..]) };
        if !self.filters.contains(filter) {
            context.ledger().mqtt.record_subscribe(client, filter, self.qos);
            self.request = Some(SubscriptionRequest::Subscribe(filter));
        } else if random.percent(20) {
            self.request = Some(SubscriptionRequest::SubscribeDeniedByAcl);
        } else if !context.faults_ended() {
            context.ledger().mqtt.record_unsubscribe(client, filter);
            self.request = Some(SubscriptionRequest::Unsubscribe(filter));
        }
    }

    fn send_request(&mut self) {
        let Some(request) = self.request.filter(|_| !self.is_request_sent) else { return };
        let team = self.device.client.0;
        let id = REQUEST_ID;
        let qos = self.qos;
        let other = PASSWORD_TEAMS.into_iter().find(|other| *other != team).unwrap();
        self.is_request_sent = true;
        self.device.send(&match request {
            SubscriptionRequest::Subscribe(it) => {
                ControlPacket::Subscribe { id, filter: format!("{team}/{it}"), qos }
            }
            SubscriptionRequest::Unsubscribe(it) => {
                ControlPacket::Unsubscribe { id, filter: format!("{team}/{it}") }
            }
            SubscriptionRequest::SubscribeDeniedByAcl => {
                ControlPacket::Subscribe { id, filter: format!("{other}/#"), qos }
            }
        });
    }

    fn handle_packet(&mut self, packet: ControlPacket) {
        let context = self.device.context;
        let client = self.device.client;
        match (&packet, self.request) {
            (&ControlPacket::Publish { id, qos: qos @ 1.., ref topic, ref body, .. }, _) => {
                if qos == 1 || self.ids_awaiting_pubrel.insert(id) {
                    let mut ledger = context.ledger();
                    ledger.record_operation(client.0, client.1, body);
                    ledger.mqtt.record_delivery(client, topic, body, qos);
                }
                let code = 0;
                let ack = if qos == 1 {
                    ControlPacket::Puback { id, code }
                } else {
                    ControlPacket::Pubrec { id, code }
                };
                return self.device.send(&ack);
            }
            (&ControlPacket::Pubrel { id }, _) => {
                self.ids_awaiting_pubrel.remove(&id);
                return self.device.send(&ControlPacket::Pubcomp { id });
            }
            (
                ControlPacket::Suback { code: 0x80.., .. },
                Some(SubscriptionRequest::Subscribe(_)),
            ) => {
                self.is_request_sent = false;
                context.sleep_then_is_running(300);
                return;
            }
            (ControlPacket::Suback { code, .. }, Some(SubscriptionRequest::Subscribe(it)))
                if *code == self.qos =>
            {
                context.ledger().mqtt.record_suback(client, it);
                self.filters.insert(it);
            }
            (ControlPacket::Unsuback { .. }, Some(SubscriptionRequest::Unsubscribe(filter))) => {
                context.ledger().mqtt.record_unsuback(client, filter);
                self.filters.remove(filter);
            }
            (
                ControlPacket::Suback { code: 0x80.., .. },
                Some(SubscriptionRequest::SubscribeDeniedByAcl),
            ) => {}
            _ => context.ledger().mqtt.record_unexpected(client, &packet),
        }
        (self.request, self.is_request_sent) = (None, false);
    }
}
