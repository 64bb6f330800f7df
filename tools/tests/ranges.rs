//! `topic consume --last`, `--until` and `--queue`, and the queues in `topic describe`.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A failure here fails the test.

use std::io::{BufRead as _, BufReader};
use std::process::Stdio;
use std::time::{Duration, SystemTime};

use ringmq::{Client, Message, Queue};
use rustix::process::Signal;
use serde_json::{Value, json};

use crate::dev::{
    DevCluster, expect_exit, parse_json, ringmq, seeded_random, send_signal, split_args, temp_dir,
    wait_for_exit,
};
use crate::servers::ServerProcess;
use crate::wait::{eventually, eventually_within};

const MESSAGES: usize = 120;

/// Sends numbered messages one by one to random queues of `t`, whose fourth queue stays empty.
/// Every tenth has the tag `rare`. Returns the queue of each.
fn fill_topic(dev: &DevCluster) -> Vec<usize> {
    dev.run_ok(&split_args("topic create t --queues 4 --flush async"));
    let mut next = seeded_random(4);
    let queues: Vec<usize> = (0..MESSAGES).map(|_| next(6).saturating_sub(3)).collect();
    tokio::runtime::Runtime::new().unwrap().block_on(async {
        let client = Client::connect(&dev.namesrv).await.unwrap();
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
        client.shutdown(Duration::from_secs(10)).await.unwrap();
    });
    // ASYNC acknowledges a message before consumers can read it.
    eventually("all messages can be read", || consume_numbers(dev, "").len() == MESSAGES);
    queues
}

fn consume_numbers(dev: &DevCluster, options: &str) -> Vec<usize> {
    let printed = dev.run_ok(&split_args(&format!("topic consume t {options}")));
    printed.lines().map(|line| line.parse().unwrap()).collect()
}

fn sorted(mut numbers: Vec<usize>) -> Vec<usize> {
    numbers.sort_unstable();
    numbers
}

#[test]
fn last_until_and_queue_select_exactly_their_messages() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    let queues = fill_topic(&dev);
    let all: Vec<usize> = (0..MESSAGES).collect();
    let in_queue = |queue| all.iter().copied().filter(|n| queues[*n] == queue).collect::<Vec<_>>();
    for count in [0, 1, 5, 70, MESSAGES + 1] {
        assert_eq!(
            consume_numbers(&dev, &format!("--last {count}")),
            all[MESSAGES.saturating_sub(count)..]
        );
    }
    assert_eq!(consume_numbers(&dev, "--last 3 --tags rare"), [90, 100, 110]);
    assert_eq!(consume_numbers(&dev, "--last 99 --sql TAGS='rare'").len(), 12);
    assert_eq!(consume_numbers(&dev, "--last 3 --tags none"), [0; 0]);

    assert_eq!(consume_numbers(&dev, "--queue 1"), in_queue(1));
    assert_eq!(
        sorted(consume_numbers(&dev, "--queue 1,2 --queue 3")),
        sorted([in_queue(1), in_queue(2)].concat())
    );
    assert_eq!(
        consume_numbers(&dev, "--queue 0 --broker broker-a --from 2 --until 5"),
        in_queue(0)[2..5]
    );
    assert_eq!(consume_numbers(&dev, "--queue 2 --last 2"), in_queue(2)[in_queue(2).len() - 2..]);

    let times = dev.run_ok(&["topic", "consume", "t", "--last", "120", "-f", "%T\\n"]);
    let times: Vec<&str> = times.lines().collect();
    let from = times[30];
    let until = times[50];
    assert_eq!(
        sorted(consume_numbers(&dev, &format!("--from {from} --until {until}"))),
        all[30..50]
    );
    assert_eq!(consume_numbers(&dev, &format!("--last 2 --until {until}")), [48, 49]);
    assert_eq!(sorted(consume_numbers(&dev, &format!("--tags rare --until {from}"))), [0, 10, 20]);
    assert_eq!(consume_numbers(&dev, "--until -1h"), [0; 0]);
    // A group commits no further than it printed.
    assert_eq!(sorted(consume_numbers(&dev, &format!("--group g --until {until}"))), all[..50]);
    assert_eq!(sorted(consume_numbers(&dev, "--group g")), all[50..]);

    for (options, code, expected) in [
        ("--queue 4", 3, "has no queue 4"),
        ("--broker other", 3, "has no queue on other"),
        ("--from -1m --until -1h", 2, "--until is before --from"),
        ("--last 1 --group g", 2, "--group"),
        ("--until 5 --follow", 2, "--follow"),
        ("--from 1", 0, "each of 4 queues"),
    ] {
        let text = expect_exit(&dev.run(&split_args(&format!("topic consume t {options}"))), code);
        assert!(text.contains(expected), "{options}: {text}");
    }
}

