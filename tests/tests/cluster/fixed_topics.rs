//! `docs/internals/guarantees.md`, "fixed topic": message groups and keys keep their queues.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, Producer, Queue, TopicSpec,
};
use ringmq_tests::server::{WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{until, until_ok};
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

const MESSAGE_GROUPS: usize = 24;
/// A FIFO topic and a compacted topic.
const FIXED_TOPICS: [&str; 2] = ["orders", "prices"];

/// The queue of each message group or key; `None` if its send failed.
type QueueByMessageGroup = Vec<Option<Queue>>;

/// Brokers `a` and `b` with the topics [`FIXED_TOPICS`], and with `plain`, which is not fixed.
fn start_cluster() -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::from_brokers(directory.path(), &["a", "b"], &[]).with_fixed_ports();
    cluster.run(async |client| {
        let [orders, prices, plain] = ["orders", "prices", "plain"].map(TopicSpec::new);
        for spec in [orders.message_type(MessageType::Fifo), prices.latest_per_key(), plain] {
            client.admin().create_topic(spec.queues(4)).await.unwrap();
        }
    });
    cluster.with_temp_dir(directory)
}

fn message(topic: &str, group: usize, round: u8) -> Message {
    let message = Message::new(topic, vec![round]);
    let name = format!("group-{group}");
    if topic == "prices" { message.key(name) } else { message.group(name) }
}

async fn producer(client: &Client, timeout: Duration) -> Producer {
    client.producer("p").timeout(timeout).idempotent(true).build().await.unwrap()
}

/// Sends a message of each message group.
async fn send_to_each_message_group(
    producer: &Producer,
    topic: &str,
    round: u8,
) -> QueueByMessageGroup {
    let mut deliveries = Vec::new();
    for group in 0..MESSAGE_GROUPS {
        deliveries.push(producer.enqueue(message(topic, group, round)).await.unwrap());
    }
    let mut placement = Vec::new();
    for delivery in deliveries {
        placement.push(delivery.await.ok().map(|receipt| (*receipt.queue).clone()));
    }
    placement
}

async fn send_round_to_fixed_topics(producer: &Producer, round: u8) -> [QueueByMessageGroup; 2] {
    [
        send_to_each_message_group(producer, FIXED_TOPICS[0], round).await,
        send_to_each_message_group(producer, FIXED_TOPICS[1], round).await,
    ]
}

/// The placement for a producer that starts now.
fn current_placement(cluster: &TestCluster, topic: &str) -> QueueByMessageGroup {
    cluster.run(async |client| {
        send_to_each_message_group(&producer(&client, WAIT_TIMEOUT).await, topic, 0).await
    })
}

fn is_on(queue: Option<&Queue>, broker: &str) -> bool {
    queue.is_some_and(|queue| *queue.broker == *broker)
}

/// Runs `ringmq`. Returns whether it succeeded, its standard output and its standard error.
pub(crate) fn ringmq(cluster: &TestCluster, line: &str) -> (bool, String, String) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", &cluster.namesrv()]).args(line.split(' ')).output();
    let output = output.unwrap();
    let text = |bytes| String::from_utf8(bytes).unwrap();
    (output.status.success(), text(output.stdout), text(output.stderr))
}

