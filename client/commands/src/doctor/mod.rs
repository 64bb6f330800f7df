//! `doctor`: one look at everything that may need attention.
//!
//! Invariants:
//! - it changes nothing;
//! - one server that does not respond hides nothing of the others.
//!
//! The rules that the dashboard applies too are in `ringmq-inspect`. Here are those that need the
//! command's own name servers or host, or a request for each topic.

mod access;
mod reports;
mod topics;

use futures_util::future::join_all;
use ringmq::{Admin, Client, ErrorKind};
use ringmq_args::Global;
use ringmq_inspect::cause;
use ringmq_inspect::cluster::{Looker, Purpose, Snapshot};
use ringmq_inspect::findings::{self as rules, Finding, Kind, Urgency};
use ringmq_inspect::text::quoted;
use ringmq_inspect::thresholds::GROUP_LAG;
use ringmq_terminal::failure::{Failure, chain};
use ringmq_terminal::output::{self, Form, count};
use serde::Serialize;

use super::cluster::denied;
use super::fixed::Survey;
use super::host_check::{HostCheck, State};
use super::{Cluster, reach, servers_of, tls_of};

pub(super) use reports::{Known, reports};

/// The cause is looked for in this many lagging groups, those with the oldest messages.
const CAUSES_MAX: usize = 10;

#[derive(Serialize)]
struct Document<'a> {
    brokers: usize,
    findings: &'a [Finding],
}

pub(super) async fn run(check_host: HostCheck, global: &Global) -> Result<(), Failure> {
    let servers = servers_of(global)?;
    let admin = reach(&servers, global, false).await?.admin();
    let (findings, brokers) = examine(&admin, &servers, check_host, global).await?;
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
    check_host: HostCheck,
    global: &Global,
) -> Result<String, Failure> {
    let (findings, brokers) = examine(admin, servers, check_host, global).await?;
    let doctor = Document { brokers, findings: &findings };
    Ok(format!("{:#}\n", serde_json::json!({ "schema": output::SCHEMA, "doctor": doctor })))
}

/// Returns all findings, the most urgent first, and the number of connected brokers.
async fn examine(
    admin: &Admin,
    servers: &Cluster,
    check_host: HostCheck,
    global: &Global,
) -> Result<(Vec<Finding>, usize), Failure> {
    let (cluster, name_servers, ordered, survivors, unready) = tokio::join!(
        look(admin),
        name_servers(servers, global),
        Survey::of(admin),
        super::trash::surviving_topics(admin),
        access::unready(admin)
    );
    let cluster = cluster?;
    let roster = &cluster.health.roster;
    if let Some(failure) =
        roster.controller_failure.as_ref().filter(|it| it.kind == ErrorKind::Denied)
    {
        return Err(denied(failure));
    }
    let mut findings = name_servers?;
    findings.extend(rules::of_cluster(&cluster));
    let is_upgrading = findings.iter().any(|finding| finding.kind == Kind::Versions);
    findings.extend(topics::findings(&ordered, is_upgrading));
    findings.extend(survivors);
    findings.extend(unready.findings());
    findings.extend(host(&cluster, check_host));
    findings.sort_by_key(|finding| finding.urgency);
    Ok((findings, roster.connected.len()))
}

/// The cluster, with the causes of lag. A group whose cause cannot be found is reported all the same.
async fn look(admin: &Admin) -> ringmq::Result<Snapshot> {
    let mut cluster = Looker::new(Purpose::Check).look(admin, true, GROUP_LAG).await?;
    let lagging = cluster.groups.iter_mut().filter(|group| group.oldest > GROUP_LAG);
    let explaining = lagging.take(CAUSES_MAX).map(async |group| {
        group.cause = cause::explain(admin, &group.name, GROUP_LAG).await.ok().flatten();
    });
    join_all(explaining).await;
    Ok(cluster)
}

/// Name servers that are unreachable. Those behind a URL are not asked one by one.
async fn name_servers(servers: &Cluster, global: &Global) -> Result<Vec<Finding>, Failure> {
    if ringmq_addresses::is_url(&servers.named) {
        return Ok(Vec::new());
    }
    let tls = tls_of(global)?;
    let asking = ringmq_addresses::split(&servers.named).map(async |address| {
        let builder = Client::builder(address).tls(tls.clone()).connect_timeout(global.timeout);
        let why = chain(&builder.connect().await.err()?);
        let text = format!("this name server is unreachable: {why}");
        let advice = "restart it, or remove it from the name server list of clients and brokers";
        Some(Finding::new(Kind::NameServer, Urgency::Warning, address, text, advice))
    });
    Ok(join_all(asking).await.into_iter().flatten().collect())
}

/// What `tune check` finds for the brokers whose data directories are here.
fn host(cluster: &Snapshot, check_host: HostCheck) -> Vec<Finding> {
    let reports = cluster.health.probes.iter().flat_map(|probe| &probe.report);
    let is_here = |directory: &&str| {
        !directory.is_empty() && std::path::Path::new(directory).join("ringmq.toml").exists()
    };
    let mut directories = reports.map(|report| report.data_dir.as_str());
    let Some(directory) = directories.find(is_here) else { return Vec::new() };
    let checked = check_host(directory.as_ref()).unwrap_or_default();
    let bad = checked.iter().filter(|finding| finding.state == State::Bad).map(|finding| {
        let text = format!("{}: {}", finding.check, finding.found);
        let advice = finding.remedy.clone().unwrap_or_default();
        Finding::new(Kind::Host, Urgency::Warning, "this host", text, advice)
    });
    let mut findings: Vec<Finding> = bad.collect();
    let slow = checked.iter().filter(|finding| finding.state == State::Warn).count();
    if slow > 0 {
        let verb = if slow == 1 { "costs" } else { "cost" };
        let text = format!("{} {verb} latency", count(slow as u64, "setting"));
        let advice = format!("`ringmq tune check --dir {}` names them", quoted(directory));
        findings.push(Finding::new(Kind::Host, Urgency::Note, "this host", text, advice));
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
