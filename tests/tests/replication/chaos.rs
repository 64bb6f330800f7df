//! Seeded rounds of faults on a replica set of real processes, and tests of the checker that
//! verifies those rounds.
//!
//! A requested seed has three rounds. `cargo xtask prove` sums the lines that begin with `chaos:`.
#![cfg(target_os = "linux")]

use ringmq_test_support::extent::{print_replay, replay_on_panic, seeds_or};
use ringmq_test_support::safety::ExcuseCounts;
use ringmq_test_support::settings::SeedSettings;
use ringmq_tests::chaos::oracle::{
    ChaosFindings, ExcusedMessages, ObservedMessage, PerTrafficKind, TrafficKind, check_guarantees,
    check_with_excuses,
};
use ringmq_tests::chaos::plan::{self, ChaosFault, ChaosServer, DirectoryCorruption, FaultMix};
use ringmq_tests::chaos::{ChaosTraffic, ROUNDS_PER_SEED, rounds_per_seed, run, verify_traffic};
use ringmq_tests::elected::start_healed;
use ringmq_tests::{elected_set, print_uncaptured};
use std::collections::BTreeSet;
use std::mem::discriminant;
use std::time::Duration;

/// This seed's first round has the worst case: a replica is rolled back, all servers crash, and
/// that replica returns long before the others.
const FIRST_SEED: u64 = 20;
/// Both have the default settings. In the first round of 26, the master of stalled slaves is killed,
/// which loses messages if it has acknowledged them alone.
const PAIRS_SEEDS: [u64; 2] = [21, 26];

const ASYNC: &[&str] = &["--role=async_master"];

fn run_seeds(mix: FaultMix, seeds: &[u64], count: u64) {
    let mut rounds_run = 0;
    let mut failed = 0;
    let mut acknowledged = 0;
    let mut found = [0; 6];
    let mut excused = ExcuseCounts::default();
    for &seed in seeds {
        eprintln!("[test] seed {seed}");
        let outcome = replay_on_panic(seed, |seed| {
            run(mix, seed, SeedSettings::of(seed), count, &mut |_, _| {})
        });
        excused += outcome.findings.excused;
        rounds_run += outcome.rounds;
        acknowledged += outcome.findings.acknowledged;
        for (sum, (_, messages)) in found.iter_mut().zip(outcome.findings.findings()) {
            *sum += messages.len();
        }
        if let Some(failure) = outcome.failure {
            failed += 1;
            print_uncaptured(format_args!("chaos: seed {seed}: {failure}"));
            print_replay(seed);
        }
    }
    let names = ChaosFindings::default().findings().map(|(name, _)| name);
    let found: Vec<_> =
        found.iter().zip(names).map(|(sum, name)| format!("{sum} {name}")).collect();
    print_uncaptured(format_args!(
        "chaos: {rounds_run} rounds, {acknowledged} acknowledged, {}; {failed} seeds failed \
         ({mix:?}); {excused}",
        found.join(", ")
    ));
    assert_eq!(failed, 0, "seeds that failed");
}

/// promise: ack-is-durable
#[test]
fn one_bad_replica_and_any_crash_lose_nothing() {
    run_seeds(FaultMix::CorruptionAndCrash, &seeds_or([FIRST_SEED]), rounds_per_seed(2));
}

/// promise: ack-is-durable
#[test]
fn pairs_of_faults_lose_nothing() {
    run_seeds(FaultMix::AnyTwoKinds, &seeds_or(PAIRS_SEEDS), rounds_per_seed(1));
}

#[test]
fn one_lost_message_fails_a_round_of_an_async_master_that_stays() {
    let set = start_healed(elected_set().broker_flags(ASYNC).master_flags(ASYNC));
    let traffic = ChaosTraffic::start(&set);
    traffic.watch_replication(&set);
    // A busy machine can cause a failover, which excuses that attempt's message.
    let mut number = u64::MAX;
    let planted = set.supervise_until("the master stays", || {
        number -= 1;
        traffic.plant_loss(number);
        traffic.wait_for_checkpoint(&set);
        let is_expected =
            traffic.due_messages(false)[TrafficKind::Plain as usize].contains(&number);
        is_expected.then_some(number).ok_or_else(String::new)
    });
    let findings = verify_traffic(&set, &traffic, false, Duration::ZERO);
    assert!(findings.lost.contains(&(TrafficKind::Plain, planted)), "{}", findings.describe());
}

