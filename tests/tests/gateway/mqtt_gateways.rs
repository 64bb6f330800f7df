//! MQTT: client ids and wills among several gateways, and what operators do.

use super::clients::{
    connect_amqp, connect_mqtt, disconnect_reason, mqtt_address, open_mqtt, stored_records,
};
use super::{METRICS_FLAG, new_gateway, one_broker, two_brokers};
use crate::gateway::mqtt_sessions::connect_persistent;
use ringmq::{ConnectedClient, Record, TopicSpec};
use ringmq_schema::names::GATEWAY_TOPIC;
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually};
use ringmq_tests::mqtt::packet::{Packet, Qos, SessionExpiryInterval, WillDelayInterval, v5_0};
use ringmq_tests::mqtt::{MqttTestClient, Version};
use std::collections::BTreeSet;
use std::net::TcpStream;

/// With this flag, gateways detect a dead gateway within two seconds.
const FAST_CHECKPOINTS: &str = "--mqtt-checkpoint-interval=400ms";

/// Starts gateways that share their client ids. Until its first heartbeat is stored, a gateway
/// admits clients without telling the others.
fn start_gateways<const N: usize>(site: &Cluster, flags: &[&str]) -> [TestServer; N] {
    let all = std::array::from_fn(|_| new_gateway(site, flags));
    // The first client makes a gateway open the topic.
    for one in &all {
        connect_mqtt(one, &format!("first-{}", one.pid())).disconnect();
    }
    eventually("each gateway has stored a heartbeat", || {
        let records = stored_records(site, GATEWAY_TOPIC);
        let keys = records.iter().flat_map(Record::keys);
        keys.filter(|key| key.starts_with("gateway/")).collect::<BTreeSet<_>>().len() >= N
    });
    all
}

/// Connects a client with a retained will. With a will delay, its session is persistent.
fn connect_with_will(gateway: &ServerProcess, client: &str, delay: u32) -> MqttTestClient {
    let mut device = open_mqtt(gateway);
    let connect = v5_0::Connect::builder().client_id(client).unwrap();
    let will = connect.will_message(format!("state/{client}"), b"gone", Qos::AtLeastOnce, true);
    let will = will.unwrap().will_props(vec![WillDelayInterval::new(delay).unwrap().into()]);
    let expiry = SessionExpiryInterval::new(if delay > 0 { 3_600 } else { 0 }).unwrap();
    device.send(will.props(vec![expiry.into()]).build().unwrap());
    assert!(matches!(device.read(), Some(Packet::V5_0Connack(_))));
    device
}

fn connect_will_subscriber(gateway: &ServerProcess) -> MqttTestClient {
    let mut watcher = connect_mqtt(gateway, "watcher");
    assert_eq!(watcher.subscribe("state/+", 1), 1);
    watcher
}

/// The next message as client id and body, such as `a gone`.
fn next_client_id_and_body(watcher: &mut MqttTestClient) -> String {
    let one = watcher.next_message().unwrap();
    format!("{} {}", &one.topic["state/".len()..], String::from_utf8(one.body).unwrap())
}

/// Asserts that this client's will was not published: it would arrive before a marker on the same
/// MQTT topic.
fn expect_no_will(watcher: &mut MqttTestClient, client: &str) {
    watcher.publish(&format!("state/{client}"), b"mark");
    assert_eq!(next_client_id_and_body(watcher), format!("{client} mark"));
}

fn stop_all(gateways: impl IntoIterator<Item = TestServer>, site: Cluster) {
    gateways.into_iter().for_each(|gateway| gateway.stop());
    site.shut_down();
}

#[test]
fn a_client_id_has_one_connection_among_all_gateways() {
    let site = one_broker();
    let all: [_; 2] = start_gateways(&site, &[]);
    let mut watcher = connect_will_subscriber(&all[0]);
    let mut older = connect_with_will(&all[1], "a", 0);
    for round in 0..12 {
        let mut newer = connect_with_will(&all[usize::from(round % 3 == 0)], "a", 0);
        newer.publish("state/a", b"here");
        assert_eq!(disconnect_reason(older), 0x8e);
        // The will must come first, or a connected device would appear to be offline.
        assert_eq!([(); 2].map(|()| next_client_id_and_body(&mut watcher)), ["a gone", "a here"]);
        older = newer;
    }
    // No will is published for a client that disconnects cleanly and reconnects at once.
    for round in 0..12 {
        older.send(v5_0::Disconnect::builder().build().unwrap());
        // Wait for the close, or the next connection may overtake the DISCONNECT.
        assert!(older.read().is_none());
        older = connect_with_will(&all[round % 2], "a", 0);
    }
    expect_no_will(&mut watcher, "a");
    stop_all(all, site);
}

