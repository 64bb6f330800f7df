//! `topic consume --last`, `--until` and `--queue`, and the queues in `topic describe`.

use std::time::{Duration, SystemTime};

use ringmq::{Message, Queue};
use ringmq_test_kit::{Cluster, Signal, eventually};
use serde_json::json;

use crate::support::{VersionedJson as _, seeded_random, start_cluster, stop_cleanly};

const MESSAGES: usize = 120;

/// Sends numbered messages one by one to random queues of `t`, whose fourth queue stays empty.
/// Every tenth has the tag `rare`. Returns the queue of each.
fn fill_topic(cluster: &Cluster) -> Vec<usize> {
    cluster.cli("topic create t --queues 4 --flush async").succeeds();
    let mut next = seeded_random(4);
    let queues: Vec<usize> = (0..MESSAGES).map(|_| next(6).saturating_sub(3)).collect();
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for (n, queue) in queues.iter().enumerate() {
            let message = Message::new("t", n.to_string());
            let message = message.tag(if n.is_multiple_of(10) { "rare" } else { "usual" });
            let queue = Queue::new("t", "broker-a", *queue as u32);
            let _receipt = producer.send(message.queue(queue)).await.unwrap();
            // Waits so that each message gets a distinct store timestamp.
            let stored = SystemTime::now();
            while stored.elapsed().is_ok_and(|since| since < Duration::from_millis(2)) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        }
    });
    // ASYNC acknowledges a message before consumers can read it.
    eventually("all messages can be read", || consume_numbers(cluster, "").len() == MESSAGES);
    queues
}

fn consume_numbers(cluster: &Cluster, options: &str) -> Vec<usize> {
    let printed = cluster.cli(&format!("topic consume t {options}")).succeeds();
    printed.lines().map(|line| line.parse().unwrap()).collect()
}

fn sorted(mut numbers: Vec<usize>) -> Vec<usize> {
    numbers.sort_unstable();
    numbers
}

#[test]
fn last_until_and_queue_select_exactly_their_messages() {
    let cluster = start_cluster();
    let queues = fill_topic(&cluster);
    let all: Vec<usize> = (0..MESSAGES).collect();
    let in_queue = |queue| all.iter().copied().filter(|n| queues[*n] == queue).collect::<Vec<_>>();
    for count in [0, 1, 5, 70, MESSAGES + 1] {
        assert_eq!(
            consume_numbers(&cluster, &format!("--last {count}")),
            all[MESSAGES.saturating_sub(count)..]
        );
    }
    assert_eq!(consume_numbers(&cluster, "--last 3 --tags rare"), [90, 100, 110]);
    assert_eq!(consume_numbers(&cluster, "--last 99 --sql TAGS='rare'").len(), 12);
    assert_eq!(consume_numbers(&cluster, "--last 3 --tags none"), [0; 0]);

    assert_eq!(consume_numbers(&cluster, "--queue 1"), in_queue(1));
    assert_eq!(
        sorted(consume_numbers(&cluster, "--queue 1,2 --queue 3")),
        sorted([in_queue(1), in_queue(2)].concat())
    );
    assert_eq!(
        consume_numbers(&cluster, "--queue 0 --broker broker-a --from 2 --until 5"),
        in_queue(0)[2..5]
    );
    assert_eq!(
        consume_numbers(&cluster, "--queue 2 --last 2"),
        in_queue(2)[in_queue(2).len() - 2..]
    );

    let times = cluster.cli("topic consume t --last 120 -f %T\\n").succeeds();
    let times: Vec<&str> = times.lines().collect();
    let from = times[30];
    let until = times[50];
    assert_eq!(
        sorted(consume_numbers(&cluster, &format!("--from {from} --until {until}"))),
        all[30..50]
    );
    assert_eq!(consume_numbers(&cluster, &format!("--last 2 --until {until}")), [48, 49]);
    assert_eq!(
        sorted(consume_numbers(&cluster, &format!("--tags rare --until {from}"))),
        [0, 10, 20]
    );
    assert_eq!(consume_numbers(&cluster, "--until -1h"), [0; 0]);
    // A group commits no further than it printed.
    assert_eq!(sorted(consume_numbers(&cluster, &format!("--group g --until {until}"))), all[..50]);
    assert_eq!(sorted(consume_numbers(&cluster, "--group g")), all[50..]);

    for (options, code, expected) in [
        ("--queue 4", 3, "has no queue 4"),
        ("--broker other", 3, "has no queue on other"),
        ("--from -1m --until -1h", 2, "--until is before --from"),
        ("--last 1 --group g", 2, "--group"),
        ("--until 5 --follow", 2, "--follow"),
        ("--from 1", 0, "each of 4 queues"),
    ] {
        cluster.cli(&format!("topic consume t {options}")).fails_with(code, expected);
    }
}

