//! Runs the commands against the servers of `ringmq dev`, and `quickstart` as a whole.
#![cfg(target_os = "linux")]

mod clients;
mod operate;

use std::io::{BufRead as _, BufReader, Write as _};
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use crate::dev::{DevCluster, parse_json, ringmq, send_signal, temp_dir, wait_for_exit};
use crate::wait::{eventually_within, until_ok};
use rustix::process::Signal;

#[test]
fn topics_are_created_altered_and_deleted() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    assert!(dev.banner.contains("topic produce demo"), "commands to paste: {}", dev.banner);
    assert!(dev.banner.contains("\n  runtime "), "{}", dev.banner);

    dev.run_ok(&["topic", "create", "orders", "--queues", "3", "--retention", "2h"]);
    dev.run_ok(&["topic", "create", "orders", "--queues", "3", "--retention", "2h"]);
    assert_eq!(dev.exit_code(&["topic", "create", "orders", "--queues", "5"]), Some(1));
    assert_eq!(dev.exit_code(&["topic", "create", "bad name"]), Some(1));
    assert_eq!(dev.run_ok(&["topic", "ls"]), "TOPIC\norders\n");

    let described = parse_json(&dev.run_ok(&["topic", "describe", "orders", "-o", "json"]));
    assert_eq!(described["topic"][0]["write_queues"], 3);
    assert_eq!(described["topic"][0]["retention_ms"], 7_200_000);
    dev.run_ok(&["topic", "alter", "orders", "--flush", "async"]);
    let described = parse_json(&dev.run_ok(&["topic", "describe", "orders", "-o", "json"]));
    assert_eq!(described["topic"][0]["flush"], "async");
    assert_eq!(described["topic"][0]["retention_ms"], 7_200_000, "what was not named stays");

    let route = parse_json(&dev.run_ok(&["topic", "route", "orders", "-o", "json"]));
    assert_eq!(route["brokers"][0]["read_queues"], 3);
    let status = parse_json(&dev.run_ok(&["cluster", "status", "-o", "json"]));
    assert_eq!(status["brokers"][0]["state"], "ok");
    assert_eq!(status["brokers"][0]["topics"], 1);
    assert!(dev.run_ok(&["cluster", "brokers"]).contains("master"));

    let stderr = |arguments: &[&str]| String::from_utf8(dev.run(arguments).stderr).expect("text");
    let text = stderr(&["cluster", "drain", "nope"]);
    assert!(text.contains("cluster status` lists the brokers"), "{text}");
    assert!(stderr(&["group", "create", "g", "--max-attempts", "3"]).contains("created g"));
    assert!(stderr(&["group", "create", "g"]).contains("g exists already"));
    let text = stderr(&["group", "create", "g", "--max-attempts", "5"]);
    assert!(text.contains("group alter` changes them"), "{text}");
    // The line is `  broker       ADDRESS (N shards)`.
    let broker = dev.banner.lines().find_map(|line| line.trim().strip_prefix("broker "));
    let broker = broker.and_then(|line| line.split_whitespace().next()).expect("an address");
    let output = ringmq().args(["--namesrv", broker, "topic", "ls"]).output().expect("it runs");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("a name server?"), "{text}");

    assert_eq!(dev.exit_code(&["topic", "rm", "orders"]), Some(2), "nobody to ask, no --yes");
    dev.run_ok(&["topic", "rm", "orders", "--yes"]);
    assert_eq!(dev.run_ok(&["topic", "ls"]), "TOPIC\n");
    for missing in [&["topic", "describe", "orders"][..], &["topic", "route", "orders"]] {
        assert_eq!(dev.exit_code(missing), Some(3), "{missing:?}");
    }
    assert_eq!(dev.exit_code(&["topic", "consume", "orders"]), Some(3));
    // Only sending creates a topic.
    dev.run_ok(&["topic", "produce", "orders", "--count", "1"]);
    assert_eq!(dev.run_ok(&["topic", "ls"]), "TOPIC\norders\n");
    assert_eq!(dev.exit_code(&["group", "describe", "nobody"]), Some(3));
    dev.stop(Signal::INT);
}

#[test]
fn produced_lines_are_consumed() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "1"]);
    dev.produce_lines("t", "one\ntwo\n", &["--tag", "a", "--key", "k", "-p", "x=y"]);
    dev.produce_lines("t", "three", &["--tag", "b"]);
    assert_eq!(
        dev.run_ok(&["topic", "consume", "t", "-f", "%t %q %o %k %g %p %v\\n"]),
        "t 0 0 k a x=y one\nt 0 1 k a x=y two\nt 0 2  b  three\n"
    );
    assert_eq!(dev.run_ok(&["topic", "consume", "t", "--tags", "b"]), "three\n");
    assert_eq!(dev.run_ok(&["topic", "consume", "t", "--from", "1", "--count", "1"]), "two\n");
    assert_eq!(dev.run_ok(&["topic", "consume", "t", "--from", "last"]), "");
    assert_eq!(dev.run_ok(&["topic", "consume", "t", "--from", "-10m"]), "one\ntwo\nthree\n");
    let line = parse_json(&dev.run_ok(&["topic", "consume", "t", "--count", "1", "-o", "json"]));
    assert_eq!((&line["body"], &line["properties"]["x"]), (&"one".into(), &"y".into()));
    assert_eq!(dev.run_ok(&["group", "ls"]), "GROUP\n", "who only looks leaves no group behind");

    dev.run_ok(&["topic", "produce", "t", "--count", "5000", "--size", "100"]);
    assert_eq!(dev.run_ok(&["topic", "consume", "t"]).lines().count(), 5_003);
    let stats = parse_json(&dev.run_ok(&["topic", "stats", "t", "-o", "json"]));
    assert_eq!(stats["queues"][0]["max_offset"], 5_003);
    dev.stop(Signal::TERM);
}

