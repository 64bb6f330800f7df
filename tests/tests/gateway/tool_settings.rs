//! What RocketMQ's tools set at a gateway: pairs of keys and values, order settings of topics, and how
//! groups consume.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::gateway::remoting::beat;
use ringmq::{ErrorKind, GroupSpec, TopicSpec};
use ringmq_tests::remoting::{Remoting, gateway};
use ringmq_tests::site::{Site, wait_for_topic};
use ringmq_tests::wait::eventually;
use serde_json::{Value, json};

const HEART_BEAT: i64 = 34;
const PUT_KV_CONFIG: i64 = 100;
const GET_KV_CONFIG: i64 = 101;
const DELETE_KV_CONFIG: i64 = 102;
const GET_ROUTEINFO_BY_TOPIC: i64 = 105;
const GET_ALL_TOPIC_LIST: i64 = 206;
const GET_KVLIST_BY_NAMESPACE: i64 = 219;
const QUERY_ASSIGNMENT: i64 = 400;
const SET_MESSAGE_REQUEST_MODE: i64 = 401;
const QUERY_NOT_FOUND: i64 = 22;

fn put(names: &mut Remoting, namespace: &str, key: &str, value: &str) {
    let fields = [("namespace", namespace), ("key", key), ("value", value)];
    let answer = names.call(PUT_KV_CONFIG, &fields, b"");
    assert_eq!(answer.code, 0, "{}", answer.remark);
}

/// The value of a key, or the code that says that there is none.
fn value(names: &mut Remoting, namespace: &str, key: &str) -> Result<String, i64> {
    let answer = names.call(GET_KV_CONFIG, &[("namespace", namespace), ("key", key)], b"");
    let value = answer.fields.get("value").and_then(Value::as_str).map(str::to_owned);
    value.ok_or(answer.code)
}

fn set_mode(broker: &mut Remoting, mode: &str, share: i32) {
    let wanted =
        json!({ "topic": "t", "consumerGroup": "g", "mode": mode, "popShareQueueNum": share });
    let answer = broker.call(SET_MESSAGE_REQUEST_MODE, &[], wanted.to_string().as_bytes());
    assert_eq!(answer.code, 0, "{}", answer.remark);
}

/// How a client gets messages of the topic, and from which queues.
fn assignment(broker: &mut Remoting, client: &str) -> Vec<(String, i64)> {
    let asked = json!({
        "topic": "t", "consumerGroup": "g", "clientId": client, "messageModel": "CLUSTERING",
        "strategyName": "AVG",
    });
    let answer = broker.call(QUERY_ASSIGNMENT, &[], asked.to_string().as_bytes()).json();
    let places = answer["messageQueueAssignments"].as_array().unwrap().iter();
    let places = places.map(|place| {
        let queue = place["messageQueue"]["queueId"].as_i64().unwrap();
        (place["mode"].as_str().unwrap().to_owned(), queue)
    });
    places.collect()
}

fn order_settings(names: &mut Remoting) -> Value {
    let route = names.call(GET_ROUTEINFO_BY_TOPIC, &[("topic", "t")], b"");
    route.json()["orderTopicConf"].clone()
}

#[test]
fn what_tools_set_outlives_restarts_and_is_the_same_at_all_gateways() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    let topic = TopicSpec::new("t").queues(4);
    site.run(async |client| {
        client.admin().create_topic(topic).await.unwrap();
        client.admin().create_group("g").await.unwrap();
    });
    let (first, second) = (gateway(&site.namesrv(), &[]), gateway(&site.namesrv(), &[]));
    let mut names = Remoting::connect(first.address());
    let mut broker = names.of_topic("t");
    broker.call(HEART_BEAT, &[], &beat("a", "g", "t"));
    broker.call(HEART_BEAT, &[], &beat("b", "g", "t"));
    assert_eq!(assignment(&mut broker, "a"), [("POP".to_owned(), -1)]);
    assert_eq!(value(&mut names, "n", "key"), Err(QUERY_NOT_FOUND));

    put(&mut names, "n", "key", "old");
    put(&mut names, "n", "key", "new value");
    put(&mut names, "n", "other", "\u{e4}");
    put(&mut names, "ORDER_TOPIC_CONFIG", "t", "broker-a:2");
    assert_eq!(order_settings(&mut names), "broker-a:2");
    set_mode(&mut broker, "PULL", 0);
    let pull = |queues: [i64; 2]| queues.map(|id| ("PULL".to_owned(), id));
    assert_eq!(assignment(&mut broker, "a"), pull([0, 1]));
    assert_eq!(assignment(&mut broker, "b"), pull([2, 3]));

    // The other gateway looks from time to time.
    let mut others = Remoting::connect(second.address());
    eventually("the other gateway knows", || order_settings(&mut others) == "broker-a:2");
    assert_eq!(value(&mut others, "n", "key"), Ok("new value".to_owned()));
    for gateway in [first, second] {
        assert_eq!(gateway.terminate(), Some(0));
    }
    let site = site.kill_and_restart();
    site.run(async |client| {
        wait_for_topic(&client, "t").await;
        let admin = client.admin();
        assert_eq!(admin.groups("").await.unwrap(), ["g"], "pairs are no groups");
        let long = GroupSpec::new("noted").note("x".repeat((16 << 10) + 1));
        let refused = admin.create_group(long).await.unwrap_err();
        assert_eq!(refused.kind(), ErrorKind::Invalid);
        assert!(refused.to_string().contains("16384 are allowed"), "{refused}");
    });
    let third = gateway(&site.namesrv(), &[]);
    let mut names = Remoting::connect(third.address());
    let mut broker = names.of_topic("t");
    assert_eq!(order_settings(&mut names), "broker-a:2");
    let pairs = names.call(GET_KVLIST_BY_NAMESPACE, &[("namespace", "n")], b"").json();
    assert_eq!(pairs["table"], json!({ "key": "new value", "other": "\u{e4}" }));
    broker.call(HEART_BEAT, &[], &beat("a", "g", "t"));
    assert_eq!(assignment(&mut broker, "a").len(), 4);
    set_mode(&mut broker, "POP", 1);
    for client in ["b", "c", "d"] {
        broker.call(HEART_BEAT, &[], &beat(client, "g", "t"));
    }
    let own_and_next = [0, 1].map(|id| ("POP".to_owned(), id));
    assert_eq!(assignment(&mut broker, "a"), own_and_next);

    for _ in 0..2 {
        for (namespace, key) in [("n", "key"), ("ORDER_TOPIC_CONFIG", "t")] {
            let of = [("namespace", namespace), ("key", key)];
            assert_eq!(names.call(DELETE_KV_CONFIG, &of, b"").code, 0);
            assert_eq!(value(&mut names, namespace, key), Err(QUERY_NOT_FOUND));
        }
    }
    assert_eq!(order_settings(&mut names), Value::Null);
    assert_eq!(value(&mut names, "n", "other"), Ok("\u{e4}".to_owned()));
    let topics = names.call(GET_ALL_TOPIC_LIST, &[], b"").json();
    assert_eq!(topics["topicList"], json!(["%RETRY%g", "t"]));
    assert_eq!(third.terminate(), Some(0));
    site.end();
}
