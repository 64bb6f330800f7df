//! Generated histories of operators' commands, each on a cluster of real processes.
//!
//! | variable | |
//! |---|---|
//! | `TEST_SEEDS` | these seeds, and no script. A single one is shrunk if it fails, which takes minutes |
//! | `RINGMQ_OPS_STEPS` | only these steps of each seed, as a shrunk failure prints them |
//! | `TEST_RELEASED_PROGRAMS` | a directory with the last release's programs, which every tenth seed mixes in |
#![allow(clippy::unwrap_used)] // A panic here fails the test.

mod background;
mod command_line;
mod coverage;
mod driver;
mod faulty_backups;
mod observer;
mod oracle_tests;
mod scripted;
mod servers;
mod traffic;

use driver::ProcessDriver;
use ringmq_operators::{
    HistoryVerdict, HistoryViolationKind, LosingDriver, OperatorHistory, StepStatus, run_history,
    shrink,
};
use ringmq_test_support::extent::{
    print_replay, replay_command, replayed_seed, requested_seeds, seeds_or,
};
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_tests::print_uncaptured;
use std::collections::BTreeSet;
use std::path::Path;
use std::sync::Mutex;

/// A cluster mostly waits. With too many, idle brokers take most of the CPU.
const CLUSTERS_PER_CPU: usize = 4;
/// The seed does not fix the scheduling, so a history can pass by chance.
const SHRINK_ATTEMPTS: usize = 3;
/// The seeds of the short run: those that have found bugs. A change of the generator needs new
/// ones.
const REGRESSION_SEEDS: [u64; 23] = [
    1,   // An alter on a stale broker reverts a size limit.
    5,   // A repeated create of a priority topic compares the default number of queues.
    6,   // Parallel commands overwrite each other's ACLs.
    9,   // A broker with an empty directory takes messages that another could take.
    12,  // Has found none, but a broker has 16 shards.
    19,  // The restored target of a move gives its offsets again.
    56,  // A salvage of the home shard forgets a deletion.
    58,  // A missed deletion removes newer messages of a topic that has moved.
    88,  // A topic is restored without the queues that moved between two backups.
    89,  // A replay after a growth reorders a message group.
    99,  // A new broker has a shorter retention, and nothing says so.
    103, // A planned failover loses the last messages.
    119, // After a restore has skipped offsets, the next backup counts as corrupt.
    193, // Name servers restart right after a broker has run on an empty directory.
    254, // A promoted learner waits for a broker that was retired.
    271, // A retirement loses the position of a group in an empty topic.
    298, // A topic cannot be created again once its first broker is retired.
    309, // A slow slave replaces a healthy master.
    444, // After an alter on one broker, a later one misses an offline broker.
    467, // A restored broker deletes a queue that has moved since the backup.
    586, // A missed deletion removes newer messages.
    722, // A restored broker deletes a topic that was deleted since the backup.
    776, // A skewed topic is trimmed below its size limit.
];

#[test]
fn generated_histories_are_clean() {
    let seeds = seeds_or(REGRESSION_SEEDS);
    let mut histories: Vec<OperatorHistory> =
        seeds.iter().map(|seed| history_for_seed(*seed)).collect();
    let mut names: Vec<String> = seeds.iter().map(|seed| format!("seed {seed}")).collect();
    let is_whole = requested_seeds().is_none();
    for (name, history) in scripted::histories().into_iter().filter(|_| is_whole) {
        names.push(format!("script {name}"));
        histories.push(history);
    }
    let mut failures = Vec::new();
    let mut succeeded = BTreeSet::new();
    let mut excused = ExcuseCounts::default();
    run_all(&histories, |index, verdict, logs| {
        let done = verdict.journal.iter().filter(|(_, outcome)| outcome.status == StepStatus::Done);
        succeeded.extend(done.flat_map(|(step, _)| step.commands(&histories[index].setup)));
        excused += verdict.excused;
        report_verdict(&names[index], verdict, logs);
        failures.extend(verdict.violations.first().map(|violation| (index, violation.rule)));
    });
    let failed = failures.len();
    let mixed = seeds.iter().filter(|seed| is_mixed_version_seed(**seed)).count();
    let defaults = histories.iter().filter(|it| it.setup.settings.is_default()).count();
    print_uncaptured(format!(
        "histories: {} clean, {failed} failed, {mixed} mixed, {defaults} with default settings; {excused}",
        histories.len() - failed
    ));
    for (index, rule) in failures.into_iter().filter(|(index, _)| *index < seeds.len()) {
        print_replay(seeds[index]);
        if replayed_seed().is_some() {
            report_shrunk(seeds[index], &histories[index], rule);
        }
    }
    assert_eq!(failed, 0, "histories have failed");
    if is_whole {
        // The oracle expects little of a command that fails, so a misspelt one would test nothing.
        let uncovered = coverage::uncovered_commands(&succeeded);
        assert_eq!(
            uncovered, [""; 0],
            "commands that never succeeded; TEST_LOG=info keeps the scripts"
        );
        assert!(2 * defaults >= histories.len(), "too few histories have the default settings");
    }
}

