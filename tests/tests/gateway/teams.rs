//! Isolation between teams, as RocketMQ's clients and tools see it.
#![allow(clippy::unwrap_used)] // A panic fails the test.

use super::signatures::{AccessKeyPair, call_signed, secured_gateway, send_signed};
use crate::access::teams::{TEAMS, connect_as, start_team_cluster};
use crate::access::users::password;
use ringmq::access::AccessKey;
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient};
use ringmq_tests::wait::eventually;
use serde_json::json;

const ROUTE: i64 = 105;
const NO_PERMISSION: i64 = 16;

fn access_key(team: &str) -> AccessKeyPair {
    (format!("key-of-{team}"), password(team))
}

/// promise: teams
#[test]
fn a_topic_of_another_team_looks_like_one_that_does_not_exist() {
    let (_brokers, cluster) = start_team_cluster(&["a", "b"]);
    cluster.servers.runtime().block_on(async {
        let root = connect_as(&cluster, "root").await.admin();
        for team in TEAMS {
            root.create_access_key(team, &AccessKey::new(access_key(team).0, access_key(team).1))
                .await
                .unwrap();
        }
    });
    let gateway = secured_gateway(&cluster, &[]);
    let alpha = access_key("alpha");
    let mut namesrv = RemotingTestClient::connect(gateway.address());
    let mut route =
        |topic: &str| call_signed(&mut namesrv, &alpha, ROUTE, &[("topic", topic)], b"");
    eventually("it has its own route", || route("alpha-orders").code == 0);
    assert_eq!(route("alpha-orders").json()["queueDatas"][0]["writeQueueNums"], 2);
    assert_eq!(route("omega-orders").json(), route("omega-nobody").json());

    let mut broker =
        RemotingTestClient::connect(gateway.address()).connect_to_broker("alpha-orders");
    let normalize = |response: RemotingFrame, topic: &str| {
        (response.code, response.remark.replace(topic, "TOPIC"))
    };
    let [exists, missing] = ["omega-orders", "omega-nobody"].map(|topic| {
        let mut all = vec![normalize(send_signed(&mut broker, &alpha, topic), topic)];
        let fields = [
            ("topic", topic),
            ("consumerGroup", "alpha-billing"),
            ("queueId", "0"),
            ("queueOffset", "0"),
            ("maxMsgNums", "1"),
            ("sysFlag", "4"),
            ("subscription", "*"),
            ("timestamp", "0"),
        ];
        // A pull, four queries of offsets, and the statistics and settings of a topic.
        for code in [11, 14, 29, 30, 31, 202, 351] {
            all.push(normalize(call_signed(&mut broker, &alpha, code, &fields, b""), topic));
        }
        all
    });
    assert_eq!(exists, missing);
    assert!(exists[0].0 == NO_PERMISSION && exists[0].1.contains("--allow publish"), "{exists:?}");

    // Both teams have a consumer with the same client id.
    let consumers = TEAMS.map(|team| {
        let subscription = json!({ "topic": format!("{team}-orders"), "subString": "*", "expressionType": "TAG" });
        let consumer = json!({ "groupName": format!("{team}-billing"), "subscriptionDataSet": [subscription] });
        let body = json!({ "clientID": "host@1", "consumerDataSet": [consumer] }).to_string();
        let mut client = RemotingTestClient::connect(gateway.address()).connect_to_broker("alpha-orders");
        assert_eq!(call_signed(&mut client, &access_key(team), 34, &[], body.as_bytes()).code, 0);
        client
    });
    let mut connections =
        |group| call_signed(&mut broker, &alpha, 203, &[("consumerGroup", group)], b"");
    eventually("consumerConnection shows its own", || connections("alpha-billing").code == 0);
    eventually("an administrator sees both", || {
        cluster.run_ok(&["cluster", "clients", "-o", "json"]).contains("omega-billing")
    });
    assert_eq!(connections("omega-billing").code, connections("omega-nobody").code);
    let listed = cluster.run_as("alpha", &["cluster", "clients", "-o", "json"]).1;
    assert!(listed.contains("host@1") && !listed.contains("omega"), "{listed}");
    drop(consumers);

    // A producer that loses its permission gets an error instead of another route, so it keeps its
    // cached queues.
    cluster.run_ok(&["acl", "rm", "alpha", "1"]);
    eventually("it gets no other route", || route("alpha-orders").code == NO_PERMISSION);
}
