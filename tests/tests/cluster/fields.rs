//! A command changes and compares only the settings that it names.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{ErrorKind, GroupSpec, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, eventually_ok};
use serde_json::{Value, json};
use std::time::Duration;

const ONE_SHARD: [&str; 1] = ["--shards=1"];
const MONTH_MS: u64 = 30 * 86_400_000;

fn start() -> Site {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["a", "b"], &ONE_SHARD).owning(folder);
    wait_for_brokers(&site, &["a", "b"]);
    site
}

fn ok(site: &Site, line: &str) {
    let ran = ringmq(&site.namesrv(), line);
    assert_eq!(ran.code, Some(0), "{line}: {ran:?}");
}

/// Waits until the rows of a command's list have these values of a key.
fn wait_for(site: &Site, line: &str, key: &str, expected: &Value) {
    eventually_ok(line, || {
        let out = ringmq(&site.namesrv(), &format!("{line} -o json")).out;
        let all: Value = serde_json::from_str(&out).unwrap_or_default();
        let mut lists = all.as_object().into_iter().flat_map(|all| all.values());
        let matches = |list: &Value| {
            let rows = list.as_array().map_or(std::slice::from_ref(list), Vec::as_slice);
            rows.iter().map(|row| row[key].clone()).collect::<Value>() == *expected
        };
        if lists.any(matches) { Ok(()) } else { Err(out) }
    });
}

fn wait_for_brokers(site: &Site, names: &[&str]) {
    wait_for(site, "cluster brokers", "broker", &json!(names));
}

#[test]
fn changes_merge_when_brokers_are_offline_in_turn() {
    let mut site = start();
    ok(&site, "topic create t --retention 10s");
    ok(&site, "group create g");
    site.stop(1);
    wait_for_brokers(&site, &["a"]);
    ok(&site, "topic alter t --retention 30d");
    ok(&site, "group alter g --consume off");
    site.stop(0);
    site.restart(1);
    wait_for_brokers(&site, &["b"]);
    ok(&site, "topic alter t --max-send-rate 5000");
    ok(&site, "group alter g --max-attempts 3");
    site.restart(0);
    wait_for(&site, "topic describe t", "max_send_rate", &json!([5000, 5000]));
    wait_for(&site, "topic describe t", "retention_ms", &json!([MONTH_MS, MONTH_MS]));
    wait_for(&site, "group settings g", "max_attempts", &json!([3]));
    wait_for(&site, "group settings g", "consume_enabled", &json!([false]));
}

#[test]
fn a_change_reaches_all_brokers_although_one_has_its_own_setting() {
    let mut site = start().with_brokers(&["c"], &ONE_SHARD);
    wait_for_brokers(&site, &["a", "b", "c"]);
    ok(&site, "topic create t --retention 10s");
    ok(&site, "topic alter t --broker a --queues 4 --retention 20s");
    let is_noted =
        |site: &Site| ringmq(&site.namesrv(), "doctor -o json").out.contains("retention_differs");
    eventually("doctor notes it", || is_noted(&site));
    site.stop(2);
    wait_for_brokers(&site, &["a", "b"]);
    ok(&site, "topic alter t --retention 30d");
    site.restart(2);
    let site = site.with_brokers(&["d"], &ONE_SHARD);
    wait_for(&site, "topic describe t", "retention_ms", &json!(vec![MONTH_MS; 4]));
    wait_for(&site, "topic describe t", "write_queues", &json!([4, 8, 8, 8]));
    assert!(!is_noted(&site));
}

#[test]
fn parallel_acl_changes_all_apply() {
    let mut site = start();
    ok(&site, "user create root --administrator yes --no-password");
    // The first user goes to one broker. The other reads it before it registers again.
    site.stop(1);
    site.restart(1);
    wait_for_brokers(&site, &["a", "b"]);
    ok(&site, "user create shop --no-password");
    let namesrv = &site.namesrv();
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
        site.stop(broker);
    }
}

#[test]
fn a_create_compares_only_what_it_names() {
    let site = start();
    ok(&site, "topic create orders --type unspecified");
    ok(&site, "topic alter orders --retention 7d");
    ok(&site, "group create billing --max-attempts 5 --consume off");
    site.run(async |client| {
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
