//! RocketMQ's clients: each field of a remoting request takes
//! effect, or is rejected.

use super::codes::{COMMIT, HEART_BEAT, POP, PULL, QUERY, QUERY_OFFSET, SEND_V1};
use super::gateway_cluster;
use super::remoting::{create_topic_and_connect, heartbeat_body};
use ringmq::TopicSpec;
use ringmq_test_kit::eventually;
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient, decode_messages};
use serde_json::{Value, json};

const CREATE_TOPIC: i64 = 17;
const BROKER_CONFIG: i64 = 26;
const MAX_OFFSET: i64 = 30;
const PUT_GROUP: i64 = 200;
const DELETE_GROUP: i64 = 207;
const CONSUME_STATS: i64 = 208;
const CLONE_OFFSETS: i64 = 314;
const GET_GROUP: i64 = 352;
const CHANGE_INVISIBLE: i64 = 200_053;

/// Sends a request with fields as in `a=1&b=2`.
fn call(broker: &mut RemotingTestClient, code: i64, fields: &str) -> RemotingFrame {
    let fields = Vec::from_iter(fields.split('&').filter_map(|field| field.split_once('=')));
    broker.call(code, &fields, b"")
}

#[track_caller]
fn expect_ok(response: RemotingFrame) -> RemotingFrame {
    assert_eq!(response.code, 0, "{response:?}");
    response
}

/// Sends to topic `t` with properties as in `a=1 b=2`, which are also the body.
pub(super) fn send(
    broker: &mut RemotingTestClient,
    queue: &str,
    properties: &str,
) -> RemotingFrame {
    let encoded = properties.replace('=', "\u{1}").replace(' ', "\u{2}");
    let fields = [
        ("topic", "t"),
        ("queueId", queue),
        ("sysFlag", "0"),
        ("flag", "0"),
        ("bornTimestamp", "1"),
        ("properties", &encoded),
    ];
    broker.call(SEND_V1, &fields, properties.as_bytes())
}

pub(super) fn put_group(broker: &mut RemotingTestClient, group: &Value) -> RemotingFrame {
    broker.call(PUT_GROUP, &[], group.to_string().as_bytes())
}

/// The bodies in queue 0 that a filter selects.
fn filtered_bodies(broker: &mut RemotingTestClient, sql: &str) -> Vec<String> {
    let fields = "consumerGroup=g&topic=t&queueId=0&queueOffset=0&sysFlag=4&expressionType=SQL92";
    let pulled = call(broker, PULL, &format!("{fields}&subscription={sql}"));
    decode_messages(&pulled.body)
        .into_iter()
        .map(|it| String::from_utf8(it.body).unwrap())
        .collect()
}

fn query_offset(broker: &mut RemotingTestClient, group: &str, queue: u32) -> RemotingFrame {
    call(broker, QUERY_OFFSET, &format!("consumerGroup={group}&topic=t&queueId={queue}"))
}

