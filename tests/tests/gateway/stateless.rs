//! A gateway holds only caches: state that RocketMQ's clients create at one gateway is valid at
//! another, and after restarts.

use super::clients::{connect_remoting, stored_records};
use super::codes::{COMMIT, LOCK, MESSAGE_ILLEGAL, QUERY_OFFSET};
use super::remoting::{consumer_ids, create_topic_and_connect, join_group, pull, pull_first};
use super::remoting_faults::{encode_properties, send};
use super::{gateway_cluster, two_gateways};
use ringmq::{KeyQuery, MessageType, ResetTo, TopicSpec};
use ringmq_test_kit::messages::wait_for_topic;
use ringmq_test_kit::{Cluster, eventually};
use ringmq_tests::remoting::{RemotingTestClient, decode_messages};
use serde_json::json;

const UNLOCK: i64 = 42;
const CLUSTER_INFO: i64 = 106;
const OFFSET_MOVED: i64 = 21;

/// Starts a cluster with two gateways, and topic t with three messages in its only queue.
fn start_cluster() -> Cluster {
    let site = two_gateways(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    (0..3).for_each(|_| assert_eq!(send(&mut broker, "t", &[], b"x").code, 0));
    site
}

/// Connects a consumer of group g.
fn consumer(site: &Cluster, gateway: usize, id: &str) -> RemotingTestClient {
    let mut broker = connect_remoting(&site.gateways()[gateway], "t");
    join_group(&mut broker, id, "t");
    broker
}

fn lock_request(id: &str) -> Vec<u8> {
    let queue = json!({ "brokerName": "broker-a", "queueId": 0, "topic": "t" });
    json!({ "consumerGroup": "g", "clientId": id, "mqSet": [queue] }).to_string().into()
}

/// Requests the queue lock. Returns whether it was granted, or `None` if the broker did not
/// respond.
fn try_lock(broker: &mut RemotingTestClient, id: &str) -> Option<bool> {
    let response = broker.call(LOCK, &[], &lock_request(id));
    (response.code == 0).then(|| response.json()["lockOKMQSet"] != json!([]))
}

fn queue_fields(offset: &str) -> [(&str, &str); 4] {
    [("consumerGroup", "g"), ("topic", "t"), ("queueId", "0"), ("commitOffset", offset)]
}

fn committed_offset(broker: &mut RemotingTestClient) -> u64 {
    broker.call(QUERY_OFFSET, &queue_fields(""), b"").numeric_field("offset")
}

/// promise: one-owner
#[test]
fn a_lock_holds_at_every_gateway_and_after_restarts() {
    let site = start_cluster();
    let mut first = consumer(&site, 0, "first");
    let mut second = consumer(&site, 1, "second");
    eventually("the first has the queue", || try_lock(&mut first, "first") == Some(true));
    assert_eq!(try_lock(&mut second, "second"), Some(false));
    assert_eq!(pull(&mut first, "t", 0, 0, 0).code, 0);
    assert_ne!(pull(&mut second, "t", 0, 0, 0).code, 0);
    assert_ne!(second.call(COMMIT, &queue_fields("3"), b"").code, 0);

    site.gateway().kill();
    site.first_broker().kill_and_restart();
    eventually("the broker is back", || {
        try_lock(&mut second, "second").inspect(|has| assert!(!has)).is_some()
    });
    let mut first = consumer(&site, 1, "first");
    assert_eq!(pull(&mut first, "t", 0, 0, 0).code, 0, "the lock follows its client");
    // Clients send the commit and the unlock one-way.
    first.send(COMMIT, &queue_fields("2"), b"");
    first.send(UNLOCK, &[], &lock_request("first"));
    eventually("the second has the queue", || try_lock(&mut second, "second") == Some(true));
    assert_eq!(committed_offset(&mut second), 2);
    site.shut_down();
}

/// promise: one-owner
#[test]
fn an_unlock_that_the_next_lock_has_overtaken_releases_nothing() {
    let site = start_cluster();
    let mut first = consumer(&site, 0, "first");
    let mut second = consumer(&site, 1, "second");
    let late = first.encode_request(UNLOCK, &[], &lock_request("first"));
    eventually("the first has the queue", || try_lock(&mut first, "first") == Some(true));
    first.send_raw(&late);
    // This request is handled only after the unlock.
    first.try_call(QUERY_OFFSET, &queue_fields(""), b"", &mut Vec::new()).unwrap();
    assert_eq!(try_lock(&mut second, "second"), Some(false));
    site.shut_down();
}

/// promise: one-owner
#[test]
fn an_unlock_that_a_lock_at_another_gateway_has_overtaken_releases_nothing() {
    let site = start_cluster();
    let mut slow = consumer(&site, 0, "first");
    let mut second = consumer(&site, 1, "second");
    eventually("the first has the queue", || try_lock(&mut slow, "first") == Some(true));
    let late = slow.encode_request(UNLOCK, &[], &lock_request("first"));
    let mut first = consumer(&site, 1, "first");
    assert_eq!(try_lock(&mut first, "first"), Some(true));
    slow.send_raw(&late);
    slow.try_call(QUERY_OFFSET, &queue_fields(""), b"", &mut Vec::new()).unwrap();
    assert_eq!(try_lock(&mut second, "second"), Some(false));
    slow.send(UNLOCK, &[], &lock_request("first"));
    eventually("a new unlock counts at any gateway", || {
        try_lock(&mut second, "second") == Some(true)
    });
    site.shut_down();
}

#[test]
fn a_consumer_reads_a_topic_that_was_created_again_from_its_start() {
    let site = start_cluster();
    let mut connection = consumer(&site, 0, "c");
    assert_eq!(pull_first(&mut connection, "t").len(), 3);
    site.run(async |client| client.admin().delete_topic("t").await.unwrap());
    let mut broker = create_topic_and_connect(&site, "t", 1);
    (0..5).for_each(|_| eventually("it is sent", || send(&mut broker, "t", &[], b"new").code == 0));
    assert_eq!(connection.call(COMMIT, &queue_fields("3"), b"").code, 0);
    assert_eq!(committed_offset(&mut consumer(&site, 1, "other")), 0);
    let moved = pull(&mut connection, "t", 0, 3, 0);
    assert_eq!((moved.code, moved.numeric_field("nextBeginOffset")), (OFFSET_MOVED, 0));
    assert_eq!(pull_first(&mut connection, "t").len(), 5);
    site.shut_down();
}

#[test]
fn silent_consumers_expire_however_many_they_are() {
    let site = gateway_cluster(&["--client-expiry=3 s"]);
    drop(create_topic_and_connect(&site, "t", 1));
    let mut connection = consumer(&site, 0, "z");
    (0..200).for_each(|id| join_group(&mut connection, &id.to_string(), "t"));
    eventually("one is left", || {
        join_group(&mut connection, "z", "t");
        consumer_ids(&mut connection, "g") == json!(["z"])
    });
    site.shut_down();
}

#[test]
fn a_name_server_relays_clients_to_the_ip_on_which_a_gateway_listens() {
    let site = gateway_cluster(&["--listen=127.0.0.2:0"]);
    let namesrv = site.namesrv().parse().unwrap();
    eventually("the gateway answers", || {
        RemotingTestClient::connect(namesrv)
            .try_call(CLUSTER_INFO, &[], b"", &mut Vec::new())
            .is_some()
    });
    site.shut_down();
}

#[test]
fn a_name_server_moves_its_clients_off_a_frozen_gateway() {
    let site = start_cluster();
    let namesrv = site.namesrv().parse().unwrap();
    let mut clients = Vec::new();
    eventually("both gateways have clients", || {
        let mut client = RemotingTestClient::connect(namesrv);
        if client.try_call(CLUSTER_INFO, &[], b"", &mut Vec::new()).is_some() {
            clients.push((client.broker_address("t"), client));
        }
        clients.iter().any(|(gateway, _)| *gateway != clients[0].0)
    });
    // The first and the last client are at different gateways, and the one at the frozen gateway is closed.
    site.gateways()[0].freeze();
    let ends = [0, clients.len() - 1];
    let responded =
        ends.map(|at| clients[at].1.try_call(CLUSTER_INFO, &[], b"", &mut Vec::new()).is_some());
    assert_ne!(responded[0], responded[1]);
    let other = clients[ends[usize::from(responded[1])]].0;
    (0..4)
        .for_each(|_| assert_eq!(RemotingTestClient::connect(namesrv).broker_address("t"), other));
    site.gateways()[0].thaw();
    site.shut_down();
}

#[test]
fn a_commit_can_go_back_but_does_not_undo_a_reset_at_any_gateway() {
    let site = start_cluster();
    let [mut first, mut second] = [0, 1].map(|gateway| consumer(&site, gateway, "c"));
    for offset in [3, 2] {
        assert_eq!(first.call(COMMIT, &queue_fields(&offset.to_string()), b"").code, 0);
        assert_eq!(committed_offset(&mut second), offset);
    }
    site.run(async |client| {
        client.admin().reset_offsets("g", "t", ResetTo::Offset(1)).await.unwrap()
    });
    for connection in [&mut first, &mut second] {
        let moved = pull(connection, "t", 0, 3, 0);
        assert_eq!((moved.code, moved.numeric_field("nextBeginOffset")), (OFFSET_MOVED, 1));
        assert_eq!(
            (connection.call(COMMIT, &queue_fields("3"), b"").code, committed_offset(connection)),
            (0, 1)
        );
    }
    assert_eq!(decode_messages(&pull(&mut first, "t", 0, 1, 0).body).len(), 2);
    assert_eq!(
        (second.call(COMMIT, &queue_fields("3"), b"").code, committed_offset(&mut first)),
        (0, 3)
    );
    site.shut_down();
}

#[test]
fn remoting_clients_have_rocketmqs_rules_for_types_keys_and_properties() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let keys = |count| (0..count).map(|number| format!("k{number} ")).collect::<String>();
    let many = |count| (0..count).map(|number| format!("p{number}\u{1}v\u{2}")).collect::<String>();
    let mut send_code =
        |topic: &str, props: String| send(&mut broker, topic, &[("i", &props)], b"x").code;
    assert_eq!(send_code("t", encode_properties(&[("KEYS", &keys(1024))]) + &many(1024)), 0);
    assert_eq!(
        [send_code("t", encode_properties(&[("KEYS", &keys(1025))])), send_code("t", many(1025))],
        [MESSAGE_ILLEGAL; 2]
    );
    site.run(async |client| {
        let normal = TopicSpec::new("normal").message_type(MessageType::Normal);
        client.admin().create_topic(normal).await.unwrap();
        let delayed = ringmq::Message::new("normal", "x").delay_level(1);
        assert!(client.producer("p").build().await.unwrap().send(delayed).await.is_err());
    });
    assert_eq!(send_code("normal", encode_properties(&[("DELAY", "1")])), 0);
    for name in ["DELAY", "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS"] {
        assert_eq!(
            send_code("normal", encode_properties(&[(name, "soon")])),
            MESSAGE_ILLEGAL,
            "{name}"
        );
        assert_eq!(send_code("normal", encode_properties(&[(name, "-1")])), 0, "{name}");
    }
    for _ in 0..2 {
        site.run(async |client| {
            wait_for_topic(&client, "t").await;
            let found = client.admin().find_messages("t", KeyQuery::new("k1023")).await.unwrap();
            assert_eq!(found.records[0].properties().len(), 1024);
            // As `ringmq dlq resend` does.
            let again = ringmq::Message::again(&found.records[0]);
            drop(client.producer("p").build().await.unwrap().send(again).await.unwrap());
        });
        site.first_broker().kill_and_restart();
    }
    site.shut_down();
}

#[test]
fn a_consumer_dead_letters_a_message_whose_original_is_gone() {
    let site = start_cluster();
    let copy = encode_properties(&[("UNIQ_KEY", "expired"), ("RETRY_TOPIC", "t")]);
    let given_up = [("i", &*copy), ("j", "3"), ("l", "2")];
    assert_eq!(send(&mut consumer(&site, 0, "c"), "%RETRY%g", &given_up, b"old").code, 0);
    let dead_letters = stored_records(&site, "%DLQ%g");
    assert_eq!(
        (dead_letters[0].body(), dead_letters[0].origin().unwrap().offset),
        (&b"old"[..], u64::MAX)
    );
    site.shut_down();
}
