//! Retention: expires messages, and deletes segments that are no longer needed.
//!
//! A topic's messages expire by whole segments, the oldest first: when the newest message that a
//! segment holds of it is older than the topic's retention time, or when the later segments alone
//! hold as much as the shard's share of the topic's size limit, or when all of them were purged. Far
//! above that share, single messages expire too. A segment in which every topic has expired is deleted.
//!
//! Invariants:
//! - a message younger than its topic's retention time is kept, whatever the wall clock shows: its
//!   age is the time that passed while the shard was open, and for the time before a [`JumpGuardedWallClock`]
//!   decides;
//! - the default retention time spares what is unread (`context/unread.rs`). Under pressure, each round
//!   gives up only the oldest segment that is spared, so the loss ends when the pressure does;
//! - the messages of a topic expire in the order of the log, and a first offset never moves back;
//! - only the first segment of the log is deleted, and only below the second-newest snapshot that
//!   units name: recovery always finds a complete one, even if the newest is corrupt;
//! - the copy of an incoming queue does not expire, unless the disk is short of space;
//! - a step is bounded, whatever the number of topics.

use crate::clock::JumpGuardedWallClock;
use crate::config::ShardMetrics;
use crate::context::ShardContext;
use crate::context::unread::DECLARED_HOLD_MS;
use crate::index::TopicTotalsRow;
use crate::interface::{Action, Now, Outbox};
use crate::log::Segment;
use crate::maintenance::LogMaintenance;
use crate::maintenance::compaction::CompactionTask;
use crate::maintenance::early_roll::two_snapshots_bytes;
use crate::maintenance::size_limit::{ShardShare, TopicSizeLimits};
use crate::peer::{QueueId, TopicSizeOnShard};
use crate::queue::EntryLocation;
use crate::state::segment_topics::{RetentionPolicy, SegmentRetentionTable, StoreTimeBounds};
use crate::timers::TimerScheduler;
use ringmq_schema::moves::Stage;
use ringmq_schema::record::RecordKind;
use std::collections::BTreeMap;

/// Time between two rounds over all topics.
const ROUND_INTERVAL_US: u64 = 1_000_000;
/// Topics examined in one step.
const TOPICS_PER_STEP: usize = 1000;
/// Time between two rounds while the disk has no space for messages.
const FULL_DISK_INTERVAL_US: u64 = 100_000;

/// Progress and schedule of the periodic retention round over all topics.
#[derive(Debug)]
pub(crate) struct RetentionScanner {
    clock: JumpGuardedWallClock,
    sizes: TopicSizeLimits,
    /// The active segment, and when its first record came; `None`: before the shard was opened.
    active_segment_since: (u32, Option<u64>),
    /// A segment, and how many of its queues have their topic in the rounds.
    tracked_queues: (u32, usize),
    /// When the first record came, for sealed segments that are not indexed yet.
    first_record_us_by_segment: BTreeMap<u32, u64>,
    opened_us: u64,
    /// The last topic examined in the current round.
    last_topic: Option<u32>,
    next_round_us: u64,
    /// Run the next round at once, for example because a segment was indexed.
    is_round_requested: bool,
    /// The oldest segment that this round has spared for unread messages, although under pressure.
    oldest_spared_segment: Option<u32>,
    /// That segment of the last round. This round does not spare it.
    released_segment: Option<u32>,
    /// [`ShardContext::declared_group_wait_ms`] in this round. The default retention is this much
    /// longer, so it keeps what it would have kept at the group's declaration.
    declared_group_wait_ms: u64,
    /// When a segment was last begun only to free expired ones.
    pub(super) rolled_us: Option<u64>,
    /// A snapshot was requested. When it is durable, a new segment begins.
    pub(super) wants_roll: bool,
    /// Messages that must be compacted before they expire.
    pub(super) pending_compaction: Option<CompactionTask>,
    /// The disk was full, and there may still be expired segments to delete.
    pub(super) is_reclaiming: bool,
}

