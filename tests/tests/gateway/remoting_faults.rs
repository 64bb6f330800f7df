//! RocketMQ's clients on their failure paths: restarts, repeated ids, large messages.

use super::clients::{connect_remoting, produce, remoting_send_fields, stored_records};
use super::codes::{
    HEART_BEAT, LOCK, POP, PULL, PUT_KV_CONFIG, QUERY, ROUTE, SEND, SERVICE_NOT_AVAILABLE,
    SYSTEM_BUSY,
};
use super::remoting::{
    connect, consumer_ids, create_topic_and_connect, heartbeat_body, join_group, pull, pull_first,
};
use super::{gateway_cluster, new_gateway, two_gateways};
use ringmq::{Message, TopicSpec};
use ringmq_test_kit::messages::{read_topic, wait_for_topic};
use ringmq_test_kit::{Cluster, ServerProcess, TestServer, eventually};
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient, decode_messages};
use serde_json::{Value, json};
use std::collections::BTreeMap;
use std::net::{SocketAddr, TcpStream};

const SEARCH_OFFSET: i64 = 29;
const REPLY: i64 = 325;
const PUSH_REPLY: i64 = 326;
const ACK: i64 = 200_051;
const SUBSCRIPTION_NOT_LATEST: i64 = 25;
/// The property with a message's id.
const ID: (&str, &str) = ("UNIQ_KEY", "7F00000100002A9F0000000000000001");
/// The largest frame that RocketMQ's clients accept.
const FRAME_BYTES_MAX: usize = 16 << 20;

/// Sends a message to queue 0, with further fields.
pub(super) fn send(
    broker: &mut RemotingTestClient,
    topic: &str,
    extra: &[(&str, &str)],
    body: &[u8],
) -> RemotingFrame {
    broker.call(SEND, &[&remoting_send_fields(topic), extra].concat(), body)
}

pub(super) fn encode_properties(pairs: &[(&str, &str)]) -> String {
    pairs.iter().map(|(key, value)| format!("{key}\u{1}{value}\u{2}")).collect()
}

fn pop(broker: &mut RemotingTestClient, topic: &str) -> RemotingFrame {
    let fields = [("consumerGroup", "pops"), ("topic", topic), ("queueId", "-1")];
    let limits = [("maxMsgNums", "32"), ("invisibleTime", "600000"), ("pollTime", "20000")];
    broker.call(POP, &[fields, limits].concat(), b"")
}

/// Starts a gateway with the default broker ports. Nobody else listens at its address.
fn gateway_with_default_ports(site: &Cluster) -> TestServer {
    let gateway = TestServer::gateway(site.namesrv());
    gateway.remove_flag("--broker-port");
    gateway.with_flags(&["--grpc-port=0", "--mqtt-port=0", "--amqp-port=0"]).started()
}

fn send_with_id(broker: &mut RemotingTestClient, topic: &str, body: &[u8]) {
    assert_eq!(send(broker, topic, &[("i", &encode_properties(&[ID]))], body).code, 0);
}

/// Waits until client c of group g has the lock of queue 0 of topic t.
fn wait_for_lock(broker: &mut RemotingTestClient) {
    let queue = json!({ "brokerName": "broker-a", "queueId": 0, "topic": "t" });
    let lock = json!({ "consumerGroup": "g", "clientId": "c", "mqSet": [queue] }).to_string();
    eventually("it has the lock", || {
        broker.call(LOCK, &[], lock.as_bytes()).json()["lockOKMQSet"] == json!([queue])
    });
}

/// The port of each broker in the route of topic t.
fn broker_ports(gateway: &ServerProcess) -> BTreeMap<String, u16> {
    let route = RemotingTestClient::connect(gateway.address()).call(ROUTE, &[("topic", "t")], b"");
    let brokers = if route.code == 0 { route.json()["brokerDatas"].clone() } else { json!([]) };
    let port = |broker: &Value| {
        let address: SocketAddr = broker["brokerAddrs"]["0"].as_str().unwrap().parse().unwrap();
        (broker["brokerName"].as_str().unwrap().to_owned(), address.port())
    };
    brokers.as_array().unwrap().iter().map(port).collect()
}

