//! Runs the commands against a cluster, and `dev` and `quickstart` as a whole.

mod clients;
mod operate;

use std::io::Write as _;
use std::net::TcpListener;
use std::process::{Child, Stdio};

use ringmq_test_kit::{CliCommand, Cluster, Signal, WAIT_TIMEOUT, until_ok};

use crate::support::{
    VersionedJson as _, dev_command, dev_namesrv, finish_with, parse_json, send_signal,
    spawn_piped, start_cluster, start_cluster_with_topic, start_dev, stop_cleanly, temp_dir,
    wait_for_exit,
};

#[test]
fn topics_are_created_altered_and_deleted() {
    let cluster = start_cluster();
    cluster.cli("topic create orders --queues 3 --retention 2h").succeeds();
    cluster.cli("topic create orders --queues 3 --retention 2h").succeeds();
    cluster.cli("topic create orders --queues 5").exits_with(1);
    cluster.cli("topic create").arg("bad name").exits_with(1);
    assert_eq!(cluster.cli("topic ls").succeeds(), "TOPIC\norders\n");

    let described = cluster.cli("topic describe orders").document();
    assert_eq!(described["topic"][0]["write_queues"], 3);
    assert_eq!(described["topic"][0]["retention_ms"], 7_200_000);
    cluster.cli("topic alter orders --flush async").succeeds();
    let described = cluster.cli("topic describe orders").document();
    assert_eq!(described["topic"][0]["flush"], "async");
    assert_eq!(described["topic"][0]["retention_ms"], 7_200_000, "what was not named stays");

    let route = cluster.cli("topic route orders").document();
    assert_eq!(route["brokers"][0]["read_queues"], 3);
    let status = cluster.cli("cluster status").document();
    assert_eq!(status["brokers"][0]["state"], "ok");
    assert_eq!(status["brokers"][0]["topics"], 1);
    assert!(cluster.cli("cluster brokers").succeeds().contains("master"));

    let stderr = |line| cluster.cli(line).output().stderr;
    let text = stderr("cluster drain nope");
    assert!(text.contains("cluster status` lists the brokers"), "{text}");
    assert!(stderr("group create g --max-attempts 3").contains("created g"));
    assert!(stderr("group create g").contains("g exists already"));
    let text = stderr("group create g --max-attempts 5");
    assert!(text.contains("group alter` changes them"), "{text}");

    // Nobody to ask, no --yes.
    cluster.cli("topic rm orders").exits_with(2);
    cluster.cli("topic rm orders --yes").succeeds();
    assert_eq!(cluster.cli("topic ls").succeeds(), "TOPIC\n");
    for missing in ["topic describe orders", "topic route orders"] {
        cluster.cli(missing).exits_with(3);
    }
    cluster.cli("topic consume orders").exits_with(3);
    // Only sending creates a topic.
    cluster.cli("topic produce orders --count 1").succeeds();
    assert_eq!(cluster.cli("topic ls").succeeds(), "TOPIC\norders\n");
    cluster.cli("group describe nobody").exits_with(3);
    cluster.shut_down();
}

#[test]
fn produced_lines_are_consumed() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("topic produce t --tag a --key k -p x=y").stdin("one\ntwo\n").succeeds();
    cluster.cli("topic produce t --tag b").stdin("three").succeeds();
    assert_eq!(
        cluster.cli("topic consume t -f").arg("%t %q %o %k %g %p %v\\n").succeeds(),
        "t 0 0 k a x=y one\nt 0 1 k a x=y two\nt 0 2  b  three\n"
    );
    assert_eq!(cluster.cli("topic consume t --tags b").succeeds(), "three\n");
    assert_eq!(cluster.cli("topic consume t --from 1 --count 1").succeeds(), "two\n");
    assert_eq!(cluster.cli("topic consume t --from last").succeeds(), "");
    assert_eq!(cluster.cli("topic consume t --from -10m").succeeds(), "one\ntwo\nthree\n");
    let line = cluster.cli("topic consume t --count 1").document();
    assert_eq!((&line["body"], &line["properties"]["x"]), (&"one".into(), &"y".into()));
    assert_eq!(
        cluster.cli("group ls").succeeds(),
        "GROUP\n",
        "who only looks leaves no group behind"
    );

    cluster.cli("topic produce t --count 5000 --size 100").succeeds();
    assert_eq!(cluster.cli("topic consume t").succeeds().lines().count(), 5_003);
    let stats = cluster.cli("topic stats t").document();
    assert_eq!(stats["queues"][0]["max_offset"], 5_003);
    cluster.shut_down();
}

