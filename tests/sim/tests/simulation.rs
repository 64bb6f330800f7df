//! The shard core in the simulated world: many seeds must be clean, and planted bugs must be found.
//!
//! A replayed seed (`cargo xtask sim SEED`) is traced, and has the planted bug that `RINGMQ_SIM_BUG` names.

use crate::seeds::{for_each_parallel, run_seeds};
use ringmq_sim::planted::RuntimeBug;
use ringmq_sim::{RunSummary, Violation, run};
use ringmq_test_support::extent::{print_replay, replayed_seed, seeds_or};
use ringmq_test_support::settings::SeedSettings::{self, Tuned};
use std::collections::BTreeMap;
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
    if let Some(seed) = replayed_seed() {
        // `RINGMQ_SIM_BUG` may name a planted bug.
        let name = std::env::var("RINGMQ_SIM_BUG").ok();
        let is_named = |bug: &&RuntimeBug| name.as_ref() == Some(&format!("{bug:?}"));
        let bug = RuntimeBug::ALL.iter().chain(RuntimeBug::HARMLESS).find(is_named).copied();
        let settings = if bug.is_some() { Tuned } else { SeedSettings::of(seed) };
        match run(seed, settings, bug, true) {
            Ok(summary) => println!("simulation: seed {seed} is clean: {summary:?}"),
            Err(violation) => panic!("simulation: seed {seed}: {violation}"),
        }
        return;
    }
    let seeds = seeds_or(1..=240);
    let count = seeds.len() as u64;
    let (total, failures) =
        run_seeds(&seeds, |seed| run(seed, SeedSettings::of(seed), None, false));
    for (count, seed, violation) in group_by_kind(&failures) {
        println!("simulation: seed {seed} and {} like it: {violation}", count - 1);
        print_replay(seed);
    }
    ringmq_sim::print_uncaptured(format_args!(
        "simulation: {} seeds clean, {} crashes ({} power losses), {} acknowledged messages checked, \
         {} records read back ({} before the flush), {} commits, {} popped, {} of them acknowledged, {} in order, {} left out by filters, {} failed disk operations, {} units staged, {} segments, \
         {} indexes, {} spoiled, {} units spoiled, {} transactions begun, {} ends, {} questions, {} tables read, {} transfers, {} bytes read ahead, {} expired, {} retired, {} holes, {} events; {}",
        count - failures.len() as u64,
        total.crashes,
        total.power_losses,
        total.acknowledged,
        total.seen,
        total.seen_unflushed,
        total.commits,
        total.popped,
        total.acked,
        total.ordered,
        total.left_out,
        total.failed_operations,
        total.staged,
        total.segments,
        total.indexes,
        total.spoiled,
        total.rotten,
        total.transactions,
        total.ended,
        total.checks,
        total.tables,
        total.transfers,
        total.read_ahead_bytes,
        total.expired,
        total.retired,
        total.holes,
        total.events,
        total.excused,
    ));
    assert!(failures.is_empty(), "{} of {count} seeds broke a promise", failures.len());
    assert!(count < 240 || total.read_ahead_bytes > 0, "nothing was read ahead");
    assert!(count < 240 || total.seen_unflushed > 0, "nothing was read before the flush");
}

/// The first of each kind of failure, and how many there are of it.
fn group_by_kind(failures: &[(u64, Violation)]) -> Vec<(usize, u64, &Violation)> {
    let kind = |violation: &Violation| -> String {
        violation.0.chars().filter(|c| !c.is_ascii_digit()).take(40).collect()
    };
    let mut kinds: BTreeMap<String, (usize, u64, &Violation)> = BTreeMap::new();
    for (seed, violation) in failures {
        kinds.entry(kind(violation)).or_insert((0, *seed, violation)).0 += 1;
    }
    kinds.into_values().collect()
}

/// Proves that the oracle can detect each planted bug.
#[test]
fn planted_bugs_are_caught() {
    let clean = passing_seeds_cheapest_first();
    let missed = Mutex::new(Vec::new());
    for_each_parallel(RuntimeBug::ALL, |bug| {
        let catches = |seed: u64| Some((seed, run(seed, Tuned, Some(*bug), false).err()?));
        let mut caught = clean.iter().find_map(|(seed, _)| catches(*seed));
        if caught.is_none() && RARE_BUGS.contains(bug) {
            let mut more = SEEDS_PER_BUG + 1..=SEEDS_PER_RARE_BUG;
            caught = more
                .find_map(|seed| catches(seed).filter(|_| run(seed, Tuned, None, false).is_ok()));
        }
        match caught {
            Some((seed, violation)) => {
                let text: String = violation.0.chars().take(150).collect();
                println!("planted {bug:?}: caught by seed {seed}: {text}");
            }
            None => missed.lock().unwrap().push(*bug),
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not caught within {SEEDS_PER_BUG} seeds: {missed:?}");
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
