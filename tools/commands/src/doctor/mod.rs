//! `doctor`: checks everything that may need attention.
//!
//! Invariants:
//! - it changes nothing;
//! - an unresponsive server does not hide the findings about the others.
//!
//! The rules that the dashboard applies too are in `ringmq-inspect`. Here are those that need the
//! command's own name servers or host, or a request for each topic.

mod access;
mod reports;
mod topics;

use futures_util::future::join_all;
use ringmq::{Admin, Client, ErrorKind};
use ringmq_args::GlobalOptions;
use ringmq_inspect::cause;
use ringmq_inspect::cluster::{ClusterInspector, ClusterSnapshot, InspectionMode};
use ringmq_inspect::findings::{self as rules, Finding, FindingKind, Urgency};
use ringmq_inspect::text::shell_quote;
use ringmq_inspect::thresholds::GROUP_LAG;
use ringmq_terminal::failure::{CommandError, error_chain};
use ringmq_terminal::output::{self, OutputFormat, count};
use serde::Serialize;

use super::cluster::permission_denied;
use super::fixed_topics::OrderedTopicSurvey;
use super::host_check::{HostCheck, HostCheckVerdict};
use super::{NameServerTarget, connect_name_servers, resolve_name_servers, resolve_tls};

pub(super) use reports::{ReportedBroker, fetch_reports};

/// The cause of lag is analysed for this many lagging groups, those with the oldest messages.
const EXPLAINED_GROUPS_MAX: usize = 10;

#[derive(Serialize)]
struct DoctorDocument<'a> {
    brokers: usize,
    findings: &'a [Finding],
}

pub(super) async fn run(check_host: HostCheck, global: &GlobalOptions) -> Result<(), CommandError> {
    let servers = resolve_name_servers(global)?;
    let admin = connect_name_servers(&servers, global, false).await?.admin();
    let (findings, brokers) = collect_findings(&admin, &servers, check_host, global).await?;
    match global.output {
        OutputFormat::Json => {
            output::json("doctor", &DoctorDocument { brokers, findings: &findings })?
        }
        _ => output::print(&format_findings(&findings))?,
    }
    let urgent = findings.iter().filter(|finding| finding.urgency != Urgency::Note).count();
    global.print_status(format_args!("looked at {}", count(brokers as u64, "broker")));
    match urgent {
        0 => Ok(()),
        _ => Err(CommandError::new(
            format!("{} to do", count(urgent as u64, "thing")),
            "begin with the first line above",
        )),
    }
}

/// Returns all findings as JSON.
pub(super) async fn findings_json(
    admin: &Admin,
    servers: &NameServerTarget,
    check_host: HostCheck,
    global: &GlobalOptions,
) -> Result<String, CommandError> {
    let (findings, brokers) = collect_findings(admin, servers, check_host, global).await?;
    let doctor = DoctorDocument { brokers, findings: &findings };
    Ok(format!("{:#}\n", serde_json::json!({ "schema": output::SCHEMA, "doctor": doctor })))
}

/// Returns all findings, the most urgent first, and the number of connected brokers.
async fn collect_findings(
    admin: &Admin,
    servers: &NameServerTarget,
    check_host: HostCheck,
    global: &GlobalOptions,
) -> Result<(Vec<Finding>, usize), CommandError> {
    let (cluster, name_servers, ordered, survivors, unready, gateways, unsafe_keys) = tokio::join!(
        snapshot_with_lag_causes(admin),
        name_server_findings(servers, global),
        OrderedTopicSurvey::collect(admin),
        super::trash::missed_deletion_findings(admin),
        access::find_gaps(admin),
        access::unsafe_gateway_findings(admin),
        admin.unsafe_name_server_settings()
    );
    let cluster = cluster?;
    let roster = &cluster.health.roster;
    if let Some(failure) =
        roster.controller_failure.as_ref().filter(|it| it.kind == ErrorKind::Denied)
    {
        return Err(permission_denied(failure));
    }
    let mut findings = name_servers?;
    findings.extend(rules::check_cluster(&cluster));
    findings.extend(rules::check_idle_capacity(&cluster.health));
    findings.extend(topics::ordered_topic_findings(&ordered, &findings));
    findings.extend(survivors);
    findings.extend(unready.findings());
    findings.extend(gateways);
    let broker_count = roster.connected.len() + roster.offline.len();
    let unsafe_keys = unsafe_keys.unwrap_or_default();
    findings
        .extend(unsafe_keys.iter().filter_map(|key| unsafe_name_server_note(key, broker_count)));
    findings.extend(host_findings(&cluster, check_host));
    findings.sort_by_key(|finding| finding.urgency);
    Ok((findings, roster.connected.len()))
}

