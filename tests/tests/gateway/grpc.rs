//! RocketMQ's clients: the gateway as gRPC clients see it.

use super::clients::{access_key, connect_grpc, connect_remoting, create_access_key, produce};
use super::codes::GRPC_OK;
use super::{new_gateway, secured_gateway};
use crate::access::secured_cluster;
use crate::access::users::wait_for_user;
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Message, Queue, TopicSpec};
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, eventually};
use ringmq_tests::grpc::{GrpcTestClient, ProtoMessage};
use ringmq_tests::signatures::grpc_headers;
use std::io::Read;
use std::net::TcpStream;

const TOO_MANY_REQUESTS: u64 = 42_900;
/// Status codes of gRPC itself, as opposed to RocketMQ's.
const INVALID_ARGUMENT: &str = "3";
const RESOURCE_EXHAUSTED: &str = "8";
const OUT_OF_RANGE: &str = "11";
const INTERNAL: &str = "13";

/// Starts a cluster with two messages in topic `t`.
fn start_cluster() -> Cluster {
    let site = Cluster::single().topic("t", 1).start();
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let both = producer.send_batch(["0", "1"].map(|body| Message::new("t", body))).await;
        assert_eq!(both.unwrap().len(), 2);
    });
    site
}

/// A push consumer's request for one message.
fn push_request(group: &str) -> ProtoMessage {
    let queue = ProtoMessage::new().with_resource(1, "t");
    ProtoMessage::new()
        .with_resource(1, group)
        .with_nested(2, &queue)
        .with_varint(4, 1)
        .with_varint(6, 1)
        .with_nested(7, &ProtoMessage::new())
}

/// Polls once. Returns the message's body and delivery attempt, or the error code.
fn try_receive(client: &mut GrpcTestClient, group: &str) -> Result<(String, u64), u64> {
    let response = client.call("ReceiveMessage", &push_request(group)).unwrap();
    match response[0].status_code() {
        GRPC_OK => {
            let message = response[1].nested_at(2);
            Ok((message.text_at(4), message.nested_at(3).number_at(16)))
        }
        rejected => Err(rejected),
    }
}

/// Like `try_receive`, but polls again while there is no message.
fn wait_for_message(client: &mut GrpcTestClient, group: &str) -> Result<(String, u64), u64> {
    const NO_MESSAGE: Result<(String, u64), u64> = Err(40_401);
    let mut last = NO_MESSAGE;
    eventually("a message comes", || {
        last = try_receive(client, group);
        last != NO_MESSAGE
    });
    last
}

/// Polls until the first message comes for the second time.
fn wait_for_redelivery(client: &mut GrpcTestClient) {
    eventually("it comes again", || try_receive(client, "g") == Ok(("0".to_owned(), 2)));
}

#[test]
fn a_message_is_redelivered_if_a_push_consumer_holds_it_too_long() {
    let site = start_cluster();
    let gateway = new_gateway(&site, &["--consume-timeout=300 ms"]);
    let mut client = connect_grpc(&gateway, "slow");
    assert_eq!(wait_for_message(&mut client, "g"), Ok(("0".to_owned(), 1)));
    wait_for_redelivery(&mut client);
    gateway.stop();
    site.shut_down();
}

#[test]
fn the_messages_of_a_killed_push_consumer_go_to_others() {
    let site = start_cluster();
    let gateway = new_gateway(&site, &["--client-expiry=1 s"]);
    let mut killed = connect_grpc(&gateway, "killed");
    assert_eq!(wait_for_message(&mut killed, "g"), Ok(("0".to_owned(), 1)));
    drop(killed);
    let mut other = connect_grpc(&gateway, "other");
    wait_for_redelivery(&mut other);
    gateway.stop();
    site.shut_down();
}

