//! A command changes and compares only the settings that it names.
#![allow(clippy::unwrap_used)] // A panic here fails the test.

use ringmq::{ErrorKind, GroupSpec, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{eventually, eventually_ok};
use serde_json::{Value, json};
use std::time::Duration;

const ONE_SHARD: [&str; 1] = ["--shards=1"];
const MONTH_MS: u64 = 30 * 86_400_000;

fn start_cluster() -> TestCluster {
    let directory = tempfile::tempdir().unwrap();
    let cluster = TestCluster::from_brokers(directory.path(), &["a", "b"], &ONE_SHARD)
        .with_temp_dir(directory);
    wait_for_brokers(&cluster, &["a", "b"]);
    cluster
}

fn run_ok(cluster: &TestCluster, line: &str) {
    let output = ringmq(&cluster.namesrv(), line);
    assert_eq!(output.code, Some(0), "{line}: {output:?}");
}

/// Waits until the rows of a command's list have these values of a key.
fn wait_for_column(cluster: &TestCluster, line: &str, key: &str, expected: &Value) {
    eventually_ok(line, || {
        let out = ringmq(&cluster.namesrv(), &format!("{line} -o json")).stdout;
        let all: Value = serde_json::from_str(&out).unwrap_or_default();
        let mut lists = all.as_object().into_iter().flat_map(|all| all.values());
        let matches = |list: &Value| {
            let rows = list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice);
            rows.iter().map(|row| row[key].clone()).collect::<Value>() == *expected
        };
        if lists.any(matches) { Ok(()) } else { Err(out) }
    });
}

fn wait_for_brokers(cluster: &TestCluster, names: &[&str]) {
    wait_for_column(cluster, "cluster brokers", "broker", &json!(names));
}

#[test]
fn changes_merge_when_brokers_are_offline_in_turn() {
    let mut cluster = start_cluster();
    run_ok(&cluster, "topic create t --retention 10s");
    run_ok(&cluster, "group create g");
    cluster.stop_broker(1);
    wait_for_brokers(&cluster, &["a"]);
    run_ok(&cluster, "topic alter t --retention 30d");
    run_ok(&cluster, "group alter g --consume off");
    cluster.stop_broker(0);
    cluster.restart(1);
    wait_for_brokers(&cluster, &["b"]);
    run_ok(&cluster, "topic alter t --max-send-rate 5000");
    run_ok(&cluster, "group alter g --max-attempts 3");
    cluster.restart(0);
    wait_for_column(&cluster, "topic describe t", "max_send_rate", &json!([5000, 5000]));
    wait_for_column(&cluster, "topic describe t", "retention_ms", &json!([MONTH_MS, MONTH_MS]));
    wait_for_column(&cluster, "group settings g", "max_attempts", &json!([3]));
    wait_for_column(&cluster, "group settings g", "consume_enabled", &json!([false]));
}

#[test]
fn a_change_reaches_all_brokers_although_one_has_its_own_setting() {
    let mut cluster = start_cluster().with_brokers(&["c"], &ONE_SHARD);
    wait_for_brokers(&cluster, &["a", "b", "c"]);
    run_ok(&cluster, "topic create t --retention 10s");
    run_ok(&cluster, "topic alter t --broker a --queues 4 --retention 20s");
    let is_reported = |cluster: &TestCluster| {
        ringmq(&cluster.namesrv(), "doctor -o json").stdout.contains("retention_differs")
    };
    eventually("doctor notes it", || is_reported(&cluster));
    cluster.stop_broker(2);
    wait_for_brokers(&cluster, &["a", "b"]);
    run_ok(&cluster, "topic alter t --retention 30d");
    cluster.restart(2);
    let cluster = cluster.with_brokers(&["d"], &ONE_SHARD);
    wait_for_column(&cluster, "topic describe t", "retention_ms", &json!(vec![MONTH_MS; 4]));
    wait_for_column(&cluster, "topic describe t", "write_queues", &json!([4, 8, 8, 8]));
    assert!(!is_reported(&cluster));
}

#[test]
fn parallel_acl_changes_all_apply() {
    let mut cluster = start_cluster();
    run_ok(&cluster, "user create root --administrator yes --no-password");
    // The first user goes to one broker. The other reads it before it registers again.
    cluster.stop_broker(1);
    cluster.restart(1);
    wait_for_brokers(&cluster, &["a", "b"]);
    run_ok(&cluster, "user create shop --no-password");
    let namesrv = &cluster.namesrv();
    std::thread::scope(|scope| {
        for number in 0..10 {
            scope.spawn(move || {
                json(namesrv, &format!("acl create shop --deny publish --topic t{number}"))
            });
        }
    });
    for broker in [0, 1] {
        let rules = json(namesrv, "user describe shop")["user"]["rules"].take();
        assert_eq!(rules.as_array().unwrap().len(), 10, "{rules}");
        cluster.stop_broker(broker);
    }
}

#[test]
fn a_create_compares_only_what_it_names() {
    let cluster = start_cluster();
    run_ok(&cluster, "topic create orders --type unspecified");
    run_ok(&cluster, "topic alter orders --retention 7d");
    run_ok(&cluster, "group create billing --max-attempts 5 --consume off");
    cluster.run(async |client| {
        let admin = client.admin();
        let topic = || TopicSpec::new("orders");
        admin.create_topic(topic().queues(8)).await.unwrap();
        for other in
            [topic().queues(4), topic().retention(Duration::ZERO), topic().latest_per_key()]
        {
            assert_eq!(admin.create_topic(other).await.unwrap_err().kind(), ErrorKind::Exists);
        }
        let group = |attempts| GroupSpec::new("billing").max_attempts(attempts);
        admin.create_group(group(5)).await.unwrap();
        assert_eq!(admin.create_group(group(16)).await.unwrap_err().kind(), ErrorKind::Exists);
        assert!(!admin.describe_group("billing").await.unwrap().settings.consume_enabled);

        let elsewhere = admin.update_topic(topic().queues(9).on_broker("c")).await;
        assert_eq!(elsewhere.unwrap_err().kind(), ErrorKind::NotFound);
        let retention = async || admin.describe_topic("orders").await.unwrap()[0].retention;
        admin.update_topic(topic().queues(9)).await.unwrap();
        assert_eq!(retention().await, Some(Duration::from_hours(7 * 24)));
        admin.alter_topic(topic().queues(9)).await.unwrap();
        assert_eq!(retention().await, None);
    });
}
