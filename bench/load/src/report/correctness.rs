//! Whether everything that was sent has arrived.

use serde::{Deserialize, Serialize};

use crate::check::{Checker, Faults};
use crate::run::Run;
use crate::text::{error_chain, grouped};

/// Whether everything arrived.
#[derive(Debug, Clone, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct Correctness {
    pub checked: bool,
    pub sent: u64,
    pub acknowledged: u64,
    pub received: u64,
    pub failed: u64,
    pub foreign: u64,
    pub first_failure: Option<String>,
    #[serde(flatten)]
    pub faults: Faults,
}

impl Correctness {
    /// Judges `run`. `checked` is `false` if nothing was read back.
    pub fn of(run: &Run, checked: bool) -> Correctness {
        let progress = run.progress();
        let (mut acknowledged, mut received, mut foreign) = (0, 0, 0);
        let mut faults = Faults::default();
        let (checkers, per_topic) = run.checkers();
        for (at, mut shared) in checkers.enumerate() {
            let empty = Checker::of_any_run(None);
            let checker = std::mem::replace(&mut *shared, empty);
            // Each subscription of a topic counts the same acknowledged messages.
            acknowledged += if at % per_topic == 0 { checker.acknowledged() } else { 0 };
            received += checker.received();
            foreign += checker.foreign();
            if checked {
                faults.merge(checker.finish());
            }
        }
        Correctness {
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

    /// Judges a run that only read, by the number of messages that the topic had at its start.
    pub fn expect_stored(&mut self, stored: u64) {
        self.acknowledged = stored.saturating_sub(self.foreign);
        // What is missing at the end of a queue leaves no gap.
        let missing = self.acknowledged.saturating_sub(self.received);
        if missing > 0 && self.faults.is_clean() {
            self.faults.lost = missing;
            self.faults.examples.push(format!("no message came for {missing} of {stored} offsets"));
        }
    }

    /// Whether no message was at fault and no send failed.
    pub fn is_clean(&self) -> bool {
        self.faults.is_clean() && self.failed == 0
    }

    /// A summary, and a line for each kind of fault.
    pub fn lines(&self) -> Vec<String> {
        let mut lines = vec![if self.checked {
            format!(
                "{} acknowledged, {} received: {}",
                grouped(self.acknowledged),
                grouped(self.received),
                if self.faults.is_clean() {
                    "nothing lost, duplicated, out of order or corrupt".to_owned()
                } else {
                    self.faults.to_string()
                }
            )
        } else {
            format!("{} acknowledged; what is stored was not read back", grouped(self.acknowledged))
        }];
        lines.extend(self.faults.examples.iter().map(|example| format!("  {example}")));
        if self.failed > 0 {
            let first = self.first_failure.as_deref().unwrap_or("no reason given");
            lines.push(format!("{} sends failed, the first: {first}", grouped(self.failed)));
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
            let mut correctness = Correctness {
                checked: true,
                sent: 0,
                acknowledged: 0,
                received: 100,
                failed: 0,
                foreign: 5,
                first_failure: None,
                faults: Faults::default(),
            };
            correctness.expect_stored(stored);
            correctness.faults.lost
        };
        assert_eq!([90, 105, 125].map(lost), [0, 0, 20]);
    }
}
