//! RocketMQ's exporter and dashboard. No registry has them, so these tests send what they were seen
//! to send, in the same order and to the same ports, and read the responses as they do: without
//! validation.

use super::clients::produce;
use ringmq::{Message, Queue};
use ringmq_test_kit::{Cluster, eventually};
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient, decode_messages};
use serde_json::{Value, json};
use std::net::SocketAddr;

/// Request codes, with the names that RocketMQ gives them.
const PULL_MESSAGE: i64 = 11;
const QUERY_MESSAGE: i64 = 12;
const UPDATE_CONSUMER_OFFSET: i64 = 15;
const UPDATE_AND_CREATE_TOPIC: i64 = 17;
const GET_ALL_TOPIC_CONFIG: i64 = 21;
const GET_BROKER_CONFIG: i64 = 26;
const GET_BROKER_RUNTIME_INFO: i64 = 28;
const SEARCH_OFFSET_BY_TIMESTAMP: i64 = 29;
const GET_MAX_OFFSET: i64 = 30;
const GET_MIN_OFFSET: i64 = 31;
const HEART_BEAT: i64 = 34;
const GET_ROUTEINFO_BY_TOPIC: i64 = 105;
const GET_BROKER_CLUSTER_INFO: i64 = 106;
const UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: i64 = 200;
const GET_ALL_SUBSCRIPTIONGROUP_CONFIG: i64 = 201;
const GET_TOPIC_STATS_INFO: i64 = 202;
const GET_CONSUMER_CONNECTION_LIST: i64 = 203;
const GET_PRODUCER_CONNECTION_LIST: i64 = 204;
const GET_ALL_TOPIC_LIST: i64 = 206;
const DELETE_SUBSCRIPTIONGROUP: i64 = 207;
const GET_CONSUME_STATS: i64 = 208;
const DELETE_TOPIC_IN_BROKER: i64 = 215;
const DELETE_TOPIC_IN_NAMESRV: i64 = 216;
const INVOKE_BROKER_TO_RESET_OFFSET: i64 = 222;
const QUERY_TOPIC_CONSUME_BY_WHO: i64 = 300;
const GET_SYSTEM_TOPIC_LIST_FROM_BROKER: i64 = 305;
const GET_CONSUMER_RUNNING_INFO: i64 = 307;
const CONSUME_MESSAGE_DIRECTLY: i64 = 309;
const SEND_MESSAGE_V2: i64 = 310;
const VIEW_BROKER_STATS_DATA: i64 = 315;
const GET_ALL_PRODUCER_INFO: i64 = 328;
const GET_TOPIC_CONFIG: i64 = 351;

/// The response code for a statistic without data. Both tools treat it as 0.
const SYSTEM_ERROR: i64 = 1;
/// The response code for a group with no connected consumer.
const CONSUMER_NOT_ONLINE: i64 = 206;

/// Clients with `vipChannelEnabled` use the broker's port minus this offset.
const VIP_PORT_OFFSET: u16 = 2;
const BROKER_PORT: u16 = 10_921;
/// Queues of the topic, and messages in it.
const QUEUES: u32 = 2;
const MESSAGES: u64 = 10;
/// The group's committed offset in each queue.
const COMMITTED: [&str; 2] = ["3", "1"];

/// The broker's runtime statistics that both tools parse as numbers.
const NUMERIC_STATS: [&str; 33] = [
    "bootTimestamp",
    "brokerVersion",
    "commitLogDiskRatio",
    "commitLogMaxOffset",
    "commitLogMinOffset",
    "consumeQueueDiskRatio",
    "dispatchBehindBytes",
    "dispatchMaxBuffer",
    "earliestMessageTimeStamp",
    "getMessageEntireTimeMax",
    "msgGetTotalTodayMorning",
    "msgGetTotalTodayNow",
    "msgGetTotalYesterdayMorning",
    "msgPutTotalTodayMorning",
    "msgPutTotalTodayNow",
    "msgPutTotalYesterdayMorning",
    "pageCacheLockTimeMills",
    "pullThreadPoolQueueCapacity",
    "pullThreadPoolQueueHeadWaitTimeMills",
    "pullThreadPoolQueueSize",
    "putMessageAverageSize",
    "putMessageEntireTimeMax",
    "putMessageSizeTotal",
    "putMessageTimesTotal",
    "queryThreadPoolQueueCapacity",
    "queryThreadPoolQueueHeadWaitTimeMills",
    "queryThreadPoolQueueSize",
    "remainTransientStoreBufferNumbs",
    "sendThreadPoolQueueCapacity",
    "sendThreadPoolQueueHeadWaitTimeMills",
    "sendThreadPoolQueueSize",
    "startAcceptSendRequestTimeStamp",
    "timerReadBehind",
];
/// Statistics with three rates: over the last 10 s, minute and 10 minutes. RocketMQ releases spell
/// the third name in two ways.
const RATE_STATS: [&str; 6] =
    ["getFoundTps", "getMissTps", "getTransferedTps", "getTransferredTps", "getTotalTps", "putTps"];

