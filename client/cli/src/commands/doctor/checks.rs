//! What of the facts needs attention, how urgent it is, and what to do.

use std::collections::BTreeMap;
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use serde::Serialize;

use super::super::fixed;
use super::facts::{Facts, Known};
use crate::output::{age, bytes, count};
use crate::thresholds::{
    CERTIFICATE_DAYS, CLOCK_WRONG_MS, GROUP_LATE_S, SLAVE_BEHIND_S, WATERMARKS_FREE,
};

/// Dead letters older than this were seen by somebody, or will not be missed.
const LETTERS_NEW: Duration = Duration::from_secs(24 * 3600);

/// How soon something is to be done. The first comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Urgency {
    /// Messages are refused, or may be lost.
    Critical,
    /// It becomes critical, or users notice it.
    Warning,
    /// Good to know.
    Note,
}

/// Something that was found.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub(crate) struct Finding {
    pub(crate) urgency: Urgency,
    /// The server, group or host that it is about.
    pub(crate) subject: String,
    pub(crate) found: String,
    pub(crate) advice: String,
    /// The heading in docs/runbook.md that says more.
    pub(crate) runbook: Option<&'static str>,
}

/// Collects findings.
#[derive(Default)]
struct Findings(Vec<Finding>);

impl Findings {
    fn add(
        &mut self,
        urgency: Urgency,
        subject: &str,
        found: impl Into<String>,
        advice: impl Into<String>,
        runbook: impl Into<Option<&'static str>>,
    ) {
        let (found, advice, runbook) = (found.into(), advice.into(), runbook.into());
        self.0.push(Finding { urgency, subject: subject.to_owned(), found, advice, runbook });
    }
}

use Urgency::{Critical, Note, Warning};

/// Returns what needs attention, the most urgent first.
pub(crate) fn check(facts: &Facts) -> Vec<Finding> {
    let mut found = Findings::default();
    name_servers(facts, &mut found);
    away(facts, &mut found);
    for broker in &facts.brokers {
        let name = match broker.status.broker_id {
            0 => broker.status.broker.clone(),
            slave => format!("{} (slave {})", broker.status.broker, slave - 1),
        };
        match &broker.report {
            // `versions` names it.
            Err(_) if broker.is_too_old => {}
            Err(why) => found.add(
                Critical,
                &name,
                format!("does not report its status: {why}"),
                "check its log",
                "RingmqBrokerAway",
            ),
            Ok(report) => {
                clock(&name, report.clock_ahead_ms, report.took_ms, &mut found);
                let expiry_s = broker.figures.max("ringmq_certificate_expiry_seconds");
                certificate(&name, expiry_s, &mut found);
                writes(&name, broker, &mut found);
                disk(&name, broker, facts, &mut found);
                copies(&name, broker, &mut found);
            }
        }
    }
    versions(facts, &mut found);
    ordered_topics(facts, &mut found);
    groups(facts, &mut found);
    let mut found = found.0;
    found.sort_by_key(|finding| finding.urgency);
    found
}

fn name_servers(facts: &Facts, found: &mut Findings) {
    for (address, why) in &facts.silent_name_servers {
        let advice = "restart it, or remove it from the name server list of clients and brokers";
        found.add(
            Warning,
            address,
            format!("this name server is unreachable: {why}"),
            advice,
            None,
        );
    }
    if facts.has_elections == Some(false) {
        found.add(
            Critical,
            "controller",
            "the controller has no quorum of name servers, so no master can be elected if one \
             fails",
            "`ringmq cluster controller` shows which are missing or cannot commit: start or \
             repair them",
            "RingmqNoElections",
        );
    }
}

/// An election takes less.
const ELECTION: Duration = Duration::from_secs(5);

