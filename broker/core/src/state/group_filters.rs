//! The filters with which the consumers of a group read a topic, or have recently read it, whatever
//! their kind.
//!
//! Invariants:
//! - promise: at-least-once. A filter counts for [`KEPT_MS`] after it became idle, whether or not its
//!   consumer is connected. Time in which the broker did not run does not end it;
//! - a subscription that was the group's only filter ends with its last subscriber, so a group that
//!   stops and returns with another filter has simply changed it;
//! - filters are in the log only while they differ.

use crate::peer::QueueId;
use crate::selection::FilterSelection;
use crate::state::pop_ops::{PopOp, PopOpWriter};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeBounds;

/// Maximum filters that are told apart for a group and topic. Any further one counts as selecting everything.
const FILTERS_MAX: usize = 4;
/// How long an idle filter still counts.
const KEPT_MS: i64 = 600_000;
/// A filter is idle this long after its last use, or after a start of the shard, at the earliest.
pub(crate) const IDLE_AFTER_MS: i64 = 30_000;
/// The log has a filter's time this far ahead, so that few pops have to write it.
const LOGGED_AHEAD_MS: i64 = 15_000;
/// The logged time of a filter that has subscribers.
const WHILE_SUBSCRIBED: i64 = i64::MAX;

/// The ids of a group and of a topic.
pub(crate) type GroupAndTopic = (u32, u32);

/// A filter that a group uses.
#[derive(Debug)]
struct FilterUse {
    hash: u64,
    /// The log has only the hash. So until its consumer returns, it counts as selecting everything.
    selection: FilterSelection,
    /// A member or the consumer of a gateway has it.
    is_subscribed: bool,
    /// Its consumers are back by this time, unless they have stopped.
    idle_after_ms: i64,
    /// The same time as the log has it.
    logged_ms: Option<i64>,
}

/// The filters of one group in one topic.
#[derive(Debug, Default)]
struct TopicFilters {
    uses: Vec<FilterUse>,
    /// How many filters the log has.
    logged_count: usize,
}

/// The filters that count, by group and topic.
#[derive(Debug, Default)]
pub(crate) struct GroupFilterTable {
    filters: BTreeMap<GroupAndTopic, TopicFilters>,
    /// Those that differ, here or in the log.
    differing: BTreeSet<GroupAndTopic>,
}

impl FilterUse {
    fn is_logged(&self) -> bool {
        self.logged_ms.is_some_and(|ms| {
            (ms == WHILE_SUBSCRIBED) == self.is_subscribed && ms >= self.idle_after_ms
        })
    }
}

impl GroupFilterTable {
    /// How many filters count.
    pub(crate) fn count(&self, key: GroupAndTopic) -> usize {
        self.filters.get(&key).map_or(0, |it| it.uses.len())
    }

    /// The groups and topics in this range whose filters differ.
    pub(crate) fn differing(
        &self,
        range: impl RangeBounds<GroupAndTopic>,
    ) -> impl Iterator<Item = GroupAndTopic> {
        self.differing.range(range).copied()
    }

    /// Whether the group's filters differ in some topic.
    #[inline]
    pub(crate) fn differ_for(&self, group: u32) -> bool {
        !self.differing.is_empty()
            && self.differing((group, 0)..=(group, u32::MAX)).next().is_some()
    }

