//! Runs many plans at once, and shrinks those that fail.
//!
//! A stall of the machine excuses only the rules that assume none, and the plan then runs again.

use crate::cluster::Cluster;
use crate::oracle::Rule;
use crate::plan::{Plan, SIMPLIFICATIONS};
use crate::scenario::{self, Verdict};
use std::sync::Mutex;
use std::time::Duration;

/// Applications mostly wait.
const AT_ONCE: usize = 100;
/// Starts are this many of the cluster's latencies apart, so that the test does not stall a busy
/// machine by itself. At a fixed rate, half a core left a tenth of the seeds inconclusive.
const START_LATENCIES: u32 = 4;
const START_INTERVAL_MIN: Duration = Duration::from_millis(150);
const START_INTERVAL_MAX: Duration = Duration::from_secs(2);
const ATTEMPTS_MAX: usize = 3;
const SHRINK_ROUNDS_MAX: usize = 2;

pub(crate) enum Finding {
    Clean,
    /// The machine stalled in every attempt.
    Inconclusive,
    Failed(Verdict),
}

/// Runs the plans on a new cluster, and passes each one's index and finding to `found`.
pub(crate) fn run_all(plans: &[Plan], found: impl FnMut(usize, Finding) + Send) {
    let cluster = Cluster::shared();
    let waiting = Mutex::new(plans.iter().enumerate());
    let found = Mutex::new(found);
    let next = || waiting.lock().unwrap().next();
    let starts = Mutex::new(());
    let run = |plan| {
        let turn = starts.lock().unwrap();
        let interval = START_LATENCIES * cluster.latency();
        std::thread::sleep(interval.clamp(START_INTERVAL_MIN, START_INTERVAL_MAX));
        drop(turn);
        scenario::run(&cluster, plan)
    };
    std::thread::scope(|scope| {
        for _ in 0..AT_ONCE.min(plans.len()) {
            scope.spawn(|| {
                while let Some((index, plan)) = next() {
                    let finding = conclude(|| run(*plan));
                    found.lock().unwrap()(index, finding);
                }
            });
        }
    });
}

fn conclude(mut run: impl FnMut() -> Verdict) -> Finding {
    for _ in 0..ATTEMPTS_MAX {
        let verdict = run();
        if verdict.violations.is_empty() {
            return Finding::Clean;
        }
        if !verdict.has_stalled || verdict.violations.iter().any(|it| !it.rule.assumes_no_stall()) {
            return Finding::Failed(verdict);
        }
    }
    Finding::Inconclusive
}

/// Which of the plans break `rule`.
pub(crate) fn breaking(rule: Rule, plans: &[Plan]) -> Vec<bool> {
    let mut broken = vec![false; plans.len()];
    run_all(plans, |index, finding| {
        if let Finding::Failed(verdict) = finding {
            broken[index] = verdict.violations.iter().any(|it| it.rule == rule);
        }
    });
    broken
}

/// Returns a simpler plan that was seen to fail. A run takes seconds, so each round tries all steps
/// side by side, and then ever longer combinations of those that kept the failure.
pub(crate) fn shrink(mut plan: Plan, failing: impl Fn(&[Plan]) -> Vec<bool>) -> Plan {
    let apply = |mut plan: Plan, step: &fn(&mut Plan)| {
        step(&mut plan);
        plan.normalized()
    };
    for _ in 0..SHRINK_ROUNDS_MAX {
        let steps: Vec<_> =
            SIMPLIFICATIONS.iter().filter(|step| apply(plan, step) != plan).collect();
        let singles: Vec<Plan> = steps.iter().map(|step| apply(plan, step)).collect();
        let mut combined: Vec<Plan> = Vec::new();
        for (step, _) in steps.iter().zip(failing(&singles)).filter(|(_, fails)| *fails) {
            combined.push(apply(*combined.last().unwrap_or(&plan), step));
        }
        let Some((first, longer)) = combined.split_first() else { break };
        plan = failing(longer).iter().rposition(|fails| *fails).map_or(*first, |at| longer[at]);
    }
    plan
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::oracle::Violation;
    use crate::plan::{Fault, Network};

    #[test]
    fn shrinking_keeps_only_what_the_failure_needs() {
        let fails = |plan: &Plan| plan.joins && (plan.brokers == 2 || plan.queues == 2);
        for plan in (0..100).map(Plan::draw).filter(fails) {
            let shrunk = shrink(plan, |plans| plans.iter().map(fails).collect());
            assert!(fails(&shrunk) && shrunk.messages < plan.messages, "{shrunk:?}");
            assert_eq!(shrunk.brokers * shrunk.queues as usize, 2);
            assert_eq!((shrunk.fault, shrunk.network), (Fault::None, Network::Fast));
        }
    }

    #[test]
    fn a_stall_excuses_no_loss_and_makes_no_run_clean() {
        let finding = |rule, stalls: usize| {
            let mut attempts = 0;
            conclude(|| {
                attempts += 1;
                let violations = vec![Violation { rule, detail: String::new() }];
                Verdict { violations, has_stalled: attempts <= stalls, journal: String::new() }
            })
        };
        assert!(matches!(finding(Rule::Lost, ATTEMPTS_MAX), Finding::Failed(_)));
        assert!(matches!(finding(Rule::Repeated, ATTEMPTS_MAX - 1), Finding::Failed(_)));
        assert!(matches!(finding(Rule::Repeated, ATTEMPTS_MAX), Finding::Inconclusive));
    }
}
