//! A consumer that reads from slaves, and switches between them.
//!
//! All in-sync replicas must have what it receives, so that every later master has it. It therefore
//! counts as seen, like messages read from the master.

use super::ReplicaSimulation;
use super::clients::ReplicaSetClient;
use super::events::BrokerEvent;
use crate::protocol::{FetchTarget, ParsedResponse, QueueFetchResult};
use crate::{CheckResult, violation};
use ringmq_core::ShardReplica;
use ringmq_schema::error::Status;

/// The reader switches slaves after this many responses, on average.
const SWITCH_ONE_IN: u64 = 30;

impl ReplicaSimulation {
    /// The slave reader's client index.
    pub(super) fn slave_reader_client(&self) -> usize {
        2 + self.plan.producers
    }

    /// Sends the reader's next fetch to a slave.
    pub(super) fn read_from_slave(&mut self) {
        let client = self.slave_reader_client();
        if !self.clients[client].awaiting_response.is_empty() {
            return;
        }
        if self.random.once_in(SWITCH_ONE_IN) {
            self.clients[client].offsets.clear();
        }
        let is_slave =
            |at: &usize| matches!(self.brokers[*at].host.core, Some(ShardReplica::Slave(_)));
        let slaves: Vec<usize> = (0..self.brokers.len()).filter(is_slave).collect();
        let at = self.clients[client].broker;
        let at = match slaves.contains(&at) && !self.random.once_in(SWITCH_ONE_IN) {
            true => at,
            false if slaves.is_empty() => return,
            false => *self.random.pick(&slaves),
        };
        let Some(request) = self.next_fetch_request(client) else { return };
        let one = &mut self.clients[client];
        one.broker = at;
        one.awaiting_response.insert(request.correlation, request.intent.clone());
        one.requests_in_transit.push_back(request);
        self.schedule_within(at, 2 * self.plan.network_us, BrokerEvent::Request { client });
    }

    /// Checks a slave's response, and advances the reader's offsets.
    pub(super) fn handle_slave_response(
        &mut self,
        slave: usize,
        wanted: &[FetchTarget],
        response: ParsedResponse,
    ) -> CheckResult {
        // The slave may have no tables yet, or not know the topic.
        let ParsedResponse::Fetched(mut fetched) = response else { return Ok(()) };
        self.tamper_slave_fetch(slave, wanted, &mut fetched);
        for got in &fetched {
            let Some(wanted) = wanted.iter().find(|one| one.queue == got.queue) else {
                return violation(format!("an answer of slave {slave} about {:?}", got.queue));
            };
            self.check_slave_fetch(slave, wanted, got)?;
            let next = got.next_offset.max(got.min_offset);
            let client = self.slave_reader_client();
            self.clients[client].offsets.insert(got.queue, next);
        }
        Ok(())
    }

    fn check_slave_fetch(
        &mut self,
        slave: usize,
        wanted: &FetchTarget,
        got: &QueueFetchResult,
    ) -> CheckResult {
        if got.status == Status::OffsetOutOfRange && wanted.offset >= got.min_offset {
            return violation(format!(
                "slave {slave} sends a consumer back, which wants what only its master may have: {wanted:?} {got:?}"
            ));
        }
        let master = self.master;
        let has_master = self.brokers[master].is_master();
        let mut replicas = if has_master { self.in_sync_slaves(master) } else { Vec::new() };
        replicas.extend(has_master.then_some(master));
        replicas.push(slave);
        self.check_records(&replicas, got)?;
        self.check_consumed_still_returned(slave, wanted, got)
    }
}

impl ReplicaSetClient {
    /// Drops all pending requests, because the client's broker went down.
    pub(super) fn disconnect(&mut self) {
        self.requests_in_transit.clear();
        self.awaiting_response.clear();
    }
}
