//! The Helm chart, with its pods run as processes. `tests/kubernetes` has the runner and the scenarios.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use ringmq_tests::server::all_binaries;
use std::process::Command;

fn run_scenario(test: &str) {
    let output = Command::new("python3")
        .args(["-B", concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes/run.py")])
        .arg(all_binaries())
        .arg(test)
        .output()
        .unwrap();
    let text = [output.stdout, output.stderr].concat();
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&text));
}

#[test]
fn the_chart_takes_released_values_and_rejects_contradictory_ones() {
    run_scenario("manifests");
}

#[test]
fn every_pod_of_the_secured_chart_restarts_and_nothing_acknowledged_is_lost() {
    run_scenario("secured");
}

#[test]
fn an_upgrade_from_the_released_chart_keeps_messages_and_leaves_no_broker_drained() {
    run_scenario("upgrade");
}
