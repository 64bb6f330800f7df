//! Performs a history, heals its cluster, and has the oracle judge it.
//!
//! The cluster is judged twice: when it has healed, and after applications have used it again. What
//! gossip or a move may still put right is a violation only if it lasts.

use crate::driver::{Driver, Outcome, Setup, Status};
use crate::history::History;
use crate::oracle::{Oracle, Rule, Violation, ranges};
use crate::step::{Batch, Broker, MessageNumber, Object, Step, Topic};
use crate::topology::Topology;
use std::collections::BTreeSet;
use std::fmt::Write as _;

/// Time for a wrong deletion to happen, with one more second for each broker: brokers ask one peer
/// each second, and retention has a round each second.
const SETTLE_MS: u64 = 1500;
/// The pauses between observations. Together they outlast the longest backoff of a move.
const PAUSES_MS: [u64; 8] = [1000, 2000, 3000, 6000, 12_000, 16_000, 20_000, 20_000];
/// The longest pause while no move is under way.
const PAUSE_IDLE_MS_MAX: u64 = 12_000;
/// Above the numbers of any history.
const PROBE_NUMBERS: MessageNumber = 100_000;
/// The pauses between an application's attempts at a step in the healed cluster.
const BACKOFF_MS: [u64; 2] = [2000, 6000];

/// The result of a history.
#[derive(Debug, Clone)]
pub struct Verdict {
    /// Empty if the history is clean.
    pub violations: Vec<Violation>,
    /// The steps that were performed, those of the healing too.
    pub journal: Vec<(Step, Outcome)>,
    setup: Setup,
}

struct Runner<'a> {
    driver: &'a mut dyn Driver,
    setup: &'a Setup,
    topology: Topology,
    journal: Vec<(Step, Outcome)>,
    /// What the healed cluster has refused. It is judged all the same.
    refusals: Vec<Violation>,
}

type Judged<T = ()> = Result<T, Vec<Violation>>;

/// Performs a history on a new cluster.
pub fn run(history: &History, driver: &mut dyn Driver) -> Verdict {
    let setup = &history.setup;
    let mut runner = Runner {
        driver,
        setup,
        topology: Topology::new(setup),
        journal: Vec::new(),
        refusals: Vec::new(),
    };
    let mut violations = runner.run(&history.steps).err().unwrap_or_default();
    violations.extend(runner.refusals);
    Verdict { violations, journal: runner.journal, setup: setup.clone() }
}

