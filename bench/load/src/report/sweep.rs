//! The result of a sweep, for `run.json` and as a table.

use serde::{Deserialize, Serialize};

use crate::record::LatencySummary;
use crate::search::{LimitingFactor, SearchOutcome, StepVerdict};
use crate::text::{format_table, format_us, group_digits};

/// The result of a search for the highest rate that meets an SLO.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct SweepReport {
    pub slo: String,
    /// The highest rate that meets the SLO; `null` if none does.
    pub messages_per_second: Option<u64>,
    pub limited_by: Option<LimitingFactor>,
    pub ended: String,
    /// Warns of SLO percentiles that have too few samples above them.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub remark: Option<String>,
    pub steps: Vec<SweepStep>,
}

/// One rate that was tried.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[allow(missing_docs, reason = "the names are the keys of run.json and say it")]
pub struct SweepStep {
    pub messages_per_second: u64,
    pub confirmation: bool,
    pub verdict: StepVerdict,
    pub reasons: Vec<String>,
    pub achieved_messages_per_second: f64,
    pub late_requests: u64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub response: Option<LatencySummary>,
}

impl SweepReport {
    /// Builds the report from a search's outcome and steps.
    pub fn new(slo: String, outcome: SearchOutcome, steps: Vec<SweepStep>) -> SweepReport {
        let (rate, limited_by) = match outcome {
            SearchOutcome::HighestRate(rate, above) => (Some(rate), Some(above)),
            _ => (None, None),
        };
        SweepReport {
            slo,
            messages_per_second: rate,
            limited_by,
            ended: describe_outcome(outcome),
            remark: None,
            steps,
        }
    }

    /// A line for each step.
    pub fn table(&self) -> String {
        let row = |step: &SweepStep| {
            let shown = |field: fn(&LatencySummary) -> f64| {
                step.response.as_ref().map(field).map_or_else(|| "-".to_owned(), format_us)
            };
            [
                group_digits(step.messages_per_second),
                group_digits(step.achieved_messages_per_second.round() as u64),
                shown(|f| f.p50_us),
                shown(|f| f.p99_us),
                shown(|f| f.p99_9_us),
                shown(|f| f.max_us),
                group_digits(step.late_requests),
                step.verdict_text(),
            ]
        };
        let head = ["rate", "achieved", "p50", "p99", "p99.9", "max", "late", "verdict"];
        format_table(head, self.steps.iter().map(row), 0..7)
    }
}

impl SweepStep {
    /// Verdict and reasons.
    pub fn verdict_text(&self) -> String {
        let verdict = match self.verdict {
            StepVerdict::Holds if self.confirmation => "holds, confirmed",
            StepVerdict::Holds => "holds",
            StepVerdict::Misses => "misses",
            StepVerdict::Saturated => "generator saturated",
            StepVerdict::Faulty => "faulty",
        };
        if self.reasons.is_empty() {
            return verdict.to_owned();
        }
        format!("{verdict}: {}", self.reasons.join(", "))
    }
}

fn describe_outcome(outcome: SearchOutcome) -> String {
    match outcome {
        SearchOutcome::HighestRate(rate, above) => {
            let reason = match above {
                LimitingFactor::Slo => "above it the bounds do not hold",
                LimitingFactor::Generator => {
                    "above it this generator cannot keep its schedule; the system might do more"
                }
                LimitingFactor::MaxRate => "it is the highest rate to try (--max-rate)",
            };
            format!("{} messages/s hold: {reason}", group_digits(rate))
        }
        SearchOutcome::NoRateMeetsSlo => {
            "no rate holds, not even the lowest (--min-rate)".to_owned()
        }
        SearchOutcome::NeverConfirmed => {
            "rates hold for a step and none for longer; use longer steps \
            (--step-duration)"
                .to_owned()
        }
        SearchOutcome::GeneratorSaturated => {
            "the generator cannot keep its schedule even at the lowest rate \
            (--min-rate); use more --producers, a larger --batch, or another host"
                .to_owned()
        }
        SearchOutcome::DeliveryFaults => {
            "messages were lost, duplicated, out of order or corrupt: no rate is valid".to_owned()
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_step_has_its_line() {
        let step = |rate, verdict, reasons: &[&str]| SweepStep {
            messages_per_second: rate,
            confirmation: verdict == StepVerdict::Holds,
            verdict,
            reasons: reasons.iter().map(|reason| (*reason).to_owned()).collect(),
            achieved_messages_per_second: rate as f64,
            late_requests: 3,
            response: None,
        };
        let steps = vec![
            step(20_000, StepVerdict::Misses, &["p99 is 20.0 ms"]),
            step(10_000, StepVerdict::Holds, &[]),
        ];
        let sweep = SweepReport::new(
            "p99<10ms".into(),
            SearchOutcome::HighestRate(10_000, LimitingFactor::Slo),
            steps,
        );
        let table = sweep.table();
        assert!(table.contains("misses: p99 is 20.0 ms"), "{table}");
        assert!(table.contains("10 000") && table.contains("holds, confirmed"), "{table}");
        assert_eq!(sweep.messages_per_second, Some(10_000));
        let back: SweepReport =
            serde_json::from_str(&serde_json::to_string(&sweep).unwrap()).unwrap();
        assert_eq!(back, sweep);
    }
}
