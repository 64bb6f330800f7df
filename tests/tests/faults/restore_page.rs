//! Follows the procedures of `docs/operating/restore.md`. Their commands run as printed, with the
//! test's paths, and with a directory in place of the bucket. The kit stands in for systemd.
//! `lost_site.rs` has a real S3 server.

use crate::secure_cluster::pages::ManualSection;
use ringmq_test_kit::numbered::NumberedMessages;
use ringmq_test_kit::{Cluster, ClusterBuilder, TestServer, eventually_ok};
use std::fs;

const DATA_DIRECTORY: &str = "/var/lib/ringmq/ringmq-data";

fn code_blocks<const N: usize>(heading: &str) -> [String; N] {
    ManualSection::read("restore.md", heading).code_blocks()
}

/// A busy machine must not cause a failover, or take a slave out of sync.
fn with_controller() -> ClusterBuilder {
    let cluster = Cluster::builder().controller().name_server_flags(&["--replica-silence=5s"]);
    cluster.broker_flags(&["--replica-silence=5s", "--replica-lag=20s"])
}

fn bucket(cluster: &Cluster) -> String {
    format!("file://{}/", cluster.directory().join("backups").display())
}

/// Sends messages, and backs up these replicas under the names that the page uses.
fn send_and_back_up(cluster: &Cluster, replicas: &[(&str, usize)]) -> NumberedMessages {
    let sent = cluster.send_numbered("orders", 200);
    for (set, id) in replicas {
        cluster.wait_until_in_sync(set);
        fs::create_dir_all(cluster.directory().join(format!("backups/{set}-{id}"))).unwrap();
        let directory = cluster.replicas(set)[*id].directory().display().to_string();
        cluster.cli(&format!("log copy {directory} {}{set}-{id}", bucket(cluster))).succeeds();
    }
    sent
}

fn lose_data(servers: &[TestServer]) {
    servers.iter().for_each(TestServer::kill);
    servers.iter().for_each(|server| fs::remove_dir_all(server.directory()).unwrap());
}

/// Runs the commands of a block on the host of a broker. A `console` block has one command, which
/// must print what the block shows.
fn run_block(cluster: &Cluster, broker: &TestServer, block: &str) {
    let block = block
        .replace("s3://backups/", &bucket(cluster))
        .replace(DATA_DIRECTORY, broker.directory().to_str().unwrap())
        .replace("/var/lib/ringmq", cluster.directory().to_str().unwrap());
    if let Some(console) = block.trim().strip_prefix("$ ringmq ") {
        let (line, shown) = console.split_once('\n').unwrap();
        let is_read_only = !line.starts_with("topic restore");
        return eventually_ok(line, || {
            let output = cluster.cli(line).output();
            let printed = output.text();
            let is_right = output.code == Some(0) && has_lines(&printed, shown);
            assert!(is_right || is_read_only, "{line}: {output:?}\nthe page shows:\n{shown}");
            if is_right { Ok(()) } else { Err(format!("{printed}\nthe page shows:\n{shown}")) }
        });
    }
    for line in block.trim().lines().map(str::trim) {
        match line.split(' ').collect::<Vec<_>>()[..] {
            ["systemctl", "stop", "ringmq-broker"] => assert_eq!(broker.terminate(), Some(0)),
            ["systemctl", "start", "ringmq-broker"] => broker.spawn(),
            ["mv", from, to] => fs::rename(from, to).unwrap(),
            // The reader confirms it, and is slower than the broker's start.
            ["ringmq", "cluster", "failover", ref arguments @ ..] => {
                let line = format!("cluster failover {} --yes --timeout 60s", arguments.join(" "));
                cluster.cli(&line).eventually_succeeds();
            }
            ["ringmq", ref arguments @ ..] => drop(cluster.cli(&arguments.join(" ")).succeeds()),
            _ => panic!("the test does not know the command {line:?}"),
        }
    }
}

/// Whether the words of each shown line begin a printed line, in the same order. Figures, their
/// units, addresses and host names differ from run to run.
fn has_lines(printed: &str, shown: &str) -> bool {
    let words = |line: &str| -> Vec<String> {
        let varies = |word: &&str| {
            word.contains(|it: char| it.is_ascii_digit()) || word.ends_with('B') || *word == "-"
        };
        let line = line.split(" on ").next().unwrap();
        line.split_whitespace().filter(|word| !varies(word)).map(str::to_owned).collect()
    };
    let mut printed = printed.lines().map(words);
    let mut shown = shown.lines().filter(|line| line.trim() != "...").map(words);
    shown.all(|shown| printed.any(|line| line.starts_with(&shown)))
}

