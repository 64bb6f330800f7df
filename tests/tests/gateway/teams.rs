//! Isolation between teams, as RocketMQ's clients and tools see it.

use super::clients::{access_key, connect_remoting, start_teams_with_keys};
use super::codes::{NO_PERMISSION, ROUTE};
use super::secured_gateway;
use crate::access::teams::TEAMS;
use ringmq_test_kit::eventually;
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient};
use ringmq_tests::signatures::{call_signed, send_signed};
use serde_json::json;

/// promise: teams
#[test]
fn a_topic_of_another_team_looks_like_one_that_does_not_exist() {
    let cluster = start_teams_with_keys(&["a", "b"]);
    let gateway = secured_gateway(&cluster, &[]);
    let alpha = access_key("alpha");
    let mut namesrv = RemotingTestClient::connect(gateway.address());
    let mut route =
        |topic: &str| call_signed(&mut namesrv, &alpha, ROUTE, &[("topic", topic)], b"");
    eventually("it has its own route", || route("alpha-orders").code == 0);
    assert_eq!(route("alpha-orders").json()["queueDatas"][0]["writeQueueNums"], 2);
    assert_eq!(route("omega-orders").json(), route("omega-nobody").json());

    let mut broker = connect_remoting(&gateway, "alpha-orders");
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
        let mut client = connect_remoting(&gateway, "alpha-orders");
        assert_eq!(call_signed(&mut client, &access_key(team), 34, &[], body.as_bytes()).code, 0);
        client
    });
    let mut connections =
        |group| call_signed(&mut broker, &alpha, 203, &[("consumerGroup", group)], b"");
    eventually("consumerConnection shows its own", || connections("alpha-billing").code == 0);
    eventually("an administrator sees both", || {
        cluster.cli("cluster clients -o json").succeeds().contains("omega-billing")
    });
    assert_eq!(connections("omega-billing").code, connections("omega-nobody").code);
    let listed = cluster.cli_as("alpha", "cluster clients -o json").output().stdout;
    assert!(listed.contains("host@1") && !listed.contains("omega"), "{listed}");
    drop(consumers);

    // A producer that loses its permission gets an error instead of another route, so it keeps its
    // cached queues.
    cluster.cli("acl rm alpha 1 --yes").succeeds();
    eventually("it gets no other route", || route("alpha-orders").code == NO_PERMISSION);
}
