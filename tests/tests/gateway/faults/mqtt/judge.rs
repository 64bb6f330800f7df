//! What the MQTT clients have observed, and which promises that breaks.
//!
//! Clients note a packet before they send it and after they receive it. So if one event has a lower
//! [`Tick`] than another, and the first is a response and the second a request, they happened in that order.

use super::super::USERS;
use super::super::judge::{Client, Verdict, parts};
use super::TOPICS;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Debug;

/// The number of an event.
type Tick = u64;
/// The tick of an event that has not happened.
const NEVER: Tick = Tick::MAX;

#[derive(Debug, Clone)]
struct Message {
    publisher: &'static str,
    topic: &'static str,
    qos: u8,
    sent: Tick,
    acknowledged: Tick,
    is_resent: bool,
    /// Its packet id is free again.
    is_finished: bool,
}

#[derive(Debug, Clone)]
struct Subscription {
    filter: &'static str,
    qos: u8,
    /// The first SUBSCRIBE, the SUBACK, the first UNSUBSCRIBE and the UNSUBACK.
    asked: Tick,
    granted: Tick,
    leaving: Tick,
    left: Tick,
}

#[derive(Clone, Default)]
struct Session {
    connections: usize,
    subscriptions: Vec<Subscription>,
    /// Numbers of messages, with the time and QoS of each delivery.
    deliveries: Vec<(u64, Tick, u8)>,
}

#[derive(Clone, Default)]
pub(crate) struct Journal {
    now: Tick,
    /// By team and number. A message has the tick of its first PUBLISH as its number.
    messages: BTreeMap<(&'static str, u64), Message>,
    sessions: BTreeMap<Client, Session>,
    forgotten: Vec<String>,
    violations: Vec<String>,
}

impl Message {
    /// Messages with the same key stay in order.
    fn order_key(&self) -> (&'static str, &'static str) {
        (self.publisher, if self.topic.starts_with("one/") { "one" } else { self.topic })
    }
}

impl Subscription {
    fn matches(&self, message: &Message) -> bool {
        TOPICS.contains(&(message.topic, self.filter))
    }

    /// Whether the message is owed for as long as the subscription lasts.
    fn covers(&self, message: &Message) -> bool {
        (self.granted..self.leaving).contains(&message.sent)
            && message.acknowledged != NEVER
            && self.matches(message)
    }

    /// Whether a gateway can have taken the message while the subscription existed. Each PUBLISH of a
    /// QoS 1 message is a message of its own, and that of an earlier connection may be read late.
    fn allows(&self, message: &Message) -> bool {
        (self.asked < message.acknowledged || message.qos == 1 && message.is_resent)
            && message.sent < self.left
            && self.matches(message)
    }
}

impl Journal {
    fn tick(&mut self) -> Tick {
        self.now += 1;
        self.now
    }

    fn message(&mut self, team: &'static str, number: u64) -> &mut Message {
        self.messages.get_mut(&(team, number)).unwrap()
    }

    fn subscription(&mut self, client: Client, filter: &str) -> &mut Subscription {
        let all = &mut self.sessions.get_mut(&client).unwrap().subscriptions;
        all.iter_mut().rfind(|it| it.filter == filter).unwrap()
    }

    pub(super) fn connected(&mut self, client: Client, is_present: bool) {
        let session = self.sessions.entry(client).or_default();
        if session.connections > 0 && !is_present {
            self.forgotten.push(format!("{client:?} after {} connections", session.connections));
        }
        session.connections += 1;
    }

    pub(super) fn unexpected(&mut self, client: Client, what: &dyn Debug) {
        self.violations.push(format!("{client:?} got {what:?}"));
    }

    /// Returns the number of the message.
    pub(super) fn published(&mut self, client: Client, topic: &'static str, qos: u8) -> u64 {
        let (sent, (team, publisher)) = (self.tick(), client);
        let (acknowledged, is_resent, is_finished) = (NEVER, false, false);
        let message = Message { publisher, topic, qos, sent, acknowledged, is_resent, is_finished };
        self.messages.insert((team, sent), message);
        sent
    }

    pub(super) fn resent(&mut self, team: &'static str, number: u64) {
        self.message(team, number).is_resent = true;
    }

    /// A PUBACK or PUBREC has come. A message with an error code may still be stored.
    pub(super) fn answered(&mut self, team: &'static str, number: u64, is_accepted: bool) {
        self.message(team, number).acknowledged = if is_accepted { self.tick() } else { NEVER };
    }

    pub(super) fn finished(&mut self, team: &'static str, number: u64) {
        self.message(team, number).is_finished = true;
    }

    pub(super) fn subscribing(&mut self, client: Client, filter: &'static str, qos: u8) {
        let (asked, granted, leaving, left) = (self.tick(), NEVER, NEVER, NEVER);
        let subscription = Subscription { filter, qos, asked, granted, leaving, left };
        self.sessions.entry(client).or_default().subscriptions.push(subscription);
    }

