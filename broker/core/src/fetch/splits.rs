//! Adds the split of a fetch's group to its filters.
//!
//! Invariant (promise: canary): a fetch examines a message with the split and the stable group's
//! filters that the shard has at that moment, however long the fetch has waited.

use crate::context::ShardContext;
use crate::fetch::pending::{PendingFetch, PendingFetches};
use crate::filter::MessageFilter;
use crate::filter::split::SplitFilter;
use crate::request::RequestResult;
use std::collections::BTreeMap;

/// A fetch that has skipped messages of the other group responds after this time, so that its consumer
/// commits past them, and they do not count as lag for a whole long poll.
const SKIPPED_WAIT_US: u64 = 1_000_000;

/// Rejects a fetch of a canary that would skip messages which the stable group wants.
#[inline]
pub(super) fn check_canary_filters(cx: &ShardContext, pending: &PendingFetch) -> RequestResult {
    let group = pending.group;
    if pending.filters.is_empty() || pending.is_for_canary_return || cx.split_of(group).is_none() {
        return Ok(());
    }
    let alike = pending
        .queues
        .chunk_by(|a, b| (a.id.topic, a.filter_number) == (b.id.topic, b.filter_number));
    alike.map(|cursors| &cursors[0]).try_for_each(|cursor| {
        let index = usize::from(cursor.filter_number).checked_sub(1);
        cx.check_canary_filter(group, cursor.id.topic, index.and_then(|it| pending.filters.get(it)))
    })
}

/// Replaces the filters of a fetch by those for the current splits.
#[cold]
#[inline(never)]
pub(super) fn bind_split(cx: &mut ShardContext, pending: &mut PendingFetch) {
    pending.splits_version = cx.state.registry.splits().version();
    let group = pending.group;
    let is_split = |it: &_| cx.split_side(group, *it).is_some();
    if !pending.has_split()
        && (cx.split_of(group).is_none()
            || !pending.queues.iter().any(|cursor| is_split(&cursor.id.topic)))
    {
        return;
    }
    let before = std::mem::take(&mut pending.filters);
    let mut numbers = BTreeMap::new();
    for cursor in &mut pending.queues {
        let key = (cursor.filter_number, cx.split_side(group, cursor.id.topic));
        cursor.filter_number = *numbers.entry(key).or_insert_with(|| {
            let filter = key.0.checked_sub(1).map(|n| &before[usize::from(n)]);
            let subscription = filter.and_then(MessageFilter::subscription).cloned();
            let rule = cx.split_rule(group, cursor.id.topic);
            SplitFilter::combine(rule, subscription).map_or(0, |filter| {
                pending.filters.push(filter);
                pending.filters.len() as u16
            })
        });
    }
    // Only a fetch without filters follows the log's order, or is resumed.
    (pending.scan, pending.suspended_scan) = (None, None);
    pending.encoded_queues.clear();
}

impl PendingFetch {
    fn has_split(&self) -> bool {
        self.filters.iter().any(|it| matches!(it, MessageFilter::Split(_)))
    }
}

impl PendingFetches {
    /// Shortens the wait of a fetch that has skipped messages, if it has a split.
    #[cold]
    pub(super) fn hasten_after_skip(
        &mut self,
        fetch_id: u64,
        pending: &mut PendingFetch,
        now_us: u64,
    ) {
        if pending.has_split() {
            self.deadlines.remove(&(pending.due_us, fetch_id));
            pending.due_us = pending.due_us.min(now_us + SKIPPED_WAIT_US);
        }
    }
}
