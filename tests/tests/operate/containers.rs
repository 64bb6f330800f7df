//! Containers: the seccomp profiles that they run with, and the one in `deploy/`.

use ringmq_test_kit::{TestServer, binary, example, run_checked};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

const SECCOMP_LAUNCHER: &str = "ringmq-test-confined";

fn profile_path() -> String {
    format!("{}/../deploy/seccomp.json", env!("CARGO_MANIFEST_DIR"))
}

/// Starts a broker under a seccomp profile.
fn start_broker_under_seccomp(
    profile: &Path,
    data: &Path,
    runtime: &str,
) -> Result<TestServer, String> {
    let broker = TestServer::broker("broker-a", data).with_flags(&["--runtime", runtime]);
    broker.set_wrapper(&[example(SECCOMP_LAUNCHER).to_str().unwrap(), profile.to_str().unwrap()]);
    broker.try_start().map(|()| broker)
}

#[test]
fn the_seccomp_profile_allows_io_uring_and_nothing_that_changes_the_host() {
    let text = std::fs::read_to_string(profile_path()).unwrap();
    let profile: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
    let rules = profile["syscalls"].as_array().unwrap();
    // A system call is always allowed only if a rule without conditions lists it.
    let unconditional = rules.iter().filter(|rule| rule.get("args").is_none());
    let unconditional: Vec<&Value> =
        unconditional.flat_map(|rule| rule["names"].as_array().unwrap()).collect();
    let is_allowed = |name: &str| unconditional.iter().any(|allowed| *allowed == name);
    for name in ["io_uring_enter", "io_uring_register", "io_uring_setup"] {
        assert!(is_allowed(name), "{name}");
    }
    for name in ["bpf", "clone", "init_module", "kexec_load", "mount", "ptrace", "setns", "unshare"]
    {
        assert!(!is_allowed(name), "{name}");
    }
    let dir = tempfile::tempdir().unwrap();
    let broker =
        start_broker_under_seccomp(Path::new(&profile_path()), dir.path(), "auto").unwrap();
    assert_eq!(broker.ready_line_value("runtime"), "io_uring");
    broker.stop();
}

/// Docker denies io_uring with EPERM, Podman and gVisor with ENOSYS.
#[test]
fn where_io_uring_is_denied_the_broker_serves_without_it() {
    let eperm = include_str!("../../samples/without-io-uring.json");
    let enosys = eperm.replace("\"errnoRet\": 1", "\"errnoRet\": 38");
    assert_ne!(eperm, enosys);
    for text in [eperm, &enosys] {
        let dir = tempfile::tempdir().unwrap();
        let profile = dir.path().join("profile.json");
        std::fs::write(&profile, text).unwrap();
        let data = dir.path().join("data");
        let broker = start_broker_under_seccomp(&profile, &data, "auto").unwrap();
        assert_eq!(broker.ready_line_value("runtime"), "portable");
        broker.stop();
        let error = start_broker_under_seccomp(&profile, &data, "io_uring").err().unwrap();
        assert!(error.contains("seccomp") && error.contains("--runtime auto"), "{error}");

        let mut quickstart = Command::new(example(SECCOMP_LAUNCHER));
        quickstart.arg(&profile).arg(binary("ringmq"));
        quickstart.args(["quickstart", "--count", "20000", "--calm", "0s", "--dir"]);
        let stdout = run_checked(quickstart.arg(dir.path()));
        assert!(stdout.contains("20 000 received: nothing lost"), "{stdout}");
    }
}
