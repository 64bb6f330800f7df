//! The broker on restricted or unusual hosts: io_uring denied, no O_DIRECT, a disk that fills up.

use crate::mount::MountGuard;
use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_test_kit::{CommandOutput, SMALL_SEGMENTS, TestServer, binary, eventually, run_checked};
use ringmq_tests::durability::JournaledLoad;
use ringmq_tests::wire::{QueueTarget, WireClient, encode_records};
use std::path::Path;
use std::process::Command;

fn io_uring_broker(directory: &Path) -> TestServer {
    TestServer::broker("broker-a", directory).with_flags(&["--runtime=io_uring"])
}

/// A broker with an executor for each shard, which cannot raise its limit of locked memory.
fn broker_with_memlock_limit(directory: &Path, shards: u16, limit_bytes: u64) -> TestServer {
    let broker = io_uring_broker(directory);
    broker.set_flag("--shards", shards);
    broker.set_flag("--cores", shards);
    let capabilities = "--bounding-set=-ipc_lock,-sys_resource";
    let limit = format!("--memlock={limit_bytes}:{limit_bytes}");
    broker.set_wrapper(&["setpriv", capabilities, "--", "prlimit", &limit, "--"]);
    broker
}

/// Docker's default seccomp profile fails `io_uring_setup` with EPERM.
#[test]
fn denied_io_uring_is_reported_with_its_cause_and_remedy() {
    let dir = tempfile::tempdir().unwrap();
    let broker = io_uring_broker(dir.path());
    let [trace, inject] = ["trace=io_uring_setup", "inject=io_uring_setup:error=EPERM"];
    broker.set_wrapper(&["strace", "-f", "-o", "/dev/null", "-e", trace, "-e", inject]);
    let CommandOutput { code, stderr: text, .. } = CommandOutput::capture(&mut broker.command());
    assert_ne!(code, Some(0));
    assert!(text.contains("io_uring") && text.contains("seccomp"), "{text}");
    assert!(!text.contains("panicked"), "{text}");
}

#[test]
fn a_directory_without_direct_io_serves_on_both_runtimes() {
    let dir = tempfile::tempdir().unwrap();
    let mount = MountGuard::new(&dir.path().join("ram"), &["-t", "ramfs", "none"]);
    let broker = TestServer::broker("broker-a", &mount.0.join("data"));
    let mut load = None;
    for runtime in ["io_uring", "portable", "io_uring"] {
        broker.set_flag("--runtime", runtime);
        broker.start();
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
    let broker = io_uring_broker(&dir.path().join("data")).with_flags(&["--pin=true"]);
    broker.set_wrapper(&["unshare", "--mount", "sh", "-ec", script, unknown.to_str().unwrap()]);
    broker.start();
    WireClient::connect(broker.address(), 0).unwrap();
    broker.stop();
}

/// An ordinary user can usually lock 8 MiB of memory. The user cannot raise that limit, and all
/// their processes share it.
#[test]
fn the_executor_count_is_reduced_to_fit_the_memlock_limit() {
    let dir = tempfile::tempdir().unwrap();
    let broker = broker_with_memlock_limit(dir.path(), 48, 8 << 20);
    let stderr = broker.with_flags(&SMALL_SEGMENTS).started().kill_and_read_log();
    assert!(stderr.contains("executors instead of 48"), "{stderr}");
    assert!(stderr.contains(&format!("ulimit -l {}", 48 * 384)), "{stderr}");
}

#[test]
fn a_memlock_limit_costs_no_memory() {
    let resident_kib = |limit: u64| {
        let dir = tempfile::tempdir().unwrap();
        let broker = broker_with_memlock_limit(dir.path(), 8, limit);
        let broker = broker.with_flags(&["--ready-memory-bytes=0"]).started();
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
    let joined = TestServer::name_server("joined").with_flags(&["--listen=127.0.0.1:0"]).started();
    let established = format!("127.0.0.2:{}", joined.address().port());
    let _established =
        TestServer::name_server("knows").with_flags(&["--listen", &established]).started();
    let broker = TestServer::broker("broker-a", &dir.path().join("data"));
    let _broker = broker.with_flags(&["--namesrv", &established]).started();
    let hosts = dir.path().join("hosts");
    std::fs::write(&hosts, "127.0.0.1 names.test\n127.0.0.2 names.test\n").unwrap();
    let ringmq = |name_server: &str, command: &[&str]| {
        let mut unshare = Command::new("unshare");
        unshare.args(["--mount", "sh", "-c", "mount --bind \"$0\" /etc/hosts && exec \"$@\""]);
        unshare.arg(&hosts).arg(binary("ringmq")).args(["--namesrv", name_server]);
        run_checked(unshare.args(command));
    };
    ringmq(&established, &["topic", "create", "orders"]);
    let named = format!("names.test:{}", joined.address().port());
    ringmq(&named, &["topic", "route", "orders"]);
}

/// promise: bounded. Writes stop before the disk is full, reads go on, writes resume by themselves.
#[test]
fn a_filling_disk_rejects_writes_until_space_is_freed() {
    let dir = tempfile::tempdir().unwrap();
    let mount = MountGuard::ext4(dir.path(), 512);
    let broker = TestServer::broker("broker-a", &mount.0.join("data"));
    let broker = broker.with_flags(&["--disk-free-percent=20"]).started();
    let mut wire = WireClient::connect(broker.address(), 0).unwrap();
    let topic = wire.create_topic("orders", 1).unwrap();
    let target = QueueTarget { topic, queue: 0, shard: shard_of_queue(topic, 0, wire.shards) };
    let records = encode_records(topic, 0, &[b"hello".to_vec()]);
    let send = || {
        let mut wire = WireClient::connect(broker.address(), target.shard).unwrap();
        wire.call_produce(target, &records, 1, Flush::Sync).unwrap()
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
    broker.stop();
}
