//! `tune check`: finds settings of this host that cost latency, and says how to change them.
//!
//! Invariants:
//! - it only reads; the administrator of the host applies the remedies;
//! - a setting that cannot be read is `unknown`, never good.

mod cpu;
mod disk;
mod host;
mod memory;
mod network;

use std::path::Path;

use ringmq_args::{Global, TuneCheck, TuneVerb};
use ringmq_broker::RuntimeHere;
use ringmq_commands::host_check::{Finding, State};
use ringmq_terminal::failure::Failure;
use ringmq_terminal::output::{self, Form};
use serde::Serialize;

use host::Host;

#[derive(Serialize)]
struct Document<'a> {
    directory: String,
    findings: &'a [Finding],
}

pub(super) fn run(verb: &TuneVerb, global: &Global) -> Result<(), Failure> {
    let TuneVerb::Check(args) = verb;
    let findings = check(args)?;
    match global.output {
        Form::Json => {
            let directory = args.dir.display().to_string();
            output::json("tune", &Document { directory, findings: &findings })?;
        }
        form => output::print(&text(&findings, form == Form::Wide))?,
    }
    if !global.quiet {
        eprintln!(
            "These are the limits and permissions of this process. For a running broker, run the check where that \
             runs, as in `docker exec CONTAINER ringmq tune check`."
        );
    }
    let count = |state| findings.iter().filter(|finding| finding.state == state).count();
    match count(State::Bad) {
        0 => Ok(()),
        bad => Err(Failure::new(
            format!(
                "a broker would not work well here: {}",
                output::count(bad as u64, "bad finding")
            ),
            "apply the remedy below each BAD line",
        )),
    }
}

pub(super) fn check_this_host(directory: &Path) -> Result<Vec<Finding>, Failure> {
    check(&TuneCheck { dir: directory.into(), cpus: None, root: "/".into() })
}

fn check(args: &TuneCheck) -> Result<Vec<Finding>, Failure> {
    let host = Host::at(&args.root);
    let is_here = args.root.as_path() == Path::new("/");
    let directory = if is_here { nearest(&args.dir)? } else { args.dir.clone() };
    let mount = host.mount_of(&directory);
    // Only a real host can be asked for a ring.
    let runtime_here = is_here.then(ringmq_broker::runtime_here);
    let is_refused = runtime_here.as_ref().is_some_and(|here| here.refusal.is_some());
    let mut findings = vec![memory::kernel(&host), memory::io_uring(&host, is_refused)];
    findings.extend(runtime_here.map(runtime));
    findings.extend(disk::checks(&host, mount.as_ref(), &directory));
    findings.extend(cpu::checks(&host, args.cpus.as_ref()));
    findings.extend(memory::checks(&host));
    findings.push(network::congestion_control(&host));
    Ok(findings)
}

/// The finding on the runtime that a broker uses here.
fn runtime(here: RuntimeHere) -> Finding {
    let finding = Finding::new(
        "runtime",
        "the portable runtime has the same files and guarantees as io_uring, and takes a quarter more CPU for a \
         single message",
    );
    match here.refusal {
        None => finding.good(here.name),
        Some(refusal) => finding.warn(here.name, refusal),
    }
}

/// The directory itself, or the nearest existing one above it.
fn nearest(directory: &Path) -> Result<std::path::PathBuf, Failure> {
    let absolute = std::path::absolute(directory)?;
    let there = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    there.ok_or_else(|| {
        Failure::usage(format!("{} does not exist", directory.display()), "name a directory")
    })
}

/// One line for each finding. Below a bad one, why it matters and what to do.
fn text(findings: &[Finding], wide: bool) -> String {
    let width = findings.iter().map(|finding| finding.check.len()).max().unwrap_or(0);
    let mut text = String::new();
    for finding in findings {
        let state = match finding.state {
            State::Good => "good",
            State::Warn => "WARN",
            State::Bad => "BAD",
            State::Unknown => "-",
        };
        let (check, found) = (finding.check, &finding.found);
        text.push_str(&format!("{state:<5} {check:<width$}  {found}\n"));
        let explained = wide || matches!(finding.state, State::Warn | State::Bad);
        if explained {
            text.push_str(&format!("{:width$}        why     {}\n", "", finding.why));
        }
        if let Some(remedy) = &finding.remedy {
            text.push_str(&format!("{:width$}        remedy  {remedy}\n", ""));
        }
    }
    text
}

#[cfg(test)]
mod tests;
