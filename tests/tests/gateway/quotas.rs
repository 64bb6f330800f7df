//! What one user may take of a gateway, and what its wrong passwords do to others.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::signatures::{guarded_gateway, signed};
use crate::access::users::{Guarded, password};
use ringmq_tests::amqp::Amqp;
use ringmq_tests::http::Http;
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::Remoting;
use ringmq_tests::server::Process;
use ringmq_tests::wait::eventually;

/// A broker and a gateway, with the user `shop` who may use the topic of MQTT.
fn start(quotas: &[&str]) -> (Process, Process, Guarded) {
    let cluster = Guarded::start();
    let audit = cluster.site.folder().join("audit");
    let broker = cluster.broker("a").with("--audit-file", audit.to_str().unwrap()).start();
    cluster.first_user();
    eventually("a topic", || {
        cluster.run("root", &["topic", "create", "mqtt", "--queues=1"]).0 == Some(0)
    });
    assert_eq!(cluster.create_user("root", "shop", quotas).0, Some(0));
    cluster.ok(&["acl", "create", "shop", "--allow", "subscribe", "--topic", "mqtt"]);
    (
        guarded_gateway(&cluster, &["--http-listen=127.0.0.1:0", "--http-api-port=any"]),
        broker,
        cluster,
    )
}

fn greet(gateway: &Process, id: &str, user: &str, password: &str) -> (u8, Mqtt) {
    let mut client = Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0);
    (client.greet(id, Some((user, password))), client)
}

/// promise: bounded
#[test]
fn connections_of_all_protocols_count_against_one_quota() {
    let (gateway, _broker, cluster) = start(&["--max-connections=3"]);
    let (file, right) = (cluster.site.folder().join("keys"), password("shop"));
    std::fs::write(&file, "RocketMQ\n12345678\n").unwrap();
    cluster.ok(&["user", "key", "create", "shop", "--from-file", file.to_str().unwrap()]);
    let key = ("RocketMQ".to_owned(), "12345678".to_owned());
    let remoting = || {
        let mut client = Remoting::connect(gateway.address());
        (signed(&mut client, &key, 105, &[("topic", "mqtt")], b""), client)
    };
    let amqp = || Amqp::login(gateway.value("amqp").parse().unwrap(), "shop", &right);
    let (first, second, third) = (greet(&gateway, "a", "shop", &right), amqp(), remoting());
    assert!(first.0 == 0 && second.is_some() && third.0.code == 0);
    assert_eq!(greet(&gateway, "b", "shop", &right).0, 0x97);
    assert!(amqp().is_none());
    assert!(remoting().0.remark.contains("3 connections to this gateway"));
    assert_eq!(greet(&gateway, "b", "root", &password("root")).0, 0);
    let mut http = Http::connect(&gateway).user("shop", &right);
    assert_eq!(http.post("topics/mqtt/batch", "").status, 429);
    drop(third);
    eventually("HTTP takes its place", || http.post("topics/mqtt/batch", "").status == 200);
    assert!(amqp().is_none());
    drop(http);
    eventually("its place is free", || greet(&gateway, "b", "shop", &right).0 == 0);
}

/// promise: bounded
#[test]
fn a_subscriber_over_its_quota_lags_and_loses_nothing() {
    let (gateway, _broker, cluster) = start(&["--max-bytes-out=1KiB"]);
    let [mut slow, mut root] =
        ["shop", "root"].map(|user| greet(&gateway, user, user, &password(user)).1);
    assert_eq!([slow.subscribe("#", 1), root.subscribe("#", 1)], [1, 1]);
    for number in 0..20 {
        // The first one uses up the quota of a quarter of an hour.
        root.publish("a", &vec![number; 1_000_000 >> (4 * number.min(1))]);
        assert_eq!(root.arrived().unwrap().body[0], number);
    }
    assert_eq!(slow.arrived().unwrap().body[0], 0);
    eventually("one has got all, and the other one", || {
        gateway.metric("ringmq_gateway_mqtt_messages_out_total") == 21.0
    });
    cluster.ok(&["user", "alter", "shop", "--max-bytes-out=none"]);
    for number in 1..20 {
        assert_eq!(slow.arrived().unwrap().body[0], number);
    }
}

#[test]
fn wrong_passwords_do_not_lock_out_other_users_at_the_same_address() {
    let (gateway, _broker, cluster) = start(&[]);
    let mut tries = 0;
    eventually("the guesses are throttled", || {
        tries += 1;
        greet(&gateway, "a", "shop", &format!("guess {tries}")).0 == 0x89
    });
    assert_eq!(greet(&gateway, "b", "root", &password("root")).0, 0);
    eventually("they are audited", || {
        let audit = std::fs::read_to_string(cluster.site.folder().join("audit")).unwrap();
        audit.lines().any(|line| line.contains("wrong name or password") && line.contains("shop"))
    });
}
