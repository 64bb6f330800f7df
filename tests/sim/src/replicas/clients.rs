//! Producers, a consumer, and an admin that creates topics. They use the master, and start over
//! with each of its incarnations.

use super::ReplicaSimulation;
use super::events::{BrokerEvent, ReplicaSimEvent};
use crate::protocol::{
    FetchTarget, ParsedResponse, QueueKey, RequestIntent, RetentionLimits, SimRequest,
    parse_response, send_status,
};
use crate::{CheckResult, violation};
use ringmq_core::interface::Input;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::frame;
use ringmq_schema::produce::Flush;
use std::collections::{BTreeMap, VecDeque};

/// Indexes in the client list; the producers follow.
pub(super) const ADMIN: usize = 0;
pub(super) const READER: usize = 1;
/// In a mixed workload, the admin creates a topic in one of this many steps.
const NEW_TOPIC_ONE_IN: u64 = 20;
/// Queues of each topic.
const QUEUES: u32 = 2;
/// Maximum requests in flight per producer.
const MAX_IN_FLIGHT: usize = 4;
pub(super) const FIRST_CLIENT_CONNECTION: u64 = 1 << 40;

/// The connection state of one client of the replica set.
#[derive(Debug, Default)]
pub(super) struct ReplicaSetClient {
    /// Requests in transit to the broker.
    pub(super) requests_in_transit: VecDeque<SimRequest>,
    /// Requests without a response, by correlation id.
    pub(super) awaiting_response: BTreeMap<u64, RequestIntent>,
    /// A consumer's next offset in each queue.
    pub(super) offsets: BTreeMap<QueueKey, u64>,
    /// The broker that the client is connected to: a slave, or a master that was elected.
    pub(super) broker: usize,
}

impl ReplicaSimulation {
    pub(super) fn wake_client(&mut self, client: usize) -> CheckResult {
        let at_us = self.now_us + self.random.between(1, 2 * self.plan.request_interval_us);
        self.events.schedule(at_us, ReplicaSimEvent::Wake { client });
        if client == self.slave_reader_client() {
            self.read_from_slave();
            return Ok(());
        }
        let server = self.broker_for_client(client);
        if !self.brokers[server].is_master() {
            return Ok(());
        }
        let waiting = self.clients[client].awaiting_response.len();
        let request = match client {
            ADMIN | READER if waiting > 0 => return Ok(()),
            ADMIN => self.next_admin_request(),
            _ if Some(client) == self.pop_client() && waiting > 0 => return Ok(()),
            _ if Some(client) == self.pop_client() => self.next_pop_request(),
            _ if Some(client) == self.operator_client() && waiting > 0 => return Ok(()),
            _ if Some(client) == self.operator_client() => self.next_operator_request(),
            READER => self.next_fetch_request(READER),
            _ if waiting >= MAX_IN_FLIGHT || !self.is_producing => return Ok(()),
            _ => self.next_produce_request(),
        };
        let Some(request) = request else { return Ok(()) };
        let state = &mut self.clients[client];
        state.awaiting_response.insert(request.correlation, request.intent.clone());
        state.requests_in_transit.push_back(request);
        self.schedule_within(server, 2 * self.plan.network_us, BrokerEvent::Request { client });
        Ok(())
    }

    fn next_admin_request(&mut self) -> Option<SimRequest> {
        if !self.has_listed_topics {
            return Some(self.requests.list_topics());
        }
        // Topics are created in order.
        let missing = self.topics.keys().filter(|name| name.starts_with('t')).count();
        if missing >= self.plan.topics {
            return None;
        }
        if self.has_mixed_workload && !(self.is_producing && self.random.once_in(NEW_TOPIC_ONE_IN))
        {
            return None;
        }
        let ms = if missing == 1 { self.plan.retention_ms } else { 0 };
        let retention = RetentionLimits { ms, bytes: 0 };
        Some(self.requests.create_topic(
            missing,
            &format!("t{missing}"),
            QUEUES,
            0,
            retention,
            false,
        ))
    }

    pub(super) fn queues(&self) -> Vec<QueueKey> {
        self.topics.values().flat_map(|id| (0..QUEUES).map(|queue| (*id, queue))).collect()
    }

    pub(super) fn next_fetch_request(&mut self, client: usize) -> Option<SimRequest> {
        let queues = self.queues();
        let offsets = &self.clients[client].offsets;
        let wanted = |queue| FetchTarget::new(queue, offsets.get(&queue).copied().unwrap_or(0));
        let wanted: Vec<FetchTarget> = queues.into_iter().map(wanted).collect();
        if wanted.is_empty() {
            return None;
        }
        let wait_ms = *self.random.pick(&[0, 100, 2_000]);
        Some(self.requests.fetch(0, 0, 0, wait_ms, 256 << 10, 1000, wanted))
    }

    fn next_produce_request(&mut self) -> Option<SimRequest> {
        if self.topics.is_empty() || self.oracle.sent_count() >= self.plan.messages {
            return None;
        }
        let queues = self.queues();
        let queue = *self.random.pick(&queues);
        let deliver_ms = self.pick_delivery_time(queue);
        let count = if deliver_ms > 0 { 1 } else { self.random.between_skewed_low(1, 40) as u32 };
        let mut run = Vec::new();
        let mut builder = RecordBuilder::new();
        for run_count in 0..count {
            let mut body = vec![0; self.random.between_skewed_low(1, 6_000) as usize];
            self.random.fill(&mut body);
            let message_id = self.oracle.next_id(run_count);
            let spec =
                MessageSpec { body: &body, message_id, deliver_ms, ..MessageSpec::default() };
            builder.append(&mut run, queue.0, queue.1, &spec).expect("within the limits");
            if run.len() > 12 << 10 {
                break;
            }
        }
        let flush = *self.random.pick(&[Flush::Sync, Flush::Async]);
        let (first, count) = self.oracle.record_batch(&run, flush == Flush::Sync);
        let intent = RequestIntent::Produce { queue, first, count };
        Some(self.requests.produce(0, false, queue, count, flush.0, &run, intent))
    }

