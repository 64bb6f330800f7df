//! RocketMQ's clients: the gateway as remoting clients see it.

use super::clients::{connect_remoting, produce, stored_records};
use super::codes::{
    COMMIT, CONSUMER_LIST, HEART_BEAT, LOCK, PULL, QUERY_OFFSET, SEND, SEND_BACK, SEND_V1,
};
use super::{gateway_cluster, new_gateway};
use ringmq::{ConsumeFrom, Filter, Message, Queue, TopicSpec};
use ringmq_test_kit::certificates::TestCertificates;
use ringmq_test_kit::{Cluster, WAIT_TIMEOUT, eventually};
use ringmq_tests::remoting::{
    RemotingFrame, RemotingTestClient, StoredMessageExt, decode_messages,
};
use serde_json::{Value, json};
use std::net::SocketAddr;
use std::time::{Duration, Instant};

/// A message for topic T, as Java's client 5.3.3 sent it.
const SEND_FRAME: &[u8] = include_bytes!("../../../gateway/rocketmq/tests/frames/send-5.3.3.bin");
/// The same request in the client's binary header encoding.
const SEND_FRAME_BINARY: &[u8] =
    include_bytes!("../../../gateway/rocketmq/tests/frames/send-5.3.3-binary.bin");
/// The heartbeat of a producer.
const HEARTBEAT_FRAME: &[u8] =
    include_bytes!("../../../gateway/rocketmq/tests/frames/heartbeat-4.9.8.bin");

const VIEW_MESSAGE: i64 = 33;
const IDS_CHANGED: i64 = 40;

pub(super) fn connect(site: &Cluster) -> RemotingTestClient {
    RemotingTestClient::connect(site.gateway().address())
}

/// Creates a topic, and connects to its broker.
pub(super) fn create_topic_and_connect(
    site: &Cluster,
    name: &str,
    queues: u32,
) -> RemotingTestClient {
    site.create_topic(TopicSpec::new(name).queues(queues));
    connect(site).connect_to_broker(name)
}

pub(crate) fn heartbeat_body(client: &str, group: &str, topic: &str) -> Vec<u8> {
    let subscription = format!(
        r#"{{"topic":"{topic}","subString":"*","tagsSet":[],"codeSet":[],"subVersion":1,"expressionType":"TAG"}}"#
    );
    format!(
        r#"{{"clientID":"{client}","consumerDataSet":[{{"groupName":"{group}","consumeType":"CONSUME_PASSIVELY","messageModel":"CLUSTERING","consumeFromWhere":"CONSUME_FROM_LAST_OFFSET","unitMode":false,"subscriptionDataSet":[{subscription}]}}],"producerDataSet":[]}}"#
    )
    .into_bytes()
}

/// Joins the group `g` as this client, with a subscription to a topic.
#[track_caller]
pub(super) fn join_group(broker: &mut RemotingTestClient, client: &str, topic: &str) {
    let response = broker.call(HEART_BEAT, &[], &heartbeat_body(client, "g", topic));
    assert_eq!(response.code, 0, "{response:?}");
}

/// The client ids of a group's members.
pub(super) fn consumer_ids(broker: &mut RemotingTestClient, group: &str) -> Value {
    let list = broker.call(CONSUMER_LIST, &[("consumerGroup", group)], b"");
    if list.code == 0 { list.json()["consumerIdList"].clone() } else { json!([]) }
}

/// The messages of a pull from the start of queue 0, which does not wait.
pub(super) fn pull_first(broker: &mut RemotingTestClient, topic: &str) -> Vec<StoredMessageExt> {
    decode_messages(&pull(broker, topic, 0, 0, 0).body)
}

pub(super) fn pull(
    broker: &mut RemotingTestClient,
    topic: &str,
    queue: u32,
    offset: u64,
    wait_ms: u64,
) -> RemotingFrame {
    let queue = queue.to_string();
    let offset = offset.to_string();
    let wait = wait_ms.to_string();
    let flags = if wait_ms > 0 { "2" } else { "0" };
    let fields = [
        ("consumerGroup", "g"),
        ("topic", topic),
        ("queueId", &*queue),
        ("queueOffset", &*offset),
        ("maxMsgNums", "32"),
        ("sysFlag", flags),
        ("suspendTimeoutMillis", &*wait),
    ];
    broker.call(PULL, &fields, b"")
}

