//! `cargo xtask prove`: fresh seeds of the simulations and of real processes, for a given time.
//!
//! The suites are ordinary tests. They run in interleaved batches, and their output is read for
//! counts and failing seeds. A batch that fails, or that prints no counts, is never taken as clean.

use crate::cargo;
use anyhow::{Context, bail, ensure};
use std::fmt::Write as _;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

const MINUTES_MAX: u64 = 7 * 24 * 60;
/// Leaves space for every seed that follows the first.
const SEED_MAX: u64 = u64::MAX / 2;

/// A test that takes seeds from the environment.
#[derive(Debug)]
struct SeededSuite {
    title: &'static str,
    program: &'static str,
    test: &'static str,
    /// Prefix of the output lines with counts and failures.
    output_prefix: &'static str,
    /// Seeds of one batch.
    seeds_per_batch: u64,
    kind: SuiteKind,
}

/// Decides which variables give a suite its seeds.
#[derive(Debug, PartialEq, Eq)]
enum SuiteKind {
    Simulation,
    Chaos,
    Applications,
    OperatorHistories,
}

const SUITES: [SeededSuite; 9] = [
    SeededSuite {
        title: "simulated brokers",
        program: "sim",
        test: "simulation_seeds_are_clean",
        output_prefix: "simulation: ",
        seeds_per_batch: 200,
        kind: SuiteKind::Simulation,
    },
    SeededSuite {
        title: "simulated replica sets",
        program: "sim",
        test: "sets_of_replicas_lose_nothing",
        output_prefix: "replicas: ",
        seeds_per_batch: 100,
        kind: SuiteKind::Simulation,
    },
    SeededSuite {
        title: "real processes",
        program: "live",
        test: "pairs_of_faults_lose_nothing",
        output_prefix: "chaos: ",
        seeds_per_batch: 1,
        kind: SuiteKind::Chaos,
    },
    SeededSuite {
        title: "simulated clusters",
        program: "sim",
        test: "drains_and_new_brokers_reorder_no_message_group",
        output_prefix: "cluster: ",
        seeds_per_batch: 200,
        kind: SuiteKind::Simulation,
    },
    SeededSuite {
        title: "simulated functions",
        program: "sim",
        test: "functions_skip_nothing_through_deploys_faults_and_crashes",
        output_prefix: "functions: ",
        seeds_per_batch: 50,
        kind: SuiteKind::Simulation,
    },
    SeededSuite {
        title: "simulated moves",
        program: "sim",
        test: "a_moved_queue_is_complete_in_one_place",
        output_prefix: "moves: ",
        seeds_per_batch: 100,
        kind: SuiteKind::Simulation,
    },
    SeededSuite {
        title: "generated applications",
        program: "applications",
        test: "generated_applications_are_clean",
        output_prefix: "applications: ",
        seeds_per_batch: 200,
        kind: SuiteKind::Applications,
    },
    SeededSuite {
        title: "generated histories",
        program: "operators",
        test: "generated_histories_are_clean",
        output_prefix: "histories: ",
        seeds_per_batch: 40,
        kind: SuiteKind::OperatorHistories,
    },
    SeededSuite {
        title: "simulated histories",
        program: "sim",
        test: "simulated_histories_are_clean",
        output_prefix: "operators: ",
        seeds_per_batch: 500,
        kind: SuiteKind::Simulation,
    },
];

#[derive(Debug, PartialEq, Eq)]
struct ProveOptions {
    minutes: u64,
    seed: Option<u64>,
}

#[derive(Debug, PartialEq, Eq)]
struct SeedFailure {
    description: String,
    replay_command: String,
}

/// The accumulated results of one suite.
#[derive(Debug, Default)]
struct SuiteTally {
    seeds: u64,
    /// The sums of what the real processes count, by name.
    counts: Vec<(String, u64)>,
    failures: Vec<SeedFailure>,
    spent: Duration,
}

