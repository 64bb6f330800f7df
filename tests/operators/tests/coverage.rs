//! The generator has every command that changes a cluster, and every type of topic.
//!
//! The command reference is generated from the grammar, so a new command appears in it.

use std::collections::BTreeSet;

const REFERENCE: &str = include_str!("../../../docs/reference/cli.md");

/// The commands that no history runs, by reason. A name covers its subcommands.
const NOT_GENERATED: [&str; 6] = [
    // It sends the requests of the `create` and `alter` commands, and has generated tests of its own.
    "apply",
    // Read-only commands.
    "doctor, top, bundle, config show, cluster status, cluster brokers, cluster clients, \
     cluster controller, topic ls, topic describe, topic route, topic stats, group ls, \
     group settings, group describe, group members, message get, message trace, message find, \
     message print, dlq ls, dlq show, dlq export, timer ls, tx ls, tx show, function ls, \
     function describe, user ls, user describe, user key ls, acl ls, trash ls, log inspect, \
     log verify, log diff, log dump, log truncated, log trash",
    // Commands that work on the operator's own host.
    "config import, function new, function test, context, tune, generate",
    // Commands that run servers.
    "dev, quickstart, namesrv, broker, gateway, dashboard",
    // Commands that act as applications. A history uses the client itself, which reports each
    // message.
    "topic produce, topic consume, topic request, group pop, bench, mirror",
    // Commands that need running consumers, which the generated applications have.
    "canary",
];

/// The command lines of the first 500 seeds.
fn generated_commands() -> BTreeSet<String> {
    let mut lines = BTreeSet::new();
    for history in (1..=500).map(crate::generate) {
        lines.extend(history.steps.iter().flat_map(|step| step.commands(&history.setup)));
    }
    lines
}

fn begins_with(line: &str, command: &str) -> bool {
    line.strip_prefix(command).is_some_and(|rest| rest.is_empty() || rest.starts_with(' '))
}

/// The commands that have no subcommands.
fn leaf_commands() -> Vec<&'static str> {
    let names: Vec<&str> =
        REFERENCE.lines().filter_map(|it| Some(it.split_once("## ringmq ")?.1)).collect();
    let is_leaf =
        |name: &&str| !names.iter().any(|other| other != name && begins_with(other, name));
    names.iter().copied().filter(is_leaf).collect()
}

/// The commands that change a cluster, and that none of these lines runs.
pub(crate) fn uncovered_commands(lines: &BTreeSet<String>) -> Vec<&'static str> {
    let mut missing = leaf_commands();
    assert!(missing.contains(&"topic rm"), "the reference has another form");
    missing.retain(|command| !lines.iter().any(|line| begins_with(line, command)));
    for name in NOT_GENERATED.iter().flat_map(|names| names.split(", ")) {
        missing.retain(|command| !begins_with(command, name));
    }
    missing
}

#[test]
fn every_command_that_changes_a_cluster_is_generated() {
    let missing = uncovered_commands(&generated_commands());
    assert!(missing.is_empty(), "add {missing:?} to `Step` and the generator, or to NOT_GENERATED");
}

#[test]
fn every_type_of_topic_is_generated() {
    let lines = generated_commands();
    let row = REFERENCE.lines().find(|line| line.starts_with("| `--type TYPE`")).unwrap();
    let types = row.split_once("[values: ").unwrap().1.split('`').skip(1).step_by(2);
    let flags = types.map(|name| format!("--type {name}"));
    for flag in flags.chain(["--latest-per-key", "--fixed"].map(str::to_owned)) {
        assert!(lines.iter().any(|line| line.contains(&flag)), "no history has {flag}");
    }
}
