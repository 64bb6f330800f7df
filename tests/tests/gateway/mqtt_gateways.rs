//! `docs/internals/guarantees.md`, "MQTT": client ids and wills among several gateways, and what operators do.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::gateway::mqtt_sessions::{address, resumed, site};
use ringmq::{ConnectedClient, Record, TopicSpec};
use ringmq_schema::names::GATEWAY_TOPIC;
use ringmq_tests::amqp::Amqp;
use ringmq_tests::mqtt::packet::{Packet, Qos, SessionExpiryInterval, WillDelayInterval, v5_0};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::Process;
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::wait::{eventually, until};
use std::collections::BTreeSet;
use std::net::TcpStream;

/// Gateways find a dead one within two seconds.
const QUICK: &str = "--mqtt-checkpoint-interval=400ms";

/// Gateways that share their client ids. Until its first heartbeat is stored, a gateway admits clients
/// without telling the others.
fn gateways<const N: usize>(site: &Site, flags: &[&str]) -> [Process; N] {
    let all = std::array::from_fn(|_| gateway(&site.namesrv(), flags));
    // The first client makes a gateway open the topic.
    for one in &all {
        Mqtt::connect(address(one), Version::V5_0, &format!("first-{}", one.pid())).leave();
    }
    site.run(async |client| {
        wait_for_topic(&client, GATEWAY_TOPIC).await;
        until("each gateway has stored a heartbeat", async || {
            let records = read_topic(&client, GATEWAY_TOPIC).await;
            let keys = records.values().flatten().flat_map(Record::keys);
            keys.filter(|key| key.starts_with("gateway/")).collect::<BTreeSet<_>>().len() >= N
        })
        .await;
    });
    all
}

/// A client with a retained will. With a delay, its session lasts.
fn device(gateway: &Process, client: &str, delay: u32) -> Mqtt {
    let mut device = Mqtt::open(address(gateway), Version::V5_0);
    let connect = v5_0::Connect::builder().client_id(client).unwrap();
    let will = connect.will_message(format!("state/{client}"), b"gone", Qos::AtLeastOnce, true);
    let will = will.unwrap().will_props(vec![WillDelayInterval::new(delay).unwrap().into()]);
    let expiry = SessionExpiryInterval::new(if delay > 0 { 3_600 } else { 0 }).unwrap();
    device.send(will.props(vec![expiry.into()]).build().unwrap());
    assert!(matches!(device.read(), Some(Packet::V5_0Connack(_))));
    device
}

fn watcher(gateway: &Process) -> Mqtt {
    let mut watcher = Mqtt::connect(address(gateway), Version::V5_0, "watcher");
    assert_eq!(watcher.subscribe("state/+", 1), 1);
    watcher
}

/// The next message, as in `a gone`.
fn next(watcher: &mut Mqtt) -> String {
    let one = watcher.arrived().unwrap();
    format!("{} {}", &one.name["state/".len()..], String::from_utf8(one.body).unwrap())
}

/// No will of this client came: it would be before a message with the same name.
fn expect_no_will(watcher: &mut Mqtt, client: &str) {
    watcher.publish(&format!("state/{client}"), b"mark");
    assert_eq!(next(watcher), format!("{client} mark"));
}

fn reason(mut mqtt: Mqtt) -> u8 {
    let Some(Packet::V5_0Disconnect(end)) = mqtt.read() else { panic!("a DISCONNECT") };
    end.reason_code().unwrap() as u8
}

fn end(gateways: impl IntoIterator<Item = Process>, site: Site) {
    gateways.into_iter().for_each(|gateway| assert_eq!(gateway.terminate(), Some(0)));
    site.end();
}

#[test]
fn a_client_id_has_one_connection_among_all_gateways() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let all: [_; 2] = gateways(&site, &[]);
    let mut watcher = watcher(&all[0]);
    let mut older = device(&all[1], "a", 0);
    for round in 0..12 {
        let mut newer = device(&all[usize::from(round % 3 == 0)], "a", 0);
        newer.publish("state/a", b"here");
        assert_eq!(reason(older), 0x8e);
        // In this order, or a device that is connected would seem to be gone.
        assert_eq!([next(&mut watcher), next(&mut watcher)], ["a gone", "a here"]);
        older = newer;
    }
    // Nobody hears of a client that takes leave and returns at once.
    for round in 0..12 {
        older.send(v5_0::Disconnect::builder().build().unwrap());
        // Otherwise the next connection may overtake the packet.
        assert!(older.read().is_none());
        older = device(&all[round % 2], "a", 0);
    }
    expect_no_will(&mut watcher, "a");
    end(all, site);
}