/// A running `topic produce` that gets its input in pieces.
struct ProduceProcess {
    child: Child,
    stdin: std::process::ChildStdin,
}

impl ProduceProcess {
    fn start(dev: &DevCluster, topic: &str) -> ProduceProcess {
        let mut child = dev.spawn(&["topic", "produce", topic], Stdio::piped());
        let stdin = child.stdin.take().expect("it is piped");
        ProduceProcess { child, stdin }
    }

    fn write(&mut self, bytes: &[u8]) {
        self.stdin.write_all(bytes).expect("it reads");
    }

    /// Closes stdin. Returns the exit code and stderr.
    fn finish(self) -> (Option<i32>, String) {
        drop(self.stdin);
        let output = self.child.wait_with_output().expect("it is ours");
        (output.status.code(), String::from_utf8(output.stderr).expect("text"))
    }
}

/// Waits until a topic's only queue has this many messages.
fn wait_until_stored(dev: &DevCluster, topic: &str, messages: u64) {
    let stored =
        || parse_json(&dev.run_ok(&["topic", "stats", topic, "-o", "json"]))["queues"][0].clone();
    eventually_within(Duration::from_secs(30), &format!("{messages} messages"), || {
        let queue = stored();
        if queue["max_offset"] == messages { Ok(()) } else { Err(queue.to_string()) }
    });
}

#[test]
fn lines_split_across_reads_are_reassembled() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "1"]);
    let mut producer = ProduceProcess::start(&dev, "t");
    // The first line is acknowledged while the second one is incomplete.
    producer.write(b"one\nfirst half, ");
    wait_until_stored(&dev, "t", 1);
    producer.write(b"second half\n\n\xff\x00\xfe\n");
    producer.write(b"no newline");
    let (code, stderr) = producer.finish();
    assert_eq!(code, Some(0), "{stderr}");
    let consumed = dev.run(&["topic", "consume", "t", "-q"]).stdout;
    assert_eq!(consumed, b"one\nfirst half, second half\n\n\xff\x00\xfe\nno newline\n");

    // The error names a line that is too long, and the lines before it are stored.
    let mut producer = ProduceProcess::start(&dev, "t");
    let long = vec![b'x'; (4 << 20) + 1];
    producer.write(&[b"a\nb\n", &long[..]].concat());
    let (code, stderr) = producer.finish();
    assert_eq!(code, Some(1));
    assert!(stderr.contains("line 3: it has more than 4194304 bytes"), "{stderr}");
    assert!(stderr.contains("2 messages stored"), "{stderr}");
    wait_until_stored(&dev, "t", 7);

    // After an interrupt, complete lines are sent, and the incomplete one is not.
    let mut producer = ProduceProcess::start(&dev, "t");
    producer.write(b"c\nhalf a li");
    wait_until_stored(&dev, "t", 8);
    send_signal(&producer.child, Signal::INT);
    let code = wait_for_exit(&mut producer.child, Duration::from_secs(30));
    let stderr = producer.finish().1;
    assert_eq!(code, Some(1));
    assert!(stderr.contains("interrupted: 1 message stored"), "{stderr}");
    wait_until_stored(&dev, "t", 8);
    dev.stop(Signal::TERM);
}