impl RetentionScanner {
    /// `active` is the active segment, `last_ms` the wall-clock time of the newest record in the
    /// log.
    pub(crate) fn new(
        segment_topics: &mut SegmentRetentionTable,
        active: u32,
        last_ms: Option<i64>,
        hold_ms: u64,
        now: Now,
    ) -> RetentionScanner {
        segment_topics.set_latest_store_times(now);
        RetentionScanner {
            clock: JumpGuardedWallClock::from_log_time(last_ms, now, hold_ms),
            sizes: TopicSizeLimits::default(),
            active_segment_since: (active, None),
            tracked_queues: (active, 0),
            first_record_us_by_segment: BTreeMap::new(),
            opened_us: now.mono_us,
            last_topic: None,
            next_round_us: 0,
            is_round_requested: false,
            oldest_spared_segment: None,
            released_segment: None,
            declared_group_wait_ms: DECLARED_HOLD_MS,
            rolled_us: None,
            wants_roll: false,
            pending_compaction: None,
            is_reclaiming: false,
        }
    }

    pub(crate) fn clock(&self) -> JumpGuardedWallClock {
        self.clock.clone()
    }

    /// When a topic's size limit needs its next step, in `Now::mono_us`.
    pub(super) fn next_wake(&self, cx: &ShardContext) -> Option<u64> {
        self.sizes.next_wake().filter(|_| cx.log.failure().is_none() && !cx.stopping)
    }

    /// Adds the topics of the active segment to the rounds: a size limit counts their messages too.
    fn track_active_topics(&mut self, cx: &mut ShardContext) {
        let active = cx.log.active_segment();
        let slots = cx.sealing.queue_slots_in_active(active);
        let known = if self.tracked_queues.0 == active { self.tracked_queues.1 } else { 0 };
        for slot in slots.iter().skip(known).filter(|slot| cx.state.queues.is_live(**slot)) {
            cx.state.segment_topics.track_topic(cx.state.queues.at(*slot).id.topic);
        }
        self.tracked_queues = (active, slots.len());
    }

    /// Records which segment is active. `has_messages`: some were stored since the shard was
    /// opened.
    fn track_active_segment(&mut self, segment: u32, has_messages: bool, now: Now) {
        if segment == self.active_segment_since.0 {
            return;
        }
        // The age of messages from before the shard was opened is unknown. Newer ones were stored
        // no earlier than the opening.
        if let Some(begun_us) = self.active_earliest_store_us(has_messages) {
            self.first_record_us_by_segment.insert(self.active_segment_since.0, begun_us);
        }
        self.active_segment_since = (segment, Some(now.mono_us));
    }

    /// Messages in the active segment count as stored no earlier than this; `None`: that is not
    /// known.
    pub(super) fn active_earliest_store_us(&self, has_messages: bool) -> Option<u64> {
        self.active_segment_since.1.or(has_messages.then_some(self.opened_us))
    }

    /// When the messages of a segment that was just indexed were stored.
    fn take_store_time_bounds(&mut self, segment: u32, now: Now) -> StoreTimeBounds {
        StoreTimeBounds {
            earliest_us: self.first_record_us_by_segment.remove(&segment),
            latest_us: now.mono_us,
        }
    }

    /// Requests an immediate round, because one more segment may exceed a size limit. At the speed
    /// of the disk a log fills several segments in a second. If they expire one by one, their files
    /// become the next segments; if they expire together, most are removed, which can stall a disk
    /// for a while. With many topics, a round costs more than it saves.
    pub(super) fn request_round(&mut self, segment_topics: &SegmentRetentionTable) {
        self.is_round_requested = segment_topics.topic_count() < TOPICS_PER_STEP;
    }
}

impl ShardContext {
    /// Whether any messages were stored since the shard was opened.
    pub(super) fn has_stored_messages(&self) -> bool {
        let ShardMetrics { messages_in, timers_fired, retries, dead_letters, .. } = self.metrics;
        messages_in + timers_fired + retries + dead_letters > 0
    }

