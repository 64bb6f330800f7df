//! `docs/internals/guarantees.md`, "tags" and "SQL92": through the public client against real processes, from
//! memory and from disk.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, PullConsumer, Queue, Record, TopicSpec,
};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::{ServerProcess, WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::{TestCluster, wait_for_topic};
use ringmq_tests::wait::{eventually, until};
use ringmq_tests::wire::WireClient;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

const MESSAGES: u64 = 6_000;
const REGIONS: [&str; 3] = ["eu", "us", "asia"];
/// `plumless` and `buckeroo` have the same CRC-32.
const TAGS: [&str; 4] = ["paid", "plumless", "buckeroo", "refunded"];
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

type NumberPredicate = fn(u64) -> bool;

fn tag(n: u64) -> Option<&'static str> {
    TAGS.get((n % 5) as usize).copied()
}

fn region(n: u64) -> &'static str {
    REGIONS[(n % 3) as usize]
}

/// Message `n`; each seventh has no amount.
fn message(n: u64) -> Message {
    let body = format!("{n:08}{}", ".".repeat(1_000));
    let message = Message::new("orders", body).property("region", region(n));
    let message = message.property("n", n.to_string());
    let message = match n % 7 {
        0 => message,
        _ => message.property("amount", format!("{}.50", n % 100)),
    };
    match tag(n) {
        Some(tag) => message.tag(tag),
        None => message,
    }
}

fn message_number(record: &Record) -> u64 {
    std::str::from_utf8(&record.body()[..8]).unwrap().parse().unwrap()
}

const TAG_CASES: [(&str, NumberPredicate); 3] = [
    ("plumless", |n| tag(n) == Some("plumless")),
    ("paid || buckeroo", |n| matches!(tag(n), Some("paid" | "buckeroo"))),
    ("nobody", |_| false),
];

const SQL_CASES: [(&str, NumberPredicate); 8] = [
    ("region = 'eu' AND amount > 50", |n| n % 3 == 0 && n % 7 != 0 && n % 100 >= 50),
    ("amount NOT BETWEEN 10 AND 89.5", |n| n % 7 != 0 && (n % 100 < 10 || n % 100 >= 90)),
    ("amount IS NULL OR n = 1", |n| n % 7 == 0 || n == 1),
    ("TAGS = 'plumless'", |n| tag(n) == Some("plumless")),
    ("TAGS IN ('paid', 'buckeroo') AND NOT region STARTSWITH 'a'", |n| {
        matches!(tag(n), Some("paid" | "buckeroo")) && n % 3 != 2
    }),
    ("TAGS IS NULL AND region ENDSWITH 'u'", |n| tag(n).is_none() && n % 3 == 0),
    ("n CONTAINS '99'", |n| n.to_string().contains("99")),
    ("colour = 'red' AND colour <> 'red'", |_| false),
];

async fn fill_topic(client: &Client) {
    client.admin().create_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
    let producer = client.producer("filters").build().await.unwrap();
    for first in (0..MESSAGES).step_by(500) {
        let mut deliveries = Vec::new();
        for n in first..first + 500 {
            deliveries.push(producer.enqueue(message(n)).await.unwrap());
        }
        for delivery in deliveries {
            let _receipt = delivery.await.unwrap();
        }
    }
}

async fn assigned_consumer(client: &Client, filter: &Filter) -> PullConsumer {
    let mut builder = client.pull_consumer("filters").from(ConsumeFrom::First);
    for stat in client.admin().topic_stats("orders").await.unwrap() {
        builder = builder.assign(stat.queue, filter.clone());
    }
    builder.build().await.unwrap()
}

/// Checks that a pull consumer gets exactly the matching messages, each once and in queue order.
async fn check_pull(client: &Client, filter: Filter, matches: NumberPredicate) {
    let expected: BTreeSet<u64> = (0..MESSAGES).filter(|n| matches(*n)).collect();
    let mut consumer = assigned_consumer(client, &filter).await;
    let mut seen = BTreeSet::new();
    let mut last = BTreeMap::<Queue, u64>::new();
    let mut collect = |records: Vec<Record>| {
        for record in records {
            let n = message_number(&record);
            assert!(expected.contains(&n), "{filter}: {n} is not wanted");
            assert!(seen.insert(n), "{filter}: {n} came twice");
            let before = last.insert(record.queue().clone(), record.offset());
            assert!(before.is_none_or(|before| before < record.offset()), "{filter}: fifo");
        }
        seen.len()
    };
    let started = Instant::now();
    while collect(consumer.poll(Duration::from_millis(50)).await.unwrap()) < expected.len() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{filter}: not all came");
    }
    // One more poll must return nothing.
    collect(consumer.poll(Duration::from_millis(50)).await.unwrap());
    consumer.close(CLOSE_TIMEOUT).await.unwrap();
    assert_eq!(seen, expected, "{filter}");
}

