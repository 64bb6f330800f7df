//! Killed members, consumers without a group, and new groups at the tail.

use super::numbered_bodies;
use crate::consume::support::{CLOSE_TIMEOUT, with_cluster};
use ringmq::{ConsumeFrom, ErrorKind, Filter, Message};
use ringmq_test_kit::messages::{poll_all, send_all, send_bodies};
use ringmq_test_kit::{Cluster, until};
use ringmq_tests::member::ConsumerProcess;

#[test]
fn a_killed_member_does_not_block_another_subscription() {
    with_cluster(Cluster::single().topic("orders", 2), async |cluster, client| {
        let producer = client.producer("tests").build().await.unwrap();
        let paid = |body: &str| Message::new("orders", body.to_owned()).tag("paid");
        send_all(&producer, [paid("one")]).await;
        let mut killed =
            ConsumerProcess::start(&[cluster.namesrv(), "billing", "orders", "orderly", "0"]);
        until("it has a queue", async || killed.has_deliveries()).await;
        killed.kill();
        // The killed member subscribed to everything, and never left the group.
        let builder = client.pull_consumer("billing").subscribe("orders", Filter::tags("paid"));
        let mut consumer = builder.build().await.unwrap();
        send_all(&producer, [paid("two")]).await;
        let received = poll_all(&mut consumer, 1).await;
        assert!(received.iter().all(|record| record.tag() == Some("paid")));
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_consumer_without_a_group_creates_none() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        send_bodies(client, "orders", numbered_bodies(0..20)).await;
        let builder = client.pull_consumer("").assign_topic("orders", Filter::all());
        let mut all = builder.clone().build().await.unwrap();
        let mut new = builder.from(ConsumeFrom::Last).build().await.unwrap();
        send_bodies(client, "orders", numbered_bodies(20..25)).await;
        assert_eq!(poll_all(&mut all, 25).await.len(), 25);
        assert_eq!(poll_all(&mut new, 5).await.len(), 5);
        assert_eq!(all.commit().await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(client.admin().groups("").await.unwrap(), [""; 0]);
        all.close(CLOSE_TIMEOUT).await.unwrap();
        // Dropping such a consumer leaves no group behind either.
        drop(new);
        assert_eq!(client.admin().groups("").await.unwrap(), [""; 0]);
    });
}

#[test]
fn a_new_group_at_the_tail_has_no_lag() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        send_bodies(client, "orders", numbered_bodies(0..100)).await;
        let consumer = client.pull_consumer("tail").subscribe("orders", Filter::all());
        let consumer = consumer.from(ConsumeFrom::Last).build().await.unwrap();
        until("it owns both", async || consumer.positions().len() == 2).await;
        let behind = async || {
            let lag = client.admin().lag("tail").await.unwrap();
            (lag.iter().map(|l| l.messages).sum::<u64>(), lag.iter().map(|l| l.in_flight).sum())
        };
        assert_eq!(behind().await, (0, 0));
        send_bodies(client, "orders", numbered_bodies(100..103)).await;
        until("they are fetched", async || behind().await == (3, 3)).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}
