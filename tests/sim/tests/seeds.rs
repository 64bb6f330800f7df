//! Runs seeds on all CPUs.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_sim::{CheckResult, Violation};
use std::ops::AddAssign;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};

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
