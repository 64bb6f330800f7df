//! Begins snapshots and segments early, so that expired segments can be deleted.
//!
//! A segment can be deleted only when it is sealed and lies below the second-newest snapshot. A log
//! that grows gets there by itself. An idle log does not, nor does one that cannot grow because its
//! disk is full.
//!
//! Invariants:
//! - reclaiming space writes less than it frees, so it ends by itself;
//! - recovery has two snapshots to choose from, however full the disk is.

use crate::context::ShardContext;
use crate::interface::Outbox;
use crate::log::Segment;
use crate::maintenance::LogMaintenance;
use crate::maintenance::retention::RetentionScanner;
use crate::maintenance::retention::is_unpinned;
use crate::maintenance::snapshots::SnapshotWriter;
use crate::state::segment_topics::StoreTimeBounds;
use crate::timers::TimerScheduler;
use ringmq_schema::record::RecordKind;

/// While the disk has space, this many expired segments may wait for the log to grow. With fewer,
/// an idle shard would never come to rest: the two newest snapshots keep the segments they lie in.
const EXPIRED_SEGMENTS_MAX: usize = 3;
/// While the disk has space, the minimum interval between two segments that are begun only to free
/// expired ones.
const ROLL_INTERVAL_US: u64 = 60_000_000;
/// At most this many queues of the active segment are examined.
const EXAMINED_QUEUES_MAX: usize = 10_000;
/// A snapshot counts as taking at least this many bytes of the log.
const SNAPSHOT_BYTES_MIN: u64 = 32 << 10;

impl ShardContext {
    /// Whether the disk has too little space for messages.
    pub(crate) fn is_low_on_space(&self) -> bool {
        !self.disk_has_space || self.log.segment_failure().is_some()
    }
}

impl RetentionScanner {
    /// Whether enough of the active segment has expired, and another can take its place.
    fn is_active_worth_sealing(
        &self,
        cx: &ShardContext,
        snapshots: &SnapshotWriter,
        wall_ms: i64,
    ) -> bool {
        let Some(active) = cx.log.segment_by_number(cx.log.active_segment()) else {
            return false;
        };
        let used = cx.log.appended().saturating_sub(active.base);
        // Records written to reclaim space must not trigger more reclaiming.
        if used <= 2 * two_snapshots_bytes(snapshots) || !cx.log.has_next_segment() {
            return false;
        }
        let slots = cx.sealing.queue_slots_in_active(active.number);
        let slots = &slots[..slots.len().min(EXAMINED_QUEUES_MAX)];
        let has_expired = |slot: &&u32| {
            self.has_queue_expired_in_segment(cx, active, **slot, 0, wall_ms) != Some(false)
        };
        let expired = slots.iter().filter(has_expired).count();
        expired == slots.len() || expired > 0 && used >= active.bytes / 2
    }

    /// Whether the active segment has messages and all of them expired a while ago. Only sealed
    /// segments can be deleted, and a topic that is hardly used might never fill one.
    fn has_active_segment_expired(&self, cx: &ShardContext, wall_ms: i64) -> bool {
        let Some(active) = cx.log.segment_by_number(cx.log.active_segment()) else {
            return false;
        };
        let slots =
            cx.sealing.queue_slots_in_active(active.number).iter().take(EXAMINED_QUEUES_MAX);
        // Compacted topics never expire completely.
        let can_expire = |slot: &&u32| !cx.is_compacted(cx.state.queues.at(**slot).id.topic);
        let mut expired = slots
            .filter(can_expire)
            .filter_map(|slot| {
                self.has_queue_expired_in_segment(
                    cx,
                    active,
                    *slot,
                    ROLL_INTERVAL_US / 1000,
                    wall_ms,
                )
            })
            .peekable();
        expired.peek().is_some() && expired.all(|has_expired| has_expired)
    }

    /// Whether all messages that the active segment holds of a queue expired at least `since_ms`
    /// ago; `None`: the queue was deleted.
    fn has_queue_expired_in_segment(
        &self,
        cx: &ShardContext,
        active: Segment,
        slot: u32,
        since_ms: u64,
        wall_ms: i64,
    ) -> Option<bool> {
        let now = cx.now;
        let queue = cx.state.queues.at(slot);
        let policy = cx
            .retention_policy(queue.id.topic, wall_ms)
            .filter(|_| cx.state.queues.is_live(slot))?;
        if cx.is_compacted(queue.id.topic) {
            return Some(false);
        }
        let earliest_us = self.active_earliest_store_us(cx.has_stored_messages());
        let span = StoreTimeBounds { earliest_us, latest_us: now.mono_us };
        let newest_ms =
            cx.state.clock_jumps.store_ms_adjusted_for_jumps(active.base, queue.last_store_ms);
        Some(policy.extended_by(since_ms).is_too_old(newest_ms, span))
    }
}

/// Bytes of the log that two snapshots take, with the records that come with them.
pub(crate) fn two_snapshots_bytes(snapshots: &SnapshotWriter) -> u64 {
    2 * snapshots.bytes().max(SNAPSHOT_BYTES_MIN)
}

impl LogMaintenance {
    /// Takes the next step towards deleting expired segments, if one is needed.
    pub(super) fn snapshot_or_roll_to_free_space(
        &mut self,
        cx: &mut ShardContext,
        timers: &mut TimerScheduler,
        wall_ms: i64,
        out: &mut Outbox,
    ) {
        let now = cx.now;
        if self.snapshots.is_in_progress() || self.retention.wants_roll {
            return;
        }
        let is_low = cx.is_low_on_space();
        // Once begun, reclaiming continues until nothing more can be gained: space for one segment
        // is soon used up.
        self.retention.is_reclaiming |= is_low;
        let retirable = cx.log.retirable_end();
        let above = || cx.log.sealed_segments().skip_while(|segment| segment.end() <= retirable);
        // Retention first relocates a segment's pending timers.
        let is_deletable = |s: &Segment| cx.has_segment_expired(s) && is_unpinned(cx, timers, s);
        if !self.retention.is_reclaiming {
            let may_roll = self
                .retention
                .rolled_us
                .is_none_or(|rolled| now.mono_us >= rolled + ROLL_INTERVAL_US);
            if may_roll && above().filter(is_deletable).count() > EXPIRED_SEGMENTS_MAX {
                self.retention.rolled_us = Some(now.mono_us);
                self.retention.wants_roll = true;
                self.snapshots.request();
            } else if may_roll && self.retention.has_active_segment_expired(cx, wall_ms) {
                self.retention.rolled_us = Some(now.mono_us);
                cx.log.roll_segment(now, out);
                // The first record of the next segment seals the last one. This record changes
                // nothing.
                cx.log.append_state(RecordKind::Leap, &[], true, now, out);
            }
            return;
        }
        let is_reclaimable = |s: &Segment| is_deletable(s) || cx.is_worth_punching(s);
        let dead_bytes =
            |s: Segment| s.bytes.saturating_sub(cx.state.segment_topics.live_bytes(s.number));
        let gain: u64 = above().filter(is_reclaimable).map(dead_bytes).sum();
        if gain > two_snapshots_bytes(&self.snapshots) {
            if cx.log.references_newest_snapshot() {
                self.snapshots.request();
            } else {
                cx.log.write_flush_mark_if_idle(true, now, out);
            }
        } else if !is_low {
            self.retention.is_reclaiming = false;
        } else if self.retention.is_active_worth_sealing(cx, &self.snapshots, wall_ms) {
            cx.log.roll_segment(now, out);
        }
    }
}
