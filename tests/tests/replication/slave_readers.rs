//! Consumers that read from a slave, because the master is offline or redirects them there.

use super::replicas::{SET, TOPIC, master_and_slave, stop_with_equal_logs};
use ringmq::{Client, Compression, ConsumeFrom, Filter, Message, PullConsumer};
use ringmq_test_kit::messages::{body_number, pull_from_first};
use ringmq_test_kit::{WAIT_TIMEOUT, eventually, until, until_ok};
use ringmq_tests::modules::filter_wasm;
use std::collections::BTreeSet;
use std::ops::Range;
use std::time::{Duration, Instant};

async fn send_numbered(client: &Client, numbers: Range<u64>) {
    let plain = client.producer("p").compression(Compression::None);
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
    let consumer = pull_from_first(client, "g", TOPIC).max_waiting(20).max_records(20);
    consumer.build().await.unwrap()
}

/// promise: prefix
#[test]
fn a_consumer_reads_the_rest_from_a_slave_when_its_master_is_gone() {
    let set = master_and_slave("sync_master")
        .broker_flags(&["--reject-under-replicated=false"])
        .topic(TOPIC, 4)
        .start();
    set.run(async |client| {
        send_numbered(&client, 0..1000).await;
        set.wait_until_in_sync(SET);
        let mut consumer = join_group(&client).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 100).await;
        // Replicating these later writes tells the slave that the watermark has passed all earlier
        // messages.
        consumer.commit().await.unwrap();
        send_numbered(&client, 1000..1004).await;
        set.wait_until_in_sync(SET);

        set.broker(SET).kill();
        poll_until_count(&mut consumer, &mut found, 1000).await;
        let error = consumer.commit().await.unwrap_err();
        assert!(error.is_retryable(), "there is no master to commit at: {error}");

        client.admin().promote(SET, Some(1), false).await.unwrap();
        send_numbered(&client, 1004..1100).await;
        poll_until_count(&mut consumer, &mut found, 1100).await;
        assert_eq!(found, (0..1100).collect());
        until_ok("the commit", async || consumer.commit().await).await;
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        // Nothing is redelivered: the offsets read from the slave are committed.
        let mut consumer = join_group(&client).await;
        send_numbered(&client, 1100..1101).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 1).await;
        assert_eq!(found, BTreeSet::from([1100]));
        consumer.close(WAIT_TIMEOUT).await.unwrap();
    });
    set.broker(SET).start();
    stop_with_equal_logs(set);
}

#[test]
fn a_slave_runs_the_functions_of_its_master() {
    let set = master_and_slave("sync_master").topic(TOPIC, 4).start();
    set.with_client(async |client| {
        client.admin().deploy_function("ends_in", &filter_wasm(false, 0)).await.unwrap();
        send_numbered(client, 0..1000).await;
        let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::sql("ends_in(7)"));
        let consumer = consumer.from(ConsumeFrom::First).max_waiting(5).max_records(5);
        let mut consumer = consumer.build().await.unwrap();
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 10).await;
        send_numbered(client, 1000..1004).await;
        set.wait_until_in_sync(SET);
        set.broker(SET).kill();
        poll_until_count(&mut consumer, &mut found, 100).await;
        assert_eq!(found, (7..1000).step_by(10).collect());
    });
    eventually("the slave has called it", || {
        set.replicas(SET)[1].metric("ringmq_function_calls_total") > 0.0
    });
}

/// promise: at-least-once
#[test]
fn the_slave_of_a_master_that_may_have_missed_a_deploy_calls_no_function() {
    let set = master_and_slave("sync_master").topic(TOPIC, 1).start();
    set.with_client(async |client| {
        client.admin().deploy_function("ends_in", &filter_wasm(false, 0)).await.unwrap();
        let master = set.broker(SET);
        master.stop();
        std::fs::write(master.directory().join("peers"), "offline\n").unwrap();
        master.start();
        set.wait_until_in_sync(SET);
        send_numbered(client, 0..100).await;
        let consumer = client.pull_consumer("g").subscribe(TOPIC, Filter::sql("ends_in(7)"));
        let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        // A slave refuses a fetch for a group whose record it has not applied, and counts nothing.
        send_numbered(client, 100..104).await;
        set.wait_until_in_sync(SET);
        for (number, broker) in set.replicas(SET).iter().enumerate() {
            until(&format!("it asks replica {number} in vain"), async || {
                assert!(consumer.poll(Duration::from_millis(100)).await.unwrap().is_empty());
                broker.metric("ringmq_function_missing_total") > 0.0
            })
            .await;
            assert_eq!(broker.metric("ringmq_function_calls_total"), 0.0);
            broker.kill();
        }
    });
}

#[test]
fn a_consumer_that_is_far_behind_reads_from_the_slave() {
    let flags = ["--read-from-slaves=true", "--tail-cache-bytes=1 MiB"];
    let set = master_and_slave("async_master").broker_flags(&flags).topic(TOPIC, 2).start();
    set.run(async |client| {
        send_numbered(&client, 0..5000).await;
        set.wait_until_in_sync(SET);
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
            set.replicas(SET)[1].metric("rocketmq_messages_out_total") > 0.0
        })
        .await;
    });
    stop_with_equal_logs(set);
}

#[test]
fn a_slave_renews_the_lease_while_its_master_is_offline() {
    let set = master_and_slave("sync_master").topic(TOPIC, 1).start();
    set.with_client(async |client| {
        send_numbered(client, 0..100).await;
        let mut consumer = join_group(client).await;
        let mut found = BTreeSet::new();
        poll_until_count(&mut consumer, &mut found, 1).await;
        send_numbered(client, 100..101).await;
        set.wait_until_in_sync(SET);
        set.broker(SET).kill();
        // Longer than the master's lease lasts without a connection.
        tokio::time::sleep(Duration::from_secs(2)).await;
        poll_until_count(&mut consumer, &mut found, 100).await;
    });
}
