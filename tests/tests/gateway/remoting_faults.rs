//! RocketMQ's clients on their failure paths: restarts, repeated ids, large messages.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::remoting::{beat, connect, pull, topic};
use ringmq::{Message, TopicSpec};
use ringmq_tests::elections::free_address;
use ringmq_tests::remoting::{Answer, Remoting, gateway, stored};
use ringmq_tests::server::Process;
use ringmq_tests::site::{Site, read_topic, wait_for_topic};
use ringmq_tests::wait::eventually;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr, TcpStream};

const PULL: i64 = 11;
const QUERY: i64 = 12;
const OFFSET_AT: i64 = 29;
const BEAT: i64 = 34;
const CONSUMERS: i64 = 38;
const LOCK: i64 = 41;
const PUT_PAIR: i64 = 100;
const ROUTE: i64 = 105;
const SEND: i64 = 310;
const REPLY: i64 = 325;
const PUSH_REPLY: i64 = 326;
const POP: i64 = 200_050;
const ACK: i64 = 200_051;
const BUSY: i64 = 2;
const NOT_AVAILABLE: i64 = 14;
const NOT_LATEST: i64 = 25;
/// The longest frame that clients take.
const FRAME_BYTES: usize = 16 << 20;

/// Sends a message to queue 0, with further fields.
pub(super) fn send(to: &mut Remoting, topic: &str, more: &[(&str, &str)], body: &[u8]) -> Answer {
    let fields = [("a", "p"), ("b", topic), ("e", "0"), ("f", "0"), ("g", "1"), ("h", "0")];
    to.call(SEND, &[&fields, more].concat(), body)
}

pub(super) fn properties(all: &[(&str, &str)]) -> String {
    all.iter().map(|(key, value)| format!("{key}\u{1}{value}\u{2}")).collect()
}

fn pop(from: &mut Remoting, topic: &str) -> Answer {
    let fields = [("consumerGroup", "pops"), ("topic", topic), ("queueId", "-1")];
    let limits = [("maxMsgNums", "32"), ("invisibleTime", "600000"), ("pollTime", "20000")];
    from.call(POP, &[fields, limits].concat(), b"")
}

fn members(from: &mut Remoting, group: &str) -> Value {
    let list = from.call(CONSUMERS, &[("consumerGroup", group)], b"");
    if list.code == 0 { list.json()["consumerIdList"].clone() } else { json!([]) }
}

/// A gateway with the usual broker ports, at an address where nobody else listens.
fn gateway_at(ip: IpAddr, site: &Site) -> Process {
    let off = ["grpc", "mqtt", "amqp"].map(|protocol| format!("--{protocol}-port=0"));
    let own = [format!("--listen={ip}:0"), format!("--namesrv={}", site.namesrv())];
    Process::start("gateway", "ringmq-gateway", &[&off[..], &own].concat())
}

/// The port of each broker in the route of topic t.
fn ports(gateway: &Process) -> BTreeMap<String, u16> {
    let route = Remoting::connect(gateway.address()).call(ROUTE, &[("topic", "t")], b"");
    let brokers = if route.code == 0 { route.json()["brokerDatas"].clone() } else { json!([]) };
    let port = |broker: &Value| {
        let address: SocketAddr = broker["brokerAddrs"]["0"].as_str().unwrap().parse().unwrap();
        (broker["brokerName"].as_str().unwrap().to_owned(), address.port())
    };
    brokers.as_array().unwrap().iter().map(port).collect()
}

