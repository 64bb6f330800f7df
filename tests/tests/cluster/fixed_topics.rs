//! Fixed topic: message groups and keys keep their queues.

use ringmq::{Client, ErrorKind, Message, MessageType, Producer, Queue, TopicSpec};
use ringmq_test_kit::messages::pull_from_first;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_contains, eventually, until, until_ok};
use ringmq_tests::corruption::wipe;
use std::collections::BTreeMap;
use std::time::Duration;

const MESSAGE_GROUPS: usize = 24;
/// A FIFO topic and a compacted topic.
const FIXED_TOPICS: [&str; 2] = ["orders", "prices"];

/// The queue of each message group or key; `None` if its send failed.
type QueueByMessageGroup = Vec<Option<Queue>>;

/// Brokers `a` and `b` with the topics [`FIXED_TOPICS`], and with `plain`, which is not fixed.
fn start_cluster() -> Cluster {
    let [orders, prices] = FIXED_TOPICS.map(|name| TopicSpec::new(name).queues(4));
    let builder = Cluster::builder().brokers(&["a", "b"]);
    let builder = builder.topic_with(orders.message_type(MessageType::Fifo));
    builder.topic_with(prices.latest_per_key()).topic("plain", 4).start()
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
        deliveries.push(producer.enqueue(message(topic, group, round)).await);
    }
    let mut placement = Vec::new();
    for delivery in deliveries {
        let receipt = async { delivery?.await }.await;
        placement.push(receipt.ok().map(|receipt| (*receipt.queue).clone()));
    }
    placement
}

/// Waits until a send of this message group of `plain` fails, and names this remedy. Until then, it must
/// stay in its queue.
async fn wait_for_remedy(client: &Client, before: &[Option<Queue>], group: usize, remedy: &str) {
    let producer = producer(client, Duration::from_secs(1)).await;
    until_ok("the error names the remedy", async || {
        match producer.send(message("plain", group, 1)).await {
            Ok(receipt) => {
                assert_eq!(Some(&*receipt.queue), before[group].as_ref());
                Err("it is stored".to_owned())
            }
            Err(error) if error.to_string().contains(remedy) => Ok(()),
            Err(error) => Err(error.to_string()),
        }
    })
    .await;
}

async fn send_round_to_fixed_topics(producer: &Producer, round: u8) -> [QueueByMessageGroup; 2] {
    [
        send_to_each_message_group(producer, FIXED_TOPICS[0], round).await,
        send_to_each_message_group(producer, FIXED_TOPICS[1], round).await,
    ]
}

/// The placement for a producer that starts now. All sends must succeed.
fn current_placement(cluster: &Cluster, topic: &str) -> QueueByMessageGroup {
    let placement = cluster.run(async |client| {
        send_to_each_message_group(&producer(&client, WAIT_TIMEOUT).await, topic, 0).await
    });
    assert!(placement.iter().all(Option::is_some), "{topic}: {placement:?}");
    placement
}

fn is_on(queue: Option<&Queue>, broker: &str) -> bool {
    queue.is_some_and(|queue| *queue.broker == *broker)
}

/// Waits until the name servers list this many brokers as offline.
pub(super) fn wait_for_offline_brokers(cluster: &Cluster, count: usize) {
    let offline = || cluster.block_on(cluster.client().admin().brokers_away()).unwrap().len();
    eventually("the brokers are offline", || offline() == count);
}

/// Runs a command that must fail, and name this reason.
#[track_caller]
pub(super) fn assert_refused(cluster: &Cluster, line: &str, reason: &str) {
    let output = cluster.cli(line).output();
    assert!(output.code != Some(0) && output.stderr.contains(reason), "{line}: {output:?}");
}

