//! Remoting sends on the fast path and on the general one: records, responses, order and limits.

use super::clients::{access_key, connect_remoting, create_access_key};
use super::codes::{MESSAGE_ILLEGAL, NO_PERMISSION, SEND, SEND_V1, SYSTEM_BUSY};
use super::remoting::create_topic_and_connect;
use super::{cluster_key_flag, gateway_cluster, logging_gateway};
use crate::access::secured_cluster;
use crate::access::users::wait_for_user;
use ringmq::access::{Action, Rule, UserSpec};
use ringmq::{Client, Record, TopicSpec};
use ringmq_test_kit::messages::read_topic;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, TestServer, eventually};
use ringmq_test_support::extent::scaled;
use ringmq_tests::random::SeededRng;
use ringmq_tests::remoting::{RemotingFrame, RemotingTestClient};
use ringmq_tests::signatures::{AccessKeyPair, call_signed, with_signature};
use std::collections::BTreeSet;

const SEND_BATCH: i64 = 320;
/// Values of `sysFlag` that select a path. The flag of a committed message has no effect, except
/// that it forces the general path.
const FAST_PATH: &str = "0";
const GENERAL_PATH: &str = "8";
const PROPERTIES: &str = "UNIQ_KEY\u{1}7F0000010E9830946E096F69EE940000\u{2}WAIT\u{1}true\u{2}";

/// The header fields of a plain send, as the Java client writes them.
fn plain_send_fields(path_sys_flag: &str) -> [(&str, &str); 12] {
    [
        ("a", "p"),
        ("b", "t"),
        ("c", "TBW102"),
        ("d", "4"),
        ("e", "0"),
        ("f", path_sys_flag),
        ("g", "1"),
        ("h", "0"),
        ("i", PROPERTIES),
        ("j", "0"),
        ("k", "false"),
        ("m", "false"),
    ]
}

fn batch_entry(body: &[u8], flag: i32, properties: &str) -> Vec<u8> {
    let numbers = [(22 + body.len() + properties.len()) as i32, 0, 0, flag, body.len() as i32];
    let numbers = numbers.map(i32::to_be_bytes);
    let length = (properties.len() as u16).to_be_bytes();
    [numbers.as_flattened(), body, &length[..], properties.as_bytes()].concat()
}

fn numbered_body(number: usize, bytes: usize) -> Vec<u8> {
    [&number.to_be_bytes()[..], &vec![b'x'; bytes - size_of::<usize>()][..]].concat()
}

/// Asserts that the topic has the numbered bodies below `count`, once each and in order.
fn assert_stored_once_in_order(site: &Cluster, count: usize) {
    let queues = site.run(async |client| read_topic(&client, "t").await);
    for (index, record) in queues[&0].iter().enumerate() {
        assert_eq!(usize::from_be_bytes(*record.body().first_chunk().unwrap()), index);
    }
    assert_eq!(queues[&0].len(), count);
}

fn random_properties(random: &mut SeededRng) -> String {
    const NAMES: [&str; 9] =
        ["TAGS", "KEYS", "KEYS", "__SHARDINGKEY", "WAIT", "POP_CK", "RMQ_SYS_ID", "region", ""];
    const RARE_NAMES: [&str; 4] = ["UNIQ_KEY", "DELAY", "_SYS_MSG_PRIORITY_", "__LITE_TOPIC"];
    const VALUES: [&str; 8] = ["0", "false", "true", " a  b", "ä😀", "\"\\\n", "x\u{1}y", ""];
    let number = random.next_u64();
    let id = match random.below(4) {
        0 => format!("{number:032X}"),
        1 => format!("{number:056X}"),
        2 => format!("01890a5d-ac96-774b-bcce-{:012x}", number >> 16),
        _ => format!("\"{number}\\"),
    };
    let mut entries = Vec::new();
    for _ in 0..random.below(7) {
        let names = if random.once_in(20) { &RARE_NAMES[..] } else { &NAMES[..] };
        entries.push(format!("{}\u{1}{}", random.pick(names), random.pick(&VALUES)));
    }
    if random.once_in(20) {
        let entry = if random.once_in(2) { "KEYS\u{1}k" } else { "p\u{1}v" };
        entries.extend(vec![entry.to_owned(); *random.pick(&[200, 1_025])]);
    }
    entries.insert(random.index(entries.len() + 1), format!("UNIQ_KEY\u{1}{id}"));
    entries.join("\u{2}") + *random.pick(&["", "\u{2}", "\u{2}rest"])
}

fn random_body(random: &mut SeededRng) -> Vec<u8> {
    // Producers compress from 4 096 bytes on.
    let bytes = if random.once_in(12) { 4_095 + random.index(2) } else { random.index(40) };
    vec![random.next_u64() as u8; bytes]
}

