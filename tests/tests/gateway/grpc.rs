//! `docs/internals/guarantees.md`, "RocketMQ's clients": the gateway as clients with gRPC see it.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, Queue, TopicSpec};
use ringmq_tests::grpc::{Fields, Grpc};
use ringmq_tests::remoting::{Remoting, gateway};
use ringmq_tests::server::Process;
use ringmq_tests::site::Site;
use ringmq_tests::wait::eventually;
use std::io::Read;
use std::net::TcpStream;

const OK: u64 = 20_000;
const TOO_MANY: u64 = 42_900;
/// Statuses of gRPC itself.
const INVALID_ARGUMENT: &str = "3";
const RESOURCE_EXHAUSTED: &str = "8";
const OUT_OF_RANGE: &str = "11";
const INTERNAL: &str = "13";

/// A cluster with two messages in topic `t`.
fn site(folder: &std::path::Path) -> Site {
    let site = Site::new(folder, &["--shards=2"]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(1)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let both = producer.send_batch(["0", "1"].map(|body| Message::new("t", body))).await;
        assert_eq!(both.unwrap().len(), 2);
    });
    site
}

/// A push consumer's request for one message.
fn receive(group: &str) -> Fields {
    let queue = Fields::new().name(1, "t");
    Fields::new().name(1, group).part(2, &queue).number(4, 1).number(6, 1).part(7, &Fields::new())
}

/// Body and number of the attempt of a received message, or why there is none.
fn received(client: &mut Grpc, group: &str) -> Result<(String, u64), u64> {
    let answer = client.call("ReceiveMessage", &receive(group)).unwrap();
    match answer[0].get_part(1).get_number(1) {
        OK => {
            let message = answer[1].get_part(2);
            Ok((message.get_text(4), message.get_part(3).get_number(16)))
        }
        refused => Err(refused),
    }
}

/// The same, but a poll that ends before the message is there is repeated.
fn awaited(client: &mut Grpc, group: &str) -> Result<(String, u64), u64> {
    const NO_MESSAGE: Result<(String, u64), u64> = Err(40_401);
    let mut last = NO_MESSAGE;
    eventually("a message comes", || {
        last = received(client, group);
        last != NO_MESSAGE
    });
    last
}

fn connect(gateway: &Process, id: &'static str) -> Grpc {
    Grpc::connect(gateway.value("grpc"), id)
}

#[test]
fn a_message_leaves_a_push_consumer_that_has_it_for_too_long() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(folder.path());
    let gateway = gateway(&site.namesrv(), &["--consume-timeout=300 ms"]);
    let mut client = connect(&gateway, "slow");
    assert_eq!(awaited(&mut client, "g"), Ok(("0".to_owned(), 1)));
    let mut seen = Vec::new();
    eventually("it comes again", || {
        seen.extend(received(&mut client, "g").ok());
        seen.contains(&("0".to_owned(), 2))
    });
    assert_eq!(gateway.terminate(), Some(0));
    site.end();
}

#[test]
fn the_messages_of_a_killed_push_consumer_go_to_others() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(folder.path());
    let gateway = gateway(&site.namesrv(), &["--client-expiry=1 s"]);
    let mut killed = connect(&gateway, "killed");
    assert_eq!(awaited(&mut killed, "g"), Ok(("0".to_owned(), 1)));
    drop(killed);
    let (mut other, mut seen) = (connect(&gateway, "other"), Vec::new());
    eventually("it comes again", || {
        seen.extend(received(&mut other, "g").ok());
        seen.contains(&("0".to_owned(), 2))
    });
    assert_eq!(gateway.terminate(), Some(0));
    site.end();
}

#[test]
fn a_gateway_keeps_no_message_that_nobody_asks_it_for() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(2)).await.unwrap()
    });
    let gateways = [(); 2].map(|()| gateway(&site.namesrv(), &["--client-expiry=1h"]));
    let mut first = connect(&gateways[0], "first");
    let polling = std::thread::spawn(move || {
        let (queue, hour) = (Fields::new().name(1, "t"), Fields::new().number(1, 3600));
        let request = Fields::new().name(1, "g").part(2, &queue).number(4, 1).part(5, &hour);
        first.call("ReceiveMessage", &request).unwrap()[1].get_part(2).get_text(4)
    });
    eventually("a poll waits at each shard", || site.broker().metric("ringmq_waiting_pops") > 1.0);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for id in [0, 1] {
            let queue = Queue::new("t", "broker-a", id);
            drop(producer.send(Message::new("t", id.to_string()).queue(queue)).await.unwrap());
        }
    });
    let other = if polling.join().unwrap() == "0" { "1" } else { "0" };
    assert_eq!(awaited(&mut connect(&gateways[1], "second"), "g"), Ok((other.to_owned(), 1)));
}

#[test]
fn messages_of_an_answer_that_a_client_gives_up_come_again() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--shards=2"]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(1)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        // More than HTTP/2 sends without being asked for.
        let _ = producer.send(Message::new("t", "long".repeat(1_000_000))).await.unwrap();
    });
    let gateway = gateway(&site.namesrv(), &[]);
    let mut client = connect(&gateway, "hasty");
    client.give_up("ReceiveMessage", &receive("g"));
    let mut attempt = 0;
    eventually("it comes again", || {
        attempt = received(&mut client, "g").map_or(0, |(_, attempt)| attempt);
        attempt > 0
    });
    assert_eq!(attempt, 2);
    assert_eq!(gateway.terminate(), Some(0));
    site.end();
}

