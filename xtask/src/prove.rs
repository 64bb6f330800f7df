//! `cargo xtask prove`: every seeded or repeated suite, with fresh seeds, for a given time.
//!
//! The suites are ordinary tests. They run one at a time, in batches, and each gets the same share
//! of the time. A batch that fails, or that runs no test, is never taken as clean.

use crate::{cargo, faults};
use anyhow::{Context, bail, ensure};
use std::fmt::Write as _;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const MINUTES_MAX: u64 = 7 * 24 * 60;
/// Leaves space for every seed that follows the first.
const SEED_MAX: u64 = u64::MAX / 2;

/// Tests that can run for ever, and the size of one batch of them.
#[derive(Debug)]
struct SeededSuite {
    title: &'static str,
    program: &'static str,
    filter: &'static str,
    /// 0 if the tests take no seeds, and only repeat their rounds.
    seeds: u64,
    scale: u64,
}

const fn suite(
    title: &'static str,
    program: &'static str,
    filter: &'static str,
    seeds: u64,
    scale: u64,
) -> SeededSuite {
    SeededSuite { title, program, filter, seeds, scale }
}

/// In place of a program: the task that builds the clients for Java and Go, and runs the filter.
const INTEROP: &str = "interop";
/// In place of a program: the task that needs root.
const FAULTS: &str = "faults";

const SUITES: &[SeededSuite] = &[
    suite("simulated brokers", "sim", "simulation_seeds_are_clean", 200, 1),
    suite("simulated replica sets", "sim", "sets_of_replicas_lose_nothing", 100, 1),
    suite("simulated limping brokers", "sim", "a_limping_broker_delivers", 200, 1),
    suite("simulated limping replica sets", "sim", "a_limping_replica_set_delivers", 100, 1),
    suite("simulated learners", "sim", "a_learner_changes_nothing", 400, 1),
    suite("simulated clusters", "sim", "drains_and_new_brokers_reorder", 200, 1),
    suite("simulated functions", "sim", "functions_skip_nothing", 50, 1),
    suite("simulated moves", "sim", "a_moved_queue_is_complete", 100, 1),
    suite("simulated histories", "sim", "simulated_histories_are_clean", 500, 1),
    suite("pairs of faults", "live", "pairs_of_faults_lose_nothing", 1, 1),
    suite("bad replicas", "live", "one_bad_replica_and_any_crash", 1, 1),
    suite("limping servers", "live", "a_limping_part_costs_time", 12, 1),
    suite("generated applications", "applications", "generated_applications_are_clean", 40, 1),
    suite("generated histories", "operators", "generated_histories_are_clean", 20, 1),
    suite("gateway faults", "live", "no_fault_of_any_server_costs", 2, 6),
    suite("backups", "live", "every_listed_restore_point", 4, 1),
    suite("outages", "live", "random_outages_lose_no", 1, 6),
    suite("lag under faults", "live", "every_tool_reports_what_pairs", 1, 1),
    suite("unflushed reads", "live", "after_any_restarts_a_consumer", 10, 1),
    suite("greedy users", "live", "whatever_one_user_does", 4, 1),
    suite("applied files", "cli", "a_file_does_what_single_commands_do", 100, 1),
    suite("handovers", "live", "under_traffic_loses_nothing", 0, 10),
    suite("second sites", "live", "a_lost_site_takes_no_message", 0, 4),
    suite("elections", "elections", "a_new_master_is_elected_when", 0, 10),
    suite("promotions", "live", "replicated_messages_survive_the_loss", 0, 10),
    suite("kill -9", "smoke", "kill_nine_loses_nothing", 0, 8),
    suite("idempotence", "live", "a_default_producer_leaves_no_duplicates", 0, 12),
    suite("transactions", "live", "killing_brokers_and_producers", 0, 10),
    suite("AMQP transactions", "live", "a_transaction_is_atomic_if_its_gateway", 0, 10),
    suite("changing members", "live", "members_come_and_go", 0, 6),
    suite("applications in Java and Go", INTEROP, "applications::", 10, 1),
    suite("partitions", FAULTS, "a_partitioned_master_is_replaced", 0, 5),
    suite("power losses", FAULTS, "power_loss_loses_nothing", 0, 3),
    suite("a small disk", FAULTS, "a_small_disk_accepts", 0, 20),
];

#[derive(Debug, PartialEq, Eq)]
struct ProveOptions {
    minutes: u64,
    seed: Option<u64>,
    /// Only the suites whose titles contain this.
    only: String,
}