    /// Delivers a client's next request to the broker.
    pub(super) fn deliver_request(&mut self, broker: usize, client: usize) -> CheckResult {
        let Some(request) = self.clients[client].requests_in_transit.pop_front() else {
            return Ok(());
        };
        if matches!(request.intent, RequestIntent::Unchecked) {
            return self.deliver_settings_change(broker, request.correlation);
        }
        let connection = FIRST_CLIENT_CONNECTION + client as u64;
        let parsed = frame::parse(&request.bytes, u32::MAX);
        let frame = parsed.expect("clients send frames").expect("clients send whole frames");
        self.schedule_turn_end(broker);
        self.process_input(broker, Input::Request { connection, frame })
    }

    /// Schedules the end of the event loop iteration, which submits the requests that arrived
    /// together.
    pub(super) fn schedule_turn_end(&mut self, broker: usize) {
        if !std::mem::replace(&mut self.brokers[broker].turn_end_scheduled, true) {
            self.schedule_within(broker, 30, BrokerEvent::TurnEnd);
        }
    }

    /// Disconnects the clients of a broker that went down.
    pub(super) fn disconnect_clients(&mut self, broker: usize) {
        let reader = self.slave_reader_client();
        if self.clients[reader].broker == broker {
            self.clients[reader].disconnect();
        }
        let has_controller = self.elections.is_some();
        if broker != self.last_master && !has_controller {
            return;
        }
        let others = self.clients.iter_mut().enumerate().filter(|(client, _)| *client != reader);
        others
            .filter(|(_, client)| !has_controller || client.broker == broker)
            .for_each(|(_, client)| client.disconnect());
        self.has_listed_topics = false;
        if self.random.percent(50) {
            self.rewind_consumer();
        }
    }

    /// Makes the consumer start again from the first messages.
    pub(super) fn rewind_consumer(&mut self) {
        self.clients[READER].offsets.clear();
    }

    pub(super) fn handle_client_response(
        &mut self,
        broker: usize,
        connection: u64,
        bytes: &[u8],
    ) -> CheckResult {
        let Some(client) =
            connection.checked_sub(FIRST_CLIENT_CONNECTION).map(|client| client as usize)
        else {
            // The response is for a closed replication link.
            return Ok(());
        };
        let parsed = frame::parse(bytes, u32::MAX);
        let frame = parsed.expect("brokers answer frames").expect("brokers answer whole frames");
        let correlation = frame.header.correlation.get();
        let Some(intent) = self.clients[client].awaiting_response.remove(&correlation) else {
            return violation(format!(
                "broker {broker} answers what nobody asked: {:?}",
                frame.header
            ));
        };
        let response = parse_response(&frame, &intent)?;
        self.trace(|| format!("broker {broker} answers client {client}: {response:.200?}"));
        if client == self.slave_reader_client() {
            let RequestIntent::Fetch { targets: wanted, .. } = intent else { return Ok(()) };
            return self.handle_slave_response(broker, &wanted, response);
        }
        if Some(client) == self.pop_client() {
            return self.handle_pop_response(broker, response);
        }
        if Some(client) == self.operator_client() {
            return self.handle_operator_response(broker, intent, response);
        }
        match (intent, response) {
            (RequestIntent::Produce { queue, first, .. }, ParsedResponse::Produced(ack)) => {
                let status = send_status(&frame);
                let sent = first..first + ack.records;
                self.check_ack(broker, queue, ack.base_offset, sent, ack.position, status)
            }
            (
                RequestIntent::Fetch { targets: wanted, .. },
                ParsedResponse::Fetched(mut fetched),
            ) => {
                for fetched in &mut fetched {
                    self.planted.tamper_fetched(fetched);
                    let Some(wanted) = wanted.iter().find(|one| one.queue == fetched.queue) else {
                        return violation(format!("an answer about {:?}", fetched.queue));
                    };
                    self.check_fetched(broker, wanted, fetched)?;
                    let next = fetched.next_offset.max(fetched.min_offset);
                    self.clients[READER].offsets.insert(fetched.queue, next);
                }
                Ok(())
            }
            (RequestIntent::ListTopics, ParsedResponse::Topics(topics)) => {
                for (name, id) in &self.topics {
                    if !topics.iter().any(|topic| topic.name == *name && topic.id == *id) {
                        return violation(format!("topic {name} is gone from broker {broker}"));
                    }
                }
                let announced = &self.oracle.announced_topics;
                if let Some(name) =
                    announced.iter().find(|name| !topics.iter().any(|topic| topic.name == **name))
                {
                    return violation(format!(
                        "broker {broker} does not know topic {name}, which was announced"
                    ));
                }
                self.topics.extend(topics.into_iter().map(|topic| (topic.name, topic.id)));
                self.has_listed_topics = true;
                Ok(())
            }
            (RequestIntent::CreateTopic { .. }, ParsedResponse::Topic(Some(topic))) => {
                self.topics.insert(topic.name, topic.id);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}
