//! ACL rules for MQTT topics: devices that share a topic cannot read or write each other's messages.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::signatures::guarded_gateway;
use crate::access::teams::{connect, start};
use crate::access::users::{Guarded, password};
use ringmq::{ErrorKind, Message};
use ringmq_tests::amqp::Amqp;
use ringmq_tests::mqtt::packet::{Packet, SubOpts};
use ringmq_tests::mqtt::{Control, Mqtt, Socket, Version};
use ringmq_tests::server::Process;
use ringmq_tests::wait::{PATIENCE, eventually};

const DENIED: u8 = 0x87;

fn device(gateway: &Process, user: &str, id: &str) -> Mqtt {
    let mut client = Mqtt::open(gateway.value("mqtt").parse().unwrap(), Version::V5_0);
    assert_eq!(client.greet(id, Some((user, &password(user)))), 0);
    client
}

fn publishes(client: &mut Mqtt, topic: &str, qos: u8, retain: bool) -> u8 {
    client.begin(topic, qos, retain, topic.as_bytes(), Vec::new());
    client.acknowledged().unwrap()
}

fn next(socket: &mut Socket) -> Control {
    let mut packets = Vec::new();
    eventually("a packet comes", || {
        packets = socket.poll(PATIENCE).unwrap();
        !packets.is_empty()
    });
    packets.remove(0)
}

/// Two gateways, and the user `cars` with one rule.
fn fleet() -> ([Process; 2], Vec<Process>, Guarded) {
    let (brokers, cluster) = start(&["a"]);
    cluster.ok(&["topic", "create", "mqtt", "--queues=1"]);
    assert_eq!(cluster.create_user("root", "cars", &[]).0, Some(0));
    cluster.ok(&["acl", "create", "cars", "--allow=all", "--mqtt-topic=${username}/${clientid}/#"]);
    ([guarded_gateway(&cluster, &[]), guarded_gateway(&cluster, &[])], brokers, cluster)
}

/// promise: teams
#[test]
fn a_device_has_only_its_own_mqtt_topics_by_any_protocol() {
    let ([first, second], _brokers, cluster) = fleet();
    let (mut one, mut two) = (device(&first, "cars", "1"), device(&second, "cars", "2"));
    let mut root = device(&second, "root", "all");
    assert_eq!(root.subscribe("#", 1), 1);
    assert_eq!(publishes(&mut two, "cars/2/place", 1, true), 0);
    for filter in ["#", "cars/#", "cars/+/place", "cars/2/place", "+/1/#", "$share/g/cars/2/#"] {
        assert_eq!(one.subscribe(filter, 1), DENIED, "{filter}");
    }
    assert_eq!(one.subscribe("cars/1/+", 1), 1);
    for (qos, retain) in [(1, false), (2, false), (1, true)] {
        assert_eq!(publishes(&mut one, "cars/2/place", qos, retain), DENIED);
    }
    one.begin_publish("cars/2/place", 0, b"forged");
    assert_eq!(publishes(&mut one, "cars/1/place", 2, false), 0);
    assert_eq!(one.arrived().unwrap().name, "cars/1/place");
    assert_eq!([(); 2].map(|()| root.arrived().unwrap().name), ["cars/2/place", "cars/1/place"]);
    for id in ["+", "#", "2/place"] {
        let mut sly = device(&first, "cars", id);
        assert_eq!(sly.subscribe(&format!("cars/{id}"), 1), DENIED, "{id}");
    }

    // The brokers have stored its messages, and must not remember that for its other clients.
    cluster.site.runtime().block_on(async {
        let client = connect(&cluster, "cars").await;
        let sent =
            async { client.producer("p").build().await?.send(Message::new("mqtt", "x")).await };
        assert_eq!(sent.await.unwrap_err().kind(), ErrorKind::Denied);
    });
    let mut amqp =
        Amqp::login(first.value("amqp").parse().unwrap(), "cars", &password("cars")).unwrap();
    let link = amqp.try_producer(Some("mqtt"));
    let outcome = link.map(|link| amqp.send_in_group(link, "x", "g"));
    assert!(format!("{outcome:?}").contains("may not publish"), "{outcome:?}");
}

#[test]
fn a_deny_rule_of_either_kind_overrides_and_ends_subscriptions() {
    let ([first, second], _brokers, cluster) = fleet();
    cluster.ok(&["acl", "create", "alpha", "--allow=publish,subscribe", "--topic=mqtt"]);
    let mut wide = device(&first, "alpha", "a");
    assert_eq!(wide.subscribe("#", 1), 1);
    cluster.ok(&["acl", "create", "alpha", "--deny=all", "--mqtt-topic=cars/+/secret"]);
    assert!(matches!(wide.read(), Some(Packet::V5_0Disconnect(_))));
    let mut narrow = device(&first, "alpha", "a");
    assert_eq!([narrow.subscribe("cars/1/+", 1), narrow.subscribe("cars/+/place", 1)], [DENIED, 1]);
    assert_eq!(publishes(&mut narrow, "cars/1/secret", 1, false), DENIED);

    let mut car = device(&second, "cars", "1");
    assert_eq!(publishes(&mut car, "cars/1/place", 1, false), 0);
    assert_eq!(narrow.arrived().unwrap().name, "cars/1/place");
    cluster.ok(&["acl", "create", "cars", "--deny=all", "--topic=mqtt"]);
    assert_eq!(publishes(&mut car, "cars/1/place", 1, false), DENIED);
    // A subscription that the gateway accepts just before it learns of the rule ends with a DISCONNECT.
    eventually("it may not subscribe", || {
        publishes(&mut device(&second, "cars", "2"), "cars/2/a", 1, false) == DENIED
            && device(&second, "cars", "3").try_subscribe("cars/3/a", SubOpts::new()) == Ok(DENIED)
    });

    for (rule, why) in [
        (["--allow=publish", "--mqtt-topic=cars/%c"], "${clientid}"),
        (["--allow=create", "--mqtt-topic=cars/#"], "only publish and subscribe"),
    ] {
        let (code, _, error) =
            cluster.run("root", &[&["acl", "create", "cars"][..], &rule].concat());
        assert!(code != Some(0) && error.contains(why), "{error}");
    }
}

