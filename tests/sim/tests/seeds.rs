//! Runs seeds and searches for planted bugs, on all CPUs.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_sim::{CheckResult, Violation, print_uncaptured};
use ringmq_test_support::extent::{print_replay, replayed_seed};
use ringmq_test_support::settings::SeedSettings;
use std::fmt::Debug;
use std::ops::AddAssign;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

/// Takes a seed, its settings, a planted bug, and whether to trace.
type Simulation<B, S> = fn(u64, SeedSettings, Option<B>, bool) -> CheckResult<S>;

/// Asserts that no seed breaks a promise, and returns the sum of their summaries. A replayed seed is
/// traced, and has the one of `bugs` that `RINGMQ_SIM_BUG` names.
pub(crate) fn assert_clean<B: Copy + Debug + Sync, S: Default + AddAssign + Send + Debug>(
    title: &str,
    seeds: &[u64],
    bugs: &[B],
    run: Simulation<B, S>,
) -> S {
    let is_replay = replayed_seed().is_some();
    let name = std::env::var("RINGMQ_SIM_BUG").ok().filter(|_| is_replay);
    let bug = bugs.iter().copied().find(|bug| name == Some(format!("{bug:?}")));
    let (total, failures) = run_seeds(seeds, |seed| {
        let settings = if bug.is_some() { SeedSettings::Tuned } else { SeedSettings::of(seed) };
        run(seed, settings, bug, is_replay)
    });
    for (seed, violation) in &failures {
        println!("{title}: seed {seed}: {violation}");
        print_replay(*seed);
    }
    let (count, failed) = (seeds.len(), failures.len());
    print_uncaptured(format_args!("{title}: {count} seeds, {failed} failed, {total:?}"));
    assert!(failures.is_empty(), "{failed} of {count} seeds broke a promise");
    total
}

/// Asserts that `search` finds, for each bug, a seed that fails with it.
pub(crate) fn assert_caught<B: Copy + Debug + Send + Sync>(
    bugs: &[B],
    search: impl Fn(B) -> Option<(u64, Violation)> + Sync,
) {
    let missed = Mutex::new(Vec::new());
    for_each_parallel(bugs, |&bug| match search(bug) {
        Some((seed, Violation(text))) => {
            println!("planted {bug:?}: caught by seed {seed}: {text:.150}")
        }
        None => missed.lock().unwrap().push(bug),
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "no seed of the search catches {missed:?}");
}

/// Runs these seeds on all CPUs. Returns the sum of the clean ones, and the others in order.
pub(crate) fn run_seeds<S: Default + AddAssign + Send>(
    seeds: &[u64],
    run: impl Fn(u64) -> CheckResult<S> + Sync,
) -> (S, Vec<(u64, Violation)>) {
    let total = Mutex::new(S::default());
    let failures = Mutex::new(Vec::new());
    for_each_parallel(seeds, |&seed| match run(seed) {
        Ok(summary) => *total.lock().unwrap() += summary,
        Err(violation) => failures.lock().unwrap().push((seed, violation)),
    });
    let mut failures = failures.into_inner().unwrap();
    failures.sort_by_key(|(seed, _)| *seed);
    (total.into_inner().unwrap(), failures)
}

/// Calls `action` for each item, on all CPUs.
pub(crate) fn for_each_parallel<T: Sync>(items: &[T], action: impl Fn(&T) + Sync) {
    let next = AtomicUsize::new(0);
    let threads = std::thread::available_parallelism().map_or(2, |n| n.get());
    std::thread::scope(|scope| {
        for _ in 0..threads {
            scope.spawn(|| {
                while let Some(item) = items.get(next.fetch_add(1, Ordering::Relaxed)) {
                    action(item);
                }
            });
        }
    });
}
