//! Failed messages: concurrent and orderly listeners, slow ones, and dead
//! letters.

use super::support::{
    CLOSE_TIMEOUT, DLQ_TOPIC, DeliveryLog, GROUP, dead_letters, wait_for_no_lag, with_cluster,
};
use ringmq::{Client, GroupSpec, Message, Permission, PushConsumer, Queue, Record, TopicSpec};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::RecordHeader;
use ringmq_schema::zerocopy::FromBytes;
use ringmq_test_kit::messages::{lag_total, push_from_first, send_bodies, send_messages};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_contains, eventually, until_ok};
use ringmq_tests::wire::{QueueTarget, WireClient};
use std::collections::{BTreeMap, BTreeSet};
use std::future::ready;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant, SystemTime};

const RETRY_TOPIC: &str = "%RETRY%billing";

/// Creates the consumer group with this attempt limit and retry backoff.
async fn create_group(client: &Client, attempts: u16, backoff_ms: &[u64]) {
    let backoff = backoff_ms.iter().copied().map(Duration::from_millis);
    let spec = GroupSpec::new(GROUP).max_attempts(attempts).retry_pauses(backoff);
    client.admin().create_group(spec).await.unwrap();
}

/// Starts a concurrent push consumer at the first message, and logs its deliveries.
async fn listen(
    client: &Client,
    listener: impl Fn(Record) -> Result<(), String> + Send + Sync + 'static,
) -> (PushConsumer, DeliveryLog) {
    let seen = DeliveryLog::default();
    let listener = seen.logging(move |record| ready(listener(record)));
    let builder =
        push_from_first(client, GROUP, "orders").commit_interval(Duration::from_millis(20));
    (builder.listen(listener).await.unwrap(), seen)
}

#[test]
fn concurrent_result_a_failed_message_is_retried_with_backoff_and_then_dead_lettered() {
    with_cluster(Cluster::single().topic("orders", 4), async |_, client| {
        create_group(client, 3, &[100, 300]).await;
        let message = Message::new("orders", "pay 42")
            .tag("paid")
            .keys(["42", "43"])
            .property("region", "eu")
            .group("user-7")
            .flag(5);
        let sent_at = SystemTime::now();
        let id =
            send_messages(client, [message, Message::new("orders", "good")]).await[0].message_id;
        let listener = |record: Record| match record.body() {
            b"good" => Ok(()),
            _ => Err(format!("no bank, attempt {}", record.delivery_attempt())),
        };
        let (consumer, seen) = listen(client, listener).await;
        let dead = dead_letters(client, 1).await;
        wait_for_no_lag(client).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();

        let tries: Vec<_> = seen
            .with_times()
            .into_iter()
            .filter(|(record, _)| record.body() == b"pay 42")
            .collect();
        assert_eq!(seen.count(), tries.len() + 1, "the other message came once");
        let attempts: Vec<u32> =
            tries.iter().map(|(record, _)| record.delivery_attempt()).collect();
        assert_eq!(attempts, [1, 2, 3]);
        assert!(tries[1].1 - tries[0].1 >= Duration::from_millis(100), "never early");
        assert!(tries[2].1 - tries[1].1 >= Duration::from_millis(300), "never early");
        assert_eq!(&*tries[2].0.queue().topic, RETRY_TOPIC);
        let first = tries[0].0.queue().clone();
        for record in tries.iter().map(|(record, _)| record).chain([&dead[0]]) {
            assert_eq!((record.message_id(), record.tag()), (id, Some("paid")));
            assert_eq!((record.body(), record.keys()), (&b"pay 42"[..], vec!["42", "43"]));
            assert_eq!((record.property("region"), record.group()), (Some("eu"), Some("user-7")));
            assert_eq!((record.flag(), record.born_at()), (5, tries[0].0.born_at()));
            let delay = record.born_at().duration_since(sent_at).unwrap_or_default();
            assert!(delay < WAIT_TIMEOUT);
        }
        assert!(tries.iter().all(|(record, _)| record.topic() == "orders"));
        let [dead] = &dead[..] else { panic!("one dead letter, not {dead:?}") };
        let origin = dead.origin().unwrap();
        assert_eq!((origin.queue, origin.offset), (first, tries[0].0.offset()));
        assert_eq!(dead.last_error(), Some("no bank, attempt 3"));
        assert_eq!((dead.topic(), dead.delivery_attempt()), (DLQ_TOPIC, 4), "three before");
        assert_eq!(tries[2].0.last_error(), Some("no bank, attempt 2"));
    });
}