#[test]
fn messages_are_found_by_key_and_by_both_ids() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "4"]);
    dev.produce_lines("t", "one\ntwo\n", &["--tag", "a", "--key", "k", "--key", "l"]);
    dev.produce_lines("t", "three\n", &["--key", "l"]);
    let find = ["message", "find", "--topic", "t", "--key"];
    let find_by_key = |key, more: &[&str]| dev.run_ok(&[&find[..], &[key], more].concat());
    let mut bodies: Vec<_> =
        find_by_key("k", &["-f", "%v\\n"]).lines().map(str::to_owned).collect();
    bodies.sort_unstable();
    assert_eq!(bodies, ["one", "two"]);
    assert_eq!(find_by_key("l", &["--max", "1", "-f", "%v\\n"]), "three\n", "the newest");
    assert_eq!(find_by_key("l", &["--from", "-10m"]).lines().count(), 4, "a title and three");
    let none = [&find[..], &["l", "--until", "-10m"]].concat();
    assert_eq!(dev.exit_code(&none), Some(3));
    assert_eq!(dev.exit_code(&[&find[..], &["nothing"]].concat()), Some(3));
    assert_eq!(dev.exit_code(&["message", "find", "--topic", "u", "--key", "k"]), Some(3));

    let found = parse_json(&find_by_key("l", &["-o", "json"]));
    assert_eq!(found["messages"].as_array().map(Vec::len), Some(3));
    let newest = &found["messages"][0];
    assert_eq!((&newest["body"], &newest["keys"][0]), (&"three".into(), &"l".into()));
    for id in ["message_id", "stored_id"] {
        let id = newest[id].as_str().expect("an id");
        for topic in [&[][..], &["--topic", "t"]] {
            let get = [&["message", "get", id], topic].concat();
            let message = parse_json(&dev.run_ok(&[&get[..], &["-o", "json"]].concat()));
            assert_eq!(&message["message"], newest);
            let text = dev.run_ok(&get);
            assert!(text.contains("body        three") && text.contains(id), "{text}");
            assert_eq!(dev.run_ok(&[&get[..], &["-f", "%v"]].concat()), "three");
        }
    }
    let unknown = "01934f00-0000-7000-8000-000000000001";
    assert_eq!(dev.exit_code(&["message", "get", unknown]), Some(3));
    assert_eq!(dev.exit_code(&["message", "get", "nobody/0000-0000000000000000"]), Some(3));
    assert_eq!(dev.exit_code(&["message", "get", "an id from elsewhere"]), Some(3));
    assert_eq!(dev.exit_code(&["message", "get", "0000-0000000000000000"]), Some(2));
    dev.stop(Signal::TERM);
}

#[test]
fn a_group_resumes_at_its_committed_offset_even_after_a_restart() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "2"]);
    dev.produce_lines("t", "one\ntwo\n", &["--group", "in-order"]);
    let consume = ["topic", "consume", "t", "--group", "readers"];
    assert_eq!(dev.run_ok(&consume), "one\ntwo\n");
    assert_eq!(dev.run_ok(&consume), "");
    dev.produce_lines("t", "three\n", &["--group", "in-order"]);
    let lag = parse_json(&dev.run_ok(&["group", "describe", "readers", "-o", "json"]));
    let queues = lag["queues"].as_array().expect("a list");
    let behind: u64 = queues.iter().filter_map(|queue| queue["lag_messages"].as_u64()).sum();
    assert_eq!(behind, 1);
    dev.stop(Signal::TERM);

    let dev = DevCluster::start(directory.path());
    assert_eq!(
        dev.run_ok(&["topic", "consume", "t", "-q"]),
        "one\ntwo\nthree\n",
        "all is still there"
    );
    assert_eq!(dev.run_ok(&consume), "three\n");
    assert_eq!(dev.run_ok(&["group", "ls"]), "GROUP\nreaders\n");
    assert_eq!(dev.exit_code(&["group", "rm", "readers"]), Some(2));
    dev.run_ok(&["group", "rm", "readers", "--yes"]);
    assert_eq!(dev.run_ok(&["group", "ls"]), "GROUP\n");
    dev.stop(Signal::INT);
}

#[test]
fn groups_have_settings_and_messages_are_resent() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["group", "create", "g", "--max-attempts", "3", "--retry-pauses", "10s,1m"]);
    assert_eq!(dev.exit_code(&["group", "create", "g", "--max-attempts", "4"]), Some(1));
    assert_eq!(dev.exit_code(&["group", "create", "g", "--retry-first", "1s"]), Some(2));
    let shown = dev.run_ok(&["group", "settings", "g"]);
    assert!(shown.contains("on") && shown.ends_with("3  10s or more  10s, 1m 0s\n"), "{shown}");
    dev.run_ok(&["group", "alter", "g", "--consume", "off"]);
    let group = parse_json(&dev.run_ok(&["group", "settings", "g", "-o", "json"]));
    let group = &group["group"][0];
    assert_eq!(group["consume_enabled"], false);
    assert_eq!((&group["max_attempts"], &group["retry_pauses_ms"][1]), (&3.into(), &60_000.into()));
    let growing = ["--retry-first", "1s", "--retry-longest", "1h", "--consume", "on"];
    let group = dev.run_ok(&[&["group", "alter", "g"], &growing[..], &["-o", "json"]].concat());
    let group = &parse_json(&group)["group"][0];
    assert_eq!(
        (&group["retry_first_ms"], &group["retry_factor_percent"]),
        (&1000.into(), &200.into())
    );
    assert_eq!(dev.exit_code(&["group", "alter", "nobody", "--consume", "on"]), Some(3));

    assert_eq!(dev.run_ok(&["dlq", "ls"]), "GROUP  MESSAGES  LAST\n");
    assert_eq!(dev.exit_code(&["dlq", "show", "g"]), Some(3));
    assert_eq!(dev.exit_code(&["dlq", "export", "g"]), Some(3));
    assert_eq!(dev.exit_code(&["dlq", "resend", "g"]), Some(2), "some, or --all");
    assert_eq!(dev.exit_code(&["dlq", "resend", "g", "--all"]), Some(3));

    dev.run_ok(&["topic", "create", "t", "--queues", "1"]);
    dev.produce_lines("t", "one\n", &["--tag", "a", "--key", "k"]);
    let first = parse_json(&dev.run_ok(&["topic", "consume", "t", "-o", "json"]));
    let id = first["message_id"].as_str().expect("an id");
    dev.run_ok(&["message", "resend", id]);
    let both = dev.run_ok(&["topic", "consume", "t", "-f", "%i %o %g %k %v\\n"]);
    assert_eq!(both, format!("{id} 0 a k one\n{id} 1 a k one\n"));
    assert_eq!(
        dev.exit_code(&["message", "resend", "01934f00-0000-7000-8000-000000000001"]),
        Some(3)
    );
    dev.stop(Signal::INT);
}