#[test]
fn no_will_follows_the_messages_of_a_client_that_returned_during_an_outage() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder).keeping_ports();
    let all: [_; 2] = gateways(&site, &["--mqtt-checkpoint-interval=2s"]);
    let mut watcher = watcher(&all[0]);
    for one in &all {
        Mqtt::connect(address(one), Version::V5_0, "warm").retain("warm", b"x");
    }
    let [same, other, _half_open, lost] =
        ["same", "other", "half-open", "lost"].map(|client| device(&all[0], client, 0));
    site.kill(0);
    drop((same, other, lost));
    let returning = [("same", 0), ("other", 1), ("half-open", 1)];
    let mut returned = returning.map(|(client, at)| {
        let mut device = device(&all[at], client, 0);
        device.begin_retained(&format!("state/{client}"), b"here", Vec::new());
        device
    });
    site.restart(0);
    returned.iter_mut().for_each(|device| assert_eq!(device.acknowledged(), Some(0)));
    // The will of the client that stays offline waits as long as any.
    while next(&mut watcher) != "lost gone" {}
    for (client, _) in returning {
        let mut reader = Mqtt::connect(address(&all[1]), Version::V5_0, &format!("of-{client}"));
        assert_eq!(reader.subscribe(&format!("state/{client}"), 1), 1);
        assert_eq!(next(&mut reader), format!("{client} here"));
        expect_no_will(&mut reader, client);
    }
    end(all, site);
}

#[test]
fn a_connect_does_not_wait_for_the_offline_broker_of_the_previous_will() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let spec = TopicSpec::new("mqtt").queues(1).on_broker("b");
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    // Longer than a test waits for a CONNACK.
    let all: [_; 2] = gateways(&site, &["--mqtt-topics=#=mqtt", "--mqtt-send-timeout=2m"]);
    let older = device(&all[0], "a", 0);
    site.kill(1);
    let _newer = device(&all[1], "a", 0);
    assert_eq!(reason(older), 0x8e);
}

#[test]
fn a_gateway_that_lags_does_not_close_the_newer_connection() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [ahead, lagging] = gateways(&site, &[]);
    lagging.freeze();
    let clients = (0..32).map(|number| format!("client-{number}"));
    let connect = |client: String| {
        let older = device(&ahead, &client, 0);
        let mut newer = Mqtt::open(address(&lagging), Version::V5_0);
        newer.send(v5_0::Connect::builder().client_id(client).unwrap().build().unwrap());
        (older, newer)
    };
    let pairs: Vec<_> = clients.map(connect).collect();
    lagging.thaw();
    for (older, mut newer) in pairs {
        assert!(matches!(newer.read(), Some(Packet::V5_0Connack(_))));
        assert_eq!(reason(older), 0x8e);
        newer.leave();
    }
    end([ahead, lagging], site);
}

#[test]
fn a_claim_that_is_written_late_does_not_close_the_newer_connection() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [ahead, lagging] = gateways(&site, &[]);
    // Without a will, a client is let in before its claim is written.
    let older = Mqtt::connect(address(&lagging), Version::V5_0, "twin");
    lagging.freeze();
    let mut newer = Mqtt::connect(address(&ahead), Version::V5_0, "twin");
    site.run(async |client| {
        until("a claim is stored", async || {
            let records = read_topic(&client, GATEWAY_TOPIC).await;
            records.values().flatten().flat_map(Record::keys).any(|key| key.ends_with("/twin"))
        })
        .await;
    });
    lagging.thaw();
    assert_eq!(reason(older), 0x8e);
    newer.publish("state/twin", b"here");
    end([ahead, lagging], site);
}

#[test]
fn a_will_waits_and_is_taken_back_when_its_client_returns() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let all: [_; 2] = gateways(&site, &[]);
    let mut watcher = watcher(&all[0]);
    for gateway in &all {
        drop(device(&all[0], "back", 3_600));
        resumed(gateway, Version::V5_0, "back", true).leave();
        // The will would be published when the session ends.
        Mqtt::connect(address(gateway), Version::V5_0, "back").leave();
        expect_no_will(&mut watcher, "back");
        drop(device(&all[0], "anew", 3_600));
        Mqtt::connect(address(gateway), Version::V5_0, "anew").leave();
        assert_eq!(next(&mut watcher), "anew gone");
    }
    drop(device(&all[1], "lost", 1));
    assert_eq!(next(&mut watcher), "lost gone");
    // It is kept, as its client wanted.
    let mut late = Mqtt::connect(address(&all[1]), Version::V5_0, "late");
    assert_eq!(late.subscribe("state/lost", 1), 1);
    assert_eq!(next(&mut late), "lost gone");
    end(all, site);
}

