//! Batches of the HTTP API, for clients that act on the status alone.

use super::http::{LONG_TIMEOUT, expect_ok, expect_problem, start_cluster, stored_bodies};
use super::{API_FLAG, new_gateway};
use ringmq_test_kit::{ServerProcess, eventually, run_checked};
use serde_json::{Value, json};
use std::process::Command;

fn numbered_body(number: usize) -> Vec<u8> {
    format!("{number:01000}").into_bytes()
}

/// Posts numbered lines with curl, which repeats the request if the status invites that.
fn post_with_retries(gateway: &ServerProcess, topic: &str, count: usize) -> Value {
    let directory = tempfile::tempdir().unwrap();
    let lines =
        (0..count).map(|number| [&b"{\"body\":\""[..], &numbered_body(number), b"\"}\n"].concat());
    std::fs::write(directory.path().join("batch"), Vec::from_iter(lines).concat()).unwrap();
    let url = format!("http://{}/v1/topics/{topic}/batch", gateway.ready_line_value("http_api"));
    let mut curl = Command::new("curl");
    curl.args(["-s", "--noproxy", "*", "--retry", "3"]);
    curl.args(["--data-binary", "@batch", "-o", "response", &url]);
    run_checked(curl.current_dir(directory.path()));
    serde_json::from_slice(&std::fs::read(directory.path().join("response")).unwrap()).unwrap()
}

#[test]
fn curl_with_retries_stores_each_line_of_a_throttled_batch_once_or_learns_which_are_stored() {
    let (site, _) = start_cluster(&[]);
    let hasty = new_gateway(&site, &[API_FLAG, "--http-api-batch-timeout=1ms"]);
    for (gateway, topic, count) in [(site.gateway(), "whole", 1_500), (&hasty, "part", 3_000)] {
        site.cli(&format!("topic create {topic} --queues 1 --max-send-rate 200")).json();
        let response = post_with_retries(gateway, topic, count);
        let receipts = response["receipts"]
            .as_array()
            .unwrap_or_else(|| panic!("{:.500}", response.to_string()));
        let failed = response["failed"].as_array().map_or(&[][..], Vec::as_slice);
        // On a machine that stalls, the outcome of a line can be unknown.
        let unknown = failed.iter().filter(|it| it["maybe_stored"] == true);
        let unknown =
            Vec::from_iter(unknown.map(|it| numbered_body(it["index"].as_u64().unwrap() as usize)));
        let mut stored = stored_bodies(&site, topic);
        stored.retain(|body| !unknown.contains(body));
        stored.sort();
        let expected =
            Vec::from_iter((0..count).filter(|at| !receipts[*at].is_null()).map(numbered_body));
        assert!(
            stored == expected,
            "{} are stored, {} have a receipt",
            stored.len(),
            expected.len()
        );
        assert_eq!(expected.len() + failed.len(), count);
        if topic == "part" {
            assert_eq!(
                (&response["status"], &response["maybe_stored"]),
                (&json!(424), &json!(true))
            );
        } else {
            assert!(failed.is_empty() || !unknown.is_empty(), "{}", response["detail"]);
        }
    }
}

#[test]
fn a_batch_with_an_invalid_line_stores_nothing() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    site.cli("topic create fifo --type fifo --queues 1").json();
    let long_tag = json!({ "body": "a", "tag": "x".repeat(40_000) }).to_string();
    for (topic, line, detail) in [
        ("t", &*long_tag, "bytes"),
        ("fifo", r#"{"body":"a"}"#, "message group"),
        ("t", r#"{"schema":1,"body":"a","delay":"1h"}"#, "delay"),
        ("t", r#"{"schema":1,"body":"a","priority":5}"#, "priority"),
        ("t", r#"{"schema":1,"body":"a","key":"k"}"#, "key"),
        ("t", r#"{"body":"a","message_id":""}"#, "message_id is empty"),
        ("t", r#"{"body":"a","group":""}"#, "group is empty"),
        ("t", r#"{"body":"a","properties":{"p":"1","p":"2"}}"#, "twice"),
    ] {
        let valid = "{\"body\":\"v\",\"group\":\"g\"}\n".repeat(50);
        let response =
            http.post(&format!("topics/{topic}/batch"), format!("{valid}{line}\n{valid}"));
        assert!(!expect_problem(&response, 400, "line 51"));
        expect_problem(&response, 400, detail);
        assert!(stored_bodies(&site, topic).is_empty());
    }
}

/// promise: fifo
#[test]
fn a_batch_keeps_the_order_of_its_lines_and_is_completed_after_its_client_has_left() {
    let (site, mut http) = start_cluster(&[LONG_TIMEOUT]);
    let line = |number: usize| match number {
        0..2_500 => json!({ "body": number.to_string(), "keys": ["k"] }),
        _ if number.is_multiple_of(7) => json!({ "body": number.to_string(), "keys": ["g0"] }),
        _ => json!({ "body": number.to_string(), "group": format!("g{}", number / 3 % 4) }),
    };
    let lines = Vec::from_iter((0..2_600).map(|number| line(number).to_string())).join("\n");
    http.send_post("topics/t/batch", &lines).unwrap();
    drop(http);
    let expected = Vec::from_iter((0..2_600).map(|number: usize| number.to_string().into_bytes()));
    eventually("all lines are stored", || stored_bodies(&site, "t").len() == expected.len());
    assert!(stored_bodies(&site, "t") == expected);

    let mut http = ringmq_tests::http::HttpTestClient::connect(site.gateway());
    let receipts = expect_ok(http.post("topics/t/batch", &lines));
    let offsets =
        receipts["receipts"].as_array().unwrap().iter().map(|it| it["offset"].as_u64().unwrap());
    assert!(offsets.eq(2_600..5_200));
}
