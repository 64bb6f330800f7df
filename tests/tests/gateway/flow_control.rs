//! Rate limits and priorities with each protocol.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::mqtt_sessions::resumed;
use super::remoting::{beat, connect, pull};
use crate::consume::rate_limits::{Limited, RATE};
use ringmq::{Message, MessageType, TopicSpec};
use ringmq_tests::amqp::{ACCEPTED, Amqp, Value, list, text};
use ringmq_tests::cli::json;
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::http::Http;
use ringmq_tests::mqtt::{Mqtt, Version};
use ringmq_tests::remoting::stored;
use ringmq_tests::site::{Site, read_topic, send_all};
use ringmq_tests::wait::eventually;

const GRPC_OK: u64 = 20_000;
const GRPC_PRIORITY: u64 = 6;

fn amqp(site: &Site) -> Amqp {
    Amqp::connect(site.gateway().value("amqp").parse().unwrap(), "c")
}

/// The messages that a gRPC consumer gets with one request.
fn receive(grpc: &mut Grpc, group: &str, topic: &str, most: u64) -> Vec<Fields> {
    let request =
        Fields::new().name(1, group).part(2, &Fields::new().name(1, topic)).number(4, most);
    let request =
        request.part(5, &Fields::new().number(1, 600)).part(7, &Fields::new().number(1, 5));
    grpc.call("ReceiveMessage", &request)
        .unwrap()
        .iter()
        .flat_map(|part| part.get_parts(2))
        .collect()
}

#[test]
fn consumers_of_every_protocol_are_held_to_a_rate_limit() {
    let site = gateway_site(&["--http-api-port=any"]);
    let fill = |topic: &'static str| {
        site.run(async |client| {
            client
                .admin()
                .create_topic(TopicSpec::new(topic).queues(1).max_consume_rate(RATE))
                .await
                .unwrap();
            let producer = client.producer("p").build().await.unwrap();
            send_all(&producer, (0..200).map(|_| Message::new(topic, "x"))).await;
        });
    };
    ["remoting", "grpc", "amqp", "http"].into_iter().for_each(fill);
    json(&site.namesrv(), &format!("topic create mqtt --queues 1 --max-consume-rate {RATE}"));
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let (mut limited, mut broker) = (Limited::new(), connect(&site).of_topic("remoting"));
            assert_eq!(broker.call(34, &[], &beat("c", "g", "remoting")).code, 0);
            while limited.count < 70 {
                let pulled = pull(&mut broker, "remoting", 0, limited.count as u64, 5_000);
                assert!([0, 19].contains(&pulled.code), "{pulled:?}");
                limited.add(stored(&pulled.body).len());
            }
        });
        scope.spawn(|| {
            let (mut limited, mut grpc) =
                (Limited::new(), Grpc::connect(site.gateway().value("grpc"), "c"));
            while limited.count < 70 {
                limited.add(receive(&mut grpc, "of-grpc", "grpc", 32).len());
            }
        });
        scope.spawn(|| {
            let (mut limited, mut amqp) = (Limited::new(), amqp(&site));
            amqp.consumer("amqp", 200);
            while limited.count < 70 {
                limited.add(amqp.receive().into_iter().count());
            }
        });
        scope.spawn(|| {
            let mut limited = Limited::new();
            let mut http = Http::connect(site.gateway());
            while limited.count < 70 {
                limited.add(
                    http.post("groups/of-http/receive?topic=http&max=32", "").messages().len(),
                );
            }
        });
        let address = site.gateway().value("mqtt").parse().unwrap();
        let [mut from, mut to] = ["from", "to"].map(|id| Mqtt::connect(address, Version::V5_0, id));
        assert_eq!(to.subscribe("#", 1), 1);
        let mut limited = Limited::new();
        (0..100).for_each(|number| from.publish("a", &[number]));
        for number in 0..70 {
            assert_eq!(to.arrived().unwrap().body, [number]);
            limited.add(1);
        }
    });
}

