//! Performs a history, heals its cluster, and has the oracle check it.
//!
//! The cluster is checked twice: when it has healed, and after applications have used it again.
//! What gossip or a move may still repair is a violation only if it lasts.

use crate::driver::{ClusterDriver, ClusterSetup, StepOutcome, StepStatus, TrafficReport};
use crate::history::OperatorHistory;
use crate::oracle::{HistoryOracle, HistoryViolation, HistoryViolationKind, format_ranges};
use crate::step::{
    HistoryBatch, HistoryBroker, HistoryStep, HistoryTopic, LONG_WEEKEND_MS, MessageNumber,
    MetadataObject,
};
use crate::topology::ClusterTopology;
use ringmq_test_support::safety::ExcuseCounts;
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// The delays between observations. Together they outlast the longest backoff of a move.
const RECHECK_DELAYS_MS: [u64; 8] = [1000, 2000, 3000, 6000, 12_000, 16_000, 20_000, 20_000];
/// The longest delay while no move is in progress.
const MAX_IDLE_DELAY_MS: u64 = 12_000;
/// Probe messages are numbered from here on, above the numbers of any history.
pub const PROBE_NUMBER_BASE: MessageNumber = 100_000;
/// The backoff between an application's attempts at a step in the healed cluster.
const BACKOFF_MS: [u64; 2] = [2000, 6000];

/// The result of a history.
#[derive(Debug, Clone)]
pub struct HistoryVerdict {
    /// Empty if the history is clean.
    pub violations: Vec<HistoryViolation>,
    /// What the oracle has excused in its last check.
    pub excused: ExcuseCounts,
    /// The steps that were performed, those of the healing too.
    pub journal: Vec<(HistoryStep, StepOutcome)>,
    setup: ClusterSetup,
}

struct HistoryRunner<'a> {
    driver: &'a mut dyn ClusterDriver,
    setup: &'a ClusterSetup,
    topology: ClusterTopology,
    journal: Vec<(HistoryStep, StepOutcome)>,
    /// Requests that the healed cluster has rejected. The cluster is still checked after them.
    rejections: Vec<HistoryViolation>,
    excused: ExcuseCounts,
}

type CheckResult<T = ()> = Result<T, Vec<HistoryViolation>>;

/// Performs a history on a new cluster.
pub fn run_history(history: &OperatorHistory, driver: &mut dyn ClusterDriver) -> HistoryVerdict {
    let setup = &history.setup;
    let mut runner = HistoryRunner {
        driver,
        setup,
        topology: ClusterTopology::new(setup),
        journal: Vec::new(),
        rejections: Vec::new(),
        excused: ExcuseCounts::default(),
    };
    let mut violations = runner.run(&history.steps).err().unwrap_or_default();
    violations.extend(runner.rejections);
    HistoryVerdict {
        violations,
        excused: runner.excused,
        journal: runner.journal,
        setup: setup.clone(),
    }
}