#[test]
fn groups_are_created_altered_and_reset_and_queues_printed() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["group", "create", "billing", "--max-attempts", "3", "--retry-pauses", "1s,5s"]);
    dev.run_ok(&["group", "create", "billing"]);
    assert_eq!(dev.exit_code(&["group", "create", "billing", "--max-attempts", "4"]), Some(1));
    dev.run_ok(&["group", "alter", "billing", "--consume", "off"]);
    dev.run_ok(&["group", "alter", "billing", "--consume", "on", "--max-attempts", "4"]);
    assert_eq!(dev.exit_code(&["group", "alter", "nobody", "--consume", "on"]), Some(3));
    assert_eq!(dev.exit_code(&["group", "create", "bad name"]), Some(1));
    assert_eq!(dev.run_ok(&["group", "ls"]), "GROUP\nbilling\n");

    dev.run_ok(&["topic", "create", "t", "--queues", "2"]);
    dev.produce_lines("t", "one\ntwo\nthree\n", &["--group", "in-order", "--tag", "a"]);
    let consume = ["topic", "consume", "t", "--group", "billing", "-f", "%q %v\\n"];
    let all = dev.run_ok(&consume);
    let queue = &all[..1];
    let bodies = |text: &str| text.lines().map(|line| line[2..].to_owned()).collect::<Vec<_>>();
    assert_eq!(bodies(&all), ["one", "two", "three"]);

    let print = ["message", "print", "--topic", "t", "--queue", queue];
    let print_with = |more: &[&str]| dev.run_ok(&[&print[..], more].concat());
    assert_eq!(print_with(&["-f", "%o %v\\n"]), "0 one\n1 two\n2 three\n");
    assert_eq!(print_with(&["--from", "1", "--count", "1", "-f", "%v\\n"]), "two\n");
    assert_eq!(print_with(&["--from", "last", "-f", "%v\\n"]), "");
    assert_eq!(print_with(&["--from", "-10m"]).lines().count(), 4, "a title and three");
    let printed = parse_json(&print_with(&["-o", "json"]));
    assert_eq!(printed["messages"][2]["body"], "three");
    assert_eq!(dev.exit_code(&["message", "print", "--topic", "t", "--queue", "9"]), Some(3));
    assert_eq!(dev.exit_code(&["message", "print", "--topic", "u", "--queue", "0"]), Some(3));
    assert_eq!(
        dev.run_ok(&["group", "ls"]),
        "GROUP\nbilling\n",
        "who only looks leaves none behind"
    );

    let reset = ["group", "reset", "billing", "--topic", "t", "--to"];
    let reset_to = |more: &[&str]| dev.run(&[&reset[..], more, &["--yes", "-o", "json"]].concat());
    let moves = |more: &[&str]| {
        let output = reset_to(more);
        assert_eq!(output.status.code(), Some(0), "{more:?}");
        parse_json(&String::from_utf8(output.stdout).expect("text"))["queues"].clone()
    };
    assert_eq!(
        dev.exit_code(&[&reset[..], &["first"]].concat()),
        Some(2),
        "nobody to ask, no --yes"
    );
    let preview =
        parse_json(&dev.run_ok(&[&reset[..], &["first", "--dry-run", "-o", "json"]].concat()));
    let rows = preview["queues"].as_array().expect("a list");
    let again: u64 = rows.iter().filter_map(|row| row["again_messages"].as_u64()).sum();
    assert_eq!(again, 3, "and nothing was changed: {preview}");
    let groups = parse_json(&dev.run_ok(&["group", "ls", "-o", "json"]));
    let group = &groups["groups"][0];
    assert_eq!((&group["topics"][0], &group["waiting_messages"]), (&"t".into(), &0.into()));
    assert!(dev.run_ok(&["group", "ls", "-o", "wide"]).contains('▁'), "a bar for each queue");
    let topics = parse_json(&dev.run_ok(&["topic", "ls", "-o", "json"]));
    assert_eq!(topics["topics"][0]["messages"], 3);
    assert!(dev.run_ok(&["topic", "ls", "-o", "wide"]).contains("SLOWEST GROUP"));
    let moved = moves(&["1", "--queue", queue]);
    assert_eq!((moved.as_array().map(Vec::len), &moved[0]["offset"]), (Some(1), &1.into()));
    let lag = parse_json(&dev.run_ok(&["group", "describe", "billing", "-o", "json"]));
    let queues = lag["queues"].as_array().expect("a list");
    let behind: u64 = queues.iter().filter_map(|queue| queue["lag_messages"].as_u64()).sum();
    assert_eq!((behind, &queues[0]["lag_is_at_least"]), (2, &false.into()));
    assert!(dev.run_ok(&["group", "describe", "billing", "-o", "wide"]).contains("COMMITTED AT"));
    assert_eq!(bodies(&dev.run_ok(&consume)), ["two", "three"]);
    assert_eq!(moves(&["first"]).as_array().map(Vec::len), Some(2));
    assert_eq!(bodies(&dev.run_ok(&consume)), ["one", "two", "three"]);
    assert_eq!(reset_to(&["first", "--queue", "9"]).status.code(), Some(3));
    assert_eq!(reset_to(&["first", "--broker", "nobody"]).status.code(), Some(3));
    assert_eq!(
        dev.exit_code(&["group", "reset", "nobody", "--topic", "t", "--to", "1", "--yes"]),
        Some(3)
    );
    let members = parse_json(&dev.run_ok(&["group", "members", "billing", "-o", "json"]));
    assert_eq!(members["members"].as_array().map(Vec::len), Some(0));
    dev.run_ok(&["group", "rm", "billing", "--yes"]);
    dev.stop(Signal::INT);
}