/// Waits until the only queue of `t` has this many messages.
fn wait_until_stored(cluster: &Cluster, messages: u64) {
    cluster.cli("topic stats t").eventually_json(|it| it["queues"][0]["max_offset"] == messages);
}

#[test]
fn lines_split_across_reads_are_reassembled() {
    let cluster = start_cluster_with_topic("t --queues 1");
    let produce = cluster.cli("topic produce t");
    let write =
        |child: &Child, bytes: &[u8]| child.stdin.as_ref().unwrap().write_all(bytes).unwrap();
    let producer = spawn_piped(&produce, Stdio::piped());
    // The first line is acknowledged while the second one is incomplete.
    write(&producer, b"one\nfirst half, ");
    wait_until_stored(&cluster, 1);
    write(&producer, b"second half\n\n\xff\x00\xfe\n");
    write(&producer, b"no newline");
    finish_with(producer, 0);
    let consumed = cluster.cli("topic consume t -q").command().output().unwrap().stdout;
    assert_eq!(consumed, b"one\nfirst half, second half\n\n\xff\x00\xfe\nno newline\n");

    // The error names a line that is too long, and the lines before it are stored.
    let long = vec![b'x'; (4 << 20) + 1];
    let stderr = produce.clone().stdin([b"a\nb\n", &long[..]].concat()).exits_with(1).stderr;
    assert!(stderr.contains("line 3: it has more than 4194304 bytes"), "{stderr}");
    assert!(stderr.contains("2 messages stored"), "{stderr}");
    wait_until_stored(&cluster, 7);

    // After an interrupt, complete lines are sent, and the incomplete one is not.
    let mut producer = spawn_piped(&produce, Stdio::piped());
    write(&producer, b"c\nhalf a li");
    wait_until_stored(&cluster, 8);
    send_signal(&producer, Signal::INT);
    wait_for_exit(&mut producer);
    let stderr = finish_with(producer, 1).stderr;
    assert!(stderr.contains("interrupted: 1 message stored"), "{stderr}");
    wait_until_stored(&cluster, 8);
    cluster.shut_down();
}

#[test]
fn messages_are_found_by_key_and_by_both_ids() {
    let cluster = start_cluster_with_topic("t --queues 4");
    cluster.cli("topic produce t --tag a --key k --key l").stdin("one\ntwo\n").succeeds();
    cluster.cli("topic produce t --key l").stdin("three\n").succeeds();
    let find = |key_and_more| cluster.cli(&format!("message find --topic t --key {key_and_more}"));
    let mut bodies: Vec<_> = find("k -f %v\\n").succeeds().lines().map(str::to_owned).collect();
    bodies.sort_unstable();
    assert_eq!(bodies, ["one", "two"]);
    assert_eq!(find("l --max 1 -f %v\\n").succeeds(), "three\n", "the newest");
    assert_eq!(find("l --from -10m").succeeds().lines().count(), 4, "a title and three");
    find("l --until -10m").exits_with(3);
    find("nothing").exits_with(3);
    cluster.cli("message find --topic u --key k").exits_with(3);

    let found = find("l").document();
    assert_eq!(found["messages"].as_array().map(Vec::len), Some(3));
    let newest = &found["messages"][0];
    assert_eq!((&newest["body"], &newest["keys"][0]), (&"three".into(), &"l".into()));
    for id in ["message_id", "stored_id"] {
        let id = newest[id].as_str().expect("an id");
        for topic in ["", "--topic t"] {
            let get = cluster.cli(&format!("message get {id} {topic}"));
            assert_eq!(&get.document()["message"], newest);
            let text = get.succeeds();
            assert!(text.contains("body        three") && text.contains(id), "{text}");
            assert_eq!(get.args(["-f", "%v"]).succeeds(), "three");
        }
    }
    let unknown = "01934f00-0000-7000-8000-000000000001";
    cluster.cli("message get").arg(unknown).exits_with(3);
    cluster.cli("message get nobody/0000-0000000000000000").exits_with(3);
    cluster.cli("message get").arg("an id from elsewhere").exits_with(3);
    cluster.cli("message get 0000-0000000000000000").exits_with(2);
    cluster.shut_down();
}

