//! promise: repair. One flipped bit on one replica costs no message.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::replication::replicas::{SET, TOPIC, end_with_equal_logs, in_sync, number, replica_set};
use ringmq::{Client, Compression, ConsumeFrom, Filter, Message, MessageType, TopicSpec};
use ringmq_tests::consume::consume;
use ringmq_tests::damage;
use ringmq_tests::server::{PATIENCE, Process, binary};
use ringmq_tests::site::{read_topic, send_all};
use ringmq_tests::wait::{eventually, until_ok};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

/// The body of a message: its number, with zeros before it.
fn body(number: u64, bytes: usize) -> String {
    format!("{number:0>bytes$}")
}

/// Flips a bit in the first place of each shard's log that has this text.
fn flip(data_dir: &Path, text: &str) {
    let mut flipped = 0;
    for shard in ["shard-0000", "shard-0001"] {
        let entries = std::fs::read_dir(data_dir.join(shard)).unwrap();
        let mut paths: Vec<_> = entries.map(|entry| entry.unwrap().path()).collect();
        paths.retain(|path| path.extension().is_some_and(|extension| extension == "log"));
        paths.sort();
        let found = paths.iter().find_map(|path| {
            let log = String::from_utf8(
                std::fs::read(path).unwrap().iter().map(|byte| byte & 0x7f).collect(),
            );
            Some((path, log.unwrap().find(text)?))
        });
        let Some((path, at)) = found else { continue };
        let file = std::fs::File::options().write(true).open(path).unwrap();
        file.write_all_at(&[text.as_bytes()[0] ^ 1], at as u64).unwrap();
        file.sync_all().unwrap();
        flipped += 1;
    }
    assert!(flipped > 0, "no log has {text}");
}

async fn create_topic(client: &Client) {
    let topic = TopicSpec::new(TOPIC).queues(1).message_type(MessageType::Unspecified);
    client.admin().create_topic(topic).await.unwrap();
    in_sync(client).await;
}

async fn send(client: &Client, messages: impl Iterator<Item = Message>) {
    let producer = client.producer("p").compression(Compression::None).build().await.unwrap();
    send_all(&producer, messages).await;
    producer.close(PATIENCE).await.unwrap();
    in_sync(client).await;
}

