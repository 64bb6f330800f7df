//! Decides what consumers may still read, and which segments nobody needs.
//!
//! A topic's messages expire by whole segments, the oldest first: when the newest message that a
//! segment holds of it is older than the topic's time, or when the later segments alone hold as
//! much as the shard's share of the topic's bytes, or when all of them were purged. A segment in
//! which every topic has expired is deleted.
//!
//! Invariants:
//! - a message younger than its topic's time is kept, whatever the wall clock shows: its age is the
//!   time that passed while the shard was open, and for the time before a [`Clock`] judges;
//! - the earliest readable offset moves for all queues of a topic at once, and never back;
//! - only the first segment of the log is deleted, and only below the second-newest snapshot that
//!   units name: recovery always finds a whole one, even if the newest is damaged;
//! - the copy of an incoming queue does not expire, unless the disk is short of space;
//! - a step is bounded, whatever the number of topics.

use crate::clock::Clock;
use crate::config::Figures;
use crate::context::Context;
use crate::index::TopicRows;
use crate::log::Segment;
use crate::peer::{QueueId, TopicSize};
use crate::queue::Place;
use crate::seam::{Action, Memory, Now, Outbox};
use crate::state::State;
use crate::state::contents::{Keep, SegmentTopics, Span};
use crate::timers::Timers;
use crate::upkeep::Upkeep;
use crate::upkeep::compaction::Task;
use crate::upkeep::early_roll::relief_bytes;
use crate::upkeep::size_limit::TopicSizes;
use ringmq_schema::moves::Stage;
use ringmq_schema::record::Kind;
use std::collections::BTreeMap;

/// Time between two rounds over all topics.
const ROUND_US: u64 = 1_000_000;
/// Topics examined in one step.
const TOPICS_A_STEP: usize = 1000;
/// Time between two rounds while the disk has no space for messages.
const ROUND_FULL_US: u64 = 100_000;

/// How far the round over all topics has come, and when the next begins.
#[derive(Debug)]
pub(crate) struct Retention {
    clock: Clock,
    sizes: TopicSizes,
    /// The active segment, and when its first record came; `None`: before the shard was opened.
    active: (u32, Option<u64>),
    /// When the first record came, for sealed segments that are not indexed yet.
    begun_us: BTreeMap<u32, u64>,
    opened_us: u64,
    /// The last topic examined in the round under way.
    after: Option<u32>,
    next_us: u64,
    /// A segment was indexed since the last round.
    looks_soon: bool,
    /// When a segment was last begun only to free expired ones.
    pub(super) rolled_us: Option<u64>,
    /// A snapshot was asked for. When it is durable, a new segment begins.
    pub(super) wants_roll: bool,
    /// Messages to append again before they expire.
    pub(super) wants_renewal: Option<Task>,
    /// The disk was full, and there may still be expired segments to delete.
    pub(super) is_relieving: bool,
}

impl Retention {
    /// `active` is the active segment, `last_ms` the time of day of the newest record in the log.
    pub(crate) fn new(
        contents: &mut SegmentTopics,
        active: u32,
        last_ms: Option<i64>,
        hold_ms: u64,
        now: Now,
    ) -> Retention {
        contents.end_spans(now);
        Retention {
            clock: Clock::since(last_ms, now, hold_ms),
            sizes: TopicSizes::default(),
            active: (active, None),
            begun_us: BTreeMap::new(),
            opened_us: now.mono_us,
            after: None,
            next_us: 0,
            looks_soon: false,
            rolled_us: None,
            wants_roll: false,
            wants_renewal: None,
            is_relieving: false,
        }
    }

    pub(crate) fn clock(&self) -> Clock {
        self.clock.clone()
    }

    /// Notes which segment is active. `has_messages`: some were stored since the shard was opened.
    fn note_active(&mut self, segment: u32, has_messages: bool, now: Now) {
        if segment == self.active.0 {
            return;
        }
        // The age of older messages in it is unknown. Newer ones are at most as old as the opening.
        if let Some(begun_us) = self.active_since(has_messages) {
            self.begun_us.insert(self.active.0, begun_us);
        }
        self.active = (segment, Some(now.mono_us));
    }

    /// Messages in the active segment count as stored no earlier than this; `None`: that is not
    /// known.
    pub(super) fn active_since(&self, has_messages: bool) -> Option<u64> {
        self.active.1.or(has_messages.then_some(self.opened_us))
    }

