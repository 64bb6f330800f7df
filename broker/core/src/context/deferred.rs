//! Defers responses and other steps until a log position is staged or durable.

use crate::interface::{ConnectionId, Now, Outbox};
use crate::peer::{FullRegistry, QueueOwnership};
use crate::request::{ReplyTo, push_response};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::{ProduceAnswerArgs, SendStatus};
use ringmq_schema::tables::push_produce_response;
use std::collections::VecDeque;
use std::sync::Arc;

/// A stored batch whose producer waits for the acknowledgement.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingProduceAck {
    pub(crate) correlation: u64,
    pub(crate) base_offset: u64,
    pub(crate) position: u64,
    pub(crate) records: u32,
}

/// Batches that one connection sent together. They are in one unit, so they become durable
/// together.
#[derive(Debug, Clone, Copy)]
struct ConnectionAckBatch {
    connection: ConnectionId,
    store_ms: i64,
    received_us: u64,
    /// How many entries of [`StepsByLogPosition::pending_acks`] belong to this group.
    ack_count: usize,
}

/// Work to do once the log has reached a position.
#[derive(Debug)]
pub(crate) enum DeferredStep {
    /// Send a response that is already encoded.
    Respond(ReplyTo, Vec<u8>),
    /// Send the popped messages of the pop with this number.
    RespondToPop(u64),
    /// A change of a topic or group is durable here.
    RegistryChangeDurable { version: u64 },
    /// Apply a deletion that this shard had missed, and continue with the full registry.
    MissedDeletionDurable { version: u64, full_registry: Arc<FullRegistry> },
    /// Topics and groups that this shard was missing are durable here.
    FullRegistryDurable(Arc<FullRegistry>),
    /// An ownership is durable here: report it to the group's shard.
    OwnershipDurable { to: u16, ownership: QueueOwnership, accepted: bool },
    /// The end offsets of queues at a group's start are durable: report that to the group's shard.
    QueueEndsStored(PendingGroupStartReport),
    /// The start offsets of a group are durable.
    GroupStarted(u32),
    /// The trash entries of the deletion with this number are durable.
    TrashDurable(u64),
    /// The new epoch is durable.
    EpochDurable,
    /// The record of the hole in the segment with this base is durable.
    HoleRecordDurable(u64),
    /// A snapshot is complete and durable.
    SnapshotDurable { begin: u64 },
}

#[derive(Debug)]
enum DeferredEntry {
    Acknowledge(ConnectionAckBatch),
    /// Already acknowledged with a timeout status.
    AckedWithTimeout,
    Step(DeferredStep),
}

/// A request that is still waiting when the shard can write no more.
#[derive(Debug)]
pub(crate) enum AbortedRequest {
    Request(ReplyTo),
    /// The pop with this number.
    Pop(u64),
}

/// Deferred steps, ordered by the log position that they wait for.
#[derive(Debug, Default)]
struct StepsByLogPosition {
    steps: VecDeque<(u64, DeferredEntry)>,
    /// Batches to acknowledge, in the order of the [`DeferredEntry::Acknowledge`]s.
    pending_acks: VecDeque<PendingProduceAck>,
    /// Number of `Acknowledge` entries in `steps`.
    ack_entry_count: usize,
    /// Batches acknowledged with another status than `SendOk`.
    degraded_acks: u64,
    /// Where the last batch ends that was acknowledged in its turn.
    acknowledged_end: u64,
}

impl StepsByLogPosition {
    /// Number of waiting requests and other steps.
    pub(crate) fn len(&self) -> usize {
        self.steps.len() - self.ack_entry_count + self.pending_acks.len()
    }

    fn push(&mut self, end: u64, step: DeferredEntry) {
        debug_assert!(self.steps.back().is_none_or(|(last, _)| *last <= end));
        self.steps.push_back((end, step));
    }

    /// Like [`DeferredSteps::ack_due_and_pop_step`], for a log that has reached `reached_position`.
    fn ack_due_and_pop_step(
        &mut self,
        reached_position: u64,
        status: SendStatus,
        out: &mut Outbox,
    ) -> Option<DeferredStep> {
        while let Some((end, step)) = self.steps.pop_front_if(|(end, _)| *end <= reached_position) {
            match step {
                DeferredEntry::Acknowledge(batches) => {
                    self.acknowledged_end = end;
                    self.acknowledge(batches, status, out)
                }
                DeferredEntry::AckedWithTimeout => {}
                DeferredEntry::Step(deferred) => return Some(deferred),
            }
        }
        None
    }

