//! What the audit log records about changed settings and functions.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use super::users::SecuredCluster;
use ringmq_tests::wait::{eventually, eventually_ok};

#[test]
fn the_audit_log_has_the_old_and_new_value_of_each_changed_setting() {
    let cluster = SecuredCluster::start();
    let audit = cluster.servers.directory().join("audit");
    let _broker =
        cluster.broker_options("a").with_flag("--audit-file", audit.to_str().unwrap()).start();
    cluster.create_first_user();
    eventually_ok("a topic", || {
        match cluster.run_as("root", &["topic", "create", "t", "--queues=2"]) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        }
    });
    cluster.run_ok(&["group", "create", "g"]);
    assert_eq!(cluster.create_user("root", "ann", &[]).0, Some(0));
    for (command, change) in [
        (
            "topic alter t --retention=1h --flush=async",
            "retention: default -> 1h; flush: default -> async",
        ),
        ("topic alter t --queues=4", "read queues: 2 -> 4; write queues: 2 -> 4"),
        ("group alter g --max-attempts=3", "max attempts: 16 -> 3"),
        ("user alter ann --max-connections=5", "connections: unlimited -> 5"),
    ] {
        cluster.run_ok(&command.split(' ').collect::<Vec<_>>());
        eventually_ok(change, || {
            let lines = std::fs::read_to_string(&audit).unwrap();
            if lines.contains(&format!(r#""change":"{change}""#)) { Ok(()) } else { Err(lines) }
        });
    }
}

#[test]
fn only_administrators_deploy_functions_and_each_deploy_is_audited() {
    let cluster = SecuredCluster::start();
    let [audit, module] = ["audit", "f.wat"].map(|name| cluster.servers.directory().join(name));
    let _broker =
        cluster.broker_options("a").with_flag("--audit-file", audit.to_str().unwrap()).start();
    cluster.create_first_user();
    std::fs::write(&module, ringmq_tests::modules::filter_wat(false)).unwrap();
    let deploy = ["function", "deploy", "f", module.to_str().unwrap()];
    eventually("it is deployed", || cluster.run_as("root", &deploy).0 == Some(0));
    assert_eq!(cluster.create_user("root", "ann", &[]).0, Some(0));
    eventually("any user sees it", || {
        cluster.run_as("ann", &["function", "describe", "f"]).1.contains("deployed by    root")
    });
    assert_eq!(cluster.run_as("ann", &deploy).0, Some(4));
    assert_eq!(cluster.run_as("ann", &["function", "rm", "f", "--force", "--yes"]).0, Some(4));
    eventually("it is audited", || {
        let words = ["function f", "deploy", "root", "SHA-256"];
        std::fs::read_to_string(&audit)
            .unwrap()
            .lines()
            .any(|line| words.iter().all(|it| line.contains(it)))
    });
}
