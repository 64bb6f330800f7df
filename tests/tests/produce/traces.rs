//! Trace: what clients report about messages, and that tracing
//! never loses a message.

use crate::consume::support::with_cluster;
use ringmq::{
    Client, ErrorKind, GroupSpec, Message, MessageTrace, Permission, Record, TopicSpec, TraceResult,
};
use ringmq_schema::checksum::crc32;
use ringmq_test_kit::messages::{
    poll_all, pop_from_first, pull_from_first, push_from_first, read_topic, send_each,
    stored_bodies, wait_for_topic,
};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, sorted, until_ok};
use std::time::Duration;

const TRACE_TOPIC: &str = "RMQ_SYS_TRACE_TOPIC";

async fn tracing_client(cluster: &Cluster, sample_rate: f64) -> Client {
    Client::builder(cluster.namesrv()).name("shop").trace(sample_rate).connect().await.unwrap()
}

/// The trace of a message, once it has this many reports.
async fn wait_for_trace(
    client: &Client,
    message: ringmq::MessageId,
    reports: usize,
) -> MessageTrace {
    until_ok("the reports come", async || match client.admin().message_trace(message).await {
        Ok(trace) if trace.reports.len() >= reports => Ok(trace),
        Err(error) if error.kind() != ErrorKind::NotFound => panic!("{error}"),
        found => Err(format!("{found:?}")),
    })
    .await
}

