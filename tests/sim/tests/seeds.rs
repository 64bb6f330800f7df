//! Which seeds the tests run, and running them on all CPUs.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_sim::{CheckResult, Violation};
use std::ops::{AddAssign, Range};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

pub(crate) fn env_number(variable: &str) -> Option<u64> {
    let text = std::env::var(variable).ok()?;
    Some(text.parse().unwrap_or_else(|_| panic!("{variable}={text} is no number")))
}

/// `RINGMQ_SIM_SEED` alone, or `RINGMQ_SIM_SEEDS` seeds from `RINGMQ_SIM_FIRST` on. By default
/// there are `short` of them, and `full` with `TEST_ROUNDS=all`.
pub(crate) fn seed_range(short: u64, full: u64) -> Range<u64> {
    if let Some(seed) = env_number("RINGMQ_SIM_SEED") {
        return seed..seed + 1;
    }
    let is_full = std::env::var("TEST_ROUNDS").is_ok_and(|rounds| rounds == "all");
    let first = env_number("RINGMQ_SIM_FIRST").unwrap_or(1);
    first..first + env_number("RINGMQ_SIM_SEEDS").unwrap_or(if is_full { full } else { short })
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
