//! Where a subscription begins: at the ends of its queues, or at its time where a broker did not say them.
//!
//! Invariant: that time is at least [`MARGIN`] before the SUBACK, so the error in comparing clocks costs no
//! message that was published afterwards.

use ringmq::Queue;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

/// Four times the error with which the client measures a broker's clock.
pub(crate) const MARGIN: Duration = Duration::from_secs(1);

/// The start of one subscription, as its session's record holds it.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub(crate) struct Start {
    /// By queue, the offset at which it began, unless its client was there already.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) since: BTreeMap<String, u64>,
    /// The brokers that said where a topic ends, as `TOPIC/BROKER`.
    asked: BTreeSet<String>,
    /// For all others, in ms since 1970. Gateways of 0.2.0 write none.
    pub(crate) since_ms: u64,
}

/// The start in one queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Since {
    Offset(u64),
    Ms(u64),
}

fn broker_of(queue: &Queue) -> String {
    format!("{}/{}", queue.topic, queue.broker)
}

impl Start {
    /// Offsets decide in this queue, and in the others of its topic and broker.
    pub(crate) fn know(&mut self, queue: &Queue) {
        self.asked.insert(broker_of(queue));
    }

    /// Time decides in this queue, whose topic was created again.
    pub(crate) fn forget(&mut self, queue: &Queue) {
        self.since.remove(&queue.to_string());
        self.asked.remove(&broker_of(queue));
    }

    pub(crate) fn of(&self, queue: &Queue) -> Since {
        match self.since.get(&queue.to_string()) {
            Some(offset) => Since::Offset(*offset),
            None if self.asked.contains(&broker_of(queue)) => Since::Offset(0),
            None => Since::Ms(self.since_ms),
        }
    }

    /// Whether a message is older than the subscription.
    pub(crate) fn is_after(&self, queue: &Queue, offset: u64, stored_ms: u64) -> bool {
        // The numbers nearly always decide, without the name of the queue.
        (stored_ms < self.since_ms || self.since.values().any(|since| offset < *since))
            && match self.of(queue) {
                Since::Offset(since) => offset < since,
                Since::Ms(since_ms) => stored_ms < since_ms,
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
        let mut start = Start { since, since_ms: 100, ..Start::default() };
        start.know(&lagging);
        assert!(start.is_after(&lagging, 4, 200) && !start.is_after(&lagging, 5, 0));
        assert!(!start.is_after(&current, 0, 0));
        assert!(start.is_after(&offline, 9, 99) && !start.is_after(&offline, 0, 100));
    }
}
