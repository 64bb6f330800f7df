//! Dynamic settings and retention belong to a replica set: a failover deletes nothing.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::replication::replicas::{SET, TOPIC, wait_until_in_sync};
use ringmq::{Client, Message, TopicSpec};
use ringmq_tests::server::{BrokerOptions, binary};
use ringmq_tests::test_cluster::{TestCluster, queue_bounds, send_all, wait_for_topic};
use ringmq_tests::wait::{until, until_ok};
use std::fs;
use std::path::Path;
use std::process::{Command, Output};
use std::time::Duration;

/// A topic with its own short retention, which shows that retention has run.
const CANARY_TOPIC: &str = "witness";
/// Messages per topic. Each has 4 000 bytes, since longer ones would be compressed.
const MESSAGES: u64 = 1200;

/// Starts a master and a slave with these configuration files, and these overrides from 0.2.0.
fn start_with_config_files(dir: &Path, files: [&str; 2], overrides: Option<&str>) -> TestCluster {
    let mut set = TestCluster::without_brokers(dir, &["names"]);
    for ((id, role), text) in [("0", "async_master"), ("1", "slave")].into_iter().zip(files) {
        let data_dir = dir.join(id);
        let file = dir.join(format!("{id}.toml"));
        fs::write(&file, text).unwrap();
        if let Some(overrides) = overrides {
            fs::create_dir(&data_dir).unwrap();
            fs::write(data_dir.join("config-set.toml"), overrides).unwrap();
        }
        let small = ["--segment-bytes=1 MiB", "--unit-bytes=256 KiB", "--replica-silence=10 s"];
        let options = BrokerOptions { data_dir, cores: 2, ..set.broker_options(SET, &small) };
        let options = options.with_flag("--role", role).with_flag("--broker-id", id);
        set.add_broker(options.with_flag("--config", file.to_str().unwrap()));
    }
    set.run(async |client| wait_until_in_sync(&client).await);
    set.with_fixed_ports()
}

fn config_set(set: &TestCluster, setting: &str) -> Output {
    let mut command = Command::new(binary("ringmq"));
    command.args(["config", "set", SET, setting, "--yes", "--timeout", "30s", "--namesrv"]);
    command.arg(set.namesrv()).output().unwrap()
}

/// Value of a setting on the broker that the name servers list with this id.
async fn setting_value(client: &Client, id: u32, key: &str) -> String {
    let report = until_ok("the broker reports", async || {
        let brokers = client.admin().brokers().await.map_err(|error| error.to_string())?;
        let broker = brokers.iter().find(|broker| broker.broker_id == id).ok_or("not listed")?;
        client.admin().broker_report(broker).await.map_err(|error| error.to_string())
    });
    report.await.settings.into_iter().find(|setting| setting.key == key).unwrap().value
}

fn data_dir_requires_release_0_3(set: &TestCluster, number: usize) -> bool {
    let identity = fs::read_to_string(set.options[number].data_dir.join("ringmq.toml")).unwrap();
    let is_raised = identity.starts_with("format = 2\noldest_release = \"0.3.0\"\n");
    assert!(is_raised || identity.starts_with("format = 1\ncluster"), "{identity}");
    is_raised
}

/// Fills segments on both shards.
async fn create_and_fill_topic(client: &Client, topic: TopicSpec, name: &str) {
    client.admin().create_topic(topic.queues(2)).await.unwrap();
    let producer = client.producer("p").build().await.unwrap();
    send_all(&producer, (0..MESSAGES).map(|_| Message::new(name, vec![7; 4000]))).await;
}

fn replace_disk_of_slave(set: &mut TestCluster) {
    fs::remove_dir_all(&set.options[1].data_dir).unwrap();
    set.start(1);
    set.run(async |client| wait_until_in_sync(&client).await);
}

