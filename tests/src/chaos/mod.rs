//! Seeded rounds of faults on real processes, under traffic of every kind.
//!
//! A seed gets a new [`ReplicaSet`] and up to [`ROUNDS_PER_SEED`] rounds. A round applies its faults,
//! brings all servers back, and ends when the set has healed and the judge has found nothing.
//!
//! The seed fixes the faults, their order and the pauses. It cannot fix how the kernel schedules the
//! servers, so a replay may need several attempts.
#![allow(clippy::missing_panics_doc)] // Panicking is how a test says that a promise is broken.

pub mod judge;
pub mod plan;
mod traffic;

use crate::damage;
use crate::random::Random;
use crate::replica_set::{ReplicaSet, SET, Server};
use crate::wait::PATIENCE;
use judge::{Kind, Verdict};
use plan::{Damage, Fault, Mix, Round};
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
pub use traffic::{Traffic, sighting};

/// Later rounds meet what earlier ones left behind. With more of them, replays would take long.
pub const ROUNDS_PER_SEED: u64 = 3;

/// A set that does not heal has had its time. This is for the messages in flight.
const UNHEALED_PATIENCE: Duration = Duration::from_secs(5);

/// Logs get several segments and snapshots, and check-backs come within a round.
const BROKER_FLAGS: &[&str] = &[
    "--first-segment-bytes=128 KiB",
    "--snapshot-bytes=1 MiB",
    "--snapshot-pause=1s",
    "--transaction-timeout=1s",
    "--transaction-check-interval=1s",
    "--max-transaction-checks=200",
];

/// What became of one seed.
#[derive(Debug, Default)]
pub struct Outcome {
    /// Rounds that were begun.
    pub rounds: u64,
    /// The last verdict, which covers the messages of all rounds.
    pub verdict: Verdict,
    /// The faults of the round that failed, and what was wrong. It was the last one.
    pub failure: Option<String>,
}

/// Where a round is when a witness looks at the set.
#[derive(Debug, Clone, Copy)]
pub enum Stage<'a> {
    /// The set is healthy, and the faults come next.
    Before,
    /// The servers of this round are killed or paused.
    Struck(&'a Round),
    /// All are back, and the judge has found nothing.
    Healed,
}

