//! Seeded rounds of faults on real processes, under traffic of every kind.
//!
//! A seed gets a new [`elected_set`] and up to [`ROUNDS_PER_SEED`] rounds. A round applies its
//! faults, brings all servers back, and ends when the replica set has healed and the oracle has
//! found nothing.
//!
//! The seed fixes the faults, their order and the pauses. It cannot fix how the kernel schedules the
//! servers, so a replay may need several attempts.

pub mod limping;
pub mod oracle;
pub mod plan;
mod traffic;

use crate::elected::{back_up, replica};
use crate::random::SeededRng;
use crate::{FIRST_SET, corruption, elected_set};
use oracle::{ChaosFindings, TrafficKind};
use plan::{ChaosFault, ChaosRound, ChaosServer, DirectoryCorruption, FaultMix};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, kill_together};
use ringmq_test_support::extent::{requested_seeds, scaled};
use ringmq_test_support::settings::SeedSettings;
use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind, resume_unwind};
use std::path::{Path, PathBuf};
use std::thread::sleep;
use std::time::{Duration, Instant};
pub use traffic::{ChaosTraffic, observe_delivery};

/// Later rounds meet what earlier ones left behind. With more of them, replays would take long.
pub const ROUNDS_PER_SEED: u64 = 3;

/// How long to wait for messages in flight after a replica set has already failed to heal.
const UNHEALED_DELIVERY_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a killed master stays down if no other replica is elected.
const FAILOVER_PATIENCE: Duration = Duration::from_secs(15);

/// Logs get several segments and snapshots.
const BROKER_FLAGS: &[&str] =
    &["--first-segment-bytes=128 KiB", "--snapshot-bytes=1 MiB", "--snapshot-pause=1s"];
/// Check-backs come within a round.
const TUNED_BROKER_FLAGS: &[&str] = &[
    "--transaction-timeout=1s",
    "--transaction-check-interval=1s",
    "--max-transaction-checks=200",
];

/// The result of all rounds of one seed.
#[derive(Debug, Default)]
pub struct ChaosRunResult {
    /// Rounds that were begun.
    pub rounds: u64,
    /// The last verdict, which covers the messages of all rounds.
    pub findings: ChaosFindings,
    /// The faults of the round that failed, and what was wrong. It was the last one.
    pub failure: Option<String>,
}

/// The point in a round at which the observer is called.
#[derive(Debug, Clone, Copy)]
pub enum ChaosRoundStage<'a> {
    /// The replica set is healthy, and the faults come next.
    Before,
    /// The servers of this round are killed or paused.
    Faulted(&'a ChaosRound),
    /// All servers are back, and the oracle has found nothing.
    Healed,
}