#[test]
fn a_group_resumes_at_its_committed_offset_even_after_a_restart() {
    let directory = temp_dir();
    let dev = start_dev(directory.path(), "");
    let cli = |line| CliCommand::new(line).namesrv(&dev_namesrv(&dev));
    cli("topic create t --queues 2").succeeds();
    cli("topic produce t --group in-order").stdin("one\ntwo\n").succeeds();
    let consume = "topic consume t --group readers";
    assert_eq!(cli(consume).succeeds(), "one\ntwo\n");
    assert_eq!(cli(consume).succeeds(), "");
    cli("topic produce t --group in-order").stdin("three\n").succeeds();
    let lag = cli("group describe readers").document();
    let queues = lag["queues"].as_array().expect("a list");
    let behind: u64 = queues.iter().filter_map(|queue| queue["lag_messages"].as_u64()).sum();
    assert_eq!(behind, 1);
    stop_cleanly(&dev, Signal::TERM);

    let dev = start_dev(directory.path(), "");
    let cli = |line| CliCommand::new(line).namesrv(&dev_namesrv(&dev));
    assert_eq!(cli("topic consume t -q").succeeds(), "one\ntwo\nthree\n", "all is still there");
    assert_eq!(cli(consume).succeeds(), "three\n");
    assert_eq!(cli("group ls").succeeds(), "GROUP\nreaders\n");
    cli("group rm readers").exits_with(2);
    cli("group rm readers --yes").succeeds();
    assert_eq!(cli("group ls").succeeds(), "GROUP\n");
    stop_cleanly(&dev, Signal::INT);
}

#[test]
fn groups_have_settings_and_messages_are_resent() {
    let cluster = start_cluster();
    cluster.cli("group create g --max-attempts 3 --retry-pauses 10s,1m").succeeds();
    cluster.cli("group create g --max-attempts 4").exits_with(1);
    cluster.cli("group create g --retry-first 1s").exits_with(2);
    let shown = cluster.cli("group settings g").succeeds();
    assert!(shown.contains("on") && shown.ends_with("3  10s or more  10s, 1m 0s\n"), "{shown}");
    cluster.cli("group alter g --consume off").succeeds();
    let group = cluster.cli("group settings g").document();
    let group = &group["group"][0];
    assert_eq!(group["consume_enabled"], false);
    assert_eq!((&group["max_attempts"], &group["retry_pauses_ms"][1]), (&3.into(), &60_000.into()));
    let growing = "group alter g --retry-first 1s --retry-longest 1h --consume on";
    let group = &cluster.cli(growing).document()["group"][0];
    assert_eq!(
        (&group["retry_first_ms"], &group["retry_factor_percent"]),
        (&1000.into(), &200.into())
    );
    cluster.cli("group alter g --max-attempts 0").exits_with(2);
    cluster.cli("group alter g --max-attempts default").succeeds();
    let groups = cluster.run(async |client| client.admin().group_settings("g").await.unwrap());
    assert_eq!(
        [false, true].map(|is_ordered| groups["g"].attempt_limit(is_ordered)),
        [Some(16), None]
    );
    cluster.cli("group alter nobody --consume on").exits_with(3);

    assert_eq!(cluster.cli("dlq ls").succeeds(), "GROUP  MESSAGES  LAST\n");
    cluster.cli("dlq show g").exits_with(3);
    cluster.cli("dlq export g").exits_with(3);
    // Some, or --all.
    cluster.cli("dlq resend g").exits_with(2);
    cluster.cli("dlq resend g --all").exits_with(3);

    cluster.cli("topic create t --queues 1").succeeds();
    cluster.cli("topic produce t --tag a --key k").stdin("one\n").succeeds();
    let first = cluster.cli("topic consume t").document();
    let id = first["message_id"].as_str().expect("an id");
    cluster.cli("message resend").arg(id).succeeds();
    let both = cluster.cli("topic consume t -f").arg("%i %o %g %k %v\\n").succeeds();
    assert_eq!(both, format!("{id} 0 a k one\n{id} 1 a k one\n"));
    cluster.cli("message resend 01934f00-0000-7000-8000-000000000001").exits_with(3);
    cluster.shut_down();
}