#[test]
fn a_trace_has_the_send_and_every_delivery() {
    with_cluster(Cluster::single().topic("orders", 2), async |cluster, client| {
        let traced = tracing_client(cluster, 1.0).await;
        let producer = traced.producer("orders-in").build().await.unwrap();
        let receipt = producer.send(Message::new("orders", "a book")).await.unwrap();

        let billing = push_from_first(&traced, "billing", "orders");
        let billing = billing.orderly_pause(Duration::from_millis(1));
        let listener = |record: Record| async move {
            if record.delivery_attempt() == 1 { Err("no stock") } else { Ok(()) }
        };
        let _billing = billing.listen_orderly(listener).await.unwrap();
        let shipping = pop_from_first(&traced, "shipping", "orders").build().await.unwrap();
        let received = shipping.receive(1, WAIT_TIMEOUT).await.unwrap().pop().unwrap();
        received.ack().await.unwrap();

        // Messages in the trace topic that are not valid reports are ignored.
        let other = Message::new(TRACE_TOPIC, "?").key(receipt.message_id.to_string());
        let messages = [other.clone(), other.tag("consumed").property("attempt", "-1")];
        send_each(&producer, messages).await;

        let trace = wait_for_trace(client, receipt.message_id, 4).await;
        assert_eq!(trace.reports.len(), 4, "{:?}", trace.reports);
        let sent = &trace.reports[0];
        assert_eq!(
            (sent.result, &*sent.name, sent.offset),
            (TraceResult::Stored, "orders-in", receipt.offset())
        );
        assert_eq!((sent.queue.as_ref(), &sent.error), (Some(&*receipt.queue), &None));
        assert!(sent.client.starts_with("shop@") && sent.address.as_deref() == Some("127.0.0.1"));
        assert_eq!(trace.message.unwrap().stored_id().broker, receipt.queue.broker);
        let reports_of = |group: &str| -> Vec<_> {
            let reports = trace.reports.iter().filter(|report| report.name == group);
            reports.map(|r| (r.attempt, r.result, r.error.as_deref())).collect()
        };
        let failed = (1, TraceResult::RetriedLater, Some("no stock"));
        assert_eq!(reports_of("billing"), [failed, (2, TraceResult::Consumed, None)]);
        assert_eq!(reports_of("shipping"), [(1, TraceResult::Consumed, None)]);
        assert_eq!(traced.dropped_trace_reports(), 0);
        traced.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
}

#[test]
fn each_delivery_outcome_has_its_trace_result() {
    with_cluster(Cluster::single().topic("orders", 1), async |cluster, client| {
        for (group, attempts) in [("slow", 16), ("broken", 1)] {
            // One attempt is enough here.
            let backoff = Duration::from_secs(3600);
            let spec = GroupSpec::new(group).max_attempts(attempts).retry_pauses([backoff]);
            client.admin().create_group(spec).await.unwrap();
        }
        let traced = tracing_client(cluster, 1.0).await;
        let producer = traced.producer("orders-in").build().await.unwrap();
        let receipt = producer.send(Message::new("orders", "a book")).await.unwrap();

        let simple = pop_from_first(&traced, "simple", "orders").build().await.unwrap();
        let received = simple.receive(1, WAIT_TIMEOUT).await.unwrap().pop().unwrap();
        received.retry_after(Duration::ZERO).await.unwrap();
        drop(simple.receive(1, WAIT_TIMEOUT).await.unwrap().pop().unwrap());

        let push = |group| push_from_first(&traced, group, "orders");
        let slow = push("slow").listener_timeout(Duration::from_millis(1));
        let _slow = slow.listen(|_| std::future::pending::<Result<(), &str>>()).await.unwrap();
        let _broken = push("broken").listen(|_| async { Err("broken") }).await.unwrap();

        let trace = wait_for_trace(client, receipt.message_id, 5).await;
        let result_of = |group: &str, attempt: u32| {
            let mut reports = trace.reports.iter();
            let found = reports.find(|r| r.name == group && r.attempt == attempt);
            found.map(|report| report.result)
        };
        assert_eq!(result_of("simple", 1), Some(TraceResult::RetriedLater));
        assert_eq!(result_of("simple", 2), Some(TraceResult::Dropped));
        assert_eq!(result_of("slow", 1), Some(TraceResult::TimedOut));
        assert_eq!(result_of("broken", 1), Some(TraceResult::DeadLetter));
    });
}

#[test]
fn producers_and_consumers_trace_the_same_messages() {
    with_cluster(Cluster::single().topic("orders", 2), async |cluster, client| {
        let traced = tracing_client(cluster, 0.25).await;
        let Err(error) = Client::builder(cluster.namesrv()).trace(1.5).connect().await else {
            panic!("a share is at most 1")
        };
        assert_eq!(error.kind(), ErrorKind::Invalid);
        let producer = traced.producer("orders-in").build().await.unwrap();
        let orders = (0..400).map(|n| Message::new("orders", n.to_string()));
        let receipts = producer.send_batch(orders).await.unwrap();
        let mut audit = pull_from_first(&traced, "audit", "orders").build().await.unwrap();
        assert_eq!(poll_all(&mut audit, 400).await.len(), 400);
        // Shutdown flushes all trace reports.
        traced.shutdown(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(traced.dropped_trace_reports(), 0);

        let ids = receipts.iter().map(|receipt| receipt.message_id);
        let expected: Vec<String> =
            sorted(ids.filter(|id| crc32(&id.0) < 1 << 30).map(|id| id.to_string()));
        assert!((40..200).contains(&expected.len()), "{} of 400", expected.len());
        // Reports are visible once they are durable.
        until_ok("all reports come", async || {
            let mut sent = Vec::new();
            let mut delivered = Vec::new();
            for report in read_topic(client, TRACE_TOPIC).await.into_values().flatten() {
                let target =
                    if report.tag() == Some("stored") { &mut sent } else { &mut delivered };
                target.push(report.keys()[0].to_owned());
            }
            sent.sort_unstable();
            delivered.sort_unstable();
            if sent == expected && delivered == expected {
                return Ok(());
            }
            Err(format!("{sent:?} {delivered:?} {expected:?}"))
        })
        .await;
    });
}

#[test]
fn rejected_trace_reports_lose_no_message() {
    with_cluster(Cluster::single().topic("orders", 1), async |cluster, client| {
        let read_only = TopicSpec::new(TRACE_TOPIC).permission(Permission::Read);
        client.admin().create_topic(read_only).await.unwrap();
        wait_for_topic(client, TRACE_TOPIC).await;
        let traced = tracing_client(cluster, 1.0).await;
        let producer = traced.producer("orders-in").build().await.unwrap();
        let mut deliveries = Vec::new();
        // More trace reports than the client buffers.
        for n in 0..10_000 {
            let message = Message::new("orders", n.to_string());
            deliveries.push(producer.enqueue(message).await.unwrap());
        }
        for delivery in deliveries {
            let _ = delivery.await.unwrap();
        }
        traced.shutdown(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(traced.dropped_trace_reports(), 10_000);

        let second_client = tracing_client(cluster, 1.0).await;
        let producer = second_client.producer("orders-in").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "10000")).await.unwrap();
        // The dropped report is counted whether or not the shutdown times out.
        let _ = second_client.shutdown(Duration::ZERO).await;
        assert_eq!(second_client.dropped_trace_reports(), 1);
        let bodies = stored_bodies(client, "orders").await;
        assert_eq!(bodies, (0..=10_000).map(|n| n.to_string()).collect::<Vec<_>>());
    });
}