    /// The effective retention time and size of a topic; `None`: the topic does not exist.
    pub(super) fn retention_policy(&self, topic: u32, wall_ms: i64) -> Option<RetentionPolicy> {
        let now = self.now;
        let settings = &self.state.registry.topic(topic)?.settings;
        let or_default = |own: u64, default: u64| if own > 0 { own } else { default };
        let keep_ms = or_default(settings.retention_ms, self.config.retention_ms);
        let bytes = or_default(settings.retention_bytes, self.config.retention_bytes);
        Some(RetentionPolicy {
            retention_ms: keep_ms,
            retention_bytes: bytes,
            wall_ms,
            now_us: now.mono_us,
        })
    }

    /// The oldest segment with messages of a topic, if they are past retention.
    fn next_segment_to_expire(&self, topic: u32, policy: RetentionPolicy) -> Option<u32> {
        let base_of = |segment| self.log.segment_by_number(segment).map_or(0, |found| found.base);
        let corrected_ms =
            |segment, ms| self.state.clock_jumps.store_ms_adjusted_for_jumps(base_of(segment), ms);
        self.state.segment_topics.next_to_expire(topic, policy, corrected_ms)
    }

    /// Whether a topic keeps the newest message of each key.
    pub(super) fn is_compacted(&self, topic: u32) -> bool {
        self.state.registry.topic(topic).is_some_and(|topic| topic.settings.latest_per_key)
    }

    /// Adjusts a policy for a compacted topic. Compaction is only worthwhile if at least half of
    /// the topic's bytes are superseded. Otherwise the broker's own retention applies, if it is
    /// longer: the first segment of the log must be deleted eventually.
    fn compacted_retention_policy(&self, topic: u32, policy: RetentionPolicy) -> RetentionPolicy {
        let queues = &self.state.queues;
        let needed = 2 * self.state.compacted.bytes(topic);
        let stored: u64 = queues.slots_of(topic).iter().map(|slot| queues.at(*slot).bytes).sum();
        if stored >= needed {
            let bytes =
                if policy.retention_bytes > 0 { policy.retention_bytes.max(needed) } else { 0 };
            return RetentionPolicy { retention_bytes: bytes, ..policy };
        }
        let ms = if self.config.retention_ms == 0 {
            0
        } else {
            policy.retention_ms.max(self.config.retention_ms)
        };
        RetentionPolicy {
            retention_ms: if policy.retention_ms == 0 { 0 } else { ms },
            retention_bytes: 0,
            ..policy
        }
    }

    /// Whether a queue of the topic is closed by a move that has not ended. A message that was appended
    /// again there would take the offset of another, or be forwarded and replace a newer one.
    pub(super) fn is_compaction_paused(&self, topic: u32) -> bool {
        let Some(moves) = self.state.registry.moves(topic) else { return false };
        let is_here = |queue| self.check_queue_shard(QueueId { topic, queue }).is_ok();
        moves
            .list
            .iter()
            .any(|it| moves.is_closed(it.local_queue_number) && is_here(it.local_queue_number))
    }

    /// The first segment with messages of a queue that is moving here.
    fn first_segment_of_incoming_move(&self, topic: u32) -> Option<u32> {
        let moves = self.state.registry.moves(topic)?;
        let incoming = moves.list.iter().filter(|it| it.stage == Stage::Incoming);
        let copies = incoming.filter_map(|it| {
            self.state.queues.get(QueueId { topic, queue: it.local_queue_number })
        });
        let firsts = copies
            .filter_map(|copy| copy.offset_ranges().find(|(_, _, end)| *end > copy.min_offset));
        firsts.map(|(segment, ..)| segment).min()
    }