    pub(super) fn subscribed(&mut self, client: Client, filter: &str) {
        self.subscription(client, filter).granted = self.tick();
    }

    pub(super) fn unsubscribing(&mut self, client: Client, filter: &str) {
        self.subscription(client, filter).leaving = self.tick();
    }

    pub(super) fn unsubscribed(&mut self, client: Client, filter: &str) {
        self.subscription(client, filter).left = self.tick();
    }

    pub(super) fn delivered(&mut self, client: Client, (topic, body): (&str, &str), qos: u8) {
        let (now, (team, number)) = (self.tick(), parts(body));
        let message = self.messages.get(&(client.0, number)).filter(|_| team == client.0);
        if message.is_none_or(|message| topic != format!("{team}/{}", message.topic)) {
            return self.unexpected(client, &(topic, body));
        }
        self.sessions.entry(client).or_default().deliveries.push((number, now, qos));
    }

    /// Adds its findings. Each team must have had `least` messages of each kind.
    pub(crate) fn judge(&self, least: usize, verdict: &mut Verdict) {
        verdict.forgotten.clone_from(&self.forgotten);
        verdict.violations.extend_from_slice(&self.violations);
        for (key, message) in self.messages.iter().filter(|(_, message)| !message.is_finished) {
            verdict.stuck.push(format!("MQTT {key:?} is unanswered: {message:?}"));
        }
        for team in USERS {
            let (mut owed, mut resumed, mut ended) = ([0; 2], 0, 0);
            for (client, session) in self.sessions.iter().filter(|(client, _)| client.0 == team) {
                let reached = self.judge_deliveries(*client, session, verdict);
                self.judge_losses(*client, session, &reached, &mut owed, verdict);
                if !session.subscriptions.is_empty() {
                    resumed += session.connections.saturating_sub(1);
                }
                ended += session.subscriptions.iter().filter(|it| it.left != NEVER).count();
            }
            verdict.count(team, "QoS 1 deliveries", owed[0], least);
            verdict.count(team, "QoS 2 deliveries", owed[1], least / 2);
            verdict.count(team, "resumed subscribers", resumed, least / 15);
            verdict.count(team, "ended subscriptions", ended, least / 15);
        }
    }

    /// Returns, for each order key, when the session had got how far.
    fn judge_deliveries(
        &self,
        client: Client,
        session: &Session,
        verdict: &mut Verdict,
    ) -> Reached {
        let (mut seen, mut reached) = (BTreeSet::new(), Reached::new());
        for &(number, at, qos) in &session.deliveries {
            let message = &self.messages[&(client.0, number)];
            let finding = || format!("MQTT {client:?} at {at}: {message:?}");
            let mut earlier = session.subscriptions.iter().rev().filter(|it| it.asked < at);
            let Some(subscription) = earlier.clone().find(|it| it.allows(message)) else {
                let last = earlier.find(|it| it.matches(message));
                verdict.unsubscribed.push(format!("{} for {last:?}", finding()));
                continue;
            };
            let owed_qos = message.qos.min(subscription.qos);
            if qos != owed_qos {
                verdict.violations.push(format!("{} with QoS {qos}", finding()));
            }
            if !seen.insert(number) {
                verdict.duplicates.extend((owed_qos == 2).then(finding));
            } else if earlier.any(|it| it.covers(message) && at < it.leaving) {
                let steps = reached.entry(message.order_key()).or_default();
                match steps.last().filter(|(_, last)| number < *last) {
                    Some((_, last)) => {
                        verdict.out_of_order.push(format!("{} after {last}", finding()));
                    }
                    None => steps.push((at, number)),
                }
            }
        }
        reached
    }

    /// A gateway may drop what is waiting at an UNSUBSCRIBE, but not what a later message had passed by
    /// then. `owed` counts the messages that had to arrive, by QoS.
    fn judge_losses(
        &self,
        client: Client,
        session: &Session,
        reached: &Reached,
        owed: &mut [usize; 2],
        verdict: &mut Verdict,
    ) {
        let delivered: BTreeSet<u64> = session.deliveries.iter().map(|it| it.0).collect();
        for subscription in session.subscriptions.iter().filter(|it| it.granted != NEVER) {
            let Subscription { granted, leaving, .. } = *subscription;
            let is_passed = |message: &Message| {
                let steps = reached.get(&message.order_key()).map_or(&[][..], Vec::as_slice);
                let before = &steps[..steps.partition_point(|(at, _)| *at < leaving)];
                before.last().is_some_and(|(_, last)| message.sent <= *last)
            };
            for (_, message) in self.messages.range((client.0, granted)..(client.0, leaving)) {
                if subscription.covers(message) && (leaving == NEVER || is_passed(message)) {
                    owed[usize::from(message.qos.min(subscription.qos)) - 1] += 1;
                    if !delivered.contains(&message.sent) {
                        verdict.lost.push(format!("MQTT {client:?}: {message:?}"));
                    }
                }
            }
        }
    }
}

/// By order key, the times and rising numbers of first deliveries.
type Reached = BTreeMap<(&'static str, &'static str), Vec<(Tick, u64)>>;

#[cfg(test)]
mod tests {
    use super::*;

