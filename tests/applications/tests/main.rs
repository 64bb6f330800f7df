//! Ordinary, imperfect applications of the Rust client, generated from seeds.
//!
//! A seed gives a `plan`. A `scenario` runs it as one or two processes, each an `instance`, against
//! a `cluster`. The `oracle` checks their `journal`, and `search` shrinks a plan that fails.
//!
//! | variable | |
//! |---|---|
//! | `RINGMQ_APP_FIRST`, `RINGMQ_APP_SEEDS` | the first seed, and how many |
//! | `RINGMQ_APP_SEED` | only these seeds, separated by commas |
//! | `RINGMQ_APP_PLAN` | only this plan, as a failure prints it |
//! | `RINGMQ_APP_SHRINK` | how many failures are shrunk; default: 1 |
//! | `RINGMQ_APP_LOG` | adds the client's log to the journal, at a level such as `debug` |
#![allow(clippy::unwrap_used)] // A panic here fails the test.

mod api;
mod cluster;
mod consumers;
mod instance;
mod journal;
mod manual;
mod oracle;
mod plan;
mod scenario;
mod search;

use oracle::AppViolationKind;
use plan::{AppKind, AppPlan, HandlerSendMode, PlantedLoss, SubscriptionRollout};
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::{print_uncaptured, rounds};
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use scenario::ScenarioResult;
use search::PlanVerdict;
use std::path::Path;

const TEST_NAME: &str = "generated_applications_are_clean";
/// Bounds the topics and the disk space of a cluster.
const PLANS_PER_CLUSTER: usize = 500;
/// Seeds beyond those of the short run that have found bugs. Each runs with both settings. To keep their plans, add new choices
/// at the end of `AppPlan::from_seed`.
const REGRESSION_SEEDS: [u64; 21] = [
    1765, 1440, 1347, 905, 836, 602, 486, 291, 288, 274, 255, 222, 193, 189, 165, 128, 125, 123,
    112, 100, 92,
];

#[test]
fn generated_applications_are_clean() {
    if let Ok(json) = std::env::var(instance::INSTANCE_ENV_VAR) {
        instance::main(&json);
    }
    // The proxies have two sockets for each connection of each application.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let cases = selected_plans();
    let mut failures = Vec::new();
    let mut excused = ExcuseCounts::default();
    let mut alone = 0;
    for cases in cases.chunks(PLANS_PER_CLUSTER) {
        let plans: Vec<AppPlan> = cases.iter().map(|(_, plan)| *plan).collect();
        alone += search::run_all(&plans, |index, finding| {
            let (name, plan) = &cases[index];
            match finding {
                PlanVerdict::Clean(counts) => excused += counts,
                PlanVerdict::Failed(verdict) => {
                    report_failure(name, plan, &verdict);
                    failures.push((name, *plan, verdict.violations[0].rule));
                }
            }
        });
    }
    let failed = failures.len();
    let defaults = cases.iter().filter(|(_, plan)| plan.has_defaults).count();
    print_uncaptured(format!(
        "applications: {} clean, {failed} failed, {defaults} with default settings, {alone} run alone after stalls; {excused}",
        cases.len() - failed
    ));
    for (name, plan, rule) in failures.into_iter().take(rounds("RINGMQ_APP_SHRINK", 1, 1) as usize)
    {
        let shrunk = search::shrink(plan, |plans| search::plans_breaking(rule, plans));
        print_uncaptured(format!("{name}, shrunk for {rule:?}: {}", replay_command(&shrunk)));
    }
    assert_eq!(failed, 0, "applications have failed");
}

#[test]
fn one_lost_message_fails_an_application() {
    let plain = search::shrink(AppPlan::from_seed(1), |plans| vec![true; plans.len()]);
    let plain = AppPlan { output: HandlerSendMode::Send, ends_at_percent: 100, ..plain };
    let cases = [
        (AppKind::Sender, PlantedLoss::Output, AppViolationKind::Lost),
        (AppKind::Concurrent, PlantedLoss::Input, AppViolationKind::Skipped),
        (AppKind::PullCommit, PlantedLoss::Input, AppViolationKind::Skipped),
        (AppKind::SimpleReceive, PlantedLoss::Input, AppViolationKind::Skipped),
    ];
    let plans =
        cases.map(|(kind, loss, _)| AppPlan { kind, planted: Some(loss), ..plain }.normalized());
    let mut found = [None; 4];
    search::run_all(&plans, |index, verdict| {
        if let PlanVerdict::Failed(result) = verdict {
            found[index] = Some(result.violations[0].rule);
        }
    });
    assert_eq!(found, cases.map(|(_, _, rule)| Some(rule)));
}

/// The plans that the environment asks for, each with a name.
fn selected_plans() -> Vec<(String, AppPlan)> {
    if let Ok(json) = std::env::var("RINGMQ_APP_PLAN") {
        let plan: AppPlan = serde_json::from_str(&json).expect("RINGMQ_APP_PLAN is a plan");
        return vec![("plan".to_owned(), plan.normalized())];
    }
    let first = rounds("RINGMQ_APP_FIRST", 1, 1);
    let seeds: Vec<u64> = match std::env::var("RINGMQ_APP_SEED") {
        Ok(list) => list.split(',').map(|it| it.parse().expect("a seed is a number")).collect(),
        Err(_) => match rounds("RINGMQ_APP_SEEDS", 0, 2000) {
            0 => REGRESSION_SEEDS.into_iter().chain(first..first + 80).collect(),
            count => (first..first + count).collect(),
        },
    };
    let plans = |seed: u64| {
        if !REGRESSION_SEEDS.contains(&seed) {
            return vec![(format!("seed {seed}"), AppPlan::from_seed(seed))];
        }
        let with = |settings| {
            let plan = AppPlan::with_settings(seed, settings);
            let name =
                format!("seed {seed}{}", if plan.has_defaults { " with defaults" } else { "" });
            (name, AppPlan { rollout: SubscriptionRollout::None, ..plan })
        };
        SeedSettings::ALL.map(with).to_vec()
    };
    seeds.into_iter().flat_map(plans).collect()
}

/// Prints a failure and saves its journal, because a replay may take another course.
fn report_failure(name: &str, plan: &AppPlan, verdict: &ScenarioResult) {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("applications");
    let path = directory.join(name.replace(' ', "-"));
    std::fs::create_dir_all(directory).unwrap();
    std::fs::write(&path, &verdict.journal).unwrap();
    let violations = verdict.violations.iter().map(|it| format!("{:?}: {}", it.rule, it.detail));
    print_uncaptured(format!(
        "applications: {name}: {}",
        violations.collect::<Vec<_>>().join(" | ")
    ));
    print_uncaptured(format!("  journal: {}\n  replay: {}", path.display(), replay_command(plan)));
}

fn replay_command(plan: &AppPlan) -> String {
    let json = serde_json::to_string(plan).unwrap();
    format!("RINGMQ_APP_PLAN='{json}' cargo test --workspace --test applications {TEST_NAME}")
}
