//! Notes about options that are valid, but probably do not mean what the user intends.
//!
//! A note never changes the meaning. Those about filters are printed with `--quiet` too, because a
//! group skips every message that its filter does not select.

use std::collections::HashSet;

use ringmq::Filter;
use ringmq_inspect::record_format::RecordFormat;
use ringmq_terminal::failure::print_note;

use crate::{CliArgs, GroupVerb, MessageVerb, TopLevelCommand, TopicVerb};

/// Prints the notes about a command line.
pub fn print_notes(arguments: &CliArgs) {
    let (filter, format, properties) = match &arguments.noun {
        TopLevelCommand::Topic(TopicVerb::Consume(args)) => {
            (Some((&args.tags, &args.sql)), Some(&args.format), None)
        }
        TopLevelCommand::Group(GroupVerb::Pop(args)) => {
            (Some((&args.tags, &args.sql)), Some(&args.format), None)
        }
        TopLevelCommand::Message(MessageVerb::Get(args)) => (None, args.format.as_ref(), None),
        TopLevelCommand::Message(MessageVerb::Find(args)) => (None, args.format.as_ref(), None),
        TopLevelCommand::Message(MessageVerb::Print(args)) => (None, args.format.as_ref(), None),
        TopLevelCommand::Topic(TopicVerb::Produce(args)) => (None, None, Some(&args.properties)),
        TopLevelCommand::Topic(TopicVerb::Request(args)) => (None, None, Some(&args.properties)),
        _ => return,
    };
    let mut notes = Vec::new();
    if let Some((expression, query)) = filter {
        notes.extend(
            tag_looks_like_list_note(expression)
                .or_else(|| unquoted_sql_string_note(query.as_ref()?)),
        );
    }
    notes.extend(properties.and_then(|all| duplicate_property_note(all)));
    if !arguments.global.quiet {
        notes.extend(format.and_then(RecordFormat::likely_mistake).map(str::to_owned));
        notes.extend(properties.into_iter().flatten().find_map(comma_in_property_value_note));
    }
    if matches!(&arguments.noun, TopLevelCommand::Topic(TopicVerb::Consume(args)) if args.count == Some(0))
    {
        notes.push("--count 0 prints no message; without it, there is no limit".to_owned());
    }
    notes.iter().for_each(|text| print_note(text));
}

/// A note about a property that is given twice.
fn duplicate_property_note(properties: &[(String, String)]) -> Option<String> {
    let mut seen = HashSet::new();
    let (name, _) = properties.iter().find(|(name, _)| !seen.insert(name))?;
    Some(format!("the property {name} is stored twice: filters see its first value, JSON its last"))
}

/// A note about a tag that looks like a list or a pattern.
pub fn tag_looks_like_list_note(expression: &str) -> Option<String> {
    let separates = |c: char| c.is_whitespace() || ",;|&".contains(c);
    expression.split("||").map(str::trim).find_map(|tag| {
        let parts = tag.split(separates).filter(|part| !["", "OR", "or"].contains(part));
        let parts: Vec<&str> = parts.collect();
        let quoted = tag.replace('\'', "''");
        let read = format!("{tag:?} is read as one tag");
        if parts.len() > 1 {
            Some(format!(
                "{read}: write --tags \"{}\" for several, or --sql \"TAGS = '{quoted}'\" for this one",
                parts.join(" || ")
            ))
        } else if tag != "*" && tag.contains('*') {
            let pattern = quoted.replace('*', "%");
            Some(format!("{read}: write --sql \"TAGS LIKE '{pattern}'\" for a pattern"))
        } else {
            None
        }
    })
}

/// A note about a property name where a string was probably meant: `r = "eu"`, or `r = eu` after a
/// shell has removed the quotes.
pub fn unquoted_sql_string_note(expression: &str) -> Option<String> {
    // An invalid expression gets an error instead of a note.
    Filter::sql(expression).check().ok()?;
    let words = tokenize(expression);
    let word = |at: Option<usize>| at.and_then(|at| words.get(at)).copied().unwrap_or_default();
    let is_arithmetic = |word| ["+", "-", "*", "/"].contains(&word);
    let name = (0..words.len()).find(|at| {
        let before = |distance| word(at.checked_sub(distance));
        let is_compared = ["=", "<>", "!="].contains(&before(1))
            && is_identifier(before(2))
            && !is_arithmetic(before(3));
        let is_listed =
            before(1) == "," || (before(1) == "(" && before(2).eq_ignore_ascii_case("in"));
        (is_compared || is_listed)
            && is_identifier(words[*at])
            && !is_arithmetic(word(Some(at + 1)))
    })?;
    let name = words[name];
    let text = name.trim_matches('"').replace('\'', "''");
    Some(format!(
        "{name} is read as the name of a property: a string has single quotes, as in --sql \"... \
         '{text}'\""
    ))
}

fn is_identifier(word: &str) -> bool {
    word.starts_with(|c: char| c.is_alphabetic() || "_$\"".contains(c))
        && !["true", "false"].iter().any(|truth| word.eq_ignore_ascii_case(truth))
}

/// Splits an expression into quoted strings, names, numbers, comparisons and single characters.
fn tokenize(expression: &str) -> Vec<&str> {
    let mut words = Vec::new();
    let mut rest = expression.trim_start();
    let is_in_name = |c: char| c.is_alphanumeric() || "_$.".contains(c);
    let compares = |c: char| "<>=!".contains(c);
    while let Some(first) = rest.chars().next() {
        let end = match first {
            // A doubled quote splits a string into two tokens, both of which are still strings.
            '\'' | '"' => rest[1..].find(first).map(|at| at + 2),
            _ if is_in_name(first) => rest.find(|c| !is_in_name(c)),
            _ if compares(first) => rest.find(|c| !compares(c)),
            _ => Some(first.len_utf8()),
        };
        let (word, after) = rest.split_at(end.unwrap_or(rest.len()));
        words.push(word);
        rest = after.trim_start();
    }
    words
}

/// A note about `-p a=1,b=2`.
fn comma_in_property_value_note((key, value): &(String, String)) -> Option<String> {
    let (_, rest) = value.split_once(',')?;
    rest.contains('=')
        .then(|| format!("{value:?} is read as the one value of {key}: repeat -p for several"))
}
