//! ACL rules for MQTT topics: devices that share a topic cannot read or write each other's messages.

use super::clients::{connect_mqtt_as, mqtt_address};
use super::secured_gateway;
use crate::access::teams::{log_in, start_team_cluster};
use ringmq::{ErrorKind, Message};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, WAIT_TIMEOUT, eventually};
use ringmq_tests::amqp::RawAmqpClient;
use ringmq_tests::mqtt::packet::{Packet, SubOpts};
use ringmq_tests::mqtt::{ControlPacket, MqttTestClient, RawMqttClient, Version};

const DENIED: u8 = 0x87;

fn publish_reason_code(client: &mut MqttTestClient, topic: &str, qos: u8, retain: bool) -> u8 {
    client.send_publish(topic, qos, retain, topic.as_bytes(), Vec::new());
    client.wait_for_ack().unwrap()
}

fn next_packet(socket: &mut RawMqttClient) -> ControlPacket {
    let mut packets = Vec::new();
    eventually("a packet comes", || {
        packets = socket.poll(WAIT_TIMEOUT).unwrap();
        !packets.is_empty()
    });
    packets.remove(0)
}

/// Starts a cluster with two gateways, and the user `cars` with one ACL rule.
fn start_cluster() -> ([TestServer; 2], Cluster) {
    let cluster = start_team_cluster(&["a"]);
    cluster.cli("topic create mqtt --queues=1").succeeds();
    cluster.create_user("cars", &[]);
    cluster.cli("acl create cars --allow=all --mqtt-topic=${username}/${clientid}/#").succeeds();
    ([secured_gateway(&cluster, &[]), secured_gateway(&cluster, &[])], cluster)
}

/// promise: teams
#[test]
fn a_device_has_only_its_own_mqtt_topics_by_any_protocol() {
    let ([first, second], cluster) = start_cluster();
    let mut one = connect_mqtt_as(&first, "cars", "1");
    let mut two = connect_mqtt_as(&second, "cars", "2");
    let mut root = connect_mqtt_as(&second, "root", "all");
    assert_eq!(root.subscribe("#", 1), 1);
    assert_eq!(publish_reason_code(&mut two, "cars/2/place", 1, true), 0);
    for filter in ["#", "cars/#", "cars/+/place", "cars/2/place", "+/1/#", "$share/g/cars/2/#"] {
        assert_eq!(one.subscribe(filter, 1), DENIED, "{filter}");
    }
    assert_eq!(one.subscribe("cars/1/+", 1), 1);
    for (qos, retain) in [(1, false), (2, false), (1, true)] {
        assert_eq!(publish_reason_code(&mut one, "cars/2/place", qos, retain), DENIED);
    }
    one.publish_without_waiting("cars/2/place", 0, b"forged");
    assert_eq!(publish_reason_code(&mut one, "cars/1/place", 2, false), 0);
    assert_eq!(one.next_message().unwrap().topic, "cars/1/place");
    assert_eq!(
        [(); 2].map(|()| root.next_message().unwrap().topic),
        ["cars/2/place", "cars/1/place"]
    );
    for id in ["+", "#", "2/place"] {
        let mut crafted = connect_mqtt_as(&first, "cars", id);
        assert_eq!(crafted.subscribe(&format!("cars/{id}"), 1), DENIED, "{id}");
    }

    // The brokers accepted this user's MQTT messages, and must not cache that permission for its
    // other clients.
    cluster.block_on(async {
        let client = log_in(&cluster, "cars").await;
        let sent =
            async { client.producer("p").build().await?.send(Message::new("mqtt", "x")).await };
        assert_eq!(sent.await.unwrap_err().kind(), ErrorKind::Denied);
    });
    let mut amqp =
        RawAmqpClient::login(first.address_of("amqp"), "cars", &password("cars")).unwrap();
    let link = amqp.try_attach_sender(Some("mqtt"));
    let outcome = link.map(|link| amqp.send_in_group(link, "x", "g"));
    assert!(format!("{outcome:?}").contains("may not publish"), "{outcome:?}");
}

#[test]
fn a_deny_rule_of_either_kind_overrides_and_ends_subscriptions() {
    let ([first, second], cluster) = start_cluster();
    cluster.cli("acl create alpha --allow=publish,subscribe --topic=mqtt").succeeds();
    let mut wide = connect_mqtt_as(&first, "alpha", "a");
    assert_eq!(wide.subscribe("#", 1), 1);
    cluster.cli("acl create alpha --deny=all --mqtt-topic=cars/+/secret").succeeds();
    assert!(matches!(wide.read(), Some(Packet::V5_0Disconnect(_))));
    let mut narrow = connect_mqtt_as(&first, "alpha", "a");
    assert_eq!([narrow.subscribe("cars/1/+", 1), narrow.subscribe("cars/+/place", 1)], [DENIED, 1]);
    assert_eq!(publish_reason_code(&mut narrow, "cars/1/secret", 1, false), DENIED);

    let mut car = connect_mqtt_as(&second, "cars", "1");
    assert_eq!(publish_reason_code(&mut car, "cars/1/place", 1, false), 0);
    assert_eq!(narrow.next_message().unwrap().topic, "cars/1/place");
    cluster.cli("acl create cars --deny=all --topic=mqtt").succeeds();
    assert_eq!(publish_reason_code(&mut car, "cars/1/place", 1, false), DENIED);
    // A subscription that the gateway accepts just before it learns of the rule ends with a DISCONNECT.
    eventually("it may not subscribe", || {
        publish_reason_code(&mut connect_mqtt_as(&second, "cars", "2"), "cars/2/a", 1, false)
            == DENIED
            && connect_mqtt_as(&second, "cars", "3").try_subscribe("cars/3/a", SubOpts::new())
                == Ok(DENIED)
    });

    for (rule, reason) in [
        (["--allow=publish", "--mqtt-topic=cars/%c"], "${clientid}"),
        (["--allow=create", "--mqtt-topic=cars/#"], "only publish and subscribe"),
    ] {
        let output = cluster.cli("acl create cars").args(rule).output();
        assert!(output.code != Some(0) && output.stderr.contains(reason), "{output:?}");
    }
}

