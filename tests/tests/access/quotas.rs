//! Limits of users: connections, and bytes a second in both directions.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::access::users::{Guarded, LIMIT, eventually_known, known, password};
use ringmq::{Compression, ConsumeFrom, ErrorKind, Filter, Message, PullConsumer};
use ringmq_schema::error::Status;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::Process;
use ringmq_tests::wait::eventually;
use ringmq_tests::wire::Wire;
use serde_json::Value;
use std::time::Duration;

const REFUSALS: &str = "ringmq_quota_refusals_total";
const MESSAGES: usize = 40;
const BODY_BYTES: usize = 20_000;

/// A cluster with a topic, and with user `shop`, who may do everything with it within limits.
fn limited(limits: &[&str]) -> (Guarded, Process) {
    let cluster = Guarded::start();
    let broker = cluster.broker("a").start();
    cluster.first_user();
    let (code, error) = cluster.create_user("root", "shop", limits);
    assert_eq!(code, Some(0), "{error}");
    cluster.ok(&["topic", "create", "t", "--queues", "1"]);
    cluster.ok(&["acl", "create", "shop", "--allow", "all", "--topic", "*"]);
    cluster.ok(&["acl", "create", "shop", "--allow", "all", "--group", "*"]);
    (cluster, broker)
}

fn body(number: usize) -> Vec<u8> {
    let mut body = vec![b'.'; BODY_BYTES];
    body[..4].copy_from_slice(&(number as u32).to_le_bytes());
    body
}

/// Reads all messages of the topic as this user. One-way messages may have another order.
async fn read_all(cluster: &Guarded, user: &str) -> PullConsumer {
    let client = cluster.client(user).await.unwrap();
    let consumer = client.pull_consumer("readers").subscribe("t", Filter::all());
    let mut consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
    let mut got = Vec::new();
    while got.len() < MESSAGES {
        got.extend(consumer.poll(LIMIT).await.unwrap().iter().map(|m| m.body().to_vec()));
    }
    got.sort_by_key(|body| body[0]);
    assert!(got == (0..MESSAGES).map(body).collect::<Vec<_>>(), "each message once");
    consumer
}

#[test]
fn over_its_limit_of_bytes_a_user_waits_and_loses_nothing() {
    let limits = ["--max-bytes-in", "200KiB", "--max-bytes-out", "200KiB"];
    let (cluster, broker) = limited(&limits);
    let shown: Value =
        serde_json::from_str(&cluster.ok(&["user", "describe", "shop", "-o", "json"])).unwrap();
    let shown = &shown["user"];
    assert_eq!(
        (&shown["max_bytes_in"], &shown["max_connections"]),
        (&204_800.into(), &Value::Null)
    );
    assert_eq!(shown["rules"][0]["resource"], "topic", "{shown}");
    Runtime::new().block_on(async {
        eventually_known(&cluster, "shop").await;
        let shop = cluster.client("shop").await.unwrap();
        let producer = shop.producer("shop").timeout(LIMIT).compression(Compression::None);
        let producer = producer.build().await.unwrap();
        for number in 0..MESSAGES {
            let _ = producer.send(Message::new("t", body(number))).await.unwrap();
        }
        let refused = broker.metric(REFUSALS);
        assert!(refused > 0.0, "four seconds of messages were not sent at once");
        let _consumer = read_all(&cluster, "shop").await;
        eventually("the consumer asks for more too early", || broker.metric(REFUSALS) > refused);
    });
    // A change of rules keeps the limits, and `none` takes one away.
    cluster.ok(&["user", "alter", "shop", "--max-bytes-in", "none"]);
    let users = cluster.ok(&["user", "ls", "shop", "-o", "json"]);
    let users: Value = serde_json::from_str(&users).unwrap();
    let shop = &users["users"][0];
    assert_eq!((&shop["max_bytes_in"], &shop["max_bytes_out"]), (&Value::Null, &204_800.into()));
}

#[test]
fn one_way_messages_over_the_limit_are_late_and_not_dropped() {
    let (cluster, broker) = limited(&["--max-bytes-in", "200KiB"]);
    Runtime::new().block_on(async {
        eventually_known(&cluster, "shop").await;
        let shop = cluster.client("shop").await.unwrap();
        let producer = shop.producer("shop").compression(Compression::None).build().await.unwrap();
        for number in 0..MESSAGES {
            producer.send_oneway(Message::new("t", body(number))).unwrap();
        }
        let _consumer = read_all(&cluster, "root").await;
        assert_eq!(broker.metric(REFUSALS), 0.0);
    });
}

#[test]
fn a_connection_too_many_is_refused_with_the_limit_and_the_way_to_raise_it() {
    let (cluster, broker) = limited(&["--max-connections", "2"]);
    let connect = || known(broker.address(), "shop", &password("shop"));
    let (first, status) = connect();
    assert_eq!(status, Status::Ok);
    let (_second, status) = connect();
    assert_eq!(status, Status::Ok);
    let mut third = Wire::connect(broker.address(), 0).unwrap();
    let (status, why) = third.authenticate("shop", &password("shop")).unwrap();
    assert_eq!(status, Status::TooManyConnections);
    assert!(why.contains("has 2 connections") && why.contains("--max-connections 4"), "{why}");
    assert!(broker.metric(REFUSALS) >= 1.0);
    Runtime::new().block_on(async {
        eventually_known(&cluster, "shop").await;
        let shop = cluster.builder("shop").request_timeout(Duration::from_secs(2));
        let shop = shop.connect().await.unwrap();
        let refused = shop.admin().describe_topic("t").await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Busy, "{refused}");
        assert!(refused.to_string().contains("--max-connections"), "{refused}");
    });
    drop(first);
    eventually("there is room for another one", || connect().1 == Status::Ok);
    cluster.ok(&["user", "alter", "shop", "--max-connections", "none"]);
    assert_eq!([connect().1, connect().1], [Status::Ok; 2]);
}
