//! What is stuck in the controller: name servers, rejected brokers, replica sets without a master.

use ringmq::ControllerStatus;

use super::super::controller::fault;
use super::checks::{Finding, Urgency};

/// A missing quorum is reported with the name servers that are unreachable. These are its causes.
pub(super) fn findings(status: &ControllerStatus) -> Vec<Finding> {
    let servers = status.servers.iter().filter_map(|server| {
        Some(Finding {
            urgency: Urgency::Warning,
            subject: format!("name server {}", server.number),
            found: server.fault.clone()?,
            advice: "correct this; until then it does not count for the quorum".to_owned(),
            runbook: Some("RingmqNoElections"),
        })
    });
    let rejected = status.rejected.iter().map(|why| Finding {
        urgency: Urgency::Warning,
        subject: "controller".to_owned(),
        found: format!("rejects a broker: {why}"),
        advice: "correct its settings or stop it; a broker that has just moved is accepted within \
                 seconds"
            .to_owned(),
        runbook: None,
    });
    // Without a leader, the entries may be stale, and no advice about them can be followed.
    let sets = status.sets.iter().filter(|_| status.leader.is_some()).filter_map(|set| {
        let (found, advice) = fault(set)?;
        let subject = set.name.clone();
        Some(Finding { urgency: Urgency::Critical, subject, found, advice, runbook: None })
    });
    servers.chain(rejected).chain(sets).collect()
}