/// Sends the request that `seed` generates. Its producer group's name identifies the seed and the
/// path.
fn random_send(
    broker: &mut RemotingTestClient,
    key: Option<&AccessKeyPair>,
    seed: u64,
    path: &str,
) -> RemotingFrame {
    let random = &mut SeededRng::new(seed);
    let code = *random.pick(&[SEND, SEND, SEND_V1, SEND_BATCH]);
    let is_batch = code == SEND_BATCH || random.once_in(8);
    let mut body = if is_batch { Vec::new() } else { random_body(random) };
    if is_batch {
        for _ in 0..random.below(6) {
            let flag = random.next_u64() as i32;
            body.extend(batch_entry(&random_body(random), flag, &random_properties(random)));
        }
        body.truncate(body.len().saturating_sub(usize::from(random.once_in(15))));
    }
    let group = format!("path-{path}-of-{seed}.");
    let properties = random_properties(random);
    let mut mostly = |usual: [&'static str; 2], rare: [&'static str; 2]| {
        let values = if random.once_in(15) { rare } else { usual };
        *random.pick(&values)
    };
    let fields = [
        ("a", "producerGroup", group.as_str()),
        ("b", "topic", mostly(["t", "t"], key.map_or(["t", "t"], |_| ["read-only", "hidden"]))),
        ("c", "defaultTopic", "TBW102"),
        ("d", "defaultTopicQueueNums", "4"),
        ("e", "queueId", mostly(["0", "1"], ["2", "x"])),
        ("f", "sysFlag", path),
        ("g", "bornTimestamp", mostly(["1797952413333", "0"], ["-5", ""])),
        ("h", "flag", mostly(["0", "-7"], ["2147483647", "2147483648"])),
        ("i", "properties", properties.as_str()),
        ("j", "reconsumeTimes", "0"),
        ("k", "unitMode", "false"),
        ("m", "batch", if is_batch { "true" } else { "false" }),
        ("n", "bname", mostly(["a", ""], ["a", "other"])),
    ];
    let fields =
        fields.map(|(short, long, value)| (if code == SEND_V1 { long } else { short }, value));
    match key {
        Some(key) => call_signed(broker, key, code, &fields, &body),
        None => broker.call(code, &fields, &body),
    }
}

/// Formats all fields of a record except where and when it was stored.
fn record_content(record: &Record) -> String {
    let labels = (
        record.message_id(),
        record.id(),
        record.tag(),
        record.keys(),
        record.properties(),
        record.group(),
    );
    let origin = (record.born_at(), record.born_host(), record.deliver_at());
    format!(
        "{:?}",
        (labels, origin, record.flag(), record.flush(), record.stored_bytes(), record.body())
    )
}

/// With this `RINGMQ_LOG`, a gateway logs each request on the general path.
const TRACE_LOG: &str = "warn,ringmq_gateway_rocketmq::remoting::handlers=trace";

/// Creates the user `shop`, who may publish to `t`. Returns an administrator, the user's key, and a
/// tracing gateway.
fn set_up_user(cluster: &Cluster, send_timeout: &str) -> (Client, AccessKeyPair, TestServer) {
    let root = cluster.block_on(async {
        let root = wait_for_user(cluster, "root").await;
        let admin = root.admin();
        for name in ["t", "read-only", "hidden"] {
            admin.create_topic(TopicSpec::new(name).queues(2)).await.unwrap();
        }
        let user = UserSpec::new("shop")
            .password(password("shop"))
            .rule(Rule::allow([Action::Publish]).topics("t"))
            .rule(Rule::allow([Action::Subscribe]).topics("read-only"));
        admin.create_user(user).await.unwrap();
        create_access_key(&root, "shop").await;
        root
    });
    let key_file = cluster_key_flag(cluster);
    let flags = ["--access=on", &key_file, "--send-timeout", send_timeout];
    (root, access_key("shop"), logging_gateway(cluster, TRACE_LOG, &flags))
}

#[test]
fn both_paths_give_equal_records_and_responses() {
    let seeds = scaled(400).min(5_000);
    let cluster = secured_cluster(&["a"]);
    let (root, key, gateway) = set_up_user(&cluster, "30 s");
    let mut broker = connect_remoting(&gateway, "t");
    eventually("the user may send", || {
        call_signed(&mut broker, &key, SEND, &plain_send_fields(FAST_PATH), b"").code == 0
    });
    let both = |seed| {
        [GENERAL_PATH, FAST_PATH].map(|path| random_send(&mut broker, Some(&key), seed, path))
    };
    let responses: Vec<[RemotingFrame; 2]> = (0..seeds).map(both).collect();
    for (code, body) in [(SEND, b"1".to_vec()), (SEND_BATCH, batch_entry(b"1", 0, PROPERTIES))] {
        let send = |fields: &[(&str, &str)]| broker.call(code, fields, &body);
        let altered = with_signature(&key, &plain_send_fields(FAST_PATH), b"another body", send);
        assert_eq!(altered.code, NO_PERMISSION);
        assert_eq!(broker.call(code, &plain_send_fields(FAST_PATH), &body).code, NO_PERMISSION);
    }
    let fast_counts =
        compare_paths_and_count_fast(&cluster, &root, responses, &gateway.kill_and_read_log());
    let [rejected, singles, batches] = fast_counts;
    assert!(rejected > 0 && singles > seeds / 4 && batches > seeds / 40, "{fast_counts:?}");
}

