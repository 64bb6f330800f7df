//! A replica set with a learner in the simulated world.

use crate::seeds::assert_clean;
use ringmq_sim::replicas::{LearnerBug, run_with_learner};
use ringmq_test_support::extent::seeds_or;
use ringmq_test_support::settings::SeedSettings;

/// Seeds that once found a bug.
const REGRESSION_SEEDS: &[u64] = &[
    564, // An interrupted promotion kept a write that a power failure then lost.
];

#[test]
fn a_learner_changes_nothing_and_its_promotion_has_all_before_the_printed_time() {
    let seeds = seeds_or((1..=24).chain(REGRESSION_SEEDS.iter().copied()));
    let count = seeds.len();
    let total = assert_clean("learner", &seeds, &[], run_with_learner);
    let cases = [total.refusals, total.offsets_checked, total.lone_freezes];
    assert!(count < 24 || !cases.contains(&0), "a case did not occur");
    assert!(count < 200 || total.truncations > 0, "no learner truncated its log");
}

#[test]
fn planted_bugs_of_a_learner_are_caught() {
    let bugs = [
        (LearnerBug::IsWaitedFor, "the master waits for its learner"),
        (LearnerBug::OverstatesTime, "the promoted learner lacks"),
    ];
    for (bug, text) in bugs {
        let catches = |seed: u64| {
            let result = run_with_learner(seed, SeedSettings::Tuned, Some(bug), false);
            result.is_err_and(|violation| violation.0.contains(text))
        };
        // These seeds have no other faults.
        assert!((3..=300).step_by(3).any(catches), "{bug:?} was not caught");
    }
}
