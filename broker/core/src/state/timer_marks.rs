//! Tracks which timers are finished: delivered, recalled, or relocated to the end of the log. One
//! mark covers all but a few.
//!
//! Invariants:
//! - `fired_through` only rises. A timer at or below it is finished, unless it is in
//!   `stragglers`;
//! - `stragglers` holds the pending timers that were set below the mark, because the clock had been
//!   set back or because they were already due, and those that the mark has passed to park them;
//! - a mark is the key of an original, which covers its copies;
//! - all of this follows from the log alone, except for which stragglers are parked. Functions set
//!   state instead of changing it, so replay from the beginning of a snapshot gives the same result,
//!   whatever the snapshot said already.

use crate::peer::QueueId;
use crate::state::timer_key::TimerKey;
use std::collections::{BTreeMap, BTreeSet};

/// The delivery mark of a shard's timers, and the exceptions to it.
#[derive(Debug, Clone)]
pub(crate) struct TimerDeliveryMarks {
    fired_through: TimerKey,
    /// Pending timers at or below `fired_through`, with the lengths of their records.
    pending_below_mark: BTreeMap<TimerKey, u32>,
    /// More of those, with their queues. They are kept apart, so that delivery does not scan them.
    parked: BTreeMap<TimerKey, (u32, QueueId)>,
    recalled: BTreeSet<TimerKey>,
    /// By segment: the last timer that was copied to the end of the log.
    last_relocated_by_segment: BTreeMap<u64, TimerKey>,
}

impl Default for TimerDeliveryMarks {
    fn default() -> Self {
        TimerDeliveryMarks {
            fired_through: TimerKey::MIN,
            pending_below_mark: BTreeMap::new(),
            parked: BTreeMap::new(),
            recalled: BTreeSet::new(),
            last_relocated_by_segment: BTreeMap::new(),
        }
    }
}

impl TimerDeliveryMarks {
    /// The delivery mark: all timers up to this key are finished, except stragglers.
    pub(crate) fn last_fired(&self) -> TimerKey {
        self.fired_through
    }

    /// The key up to which a segment's timers are finished, except stragglers.
    pub(crate) fn finished_through(&self, base: u64) -> TimerKey {
        self.last_relocated_by_segment
            .get(&base)
            .map_or(self.fired_through, |relocated| self.fired_through.max(*relocated))
    }