pub(crate) fn run(args: &[String]) -> anyhow::Result<()> {
    let options = parse_options(args)?;
    let mut build = cargo(&["test", "--workspace", "--no-run"]);
    build.args([
        "--test",
        "sim",
        "--test",
        "live",
        "--test",
        "applications",
        "--test",
        "operators",
    ]);
    crate::run(build)?;
    crate::run(cargo(&["build", "--workspace", "--bins", "--examples"]))?;
    // The first seed is the time in microseconds. No run uses seeds that fast, so no later run
    // repeats one.
    let now = SystemTime::now().duration_since(UNIX_EPOCH).context("reading the clock")?;
    let first = options.seed.unwrap_or(now.as_micros() as u64);
    println!("seeds from {first} on, for {} min", options.minutes);
    let mut tallies = <[SuiteTally; SUITES.len()]>::default();
    let started = Instant::now();
    let limit = Duration::from_secs(options.minutes * 60);
    while started.elapsed() < limit || tallies.iter().any(|tally| tally.seeds == 0) {
        let next = SUITES.iter().zip(&mut tallies).min_by_key(|(_, tally)| tally.spent);
        let (suite, tally) = next.expect("there are suites");
        run_batch(suite, first + tally.seeds, tally)?;
    }
    print!("\n{}", report(&tallies));
    let failures: usize = tallies.iter().map(|tally| tally.failures.len()).sum();
    ensure!(failures == 0, "failures: {failures}");
    Ok(())
}

fn parse_options(args: &[String]) -> anyhow::Result<ProveOptions> {
    let mut minutes = None;
    let mut seed = None;
    let mut words = args.iter().flat_map(|arg| arg.splitn(2, '='));
    while let Some(flag) = words.next() {
        let (into, range) = match flag {
            "--minutes" => (&mut minutes, 1..=MINUTES_MAX),
            "--seed" => (&mut seed, 0..=SEED_MAX),
            _ => bail!("unknown argument {flag:?}: use --minutes N, and optionally --seed N"),
        };
        let text = words.next().unwrap_or_default();
        let Some(number) = text.parse().ok().filter(|number| range.contains(number)) else {
            bail!("{flag} takes a number from {} to {}, not {text:?}", range.start(), range.end());
        };
        ensure!(into.replace(number).is_none(), "{flag} is given twice");
    }
    Ok(ProveOptions { minutes: minutes.context("say for how long, as in --minutes 10")?, seed })
}

fn run_batch(suite: &SeededSuite, first: u64, tally: &mut SuiteTally) -> anyhow::Result<()> {
    let mut command = cargo(&suite.cargo_args());
    // These would replace the batch with one seed, or change its seeds.
    command.env_remove("RINGMQ_SIM_SEED").env_remove("RINGMQ_SIM_STEP");
    command.env_remove("RINGMQ_APP_SEED").env_remove("RINGMQ_APP_PLAN");
    command.env_remove("RINGMQ_OPS_SEED").env_remove("RINGMQ_OPS_STEPS");
    let started = Instant::now();
    let output = command.envs(suite.seed_env_vars(first)).output().context("starting cargo")?;
    tally.spent += started.elapsed();
    let text = [&output.stdout, &output.stderr].map(|it| String::from_utf8_lossy(it)).join("\n");
    let before = tally.failures.len();
    tally.add_batch(suite, first, output.status.success(), &text);
    if tally.failures.len() == before {
        println!("{}: {} seeds", suite.title, tally.seeds);
        return Ok(());
    }
    // Real processes may behave differently in a replay, so their logs are kept.
    let folder = crate::target_dir().join("prove");
    let path = folder.join(format!("{}-{first}.log", suite.test));
    let written = std::fs::create_dir_all(&folder).and_then(|()| std::fs::write(&path, text));
    written.with_context(|| format!("writing {}", path.display()))?;
    println!("{}: FAILED, with the output in {}", suite.title, path.display());
    tally.failures[before..].iter().for_each(|it| println!("  replay: {}", it.replay_command));
    Ok(())
}

impl SeededSuite {
    fn cargo_args(&self) -> [&'static str; 7] {
        ["test", "--workspace", "--test", self.program, self.test, "--", "--nocapture"]
    }

