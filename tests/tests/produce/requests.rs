//! Requests and replies.

use crate::consume::support::with_cluster;
use ringmq::{Client, ConsumeFrom, ErrorKind, Filter, GroupSpec, Message, PullConsumer, Record};
use ringmq_test_kit::messages::{create_topic, poll_all};
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually, eventually_ok, until_ok};
use std::time::Duration;

/// Creates the topic `prices`, and a pull consumer for it without a group.
async fn request_consumer(client: &Client) -> PullConsumer {
    create_topic(client, "prices", 1).await;
    let consumer = client.pull_consumer("").from(ConsumeFrom::First);
    consumer.assign_topic("prices", Filter::all()).build().await.unwrap()
}

#[test]
fn each_request_gets_the_first_reply_to_it() {
    let builder = Cluster::single().broker_flags(&["--shards=2"]).topic("prices", 4);
    with_cluster(builder, async |_, client| {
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
}

#[test]
fn a_request_without_a_reply_times_out_and_the_late_reply_is_counted() {
    let cluster = Cluster::single().broker_flags(&["--inbox-expiry=100ms", "--shards=1"]).start();
    let dropped = || cluster.first_broker().metric("ringmq_replies_dropped_total") as u64;
    cluster.run(async |client| {
        let mut consumer = request_consumer(&client).await;
        let producer = client.producer("customer").build().await.unwrap();
        let timeout = Duration::from_millis(300);
        let error = producer.request(Message::new("prices", "?"), timeout).await.unwrap_err();
        assert_eq!((error.kind(), error.operation()), (ErrorKind::Unknown, "request"));
        let id = error.receipt().expect("it is stored").message_id.to_string();
        let text = error.to_string();
        assert!(text.contains("300ms") && text.contains(&id) && text.contains("prices"), "{text}");
        let record = poll_all(&mut consumer, 1).await.pop().unwrap();
        assert!(record.wants_reply());
        record.reply("late").await.unwrap();
        eventually("the client counts it", || client.dropped_replies() == 1);

        // The requester shuts down, and its inbox expires.
        let other = Client::connect(cluster.namesrv()).await.unwrap();
        let requester = other.producer("gone").build().await.unwrap();
        let _no_reply = requester.request(Message::new("prices", "?"), timeout).await.unwrap_err();
        other.shutdown(WAIT_TIMEOUT).await.unwrap();
        let record = poll_all(&mut consumer, 1).await.pop().unwrap();
        let error = until_ok("the inbox expires", async || {
            record.reply("nobody listens").await.err().ok_or("it takes replies")
        })
        .await;
        assert_eq!(error.kind(), ErrorKind::NotFound, "{error}");
        let plain = producer.send(Message::new("prices", "no request")).await;
        drop(plain.unwrap());
        let record = poll_all(&mut consumer, 1).await.pop().unwrap();
        assert!(!record.wants_reply());
        assert_eq!(record.reply("?").await.unwrap_err().kind(), ErrorKind::Invalid);
    });
    eventually("the broker counts them", || dropped() >= 2);
    cluster.shut_down();
}

#[test]
fn a_reply_arrives_although_the_broker_crashes_after_the_request() {
    // The broker returns at another port.
    let cluster = Cluster::builder().broker("broker-a").broker_flags(&["--port=0"]).start();
    cluster.run(async |client| {
        let mut consumer = request_consumer(&client).await;
        let producer = client.producer("customer").build().await.unwrap();
        let pending_reply = tokio::spawn(async move {
            producer.request(Message::new("prices", "?"), WAIT_TIMEOUT).await
        });
        let record = poll_all(&mut consumer, 1).await.pop().unwrap();
        cluster.first_broker().kill_and_restart();
        until_ok("the reply", async || {
            let replied = record.reply("12 EUR").await;
            replied.inspect_err(|error| assert!(error.is_retryable(), "{error}"))
        })
        .await;
        assert_eq!(pending_reply.await.unwrap().unwrap().body(), b"12 EUR");
    });
}

#[test]
fn a_redelivered_request_can_still_be_replied_to() {
    with_cluster(Cluster::single().topic("prices", 1), async |_, client| {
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
}
