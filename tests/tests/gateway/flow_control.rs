//! Rate limits and priorities with each protocol.

use super::clients::{
    connect_amqp, connect_grpc, connect_mqtt, connect_remoting, remoting_send_fields,
    stored_records,
};
use super::codes::GRPC_OK;
use super::mqtt_sessions::connect_persistent;
use super::remoting::{join_group, pull};
use super::{API_FLAG, gateway_cluster, new_gateway};
use crate::consume::rate_limits::{RATE, RateLimitCheck};
use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::eventually;
use ringmq_test_kit::messages::{read_topic, send_bodies};
use ringmq_tests::amqp::{ACCEPTED, AmqpValue, described_list, text};
use ringmq_tests::grpc::{GrpcTestClient, ProtoMessage, receive_request, send_request_with};
use ringmq_tests::http::HttpTestClient;
use ringmq_tests::mqtt::Version;
use ringmq_tests::remoting::decode_messages;

const GRPC_PRIORITY: u64 = 6;

/// The messages that a gRPC consumer gets with one request.
pub(super) fn grpc_receive(
    grpc: &mut GrpcTestClient,
    group: &str,
    topic: &str,
    max: u64,
) -> Vec<ProtoMessage> {
    let parts = grpc.call("ReceiveMessage", &receive_request(group, topic, max, 600, 5)).unwrap();
    parts.iter().flat_map(|part| part.repeated_at(2)).collect()
}

#[test]
fn consumers_of_every_protocol_are_held_to_a_rate_limit() {
    let site = gateway_cluster(&[API_FLAG]);
    for topic in ["remoting", "grpc", "amqp", "http"] {
        site.create_topic(TopicSpec::new(topic).queues(1).max_consume_rate(RATE));
        site.run(async |client| send_bodies(&client, topic, ["x"; 200]).await);
    }
    site.cli(&format!("topic create mqtt --queues 1 --max-consume-rate {RATE}")).json();
    std::thread::scope(|scope| {
        scope.spawn(|| {
            let mut rate_check = RateLimitCheck::new();
            let mut broker = connect_remoting(site.gateway(), "remoting");
            join_group(&mut broker, "c", "remoting");
            while rate_check.count < 70 {
                let pulled = pull(&mut broker, "remoting", 0, rate_check.count as u64, 5_000);
                assert!([0, 19].contains(&pulled.code), "{pulled:?}");
                rate_check.add_and_assert_rate(decode_messages(&pulled.body).len());
            }
        });
        scope.spawn(|| {
            let mut rate_check = RateLimitCheck::new();
            let mut grpc = connect_grpc(site.gateway(), "c");
            while rate_check.count < 70 {
                rate_check
                    .add_and_assert_rate(grpc_receive(&mut grpc, "of-grpc", "grpc", 32).len());
            }
        });
        scope.spawn(|| {
            let mut rate_check = RateLimitCheck::new();
            let mut amqp = connect_amqp(site.gateway(), "c");
            amqp.attach_receiver("amqp", 200);
            while rate_check.count < 70 {
                rate_check.add_and_assert_rate(amqp.receive().into_iter().count());
            }
        });
        scope.spawn(|| {
            let mut rate_check = RateLimitCheck::new();
            let mut http = HttpTestClient::connect(site.gateway());
            while rate_check.count < 70 {
                rate_check.add_and_assert_rate(
                    http.post("groups/of-http/receive?topic=http&max=32", "").messages().len(),
                );
            }
        });
        let [mut from, mut to] = ["from", "to"].map(|id| connect_mqtt(site.gateway(), id));
        assert_eq!(to.subscribe("#", 1), 1);
        let mut rate_check = RateLimitCheck::new();
        (0..100).for_each(|number| from.publish("a", &[number]));
        for number in 0..70 {
            assert_eq!(to.next_message().unwrap().body, [number]);
            rate_check.add_and_assert_rate(1);
        }
    });
}

