//! Findings on the controller, on brokers that are offline, and on replica sets without a master.

use super::Urgency::{Critical, Note, Warning};
use super::{Finding, Kind, age, broker_name};
use crate::cluster::{Offline, Roster};
use crate::elections::fault;
use crate::text::quoted;
use crate::thresholds::ELECTION;
use ringmq::ControllerStatus;

const ELECTING_ADVICE: &str =
    "check again in a few seconds: if another replica is in sync, it becomes the master";

pub(super) fn check(roster: &Roster, found: &mut Vec<Finding>) {
    if let Some(failure) = &roster.controller_failure {
        let text = format!("its state is unknown: {}", failure.why);
        let advice = "`ringmq cluster controller` shows its name servers";
        found.push(Finding::new(Kind::Unknown, Warning, "controller", text, advice));
    }
    if let Some(status) = &roster.controller {
        controller(status, found);
    }
    found.extend(roster.offline.iter().map(|broker| offline(broker, roster)));
    for set in roster.without_master() {
        let is_reported = |finding: &Finding| {
            finding.subject == set && matches!(finding.kind, Kind::NoMaster | Kind::BrokerOffline)
        };
        if !found.iter().any(is_reported) {
            let advice = new_master(set, roster);
            found.push(Finding::new(Kind::NoMaster, Critical, set, "it has no master", advice));
        }
    }
    if roster.connected.is_empty() {
        let text = "no broker is connected to the name servers";
        let advice = "start one with --namesrv, or `ringmq dev`, which runs both";
        found.push(Finding::new(Kind::BrokerOffline, Critical, "cluster", text, advice));
    }
}

fn controller(status: &ControllerStatus, found: &mut Vec<Finding>) {
    if status.leader.is_none() {
        let text = "the controller has no quorum of name servers, so no master can be elected if \
                    one fails";
        let advice = "`ringmq cluster controller` shows which are missing or cannot commit: start \
                      or repair them";
        found.push(Finding::new(Kind::NoQuorum, Critical, "controller", text, advice));
    }
    for server in &status.servers {
        let Some(fault) = &server.fault else { continue };
        let name = format!("name server {}", server.number);
        let advice = "correct this; until then it does not count for the quorum";
        let finding = Finding::new(Kind::NameServer, Warning, &name, fault, advice);
        found.push(Finding { runbook: Kind::NoQuorum.alert(), ..finding });
    }
    for why in &status.rejected {
        let text = format!("rejects a broker: {why}");
        let advice = "correct its settings or stop it; a broker that has just moved is accepted \
                      within seconds";
        found.push(Finding::new(Kind::BrokerRejected, Warning, "controller", text, advice));
    }
    // Without a leader, the entries may be stale, and no advice about them can be followed.
    for set in status.sets.iter().filter(|_| status.leader.is_some()) {
        if let Some((text, advice)) = fault(set) {
            found.push(Finding::new(Kind::NoMaster, Critical, &set.name, text, advice));
        } else if set.loss_accepted {
            let text = "its master was elected with an accepted loss, and may be missing \
                        acknowledged messages";
            let advice = "send them again if you can; this note ends with the next election";
            found.push(Finding::new(Kind::LossAccepted, Note, &set.name, text, advice));
        }
    }
}

/// How a replica set with running replicas gets a master.
fn new_master(set: &str, roster: &Roster) -> String {
    match roster.entry(set) {
        Some(_) => "`ringmq cluster controller` shows what its election waits for".to_owned(),
        None => format!("`ringmq cluster promote {}` makes a slave the master", quoted(set)),
    }
}

fn offline(broker: &Offline, roster: &Roster) -> Finding {
    let (set, is_master) = (broker.set.as_str(), broker.number.is_none());
    let name = broker_name(set, broker.number);
    let urgency = if is_master { Critical } else { Warning };
    if broker.is_running {
        let text = "it is not registered with the name servers, but sent heartbeats to the \
                    controller a moment ago";
        let advice = "its log says whether it is starting, has just stopped, or is rejected";
        return Finding::new(Kind::BrokerOffline, urgency, &name, text, advice);
    }
    let text = match broker.absent {
        Some(absent) => format!("offline for {}", age(absent)),
        None => "offline since before the name servers started".to_owned(),
    };
    let has_replicas = roster.slaves(set).next().is_some()
        || roster.offline.iter().any(|other| other.set == set && other.is_running);
    let can_elect = roster.controller.as_ref().is_some_and(|status| status.leader.is_some());
    if is_master && has_replicas && can_elect && broker.absent.is_some_and(|it| it < ELECTION) {
        return Finding::new(Kind::BrokerOffline, Warning, &name, text, ELECTING_ADVICE);
    }
    let forget = |number: String| {
        let set = quoted(set);
        format!(
            "only if its data is lost for good, `ringmq cluster forget {set}{number}` removes it"
        )
    };
    let otherwise = match broker.number {
        None if has_replicas => new_master(set, roster),
        None => forget(String::new()),
        Some(number) => forget(format!(" --number {number}")),
    };
    let advice = format!(
        "start it again, its messages are still there; {otherwise}. If it runs or refuses to \
         start, its log says why"
    );
    Finding::new(Kind::BrokerOffline, urgency, &name, text, advice)
}
