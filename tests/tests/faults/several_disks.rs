//! A broker on two real disks, and shard moves between them that are killed midway.

use crate::mount::MountGuard;
use ringmq::TopicSpec;
use ringmq_test_kit::{Cluster, binary, eventually, run_checked};
use ringmq_tests::durability::JournaledLoad;
use std::collections::BTreeMap;
use std::fs;
use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::process::Command;
use std::time::Duration;

const QUEUES: [u32; 4] = [0, 1, 2, 3];

#[test]
fn a_full_disk_stops_only_its_shards_and_is_the_one_that_tools_report() {
    let other = tempfile::tempdir().unwrap();
    let small = MountGuard::ext4(other.path(), 96);
    let extra = format!("--extra-data-dirs={}", small.0.display());
    let flags = [&extra, "--disk-free-bytes=70 MiB", "--disk-free-percent=99"];
    let site = Cluster::single().broker_flags(&flags).start();
    let broker = site.first_broker();
    let load = JournaledLoad::new(broker, 4, false);
    let producers = load.start(broker.address());
    eventually("messages are refused", || load.disk_full_rejections() > 100);
    load.wait_for_acks_in_queues(&load.queues_on(0), 500);
    load.verify(broker.address());
    assert!(broker.metric("ringmq_disk_free_bytes") < f64::from(96 << 20));
    eventually("each shard reports its disk", || {
        let shards = site.run(async |client| client.admin().shards("broker-a").await.unwrap());
        shards[0].refuses.is_none()
            && shards[1].refuses.is_some()
            && (1..=96 << 20).contains(&shards[1].disk_bytes)
            && shards[0].disk_bytes > shards[1].disk_bytes
    });
    let doctor = site.cli("doctor").exits_with(1);
    assert!(doctor.stdout.contains("rejects messages on shard 1"), "{doctor:?}");
    site.run(async |client| {
        let spec = TopicSpec::new("orders").queues(4).retention(Duration::from_secs(1));
        client.admin().alter_topic(spec).await.unwrap();
    });
    load.wait_for_acks_in_queues(&load.queues_on(1), 500);
    site.shut_down();
    producers.join();
}

/// Name, owner and content of each file of a shard.
fn shard_files(shard: &Path) -> BTreeMap<std::ffi::OsString, (u32, Vec<u8>)> {
    let entries = fs::read_dir(shard).unwrap().map(Result::unwrap);
    entries
        .map(|it| (it.file_name(), (it.metadata().unwrap().uid(), fs::read(it.path()).unwrap())))
        .collect()
}

/// promise: ack-is-durable
#[test]
fn a_move_that_is_killed_at_any_step_leaves_the_shard_intact_in_one_location() {
    let other = tempfile::tempdir().unwrap();
    let disk = MountGuard::ext4(other.path(), 96);
    let site = Cluster::single().start();
    let broker = site.first_broker();
    let load = JournaledLoad::new(broker, 4, false);
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&QUEUES, 20);
    broker.stop();
    producers.join();
    let data = broker.directory().canonicalize().unwrap();
    run_checked(Command::new("chown").args(["-R", "65534"]).arg(&data));
    let entry = data.join("shard-0001");
    let targets = [disk.0.join("a"), disk.0.join("b"), data.clone()];
    let original = shard_files(&entry);
    let mut kills = 0;
    let mv = |command: &mut Command, to: &Path| {
        command.args(["-q", "log", "move", "--shard=1", "--to"]).args([to, &data]).output().unwrap()
    };
    // These system calls cover every step: between two changes of a directory entry there is a
    // sync, or the link is created.
    for call in ["renameat2", "fsync", "unlinkat"] {
        for number in 1.. {
            let before = kills;
            for to in &targets {
                let mut strace = Command::new("strace");
                let inject = format!("--inject={call}:signal=KILL:when={number}");
                strace.args(["-f", "-o", "/dev/null", &format!("--trace={call}"), &inject]);
                kills += usize::from(mv(strace.arg(binary("ringmq")), to).status.code().is_none());
                assert!(shard_files(&entry) == original, "killed at {call} {number}");
                // Remove the leftovers, as the broker's warning and the command's error advise.
                let unused = targets.iter().map(|target| target.join("shard-0001"));
                for unused in
                    unused.filter(|it| *it != entry && *it != entry.canonicalize().unwrap())
                {
                    let _ = fs::remove_dir_all(unused.with_added_extension("moving"));
                    let _ = fs::remove_dir_all(unused);
                }
                let again = mv(&mut Command::new(binary("ringmq")), to);
                assert!(again.status.success(), "after {call} {number}: {again:?}");
                assert!(
                    shard_files(&to.join("shard-0001")) == original
                        && shard_files(&entry) == original
                );
            }
            if kills == before {
                break;
            }
        }
    }
    assert!(kills > 30, "{kills}");
    broker.start();
    load.verify_all(broker.address());
    site.shut_down();
}
