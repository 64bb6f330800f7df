//! promise: prefix. Corruption in the files of a stopped broker: the affected messages are
//! reported, and all others are served.
//!
//! Covers bit flips in a sealed segment and in a topic's record; truncated, corrupt and missing
//! indexes; and segments that are truncated, from another log, or of a newer format.
#![cfg(target_os = "linux")]

use super::support::log_command;
use ringmq::{Message, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{RecordKind, RecordPrefix};
use ringmq_test_kit::messages::{create_topic, read_queues, read_topic, send_all, send_bodies};
use ringmq_test_kit::{
    Cluster, SMALL_SEGMENTS, TestServer, WAIT_TIMEOUT, eventually, files_below, files_in,
};
use ringmq_tests::consume::consume;
use ringmq_tests::corruption::{flip_bit_in, truncate};
use ringmq_tests::durability::{JournaledLoad, QueueScan};
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use ringmq_tests::wire::{WireClient, base_offset, encode_records};
use serde_json::Value;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, OpenOptions};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Mutex};

const QUEUES: u32 = 4;

/// A stopped broker with several sealed segments in each of its two shards.
struct StoppedBroker {
    load: JournaledLoad,
    cluster: Cluster,
    _directory: tempfile::TempDir,
}

impl StoppedBroker {
    fn new() -> StoppedBroker {
        let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
        let cluster = Cluster::single().directory(dir.path()).start();
        let broker = cluster.first_broker();
        let load = JournaledLoad::new(broker, QUEUES, false);
        let producers = load.start(broker.address());
        load.wait_for_acks_in_queues(&[0, 1, 2, 3], 1200);
        eventually("indexes are there", || broker.metric("ringmq_segments_indexed_total") >= 6.0);
        broker.stop();
        producers.join();
        StoppedBroker { load, cluster, _directory: dir }
    }

    fn broker(&self) -> &TestServer {
        self.cluster.first_broker()
    }

    fn start(&self) -> &TestServer {
        self.broker().start();
        self.broker()
    }

    /// Reads a queue of the running broker.
    fn scan(&self, queue: u32) -> QueueScan {
        self.load.read_skipping_errors(self.broker().address(), queue, Status::Corrupt)
    }

    /// Asserts that the broker starts, has all messages, and stops.
    fn assert_intact(&self) {
        self.load.verify_all(self.start().address());
        self.broker().stop();
    }

    /// A shard's files with this suffix, in log order.
    fn files(&self, shard: u16, suffix: &str) -> Vec<PathBuf> {
        files_in(self.broker().directory().join(format!("shard-{shard:04}")), suffix)
    }

    /// Runs `ringmq log verify`. Returns its exit code, and the queue and offset of each message
    /// reported as corrupt.
    fn log_verify_corrupt_offsets(&self) -> (Option<i32>, BTreeSet<(u32, u64)>) {
        let output = log_command("verify -o json", &[&self.broker().directory()]).output();
        let report = output.json();
        let corrupt_ranges = report["verify"]["damages"].as_array().unwrap().iter();
        let covers =
            corrupt_ranges.flat_map(|corrupt_range| corrupt_range["covers"].as_array().unwrap());
        let number = |cover: &Value, key: &str| cover[key].as_u64().unwrap();
        let offsets = covers.flat_map(|cover| {
            let queue = number(cover, "queue") as u32;
            let range = number(cover, "first_offset")..number(cover, "end_offset");
            range.map(move |offset| (queue, offset))
        });
        (output.code, offsets.collect())
    }
}

fn flip_bit(path: &Path, byte_offset: u64) {
    flip_bits(path, byte_offset, 0x10);
}

fn flip_bits(path: &Path, byte_offset: u64, mask: u8) {
    let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
    let mut byte = [0];
    file.read_exact_at(&mut byte, byte_offset).unwrap();
    file.write_all_at(&[byte[0] ^ mask], byte_offset).unwrap();
}

