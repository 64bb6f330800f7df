//! Containers: the seccomp profiles that they run with, and the one in `deploy/`.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::server::example;
use ringmq_tests::server::{BrokerOptions, Process, binary};
use serde_json::Value;
use std::path::Path;
use std::process::Command;

const CONFINED: &str = "ringmq-test-confined";

fn profile_path() -> String {
    format!("{}/../deploy/seccomp.json", env!("CARGO_MANIFEST_DIR"))
}

/// Starts a broker under a profile.
fn broker_under(profile: &Path, data: &Path, runtime: &str) -> Result<Process, String> {
    let mut command = Command::new(example(CONFINED));
    command.arg(profile).arg(binary("ringmq-broker"));
    command.args(BrokerOptions::new("broker-a", data).with("--runtime", runtime).args());
    Process::try_run("broker-a", command)
}

#[test]
fn the_seccomp_profile_allows_io_uring_and_nothing_that_changes_the_host() {
    let text = std::fs::read_to_string(profile_path()).unwrap();
    let profile: Value = serde_json::from_str(&text).unwrap();
    assert_eq!(profile["defaultAction"], "SCMP_ACT_ERRNO");
    let rules = profile["syscalls"].as_array().unwrap();
    // Only what a rule without conditions names may always be called.
    let free = rules.iter().filter(|rule| rule.get("args").is_none());
    let free: Vec<&Value> = free.flat_map(|rule| rule["names"].as_array().unwrap()).collect();
    let is_allowed = |name: &str| free.iter().any(|allowed| *allowed == name);
    for name in ["io_uring_enter", "io_uring_register", "io_uring_setup"] {
        assert!(is_allowed(name), "{name}");
    }
    for name in ["bpf", "clone", "init_module", "kexec_load", "mount", "ptrace", "setns", "unshare"]
    {
        assert!(!is_allowed(name), "{name}");
    }
    let folder = tempfile::tempdir().unwrap();
    let broker = broker_under(Path::new(&profile_path()), folder.path(), "auto").unwrap();
    assert_eq!(broker.value("runtime"), "io_uring");
    assert_eq!(broker.terminate(), Some(0));
}

/// Docker answers EPERM, Podman and gVisor ENOSYS.
#[test]
fn where_io_uring_is_denied_the_broker_serves_without_it() {
    let eperm = include_str!("../../samples/without-io-uring.json");
    let enosys = eperm.replace("\"errnoRet\": 1", "\"errnoRet\": 38");
    assert_ne!(eperm, enosys);
    for text in [eperm, &enosys] {
        let folder = tempfile::tempdir().unwrap();
        let profile = folder.path().join("profile.json");
        std::fs::write(&profile, text).unwrap();
        let data = folder.path().join("data");
        let broker = broker_under(&profile, &data, "auto").unwrap();
        assert_eq!(broker.value("runtime"), "portable");
        assert_eq!(broker.terminate(), Some(0));
        let error = broker_under(&profile, &data, "io_uring").err().unwrap();
        assert!(error.contains("seccomp") && error.contains("--runtime auto"), "{error}");

        let output = Command::new(example(CONFINED))
            .arg(&profile)
            .arg(binary("ringmq"))
            .args(["quickstart", "--count", "20000", "--calm", "0s", "--dir"])
            .arg(folder.path())
            .output()
            .unwrap();
        let said = String::from_utf8(output.stdout).unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        assert!(said.contains("20 000 received: nothing lost"), "{said}");
    }
}
