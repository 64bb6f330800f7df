//! The HTTP API.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::gateway_site;
use super::signatures::guarded_gateway;
use crate::access::users::{Guarded, password};
use ringmq::Message;
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::http::{Http, HttpResponse, handles};
use ringmq_tests::random::Random;
use ringmq_tests::remoting::{gateway, gateway_arguments};
use ringmq_tests::server::{Process, binary};
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::eventually;
use serde_json::{Value, json};
use std::process::Command;

const ON: &str = "--http-api-port=any";
const PATIENT: &str = "--send-timeout=30s";
const SEND: &str = "topics/t/messages";

/// A cluster with the topic `t`, and a connection to its gateway.
fn start(flags: &[&str]) -> (Site, Http) {
    let site = gateway_site(&[&[ON], flags].concat());
    json(&site.namesrv(), "topic create t --queues 1");
    let http = Http::connect(site.gateway());
    (site, http)
}

#[track_caller]
fn ok(response: HttpResponse) -> Value {
    assert!([200, 204].contains(&response.status), "{response:?}");
    response.json
}

/// Checks an error, and returns its `maybe_stored`.
#[track_caller]
fn problem(response: &HttpResponse, status: u16, detail: &str) -> bool {
    assert!(
        response.status == status && response.json["status"] == status,
        "{detail}: {response:?}"
    );
    assert!(response.head.contains("content-type: application/problem+json"), "{response:?}");
    assert!(response.json["detail"].as_str().unwrap().contains(detail), "{detail}: {response:?}");
    response.json["maybe_stored"].as_bool().unwrap()
}

fn receive(http: &mut Http, group: &str, query: &str) -> Vec<Value> {
    http.post(&format!("groups/{group}/receive?wait=30s&invisible=1h&{query}"), "")
        .messages()
        .to_vec()
}

fn stored(site: &Site, topic: &str) -> Vec<Vec<u8>> {
    let queues = site.run(async |client| read_topic(&client, topic).await);
    queues.values().flatten().map(|record| record.body().to_vec()).collect()
}