/// A gateway on its documented ports, a topic with messages, and a group with a running consumer.
struct RocketMqMonitoringFixture {
    cluster: Cluster,
    /// Connections to the gateway's name server port and to its broker port.
    namesrv: RemotingTestClient,
    broker: RemotingTestClient,
    consumer: RemotingTestClient,
}

impl RocketMqMonitoringFixture {
    fn new() -> RocketMqMonitoringFixture {
        let mut site = Cluster::single().topic("orders", QUEUES).start();
        let message = |number: u64| {
            let queue = Queue::new("orders", "broker-a", number as u32 % QUEUES);
            let message = Message::new("orders", number.to_string()).tag("paid").queue(queue);
            message.key(format!("key-{number}"))
        };
        produce(&site, (0..MESSAGES).map(message));
        // Nobody else listens at the gateway's address, so the default ports are free.
        let flags = [&format!("--broker-port={BROKER_PORT}"), "--grpc-port=0"];
        let ip = site.add_gateway(&flags).address().ip();
        let mut namesrv = RemotingTestClient::connect(site.gateway().address());
        let address = namesrv.broker_address("orders");
        assert_eq!(address, SocketAddr::new(ip, BROKER_PORT));
        let mut consumer = RemotingTestClient::connect(address);
        let subscription =
            |topic: &str| json!({ "topic": topic, "subString": "*", "subVersion": 1 });
        let group = json!({
            "groupName": "billing", "consumeType": "CONSUME_PASSIVELY", "messageModel": "CLUSTERING",
            "consumeFromWhere": "CONSUME_FROM_FIRST_OFFSET",
            "subscriptionDataSet": [subscription("orders"), subscription("%RETRY%billing")],
        });
        let heartbeat = json!({
            "clientID": "127.0.0.1@1", "consumerDataSet": [group],
            "producerDataSet": [{ "groupName": "shop" }],
        });
        call_ok(&mut consumer, HEART_BEAT, &[], heartbeat.to_string().as_bytes());
        for (queue, offset) in ["0", "1"].iter().zip(COMMITTED) {
            let position = [("topic", "orders"), ("queueId", queue), ("commitOffset", offset)];
            let commit = [&[("consumerGroup", "billing")], &position[..]].concat();
            call_ok(&mut consumer, UPDATE_CONSUMER_OFFSET, &commit, b"");
        }
        let broker = RemotingTestClient::connect(address);
        let mut fixture = RocketMqMonitoringFixture { cluster: site, namesrv, broker, consumer };
        eventually("the brokers know the consumer", || {
            let fields = [("consumerGroup", "billing")];
            fixture.broker.call(GET_CONSUMER_CONNECTION_LIST, &fields, b"").code == 0
        });
        fixture
    }

    /// Sends the broker a request that is forwarded to the consumer, which responds with
    /// `response`.
    fn call_forwarded_to_consumer(
        &mut self,
        code: i64,
        fields: &[(&str, &str)],
        response: &Value,
        connection: Option<&mut RemotingTestClient>,
    ) -> Value {
        let consumer = &mut self.consumer;
        let broker = connection.unwrap_or(&mut self.broker);
        std::thread::scope(|scope| {
            scope.spawn(move || consumer.serve_request(code, response.to_string().as_bytes()));
            call_ok(broker, code, fields, b"").json()
        })
    }
}