#[test]
fn a_broker_keeps_its_port_when_everything_restarts_and_it_starts_last() {
    let site = Cluster::builder().brokers(&["broker-a", "broker-b"]).start();
    site.create_topic(TopicSpec::new("t"));
    let gateway = gateway_with_default_ports(&site);
    let ip = gateway.address().ip();
    let expected = BTreeMap::from([("broker-a".to_owned(), 10921), ("broker-b".to_owned(), 10925)]);
    eventually("both have a port", || broker_ports(&gateway) == expected);
    let kv_config = [("namespace", "RMQ_SYS_BROKER_PORTS"), ("key", "0"), ("value", "broker-b")];
    let changed =
        RemotingTestClient::connect(gateway.address()).call(PUT_KV_CONFIG, &kv_config, b"");

    gateway.kill();
    site.first_broker().kill();
    site.restart_name_servers();
    let gateways = [gateway.started(), gateway_with_default_ports(&site)];
    for gateway in &gateways {
        eventually("broker-b is in the route", || !broker_ports(gateway).is_empty());
        assert_eq!(broker_ports(gateway)["broker-b"], 10925);
    }
    assert_ne!(changed.code, 0, "tools cannot change the numbers");
    let mut b = RemotingTestClient::connect(SocketAddr::new(ip, 10925));
    let rejected = send(&mut b, "t", &[("n", "broker-a")], b"for a");
    assert_eq!(rejected.code, SERVICE_NOT_AVAILABLE, "{rejected:?}");

    site.first_broker().start();
    eventually("the port opens for cached routes", || TcpStream::connect((ip, 10921)).is_ok());
    for gateway in gateways {
        eventually("both have their ports", || broker_ports(&gateway) == expected);
        gateway.stop();
    }
    site.shut_down();
}

#[test]
fn an_orderly_consumer_dead_letters_the_right_message_despite_duplicate_ids() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "ns%t", 1);
    for body in ["first", "second", "third"] {
        send_with_id(&mut broker, "ns%t", body.as_bytes());
    }
    let queue = json!({ "brokerName": "broker-a", "queueId": 0, "topic": "ns%t" });
    let lock = json!({ "consumerGroup": "ns%g", "clientId": "c", "mqSet": [queue] });
    assert_eq!(broker.call(LOCK, &[], lock.to_string().as_bytes()).code, 0);
    // As 4.x clients send it: the retry count only reaches the limit, and the topic lacks its
    // namespace.
    let copy = encode_properties(&[ID, ("RETRY_TOPIC", "t"), ("DELAY", "5"), ("region", "eu")]);
    let sent = send(&mut broker, "%RETRY%ns%g", &[("i", &copy), ("j", "2"), ("l", "2")], b"second");
    assert_eq!(sent.code, 0, "{sent:?}");
    let dead_letters = stored_records(&site, "%DLQ%ns%g");
    assert_eq!((dead_letters.len(), dead_letters[0].body()), (1, &b"second"[..]));
    assert_eq!(dead_letters[0].properties(), [("RMQ_SYS_ID", ID.1), ("region", "eu")]);
    assert_eq!(&*dead_letters[0].origin().unwrap().queue.topic, "ns%t");
    site.shut_down();
}

#[test]
fn an_orderly_consumer_dead_letters_at_another_gateway_and_without_a_name_server() {
    let site = two_gateways(&[]);
    let mut first = create_topic_and_connect(&site, "t", 1);
    let mut other = connect_remoting(&site.gateways()[1], "t");
    send_with_id(&mut first, "t", b"poison");
    wait_for_lock(&mut first);
    let copy = encode_properties(&[ID, ("RETRY_TOPIC", "t"), ("DELAY", "18")]);
    let mut give_up = || {
        let sent = send(&mut other, "%RETRY%g", &[("i", &copy), ("j", "2"), ("l", "2")], b"poison");
        assert_eq!(sent.code, 0, "{sent:?}");
    };
    give_up();
    site.run(async |client| wait_for_topic(&client, "%DLQ%g").await);
    site.name_servers()[0].freeze();
    give_up();
    site.name_servers()[0].thaw();
    assert_eq!(stored_records(&site, "%DLQ%g").len(), 2);
    site.shut_down();
}

#[test]
fn a_concurrent_consumers_copy_is_retried_beside_an_orderly_consumer() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    send_with_id(&mut broker, "t", b"again");
    wait_for_lock(&mut broker);
    let copy = encode_properties(&[ID, ("RETRY_TOPIC", "t"), ("DELAY", "1")]);
    let sent = send(&mut broker, "%RETRY%g", &[("i", &copy), ("j", "1"), ("l", "16")], b"again");
    assert_eq!(sent.code, 0, "{sent:?}");
    site.run(async |client| wait_for_topic(&client, "%RETRY%g").await);
    site.shut_down();
}

