//! Findings on replica sets and controllers that would not survive the loss of one rack.
//!
//! Invariants:
//! - a cluster without any label has no such finding;
//! - a server whose rack is unknown counts as being in another rack. It has a finding of its own,
//!   as offline, unresponsive or unlabelled.

use super::Urgency::{Note, Warning};
use super::{Finding, FindingKind, broker_name, pluralize};
use crate::cluster::{BrokerProbe, ClusterHealth};
use ringmq::ControllerServer;
use std::collections::{BTreeMap, BTreeSet};

pub(super) fn check_racks(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    let servers = health.roster.controller.iter().flat_map(|status| &status.servers);
    let voters: Vec<_> = servers.filter(|server| !server.address.is_empty()).collect();
    if voters.iter().all(|it| it.rack.is_none())
        && health.probes.iter().all(|it| it.rack().is_none())
    {
        return;
    }
    let sets: BTreeSet<_> = health.probes.iter().map(|it| it.status.broker.as_str()).collect();
    findings.extend(sets.into_iter().filter_map(|set| replica_set_finding(health, set)));
    findings.extend(controller_finding(&voters));
    findings.extend(unlabelled_finding(&health.probes, &voters));
}

fn replica_set_finding(health: &ClusterHealth, set: &str) -> Option<Finding> {
    let online = health.probes.iter().filter(|probe| probe.status.broker == set);
    let offline = health.roster.offline.iter().filter(|broker| broker.replica_set == set);
    let racks: Vec<_> = online.map(BrokerProbe::rack).chain(offline.map(|_| None)).collect();
    let min_in_sync = health.master(set).and_then(|it| it.report.as_ref().ok()?.min_in_sync);
    let required = min_in_sync.unwrap_or(1).max(1);
    let (rack, left) = rack_leaving_too_few(&racks, required)?;
    let text = match left {
        0 => format!("all its replicas are in the rack {rack}"),
        _ => format!(
            "the loss of the rack {rack} would leave {}, and min_in_sync is {required}",
            pluralize(left as u64, "replica")
        ),
    };
    let advice = format!(
        "move or add replicas, so that it keeps at least {required} whichever rack is lost"
    );
    Some(Finding::new(FindingKind::Rack, Warning, set, text, advice))
}

fn controller_finding(voters: &[&ControllerServer]) -> Option<Finding> {
    let racks: Vec<_> = voters.iter().map(|server| server.rack.as_deref()).collect();
    let majority = racks.len() / 2 + 1;
    let (rack, left) = rack_leaving_too_few(&racks, majority)?;
    let text = format!(
        "the loss of the rack {rack} would leave {left} of its {} name servers, and it needs \
         {majority} to elect a master",
        racks.len()
    );
    let advice = "spread its name servers over at least three racks";
    Some(Finding::new(FindingKind::Rack, Warning, "controller", text, advice))
}

fn unlabelled_finding(probes: &[BrokerProbe], voters: &[&ControllerServer]) -> Option<Finding> {
    let brokers = probes.iter().filter(|it| it.report.is_ok() && it.rack().is_none());
    let brokers =
        brokers.map(|it| broker_name(&it.status.broker, it.status.broker_id.checked_sub(1)));
    let servers = voters.iter().filter(|it| it.answers && it.rack.is_none());
    let names: Vec<_> =
        brokers.chain(servers.map(|it| format!("name server {}", it.number))).collect();
    let text = format!("these servers have no rack, and are not checked: {}", names.join(", "));
    let advice = "give each the setting `rack`, and restart it";
    (!names.is_empty()).then(|| Finding::new(FindingKind::Rack, Note, "cluster", text, advice))
}

/// The rack with the most servers, and how many are outside it, if those are fewer than required.
/// A single server was never meant to survive anything.
fn rack_leaving_too_few<'a>(
    racks: &[Option<&'a str>],
    required: usize,
) -> Option<(&'a str, usize)> {
    let mut counts: BTreeMap<&str, usize> = BTreeMap::new();
    racks.iter().flatten().for_each(|rack| *counts.entry(rack).or_default() += 1);
    let remainders = counts.into_iter().map(|(rack, count)| (rack, racks.len() - count));
    remainders.min_by_key(|(_, left)| *left).filter(|(_, left)| racks.len() > 1 && *left < required)
}

#[cfg(test)]
mod tests {
    use super::rack_leaving_too_few;

    #[test]
    fn the_largest_rack_decides() {
        let [a, b, c] = ["a", "b", "c"].map(Some);
        assert_eq!(rack_leaving_too_few(&[a, b, c], 2), None);
        assert_eq!(rack_leaving_too_few(&[a, b, b], 2), Some(("b", 1)));
        assert_eq!(rack_leaving_too_few(&[a, b, b], 1), None);
        assert_eq!(rack_leaving_too_few(&[a, a], 1), Some(("a", 0)));
        assert_eq!(rack_leaving_too_few(&[a, b], 2), Some(("a", 1)));
        assert_eq!(rack_leaving_too_few(&[a, None, None], 2), None);
        assert_eq!(rack_leaving_too_few(&[a], 1), None);
    }
}
