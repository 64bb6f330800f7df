//! Faults of messages, counted by kind.

use std::fmt;

use serde::{Deserialize, Serialize};

/// Max examples kept when the faults of several checkers are merged.
const EXAMPLES_MAX: usize = 20;

/// The number of faults of each kind.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeliveryFaults {
    /// Acknowledged, never received.
    pub lost: u64,
    /// Received more than once.
    pub duplicated: u64,
    /// Stored after a later message of its stream in the same queue.
    pub out_of_order: u64,
    /// The checksum is wrong.
    pub corrupt: u64,
    /// Offsets that are missing between two received ones.
    pub offset_gaps: u64,
    /// The first example of each kind, in words.
    pub examples: Vec<String>,
}

impl DeliveryFaults {
    /// Whether there are no faults.
    pub fn is_clean(&self) -> bool {
        self.total() == 0
    }

    /// Number of faults of all kinds.
    pub fn total(&self) -> u64 {
        self.lost + self.duplicated + self.out_of_order + self.corrupt + self.offset_gaps
    }

    /// Adds the faults of another checker.
    pub fn merge(&mut self, other: DeliveryFaults) {
        self.lost += other.lost;
        self.duplicated += other.duplicated;
        self.out_of_order += other.out_of_order;
        self.corrupt += other.corrupt;
        self.offset_gaps += other.offset_gaps;
        self.examples.extend(other.examples);
        self.examples.truncate(EXAMPLES_MAX);
    }

    /// Counts faults of a kind and keeps the first example of it.
    pub(super) fn record(
        &mut self,
        kind: fn(&mut DeliveryFaults) -> &mut u64,
        count: u64,
        example: impl FnOnce() -> String,
    ) {
        let total = kind(self);
        let first = *total == 0;
        *total += count;
        if first {
            self.examples.push(example());
        }
    }
}

impl fmt::Display for DeliveryFaults {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let kinds = [
            (self.lost, "lost"),
            (self.duplicated, "duplicated"),
            (self.out_of_order, "out of order"),
            (self.corrupt, "corrupt"),
            (self.offset_gaps, "missing offsets"),
        ];
        let parts: Vec<String> =
            kinds.iter().map(|(count, name)| format!("{count} {name}")).collect();
        f.write_str(&parts.join(", "))
    }
}
