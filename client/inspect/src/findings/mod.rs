//! What needs attention, how urgently, and what to do about it. `ringmq doctor`, `ringmq cluster
//! status` and the dashboard all apply these rules.
//!
//! Invariants:
//! - what is unknown is a finding, and an estimate errs towards the alarm;
//! - no advice suggests forgetting a broker that is running, or a replica set that has a running
//!   replica;
//! - names in commands are quoted for a shell.

mod brokers;
mod canaries;
mod capacity;
mod durability;
mod functions;
mod groups;
mod learners;
mod peers;
mod racks;
mod replica_sets;
mod topics;
mod trash;

use crate::cluster::{ClusterHealth, ClusterSnapshot};
use ringmq_units::{DisplayPrecision, format_age, format_bytes};
use serde::Serialize;
use std::time::Duration;

pub use brokers::{different_directory_text, slave_disk_full_reason};
pub use capacity::check_idle_capacity;

/// How urgent a finding is. The most urgent sorts first.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Urgency {
    /// Messages are rejected, or may be lost.
    Critical,
    /// The condition will become critical, or users notice it.
    Warning,
    /// For information only.
    Note,
}

/// What a finding is about. The names are in the JSON of `ringmq doctor`, so they never change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum FindingKind {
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
    /// A disk fails reads, and their readers wait.
    ReadsFailing,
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
    /// A replica's disk is much slower than those of the others.
    SlowDisk,
    /// A learner is behind.
    LearnerBehind,
    /// Too few replicas are in sync.
    UnderReplicated,
    /// A setting is in force with which acknowledged messages can be lost, or failed ones delivered.
    UnsafeSetting,
    /// An upgrade would change how a replica set behaves.
    UpgradeChange,
    /// The loss of one rack would stop a replica set or the controller, or a server has no rack.
    Rack,
    /// A clock differs from the local one.
    ClockSkew,
    /// A clock has jumped.
    ClockJump,
    /// A certificate expires.
    Certificate,
    /// Brokers are of different releases.
    Versions,
    /// An upgrade is not finalized.
    NotFinalized,
    /// A broker waits for the definitions of another.
    NotCaughtUp,
    /// Brokers of several clusters share name servers.
    SeveralClusters,
    /// One shard is much busier than the others.
    BusyShard,
    /// CPUs of a broker run no shard.
    IdleCpus,
    /// Shards of a broker get no messages.
    IdleShards,
    /// A group is lagging.
    GroupLag,
    /// Most delivery attempts of a group fail.
    GroupFailing,
    /// A group has reached `max_pop_unwanted`.
    GroupBlocked,
    /// Messages go to a canary group that has no consumer.
    CanaryWithoutConsumers,
    /// The start, stop or removal of a canary is not complete.
    CanaryUnfinished,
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
    /// A topic's retention, or the default, differs between brokers.
    RetentionDiffers,
    /// A topic is compacted on some brokers only.
    CompactionDiffers,
    /// Access control would reject somebody.
    Access,
    /// A setting of the local host.
    Host,
}

impl FindingKind {
    /// The Prometheus alert for the same condition, which is also a heading of the runbook.
    pub fn prometheus_alert_name(self) -> Option<&'static str> {
        Some(match self {
            FindingKind::NoQuorum => "RingmqNoElections",
            FindingKind::BrokerOffline
            | FindingKind::BrokerUnresponsive
            | FindingKind::NoMaster => "RingmqBrokerAway",
            FindingKind::ShardFailed => "RingmqStopped",
            FindingKind::RejectsMessages => "RingmqRefusesMessages",
            FindingKind::Corruption => "RingmqDamage",
            FindingKind::DiskSpace | FindingKind::SlaveFull => "RingmqDiskNearlyFull",
            FindingKind::SlaveBehind => "RingmqSlaveBehind",
            FindingKind::LearnerBehind => "RingmqLearnerBehind",
            FindingKind::UnderReplicated => "RingmqTooFewCopies",
            FindingKind::ClockJump => "RingmqClock",
            FindingKind::Certificate => "RingmqCertificateExpires",
            FindingKind::GroupLag => "RingmqGroupLate",
            FindingKind::GroupFailing => "RingmqGroupFailing",
            FindingKind::UnreadExpire => "RingmqUnreadExpire",
            FindingKind::DeadLetters => "RingmqDeadLetters",
            FindingKind::FunctionFaults => "RingmqFunctionFaults",
            FindingKind::FunctionMissing => "RingmqFunctionMissing",
            _ => return None,
        })
    }
}