    const SENSOR: Client = ("red", "sensor");
    const LAMP: Client = ("red", "lamp");

    impl Journal {
        fn subscribe(&mut self, filter: &'static str) {
            self.subscribing(LAMP, filter, 2);
            self.subscribed(LAMP, filter);
        }

        fn unsubscribe(&mut self, filter: &'static str) {
            self.unsubscribing(LAMP, filter);
            self.unsubscribed(LAMP, filter);
        }

        fn publish(&mut self, topic: &'static str, qos: u8) -> u64 {
            let number = self.published(SENSOR, topic, qos);
            self.answered("red", number, true);
            self.finished("red", number);
            number
        }

        fn deliver(&mut self, numbers: &[u64]) {
            for number in numbers {
                let Message { topic, qos, .. } = *self.message("red", *number);
                self.delivered(LAMP, (&format!("red/{topic}"), &format!("red:{number}")), qos);
            }
        }
    }

    /// The kinds of findings after these events, for a session with two subscriptions.
    fn found(events: impl FnOnce(&mut Journal)) -> Vec<&'static str> {
        let (mut journal, mut verdict) = (Journal::default(), Verdict::default());
        journal.connected(LAMP, false);
        journal.subscribe("+/a");
        journal.subscribe("+/c");
        events(&mut journal);
        journal.judge(0, &mut verdict);
        verdict.kinds()
    }

    /// Publishes two messages, and delivers them as `order` says.
    fn found_for(topics: [&'static str; 2], qos: u8, order: &[usize]) -> Vec<&'static str> {
        found(|it| {
            let numbers = topics.map(|topic| it.publish(topic, qos));
            order.iter().for_each(|at| it.deliver(&[numbers[*at]]));
        })
    }

    #[test]
    fn losses_duplicates_and_reorderings_are_found() {
        let one = ["one/a", "one/c"];
        assert!(found_for(one, 2, &[0, 1]).is_empty());
        assert!(found_for(one, 1, &[0, 1, 0]).is_empty());
        assert_eq!(found_for(one, 1, &[0]), ["lost"]);
        assert_eq!(found_for(one, 2, &[1]), ["lost"]);
        assert_eq!(found_for(one, 2, &[0, 1, 0]), ["twice with QoS 2"]);
        assert_eq!(found_for(one, 1, &[1, 0, 1]), ["out of order"]);
        assert_eq!(found_for(["many/a", "many/a"], 1, &[1, 0]), ["out of order"]);
        assert!(found_for(["many/a", "many/c"], 1, &[1, 0]).is_empty());
    }

    #[test]
    fn an_unsubscribe_excuses_only_what_no_later_message_had_passed() {
        let found_if = |is_passed: bool| {
            found(|it| {
                let [_, later] = ["one/c", "one/a"].map(|topic| it.publish(topic, 1));
                it.deliver(is_passed.then_some(later).as_slice());
                it.unsubscribe("+/c");
                it.deliver(&[later]);
            })
        };
        assert_eq!((found_if(true), found_if(false)), (vec!["lost"], vec![]));
    }

    #[test]
    fn messages_from_outside_a_subscription_are_found() {
        let before = found(|it| {
            let number = it.publish("one/b", 1);
            it.subscribe("one/b");
            it.deliver(&[number]);
        });
        let after = found(|it| {
            it.unsubscribe("+/c");
            let number = it.publish("one/c", 1);
            it.deliver(&[number]);
        });
        assert_eq!([before, after], [["outside a subscription"]; 2]);
    }

    #[test]
    fn forgotten_sessions_and_wrong_or_missing_packets_are_found() {
        assert!(found(|it| it.connected(LAMP, true)).is_empty());
        assert_eq!(found(|it| it.connected(LAMP, false)), ["forgotten sessions"]);
        assert_eq!(found(|it| _ = it.published(SENSOR, "one/a", 1)), ["stuck"]);
        for (team, topic, qos) in [("blue", "one/a", 2), ("red", "one/c", 2), ("red", "one/a", 1)] {
            let kinds = found(|it| {
                let body = format!("{team}:{}", it.publish("one/a", 2));
                it.delivered(LAMP, (&format!("{team}/{topic}"), &body), qos);
            });
            assert!(kinds.contains(&"protocol violations"), "{team} {topic} {qos}");
        }
    }
}
