//! Offset resets while the group has live members.

use super::lag::wait_for_lag_totals;
use super::{numbered_bodies, start_polling_member, start_recording_member};
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, with_cluster};
use ringmq::{ErrorKind, Filter, GroupSpec, Queue, SeekTo};
use ringmq_test_kit::messages::{
    committed_total, poll_all, push_from_first, queue_bounds, send_bodies,
};
use ringmq_test_kit::{Cluster, until};
use std::future::ready;
use std::time::{Duration, Instant};

const RETRY_TOPIC: &str = "%RETRY%billing";

#[test]
fn a_reset_of_a_live_group_overrides_earlier_commits() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        send_bodies(client, "orders", numbered_bodies(0..200)).await;
        let seen = DeliveryLog::default();
        let consumer = start_recording_member(client, "billing", "orders", &seen).await;
        let consumed = || consumer.positions().iter().map(|(_, at)| at).sum::<u64>();
        // A listener that was called may not have returned yet, and its message is not committed then.
        until("all is consumed", async || consumed() == 200).await;
        assert_eq!(seen.count(), 200);
        consumer.commit().await.unwrap();
        assert_eq!(committed_total(client, "billing").await, 200);

        let admin = client.admin();
        let end = queue_bounds(client, "orders").await;
        let middle = std::time::SystemTime::now();
        send_bodies(client, "orders", numbered_bodies(200..210)).await;
        until("these too", async || seen.count() == 210).await;

        let ends = queue_bounds(client, "orders").await;
        let behind_95 = ends.values().map(|(_, end)| end.saturating_sub(95) as usize).sum();
        // Reset to the first offset, the end, a given offset and a time. The running consumer
        // notices each.
        for (to, expected) in [
            (SeekTo::First, 210),
            (SeekTo::Last, 0),
            (SeekTo::Offset(95), behind_95),
            (SeekTo::Time(middle), 10),
        ] {
            seen.clear();
            let started = Instant::now();
            let moved = admin.reset_offsets("billing", "orders", to).await.unwrap();
            assert_eq!(moved.len(), 2);
            until("the group goes on where it was set", async || seen.count() >= expected).await;
            let noticed = started.elapsed();
            ringmq_tests::print_uncaptured(format_args!(
                "reset to {to:?}: noticed after {noticed:?}"
            ));
            until("it holds its queues again", async || consumer.positions().len() == 2).await;
            until("positions are at the end", async || consumed() == 210).await;
            assert_eq!(seen.count(), expected, "{to:?}");
        }
        // Reset a single queue.
        seen.clear();
        let queue = end.keys().next().unwrap().clone();
        let one = admin.reset_queues("billing", std::slice::from_ref(&queue), SeekTo::First).await;
        assert_eq!(one.unwrap(), [(queue.clone(), 0)]);
        let queue_length = queue_bounds(client, "orders").await[&queue].1 as usize;
        until("that queue comes again", async || seen.count() >= queue_length).await;
        assert!(seen.records().iter().all(|record| *record.queue() == queue));
        let missing = Queue::new("orders", "broker-a", 7);
        let error = admin.reset_queues("billing", &[missing], SeekTo::First).await.unwrap_err();
        assert_eq!(error.kind(), ErrorKind::NotFound);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn records_polled_before_a_reset_are_not_committed_after_it() {
    let cluster = Cluster::single().topic("orders", 1).start();
    cluster.run(async |client| {
        send_bodies(&client, "orders", numbered_bodies(0..50)).await;
        // The consumer polls everything, and commits only after the reset.
        let mut consumer = start_polling_member(&client, "billing", "orders").await;
        let received = poll_all(&mut consumer, 50).await;
        assert_eq!(received.len(), 50);
        let started = Instant::now();
        client.admin().reset_offsets("billing", "orders", SeekTo::Offset(7)).await.unwrap();
        let beyond = client.admin().reset_offsets("billing", "orders", SeekTo::Offset(51)).await;
        assert_eq!(beyond.unwrap_err().kind(), ErrorKind::Invalid);
        // The commit is fenced, or has nothing left to commit. Either way it has no effect.
        let _ = consumer.commit().await;
        assert_eq!(committed_total(&client, "billing").await, 7);
        let again = poll_all(&mut consumer, 43).await;
        ringmq_tests::print_uncaptured(format_args!(
            "reset: polled again after {:?}",
            started.elapsed()
        ));
        assert_eq!(again.first().unwrap().offset(), 7);
        consumer.commit().await.unwrap();
        assert_eq!(committed_total(&client, "billing").await, 50);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
    // A reset is durable, together with its fence against older commits.
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        client.admin().reset_offsets("billing", "orders", SeekTo::Offset(3)).await.unwrap();
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| assert_eq!(committed_total(&client, "billing").await, 3));
    cluster.shut_down();
}

/// A reset leaves the group's retry topic as it is, as RocketMQ does; it is reset under its own name.
#[test]
fn failed_messages_are_retried_after_a_reset_unless_the_retry_topic_is_reset_too() {
    let builder = Cluster::single().topic("orders", 2).topic("others", 1);
    with_cluster(builder, async |_, client| {
        let admin = client.admin();
        let backoff = Duration::from_secs(5);
        admin.create_group(GroupSpec::new("billing").retry_pauses([backoff])).await.unwrap();
        send_bodies(client, "orders", numbered_bodies(0..20)).await;
        send_bodies(client, "others", numbered_bodies(20..25)).await;
        // The listener records the body and attempt of each delivery, and fails if `fails` is set.
        let seen = DeliveryLog::default();
        let listening = async |fails: bool| {
            let builder =
                push_from_first(client, "billing", "orders").subscribe("others", Filter::all());
            let builder = builder.commit_interval(Duration::from_millis(20));
            let listener = seen.logging(move |_| ready(if fails { Err("no") } else { Ok(()) }));
            builder.listen(listener).await.unwrap()
        };
        let consumer = listening(true).await;
        wait_for_lag_totals(client, "billing", [0, 0, 0, 0, 25]).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        until("they are in the retry topic", async || {
            let lag = admin.lag("billing").await.unwrap();
            lag.iter().all(|lag| lag.delayed == 0)
        })
        .await;

        // `reset_group` resets every topic of the group except the retry topic.
        let moved = admin.reset_group("billing", SeekTo::First).await.unwrap();
        let names: Vec<&str> = moved.iter().map(|(queue, _)| &*queue.topic).collect();
        assert_eq!(names, ["orders", "orders", "others"]);
        wait_for_lag_totals(client, "billing", [25, 25, 0, 0, 25]).await;
        seen.clear();
        let consumer = listening(false).await;
        wait_for_lag_totals(client, "billing", [0, 0, 0, 0, 0]).await;
        // Counts either first deliveries or retries.
        let count = |is_retry: bool| {
            seen.records().iter().filter(|it| (it.delivery_attempt() > 1) == is_retry).count()
        };
        assert_eq!((count(false), count(true)), (25, 25), "once more, and what failed again");

        // Reset the retry topic by its name while the group runs. Some messages may have failed
        // twice before.
        let failed =
            queue_bounds(client, RETRY_TOPIC).await.values().map(|(_, end)| *end).sum::<u64>();
        seen.clear();
        let moved = admin.reset_offsets("billing", RETRY_TOPIC, SeekTo::First).await.unwrap();
        assert!(moved.iter().all(|(queue, offset)| &*queue.topic == RETRY_TOPIC && *offset == 0));
        until("they come again", async || count(true) as u64 == failed).await;
        assert_eq!(count(false), 0);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        admin.reset_offsets("billing", RETRY_TOPIC, SeekTo::First).await.unwrap();
        wait_for_lag_totals(client, "billing", [0, 0, 0, 0, failed]).await;
        admin.reset_offsets("billing", RETRY_TOPIC, SeekTo::Last).await.unwrap();
        wait_for_lag_totals(client, "billing", [0, 0, 0, 0, 0]).await;
    });
}
