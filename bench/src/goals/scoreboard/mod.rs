//! The scoreboard: `bench/results/scoreboard.json`, its chart, and its tables in `bench/RESULTS.md`.
//!
//! Invariants:
//! - all results of a row come from one run, whose commit and machine are kept with them;
//! - chart and table have every row, whether it is won, lost or not measured.

mod entries;

pub use entries::{ENTRIES, Entry};

use std::collections::BTreeSet;
use std::path::Path;

use anyhow::ensure;
use ringmq_load::json::{read_json, write_json};
use serde::{Deserialize, Serialize};

use super::kept::Kept;
use super::peers::{LATENCY, THROUGHPUT};
use super::picture::{Ratio, draw};
use super::{Goal, Row, amount};

/// Selects all rows in `reproduce`.
pub const NAME: &str = "scoreboard";
const FILE: &str = "scoreboard.json";
const HEADING: &str = "RingMQ against the best other broker, or the baseline in parentheses";

/// The latest results of each row.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct Scoreboard {
    /// Each has only the rows for which it is the latest.
    pub runs: Vec<Kept>,
}

/// The results of one row.
struct Score<'a> {
    commit: &'a str,
    /// One for each peer.
    all: Vec<&'a Row>,
    /// That of the best peer.
    best: &'a Row,
    /// As the target counts it.
    ratio: f64,
}

impl Entry {
    /// Turns a ratio of latencies into one of speeds, if the target is one.
    fn oriented(&self, row: &Row, ratio: f64) -> f64 {
        let is_speed = matches!(self.target, Goal::AtLeast(_));
        if is_speed && row.unit == LATENCY { ratio.recip() } else { ratio }
    }
}

impl Scoreboard {
    /// Reads its file in the folder of results. Without one, no row is measured.
    pub fn read(directory: &Path) -> anyhow::Result<Scoreboard> {
        let path = directory.join(FILE);
        if path.exists() { read_json(&path) } else { Ok(Scoreboard::default()) }
    }

    /// Writes that file.
    pub fn write(&self, directory: &Path) -> anyhow::Result<()> {
        write_json(directory, FILE, self)
    }

    /// Replaces the results of these rows by those of a run, and keeps the others.
    pub fn merge(&mut self, entries: &[&Entry], mut run: Kept) -> anyhow::Result<()> {
        for Entry { number, what, .. } in entries {
            let is_measured = run.results.rows.iter().any(|row| row.what == *what);
            ensure!(is_measured, "{} has no result for row {number}, {what}", run.command);
        }
        let is_new = |row: &Row| entries.iter().any(|entry| entry.what == row.what);
        run.results.rows.retain(is_new);
        self.runs.retain_mut(|older| {
            older.results.rows.retain(|row| !is_new(row));
            !older.results.rows.is_empty()
        });
        self.runs.push(run);
        Ok(())
    }

