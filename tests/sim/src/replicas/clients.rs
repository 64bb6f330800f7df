//! Producers, a consumer, and one who makes the topics. They talk to the master, and begin anew with each life of one.

use super::World;
use super::events::{Event, Happens};
use crate::talk::{Intent, Keep, QueueKey, Reply, Request, Wanted, parse};
use crate::{Verdict, violation};
use ringmq_core::seam::Input;
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::frame::{self, Frame};
use ringmq_schema::produce::{Flush, ProduceAnswer, SendStatus};
use std::collections::{BTreeMap, VecDeque};

/// Places among the clients; producers follow.
pub(super) const ADMIN: usize = 0;
pub(super) const READER: usize = 1;
/// Where topics are made all the time, one is made when the administrator has looked this often.
const TOPIC_PAUSE: u64 = 20;
/// Queues of each topic.
const QUEUES: u32 = 2;
/// Requests of a producer that have no answer.
const UNDER_WAY_MAX: usize = 4;
/// Connections of clients have numbers from here on.
pub(super) const CLIENTS_FROM: u64 = 1 << 40;

/// See the module.
#[derive(Debug, Default)]
pub(super) struct Client {
    /// On their way to the master.
    pub(super) requests: VecDeque<Request>,
    /// Without an answer, by correlation.
    pub(super) waiting: BTreeMap<u64, Intent>,
    /// What a consumer reads next.
    pub(super) offsets: BTreeMap<QueueKey, u64>,
    /// The broker that it talks to: a slave, or a master that was elected.
    pub(super) at: usize,
}

impl World {
    pub(super) fn wake(&mut self, client: usize) -> Verdict {
        let at_us = self.now_us + self.random.between(1, 2 * self.plan.pace_us);
        self.events.at(at_us, Event::Wake { client });
        if client == self.slave_reader() {
            self.read_from_slave();
            return Ok(());
        }
        let server = self.server_of(client);
        if !self.brokers[server].leads() {
            return Ok(());
        }
        let waiting = self.clients[client].waiting.len();
        let request = match client {
            ADMIN | READER if waiting > 0 => return Ok(()),
            ADMIN => self.administers(),
            _ if Some(client) == self.popper() && waiting > 0 => return Ok(()),
            _ if Some(client) == self.popper() => self.pops(),
            _ if Some(client) == self.operator_client() && waiting > 0 => return Ok(()),
            _ if Some(client) == self.operator_client() => self.operates(),
            READER => self.reads(READER),
            _ if waiting >= UNDER_WAY_MAX || !self.produces => return Ok(()),
            _ => self.sends_messages(),
        };
        let Some(request) = request else { return Ok(()) };
        let client_of = &mut self.clients[client];
        client_of.waiting.insert(request.correlation, request.intent.clone());
        client_of.requests.push_back(request);
        self.later(server, 2 * self.plan.network_us, Happens::Request { client });
        Ok(())
    }

    fn administers(&mut self) -> Option<Request> {
        if !self.has_listed {
            return Some(self.words.list());
        }
        // They are made in order.
        let missing = self.topics.keys().filter(|name| name.starts_with('t')).count();
        if missing >= self.plan.topics {
            return None;
        }
        if self.is_varied && !(self.produces && self.random.once_in(TOPIC_PAUSE)) {
            return None;
        }
        let ms = if missing == 1 { self.plan.retention_ms } else { 0 };
        let keep = Keep { ms, bytes: 0 };
        Some(self.words.create(missing, &format!("t{missing}"), QUEUES, 0, keep, false))
    }

    pub(super) fn queues(&self) -> Vec<QueueKey> {
        self.topics.values().flat_map(|id| (0..QUEUES).map(|queue| (*id, queue))).collect()
    }

    pub(super) fn reads(&mut self, client: usize) -> Option<Request> {
        let queues = self.queues();
        let offsets = &self.clients[client].offsets;
        let wanted = |queue| Wanted {
            queue,
            offset: offsets.get(&queue).copied().unwrap_or(0),
            generation: 0,
            wish: None,
        };
        let wanted: Vec<Wanted> = queues.into_iter().map(wanted).collect();
        if wanted.is_empty() {
            return None;
        }
        let wait_ms = *self.random.pick(&[0, 100, 2_000]);
        Some(self.words.fetch(0, 0, 0, wait_ms, 256 << 10, 1000, wanted))
    }

    fn sends_messages(&mut self) -> Option<Request> {
        if self.topics.is_empty() || self.judge.sent() >= self.plan.messages {
            return None;
        }
        let queues = self.queues();
        let queue = *self.random.pick(&queues);
        let deliver_ms = self.delays(queue);
        let count = if deliver_ms > 0 { 1 } else { self.random.skewed(1, 40) as u32 };
        let (mut run, mut builder) = (Vec::new(), RecordBuilder::new());
        for run_count in 0..count {
            let mut body = vec![0; self.random.skewed(1, 6_000) as usize];
            self.random.fill(&mut body);
            let message_id = self.judge.next_id(run_count);
            let spec =
                MessageSpec { body: &body, message_id, deliver_ms, ..MessageSpec::default() };
            builder.append(&mut run, queue.0, queue.1, &spec).expect("within the limits");
            if run.len() > 12 << 10 {
                break;
            }
        }
        let flush = *self.random.pick(&[Flush::Sync, Flush::Async]);
        let (first, count) = self.judge.sends(&run, flush == Flush::Sync);
        let intent = Intent::Produce { queue, first, count };
        Some(self.words.produce(0, false, queue, count, flush.0, &run, intent))
    }

