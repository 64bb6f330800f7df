//! Brokers that come back at another address, or with other data: no message and no commit reaches the wrong broker
//! or the wrong topic, and consumers continue.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, Filter, Message, MissedCause, Producer, PullConsumer, Queue, TopicSpec,
};
use ringmq_tests::durability::restart;
use ringmq_tests::server::{BrokerOptions, PATIENCE, binary, namesrv, namesrv_at};
use ringmq_tests::site::{bounds, send_all, wait_for_brokers, wait_for_topic};
use ringmq_tests::wait::{eventually, until_ok};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

const SOON: Duration = Duration::from_millis(300);

fn broker(name: &str, folder: &Path, namesrv: SocketAddr) -> BrokerOptions {
    let mut options = BrokerOptions::new(name, &folder.join(name));
    (options.namesrv, options.shards) = (vec![namesrv], 1);
    options
}

async fn reader(client: &Client, group: &str, topic: &str) -> PullConsumer {
    let consumer = client.pull_consumer(group).from(ConsumeFrom::First);
    consumer.subscribe(topic, Filter::all()).build().await.unwrap()
}

/// Polls until this many messages came.
async fn read(consumer: &mut PullConsumer, count: usize) -> Vec<String> {
    let (begun, mut bodies) = (Instant::now(), Vec::new());
    while bodies.len() < count {
        assert!(begun.elapsed() < PATIENCE, "{} of {count} messages came", bodies.len());
        let records = consumer.poll(SOON).await.unwrap();
        bodies.extend(records.iter().map(|r| String::from_utf8(r.body().to_vec()).unwrap()));
    }
    bodies
}

/// Tries until it succeeds: what a program does with an error that passes.
async fn retried<T>(what: &str, mut attempt: impl AsyncFnMut() -> ringmq::Result<T>) -> T {
    until_ok(what, async || {
        attempt().await.inspect_err(|error| assert!(error.is_retryable(), "{what}: {error}"))
    })
    .await
}

/// What a group has committed on each broker of a topic.
async fn committed(client: &Client, group: &str, topic: &str) -> BTreeMap<String, Option<u64>> {
    let lag = client.admin().lag(group).await.unwrap();
    let of = lag.into_iter().filter(|lag| *lag.queue.topic == *topic);
    of.map(|lag| (lag.queue.broker.to_string(), lag.committed)).collect()
}

fn to(topic: &str, broker: &str, count: u64) -> impl Iterator<Item = Message> {
    let queue = Queue::new(topic, broker, 0);
    (0..count).map(move |n| Message::new(&*queue.topic, format!("{n}")).queue(queue.clone()))
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_that_swap_addresses_get_nothing_that_is_the_others() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let at = names.address();
    let mut a = broker("broker-a", folder.path(), at);
    let mut b = broker("broker-b", folder.path(), at);
    let (on_a, on_b) = (a.start(), b.start());
    let client = Client::connect(at.to_string()).await.unwrap();
    wait_for_brokers(&client, 2).await;
    // Their topics have each other's numbers.
    for (broker, topic) in [
        ("broker-a", "orders"),
        ("broker-a", "invoices"),
        ("broker-b", "invoices"),
        ("broker-b", "orders"),
    ] {
        let spec = TopicSpec::new(topic).queues(1).on_broker(broker);
        client.admin().create_topic(spec).await.unwrap();
    }
    let producer = client.producer("shop").timeout(SOON).build().await.unwrap();
    send_all(&producer, to("orders", "broker-a", 50).chain(to("orders", "broker-b", 5))).await;
    let mut consumer = reader(&client, "billing", "orders").await;
    read(&mut consumer, 55).await;

    // The name server is away: nobody tells the client of what changes.
    names.kill();
    (a.port, b.port) = (on_b.address().port(), on_a.address().port());
    assert_eq!((on_a.terminate(), on_b.terminate()), (Some(0), Some(0)));
    let _on = (restart(&a), restart(&b));
    let lost = consumer.commit().await.unwrap_err();
    assert!(lost.is_retryable(), "{lost}");
    let mut sent = 55;
    sent += try_to_send(&producer).await;

    let _names = namesrv_at("names", at);
    retried("commit", async || consumer.commit().await).await;
    let _more = retried("send", async || producer.send(Message::new("orders", "more")).await).await;
    wait_for_brokers(&client, 2).await;
    let expected =
        BTreeMap::from([("broker-a".to_owned(), Some(50)), ("broker-b".to_owned(), Some(5))]);
    assert_eq!(committed(&client, "billing", "orders").await, expected);
    let end = async |topic: &str| -> u64 {
        bounds(&client, topic).await.values().map(|(_, end)| end).sum()
    };
    assert_eq!(end("invoices").await, 0, "messages for another topic");
    assert!(end("orders").await > sent, "each acknowledged message is there");
    read(&mut consumer, 1).await;
    consumer.close(SOON).await.unwrap();
    client.shutdown(Duration::from_secs(5)).await.unwrap();
}