#[test]
fn a_group_continues_where_it_was_with_either_protocol() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(folder.path());
    let gateway = gateway(&site.namesrv(), &[]);
    let mut remoting = Remoting::connect(gateway.address()).of_topic("t");
    let mut grpc = connect(&gateway, "c");
    let of = |group| [("consumerGroup", group), ("topic", "t"), ("queueId", "0")];
    let commit = [&of("from-remoting")[..], &[("commitOffset", "1")]].concat();
    assert_eq!(remoting.call(15, &commit, b"").code, 0);
    assert_eq!(received(&mut grpc, "from-remoting"), Ok(("1".to_owned(), 1)));
    let answer = grpc.call("ReceiveMessage", &receive("from-grpc")).unwrap();
    let receipt = answer[1].get_part(2).get_part(3).get_text(12);
    let entry = Fields::new().text(2, receipt);
    let ack = Fields::new().name(1, "from-grpc").name(2, "t").part(3, &entry);
    assert_eq!(grpc.ask("AckMessage", &ack).get_part(1).get_number(1), OK);
    assert_eq!(remoting.call(14, &of("from-grpc"), b"").number("offset"), 1);
    assert_eq!(grpc.ask("AckMessage", &ack).get_part(1).get_number(1), 40_013, "it is used up");
    assert_eq!(gateway.terminate(), Some(0));
    site.end();
}

#[test]
fn what_grpc_clients_cannot_have_is_refused_and_the_others_go_on() {
    let folder = tempfile::tempdir().unwrap();
    let site = site(folder.path());
    let flags =
        ["--receivers-max=1", "--held-max=1", "--frame-bytes-max=64 KiB", "--idle-timeout=5 s"];
    let serving = gateway(&site.namesrv(), &flags);
    let mut silent = TcpStream::connect(serving.value("grpc")).unwrap();
    let mut good = connect(&serving, "good");
    // What a producer says of itself.
    let producer = Fields::new().number(1, 1).part(5, &Fields::new().name(1, "t"));
    let settings = good.ask("Telemetry", &Fields::new().part(2, &producer)).get_part(2);
    assert_eq!(settings.get_part(5).get_number(2), 4 << 20, "the longest body");
    let full = gateway(&site.namesrv(), &["--clients-max=0"]);
    let refused = connect(&full, "one").call("Telemetry", &Fields::new().part(2, &producer));
    assert_eq!(refused, Err(RESOURCE_EXHAUSTED.to_owned()), "clients_max");
    assert_eq!(full.terminate(), Some(0));
    let nothing = Fields::new().part(2, &Fields::new());
    assert_eq!(good.call("Telemetry", &nothing), Err(INVALID_ARGUMENT.to_owned()));

    assert_eq!(awaited(&mut good, "g"), Ok(("0".to_owned(), 1)));
    assert_eq!(received(&mut good, "g"), Err(TOO_MANY), "held_max");
    // Whoever leaves gives back what it has.
    good.ask("NotifyClientTermination", &Fields::new());
    let mut seen = Vec::new();
    eventually("it comes again", || {
        seen.extend(received(&mut good, "g").ok());
        good.ask("NotifyClientTermination", &Fields::new());
        seen.contains(&("0".to_owned(), 2))
    });
    let simple = Fields::new().name(1, "other").part(2, &Fields::new().name(1, "t"));
    let simple = simple.part(5, &Fields::new().number(1, 10));
    let refused = good.call("ReceiveMessage", &simple).unwrap();
    assert_eq!(refused[0].get_part(1).get_number(1), TOO_MANY, "receivers_max");

    // Bytes that are no message, one that is too long, and an unknown request.
    let damaged = Fields::new().text(1, [0xff; 9]);
    assert_eq!(good.call("QueryRoute", &damaged), Err(INTERNAL.to_owned()));
    let long = Fields::new().text(1, vec![b'x'; 70_000]);
    assert_eq!(good.call("SendMessage", &long), Err(OUT_OF_RANGE.to_owned()));
    assert_eq!(good.call("Unheard", &Fields::new()), Err("12".to_owned()));
    let empty = good.ask("SendMessage", &Fields::new()).get_part(1);
    assert!(empty.get_number(1) == 40_016 && empty.get_text(2).contains("no message"), "{empty:?}");
    let unknown = good.ask("QueryRoute", &Fields::new().name(1, "unknown")).get_part(1);
    assert_eq!(unknown.get_number(1), 40_402);
    let nobody = connect(&serving, "").ask("Heartbeat", &Fields::new()).get_part(1);
    assert!(nobody.get_number(1) == 40_017 && nobody.get_text(2).contains("x-mq-client-id"));
    assert_eq!(good.ask("QueryRoute", &Fields::new().name(1, "t")).get_part(1).get_number(1), OK);
    assert_eq!(silent.read(&mut [0]).unwrap(), 0, "it said nothing and is closed");
    assert_eq!(serving.terminate(), Some(0));
    site.end();
}
