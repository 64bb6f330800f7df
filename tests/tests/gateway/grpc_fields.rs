//! RocketMQ's clients: order, batches, new topics and lite topics with gRPC.

use super::clients::connect_grpc;
use super::codes::GRPC_OK;
use super::gateway_cluster;
use super::remoting::{connect, create_topic_and_connect};
use super::remoting_fields::{put_group, send};
use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::{assert_contains, eventually};
use ringmq_tests::grpc::{GrpcTestClient, ProtoMessage, send_request_with};
use serde_json::json;

/// Message types.
const NORMAL: u64 = 1;
const FIFO: u64 = 2;
const LITE: u64 = 5;
/// Client types.
const PUSH_CONSUMER: u64 = 2;
const LITE_PUSH_CONSUMER: u64 = 5;

/// Sends to topic `t`. The message group of a FIFO message is the first letter of its body.
fn send_batch(client: &mut GrpcTestClient, kind: u64, bodies: &[&str]) -> ProtoMessage {
    let add = |request: ProtoMessage, body: &&str| {
        let group = if kind == FIFO { &body[..1] } else { "" };
        let system =
            ProtoMessage::new().with_bytes(3, body).with_varint(6, kind).with_bytes(17, group);
        request.with_nested(
            1,
            &ProtoMessage::new().with_resource(1, "t").with_nested(3, &system).with_bytes(4, body),
        )
    };
    client.call_unary("SendMessage", &bodies.iter().fold(ProtoMessage::new(), add))
}

/// The settings that a consumer of group `g` gets.
fn consumer_settings(client: &mut GrpcTestClient, kind: u64) -> Result<ProtoMessage, String> {
    let subscription = ProtoMessage::new()
        .with_resource(1, "g")
        .with_nested(2, &ProtoMessage::new().with_resource(1, "t"));
    let settings = ProtoMessage::new().with_varint(1, kind).with_nested(6, &subscription);
    Ok(client.call("Telemetry", &ProtoMessage::new().with_nested(2, &settings))?[0].nested_at(2))
}

/// Checks the bodies of a push consumer's next response with messages. Returns their receipts.
#[track_caller]
fn expect_messages(client: &mut GrpcTestClient, bodies: &[&str]) -> Vec<String> {
    let request = ProtoMessage::new()
        .with_resource(1, "g")
        .with_nested(2, &ProtoMessage::new().with_resource(1, "t"))
        .with_varint(4, 32);
    let request = request.with_varint(6, 1).with_nested(7, &ProtoMessage::new().with_varint(1, 1));
    let mut messages = Vec::new();
    eventually("messages come", || {
        let parts = client.call("ReceiveMessage", &request).unwrap();
        messages.extend(parts.iter().flat_map(|part| part.repeated_at(2)));
        !messages.is_empty()
    });
    assert_eq!(Vec::from_iter(messages.iter().map(|it| it.text_at(4))), bodies);
    messages.iter().map(|it| it.nested_at(3).text_at(12)).collect()
}

fn ack(client: &mut GrpcTestClient, receipt: &str) {
    let request = ProtoMessage::new()
        .with_resource(1, "g")
        .with_nested(3, &ProtoMessage::new().with_bytes(2, receipt));
    assert_eq!(client.call_unary("AckMessage", &request).status_code(), GRPC_OK);
}

fn nack(client: &mut GrpcTestClient, receipt: &str, seconds: u64) {
    let request = ProtoMessage::new().with_resource(1, "g").with_bytes(3, receipt);
    let request = request.with_nested(4, &ProtoMessage::new().with_varint(1, seconds));
    assert_eq!(client.call_unary("ChangeInvisibleDuration", &request).status_code(), GRPC_OK);
}