#[test]
fn delay_properties_have_a_fixed_precedence_and_levels_are_a_setting() {
    let levels = format!("{}1s", "1d ".repeat(19));
    let site = gateway_cluster(&[&format!("--delay-levels={levels}")]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    let config = String::from_utf8(call(broker, BROKER_CONFIG, "").body).unwrap();
    assert!(config.contains(&format!("messageDelayLevel={levels}\n")), "{config}");
    for (winner, loser) in [
        ("DELAY=1", "TIMER_DELAY_SEC=0"),
        ("TIMER_DELAY_SEC=600", "DELAY=0"),
        ("TIMER_DELAY_SEC=600", "TIMER_DELAY_MS=0"),
        ("TIMER_DELAY_MS=600000", "TIMER_DELIVER_MS=1"),
    ] {
        expect_ok(send(broker, "0", &format!("{winner} {loser}")));
        expect_ok(send(broker, "0", &format!("{loser} {winner}")));
    }
    let due = "DELAY=20 TIMER_DELAY_SEC=600";
    expect_ok(send(broker, "0", due));
    eventually("level 20 is due", || !filtered_bodies(broker, "DELAY = 20").is_empty());
    assert_eq!(filtered_bodies(broker, "absent IS NULL"), [due]);
}

#[test]
fn sql_filters_see_the_sharding_key_and_may_have_comments() {
    let site = gateway_cluster(&[]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    for properties in ["__SHARDINGKEY=k0", "__SHARDINGKEY=k1", "a=1"] {
        expect_ok(send(broker, "0", properties));
    }
    assert_eq!(filtered_bodies(broker, "__SHARDINGKEY = 'k1'"), ["__SHARDINGKEY=k1"]);
    assert_eq!(filtered_bodies(broker, "-- no key\n__SHARDINGKEY /* it's */ IS NULL"), ["a=1"]);
}

#[test]
fn a_pull_returns_as_many_messages_as_it_asks_for() {
    let site = gateway_cluster(&[]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    for _ in 0..51 {
        expect_ok(send(broker, "0", "a=1"));
    }
    let pull =
        "consumerGroup=g&topic=t&queueId=0&queueOffset=0&sysFlag=4&subscription=*&maxMsgNums=50";
    let pulled = expect_ok(call(broker, PULL, pull));
    assert_eq!(decode_messages(&pulled.body).len(), 50);
    assert_eq!(pulled.numeric_field("nextBeginOffset"), 50);
}

#[test]
fn a_group_reads_an_added_queue_from_its_first_message() {
    let site = gateway_cluster(&["--young-queue-messages=1"]);
    let broker = &mut create_topic_and_connect(&site, "t", 2);
    for queue in ["0", "1", "1"] {
        expect_ok(send(broker, queue, "a=1"));
    }
    expect_ok(broker.call(HEART_BEAT, &[], &heartbeat_body("c", "g", "t")));
    assert_eq!(query_offset(broker, "g", 0).numeric_field("offset"), 0);
    for group in ["g", "migrated"] {
        expect_ok(call(
            broker,
            COMMIT,
            &format!("consumerGroup={group}&topic=t&queueId=0&commitOffset=1"),
        ));
    }
    let start = query_offset(broker, "g", 1).numeric_field("offset");
    assert_eq!(start, 2, "these messages are older than the group");
    site.run(async |client| {
        client.admin().update_topic(TopicSpec::new("t").queues(3)).await.unwrap()
    });
    eventually("the queue exists", || send(broker, "2", "a=1").code == 0);
    expect_ok(send(broker, "2", "a=1"));
    site.run(async |client| {
        let queues = client.admin().topic_stats("t").await.unwrap();
        let added = queues.iter().find(|it| it.queue.id == 2).unwrap();
        client.admin().purge(&added.queue, 1).await.unwrap();
    });
    for group in ["g", "migrated"] {
        expect_ok(broker.call(HEART_BEAT, &[], &heartbeat_body("c", group, "t")));
        assert_eq!(query_offset(broker, group, 2).numeric_field("offset"), 1, "{group}");
    }
}

#[test]
fn a_declared_group_reads_an_old_queue_from_its_declaration() {
    let site = gateway_cluster(&["--young-queue-messages=0"]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    expect_ok(put_group(broker, &json!({ "groupName": "declared" })));
    (0..3).for_each(|_| _ = expect_ok(send(broker, "0", "a=1")));
    for (group, start) in [("declared", 0), ("new", 3)] {
        expect_ok(broker.call(HEART_BEAT, &[], &heartbeat_body("c", group, "t")));
        assert_eq!(query_offset(broker, group, 0).numeric_field("offset"), start, "{group}");
    }
}

#[test]
fn tools_read_clone_and_keep_the_offsets_of_new_and_deleted_groups() {
    let site = gateway_cluster(&[]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    expect_ok(send(broker, "0", "a=1"));
    for topics in ["topic=t", "topicList=t;absent;"] {
        let stats = expect_ok(call(broker, CONSUME_STATS, &format!("consumerGroup=g&{topics}")));
        let stats = String::from_utf8(stats.body).unwrap();
        assert!(stats.contains(r#""brokerOffset":1,"consumerOffset":0"#), "{stats}");
    }
    assert_eq!(call(broker, GET_GROUP, "group=g").code, 26, "asking creates no group");
    expect_ok(put_group(broker, &json!({ "groupName": "g", "consumeMessageOrderly": true })));
    assert_eq!(call(broker, GET_GROUP, "group=g").json()["consumeMessageOrderly"], true);
    expect_ok(call(broker, COMMIT, "consumerGroup=g&topic=t&queueId=0&commitOffset=1"));
    expect_ok(call(broker, CLONE_OFFSETS, "srcGroup=g&destGroup=clone&topic=t"));
    assert_eq!(query_offset(broker, "clone", 0).numeric_field("offset"), 1);
    expect_ok(call(broker, DELETE_GROUP, "groupName=g&cleanOffset=false"));
    expect_ok(put_group(broker, &json!({ "groupName": "g" })));
    assert_eq!(query_offset(broker, "g", 0).numeric_field("offset"), 1);
    assert_eq!(call(broker, GET_GROUP, "group=g").json()["consumeMessageOrderly"], false);
    expect_ok(put_group(broker, &json!({ "groupName": "unused" })));
    for (group, cleans) in [("g", true), ("unused", false)] {
        expect_ok(call(broker, DELETE_GROUP, &format!("groupName={group}&cleanOffset={cleans}")));
        assert_eq!(call(broker, GET_GROUP, &format!("group={group}")).code, 26);
    }
}

#[test]
fn fields_that_would_change_delivery_are_honoured_or_rejected_by_name() {
    let site = gateway_cluster(&[]);
    let broker = &mut create_topic_and_connect(&site, "t", 1);
    let assert_rejected = |response: RemotingFrame, words: &str| {
        assert!(response.code != 0 && response.remark.contains(words), "{words}: {response:?}");
    };
    for property in ["__LITE_TOPIC", "INNER_MULTI_DISPATCH", "TIMER_DEL_UNIQKEY"] {
        expect_ok(send(broker, "0", "a=1"));
        assert_rejected(send(broker, "0", &format!("{property}=x")), property);
    }
    let mut create = |fields: &str| {
        call(broker, CREATE_TOPIC, &format!("readQueueNums=1&writeQueueNums=1&{fields}"))
    };
    for (attribute, words) in [
        ("+message.type=LITE", "lite topics"),
        ("+lite.topic.expiration=5", "lite topics"),
        ("+cleanup.policy=COMPACTION", "--latest-per-key"),
        ("+reserve.time=720", "--retention"),
        ("+unknown=1", "unknown"),
    ] {
        assert_rejected(create(&format!("topic=u&attributes={attribute}")), words);
    }
    expect_ok(create(
        "topic=u&attributes=+cleanup.policy=DELETE,+queue.type=SimpleCQ,-reserve.time",
    ));
    expect_ok(create("topic=%DLQ%g&perm=6"));
    expect_ok(create("topic=%RETRY%g&perm=6"));
    assert_rejected(create("topic=%DLQ%g&perm=2"), "%DLQ%g");
    for topic in ["%DLQ%g", "%RETRY%g"] {
        let parked = format!("topic={topic}&queueId=0&sysFlag=0&flag=0&bornTimestamp=1");
        assert_rejected(call(broker, SEND_V1, &parked), topic);
    }
    assert_rejected(
        call(broker, CREATE_TOPIC, "topic=t&readQueueNums=1&writeQueueNums=0"),
        "queues",
    );
    assert_rejected(call(broker, MAX_OFFSET, "topic=t&queueId=9"), "queue");
    assert_rejected(
        put_group(broker, &json!({ "groupName": "g", "retryQueueNums": 0 })),
        "retryQueueNums",
    );
    assert_rejected(
        call(broker, PULL, "consumerGroup=g&topic=t&queueId=0&liteTopic=x"),
        "lite topics",
    );
    assert_rejected(call(broker, QUERY, "topic=t&key=paid&indexType=T"), "indexType");
    assert_rejected(call(broker, QUERY, "topic=t&key=k&lastKey=x"), "lastKey");
    assert_rejected(call(broker, CHANGE_INVISIBLE, "consumerGroup=g&suspend=true"), "suspend");
    let lite = json!({ "groupName": "g", "attributes": { "+lite.bind.topic": "t" } });
    assert_rejected(put_group(broker, &lite), "lite topics");
    let pop = "consumerGroup=g&topic=t&invisibleTime=60000&maxMsgNums=1&order=true";
    assert_rejected(call(broker, POP, pop), "consumeMessageOrderly");
    let both = json!({
        "type": "EXPONENTIAL",
        "customizedRetryPolicy": { "next": [5] },
        "exponentialRetryPolicy": { "initial": 10, "max": 80, "multiplier": 2 },
    });
    expect_ok(put_group(broker, &json!({ "groupName": "g", "groupRetryPolicy": both })));
    assert_eq!(
        call(broker, GET_GROUP, "group=g").json()["groupRetryPolicy"]["type"],
        "EXPONENTIAL"
    );
}
