//! `reproduce`: measures the goals of RingMQ again, and writes `bench/RESULTS.md`.
//!
//! cargo builds and runs the benchmark in a checkout. The page is written from all results that are
//! kept there, so one subject can be measured alone.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, bail};
use ringmq_load::environment::{Environment, since_epoch_ms};
use ringmq_load::json::read_json;

use super::usage::Usage;
use crate::args::Reproduce;
use crate::goals::kept::{Kept, read_all};
use crate::goals::page::page;
use crate::goals::peers::{self, summary};
use crate::goals::picture::picture;
use crate::goals::subjects::{SUBJECTS, Subject};

pub(super) fn run(args: &Reproduce) -> anyhow::Result<()> {
    if args.list {
        for subject in &SUBJECTS {
            println!("{:<12}{}", subject.name, subject.title);
        }
        return Ok(());
    }
    if let Some(unknown) = args.subjects.iter().find(|n| SUBJECTS.iter().all(|s| s.name != **n)) {
        let known: Vec<&str> = SUBJECTS.iter().map(|subject| subject.name).collect();
        let text = format!("there is no subject {unknown}: there are {}", known.join(", "));
        return Err(Usage(text).into());
    }
    let bench = args.checkout.join("bench");
    if !bench.join("benches/goals").is_dir() {
        let text = format!(
            "{} is no checkout of this version of RingMQ: name one with --checkout",
            args.checkout.display()
        );
        return Err(Usage(text).into());
    }
    if let Some(iggy) = args.iggy.as_ref().filter(|iggy| !iggy.join("iggy-server").is_file()) {
        return Err(Usage(format!("--iggy: there is no iggy-server in {}", iggy.display())).into());
    }
    let results = bench.join("results");
    let is_wanted = |subject: &&Subject| {
        args.subjects.is_empty() || args.subjects.iter().any(|name| name == subject.name)
    };
    for subject in SUBJECTS.iter().filter(|_| !args.page_only).filter(is_wanted) {
        subject.keep(&results, &measure(subject, args)?)?;
    }
    write_page(&bench)
}

/// Writes the page and its pictures from the results in the folder `bench`.
fn write_page(bench: &Path) -> anyhow::Result<()> {
    let all = read_all(&bench.join("results"))?;
    let rows = all
        .iter()
        .flat_map(|(subject, kept)| kept.results.rows.iter().map(|row| (subject.name, row)));
    let mut files = vec![("RESULTS.md", page(&all)?), ("results/goals.svg", picture(rows)?)];
    if let Some((_, kept)) = all.iter().find(|(subject, _)| subject.name == peers::SUBJECT) {
        files.push(("results/peers.svg", summary::chart(&kept.results)?));
    }
    for (name, text) in files {
        let path = bench.join(name);
        std::fs::write(&path, text).with_context(|| format!("writing {}", path.display()))?;
        eprintln!("wrote {}", path.display());
    }
    Ok(())
}

/// Runs the benchmark in a checkout.
fn measure(subject: &Subject, args: &Reproduce) -> anyhow::Result<Kept> {
    let out = tempfile::tempdir().context("making a directory for the result")?;
    let iggy = args.iggy.as_ref().filter(|_| subject.name == peers::SUBJECT);
    let command =
        format!("cargo {}{}", subject.arguments().join(" "), iggy.map_or("", |_| " --iggy DIR"));
    eprintln!("{command}");
    let cargo = std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into());
    let mut run = Command::new(cargo);
    run.current_dir(&args.checkout).args(subject.arguments()).arg("--out").arg(out.path());
    if let Some(directory) = &args.dir {
        run.arg("--dir").arg(std::path::absolute(directory)?);
    }
    if let Some(iggy) = iggy {
        // cargo runs a benchmark in another directory.
        run.arg("--iggy").arg(std::path::absolute(iggy)?);
    }
    let status = run.status().context("starting cargo")?;
    if !status.success() {
        bail!("{command} ended with {status}");
    }
    Ok(Kept {
        command,
        commit: commit_of(&args.checkout),
        measured_at_ms: since_epoch_ms(),
        environment: Environment::read(args.dir.as_deref().unwrap_or(&args.checkout)),
        results: read_json(&out.path().join(format!("{}.json", subject.command)))?,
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