#[test]
fn an_orderly_group_gets_each_queue_of_any_topic_in_order() {
    let site = gateway_cluster(&[]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    let group = json!({ "groupName": "g", "consumeMessageOrderly": true });
    assert_eq!(put_group(broker, &group).code, 0);
    let bodies = ["a=1", "__SHARDINGKEY=a", "__SHARDINGKEY=b"];
    for body in bodies {
        assert_eq!(send(broker, "0", body).code, 0);
    }
    site.first_broker().kill_and_restart();
    site.wait_for_registrations();
    let alter = |flag: &str| site.cli(&format!("group alter g {flag}")).json();
    assert_eq!(alter("--max-attempts 5")["group"][0]["orderly"], true);
    let client = &mut connect_grpc(site.gateway(), "client");
    for body in bodies {
        let first = expect_messages(client, &[body]);
        nack(client, &first[0], 0);
        let second = expect_messages(client, &[body]);
        ack(client, &second[0]);
    }
    assert_eq!(alter("--orderly off")["group"][0]["orderly"], false);
}

#[test]
fn a_failing_fifo_message_holds_up_only_its_message_group() {
    let site = gateway_cluster(&[]);
    site.create_topic(TopicSpec::new("t").queues(1).message_type(MessageType::Fifo));
    // `mqadmin` sends `consumeMessageOrderly: false` by default.
    let group = json!({ "groupName": "g", "consumeMessageOrderly": false, "retryMaxTimes": 1 });
    assert_eq!(put_group(&mut connect(&site), &group).code, 0);
    let client = &mut connect_grpc(site.gateway(), "client");
    assert_eq!(send_batch(client, FIFO, &["a0", "a1"]).status_code(), GRPC_OK);
    assert_eq!(send_batch(client, FIFO, &["b0", "b1", "b2"]).status_code(), GRPC_OK);
    assert_ne!(send_batch(client, FIFO, &["c0", "d0"]).status_code(), GRPC_OK);
    let is_sequential = consumer_settings(client, PUSH_CONSUMER).unwrap().nested_at(6).number_at(3);
    assert_eq!(is_sequential, 0, "b0 would wait in the client while a0 fails");
    let heads = expect_messages(client, &["a0", "b0"]);
    nack(client, &heads[0], 3600);
    ack(client, &heads[1]);
    for backoff_seconds in [0, 3600] {
        let receipts = expect_messages(client, &["b1"]);
        nack(client, &receipts[0], backoff_seconds);
    }
    // No backoff follows the last attempt.
    expect_messages(client, &["b2"]);
}

#[test]
fn the_first_grpc_send_creates_its_topic_and_a_route_request_does_not() {
    let site = gateway_cluster(&[]);
    let client = &mut connect_grpc(site.gateway(), "client");
    eventually("the topic has a route", || !client.query_route("t").repeated_at(2).is_empty());
    assert_eq!(client.query_route("%DLQ%g").status_code(), 40_402);
    assert!(site.run(async |client| client.admin().topics("t").await.unwrap().is_empty()));
    eventually("it is stored", || send_batch(client, NORMAL, &["first"]).status_code() == GRPC_OK);
    expect_messages(client, &["first"]);
}

#[test]
fn a_tag_or_key_of_16_kib_is_rejected_with_the_limit() {
    let site = gateway_cluster(&[]);
    create_topic_and_connect(&site, "t", 1);
    let client = &mut connect_grpc(site.gateway(), "client");
    for tag_or_key in [1, 2] {
        let mut send = |bytes: usize| {
            let system =
                ProtoMessage::new().with_bytes(tag_or_key, "x".repeat(bytes)).with_bytes(3, "id");
            let request = send_request_with("t", &system.with_varint(6, NORMAL), b"body");
            client.call_unary("SendMessage", &request)
        };
        assert_eq!(send(16_000).status_code(), GRPC_OK);
        assert_contains(send(16 << 10).status_message(), &["16384"]);
    }
}

#[test]
fn clients_of_lite_topics_are_rejected() {
    let site = gateway_cluster(&[]);
    let client = &mut connect_grpc(site.gateway(), "client");
    assert_contains(send_batch(client, LITE, &["x"]).status_message(), &["lite topics"]);
    assert_eq!(consumer_settings(client, LITE_PUSH_CONSUMER), Err("3".to_owned()));
    assert_contains(client.query_route("t").status_message(), &["lite topics"]);
}
