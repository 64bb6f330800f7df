//! Orderly result: the group counts the attempts of a message, not a
//! member.

use super::support::{CLOSE_TIMEOUT, DeliveryLog, GROUP};
use ringmq::{Client, GroupSpec, PushConsumer};
use ringmq_test_kit::messages::{push_from_first, send_bodies, wait_for_topic};
use ringmq_test_kit::{Cluster, eventually};
use std::future::ready;
use std::time::Duration;

const MAX_ATTEMPTS: u16 = 5;

/// Starts an orderly consumer that fails on the body "never".
async fn start_member(client: &Client, backoff: Duration, seen: &DeliveryLog) -> PushConsumer {
    let listener = seen
        .logging(|record| ready(if record.body() == b"never" { Err("not now") } else { Ok(()) }));
    let builder = push_from_first(client, GROUP, "orders").orderly_pause(backoff);
    builder.listen_orderly(listener).await.unwrap()
}

/// A message that always fails is a dead letter after the group's attempts, however often its queue
/// gets another owner and its broker crashes meanwhile.
#[test]
fn orderly_result_attempts_carry_over_to_the_next_owner() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let seen = DeliveryLog::default();
    let long = Duration::from_secs(60);
    let short = Duration::from_millis(10);
    cluster.run(async |client| {
        let group = GroupSpec::new(GROUP).max_attempts(MAX_ATTEMPTS);
        client.admin().create_group(group).await.unwrap();
        send_bodies(&client, "orders", ["a", "never", "b"]).await;
        for attempt in 1..=2 {
            let consumer = start_member(&client, long, &seen).await;
            let last = ("never".to_owned(), attempt);
            eventually("one more attempt", || seen.bodies_and_attempts().last() == Some(&last));
            consumer.close(CLOSE_TIMEOUT).await.unwrap();
        }
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        let consumer = start_member(&client, short, &seen).await;
        eventually("the one behind", || seen.records().iter().any(|it| it.body() == b"b"));
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
    let never = |attempt| ("never", attempt);
    let expected = [("a", 1), never(1), never(2), never(3), never(4), never(5), ("b", 1)];
    let expected = expected.map(|(body, attempt)| (body.to_owned(), attempt));
    assert_eq!(seen.bodies_and_attempts(), expected);
    cluster.shut_down();
}

#[test]
fn by_default_a_failing_message_holds_up_its_message_group_and_is_reported() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let seen = DeliveryLog::default();
    cluster.run(async |client| {
        send_bodies(&client, "orders", ["never", "b"]).await;
        let consumer = start_member(&client, Duration::from_millis(1), &seen).await;
        eventually("more attempts than the default of 16", || seen.records().len() > 20);
        let describe = cluster.cli(&format!("group describe {GROUP} --late-after 1s"));
        describe.eventually(|output| output.stderr.contains("holds up its message group"));
        assert!(seen.records().iter().all(|it| it.body() == b"never"));
        cluster.cli(&format!("group alter {GROUP} --max-attempts 16")).succeeds();
        eventually("the one behind", || seen.records().iter().any(|it| it.body() == b"b"));
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}
