//! What the audit log records about changed settings and functions.

use super::{audit_log, audited_cluster};
use ringmq_test_kit::{eventually, eventually_ok};

#[test]
fn the_audit_log_has_the_old_and_new_value_of_each_changed_setting() {
    let cluster = audited_cluster();
    cluster.cli("topic create t --queues=2").eventually_succeeds();
    cluster.cli("group create g").succeeds();
    cluster.create_user("ann", &[]);
    for (command, change) in [
        (
            "topic alter t --retention=1h --flush=async",
            "retention: default -> 1h; flush: default -> async",
        ),
        ("topic alter t --queues=4", "read queues: 2 -> 4; write queues: 2 -> 4"),
        ("group alter g --max-attempts=3", "max attempts: 16 -> 3"),
        ("user alter ann --max-connections=5", "connections: unlimited -> 5"),
    ] {
        cluster.cli(command).arg("--yes").succeeds();
        eventually_ok(change, || {
            let lines = audit_log(&cluster);
            if lines.contains(&format!(r#""change":"{change}""#)) { Ok(()) } else { Err(lines) }
        });
    }
}

#[test]
fn only_administrators_deploy_functions_and_each_deploy_is_audited() {
    let cluster = audited_cluster();
    let module = cluster.directory().join("f.wat");
    std::fs::write(&module, ringmq_tests::modules::filter_wat(false)).unwrap();
    let deploy = |user| cluster.cli_as(user, "function deploy f --yes").arg(&module);
    deploy("root").eventually_succeeds();
    cluster.create_user("ann", &[]);
    cluster.cli_as("ann", "function describe f").eventually_prints("deployed by    root");
    deploy("ann").exits_with(4);
    cluster.cli_as("ann", "function rm f --force --yes").exits_with(4);
    eventually("it is audited", || {
        let words = ["function f", "deploy", "root", "SHA-256"];
        audit_log(&cluster).lines().any(|line| words.iter().all(|it| line.contains(it)))
    });
}
