//! Tracks which messages match a filter, and which of them each group received.
//!
//! Checks:
//! - a filter delivers only matching messages (exactness), and skips none that match;
//! - each group eventually receives every message that matches its filter (promise: at-least-once);
//! - a message reported as skipped does not match, or is gone.
//!
//! Whether a message matches is computed from its generated attributes (`protocol::filter`).

use super::messages::{MessageHistory, MessageJournal};
use crate::protocol::{QueueKey, SimFilter};
use crate::{CheckResult, violation};
use std::collections::{BTreeMap, BTreeSet};

impl MessageJournal {
    /// Whether the message just seen at an offset matches the filter.
    pub fn matches_filter(&self, queue: QueueKey, offset: u64, filter: &SimFilter) -> bool {
        self.message_at(queue, offset).is_some_and(|message| message.matches_filter(filter))
    }

    /// Whether a filter may skip an offset. If its message may have been lost in a power failure, a
    /// delayed message may have replaced it.
    pub fn may_be_skipped(&self, queue: QueueKey, offset: u64, filter: &SimFilter) -> bool {
        let message = self.message_at(queue, offset);
        message
            .is_none_or(|message| !message.matches_filter(filter) || message.may_be_lost_in_crash())
    }

    /// Offsets of a queue below `end` whose messages are known to be present and intact.
    fn intact_messages(
        &self,
        queue: QueueKey,
        end: u64,
    ) -> impl Iterator<Item = (u64, &MessageHistory)> {
        let history = self.queues.get(&queue);
        let slots = history
            .into_iter()
            .flat_map(move |history| history.message_index_by_offset.iter().zip(0..end));
        slots.filter_map(move |(slot, offset)| {
            let message = &self.messages[(*slot)? as usize];
            let is_lost = history.is_some_and(|history| {
                history.corrupt_offsets.contains(&offset) || offset < history.min_offset
            });
            let is_corrupt = match message.position {
                Some(position) => self.is_corrupt(message.sent.shard, position),
                None => self.has_corruption(message.sent.shard),
            };
            (!is_lost && !is_corrupt && !message.may_be_lost).then_some((offset, message))
        })
    }

    /// Offsets before `offset` whose messages have this message group and match the filter.
    pub fn fifo_predecessors(
        &self,
        queue: QueueKey,
        offset: u64,
        message_group: u8,
        filter: Option<SimFilter>,
    ) -> Vec<u64> {
        let is_before = |message: &MessageHistory| {
            message.sent.attributes.message_group == message_group
                && filter.is_none_or(|filter| message.matches_filter(&filter))
        };
        let intact = self.intact_messages(queue, offset);
        intact.filter(|(_, message)| is_before(message)).map(|(offset, _)| offset).collect()
    }
}

impl MessageHistory {
    fn matches_filter(&self, filter: &SimFilter) -> bool {
        filter.matches(&self.sent.attributes, self.sent.tag_hash)
    }
}

/// The messages that each group received, and its filter; `None`: no filter.
#[derive(Debug, Default)]
pub struct GroupDeliveries {
    filters: BTreeMap<u32, Option<SimFilter>>,
    received: BTreeSet<(u32, QueueKey, u64)>,
}

impl GroupDeliveries {
    /// Records that a group received these offsets. Until it knows a topic, it fetches without its
    /// filter.
    pub fn record(
        &mut self,
        group: u32,
        filter: Option<SimFilter>,
        queue: QueueKey,
        offsets: impl Iterator<Item = u64>,
    ) {
        let known = self.filters.entry(group).or_default();
        *known = filter.or(*known);
        self.received.extend(offsets.map(|offset| (group, queue, offset)));
    }

    /// Checks that each group received every matching message below its committed offsets.
    pub fn check_complete(
        &self,
        messages: &MessageJournal,
        committed: impl Fn(u32, QueueKey) -> Option<u64>,
    ) -> CheckResult {
        for (group, filter) in &self.filters {
            for queue in messages.queues.keys() {
                let Some(end) = committed(*group, *queue) else { continue };
                let missing = messages.intact_messages(*queue, end).find(|(offset, message)| {
                    filter.is_none_or(|filter| message.matches_filter(&filter))
                        && !self.received.contains(&(*group, *queue, *offset))
                });
                if let Some((offset, message)) = missing {
                    return violation(format!(
                        "group {group} wants {filter:?}, and never got {offset} of {queue:?}: {message:?}"
                    ));
                }
            }
        }
        Ok(())
    }
}
