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

use ringmq_args::{GlobalOptions, TuneCheckArgs, TuneVerb};
use ringmq_broker::DetectedRuntime;
use ringmq_commands::host_check::{HostCheckVerdict, HostFinding};
use ringmq_terminal::failure::CommandError;
use ringmq_terminal::output::{self, OutputFormat};
use serde::Serialize;

use host::HostFiles;

#[derive(Serialize)]
struct TuneDocument<'a> {
    directory: String,
    findings: &'a [HostFinding],
}

pub(super) fn run(verb: &TuneVerb, global: &GlobalOptions) -> Result<(), CommandError> {
    let TuneVerb::Check(args) = verb;
    let findings = check_host(args)?;
    match global.output {
        OutputFormat::Json => {
            let directory = args.dir.display().to_string();
            output::json("tune", &TuneDocument { directory, findings: &findings })?;
        }
        form => output::print(&format_findings(&findings, form == OutputFormat::Wide))?,
    }
    global.print_status("These are the limits and permissions of this process. For a running broker, run the check where that \
             runs, as in `docker exec CONTAINER ringmq tune check`.");
    let count = |state| findings.iter().filter(|finding| finding.state == state).count();
    match count(HostCheckVerdict::Bad) {
        0 => Ok(()),
        bad => Err(CommandError::new(
            format!(
                "a broker would not work well here: {}",
                output::count(bad as u64, "bad finding")
            ),
            "apply the remedy below each BAD line",
        )),
    }
}

pub(super) fn check_this_host(directory: &Path) -> Result<Vec<HostFinding>, CommandError> {
    check_host(&TuneCheckArgs { dir: directory.into(), cpus: None, root: "/".into() })
}

fn check_host(args: &TuneCheckArgs) -> Result<Vec<HostFinding>, CommandError> {
    let host = HostFiles::with_root(&args.root);
    let is_real_host = args.root.as_path() == Path::new("/");
    let directory = if is_real_host { nearest_existing(&args.dir)? } else { args.dir.clone() };
    let mount = host.mount_of(&directory);
    // io_uring can only be probed on the real host.
    let runtime_here = is_real_host.then(ringmq_broker::detect_runtime);
    let is_io_uring_denied =
        runtime_here.as_ref().is_some_and(|here| here.fallback_reason.is_some());
    let mut findings =
        vec![memory::check_kernel(&host), memory::check_io_uring(&host, is_io_uring_denied)];
    findings.extend(runtime_here.map(runtime_finding));
    findings.extend(disk::checks(&host, mount.as_ref(), &directory));
    findings.extend(cpu::checks(&host, args.cpus.as_ref()));
    findings.extend(memory::checks(&host));
    findings.push(network::check_congestion_control(&host));
    Ok(findings)
}

/// The finding on the runtime that a broker uses here.
fn runtime_finding(here: DetectedRuntime) -> HostFinding {
    let finding = HostFinding::new(
        "runtime",
        "the portable runtime has the same files and guarantees as io_uring, and takes a quarter more CPU for a \
         single message",
    );
    match here.fallback_reason {
        None => finding.good(here.name),
        Some(reason) => finding.warn(here.name, reason),
    }
}

/// The directory itself, or the nearest existing one above it.
fn nearest_existing(directory: &Path) -> Result<std::path::PathBuf, CommandError> {
    let absolute = std::path::absolute(directory)?;
    let existing = absolute.ancestors().find_map(|path| path.canonicalize().ok());
    existing.ok_or_else(|| {
        CommandError::usage(format!("{} does not exist", directory.display()), "name a directory")
    })
}

/// Formats one line for each finding. A problem is followed by why it matters and its remedy.
fn format_findings(findings: &[HostFinding], wide: bool) -> String {
    let width = findings.iter().map(|finding| finding.check.len()).max().unwrap_or(0);
    let mut text = String::new();
    for finding in findings {
        let state = match finding.state {
            HostCheckVerdict::Good => "good",
            HostCheckVerdict::Warn => "WARN",
            HostCheckVerdict::Bad => "BAD",
            HostCheckVerdict::Unknown => "-",
        };
        let check = finding.check;
        let found = &finding.found;
        text.push_str(&format!("{state:<5} {check:<width$}  {found}\n"));
        let explained =
            wide || matches!(finding.state, HostCheckVerdict::Warn | HostCheckVerdict::Bad);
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