#[test]
fn a_failover_to_a_corrupt_replica_loses_no_delayed_message_and_no_topic() {
    let folder = tempfile::tempdir().unwrap();
    let set = replica_set(folder.path(), "sync_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        create_topic(&client).await;
        let delayed = |n| Message::new(TOPIC, body(n, 40)).deliver_after(Duration::from_secs(3));
        send(&client, (0..100).map(delayed)).await;
        send(&client, (100..200).map(delayed)).await;
        flip(&set.options[1].data_dir, &body(7, 40));
        flip(&set.options[1].data_dir, TOPIC);
        client.admin().demote(SET).await.unwrap();
        client.admin().promote(SET, Some(1), false).await.unwrap();
        in_sync(&client).await;
        until_ok("all messages are delivered", async || {
            let found = read_topic(&client, TOPIC).await.into_values().flatten();
            let mut found: Vec<u64> = found.map(|record| number(&record)).collect();
            found.sort_unstable();
            if found.iter().copied().eq(0..200) { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        let shards = client.admin().shards(SET).await.unwrap();
        assert!(shards.iter().all(|s| (s.damaged_bytes, s.damaged_messages) == (0, 0)));
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}

#[test]
fn a_replica_that_lost_its_page_or_all_segments_does_not_start() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    let client = set.runtime().block_on(set.connect());
    set.runtime().block_on(async {
        create_topic(&client).await;
        send(&client, (0..100).map(|n| Message::new(TOPIC, body(n, 40)))).await;
    });
    for replica in [1, 0] {
        set.stop(replica);
        let options = &set.options[replica];
        let is_refused = |why: &str| {
            let started = Process::try_start(SET, "ringmq-broker", &options.args());
            assert!(started.as_ref().is_err_and(|error| error.contains(why)), "{started:?}");
        };
        let (shard, kept) = (options.data_dir.join("shard-0001"), folder.path().join("kept"));
        damage::copy(&shard, &kept);
        std::fs::write(shard.join("replica"), [0; 8192]).unwrap();
        is_refused("the replica page is missing or corrupt");
        std::fs::remove_file(shard.join("replica")).unwrap();
        is_refused("the replica page is missing or corrupt");
        damage::copy(&kept, &shard);
        for file in std::fs::read_dir(&shard).unwrap().map(Result::unwrap) {
            if file.file_name().to_string_lossy().starts_with('0') {
                std::fs::remove_file(file.path()).unwrap();
            }
        }
        is_refused("the segment is missing");
        is_refused("Only if no replica has the segment");
        damage::copy(&kept, &shard);
        set.start(replica);
        set.runtime().block_on(in_sync(&client));
    }
    set.runtime().block_on(client.shutdown(PATIENCE)).unwrap();
    end_with_equal_logs(set);
}

#[test]
fn a_replica_that_lost_its_first_segment_gets_it_from_the_other() {
    const MESSAGES: u64 = 2000;
    for (replica, loses_marker) in [(1, false), (1, true), (0, true)] {
        let folder = tempfile::tempdir().unwrap();
        let mut set = replica_set(folder.path(), "sync_master");
        let client = set.runtime().block_on(set.connect());
        set.runtime().block_on(async {
            create_topic(&client).await;
            send(&client, (0..MESSAGES).map(|n| Message::new(TOPIC, body(n, 1500)))).await;
        });
        set.stop(replica);
        let segments =
            (0..2).map(|shard| damage::files(&set.options[replica].data_dir, shard, ".log"));
        let (first, used) = segments.max_by_key(Vec::len).unwrap().remove(0);
        let content = || std::fs::read(&first).unwrap()[..used as usize].to_vec();
        let before = content();
        damage::remove_with_index(&first);
        if loses_marker {
            damage::remove_start_marker(&first);
        }
        set.start(replica);
        eventually("the segment is back", || content() == before);
        if replica == 1 {
            // It restarts itself after such a repair, at a moment that the test does not know.
            set.stop(replica);
            set.start(replica);
            set.runtime().block_on(async {
                in_sync(&client).await;
                client.admin().demote(SET).await.unwrap();
                client.admin().promote(SET, Some(1), true).await.unwrap();
            });
        }
        consume(set.namesrv().parse().unwrap(), "g", TOPIC, |got| got.len() as u64 == MESSAGES);
        set.runtime().block_on(client.shutdown(PATIENCE)).unwrap();
        end_with_equal_logs(set);
    }
}

#[test]
fn a_corrupt_master_waits_for_an_offline_replica_unless_the_loss_is_accepted() {
    for accepts_loss in [false, true] {
        let folder = tempfile::tempdir().unwrap();
        let mut set = replica_set(folder.path(), "sync_master");
        set.runtime().block_on(async {
            let client = set.connect().await;
            create_topic(&client).await;
            for first in [0, 10, 20] {
                send(&client, (first..first + 10).map(|n| Message::new(TOPIC, body(n, 40)))).await;
            }
        });
        set.kill(1);
        set.kill(0);
        flip(&set.options[0].data_dir, &body(7, 40));
        let own = set.options[0].clone().with("--repair-wait", "1ms");
        let own = own.with("--skip-unrepaired", &accepts_loss.to_string());
        if accepts_loss {
            assert!(own.start().log().contains("cannot be repaired"));
            continue;
        }
        let mut command = std::process::Command::new(binary("ringmq-broker"));
        command.args(own.args());
        let master = Process::spawn("master", command).unwrap();
        eventually("it waits", || master.log().contains("--skip-unrepaired=true"));
        set.start(1);
        assert_eq!(master.value("broker"), SET);
        consume(set.namesrv().parse().unwrap(), "g", TOPIC, |got| got.len() == 30);
    }
}

#[test]
fn a_master_whose_last_write_is_corrupt_waits_for_its_slave() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        create_topic(&client).await;
        send(&client, (0..30).map(|n| Message::new(TOPIC, body(n, 40)))).await;
    });
    set.kill(1);
    set.kill(0);
    flip(&set.options[0].data_dir, &body(29, 40));
    let start = || {
        let mut command = std::process::Command::new(binary("ringmq-broker"));
        command.args(set.options[0].args());
        let master = Process::spawn("master", command).unwrap();
        eventually("it waits", || master.log().contains("--skip-unrepaired=true"));
        master
    };
    // A restart does not end the wait.
    start().kill();
    damage::wait_until_unlocked(&set.options[0].data_dir);
    let master = start();
    set.start(1);
    assert_eq!(master.value("broker"), SET);
    consume(set.namesrv().parse().unwrap(), "g", TOPIC, |got| got.len() == 30);
}