#[test]
fn groups_are_created_altered_and_reset_and_queues_printed() {
    let cluster = start_cluster();
    check_groups_are_created_and_altered(&cluster);
    let queue = consume_three_messages_in_order(&cluster);
    check_a_queue_is_printed_without_a_group(&cluster, &queue);
    check_a_reset_needs_consent_and_a_dry_run_changes_nothing(&cluster);
    check_a_reset_delivers_again(&cluster, &queue);
    let members = cluster.cli("group members billing").document();
    assert_eq!(members["members"].as_array().map(Vec::len), Some(0));
    cluster.cli("group rm billing --yes").succeeds();
    cluster.shut_down();
}

fn check_groups_are_created_and_altered(cluster: &Cluster) {
    cluster.cli("group create billing --max-attempts 3 --retry-pauses 1s,5s").succeeds();
    cluster.cli("group create billing").succeeds();
    cluster.cli("group create billing --max-attempts 4").exits_with(1);
    cluster.cli("group alter billing --consume off").succeeds();
    cluster.cli("group alter billing --consume on --max-attempts 4").succeeds();
    cluster.cli("group alter nobody --consume on").exits_with(3);
    cluster.cli("group create").arg("bad name").exits_with(1);
    assert_eq!(cluster.cli("group ls").succeeds(), "GROUP\nbilling\n");
}

/// The queue and the body of each message that the group `billing` has not consumed.
fn consume_as_billing(cluster: &Cluster) -> (Vec<String>, Vec<String>) {
    let printed = cluster.cli("topic consume t --group billing -f").arg("%q %v\\n").succeeds();
    printed.lines().map(|line| (line[..1].to_owned(), line[2..].to_owned())).unzip()
}

/// Returns their queue.
fn consume_three_messages_in_order(cluster: &Cluster) -> String {
    cluster.cli("topic create t --queues 2").succeeds();
    cluster.cli("topic produce t --group in-order --tag a").stdin("one\ntwo\nthree\n").succeeds();
    let (mut queues, bodies) = consume_as_billing(cluster);
    assert_eq!(bodies, ["one", "two", "three"]);
    queues.remove(0)
}

fn check_a_queue_is_printed_without_a_group(cluster: &Cluster, queue: &str) {
    let print = |more| cluster.cli(&format!("message print --topic t --queue {queue} {more}"));
    assert_eq!(print("-f").arg("%o %v\\n").succeeds(), "0 one\n1 two\n2 three\n");
    assert_eq!(print("--from 1 --count 1 -f %v\\n").succeeds(), "two\n");
    assert_eq!(print("--from last -f %v\\n").succeeds(), "");
    assert_eq!(print("--from -10m").succeeds().lines().count(), 4, "a title and three");
    let printed = print("").document();
    assert_eq!(printed["messages"][2]["body"], "three");
    cluster.cli("message print --topic t --queue 9").exits_with(3);
    cluster.cli("message print --topic u --queue 0").exits_with(3);
    assert_eq!(
        cluster.cli("group ls").succeeds(),
        "GROUP\nbilling\n",
        "who only looks leaves none behind"
    );
}