    /// The next request of a client comes in.
    pub(super) fn request(&mut self, broker: usize, client: usize) -> Verdict {
        let Some(request) = self.clients[client].requests.pop_front() else { return Ok(()) };
        if matches!(request.intent, Intent::Idle) {
            return self.changes_settings(broker, request.correlation);
        }
        let connection = CLIENTS_FROM + client as u64;
        let parsed = frame::parse(&request.bytes, u32::MAX);
        let frame = parsed.expect("clients send frames").expect("clients send whole frames");
        self.turn_ends(broker);
        self.feed(broker, Input::Request { connection, frame })
    }

    /// Requests that arrived together are handed over soon.
    pub(super) fn turn_ends(&mut self, broker: usize) {
        if !std::mem::replace(&mut self.brokers[broker].turn, true) {
            self.later(broker, 30, Happens::TurnEnd);
        }
    }

    /// The broker is down to which they were connected.
    pub(super) fn clients_lose(&mut self, broker: usize) {
        let reader = self.slave_reader();
        if self.clients[reader].at == broker {
            self.clients[reader].loses();
        }
        let is_governed = self.elections.is_some();
        if broker != self.served_by && !is_governed {
            return;
        }
        let its = self.clients.iter_mut().enumerate().filter(|(client, _)| *client != reader);
        its.filter(|(_, client)| !is_governed || client.at == broker)
            .for_each(|(_, client)| client.loses());
        self.has_listed = false;
        if self.random.percent(50) {
            self.reads_all_again();
        }
    }

    /// The consumer begins with the first messages.
    pub(super) fn reads_all_again(&mut self) {
        self.clients[READER].offsets.clear();
    }

    pub(super) fn client_hears(&mut self, broker: usize, connection: u64, bytes: &[u8]) -> Verdict {
        let Some(client) = connection.checked_sub(CLIENTS_FROM).map(|client| client as usize)
        else {
            // A link that is closed.
            return Ok(());
        };
        let parsed = frame::parse(bytes, u32::MAX);
        let frame = parsed.expect("brokers answer frames").expect("brokers answer whole frames");
        let correlation = frame.header.correlation.get();
        let Some(intent) = self.clients[client].waiting.remove(&correlation) else {
            return violation(format!(
                "broker {broker} answers what nobody asked: {:?}",
                frame.header
            ));
        };
        let reply = parse(&frame, &intent)?;
        self.trace(|| format!("broker {broker} answers client {client}: {reply:.200?}"));
        if client == self.slave_reader() {
            let Intent::Fetch { wanted, .. } = intent else { return Ok(()) };
            return self.slave_answers(broker, &wanted, reply);
        }
        if Some(client) == self.popper() {
            return self.popper_hears(broker, reply);
        }
        if Some(client) == self.operator_client() {
            return self.operator_hears(broker, intent, reply);
        }
        match (intent, reply) {
            (Intent::Produce { queue, first, .. }, Reply::Produced { base, records, position }) => {
                let status = status_of(&frame);
                self.acknowledged(broker, (queue, base), (first, records), position, status)
            }
            (Intent::Fetch { wanted, .. }, Reply::Fetched(fetched)) => {
                for fetched in &fetched {
                    let Some(wanted) = wanted.iter().find(|one| one.queue == fetched.queue) else {
                        return violation(format!("an answer about {:?}", fetched.queue));
                    };
                    self.fetched(broker, wanted, fetched)?;
                    let next = fetched.next_offset.max(fetched.min_offset);
                    self.clients[READER].offsets.insert(fetched.queue, next);
                }
                Ok(())
            }
            (Intent::List, Reply::Topics(topics)) => {
                for (name, id) in &self.topics {
                    if !topics.iter().any(|topic| topic.name == *name && topic.id == *id) {
                        return violation(format!("topic {name} is gone from broker {broker}"));
                    }
                }
                let announced = &self.judge.announced;
                if let Some(name) =
                    announced.iter().find(|name| !topics.iter().any(|topic| topic.name == **name))
                {
                    return violation(format!(
                        "broker {broker} does not know topic {name}, which was announced"
                    ));
                }
                self.topics.extend(topics.into_iter().map(|topic| (topic.name, topic.id)));
                self.has_listed = true;
                Ok(())
            }
            (Intent::Create { .. }, Reply::Topic(Some(topic))) => {
                self.topics.insert(topic.name, topic.id);
                Ok(())
            }
            _ => Ok(()),
        }
    }
}

fn status_of(frame: &Frame<'_>) -> SendStatus {
    let answer = frame::read_table::<ProduceAnswer<'_>>(frame.table);
    answer.map_or(SendStatus::SlaveNotAvailable, |answer| answer.status())
}