#[test]
fn other_gateways_publish_the_wills_of_one_that_was_killed() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [killed, stopped, left] = gateways(&site, &[QUICK]);
    let mut watcher = watcher(&left);
    device(&killed, "polite", 0).leave();
    let told = device(&stopped, "told", 0);
    assert_eq!(stopped.terminate(), Some(0));
    assert_eq!(reason(told), 0x8b);
    assert_eq!(next(&mut watcher), "told gone");
    let lost = [("back", 0), ("lost", 0), ("patient", 1)];
    let _lost = lost.map(|(client, delay)| device(&killed, client, delay));
    killed.kill();
    let mut back = device(&left, "back", 0);
    back.publish("state/back", b"here");
    let came: Vec<_> = (0..4).map(|_| next(&mut watcher)).collect();
    let of = |client| came.iter().filter(|one| one.starts_with(client)).collect::<Vec<_>>();
    assert_eq!(of("back"), ["back gone", "back here"]);
    assert_eq!([of("lost"), of("patient")], [["lost gone"], ["patient gone"]]);
    for client in ["back", "polite", "told"] {
        expect_no_will(&mut watcher, client);
    }
    // A single gateway does it when it starts again.
    left.kill();
    let again = gateway(&site.namesrv(), &[QUICK, "--http-listen=127.0.0.1:0"]);
    eventually("the will is published", || {
        again.metric("ringmq_gateway_mqtt_messages_in_total") == 1.0
    });
    end([again], site);
}

#[test]
fn after_a_restart_of_their_gateway_only_clients_that_stay_offline_leave_a_will() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [mut stopped] = gateways(&site, &[]);
    let _devices = ["back", "lost"].map(|client| device(&stopped, client, 0));
    stopped.ask_to_stop();
    eventually("it has stopped", || stopped.has_left());
    assert!(!stopped.log().contains("compacted topic"), "{}", stopped.log());
    // This one would wait for an hour.
    let patient = gateway(&site.namesrv(), &["--mqtt-checkpoint-interval=15m"]);
    let mut watcher = watcher(&patient);
    device(&patient, "back", 0).leave();
    expect_no_will(&mut watcher, "back");
    let quick = gateway(&site.namesrv(), &[QUICK]);
    assert_eq!(next(&mut watcher), "lost gone");
    expect_no_will(&mut watcher, "back");
    end([patient, quick], site);
}

#[test]
fn after_a_restart_of_its_gateway_a_client_that_returns_with_a_new_id_leaves_no_will() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [stopped, other] = gateways(&site, &["--mqtt-checkpoint-interval=1s"]);
    let _devices = ["", "lost"].map(|client| device(&stopped, client, 0));
    let mut watcher = watcher(&other);
    // Before the shutdown, so that a slow host cannot make it late.
    let _returned = device(&other, "", 0);
    assert_eq!(stopped.terminate(), Some(0));
    assert_eq!(next(&mut watcher), "lost gone");
    expect_no_will(&mut watcher, "");
    end([other], site);
}

#[test]
fn after_a_crash_of_its_gateway_a_client_that_returns_with_a_new_id_leaves_no_will() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [killed, other] = gateways(&site, &["--mqtt-checkpoint-interval=1s"]);
    let _devices = ["", "lost"].map(|client| device(&killed, client, 0));
    let mut watcher = watcher(&other);
    killed.kill();
    let _returned = device(&other, "", 0);
    assert_eq!(next(&mut watcher), "lost gone");
    expect_no_will(&mut watcher, "");
    end([other], site);
}

