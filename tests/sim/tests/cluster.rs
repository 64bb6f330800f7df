//! Several brokers that change under traffic. `RINGMQ_SIM_SEEDS` and `RINGMQ_SIM_FIRST` set
//! which seeds are run, and `RINGMQ_SIM_SEED` replays one.

use crate::seeds::{number, seeds};
use ringmq_sim::cluster::{Bug, functions, moves, run};

/// promise: fifo
#[test]
fn drains_and_new_brokers_reorder_no_message_group() {
    let (only, seeds) = (number("RINGMQ_SIM_SEED"), seeds(100, 100));
    let count = seeds.end - seeds.start;
    let clean = |seed| run(seed, None).unwrap_or_else(|it| panic!("cluster: seed {seed}: {it}"));
    let acknowledged: u64 = seeds.map(clean).sum();
    ringmq_sim::say(format_args!("cluster: {count} seeds, {acknowledged} acknowledged, in order"));
    assert!(only.is_some() || acknowledged >= 10 * count, "there was hardly any traffic");
}

#[test]
fn planted_bugs_of_placement_are_caught() {
    for bug in Bug::ALL {
        let found = (1..=10).find_map(|seed| run(seed, Some(bug)).err());
        let is_caught = found.as_ref().is_some_and(|it| it.0.starts_with("out of order"));
        assert!(is_caught, "{bug:?}: {found:?}");
    }
}

/// promise: at-least-once
#[test]
fn functions_skip_nothing_through_deploys_faults_and_crashes() {
    let (only, seeds) = (number("RINGMQ_SIM_SEED"), seeds(30, 30));
    let (first, count) = (seeds.start, seeds.end - seeds.start);
    let clean = |seed| {
        functions::run(seed, None).unwrap_or_else(|it| panic!("functions: seed {seed}: {it}"))
    };
    let all: Vec<_> = seeds.map(clean).collect();
    assert_eq!(all[0], clean(first), "a seed replays, with the same fuel");
    let delivered: u64 = all.iter().map(|it| it.delivered).sum();
    ringmq_sim::say(format_args!("functions: {count} seeds, {delivered} delivered"));
    assert!(only.is_some() || delivered >= 50 * count && all.iter().any(|it| it.fuel > 0));
}

#[test]
fn planted_bugs_of_functions_are_caught() {
    use functions::Bug;
    for bug in [Bug::FaultIsNoMatch, Bug::MarksSurviveDeploy, Bug::StartsConfirmed] {
        let mut found = (1..=40).filter_map(|seed| functions::run(seed, Some(bug)).err());
        assert!(found.any(|it| it.0.starts_with("wrongly skipped")), "{bug:?} is not caught");
    }
}

#[test]
fn a_moved_queue_is_whole_in_one_place() {
    let (only, seeds) = (number("RINGMQ_SIM_SEED"), seeds(100, 100));
    let (first, count) = (seeds.start, seeds.end - seeds.start);
    let clean =
        |seed| moves::run(seed, None).unwrap_or_else(|it| panic!("moves: seed {seed}: {it}"));
    let all: Vec<_> = seeds.map(clean).collect();
    assert_eq!(all[0], clean(first), "a seed replays");
    let sum = |of: fn(&moves::Outcome) -> u64| all.iter().map(of).sum::<u64>();
    let (moved, sent) = (sum(|it| it.moves), sum(|it| it.acknowledged));
    let (crashes, failovers) = (sum(|it| it.crashes), sum(|it| it.failovers));
    ringmq_sim::say(format_args!(
        "moves: {count} seeds, {moved} moves, {sent} acknowledged, {crashes} crashes, {failovers} failovers"
    ));
    assert!(only.is_some() || moved >= 3 * count && sent >= 30 * count && failovers > 0);
}

#[test]
fn planted_bugs_of_moves_are_caught() {
    for bug in moves::Bug::ALL {
        let found = (1..=300).find_map(|seed| Some((seed, moves::run(seed, Some(bug)).err()?)));
        let (seed, found) = found.unwrap_or_else(|| panic!("{bug:?} is not caught"));
        assert!(moves::run(seed, None).is_ok(), "seed {seed} fails without {bug:?} too");
        ringmq_sim::say(format_args!("{bug:?} is caught by seed {seed}: {found}"));
    }
}
