//! The AMQP 1.0 clients of a fault run. Both teams use the same container ids.
//!
//! A team sends to a topic with one queue, which two JMS queues consume. One has a single receiver, which
//! opens a connection only after its last one has ended. The other has two, which drop theirs at any time.

pub(super) mod checker;

use super::PASSWORD_TEAMS;
use super::checker::TeamClientId;
use super::session::{FaultRunContext, PASSWORD, TIMEOUT, trace};
use checker::{FIFO_QUEUE, SHARED_QUEUE};
use ringmq_tests::amqp::{ACCEPTED, AmqpDelivery, AmqpPollEvent, AmqpValue, RawAmqpClient};
use ringmq_tests::random::SeededRng;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::atomic::Ordering::Relaxed;
use std::thread::Scope;
use std::time::{Duration, Instant};

const PORT: u16 = 5672;
const POLL_TIMEOUT: Duration = Duration::from_millis(200);
const IN_FLIGHT_MAX: usize = 8;
const CREDIT: u32 = 10;

pub(super) fn start<'a>(
    scope: &'a Scope<'a, '_>,
    context: &'a FaultRunContext,
    random: &mut SeededRng,
) {
    for team in PASSWORD_TEAMS {
        let mut peer =
            |id| AmqpTrafficClient { context, client: (team, id), random: random.fork() };
        let sender = peer("shop");
        scope.spawn(|| sender.run_sender());
        for (id, queue) in
            [("billing", FIFO_QUEUE), ("worker-1", SHARED_QUEUE), ("worker-2", SHARED_QUEUE)]
        {
            let receiver = peer(id);
            scope.spawn(move || receiver.run_receiver(queue));
        }
    }
}

struct AmqpTrafficClient<'a> {
    context: &'a FaultRunContext,
    client: TeamClientId,
    random: SeededRng,
}

impl AmqpTrafficClient<'_> {
    /// Attaches a link at a random gateway. Returns the connection and the time to drop it, or
    /// `None` if the run has ended.
    fn attach_at_random_gateway(
        &mut self,
        address: &str,
        is_receiver: bool,
    ) -> Option<(RawAmqpClient, Instant)> {
        let (team, id) = self.client;
        while self.context.sleep_then_is_running(300) {
            let gateway = self.random.index(2);
            trace(self.client, format_args!("connects to gateway-{gateway}"));
            let at = SocketAddr::new(self.context.gateways[gateway].ip(), PORT);
            let link = RawAmqpClient::try_connect_and_attach(
                at,
                id,
                team,
                PASSWORD,
                address,
                is_receiver,
                TIMEOUT * 2,
            );
            if let Some(amqp) = link {
                let stay = Duration::from_millis(self.random.between(200, 30_000));
                return Some((amqp, Instant::now() + stay));
            }
        }
        None
    }

    fn keeps_connection(&self, until: Instant) -> bool {
        self.context.sleep_then_is_running(0)
            && (Instant::now() < until || self.context.faults_ended())
    }

    /// Sends each message once. Those in flight at the end of a connection may or may not be stored.
    fn run_sender(mut self) {
        let context = self.context;
        let team = self.client.0;
        let mut number = 0;
        while let Some((mut amqp, until)) =
            self.attach_at_random_gateway(&format!("{team}-jms"), false)
        {
            let mut in_flight = BTreeMap::new();
            let mut due = Instant::now();
            while self.keeps_connection(until) {
                if Instant::now() > due && context.is_producing.load(Relaxed) {
                    let capacity = IN_FLIGHT_MAX - in_flight.len();
                    for _ in 0..capacity.min(self.random.between(1, 4) as usize) {
                        number += 1;
                        in_flight.insert(
                            amqp.send_without_waiting(0, &format!("{team}:{number}")),
                            number,
                        );
                    }
                    due = Instant::now() + Duration::from_millis(self.random.below(1_500));
                }
                let Some(event) = amqp.poll(POLL_TIMEOUT) else { break };
                let AmqpPollEvent::Settled(deliveries, is_accepted) = event else { continue };
                for number in deliveries.filter_map(|delivery| in_flight.remove(&delivery)) {
                    trace(self.client, format_args!("has {number} accepted: {is_accepted}"));
                    if is_accepted {
                        let mut ledger = context.ledger();
                        ledger.record_operation(team, "transfer", &format!("{team}:{number}"));
                        ledger.amqp.record_accepted(team, number);
                    }
                }
            }
        }
    }

    fn run_receiver(mut self, queue: &'static str) {
        let team = self.client.0;
        let address = format!("{team}-jms::{team}-{queue}");
        while let Some((mut amqp, until)) = self.attach_at_random_gateway(&address, true) {
            let mut count = 0;
            let mut flowed_at = Instant::now();
            amqp.flow(0, count, CREDIT, false);
            while self.keeps_connection(until) {
                let Some(event) = amqp.poll(POLL_TIMEOUT) else { break };
                if let AmqpPollEvent::Message(message) = &event {
                    count += 1;
                    // Simulates a worker crash, after which the message must be redelivered.
                    if queue == SHARED_QUEUE
                        && !self.context.faults_ended()
                        && self.random.once_in(100)
                    {
                        break;
                    }
                    self.record_delivery(queue, message);
                    amqp.settle(message.delivery_id, ACCEPTED, None);
                }
                // A flow frame also serves as the heartbeat.
                if matches!(event, AmqpPollEvent::Message(_)) && count % (CREDIT / 2) == 0
                    || flowed_at.elapsed() > TIMEOUT
                {
                    amqp.flow(0, count, CREDIT, false);
                    flowed_at = Instant::now();
                }
            }
            trace(self.client, format_args!("leaves"));
            if queue == FIFO_QUEUE && !self.keeps_connection(until) {
                amqp.try_close().iter().for_each(|message| self.record_delivery(queue, message));
            }
        }
    }

    fn record_delivery(&self, queue: &'static str, message: &AmqpDelivery) {
        let AmqpValue::Text(body) = &message.body else { panic!("no text: {message:?}") };
        trace(self.client, format_args!("gets {body} after {} attempts", message.delivery_count));
        let mut ledger = self.context.ledger();
        ledger.record_operation(self.client.0, queue, body);
        ledger.amqp.record_delivery((self.client.0, queue), body, message.delivery_count > 0);
    }
}