impl HistoryRunner<'_> {
    fn run(&mut self, steps: &[HistoryStep]) -> CheckResult {
        for step in steps {
            self.perform(step.clone())?;
        }
        if self.topology.existing().is_empty() {
            return Ok(());
        }
        self.heal()?;
        self.check_until_settled(false)?;
        self.run_probe_traffic()?;
        self.check_until_settled(true)
    }

    fn perform(&mut self, step: HistoryStep) -> CheckResult<StepStatus> {
        if !self.topology.allows(&step) {
            return Ok(StepStatus::Skipped);
        }
        let outcome = self.driver.apply(&step);
        let status = outcome.status.clone();
        if status != StepStatus::Skipped {
            self.topology.apply(&step, &status);
            self.journal.push((step, outcome));
        }
        let (rule, detail) = match status {
            StepStatus::Crashed(detail) => (HistoryViolationKind::Crashed, detail),
            StepStatus::Invisible(detail) => (HistoryViolationKind::Invisible, detail),
            status => return Ok(status),
        };
        Err(vec![HistoryViolation { rule, detail }])
    }

    fn heal(&mut self) -> CheckResult {
        for broker in self.topology.stopped.clone() {
            self.perform(HistoryStep::Start { broker, released: false })?;
        }
        for broker in self.topology.decommissioned.clone() {
            if self.is_retirement_record_lost(broker) {
                self.perform(HistoryStep::Forget(broker))?;
            }
        }
        for broker in self.topology.drained.clone() {
            self.perform(HistoryStep::Undrain(broker))?;
        }
        self.perform(HistoryStep::Wait { ms: self.topology.settle_ms() })?;
        Ok(())
    }

    /// Whether a disk was lost since a retirement, and none is left that has seen it. Then nothing
    /// distinguishes the retired broker from one that is offline.
    fn is_retirement_record_lost(&self, retired: HistoryBroker) -> bool {
        let mut topology = ClusterTopology::new(self.setup);
        let mut steps = self.journal.iter();
        for (step, outcome) in
            steps.by_ref().take_while(|it| it.0 != HistoryStep::Decommission(retired))
        {
            topology.apply(step, &outcome.status);
        }
        let lost = steps.filter_map(|it| match it.0 {
            HistoryStep::Restore(broker) | HistoryStep::Salvage { broker, .. } => Some(broker),
            _ => None,
        });
        let lost: BTreeSet<HistoryBroker> = lost.collect();
        !lost.is_empty() && (&topology.online & &self.topology.online).is_subset(&lost)
    }

    fn check_until_settled(&mut self, has_consumed: bool) -> CheckResult {
        let mut delays = RECHECK_DELAYS_MS.into_iter();
        loop {
            // An open transaction blocks the move of its queue.
            self.perform(HistoryStep::Commit)?;
            let violations = match self.driver.observe() {
                Ok(observation) => {
                    self.excused = ExcuseCounts::default();
                    let oracle = HistoryOracle::new(self.setup, &self.journal);
                    oracle.check(&observation, has_consumed, &mut self.excused)
                }
                Err(detail) => {
                    vec![HistoryViolation { rule: HistoryViolationKind::Unavailable, detail }]
                }
            };
            if violations.is_empty() {
                return Ok(());
            }
            let breaks = |rule| violations.iter().any(|it| it.rule == rule);
            let may_move = breaks(HistoryViolationKind::Stuck) || breaks(HistoryViolationKind::Unavailable)
                // A consumer's queues can wait for the end of its last session.
                || self.setup.has_traffic && breaks(HistoryViolationKind::Skipped);
            let may_help = |ms: &u64| {
                !breaks(HistoryViolationKind::Repeated) && (may_move || *ms <= MAX_IDLE_DELAY_MS)
            };
            let Some(ms) = delays.next().filter(may_help) else { return Err(violations) };
            self.perform(HistoryStep::Wait { ms })?;
            if breaks(HistoryViolationKind::Skipped) {
                self.consume_all()?;
            }
        }
    }

    /// Does what applications do when they start: they create their topics, send and consume.
    fn run_probe_traffic(&mut self) -> CheckResult {
        let oracle = HistoryOracle::new(self.setup, &self.journal);
        let mut first = PROBE_NUMBER_BASE;
        for topic in HistoryTopic::ALL.into_iter().filter(|topic| oracle.is_usable(*topic)) {
            let object = MetadataObject::Topic(topic);
            self.require_success(|| HistoryStep::Create {
                object,
                fields: oracle.fields_with_known_value(object),
            })?;
            self.require_success(|| {
                first += 100;
                let numbers = first..first + 8;
                let probe =
                    HistoryBatch { topic, numbers, body_bytes: 32, keys: 8, pending: false };
                if !oracle.must_expire(topic) {
                    return HistoryStep::Send(probe);
                }
                // Send more than a segment, so that one can expire.
                HistoryStep::Send(HistoryBatch {
                    numbers: first..first + 68,
                    body_bytes: 16 << 10,
                    keys: 1,
                    ..probe
                })
            })?;
        }
        if self.setup.has_long_weekend {
            self.perform(HistoryStep::Wait { ms: LONG_WEEKEND_MS })?;
        }
        self.consume_all()
    }

    fn consume_all(&mut self) -> CheckResult {
        let subscriptions = self.journal.iter().filter_map(|(step, _)| match *step {
            HistoryStep::Consume { group, topic, .. } | HistoryStep::Reset { group, topic, .. } => {
                Some((group, topic))
            }
            _ => None,
        });
        for (group, topic) in subscriptions.collect::<BTreeSet<_>>() {
            self.perform(HistoryStep::Consume { group, topic, max: 10_000, reject: false })?;
        }
        Ok(())
    }

    fn require_success(&mut self, mut step: impl FnMut() -> HistoryStep) -> CheckResult {
        let mut backoff = BACKOFF_MS.into_iter();
        while let StepStatus::Failed(detail) = self.perform(step())? {
            let Some(ms) = backoff.next() else {
                self.rejections
                    .push(HistoryViolation { rule: HistoryViolationKind::Unavailable, detail });
                break;
            };
            self.perform(HistoryStep::Wait { ms })?;
        }
        Ok(())
    }
}

