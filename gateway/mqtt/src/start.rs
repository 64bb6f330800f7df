//! Where a subscription starts: at the end offsets of its queues, or at its creation time where a
//! broker did not report them.
//!
//! Invariant: that time is at least [`CLOCK_MARGIN`] before the SUBACK, so the error in comparing clocks costs no
//! message that was published afterwards.

use ringmq::Queue;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Four times the error with which the client measures a broker's clock.
pub(crate) const CLOCK_MARGIN: Duration = Duration::from_secs(1);

/// The start of one subscription, as its session's record holds it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct SubscriptionStart {
    /// By queue, the offset at which the subscription began, unless its client was there already.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) since: BTreeMap<String, u64>,
    /// The brokers that reported their end offsets, as `TOPIC/BROKER`.
    asked: BTreeSet<String>,
    /// The start time for all other brokers, in ms since 1970. 0 if not recorded.
    pub(crate) since_ms: u64,
}

/// The start of a subscription in one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum QueueStart {
    Offset(u64),
    TimeMs(u64),
}

fn broker_key(queue: &Queue) -> String {
    format!("{}/{}", queue.topic, queue.broker)
}

impl SubscriptionStart {
    /// Makes the start offset-based in this queue, and in the others of its topic and broker.
    pub(crate) fn mark_broker_offsets_known(&mut self, queue: &Queue) {
        self.asked.insert(broker_key(queue));
    }

    /// Makes the start time-based in this queue, whose topic was recreated.
    pub(crate) fn clear_offset(&mut self, queue: &Queue) {
        self.since.remove(&queue.to_string());
        self.asked.remove(&broker_key(queue));
    }

    pub(crate) fn in_queue(&self, queue: &Queue) -> QueueStart {
        match self.since.get(&queue.to_string()) {
            Some(offset) => QueueStart::Offset(*offset),
            None if self.asked.contains(&broker_key(queue)) => QueueStart::Offset(0),
            None => QueueStart::TimeMs(self.since_ms),
        }
    }

    /// Whether a message is older than the subscription.
    pub(crate) fn starts_after_message(&self, queue: &Queue, offset: u64, stored_ms: u64) -> bool {
        // These comparisons nearly always decide, which avoids formatting the queue's name.
        (stored_ms < self.since_ms || self.since.values().any(|since| offset < *since))
            && match self.in_queue(queue) {
                QueueStart::Offset(since) => offset < since,
                QueueStart::TimeMs(since_ms) => stored_ms < since_ms,
            }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clocks_count_only_where_no_offset_is_known() {
        let [lagging, current, offline] =
            [("a", 0), ("a", 1), ("b", 0)].map(|(broker, id)| Queue::new("t", broker, id));
        let since = [(lagging.to_string(), 5)].into();
        let mut start = SubscriptionStart { since, since_ms: 100, ..SubscriptionStart::default() };
        start.mark_broker_offsets_known(&lagging);
        assert!(
            start.starts_after_message(&lagging, 4, 200)
                && !start.starts_after_message(&lagging, 5, 0)
        );
        assert!(!start.starts_after_message(&current, 0, 0));
        assert!(
            start.starts_after_message(&offline, 9, 99)
                && !start.starts_after_message(&offline, 0, 100)
        );
    }
}
