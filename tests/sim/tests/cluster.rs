//! Several brokers that change under traffic.

use ringmq_sim::cluster::{OrderingBug, functions, moves, run};
use ringmq_test_support::extent::{replay_on_panic, replayed_seed, seeds_or};

/// promise: fifo
#[test]
fn drains_and_new_brokers_reorder_no_message_group() {
    let only = replayed_seed();
    let seeds = seeds_or(1..=100);
    let count = seeds.len() as u64;
    let clean = |seed| run(seed, None).unwrap_or_else(|it| panic!("cluster: seed {seed}: {it}"));
    let acknowledged: u64 = seeds.iter().map(|seed| replay_on_panic(*seed, clean)).sum();
    ringmq_sim::print_uncaptured(format_args!(
        "cluster: {count} seeds, {acknowledged} acknowledged, in order"
    ));
    assert!(only.is_some() || acknowledged >= 10 * count, "there was hardly any traffic");
}

#[test]
fn planted_bugs_of_placement_are_caught() {
    for bug in OrderingBug::ALL {
        let found = (1..=10).find_map(|seed| run(seed, Some(bug)).err());
        let is_caught = found.as_ref().is_some_and(|it| it.0.starts_with("out of order"));
        assert!(is_caught, "{bug:?}: {found:?}");
    }
}

/// promise: at-least-once
#[test]
fn functions_skip_nothing_through_deploys_faults_and_crashes() {
    let only = replayed_seed();
    let seeds = seeds_or(1..=30);
    let first = seeds[0];
    let count = seeds.len() as u64;
    let clean = |seed| {
        functions::run(seed, None).unwrap_or_else(|it| panic!("functions: seed {seed}: {it}"))
    };
    let all: Vec<_> = seeds.iter().map(|seed| replay_on_panic(*seed, clean)).collect();
    assert_eq!(all[0], clean(first), "a seed replays, with the same fuel");
    let delivered: u64 = all.iter().map(|it| it.delivered).sum();
    ringmq_sim::print_uncaptured(format_args!("functions: {count} seeds, {delivered} delivered"));
    assert!(only.is_some() || delivered >= 50 * count && all.iter().any(|it| it.fuel > 0));
}

#[test]
fn planted_bugs_of_functions_are_caught() {
    use functions::FunctionBug;
    for bug in [
        FunctionBug::FaultIsNoMatch,
        FunctionBug::MarksSurviveDeploy,
        FunctionBug::StartsConfirmed,
        FunctionBug::OneMessageDropped,
    ] {
        let mut found = (1..=40).filter_map(|seed| functions::run(seed, Some(bug)).err());
        assert!(found.any(|it| it.0.starts_with("wrongly skipped")), "{bug:?} is not caught");
    }
}

#[test]
fn a_restore_leaves_out_a_delayed_message_whose_recall_lies_in_a_hole() {
    assert_eq!(moves::run(620, None).unwrap_or_else(|it| panic!("{it}")).restores, 1);
}

#[test]
fn a_moved_queue_is_complete_in_one_place() {
    let only = replayed_seed();
    let seeds = seeds_or(1..=100);
    let first = seeds[0];
    let count = seeds.len() as u64;
    let clean =
        |seed| moves::run(seed, None).unwrap_or_else(|it| panic!("moves: seed {seed}: {it}"));
    let all: Vec<_> = seeds.iter().map(|seed| replay_on_panic(*seed, clean)).collect();
    assert_eq!(all[0], clean(first), "a seed replays");
    let sum = |counter: fn(&moves::MoveRunSummary) -> u64| all.iter().map(counter).sum::<u64>();
    let moved = sum(|it| it.moves);
    let sent = sum(|it| it.acknowledged);
    let crashes = sum(|it| it.crashes);
    let failovers = sum(|it| it.failovers);
    let restores = sum(|it| it.restores);
    ringmq_sim::print_uncaptured(format_args!(
        "moves: {count} seeds, {moved} moves, {sent} acknowledged, {crashes} crashes, {failovers} \
         failovers, {restores} restores"
    ));
    assert!(only.is_some() || restores >= count / 2);
    assert!(only.is_some() || moved >= 3 * count && sent >= 30 * count && failovers > 0);
}

#[test]
fn a_restored_target_waits_30_s_for_its_source_and_reuses_no_offset() {
    for seed in 1..=5 {
        let closed_seconds = moves::restore_without_source(seed).unwrap();
        assert!((29..35).contains(&closed_seconds), "seed {seed}: {closed_seconds}");
    }
}

/// promise: fifo
#[test]
fn a_delayed_message_waits_for_an_offline_source_until_that_is_forgotten() {
    for seed in 1..=3 {
        let delivered = |is_forgotten| moves::delayed_across_switch(seed, is_forgotten).unwrap();
        assert_eq!(delivered(false), [vec![], vec![0, 1]], "seed {seed}");
        assert_eq!(delivered(true), [vec![], vec![1]], "seed {seed}");
    }
}

#[test]
fn planted_bugs_of_moves_are_caught() {
    for bug in moves::MoveBug::ALL {
        let found = (1..=300).find_map(|seed| Some((seed, moves::run(seed, Some(bug)).err()?)));
        let (seed, found) = found.unwrap_or_else(|| panic!("{bug:?} is not caught"));
        assert!(moves::run(seed, None).is_ok(), "seed {seed} fails without {bug:?} too");
        ringmq_sim::print_uncaptured(format_args!("{bug:?} is caught by seed {seed}: {found}"));
    }
}