#[test]
fn messages_of_the_java_client_reach_rust_consumers_intact() {
    let site = gateway_cluster(&[]);
    // The clients' first send creates the topic.
    let template = connect(&site).call(105, &[("topic", "TBW102")], b"").json();
    let address = template["brokerDatas"][0]["brokerAddrs"]["0"].as_str().unwrap();
    let mut broker = RemotingTestClient::connect(address.parse().unwrap());
    let mut sent = None;
    // Name servers that have just started do not know yet that the topic is new.
    eventually("the message is stored", || {
        broker.send_raw(SEND_FRAME);
        sent = broker.read().map(|(_, response)| response).filter(|response| response.code == 0);
        sent.is_some()
    });
    let sent = sent.unwrap();
    assert_eq!(sent.fields["msgId"].as_str().unwrap().len(), 32);
    broker.send_raw(SEND_FRAME_BINARY);
    broker.send_raw(HEARTBEAT_FRAME);
    let mut records = Vec::new();
    eventually("both are stored", || {
        records = stored_records(&site, "T");
        records.len() >= 2
    });
    for record in records {
        assert_eq!((record.body(), record.tag()), (&b"hello"[..], Some("A")));
        assert_eq!(record.keys(), ["k"]);
        assert!(record.id().starts_with("FD0000"), "{}", record.id());
        assert!(record.born_host().unwrap().starts_with("127.0.0.1:"));
    }
    site.shut_down();
}

#[test]
fn messages_of_rust_producers_have_the_layout_that_rocketmq_clients_read() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let large = "a line that repeats itself\n".repeat(1_000);
    let small = Message::new("t", "small").tag("paid").keys(["1", "2"]).property("region", "eu");
    produce(&site, [small.id("order 17"), Message::new("t", large.clone()).group("g").flag(7)]);
    join_group(&mut broker, "c", "t");
    let pulled = pull(&mut broker, "t", 0, 0, 0);
    assert_eq!((pulled.code, pulled.numeric_field("nextBeginOffset")), (0, 2));
    assert_eq!((pulled.numeric_field("minOffset"), pulled.numeric_field("maxOffset")), (0, 2));
    let [first, second] = <[StoredMessageExt; 2]>::try_from(decode_messages(&pulled.body)).unwrap();
    assert_eq!((&*first.topic, first.queue_and_offset, &*first.body), ("t", (0, 0), &b"small"[..]));
    for (key, value) in
        [("UNIQ_KEY", "order 17"), ("TAGS", "paid"), ("KEYS", "1 2"), ("region", "eu")]
    {
        assert_eq!(first.properties[key], value);
    }
    assert_eq!(first.properties.len(), 4, "{first:?}");
    // The large message was stored compressed.
    assert_eq!((second.queue_and_offset, second.body), ((0, 1), large.into_bytes()));
    assert_eq!(second.properties["__SHARDINGKEY"], "g");
    let view = broker.call(VIEW_MESSAGE, &[("offset", &first.physical_offset.to_string())], b"");
    assert_eq!(decode_messages(&view.body), [first]);
    site.shut_down();
}

#[test]
fn a_pull_waits_for_messages_and_offsets_outside_the_queue_are_corrected() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let unknown = pull(&mut broker, "t", 0, 0, 0);
    assert_eq!(unknown.code, 24, "no heartbeat came yet: {unknown:?}");
    join_group(&mut broker, "c", "t");
    assert_eq!(pull(&mut broker, "t", 0, 0, 0).code, 19);
    let beyond = pull(&mut broker, "t", 0, 5, 60_000);
    assert_eq!((beyond.code, beyond.numeric_field("nextBeginOffset")), (21, 0));
    broker.send(PULL, &pull_fields(), b"");
    produce(&site, [Message::new("t", "awaited")]);
    let (_, pulled) = broker.read().unwrap();
    assert_eq!(decode_messages(&pulled.body)[0].body, b"awaited");
    // The retry topic of a group may not exist yet.
    let retry = pull(&mut broker, "%RETRY%g", 0, 0, 1);
    assert_eq!(retry.code, 24, "{retry:?}");
    site.shut_down();
}

/// A long poll on the first queue of `t`.
fn pull_fields() -> [(&'static str, &'static str); 7] {
    [
        ("consumerGroup", "g"),
        ("topic", "t"),
        ("queueId", "0"),
        ("queueOffset", "0"),
        ("maxMsgNums", "32"),
        ("sysFlag", "2"),
        ("suspendTimeoutMillis", "30000"),
    ]
}