    /// The environment of the batch that begins with the seed `first`.
    fn seed_env_vars(&self, first: u64) -> [(&'static str, String); 2] {
        let variables = match self.kind {
            SuiteKind::Simulation => {
                [("RINGMQ_SIM_FIRST", first), ("RINGMQ_SIM_SEEDS", self.seeds_per_batch)]
            }
            SuiteKind::Chaos => {
                [("RINGMQ_CHAOS_SEED", first), ("RINGMQ_CHAOS_ROUNDS", 3 * self.seeds_per_batch)]
            }
            SuiteKind::Applications => {
                [("RINGMQ_APP_FIRST", first), ("RINGMQ_APP_SEEDS", self.seeds_per_batch)]
            }
            SuiteKind::OperatorHistories => {
                [("RINGMQ_OPS_FIRST", first), ("RINGMQ_OPS_SEEDS", self.seeds_per_batch)]
            }
        };
        variables.map(|(name, number)| (name, number.to_string()))
    }

    fn batch_replay_command(&self, first: u64) -> String {
        let variables = self.seed_env_vars(first).map(|(name, value)| format!("{name}={value}"));
        format!("{} cargo {}", variables.join(" "), self.cargo_args().join(" "))
    }

    fn seed_replay_command(&self, seed: u64) -> String {
        match self.kind {
            SuiteKind::Simulation => {
                format!("RINGMQ_SIM_SEED={seed} cargo {}", self.cargo_args().join(" "))
            }
            SuiteKind::Chaos => self.batch_replay_command(seed),
            SuiteKind::OperatorHistories => {
                format!("RINGMQ_OPS_SEED={seed} cargo {}", self.cargo_args().join(" "))
            }
            SuiteKind::Applications => {
                format!("RINGMQ_APP_SEED={seed} cargo {}", self.cargo_args().join(" "))
            }
        }
    }
}

impl SuiteTally {
    /// Parses the output of a batch, and adds its counts and failures.
    fn add_batch(&mut self, suite: &SeededSuite, first: u64, has_passed: bool, output: &str) {
        let before = self.failures.len();
        let mut has_counts = false;
        self.seeds += suite.seeds_per_batch;
        // With one thread, the test harness leaves the name of the test at the beginning of a line.
        for (_, line) in output.lines().filter_map(|line| line.split_once(suite.output_prefix)) {
            let seed = line.strip_prefix("seed ").and_then(|rest| rest.split([' ', ':']).next());
            if let Some(seed) = seed.and_then(|seed| seed.parse().ok()) {
                let what = line.to_owned();
                let replay = suite.seed_replay_command(seed);
                self.failures.push(SeedFailure { description: what, replay_command: replay });
            } else if line.starts_with(|first: char| first.is_ascii_digit()) {
                has_counts = true;
                if suite.kind != SuiteKind::Simulation {
                    self.add_counts(line.split(';').next().unwrap_or(line));
                }
            }
        }
        if self.failures.len() == before && !(has_passed && has_counts) {
            let what = format!("the batch from seed {first} on ended without a result");
            self.failures.push(SeedFailure {
                description: what,
                replay_command: suite.batch_replay_command(first),
            });
        }
    }

