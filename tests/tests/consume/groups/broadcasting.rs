//! Broadcasting consumers: every member gets every message, and stores its offsets in a local file.

use super::numbered_bodies;
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, accept_all, with_cluster};
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, PushConsumer};
use ringmq_test_kit::messages::{push_from_first, send_bodies};
use ringmq_test_kit::{Cluster, until};
use std::future::ready;
use std::path::Path;
use std::time::Duration;

/// Starts a broadcasting member, and waits until it has all queues.
async fn start_broadcasting_member(
    client: &Client,
    file: &Path,
    from: ConsumeFrom,
    seen: &DeliveryLog,
) -> PushConsumer {
    let builder = client.push_consumer("news").subscribe("orders", Filter::all());
    let builder = builder.broadcasting().offsets_file(file).from(from);
    let consumer = builder.listen(seen.accepting()).await.unwrap();
    until("it has all queues", async || consumer.queues().len() == 4).await;
    consumer
}

#[test]
fn broadcasting_gives_every_member_every_message_and_keeps_offsets_in_a_file() {
    with_cluster(Cluster::single().topic("orders", 4), async |cluster, client| {
        send_bodies(client, "orders", numbered_bodies(0..100)).await;
        let files = [0, 1, 2].map(|n| cluster.directory().join(format!("member-{n}")));
        let seen = <[DeliveryLog; 3]>::default();
        let start = |n: usize, from| start_broadcasting_member(client, &files[n], from, &seen[n]);
        let first = start(0, ConsumeFrom::First).await;
        let second = start(1, ConsumeFrom::First).await;
        // Each new member starts at its own `ConsumeFrom`.
        let late = start(2, ConsumeFrom::Last).await;
        send_bodies(client, "orders", numbered_bodies(100..150)).await;
        until("everybody has everything", async || {
            seen[0].count() >= 150 && seen[1].count() >= 150 && seen[2].count() >= 50
        })
        .await;
        assert_eq!(seen[0].sorted_bodies(), numbered_bodies(0..150).collect::<Vec<_>>());
        assert_eq!(seen[0].sorted_bodies(), seen[1].sorted_bodies());
        assert_eq!(seen[2].sorted_bodies(), numbered_bodies(100..150).collect::<Vec<_>>());

        // Only one consumer can use an offsets file at a time.
        let builder = client.push_consumer("news").subscribe("orders", Filter::all());
        let builder = builder.broadcasting().offsets_file(&files[0]);
        let taken = builder.listen(accept_all).await;
        assert_eq!(taken.err().unwrap().kind(), ErrorKind::Exists);
        // A group cannot mix broadcasting and clustering members.
        let builder = client.push_consumer("news").subscribe("orders", Filter::all());
        let mixed = builder.listen(accept_all).await;
        assert_eq!(mixed.err().unwrap().kind(), ErrorKind::SubscriptionMismatch);

        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.close(CLOSE_TIMEOUT).await.unwrap();
        late.close(CLOSE_TIMEOUT).await.unwrap();
        send_bodies(client, "orders", numbered_bodies(150..160)).await;
        // Corrupt the second member's offsets file: it then starts as a new member.
        let mut bytes = std::fs::read(&files[1]).unwrap();
        let middle = bytes.len() / 2;
        bytes[middle] ^= 4;
        std::fs::write(&files[1], &bytes).unwrap();
        seen.iter().for_each(DeliveryLog::clear);
        let first = start(0, ConsumeFrom::First).await;
        let second = start(1, ConsumeFrom::First).await;
        until("they go on", async || seen[0].count() >= 10 && seen[1].count() >= 160).await;
        assert_eq!(seen[0].sorted_bodies(), numbered_bodies(150..160).collect::<Vec<_>>());
        assert!(cluster.directory().join("member-1.damaged").exists());
        first.close(CLOSE_TIMEOUT).await.unwrap();
        second.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn a_broadcasting_member_retries_a_failed_message_locally() {
    with_cluster(Cluster::single().topic("orders", 4), async |cluster, client| {
        client.admin().create_group(GroupSpec::new("news").max_attempts(3)).await.unwrap();
        let seen = DeliveryLog::default();
        let listener =
            seen.logging(|it| ready(if it.body() == b"00003" { Err("not today") } else { Ok(()) }));
        let builder = push_from_first(client, "news", "orders").broadcasting();
        let builder = builder.offsets_file(cluster.directory().join("offsets"));
        let builder = builder.orderly_pause(Duration::from_millis(10));
        let consumer = builder.listen(listener).await.unwrap();
        send_bodies(client, "orders", numbered_bodies(0..10)).await;
        until("all came, and one thrice", async || seen.count() >= 12).await;
        let failed = seen.sorted_bodies().iter().filter(|body| *body == "00003").count();
        assert_eq!(failed, 3);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let retry = client.admin().topic_stats("%RETRY%news").await.unwrap_or_default();
        assert!(retry.iter().all(|queue| queue.max_offset == 0), "nobody else gets it again");
    });
}
