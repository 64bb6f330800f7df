//! A group that starts at the last offset gets every message that is sent after its first consumer
//! was built, or after it was declared, whatever happens later. By default a new group gets all.

use super::{let_time_pass, numbered_bodies};
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, with_cluster};
use ringmq::{
    Client, ConsumeFrom, Filter, Message, PullConsumer, PushConsumer, SimpleConsumer, TopicSpec,
};
use ringmq_test_kit::messages::{
    body_text, create_topic, send_all, send_bodies, wait_for_brokers, wait_for_topic,
};
use ringmq_test_kit::{Cluster, SMALL_SEGMENTS, WAIT_TIMEOUT, until};
use std::collections::HashSet;
use std::ops::Range;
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
        cluster: &Cluster,
        client: &Client,
        group: &str,
        topic: &str,
    ) -> AnyConsumer {
        AnyConsumer::start_from(Some(ConsumeFrom::Last), kind, cluster, client, group, topic).await
    }

    /// Builds a consumer with this start; `None`: with the default.
    async fn start_from(
        from: Option<ConsumeFrom>,
        kind: &str,
        cluster: &Cluster,
        client: &Client,
        group: &str,
        topic: &str,
    ) -> AnyConsumer {
        match kind {
            "pull" => {
                let builder = client.pull_consumer(group).subscribe(topic, Filter::all());
                let builder = from.into_iter().fold(builder, |it, from| it.from(from));
                AnyConsumer::Pull(builder.build().await.unwrap())
            }
            "simple" => {
                let builder = client.simple_consumer(group).subscribe(topic, Filter::all());
                let builder = from.into_iter().fold(builder, |it, from| it.from(from));
                AnyConsumer::Simple(builder.build().await.unwrap())
            }
            _ => {
                let seen = DeliveryLog::default();
                let mut builder = client.push_consumer(group).subscribe(topic, Filter::all());
                if kind == "broadcasting" {
                    builder = builder.broadcasting().offsets_file(cluster.directory().join(group));
                }
                let builder = from.into_iter().fold(builder, |it, from| it.from(from));
                let listening = builder.listen(seen.accepting());
                AnyConsumer::Push(listening.await.unwrap(), seen)
            }
        }
    }

    /// Receives at least `count` messages, and returns their sorted bodies.
    async fn receive_bodies(&mut self, count: usize) -> Vec<String> {
        let mut bodies = Vec::new();
        let started = Instant::now();
        while bodies.len() < count {
            assert!(started.elapsed() < WAIT_TIMEOUT, "only {bodies:?} of {count} came");
            match self {
                AnyConsumer::Pull(consumer) => {
                    let records = consumer.poll(Duration::from_millis(100)).await.unwrap();
                    bodies.extend(records.iter().map(body_text));
                }
                AnyConsumer::Push(_, seen) => {
                    until("all of them came", async || seen.count() >= count).await;
                    bodies = seen.sorted_bodies();
                }
                AnyConsumer::Simple(consumer) => {
                    let received = consumer.receive(32, Duration::from_millis(100)).await.unwrap();
                    for message in received {
                        bodies.push(body_text(&message));
                        message.ack().await.unwrap();
                    }
                }
            }
        }
        bodies.sort_unstable();
        bodies
    }

    /// Receives exactly the messages with these numbers.
    async fn expect_numbers(&mut self, kind: &str, numbers: Range<u32>) {
        let expected = Vec::from_iter(numbered_bodies(numbers));
        assert_eq!(self.receive_bodies(expected.len()).await, expected, "{kind}");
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
    with_cluster(Cluster::single().topic("orders", 8), async |cluster, client| {
        let producer = client.producer("tests").build().await.unwrap();
        let mut sent = 0..40;
        for kind in CONSUMER_KINDS {
            for group in 0..3 {
                let group = format!("{kind}-{group}");
                let mut consumer =
                    AnyConsumer::start(kind, cluster, client, &group, "orders").await;
                let messages = numbered_bodies(sent.clone()).map(|it| Message::new("orders", it));
                send_all(&producer, messages).await;
                consumer.expect_numbers(kind, sent.clone()).await;
                consumer.close().await;
                sent = sent.end..sent.end + 40;
            }
        }
        producer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn no_message_sent_while_a_group_was_offline_is_skipped() {
    let cluster = Cluster::single().start();
    let mut sent = 20;
    cluster.run(async |client| {
        for kind in CONSUMER_KINDS {
            create_topic(&client, kind, 1).await;
            send_bodies(&client, kind, numbered_bodies(0..10)).await;
            // The consumer closes before it has received anything that it could commit.
            AnyConsumer::start(kind, &cluster, &client, kind, kind).await.close().await;
            send_bodies(&client, kind, numbered_bodies(10..sent)).await;
        }
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        for kind in CONSUMER_KINDS {
            wait_for_topic(&client, kind).await;
            let start = || AnyConsumer::start(kind, &cluster, &client, kind, kind);
            let mut consumer = start().await;
            consumer.expect_numbers(kind, 10..20).await;
            if let AnyConsumer::Pull(consumer) = &mut consumer {
                consumer.commit().await.unwrap();
            }
            consumer.close().await;
            // Nothing is skipped either when the topic gets more queues, or is deleted and created
            // again.
            client.admin().alter_topic(TopicSpec::new(kind).queues(8)).await.unwrap();
            send_bodies(&client, kind, numbered_bodies(sent..sent + 80)).await;
            let mut consumer = start().await;
            consumer.expect_numbers(kind, sent..sent + 80).await;
            consumer.close().await;
            client.admin().delete_topic(kind).await.unwrap();
            create_topic(&client, kind, 4).await;
            sent += 80;
            send_bodies(&client, kind, numbered_bodies(sent..sent + 20)).await;
            let mut consumer = start().await;
            consumer.expect_numbers(kind, sent..sent + 20).await;
            consumer.close().await;
        }
    });
    cluster.shut_down();
}

#[test]
fn a_broker_that_gets_the_topic_later_delivers_all_its_messages() {
    let mut cluster = Cluster::builder().start();
    cluster.add_broker("broker-a", &SMALL_SEGMENTS);
    cluster.define_replica("broker-b", &[]);
    cluster.run(async |client| {
        create_topic(&client, "orders", 2).await;
        send_bodies(&client, "orders", numbered_bodies(0..10)).await;
        for kind in CONSUMER_KINDS {
            AnyConsumer::start(kind, &cluster, &client, kind, "orders").await.close().await;
        }
        cluster.broker("broker-b").start();
        wait_for_brokers(&client, 2).await;
        let has_both = async || client.admin().route("orders").await.unwrap().brokers.len() == 2;
        until("the route has both brokers", has_both).await;
        send_bodies(&client, "orders", numbered_bodies(10..110)).await;
        let_time_pass(Duration::from_millis(2)).await;
        for kind in CONSUMER_KINDS {
            let mut consumer = AnyConsumer::start(kind, &cluster, &client, kind, "orders").await;
            consumer.expect_numbers(kind, 10..110).await;
            consumer.close().await;
        }
    });
    cluster.shut_down();
}

#[test]
fn a_new_group_starts_at_once_on_responsive_brokers_and_later_on_a_frozen_one() {
    let mut cluster = Cluster::builder().start();
    cluster.add_broker("broker-a", &SMALL_SEGMENTS);
    cluster.add_broker("broker-b", &[]);
    cluster.run(async |client| {
        create_topic(&client, "orders", 1).await;
        let producer = client.producer("tests").timeout(WAIT_TIMEOUT).build().await.unwrap();
        let queues = producer.queues("orders").await.unwrap();
        let enqueue_to = |queue: usize, body: String| {
            producer.enqueue(Message::new("orders", body).queue(queues[queue].clone()))
        };
        // Connect the producer to both brokers before one is frozen.
        for queue in 0..2 {
            let _ = enqueue_to(queue, "early".to_owned()).await.unwrap().await.unwrap();
        }
        cluster.first_broker().freeze();
        let building = CONSUMER_KINDS.map(async |kind| {
            let timeout = WAIT_TIMEOUT * 2;
            let client = cluster.client_builder().connect_timeout(timeout).request_timeout(timeout);
            AnyConsumer::start(kind, &cluster, &client.connect().await.unwrap(), kind, "orders")
                .await
        });
        let building = tokio::time::timeout(WAIT_TIMEOUT, futures_util::future::join_all(building));
        let mut consumers = building.await.expect("a frozen broker holds nobody up");
        let frozen = enqueue_to(0, "frozen".to_owned()).await.unwrap();
        let _ = enqueue_to(1, "working".to_owned()).await.unwrap().await.unwrap();
        for consumer in &mut consumers {
            consumer.expect_bodies(&["working".to_owned()]).await;
        }
        cluster.first_broker().thaw();
        let _ = frozen.await.unwrap();
        for mut consumer in consumers {
            consumer.expect_bodies(&["frozen".to_owned()]).await;
            consumer.close().await;
        }
    });
    cluster.shut_down();
}

#[test]
fn by_default_a_new_group_gets_all_messages_and_a_group_that_has_started_replays_none() {
    let builder = Cluster::builder().brokers(&["a", "b"]).topic("orders", 2);
    with_cluster(builder, async |cluster, client| {
        send_bodies(client, "orders", numbered_bodies(0..10)).await;
        let start = async |from, kind, age: &str| {
            let group = format!("{age}-{kind}");
            AnyConsumer::start_from(from, kind, cluster, client, &group, "orders").await
        };
        let mut broadcasting = start(None, "broadcasting", "new").await;
        for kind in CONSUMER_KINDS {
            start(Some(ConsumeFrom::Last), kind, "old").await.close().await;
        }
        send_bodies(client, "orders", numbered_bodies(10..20)).await;
        broadcasting.expect_numbers("broadcasting", 10..20).await;
        broadcasting.close().await;
        for kind in ["pull", "push", "simple"] {
            for (age, first) in [("new", 0), ("old", 10)] {
                let mut consumer = start(None, kind, age).await;
                consumer.expect_numbers(kind, first..20).await;
                consumer.close().await;
            }
        }
    });
}

#[test]
fn a_declared_group_gets_every_message_since_its_declaration() {
    with_cluster(Cluster::single().topic("orders", 2), async |cluster, client| {
        let kinds = ["pull", "push", "simple"];
        send_bodies(client, "orders", numbered_bodies(0..10)).await;
        // A declaration counts as a second earlier, because clocks differ.
        let_time_pass(Duration::from_millis(1100)).await;
        for kind in kinds {
            cluster.cli(&format!("group create {kind}")).succeeds();
        }
        send_bodies(client, "orders", numbered_bodies(10..20)).await;
        for kind in kinds {
            let mut consumer = AnyConsumer::start(kind, cluster, client, kind, "orders").await;
            consumer.expect_numbers(kind, 10..20).await;
            consumer.close().await;
        }
    });
}
