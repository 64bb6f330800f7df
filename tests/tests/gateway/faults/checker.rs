//! Records what the clients of a fault run observe, and checks it against the guarantees.

use super::amqp::checker::{FIFO_QUEUE, SHARED_QUEUE};
use super::{PASSWORD_TEAMS, TEAMS, amqp, mqtt};
use ringmq_test_support::safety::{ExcuseCounts, SafetyException};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::Instant;

/// A team and a client id.
pub(super) type TeamClientId = (&'static str, &'static str);
/// A team, a broker and a queue id.
pub(super) type TeamQueue = (&'static str, &'static str, u32);

/// The interval in which an orderly consumer could rely on its lock.
#[derive(Clone)]
pub(super) struct QueueLockInterval {
    pub(super) queue: TeamQueue,
    pub(super) client: &'static str,
    pub(super) from: Instant,
    pub(super) until: Instant,
}

/// Everything that the clients have observed. A message is identified by its body, such as
/// `red:17`, whose number increases within each team.
#[derive(Clone, Default)]
pub(super) struct TrafficLedger {
    /// Acknowledged messages, each with its queue if its order is guaranteed.
    pub(super) acknowledged: BTreeMap<String, Option<TeamQueue>>,
    /// Messages whose send error stated that they were not stored.
    pub(super) not_stored: BTreeSet<String>,
    /// The messages that orderly consumers got from each queue, in order of first delivery.
    pub(super) orderly_deliveries: BTreeMap<TeamQueue, Vec<String>>,
    /// Consumed messages, by kind of consumer.
    pub(super) consumed_by_consumer_kind: BTreeMap<&'static str, BTreeSet<String>>,
    /// Deliveries of a message that this kind of consumer had got before.
    repeated_deliveries: u64,
    pub(super) lock_intervals: Vec<QueueLockInterval>,
    /// How often each team has completed each operation.
    pub(super) operation_counts: BTreeMap<(&'static str, &'static str), u64>,
    /// Messages that reached a client of another team.
    pub(super) cross_team_leaks: Vec<String>,
    pub(super) mqtt: mqtt::checker::MqttHistory,
    pub(super) amqp: amqp::checker::AmqpHistory,
}

#[derive(Default)]
pub(super) struct FaultRunVerdict {
    acknowledged: usize,
    not_stored: usize,
    lock_intervals: usize,
    pub(super) lost: Vec<String>,
    pub(super) out_of_order: Vec<String>,
    pub(super) lock_overlaps: Vec<String>,
    cross_team_leaks: Vec<String>,
    /// Operations that did not resume after the faults.
    pub(super) stuck_operations: Vec<String>,
    pub(super) qos2_duplicates: Vec<String>,
    /// MQTT messages from before or after a subscription.
    pub(super) outside_subscription: Vec<String>,
    /// Persistent sessions that were not present at a reconnect.
    pub(super) lost_sessions: Vec<String>,
    pub(super) violations: Vec<String>,
    pub(super) excused: ExcuseCounts,
    /// How much of each kind of MQTT and AMQP traffic was checked. `coverage_gaps` lists the kinds of
    /// which a team had too little.
    checked_count_by_kind: BTreeMap<&'static str, usize>,
    coverage_gaps: Vec<String>,
}

/// The additional operations of the teams in `PASSWORD_TEAMS`, over remoting, MQTT and AMQP.
const USER_OPERATIONS: [&str; 9] =
    ["send", "check", "reply", "publish", "lamp-1", "lamp-2", "transfer", FIFO_QUEUE, SHARED_QUEUE];

/// The consumers that each message of a team must reach.
fn consumer_kinds(team: &str) -> &'static [&'static str] {
    if PASSWORD_TEAMS.contains(&team) { &["orderly", "pop"] } else { &["receive"] }
}

pub(super) fn parse_team_and_number(body: &str) -> (&str, u64) {
    body.split_once(':').map_or((body, 0), |(team, number)| (team, number.parse().unwrap_or(0)))
}

