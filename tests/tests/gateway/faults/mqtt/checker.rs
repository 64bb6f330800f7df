//! Records what the MQTT clients observe, and checks it against the delivery guarantees.
//!
//! Clients record a packet before they send it and after they receive it. So if one event has a
//! lower [`LogicalTime`] than another, and the first is a response and the second a request, they happened
//! in that order.

use super::super::PASSWORD_TEAMS;
use super::super::checker::{FaultRunVerdict, TeamClientId, parse_team_and_number};
use super::TOPICS;
use ringmq_test_support::safety::SafetyException;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// A logical timestamp: the sequence number of an event.
type LogicalTime = u64;
/// The tick of an event that has not happened.
const NEVER: LogicalTime = LogicalTime::MAX;

#[derive(Debug, Clone)]
struct PublishedMessage {
    publisher: &'static str,
    topic: &'static str,
    qos: u8,
    sent_at: LogicalTime,
    acked_at: LogicalTime,
    is_resent: bool,
    /// The QoS handshake is complete, and the packet id is free again.
    is_handshake_complete: bool,
}

#[derive(Debug, Clone)]
struct SubscriptionHistory {
    filter: &'static str,
    qos: u8,
    /// The ticks of the first SUBSCRIBE, the SUBACK, the first UNSUBSCRIBE and the UNSUBACK.
    subscribe_at: LogicalTime,
    suback_at: LogicalTime,
    unsubscribe_at: LogicalTime,
    unsuback_at: LogicalTime,
}

#[derive(Clone, Default)]
struct SessionHistory {
    connections: usize,
    subscriptions: Vec<SubscriptionHistory>,
    /// The message number, tick and QoS of each delivery.
    deliveries: Vec<(u64, LogicalTime, u8)>,
}

#[derive(Clone, Default)]
pub(crate) struct MqttHistory {
    now: LogicalTime,
    /// Published messages, by team and number. A message has the tick of its first PUBLISH as its
    /// number.
    messages: BTreeMap<(&'static str, u64), PublishedMessage>,
    sessions: BTreeMap<TeamClientId, SessionHistory>,
    lost_sessions: Vec<String>,
    violations: Vec<String>,
}

impl PublishedMessage {
    /// Messages with the same key stay in order.
    fn order_key(&self) -> (&'static str, &'static str) {
        (self.publisher, if self.topic.starts_with("one/") { "one" } else { self.topic })
    }
}

impl SubscriptionHistory {
    fn matches(&self, message: &PublishedMessage) -> bool {
        TOPICS.contains(&(message.topic, self.filter))
    }

    /// Whether the message must be delivered, provided that the subscription lasts.
    fn must_deliver(&self, message: &PublishedMessage) -> bool {
        (self.suback_at..self.unsubscribe_at).contains(&message.sent_at)
            && message.acked_at != NEVER
            && self.matches(message)
    }

    /// Whether a gateway can have received the message while the subscription existed. Each PUBLISH
    /// of a QoS 1 message is a message of its own, and that of an earlier connection may be read
    /// late.
    fn may_deliver(&self, message: &PublishedMessage) -> bool {
        (self.subscribe_at < message.acked_at || message.qos == 1 && message.is_resent)
            && message.sent_at < self.unsuback_at
            && self.matches(message)
    }
}

impl MqttHistory {
    fn tick(&mut self) -> LogicalTime {
        self.now += 1;
        self.now
    }

    fn message_mut(&mut self, team: &'static str, number: u64) -> &mut PublishedMessage {
        self.messages.get_mut(&(team, number)).unwrap()
    }

    fn latest_subscription(
        &mut self,
        client: TeamClientId,
        filter: &str,
    ) -> &mut SubscriptionHistory {
        let all = &mut self.sessions.get_mut(&client).unwrap().subscriptions;
        all.iter_mut().rfind(|it| it.filter == filter).unwrap()
    }

    pub(super) fn record_connack(&mut self, client: TeamClientId, is_session_present: bool) {
        let session = self.sessions.entry(client).or_default();
        if session.connections > 0 && !is_session_present {
            self.lost_sessions
                .push(format!("{client:?} after {} connections", session.connections));
        }
        session.connections += 1;
    }

