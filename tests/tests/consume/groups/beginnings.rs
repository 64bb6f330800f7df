//! A group that starts at the last message gets every message from when its first consumer was built, whatever happens then.

use super::{CLOSING, Seen, a_moment, numbered, send, topic};
use ringmq::{
    Client, ConsumeFrom, Filter, Message, PullConsumer, PushConsumer, SimpleConsumer, TopicSpec,
};
use ringmq_tests::server::{BrokerOptions, PATIENCE};
use ringmq_tests::site::{Site, wait_for_brokers};
use ringmq_tests::wait::until;
use std::collections::HashSet;
use std::convert::Infallible;
use std::path::Path;
use std::time::{Duration, Instant};

/// A consumer of each kind.
enum Consumer {
    Pull(PullConsumer),
    Push(PushConsumer, Seen),
    Simple(SimpleConsumer),
}

const KINDS: [&str; 4] = ["pull", "push", "simple", "broadcasting"];

impl Consumer {
    /// One that starts at the last message, as a user has it when `build` or `listen` returned.
    async fn of(kind: &str, client: &Client, group: &str, topic: &str, folder: &Path) -> Consumer {
        match kind {
            "pull" => {
                let builder = client.pull_consumer(group).subscribe(topic, Filter::all());
                Consumer::Pull(builder.from(ConsumeFrom::Last).build().await.unwrap())
            }
            "simple" => {
                let builder = client.simple_consumer(group).subscribe(topic, Filter::all());
                Consumer::Simple(builder.from(ConsumeFrom::Last).build().await.unwrap())
            }
            _ => {
                let seen = Seen::default();
                let into = seen.clone();
                let mut builder = client.push_consumer(group).subscribe(topic, Filter::all());
                if kind == "broadcasting" {
                    builder = builder.broadcasting().offsets_file(folder.join(group));
                }
                let listening = builder.from(ConsumeFrom::Last).listen(move |record| {
                    into.add(&record);
                    async { Ok::<(), Infallible>(()) }
                });
                Consumer::Push(listening.await.unwrap(), seen)
            }
        }
    }

    /// Bodies of the next messages, sorted: as many, and what else comes with them.
    async fn take(&mut self, count: usize) -> Vec<String> {
        let (mut bodies, begun) = (Vec::new(), Instant::now());
        let body = |body: &[u8]| String::from_utf8(body.to_vec()).unwrap();
        while bodies.len() < count {
            assert!(begun.elapsed() < PATIENCE, "{} of {count} came: {bodies:?}", bodies.len());
            match self {
                Consumer::Pull(consumer) => {
                    let records = consumer.poll(Duration::from_millis(100)).await.unwrap();
                    bodies.extend(records.iter().map(|record| body(record.body())));
                }
                Consumer::Push(_, seen) => {
                    until("all of them came", async || seen.all().len() >= count).await;
                    bodies = seen.bodies();
                }
                Consumer::Simple(consumer) => {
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

    /// Takes messages until all of these came.
    async fn take_these(&mut self, expected: &[String]) {
        let (mut bodies, begun) = (HashSet::new(), Instant::now());
        while !expected.iter().all(|body| bodies.contains(body)) {
            assert!(begun.elapsed() < PATIENCE, "{bodies:?} came, not {expected:?}");
            bodies.extend(self.take(1).await);
            a_moment(Duration::from_millis(2)).await;
        }
    }

    async fn close(self) {
        match self {
            Consumer::Pull(consumer) => consumer.close(CLOSING).await.unwrap(),
            Consumer::Push(consumer, _) => consumer.close(CLOSING).await.unwrap(),
            Consumer::Simple(consumer) => consumer.close(CLOSING).await.unwrap(),
        }
    }
}

#[test]
fn what_is_sent_once_a_consumer_is_built_arrives() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 8).await;
        let producer = client.producer("tests").build().await.unwrap();
        let mut sent = 0..40;
        for kind in KINDS {
            for group in 0..3 {
                let group = format!("{kind}-{group}");
                let mut consumer =
                    Consumer::of(kind, &client, &group, "orders", folder.path()).await;
                let messages =
                    numbered(sent.clone()).map(|body| ringmq::Message::new("orders", body));
                ringmq_tests::site::send_all(&producer, messages).await;
                assert_eq!(consumer.take(40).await, numbered(sent.clone()).collect::<Vec<_>>());
                consumer.close().await;
                sent = sent.end..sent.end + 40;
            }
        }
        producer.close(CLOSING).await.unwrap();
    });
    site.end();
}