    /// Acknowledges all batches of a dequeued group, in one action.
    fn acknowledge(&mut self, batches: ConnectionAckBatch, status: SendStatus, out: &mut Outbox) {
        self.ack_entry_count -= 1;
        if status != SendStatus::SendOk {
            self.degraded_acks += batches.ack_count as u64;
        }
        let start = out.response_heads.len();
        for produced in self.pending_acks.drain(..batches.ack_count) {
            let response = ProduceAnswerArgs {
                base_offset: produced.base_offset,
                records: produced.records,
                position: produced.position,
                store_ms: batches.store_ms,
                status,
            };
            push_produce_response(&mut out.response_heads, produced.correlation, &response);
        }
        push_response(batches.connection, start, out);
    }
}

/// The log positions up to which deferred steps are due.
#[derive(Debug, Clone, Copy)]
pub(crate) struct AckPositions {
    /// ASYNC messages are acknowledged up to this position.
    pub(crate) async_end: u64,
    /// SYNC messages are acknowledged up to this position.
    pub(crate) sync_end: u64,
    /// All other steps that need durability are due up to this position.
    pub(crate) watermark: u64,
    /// The status that the acknowledgements carry.
    pub(crate) status: SendStatus,
}

/// The acknowledgements and other steps that wait until a log position is staged or durable.
#[derive(Debug, Default)]
pub(crate) struct DeferredSteps {
    /// Acknowledgements of SYNC messages. A master that does not wait for its slaves sends them
    /// before the watermark has passed.
    sync_acks: StepsByLogPosition,
    /// Steps that wait for the watermark: the records must be durable.
    awaiting_watermark: StepsByLogPosition,
    /// Steps that wait for the staged position: the records must survive `kill -9`.
    awaiting_staging: StepsByLogPosition,
}

impl DeferredSteps {
    pub(crate) fn len(&self) -> usize {
        self.sync_acks.len() + self.awaiting_watermark.len() + self.awaiting_staging.len()
    }

    /// Batches acknowledged with another status than `SendOk`.
    pub(crate) fn degraded_acks(&self) -> u64 {
        self.sync_acks.degraded_acks + self.awaiting_staging.degraded_acks
    }

    /// The log position up to which producers have their acknowledgements.
    pub(crate) fn acknowledged_end(&self) -> u64 {
        self.sync_acks.acknowledged_end.max(self.awaiting_staging.acknowledged_end)
    }

    /// Whether an ASYNC message or a pop waits. Commits alone are not worth a staging ring.
    pub(crate) fn gains_from_staging(&self) -> bool {
        self.awaiting_staging.ack_entry_count > 0
            || matches!(
                self.awaiting_staging.steps.back(),
                Some((_, DeferredEntry::Step(DeferredStep::RespondToPop(_))))
            )
    }

    fn queue_mut(&mut self, durable: bool) -> &mut StepsByLogPosition {
        if durable { &mut self.awaiting_watermark } else { &mut self.awaiting_staging }
    }

    /// Acknowledges a batch that ends at `end`, in the unit that begins at `unit`, when
    /// [`DeferredSteps::push`] would run a step.
    #[inline(always)] // See `produce::produced`.
    pub(crate) fn defer_ack(
        &mut self,
        unit: u64,
        end: u64,
        durable: bool,
        connection: ConnectionId,
        now: Now,
        produced: PendingProduceAck,
    ) {
        let list = if durable { &mut self.sync_acks } else { &mut self.awaiting_staging };
        list.pending_acks.push_back(produced);
        let store_ms = now.wall_ms;
        let received_us = now.mono_us;
        if let Some((last, DeferredEntry::Acknowledge(batches))) = list.steps.back_mut()
            && *last > unit
            && (batches.connection, batches.received_us) == (connection, received_us)
            && batches.store_ms == store_ms
        {
            *last = end;
            batches.ack_count += 1;
            return;
        }
        list.ack_entry_count += 1;
        let batches = ConnectionAckBatch { connection, store_ms, received_us, ack_count: 1 };
        list.push(end, DeferredEntry::Acknowledge(batches));
    }

