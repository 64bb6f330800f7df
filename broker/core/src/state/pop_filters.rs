//! The filters with which the consumers of a group have recently popped from a topic.
//!
//! Invariants:
//! - promise: at-least-once. A filter counts for [`KEPT_MS`] after it became idle, whether or not its
//!   consumer is connected. Time in which the broker did not run does not end it;
//! - filters are in the log only while they differ.

use std::collections::BTreeMap;

/// Maximum filters that are kept for a group and topic. Two are enough to know that they differ.
const FILTERS_MAX: usize = 4;
/// How long an idle filter still counts.
const KEPT_MS: i64 = 600_000;
/// After a start of the shard, consumers have this long to return before their filters are idle.
const RETURN_MS: i64 = 30_000;

/// A filter that a group uses.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PopFilterUse {
    pub(crate) hash: u64,
    /// Its consumers pop again by this time, unless they have stopped.
    pub(crate) idle_after_ms: i64,
    /// The same time as the log has it.
    pub(crate) logged_ms: Option<i64>,
}

/// The filters of pop consumers, by group and topic.
#[derive(Debug, Default)]
pub(crate) struct PopFilterTable(BTreeMap<(u32, u32), Vec<PopFilterUse>>);

impl PopFilterTable {
    pub(crate) fn get(&self, group: u32, topic: u32) -> &[PopFilterUse] {
        self.0.get(&(group, topic)).map_or(&[], Vec::as_slice)
    }

    /// Records that a filter is in use until this time.
    pub(crate) fn record_use(
        &mut self,
        group_and_topic: (u32, u32),
        hash: u64,
        idle_after_ms: i64,
    ) -> &mut PopFilterUse {
        let uses = self.0.entry(group_and_topic).or_default();
        let index = uses.iter().position(|known| known.hash == hash).unwrap_or_else(|| {
            uses.sort_by_key(|known| std::cmp::Reverse(known.idle_after_ms));
            uses.truncate(FILTERS_MAX - 1);
            uses.push(PopFilterUse { hash, idle_after_ms, logged_ms: None });
            uses.len() - 1
        });
        let known = &mut uses[index];
        known.idle_after_ms = known.idle_after_ms.max(idle_after_ms);
        known
    }

    /// Forgets the filters that no longer count, or with `all_idle` every idle one. Returns whether there were any.
    pub(crate) fn expire(
        &mut self,
        group_and_topic: (u32, u32),
        now_ms: i64,
        all_idle: bool,
    ) -> bool {
        let Some(uses) = self.0.get_mut(&group_and_topic) else { return false };
        let before = uses.len();
        let kept_ms = if all_idle { 0 } else { KEPT_MS };
        uses.retain(|known| now_ms < known.idle_after_ms.saturating_add(kept_ms));
        uses.len() < before
    }

    /// Carries the filters that counted at the end of the log over the time in which the shard did not run.
    pub(super) fn resume(&mut self, logged_ms: i64, now_ms: i64) {
        for uses in self.0.values_mut() {
            uses.retain(|known| logged_ms < known.idle_after_ms.saturating_add(KEPT_MS));
            for known in uses {
                known.idle_after_ms = known.idle_after_ms.max(now_ms + RETURN_MS);
            }
        }
    }

    pub(super) fn retain(&mut self, is_kept: impl Fn(u32, u32) -> bool) {
        self.0.retain(|(group, topic), _| is_kept(*group, *topic));
    }
}
