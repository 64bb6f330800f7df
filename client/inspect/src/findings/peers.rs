//! Findings on how brokers share definitions: who waits for whom, cluster names, and data formats.

use super::Urgency::{Note, Warning};
use super::{Finding, Kind, age};
use crate::cluster::{Health, Probe};
use crate::text::quoted;
use crate::thresholds::PEER_WAIT;
use std::collections::BTreeSet;

pub(super) fn check(health: &Health, found: &mut Vec<Finding>) {
    for probe in &health.probes {
        awaited(health, probe, found);
    }
    clusters(health, found);
    unfinalized(health, found);
}

fn awaited(health: &Health, probe: &Probe, found: &mut Vec<Finding>) {
    let Ok(report) = &probe.report else { return };
    for peer in &report.awaited {
        let advice = match health.master(peer) {
            None => format!(
                "start {peer}, or run `ringmq cluster forget {}` if it will not return",
                quoted(peer)
            ),
            Some(_) if report.waited < PEER_WAIT => continue,
            Some(_) => {
                "check the network between them, and that no slave runs an older release".to_owned()
            }
        };
        let text = format!(
            "it has waited {} for {peer}, which may have newer settings: retention waits for up to \
             deletion_grace, and filter functions may wait too",
            age(report.waited)
        );
        found.push(Finding::new(Kind::NotCaughtUp, Warning, &probe.status.broker, text, advice));
    }
}

fn clusters(health: &Health, found: &mut Vec<Finding>) {
    let names: BTreeSet<&str> = health.probes.iter().map(|it| &*it.status.cluster).collect();
    if names.len() > 1 {
        let text = format!(
            "the clusters {} share name servers: clients that select none send to and consume \
             from all of them",
            Vec::from_iter(names).join(", ")
        );
        let advice = "select one with --cluster-name or RINGMQ_CLUSTER_NAME";
        found.push(Finding::new(Kind::SeveralClusters, Note, "cluster", text, advice));
    }
}

/// Only once all brokers are upgraded.
fn unfinalized(health: &Health, found: &mut Vec<Finding>) {
    let state = |probe: &Probe| probe.report.as_ref().ok()?.is_finalized;
    let open = health.probes.iter().filter(|probe| state(probe) == Some(false));
    let names: BTreeSet<&str> = open.map(|probe| &*probe.status.broker).collect();
    if !names.is_empty() && health.probes.iter().all(|probe| state(probe).is_some()) {
        let text = format!(
            "the upgrade of {} is not finalized: a restart empties the trash, and can revert settings",
            Vec::from_iter(names).join(", ")
        );
        let advice = "run `ringmq cluster finalize` when you will not roll back to 0.3.0";
        found.push(Finding::new(Kind::NotFinalized, Note, "cluster", text, advice));
    }
}