/// Something that needs attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Finding {
    /// What the finding is about.
    pub kind: FindingKind,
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
        kind: FindingKind,
        urgency: Urgency,
        subject: &str,
        problem: impl Into<String>,
        advice: impl Into<String>,
    ) -> Finding {
        let subject = subject.to_owned();
        let problem = problem.into();
        let advice = advice.into();
        Finding {
            kind,
            urgency,
            subject,
            found: problem,
            advice,
            runbook: kind.prometheus_alert_name(),
        }
    }
}

/// The findings on the controller, replica sets and brokers, the most urgent first.
pub fn check_brokers(health: &ClusterHealth) -> Vec<Finding> {
    let mut findings = Vec::new();
    replica_sets::check_availability(&health.roster, &mut findings);
    brokers::check_connected_brokers(health, &mut findings);
    peers::check_metadata_sync_and_upgrade(health, &mut findings);
    trash::check_trashed_messages(health, &mut findings);
    findings.sort_by_key(|finding| finding.urgency);
    findings
}

/// The findings of [`check_brokers`], and those on trends, racks, topics, groups and functions, the
/// most urgent first.
pub fn check_cluster(cluster: &ClusterSnapshot) -> Vec<Finding> {
    let mut findings = check_brokers(&cluster.health);
    brokers::check_snapshot(cluster, &mut findings);
    durability::check_settings(&cluster.health, &mut findings);
    racks::check_racks(&cluster.health, &mut findings);
    topics::check_default_retention(cluster, &mut findings);
    topics::check_retention_mismatch(cluster, &mut findings);
    topics::check_compaction_mismatch(cluster, &mut findings);
    groups::check_consumer_groups(cluster, &mut findings);
    canaries::check_canaries(cluster, &mut findings);
    functions::check_filter_functions(cluster, &mut findings);
    findings.sort_by_key(|finding| finding.urgency);
    findings
}

/// Names a broker. A master has no number.
fn broker_name(set: &str, number: Option<u32>) -> String {
    number.map_or_else(|| set.to_owned(), |number| format!("{set} (slave {number})"))
}

fn age(duration: Duration) -> String {
    format_age(duration, DisplayPrecision::Fixed)
}

fn bytes(count: u64) -> String {
    format_bytes(count, DisplayPrecision::Fixed)
}

/// Formats a count with its noun, without digit grouping, which logs and scripts would trip over.
fn pluralize(number: u64, noun: &str) -> String {
    format!("{number} {noun}{}", if number == 1 { "" } else { "s" })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{DeadLetterStats, GroupRow};
    use crate::thresholds::GROUP_LAG;
    use std::time::SystemTime;

    #[test]
    fn the_most_urgent_comes_first() {
        let letters = |group: &str, hours: u64| {
            let last_at = Some(SystemTime::now() - Duration::from_secs(hours * 3600));
            (group.to_owned(), DeadLetterStats { count: 1, last_at })
        };
        let group =
            |name: &str, oldest| GroupRow { name: name.into(), oldest, ..GroupRow::default() };
        let cluster = ClusterSnapshot {
            groups: vec![group("a|b", GROUP_LAG + Duration::from_secs(1)), group("c", GROUP_LAG)],
            dead_letters_by_group: [letters("earlier", 30), letters("new", 1)].into(),
            ..ClusterSnapshot::default()
        };
        let findings = check_cluster(&cluster);
        let kinds: Vec<_> = findings.iter().map(|it| (it.urgency, it.kind, &*it.subject)).collect();
        let expected = [
            (Urgency::Critical, FindingKind::BrokerOffline, "cluster"),
            (Urgency::Warning, FindingKind::GroupLag, "a|b"),
            (Urgency::Warning, FindingKind::DeadLetters, "new"),
            (Urgency::Note, FindingKind::DeadLetters, "earlier"),
        ];
        assert_eq!(kinds, expected);
        assert_eq!(findings[1].advice, "`ringmq group describe 'a|b'`");
    }
}
