//! Runs a file of `scenarios`. Each line is a step, and an indented line continues it.
//!
//! A step that begins with `!` changes the [`ScenarioFixture`]. Any other is a command of `ringmq`,
//! optionally followed by `=>` and conditions. `[a,b]` makes a step for each alternative.
//! A step that begins with `+` fails with the last release, so a recording leaves it out.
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

use super::fixture::ScenarioFixture;
use super::pinned::{CliJsonContract, EXIT_CODE, flatten};
use super::{is_recording, is_without_json, split_words};
use ringmq_test_kit::eventually_ok;
use serde_json::{Deserializer, Value};
use std::path::Path;
use std::process::Output;
use std::time::Instant;

pub(super) fn run(file: &Path, commands: &[String]) -> CliJsonContract {
    let name = file.file_name().unwrap().display();
    let text = std::fs::read_to_string(file).unwrap().replace("\n ", " ");
    let lines = text.lines().filter(|line| !line.is_empty() && !line.starts_with('#'));
    let lines = lines.filter(|line| !(line.starts_with('+') && is_recording()));
    let lines = lines.map(|line| line.trim_start_matches('+'));
    let mut fixture = ScenarioFixture::new();
    let mut observed = CliJsonContract::default();
    for step in lines.flat_map(expand_alternatives) {
        let step = fixture.expand_variables(&step);
        if let Some(action) = step.strip_prefix('!') {
            fixture.run_action(action);
            continue;
        }
        let (line, conditions) = step.split_once(" => ").unwrap_or((&step, ""));
        let matching =
            commands.iter().filter(|command| split_words(line).starts_with(&split_words(command)));
        let command = matching.max().unwrap_or_else(|| panic!("{name}: no command `{line}`"));
        let started = Instant::now();
        // A repeated change can fail for another reason than its first attempt.
        let mut first_error = None;
        observed.merge(eventually_ok(&format!("{name}: `ringmq {line}`"), || {
            // Each attempt starts a process, so back off more than other waits do.
            std::thread::sleep(started.elapsed() / 8);
            let output = fixture.ringmq(line).output().unwrap();
            contract_from_output(command, &output, conditions, &mut fixture).map_err(|reason| {
                let error = format!("{reason}\n{}", String::from_utf8_lossy(&output.stderr));
                format!("\nfirst: {}last: {error}", first_error.get_or_insert(error.clone()))
            })
        }));
    }
    observed
}

fn expand_alternatives(step: &str) -> Vec<String> {
    // The `[]` of a path follows a key, and shell commands have brackets of their own.
    let padded = format!(" {step}");
    let Some((before, rest)) = padded.split_once(" [").filter(|_| !step.starts_with("!sh ")) else {
        return vec![step.to_owned()];
    };
    let (choices, after) = rest.split_once(']').unwrap();
    let expand =
        |choice: &str| expand_alternatives(format!("{before} {}{after}", choice.trim()).trim());
    choices.split(',').flat_map(expand).collect()
}

/// What a run adds to the contract, or the first condition that it fails.
fn contract_from_output(
    command: &str,
    output: &Output,
    conditions: &str,
    fixture: &mut ScenarioFixture,
) -> Result<CliJsonContract, String> {
    let mut observed = CliJsonContract::default();
    let conditions = split_words(conditions);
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
        let (suffix, rest) =
            condition.split_at(condition.find(['=', '~', '>']).unwrap_or(condition.len()));
        let (operator, operand) = rest.split_at(rest.len().min(1));
        let suffix = format!(".{suffix}");
        let found: Vec<_> = values.iter().filter(|(path, _)| path.ends_with(&suffix)).collect();
        if matches!(operator, "" | ">") {
            let first = found.iter().find(|(_, value)| !value.is_null());
            let (_, value) = first.ok_or_else(|| format!("{suffix} is missing or null"))?;
            if operator == ">" {
                fixture.set_variable(operand, unquoted_text(value));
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
                return Err(format!(
                    "expected {suffix}={expected}, and found [{}]",
                    found.join(", ")
                ));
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
    let value = unquoted_text(value);
    pattern.strip_suffix('*').map_or(value == pattern, |prefix| value.starts_with(prefix))
}

fn unquoted_text(value: &Value) -> String {
    value.as_str().map_or_else(|| value.to_string(), str::to_owned)
}