impl TrafficLedger {
    /// Counts a team's operation on `body`, and records a leak if the body is another team's.
    pub(super) fn record_operation(
        &mut self,
        team: &'static str,
        operation: &'static str,
        body: &str,
    ) {
        *self.operation_counts.entry((team, operation)).or_default() += 1;
        if parse_team_and_number(body).0 != team {
            self.cross_team_leaks.push(format!("{team} got {body} by {operation}"));
        }
    }

    /// Records a delivery. Returns whether it is the message's first to this kind of consumer.
    pub(super) fn record_consumed_is_first(
        &mut self,
        team: &'static str,
        kind: &'static str,
        body: &str,
    ) -> bool {
        self.record_operation(team, kind, body);
        let is_first =
            self.consumed_by_consumer_kind.entry(kind).or_default().insert(body.to_owned());
        self.repeated_deliveries += u64::from(!is_first);
        is_first
    }

    /// Checks that each team has completed every operation at least once since `before`.
    pub(super) fn check_progress_since(&self, before: &TrafficLedger) -> Result<(), String> {
        for team in TEAMS {
            let others: &[&str] =
                if PASSWORD_TEAMS.contains(&team) { &USER_OPERATIONS } else { &["send"] };
            for operation in consumer_kinds(team).iter().chain(others) {
                if self.operation_counts.get(&(team, operation))
                    <= before.operation_counts.get(&(team, operation))
                {
                    return Err(format!("{operation} of team {team}"));
                }
            }
        }
        Ok(())
    }

    /// Checks all guarantees. `before` is the ledger when the faults ended. Each team needs
    /// `min_messages` of each kind over MQTT and AMQP.
    pub(super) fn verdict(&self, before: &TrafficLedger, min_messages: usize) -> FaultRunVerdict {
        let acknowledged = self.acknowledged.len();
        let lock_intervals = self.lock_intervals.len();
        let leaks = self.cross_team_leaks.clone();
        let stuck = Vec::from_iter(self.check_progress_since(before).err());
        let not_stored = self.not_stored.len();
        let mut verdict = FaultRunVerdict {
            acknowledged,
            not_stored,
            lock_intervals,
            cross_team_leaks: leaks,
            stuck_operations: stuck,
            ..FaultRunVerdict::default()
        };
        for body in self.acknowledged.keys() {
            let is_missing = |kind: &&&str| {
                !self.consumed_by_consumer_kind.get(**kind).is_some_and(|all| all.contains(body))
            };
            verdict.lost.extend(
                consumer_kinds(parse_team_and_number(body).0)
                    .iter()
                    .filter(is_missing)
                    .map(|kind| format!("{body} by {kind}")),
            );
        }
        for (queue, bodies) in &self.orderly_deliveries {
            let mut last = 0;
            for body in bodies {
                let Some(Some(sent_to)) = self.acknowledged.get(body) else { continue };
                if sent_to != queue || parse_team_and_number(body).1 < last {
                    verdict
                        .out_of_order
                        .push(format!("{body} for {sent_to:?} after {last} in {queue:?}"));
                }
                last = last.max(parse_team_and_number(body).1);
            }
        }
        let refuted = self
            .consumed_by_consumer_kind
            .values()
            .flat_map(|all| all.intersection(&self.not_stored));
        verdict
            .violations
            .extend(refuted.map(|body| format!("{body} is stored despite its error")));
        verdict.excused.add(SafetyException::ConsumerFailure, self.repeated_deliveries);
        verdict.lock_overlaps = self.lock_overlaps();
        self.mqtt.check(min_messages, &mut verdict);
        self.amqp.check(min_messages, &mut verdict);
        verdict
    }

    /// The times at which two orderly consumers relied on the lock of one queue.
    pub(super) fn lock_overlaps(&self) -> Vec<String> {
        let mut intervals: Vec<&QueueLockInterval> = self.lock_intervals.iter().collect();
        intervals.sort_by_key(|interval| (interval.queue, interval.from));
        let pairs = intervals.iter().zip(intervals.iter().skip(1));
        pairs
            .filter(|(earlier, later)| {
                earlier.queue == later.queue && earlier.client != later.client
            })
            .filter(|(earlier, later)| later.from < earlier.until)
            .map(|(earlier, later)| {
                format!("{:?} for {:?}", later.queue, earlier.until - later.from)
            })
            .collect()
    }
}

