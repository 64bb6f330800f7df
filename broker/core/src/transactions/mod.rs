//! Transactions: half messages that nobody sees before their producer commits them.
//!
//! A half message lies in the log of its queue's shard. A commit appends it to the queue or as a timer,
//! and that record says which transaction it ends: so a crash leaves both or neither. When no end comes,
//! the producers of its group are asked (`checks`).
//!
//! Invariants:
//! - a half message is in no queue, and no index names its id or keys (promise: prefix);
//! - producers are asked for a transaction, and lists name it, when its half message is durable: after
//!   a crash another transaction could have its place in the log, and so its number;
//! - the first end decides, and it is answered when it is as durable as a send;
//! - an open transaction costs its record once, however long it stays open: it is appended again
//!   only when its segment goes.

pub(crate) mod begin;
mod checks;
mod end;
mod list;

use crate::context::Context;
use crate::log::Segment;
use crate::reads::{Owner, ReadId};
use crate::request::ReplyTo;
use crate::seam::{Action, BLOCK_BYTES, Block, ConnectionId, DiskError, Memory, Outbox};
use crate::table::Map;
use crate::timers::Timers;
use crate::transactions::checks::Checks;
use ringmq_schema::record::{self, Kind, RecordHeader};
use ringmq_schema::zerocopy::FromBytes;
use std::rc::Rc;
use std::sync::Arc;

/// Half messages that are appended again in one step.
const MOVES_A_STEP: usize = 64;

/// See the module: what is under way.
#[derive(Debug, Default)]
pub(crate) struct Transacting {
    /// What waits for a half message to be read, by number of the read.
    reads: Map<u64, Read>,
    next: u64,
    checks: Checks,
}

#[derive(Debug)]
struct Read {
    first: u64,
    /// Where the half message lay when the read began.
    position: u64,
    /// Where the bytes begin that are read.
    start: u64,
    why: Why,
}

/// What a half message is needed for.
#[derive(Debug)]
enum Why {
    /// With the transactions to commit after it, as far as their half messages are in memory.
    Commit(ReplyTo, Vec<u64>),
    /// Somebody looks at it.
    Show(ReplyTo),
    /// Its producers are asked.
    Check,
    /// They were asked often enough.
    GiveUp,
    /// Its segment goes.
    Move,
}

impl Transacting {
    /// When something is due, in `Now::mono_us`.
    pub(crate) fn next_wake<M: Memory>(&self, cx: &Context<M>) -> Option<u64> {
        let check = self.checks.next_check().filter(|_| can_step(cx));
        check.into_iter().chain(self.checks.next_answer()).min()
    }

    /// Everything that a start finds open: its producers get their usual time to come back.
    pub(crate) fn open<M: Memory>(&mut self, cx: &Context<M>) {
        for (first, half) in cx.state.transactions.open_after(None) {
            if !half.is_given_up {
                // A message may ask for more time than usual. If the clock was set back since, it gets
                // no more than it asked for.
                let after_ms = i64::from(half.check_after_ms);
                let wanted_ms = half.begun_ms.saturating_add(after_ms);
                let left_ms = wanted_ms.saturating_sub(cx.now.wall_ms).clamp(0, after_ms) as u64;
                let pause_ms = left_ms.max(cx.config.transaction_check_ms);
                self.checks.expect(first, cx.now.mono_us + pause_ms * 1000);
            }
        }
    }

