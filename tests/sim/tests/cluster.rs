//! Several brokers that change under traffic. `RINGMQ_SIM_SEEDS` and `RINGMQ_SIM_FIRST` set
//! which seeds are run, and `RINGMQ_SIM_SEED` replays one.

use crate::replicas::number;
use ringmq_sim::cluster::{Bug, functions, run};

/// promise: fifo
#[test]
fn drains_and_new_brokers_reorder_no_message_group() {
    let only = number("RINGMQ_SIM_SEED");
    let first = only.or(number("RINGMQ_SIM_FIRST")).unwrap_or(1);
    let count = only.map_or(number("RINGMQ_SIM_SEEDS").unwrap_or(100), |_| 1);
    let clean = |seed| run(seed, None).unwrap_or_else(|it| panic!("cluster: seed {seed}: {it}"));
    let acknowledged: u64 = (first..first + count).map(clean).sum();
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
    let only = number("RINGMQ_SIM_SEED");
    let first = only.or(number("RINGMQ_SIM_FIRST")).unwrap_or(1);
    let count = only.map_or(number("RINGMQ_SIM_SEEDS").unwrap_or(30), |_| 1);
    let clean = |seed| {
        functions::run(seed, None).unwrap_or_else(|it| panic!("functions: seed {seed}: {it}"))
    };
    let all: Vec<_> = (first..first + count).map(clean).collect();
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
