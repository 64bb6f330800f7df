//! `docs/internals/guarantees.md`, "Requests and replies".
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{
    Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, PullConsumer, Record, TopicSpec,
};
use ringmq_tests::durability::restart;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::PATIENCE;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, eventually_ok, until_ok};
use std::time::{Duration, Instant};

/// Reads the topic as no group.
async fn reader(client: &Client) -> PullConsumer {
    client.admin().create_topic(TopicSpec::new("prices").queues(1)).await.unwrap();
    let consumer = client.pull_consumer("").from(ConsumeFrom::First);
    consumer.assign_topic("prices", Filter::all()).build().await.unwrap()
}

async fn next(consumer: &mut PullConsumer) -> Record {
    let begun = Instant::now();
    loop {
        if let Some(record) = consumer.poll(Duration::from_secs(1)).await.unwrap().pop() {
            return record;
        }
        assert!(begun.elapsed() < PATIENCE, "no request comes");
    }
}

#[test]
fn each_request_gets_the_first_reply_to_it() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("prices").queues(4)).await.unwrap();
        let consumer = client.push_consumer("shop").subscribe("prices", Filter::all());
        let answer = |question: Record| async move {
            let price = format!("{} EUR", String::from_utf8_lossy(question.body()));
            let reply = Message::new("not used", price).property("stock", "3");
            question.reply_with(reply).await?;
            question.reply("a second one").await
        };
        let _consumer = consumer.from(ConsumeFrom::First).listen(answer).await.unwrap();
        let producer = client.producer("customer").build().await.unwrap();
        let ask = async |n: u32| {
            let question = Message::new("prices", n.to_string());
            let reply = producer.request(question, PATIENCE).await.unwrap();
            assert_eq!(reply.body(), format!("{n} EUR").as_bytes());
            assert_eq!(reply.property("stock"), Some("3"));
        };
        futures_util::future::join_all((0..100).map(ask)).await;
        eventually_ok("second replies are dropped", || match client.dropped_replies() {
            100 => Ok(()),
            other => Err(format!("{other} are, of 100")),
        });
    });
    site.end();
}

#[test]
fn a_request_without_a_reply_ends_in_time_and_the_late_reply_is_counted() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--inbox-expiry=100ms", "--shards=1"]);
    let dropped = || site.broker().metric("ringmq_replies_dropped_total") as u64;
    site.run(async |client| {
        let mut consumer = reader(&client).await;
        let producer = client.producer("customer").build().await.unwrap();
        let limit = Duration::from_millis(300);
        let error = producer.request(Message::new("prices", "?"), limit).await.unwrap_err();
        assert_eq!((error.kind(), error.operation()), (ErrorKind::Unknown, "request"));
        let id = error.receipt().expect("it is stored").message_id.to_string();
        let text = error.to_string();
        assert!(text.contains("300ms") && text.contains(&id) && text.contains("prices"), "{text}");
        let record = next(&mut consumer).await;
        assert!(record.wants_reply());
        record.reply("late").await.unwrap();
        eventually("the client counts it", || client.dropped_replies() == 1);

        // The requester ends, and its inbox with it.
        let other = Client::connect(site.namesrv()).await.unwrap();
        let asking = other.producer("gone").build().await.unwrap();
        let _no_reply = asking.request(Message::new("prices", "?"), limit).await.unwrap_err();
        other.shutdown(PATIENCE).await.unwrap();
        let record = next(&mut consumer).await;
        let error = until_ok("the inbox expires", async || {
            record.reply("nobody listens").await.err().ok_or("it takes replies")
        })
        .await;
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        let plain = producer.send(Message::new("prices", "no request")).await;
        drop(plain.unwrap());
        let record = next(&mut consumer).await;
        assert!(!record.wants_reply());
        assert_eq!(record.reply("?").await.unwrap_err().kind(), ErrorKind::Invalid);
    });
    eventually("the broker counts them", || dropped() >= 2);
    site.end();
}

#[test]
fn a_reply_arrives_although_the_broker_dies_after_the_request() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a"], &[]);
    let runtime = Runtime::new();
    runtime.block_on(async {
        let client = site.client().await;
        let mut consumer = reader(&client).await;
        let producer = client.producer("customer").build().await.unwrap();
        let asking =
            tokio::spawn(
                async move { producer.request(Message::new("prices", "?"), PATIENCE).await },
            );
        let record = next(&mut consumer).await;
        let (broker, options) = (site.take(0), site.options[0].clone());
        let broker = tokio::task::spawn_blocking(move || {
            broker.kill();
            restart(&options)
        });
        let broker = broker.await.unwrap();
        until_ok("the reply", async || {
            let replied = record.reply("12 EUR").await;
            replied.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
        })
        .await;
        assert_eq!(asking.await.unwrap().unwrap().body(), b"12 EUR");
        client.shutdown(PATIENCE).await.unwrap();
        broker.kill();
    });
}

#[test]
fn a_message_that_was_sent_back_can_still_be_replied_to() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("prices").queues(1)).await.unwrap();
        let group = GroupSpec::new("shop").retry_pauses([Duration::from_millis(10)]);
        client.admin().create_group(group).await.unwrap();
        let consumer = client.push_consumer("shop").subscribe("prices", Filter::all());
        let answer = |question: Record| async move {
            if question.delivery_attempt() == 1 {
                return Err("not now".to_owned());
            }
            question.reply("12 EUR").await.map_err(|error| error.to_string())
        };
        let _consumer = consumer.from(ConsumeFrom::First).listen(answer).await.unwrap();
        let producer = client.producer("customer").build().await.unwrap();
        let reply = producer.request(Message::new("prices", "?"), PATIENCE).await.unwrap();
        assert_eq!(reply.body(), b"12 EUR");
    });
    site.end();
}
