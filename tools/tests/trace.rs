//! `message trace` against the servers of `ringmq dev`.
#![cfg(target_os = "linux")]

use crate::dev::{DevCluster, parse_json, temp_dir};
use crate::wait::eventually_ok;
use rustix::process::Signal;

/// Waits until `message trace` shows this many events, and returns them. Trace events are visible
/// once they are durable.
fn wait_for_events(dev: &DevCluster, id: &str, count: usize) -> Vec<serde_json::Value> {
    eventually_ok("the events are stored", || {
        let output = dev.run(&["message", "trace", id, "-o", "json"]);
        if output.status.success() {
            let traced = parse_json(&String::from_utf8_lossy(&output.stdout));
            let events = traced["events"].as_array().expect("a list");
            if events.len() == count {
                return Ok(events.clone());
            }
        }
        Err(format!("{output:?}"))
    })
}

#[test]
fn a_traced_message_shows_its_send_store_and_delivery() {
    let directory = temp_dir();
    let dev = DevCluster::start(directory.path());
    dev.run_ok(&["topic", "create", "orders", "--queues", "1"]);
    dev.produce_lines("orders", "plain\n", &[]);
    dev.produce_lines("orders", "traced\n", &["--trace"]);
    let printed = dev.run_ok(&[
        "topic", "consume", "orders", "--group", "audit", "--from", "first", "--trace", "-f",
        "%v %i\\n",
    ]);
    let id = |body| {
        let line = printed.lines().find_map(|line| line.strip_prefix(body)).expect("it is there");
        line.trim()
    };

    let traced = wait_for_events(&dev, id("traced"), 3);
    let seen: Vec<_> = traced.iter().map(|e| (e["event"].as_str(), e["result"].as_str())).collect();
    let expected = [("sent", Some("stored")), ("stored", None), ("delivered", Some("handed-out"))];
    assert_eq!(seen, expected.map(|(event, result)| (Some(event), result)));
    assert_eq!((&traced[0]["offset"], &traced[1]["offset"]), (&1.into(), &1.into()));
    assert_eq!((&traced[2]["name"], &traced[2]["attempt"]), (&"audit".into(), &1.into()));
    assert!(traced[0]["took_us"].is_u64() && traced[0]["address"].is_string());
    let table = dev.run_ok(&["message", "trace", id("traced")]);
    assert!(table.starts_with("AT ") && table.lines().count() == 4, "{table}");

    // This message was sent without tracing.
    assert_eq!(wait_for_events(&dev, id("plain"), 2)[0]["event"], "stored");
    let unknown = dev.run(&["message", "trace", "01934f00-0000-7000-8000-000000000001"]);
    let error = String::from_utf8_lossy(&unknown.stderr);
    assert_eq!(unknown.status.code(), Some(3), "{error}");
    assert!(error.contains("topic produce --trace"), "{error}");

    dev.run_ok(&["topic", "alter", "RMQ_SYS_TRACE_TOPIC", "--permission", "read"]);
    let produced = dev.run(&["topic", "produce", "orders", "--count", "1", "--trace"]);
    let text = String::from_utf8_lossy(&produced.stderr);
    assert!(
        produced.status.success() && text.contains("1 trace event for `message trace` dropped"),
        "{text}"
    );
    dev.stop(Signal::TERM);
}
