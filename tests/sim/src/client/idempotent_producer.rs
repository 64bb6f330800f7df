//! Idempotent producers: each batch has a sequence number and is resent until its outcome is known,
//! sometimes without waiting for the response.

use crate::client::producer::{DeliveryTime, build_batch};
use crate::client::{ClientContext, WorkloadPhase};
use crate::protocol::{ParsedResponse, QueueKey, RequestIntent, sequences};
use ringmq_schema::error::Retry;
use std::collections::BTreeMap;

/// Maximum batches in flight per queue. The broker's deduplication window is larger.
const WINDOW: u32 = 16;

/// A batch that may or may not be stored.
#[derive(Debug)]
struct PendingBatch {
    queue: QueueKey,
    sequence: u32,
    first: u32,
    count: u32,
    flush: u8,
    run: Vec<u8>,
}

/// A simulated producer that resends sequenced batches, to exercise deduplication.
#[derive(Debug, Default)]
pub struct SimIdempotentProducer {
    id: u64,
    next_sequence: BTreeMap<QueueKey, u32>,
    pending: Vec<PendingBatch>,
}

impl SimIdempotentProducer {
    /// Creates the producer with id `number + 1`.
    pub fn new(number: usize) -> SimIdempotentProducer {
        SimIdempotentProducer { id: 1 + number as u64, ..SimIdempotentProducer::default() }
    }

    /// The queue of a pending batch whose topic satisfies `serves`, if any.
    pub fn queue_with_pending_batch(&self, serves: impl Fn(u32) -> bool) -> Option<QueueKey> {
        self.pending.iter().map(|batch| batch.queue).find(|queue| serves(queue.0))
    }

    /// Sends a new batch, and may resend a pending one.
    pub fn wake(&mut self, context: &mut ClientContext<'_>) {
        if context.phase == WorkloadPhase::AuditOnly {
            return;
        }
        if context.phase == WorkloadPhase::Active {
            if context.random.once_in(40) {
                let shard = context.random.below(u64::from(context.plan.shards)) as u16;
                context.close(shard);
            }
            self.send_new_batch(context);
        }
        if !self.pending.is_empty() && context.random.percent(40) {
            let at = context.random.index(self.pending.len());
            self.send(context, at, true);
        }
    }

    fn send_new_batch(&mut self, context: &mut ClientContext<'_>) {
        let queues = context.queues();
        if queues.is_empty() {
            return;
        }
        let queue = *context.random.pick(&queues);
        let next = self.next_sequence.entry(queue).or_default();
        let of_queue = self.pending.iter().filter(|batch| batch.queue == queue);
        let oldest = of_queue.map(|batch| batch.sequence).min().unwrap_or(*next);
        if *next >= oldest + WINDOW {
            return;
        }
        let sequence = *next;
        *next += 1;
        let first = context.oracle.messages.count();
        let flush = *context.random.pick(&[0, 0, 1, 2]);
        let max_count = context.random.between(1, 5) as u32;
        let mut run = build_batch(context, queue, max_count, 300, flush, DeliveryTime::Now);
        sequences::set_producer_sequence(&mut run, self.id, sequence);
        let count = context.oracle.messages.count() - first;
        context.oracle.messages.allow_resend(first, count);
        self.pending.push(PendingBatch { queue, sequence, first, count, flush, run });
        self.send(context, self.pending.len() - 1, false);
        if context.random.once_in(4) {
            self.send(context, self.pending.len() - 1, true);
        }
    }

    fn send(&self, context: &mut ClientContext<'_>, pending_index: usize, is_resend: bool) {
        let PendingBatch { queue, first, count, flush, ref run, .. } = self.pending[pending_index];
        let intent = RequestIntent::IdempotentProduce { queue, first, count, is_resend };
        let shard = context.shard_of(queue);
        let request = context.requests.produce(shard, false, queue, count, flush, run, intent);
        context.send(request);
    }

    /// Drops a pending batch once its outcome is final.
    pub fn handle_response(&mut self, intent: &RequestIntent, response: &ParsedResponse) {
        let RequestIntent::IdempotentProduce { first, .. } = intent else { return };
        let is_known = match response {
            ParsedResponse::Produced(_) => true,
            // These errors are final: the topic is gone.
            ParsedResponse::Rejected { status, .. } => {
                matches!(status.retry(), Retry::Never | Retry::AfterRefresh)
            }
            _ => false,
        };
        if is_known {
            self.pending.retain(|batch| batch.first != *first);
        }
    }
}
