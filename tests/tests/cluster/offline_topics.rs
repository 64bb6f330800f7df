//! `docs/internals/guarantees.md`, "fixed topic": a topic whose brokers are all offline still exists.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::fixed_topics::{findings, ringmq};
use ringmq::gateway::ordered_topics;
use ringmq::{Client, ErrorKind, Filter, Message, Queue, TopicSpec};
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::{eventually, until};
use std::time::Duration;

const AUTO_CREATE: &str = "--auto-create-topics=true";
/// One that an operator creates, and one that a send creates as for MQTT and AMQP clients.
const TOPICS: [&str; 2] = ["created", "implicit"];

fn run(site: &Site, line: &str) {
    let (is_done, _, why) = ringmq(site, line);
    assert!(is_done, "{line}: {why}");
}

/// Sends a message to each topic, and checks which broker stores it.
async fn send(client: &Client, body: &'static str, broker: &str) {
    let producer = ordered_topics(client.producer("p"), 1).timeout(PATIENCE).build().await.unwrap();
    for topic in TOPICS {
        let receipt = producer.send(Message::new(topic, body)).await.unwrap();
        assert_eq!(*receipt.queue, Queue::new(topic, broker, 0));
    }
}

/// Broker `a` with a message in each of [`TOPICS`].
fn site() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["a"], &[AUTO_CREATE]).keeping_ports();
    site.run(async |_| {});
    run(&site, "topic create created --queues 1 --broker a --fixed");
    site.run(async |client| send(&client, "1", "a").await);
    site.owning(folder)
}

/// Broker `b` has met `a`, which is offline and unknown to the name server.
fn outage() -> Site {
    let mut site = site();
    site.add_broker(site.broker_options("b", &[AUTO_CREATE]));
    site.run(async |client| {
        // Brokers learn of topics in the order of their changes.
        let brokers = async || client.admin().route("implicit").await.unwrap().brokers.len();
        until("b knows the last topic", async || brokers().await == 2).await;
    });
    site.kill(0);
    site.restart_name_servers();
    site.run(async |_| {});
    site
}

#[test]
fn an_offline_topic_is_not_created_again() {
    let mut site = outage();
    site.run(async |client| {
        let admin = client.admin();
        for topic in TOPICS {
            let spec = TopicSpec::new(topic).queues(1);
            let reader = client.pull_consumer("").assign(Queue::new(topic, "a", 0), Filter::all());
            let mut results = vec![
                admin.topic_stats(topic).await.map(drop),
                reader.build().await.map(drop),
                admin.create_topic(spec.clone().on_broker("a")).await,
                admin.create_topic(spec.clone()).await,
            ];
            for builder in [client.producer("p"), ordered_topics(client.producer("p"), 1)] {
                let producer = builder.timeout(Duration::from_secs(1)).build().await.unwrap();
                results.push(producer.send(Message::new(topic, "early")).await.map(drop));
            }
            let kinds: Vec<_> =
                results.iter().map(|r| r.as_ref().map_err(ringmq::Error::kind)).collect();
            assert_eq!(kinds[..4], [Err(ErrorKind::Unreachable); 4], "{results:?}");
            assert_eq!(kinds[4..], [Err(ErrorKind::Timeout); 2], "sends wait: {results:?}");
            let elsewhere = admin.create_topic(spec.on_broker("b")).await.unwrap_err();
            assert_eq!(elsewhere.kind(), ErrorKind::Exists, "{elsewhere}");
        }
    });
    assert_eq!(findings(&site, "fixed topics fail: created, implicit"), ["a"]);
    site.restart(0);
    site.run(async |client| {
        send(&client, "2", "a").await;
        for topic in TOPICS {
            let records = read_topic(&client, topic).await.into_values().flatten();
            assert_eq!(records.map(|record| record.body()[0]).collect::<Vec<_>>(), b"12");
        }
    });
    assert_eq!(findings(&site, "conflicting layouts"), [""; 0]);
    site.end();
}

#[test]
fn an_offline_topic_that_is_given_up_can_be_created_again() {
    let mut site = outage();
    run(&site, "topic create other --fixed");
    run(&site, "topic rm implicit --yes");
    assert!(!ringmq(&site, "cluster forget b --delete-topics --yes").0, "b is online");
    assert!(!ringmq(&site, "cluster forget a --delete-topics").0, "it needs a confirmation");
    run(&site, "cluster forget a --delete-topics --yes");
    run(&site, "topic stats other");
    site.run(async |client| send(&client, "2", "b").await);
    site.restart(0);
    site.run(async |client| {
        for topic in TOPICS {
            let queues = async || client.admin().topic_stats(topic).await.map(|all| all.len());
            until("a has deleted its queue", async || matches!(queues().await, Ok(1))).await;
        }
        send(&client, "3", "b").await;
    });
    site.end();
}

#[test]
fn doctor_reports_a_topic_that_was_created_twice() {
    let mut site = site();
    site.kill(0);
    site.restart_name_servers();
    site.add_broker(site.broker_options("b", &[AUTO_CREATE]));
    site.run(async |client| send(&client, "2", "b").await);
    site.restart(0);
    eventually("doctor reports both", || findings(&site, "conflicting layouts") == TOPICS);
    site.end();
}
