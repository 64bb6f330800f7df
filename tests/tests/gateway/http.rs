//! Tests of the gateway's HTTP API.

use super::clients::stored_records;
use super::{
    API_FLAG, AUTO_CREATE, gateway_cluster, logging_gateway, new_gateway, secured_gateway,
};
use crate::access::secured_cluster;
use ringmq::Message;
use ringmq_test_kit::users::password;
use ringmq_test_kit::{Cluster, TestServer, eventually};
use ringmq_tests::http::{HttpResponse, HttpTestClient, receipt_handles_body};
use ringmq_tests::random::SeededRng;
use serde_json::{Value, json};

pub(super) const LONG_TIMEOUT: &str = "--send-timeout=30s";
pub(super) const SEND_PATH: &str = "topics/t/messages";

/// Starts a cluster with the topic `t`, and connects to its gateway.
pub(super) fn start_cluster(flags: &[&str]) -> (Cluster, HttpTestClient) {
    let site = gateway_cluster(&[&[API_FLAG], flags].concat());
    site.cli("topic create t --queues 1").json();
    let http = HttpTestClient::connect(site.gateway());
    (site, http)
}

#[track_caller]
pub(super) fn expect_ok(response: HttpResponse) -> Value {
    assert!([200, 204].contains(&response.status), "{response:?}");
    response.json
}

/// Checks a `problem+json` error response, and returns its `maybe_stored`.
#[track_caller]
pub(super) fn expect_problem(response: &HttpResponse, status: u16, detail: &str) -> bool {
    assert!(
        response.status == status && response.json["status"] == status,
        "{detail}: {response:?}"
    );
    assert!(response.head.contains("content-type: application/problem+json"), "{response:?}");
    assert!(response.json["detail"].as_str().unwrap().contains(detail), "{detail}: {response:?}");
    response.json["maybe_stored"].as_bool().unwrap()
}

pub(super) fn receive(http: &mut HttpTestClient, group: &str, query: &str) -> Vec<Value> {
    http.post(&format!("groups/{group}/receive?wait=30s&invisible=1h&{query}"), "")
        .messages()
        .to_vec()
}

pub(super) fn stored_bodies(site: &Cluster, topic: &str) -> Vec<Vec<u8>> {
    stored_records(site, topic).iter().map(|record| record.body().to_vec()).collect()
}

