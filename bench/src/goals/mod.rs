//! The results of a subject of the benchmark `goals`: figures, what they are compared with, and
//! whether the goals hold.
//!
//! A goal is a ratio wherever that is possible. Both sides are measured in turns in one run,
//! because a machine drifts by more than the difference that matters.

pub mod kept;
pub mod page;
pub mod peers;
mod picture;
pub mod scoreboard;
pub mod subjects;

use ringmq_load::text::{duration_us, grouped, table};
use serde::{Deserialize, Serialize};

/// The bound of a ratio, or of a figure that is not compared.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Goal {
    /// At least this.
    AtLeast(f64),
    /// At most this.
    AtMost(f64),
    /// None: the figure is only shown.
    Shown,
}

impl Goal {
    fn holds(self, value: f64) -> Option<bool> {
        match self {
            Goal::AtLeast(goal) => Some(value >= goal),
            Goal::AtMost(goal) => Some(value <= goal),
            Goal::Shown => None,
        }
    }
}

/// One figure.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Row {
    /// What was measured.
    pub what: String,
    /// RingMQ's figure, in `unit`.
    pub figure: f64,
    /// The figure that it is compared with, in the same unit.
    pub against: Option<f64>,
    /// What that figure is of.
    #[serde(default, skip_serializing_if = "String::is_empty")]
    pub compared_with: String,
    /// The unit as it is printed.
    pub unit: String,
    /// The bound.
    pub goal: Goal,
    /// `figure / against` in each round, if the rounds are paired.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub ratios: Vec<f64>,
}

impl Row {
    /// The ratio, or the figure itself when it is not compared.
    pub(crate) fn judged(&self) -> f64 {
        if !self.ratios.is_empty() {
            return median(&self.ratios);
        }
        self.against.map_or(self.figure, |against| self.figure / against)
    }

    /// What the goal asks, `None` without one.
    pub(crate) fn asks(&self) -> Option<String> {
        let (bound, value) = match self.goal {
            Goal::AtLeast(value) => ("at least", value),
            Goal::AtMost(value) => ("at most", value),
            Goal::Shown => return None,
        };
        Some(match self.against {
            Some(_) => format!("{bound} {value} times {}", self.compared_with),
            None if self.unit == "us" => format!("{bound} {}", duration_us(value)),
            None => format!("{bound} {value} {}", self.unit),
        })
    }

    /// The figure with its unit.
    pub(crate) fn shown(&self) -> String {
        amount(self.figure, &self.unit)
    }

    /// What it is compared with: figure, unit and name. Empty when it is not compared.
    pub(crate) fn compared(&self) -> String {
        let compared = |against| format!("{}: {}", amount(against, &self.unit), self.compared_with);
        self.against.map_or_else(String::new, compared)
    }

    /// The ratio, and whether the goal holds.
    pub(crate) fn verdict(&self) -> String {
        let ratio = self.against.map(|_| format!("{:.2}", self.judged()));
        let word = self.holds().map(|holds| if holds { "holds" } else { "MISSED" }.to_owned());
        word.into_iter().chain(ratio).collect::<Vec<_>>().join(", ")
    }

    /// Whether the goal holds; `None` without one.
    pub fn holds(&self) -> Option<bool> {
        self.goal.holds(self.judged())
    }
}

/// Everything that was measured of one subject.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Results {
    /// Its name.
    pub subject: String,
    /// In the order in which they are shown.
    pub rows: Vec<Row>,
    /// Further lines: the figures of each round, and conditions.
    pub notes: Vec<String>,
}

impl Results {
    /// No figures yet.
    pub fn new(subject: &str) -> Results {
        Results { subject: subject.to_owned(), rows: Vec::new(), notes: Vec::new() }
    }

    /// Adds a figure and the one that it is compared with.
    pub fn ratio(
        &mut self,
        what: impl Into<String>,
        unit: &str,
        (figure, against): (f64, f64),
        compared_with: &str,
        goal: Goal,
    ) {
        let (unit, compared_with) = (unit.to_owned(), compared_with.to_owned());
        let (what, against) = (what.into(), Some(against));
        self.rows.push(Row {
            what,
            figure,
            against,
            compared_with,
            unit,
            goal,
            ratios: Vec::new(),
        });
    }