#[test]
fn a_refused_connect_cancels_no_will() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder).keeping_ports();
    let [first, second] =
        &gateways(&site, &["--mqtt-checkpoint-interval=1s", "--mqtt-send-timeout=2s"]);
    let mut watcher = watcher(first);
    let lost = [("same", first), ("other", second)]
        .map(|(client, next)| (device(first, client, 1), client, next));
    site.kill(0);
    std::thread::scope(|scope| {
        for (device, client, gateway) in lost {
            drop(device);
            let address = address(gateway);
            scope.spawn(move || {
                assert_eq!(Mqtt::open(address, Version::V5_0).resume(client, false), None)
            });
        }
    });
    site.restart(0);
    let mut wills = BTreeSet::from(["same gone", "other gone"]);
    while !wills.is_empty() {
        wills.remove(&*next(&mut watcher));
    }
}

#[test]
fn a_gateway_that_was_frozen_publishes_no_will_of_a_client_that_has_moved() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let [frozen, other] = gateways(&site, &["--http-listen=127.0.0.1:0"]);
    let mut watcher = watcher(&other);
    let older = device(&frozen, "a", 0);
    frozen.freeze();
    drop(older);
    let mut newer = device(&other, "a", 0);
    newer.publish("state/a", b"here");
    assert_eq!([next(&mut watcher), next(&mut watcher)], ["a gone", "a here"]);
    frozen.thaw();
    eventually("it notices", || frozen.metric("ringmq_gateway_connections") == 0.0);
    assert_eq!(frozen.terminate(), Some(0));
    expect_no_will(&mut watcher, "a");
    newer.publish("state/a", b"still here");
    end([other], site);
}

#[test]
fn a_gateway_that_stops_takes_no_new_clients_and_sends_the_others_away() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let mut one = gateway(&site.namesrv(), &[]);
    let at = address(&one);
    let connect = |number| Mqtt::connect(at, Version::V5_0, &format!("device-{number}"));
    let mut devices: Vec<_> = (0..250).map(connect).collect();
    one.ask_to_stop();
    assert_eq!(reason(devices.remove(0)), 0x8b);
    eventually("the port is closed", || TcpStream::connect(at).is_err());
    devices.into_iter().for_each(|device| assert_eq!(reason(device), 0x8b));
    eventually("it has stopped", || one.has_left());
    site.end();
}

#[test]
fn operators_see_clients_of_mqtt_and_jms() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let one = gateway(&site.namesrv(), &["--listed-max=2"]);
    let expect = |wanted: &[&str]| {
        let line = |client: ConnectedClient| {
            let filters = client.subscriptions.into_iter();
            let filters =
                filters.map(|one| format!(" {:?} {} {}", one.group, one.topic, one.filter));
            let (id, language) = (client.id.unwrap(), client.language.unwrap());
            format!("{id} {language} {}{}", client.version.unwrap(), filters.collect::<String>())
        };
        eventually(&format!("{wanted:?}"), || {
            let all = site.run(async |client| client.admin().clients().await.unwrap());
            let foreign = all.into_iter().filter(|client| client.through.is_some());
            foreign.map(line).collect::<Vec<_>>() == wanted
        });
    };
    let mut lamp = Mqtt::connect(address(&one), Version::V3_1_1, "lamp");
    assert_eq!(lamp.subscribe("lamps/#", 1), 1);
    let mut shop = Amqp::connect(one.value("amqp").parse().unwrap(), "shop");
    shop.consumer("orders", 1);
    // It is served, and not listed.
    Mqtt::connect(address(&one), Version::V5_0, "third").publish("a", b"");
    let of_shop = "shop@127.0.0.1 amqp 1.0 Some(\"orders\") orders *";
    expect(&["lamp@127.0.0.1 mqtt 3.1.1 None mqtt lamps/#", of_shop]);
    lamp.leave();
    expect(&[of_shop]);
    shop.close();
    end([one], site);
}

pub(crate) fn two_brokers(folder: &tempfile::TempDir) -> Site {
    Site::of(folder.path(), &["a", "b"], &["--auto-create-topics", "true"])
}