impl Runner<'_> {
    fn run(&mut self, steps: &[Step]) -> Judged {
        for step in steps {
            self.perform(step.clone())?;
        }
        if self.topology.existing().is_empty() {
            return Ok(());
        }
        self.heal()?;
        self.settle(false)?;
        self.use_again()?;
        self.settle(true)
    }

    fn perform(&mut self, step: Step) -> Judged<Status> {
        if !self.topology.allows(&step) {
            return Ok(Status::Skipped);
        }
        let outcome = self.driver.apply(&step);
        let status = outcome.status.clone();
        if status != Status::Skipped {
            self.topology.apply(&step, &status);
            self.journal.push((step, outcome));
        }
        match status {
            Status::Crashed(detail) => Err(vec![Violation { rule: Rule::Crashed, detail }]),
            status => Ok(status),
        }
    }

    fn heal(&mut self) -> Judged {
        for broker in self.topology.stopped.clone() {
            self.perform(Step::Start { broker, released: false })?;
        }
        // The last release records no retirement.
        let has_released = Topology::new(self.setup).is_mixed()
            || self.journal.iter().any(|it| matches!(it.0, Step::Start { released: true, .. }));
        for broker in self.topology.decommissioned.clone() {
            if has_released || self.has_lost_retirement(broker) {
                self.perform(Step::Forget(broker))?;
            }
        }
        for broker in self.topology.drained.clone() {
            self.perform(Step::Undrain(broker))?;
        }
        self.perform(Step::Wait { ms: SETTLE_MS + 1000 * self.topology.online.len() as u64 })?;
        Ok(())
    }

    /// Whether a disk was lost since a retirement, and none is left that has seen it. Then nothing tells
    /// the broker from one that is offline.
    fn has_lost_retirement(&self, retired: Broker) -> bool {
        let mut topology = Topology::new(self.setup);
        let mut steps = self.journal.iter();
        for (step, outcome) in steps.by_ref().take_while(|it| it.0 != Step::Decommission(retired)) {
            topology.apply(step, &outcome.status);
        }
        let lost = steps.filter_map(|it| match it.0 {
            Step::Restore(broker) | Step::Salvage { broker, .. } => Some(broker),
            _ => None,
        });
        let lost: BTreeSet<Broker> = lost.collect();
        !lost.is_empty() && (&topology.online & &self.topology.online).is_subset(&lost)
    }

    fn settle(&mut self, has_consumed: bool) -> Judged {
        let mut pauses = PAUSES_MS.into_iter();
        loop {
            // An open transaction holds its move.
            self.perform(Step::Commit)?;
            let violations = match self.driver.observe() {
                Ok(seen) => Oracle::new(self.setup, &self.journal).judge(&seen, has_consumed),
                Err(detail) => vec![Violation { rule: Rule::Unavailable, detail }],
            };
            if violations.is_empty() {
                return Ok(());
            }
            let breaks = |rule| violations.iter().any(|it| it.rule == rule);
            let may_move = breaks(Rule::Stuck) || breaks(Rule::Unavailable);
            let may_help =
                |ms: &u64| !breaks(Rule::Repeated) && (may_move || *ms <= PAUSE_IDLE_MS_MAX);
            let Some(ms) = pauses.next().filter(may_help) else { return Err(violations) };
            self.perform(Step::Wait { ms })?;
            if breaks(Rule::Skipped) {
                self.consume_all()?;
            }
        }
    }

    /// Does what applications do when they start: they create their topics, send and consume.
    fn use_again(&mut self) -> Judged {
        let oracle = Oracle::new(self.setup, &self.journal);
        let mut first = PROBE_NUMBERS;
        for topic in Topic::ALL.into_iter().filter(|topic| oracle.is_usable(*topic)) {
            let object = Object::Topic(topic);
            if !self.topology.is_mixed() {
                self.require(|| Step::Create { object, fields: oracle.certain_fields(object) })?;
            }
            self.require(|| {
                first += 100;
                let numbers = first..first + 8;
                let probe = Batch { topic, numbers, body_bytes: 32, keys: 8, pending: false };
                if !oracle.must_expire(topic) {
                    return Step::Send(probe);
                }
                // More than a segment.
                Step::Send(Batch {
                    numbers: first..first + 68,
                    body_bytes: 16 << 10,
                    keys: 1,
                    ..probe
                })
            })?;
        }
        self.consume_all()
    }

    fn consume_all(&mut self) -> Judged {
        let subscriptions = self.journal.iter().filter_map(|(step, _)| match *step {
            Step::Consume { group, topic, .. } | Step::Reset { group, topic, .. } => {
                Some((group, topic))
            }
            _ => None,
        });
        for (group, topic) in subscriptions.collect::<BTreeSet<_>>() {
            self.perform(Step::Consume { group, topic, max: 10_000, reject: false })?;
        }
        Ok(())
    }

    fn require(&mut self, mut step: impl FnMut() -> Step) -> Judged {
        let mut backoff = BACKOFF_MS.into_iter();
        while let Status::Failed(detail) = self.perform(step())? {
            let Some(ms) = backoff.next() else {
                self.refusals.push(Violation { rule: Rule::Unavailable, detail });
                break;
            };
            self.perform(Step::Wait { ms })?;
        }
        Ok(())
    }
}

impl Verdict {
    /// Whether this rule is broken.
    pub fn breaks(&self, rule: Rule) -> bool {
        self.violations.iter().any(|violation| violation.rule == rule)
    }

    /// The commands with their results. What hosts and applications do is in comments.
    pub fn script(&self) -> String {
        let mut text = format!("# {:?}\n", self.setup);
        for (step, outcome) in &self.journal {
            let commands = step.commands(&self.setup);
            let separator =
                if matches!(step, Step::Alter { .. }) { " & ringmq " } else { "; ringmq " };
            let _ = match step {
                Step::Start { broker, released: false } => write!(text, "# start {broker}"),
                Step::Start { broker, .. } => {
                    write!(text, "# start {broker} with the last release")
                }
                Step::Stop { broker, kill: false } => write!(text, "# stop {broker}"),
                Step::Stop { broker, .. } => write!(text, "# kill {broker}"),
                Step::Decommission(broker) => write!(text, "# stop {broker} permanently"),
                Step::Restore(broker) => {
                    write!(text, "rm -r {broker}; mv {broker}-backup {broker}")
                }
                Step::Salvage { broker, lost_shard } => {
                    write!(text, "rm -r {broker}/shard-{lost_shard:04}; ringmq {}", commands[0])
                }
                Step::Wait { ms } => write!(text, "sleep {}", *ms as f64 / 1000.0),
                _ if commands.is_empty() => write!(text, "# {step:?}"),
                _ => write!(text, "ringmq {}", commands.join(separator)),
            };
            for host in outcome.messages.iter().map(|it| it.1).collect::<BTreeSet<_>>() {
                let numbers = outcome.messages.iter().filter(|it| it.1 == host).map(|it| it.0);
                let host = host.map(|it| format!(" on {it}")).unwrap_or_default();
                let _ = write!(text, "  # {}{host}", ranges(numbers));
            }
            if let Status::Failed(error) | Status::Crashed(error) = &outcome.status {
                let _ = write!(text, "  # failed: {}", error.trim().replace('\n', " "));
            }
            text.push('\n');
        }
        text
    }
}