#[test]
fn messages_arrive_unchanged_and_an_export_is_a_batch() {
    let (site, mut http) = start(&[PATIENT]);
    let binary: Vec<u8> = (0..=255).collect();
    let query = "tag=paid&key=a&key=%C3%A4&group=g1&property=region=e+u&property=x=%26=";
    let receipt = ok(http.post(&format!("{SEND}?{query}"), &binary));
    assert_eq!(
        ok(http.post(&format!("{SEND}?group=g2&message_id=order-7"), "a=b&c\r\n"))["offset"],
        1
    );
    ok(http.post(SEND, ""));
    let bodies = [binary.clone(), b"a=b&c\r\n".to_vec(), Vec::new()];
    assert_eq!(stored(&site, "t"), bodies);

    json(&site.namesrv(), "topic create copy --queues 1");
    let export = ringmq(&site.namesrv(), "topic consume t -o json").out;
    assert!(export.contains("order-7"), "{export}");
    assert_eq!(
        ok(http.post("topics/copy/batch", format!("\u{feff}{export}")))["receipts"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    let copies = stored(&site, "copy");
    assert!(copies.len() == 3 && bodies.iter().all(|body| copies.contains(body)));
    let hex: Vec<_> = binary.iter().map(|byte| format!("{byte:02x}")).collect();
    let expected = json!({
        "message_id": receipt["message_id"], "tag": "paid", "keys": ["a", "ä"], "group": "g1",
        "properties": { "region": "e u", "x": "&=" }, "body_hex": hex.concat(), "body": null,
    });
    for query in ["max=32&topic=t&tags=paid", "max=32&topic=copy&sql=region='e+u'"] {
        let messages = receive(&mut http, "g", query);
        assert_eq!(messages.len(), 1);
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(&messages[0][name], value, "{name}");
        }
    }

    json(&site.namesrv(), "topic create jobs --type priority --queues 4");
    assert_eq!(ok(http.post("topics/jobs/messages?priority=2", "x"))["queue"], 2);
    assert!(ok(http.post("topics/later/messages?delay=1h", "late"))["offset"].is_null());
    ok(http.post("topics/later/batch?delay=50ms", r#"{"body":"soon"}"#));
    assert_eq!(receive(&mut http, "g", "topic=later")[0]["body"], "soon");
    assert_eq!(stored(&site, "later"), [b"soon"]);
}

/// promise: at-least-once
#[test]
fn a_message_is_extended_released_and_acknowledged_at_any_gateway() {
    let (site, mut http) = start(&[PATIENT]);
    let other = gateway(&site.namesrv(), &[ON]);
    let mut elsewhere = Http::connect(&other);
    ok(http.post(SEND, "before"));
    let poll = "groups/g/receive?topic=t&invisible=1h&from=last";
    assert!(elsewhere.post(&format!("{poll}&wait=0"), "").messages().is_empty());
    elsewhere.begin(&format!("{poll}&wait=30s"), "").unwrap();
    ok(http.post(SEND, "x"));
    let first = elsewhere.read().unwrap().messages().to_vec();
    assert_eq!(first[0]["body"], "x");

    let mut last = first.clone();
    for (attempt, verb) in (2..).zip(["release", "release?delay=10ms", "extend?invisible=10ms"]) {
        ok(http.post("groups/g/extend?invisible=2h", handles(&last)));
        ok(http.post(&format!("groups/g/{verb}"), handles(&last)));
        last = receive(&mut elsewhere, "g", "topic=t");
        assert_eq!(last[0]["delivery_attempt"], attempt, "{verb}");
    }
    let response = http.post("groups/g/extend", handles(&[&last[..], &first[..]].concat()));
    problem(&response, 409, "outdated");
    assert_eq!(response.json["failed"][0]["index"], 1);

    // The interim response shows that the gateway has begun the request.
    elsewhere
        .write(format!(
            "POST /v1/{SEND} HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n"
        ))
        .unwrap();
    assert_eq!(elsewhere.read().unwrap().status, 100);
    other.ask_to_stop();
    eventually("it stops", || std::net::TcpStream::connect(other.value("http_api")).is_err());
    elsewhere.write("y").unwrap();
    ok(elsewhere.read().unwrap());
    ok(http.post("groups/g/ack", handles(&last)));
    problem(&http.post("groups/g/release", handles(&last)), 409, "outdated");
}

#[test]
fn bad_requests_and_web_pages_are_refused_and_store_nothing() {
    let (site, mut http) = start(&[PATIENT, "--receivers-max=1", "--frame-bytes-max=1MiB"]);
    let lines = "{\"body\":\"\"}\n".repeat(10_001);
    let many = json!({ "receipt_handles": vec![""; 1_025] }).to_string();
    let large = "x".repeat(Message::BODY_BYTES_MAX + 1);
    for (path, body, status, detail) in [
        ("topics/t", "", 404, "openapi.json"),
        ("topics/a.b/messages", "", 400, "a.b"),
        ("topics/t/messages?tags=a", "", 400, "takes tag, key"),
        ("topics/t/messages?tag=a&tag=b", "", 400, "more than once"),
        ("topics/t/messages?tag=%ff", "", 400, "UTF-8"),
        ("topics/t/messages?property=a", "", 400, "NAME=VALUE"),
        ("topics/t/messages?message_id=", "", 400, "empty"),
        ("groups/g/extend?invisible=0s", "", 400, "release"),
        ("topics/t/messages?delay=soon", "", 400, "delay"),
        ("topics/t/messages?delay=200000000000d", "", 400, "cannot send"),
        (SEND, &*large, 413, "4194304"),
        ("topics/t/batch", &*large, 413, "frame_bytes_max"),
        ("topics/t/batch", &*lines, 413, "10000"),
        ("topics/t/batch", "{\"body\":\"a\"}\n\n{\"bdy\":1}", 400, "line 3"),
        ("topics/t/batch", "{\"body\":\"a\"}{\"body\":\"b\"}", 400, "--data-binary"),
        ("groups/g/receive", "", 400, "topic=NAME"),
        ("groups/g/receive?topic=missing", "", 404, "missing"),
        ("groups/g/receive?topic=t&max=33", "", 400, "1 to 32"),
        ("groups/g/receive?topic=t&invisible=13h", "", 400, "invisible time"),
        ("groups/g/receive?topic=t&sql=a+=", "", 400, "a ="),
        ("groups/g/receive?topic=t", "wait=5s", 413, "in the URL"),
        ("groups/g/ack", r#"{"receipt_handles":["x"]}"#, 400, "'x'"),
        ("groups/g/ack", &*many, 413, "1024"),
        ("groups/g/ack", &*large, 413, "fewer"),
    ] {
        assert!(!problem(&Http::connect(site.gateway()).post(path, body), status, detail));
    }
    // What a browser sends from another site, from another port, from a sandbox, and after DNS rebinding.
    for (name, value) in [
        ("Origin", "https://site.example"),
        ("Origin", "http://localhost:3000"),
        ("Origin", "null"),
        ("Host", "site.example:8083"),
    ] {
        for path in [SEND, "groups/g/receive?topic=t"] {
            let mut page = Http::connect(site.gateway());
            page.headers.insert(name, value.to_owned());
            problem(&page.post(path, ""), 403, name);
            // An image or a link has no Origin.
            http.write(format!("GET /v1/{path} HTTP/1.1\r\n\r\n")).unwrap();
            problem(&http.read().unwrap(), 405, "POST");
        }
    }
    problem(&http.post("groups/g/ack", b"\xff\xfe{\0}\0"), 400, "UTF-16");
    assert!(stored(&site, "t").is_empty());
    ok(http.post("groups/g/receive?topic=t&wait=0", ""));
    problem(&http.post("groups/h/receive?topic=t", ""), 429, "receivers_max");
}

/// promise: bounded
#[test]
fn oversized_requests_and_slow_clients_are_cut_off() {
    let (site, mut http) = start(&[PATIENT, "--response-bytes-max=1KiB"]);
    let mut command = Command::new(binary("ringmq-gateway"));
    command.env("RINGMQ_LOG", "info").args(gateway_arguments(
        &site.namesrv(),
        &[ON, "--http-api-read-timeout=1s", "--write-timeout=200ms"],
    ));
    let hasty = Process::try_run("hasty", command).unwrap();
    let begin = |at, rest: &str| {
        let mut http = Http::connect(at);
        http.write(format!("POST /v1/{SEND} HTTP/1.1\r\n{rest}")).unwrap();
        http
    };
    let _slow_head = begin(&hasty, "Content-");
    let mut slow_body = begin(&hasty, "Content-Length: 2\r\n\r\nx");
    let mut deaf = Http::connect(&hasty);
    deaf.write("GET /v1/openapi.json HTTP/1.1\r\n\r\n".repeat(2_000));

    let refusal = |rest: &str| begin(site.gateway(), rest).read().unwrap();
    problem(
        &refusal("Expect: 100-continue\r\nContent-Length: 99999999999\r\n\r\n"),
        413,
        "4194304",
    );
    let largest = "x".repeat(Message::BODY_BYTES_MAX);
    problem(
        &refusal(&format!("Transfer-Encoding: chunked\r\n\r\nffffff\r\n{largest}x")),
        413,
        "4194304",
    );
    assert_eq!(refusal(&format!("Cookie: {}\r\n\r\n", &largest[..64 << 10])).status, 431);
    drop(begin(site.gateway(), "Content-Length: 9\r\n\r\nhalf"));
    problem(&http.post("topics/t/batch", format!("{{\"body\":\"{largest}x\"}}")), 413, "line 1");
    for bytes in [1_000, 2_000, largest.len()] {
        ok(http.post(SEND, &largest[..bytes]));
    }
    for bytes in [1_000, 2_000] {
        let messages = receive(&mut http, "g", "topic=t&max=2");
        assert!(
            messages.len() == 1
                && messages[0]["body_bytes"] == bytes
                && messages[0]["delivery_attempt"] == 1
        );
    }

    assert!(!problem(&slow_body.read().unwrap(), 408, "http_api_read_timeout"));
    for setting in ["exceeded http_api_read_timeout", "exceeded write_timeout"] {
        eventually(setting, || hasty.log().contains(setting));
    }
    assert_eq!(stored(&site, "t").len(), 3);
}

/// promise: ack-is-durable
#[test]
fn an_error_says_whether_the_message_may_be_stored() {
    let (mut site, mut http) = start(&[PATIENT]);
    let lines = [
        json!({ "body": "a" }),
        json!({ "body": "b", "properties": { "p": "x".repeat(40_000) } }),
        json!({ "body": "c" }),
    ];
    let response = http.post("topics/t/batch", lines.map(|line| line.to_string()).join("\n"));
    assert!(problem(&response, 400, "propert"));
    let failed = response.json["failed"].as_array().unwrap().iter();
    let failed: Value =
        failed.map(|it| json!([it["index"], it["status"], it["maybe_stored"]])).collect();
    assert_eq!(failed, json!([[1, 400, false], [2, 424, false]]));
    assert_eq!(stored(&site, "t"), [b"a"]);

    let hasty = gateway(&site.namesrv(), &[ON, "--send-timeout=300ms"]);
    let mut http = Http::connect(&hasty);
    eventually("it is connected", || http.post(SEND, "x").status == 200);
    site.broker().freeze();
    assert!(problem(&http.post(SEND, "x"), 504, "stored"));
    site.kill(0);
    eventually("the broker is known to be offline", || http.post(SEND, "x").status != 504);
    let response = http.post(SEND, "x");
    assert!(!problem(&response, 503, "cannot send") && response.head.contains("retry-after: "));
}

/// promise: ack-is-durable
#[test]
fn a_message_that_is_not_replicated_gets_no_receipt() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &["--role=sync_master", "--auto-create-topics=true"]);
    site.run(async |_| {});
    let site = site.with_gateway(&[ON, PATIENT]);
    assert!(problem(&Http::connect(site.gateway()).post(SEND, "x"), 504, "not replicated"));
}

#[test]
fn each_request_has_the_rights_and_quotas_of_its_own_user() {
    let cluster = Guarded::start();
    let _broker = cluster.broker("a").start();
    cluster.first_user();
    for topic in ["t", "idle", "secret"] {
        eventually("a topic", || {
            cluster.run("root", &["topic", "create", topic, "--queues=1"]).0 == Some(0)
        });
    }
    assert_eq!(cluster.create_user("root", "shop", &["--max-bytes-in=1KiB"]).0, Some(0));
    cluster.ok(&["acl", "create", "shop", "--allow=publish", "--topic=t"]);
    cluster.ok(&["acl", "create", "shop", "--allow=subscribe", "--topic=idle"]);
    cluster.ok(&["acl", "create", "shop", "--allow=subscribe", "--group=own"]);
    let patient = guarded_gateway(&cluster, &[ON]);
    let mut http = Http::connect(&patient).user("root", &password("root"));
    http.headers.insert("Host", "mq.example".to_owned());
    ok(http.post("topics/secret/messages", "x"));
    let secret = handles(&receive(&mut http, "g", "topic=secret"));
    http.headers.remove("Authorization");
    let response = http.post(SEND, "");
    assert!(!problem(&response, 401, "password") && response.head.contains("authenticate: basic"));
    let mut http = http.user("root", "wrong");
    problem(&http.post(SEND, ""), 401, "wrong name or password");
    let mut http = http.user("shop", &password("shop"));
    for path in ["topics/secret/messages", "groups/g/ack", "groups/g/release", "groups/g/extend"] {
        problem(&http.post(path, &secret), 403, "shop");
    }
    problem(&http.post("groups/g/receive?topic=secret&invisible=1h", ""), 403, "shop");
    ok(http.post("groups/own/receive?topic=idle&wait=0", ""));
    http.begin("groups/own/receive?topic=idle&wait=30s", "").unwrap();

    let key = format!("--cluster-key-file={}", cluster.site.folder().join("key").display());
    let hasty =
        gateway(&cluster.site.namesrv(), &[ON, "--access=on", &key, "--send-timeout=300ms"]);
    let mut greedy = Http::connect(&hasty).user("shop", &password("shop"));
    eventually("it is throttled", || greedy.post(SEND, [0; 3_000]).status == 429);
    cluster.ok(&["user", "rm", "shop"]);
    // The broker may notice it before the gateway.
    assert!([401, 403].contains(&http.read().unwrap().status));
}

/// promise: fifo
#[test]
fn no_line_of_a_batch_overtakes_a_refused_one_of_its_message_group_or_key() {
    let (site, mut http) = start(&[PATIENT]);
    // Only the broker refuses it: it does not compress, and exceeds a segment.
    let mut random = Random::new(1);
    let large: Vec<_> = (0..100_000).map(|_| format!("{:x}", random.below(1 << 60))).collect();
    let large = large.concat();
    for order in [r#""group":"g""#, r#""keys":["k"]"#] {
        let lines = ["1", "2", &*large, "4"].map(|body| format!(r#"{{{order},"body":"{body}"}}"#));
        let response = http.post("topics/t/batch", lines.join("\n"));
        assert!(problem(&response, 413, "cannot send"));
        assert_eq!(response.json["failed"][1]["status"], 424);
    }
    assert_eq!(stored(&site, "t"), [b"1", b"2", b"1", b"2"]);
}

#[test]
fn a_deleted_group_starts_again_and_a_deleted_topic_is_reported() {
    let (site, mut http) = start(&[PATIENT]);
    ok(http.post(SEND, "x"));
    let poll = "groups/g/receive?topic=t&wait=0&invisible=1h";
    ok(http.post(&format!("{poll}&from=last"), ""));
    for _ in 0..2 {
        eventually("it is deleted", || ringmq(&site.namesrv(), "--yes group rm g").code == Some(0));
        eventually("it starts at the first message", || http.post(poll, "").messages().len() == 1);
    }
    assert_eq!(ringmq(&site.namesrv(), "--yes topic rm t").code, Some(0));
    for _ in 0..3 {
        eventually("it is unknown", || http.post(poll, "").status == 404);
    }
}
