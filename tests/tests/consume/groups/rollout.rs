//! Members whose subscriptions differ. `tests/applications` has complete rolling deploys.

use super::{
    CLOSE_TIMEOUT, DeliveryLog, create_test_topic, numbered_bodies, send, start_recording_member,
};
use ringmq::{ErrorKind, Filter};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::until;

#[test]
fn retries_of_an_added_topic_reach_only_the_new_version() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 2).await;
        create_test_topic(&client, "refunds", 2).await;
        let backoff = [std::time::Duration::from_millis(1)];
        let group = ringmq::GroupSpec::new("billing").retry_pauses(backoff);
        client.admin().create_group(group).await.unwrap();
        let seen_by_old = DeliveryLog::default();
        let old = start_recording_member(&client, "billing", "orders", &seen_by_old).await;

        let seen = DeliveryLog::default();
        let sink = seen.clone();
        let new = client.push_consumer("billing").subscribe("orders", Filter::all());
        let new = new.subscribe("refunds", Filter::all()).listen(move |record| {
            let result = (record.delivery_attempt() > 1).then(|| sink.add(&record));
            async move { result.ok_or("the first attempt fails") }
        });
        let new = new.await.unwrap();
        send(&client, "refunds", numbered_bodies(0..10)).await;
        old.close(CLOSE_TIMEOUT).await.unwrap();
        let restarted = start_recording_member(&client, "billing", "orders", &seen_by_old).await;
        send(&client, "refunds", numbered_bodies(10..20)).await;
        until("all are retried", async || {
            seen.sorted_bodies().into_iter().eq(numbered_bodies(0..20))
        })
        .await;
        until("both share the old topic", async || restarted.queues().len() == 1).await;
        assert_eq!(seen_by_old.all(), []);

        let pull = client.pull_consumer("billing").subscribe("orders", Filter::all()).build();
        assert_eq!(pull.await.err().unwrap().kind(), ErrorKind::SubscriptionMismatch);
        new.close(CLOSE_TIMEOUT).await.unwrap();
        until("the rollback is complete", async || restarted.queues().len() == 2).await;
        restarted.close(CLOSE_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

#[test]
fn a_member_that_requires_the_same_subscriptions_starts_no_rollout() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 2).await;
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
    cluster.shut_down();
}
