//! `doctor`: one look at everything that may need attention.
//!
//! Invariants:
//! - it changes nothing;
//! - one server that does not answer hides nothing of the others.

mod access;
mod checks;
mod controller;
mod facts;
mod slaves;

use ringmq::Admin;
use serde::Serialize;

use super::{Cluster, reach, servers_of};
use crate::args::Global;
use crate::failure::Failure;
use crate::output::{self, Form, count};
use checks::{Finding, Urgency};
use facts::Facts;

pub(super) use facts::{Known, reports};

#[derive(Serialize)]
struct Document<'a> {
    brokers: usize,
    findings: &'a [Finding],
}

pub(super) async fn run(global: &Global) -> Result<(), Failure> {
    let servers = servers_of(global)?;
    let admin = reach(&servers, global, false).await?.admin();
    let facts = facts::gather(&admin, &servers, global).await?;
    let findings = examine(&facts);
    let brokers = facts.brokers.len();
    match global.output {
        Form::Json => output::json("doctor", &Document { brokers, findings: &findings })?,
        _ => output::print(&text(&findings))?,
    }
    let urgent = findings.iter().filter(|finding| finding.urgency != Urgency::Note).count();
    if !global.quiet {
        eprintln!("looked at {}", count(brokers as u64, "broker"));
    }
    match urgent {
        0 => Ok(()),
        _ => Err(Failure::new(
            format!("{} to do", count(urgent as u64, "thing")),
            "begin with the first line above",
        )),
    }
}

/// Returns all findings as JSON.
pub(super) async fn findings(
    admin: &Admin,
    servers: &Cluster,
    global: &Global,
) -> Result<String, Failure> {
    let facts = facts::gather(admin, servers, global).await?;
    let (findings, brokers) = (examine(&facts), facts.brokers.len());
    let doctor = Document { brokers, findings: &findings };
    Ok(format!("{:#}\n", serde_json::json!({ "schema": output::SCHEMA, "doctor": doctor })))
}

/// Returns all findings, with those on this host if brokers run here.
fn examine(facts: &Facts) -> Vec<Finding> {
    let mut findings = checks::check(facts);
    findings.extend(facts.unready.findings());
    findings.extend(facts.controller.iter().flat_map(controller::findings));
    findings.extend(facts.detached.iter().map(slaves::Detached::finding));
    if facts.brokers.is_empty() {
        findings.push(Finding {
            urgency: Urgency::Critical,
            subject: "cluster".to_owned(),
            found: "no broker is connected to the name servers".to_owned(),
            advice: "start one with --namesrv, or `ringmq dev`, which runs both".to_owned(),
            runbook: Some("RingmqBrokerAway"),
        });
    }
    #[cfg(target_os = "linux")]
    findings.extend(host(facts));
    findings.sort_by_key(|finding| finding.urgency);
    findings
}

/// What `tune check` finds for the brokers whose data directories are here.
#[cfg(target_os = "linux")]
fn host(facts: &Facts) -> Vec<Finding> {
    use super::tune::{self, State};
    use crate::args::TuneCheck;

    let directories = facts.brokers.iter().map(|broker| broker.setting("data_dir"));
    let is_here = |directory: &&str| {
        !directory.is_empty() && std::path::Path::new(directory).join("ringmq.toml").exists()
    };
    let Some(directory) = directories.into_iter().find(is_here) else { return Vec::new() };
    let args = TuneCheck { dir: directory.into(), cpus: None, root: "/".into() };
    let checked = tune::check(&args).unwrap_or_default();
    let bad = checked.iter().filter(|finding| finding.state == State::Bad);
    let mut findings: Vec<Finding> = bad
        .map(|finding| Finding {
            urgency: Urgency::Warning,
            subject: "this host".to_owned(),
            found: format!("{}: {}", finding.check, finding.found),
            advice: finding.remedy.clone().unwrap_or_default(),
            runbook: None,
        })
        .collect();
    let slow = checked.iter().filter(|finding| finding.state == State::Warn).count();
    if slow > 0 {
        findings.push(Finding {
            urgency: Urgency::Note,
            subject: "this host".to_owned(),
            found: format!(
                "{} latency",
                if slow == 1 {
                    "1 setting costs".to_owned()
                } else {
                    format!("{slow} settings cost")
                }
            ),
            advice: format!("`ringmq tune check --dir {directory}` names them"),
            runbook: None,
        });
    }
    findings
}

/// Two lines for each finding: what it is, and what to do.
fn text(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "nothing needs attention\n".to_owned();
    }
    let lines = findings.iter().map(|finding| {
        let urgency = match finding.urgency {
            Urgency::Critical => "CRITICAL",
            Urgency::Warning => "WARNING",
            Urgency::Note => "note",
        };
        let more = finding.runbook.map_or_else(String::new, |at| format!(" (runbook: {at})"));
        format!(
            "{urgency:<8}  {}: {}\n          do: {}{more}\n",
            output::line(&finding.subject, 255),
            output::line(&finding.found, 1000),
            finding.advice
        )
    });
    lines.collect()
}