#[test]
fn remoting_and_native_clients_share_a_groups_offsets() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let _ =
            producer.send_batch((0..10).map(|n| Message::new("t", n.to_string()))).await.unwrap();
    });
    let queue_fields = [("consumerGroup", "g"), ("topic", "t"), ("queueId", "0")];
    let strict = [&queue_fields[..], &[("setZeroIfNotFound", "false")]].concat();
    assert_eq!(broker.call(QUERY_OFFSET, &strict, b"").code, 22);
    assert_eq!(
        broker.call(QUERY_OFFSET, &queue_fields, b"").numeric_field("offset"),
        0,
        "the queue is young"
    );
    let commit = [&queue_fields[..], &[("commitOffset", "7")]].concat();
    assert_eq!(broker.call(COMMIT, &commit, b"").code, 0);
    assert_eq!(broker.call(QUERY_OFFSET, &queue_fields, b"").numeric_field("offset"), 7);
    site.run(async |client| {
        let consumer = client.pull_consumer("g").from(ConsumeFrom::First);
        let mut consumer = consumer.subscribe("t", Filter::all()).build().await.unwrap();
        let records = consumer.poll(WAIT_TIMEOUT).await.unwrap();
        assert_eq!(records[0].offset(), 7);
        assert_eq!(records[0].queue(), &Queue::new("t", "broker-a", 0));
    });
    site.shut_down();
}

#[test]
fn a_consumer_follows_when_its_group_is_reset_without_the_gateway() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send_batch((0..10).map(|_| Message::new("t", "x"))).await.unwrap();
    });
    join_group(&mut broker, "c", "t");
    let queue_fields = [("consumerGroup", "g"), ("topic", "t"), ("queueId", "0")];
    let commit = [&queue_fields[..], &[("commitOffset", "7")]].concat();
    for moved in [9, 2] {
        site.run(async |client| {
            let admin = client.admin();
            let queue = [Queue::new("t", "broker-a", 0)];
            admin.reset_queues("g", &queue, ringmq::ResetTo::Offset(7)).await.ok();
            broker.call(QUERY_OFFSET, &queue_fields, b"");
            assert_eq!(broker.call(COMMIT, &commit, b"").code, 0);
            admin.reset_queues("g", &queue, ringmq::ResetTo::Offset(moved)).await.unwrap();
        });
        // The consumer commits its old offset, as it does every few seconds.
        assert_eq!(broker.call(COMMIT, &commit, b"").code, 0);
        let corrected = pull(&mut broker, "t", 0, 7, 0);
        assert_eq!((corrected.code, corrected.numeric_field("nextBeginOffset")), (21, moved));
        assert_eq!(broker.call(QUERY_OFFSET, &queue_fields, b"").numeric_field("offset"), moved);
    }
    site.shut_down();
}

#[test]
fn expressions_select_by_the_keys_and_the_id_of_a_message() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let all = [Message::new("t", "plain"), Message::new("t", "keyed").key("a").key("b")];
        let _ = producer.send_batch(all).await.unwrap();
        let _ = producer.send(Message::new("t", "named").id("7F01")).await.unwrap();
    });
    for (expression, body) in [("KEYS = 'a b'", b"keyed"), ("UNIQ_KEY = '7F01'", b"named")] {
        let filter = [("sysFlag", "4"), ("expressionType", "SQL92"), ("subscription", expression)];
        let pulled = broker.call(PULL, &[&pull_fields()[..5], &filter].concat(), b"");
        let bodies: Vec<_> =
            decode_messages(&pulled.body).into_iter().map(|one| one.body).collect();
        assert_eq!(bodies, [body], "{expression}");
    }
    site.shut_down();
}