#[test]
fn a_broker_keeps_its_port_when_everything_restarts_and_it_is_late() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["broker-a", "broker-b"], &[]);
    site.run(async |client| client.admin().create_topic(TopicSpec::new("t")).await.unwrap());
    let [ip, other_ip] = [41, 42].map(|host| free_address(host).ip());
    let gateway = gateway_at(ip, &site);
    let expected = BTreeMap::from([("broker-a".to_owned(), 10921), ("broker-b".to_owned(), 10925)]);
    eventually("both have a port", || ports(&gateway) == expected);
    let pair = [("namespace", "RMQ_SYS_BROKER_PORTS"), ("key", "0"), ("value", "broker-b")];
    let changed = Remoting::connect(gateway.address()).call(PUT_PAIR, &pair, b"");

    gateway.kill();
    site.kill(0);
    site.restart_name_servers();
    let gateways = [gateway_at(ip, &site), gateway_at(other_ip, &site)];
    for gateway in &gateways {
        eventually("broker-b is in the route", || !ports(gateway).is_empty());
        assert_eq!(ports(gateway)["broker-b"], 10925);
    }
    assert_ne!(changed.code, 0, "tools cannot change the numbers");
    let mut b = Remoting::connect(SocketAddr::new(ip, 10925));
    let refused = send(&mut b, "t", &[("n", "broker-a")], b"for a");
    assert_eq!(refused.code, NOT_AVAILABLE, "{refused:?}");

    site.start(0);
    eventually("the port opens for cached routes", || TcpStream::connect((ip, 10921)).is_ok());
    for gateway in gateways {
        eventually("both have their ports", || ports(&gateway) == expected);
        assert_eq!(gateway.terminate(), Some(0));
    }
    site.end();
}

#[test]
fn an_orderly_consumer_gives_up_the_message_that_it_sends_whatever_its_id() {
    let site = gateway_site(&[]);
    let mut broker = topic(&site, "ns%t", 1);
    let id = ("UNIQ_KEY", "7F00000100002A9F0000000000000001");
    for body in ["first", "second", "third"] {
        assert_eq!(
            send(&mut broker, "ns%t", &[("i", &properties(&[id]))], body.as_bytes()).code,
            0
        );
    }
    let queue = json!({ "brokerName": "broker-a", "queueId": 0, "topic": "ns%t" });
    let lock = json!({ "consumerGroup": "ns%g", "clientId": "c", "mqSet": [queue] });
    assert_eq!(broker.call(LOCK, &[], lock.to_string().as_bytes()).code, 0);
    // As clients 4.x send it: the count only reaches the limit, and the topic lacks its namespace.
    let copy = properties(&[id, ("RETRY_TOPIC", "t"), ("DELAY", "5"), ("region", "eu")]);
    let sent = send(&mut broker, "%RETRY%ns%g", &[("i", &copy), ("j", "2"), ("l", "2")], b"second");
    assert_eq!(sent.code, 0, "{sent:?}");
    site.run(async |client| {
        wait_for_topic(&client, "%DLQ%ns%g").await;
        let letters = read_topic(&client, "%DLQ%ns%g").await;
        let letters: Vec<_> = letters.into_values().flatten().collect();
        assert_eq!((letters.len(), letters[0].body()), (1, &b"second"[..]));
        assert_eq!(letters[0].properties(), [("RMQ_SYS_ID", id.1), ("region", "eu")]);
        assert_eq!(&*letters[0].origin().unwrap().queue.topic, "ns%t");
    });
    site.end();
}

#[test]
fn an_orderly_consumer_gives_up_at_another_gateway_and_without_a_name_server() {
    let site = gateway_site(&[]).with_gateway(&[]);
    let mut first = topic(&site, "t", 1);
    let mut other = Remoting::connect(site.gateways[1].address()).of_topic("t");
    let id = ("UNIQ_KEY", "7F00000100002A9F0000000000000001");
    assert_eq!(send(&mut first, "t", &[("i", &properties(&[id]))], b"poison").code, 0);
    let queue = json!({ "brokerName": "broker-a", "queueId": 0, "topic": "t" });
    let lock = json!({ "consumerGroup": "g", "clientId": "c", "mqSet": [queue] }).to_string();
    eventually("it has the lock", || {
        first.call(LOCK, &[], lock.as_bytes()).json()["lockOKMQSet"] == json!([queue])
    });
    let copy = properties(&[id, ("RETRY_TOPIC", "t"), ("DELAY", "18")]);
    let mut give_up = || {
        let sent = send(&mut other, "%RETRY%g", &[("i", &copy), ("j", "2"), ("l", "2")], b"poison");
        assert_eq!(sent.code, 0, "{sent:?}");
    };
    give_up();
    site.run(async |client| wait_for_topic(&client, "%DLQ%g").await);
    site.name_servers[0].freeze();
    give_up();
    site.name_servers[0].thaw();
    let letters = site.run(async |client| read_topic(&client, "%DLQ%g").await);
    assert_eq!(letters.into_values().flatten().count(), 2);
    site.end();
}