#[test]
fn corruption_in_a_segment_loses_only_the_affected_messages_and_is_reported() {
    let fixture = StoppedBroker::new();
    let broker = fixture.start();
    let queue = fixture.load.queues_on(1)[0];
    let intact = fixture.scan(queue);
    broker.stop();
    // Flips bits in sealed, indexed segments, far below what recovery replays: at arbitrary
    // positions, and in a record header, which the broker itself parses.
    let header = intact.log_ranges[&50].start + 40;
    assert!(header < 1 << 20, "it lies in the first segment");
    for (segment, at) in [(0, header), (0, 700_001), (1, 500_002)] {
        flip_bit(&fixture.files(1, ".log")[segment], at);
    }
    let (code, reported) = fixture.log_verify_corrupt_offsets();
    assert_eq!(code, Some(1));
    let broker = fixture.start();
    let mut missing = BTreeSet::new();
    let mut readable = 0;
    for queue in 0..QUEUES {
        let read = fixture.scan(queue);
        if fixture.load.queues_on(0).contains(&queue) {
            assert_eq!(read.unreadable_offsets.len(), 0, "queue {queue} of another shard");
        }
        readable += read.log_ranges.len();
        missing.extend(read.unreadable_offsets.into_iter().map(|offset| (queue, offset)));
    }
    assert!((1..=6).contains(&missing.len()), "three flipped bits: {missing:?}");
    // `verify` reports entire write units, but their intact records are still served through the
    // index.
    assert!(missing.is_subset(&reported), "missing {missing:?}, named {reported:?}");
    assert!(reported.iter().all(|(queue, _)| fixture.load.queues_on(1).contains(queue)));
    // A consumer gets everything else, and logs what it skipped.
    assert_client_skips_and_logs(&fixture, &[(queue, intact.log_ranges.len() as u64)], 50);
    let namesrv = fixture.cluster.name_servers()[0].address();
    let received =
        consume(namesrv, "readers", "orders", move |received| received.len() >= readable);
    assert!(missing.iter().all(|place| !received.contains_key(place)), "{missing:?}");
    assert_eq!(received.len(), readable);
    let offsets = BTreeSet::from_iter(received.keys().copied());
    assert!(pull_through_gateway(&fixture).into_iter().eq(offsets));
    eventually("it is counted", || broker.metric("ringmq_corrupt_records_total") > 0.0);
    broker.stop();
}

/// Queue and offset of all messages that a pull consumer of RocketMQ gets, in their order.
fn pull_through_gateway(fixture: &StoppedBroker) -> Vec<(u32, u64)> {
    const PULL: i64 = 11;
    const PULL_NOT_FOUND: i64 = 19;
    let gateway = TestServer::gateway(fixture.cluster.namesrv()).started();
    let mut broker = RemotingTestClient::connect(gateway.address()).connect_to_broker("orders");
    let mut offsets = Vec::new();
    for queue in (0..QUEUES).map(|queue| queue.to_string()) {
        let mut offset = 0;
        loop {
            let from = offset.to_string();
            let fields = [
                ("consumerGroup", "pulls"),
                ("topic", "orders"),
                ("queueId", &*queue),
                ("queueOffset", &*from),
                ("maxMsgNums", "256"),
                ("sysFlag", "4"),
                ("subscription", "*"),
            ];
            let pulled = broker.call(PULL, &fields, b"");
            if pulled.code == PULL_NOT_FOUND {
                break;
            }
            offsets.extend(
                decode_messages(&pulled.body).iter().map(|message| message.queue_and_offset),
            );
            let next = pulled.numeric_field("nextBeginOffset");
            assert!(
                next > offset && next <= pulled.numeric_field("maxOffset"),
                "{offset}: {pulled:?}"
            );
            offset = next;
        }
    }
    offsets
}

