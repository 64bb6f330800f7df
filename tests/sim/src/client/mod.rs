//! Clients of the simulated broker. Each acts when it is woken, and handles the responses to its
//! requests.

pub mod admin;
pub mod auditor;
pub mod compacted;
pub mod faulty;
pub mod idempotent_producer;
pub mod member;
pub mod pop_consumer;
pub mod producer;
pub mod reader;
pub mod transaction_producer;

use crate::CheckResult;
use crate::oracle::Oracle;
use crate::plan::SimulationPlan;
use crate::protocol::{ParsedResponse, QueueKey, RequestBuilder, RequestIntent, SimRequest};
use crate::random::SeededRng;
use ringmq_schema::placement::shard_of_queue;
use std::collections::BTreeMap;

/// The phase of the workload, which decides what clients may do.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum WorkloadPhase {
    /// All operations and faults are allowed.
    Active,
    /// No more faults; everything that was started must complete.
    Settling,
    /// Only the auditor sends new requests.
    AuditOnly,
}

/// Open connection ids by client and shard. Ids are never reused.
#[derive(Debug, Default)]
pub struct ClientConnections {
    open: BTreeMap<(usize, u16), u64>,
    last_id: u64,
}

impl ClientConnections {
    /// Returns the id of a client's connection to a shard, opening one if needed.
    pub fn connect(&mut self, client: usize, shard: u16) -> u64 {
        *self.open.entry((client, shard)).or_insert_with(|| {
            self.last_id += 1;
            self.last_id
        })
    }

    /// Closes a client's connection to a shard. Returns its id if it was open.
    pub fn close(&mut self, client: usize, shard: u16) -> Option<u64> {
        self.open.remove(&(client, shard))
    }

    /// Drops all connections.
    pub fn close_all(&mut self) {
        self.open.clear();
    }
}

/// The simulation state that a client may use during one step.
pub struct ClientContext<'a> {
    /// The client's index.
    pub client: usize,
    /// Simulated time, µs.
    pub now_us: u64,
    /// The broker's wall clock, ms.
    pub wall_ms: i64,
    /// The current phase of the workload.
    pub phase: WorkloadPhase,
    /// The auditor has listed the topics in this incarnation.
    pub topics_listed: bool,
    /// Planted bug: group members commit offsets of messages that they have not finished.
    pub bug_commits_unfinished: bool,
    /// The run's plan.
    pub plan: &'a SimulationPlan,
    /// The run's random number generator.
    pub random: &'a mut SeededRng,
    /// Records and checks all requests and responses.
    pub oracle: &'a mut Oracle,
    /// Builds requests.
    pub requests: &'a mut RequestBuilder,
    /// The open connections of all clients.
    pub connections: &'a mut ClientConnections,
    /// Requests to send, each on its connection.
    pub outgoing: Vec<(u64, SimRequest)>,
    /// Connections to close.
    pub connections_to_close: Vec<(u64, u16)>,
}

impl ClientContext<'_> {
    /// Sends on the client's connection to the shard in the request.
    pub fn send(&mut self, request: SimRequest) {
        let connection = self.connections.connect(self.client, request.shard);
        self.outgoing.push((connection, request));
    }

    /// Breaks the connection to a shard.
    pub fn close(&mut self, shard: u16) {
        if let Some(connection) = self.connections.close(self.client, shard) {
            self.connections_to_close.push((connection, shard));
        }
    }

    /// The shard of a queue.
    pub fn shard_of(&self, queue: QueueKey) -> u16 {
        shard_of_queue(queue.0, queue.1, self.plan.shards)
    }

    /// Whether the plan's number of messages or log bytes has been reached.
    pub fn reached_send_limit(&self) -> bool {
        let messages = &self.oracle.messages;
        messages.count() >= self.plan.messages || messages.log_end() >= self.plan.log_bytes
    }

    /// Queues of all topics that can be used.
    pub fn queues(&self) -> Vec<QueueKey> {
        let live = self.oracle.topics.live();
        live.flat_map(|(_, id, topic)| (0..topic.queues).map(move |q| (id, q))).collect()
    }
}

