//! promise: ack-is-durable. Messages that only the staging ring has survive a kill, a backup and a move.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_tests::cli::ringmq;
use ringmq_tests::durability::restart;
use ringmq_tests::server::{BrokerOptions, Process, binary, namesrv};
use ringmq_tests::wait::eventually;
use ringmq_tests::wire::{Wire, run};
use std::fs;
use std::path::{Path, PathBuf};

/// Staged units wait for 12 s.
fn options(data: &Path) -> BrokerOptions {
    let mut options = BrokerOptions::new("broker-a", data);
    options.shards = 1;
    options.more.extend(["--async-flush=60s", "--idle-mark=60s"].map(str::to_owned));
    options
}

fn ring(data: &Path) -> PathBuf {
    data.join("shard-0000/staging.ring")
}

fn body(number: u64) -> Vec<u8> {
    format!("order {number:05}").into_bytes()
}

/// Sends ASYNC messages to one queue.
struct Sender {
    wire: Wire,
    topic: u32,
    acknowledged: u64,
}

impl Sender {
    fn new(broker: &Process) -> Sender {
        let mut wire = Wire::connect(broker.address(), 0).unwrap();
        let topic = wire.create_topic("orders", 1).unwrap();
        Sender { wire, topic, acknowledged: 0 }
    }

    fn send(&mut self) -> Status {
        let records = run(self.topic, 0, &[body(self.acknowledged)]);
        self.wire.produce((self.topic, 0, 0), &records, 1, Flush::Async).unwrap();
        let status = self.wire.receive().unwrap().status;
        self.acknowledged += u64::from(status == Status::Ok);
        status
    }

    /// Sends until the last message is only in the ring.
    fn stage(&mut self, data: &Path) {
        eventually("a message is staged", || {
            let body = body(self.acknowledged);
            assert_eq!(self.send(), Status::Ok);
            let has = |path: PathBuf| {
                fs::read(path).is_ok_and(|file| file.windows(body.len()).any(|it| it == body))
            };
            has(ring(data)) && !has(first_segment(data))
        });
    }

    fn stored(&self, options: &BrokerOptions) -> u64 {
        let broker = restart(options);
        let mut wire = Wire::connect(broker.address(), 0).unwrap();
        let fetched = wire.fetch((self.topic, 0, 0), 0, 0).unwrap();
        assert!(fetched.bodies.iter().all(|(offset, bytes)| *bytes == body(*offset)));
        fetched.high
    }
}

fn first_segment(data: &Path) -> PathBuf {
    data.join("shard-0000/00000000000000000000.log")
}

/// The output of `ringmq log`, if it succeeds.
fn log(verb: &str, paths: &[&Path]) -> Option<String> {
    let mut command = std::process::Command::new(binary("ringmq"));
    let output = command.arg("log").args(verb.split(' ')).args(paths).output().unwrap();
    output.status.success().then(|| String::from_utf8(output.stdout).unwrap())
}

#[test]
fn tools_and_the_broker_ignore_a_ring_that_does_not_continue_the_log() {
    let folder = tempfile::tempdir().unwrap();
    let [data, older, continued] =
        ["data", "older", "continued"].map(|name| folder.path().join(name));
    let broker = options(&data).start();
    let mut sender = Sender::new(&broker);
    log("copy", &[&data, &older]).unwrap();
    sender.wire.create_topic("durable", 1).unwrap();
    log("copy", &[&data, &continued]).unwrap();
    (0..5).for_each(|_| sender.stage(&data));
    broker.kill();
    options(&continued).start().kill();
    for backup in [older, continued] {
        let dump = log("dump", &[&first_segment(&backup)]).unwrap();
        fs::copy(ring(&data), ring(&backup)).unwrap();
        assert_eq!(log("dump", &[&first_segment(&backup)]), Some(dump));
        log("verify", &[&backup]).unwrap();
        assert_eq!(sender.stored(&options(&backup)), 0);
        log("verify", &[&backup]).unwrap();
    }
}

#[test]
fn tools_backups_moves_and_salvage_include_the_ring() {
    let folder = tempfile::tempdir().unwrap();
    let [data, copy, disk] = ["data", "copy", "disk"].map(|name| folder.path().join(name));
    let broker = options(&data).start();
    let mut sender = Sender::new(&broker);
    sender.stage(&data);
    log("copy", &[&data, &copy]).unwrap();
    broker.kill();

    log("verify", &[&data]).unwrap();
    assert!(log("diff", &[&data, &copy]).unwrap().trim_end().ends_with("equal"));
    let dump = log("dump", &[&first_segment(&data)]).unwrap();
    assert_eq!(dump.matches(" message ").count() as u64, sender.acknowledged);
    assert_eq!(sender.stored(&options(&copy)), sender.acknowledged);

    eventually("the lock is free", || log("move --shard 0 --to", &[&disk, &data]).is_some());
    assert!(ring(&disk).exists());
    // The broker would have left this copy at its next start.
    fs::copy(data.join("ringmq.toml"), disk.join("shard-0000/identity.toml")).unwrap();
    fs::remove_dir_all(&data).unwrap();
    log("salvage --accept-loss", &[&data, &disk]).unwrap();
    assert_eq!(sender.stored(&options(&data)), sender.acknowledged);
}

#[test]
fn nothing_is_acknowledged_from_a_ring_or_for_a_segment_without_a_name() {
    let folder = tempfile::tempdir().unwrap();
    for (name, status) in [("ring", Status::Ok), ("segment", Status::ShardFailed)] {
        let data = folder.path().join(name);
        let broker = options(&data).start();
        let mut sender = Sender::new(&broker);
        sender.stage(&data);
        let file = if name == "ring" { ring(&data) } else { first_segment(&data) };
        let away = folder.path().join("away");
        fs::rename(&file, &away).unwrap();
        // Longer than the result of a check is valid.
        std::thread::park_timeout(std::time::Duration::from_millis(5));
        assert_eq!(sender.send(), status);
        broker.kill();
        if name == "segment" {
            fs::rename(&away, &file).unwrap();
        }
        assert!(sender.stored(&options(&data)) >= sender.acknowledged, "{name}");
    }
}

#[test]
fn an_upgraded_directory_gets_a_ring_when_it_is_finalized() {
    for format in [7, 8] {
        let folder = tempfile::tempdir().unwrap();
        let data = folder.path();
        let names = namesrv("names");
        let mut options = options(data);
        assert_eq!(options.start().terminate(), Some(0));
        let identity = || fs::read_to_string(data.join("ringmq.toml")).unwrap();
        let before = format!("format = {format}");
        fs::write(data.join("ringmq.toml"), identity().replace("format = 1", &before)).unwrap();
        fs::write(data.join("format-max"), format.to_string()).unwrap();
        options.namesrv = vec![names.address()];
        let broker = options.start();
        let mut sender = Sender::new(&broker);
        eventually("messages are stored", || {
            sender.send() == Status::Ok && sender.acknowledged > 2
        });
        assert!(identity().starts_with(&before) && !ring(data).exists());
        eventually("the upgrade is finalized", || {
            ringmq(&names.address().to_string(), "cluster finalize --yes").code == Some(0)
                && identity().starts_with("format = 9")
        });
        sender.stage(data);
        assert_eq!(broker.terminate(), Some(0));
        assert!(!ring(data).exists(), "a clean stop needs none");
        assert_eq!(sender.stored(&options), sender.acknowledged);
    }
}