/// Reads queues up to their given offsets. The client must skip `offset` in the first of them, and
/// log that.
fn assert_client_skips_and_logs(fixture: &StoppedBroker, ends: &[(u32, u64)], offset: u64) {
    #[derive(Clone, Default)]
    struct LogBuffer(Arc<Mutex<Vec<u8>>>);
    impl std::io::Write for LogBuffer {
        fn write(&mut self, bytes: &[u8]) -> std::io::Result<usize> {
            self.0.lock().unwrap().extend_from_slice(bytes);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> std::io::Result<()> {
            Ok(())
        }
    }
    let lines = LogBuffer::default();
    let writer = lines.clone();
    let log = tracing_subscriber::fmt().with_ansi(false).with_writer(move || writer.clone());
    // Single-threaded, so that the thread-local subscriber captures all of the client's events.
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
    let (corrupt_queue, _) = ends[0];
    // While only one subscriber exists, `tracing` lets the first thread that reaches an event decide
    // for all whether it is enabled. That may be a thread of another test, which has no subscriber.
    let _second_subscriber = tracing::Dispatch::new(tracing::subscriber::NoSubscriber::new());
    tracing::subscriber::with_default(log.finish(), || {
        runtime.block_on(async {
            let client = fixture.cluster.new_client().await;
            let queue = |id| ringmq::Queue::new("orders", "broker-a", id);
            let read = read_queues(&client, ends.iter().map(|&(id, end)| (queue(id), end))).await;
            assert!(read[&corrupt_queue].iter().all(|record| record.offset() != offset));
            client.shutdown(WAIT_TIMEOUT).await.unwrap();
        });
    });
    let log = String::from_utf8(lines.0.lock().unwrap().clone()).unwrap();
    let place = format!("queue=orders/broker-a/{corrupt_queue} from={offset} to={}", offset + 1);
    let warning = "these messages are corrupt on the broker's disk, and are skipped";
    assert!(log.lines().any(|l| l.contains(warning) && l.contains(&place)), "{place}: {log}");
}

/// A consumer of all queues of a shard may get runs from the file, which no broker has checked.
#[test]
fn a_message_that_looks_like_a_control_record_is_reported() {
    let fixture = StoppedBroker::new();
    let broker = fixture.start();
    let queues = fixture.load.queues_on(1);
    let ends: Vec<_> =
        queues.iter().map(|&id| (id, fixture.scan(id).log_ranges.len() as u64)).collect();
    let position = fixture.scan(queues[0]).log_ranges[&50].start;
    assert!(position < 1 << 20, "it lies in the first segment");
    broker.stop();
    let kind = position + std::mem::offset_of!(RecordPrefix, kind) as u64;
    flip_bits(
        &fixture.files(1, ".log")[0],
        kind,
        RecordKind::Message as u8 ^ RecordKind::Unit as u8,
    );
    let broker = fixture.start();
    assert_client_skips_and_logs(&fixture, &ends, 50);
    broker.stop();
}

/// Only messages after the truncation point are lost, and their offsets are not reused.
#[test]
fn a_truncated_segment_loses_only_its_tail() {
    let fixture = StoppedBroker::new();
    let queues = fixture.load.queues_on(1);
    let broker = fixture.start();
    let intact: BTreeMap<u32, _> =
        queues.iter().map(|queue| (*queue, fixture.scan(*queue))).collect();
    broker.stop();
    let logs = fixture.files(1, ".log");
    // The last non-empty segment keeps three quarters of its data.
    let positions = intact.values().flat_map(|read| read.log_ranges.values());
    let end = positions.map(|position| position.end).max().unwrap();
    let last = ((end - 1) >> 20) as usize;
    assert!(last >= 3, "there are several: {end}");
    let truncations = [(0, 300_001), (1, 512), (last, (end - ((last as u64) << 20)) / 4 * 3 + 1)];
    for (segment, bytes) in truncations {
        truncate(&logs[segment], bytes);
    }
    let is_truncated = |position: &std::ops::Range<u64>| {
        truncations.iter().any(|(segment, bytes)| {
            let base = (*segment as u64) << 20;
            base + bytes < position.end && position.start < base + (1 << 20)
        })
    };
    for round in 0..2 {
        let broker = fixture.start();
        for (queue, before) in &intact {
            let read = fixture.scan(*queue);
            for (offset, position) in &before.log_ranges {
                // A partly truncated write unit is lost entirely.
                let unit = 256 << 10;
                let max_unit_end = (position.start..position.end + unit).end;
                let must_survive = !is_truncated(&(position.start..max_unit_end));
                let is_readable = read.log_ranges.contains_key(offset);
                let place = format!("queue {queue}, offset {offset} at {position:?}");
                assert!(!must_survive || is_readable, "{place}");
                assert!(!is_truncated(position) || !is_readable, "{place}");
            }
            let (last, _) = before.log_ranges.last_key_value().unwrap();
            let target = fixture.load.target(*queue);
            let mut wire = WireClient::connect(broker.address(), target.shard).unwrap();
            let records = encode_records(target.topic, *queue, &[fixture.load.next_body()]);
            let response = wire.call_produce(target, &records, 1, Flush::Sync).unwrap();
            let assigned = base_offset(&response).unwrap();
            assert!(
                assigned > *last,
                "queue {queue}: {assigned} was given before, {last} was the last"
            );
        }
        for queue in fixture.load.queues_on(0) {
            let read = fixture.scan(queue);
            assert_eq!(read.unreadable_offsets.len(), 0, "queue {queue} of another shard");
        }
        if round == 0 { broker.kill() } else { broker.stop() }
    }
}

#[test]
fn a_missing_segment_fails_the_start_and_nothing_is_written() {
    let fixture = StoppedBroker::new();
    let segments = fixture.files(1, ".log");
    let backup = fixture.cluster.directory().join("kept");
    // Without this setting, two segments together are shorter than a new one.
    fixture.broker().remove_flag("--segment-bytes");
    for path in &segments[..2] {
        fs::rename(path, &backup).unwrap();
        let error = fixture.broker().try_start().unwrap_err();
        let missing = format!("{} failed: the segment is missing", path.display());
        assert!(error.contains(&missing), "{error}");
        fs::rename(&backup, path).unwrap();
    }
    fixture.broker().set_flags(&SMALL_SEGMENTS);
    fixture.assert_intact();
}

#[test]
fn missing_first_segments_and_indexes_are_not_mistaken_for_expired() {
    let fixture = StoppedBroker::new();
    let segments = fixture.files(1, ".log");
    let indexes = fixture.files(1, ".index");
    let backup = |path: &Path| fixture.cluster.directory().join(path.file_name().unwrap());
    for count in [1, usize::MAX] {
        let lost = || segments.iter().take(count).chain(indexes.iter().take(count));
        lost().for_each(|path| fs::rename(path, backup(path)).unwrap());
        let error = fixture.broker().try_start();
        let missing = format!("{} failed: the segment is missing", segments[0].display());
        assert!(error.as_ref().is_err_and(|error| error.contains(&missing)), "{error:?}");
        lost().for_each(|path| fs::rename(backup(path), path).unwrap());
    }
    fixture.assert_intact();
}

#[test]
fn a_segment_of_a_newer_format_is_rejected_untouched() {
    let fixture = StoppedBroker::new();
    for segment in [0, 1] {
        let path = &fixture.files(1, ".log")[segment];
        let file = OpenOptions::new().read(true).write(true).open(path).unwrap();
        let mut header = [0; 12];
        // See `UnitHeader` in the schema: length, magic, version, kind and flags, checksum.
        file.read_exact_at(&mut header, 0).unwrap();
        assert_eq!(header[5], ringmq_schema::record::VERSION);
        let mut newer = header;
        // With an unchanged checksum, the new version would look like a flipped bit.
        (newer[5], newer[8]) = (header[5] + 1, !header[8]);
        file.write_all_at(&newer, 0).unwrap();
        let name = path.file_name().unwrap().to_string_lossy().into_owned();
        assert_start_fails(fixture.broker(), &["format is version 2", "newer version", &name]);
        file.write_all_at(&header, 0).unwrap();
    }
    fixture.assert_intact();
}

#[test]
fn corrupt_truncated_or_missing_indexes_are_rebuilt() {
    let fixture = StoppedBroker::new();
    let indexes = fixture.files(0, ".index");
    assert!(indexes.len() >= 3, "{indexes:?}");
    fs::remove_file(&indexes[0]).unwrap();
    truncate(&indexes[1], 4096);
    // Corruption in the header page is detected at startup.
    flip_bit(&indexes[2], 100);
    fixture.assert_intact();
    // Removes all indexes of both shards.
    for shard in 0..2 {
        fixture.files(shard, ".index").iter().for_each(|index| fs::remove_file(index).unwrap());
    }
    fixture.assert_intact();
    assert_eq!(fixture.log_verify_corrupt_offsets(), (Some(0), BTreeSet::new()));
}

/// Every file with its content.
fn read_all_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let mut files = files_below(dir);
    // These two files are written at each start, and hold no log data.
    files.retain(|path| !path.ends_with("lock") && !path.ends_with("probe"));
    files.into_iter().map(|path| (path.clone(), fs::read(path).unwrap())).collect()
}

