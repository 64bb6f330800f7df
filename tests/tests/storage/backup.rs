//! `ringmq log` beside a broker that writes, punches holes and retires segments: it reports no
//! false corruption, and a copy opens as the data directory of another broker.

use super::support::{log_command, start_on};
use ringmq::{Client, Message, TopicSpec};
use ringmq_test_kit::messages::{send_all, send_bodies, stored_bodies};
use ringmq_test_kit::{Cluster, eventually};
use std::mem::DropGuard;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

const FLAGS: &[&str] =
    &["--snapshot-bytes=256 KiB", "--snapshot-pause=50ms", "--hole-bytes-min=64 KiB"];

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
    let short = TopicSpec::new("short").queues(2).retention(Duration::from_millis(300));
    let cluster = Cluster::single().broker_flags(FLAGS).topic_with(short).topic("long", 1).start();
    let data = cluster.first_broker().directory();
    let copy = cluster.directory().join("backup/data");
    let retained = AtomicU64::new(0);
    let sends_retained = AtomicBool::new(false);
    let should_stop = AtomicBool::new(false);
    let stored = std::thread::scope(|scope| {
        // Stops the load even if an assertion fails, because the scope waits for it.
        let _stop = DropGuard::new(&should_stop, |it| it.store(true, Ordering::SeqCst));
        scope.spawn(|| {
            cluster.run(async |client| {
                generate_load(&client, &retained, &sends_retained, &should_stop).await
            })
        });
        let metric = |name: &str| cluster.first_broker().metric(name);
        eventually("segments go", || metric("ringmq_segments_retired_total") > 0.0);
        sends_retained.store(true, Ordering::SeqCst);
        eventually("holes are made", || metric("ringmq_punched_bytes_total") > 0.0);
        for _ in 0..5 {
            let verified = log_command("verify", &[&data]).json();
            assert!(verified["verify"]["in_use"] == true, "{verified}");
        }
        let stored = retained.load(Ordering::SeqCst);
        cluster.cli("config set broker-a max_topics=77").succeeds();
        let copied = log_command("copy", &[&data, &copy]).json();
        assert!(copied["copy"]["damages"].as_array().unwrap().is_empty(), "{copied}");
        stored
    });
    cluster.first_broker().stop();

    // In a stopped broker's log, at most one segment per shard is active, regardless of holes.
    let inspected = log_command("inspect", &[&data]).json();
    let segments = inspected["log"]["segments"].as_array().unwrap();
    let active = segments.iter().filter(|segment| segment["state"] == "active").count();
    assert!(active <= 2, "{active} of {} segments are active", segments.len());

    log_command("verify", &[&copy]).json();
    let changes = std::fs::read_to_string(copy.join("config-set.toml")).unwrap();
    assert!(changes.contains("max_topics = \"77\""), "{changes}");
    // A copy never goes over something else.
    log_command("copy", &[&data, &copy]).exits_with(2);
    let restored = start_on(Cluster::single().broker_flags(FLAGS), &copy);
    restored.run(async |client| {
        let bodies = stored_bodies(&client, "long").await;
        assert!(bodies.len() as u64 >= stored, "{} of {stored} are there", bodies.len());
        assert!(bodies.iter().enumerate().all(|(n, body)| *body == n.to_string()), "{bodies:?}");
        send_bodies(&client, "long", ["more"]).await;
    });
    restored.shut_down();
}