#[test]
fn no_will_follows_the_messages_of_a_client_that_returned_during_an_outage() {
    let site = one_broker();
    let all: [_; 2] = start_gateways(&site, &["--mqtt-checkpoint-interval=2s"]);
    let mut watcher = connect_will_subscriber(&all[0]);
    for one in &all {
        connect_mqtt(one, "warm").publish_retained("warm", b"x");
    }
    let [same, other, _half_open, lost] =
        ["same", "other", "half-open", "lost"].map(|client| connect_with_will(&all[0], client, 0));
    site.first_broker().kill();
    drop((same, other, lost));
    let returning = [("same", 0), ("other", 1), ("half-open", 1)];
    let mut returned = returning.map(|(client, at)| {
        let mut device = connect_with_will(&all[at], client, 0);
        device.publish_retained_no_wait(&format!("state/{client}"), b"here", Vec::new());
        device
    });
    site.first_broker().start();
    returned.iter_mut().for_each(|device| assert_eq!(device.wait_for_ack(), Some(0)));
    // No will is delayed longer than that of the client that stays offline.
    while next_client_id_and_body(&mut watcher) != "lost gone" {}
    for (client, _) in returning {
        let mut reader = connect_mqtt(&all[1], &format!("of-{client}"));
        assert_eq!(reader.subscribe(&format!("state/{client}"), 1), 1);
        assert_eq!(next_client_id_and_body(&mut reader), format!("{client} here"));
        expect_no_will(&mut reader, client);
    }
    stop_all(all, site);
}

#[test]
fn a_connect_does_not_wait_for_the_offline_broker_of_the_previous_will() {
    let site = two_brokers();
    site.create_topic(TopicSpec::new("mqtt").queues(1).on_broker("b"));
    // The send timeout is longer than the test waits for a CONNACK.
    let all: [_; 2] = start_gateways(&site, &["--mqtt-topics=#=mqtt", "--mqtt-send-timeout=2m"]);
    let older = connect_with_will(&all[0], "a", 0);
    site.broker("b").kill();
    let _newer = connect_with_will(&all[1], "a", 0);
    assert_eq!(disconnect_reason(older), 0x8e);
}

#[test]
fn a_gateway_that_lags_does_not_close_the_newer_connection() {
    let site = one_broker();
    let [ahead, lagging] = start_gateways(&site, &[]);
    lagging.freeze();
    let clients = (0..32).map(|number| format!("client-{number}"));
    let connect = |client: String| {
        let older = connect_with_will(&ahead, &client, 0);
        let mut newer = open_mqtt(&lagging);
        newer.send(v5_0::Connect::builder().client_id(client).unwrap().build().unwrap());
        (older, newer)
    };
    let pairs: Vec<_> = clients.map(connect).collect();
    lagging.thaw();
    for (older, mut newer) in pairs {
        assert!(matches!(newer.read(), Some(Packet::V5_0Connack(_))));
        assert_eq!(disconnect_reason(older), 0x8e);
        newer.disconnect();
    }
    stop_all([ahead, lagging], site);
}

#[test]
fn a_claim_that_is_written_late_does_not_close_the_newer_connection() {
    let site = one_broker();
    let [ahead, lagging] = start_gateways(&site, &[]);
    // Without a will, a client is admitted before its claim on the client id is written.
    let older = connect_mqtt(&lagging, "twin");
    lagging.freeze();
    let mut newer = connect_mqtt(&ahead, "twin");
    eventually("a claim is stored", || {
        let records = stored_records(&site, GATEWAY_TOPIC);
        records.iter().flat_map(Record::keys).any(|key| key.ends_with("/twin"))
    });
    lagging.thaw();
    assert_eq!(disconnect_reason(older), 0x8e);
    newer.publish("state/twin", b"here");
    stop_all([ahead, lagging], site);
}

