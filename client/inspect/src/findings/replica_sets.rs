//! Findings on the controller, on brokers that are offline, and on replica sets without a master.

use super::Urgency::{Critical, Note, Warning};
use super::brokers::different_directory_text;
use super::{Finding, FindingKind, age, broker_name};
use crate::cluster::{BrokerRoster, OfflineBroker};
use crate::elections::master_fault_and_advice;
use crate::text::shell_quote;
use crate::thresholds::ELECTION_TIME_MAX;
use ringmq::ControllerStatus;

const ELECTING_ADVICE: &str =
    "check again in a few seconds: if another replica is in sync, it becomes the master";
const NO_QUORUM_ADVICE: &str =
    "brokers wait for the controller: `ringmq cluster controller` shows why it has no quorum";

pub(super) fn check_availability(roster: &BrokerRoster, findings: &mut Vec<Finding>) {
    if let Some(failure) = &roster.controller_failure {
        let text = format!("its state is unknown: {}", failure.reason);
        let advice = "`ringmq cluster controller` shows its name servers";
        findings.push(Finding::new(FindingKind::Unknown, Warning, "controller", text, advice));
    }
    if let Some(status) = &roster.controller {
        check_controller(status, findings);
    }
    findings.extend(roster.offline.iter().map(|broker| offline_finding(broker, roster)));
    for set in roster.sets_without_master() {
        let is_reported = |finding: &Finding| {
            finding.subject == set
                && matches!(
                    finding.kind,
                    FindingKind::NoMaster | FindingKind::BrokerOffline | FindingKind::MessagesLost
                )
        };
        if !findings.iter().any(is_reported) {
            let advice = new_master_advice(set, roster);
            findings.push(Finding::new(
                FindingKind::NoMaster,
                Critical,
                set,
                "it has no master",
                advice,
            ));
        }
    }
    if roster.connected.is_empty() && roster.offline.iter().all(|it| it.unconfirmed().is_none()) {
        let text = "no broker is connected to the name servers";
        let advice = match lacks_quorum(roster) {
            true => NO_QUORUM_ADVICE,
            false => "start one with --namesrv, or `ringmq dev`, which runs both",
        };
        findings.push(Finding::new(FindingKind::BrokerOffline, Critical, "cluster", text, advice));
    }
}

fn check_controller(status: &ControllerStatus, findings: &mut Vec<Finding>) {
    if status.leader.is_none() {
        let text = "the controller has no quorum of name servers, so no master can be elected if \
                    one fails";
        let advice = "`ringmq cluster controller` shows which are missing or cannot commit: start \
                      or repair them";
        findings.push(Finding::new(FindingKind::NoQuorum, Critical, "controller", text, advice));
    }
    for server in &status.servers {
        let name = format!("name server {}", server.number);
        if let Some(text) = &server.warning {
            let advice = "repair its disk or its network, before another name server fails";
            findings.push(Finding::new(FindingKind::NameServer, Warning, &name, text, advice));
        }
        let Some(fault) = &server.fault else { continue };
        let advice = "correct this; until then it does not count for the quorum";
        let finding = Finding::new(FindingKind::NameServer, Warning, &name, fault, advice);
        findings
            .push(Finding { runbook: FindingKind::NoQuorum.prometheus_alert_name(), ..finding });
    }
    for reason in &status.rejected {
        let text = format!("rejects a broker: {reason}");
        let advice = "correct its settings or stop it; a broker that has just moved is accepted \
                      within seconds";
        findings.push(Finding::new(
            FindingKind::BrokerRejected,
            Warning,
            "controller",
            text,
            advice,
        ));
    }
    // Without a leader, the entries may be stale, and no advice about them can be followed.
    for set in status.sets.iter().filter(|_| status.leader.is_some()) {
        if let Some((text, advice)) = master_fault_and_advice(set) {
            findings.push(Finding::new(FindingKind::NoMaster, Critical, &set.name, text, advice));
        } else if set.loss_accepted {
            let text = "its master was elected with an accepted loss, and may be missing \
                        acknowledged messages";
            let advice = "send them again if you can; this note ends with the next election";
            findings.push(Finding::new(FindingKind::LossAccepted, Note, &set.name, text, advice));
        }
    }
}

