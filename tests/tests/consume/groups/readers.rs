//! Consumers that are gone, and such as no group knows.

use super::{CLOSING, numbered, poll_all, send, topic};
use ringmq::{ConsumeFrom, ErrorKind, Filter, Message};
use ringmq_tests::member::Member;
use ringmq_tests::site::{Site, send_all};
use ringmq_tests::wait::until;

#[test]
fn a_member_that_was_killed_gives_way_to_another_subscription() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 2).await;
        let producer = client.producer("tests").build().await.unwrap();
        let paid = |body: &str| Message::new("orders", body.to_owned()).tag("paid");
        send_all(&producer, [paid("one")]).await;
        let mut killed = Member::start(&[&site.namesrv(), "billing", "orders", "orderly", "0"]);
        until("it has a queue", async || killed.has_seen()).await;
        killed.kill();
        // It subscribed to everything, and never left.
        let builder = client.pull_consumer("billing").subscribe("orders", Filter::tags("paid"));
        let mut consumer = builder.build().await.unwrap();
        send_all(&producer, [paid("two")]).await;
        let got = poll_all(&mut consumer, 1).await;
        assert!(got.iter().all(|record| record.tag() == Some("paid")));
        consumer.close(CLOSING).await.unwrap();
    });
    site.end();
}

#[test]
fn who_reads_as_no_group_leaves_nothing_behind() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 2).await;
        send(&client, "orders", numbered(0..20)).await;
        let builder = client.pull_consumer("").assign_topic("orders", Filter::all());
        let mut all = builder.clone().from(ConsumeFrom::First).build().await.unwrap();
        let mut new = builder.build().await.unwrap();
        send(&client, "orders", numbered(20..25)).await;
        assert_eq!(poll_all(&mut all, 25).await.len(), 25);
        assert_eq!(poll_all(&mut new, 5).await.len(), 5);
        assert_eq!(all.commit().await.unwrap_err().kind(), ErrorKind::Invalid);
        assert_eq!(client.admin().groups("").await.unwrap(), [""; 0]);
        all.close(CLOSING).await.unwrap();
        // One that is dropped has nothing to tidy up, either.
        drop(new);
        assert_eq!(client.admin().groups("").await.unwrap(), [""; 0]);
    });
    site.end();
}

#[test]
fn a_new_group_at_the_tail_is_not_behind() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        topic(&client, "orders", 2).await;
        send(&client, "orders", numbered(0..100)).await;
        let consumer = client.pull_consumer("tail").subscribe("orders", Filter::all());
        let consumer = consumer.build().await.unwrap();
        until("it owns both", async || consumer.positions().len() == 2).await;
        let behind = async || {
            let lag = client.admin().lag("tail").await.unwrap();
            (lag.iter().map(|l| l.messages).sum::<u64>(), lag.iter().map(|l| l.in_flight).sum())
        };
        assert_eq!(behind().await, (0, 0));
        send(&client, "orders", numbered(100..103)).await;
        until("they are fetched", async || behind().await == (3, 3)).await;
        consumer.close(CLOSING).await.unwrap();
    });
    site.end();
}
