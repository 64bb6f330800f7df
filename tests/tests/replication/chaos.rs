//! Seeded rounds of faults on a replica set of real processes, and the judge of those rounds.
//!
//! `RINGMQ_CHAOS_SEED` is the first seed, and `RINGMQ_CHAOS_ROUNDS` the number of rounds. Each seed
//! has three. `cargo xtask prove` reads the lines that begin with `chaos:`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::chaos::judge::{ByKind, Kind, Sighting, Verdict, judge};
use ringmq_tests::chaos::plan::{self, Damage, Fault, Mix};
use ringmq_tests::chaos::{ROUNDS_PER_SEED, run};
use ringmq_tests::replica_set::Server;
use ringmq_tests::{rounds, say};
use std::collections::BTreeSet;
use std::mem::discriminant;

/// Its first round has the worst case: a replica is rolled back, all servers crash, and that replica
/// returns long before the others.
const FIRST_SEED: u64 = 20;

fn run_seeds(test: &str, mix: Mix, count: u64) {
    let first =
        std::env::var("RINGMQ_CHAOS_SEED").map_or(FIRST_SEED, |seed| seed.parse::<u64>().unwrap());
    let (mut played, mut failed, mut acknowledged, mut found) = (0, 0, 0, [0; 5]);
    for (seed, before) in (first..).zip((0..count).step_by(ROUNDS_PER_SEED as usize)) {
        let count = ROUNDS_PER_SEED.min(count - before);
        eprintln!("[test] seed {seed}");
        let folder = tempfile::tempdir().unwrap();
        let outcome = run(folder.path(), mix, seed, count, &mut |_, _| {});
        played += outcome.rounds;
        acknowledged += outcome.verdict.acknowledged;
        for (sum, (_, messages)) in found.iter_mut().zip(outcome.verdict.findings()) {
            *sum += messages.len();
        }
        if let Some(failure) = outcome.failure {
            failed += 1;
            say(format_args!(
                "chaos: seed {seed}: {failure}\n  replay: RINGMQ_CHAOS_SEED={seed} \
                 RINGMQ_CHAOS_ROUNDS={count} cargo test --workspace --test live {test}"
            ));
        }
    }
    let names = Verdict::default().findings().map(|(name, _)| name);
    let found: Vec<_> =
        found.iter().zip(names).map(|(sum, name)| format!("{sum} {name}")).collect();
    say(format_args!(
        "chaos: {played} rounds, {acknowledged} acknowledged, {}; {failed} seeds failed, of \
         those from {first} on ({mix:?})",
        found.join(", ")
    ));
    assert_eq!(failed, 0, "seeds that failed");
}

/// promise: ack-is-durable
#[test]
fn one_bad_replica_and_any_crash_lose_nothing() {
    let count = rounds("RINGMQ_CHAOS_ROUNDS", 2, 200);
    run_seeds("one_bad_replica_and_any_crash_lose_nothing", Mix::DamageAndCrash, count);
}

/// promise: ack-is-durable
#[test]
fn pairs_of_faults_lose_nothing() {
    run_seeds("pairs_of_faults_lose_nothing", Mix::Pairs, rounds("RINGMQ_CHAOS_ROUNDS", 1, 60));
}

#[test]
fn a_seed_fixes_its_rounds_and_every_server_returns() {
    let mut pairs = std::collections::HashSet::new();
    for seed in 0..100 {
        let all = plan::rounds(Mix::Pairs, seed, ROUNDS_PER_SEED);
        assert_eq!(all[..2], plan::rounds(Mix::Pairs, seed, 2));
        for round in all {
            pairs.insert(round.faults.each_ref().map(discriminant));
            for server in Server::ALL {
                let is_paused = round.faults.contains(&Fault::Pause(server));
                let is_away = is_paused || round.killed().contains(&server);
                let returns = round.returns.iter().filter(|(it, _)| *it == server).count();
                assert_eq!(returns, usize::from(is_away), "{server} in {round}");
            }
        }
    }
    assert_eq!(pairs.len(), 6 * 5, "each kind of fault meets each other kind");
    let worst = plan::rounds(Mix::DamageAndCrash, FIRST_SEED, 1).remove(0);
    assert!(matches!(worst.damage(), Some((_, Damage::RollBack { .. }))), "{worst}");
    assert_eq!(worst.killed(), Server::ALL);
}

/// The verdict on one kind of traffic, of which 0, 3 and 6 were acknowledged: these are in one
/// message group, and their transactions succeed.
fn verdict(kind: Kind, stored: &[u64], delivered: &[u64], early: Option<u64>) -> Verdict {
    let seen = |numbers: &[u64]| {
        let sighting =
            |number: &u64| Sighting { number: *number, is_early: early == Some(*number) };
        let mut all = ByKind::<Vec<Sighting>>::default();
        all[kind as usize] = numbers.iter().map(sighting).collect();
        all
    };
    let mut owed = ByKind::<BTreeSet<u64>>::default();
    owed[kind as usize] = BTreeSet::from([0, 3, 6]);
    judge(&owed, &seen(stored), &seen(delivered))
}

#[test]
fn the_judge_finds_each_broken_promise_and_allows_duplicates() {
    let (all, clean) = ([0, 3, 6], || Verdict { acknowledged: 3, ..Verdict::default() });
    for kind in Kind::ALL {
        // The sends of 9 and 12 failed, and 2 is in another message group.
        assert_eq!(verdict(kind, &[0, 3, 0, 6, 12, 9, 2], &[0, 3, 6, 3, 6], None), clean());
        assert_eq!(
            verdict(kind, &[0, 6], &all, None),
            Verdict { lost: vec![(kind, 3)], ..clean() }
        );
        let skipped = vec![(kind, 6)];
        assert_eq!(verdict(kind, &all, &[0, 3], None), Verdict { skipped, ..clean() });
    }
    let early = Verdict { early: vec![(Kind::Delayed, 9)], ..clean() };
    assert_eq!(verdict(Kind::Delayed, &[0, 3, 6, 9], &all, Some(9)), early);
    assert_eq!(verdict(Kind::Delayed, &all, &[0, 3, 6, 9], Some(9)), early);
    let swapped = Verdict { out_of_order: vec![(Kind::Ordered, 3)], ..clean() };
    assert_eq!(verdict(Kind::Ordered, &[0, 6, 3], &all, None), swapped);
    assert_eq!(verdict(Kind::Ordered, &all, &[0, 6, 3, 6], None), swapped);
    assert!(verdict(Kind::Plain, &all, &[0, 6, 3], None).is_clean());
    let uncommitted = verdict(Kind::Transactional, &[0, 1, 3, 4, 6], &all, None);
    assert!(!uncommitted.is_clean());
    assert_eq!(
        uncommitted.describe(),
        "of 3 acknowledged: 2 uncommitted in transactional (1 to 4)"
    );
}