/// A simulated client of any kind.
#[derive(Debug)]
#[allow(missing_docs)]
pub enum SimClient {
    Producer(producer::SimProducer),
    IdempotentProducer(idempotent_producer::SimIdempotentProducer),
    Reader(reader::SimReader),
    Member(member::SimGroupMember),
    PopConsumer(pop_consumer::SimPopConsumer),
    TransactionProducer(transaction_producer::SimTransactionProducer),
    CompactedTopic(compacted::CompactedTopicClient),
    Admin(admin::SimAdmin),
    Faulty(faulty::FaultyClient),
    Auditor(auditor::RecoveryAuditor),
}

impl SimClient {
    /// Lets the client take its next step.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        match self {
            SimClient::Producer(producer) => producer.wake(context),
            SimClient::IdempotentProducer(producer) => producer.wake(context),
            SimClient::Reader(reader) => reader.wake(context),
            SimClient::Member(member) => member.wake(context),
            SimClient::PopConsumer(consumer) => consumer.wake(context),
            SimClient::TransactionProducer(producer) => producer.wake(context),
            SimClient::CompactedTopic(table_client) => table_client.wake(context),
            SimClient::Admin(admin) => admin.wake(context),
            SimClient::Faulty(client) => client.wake(context),
            SimClient::Auditor(auditor) => auditor.wake(context),
        }
    }

    /// Handles a response from `shard`.
    pub fn handle_response(
        &mut self,
        context: &mut ClientContext<'_>,
        shard: u16,
        intent: &RequestIntent,
        response: &ParsedResponse,
    ) -> CheckResult {
        match self {
            SimClient::Producer(producer) => producer.handle_response(context.now_us, response),
            SimClient::IdempotentProducer(producer) => producer.handle_response(intent, response),
            SimClient::Reader(reader) => reader.handle_response(shard, response),
            SimClient::Member(member) => member.handle_response(context, shard, intent, response),
            SimClient::PopConsumer(consumer) => consumer.handle_response(shard, intent, response),
            SimClient::TransactionProducer(producer) => {
                producer.handle_response(context, shard, intent, response)
            }
            SimClient::CompactedTopic(table_client) => {
                table_client.handle_response(context, intent, response)?
            }
            SimClient::Admin(admin) => admin.handle_response(intent),
            SimClient::Faulty(_) => {}
            SimClient::Auditor(auditor) => {
                auditor.handle_response(context, shard, intent, response)?
            }
        }
        Ok(())
    }

    /// The broker closed the connection to a shard: requests in flight on it get no response.
    pub fn handle_disconnect(&mut self, context: &mut ClientContext<'_>, shard: u16) {
        match self {
            SimClient::Reader(reader) => reader.handle_disconnect(shard),
            SimClient::PopConsumer(consumer) => consumer.handle_disconnect(shard),
            SimClient::TransactionProducer(producer) => producer.handle_disconnect(shard),
            SimClient::Auditor(auditor) => auditor.handle_disconnect(context, shard),
            _ => self.abandon_requests(),
        }
    }

    /// The broker crashed: requests in flight get no response.
    pub fn abandon_requests(&mut self) {
        match self {
            SimClient::Producer(producer) => producer.abandon_requests(),
            SimClient::Reader(reader) => reader.abandon_requests(),
            SimClient::Member(member) => member.abandon_requests(),
            SimClient::PopConsumer(consumer) => consumer.abandon_requests(),
            SimClient::TransactionProducer(producer) => producer.abandon_requests(),
            SimClient::CompactedTopic(table_client) => table_client.abandon_requests(),
            SimClient::Admin(admin) => admin.abandon_requests(),
            SimClient::IdempotentProducer(_) | SimClient::Faulty(_) => {}
            SimClient::Auditor(auditor) => auditor.restart_audit(),
        }
    }
}
