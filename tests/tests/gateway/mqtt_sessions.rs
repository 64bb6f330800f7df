//! `docs/internals/guarantees.md`, "MQTT": sessions that outlive connections, gateways and brokers.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_tests::mqtt::packet::{Packet, ReceiveMaximum, v5_0};
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::gateway;
use ringmq_tests::server::Process;
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, until};
use std::io::{Read as _, Write as _};
use std::net::SocketAddr;

const VERSIONS: [Version; 2] = [Version::V3_1_1, Version::V5_0];

pub(crate) fn site(folder: &tempfile::TempDir) -> Site {
    let site = Site::new(folder.path(), &["--shards=2", "--auto-create-topics=true"]);
    site.run(async |_| {});
    site
}

pub(crate) fn address(gateway: &Process) -> SocketAddr {
    gateway.value("mqtt").parse().unwrap()
}

/// A client whose session lasts. `is_known`: the gateway must have it already.
pub(crate) fn resumed(gateway: &Process, version: Version, client: &str, is_known: bool) -> Mqtt {
    let mut mqtt = Mqtt::open(address(gateway), version);
    assert_eq!(mqtt.resume(client, false), Some(is_known), "{client}");
    mqtt
}

fn bodies(mqtt: &mut Mqtt, count: usize) -> Vec<String> {
    let next = || String::from_utf8(mqtt.arrived().expect("a message").body).unwrap();
    std::iter::repeat_with(next).take(count).collect()
}

#[test]
fn a_client_that_was_away_gets_what_it_missed_also_from_another_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    for version in VERSIONS {
        let client = format!("device-{version:?}");
        let name = |kind: &str| format!("{version:?}/{kind}");
        let mut first = gateway(&site.namesrv(), &[]);
        let mut device = resumed(&first, version, &client, false);
        assert_eq!(device.subscribe(&name("+"), 1), 1);
        device.leave();
        for round in 0..3 {
            let mut service = Mqtt::connect(address(&first), version, "service");
            for number in 0..20 {
                // What nobody promised is not kept.
                service.begin_publish(&name("b"), 0, b"unimportant");
                service.publish(&name("a"), format!("{round}.{number}").as_bytes());
            }
            service.leave();
            // The session is at none of the gateways.
            assert_eq!(first.terminate(), Some(0));
            site = site.kill_and_restart();
            first = gateway(&site.namesrv(), &[]);
            let mut device = resumed(&first, version, &client, true);
            let expected: Vec<_> = (0..20).map(|number| format!("{round}.{number}")).collect();
            assert_eq!(bodies(&mut device, 20), expected);
            // From then on, everything comes.
            device.begin_publish(&name("c"), 0, b"now");
            assert_eq!(bodies(&mut device, 1), ["now"]);
            device.leave();
        }
        // Who wants a new session gets one, and no earlier subscription.
        let mut device = Mqtt::open(address(&first), version);
        assert_eq!(device.resume(&client, true), Some(false));
        device.publish(&name("a"), b"for nobody");
        assert_eq!(device.subscribe(&name("a"), 1), 1);
        device.publish(&name("a"), b"mine");
        assert_eq!(bodies(&mut device, 1), ["mine"]);
        device.leave();
        assert_eq!(first.terminate(), Some(0));
    }
    site.end();
}

#[test]
fn a_clean_session_ends_the_persistent_one_that_was_left_a_moment_ago_at_any_gateway() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    // In the first round, the second gateway has not heard of any session.
    let gateways = [0, 1].map(|_| gateway(&site.namesrv(), &["--mqtt-checkpoint-interval=1m"]));
    for round in 0..40 {
        let mut device = resumed(&gateways[round % 2], Version::V3_1_1, "device", false);
        assert_eq!(device.subscribe("commands", 1), 1);
        drop(device);
        let mut device = Mqtt::open(address(&gateways[1 - round / 2 % 2]), Version::V3_1_1);
        assert_eq!(device.resume("device", true), Some(false));
        device.leave();
    }
}

