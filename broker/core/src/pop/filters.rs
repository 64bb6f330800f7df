//! The filters with which the consumers of a group pop from a topic.
//!
//! Invariants:
//! - promise: at-least-once. While the filters differ, a pop leaves unmatched messages to the
//!   others;
//! - a filter stays active until its connections have closed, use another one, or time out;
//! - a group that never filters has no entry. Nothing of this is logged.

use crate::filter::MessageFilter;
use crate::interface::ConnectionId;
use crate::pop::pending::PendingPop;
use std::collections::{BTreeMap, BTreeSet};

/// Maximum filters that are kept for a group and topic. Two are enough to know that they differ.
const FILTERS_MAX: usize = 4;
/// A consumer that works on its messages sends no pops. Its filter stays active for their invisible
/// time, and at least this long.
const FILTER_TIMEOUT_MS_MIN: i64 = 30_000;

#[derive(Debug)]
struct ActivePopFilter {
    /// `None`: its consumers skip no message.
    filter: Option<MessageFilter>,
    connections: BTreeSet<ConnectionId>,
    expires_us: u64,
}

/// The active filters of pop consumers, by group and topic.
#[derive(Debug, Default)]
pub(crate) struct PopFiltersByGroupTopic(BTreeMap<(u32, u32), Vec<ActivePopFilter>>);

/// How the filters of a group and topic compare after a pop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum GroupFilterAgreement {
    Uniform,
    /// The filters differ, and the pop's filter is new.
    MixedWithNewFilter,
    Mixed,
}

impl PopFiltersByGroupTopic {
    pub(super) fn register<B>(&mut self, pop: &PendingPop<B>, now_us: u64) -> GroupFilterAgreement {
        let key = (pop.group, pop.topic);
        let filter = pop.filter.as_ref().filter(|_| pop.keep_unmatched_filter_id.is_none());
        if filter.is_none() && !self.0.contains_key(&key) {
            return GroupFilterAgreement::Uniform;
        }
        let connection = pop.reply_to.connection;
        let until_us = pop.deadline_us + pop.invisible_ms.max(FILTER_TIMEOUT_MS_MIN) as u64 * 1000;
        let uses = self.0.entry(key).or_default();
        let mut mix = GroupFilterAgreement::MixedWithNewFilter;
        uses.retain_mut(|known| {
            match (&mut known.filter, filter) {
                (None, None) => {}
                (Some(MessageFilter::Tags(tags)), Some(MessageFilter::Tags(new)))
                    if tags == new => {}
                // The expression's functions may have other versions.
                (Some(MessageFilter::Sql(sql)), Some(MessageFilter::Sql(new)))
                    if sql.text() == new.text() =>
                {
                    sql.clone_from(new);
                }
                _ => {
                    known.connections.remove(&connection);
                    return !known.connections.is_empty() && now_us < known.expires_us;
                }
            }
            known.connections.insert(connection);
            known.expires_us = known.expires_us.max(until_us);
            mix = GroupFilterAgreement::Mixed;
            true
        });
        if mix == GroupFilterAgreement::MixedWithNewFilter {
            uses.truncate(FILTERS_MAX - 1);
            let connections = [connection].into();
            uses.push(ActivePopFilter {
                filter: filter.cloned(),
                connections,
                expires_us: until_us,
            });
        }
        if uses.len() > 1 { mix } else { GroupFilterAgreement::Uniform }
    }

    /// The filter by which the group's lag is counted. `None`: all messages count.
    pub(crate) fn lag_filter(&self, group: u32, topic: u32) -> Option<MessageFilter> {
        match self.0.get(&(group, topic))?.as_slice() {
            [only] => only.filter.clone(),
            _ => None,
        }
    }

    pub(super) fn close_connection(&mut self, connection: ConnectionId) {
        self.0.values_mut().flatten().for_each(|known| _ = known.connections.remove(&connection));
    }

    /// Forgets the groups and topics for which `is_gone` holds.
    pub(super) fn forget(&mut self, is_gone: impl Fn(u32, u32) -> bool) {
        self.0.retain(|(group, topic), _| !is_gone(*group, *topic));
    }
}
