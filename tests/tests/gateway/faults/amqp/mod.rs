//! The AMQP 1.0 clients of a fault run. Both teams use the same container ids.
//!
//! A team sends to a topic with one queue, which two JMS queues consume. One has a single receiver, which
//! opens a connection only after its last one has ended. The other has two, which drop theirs at any time.

pub(super) mod judge;

use super::USERS;
use super::judge::Client;
use super::session::{PASSWORD, TIMEOUT, World, trace};
use judge::{SHARED, SOLE};
use ringmq_tests::amqp::{ACCEPTED, Amqp, Event, Received, Value};
use ringmq_tests::random::Random;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Scope;
use std::time::{Duration, Instant};

const PORT: u16 = 5672;
const POLL: Duration = Duration::from_millis(200);
const IN_FLIGHT_MAX: usize = 8;
const CREDIT: u32 = 10;

pub(super) fn start<'a>(scope: &'a Scope<'a, '_>, world: &'a World, random: &mut Random) {
    for team in USERS {
        let mut peer = |id| Peer { world, client: (team, id), random: random.fork() };
        let sender = peer("shop");
        scope.spawn(|| sender.send());
        for (id, queue) in [("billing", SOLE), ("worker-1", SHARED), ("worker-2", SHARED)] {
            let receiver = peer(id);
            scope.spawn(move || receiver.receive(queue));
        }
    }
}

struct Peer<'a> {
    world: &'a World,
    client: Client,
    random: Random,
}

impl Peer<'_> {
    /// Attaches at any gateway. Returns the time to leave it, too. `None`: the run has ended.
    fn attach(&mut self, address: &str, is_receiver: bool) -> Option<(Amqp, Instant)> {
        let (team, id) = self.client;
        while self.world.goes_on_after(300) {
            let gateway = self.random.index(2);
            trace(self.client, format_args!("connects to gateway-{gateway}"));
            let at = SocketAddr::new(self.world.gateways[gateway].ip(), PORT);
            let link =
                Amqp::try_link(at, (id, team, PASSWORD), (address, is_receiver), TIMEOUT * 2);
            if let Some(amqp) = link {
                let stay = Duration::from_millis(self.random.between(200, 30_000));
                return Some((amqp, Instant::now() + stay));
            }
        }
        None
    }

    fn stays(&self, until: Instant) -> bool {
        self.world.goes_on_after(0) && (Instant::now() < until || self.world.is_calm())
    }

    /// Sends each message once. Those in flight at the end of a connection may or may not be stored.
    fn send(mut self) {
        let (world, team, mut number) = (self.world, self.client.0, 0);
        while let Some((mut amqp, until)) = self.attach(&format!("{team}-jms"), false) {
            let (mut in_flight, mut due) = (BTreeMap::new(), Instant::now());
            while self.stays(until) {
                if Instant::now() > due && world.produces.load(Relaxed) {
                    let room = IN_FLIGHT_MAX - in_flight.len();
                    for _ in 0..room.min(self.random.between(1, 4) as usize) {
                        number += 1;
                        in_flight.insert(amqp.begin_send(0, &format!("{team}:{number}")), number);
                    }
                    due = Instant::now() + Duration::from_millis(self.random.below(1_500));
                }
                let Some(event) = amqp.poll(POLL) else { break };
                let Event::Settled(deliveries, is_accepted) = event else { continue };
                for number in deliveries.filter_map(|delivery| in_flight.remove(&delivery)) {
                    trace(self.client, format_args!("has {number} accepted: {is_accepted}"));
                    if is_accepted {
                        let mut ledger = world.ledger();
                        ledger.saw(team, "transfer", &format!("{team}:{number}"));
                        ledger.amqp.accepted(team, number);
                    }
                }
            }
        }
    }

    fn receive(mut self, queue: &'static str) {
        let team = self.client.0;
        let address = format!("{team}-jms::{team}-{queue}");
        while let Some((mut amqp, until)) = self.attach(&address, true) {
            let (mut count, mut flowed_at) = (0, Instant::now());
            amqp.flow(0, count, CREDIT, false);
            while self.stays(until) {
                let Some(event) = amqp.poll(POLL) else { break };
                if let Event::Message(message) = &event {
                    count += 1;
                    // A worker crashes, and the message has to come again.
                    if queue == SHARED && !self.world.is_calm() && self.random.once_in(100) {
                        break;
                    }
                    self.note(queue, message);
                    amqp.settle(message.delivery, ACCEPTED, None);
                }
                // A flow is its heartbeat, too.
                if matches!(event, Event::Message(_)) && count % (CREDIT / 2) == 0
                    || flowed_at.elapsed() > TIMEOUT
                {
                    amqp.flow(0, count, CREDIT, false);
                    flowed_at = Instant::now();
                }
            }
            trace(self.client, format_args!("leaves"));
            if queue == SOLE && !self.stays(until) {
                amqp.try_close().iter().for_each(|message| self.note(queue, message));
            }
        }
    }

    fn note(&self, queue: &'static str, message: &Received) {
        let Value::Text(body) = &message.body else { panic!("no text: {message:?}") };
        trace(self.client, format_args!("gets {body} after {} attempts", message.attempts));
        let mut ledger = self.world.ledger();
        ledger.saw(self.client.0, queue, body);
        ledger.amqp.delivered((self.client.0, queue), body, message.attempts > 0);
    }
}
