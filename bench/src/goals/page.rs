//! `bench/RESULTS.md`: the scoreboard, and a line for each subject that guards against regressions.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use ringmq_load::environment::format_utc;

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
    writeln!(text, "# What RingMQ reaches\n\n## Scoreboard\n")?;
    writeln!(text, "![The rows against other brokers](results/scoreboard.svg)\n")?;
    writeln!(
        text,
        "The chart has only the rows against other brokers. Ratios with a lower target compare \
         speed. Those with an upper one compare cost, and the chart inverts them. Bold ones miss \
         their target. In rows 11 and 12, the other brokers deliver messages that are not on disk \
         yet, and in row 23 they acknowledge such messages ([method](README.md#scoreboard)).\n"
    )?;
    writeln!(text, "{}\n{}", board.table(), board.competitors_table())?;
    write_machines(&mut text, board.runs.iter())?;
    writeln!(text, "\n## Regression checks\n")?;
    write_missed_goals(&mut text, all)?;
    writeln!(text, "| subject | RingMQ | compared with | limits | commit |")?;
    writeln!(text, "|---|---:|---|---|---|")?;
    for (subject, saved) in all {
        let rows = &saved.results.rows;
        let headline = rows.iter().find(|row| row.meets_goal() == MISSED);
        let headline = headline.or_else(|| rows_with_goal(saved).next()).or(rows.first());
        let Some(row) = headline else { continue };
        let name = format!("[{}](results/{}.json): {}", subject.title, subject.name, row.what);
        let mark = if saved.environment.is_loop_device() { " ¹" } else { "" };
        let shown = row.value_text();
        let compared = row.baseline_text();
        let goals = goal_summary(saved);
        writeln!(text, "| {name} | {shown}{mark} | {compared} | {goals} | {} |", saved.commit)?;
    }
    writeln!(text)?;
    if all.iter().any(|(_, saved)| saved.environment.is_loop_device()) {
        writeln!(text, "¹ On a loop device, such as a [RAM disk](README.md#ram-disk).\n")?;
    }
    write_machines(&mut text, all.iter().map(|(_, saved)| saved))?;
    writeln!(text)?;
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

/// Lists the subjects with missed goals, by reason.
fn write_missed_goals(
    text: &mut String,
    all: &[(&GoalBenchmarkDefinition, SavedRun)],
) -> fmt::Result {
    let mut reasons: Vec<(&str, Vec<String>)> = Vec::new();
    for (subject, saved) in all {
        let count = rows_with_goal(saved).filter(|row| row.meets_goal() == MISSED).count();
        if count == 0 {
            continue;
        }
        let name = if count > 1 {
            format!("{} ({count})", subject.title)
        } else {
            subject.title.to_owned()
        };
        match reasons.iter_mut().find(|(reason, _)| *reason == subject.miss_reason) {
            Some((_, names)) => names.push(name),
            None => reasons.push((subject.miss_reason, vec![name])),
        }
    }
    if reasons.is_empty() {
        return Ok(());
    }
    writeln!(text, "Beyond their limits:\n")?;
    for (reason, names) in reasons {
        writeln!(text, "- {}: {reason}.", names.join(", "))?;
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

/// Writes when and on which machines the subjects were measured.
fn write_machines<'a>(
    text: &mut String,
    all: impl Iterator<Item = &'a SavedRun> + Clone,
) -> fmt::Result {
    let mut machines: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for saved in all.clone() {
        let host = &saved.environment;
        let disk = if host.is_loop_device() { " with a loop device" } else { "" };
        let machine = format!("{} cores of {}{disk}", host.cores, host.cpu);
        machines.entry(machine).or_default().push(&saved.results.subject);
    }
    let date = |saved: &SavedRun| format_utc(saved.measured_at_ms)[..10].to_owned();
    let dates = || all.clone().map(date);
    let first = dates().min().unwrap_or_default();
    let last = dates().max().unwrap_or_default();
    let when =
        if first == last { format!("on {first}") } else { format!("from {first} to {last}") };
    let named = machines.iter().map(|(name, subjects)| match machines.len() {
        1 => name.clone(),
        _ => format!("{name} ({})", subjects.join(", ")),
    });
    writeln!(text, "Measured {when} on {}.", named.collect::<Vec<_>>().join("; "))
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
            let misses = rows_with_goal(saved).any(|row| row.meets_goal() == MISSED);
            assert!(!misses || !subject.miss_reason.is_empty(), "{}: say why", subject.name);
        }
    }
}
