//! A group that starts at the last offset gets every message that is sent after its first consumer
//! was built, whatever happens later.

use super::{CLOSE_TIMEOUT, DeliveryLog, create_test_topic, let_time_pass, numbered_bodies, send};
use ringmq::{
    Client, ConsumeFrom, Filter, Message, PullConsumer, PushConsumer, SimpleConsumer, TopicSpec,
};
use ringmq_tests::server::{BrokerOptions, WAIT_TIMEOUT};
use ringmq_tests::test_cluster::{TestCluster, wait_for_brokers};
use ringmq_tests::wait::until;
use std::collections::HashSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

/// A pull, push or simple consumer.
enum AnyConsumer {
    Pull(PullConsumer),
    Push(PushConsumer, DeliveryLog),
    Simple(SimpleConsumer),
}

const CONSUMER_KINDS: [&str; 4] = ["pull", "push", "simple", "broadcasting"];

impl AnyConsumer {
    /// Builds a consumer that starts at the last offset. Returns as soon as `build` or `listen`
    /// does.
    async fn start(
        kind: &str,
        client: &Client,
        group: &str,
        topic: &str,
        directory: &Path,
    ) -> AnyConsumer {
        match kind {
            "pull" => {
                let builder = client.pull_consumer(group).subscribe(topic, Filter::all());
                AnyConsumer::Pull(builder.from(ConsumeFrom::Last).build().await.unwrap())
            }
            "simple" => {
                let builder = client.simple_consumer(group).subscribe(topic, Filter::all());
                AnyConsumer::Simple(builder.from(ConsumeFrom::Last).build().await.unwrap())
            }
            _ => {
                let seen = DeliveryLog::default();
                let sink = seen.clone();
                let mut builder = client.push_consumer(group).subscribe(topic, Filter::all());
                if kind == "broadcasting" {
                    builder = builder.broadcasting().offsets_file(directory.join(group));
                }
                let listening = builder.from(ConsumeFrom::Last).listen(move |record| {
                    sink.add(&record);
                    async { Ok::<(), Infallible>(()) }
                });
                AnyConsumer::Push(listening.await.unwrap(), seen)
            }
        }
    }

    /// Receives at least `count` messages, and returns their sorted bodies.
    async fn receive_bodies(&mut self, count: usize) -> Vec<String> {
        let mut bodies = Vec::new();
        let started = Instant::now();
        let body = |body: &[u8]| String::from_utf8(body.to_vec()).unwrap();
        while bodies.len() < count {
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "{} of {count} came: {bodies:?}",
                bodies.len()
            );
            match self {
                AnyConsumer::Pull(consumer) => {
                    let records = consumer.poll(Duration::from_millis(100)).await.unwrap();
                    bodies.extend(records.iter().map(|record| body(record.body())));
                }
                AnyConsumer::Push(_, seen) => {
                    until("all of them came", async || seen.all().len() >= count).await;
                    bodies = seen.sorted_bodies();
                }
                AnyConsumer::Simple(consumer) => {
                    let received = consumer.receive(32, Duration::from_millis(100)).await.unwrap();
                    for message in received {
                        bodies.push(body(message.body()));
                        message.ack().await.unwrap();
                    }
                }
            }
        }
        bodies.sort_unstable();
        bodies
    }

    /// Receives messages until all of these bodies have arrived.
    async fn expect_bodies(&mut self, expected: &[String]) {
        let mut bodies = HashSet::new();
        let started = Instant::now();
        while !expected.iter().all(|body| bodies.contains(body)) {
            assert!(started.elapsed() < WAIT_TIMEOUT, "{bodies:?} came, not {expected:?}");
            bodies.extend(self.receive_bodies(1).await);
            let_time_pass(Duration::from_millis(2)).await;
        }
    }

    async fn close(self) {
        match self {
            AnyConsumer::Pull(consumer) => consumer.close(CLOSE_TIMEOUT).await.unwrap(),
            AnyConsumer::Push(consumer, _) => consumer.close(CLOSE_TIMEOUT).await.unwrap(),
            AnyConsumer::Simple(consumer) => consumer.close(CLOSE_TIMEOUT).await.unwrap(),
        }
    }
}