    pub(super) fn record_unexpected(&mut self, client: TeamClientId, what: &dyn Debug) {
        self.violations.push(format!("{client:?} got {what:?}"));
    }

    /// Records the first PUBLISH of a message, and returns the message's number.
    pub(super) fn record_publish(
        &mut self,
        client: TeamClientId,
        topic: &'static str,
        qos: u8,
    ) -> u64 {
        let sent = self.tick();
        let (team, publisher) = client;
        let acknowledged = NEVER;
        let is_resent = false;
        let is_finished = false;
        let message = PublishedMessage {
            publisher,
            topic,
            qos,
            sent_at: sent,
            acked_at: acknowledged,
            is_resent,
            is_handshake_complete: is_finished,
        };
        self.messages.insert((team, sent), message);
        sent
    }

    pub(super) fn record_resend(&mut self, team: &'static str, number: u64) {
        self.message_mut(team, number).is_resent = true;
    }

    /// Records a PUBACK or PUBREC. A message with an error code may still be stored.
    pub(super) fn record_publish_ack(
        &mut self,
        team: &'static str,
        number: u64,
        is_accepted: bool,
    ) {
        self.message_mut(team, number).acked_at = if is_accepted { self.tick() } else { NEVER };
    }

    pub(super) fn record_publish_complete(&mut self, team: &'static str, number: u64) {
        self.message_mut(team, number).is_handshake_complete = true;
    }

    pub(super) fn record_subscribe(&mut self, client: TeamClientId, filter: &'static str, qos: u8) {
        let subscribe_at = self.tick();
        let suback_at = NEVER;
        let unsubscribe_at = NEVER;
        let unsuback_at = NEVER;
        let subscription = SubscriptionHistory {
            filter,
            qos,
            subscribe_at,
            suback_at,
            unsubscribe_at,
            unsuback_at,
        };
        self.sessions.entry(client).or_default().subscriptions.push(subscription);
    }

    pub(super) fn record_suback(&mut self, client: TeamClientId, filter: &str) {
        self.latest_subscription(client, filter).suback_at = self.tick();
    }

    pub(super) fn record_unsubscribe(&mut self, client: TeamClientId, filter: &str) {
        self.latest_subscription(client, filter).unsubscribe_at = self.tick();
    }

    pub(super) fn record_unsuback(&mut self, client: TeamClientId, filter: &str) {
        self.latest_subscription(client, filter).unsuback_at = self.tick();
    }

    pub(super) fn record_delivery(
        &mut self,
        client: TeamClientId,
        topic: &str,
        body: &str,
        qos: u8,
    ) {
        let now = self.tick();
        let (team, number) = parse_team_and_number(body);
        let message = self.messages.get(&(client.0, number)).filter(|_| team == client.0);
        if message.is_none_or(|message| topic != format!("{team}/{}", message.topic)) {
            return self.record_unexpected(client, &(topic, body));
        }
        self.sessions.entry(client).or_default().deliveries.push((number, now, qos));
    }

    /// Adds all violations to `verdict`. Each team must have had traffic of each kind in proportion
    /// to `min_messages`.
    pub(crate) fn check(&self, min_messages: usize, verdict: &mut FaultRunVerdict) {
        verdict.lost_sessions.clone_from(&self.lost_sessions);
        verdict.violations.extend_from_slice(&self.violations);
        for (key, message) in
            self.messages.iter().filter(|(_, message)| !message.is_handshake_complete)
        {
            verdict.stuck_operations.push(format!("MQTT {key:?} is unanswered: {message:?}"));
        }
        for team in PASSWORD_TEAMS {
            let mut expected = [0; 2];
            let mut resumed = 0;
            let mut ended = 0;
            for (client, session) in self.sessions.iter().filter(|(client, _)| client.0 == team) {
                let progress = self.check_deliveries(*client, session, verdict);
                self.check_losses(*client, session, &progress, &mut expected, verdict);
                if !session.subscriptions.is_empty() {
                    resumed += session.connections.saturating_sub(1);
                }
                ended += session.subscriptions.iter().filter(|it| it.unsuback_at != NEVER).count();
            }
            verdict.record_coverage(team, "QoS 1 deliveries", expected[0], min_messages);
            verdict.record_coverage(team, "QoS 2 deliveries", expected[1], min_messages / 2);
            verdict.record_coverage(team, "resumed subscribers", resumed, min_messages / 15);
            verdict.record_coverage(team, "ended subscriptions", ended, min_messages / 15);
        }
    }

