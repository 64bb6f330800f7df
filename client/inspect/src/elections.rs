//! Why a replica set with a controller has no master, and what helps.

use crate::text::shell_quote;
use crate::thresholds::REPLICA_HEARTBEAT_TIMEOUT;
use ringmq::{BrokerSetStatus, ReplicaStatus};

/// Whether a replica sends no heartbeats.
pub fn is_unreachable(replica: &ReplicaStatus) -> bool {
    replica.idle.is_none_or(|idle| idle > REPLICA_HEARTBEAT_TIMEOUT)
}

/// Why a replica set has no working master, and advice for the operator.
pub fn master_fault_and_advice(set: &BrokerSetStatus) -> Option<(String, String)> {
    let (fault, advice) = diagnose(set)?;
    let offline = set.replicas.iter().filter(|replica| is_unreachable(replica));
    Some((fault, add_loss_warning(advice, offline.map(|replica| replica.number))))
}

/// Adds a warning to advice that accepts a loss: even an out-of-sync offline replica may have more
/// messages than the running ones.
fn add_loss_warning(advice: String, offline: impl Iterator<Item = u32>) -> String {
    let offline: Vec<String> = offline.map(|number| number.to_string()).collect();
    if offline.is_empty() || !advice.contains("--accept-loss") {
        return advice;
    }
    format!(
        "{advice}. Before you accept a loss, start every offline replica that still has its data \
         ({}): messages that only they have would be destroyed",
        offline.join(", ")
    )
}

fn diagnose(set: &BrokerSetStatus) -> Option<(String, String)> {
    if set.electing.is_some() || !set.rivals.is_empty() {
        return diagnose_stuck_election(set);
    }
    let Some(master) = set.replicas.iter().find(|replica| Some(replica.number) == set.master)
    else {
        return diagnose_no_master(set);
    };
    let problem = if !master.in_sync {
        "its master has a different data directory"
    } else if is_unreachable(master) {
        "its master is unreachable"
    } else {
        return None;
    };
    let name = shell_quote(&set.name);
    let others = set.replicas.iter().filter(|other| other.in_sync && other.number != master.number);
    let (offline, online): (Vec<_>, Vec<_>) = others.partition(|other| is_unreachable(other));
    if let Some(other) = online.first() {
        let fault = format!("{problem}, and replica {} can become the master", other.number);
        let advice = format!(
            "wait for the election; if none begins, `ringmq cluster failover {name} --to {}` \
             starts one",
            other.number
        );
        return Some((fault, advice));
    }
    let without = format!("`ringmq cluster failover {name} --accept-loss` continues without");
    let Some(other) = offline.first() else {
        let advice = format!("start the previous master with its data; {without} it");
        return Some((format!("{problem}, and no other broker is in sync"), advice));
    };
    let number = other.number;
    let more = offline.len() - 1;
    let others = if more > 0 { format!(" (and {more} more)") } else { String::new() };
    let fault =
        format!("{problem}, and replica {number}{others}, which is in sync, is unreachable");
    Some((fault, format!("start one of them with its data; {without} them")))
}

/// Diagnoses an election that no broker can currently win.
fn diagnose_stuck_election(set: &BrokerSetStatus) -> Option<(String, String)> {
    let name = shell_quote(&set.name);
    if !set.rivals.is_empty() {
        let advice = format!(
            "`ringmq cluster failover {name} --to N` chooses one; the others then need an empty \
             data directory"
        );
        return Some(("two brokers claim to be its master".to_owned(), advice));
    }
    if let Some((fault, advice)) = set.obstacle.as_ref().and_then(|text| text.split_once(": ")) {
        return Some((format!("it has no master: {fault}"), advice.to_owned()));
    }
    let mut members = set.replicas.iter().filter(|replica| replica.in_sync);
    if members.any(|member| !is_unreachable(member)) {
        return None;
    }
    let numbers = set.replicas.iter().filter(|replica| replica.in_sync);
    let numbers =
        numbers.map(|replica| replica.number.to_string()).collect::<Vec<_>>().join(" or ");
    let without = format!("`ringmq cluster failover {name} --accept-loss`");
    Some(match numbers.is_empty() {
        true => (
            "it has no master: no broker has the latest data of the replica set".to_owned(),
            format!("after a restore, {without} elects a master from the restored data"),
        ),
        false => (
            format!("it has no master, and waits for replica {numbers}"),
            format!("start it with its data; {without} continues without it"),
        ),
    })
}

/// Diagnoses a replica set in which no broker claims to be master: the controller is new, and all
/// of them were slaves.
fn diagnose_no_master(set: &BrokerSetStatus) -> Option<(String, String)> {
    let online = set.replicas.iter().filter(|replica| !is_unreachable(replica));
    let longest = online.max_by_key(|replica| replica.log_end)?;
    let name = shell_quote(&set.name);
    let number = longest.number;
    let fault = format!("it has no master; replica {number} has the longest log");
    let advice = format!(
        "if all of its brokers run, `ringmq cluster failover {name} --to {number} --accept-loss`"
    );
    Some((fault, advice))
}

#[cfg(test)]
mod tests {
    use super::add_loss_warning;

    #[test]
    fn advice_to_accept_a_loss_names_the_offline_replicas() {
        let warned = |advice: &str, offline: &[u32]| {
            add_loss_warning(advice.into(), offline.iter().copied())
        };
        assert!(warned("--accept-loss", &[1, 2]).contains("still has its data (1, 2)"));
        assert_eq!([warned("--accept-loss", &[]), warned("wait", &[1])], ["--accept-loss", "wait"]);
    }
}
