//! What a cgroup allows, as containers have it: a part of the host's CPUs and memory.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::server::{BrokerOptions, Process, binary};
use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::process::Command;

const ROOT: &str = "/sys/fs/cgroup";

/// Groups of this test, with one CPU and 128 MiB; one folder for each controller, or one for all in version 2.
struct Group(Vec<PathBuf>);

impl Group {
    fn make() -> Group {
        let name = format!("ringmq-test-{}", std::process::id());
        let is_unified = Path::new(ROOT).join("cgroup.controllers").exists();
        let settings: &[(&str, &str, &str)] = match is_unified {
            true => &[("", "cpu.max", "100000 100000"), ("", "memory.max", "134217728")],
            false => &[
                ("cpu", "cpu.cfs_quota_us", "100000"),
                ("memory", "memory.limit_in_bytes", "134217728"),
            ],
        };
        let mut group = Group(Vec::new());
        for (controller, file, value) in settings {
            let folder = Path::new(ROOT).join(controller).join(&name);
            if !folder.exists() {
                std::fs::create_dir(&folder).unwrap();
                group.0.push(folder.clone());
            }
            std::fs::write(folder.join(file), value).unwrap();
        }
        group
    }
}

impl Drop for Group {
    fn drop(&mut self) {
        for folder in &self.0 {
            let _ = std::fs::remove_dir(folder);
        }
    }
}

#[test]
fn a_broker_takes_no_more_than_its_cgroup_allows() {
    let folder = tempfile::tempdir().unwrap();
    let group = Group::make();
    let enter: String =
        group.0.iter().map(|at| format!("echo $$ > {}/cgroup.procs; ", at.display())).collect();
    let mut command = Command::new("/bin/sh");
    command.args(["-ec", &format!("{enter}exec \"$@\""), "sh"]).arg(binary("ringmq-broker"));
    let args = BrokerOptions::new("broker-a", folder.path()).args();
    let is_left = |arg: &String| !arg.starts_with("--shards") && !arg.starts_with("--cores");
    command.args(args.into_iter().filter(is_left));
    let broker = Process::try_run("broker-a", command).unwrap();
    let threads = std::fs::read_dir(format!("/proc/{}/task", broker.pid())).unwrap();
    let comm = |task: std::fs::DirEntry| std::fs::read_to_string(task.path().join("comm")).ok();
    // A helper thread of an executor has its name.
    let names: BTreeSet<String> = threads.filter_map(|task| comm(task.ok()?)).collect();
    let executors = names.iter().filter(|name| name.starts_with("ringmq-core")).count();
    assert_eq!(executors, 1, "{names:?}");
    let shards = ["shard-0000", "shard-0001"].map(|shard| folder.path().join(shard).exists());
    assert_eq!(shards, [true, false]);
    assert_eq!(broker.terminate(), Some(0));
}