#[test]
fn a_seed_determines_its_rounds_and_every_server_returns() {
    let mut pairs = std::collections::HashSet::new();
    for seed in 0..200 {
        let all = plan::plan_rounds(FaultMix::AnyTwoKinds, seed, ROUNDS_PER_SEED);
        assert_eq!(all[..2], plan::plan_rounds(FaultMix::AnyTwoKinds, seed, 2));
        for round in all {
            pairs.insert(round.faults.each_ref().map(discriminant));
            for server in ChaosServer::ALL {
                let is_paused = round.faults.contains(&ChaosFault::Pause(server));
                let is_offline = is_paused || round.killed_servers().contains(&server);
                let returns =
                    round.restart_delays_ms.iter().filter(|(it, _)| *it == server).count();
                assert_eq!(returns, usize::from(is_offline), "{server} in {round}");
            }
        }
    }
    assert_eq!(pairs.len(), 7 * 6, "each kind of fault meets each other kind");
    let worst = plan::plan_rounds(FaultMix::CorruptionAndCrash, FIRST_SEED, 1).remove(0);
    assert!(
        matches!(worst.corruption(), Some((_, DirectoryCorruption::RollBack { .. }))),
        "{worst}"
    );
    assert_eq!(worst.killed_servers(), ChaosServer::ALL);
}

/// The verdict on one kind of traffic, of which 0, 3 and 6 were acknowledged: these are in one
/// message group, and their transactions succeed.
fn verdict(
    kind: TrafficKind,
    stored: &[u64],
    delivered: &[u64],
    early: Option<u64>,
) -> ChaosFindings {
    let seen = |numbers: &[u64]| {
        let sighting = |number: &u64| ObservedMessage {
            number: *number,
            broker: "a".to_owned(),
            is_early: early == Some(*number),
        };
        let mut all = PerTrafficKind::<Vec<ObservedMessage>>::default();
        all[kind as usize] = numbers.iter().map(sighting).collect();
        all
    };
    let mut acknowledged = PerTrafficKind::<BTreeSet<u64>>::default();
    acknowledged[kind as usize] = BTreeSet::from([0, 3, 6]);
    check_guarantees(&acknowledged, &seen(stored), &seen(delivered))
}

#[test]
fn the_checker_finds_each_violated_guarantee_and_allows_repeated_deliveries() {
    let all = [0, 3, 6];
    let clean = || ChaosFindings { acknowledged: 3, ..ChaosFindings::default() };
    for kind in TrafficKind::ALL {
        // The sends of 9 and 12 failed, and 2 is in another message group.
        assert_eq!(verdict(kind, &[0, 3, 6, 12, 9, 2], &[0, 3, 6, 3, 6], None), clean());
        assert_eq!(
            verdict(kind, &[0, 3, 3, 6], &all, None),
            ChaosFindings { stored_twice: vec![(kind, 3)], ..clean() }
        );
        assert_eq!(
            verdict(kind, &[0, 6], &all, None),
            ChaosFindings { lost: vec![(kind, 3)], ..clean() }
        );
        let skipped = vec![(kind, 6)];
        assert_eq!(
            verdict(kind, &all, &[0, 3], None),
            ChaosFindings { never_delivered: skipped, ..clean() }
        );
    }
    let early = ChaosFindings { early: vec![(TrafficKind::Delayed, 9)], ..clean() };
    assert_eq!(verdict(TrafficKind::Delayed, &[0, 3, 6, 9], &all, Some(9)), early);
    assert_eq!(verdict(TrafficKind::Delayed, &all, &[0, 3, 6, 9], Some(9)), early);
    let swapped = ChaosFindings { out_of_order: vec![(TrafficKind::Ordered, 3)], ..clean() };
    assert_eq!(verdict(TrafficKind::Ordered, &[0, 6, 3], &all, None), swapped);
    assert_eq!(verdict(TrafficKind::Ordered, &all, &[0, 6, 3, 6], None), swapped);
    assert!(verdict(TrafficKind::Plain, &all, &[0, 6, 3], None).is_clean());
    let uncommitted = verdict(TrafficKind::Transactional, &[0, 1, 3, 4, 6], &all, None);
    assert!(!uncommitted.is_clean());
    assert_eq!(
        uncommitted.describe(),
        "of 3 acknowledged: 2 uncommitted in transactional (1 to 4)"
    );
}

#[test]
fn the_checker_excuses_a_copy_only_on_another_broker_and_after_a_slow_send() {
    for (kind, brokers, slow, is_clean) in [
        (TrafficKind::Plain, ["a", "b"], 0, true),
        (TrafficKind::Plain, ["a", "b"], 1, false),
        (TrafficKind::Plain, ["a", "a"], 0, false),
        (TrafficKind::Ordered, ["a", "b"], 0, false),
    ] {
        let copy = |at: &str| ObservedMessage { number: 0, broker: at.to_owned(), is_early: false };
        let mut stored = PerTrafficKind::<Vec<ObservedMessage>>::default();
        stored[kind as usize] = brokers.map(copy).to_vec();
        let mut excused = ExcusedMessages::default();
        excused.slow_sends[kind as usize].insert(slow);
        let verdict = check_with_excuses(&Default::default(), &excused, &stored, &stored);
        assert_eq!(verdict.is_clean(), is_clean, "{kind:?} on {brokers:?}");
    }
}