fn away(facts: &Facts, found: &mut Findings) {
    for broker in &facts.away {
        let (urgency, name) = match broker.broker_id {
            0 => (Critical, broker.broker.clone()),
            slave => (Warning, format!("{} (slave {})", broker.broker, slave - 1)),
        };
        let text = format!("offline for {}", age(broker.idle));
        let is_electing = facts.has_elections == Some(true) && broker.idle < ELECTION;
        if broker.broker_id == 0 && is_electing {
            let advice = "check again in a few seconds: if another replica is in sync, it becomes \
                          the master";
            found.add(Warning, &name, text, advice, "RingmqBrokerAway");
            continue;
        }
        // A slave is one replica of a set that stays.
        let which = match (broker.broker_id, facts.has_elections) {
            (0, _) => Some(broker.broker.clone()),
            (slave, Some(_)) => Some(format!("{} --number {}", broker.broker, slave - 1)),
            (_, None) => None,
        };
        let forget = which.map(|which| {
            format!(
                "; only if its data is lost for good, `ringmq cluster forget {which}` removes it"
            )
        });
        let advice = format!(
            "start it again, its messages are still there{}. If it runs, its log says what it waits for",
            forget.unwrap_or_default()
        );
        found.add(urgency, &name, text, advice, "RingmqBrokerAway");
    }
}

fn clock(name: &str, ahead_ms: i64, took_ms: u64, found: &mut Findings) {
    let surely_ms = ahead_ms.abs() - i64::try_from(took_ms / 2).unwrap_or(i64::MAX);
    if surely_ms > CLOCK_WRONG_MS {
        let by = age(Duration::from_millis(ahead_ms.unsigned_abs()));
        let side = if ahead_ms > 0 { "ahead of" } else { "behind" };
        found.add(
            Warning,
            name,
            format!("its clock is {by} {side} the local clock"),
            "synchronise the clocks of all hosts, as with chrony: delays and retention depend on \
             them",
            None,
        );
    }
}

fn certificate(name: &str, expiry_s: f64, found: &mut Findings) {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
    let left_s = expiry_s - now;
    if expiry_s > 0.0 && left_s < (CERTIFICATE_DAYS * 86_400) as f64 {
        let (urgency, text) = match left_s > 0.0 {
            true => (Warning, format!("expires in {}", age(Duration::from_secs(left_s as u64)))),
            false => (Critical, "has expired".to_owned()),
        };
        let advice = "renew it: see docs/operating/tls.md";
        let text = format!("its certificate {text}");
        found.add(urgency, name, text, advice, "RingmqCertificateExpires");
    }
}

fn writes(name: &str, broker: &Known, found: &mut Findings) {
    let figures = &broker.figures;
    if figures.sum("ringmq_shard_failed") > 0.0 {
        found.add(
            Critical,
            name,
            "a shard has stopped writing after a disk error",
            "look at its log and the disk, then restart the broker",
            "RingmqStopped",
        );
    } else if figures.sum("ringmq_shard_refuses_messages") > 0.0 {
        let advice =
            "`ringmq cluster status` says why: free space on its disk, or start its slaves";
        found.add(Critical, name, "rejects all messages", advice, "RingmqRefusesMessages");
    }
    let damaged = figures.sum("ringmq_unrepaired_bytes") as u64;
    if damaged > 0 {
        found.add(
            Critical,
            name,
            format!("{} of its log are corrupt, and no other broker has them", bytes(damaged)),
            "`ringmq log verify DIR` on its host names the messages",
            "RingmqDamage",
        );
    }
    let set_back = figures.sum("ringmq_queues_set_back_total") as u64;
    if set_back > 0 {
        found.add(
            Warning,
            name,
            format!("it lost the newest messages of {}", count(set_back, "queue")),
            "its data directory is out of date: start it with the right one, if that exists",
            None,
        );
    }
    if figures.sum("ringmq_drained") > 0.0 {
        let advice =
            format!("`ringmq cluster undrain {}` returns it to service", broker.status.broker);
        found.add(
            Note,
            name,
            "drained: it accepts no new messages, except of fixed and compacted topics",
            advice,
            None,
        );
    }
}

