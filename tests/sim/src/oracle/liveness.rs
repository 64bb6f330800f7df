//! Liveness: readable messages are delivered promptly, and every request gets a timely response.
//!
//! Checked throughout each incarnation:
//! - a fetch without a filter is not empty if the queue has messages that were already reported to
//!   a client;
//! - a fetch gets its response soon after a message is readable, and at the latest after its wait
//!   time;
//! - so does every other request, even on a full disk;
//! - a request for the end of a queue sees every message that was acknowledged before it arrived.
//!
//! These checks are off while the plan slows or fails the disk. Even then, some incarnations end
//! only when every request has its response: see `SingleBrokerSimulation::await_responses`.

use super::TrackedRequest;
use crate::protocol::{FetchTarget, QueueFetchResult, QueueKey, RequestIntent};
use crate::{CheckResult, violation};
use ringmq_schema::error::Status;
use std::collections::BTreeMap;

/// Checks that responses are timely, and that fetches return readable messages.
#[derive(Debug, Default)]
pub struct LivenessOracle {
    /// By queue: ends up to which messages can be read, and since when this is known.
    readable_ends_since_us: BTreeMap<QueueKey, Vec<(u64, u64)>>,
    /// By queue: acknowledged ends, and the events of their acknowledgements.
    acknowledged_ends: BTreeMap<QueueKey, Vec<(u64, u64)>>,
    /// Maximum time between a cause and its response, µs; `None`: unchecked.
    max_latency_us: Option<u64>,
}

impl LivenessOracle {
    /// Starts an incarnation with this bound on response latency.
    pub fn begin_incarnation(&mut self, max_latency_us: Option<u64>) {
        *self = LivenessOracle { max_latency_us, ..LivenessOracle::default() };
    }

    /// Records that a queue is readable up to `end`.
    pub fn mark_readable(&mut self, queue: QueueKey, end: u64, now_us: u64) {
        let ends = self.readable_ends_since_us.entry(queue).or_default();
        if ends.last().is_none_or(|(last, _)| *last < end) {
            ends.push((end, now_us));
        }
    }

    /// Records that a queue's messages up to `end` are acknowledged.
    pub fn mark_acknowledged(&mut self, queue: QueueKey, end: u64, event_number: u64) {
        self.acknowledged_ends.entry(queue).or_default().push((end, event_number));
    }

    /// Checks that clients read their own writes: `end` is what a request was told about a queue.
    pub fn check_end_covers_acks(
        &self,
        pending: &TrackedRequest,
        queue: QueueKey,
        end: u64,
    ) -> CheckResult {
        let acks = self.acknowledged_ends.get(&queue).filter(|_| self.max_latency_us.is_some());
        let mut acks = acks.into_iter().flatten();
        match acks.find(|(acked, event)| *acked > end && *event < pending.delivered.event_number) {
            Some((acked, _)) => violation(format!(
                "queue {queue:?} was acknowledged up to {acked}, and ends at {end} for {pending:?}"
            )),
            None => Ok(()),
        }
    }

    /// Since when it is known that a fetch could be served.
    fn servable_since(&self, wanted: &[FetchTarget]) -> Option<u64> {
        let readable_since = |wanted: &FetchTarget| {
            let ends = self.readable_ends_since_us.get(&wanted.queue)?;
            let index = ends.partition_point(|(end, _)| *end <= wanted.offset);
            ends.get(index).map(|(_, at_us)| *at_us)
        };
        wanted.iter().filter(|wanted| wanted.filter.is_none()).filter_map(readable_since).min()
    }

    /// Checks that a fetch makes progress if messages were readable before it arrived.
    pub fn check_fetch_progress(
        &self,
        pending: &TrackedRequest,
        targets: &[FetchTarget],
        fetched: &[QueueFetchResult],
    ) -> CheckResult {
        let advances = |fetched: &QueueFetchResult| {
            let requested = targets.iter().find(|targets| targets.queue == fetched.queue);
            fetched.status != Status::Ok
                || requested.is_some_and(|requested| fetched.next_offset > requested.offset)
        };
        let is_ready =
            self.servable_since(targets).is_some_and(|since| since < pending.delivered.at_us);
        if self.max_latency_us.is_some() && is_ready && !fetched.iter().any(advances) {
            return violation(format!(
                "something is ready, and a fetch brings nothing: {pending:?}"
            ));
        }
        Ok(())
    }

    /// Checks that the response to a delivered request is not overdue at `now_us`.
    pub fn check_deadline(&self, pending: &TrackedRequest, now_us: u64) -> CheckResult {
        let (Some(max_latency_us), true) =
            (self.max_latency_us, pending.delivered.event_number > 0)
        else {
            return Ok(());
        };
        let mut due_us = pending.delivered.at_us + u64::from(pending.wait_ms) * 1000;
        if let RequestIntent::Fetch { targets: wanted, .. } = &pending.intent
            && let Some(since) = self.servable_since(wanted)
        {
            due_us = due_us.min(since.max(pending.delivered.at_us));
        }
        if due_us + max_latency_us < now_us {
            let late_ms = (now_us - due_us) / 1000;
            return violation(format!("an answer is {late_ms} ms late: {pending:?}"));
        }
        Ok(())
    }
}