#[test]
fn a_copy_below_its_limit_is_retried_and_the_retry_topic_stays_writable() {
    let site = gateway_site(&[]);
    let mut broker = topic(&site, "t", 1);
    let id = ("UNIQ_KEY", "7F00000100002A9F0000000000000001");
    assert_eq!(send(&mut broker, "t", &[("i", &properties(&[id]))], b"again").code, 0);
    let copy = properties(&[id, ("RETRY_TOPIC", "t"), ("DELAY", "1")]);
    let sent = send(&mut broker, "%RETRY%g", &[("i", &copy), ("j", "2"), ("l", "2")], b"again");
    assert_eq!(sent.code, 0, "{sent:?}");
    site.run(async |client| wait_for_topic(&client, "%RETRY%g").await);
    let route = connect(&site).call(ROUTE, &[("topic", "%RETRY%g")], b"").json();
    let queues = &route["queueDatas"][0];
    assert_eq!((&queues["perm"], &queues["writeQueueNums"]), (&json!(6), &json!(2)));
    broker.call(BEAT, &[], &beat("c", "g", "%RETRY%g"));
    let mut again = Vec::new();
    eventually("it comes again", || {
        again.extend((0..2).flat_map(|id| stored(&pull(&mut broker, "%RETRY%g", id, 0, 0).body)));
        !again.is_empty()
    });
    assert_eq!((again[0].consumed, &*again[0].body), (2, &b"again"[..]));
    site.end();
}

#[test]
fn two_applications_with_one_client_id_stay_in_their_groups() {
    let site = gateway_site(&[]);
    let (mut one, mut other) = (topic(&site, "t", 1), topic(&site, "t", 1));
    for _ in 0..2 {
        one.call(BEAT, &[], &beat("host@1", "billing", "t"));
        other.call(BEAT, &[], &beat("host@1", "shipping", "t"));
    }
    assert_eq!(members(&mut one, "billing"), json!(["host@1"]));
    assert_eq!(members(&mut one, "shipping"), json!(["host@1"]));
    drop(other);
    eventually("the other has left", || members(&mut one, "shipping") == json!([]));
    assert_eq!(members(&mut one, "billing"), json!(["host@1"]));
    site.end();
}

#[test]
fn messages_that_compress_well_come_in_frames_that_clients_take() {
    const COUNT: u64 = 20;
    let site = gateway_site(&[]);
    let mut broker = topic(&site, "t", 1);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        for _ in 0..COUNT {
            let _ = producer.send(Message::new("t", vec![b'x'; 1 << 20]).key("k")).await.unwrap();
        }
    });
    let offsets = |answer: &Answer| {
        assert!(answer.code == 0 && answer.body.len() < FRAME_BYTES, "{}", answer.body.len());
        stored(&answer.body).into_iter().map(|message| message.place.1).collect::<Vec<_>>()
    };
    broker.call(BEAT, &[], &beat("c", "g", "t"));
    let (mut pulled, mut next) = (Vec::new(), 0);
    while next < COUNT {
        let answer = pull(&mut broker, "t", 0, next, 0);
        pulled.extend(offsets(&answer));
        next = answer.number("nextBeginOffset");
    }
    let mut popped = Vec::new();
    while popped.len() < COUNT as usize {
        let answer = pop(&mut broker, "t");
        popped.extend(offsets(&answer));
        assert!(stored(&answer.body).iter().all(|message| message.consumed == 0));
    }
    assert_eq!((pulled, popped), ((0..COUNT).collect(), (0..COUNT).collect()));
    let times = [("beginTimestamp", "0"), ("endTimestamp", "9999999999999")];
    let found = broker.call(QUERY, &[[("topic", "t"), ("key", "k")], times].concat(), b"");
    assert_eq!(offsets(&found)[0], COUNT - 1, "the newest first");
    site.end();
}