fn check_a_reset_needs_consent_and_a_dry_run_changes_nothing(cluster: &Cluster) {
    let reset = |to: &str| cluster.cli(&format!("group reset billing --topic t --to {to}"));
    // Nobody to ask, no --yes.
    reset("first").exits_with(2);
    let preview = reset("first --dry-run").document();
    let rows = preview["queues"].as_array().expect("a list");
    let again: u64 = rows.iter().filter_map(|row| row["again_messages"].as_u64()).sum();
    assert_eq!(again, 3, "and nothing was changed: {preview}");
    let groups = cluster.cli("group ls").document();
    let group = &groups["groups"][0];
    assert_eq!((&group["topics"][0], &group["waiting_messages"]), (&"t".into(), &0.into()));
    assert!(cluster.cli("group ls -o wide").succeeds().contains('▁'), "a bar for each queue");
    let topics = cluster.cli("topic ls").document();
    assert_eq!(topics["topics"][0]["messages"], 3);
    assert!(cluster.cli("topic ls -o wide").succeeds().contains("SLOWEST GROUP"));
}

fn check_a_reset_delivers_again(cluster: &Cluster, queue: &str) {
    let reset = |to: &str| cluster.cli(&format!("group reset billing --topic t --to {to}"));
    let moves = |to: &str| reset(to).arg("--yes").document()["queues"].take();
    let moved = moves(&format!("1 --queue {queue}"));
    assert_eq!((moved.as_array().map(Vec::len), &moved[0]["offset"]), (Some(1), &1.into()));
    let lag = cluster.cli("group describe billing").document();
    let queues = lag["queues"].as_array().expect("a list");
    let behind: u64 = queues.iter().filter_map(|queue| queue["lag_messages"].as_u64()).sum();
    assert_eq!((behind, &queues[0]["lag_is_at_least"]), (2, &false.into()));
    assert!(cluster.cli("group describe billing -o wide").succeeds().contains("COMMITTED AT"));
    assert_eq!(consume_as_billing(cluster).1, ["two", "three"]);
    assert_eq!(moves("first").as_array().map(Vec::len), Some(2));
    assert_eq!(consume_as_billing(cluster).1, ["one", "two", "three"]);
    reset("first --queue 9 --yes -o json").exits_with(3);
    reset("first --broker nobody --yes -o json").exits_with(3);
    cluster.cli("group reset nobody --topic t --to 1 --yes").exits_with(3);
}

/// Fails every message of a topic in a group until there are this many dead letters.
pub(crate) fn dead_letter_all(cluster: &Cluster, group: &str, topic: &str, count: u64) {
    cluster.run(async |client| {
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
        consumer.close(WAIT_TIMEOUT).await.expect("it leaves");
    });
}

