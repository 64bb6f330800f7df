//! Deduplicates the batches of idempotent producers.

use crate::context::ShardContext;
use crate::context::deferred::PendingProduceAck;
use crate::peer::QueueId;
use crate::request::{ReplyTo, RequestError, request_error};
use crate::state::sequences::{DuplicateCheck, StoredBatch};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Produce;
use ringmq_schema::record::RecordHeader;
use ringmq_schema::tables::{has_fences, has_produce_flag};
use ringmq_schema::zerocopy::FromBytes;

/// At `max_idempotent_producers`, one in this many entries is evicted, so that the search for the
/// oldest ones is rare.
const EVICTED_ONE_IN: usize = 16;

/// The producer id and sequence number of a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct ProducerSequence {
    producer_id: u64,
    sequence_number: u32,
}

/// Reads the sequence of a validated batch; `None`: its producer is not idempotent.
#[inline(always)]
pub(super) fn sequence_of(batch: &[u8]) -> Option<ProducerSequence> {
    let (header, _) = RecordHeader::ref_from_prefix(batch).ok()?;
    let producer_id = header.producer_id.get();
    let sequence_number = header.producer_sequence.get();
    (producer_id != 0).then_some(ProducerSequence { producer_id, sequence_number })
}

impl ShardContext {
    /// Returns the stored copy of this batch, if there is one. Otherwise checks that it may be stored.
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
        if has_fences(table) {
            self.check_fences(queue, table)?;
        }
        self.make_space_for_producer(queue, producer);
        Ok(None)
    }

    /// Evicts the producers that have been idle longest if the table is full. Most are processes that
    /// have ended, and a retry follows its first attempt within seconds.
    pub(super) fn make_space_for_producer(&mut self, queue: QueueId, producer: u64) {
        let max = self.config.idempotent_producers;
        let sequences = &mut self.state.sequences;
        if sequences.len() >= max && !sequences.contains(queue, producer) {
            let kept = max - max.div_ceil(EVICTED_ONE_IN);
            sequences.evict_oldest(sequences.len() - kept, self.log.clock_ms(self.now));
        }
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
            self.log.request_sync(end);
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
        let memory_ms = self.config.idempotence_memory_ms;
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
        table: &[u8],
        offset: u64,
        position: u64,
    ) {
        let Some(ProducerSequence { producer_id: producer, sequence_number: number }) = sequence
        else {
            return;
        };
        let batch = StoredBatch { sequence: number, offset, position };
        let history = self.state.sequences.add(queue, producer, batch, self.log.clock_ms(self.now));
        // The log need not have this: a restart or failover ends the connections of the late copies.
        if has_produce_flag(table, Produce::VT_ENDS_EARLIER) {
            history.reject_below(number);
        }
    }
}