fn lacks_quorum(roster: &BrokerRoster) -> bool {
    roster.controller.as_ref().is_some_and(|status| status.leader.is_none())
}

/// How a replica set with running replicas gets a master.
fn new_master_advice(set: &str, roster: &BrokerRoster) -> String {
    match roster.controller_entry(set) {
        _ if lacks_quorum(roster) => NO_QUORUM_ADVICE.to_owned(),
        Some(_) => "`ringmq cluster controller` shows what its election waits for".to_owned(),
        None => format!("`ringmq cluster promote {}` makes a slave the master", shell_quote(set)),
    }
}

fn offline_finding(broker: &OfflineBroker, roster: &BrokerRoster) -> Finding {
    let set = broker.replica_set.as_str();
    let is_master = broker.slave_number.is_none();
    let name = broker_name(set, broker.slave_number);
    let urgency = if is_master { Critical } else { Warning };
    if let Some(status) = broker.unconfirmed() {
        return unconfirmed_finding(set, status.topics_lost, roster);
    }
    if let Some(reason) = broker.last_registration.as_ref().and_then(|it| it.waits_for.as_ref()) {
        let text = "it runs, but waits for another replica before it serves";
        return Finding::new(FindingKind::BrokerOffline, urgency, &name, text, reason);
    }
    if broker.heartbeats_to_controller {
        let text = "it is not registered with the name servers, but sent heartbeats to the \
                    controller a moment ago";
        let advice = "its log says whether it is starting, has just stopped, or is rejected";
        return Finding::new(FindingKind::BrokerOffline, urgency, &name, text, advice);
    }
    let text = match broker.offline_for {
        Some(absent) => format!("offline for {}", age(absent)),
        None => "offline since before the name servers started".to_owned(),
    };
    let has_replicas = roster.slaves(set).next().is_some()
        || roster
            .offline
            .iter()
            .any(|other| other.replica_set == set && other.heartbeats_to_controller);
    let can_elect = roster.controller.as_ref().is_some_and(|status| status.leader.is_some());
    if is_master
        && has_replicas
        && can_elect
        && broker.offline_for.is_some_and(|it| it < ELECTION_TIME_MAX)
    {
        return Finding::new(FindingKind::BrokerOffline, Warning, &name, text, ELECTING_ADVICE);
    }
    let forget = |number: String| {
        let set = shell_quote(set);
        format!(
            "only if its data is lost for good, `ringmq cluster forget {set}{number}` removes it"
        )
    };
    let otherwise = match broker.slave_number {
        None if has_replicas => new_master_advice(set, roster),
        None => forget(String::new()),
        Some(number) => forget(format!(" --number {number}")),
    };
    let advice = format!(
        "start it again, its messages are still there; {otherwise}. If it runs or refuses to \
         start, its log says why: it may still be recovering, or its disk may not be mounted"
    );
    Finding::new(FindingKind::BrokerOffline, urgency, &name, text, advice)
}

/// The finding for a master that runs with another data directory than its own.
fn unconfirmed_finding(set: &str, topics_lost: u32, roster: &BrokerRoster) -> Finding {
    let text = format!("it {}, so it serves nothing", different_directory_text(topics_lost));
    // To forget the name would give up the messages that the slaves have.
    let has_slaves = roster.slaves(set).next().is_some()
        || roster.offline.iter().any(|it| it.replica_set == set && it.slave_number.is_some());
    let otherwise = if has_slaves {
        format!("stop it and start its slaves; {}", new_master_advice(set, roster))
    } else {
        format!("`ringmq cluster forget {} --force` confirms this one", shell_quote(set))
    };
    let advice = format!(
        "its disk may not be mounted: restart it with its own data directory. If that is lost for \
         good, {otherwise}"
    );
    Finding::new(FindingKind::MessagesLost, Critical, set, text, advice)
}
