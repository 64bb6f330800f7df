//! Delay: 18 levels or any time up to 40 days, never early,
//! recalled before delivery, across `kill -9` and restarts.

use crate::consume::support::{assign_all, with_cluster};
use ringmq::{
    Client, ErrorKind, Filter, Message, MessageType, Producer, RecallHandle, Record, SendReceipt,
    TopicSpec,
};
use ringmq_test_kit::messages::{body_text, send_all, send_messages, wait_for_topic};
use ringmq_test_kit::{
    Cluster, ClusterBuilder, WAIT_TIMEOUT, assert_error, assert_error_kind, eventually,
};
use std::collections::BTreeMap;
use std::time::{Duration, Instant, SystemTime};

fn cluster_with_topic() -> ClusterBuilder {
    let topic = TopicSpec::new("orders").queues(4).message_type(MessageType::Unspecified);
    Cluster::single().topic_with(topic)
}

async fn send_delayed(producer: &Producer, body: &str, delay: Duration) -> SendReceipt {
    let message = Message::new("orders", body.to_owned()).deliver_after(delay);
    let receipt = producer.send(message).await.unwrap();
    assert_eq!(receipt.offset(), None);
    receipt
}

/// Consumes `count` messages and checks their delivery times. Returns them by body.
async fn consume_messages(client: &Client, count: usize) -> BTreeMap<String, Record> {
    let mut consumer = assign_all(client, &["orders"], Filter::all()).await;
    let mut found = BTreeMap::new();
    let started = Instant::now();
    while found.len() < count {
        assert!(started.elapsed() < Duration::from_secs(60), "{:?} came", found.keys());
        for record in consumer.poll(Duration::from_millis(100)).await.unwrap() {
            assert_not_early(&record);
            let body = body_text(&record);
            assert!(found.insert(body, record).is_none(), "one came twice");
        }
    }
    consumer.close(WAIT_TIMEOUT).await.unwrap();
    found
}

/// promise: never-early
fn assert_not_early(record: &Record) {
    let Some(due) = record.deliver_at() else { return };
    assert!(record.stored_at() >= due, "{record:?} was stored before its time");
    assert!(SystemTime::now() >= due, "{record:?} came before its time");
}

#[test]
fn a_delayed_message_arrives_not_before_its_time() {
    with_cluster(cluster_with_topic(), async |cluster, client| {
        let producer = client.producer("shop").build().await.unwrap();
        for n in 0..40_u64 {
            let delay = Duration::from_millis(100 + n * 50);
            let _ = send_delayed(&producer, &format!("delayed {n}"), delay).await;
        }
        let plain = producer.send(Message::new("orders", "plain")).await.unwrap();
        assert!(plain.offset().is_some() && plain.recall_handle().is_none());
        let due = Message::new("orders", "due").deliver_at(SystemTime::now());
        assert!(producer.send(due).await.unwrap().offset().is_some(), "it was due already");
        let level = Message::new("orders", "level 1").delay_level(1);
        assert!(producer.send(level).await.unwrap().offset().is_none());
        // Plain and delayed messages that are enqueued together go into separate batches.
        let mixed = [0, 300].map(|ms| {
            let message = Message::new("orders", format!("mixed {ms}"));
            if ms == 0 { message } else { message.deliver_after(Duration::from_millis(ms)) }
        });
        send_all(&producer, mixed.clone()).await;
        assert_error_kind(producer.send_batch(mixed).await, ErrorKind::Invalid);

        let found = consume_messages(client, 45).await;
        assert!(found["plain"].deliver_at().is_none());
        for n in 0..40 {
            assert!(found.contains_key(&format!("delayed {n}")));
        }
        // Metrics are published each second.
        eventually("42 were delivered, and counted", || {
            cluster.first_broker().metric("ringmq_timers_fired_total") == 42.0
        });
        assert_eq!(cluster.first_broker().metric("ringmq_timer_lateness_seconds_count"), 42.0);
    });
}

#[test]
fn a_message_is_delayed_for_at_most_40_days() {
    with_cluster(cluster_with_topic(), async |_, client| {
        let producer = client.producer("shop").build().await.unwrap();
        let days = |days: u64| Duration::from_secs(days * 86_400);
        let far = Message::new("orders", "far").deliver_after(days(41));
        assert_error(producer.send(far).await, ErrorKind::Invalid, "40 days");
        let beyond = Message::new("orders", "beyond").deliver_after(Duration::MAX);
        assert_eq!(producer.send(beyond).await.unwrap_err().kind(), ErrorKind::Invalid);
        let receipt = send_delayed(&producer, "near", days(39)).await;
        let pending = client.admin().pending_messages(Some("orders"), 10).await.unwrap();
        assert_eq!((pending.messages.len(), pending.total), (1, 1));
        assert_eq!(Some(&pending.messages[0].handle), receipt.recall_handle().as_ref());
    });
}

#[test]
fn a_delayed_message_can_be_recalled_before_its_delivery() {
    let cluster = cluster_with_topic().start();
    let handles = cluster.run(async |client| {
        let producer = client.producer("shop").build().await.unwrap();
        // A batch, so that recalls hit different positions within it.
        let messages = (0..20_u64)
            .map(|n| Message::new("orders", n.to_string()).deliver_after(Duration::from_secs(4)));
        let receipts = producer.send_batch(messages).await.unwrap();
        let handles = Vec::from_iter(receipts.iter().map(|it| it.recall_handle().unwrap()));
        for handle in handles.iter().step_by(4) {
            producer.recall(handle).await.unwrap();
            assert_error_kind(producer.recall(handle).await, ErrorKind::NotFound);
        }
        handles
    });
    cluster.first_broker().kill_and_restart();
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        let admin = client.admin();
        // Recalls by the handle's text form, after the broker was killed.
        for handle in handles.iter().skip(1).step_by(4) {
            let text = handle.to_string();
            admin.recall(&text.parse::<RecallHandle>().unwrap()).await.unwrap();
        }
        let found = consume_messages(&client, 10).await;
        for (n, handle) in handles.iter().enumerate() {
            assert_eq!(found.contains_key(&n.to_string()), n % 4 > 1, "{n}");
            assert_error_kind(admin.recall(handle).await, ErrorKind::NotFound);
        }
        // Recalled messages are no longer pending.
        assert_eq!(admin.pending_messages(None, 10).await.unwrap().total, 0);
    });
}

#[test]
fn delayed_messages_survive_kill_nine_and_restarts() {
    let cluster = cluster_with_topic().start();
    for round in 0..4_u64 {
        // The messages span several segments, and some become due while the broker is down.
        let messages = (0..200).map(|n| {
            let delay = Duration::from_millis((8 - round * 2) * 1000 + n * 10);
            let body = format!("{:08}{}", round * 200 + n, ".".repeat(3_000));
            Message::new("orders", body).deliver_after(delay)
        });
        cluster.run(async |client| {
            wait_for_topic(&client, "orders").await;
            send_messages(&client, messages).await;
        });
        let broker = cluster.first_broker();
        if round % 2 == 1 { broker.stop_and_restart() } else { broker.kill_and_restart() }
    }
    cluster.run(async |client| {
        wait_for_topic(&client, "orders").await;
        assert_eq!(consume_messages(&client, 800).await.len(), 800);
        assert_eq!(client.admin().pending_messages(None, 10).await.unwrap().total, 0);
    });
}
