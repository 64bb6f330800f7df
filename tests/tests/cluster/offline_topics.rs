//! `docs/internals/guarantees.md`, "fixed topic": a topic whose brokers are all offline still exists.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use super::fixed_topics::{doctor_findings, ringmq};
use ringmq::gateway::ordered_topics;
use ringmq::{Client, ErrorKind, Filter, Message, Queue, TopicSpec};
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::test_cluster::{TestCluster, read_topic};
use ringmq_tests::wait::{eventually, until};
use std::time::Duration;

const AUTO_CREATE: &str = "--auto-create-topics=true";
/// A topic that an operator creates, and one that a send creates as for MQTT and AMQP clients.
const TOPICS: [&str; 2] = ["created", "implicit"];

fn run_ok(cluster: &TestCluster, line: &str) {
    let (succeeded, _, stderr) = ringmq(cluster, line);
    assert!(succeeded, "{line}: {stderr}");
}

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
fn start_cluster() -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let cluster =
        TestCluster::from_brokers(directory.path(), &["a"], &[AUTO_CREATE]).with_fixed_ports();
    cluster.run(async |_| {});
    run_ok(&cluster, "topic create created --queues 1 --broker a --fixed");
    cluster.run(async |client| send_expecting_broker(&client, "1", "a").await);
    cluster.with_temp_dir(directory)
}

/// Starts a cluster in which broker `b` has synced with `a`, which is now offline and unknown to
/// the name server.
fn start_with_offline_broker() -> TestCluster {
    let mut cluster = start_cluster();
    cluster.add_broker(cluster.broker_options("b", &[AUTO_CREATE]));
    cluster.run(async |client| {
        // Brokers learn of topics in the order of their changes.
        let brokers = async || client.admin().route("implicit").await.unwrap().brokers.len();
        until("b knows the last topic", async || brokers().await == 2).await;
    });
    cluster.kill_broker(0);
    cluster.restart_name_servers();
    cluster.run(async |_| {});
    cluster
}

#[test]
fn an_offline_topic_is_not_created_again() {
    let mut cluster = start_with_offline_broker();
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
            let elsewhere = admin.create_topic(spec.on_broker("b")).await.unwrap_err();
            assert_eq!(elsewhere.kind(), ErrorKind::Exists, "{elsewhere}");
        }
    });
    assert_eq!(doctor_findings(&cluster, "fixed topics fail: created, implicit"), ["a"]);
    cluster.restart(0);
    cluster.run(async |client| {
        send_expecting_broker(&client, "2", "a").await;
        for topic in TOPICS {
            let records = read_topic(&client, topic).await.into_values().flatten();
            assert_eq!(records.map(|record| record.body()[0]).collect::<Vec<_>>(), b"12");
        }
    });
    assert_eq!(doctor_findings(&cluster, "conflicting layouts"), [""; 0]);
    cluster.shut_down();
}

#[test]
fn an_offline_topic_that_is_given_up_can_be_created_again() {
    let mut cluster = start_with_offline_broker();
    run_ok(&cluster, "topic create other --fixed");
    run_ok(&cluster, "topic rm implicit --yes");
    assert!(!ringmq(&cluster, "cluster forget b --delete-topics --yes").0, "b is online");
    assert!(!ringmq(&cluster, "cluster forget a --delete-topics").0, "it needs a confirmation");
    run_ok(&cluster, "cluster forget a --delete-topics --yes");
    run_ok(&cluster, "topic stats other");
    cluster.run(async |client| send_expecting_broker(&client, "2", "b").await);
    cluster.restart(0);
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
    cluster.kill_broker(0);
    cluster.restart_name_servers();
    cluster.add_broker(cluster.broker_options("b", &[AUTO_CREATE]));
    cluster.run(async |client| send_expecting_broker(&client, "2", "b").await);
    cluster.restart(0);
    eventually("doctor reports both", || {
        doctor_findings(&cluster, "conflicting layouts") == TOPICS
    });
    cluster.shut_down();
}
