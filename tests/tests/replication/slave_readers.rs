//! Consumers that read from a slave, because the master is offline or redirects them there.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::replication::replicas::{
    SET, TOPIC, body_number, start_replica_set, start_replica_set_with, stop_with_equal_logs,
    wait_until_in_sync,
};
use ringmq::{Client, ConsumeFrom, Filter, Message, PullConsumer, TopicSpec};
use ringmq_tests::modules::filter_wasm;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::wait::{eventually, until, until_ok};
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

async fn send_numbered(client: &Client, numbers: Range<u64>) {
    let plain = client.producer("p").compression(ringmq::Compression::None);
    // After a promotion only one replica is left.
    let producer = plain.accept_weaker(true).build().await.unwrap();
    let mut sent = Vec::new();
    for number in numbers {
        let body = format!("{number:0>2000}");
        sent.push(producer.enqueue(Message::new(TOPIC, body)).await.unwrap());
    }
    for delivery in sent {
        let _ = delivery.await.unwrap();
    }
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

/// Polls until this many different messages were read.
async fn poll_until_count(consumer: &mut PullConsumer, found: &mut BTreeSet<u64>, count: usize) {
    let started = Instant::now();
    while found.len() < count {
        assert!(started.elapsed() < WAIT_TIMEOUT, "{} of {count} messages", found.len());
        let records = consumer.poll(Duration::from_millis(500)).await.unwrap();
        found.extend(records.iter().map(body_number));
    }
}

async fn join_group(client: &Client) -> PullConsumer {
    let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::all());
    let consumer = consumer.from(ConsumeFrom::First).max_waiting(20).max_records(20);
    consumer.build().await.unwrap()
}

/// promise: prefix
#[test]
fn a_consumer_reads_the_rest_from_a_slave_when_its_master_is_gone() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    let runtime = TestRuntime::new();
    runtime.block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(4)).await.unwrap();
        wait_until_in_sync(&client).await;
        send_numbered(&client, 0..1000).await;
        wait_until_in_sync(&client).await;
        let mut consumer = join_group(&client).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 100).await;
        // Replicating these later writes tells the slave that the watermark has passed all earlier
        // messages.
        consumer.commit().await.unwrap();
        send_numbered(&client, 1000..1004).await;
        wait_until_in_sync(&client).await;

        set.kill_broker(0);
        poll_until_count(&mut consumer, &mut found, 1000).await;
        let error = consumer.commit().await.unwrap_err();
        assert!(error.is_retryable(), "there is no master to commit at: {error}");

        client.admin().promote(SET, Some(1), false).await.unwrap();
        send_numbered(&client, 1004..1100).await;
        poll_until_count(&mut consumer, &mut found, 1100).await;
        assert_eq!(found, (0..1100).collect());
        commit_with_retries(&mut consumer).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        // Nothing is redelivered: the offsets read from the slave are committed.
        let mut consumer = join_group(&client).await;
        send_numbered(&client, 1100..1101).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 1).await;
        assert_eq!(found, BTreeSet::from([1100]));
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    set.start(0);
    stop_with_equal_logs(set);
}

#[test]
fn a_slave_runs_the_functions_of_its_master() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    TestRuntime::new().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(4)).await.unwrap();
        wait_until_in_sync(&client).await;
        client.admin().deploy_function("ends_in", &filter_wasm(false, 0)).await.unwrap();
        send_numbered(&client, 0..1000).await;
        let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::sql("ends_in(7)"));
        let consumer = consumer.from(ConsumeFrom::First).max_waiting(5).max_records(5);
        let mut consumer = consumer.build().await.unwrap();
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 10).await;
        send_numbered(&client, 1000..1004).await;
        wait_until_in_sync(&client).await;
        set.kill_broker(0);
        poll_until_count(&mut consumer, &mut found, 100).await;
        assert_eq!(found, (7..1000).step_by(10).collect());
    });
    eventually("the slave has called it", || {
        set.broker_at(1).metric("ringmq_function_calls_total") > 0.0
    });
}

/// promise: at-least-once
#[test]
fn the_slave_of_a_master_that_may_have_missed_a_deploy_calls_no_function() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    TestRuntime::new().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await.unwrap();
        wait_until_in_sync(&client).await;
        client.admin().deploy_function("ends_in", &filter_wasm(false, 0)).await.unwrap();
        set.stop_broker(0);
        std::fs::write(set.options[0].data_dir.join("peers"), "offline\n").unwrap();
        set.start(0);
        wait_until_in_sync(&client).await;
        send_numbered(&client, 0..100).await;
        let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::sql("ends_in(7)"));
        let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        for broker in [0, 1] {
            until("it asks in vain", async || {
                assert!(consumer.poll(Duration::from_millis(100)).await.unwrap().is_empty());
                set.broker_at(broker).metric("ringmq_function_missing_total") > 0.0
            })
            .await;
            assert_eq!(set.broker_at(broker).metric("ringmq_function_calls_total"), 0.0);
            set.kill_broker(broker);
        }
    });
}

async fn commit_with_retries(consumer: &mut PullConsumer) {
    until_ok("the commit", async || consumer.commit().await).await;
}

#[test]
fn a_consumer_that_is_far_behind_reads_from_the_slave() {
    let dir = tempfile::tempdir().unwrap();
    let set = start_replica_set_with(dir.path(), "async_master", |options| {
        options.with_flag("--read-from-slaves", "true").with_flag("--tail-cache-bytes", "1 MiB")
    });
    let runtime = TestRuntime::new();
    runtime.block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(2)).await.unwrap();
        wait_until_in_sync(&client).await;
        send_numbered(&client, 0..5000).await;
        wait_until_in_sync(&client).await;
        let mut consumer = join_group(&client).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 5000).await;
        consumer.commit().await.unwrap();
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        // A consumer can finish before its client has learnt where the slave is.
        until("the slave has sent old messages", async || {
            let consumer = client.pull_consumer("").assign_topic(TOPIC, Filter::all());
            let consumer = consumer.from(ConsumeFrom::First).max_waiting(20).max_records(20);
            poll_until_count(&mut consumer.build().await.unwrap(), &mut BTreeSet::new(), 5000)
                .await;
            set.broker_at(1).metric("rocketmq_messages_out_total") > 0.0
        })
        .await;
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

#[test]
fn a_slave_renews_the_lease_while_its_master_is_offline() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    TestRuntime::new().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await.unwrap();
        wait_until_in_sync(&client).await;
        send_numbered(&client, 0..100).await;
        let mut consumer = join_group(&client).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 1).await;
        send_numbered(&client, 100..101).await;
        wait_until_in_sync(&client).await;
        set.kill_broker(0);
        // Longer than the master's lease lasts without a connection.
        tokio::time::sleep(Duration::from_secs(2)).await;
        poll_until_count(&mut consumer, &mut found, 100).await;
    });
}