    fn score(&self, entry: &Entry) -> Option<Score<'_>> {
        let ratio = |row: &Row| entry.oriented(row, row.judged());
        self.runs.iter().find_map(|run| {
            let all = Vec::from_iter(run.results.rows.iter().filter(|row| row.what == entry.what));
            let best = *all.iter().min_by(|a, b| ratio(a).total_cmp(&ratio(b)))?;
            Some(Score { commit: &run.commit, all, best, ratio: ratio(best) })
        })
    }

    /// One bar for each row. Costs are inverted, so that more is always better.
    pub fn chart(&self) -> askama::Result<String> {
        let bars = ENTRIES.iter().map(|entry| {
            let name = format!("{}. {}", entry.number, entry.title);
            let Some(Score { all, best, ratio, .. }) = self.score(entry) else {
                return Ratio { name, title: String::new(), value: None };
            };
            let others: Vec<String> = all.into_iter().map(Row::compared).collect();
            let is_cost = matches!(entry.target, Goal::AtMost(_));
            Ratio {
                name: format!("{name} ({})", best.compared_with),
                title: format!("{}: RingMQ; {}", best.shown(), others.join("; ")),
                value: Some(if is_cost { ratio.recip() } else { ratio }),
            }
        });
        draw(HEADING, bars)
    }

    /// A Markdown table of all rows. Ratios that miss their target are bold.
    pub(super) fn table(&self) -> String {
        let mut text = "| | row | RingMQ | compared with | ratio | range | target | commit |\n\
                        |---:|---|---:|---|---:|---|---|---|\n"
            .to_owned();
        for entry in &ENTRIES {
            let target = match entry.target {
                Goal::AtLeast(bound) => format!("≥ {bound}"),
                Goal::AtMost(bound) => format!("≤ {bound}"),
                Goal::Shown => String::new(),
            };
            text += &format!("| {} | {} | ", entry.number, entry.title);
            let Some(Score { commit, best, ratio, .. }) = self.score(entry) else {
                text += &format!("not measured | | | | {target} | |\n");
                continue;
            };
            let rounds = || best.ratios.iter().map(|ratio| entry.oriented(best, *ratio));
            let range = rounds().reduce(f64::min).zip(rounds().reduce(f64::max));
            let range =
                range.map_or_else(String::new, |(low, high)| format!("{low:.2} to {high:.2}"));
            let bold = if entry.target.holds(ratio) == Some(false) { "**" } else { "" };
            text += &format!("{} | {} | ", best.shown(), best.compared());
            text += &format!("{bold}{ratio:.2}{bold} | {range} | {target} | {commit} |\n");
        }
        text
    }

    /// A Markdown table of the rows beside other brokers, with a column for each.
    pub(super) fn peers_table(&self) -> String {
        let entries = ENTRIES.iter().filter(|entry| entry.is_of_peers());
        let scores = entries.filter_map(|entry| self.score(entry));
        let scores =
            Vec::from_iter(scores.filter(|it| [LATENCY, THROUGHPUT].contains(&&*it.best.unit)));
        let rows = scores.iter().flat_map(|score| &score.all);
        let names = Vec::from_iter(BTreeSet::from_iter(rows.map(|row| row.compared_with.as_str())));
        let mut text = format!("| | RingMQ | {} |\n", names.join(" | "));
        text += &format!("|---|{}\n", "---:|".repeat(names.len() + 1));
        for Score { all, best, .. } in &scores {
            let cells = names.iter().map(|name| {
                let row = all.iter().find(|row| row.compared_with == *name)?;
                Some(amount(row.against?, &row.unit))
            });
            let cells: Vec<String> = cells.map(Option::unwrap_or_default).collect();
            text += &format!("| {} | {} | {} |\n", best.what, best.shown(), cells.join(" | "));
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::goals::Results;
    use ringmq_load::environment::Environment;

    /// Results for the first and the third row.
    fn run(commit: &str) -> Kept {
        let mut results = Results::new("peers");
        let ours = [100.0, 200.0, 400.0];
        for (peer, theirs) in [("Kafka", [400.0, 400.0, 400.0]), ("NATS", [50.0, 150.0, 40.0])] {
            results.paired(ENTRIES[0].what, LATENCY, (&ours, &theirs), peer, Goal::Shown);
        }
        results.paired(ENTRIES[2].what, THROUGHPUT, (&[900.0], &[100.0]), "NATS", Goal::Shown);
        let environment = Environment::read(Path::new("."));
        Kept {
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
        assert!(table.contains("NATS | **0.50** | 0.10 to 0.75 | ≥ 1.8 | a |"), "{table}");
        assert!(table.contains("NATS | 9.00 |"), "{table}");
        let peers = board.peers_table();
        assert!(peers.starts_with("| | RingMQ | Kafka | NATS |"), "{peers}");
        assert!(peers.ends_with("| 900 messages/s |  | 100 messages/s |\n"), "{peers}");
        let chart = board.chart().unwrap();
        let (lost, won) = chart.split_once(ENTRIES[1].title).unwrap();
        assert!(lost.contains("class=\"missed\"") && lost.contains(">0.50<"), "{chart}");
        assert!(won.contains("class=\"holds\"") && won.contains(">9.00<"), "{chart}");
        for text in [table, chart] {
            assert_eq!(text.matches("not measured").count(), ENTRIES.len() - 2);
        }
    }

    #[test]
    fn a_run_replaces_only_the_rows_that_were_selected() {
        assert_eq!(BTreeSet::from_iter(ENTRIES.iter().map(|it| it.what)).len(), ENTRIES.len());
        let mut board = Scoreboard { runs: vec![run("a")] };
        let named = |name| Vec::from_iter(ENTRIES.iter().filter(|entry| entry.is_named(name)));
        board.merge(&named("3"), run("b")).unwrap();
        assert!(board.merge(&named(NAME), run("c")).is_err());
        assert_eq!([0, 2].map(|at| board.score(&ENTRIES[at]).unwrap().commit), ["a", "b"]);
        board.merge(&named("1"), run("d")).unwrap();
        assert_eq!(board.runs.len(), 2);
    }
}
