//! Retention: per topic, by time and by bytes, in whole segments.
//! Stored messages stay readable. A consumer below the earliest offset is notified, continues
//! there, and is counted.

use ringmq::{Client, ConsumeFrom, Filter, Message, Queue, SeekTo, TopicSpec};
use ringmq_schema::error::Status;
use ringmq_schema::placement::shard_of_queue;
use ringmq_test_kit::messages::{
    create_topic, queue_bounds, read_queues, read_topic, send_messages, wait_for_topic,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, until_ok};
use ringmq_tests::backup::wrong_clock_library;
use ringmq_tests::wire::WireClient;
use std::time::Duration;

const MIB: u64 = 1 << 20;
const BODY_BYTES: usize = 4000;
/// Slightly more messages than fit in one MiB of records.
const MESSAGES_PER_MIB: usize = 270;

/// Sends about `mib` MiB to a topic.
async fn fill_topic(client: &Client, topic: &str, mib: usize) {
    let message = |n: usize| Message::new(topic, vec![n as u8; BODY_BYTES]);
    send_messages(client, (0..mib * MESSAGES_PER_MIB).map(message)).await;
}

/// The number of a topic's expired messages: the sum of its queues' minimum offsets.
async fn expired_count(client: &Client, topic: &str) -> u64 {
    queue_bounds(client, topic).await.values().map(|(min, _)| min).sum()
}

async fn wait_for_expiry(client: &Client, topic: &str, more_than: u64) -> u64 {
    until_ok(topic, async || {
        let expired = expired_count(client, topic).await;
        if expired > more_than { Ok(expired) } else { Err(format!("only {expired} expire")) }
    })
    .await
}

/// Asserts that every message from the earliest offset on is readable, in order and complete.
/// Returns their number.
async fn verify_and_count_retained(client: &Client, topic: &str) -> u64 {
    let before = queue_bounds(client, topic).await;
    let ends = before.iter().map(|(queue, (_, end))| (queue.clone(), *end));
    let mut read = read_queues(client, ends).await;
    // The earliest offset may have moved on since, also past the reader.
    let after = queue_bounds(client, topic).await;
    let mut count = 0;
    for (queue, (_, end)) in &before {
        let records = read.remove(&queue.id).unwrap_or_default();
        let (first, _) = after[queue];
        let offsets = records.iter().map(ringmq::Record::offset);
        let offsets: Vec<u64> = offsets.skip_while(|offset| *offset < first).collect();
        assert_eq!(offsets, (first..*end).collect::<Vec<_>>(), "{queue}");
        assert!(records.iter().all(|record| record.body().len() == BODY_BYTES));
        count += offsets.len() as u64;
    }
    count
}

#[test]
fn each_topic_has_its_own_retention_time() {
    let cluster = Cluster::single().start();
    let sent = 2 * MESSAGES_PER_MIB as u64;
    let expired_messages = cluster.run(async |client| {
        let admin = client.admin();
        let short = TopicSpec::new("short").queues(4).retention(Duration::from_secs(1));
        admin.create_topic(short).await.unwrap();
        admin.create_topic(TopicSpec::new("long").queues(4)).await.unwrap();
        // The topics share segments, and fill more of them than the two newest snapshots retain.
        for _ in 0..2 {
            fill_topic(&client, "short", 3).await;
            fill_topic(&client, "long", 1).await;
        }
        let expired_messages = wait_for_expiry(&client, "short", 0).await;
        assert_eq!(expired_count(&client, "long").await, 0, "each topic for itself");
        // What was stored stays readable.
        assert_eq!(verify_and_count_retained(&client, "long").await, sent);
        verify_and_count_retained(&client, "short").await;
        expired_messages
    });
    eventually("it is counted", || {
        cluster.first_broker().metric("ringmq_expired_messages_total") > 0.0
    });
    // After a kill, expired messages stay expired and the others stay readable.
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        wait_for_expiry(&client, "short", expired_messages - 1).await;
        assert_eq!(verify_and_count_retained(&client, "long").await, sent);
        verify_and_count_retained(&client, "short").await;
    });
    cluster.shut_down();
}

