//! `ringmq mirror` and `mirror check` against a real RocketMQ, with faults and edge cases.

use super::rocketmq::{RocketMqCluster, build_dir_from_env};
use ringmq::{Message, Queue};
use ringmq_test_kit::messages::{body_number, queue_bounds, read_topic};
use ringmq_test_kit::{
    Cluster, CommandOutput, ServerProcess, eventually, eventually_ok, run_checked, unshared_address,
};
use ringmq_tests::mirror::encode_batch;
use ringmq_tests::remoting::RemotingTestClient;
use std::io::{Read, Write};
use std::net::SocketAddr;
use std::ops::Range;
use std::process::Command;

const TOPIC: &str = "orders";
const QUEUES: u64 = 4;
const BROKER_SETTINGS: &str = "autoCreateSubscriptionGroup=false\n";

/// Starts `ringmq mirror` with these arguments.
pub(super) fn start_mirror(cluster: &Cluster, line: &str) -> ServerProcess {
    cluster.cli(&format!("mirror {line}")).spawn()
}

#[track_caller]
pub(super) fn assert_output(output: &CommandOutput, code: i32, expected: &str) {
    let text = output.text();
    assert!(output.code == Some(code) && text.contains(expected), "{expected}:\n{text}");
}

/// Sends the messages `numbers` to a RocketMQ broker. Message `n` goes to queue `n % QUEUES`.
fn send_numbered(broker: SocketAddr, numbers: Range<u64>, flags: &str) {
    let mut broker = RemotingTestClient::connect(broker);
    for number in numbers {
        let queue = (number % QUEUES).to_string();
        let text = number.to_string();
        let properties = format!(
            "KEYS\u{1}k{number}\u{2}region\u{1}eu\u{2}UNIQ_KEY\u{1}{number:032X}\u{2}__SHARDINGKEY\u{1}s{}\u{2}",
            number % 8
        );
        let fields = [
            ("a", "p"),
            ("b", TOPIC),
            ("c", "TBW102"),
            ("d", "4"),
            ("e", &*queue),
            ("f", flags),
            ("g", "1700000000000"),
            ("h", "0"),
            ("i", &*properties),
            ("j", "0"),
        ];
        let sent = broker.call(310, &fields, text.as_bytes());
        assert_eq!(sent.code, 0, "{sent:?}");
    }
}

