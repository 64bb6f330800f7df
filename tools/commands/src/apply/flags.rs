//! Reads a TOML table as the flags of a command, with that command's own grammar.
//!
//! Invariant: an error shows a value only if its key is a flag, and no flag takes a secret.

use std::any::TypeId;
use std::collections::BTreeMap;
use std::error::Error as _;
use std::marker::PhantomData;
use std::time::Duration;

use clap::error::{ContextKind, ContextValue, ErrorKind};
use clap::{Arg, ArgAction, Args, Command};
use ringmq_terminal::failure::CommandError;
use toml::Spanned;
use toml::de::{DeString, DeValue};

use super::file::{Location, SourceText, Table};

/// A key of a table, with its value.
pub(super) type TableEntry<'a> = (&'a Spanned<DeString<'a>>, &'a Spanned<DeValue<'a>>);

/// Flags whose key has another name. A file has no old password beside the new one.
const RENAMED_FLAGS: [(&str, &str); 1] = [("new-password-file", "password_file")];
/// Flags that prompt, and so are no keys.
const PROMPTING_FLAGS: [&str; 1] = ["new-password"];

/// The keys of one kind of table: the flags of `A`.
pub(super) struct TableGrammar<A> {
    command: Command,
    /// What an error suggests.
    advice: String,
    arguments: PhantomData<A>,
}

impl<A: Args> TableGrammar<A> {
    /// `name` is the command that has these flags. The caller itself reads `other_keys`.
    pub(super) fn new(name: &'static str, other_keys: &[&str]) -> TableGrammar<A> {
        let mut command =
            A::augment_args(Command::new(name).no_binary_name(true).disable_help_flag(true));
        command.build();
        let mut keys: Vec<String> = command.get_arguments().filter_map(key_of).collect();
        keys.extend(other_keys.iter().map(|key| (*key).to_owned()));
        let advice =
            format!("the keys are {}; `ringmq {name} --help` explains them", keys.join(", "));
        TableGrammar { command, advice, arguments: PhantomData }
    }

