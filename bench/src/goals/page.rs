//! `bench/RESULTS.md`: the scoreboard, and a line for each subject that guards against regressions.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Write as _};

use super::Measurement;
use super::saved::SavedRun;
use super::scoreboard::Scoreboard;
use super::subjects::GoalBenchmarkDefinition;

const MISSED: Option<bool> = Some(false);

/// Renders the page as Markdown.
pub fn render_page(
    board: &Scoreboard,
    all: &[(&GoalBenchmarkDefinition, SavedRun)],
) -> Result<String, fmt::Error> {
    let mut text = String::new();
    writeln!(text, "# Benchmark results\n")?;
    write_origins(&mut text, board.runs.iter().chain(all.iter().map(|(_, saved)| saved)))?;
    writeln!(text, "[Performance](../docs/reference/performance.md#method) has the method.\n")?;
    writeln!(text, "## Scoreboard\n")?;
    writeln!(text, "![The rows against other brokers](results/scoreboard.svg)\n")?;
    writeln!(
        text,
        "A ratio with a range is the median of the rounds' ratios, so it can differ from the \
         quotient of the two columns. \
         A ratio whose target has ≥ compares speeds, so more is better. One whose target has ≤ \
         compares costs, so less is better. A bold ratio misses its target. The chart has only the \
         rows against other brokers, and inverts the costs. In rows 11 and 12, the other brokers \
         deliver messages that are not on disk yet, and in row 23 they acknowledge such messages \
         ([workloads](README.md#other-brokers)).\n"
    )?;
    writeln!(text, "{}\n{}", board.table(), board.competitors_table())?;
    writeln!(text, "## Regression checks\n")?;
    writeln!(
        text,
        "Each subject has limits for some of its results. The table shows one result of each, and a \
         missed one if there is any.\n"
    )?;
    writeln!(text, "| subject | RingMQ | compared with | limits |")?;
    writeln!(text, "|---|---:|---|---|")?;
    for (subject, saved) in all {
        let Some(row) = headline(subject, saved) else { continue };
        let name = format!("[{}](results/{}.json): {}", subject.title, subject.name, row.what);
        let mark = if saved.environment.is_loop_device() { " ¹" } else { "" };
        let shown = row.value_text();
        let compared = row.baseline_text();
        let goals = goal_summary(saved);
        writeln!(text, "| {name} | {shown}{mark} | {compared} | {goals} |")?;
    }
    writeln!(text)?;
    if all.iter().any(|(_, saved)| saved.environment.is_loop_device()) {
        writeln!(text, "¹ On a loop device, such as a [RAM disk](README.md#ram-disk).\n")?;
    }
    write_miss_reasons(&mut text, all)?;
    writeln!(
        text,
        "`ringmq-bench reproduce` writes this page, and `ringmq-bench reproduce NAME` measures one \
         subject or row again. The files in [results](results) have every result and round, with machine, \
         commit and command."
    )?;
    Ok(text)
}

fn rows_with_goal(saved: &SavedRun) -> impl Iterator<Item = &Measurement> {
    saved.results.rows.iter().filter(|row| row.meets_goal().is_some())
}

/// The result that stands for a subject. The scoreboard's rows are left out: the page has them.
fn headline<'a>(subject: &GoalBenchmarkDefinition, saved: &'a SavedRun) -> Option<&'a Measurement> {
    let entries = subject.scoreboard_entries();
    let is_new = |row: &&Measurement| entries.iter().all(|entry| entry.result_name != row.what);
    let rows = || saved.results.rows.iter().filter(is_new);
    let missed = rows().find(|row| row.meets_goal() == MISSED);
    missed.or_else(|| rows().find(|row| row.meets_goal().is_some())).or_else(|| rows().next())
}

fn misses_a_goal(saved: &SavedRun) -> bool {
    saved.results.rows.iter().any(|row| row.meets_goal() == MISSED)
}

/// Lists the subjects with missed goals, each with its reason.
fn write_miss_reasons(
    text: &mut String,
    all: &[(&GoalBenchmarkDefinition, SavedRun)],
) -> fmt::Result {
    let mut missed = all.iter().filter(|(_, saved)| misses_a_goal(saved)).peekable();
    if missed.peek().is_none() {
        return Ok(());
    }
    writeln!(text, "Why limits are missed:\n")?;
    for (subject, _) in missed {
        writeln!(text, "- {}: {}.", subject.title, subject.miss_reason)?;
    }
    writeln!(text)
}

fn goal_summary(saved: &SavedRun) -> String {
    let goals = rows_with_goal(saved).count();
    let missed = rows_with_goal(saved).filter(|row| row.meets_goal() == MISSED).count();
    match (goals, missed) {
        (0, _) => "none".to_owned(),
        (1, 0) => "holds".to_owned(),
        (_, 0) => format!("{goals} hold"),
        (1, _) => "**missed**".to_owned(),
        _ => format!("**{missed} of {goals} missed**"),
    }
}

/// Writes at which commits and on which machines the subjects were measured.
fn write_origins<'a>(text: &mut String, all: impl Iterator<Item = &'a SavedRun>) -> fmt::Result {
    let mut origins: BTreeMap<String, BTreeSet<&str>> = BTreeMap::new();
    for SavedRun { commit, environment: host, results, .. } in all {
        let origin = format!("commit {commit} on {} cores of {}", host.cores, host.cpu);
        origins.entry(origin).or_default().insert(&results.subject);
    }
    let named = origins.iter().map(|(origin, subjects)| match origins.len() {
        1 => origin.clone(),
        _ => format!("{origin} ({})", Vec::from_iter(subjects.iter().copied()).join(", ")),
    });
    writeln!(text, "The results are of {}.", Vec::from_iter(named).join("; "))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;
    use crate::goals::saved::read_all;

    #[test]
    fn the_page_matches_the_results_and_explains_missed_goals() {
        let bench = Path::new(env!("CARGO_MANIFEST_DIR"));
        let all = read_all(&bench.join("results")).unwrap();
        let written = std::fs::read_to_string(bench.join("RESULTS.md")).unwrap();
        let board = Scoreboard::read(&bench.join("results")).unwrap();
        let chart = std::fs::read_to_string(bench.join("results/scoreboard.svg")).unwrap();
        let rendered = (render_page(&board, &all).unwrap(), board.chart().unwrap());
        assert_eq!(rendered, (written, chart), "run `ringmq-bench reproduce --page-only`");
        for (subject, saved) in &all {
            let is_explained = !misses_a_goal(saved) || !subject.miss_reason.is_empty();
            assert!(is_explained, "{}: say why", subject.name);
        }
    }
}