    /// Segments with relocated timers, each with the last relocated key.
    pub(crate) fn relocated(&self) -> impl Iterator<Item = (u64, TimerKey)> + '_ {
        self.last_relocated_by_segment.iter().map(|(base, key)| (*base, *key))
    }

    /// Pending timers below the delivery mark, after a key.
    pub(crate) fn stragglers(
        &self,
        after: Option<TimerKey>,
    ) -> impl Iterator<Item = (TimerKey, u32)> + '_ {
        let unparked = range_after(after, |bounds| self.pending_below_mark.range(bounds));
        let mut unparked = unparked.map(|(key, bytes)| (*key, *bytes)).peekable();
        let parked = range_after(after, |bounds| self.parked.range(bounds));
        let mut parked = parked.map(|(key, (bytes, _))| (*key, *bytes)).peekable();
        std::iter::from_fn(move || {
            let is_first = |it: &(TimerKey, u32)| unparked.peek().is_none_or(|other| it < other);
            parked.next_if(is_first).or_else(|| unparked.next())
        })
    }

    /// The stragglers that wait for nothing but their time.
    pub(crate) fn unparked_stragglers(&self) -> impl Iterator<Item = (TimerKey, u32)> + '_ {
        self.pending_below_mark.iter().map(|(key, bytes)| (*key, *bytes))
    }

    pub(crate) fn is_parked(&self, key: TimerKey) -> bool {
        self.parked.contains_key(&key)
    }

    /// Sets the next timer aside as a straggler, and lets the mark pass it.
    pub(crate) fn park(&mut self, key: TimerKey, bytes: u32, queue: QueueId) {
        self.pending_below_mark.remove(&key);
        self.parked.insert(key, (bytes, queue));
        self.restore_fired(key.original());
    }

    /// Returns parked timers that are due before `end_ms` to delivery, if `is_free` says so of
    /// their queue and due time. Returns whether there were any.
    pub(crate) fn unpark(
        &mut self,
        end_ms: i64,
        mut is_free: impl FnMut(QueueId, i64) -> bool,
    ) -> bool {
        let before = self.parked.len();
        let freed =
            self.parked.extract_if(..TimerKey::new(end_ms, 0), |key, it| is_free(it.1, key.due_ms));
        self.pending_below_mark.extend(freed.map(|(key, (bytes, _))| (key, bytes)));
        self.parked.len() < before
    }

    /// Whether a pending timer below the delivery mark is due at this time.
    pub(crate) fn has_straggler_at(&self, due_ms: i64) -> bool {
        let at = |position| TimerKey::new(due_ms, position);
        self.pending_below_mark.range(at(0)..=at(u64::MAX)).next().is_some()
            || self.parked.range(at(0)..=at(u64::MAX)).next().is_some()
    }

    /// Number of pending timers below the delivery mark.
    pub(crate) fn straggler_count(&self) -> usize {
        self.pending_below_mark.len() + self.parked.len()
    }

    /// Recalled timers that delivery has not passed yet, after a key.
    pub(crate) fn recalled(&self, after: Option<TimerKey>) -> impl Iterator<Item = TimerKey> + '_ {
        range_after(after, |bounds| self.recalled.range(bounds)).copied()
    }

    /// Number of recalled timers that delivery has not passed yet.
    pub(crate) fn recalled_count(&self) -> usize {
        self.recalled.len()
    }

    pub(crate) fn is_recalled(&self, key: TimerKey) -> bool {
        self.recalled.contains(&key)
    }

    /// Whether a timer that was set in a segment is pending.
    pub(crate) fn is_pending(&self, base: u64, key: TimerKey) -> bool {
        (key > self.finished_through(base)
            || self.pending_below_mark.contains_key(&key)
            || self.is_parked(key))
            && !self.is_recalled(key)
    }

    /// Registers a new timer. Returns whether it is a straggler: at or below the delivery mark.
    pub(crate) fn register_if_straggler(&mut self, key: TimerKey, bytes: u32) -> bool {
        let is_straggler = key <= self.fired_through;
        if is_straggler {
            self.pending_below_mark.insert(key, bytes);
        }
        is_straggler
    }

    /// Marks a timer as delivered. A delivered message names only the original of a copy.
    pub(crate) fn fire(&mut self, key: TimerKey) {
        let with_copies = TimerKey { position: u64::MAX, ..key }..=key.original();
        if self.pending_below_mark.extract_if(with_copies, |_, _| true).count() == 0 {
            self.fired_through = self.fired_through.max(key.original());
            self.prune_passed_recalls();
        }
    }

    /// Skips a timer. This is not logged: the mark advances with the next delivery, so it is the
    /// same after a restart.
    pub(crate) fn skip(&mut self, key: TimerKey) {
        if self.pending_below_mark.remove(&key).is_some() {
            self.recalled.remove(&key);
        }
    }

    /// Forgets recalled timers that delivery has passed.
    fn prune_passed_recalls(&mut self) {
        let TimerDeliveryMarks {
            fired_through: fired,
            pending_below_mark: stragglers,
            parked,
            recalled,
            ..
        } = self;
        if recalled.first().is_some_and(|first| first <= fired) {
            recalled.retain(|key| {
                key > fired || stragglers.contains_key(key) || parked.contains_key(key)
            });
        }
    }

    /// Marks a timer as recalled.
    pub(crate) fn recall(&mut self, key: TimerKey) {
        self.recalled.insert(key);
    }

    /// Marks a timer as copied to the end of the log. Except for stragglers, a segment's timers are
    /// copied in key order.
    pub(crate) fn mark_relocated(&mut self, base: Option<u64>, key: TimerKey) {
        if self.pending_below_mark.remove(&key).is_none()
            && self.parked.remove(&key).is_none()
            && let Some(base) = base
        {
            let key = key.original();
            let relocated = self.last_relocated_by_segment.entry(base).or_insert(key);
            *relocated = (*relocated).max(key);
        }
    }

    /// Restores the delivery mark from a snapshot.
    pub(crate) fn restore_fired(&mut self, key: TimerKey) {
        self.fired_through = self.fired_through.max(key);
    }

    /// Restores a pending timer below the delivery mark from a snapshot. The slice of a timer that
    /// was parked is the only record of the mark having passed it.
    pub(crate) fn restore_straggler(&mut self, key: TimerKey, bytes: u32) {
        self.pending_below_mark.insert(key, bytes);
        self.restore_fired(key.original());
    }

    /// Drops the marks of a deleted segment.
    pub(crate) fn forget_segment(&mut self, base: u64, end: u64) {
        self.last_relocated_by_segment.remove(&base);
        let is_in = |key: &TimerKey| (base..end).contains(&key.position);
        self.recalled.retain(|key| !is_in(key));
        self.pending_below_mark.retain(|key, _| !is_in(key));
        self.parked.retain(|key, _| !is_in(key));
    }

    /// Drops the stragglers of a segment with a hole, which has no pending timers.
    pub(crate) fn drop_stragglers(&mut self, base: u64, end: u64) {
        self.pending_below_mark.retain(|key, _| !(base..end).contains(&key.position));
    }

    /// Drops finished and deleted timers after replay. The log begins at `start`.
    pub(crate) fn finish_replay(&mut self, start: u64) {
        self.last_relocated_by_segment.retain(|base, _| *base >= start);
        self.pending_below_mark.retain(|key, _| key.position >= start);
        self.recalled.retain(|key| key.position >= start);
        self.prune_passed_recalls();
    }
}