    /// Checks a session's deliveries for a matching subscription, QoS, duplicates and order.
    /// Returns its progress over time for each order key.
    fn check_deliveries(
        &self,
        client: TeamClientId,
        session: &SessionHistory,
        verdict: &mut FaultRunVerdict,
    ) -> FirstDeliveriesByOrderKey {
        let mut seen = BTreeSet::new();
        let mut progress = FirstDeliveriesByOrderKey::new();
        for &(number, at, qos) in &session.deliveries {
            let message = &self.messages[&(client.0, number)];
            let finding = || format!("MQTT {client:?} at {at}: {message:?}");
            let mut earlier = session.subscriptions.iter().rev().filter(|it| it.subscribe_at < at);
            let Some(subscription) = earlier.clone().find(|it| it.may_deliver(message)) else {
                let last = earlier.find(|it| it.matches(message));
                verdict.outside_subscription.push(format!("{} for {last:?}", finding()));
                continue;
            };
            let expected_qos = message.qos.min(subscription.qos);
            if qos != expected_qos {
                verdict.violations.push(format!("{} with QoS {qos}", finding()));
            }
            if !seen.insert(number) {
                verdict.qos2_duplicates.extend((expected_qos == 2).then(finding));
            } else if earlier.any(|it| it.must_deliver(message) && at < it.unsubscribe_at) {
                let steps = progress.entry(message.order_key()).or_default();
                match steps.last().filter(|(_, last)| number < *last) {
                    Some((_, last)) => {
                        verdict.out_of_order.push(format!("{} after {last}", finding()));
                    }
                    None => steps.push((at, number)),
                }
            }
        }
        progress
    }

    /// Finds lost messages. A gateway may drop pending messages at an UNSUBSCRIBE, but not those
    /// that a later message had overtaken by then. `expected` counts the messages that had to
    /// arrive, by QoS.
    fn check_losses(
        &self,
        client: TeamClientId,
        session: &SessionHistory,
        progress: &FirstDeliveriesByOrderKey,
        expected: &mut [usize; 2],
        verdict: &mut FaultRunVerdict,
    ) {
        let delivered: BTreeSet<u64> = session.deliveries.iter().map(|it| it.0).collect();
        for subscription in session.subscriptions.iter().filter(|it| it.suback_at != NEVER) {
            let SubscriptionHistory { suback_at, unsubscribe_at, .. } = *subscription;
            let is_overtaken = |message: &PublishedMessage| {
                let steps = progress.get(&message.order_key()).map_or(&[][..], Vec::as_slice);
                let before = &steps[..steps.partition_point(|(at, _)| *at < unsubscribe_at)];
                before.last().is_some_and(|(_, last)| message.sent_at <= *last)
            };
            for (_, message) in
                self.messages.range((client.0, suback_at)..(client.0, unsubscribe_at))
            {
                if !subscription.must_deliver(message) {
                    continue;
                }
                if unsubscribe_at != NEVER && !is_overtaken(message) {
                    let is_dropped = !delivered.contains(&message.sent_at);
                    verdict.excused.add(SafetyException::Deletion, u64::from(is_dropped));
                } else {
                    expected[usize::from(message.qos.min(subscription.qos)) - 1] += 1;
                    if !delivered.contains(&message.sent_at) {
                        verdict.lost.push(format!("MQTT {client:?}: {message:?}"));
                    }
                }
            }
        }
    }
}

/// For each order key, the ticks and increasing message numbers of first deliveries.
type FirstDeliveriesByOrderKey = BTreeMap<(&'static str, &'static str), Vec<(LogicalTime, u64)>>;

#[cfg(test)]
mod tests {
    use super::*;

    const SENSOR: TeamClientId = ("red", "sensor");
    const LAMP: TeamClientId = ("red", "lamp");

    impl MqttHistory {
        fn subscribe(&mut self, filter: &'static str) {
            self.record_subscribe(LAMP, filter, 2);
            self.record_suback(LAMP, filter);
        }

