//! Tasks of RingMQ's own development: `cargo xtask <task>`.
//!
//! Each runs the commands that a person would, prints them first, and ends with their exit code.

mod affected;
mod codegen;
mod compare;
mod dist;
mod faults;
mod interop;
mod prove;

use anyhow::{Context, bail, ensure};
use std::path::{Path, PathBuf};
use std::process::{Command, ExitCode};

const USAGE: &str = "\
Usage: cargo xtask <task>

  check            formatting, clippy, documentation and tests
  affected REV     the steps of .ci/run that the changes since a commit can affect
  sim [SEED...]    the simulated world; with seeds, each is replayed with its trace
  prove --minutes N [--seed FIRST] [--only TITLE]
                   every seeded or repeated suite, with fresh seeds; prints a command that
                   replays each failure
  codegen          makes the committed code from schema/fbs and gateway/rocketmq/proto again
                   (needs flatc 25.x)
  dev [ARG...]     name server and broker that stay up, data in ./ringmq-data
  dist             a tarball of stripped programs with checksums, in target/dist; with
                   --profile release it is built sooner
  faults           the suite that needs root and Debian packages; names what is missing
  interop [TEST]   official RocketMQ clients, MQTT and JMS; needs a JDK, Maven, Python, Go, npm
                   and mosquitto's clients
  compare [CLIENT...]
                   what clients observe with RingMQ and with RocketMQ, mosquitto or Artemis;
                   --committed takes their lines from the repository, --record replaces them
                   there, and --lint checks the programs
";

fn main() -> ExitCode {
    let mut args = std::env::args().skip(1);
    let task = args.next().unwrap_or_default();
    let rest: Vec<String> = args.collect();
    let result = match task.as_str() {
        "check" => expect_no_args(&rest).and_then(|()| check()),
        "affected" => affected::run(&rest),
        "sim" => sim(&rest),
        "prove" => prove::run(&rest),
        "codegen" => expect_no_args(&rest).and_then(|()| codegen::run()),
        #[cfg(feature = "protobuf")]
        "protobuf" => expect_no_args(&rest).and_then(|()| codegen::protobuf()),
        "dev" => dev(&rest),
        "dist" => dist::run(&rest),
        "faults" => faults::run(&rest),
        "interop" => interop::run(&rest),
        "compare" => compare::run(&rest),
        "help" | "--help" | "-h" => {
            print!("{USAGE}");
            Ok(())
        }
        _ => {
            eprint!("{USAGE}");
            return ExitCode::from(2);
        }
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("xtask {task}: {error:#}");
            ExitCode::FAILURE
        }
    }
}

fn expect_no_args(args: &[String]) -> anyhow::Result<()> {
    ensure!(args.is_empty(), "no arguments are taken, not {}", args.join(" "));
    Ok(())
}

fn check() -> anyhow::Result<()> {
    run(cargo(&["fmt", "--all", "--", "--check"]))?;
    run(cargo(&["clippy", "--workspace", "--all-targets", "--", "-D", "warnings"]))?;
    // `--all-targets` leaves out the test programs that `cargo test` does not run.
    let mut scenarios = cargo(&["clippy", "--workspace", "--test", "*"]);
    scenarios.args(["--features", "ringmq/opentelemetry", "--", "-D", "warnings"]);
    run(scenarios)?;
    let mut doc = cargo(&["doc", "--workspace", "--no-deps"]);
    doc.env("RUSTDOCFLAGS", "-D warnings");
    run(doc)?;
    run(cargo(&["test", "--workspace"]))
}

fn sim(seeds: &[String]) -> anyhow::Result<()> {
    let simulation =
        || cargo(&["test", "--release", "-p", "ringmq-sim", "simulation::", "--", "--nocapture"]);
    for seed in seeds {
        let _: u64 = seed.parse().with_context(|| format!("{seed:?} is no seed: give a number"))?;
    }
    for seed in seeds {
        println!("TEST_SEEDS={seed}");
        let mut command = simulation();
        command.env("TEST_SEEDS", seed);
        run(command)?;
    }
    if seeds.is_empty() { run(simulation()) } else { Ok(()) }
}

fn dev(args: &[String]) -> anyhow::Result<()> {
    let mut command = cargo(&["run", "--release", "--bin", "ringmq", "--", "dev"]);
    command.args(args);
    run(command)
}

/// The workspace's directory.
fn root() -> PathBuf {
    let own = Path::new(env!("CARGO_MANIFEST_DIR"));
    own.parent().unwrap_or(own).to_owned()
}

/// Where cargo puts what it builds.
fn target_dir() -> PathBuf {
    root().join(std::env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}

/// The cargo that runs this, in the workspace.
fn cargo(args: &[&str]) -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    // These variables describe xtask itself. The build script of `ring` watches them, so with them
    // cargo would build it again, and everything that depends on it.
    let own = |name: &String| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    for name in std::env::vars_os().filter_map(|(name, _)| name.into_string().ok()).filter(own) {
        command.env_remove(name);
    }
    command.args(args).current_dir(root());
    command
}

fn run(mut command: Command) -> anyhow::Result<()> {
    let words: Vec<_> = std::iter::once(command.get_program())
        .chain(command.get_args())
        .map(|word| word.to_string_lossy().into_owned())
        .collect();
    let line = words.join(" ");
    println!("$ {line}");
    let status = command.status().with_context(|| format!("starting {line}"))?;
    if !status.success() {
        bail!("{line}: {status}");
    }
    Ok(())
}
