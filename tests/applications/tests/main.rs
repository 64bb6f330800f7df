//! Ordinary, imperfect applications, generated from seeds.
//!
//! A seed of a `family` gives a `plan`, which is a pair, a `deployment` or a `canary` release. A
//! `scenario` runs it as processes, each an `instance`, against a `cluster`. The `oracle` checks
//! their `journal`, and `search` shrinks a plan that fails.
//!
//! | variable | |
//! |---|---|
//! | `RINGMQ_APP_FAMILY` | these families, separated by commas; default: `pair,sender,group,http,canary` |
//! | `TEST_SEEDS` | these seeds of each family |
//! | `RINGMQ_APP_PLAN` | only this plan, as a failure prints it |
//! | `RINGMQ_APP_LIST` | prints the plans, and runs none |
//! | `RINGMQ_APP_JOURNALS` | a directory that gets the journal of every run |
//! | `RINGMQ_APP_LOG` | adds the client's log to the journal, at a level such as `debug` |
#![allow(clippy::unwrap_used)] // A panic here fails the test.

mod api;
mod canary;
mod cluster;
mod consumers;
mod deployment;
mod family;
mod http;
mod instance;
mod journal;
mod manual;
mod oracle;
mod plan;
mod programs;
mod scenario;
mod search;

use oracle::AppViolationKind;
use plan::{AppKind, AppPlan, HandlerSendMode, PlantedLoss};
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_tests::print_uncaptured;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use scenario::ScenarioResult;
use search::PlanVerdict;
use std::path::Path;
use std::sync::atomic::Ordering;

const TEST_NAME: &str = "generated_applications_are_clean";
/// Bounds the topics and the disk space of a cluster.
const PLANS_PER_CLUSTER: usize = 500;

#[test]
fn generated_applications_are_clean() {
    if let Ok(json) = std::env::var(instance::INSTANCE_ENV_VAR) {
        instance::main(&json);
    }
    // The proxies have two sockets for each connection of each application.
    let files = getrlimit(Resource::Nofile);
    setrlimit(Resource::Nofile, Rlimit { current: files.maximum, ..files }).unwrap();
    let cases = family::selected_plans();
    if std::env::var_os("RINGMQ_APP_LIST").is_some() {
        for (name, plan) in &cases {
            print_uncaptured(format!("{name}: {}", serde_json::to_string(plan).unwrap()));
        }
        return;
    }
    archive_java_classes(&cases);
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
    let counts = scenario::CANARY_COUNTS.lock().unwrap().clone();
    if !counts.is_empty() {
        print_uncaptured(format!("canary releases: {counts:?}"));
    }
    if let Some(&(name, plan, rule)) = failures.first() {
        let shrunk = search::shrink(plan, |plans| search::plans_breaking(rule, plans));
        print_uncaptured(format!("{name}, shrunk for {rule:?}: {}", replay_command(&shrunk)));
    }
    assert_eq!(failed, 0, "applications have failed");
}

#[test]
fn one_lost_message_fails_an_application() {
    let plain = search::shrink(AppPlan::from_seed(1), |plans| vec![true; plans.len()]);
    let plain = AppPlan { output: HandlerSendMode::Send, ends_at_percent: 100, ..plain };
    let pair = |kind| AppPlan { kind, ..plain };
    let deployment = |kind| AppPlan::replacement(kind, kind);
    let canary = Some(canary::CanaryRelease::PLAIN);
    let release = AppPlan { canary, messages: 40, ..deployment(AppKind::Concurrent) };
    let cases = [
        (release, PlantedLoss::Input, AppViolationKind::Missing),
        (pair(AppKind::Sender), PlantedLoss::Output, AppViolationKind::Lost),
        (pair(AppKind::Concurrent), PlantedLoss::Input, AppViolationKind::Skipped),
        (pair(AppKind::PullCommit), PlantedLoss::Input, AppViolationKind::Skipped),
        (pair(AppKind::SimpleReceive), PlantedLoss::Input, AppViolationKind::Skipped),
        (deployment(AppKind::Concurrent), PlantedLoss::Input, AppViolationKind::Missing),
        (deployment(AppKind::Http), PlantedLoss::Input, AppViolationKind::Missing),
    ];
    let plans = cases.map(|(plan, loss, _)| AppPlan { planted: Some(loss), ..plan }.normalized());
    let mut found = [None; 7];
    search::run_all(&plans, |index, verdict| {
        if let PlanVerdict::Failed(result) = verdict {
            found[index] = Some(result.violations[0].rule);
        }
    });
    assert_eq!(found, cases.map(|(_, _, rule)| Some(rule)));
}

/// Runs one JVM alone for each Java client of the plans, which archives its classes for the others.
fn archive_java_classes(cases: &[(String, AppPlan)]) {
    let mut plans = Vec::new();
    for kind in [AppKind::JavaConcurrent, AppKind::GrpcPush] {
        let is_same_client = |it: AppKind| it.is_java() && it.is_grpc() == kind.is_grpc();
        if cases.iter().any(|(_, plan)| plan.has_kind(is_same_client))
            && !programs::class_archive(kind).exists()
        {
            plans.push(AppPlan::replacement(kind, AppKind::Concurrent));
        }
    }
    if !plans.is_empty() {
        // What fails here fails in the seeds too, which report it.
        programs::IS_ARCHIVING.store(true, Ordering::Relaxed);
        search::run_all(&plans, |_, _| {});
        programs::IS_ARCHIVING.store(false, Ordering::Relaxed);
    }
}

/// Prints a failure and saves its journal, because a replay may take another course.
fn report_failure(name: &str, plan: &AppPlan, verdict: &ScenarioResult) {
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("applications");
    let path = directory.join(name.replace(' ', "-"));
    std::fs::create_dir_all(directory).unwrap();
    std::fs::write(&path, &verdict.journal).unwrap();
    let violations = verdict.violations.iter().map(|it| format!("{:?}: {}", it.rule, it.detail));
    print_uncaptured(format!(
        "applications: {name}: {}{}",
        violations.collect::<Vec<_>>().join(" | "),
        if verdict.has_host_stalled { " (the machine has stalled)" } else { "" }
    ));
    print_uncaptured(format!("  journal: {}\n  replay: {}", path.display(), replay_command(plan)));
}

fn replay_command(plan: &AppPlan) -> String {
    let json = serde_json::to_string(plan).unwrap();
    if plan.has_kind(AppKind::is_foreign) {
        return format!("RINGMQ_APP_PLAN='{json}' cargo xtask interop applications::");
    }
    format!("RINGMQ_APP_PLAN='{json}' cargo test --workspace --test applications {TEST_NAME}")
}
