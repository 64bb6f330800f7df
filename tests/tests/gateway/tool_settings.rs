//! Settings that RocketMQ's tools make at a gateway: KV config, the order config of topics, and the
//! request mode of groups.

use super::codes::{PUT_KV_CONFIG, ROUTE};
use super::new_gateway;
use super::remoting::join_group;
use ringmq::{ErrorKind, GroupSpec};
use ringmq_test_kit::messages::wait_for_topic;
use ringmq_test_kit::{Cluster, assert_error, eventually};
use ringmq_tests::remoting::RemotingTestClient;
use serde_json::{Value, json};

const GET_KV_CONFIG: i64 = 101;
const DELETE_KV_CONFIG: i64 = 102;
const GET_ALL_TOPIC_LIST: i64 = 206;
const GET_KVLIST_BY_NAMESPACE: i64 = 219;
const QUERY_ASSIGNMENT: i64 = 400;
const SET_MESSAGE_REQUEST_MODE: i64 = 401;
const QUERY_NOT_FOUND: i64 = 22;

fn put_kv_config(namesrv: &mut RemotingTestClient, namespace: &str, key: &str, value: &str) {
    let fields = [("namespace", namespace), ("key", key), ("value", value)];
    let response = namesrv.call(PUT_KV_CONFIG, &fields, b"");
    assert_eq!(response.code, 0, "{}", response.remark);
}

/// The value of a KV config key, or the response code if there is none.
fn kv_config(namesrv: &mut RemotingTestClient, namespace: &str, key: &str) -> Result<String, i64> {
    let response = namesrv.call(GET_KV_CONFIG, &[("namespace", namespace), ("key", key)], b"");
    let value = response.fields.get("value").and_then(Value::as_str).map(str::to_owned);
    value.ok_or(response.code)
}

fn set_request_mode(broker: &mut RemotingTestClient, mode: &str, share: i32) {
    let request =
        json!({ "topic": "t", "consumerGroup": "g", "mode": mode, "popShareQueueNum": share });
    let response = broker.call(SET_MESSAGE_REQUEST_MODE, &[], request.to_string().as_bytes());
    assert_eq!(response.code, 0, "{}", response.remark);
}

/// The request mode and queue id of each of a client's assignments for topic `t`.
fn assigned_modes_and_queues(broker: &mut RemotingTestClient, client: &str) -> Vec<(String, i64)> {
    let request = json!({
        "topic": "t", "consumerGroup": "g", "clientId": client, "messageModel": "CLUSTERING",
        "strategyName": "AVG",
    });
    let response = broker.call(QUERY_ASSIGNMENT, &[], request.to_string().as_bytes()).json();
    let entries = response["messageQueueAssignments"].as_array().unwrap().iter();
    let entries = entries.map(|entry| {
        let queue = entry["messageQueue"]["queueId"].as_i64().unwrap();
        (entry["mode"].as_str().unwrap().to_owned(), queue)
    });
    entries.collect()
}

fn order_topic_conf(namesrv: &mut RemotingTestClient) -> Value {
    let route = namesrv.call(ROUTE, &[("topic", "t")], b"");
    route.json()["orderTopicConf"].clone()
}

#[test]
fn what_tools_set_outlives_restarts_and_is_the_same_at_all_gateways() {
    let site = Cluster::single().topic("t", 4).start();
    site.run(async |client| client.admin().create_group("g").await.unwrap());
    let first = new_gateway(&site, &[]);
    let second = new_gateway(&site, &[]);
    let mut namesrv = RemotingTestClient::connect(first.address());
    let mut broker = namesrv.connect_to_broker("t");
    join_group(&mut broker, "a", "t");
    join_group(&mut broker, "b", "t");
    assert_eq!(assigned_modes_and_queues(&mut broker, "a"), [("POP".to_owned(), -1)]);
    assert_eq!(kv_config(&mut namesrv, "n", "key"), Err(QUERY_NOT_FOUND));

    put_kv_config(&mut namesrv, "n", "key", "old");
    put_kv_config(&mut namesrv, "n", "key", "new value");
    put_kv_config(&mut namesrv, "n", "other", "\u{e4}");
    put_kv_config(&mut namesrv, "ORDER_TOPIC_CONFIG", "t", "broker-a:2");
    assert_eq!(order_topic_conf(&mut namesrv), "broker-a:2");
    set_request_mode(&mut broker, "PULL", 0);
    let pull = |queues: [i64; 2]| queues.map(|id| ("PULL".to_owned(), id));
    assert_eq!(assigned_modes_and_queues(&mut broker, "a"), pull([0, 1]));
    assert_eq!(assigned_modes_and_queues(&mut broker, "b"), pull([2, 3]));

    // The other gateway polls for changes.
    let mut others = RemotingTestClient::connect(second.address());
    eventually("the other gateway knows", || order_topic_conf(&mut others) == "broker-a:2");
    assert_eq!(kv_config(&mut others, "n", "key"), Ok("new value".to_owned()));
    for gateway in [first, second] {
        gateway.stop();
    }
    site.first_broker().kill_and_restart();
    site.run(async |client| {
        wait_for_topic(&client, "t").await;
        let admin = client.admin();
        assert_eq!(admin.groups("").await.unwrap(), ["g"], "pairs are no groups");
        let long = GroupSpec::new("noted").note("x".repeat((16 << 10) + 1));
        assert_error(admin.create_group(long).await, ErrorKind::Invalid, "16384 are allowed");
    });
    let third = new_gateway(&site, &[]);
    let mut namesrv = RemotingTestClient::connect(third.address());
    let mut broker = namesrv.connect_to_broker("t");
    assert_eq!(order_topic_conf(&mut namesrv), "broker-a:2");
    let kv_list = namesrv.call(GET_KVLIST_BY_NAMESPACE, &[("namespace", "n")], b"").json();
    assert_eq!(kv_list["table"], json!({ "key": "new value", "other": "\u{e4}" }));
    join_group(&mut broker, "a", "t");
    assert_eq!(assigned_modes_and_queues(&mut broker, "a").len(), 4);
    set_request_mode(&mut broker, "POP", 1);
    for client in ["b", "c", "d"] {
        join_group(&mut broker, client, "t");
    }
    let own_and_next = [0, 1].map(|id| ("POP".to_owned(), id));
    assert_eq!(assigned_modes_and_queues(&mut broker, "a"), own_and_next);

    for _ in 0..2 {
        for (namespace, key) in [("n", "key"), ("ORDER_TOPIC_CONFIG", "t")] {
            let fields = [("namespace", namespace), ("key", key)];
            assert_eq!(namesrv.call(DELETE_KV_CONFIG, &fields, b"").code, 0);
            assert_eq!(kv_config(&mut namesrv, namespace, key), Err(QUERY_NOT_FOUND));
        }
    }
    assert_eq!(order_topic_conf(&mut namesrv), Value::Null);
    assert_eq!(kv_config(&mut namesrv, "n", "other"), Ok("\u{e4}".to_owned()));
    let topics = namesrv.call(GET_ALL_TOPIC_LIST, &[], b"").json();
    assert_eq!(topics["topicList"], json!(["%RETRY%g", "t"]));
    third.stop();
    site.shut_down();
}