/// promise: bounded
#[test]
fn shared_subscriptions_count_against_the_limit_on_groups() {
    let ([first, second], cluster) = start_cluster();
    cluster.cli("acl create cars --allow=subscribe --group=MQTT-cars-*").succeeds();
    cluster.cli("user alter cars --max-groups=1").succeeds();
    assert_eq!(connect_mqtt_as(&first, "cars", "1").subscribe("$share/cars/cars/1/a", 0), 0);
    let mut again = connect_mqtt_as(&second, "cars", "1");
    assert_eq!(again.subscribe("$share/cars/cars/1/b", 1), 0x97);
    assert_eq!(again.subscribe("$share/cars/cars/1/a", 1), 1);
    assert_eq!(connect_mqtt_as(&second, "root", "all").subscribe("$share/other/cars/#", 1), 1);
    cluster.block_on(async {
        let spec = ringmq::GroupSpec::new("MQTT-cars-own").max_attempts(1);
        let created = log_in(&cluster, "cars").await.admin().create_group(spec).await;
        assert_eq!(
            created.unwrap_err().kind(),
            ErrorKind::Denied,
            "its other clients choose no settings"
        );
    });
}

#[test]
fn a_resumed_session_keeps_its_subscription_but_creates_no_group_beyond_the_limit() {
    let ([first, second], cluster) = start_cluster();
    cluster.cli("acl create cars --allow=subscribe --group=MQTT-cars-*").succeeds();
    cluster.cli("user alter cars --max-groups=1").succeeds();
    let session = |gateway: &ServerProcess, is_present| {
        let address = mqtt_address(gateway);
        let mut socket =
            RawMqttClient::connect(address, Version::V5_0, "1", "cars", &password("cars")).unwrap();
        assert_eq!(
            next_packet(&mut socket),
            ControlPacket::Connack { code: 0, session_present: is_present }
        );
        socket
    };
    let mut car = session(&first, false);
    let subscribe =
        ControlPacket::Subscribe { id: 1, filter: "$share/cars/cars/1/a".to_owned(), qos: 1 };
    car.send(&subscribe);
    assert_eq!(next_packet(&mut car), ControlPacket::Suback { id: 1, code: 1 });
    car.send(&ControlPacket::Disconnect { code: 0 });
    eventually("the gateway closes the connection", || car.poll(WAIT_TIMEOUT).is_none());
    drop(first);

    let runtime = cluster.runtime();
    let admin = runtime.block_on(log_in(&cluster, "root")).admin();
    let groups = || -> Vec<String> {
        runtime.block_on(admin.group_settings("MQTT-cars-")).unwrap().into_keys().collect()
    };
    let [shared] = groups().try_into().unwrap();
    eventually("it is deleted", || runtime.block_on(admin.delete_group(&shared)).is_ok());
    cluster.cli("group create MQTT-cars-other").succeeds();
    let mut car = session(&second, true);
    // Many clients subscribe again after every CONNECT.
    car.send(&subscribe);
    assert_eq!(next_packet(&mut car), ControlPacket::Suback { id: 1, code: 0x97 });
    assert_eq!(groups(), ["MQTT-cars-other"]);
    cluster.cli("user alter cars --max-groups=2").succeeds();
    eventually("the subscription continues", || groups().contains(&shared));
}

/// promise: teams
#[test]
fn a_gateway_that_was_frozen_delivers_nothing_to_a_user_who_was_deleted_meanwhile() {
    let ([first, second], cluster) = start_cluster();
    let mut car = connect_mqtt_as(&first, "cars", "1");
    let mut stays = connect_mqtt_as(&first, "root", "stays");
    assert_eq!([car.subscribe("cars/1/#", 1), stays.subscribe("cars/1/#", 1)], [1, 1]);
    let mut root = connect_mqtt_as(&second, "root", "sender");
    assert_eq!(publish_reason_code(&mut root, "cars/1/early", 1, false), 0);
    assert_eq!(
        [&mut car, &mut stays].map(|it| it.next_message().unwrap().topic),
        ["cars/1/early"; 2]
    );
    first.freeze();
    cluster.cli("user rm cars --yes").succeeds();
    // Wait for the time within which a revocation must take effect.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(publish_reason_code(&mut root, "cars/1/late", 1, false), 0);
    first.thaw();
    assert!(matches!(car.read(), Some(Packet::V5_0Disconnect(_))));
    assert_eq!(stays.next_message().unwrap().topic, "cars/1/late");
}
