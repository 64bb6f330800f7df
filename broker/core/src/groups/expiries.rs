//! Reports the groups that are about to lose unread messages to retention, or have lost some.
//!
//! Invariant: a loss is reported for a day, and beyond that until its group has moved past
//! the expired messages.

use crate::context::ShardContext;
use crate::context::unread::NO_GROUP;
use ringmq_schema::names;
use std::collections::BTreeMap;
use std::sync::Arc;

/// An expiry is announced in the last quarter of the retention time.
const WARNING_DIVISOR: u64 = 4;
/// The expiry of a younger message is not announced, however short the retention is.
const WARNING_AGE_MS_MIN: u64 = 60_000;
/// Maximum number of groups and topics that a shard reports. The largest losses come first.
const REPORTED_MAX: usize = 200;

/// The unread messages that a group loses to the retention of a topic, on one shard.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnreadExpiry {
    /// The group. Empty: the topic waits for its first one.
    pub group: Arc<str>,
    /// The topic.
    pub topic: Arc<str>,
    /// Time until the oldest unread message can expire, ms; `None`: not soon.
    pub time_left_ms: Option<u64>,
    /// Unread messages that have expired.
    pub expired: u64,
}

/// What a round of `lag.rs` has found for one group and topic.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct UnreadTotals {
    /// When the oldest unread message was stored, ms since epoch; 0: there is none.
    pub(super) oldest_store_ms: i64,
    /// See [`ShardContext::expired_ahead_of_group`].
    pub(super) expired: u64,
}

/// Joins the totals of a round, by the ids of group and topic, with the losses that were counted.
pub(super) fn report_expiries(
    cx: &mut ShardContext,
    round: impl Iterator<Item = ((u32, u32), UnreadTotals)>,
) -> Arc<[UnreadExpiry]> {
    let found = round.map(|(pair, totals)| {
        (pair, (time_left_ms(cx, pair.1, totals.oldest_store_ms), totals.expired))
    });
    let mut found: BTreeMap<_, _> = found.filter(|(_, it)| *it != (None, 0)).collect();
    for (pair, messages) in cx.recent_unread_losses() {
        let (_, expired) = found.entry(pair).or_default();
        *expired = messages.max(*expired);
    }
    let registry = &cx.state.registry;
    let named = found.into_iter().filter_map(|((group, topic), (time_left_ms, expired))| {
        let topic = registry.topic(topic)?.settings.name.as_str();
        let group = match group {
            NO_GROUP => names::owning_group(topic).unwrap_or_default(),
            _ => &registry.group(group)?.name,
        };
        Some(UnreadExpiry { group: group.into(), topic: topic.into(), time_left_ms, expired })
    });
    let mut reported: Vec<UnreadExpiry> = named.collect();
    reported.sort_by_key(|it| (std::cmp::Reverse(it.expired), it.time_left_ms));
    reported.truncate(REPORTED_MAX);
    reported.into()
}

/// The time until an unread message of a topic can expire by its age, if that is soon.
fn time_left_ms(cx: &ShardContext, topic: u32, store_ms: i64) -> Option<u64> {
    let age_ms = u64::try_from(cx.now.wall_ms - store_ms).ok();
    let age_ms = age_ms.filter(|ms| store_ms > 0 && *ms > WARNING_AGE_MS_MIN)?;
    let settings = &cx.state.registry.topic(topic)?.settings;
    let keep_ms = [settings.retention_ms, cx.config.retention_ms].into_iter().find(|ms| *ms > 0)?;
    let left_ms = keep_ms.saturating_sub(age_ms);
    let is_soon = left_ms < keep_ms / WARNING_DIVISOR
        && !settings.latest_per_key
        && (!cx.keeps_unread(topic) || cx.may_soon_release_unread(topic));
    is_soon.then_some(left_ms)
}
