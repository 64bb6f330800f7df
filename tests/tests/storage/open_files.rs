//! A broker divides its limit of open files among its shards, and survives running out of them.
#![cfg(target_os = "linux")]

use ringmq::{Client, Compression, Message, Producer, Queue, TopicSpec};
use ringmq_test_kit::messages::wait_for_topic;
use ringmq_test_kit::{
    Cluster, ClusterBuilder, ServerProcess, TestServer, WAIT_TIMEOUT, eventually, until, until_ok,
};
use ringmq_test_support::extent::is_long_run;
use rustix::process::{Pid, Resource, Rlimit, getrlimit, prlimit};

const SMALL_SEGMENTS: [&str; 5] = [
    "--segment-bytes=1MiB",
    "--unit-bytes=256KiB",
    "--snapshot-bytes=1MiB",
    "--snapshot-pause=100ms",
    "--tail-cache-bytes=1MiB",
];
/// A segment has space for one such message.
const BODY_BYTES: usize = 520 << 10;

fn limit_next_start(broker: &TestServer, files: u64) {
    broker.set_wrapper(&["prlimit", &format!("--nofile={files}:{files}"), "--"]);
}

fn one_broker() -> ClusterBuilder {
    Cluster::builder().broker("a").broker_flags(&SMALL_SEGMENTS)
}

/// Sets the soft limit of a running broker.
fn set_limit(broker: &ServerProcess, files: u64) {
    let limit = Rlimit { current: Some(files), ..getrlimit(Resource::Nofile) };
    prlimit(Pid::from_raw(broker.pid() as i32), Resource::Nofile, limit).unwrap();
}

async fn create_with_producer(client: &Client, spec: TopicSpec) -> Producer {
    client.admin().create_topic(spec).await.unwrap();
    wait_for_topic(client, "t").await;
    // A message that waits long for its segment is reported as stored, but not flushed.
    let producer = client.producer("p").timeout(WAIT_TIMEOUT).accept_weaker(true);
    producer.compression(Compression::None).build().await.unwrap()
}

/// Sends a message to each queue. Its body has the offset that it is to get.
async fn send_round(producer: &Producer, queues: u32, offset: u64) {
    let mut deliveries = Vec::new();
    for queue in 0..queues {
        let message = Message::new("t", vec![offset as u8; BODY_BYTES]);
        deliveries
            .push(producer.enqueue(message.queue(Queue::new("t", "a", queue))).await.unwrap());
    }
    for delivery in deliveries {
        assert_eq!(delivery.await.unwrap().offset(), Some(offset));
    }
}

/// Reads a message of each queue, all at once.
async fn read_round(client: &Client, queues: u32, offset: u64) {
    let read = async |queue| {
        // A transfer that gets no descriptor closes its connection.
        let first = async || {
            let pulled = client.admin().pull(&Queue::new("t", "a", queue), offset, 1).await;
            pulled.map_err(|it| it.to_string())?.records.pop().ok_or("it is not visible".to_owned())
        };
        let record = until_ok("the message is read", first).await;
        assert!(record.body() == vec![offset as u8; BODY_BYTES], "{queue} at {offset}");
    };
    futures_util::future::join_all((0..queues).map(read)).await;
}

/// The long form has 5 056 segments on 64 shards, and the kernel's default limit of 4 096 files.
#[test]
fn a_broker_serves_more_segments_than_it_may_open_files() {
    let is_long = is_long_run();
    let (shards, files, segments_each) = if is_long { (64_u16, 4096, 79) } else { (6, 200, 36) };
    let cluster = one_broker().broker_flags(&[&format!("--shards={shards}"), "--cores=2"]).build();
    let broker = cluster.first_broker();
    limit_next_start(broker, files);
    cluster.start_all();
    let queues = u32::from(shards);
    cluster.run(async |client| {
        let producer = create_with_producer(&client, TopicSpec::new("t").queues(queues)).await;
        for offset in 0..segments_each {
            send_round(&producer, queues, offset).await;
        }
        for offset in 0..segments_each {
            read_round(&client, queues, offset).await;
        }
    });
    let open = std::fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap().count();
    let shard_dirs = (0..shards).map(|it| broker.directory().join(format!("shard-{it:04}")));
    let all_files = shard_dirs.flat_map(|dir| std::fs::read_dir(dir).unwrap().flatten());
    let segments = all_files.filter(|it| it.path().extension() == Some("log".as_ref())).count();
    println!("{segments} segments, {open} of {files} files open");
    assert!(segments as u64 >= u64::from(shards) * segments_each, "{segments} segments");
    assert!(!broker.log().contains("Too many open files"), "{}", broker.log());
}

#[test]
fn a_limit_that_is_too_low_is_refused_with_one_that_suffices() {
    let dir = tempfile::tempdir().unwrap();
    let broker = TestServer::broker("a", dir.path()).with_flags(&["--shards=16"]);
    limit_next_start(&broker, 200);
    let error = broker.try_start().unwrap_err();
    assert!(error.contains("only 200 files may be open") && error.contains("ulimit -n"), "{error}");
    assert!(!broker.directory().join("ringmq.toml").exists(), "fewer shards can still be chosen");
    let minimum = error.split_once("need at least ").unwrap().1.split_once(':').unwrap().0;
    limit_next_start(&broker, minimum.parse().unwrap());
    broker.start();
    broker.stop();
}

#[test]
fn idle_files_are_closed_when_no_more_can_be_opened() {
    let cluster = one_broker().start();
    cluster.run(async |client| {
        let producer = create_with_producer(&client, TopicSpec::new("t").queues(2)).await;
        for offset in 0..24 {
            send_round(&producer, 2, offset).await;
        }
        // The broker believes that it has many more.
        set_limit(cluster.first_broker(), 80);
        for offset in 24..48 {
            send_round(&producer, 2, offset).await;
        }
        for offset in 0..48 {
            read_round(&client, 2, offset).await;
        }
    });
    cluster.first_broker().wait_for_output("out of open files");
    assert_eq!(cluster.first_broker().metric("ringmq_failed_reads_total"), 0.0);
}

#[test]
fn a_time_without_any_descriptor_only_delays_sends_and_retention() {
    let cluster = one_broker().start();
    let broker = cluster.first_broker();
    cluster.run(async |client| {
        let spec = TopicSpec::new("t").queues(2).retention_bytes(4 << 20);
        let producer = create_with_producer(&client, spec).await;
        let send = async |offsets| {
            for offset in offsets {
                send_round(&producer, 2, offset).await;
            }
        };
        send(0..8).await;
        // The standard streams have these. With 0, `poll` would fail too.
        set_limit(broker, 3);
        let recover = async {
            until("it runs out", async || broker.log().contains("out of open files")).await;
            set_limit(broker, 1024);
        };
        tokio::join!(send(8..24), recover);
    });
    eventually("segments are deleted", || broker.metric("ringmq_segments_retired_total") > 20.0);
    let log = broker.log();
    assert!(!log.contains("stopped writing") && !log.contains("cannot make a segment"), "{log}");
    // A segment that stayed behind would be a gap, with which the log does not open.
    broker.kill_and_restart();
    cluster.run(async |client| read_round(&client, 2, 23).await);
}