/// Asserts that the broker fails to start with an error that contains `words`, and changes no file.
fn assert_start_fails(broker: &TestServer, words: &[&str]) {
    let before = read_all_files(&broker.directory());
    let error = broker.try_start().unwrap_err();
    assert!(words.iter().all(|word| error.contains(word)), "{error}");
    assert!(!error.contains("panicked"), "{error}");
    let after = read_all_files(&broker.directory());
    assert!(before == after, "files were written: {:?}", changed_files(&before, &after));
}

fn changed_files<'a>(
    before: &'a BTreeMap<PathBuf, Vec<u8>>,
    after: &'a BTreeMap<PathBuf, Vec<u8>>,
) -> Vec<&'a PathBuf> {
    let all: BTreeSet<_> = before.keys().chain(after.keys()).collect();
    all.into_iter().filter(|path| before.get(*path) != after.get(*path)).collect()
}

#[test]
fn a_directory_of_a_newer_version_is_rejected_untouched() {
    let fixture = StoppedBroker::new();
    let identity = fixture.broker().directory().join("ringmq.toml");
    let text = fs::read_to_string(&identity).unwrap();
    fs::write(&identity, text.replace("format = 11", "format = 99")).unwrap();
    assert_start_fails(fixture.broker(), &["format 99", "newer version"]);
    fs::write(&identity, &text).unwrap();
    fixture.assert_intact();
}