#[test]
fn a_delayed_will_is_cancelled_when_its_client_reconnects() {
    let site = one_broker();
    let all: [_; 2] = start_gateways(&site, &[]);
    let mut watcher = connect_will_subscriber(&all[0]);
    for gateway in &all {
        drop(connect_with_will(&all[0], "back", 3_600));
        connect_persistent(gateway, Version::V5_0, "back", true).disconnect();
        // The will would be published when the session ends.
        connect_mqtt(gateway, "back").disconnect();
        expect_no_will(&mut watcher, "back");
        drop(connect_with_will(&all[0], "anew", 3_600));
        connect_mqtt(gateway, "anew").disconnect();
        assert_eq!(next_client_id_and_body(&mut watcher), "anew gone");
    }
    drop(connect_with_will(&all[1], "lost", 1));
    assert_eq!(next_client_id_and_body(&mut watcher), "lost gone");
    // The will is retained, as its client requested.
    let mut late = connect_mqtt(&all[1], "late");
    assert_eq!(late.subscribe("state/lost", 1), 1);
    assert_eq!(next_client_id_and_body(&mut late), "lost gone");
    stop_all(all, site);
}

#[test]
fn other_gateways_publish_the_wills_of_one_that_was_killed() {
    let site = one_broker();
    let [killed, stopped, survivor] = start_gateways(&site, &[FAST_CHECKPOINTS]);
    let mut watcher = connect_will_subscriber(&survivor);
    connect_with_will(&killed, "polite", 0).disconnect();
    let notified = connect_with_will(&stopped, "told", 0);
    stopped.stop();
    assert_eq!(disconnect_reason(notified), 0x8b);
    assert_eq!(next_client_id_and_body(&mut watcher), "told gone");
    let lost = [("back", 0), ("lost", 0), ("patient", 1)];
    let _lost = lost.map(|(client, delay)| connect_with_will(&killed, client, delay));
    killed.kill();
    let mut back = connect_with_will(&survivor, "back", 0);
    back.publish("state/back", b"here");
    let received: Vec<_> = (0..4).map(|_| next_client_id_and_body(&mut watcher)).collect();
    let states_of =
        |client| received.iter().filter(|one| one.starts_with(client)).collect::<Vec<_>>();
    assert_eq!(states_of("back"), ["back gone", "back here"]);
    assert_eq!([states_of("lost"), states_of("patient")], [["lost gone"], ["patient gone"]]);
    for client in ["back", "polite", "told"] {
        expect_no_will(&mut watcher, client);
    }
    // With no other gateway left, the wills are published after a restart.
    survivor.kill();
    let again = new_gateway(&site, &[FAST_CHECKPOINTS, METRICS_FLAG]);
    eventually("the will is published", || {
        again.metric("ringmq_gateway_mqtt_messages_in_total") == 1.0
    });
    stop_all([again], site);
}

#[test]
fn after_a_restart_of_their_gateway_only_clients_that_stay_offline_leave_a_will() {
    let site = one_broker();
    let [stopped] = start_gateways(&site, &[]);
    let _devices = ["back", "lost"].map(|client| connect_with_will(&stopped, client, 0));
    stopped.send_sigterm();
    eventually("it has stopped", || stopped.has_exited());
    assert!(!stopped.log().contains("compacted topic"), "{}", stopped.log());
    // This gateway would wait an hour before it published the wills.
    let slow = new_gateway(&site, &["--mqtt-checkpoint-interval=15m"]);
    let mut watcher = connect_will_subscriber(&slow);
    connect_with_will(&slow, "back", 0).disconnect();
    expect_no_will(&mut watcher, "back");
    let quick = new_gateway(&site, &[FAST_CHECKPOINTS]);
    assert_eq!(next_client_id_and_body(&mut watcher), "lost gone");
    expect_no_will(&mut watcher, "back");
    stop_all([slow, quick], site);
}

#[test]
fn after_a_restart_of_its_gateway_a_client_that_returns_with_a_new_id_leaves_no_will() {
    let site = one_broker();
    let [stopped, other] = start_gateways(&site, &["--mqtt-checkpoint-interval=1s"]);
    let _devices = ["", "lost"].map(|client| connect_with_will(&stopped, client, 0));
    let mut watcher = connect_will_subscriber(&other);
    // Reconnect before the shutdown, so that the client is in time even on a slow host.
    let _returned = connect_with_will(&other, "", 0);
    stopped.stop();
    assert_eq!(next_client_id_and_body(&mut watcher), "lost gone");
    expect_no_will(&mut watcher, "");
    stop_all([other], site);
}

