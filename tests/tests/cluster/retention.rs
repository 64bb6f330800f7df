//! promise: cluster-retention. A retention that is set for the cluster applies on every broker.

use ringmq_test_kit::Cluster;

fn wait_for_retention(cluster: &Cluster, broker: &str, expected: &str) {
    let show = cluster.cli(&format!("config show {broker} retention"));
    show.eventually_json(|shown| shown["settings"][0]["value"] == expected);
}

pub(super) fn reports_difference(cluster: &Cluster) -> bool {
    cluster.cli("doctor -o json").output().stdout.contains("retention_differs")
}

#[test]
fn the_clusters_retention_reaches_offline_and_new_brokers_and_yields_to_an_override() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("orders", 1).start();
    let b = cluster.broker("b");
    cluster.cli("config set a retention=30d").succeeds();
    assert!(reports_difference(&cluster));

    b.stop();
    let set = cluster.cli("config set --cluster retention=20d").eventually(|it| it.code == Some(0));
    assert!(set.stderr.contains("a keeps retention = 30d"), "{set:?}");
    b.start();
    wait_for_retention(&cluster, "b", "20d");
    cluster.cli("config set a retention=default --yes").succeeds();
    wait_for_retention(&cluster, "a", "20d");
    assert!(!reports_difference(&cluster));

    b.kill();
    std::fs::remove_dir_all(b.directory()).unwrap();
    super::data_directories::start_and_confirm(&cluster, "b");
    wait_for_retention(&cluster, "b", "20d");

    cluster.cli("config set --cluster retention=default --yes").eventually_succeeds();
    ["a", "b"].iter().for_each(|broker| wait_for_retention(&cluster, broker, "3d"));
    cluster.cli("config set --cluster a retention=1d").exits_with(2);
    let refused = cluster.cli("config set --cluster max_topics=7").output();
    assert!(refused.stderr.contains("can be set for the cluster"), "{refused:?}");
}

#[test]
fn a_new_master_has_the_clusters_retention() {
    let cluster = Cluster::builder().controller().replica_set("a", 2).start();
    cluster
        .cli("config set --cluster retention=20d retention_bytes=1GiB --yes")
        .eventually_succeeds();
    cluster.cli("cluster failover a --yes").eventually_succeeds();
    wait_for_retention(&cluster, "a", "20d");
}

#[test]
fn doctor_reports_a_topic_that_only_some_brokers_compact() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("prices", 1).start();
    let [a, b] = ["a", "b"].map(|name| cluster.broker(name));
    b.stop();
    cluster.cli("topic rm prices --yes").eventually_succeeds();
    a.stop();
    b.start();
    cluster.cli("topic alter prices --retention 9d --yes").eventually_succeeds();
    b.stop();
    a.start();
    cluster.cli("topic create prices --latest-per-key").eventually_succeeds();
    b.start();
    cluster.wait_for_finding("compaction_differs", true);
}