#[test]
fn a_master_that_is_restored_from_a_backup_destroys_nothing() {
    for is_slave_online in [true, false] {
        let folder = tempfile::tempdir().unwrap();
        let mut set = replica_set(folder.path(), "sync_master");
        let (own, backup) = (set.options[0].data_dir.clone(), folder.path().join("backup"));
        let client = set.runtime().block_on(set.connect());
        set.runtime().block_on(async {
            create_topic(&client).await;
            send(&client, (0..30).map(|n| Message::new(TOPIC, body(n, 40)))).await;
            let mut copy = std::process::Command::new(binary("ringmq"));
            assert!(
                copy.args(["log", "copy"]).args([&own, &backup]).output().unwrap().status.success()
            );
            send(&client, (30..40).map(|n| Message::new(TOPIC, body(n, 40)))).await;
        });
        set.kill(0);
        damage::wait_until_unlocked(&own);
        damage::copy(&backup, &own);
        if is_slave_online {
            let started = Process::try_start(SET, "ringmq-broker", &set.options[0].args());
            assert!(
                started.as_ref().is_err_and(|why| why.contains("cluster promote")),
                "{started:?}"
            );
        } else {
            set.kill(1);
            set.start(0);
            set.start(1);
            eventually("it refuses", || set.running(1).log().contains("their last copy"));
            set.kill(0);
        }
        set.runtime().block_on(until_ok("the slave is promoted", async || {
            client.admin().promote(SET, Some(1), true).await.map_err(|error| error.to_string())
        }));
        consume(set.namesrv().parse().unwrap(), "g", TOPIC, |got| got.len() == 40);
    }
}

#[test]
fn consumers_get_the_messages_that_are_corrupt_on_the_master() {
    const MESSAGES: u64 = 1000;
    const BYTES: usize = 1500;
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    // Only a read finds the corruption.
    let rate = set.options[0].more.iter().position(|flag| flag == "--scrub-rate").unwrap();
    set.options[0].more[rate + 1] = "0".to_owned();
    let client = set.runtime().block_on(set.connect());
    set.runtime().block_on(async {
        create_topic(&client).await;
        send(&client, (0..MESSAGES).map(|n| Message::new(TOPIC, body(n, BYTES)))).await;
    });
    // After this, nothing is in memory.
    set.stop(0);
    set.start(0);
    set.runtime().block_on(in_sync(&client));
    // A full segment is sent from its file, and the active one is read by the broker.
    for number in [101, MESSAGES - 3] {
        flip(&set.options[0].data_dir, &body(number, BYTES));
    }
    consume(set.namesrv().parse().unwrap(), "g", TOPIC, |got| got.len() as u64 == MESSAGES);

    set.stop(0);
    set.start(0);
    flip(&set.options[0].data_dir, &body(303, BYTES));
    set.runtime().block_on(async {
        let popping = client.simple_consumer("pops").subscribe(TOPIC, Filter::all());
        let popping = popping.from(ConsumeFrom::First).build().await.unwrap();
        let mut popped = Vec::new();
        while popped.last().is_none_or(|last| *last < 400) {
            let received = popping.receive(32, PATIENCE).await.unwrap();
            assert!(!received.is_empty(), "nothing comes after {:?}", popped.last());
            popped.extend(received.iter().map(|message| number(message)));
        }
        assert!(popped.iter().copied().eq(0..popped.len() as u64), "{popped:?}");
        popping.close(PATIENCE).await.unwrap();
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}
