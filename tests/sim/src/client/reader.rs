//! Readers without a group: they seek to random offsets, sometimes filter, and long-poll.

use crate::client::producer::TAGS;
use crate::client::{ClientContext, WorkloadPhase};
use crate::plan::Scenario;
use crate::protocol::{FetchTarget, ParsedResponse, QueueKey, SimFilter};
use ringmq_schema::error::Status;
use ringmq_schema::record;
use std::collections::{BTreeMap, BTreeSet};

/// A simulated consumer without a group, with at most one fetch in flight per shard.
#[derive(Debug, Default)]
pub struct SimReader {
    next_offsets: BTreeMap<QueueKey, u64>,
    waiting: BTreeSet<u16>,
}

impl SimReader {
    /// Fetches from a random shard; occasionally disconnects.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        if context.plan.scenario == Scenario::Backlog {
            return self.catch_up(context);
        }
        let shard = context.random.below(u64::from(context.plan.shards)) as u16;
        if context.random.once_in(60) {
            context.close(shard);
            self.waiting.remove(&shard);
        }
        if self.waiting.contains(&shard) {
            return;
        }
        let mut targets = Vec::new();
        for queue in context.queues() {
            if context.shard_of(queue) == shard && context.random.percent(70) {
                targets.push(self.pick_fetch_target(context, queue));
            }
        }
        if targets.is_empty() {
            return;
        }
        let wait_ms = *context.random.pick(&[0, 1, 20, 500]);
        let max_bytes = *context.random.pick(&[1, 4 << 10, 32 << 10, 1 << 20]);
        let max_records = *context.random.pick(&[1, 10, 1024]);
        let request = context.requests.fetch(shard, 0, 0, wait_ms, max_bytes, max_records, targets);
        self.waiting.insert(shard);
        context.send(request);
    }

    /// Starts once the backlog is complete, and reads it sequentially.
    fn catch_up(&mut self, context: &mut ClientContext<'_>) {
        let may_start = context.phase != WorkloadPhase::Active || context.reached_send_limit();
        if !may_start || !self.waiting.is_empty() {
            return;
        }
        let mut targets = Vec::new();
        for queue in context.queues() {
            let offset = *self.next_offsets.entry(queue).or_insert(0);
            targets.push(FetchTarget::new(queue, offset));
        }
        if !targets.is_empty() {
            let max_bytes = *context.random.pick(&[64 << 10, 256 << 10, 1 << 20]);
            let wait_ms = *context.random.pick(&[500, 10_000]);
            let request = context.requests.fetch(0, 0, 0, wait_ms, max_bytes, 100_000, targets);
            self.waiting.insert(0);
            context.send(request);
        }
    }

    fn pick_fetch_target(
        &mut self,
        context: &mut ClientContext<'_>,
        queue: QueueKey,
    ) -> FetchTarget {
        let end = context.oracle.messages.end_offset(queue);
        let next = self.next_offsets.entry(queue).or_insert(0);
        if context.random.once_in(10) {
            // Seek back, to cause disk reads.
            *next = context.random.below(end + 1);
        }
        let tag = *context.random.pick(&TAGS[1..]);
        let filter = match context.random.below(5) {
            0 => Some(SimFilter::Tag(record::tag_hash(tag))),
            1 => Some(SimFilter::generate(context.random, &TAGS[1..])),
            _ => None,
        };
        FetchTarget { queue, offset: *next, generation: 0, filter }
    }

    /// Advances the offsets from a fetch response.
    pub fn handle_response(&mut self, shard: u16, response: &ParsedResponse) {
        self.waiting.remove(&shard);
        let ParsedResponse::Fetched(queues) = response else { return };
        for fetched in queues {
            match fetched.status {
                Status::Ok => self.next_offsets.insert(fetched.queue, fetched.next_offset),
                Status::OffsetOutOfRange => {
                    self.next_offsets.insert(fetched.queue, fetched.min_offset)
                }
                // Skip corrupt messages.
                Status::Corrupt => {
                    let next =
                        self.next_offsets.get(&fetched.queue).map_or(0, |requested| requested + 1);
                    self.next_offsets.insert(fetched.queue, fetched.next_offset.max(next))
                }
                _ => None,
            };
        }
    }

    /// Forgets the fetch in flight to `shard`.
    pub fn handle_disconnect(&mut self, shard: u16) {
        self.waiting.remove(&shard);
    }

    /// Forgets all fetches in flight.
    pub fn abandon_requests(&mut self) {
        self.waiting.clear();
    }
}
