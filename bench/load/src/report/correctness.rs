//! Whether everything that was sent has arrived.

use serde::{Deserialize, Serialize};

use crate::check::{DeliveryChecker, DeliveryFaults};
use crate::run::LoadRun;
use crate::text::{error_chain, group_digits};

/// Message counts and delivery faults of a run.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct CorrectnessReport {
    pub checked: bool,
    pub sent: u64,
    pub acknowledged: u64,
    pub received: u64,
    pub failed: u64,
    pub foreign: u64,
    pub first_failure: Option<String>,
    #[serde(flatten)]
    pub faults: DeliveryFaults,
}

impl CorrectnessReport {
    /// Collects the results of the run's checkers. `checked` is `false` if nothing was read back.
    pub fn from_run(run: &LoadRun, checked: bool) -> CorrectnessReport {
        let progress = run.progress();
        let mut acknowledged = 0;
        let mut received = 0;
        let mut foreign = 0;
        let mut faults = DeliveryFaults::default();
        let (checkers, per_topic) = run.checkers();
        for (at, mut shared) in checkers.enumerate() {
            let empty = DeliveryChecker::for_any_run(None);
            let checker = std::mem::replace(&mut *shared, empty);
            // Each subscription of a topic counts the same acknowledged messages.
            acknowledged += if at % per_topic == 0 { checker.acknowledged() } else { 0 };
            received += checker.distinct_received_count();
            foreign += checker.foreign_message_count();
            if checked {
                faults.merge(checker.finish());
            }
        }
        CorrectnessReport {
            checked,
            sent: progress.sent,
            acknowledged,
            received,
            failed: progress.failed,
            foreign,
            first_failure: run.first_failure().map(|error| error_chain(&error)),
            faults,
        }
    }

    /// For a consume-only run: checks the received count against the `stored` messages that the
    /// topic had at the start.
    pub fn expect_stored(&mut self, stored: u64) {
        self.acknowledged = stored.saturating_sub(self.foreign);
        // Messages missing at the end of a queue leave no offset gap.
        let missing = self.acknowledged.saturating_sub(self.received);
        if missing > 0 && self.faults.is_clean() {
            self.faults.lost = missing;
            self.faults.examples.push(format!("no message came for {missing} of {stored} offsets"));
        }
    }

    /// Whether there were no delivery faults and no failed sends.
    pub fn is_clean(&self) -> bool {
        self.faults.is_clean() && self.failed == 0
    }

    /// A summary, and a line for each kind of fault.
    pub fn summary_lines(&self) -> Vec<String> {
        let mut lines = vec![if self.checked {
            format!(
                "{} acknowledged, {} received: {}",
                group_digits(self.acknowledged),
                group_digits(self.received),
                if self.faults.is_clean() {
                    "nothing lost, duplicated, out of order or corrupt".to_owned()
                } else {
                    self.faults.to_string()
                }
            )
        } else {
            format!(
                "{} acknowledged; what is stored was not read back",
                group_digits(self.acknowledged)
            )
        }];
        lines.extend(self.faults.examples.iter().map(|example| format!("  {example}")));
        if self.failed > 0 {
            let first = self.first_failure.as_deref().unwrap_or("no reason given");
            lines.push(format!("{} sends failed, the first: {first}", group_digits(self.failed)));
        }
        lines
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_topic_that_ends_early_has_lost_messages() {
        let lost = |stored| {
            let mut correctness = CorrectnessReport {
                checked: true,
                sent: 0,
                acknowledged: 0,
                received: 100,
                failed: 0,
                foreign: 5,
                first_failure: None,
                faults: DeliveryFaults::default(),
            };
            correctness.expect_stored(stored);
            correctness.faults.lost
        };
        assert_eq!([90, 105, 125].map(lost), [0, 0, 20]);
    }
}