#[test]
fn a_compressed_message_is_retried_and_dead_lettered_unchanged() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        create_group(client, 2, &[10]).await;
        let text = "as long as it is boring\n".repeat(1000);
        send_bodies(client, "orders", [&text]).await;
        let (consumer, seen) = listen(client, |_| Err("never".to_owned())).await;
        let dead = dead_letters(client, 1).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        assert_eq!(seen.bodies_and_attempts(), [(text.clone(), 1), (text.clone(), 2)]);
        assert!(dead[0].body() == text.as_bytes() && dead[0].stored_bytes() < text.len() / 10);
    });
}

#[test]
fn a_panic_is_a_failure_and_a_message_that_succeeds_at_last_is_no_dead_letter() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        create_group(client, 16, &[10]).await;
        send_bodies(client, "orders", 0..20).await;
        let listener = |record: Record| {
            assert!(record.delivery_attempt() > 2, "this one panics");
            Ok(())
        };
        let (consumer, seen) = listen(client, listener).await;
        eventually("three times each", || seen.count() == 60);
        wait_for_no_lag(client).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let each: BTreeSet<(String, u32)> = seen.bodies_and_attempts().into_iter().collect();
        assert_eq!((each.len(), seen.count()), (60, 60));
        assert!(client.admin().topic_stats(DLQ_TOPIC).await.is_err(), "there is no such topic");
    });
}

/// Orderly result: the queue retries the message, and the next ones wait.
#[test]
fn orderly_result_a_failing_message_blocks_its_queue_until_the_attempt_limit() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        create_group(client, 3, &[10]).await;
        send_bodies(client, "orders", ["a", "b", "never", "c"]).await;
        let seen = DeliveryLog::default();
        let listener = seen.logging(|record| {
            let again = record.body() == b"b" && record.delivery_attempt() == 1;
            ready(if again || record.body() == b"never" { Err("not now") } else { Ok(()) })
        });
        let builder =
            push_from_first(client, GROUP, "orders").orderly_pause(Duration::from_millis(30));
        let consumer = builder.listen_orderly(listener).await.unwrap();
        eventually("the last", || seen.bodies_and_attempts().iter().any(|(body, _)| body == "c"));
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let expected =
            [("a", 1), ("b", 1), ("b", 2), ("never", 1), ("never", 2), ("never", 3), ("c", 1)];
        let expected = expected.map(|(body, attempt)| (body.to_owned(), attempt));
        assert_eq!(seen.bodies_and_attempts(), expected);
        let times: Vec<Instant> = seen.with_times().iter().map(|(_, at)| *at).collect();
        assert!(times[2] - times[1] >= Duration::from_millis(30), "suspended a moment");
        let dead = dead_letters(client, 1).await;
        assert_eq!((dead[0].body(), dead[0].last_error()), (&b"never"[..], Some("not now")));
        assert_eq!(dead[0].delivery_attempt(), 4);
        wait_for_no_lag(client).await;
    });
}

/// Orderly result: a message group waits, others of its queue do not.
#[test]
fn orderly_result_only_the_message_group_waits() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        create_group(client, 16, &[10]).await;
        let group_of = |n: usize| ["red", "green", "blue"][n % 3];
        let messages = (0..30).map(|n| Message::new("orders", n.to_string()).group(group_of(n)));
        send_messages(client, messages).await;
        let seen = DeliveryLog::default();
        let recovered = Arc::new(AtomicBool::new(false));
        let has_recovered = Arc::clone(&recovered);
        let calls: Arc<Mutex<BTreeMap<String, u32>>> = Arc::default();
        let listener = seen.logging(move |record| {
            let group = record.group().unwrap().to_owned();
            *calls.lock().unwrap().entry(group.clone()).or_default() += 1;
            let calls = Arc::clone(&calls);
            let has_recovered = Arc::clone(&has_recovered);
            async move {
                tokio::task::yield_now().await;
                let mut calls = calls.lock().unwrap();
                let count = calls.get_mut(&group).unwrap();
                assert_eq!(std::mem::take(count), 1, "one at a time per group");
                let failed = group == "red" && !has_recovered.load(Ordering::SeqCst);
                if failed { Err("red waits") } else { Ok(()) }
            }
        });
        let builder =
            push_from_first(client, GROUP, "orders").orderly_pause(Duration::from_millis(5));
        let builder = builder.commit_interval(Duration::from_millis(10));
        let consumer = builder.listen_orderly(listener).await.unwrap();
        let good = || seen.records().iter().filter(|it| it.group() != Some("red")).count();
        eventually("all of the others", || good() == 20);
        eventually("red is tried again", || {
            seen.bodies_and_attempts().iter().any(|(b, n)| b == "0" && *n > 2)
        });
        assert!(seen.records().iter().all(|it| it.body() != b"3"), "the next red one waits");
        assert_eq!(consumer.positions()[0].1, 0, "nothing is committed past the first");
        recovered.store(true, Ordering::SeqCst);
        wait_for_no_lag(client).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let mut order: BTreeMap<String, Vec<u64>> = BTreeMap::new();
        for record in seen.records() {
            let offsets = order.entry(record.group().unwrap().to_owned()).or_default();
            offsets.push(record.offset());
        }
        for (group, offsets) in order {
            let sorted = offsets.is_sorted();
            assert!(sorted, "{group} in order: {offsets:?}");
        }
    });
}

