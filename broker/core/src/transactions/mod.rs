//! Transactions: half messages that nobody sees before their producer commits them.
//!
//! A half message is stored in the log of its queue's shard. A commit appends it to the queue or as
//! a timer, and that record names the transaction that it resolves, so a crash leaves both or
//! neither. If neither commit nor rollback arrives, the broker checks back with the producer group
//! (`check_backs`).
//!
//! Invariants:
//! - a half message is in no queue, and no index names its id or keys (promise: prefix);
//! - a transaction is checked back or listed only once its half message is durable: after a crash,
//!   another transaction could get its log position, and so its id;
//! - the first commit or rollback decides, and is acknowledged when it is as durable as a send;
//! - an open transaction costs its record once, however long it stays open: it is appended again
//!   only when its segment is to be deleted.

pub(crate) mod begin;
pub(crate) mod check_backs;
mod list;
mod resolve;
mod window;

use crate::context::ShardContext;
use crate::hash_map::IntMap;
use crate::interface::{Action, BLOCK_BYTES, ConnectionId, DiskError, LogBlock, Outbox};
use crate::log::Segment;
use crate::reads::{DiskReadOwner, ReadId};
use crate::request::ReplyTo;
use crate::timers::TimerScheduler;
use crate::transactions::check_backs::CheckBackSchedule;
use ringmq_schema::record::{self, RecordHeader, RecordKind};
use ringmq_schema::zerocopy::FromBytes;
use std::rc::Rc;
use std::sync::Arc;

/// Maximum number of half messages re-appended in one step.
const RELOCATIONS_PER_STEP: usize = 64;

/// Serves a shard's transaction requests, and tracks check-backs and reads of half messages.
#[derive(Debug, Default)]
pub(crate) struct TransactionCoordinator {
    /// Reads of half messages in flight, by read id.
    reads: IntMap<u64, HalfMessageRead>,
    last_read_id: u64,
    check_backs: CheckBackSchedule,
}

#[derive(Debug)]
struct HalfMessageRead {
    transaction_id: u64,
    /// Where the half message lay when the read began.
    position: u64,
    /// Block-aligned log position at which the read starts.
    aligned_read_start: u64,
    purpose: HalfReadPurpose,
}

/// What a half message is needed for.
#[derive(Debug)]
enum HalfReadPurpose {
    /// To commit it, and then the listed transactions as long as their half messages are in memory.
    Commit(ReplyTo, Vec<u64>),
    /// To return it to a client that inspects the transaction.
    ReturnToInspector(ReplyTo),
    /// To check back with its producers.
    CheckBack,
    /// To give up after the last check-back.
    GiveUp,
    /// To re-append it before its segment is deleted.
    Relocate,
}

impl HalfReadPurpose {
    /// Whether the schedule of check-backs needs the half message.
    fn is_scheduled(&self) -> bool {
        matches!(self, HalfReadPurpose::CheckBack | HalfReadPurpose::GiveUp)
    }
}

impl TransactionCoordinator {
    /// When the next check-back or long-poll timeout is due, in `Now::mono_us`.
    pub(crate) fn next_wake(&self, cx: &ShardContext) -> Option<u64> {
        let check = self.check_backs.next_due_us().into_iter().chain(self.next_round_us()).min();
        let check = check.filter(|_| can_step(cx));
        check.into_iter().chain(self.check_backs.next_poll_timeout_us()).min()
    }

    /// Schedules check-backs for the transactions that are open at startup. Producers get the usual
    /// time to reconnect.
    pub(crate) fn schedule_startup_check_backs(&mut self, cx: &ShardContext) {
        for (id, half) in cx.state.transactions.open_after(None) {
            if !half.is_given_up {
                // A message may ask for more time than usual. If the clock was set back since, it gets
                // no more than it asked for.
                let after_ms = i64::from(half.check_after_ms);
                let check_at_ms = half.begun_ms.saturating_add(after_ms);
                let left_ms = check_at_ms.saturating_sub(cx.now.wall_ms).clamp(0, after_ms) as u64;
                let delay_ms = left_ms.max(cx.config.transaction_check_ms);
                self.check_backs.schedule(id, cx.now.mono_us + delay_ms * 1000);
            }
        }
    }

    /// Runs due check-backs, and relocates half messages whose segment is to be deleted.
    pub(crate) fn step(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        self.expire_polls(cx, out);
        if !can_step(cx) {
            return;
        }
        self.run_due_check_backs(cx, timers, out);
        for id in cx.state.transactions.take_relocations(RELOCATIONS_PER_STEP) {
            let is_read = |read: &HalfMessageRead| {
                read.transaction_id == id && matches!(read.purpose, HalfReadPurpose::Relocate)
            };
            if !self.reads.values().any(is_read) {
                self.load_half(cx, timers, id, HalfReadPurpose::Relocate, out);
            }
        }
    }

