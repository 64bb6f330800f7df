//! `ringmq log` beside a broker that writes, punches holes and retires segments: it reports no
//! false corruption, and a copy opens as the data directory of another broker.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Message, TopicSpec};
use ringmq_tests::server::binary;
use ringmq_tests::test_cluster::{TestCluster, read_topic, send_all};
use ringmq_tests::wait::eventually;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

/// Stops the load even if an assertion fails, because `thread::scope` waits for it.
struct StopLoadGuard<'a>(&'a AtomicBool);

impl Drop for StopLoadGuard<'_> {
    fn drop(&mut self) {
        self.0.store(true, Ordering::SeqCst);
    }
}

const FLAGS: &[&str] =
    &["--snapshot-bytes=256 KiB", "--snapshot-pause=50ms", "--hole-bytes-min=64 KiB"];

/// Runs a `ringmq log` subcommand. Returns its JSON output, and whether it succeeded.
fn run_log_command(arguments: &[&Path]) -> (serde_json::Value, bool) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.arg("log").args(arguments).args(["-o", "json"]).output().unwrap();
    let stderr = String::from_utf8_lossy(&output.stderr);
    let document = serde_json::from_slice(&output.stdout);
    (document.unwrap_or_else(|_| panic!("{arguments:?}: {stderr}")), output.status.success())
}

/// Sends many short-lived messages and, while `sends_retained` is set, some long-lived ones, which
/// it counts in `retained`.
async fn generate_load(
    client: &Client,
    retained: &AtomicU64,
    sends_retained: &AtomicBool,
    should_stop: &AtomicBool,
) {
    let producer = client.producer("load").build().await.unwrap();
    while !should_stop.load(Ordering::SeqCst) {
        send_all(&producer, (0..100).map(|_| Message::new("short", vec![7; 4000]))).await;
        if sends_retained.load(Ordering::SeqCst) {
            let numbers = retained.load(Ordering::SeqCst)..;
            let message = |n: u64| Message::new("long", n.to_string());
            send_all(&producer, numbers.take(5).map(message)).await;
            retained.fetch_add(5, Ordering::SeqCst);
        }
    }
}

#[test]
fn a_log_in_use_is_verified_and_copied_without_false_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), FLAGS);
    let data = dir.path().join("data");
    let copy = dir.path().join("backup/data");
    let retained = AtomicU64::new(0);
    let sends_retained = AtomicBool::new(false);
    let should_stop = AtomicBool::new(false);
    cluster.run(async |client| {
        let short = TopicSpec::new("short").queues(2).retention(Duration::from_millis(300));
        client.admin().create_topic(short).await.unwrap();
        client.admin().create_topic(TopicSpec::new("long").queues(1)).await.unwrap();
    });
    let stored = std::thread::scope(|scope| {
        let _stop = StopLoadGuard(&should_stop);
        scope.spawn(|| {
            cluster.run(async |client| {
                generate_load(&client, &retained, &sends_retained, &should_stop).await
            })
        });
        let metric = |name: &str| cluster.broker().metric(name);
        eventually("segments go", || metric("ringmq_segments_retired_total") > 0.0);
        sends_retained.store(true, Ordering::SeqCst);
        eventually("holes are made", || metric("ringmq_punched_bytes_total") > 0.0);
        for _ in 0..5 {
            let (verified, is_ok) = run_log_command(&["verify".as_ref(), &data]);
            assert!(is_ok && verified["verify"]["in_use"] == true, "{verified}");
        }
        let stored = retained.load(Ordering::SeqCst);
        let mut set = Command::new(binary("ringmq"));
        let set = set.args(["config", "set", "broker-a", "max_topics=77", "--namesrv"]);
        assert!(set.arg(cluster.namesrv()).status().unwrap().success());
        let (copied, is_ok) = run_log_command(&["copy".as_ref(), &data, &copy]);
        assert!(is_ok && copied["copy"]["damages"].as_array().unwrap().is_empty(), "{copied}");
        stored
    });
    cluster.shut_down();

    // In a stopped broker's log, at most one segment per shard is active, regardless of holes.
    let (inspected, is_ok) = run_log_command(&["inspect".as_ref(), &data]);
    let segments = inspected["log"]["segments"].as_array().unwrap();
    let active = segments.iter().filter(|segment| segment["state"] == "active").count();
    assert!(is_ok && active <= 2, "{active} of {} segments are active", segments.len());

    let (_, is_ok) = run_log_command(&["verify".as_ref(), &copy]);
    assert!(is_ok);
    let changes = std::fs::read_to_string(copy.join("config-set.toml")).unwrap();
    assert!(changes.contains("max_topics = \"77\""), "{changes}");
    let second_copy =
        Command::new(binary("ringmq")).args(["log", "copy"]).args([&data, &copy]).output();
    assert_eq!(second_copy.unwrap().status.code(), Some(2), "never over something else");
    let restored = TestCluster::new(copy.parent().unwrap(), FLAGS);
    restored.run(async |client| {
        let read = read_topic(&client, "long").await;
        let bodies =
            read[&0].iter().map(|record| String::from_utf8_lossy(record.body()).into_owned());
        let bodies: Vec<String> = bodies.collect();
        assert!(bodies.len() as u64 >= stored, "{} of {stored} are there", bodies.len());
        assert!(bodies.iter().enumerate().all(|(n, body)| *body == n.to_string()), "{bodies:?}");
        let producer = client.producer("p").build().await.unwrap();
        producer.send(Message::new("long", "more")).await.map(drop).unwrap();
    });
    restored.shut_down();
}