/// Makes checks of its own during a run, and panics if one fails.
pub type Witness<'a> = &'a mut dyn FnMut(&mut ReplicaSet, Stage<'_>);

/// Runs the first `rounds` rounds of a seed, with the servers' data in `folder`.
pub fn run(folder: &Path, mix: Mix, seed: u64, rounds: u64, witness: Witness<'_>) -> Outcome {
    let plan = plan::rounds(mix, seed, rounds);
    let mut outcome = Outcome::default();
    let played = catch_unwind(AssertUnwindSafe(|| play(folder, &plan, &mut outcome, witness)));
    if let Err(panic) = played {
        let text = panic.downcast_ref::<String>().map(String::as_str);
        let text = text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic");
        let round = outcome.rounds.checked_sub(1).map(|last| (last + 1, &plan[last as usize]));
        let when = round.map_or("at the start".to_owned(), |(n, it)| format!("round {n} ({it})"));
        let found = (!outcome.verdict.is_clean()).then(|| outcome.verdict.describe() + "; ");
        let (found, text) = (found.unwrap_or_default(), text.replace('\n', " "));
        outcome.failure = Some(format!("{when}: {found}{text}"));
    }
    outcome
}

fn play(folder: &Path, plan: &[Round], outcome: &mut Outcome, witness: Witness<'_>) {
    let mut set = ReplicaSet::new(folder);
    (0..3).for_each(|number| set.add_flags(Server::Replica(number), BROKER_FLAGS));
    set.start_all();
    let traffic = Traffic::start(&mut set);
    traffic.wait_for_more(&mut set);
    let backup = |round: usize| folder.join(format!("backup-{round}"));
    for (number, round) in plan.iter().enumerate() {
        outcome.rounds += 1;
        eprintln!("[test] round {}: {round}", number + 1);
        if number == 0 || plan[number - 1].faults.contains(&Fault::WipeNameServers) {
            for server in Server::NAMES {
                set.back_up(server, &first_copy(&set, server));
            }
        }
        for (later, round) in plan.iter().enumerate() {
            if let Some((replica, Damage::RollBack { copied_in })) = round.damage()
                && copied_in == number
            {
                set.back_up(replica, &backup(later));
                traffic.wait_for_more(&mut set);
            }
        }
        let master = set.wait_until_healed();
        eprintln!("[test] replica-{master} is the master");
        witness(&mut set, Stage::Before);
        let healed = catch_unwind(AssertUnwindSafe(|| {
            apply(&mut set, round, backup(number), witness);
            let master = set.wait_until_healed();
            eprintln!("[test] healed: replica-{master} is the master");
            traffic.wait_for_more(&mut set);
        }));
        if let Err(panic) = healed {
            // A replica that refuses to follow may be the last one with some messages.
            if set.master().is_ok() {
                outcome.verdict = verdict(&mut set, &traffic, false, UNHEALED_PATIENCE);
            }
            resume_unwind(panic);
        }
        outcome.verdict = verdict(&mut set, &traffic, number + 1 == plan.len(), PATIENCE);
        assert!(outcome.verdict.is_clean(), "the set has healed");
        witness(&mut set, Stage::Healed);
        let log = set.log();
        assert_eq!(log.lines().find(|line| line.contains("panicked")), None, "a server panicked");
    }
}

fn first_copy(set: &ReplicaSet, name_server: Server) -> PathBuf {
    set.directory(name_server).with_extension("first")
}

fn apply(set: &mut ReplicaSet, round: &Round, backup: PathBuf, witness: Witness<'_>) {
    let fail_over = |set: &mut ReplicaSet, to: usize| {
        let to = if set.master() == Ok(to) { (to + 1) % 3 } else { to };
        let asked =
            set.runtime.block_on(set.client().admin().fail_over(SET, Some(to as u32), false));
        // A refusal is legitimate: the replica may be out of sync at this moment.
        eprintln!("[test] failover to replica-{to}: {asked:?}");
    };
    for fault in &round.faults {
        match *fault {
            Fault::Pause(server) => set.process(server).freeze(),
            Fault::FailOver { to, lead_ms: Some(lead_ms) } => {
                fail_over(set, to);
                sleep(Duration::from_millis(lead_ms));
            }
            _ => {}
        }
    }
    set.kill(&round.killed());
    witness(set, Stage::Struck(round));
    for fault in &round.faults {
        if let Fault::RollBackNameServer(server) = *fault {
            damage::copy(&first_copy(set, server), &set.directory(server));
        }
    }
    if round.faults.contains(&Fault::WipeNameServers) {
        Server::NAMES.into_iter().for_each(|server| damage::wipe(&set.directory(server)));
    }
    if let Some((replica, how)) = round.damage() {
        spoil(set, replica, how, &backup);
    }
    for (server, pause_ms) in &round.returns {
        sleep(Duration::from_millis(*pause_ms));
        set.supervise();
        eprintln!("[test] {server} returns");
        set.start(*server);
    }
    for fault in &round.faults {
        if let Fault::FailOver { to, lead_ms: None } = *fault {
            set.wait_until_healed();
            fail_over(set, to);
        }
    }
}

fn spoil(set: &mut ReplicaSet, replica: Server, how: Damage, backup: &Path) {
    let directory = set.directory(replica);
    let (Damage::Flip { seed } | Damage::Shorten { seed }) = how else {
        return match how {
            Damage::Wipe => damage::wipe(&directory),
            _ => damage::copy(backup, &directory),
        };
    };
    let mut random = Random::new(seed);
    let (shard, is_flip) = (random.below(2) as u16, matches!(how, Damage::Flip { .. }));
    let suffix = match random.below(10) {
        0 if is_flip => ".index",
        1 => "replica",
        _ => ".log",
    };
    let mut files = damage::files(&directory, shard, suffix);
    if files.is_empty() {
        files = damage::files(&directory, shard, ".log");
    }
    // Recovery reads the newest file, and trusts the others.
    let at = if random.percent(60) { files.len() - 1 } else { random.index(files.len()) };
    let (path, bytes) = &files[at];
    let byte = random.below(*bytes);
    if is_flip {
        // Most of a log with small write units is padding, so the next byte with content is taken.
        let content = std::fs::read(path).expect("it is a file");
        let byte = (byte..*bytes).find(|at| content[*at as usize] != 0).unwrap_or(byte);
        eprintln!("[test] a bit of byte {byte} of {bytes} is flipped in {}", path.display());
        damage::flip(path, byte * 8 + random.below(8));
    } else if random.percent(15) {
        eprintln!("[test] {} is removed", path.display());
        std::fs::remove_file(path).expect("it is a file");
    } else if random.percent(20) {
        eprintln!("[test] {} is removed, with its index", files[0].0.display());
        damage::remove_with_index(&files[0].0);
        if suffix == ".log" && random.percent(50) {
            eprintln!("[test] so is the marker of the log's start");
            damage::remove_start_marker(&files[0].0);
        }
    } else {
        let byte = if random.percent(70) { byte / 4096 * 4096 } else { byte };
        eprintln!("[test] {} is cut from {bytes} to {byte} bytes", path.display());
        damage::shorten(path, byte);
    }
    // Refusing a corrupt directory is safe.
    set.allow_replacing(replica);
}

/// Judges what is acknowledged by now. What is missing gets `limit` to arrive. Delayed messages
/// that are not due yet are left to the next round, if there is one.
pub fn verdict(set: &mut ReplicaSet, traffic: &Traffic, is_last: bool, limit: Duration) -> Verdict {
    let (owed, begun) = (traffic.owed(is_last), Instant::now());
    loop {
        let is_over = begun.elapsed() > limit;
        // Reading all topics is the dear part.
        if is_over || traffic.has_delivered(&owed) {
            let stored = Kind::ALL.map(|kind| {
                // A topic that stays unreadable has lost all its messages.
                let records = set.read(kind.topic()).inspect_err(|why| eprintln!("[test] {why}"));
                records.iter().flatten().map(traffic::sighting).collect()
            });
            let verdict = judge::judge(&owed, &stored, &traffic.delivered());
            if is_over || verdict.is_clean() {
                return verdict;
            }
            sleep(Duration::from_secs(2));
        }
        set.supervise();
        sleep(Duration::from_millis(50));
    }
}