/// A consumer's response to `GET_CONSUMER_RUNNING_INFO`.
fn running_info() -> Value {
    let status = json!({
        "consumeFailedMsgs": 0, "consumeFailedTPS": 0.0, "consumeOKTPS": 1.5, "consumeRT": 2.0,
        "pullRT": 1.0, "pullTPS": 3.0,
    });
    json!({ "mqTable": {}, "properties": {}, "statusTable": { "orders": status }, "subscriptionSet": [] })
}

/// Sends a request that must succeed.
fn call_ok(
    connection: &mut RemotingTestClient,
    code: i64,
    fields: &[(&str, &str)],
    body: &[u8],
) -> RemotingFrame {
    let response = connection.call(code, fields, body);
    assert_eq!(response.code, 0, "request {code} with {fields:?}: {}", response.remark);
    response
}

/// The entries of a table whose keys are queues. RocketMQ writes these keys without quotes.
fn offset_table(response: &RemotingFrame) -> Vec<(Value, Value)> {
    let body = std::str::from_utf8(&response.body).unwrap();
    let begin = "\"offsetTable\":{";
    let mut rest = &body[body.find(begin).unwrap() + begin.len()..];
    let mut next = || {
        let mut values = serde_json::Deserializer::from_str(rest).into_iter::<Value>();
        let value = values.next()?.ok()?;
        // A colon or a comma follows.
        rest = rest.get(values.byte_offset() + 1..).unwrap_or_default();
        Some(value)
    };
    std::iter::from_fn(|| Some((next()?, next()?))).collect()
}

/// The sum of one field over all entries.
fn sum_field(entries: &[(Value, Value)], stat: &str) -> u64 {
    entries.iter().map(|(_, entry)| entry[stat].as_u64().unwrap()).sum()
}

fn string_array(list: &Value) -> Vec<&str> {
    list.as_array().unwrap().iter().map(|text| text.as_str().unwrap()).collect()
}

/// Checks a broker's runtime statistics. If one is missing or has another format, the exporter
/// omits the whole broker.
fn check_runtime_stats(response: &RemotingFrame) {
    let body = response.json();
    let text = |key: &str| {
        let text = body["table"][key].as_str();
        text.unwrap_or_else(|| panic!("no text {key} in {body}"))
    };
    let number = |text: &str| text.parse::<f64>().unwrap_or_else(|_| panic!("{text:?} in {body}"));
    assert!(NUMERIC_STATS.iter().all(|key| number(text(key)).is_finite()));
    for key in RATE_STATS {
        let rates: Vec<f64> = text(key).split(' ').map(number).collect();
        assert_eq!(rates.len(), 3, "{key}");
    }
    let [size, unit] =
        <[&str; 2]>::try_from(text("remainHowManyDataToFlush").split(' ').collect::<Vec<_>>())
            .unwrap();
    assert!(number(size) >= 0.0 && unit == "B");
    let words: Vec<&str> = text("commitLogDirCapacity").split(' ').collect();
    assert!(number(words[2]) >= number(words[6]), "{words:?}");
    assert_eq!((words[3], words[7]), ("B,", "B."));
    // The exporter needs all 13 buckets, or none.
    let buckets = text("putMessageDistributeTime");
    assert!(buckets == "null" || buckets.split_whitespace().count() == 13, "{buckets}");
    assert!(!text("runtime").is_empty() && !text("brokerVersionDesc").is_empty());
    // Each delay level has the format "delivered,total".
    let table = body["table"].as_object().unwrap();
    for (_, offsets) in table.iter().filter(|(key, _)| key.starts_with("scheduleMessageOffset")) {
        let offsets: Vec<f64> = offsets.as_str().unwrap().split(',').map(number).collect();
        assert_eq!(offsets.len(), 2);
    }
}

