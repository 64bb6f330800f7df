//! What scripts rely on: the keys, types and enumerated values of `ringmq -o json`, and exit codes.
//!
//! The files in `scenarios` run the commands against real servers; [`scenario`] has their syntax.
//! They grow with the product. What they observe must include every `tests/samples/cli-*.txt`.
//! Those files were recorded from releases, and are never edited. To record another release:
//!
//! ```sh
//! TEST_PROGRAMS=DIR TEST_RECORD_CONTRACT=1 cargo test --workspace --test live contract
//! ```
//!
//! `DIR` has the programs of that release, whose version names the file. First remove the `+` from the
//! steps that it passes. The files of releases before the oldest supported one can then be deleted.

mod application;
mod fixture;
mod pinned;
mod rocketmq;
mod scenario;

use pinned::CliJsonContract;
use ringmq_test_kit::{CliCommand, files_in};
use std::fs::{self, File};
use std::io::Write;
use std::panic::resume_unwind;
use std::path::{Path, PathBuf};
use std::thread;

/// The commands that print no JSON, grouped by reason. Scenarios may still run them for their exit
/// codes.
const COMMANDS_WITHOUT_JSON: [(&str, &str); 5] = [
    ("prints prose", "dev, quickstart"),
    ("is a server, and prints a ready line", "namesrv, broker, gateway, dashboard"),
    ("passes its arguments to `ringmq-bench`, which has no `-o`", "bench"),
    (
        "generates a file, whose format does not depend on `-o`",
        "generate certificates, generate cluster-key, generate completions, generate config, \
         generate grafana-dashboard, generate man, generate prometheus-rules, generate systemd",
    ),
    (
        "prints nothing to stdout",
        "cluster demote, cluster drain, cluster failover, cluster finalize, cluster forget, \
         cluster promote, cluster undrain, context rm, context save, context use, group rm, \
         log move, log repair, log salvage, group offset-delete, \
         message resend, topic rm, user alter, user create, user key rm, user password, user rm",
    ),
];

#[test]
fn every_command_keeps_its_released_json_and_exit_codes() {
    let commands = runnable_commands("");
    let mut observed = CliJsonContract::with_commands(&commands);
    let scenarios = list_text_files("tests/contract/scenarios", "");
    thread::scope(|scope| {
        let running = scenarios.iter().map(|file| scope.spawn(|| scenario::run(file, &commands)));
        for scenario in running.collect::<Vec<_>>() {
            observed.merge(scenario.join().unwrap_or_else(|panic| resume_unwind(panic)));
        }
    });

    let mut uncovered = commands;
    uncovered.retain(|command| !observed.has_json(command) && !is_without_json(command));
    assert!(uncovered.is_empty(), "add these to a scenario, or to WITHOUT_JSON: {uncovered:?}");

    if is_recording() {
        record_contract(&observed);
    }
    for file in list_text_files("samples", "cli-") {
        let broken =
            CliJsonContract::parse(&fs::read_to_string(&file).unwrap()).breaking_changes(&observed);
        assert!(broken.is_empty(), "incompatible with {}:\n{}", file.display(), broken.join("\n"));
    }
}

fn is_recording() -> bool {
    std::env::var_os("TEST_RECORD_CONTRACT").is_some()
}

fn is_without_json(command: &str) -> bool {
    COMMANDS_WITHOUT_JSON
        .iter()
        .flat_map(|(_, names)| names.split(", "))
        .any(|name| name == command)
}

/// The runnable commands at or below `command`, according to `--help`. `mirror` also has a
/// subcommand.
fn runnable_commands(command: &str) -> Vec<String> {
    if command == "bench" {
        return vec![command.to_owned()];
    }
    let help = CliCommand::new(command).arg("--help").succeeds();
    let usage = help.lines().find(|line| line.starts_with("Usage:")).unwrap();
    let mut commands = Vec::from_iter((!usage.contains("<COMMAND>")).then(|| command.to_owned()));
    let section = help.lines().skip_while(|line| *line != "Commands:").skip(1);
    for line in section.map_while(|line| line.strip_prefix("  ")) {
        if let Some(name) = line.split(' ').next().filter(|name| !["", "help"].contains(name)) {
            commands.extend(runnable_commands(format!("{command} {name}").trim()));
        }
    }
    assert!(!commands.is_empty(), "no subcommands were found in: {help}");
    commands
}

fn record_contract(observed: &CliJsonContract) {
    assert!(std::env::var_os("TEST_PROGRAMS").is_some(), "set TEST_PROGRAMS to a release");
    let version = CliCommand::new("--version").succeeds();
    let version = version.split_whitespace().nth(1).unwrap();
    let path = package_path(&format!("samples/cli-{version}.txt"));
    let mut file = File::create_new(&path)
        .unwrap_or_else(|error| panic!("{} is recorded only once: {error}", path.display()));
    writeln!(file, "# Exit codes and `-o json` of ringmq {version}. Never edit this file.")
        .unwrap();
    write!(file, "# See tests/tests/contract/mod.rs.\n{observed}").unwrap();
}

fn package_path(path: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(path)
}

fn list_text_files(dir: &str, prefix: &str) -> Vec<PathBuf> {
    let mut files = files_in(package_path(dir), ".txt");
    files.retain(|file| file.file_name().unwrap().to_string_lossy().starts_with(prefix));
    assert!(!files.is_empty(), "{dir} has no {prefix}*.txt");
    files
}

/// Splits at spaces outside double quotes, and keeps the quotes.
fn split_words(line: &str) -> Vec<&str> {
    let mut is_quoted = false;
    let words = line.split(|character| {
        is_quoted ^= character == '"';
        character == ' ' && !is_quoted
    });
    words.filter(|word| !word.is_empty()).collect()
}