fn disk(name: &str, broker: &Known, facts: &Facts, found: &mut Findings) {
    let ((free, least), set) = (broker.room(), &broker.status.broker);
    if broker.status.broker_id > 0 {
        if let Some(why) = broker.lacks_room() {
            let advice = "free disk space there: it resumes automatically. Until then it cannot \
                          become the master";
            found.add(Critical, name, why, advice, "RingmqDiskNearlyFull");
        }
        return;
    }
    if free >= least * WATERMARKS_FREE {
        return;
    }
    let text =
        format!("{} of its disk are free; below {} it rejects messages", bytes(free), bytes(least));
    let mut advice = format!(
        "delete unneeded files there, or shorten the retention: `ringmq config set {set} \
         retention=24h`"
    );
    let has_room = |other: &&Known| {
        let (free, least) = other.room();
        other.status.broker == *set && other.status.broker_id > 0 && free > least
    };
    if free < least && facts.brokers.iter().any(|other| has_room(&other)) {
        let lead = match facts.has_elections {
            Some(_) => format!("`ringmq cluster failover {set}`"),
            None => format!("`ringmq cluster demote {set}`, then `ringmq cluster promote {set}`"),
        };
        advice = format!("{lead}: a slave with free space becomes the master. Then {advice}");
    }
    let urgency = if free < least { Critical } else { Warning };
    found.add(urgency, name, text, advice, "RingmqDiskNearlyFull");
}

fn copies(name: &str, broker: &Known, found: &mut Findings) {
    let figures = &broker.figures;
    if broker.status.broker_id > 0 {
        return;
    }
    let wanted = broker.setting("min_in_sync").parse().unwrap_or(0.0);
    let copies = figures.min("ringmq_in_sync_replicas").unwrap_or(wanted);
    if broker.setting("role") == "sync_master" && copies < wanted {
        found.add(
            Critical,
            name,
            format!("only {} of the required {wanted} replicas are in sync", copies),
            "start its slaves; `ringmq cluster status` shows how far behind they are",
            "RingmqTooFewCopies",
        );
    }
    let behind = figures.max("ringmq_replica_lag_seconds") as u64;
    if behind > SLAVE_BEHIND_S {
        let text = format!("a slave is {} behind", age(Duration::from_secs(behind)));
        let advice = "`ringmq cluster status` names it: look at its disk and its network";
        found.add(Warning, name, text, advice, "RingmqSlaveBehind");
    }
}

/// The release whose brokers do not report their status.
const UNCHECKED: &str = "0.1.0";

fn versions(facts: &Facts, found: &mut Findings) {
    let mut versions: BTreeMap<&str, Vec<&str>> = BTreeMap::new();
    for broker in &facts.brokers {
        let version = match &broker.report {
            Ok(report) => super::super::release_of(report),
            Err(_) if broker.is_too_old => UNCHECKED,
            Err(_) => continue,
        };
        versions.entry(version).or_default().push(&broker.status.broker);
    }
    if let Some(names) = versions.get(UNCHECKED) {
        let text = format!("brokers of {UNCHECKED} cannot be checked: {}", names.join(", "));
        found.add(Note, "cluster", text, "upgrade them", None);
    }
    if versions.len() > 1 {
        let each =
            versions.iter().map(|(version, names)| format!("{version} on {}", names.join(", ")));
        let text =
            format!("brokers have different versions: {}", each.collect::<Vec<_>>().join("; "));
        found.add(Note, "cluster", text, "finish the upgrade", None);
    }
}

fn ordered_topics(facts: &Facts, found: &mut Findings) {
    for (broker, topics) in &facts.ordered.missing {
        let text = format!(
            "no name server knows this broker, and sends to its queues of fixed topics fail: {}",
            fixed::named(topics)
        );
        found.add(Critical, broker, text, fixed::advice(broker), "RingmqBrokerAway");
    }
    for (topic, brokers) in &facts.ordered.conflicts {
        let text = format!(
            "this fixed topic has messages outside its layout, on {}: it was created twice with \
             conflicting layouts, or fixed during a drain. They are not in order with the others",
            brokers.join(", ")
        );
        let advice = format!(
            "`ringmq topic stats {topic}` shows them. They stay readable until they expire; new \
             messages are in order"
        );
        found.add(Warning, topic, text, advice, None);
    }
    // No topic can be fixed before an upgrade is finished.
    let mut versions = facts.brokers.iter().flat_map(|broker| &broker.report).map(|r| &r.version);
    let first = versions.next();
    let is_upgrading = versions.any(|version| Some(version) != first);
    for (topic, brokers) in &facts.ordered.unfixed {
        let urgency = if *brokers > 1 && !is_upgrading { Warning } else { Note };
        let text = "this topic is not fixed: adding, draining or losing a broker can move its \
                    message groups and keys to other queues, and break their order";
        let advice = format!("`ringmq topic alter {topic} --fixed`; this cannot be undone");
        found.add(urgency, topic, text, advice, None);
    }
}