    /// When the messages of a segment that was just indexed were stored.
    fn span_of(&mut self, segment: u32, now: Now) -> Span {
        Span { begun_us: self.begun_us.remove(&segment), ended_us: now.mono_us }
    }

    /// Begins the next round at once, because one more segment may be one too many. At the speed of
    /// the disk a log fills several segments in a second. If they expire one by one, their files
    /// become the next segments; if they expire together, most are removed, which can stop a disk
    /// for a while. With many topics, a round costs more than it saves.
    pub(super) fn look_soon(&mut self, contents: &SegmentTopics) {
        self.looks_soon = contents.topics() < TOPICS_A_STEP;
    }
}

impl<M: Memory> Context<M> {
    /// Whether any messages were stored since the shard was opened.
    pub(super) fn has_stored_messages(&self) -> bool {
        let Figures { messages_in, timers_fired, retries, dead_letters, .. } = self.figures;
        messages_in + timers_fired + retries + dead_letters > 0
    }

    /// How long and how much of a topic the broker keeps; `None`: the topic does not exist.
    pub(super) fn keep_of(&self, topic: u32, day_ms: i64) -> Option<Keep> {
        let now = self.now;
        let settings = &self.state.registry.topic(topic)?.settings;
        let or_default = |own: u64, default: u64| if own > 0 { own } else { default };
        let keep_ms = or_default(settings.retention_ms, self.config.retention_ms);
        let bytes = or_default(settings.retention_bytes, self.config.retention_bytes);
        Some(Keep { ms: keep_ms, bytes, day_ms, now_us: now.mono_us })
    }

    /// Whether a topic keeps the newest message of each key.
    pub(super) fn keeps_latest(&self, topic: u32) -> bool {
        self.state.registry.topic(topic).is_some_and(|topic| topic.settings.latest_per_key)
    }

    /// The same for a topic that keeps the newest message of each key: it is only worth appending these
    /// again if at least half of the topic's bytes are messages that have a newer one. Otherwise the
    /// broker's own retention counts, if it is longer: the first segment of the log must go at some
    /// time.
    fn keep_of_latest(&self, topic: u32, keep: Keep) -> Keep {
        let (queues, needed) = (&self.state.queues, 2 * self.state.latest.bytes(topic));
        let stored: u64 = queues.slots_of(topic).iter().map(|slot| queues.at(*slot).bytes).sum();
        if stored >= needed {
            let bytes = if keep.bytes > 0 { keep.bytes.max(needed) } else { 0 };
            return Keep { bytes, ..keep };
        }
        let ms =
            if self.config.retention_ms == 0 { 0 } else { keep.ms.max(self.config.retention_ms) };
        Keep { ms: if keep.ms == 0 { 0 } else { ms }, bytes: 0, ..keep }
    }

    /// Whether a queue of the topic is closed by a move that has not ended. A message that was appended
    /// again there would take the offset of another, or be forwarded and replace a newer one.
    pub(super) fn pauses_compaction(&self, topic: u32) -> bool {
        let Some(moves) = self.state.registry.moves(topic) else { return false };
        let is_here = |queue| self.check_shard(QueueId { topic, queue }).is_ok();
        moves.list.iter().any(|it| moves.is_closed(it.number) && is_here(it.number))
    }

    /// The first segment with messages of a queue that is moving here.
    fn first_of_copies(&self, topic: u32) -> Option<u32> {
        let moves = self.state.registry.moves(topic)?;
        let incoming = moves.list.iter().filter(|it| it.stage == Stage::Incoming);
        let copies =
            incoming.filter_map(|it| self.state.queues.get(QueueId { topic, queue: it.number }));
        let firsts = copies.filter_map(|copy| copy.parts().find(|(_, _, end)| *end > copy.min));
        firsts.map(|(segment, ..)| segment).min()
    }

    /// Gives up the segments in which a topic has only purged messages.
    fn expire_purged(&mut self, topic: u32, out: &mut Outbox<M::Block>) {
        let purged_at = *self.state.removals.purged_at.get_or_insert(self.log.appended());
        if purged_at > self.log.watermark() {
            return;
        }
        let queues = &self.state.queues;
        let first_needed = queues.slots_of(topic).iter().filter_map(|slot| {
            let queue = queues.at(*slot);
            Some(match queue.find(queue.min)? {
                Place::Memory(segment, _) => segment,
                Place::Disk(stretch, _) => stretch.segment,
                // A repair may bring it back into any segment.
                Place::Lost(_) => 0,
            })
        });
        let first_needed = first_needed.min().unwrap_or(u32::MAX);
        while let Some(segment) = self.state.contents.first_of(topic)
            && segment < first_needed
        {
            self.expire_through(topic, segment, out);
        }
    }

