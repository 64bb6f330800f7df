//! The contract of a release, its text form, and what breaks it.
//!
//! Below each command, a line has the path of an object, and then its keys. Each key has its types
//! and enumerated values: `json.topic[] flush:"default"|"sync"|string`. `string` alone is free
//! text. A value that ends with `*` is a prefix, which free text follows.

use super::split_words;
use serde_json::{Value, json};
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

pub(super) const EXIT_CODE: &str = "exit.code";
const TYPES: [&str; 6] = ["array", "bool", "float", "int", "object", "string"];
const COLUMNS_MAX: usize = 120;

/// The types and values of each path of each command.
#[derive(Debug, Default, PartialEq)]
pub(super) struct CliJsonContract(BTreeMap<String, BTreeMap<String, BTreeSet<String>>>);

/// Every value below the root of a document, with its path.
pub(super) fn flatten(document: &Value) -> Vec<(String, &Value)> {
    let mut found = vec![("json".to_owned(), document)];
    let mut next = 0;
    while let Some((path, value)) = found.get(next).cloned() {
        for element in value.as_array().into_iter().flatten() {
            found.push((format!("{path}[]"), element));
        }
        for (key, member) in value.as_object().into_iter().flatten() {
            // Applications choose the names of properties.
            let key = if path.ends_with(".properties") { "*" } else { key };
            found.push((format!("{path}.{key}"), member));
        }
        next += 1;
    }
    found.split_off(1)
}

impl CliJsonContract {
    pub(super) fn with_commands(commands: &[String]) -> CliJsonContract {
        CliJsonContract(commands.iter().map(|command| (command.clone(), BTreeMap::new())).collect())
    }

    pub(super) fn parse(text: &str) -> CliJsonContract {
        let mut contract = CliJsonContract::default();
        let mut command = "";
        for line in text.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
            if let Some(name) = line.strip_prefix("ringmq ") {
                command = name;
                contract.0.entry(name.to_owned()).or_default();
                continue;
            }
            let words = split_words(line);
            for (key, facts) in words[1..].iter().map(|word| word.split_once(':').unwrap()) {
                let path = format!("{}.{key}", words[0]);
                facts.split('|').for_each(|fact| contract.add(command, &path, fact));
            }
        }
        contract
    }

    /// Adds a type or a value.
    pub(super) fn add(&mut self, command: &str, path: &str, type_or_value: &str) {
        let paths = self.0.entry(command.to_owned()).or_default();
        paths.entry(path.to_owned()).or_default().insert(type_or_value.to_owned());
    }

    pub(super) fn add_types(&mut self, command: &str, document: &Value) {
        for (path, value) in flatten(document) {
            let fact = match value {
                _ if path == "json.schema" => &value.to_string(),
                Value::Null => "null",
                Value::Bool(_) => "bool",
                Value::Number(number) if number.is_f64() => "float",
                Value::Number(_) => "int",
                Value::String(_) => "string",
                Value::Array(_) => "array",
                // The paths of its keys already show that the element is an object.
                Value::Object(_) if path.ends_with("[]") => continue,
                Value::Object(_) => "object",
            };
            self.add(command, &path, fact);
        }
    }

    pub(super) fn merge(&mut self, other: CliJsonContract) {
        for (command, paths) in other.0 {
            for (path, facts) in paths {
                facts.iter().for_each(|fact| self.add(&command, &path, fact));
            }
        }
    }

    pub(super) fn has_json(&self, command: &str) -> bool {
        self.0[command].keys().any(|path| path != EXIT_CODE)
    }

    /// A line for each path that has lost a type or value, or has gained a second type. An
    /// additional `null` passes, because it can depend on timing.
    pub(super) fn breaking_changes(&self, observed: &CliJsonContract) -> Vec<String> {
        let is_type = |fact: &String| TYPES.contains(&fact.as_str());
        let mut broken = Vec::new();
        for (command, paths) in &self.0 {
            let Some(observed) = observed.0.get(command) else {
                broken.push(format!("ringmq {command}: the command is missing"));
                continue;
            };
            for (path, released) in paths {
                let found = observed.get(path).cloned().unwrap_or_default();
                let has_new_type = found.difference(released).any(is_type);
                if !released.is_subset(&found) || has_new_type && released.iter().any(is_type) {
                    let found =
                        if found.is_empty() { "missing" } else { &join_types_and_values(&found) };
                    let released = join_types_and_values(released);
                    broken.push(format!("ringmq {command}: {path} was {released}, and is {found}"));
                }
            }
        }
        broken
    }
}

impl fmt::Display for CliJsonContract {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (command, paths) in &self.0 {
            writeln!(f, "\nringmq {command}")?;
            let mut objects: BTreeMap<&str, Vec<String>> = BTreeMap::new();
            for (path, facts) in paths {
                let (object, key) = path.rsplit_once('.').expect("documents are objects");
                let entry = format!(" {key}:{}", join_types_and_values(facts));
                let lines = objects.entry(object).or_default();
                match lines.last_mut() {
                    Some(line) if line.len() + entry.len() <= COLUMNS_MAX => line.push_str(&entry),
                    _ => lines.push(format!("  {object} {entry}")),
                }
            }
            objects.values().flatten().try_for_each(|line| writeln!(f, "{line}"))?;
        }
        Ok(())
    }
}

fn join_types_and_values(facts: &BTreeSet<String>) -> String {
    Vec::from_iter(facts.iter().map(String::as_str)).join("|")
}

#[test]
fn only_additions_keep_a_contract() {
    let mut released = CliJsonContract::default();
    released.add_types("ls", &json!({ "rows": [{ "bytes": 1, "state": "" }, { "bytes": null }] }));
    released.add("ls", "json.rows[].state", "\"in sync\"");
    released.add("ls", EXIT_CODE, "3");
    let text = released.to_string();
    assert_eq!(CliJsonContract::parse(&text), released);

    let broken = |from, to| {
        released.breaking_changes(&CliJsonContract::parse(&text.replace(from, to))).concat()
    };
    assert_eq!(broken("bytes:", "added:bool bytes:"), "");
    assert_eq!(broken("state:", "state:\"added\"|"), "");
    assert_eq!(broken("ringmq ls", "ringmq added\nringmq ls"), "");
    for (from, to, report) in [
        ("ringmq ls", "ringmq list", "the command is missing"),
        ("bytes", "size", "json.rows[].bytes was int|null, and is missing"),
        ("int", "float", "json.rows[].bytes was int|null, and is float|null"),
        ("int", "int|string", "json.rows[].bytes was int|null, and is int|null|string"),
        ("|null", "", "json.rows[].bytes was int|null, and is int"),
        ("in sync", "ok", r#"json.rows[].state was "in sync"|string, and is "ok"|string"#),
        ("3", "1", "exit.code was 3, and is 1"),
    ] {
        assert_eq!(broken(from, to), format!("ringmq ls: {report}"));
    }
}