#[test]
fn one_lost_message_fails_a_history() {
    let history = scripted::plain_send();
    let mut cluster = ProcessDriver::new(&history.setup);
    let mut driver = LosingDriver { cluster: &mut cluster, lost: None };
    let verdict = run_history(&history, &mut driver);
    let found = Vec::from_iter(verdict.violations.iter().map(|it| (it.rule, it.detail.clone())));
    let lost = driver.lost.expect("a batch was acknowledged");
    assert_eq!(found, [(HistoryViolationKind::Lost, format!("not readable: {lost}"))]);
}

fn requested_steps() -> Option<Vec<usize>> {
    let parse = |item: &str| item.parse().expect("RINGMQ_OPS_STEPS is a list of numbers");
    Some(std::env::var("RINGMQ_OPS_STEPS").ok()?.split(',').map(parse).collect())
}

fn is_traffic_seed(seed: u64) -> bool {
    matches!(seed % 10, 3 | 9)
}

fn has_learners(seed: u64) -> bool {
    seed % 20 == 14
}

fn restores_topic(seed: u64) -> bool {
    seed % 20 == 8
}

fn generate(seed: u64) -> OperatorHistory {
    if has_learners(seed) {
        OperatorHistory::with_learners_from_seed(seed)
    } else if restores_topic(seed) {
        OperatorHistory::with_topic_restore_from_seed(seed)
    } else if is_traffic_seed(seed) {
        OperatorHistory::under_traffic_from_seed(seed)
    } else {
        OperatorHistory::from_seed(seed)
    }
}

fn is_mixed_version_seed(seed: u64) -> bool {
    seed.is_multiple_of(10) && ringmq_test_kit::last_release_bin_dir().is_some()
}

fn history_for_seed(seed: u64) -> OperatorHistory {
    let history = if is_mixed_version_seed(seed) {
        OperatorHistory::mixed_versions_from_seed(seed)
    } else {
        generate(seed)
    };
    requested_steps().map(|steps| history.subsequence(&steps)).unwrap_or(history)
}

/// Runs histories in parallel. Passes each history's index, its verdict and the logs of its servers
/// to `on_verdict`.
fn run_all(
    histories: &[OperatorHistory],
    on_verdict: impl FnMut(usize, &HistoryVerdict, &str) + Send,
) {
    // No cluster should wait for a build.
    for name in ["ringmq", "ringmq-broker", "ringmq-namesrv"] {
        servers::program_path(name, false);
    }
    let clusters = CLUSTERS_PER_CPU * std::thread::available_parallelism().unwrap().get().min(8);
    let waiting = Mutex::new(histories.iter().enumerate());
    let next = || waiting.lock().unwrap().next();
    let on_verdict = Mutex::new(on_verdict);
    std::thread::scope(|scope| {
        for _ in 0..clusters {
            scope.spawn(|| {
                while let Some((index, history)) = next() {
                    let mut driver = ProcessDriver::new(&history.setup);
                    let verdict = run_history(history, &mut driver);
                    let logs = driver.into_logs();
                    on_verdict.lock().unwrap()(index, &verdict, &logs);
                }
            });
        }
    });
}

/// A replay may take another course, so the script and the logs of a failure are kept. With
/// `TEST_LOG`, all are.
fn report_verdict(name: &str, verdict: &HistoryVerdict, logs: &str) {
    let violations = verdict.violations.iter().map(|it| format!("{:?}: {}", it.rule, it.detail));
    let violations = violations.collect::<Vec<_>>().join(" | ").replace('\n', " ");
    let directory = Path::new(env!("CARGO_TARGET_TMPDIR")).join("operators");
    let path = directory.join(name.replace(' ', "-"));
    if !violations.is_empty() || std::env::var_os("TEST_LOG").is_some() {
        std::fs::create_dir_all(directory).unwrap();
        std::fs::write(&path, format!("{}# {violations}\n{logs}", verdict.to_shell_script()))
            .unwrap();
    }
    if !violations.is_empty() {
        print_uncaptured(format!("histories: {name}: {violations}\n  script: {}", path.display()));
    }
}

fn report_shrunk(seed: u64, history: &OperatorHistory, rule: HistoryViolationKind) {
    let mut scripts = Vec::new();
    let kept = shrink(history, |histories| {
        let mut fails = vec![false; histories.len()];
        for _ in 0..SHRINK_ATTEMPTS {
            let open: Vec<usize> = (0..fails.len()).filter(|index| !fails[*index]).collect();
            let reruns: Vec<OperatorHistory> =
                open.iter().map(|index| histories[*index].clone()).collect();
            run_all(&reruns, |index, verdict, _| {
                if verdict.breaks(rule) {
                    fails[open[index]] = true;
                    scripts.push((reruns[index].clone(), verdict.to_shell_script()));
                }
            });
        }
        fails
    });
    let script = scripts.into_iter().find(|it| it.0 == history.subsequence(&kept)).map(|it| it.1);
    let chosen = requested_steps();
    let steps = kept.iter().map(|at| chosen.as_ref().map_or(*at, |it| it[*at]).to_string());
    let steps = steps.collect::<Vec<_>>().join(",");
    print_uncaptured(format!(
        "seed {seed}, shrunk for {rule:?}: RINGMQ_OPS_STEPS={steps} {}",
        replay_command(seed)
    ));
    print_uncaptured(script.unwrap_or_default());
}