#[test]
fn messages_sent_after_a_consumer_is_built_are_delivered() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 8).await;
        let producer = client.producer("tests").build().await.unwrap();
        let mut sent = 0..40;
        for kind in CONSUMER_KINDS {
            for group in 0..3 {
                let group = format!("{kind}-{group}");
                let mut consumer =
                    AnyConsumer::start(kind, &client, &group, "orders", directory.path()).await;
                let messages =
                    numbered_bodies(sent.clone()).map(|body| ringmq::Message::new("orders", body));
                ringmq_tests::test_cluster::send_all(&producer, messages).await;
                assert_eq!(
                    consumer.receive_bodies(40).await,
                    numbered_bodies(sent.clone()).collect::<Vec<_>>()
                );
                consumer.close().await;
                sent = sent.end..sent.end + 40;
            }
        }
        producer.close(CLOSE_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

#[test]
fn no_message_sent_while_a_group_was_offline_is_skipped() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    let mut sent = 20;
    cluster.run(async |client| {
        for kind in CONSUMER_KINDS {
            create_test_topic(&client, kind, 1).await;
            send(&client, kind, numbered_bodies(0..10)).await;
            // The consumer closes before it has received anything that it could commit.
            AnyConsumer::start(kind, &client, kind, kind, directory.path()).await.close().await;
            send(&client, kind, numbered_bodies(10..sent)).await;
        }
    });
    let cluster = cluster.kill_and_restart();
    cluster.run(async |client| {
        for kind in CONSUMER_KINDS {
            ringmq_tests::test_cluster::wait_for_topic(&client, kind).await;
            let mut consumer =
                AnyConsumer::start(kind, &client, kind, kind, directory.path()).await;
            assert_eq!(
                consumer.receive_bodies(10).await,
                numbered_bodies(10..20).collect::<Vec<_>>(),
                "{kind}"
            );
            if let AnyConsumer::Pull(consumer) = &mut consumer {
                consumer.commit().await.unwrap();
            }
            consumer.close().await;
            // Nothing is skipped either when the topic gets more queues, or is deleted and created
            // again.
            client.admin().alter_topic(TopicSpec::new(kind).queues(8)).await.unwrap();
            send(&client, kind, numbered_bodies(sent..sent + 80)).await;
            let mut consumer =
                AnyConsumer::start(kind, &client, kind, kind, directory.path()).await;
            let expected: Vec<String> = numbered_bodies(sent..sent + 80).collect();
            assert_eq!(consumer.receive_bodies(80).await, expected, "{kind}");
            consumer.close().await;
            client.admin().delete_topic(kind).await.unwrap();
            create_test_topic(&client, kind, 4).await;
            sent += 80;
            send(&client, kind, numbered_bodies(sent..sent + 20)).await;
            let mut consumer =
                AnyConsumer::start(kind, &client, kind, kind, directory.path()).await;
            let expected: Vec<String> = numbered_bodies(sent..sent + 20).collect();
            assert_eq!(consumer.receive_bodies(20).await, expected, "{kind}");
            consumer.close().await;
        }
    });
    cluster.shut_down();
}

#[test]
fn a_broker_that_gets_the_topic_later_delivers_all_its_messages() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 2).await;
        send(&client, "orders", numbered_bodies(0..10)).await;
        for kind in CONSUMER_KINDS {
            AnyConsumer::start(kind, &client, kind, "orders", directory.path()).await.close().await;
        }
        let mut options = BrokerOptions::new("broker-b", &directory.path().join("second"));
        options.namesrv = vec![cluster.namesrv().parse().unwrap()];
        let second = options.start();
        wait_for_brokers(&client, 2).await;
        let has_both = async || client.admin().route("orders").await.unwrap().brokers.len() == 2;
        until("the route has both brokers", has_both).await;
        send(&client, "orders", numbered_bodies(10..110)).await;
        let_time_pass(Duration::from_millis(2)).await;
        for kind in CONSUMER_KINDS {
            let mut consumer =
                AnyConsumer::start(kind, &client, kind, "orders", directory.path()).await;
            let expected: Vec<String> = numbered_bodies(10..110).collect();
            assert_eq!(consumer.receive_bodies(100).await, expected, "{kind}");
            consumer.close().await;
        }
        assert_eq!(second.terminate(), Some(0));
    });
    cluster.shut_down();
}

#[test]
fn a_new_group_starts_at_once_on_responsive_brokers_and_later_on_a_frozen_one() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    let mut options = BrokerOptions::new("broker-b", &directory.path().join("second"));
    options.namesrv = vec![cluster.namesrv().parse().unwrap()];
    let second = options.start();
    cluster.run(async |client| {
        wait_for_brokers(&client, 2).await;
        create_test_topic(&client, "orders", 1).await;
        let producer = client.producer("tests").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let queues = producer.queues("orders").await.unwrap();
        let enqueue_to = |queue: usize, body: String| {
            producer.enqueue(Message::new("orders", body).queue(queues[queue].clone()))
        };
        // Connect the producer to both brokers before one is frozen.
        for queue in 0..2 {
            let _ = enqueue_to(queue, "early".to_owned()).await.unwrap().await.unwrap();
        }
        cluster.broker().freeze();
        let mut building = Vec::new();
        for kind in CONSUMER_KINDS {
            let servers = cluster.namesrv();
            let directory = directory.path();
            building.push(async move {
                let timeout = WAIT_TIMEOUT * 2;
                let client =
                    Client::builder(servers).connect_timeout(timeout).request_timeout(timeout);
                let client = client.connect().await.unwrap();
                AnyConsumer::start(kind, &client, kind, "orders", directory).await
            });
        }
        let building = tokio::time::timeout(WAIT_TIMEOUT, futures_util::future::join_all(building));
        let mut consumers = building.await.expect("a frozen broker holds nobody up");
        let frozen = enqueue_to(0, "frozen".to_owned()).await.unwrap();
        let _ = enqueue_to(1, "working".to_owned()).await.unwrap().await.unwrap();
        for consumer in &mut consumers {
            consumer.expect_bodies(&["working".to_owned()]).await;
        }
        cluster.broker().thaw();
        let _ = frozen.await.unwrap();
        for mut consumer in consumers {
            consumer.expect_bodies(&["frozen".to_owned()]).await;
            consumer.close().await;
        }
    });
    assert_eq!(second.terminate(), Some(0));
    cluster.shut_down();
}
