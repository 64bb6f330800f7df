//! A simple consumer, which pops messages from the master, in some runs.
//!
//! All in-sync replicas must have what it receives. No two pops have the same nonce, even across
//! masters: an earlier pop's receipt must not be valid for a later one.

use super::ReplicaSimulation;
use crate::protocol::{
    ParsedResponse, PopParams, PoppedEntry, QueueFetchResult, ReceivedRecord, SimReceipt,
    SimRequest,
};
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use ringmq_schema::limits::INVISIBLE_MS_MIN;
use std::collections::BTreeSet;

/// Far more than one run takes: dead letters would create topics of their own.
const ATTEMPTS_MAX: u16 = 1_000;

/// The pop consumer's group, its pending receipts, and all nonces that it has seen.
#[derive(Debug, Default)]
pub(super) struct PopConsumerState {
    group: Option<u32>,
    /// Receipts to acknowledge next.
    receipts_to_ack: Vec<SimReceipt>,
    seen_nonces: BTreeSet<u64>,
}

impl ReplicaSimulation {
    /// The pop consumer's client index, if the run has one.
    pub(super) fn pop_client(&self) -> Option<usize> {
        self.has_mixed_workload.then(|| self.slave_reader_client() + 1)
    }

    /// The pop consumer's next request: group creation, ack or pop.
    pub(super) fn next_pop_request(&mut self) -> Option<SimRequest> {
        if !self.is_producing {
            return None;
        }
        let Some(group) = self.pop_consumer.group else {
            return Some(self.requests.create_group("poppers", ATTEMPTS_MAX));
        };
        let receipts = std::mem::take(&mut self.pop_consumer.receipts_to_ack);
        if !receipts.is_empty() && self.random.percent(80) {
            return Some(self.requests.ack(0, group, receipts));
        }
        let topics: Vec<u32> = self.topics.values().copied().collect();
        if topics.is_empty() {
            return None;
        }
        let pop = PopParams {
            group,
            topic: *self.random.pick(&topics),
            max_records: 4,
            max_bytes: 64 << 10,
            invisible_ms: INVISIBLE_MS_MIN,
            wait_ms: *self.random.pick(&[0, 50]),
            filter: None,
            keeps_unmatched: false,
        };
        Some(self.requests.pop(0, pop))
    }

    /// Checks the master's response to the pop consumer.
    pub(super) fn handle_pop_response(
        &mut self,
        master: usize,
        response: ParsedResponse,
    ) -> CheckResult {
        let popped = match response {
            ParsedResponse::GroupId(group) => {
                self.pop_consumer.group = Some(group);
                return Ok(());
            }
            ParsedResponse::Rejected { status: Status::UnknownGroup, .. } => {
                return violation(format!("broker {master} does not know the group that pops"));
            }
            ParsedResponse::Popped(popped) if !popped.is_empty() => popped,
            _ => return Ok(()),
        };
        let popped = self.planted.tamper_nonces(self.brokers[master].incarnation, popped);
        let (messages, records): (Vec<PoppedEntry>, Vec<ReceivedRecord>) =
            popped.into_iter().unzip();
        let nonces: BTreeSet<u64> = messages.iter().map(|one| one.nonce).collect();
        if let Some(nonce) =
            nonces.iter().find(|nonce| self.pop_consumer.seen_nonces.contains(nonce))
        {
            return violation(format!(
                "broker {master} gives the receipts of a pop the nonce {nonce}, which an earlier pop had"
            ));
        }
        self.pop_consumer.seen_nonces.extend(nonces);
        self.pop_consumer.receipts_to_ack = messages.iter().map(PoppedEntry::receipt).collect();
        let mut replicas = self.in_sync_slaves(master);
        replicas.push(master);
        for record in records {
            let fetched = QueueFetchResult {
                queue: record.queue,
                next_offset: record.offset + 1,
                high_watermark: 0,
                min_offset: 0,
                status: Status::Ok,
                records: vec![record],
            };
            self.check_records(&replicas, &fetched)?;
        }
        Ok(())
    }
}