#[test]
fn a_resent_message_within_its_retry_limit_is_retried_and_the_retry_topic_stays_writable() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    send_with_id(&mut broker, "t", b"again");
    let copy = encode_properties(&[ID, ("RETRY_TOPIC", "t"), ("DELAY", "1")]);
    let sent = send(&mut broker, "%RETRY%g", &[("i", &copy), ("j", "2"), ("l", "2")], b"again");
    assert_eq!(sent.code, 0, "{sent:?}");
    site.run(async |client| wait_for_topic(&client, "%RETRY%g").await);
    let route = connect(&site).call(ROUTE, &[("topic", "%RETRY%g")], b"").json();
    let queues = &route["queueDatas"][0];
    assert_eq!((&queues["perm"], &queues["writeQueueNums"]), (&json!(6), &json!(2)));
    join_group(&mut broker, "c", "%RETRY%g");
    let mut again = Vec::new();
    eventually("it comes again", || {
        again.extend(
            (0..2).flat_map(|id| decode_messages(&pull(&mut broker, "%RETRY%g", id, 0, 0).body)),
        );
        !again.is_empty()
    });
    assert_eq!((again[0].reconsume_times, &*again[0].body), (2, &b"again"[..]));
    site.shut_down();
}

#[test]
fn two_applications_with_one_client_id_stay_in_their_groups() {
    let site = gateway_cluster(&[]);
    let mut one = create_topic_and_connect(&site, "t", 1);
    let mut other = create_topic_and_connect(&site, "t", 1);
    for _ in 0..2 {
        one.call(HEART_BEAT, &[], &heartbeat_body("host@1", "billing", "t"));
        other.call(HEART_BEAT, &[], &heartbeat_body("host@1", "shipping", "t"));
    }
    assert_eq!(consumer_ids(&mut one, "billing"), json!(["host@1"]));
    assert_eq!(consumer_ids(&mut one, "shipping"), json!(["host@1"]));
    drop(other);
    eventually("the other has left", || consumer_ids(&mut one, "shipping") == json!([]));
    assert_eq!(consumer_ids(&mut one, "billing"), json!(["host@1"]));
    site.shut_down();
}

#[test]
fn highly_compressible_messages_come_in_frames_that_clients_accept() {
    const COUNT: u64 = 20;
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    produce(&site, (0..COUNT).map(|_| Message::new("t", vec![b'x'; 1 << 20]).key("k")));
    let offsets = |response: &RemotingFrame| {
        assert!(
            response.code == 0 && response.body.len() < FRAME_BYTES_MAX,
            "{}",
            response.body.len()
        );
        decode_messages(&response.body)
            .into_iter()
            .map(|message| message.queue_and_offset.1)
            .collect::<Vec<_>>()
    };
    join_group(&mut broker, "c", "t");
    let mut pulled = Vec::new();
    let mut next = 0;
    while next < COUNT {
        let response = pull(&mut broker, "t", 0, next, 0);
        pulled.extend(offsets(&response));
        next = response.numeric_field("nextBeginOffset");
    }
    let mut popped = Vec::new();
    while popped.len() < COUNT as usize {
        let response = pop(&mut broker, "t");
        popped.extend(offsets(&response));
        assert!(decode_messages(&response.body).iter().all(|message| message.reconsume_times == 0));
    }
    assert_eq!((pulled, popped), ((0..COUNT).collect(), (0..COUNT).collect()));
    let times = [("beginTimestamp", "0"), ("endTimestamp", "9999999999999")];
    let found = broker.call(QUERY, &[[("topic", "t"), ("key", "k")], times].concat(), b"");
    assert_eq!(offsets(&found)[0], COUNT - 1, "the newest first");
    site.shut_down();
}

#[test]
fn the_batch_flag_and_heartbeat_enums_may_be_numeric() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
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
    assert_ne!(
        broker.call(HEART_BEAT, &[], heartbeat(2).as_bytes()).code,
        0,
        "there is no such model"
    );
    assert_eq!(broker.call(HEART_BEAT, &[], heartbeat(1).as_bytes()).code, 0);
    let bodies: Vec<_> = pull_first(&mut broker, "t").into_iter().map(|one| one.body).collect();
    assert_eq!(bodies, [b"one", b"two", b"one", b"two"]);
    site.shut_down();
}