#[test]
fn an_mqtt_session_catches_up_within_the_limit_and_misses_nothing() {
    let site = gateway_cluster(&[]);
    site.cli(&format!("topic create mqtt --queues 1 --max-consume-rate {RATE}")).json();
    let mut device = connect_persistent(site.gateway(), Version::V5_0, "device", false);
    assert_eq!(device.subscribe("a", 1), 1);
    device.disconnect();
    let mut from = connect_mqtt(site.gateway(), "from");
    (0..120).for_each(|number| from.publish("a", &[number]));
    // Resume at a new gateway, which has read nothing yet.
    let other = new_gateway(&site, &[]);
    let mut rate_check = RateLimitCheck::new();
    let mut device = connect_persistent(&other, Version::V5_0, "device", true);
    for number in 0..120 {
        assert_eq!(device.next_message().unwrap().body, [number]);
        rate_check.add_and_assert_rate(1);
    }
}

#[test]
fn one_way_sends_of_rocketmq_beyond_a_limit_are_stored() {
    let site = gateway_cluster(&[]);
    site.cli("topic create events --queues 1 --max-send-rate 1").json();
    let mut remoting = connect_remoting(site.gateway(), "events");
    let fields = remoting_send_fields("events");
    for count in 1..=40 {
        remoting.send_one_way(310, &fields, b"x");
        eventually("it is stored", || stored_records(&site, "events").len() == count);
    }
    let throttled = || site.first_broker().metric("ringmq_throttled_sends_total");
    assert_eq!(throttled(), 0.0, "no one-way send was rejected");
    eventually("another send is rejected", || {
        remoting.call(310, &fields, b"x");
        throttled() > 0.0
    });
}

#[test]
fn a_priority_from_any_protocol_applies_to_consumers_of_any_other() {
    let site = gateway_cluster(&[]);
    site.create_topic(TopicSpec::new("jobs").queues(10).message_type(MessageType::Priority));
    let mut remoting = connect_remoting(site.gateway(), "jobs");
    let mut grpc = connect_grpc(site.gateway(), "c");
    let mut jms = connect_amqp(site.gateway(), "c");
    let producer = jms.attach_sender("jobs");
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
            remoting.call(310, &fields, first.to_string().as_bytes()).numeric_field("queueId"),
            first.min(9)
        );
        let system = ProtoMessage::new()
            .with_bytes(3, format!("id-{second}"))
            .with_varint(6, GRPC_PRIORITY)
            .with_varint(22, second);
        let request = send_request_with("jobs", &system, second.to_string().as_bytes());
        assert_eq!(grpc.call_unary("SendMessage", &request).status_code(), GRPC_OK);
        let header = described_list(0x70, &[AmqpValue::Bool(true), AmqpValue::Ubyte(third as u8)]);
        assert_eq!(
            jms.send_with(producer, &third.to_string(), &[header], None),
            Some(described_list(ACCEPTED, &[]))
        );
    }
    let stored = site.run(async |client| read_topic(&client, "jobs").await);
    assert!(
        stored
            .iter()
            .all(|(queue, all)| all.iter().all(|it| it.priority().unwrap().min(9) == *queue))
    );
    let expected = [12, 8, 7, 6, 5, 4, 2, 1, 0].map(|priority: u8| priority.to_string());
    let mut got = Vec::new();
    while got.len() < expected.len() {
        got.extend(grpc_receive(&mut grpc, "of-grpc", "jobs", 1));
    }
    assert_eq!(Vec::from_iter(got.iter().map(|message| message.text_at(4))), expected);
    assert_eq!(
        (got[0].nested_at(3).number_at(6), got[0].nested_at(3).number_at(22)),
        (GRPC_PRIORITY, 12)
    );
    jms.attach_receiver("jobs", 100);
    for expected in expected {
        let body = jms.receive().unwrap().body;
        assert!(
            body == text(&expected) || body == AmqpValue::Bytes(expected.into_bytes()),
            "{body:?}"
        );
    }
}
