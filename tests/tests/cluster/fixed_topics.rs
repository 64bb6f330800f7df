//! `docs/internals/guarantees.md`, "fixed topic": message groups and keys keep their queues.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, Message, MessageType, Producer, Queue, TopicSpec,
};
use ringmq_tests::server::{PATIENCE, binary};
use ringmq_tests::site::Site;
use ringmq_tests::wait::{until, until_ok};
use serde_json::Value;
use std::collections::BTreeMap;
use std::process::Command;
use std::time::Duration;

const GROUPS: usize = 24;
/// A FIFO topic and a compacted topic.
const FIXED: [&str; 2] = ["orders", "prices"];

/// The queue of each message group or key; `None` if its send failed.
type Placement = Vec<Option<Queue>>;

/// Brokers `a` and `b` with the topics [`FIXED`], and with `plain`, which is not fixed.
fn site() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["a", "b"], &[]).keeping_ports();
    site.run(async |client| {
        let [orders, prices, plain] = ["orders", "prices", "plain"].map(TopicSpec::new);
        for spec in [orders.message_type(MessageType::Fifo), prices.latest_per_key(), plain] {
            client.admin().create_topic(spec.queues(4)).await.unwrap();
        }
    });
    site.owning(folder)
}

fn message(topic: &str, group: usize, round: u8) -> Message {
    let (message, name) = (Message::new(topic, vec![round]), format!("group-{group}"));
    if topic == "prices" { message.key(name) } else { message.group(name) }
}

async fn producer(client: &Client, timeout: Duration) -> Producer {
    client.producer("p").timeout(timeout).idempotent(true).build().await.unwrap()
}

/// Sends a message of each group.
async fn send(producer: &Producer, topic: &str, round: u8) -> Placement {
    let mut deliveries = Vec::new();
    for group in 0..GROUPS {
        deliveries.push(producer.enqueue(message(topic, group, round)).await.unwrap());
    }
    let mut placement = Vec::new();
    for delivery in deliveries {
        placement.push(delivery.await.ok().map(|receipt| (*receipt.queue).clone()));
    }
    placement
}

async fn send_fixed(producer: &Producer, round: u8) -> [Placement; 2] {
    [send(producer, FIXED[0], round).await, send(producer, FIXED[1], round).await]
}

/// The placement for a producer that starts now.
fn placement(site: &Site, topic: &str) -> Placement {
    site.run(async |client| send(&producer(&client, PATIENCE).await, topic, 0).await)
}

fn is_on(queue: Option<&Queue>, broker: &str) -> bool {
    queue.is_some_and(|queue| *queue.broker == *broker)
}

/// Runs `ringmq`. Returns whether it succeeded, its output and its messages.
pub(crate) fn ringmq(site: &Site, line: &str) -> (bool, String, String) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", &site.namesrv()]).args(line.split(' ')).output();
    let (output, text) = (output.unwrap(), |bytes| String::from_utf8(bytes).unwrap());
    (output.status.success(), text(output.stdout), text(output.stderr))
}

/// Subjects of the findings of `doctor` that mention this.
pub(super) fn findings(site: &Site, text: &str) -> Vec<String> {
    let document: Value = serde_json::from_str(&ringmq(site, "doctor -o json").1).unwrap();
    let all = document["doctor"]["findings"].as_array().unwrap().iter();
    let found = all.filter(|finding| finding["found"].as_str().unwrap().contains(text));
    found.map(|finding| finding["subject"].as_str().unwrap().to_owned()).collect()
}

#[test]
fn a_drain_and_a_restart_move_no_message_group() {
    let mut site = site();
    let client = site.runtime().block_on(site.client());
    let (admin, running) = (client.admin(), site.runtime().block_on(producer(&client, PATIENCE)));
    let before = site.runtime().block_on(async {
        let (before, plain) = (send_fixed(&running, 0).await, send(&running, "plain", 0).await);
        admin.drain("b").await.unwrap();
        until("groups of other topics move", async || send(&running, "plain", 1).await != plain)
            .await;
        assert_eq!(send_fixed(&running, 1).await, before);
        before
    });
    site.stop(1);
    let on_b = before[0].iter().position(|queue| is_on(queue.as_ref(), "b")).unwrap();
    let is_offline = async || !admin.brokers_away().await.unwrap().is_empty();
    site.runtime().block_on(until("b is offline", is_offline));
    let waiting = site.runtime().block_on(running.enqueue(message("orders", on_b, 2))).unwrap();
    site.restart(1);
    site.run(async |fresh| {
        assert_eq!(Some(&*waiting.await.unwrap().queue), before[0][on_b].as_ref());
        assert_eq!(send_fixed(&producer(&fresh, PATIENCE).await, 3).await, before);
        until_ok("undrain", async || admin.undrain("b").await).await;
        assert_eq!(send_fixed(&running, 4).await, before);
        client.shutdown(PATIENCE).await.unwrap();
    });
    site.end();
}

