//! Members whose subscriptions differ. `tests/applications` has complete rolling deploys.

use super::{numbered_bodies, start_recording_member};
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, with_cluster};
use ringmq::{ErrorKind, Filter};
use ringmq_test_kit::messages::send_bodies;
use ringmq_test_kit::{Cluster, until};

#[test]
fn retries_of_an_added_topic_reach_only_the_new_version() {
    let builder = Cluster::single().topic("orders", 2).topic("refunds", 2);
    with_cluster(builder, async |_, client| {
        let backoff = [std::time::Duration::from_millis(1)];
        let group = ringmq::GroupSpec::new("billing").retry_pauses(backoff);
        client.admin().create_group(group).await.unwrap();
        let seen_by_old = DeliveryLog::default();
        let old = start_recording_member(client, "billing", "orders", &seen_by_old).await;

        let seen = DeliveryLog::default();
        let sink = seen.clone();
        let new = client.push_consumer("billing").subscribe("orders", Filter::all());
        let new = new.subscribe("refunds", Filter::all()).listen(move |record| {
            let result = (record.delivery_attempt() > 1).then(|| sink.add(&record));
            async move { result.ok_or("the first attempt fails") }
        });
        let new = new.await.unwrap();
        send_bodies(client, "refunds", numbered_bodies(0..10)).await;
        old.close(CLOSE_TIMEOUT).await.unwrap();
        let restarted = start_recording_member(client, "billing", "orders", &seen_by_old).await;
        send_bodies(client, "refunds", numbered_bodies(10..20)).await;
        until("all are retried", async || {
            seen.sorted_bodies().into_iter().eq(numbered_bodies(0..20))
        })
        .await;
        until("both share the old topic", async || restarted.queues().len() == 1).await;
        assert_eq!(seen_by_old.sorted_bodies(), [""; 0]);

        let pull = client.pull_consumer("billing").subscribe("orders", Filter::all()).build();
        assert_eq!(pull.await.err().unwrap().kind(), ErrorKind::SubscriptionMismatch);
        new.close(CLOSE_TIMEOUT).await.unwrap();
        until("the rollback is complete", async || restarted.queues().len() == 2).await;
        restarted.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_member_that_requires_the_same_subscriptions_starts_no_rollout() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        let join = |filter| {
            let builder = client.pull_consumer("billing").require_same_subscriptions();
            builder.subscribe("orders", filter).build()
        };
        let _first = join(Filter::all()).await.unwrap();
        let error = join(Filter::tag("paid")).await.err().unwrap();
        assert_eq!(error.kind(), ErrorKind::SubscriptionMismatch);
        let _second = join(Filter::all()).await.unwrap();
        assert_eq!(client.admin().describe_group("billing").await.unwrap().members.len(), 2);
    });
}
