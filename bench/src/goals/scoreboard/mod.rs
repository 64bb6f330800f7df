//! The scoreboard: `bench/results/scoreboard.json`, its chart, and its tables in `bench/RESULTS.md`.
//!
//! Invariants:
//! - all results of a row come from one run, whose commit and machine are kept with them;
//! - the table has every row, and the chart every row against other brokers, whether it is won, lost
//!   or not measured.

mod entries;

pub use entries::{ENTRIES, ScoreboardEntry};

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use ringmq_load::json::{read_json, write_json};
use serde::{Deserialize, Serialize};

use super::bar_chart::{ChartRatio, draw};
use super::peers::{LATENCY, THROUGHPUT};
use super::saved::SavedRun;
use super::{GoalBound, Measurement, format_with_unit};

/// Selects all rows in `reproduce`.
pub const NAME: &str = "scoreboard";
const FILE: &str = "scoreboard.json";
const HEADING: &str = "RingMQ against the best other broker, in parentheses";

/// The latest results of each row.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Scoreboard {
    /// The runs. Each keeps only the rows for which it is the latest.
    pub runs: Vec<SavedRun>,
}

/// The results of one row.
struct RowScore<'a> {
    /// One comparison for each peer.
    comparisons: Vec<&'a Measurement>,
    /// The comparison with the best peer.
    against_best_competitor: &'a Measurement,
    /// The ratio to the best peer, oriented like the target.
    ratio: f64,
}

impl ScoreboardEntry {
    /// Turns a ratio of latencies into one of speeds, if the target is a speed.
    fn invert_if_speed_target(&self, row: &Measurement, ratio: f64) -> f64 {
        let is_speed = matches!(self.target, GoalBound::AtLeast(_));
        if is_speed && row.unit == LATENCY { ratio.recip() } else { ratio }
    }
}

impl Scoreboard {
    /// Reads `scoreboard.json` from the results directory. Without one, no row is measured.
    pub fn read(directory: &Path) -> anyhow::Result<Scoreboard> {
        let path = directory.join(FILE);
        if path.exists() { read_json(&path) } else { Ok(Scoreboard::default()) }
    }

    /// Writes `scoreboard.json`.
    pub fn write(&self, directory: &Path) -> anyhow::Result<()> {
        write_json(directory, FILE, self)
    }

    /// Replaces the results of these rows by those of a run, and keeps the others.
    pub fn merge(&mut self, entries: &[&ScoreboardEntry], mut run: SavedRun) -> anyhow::Result<()> {
        for ScoreboardEntry { number, result_name: what, .. } in entries {
            let is_measured = run.results.rows.iter().any(|row| row.what == *what);
            ensure!(is_measured, "{} has no result for row {number}, {what}", run.command);
        }
        let is_new = |row: &Measurement| entries.iter().any(|entry| entry.result_name == row.what);
        run.results.rows.retain(is_new);
        self.runs.retain_mut(|older| {
            older.results.rows.retain(|row| !is_new(row));
            !older.results.rows.is_empty()
        });
        self.runs.push(run);
        Ok(())
    }