#[test]
fn dead_letters_are_shown_exported_and_resent() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("group create g --max-attempts 1").succeeds();
    cluster.cli("topic produce t --tag paid --key k").stdin("one\ntwo\nthree\n").succeeds();
    dead_letter_all(&cluster, "g", "t", 3);
    let listed = cluster.cli("dlq ls").succeeds();
    assert!(
        listed.lines().nth(1).is_some_and(|line| line.starts_with("g             3  2")),
        "{listed}"
    );

    let shown = cluster.cli("dlq show g -o wide").succeeds();
    assert_eq!(shown.lines().count(), 4, "a title and three: {shown}");
    for (offset, body) in ["one", "two", "three"].iter().enumerate() {
        let mut lines = shown.lines();
        let line = lines.find(|line| line.ends_with(body)).expect("each is there");
        let origin = format!("/0@{offset} ");
        assert!(line.contains("no money") && line.contains(&origin), "{shown}");
    }
    assert_eq!(cluster.cli("dlq show g --max 1").succeeds().lines().count(), 2);
    let dead_letters = cluster.cli("dlq show g").document()["messages"].clone();
    let by_body = |body: &str| {
        let mut all = dead_letters.as_array().expect("a list").iter();
        all.find(|dead_letter| dead_letter["body"] == body).expect("it is there").clone()
    };
    let id = by_body("two")["message_id"].as_str().expect("an id").to_owned();

    // Each message was delivered once. Showing it does not count as a delivery.
    let row = shown.lines().find(|line| line.ends_with("two")).expect("it is there");
    assert!(row.contains("/0@1         1  no money"), "{shown}");
    assert_eq!(by_body("two")["delivery_attempt"], 1);
    assert_eq!(cluster.cli("topic consume %DLQ%g -f %a").succeeds(), "111");

    // Only the retention of a dead-letter topic can be changed.
    cluster.cli("topic alter %DLQ%g --retention 30d --yes").succeeds();
    let kept = cluster.cli("topic describe %DLQ%g").document();
    assert_eq!(kept["topic"][0]["retention_ms"], 30 * 86_400_000_u64);
    cluster.cli("topic alter %DLQ%g --permission read-write").exits_with(1);
    cluster.cli("topic create %DLQ%h").exits_with(1);

    // Resending one and then all leaves the dead letters in place.
    let resent = cluster.cli("dlq resend g").arg(&id).document();
    assert_eq!((&resent["resent"]["messages"], &resent["schema"]), (&1.into(), &1.into()));
    let all = cluster.cli("topic consume t -f").arg("%i %o %g %k %v\\n").succeeds();
    assert!(all.ends_with(&format!("{id} 3 paid k two\n")), "as it was sent at first");
    cluster.cli("dlq resend g --all").succeeds();
    assert_eq!(cluster.cli("topic consume t").succeeds().lines().count(), 7);
    let unknown = "01934f00-0000-7000-8000-000000000001";
    // All or none.
    cluster.cli("dlq resend g").args([&id, unknown]).exits_with(3);
    assert_eq!(cluster.cli("topic consume t").succeeds().lines().count(), 7);

    let exported = cluster.cli("dlq export g").succeeds();
    let lines: Vec<serde_json::Value> = exported.lines().map(parse_json).collect();
    assert_eq!(lines.len(), 3);
    assert!(
        lines.iter().all(|line| line["schema"] == 1 && line["topic"] == "%DLQ%g"),
        "{exported}"
    );
    assert!(lines.iter().all(|line| line["delivery_attempt"] == 1), "{exported}");
    let file = cluster.directory().join("letters.jsonl");
    let export = cluster.cli("dlq export g --file").arg(&file);
    assert_eq!(export.succeeds(), "");
    let written = std::fs::read_to_string(&file).expect("it was written");
    assert_eq!(written.lines().count(), 3);
    // Never over another.
    export.exits_with(1);
    // Deleting the dead-letter topic deletes the dead letters.
    cluster.cli("topic rm %DLQ%g --yes").succeeds();
    cluster.shut_down();
}