#[test]
fn a_message_that_is_sent_back_is_retried_and_finally_dead_lettered() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    produce(&site, [Message::new("t", "poison").key("k")]);
    join_group(&mut broker, "c", "t");
    let first = pull_first(&mut broker, "t").remove(0);
    let send_back = |broker: &mut RemotingTestClient, message: &StoredMessageExt, level: &str| {
        let offset = message.physical_offset.to_string();
        let returned = broker.call(
            SEND_BACK,
            &[("group", "g"), ("offset", &offset), ("delayLevel", level)],
            b"",
        );
        assert_eq!(returned.code, 0, "{returned:?}");
    };
    send_back(&mut broker, &first, "1");
    join_group(&mut broker, "c", "%RETRY%g");
    let mut again = None;
    eventually("it comes again", || {
        again = (0..2).find_map(|queue| {
            decode_messages(&pull(&mut broker, "%RETRY%g", queue, 0, 0).body).into_iter().next()
        });
        again.is_some()
    });
    let again = again.unwrap();
    assert_eq!((&*again.topic, again.reconsume_times, &again.body), ("%RETRY%g", 1, &first.body));
    assert_eq!(again.properties["RETRY_TOPIC"], "t");
    assert_eq!(again.properties["UNIQ_KEY"], first.properties["UNIQ_KEY"]);
    send_back(&mut broker, &again, "-1");
    let dead_letters = stored_records(&site, "%DLQ%g");
    assert_eq!((dead_letters.len(), dead_letters[0].body()), (1, &b"poison"[..]));
    assert_eq!(dead_letters[0].topic(), "%DLQ%g");
    assert_eq!(&*dead_letters[0].origin().unwrap().queue.topic, "t");
    site.shut_down();
}

#[test]
fn members_of_a_group_are_notified_of_changes_and_lock_queues() {
    let site = gateway_cluster(&[]);
    let mut a = create_topic_and_connect(&site, "t", 1);
    let mut b = create_topic_and_connect(&site, "t", 1);
    join_group(&mut a, "a", "t");
    assert_eq!(consumer_ids(&mut a, "g"), json!(["a"]));
    join_group(&mut b, "b", "t");
    assert_eq!(consumer_ids(&mut b, "g"), json!(["a", "b"]));
    let lock = |from: &mut RemotingTestClient, client: &str| {
        let body = format!(
            r#"{{"consumerGroup":"g","clientId":"{client}","mqSet":[{{"brokerName":"broker-a","queueId":0,"topic":"t"}}]}}"#
        );
        from.call(LOCK, &[], body.as_bytes()).json()["lockOKMQSet"].as_array().unwrap().len()
    };
    assert_eq!((lock(&mut a, "a"), lock(&mut b, "b"), lock(&mut a, "a")), (1, 0, 1));
    drop(a);
    let (header, notification) = b.read().unwrap();
    assert_eq!(
        (notification.code, &notification.fields["consumerGroup"]),
        (IDS_CHANGED, &"g".into()),
        "{header}"
    );
    eventually("a is gone", || consumer_ids(&mut b, "g") == json!(["b"]));
    site.shut_down();
}

#[test]
fn a_rocketmq_client_needs_only_the_name_server() {
    let site = Cluster::single().localhost().gateway().start();
    let namesrv: SocketAddr = site.namesrv().parse().unwrap();
    create_topic_and_connect(&site, "t", 1);
    let mut code = None;
    eventually("the gateway has registered", || {
        let mut client = RemotingTestClient::connect(namesrv);
        client.send(105, &[("topic", "t")], b"");
        // Until a gateway has registered, the name server does not respond in the remoting
        // protocol.
        code = client.read_code();
        code.is_some()
    });
    assert_eq!(code, Some(0));
    let mut broker = RemotingTestClient::connect(namesrv).connect_to_broker("t");
    assert_eq!(
        broker.call(30, &[("topic", "t"), ("queueId", "0")], b"").numeric_field("offset"),
        0
    );
    site.shut_down();
}

/// The header fields of a half message.
const HALF_MESSAGE: [(&str, &str); 6] = [
    ("producerGroup", "p"),
    ("topic", "t"),
    ("queueId", "0"),
    ("sysFlag", "4"),
    ("bornTimestamp", "1"),
    ("flag", "0"),
];