    /// Adds a list such as `3 rounds, 0 lost`.
    fn add_counts(&mut self, list: &str) {
        for (number, name) in list.split(", ").filter_map(|item| item.split_once(' ')) {
            let Ok(number) = number.parse::<u64>() else { continue };
            match self.counts.iter_mut().find(|(known, _)| known == name) {
                Some((_, sum)) => *sum += number,
                None => self.counts.push((name.to_owned(), number)),
            }
        }
    }
}

fn report(tallies: &[SuiteTally; SUITES.len()]) -> String {
    let mut text = String::new();
    for (suite, tally) in SUITES.iter().zip(tallies) {
        let counts: String = tally.counts.iter().map(|(name, n)| format!(", {n} {name}")).collect();
        let seeds = tally.seeds;
        let failures = tally.failures.len();
        let _ = writeln!(text, "{}: {seeds} seeds{counts}; failures: {failures}", suite.title);
        for SeedFailure { description: what, replay_command: replay } in &tally.failures {
            let _ = writeln!(text, "  {what}\n    replay: {replay}");
        }
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    fn parsed(line: &str) -> Result<ProveOptions, String> {
        let args: Vec<String> = line.split_whitespace().map(str::to_owned).collect();
        parse_options(&args).map_err(|error| error.to_string())
    }

    #[test]
    fn prove_takes_minutes_and_a_seed_and_rejects_all_else() {
        assert_eq!(parsed("--minutes 10"), Ok(ProveOptions { minutes: 10, seed: None }));
        assert_eq!(
            parsed("--seed 0 --minutes=10080"),
            Ok(ProveOptions { minutes: 10080, seed: Some(0) })
        );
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
    fn prove_reports_counts_and_a_replay_for_each_failure() {
        let mut tallies = <[SuiteTally; SUITES.len()]>::default();
        let mut add = |at: usize, first, has_passed, output| {
            tallies[at].add_batch(&SUITES[at], first, has_passed, output);
        };
        add(0, 1, true, "test a ... simulation: 200 seeds clean, 9 crashes (1 power losses)");
        add(0, 201, false, "simulation: seed 207 and 2 like it: lost\nsimulation: 197 seeds clean");
        add(1, 1, false, "replicas: seed 5: a gap\nreplicas: 100 seeds, 1 failed, Summary");
        add(2, 1, true, "[names-1] WARN\nchaos: 3 rounds, 500 acknowledged, 0 lost; Pairs");
        add(2, 2, false, "chaos: seed 2: round 1\nchaos: 1 rounds, 90 acknowledged, 4 lost; Pairs");
        add(6, 1, false, "applications: seed 9: Lost\napplications: 199 clean, 1 failed");
        add(7, 1, false, "histories: seed 3: Lost\nhistories: 39 clean, 1 failed, 4 mixed");
        let expected = "\
simulated brokers: 400 seeds; failures: 1
  seed 207 and 2 like it: lost
    replay: RINGMQ_SIM_SEED=207 cargo test --workspace --test sim simulation_seeds_are_clean -- --nocapture
simulated replica sets: 100 seeds; failures: 1
  seed 5: a gap
    replay: RINGMQ_SIM_SEED=5 cargo test --workspace --test sim sets_of_replicas_lose_nothing -- --nocapture
real processes: 2 seeds, 4 rounds, 590 acknowledged, 4 lost; failures: 1
  seed 2: round 1
    replay: RINGMQ_CHAOS_SEED=2 RINGMQ_CHAOS_ROUNDS=3 cargo test --workspace --test live pairs_of_faults_lose_nothing -- --nocapture
simulated clusters: 0 seeds; failures: 0
simulated functions: 0 seeds; failures: 0
simulated moves: 0 seeds; failures: 0
generated applications: 200 seeds, 199 clean, 1 failed; failures: 1
  seed 9: Lost
    replay: RINGMQ_APP_SEED=9 cargo test --workspace --test applications generated_applications_are_clean -- --nocapture
generated histories: 40 seeds, 39 clean, 1 failed, 4 mixed; failures: 1
  seed 3: Lost
    replay: RINGMQ_OPS_SEED=3 cargo test --workspace --test operators generated_histories_are_clean -- --nocapture
simulated histories: 0 seeds; failures: 0
";
        assert_eq!(report(&tallies), expected);
    }

    #[test]
    fn prove_fails_a_batch_that_panics_or_runs_no_test() {
        for (has_passed, output) in [(false, "thread panicked"), (true, "running 0 tests")] {
            let mut tally = SuiteTally::default();
            tally.add_batch(&SUITES[1], 7, has_passed, output);
            let [SeedFailure { replay_command: replay, .. }] = &tally.failures[..] else {
                panic!("{tally:?}")
            };
            assert!(replay.starts_with("RINGMQ_SIM_FIRST=7 RINGMQ_SIM_SEEDS=100 cargo test"));
        }
    }
}