impl HistoryVerdict {
    /// Whether this rule is broken.
    pub fn breaks(&self, rule: HistoryViolationKind) -> bool {
        self.violations.iter().any(|violation| violation.rule == rule)
    }

    /// The commands with their results. What hosts and applications do is in comments.
    pub fn to_shell_script(&self) -> String {
        let mut text = format!("# {:?}\n", self.setup);
        for (step, outcome) in &self.journal {
            let commands = step.commands(&self.setup);
            let separator =
                if matches!(step, HistoryStep::Alter { .. }) { " & ringmq " } else { "; ringmq " };
            let _ = match step {
                HistoryStep::Start { broker, released: false } => write!(text, "# start {broker}"),
                HistoryStep::Start { broker, .. } => {
                    write!(text, "# start {broker} with the last release")
                }
                HistoryStep::Stop { broker, kill: false } => write!(text, "# stop {broker}"),
                HistoryStep::Stop { broker, .. } => write!(text, "# kill {broker}"),
                HistoryStep::Decommission(broker) => write!(text, "# stop {broker} permanently"),
                HistoryStep::Restore(broker) => {
                    write!(text, "rm -r {broker}; mv {broker}-backup {broker}")
                }
                HistoryStep::Salvage { broker, lost_shard } => {
                    write!(text, "rm -r {broker}/shard-{lost_shard:04}; ringmq {}", commands[0])
                }
                HistoryStep::Wait { ms } => write!(text, "sleep {}", *ms as f64 / 1000.0),
                HistoryStep::DisturbMaster { .. } | HistoryStep::LoseFirstSite { .. } => {
                    write!(text, "# {step:?}: {}", commands.join("; "))
                }
                _ if commands.is_empty() => write!(text, "# {step:?}"),
                _ => write!(text, "ringmq {}", commands.join(separator)),
            };
            for host in outcome.reported_messages.iter().map(|it| it.1).collect::<BTreeSet<_>>() {
                let numbers =
                    outcome.reported_messages.iter().filter(|it| it.1 == host).map(|it| it.0);
                let host = host.map(|it| format!(" on {it}")).unwrap_or_default();
                let _ = write!(text, "  # {}{host}", format_ranges(numbers));
            }
            let TrafficReport { acknowledged, delivered } = &outcome.traffic;
            if !acknowledged.is_empty() || !delivered.is_empty() {
                let numbers = || acknowledged.iter().map(|it| it.number);
                let range = numbers().min().zip(numbers().max()).unwrap_or_default();
                let _ = write!(
                    text,
                    "  # traffic: {} sent {range:?}, {} consumed",
                    acknowledged.len(),
                    delivered.len()
                );
            }
            for broker in &outcome.full_disks {
                let _ = write!(text, "  # the disk of {broker} is full");
            }
            if let Some(broker) = outcome.failed_over {
                let _ = write!(text, "  # {broker} has failed over");
            }
            if !outcome.after_printed_time.is_empty() {
                let numbers = format_ranges(outcome.after_printed_time.iter().copied());
                let _ = write!(text, "  # after the printed time: {numbers}");
            }
            if let StepStatus::Failed(error) | StepStatus::Crashed(error) = &outcome.status {
                let _ = write!(text, "  # failed: {}", error.trim().replace('\n', " "));
            }
            text.push('\n');
        }
        text
    }
}