#[test]
fn nothing_is_skipped_that_came_while_a_group_was_away() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let mut sent = 20;
    site.run(async |client| {
        for kind in KINDS {
            topic(&client, kind, 1).await;
            send(&client, kind, numbered(0..10)).await;
            // It ends before anything came that it could commit.
            Consumer::of(kind, &client, kind, kind, folder.path()).await.close().await;
            send(&client, kind, numbered(10..sent)).await;
        }
    });
    let site = site.kill_and_restart();
    site.run(async |client| {
        for kind in KINDS {
            ringmq_tests::site::wait_for_topic(&client, kind).await;
            let mut consumer = Consumer::of(kind, &client, kind, kind, folder.path()).await;
            assert_eq!(consumer.take(10).await, numbered(10..20).collect::<Vec<_>>(), "{kind}");
            if let Consumer::Pull(consumer) = &mut consumer {
                consumer.commit().await.unwrap();
            }
            consumer.close().await;
            // More queues, and the topic deleted and made again.
            client.admin().alter_topic(TopicSpec::new(kind).queues(8)).await.unwrap();
            send(&client, kind, numbered(sent..sent + 80)).await;
            let mut consumer = Consumer::of(kind, &client, kind, kind, folder.path()).await;
            let expected: Vec<String> = numbered(sent..sent + 80).collect();
            assert_eq!(consumer.take(80).await, expected, "{kind}");
            consumer.close().await;
            client.admin().delete_topic(kind).await.unwrap();
            topic(&client, kind, 4).await;
            sent += 80;
            send(&client, kind, numbered(sent..sent + 20)).await;
            let mut consumer = Consumer::of(kind, &client, kind, kind, folder.path()).await;
            let expected: Vec<String> = numbered(sent..sent + 20).collect();
            assert_eq!(consumer.take(20).await, expected, "{kind}");
            consumer.close().await;
        }
    });
    site.end();
}

#[test]
fn a_broker_that_has_the_topic_later_gives_everything_that_it_has() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 2).await;
        send(&client, "orders", numbered(0..10)).await;
        for kind in KINDS {
            Consumer::of(kind, &client, kind, "orders", folder.path()).await.close().await;
        }
        let mut options = BrokerOptions::new("broker-b", &folder.path().join("second"));
        options.namesrv = vec![site.namesrv().parse().unwrap()];
        let second = options.start();
        wait_for_brokers(&client, 2).await;
        let has_both = async || client.admin().route("orders").await.unwrap().brokers.len() == 2;
        until("the route has both brokers", has_both).await;
        send(&client, "orders", numbered(10..110)).await;
        a_moment(Duration::from_millis(2)).await;
        for kind in KINDS {
            let mut consumer = Consumer::of(kind, &client, kind, "orders", folder.path()).await;
            let expected: Vec<String> = numbered(10..110).collect();
            assert_eq!(consumer.take(100).await, expected, "{kind}");
            consumer.close().await;
        }
        assert_eq!(second.terminate(), Some(0));
    });
    site.end();
}

#[test]
fn a_new_group_begins_at_once_where_brokers_answer_and_elsewhere_when_they_do() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    let mut options = BrokerOptions::new("broker-b", &folder.path().join("second"));
    options.namesrv = vec![site.namesrv().parse().unwrap()];
    let second = options.start();
    site.run(async |client| {
        wait_for_brokers(&client, 2).await;
        topic(&client, "orders", 1).await;
        let producer = client.producer("tests").timeout(PATIENCE).build().await.unwrap();
        let queues = producer.queues("orders").await.unwrap();
        let to = |queue: usize, body: String| {
            producer.enqueue(Message::new("orders", body).queue(queues[queue].clone()))
        };
        // It has its connections.
        for queue in 0..2 {
            let _ = to(queue, "early".to_owned()).await.unwrap().await.unwrap();
        }
        site.broker().freeze();
        let mut building = Vec::new();
        for kind in KINDS {
            let (servers, folder) = (site.namesrv(), folder.path());
            building.push(async move {
                let limit = PATIENCE * 2;
                let client = Client::builder(servers).connect_timeout(limit).request_timeout(limit);
                let client = client.connect().await.unwrap();
                Consumer::of(kind, &client, kind, "orders", folder).await
            });
        }
        let building = tokio::time::timeout(PATIENCE, futures_util::future::join_all(building));
        let mut consumers = building.await.expect("a frozen broker holds nobody up");
        let frozen = to(0, "frozen".to_owned()).await.unwrap();
        let _ = to(1, "working".to_owned()).await.unwrap().await.unwrap();
        for consumer in &mut consumers {
            consumer.take_these(&["working".to_owned()]).await;
        }
        site.broker().thaw();
        let _ = frozen.await.unwrap();
        for mut consumer in consumers {
            consumer.take_these(&["frozen".to_owned()]).await;
            consumer.close().await;
        }
    });
    assert_eq!(second.terminate(), Some(0));
    site.end();
}