/// A callback that makes additional checks during a run, and panics if one fails.
pub type ChaosObserver<'a> = &'a mut dyn FnMut(&Cluster, ChaosRoundStage<'_>);

/// How many rounds each seed has: all if the seeds were requested, and otherwise `short`, scaled.
pub fn rounds_per_seed(short: u64) -> u64 {
    if requested_seeds().is_some() { ROUNDS_PER_SEED } else { scaled(short).min(ROUNDS_PER_SEED) }
}

/// Runs the first `rounds` rounds of a seed. With the default settings, the master has no `role`.
/// One in four of the other seeds chooses `async_master`, and only there may a failover lose messages.
pub fn run(
    mix: FaultMix,
    seed: u64,
    settings: SeedSettings,
    rounds: u64,
    observer: ChaosObserver<'_>,
) -> ChaosRunResult {
    let plan = plan::plan_rounds(mix, seed, rounds);
    let mut outcome = ChaosRunResult::default();
    let is_async = !settings.is_default() && settings == SeedSettings::of(seed) && seed % 4 == 3;
    let result = catch_unwind(AssertUnwindSafe(|| {
        run_rounds(settings, is_async, &plan, &mut outcome, observer)
    }));
    if let Err(panic) = result {
        let round = outcome.rounds.checked_sub(1).map(|last| (last + 1, &plan[last as usize]));
        let when = round.map_or("at the start".to_owned(), |(n, it)| format!("round {n} ({it})"));
        let found = (!outcome.findings.is_clean()).then(|| outcome.findings.describe() + "; ");
        let found = found.unwrap_or_default();
        let text = panic_text(&*panic);
        outcome.failure = Some(format!("{when}: {found}{text}"));
    }
    outcome
}

/// The message of a panic, in one line.
fn panic_text(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or(panic.downcast_ref::<&str>().copied()).unwrap_or("a panic").replace('\n', " ")
}

fn run_rounds(
    settings: SeedSettings,
    is_async: bool,
    plan: &[ChaosRound],
    outcome: &mut ChaosRunResult,
    observer: ChaosObserver<'_>,
) {
    let builder = elected_set().broker_flags(BROKER_FLAGS);
    let tuned_flags = if settings.is_default() { &[] } else { TUNED_BROKER_FLAGS };
    let set = builder.broker_flags(tuned_flags).build();
    if settings.is_default() {
        replica(&set, 0).remove_flag("--role");
    } else if is_async {
        set.brokers().for_each(|it| it.set_flag("--role", "async_master"));
    }
    set.start_all();
    set.wait_until_healed(FIRST_SET);
    let traffic = ChaosTraffic::with_settings(&set, settings);
    if is_async {
        traffic.watch_replication(&set);
    }
    traffic.wait_for_more_acks(&set);
    let backup = |round: usize| set.directory().join(format!("backup-{round}"));
    for (number, round) in plan.iter().enumerate() {
        outcome.rounds += 1;
        eprintln!("[test] round {}: {round}", number + 1);
        if number == 0 || plan[number - 1].faults.contains(&ChaosFault::WipeNameServers) {
            set.name_servers().iter().for_each(|it| back_up(it, &name_server_backup_path(it)));
        }
        for (later, round) in plan.iter().enumerate() {
            if let Some((replica, DirectoryCorruption::RollBack { copied_in_round: copied_in })) =
                round.corruption()
                && copied_in == number
            {
                back_up(replica.find(&set), &backup(later));
                traffic.wait_for_more_acks(&set);
            }
        }
        let master = set.wait_until_healed(FIRST_SET);
        eprintln!("[test] replica-{master} is the master");
        observer(&set, ChaosRoundStage::Before);
        let healed = catch_unwind(AssertUnwindSafe(|| {
            apply_faults(&set, round, backup(number), observer);
            let master = set.wait_until_healed(FIRST_SET);
            eprintln!("[test] healed: replica-{master} is the master");
            traffic.wait_for_more_acks(&set);
            traffic.wait_for_checkpoint(&set);
        }));
        if let Err(panic) = healed {
            // A replica that refuses to follow may be the last one with some messages.
            if set.elected_master(FIRST_SET).is_ok() {
                outcome.findings = verify_traffic(&set, &traffic, false, UNHEALED_DELIVERY_TIMEOUT);
            }
            resume_unwind(panic);
        }
        // A redelivery or a check-back that meets a fault comes again after half a minute by default.
        let timeout = if settings.is_default() { 3 * WAIT_TIMEOUT } else { WAIT_TIMEOUT };
        outcome.findings = verify_traffic(&set, &traffic, number + 1 == plan.len(), timeout);
        assert!(outcome.findings.is_clean(), "the set has healed");
        observer(&set, ChaosRoundStage::Healed);
    }
}

impl ChaosServer {
    fn find(self, set: &Cluster) -> &TestServer {
        match self {
            ChaosServer::NameServer(number) => &set.name_servers()[number],
            ChaosServer::Replica(number) => replica(set, number),
        }
    }
}

fn name_server_backup_path(name_server: &TestServer) -> PathBuf {
    name_server.directory().with_extension("first")
}

fn apply_faults(set: &Cluster, round: &ChaosRound, backup: PathBuf, observer: ChaosObserver<'_>) {
    let fail_over = |to: usize| {
        let to = if set.elected_master(FIRST_SET) == Ok(to) { (to + 1) % 3 } else { to };
        let result =
            set.block_on(set.client().admin().fail_over(FIRST_SET, Some(to as u32), false));
        // A rejection is legitimate: the replica may be out of sync at this moment.
        eprintln!("[test] failover to replica-{to}: {result:?}");
    };
    for fault in &round.faults {
        if let ChaosFault::LoseMasterOfSlowSlaves { stall_ms } = *fault {
            lose_master_of_slow_slaves(set, Duration::from_millis(stall_ms));
        }
    }
    for fault in &round.faults {
        match *fault {
            ChaosFault::Pause(server) => server.find(set).freeze(),
            ChaosFault::FailOver { to, ms_before_other_fault: Some(lead_ms) } => {
                fail_over(to);
                sleep(Duration::from_millis(lead_ms));
            }
            _ => {}
        }
    }
    kill_together(round.killed_servers().iter().map(|server| server.find(set)));
    observer(set, ChaosRoundStage::Faulted(round));
    for fault in &round.faults {
        if let ChaosFault::RollBackNameServer(server) = *fault {
            let server = server.find(set);
            corruption::copy_directory(&name_server_backup_path(server), &server.directory());
        }
    }
    if round.faults.contains(&ChaosFault::WipeNameServers) {
        set.name_servers().iter().for_each(|server| corruption::wipe(&server.directory()));
    }
    if let Some((replica, corruption)) = round.corruption() {
        corrupt_replica(replica.find(set), corruption, &backup);
    }
    for (server, pause_ms) in &round.restart_delays_ms {
        sleep(Duration::from_millis(*pause_ms));
        set.restart_exited_servers();
        eprintln!("[test] {server} returns");
        server.find(set).spawn_or_thaw();
    }
    for fault in &round.faults {
        if let ChaosFault::FailOver { to, ms_before_other_fault: None } = *fault {
            set.wait_until_healed(FIRST_SET);
            fail_over(to);
        }
    }
}

fn lose_master_of_slow_slaves(set: &Cluster, stall: Duration) {
    let master = set.wait_until_healed(FIRST_SET);
    let slaves = || (0..3).filter(|it| *it != master).map(|it| replica(set, it));
    slaves().for_each(|it| it.freeze());
    sleep(stall);
    replica(set, master).kill();
    slaves().for_each(TestServer::spawn_or_thaw);
    // The controller waits for an `async_master` if it knows no slave to be in sync.
    let killed = Instant::now();
    set.supervise_until("another replica is elected", || match set.elected_master(FIRST_SET) {
        Ok(next) if next != master => Ok(()),
        _ if killed.elapsed() > FAILOVER_PATIENCE => Ok(()),
        other => Err(format!("{other:?}")),
    });
    replica(set, master).spawn_or_thaw();
}

fn corrupt_replica(replica: &TestServer, corruption: DirectoryCorruption, backup: &Path) {
    let directory = replica.directory();
    let (DirectoryCorruption::FlipBit { seed } | DirectoryCorruption::Truncate { seed }) =
        corruption
    else {
        return match corruption {
            DirectoryCorruption::Wipe => corruption::wipe(&directory),
            _ => corruption::copy_directory(backup, &directory),
        };
    };
    let mut random = SeededRng::new(seed);
    let shard = random.below(2) as u16;
    let is_flip = matches!(corruption, DirectoryCorruption::FlipBit { .. });
    let suffix = match random.below(10) {
        0 if is_flip => ".index",
        1 => "replica",
        _ => ".log",
    };
    let mut files = corruption::shard_files_with_used_len(&directory, shard, suffix);
    if files.is_empty() {
        files = corruption::shard_files_with_used_len(&directory, shard, ".log");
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
        corruption::flip_bit(path, byte * 8 + random.below(8));
    } else if random.percent(15) {
        eprintln!("[test] {} is removed", path.display());
        std::fs::remove_file(path).expect("it is a file");
    } else if random.percent(20) {
        eprintln!("[test] {} is removed, with its index", files[0].0.display());
        corruption::remove_with_index(&files[0].0);
        if suffix == ".log" && random.percent(50) {
            eprintln!("[test] so is the marker of the log's start");
            corruption::remove_start_marker(&files[0].0);
        }
    } else {
        let byte = if random.percent(70) { byte / 4096 * 4096 } else { byte };
        eprintln!("[test] {} is cut from {bytes} to {byte} bytes", path.display());
        corruption::truncate(path, byte);
    }
    // It is safe for the replica to reject a corrupt directory.
    replica.allow_disk_replacement();
}

/// Checks all messages acknowledged so far. Missing ones get `timeout` to arrive. Delayed messages
/// that are not due yet are left to the next round, if there is one.
pub fn verify_traffic(
    set: &Cluster,
    traffic: &ChaosTraffic,
    is_last: bool,
    timeout: Duration,
) -> ChaosFindings {
    let expected = traffic.due_messages(is_last);
    let started = Instant::now();
    loop {
        let is_over = started.elapsed() > timeout;
        // Reading all topics is the expensive part.
        if is_over || traffic.has_delivered(&expected) {
            let stored = TrafficKind::ALL.map(|kind| {
                // A topic that stays unreadable has lost all its messages.
                let records =
                    set.pull_topic(kind.topic()).inspect_err(|reason| eprintln!("[test] {reason}"));
                records.iter().flatten().map(traffic::observe_delivery).collect()
            });
            let verdict = oracle::check_with_excuses(
                &expected,
                &traffic.excused(),
                &stored,
                &traffic.delivered(),
            );
            if is_over || verdict.is_clean() {
                return verdict;
            }
            sleep(Duration::from_secs(2));
        }
        set.restart_exited_servers();
        sleep(Duration::from_millis(50));
    }
}