    /// Whether no topic needs anything in a segment.
    pub(crate) fn has_expired(&self, segment: &Segment) -> bool {
        self.state.contents.is_expired(segment.number)
    }
}

impl Retention {
    fn expire_topic<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        topic: u32,
        day_ms: i64,
        out: &mut Outbox<M::Block>,
    ) {
        let Some(keep) = cx.keep_of(topic, day_ms) else { return };
        if cx.keeps_latest(topic) {
            let keep = Keep { bytes: self.sizes.shard_limit(cx, topic, keep.bytes), ..keep };
            return self.expire_latest(cx, topic, keep, out);
        }
        if cx.state.removals.was_purged(topic) {
            cx.expire_purged(topic, out);
        }
        let keep = Keep { bytes: self.sizes.shard_limit(cx, topic, keep.bytes), ..keep };
        if !cx.may_expire(topic) {
            return;
        }
        // A source that stays offline must not fill this disk. Its mover copies the queue again.
        let kept_from = cx.first_of_copies(topic).filter(|_| !cx.is_under_pressure());
        let Context { log, state: State { contents, leaps, .. }, .. } = cx;
        let base_of = |segment| log.segment_numbered(segment).map_or(0, |found| found.base);
        let (watermark, segments) = (log.watermark(), &*log);
        let is_visible =
            |number| segments.segment_numbered(number).is_none_or(|s| s.end() <= watermark);
        let present_ms = |segment, ms| leaps.present_ms(base_of(segment), ms);
        let may_expire = |number| is_visible(number) && kept_from.is_none_or(|kept| number < kept);
        let expired = contents.expire(topic, keep, may_expire, present_ms);
        if let Some(last) = expired {
            cx.expire_through(topic, last, out);
        }
    }

    /// Expires messages of a topic that keeps the newest of each key. Where such messages lie, they are
    /// appended again first, which `wants_renewal` asks for.
    fn expire_latest<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        topic: u32,
        keep: Keep,
        out: &mut Outbox<M::Block>,
    ) {
        if cx.pauses_compaction(topic) || !cx.may_expire(topic) {
            return;
        }
        let keep = cx.keep_of_latest(topic, keep);
        loop {
            let State { contents, leaps, latest, .. } = &cx.state;
            let base_of = |segment| cx.log.segment_numbered(segment).map_or(0, |found| found.base);
            let present_ms = |segment, ms| leaps.present_ms(base_of(segment), ms);
            let due = contents.due(topic, keep, present_ms);
            let Some(segment) = due.and_then(|number| cx.log.segment_numbered(number)) else {
                return;
            };
            let (range, watermark) = (segment.base..segment.end(), cx.log.watermark());
            if range.end > watermark {
                return;
            }
            // Whoever reads from the first offset gets every key.
            if !latest.is_clear_of(topic, range.clone(), watermark) {
                self.wants_renewal.get_or_insert(Task { topic, range });
                return;
            }
            cx.expire_through(topic, segment.number, out);
        }
    }
}

/// Writes a leap of the wall clock into the log.
fn look_at_clock<M: Memory>(cx: &mut Context<M>, out: &mut Outbox<M::Block>) {
    let now = cx.now;
    let active = cx.log.segment_numbered(cx.log.active_segment());
    let base = active.map_or(0, |segment| segment.base);
    if let Some(leap) = cx.state.leaps.look(base, now) {
        let mut payload = Vec::new();
        leap.write(&mut payload);
        cx.log.append_state(Kind::Leap, &payload, true, now, out);
    }
}

/// Whether no message of a segment is held back any more, for a time, by a transaction or by the trash.
pub(super) fn is_free<M: Memory>(cx: &Context<M>, timers: &Timers, segment: &Segment) -> bool {
    !cx.state.trash.pins(segment.base)
        && timers.are_clear_of(cx, segment)
        && cx.is_clear_of_halves(segment)
}

