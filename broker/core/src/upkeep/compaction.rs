//! Appends the newest messages of keys again before they expire.
//!
//! Messages expire by whole segments. Of a topic that keeps the newest message of each key, those that
//! are still the newest ones are first appended again, at the end of their queues.
//!
//! Invariants:
//! - a message is appended again only while it is the newest of its key, so the copy is newer than
//!   everything that consumers know of the key;
//! - messages expire only when consumers can see the copies: a reader that begins at the first offset of a
//!   queue gets every key, at any moment;
//! - a message that deleted its key is kept for a time after it was first stored, however often it is
//!   appended again;
//! - one read is under way at a time, and a step appends a bounded number of messages: producers and
//!   consumers go first.

use crate::context::Context;
use crate::context::append::enter;
use crate::log::room::Need;
use crate::peer::QueueId;
use crate::reads::{Owner, ReadId};
use crate::seam::{Action, BLOCK_BYTES, Block, DiskError, Memory, Outbox};
use crate::state::latest::Newest;
use ringmq_schema::record::{
    self, FLAG_DELAYED, FLAG_KEPT, FLAG_TRANSACTION, Kind, RecordHeader, RecordRef,
};
use std::ops::Range;
use std::rc::Rc;

/// Most messages that are appended again in one step, and most bytes that are read for it.
const STEP_MAX: usize = 256;
/// See [`STEP_MAX`].
const STEP_BYTES: u64 = 1 << 20;
/// Messages with more than this between them are read one by one.
const GAP_BYTES: u64 = 64 << 10;
/// Pause between two steps.
const PAUSE_US: u64 = 2_000;
/// Pause before a failed read is tried again, or while the log has no room.
const RETRY_US: u64 = 1_000_000;
/// A damaged message counts as lost after this many tries. Until then another replica may repair it.
const TRIES: u32 = 60;

/// See the module: what is under way.
#[derive(Debug, Default)]
pub(crate) struct Renewal {
    task: Option<Task>,
    /// The range of the log that is being read.
    reading: Option<Range<u64>>,
    /// Number of the last read.
    read: u64,
    due_us: u64,
    /// The first damaged message that was read last, and how often it was.
    damaged: (u64, u32),
}

/// Messages of a topic that are about to expire.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Task {
    pub(crate) topic: u32,
    /// Their segment.
    pub(crate) range: Range<u64>,
}

impl Renewal {
    /// When something is due, in `Now::mono_us`.
    pub(crate) fn next_wake<M: Memory>(&self, cx: &Context<M>) -> Option<u64> {
        let task = self.task.as_ref().filter(|_| self.reading.is_none() && can_step(cx))?;
        let is_over = cx.state.latest.within(task.topic, task.range.clone()).next().is_none();
        // Otherwise a sync ends the wait.
        (!is_over).then_some(self.due_us)
    }

    /// Appends these messages again, unless others are being appended.
    pub(crate) fn begin(&mut self, task: Task) {
        self.task.get_or_insert(task);
    }

    /// Continues. Returns whether the messages that were asked for may expire now.
    pub(crate) fn step<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        self.task.take_if(|task| cx.pauses_compaction(task.topic));
        let Some(Task { topic, range }) = self.task.clone() else { return false };
        if !can_step(cx) || self.reading.is_some() {
            return false;
        }
        let latest = &cx.state.latest;
        if latest.within(topic, range.clone()).next().is_none() {
            let is_clear = latest.is_clear_of(topic, range, cx.log.watermark());
            self.task.take_if(|_| is_clear);
            return is_clear;
        }
        if cx.now.mono_us < self.due_us {
            return false;
        }
        let has_room = cx.log.lacks_reserve(Need::Relief).is_none()
            && cx.log.backlog_bytes() <= cx.config.backlog_bytes;
        if !has_room {
            self.due_us = cx.now.mono_us + RETRY_US;
            return false;
        }
        self.due_us = cx.now.mono_us + PAUSE_US;
        for _ in 0..STEP_MAX {
            let next = cx.state.latest.within(topic, range.clone()).next();
            let Some((at, slice)) =
                next.and_then(|(at, newest)| Some((at, cx.log.tail.slice(at, newest.bytes)?)))
            else {
                break;
            };
            if !take(cx, topic, at, slice.bytes(), out) {
                self.set_aside(cx, topic, &[at]);
                break;
            }
        }
        cx.log.pump(cx.now, out);
        let mut all = cx.state.latest.within(topic, range.clone());
        let Some((first, newest)) = all.next() else { return false };
        if cx.log.tail.slice(first, newest.bytes).is_some() {
            return false;
        }
        let mut end = first + u64::from(newest.bytes);
        for (at, newest) in all.take(STEP_MAX - 1) {
            let next = at + u64::from(newest.bytes);
            if at - end > GAP_BYTES || next - first > STEP_BYTES {
                break;
            }
            end = next;
        }
        let block = BLOCK_BYTES as u64;
        let (start, end) = (first - first % block, end.next_multiple_of(block).min(range.end));
        self.read += 1;
        self.reading = Some(start..end);
        let read = ReadId { owner: Owner::Latest, number: self.read };
        let bytes = (end - start) as u32;
        cx.figures.read_bytes += u64::from(bytes);
        out.actions.push(Action::Read { read: read.code(), position: start, bytes });
        false
    }

    /// Messages were read, or cannot be.
    pub(crate) fn read_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        read: u64,
        result: Result<Rc<M::Block>, DiskError>,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(range) = self.reading.take_if(|_| read == self.read) else { return };
        self.task.take_if(|task| cx.pauses_compaction(task.topic));
        let Some(topic) = self.task.as_ref().map(|task| task.topic).filter(|_| can_step(cx)) else {
            return;
        };
        let Ok(block) = result else {
            // The disk may recover, and until then the segment stays.
            cx.figures.failed_reads += 1;
            self.due_us = cx.now.mono_us + RETRY_US;
            return;
        };
        let found: Vec<(u64, Newest)> = cx.state.latest.within(topic, range.clone()).collect();
        let mut damaged = Vec::new();
        for (position, newest) in found {
            let at = (position - range.start) as usize;
            let record = block.bytes().get(at..at + newest.bytes as usize);
            if record.is_some_and(|record| !take(cx, topic, position, record, out)) {
                damaged.push(position);
            }
        }
        self.set_aside(cx, topic, &damaged);
        cx.log.pump(cx.now, out);
    }

    /// These messages are damaged. Another replica may repair them; after a while they count as lost.
    fn set_aside<M: Memory>(&mut self, cx: &mut Context<M>, topic: u32, damaged: &[u64]) {
        let Some(first) = damaged.first() else { return };
        let (last, tries) = self.damaged;
        self.damaged = (*first, if last == *first { tries + 1 } else { 1 });
        self.due_us = cx.now.mono_us + RETRY_US;
        cx.figures.corrupt_reads += damaged.len() as u64;
        for position in damaged {
            if !cx.awaits_repair(*position) && self.damaged.1 >= TRIES {
                cx.state.latest.forget(topic, *position);
                cx.figures.latest_lost += 1;
            }
        }
    }
}