    /// Continues with checks, and with half messages whose segment goes.
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        self.answer_late(cx, out);
        if !can_step(cx) {
            return;
        }
        self.step_checks(cx, timers, out);
        for first in cx.state.transactions.take_emptied(MOVES_A_STEP) {
            let is_read = |read: &Read| read.first == first && matches!(read.why, Why::Move);
            if !self.reads.values().any(is_read) {
                self.take(cx, timers, first, Why::Move, out);
            }
        }
    }

    /// Does what a half message is needed for, when it was read.
    fn take<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        first: u64,
        why: Why,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(half) = cx.state.transactions.half(first) else { return };
        let (position, bytes) = (half.position, half.bytes);
        if let Some(slice) = cx.log.tail.slice(position, bytes) {
            return self.taken(cx, timers, first, why, slice.bytes(), out);
        }
        if position >= cx.log.written() {
            return self.not_written(cx, first, why, out);
        }
        let Some(segment) = cx.log.segment_of(position) else {
            return self.not_read(cx, first, why, out);
        };
        let block = BLOCK_BYTES as u64;
        let start = position - position % block;
        let end = (position + u64::from(bytes)).next_multiple_of(block).min(segment.end());
        self.next += 1;
        let read = ReadId { owner: Owner::Transactions, number: self.next };
        self.reads.insert(read.number, Read { first, position, start, why });
        let bytes = (end - start) as u32;
        cx.figures.read_bytes += u64::from(bytes);
        out.actions.push(Action::Read { read: read.code(), position: start, bytes });
    }

    /// A half message was read, or cannot be.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(Read { first, position, start, why }) = self.reads.remove(&read) else { return };
        let Some(half) = cx.state.transactions.half(first) else {
            return self.late(cx, first, why, out);
        };
        if half.position != position {
            // It was appended again meanwhile.
            return self.take(cx, timers, first, why, out);
        }
        let at = (position - start) as usize;
        let record = result.as_ref().ok().and_then(|block| {
            let bytes = block.bytes().get(at..at + half.bytes as usize)?;
            is_half(bytes, position).then_some(bytes)
        });
        match record {
            Some(record) => self.taken(cx, timers, first, why, record, out),
            None => {
                cx.reads.is_damaged(position);
                self.not_read(cx, first, why, out);
            }
        }
        cx.log.pump(cx.now, out);
    }

    fn taken<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        first: u64,
        why: Why,
        record: &[u8],
        out: &mut Outbox<M::Block>,
    ) {
        match why {
            Why::Show(asker) => self.show(cx, first, asker, record, out),
            _ if !can_step(cx) => Transacting::too_late(cx, why, out),
            Why::Commit(asker, following) => {
                end::commit(cx, timers, first, record, &following, asker, out)
            }
            Why::Check => self.ask(cx, first, record, out),
            Why::GiveUp => self.give_up(cx, first, record, out),
            Why::Move => begin::append_again(cx, first, record, out),
        }
    }

    /// Nobody waits any more for what this connection asked.
    pub(crate) fn close(&mut self, connection: ConnectionId) {
        // A commit is carried out all the same: its producer asks again.
        for read in self.reads.values_mut() {
            if let Why::Commit(asker, _) | Why::Show(asker) = &mut read.why
                && asker.connection == connection
            {
                *asker = ReplyTo::NOBODY;
            }
        }
        self.checks.close(connection);
    }
}

impl<M: Memory> Context<M> {
    /// Name of a topic; empty: it was deleted.
    fn topic_name(&self, id: u32) -> Arc<str> {
        let topic = self.state.registry.topic(id);
        topic.map_or("", |topic| &topic.settings.name).into()
    }

    /// Whether no half message of a segment is needed any more.
    pub(crate) fn is_clear_of_halves(&self, segment: &Segment) -> bool {
        let Segment { base, .. } = *segment;
        self.state.transactions.is_clear_of(base, segment.end(), self.log.flushed())
    }
}

fn can_step<M: Memory>(cx: &Context<M>) -> bool {
    cx.log.failed().is_none() && !cx.stopping && cx.epoch_is_durable
}

/// A half message as one that a client can read.
fn shown(record: &[u8]) -> Vec<u8> {
    let mut shown = record.to_vec();
    if let Ok((header, _)) = RecordHeader::mut_from_prefix(&mut shown) {
        header.prefix.kind = Kind::Message as u8;
        header.seal();
    }
    shown
}

/// Whether these bytes are a half message that was written there (promise: no-trust).
fn is_half(bytes: &[u8], position: u64) -> bool {
    let Ok((end, Some(found))) = record::read_one(bytes, 0) else { return false };
    end == bytes.len()
        && found.header.prefix.kind == Kind::Half as u8
        && found.header.position.get() == position
        && found.check_header().is_ok()
        && found.check_payload().is_ok()
}