#[test]
fn messages_are_popped_and_counted() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("topic produce t").stdin("one\ntwo\nthree\nfour\nfive\n").succeeds();
    let pop = |more| cluster.cli(&format!("group pop g --topic t {more}"));
    assert_eq!(pop("--ack").succeeds(), "one\n");
    assert_eq!(
        pop("--count 2 --invisible 10m -f").arg("%q %o %a %v\\n").succeeds(),
        "0 1 1 two\n0 2 1 three\n"
    );
    let described = || cluster.cli("group describe g").document();
    let found = described();
    assert_eq!(found["schema"], 1);
    let counts = |row: &serde_json::Value| {
        ["lag_messages", "ready_messages", "in_flight_messages", "delayed_messages"]
            .map(|name| row[name].as_u64().expect("a number"))
    };
    assert_eq!(counts(&found["queues"][0]), [4, 2, 2, 0]);
    assert_eq!(counts(&found["total"]), [4, 2, 2, 0]);
    assert_eq!(found["total"]["retrying_messages"], 0);
    let table = cluster.cli("group describe g").succeeds();
    let titles = table.lines().next().expect("a title").split("  ").map(str::trim);
    let titles: Vec<&str> = titles.filter(|title| !title.is_empty()).collect();
    let expected = "TOPIC,BROKER,QUEUE,COMMITTED,NEXT,LAG,READY,IN FLIGHT,DELAYED,AGE,OWNER";
    assert_eq!(titles.join(","), expected);
    assert_eq!(pop("--count 9 --ack --wait 0s").succeeds(), "four\nfive\n");
    assert_eq!(counts(&described()["total"]), [2, 0, 2, 0]);
    // At least 10 s.
    pop("--invisible 1s").exits_with(1);
    pop("--from 3").exits_with(2);
    cluster.cli("group pop g --topic nobody").exits_with(3);

    // A reset also affects pops. Without a topic, it resets all topics.
    cluster.cli("group reset g --to first --yes").succeeds();
    assert_eq!(counts(&described()["total"]), [5, 5, 0, 0]);
    assert_eq!(pop("--count 9 --ack -o json").succeeds().lines().count(), 5);
    cluster.cli("group reset g --queue 0 --to first --yes").exits_with(2);
    cluster.shut_down();
}

#[test]
fn a_long_polling_pop_receives_only_what_it_prints() {
    let cluster = start_cluster_with_topic("t --queues 1");
    cluster.cli("group create g --max-attempts 1").succeeds();
    let waiting = cluster.cli("group pop g --topic t --ack --count 10 --wait 30s").spawn();
    cluster.cli("group describe g").eventually_prints("t ");
    let sent: Vec<String> = (1..=200).map(|n| n.to_string()).collect();
    cluster.cli("topic produce t").stdin(sent.join("\n") + "\n").succeeds();
    waiting.wait_for_exit();
    let rest = cluster.cli("group pop g --topic t --ack --count 1000 --wait 0s").succeeds();
    let printed = waiting.read_stdout_to_end() + &rest;
    // A message that was received and not printed would have no attempt left.
    assert_eq!(printed.lines().collect::<Vec<_>>(), sent);

    // The first attempt is the last one here.
    cluster.cli("topic produce t").stdin("one\n").succeeds();
    let stderr = cluster.cli("group pop g --topic t").output().stderr;
    assert!(stderr.contains("1 message will go to the dead-letter topic after 30s"), "{stderr}");
    cluster.shut_down();
}

#[test]
fn a_request_gets_the_reply_of_a_consumer() {
    let cluster = start_cluster_with_topic("prices");
    let responder = cluster.cli("topic consume prices --from first --follow --count 2 --reply");
    let responder = responder.arg("12 EUR").spawn();
    let request = |flags, body| cluster.cli(&format!("{flags} topic request prices")).arg(body);
    assert_eq!(request("--timeout 60s", "a book").succeeds(), "12 EUR\n");
    let json = request("--timeout 60s -o json", "a pen").succeeds();
    assert!(json.contains("\"body\": \"12 EUR\""), "{json}");
    assert_eq!(responder.wait_for_exit(), Some(0));
    // On a busy machine, the timeout can pass before the request is sent.
    let unanswered = request("--timeout 1s", "a pin");
    let output = unanswered.eventually(|it| it.stderr.contains("no consumer replied"));
    assert_eq!(output.code, Some(5), "{output:?}");
    cluster.shut_down();
}

#[test]
fn a_delayed_message_is_recalled_once() {
    let cluster = start_cluster_with_topic("t --type delay");
    cluster.cli("topic produce t --delay 1h").stdin("later\n").succeeds();
    let waiting = cluster.cli("timer ls").document();
    let handle = waiting["timers"][0]["handle"].as_str().expect("a handle");
    cluster.cli("timer recall").arg(handle).fails_with(2, "--yes");
    cluster.cli("timer recall --yes").arg(handle).succeeds();
    let stderr = cluster.cli("timer recall --yes").arg(handle).exits_with(3).stderr;
    assert!(stderr.contains("timer ls`") && !stderr.contains("topic ls"), "{stderr}");
    cluster.shut_down();
}