#[test]
fn messages_arrive_unchanged_and_an_export_is_a_batch() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    let binary: Vec<u8> = (0..=255).collect();
    let query = "tag=paid&key=a&key=%C3%A4&group=g1&property=region=e+u&property=x=%26=";
    let receipt = expect_ok(http.post(&format!("{SEND_PATH}?{query}"), &binary));
    assert_eq!(
        expect_ok(http.post(&format!("{SEND_PATH}?group=g2&message_id=order-7"), "a=b&c\r\n"))["offset"],
        1
    );
    expect_ok(http.post(SEND_PATH, ""));
    let bodies = [binary.clone(), b"a=b&c\r\n".to_vec(), Vec::new()];
    assert_eq!(stored_bodies(&site, "t"), bodies);

    site.cli("topic create copy --queues 1").json();
    let export = site.cli("topic consume t -o json").output().stdout;
    assert!(export.contains("order-7"), "{export}");
    assert_eq!(
        expect_ok(http.post("topics/copy/batch", format!("\u{feff}{export}")))["receipts"]
            .as_array()
            .unwrap()
            .len(),
        3
    );
    let copies = stored_bodies(&site, "copy");
    assert!(copies.len() == 3 && bodies.iter().all(|body| copies.contains(body)));
    let hex = data_encoding::HEXLOWER.encode(&binary);
    let expected = json!({
        "message_id": receipt["message_id"], "tag": "paid", "keys": ["a", "ä"], "group": "g1",
        "properties": { "region": "e u", "x": "&=" }, "body_hex": hex, "body": null,
    });
    for query in ["max=32&topic=t&tags=paid", "max=32&topic=copy&sql=region='e+u'"] {
        let messages = receive(&mut http, "g", query);
        assert_eq!(messages.len(), 1);
        for (name, value) in expected.as_object().unwrap() {
            assert_eq!(&messages[0][name], value, "{name}");
        }
    }

    site.cli("topic create jobs --type priority --queues 4").json();
    assert_eq!(expect_ok(http.post("topics/jobs/messages?priority=2", "x"))["queue"], 2);
    assert!(expect_ok(http.post("topics/later/messages?delay=1h", "late"))["offset"].is_null());
    expect_ok(http.post("topics/later/batch?delay=50ms", r#"{"body":"soon"}"#));
    assert_eq!(receive(&mut http, "g", "topic=later")[0]["body"], "soon");
    assert_eq!(stored_bodies(&site, "later"), [b"soon"]);
}

/// promise: at-least-once
#[test]
fn a_message_is_extended_released_and_acknowledged_at_any_gateway() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    let other = new_gateway(&site, &[API_FLAG]);
    let mut elsewhere = HttpTestClient::connect(&other);
    expect_ok(http.post(SEND_PATH, "before"));
    let poll = "groups/g/receive?topic=t&invisible=1h&from=last";
    assert!(elsewhere.post(&format!("{poll}&wait=0"), "").messages().is_empty());
    elsewhere.send_post(&format!("{poll}&wait=30s"), "").unwrap();
    expect_ok(http.post(SEND_PATH, "x"));
    let first = elsewhere.read_response().unwrap().messages().to_vec();
    assert_eq!(first[0]["body"], "x");

    let mut last = first.clone();
    for (attempt, verb) in (2..).zip(["release", "release?delay=10ms", "extend?invisible=10ms"]) {
        expect_ok(http.post("groups/g/extend?invisible=2h", receipt_handles_body(&last)));
        expect_ok(http.post(&format!("groups/g/{verb}"), receipt_handles_body(&last)));
        last = receive(&mut elsewhere, "g", "topic=t");
        assert_eq!(last[0]["delivery_attempt"], attempt, "{verb}");
    }
    let response =
        http.post("groups/g/extend", receipt_handles_body(&[&last[..], &first[..]].concat()));
    expect_problem(&response, 409, "outdated");
    assert_eq!(response.json["failed"][0]["index"], 1);

    // The interim response shows that the gateway has begun the request.
    elsewhere
        .write(format!(
            "POST /v1/{SEND_PATH} HTTP/1.1\r\nExpect: 100-continue\r\nContent-Length: 1\r\n\r\n"
        ))
        .unwrap();
    assert_eq!(elsewhere.read_response().unwrap().status, 100);
    other.send_sigterm();
    eventually("it stops", || {
        std::net::TcpStream::connect(other.ready_line_value("http_api")).is_err()
    });
    elsewhere.write("y").unwrap();
    expect_ok(elsewhere.read_response().unwrap());
    expect_ok(http.post("groups/g/ack", receipt_handles_body(&last)));
    expect_problem(&http.post("groups/g/release", receipt_handles_body(&last)), 409, "outdated");
}

#[test]
fn bad_requests_and_browser_requests_are_rejected_and_store_nothing() {
    let (site, mut http) =
        start_cluster(&[LONG_TIMEOUT, "--receivers-max=1", "--frame-bytes-max=1MiB"]);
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
        (SEND_PATH, &*large, 413, "4194304"),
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
        assert!(!expect_problem(
            &HttpTestClient::connect(site.gateway()).post(path, body),
            status,
            detail
        ));
    }
    // What a browser sends from another site, from another port, from a sandbox, and after DNS rebinding.
    for (name, value) in [
        ("Origin", "https://site.example"),
        ("Origin", "http://localhost:3000"),
        ("Origin", "null"),
        ("Host", "site.example:8083"),
    ] {
        for path in [SEND_PATH, "groups/g/receive?topic=t"] {
            let mut page = HttpTestClient::connect(site.gateway());
            page.headers.insert(name, value.to_owned());
            expect_problem(&page.post(path, ""), 403, name);
            // An image or a link has no Origin.
            http.write(format!("GET /v1/{path} HTTP/1.1\r\n\r\n")).unwrap();
            expect_problem(&http.read_response().unwrap(), 405, "POST");
        }
    }
    expect_problem(&http.post("groups/g/ack", b"\xff\xfe{\0}\0"), 400, "UTF-16");
    assert!(stored_bodies(&site, "t").is_empty());
    expect_ok(http.post("groups/g/receive?topic=t&wait=0", ""));
    // An idle consumer makes space, and one that is polled does not.
    expect_ok(http.post("groups/h/receive?topic=t&wait=0", ""));
    eventually("the pool is full", || {
        let mut polling = HttpTestClient::connect(site.gateway());
        polling.send_post("groups/h/receive?topic=t&wait=30s", "").unwrap();
        (0..3).any(|_| http.post("groups/i/receive?topic=t&wait=0", "").status == 429)
    });
}

