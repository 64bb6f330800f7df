//! Quotas of users: connections, and bytes per second in both directions.

use super::secured_cluster;
use super::users::{log_in_when_ready, wait_for_user};
use ringmq::{Compression, ErrorKind, Message, PullConsumer};
use ringmq_schema::error::Status;
use ringmq_test_kit::messages::{pull_from_first, send_each};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, assert_contains, assert_error, eventually};
use ringmq_tests::wire::WireClient;
use serde_json::Value;
use std::time::Duration;

const REJECTIONS_METRIC: &str = "ringmq_quota_refusals_total";
const MESSAGES: usize = 40;
const BODY_BYTES: usize = 20_000;

/// A cluster with a topic, and with user `shop`, who may do everything with it within limits.
fn cluster_with_quotas(limits: &[&str]) -> Cluster {
    let cluster = secured_cluster(&["a"]);
    cluster.create_user("shop", limits);
    cluster.cli("topic create t --queues 1").succeeds();
    cluster.cli("acl create shop --allow all --topic *").succeeds();
    cluster.cli("acl create shop --allow all --group *").succeeds();
    cluster
}

fn body(number: usize) -> Vec<u8> {
    let mut body = vec![b'.'; BODY_BYTES];
    body[..4].copy_from_slice(&(number as u32).to_le_bytes());
    body
}

/// Reads all messages of the topic as this user. One-way messages may have another order.
async fn read_all(cluster: &Cluster, user: &str) -> PullConsumer {
    let client = cluster.connect_as(user).await.unwrap();
    let mut consumer = pull_from_first(&client, "readers", "t").build().await.unwrap();
    let mut received = Vec::new();
    while received.len() < MESSAGES {
        received
            .extend(consumer.poll(WAIT_TIMEOUT).await.unwrap().iter().map(|m| m.body().to_vec()));
    }
    received.sort_by_key(|body| body[0]);
    assert!(received == (0..MESSAGES).map(body).collect::<Vec<_>>(), "each message once");
    consumer
}

#[test]
fn over_its_limit_of_bytes_a_user_waits_and_loses_nothing() {
    let limits = ["--max-bytes-in", "200KiB", "--max-bytes-out", "200KiB"];
    let cluster = cluster_with_quotas(&limits);
    let broker = cluster.broker("a");
    let shown = cluster.cli("user describe shop").json();
    let shown = &shown["user"];
    assert_eq!(
        (&shown["max_bytes_in"], &shown["max_connections"]),
        (&204_800.into(), &Value::Null)
    );
    assert_eq!(shown["rules"][0]["resource"], "topic", "{shown}");
    cluster.block_on(async {
        let shop = wait_for_user(&cluster, "shop").await;
        let producer = shop.producer("shop").timeout(WAIT_TIMEOUT).compression(Compression::None);
        let producer = producer.build().await.unwrap();
        send_each(&producer, (0..MESSAGES).map(|number| Message::new("t", body(number)))).await;
        let rejections = broker.metric(REJECTIONS_METRIC);
        assert!(rejections > 0.0, "four seconds of messages were not sent at once");
        let _consumer = read_all(&cluster, "shop").await;
        eventually("the consumer asks for more too early", || {
            broker.metric(REJECTIONS_METRIC) > rejections
        });
    });
    // A change of ACL rules keeps the quotas, and `none` removes one.
    cluster.cli("user alter shop --max-bytes-in none").succeeds();
    let users = cluster.cli("user ls shop").json();
    let shop = &users["users"][0];
    assert_eq!((&shop["max_bytes_in"], &shop["max_bytes_out"]), (&Value::Null, &204_800.into()));
}

#[test]
fn one_way_messages_over_the_limit_are_throttled_and_not_dropped() {
    let cluster = cluster_with_quotas(&["--max-bytes-in", "200KiB"]);
    let broker = cluster.broker("a");
    cluster.block_on(async {
        let shop = wait_for_user(&cluster, "shop").await;
        let producer = shop.producer("shop").compression(Compression::None).build().await.unwrap();
        for number in 0..MESSAGES {
            producer.send_oneway(Message::new("t", body(number))).unwrap();
        }
        let _consumer = read_all(&cluster, "root").await;
        assert_eq!(broker.metric(REJECTIONS_METRIC), 0.0);
    });
}

#[test]
fn an_excess_connection_is_rejected_with_the_limit_and_how_to_raise_it() {
    let cluster = cluster_with_quotas(&["--max-connections", "2"]);
    let broker = cluster.broker("a");
    let connect = || log_in_when_ready(broker.address(), "shop", &password("shop"));
    let (first, status) = connect();
    assert_eq!(status, Status::Ok);
    let (_second, status) = connect();
    assert_eq!(status, Status::Ok);
    let mut third = WireClient::connect(broker.address(), 0).unwrap();
    let (status, reason) = third.authenticate("shop", &password("shop")).unwrap();
    assert_eq!(status, Status::TooManyConnections);
    assert_contains(reason, &["has 2 connections", "--max-connections 4"]);
    assert!(broker.metric(REJECTIONS_METRIC) >= 1.0);
    cluster.block_on(async {
        wait_for_user(&cluster, "shop").await;
        let shop = cluster.client_builder_as("shop").request_timeout(Duration::from_secs(2));
        let shop = shop.connect().await.unwrap();
        assert_error(shop.admin().describe_topic("t").await, ErrorKind::Busy, "--max-connections");
    });
    drop(first);
    eventually("there is room for another one", || connect().1 == Status::Ok);
    cluster.cli("user alter shop --max-connections none").succeeds();
    assert_eq!([connect().1, connect().1], [Status::Ok; 2]);
}