    /// Expires the segments in which a topic has only messages before the first offsets.
    fn expire_unreadable_segments(&mut self, topic: u32, out: &mut Outbox) {
        let purged_at = *self.state.removals.last_purge_log_end.get_or_insert(self.log.appended());
        if purged_at > self.log.watermark() {
            return;
        }
        let queues = &self.state.queues;
        let first_needed = queues.slots_of(topic).iter().filter_map(|slot| {
            let queue = queues.at(*slot);
            Some(match queue.find(queue.min_offset)? {
                EntryLocation::Memory(segment, _) => segment,
                EntryLocation::Disk(stretch, _) => stretch.segment,
                // A repair may restore the message into any segment.
                EntryLocation::LostUntil(_) | EntryLocation::JumpedTo(_) => 0,
            })
        });
        let first_needed = first_needed.min().unwrap_or(u32::MAX);
        while let Some(segment) = self.state.segment_topics.oldest_segment(topic)
            && segment < first_needed
        {
            self.expire_through_segment(topic, segment, out);
        }
    }

    /// Whether no topic needs anything in a segment.
    pub(crate) fn has_segment_expired(&self, segment: &Segment) -> bool {
        self.state.segment_topics.is_expired(segment.number)
    }
}

impl RetentionScanner {
    fn expire_topic(&mut self, cx: &mut ShardContext, topic: u32, wall_ms: i64, out: &mut Outbox) {
        let Some(policy) = cx.retention_policy(topic, wall_ms) else { return };
        if cx.state.removals.was_purged(topic) && !cx.is_compacted(topic) {
            cx.expire_unreadable_segments(topic, out);
        }
        let share = self.sizes.share_of_limit(cx, topic, policy.retention_bytes, out);
        // Sealed segments also hold messages that consumers cannot read.
        let sealed_bytes = cx.state.segment_topics.topic_bytes(topic);
        let retention_bytes = share.map_or(0, |it| {
            it.share_bytes.saturating_add(sealed_bytes.saturating_sub(it.readable_bytes))
        });
        let limit = policy.retention_bytes;
        let policy = RetentionPolicy { retention_bytes, ..policy };
        if cx.is_compacted(topic) {
            return self.expire_compacted(cx, topic, policy, out);
        }
        if !cx.may_apply_retention() {
            return;
        }
        let expired_before = cx.metrics.expired_messages;
        // A source that stays offline must not fill this disk. Its mover copies the queue again.
        let kept_from =
            cx.first_segment_of_incoming_move(topic).filter(|_| !cx.is_any_replica_low_on_disk());
        let mut expired = None;
        while let Some(segment) = cx.next_segment_to_expire(topic, policy)
            && cx.log.segment_by_number(segment).is_none_or(|it| it.end() <= cx.log.watermark())
            && kept_from.is_none_or(|kept| segment < kept)
            && !self.spares_unread(cx, topic, segment, policy)
        {
            cx.state.segment_topics.expire_through(topic, segment);
            expired = Some(segment);
        }
        if let Some(last) = expired {
            cx.expire_through_segment(topic, last, out);
        }
        if let Some(ShardShare { readable_bytes, share_bytes }) = share
            && readable_bytes >= share_bytes
        {
            self.sizes.trim_to_share(cx, topic, share_bytes, out);
            cx.expire_unreadable_segments(topic, out);
        }
        if cx.metrics.expired_messages != expired_before {
            // The other shards must not count on what has just expired.
            self.sizes.share_of_limit(cx, topic, limit, out);
        }
    }

    /// Whether a topic's oldest segment stays for its unread messages, although it is due.
    fn spares_unread(
        &mut self,
        cx: &ShardContext,
        topic: u32,
        segment: u32,
        policy: RetentionPolicy,
    ) -> bool {
        let by_size = RetentionPolicy { retention_ms: 0, ..policy };
        if !cx.keeps_unread(topic) || cx.next_segment_to_expire(topic, by_size).is_some() {
            return false;
        }
        let retention_ms = policy.retention_ms + self.declared_group_wait_ms;
        if cx.next_segment_to_expire(topic, RetentionPolicy { retention_ms, ..policy }).is_none()
            && cx.is_held_for_declared_groups(topic)
        {
            return true;
        }
        if !cx.has_unread_through(topic, segment) {
            return false;
        }
        if !cx.must_release_unread(topic) {
            return true;
        }
        if self.released_segment >= Some(segment) {
            return false;
        }
        self.oldest_spared_segment =
            Some(self.oldest_spared_segment.map_or(segment, |oldest| oldest.min(segment)));
        true
    }

