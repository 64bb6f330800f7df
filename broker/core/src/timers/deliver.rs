//! Delivers timers that are due, as messages of their queues.

use crate::config::FlushMode;
use crate::config::LATENESS_BOUNDS_MS;
use crate::context::Context;
use crate::context::append::enter;
use crate::peer::QueueId;
use crate::seam::{Memory, Now, Outbox};
use crate::state::timer_key::Key;
use crate::timers::read::{Taken, Whose, take_bytes};
use crate::timers::sources::{Head, Pulled};
use crate::timers::{AHEAD_MS, STAGED_BYTES, STAGED_MAX, Timers};
use ringmq_schema::record::{
    self, FLAG_DELAYED, FLAG_FLUSH_MASK, FLAG_TRANSACTION, Kind, RecordHeader,
};
use ringmq_schema::zerocopy::FromBytes;

/// At most this many messages are appended in one step: about 200 µs.
const STEP_MAX: usize = 256;
/// At most this many bytes of them.
const STEP_BYTES: usize = 1 << 20;

impl Timers {
    /// Takes up the timers that are due soon, and begins to read them.
    pub(crate) fn stage<M: Memory>(&mut self, cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
        let horizon = cx.delays.day_ms.saturating_add(AHEAD_MS);
        self.read_pages(cx, Whose::Delivery, out);
        // A timer that is due before a staged one is taken even if there is no room: it must be
        // delivered first.
        let fits = |staged: &super::Batch, key: Key| {
            key.due_ms <= horizon
                && (staged.len() < STAGED_MAX && staged.bytes() < STAGED_BYTES
                    || staged.last().is_some_and(|last| key < last))
        };
        while let Some(Head::Is(key)) = self.sources.head()
            && fits(&self.staged, key)
        {
            let Some(timer) = self.sources.pull() else { break };
            let is_over = timer.key <= cx.state.marks.over(timer.base);
            let is_moving = self.moving.as_ref().is_some_and(|m| m.batch.has(timer.key));
            if !is_over && !is_moving && !self.staged.has(timer.key) {
                self.staged.add(timer);
            }
        }
        for (key, bytes) in cx.state.marks.behind(None) {
            if !fits(&self.staged, key) {
                break;
            }
            let is_moving = self.moving.as_ref().is_some_and(|moving| moving.batch.has(key));
            let segment = cx.log.segment_of(key.position);
            if let Some(segment) = segment.filter(|_| !self.staged.has(key) && !is_moving) {
                self.staged.add(Pulled { key, bytes, base: segment.base });
            }
        }
        self.read_pages(cx, Whose::Delivery, out);
        self.read_records(cx, Whose::Delivery, out);
    }

    /// Appends what is due, in order. Returns whether it stopped only because that was enough for
    /// one step.
    pub(super) fn deliver<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        out: &mut Outbox<M::Block>,
    ) -> bool {
        let (mut count, mut bytes) = (0, 0);
        while let Some((key, staged)) = self.staged.first() {
            // promise: never-early
            if key.due_ms > cx.delays.day_ms || !self.is_next(key) || !may_deliver(cx) {
                return false;
            }
            if count >= STEP_MAX || bytes >= STEP_BYTES {
                return true;
            }
            let (base, length, is_corrupt) = (staged.base, staged.bytes, staged.is_corrupt());
            let taken = take_bytes(cx, key, staged);
            if is_corrupt && self.awaits_repair(cx, key) {
                return false;
            }
            let record = match taken {
                _ if cx.state.marks.is_recalled(key) => None,
                Taken::NotYet => return false,
                Taken::There(record) => Some(record),
                Taken::Lost => {
                    cx.figures.timers_lost += 1;
                    None
                }
            };
            (count, bytes) = (count + 1, bytes + length as usize);
            self.staged.take_first();
            match record.and_then(|record| append_due(cx, key, record.get(), out)) {
                Some(end) => {
                    self.sources.ended(base, end);
                }
                None => cx.state.marks.skip(key),
            }
        }
        false
    }

    /// Whether no earlier timer is still on its way.
    fn is_next(&self, key: Key) -> bool {
        let head = self.sources.head().map(Head::key);
        let moving = self.moving.as_ref().and_then(|moving| moving.batch.first());
        head.is_none_or(|head| head >= key) && moving.is_none_or(|(first, _)| first > key)
    }
}

/// Whether there is room for more. Without it timers wait, because memory and disk have limits.
fn may_deliver<M: Memory>(cx: &Context<M>) -> bool {
    cx.disk_has_room
        && !cx.catch_up.is_starting
        && cx.log.lacks_room(0).is_none()
        && cx.log.unindexed_segments() < cx.config.unindexed_segments
        && cx.log.backlog_bytes() <= cx.config.backlog_bytes
}

/// Appends a timer as a message. Returns where its record ends; `None`: its topic was deleted, or
/// another broker delivers it.
fn append_due<M: Memory>(
    cx: &mut Context<M>,
    key: Key,
    record: &[u8],
    out: &mut Outbox<M::Block>,
) -> Option<u64> {
    assert!(key.due_ms <= cx.delays.day_ms, "no timer is delivered early");
    assert!(!cx.state.marks.is_recalled(key), "no recalled timer is delivered");
    let now = cx.now;
    let (header, _) = RecordHeader::ref_from_prefix(record)
        .ok()
        .filter(|(it, _)| cx.state.registry.delivers(it))?;
    let id = QueueId { topic: header.topic.get(), queue: header.queue.get() };
    let flush = cx.flush_mode(&cx.state.registry.topic(id.topic)?.settings);
    let durable = match header.flags.get() & FLAG_FLUSH_MASK {
        1 => true,
        2 => false,
        _ => flush == FlushMode::Sync,
    };
    let slot = cx.state.queues.slot_or_new(id);
    let queue = cx.state.queues.at_mut(slot);
    let touched = Some((slot, queue.next + 1));
    let mut begun = None;
    let mut enter = enter(queue, &mut begun, now);
    let (position, end) =
        cx.log.append(record, durable, touched, now, out, move |header, segment, put| {
            header.prefix.kind = Kind::Message as u8;
            header.flags = (header.flags.get() & !FLAG_TRANSACTION | FLAG_DELAYED).into();
            header.producer_id = key.position.into();
            enter(header, segment, put);
        });
    cx.entered(slot, begun, end, durable);
    cx.state.fire(key, id);
    cx.note_appended(position, record);
    let late_ms = cx.delays.day_ms.saturating_sub(key.due_ms).max(0) as u64;
    let bucket = LATENESS_BOUNDS_MS.partition_point(|bound| *bound < late_ms);
    cx.figures.timers_late[bucket] += 1;
    cx.figures.timers_late_ms += late_ms;
    cx.figures.timers_fired += 1;
    Some(end)
}

/// Prepares the header of a delayed message. The rest of the record is stored as it came.
pub(super) fn patch_timer(header: &mut RecordHeader, offset: u64, now: Now) {
    debug_assert_eq!(header.prefix.magic, record::MAGIC);
    header.prefix.kind = Kind::Timer as u8;
    // A copy commits no transaction.
    header.flags = (header.flags.get() & !(FLAG_TRANSACTION | FLAG_DELAYED)).into();
    header.offset = offset.into();
    header.store_ms = now.wall_ms.into();
}