#[test]
fn invalid_or_excess_requests_are_rejected_and_others_still_work() {
    let flags = [
        "--frame-bytes-max=64 KiB",
        "--header-bytes-max=4 KiB",
        "--requests-max=2",
        "--connections-max=3",
        "--clients-max=1",
        "--transaction-groups-max=0",
    ];
    let site = gateway_cluster(&flags);
    let mut good = create_topic_and_connect(&site, "t", 1);
    let unknown = good.call(9_999, &[], b"");
    assert_eq!((unknown.code, &*unknown.remark), (3, " request type 9999 not supported"));
    let bad = good.call(PULL, &[("topic", "t")], b"");
    assert!(bad.code == 29 && bad.remark.contains("consumerGroup is missing"), "{bad:?}");
    let bad = good.call(HEART_BEAT, &[], b"{");
    assert!(bad.code == 29 && bad.remark.contains("cannot be read"), "{bad:?}");
    // A malformed frame, an oversized frame and an oversized header each close only their own
    // connection.
    for bytes in [
        &[0xff; 64][..],
        &[0, 1, 0, 1],
        &[0, 0, 0x80, 0, 0, 0, 0x10, 1],
        b"\0\0\0\x08\0\0\0\x04null",
    ] {
        let mut other = connect(&site);
        other.send_raw(bytes);
        assert!(other.read().is_none(), "{bytes:?}");
    }
    join_group(&mut good, "c", "t");
    let busy = good.call(HEART_BEAT, &[], &heartbeat_body("d", "g", "t"));
    assert!(busy.code == 2 && busy.remark.contains("1 clients"), "{busy:?}");
    let busy = good.call(SEND_V1, &HALF_MESSAGE, b"half");
    assert!(busy.code == 2 && busy.remark.contains("0 groups"), "{busy:?}");
    for _ in 0..3 {
        good.send(PULL, &pull_fields(), b"");
    }
    // The gateway also notifies the consumer that its group has changed.
    let mut frames = std::iter::from_fn(|| good.read());
    let (_, busy) = frames.find(|(header, _)| header["flag"] == 1).unwrap();
    assert!(busy.code == 2 && busy.remark.contains("2 requests in flight"), "{busy:?}");
    let mut others: Vec<RemotingTestClient> = (0..2).map(|_| connect(&site)).collect();
    assert_eq!(others[1].call(105, &[("topic", "t")], b"").code, 0);
    assert!(connect(&site).read().is_none(), "a fourth connection");
    others.clear();
    eventually("there is room again", || {
        let mut other = connect(&site);
        other.send(105, &[("topic", "t")], b"");
        other.read().is_some()
    });
    site.shut_down();
}

#[test]
fn clients_can_encrypt_all_connections() {
    let dir = tempfile::tempdir().unwrap();
    let certificates = TestCertificates::new(&dir.path().join("tls"), &[]);
    let flag = |name: &str, file: &str| format!("--{name}={}", certificates.path(file).display());
    let files = [flag("tls-certificate", "server.pem"), flag("tls-key", "server.key")];
    // The certificate is for this address.
    let site = gateway_cluster(&["--listen=127.0.0.1:0", &files[0], &files[1]]);
    // Plaintext clients still work beside TLS clients.
    let mut plain = create_topic_and_connect(&site, "t", 1);
    let address = RemotingTestClient::connect_tls(site.gateway().address(), &certificates)
        .broker_address("t");
    let mut broker = RemotingTestClient::connect_tls(address, &certificates);
    let body = vec![b'x'; 1 << 20];
    let sent = [("a", "p"), ("b", "t"), ("c", "TBW102"), ("d", "1"), ("e", "0"), ("f", "0")];
    let more = [("g", "0"), ("h", "0"), ("i", ""), ("j", "0"), ("k", "false"), ("m", "false")];
    let stored_at = broker.call(SEND, &[sent, more].concat(), &body);
    assert_eq!(stored_at.code, 0, "{}", stored_at.remark);
    for client in [&mut broker, &mut plain] {
        join_group(client, "c", "t");
        let pulled = pull(client, "t", 0, 0, 10_000);
        assert!(decode_messages(&pulled.body)[0].body == body, "{}", pulled.remark);
    }
    site.shut_down();
}

#[test]
fn an_idle_connection_is_closed() {
    let site = gateway_cluster(&["--idle-timeout=50 ms"]);
    let started = Instant::now();
    assert!(connect(&site).read().is_none());
    assert!(started.elapsed() >= Duration::from_millis(50));
    site.shut_down();
}

