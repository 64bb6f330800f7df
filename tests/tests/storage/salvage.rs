//! A broker without replicas loses one of two disks. The shards of the other start, serve and move.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, Queue, TopicSpec};
use ringmq_tests::cli::{json, ringmq};
use ringmq_tests::server::{BrokerOptions, PATIENCE, Process};
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::eventually;
use std::fs;

fn send_to_each_queue(site: &Site) {
    site.run(async |client| {
        let producer = client.producer("p").timeout(PATIENCE).build().await.unwrap();
        for queue in (0..4).map(|id| Queue::new("t", "a", id)) {
            let batch = (0..10).map(|_| Message::new("t", "x").queue(queue.clone()));
            let _ = producer.send_batch(batch).await.unwrap();
        }
    });
}

fn lose_disk(lost: &str, shards: &str) {
    let folder = tempfile::tempdir().unwrap();
    let [first, second] = ["first", "second"].map(|disk| folder.path().join(disk));
    let mut site = Site::empty(folder.path(), &["namesrv"]);
    let options = site.broker_options("a", &[&format!("--extra-data-dirs={}", second.display())]);
    site.add_broker(BrokerOptions { data_dir: first.clone(), shards: 4, ..options });
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("t").queues(4)).await.unwrap()
    });
    send_to_each_queue(&site);
    let at = site.namesrv();
    for line in ["group create g", "group reset g --topic t --to 3 -y"] {
        assert_eq!(ringmq(&at, line).code, Some(0), "{line}");
    }
    let mut salvage = format!("log salvage {}", first.display());
    assert!(ringmq(&at, &salvage).err.contains("in use"));
    site.kill(0);
    fs::remove_dir_all(folder.path().join(lost)).unwrap();
    if lost == "first" {
        salvage += &format!(" {}", second.display());
    }
    eventually("the loss is named", || {
        let ran = ringmq(&at, &salvage);
        ran.code == Some(1) && ran.err.contains(shards)
    });
    let refusal = Process::try_start("refused", "ringmq-broker", &site.options[0].args());
    assert!(refusal.unwrap_err().contains("log salvage"));
    for _ in 0..2 {
        let ran = ringmq(&at, &format!("{salvage} --accept-loss"));
        assert_eq!(ran.code, Some(0), "{ran:?}");
    }
    site.restart(0);
    send_to_each_queue(&site);
    site.kill(0);
    site.restart(0);
    site.add_broker(site.broker_options("b", &[]));
    site.run(async |_| ());
    let ran = ringmq(&at, "cluster retire a --yes");
    assert_eq!(ran.code, Some(0), "{ran:?}");
    site.stop(0);
    let queues = site.run(async |client| read_topic(&client, "t").await);
    assert_eq!(queues.values().flatten().count(), 2 * 20 + 2 * 10);
    assert_eq!(json(&at, "group describe g")["total"]["lag_messages"], 2 * 17 + 2 * 10);
}

#[test]
fn the_shards_of_the_data_directory_outlive_a_further_disk() {
    lose_disk("second", "shard 1, shard 3");
}

#[test]
fn the_shards_of_a_further_disk_outlive_the_data_directory() {
    lose_disk("first", "shard 0, shard 2");
}
