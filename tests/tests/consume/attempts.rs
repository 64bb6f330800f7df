//! `docs/internals/guarantees.md`, "orderly result": the group counts the attempts of a message, not a
//! member.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{Client, ConsumeFrom, Filter, GroupSpec, Message, PushConsumer, TopicSpec};
use ringmq_tests::test_cluster::{TestCluster, send_all, wait_for_topic};
use ringmq_tests::wait::eventually;
use std::sync::{Arc, Mutex};
use std::time::Duration;

const CLOSE_TIMEOUT: Duration = Duration::from_secs(10);
const GROUP: &str = "billing";
const MAX_ATTEMPTS: u16 = 5;

type AttemptLog = Arc<Mutex<Vec<(String, u32)>>>;

/// Starts an orderly consumer that fails on the body "never", and records the body and attempt of
/// each call.
async fn start_member(client: &Client, backoff: Duration, seen: &AttemptLog) -> PushConsumer {
    let seen = Arc::clone(seen);
    let consumer = client
        .push_consumer(GROUP)
        .subscribe("orders", Filter::all())
        .from(ConsumeFrom::First)
        .orderly_pause(backoff)
        .listen_orderly(move |record| {
            let body = String::from_utf8(record.body().to_vec()).unwrap();
            let failed = body == "never";
            seen.lock().unwrap().push((body, record.delivery_attempt()));
            std::future::ready(if failed { Err("not now") } else { Ok(()) })
        });
    consumer.await.unwrap()
}

/// A message that always fails is a dead letter after the group's attempts, however often its queue
/// gets another owner and its broker crashes meanwhile.
#[test]
fn orderly_result_attempts_carry_over_to_the_next_owner() {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(directory.path(), &[]);
    let seen = AttemptLog::default();
    let long = Duration::from_secs(60);
    let short = Duration::from_millis(10);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let group = GroupSpec::new(GROUP).max_attempts(MAX_ATTEMPTS);
        client.admin().create_group(group).await.unwrap();
        let messages = ["a", "never", "b"].map(|body| Message::new("orders", body));
        let producer = client.producer("sender").build().await.unwrap();
        send_all(&producer, messages).await;
        producer.close(CLOSE_TIMEOUT).await.unwrap();
        for attempt in 1..=2 {
            let consumer = start_member(&client, long, &seen).await;
            let last = ("never".to_owned(), attempt);
            eventually("one more attempt", || seen.lock().unwrap().last() == Some(&last));
            consumer.close(CLOSE_TIMEOUT).await.unwrap();
        }
    });
    let cluster = cluster.kill_and_restart();
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        let consumer = start_member(&client, short, &seen).await;
        eventually("the one behind", || seen.lock().unwrap().iter().any(|(body, _)| body == "b"));
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
    let never = |attempt| ("never", attempt);
    let expected = [("a", 1), never(1), never(2), never(3), never(4), never(5), ("b", 1)];
    let seen: Vec<(String, u32)> = seen.lock().unwrap().clone();
    assert_eq!(seen, expected.map(|(body, attempt)| (body.to_owned(), attempt)));
    cluster.shut_down();
}