/// promise: keeps-unread
#[test]
fn a_group_that_is_down_for_days_loses_messages_only_to_a_set_retention_and_doctor_says_so() {
    let cluster = Cluster::single().broker_flags(&["--clock-hold=0s"]).build();
    let broker = cluster.first_broker();
    broker.set_env("LD_PRELOAD", wrong_clock_library(cluster.directory()));
    broker.set_env("CLOCK_ERROR_SECONDS", (-4 * 86_400).to_string());
    cluster.start_all();
    cluster.run(async |client| {
        for topic in ["orders", "waiting"] {
            create_topic(&client, topic, 1).await;
        }
        let limited = TopicSpec::new("limited").queues(1).retention(Duration::from_secs(72 * 3600));
        client.admin().create_topic(limited).await.unwrap();
        let billing = client.simple_consumer("billing").subscribe("orders", Filter::all());
        billing.build().await.unwrap().close(WAIT_TIMEOUT).await.unwrap();
        for topic in ["orders", "waiting", "limited"] {
            fill_topic(&client, topic, 2).await;
        }
    });
    let losses = || {
        let document = cluster.cli("doctor -o json").output().json();
        let all = document["doctor"]["findings"].as_array().into_iter().flatten();
        let found = all.filter(|it| it["kind"] == "unread_expire");
        found.map(|it| format!("{} {}", it["subject"], it["found"])).collect::<Vec<_>>()
    };
    broker.set_env("CLOCK_ERROR_SECONDS", "0");
    broker.kill_and_restart();
    let sent = 2 * MESSAGES_PER_MIB as u64;
    cluster.run(async |client| {
        wait_for_topic(&client, "limited").await;
        wait_for_expiry(&client, "limited", sent - 1).await;
        for topic in ["orders", "waiting"] {
            assert_eq!(verify_and_count_retained(&client, topic).await, sent);
        }
    });
    assert_eq!(broker.metric("ringmq_expired_unread_messages_total"), 0.0);
    for (line, topic) in [
        ("topic alter orders --retention 90h", "orders"),
        ("topic alter waiting --retention 90h", "waiting"),
        ("config set --cluster retention=90h", "orders"),
    ] {
        let warning = format!("unread messages of {topic}");
        let output = cluster.cli(line).eventually(|it| it.stderr.contains(&warning));
        assert_ne!(output.code, Some(0), "{line}");
    }
    cluster.cli("topic alter orders --retention 72h --yes").succeeds();
    let lost = format!(
        r#""billing" "this group has lost {sent} unread messages to the retention of orders""#
    );
    eventually("doctor reports the loss", || losses() == [lost.as_str()]);
    assert_eq!(broker.metric("ringmq_expired_unread_messages_total"), sent as f64);
    broker.stop_and_restart();
    eventually("the report outlasts a restart", || losses() == [lost.as_str()]);
    cluster.shut_down();
}

#[test]
fn size_retention_expires_only_what_exceeds_the_topics_limit() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let admin = client.admin();
        let retention_bytes = 4 * MIB;
        let much = TopicSpec::new("much").queues(4).retention_bytes(retention_bytes);
        admin.create_topic(much).await.unwrap();
        admin.create_topic(TopicSpec::new("other").queues(4)).await.unwrap();
        fill_topic(&client, "other", 1).await;
        fill_topic(&client, "much", 3).await;
        assert_eq!(expired_count(&client, "much").await, 0, "less than may be kept is kept");
        let mut expired_messages = 0;
        for _ in 0..3 {
            fill_topic(&client, "much", 4).await;
            expired_messages = wait_for_expiry(&client, "much", expired_messages).await;
            verify_and_count_retained(&client, "much").await;
            let queues = admin.topic_stats("much").await.unwrap();
            let remaining: u64 = queues.iter().map(|queue| queue.bytes).sum();
            assert!(remaining >= retention_bytes, "{remaining} bytes are left");
        }
        assert_eq!(verify_and_count_retained(&client, "other").await, MESSAGES_PER_MIB as u64);
    });
    cluster.shut_down();
}

#[test]
fn time_and_bytes_together_expire_by_what_comes_first() {
    let cluster = Cluster::single().start();
    cluster.run(async |client| {
        let admin = client.admin();
        let with_limits = |name: &str, time, bytes| {
            TopicSpec::new(name).queues(2).retention(time).retention_bytes(bytes)
        };
        let hour = Duration::from_secs(3600);
        admin.create_topic(with_limits("by-bytes", hour, 2 * MIB)).await.unwrap();
        admin.create_topic(with_limits("by-time", Duration::from_secs(1), 1 << 40)).await.unwrap();
        admin.create_topic(with_limits("neither", hour, 1 << 40)).await.unwrap();
        for topic in ["neither", "by-bytes", "by-time"] {
            fill_topic(&client, topic, 6).await;
        }
        for topic in ["by-bytes", "by-time"] {
            wait_for_expiry(&client, topic, 0).await;
            verify_and_count_retained(&client, topic).await;
        }
        assert_eq!(expired_count(&client, "neither").await, 0);
        // A longer retention applies from now on, and does not restore expired messages.
        let expired_messages = expired_count(&client, "by-time").await;
        admin.alter_topic(with_limits("by-time", hour, 1 << 40)).await.unwrap();
        assert!(expired_count(&client, "by-time").await >= expired_messages);
        let described = admin.describe_topic("by-time").await.unwrap();
        assert_eq!((described[0].retention, described[0].retention_bytes), (Some(hour), 1 << 40));
    });
    cluster.shut_down();
}