#[test]
fn no_message_group_moves_to_a_new_broker_or_away_from_an_offline_one() {
    let mut site = site();
    let before = FIXED.map(|topic| placement(&site, topic));
    let plain = placement(&site, "plain");
    site.add_broker(site.broker_options("c", &[]));
    site.run(async |client| {
        for topic in ["orders", "prices", "plain"] {
            let brokers = async || client.admin().route(topic).await.unwrap().brokers.len();
            until("c has the topic", async || brokers().await == 3).await;
        }
        let producer = producer(&client, PATIENCE).await;
        assert_ne!(send(&producer, "plain", 1).await, plain);
        assert_eq!(send_fixed(&producer, 1).await, before);
        // Applications create their topics at every start.
        let spec = TopicSpec::new("orders").queues(4).message_type(MessageType::Fifo);
        client.admin().create_topic(spec.clone()).await.unwrap();
        let refused = client.admin().create_topic(spec.on_broker("c")).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Exists, "{refused}");
    });
    assert!(ringmq(&site, "topic alter orders --retention 7d").0);
    site.kill(1);
    site.restart_name_servers();
    let client = site.runtime().block_on(site.client());
    let (on_b, waiting) = site.runtime().block_on(async {
        let hasty = producer(&client, Duration::from_secs(1)).await;
        for (topic, before) in FIXED.into_iter().zip(&before) {
            for (sent, before) in send(&hasty, topic, 2).await.into_iter().zip(before) {
                // On a loaded machine, sends to broker a may fail, too.
                assert!(sent.is_none() || sent == *before && is_on(sent.as_ref(), "a"), "{sent:?}");
            }
        }
        let first_on = |name| before[0].iter().position(|on| is_on(on.as_ref(), name)).unwrap();
        let (patient, on_a, on_b) =
            (producer(&client, PATIENCE).await, first_on("a"), first_on("b"));
        let waiting = patient.enqueue(message("orders", on_b, 3)).await.unwrap();
        let sent = patient.send(message("orders", on_a, 3)).await.unwrap();
        assert_eq!(Some(&*sent.queue), before[0][on_a].as_ref());
        (on_b, (patient, waiting))
    });
    assert_eq!(findings(&site, "fixed topics fail: orders, prices"), ["b"]);
    site.restart(1);
    site.run(async |fresh| {
        let (patient, waiting) = waiting;
        assert_eq!(Some(&*waiting.await.unwrap().queue), before[0][on_b].as_ref());
        assert_eq!(send_fixed(&patient, 4).await, before);
        consume_in_order(&fresh, 4).await;
        client.shutdown(PATIENCE).await.unwrap();
    });
    site.end();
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
        rounds.len() == GROUPS && rounds.values().all(|round| *round == last)
    })
    .await;
    consumer.close(PATIENCE).await.unwrap();
}

#[test]
fn an_existing_topic_becomes_fixed_without_moving_a_message_group() {
    let mut site = site();
    assert!(ringmq(&site, "topic alter plain --queues 6 --broker b").0);
    assert!(ringmq(&site, "topic alter plain --type fifo").0);
    let before = placement(&site, "plain");
    assert_eq!(findings(&site, "is not fixed"), ["plain"]);
    let stop_b = |site: &mut Site| {
        site.stop(1);
        site.run(async |client| {
            let away = async || client.admin().brokers_away().await.unwrap().len();
            until("b is offline", async || away().await == 1).await;
        });
    };
    stop_b(&mut site);
    let (is_done, _, why) = ringmq(&site, "topic alter plain --fixed");
    assert!(!is_done && why.contains("broker b has the topic and is offline"), "{why}");
    site.restart(1);
    site.run(async |_| {});
    let (is_done, shown, why) = ringmq(&site, "topic alter plain --fixed");
    assert!(is_done && shown.contains("4 fixed") && shown.contains("6 fixed"), "{shown}{why}");
    assert_eq!(findings(&site, "is not fixed"), [""; 0]);
    let (is_done, _, why) = ringmq(&site, "topic alter plain --queues 8");
    assert!(!is_done && why.contains("cannot change: 4 on a, 6 on b"), "{why}");
    assert!(ringmq(&site, "topic create single --broker a").0);
    let (is_done, shown, why) = ringmq(&site, "topic create single --fixed");
    assert!(is_done && shown.matches("8 fixed").count() == 1, "{shown}{why}");
    let (_, _, note) = ringmq(&site, "cluster drain b");
    assert!(note.contains("need this broker: orders, plain, prices"), "{note}");
    assert_eq!(placement(&site, "plain"), before);

    // A lost broker is replaced by an empty one with its name.
    stop_b(&mut site);
    let (_, _, note) = ringmq(&site, "cluster forget b");
    assert!(note.contains("still fail (orders, plain, prices)"), "{note}");
    site.options[1].data_dir = site.folder().join("empty");
    site.restart(1);
    assert_eq!(placement(&site, "plain"), before);
    site.end();
}