/// promise: bounded
#[test]
fn shared_subscriptions_count_against_the_limit_on_groups() {
    let ([first, second], _brokers, cluster) = fleet();
    cluster.ok(&["acl", "create", "cars", "--allow=subscribe", "--group=MQTT-cars-*"]);
    cluster.ok(&["user", "alter", "cars", "--max-groups=1"]);
    assert_eq!(device(&first, "cars", "1").subscribe("$share/cars/cars/1/a", 0), 0);
    let mut again = device(&second, "cars", "1");
    assert_eq!(again.subscribe("$share/cars/cars/1/b", 1), 0x97);
    assert_eq!(again.subscribe("$share/cars/cars/1/a", 1), 1);
    assert_eq!(device(&second, "root", "all").subscribe("$share/other/cars/#", 1), 1);
    cluster.site.runtime().block_on(async {
        let spec = ringmq::GroupSpec::new("MQTT-cars-own").max_attempts(1);
        let created = connect(&cluster, "cars").await.admin().create_group(spec).await;
        assert_eq!(
            created.unwrap_err().kind(),
            ErrorKind::Denied,
            "its other clients choose no settings"
        );
    });
}

#[test]
fn a_resumed_session_keeps_its_subscription_but_creates_no_group_beyond_the_limit() {
    let ([first, second], _brokers, cluster) = fleet();
    cluster.ok(&["acl", "create", "cars", "--allow=subscribe", "--group=MQTT-cars-*"]);
    cluster.ok(&["user", "alter", "cars", "--max-groups=1"]);
    let session = |gateway: &Process, is_present| {
        let address = gateway.value("mqtt").parse().unwrap();
        let mut socket =
            Socket::connect(address, Version::V5_0, "1", ("cars", &password("cars"))).unwrap();
        assert_eq!(next(&mut socket), Control::Connack { code: 0, is_present });
        socket
    };
    let mut car = session(&first, false);
    let subscribe = Control::Subscribe { id: 1, filter: "$share/cars/cars/1/a".to_owned(), qos: 1 };
    car.send(&subscribe);
    assert_eq!(next(&mut car), Control::Suback { id: 1, code: 1 });
    car.send(&Control::Disconnect { code: 0 });
    eventually("the gateway closes the connection", || car.poll(PATIENCE).is_none());
    drop(first);

    let runtime = cluster.site.runtime();
    let admin = runtime.block_on(connect(&cluster, "root")).admin();
    let groups = || -> Vec<String> {
        runtime.block_on(admin.group_settings("MQTT-cars-")).unwrap().into_keys().collect()
    };
    let [shared] = groups().try_into().unwrap();
    eventually("it is deleted", || runtime.block_on(admin.delete_group(&shared)).is_ok());
    cluster.ok(&["group", "create", "MQTT-cars-other"]);
    let mut car = session(&second, true);
    // Many clients subscribe again after every CONNECT.
    car.send(&subscribe);
    assert_eq!(next(&mut car), Control::Suback { id: 1, code: 0x97 });
    assert_eq!(groups(), ["MQTT-cars-other"]);
    cluster.ok(&["user", "alter", "cars", "--max-groups=2"]);
    eventually("the subscription continues", || groups().contains(&shared));
}

/// promise: teams
#[test]
fn a_gateway_that_was_frozen_delivers_nothing_to_a_user_who_was_deleted_meanwhile() {
    let ([first, second], _brokers, cluster) = fleet();
    let (mut car, mut stays) = (device(&first, "cars", "1"), device(&first, "root", "stays"));
    assert_eq!([car.subscribe("cars/1/#", 1), stays.subscribe("cars/1/#", 1)], [1, 1]);
    let mut root = device(&second, "root", "sender");
    assert_eq!(publishes(&mut root, "cars/1/early", 1, false), 0);
    assert_eq!([&mut car, &mut stays].map(|it| it.arrived().unwrap().name), ["cars/1/early"; 2]);
    first.freeze();
    cluster.ok(&["user", "rm", "cars"]);
    // The time within which access must end.
    std::thread::sleep(std::time::Duration::from_secs(2));
    assert_eq!(publishes(&mut root, "cars/1/late", 1, false), 0);
    first.thaw();
    assert!(matches!(car.read(), Some(Packet::V5_0Disconnect(_))));
    assert_eq!(stays.arrived().unwrap().name, "cars/1/late");
}