#[test]
fn one_broker_is_restored_as_printed() {
    let [stop, restore, start, accept_loss, check] = code_blocks("Restore one broker");
    let cluster = with_controller().broker("broker-a").broker("broker-b");
    let cluster = cluster.topic("orders", 1).start();
    let sent = send_and_back_up(&cluster, &[("broker-a", 0)]);
    for block in [stop, restore, start, accept_loss, check] {
        run_block(&cluster, cluster.broker("broker-a"), &block);
    }
    cluster.assert_stored(&sent);
    cluster.assert_stored(&cluster.send_numbered("orders", 20));
}

#[test]
fn a_replica_set_is_restored_as_printed() {
    let [inspect, restore, accept_loss, check] = code_blocks("Restore a replica set");
    let cluster = with_controller().replica_set("broker-a", 3);
    let cluster = cluster.master_flags(&["--role=sync_master"]).topic("orders", 1).start();
    let sent = send_and_back_up(&cluster, &[("broker-a", 2)]);
    let replicas = cluster.replicas("broker-a");
    lose_data(replicas);
    run_block(&cluster, &replicas[0], &inspect);
    run_block(&cluster, &replicas[0], &restore);
    replicas[0].spawn();
    run_block(&cluster, &replicas[0], &accept_loss);
    replicas[1..].iter().for_each(TestServer::spawn);
    run_block(&cluster, &replicas[0], &check);
    cluster.assert_stored(&sent);
    cluster.assert_stored(&cluster.send_numbered("orders", 20));
}

#[test]
fn a_cluster_is_restored_as_printed() {
    let [restore_a] = code_blocks("Restore a cluster");
    let restore_b = restore_a.replace("broker-b-0", "OTHER").replace("broker-a-1", "broker-b-0");
    let restore_b = restore_b.replace("OTHER", "broker-a-1");
    let [_, _, _, check] = code_blocks("Restore a replica set");
    let cluster = with_controller().replica_set("broker-a", 3).broker("broker-b");
    let cluster = cluster.topic("orders", 1).start();
    let sent = send_and_back_up(&cluster, &[("broker-a", 1), ("broker-b", 0)]);
    let [a, b] = ["broker-a", "broker-b"].map(|set| cluster.replicas(set));
    [cluster.name_servers(), a, b].into_iter().for_each(lose_data);
    cluster.name_servers().iter().for_each(TestServer::spawn);
    run_block(&cluster, &a[0], &restore_a);
    run_block(&cluster, &b[0], &restore_b);
    a[0].spawn();
    b[0].spawn();
    cluster.master("broker-a");
    cluster.master("broker-b");
    a[1..].iter().for_each(TestServer::spawn);
    run_block(&cluster, &a[0], &check);
    cluster.assert_stored(&sent);
    cluster.assert_stored(&cluster.send_numbered("orders", 20));
}

#[test]
fn one_topic_is_restored_and_appended_to_as_printed() {
    let [restore, check] = code_blocks("Restore one topic");
    let [append] = code_blocks("Add messages to a topic that is in use");
    let cluster = Cluster::builder().broker("broker-a").broker("broker-b");
    let cluster = cluster.topic("orders", 1).start();
    let broker = cluster.broker("broker-a");
    let sent = send_and_back_up(&cluster, &[("broker-a", 0), ("broker-b", 0)]);
    let records = cluster.pull_topic("orders").unwrap();
    let on_a = records.iter().filter(|it| it.broker() == "broker-a").count();
    cluster.cli("topic rm orders --yes").succeeds();
    let now = "--at -0s --download-dir /var/lib/ringmq --timeout 60s";
    run_block(&cluster, broker, &restore.replace("--at -2h", now));
    run_block(&cluster, broker, &check);
    cluster.assert_stored(&sent);

    let other = cluster.directory().join("other").display().to_string();
    cluster.cli(&format!("log copy {}broker-a-0 {other}", bucket(&cluster))).succeeds();
    run_block(
        &cluster,
        broker,
        &append.replace("/mnt/other/ringmq-data", &format!("{other} --timeout 60s")),
    );
    assert!(on_a > 0);
    assert_eq!(cluster.pull_topic("orders").unwrap().len(), records.len() + on_a);
}