/// Fails every message of a topic in a group until there are this many dead letters.
pub(crate) fn dead_letter_all(dev: &DevCluster, group: &str, topic: &str, count: u64) {
    let runtime = tokio::runtime::Runtime::new().expect("threads can be made");
    runtime.block_on(async {
        let client = ringmq::Client::connect(&dev.namesrv).await.expect("it is there");
        let admin = client.admin();
        let consumer = client.push_consumer(group).subscribe(topic, ringmq::Filter::all());
        let consumer = consumer.from(ringmq::ConsumeFrom::First);
        let consumer = consumer.listen(async |_| Err::<(), _>("no money")).await.expect("it joins");
        until_ok("the dead letters are stored", async || {
            let stats = admin.topic_stats(&format!("%DLQ%{group}")).await.unwrap_or_default();
            let stored: u64 = stats.iter().map(|stat| stat.max_offset).sum();
            if stored >= count { Ok(()) } else { Err(format!("{stats:?}")) }
        })
        .await;
        consumer.close(Duration::from_secs(10)).await.expect("it leaves");
        client.shutdown(Duration::from_secs(10)).await.expect("it ends");
    });
}

#[test]
fn dead_letters_are_shown_exported_and_resent() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "1"]);
    dev.run_ok(&["group", "create", "g", "--max-attempts", "1"]);
    dev.produce_lines("t", "one\ntwo\nthree\n", &["--tag", "paid", "--key", "k"]);
    dead_letter_all(&dev, "g", "t", 3);
    let listed = dev.run_ok(&["dlq", "ls"]);
    assert!(
        listed.lines().nth(1).is_some_and(|line| line.starts_with("g             3  2")),
        "{listed}"
    );

    let shown = dev.run_ok(&["dlq", "show", "g", "-o", "wide"]);
    assert_eq!(shown.lines().count(), 4, "a title and three: {shown}");
    for (offset, body) in ["one", "two", "three"].iter().enumerate() {
        let mut lines = shown.lines();
        let line = lines.find(|line| line.ends_with(body)).expect("each is there");
        let origin = format!("/0@{offset} ");
        assert!(line.contains("no money") && line.contains(&origin), "{shown}");
    }
    assert_eq!(dev.run_ok(&["dlq", "show", "g", "--max", "1"]).lines().count(), 2);
    let dead_letters =
        parse_json(&dev.run_ok(&["dlq", "show", "g", "-o", "json"]))["messages"].clone();
    let by_body = |body: &str| {
        let mut all = dead_letters.as_array().expect("a list").iter();
        all.find(|dead_letter| dead_letter["body"] == body).expect("it is there").clone()
    };
    let id = by_body("two")["message_id"].as_str().expect("an id").to_owned();

    // Each message was delivered once. Showing it does not count as a delivery.
    let row = shown.lines().find(|line| line.ends_with("two")).expect("it is there");
    assert!(row.contains("/0@1         1  no money"), "{shown}");
    assert_eq!(by_body("two")["delivery_attempt"], 1);
    assert_eq!(dev.run_ok(&["topic", "consume", "%DLQ%g", "-f", "%a"]), "111");

    // Only the retention of a dead-letter topic can be changed.
    dev.run_ok(&["topic", "alter", "%DLQ%g", "--retention", "30d"]);
    let kept = parse_json(&dev.run_ok(&["topic", "describe", "%DLQ%g", "-o", "json"]));
    assert_eq!(kept["topic"][0]["retention_ms"], 30 * 86_400_000_u64);
    assert_eq!(dev.exit_code(&["topic", "alter", "%DLQ%g", "--permission", "read-write"]), Some(1));
    assert_eq!(dev.exit_code(&["topic", "create", "%DLQ%h"]), Some(1));

    // Resending one and then all leaves the dead letters in place.
    let resent = parse_json(&dev.run_ok(&["dlq", "resend", "g", &id, "-o", "json"]));
    assert_eq!((&resent["resent"]["messages"], &resent["schema"]), (&1.into(), &1.into()));
    let all = ["topic", "consume", "t", "-f", "%i %o %g %k %v\\n"];
    assert!(dev.run_ok(&all).ends_with(&format!("{id} 3 paid k two\n")), "as it was sent at first");
    dev.run_ok(&["dlq", "resend", "g", "--all"]);
    assert_eq!(dev.run_ok(&["topic", "consume", "t"]).lines().count(), 7);
    let unknown = "01934f00-0000-7000-8000-000000000001";
    assert_eq!(dev.exit_code(&["dlq", "resend", "g", &id, unknown]), Some(3), "all or none");
    assert_eq!(dev.run_ok(&["topic", "consume", "t"]).lines().count(), 7);

    let exported = dev.run_ok(&["dlq", "export", "g"]);
    let lines: Vec<serde_json::Value> = exported.lines().map(parse_json).collect();
    assert_eq!(lines.len(), 3);
    assert!(
        lines.iter().all(|line| line["schema"] == 1 && line["topic"] == "%DLQ%g"),
        "{exported}"
    );
    assert!(lines.iter().all(|line| line["delivery_attempt"] == 1), "{exported}");
    let file = directory.path().join("letters.jsonl");
    let path = file.to_str().expect("text");
    assert_eq!(dev.run_ok(&["dlq", "export", "g", "--file", path]), "");
    let written = std::fs::read_to_string(&file).expect("it was written");
    assert_eq!(written.lines().count(), 3);
    assert_eq!(
        dev.exit_code(&["dlq", "export", "g", "--file", path]),
        Some(1),
        "never over another"
    );
    // Deleting the dead-letter topic deletes the dead letters.
    dev.run_ok(&["topic", "rm", "%DLQ%g", "--yes"]);
    dev.stop(Signal::TERM);
}