/// promise: bounded
#[test]
fn oversized_requests_and_slow_clients_are_cut_off() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT, "--response-bytes-max=1KiB"]);
    let flags = [API_FLAG, "--http-api-read-timeout=1s", "--write-timeout=200ms"];
    let short_timeout = logging_gateway(&site, "info", &flags);
    let begin = |at: &TestServer, rest: &str| {
        let mut http = HttpTestClient::connect(at);
        http.write(format!("POST /v1/{SEND_PATH} HTTP/1.1\r\n{rest}")).unwrap();
        http
    };
    let _slow_head = begin(&short_timeout, "Content-");
    let mut slow_body = begin(&short_timeout, "Content-Length: 2\r\n\r\nx");
    let mut non_reader = HttpTestClient::connect(&short_timeout);
    non_reader.write("GET /v1/openapi.json HTTP/1.1\r\n\r\n".repeat(2_000));

    let rejection = |rest: &str| begin(site.gateway(), rest).read_response().unwrap();
    expect_problem(
        &rejection("Expect: 100-continue\r\nContent-Length: 99999999999\r\n\r\n"),
        413,
        "4194304",
    );
    let largest = "x".repeat(Message::BODY_BYTES_MAX);
    expect_problem(
        &rejection(&format!("Transfer-Encoding: chunked\r\n\r\nffffff\r\n{largest}x")),
        413,
        "4194304",
    );
    assert_eq!(rejection(&format!("Cookie: {}\r\n\r\n", &largest[..64 << 10])).status, 431);
    drop(begin(site.gateway(), "Content-Length: 9\r\n\r\nhalf"));
    expect_problem(
        &http.post("topics/t/batch", format!("{{\"body\":\"{largest}x\"}}")),
        413,
        "line 1",
    );
    for bytes in [1_000, 2_000, largest.len()] {
        expect_ok(http.post(SEND_PATH, &largest[..bytes]));
    }
    for bytes in [1_000, 2_000] {
        let messages = receive(&mut http, "g", "topic=t&max=2");
        assert!(
            messages.len() == 1
                && messages[0]["body_bytes"] == bytes
                && messages[0]["delivery_attempt"] == 1
        );
    }

    assert!(!expect_problem(&slow_body.read_response().unwrap(), 408, "http_api_read_timeout"));
    for setting in ["exceeded http_api_read_timeout", "exceeded write_timeout"] {
        eventually(setting, || short_timeout.log().contains(setting));
    }
    assert_eq!(stored_bodies(&site, "t").len(), 3);
}

