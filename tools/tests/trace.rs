//! `message trace` against a cluster.

use ringmq_test_kit::Cluster;

use crate::support::{VersionedJson as _, start_cluster_with_topic};

/// Waits until `message trace` shows this many events, and returns them. Trace events are visible
/// once they are durable.
fn wait_for_events(cluster: &Cluster, id: &str, count: usize) -> Vec<serde_json::Value> {
    let trace = cluster.cli("message trace").arg(id);
    trace.eventually_json(|traced| traced["events"].as_array().is_some_and(|it| it.len() == count));
    trace.document()["events"].as_array().expect("a list").clone()
}

#[test]
fn a_traced_message_shows_its_send_store_and_delivery() {
    let cluster = start_cluster_with_topic("orders --queues 1");
    cluster.cli("topic produce orders").stdin("plain\n").succeeds();
    cluster.cli("topic produce orders --trace").stdin("traced\n").succeeds();
    let printed = cluster
        .cli("topic consume orders --group audit --from first --trace -f")
        .arg("%v %i\\n")
        .succeeds();
    let id = |body| {
        let line = printed.lines().find_map(|line| line.strip_prefix(body)).expect("it is there");
        line.trim()
    };

    let traced = wait_for_events(&cluster, id("traced"), 3);
    let seen: Vec<_> = traced.iter().map(|e| (e["event"].as_str(), e["result"].as_str())).collect();
    let expected = [("sent", Some("stored")), ("stored", None), ("delivered", Some("handed-out"))];
    assert_eq!(seen, expected.map(|(event, result)| (Some(event), result)));
    assert_eq!((&traced[0]["offset"], &traced[1]["offset"]), (&1.into(), &1.into()));
    assert_eq!((&traced[2]["name"], &traced[2]["attempt"]), (&"audit".into(), &1.into()));
    assert!(traced[0]["took_us"].is_u64() && traced[0]["address"].is_string());
    let table = cluster.cli("message trace").arg(id("traced")).succeeds();
    assert!(table.starts_with("AT ") && table.lines().count() == 4, "{table}");

    // This message was sent without tracing.
    assert_eq!(wait_for_events(&cluster, id("plain"), 2)[0]["event"], "stored");
    let unknown = cluster.cli("message trace 01934f00-0000-7000-8000-000000000001");
    unknown.fails_with(3, "topic produce --trace");

    cluster.cli("topic alter RMQ_SYS_TRACE_TOPIC --permission read").succeeds();
    let text = cluster.cli("topic produce orders --count 1 --trace").exits_with(0).stderr;
    assert!(text.contains("1 trace event for `message trace` dropped"), "{text}");
    cluster.shut_down();
}
