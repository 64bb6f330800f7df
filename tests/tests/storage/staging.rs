//! promise: ack-is-durable. Messages that are only in the staging ring survive a kill, a backup and
//! a move.

use super::support::log_command;
use ringmq::{Message, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually};
use ringmq_tests::wire::{QueueTarget, WireClient, encode_records};
use std::fs;
use std::path::{Path, PathBuf};

/// With these, a broker has one shard, whose write units stay staged for 12 s.
const STAGING_FLAGS: [&str; 3] = ["--shards=1", "--async-flush=60s", "--idle-mark=60s"];

fn staging_broker(data: &Path) -> TestServer {
    TestServer::broker("broker-a", data).with_flags(&STAGING_FLAGS)
}

fn ring_path(data: &Path) -> PathBuf {
    data.join("shard-0000/staging.ring")
}

fn numbered_body(number: u64) -> Vec<u8> {
    format!("order {number:05}").into_bytes()
}

/// Sends ASYNC messages to one queue.
struct AsyncFlushSender {
    wire: WireClient,
    target: QueueTarget,
    acknowledged: u64,
}

impl AsyncFlushSender {
    fn new(broker: &ServerProcess) -> AsyncFlushSender {
        let mut wire = WireClient::connect(broker.address(), 0).unwrap();
        let topic = wire.create_topic("orders", 1).unwrap();
        AsyncFlushSender { target: wire.target(topic, 0), wire, acknowledged: 0 }
    }

    fn send(&mut self) -> Status {
        let records = encode_records(self.target.topic, 0, &[numbered_body(self.acknowledged)]);
        let status = self.wire.call_produce(self.target, &records, 1, Flush::Async).unwrap().status;
        self.acknowledged += u64::from(status == Status::Ok);
        status
    }

    /// Sends until the last message is only in the ring.
    fn send_until_only_in_ring(&mut self, data: &Path) {
        eventually("a message is staged", || {
            let body = numbered_body(self.acknowledged);
            assert_eq!(self.send(), Status::Ok);
            let contains_body = |path: PathBuf| {
                fs::read(path).is_ok_and(|file| file.windows(body.len()).any(|it| it == body))
            };
            contains_body(ring_path(data)) && !contains_body(first_segment(data))
        });
    }

    /// Starts a broker, verifies the fetched bodies, and returns the offset after the last message.
    fn restart_and_count_messages(&self, data: &Path) -> u64 {
        let broker = staging_broker(data).started();
        let mut wire = WireClient::connect(broker.address(), 0).unwrap();
        let mut count = 0;
        // A restored queue ends after a jump, so its high watermark is no count.
        loop {
            let fetched = wire.fetch(self.target, count, 0).unwrap();
            assert!(fetched.bodies.iter().all(|(offset, bytes)| *bytes == numbered_body(*offset)));
            let Some((last, _)) = fetched.bodies.last() else { return count };
            count = last + 1;
        }
    }
}

fn first_segment(data: &Path) -> PathBuf {
    data.join("shard-0000/00000000000000000000.log")
}

#[test]
fn tools_and_the_broker_ignore_a_ring_that_does_not_continue_the_log() {
    let dir = tempfile::tempdir().unwrap();
    let [data, older, continued] = ["data", "older", "continued"].map(|name| dir.path().join(name));
    let broker = staging_broker(&data).started();
    let mut sender = AsyncFlushSender::new(&broker);
    log_command("copy", &[&data, &older]).succeeds();
    sender.wire.create_topic("durable", 1).unwrap();
    log_command("copy", &[&data, &continued]).succeeds();
    (0..5).for_each(|_| sender.send_until_only_in_ring(&data));
    broker.kill();
    staging_broker(&continued).started().kill();
    for backup in [older, continued] {
        let dump = log_command("dump", &[&first_segment(&backup)]).succeeds();
        fs::copy(ring_path(&data), ring_path(&backup)).unwrap();
        assert_eq!(log_command("dump", &[&first_segment(&backup)]).succeeds(), dump);
        log_command("verify", &[&backup]).succeeds();
        assert_eq!(sender.restart_and_count_messages(&backup), 0);
        log_command("verify", &[&backup]).succeeds();
    }
}