    /// The lowest position after this one that a new step may wait for without overtaking a queued
    /// step.
    pub(crate) fn next_wait_position(&mut self, position: u64, durable: bool) -> u64 {
        let last = |list: &StepsByLogPosition| list.steps.back().map_or(0, |(last, _)| *last);
        let last = match durable {
            true => last(&self.sync_acks).max(last(&self.awaiting_watermark)),
            false => last(&self.awaiting_staging),
        };
        last.max(position + 1)
    }

    /// Runs a step when everything below `end` is durable or, if `durable` is false, when it is
    /// staged.
    pub(crate) fn push(&mut self, end: u64, durable: bool, deferred: DeferredStep) {
        self.queue_mut(durable).push(end, DeferredEntry::Step(deferred));
    }

    /// Acknowledges what is due, up to the next due step that is not an acknowledgement, and
    /// returns that step.
    pub(crate) fn ack_due_and_pop_step(
        &mut self,
        reached: &AckPositions,
        out: &mut Outbox,
    ) -> Option<DeferredStep> {
        let AckPositions { async_end, sync_end, watermark, status } = *reached;
        let next = self.sync_acks.ack_due_and_pop_step(sync_end, status, out);
        let next =
            next.or_else(|| self.awaiting_watermark.ack_due_and_pop_step(watermark, status, out));
        next.or_else(|| self.awaiting_staging.ack_due_and_pop_step(async_end, status, out))
    }

    /// Acknowledges batches that have waited for too long: for the disk, or for slaves if the batch
    /// is durable here, which ends at `flushed`.
    pub(crate) fn ack_timed_out_batches(
        &mut self,
        flushed: u64,
        disk_timeout_us: u64,
        slave_timeout_us: u64,
        now: Now,
        out: &mut Outbox,
    ) {
        let mut expired = Vec::new();
        for (end, step) in &mut self.sync_acks.steps {
            let (timeout_us, status) = match *end <= flushed {
                true => (slave_timeout_us, SendStatus::FlushSlaveTimeout),
                false => (disk_timeout_us, SendStatus::FlushDiskTimeout),
            };
            match step {
                DeferredEntry::Acknowledge(batches)
                    if now.mono_us > batches.received_us + timeout_us =>
                {
                    expired.push((*batches, status));
                    *step = DeferredEntry::AckedWithTimeout;
                }
                DeferredEntry::Acknowledge(_) => break,
                DeferredEntry::AckedWithTimeout | DeferredEntry::Step(_) => {}
            }
        }
        for (batches, status) in expired {
            self.sync_acks.acknowledge(batches, status, out);
        }
    }

    /// Returns all requests that still wait: nothing will be written any more.
    pub(crate) fn abort_all(self) -> Vec<AbortedRequest> {
        let mut aborted = Vec::new();
        let opcode = Opcode::Produce.code();
        for StepsByLogPosition { steps, pending_acks: produced, .. } in
            [self.sync_acks, self.awaiting_watermark, self.awaiting_staging]
        {
            let mut produced = produced.into_iter();
            for (_, step) in steps {
                match step {
                    DeferredEntry::Acknowledge(ConnectionAckBatch {
                        connection,
                        ack_count: count,
                        ..
                    }) => {
                        let batches = produced.by_ref().take(count);
                        aborted.extend(batches.map(|PendingProduceAck { correlation, .. }| {
                            let reply_to =
                                ReplyTo { connection, correlation, opcode, one_way: false };
                            AbortedRequest::Request(reply_to)
                        }));
                    }
                    DeferredEntry::Step(DeferredStep::Respond(reply_to, _)) => {
                        aborted.push(AbortedRequest::Request(reply_to))
                    }
                    DeferredEntry::Step(DeferredStep::RespondToPop(number)) => {
                        aborted.push(AbortedRequest::Pop(number))
                    }
                    DeferredEntry::Step(_) | DeferredEntry::AckedWithTimeout => {}
                }
            }
        }
        aborted
    }
}

/// A report that this shard owes to the shard of a starting group: that it has stored the ends of
/// its queues.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PendingGroupStartReport {
    pub(crate) group_shard: u16,
    pub(crate) number: u64,
    pub(crate) group: u32,
}