#[test]
fn messages_are_popped_and_counted() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "1"]);
    dev.produce_lines("t", "one\ntwo\nthree\nfour\nfive\n", &[]);
    let pop = ["group", "pop", "g", "--topic", "t"];
    let pop_with = |more: &[&str]| dev.run_ok(&[&pop[..], more].concat());
    assert_eq!(pop_with(&["--ack"]), "one\n");
    assert_eq!(
        pop_with(&["--count", "2", "--invisible", "10m", "-f", "%q %o %a %v\\n"]),
        "0 1 1 two\n0 2 1 three\n"
    );
    let described = || parse_json(&dev.run_ok(&["group", "describe", "g", "-o", "json"]));
    let found = described();
    assert_eq!(found["schema"], 1);
    let counts = |row: &serde_json::Value| {
        ["lag_messages", "ready_messages", "in_flight_messages", "delayed_messages"]
            .map(|name| row[name].as_u64().expect("a number"))
    };
    assert_eq!(counts(&found["queues"][0]), [4, 2, 2, 0]);
    assert_eq!(counts(&found["total"]), [4, 2, 2, 0]);
    assert_eq!(found["total"]["retrying_messages"], 0);
    let table = dev.run_ok(&["group", "describe", "g"]);
    let titles: Vec<&str> = table
        .lines()
        .next()
        .expect("a title")
        .split("  ")
        .map(str::trim)
        .filter(|title| !title.is_empty())
        .collect();
    assert_eq!(
        titles,
        [
            "TOPIC",
            "BROKER",
            "QUEUE",
            "COMMITTED",
            "NEXT",
            "LAG",
            "READY",
            "IN FLIGHT",
            "DELAYED",
            "AGE",
            "OWNER"
        ]
    );
    assert_eq!(pop_with(&["--count", "9", "--ack", "--wait", "0s"]), "four\nfive\n");
    assert_eq!(counts(&described()["total"]), [2, 0, 2, 0]);
    assert_eq!(
        dev.exit_code(&[&pop[..], &["--invisible", "1s"]].concat()),
        Some(1),
        "at least 10 s"
    );
    assert_eq!(dev.exit_code(&[&pop[..], &["--from", "3"]].concat()), Some(2));
    assert_eq!(dev.exit_code(&["group", "pop", "g", "--topic", "nobody"]), Some(3));

    // A reset also affects pops. Without a topic, it resets all topics.
    dev.run_ok(&["group", "reset", "g", "--to", "first", "--yes"]);
    assert_eq!(counts(&described()["total"]), [5, 5, 0, 0]);
    assert_eq!(pop_with(&["--count", "9", "--ack", "-o", "json"]).lines().count(), 5);
    assert_eq!(
        dev.exit_code(&["group", "reset", "g", "--queue", "0", "--to", "first", "--yes"]),
        Some(2)
    );
    dev.stop(Signal::TERM);
}