    fn score(&self, entry: &ScoreboardEntry) -> Option<RowScore<'_>> {
        let ratio = |row: &Measurement| entry.invert_if_speed_target(row, row.ratio_or_value());
        self.runs.iter().find_map(|run| {
            let all =
                Vec::from_iter(run.results.rows.iter().filter(|row| row.what == entry.result_name));
            let best = *all.iter().min_by(|a, b| ratio(a).total_cmp(&ratio(b)))?;
            Some(RowScore { comparisons: all, against_best_competitor: best, ratio: ratio(best) })
        })
    }

    /// One bar for each row against other brokers. Costs are inverted, so that more is always
    /// better.
    pub fn chart(&self) -> askama::Result<String> {
        let bars = ENTRIES.iter().filter(|entry| entry.is_charted()).map(|entry| {
            let name = format!("{}. {}", entry.number, entry.title);
            let Some(RowScore { comparisons: all, against_best_competitor: best, ratio, .. }) =
                self.score(entry)
            else {
                return ChartRatio { name, title: String::new(), value: None };
            };
            let others: Vec<String> = all.into_iter().map(Measurement::baseline_text).collect();
            let is_cost = matches!(entry.target, GoalBound::AtMost(_));
            ChartRatio {
                name: format!("{name} ({})", best.compared_with),
                title: format!("{}: RingMQ; {}", best.value_text(), others.join("; ")),
                value: Some(if is_cost { ratio.recip() } else { ratio }),
            }
        });
        draw(HEADING, bars)
    }

    /// A Markdown table of all rows. Ratios that miss their target are bold.
    pub(super) fn table(&self) -> String {
        let mut text = "| | row | RingMQ | compared with | ratio | range | target |\n\
                        |---:|---|---:|---|---:|---|---|\n"
            .to_owned();
        for entry in &ENTRIES {
            let target = match entry.target {
                GoalBound::AtLeast(bound) => format!("≥ {bound}"),
                GoalBound::AtMost(bound) => format!("≤ {bound}"),
                GoalBound::Shown => String::new(),
            };
            text += &format!("| {} | {} | ", entry.number, entry.title);
            let Some(RowScore { against_best_competitor: best, ratio, .. }) = self.score(entry)
            else {
                text += &format!("not measured | | | | {target} |\n");
                continue;
            };
            let rounds =
                || best.ratios.iter().map(|ratio| entry.invert_if_speed_target(best, *ratio));
            let range = rounds().reduce(f64::min).zip(rounds().reduce(f64::max));
            let range =
                range.map_or_else(String::new, |(low, high)| format!("{low:.2} to {high:.2}"));
            let bold = if entry.target.is_met_by(ratio) == Some(false) { "**" } else { "" };
            text += &format!("{} | {} | ", best.value_text(), best.baseline_text());
            text += &format!("{bold}{ratio:.2}{bold} | {range} | {target} |\n");
        }
        text
    }

    /// A Markdown table of the rows beside other brokers, with a column for each.
    pub(super) fn competitors_table(&self) -> String {
        let entries = ENTRIES.iter().filter(|entry| entry.compares_with_other_brokers());
        let scores = entries.filter_map(|entry| self.score(entry));
        let scores = Vec::from_iter(
            scores.filter(|it| [LATENCY, THROUGHPUT].contains(&&*it.against_best_competitor.unit)),
        );
        let rows = scores.iter().flat_map(|score| &score.comparisons);
        let names = Vec::from_iter(BTreeSet::from_iter(rows.map(|row| row.compared_with.as_str())));
        let mut text = format!("| | RingMQ | {} |\n", names.join(" | "));
        text += &format!("|---|{}\n", "---:|".repeat(names.len() + 1));
        for RowScore { comparisons: all, against_best_competitor: best, .. } in &scores {
            let cells = names.iter().map(|name| {
                let row = all.iter().find(|row| row.compared_with == *name)?;
                Some(format_with_unit(row.against?, &row.unit))
            });
            let cells: Vec<String> = cells.map(Option::unwrap_or_default).collect();
            text += &format!("| {} | {} | {} |\n", best.what, best.value_text(), cells.join(" | "));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goals::GoalBenchmarkResults;
    use ringmq_load::environment::HostEnvironment;

    /// Results for the first and the third row.
    fn run(commit: &str) -> SavedRun {
        let mut results = GoalBenchmarkResults::new("peers");
        let ours = [100.0, 200.0, 400.0];
        for (peer, theirs) in [("Kafka", [400.0, 400.0, 400.0]), ("NATS", [50.0, 150.0, 40.0])] {
            results.add_paired(ENTRIES[0].result_name, LATENCY, &ours, peer, &theirs);
        }
        results.add_paired(ENTRIES[2].result_name, THROUGHPUT, &[900.0], "NATS", &[100.0]);
        let environment = HostEnvironment::read(Path::new("."));
        SavedRun {
            command: String::new(),
            commit: commit.to_owned(),
            measured_at_ms: 0,
            environment,
            results,
        }
    }

    #[test]
    fn every_row_is_shown_by_the_median_ratio_against_its_best_peer() {
        let board = Scoreboard { runs: vec![run("a")] };
        let table = board.table();
        assert!(table.contains("NATS | **0.50** | 0.10 to 0.75 | ≥ 1.8 |\n"), "{table}");
        assert!(table.contains("NATS | 9.00 |"), "{table}");
        let peers = board.competitors_table();
        assert!(peers.starts_with("| | RingMQ | Kafka | NATS |"), "{peers}");
        assert!(peers.ends_with("| 900 messages/s |  | 100 messages/s |\n"), "{peers}");
        let chart = board.chart().unwrap();
        let (lost, won) = chart.split_once(ENTRIES[1].title).unwrap();
        assert!(lost.contains("class=\"missed\"") && lost.contains(">0.50<"), "{chart}");
        assert!(won.contains("class=\"holds\"") && won.contains(">9.00<"), "{chart}");
        assert_eq!(table.matches("not measured").count(), ENTRIES.len() - 2);
        let charted = ENTRIES.iter().filter(|entry| entry.is_charted()).count();
        assert_eq!(chart.matches("not measured").count(), charted - 2);
        for baseline in ["bytes of records written", "broker CPU", "with TLS"] {
            assert!(table.contains(baseline) && !chart.contains(baseline), "{baseline}");
        }
    }

    #[test]
    fn a_run_replaces_only_the_rows_that_were_selected() {
        assert_eq!(
            BTreeSet::from_iter(ENTRIES.iter().map(|it| it.result_name)).len(),
            ENTRIES.len()
        );
        let mut board = Scoreboard { runs: vec![run("a")] };
        let named =
            |name| Vec::from_iter(ENTRIES.iter().filter(|entry| entry.is_selected_by(name)));
        board.merge(&named("3"), run("b")).unwrap();
        assert!(board.merge(&named(NAME), run("c")).is_err());
        let kept = board.runs.iter().map(|run| (&*run.commit, &*run.results.rows[0].what));
        let expected = [("a", ENTRIES[0].result_name), ("b", ENTRIES[2].result_name)];
        assert_eq!(Vec::from_iter(kept), expected);
        board.merge(&named("1"), run("d")).unwrap();
        assert_eq!(board.runs.len(), 2);
    }
}