/// Sends to whom it may reach; returns how many messages were acknowledged.
async fn try_to_send(producer: &Producer) -> u64 {
    let mut acknowledged = 0;
    for _ in 0..4 {
        match producer.send(Message::new("orders", "lost")).await {
            Ok(_) => acknowledged += 1,
            Err(error) => assert!(error.is_retryable(), "{error}"),
        }
    }
    acknowledged
}

#[tokio::test(flavor = "multi_thread")]
async fn a_broker_with_older_data_gives_every_new_message_and_no_number_twice() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let mut a = broker("broker-a", folder.path(), names.address());
    let copy = folder.path().join("copy");
    let on = a.start();
    a.port = on.address().port();
    let client = Client::connect(names.address().to_string()).await.unwrap();
    wait_for_brokers(&client, 1).await;
    client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
    let producer = client.producer("shop").timeout(Duration::from_secs(30)).build().await.unwrap();
    send_all(&producer, to("orders", "broker-a", 10)).await;
    let missed = Arc::new(Mutex::new(Vec::new()));
    let into = Arc::clone(&missed);
    let consumer = client.pull_consumer("billing").from(ConsumeFrom::First);
    let consumer = consumer.on_missed(move |missed| into.lock().unwrap().push(missed.clone()));
    let mut consumer = consumer.subscribe("orders", Filter::all()).build().await.unwrap();
    read(&mut consumer, 10).await;
    consumer.commit().await.unwrap();

    assert_eq!(on.terminate(), Some(0));
    copy_folder(&a.data_dir, &copy);
    let on = restart(&a);
    let started = SystemTime::now();
    wait_for_topic(&client, "orders").await;
    client.admin().create_topic(TopicSpec::new("invoices").queues(1)).await.unwrap();
    let before = client.admin().route("invoices").await.unwrap();
    send_all(&producer, to("orders", "broker-a", 30)).await;
    read(&mut consumer, 30).await;
    consumer.commit().await.unwrap();

    on.kill();
    std::fs::remove_dir_all(&a.data_dir).unwrap();
    std::fs::rename(&copy, &a.data_dir).unwrap();
    // Numbers go by the seconds at which a broker is started: more of them pass than topics were made.
    tokio::time::sleep(Duration::from_secs(5).saturating_sub(started.elapsed().unwrap())).await;
    let on = restart(&a);
    wait_for_topic(&client, "orders").await;
    let new = (0..25).map(|n| Message::new("orders", format!("new {n}")));
    send_all(&producer, new).await;
    let got = read(&mut consumer, 25).await;
    let expected: Vec<String> = (0..25).map(|n| format!("new {n}")).collect();
    assert_eq!(got, expected, "those at offsets that were read before");
    retried("commit", async || consumer.commit().await).await;
    assert_eq!(
        committed(&client, "billing", "orders").await,
        BTreeMap::from([("broker-a".to_owned(), Some(35))])
    );
    let told = missed.lock().unwrap().clone();
    assert_eq!(told.len(), 1, "{told:?}");
    assert_eq!((told[0].offsets.clone(), told[0].cause), (10..40, MissedCause::Lost));
    let reported = || on.metric("ringmq_queues_set_back_total") >= 1.0;
    eventually("the broker reports it", reported);
    client.admin().create_topic(TopicSpec::new("refunds").queues(1)).await.unwrap();
    let after = client.admin().route("refunds").await.unwrap();
    assert_ne!(after.brokers[0].topic_id, before.brokers[0].topic_id);
    consumer.close(SOON).await.unwrap();
    client.shutdown(Duration::from_secs(5)).await.unwrap();
}