#[test]
fn a_segment_of_another_log_is_rejected_untouched() {
    let fixture = StoppedBroker::new();
    let segments = fixture.files(1, ".log");
    let foreign_segments = fixture.files(0, ".log");
    let backup = fixture.cluster.directory().join("kept");
    fs::copy(&segments[1], &backup).unwrap();
    fs::copy(&foreign_segments[1], &segments[1]).unwrap();
    assert_start_fails(fixture.broker(), &["another log", "00000000000001048576.log"]);
    fs::copy(&backup, &segments[1]).unwrap();
    fixture.assert_intact();
}

/// The home shard resends the topic definitions that another shard lost to corruption.
#[test]
fn a_topic_whose_record_is_corrupt_in_one_shard_is_served_by_all_again() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::single().broker_flags(&["--shards=3"]).directory(dir.path()).start();
    let broker = cluster.first_broker();
    let topics = ["damaged-first", "whole", "damaged-last"];
    let send = async |client: ringmq::Client, range: std::ops::Range<u32>| {
        let producer = client.producer("sender").build().await.unwrap();
        for topic in topics {
            let queues = producer.queues(topic).await.unwrap();
            let message = |n: u32| Message::new(topic, n.to_string());
            let message_with_queue =
                |n: u32| message(n).queue(queues[n as usize % queues.len()].clone());
            let receipts = send_all(&producer, range.clone().map(message_with_queue)).await;
            let offsets = receipts.iter().zip(range.clone()).map(|(r, n)| (r.offset, n / 6));
            assert!(offsets.clone().all(|(offset, n)| offset == u64::from(n)), "no offset twice");
        }
    };
    let check = async |client: ringmq::Client, count: usize| {
        for topic in topics {
            let read = read_topic(&client, topic).await;
            assert_eq!(read.values().map(Vec::len).sum::<usize>(), count, "{topic}");
            assert_eq!(read.len(), 6, "{topic}: every queue of every shard");
        }
    };
    cluster.run(async |client| {
        for topic in topics {
            create_topic(&client, topic, 6).await;
        }
        send(client, 0..60).await;
    });
    // Replay continues past corruption only in durable data. A clean stop records what is durable,
    // but also writes a snapshot.
    let log = broker.directory().join("shard-0001/00000000000000000000.log");
    broker.kill();
    flip_bit_in(&log, b"damaged-first");
    flip_bit_in(&log, b"damaged-last");
    broker.start();
    let restored = || broker.metric("ringmq_restored_topics_total") >= 2.0;
    eventually("both were sent again", restored);
    cluster.run(async |client| {
        check(client.clone(), 60).await;
        send(client.clone(), 60..120).await;
        // Topics can still be created and altered.
        let admin = client.admin();
        admin.create_topic(TopicSpec::new("new").queues(6)).await.unwrap();
        let altered = TopicSpec::new("whole").queues(6).retention_bytes(1 << 40);
        admin.alter_topic(altered).await.unwrap();
    });
    for _ in 0..2 {
        broker.kill_and_restart();
        cluster.run(async |client| check(client, 120).await);
        assert_eq!(broker.metric("ringmq_restored_topics_total"), 0.0, "once is enough");
        broker.stop_and_restart();
        cluster.run(async |client| check(client, 120).await);
    }
    cluster.shut_down();
}