#[test]
fn a_batch_is_marked_by_its_field_and_a_heartbeat_may_have_numbers() {
    let site = gateway_site(&[]);
    let mut broker = topic(&site, "t", 1);
    let entry = |body: &str| {
        let numbers = [22 + body.len() as u32, 0, 0, 0, body.len() as u32].map(u32::to_be_bytes);
        [numbers.as_flattened(), body.as_bytes(), &[0, 0]].concat()
    };
    let batch = [entry("one"), entry("two")].concat();
    for mark in ["true", "1"] {
        assert_eq!(send(&mut broker, "t", &[("m", mark)], &batch).code, 0);
    }
    let heartbeat = |model: u32| {
        let subscription = json!({ "topic": "t", "subString": "*", "subVersion": "17" });
        let group = json!({
            "groupName": "g", "consumeType": 1, "messageModel": model, "consumeFromWhere": 4,
            "subscriptionDataSet": [subscription],
        });
        json!({ "clientID": "c", "consumerDataSet": [group] }).to_string()
    };
    assert_ne!(broker.call(BEAT, &[], heartbeat(2).as_bytes()).code, 0, "there is no such model");
    assert_eq!(broker.call(BEAT, &[], heartbeat(1).as_bytes()).code, 0);
    let bodies: Vec<_> =
        stored(&pull(&mut broker, "t", 0, 0, 0).body).into_iter().map(|one| one.body).collect();
    assert_eq!(bodies, [b"one", b"two", b"one", b"two"]);
    site.end();
}

#[test]
fn a_popped_message_that_is_forwarded_gets_a_receipt_of_its_own() {
    let site = gateway_site(&[]);
    let (mut broker, _) = (topic(&site, "in", 1), topic(&site, "out", 1));
    assert_eq!(send(&mut broker, "in", &[], b"hello").code, 0);
    let first = stored(&pop(&mut broker, "in").body).remove(0);
    let receipt = &first.properties["POP_CK"];
    let forwarded = properties(&[("POP_CK", receipt)]);
    assert_eq!(send(&mut broker, "out", &[("i", &forwarded)], b"hello").code, 0);
    site.run(async |client| {
        assert!(read_topic(&client, "out").await[&0][0].properties().is_empty());
        // As a gateway of 0.2.0 stored it.
        let stale = Message::new("out", "hello").property("POP_CK", receipt);
        let _ = client.producer("p").build().await.unwrap().send(stale).await.unwrap();
    });
    let mut left = 2;
    while left > 0 {
        for message in stored(&pop(&mut broker, "out").body) {
            let own = &message.properties["POP_CK"];
            assert_ne!(own, receipt);
            assert_eq!(
                broker.call(ACK, &[("consumerGroup", "pops"), ("extraInfo", own)], b"").code,
                0
            );
            left -= 1;
        }
    }
    site.end();
}

#[test]
fn the_name_of_the_cluster_has_a_route_to_its_brokers() {
    let site = gateway_site(&[]);
    let route = connect(&site).call(ROUTE, &[("topic", "default")], b"");
    assert_eq!(route.json()["brokerDatas"][0]["brokerName"], "broker-a");
    assert_eq!(connect(&site).call(ROUTE, &[("topic", "other")], b"").code, 17);
    site.end();
}