#[test]
fn windows_text_is_sent_without_bom_and_carriage_returns() {
    let cluster = start_cluster();
    let file = cluster.directory().join("list.txt");
    let produce = |topic: &str| cluster.cli("topic produce --file").arg(&file).arg(topic);
    let sent = |topic: &str, text: &[u8], more: &[&str]| {
        std::fs::write(&file, text).expect("there is room");
        cluster.cli("topic create --queues 1").arg(topic).succeeds();
        let notes = produce(topic).args(more).exits_with(0).stderr;
        (cluster.cli("topic consume").arg(topic).succeeds(), notes.contains("left out"))
    };
    let windows = "\u{feff}caf\u{e9}\r\ntwo\r\n".as_bytes();
    assert_eq!(sent("plain", windows, &[]), ("caf\u{e9}\ntwo\n".to_owned(), true));
    assert_eq!(sent("raw", windows, &["--raw"]).0.as_bytes(), windows);
    // If one line has no carriage return, the others belong to the text.
    assert_eq!(sent("mixed", b"one\r\ntwo\n", &[]), ("one\r\ntwo\n".to_owned(), false));

    std::fs::write(&file, b"\xff\xfeo\0n\0e\0\n\0").expect("there is room");
    produce("plain").fails_with(1, "UTF-16");
    cluster.shut_down();
}

#[test]
fn a_command_waits_for_the_cluster_that_is_about_to_start() {
    let directory = temp_dir();
    // This port was free a moment ago.
    let namesrv = TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap();
    let cli = |line| CliCommand::new(line).namesrv(&namesrv.to_string());
    let command = cli("--timeout 60s topic create early").spawn();
    let dev = start_dev(directory.path(), &format!("--namesrv-port {}", namesrv.port()));
    assert_eq!(command.wait_for_exit(), Some(0));
    assert_eq!(cli("topic ls").succeeds(), "TOPIC\nearly\n");
    stop_cleanly(&dev, Signal::TERM);
}

#[test]
fn a_second_dev_on_the_same_data_or_port_fails() {
    let directory = temp_dir();
    let dev = start_dev(directory.path(), "");
    let namesrv = dev_namesrv(&dev);
    let (_, taken) = namesrv.split_once(':').expect("a port");
    for (port, named) in [("0", "ringmq-data"), (taken, "--namesrv-port")] {
        dev_command(directory.path(), &format!("--namesrv-port {port}")).fails_with(1, named);
    }
    stop_cleanly(&dev, Signal::INT);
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
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let taken = listener.local_addr().expect("an address").port().to_string();
    let dev = start_dev(directory.path(), &format!("{option} {taken}"));
    stop_cleanly(&dev, Signal::TERM);
    let warned = dev.read_log_to_end();
    assert!(warned.contains(warning), "{warned}");
    assert!(warned.contains(&taken) && warned.contains(option), "{warned}");
}

#[test]
fn quickstart_checks_everything_and_cleans_up() {
    let directory = temp_dir();
    let quickstart = "quickstart --count 5000 --queues 4 --in-flight 8 --calm 1s --dir";
    let stdout = CliCommand::new(quickstart).arg(directory.path()).succeeds();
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
    let quickstart = CliCommand::new("quickstart --count 8000000 --size 64 --dir");
    let quickstart = quickstart.arg(directory.path()).spawn();
    // It says when the messages go.
    quickstart.wait_for_output("receives and checks");
    quickstart.signal(Signal::INT);
    assert_eq!(quickstart.wait_for_exit(), Some(1));
    assert_eq!(std::fs::read_dir(directory.path()).expect("it is there").count(), 0);
}