/// The oldest message of each late group, in seconds, and how many it has not consumed.
pub(super) fn late(facts: &Facts) -> BTreeMap<&str, (u64, u64)> {
    let mut groups: BTreeMap<&str, (u64, u64)> = BTreeMap::new();
    for broker in &facts.brokers {
        for sample in broker.figures.all("ringmq_consumer_lag_seconds") {
            let group = groups.entry(sample.label("consumer_group")).or_default();
            group.0 = group.0.max(sample.value as u64);
        }
        for sample in broker.figures.all("rocketmq_consumer_lag_messages") {
            groups.entry(sample.label("consumer_group")).or_default().1 += sample.value as u64;
        }
    }
    groups.retain(|_, (seconds, _)| *seconds > GROUP_LATE_S);
    groups
}

fn groups(facts: &Facts, found: &mut Findings) {
    for (group, (seconds, messages)) in late(facts) {
        let (messages, waits) = (count(messages, "message"), age(Duration::from_secs(seconds)));
        let mut text = format!("this group is lagging: {messages} wait, the oldest for {waits}");
        if let Some(cause) = facts.causes.get(group) {
            text += &format!(". {cause}");
        }
        let advice = format!("`ringmq group describe {group}`");
        found.add(Warning, group, text, advice, "RingmqGroupLate");
    }
    for letters in facts.letters.iter().filter(|letters| letters.messages > 0) {
        let is_new = letters.age.is_some_and(|age| age < LETTERS_NEW);
        let last =
            letters.age.map_or_else(String::new, |last| format!(", the last {} ago", age(last)));
        let text = format!("{}{last}", count(letters.messages, "dead letter"));
        let advice = format!("`ringmq dlq show {}` says why", letters.group);
        let urgency = if is_new { Warning } else { Note };
        found.add(urgency, &letters.group, text, advice, "RingmqDeadLetters");
    }
}

#[cfg(test)]
mod tests {
    use super::super::facts::Letters;
    use super::*;

    fn found(facts: &Facts) -> Vec<(Urgency, String)> {
        let text = |finding: Finding| format!("{}: {}", finding.subject, finding.found);
        check(facts).into_iter().map(|finding| (finding.urgency, text(finding))).collect()
    }

    #[test]
    fn the_most_urgent_comes_first() {
        let letters = |group: &str, hours: u64| Letters {
            group: group.to_owned(),
            messages: 1,
            age: Some(Duration::from_secs(hours * 3600)),
        };
        let facts = Facts {
            silent_name_servers: vec![("a:1".to_owned(), "refused".to_owned())],
            has_elections: Some(false),
            letters: vec![letters("old", 30), letters("new", 1)],
            ..Facts::default()
        };
        let found = found(&facts);
        let expected = [
            (Critical, "controller: the controller has no quorum"),
            (Warning, "a:1: this name server is unreachable: refused"),
            (Warning, "new: 1 dead letter, the last 1h 0m ago"),
            (Note, "old: 1 dead letter"),
        ];
        assert_eq!(found.len(), expected.len(), "{found:?}");
        for ((urgency, text), (expected, start)) in found.iter().zip(expected) {
            assert!(*urgency == expected && text.starts_with(start), "{text}");
        }
        assert!(self::found(&Facts::default()).is_empty());
    }

    #[test]
    fn a_clock_is_wrong_only_if_the_request_does_not_explain_it() {
        let found = |ahead, took| {
            let mut found = Findings::default();
            clock("b", ahead, took, &mut found);
            found.0.pop().map(|finding| finding.found)
        };
        assert_eq!(found(1_500, 2_000), None);
        assert_eq!(found(-61_000, 0).as_deref(), Some("its clock is 1m 1s behind the local clock"));
        assert!(found(i64::MAX, u64::MAX).is_none() && found(i64::MIN + 1, 0).is_some());
    }
}