/// Appends a message again that lies at this position. Returns whether it is whole.
fn take<M: Memory>(
    cx: &mut Context<M>,
    topic: u32,
    position: u64,
    record: &[u8],
    out: &mut Outbox<M::Block>,
) -> bool {
    let found = message_at(record, position);
    if let Some(found) = &found {
        renew(cx, (topic, position), found, out);
    }
    found.is_some()
}

fn can_step<M: Memory>(cx: &Context<M>) -> bool {
    cx.log.failed().is_none() && !cx.stopping && cx.epoch_is_durable
}

/// The message that was written at this position (promise: no-trust).
fn message_at(bytes: &[u8], position: u64) -> Option<RecordRef<'_>> {
    let Ok((end, Some(found))) = record::read_one(bytes, 0) else { return None };
    let is_whole = end == bytes.len()
        && found.header.prefix.kind == Kind::Message as u8
        && found.header.position.get() == position
        && found.check_header().is_ok()
        && found.check_payload().is_ok();
    is_whole.then_some(found)
}

/// Whether a message deletes its key.
fn is_deletion(record: &RecordRef<'_>) -> bool {
    record.message().is_ok_and(|message| message.body().is_none_or(|body| body.is_empty()))
}

fn renew<M: Memory>(
    cx: &mut Context<M>,
    (topic, position): (u32, u64),
    record: &RecordRef<'_>,
    out: &mut Outbox<M::Block>,
) {
    let Some(newest) = cx.state.latest.at(topic, position) else { return };
    let header = record.header;
    let is_copy = header.flags.get() & FLAG_KEPT != 0;
    let first_ms = if is_copy {
        header.producer_id.get() as i64
    } else {
        let base = cx.log.segment_of(position).map_or(0, |segment| segment.base);
        cx.state.leaps.present_ms(base, header.store_ms.get())
    };
    let keep_ms = i64::try_from(cx.config.deleted_keys_ms).unwrap_or(i64::MAX);
    if is_deletion(record) && cx.log.clock_ms(cx.now).saturating_sub(first_ms) > keep_ms {
        return cx.state.latest.forget(topic, position);
    }
    let id = QueueId { topic, queue: header.queue.get() };
    if cx.state.registry.is_closed(id) {
        return cx.state.latest.forget(topic, position);
    }
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    // The source of a move expired this message after it was copied. The source kept the newest
    // message of each key, so the key was deleted, and its tombstone has expired too.
    if header.flags.get() & record::FLAG_MOVED != 0 && header.offset.get() < queue.min {
        return cx.state.latest.forget(topic, position);
    }
    let touched = Some((slot, queue.next + 1));
    let mut begun = None;
    let mut enter = enter(queue, &mut begun, cx.now);
    let patch = move |header: &mut RecordHeader, segment, put| {
        let flags = header.flags.get() & !(FLAG_DELAYED | FLAG_TRANSACTION);
        header.flags = (flags | FLAG_KEPT).into();
        header.producer_id = (first_ms as u64).into();
        header.producer_sequence = 0.into();
        enter(header, segment, put);
    };
    let (at, end) = cx.log.append(record.bytes, true, touched, cx.now, out, patch);
    cx.entered(slot, begun, end, true);
    cx.state.latest.put(topic, at, newest);
    cx.state.latest.renewed(end);
    cx.figures.latest_renewed += 1;
}
