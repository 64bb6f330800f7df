//! Disks that limp in the simulated worlds: when the fault ends, everything that was acknowledged is
//! delivered.

use crate::seeds::run_seeds;
use ringmq_sim::planted::RuntimeBug;
use ringmq_sim::{CheckResult, print_uncaptured, replicas, run_limping};
use ringmq_test_support::extent::{print_replay, replayed_seed, seeds_or};
use ringmq_test_support::settings::SeedSettings::{self, Tuned};
use std::fmt::Debug;
use std::ops::AddAssign;

/// A planted bug must be found within so many seeds.
const SEEDS_PER_BUG: u64 = 200;
/// The search begins at a seed that is known to catch the bug, because each takes seconds.
const FIRST_SEED_FOR_BUG: u64 = 15;

/// `run` takes a seed, its settings, and whether to trace it.
fn assert_seeds_are_clean<S: Default + AddAssign + Send + Debug>(
    title: &str,
    failed_before: &[u64],
    run: impl Fn(u64, SeedSettings, bool) -> CheckResult<S> + Sync,
) {
    let seeds = seeds_or((1..=12).chain(failed_before.iter().copied()));
    let is_traced = replayed_seed().is_some();
    let (total, failures) = run_seeds(&seeds, |seed| run(seed, SeedSettings::of(seed), is_traced));
    for (seed, violation) in &failures {
        println!("{title}: seed {seed}: {violation}");
        print_replay(*seed);
    }
    let (count, failed) = (seeds.len(), failures.len());
    print_uncaptured(format_args!("{title}: {count} seeds, {failed} failed, {total:?}"));
    assert!(failures.is_empty(), "{failed} of {count} seeds broke a promise");
}

#[test]
fn a_limping_broker_delivers_everything() {
    assert_seeds_are_clean(
        "limping brokers",
        &[193, 467, 517, 1374],
        |seed, settings, is_traced| run_limping(seed, settings, None, is_traced),
    );
}

#[test]
fn a_limping_replica_set_delivers_everything() {
    assert_seeds_are_clean(
        "limping replicas",
        &[665, 1127, 6523, 6853, 7693],
        replicas::run_limping,
    );
}

#[test]
fn a_read_that_is_given_up_is_caught() {
    let bug = RuntimeBug::TimerReadGivenUp;
    let catches = |seed: u64| {
        let violation = run_limping(seed, Tuned, Some(bug), false).err()?;
        run_limping(seed, Tuned, None, false).is_ok().then_some((seed, violation))
    };
    let mut seeds = FIRST_SEED_FOR_BUG..FIRST_SEED_FOR_BUG + SEEDS_PER_BUG;
    let (seed, violation) = seeds.find_map(catches).expect("a seed finds the bug");
    let text: String = violation.0.chars().take(150).collect();
    println!("planted {bug:?}: caught by seed {seed}: {text}");
}
