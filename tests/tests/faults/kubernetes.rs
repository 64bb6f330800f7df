//! The Helm chart, with its pods run as processes. `tests/kubernetes` has the runner and the scenarios.

use ringmq_test_kit::{all_binaries, run_checked};
use std::process::Command;

fn run_scenario(test: &str) {
    let runner = concat!(env!("CARGO_MANIFEST_DIR"), "/kubernetes/run.py");
    run_checked(Command::new("python3").args(["-B", runner]).arg(all_binaries()).arg(test));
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
