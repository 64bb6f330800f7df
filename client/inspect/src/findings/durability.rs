//! Findings on the settings of masters that weaken what an acknowledgement means, and on what an
//! upgrade changes about them.
//!
//! Invariant: they are notes. The operator has chosen these settings, so `ringmq doctor` succeeds.

use super::Urgency::Note;
use super::{Finding, FindingKind};
use crate::cluster::{BrokerReportSummary, ClusterHealth};

pub(super) fn check_settings(health: &ClusterHealth, findings: &mut Vec<Finding>) {
    for master in health.probes.iter().filter(|probe| probe.status.broker_id == 0) {
        let Ok(report) = &master.report else { continue };
        let set = master.status.broker.as_str();
        let online = health.probes.iter().filter(|probe| probe.status.broker == set).count();
        let offline = health.roster.offline.iter().filter(|it| it.replica_set == set).count();
        findings.extend(unsafe_settings(set, report, online + offline));
        findings.extend(upgrade_change(set, report, online + offline));
    }
}

fn unsafe_settings(set: &str, report: &BrokerReportSummary, replicas: usize) -> Vec<Finding> {
    let settings = &report.durability;
    let has_slaves = replicas > 1;
    let choices = [
        (
            has_slaves && settings.is_async_master,
            "role = \"async_master\": a failover can lose acknowledged messages",
            match settings.has_async_default {
                true => "set role = \"sync_master\", or upgrade and leave `role` unset",
                false => "remove the setting from each replica",
            },
        ),
        (
            has_slaves && !settings.is_async_master && settings.min_in_sync == 1,
            "min_in_sync = 1: while no slave is in sync, acknowledged messages have a single copy",
            "run three replicas, and remove the setting from each",
        ),
        (
            settings.stores_under_replicated && report.min_in_sync.is_some_and(|min| min > 1),
            "reject_under_replicated = false: with too few in-sync replicas, sends fail, but their \
             messages are delivered",
            "set it to true on each replica",
        ),
        (
            settings.has_async_flush,
            "flush = \"async\": a power loss can lose acknowledged messages",
            "remove the setting",
        ),
        (
            settings.skips_unrepaired,
            "skip_unrepaired = true: corrupt messages are skipped even if an offline replica has them",
            "remove the setting when the broker has started",
        ),
    ];
    let in_force = choices.into_iter().filter(|(is_in_force, ..)| *is_in_force);
    let note =
        |(_, text, advice)| Finding::new(FindingKind::UnsafeSetting, Note, set, text, advice);
    in_force.map(note).collect()
}

fn upgrade_change(set: &str, report: &BrokerReportSummary, replicas: usize) -> Option<Finding> {
    let settings = &report.durability;
    if !settings.has_async_default || replicas < 2 {
        return None;
    }
    let (text, advice) = if replicas <= settings.min_in_sync {
        (
            format!(
                "from 0.6.0 on, it rejects sends while one of its {replicas} replicas is offline or \
                 restarts"
            ),
            "before the upgrade, add a replica. Or accept a risk of loss: set min_in_sync = 1, or \
             role = \"async_master\", on each replica",
        )
    } else if settings.is_async_master {
        (
            "from 0.6.0 on, its master waits for the slaves before it acknowledges".to_owned(),
            "to stay asynchronous, set role = \"async_master\" on each replica",
        )
    } else {
        return None;
    };
    Some(Finding::new(FindingKind::UpgradeChange, Note, set, text, advice))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_upgrade_is_announced_only_where_it_changes_something() {
        let change = |has_async_default, is_async_master, replicas| {
            let mut report = BrokerReportSummary::default();
            report.durability.has_async_default = has_async_default;
            report.durability.is_async_master = is_async_master;
            report.durability.min_in_sync = 2;
            upgrade_change("a", &report, replicas).map(|it| it.found).unwrap_or_default()
        };
        assert!(change(true, true, 2).contains("rejects sends while one of its 2 replicas"));
        assert!(change(true, false, 2).contains("rejects sends"));
        assert!(change(true, true, 3).contains("waits for the slaves"));
        assert_eq!(
            [change(true, false, 3), change(true, true, 1), change(false, true, 2)],
            [""; 3]
        );
    }
}
