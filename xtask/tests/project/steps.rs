//! Checks that `.ci/run` runs the test programs that `cargo test` leaves out.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::files::find_files;
use std::collections::BTreeSet;
use std::path::Path;

const SCRIPT: &str = include_str!("../../../.ci/run");

#[test]
fn every_test_program_is_run_by_cargo_test_or_by_a_step() {
    let mut left_out = BTreeSet::new();
    for file in find_files(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), "toml") {
        let text = std::fs::read_to_string(&file).unwrap();
        for table in text.split("\n[").filter(|table| table.starts_with("[test]]")) {
            let name = table.split_once("name = \"").unwrap().1.split('"').next().unwrap();
            if table.contains("\nrequired-features") {
                assert!(SCRIPT.contains(&format!("--test {name}")), "no step has {name}");
            } else if table.contains("\ntest = false") {
                left_out.insert(name.to_owned());
            }
        }
    }
    let list = SCRIPT.split_once("\nscenarios=(").unwrap().1.split_once(')').unwrap().0;
    let scenarios = list.split_whitespace().filter(|word| *word != "--test").map(str::to_owned);
    assert_eq!(BTreeSet::from_iter(scenarios), left_out);
}
