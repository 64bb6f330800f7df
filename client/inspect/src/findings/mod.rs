//! What needs attention, how urgently, and what to do about it. `ringmq doctor`, `ringmq cluster
//! status` and the dashboard all apply these rules.
//!
//! Invariants:
//! - what is unknown is a finding, and an estimate errs towards the alarm;
//! - no advice forgets a broker that is running, or a replica set that has a running replica;
//! - names in commands are quoted for a shell.

mod brokers;
mod functions;
mod groups;
mod peers;
mod sets;
mod topics;
mod trash;

use crate::cluster::{Health, Snapshot};
use ringmq_units::{Precision, format_age, format_bytes};
use serde::Serialize;
use std::time::Duration;

pub use brokers::full_slave;

/// How soon something is to be done. The first comes first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Urgency {
    /// Messages are rejected, or may be lost.
    Critical,
    /// It becomes critical, or users notice it.
    Warning,
    /// Good to know.
    Note,
}

/// What a finding is about. The names are in the JSON of `ringmq doctor`, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Kind {
    /// A name server is unreachable, or takes no part in the controller.
    NameServer,
    /// The controller cannot elect.
    NoQuorum,
    /// The controller rejects a broker.
    BrokerRejected,
    /// Clients cannot find a broker.
    BrokerOffline,
    /// A broker is registered, and does not respond.
    BrokerUnresponsive,
    /// A replica set has no master, or two.
    NoMaster,
    /// Something could not be checked.
    Unknown,
    /// A shard has stopped writing after a disk error.
    ShardFailed,
    /// A broker rejects messages.
    RejectsMessages,
    /// A part of a log is corrupt.
    Corruption,
    /// A broker has fewer messages than it had.
    MessagesLost,
    /// A replica has saved messages that it truncated.
    MessagesTruncated,
    /// A broker has messages of deleted topics in its trash.
    MessagesTrashed,
    /// A broker has messages in its trash that may exist nowhere else.
    TrashConflict,
    /// A deleted topic exists on a broker where it was used afterwards.
    TopicSurvived,
    /// Queues cannot be moved away from a broker.
    MovesFailing,
    /// An operator accepted a loss at the last election.
    LossAccepted,
    /// A broker is drained.
    Drained,
    /// A disk is nearly full, or will be soon.
    DiskSpace,
    /// A slave has no space for its next segment.
    SlaveFull,
    /// A slave runs, and does not replicate.
    NotReplicating,
    /// A slave is behind.
    SlaveBehind,
    /// Too few replicas are in sync.
    UnderReplicated,
    /// A clock differs from the local one.
    ClockSkew,
    /// A clock has jumped.
    ClockJump,
    /// A certificate expires.
    Certificate,
    /// Brokers are of different or old releases.
    Versions,
    /// An upgrade is not finalized.
    NotFinalized,
    /// A broker waits for the definitions of another.
    NotCaughtUp,
    /// Brokers of several clusters share name servers.
    SeveralClusters,
    /// One shard is much busier than the others.
    BusyShard,
    /// A group is lagging.
    GroupLag,
    /// Most delivery attempts of a group fail.
    GroupFailing,
    /// A group has reached `max_pop_unwanted`.
    GroupBlocked,
    /// Messages expire before a group has read them.
    UnreadExpire,
    /// A group has dead letters.
    DeadLetters,
    /// A filter function fails.
    FunctionFaults,
    /// A filter function is missing on some or all brokers.
    FunctionMissing,
    /// A topic does not keep the order of its messages.
    TopicOrder,
    /// A topic's retention differs between brokers.
    RetentionDiffers,
    /// Access control would reject somebody.
    Access,
    /// A setting of the local host.
    Host,
}

