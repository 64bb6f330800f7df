//! Checks that `.ci/run` runs the test programs that `cargo test` leaves out.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::files::find_files;
use std::path::Path;

const SCRIPT: &str = include_str!("../../../.ci/run");

#[test]
fn every_test_program_is_run_by_cargo_test_or_by_a_step() {
    let mut left_out = Vec::new();
    for file in find_files(Path::new(env!("CARGO_MANIFEST_DIR")).parent().unwrap(), "toml") {
        let text = std::fs::read_to_string(&file).unwrap();
        for table in text.split("\n[").filter(|table| table.starts_with("[test]]")) {
            let name = table.split_once("name = \"").unwrap().1.split('"').next().unwrap();
            if table.contains("\nrequired-features") || table.contains("\ntest = false") {
                left_out.push(name.to_owned());
            }
        }
    }
    assert!(left_out.iter().any(|name| name == "live"), "{left_out:?}");
    let list = SCRIPT.split_once("\nscenarios=(").unwrap().1.split_once(')').unwrap().0;
    let is_scenario = |name: &str| list.split_whitespace().any(|word| word == name);
    left_out.retain(|name| !is_scenario(name) && !SCRIPT.contains(&format!("\nstep_{name}()")));
    assert_eq!(left_out, [""; 0], "these are no scenarios, and have no step of their name");
}
