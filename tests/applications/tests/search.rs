//! Runs many plans at once, and shrinks those that fail.
//!
//! A stall of the machine excuses only the rules that assume none, and the plan then runs again.
//! If the machine keeps stalling, the plan runs alone at the end, and that run decides.

use crate::cluster::{CanaryClusters, ProxiedCluster};
use crate::oracle::AppViolationKind;
use crate::plan::{AppKind, AppPlan, SIMPLIFICATIONS};
use crate::scenario::{self, ScenarioResult};
use ringmq_test_support::safety::ExcuseCounts;
use std::sync::{Condvar, Mutex};
use std::time::{Duration, Instant};

/// Many plans can run at once, because applications mostly wait.
const MAX_PARALLEL_PLANS: usize = 100;
/// Each of these can have four JVMs.
const MAX_PARALLEL_JAVA_PLANS: usize = 16;
/// Each of these has traffic and a command running all the time.
const MAX_PARALLEL_CANARY_PLANS: usize = 40;
/// Starts are this many of the cluster's latencies apart, so that the test does not stall a busy
/// machine by itself. At a fixed rate, half a core left a tenth of the seeds inconclusive.
const START_INTERVAL_IN_LATENCIES: u32 = 4;
const MIN_START_INTERVAL: Duration = Duration::from_millis(150);
const MAX_START_INTERVAL: Duration = Duration::from_secs(2);
/// A deployment starts only when the machine has not stalled for this long.
const CALM_BEFORE_DEPLOYMENT: Duration = Duration::from_secs(1);
const MAX_WAIT_FOR_CALM: Duration = Duration::from_secs(10);
const MAX_ATTEMPTS: usize = 3;
const MAX_SHRINK_ROUNDS: usize = 2;

pub(crate) enum PlanVerdict {
    Clean(ExcuseCounts),
    Failed(ScenarioResult),
}

impl From<ScenarioResult> for PlanVerdict {
    fn from(result: ScenarioResult) -> PlanVerdict {
        if result.violations.is_empty() {
            PlanVerdict::Clean(result.excused)
        } else {
            PlanVerdict::Failed(result)
        }
    }
}

/// Runs the plans on a new cluster, and passes each one's index and verdict to `on_verdict`.
/// Returns how many had to run alone.
pub(crate) fn run_all(
    plans: &[AppPlan],
    on_verdict: impl FnMut(usize, PlanVerdict) + Send,
) -> usize {
    let cluster = ProxiedCluster::start_shared();
    let canary_clusters = CanaryClusters::default();
    let waiting = Mutex::new(0..plans.len());
    let on_verdict = Mutex::new(on_verdict);
    let next = || waiting.lock().unwrap().next();
    let inconclusive = Mutex::new(Vec::new());
    let starts = Mutex::new(());
    let java_turns = [const { Mutex::new(()) }; MAX_PARALLEL_JAVA_PLANS];
    let canary_turns = (Mutex::new(0), Condvar::new());
    let run = |index: usize| {
        let plan = plans[index];
        let java_turn = &java_turns[index % MAX_PARALLEL_JAVA_PLANS];
        let _java_turn = plan.has_kind(AppKind::is_java).then(|| java_turn.lock().unwrap());
        let (running, turn_ended) = &canary_turns;
        let turns = usize::from(plan.canary.is_some());
        let is_full = |it: &mut usize| *it + turns > MAX_PARALLEL_CANARY_PLANS;
        *turn_ended.wait_while(running.lock().unwrap(), is_full).unwrap() += turns;
        let start_lock = starts.lock().unwrap();
        let interval = START_INTERVAL_IN_LATENCIES * cluster.latency();
        std::thread::sleep(interval.clamp(MIN_START_INTERVAL, MAX_START_INTERVAL));
        if plan.deployment.is_some() {
            wait_for_calm(&cluster);
        }
        drop(start_lock);
        let result = scenario::run(&cluster, &canary_clusters, plan);
        *running.lock().unwrap() -= turns;
        turn_ended.notify_all();
        result
    };
    std::thread::scope(|scope| {
        for _ in 0..MAX_PARALLEL_PLANS.min(plans.len()) {
            scope.spawn(|| {
                while let Some(index) = next() {
                    match run_until_conclusive(|| run(index)) {
                        Some(verdict) => on_verdict.lock().unwrap()(index, verdict),
                        None => inconclusive.lock().unwrap().push(index),
                    }
                }
            });
        }
    });
    let inconclusive = inconclusive.into_inner().unwrap();
    for index in &inconclusive {
        on_verdict.lock().unwrap()(*index, run(*index).into());
    }
    inconclusive.len()
}