#[test]
fn following_continues_after_the_last_messages() {
    let cluster = start_cluster();
    for (topic, more) in [("t", ""), ("u", "--queue 0")] {
        cluster.cli("topic create").args([topic, "--queues", "1"]).succeeds();
        cluster.cli("topic produce").arg(topic).stdin("1\n2\n3\n").succeeds();
        let following =
            cluster.cli(&format!("topic consume {topic} {more} --last 2 --follow")).spawn();
        let wait_for_lines =
            |count| eventually("lines are printed", || following.stdout().lines().count() >= count);
        wait_for_lines(2);
        cluster.cli("topic produce").arg(topic).stdin("4\n").succeeds();
        wait_for_lines(3);
        stop_cleanly(&following, Signal::INT);
        assert_eq!(following.read_stdout_to_end(), "2\n3\n4\n");
    }
}

#[test]
fn describe_shows_what_is_stored_what_is_estimated_and_what_is_unknown() {
    let flags = ["--shards=1", "--segment-bytes=2MiB"];
    let cluster = Cluster::builder().brokers(&["a", "b"]).broker_flags(&flags).start();
    cluster.cli("topic create t --queues 1").exits_with(0);
    cluster.cli("topic produce t --count 10 --size 100").exits_with(0);
    let described = cluster.cli("topic describe t").document();
    let queues = &described["queues"];
    let total = &described["total"];
    let sum = |key: &str| queues[0][key].as_u64().unwrap() + queues[1][key].as_u64().unwrap();
    assert_eq!((sum("max_offset"), sum("messages"), sum("min_offset")), (10, 10, 0));
    assert!(sum("bytes") >= 1_000);
    let exact = json!({ "messages": 10, "bytes": sum("bytes"), "bytes_estimated": false, "at_least": false });
    assert_eq!(*total, exact);
    cluster.cli("topic consume t --queue 0").fails_with(2, "--broker");

    cluster.cli("topic create small --queues 1 --broker a --retention-bytes 2MiB").exits_with(0);
    // 60 lines of 100 kB that cannot be compressed.
    let mut next = seeded_random(5);
    let file = cluster.directory().join("lines");
    let byte = |at: usize| if at.is_multiple_of(100_000) { b'\n' } else { 32 + next(224) as u8 };
    std::fs::write(&file, (1..=6_000_000).map(byte).collect::<Vec<u8>>()).unwrap();
    cluster.cli(&format!("topic produce small --file {}", file.display())).exits_with(0);
    let shrunk = cluster
        .cli("topic describe small")
        .eventually_json(|it| it["queues"][0]["min_offset"].as_u64() > Some(0));
    assert_eq!(shrunk["total"]["bytes_estimated"], true);
    assert!(cluster.cli("topic describe small").succeeds().contains("~ marks an estimate"));
    assert_eq!(
        cluster.cli("topic consume small --last 99 -f %o,").succeeds().rsplit(',').nth(1),
        Some("59")
    );

    cluster.broker("b").kill();
    let partial =
        cluster.cli("topic describe t").eventually_json(|value| value["brokers_away"][0] == "b");
    let unknown = &partial["queues"][1];
    assert!(unknown["broker"] == "b" && unknown["messages"].is_null(), "{partial}");
    assert_eq!(partial["total"]["at_least"], true);
    assert_eq!(partial["total"]["messages"], queues[0]["messages"]);
    let text = cluster.cli("topic describe t").succeeds();
    assert!(text.contains("unknown") && text.contains("\nat least "), "{text}");
    cluster.cli("topic consume t --broker b").fails_with(5, "b is offline");
}