#[test]
fn a_long_polling_pop_receives_only_what_it_prints() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--queues", "1"]);
    dev.run_ok(&["group", "create", "g", "--max-attempts", "1"]);
    let pop = ["group", "pop", "g", "--topic", "t", "--ack"];
    let waiting = ringmq()
        .args(["--namesrv", &dev.namesrv])
        .args(pop)
        .args(["--count", "10", "--wait", "30s"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    eventually_within(Duration::from_secs(30), "the group begins", || {
        let shown = dev.run_ok(&["group", "describe", "g"]);
        if shown.contains("t ") { Ok(()) } else { Err(shown) }
    });
    let sent: Vec<String> = (1..=200).map(|n| n.to_string()).collect();
    dev.produce_lines("t", &(sent.join("\n") + "\n"), &[]);
    let output = waiting.wait_with_output().expect("it ends");
    let mut printed = String::from_utf8(output.stdout).expect("text");
    printed += &dev.run_ok(&[&pop[..], &["--count", "1000", "--wait", "0s"]].concat());
    // A message that was received and not printed would have no attempt left.
    assert_eq!(printed.lines().collect::<Vec<_>>(), sent);

    // The first attempt is the last one here.
    dev.produce_lines("t", "one\n", &[]);
    let output = dev.run(&["group", "pop", "g", "--topic", "t"]);
    let stderr = String::from_utf8(output.stderr).expect("text");
    assert!(stderr.contains("1 message will go to the dead-letter topic after 30s"), "{stderr}");
    dev.stop(Signal::TERM);
}

#[test]
fn a_request_gets_the_reply_of_a_consumer() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "prices"]);
    let mut responder = ringmq()
        .args(["--namesrv", &dev.namesrv, "topic", "consume", "prices"])
        .args(["--from", "first", "--follow", "--count", "2", "--reply", "12 EUR"])
        .stdout(Stdio::piped())
        .spawn()
        .expect("it runs");
    assert_eq!(
        dev.run_ok(&["--timeout", "30s", "topic", "request", "prices", "a book"]),
        "12 EUR\n"
    );
    let json =
        dev.run_ok(&["--timeout", "30s", "-o", "json", "topic", "request", "prices", "a pen"]);
    assert!(json.contains("\"body\": \"12 EUR\""), "{json}");
    assert_eq!(wait_for_exit(&mut responder, Duration::from_secs(30)), Some(0));
    let timed_out = dev.run(&["--timeout", "300ms", "topic", "request", "prices", "a pin"]);
    let stderr = String::from_utf8_lossy(&timed_out.stderr);
    assert_eq!(timed_out.status.code(), Some(5), "{stderr}");
    assert!(stderr.contains("no consumer replied"), "{stderr}");
    dev.stop(Signal::INT);
}

#[test]
fn a_delayed_message_is_recalled_once() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "t", "--type", "delay"]);
    dev.produce_lines("t", "later\n", &["--delay", "1h"]);
    let waiting = parse_json(&dev.run_ok(&["timer", "ls", "-o", "json"]));
    let handle = waiting["timers"][0]["handle"].as_str().expect("a handle");
    dev.run_ok(&["timer", "recall", handle]);
    let again = dev.run(&["timer", "recall", handle]);
    assert_eq!(again.status.code(), Some(3));
    let stderr = String::from_utf8(again.stderr).expect("text");
    assert!(stderr.contains("timer ls`") && !stderr.contains("topic ls"), "{stderr}");
    dev.stop(Signal::TERM);
}

#[test]
fn windows_text_is_sent_without_bom_and_carriage_returns() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    let file = directory.path().join("list.txt");
    let path = file.to_str().expect("text");
    let sent = |topic: &str, text: &[u8], more: &[&str]| {
        std::fs::write(&file, text).expect("there is room");
        dev.run_ok(&["topic", "create", topic, "--queues", "1"]);
        let output = dev.run(&[&["topic", "produce", topic, "--file", path], more].concat());
        assert_eq!(output.status.code(), Some(0));
        let notes = String::from_utf8(output.stderr).expect("text");
        (dev.run_ok(&["topic", "consume", topic]), notes.contains("left out"))
    };
    let windows = "\u{feff}caf\u{e9}\r\ntwo\r\n".as_bytes();
    assert_eq!(sent("plain", windows, &[]), ("caf\u{e9}\ntwo\n".to_owned(), true));
    assert_eq!(sent("raw", windows, &["--raw"]).0.as_bytes(), windows);
    // If one line has no carriage return, the others belong to the text.
    assert_eq!(sent("mixed", b"one\r\ntwo\n", &[]), ("one\r\ntwo\n".to_owned(), false));

    std::fs::write(&file, b"\xff\xfeo\0n\0e\0\n\0").expect("there is room");
    let output = dev.run(&["topic", "produce", "plain", "--file", path]);
    assert_eq!(output.status.code(), Some(1));
    assert!(String::from_utf8_lossy(&output.stderr).contains("UTF-16"));
    dev.stop(Signal::TERM);
}

