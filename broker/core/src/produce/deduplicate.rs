//! Deduplicates the batches of idempotent producers.

use crate::context::ShardContext;
use crate::context::deferred::PendingProduceAck;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestError, RequestResult, request_error};
use crate::state::sequences::{DuplicateCheck, StoredBatch};
use ringmq_schema::error::Status;
use ringmq_schema::record::{self, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;

/// At `max_idempotent_producers`, producers that have been idle for this long make room. Most are
/// short-lived processes that have ended, and retries stop long before.
const CROWDED_MEMORY_MS: u64 = 300_000;

/// The producer id and sequence number of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProducerSequence {
    producer_id: u64,
    sequence_number: u32,
}

/// Reads the sequence of a validated batch; `None`: its producer is not idempotent.
#[inline(always)] // Most producers are not idempotent.
pub(super) fn sequence_of(batch: &[u8]) -> Result<Option<ProducerSequence>, RequestError> {
    let Ok((header, _)) = RecordHeader::ref_from_prefix(batch) else { return Ok(None) };
    let producer = header.producer_id.get();
    if producer == 0 {
        return Ok(None);
    }
    check_uniform_sequence(batch, producer, header.producer_sequence.get()).map(Some)
}

#[cold]
fn check_uniform_sequence(
    batch: &[u8],
    producer: u64,
    number: u32,
) -> Result<ProducerSequence, RequestError> {
    let is_other = |header: &RecordHeader| {
        (header.producer_id.get(), header.producer_sequence.get()) != (producer, number)
    };
    if let Some(at) = record::records(batch).flatten().position(|found| is_other(found.header)) {
        let text = format!("record {at} of the batch has another producer id or sequence");
        return Err(request_error(Status::BadRecord, text));
    }
    Ok(ProducerSequence { producer_id: producer, sequence_number: number })
}

impl ShardContext {
    /// Returns the stored copy of this batch, if there is one. Otherwise checks that it may be stored.
    #[cold]
    pub(super) fn find_duplicate(
        &mut self,
        queue: QueueId,
        ProducerSequence { producer_id: producer, sequence_number: number }: ProducerSequence,
        table: &[u8],
    ) -> Result<Option<StoredBatch>, RequestError> {
        match self.state.sequences.check_duplicate(queue, producer, number) {
            DuplicateCheck::Stored(batch) => {
                self.metrics.duplicate_batches += 1;
                return Ok(Some(batch));
            }
            DuplicateCheck::TooOld => {
                let text = format!(
                    "batch {number} is older than all that are remembered of its producer: it may be stored"
                );
                return Err(request_error(Status::OutOfSequence, text));
            }
            DuplicateCheck::New => {}
        }
        self.check_fences(queue, table)?;
        self.check_producer_limit(queue, producer)?;
        Ok(None)
    }

    pub(super) fn check_producer_limit(&mut self, queue: QueueId, producer: u64) -> RequestResult {
        let max = self.config.idempotent_producers;
        if self.state.sequences.len() >= max && !self.state.sequences.contains(queue, producer) {
            self.forget_producers_idle_for(
                self.config.idempotence_memory_ms.min(CROWDED_MEMORY_MS),
            );
            if self.state.sequences.len() >= max {
                let text = format!(
                    "shard {} of broker {} remembers {max} idempotent producers and queues, the most allowed (max_idempotent_producers)",
                    self.config.shard, self.config.broker
                );
                return Err(RequestError {
                    retry_after_ms: 1000,
                    ..request_error(Status::Busy, text)
                });
            }
        }
        Ok(())
    }

    /// Acknowledges a batch whose first copy is stored, or being written.
    #[cold]
    pub(super) fn acknowledge_duplicate(
        &mut self,
        reply_to: ReplyTo,
        batch: StoredBatch,
        records: u32,
        durable: bool,
        is_half: bool,
    ) {
        if reply_to.one_way {
            return;
        }
        // promise: ack-is-durable. Units become durable as a whole, so the batch is durable when
        // its first byte is.
        let end = self.deferred.next_wait_position(batch.position, durable);
        if durable {
            self.sync_target = self.sync_target.max(end);
        }
        if is_half {
            return self.acknowledge_half(reply_to, batch.position, end);
        }
        let ReplyTo { connection, correlation, .. } = reply_to;
        let StoredBatch { offset: base_offset, position, .. } = batch;
        let produced = PendingProduceAck { correlation, base_offset, position, records };
        self.deferred.defer_ack(
            self.log.open_unit_position(),
            end,
            durable,
            connection,
            self.now,
            produced,
        );
    }

    /// Forgets producers that have sent nothing for a while.
    pub(crate) fn forget_idle_producers(&mut self) {
        self.forget_producers_idle_for(self.config.idempotence_memory_ms);
    }

    fn forget_producers_idle_for(&mut self, memory_ms: u64) {
        // Uses the log's clock: after a jump of the wall clock, all producers would seem idle.
        let since_ms = self.log.clock_ms(self.now).saturating_sub_unsigned(memory_ms);
        self.state.sequences.expire_idle_producers(since_ms);
    }

    /// Records where a batch of an idempotent producer was stored.
    #[inline(always)]
    pub(super) fn record_sequence(
        &mut self,
        queue: QueueId,
        sequence: Option<ProducerSequence>,
        offset: u64,
        position: u64,
    ) {
        let Some(ProducerSequence { producer_id: producer, sequence_number: number }) = sequence
        else {
            return;
        };
        let batch = StoredBatch { sequence: number, offset, position };
        self.state.sequences.add(queue, producer, batch, self.log.clock_ms(self.now));
    }
}