#[test]
fn an_mqtt_session_catches_up_within_the_limit_and_misses_nothing() {
    let site = gateway_site(&[]);
    json(&site.namesrv(), &format!("topic create mqtt --queues 1 --max-consume-rate {RATE}"));
    let mut device = resumed(site.gateway(), Version::V5_0, "device", false);
    assert_eq!(device.subscribe("a", 1), 1);
    device.leave();
    let address = site.gateway().value("mqtt").parse().unwrap();
    let mut from = Mqtt::connect(address, Version::V5_0, "from");
    (0..120).for_each(|number| from.publish("a", &[number]));
    // A gateway that has read nothing yet.
    let other = ringmq_tests::remoting::gateway(&site.namesrv(), &[]);
    let mut limited = Limited::new();
    let mut device = resumed(&other, Version::V5_0, "device", true);
    for number in 0..120 {
        assert_eq!(device.arrived().unwrap().body, [number]);
        limited.add(1);
    }
}

#[test]
fn one_way_sends_of_rocketmq_beyond_a_limit_are_stored() {
    let site = gateway_site(&[]);
    json(&site.namesrv(), "topic create events --queues 1 --max-send-rate 1");
    let mut remoting = connect(&site).of_topic("events");
    let fields = [("a", "p"), ("b", "events"), ("e", "0"), ("f", "0"), ("g", "1"), ("h", "0")];
    for count in 1..=40 {
        remoting.send_one_way(310, &fields, b"x");
        eventually("it is stored", || {
            site.run(async |client| read_topic(&client, "events").await).values().flatten().count()
                == count
        });
    }
    let throttled = || site.broker().metric("ringmq_throttled_sends_total");
    assert_eq!(throttled(), 0.0, "no one-way send was rejected");
    eventually("another send is rejected", || {
        remoting.call(310, &fields, b"x");
        throttled() > 0.0
    });
}

#[test]
fn a_priority_from_any_protocol_counts_for_consumers_of_any_other() {
    let site = gateway_site(&[]);
    let spec = TopicSpec::new("jobs").queues(10).message_type(MessageType::Priority);
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    let mut remoting = connect(&site).of_topic("jobs");
    let mut grpc = Grpc::connect(site.gateway().value("grpc"), "c");
    let mut jms = amqp(&site);
    let producer = jms.producer("jobs");
    for [first, second, third] in [[0, 4, 8], [12, 1, 5], [6, 7, 2]] {
        let properties = format!("_SYS_MSG_PRIORITY_\u{1}{first}\u{2}");
        let fields = [
            ("a", "p"),
            ("b", "jobs"),
            ("c", "TBW102"),
            ("d", "4"),
            ("e", "3"),
            ("f", "0"),
            ("g", "1"),
            ("h", "0"),
            ("i", &properties),
        ];
        assert_eq!(
            remoting.call(310, &fields, first.to_string().as_bytes()).number("queueId"),
            first.min(9)
        );
        let system = Fields::new()
            .text(3, format!("id-{second}"))
            .number(6, GRPC_PRIORITY)
            .number(22, second);
        let message = Fields::new().name(1, "jobs").part(3, &system).text(4, second.to_string());
        assert_eq!(
            grpc.ask("SendMessage", &Fields::new().part(1, &message)).get_part(1).get_number(1),
            GRPC_OK
        );
        let header = list(0x70, &[Value::Bool(true), Value::Ubyte(third as u8)]);
        assert_eq!(
            jms.send_with(producer, &third.to_string(), &[header], None),
            Some(list(ACCEPTED, &[]))
        );
    }
    let stored = site.run(async |client| read_topic(&client, "jobs").await);
    assert!(
        stored
            .iter()
            .all(|(queue, all)| all.iter().all(|it| it.priority().unwrap().min(9) == *queue))
    );
    let wanted = [12, 8, 7, 6, 5, 4, 2, 1, 0].map(|priority: u8| priority.to_string());
    let mut got = Vec::new();
    while got.len() < wanted.len() {
        got.extend(receive(&mut grpc, "of-grpc", "jobs", 1));
    }
    assert_eq!(Vec::from_iter(got.iter().map(|message| message.get_text(4))), wanted);
    assert_eq!(
        (got[0].get_part(3).get_number(6), got[0].get_part(3).get_number(22)),
        (GRPC_PRIORITY, 12)
    );
    jms.consumer("jobs", 100);
    for wanted in wanted {
        let body = jms.receive().unwrap().body;
        assert!(body == text(&wanted) || body == Value::Bytes(wanted.into_bytes()), "{body:?}");
    }
}
