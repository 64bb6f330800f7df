//! `docs/internals/guarantees.md`, "trace": what clients report about messages, and that it costs no message.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, MessageTrace, Permission, Record,
    TopicSpec, TraceResult,
};
use ringmq_schema::checksum::crc32;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::wait::until_ok;
use std::time::Duration;

const TRACES: &str = "RMQ_SYS_TRACE_TOPIC";

async fn create(client: &Client, spec: TopicSpec, topic: &str) {
    client.admin().create_topic(spec).await.unwrap();
    wait_for_topic(client, topic).await;
}

async fn tracing(site: &Site, share: f64) -> Client {
    Client::builder(site.namesrv()).name("shop").trace(share).connect().await.unwrap()
}

/// The trace of a message, once it has this many reports.
async fn trace(client: &Client, message: ringmq::MessageId, reports: usize) -> MessageTrace {
    until_ok("the reports come", async || match client.admin().message_trace(message).await {
        Ok(trace) if trace.reports.len() >= reports => Ok(trace),
        Err(error) if error.kind() != ErrorKind::NotFound => panic!("{error}"),
        found => Err(format!("{found:?}")),
    })
    .await
}

#[test]
fn a_trace_has_the_send_and_every_delivery() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        create(&client, TopicSpec::new("orders").queues(2), "orders").await;
        let traced = tracing(&site, 1.0).await;
        let producer = traced.producer("orders-in").build().await.unwrap();
        let receipt = producer.send(Message::new("orders", "a book")).await.unwrap();

        let billing = traced
            .push_consumer("billing")
            .subscribe("orders", Filter::all())
            .from(ConsumeFrom::First)
            .orderly_pause(Duration::from_millis(1));
        let listener = |record: Record| async move {
            if record.delivery_attempt() == 1 { Err("no stock") } else { Ok(()) }
        };
        let _billing = billing.listen_orderly(listener).await.unwrap();
        let shipping = traced.simple_consumer("shipping").subscribe("orders", Filter::all());
        let shipping = shipping.from(ConsumeFrom::First).build().await.unwrap();
        let received = shipping.receive(1, PATIENCE).await.unwrap().pop().unwrap();
        received.ack().await.unwrap();

        // What is no report is left out.
        let other = Message::new(TRACES, "?").key(receipt.message_id.to_string());
        for other in [other.clone(), other.tag("consumed").property("attempt", "-1")] {
            let _ = producer.send(other).await.unwrap();
        }

        let trace = trace(&client, receipt.message_id, 4).await;
        assert_eq!(trace.reports.len(), 4, "{:?}", trace.reports);
        let sent = &trace.reports[0];
        assert_eq!(
            (sent.result, &*sent.name, sent.offset),
            (TraceResult::Stored, "orders-in", receipt.offset())
        );
        assert_eq!((sent.queue.as_ref(), &sent.error), (Some(&*receipt.queue), &None));
        assert!(sent.client.starts_with("shop@") && sent.address.as_deref() == Some("127.0.0.1"));
        assert_eq!(trace.message.unwrap().stored_id().broker, receipt.queue.broker);
        let of = |group: &str| -> Vec<_> {
            let reports = trace.reports.iter().filter(|report| report.name == group);
            reports.map(|r| (r.attempt, r.result, r.error.as_deref())).collect()
        };
        let failed = (1, TraceResult::RetriedLater, Some("no stock"));
        assert_eq!(of("billing"), [failed, (2, TraceResult::Consumed, None)]);
        assert_eq!(of("shipping"), [(1, TraceResult::Consumed, None)]);
        assert_eq!(traced.dropped_trace_reports(), 0);
        traced.shutdown(PATIENCE).await.unwrap();
    });
    site.end();
}

