//! A broker without replicas loses one of two disks. After `log salvage`, the other disk's shards
//! serve again, and their queues can be moved.

use super::support::log_command;
use ringmq::{Message, Queue};
use ringmq_test_kit::messages::read_topic;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, eventually};
use std::fs;

fn send_to_each_queue(cluster: &Cluster) {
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
    let mut cluster = Cluster::builder().broker("a").topic("t", 4).build();
    let broker = cluster.broker("a");
    broker.set_flag("--data-dir", first.display());
    broker.set_flags(&["--shards=4", &format!("--extra-data-dirs={}", second.display())]);
    cluster.start_all();
    send_to_each_queue(&cluster);
    cluster.cli("group create g").succeeds();
    cluster.cli("group reset g --topic t --to 3 -y").succeeds();
    let mut salvage = log_command("salvage", &[&first]);
    assert!(salvage.output().stderr.contains("in use"));
    broker.kill();
    fs::remove_dir_all(dir.path().join(lost_disk)).unwrap();
    if lost_disk == "first" {
        salvage = salvage.arg(&second);
    }
    salvage.eventually(|output| output.code == Some(1) && output.stderr.contains(lost_shards));
    assert!(broker.try_start().unwrap_err().contains("log salvage"));
    for _ in 0..2 {
        salvage.clone().arg("--accept-loss").succeeds();
    }
    broker.start();
    send_to_each_queue(&cluster);
    broker.kill_and_restart();
    cluster.add_broker("b", &[]);
    cluster.wait_for_registrations();
    cluster.cli("cluster retire a --yes").succeeds();
    cluster.broker("a").stop();
    let queues = cluster.run(async |client| read_topic(&client, "t").await);
    assert_eq!(queues.values().flatten().count(), 2 * 20 + 2 * 10);
    // Only the queues of the lost shards have jumped, and they reuse no offset.
    let jumped = queues.values().flatten().filter(|it| it.offset() >= 20);
    assert_eq!(jumped.count(), 2 * 10);
    assert_eq!(cluster.cli("group describe g").json()["total"]["lag_messages"], 2 * 17 + 2 * 10);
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
    for stop in [TestServer::kill, TestServer::stop] {
        let cluster = Cluster::builder().brokers(&["a", "b"]).start();
        let (a, b) = (cluster.broker("a"), cluster.broker("b"));
        for line in ["topic create t", "topic create kept", "group create g"] {
            cluster.cli(line).succeeds();
        }
        b.stop();
        cluster.cli("topic rm t --yes").succeeds();
        cluster.cli("group rm g --yes").succeeds();
        stop(a);
        fs::remove_dir_all(a.directory().join("shard-0000")).unwrap();
        log_command("salvage --accept-loss", &[&a.directory()]).eventually_succeeds();
        a.start();
        // The new home shard must have stored what it copied.
        a.kill_and_restart();
        b.start();
        let run = |line| cluster.cli(line).output().code;
        eventually("both brokers have deleted them", || {
            ["topic describe t", "group describe g", "topic describe kept"].map(run)
                == [Some(3), Some(3), Some(0)]
        });
    }
}
