//! `bench/RESULTS.md`: the scoreboard, and a line for each subject that guards against regressions.

use std::collections::BTreeMap;
use std::fmt::{self, Write as _};

use ringmq_load::environment::utc;

use super::Row;
use super::kept::Kept;
use super::scoreboard::Scoreboard;
use super::subjects::Subject;

const MISSED: Option<bool> = Some(false);

/// The page.
pub fn page(board: &Scoreboard, all: &[(&Subject, Kept)]) -> Result<String, fmt::Error> {
    let mut text = String::new();
    writeln!(text, "# What RingMQ reaches\n\n## Scoreboard\n")?;
    writeln!(text, "![Every row of the scoreboard](results/scoreboard.svg)\n")?;
    writeln!(
        text,
        "Ratios with a lower target compare speed. Those with an upper one compare cost, and the \
         chart inverts them. Bold ones miss their target. In rows 11 and 12, the other brokers \
         deliver messages that are not on disk yet, and in row 23 they acknowledge such messages \
         ([method](README.md#scoreboard)).\n"
    )?;
    writeln!(text, "{}\n{}", board.table(), board.peers_table())?;
    machines(&mut text, board.runs.iter())?;
    writeln!(text, "\n## Regression checks\n")?;
    missed(&mut text, all)?;
    writeln!(text, "| subject | RingMQ | compared with | limits | commit |")?;
    writeln!(text, "|---|---:|---|---|---|")?;
    for (subject, kept) in all {
        let rows = &kept.results.rows;
        let headline = rows.iter().find(|row| row.holds() == MISSED);
        let headline = headline.or_else(|| with_goal(kept).next()).or(rows.first());
        let Some(row) = headline else { continue };
        let name = format!("[{}](results/{}.json): {}", subject.title, subject.name, row.what);
        let mark = if kept.environment.disk_is_in_memory() { " ¹" } else { "" };
        let (shown, compared, goals) = (row.shown(), row.compared(), tally(kept));
        writeln!(text, "| {name} | {shown}{mark} | {compared} | {goals} | {} |", kept.commit)?;
    }
    writeln!(text)?;
    if all.iter().any(|(_, kept)| kept.environment.disk_is_in_memory()) {
        writeln!(text, "¹ On a [RAM disk](README.md#ram-disk): the CPU is the limit.\n")?;
    }
    machines(&mut text, all.iter().map(|(_, kept)| kept))?;
    writeln!(text)?;
    writeln!(
        text,
        "`ringmq-bench reproduce` writes this page, and `ringmq-bench reproduce NAME` measures one \
         subject or row again. The files in [results](results) have every result and round, with machine, \
         commit and command."
    )?;
    Ok(text)
}

fn with_goal(kept: &Kept) -> impl Iterator<Item = &Row> {
    kept.results.rows.iter().filter(|row| row.holds().is_some())
}

/// The subjects with missed goals, by reason.
fn missed(text: &mut String, all: &[(&Subject, Kept)]) -> fmt::Result {
    let mut reasons: Vec<(&str, Vec<String>)> = Vec::new();
    for (subject, kept) in all {
        let count = with_goal(kept).filter(|row| row.holds() == MISSED).count();
        if count == 0 {
            continue;
        }
        let name = if count > 1 {
            format!("{} ({count})", subject.title)
        } else {
            subject.title.to_owned()
        };
        match reasons.iter_mut().find(|(why, _)| *why == subject.why_missed) {
            Some((_, names)) => names.push(name),
            None => reasons.push((subject.why_missed, vec![name])),
        }
    }
    if reasons.is_empty() {
        return Ok(());
    }
    writeln!(text, "Beyond their limits:\n")?;
    for (why, names) in reasons {
        writeln!(text, "- {}: {why}.", names.join(", "))?;
    }
    writeln!(text)
}

fn tally(kept: &Kept) -> String {
    let (goals, missed) =
        (with_goal(kept).count(), with_goal(kept).filter(|row| row.holds() == MISSED).count());
    match (goals, missed) {
        (0, _) => "none".to_owned(),
        (1, 0) => "holds".to_owned(),
        (_, 0) => format!("{goals} hold"),
        (1, _) => "**missed**".to_owned(),
        _ => format!("**{missed} of {goals} missed**"),
    }
}

/// When and on which machines the subjects were measured.
fn machines<'a>(text: &mut String, all: impl Iterator<Item = &'a Kept> + Clone) -> fmt::Result {
    let mut machines: BTreeMap<String, Vec<&str>> = BTreeMap::new();
    for kept in all.clone() {
        let of = &kept.environment;
        let disk = if of.disk_is_in_memory() { " with a RAM disk" } else { "" };
        let machine = format!("{} cores of {}{disk}", of.cores, of.cpu);
        machines.entry(machine).or_default().push(&kept.results.subject);
    }
    let date = |kept: &Kept| utc(kept.measured_at_ms)[..10].to_owned();
    let dates = || all.clone().map(date);
    let (first, last) = (dates().min().unwrap_or_default(), dates().max().unwrap_or_default());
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
    use crate::goals::kept::read_all;

    #[test]
    fn the_page_is_that_of_the_results_and_says_why_goals_are_missed() {
        let bench = Path::new(env!("CARGO_MANIFEST_DIR"));
        let all = read_all(&bench.join("results")).unwrap();
        let written = std::fs::read_to_string(bench.join("RESULTS.md")).unwrap();
        let board = Scoreboard::read(&bench.join("results")).unwrap();
        let chart = std::fs::read_to_string(bench.join("results/scoreboard.svg")).unwrap();
        let made = (page(&board, &all).unwrap(), board.chart().unwrap());
        assert_eq!(made, (written, chart), "run `ringmq-bench reproduce --page-only`");
        for (subject, kept) in &all {
            let misses = with_goal(kept).any(|row| row.holds() == MISSED);
            assert!(!misses || !subject.why_missed.is_empty(), "{}: say why", subject.name);
        }
    }
}
