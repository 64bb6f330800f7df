//! `docs/internals/guarantees.md`, "RocketMQ's clients": order, batches, new topics and lite topics with gRPC.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::remoting::{connect, topic};
use super::remoting_fields::{put_group, send};
use ringmq::{MessageType, TopicSpec};
use ringmq_tests::cli;
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use serde_json::json;

const OK: u64 = 20_000;
/// Message types.
const NORMAL: u64 = 1;
const FIFO: u64 = 2;
const LITE: u64 = 5;
/// Client types.
const PUSH_CONSUMER: u64 = 2;
const LITE_PUSH_CONSUMER: u64 = 5;

fn client(site: &Site) -> Grpc {
    Grpc::connect(site.gateway().value("grpc"), "client")
}

fn code(response: &Fields) -> u64 {
    response.get_part(1).get_number(1)
}

/// Sends to topic `t`. The message group of a FIFO message is the first letter of its body.
fn send_batch(client: &mut Grpc, kind: u64, bodies: &[&str]) -> Fields {
    let add = |request: Fields, body: &&str| {
        let group = if kind == FIFO { &body[..1] } else { "" };
        let system = Fields::new().text(3, body).number(6, kind).text(17, group);
        request.part(1, &Fields::new().name(1, "t").part(3, &system).text(4, body))
    };
    client.ask("SendMessage", &bodies.iter().fold(Fields::new(), add))
}

/// The settings that a consumer of group `g` gets.
fn settings(client: &mut Grpc, kind: u64) -> Result<Fields, String> {
    let subscription = Fields::new().name(1, "g").part(2, &Fields::new().name(1, "t"));
    let settings = Fields::new().number(1, kind).part(6, &subscription);
    Ok(client.call("Telemetry", &Fields::new().part(2, &settings))?[0].get_part(2))
}

/// Checks the bodies of a push consumer's next response with messages. Returns their receipts.
#[track_caller]
fn receive(client: &mut Grpc, bodies: &[&str]) -> Vec<String> {
    let request = Fields::new().name(1, "g").part(2, &Fields::new().name(1, "t")).number(4, 32);
    let request = request.number(6, 1).part(7, &Fields::new().number(1, 1));
    let mut messages = Vec::new();
    eventually("messages come", || {
        let parts = client.call("ReceiveMessage", &request).unwrap();
        messages.extend(parts.iter().flat_map(|part| part.get_parts(2)));
        !messages.is_empty()
    });
    assert_eq!(Vec::from_iter(messages.iter().map(|it| it.get_text(4))), bodies);
    messages.iter().map(|it| it.get_part(3).get_text(12)).collect()
}

fn ack(client: &mut Grpc, receipt: &str) {
    let request = Fields::new().name(1, "g").part(3, &Fields::new().text(2, receipt));
    assert_eq!(code(&client.ask("AckMessage", &request)), OK);
}

fn nack(client: &mut Grpc, receipt: &str, seconds: u64) {
    let request = Fields::new().name(1, "g").text(3, receipt);
    let request = request.part(4, &Fields::new().number(1, seconds));
    assert_eq!(code(&client.ask("ChangeInvisibleDuration", &request)), OK);
}

#[test]
fn an_orderly_group_gets_each_queue_of_any_topic_in_order() {
    let site = gateway_site(&[]).keeping_ports();
    let broker = &mut topic(&site, "t", 1);
    let group = json!({ "groupName": "g", "consumeMessageOrderly": true });
    assert_eq!(put_group(broker, &group).code, 0);
    let bodies = ["a=1", "__SHARDINGKEY=a", "__SHARDINGKEY=b"];
    for body in bodies {
        assert_eq!(send(broker, "0", body).code, 0);
    }
    let site = site.kill_and_restart();
    site.run(async |_| {});
    let alter = |flag: &str| cli::json(&site.namesrv(), &format!("group alter g {flag}"));
    assert_eq!(alter("--max-attempts 5")["group"][0]["orderly"], true);
    let client = &mut client(&site);
    for body in bodies {
        let first = receive(client, &[body]);
        nack(client, &first[0], 0);
        let second = receive(client, &[body]);
        ack(client, &second[0]);
    }
    assert_eq!(alter("--orderly off")["group"][0]["orderly"], false);
}

#[test]
fn a_failing_fifo_message_holds_up_only_its_message_group() {
    let site = gateway_site(&[]);
    let spec = TopicSpec::new("t").queues(1).message_type(MessageType::Fifo);
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    // `mqadmin` sends this unless it is told otherwise.
    let group = json!({ "groupName": "g", "consumeMessageOrderly": false, "retryMaxTimes": 1 });
    assert_eq!(put_group(&mut connect(&site), &group).code, 0);
    let client = &mut client(&site);
    assert_eq!(code(&send_batch(client, FIFO, &["a0", "a1"])), OK);
    assert_eq!(code(&send_batch(client, FIFO, &["b0", "b1", "b2"])), OK);
    assert_ne!(code(&send_batch(client, FIFO, &["c0", "d0"])), OK);
    let is_sequential = settings(client, PUSH_CONSUMER).unwrap().get_part(6).get_number(3);
    assert_eq!(is_sequential, 0, "b0 would wait in the client while a0 fails");
    let heads = receive(client, &["a0", "b0"]);
    nack(client, &heads[0], 3600);
    ack(client, &heads[1]);
    for backoff_seconds in [0, 3600] {
        let receipts = receive(client, &["b1"]);
        nack(client, &receipts[0], backoff_seconds);
    }
    // No backoff follows the last attempt.
    receive(client, &["b2"]);
}

#[test]
fn the_first_grpc_send_creates_its_topic_and_a_route_request_does_not() {
    let site = gateway_site(&[]);
    let client = &mut client(&site);
    eventually("the topic has a route", || {
        !client.ask("QueryRoute", &Fields::new().name(1, "t")).get_parts(2).is_empty()
    });
    assert_eq!(code(&client.ask("QueryRoute", &Fields::new().name(1, "%DLQ%g"))), 40_402);
    assert!(site.run(async |client| client.admin().topics("t").await.unwrap().is_empty()));
    eventually("it is stored", || code(&send_batch(client, NORMAL, &["first"])) == OK);
    receive(client, &["first"]);
}

#[test]
fn a_tag_or_key_of_16_kib_is_refused_with_the_limit() {
    let site = gateway_site(&[]);
    topic(&site, "t", 1);
    let client = &mut client(&site);
    for tag_or_key in [1, 2] {
        let mut send = |bytes: usize| {
            let system = Fields::new().text(tag_or_key, "x".repeat(bytes)).text(3, "id");
            let message = Fields::new().name(1, "t").part(3, &system.number(6, NORMAL));
            client.ask("SendMessage", &Fields::new().part(1, &message.text(4, "body")))
        };
        assert_eq!(code(&send(16_000)), OK);
        let error = send(16 << 10).get_part(1).get_text(2);
        assert!(error.contains("16384"), "{error}");
    }
}

#[test]
fn clients_of_lite_topics_are_refused() {
    let site = gateway_site(&[]);
    let client = &mut client(&site);
    let error = send_batch(client, LITE, &["x"]).get_part(1).get_text(2);
    assert!(error.contains("lite topics"), "{error}");
    assert_eq!(settings(client, LITE_PUSH_CONSUMER), Err("3".to_owned()));
    let error = client.ask("QueryRoute", &Fields::new().name(1, "t")).get_part(1).get_text(2);
    assert!(error.contains("lite topics"), "{error}");
}
