//! Where a new group starts.

use super::{let_time_pass, numbered_bodies, start_recording_member};
use crate::consume::support::{CLOSE_TIMEOUT, DeliveryLog, with_cluster};
use ringmq::{ConsumeFrom, Filter};
use ringmq_test_kit::messages::send_bodies;
use ringmq_test_kit::{Cluster, until};
use std::time::Duration;

#[test]
fn a_new_group_starts_at_first_last_or_a_time_and_then_keeps_its_offsets() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        send_bodies(client, "orders", numbered_bodies(0..20)).await;
        let_time_pass(Duration::from_millis(5)).await;
        let later = std::time::SystemTime::now();
        send_bodies(client, "orders", numbered_bodies(20..30)).await;
        let starts = [ConsumeFrom::First, ConsumeFrom::Time(later), ConsumeFrom::Last];
        let mut consumers = Vec::new();
        let mut seen = Vec::new();
        for (number, start) in starts.into_iter().enumerate() {
            let received = DeliveryLog::default();
            let builder = client.push_consumer(format!("group-{number}"));
            let consumer = builder.subscribe("orders", Filter::all()).from(start);
            consumers.push(consumer.listen(received.accepting()).await.unwrap());
            seen.push(received);
        }
        for consumer in &consumers {
            until("it has both queues", async || consumer.queues().len() == 2).await;
        }
        send_bodies(client, "orders", numbered_bodies(30..35)).await;
        for (number, first) in [0, 20, 30].into_iter().enumerate() {
            let expected: Vec<String> = numbered_bodies(first..35).collect();
            until("all of them came", async || seen[number].count() >= expected.len()).await;
            assert_eq!(seen[number].sorted_bodies(), expected);
        }
        for consumer in consumers {
            consumer.close(CLOSE_TIMEOUT).await.unwrap();
        }
        // Committed offsets take precedence over the `ConsumeFrom` of a later member.
        let again = DeliveryLog::default();
        let consumer = start_recording_member(client, "group-2", "orders", &again).await;
        until("it has both queues", async || consumer.queues().len() == 2).await;
        send_bodies(client, "orders", numbered_bodies(35..36)).await;
        until("it goes on", async || again.count() > 0).await;
        assert_eq!(again.sorted_bodies(), ["00035"]);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}
