//! Dynamic settings and retention belong to a replica set: a failover deletes nothing.

use super::replicas::{SET, TOPIC};
use ringmq::{Client, Message, TopicSpec};
use ringmq_test_kit::messages::{queue_bounds, send_messages, wait_for_topic};
use ringmq_test_kit::{CliCommand, Cluster, until, until_ok};
use std::fs;
use std::time::Duration;

/// A topic with its own short retention, which shows that retention has run.
const CANARY_TOPIC: &str = "witness";
/// Messages per topic. Each has 4 000 bytes, since longer ones would be compressed.
const MESSAGES: u64 = 1200;

/// Starts a master and a slave with these configuration files, and these overrides from 0.2.0.
fn start_with_config_files(files: [&str; 2], overrides: Option<&str>) -> Cluster {
    let builder = Cluster::builder().replica_set(SET, 2).broker_flags(&["--role=async_master"]);
    let set =
        builder.small_segments().broker_flags(&["--replica-silence=10 s", "--cores=2"]).build();
    for (replica, text) in set.replicas(SET).iter().zip(files) {
        let file = replica.directory().with_extension("toml");
        fs::write(&file, text).unwrap();
        replica.set_flag("--config", file.display());
        if let Some(overrides) = overrides {
            fs::create_dir(replica.directory()).unwrap();
            fs::write(replica.directory().join("config-set.toml"), overrides).unwrap();
        }
    }
    set.start_all();
    set
}

fn config_set(set: &Cluster, setting: &str) -> CliCommand {
    set.cli(&format!("config set {SET} {setting} --yes --timeout 60s"))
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

/// Fills segments on both shards.
async fn create_and_fill_topic(client: &Client, topic: TopicSpec, name: &str) {
    client.admin().create_topic(topic.queues(2)).await.unwrap();
    send_messages(client, (0..MESSAGES).map(|_| Message::new(name, vec![7; 4000]))).await;
}

fn replace_disk_of_slave(set: &Cluster) {
    let slave = &set.replicas(SET)[1];
    fs::remove_dir_all(slave.directory()).unwrap();
    slave.start();
    set.wait_until_in_sync(SET);
}

/// Stores messages, fails over, and checks that the new master's retention leaves them.
fn assert_failover_deletes_nothing(set: &Cluster) {
    set.run(async |client| create_and_fill_topic(&client, TopicSpec::new(TOPIC), TOPIC).await);
    set.wait_until_in_sync(SET);
    set.broker(SET).kill();
    set.run(async |client| {
        client.admin().promote(SET, Some(1), true).await.unwrap();
        wait_for_topic(&client, TOPIC).await;
        let canary = TopicSpec::new(CANARY_TOPIC).retention(Duration::from_secs(1));
        create_and_fill_topic(&client, canary, CANARY_TOPIC).await;
        let has_run =
            async || queue_bounds(&client, CANARY_TOPIC).await.values().all(|(min, _)| *min > 0);
        until("retention runs on both shards", has_run).await;
        let remaining = client.admin().topic_stats(TOPIC).await.unwrap();
        let messages: u64 = remaining.iter().map(|it| it.messages()).sum();
        assert_eq!(messages, MESSAGES, "{remaining:?}");
    });
}

#[test]
fn a_change_reaches_a_replica_that_was_offline_and_got_a_new_disk() {
    let set = start_with_config_files(["retention = \"1s\""; 2], None);
    let slave = &set.replicas(SET)[1];
    config_set(&set, "max_topics=77").succeeds();
    assert_eq!(set.run(async |client| setting_value(&client, 2, "max_topics").await), "77");

    slave.stop();
    config_set(&set, "retention=30d").succeeds();
    replace_disk_of_slave(&set);
    assert_failover_deletes_nothing(&set);

    // The settings are in the log, so they survive the loss of their file.
    slave.stop();
    fs::remove_file(slave.directory().join("config-set.toml")).unwrap();
    slave.start();
    set.run(async |client| {
        if client.admin().brokers().await.unwrap()[0].broker_id != 0 {
            client.admin().promote(SET, Some(1), true).await.unwrap();
        }
        assert_eq!(setting_value(&client, 0, "retention").await, "30d");
    });
    config_set(&set, "max_topics=default").succeeds();
    set.broker(SET).start();
    set.run(async |client| {
        let has_applied = async || setting_value(&client, 1, "max_topics").await == "100000";
        until("the former master learns of the change", has_applied).await;
    });
}

#[test]
fn a_slave_whose_file_retains_less_deletes_nothing_as_master() {
    let short = "retention = \"1s\"\nretention_bytes = \"64 KiB\"\nkeep_deleted_keys = \"1s\"";
    let set = start_with_config_files(["retention = \"30d\"", short], None);
    assert_failover_deletes_nothing(&set);
    assert_eq!(set.run(async |client| setting_value(&client, 0, "keep_deleted_keys").await), "1d");
    config_set(&set, "retention=1s").succeeds();
    set.run(async |client| {
        let expires = async || queue_bounds(&client, TOPIC).await.values().all(|(min, _)| *min > 0);
        until("an operator can still shorten it", expires).await;
    });
}

#[test]
fn overrides_from_0_2_0_reach_a_new_disk() {
    let overrides = Some("retention = \"30d\"\n");
    let set = start_with_config_files(["retention = \"1s\""; 2], overrides);
    set.replicas(SET)[1].stop();
    replace_disk_of_slave(&set);
    assert_failover_deletes_nothing(&set);
}

#[test]
fn without_a_master_nothing_is_changed() {
    let set = start_with_config_files([""; 2], None);
    set.broker(SET).stop();
    config_set(&set, "retention=30d").exits_with(1);
    assert!(!set.replicas(SET)[1].directory().join("config-set.toml").exists());
}
