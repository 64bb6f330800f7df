//! Begins snapshots and segments early, so that expired segments can be deleted.
//!
//! A segment can be deleted only when it is sealed and lies below the second-newest snapshot. A log
//! that grows gets there by itself. An idle log does not, nor does one that cannot grow because its
//! disk is full.
//!
//! Invariants:
//! - relief writes less than it frees, so it ends by itself;
//! - recovery has two snapshots to choose from, however full the disk is.

use crate::context::Context;
use crate::log::Segment;
use crate::seam::{Memory, Outbox};
use crate::state::contents::Span;
use crate::timers::Timers;
use crate::upkeep::Upkeep;
use crate::upkeep::retention::Retention;
use crate::upkeep::retention::is_free;
use crate::upkeep::snapshots::Snapshots;
use ringmq_schema::record::Kind;

/// While the disk has space, this many expired segments may wait for the log to grow. With fewer,
/// an idle shard would never come to rest: the two newest snapshots keep the segments they lie in.
const WAITING_SEGMENTS: usize = 3;
/// While the disk has space, the pause between two segments that are begun only to free expired
/// ones.
const ROLL_PAUSE_US: u64 = 60_000_000;
/// At most this many queues of the active segment are examined.
const QUEUES_LOOKED_AT: usize = 10_000;
/// A snapshot counts as taking at least this many bytes of the log.
const SNAPSHOT_BYTES_MIN: u64 = 32 << 10;

impl<M: Memory> Context<M> {
    /// Whether the disk has too little space for messages.
    pub(crate) fn is_short_of_room(&self) -> bool {
        !self.disk_has_room || self.log.lacks_segments().is_some()
    }
}

impl Retention {
    /// Whether enough of the active segment has expired, and another can take its place.
    fn is_active_worth_sealing<M: Memory>(
        &self,
        cx: &Context<M>,
        snapshots: &Snapshots,
        day_ms: i64,
    ) -> bool {
        let Some(active) = cx.log.segment_numbered(cx.log.active_segment()) else {
            return false;
        };
        let used = cx.log.appended().saturating_sub(active.base);
        // Records that relief itself wrote are no reason for more of it.
        if used <= 2 * relief_bytes(snapshots) || !cx.log.has_next_segment() {
            return false;
        }
        let slots = cx.sealing.slots_of(active.number);
        let slots = &slots[..slots.len().min(QUEUES_LOOKED_AT)];
        let has_expired =
            |slot: &&u32| self.has_expired_in(cx, active, **slot, 0, day_ms) != Some(false);
        let over = slots.iter().filter(has_expired).count();
        over == slots.len() || over > 0 && used >= active.bytes / 2
    }

    /// Whether the active segment has messages and all of them expired a while ago. Only sealed
    /// segments can be deleted, and a topic that is hardly used might never fill one.
    fn has_active_expired<M: Memory>(&self, cx: &Context<M>, day_ms: i64) -> bool {
        let Some(active) = cx.log.segment_numbered(cx.log.active_segment()) else {
            return false;
        };
        let slots = cx.sealing.slots_of(active.number).iter().take(QUEUES_LOOKED_AT);
        // Topics that keep the newest message of each key are never over.
        let ends = |slot: &&u32| !cx.keeps_latest(cx.state.queues.at(**slot).id.topic);
        let mut expired = slots
            .filter(ends)
            .filter_map(|slot| self.has_expired_in(cx, active, *slot, ROLL_PAUSE_US / 1000, day_ms))
            .peekable();
        expired.peek().is_some() && expired.all(|has_expired| has_expired)
    }

    /// Whether all messages that the active segment holds of a queue expired at least `since_ms`
    /// ago; `None`: the queue was deleted.
    fn has_expired_in<M: Memory>(
        &self,
        cx: &Context<M>,
        active: Segment,
        slot: u32,
        since_ms: u64,
        day_ms: i64,
    ) -> Option<bool> {
        let now = cx.now;
        let queue = cx.state.queues.at(slot);
        let keep = cx.keep_of(queue.id.topic, day_ms).filter(|_| cx.state.queues.is_there(slot))?;
        if cx.keeps_latest(queue.id.topic) {
            return Some(false);
        }
        let begun_us = self.active_since(cx.has_stored_messages());
        let span = Span { begun_us, ended_us: now.mono_us };
        let newest_ms = cx.state.leaps.present_ms(active.base, queue.last_store_ms);
        Some(keep.longer(since_ms).is_too_old(newest_ms, span))
    }
}

/// Bytes of the log that two snapshots take, with the records that come with them.
pub(crate) fn relief_bytes(snapshots: &Snapshots) -> u64 {
    2 * snapshots.bytes().max(SNAPSHOT_BYTES_MIN)
}

impl Upkeep {
    /// Takes the next step towards deleting expired segments, if one is needed.
    pub(super) fn relieve<M: Memory>(
        &mut self,
        cx: &mut Context<M>,
        timers: &mut Timers,
        day_ms: i64,
        out: &mut Outbox<M::Block>,
    ) {
        let now = cx.now;
        if self.snapshots.is_under_way() || self.retention.wants_roll {
            return;
        }
        let is_short = cx.is_short_of_room();
        // Once begun, relief continues until nothing more can be gained: space for one segment is
        // soon used up.
        self.retention.is_relieving |= is_short;
        let retirable = cx.log.retirable();
        let above = || cx.log.sealed_segments().skip_while(|segment| segment.end() <= retirable);
        // A segment with pending timers is emptied by retention first.
        let can_go = |s: &Segment| cx.has_expired(s) && is_free(cx, timers, s);
        if !self.retention.is_relieving {
            let rested =
                self.retention.rolled_us.is_none_or(|rolled| now.mono_us >= rolled + ROLL_PAUSE_US);
            if rested && above().filter(can_go).count() > WAITING_SEGMENTS {
                self.retention.rolled_us = Some(now.mono_us);
                self.retention.wants_roll = true;
                self.snapshots.want();
            } else if rested && self.retention.has_active_expired(cx, day_ms) {
                self.retention.rolled_us = Some(now.mono_us);
                cx.log.begin_segment(now, out);
                // The first record of the next segment seals the last one. This record changes
                // nothing.
                cx.log.append_state(Kind::Leap, &[], true, now, out);
            }
            return;
        }
        let goes = |s: &Segment| can_go(s) || cx.is_worth_a_hole(s);
        let dead = |s: Segment| s.bytes.saturating_sub(cx.state.contents.live_bytes(s.number));
        let gain: u64 = above().filter(goes).map(dead).sum();
        if gain > relief_bytes(&self.snapshots) {
            if cx.log.names_all_snapshots() {
                self.snapshots.want();
            } else {
                cx.log.mark_if_idle(true, now, out);
            }
        } else if !is_short {
            self.retention.is_relieving = false;
        } else if self.retention.is_active_worth_sealing(cx, &self.snapshots, day_ms) {
            cx.log.begin_segment(now, out);
        }
    }
}