#[test]
fn a_reply_finds_its_request_at_another_gateway_whatever_the_client_id() {
    let site = gateway_site(&["--requests-max=3"]);
    let other = gateway(&site.namesrv(), &[]);
    let mut requesters = [topic(&site, "t", 1), connect(&site).of_topic("t")];
    let request = |from: &mut Remoting, number: &str| {
        let own = [("REPLY_TO_CLIENT", "host@1"), ("CORRELATION_ID", number), ("TTL", "600000")];
        send(from, "t", &[("i", &properties(&own))], b"question").code
    };
    assert_eq!([request(&mut requesters[0], "0"), request(&mut requesters[1], "1")], [0, 0]);
    let mut replier = Remoting::connect(other.address()).of_topic("t");
    replier.call(BEAT, &[], &beat("c", "g", "t"));
    let mut asked = Vec::new();
    eventually("both are stored", || {
        asked = stored(&pull(&mut replier, "t", 0, 0, 0).body);
        asked.len() == 2
    });
    for question in asked.iter().rev() {
        let own =
            ["REPLY_TO_CLIENT", "CORRELATION_ID"].map(|key| (key, &*question.properties[key]));
        let fields = [("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &*properties(&own))];
        let replied = replier.call(REPLY, &fields, own[1].1.as_bytes());
        assert_eq!(replied.code, 0, "{replied:?}");
    }
    for (requester, number) in requesters.iter_mut().zip(["0", "1"]) {
        let (_, reply) = requester.read().unwrap();
        assert_eq!((reply.code, &*reply.body), (PUSH_REPLY, number.as_bytes()));
        let restored = properties(&[("REPLY_TO_CLIENT", "host@1"), ("CORRELATION_ID", number)]);
        assert_eq!(reply.fields["properties"], restored);
    }
    // The reply follows a client that connects again.
    assert_eq!(request(&mut connect(&site).of_topic("t"), "2"), 0);
    let mut again = connect(&site).of_topic("t");
    again.call(BEAT, &[], &beat("host@1", "other", "t"));
    let question = stored(&pull(&mut replier, "t", 0, 2, 20_000).body).remove(0);
    let own = properties(&[("REPLY_TO_CLIENT", &question.properties["REPLY_TO_CLIENT"])]);
    assert_eq!(
        replier.call(REPLY, &[("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &own)], b"2").code,
        0
    );
    let mut frames = std::iter::from_fn(|| again.read()).map(|(_, frame)| frame);
    assert_eq!(frames.find(|frame| frame.code == PUSH_REPLY).unwrap().body, b"2");
    let is_limited = (0..3).any(|_| request(&mut requesters[0], "unanswered") == BUSY);
    assert!(is_limited, "requests count until their reply");
    assert_eq!(other.terminate(), Some(0));
    site.end();
}

#[test]
fn a_pull_has_the_filter_of_its_own_client_and_never_an_older_one() {
    let site = gateway_site(&[]);
    let mut consumers = [topic(&site, "t", 1), connect(&site).of_topic("t")];
    for tag in ["a", "b"] {
        let sent =
            send(&mut consumers[0], "t", &[("i", &properties(&[("TAGS", tag)]))], tag.as_bytes());
        assert_eq!(sent.code, 0);
    }
    let subscribe = |to: &mut Remoting, id: &str, tags: &str, version: u64| {
        let subscription = json!({ "topic": "t", "subString": tags, "subVersion": version });
        let group = json!({ "groupName": "g", "subscriptionDataSet": [subscription] });
        let beat = json!({ "clientID": id, "consumerDataSet": [group] });
        assert_eq!(to.call(BEAT, &[], beat.to_string().as_bytes()).code, 0);
    };
    let pull = |from: &mut Remoting, version: &str| {
        let place = [("topic", "t"), ("queueId", "0"), ("queueOffset", "0")];
        let fields = [&place[..], &[("consumerGroup", "g"), ("subVersion", version)]].concat();
        let answer = from.call(PULL, &fields, b"");
        (answer.code, stored(&answer.body).into_iter().flat_map(|one| one.body).collect::<Vec<_>>())
    };
    subscribe(&mut consumers[0], "old", "a", 1);
    assert_eq!(pull(&mut consumers[0], "2"), (NOT_LATEST, vec![]));
    subscribe(&mut consumers[0], "old", "a || b", 2);
    subscribe(&mut consumers[1], "new", "b", 3);
    eventually("each gets its own", || pull(&mut consumers[0], "2") == (0, b"ab".to_vec()));
    assert_eq!(pull(&mut consumers[1], "3"), (0, b"b".to_vec()));
    site.end();
}

#[test]
fn the_start_of_a_pop_and_the_boundary_of_a_time_are_honoured() {
    let site = gateway_site(&["--young-queue-messages=0"]);
    let mut broker = topic(&site, "t", 1);
    for body in [b"one", b"two"] {
        assert_eq!(send(&mut broker, "t", &[], body).code, 0);
    }
    let mut at = |timestamp: &str, boundary: &str| {
        let place = [("topic", "t"), ("queueId", "0")];
        let fields = [place, [("timestamp", timestamp), ("boundaryType", boundary)]].concat();
        broker.call(OFFSET_AT, &fields, b"").number("offset")
    };
    eventually("both are visible", || at("9999999999999", "LOWER") == 2);
    assert_eq!([at("9999999999999", "UPPER"), at("1", "UPPER"), at("1", "LOWER")], [1, 0, 0]);
    for (group, mode, wait_ms, has_old) in
        [("last", "1", "0", false), ("first", "0", "20000", true)]
    {
        let fields = [("consumerGroup", group), ("topic", "t"), ("initMode", mode)];
        let limits = [("maxMsgNums", "32"), ("invisibleTime", "600000"), ("pollTime", wait_ms)];
        let popped = broker.call(POP, &[fields, limits].concat(), b"");
        assert_eq!(!popped.body.is_empty(), has_old, "{popped:?}");
    }
    site.end();
}

#[test]
fn a_reply_needs_only_the_broker_of_its_request() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["a", "b"], &[]).with_gateway(&[]);
    let spec = TopicSpec::new("t").queues(1);
    site.run(async |client| client.admin().create_topic(spec).await.unwrap());
    let route = connect(&site).call(ROUTE, &[("topic", "t")], b"").json();
    let b = route["brokerDatas"].as_array().unwrap().iter().find(|it| it["brokerName"] == "b");
    let b = b.unwrap()["brokerAddrs"]["0"].as_str().unwrap().parse().unwrap();
    let [mut requester, mut replier] = [b; 2].map(Remoting::connect);
    let own = properties(&[("REPLY_TO_CLIENT", "host@1"), ("TTL", "600000")]);
    assert_eq!(send(&mut requester, "t", &[("i", &own)], b"question").code, 0);
    replier.call(BEAT, &[], &beat("c", "g", "t"));
    let question = stored(&pull(&mut replier, "t", 0, 0, 0).body).remove(0);
    eventually("`group members` points to the replier", || {
        ringmq_tests::cli::ringmq(&site.namesrv(), "group members g").err.contains("1 consumer")
    });
    site.kill(0);
    let own = properties(&[("REPLY_TO_CLIENT", &question.properties["REPLY_TO_CLIENT"])]);
    let replied =
        replier.call(REPLY, &[("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &own)], b"x");
    assert_eq!(replied.code, 0, "{replied:?}");
    assert_eq!(requester.read().unwrap().1.code, PUSH_REPLY);
}

#[test]
fn one_way_sends_beyond_the_limit_of_requests_wait() {
    let site = gateway_site(&["--requests-max=3"]);
    let (mut producer, mut consumer) = (topic(&site, "t", 1), connect(&site).of_topic("t"));
    let fields = [("a", "p"), ("b", "t"), ("e", "0"), ("f", "0"), ("g", "1"), ("h", "0")];
    let mut request = producer.request(SEND, &fields, b"x");
    let flag = request.windows(8).position(|bytes| bytes == br#""flag":0"#).unwrap();
    request[flag + 7] = b'2';
    producer.send_raw(&request.repeat(30));
    consumer.call(BEAT, &[], &beat("c", "g", "t"));
    eventually("all are stored", || stored(&pull(&mut consumer, "t", 0, 0, 0).body).len() == 30);
}