    /// The filters that may select a message which this one rejects.
    pub(crate) fn wider_than<'a>(
        &'a self,
        key: GroupAndTopic,
        own: &'a FilterSelection,
    ) -> impl Iterator<Item = &'a FilterSelection> {
        let uses = self.filters.get(&key).into_iter().flat_map(|it| &it.uses);
        let others = uses.filter(|it| it.hash != own.hash());
        others.map(|it| &it.selection).filter(|it| !own.covers(it))
    }

    fn find_or_add(&mut self, key: GroupAndTopic, hash: u64) -> &mut FilterUse {
        let uses = &mut self.filters.entry(key).or_default().uses;
        let fits = uses.len() < FILTERS_MAX || uses.iter().any(|it| it.hash == hash);
        let hash = if fits { hash } else { FilterSelection::All.hash() };
        let index = uses.iter().position(|it| it.hash == hash).unwrap_or_else(|| {
            let (selection, idle_after_ms) = (FilterSelection::All, i64::MIN);
            uses.push(FilterUse {
                hash,
                selection,
                is_subscribed: false,
                idle_after_ms,
                logged_ms: None,
            });
            uses.len() - 1
        });
        if uses.len() > 1 {
            self.differing.insert(key);
        }
        &mut uses[index]
    }

    fn learn(&mut self, key: GroupAndTopic, selection: FilterSelection) -> &mut FilterUse {
        let hash = selection.hash();
        let known = self.find_or_add(key, hash);
        if known.hash == hash {
            known.selection = selection;
        }
        known
    }

    /// Records that pops use a filter until this time.
    pub(crate) fn record_pop(
        &mut self,
        key: GroupAndTopic,
        filter: FilterSelection,
        until_ms: i64,
    ) {
        let known = self.learn(key, filter);
        known.idle_after_ms = known.idle_after_ms.max(until_ms);
    }

    /// Replaces the filters that have subscribers.
    pub(crate) fn set_subscribed(
        &mut self,
        key: GroupAndTopic,
        filters: &[FilterSelection],
        now_ms: i64,
    ) {
        let uses = &mut self.filters.entry(key).or_default().uses;
        let differ = uses.len() > 1;
        for known in uses.iter_mut() {
            if std::mem::take(&mut known.is_subscribed) && differ {
                known.idle_after_ms = known.idle_after_ms.max(now_ms + IDLE_AFTER_MS);
            }
        }
        uses.retain(|it| it.idle_after_ms != i64::MIN);
        for filter in filters {
            self.learn(key, filter.clone()).is_subscribed = true;
        }
    }

    /// Adds a filter that a moving queue had at its source.
    pub(crate) fn adopt(&mut self, key: GroupAndTopic, hash: u64, now_ms: i64) {
        let known = self.find_or_add(key, hash);
        known.idle_after_ms = known.idle_after_ms.max(now_ms + IDLE_AFTER_MS);
    }

    /// Ends the filters that no longer count. Returns whether one filter is left, and lacks something
    /// that they selected.
    pub(crate) fn expire(&mut self, key: GroupAndTopic, now_ms: i64) -> bool {
        let Some(TopicFilters { uses, .. }) = self.filters.get_mut(&key) else { return false };
        let has_ended = |it: &mut FilterUse| {
            !it.is_subscribed && now_ms >= it.idle_after_ms.saturating_add(KEPT_MS)
        };
        let ended = Vec::from_iter(uses.extract_if(.., has_ended));
        let is_narrowed = matches!(&uses[..], [only] if ended.iter().any(|it| !only.selection.covers(&it.selection)));
        self.tidy(key);
        is_narrowed
    }

    fn tidy(&mut self, key: GroupAndTopic) {
        let Some(filters) = self.filters.get(&key).filter(|it| it.logged_count == 0) else {
            return;
        };
        if filters.uses.len() < 2 {
            self.differing.remove(&key);
        }
        if filters.uses.is_empty() {
            self.filters.remove(&key);
        }
    }

    /// Brings the log's copy up to date, if it is not.
    pub(crate) fn write_changes(&mut self, key: GroupAndTopic, ops: &mut PopOpWriter) {
        let Some(TopicFilters { uses, logged_count }) = self.filters.get_mut(&key) else { return };
        let count = if uses.len() > 1 { uses.len() } else { 0 };
        if count == *logged_count && uses[..count].iter().all(FilterUse::is_logged) {
            return;
        }
        *logged_count = count;
        for known in uses {
            let ahead_ms = known.idle_after_ms.saturating_add(LOGGED_AHEAD_MS);
            known.logged_ms = (count > 0).then_some(if known.is_subscribed {
                WHILE_SUBSCRIBED
            } else {
                ahead_ms
            });
        }
        self.write(key, ops);
        self.tidy(key);
    }

    /// Writes the filters as the log has them, if it has any.
    pub(crate) fn write_logged(&self, key: GroupAndTopic, ops: &mut PopOpWriter) {
        if self.filters.get(&key).is_some_and(|it| it.logged_count > 0) {
            self.write(key, ops);
        }
    }

    fn write(&self, key: GroupAndTopic, ops: &mut PopOpWriter) {
        let queue = QueueId { topic: key.1, queue: 0 };
        ops.set_group(key.0);
        ops.add(queue, PopOp::ClearFilters);
        for known in self.filters.get(&key).into_iter().flat_map(|it| &it.uses) {
            if let Some(idle_after_ms) = known.logged_ms {
                ops.add(queue, PopOp::Filter { hash: known.hash, idle_after_ms });
            }
        }
    }

    /// Replays [`PopOp::Filter`].
    pub(super) fn replay(&mut self, key: GroupAndTopic, hash: u64, idle_after_ms: i64) {
        let known = self.find_or_add(key, hash);
        (known.idle_after_ms, known.logged_ms) = (idle_after_ms, Some(idle_after_ms));
        self.differing.insert(key);
        self.filters.entry(key).and_modify(|it| it.logged_count = it.uses.len());
    }

    /// Carries the filters that counted at the end of the log over the time in which the shard did not run.
    pub(super) fn resume(&mut self, logged_ms: i64, now_ms: i64) {
        for TopicFilters { uses, .. } in self.filters.values_mut() {
            uses.retain(|known| logged_ms < known.idle_after_ms.saturating_add(KEPT_MS));
            for known in uses {
                let until_ms = Some(known.idle_after_ms).filter(|ms| *ms != WHILE_SUBSCRIBED);
                known.idle_after_ms = until_ms.unwrap_or(0).max(now_ms + IDLE_AFTER_MS);
            }
        }
    }

    pub(super) fn remove(&mut self, key: GroupAndTopic) {
        self.filters.remove(&key);
        self.differing.remove(&key);
    }

    /// Ends the filters that nobody subscribes to, because the group's progress in the topic is deleted.
    pub(super) fn end_unsubscribed(&mut self, key: GroupAndTopic) {
        if let Some(filters) = self.filters.get_mut(&key) {
            filters.uses.retain(|it| it.is_subscribed);
        }
        self.tidy(key);
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(u32, u32) -> bool) {
        self.filters.retain(|(group, topic), _| is_kept(*group, *topic));
        self.differing.retain(|(group, topic)| is_kept(*group, *topic));
    }
}
