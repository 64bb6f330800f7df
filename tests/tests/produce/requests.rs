//! `docs/internals/guarantees.md`, "Requests and replies".
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, PullConsumer, Record, TopicSpec,
};
use ringmq_tests::durability::restart_broker_when_unlocked;
use ringmq_tests::runtime::TestRuntime;
use ringmq_tests::server::WAIT_TIMEOUT;
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{eventually, eventually_ok, until_ok};
use std::time::{Duration, Instant};

/// Creates the topic `prices`, and a pull consumer for it without a group.
async fn request_consumer(client: &Client) -> PullConsumer {
    client.admin().create_topic(TopicSpec::new("prices").queues(1)).await.unwrap();
    let consumer = client.pull_consumer("").from(ConsumeFrom::First);
    consumer.assign_topic("prices", Filter::all()).build().await.unwrap()
}

async fn next_record(consumer: &mut PullConsumer) -> Record {
    let started = Instant::now();
    loop {
        if let Some(record) = consumer.poll(Duration::from_secs(1)).await.unwrap().pop() {
            return record;
        }
        assert!(started.elapsed() < WAIT_TIMEOUT, "no request comes");
    }
}

#[test]
fn each_request_gets_the_first_reply_to_it() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &["--shards=2"]);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("prices").queues(4)).await.unwrap();
        let consumer = client.push_consumer("shop").subscribe("prices", Filter::all());
        let responder = |request: Record| async move {
            let price = format!("{} EUR", String::from_utf8_lossy(request.body()));
            let reply = Message::new("not used", price).property("stock", "3");
            request.reply_with(reply).await?;
            request.reply("a second one").await
        };
        let _consumer = consumer.from(ConsumeFrom::First).listen(responder).await.unwrap();
        let producer = client.producer("customer").build().await.unwrap();
        let send_request = async |n: u32| {
            let request = Message::new("prices", n.to_string());
            let reply = producer.request(request, WAIT_TIMEOUT).await.unwrap();
            assert_eq!(reply.body(), format!("{n} EUR").as_bytes());
            assert_eq!(reply.property("stock"), Some("3"));
        };
        futures_util::future::join_all((0..100).map(send_request)).await;
        eventually_ok("second replies are dropped", || match client.dropped_replies() {
            100 => Ok(()),
            other => Err(format!("{other} are, of 100")),
        });
    });
    cluster.shut_down();
}

#[test]
fn a_request_without_a_reply_times_out_and_the_late_reply_is_counted() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &["--inbox-expiry=100ms", "--shards=1"]);
    let dropped = || cluster.broker().metric("ringmq_replies_dropped_total") as u64;
    cluster.run(async |client| {
        let mut consumer = request_consumer(&client).await;
        let producer = client.producer("customer").build().await.unwrap();
        let timeout = Duration::from_millis(300);
        let error = producer.request(Message::new("prices", "?"), timeout).await.unwrap_err();
        assert_eq!((error.kind(), error.operation()), (ErrorKind::Unknown, "request"));
        let id = error.receipt().expect("it is stored").message_id.to_string();
        let text = error.to_string();
        assert!(text.contains("300ms") && text.contains(&id) && text.contains("prices"), "{text}");
        let record = next_record(&mut consumer).await;
        assert!(record.wants_reply());
        record.reply("late").await.unwrap();
        eventually("the client counts it", || client.dropped_replies() == 1);

        // The requester shuts down, and its inbox expires.
        let other = Client::connect(cluster.namesrv()).await.unwrap();
        let requester = other.producer("gone").build().await.unwrap();
        let _no_reply = requester.request(Message::new("prices", "?"), timeout).await.unwrap_err();
        other.shutdown(WAIT_TIMEOUT).await.unwrap();
        let record = next_record(&mut consumer).await;
        let error = until_ok("the inbox expires", async || {
            record.reply("nobody listens").await.err().ok_or("it takes replies")
        })
        .await;
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        let plain = producer.send(Message::new("prices", "no request")).await;
        drop(plain.unwrap());
        let record = next_record(&mut consumer).await;
        assert!(!record.wants_reply());
        assert_eq!(record.reply("?").await.unwrap_err().kind(), ErrorKind::Invalid);
    });
    eventually("the broker counts them", || dropped() >= 2);
    cluster.shut_down();
}

#[test]
fn a_reply_arrives_although_the_broker_crashes_after_the_request() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(dir.path(), &["broker-a"], &[]);
    let runtime = TestRuntime::new();
    runtime.block_on(async {
        let client = cluster.client().await;
        let mut consumer = request_consumer(&client).await;
        let producer = client.producer("customer").build().await.unwrap();
        let pending_reply = tokio::spawn(async move {
            producer.request(Message::new("prices", "?"), WAIT_TIMEOUT).await
        });
        let record = next_record(&mut consumer).await;
        let broker = cluster.take_broker(0);
        let options = cluster.options[0].clone();
        let broker = tokio::task::spawn_blocking(move || {
            broker.kill();
            restart_broker_when_unlocked(&options)
        });
        let broker = broker.await.unwrap();
        until_ok("the reply", async || {
            let replied = record.reply("12 EUR").await;
            replied.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
        })
        .await;
        assert_eq!(pending_reply.await.unwrap().unwrap().body(), b"12 EUR");
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
        broker.kill();
    });
}

#[test]
fn a_redelivered_request_can_still_be_replied_to() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("prices").queues(1)).await.unwrap();
        let group = GroupSpec::new("shop").retry_pauses([Duration::from_millis(10)]);
        client.admin().create_group(group).await.unwrap();
        let consumer = client.push_consumer("shop").subscribe("prices", Filter::all());
        let responder = |request: Record| async move {
            if request.delivery_attempt() == 1 {
                return Err("not now".to_owned());
            }
            request.reply("12 EUR").await.map_err(|error| error.to_string())
        };
        let _consumer = consumer.from(ConsumeFrom::First).listen(responder).await.unwrap();
        let producer = client.producer("customer").build().await.unwrap();
        let reply = producer.request(Message::new("prices", "?"), WAIT_TIMEOUT).await.unwrap();
        assert_eq!(reply.body(), b"12 EUR");
    });
    cluster.shut_down();
}
