//! Seeded histories of real processes in which a disk, a link or a clock limps for a while.
#![cfg(target_os = "linux")]

use ringmq_test_support::extent::{print_replay, requested_seeds, seeds_or};
use ringmq_tests::chaos::limping::plan::{LimpingFault, LimpingPlan, ReplicaRole};
use ringmq_tests::chaos::limping::run;
use ringmq_tests::print_uncaptured;
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

/// Seeds with the default settings. Each has found a bug with its fault.
const FIXED_SEEDS: [(u64, LimpingFault); 6] = [
    (37, LimpingFault::SlowSyncs { ms: 400 }),
    (4, LimpingFault::WrongClock { of: ReplicaRole::Master, hours: 25 }),
    (2, LimpingFault::UnreachableNameServer { is_leader: true, killed: ReplicaRole::Master }),
    (19, LimpingFault::SlowWrites(ReplicaRole::Slave)),
    (16, LimpingFault::ReadsFail),
    (79, LimpingFault::SlowReads),
];
/// A history mostly waits. The fixed seeds share the machine with other tests.
const FIXED_SEEDS_AT_ONCE: usize = 2;
const REQUESTED_SEEDS_PER_CPU: usize = 3;

/// promise: at-least-once, never-early
#[test]
fn a_limping_part_costs_time_and_no_message() {
    let seeds = seeds_or(FIXED_SEEDS.map(|(seed, _)| seed));
    let cpus = thread::available_parallelism().map_or(1, usize::from);
    let at_once = requested_seeds().map_or(FIXED_SEEDS_AT_ONCE, |_| REQUESTED_SEEDS_PER_CPU * cpus);
    let (next, acknowledged) = (AtomicUsize::new(0), AtomicUsize::new(0));
    let failed = Mutex::new(Vec::new());
    let run_next_seeds = || {
        while let Some(&seed) = seeds.get(next.fetch_add(1, Ordering::Relaxed)) {
            let plan = LimpingPlan::generate(seed);
            eprintln!("[test] seed {seed}: {plan:?}");
            match run(seed) {
                Ok(findings) => {
                    acknowledged.fetch_add(findings.acknowledged, Ordering::Relaxed);
                }
                Err(failure) => {
                    print_uncaptured(format_args!("limping: seed {seed}, {plan:?}: {failure}"));
                    failed.lock().unwrap().push(seed);
                }
            }
        }
    };
    thread::scope(|scope| {
        for _ in 0..at_once {
            scope.spawn(run_next_seeds);
        }
    });
    let failed = failed.into_inner().unwrap();
    failed.iter().copied().for_each(print_replay);
    print_uncaptured(format_args!(
        "limping: {} seeds, {} acknowledged, {} seeds failed",
        seeds.len(),
        acknowledged.into_inner(),
        failed.len()
    ));
    assert!(failed.is_empty(), "seeds that failed: {failed:?}");
}

#[test]
fn the_fixed_seeds_keep_their_faults() {
    for (seed, fault) in FIXED_SEEDS {
        let plan = LimpingPlan::generate(seed);
        assert_eq!(plan.fault, fault, "seed {seed}");
        assert_eq!(plan.open_transactions > 0, fault == LimpingFault::SlowReads, "seed {seed}");
    }
}