#[test]
fn a_new_subscription_gets_nothing_of_what_its_session_has_missed() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let flags = ["--mqtt-waiting-max=4", "--mqtt-unacknowledged-max=1", "--created-queues=8"];
    let gateways = [gateway(&site.namesrv(), &flags), gateway(&site.namesrv(), &flags)];
    let mut device = resumed(&gateways[0], Version::V5_0, "device", false);
    assert_eq!(device.subscribe("lamp/a", 1), 1);
    device.leave();
    let mut service = Mqtt::connect(address(&gateways[0]), Version::V5_0, "service");
    // Messages of all names are in every queue.
    for number in 0..40 {
        service.publish("lamp/a", b"missed");
        service.publish(&format!("lamp/b/{number}"), b"old");
    }
    let mut device = resumed(&gateways[0], Version::V5_0, "device", true);
    assert_eq!([device.subscribe("lamp/b/+", 1), device.subscribe("lamp/a", 1)], [1, 1]);
    drop(device);
    (0..40).for_each(|number| service.publish(&format!("lamp/b/{number}"), b"new"));
    let mut device = resumed(&gateways[1], Version::V5_0, "device", true);
    let mut got = bodies(&mut device, 80);
    got.sort();
    assert_eq!(got, [["missed"; 40], ["new"; 40]].concat());
    site.end();
}

#[test]
fn a_fleet_that_reconnects_reads_the_log_once() {
    const DEVICES: usize = 40;
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let gateways = ["--mqtt-index-bytes=1MiB", "--mqtt-index-bytes=2KiB"]
        .map(|flag| gateway(&site.namesrv(), &[flag, "--http-listen=127.0.0.1:0"]));
    let id = |number| format!("device-{number}");
    // It keeps the reader of the topic, as other clients would.
    let mut services = gateways
        .each_ref()
        .map(|at| Mqtt::connect(address(at), Version::V5_0, &id(at.pid() as usize + DEVICES)));
    services.iter_mut().for_each(|service| assert_eq!(service.subscribe("replies", 1), 1));
    for number in 0..DEVICES {
        let mut device = resumed(&gateways[0], Version::V5_0, &id(number), false);
        assert_eq!(device.subscribe(&format!("lamps/{number}/#"), 1), 1);
        device.leave();
    }
    // With an index that is full, sessions read the rest of the log themselves.
    for (at, gateway) in gateways.iter().enumerate() {
        let expected: Vec<_> = (0..10).map(|round| format!("{at}.{round}")).collect();
        for body in &expected {
            let service = &mut services[at];
            (0..DEVICES)
                .for_each(|n| service.begin_publish(&format!("lamps/{n}/on"), 1, body.as_bytes()));
            (0..DEVICES).for_each(|_| assert_eq!(service.acknowledged(), Some(0)));
        }
        services[at].publish("replies", b"last");
        for service in &mut services {
            assert_eq!(bodies(service, 1), ["last"]);
        }
        for number in 0..DEVICES {
            let mut device = resumed(gateway, Version::V5_0, &id(number), true);
            assert_eq!(bodies(&mut device, expected.len()), expected);
            device.leave();
        }
    }
    let [indexed, full] = gateways.map(|at| at.metric("ringmq_gateway_mqtt_messages_reread_total"));
    assert!(indexed <= (3 * 10 * DEVICES) as f64 && full > 3.0 * indexed, "{indexed} {full}");
    site.end();
}

#[test]
fn a_client_that_exceeds_the_receive_maximum_is_told_so() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let gateway = gateway(&site.namesrv(), &["--mqtt-receive-max=2"]);
    let mut device = std::net::TcpStream::connect(address(&gateway)).unwrap();
    let mut sent = b"\x10\x0e\0\x04MQTT\x05\x02\0\0\0\0\x01c".to_vec();
    // Messages with QoS 2 that are never released: more than the gateway reads at once.
    (1..=20_000_u16)
        .for_each(|id| sent.extend([&b"\x34\x06\0\x01a"[..], &id.to_be_bytes(), &[0]].concat()));
    device.write_all(&sent).unwrap();
    let mut got = Vec::new();
    device.read_to_end(&mut got).unwrap();
    assert!(got.windows(3).any(|bytes| matches!(bytes, [0xe0, _, 0x93])), "{got:?}");
    site.end();
}