/// Waits until a consumer reads every queue.
async fn until_it_has_all(consumer: &mut PullConsumer) {
    let begun = Instant::now();
    while consumer.positions().len() < 8 {
        assert!(begun.elapsed() < PATIENCE, "{:?}", consumer.positions());
        consumer.poll(Duration::from_millis(10)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_queue_of_an_older_copy_is_reported_at_its_first_start() {
    let folder = tempfile::tempdir().unwrap();
    let names = namesrv("names");
    let mut a = broker("broker-a", folder.path(), names.address());
    a.shards = 2;
    let copy = folder.path().join("copy");
    let on = a.start();
    a.port = on.address().port();
    let client = Client::connect(names.address().to_string()).await.unwrap();
    wait_for_brokers(&client, 1).await;
    client.admin().create_topic(TopicSpec::new("orders").queues(8)).await.unwrap();
    let producer = client.producer("shop").timeout(Duration::from_secs(30)).build().await.unwrap();
    let to_each = || {
        let to = |n: u32| Message::new("orders", "one").queue(Queue::new("orders", "broker-a", n));
        (0..8).map(to)
    };
    let mut consumers = Vec::new();
    for group in ["billing", "shipping"] {
        let mut consumer = reader(&client, group, "orders").await;
        until_it_has_all(&mut consumer).await;
        consumers.push(consumer);
    }
    assert_eq!(on.terminate(), Some(0));
    copy_folder(&a.data_dir, &copy);

    let on = restart(&a);
    wait_for_topic(&client, "orders").await;
    // The queues go to another member and come back: the copy knows nothing of that.
    let mut other = reader(&client, "billing", "orders").await;
    let begun = Instant::now();
    while other.positions().is_empty() {
        assert!(begun.elapsed() < PATIENCE, "nothing goes to the other member");
        consumers[0].poll(Duration::from_millis(10)).await.unwrap();
        other.poll(Duration::from_millis(10)).await.unwrap();
    }
    other.close(SOON).await.unwrap();
    until_it_has_all(&mut consumers[0]).await;
    send_all(&producer, to_each()).await;
    for consumer in &mut consumers {
        read(consumer, 8).await;
        consumer.commit().await.unwrap();
        // It asks for no messages, and so only its membership leads it to the broker.
        for (queue, _) in consumer.positions() {
            consumer.pause(&queue);
        }
    }
    assert_eq!(on.terminate(), Some(0));
    std::fs::remove_dir_all(&a.data_dir).unwrap();
    std::fs::rename(&copy, &a.data_dir).unwrap();

    let on = restart(&a);
    let reported = || on.metric("ringmq_queues_set_back_total") >= 8.0;
    eventually("each queue is reported", reported);
    let mut status = Command::new(binary("ringmq"));
    status.args(["cluster", "status", "--namesrv", &names.address().to_string()]);
    let status = String::from_utf8(status.output().unwrap().stdout).unwrap();
    assert!(status.contains("lost the newest messages of 8 queues"), "{status}");
    for consumer in consumers {
        consumer.close(Duration::from_secs(5)).await.unwrap();
    }
    client.shutdown(Duration::from_secs(5)).await.unwrap();
}

fn copy_folder(from: &Path, to: &Path) {
    std::fs::create_dir_all(to).unwrap();
    for entry in std::fs::read_dir(from).unwrap() {
        let entry = entry.unwrap();
        let (from, to) = (entry.path(), to.join(entry.file_name()));
        match entry.file_type().unwrap().is_dir() {
            true => copy_folder(&from, &to),
            false => drop(std::fs::copy(&from, &to).unwrap()),
        }
    }
}
