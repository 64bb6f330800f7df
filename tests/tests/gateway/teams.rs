//! What RocketMQ's clients and tools of one team learn of another.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::signatures::{Key, guarded_gateway, send, signed};
use crate::access::teams::{TEAMS, connect, start};
use crate::access::users::password;
use ringmq::access::AccessKey;
use ringmq_tests::remoting::{Answer, Remoting};
use ringmq_tests::wait::eventually;
use serde_json::json;

const ROUTE: i64 = 105;
const NO_PERMISSION: i64 = 16;

fn key(team: &str) -> Key {
    (format!("key-of-{team}"), password(team))
}

/// promise: teams
#[test]
fn a_topic_of_another_team_looks_like_one_that_does_not_exist() {
    let (_brokers, cluster) = start(&["a", "b"]);
    cluster.site.runtime().block_on(async {
        let root = connect(&cluster, "root").await.admin();
        for team in TEAMS {
            root.create_access_key(team, &AccessKey::new(key(team).0, key(team).1)).await.unwrap();
        }
    });
    let (gateway, alpha) = (guarded_gateway(&cluster, &[]), key("alpha"));
    let mut names = Remoting::connect(gateway.address());
    let mut route = |topic: &str| signed(&mut names, &alpha, ROUTE, &[("topic", topic)], b"");
    eventually("it has its own route", || route("alpha-orders").code == 0);
    assert_eq!(route("alpha-orders").json()["queueDatas"][0]["writeQueueNums"], 2);
    assert_eq!(route("omega-orders").json(), route("omega-nobody").json());

    let mut broker = Remoting::connect(gateway.address()).of_topic("alpha-orders");
    let told = |answer: Answer, topic: &str| (answer.code, answer.remark.replace(topic, "TOPIC"));
    let [exists, missing] = ["omega-orders", "omega-nobody"].map(|topic| {
        let mut all = vec![told(send(&mut broker, &alpha, topic), topic)];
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
            all.push(told(signed(&mut broker, &alpha, code, &fields, b""), topic));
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
        let mut client = Remoting::connect(gateway.address()).of_topic("alpha-orders");
        assert_eq!(signed(&mut client, &key(team), 34, &[], body.as_bytes()).code, 0);
        client
    });
    let mut connections =
        |group| signed(&mut broker, &alpha, 203, &[("consumerGroup", group)], b"");
    eventually("consumerConnection shows its own", || connections("alpha-billing").code == 0);
    eventually("an administrator sees both", || {
        cluster.ok(&["cluster", "clients", "-o", "json"]).contains("omega-billing")
    });
    assert_eq!(connections("omega-billing").code, connections("omega-nobody").code);
    let listed = cluster.run("alpha", &["cluster", "clients", "-o", "json"]).1;
    assert!(listed.contains("host@1") && !listed.contains("omega"), "{listed}");
    drop(consumers);

    // A producer that loses its right keeps its queues.
    cluster.ok(&["acl", "rm", "alpha", "1"]);
    eventually("it gets no other route", || route("alpha-orders").code == NO_PERMISSION);
}
