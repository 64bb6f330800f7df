//! The results of a subject of the benchmark `goals`: measurements, their baselines, and whether
//! the goals are met.
//!
//! A goal is a ratio wherever that is possible. Both sides are interleaved in one run, because a
//! machine drifts by more than the difference that matters.

mod bar_chart;
pub mod page;
pub mod peers;
pub mod saved;
pub mod scoreboard;
pub mod subjects;

use ringmq_load::text::{format_table, format_us, group_digits};
use serde::{Deserialize, Serialize};

/// The bound on a ratio, or on a value without a baseline.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum GoalBound {
    /// A lower bound.
    AtLeast(f64),
    /// An upper bound.
    AtMost(f64),
    /// No bound: the value is only reported.
    Shown,
}

impl GoalBound {
    fn is_met_by(self, value: f64) -> Option<bool> {
        match self {
            GoalBound::AtLeast(goal) => Some(value >= goal),
            GoalBound::AtMost(goal) => Some(value <= goal),
            GoalBound::Shown => None,
        }
    }
}

/// One measured value, with its baseline and goal.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Measurement {
    /// What was measured.
    pub what: String,
    /// RingMQ's value, in `unit`.
    pub figure: f64,
    /// The baseline value, in the same unit.
    pub against: Option<f64>,
    /// The name of the baseline.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub compared_with: String,
    /// The unit as it is printed.
    pub unit: String,
    /// The bound.
    pub goal: GoalBound,
    /// `figure / against` in each round, if the rounds are paired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ratios: Vec<f64>,
}

impl Measurement {
    /// Sets the baseline that the value is divided by.
    pub fn against(&mut self, name: &str, baseline: f64) -> &mut Measurement {
        (self.compared_with, self.against) = (name.to_owned(), Some(baseline));
        self
    }

    /// Sets the bound on the ratio, or on a value without a baseline.
    pub fn set_goal(&mut self, goal: GoalBound) {
        self.goal = goal;
    }

    /// Sets a lower bound.
    pub fn at_least(&mut self, bound: f64) {
        self.goal = GoalBound::AtLeast(bound);
    }

    /// Sets an upper bound.
    pub fn at_most(&mut self, bound: f64) {
        self.goal = GoalBound::AtMost(bound);
    }

    /// The ratio to the baseline, or the value itself without one.
    pub(crate) fn ratio_or_value(&self) -> f64 {
        if !self.ratios.is_empty() {
            return median(&self.ratios);
        }
        self.against.map_or(self.figure, |against| self.figure / against)
    }

    /// The goal in words; `None` without one.
    pub(crate) fn goal_text(&self) -> Option<String> {
        let (bound, value) = match self.goal {
            GoalBound::AtLeast(value) => ("at least", value),
            GoalBound::AtMost(value) => ("at most", value),
            GoalBound::Shown => return None,
        };
        Some(match self.against {
            Some(_) => format!("{bound} {value} times {}", self.compared_with),
            None if self.unit == "us" => format!("{bound} {}", format_us(value)),
            None => format!("{bound} {value} {}", self.unit),
        })
    }

    /// The value with its unit.
    pub(crate) fn value_text(&self) -> String {
        format_with_unit(self.figure, &self.unit)
    }

    /// The baseline's value, unit and name. Empty without a baseline.
    pub(crate) fn baseline_text(&self) -> String {
        let compared =
            |against| format!("{}: {}", format_with_unit(against, &self.unit), self.compared_with);
        self.against.map_or_else(String::new, compared)
    }

    /// The ratio, and whether the goal is met.
    pub(crate) fn verdict(&self) -> String {
        let ratio = self.against.map(|_| format!("{:.2}", self.ratio_or_value()));
        let word = self.meets_goal().map(|holds| if holds { "holds" } else { "MISSED" }.to_owned());
        word.into_iter().chain(ratio).collect::<Vec<_>>().join(", ")
    }

    /// Whether the goal is met; `None` without one.
    pub fn meets_goal(&self) -> Option<bool> {
        self.goal.is_met_by(self.ratio_or_value())
    }
}

/// Everything that was measured of one subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct GoalBenchmarkResults {
    /// The name of the subject.
    pub subject: String,
    /// The measurements, in display order.
    pub rows: Vec<Measurement>,
    /// Further lines: the values of each round, and conditions.
    pub notes: Vec<String>,
}

impl GoalBenchmarkResults {
    /// Creates empty results.
    pub fn new(subject: &str) -> GoalBenchmarkResults {
        GoalBenchmarkResults { subject: subject.to_owned(), rows: Vec::new(), notes: Vec::new() }
    }

