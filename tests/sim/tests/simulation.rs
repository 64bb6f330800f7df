//! The shard core in the simulated world: many seeds must be clean, and planted bugs must be found.
//!
//! A replayed seed (`cargo xtask sim SEED`) is traced, and has the planted bug that `RINGMQ_SIM_BUG` names.

use crate::seeds::{assert_caught, assert_clean, for_each_parallel};
use ringmq_sim::planted::RuntimeBug;
use ringmq_sim::{RunSummary, run};
use ringmq_test_support::extent::seeds_or;
use ringmq_test_support::settings::SeedSettings::{self, Tuned};
use std::sync::{Mutex, OnceLock};

/// A planted bug must be found within so many seeds.
const SEEDS_PER_BUG: u64 = 60;
/// Few seeds have a clock jump that would expire messages, or leave a transaction to its check-backs.
const RARE_BUGS: [RuntimeBug; 2] = [RuntimeBug::LeapBelieved, RuntimeBug::CheckBackLost];
const SEEDS_PER_RARE_BUG: u64 = 300;
const SEEDS_PER_HARMLESS_BUG: usize = 30;

/// On a full disk a hole is punched before the index of its segment can be written.
#[test]
fn an_index_may_list_messages_of_a_hole() {
    run(1_798_262_682_057_917, Tuned, None, false)
        .unwrap_or_else(|violation| panic!("{violation}"));
}

#[test]
fn regression_seeds_stay_clean() {
    for (seed, fault) in [
        (1523, "a shard that missed a deletion in a power loss kept the topic"),
        (3143, "a message group overtook a message that a filter had left to others"),
        (3275, "the oracle took a message for absent that had expired before the audit read it"),
        (4601, "random bytes finalized the upgrade"),
        (5261, "the oracle took a delayed message for lost whose first delivery was corrupt"),
        (5714, "random bytes exported delayed messages"),
        (6291, "the judge took a write from before a failure for a later one"),
        (7450, "idle clients used up the events while a request waited for its time limit"),
    ] {
        for settings in SeedSettings::ALL {
            if let Err(violation) = run(seed, settings, None, false) {
                panic!("simulation: seed {seed}, {settings:?}: {violation}. Before, {fault}");
            }
        }
    }
}

#[test]
fn simulation_seeds_are_clean() {
    let seeds = seeds_or(1..=240);
    let count = seeds.len();
    let bugs = [RuntimeBug::ALL, RuntimeBug::HARMLESS].concat();
    let total = assert_clean("simulation", &seeds, &bugs, run);
    assert!(count < 240 || total.read_ahead_bytes > 0, "nothing was read ahead");
    assert!(count < 240 || total.seen_unflushed > 0, "nothing was read before the flush");
}

/// Proves that the oracle can detect each planted bug.
#[test]
fn planted_bugs_are_caught() {
    let clean = passing_seeds_cheapest_first();
    assert_caught(RuntimeBug::ALL, |bug| {
        let catches = |seed: u64| Some((seed, run(seed, Tuned, Some(bug), false).err()?));
        let mut caught = clean.iter().find_map(|(seed, _)| catches(*seed));
        if caught.is_none() && RARE_BUGS.contains(&bug) {
            let mut more = SEEDS_PER_BUG + 1..=SEEDS_PER_RARE_BUG;
            caught = more
                .find_map(|seed| catches(seed).filter(|_| run(seed, Tuned, None, false).is_ok()));
        }
        caught
    });
}

/// Missing or wrong derived files must make no difference to clients.
#[test]
fn harmless_bugs_do_no_harm() {
    let clean = passing_seeds_cheapest_first();
    for_each_parallel(RuntimeBug::HARMLESS, |bug| {
        for (seed, _) in clean.iter().take(SEEDS_PER_HARMLESS_BUG) {
            if let Err(violation) = run(*seed, Tuned, Some(*bug), false) {
                panic!("{bug:?} must do no harm; seed {seed}: {violation}");
            }
        }
    });
}

/// The seeds that pass without a planted bug, cheapest first by number of events.
fn passing_seeds_cheapest_first() -> &'static [(u64, RunSummary)] {
    static CLEAN: OnceLock<Vec<(u64, RunSummary)>> = OnceLock::new();
    CLEAN.get_or_init(|| {
        let seeds: Vec<u64> = (1..=SEEDS_PER_BUG).collect();
        let clean = Mutex::new(Vec::new());
        for_each_parallel(&seeds, |seed| {
            let summary = run(*seed, Tuned, None, false).ok();
            clean
                .lock()
                .expect("nobody panics with it")
                .extend(summary.map(|summary| (*seed, summary)));
        });
        let mut clean = clean.into_inner().expect("nobody panics with it");
        clean.sort_by_key(|(seed, summary)| (summary.events, *seed));
        clean
    })
}