/// A topic that the home shard lost is gone. Its id is not reused, so its messages never appear in
/// another topic.
#[test]
fn the_id_of_a_topic_lost_to_home_shard_corruption_is_not_reused() {
    let dir = tempfile::tempdir_in(env!("CARGO_TARGET_TMPDIR")).unwrap();
    let cluster = Cluster::single().broker_flags(&["--shards=3"]).directory(dir.path()).start();
    let broker = cluster.first_broker();
    let create_and_fill = async |client: &ringmq::Client, topic: &str, messages: u32| {
        create_topic(client, topic, 6).await;
        send_bodies(client, topic, (0..messages).map(|n| format!("{topic} {n}"))).await;
        client.admin().describe_topic(topic).await.unwrap()[0].id
    };
    let ids = cluster.run(async |client| {
        [create_and_fill(&client, "stays", 60).await, create_and_fill(&client, "goes", 60).await]
    });
    let log = broker.directory().join("shard-0000/00000000000000000000.log");
    broker.kill();
    flip_bit_in(&log, b"goes");
    broker.start();
    cluster.run(async |client| {
        assert_eq!(client.admin().topics("").await.unwrap(), ["stays"]);
        for topic in ["new", "goes"] {
            let id = create_and_fill(&client, topic, 30).await;
            assert!(!ids.contains(&id), "{id} was given before");
        }
    });
    for _ in 0..2 {
        cluster.run(async |client| {
            for (topic, count) in [("stays", 60), ("new", 30), ("goes", 30)] {
                let read = read_topic(&client, topic).await;
                assert_eq!(read.values().map(Vec::len).sum::<usize>(), count, "{topic}");
            }
        });
        broker.kill_and_restart();
    }
    cluster.shut_down();
}