/// Pulls one message, as the exporter does to measure a group's time lag.
fn pull_one(broker: &mut RemotingTestClient, queue: &Value, offset: u64) -> RemotingFrame {
    let queue = queue["queueId"].to_string();
    let offset = offset.to_string();
    let fields = [
        ("consumerGroup", "TOOLS_CONSUMER"),
        ("topic", "orders"),
        ("queueId", &*queue),
        ("queueOffset", &*offset),
        ("maxMsgNums", "1"),
        ("sysFlag", "4"),
        ("commitOffset", "0"),
        ("suspendTimeoutMillis", "20000"),
        ("subscription", "*"),
        ("subVersion", "0"),
        ("expressionType", "TAG"),
    ];
    broker.call(PULL_MESSAGE, &fields, b"")
}

#[test]
fn the_exporter_gets_all_that_it_reads() {
    let mut fixture = RocketMqMonitoringFixture::new();
    let cluster = call_ok(&mut fixture.namesrv, GET_BROKER_CLUSTER_INFO, &[], b"").json();
    let master = &cluster["brokerAddrTable"]["broker-a"];
    assert_eq!(
        string_array(&cluster["clusterAddrTable"][master["cluster"].as_str().unwrap()]),
        ["broker-a"]
    );
    assert_eq!(master["brokerAddrs"]["0"], fixture.namesrv.broker_address("orders").to_string());

    // The offsets of each topic. Retry topics of groups are among them.
    let topics = call_ok(&mut fixture.namesrv, GET_ALL_TOPIC_LIST, &[], b"").json();
    let topics = string_array(&topics["topicList"]);
    assert!(topics.contains(&"orders") && topics.contains(&"%RETRY%billing"), "{topics:?}");
    for topic in &topics {
        let route =
            call_ok(&mut fixture.namesrv, GET_ROUTEINFO_BY_TOPIC, &[("topic", topic)], b"").json();
        assert_eq!(route["brokerDatas"][0]["brokerName"], "broker-a", "{topic}");
        let stats = offset_table(&call_ok(
            &mut fixture.broker,
            GET_TOPIC_STATS_INFO,
            &[("topic", topic)],
            b"",
        ));
        assert!(!stats.is_empty(), "{topic}");
        assert!(stats.iter().all(|(queue, _)| queue["topic"] == *topic));
        let end = sum_field(&stats, "maxOffset");
        // Panics unless every queue has a numeric timestamp.
        sum_field(&stats, "lastUpdateTimestamp");
        assert_eq!(end, if *topic == "orders" { MESSAGES } else { 0 }, "{topic}");
    }

    // The groups of each topic, and their progress.
    let fields = [("topic", "orders")];
    let groups = call_ok(&mut fixture.broker, QUERY_TOPIC_CONSUME_BY_WHO, &fields, b"").json();
    assert_eq!(string_array(&groups["groupList"]), ["billing"]);
    let fields = [("consumerGroup", "billing"), ("topic", "orders")];
    let progress = offset_table(&call_ok(&mut fixture.broker, GET_CONSUME_STATS, &fields, b""));
    assert_eq!(progress.len(), QUEUES as usize);
    assert_eq!(
        sum_field(&progress, "brokerOffset") - sum_field(&progress, "consumerOffset"),
        MESSAGES - 4
    );
    let online =
        call_ok(&mut fixture.broker, GET_CONSUMER_CONNECTION_LIST, &fields[..1], b"").json();
    assert_eq!(online["messageModel"], "CLUSTERING");
    let connection = &online["connectionSet"][0];
    assert_eq!(connection["clientId"], "127.0.0.1@1");
    assert_eq!(connection["clientAddr"].as_str().unwrap().split(':').count(), 2);
    let producers = call_ok(&mut fixture.broker, GET_ALL_PRODUCER_INFO, &[], b"").json();
    assert_eq!(producers["data"]["shop"].as_array().map(Vec::len), Some(1), "{producers}");

    check_runtime_stats(&call_ok(&mut fixture.broker, GET_BROKER_RUNTIME_INFO, &[], b""));

    // For a group's time lag, the exporter pulls the next message of each queue.
    let consumer = json!({
        "groupName": "TOOLS_CONSUMER", "consumeType": "CONSUME_ACTIVELY", "messageModel": "CLUSTERING",
        "consumeFromWhere": "CONSUME_FROM_LAST_OFFSET", "subscriptionDataSet": [],
    });
    let heartbeat =
        json!({ "clientID": "exporter", "consumerDataSet": [consumer], "producerDataSet": [] });
    call_ok(&mut fixture.broker, HEART_BEAT, &[], heartbeat.to_string().as_bytes());
    for (queue, offsets) in &progress {
        let next = offsets["consumerOffset"].as_u64().unwrap();
        let pulled = pull_one(&mut fixture.broker, queue, next);
        let found = decode_messages(&pulled.body);
        assert_eq!((pulled.code, found.len(), found[0].queue_and_offset.1), (0, 1, next));
    }

    // Counters. Response code 1 means that there is no data.
    let group = "orders@billing";
    for (stat, key) in [
        ("BROKER_PUT_NUMS", "DefaultCluster"),
        ("BROKER_GET_NUMS", "DefaultCluster"),
        ("TOPIC_PUT_NUMS", "orders"),
        ("TOPIC_PUT_NUMS", "%RETRY%billing"),
        ("TOPIC_PUT_SIZE", "orders"),
        ("GROUP_GET_NUMS", group),
        ("GROUP_GET_SIZE", group),
        ("SNDBCK_PUT_NUMS", group),
    ] {
        let fields = [("statsName", stat), ("statsKey", key)];
        let counted = fixture.broker.call(VIEW_BROKER_STATS_DATA, &fields, b"");
        if counted.code == 0 {
            let minute = &counted.json()["statsMinute"];
            assert!(minute["sum"].is_number() && minute["tps"].is_number(), "{stat}: {minute}");
        } else {
            assert_eq!(counted.code, SYSTEM_ERROR, "{stat}: {}", counted.remark);
        }
        // No message has failed, so there is no retry topic.
        let is_retry_stat = stat == "SNDBCK_PUT_NUMS" || key.starts_with("%RETRY%");
        assert_eq!(counted.code == 0, !is_retry_stat, "{stat}");
        if stat.starts_with("TOPIC") && !is_retry_stat {
            assert!(counted.json()["statsHour"]["sum"].as_u64() > Some(0), "{stat}");
        }
    }

    let fields =
        [("consumerGroup", "billing"), ("clientId", "127.0.0.1@1"), ("jstackEnable", "false")];
    let info = fixture.call_forwarded_to_consumer(
        GET_CONSUMER_RUNNING_INFO,
        &fields,
        &running_info(),
        None,
    );
    assert_eq!(info["statusTable"]["orders"]["consumeOKTPS"], 1.5);
    fixture.cluster.shut_down();
}

