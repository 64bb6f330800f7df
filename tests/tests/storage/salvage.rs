//! A broker without replicas loses one of two disks. After `log salvage`, the other disk's shards
//! serve again, and their queues can be moved.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::server::{BrokerOptions, ServerProcess, WAIT_TIMEOUT};
use ringmq_tests::test_cluster::{TestCluster, read_topic};
use ringmq_tests::wait::eventually;
use std::fs;

fn send_to_each_queue(cluster: &TestCluster) {
    cluster.run(async |client| {
        let producer = client.producer("p").timeout(WAIT_TIMEOUT).build().await.unwrap();
        for queue in (0..4).map(|id| Queue::new("t", "a", id)) {
            let batch = (0..10).map(|_| Message::new("t", "x").queue(queue.clone()));
            let _ = producer.send_batch(batch).await.unwrap();
        }
    });
}

fn lose_disk_and_salvage(lost_disk: &str, lost_shards: &str) {
    let dir = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|disk| dir.path().join(disk));
    let mut cluster = TestCluster::without_brokers(dir.path(), &["namesrv"]);
    let options =
        cluster.broker_options("a", &[&format!("--extra-data-dirs={}", second.display())]);
    cluster.add_broker(BrokerOptions { data_dir: first.clone(), shards: 4, ..options });
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(4)).await.unwrap()
    });
    send_to_each_queue(&cluster);
    let namesrv = cluster.namesrv();
    for line in ["group create g", "group reset g --topic t --to 3 -y"] {
        assert_eq!(ringmq(&namesrv, line).code, Some(0), "{line}");
    }
    let mut salvage = format!("log salvage {}", first.display());
    assert!(ringmq(&namesrv, &salvage).stderr.contains("in use"));
    cluster.kill_broker(0);
    fs::remove_dir_all(dir.path().join(lost_disk)).unwrap();
    if lost_disk == "first" {
        salvage += &format!(" {}", second.display());
    }
    eventually("the loss is named", || {
        let output = ringmq(&namesrv, &salvage);
        output.code == Some(1) && output.stderr.contains(lost_shards)
    });
    let started = ServerProcess::try_start("refused", "ringmq-broker", &cluster.options[0].args());
    assert!(started.unwrap_err().contains("log salvage"));
    for _ in 0..2 {
        let output = ringmq(&namesrv, &format!("{salvage} --accept-loss"));
        assert_eq!(output.code, Some(0), "{output:?}");
    }
    cluster.restart(0);
    send_to_each_queue(&cluster);
    cluster.kill_broker(0);
    cluster.restart(0);
    cluster.add_broker(cluster.broker_options("b", &[]));
    cluster.run(async |_| ());
    let output = ringmq(&namesrv, "cluster retire a --yes");
    assert_eq!(output.code, Some(0), "{output:?}");
    cluster.stop_broker(0);
    let queues = cluster.run(async |client| read_topic(&client, "t").await);
    assert_eq!(queues.values().flatten().count(), 2 * 20 + 2 * 10);
    assert_eq!(json(&namesrv, "group describe g")["total"]["lag_messages"], 2 * 17 + 2 * 10);
}

#[test]
fn shards_in_the_data_directory_survive_the_loss_of_an_extra_disk() {
    lose_disk_and_salvage("second", "shard 1, shard 3");
}

#[test]
fn shards_on_an_extra_disk_survive_the_loss_of_the_data_directory() {
    lose_disk_and_salvage("first", "shard 0, shard 2");
}

#[test]
fn a_deletion_survives_the_loss_of_the_home_shard() {
    // After a clean stop, the other shard has the tombstones in a snapshot instead of records.
    for stop in [TestCluster::kill_broker, TestCluster::stop_broker] {
        let dir = tempfile::tempdir().unwrap();
        let mut cluster = TestCluster::without_brokers(dir.path(), &["namesrv"]);
        cluster.add_broker(BrokerOptions { shards: 2, ..cluster.broker_options("a", &[]) });
        cluster.add_broker(cluster.broker_options("b", &[]));
        cluster.run(async |_| ());
        let namesrv = cluster.namesrv();
        let run = |line: &str| ringmq(&namesrv, line).code;
        for line in ["topic create t", "topic create kept", "group create g"] {
            assert_eq!(run(line), Some(0), "{line}");
        }
        cluster.stop_broker(1);
        for line in ["topic rm t --yes", "group rm g --yes"] {
            assert_eq!(run(line), Some(0), "{line}");
        }
        stop(&mut cluster, 0);
        let data_dir = cluster.options[0].data_dir.clone();
        fs::remove_dir_all(data_dir.join("shard-0000")).unwrap();
        let salvage = format!("log salvage {} --accept-loss", data_dir.display());
        eventually("the salvage succeeds", || run(&salvage) == Some(0));
        cluster.restart(0);
        // The new home shard must have stored what it copied.
        cluster.kill_broker(0);
        cluster.restart(0);
        cluster.restart(1);
        eventually("both brokers have deleted them", || {
            ["topic describe t", "group describe g", "topic describe kept"].map(run)
                == [Some(3), Some(3), Some(0)]
        });
    }
}
