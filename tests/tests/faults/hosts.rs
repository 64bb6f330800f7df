//! The broker on restricted or unusual hosts: io_uring denied, no O_DIRECT, a disk that fills up.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_tests::durability::{JournaledLoad, restart_broker_when_unlocked};
use ringmq_tests::server::{BrokerOptions, ServerProcess, binary, start_namesrv};
use ringmq_tests::wait::eventually;
use ringmq_tests::wire::{QueueTarget, WireClient, encode_records};
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

struct MountGuard(PathBuf);

impl MountGuard {
    fn new(mount_point: &Path, args: &[&str]) -> MountGuard {
        std::fs::create_dir(mount_point).unwrap();
        let output = Command::new("mount").args(args).arg(mount_point).output().unwrap();
        assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
        MountGuard(mount_point.to_owned())
    }
}

impl Drop for MountGuard {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("-l").arg(&self.0).output();
    }
}

/// Docker's default seccomp profile fails `io_uring_setup` with EPERM.
#[test]
fn denied_io_uring_is_reported_with_its_cause_and_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let options = BrokerOptions::new("broker-a", dir.path()).with_flag("--runtime", "io_uring");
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
    let dir = tempfile::tempdir().unwrap();
    let mount = MountGuard::new(&dir.path().join("ram"), &["-t", "ramfs", "none"]);
    let mut load = None;
    for runtime in ["io_uring", "portable", "io_uring"] {
        let options = BrokerOptions::new("broker-a", &mount.0.join("data"));
        let broker = restart_broker_when_unlocked(&options.with_flag("--runtime", runtime));
        assert_eq!(broker.ready_line_value("runtime"), runtime);
        let load = load.get_or_insert_with(|| JournaledLoad::new(&broker, 2, true));
        load.verify(broker.address());
        let producers = load.start(broker.address());
        load.wait_for_acks(50);
        broker.kill();
        producers.join();
    }
}

/// Some virtual machines have such CPUs. The mocked files are in a mount namespace of the broker alone.
#[test]
fn a_pinned_broker_starts_on_cpus_without_a_package_id() {
    let dir = tempfile::tempdir().unwrap();
    let unknown = dir.path().join("package_id");
    std::fs::write(&unknown, "-1\n").unwrap();
    let script = r#"for id in /sys/devices/system/cpu/cpu*/topology/physical_package_id; do
        mount --bind "$0" "$id"; done; exec "$@""#;
    let options = BrokerOptions::new("broker-a", &dir.path().join("data"));
    let options = options.with_flag("--runtime", "io_uring").with_flag("--pin", "true");
    let mut command = Command::new("unshare");
    command.args(["--mount", "sh", "-ec", script]).arg(unknown);
    command.arg(binary("ringmq-broker")).args(options.args());
    let broker = ServerProcess::try_run("broker-a", command).unwrap();
    WireClient::connect(broker.address(), 0).unwrap();
    assert_eq!(broker.terminate(), Some(0));
}

/// An ordinary user can usually lock 8 MiB of memory. The user cannot raise that limit, and all
/// their processes share it.
#[test]
fn the_executor_count_is_reduced_to_fit_the_memlock_limit() {
    let dir = tempfile::tempdir().unwrap();
    let mut options = BrokerOptions::new("broker-a", dir.path());
    (options.shards, options.cores) = (48, 48);
    let options =
        options.with_flag("--segment-bytes", "1 MiB").with_flag("--unit-bytes", "256 KiB");
    let options = options.with_flag("--runtime", "io_uring");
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
    let stderr = broker.wait_with_output().unwrap().stderr;
    let stderr = String::from_utf8_lossy(&stderr);
    assert!(line.starts_with("ready"), "{stderr}");
    assert!(stderr.contains("executors instead of 48"), "{stderr}");
    assert!(stderr.contains(&format!("ulimit -l {}", 48 * 384)), "{stderr}");
}

