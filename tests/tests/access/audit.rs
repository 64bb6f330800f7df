//! What the audit log says about changed settings.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::users::Guarded;
use ringmq_tests::wait::eventually_ok;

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
