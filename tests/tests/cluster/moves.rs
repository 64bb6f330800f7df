//! Brokers that come back at another address, or with other data: no message and no commit reaches the wrong broker
//! or the wrong topic, and consumers continue.

use ringmq::{
    Client, ConsumeFrom, Filter, Message, MissedCause, Producer, PullConsumer, Queue, TopicSpec,
};
use ringmq_test_kit::messages::{
    body_text, create_topic, poll_all, queue_bounds, send_all, wait_for_brokers, wait_for_topic,
};
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_tests::corruption::{copy_directory, move_directory};
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

const SHORT_TIMEOUT: Duration = Duration::from_millis(300);

fn start_cluster(brokers: &[&str], shards: &str) -> Cluster {
    Cluster::builder().brokers(brokers).broker_flags(&["--shards", shards]).start()
}

async fn start_consumer(client: &Client, group: &str, topic: &str) -> PullConsumer {
    let consumer = client.pull_consumer(group).from(ConsumeFrom::First);
    consumer.subscribe(topic, Filter::all()).build().await.unwrap()
}

/// Polls until `count` messages have arrived, and returns their bodies.
async fn poll_bodies(consumer: &mut PullConsumer, count: usize) -> Vec<String> {
    poll_all(consumer, count).await.iter().map(body_text).collect()
}

/// Retries until the call succeeds, as an application would. Every error must be retryable.
async fn retry_transient<T>(what: &str, mut attempt: impl AsyncFnMut() -> ringmq::Result<T>) -> T {
    until_ok(what, async || {
        attempt().await.inspect_err(|error| assert!(error.is_retryable(), "{what}: {error}"))
    })
    .await
}

/// The offset that a group has committed on each broker of a topic.
async fn committed_offsets(
    client: &Client,
    group: &str,
    topic: &str,
) -> BTreeMap<String, Option<u64>> {
    let lag = client.admin().lag(group).await.unwrap();
    let in_topic = lag.into_iter().filter(|lag| *lag.queue.topic == *topic);
    in_topic.map(|lag| (lag.queue.broker.to_string(), lag.committed)).collect()
}

fn messages_for(topic: &str, broker: &str, count: u64) -> impl Iterator<Item = Message> {
    let queue = Queue::new(topic, broker, 0);
    (0..count).map(move |n| Message::new(&*queue.topic, format!("{n}")).queue(queue.clone()))
}

#[tokio::test(flavor = "multi_thread")]
async fn brokers_that_swap_addresses_get_none_of_each_others_requests() {
    let cluster = start_cluster(&["broker-a", "broker-b"], "1");
    let (a, b) = (cluster.broker("broker-a"), cluster.broker("broker-b"));
    let name_server = &cluster.name_servers()[0];
    let client = cluster.new_client().await;
    // Create the topics in opposite orders, so that their ids are swapped between the brokers.
    for (broker, topic) in [
        ("broker-a", "orders"),
        ("broker-a", "invoices"),
        ("broker-b", "invoices"),
        ("broker-b", "orders"),
    ] {
        let spec = TopicSpec::new(topic).queues(1).on_broker(broker);
        client.admin().create_topic(spec).await.unwrap();
    }
    let producer = client.producer("shop").timeout(SHORT_TIMEOUT).build().await.unwrap();
    let messages =
        messages_for("orders", "broker-a", 50).chain(messages_for("orders", "broker-b", 5));
    send_all(&producer, messages).await;
    let mut consumer = start_consumer(&client, "billing", "orders").await;
    poll_bodies(&mut consumer, 55).await;

    // The name server is offline, so the client does not learn of the new addresses.
    name_server.kill();
    let swapped = [b.address(), a.address()];
    cluster.brokers().for_each(TestServer::stop);
    for (broker, address) in cluster.brokers().zip(swapped) {
        broker.set_address(address);
        broker.start();
    }
    // If the outage outlasts the member's session, its queues are revoked and delivered again.
    let is_transient =
        |error: &ringmq::Error| error.is_retryable() || error.kind() == ringmq::ErrorKind::Fenced;
    let error = consumer.commit().await.unwrap_err();
    assert!(is_transient(&error), "{error}");
    let mut sent = 55;
    sent += count_acked_of_four_sends(&producer).await;

    name_server.start();
    wait_for_brokers(&client, 2).await;
    until("each broker has the offset of its own queue", async || {
        if let Err(error) = consumer.commit().await {
            assert!(is_transient(&error), "{error}");
            return false;
        }
        let committed = committed_offsets(&client, "billing", "orders").await;
        let [on_a, on_b] =
            ["broker-a", "broker-b"].map(|it| committed.get(it).copied().flatten().unwrap_or(0));
        assert!(on_a <= sent - 5 && on_b <= sent - 50, "{committed:?}");
        let is_complete = on_a >= 50 && on_b >= 5;
        if !is_complete && let Err(error) = consumer.poll(SHORT_TIMEOUT).await {
            assert!(is_transient(&error), "{error}");
        }
        is_complete
    })
    .await;
    let _more =
        retry_transient("send", async || producer.send(Message::new("orders", "more")).await).await;
    let end = async |topic: &str| -> u64 {
        queue_bounds(&client, topic).await.values().map(|(_, end)| end).sum()
    };
    assert_eq!(end("invoices").await, 0, "messages for another topic");
    assert!(end("orders").await > sent, "each acknowledged message is there");
    poll_bodies(&mut consumer, 1).await;
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
}