/// Only unsigned sends are parsed without building a list of their fields.
#[test]
fn both_paths_agree_without_access_control() {
    let seeds = scaled(300).min(5_000);
    let site = Cluster::builder().broker("a").topic("t", 2).start();
    let gateway = logging_gateway(&site, TRACE_LOG, &["--send-timeout=30 s"]);
    let mut broker = connect_remoting(&gateway, "t");
    assert_eq!(broker.call(SEND, &plain_send_fields(FAST_PATH), b"").code, 0);
    let both =
        |seed| [GENERAL_PATH, FAST_PATH].map(|path| random_send(&mut broker, None, seed, path));
    let responses = (0..seeds).map(both).collect();
    let [_, singles, _] =
        compare_paths_and_count_fast(&site, site.client(), responses, &gateway.kill_and_read_log());
    assert!(singles > seeds / 4, "{singles}");
}

/// Compares the two sends of each seed. Returns how many rejections by the broker, single messages
/// and batches took the fast path.
fn compare_paths_and_count_fast(
    site: &Cluster,
    root: &Client,
    responses: Vec<[RemotingFrame; 2]>,
    log: &str,
) -> [u64; 3] {
    let runtime = site.runtime();
    let shards = runtime.block_on(root.admin().brokers()).unwrap()[0].shards;
    let queues = runtime.block_on(read_topic(root, "t"));
    let mut stored = 1;
    let mut outcome = |mut response: RemotingFrame| {
        let Some(ids) = response.fields.remove("msgId") else { return (response, Vec::new()) };
        let queue = &queues[&(response.numeric_field("queueId") as u32)];
        let first = response.numeric_field("queueOffset") as usize;
        response.fields.remove("queueOffset");
        let mut records = Vec::new();
        for (index, id) in ids.as_str().unwrap().split(',').enumerate() {
            let record = &queue[first + index];
            let (address, number) = id.split_at(16);
            assert_eq!(number, format!("{:016X}", record.stored_id().number(shards)));
            records.push((address.to_owned(), record_content(record)));
        }
        stored += records.len();
        (response, records)
    };
    let general_sends: BTreeSet<&str> =
        log.split("\"path-").filter_map(|rest| rest.split('.').next()).collect();
    let mut fast_counts = [0; 3];
    for (seed, [general, fast]) in responses.into_iter().enumerate() {
        let fast = outcome(fast);
        assert_eq!(fast, outcome(general), "seed {seed}");
        let is_general = |path: &str| general_sends.contains(format!("{path}-of-{seed}").as_str());
        assert!(is_general(GENERAL_PATH), "seed {seed}");
        fast_counts[fast.1.len().min(2)] += u64::from(!is_general(FAST_PATH));
    }
    assert_eq!(queues.values().map(Vec::len).sum::<usize>(), stored, "nothing else is stored");
    fast_counts
}

#[test]
fn a_users_quotas_apply_on_the_fast_path() {
    let cluster = secured_cluster(&["a"]);
    let (root, key, gateway) = set_up_user(&cluster, "2 s");
    let connect = || connect_remoting(&gateway, "t");
    let mut broker = connect();
    let mut sent = 0;
    // The body and the producer group identify each send.
    let mut send = |to: &mut RemotingTestClient| {
        sent += 1;
        let name = format!("send-{sent}.");
        let mut fields = plain_send_fields(FAST_PATH);
        fields[0] = ("a", name.as_str());
        let response = call_signed(to, &key, SEND, &fields, name.as_bytes());
        (name, response)
    };
    eventually("the user may send", || send(&mut broker).1.code == 0);
    // With this limit, one record uses up minutes of quota.
    cluster.cli("user alter shop --max-bytes-in=1 --max-connections=1").succeeds();
    let mut last = None;
    eventually("the quota is used up", || last.insert(send(&mut broker)).1.code == SYSTEM_BUSY);
    let (throttled, response) = last.take().unwrap();
    assert!(response.remark.contains("--max-bytes-in"), "{response:?}");
    eventually("a second connection is refused", || {
        last.insert(send(&mut connect())).1.remark.contains("connections to this gateway")
    });
    let rejected = [throttled, last.unwrap().0];

    let log = gateway.kill_and_read_log();
    assert!(log.contains("send-") && !log.contains(&rejected[0]), "it took the fast path");
    let queues = cluster.block_on(read_topic(&root, "t"));
    assert!(queues[&0].iter().all(|it| rejected.iter().all(|name| it.body() != name.as_bytes())));
}