impl Kind {
    /// The Prometheus alert for the same condition, which is also a heading of the runbook.
    pub fn alert(self) -> Option<&'static str> {
        Some(match self {
            Kind::NoQuorum => "RingmqNoElections",
            Kind::BrokerOffline | Kind::BrokerUnresponsive | Kind::NoMaster => "RingmqBrokerAway",
            Kind::ShardFailed => "RingmqStopped",
            Kind::RejectsMessages => "RingmqRefusesMessages",
            Kind::Corruption => "RingmqDamage",
            Kind::DiskSpace | Kind::SlaveFull => "RingmqDiskNearlyFull",
            Kind::SlaveBehind => "RingmqSlaveBehind",
            Kind::UnderReplicated => "RingmqTooFewCopies",
            Kind::ClockJump => "RingmqClock",
            Kind::Certificate => "RingmqCertificateExpires",
            Kind::GroupLag => "RingmqGroupLate",
            Kind::GroupFailing => "RingmqGroupFailing",
            Kind::DeadLetters => "RingmqDeadLetters",
            Kind::FunctionFaults => "RingmqFunctionFaults",
            Kind::FunctionMissing => "RingmqFunctionMissing",
            _ => return None,
        })
    }
}

/// Something that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What it is about.
    pub kind: Kind,
    /// How soon something is to be done.
    pub urgency: Urgency,
    /// The server, group, topic or host.
    pub subject: String,
    /// What is wrong with the subject.
    pub found: String,
    /// What to do.
    pub advice: String,
    /// The heading in docs/runbook.md that says more.
    pub runbook: Option<&'static str>,
}

impl Finding {
    /// A finding with the runbook's section for its kind.
    pub fn new(
        kind: Kind,
        urgency: Urgency,
        subject: &str,
        found: impl Into<String>,
        advice: impl Into<String>,
    ) -> Finding {
        let (subject, found, advice) = (subject.to_owned(), found.into(), advice.into());
        Finding { kind, urgency, subject, found, advice, runbook: kind.alert() }
    }
}

/// The findings on the controller, replica sets and brokers, the most urgent first.
pub fn of_brokers(health: &Health) -> Vec<Finding> {
    let mut found = Vec::new();
    sets::check(&health.roster, &mut found);
    brokers::check(health, &mut found);
    peers::check(health, &mut found);
    trash::check(health, &mut found);
    found.sort_by_key(|finding| finding.urgency);
    found
}

/// Those of [`of_brokers`], and the ones on trends and groups, the most urgent first.
pub fn of_cluster(cluster: &Snapshot) -> Vec<Finding> {
    let mut found = of_brokers(&cluster.health);
    brokers::check_rows(cluster, &mut found);
    topics::check(cluster, &mut found);
    groups::check(cluster, &mut found);
    functions::check(cluster, &mut found);
    found.sort_by_key(|finding| finding.urgency);
    found
}

/// Names a broker. A master has no number.
fn broker_name(set: &str, number: Option<u32>) -> String {
    number.map_or_else(|| set.to_owned(), |number| format!("{set} (slave {number})"))
}

fn age(duration: Duration) -> String {
    format_age(duration, Precision::Fixed)
}

fn bytes(count: u64) -> String {
    format_bytes(count, Precision::Fixed)
}

/// Without grouped digits, which logs and scripts would trip over.
fn count(number: u64, what: &str) -> String {
    format!("{number} {what}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{DeadLetters, GroupRow};
    use crate::thresholds::GROUP_LAG;
    use std::time::SystemTime;

    #[test]
    fn the_most_urgent_comes_first() {
        let letters = |group: &str, hours: u64| {
            let last_at = Some(SystemTime::now() - Duration::from_secs(hours * 3600));
            (group.to_owned(), DeadLetters { count: 1, last_at })
        };
        let group =
            |name: &str, oldest| GroupRow { name: name.into(), oldest, ..GroupRow::default() };
        let cluster = Snapshot {
            groups: vec![group("a|b", GROUP_LAG + Duration::from_secs(1)), group("c", GROUP_LAG)],
            letters: [letters("earlier", 30), letters("new", 1)].into(),
            ..Snapshot::default()
        };
        let found = of_cluster(&cluster);
        let kinds: Vec<_> = found.iter().map(|it| (it.urgency, it.kind, &*it.subject)).collect();
        let expected = [
            (Urgency::Critical, Kind::BrokerOffline, "cluster"),
            (Urgency::Warning, Kind::GroupLag, "a|b"),
            (Urgency::Warning, Kind::DeadLetters, "new"),
            (Urgency::Note, Kind::DeadLetters, "earlier"),
        ];
        assert_eq!(kinds, expected);
        assert_eq!(found[1].advice, "`ringmq group describe 'a|b'`");
    }
}
