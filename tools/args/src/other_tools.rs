//! Aliases and hints for the commands and flags that users know from rpk, nats and kcat.
//!
//! A spelling with the same meaning here is an alias. One with another meaning, such as
//! `--partitions` for a number that counts per broker, is rejected with a hint that names ours.

mod hints;

use std::ffi::OsString;

use clap::error::{ContextKind, ErrorKind};
use clap::{Arg, Command, CommandFactory as _};

use crate::CliArgs;
use hints::{EXTRA_ARGUMENT, HINTS, NEGATIVE_NUMBER};

/// Further names of nouns and verbs, wherever they occur.
const ALIASES: &[(&str, &[&str])] = &[
    ("topic", &["topics"]),
    ("group", &["groups"]),
    ("function", &["functions"]),
    ("context", &["contexts", "ctx", "profile"]),
    ("ls", &["list"]),
    ("rm", &["delete", "del", "remove"]),
    ("create", &["add"]),
    ("describe", &["info"]),
    ("alter", &["edit", "update"]),
    ("reset", &["seek"]),
    ("produce", &["pub", "publish"]),
    ("status", &["health", "info"]),
];

/// Gives a command and its subcommands their aliases.
pub fn with_aliases(command: Command) -> Command {
    let aliases = ALIASES.iter().filter(|(name, _)| *name == command.get_name());
    let aliases: Vec<&str> = aliases.flat_map(|(_, aliases)| aliases.iter().copied()).collect();
    command.aliases(aliases).mut_subcommands(with_aliases)
}

/// The command line with `--help` or `--version` for the verb `help` or `version`, if that is what
/// the parser rejected. As real verbs, they would repeat every command in completions and man
/// pages.
pub fn rewrite_help_or_version(words: &[OsString], error: &clap::Error) -> Option<Vec<OsString>> {
    let verb = error.get(ContextKind::InvalidSubcommand)?.to_string();
    if error.kind() != ErrorKind::InvalidSubcommand || !["help", "version"].contains(&&*verb) {
        return None;
    }
    let mut words = words.to_vec();
    let at = words.iter().rposition(|word| *word == *verb)?;
    if verb == "version" && at != 1 {
        return None;
    }
    words.remove(at);
    words.push(format!("--{verb}").into());
    Some(words)
}

/// Our spelling for each word of a rejected command line that another tool knows.
pub fn hints_for_other_tools_words(words: &[OsString], error: &clap::Error) -> Vec<&'static str> {
    let (path, foreign) = unrecognized_words(words, error);
    let mut found = Vec::new();
    for word in &foreign {
        let applies = |(within, known, _): &&(&str, &str, &str)| {
            let is_within = match within.strip_suffix('*') {
                Some(prefix) => path.starts_with(prefix),
                None => path == *within,
            };
            is_within && known.split(' ').any(|known| known == word)
        };
        let hint = HINTS.iter().find(applies).map(|(_, _, hint)| *hint);
        found.extend(hint.filter(|hint| !found.contains(hint)));
    }
    found
}

/// The recognized command path, as in `topic consume`, and the words that it does not accept.
fn unrecognized_words(words: &[OsString], error: &clap::Error) -> (String, Vec<String>) {
    let mut root = CliArgs::command();
    root.build();
    let mut command = &root;
    let mut path = Vec::new();
    // The option whose value is wrong, as in `--output <FORM>`.
    let blamed = error.get(ContextKind::InvalidArg).map(ToString::to_string).unwrap_or_default();
    let is_value_wrong =
        matches!(error.kind(), ErrorKind::InvalidValue | ErrorKind::ValueValidation);
    let mut foreign = Vec::new();
    let mut values = 0;
    let mut words = words.iter().skip(1).map(|word| word.to_string_lossy().into_owned()).peekable();
    while let Some(word) = words.next() {
        let Some(flag) = leading_flag(&word) else {
            match command.find_subcommand(&word) {
                Some(verb) if foreign.is_empty() => {
                    path.push(verb.get_name());
                    command = verb;
                }
                // What follows an unknown word may be its value.
                _ if !foreign.is_empty() => {}
                _ if command.has_subcommands() => foreign.push(word),
                _ if values == command.get_positionals().count() => {
                    foreign.push(EXTRA_ARGUMENT.to_owned())
                }
                _ => values += 1,
            }
            continue;
        };
        let Some(option) = command.get_arguments().find(|option| matches_flag(option, flag)) else {
            foreign.push(flag.to_owned());
            continue;
        };
        let mut is_wrong = is_value_wrong && option.to_string() == blamed;
        if option.get_action().takes_values() && flag == word {
            let is_value =
                |next: &String| leading_flag(next).is_none_or(|flag| flag == NEGATIVE_NUMBER);
            let value = words.next_if(is_value).unwrap_or_default();
            is_wrong |= value.starts_with('-') && !option.is_allow_hyphen_values_set();
        }
        // Without a verb, it is the flag of a tool that has none.
        if is_wrong || (path.is_empty() && !foreign.is_empty() && flag.len() == 2) {
            foreign.push(flag.to_owned());
        }
    }
    (path.join(" "), foreign)
}

/// The flag with which a word begins: `--to` in `--to=5`, `-K` in `-K:`.
fn leading_flag(word: &str) -> Option<&str> {
    match word.strip_prefix('-')?.chars().next()? {
        '-' => word.split('=').next(),
        digit if digit.is_ascii_digit() => Some(NEGATIVE_NUMBER),
        letter => word.get(..1 + letter.len_utf8()),
    }
}

fn matches_flag(option: &Arg, flag: &str) -> bool {
    match flag.strip_prefix("--") {
        Some(long) => {
            let aliases = option.get_all_aliases().unwrap_or_default();
            option.get_long() == Some(long) || aliases.contains(&long)
        }
        None => {
            let aliases = option.get_all_short_aliases().unwrap_or_default();
            option.get_short().iter().chain(&aliases).any(|short| flag == format!("-{short}"))
        }
    }
}
