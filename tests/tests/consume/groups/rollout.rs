//! Members whose subscriptions differ. `tests/applications` has whole rolling deploys.

use super::{CLOSING, Seen, member, numbered, send, topic};
use ringmq::{ErrorKind, Filter};
use ringmq_tests::site::Site;
use ringmq_tests::wait::until;

#[test]
fn retries_of_an_added_topic_reach_only_the_new_version() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 2).await;
        topic(&client, "refunds", 2).await;
        let backoff = [std::time::Duration::from_millis(1)];
        let group = ringmq::GroupSpec::new("billing").retry_pauses(backoff);
        client.admin().create_group(group).await.unwrap();
        let seen_by_old = Seen::default();
        let old = member(&client, "billing", "orders", &seen_by_old).await;

        let seen = Seen::default();
        let into = seen.clone();
        let new = client.push_consumer("billing").subscribe("orders", Filter::all());
        let new = new.subscribe("refunds", Filter::all()).listen(move |record| {
            let result = (record.delivery_attempt() > 1).then(|| into.add(&record));
            async move { result.ok_or("the first attempt fails") }
        });
        let new = new.await.unwrap();
        send(&client, "refunds", numbered(0..10)).await;
        old.close(CLOSING).await.unwrap();
        let restarted = member(&client, "billing", "orders", &seen_by_old).await;
        send(&client, "refunds", numbered(10..20)).await;
        until("all are retried", async || seen.bodies().into_iter().eq(numbered(0..20))).await;
        until("both share the old topic", async || restarted.queues().len() == 1).await;
        assert_eq!(seen_by_old.all(), []);

        let pull = client.pull_consumer("billing").subscribe("orders", Filter::all()).build();
        assert_eq!(pull.await.err().unwrap().kind(), ErrorKind::SubscriptionMismatch);
        new.close(CLOSING).await.unwrap();
        until("the rollback is complete", async || restarted.queues().len() == 2).await;
        restarted.close(CLOSING).await.unwrap();
    });
    site.end();
}

#[test]
fn a_member_that_requires_the_same_subscriptions_starts_no_rollout() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 2).await;
        let join = |filter| {
            let builder = client.pull_consumer("billing").require_same_subscriptions();
            builder.subscribe("orders", filter).build()
        };
        let _first = join(Filter::all()).await.unwrap();
        let refused = join(Filter::tag("paid")).await.err().unwrap();
        assert_eq!(refused.kind(), ErrorKind::SubscriptionMismatch);
        let _second = join(Filter::all()).await.unwrap();
        assert_eq!(client.admin().describe_group("billing").await.unwrap().members.len(), 2);
    });
    site.end();
}
