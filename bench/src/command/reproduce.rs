//! `reproduce`: measures the goals of RingMQ again, and writes `bench/RESULTS.md`.
//!
//! cargo builds and runs the benchmark in a checkout. The page is written from all results that are
//! stored there, so one subject or one row of the scoreboard can be measured alone.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail};
use ringmq_load::environment::{HostEnvironment, since_epoch_ms};
use ringmq_load::json::read_json;

use super::usage::UsageError;
use crate::args::ReproduceArgs;
use crate::goals::page::render_page;
use crate::goals::peers;
use crate::goals::saved::{SavedRun, read_all};
use crate::goals::scoreboard::{self, ENTRIES, Scoreboard, ScoreboardEntry};
use crate::goals::subjects::SUBJECTS;

/// The arguments of cargo that build and start the benchmark.
const CARGO_ARGUMENTS: [&str; 6] = ["bench", "-p", "ringmq-benchmarks", "--bench", "goals", "--"];
/// Environment variable that names a prebuilt benchmark to run instead.
const PROGRAM_ENV: &str = "BENCH_GOALS";

pub(super) fn run(args: &ReproduceArgs) -> anyhow::Result<()> {
    if args.list {
        for subject in &SUBJECTS {
            println!("{:<12}{}", subject.name, subject.title);
        }
        println!("{:<12}All of the following rows", scoreboard::NAME);
        println!("{:<12}The rows beside Kafka, NATS JetStream, RocketMQ and Iggy", peers::SUBJECT);
        for entry in &ENTRIES {
            println!("{:<12}{}", entry.number, entry.title);
        }
        return Ok(());
    }
    let is_known = |name: &str| {
        SUBJECTS.iter().any(|it| it.name == name)
            || ENTRIES.iter().any(|it| it.is_selected_by(name))
    };
    if let Some(unknown) = args.subjects.iter().find(|name| !is_known(name)) {
        let text = format!("there is no subject {unknown}: --list names all subjects and rows");
        return Err(UsageError(text).into());
    }
    let bench = args.checkout.join("bench");
    if !bench.join("benches/goals").is_dir() {
        let text = format!(
            "{} is no checkout of this version of RingMQ: name one with --checkout",
            args.checkout.display()
        );
        return Err(UsageError(text).into());
    }
    if let Some(iggy) = args.iggy.as_ref().filter(|iggy| !iggy.join("iggy-server").is_file()) {
        return Err(
            UsageError(format!("--iggy: there is no iggy-server in {}", iggy.display())).into()
        );
    }
    let measured = if args.page_only { Ok(()) } else { measure_all(&bench.join("results"), args) };
    // The runs before a failure are kept, so the page must have them.
    measured.and(write_page(&bench))
}

fn measure_all(results: &Path, args: &ReproduceArgs) -> anyhow::Result<()> {
    let names = &args.subjects;
    let is_selected = |entry: &&ScoreboardEntry| {
        names.is_empty() || names.iter().any(|name| entry.is_selected_by(name))
    };
    let selected: Vec<&ScoreboardEntry> = ENTRIES.iter().filter(is_selected).collect();
    let mut board = Scoreboard::read(results)?;
    for entries in selected.chunk_by(|a, b| a.benchmark_args == b.benchmark_args) {
        if entries[0].compares_with_other_brokers() {
            let numbers = Vec::from_iter(entries.iter().map(|entry| entry.number.to_string()));
            let rows = format!("--rows={}", numbers.join(","));
            board
                .merge(entries, measure(&[entries[0].benchmark_args, &[&rows]].concat(), args)?)?;
            board.write(results)?;
        }
    }
    for subject in &SUBJECTS {
        let entries = subject.scoreboard_entries();
        let is_named = names.is_empty() || names.iter().any(|name| name == subject.name);
        if is_named || entries.iter().any(is_selected) {
            let run = measure(&subject.arguments(), args)?;
            subject.save(results, &run)?;
            if !entries.is_empty() {
                board.merge(&entries, run)?;
                board.write(results)?;
            }
        }
    }
    Ok(())
}

/// Writes the page and its chart from the results in the folder `bench`.
fn write_page(bench: &Path) -> anyhow::Result<()> {
    let all = read_all(&bench.join("results"))?;
    let board = Scoreboard::read(&bench.join("results"))?;
    let files =
        [("RESULTS.md", render_page(&board, &all)?), ("results/scoreboard.svg", board.chart()?)];
    for (name, text) in files {
        let path = bench.join(name);
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// Runs the benchmark in a checkout. The first argument is the subject.
fn measure(arguments: &[&str], args: &ReproduceArgs) -> anyhow::Result<SavedRun> {
    let out = tempfile::tempdir().context("making a directory for the result")?;
    let iggy = args.iggy.as_ref().filter(|_| arguments[0] == peers::SUBJECT);
    let command = format!(
        "cargo {} {}{}",
        CARGO_ARGUMENTS.join(" "),
        arguments.join(" "),
        iggy.map_or("", |_| " --iggy DIR")
    );
    eprintln!("{command}");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let program = std::env::var_os(PROGRAM_ENV);
    let mut run = Command::new(program.as_ref().unwrap_or(&cargo));
    if program.is_none() {
        run.args(CARGO_ARGUMENTS);
    }
    run.current_dir(&args.checkout).args(arguments).arg("--out").arg(out.path());
    if let Some(directory) = &args.dir {
        run.arg("--dir").arg(std::path::absolute(directory)?);
    }
    if let Some(iggy) = iggy {
        // cargo runs a benchmark in another directory.
        run.arg("--iggy").arg(std::path::absolute(iggy)?);
    }
    let status =
        run.status().with_context(|| format!("starting {}", run.get_program().display()))?;
    if !status.success() {
        bail!("{command} ended with {status}");
    }
    Ok(SavedRun {
        command,
        commit: commit_of(&args.checkout),
        measured_at_ms: since_epoch_ms(),
        environment: HostEnvironment::read(args.dir.as_deref().unwrap_or(&args.checkout)),
        results: read_json(&out.path().join(format!("{}.json", arguments[0])))?,
    })
}

/// The short id of the commit, with a `+` if files are changed.
fn commit_of(checkout: &Path) -> String {
    let git = |args: &[&str]| {
        let output = Command::new("git").arg("-C").arg(checkout).args(args).output().ok()?;
        output.status.success().then(|| String::from_utf8_lossy(&output.stdout).trim().to_owned())
    };
    let results = [":!bench/results", ":!bench/RESULTS.md"];
    let status = ["status", "--porcelain", "--untracked-files=no", "--", "."];
    let changed = git(&[&status[..], &results].concat());
    let mark = if changed.is_some_and(|changed| !changed.is_empty()) { "+" } else { "" };
    git(&["rev-parse", "--short", "HEAD"]).map_or_else(|| "unknown".to_owned(), |id| id + mark)
}