        fn unsubscribe(&mut self, filter: &'static str) {
            self.record_unsubscribe(LAMP, filter);
            self.record_unsuback(LAMP, filter);
        }

        fn publish(&mut self, topic: &'static str, qos: u8) -> u64 {
            let number = self.record_publish(SENSOR, topic, qos);
            self.record_publish_ack("red", number, true);
            self.record_publish_complete("red", number);
            number
        }

        fn deliver(&mut self, numbers: &[u64]) {
            for number in numbers {
                let PublishedMessage { topic, qos, .. } = *self.message_mut("red", *number);
                self.record_delivery(LAMP, &format!("red/{topic}"), &format!("red:{number}"), qos);
            }
        }
    }

    /// The kinds of findings after these events, for a session with two subscriptions.
    fn findings_after(events: impl FnOnce(&mut MqttHistory)) -> Vec<&'static str> {
        let mut journal = MqttHistory::default();
        let mut verdict = FaultRunVerdict::default();
        journal.record_connack(LAMP, false);
        journal.subscribe("+/a");
        journal.subscribe("+/c");
        events(&mut journal);
        journal.check(0, &mut verdict);
        verdict.finding_kinds()
    }

    /// Publishes two messages, and delivers them as `order` says.
    fn findings_for_order(
        topics: [&'static str; 2],
        qos: u8,
        order: &[usize],
    ) -> Vec<&'static str> {
        findings_after(|it| {
            let numbers = topics.map(|topic| it.publish(topic, qos));
            order.iter().for_each(|at| it.deliver(&[numbers[*at]]));
        })
    }

    #[test]
    fn losses_duplicates_and_reorderings_are_found() {
        let one = ["one/a", "one/c"];
        assert!(findings_for_order(one, 2, &[0, 1]).is_empty());
        assert!(findings_for_order(one, 1, &[0, 1, 0]).is_empty());
        assert_eq!(findings_for_order(one, 1, &[0]), ["lost"]);
        assert_eq!(findings_for_order(one, 2, &[1]), ["lost"]);
        assert_eq!(findings_for_order(one, 2, &[0, 1, 0]), ["twice with QoS 2"]);
        assert_eq!(findings_for_order(one, 1, &[1, 0, 1]), ["out of order"]);
        assert_eq!(findings_for_order(["many/a", "many/a"], 1, &[1, 0]), ["out of order"]);
        assert!(findings_for_order(["many/a", "many/c"], 1, &[1, 0]).is_empty());
    }

    #[test]
    fn an_unsubscribe_may_drop_only_messages_that_were_not_overtaken() {
        let found_if = |is_overtaken: bool| {
            findings_after(|it| {
                let [_, later] = ["one/c", "one/a"].map(|topic| it.publish(topic, 1));
                it.deliver(is_overtaken.then_some(later).as_slice());
                it.unsubscribe("+/c");
                it.deliver(&[later]);
            })
        };
        assert_eq!((found_if(true), found_if(false)), (vec!["lost"], vec![]));
    }

    #[test]
    fn messages_from_outside_a_subscription_are_found() {
        let before = findings_after(|it| {
            let number = it.publish("one/b", 1);
            it.subscribe("one/b");
            it.deliver(&[number]);
        });
        let after = findings_after(|it| {
            it.unsubscribe("+/c");
            let number = it.publish("one/c", 1);
            it.deliver(&[number]);
        });
        assert_eq!([before, after], [["outside a subscription"]; 2]);
    }

    #[test]
    fn forgotten_sessions_and_wrong_or_missing_packets_are_found() {
        assert!(findings_after(|it| it.record_connack(LAMP, true)).is_empty());
        assert_eq!(findings_after(|it| it.record_connack(LAMP, false)), ["forgotten sessions"]);
        assert_eq!(findings_after(|it| _ = it.record_publish(SENSOR, "one/a", 1)), ["stuck"]);
        for (team, topic, qos) in [("blue", "one/a", 2), ("red", "one/c", 2), ("red", "one/a", 1)] {
            let kinds = findings_after(|it| {
                let body = format!("{team}:{}", it.publish("one/a", 2));
                it.record_delivery(LAMP, &format!("{team}/{topic}"), &body, qos);
            });
            assert!(kinds.contains(&"protocol violations"), "{team} {topic} {qos}");
        }
    }
}
