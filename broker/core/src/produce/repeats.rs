//! Batches of idempotent producers that arrive again.

use crate::context::Context;
use crate::context::waiting::Produced;
use crate::peer::QueueId;
use crate::request::{Handled, Refuse, ReplyTo, refuse};
use crate::seam::Memory;
use crate::state::sequences::{Batch, Known};
use ringmq_schema::error::Status;
use ringmq_schema::record::{self, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;

/// The number that an idempotent producer gave a batch.
#[derive(Debug, Clone, Copy)]
pub(super) struct Sequence {
    producer: u64,
    number: u32,
}

/// Reads the sequence of a run that was checked; `None`: its producer is not idempotent.
#[inline(always)] // Most producers are not.
pub(super) fn sequence_of(run: &[u8]) -> Result<Option<Sequence>, Refuse> {
    let Ok((header, _)) = RecordHeader::ref_from_prefix(run) else { return Ok(None) };
    let producer = header.producer_id.get();
    if producer == 0 {
        return Ok(None);
    }
    check_sequence(run, producer, header.producer_sequence.get()).map(Some)
}

#[cold]
fn check_sequence(run: &[u8], producer: u64, number: u32) -> Result<Sequence, Refuse> {
    let is_other = |header: &RecordHeader| {
        (header.producer_id.get(), header.producer_sequence.get()) != (producer, number)
    };
    if let Some(at) = record::records(run).flatten().position(|found| is_other(found.header)) {
        let text = format!("record {at} of the batch has another producer id or sequence");
        return Err(refuse(Status::BadRecord, text));
    }
    Ok(Sequence { producer, number })
}

impl<M: Memory> Context<M> {
    /// Returns the stored copy of this batch, if there is one. Otherwise checks that it may be stored.
    #[cold]
    pub(super) fn find_repeated(
        &mut self,
        queue: QueueId,
        Sequence { producer, number }: Sequence,
        table: &[u8],
    ) -> Result<Option<Batch>, Refuse> {
        match self.state.sequences.look_up(queue, producer, number) {
            Known::Stored(batch) => {
                self.figures.repeated_batches += 1;
                return Ok(Some(batch));
            }
            Known::Forgotten => {
                let text = format!(
                    "batch {number} is older than all that are remembered of its producer: it may be stored"
                );
                return Err(refuse(Status::OutOfSequence, text));
            }
            Known::New => {}
        }
        self.check_fences(queue, table)?;
        self.check_room_for_producer(queue, producer)?;
        Ok(None)
    }

    pub(super) fn check_room_for_producer(&mut self, queue: QueueId, producer: u64) -> Handled {
        let most = self.config.idempotent_producers;
        if self.state.sequences.len() >= most && !self.state.sequences.has(queue, producer) {
            self.forget_idle_producers();
            if self.state.sequences.len() >= most {
                let text = format!(
                    "shard {} of broker {} remembers {most} idempotent producers and queues, the most allowed (max_idempotent_producers)",
                    self.config.shard, self.config.broker
                );
                return Err(Refuse { retry_after_ms: 1000, ..refuse(Status::Busy, text) });
            }
        }
        Ok(())
    }

    /// Acknowledges a batch whose first copy is stored, or on its way to the disk.
    #[cold]
    pub(super) fn acknowledge_again(
        &mut self,
        asker: ReplyTo,
        batch: Batch,
        records: u32,
        (durable, is_half): (bool, bool),
    ) {
        if asker.one_way {
            return;
        }
        // promise: ack-is-durable. Units become durable as a whole, so the batch is durable when
        // its first byte is.
        let end = self.waiting.end_after(batch.position, durable);
        if durable {
            self.sync_wanted = self.sync_wanted.max(end);
        }
        if is_half {
            return self.acknowledge_half(asker, batch.position, end);
        }
        let ReplyTo { connection, correlation, .. } = asker;
        let Batch { offset: base_offset, position, .. } = batch;
        let produced = Produced { correlation, base_offset, position, records };
        let ends = (self.log.open_position(), end);
        self.waiting.acknowledge(ends, durable, connection, self.now, produced);
    }

    /// Forgets producers that have sent nothing for a while.
    pub(crate) fn forget_idle_producers(&mut self) {
        let memory_ms = self.config.idempotence_memory_ms;
        // After a leap of the wall clock all of them would seem idle.
        let since_ms = self.log.clock_ms(self.now).saturating_sub_unsigned(memory_ms);
        self.state.sequences.forget_before(since_ms);
    }

    /// Notes where a batch of an idempotent producer was stored.
    #[inline(always)]
    pub(super) fn note_sequence(
        &mut self,
        queue: QueueId,
        sequence: Option<Sequence>,
        offset: u64,
        position: u64,
    ) {
        let Some(Sequence { producer, number }) = sequence else { return };
        let batch = Batch { number, offset, position };
        self.state.sequences.add(queue, producer, batch, self.log.clock_ms(self.now));
    }
}