/// Tries four sends; returns how many messages were acknowledged.
async fn count_acked_of_four_sends(producer: &Producer) -> u64 {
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
async fn a_restored_broker_delivers_every_new_message_and_reuses_no_topic_id() {
    let cluster = start_cluster(&["broker-a"], "1");
    let (broker, backup) = (cluster.first_broker(), cluster.directory().join("copy"));
    let client = cluster.new_client().await;
    create_topic(&client, "orders", 1).await;
    let producer = client.producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
    send_all(&producer, messages_for("orders", "broker-a", 10)).await;
    let missed = Arc::new(Mutex::new(Vec::new()));
    let into = Arc::clone(&missed);
    let consumer = client.pull_consumer("billing").from(ConsumeFrom::First);
    let consumer = consumer.on_missed(move |missed| into.lock().unwrap().push(missed.clone()));
    let mut consumer = consumer.subscribe("orders", Filter::all()).build().await.unwrap();
    poll_bodies(&mut consumer, 10).await;
    consumer.commit().await.unwrap();

    broker.stop();
    copy_directory(&broker.directory(), &backup);
    broker.start();
    let started = SystemTime::now();
    wait_for_topic(&client, "orders").await;
    create_topic(&client, "invoices", 1).await;
    let before = client.admin().route("invoices").await.unwrap();
    send_all(&producer, messages_for("orders", "broker-a", 30)).await;
    poll_bodies(&mut consumer, 30).await;
    consumer.commit().await.unwrap();

    broker.kill();
    move_directory(&backup, &broker.directory());
    // Topic ids derive from the broker's start time in seconds, so let more seconds pass than
    // topics were created.
    tokio::time::sleep(Duration::from_secs(5).saturating_sub(started.elapsed().unwrap())).await;
    broker.start();
    wait_for_topic(&client, "orders").await;
    let new = (0..25).map(|n| Message::new("orders", format!("new {n}")));
    send_all(&producer, new).await;
    let received = poll_bodies(&mut consumer, 25).await;
    let expected: Vec<String> = (0..25).map(|n| format!("new {n}")).collect();
    assert_eq!(received, expected, "those at offsets that were read before");
    retry_transient("commit", async || consumer.commit().await).await;
    assert_eq!(
        committed_offsets(&client, "billing", "orders").await,
        BTreeMap::from([("broker-a".to_owned(), Some(35))])
    );
    let reports = missed.lock().unwrap().clone();
    assert_eq!(reports.len(), 1, "{reports:?}");
    assert_eq!((reports[0].offsets.clone(), reports[0].cause), (10..40, MissedCause::Lost));
    let reported = || broker.metric("ringmq_queues_set_back_total") >= 1.0;
    eventually("the broker reports it", reported);
    create_topic(&client, "refunds", 1).await;
    let after = client.admin().route("refunds").await.unwrap();
    assert_ne!(after.brokers[0].topic_id, before.brokers[0].topic_id);
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
}

/// Waits until a consumer reads every queue.
async fn wait_for_all_queues(consumer: &mut PullConsumer) {
    let started = Instant::now();
    while consumer.positions().len() < 8 {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{:?}", consumer.positions());
        consumer.poll(Duration::from_millis(10)).await.unwrap();
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn every_queue_of_a_restored_backup_is_reported_at_its_first_start() {
    let cluster = start_cluster(&["broker-a"], "2");
    let (broker, backup) = (cluster.first_broker(), cluster.directory().join("copy"));
    let client = cluster.new_client().await;
    create_topic(&client, "orders", 8).await;
    let producer = client.producer("shop").timeout(WAIT_TIMEOUT).build().await.unwrap();
    let to_each = || {
        let to = |n: u32| Message::new("orders", "one").queue(Queue::new("orders", "broker-a", n));
        (0..8).map(to)
    };
    let mut consumers = Vec::new();
    for group in ["billing", "shipping"] {
        let mut consumer = start_consumer(&client, group, "orders").await;
        wait_for_all_queues(&mut consumer).await;
        consumers.push(consumer);
    }
    broker.stop();
    copy_directory(&broker.directory(), &backup);

    broker.start();
    wait_for_topic(&client, "orders").await;
    // The queues go to another member and come back: the backup knows nothing of that.
    let mut other = start_consumer(&client, "billing", "orders").await;
    let started = Instant::now();
    while other.positions().is_empty() {
        assert!(started.elapsed() < WAIT_TIMEOUT, "nothing goes to the other member");
        consumers[0].poll(Duration::from_millis(10)).await.unwrap();
        other.poll(Duration::from_millis(10)).await.unwrap();
    }
    other.close(WAIT_TIMEOUT).await.unwrap();
    wait_for_all_queues(&mut consumers[0]).await;
    send_all(&producer, to_each()).await;
    for consumer in &mut consumers {
        poll_bodies(consumer, 8).await;
        consumer.commit().await.unwrap();
        // A paused consumer fetches nothing, so only its group membership makes it contact the
        // broker.
        for (queue, _) in consumer.positions() {
            consumer.pause(&queue);
        }
    }
    broker.stop();
    move_directory(&backup, &broker.directory());

    broker.start();
    let reported = || broker.metric("ringmq_queues_set_back_total") >= 8.0;
    eventually("each queue is reported", reported);
    let status = cluster.cli("cluster status").output().stdout;
    assert!(status.contains("lost the newest messages of 8 queues"), "{status}");
    for consumer in consumers {
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    }
    client.shutdown(WAIT_TIMEOUT).await.unwrap();
}
