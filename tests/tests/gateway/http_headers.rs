//! What surrounds a request to the HTTP API: codings, headers, methods and its connection.

use super::METRICS_FLAG;
use super::clients::{connect_amqp, connect_grpc, connect_mqtt, connect_remoting};
use super::flow_control::grpc_receive;
use super::http::{
    LONG_TIMEOUT, SEND_PATH, expect_ok, expect_problem, receive, start_cluster, stored_bodies,
};
use super::remoting::{join_group, pull};
use ringmq::Message;
use ringmq_test_kit::eventually;
use ringmq_tests::amqp::text;
use ringmq_tests::http::{HttpTestClient, receipt_handles_body};
use ringmq_tests::remoting::decode_messages;
use serde_json::json;
use std::io::{Read, Write};
use std::process::Command;

const TRACEPARENT: &str = "00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01";

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, bytes).unwrap();
    Command::new("gzip").arg("-c").arg(file.path()).output().unwrap().stdout
}

#[test]
fn a_compressed_body_is_decoded_within_its_limit_and_an_unknown_coding_is_refused() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    let large = vec![b'x'; Message::BODY_BYTES_MAX + 1];
    http.headers.insert("Content-Encoding", "GZIP".to_owned());
    expect_ok(http.post(SEND_PATH, gzip(b"hello")));
    expect_ok(http.post("topics/t/batch", gzip(br#"{"body":"line"}"#)));
    expect_ok(http.post(SEND_PATH, gzip(&large[1..])));
    expect_problem(&http.post(SEND_PATH, gzip(&large)), 413, "decoded body");
    expect_problem(&http.post(SEND_PATH, "not compressed"), 400, "coding");
    let chunk = gzip(b"chunked");
    let head = format!("POST /v1/{SEND_PATH} HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n");
    http.write(
        [format!("{head}{:x}\r\n", chunk.len()).as_bytes(), &chunk, b"\r\n0\r\n\r\n"].concat(),
    );
    expect_ok(http.read_response().unwrap());
    for coding in ["br", "gzip, gzip"] {
        let mut http = HttpTestClient::connect(site.gateway());
        http.headers.insert("Content-Encoding", coding.to_owned());
        let response = http.post(SEND_PATH, "x");
        assert!(!expect_problem(&response, 415, coding));
        assert!(response.head.contains("accept-encoding: gzip"));
    }
    assert!(stored_bodies(&site, "t") == [&b"hello"[..], b"line", &large[1..], b"chunked"]);
}

#[test]
fn the_content_type_and_the_trace_context_become_properties_for_every_protocol() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT, "--mqtt-topics=#=t"]);
    let mut mqtt = connect_mqtt(site.gateway(), "device");
    assert_eq!(mqtt.subscribe("#", 1), 1);
    let headers =
        [("Content-Type", "application/json"), ("traceparent", TRACEPARENT), ("tracestate", "a=1")];
    http.headers.extend(headers.map(|(name, value)| (name, value.to_owned())));
    expect_ok(http.post(&format!("{SEND_PATH}?tag=a"), "{}"));
    expect_ok(http.post(&format!("{SEND_PATH}?property=traceparent=own"), "{}"));
    expect_ok(http.post("topics/t/batch", r#"{"body":"line"}"#));
    http.headers.insert("traceparent", "invalid".to_owned());
    http.headers.insert("Content-Type", "application/x-www-form-urlencoded".to_owned());
    expect_ok(http.post(SEND_PATH, "plain"));
    http.headers.insert("Idempotency-Key", "1".to_owned());
    for path in [SEND_PATH, "topics/t/batch"] {
        assert!(!expect_problem(&http.post(path, r#"{"body":""}"#), 400, "Idempotency-Key"));
    }
    for expected in [
        json!({ "content-type": "application/json", "traceparent": TRACEPARENT, "tracestate": "a=1" }),
        json!({ "content-type": "application/json", "traceparent": "own" }),
        json!({ "traceparent": TRACEPARENT, "tracestate": "a=1" }),
        json!({}),
    ] {
        assert_eq!(receive(&mut http, "of-http", "topic=t")[0]["properties"], expected);
    }

    assert!(format!("{:?}", mqtt.read().unwrap()).contains(TRACEPARENT));
    let mut remoting = connect_remoting(site.gateway(), "t");
    join_group(&mut remoting, "c", "t");
    let pulled = decode_messages(&pull(&mut remoting, "t", 0, 0, 5_000).body);
    assert_eq!(pulled[0].properties["traceparent"], TRACEPARENT);
    let mut grpc = connect_grpc(site.gateway(), "c");
    let properties = grpc_receive(&mut grpc, "of-grpc", "t", 1)[0].repeated_at(2);
    assert!(
        properties.iter().any(|it| it.text_at(1) == "traceparent" && it.text_at(2) == TRACEPARENT)
    );
    let mut amqp = connect_amqp(site.gateway(), "c");
    amqp.attach_receiver("t", 1);
    assert!(format!("{:?}", amqp.receive().unwrap()).contains(&format!("{:?}", text(TRACEPARENT))));
}

#[test]
fn a_client_that_closes_its_sending_side_gets_its_response_and_its_poll_ends() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT, "--poll-max=1h"]);
    // The poll must not swallow the beginning of the next request.
    http.send_post("groups/g/receive?topic=t&wait=500ms", "{}").unwrap();
    let mut leaving = HttpTestClient::connect(site.gateway());
    leaving.send_post("groups/g/receive?topic=t&wait=1h", "").unwrap();
    leaving.shutdown_write();
    assert!(leaving.read_response().unwrap().messages().is_empty());
    http.send_post(SEND_PATH, "x").unwrap();
    http.shutdown_write();
    assert!(http.read_response().unwrap().messages().is_empty());
    assert_eq!(expect_ok(http.read_response().unwrap())["offset"], 0);
}

#[test]
fn an_acknowledgement_creates_no_group_and_requests_are_counted() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT, METRICS_FLAG]);
    expect_ok(http.post(SEND_PATH, "x"));
    let handles = receipt_handles_body(&receive(&mut http, "g", "topic=t"));
    for verb in ["ack", "release", "extend"] {
        expect_problem(&http.post(&format!("groups/typo/{verb}"), &handles), 404, "typo");
    }
    assert!(!site.cli("group ls").output().stdout.contains("typo"));
    expect_ok(http.post("groups/g/ack", &handles));

    let mut raw =
        std::net::TcpStream::connect(site.gateway().ready_line_value("http_api")).unwrap();
    raw.write_all(b"HEAD /v1/openapi.json HTTP/1.1\r\nConnection: close\r\n\r\n").unwrap();
    let mut response = String::new();
    raw.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 200") && response.ends_with("\r\n\r\n"), "{response}");
    assert_eq!(http.post("nothing", "").status, 404);
    let metrics = site.gateway().http_get("/metrics").1;
    for (route, status) in
        [("messages", 200), ("ack", 404), ("ack", 204), ("openapi", 200), ("other", 404)]
    {
        let line = format!(
            "ringmq_gateway_http_requests_total{{route=\"{route}\",status=\"{status}\"}} 1\n"
        );
        assert!(metrics.contains(&line), "{line}: {metrics}");
    }
}

