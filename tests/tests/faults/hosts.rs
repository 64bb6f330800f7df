//! Hosts that are not as they should be: io_uring refused, no O_DIRECT, a disk that fills up.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_tests::durability::{Load, restart};
use ringmq_tests::server::{BrokerOptions, Process, binary, namesrv};
use ringmq_tests::wait::eventually;
use ringmq_tests::wire::{Wire, run};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

struct Mount(PathBuf);

impl Mount {
    fn make(at: &Path, args: &[&str]) -> Mount {
        std::fs::create_dir(at).unwrap();
        let output = Command::new("mount").args(args).arg(at).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        Mount(at.to_owned())
    }
}

impl Drop for Mount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

/// Docker's default seccomp profile answers `io_uring_setup` with EPERM.
#[test]
fn a_host_that_refuses_io_uring_is_told_why_and_what_to_do() {
    let folder = tempfile::tempdir().unwrap();
    let options = BrokerOptions::new("broker-a", folder.path()).with("--runtime", "io_uring");
    let output = Command::new("strace")
        .args(["-f", "-o", "/dev/null", "-e", "trace=io_uring_setup"])
        .args(["-e", "inject=io_uring_setup:error=EPERM"])
        .arg(binary("ringmq-broker"))
        .args(options.args())
        .output()
        .unwrap();
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(!output.status.success());
    assert!(text.contains("io_uring") && text.contains("seccomp"), "{text}");
    assert!(!text.contains("panicked"), "{text}");
}

#[test]
fn a_directory_without_direct_io_serves_on_both_runtimes() {
    let folder = tempfile::tempdir().unwrap();
    let mount = Mount::make(&folder.path().join("ram"), &["-t", "ramfs", "none"]);
    let mut load = None;
    for runtime in ["io_uring", "portable", "io_uring"] {
        let options = BrokerOptions::new("broker-a", &mount.0.join("data"));
        let broker = restart(&options.with("--runtime", runtime));
        assert_eq!(broker.value("runtime"), runtime);
        let load = load.get_or_insert_with(|| Load::new(&broker, 2, true));
        load.verify(broker.address());
        let producers = load.start(broker.address());
        load.wait_for(50);
        broker.kill();
        producers.join();
    }
}

/// Some virtual machines have such CPUs. The mocked files are in a mount namespace of the broker alone.
#[test]
fn a_pinned_broker_starts_on_cpus_without_a_package_id() {
    let folder = tempfile::tempdir().unwrap();
    let unknown = folder.path().join("package_id");
    std::fs::write(&unknown, "-1\n").unwrap();
    let script = r#"for id in /sys/devices/system/cpu/cpu*/topology/physical_package_id; do
        mount --bind "$0" "$id"; done; exec "$@""#;
    let options = BrokerOptions::new("broker-a", &folder.path().join("data"));
    let options = options.with("--runtime", "io_uring").with("--pin", "true");
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(unknown);
    command.arg(binary("ringmq-broker")).args(options.args());
    let broker = Process::try_run("broker-a", command).unwrap();
    Wire::connect(broker.address(), 0).unwrap();
    assert_eq!(broker.terminate(), Some(0));
}

/// The usual limit of an ordinary user is 8 MiB, which one may not raise and all processes of a user share.
#[test]
fn more_executors_than_the_locked_memory_allows_become_fewer() {
    let folder = tempfile::tempdir().unwrap();
    let mut options = BrokerOptions::new("broker-a", folder.path());
    (options.shards, options.cores) = (48, 48);
    let options = options.with("--segment-bytes", "1 MiB").with("--unit-bytes", "256 KiB");
    let options = options.with("--runtime", "io_uring");
    let mut broker = Command::new("setpriv")
        .args(["--bounding-set=-ipc_lock,-sys_resource", "--"])
        .args(["prlimit", "--memlock=8388608:8388608", "--"])
        .arg(binary("ringmq-broker"))
        .args(options.args())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(broker.stdout.take().unwrap()).read_line(&mut line).unwrap();
    broker.kill().unwrap();
    let said = broker.wait_with_output().unwrap().stderr;
    let said = String::from_utf8_lossy(&said);
    assert!(line.starts_with("ready"), "{said}");
    assert!(said.contains("executors instead of 48"), "{said}");
}

/// promise: bounded. Writes stop before the disk is full, reads go on, writes resume by themselves.
/// A name server that has just joined the others behind a name knows no broker yet.
#[test]
fn a_topic_is_found_whichever_address_of_a_name_answers_first() {
    let folder = tempfile::tempdir().unwrap();
    // Addresses are tried in the system's order, where this one comes first.
    let joined = namesrv("joined");
    let knows = format!("127.0.0.2:{}", joined.address().port());
    let args = [format!("--listen={knows}"), "--http-listen=off".to_owned()];
    let _knows = Process::start("knows", "ringmq-namesrv", &args);
    let mut options = BrokerOptions::new("broker-a", &folder.path().join("data"));
    options.namesrv = vec![knows.parse().unwrap()];
    let _broker = options.start();
    let hosts = folder.path().join("hosts");
    std::fs::write(&hosts, "127.0.0.1 names.test\n127.0.0.2 names.test\n").unwrap();
    let ringmq = |name_server: &str, command: &[&str]| {
        let output = Command::new("unshare")
            .args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""])
            .arg(&hosts)
            .arg(binary("ringmq"))
            .args(["--namesrv", name_server])
            .args(command)
            .output()
            .unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    };
    ringmq(&knows, &["topic", "create", "orders"]);
    let named = format!("names.test:{}", joined.address().port());
    ringmq(&named, &["topic", "route", "orders"]);
}

#[test]
fn a_filling_disk_refuses_writes_and_takes_them_again() {
    let folder = tempfile::tempdir().unwrap();
    let image = folder.path().join("image");
    std::fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
    let made = Command::new("mkfs.ext4").arg("-q").arg(&image).status().unwrap();
    assert!(made.success());
    let at = folder.path().join("mount");
    let mount = Mount::make(&at, &["-o", "loop", image.to_str().unwrap()]);
    let mut options = BrokerOptions::new("broker-a", &mount.0.join("data"));
    options.more = vec!["--disk-free-percent=20".to_owned()];
    let broker = options.start();
    let mut wire = Wire::connect(broker.address(), 0).unwrap();
    let topic = wire.create_topic("orders", 1).unwrap();
    let target = (topic, 0, shard_of_queue(topic, 0, wire.shards));
    let records = run(topic, 0, &[b"hello".to_vec()]);
    let send = || {
        let mut wire = Wire::connect(broker.address(), target.2).unwrap();
        wire.produce(target, &records, 1, Flush::Sync).unwrap();
        wire.receive().unwrap()
    };
    assert_eq!(send().status, Status::Ok);
    let ballast = mount.0.join("ballast");
    let file = std::fs::File::create(&ballast).unwrap();
    let free = rustix::fs::statvfs(&mount.0).unwrap();
    let bytes = free.f_bavail * free.f_frsize - (32 << 20);
    rustix::fs::fallocate(&file, rustix::fs::FallocateFlags::empty(), 0, bytes).unwrap();
    eventually("writes are refused", || {
        let answer = send();
        let full = answer.status == Status::DiskFull;
        assert!(!full || answer.refusal().contains("below its minimum"), "{}", answer.refusal());
        full
    });
    assert!(!wire.fetch(target, 0, 0).unwrap().bodies.is_empty(), "reads go on");
    drop(file);
    std::fs::remove_file(&ballast).unwrap();
    eventually("writes are taken again", || send().status == Status::Ok);
    assert_eq!(broker.terminate(), Some(0));
}