/// Checks the filters on a broker that has all messages in memory, and again after a restart, from
/// disk. The first `push_filter_count` filters are also checked with a push consumer.
fn check_from_memory_and_disk(
    filters: &[(Filter, NumberPredicate)],
    push_filter_count: usize,
    after: impl Fn(&ServerProcess),
) {
    let directory = tempfile::tempdir().unwrap();
    let runtime = TestRuntime::new();
    let small = ["--segment-bytes", "1 MiB", "--unit-bytes", "256 KiB"];
    let mut cluster = TestCluster::without_brokers(directory.path(), &["filters-names"])
        .with_brokers(&["filters"], &small);
    for from_disk in [false, true] {
        if from_disk {
            cluster.restart(0);
        }
        let broker = cluster.broker();
        runtime.block_on(async {
            let client = cluster.connect().await;
            until("the broker registers", async || {
                !client.admin().brokers().await.unwrap().is_empty()
            })
            .await;
            if !from_disk {
                fill_topic(&client).await;
            }
            for (filter, matches) in filters {
                check_pull(&client, filter.clone(), *matches).await;
            }
            for (at, (filter, matches)) in filters.iter().take(push_filter_count).enumerate() {
                let group = format!("push-{from_disk}-{at}");
                check_push(&client, &group, filter.clone(), *matches).await;
            }
            client.shutdown(CLOSE_TIMEOUT).await.unwrap();
        });
        // Metrics are published once a second.
        after(broker);
        if from_disk {
            eventually("it was read", || broker.metric("ringmq_read_bytes_total") > 0.0);
        } else {
            assert!(broker.metric("ringmq_read_bytes_total") == 0.0, "all was in memory");
        }
        cluster.stop_broker(0);
    }
}

/// Checks that the listener of a push consumer gets exactly the matching messages.
async fn check_push(client: &Client, group: &str, filter: Filter, matches: NumberPredicate) {
    let seen = Arc::new(Mutex::new(BTreeSet::new()));
    let arrived = Arc::new(tokio::sync::Notify::new());
    let expected: BTreeSet<u64> = (0..MESSAGES).filter(|n| matches(*n)).collect();
    let sink = Arc::clone(&seen);
    let wake = Arc::clone(&arrived);
    let builder = client.push_consumer(group).from(ConsumeFrom::First).subscribe("orders", filter);
    let consumer = builder
        .listen(move |record| {
            sink.lock().unwrap().insert(message_number(&record));
            wake.notify_one();
            async { Ok::<_, String>(()) }
        })
        .await
        .unwrap();
    while seen.lock().unwrap().len() < expected.len() {
        tokio::time::timeout(WAIT_TIMEOUT, arrived.notified()).await.expect("all come");
    }
    consumer.close(CLOSE_TIMEOUT).await.unwrap();
    assert_eq!(*seen.lock().unwrap(), expected, "{group}");
}

/// `docs/internals/guarantees.md`, "tags".
#[test]
fn tags_are_exact() {
    assert_eq!(
        ringmq_schema::record::tag_hash("plumless"),
        ringmq_schema::record::tag_hash("buckeroo"),
        "the broker cannot tell them apart"
    );
    let filters: Vec<(Filter, NumberPredicate)> =
        TAG_CASES.into_iter().map(|(tags, matches)| (Filter::tags(tags), matches)).collect();
    check_from_memory_and_disk(&filters, 1, |_| {});
}

/// `docs/internals/guarantees.md`, "SQL92".
#[test]
fn sql_selects_exactly() {
    let filters: Vec<(Filter, NumberPredicate)> =
        SQL_CASES.into_iter().map(|(sql, matches)| (Filter::sql(sql), matches)).collect();
    check_from_memory_and_disk(&filters, 2, |broker| {
        let counted = || broker.metric("ringmq_sql_left_out_records_total");
        eventually("they are counted", || counted() > MESSAGES as f64);
    });
}