/// The accumulated results of one suite.
#[derive(Debug, Default)]
struct SuiteTally {
    batches: u64,
    /// A command for each failure.
    replays: Vec<String>,
    spent: Duration,
}

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    let options = parse_options(args)?;
    let mut suites = Vec::new();
    for suite in SUITES.iter().filter(|suite| suite.title.contains(&options.only)) {
        match suite.check_tools() {
            Ok(()) => suites.push((suite, SuiteTally::default())),
            Err(error) => println!("skipped: {}: {error}", suite.title),
        }
    }
    ensure!(!suites.is_empty(), "no suite that can run has {:?} in its title", options.only);
    let mut build = cargo(&["test", "--workspace", "--no-run"]);
    for (suite, _) in suites.iter().filter(|(suite, _)| !suite.is_task()) {
        build.args(["--test", suite.program]);
    }
    if suites.iter().any(|(suite, _)| !suite.is_task()) {
        crate::run(build)?;
    }
    if suites.iter().any(|(suite, _)| suite.program != "sim") {
        crate::run(cargo(&["build", "--workspace", "--bins", "--examples"]))?;
    }
    // The first seed is the time in microseconds. No run uses seeds that fast, so no later run
    // repeats one.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).context("reading the clock")?;
    let first = options.seed.unwrap_or(now.as_micros() as u64);
    println!("seeds from {first} on, for {} min", options.minutes);
    let started = Instant::now();
    while started.elapsed() < Duration::from_secs(options.minutes * 60) {
        let next = suites.iter_mut().min_by_key(|(_, tally)| tally.spent);
        let (suite, tally) = next.expect("there are suites");
        run_batch(suite, first + tally.batches * suite.seeds, tally)?;
    }
    print!("\n{}", report(&suites));
    let failures: usize = suites.iter().map(|(_, tally)| tally.replays.len()).sum();
    ensure!(failures == 0, "failures: {failures}");
    Ok(())
}

fn parse_options(args: &[String]) -> anyhow::Result<ProveOptions> {
    let (mut minutes, mut seed, mut only) = (None, None, None);
    let mut words = args.iter().flat_map(|arg| arg.splitn(2, '='));
    while let Some(flag) = words.next() {
        let text = words.next().unwrap_or_default();
        let (into, range) = match flag {
            "--minutes" => (&mut minutes, 1..=MINUTES_MAX),
            "--seed" => (&mut seed, 0..=SEED_MAX),
            "--only" => {
                ensure!(only.replace(text.to_owned()).is_none(), "{flag} is given twice");
                continue;
            }
            _ => bail!("unknown argument {flag:?}: use --minutes N, --seed N or --only TITLE"),
        };
        let Some(number) = text.parse().ok().filter(|number| range.contains(number)) else {
            bail!("{flag} takes a number from {} to {}, not {text:?}", range.start(), range.end());
        };
        ensure!(into.replace(number).is_none(), "{flag} is given twice");
    }
    let minutes = minutes.context("say for how long, as in --minutes 10")?;
    Ok(ProveOptions { minutes, seed, only: only.unwrap_or_default() })
}

fn run_batch(suite: &SeededSuite, first: u64, tally: &mut SuiteTally) -> anyhow::Result<()> {
    let mut command = cargo(&suite.cargo_args());
    // These would replace what the seeds generate.
    for name in ["TEST_SEEDS", "RINGMQ_APP_PLAN", "RINGMQ_OPS_STEPS"] {
        command.env_remove(name);
    }
    let started = Instant::now();
    let output = command.envs(suite.variables(first)).output().context("starting cargo")?;
    tally.spent += started.elapsed();
    tally.batches += 1;
    let text = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it)).join("\n");
    // It has the counts of what was checked, and real processes may behave differently in a replay.
    let folder = crate::target_dir().join("prove");
    let path =
        folder.join(format!("{}-{first}-{}.log", suite.title.replace(' ', "-"), tally.batches));
    let written = std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&path, &text));
    written.with_context(|| format!("writing {}", path.display()))?;
    let replays = suite.replays(first, output.status.success(), &text);
    let result = if replays.is_empty() { "clean" } else { "FAILED" };
    println!("{}: {result}, with the output in {}", suite.title, path.display());
    tally.replays.extend(replays);
    Ok(())
}

impl SeededSuite {
    fn is_task(&self) -> bool {
        matches!(self.program, INTEROP | FAULTS)
    }

    fn check_tools(&self) -> anyhow::Result<()> {
        if self.program == INTEROP {
            ensure!(["mvn", "go"].into_iter().all(faults::is_installed), "it needs Maven and Go");
        }
        if self.program == FAULTS { faults::check_machine() } else { Ok(()) }
    }