/// Has the messages appended again that are held back, so that their segment becomes free.
pub(super) fn empty<M: Memory>(cx: &mut Context<M>, timers: &mut Timers, segment: Segment) {
    if !timers.are_clear_of(cx, &segment) {
        timers.empty(cx, segment);
    }
    if !cx.is_clear_of_halves(&segment) {
        cx.state.transactions.empty(segment.base..segment.end());
    }
}

impl Upkeep {
    /// Another shard reports what it holds of topics with a size limit.
    pub(crate) fn learn_sizes(&mut self, shard: u16, sizes: &[TopicSize]) {
        self.retention.sizes.learn(shard, sizes);
    }

    /// Notes the topics of a segment, unless they are known.
    pub(super) fn note_topics<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        segment: u32,
        topics: &[TopicRows],
    ) {
        let now = cx.now;
        if !cx.state.contents.has(segment) {
            let is_gone = |topic| cx.state.registry.is_deleted(topic);
            let span = self.retention.span_of(segment, now);
            cx.state.contents.insert(segment, span, topics, is_gone);
        }
    }

    /// The index of a segment is in use from here on.
    pub(crate) fn segment_indexed<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        segment: u32,
        topics: &[TopicRows],
    ) {
        self.note_topics(cx, segment, topics);
        self.retention.look_soon(&cx.state.contents);
        timers.segment_indexed(cx, segment);
    }

    /// Examines some topics, and then the first segments of the log.
    pub(super) fn step_retention<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if cx.log.failed().is_some() || cx.stopping {
            return;
        }
        look_at_clock(cx, out);
        let has_messages = cx.has_stored_messages();
        self.retention.note_active(cx.log.active_segment(), has_messages, now);
        let is_due = now.mono_us >= self.retention.next_us;
        if self.retention.after.is_none() && !is_due && !self.retention.looks_soon {
            return;
        }
        let topics = cx.state.contents.topics_after(self.retention.after);
        let topics: Vec<u32> = topics.take(TOPICS_A_STEP).collect();
        let day_ms = self.retention.clock.read(now);
        cx.figures.clock_ahead_ms = self.retention.clock.ahead_ms();
        cx.figures.clock_leapt_ms = self.retention.clock.leapt_ms();
        for topic in &topics {
            self.retention.expire_topic(cx, *topic, day_ms, out);
        }
        self.retention.sizes.report(cx, out);
        self.retention.after = topics.last().copied().filter(|_| topics.len() == TOPICS_A_STEP);
        if self.retention.after.is_some() {
            return;
        }
        self.retention.looks_soon = false;
        if is_due {
            cx.step_trash(day_ms, out);
        }
        self.retire_segments(cx, timers, out);
        self.relieve(cx, timers, day_ms, out);
        if is_due {
            let pause_us = if cx.is_short_of_room() { ROUND_FULL_US } else { ROUND_US };
            self.retention.next_us = now.mono_us + pause_us;
            self.punching.begin_round(cx, timers, out);
            cx.step_closing(out);
        }
    }

    /// Deletes the first segments of the log while nobody needs them.
    fn retire_segments<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        while let Some(first) = cx.log.first_sealed() {
            if !cx.has_expired(&first) || first.end() > cx.log.retirable() {
                break;
            }
            // On a full disk a slave that is behind copies the rest anew.
            if cx.role.is_needed_before(first.end()) && cx.disk_has_room {
                break;
            }
            if !is_free(cx, timers, &first) {
                empty(cx, timers, first);
                break;
            }
            if !cx.sealing.may_delete(first.number) {
                break;
            }
            assert_eq!(cx.state.contents.live_bytes(first.number), 0, "no topic needs the segment");
            timers.retire(cx, &first);
            cx.log.retire_first();
            cx.state.transactions.forget_segment(first.base);
            cx.state.leaps.retire_below(first.end());
            cx.state.contents.retire(first.number);
            cx.index_pages.forget(first.base);
            self.punching.forget(cx, first.base);
            self.mending.forget(&mut cx.indexes, first.base);
            cx.figures.segments_retired += 1;
            out.actions.push(Action::Retire { base: first.base });
            cx.log.retry_segment_soon(now);
        }
    }

    /// A snapshot is durable: later units name it, and the first unit of a segment does so forever.
    pub(crate) fn snapshot_ended<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        begin: u64,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        cx.log.snapshot_ended(begin);
        cx.log.reserve(relief_bytes(&self.snapshots));
        if std::mem::take(&mut self.retention.wants_roll) && !cx.stopping {
            cx.log.begin_segment(now, out);
        }
    }
}