#[test]
fn the_commands_that_dev_prints_work_as_printed() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    let commands = dev.banner.lines().skip_while(|line| *line != "In another terminal:").skip(1);
    let commands: Vec<&str> = commands.take_while(|line| !line.is_empty()).collect();
    assert_eq!(commands.len(), 3, "{}", dev.banner);
    let shell = |command: &str| {
        let output = Command::new("sh").args(["-c", command]).current_dir("/").output();
        let output = output.expect("there is a shell");
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert_eq!(output.status.code(), Some(0), "{command}: {stderr}");
        String::from_utf8(output.stdout).expect("text")
    };
    let printed: Vec<String> = commands.into_iter().map(shell).collect();
    assert!(printed[0].contains("demo"), "{}", printed[0]);
    assert_eq!(printed[1..], ["", "hello\n"]);
    dev.stop(Signal::TERM);
}

#[test]
fn a_command_waits_for_the_cluster_that_is_about_to_start() {
    let directory = temp_dir();
    // This port was free a moment ago.
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let namesrv = listener.local_addr().expect("an address");
    drop(listener);
    let mut command = ringmq()
        .args(["--namesrv", &namesrv.to_string(), "--timeout", "30s", "topic", "create", "early"])
        .spawn()
        .expect("it runs");
    let dev = DevCluster::start_at(directory.path(), namesrv.port());
    assert_eq!(wait_for_exit(&mut command, Duration::from_secs(40)), Some(0));
    assert_eq!(dev.run_ok(&["topic", "ls"]), "TOPIC\nearly\n");
    dev.stop(Signal::TERM);
}

#[test]
fn a_second_dev_on_the_same_data_or_port_fails() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    let (_, taken) = dev.namesrv.split_once(':').expect("a port");
    for (port, named) in [("0", "ringmq-data"), (taken, "--namesrv-port")] {
        let output = ringmq()
            .args(["dev", "--namesrv-port", port, "--broker-port", "0", "--http-port", "0"])
            .current_dir(directory.path())
            .output()
            .expect("the binary runs");
        assert_eq!(output.status.code(), Some(1));
        let stderr = String::from_utf8_lossy(&output.stderr);
        assert!(stderr.contains(named), "{named}: {stderr}");
    }
    dev.stop(Signal::INT);
}

#[test]
fn a_gateway_port_in_use_causes_only_a_warning() {
    assert_warns_of_used_port("--gateway-port", "RocketMQ, MQTT and JMS clients cannot connect");
    assert_warns_of_used_port("--grpc-port", "RocketMQ's gRPC clients cannot connect");
    assert_warns_of_used_port("--mqtt-port", "MQTT clients cannot connect");
    assert_warns_of_used_port("--http-api-port", "HTTP clients cannot connect");
    assert_warns_of_used_port("--amqp-port", "JMS clients cannot connect");
}

/// Asserts that `dev` starts, with a warning, although the port of this option is in use.
fn assert_warns_of_used_port(option: &str, warning: &str) {
    let directory = temp_dir();
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = listener.local_addr().expect("an address").port().to_string();
    let mut child = ringmq()
        .args(["dev", "--namesrv-port", "0", "--broker-port", "0", "--http-port", "0"])
        .args([option, &taken])
        .current_dir(directory.path())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let mut banner = BufReader::new(child.stdout.take().expect("it is piped")).lines();
    assert!(banner.any(|line| line.expect("text").contains("Ctrl-C stops")));
    send_signal(&child, Signal::TERM);
    assert_eq!(wait_for_exit(&mut child, Duration::from_secs(30)), Some(0));
    let mut warned = String::new();
    let mut stderr = child.stderr.take().expect("it is piped");
    std::io::Read::read_to_string(&mut stderr, &mut warned).expect("text");
    assert!(warned.contains(warning), "{warned}");
    assert!(warned.contains(&taken) && warned.contains(option), "{warned}");
}

#[test]
fn quickstart_checks_everything_and_cleans_up() {
    let directory = temp_dir();
    let output = ringmq()
        .args(["quickstart", "--count", "5000", "--queues", "4", "--in-flight", "8"])
        .args(["--calm", "1s", "--dir"])
        .arg(directory.path())
        .output()
        .expect("the binary runs");
    let stdout = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    assert_eq!(output.status.code(), Some(0), "{stderr}");
    for part in [
        "messages/s",
        "p99.99",
        "end to end",
        "percentile",
        "full speed: 5 000 acknowledged, 5 000 received: nothing lost",
        "1 000/s: ",
    ] {
        assert!(stdout.contains(part), "{part}: {stdout}");
    }
    assert_eq!(std::fs::read_dir(directory.path()).expect("it is there").count(), 0);
}

#[test]
fn an_interrupted_quickstart_cleans_up() {
    let directory = temp_dir();
    let mut child = ringmq()
        .args(["quickstart", "--count", "8000000", "--size", "64", "--dir"])
        .arg(directory.path())
        .stderr(Stdio::piped())
        .spawn()
        .expect("the binary runs");
    let mut lines = BufReader::new(child.stderr.take().expect("it is piped")).lines();
    let sending = lines.any(|line| line.expect("text").contains("receives and checks"));
    assert!(sending, "it says when the messages go");
    send_signal(&child, Signal::INT);
    assert_eq!(wait_for_exit(&mut child, Duration::from_secs(60)), Some(1));
    assert_eq!(std::fs::read_dir(directory.path()).expect("it is there").count(), 0);
}
