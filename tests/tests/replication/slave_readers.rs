//! Consumers that read from the slave of a set: because their master is gone, or because it sends them there.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::replication::replicas::{
    SET, TOPIC, end_with_equal_logs, in_sync, number, replica_set, replica_set_with,
};
use ringmq::{Client, ConsumeFrom, Filter, Message, PullConsumer, TopicSpec};
use ringmq_tests::modules::module;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::wait::{eventually, until, until_ok};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

async fn send(client: &Client, numbers: Range<u64>) {
    let plain = client.producer("p").compression(ringmq::Compression::None);
    // After a promotion there is one copy.
    let producer = plain.accept_weaker(true).build().await.unwrap();
    let mut sent = Vec::new();
    for number in numbers {
        let body = format!("{number:0>2000}");
        sent.push(producer.enqueue(Message::new(TOPIC, body)).await.unwrap());
    }
    for delivery in sent {
        let _ = delivery.await.unwrap();
    }
    producer.close(PATIENCE).await.unwrap();
}

/// Polls until this many different messages were read.
async fn read(consumer: &mut PullConsumer, found: &mut BTreeSet<u64>, count: usize) {
    let begun = Instant::now();
    while found.len() < count {
        assert!(begun.elapsed() < PATIENCE, "{} of {count} messages", found.len());
        let records = consumer.poll(Duration::from_millis(500)).await.unwrap();
        found.extend(records.iter().map(number));
    }
}

async fn member(client: &Client) -> PullConsumer {
    let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).max_waiting(20).max_records(20);
    consumer.build().await.unwrap()
}

/// promise: prefix
#[test]
fn a_consumer_reads_the_rest_from_a_slave_when_its_master_is_gone() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    let runtime = Runtime::new();
    runtime.block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(4)).await.unwrap();
        in_sync(&client).await;
        send(&client, 0..1000).await;
        in_sync(&client).await;
        let (mut consumer, mut found) = (member(&client).await, BTreeSet::new());
        read(&mut consumer, &mut found, 100).await;
        // The slave has this, so it has heard that all messages before it are everywhere.
        consumer.commit().await.unwrap();
        send(&client, 1000..1004).await;
        in_sync(&client).await;

        set.kill(0);
        read(&mut consumer, &mut found, 1000).await;
        let error = consumer.commit().await.unwrap_err();
        assert!(error.is_retryable(), "there is no master to commit at: {error}");

        client.admin().promote(SET, Some(1), false).await.unwrap();
        send(&client, 1004..1100).await;
        read(&mut consumer, &mut found, 1100).await;
        assert_eq!(found, (0..1100).collect());
        eventually_commits(&mut consumer).await;
        consumer.close(PATIENCE).await.unwrap();
        // Nothing is left: what was read from the slave is committed.
        let mut consumer = member(&client).await;
        send(&client, 1100..1101).await;
        let mut found = BTreeSet::new();
        read(&mut consumer, &mut found, 1).await;
        assert_eq!(found, BTreeSet::from([1100]));
        consumer.close(PATIENCE).await.unwrap();
        client.shutdown(PATIENCE).await.unwrap();
    });
    set.start(0);
    end_with_equal_logs(set);
}

#[test]
fn a_slave_runs_the_functions_of_its_master() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    Runtime::new().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(4)).await.unwrap();
        in_sync(&client).await;
        client.admin().deploy_function("ends_in", &module(false, 0)).await.unwrap();
        send(&client, 0..1000).await;
        let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::sql("ends_in(7)"));
        let consumer = consumer.from(ConsumeFrom::First).max_waiting(5).max_records(5);
        let (mut consumer, mut found) = (consumer.build().await.unwrap(), BTreeSet::new());
        read(&mut consumer, &mut found, 10).await;
        send(&client, 1000..1004).await;
        in_sync(&client).await;
        set.kill(0);
        read(&mut consumer, &mut found, 100).await;
        assert_eq!(found, (7..1000).step_by(10).collect());
    });
    eventually("the slave has called it", || {
        set.running(1).metric("ringmq_function_calls_total") > 0.0
    });
}

/// promise: at-least-once
#[test]
fn the_slave_of_a_master_that_may_have_missed_a_deploy_calls_no_function() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    Runtime::new().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await.unwrap();
        in_sync(&client).await;
        client.admin().deploy_function("ends_in", &module(false, 0)).await.unwrap();
        set.stop(0);
        std::fs::write(set.options[0].data_dir.join("peers"), "offline\n").unwrap();
        set.start(0);
        in_sync(&client).await;
        send(&client, 0..100).await;
        let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::sql("ends_in(7)"));
        let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        for broker in [0, 1] {
            until("it asks in vain", async || {
                assert!(consumer.poll(Duration::from_millis(100)).await.unwrap().is_empty());
                set.running(broker).metric("ringmq_function_missing_total") > 0.0
            })
            .await;
            assert_eq!(set.running(broker).metric("ringmq_function_calls_total"), 0.0);
            set.kill(broker);
        }
    });
}

async fn eventually_commits(consumer: &mut PullConsumer) {
    until_ok("the commit", async || consumer.commit().await).await;
}

#[test]
fn a_consumer_that_is_far_behind_reads_from_the_slave() {
    let folder = tempfile::tempdir().unwrap();
    let set = replica_set_with(folder.path(), "async_master", |options| {
        options.with("--read-from-slaves", "true").with("--tail-cache-bytes", "1 MiB")
    });
    let runtime = Runtime::new();
    runtime.block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(2)).await.unwrap();
        in_sync(&client).await;
        send(&client, 0..5000).await;
        in_sync(&client).await;
        let (mut consumer, mut found) = (member(&client).await, BTreeSet::new());
        read(&mut consumer, &mut found, 5000).await;
        consumer.commit().await.unwrap();
        consumer.close(PATIENCE).await.unwrap();
        // A consumer can be through before its client has learnt where the slave is.
        until("the slave has sent old messages", async || {
            let consumer = client.pull_consumer("").assign_topic(TOPIC, Filter::all());
            let consumer = consumer.from(ConsumeFrom::First).max_waiting(20).max_records(20);
            read(&mut consumer.build().await.unwrap(), &mut BTreeSet::new(), 5000).await;
            set.running(1).metric("rocketmq_messages_out_total") > 0.0
        })
        .await;
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}

#[test]
fn a_slave_renews_the_lease_while_its_master_is_offline() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    Runtime::new().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await.unwrap();
        in_sync(&client).await;
        send(&client, 0..100).await;
        let mut consumer = member(&client).await;
        let mut found = BTreeSet::new();
        read(&mut consumer, &mut found, 1).await;
        send(&client, 100..101).await;
        in_sync(&client).await;
        set.kill(0);
        // Longer than the master's lease lasts without a connection.
        tokio::time::sleep(Duration::from_secs(2)).await;
        read(&mut consumer, &mut found, 100).await;
    });
}