#[test]
fn the_pages_of_the_dashboard_get_all_that_they_show() {
    let mut fixture = RocketMqMonitoringFixture::new();
    // The dashboard sends most requests to the VIP port.
    let address = fixture.namesrv.broker_address("orders");
    let mut vip = RemotingTestClient::connect(SocketAddr::new(
        address.ip(),
        address.port() - VIP_PORT_OFFSET,
    ));

    // The cluster page.
    call_ok(&mut fixture.namesrv, GET_BROKER_CLUSTER_INFO, &[], b"");
    check_runtime_stats(&call_ok(&mut vip, GET_BROKER_RUNTIME_INFO, &[], b""));
    let settings = call_ok(&mut fixture.broker, GET_BROKER_CONFIG, &[], b"");
    let settings = String::from_utf8(settings.body).unwrap();
    assert!(
        settings.lines().all(|line| line.contains('=')) && settings.contains("brokerName=broker-a")
    );

    // The topics page: create a topic, send to it, and list all.
    let new = [
        ("topic", "refunds"),
        ("defaultTopic", "TBW102"),
        ("readQueueNums", "4"),
        ("writeQueueNums", "4"),
        ("perm", "6"),
        ("topicFilterType", "SINGLE_TAG"),
        ("topicSysFlag", "0"),
        ("order", "false"),
        ("attributes", "+message.type=NORMAL"),
    ];
    call_ok(&mut vip, UPDATE_AND_CREATE_TOPIC, &new, b"");
    let described =
        call_ok(&mut vip, GET_TOPIC_CONFIG, &[("topic", "refunds"), ("lo", "true")], b"").json();
    assert_eq!((&described["writeQueueNums"], &described["perm"]), (&json!(4), &json!(6)));
    assert_eq!(described["attributes"]["message.type"], "NORMAL");
    let all = call_ok(&mut vip, GET_ALL_TOPIC_CONFIG, &[], b"").json();
    assert!(all["dataVersion"]["counter"].is_number());
    assert_eq!(all["topicConfigTable"]["refunds"], described);
    let system = call_ok(&mut fixture.broker, GET_SYSTEM_TOPIC_LIST_FROM_BROKER, &[], b"").json();
    assert!(system["topicList"].is_array());
    call_ok(&mut fixture.namesrv, GET_ROUTEINFO_BY_TOPIC, &[("topic", "refunds")], b"");
    let message = [
        ("a", "SELF_TEST_P_GROUP"),
        ("b", "refunds"),
        ("c", "TBW102"),
        ("d", "4"),
        ("e", "1"),
        ("f", "0"),
        ("g", "1"),
        ("h", "0"),
        ("i", "KEYS\u{1}k\u{2}UNIQ_KEY\u{1}unique\u{2}"),
        ("j", "0"),
        ("k", "false"),
        ("m", "false"),
    ];
    let sent = call_ok(&mut fixture.broker, SEND_MESSAGE_V2, &message, b"test");
    assert_eq!(
        (sent.numeric_field("queueId"), sent.fields["msgId"].as_str().unwrap().len()),
        (1, 32)
    );
    let stats =
        offset_table(&call_ok(&mut vip, GET_TOPIC_STATS_INFO, &[("topic", "refunds")], b""));
    assert_eq!((stats.len(), sum_field(&stats, "maxOffset")), (4, 1));
    let groups = call_ok(&mut vip, QUERY_TOPIC_CONSUME_BY_WHO, &[("topic", "refunds")], b"").json();
    assert_eq!(groups["groupList"], json!([]));

    // The groups page: create a group, and list all. The new group has no connected consumer.
    let idle =
        br#"{"groupName":"idle","consumeEnable":true,"retryMaxTimes":16,"retryQueueNums":1}"#;
    call_ok(&mut vip, UPDATE_AND_CREATE_SUBSCRIPTIONGROUP, &[], idle);
    let groups = call_ok(&mut vip, GET_ALL_SUBSCRIPTIONGROUP_CONFIG, &[], b"").json();
    assert!(groups["forbiddenTable"].is_object() && groups["dataVersion"].is_object());
    for (group, is_online) in [("billing", true), ("idle", false)] {
        let settings = &groups["subscriptionGroupTable"][group];
        // The first of 16 deliveries is no retry.
        let retries = if is_online { 15 } else { 16 };
        assert_eq!(
            (&settings["consumeEnable"], &settings["retryMaxTimes"]),
            (&json!(true), &json!(retries))
        );
        let fields = [("consumerGroup", group)];
        let retry = format!("%RETRY%{group}");
        call_ok(&mut fixture.namesrv, GET_ROUTEINFO_BY_TOPIC, &[("topic", &retry)], b"");
        let online = vip.call(GET_CONSUMER_CONNECTION_LIST, &fields, b"");
        assert_eq!(online.code, if is_online { 0 } else { CONSUMER_NOT_ONLINE }, "{group}");
        let behind = offset_table(&call_ok(&mut vip, GET_CONSUME_STATS, &fields, b""));
        assert_eq!(behind.iter().any(|(queue, _)| queue["topic"] == "orders"), is_online);
        call_ok(&mut fixture.broker, GET_TOPIC_CONFIG, &[("topic", &retry), ("lo", "true")], b"");
        if is_online {
            let online = online.json();
            for word in ["consumeType", "consumeFromWhere", "messageModel"] {
                assert!(online[word].is_string(), "{word} in {online}");
            }
            assert_eq!(online["subscriptionTable"]["orders"]["subString"], "*");
            assert!(online["connectionSet"][0]["version"].is_number());
        }
    }
    let client = [("consumerGroup", "billing"), ("clientId", "127.0.0.1@1")];
    let info = fixture.call_forwarded_to_consumer(
        GET_CONSUMER_RUNNING_INFO,
        &client,
        &running_info(),
        Some(&mut vip),
    );
    assert_eq!(info, running_info());

    // The producers page.
    let producers = [("producerGroup", "shop")];
    let producers = call_ok(&mut vip, GET_PRODUCER_CONNECTION_LIST, &producers, b"").json();
    assert_eq!(producers["connectionSet"][0]["clientId"], "127.0.0.1@1");

    // The messages page: search by time, key and id, and consume one message again.
    let mut seen = 0;
    for id in 0..QUEUES {
        let queue = json!({ "queueId": id });
        let id = id.to_string();
        let fields = [("topic", "orders"), ("queueId", &*id)];
        let first =
            call_ok(&mut fixture.broker, GET_MIN_OFFSET, &fields, b"").numeric_field("offset");
        let end =
            call_ok(&mut fixture.broker, GET_MAX_OFFSET, &fields, b"").numeric_field("offset");
        let at = [fields[0], fields[1], ("timestamp", "1")];
        let begin = call_ok(&mut fixture.broker, SEARCH_OFFSET_BY_TIMESTAMP, &at, b"")
            .numeric_field("offset");
        assert_eq!((first, begin), (0, 0));
        for offset in begin..end {
            seen +=
                decode_messages(&pull_one(&mut fixture.broker, &queue, offset).body).len() as u64;
        }
    }
    assert_eq!(seen, MESSAGES);
    let found = |vip: &mut RemotingTestClient, key: &str, more: &[(&str, &str)]| {
        let times = [("beginTimestamp", "0"), ("endTimestamp", "9223372036854775807")];
        let fields =
            [&[("topic", "orders"), ("key", key), ("maxNum", "64")], &times[..], more].concat();
        let found = call_ok(vip, QUERY_MESSAGE, &fields, b"");
        assert!(found.numeric_field("indexLastUpdatePhyoffset") < u64::MAX);
        <[_; 1]>::try_from(decode_messages(&found.body)).unwrap()
    };
    let [message] = found(&mut vip, "key-7", &[]);
    assert_eq!(message.body, b"7");
    let id = message.properties["UNIQ_KEY"].clone();
    let [same] = found(&mut vip, &id, &[("_UNIQUE_KEY_QUERY", "true")]);
    assert_eq!(same, message);
    // The dashboard uses the offset message id: address, port and physical offset.
    let SocketAddr::V4(at) = address else { panic!("{address}") };
    let ip = at.ip().to_bits();
    let port = at.port();
    let number = message.physical_offset;
    let id = format!("{ip:08X}{port:08X}{number:016X}");
    let fields = [client[0], client[1], ("msgId", &*id), ("topic", "orders")];
    let consumed = json!({ "autoCommit": true, "consumeResult": "CR_SUCCESS", "order": false, "spentTimeMills": 3 });
    assert_eq!(
        fixture.call_forwarded_to_consumer(
            CONSUME_MESSAGE_DIRECTLY,
            &fields,
            &consumed,
            Some(&mut vip)
        ),
        consumed
    );

    // The dashboard resets a group's offsets, and deletes what it created.
    let reset =
        [("topic", "orders"), ("group", "billing"), ("timestamp", "-1"), ("isForce", "true")];
    let reset = call_ok(&mut vip, INVOKE_BROKER_TO_RESET_OFFSET, &reset, b"");
    assert!(String::from_utf8(reset.body).unwrap().contains("\"topic\":\"orders\"}:"));
    call_ok(
        &mut vip,
        DELETE_SUBSCRIPTIONGROUP,
        &[("groupName", "idle"), ("cleanOffset", "true")],
        b"",
    );
    for topic in ["%RETRY%idle", "%DLQ%idle", "refunds"] {
        call_ok(&mut vip, DELETE_TOPIC_IN_BROKER, &[("topic", topic)], b"");
        call_ok(&mut fixture.namesrv, DELETE_TOPIC_IN_NAMESRV, &[("topic", topic)], b"");
    }
    let topics = call_ok(&mut fixture.namesrv, GET_ALL_TOPIC_LIST, &[], b"").json();
    let topics = string_array(&topics["topicList"]);
    assert!(
        !topics.iter().any(|topic| topic.contains("idle") || *topic == "refunds"),
        "{topics:?}"
    );
    fixture.cluster.shut_down();
}