#[test]
fn a_session_moves_to_the_gateway_that_its_client_connects_to() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let gateways = [gateway(&site.namesrv(), &[]), gateway(&site.namesrv(), &[])];
    let mut service = Mqtt::connect(address(&gateways[0]), Version::V5_0, "service");
    let mut device = resumed(&gateways[0], Version::V5_0, "device", false);
    assert_eq!(device.subscribe("a", 1), 1);
    for round in 0..10 {
        for number in 0..10 {
            service.publish("a", format!("{round}.{number}").as_bytes());
        }
        // It takes some, and connects elsewhere without taking leave, or to the same gateway.
        assert_eq!(bodies(&mut device, 5).len(), 5);
        let elsewhere = &gateways[usize::from(round % 3 != 0)];
        let mut next = resumed(elsewhere, Version::V5_0, "device", true);
        let end = loop {
            match device.read() {
                Some(Packet::V5_0Disconnect(disconnect)) => break disconnect,
                Some(_) => {}
                None => panic!("the older connection is not told why it ends"),
            }
        };
        assert_eq!(end.reason_code().unwrap() as u8, 0x8e);
        // Everything was handed over, so nothing comes twice but what was not acknowledged.
        let expected: Vec<_> = (5..10).map(|number| format!("{round}.{number}")).collect();
        assert_eq!(bodies(&mut next, 5), expected);
        device = next;
    }
    for gateway in gateways {
        assert_eq!(gateway.terminate(), Some(0));
    }
    site.end();
}

#[test]
fn a_session_continues_with_what_its_client_has_not_acknowledged() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let one = gateway(&site.namesrv(), &[]);
    let mut service = Mqtt::connect(address(&one), Version::V5_0, "service");
    service.retain("kept", b"on");
    let mut device = resumed(&one, Version::V5_0, "device", false);
    assert_eq!([device.subscribe("kept", 1), device.subscribe("a", 1)], [1, 1]);
    service.publish("a", b"sent");
    assert!(device.read().is_some() && device.read().is_some());
    // It wants no acknowledgements any more, and has not sent those that it owes.
    assert_eq!(device.subscribe("a", 0), 0);
    drop(device);
    // This is its last connection.
    let mut device = Mqtt::open(address(&one), Version::V5_0);
    let connect = v5_0::Connect::builder().client_id("device").unwrap().clean_start(false);
    device.send(connect.build().unwrap());
    let Some(Packet::V5_0Connack(connack)) = device.read() else { panic!("a CONNACK") };
    assert!(connack.session_present());
    let came = [device.arrived().unwrap(), device.arrived().unwrap()];
    let mut came = came.map(|one| (one.name, one.qos));
    came.sort();
    assert_eq!(came, [("a".to_owned(), 1), ("kept".to_owned(), 1)]);
    device.leave();
    resumed(&one, Version::V5_0, "device", false).leave();
    assert_eq!(one.terminate(), Some(0));
    site.end();
}

#[test]
fn a_session_is_handed_over_when_its_client_is_lost_while_a_record_is_written() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let one = gateway(&site.namesrv(), &["--http-listen=127.0.0.1:0"]);
    let mut device = resumed(&one, Version::V5_0, "device", false);
    assert_eq!(device.subscribe("a", 2), 2);
    device.begin_publish("a", 2, b"x");
    assert_eq!(device.acknowledged(), Some(0));
    let Some(Packet::V5_0Publish(came)) = device.read() else { panic!("a message") };
    site.broker().freeze();
    // This has to become durable.
    device.send(v5_0::Pubrec::builder().packet_id(came.packet_id().unwrap()).build().unwrap());
    device.leave();
    site.broker().thaw();
    eventually("the connection has ended", || one.metric("ringmq_gateway_connections") == 0.0);
    assert_eq!(one.terminate(), Some(0));
    site.end();
}

#[test]
fn a_shared_subscription_keeps_a_backlog_only_if_it_had_qos_1() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder).with_gateway(&[]).with_gateway(&[]);
    let mut service = Mqtt::connect(address(site.gateway()), Version::V5_0, "service");
    assert_eq!(service.subscribe("$SYS/#", 0), 0x87, "nothing would ever come");
    let mut expected = Vec::new();
    for (round, qos) in [0, 0, 1, 0].into_iter().enumerate() {
        let mut worker = Mqtt::connect(address(&site.gateways[round % 2]), Version::V5_0, "worker");
        assert_eq!(worker.subscribe("$share/workers/jobs", qos), qos);
        service.publish("jobs", b"new");
        expected.push("new");
        assert_eq!(bodies(&mut worker, expected.len()), expected, "round {round}");
        worker.leave();
        site.run(async |client| {
            let is_member =
                |it: &ringmq::ConnectedClient| it.through.is_none() && it.consumes("mqtt");
            until("it has left", async || {
                !client.admin().clients().await.unwrap().iter().any(is_member)
            })
            .await
        });
        service.publish("jobs", b"old");
        expected = if qos == 1 { vec!["old"] } else { Vec::new() };
    }
    site.end();
}