/// Subjects of the findings of `doctor` that mention this.
pub(super) fn doctor_findings(cluster: &TestCluster, text: &str) -> Vec<String> {
    let document: Value = serde_json::from_str(&ringmq(cluster, "doctor -o json").1).unwrap();
    let all = document["doctor"]["findings"].as_array().unwrap().iter();
    let found = all.filter(|finding| finding["found"].as_str().unwrap().contains(text));
    found.map(|finding| finding["subject"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_drain_and_a_restart_move_no_message_group() {
    let mut cluster = start_cluster();
    let client = cluster.runtime().block_on(cluster.client());
    let admin = client.admin();
    let running = cluster.runtime().block_on(producer(&client, WAIT_TIMEOUT));
    let before = cluster.runtime().block_on(async {
        let before = send_round_to_fixed_topics(&running, 0).await;
        let plain = send_to_each_message_group(&running, "plain", 0).await;
        admin.drain("b").await.unwrap();
        until("groups of other topics move", async || {
            send_to_each_message_group(&running, "plain", 1).await != plain
        })
        .await;
        assert_eq!(send_round_to_fixed_topics(&running, 1).await, before);
        before
    });
    cluster.stop_broker(1);
    let on_b = before[0].iter().position(|queue| is_on(queue.as_ref(), "b")).unwrap();
    let is_offline = async || !admin.brokers_away().await.unwrap().is_empty();
    cluster.runtime().block_on(until("b is offline", is_offline));
    let waiting = cluster.runtime().block_on(running.enqueue(message("orders", on_b, 2))).unwrap();
    cluster.restart(1);
    cluster.run(async |fresh| {
        assert_eq!(Some(&*waiting.await.unwrap().queue), before[0][on_b].as_ref());
        assert_eq!(
            send_round_to_fixed_topics(&producer(&fresh, WAIT_TIMEOUT).await, 3).await,
            before
        );
        until_ok("undrain", async || admin.undrain("b").await).await;
        assert_eq!(send_round_to_fixed_topics(&running, 4).await, before);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

#[test]
fn no_message_group_moves_to_a_new_broker_or_away_from_an_offline_one() {
    let mut cluster = start_cluster();
    let before = FIXED_TOPICS.map(|topic| current_placement(&cluster, topic));
    let plain = current_placement(&cluster, "plain");
    cluster.add_broker(cluster.broker_options("c", &[]));
    cluster.run(async |client| {
        for topic in ["orders", "prices", "plain"] {
            let brokers = async || client.admin().route(topic).await.unwrap().brokers.len();
            until("c has the topic", async || brokers().await == 3).await;
        }
        let producer = producer(&client, WAIT_TIMEOUT).await;
        assert_ne!(send_to_each_message_group(&producer, "plain", 1).await, plain);
        assert_eq!(send_round_to_fixed_topics(&producer, 1).await, before);
        // Applications create their topics at every start.
        let spec = TopicSpec::new("orders").queues(4).message_type(MessageType::Fifo);
        client.admin().create_topic(spec.clone()).await.unwrap();
        let error = client.admin().create_topic(spec.on_broker("c")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Exists, "{error}");
    });
    assert!(ringmq(&cluster, "topic alter orders --retention 7d").0);
    cluster.kill_broker(1);
    cluster.restart_name_servers();
    let client = cluster.runtime().block_on(cluster.client());
    let (on_b, waiting) = cluster.runtime().block_on(async {
        let short_timeout = producer(&client, Duration::from_secs(1)).await;
        for (topic, before) in FIXED_TOPICS.into_iter().zip(&before) {
            for (sent, before) in
                send_to_each_message_group(&short_timeout, topic, 2).await.into_iter().zip(before)
            {
                // On a loaded machine, sends to broker a may fail, too.
                assert!(sent.is_none() || sent == *before && is_on(sent.as_ref(), "a"), "{sent:?}");
            }
        }
        let first_on = |name| before[0].iter().position(|on| is_on(on.as_ref(), name)).unwrap();
        let long_timeout = producer(&client, WAIT_TIMEOUT).await;
        let on_a = first_on("a");
        let on_b = first_on("b");
        let waiting = long_timeout.enqueue(message("orders", on_b, 3)).await.unwrap();
        let sent = long_timeout.send(message("orders", on_a, 3)).await.unwrap();
        assert_eq!(Some(&*sent.queue), before[0][on_a].as_ref());
        (on_b, (long_timeout, waiting))
    });
    assert_eq!(doctor_findings(&cluster, "fixed topics fail: orders, prices"), ["b"]);
    cluster.restart(1);
    cluster.run(async |fresh| {
        let (long_timeout, waiting) = waiting;
        assert_eq!(Some(&*waiting.await.unwrap().queue), before[0][on_b].as_ref());
        assert_eq!(send_round_to_fixed_topics(&long_timeout, 4).await, before);
        consume_in_order(&fresh, 4).await;
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

/// Consumes `orders` as a group until each message group is at round `last`.
async fn consume_in_order(client: &Client, last: u8) {
    let consumer = client.pull_consumer("g").subscribe("orders", Filter::all());
    let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
    let mut rounds: BTreeMap<String, u8> = BTreeMap::new();
    until("all messages are consumed", async || {
        for record in consumer.poll(Duration::from_millis(50)).await.unwrap() {
            let earlier = rounds.insert(record.group().unwrap().to_owned(), record.body()[0]);
            assert!(earlier < Some(record.body()[0]), "{record:?} after round {earlier:?}");
        }
        rounds.len() == MESSAGE_GROUPS && rounds.values().all(|round| *round == last)
    })
    .await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
}

#[test]
fn an_existing_topic_becomes_fixed_without_moving_a_message_group() {
    let mut cluster = start_cluster();
    assert!(ringmq(&cluster, "topic alter plain --queues 6 --broker b").0);
    assert!(ringmq(&cluster, "topic alter plain --type fifo").0);
    let before = current_placement(&cluster, "plain");
    assert_eq!(doctor_findings(&cluster, "is not fixed"), ["plain"]);
    let stop_b = |cluster: &mut TestCluster| {
        cluster.stop_broker(1);
        cluster.run(async |client| {
            let offline = async || client.admin().brokers_away().await.unwrap().len();
            until("b is offline", async || offline().await == 1).await;
        });
    };
    stop_b(&mut cluster);
    let (succeeded, _, stderr) = ringmq(&cluster, "topic alter plain --fixed");
    assert!(!succeeded && stderr.contains("broker b has the topic and is offline"), "{stderr}");
    cluster.restart(1);
    cluster.run(async |_| {});
    let (succeeded, shown, stderr) = ringmq(&cluster, "topic alter plain --fixed");
    assert!(succeeded && shown.contains("4 fixed") && shown.contains("6 fixed"), "{shown}{stderr}");
    assert_eq!(doctor_findings(&cluster, "is not fixed"), [""; 0]);
    let (succeeded, _, stderr) = ringmq(&cluster, "topic alter plain --queues 8");
    assert!(!succeeded && stderr.contains("cannot change: 4 on a, 6 on b"), "{stderr}");
    assert!(ringmq(&cluster, "topic create single --broker a").0);
    let (succeeded, shown, stderr) = ringmq(&cluster, "topic create single --fixed");
    assert!(succeeded && shown.matches("8 fixed").count() == 1, "{shown}{stderr}");
    let (_, _, note) = ringmq(&cluster, "cluster drain b");
    assert!(note.contains("need this broker: orders, plain, prices"), "{note}");
    assert_eq!(current_placement(&cluster, "plain"), before);

    // A lost broker is replaced by an empty one with its name.
    stop_b(&mut cluster);
    let (_, _, note) = ringmq(&cluster, "cluster forget b");
    assert!(note.contains("still fail (orders, plain, prices)"), "{note}");
    cluster.options[1].data_dir = cluster.directory().join("empty");
    cluster.restart(1);
    assert_eq!(current_placement(&cluster, "plain"), before);
    cluster.shut_down();
}