    /// Parses the entries of a table, with `name` as the command's positional argument.
    pub(super) fn parse(
        &mut self,
        source: &SourceText<'_>,
        location: Location,
        name: &str,
        entries: &[TableEntry<'_>],
    ) -> Result<Table<A>, CommandError> {
        let mut words = Vec::new();
        let mut key_lines = BTreeMap::new();
        for (written, value) in entries {
            let at = source.location(written.span());
            let written: &str = written.get_ref();
            let Some((flag, key)) = self.find_flag(written) else {
                return Err(at.error(format!("there is no key {written:?}"), &self.advice));
            };
            if let Some(line) = key_lines.insert(key.clone(), at.line) {
                return Err(at.error(format!("{key} is also set in line {line}"), "remove one"));
            }
            let flags = words_of(flag, value.get_ref());
            words.extend(flags.map_err(|reason| at.error(format!("{key}: {reason}"), ""))?);
        }
        words.extend(["--".to_owned(), name.to_owned()]);
        let matches = self.command.try_get_matches_from_mut(words);
        match matches.and_then(|matches| A::from_arg_matches(&matches)) {
            Ok(args) => Ok(Table { args, location, key_lines }),
            Err(error) => Err(self.reword(&error, &Table { args: (), location, key_lines })),
        }
    }

    /// The flag of a key, and the key's usual spelling. `-` and `_` are the same.
    fn find_flag(&self, written: &str) -> Option<(&Arg, String)> {
        let (as_key, as_flag) = (written.replace('-', "_"), written.replace('_', "-"));
        let mut flags = self.command.get_arguments().filter_map(|it| Some((it, key_of(it)?)));
        flags.find(|(flag, key)| *key == as_key || flag.get_long() == Some(&as_flag))
    }

    /// The parser's error with keys instead of flags, at the line of its key.
    fn reword(&self, error: &clap::Error, table: &Table<()>) -> CommandError {
        let texts = |kind| match error.get(kind) {
            Some(ContextValue::String(text)) => vec![text.clone()],
            Some(ContextValue::Strings(texts)) => texts.clone(),
            _ => Vec::new(),
        };
        // The parser shows a flag as `--queues <QUEUES>`.
        let key_in =
            |shown: &String| Some(self.find_flag(shown.strip_prefix("--")?.split(' ').next()?)?.1);
        let keys = |kind| Vec::from_iter(texts(kind).iter().filter_map(key_in));
        let key = keys(ContextKind::InvalidArg).join(", ");
        let value = texts(ContextKind::InvalidValue).concat();
        let values = texts(ContextKind::ValidValue).join(", ");
        let (text, advice) = match (error.kind(), error.source()) {
            (ErrorKind::ValueValidation, Some(cause)) => {
                (format!("{key} = {value:?}: {cause}"), "")
            }
            (ErrorKind::InvalidValue, _) if values.is_empty() => (format!("{key} is empty"), ""),
            (ErrorKind::InvalidValue, _) => {
                (format!("{key} = {value:?}: the values are {values}"), "")
            }
            (ErrorKind::ArgumentConflict, _) => {
                let others = keys(ContextKind::PriorArg).join(", ");
                (format!("{key} cannot be combined with {others}"), "")
            }
            (ErrorKind::MissingRequiredArgument, _) => {
                (format!("a key is missing, such as {key}"), &*self.advice)
            }
            (kind, _) => (format!("{key}: {kind}"), &*self.advice),
        };
        table.location_of(&key).error(text, advice)
    }
}

fn key_of(flag: &Arg) -> Option<String> {
    let long = flag.get_long().filter(|long| !PROMPTING_FLAGS.contains(long))?;
    let renamed = RENAMED_FLAGS.iter().find(|(name, _)| *name == long);
    Some(renamed.map_or_else(|| long.replace('-', "_"), |(_, key)| (*key).to_owned()))
}

/// The words of a command line that give a flag this value.
fn words_of(flag: &Arg, value: &DeValue<'_>) -> Result<Vec<String>, String> {
    let long = flag.get_long().unwrap_or_default();
    let word = |value: &DeValue<'_>| text_of(flag, value).map(|text| format!("--{long}={text}"));
    match (flag.get_action(), value) {
        (ArgAction::SetTrue, DeValue::Boolean(true)) => Ok(vec![format!("--{long}")]),
        // No command switches such a flag off, so `false` could not be enforced.
        (ArgAction::SetTrue, _) => Err("write true, or remove the key".to_owned()),
        (ArgAction::Append, DeValue::Array(values)) if values.is_empty() => {
            Err("the list is empty: name a value, or remove the key".to_owned())
        }
        (ArgAction::Append, DeValue::Array(values)) => {
            values.iter().map(|value| word(value.get_ref())).collect()
        }
        _ => Ok(vec![word(value)?]),
    }
}

fn text_of(flag: &Arg, value: &DeValue<'_>) -> Result<String, String> {
    let text = match value {
        DeValue::String(text) => text.to_string(),
        DeValue::Integer(number) => i128::from_str_radix(number.as_str(), number.radix())
            .map_err(|_| "the number is too large".to_owned())?
            .to_string(),
        DeValue::Boolean(is_on) => {
            let spellings = if *is_on { ["on", "yes"] } else { ["off", "no"] };
            let values = flag.get_possible_values();
            let found =
                spellings.into_iter().find(|word| values.iter().any(|it| it.matches(word, false)));
            found.ok_or_else(|| format!("{is_on} is not one of its values"))?.to_owned()
        }
        other => {
            return Err(format!("expected a string or an integer, found {}", other.type_str()));
        }
    };
    ringmq_text::check_value(&text)?;
    // A command prints a note, but nobody reads the notes of a pipeline, and `retention = 72`
    // would keep messages for 72 seconds.
    if flag.get_value_parser().type_id() == TypeId::of::<Duration>()
        && let Some(doubt) = text.split(',').find_map(ringmq_units::ambiguous_duration_warning)
    {
        return Err(format!("the unit is unclear. {doubt}"));
    }
    Ok(text)
}