/// Takes a snapshot of the cluster, with the causes of lag. A group whose cause cannot be found is
/// reported all the same.
async fn snapshot_with_lag_causes(admin: &Admin) -> ringmq::Result<ClusterSnapshot> {
    let mut cluster = ClusterInspector::new(InspectionMode::EverythingOnce)
        .snapshot(admin, true, GROUP_LAG)
        .await?;
    let lagging = cluster.groups.iter_mut().filter(|group| group.oldest > GROUP_LAG);
    let explaining = lagging.take(EXPLAINED_GROUPS_MAX).map(async |group| {
        group.cause = cause::explain_group_lag(admin, &group.name, GROUP_LAG).await.ok().flatten();
    });
    join_all(explaining).await;
    Ok(cluster)
}

/// Findings for unreachable name servers. Those behind a URL are not probed individually.
async fn name_server_findings(
    servers: &NameServerTarget,
    global: &GlobalOptions,
) -> Result<Vec<Finding>, CommandError> {
    if ringmq_addresses::is_url(&servers.addresses) {
        return Ok(Vec::new());
    }
    let tls = resolve_tls(global)?;
    let probes = ringmq_addresses::split(&servers.addresses).map(async |address| {
        let builder = Client::builder(address).tls(tls.clone()).connect_timeout(global.timeout);
        let reason = error_chain(&builder.connect().await.err()?);
        let text = format!("this name server is unreachable: {reason}");
        let advice = "restart it, or remove it from the name server list of clients and brokers";
        Some(Finding::new(FindingKind::NameServer, Urgency::Warning, address, text, advice))
    });
    Ok(join_all(probes).await.into_iter().flatten().collect())
}

/// The note on a setting that lets a name server forget brokers.
fn unsafe_name_server_note(key: &str, broker_count: usize) -> Option<Finding> {
    let text = match key {
        // The name server of `ringmq dev` has one broker, and no disk but that broker's.
        "data_dir" if broker_count > 1 => {
            "data_dir = \"\": after a restart, it does not know which brokers are offline, or have \
             started without their disks"
        }
        "remember_brokers" => {
            "remember_brokers is not \"forever\": after that time, nobody waits for the messages \
             and settings of an offline broker"
        }
        _ => return None,
    };
    let advice = "remove the setting from each name server";
    Some(Finding::new(FindingKind::UnsafeSetting, Urgency::Note, "name servers", text, advice))
}

/// What `tune check` finds for the brokers whose data directories are on this host.
fn host_findings(cluster: &ClusterSnapshot, check_host: HostCheck) -> Vec<Finding> {
    let reports = cluster.health.probes.iter().flat_map(|probe| &probe.report);
    let is_local = |directory: &&str| {
        !directory.is_empty() && std::path::Path::new(directory).join("ringmq.toml").exists()
    };
    let mut directories = reports.map(|report| report.data_dir.as_str());
    let Some(directory) = directories.find(is_local) else { return Vec::new() };
    let checked = check_host(directory.as_ref()).unwrap_or_default();
    let bad =
        checked.iter().filter(|finding| finding.state == HostCheckVerdict::Bad).map(|finding| {
            let text = format!("{}: {}", finding.check, finding.found);
            let advice = finding.remedy.clone().unwrap_or_default();
            Finding::new(FindingKind::Host, Urgency::Warning, "this host", text, advice)
        });
    let mut findings: Vec<Finding> = bad.collect();
    let slow = checked.iter().filter(|finding| finding.state == HostCheckVerdict::Warn).count();
    if slow > 0 {
        let verb = if slow == 1 { "costs" } else { "cost" };
        let text = format!("{} {verb} latency", count(slow as u64, "setting"));
        let advice = format!("`ringmq tune check --dir {}` names them", shell_quote(directory));
        findings.push(Finding::new(FindingKind::Host, Urgency::Note, "this host", text, advice));
    }
    findings
}

/// Two lines for each finding: what it is, and what to do.
fn format_findings(findings: &[Finding]) -> String {
    if findings.is_empty() {
        return "nothing needs attention\n".to_owned();
    }
    let lines = findings.iter().map(|finding| {
        let urgency = match finding.urgency {
            Urgency::Critical => "CRITICAL",
            Urgency::Warning => "WARNING",
            Urgency::Note => "note",
        };
        let runbook = finding.runbook.map_or_else(String::new, |at| format!(" (runbook: {at})"));
        format!(
            "{urgency:<8}  {}: {}\n          do: {}{runbook}\n",
            output::sanitize_line(&finding.subject, 255),
            output::sanitize_line(&finding.found, 1000),
            finding.advice
        )
    });
    lines.collect()
}