#[test]
fn a_popped_message_that_is_forwarded_gets_a_receipt_of_its_own() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "in", 1);
    create_topic_and_connect(&site, "out", 1);
    assert_eq!(send(&mut broker, "in", &[], b"hello").code, 0);
    let first = decode_messages(&pop(&mut broker, "in").body).remove(0);
    let receipt = &first.properties["POP_CK"];
    let forwarded = encode_properties(&[("POP_CK", receipt)]);
    assert_eq!(send(&mut broker, "out", &[("i", &forwarded)], b"hello").code, 0);
    site.run(async |client| {
        assert!(read_topic(&client, "out").await[&0][0].properties().is_empty());
        // Gateways of 0.2.0 stored the stale receipt with the message.
        let stale = Message::new("out", "hello").property("POP_CK", receipt);
        let _ = client.producer("p").build().await.unwrap().send(stale).await.unwrap();
    });
    let mut left = 2;
    while left > 0 {
        for message in decode_messages(&pop(&mut broker, "out").body) {
            let own = &message.properties["POP_CK"];
            assert_ne!(own, receipt);
            assert_eq!(
                broker.call(ACK, &[("consumerGroup", "pops"), ("extraInfo", own)], b"").code,
                0
            );
            left -= 1;
        }
    }
    site.shut_down();
}

#[test]
fn the_name_of_the_cluster_has_a_route_to_its_brokers() {
    let site = gateway_cluster(&[]);
    let route = connect(&site).call(ROUTE, &[("topic", "default")], b"");
    assert_eq!(route.json()["brokerDatas"][0]["brokerName"], "broker-a");
    assert_eq!(connect(&site).call(ROUTE, &[("topic", "other")], b"").code, 17);
    site.shut_down();
}