#[test]
fn a_busy_worker_holds_no_more_shared_messages_than_it_takes() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(&folder);
    let one = gateway(&site.namesrv(), &[]);
    let mut busy = Mqtt::open(address(&one), Version::V5_0);
    let connect = v5_0::Connect::builder().client_id("busy").unwrap();
    busy.send(connect.props(vec![ReceiveMaximum::new(1).unwrap().into()]).build().unwrap());
    assert!(matches!(busy.read(), Some(Packet::V5_0Connack(_))));
    assert_eq!(busy.subscribe("$share/workers/jobs/+", 1), 1);
    let mut idle = Mqtt::connect(address(&one), Version::V5_0, "idle");
    (0..20).for_each(|number| idle.publish(&format!("jobs/{number}"), b"job"));
    assert!(busy.read().is_some());
    assert_eq!(idle.subscribe("$share/workers/jobs/+", 1), 1);
    assert_eq!(bodies(&mut idle, 19).len(), 19);
    assert_eq!(one.terminate(), Some(0));
    site.end();
}

/// A client that connects again when it is lost.
struct Stubborn {
    mqtt: Mqtt,
    client: &'static str,
}

impl Stubborn {
    fn new(address: SocketAddr, version: Version, client: &'static str) -> Stubborn {
        let mut mqtt = Mqtt::open(address, version);
        assert_eq!(mqtt.resume(client, false), Some(false));
        Stubborn { mqtt, client }
    }

    fn come_back(&mut self, address: SocketAddr) {
        eventually("a session goes on", || {
            self.mqtt.reconnect(address);
            self.mqtt.resume(self.client, false) == Some(true)
        });
    }

    /// Sends a message, and returns when it is acknowledged.
    fn publish(&mut self, qos: u8, number: u32, address: SocketAddr) {
        self.mqtt.begin_publish(&format!("numbers/{qos}"), qos, &number.to_le_bytes());
        while self.mqtt.acknowledged().is_none() {
            self.come_back(address);
        }
    }
}

#[test]
fn killed_gateways_and_brokers_cost_no_message_and_repeat_none_with_quality_2() {
    const ROUNDS: u32 = 8;
    const EACH: u32 = 30;
    let folder = tempfile::tempdir().unwrap();
    let mut site = site(&folder);
    for version in VERSIONS {
        let mut current = gateway(&site.namesrv(), &[]);
        let mut spare = gateway(&site.namesrv(), &[]);
        let (here, clients) =
            (address(&current), ["device-3", "service-3", "device-5", "service-5"]);
        let [device, service] = match version {
            Version::V3_1_1 => [clients[0], clients[1]],
            _ => [clients[2], clients[3]],
        };
        let mut device = Stubborn::new(here, version, device);
        // With version 5, the crate cannot send again.
        let mut service = Stubborn::new(here, Version::V3_1_1, service);
        assert_eq!(device.mqtt.subscribe("numbers/+", 2), 2);
        let mut came: [Vec<u32>; 2] = Default::default();
        for round in 0..ROUNDS {
            let next = address(&spare);
            let killing = std::thread::scope(|scope| {
                // It stops at another step each time.
                let pause = std::time::Duration::from_millis(u64::from(round * 7 % 40));
                let killing = scope.spawn(move || {
                    std::thread::sleep(pause);
                    current.kill();
                });
                for number in round * EACH..(round + 1) * EACH {
                    service.publish(2, number, next);
                    service.publish(1, number, next);
                }
                killing.join()
            });
            killing.unwrap();
            if round % 3 == 2 {
                site = site.kill_and_restart();
            }
            current = spare;
            spare = gateway(&site.namesrv(), &[]);
            let last = (round + 1) * EACH - 1;
            while !came.iter().all(|numbers| numbers.contains(&last)) {
                match device.mqtt.arrived() {
                    Some(one) => {
                        let number = u32::from_le_bytes(one.body.try_into().unwrap());
                        came[usize::from(one.qos - 1)].push(number);
                    }
                    None => device.come_back(address(&current)),
                }
            }
        }
        let all: Vec<u32> = (0..ROUNDS * EACH).collect();
        assert_eq!(came[1], all, "once each, and in order");
        came[0].sort_unstable();
        came[0].dedup();
        assert_eq!(came[0], all);
        current.kill();
        spare.kill();
    }
    site.end();
}
