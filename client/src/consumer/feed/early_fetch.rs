//! Predicts the fetch that follows a large response, so that the broker can work on it while this
//! response is verified.
//!
//! Invariants:
//! - a prediction changes nothing in the buffer. Its response is used only if the next real plan
//!   asks for the same. So a seek, a revocation or a bad checksum discards it;
//! - that plan is made right after the response is buffered. So an early fetch is within the
//!   limits and the budget of any other fetch.

use super::{FetchBuffer, FetchPlan, QueueFetchEntry};
use crate::connection::ResponseFrame;
use crate::consumer::budget::BufferUsage;
use ringmq_schema::consume::{FetchAnswer, FetchedQueue};
use std::collections::HashMap;
use std::sync::Arc;

/// Shorter responses are verified too quickly for an early fetch to gain anything.
pub(super) const RESPONSE_BYTES_MIN: usize = 256 << 10;

impl FetchBuffer {
    /// The plan that is likely to follow `response`, if its queues have more records.
    pub(in crate::consumer) fn predict_next_fetch(
        &self,
        broker: &Arc<str>,
        shard: u16,
        plan: &FetchPlan,
        response: &ResponseFrame,
    ) -> Option<FetchPlan> {
        let bytes = response.records().len();
        // A restart of the broker must be able to cancel each fetch of unflushed messages.
        if bytes < RESPONSE_BYTES_MIN || plan.verify_on_broker || self.reads_unflushed {
            return None;
        }
        let table = response.read::<FetchAnswer<'_>>("fetch").ok()?;
        let fetched = table.queues().into_iter().flatten();
        let fetched: HashMap<(u32, u32), &FetchedQueue> =
            fetched.map(|it| ((it.topic(), it.queue()), it)).collect();
        if fetched.values().any(|it| it.status() != 0)
            || fetched.values().all(|it| it.next_offset() >= it.high_watermark())
        {
            return None;
        }
        let state = self.lock();
        // Any other queue of the shard could join the next plan.
        if state.by_shard.get(&(Arc::clone(broker), shard))?.len() != plan.queues.len() {
            return None;
        }
        let usage = BufferUsage {
            bytes: state.buffered_bytes + bytes,
            has_nothing_deliverable: false,
            ..state.usage()
        };
        let mut next = FetchPlan { queues: Vec::new(), max_records: 0, ..*plan };
        for entry in &plan.queues {
            let held = state.assigned_queues.get(&entry.id)?;
            let fetched = fetched.get(&(entry.topic_id, entry.queue));
            let added = fetched.map_or(0, |it| it.records() as usize);
            let records = held.record_count_without_stuck() + added;
            let queue_bytes = held.unconsumed_bytes + if added > 0 { bytes } else { 0 };
            if !self.limits.has_space(records, queue_bytes)
                || !self.limits.allows_fetch(queue_bytes, usage)
            {
                return None;
            }
            next.max_records =
                (self.limits.queue_records - records).saturating_add(next.max_records);
            let offset = fetched.map_or(entry.offset, |it| it.next_offset());
            next.queues.push(QueueFetchEntry { offset, ..entry.clone() });
        }
        Some(next)
    }
}

impl FetchPlan {
    /// Whether the response to `predicted` is a response to this plan.
    pub(in crate::consumer) fn is_served_by(&self, predicted: &FetchPlan) -> bool {
        self.queues == predicted.queues
            && self.max_records >= predicted.max_records
            && !self.verify_on_broker
    }
}