fn create_group(broker: SocketAddr, name: &str) {
    let group = format!(r#"{{"groupName":"{name}","retryMaxTimes":3}}"#);
    assert_eq!(RemotingTestClient::connect(broker).call(200, &[], group.as_bytes()).code, 0);
}

fn commit_offset(broker: SocketAddr, queue: &str, offset: &str) {
    let fields =
        [("consumerGroup", "g"), ("topic", TOPIC), ("queueId", queue), ("commitOffset", offset)];
    assert_eq!(RemotingTestClient::connect(broker).call(15, &fields, b"").code, 0);
}

#[test]
fn a_mirror_copies_each_message_once_through_kills_and_a_failover_that_loses_some() {
    let dir = tempfile::tempdir().unwrap();
    let mut old =
        RocketMqCluster::start(build_dir_from_env("INTEROP_TOOLS"), &dir.path().join("old"), None);
    old.start_broker("old", BROKER_SETTINGS);
    let cluster = Cluster::single().start();
    let source = format!("{} --topic {TOPIC}", old.namesrv);
    let broker = old.brokers["old"].0;
    let run = |line: &str| cluster.cli(&line.replace("SOURCE", &source)).output();
    let copied = || {
        cluster.run(async |client| {
            queue_bounds(&client, TOPIC).await.values().map(|it| it.1).sum::<u64>()
        })
    };
    // The number of the message at the group's committed offset in a queue.
    let next_message = |id: u32| {
        cluster.run(async |client| {
            let queue = Queue::new(TOPIC, "broker-a", id);
            let offset = client.group_access("g").committed(&queue).await.unwrap()?;
            client.admin().pull(&queue, offset, 1).await.unwrap().records.first().map(body_number)
        })
    };
    send_numbered(broker, 0..1000, "0");
    assert_output(&run("mirror check SOURCE --wait 1ms"), 1, "no mirror has run");
    assert_output(&run("mirror SOURCE --topic absent"), 1, "the source has no topic absent");
    assert_output(
        &run("mirror SOURCE --until-end"),
        1,
        "create the group ringmq-mirror in the source",
    );
    create_group(broker, "ringmq-mirror");
    std::thread::scope(|scope| {
        scope.spawn(|| send_numbered(broker, 1000..3000, "0"));
        for kill in 1..=5 {
            let running = start_mirror(&cluster, &source);
            eventually("messages are copied", || copied() >= 150 * kill);
            running.kill();
        }
    });
    // This message is flagged as compressed, but is not.
    send_numbered(broker, 5000..5001, "1");
    send_numbered(broker, 3000..3012, "0");
    create_group(broker, "g");
    assert_eq!(run("group create g --max-consume-rate 1000000").code, Some(0));
    commit_offset(broker, "0", "752");
    commit_offset(broker, "1", "400");
    assert_output(&run("mirror SOURCE --until-end"), 1, "--skip-invalid");
    assert_output(
        &run("mirror check SOURCE --before consumers --wait 1ms"),
        1,
        "are not copied yet",
    );
    assert_output(&run("mirror SOURCE --until-end --skip-invalid"), 0, TOPIC);
    assert_eq!([0, 1, 2].map(next_message), [Some(3004), Some(1601), Some(2)]);
    let settings =
        cluster.run(async |client| client.admin().describe_group("g").await.unwrap().settings);
    assert_eq!(settings.max_attempts, 4);
    assert_output(
        &run("mirror check SOURCE --before consumers"),
        0,
        "1 messages of topic orders were skipped",
    );
    assert_output(
        &run("mirror check SOURCE --before producers --wait 1ms"),
        1,
        "may go to another queue",
    );

    let http = unshared_address();
    let running = start_mirror(&cluster, &format!("{source} --http-listen {http}"));
    commit_offset(broker, "1", "10");
    eventually("a reset in the source arrives", || next_message(1) == Some(41));
    // A mirrored offset never skips a message that was sent directly to RingMQ.
    cluster.run(async |client| {
        let message = Message::new(TOPIC, "9000").queue(Queue::new(TOPIC, "broker-a", 2));
        let _ = client.producer("p").build().await.unwrap().send(message).await.unwrap();
    });
    send_numbered(broker, 3012..3020, "0");
    commit_offset(broker, "2", "755");
    eventually("the offset arrives", || next_message(2) == Some(9000));
    let repeats = "in 1 queues of topic orders, group g gets messages again";
    assert_output(&run("mirror check SOURCE --before consumers"), 0, repeats);

    // A slave that is behind takes over: it has the same name and another address, and is missing
    // the last messages.
    let store = old.store_dir("old");
    let slave = old.store_dir("slave");
    old.stop_broker("old");
    assert_output(
        &run("mirror check SOURCE --before consumers --wait 1ms"),
        1,
        "broker old of the source",
    );
    eventually("the mirror says that it does not know", || {
        let mut socket = std::net::TcpStream::connect(http).unwrap();
        let mut text = String::new();
        socket.write_all(b"GET /metrics HTTP/1.0\r\n\r\n").unwrap();
        socket.read_to_string(&mut text).unwrap();
        text.contains("ringmq_mirror_offline_brokers 1")
            && text.contains("ringmq_mirror_unknown_queues{topic=\"orders\"} 4")
    });
    run_checked(Command::new("cp").args(["-a", "--sparse=always"]).args([&store, &slave]));
    old.start_broker("old", BROKER_SETTINGS);
    send_numbered(old.brokers["old"].0, 3020..3040, "0");
    eventually("the mirror follows", || copied() == 3041);
    old.stop_broker("old");
    std::fs::remove_dir_all(&store).unwrap();
    std::fs::rename(&slave, &store).unwrap();
    old.start_broker("old", BROKER_SETTINGS);
    send_numbered(old.brokers["old"].0, 3040..3080, "0");
    eventually_ok("the clusters agree", || {
        let output = run("mirror check SOURCE --accept messages");
        let is_safe = output.code == Some(0)
            && output
                .stdout
                .contains("20 messages of topic orders are here, and the source has lost them");
        if is_safe { Ok(()) } else { Err(output.text()) }
    });
    assert_eq!(running.terminate(), Some(0));

    let mut all = Vec::new();
    for records in cluster.run(async |client| read_topic(&client, TOPIC).await).values() {
        let numbers: Vec<u64> =
            records.iter().map(body_number).filter(|number| *number != 9000).collect();
        assert!(numbers.is_sorted(), "each queue keeps its order");
        let first = &records[0];
        assert_eq!(first.id(), format!("{:032X}", body_number(first)));
        assert_eq!(first.keys(), [format!("k{}", body_number(first))]);
        assert_eq!(first.property("region"), Some("eu"));
        all.extend(numbers);
    }
    all.sort_unstable();
    assert_eq!(all, Vec::from_iter(0..3080));
}

/// Sends one request with a message, or with the bytes of a batch.
fn send(broker: SocketAddr, topic: &str, queue: &str, properties: &str, code: i64, body: &[u8]) {
    let batch = (code == 320).to_string();
    let fields = [
        ("a", "p"),
        ("b", topic),
        ("c", "TBW102"),
        ("d", "4"),
        ("e", queue),
        ("f", "0"),
        ("g", "1700000000000"),
        ("h", "0"),
        ("i", properties),
        ("j", "0"),
        ("m", &*batch),
    ];
    let sent = RemotingTestClient::connect(broker).call(code, &fields, body);
    assert_eq!(sent.code, 0, "{sent:?}");
}

fn set_queue_count(broker: SocketAddr, topic: &str, queues: &str) {
    let fields = [
        ("topic", topic),
        ("defaultTopic", "TBW102"),
        ("readQueueNums", queues),
        ("writeQueueNums", queues),
        ("perm", "6"),
        ("topicFilterType", "SINGLE_TAG"),
        ("order", "false"),
    ];
    assert_eq!(RemotingTestClient::connect(broker).call(17, &fields, b"").code, 0);
}

#[test]
fn batches_hidden_queues_timers_with_equal_ids_and_recreated_topics_are_not_skipped() {
    let dir = tempfile::tempdir().unwrap();
    let mut old =
        RocketMqCluster::start(build_dir_from_env("INTEROP_TOOLS"), &dir.path().join("old"), None);
    old.start_broker("old", "");
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    let source = old.namesrv;
    let broker = old.brokers["old"].0;
    let run = |line: String| cluster.cli(&line).output();
    let mirror =
        |topic: &str| run(format!("mirror {source} --topic {topic} --until-end --max-outage 3s"));
    let check = |topic: &str| run(format!("mirror check {source} --topic {topic} --wait 1ms"));
    let stored = |topic: &str| cluster.run(async |client| read_topic(&client, topic).await);
    let id = |id: &str| format!("UNIQ_KEY\u{1}{id}\u{2}");
    create_group(broker, "g");

    // Java's client gives each message an ID, and the batch another. Its consumers see the batch's
    // ID.
    set_queue_count(broker, "batches", "1");
    send(broker, "batches", "0", &id("BATCH"), 320, &encode_batch(&["1", "2", "3"]));
    // Each message of the batch is popped once and never acknowledged.
    let pop = [
        ("consumerGroup", "g"),
        ("topic", "batches"),
        ("queueId", "0"),
        ("maxMsgNums", "3"),
        ("invisibleTime", "3600000"),
        ("pollTime", "0"),
        ("bornTime", &*std::time::UNIX_EPOCH.elapsed().unwrap().as_millis().to_string()),
        ("initMode", "0"),
    ];
    assert_eq!(RemotingTestClient::connect(broker).call(200_050, &pop, b"").code, 0);
    let commit_in = |topic: &str, offset: &str| {
        let fields =
            [("consumerGroup", "g"), ("topic", topic), ("queueId", "0"), ("commitOffset", offset)];
        assert_eq!(RemotingTestClient::connect(broker).call(15, &fields, b"").code, 0);
    };
    commit_in("batches", "3");
    let running = start_mirror(&cluster, &format!("{source} --topic batches --idle-group 1s"));
    eventually("each retry is copied", || {
        let output = check("batches");
        output.code == Some(0) && output.stdout.contains("pops in the source")
    });
    // Broker b has taken over the ledger's topic, without a queue.
    assert!(!running.log().contains("was replaced"));
    running.kill();
    (0..2).for_each(|_| assert_output(&mirror("batches"), 0, "batches"));
    assert_eq!(stored("batches").into_values().flatten().count(), 3);
    let positions =
        cluster.run(async |client| client.admin().positions("g", Some("batches")).await.unwrap());
    let retries = || {
        let ledger = stored("ringmq-mirror").into_values().flatten();
        ledger.filter(|it| it.keys()[0].starts_with("retry/")).count()
    };
    assert_eq!(retries(), 3, "{positions:?}");
    assert!(!cluster.cli("dlq ls").output().stdout.contains("batches"));

    // As after a trial migration: what is deleted in RingMQ is copied again, including the retries.
    let delete = |kind: &str| {
        cluster.run(async |client| match kind {
            "group g" => client.admin().delete_group("g").await.unwrap(),
            _ => client.admin().delete_topic("batches").await.unwrap(),
        });
    };
    for kind in ["group g", "topic batches"] {
        let before = retries();
        delete(kind);
        assert_output(&check("batches"), 1, "3 retries of group g are only in the source");
        let running = start_mirror(&cluster, &format!("{source} --topic batches --idle-group 1s"));
        eventually("the retries are copied again", || retries() == before + 3);
        delete(kind);
        eventually("the mirror ends", || running.has_exited());
        assert!(running.kill_and_read_log().contains(&format!("{kind} was deleted here")));
        assert_output(&mirror("batches"), 0, "batches");
        assert_eq!(stored("batches").into_values().flatten().count(), 3);
        assert_eq!(retries(), before + 6);
    }

    set_queue_count(broker, "fewer", "4");
    send(broker, "fewer", "3", &id("A"), 310, b"1");
    set_queue_count(broker, "fewer", "1");
    assert_output(&mirror("fewer"), 0, "fewer");
    assert_output(&check("fewer"), 1, "set its `readQueueNums` to 4");
    set_queue_count(broker, "fewer", "4");
    assert_output(&mirror("fewer"), 0, "fewer");
    set_queue_count(broker, "fewer", "1");
    assert_output(&check("fewer"), 0, "safe");

    cluster.cli("topic create urgent --type priority --queues 2").succeeds();
    set_queue_count(broker, "urgent", "3");
    send(broker, "urgent", "2", &id("A"), 310, b"1");
    assert_output(&mirror("urgent"), 0, "urgent");
    let filled = cluster.run(async |client| queue_bounds(&client, "urgent").await);
    assert_eq!(Vec::from_iter(filled.iter().filter(|it| it.1.1 > 0).map(|it| it.0.id)), [1]);
    cluster.cli("topic create prices --latest-per-key").succeeds();
    set_queue_count(broker, "prices", "2");
    assert_output(&check("prices"), 1, "create it with one queue");

    set_queue_count(broker, "again", "1");
    (0..6).for_each(|at| send(broker, "again", "0", &id(&format!("OLD{at}")), 310, b"0"));
    assert_output(&mirror("again"), 0, "again");
    assert_eq!(RemotingTestClient::connect(broker).call(215, &[("topic", "again")], b"").code, 0);
    set_queue_count(broker, "again", "1");
    ["1", "2", "3"].iter().for_each(|it| send(broker, "again", "0", &id(it), 310, it.as_bytes()));
    commit_in("again", "2");
    assert_output(&mirror("again"), 0, "again");
    let positions =
        cluster.run(async |client| client.admin().positions("g", Some("again")).await.unwrap());
    assert_eq!(
        Vec::from_iter(positions.iter().map(|it| (it.next_offset, it.max_offset))),
        [(8, 9)]
    );
    assert_output(
        &check("again"),
        0,
        "6 messages of topic again are here, and the source has lost them",
    );

    // One queue on each RingMQ broker.
    set_queue_count(broker, "timers", "2");
    let due_ms = std::time::UNIX_EPOCH.elapsed().unwrap().as_millis() + 3_600_000;
    let timer = |name: &str| format!("{}TIMER_DELIVER_MS\u{1}{due_ms}\u{2}", id(name));
    send(broker, "timers", "0", &timer("A"), 310, b"1");
    send(broker, "timers", "1", &timer("B"), 310, b"2");
    eventually("both are copied", || {
        mirror("timers").code == Some(0) && check("timers").stdout.contains("2 of 2")
    });
    // The ledger is on the first broker.
    cluster.broker("b").stop();
    let failed = mirror("timers");
    assert_output(&failed, 1, "asking broker b of RingMQ");
    assert_output(&failed, 1, "broker b is offline");
    cluster.broker("b").start();
    let pending = || {
        cluster
            .run(async |client| client.admin().pending_messages(Some("timers"), 9).await.unwrap())
    };
    eventually("it is copied again", || mirror("timers").code == Some(0));
    assert_eq!(pending().messages.len(), 2);
    send(broker, "timers", "0", &timer("A"), 310, b"3");
    eventually("the twin is listed", || {
        check("timers").stdout.contains("1 delayed messages of topic timers wait only")
    });
}
