//! `cli.md`: every command of `ringmq`, with its arguments.

use clap::{Arg, Command, CommandFactory as _};
use ringmq_args::CliArgs;

use super::{assert_page_is_up_to_date, to_markdown_line};

fn argument_row(argument: &Arg) -> String {
    let takes_value = argument.get_action().takes_values();
    let value = argument.get_value_names().and_then(<[_]>::first).filter(|_| takes_value);
    let short = argument.get_short().map(|short| format!("-{short},"));
    let long = argument.get_long().map(|long| format!("--{long}"));
    let name: Vec<_> =
        [short, long, value.map(ToString::to_string)].into_iter().flatten().collect();
    let mut help = argument.get_long_help().or(argument.get_help()).unwrap_or_default().to_string();
    if takes_value {
        let values = argument.get_possible_values();
        let values: Vec<_> = values.iter().map(|value| format!("`{}`", value.get_name())).collect();
        if !values.is_empty() {
            help += &format!(" [values: {}]", values.join(", "));
        }
        if let [default] = argument.get_default_values() {
            help += &format!(" [default: {}]", default.display());
        }
    }
    if let Some(variable) = argument.get_env() {
        help += &format!(" [env: {}]", variable.display());
    }
    format!(
        "| {} | {} |\n",
        to_markdown_line(&format!("`{}`", name.join(" "))),
        to_markdown_line(&help)
    )
}

/// The table of a command's arguments. A global option is listed only at the command that defines
/// it.
fn arguments_table(command: &Command, parent: Option<&Command>) -> String {
    let is_listed = |argument: &&Arg| {
        let is_everywhere = ["help", "version"].contains(&argument.get_id().as_str());
        let mut above = parent.into_iter().flat_map(Command::get_arguments);
        let is_inherited =
            argument.is_global_set() && above.any(|it| it.get_id() == argument.get_id());
        !is_inherited && !argument.is_hide_set() && !is_everywhere
    };
    let rows: String = command.get_arguments().filter(is_listed).map(argument_row).collect();
    if rows.is_empty() { rows } else { format!("\n| argument | description |\n|---|---|\n{rows}") }
}

fn append_sections(command: &Command, parent: &Command, path: &str, page: &mut String) {
    let level = if path.matches(' ').count() == 1 { "##" } else { "###" };
    let about = command.get_long_about().or(command.get_about()).unwrap_or_default();
    let paragraphs: Vec<_> = about.to_string().split("\n\n").map(to_markdown_line).collect();
    *page += &format!("\n{level} {path}\n\n{}\n", paragraphs.join("\n\n"));
    if !command.has_subcommands() {
        let usage = command.clone().bin_name(path).render_usage().to_string();
        *page += &format!("\n```text\n{}\n```\n", usage.trim_start_matches("Usage: "));
    }
    *page += &arguments_table(command, Some(parent));
    if let Some(after) = command.get_after_long_help().or(command.get_after_help()) {
        *page += &format!("\n```text\n{after}\n```\n");
    }
    let verbs = command.get_subcommands();
    for verb in verbs.filter(|verb| !verb.is_hide_set() && verb.get_name() != "help") {
        append_sections(verb, command, &format!("{path} {}", verb.get_name()), page);
    }
}

#[test]
fn the_page_lists_every_command() {
    let mut ringmq = CliArgs::command();
    let mut bench = ringmq_bench::args::BenchCli::command();
    ringmq.build();
    bench.build();
    let after = ringmq.get_after_help().unwrap();
    let mut page =
        format!("## Global options\n{}\n```text\n{after}\n```\n", arguments_table(&ringmq, None));
    for noun in ringmq.get_subcommands() {
        let command = if noun.get_name() == "bench" { &bench } else { noun };
        append_sections(command, &ringmq, &format!("ringmq {}", noun.get_name()), &mut page);
    }
    assert_page_is_up_to_date("cli.md", &page);
}