#[test]
fn a_client_that_leaves_releases_no_messages_of_another_user_with_its_id() {
    let cluster = secured_cluster(&["a"]);
    let users = ["shop", "billing"];
    cluster.block_on(async {
        let root = wait_for_user(&cluster, "root").await;
        let admin = root.admin();
        admin.create_topic(TopicSpec::new("t").queues(1)).await.unwrap();
        for name in users {
            let user = UserSpec::new(name)
                .password(password(name))
                .rule(Rule::allow([Action::Subscribe]).topics("t"))
                .rule(Rule::allow([Action::Subscribe]).groups("*"));
            admin.create_user(user).await.unwrap();
            create_access_key(&root, name).await;
        }
        let producer = root.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("t", "0")).await.unwrap();
    });
    // The limit shows at once whether the gateway still has the lease.
    let gateway = secured_gateway(&cluster, &["--held-max=1"]);
    let [mut holder, mut other] = users.map(|name| {
        let mut client = connect_grpc(&gateway, "same");
        client.headers = grpc_headers(&access_key(name));
        client
    });
    eventually("a message comes", || try_receive(&mut holder, "g").is_ok());
    let response = other.call_unary("NotifyClientTermination", &ProtoMessage::new());
    assert_eq!(response.status_code(), GRPC_OK);
    assert_eq!(try_receive(&mut holder, "g"), Err(TOO_MANY_REQUESTS));
    holder.call_unary("NotifyClientTermination", &ProtoMessage::new());
    assert_eq!(wait_for_message(&mut holder, "g"), Ok(("0".to_owned(), 2)));
}

#[test]
fn a_gateway_releases_messages_that_no_client_requests() {
    let site = Cluster::single().topic("t", 2).start();
    let gateways = [(); 2].map(|()| new_gateway(&site, &["--client-expiry=1h"]));
    let mut first = connect_grpc(&gateways[0], "first");
    let polling = std::thread::spawn(move || {
        let queue = ProtoMessage::new().with_resource(1, "t");
        let hour = ProtoMessage::new().with_varint(1, 3600);
        let request = ProtoMessage::new()
            .with_resource(1, "g")
            .with_nested(2, &queue)
            .with_varint(4, 1)
            .with_nested(5, &hour);
        first.call("ReceiveMessage", &request).unwrap()[1].nested_at(2).text_at(4)
    });
    eventually("a poll waits at each shard", || {
        site.first_broker().metric("ringmq_waiting_pops") > 1.0
    });
    let message =
        |id: u32| Message::new("t", id.to_string()).queue(Queue::new("t", "broker-a", id));
    produce(&site, [0, 1].map(message));
    let other = if polling.join().unwrap() == "0" { "1" } else { "0" };
    assert_eq!(
        wait_for_message(&mut connect_grpc(&gateways[1], "second"), "g"),
        Ok((other.to_owned(), 1))
    );
}

#[test]
fn messages_of_a_cancelled_response_are_redelivered() {
    let site = Cluster::single().topic("t", 1).start();
    // Larger than the HTTP/2 flow-control window.
    produce(&site, [Message::new("t", "long".repeat(1_000_000))]);
    let gateway = new_gateway(&site, &[]);
    let mut client = connect_grpc(&gateway, "hasty");
    client.call_and_cancel("ReceiveMessage", &push_request("g"));
    let mut attempt = 0;
    eventually("it comes again", || {
        attempt = try_receive(&mut client, "g").map_or(0, |(_, attempt)| attempt);
        attempt > 0
    });
    assert_eq!(attempt, 1, "the client has not got it");
    gateway.stop();
    site.shut_down();
}

#[test]
fn a_group_continues_where_it_was_with_either_protocol() {
    let site = start_cluster();
    let gateway = new_gateway(&site, &[]);
    let mut remoting = connect_remoting(&gateway, "t");
    let mut grpc = connect_grpc(&gateway, "c");
    let queue_fields = |group| [("consumerGroup", group), ("topic", "t"), ("queueId", "0")];
    let commit = [&queue_fields("from-remoting")[..], &[("commitOffset", "1")]].concat();
    assert_eq!(remoting.call(15, &commit, b"").code, 0);
    assert_eq!(try_receive(&mut grpc, "from-remoting"), Ok(("1".to_owned(), 1)));
    let response = grpc.call("ReceiveMessage", &push_request("from-grpc")).unwrap();
    let receipt = response[1].nested_at(2).nested_at(3).text_at(12);
    let entry = ProtoMessage::new().with_bytes(2, receipt);
    let ack = ProtoMessage::new()
        .with_resource(1, "from-grpc")
        .with_resource(2, "t")
        .with_nested(3, &entry);
    assert_eq!(grpc.call_unary("AckMessage", &ack).status_code(), GRPC_OK);
    assert_eq!(remoting.call(14, &queue_fields("from-grpc"), b"").numeric_field("offset"), 1);
    assert_eq!(grpc.call_unary("AckMessage", &ack).status_code(), 40_013, "it is used up");
    gateway.stop();
    site.shut_down();
}

