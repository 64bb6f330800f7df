//! The shard core in the simulated world: many seeds must be clean, and planted bugs must be found.
//!
//! `RINGMQ_SIM_SEEDS` sets how many seeds are run, `RINGMQ_SIM_FIRST` the first of them, `RINGMQ_SIM_STEP`
//! the distance between two (10: all are about the same, see `sim::plan`); `RINGMQ_SIM_SEED`
//! replays one with a trace (`cargo xtask sim SEED`), `RINGMQ_SIM_BUG` with that planted bug.

use crate::seeds::{each, number, seeds};
use ringmq_sim::planted::Bug;
use ringmq_sim::{Summary, Violation, run};
use std::collections::BTreeMap;
use std::sync::{Mutex, OnceLock};

/// A planted bug must be found within so many seeds.
const SEEDS_PER_BUG: u64 = 60;
/// Clocks leap in few lives, and fewer have something to lose by it.
const SEEDS_PER_LEAP: u64 = 300;
/// With so many seeds a harmless one is tried.
const SEEDS_PER_HARMLESS_BUG: usize = 30;

/// On a full disk a hole is punched before the index of its segment can be written.
#[test]
fn an_index_may_list_messages_of_a_hole() {
    run(1_798_262_682_057_917, None, false).unwrap_or_else(|found| panic!("{found}"));
}

#[test]
fn faults_that_were_found_stay_away() {
    for (seed, fault) in [
        (3143, "a message group overtook a message that a filter had left to others"),
        (6291, "the judge took a write from before a failure for a later one"),
        (7450, "idle clients used up the events while a request waited for its time limit"),
    ] {
        if let Err(found) = run(seed, None, false) {
            panic!("simulation: seed {seed}: {found}. Before, {fault}");
        }
    }
}

#[test]
fn simulation_seeds_are_clean() {
    if let Some(seed) = number("RINGMQ_SIM_SEED") {
        // With a planted bug, by its name.
        let name = std::env::var("RINGMQ_SIM_BUG").ok();
        let is_named = |bug: &&Bug| name.as_ref() == Some(&format!("{bug:?}"));
        let bug = Bug::ALL.iter().chain(Bug::HARMLESS).find(is_named).copied();
        match run(seed, bug, true) {
            Ok(summary) => println!("simulation: seed {seed} is clean: {summary:?}"),
            Err(found) => panic!("simulation: seed {seed}: {found}"),
        }
        return;
    }
    let (seeds, step) = (seeds(240, 1_200), number("RINGMQ_SIM_STEP").unwrap_or(1));
    let count = seeds.end - seeds.start;
    let seeds: Vec<u64> = (0..count).map(|n| seeds.start + n * step).collect();
    let (total, failures) = (Mutex::new(Summary::default()), Mutex::new(Vec::new()));
    each(&seeds, |&seed| match run(seed, None, false) {
        Ok(summary) => *total.lock().unwrap() += summary,
        Err(found) => failures.lock().unwrap().push((seed, found)),
    });
    let (total, mut failures) = (total.into_inner().unwrap(), failures.into_inner().unwrap());
    failures.sort_by_key(|(seed, _)| *seed);
    for (count, seed, found) in by_kind(&failures) {
        println!("simulation: seed {seed} and {} like it: {found}", count - 1);
        println!("  replay: cargo xtask sim {seed}");
    }
    ringmq_sim::say(format_args!(
        "simulation: {} seeds clean, {} crashes ({} power losses), {} acknowledged messages checked, \
         {} records read back, {} lost with the power as allowed, {} commits, {} popped, {} of them acknowledged, {} in order, {} left out by filters, {} failed disk operations, {} units staged, {} segments, \
         {} indexes, {} spoiled, {} units spoiled, {} transactions begun, {} ends, {} questions, {} tables read, {} transfers, {} expired, {} retired, {} holes, {} events",
        count - failures.len() as u64,
        total.crashes,
        total.power_losses,
        total.acknowledged,
        total.seen,
        total.lost,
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
        total.expired,
        total.retired,
        total.holes,
        total.events,
    ));
    assert!(failures.is_empty(), "{} of {count} seeds broke a promise", failures.len());
}

/// The first of each kind of failure, and how many there are of it.
fn by_kind(failures: &[(u64, Violation)]) -> Vec<(usize, u64, &Violation)> {
    let kind = |found: &Violation| -> String {
        found.0.chars().filter(|c| !c.is_ascii_digit()).take(40).collect()
    };
    let mut kinds: BTreeMap<String, (usize, u64, &Violation)> = BTreeMap::new();
    for (seed, found) in failures {
        kinds.entry(kind(found)).or_insert((0, *seed, found)).0 += 1;
    }
    kinds.into_values().collect()
}

/// A judge that never condemned anything proves nothing.
#[test]
fn planted_bugs_are_caught() {
    let clean = clean_seeds();
    let asked = clean.iter().fold(Summary::default(), |mut total, (_, summary)| {
        total += *summary;
        total
    });
    let missed = Mutex::new(Vec::new());
    each(Bug::ALL, |bug| {
        if !bug.can_strike(&asked) {
            println!("planted {bug:?}: nothing that it could spoil was asked for");
            return;
        }
        let catches = |seed: u64| Some((seed, run(seed, Some(*bug), false).err()?));
        let mut caught = clean.iter().find_map(|(seed, _)| catches(*seed));
        if caught.is_none() && *bug == Bug::LeapBelieved {
            let mut more = SEEDS_PER_BUG + 1..=SEEDS_PER_LEAP;
            caught = more.find_map(|seed| catches(seed).filter(|_| run(seed, None, false).is_ok()));
        }
        match caught {
            Some((seed, found)) => {
                let text: String = found.0.chars().take(150).collect();
                println!("planted {bug:?}: caught by seed {seed}: {text}");
            }
            None => missed.lock().unwrap().push(*bug),
        }
    });
    let missed = missed.into_inner().unwrap();
    assert!(missed.is_empty(), "not caught within {SEEDS_PER_BUG} seeds: {missed:?}");
}

/// What is derived may be missing or wrong, and nobody sees a difference.
#[test]
fn harmless_bugs_do_no_harm() {
    let clean = clean_seeds();
    each(Bug::HARMLESS, |bug| {
        for (seed, _) in clean.iter().take(SEEDS_PER_HARMLESS_BUG) {
            if let Err(found) = run(*seed, Some(*bug), false) {
                panic!("{bug:?} must do no harm; seed {seed}: {found}");
            }
        }
    });
}

/// The seeds with which bugs are looked for, without those that fail by themselves: those in which least happens first, as
/// they cost least.
fn clean_seeds() -> &'static [(u64, Summary)] {
    static CLEAN: OnceLock<Vec<(u64, Summary)>> = OnceLock::new();
    CLEAN.get_or_init(|| {
        let seeds: Vec<u64> = (1..=SEEDS_PER_BUG).collect();
        let clean = Mutex::new(Vec::new());
        each(&seeds, |seed| {
            let summary = run(*seed, None, false).ok();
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