#[test]
fn native_consumers_keep_their_queues() {
    let site = gateway_cluster(&[]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let queue_fields =
        [("consumerGroup", "g"), ("topic", "t"), ("queueId", "0"), ("commitOffset", "1")];
    // This client id sorts after those of native consumers, so they get the only queue.
    join_group(&mut broker, "~", "t");
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        let _ =
            producer.send_batch((0..5).map(|n| Message::new("t", n.to_string()))).await.unwrap();
        let consumer = client.pull_consumer("g").from(ConsumeFrom::First);
        let mut consumer = consumer.subscribe("t", Filter::all()).build().await.unwrap();
        assert_eq!(consumer.poll(WAIT_TIMEOUT).await.unwrap().len(), 5);
        let rejected = broker.call(QUERY_OFFSET, &queue_fields, b"");
        assert!(rejected.code == 1 && rejected.remark.contains("owns the queue"), "{rejected:?}");
        // A client that owned the queue before learns of the change when it commits.
        assert_eq!(broker.call(COMMIT, &queue_fields, b"").code, 1);
        assert_eq!(pull(&mut broker, "t", 0, 0, 0).code, 1);
        consumer.commit().await.unwrap();
    });
    // The native consumer has left, and the RocketMQ client resumes at its committed offset.
    let mut moved = None;
    eventually("the queue is free", || {
        moved = Some(pull(&mut broker, "t", 0, 1, 0)).filter(|pulled| pulled.code != 1);
        moved.is_some()
    });
    let moved = moved.unwrap();
    assert_eq!((moved.code, moved.numeric_field("nextBeginOffset")), (21, 5));
    assert_eq!(broker.call(QUERY_OFFSET, &queue_fields, b"").numeric_field("offset"), 5);
    site.shut_down();
}

#[test]
fn members_at_two_gateways_know_each_other() {
    let site = gateway_cluster(&[]);
    let other = new_gateway(&site, &[]);
    let mut a = create_topic_and_connect(&site, "t", 1);
    let mut b = connect_remoting(&other, "t");
    join_group(&mut a, "a", "t");
    join_group(&mut b, "b", "t");
    let both = json!(["a", "b"]);
    eventually("both know both", || {
        consumer_ids(&mut a, "g") == both && consumer_ids(&mut b, "g") == both
    });
    other.stop();
    eventually("b is gone with its gateway", || consumer_ids(&mut a, "g") == json!(["a"]));
    site.shut_down();
}

#[test]
fn a_client_that_reads_nothing_is_closed_and_delays_nobody() {
    let site = gateway_cluster(&["--answer-bytes-max=1 KiB", "--write-timeout=200 ms"]);
    let mut slow = create_topic_and_connect(&site, "t", 1);
    let mut good = create_topic_and_connect(&site, "t", 1);
    let noise: Vec<u8> =
        (0..1 << 20).map(|n: u32| (n.wrapping_mul(2_654_435_761) >> 24) as u8).collect();
    produce(&site, [Message::new("t", noise)]);
    join_group(&mut good, "good", "t");
    join_group(&mut slow, "slow", "t");
    // The responses exceed the socket buffers of both sides.
    for _ in 0..100 {
        slow.send(PULL, &pull_fields(), b"");
    }
    assert_eq!(pull_first(&mut good, "t").len(), 1);
    eventually("the slow one is gone", || consumer_ids(&mut good, "g") == json!(["good"]));
    let received = std::iter::from_fn(|| slow.read()).count();
    assert!(received < 100, "it was closed before it took all");
    assert_eq!(pull_first(&mut good, "t").len(), 1);
    site.shut_down();
}

#[test]
fn a_message_for_an_offline_broker_can_go_to_another() {
    let mut site = gateway_cluster(&["--send-timeout=1 h"]);
    site.add_broker("broker-b", &[]);
    site.wait_for_registrations();
    let mut a = create_topic_and_connect(&site, "t", 1);
    let send = |to: &mut RemotingTestClient, broker: &str| {
        let fields = [("b", "t"), ("e", "0"), ("f", "0"), ("g", "1"), ("h", "0"), ("n", broker)];
        to.call(SEND, &fields, b"hello")
    };
    assert_eq!((send(&mut a, "broker-a").code, send(&mut a, "broker-b").code), (0, 0));
    site.broker("broker-b").kill();
    let route = |from: &mut RemotingTestClient| from.call(105, &[("topic", "t")], b"").json();
    eventually("the route is without it", || {
        route(&mut connect(&site))["queueDatas"].as_array().unwrap().len() == 1
    });
    let mut rejected = None;
    eventually("the gateway has heard of it", || {
        rejected = Some(send(&mut a, "broker-b")).filter(|response| response.code != 0);
        rejected.is_some()
    });
    let rejected = rejected.unwrap();
    assert!(rejected.code == 14 && rejected.remark.contains("other queues do"), "{rejected:?}");
    assert_eq!(send(&mut a, "broker-a").code, 0);
    site.shut_down();
}
