//! The broker under cgroup limits on CPU and memory, as in a container.

use ringmq_test_kit::TestServer;
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

const CGROUP_ROOT: &str = "/sys/fs/cgroup";

/// A cgroup with one CPU and 128 MiB: one directory per controller, or a single one in cgroup v2.
struct TestCgroup(Vec<PathBuf>);

impl TestCgroup {
    fn create() -> TestCgroup {
        let name = format!("ringmq-test-{}", std::process::id());
        let is_unified = Path::new(CGROUP_ROOT).join("cgroup.controllers").exists();
        let settings: &[(&str, &str, &str)] = match is_unified {
            true => &[("", "cpu.max", "100000 100000"), ("", "memory.max", "134217728")],
            false => &[
                ("cpu", "cpu.cfs_quota_us", "100000"),
                ("memory", "memory.limit_in_bytes", "134217728"),
            ],
        };
        let mut group = TestCgroup(Vec::new());
        for (controller, file, value) in settings {
            let dir = Path::new(CGROUP_ROOT).join(controller).join(&name);
            if !dir.exists() {
                std::fs::create_dir(&dir).unwrap();
                group.0.push(dir.clone());
            }
            std::fs::write(dir.join(file), value).unwrap();
        }
        group
    }
}

impl Drop for TestCgroup {
    fn drop(&mut self) {
        for dir in &self.0 {
            let _ = std::fs::remove_dir(dir);
        }
    }
}

#[test]
fn a_broker_takes_no_more_than_its_cgroup_allows() {
    let dir = tempfile::tempdir().unwrap();
    let group = TestCgroup::create();
    let enter: String =
        group.0.iter().map(|at| format!("echo $$ > {}/cgroup.procs; ", at.display())).collect();
    let broker = TestServer::broker("broker-a", dir.path());
    broker.set_wrapper(&["/bin/sh", "-ec", &format!("{enter}exec \"$@\""), "sh"]);
    broker.remove_flag("--shards");
    broker.remove_flag("--cores");
    broker.start();
    let threads = std::fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap();
    let comm = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("comm")).ok();
    // Helper threads share their executor's name, so count distinct names.
    let names: BTreeSet<String> = threads.filter_map(|task| comm(task.ok()?)).collect();
    let executors = names.iter().filter(|name| name.starts_with("ringmq-core")).count();
    assert_eq!(executors, 1, "{names:?}");
    let shards = ["shard-0000", "shard-0001"].map(|shard| dir.path().join(shard).exists());
    assert_eq!(shards, [true, false]);
    broker.stop();
}