#[test]
fn a_memlock_limit_costs_no_memory() {
    let resident_kib = |limit: u64| {
        let dir = tempfile::tempdir().unwrap();
        let mut options = BrokerOptions::new("broker-a", dir.path());
        (options.shards, options.cores) = (8, 8);
        let options = options.with_flag("--runtime", "io_uring");
        let mut command = Command::new("setpriv");
        command.args(["--bounding-set=-ipc_lock,-sys_resource", "--", "prlimit"]);
        command.args([format!("--memlock={limit}:{limit}"), "--".to_owned()]);
        command.arg(binary("ringmq-broker")).args(options.args()).arg("--ready-memory-bytes=0");
        let broker = ServerProcess::try_run("broker-a", command).unwrap();
        assert!(!broker.log().contains("executors instead of"), "{}", broker.log());
        let status = std::fs::read_to_string(format!("/proc/{}/status", broker.pid())).unwrap();
        let peak = status.lines().find_map(|it| it.strip_prefix("VmHWM:")).unwrap();
        peak.trim_end_matches("kB").trim().parse::<u64>().unwrap()
    };
    // If each executor took as much as the limit, they would differ by 32 MiB.
    let (low, high) = (resident_kib(4 << 20), resident_kib(8 << 20));
    assert!(high < low + (16 << 10), "{low} KiB with the lower limit, and {high} KiB");
}

/// A name server that has just joined the others behind a DNS name knows no broker yet.
#[test]
fn a_topic_is_found_whichever_address_of_a_dns_name_responds_first() {
    let dir = tempfile::tempdir().unwrap();
    // Addresses are tried in the system's order, where this one comes first.
    let joined = start_namesrv("joined");
    let established = format!("127.0.0.2:{}", joined.address().port());
    let args = [format!("--listen={established}"), "--http-listen=off".to_owned()];
    let _established = ServerProcess::start("knows", "ringmq-namesrv", &args);
    let mut options = BrokerOptions::new("broker-a", &dir.path().join("data"));
    options.namesrv = vec![established.parse().unwrap()];
    let _broker = options.start();
    let hosts = dir.path().join("hosts");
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
    ringmq(&established, &["topic", "create", "orders"]);
    let named = format!("names.test:{}", joined.address().port());
    ringmq(&named, &["topic", "route", "orders"]);
}

/// promise: bounded. Writes stop before the disk is full, reads go on, writes resume by themselves.
#[test]
fn a_filling_disk_rejects_writes_until_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let image = dir.path().join("image");
    std::fs::File::create(&image).unwrap().set_len(512 << 20).unwrap();
    let formatted = Command::new("mkfs.ext4").arg("-q").arg(&image).status().unwrap();
    assert!(formatted.success());
    let at = dir.path().join("mount");
    let mount = MountGuard::new(&at, &["-o", "loop", image.to_str().unwrap()]);
    let mut options = BrokerOptions::new("broker-a", &mount.0.join("data"));
    options.flags = vec!["--disk-free-percent=20".to_owned()];
    let broker = options.start();
    let mut wire = WireClient::connect(broker.address(), 0).unwrap();
    let topic = wire.create_topic("orders", 1).unwrap();
    let target = QueueTarget { topic, queue: 0, shard: shard_of_queue(topic, 0, wire.shards) };
    let records = encode_records(topic, 0, &[b"hello".to_vec()]);
    let send = || {
        let mut wire = WireClient::connect(broker.address(), target.shard).unwrap();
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
        let response = send();
        let full = response.status == Status::DiskFull;
        assert!(
            !full || response.error_message().contains("below its minimum"),
            "{}",
            response.error_message()
        );
        full
    });
    assert!(!wire.fetch(target, 0, 0).unwrap().bodies.is_empty(), "reads go on");
    drop(file);
    std::fs::remove_file(&ballast).unwrap();
    eventually("writes are taken again", || send().status == Status::Ok);
    assert_eq!(broker.terminate(), Some(0));
}
