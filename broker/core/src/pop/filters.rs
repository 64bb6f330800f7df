//! The filters with which the consumers of a group pop from a topic.
//!
//! Invariants:
//! - promise: at-least-once. While they differ, a pop leaves what it does not want to the others;
//! - a filter counts until its connections have closed, use another one, or stay silent;
//! - a group that never filters has no entry. Nothing of this is logged.

use crate::filter::Filter;
use crate::pop::parked::Parked;
use crate::seam::ConnectionId;
use std::collections::{BTreeMap, BTreeSet};

/// Most filters that are kept for a group and topic. Two are enough to know that they differ.
const FILTERS_MAX: usize = 4;
/// A consumer that works on its messages sends no pops. Its filter counts for their invisible time,
/// and at least this long.
const SILENCE_MS_MIN: i64 = 30_000;

#[derive(Debug)]
struct FilterUse {
    /// `None`: its consumers skip no message.
    filter: Option<Filter>,
    connections: BTreeSet<ConnectionId>,
    until_us: u64,
}

/// By group and topic.
#[derive(Debug, Default)]
pub(crate) struct PopFilters(BTreeMap<(u32, u32), Vec<FilterUse>>);

/// How the filters of a group and topic compare after a pop.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum FilterMix {
    Uniform,
    /// They differ, and the pop's filter is new.
    Changed,
    Mixed,
}

impl PopFilters {
    pub(super) fn note<B>(&mut self, pop: &Parked<B>, now_us: u64) -> FilterMix {
        let key = (pop.group, pop.topic);
        let filter = pop.filter.as_ref().filter(|_| pop.leaves.is_none());
        if filter.is_none() && !self.0.contains_key(&key) {
            return FilterMix::Uniform;
        }
        let connection = pop.asker.connection;
        let until_us = pop.due_us + pop.invisible_ms.max(SILENCE_MS_MIN) as u64 * 1000;
        let uses = self.0.entry(key).or_default();
        let mut mix = FilterMix::Changed;
        uses.retain_mut(|known| {
            match (&mut known.filter, filter) {
                (None, None) => {}
                (Some(Filter::Tags(tags)), Some(Filter::Tags(new))) if tags == new => {}
                // Its functions may have other versions.
                (Some(Filter::Sql(sql)), Some(Filter::Sql(new))) if sql.text() == new.text() => {
                    sql.clone_from(new);
                }
                _ => {
                    known.connections.remove(&connection);
                    return !known.connections.is_empty() && now_us < known.until_us;
                }
            }
            known.connections.insert(connection);
            known.until_us = known.until_us.max(until_us);
            mix = FilterMix::Mixed;
            true
        });
        if mix == FilterMix::Changed {
            uses.truncate(FILTERS_MAX - 1);
            let connections = [connection].into();
            uses.push(FilterUse { filter: filter.cloned(), connections, until_us });
        }
        if uses.len() > 1 { mix } else { FilterMix::Uniform }
    }

    /// The filter by which the group's lag is counted. `None`: all messages count.
    pub(crate) fn of(&self, group: u32, topic: u32) -> Option<Filter> {
        match self.0.get(&(group, topic))?.as_slice() {
            [only] => only.filter.clone(),
            _ => None,
        }
    }

    pub(super) fn close(&mut self, connection: ConnectionId) {
        self.0.values_mut().flatten().for_each(|known| _ = known.connections.remove(&connection));
    }

    /// Forgets the groups and topics for which `is_gone` holds.
    pub(super) fn forget(&mut self, is_gone: impl Fn(u32, u32) -> bool) {
        self.0.retain(|(group, topic), _| !is_gone(*group, *topic));
    }
}