#[test]
fn tools_backups_moves_and_salvage_include_the_ring() {
    let dir = tempfile::tempdir().unwrap();
    let [data, copy, disk] = ["data", "copy", "disk"].map(|name| dir.path().join(name));
    let broker = staging_broker(&data).started();
    let mut sender = AsyncFlushSender::new(&broker);
    sender.send_until_only_in_ring(&data);
    log_command("copy", &[&data, &copy]).succeeds();
    broker.kill();

    log_command("verify", &[&data]).succeeds();
    assert!(log_command("diff", &[&data, &copy]).succeeds().trim_end().ends_with("equal"));
    let dump = log_command("dump", &[&first_segment(&data)]).succeeds();
    assert_eq!(dump.matches(" message ").count() as u64, sender.acknowledged);
    assert_eq!(sender.restart_and_count_messages(&copy), sender.acknowledged);

    log_command("move --shard 0 --to", &[&disk, &data]).succeeds();
    assert!(ring_path(&disk).exists());
    // The broker would have written this copy of its identity file at its next start.
    fs::copy(data.join("ringmq.toml"), disk.join("shard-0000/identity.toml")).unwrap();
    fs::remove_dir_all(&data).unwrap();
    log_command("salvage --accept-loss", &[&data, &disk]).succeeds();
    assert_eq!(sender.restart_and_count_messages(&data), sender.acknowledged);
}

#[test]
fn no_acknowledgement_relies_on_a_ring_or_segment_that_was_moved_away() {
    let dir = tempfile::tempdir().unwrap();
    for (name, status) in [("ring", Status::Ok), ("segment", Status::ShardFailed)] {
        let data = dir.path().join(name);
        let broker = staging_broker(&data).started();
        let mut sender = AsyncFlushSender::new(&broker);
        sender.send_until_only_in_ring(&data);
        let file = if name == "ring" { ring_path(&data) } else { first_segment(&data) };
        let moved = dir.path().join("away");
        fs::rename(&file, &moved).unwrap();
        // Waits until the result of the broker's last file check has expired.
        std::thread::park_timeout(std::time::Duration::from_millis(5));
        assert_eq!(sender.send(), status);
        broker.kill();
        if name == "segment" {
            fs::rename(&moved, &file).unwrap();
        }
        assert!(sender.restart_and_count_messages(&data) >= sender.acknowledged, "{name}");
    }
}

#[test]
fn a_directory_of_a_format_without_a_ring_gets_one_before_the_upgrade_is_finalized() {
    let cluster = Cluster::builder().broker("broker-a").broker_flags(&STAGING_FLAGS).build();
    let broker = cluster.first_broker();
    let data = &broker.directory();
    staging_broker(data).started().stop();
    let identity = || fs::read_to_string(data.join("ringmq.toml")).unwrap();
    fs::write(data.join("ringmq.toml"), identity().replace("format = 11", "format = 7")).unwrap();
    cluster.start_all();
    let mut sender = AsyncFlushSender::new(broker);
    eventually("a message is stored", || sender.send() == Status::Ok);
    sender.send_until_only_in_ring(data);
    assert!(identity().starts_with("format = 10"), "{}", identity());
    broker.stop();
    assert!(!ring_path(data).exists(), "a clean stop needs none");
    assert_eq!(sender.restart_and_count_messages(data), sender.acknowledged);
}

#[test]
fn every_read_sees_the_async_messages_that_were_acknowledged_before_it() {
    let topic = TopicSpec::new("orders").queues(1).flush(ringmq::Flush::Async);
    let cluster = Cluster::builder().broker("a").broker_flags(&["--async-flush=60s"]);
    let cluster = cluster.topic_with(topic).start();
    let send = |body: &str| {
        let message = Message::new("orders", body.to_owned()).key(body);
        cluster.with_client(async |client| {
            client.producer("shop").build().await.unwrap().send(message).await.unwrap()
        })
    };
    // The first one opens the staging ring.
    let _ = send("first");
    for (body, line) in [
        ("consumed", "topic consume orders"),
        ("consumed-by-group", "topic consume orders --group audit"),
        ("found", "message find --topic orders --key found"),
        ("popped", "group pop billing --topic orders --count 32 --wait 0s"),
    ] {
        let _ = send(body);
        assert!(cluster.cli(line).succeeds().contains(body), "{line}");
    }
    let sent = send("pulled");
    let pulled = cluster.block_on(cluster.client().admin().pull(&sent.queue, sent.offset, 1));
    assert_eq!(pulled.unwrap().records.len(), 1);
    let sent = send("counted");
    let stats = cluster.block_on(cluster.client().admin().topic_stats("orders")).unwrap();
    assert_eq!(stats[0].max_offset, sent.offset + 1);
}
