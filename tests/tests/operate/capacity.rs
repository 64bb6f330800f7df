//! Hosts: work reaches all executors, and operators learn of CPUs
//! and shards that get none.

use ringmq_test_kit::{Cluster, assert_contains, eventually_ok, until_ok};

#[test]
fn topic_create_and_doctor_name_the_shards_that_a_topic_leaves_idle() {
    let cluster = Cluster::builder().broker("a").broker_flags(&["--shards=10"]).start();
    let create = |line: &str| {
        cluster.cli(&format!("topic create {line} --timeout 60s")).exits_with(0).stderr
    };
    assert_contains(create("orders"), &["8 queues use 8 of the 10 shards of a"]);
    assert_eq!(create("chosen --queues 2"), "created chosen\n");

    let doctor = || cluster.cli("doctor -o json --timeout 60s").output().stdout;
    assert!(!doctor().contains("idle_shards"));
    cluster.cli("topic produce orders --count 8000 --size 10 --timeout 60s").succeeds();
    eventually_ok("doctor names the idle shards", || {
        let report = doctor();
        let is_named = report.contains("idle_shards") && report.contains("of its 10 shards have");
        if is_named { Ok(()) } else { Err(report) }
    });
    let metric = |name| cluster.master("a").metric(name);
    assert_eq!(metric("ringmq_shard_threads"), 1.0);
    assert!(metric("ringmq_cpus") >= 1.0);
}

/// A connection that names no shard stays with the executor that has served its handshake.
#[test]
fn tls_handshakes_are_spread_over_all_executors() {
    let flags = ["--shards=3", "--cores=3", "--runtime=portable"];
    let cluster = Cluster::builder().tls().broker("a").broker_flags(&flags).start();
    cluster.block_on(async {
        let mut clients = Vec::new();
        until_ok("every executor has a connection", async || {
            // The counts of connections are up to a second old.
            if clients.len() < 100 {
                let client = cluster.client_builder().connect().await;
                clients.push(client.map_err(|error| error.to_string())?);
            }
            let shards = clients.last().unwrap().admin().shards("a").await;
            let shards = shards.map_err(|error| error.to_string())?;
            let connections: Vec<u32> = shards.iter().map(|shard| shard.connections).collect();
            if connections.contains(&0) { Err(format!("{connections:?}")) } else { Ok(()) }
        })
        .await;
    });
}