    fn cargo_args(&self) -> Vec<&'static str> {
        if self.is_task() {
            return vec!["xtask", self.program, self.filter];
        }
        vec!["test", "--workspace", "--test", self.program, self.filter, "--", "--nocapture"]
    }

    /// The environment of the batch that begins with the seed `first`.
    fn variables(&self, first: u64) -> Vec<(&'static str, String)> {
        let seeds =
            (self.seeds > 0).then(|| ("TEST_SEEDS", format!("{first}..{}", first + self.seeds)));
        seeds.into_iter().chain([("TEST_SCALE", self.scale.to_string())]).collect()
    }

    /// The commands that replay the failures of a batch: those that it has printed, or else its own.
    fn replays(&self, first: u64, has_passed: bool, output: &str) -> Vec<String> {
        if has_passed && output.contains("test result: ok.") && !output.contains("ok. 0 passed") {
            return Vec::new();
        }
        let printed = output.lines().filter_map(|line| line.split_once("  replay: "));
        let mut replays: Vec<String> = printed.map(|(_, command)| command.to_owned()).collect();
        if replays.is_empty() {
            let assign = |(name, value): (&str, String)| format!("{name}={value} ");
            let variables: String = self.variables(first).into_iter().map(assign).collect();
            replays.push(format!("{variables}cargo {}", self.cargo_args().join(" ")));
        }
        replays
    }
}

fn report(suites: &[(&SeededSuite, SuiteTally)]) -> String {
    let mut text = String::new();
    for (SeededSuite { title, seeds, scale, .. }, SuiteTally { batches, replays, .. }) in suites {
        let done = match (*batches, *seeds) {
            (0, _) => "not run, for lack of time".to_owned(),
            (_, 0) => format!("{} times its default rounds", batches * scale),
            _ => format!("{} seeds", batches * seeds),
        };
        let _ = writeln!(text, "{title}: {done}; failures: {}", replays.len());
        for command in replays {
            let _ = writeln!(text, "  replay: {command}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    const SEEDED: SeededSuite = suite("seeded", "sim", "lose_nothing", 100, 1);
    const REPEATED: SeededSuite = suite("repeated", FAULTS, "power_loss", 0, 3);

    fn parsed(line: &str) -> Result<ProveOptions, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        parse_options(&args).map_err(|error| error.to_string())
    }

    #[test]
    fn prove_takes_minutes_a_seed_and_a_title_and_rejects_all_else() {
        let options = |minutes, seed, only: &str| ProveOptions { minutes, seed, only: only.into() };
        assert_eq!(parsed("--minutes 10"), Ok(options(10, None, "")));
        assert_eq!(parsed("--seed 0 --minutes=10080 --only a"), Ok(options(10080, Some(0), "a")));
        for (line, error) in [
            ("", "say for how long"),
            ("--seed 1", "say for how long"),
            ("--minutes", "--minutes takes a number from 1 to 10080, not \"\""),
            ("--minutes 0", "not \"0\""),
            ("--minutes 10081", "not \"10081\""),
            ("--minutes 1.5", "not \"1.5\""),
            ("--minutes 1 --seed 18446744073709551615", "--seed takes a number"),
            ("--minutes 1 --minutes 2", "--minutes is given twice"),
            ("10", "unknown argument \"10\""),
        ] {
            let found = parsed(line).unwrap_err();
            assert!(found.contains(error), "{line}: {found}");
        }
    }

    #[test]
    fn prove_reports_what_has_run_and_a_replay_for_each_failure() {
        assert!(SEEDED.replays(1, true, "test result: ok. 1 passed; 0 failed").is_empty());
        let replays = SEEDED.replays(1, false, "test a ...   replay: one\nlost\n  replay: two");
        let tally = |batches, replays| SuiteTally { batches, replays, spent: Duration::ZERO };
        let suites = [
            (&SEEDED, tally(2, replays)),
            (&REPEATED, tally(2, Vec::new())),
            (&REPEATED, tally(0, Vec::new())),
        ];
        let expected = "\
seeded: 200 seeds; failures: 2
  replay: one
  replay: two
repeated: 6 times its default rounds; failures: 0
repeated: not run, for lack of time; failures: 0
";
        assert_eq!(report(&suites), expected);
    }

    #[test]
    fn prove_fails_a_batch_that_panics_or_runs_no_test() {
        for (has_passed, output) in [(false, "panicked"), (true, "test result: ok. 0 passed")] {
            let replays = SEEDED.replays(7, has_passed, output);
            assert!(replays[0].starts_with("TEST_SEEDS=7..107 TEST_SCALE=1 cargo test"));
            let replays = REPEATED.replays(7, has_passed, output);
            assert_eq!(replays, ["TEST_SCALE=3 cargo xtask faults power_loss"]);
        }
    }
}