#[test]
fn a_reply_finds_its_request_at_another_gateway_whatever_the_client_id() {
    let site = gateway_cluster(&["--requests-max=3"]);
    let other = new_gateway(&site, &[]);
    let mut requesters =
        [create_topic_and_connect(&site, "t", 1), connect_remoting(site.gateway(), "t")];
    let request = |from: &mut RemotingTestClient, number: &str| {
        let props = [("REPLY_TO_CLIENT", "host@1"), ("CORRELATION_ID", number), ("TTL", "600000")];
        send(from, "t", &[("i", &encode_properties(&props))], b"question").code
    };
    assert_eq!([request(&mut requesters[0], "0"), request(&mut requesters[1], "1")], [0, 0]);
    let mut replier = connect_remoting(&other, "t");
    join_group(&mut replier, "c", "t");
    let mut requests = Vec::new();
    eventually("both are stored", || {
        requests = pull_first(&mut replier, "t");
        requests.len() == 2
    });
    for request_message in requests.iter().rev() {
        let props = ["REPLY_TO_CLIENT", "CORRELATION_ID"]
            .map(|key| (key, &*request_message.properties[key]));
        let fields = [("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &*encode_properties(&props))];
        let replied = replier.call(REPLY, &fields, props[1].1.as_bytes());
        assert_eq!(replied.code, 0, "{replied:?}");
    }
    for (requester, number) in requesters.iter_mut().zip(["0", "1"]) {
        let (_, reply) = requester.read().unwrap();
        assert_eq!((reply.code, &*reply.body), (PUSH_REPLY, number.as_bytes()));
        let restored =
            encode_properties(&[("REPLY_TO_CLIENT", "host@1"), ("CORRELATION_ID", number)]);
        assert_eq!(reply.fields["properties"], restored);
    }
    // The reply follows a client that connects again.
    assert_eq!(request(&mut connect_remoting(site.gateway(), "t"), "2"), 0);
    let mut again = connect_remoting(site.gateway(), "t");
    again.call(HEART_BEAT, &[], &heartbeat_body("host@1", "other", "t"));
    let request_message = decode_messages(&pull(&mut replier, "t", 0, 2, 20_000).body).remove(0);
    let props =
        encode_properties(&[("REPLY_TO_CLIENT", &request_message.properties["REPLY_TO_CLIENT"])]);
    assert_eq!(
        replier.call(REPLY, &[("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &props)], b"2").code,
        0
    );
    let mut frames = std::iter::from_fn(|| again.read()).map(|(_, frame)| frame);
    assert_eq!(frames.find(|frame| frame.code == PUSH_REPLY).unwrap().body, b"2");
    let is_limited = (0..3).any(|_| request(&mut requesters[0], "unanswered") == SYSTEM_BUSY);
    assert!(is_limited, "requests count until their reply");
    other.stop();
    site.shut_down();
}

#[test]
fn a_pull_has_the_filter_of_its_own_client_and_never_an_older_one() {
    let site = gateway_cluster(&[]);
    let mut consumers =
        [create_topic_and_connect(&site, "t", 1), connect_remoting(site.gateway(), "t")];
    for tag in ["a", "b"] {
        let sent = send(
            &mut consumers[0],
            "t",
            &[("i", &encode_properties(&[("TAGS", tag)]))],
            tag.as_bytes(),
        );
        assert_eq!(sent.code, 0);
    }
    let subscribe = |to: &mut RemotingTestClient, id: &str, tags: &str, version: u64| {
        let subscription = json!({ "topic": "t", "subString": tags, "subVersion": version });
        let group = json!({ "groupName": "g", "subscriptionDataSet": [subscription] });
        let heartbeat = json!({ "clientID": id, "consumerDataSet": [group] });
        assert_eq!(to.call(HEART_BEAT, &[], heartbeat.to_string().as_bytes()).code, 0);
    };
    let pull = |from: &mut RemotingTestClient, version: &str| {
        let queue_fields = [("topic", "t"), ("queueId", "0"), ("queueOffset", "0")];
        let fields =
            [&queue_fields[..], &[("consumerGroup", "g"), ("subVersion", version)]].concat();
        let response = from.call(PULL, &fields, b"");
        (
            response.code,
            decode_messages(&response.body)
                .into_iter()
                .flat_map(|one| one.body)
                .collect::<Vec<_>>(),
        )
    };
    subscribe(&mut consumers[0], "old", "a", 1);
    assert_eq!(pull(&mut consumers[0], "2"), (SUBSCRIPTION_NOT_LATEST, vec![]));
    subscribe(&mut consumers[0], "old", "a || b", 2);
    subscribe(&mut consumers[1], "new", "b", 3);
    eventually("each gets its own", || pull(&mut consumers[0], "2") == (0, b"ab".to_vec()));
    assert_eq!(pull(&mut consumers[1], "3"), (0, b"b".to_vec()));
    site.shut_down();
}

#[test]
fn pop_init_mode_and_timestamp_boundary_type_are_honoured() {
    let site = gateway_cluster(&["--young-queue-messages=0"]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    for body in [b"one", b"two"] {
        assert_eq!(send(&mut broker, "t", &[], body).code, 0);
    }
    let mut at = |timestamp: &str, boundary: &str| {
        let queue_fields = [("topic", "t"), ("queueId", "0")];
        let fields =
            [queue_fields, [("timestamp", timestamp), ("boundaryType", boundary)]].concat();
        broker.call(SEARCH_OFFSET, &fields, b"").numeric_field("offset")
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
    site.shut_down();
}

#[test]
fn a_reply_needs_only_the_broker_of_its_request() {
    let site = Cluster::builder().brokers(&["a", "b"]).gateway().start();
    site.create_topic(TopicSpec::new("t").queues(1));
    let route = connect(&site).call(ROUTE, &[("topic", "t")], b"").json();
    let b = route["brokerDatas"].as_array().unwrap().iter().find(|it| it["brokerName"] == "b");
    let b = b.unwrap()["brokerAddrs"]["0"].as_str().unwrap().parse().unwrap();
    let [mut requester, mut replier] = [b; 2].map(RemotingTestClient::connect);
    let props = encode_properties(&[("REPLY_TO_CLIENT", "host@1"), ("TTL", "600000")]);
    assert_eq!(send(&mut requester, "t", &[("i", &props)], b"question").code, 0);
    join_group(&mut replier, "c", "t");
    let request_message = pull_first(&mut replier, "t").remove(0);
    // `group members` points to the replier.
    site.cli("group members g").eventually(|output| output.stderr.contains("1 consumer"));
    site.first_broker().kill();
    let props =
        encode_properties(&[("REPLY_TO_CLIENT", &request_message.properties["REPLY_TO_CLIENT"])]);
    let replied =
        replier.call(REPLY, &[("b", "default_REPLY_TOPIC"), ("f", "0"), ("i", &props)], b"x");
    assert_eq!(replied.code, 0, "{replied:?}");
    assert_eq!(requester.read().unwrap().1.code, PUSH_REPLY);
}

#[test]
fn one_way_sends_beyond_the_limit_of_requests_wait() {
    let site = gateway_cluster(&["--requests-max=3"]);
    let mut producer = create_topic_and_connect(&site, "t", 1);
    let mut consumer = connect_remoting(site.gateway(), "t");
    let fields = remoting_send_fields("t");
    let mut request = producer.encode_request(SEND, &fields, b"x");
    let flag = request.windows(8).position(|bytes| bytes == br#""flag":0"#).unwrap();
    request[flag + 7] = b'2';
    producer.send_raw(&request.repeat(30));
    join_group(&mut consumer, "c", "t");
    eventually("all are stored", || pull_first(&mut consumer, "t").len() == 30);
}