    /// Expires messages of a compacted topic. If a segment still has the newest message of a key,
    /// requests its compaction first.
    fn expire_compacted(
        &mut self,
        cx: &mut ShardContext,
        topic: u32,
        policy: RetentionPolicy,
        out: &mut Outbox,
    ) {
        if cx.is_compaction_paused(topic) || !cx.may_apply_retention() {
            return;
        }
        let policy = cx.compacted_retention_policy(topic, policy);
        loop {
            let due = cx.next_segment_to_expire(topic, policy);
            let Some(segment) = due.and_then(|number| cx.log.segment_by_number(number)) else {
                return;
            };
            let range = segment.base..segment.end();
            let watermark = cx.log.watermark();
            if range.end > watermark {
                return;
            }
            // A consumer that reads from the first offset gets every key.
            if !cx.state.compacted.is_range_superseded(topic, range.clone(), watermark) {
                self.pending_compaction
                    .get_or_insert(CompactionTask { topic, expiring_segment_range: range });
                return;
            }
            cx.expire_through_segment(topic, segment.number, out);
        }
    }
}

/// Detects a jump of the wall clock, and writes it to the log.
fn log_clock_jump(cx: &mut ShardContext, out: &mut Outbox) {
    let now = cx.now;
    let active = cx.log.segment_by_number(cx.log.active_segment());
    let base = active.map_or(0, |segment| segment.base);
    if let Some(jump) = cx.state.clock_jumps.detect_jump(base, now) {
        let mut payload = Vec::new();
        jump.encode(&mut payload);
        cx.log.append_state(RecordKind::Leap, &payload, true, now, out);
    }
}

/// Whether no pending timer, open transaction or trash entry pins a segment.
pub(super) fn is_unpinned(cx: &ShardContext, timers: &TimerScheduler, segment: &Segment) -> bool {
    !cx.state.trash.is_segment_pinned(segment.base)
        && timers.is_segment_free_of_timers(cx, segment)
        && cx.is_free_of_half_messages(segment)
}

/// Requests the relocation of the timers and half messages that pin a segment.
pub(super) fn relocate_timers_and_halves(
    cx: &mut ShardContext,
    timers: &mut TimerScheduler,
    segment: Segment,
) {
    if !timers.is_segment_free_of_timers(cx, &segment) {
        timers.start_relocation(cx, segment);
    }
    if !cx.is_free_of_half_messages(&segment) {
        cx.state.transactions.request_relocation(segment.base..segment.end());
    }
}

impl LogMaintenance {
    /// Stores another shard's report of the sizes of topics with a size limit.
    pub(crate) fn update_topic_sizes(&mut self, shard: u16, sizes: &[TopicSizeOnShard]) {
        self.retention.sizes.update(shard, sizes);
    }

    /// Records the topics of a segment, unless they are known.
    pub(super) fn record_segment_topics(
        &mut self,
        cx: &mut ShardContext,
        segment: u32,
        topics: &[TopicTotalsRow],
    ) {
        let now = cx.now;
        if !cx.state.segment_topics.is_indexed(segment) {
            let is_deleted = |topic| cx.state.registry.is_deleted(topic);
            let span = self.retention.take_store_time_bounds(segment, now);
            cx.state.segment_topics.insert(segment, span, topics, is_deleted);
        }
    }

    /// Starts to use a segment's new index for retention and timers.
    pub(crate) fn handle_segment_indexed(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        segment: u32,
        topics: &[TopicTotalsRow],
    ) {
        self.record_segment_topics(cx, segment, topics);
        self.retention.request_round(&cx.state.segment_topics);
        timers.attach_index(cx, segment);
    }

