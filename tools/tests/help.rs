//! The help of every command has a snapshot, so that changes of the command line are visible.
//!
//! `INSTA_UPDATE=always cargo test --workspace --test cli help::` updates the snapshots.

use clap::{Command, CommandFactory as _};
use ringmq_args::CliArgs;

/// Collects the short help of every command, in the order of their declaration.
fn collect_help_texts(command: &mut Command, path: &str, to: &mut Vec<(String, String)>) {
    to.push((path.to_owned(), command.render_help().to_string()));
    let names: Vec<String> =
        command.get_subcommands().map(|verb| verb.get_name().to_owned()).collect();
    for name in names {
        let verb = command.find_subcommand_mut(&name).expect("listed above");
        collect_help_texts(verb, &format!("{path} {name}"), to);
    }
}

#[test]
fn the_help_of_every_command_matches_its_snapshot() {
    let mut command = CliArgs::command();
    command.build();
    let mut all = Vec::new();
    collect_help_texts(&mut command, "ringmq", &mut all);
    assert!(all.len() > 20, "nouns and verbs are all there");
    for (path, help) in all {
        insta::assert_snapshot!(path.replace(' ', "_"), help, &path);
    }
}
