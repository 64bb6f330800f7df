//! Runs a file of `scenarios`. Each line is a step, and an indented line continues it.
//!
//! A step that begins with `!` changes the [`Fixture`]. Any other is a command of `ringmq`,
//! optionally followed by `=>` and conditions. `[a,b]` makes a step for each alternative.
//!
//! | condition | meaning |
//! |---|---|
//! | `3` | the exit code, which is 0 if none is given |
//! | `any` | the exit code depends on the host or on timing, and is not pinned |
//! | `PATH=a,b*` | these enumerated values appear, and are pinned; `*` stands for free text |
//! | `PATH~a,b*` | the same for values that are not pinned |
//! | `PATH` | it appears, and is not null |
//! | `PATH>name` | the same, and its first value becomes `$name` |
//!
//! `PATH` is the end of a path. A command is repeated until its conditions hold, and only that run
//! is observed. All its keys and types are pinned, so a step needs a condition for everything that
//! can appear late.

use super::fixture::Fixture;
use super::pinned::{Contract, EXIT_CODE, flatten};
use super::{is_without_json, words};
use ringmq_tests::wait::eventually_ok;
use serde_json::{Deserializer, Value};
use std::path::Path;
use std::process::Output;
use std::time::Instant;

pub(super) fn run(file: &Path, commands: &[String]) -> Contract {
    let name = file.file_name().unwrap().display();
    let text = std::fs::read_to_string(file).unwrap().replace("\n ", " ");
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let mut fixture = Fixture::new();
    let mut observed = Contract::default();
    for step in lines.flat_map(alternatives) {
        let step = fixture.substitute(&step);
        if let Some(action) = step.strip_prefix('!') {
            fixture.act(action);
            continue;
        }
        let (line, conditions) = step.split_once(" => ").unwrap_or((&step, ""));
        let matching = commands.iter().filter(|command| words(line).starts_with(&words(command)));
        let command = matching.max().unwrap_or_else(|| panic!("{name}: no command `{line}`"));
        let begun = Instant::now();
        // A repeated change can fail for another reason than its first attempt.
        let mut first_error = None;
        observed.merge(eventually_ok(&format!("{name}: `ringmq {line}`"), || {
            // Each attempt starts a process, so back off more than other waits do.
            std::thread::sleep(begun.elapsed() / 8);
            let output = fixture.ringmq(line).output().unwrap();
            observe(command, &output, conditions, &mut fixture).map_err(|why| {
                let error = format!("{why}\n{}", String::from_utf8_lossy(&output.stderr));
                format!("\nfirst: {}last: {error}", first_error.get_or_insert(error.clone()))
            })
        }));
    }
    observed
}

fn alternatives(step: &str) -> Vec<String> {
    // The `[]` of a path follows a key, and shell commands have brackets of their own.
    let padded = format!(" {step}");
    let Some((before, rest)) = padded.split_once(" [").filter(|_| !step.starts_with("!sh ")) else {
        return vec![step.to_owned()];
    };
    let (choices, after) = rest.split_once(']').unwrap();
    let expand = |choice: &str| alternatives(format!("{before} {}{after}", choice.trim()).trim());
    choices.split(',').flat_map(expand).collect()
}

/// What a run adds to the contract, or the first condition that it fails.
fn observe(
    command: &str,
    output: &Output,
    conditions: &str,
    fixture: &mut Fixture,
) -> Result<Contract, String> {
    let mut observed = Contract::default();
    let conditions = words(conditions);
    let (code, conditions) = match conditions.split_first() {
        Some((&code, rest)) if code == "any" || code.parse::<u8>().is_ok() => (code, rest),
        _ => ("0", &conditions[..]),
    };
    if code != "any" {
        if output.status.code() != code.parse().ok() {
            return Err(format!("expected exit code {code}, and found {}", output.status));
        }
        observed.add(command, EXIT_CODE, code);
    }
    if is_without_json(command) {
        return Ok(observed);
    }
    let documents: Result<Vec<Value>, _> =
        Deserializer::from_slice(&output.stdout).into_iter().collect();
    let documents = documents.map_err(|error| format!("stdout is not JSON: {error}"))?;
    documents.iter().for_each(|document| observed.add_types(command, document));
    let values: Vec<_> = documents.iter().flat_map(flatten).collect();
    for condition in conditions.iter().map(|condition| condition.replace('"', "")) {
        let (end, rest) =
            condition.split_at(condition.find(['=', '~', '>']).unwrap_or(condition.len()));
        let (operator, operand) = rest.split_at(rest.len().min(1));
        let end = format!(".{end}");
        let found: Vec<_> = values.iter().filter(|(path, _)| path.ends_with(&end)).collect();
        if matches!(operator, "" | ">") {
            let first = found.iter().find(|(_, value)| !value.is_null());
            let (_, value) = first.ok_or_else(|| format!("{end} is missing or null"))?;
            if operator == ">" {
                fixture.define(operand, plain(value));
            }
            continue;
        }
        for expected in operand.split(',') {
            let Some((path, value)) = found.iter().find(|(_, value)| is_match(value, expected))
            else {
                let mut found: Vec<_> =
                    found.iter().map(|(path, it)| format!("{path}={it}")).collect();
                found.sort();
                found.dedup();
                return Err(format!("expected {end}={expected}, and found [{}]", found.join(", ")));
            };
            if operator == "=" {
                let quote = if value.is_string() { "\"" } else { "" };
                observed.add(command, path, &format!("{quote}{expected}{quote}"));
            }
        }
    }
    Ok(observed)
}

fn is_match(value: &Value, pattern: &str) -> bool {
    let value = plain(value);
    pattern.strip_suffix('*').map_or(value == pattern, |prefix| value.starts_with(prefix))
}

fn plain(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