/// Subjects of the findings of `doctor` that mention this.
pub(super) fn doctor_findings(cluster: &Cluster, text: &str) -> Vec<String> {
    let document = cluster.cli("doctor -o json").output().json();
    let all = document["doctor"]["findings"].as_array().unwrap().iter();
    let found = all.filter(|finding| finding["found"].as_str().unwrap().contains(text));
    found.map(|finding| finding["subject"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_drain_and_a_restart_move_no_message_group() {
    let cluster = start_cluster();
    let client = cluster.block_on(cluster.new_client());
    let admin = client.admin();
    let running = cluster.block_on(producer(&client, WAIT_TIMEOUT));
    let (before, plain) = cluster.block_on(async {
        let before = send_round_to_fixed_topics(&running, 0).await;
        let plain = send_to_each_message_group(&running, "plain", 0).await;
        admin.drain("b").await.unwrap();
        let on_b = plain.iter().position(|queue| is_on(queue.as_ref(), "b")).unwrap();
        wait_for_remedy(&client, &plain, on_b, "cluster undrain b").await;
        let on_a = plain.iter().map(|queue| queue.clone().filter(|it| &*it.broker == "a"));
        assert_eq!(send_to_each_message_group(&running, "plain", 1).await, Vec::from_iter(on_a));
        assert_eq!(send_round_to_fixed_topics(&running, 1).await, before);
        (before, plain)
    });
    assert_eq!(doctor_findings(&cluster, "its message groups fail in plain"), ["b"]);
    cluster.broker("b").stop();
    let on_b = before[0].iter().position(|queue| is_on(queue.as_ref(), "b")).unwrap();
    wait_for_offline_brokers(&cluster, 1);
    let waiting = cluster.block_on(running.enqueue(message("orders", on_b, 2))).unwrap();
    cluster.broker("b").start();
    cluster.run(async |fresh| {
        assert_eq!(Some(&*waiting.await.unwrap().queue), before[0][on_b].as_ref());
        assert_eq!(
            send_round_to_fixed_topics(&producer(&fresh, WAIT_TIMEOUT).await, 3).await,
            before
        );
        until_ok("undrain", async || admin.undrain("b").await).await;
        assert_eq!(send_round_to_fixed_topics(&running, 4).await, before);
        until("b accepts its message groups again", async || {
            send_to_each_message_group(&running, "plain", 4).await == plain
        })
        .await;
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

#[test]
fn no_message_group_moves_to_a_new_broker_or_away_from_an_offline_one() {
    let mut cluster = start_cluster();
    let before = FIXED_TOPICS.map(|topic| current_placement(&cluster, topic));
    let plain = current_placement(&cluster, "plain");
    cluster.add_broker("c", &[]);
    cluster.run(async |client| {
        for topic in ["orders", "prices", "plain"] {
            let brokers = async || client.admin().route(topic).await.unwrap().brokers.len();
            until("c has the topic", async || brokers().await == 3).await;
        }
        let producer = producer(&client, WAIT_TIMEOUT).await;
        assert_eq!(send_to_each_message_group(&producer, "plain", 1).await, plain);
        until("other messages go to c too", async || {
            producer.send(Message::new("plain", "")).await.unwrap().broker() == "c"
        })
        .await;
        assert_eq!(send_round_to_fixed_topics(&producer, 1).await, before);
        // Applications create their topics at every start.
        let spec = TopicSpec::new("orders").queues(4).message_type(MessageType::Fifo);
        client.admin().create_topic(spec.clone()).await.unwrap();
        let error = client.admin().create_topic(spec.on_broker("c")).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Exists, "{error}");
    });
    cluster.cli("topic alter orders --retention 7d").succeeds();
    cluster.broker("b").kill();
    cluster.restart_name_servers_without_memory();
    let client = cluster.block_on(cluster.new_client());
    let (on_b, waiting) = cluster.block_on(async {
        let short_timeout = producer(&client, Duration::from_secs(1)).await;
        for (topic, before) in FIXED_TOPICS.into_iter().zip(&before).chain([("plain", &plain)]) {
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
    cluster.broker("b").start();
    cluster.run(async |fresh| {
        let (long_timeout, waiting) = waiting;
        assert_eq!(Some(&*waiting.await.unwrap().queue), before[0][on_b].as_ref());
        assert_eq!(send_round_to_fixed_topics(&long_timeout, 4).await, before);
        assert_eq!(send_to_each_message_group(&long_timeout, "plain", 4).await, plain);
        consume_in_order(&fresh, 4).await;
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

/// Consumes `orders` as a group until each message group is at round `last`.
async fn consume_in_order(client: &Client, last: u8) {
    let mut consumer = pull_from_first(client, "g", "orders").build().await.unwrap();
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
fn no_message_group_moves_when_a_topic_gets_fewer_or_more_queues() {
    let cluster = start_cluster();
    let before = current_placement(&cluster, "plain");
    cluster.cli("topic alter plain --queues 1").fails_with(2, "message groups of plain fail");
    cluster.cli("topic alter plain --queues 1 --yes").succeeds();
    assert_eq!(doctor_findings(&cluster, "queue count was lowered"), ["plain"]);
    let removed = before.iter().flatten().position(|queue| queue.id > 0).unwrap();
    cluster.run(async |client| {
        wait_for_remedy(&client, &before, removed, "topic alter plain --queues 4").await
    });
    cluster.cli("topic alter plain --queues 7").succeeds();
    cluster.brokers().for_each(|broker| broker.kill_and_restart());
    cluster.restart_name_servers();
    cluster.run(async |client| {
        let queues = async || client.admin().route("plain").await.map_or(0, |it| it.queues().len());
        until("both brokers are back", async || queues().await == 14).await;
    });
    assert_eq!(current_placement(&cluster, "plain"), before);
    cluster.cli("topic alter plain --fixed").eventually_succeeds();
    assert_eq!(current_placement(&cluster, "plain"), before);
}

#[test]
fn only_the_message_groups_of_a_forgotten_or_retired_broker_move_and_they_stay() {
    let cluster = Cluster::builder().brokers(&["a", "b", "c"]).topic("plain", 2).start();
    let before = current_placement(&cluster, "plain");
    cluster.broker("b").kill();
    wait_for_offline_brokers(&cluster, 1);
    cluster.cli("cluster forget b --yes").succeeds();
    let after = current_placement(&cluster, "plain");
    for (old, new) in before.iter().zip(&after) {
        assert_eq!(old != new, is_on(old.as_ref(), "b"), "{old:?}, {new:?}");
    }
    cluster.broker("b").start();
    cluster.wait_for_registrations();
    assert_eq!(current_placement(&cluster, "plain"), after);

    // A retirement moves the queues of `plain` although c is drained, and none of an empty topic.
    cluster.cli("topic create empty").succeeds();
    cluster.cli("cluster drain c").succeeds();
    cluster.cli("topic create later").succeeds();
    assert!(!current_placement(&cluster, "later").iter().any(|it| is_on(it.as_ref(), "c")));
    cluster.cli("topic rm later --yes").succeeds();
    cluster.cli("cluster retire c --yes").eventually_succeeds();
    assert_eq!(current_placement(&cluster, "plain"), after);
    assert!(!current_placement(&cluster, "empty").iter().any(|it| is_on(it.as_ref(), "c")));
}

#[test]
fn an_existing_topic_becomes_fixed_without_moving_a_message_group() {
    let cluster = start_cluster();
    cluster.cli("topic alter plain --queues 6 --broker b").succeeds();
    cluster.cli("topic alter plain --type fifo").succeeds();
    let before = current_placement(&cluster, "plain");
    assert_eq!(doctor_findings(&cluster, "is not fixed"), ["plain"]);
    cluster.broker("b").stop();
    wait_for_offline_brokers(&cluster, 1);
    assert_refused(&cluster, "topic alter plain --fixed", "broker b has the topic and is offline");
    cluster.broker("b").start();
    cluster.wait_for_registrations();
    assert_contains(cluster.cli("topic alter plain --fixed").succeeds(), &["4 fixed", "6 fixed"]);
    assert_eq!(doctor_findings(&cluster, "is not fixed"), [""; 0]);
    assert_refused(&cluster, "topic alter plain --queues 8", "cannot change: 4 on a, 6 on b");
    cluster.cli("topic create single --broker a").succeeds();
    let shown = cluster.cli("topic create single --fixed").succeeds();
    assert!(shown.matches("8 fixed").count() == 1, "{shown}");
    let note = cluster.cli("cluster drain b").output().stderr;
    assert!(note.contains("need this broker: orders, plain, prices"), "{note}");
    assert_eq!(current_placement(&cluster, "plain"), before);

    // A lost broker is replaced by an empty one with its name.
    cluster.broker("b").stop();
    wait_for_offline_brokers(&cluster, 1);
    let note = cluster.cli("cluster forget b --yes").output().stderr;
    assert!(note.contains("still fail (orders, plain, prices)"), "{note}");
    wipe(&cluster.broker("b").directory());
    cluster.broker("b").start();
    assert_eq!(current_placement(&cluster, "plain"), before);
    cluster.shut_down();
}