#[test]
fn following_continues_after_the_last_messages() {
    let directory = temp_dir();
    let dev = DevCluster::start_small(directory.path());
    for (topic, more) in [("t", ""), ("u", "--queue 0")] {
        dev.run_ok(&["topic", "create", topic, "--queues", "1"]);
        dev.produce_lines(topic, "1\n2\n3\n", &[]);
        let command = format!("--namesrv {} topic consume {topic} {more}", dev.namesrv);
        let mut command_line = ringmq();
        command_line.args(split_args(&command)).args(split_args("--last 2 --follow"));
        let mut child = command_line.stdout(Stdio::piped()).spawn().unwrap();
        let mut lines = BufReader::new(child.stdout.take().unwrap()).lines().map(Result::unwrap);
        let mut printed: Vec<String> = lines.by_ref().take(2).collect();
        dev.produce_lines(topic, "4\n", &[]);
        printed.extend(lines.next());
        send_signal(&child, Signal::INT);
        printed.extend(lines);
        assert_eq!(wait_for_exit(&mut child, Duration::from_secs(30)), Some(0));
        assert_eq!(printed, ["2", "3", "4"]);
    }
}

#[test]
fn describe_shows_what_is_stored_what_is_estimated_and_what_is_unknown() {
    let dir = temp_dir();
    let namesrv =
        ServerProcess::start(&split_args("namesrv --listen=127.0.0.1:0 --http-listen=off"));
    let start = |name: &str| {
        let data = dir.path().join(name);
        let flags = format!(
            "broker --namesrv={} --broker={name} --port=0 --http-listen=off --shards=1 --cores=1 \
             --segment-bytes=2MiB --zero-ahead-bytes=0 --disk-free-bytes=64MiB",
            namesrv.1
        );
        ServerProcess::start(
            &[&split_args(&flags)[..], &["--data-dir", data.to_str().unwrap()]].concat(),
        )
    };
    let _a = start("a");
    let b = start("b");
    let run = |line: &str| {
        ringmq().args(["--namesrv", &namesrv.1]).args(split_args(line)).output().unwrap()
    };
    let wait_for_json = |line: &str, condition: &dyn Fn(&Value) -> bool| {
        eventually_within(Duration::from_secs(90), line, || {
            let output = run(&format!("{line} -o json"));
            let value = serde_json::from_slice(&output.stdout).unwrap_or_default();
            if condition(&value) { Ok(value) } else { Err(format!("{output:?}")) }
        })
    };
    let printed = |line: &str| String::from_utf8(run(line).stdout).unwrap();
    wait_for_json("cluster brokers", &|value| value["brokers"][1].is_object());
    expect_exit(&run("topic create t --queues 1"), 0);
    expect_exit(&run("topic produce t --count 10 --size 100"), 0);
    let described = parse_json(&printed("topic describe t -o json"));
    let queues = &described["queues"];
    let total = &described["total"];
    let sum = |key: &str| queues[0][key].as_u64().unwrap() + queues[1][key].as_u64().unwrap();
    assert_eq!((sum("max_offset"), sum("messages"), sum("min_offset")), (10, 10, 0));
    assert!(sum("bytes") >= 1_000);
    let exact = json!({ "messages": 10, "bytes": sum("bytes"), "bytes_estimated": false, "at_least": false });
    assert_eq!(*total, exact);
    assert!(expect_exit(&run("topic consume t --queue 0"), 2).contains("--broker"));

    expect_exit(&run("topic create small --queues 1 --broker a --retention-bytes 2MiB"), 0);
    // 60 lines of 100 kB that cannot be compressed.
    let mut next = seeded_random(5);
    let file = dir.path().join("lines");
    let byte = |at: usize| if at.is_multiple_of(100_000) { b'\n' } else { 32 + next(224) as u8 };
    std::fs::write(&file, (1..=6_000_000).map(byte).collect::<Vec<u8>>()).unwrap();
    expect_exit(&run(&format!("topic produce small --file {}", file.display())), 0);
    let shrunk = wait_for_json("topic describe small", &|it| {
        it["queues"][0]["min_offset"].as_u64() > Some(0)
    });
    assert_eq!(shrunk["total"]["bytes_estimated"], true);
    assert!(printed("topic describe small").contains("~ marks an estimate"));
    assert_eq!(printed("topic consume small --last 99 -f %o,").rsplit(',').nth(1), Some("59"));

    drop(b);
    let partial = wait_for_json("topic describe t", &|value| value["brokers_away"][0] == "b");
    let unknown = &partial["queues"][1];
    assert!(unknown["broker"] == "b" && unknown["messages"].is_null(), "{partial}");
    assert_eq!(partial["total"]["at_least"], true);
    assert_eq!(partial["total"]["messages"], queues[0]["messages"]);
    let text = printed("topic describe t");
    assert!(text.contains("unknown") && text.contains("\nat least "), "{text}");
    assert!(expect_exit(&run("topic consume t --broker b"), 5).contains("b is offline"));
}
