//! A master and its slaves in the simulated world: many seeds must be clean, and planted bugs must be found.
//!
//! A replayed seed is traced, and has the planted bug that `RINGMQ_SIM_BUG` names.

use crate::seeds::{assert_caught, assert_clean};
use ringmq_sim::replicas::{ReplicationBug, run};
use ringmq_test_support::extent::seeds_or;
use ringmq_test_support::settings::SeedSettings::{self, Tuned};

/// Seeds that once found a bug.
const REGRESSION_SEEDS: &[(u64, &str)] = &[
    (7704, "a copy that ended with a hole left out what came after it in the same segment"),
    (7652, "a master lost its power, and forgot an epoch that its slave had copied"),
    (255, "a slave that had lost its last segments forgot the epochs of the one before"),
    (633, "an older log was elected because the newest had a wrong clock"),
    (1031, "the judge missed that an async_master lost messages with its own disk"),
    (479, "a broker was elected that lacked what the master before had acknowledged"),
    (6407, "a former master whose first unit was corrupt took its whole log for a torn tail"),
    (7902, "a master that had just got its first slave made consumers skip a corrupt message"),
    (5274, "the judge expected the repair of a segment that the master had deleted"),
    (3075, "the judge took a failed read of an expired message at a slave for a loss"),
    (9655, "two shortened logs outvoted the only whole one, whose clock differed"),
    (8055, "a new controller adopted a deposed master that no slave had acknowledged yet"),
    (11839, "the judge expected the whole log of a slave that was never in sync"),
    (15873, "the judge expected the whole log of every replica that a recovery lists"),
    (23453, "a new controller took a former master that had become a slave for a rival"),
    (26037, "a slave never repaired a corrupt unit that followed a hole"),
    (26086, "the judge took a torn tail behind a hole for a cut"),
    (27369, "the only in-sync replica forgot its epoch when its last unit was corrupt"),
    (29825, "a former master served readers from a hole after its second start as a slave"),
    (32544, "the disk made a hole again of what a repair had written into one"),
    (32602, "a flipped bit in the version of a first unit was taken for a newer format"),
    (36335, "the judge missed the copy on a disk that was replaced a moment ago"),
    (43059, "a slave served readers from a hole whose record it had lost with its last segment"),
    (45647, "the judge took a segment that the master had deleted for a common one"),
    (47313, "a master that was cut off took its silent slave for online, and skipped a timer"),
    (43150, "a master that crashed as it was promoted took an unacknowledged write for its loss"),
    (36463, "the judge took the truncation of a torn tail for one of a common log"),
    (35920, "the judge missed the intact messages in the remains of a hole"),
    (47534, "a slave took the remains of a hole at its master for a corrupt unit"),
    (346, "a master whose first write failed served messages that its slave did not have"),
    (1055, "the judge held a handover against a master that was elected again and still started"),
    (1283, "the same, with a slave that had lost its disk"),
    (1359, "the same, with a slow slave"),
];
/// Seeds in which a master ends while a slave has more than its disk, which is rare. The last has
/// the controller.
const OVERTAKEN_MASTER_SEEDS: [u64; 3] = [178, 180, 141];
/// A planted bug must be found within so many seeds.
const SEEDS_PER_BUG: u64 = 3000;
/// Bugs that few seeds catch, with a seed to try first. An outdated one only costs time.
const SEED_HINTS: [(ReplicationBug, u64); 9] = [
    (ReplicationBug::CutIsReused, 301),
    (ReplicationBug::EmptyIsElected, 80),
    (ReplicationBug::EmptyIsPromoted, 81),
    (ReplicationBug::EpochIdsIgnored, 13),
    (ReplicationBug::LeadsUnrepaired, 28),
    (ReplicationBug::PromiseIsForgotten, 4),
    (ReplicationBug::RestartIsUnnoticed, 294),
    (ReplicationBug::RingOutlivesCut, 35),
    (ReplicationBug::StopsWithoutHandover, 20),
];

#[test]
fn regression_seeds_stay_clean() {
    for (seed, fault) in REGRESSION_SEEDS {
        for settings in SeedSettings::ALL {
            if let Err(violation) = run(*seed, settings, None, false) {
                panic!("replicas: seed {seed}, {settings:?}: {violation}. Before, {fault}");
            }
        }
    }
}

#[test]
fn sets_of_replicas_lose_nothing() {
    let mut seeds = seeds_or(1..=120);
    if seeds.len() >= 120 {
        seeds.extend(OVERTAKEN_MASTER_SEEDS);
    }
    let count = seeds.len();
    let total = assert_clean("replicas", &seeds, ReplicationBug::ALL, run);
    assert!(
        count < 120 || !total.masters_behind_slave.contains(&0),
        "no slave was ahead of its master"
    );
    assert!(count < 80 || total.handovers > 0, "no master handed over");
    assert!(count < 80 || total.promotions_in_place > 0, "every promotion replayed");
    assert!(count < 80 || total.staged_units > 0, "no master used its staging ring");
    assert!(count < 80 || total.read_ahead_bytes > 0, "nothing was read ahead");
}

/// Proves that the oracle can detect each planted bug.
#[test]
fn planted_bugs_of_replicas_are_caught() {
    assert_caught(ReplicationBug::ALL, |bug| {
        let catches = |seed: u64| Some((seed, run(seed, Tuned, Some(bug), false).err()?));
        let hint = SEED_HINTS.iter().filter(|it| it.0 == bug).map(|it| it.1);
        hint.chain(1..=SEEDS_PER_BUG).find_map(catches)
    });
}