#[test]
fn a_topic_without_its_own_retention_uses_the_brokers_defaults() {
    let cluster =
        Cluster::single().broker_flags(&["--retention=1s", "--retention-bytes=0"]).start();
    cluster.run(async |client| {
        let admin = client.admin();
        let hour = Duration::from_secs(3600);
        admin.create_topic(TopicSpec::new("own").queues(2).retention(hour)).await.unwrap();
        admin.create_topic(TopicSpec::new("default").queues(2)).await.unwrap();
        fill_topic(&client, "own", 1).await;
        fill_topic(&client, "default", 4).await;
        wait_for_expiry(&client, "default", 0).await;
        assert_eq!(verify_and_count_retained(&client, "own").await, MESSAGES_PER_MIB as u64);
    });
    cluster.shut_down();
}

#[test]
fn a_consumer_below_the_earliest_offset_is_notified_and_resumes_there() {
    let cluster = Cluster::single().start();
    let (first, second) = cluster.run(async |client| {
        let admin = client.admin();
        let spec = TopicSpec::new("orders").queues(1).retention_bytes(2 * MIB);
        admin.create_topic(spec).await.unwrap();
        fill_topic(&client, "orders", 1).await;
        // A group commits an offset near the start, and goes offline.
        let lagging = || client.pull_consumer("late").from(ConsumeFrom::First).max_records(10);
        let mut consumer = lagging().subscribe("orders", Filter::all()).build().await.unwrap();
        let read = consumer.poll(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(read[0].offset(), 0);
        consumer.commit().await.unwrap();
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        fill_topic(&client, "orders", 6).await;
        wait_for_expiry(&client, "orders", 20).await;
        let mut consumer = lagging().subscribe("orders", Filter::all()).build().await.unwrap();
        let read = consumer.poll(WAIT_TIMEOUT).await.unwrap();
        let queue = Queue::new("orders", "broker-a", 0);
        let (earliest, end) = queue_bounds(&client, "orders").await[&queue];
        // No retained message is skipped.
        let first = read[0].offset();
        assert!(first > 20 && first <= earliest, "{first} comes, {earliest}..{end} are there");
        consumer.seek(&queue, SeekTo::Offset(1)).await.unwrap();
        // The seek discards prefetched messages. The earliest offset may have advanced since.
        let second = consumer.poll(WAIT_TIMEOUT).await.unwrap()[0].offset();
        let (earliest, _) = queue_bounds(&client, "orders").await[&queue];
        assert!(second <= earliest, "{second} comes, the earliest is {earliest}");
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        (first, second)
    });
    assert!(second >= first);
    eventually("both are counted", || {
        cluster.first_broker().metric("ringmq_out_of_range_total") >= 2.0
    });
    // On the wire, the fetch is rejected with the queue's offset range.
    let mut wire = WireClient::connect(cluster.first_broker().address(), 0).unwrap();
    let topic = wire.create_topic("orders", 1).err().map(|error| error.to_string());
    assert!(topic.is_some_and(|error| error.contains("TopicExists")));
    let id =
        cluster.run(async |client| client.admin().describe_topic("orders").await.unwrap()[0].id);
    let shard = shard_of_queue(id, 0, wire.shards);
    let response = wire.fetch_queues(id, shard, &[(0, 1)], 0).unwrap().remove(&0).unwrap();
    assert_eq!((response.status, response.bodies.len()), (Status::OffsetOutOfRange, 0));
    assert!(response.min_offset >= first && response.high_watermark > response.min_offset);
    cluster.shut_down();
}

#[test]
fn what_is_stored_stays_readable_with_the_default_of_72_hours() {
    let cluster = Cluster::single().start();
    let sent = 6 * MESSAGES_PER_MIB as u64;
    cluster.run(async |client| {
        create_topic(&client, "orders", 3).await;
        fill_topic(&client, "orders", 6).await;
        let described = client.admin().describe_topic("orders").await.unwrap();
        assert_eq!((described[0].retention, described[0].retention_bytes), (None, 0));
    });
    let indexed = || cluster.first_broker().metric("ringmq_segments_indexed_total") >= 4.0;
    eventually("most of it is sealed", indexed);
    cluster.first_broker().stop_and_restart();
    cluster.run(async |client| {
        let read = read_topic(&client, "orders").await;
        assert_eq!(read.values().map(Vec::len).sum::<usize>() as u64, sent);
        assert_eq!(verify_and_count_retained(&client, "orders").await, sent);
    });
    cluster.shut_down();
}