/// A deployment starts several processes, with which a stalled broker would fall ever further behind.
fn wait_for_calm(cluster: &ProxiedCluster) {
    let until = Instant::now() + MAX_WAIT_FOR_CALM;
    std::thread::sleep(MIN_START_INTERVAL);
    while cluster.has_stalled_since(Instant::now() - CALM_BEFORE_DEPLOYMENT)
        && Instant::now() < until
    {
        std::thread::sleep(MIN_START_INTERVAL);
    }
}

/// Returns `None` if each attempt has broken only rules that assume no stall, during a stall.
fn run_until_conclusive(run: impl FnMut() -> ScenarioResult) -> Option<PlanVerdict> {
    let is_conclusive = |result: &ScenarioResult| {
        result.violations.is_empty()
            || !result.has_host_stalled
            || result.violations.iter().any(|it| !it.rule.assumes_no_stall())
    };
    std::iter::repeat_with(run).take(MAX_ATTEMPTS).find(is_conclusive).map(PlanVerdict::from)
}

/// Which of the plans break `rule`.
pub(crate) fn plans_breaking(rule: AppViolationKind, plans: &[AppPlan]) -> Vec<bool> {
    let mut broken = vec![false; plans.len()];
    run_all(plans, |index, finding| {
        if let PlanVerdict::Failed(verdict) = finding {
            broken[index] = verdict.violations.iter().any(|it| it.rule == rule);
        }
    });
    broken
}

/// Returns a simpler plan that was seen to fail. A run takes seconds, so each round tries all steps
/// side by side, and then ever longer combinations of those that kept the failure.
pub(crate) fn shrink(mut plan: AppPlan, failing: impl Fn(&[AppPlan]) -> Vec<bool>) -> AppPlan {
    let apply = |mut plan: AppPlan, step: &fn(&mut AppPlan)| {
        step(&mut plan);
        plan.normalized()
    };
    for _ in 0..MAX_SHRINK_ROUNDS {
        let steps: Vec<_> =
            SIMPLIFICATIONS.iter().filter(|step| apply(plan, step) != plan).collect();
        let singles: Vec<AppPlan> = steps.iter().map(|step| apply(plan, step)).collect();
        let mut combined: Vec<AppPlan> = Vec::new();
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
    use crate::oracle::AppViolation;
    use crate::plan::{InstanceFault, NetworkProfile};

    #[test]
    fn shrinking_keeps_only_what_the_failure_needs() {
        let fails = |plan: &AppPlan| plan.joins && (plan.brokers == 2 || plan.queues == 2);
        for plan in (0..100).map(AppPlan::from_seed).filter(fails) {
            let shrunk = shrink(plan, |plans| plans.iter().map(fails).collect());
            assert!(fails(&shrunk) && shrunk.messages < plan.messages, "{shrunk:?}");
            assert_eq!(shrunk.brokers * shrunk.queues as usize, 2);
            assert_eq!((shrunk.fault, shrunk.network), (InstanceFault::None, NetworkProfile::Fast));
        }
    }

    #[test]
    fn a_stall_excuses_no_loss_and_makes_no_run_clean() {
        let finding = |rule, stalls: usize| {
            let mut attempts = 0;
            run_until_conclusive(|| {
                attempts += 1;
                let violations = vec![AppViolation { rule, detail: String::new() }];
                ScenarioResult {
                    violations,
                    excused: ExcuseCounts::default(),
                    has_host_stalled: attempts <= stalls,
                    journal: String::new(),
                }
            })
        };
        assert!(matches!(
            finding(AppViolationKind::Lost, MAX_ATTEMPTS),
            Some(PlanVerdict::Failed(_))
        ));
        assert!(matches!(
            finding(AppViolationKind::Repeated, MAX_ATTEMPTS - 1),
            Some(PlanVerdict::Failed(_))
        ));
        assert!(finding(AppViolationKind::Repeated, MAX_ATTEMPTS).is_none());
    }
}
