//! A command changes and compares only the settings that it names.

use super::retention::reports_difference;
use ringmq::{ErrorKind, GroupSpec, TopicSpec};
use ringmq_test_kit::Cluster;
use serde_json::{Value, json};
use std::time::Duration;

const MONTH_MS: u64 = 30 * 86_400_000;

fn start_cluster(brokers: &[&str]) -> Cluster {
    Cluster::builder().brokers(brokers).broker_flags(&["--shards=1"]).start()
}

/// Waits until the rows of a command's list have these values of a key.
fn wait_for_column(cluster: &Cluster, line: &str, key: &str, expected: &Value) {
    cluster.cli(line).eventually_json(|all| {
        let mut lists = all.as_object().into_iter().flat_map(|all| all.values());
        let matches = |list: &Value| {
            let rows = list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice);
            rows.iter().map(|row| row[key].clone()).collect::<Value>() == *expected
        };
        lists.any(matches)
    });
}

#[test]
fn changes_merge_when_brokers_are_offline_in_turn() {
    let cluster = start_cluster(&["a", "b"]);
    cluster.cli("topic create t --retention 10s").succeeds();
    cluster.cli("group create g").succeeds();
    cluster.broker("b").stop();
    cluster.wait_for_registrations();
    cluster.cli("topic alter t --retention 30d").succeeds();
    cluster.cli("group alter g --consume off").succeeds();
    cluster.broker("a").stop();
    cluster.broker("b").start();
    cluster.wait_for_registrations();
    cluster.cli("topic alter t --max-send-rate 5000").succeeds();
    cluster.cli("group alter g --max-attempts 3").succeeds();
    cluster.broker("a").start();
    wait_for_column(&cluster, "topic describe t", "max_send_rate", &json!([5000, 5000]));
    wait_for_column(&cluster, "topic describe t", "retention_ms", &json!([MONTH_MS, MONTH_MS]));
    wait_for_column(&cluster, "group settings g", "max_attempts", &json!([3]));
    wait_for_column(&cluster, "group settings g", "consume_enabled", &json!([false]));
}

#[test]
fn a_change_reaches_all_brokers_although_one_has_its_own_setting() {
    let mut cluster = start_cluster(&["a", "b", "c"]);
    cluster.cli("topic create t --retention 10s").succeeds();
    cluster.cli("topic alter t --broker a --queues 4 --retention 20s --yes").succeeds();
    cluster.wait_for_finding("retention_differs", true);
    cluster.broker("c").stop();
    cluster.wait_for_registrations();
    cluster.cli("topic alter t --retention 30d").succeeds();
    cluster.broker("c").start();
    cluster.add_broker("d", &[]);
    wait_for_column(&cluster, "topic describe t", "retention_ms", &json!(vec![MONTH_MS; 4]));
    wait_for_column(&cluster, "topic describe t", "write_queues", &json!([4, 8, 8, 8]));
    assert!(!reports_difference(&cluster));
}

#[test]
fn parallel_acl_changes_all_apply() {
    let cluster = start_cluster(&["a", "b"]);
    cluster.cli("user create root --administrator yes --no-password").succeeds();
    // The first user goes to one broker. The other reads it before it registers again.
    cluster.broker("b").stop_and_restart();
    cluster.wait_for_registrations();
    cluster.cli("user create shop --no-password").succeeds();
    std::thread::scope(|scope| {
        for number in 0..10 {
            let create = cluster.cli(&format!("acl create shop --deny publish --topic t{number}"));
            scope.spawn(move || create.json());
        }
    });
    for broker in cluster.brokers() {
        let rules = cluster.cli("user describe shop").json()["user"]["rules"].take();
        assert_eq!(rules.as_array().unwrap().len(), 10, "{rules}");
        broker.stop();
    }
}

#[test]
fn a_create_compares_only_what_it_names() {
    let cluster = start_cluster(&["a", "b"]);
    cluster.cli("topic create orders --type unspecified").succeeds();
    cluster.cli("topic alter orders --retention 7d").succeeds();
    cluster.cli("group create billing --max-attempts 5 --consume off").succeeds();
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
