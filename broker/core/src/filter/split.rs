//! Applies a group's split to records (`ringmq_schema::split`).
//!
//! Invariants (promise: canary):
//! - the decision depends only on bytes that never change, so it is the same for both groups, on every
//!   replica, and after a move. The index only spares the reading of records;
//! - a record in a window for which the condition cannot be evaluated goes to both groups.

use super::{FilterVerdict, MALFORMED_WORK, MessageFilter, SqlFilter, SqlFilterCache};
use crate::index::IndexEntry;
use ringmq_schema::placement::{fnv1a, mix_bits};
use ringmq_schema::record::RecordHeader;
use ringmq_schema::split::{GroupSplit, NEVER_MS, SplitSelector};
use ringmq_schema::zerocopy::FromBytes;
use std::rc::Rc;
use std::sync::Arc;

/// Work of deciding on a record by its header.
const HEADER_WORK: u32 = 8;

/// What a group is to a split in one topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum SplitSide {
    Stable,
    Canary,
    /// The stable group gets all messages of the topic.
    CanaryInOtherTopic,
}

/// Which messages of a topic a split gives to one of its groups.
#[derive(Debug)]
pub(crate) struct SplitRule {
    split: Arc<GroupSplit>,
    pub(crate) side: SplitSide,
    /// The group gets no message that was stored before this time.
    earliest_ms: i64,
    /// The parsed condition, unless this release cannot evaluate it.
    condition: Option<Rc<SqlFilter>>,
}

impl SplitRule {
    pub(crate) fn new(
        split: Arc<GroupSplit>,
        side: SplitSide,
        cache: &mut SqlFilterCache,
    ) -> SplitRule {
        let condition = match &split.selector {
            SplitSelector::Condition(text) => cache.get_or_parse(text).ok(),
            SplitSelector::Percent(_) => None,
        };
        let earliest_ms = match side {
            SplitSide::Stable => i64::MIN,
            SplitSide::Canary => split.earliest_ms(),
            SplitSide::CanaryInOtherTopic => NEVER_MS,
        };
        let condition = condition.filter(|sql| sql.calls().is_empty());
        SplitRule { split, side, earliest_ms, condition }
    }

    /// Whether the group may get a record, judging by its entry in the index.
    pub(crate) fn may_admit(&self, entry: &IndexEntry) -> bool {
        entry.max_store_ms >= self.earliest_ms
    }

    /// Whether the group gets the complete record in `bytes`, whose header is intact.
    pub(crate) fn evaluate(&self, bytes: &[u8], is_from_disk: bool) -> FilterVerdict {
        let Ok((header, _)) = RecordHeader::ref_from_prefix(bytes) else {
            return FilterVerdict { is_match: true, work_cost: MALFORMED_WORK };
        };
        let is_in_window = match self.side {
            SplitSide::Stable => self.split.is_in_stable_window(header.store_ms.get()),
            SplitSide::Canary => self.split.is_in_canary_window(header.store_ms.get()),
            SplitSide::CanaryInOtherTopic => false,
        };
        let (is_selected, work_cost) = match (&self.split.selector, &self.condition) {
            _ if !is_in_window => (Some(false), HEADER_WORK),
            (SplitSelector::Percent(share), _) => (Some(percentile(header) < *share), HEADER_WORK),
            (SplitSelector::Condition(_), Some(sql)) => sql.truth_and_work(bytes, is_from_disk),
            (SplitSelector::Condition(_), None) => (None, HEADER_WORK),
        };
        let wants_selected = self.side != SplitSide::Stable;
        FilterVerdict { is_match: is_selected.is_none_or(|it| it == wants_selected), work_cost }
    }
}

/// A number below 100, by the first key or else the message ID. Brokers of all releases must agree on it.
fn percentile(header: &RecordHeader) -> u8 {
    let hash = match header.prefix.key_count {
        0 => fnv1a(&header.message_id),
        _ => header.key_hashes[0].get().into(),
    };
    (mix_bits(hash) % 100) as u8
}

/// A subscription's filter, within what a split gives its group.
#[derive(Debug)]
pub(crate) struct SplitFilter {
    pub(crate) rule: Rc<SplitRule>,
    pub(crate) subscription: Option<MessageFilter>,
}

impl SplitFilter {
    /// The filter that applies both, if there is either.
    pub(crate) fn combine(
        rule: Option<Rc<SplitRule>>,
        subscription: Option<MessageFilter>,
    ) -> Option<MessageFilter> {
        let Some(rule) = rule else { return subscription };
        Some(MessageFilter::Split(Rc::new(SplitFilter { rule, subscription })))
    }

    #[inline(never)] // It stays out of the loops of fetches without a split.
    pub(super) fn may_match(&self, entry: &IndexEntry) -> bool {
        self.rule.may_admit(entry)
            && self.subscription.as_ref().is_none_or(|it| it.may_match(entry))
    }

    /// The split comes first, so that no function is called for a message of the other group.
    #[inline(never)]
    pub(super) fn try_evaluate(&self, bytes: &[u8], is_from_disk: bool) -> Option<FilterVerdict> {
        let admitted = self.rule.evaluate(bytes, is_from_disk);
        let Some(subscription) = self.subscription.as_ref().filter(|_| admitted.is_match) else {
            return Some(admitted);
        };
        let verdict = subscription.try_evaluate(bytes, is_from_disk)?;
        let work_cost = verdict.work_cost.saturating_add(admitted.work_cost);
        Some(FilterVerdict { work_cost, ..verdict })
    }
}