/// Stores messages, fails over, and checks that the new master's retention leaves them.
fn assert_failover_deletes_nothing(set: &mut TestCluster) {
    set.run(async |client| {
        create_and_fill_topic(&client, TopicSpec::new(TOPIC), TOPIC).await;
        wait_until_in_sync(&client).await;
    });
    set.kill_broker(0);
    set.run(async |client| {
        client.admin().promote(SET, Some(1), true).await.unwrap();
        wait_for_topic(&client, TOPIC).await;
        create_and_fill_topic(
            &client,
            TopicSpec::new(CANARY_TOPIC).retention(Duration::from_secs(1)),
            CANARY_TOPIC,
        )
        .await;
        let has_run =
            async || queue_bounds(&client, CANARY_TOPIC).await.values().all(|(min, _)| *min > 0);
        until("retention runs on both shards", has_run).await;
        let remaining = queue_bounds(&client, TOPIC).await;
        assert_eq!(
            remaining.values().map(|(min, max)| max - min).sum::<u64>(),
            MESSAGES,
            "{remaining:?}"
        );
    });
}

#[test]
fn a_change_reaches_a_replica_that_was_offline_and_got_a_new_disk() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_with_config_files(dir.path(), ["retention = \"1s\""; 2], None);
    assert!(
        !data_dir_requires_release_0_3(&set, 0) && !data_dir_requires_release_0_3(&set, 1),
        "an upgrade can be rolled back"
    );
    assert!(config_set(&set, "max_topics=77").status.success());
    assert_eq!(set.run(async |client| setting_value(&client, 2, "max_topics").await), "77");
    assert!(data_dir_requires_release_0_3(&set, 0) && data_dir_requires_release_0_3(&set, 1));

    set.stop_broker(1);
    assert!(config_set(&set, "retention=30d").status.success());
    replace_disk_of_slave(&mut set);
    assert!(data_dir_requires_release_0_3(&set, 1));
    assert_failover_deletes_nothing(&mut set);

    // The settings are in the log, so they survive the loss of their file.
    set.stop_broker(1);
    fs::remove_file(set.options[1].data_dir.join("config-set.toml")).unwrap();
    set.start(1);
    set.run(async |client| {
        if client.admin().brokers().await.unwrap()[0].broker_id != 0 {
            client.admin().promote(SET, Some(1), true).await.unwrap();
        }
        assert_eq!(setting_value(&client, 0, "retention").await, "30d");
    });
    assert!(config_set(&set, "max_topics=default").status.success());
    set.start(0);
    set.run(async |client| {
        let has_applied = async || setting_value(&client, 1, "max_topics").await == "100000";
        until("the former master learns of the change", has_applied).await;
    });
}

#[test]
fn a_slave_whose_file_retains_less_deletes_nothing_as_master() {
    let dir = tempfile::tempdir().unwrap();
    let short = "retention = \"1s\"\nretention_bytes = \"64 KiB\"\nkeep_deleted_keys = \"1s\"";
    let mut set = start_with_config_files(dir.path(), ["retention = \"30d\"", short], None);
    assert_failover_deletes_nothing(&mut set);
    assert_eq!(set.run(async |client| setting_value(&client, 0, "keep_deleted_keys").await), "1d");
    assert!(config_set(&set, "retention=1s").status.success());
    set.run(async |client| {
        let expires = async || queue_bounds(&client, TOPIC).await.values().all(|(min, _)| *min > 0);
        until("an operator can still shorten it", expires).await;
    });
}

#[test]
fn overrides_from_0_2_0_reach_a_new_disk() {
    let dir = tempfile::tempdir().unwrap();
    let overrides = Some("retention = \"30d\"\n");
    let mut set = start_with_config_files(dir.path(), ["retention = \"1s\""; 2], overrides);
    assert!(
        !data_dir_requires_release_0_3(&set, 0) && !data_dir_requires_release_0_3(&set, 1),
        "an upgrade can be rolled back"
    );
    set.stop_broker(1);
    replace_disk_of_slave(&mut set);
    assert_failover_deletes_nothing(&mut set);
}

#[test]
fn without_a_master_nothing_is_changed() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_with_config_files(dir.path(), [""; 2], None);
    set.stop_broker(0);
    assert_eq!(config_set(&set, "retention=30d").status.code(), Some(1));
    assert!(!set.options[1].data_dir.join("config-set.toml").exists());
}