impl FaultRunVerdict {
    /// Records that `count` events of a kind were checked for a team, and a finding if they are
    /// fewer than `min_messages`.
    pub(super) fn record_coverage(
        &mut self,
        team: &str,
        kind: &'static str,
        count: usize,
        min_messages: usize,
    ) {
        *self.checked_count_by_kind.entry(kind).or_default() += count;
        self.coverage_gaps.extend(
            (count < min_messages).then(|| format!("{team}: {count} of {min_messages} {kind}")),
        );
    }

    /// Whether waiting longer could not improve the verdict.
    pub(super) fn has_nothing_to_wait_for(&self) -> bool {
        self.lost.is_empty() && self.stuck_operations.is_empty()
    }

    pub(super) fn check_coverage(&self) -> Result<(), String> {
        self.coverage_gaps.first().cloned().map_or(Ok(()), Err)
    }

    fn findings(&self) -> [(&'static str, &[String]); 10] {
        [
            ("lost", &self.lost),
            ("out of order", &self.out_of_order),
            ("with two orderly consumers", &self.lock_overlaps),
            ("leaked", &self.cross_team_leaks),
            ("stuck", &self.stuck_operations),
            ("twice with QoS 2", &self.qos2_duplicates),
            ("outside a subscription", &self.outside_subscription),
            ("forgotten sessions", &self.lost_sessions),
            ("protocol violations", &self.violations),
            ("too few", &self.coverage_gaps),
        ]
    }

    /// The categories that have at least one finding.
    pub(super) fn finding_kinds(&self) -> Vec<&'static str> {
        self.findings().iter().filter(|(_, found)| !found.is_empty()).map(|it| it.0).collect()
    }
}

impl fmt::Display for FaultRunVerdict {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} acknowledged, {} locks", self.acknowledged, self.lock_intervals)?;
        write!(f, ", {} reported as not stored", self.not_stored)?;
        for (kind, count) in &self.checked_count_by_kind {
            write!(f, ", {count} {kind}")?;
        }
        for (name, found) in self.findings() {
            write!(f, ", {} {name}", found.len())?;
            if !found.is_empty() {
                write!(f, " {:?}", &found[..found.len().min(5)])?;
            }
        }
        write!(f, "; {}", self.excused)
    }
}

#[test]
fn one_message_that_one_kind_of_consumer_misses_fails_a_run() {
    for team in TEAMS {
        for missing in consumer_kinds(team) {
            let body = format!("{team}:1");
            let mut ledger = TrafficLedger::default();
            ledger.acknowledged.insert(body.clone(), None);
            for kind in consumer_kinds(team).iter().filter(|kind| *kind != missing) {
                ledger.record_consumed_is_first(team, kind, &body);
            }
            let verdict = ledger.verdict(&TrafficLedger::default(), 0);
            assert_eq!(verdict.lost, [format!("{body} by {missing}")]);
        }
    }
}

#[test]
fn a_run_without_traffic_or_with_a_leak_fails() {
    let mut ledger = TrafficLedger::default();
    ledger.record_operation("red", FIFO_QUEUE, "blue:1");
    let verdict = ledger.verdict(&TrafficLedger::default(), 15);
    assert_eq!(verdict.finding_kinds(), ["leaked", "stuck", "too few"]);
    assert_eq!(
        verdict.coverage_gaps.len(),
        2 * verdict.checked_count_by_kind.len(),
        "each kind of each user"
    );
}

#[test]
fn a_message_that_arrives_although_it_was_reported_as_not_stored_fails_a_run() {
    let mut ledger = TrafficLedger::default();
    ledger.not_stored.insert("http:1".to_owned());
    ledger.record_consumed_is_first("http", "receive", "http:1");
    assert_eq!(ledger.verdict(&TrafficLedger::default(), 0).violations.len(), 1);
}
