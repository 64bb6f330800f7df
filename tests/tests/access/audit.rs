//! What the audit log says about changed settings and functions.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::users::Guarded;
use ringmq_tests::wait::{eventually, eventually_ok};

#[test]
fn the_audit_log_has_the_old_and_new_value_of_each_changed_setting() {
    let cluster = Guarded::start();
    let audit = cluster.site.folder().join("audit");
    let _broker = cluster.broker("a").with("--audit-file", audit.to_str().unwrap()).start();
    cluster.first_user();
    eventually_ok("a topic", || {
        match cluster.run("root", &["topic", "create", "t", "--queues=2"]) {
            (Some(0), ..) => Ok(()),
            (_, _, error) => Err(error),
        }
    });
    cluster.ok(&["group", "create", "g"]);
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
        cluster.ok(&command.split(' ').collect::<Vec<_>>());
        eventually_ok(change, || {
            let lines = std::fs::read_to_string(&audit).unwrap();
            if lines.contains(&format!(r#""change":"{change}""#)) { Ok(()) } else { Err(lines) }
        });
    }
}

#[test]
fn only_administrators_deploy_functions_and_each_deploy_is_audited() {
    let cluster = Guarded::start();
    let [audit, module] = ["audit", "f.wat"].map(|name| cluster.site.folder().join(name));
    let _broker = cluster.broker("a").with("--audit-file", audit.to_str().unwrap()).start();
    cluster.first_user();
    std::fs::write(&module, ringmq_tests::modules::text(false)).unwrap();
    let deploy = ["function", "deploy", "f", module.to_str().unwrap()];
    eventually("it is deployed", || cluster.run("root", &deploy).0 == Some(0));
    assert_eq!(cluster.create_user("root", "ann", &[]).0, Some(0));
    eventually("any user sees it", || {
        cluster.run("ann", &["function", "describe", "f"]).1.contains("deployed by    root")
    });
    assert_eq!(cluster.run("ann", &deploy).0, Some(4));
    assert_eq!(cluster.run("ann", &["function", "rm", "f", "--force", "--yes"]).0, Some(4));
    eventually("it is audited", || {
        let words = ["function f", "deploy", "root", "SHA-256"];
        std::fs::read_to_string(&audit)
            .unwrap()
            .lines()
            .any(|line| words.iter().all(|it| line.contains(it)))
    });
}