#[test]
fn invalid_or_excess_grpc_requests_are_rejected_and_others_still_work() {
    let site = start_cluster();
    let flags =
        ["--receivers-max=1", "--held-max=1", "--frame-bytes-max=64 KiB", "--idle-timeout=5 s"];
    let serving = new_gateway(&site, &flags);
    let mut silent = TcpStream::connect(serving.address_of("grpc")).unwrap();
    let mut good = connect_grpc(&serving, "good");
    // The settings that a producer reports.
    let producer = ProtoMessage::new()
        .with_varint(1, 1)
        .with_nested(5, &ProtoMessage::new().with_resource(1, "t"));
    let settings =
        good.call_unary("Telemetry", &ProtoMessage::new().with_nested(2, &producer)).nested_at(2);
    assert_eq!(settings.nested_at(5).number_at(2), 4 << 20, "the longest body");
    let full = new_gateway(&site, &["--clients-max=0"]);
    let rejected = connect_grpc(&full, "one")
        .call("Telemetry", &ProtoMessage::new().with_nested(2, &producer));
    assert_eq!(rejected, Err(RESOURCE_EXHAUSTED.to_owned()), "clients_max");
    full.stop();
    let nothing = ProtoMessage::new().with_nested(2, &ProtoMessage::new());
    assert_eq!(good.call("Telemetry", &nothing), Err(INVALID_ARGUMENT.to_owned()));

    assert_eq!(wait_for_message(&mut good, "g"), Ok(("0".to_owned(), 1)));
    assert_eq!(try_receive(&mut good, "g"), Err(TOO_MANY_REQUESTS), "held_max");
    // A client that terminates releases its messages.
    good.call_unary("NotifyClientTermination", &ProtoMessage::new());
    let mut seen = Vec::new();
    eventually("it comes again", || {
        seen.extend(try_receive(&mut good, "g").ok());
        good.call_unary("NotifyClientTermination", &ProtoMessage::new());
        seen.contains(&("0".to_owned(), 2))
    });
    let simple = ProtoMessage::new()
        .with_resource(1, "other")
        .with_nested(2, &ProtoMessage::new().with_resource(1, "t"));
    let simple = simple.with_nested(5, &ProtoMessage::new().with_varint(1, 10));
    let served = good.call("ReceiveMessage", &simple).unwrap();
    assert_eq!(served[0].status_code(), 20_000, "an idle consumer makes space");

    // A malformed message, an oversized one, and an unknown method.
    let malformed = ProtoMessage::new().with_bytes(1, [0xff; 9]);
    assert_eq!(good.call("QueryRoute", &malformed), Err(INTERNAL.to_owned()));
    let long = ProtoMessage::new().with_bytes(1, vec![b'x'; 70_000]);
    assert_eq!(good.call("SendMessage", &long), Err(OUT_OF_RANGE.to_owned()));
    assert_eq!(good.call("Unheard", &ProtoMessage::new()), Err("12".to_owned()));
    let empty = good.call_unary("SendMessage", &ProtoMessage::new()).nested_at(1);
    assert!(empty.number_at(1) == 40_016 && empty.text_at(2).contains("no message"), "{empty:?}");
    assert_eq!(good.query_route("unknown").status_code(), 40_402);
    let nobody =
        connect_grpc(&serving, "").call_unary("Heartbeat", &ProtoMessage::new()).nested_at(1);
    assert!(nobody.number_at(1) == 40_017 && nobody.text_at(2).contains("x-mq-client-id"));
    assert_eq!(good.query_route("t").status_code(), GRPC_OK);
    assert_eq!(silent.read(&mut [0]).unwrap(), 0, "it said nothing and is closed");
    serving.stop();
    site.shut_down();
}
