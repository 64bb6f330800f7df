//! `ringmq log` beside a broker that writes, punches holes and retires segments: it finds no damage where there is
//! none, and a copy opens as the data directory of another broker.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Message, TopicSpec};
use ringmq_tests::server::binary;
use ringmq_tests::site::{Site, read_topic, send_all};
use ringmq_tests::wait::eventually;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const FLAGS: &[&str] =
    &["--snapshot-bytes=256 KiB", "--snapshot-pause=50ms", "--hole-bytes-min=64 KiB"];

/// Runs a verb on files; its JSON document, and whether it found everything well.
fn log(arguments: &[&Path]) -> (serde_json::Value, bool) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.arg("log").args(arguments).args(["-o", "json"]).output().unwrap();
    let told = String::from_utf8_lossy(&output.stderr);
    let document = serde_json::from_slice(&output.stdout);
    (document.unwrap_or_else(|_| panic!("{arguments:?}: {told}")), output.status.success())
}

/// Sends much that expires soon, and between that some messages that stay; says how many of these are stored.
async fn load(client: &Client, kept: &AtomicU64, keeps: &AtomicBool, ends: &AtomicBool) {
    let producer = client.producer("load").build().await.unwrap();
    while !ends.load(Ordering::SeqCst) {
        send_all(&producer, (0..100).map(|_| Message::new("short", vec![7; 4000]))).await;
        if keeps.load(Ordering::SeqCst) {
            let numbers = kept.load(Ordering::SeqCst)..;
            let message = |n: u64| Message::new("long", n.to_string());
            send_all(&producer, numbers.take(5).map(message)).await;
            kept.fetch_add(5, Ordering::SeqCst);
        }
    }
}

#[test]
fn a_log_in_use_is_checked_and_copied_without_false_damage() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), FLAGS);
    let data = folder.path().join("data");
    let copy = folder.path().join("backup/data");
    let (kept, keeps, ends) = (AtomicU64::new(0), AtomicBool::new(false), AtomicBool::new(false));
    site.run(async |client| {
        let short = TopicSpec::new("short").queues(2).retention(Duration::from_millis(300));
        client.admin().create_topic(short).await.unwrap();
        client.admin().create_topic(TopicSpec::new("long").queues(1)).await.unwrap();
    });
    let stored = std::thread::scope(|scope| {
        scope.spawn(|| site.run(async |client| load(&client, &kept, &keeps, &ends).await));
        let metric = |name: &str| site.broker().metric(name);
        eventually("segments go", || metric("ringmq_segments_retired_total") > 0.0);
        keeps.store(true, Ordering::SeqCst);
        eventually("holes are made", || metric("ringmq_punched_bytes_total") > 0.0);
        for _ in 0..5 {
            let (verified, is_well) = log(&["verify".as_ref(), &data]);
            assert!(is_well && verified["verify"]["in_use"] == true, "{verified}");
        }
        let stored = kept.load(Ordering::SeqCst);
        let mut set = Command::new(binary("ringmq"));
        let set = set.args(["config", "set", "broker-a", "max_topics=77", "--namesrv"]);
        assert!(set.arg(site.namesrv()).status().unwrap().success());
        let (copied, is_well) = log(&["copy".as_ref(), &data, &copy]);
        assert!(is_well && copied["copy"]["damages"].as_array().unwrap().is_empty(), "{copied}");
        ends.store(true, Ordering::SeqCst);
        stored
    });
    site.end();

    // Of a log that nobody writes to, one segment of each shard is the last, whatever lies in holes.
    let (inspected, is_well) = log(&["inspect".as_ref(), &data]);
    let segments = inspected["log"]["segments"].as_array().unwrap();
    let active = segments.iter().filter(|segment| segment["state"] == "active").count();
    assert!(is_well && active <= 2, "{active} of {} segments are active", segments.len());

    let (_, is_well) = log(&["verify".as_ref(), &copy]);
    assert!(is_well);
    let changes = std::fs::read_to_string(copy.join("config-set.toml")).unwrap();
    assert!(changes.contains("max_topics = \"77\""), "{changes}");
    let again = Command::new(binary("ringmq")).args(["log", "copy"]).args([&data, &copy]).output();
    assert_eq!(again.unwrap().status.code(), Some(2), "never over something else");
    let restored = Site::new(copy.parent().unwrap(), FLAGS);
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
    restored.end();
}
