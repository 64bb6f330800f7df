//! What ordinary work costs with 2 and with 64 shards, in counts and bytes.
#![cfg(target_os = "linux")]

use ringmq::{Compression, Message, Queue, TopicSpec};
use ringmq_test_kit::messages::send_all;
use ringmq_test_kit::{Cluster, ServerProcess, WAIT_TIMEOUT, eventually, eventually_ok};
use ringmq_test_support::extent::scaled;
use ringmq_tests::print_uncaptured;
use std::fs;

const FEW: u64 = 2;
const MANY: u64 = 64;
const SEGMENT_KIB: u64 = 2 << 10;
const LIMIT_KIB: u64 = 4 << 10;
const BODY_KIB: u64 = 4;
const SMALL_SEGMENTS: [&str; 5] = [
    "--segment-bytes=2MiB",
    "--snapshot-bytes=2MiB",
    "--unit-bytes=256KiB",
    "--snapshot-pause=100ms",
    "--cores=2",
];

/// A measured cost, and by how much it may grow with each further shard.
struct Cost {
    name: &'static str,
    measured: u64,
    growth_per_shard_max: u64,
}

/// A number from a file of the process in `/proc`.
fn proc_number(process: &ServerProcess, file: &str, key: &str) -> u64 {
    let text = fs::read_to_string(format!("/proc/{}/{file}", process.pid())).unwrap();
    let line = text.lines().find_map(|line| line.strip_prefix(key)).unwrap();
    line.split_whitespace().next().unwrap().parse().unwrap()
}

/// What a process has passed to `write` and its relatives. Recovery uses them with either runtime.
fn written_kib(process: &ServerProcess) -> u64 {
    proc_number(process, "io", "wchar:") >> 10
}

/// Sends to all queues of the topic with the size limit. Returns what it keeps afterwards.
fn overfill(cluster: &Cluster, kib: u64) -> u64 {
    cluster.with_client(async |client| {
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).compression(Compression::None);
        let message = |n: u64| {
            let queue = Queue::new("limited", "a", (n % MANY) as u32);
            Message::new("limited", vec![7; BODY_KIB as usize * 1024]).queue(queue)
        };
        send_all(&producer.build().await.unwrap(), (0..kib / BODY_KIB).map(message)).await;
    });
    eventually_ok("the topic has at most twice its limit and a segment", || {
        let queues = cluster.block_on(cluster.client().admin().topic_stats("limited"));
        let queues = queues.map_err(|error| error.to_string())?;
        let kept = queues.iter().map(|it| it.bytes).sum::<u64>() >> 10;
        assert!(kept >= LIMIT_KIB, "only {kept} KiB are kept");
        if kept <= 2 * LIMIT_KIB + SEGMENT_KIB { Ok(kept) } else { Err(format!("{kept} KiB")) }
    })
}

fn measure(shards: u64) -> Vec<Cost> {
    let builder = Cluster::builder().broker("a").broker_flags(&SMALL_SEGMENTS);
    let cluster = builder.broker_flags(&[&format!("--shards={shards}")]).start();
    let broker = cluster.broker("a");
    let metric = |name| broker.metric(name) as u64;
    let mut costs = Vec::new();
    let mut add = |name, measured, growth_per_shard_max| {
        costs.push(Cost { name, measured, growth_per_shard_max })
    };
    // Shards publish their metrics once a second.
    let wait_for_topics = |count| {
        eventually("all shards report", || {
            let (_, text) = broker.http_get("/metrics");
            let is_current =
                |line: &&str| line.starts_with("ringmq_log_bytes{") && !line.ends_with(" 0");
            text.lines().filter(is_current).count() as u64 == shards
                && metric("ringmq_topics") >= count
        })
    };
    wait_for_topics(0);
    add("resident KiB", proc_number(broker, "status", "VmRSS:"), 2 << 10);
    add("threads", proc_number(broker, "status", "Threads:"), 6);
    let open_files = fs::read_dir(format!("/proc/{}/fd", broker.pid())).unwrap().count();
    add("open files", open_files as u64, 7);
    let (_, text) = broker.http_get("/metrics");
    add("series", text.lines().filter(|line| !line.starts_with('#')).count() as u64, 220);
    add("KiB of the empty log", metric("ringmq_log_bytes") >> 10, (3 << 10) + 64);
    let spec = TopicSpec::new("limited").queues(MANY as u32).retention_bytes(LIMIT_KIB << 10);
    cluster.create_topic(spec);
    cluster.create_topic(TopicSpec::new("orders").queues(1));
    wait_for_topics(2);
    add("log writes to start and create two topics", metric("ringmq_units_total"), 12);
    let sent = cluster.send_numbered("orders", 1000);
    let kept = overfill(&cluster, scaled(24).min(640) << 10);
    add("KiB kept of a topic with a size limit", kept, LIMIT_KIB * 2 / MANY);
    cluster.assert_stored(&sent);
    for (name, is_killed) in [("KiB written after a kill", true), ("after a stop", false)] {
        if is_killed {
            broker.kill_and_restart()
        } else {
            broker.stop_and_restart()
        }
        add(name, written_kib(broker), 128);
        cluster.assert_stored(&sent);
    }
    costs
}

#[test]
fn costs_grow_with_the_shards_by_no_more_than_their_allowance() {
    let (few, many) = (measure(FEW), measure(MANY));
    let mut table = format!("costs with {FEW} and {MANY} shards:");
    let mut exceeded = Vec::new();
    for (few, many) in few.iter().zip(&many) {
        let allowed = few.measured + (MANY - FEW) * many.growth_per_shard_max;
        table += &format!("\n  {}: {}, {} of {allowed}", few.name, few.measured, many.measured);
        exceeded.extend((many.measured > allowed).then_some(many.name));
    }
    print_uncaptured(table);
    assert_eq!(exceeded, [""; 0]);
}

#[test]
fn a_slave_that_becomes_the_master_wipes_nothing() {
    let shards = scaled(4).min(MANY);
    let count = format!("--shards={shards}");
    // Zero-filling would count as written too.
    let flags = [&count, "--first-segment-bytes=16MiB", "--zero-ahead-bytes=0"];
    let builder = Cluster::builder().controller().replica_set("a", 3).broker_flags(&flags);
    let cluster = builder.master_flags(&["--role=sync_master"]).topic("orders", 4).start();
    let sent = cluster.send_numbered("orders", 100);
    cluster.wait_until_in_sync("a");
    let old_master = cluster.master("a");
    let slaves = cluster.replicas("a").iter().filter(|it| it.address() != old_master.address());
    let before = Vec::from_iter(slaves.map(|it| (it, written_kib(it))));
    old_master.kill();
    cluster.assert_stored(&sent);
    for (replica, before) in before {
        let written = written_kib(replica) - before;
        println!("{written} KiB written with {shards} shards");
        // Wiping all that can have been in flight takes 8 MiB for each shard.
        assert!(written < shards * (2 << 10), "{written} KiB");
    }
}