    /// Loads a half message from memory or disk, and then processes it for `purpose`.
    fn load_half(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        id: u64,
        purpose: HalfReadPurpose,
        out: &mut Outbox,
    ) {
        let Some(half) = cx.state.transactions.half_message(id) else { return };
        let position = half.position;
        let bytes = half.bytes;
        if let Some(slice) = cx.log.tail.slice(position, bytes) {
            return self.process_half(cx, timers, id, purpose, slice.bytes(), out);
        }
        if position >= cx.log.written() {
            return self.handle_unwritten_half(cx, id, purpose, out);
        }
        let Some(segment) = cx.log.segment_of(position) else {
            return self.handle_read_failure(cx, id, purpose, out);
        };
        let block = BLOCK_BYTES as u64;
        let start = position - position % block;
        let end = (position + u64::from(bytes)).next_multiple_of(block).min(segment.end());
        self.last_read_id += 1;
        let read = ReadId { owner: DiskReadOwner::Transactions, number: self.last_read_id };
        self.reads.insert(
            read.number,
            HalfMessageRead { transaction_id: id, position, aligned_read_start: start, purpose },
        );
        let bytes = (end - start) as u32;
        cx.metrics.read_bytes += u64::from(bytes);
        out.actions.push(Action::Read { read: read.encode(), position: start, bytes });
    }

    /// Handles a completed or failed read of a half message.
    pub(crate) fn complete_read(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        read: u64,
        result: Result<Rc<LogBlock>, DiskError>,
        out: &mut Outbox,
    ) {
        let Some(HalfMessageRead {
            transaction_id: id,
            position,
            aligned_read_start: start,
            purpose,
        }) = self.reads.remove(&read)
        else {
            return;
        };
        let Some(half) = cx.state.transactions.half_message(id) else {
            return self.handle_resolved_during_read(cx, id, purpose, out);
        };
        if half.position != position {
            // The half message was re-appended during the read.
            return self.load_half(cx, timers, id, purpose, out);
        }
        let at = (position - start) as usize;
        let record = result.as_ref().ok().and_then(|block| {
            let bytes = block.bytes().get(at..at + half.bytes as usize)?;
            is_valid_half(bytes, position).then_some(bytes)
        });
        match record {
            Some(record) => self.process_half(cx, timers, id, purpose, record, out),
            None => {
                match result {
                    Ok(_) => cx.reads.request_scrub(position),
                    Err(_) => cx.note_failed_read(DiskReadOwner::Transactions, position),
                }
                self.handle_read_failure(cx, id, purpose, out);
            }
        }
        cx.log.group_commit(cx.now, out);
    }

    fn process_half(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        id: u64,
        purpose: HalfReadPurpose,
        record: &[u8],
        out: &mut Outbox,
    ) {
        match purpose {
            HalfReadPurpose::ReturnToInspector(reply_to) => {
                self.respond_with_half(cx, id, reply_to, record, out)
            }
            _ if !can_step(cx) => TransactionCoordinator::reject_commit_on_stop(cx, purpose, out),
            HalfReadPurpose::Commit(reply_to, following) => {
                resolve::commit(cx, timers, id, record, &following, reply_to, out)
            }
            HalfReadPurpose::CheckBack => self.send_check_back(cx, id, record, out),
            HalfReadPurpose::GiveUp => self.give_up(cx, id, record, out),
            HalfReadPurpose::Relocate => begin::relocate_half(cx, id, record, out),
        }
    }

    /// Detaches the requests of a closed connection.
    pub(crate) fn close_connection(&mut self, connection: ConnectionId) {
        // A commit is still carried out; its producer retries.
        for read in self.reads.values_mut() {
            if let HalfReadPurpose::Commit(reply_to, _)
            | HalfReadPurpose::ReturnToInspector(reply_to) = &mut read.purpose
                && reply_to.connection == connection
            {
                *reply_to = ReplyTo::NOBODY;
            }
        }
        self.check_backs.close_connection(connection);
    }
}

impl ShardContext {
    /// Name of a topic; empty: it was deleted.
    fn topic_name(&self, id: u32) -> Arc<str> {
        let topic = self.state.registry.topic(id);
        topic.map_or("", |topic| &topic.settings.name).into()
    }

    /// Whether no half message of a segment is needed any more.
    pub(crate) fn is_free_of_half_messages(&self, segment: &Segment) -> bool {
        let Segment { base, .. } = *segment;
        self.state.transactions.is_segment_free_of_halves(base, segment.end(), self.log.flushed())
    }
}

fn can_step(cx: &ShardContext) -> bool {
    cx.log.failure().is_none() && !cx.stopping && cx.epoch_is_durable
}

/// A copy of a half message as an ordinary message record, which clients can read.
fn to_message_record(record: &[u8]) -> Vec<u8> {
    let mut shown = record.to_vec();
    if let Ok((header, _)) = RecordHeader::mut_from_prefix(&mut shown) {
        header.prefix.kind = RecordKind::Message as u8;
        header.update_checksum();
    }
    shown
}

/// Whether these bytes are a half message that was written at `position` (promise: no-trust).
fn is_valid_half(bytes: &[u8], position: u64) -> bool {
    let Ok((end, Some(found))) = record::read_at(bytes, 0) else { return false };
    end == bytes.len()
        && found.header.prefix.kind == RecordKind::Half as u8
        && found.header.position.get() == position
        && found.check_header().is_ok()
        && found.check_payload().is_ok()
}
