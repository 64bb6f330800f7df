//! Broadcasting consumers: every member gets every message, and stores its offsets in a local file.

use super::{CLOSE_TIMEOUT, DeliveryLog, create_test_topic, numbered_bodies, send};
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, PushConsumer};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::until;
use std::convert::Infallible;
use std::path::Path;
use std::time::Duration;

/// Starts a broadcasting member, and waits until it has all queues.
async fn start_broadcasting_member(
    client: &Client,
    file: &Path,
    from: ConsumeFrom,
    seen: &DeliveryLog,
) -> PushConsumer {
    let sink = seen.clone();
    let consumer = client.push_consumer("news").subscribe("orders", Filter::all());
    let consumer = consumer.broadcasting().offsets_file(file).from(from).listen(move |record| {
        sink.add(&record);
        async { Ok::<(), Infallible>(()) }
    });
    let consumer = consumer.await.unwrap();
    until("it has all queues", async || consumer.queues().len() == 4).await;
    consumer
}

#[test]
fn broadcasting_gives_every_member_every_message_and_keeps_offsets_in_a_file() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    let files: Vec<_> = (0..3).map(|n| directory.path().join(format!("member-{n}"))).collect();
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 4).await;
        send(&client, "orders", numbered_bodies(0..100)).await;
        let seen = [DeliveryLog::default(), DeliveryLog::default(), DeliveryLog::default()];
        let first =
            start_broadcasting_member(&client, &files[0], ConsumeFrom::First, &seen[0]).await;
        let second =
            start_broadcasting_member(&client, &files[1], ConsumeFrom::First, &seen[1]).await;
        // Each new member starts at its own `ConsumeFrom`.
        let late = start_broadcasting_member(&client, &files[2], ConsumeFrom::Last, &seen[2]).await;
        send(&client, "orders", numbered_bodies(100..150)).await;
        until("everybody has everything", async || {
            seen[0].all().len() >= 150 && seen[1].all().len() >= 150 && seen[2].all().len() >= 50
        })
        .await;
        assert_eq!(seen[0].sorted_bodies(), numbered_bodies(0..150).collect::<Vec<_>>());
        assert_eq!(seen[0].sorted_bodies(), seen[1].sorted_bodies());
        assert_eq!(seen[2].sorted_bodies(), numbered_bodies(100..150).collect::<Vec<_>>());

        // Only one consumer can use an offsets file at a time.
        let builder = client.push_consumer("news").subscribe("orders", Filter::all());
        let builder = builder.broadcasting().offsets_file(&files[0]);
        let taken = builder.listen(|_| async { Ok::<(), Infallible>(()) }).await;
        assert_eq!(taken.err().unwrap().kind(), ErrorKind::Exists);
        // A group cannot mix broadcasting and clustering members.
        let builder = client.push_consumer("news").subscribe("orders", Filter::all());
        let mixed = builder.listen(|_| async { Ok::<(), Infallible>(()) }).await;
        assert_eq!(mixed.err().unwrap().kind(), ErrorKind::SubscriptionMismatch);

        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.close(CLOSE_TIMEOUT).await.unwrap();
        late.close(CLOSE_TIMEOUT).await.unwrap();
        send(&client, "orders", numbered_bodies(150..160)).await;
        // Corrupt the second member's offsets file: it then starts as a new member.
        let mut bytes = std::fs::read(&files[1]).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 4;
        std::fs::write(&files[1], &bytes).unwrap();
        seen.iter().for_each(DeliveryLog::clear);
        let first =
            start_broadcasting_member(&client, &files[0], ConsumeFrom::First, &seen[0]).await;
        let second =
            start_broadcasting_member(&client, &files[1], ConsumeFrom::First, &seen[1]).await;
        until("they go on", async || seen[0].all().len() >= 10 && seen[1].all().len() >= 160).await;
        assert_eq!(seen[0].sorted_bodies(), numbered_bodies(150..160).collect::<Vec<_>>());
        assert!(directory.path().join("member-1.damaged").exists());
        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.close(CLOSE_TIMEOUT).await.unwrap();
    });
    cluster.shut_down();
}

#[test]
fn a_broadcasting_member_retries_a_failed_message_locally() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    let file = directory.path().join("offsets");
    cluster.run(async |client| {
        create_test_topic(&client, "orders", 4).await;
        client.admin().create_group(GroupSpec::new("news").max_attempts(3)).await.unwrap();
        let seen = DeliveryLog::default();
        let sink = seen.clone();
        let consumer = client.push_consumer("news").subscribe("orders", Filter::all());
        let consumer = consumer.broadcasting().offsets_file(&file).from(ConsumeFrom::First);
        let consumer = consumer.orderly_pause(Duration::from_millis(10)).listen(move |record| {
            sink.add(&record);
            let fails = record.body() == b"00003";
            async move { if fails { Err("not today") } else { Ok(()) } }
        });
        let consumer = consumer.await.unwrap();
        send(&client, "orders", numbered_bodies(0..10)).await;
        until("all came, and one thrice", async || seen.all().len() >= 12).await;
        let failed = seen.sorted_bodies().iter().filter(|body| *body == "00003").count();
        assert_eq!(failed, 3);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let retry = client.admin().topic_stats("%RETRY%news").await.unwrap_or_default();
        assert!(retry.iter().all(|queue| queue.max_offset == 0), "nobody else gets it again");
    });
    cluster.shut_down();
}