#[test]
fn after_a_crash_of_its_gateway_a_client_that_returns_with_a_new_id_leaves_no_will() {
    let site = one_broker();
    let [killed, other] = start_gateways(&site, &["--mqtt-checkpoint-interval=1s"]);
    let _devices = ["", "lost"].map(|client| connect_with_will(&killed, client, 0));
    let mut watcher = connect_will_subscriber(&other);
    killed.kill();
    let _returned = connect_with_will(&other, "", 0);
    assert_eq!(next_client_id_and_body(&mut watcher), "lost gone");
    expect_no_will(&mut watcher, "");
    stop_all([other], site);
}

#[test]
fn a_rejected_connect_cancels_no_will() {
    let site = one_broker();
    let [first, second] =
        &start_gateways(&site, &["--mqtt-checkpoint-interval=1s", "--mqtt-send-timeout=2s"]);
    let mut watcher = connect_will_subscriber(first);
    let lost = [("same", first), ("other", second)]
        .map(|(client, next)| (connect_with_will(first, client, 1), client, next));
    site.first_broker().kill();
    std::thread::scope(|scope| {
        for (device, client, gateway) in lost {
            drop(device);
            scope.spawn(move || {
                assert_eq!(open_mqtt(gateway).connect_finds_session(client, false), None)
            });
        }
    });
    site.first_broker().start();
    let mut wills = BTreeSet::from(["same gone", "other gone"]);
    while !wills.is_empty() {
        wills.remove(&*next_client_id_and_body(&mut watcher));
    }
}

#[test]
fn a_gateway_that_was_frozen_publishes_no_will_of_a_client_that_has_moved() {
    let site = one_broker();
    let [frozen, other] = start_gateways(&site, &[METRICS_FLAG]);
    let mut watcher = connect_will_subscriber(&other);
    let older = connect_with_will(&frozen, "a", 0);
    frozen.freeze();
    drop(older);
    let mut newer = connect_with_will(&other, "a", 0);
    newer.publish("state/a", b"here");
    assert_eq!([(); 2].map(|()| next_client_id_and_body(&mut watcher)), ["a gone", "a here"]);
    frozen.thaw();
    eventually("it notices", || frozen.metric("ringmq_gateway_connections") == 0.0);
    frozen.stop();
    expect_no_will(&mut watcher, "a");
    newer.publish("state/a", b"still here");
    stop_all([other], site);
}

#[test]
fn a_stopping_gateway_accepts_no_new_clients_and_disconnects_the_others() {
    let site = one_broker();
    let one = new_gateway(&site, &[]);
    let at = mqtt_address(&one);
    let connect = |number| MqttTestClient::connect(at, Version::V5_0, &format!("device-{number}"));
    let mut devices: Vec<_> = (0..250).map(connect).collect();
    one.send_sigterm();
    assert_eq!(disconnect_reason(devices.remove(0)), 0x8b);
    eventually("the port is closed", || TcpStream::connect(at).is_err());
    devices.into_iter().for_each(|device| assert_eq!(disconnect_reason(device), 0x8b));
    eventually("it has stopped", || one.has_exited());
    site.shut_down();
}

#[test]
fn operators_see_clients_of_mqtt_and_jms() {
    let site = one_broker();
    let one = new_gateway(&site, &["--listed-max=2"]);
    let expect = |expected: &[&str]| {
        let line = |client: ConnectedClient| {
            let filters = client.subscriptions.into_iter();
            let filters =
                filters.map(|one| format!(" {:?} {} {}", one.group, one.topic, one.filter));
            let id = client.id.unwrap();
            let language = client.language.unwrap();
            format!("{id} {language} {}{}", client.version.unwrap(), filters.collect::<String>())
        };
        eventually(&format!("{expected:?}"), || {
            let all = site.run(async |client| client.admin().clients().await.unwrap());
            let foreign = all.into_iter().filter(|client| client.through.is_some());
            foreign.map(line).collect::<Vec<_>>() == expected
        });
    };
    let mut lamp = MqttTestClient::connect(mqtt_address(&one), Version::V3_1_1, "lamp");
    assert_eq!(lamp.subscribe("lamps/#", 1), 1);
    let mut shop = connect_amqp(&one, "shop");
    shop.attach_receiver("orders", 1);
    // A client beyond `listed_max` is served, but not listed.
    connect_mqtt(&one, "third").publish("a", b"");
    let shop_line = "shop@127.0.0.1 amqp 1.0 Some(\"orders\") orders *";
    expect(&["lamp@127.0.0.1 mqtt 3.1.1 None mqtt lamps/#", shop_line]);
    lamp.disconnect();
    expect(&[shop_line]);
    shop.close();
    stop_all([one], site);
}