/// Slow listener: here after 100 ms instead of 15 min.
#[test]
fn a_slow_listener_times_out_and_its_message_is_redelivered() {
    with_cluster(Cluster::single().topic("orders", 1), async |_, client| {
        create_group(client, 16, &[10]).await;
        send_bodies(client, "orders", ["slow"]).await;
        let seen = DeliveryLog::default();
        let listener = seen.logging(async |record: Record| {
            if record.delivery_attempt() == 1 {
                std::future::pending::<()>().await;
            }
            Ok::<(), String>(())
        });
        let builder =
            push_from_first(client, GROUP, "orders").commit_interval(Duration::from_millis(20));
        let builder = builder.listener_timeout(Duration::from_millis(100));
        let consumer = builder.listen(listener).await.unwrap();
        eventually("it comes again", || seen.count() == 2);
        wait_for_no_lag(client).await;
        let (again, at) = &seen.with_times()[1];
        assert_eq!((again.delivery_attempt(), again.topic()), (2, "orders"));
        assert!(*at - seen.with_times()[0].1 >= Duration::from_millis(100));
        assert_contains(again.last_error().unwrap(), &["took longer than 100ms"]);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

/// Slow listener: one blocked message never blocks another queue.
#[test]
fn a_stuck_message_blocks_no_other_queue() {
    with_cluster(Cluster::single().topic("orders", 4), async |_, client| {
        let queues = client.producer("which").build().await.unwrap();
        let queues: Vec<Queue> = queues.queues("orders").await.unwrap();
        for orderly in [false, true] {
            let name = format!("{GROUP}-{orderly}");
            let stuck = Message::new("orders", "stuck").queue(queues[0].clone());
            let good = (0..400).map(|n| {
                Message::new("orders", "good").queue(queues[1 + n % (queues.len() - 1)].clone())
            });
            send_messages(client, std::iter::once(stuck).chain(good)).await;
            let seen = DeliveryLog::default();
            let gate = Arc::new(tokio::sync::Semaphore::new(0));
            let wait = Arc::clone(&gate);
            let listener = seen.logging(move |record| {
                let wait = Arc::clone(&wait);
                async move {
                    if record.body() == b"stuck" {
                        wait.acquire().await.map(|permit| permit.forget()).unwrap();
                    }
                    Ok::<(), String>(())
                }
            });
            let consumer = push_from_first(client, &name, "orders").concurrency(4);
            let consumer = match orderly {
                false => consumer.listen(listener).await,
                true => consumer.listen_orderly(listener).await,
            };
            let consumer = consumer.unwrap();
            let round = 1 + usize::from(orderly);
            let good = || seen.records().iter().filter(|it| it.body() == b"good").count();
            eventually("the others", || good() == 400 * round);
            let at = consumer.positions().into_iter().find(|(queue, _)| *queue == queues[0]);
            assert_eq!(at.map(|(_, at)| at), Some(0), "it holds its own queue's position");
            gate.add_permits(100);
            consumer.close(CLOSE_TIMEOUT).await.unwrap();
        }
    });
}

/// promise: at-least-once
#[test]
fn messages_sent_back_for_retry_survive_sigkill() {
    let cluster = Cluster::single().topic("orders", 4).start();
    let receipts = cluster.run(async |client| {
        create_group(&client, 16, &[1_500]).await;
        let receipts = send_bodies(&client, "orders", 0..50).await;
        let (consumer, failed) = listen(&client, |_| Err("not now".to_owned())).await;
        failed.wait_for(50).await;
        // Once all messages are sent back for retry, the original queues have no lag.
        until_ok("everything is sent back", async || {
            let lag = client.admin().lag(GROUP).await.unwrap();
            let own = lag.iter().filter(|queue| &*queue.queue.topic == "orders");
            let left: u64 = own.map(|queue| queue.messages).sum();
            if left == 0 { Ok(()) } else { Err(format!("{lag:?}")) }
        })
        .await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        receipts
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        let (consumer, seen) = listen(&client, |_| Ok(())).await;
        eventually("each comes again", || {
            let ids = seen.map(Record::message_id);
            receipts.iter().all(|receipt| ids.contains(&receipt.message_id))
        });
        wait_for_no_lag(&client).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        assert!(seen.records().iter().all(|record| record.delivery_attempt() >= 2));
        assert!(seen.records().iter().all(|record| record.topic() == "orders"));
    });
    cluster.shut_down();
}

#[test]
fn an_undecodable_message_is_dead_lettered_and_the_next_one_is_delivered() {
    with_cluster(Cluster::single(), async |cluster, client| {
        let id = [9; 16];
        let payload = [0xFFu8; 40];
        create_group(client, 3, &[10]).await;
        let mut wire = WireClient::connect(cluster.first_broker().address(), 0).unwrap();
        let topic_id = wire.create_topic("orders", 1).unwrap();
        let shard = shard_of_queue(topic_id, 0, wire.shards);
        let target = QueueTarget { topic: topic_id, queue: 0, shard };
        let mut record = Vec::new();
        let spec = MessageSpec { body: &[7; 100], message_id: id, ..MessageSpec::default() };
        RecordBuilder::new().append(&mut record, topic_id, 0, &spec).unwrap();
        let (header, rest) = RecordHeader::mut_from_prefix(&mut record).unwrap();
        let bytes = header.payload_bytes.get() as usize;
        rest[..payload.len()].copy_from_slice(&payload);
        header.payload_checksum = crc32fast::hash(&rest[..bytes]).into();
        let stored = rest[..bytes].to_vec();
        let response = wire.call_produce(target, &record, 1, Flush::Sync).unwrap();
        assert_eq!(response.status, ringmq::Status::Ok);
        send_bodies(client, "orders", ["next"]).await;
        let (consumer, seen) = listen(client, |_| Ok(())).await;
        let dead = dead_letters(client, 1).await;
        wait_for_no_lag(client).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        assert_eq!(seen.bodies_and_attempts(), [("next".to_owned(), 1)]);
        assert_eq!((dead[0].message_id().0, dead[0].body()), (id, &stored[..]));
        assert_eq!(dead[0].origin().map(|origin| origin.offset), Some(0));
        let reason = dead[0].last_error().unwrap();
        assert!(reason.starts_with("it cannot be read"), "{reason}");
    });
}

#[test]
fn consumption_of_a_group_is_switched_off_and_on() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        let admin = client.admin();
        admin.create_group(GroupSpec::new(GROUP).consume_enabled(false)).await.unwrap();
        assert!(!admin.describe_group(GROUP).await.unwrap().settings.consume_enabled);
        let (consumer, seen) = listen(client, |_| Ok(())).await;
        eventually("it owns the queues", || consumer.queues().len() == 2);
        send_bodies(client, "orders", 0..10).await;
        assert_eq!((lag_total(client, GROUP).await, seen.count()), (10, 0));
        admin.alter_group(GroupSpec::new(GROUP).consume_enabled(true)).await.unwrap();
        eventually("all come", || seen.count() == 10);
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
    });
}

#[test]
fn retry_and_dlq_topics_are_read_only_and_only_the_dlq_outlives_its_group() {
    with_cluster(Cluster::single().topic("orders", 2), async |_, client| {
        create_group(client, 2, &[10]).await;
        send_bodies(client, "orders", ["bad"]).await;
        let (consumer, _) = listen(client, |_| Err("no".to_owned())).await;
        dead_letters(client, 1).await;
        consumer.close(CLOSE_TIMEOUT).await.unwrap();
        let admin = client.admin();
        for name in [RETRY_TOPIC, DLQ_TOPIC] {
            let topics = admin.describe_topic(name).await.unwrap();
            assert_eq!(topics[0].permission, Permission::Read, "only the broker writes to it");
            assert_eq!(topics[0].read_queues, 2, "one for each shard");
            assert!(admin.create_topic(TopicSpec::new(name)).await.is_err());
        }
        admin.delete_group(GROUP).await.unwrap();
        assert!(admin.describe_topic(RETRY_TOPIC).await.is_err());
        assert_eq!(dead_letters(client, 1).await[0].body(), b"bad");
    });
}