fn range_after<T>(
    after: Option<TimerKey>,
    range: impl FnOnce((std::ops::Bound<TimerKey>, std::ops::Bound<TimerKey>)) -> T,
) -> T {
    use std::ops::Bound::{Excluded, Unbounded};
    range((after.map_or(Unbounded, Excluded), Unbounded))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(due_ms: i64, position: u64) -> TimerKey {
        TimerKey::new(due_ms, position)
    }

    #[test]
    fn one_mark_covers_all_finished_timers() {
        let mut marks = TimerDeliveryMarks::default();
        assert!(
            !marks.register_if_straggler(key(50, 8), 200)
                && !marks.register_if_straggler(key(40, 16), 200)
        );
        marks.fire(key(40, 16));
        assert!(marks.is_pending(0, key(50, 8)) && !marks.is_pending(0, key(40, 16)));
        assert!(marks.is_pending(0, key(40, 24)), "the same time, but later in the log");
        marks.recall(key(50, 8));
        assert!(!marks.is_pending(0, key(50, 8)));
        marks.skip(key(50, 8));
        assert_eq!((marks.last_fired(), marks.recalled_count()), (key(40, 16), 1));
        marks.fire(key(60, 48));
        assert_eq!((marks.last_fired(), marks.recalled_count()), (key(60, 48), 0));
    }

    #[test]
    fn a_timer_set_below_the_mark_is_tracked_individually() {
        let mut marks = TimerDeliveryMarks::default();
        marks.fire(key(100, 8));
        assert!(
            marks.register_if_straggler(key(60, 16), 200)
                && marks.register_if_straggler(key(50, 24), 200)
        );
        marks.fire(key(50, 24));
        assert_eq!(marks.last_fired(), key(100, 8));
        assert!(marks.register_if_straggler(key(55, 32), 200));
        marks.recall(key(55, 32));
        marks.fire(key(110, 40));
        assert!(!marks.is_pending(0, key(55, 32)), "it is still known to be recalled");
        marks.skip(key(55, 32));
        assert_eq!((marks.recalled_count(), marks.straggler_count()), (0, 1));
        assert!(marks.is_pending(0, key(60, 16)) && !marks.is_pending(0, key(50, 24)));
        marks.mark_relocated(Some(0), key(60, 16));
        assert!(!marks.is_pending(0, key(60, 16)) && marks.relocated().next().is_none());
    }

    #[test]
    fn the_delivery_of_an_original_finishes_its_copy() {
        let mut marks = TimerDeliveryMarks::default();
        let copy = |due_ms, first| TimerKey { position: 4104, ..key(due_ms, first) };
        assert!(copy(100, 8) < key(100, 16));
        marks.fire(key(100, 8));
        assert!(!marks.is_pending(4096, copy(100, 8)) && marks.is_pending(0, key(100, 16)));
        assert!(marks.register_if_straggler(copy(60, 24), 200));
        marks.fire(key(60, 24));
        assert_eq!((marks.last_fired(), marks.straggler_count()), (key(100, 8), 0));
    }

    #[test]
    fn a_relocated_timer_finishes_earlier_ones_in_its_segment_only() {
        let mut marks = TimerDeliveryMarks::default();
        marks.mark_relocated(Some(0), key(70, 8));
        marks.mark_relocated(Some(0), key(80, 16));
        assert!(!marks.is_pending(0, key(75, 24)) && marks.is_pending(0, key(90, 32)));
        assert!(marks.is_pending(4096, key(75, 4104)));
        marks.recall(key(90, 32));
        marks.recall(key(90, 5000));
        marks.finish_replay(4096);
        assert_eq!(marks.relocated().count(), 0);
        assert_eq!(marks.recalled(None).collect::<Vec<_>>(), [key(90, 5000)]);
        marks.forget_segment(4096, 8192);
        assert_eq!(marks.recalled_count(), 0);
    }
}
