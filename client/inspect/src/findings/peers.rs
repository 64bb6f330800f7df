//! Findings on how brokers share definitions: who waits for whom, cluster names, and data formats.

use super::Urgency::{Note, Warning};
use super::{Finding, FindingKind, age};
use crate::cluster::{BrokerProbe, ClusterHealth};
use crate::text::shell_quote;
use crate::thresholds::PEER_WAIT;
use std::collections::BTreeSet;

/// Reports brokers that wait for the definitions of others, clusters that share name servers, and
/// an unfinalized upgrade.
pub(super) fn check_metadata_sync_and_upgrade(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    for probe in &health.probes {
        check_pending_metadata_sync(health, probe, findings);
    }
    check_cluster_names(health, findings);
    check_upgrade_finalized(health, findings);
}

fn check_pending_metadata_sync(
    health: &ClusterHealth,
    probe: &BrokerProbe,
    findings: &mut Vec<Finding>,
) {
    let Ok(report) = &probe.report else { return };
    for peer in &report.awaited_peers {
        let advice = match health.master(peer) {
            None => format!(
                "start {peer}, or run `ringmq cluster forget {}` if it will not return",
                shell_quote(peer)
            ),
            Some(_) if report.peer_wait_time < PEER_WAIT => continue,
            Some(_) => {
                "check the network between them, and that no slave runs an older release".to_owned()
            }
        };
        let text = format!(
            "it has waited {} for {peer}, which may have newer settings: until then it expires nothing, \
             and filter functions may wait too. After a restore or another loss, it also rejects sends",
            age(report.peer_wait_time)
        );
        findings.push(Finding::new(
            FindingKind::NotCaughtUp,
            Warning,
            &probe.status.broker,
            text,
            advice,
        ));
    }
}

fn check_cluster_names(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let names: BTreeSet<&str> = health.probes.iter().map(|it| &*it.status.cluster).collect();
    if names.len() > 1 {
        let text = format!(
            "the clusters {} share name servers: clients that select none send to and consume \
             from all of them",
            Vec::from_iter(names).join(", ")
        );
        let advice = "select one with --cluster-name or RINGMQ_CLUSTER_NAME";
        findings.push(Finding::new(FindingKind::SeveralClusters, Note, "cluster", text, advice));
    }
}

/// Reports an unfinalized upgrade, but only once all brokers are upgraded.
fn check_upgrade_finalized(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let state = |probe: &BrokerProbe| probe.report.as_ref().ok()?.is_upgrade_finalized;
    let open = health.probes.iter().filter(|probe| state(probe) == Some(false));
    let names: BTreeSet<&str> = open.map(|probe| &*probe.status.broker).collect();
    if !names.is_empty() && health.probes.iter().all(|probe| state(probe).is_some()) {
        let names = Vec::from_iter(names).join(", ");
        let text = format!(
            "the upgrade of {names} is not finalized: a new broker reorders message groups, and a \
             restore reuses offsets"
        );
        let advice = "run `ringmq cluster finalize` when you will not roll back";
        findings.push(Finding::new(FindingKind::NotFinalized, Note, "cluster", text, advice));
    }
}
