//! Per-user quotas at a gateway, and the effect of one user's wrong passwords on others.

use super::clients::mqtt_login;
use super::{API_FLAG, METRICS_FLAG, secured_gateway};
use crate::access::{audit_log, audited_cluster};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, TestServer, eventually};
use ringmq_tests::amqp::RawAmqpClient;
use ringmq_tests::http::HttpTestClient;
use ringmq_tests::remoting::RemotingTestClient;
use ringmq_tests::signatures::call_signed;

/// Starts a broker and a gateway, with the user `shop`, who may subscribe to the topic `mqtt`.
fn start_cluster(quotas: &[&str]) -> (TestServer, Cluster) {
    let cluster = audited_cluster();
    cluster.cli("topic create mqtt --queues=1").eventually_succeeds();
    cluster.create_user("shop", quotas);
    cluster.cli("acl create shop --allow subscribe --topic mqtt").succeeds();
    (secured_gateway(&cluster, &[METRICS_FLAG, API_FLAG]), cluster)
}

/// promise: bounded
#[test]
fn connections_of_all_protocols_count_against_one_quota() {
    let (gateway, cluster) = start_cluster(&["--max-connections=3"]);
    let file = cluster.directory().join("keys");
    let correct = password("shop");
    std::fs::write(&file, "RocketMQ\n12345678\n").unwrap();
    cluster.cli("user key create shop --from-file").arg(&file).succeeds();
    let key = ("RocketMQ".to_owned(), "12345678".to_owned());
    let remoting = || {
        let mut client = RemotingTestClient::connect(gateway.address());
        (call_signed(&mut client, &key, 105, &[("topic", "mqtt")], b""), client)
    };
    let amqp = || RawAmqpClient::login(gateway.address_of("amqp"), "shop", &correct);
    let first = mqtt_login(&gateway, "a", "shop", &correct);
    let second = amqp();
    let third = remoting();
    assert!(first.0 == 0 && second.is_some() && third.0.code == 0);
    assert_eq!(mqtt_login(&gateway, "b", "shop", &correct).0, 0x97);
    assert!(amqp().is_none());
    assert!(remoting().0.remark.contains("3 connections to this gateway"));
    assert_eq!(mqtt_login(&gateway, "b", "root", &password("root")).0, 0);
    let mut http = HttpTestClient::connect(&gateway).with_credentials("shop", &correct);
    assert_eq!(http.post("topics/mqtt/batch", "").status, 429);
    drop(third);
    eventually("HTTP takes its place", || http.post("topics/mqtt/batch", "").status == 200);
    assert!(amqp().is_none());
    drop(http);
    eventually("its place is free", || mqtt_login(&gateway, "b", "shop", &correct).0 == 0);
}

/// promise: bounded
#[test]
fn a_subscriber_over_its_quota_lags_and_loses_nothing() {
    let (gateway, cluster) = start_cluster(&["--max-bytes-out=1KiB"]);
    let [mut slow, mut root] =
        ["shop", "root"].map(|user| mqtt_login(&gateway, user, user, &password(user)).1);
    assert_eq!([slow.subscribe("#", 1), root.subscribe("#", 1)], [1, 1]);
    for number in 0..20 {
        // The first message uses up a quarter of an hour of quota.
        root.publish("a", &vec![number; 1_000_000 >> (4 * number.min(1))]);
        assert_eq!(root.next_message().unwrap().body[0], number);
    }
    assert_eq!(slow.next_message().unwrap().body[0], 0);
    eventually("one has got all, and the other one", || {
        gateway.metric("ringmq_gateway_mqtt_messages_out_total") == 21.0
    });
    cluster.cli("user alter shop --max-bytes-out=none").succeeds();
    for number in 1..20 {
        assert_eq!(slow.next_message().unwrap().body[0], number);
    }
}

#[test]
fn wrong_passwords_do_not_lock_out_other_users_at_the_same_address() {
    let (gateway, cluster) = start_cluster(&[]);
    let mut tries = 0;
    eventually("the guesses are throttled", || {
        tries += 1;
        mqtt_login(&gateway, "a", "shop", &format!("guess {tries}")).0 == 0x89
    });
    assert_eq!(mqtt_login(&gateway, "b", "root", &password("root")).0, 0);
    eventually("they are audited", || {
        let audit = audit_log(&cluster);
        audit.lines().any(|line| line.contains("wrong name or password") && line.contains("shop"))
    });
}
