//! Fixed topic: a topic whose brokers are all offline still exists.

use super::fixed_topics::doctor_findings;
use ringmq::gateway::ordered_topics;
use ringmq::{Client, ErrorKind, Filter, Message, Queue, TopicSpec};
use ringmq_test_kit::messages::stored_bodies;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_error_kind, eventually, until};
use std::time::Duration;

/// A topic that an operator creates, and one that a send creates as for MQTT and AMQP clients.
const TOPICS: [&str; 2] = ["created", "implicit"];

/// Sends a message to each topic, and checks which broker stores it.
async fn send_expecting_broker(client: &Client, body: &'static str, broker: &str) {
    let producer =
        ordered_topics(client.producer("p"), 1).timeout(WAIT_TIMEOUT).build().await.unwrap();
    for topic in TOPICS {
        let receipt = producer.send(Message::new(topic, body)).await.unwrap();
        assert_eq!(*receipt.queue, Queue::new(topic, broker, 0));
    }
}

/// Broker `a` with a message in each of [`TOPICS`].
fn start_cluster() -> Cluster {
    let cluster =
        Cluster::builder().broker("a").broker_flags(&["--auto-create-topics=true"]).start();
    cluster.cli("topic create created --queues 1 --broker a --fixed").succeeds();
    cluster.run(async |client| send_expecting_broker(&client, "1", "a").await);
    cluster
}

/// Starts a cluster in which broker `b` has synced with `a`, which is now offline and unknown to
/// the name server.
fn start_with_offline_broker() -> Cluster {
    let mut cluster = start_cluster();
    cluster.add_broker("b", &[]);
    cluster.run(async |client| {
        // Brokers learn of topics in the order of their changes.
        let brokers = async || client.admin().route("implicit").await.unwrap().brokers.len();
        until("b knows the last topic", async || brokers().await == 2).await;
    });
    cluster.broker("a").kill();
    cluster.restart_name_servers_without_memory();
    cluster.wait_for_registrations();
    cluster
}

#[test]
fn an_offline_topic_is_not_created_again() {
    let cluster = start_with_offline_broker();
    cluster.run(async |client| {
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
            assert_error_kind(admin.create_topic(spec.on_broker("b")).await, ErrorKind::Exists);
        }
    });
    assert_eq!(doctor_findings(&cluster, "fixed topics fail: created, implicit"), ["a"]);
    cluster.broker("a").start();
    cluster.run(async |client| {
        send_expecting_broker(&client, "2", "a").await;
        for topic in TOPICS {
            assert_eq!(stored_bodies(&client, topic).await, ["1", "2"]);
        }
    });
    assert_eq!(doctor_findings(&cluster, "conflicting layouts"), [""; 0]);
    cluster.shut_down();
}

#[test]
fn an_offline_topic_that_is_given_up_can_be_created_again() {
    let cluster = start_with_offline_broker();
    cluster.cli("topic create other --fixed").succeeds();
    cluster.cli("topic rm implicit --yes").succeeds();
    assert_ne!(
        cluster.cli("cluster forget b --delete-topics --yes").output().code,
        Some(0),
        "b is online"
    );
    assert_ne!(
        cluster.cli("cluster forget a --delete-topics").output().code,
        Some(0),
        "it needs a confirmation"
    );
    cluster.cli("cluster forget a --delete-topics --yes").succeeds();
    cluster.cli("topic stats other").succeeds();
    cluster.run(async |client| send_expecting_broker(&client, "2", "b").await);
    cluster.broker("a").start();
    cluster.run(async |client| {
        for topic in TOPICS {
            let queues = async || client.admin().topic_stats(topic).await.map(|all| all.len());
            until("a has deleted its queue", async || matches!(queues().await, Ok(1))).await;
        }
        send_expecting_broker(&client, "3", "b").await;
    });
    cluster.shut_down();
}

#[test]
fn doctor_reports_a_topic_that_was_created_twice() {
    let mut cluster = start_cluster();
    cluster.broker("a").kill();
    cluster.restart_name_servers_without_memory();
    cluster.add_broker("b", &[]);
    cluster.run(async |client| send_expecting_broker(&client, "2", "b").await);
    cluster.broker("a").start();
    eventually("doctor reports both", || {
        doctor_findings(&cluster, "conflicting layouts") == TOPICS
    });
    cluster.shut_down();
}
