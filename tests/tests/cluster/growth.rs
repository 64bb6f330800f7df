//! Fixed topics get more queues.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::move_safety::{assert_refused, succeed};
use super::queue_moves::{hosts, move_to, site, stored};
use ringmq::{Client, ConsumeFrom, Filter, Message, Queue};
use ringmq_tests::site::send_all;
use ringmq_tests::wait::until;
use std::collections::BTreeSet;
use std::time::Duration;

const MOMENT: Duration = Duration::from_millis(100);

/// Sends each queue its own name.
async fn send_to_each(client: &Client, topic: &str, count: usize) -> BTreeSet<Queue> {
    let producer = client.producer("shop").build().await.unwrap();
    until("the route has all queues", async || {
        producer.queues(topic).await.is_ok_and(|all| all.len() == count)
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
    let mut site = site(&[]);
    // On `b`, the queues of `a` get the numbers that the new queues of `b` would have.
    succeed(&site, "topic create t --queues 2 --fixed");
    let client = site.runtime().block_on(site.client());
    let join = async |group: &str| {
        let consumer = client.pull_consumer(group).subscribe("t", Filter::all());
        consumer.from(ConsumeFrom::Last).build().await.unwrap()
    };
    site.runtime().block_on(async {
        join("stopped").await.close(Duration::from_secs(60)).await.unwrap();
    });
    succeed(&site, "cluster retire a --yes");
    site.stop(0);
    let running = site.runtime().block_on(join("running"));
    assert_refused(&site, "topic alter t --queues 6", "topic grow");
    succeed(&site, "topic grow t --factor 3 --yes");
    site.runtime().block_on(async {
        let queues = send_to_each(&client, "t", 12).await;
        for mut consumer in [running, join("stopped").await] {
            let mut seen = BTreeSet::new();
            until("each queue is consumed", async || {
                seen.extend(
                    consumer.poll(MOMENT).await.unwrap().iter().map(|it| it.queue().clone()),
                );
                seen == queues
            })
            .await;
        }
    });
    site.add_broker(site.broker_options("c", &[]));
    site.run(async |_| ());
    succeed(&site, "cluster rebalance --yes");
    succeed(&site, "topic grow t --yes");
    site.run(async |client| {
        let queues = send_to_each(&client, "t", 24).await;
        assert!(queues.iter().any(|it| &**it.host() == "c"));
        let records = stored(&client, "t").await;
        assert_eq!(records.len(), 12 + 24);
        assert!(records.iter().all(|it| it.body() == it.queue().to_string().as_bytes()));
    });
}

#[test]
fn a_topic_does_not_grow_while_one_of_its_brokers_is_offline() {
    let mut site = site(&[]);
    site.run(async |client| move_to(&client, "b").await);
    site.stop(1);
    let ran = ringmq_tests::cli::ringmq(&site.namesrv(), "topic grow orders --yes");
    assert_eq!(ran.code, Some(5), "{ran:?}");
    site.start(1);
    site.run(async |client| until("it is back", async || hosts(&client).await == ["b"; 2]).await);
}

#[test]
fn a_fifo_topic_grows_only_while_it_is_read_only_and_consumed() {
    let site = site(&[]);
    succeed(&site, "topic create f --queues 1 --type fifo");
    succeed(&site, "group create g");
    succeed(&site, "group reset g -t f --to first --yes");
    succeed(&site, "topic produce f --count 3 --group customer");
    assert_refused(&site, "topic grow f --yes", "make it read-only first");
    succeed(&site, "topic alter f --permission read");
    assert_refused(&site, "topic grow f --yes", "group g must consume");
    succeed(&site, "group reset g -t f --to last --yes");
    succeed(&site, "topic grow f --yes");
    succeed(&site, "topic alter f --permission read-write");
    site.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        send_all(&producer, (0..50).map(|n| Message::new("f", "x").group(n.to_string()))).await;
        let records = stored(&client, "f").await;
        assert_eq!(BTreeSet::from_iter(records.iter().map(|it| it.queue())).len(), 4);
    });
}