    /// Adds a value, which has no baseline and no goal until the caller sets them.
    pub fn add(&mut self, what: impl Into<String>, unit: &str, value: f64) -> &mut Measurement {
        self.rows.push(Measurement {
            what: what.into(),
            figure: value,
            against: None,
            compared_with: String::new(),
            unit: unit.to_owned(),
            goal: GoalBound::Shown,
            ratios: Vec::new(),
        });
        self.rows.last_mut().expect("it was added")
    }

    /// Adds the median of our rounds, against the median of the baseline's.
    pub fn add_medians(
        &mut self,
        what: impl Into<String>,
        unit: &str,
        ours: &[f64],
        compared_with: &str,
        theirs: &[f64],
    ) -> &mut Measurement {
        self.add(what, unit, median(ours)).against(compared_with, median(theirs))
    }

    /// Adds a ratio from the rounds of two interleaved sides. The median of their ratios is judged,
    /// so a drift of the machine cancels out.
    pub fn add_paired(
        &mut self,
        what: impl Into<String>,
        unit: &str,
        ours: &[f64],
        compared_with: &str,
        theirs: &[f64],
    ) -> &mut Measurement {
        assert_eq!(ours.len(), theirs.len(), "both sides have a turn in each round");
        let row = self.add_medians(what, unit, ours, compared_with, theirs);
        row.ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        // A short round can take less than one tick of CPU time, and JSON has no infinity.
        row.ratios.retain(|ratio| ratio.is_finite());
        row
    }

    /// Adds a note with the values of all rounds.
    pub fn add_rounds(&mut self, what: &str, values: &[f64]) {
        let all: Vec<String> = values.iter().map(|value| format_number(*value)).collect();
        self.add_note(format!("{what}, round by round: {}", all.join(", ")));
    }

    /// Adds a line to the notes.
    pub fn add_note(&mut self, line: impl Into<String>) {
        self.notes.push(line.into());
    }

    /// The measurements as a table for a terminal, and the notes.
    pub fn table(&self) -> String {
        let head = [self.subject.as_str(), "RingMQ", "compared with", "goal", ""];
        let rows = self.rows.iter().map(|row| {
            let goal = row.goal_text().unwrap_or_default();
            [row.what.clone(), row.value_text(), row.baseline_text(), goal, row.verdict()]
        });
        format_table(head, rows, 1..2)
            + &self.notes.iter().map(|note| format!("{note}\n")).collect::<String>()
    }
}

fn format_with_unit(value: f64, unit: &str) -> String {
    match unit {
        "us" => format_us(value),
        _ if value >= 1e4 => format!("{} {unit}", group_digits(value.round() as u64)),
        _ => format!("{} {unit}", format_number(value)),
    }
}

/// Formats a value with three digits or more.
fn format_number(value: f64) -> String {
    match value.abs() {
        large if large >= 100.0 => format!("{value:.0}"),
        small if small >= 1.0 => format!("{value:.2}"),
        _ => format!("{value:.3}"),
    }
}

/// The middle value, or the mean of the two middle ones. NaN without values.
pub fn median(values: &[f64]) -> f64 {
    let mut sorted = values.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => f64::NAN,
        odd if odd % 2 == 1 => sorted[odd / 2],
        even => (sorted[even / 2 - 1] + sorted[even / 2]) / 2.0,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_and_values_are_evaluated_and_serialized() {
        let mut results = GoalBenchmarkResults::new("write");
        results.add("append", "GB/s", 1.5).against("the raw disk", 2.0).at_least(0.9);
        results.add("memory", "MiB", 249.4).at_most(256.0);
        results.add("client", "GB/s", 1.0).against("the raw disk", 2.0);
        results.add_rounds("append", &[1.0, 2.0]);
        let [append, memory, client] = &results.rows[..] else { panic!("three rows") };
        assert_eq!(append.goal_text().as_deref(), Some("at least 0.9 times the raw disk"));
        assert_eq!(append.baseline_text(), "2.00 GB/s: the raw disk");
        assert_eq!(
            (append.meets_goal(), append.verdict()),
            (Some(false), "MISSED, 0.75".to_owned())
        );
        assert_eq!(memory.goal_text().as_deref(), Some("at most 256 MiB"));
        assert_eq!((memory.meets_goal(), memory.verdict()), (Some(true), "holds".to_owned()));
        assert_eq!((client.goal_text(), client.verdict()), (None, "0.50".to_owned()));
        assert!(results.table().ends_with("append, round by round: 1.00, 2.00\n"));
        let text = serde_json::to_string(&results).unwrap();
        assert_eq!(serde_json::from_str::<GoalBenchmarkResults>(&text).unwrap(), results);
    }
}