#[test]
fn a_gateway_that_starts_while_a_broker_is_away_loses_no_session_and_no_retained_message() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let runtime = Runtime::new();
    let client = runtime.block_on(site.client());
    let first = gateway(&site.namesrv(), &[]);
    let mut device = resumed(&first, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp", 1), 1);
    device.leave();
    Mqtt::connect(address(&first), Version::V5_0, "service").retain("lamp", b"on");
    assert_eq!(first.terminate(), Some(0));
    site.kill(0);
    eventually("it is away", || runtime.block_on(client.admin().brokers()).unwrap().len() == 1);
    let second = gateway(&site.namesrv(), &["--mqtt-send-timeout=1s"]);
    for _ in 0..2 {
        let mut device = Mqtt::open(address(&second), Version::V5_0);
        assert_eq!(device.resume("device", false), None, "it is refused");
    }
    let mut late = Mqtt::connect(address(&second), Version::V5_0, "late");
    assert_eq!(late.subscribe("lamp", 1), 1);
    site.start(0);
    assert_eq!(late.arrived().unwrap().body, b"on");
    let mut device = Mqtt::open(address(&second), Version::V5_0);
    eventually("the session goes on", || {
        device = Mqtt::open(address(&second), Version::V5_0);
        device.resume("device", false).inspect(|is_present| assert!(is_present)).is_some()
    });
    assert_eq!(device.arrived().unwrap().body, b"on");
}

#[test]
fn a_session_that_resumes_while_a_broker_is_offline_gets_its_messages_later() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = two_brokers(&folder);
    let runtime = Runtime::new();
    let client = runtime.block_on(site.client());
    runtime.block_on(client.admin().create_topic(TopicSpec::new("mqtt").queues(2))).unwrap();
    let gateway = gateway(&site.namesrv(), &[]);
    let mut device = resumed(&gateway, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    device.leave();
    // More in each queue than one read of the log brings.
    let mut names: BTreeSet<_> = (0..1600).map(|number| format!("lamp/{number}")).collect();
    let mut service = Mqtt::connect(address(&gateway), Version::V5_0, "service");
    for some in Vec::from_iter(&names).chunks(50) {
        some.iter().for_each(|name| service.begin_publish(name, 1, b"on"));
        some.iter().for_each(|_| assert_eq!(service.acknowledged(), Some(0)));
    }
    let published = std::time::Instant::now();
    site.kill(1);
    eventually("it is offline", || runtime.block_on(client.admin().brokers()).unwrap().len() == 1);
    // At a broker that it reaches later, a reader begins a second before its own start.
    eventually("no new reader brings them", || published.elapsed().as_secs() >= 2);
    // A QoS 2 message that comes again is stored again only if no broker has it.
    for topic in [Some("mqtt"), None] {
        let found = runtime.block_on(client.admin().message(topic, ringmq::MessageId::of("x")));
        assert_eq!(found.unwrap_err().kind(), ringmq::ErrorKind::Unreachable);
    }
    let mut device = resumed(&gateway, Version::V5_0, "device", true);
    names.remove(&device.arrived().unwrap().name);
    site.start(1);
    while !names.is_empty() {
        names.remove(&device.arrived().unwrap().name);
    }
}

#[test]
fn sessions_and_retained_messages_stay_in_place_while_brokers_are_drained() {
    let folder = tempfile::tempdir().unwrap();
    let site = two_brokers(&folder);
    let runtime = Runtime::new();
    let client = runtime.block_on(site.client());
    let first = gateway(&site.namesrv(), &[]);
    let mut device = resumed(&first, Version::V5_0, "device", false);
    (0..20).for_each(|number| device.retain(&format!("lamp/{number}"), b"on"));
    for (broker, deleted) in [("a", 0..9), ("b", 9..19)] {
        runtime.block_on(client.admin().drain(broker)).unwrap();
        device.leave();
        device = resumed(&first, Version::V5_0, "device", true);
        for number in deleted {
            // The gateway may not know yet that the other broker takes messages again.
            eventually("it is deleted", || {
                device.begin_retained(&format!("lamp/{number}"), b"", Vec::new());
                device.acknowledged() == Some(0)
            });
        }
        runtime.block_on(client.admin().undrain(broker)).unwrap();
    }
    assert_eq!(first.terminate(), Some(0));
    for table in ["RMQ_SYS_MQTT_RETAINED", "RMQ_SYS_MQTT_SESSION", "RMQ_SYS_GATEWAY"] {
        let queues = runtime.block_on(client.admin().topic_stats(table)).unwrap();
        let brokers: BTreeSet<_> = queues.iter().map(|of| &*of.queue.broker).collect();
        assert_eq!(brokers, BTreeSet::from(["a"]), "{table}");
    }
    let second = gateway(&site.namesrv(), &[]);
    let mut device = resumed(&second, Version::V5_0, "device", true);
    assert_eq!(device.subscribe("lamp/+", 1), 1);
    assert_eq!(device.arrived().unwrap().name, "lamp/19");
    assert_eq!(second.terminate(), Some(0));
}