#[test]
fn a_gateway_that_starts_while_a_broker_is_offline_loses_no_session_or_retained_message() {
    let site = two_brokers();
    let first = new_gateway(&site, &[]);
    let mut device = connect_persistent(&first, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp", 1), 1);
    device.disconnect();
    connect_mqtt(&first, "service").publish_retained("lamp", b"on");
    first.stop();
    site.broker("a").kill();
    site.wait_for_registrations();
    let second = new_gateway(&site, &["--mqtt-send-timeout=1s"]);
    for _ in 0..2 {
        let mut device = open_mqtt(&second);
        assert_eq!(device.connect_finds_session("device", false), None, "it is refused");
    }
    let mut late = connect_mqtt(&second, "late");
    assert_eq!(late.subscribe("lamp", 1), 1);
    site.broker("a").start();
    assert_eq!(late.next_message().unwrap().body, b"on");
    let mut device = open_mqtt(&second);
    eventually("the session goes on", || {
        device = open_mqtt(&second);
        device
            .connect_finds_session("device", false)
            .inspect(|is_present| assert!(is_present))
            .is_some()
    });
    assert_eq!(device.next_message().unwrap().body, b"on");
}

#[test]
fn a_session_that_resumes_while_a_broker_is_offline_gets_its_messages_later() {
    let site = two_brokers();
    let client = site.client();
    site.create_topic(TopicSpec::new("mqtt").queues(2));
    let gateway = new_gateway(&site, &[]);
    let mut device = connect_persistent(&gateway, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    device.disconnect();
    // Each queue gets more messages than one read of the log returns.
    let mut names: BTreeSet<_> = (0..1600).map(|number| format!("lamp/{number}")).collect();
    let mut service = connect_mqtt(&gateway, "service");
    for some in Vec::from_iter(&names).chunks(50) {
        some.iter().for_each(|name| service.publish_without_waiting(name, 1, b"on"));
        some.iter().for_each(|_| assert_eq!(service.wait_for_ack(), Some(0)));
    }
    let published = std::time::Instant::now();
    site.broker("b").kill();
    site.wait_for_registrations();
    // On a broker that it reaches later, a gateway's reader begins one second before its own start
    // time. The messages must be older than that.
    eventually("no new reader brings them", || published.elapsed().as_secs() >= 2);
    // A resent QoS 2 message is stored only if no broker has it, so the lookup must fail while one
    // is offline.
    for topic in [Some("mqtt"), None] {
        let found = site.block_on(client.admin().message(topic, ringmq::MessageId::of("x")));
        assert_eq!(found.unwrap_err().kind(), ringmq::ErrorKind::Unreachable);
    }
    let mut device = connect_persistent(&gateway, Version::V5_0, "device", true);
    names.remove(&device.next_message().unwrap().topic);
    site.broker("b").start();
    while !names.is_empty() {
        names.remove(&device.next_message().unwrap().topic);
    }
}

#[test]
fn sessions_and_retained_messages_stay_in_place_while_brokers_are_drained() {
    let site = two_brokers();
    let client = site.client();
    let first = new_gateway(&site, &[]);
    let mut device = connect_persistent(&first, Version::V5_0, "device", false);
    (0..20).for_each(|number| device.publish_retained(&format!("lamp/{number}"), b"on"));
    for (broker, deleted) in [("a", 0..9), ("b", 9..19)] {
        site.block_on(client.admin().drain(broker)).unwrap();
        device.disconnect();
        device = connect_persistent(&first, Version::V5_0, "device", true);
        for number in deleted {
            // The gateway may not know yet that the other broker accepts messages again.
            eventually("it is deleted", || {
                device.publish_retained_no_wait(&format!("lamp/{number}"), b"", Vec::new());
                device.wait_for_ack() == Some(0)
            });
        }
        site.block_on(client.admin().undrain(broker)).unwrap();
    }
    first.stop();
    for topic in ["RMQ_SYS_MQTT_RETAINED", "RMQ_SYS_MQTT_SESSION", "RMQ_SYS_GATEWAY"] {
        let queues = site.block_on(client.admin().topic_stats(topic)).unwrap();
        let brokers: BTreeSet<_> = queues.iter().map(|stat| &*stat.queue.broker).collect();
        assert_eq!(brokers, BTreeSet::from(["a"]), "{topic}");
    }
    let second = new_gateway(&site, &[]);
    let mut device = connect_persistent(&second, Version::V5_0, "device", true);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    assert_eq!(device.next_message().unwrap().topic, "lamp/19");
    second.stop();
}