/// promise: ack-is-durable
#[test]
fn an_error_says_whether_the_message_may_be_stored() {
    let (site, _) = start_cluster(&[LONG_TIMEOUT]);
    let short_timeout = new_gateway(&site, &[API_FLAG, "--send-timeout=300ms"]);
    let mut http = HttpTestClient::connect(&short_timeout);
    eventually("it is connected", || http.post(SEND_PATH, "x").status == 200);
    site.first_broker().freeze();
    assert!(expect_problem(&http.post(SEND_PATH, "x"), 504, "stored"));
    let batch = http.post("topics/t/batch", r#"{"body":"x"}"#);
    assert_eq!(batch.status == 424, batch.json["maybe_stored"] == true, "{batch:?}");
    site.first_broker().kill();
    eventually("the broker is known to be offline", || http.post(SEND_PATH, "x").status != 504);
    let response = http.post(SEND_PATH, "x");
    assert!(
        !expect_problem(&response, 503, "cannot send") && response.head.contains("retry-after: ")
    );
}

/// promise: ack-is-durable
#[test]
fn a_message_that_is_not_replicated_gets_no_receipt() {
    let flags = ["--role=sync_master", "--reject-under-replicated=false", AUTO_CREATE];
    let mut site = Cluster::single().broker_flags(&flags).start();
    site.add_gateway(&[API_FLAG, LONG_TIMEOUT]);
    assert!(expect_problem(
        &HttpTestClient::connect(site.gateway()).post(SEND_PATH, "x"),
        504,
        "not replicated"
    ));
}

#[test]
fn each_request_has_the_rights_and_quotas_of_its_own_user() {
    let cluster = secured_cluster(&["a"]);
    for topic in ["t", "idle", "secret"] {
        cluster.cli(&format!("topic create {topic} --queues=1")).eventually_succeeds();
    }
    cluster.create_user("shop", &["--max-bytes-in=1KiB"]);
    cluster.cli("acl create shop --allow=publish --topic=t").succeeds();
    cluster.cli("acl create shop --allow=subscribe --topic=idle").succeeds();
    cluster.cli("acl create shop --allow=subscribe --group=own").succeeds();
    let long_timeout = secured_gateway(&cluster, &[API_FLAG]);
    let mut http =
        HttpTestClient::connect(&long_timeout).with_credentials("root", &password("root"));
    http.headers.insert("Host", "mq.example".to_owned());
    expect_ok(http.post("topics/secret/messages", "x"));
    let secret = receipt_handles_body(&receive(&mut http, "g", "topic=secret"));
    http.headers.remove("Authorization");
    let response = http.post(SEND_PATH, "");
    assert!(
        !expect_problem(&response, 401, "password")
            && response.head.contains("authenticate: basic")
    );
    let mut http = http.with_credentials("root", "wrong");
    expect_problem(&http.post(SEND_PATH, ""), 401, "wrong name or password");
    let mut http = http.with_credentials("shop", &password("shop"));
    for path in ["topics/secret/messages", "groups/g/ack", "groups/g/release", "groups/g/extend"] {
        expect_problem(&http.post(path, &secret), 403, "shop");
    }
    expect_problem(&http.post("groups/g/receive?topic=secret&invisible=1h", ""), 403, "shop");
    expect_ok(http.post("groups/own/receive?topic=idle&wait=0", ""));
    http.send_post("groups/own/receive?topic=idle&wait=30s", "").unwrap();

    let short_timeout = secured_gateway(&cluster, &[API_FLAG, "--send-timeout=300ms"]);
    let mut greedy =
        HttpTestClient::connect(&short_timeout).with_credentials("shop", &password("shop"));
    eventually("it is throttled", || greedy.post(SEND_PATH, [0; 3_000]).status == 429);
    cluster.cli("user rm shop --yes").succeeds();
    // The broker may notice the user's deletion before the gateway.
    assert!([401, 403].contains(&http.read_response().unwrap().status));
}

/// promise: fifo
#[test]
fn no_line_of_a_batch_overtakes_a_rejected_one_of_its_message_group_or_key() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    // Only the broker rejects this body: it does not compress, and exceeds a segment.
    let mut random = SeededRng::new(1);
    let large: Vec<_> = (0..100_000).map(|_| format!("{:x}", random.below(1 << 60))).collect();
    let large = large.concat();
    for order in [r#""group":"g""#, r#""keys":["k"]"#] {
        let lines = ["1", "2", &*large, "4"].map(|body| format!(r#"{{{order},"body":"{body}"}}"#));
        let response = http.post("topics/t/batch", lines.join("\n"));
        assert!(expect_problem(&response, 424, "2 of 4 messages have a receipt"));
        let failed = response.json["failed"].as_array().unwrap().iter();
        let failed: Value =
            failed.map(|it| json!([it["index"], it["status"], it["maybe_stored"]])).collect();
        assert_eq!(failed, json!([[2, 413, false], [3, 424, false]]));
        let receipts = response.json["receipts"].as_array().unwrap().iter();
        assert_eq!(Vec::from_iter(receipts.map(Value::is_null)), [false, false, true, true]);
    }
    assert_eq!(stored_bodies(&site, "t"), [b"1", b"2", b"1", b"2"]);
}

#[test]
fn a_deleted_group_starts_again_and_a_deleted_topic_is_reported() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    expect_ok(http.post(SEND_PATH, "x"));
    let poll = "groups/g/receive?topic=t&wait=0&invisible=1h";
    expect_ok(http.post(&format!("{poll}&from=last"), ""));
    for _ in 0..2 {
        site.cli("--yes group rm g").eventually_succeeds();
        eventually("it starts at the first message", || http.post(poll, "").messages().len() == 1);
    }
    site.cli("--yes topic rm t").succeeds();
    for _ in 0..3 {
        eventually("it is unknown", || http.post(poll, "").status == 404);
    }
}