#[test]
fn each_end_of_a_delivery_has_its_result() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        create(&client, TopicSpec::new("orders").queues(1), "orders").await;
        for (group, attempts) in [("slow", 16), ("broken", 1)] {
            // One attempt is enough here.
            let pause = Duration::from_secs(3600);
            let spec = GroupSpec::new(group).max_attempts(attempts).retry_pauses([pause]);
            client.admin().create_group(spec).await.unwrap();
        }
        let traced = tracing(&site, 1.0).await;
        let producer = traced.producer("orders-in").build().await.unwrap();
        let receipt = producer.send(Message::new("orders", "a book")).await.unwrap();

        let simple = traced.simple_consumer("simple").subscribe("orders", Filter::all());
        let simple = simple.from(ConsumeFrom::First).build().await.unwrap();
        let received = simple.receive(1, PATIENCE).await.unwrap().pop().unwrap();
        received.retry_after(Duration::ZERO).await.unwrap();
        drop(simple.receive(1, PATIENCE).await.unwrap().pop().unwrap());

        let push = |group: &str| {
            let push = traced.push_consumer(group).subscribe("orders", Filter::all());
            push.from(ConsumeFrom::First)
        };
        let slow = push("slow").listener_timeout(Duration::from_millis(1));
        let _slow = slow.listen(|_| std::future::pending::<Result<(), &str>>()).await.unwrap();
        let _broken = push("broken").listen(|_| async { Err("broken") }).await.unwrap();

        let trace = trace(&client, receipt.message_id, 5).await;
        let of = |group: &str, attempt: u32| {
            let mut reports = trace.reports.iter();
            let found = reports.find(|r| r.name == group && r.attempt == attempt);
            found.map(|report| report.result)
        };
        assert_eq!(of("simple", 1), Some(TraceResult::RetriedLater));
        assert_eq!(of("simple", 2), Some(TraceResult::Dropped));
        assert_eq!(of("slow", 1), Some(TraceResult::TimedOut));
        assert_eq!(of("broken", 1), Some(TraceResult::DeadLetter));
    });
    site.end();
}

#[test]
fn producers_and_consumers_trace_the_same_messages() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        create(&client, TopicSpec::new("orders").queues(2), "orders").await;
        let traced = tracing(&site, 0.25).await;
        let Err(error) = Client::builder(site.namesrv()).trace(1.5).connect().await else {
            panic!("a share is at most 1")
        };
        assert_eq!(error.kind(), ErrorKind::Invalid);
        let producer = traced.producer("orders-in").build().await.unwrap();
        let orders = (0..400).map(|n| Message::new("orders", n.to_string()));
        let receipts = producer.send_batch(orders).await.unwrap();
        let audit = traced.pull_consumer("audit").subscribe("orders", Filter::all());
        let mut audit = audit.from(ConsumeFrom::First).build().await.unwrap();
        let mut left = 400;
        while left > 0 {
            left -= audit.poll(PATIENCE).await.unwrap().len();
        }
        // This sends all reports.
        traced.shutdown(PATIENCE).await.unwrap();
        assert_eq!(traced.dropped_trace_reports(), 0);

        let ids = receipts.iter().map(|receipt| receipt.message_id);
        let mut expected: Vec<String> =
            ids.filter(|id| crc32(&id.0) < 1 << 30).map(|id| id.to_string()).collect();
        expected.sort_unstable();
        assert!((40..200).contains(&expected.len()), "{} of 400", expected.len());
        // Reports are visible once they are durable.
        until_ok("all reports come", async || {
            let (mut sent, mut handed_out) = (Vec::new(), Vec::new());
            for report in read_topic(&client, TRACES).await.into_values().flatten() {
                let of = if report.tag() == Some("stored") { &mut sent } else { &mut handed_out };
                of.push(report.keys()[0].to_owned());
            }
            sent.sort_unstable();
            handed_out.sort_unstable();
            if sent == expected && handed_out == expected {
                return Ok(());
            }
            Err(format!("{sent:?} {handed_out:?} {expected:?}"))
        })
        .await;
    });
    site.end();
}

#[test]
fn brokers_that_refuse_reports_cost_no_message() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        create(&client, TopicSpec::new("orders").queues(1), "orders").await;
        create(&client, TopicSpec::new(TRACES).permission(Permission::Read), TRACES).await;
        let traced = tracing(&site, 1.0).await;
        let producer = traced.producer("orders-in").build().await.unwrap();
        let mut deliveries = Vec::new();
        // More than may wait.
        for n in 0..10_000 {
            let message = Message::new("orders", n.to_string());
            deliveries.push(producer.enqueue(message).await.unwrap());
        }
        for delivery in deliveries {
            let _ = delivery.await.unwrap();
        }
        traced.shutdown(PATIENCE).await.unwrap();
        assert_eq!(traced.dropped_trace_reports(), 10_000);

        let hasty = tracing(&site, 1.0).await;
        let producer = hasty.producer("orders-in").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "10000")).await.unwrap();
        // Whether everything ends in no time does not matter: the report is counted.
        let _ = hasty.shutdown(Duration::ZERO).await;
        assert_eq!(hasty.dropped_trace_reports(), 1);
        let stored = read_topic(&client, "orders").await.into_values().flatten();
        let bodies: Vec<_> =
            stored.map(|r| String::from_utf8(r.body().to_vec()).unwrap()).collect();
        assert_eq!(bodies, (0..=10_000).map(|n| n.to_string()).collect::<Vec<_>>());
    });
    site.end();
}
