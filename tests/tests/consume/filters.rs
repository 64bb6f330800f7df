//! Tags and SQL92: through the public client against real processes, from
//! memory and from disk.

use super::support::{DeliveryLog, accept_all, assign_all};
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, Message, Queue, Record};
use ringmq_schema::consume::{Fetch, FetchArgs, FetchQueue, TagFilter, TagFilterArgs};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_test_kit::messages::{send_bodies, send_messages, wait_for_topic};
use ringmq_test_kit::{Cluster, ServerProcess, WAIT_TIMEOUT, eventually, until};
use ringmq_tests::wire::WireClient;
use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

const MESSAGES: u64 = 6_000;
const REGIONS: [&str; 3] = ["eu", "us", "asia"];
/// `plumless` and `buckeroo` have the same CRC-32.
const TAGS: [&str; 4] = ["paid", "plumless", "buckeroo", "refunded"];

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

/// Checks that a pull consumer gets exactly the matching messages, each once and in queue order.
async fn check_pull(client: &Client, filter: Filter, matches: NumberPredicate) {
    let expected: BTreeSet<u64> = (0..MESSAGES).filter(|n| matches(*n)).collect();
    let mut consumer = assign_all(client, &["orders"], filter.clone()).await;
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
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(seen, expected, "{filter}");
}

/// Checks the filters on a broker that has all messages in memory, and again after a restart, from
/// disk. The first `push_filter_count` filters are also checked with a push consumer.
fn check_from_memory_and_disk(
    filters: &[(Filter, NumberPredicate)],
    push_filter_count: usize,
    after: impl Fn(&ServerProcess),
) {
    let cluster = Cluster::single().topic("orders", 4).start();
    let broker = cluster.first_broker();
    cluster.run(async |client| send_messages(&client, (0..MESSAGES).map(message)).await);
    for from_disk in [false, true] {
        if from_disk {
            broker.start();
        }
        cluster.run(async |client| {
            for (filter, matches) in filters {
                check_pull(&client, filter.clone(), *matches).await;
            }
            for (at, (filter, matches)) in filters.iter().take(push_filter_count).enumerate() {
                let group = format!("push-{from_disk}-{at}");
                check_push(&client, &group, filter.clone(), *matches).await;
            }
        });
        // Metrics are published once a second.
        after(broker);
        if from_disk {
            eventually("it was read", || broker.metric("ringmq_read_bytes_total") > 0.0);
        } else {
            assert!(broker.metric("ringmq_read_bytes_total") == 0.0, "all was in memory");
        }
        broker.stop();
    }
}

/// Checks that the listener of a push consumer gets exactly the matching messages.
async fn check_push(client: &Client, group: &str, filter: Filter, matches: NumberPredicate) {
    let seen = DeliveryLog::default();
    let numbers = || BTreeSet::from_iter(seen.map(message_number));
    let expected: BTreeSet<u64> = (0..MESSAGES).filter(|n| matches(*n)).collect();
    let builder = client.push_consumer(group).from(ConsumeFrom::First).subscribe("orders", filter);
    let consumer = builder.listen(seen.accepting()).await.unwrap();
    until("all come", async || numbers().len() >= expected.len()).await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    assert_eq!(numbers(), expected, "{group}");
}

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

#[test]
fn sql_selects_exactly() {
    let filters: Vec<(Filter, NumberPredicate)> =
        SQL_CASES.into_iter().map(|(sql, matches)| (Filter::sql(sql), matches)).collect();
    check_from_memory_and_disk(&filters, 2, |broker| {
        let counted = || broker.metric("ringmq_sql_left_out_records_total");
        eventually("they are counted", || counted() > MESSAGES as f64);
    });
}

#[test]
fn a_bad_expression_is_rejected_with_its_position() {
    let cluster = Cluster::builder().broker("filters").start();
    let mut connection = WireClient::connect(cluster.first_broker().address(), 0).unwrap();
    let topic = connection.create_topic("orders", 1).unwrap();
    let bad = "region = 'eu' AND amount > 'x'";
    let caret = format!("\n{}^", " ".repeat(27));

    // The client rejects the expression before it sends a request.
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        let queue = client.admin().topic_stats("orders").await.unwrap()[0].queue.clone();
        let push = client.push_consumer("g").subscribe("orders", Filter::sql(bad));
        let push = push.listen(accept_all).await.err().unwrap();
        let pull = client.pull_consumer("g");
        let subscribed = pull.clone().subscribe("orders", Filter::sql(bad)).build().await;
        let assigned = pull.assign(queue, Filter::sql(bad)).build().await;
        for error in [push, subscribed.err().unwrap(), assigned.err().unwrap()] {
            assert_eq!(error.kind(), ErrorKind::BadFilter);
            assert!(!error.is_retryable());
            let text = error.to_string();
            assert!(text.contains("byte 27") && text.ends_with(&format!("{bad}{caret}")), "{text}");
        }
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
    let text = response.error_message();
    assert!(text.ends_with(&format!("{bad}{caret}")), "{text}");

    // The command line rejects it as a usage error.
    cluster.cli("topic consume orders --sql").arg(bad).fails_with(2, &caret);
}

/// The broker enforces `max_filter_tags`, and the error names it wherever a filter is given.
#[test]
fn too_many_tags_are_rejected_on_every_path() {
    let cluster =
        Cluster::single().broker_flags(&["--max-filter-tags=3"]).topic("orders", 1).start();
    let tags = "a || b || c || d";
    let words = "4 tags, at most 3 are allowed (max_filter_tags)";
    cluster.run(async |client| {
        // The command line reads an empty topic without a request.
        send_bodies(&client, "orders", ["hello"]).await;
        let queue = client.admin().topic_stats("orders").await.unwrap()[0].queue.clone();
        let push = client.push_consumer("push").subscribe("orders", Filter::tags(tags));
        let push = push.listen(accept_all).await.err().unwrap();
        let pull = client.pull_consumer("pull").subscribe("orders", Filter::tags(tags));
        let pull = pull.build().await.err().unwrap();
        let simple = client.simple_consumer("simple").subscribe("orders", Filter::tags(tags));
        let simple = simple.build().await.err().unwrap();
        let assigned = client.pull_consumer("assigned").assign(queue.clone(), Filter::tags(tags));
        let mut assigned = assigned.build().await.unwrap();
        let polled = assigned.poll(WAIT_TIMEOUT).await.err().unwrap();
        let pulled = assigned.pull(&queue, 0, 1).await.err().unwrap();
        assigned.close(WAIT_TIMEOUT).await.unwrap();
        for error in [push, pull, simple, polled, pulled] {
            assert_eq!(error.kind(), ErrorKind::Invalid);
            assert!(error.to_string().contains(words), "{error}");
        }
    });
    for command in ["topic consume orders", "group pop g --topic orders"] {
        let output = cluster.cli(command).args(["--tags", tags]).output();
        assert!(output.code != Some(0) && output.stderr.contains(words), "{command}: {output:?}");
    }
    cluster.shut_down();
}

/// `topic consume --sql` prints the matching messages, even after many that do not match.
#[test]
fn the_command_line_filters_by_sql() {
    let cluster = Cluster::builder().broker("filters").topic("orders", 1).start();
    cluster.cli("topic produce orders --count 20000 -p kind=plain").eventually_succeeds();
    cluster.cli("topic produce orders --count 3 -p kind=rare").succeeds();
    let printed =
        cluster.cli("topic consume orders -f %o\\n --sql").arg("kind = 'rare'").succeeds();
    assert_eq!(printed.lines().count(), 3);
}