/// `docs/internals/guarantees.md`, "SQL92".
#[test]
fn a_bad_expression_is_rejected_with_its_position() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::without_brokers(directory.path(), &["filters-names"])
        .with_brokers(&["filters"], &[]);
    let address = cluster.namesrv();
    let broker = cluster.broker();
    let mut connection = WireClient::connect(broker.address(), 0).unwrap();
    let topic = connection.create_topic("orders", 1).unwrap();
    let bad = "region = 'eu' AND amount > 'x'";
    let caret = format!("\n{}^", " ".repeat(27));

    // The client rejects the expression before it sends a request.
    let runtime = TestRuntime::new();
    runtime.block_on(async {
        let client = cluster.connect().await;
        until("the topic is known", async || {
            client.admin().topic_stats("orders").await.is_ok_and(|stats| !stats.is_empty())
        })
        .await;
        let queue = client.admin().topic_stats("orders").await.unwrap()[0].queue.clone();
        let push = client.push_consumer("g").subscribe("orders", Filter::sql(bad));
        let push = push.listen(|_| async { Ok::<_, String>(()) }).await.err().unwrap();
        let pull = client.pull_consumer("g");
        let subscribed = pull.clone().subscribe("orders", Filter::sql(bad)).build().await;
        let assigned = pull.assign(queue, Filter::sql(bad)).build().await;
        for error in [push, subscribed.err().unwrap(), assigned.err().unwrap()] {
            assert_eq!(error.kind(), ErrorKind::BadFilter);
            assert!(!error.is_retryable());
            let text = error.to_string();
            assert!(text.contains("byte 27") && text.ends_with(&format!("{bad}{caret}")), "{text}");
        }
        client.shutdown(CLOSE_TIMEOUT).await.unwrap();
    });

    // The broker rejects it too, for clients that do not check.
    let shard = shard_of_queue(topic, 0, connection.shards);
    let response = connection.call(Opcode::Fetch, shard, &[], |fbb| {
        let sql = Some(fbb.create_string(bad));
        let filter = TagFilter::create(fbb, &TagFilterArgs { hashes: None, sql });
        let filters = Some(fbb.create_vector(&[filter]));
        let queues = Some(fbb.create_vector(&[FetchQueue::new(topic, 0, 0, 0, 1, 0)]));
        Fetch::create(fbb, &FetchArgs { queues, filters, ..FetchArgs::default() })
    });
    let response = response.unwrap();
    assert_eq!(response.status, Status::BadFilter);
    assert!(
        response.error_message().ends_with(&format!("{bad}{caret}")),
        "{}",
        response.error_message()
    );

    // The command line rejects it as a usage error.
    let args = ["--namesrv", &address, "topic", "consume", "orders", "--sql", bad];
    let output = std::process::Command::new(binary("ringmq")).args(args).output().unwrap();
    let errors = String::from_utf8(output.stderr).unwrap();
    assert_eq!(output.status.code(), Some(2), "{errors}");
    assert!(errors.contains(&caret), "{errors}");
}

/// The broker enforces `max_filter_tags`, and the error names it wherever a filter is given.
#[test]
fn too_many_tags_are_rejected_on_every_path() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &["--max-filter-tags=3"]);
    let tags = "a || b || c || d";
    let words = "4 tags, at most 3 are allowed (max_filter_tags)";
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        wait_for_topic(&client, "orders").await;
        // The command line reads an empty topic without a request.
        let producer = client.producer("shop").build().await.unwrap();
        let _receipt = producer.send(Message::new("orders", "hello")).await.unwrap();
        let queue = client.admin().topic_stats("orders").await.unwrap()[0].queue.clone();
        let push = client.push_consumer("push").subscribe("orders", Filter::tags(tags));
        let push = push.listen(|_| async { Ok::<_, String>(()) }).await.err().unwrap();
        let pull = client.pull_consumer("pull").subscribe("orders", Filter::tags(tags));
        let pull = pull.build().await.err().unwrap();
        let simple = client.simple_consumer("simple").subscribe("orders", Filter::tags(tags));
        let simple = simple.build().await.err().unwrap();
        let assigned = client.pull_consumer("assigned").assign(queue.clone(), Filter::tags(tags));
        let mut assigned = assigned.build().await.unwrap();
        let polled = assigned.poll(WAIT_TIMEOUT).await.err().unwrap();
        let pulled = assigned.pull(&queue, 0, 1).await.err().unwrap();
        assigned.close(CLOSE_TIMEOUT).await.unwrap();
        for error in [push, pull, simple, polled, pulled] {
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains(words), "{error}");
        }
    });
    let namesrv = cluster.namesrv();
    for command in
        [&["topic", "consume", "orders"][..], &["group", "pop", "g", "--topic", "orders"]]
    {
        let mut ringmq = std::process::Command::new(binary("ringmq"));
        let ringmq = ringmq.args(["--namesrv", &namesrv]).args(command).args(["--tags", tags]);
        let output = ringmq.output().unwrap();
        let errors = String::from_utf8(output.stderr).unwrap();
        assert!(!output.status.success() && errors.contains(words), "{command:?}: {errors}");
    }
    cluster.shut_down();
}

/// `topic consume --sql` prints the matching messages, even after many that do not match.
#[test]
fn the_command_line_filters_by_sql() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::without_brokers(directory.path(), &["filters-names"])
        .with_brokers(&["filters"], &[]);
    let address = cluster.namesrv();
    let broker = cluster.broker();
    let ringmq = |args: &[&str]| {
        let all = ["--namesrv", &address, "topic"].into_iter().chain(args.iter().copied());
        std::process::Command::new(binary("ringmq")).args(all).output().unwrap()
    };
    let mut connection = WireClient::connect(broker.address(), 0).unwrap();
    connection.create_topic("orders", 1).unwrap();
    let route = || ringmq(&["produce", "orders", "--count", "20000", "-p", "kind=plain"]);
    eventually("the topic is known", || route().status.success());
    assert!(ringmq(&["produce", "orders", "--count", "3", "-p", "kind=rare"]).status.success());
    let output = ringmq(&["consume", "orders", "--sql", "kind = 'rare'", "-f", "%o\\n"]);
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    assert_eq!(String::from_utf8(output.stdout).unwrap().lines().count(), 3);
}