#[test]
fn the_sends_of_a_connection_to_a_queue_are_stored_in_order_on_any_path() {
    let site = gateway_cluster(&["--send-timeout=60 s"]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let mut random = SeededRng::new(1);
    let mut count = 0;
    for _ in 0..40 {
        let mut frames = Vec::new();
        broker.send_one_way(SEND, &plain_send_fields(FAST_PATH), &numbered_body(count, 8));
        count += 1;
        for _ in 0..25 {
            let bytes = if random.once_in(10) { *random.pick(&[5_000, 100_000]) } else { 8 };
            let fields =
                plain_send_fields(if random.once_in(10) { GENERAL_PATH } else { FAST_PATH });
            let body = numbered_body(count, bytes);
            frames.push(match random.once_in(4) {
                true => {
                    broker.encode_request(SEND_BATCH, &fields, &batch_entry(&body, 0, PROPERTIES))
                }
                false => broker.encode_request(SEND, &fields, &body),
            });
            count += 1;
        }
        // The second burst begins on the fast path.
        for burst in [&frames[..5], &frames[5..]] {
            broker.send_raw(&burst.concat());
            burst.iter().for_each(|_| assert_eq!(broker.read().unwrap().1.code, 0));
        }
    }
    assert_stored_once_in_order(&site, count);
}

#[test]
fn fast_sends_count_as_requests_and_outlive_their_connection() {
    let site = gateway_cluster(&["--send-timeout=60 s", "--requests-max=3"]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let fields = plain_send_fields(FAST_PATH);
    assert_eq!(broker.call(SEND, &fields, &numbered_body(0, 8)).code, 0);
    site.first_broker().freeze();
    (1..=3).for_each(|number| broker.send(SEND, &fields, &numbered_body(number, 8)));
    assert_eq!(broker.call(SEND, &fields, b"one too many").code, SYSTEM_BUSY);
    broker.shutdown_write();
    assert!(broker.read().is_none());
    site.first_broker().thaw();
    let mut broker = connect_remoting(site.gateway(), "t");
    assert_eq!(broker.call(SEND, &fields, &numbered_body(4, 8)).code, 0);
    assert_stored_once_in_order(&site, 5);
}

#[test]
fn a_fast_send_that_timed_out_is_not_sent_again() {
    let site = gateway_cluster(&["--send-timeout=2 s"]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let fields = plain_send_fields(FAST_PATH);
    eventually("the route is known", || broker.call(SEND, &fields, b"first").code == 0);
    site.first_broker().freeze();
    let unknown = broker.call(SEND, &fields, b"late");
    site.first_broker().thaw();
    assert!(unknown.code == 1 && unknown.remark.contains("may be stored"), "{unknown:?}");
    eventually("the broker is back", || broker.call(SEND, &fields, b"last").code == 0);
    let queues = site.run(async |client| read_topic(&client, "t").await);
    assert!(queues[&0].iter().filter(|record| record.body() == b"late").count() <= 1);
}

#[test]
fn a_batch_within_the_clients_limit_is_stored_however_large_its_records_are() {
    let mut site = Cluster::builder().broker("broker-a").start();
    site.add_gateway(&["--send-timeout=60 s"]);
    let mut broker = create_topic_and_connect(&site, "t", 1);
    let fields = plain_send_fields(FAST_PATH);
    let batch = |first: usize, messages: usize, bytes: usize| {
        let entry = |number| batch_entry(&numbered_body(number, bytes), 0, PROPERTIES);
        (first..first + messages).map(entry).collect::<Vec<_>>().concat()
    };
    let mut count = 0;
    // The second batch has exactly 4 MiB.
    for (messages, bytes) in [(16_000, 20), (4_096, 950)] {
        let sent = broker.call(SEND_BATCH, &fields, &batch(count, messages, bytes));
        assert_eq!((sent.code, sent.remark.as_str()), (0, ""));
        assert_eq!(sent.numeric_field("queueOffset"), count as u64);
        assert_eq!(sent.fields["msgId"].as_str().unwrap().split(',').count(), messages);
        count += messages;
    }
    let invalid = batch_entry(b"", 0, &"p\u{1}v\u{2}".repeat(1_025));
    for rejected in [batch(0, 4_097, 950), [batch(0, 4_000, 950), invalid].concat()] {
        assert_eq!(broker.call(SEND_BATCH, &fields, &rejected).code, MESSAGE_ILLEGAL);
    }
    assert_stored_once_in_order(&site, count);
}
