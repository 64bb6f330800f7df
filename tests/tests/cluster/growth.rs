//! Fixed topics get more queues.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use super::move_safety::{assert_rejected, run_ok};
use super::queue_moves::{move_to, queue_hosts, start_move_cluster, stored_records};
use ringmq::{Client, ConsumeFrom, Filter, Message, Queue};
use ringmq_tests::test_cluster::send_all;
use ringmq_tests::wait::until;
use std::collections::BTreeSet;
use std::time::Duration;

const POLL_TIMEOUT: Duration = Duration::from_millis(100);

/// Sends one message to each queue, with the queue's name as its body.
async fn send_to_each_queue(client: &Client, topic: &str, queue_count: usize) -> BTreeSet<Queue> {
    let producer = client.producer("shop").build().await.unwrap();
    until("the route has all queues", async || {
        producer.queues(topic).await.is_ok_and(|all| all.len() == queue_count)
    })
    .await;
    let queues = BTreeSet::from_iter(producer.queues(topic).await.unwrap());
    send_all(
        &producer,
        queues.iter().map(|it| Message::new(topic, it.to_string()).queue(it.clone())),
    )
    .await;
    queues
}

#[test]
fn a_topic_grows_after_a_retirement_and_its_groups_miss_nothing() {
    let mut cluster = start_move_cluster(&[]);
    // On `b`, the queues of `a` get the numbers that the new queues of `b` would have.
    run_ok(&cluster, "topic create t --queues 2 --fixed");
    let client = cluster.runtime().block_on(cluster.client());
    let join = async |group: &str| {
        let consumer = client.pull_consumer(group).subscribe("t", Filter::all());
        consumer.from(ConsumeFrom::Last).build().await.unwrap()
    };
    cluster.runtime().block_on(async {
        join("stopped").await.close(Duration::from_secs(60)).await.unwrap();
    });
    run_ok(&cluster, "cluster retire a --yes");
    cluster.stop_broker(0);
    let running = cluster.runtime().block_on(join("running"));
    assert_rejected(&cluster, "topic alter t --queues 6", "topic grow");
    run_ok(&cluster, "topic grow t --factor 3 --yes");
    cluster.runtime().block_on(async {
        let queues = send_to_each_queue(&client, "t", 12).await;
        for mut consumer in [running, join("stopped").await] {
            let mut seen = BTreeSet::new();
            until("each queue is consumed", async || {
                seen.extend(
                    consumer.poll(POLL_TIMEOUT).await.unwrap().iter().map(|it| it.queue().clone()),
                );
                seen == queues
            })
            .await;
        }
    });
    cluster.add_broker(cluster.broker_options("c", &[]));
    cluster.run(async |_| ());
    run_ok(&cluster, "cluster rebalance --yes");
    run_ok(&cluster, "topic grow t --yes");
    cluster.run(async |client| {
        let queues = send_to_each_queue(&client, "t", 24).await;
        assert!(queues.iter().any(|it| &**it.host() == "c"));
        let records = stored_records(&client, "t").await;
        assert_eq!(records.len(), 12 + 24);
        assert!(records.iter().all(|it| it.body() == it.queue().to_string().as_bytes()));
    });
}

#[test]
fn a_topic_does_not_grow_while_one_of_its_brokers_is_offline() {
    let mut cluster = start_move_cluster(&[]);
    cluster.run(async |client| move_to(&client, "b").await);
    cluster.stop_broker(1);
    let output = ringmq_tests::cli::ringmq(&cluster.namesrv(), "topic grow orders --yes");
    assert_eq!(output.code, Some(5), "{output:?}");
    cluster.start(1);
    cluster.run(async |client| {
        until("it is back", async || queue_hosts(&client).await == ["b"; 2]).await
    });
}

#[test]
fn a_fifo_topic_grows_only_while_it_is_read_only_and_consumed() {
    let cluster = start_move_cluster(&[]);
    run_ok(&cluster, "topic create f --queues 1 --type fifo");
    run_ok(&cluster, "group create g");
    run_ok(&cluster, "group reset g -t f --to first --yes");
    run_ok(&cluster, "topic produce f --count 3 --group customer");
    assert_rejected(&cluster, "topic grow f --yes", "make it read-only first");
    run_ok(&cluster, "topic alter f --permission read");
    assert_rejected(&cluster, "topic grow f --yes", "group g must consume");
    run_ok(&cluster, "group reset g -t f --to last --yes");
    run_ok(&cluster, "topic grow f --yes");
    run_ok(&cluster, "topic alter f --permission read-write");
    cluster.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        send_all(&producer, (0..50).map(|n| Message::new("f", "x").group(n.to_string()))).await;
        let records = stored_records(&client, "f").await;
        assert_eq!(BTreeSet::from_iter(records.iter().map(|it| it.queue())).len(), 4);
    });
}