    /// The same from the rounds of both sides. The median of their ratios is judged, so a drift of
    /// the machine cancels out.
    pub fn paired(
        &mut self,
        what: impl Into<String>,
        unit: &str,
        (ours, theirs): (&[f64], &[f64]),
        compared_with: &str,
        goal: Goal,
    ) {
        assert_eq!(ours.len(), theirs.len(), "both sides have a turn in each round");
        self.ratio(what, unit, (median(ours), median(theirs)), compared_with, goal);
        let row = self.rows.last_mut().expect("it was added");
        row.ratios = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        // A short round can take less than one tick of CPU time, and JSON has no infinity.
        row.ratios.retain(|ratio| ratio.is_finite());
    }

    /// Adds a figure that is not compared.
    pub fn figure(&mut self, what: impl Into<String>, unit: &str, figure: f64, goal: Goal) {
        let (what, unit, compared_with) = (what.into(), unit.to_owned(), String::new());
        self.rows.push(Row {
            what,
            figure,
            against: None,
            compared_with,
            unit,
            goal,
            ratios: Vec::new(),
        });
    }

    /// Adds a line.
    pub fn note(&mut self, line: impl Into<String>) {
        self.notes.push(line.into());
    }

    /// The figures as a table for a terminal, and the notes.
    pub fn table(&self) -> String {
        let head = [self.subject.as_str(), "RingMQ", "compared with", "goal", ""];
        let rows = self.rows.iter().map(|row| {
            let goal = row.asks().unwrap_or_default();
            [row.what.clone(), row.shown(), row.compared(), goal, row.verdict()]
        });
        table(head, rows, 1..2)
            + &self.notes.iter().map(|note| format!("{note}\n")).collect::<String>()
    }
}

/// A figure and its unit, for people.
fn amount(figure: f64, unit: &str) -> String {
    match unit {
        "us" => duration_us(figure),
        _ if figure >= 1e4 => format!("{} {unit}", grouped(figure.round() as u64)),
        _ => format!("{} {unit}", shown(figure)),
    }
}

/// A figure with three digits or more.
fn shown(figure: f64) -> String {
    match figure.abs() {
        large if large >= 100.0 => format!("{figure:.0}"),
        small if small >= 1.0 => format!("{figure:.2}"),
        _ => format!("{figure:.3}"),
    }
}

/// The figure in the middle, or the mean of the two there.
pub fn median(figures: &[f64]) -> f64 {
    let mut sorted = figures.to_vec();
    sorted.sort_by(f64::total_cmp);
    match sorted.len() {
        0 => f64::NAN,
        odd if odd % 2 == 1 => sorted[odd / 2],
        even => (sorted[even / 2 - 1] + sorted[even / 2]) / 2.0,
    }
}

/// A note with the figures of all rounds.
pub fn rounds(what: &str, figures: &[f64]) -> String {
    let all: Vec<String> = figures.iter().map(|figure| shown(*figure)).collect();
    format!("{what}, round by round: {}", all.join(", "))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_and_figures_are_judged_and_kept() {
        let mut results = Results::new("write");
        results.ratio("append", "GB/s", (1.5, 2.0), "the raw disk", Goal::AtLeast(0.9));
        results.figure("memory", "MiB", 249.4, Goal::AtMost(256.0));
        results.ratio("client", "GB/s", (1.0, 2.0), "the raw disk", Goal::Shown);
        results.note(rounds("append", &[1.0, 2.0]));
        let [append, memory, client] = &results.rows[..] else { panic!("three rows") };
        assert_eq!(append.asks().as_deref(), Some("at least 0.9 times the raw disk"));
        assert_eq!(append.compared(), "2.00 GB/s: the raw disk");
        assert_eq!((append.holds(), append.verdict()), (Some(false), "MISSED, 0.75".to_owned()));
        assert_eq!(memory.asks().as_deref(), Some("at most 256 MiB"));
        assert_eq!((memory.holds(), memory.verdict()), (Some(true), "holds".to_owned()));
        assert_eq!((client.asks(), client.verdict()), (None, "0.50".to_owned()));
        assert!(results.table().ends_with("append, round by round: 1.00, 2.00\n"));
        let text = serde_json::to_string(&results).unwrap();
        assert_eq!(serde_json::from_str::<Results>(&text).unwrap(), results);
    }
}