/// promise: bounded
#[test]
fn a_response_is_limited_by_its_size_as_json_and_waits_for_the_budget() {
    let flags =
        ["--response-bytes-max=200KiB", "--buffer-bytes-max=2MiB", "--http-api-read-timeout=1h"];
    let (site, mut http) = start_cluster(&[&flags[..], &[METRICS_FLAG]].concat());
    for _ in 0..2 {
        eventually("it is stored", || http.post(SEND_PATH, vec![0; 20_000]).status == 200);
    }
    let mut stalled = HttpTestClient::connect(site.gateway());
    stalled.send_head("POST", SEND_PATH, 1 << 20).unwrap();
    let reserved = || site.gateway().metric("ringmq_gateway_buffer_bytes");
    eventually("the upload has the whole share", || reserved() == f64::from(1 << 20));
    let poll = "groups/g/receive?topic=t&max=2&wait=30s&invisible=1h";
    expect_problem(&http.post(poll, ""), 503, "buffer_bytes_max");
    drop(stalled);
    eventually("the share is free", || reserved() == 0.0);
    let response = http.post(poll, "");
    assert!(response.messages().len() == 1 && response.messages()[0]["delivery_attempt"] == 1);
    eventually("the response is written", || reserved() == 0.0);
}

#[test]
fn a_paused_upload_of_unknown_size_reserves_only_about_what_has_arrived() {
    let flags = ["--buffer-bytes-max=2MiB", "--http-api-read-timeout=1h", LONG_TIMEOUT];
    let (site, mut http) = start_cluster(&[&flags[..], &[METRICS_FLAG]].concat());
    let mut paused = HttpTestClient::connect(site.gateway());
    let head = "POST /v1/topics/t/batch HTTP/1.1\r\nTransfer-Encoding: gzip, chunked\r\n\r\n";
    paused.write([head.as_bytes(), b"20000\r\n", &[0; 100_000]].concat());
    let reserved = || site.gateway().metric("ringmq_gateway_buffer_bytes");
    eventually("the upload has a reservation", || reserved() > 0.0);
    assert!(reserved() <= 200_000.0);
    // A charset in this header is a common mistake.
    http.headers.insert("Content-Encoding", "UTF-8".to_owned());
    expect_ok(http.post(SEND_PATH, vec![0; 100_000]));
    http.headers.insert("Content-Encoding", "gzip".to_owned());
    expect_ok(http.post("groups/g/receive?topic=t", ""));
}