    /// Examines some topics, and then the first segments of the log.
    pub(super) fn step_retention(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        if cx.log.failure().is_some() || cx.stopping {
            return;
        }
        log_clock_jump(cx, out);
        self.retention.sizes.report_purges(cx, out);
        let has_messages = cx.has_stored_messages();
        self.retention.track_active_segment(cx.log.active_segment(), has_messages, now);
        for topic in self.retention.sizes.begin_step(now.mono_us, TOPICS_PER_STEP) {
            let wall_ms = self.retention.clock.trusted_wall_ms(now);
            self.retention.expire_topic(cx, topic, wall_ms, out);
        }
        let is_due = now.mono_us >= self.retention.next_round_us;
        if self.retention.last_topic.is_none() && !is_due && !self.retention.is_round_requested {
            return;
        }
        self.retention.track_active_topics(cx);
        let topics = cx.state.segment_topics.topics_after(self.retention.last_topic);
        let topics: Vec<u32> = topics.take(TOPICS_PER_STEP).collect();
        let wall_ms = self.retention.clock.trusted_wall_ms(now);
        cx.metrics.clock_ahead_ms = self.retention.clock.wall_ahead_of_trusted_ms();
        cx.metrics.clock_jumped_ms = self.retention.clock.untrusted_forward_jump_ms();
        if self.retention.last_topic.is_none() {
            self.retention.declared_group_wait_ms = cx.declared_group_wait_ms(wall_ms);
        }
        for topic in &topics {
            self.retention.expire_topic(cx, *topic, wall_ms, out);
        }
        self.retention.sizes.send_reports(cx, out);
        self.retention.last_topic =
            topics.last().copied().filter(|_| topics.len() == TOPICS_PER_STEP);
        if self.retention.last_topic.is_some() {
            return;
        }
        self.retention.is_round_requested = false;
        self.retention.released_segment = self.retention.oldest_spared_segment.take();
        if is_due {
            cx.expire_trash(wall_ms, out);
        }
        self.retire_segments(cx, timers, out);
        self.snapshot_or_roll_to_free_space(cx, timers, wall_ms, out);
        if is_due {
            let interval_us =
                if cx.is_low_on_space() { FULL_DISK_INTERVAL_US } else { ROUND_INTERVAL_US };
            self.retention.next_round_us = now.mono_us + interval_us;
            self.punching.begin_round(cx, timers, out);
            cx.report_empty_closing_queues(out);
        }
    }

    /// Deletes the first segments of the log while nobody needs them.
    fn retire_segments(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        while let Some(first) = cx.log.first_sealed() {
            if !cx.has_segment_expired(&first) || first.end() > cx.log.retirable_end() {
                break;
            }
            // Keep the segment for a lagging slave, unless the disk is full: then that slave
            // replicates from scratch.
            if cx.role.slave_needs_log_before(first.end()) && cx.disk_has_space {
                break;
            }
            if !is_unpinned(cx, timers, &first) {
                relocate_timers_and_halves(cx, timers, first);
                break;
            }
            if !cx.sealing.try_release_for_deletion(first.number) {
                break;
            }
            assert_eq!(
                cx.state.segment_topics.live_bytes(first.number),
                0,
                "no topic needs the segment"
            );
            timers.retire_segment(cx, &first);
            cx.log.retire_first_segment();
            cx.state.transactions.forget_segment(first.base);
            cx.state.clock_jumps.retire_below(first.end());
            cx.state.segment_topics.remove_segment(first.number);
            cx.index_pages.remove_segment(first.base);
            self.punching.forget_segment(cx, first.base);
            self.index_rebuild.forget_segment(&mut cx.indexes, first.base);
            cx.metrics.segments_retired += 1;
            out.actions.push(Action::RetireSegment { base: first.base });
            cx.log.retry_segment_soon(now);
        }
    }

    /// Handles a snapshot that has become durable: later units name it, and the first unit of a
    /// segment does so forever.
    pub(crate) fn complete_snapshot(
        &mut self,
        cx: &mut ShardContext,
        begin: u64,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        cx.log.set_durable_snapshot(begin);
        cx.log.set_disk_full_reserve(two_snapshots_bytes(&self.snapshots));
        if std::mem::take(&mut self.retention.wants_roll) && !cx.stopping {
            cx.log.roll_segment(now, out);
        }
    }
}
