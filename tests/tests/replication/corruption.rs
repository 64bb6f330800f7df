//! promise: repair. One flipped bit on one replica loses no message.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use crate::replication::replicas::{
    SET, TOPIC, body_number, start_replica_set, stop_with_equal_logs, wait_until_in_sync,
};
use ringmq::{Client, Compression, ConsumeFrom, Filter, Message, MessageType, TopicSpec};
use ringmq_tests::consume::consume;
use ringmq_tests::corruption;
use ringmq_tests::server::{ServerProcess, WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::{read_topic, send_all};
use ringmq_tests::wait::{eventually, until_ok};
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::time::Duration;

/// A message body: its number, zero-padded to `bytes`.
fn padded_body(number: u64, bytes: usize) -> String {
    format!("{number:0>bytes$}")
}

/// Flips a bit at the first occurrence of `text` in each shard's log.
fn flip_bit_in_logs(data_dir: &Path, text: &str) {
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
    wait_until_in_sync(client).await;
}

async fn send_and_replicate(client: &Client, messages: impl Iterator<Item = Message>) {
    let producer = client.producer("p").compression(Compression::None).build().await.unwrap();
    send_all(&producer, messages).await;
    producer.close(WAIT_TIMEOUT).await.unwrap();
    wait_until_in_sync(client).await;
}

#[test]
fn a_failover_to_a_corrupt_replica_loses_no_delayed_message_and_no_topic() {
    let dir = tempfile::tempdir().unwrap();
    let set = start_replica_set(dir.path(), "sync_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        create_topic(&client).await;
        let delayed =
            |n| Message::new(TOPIC, padded_body(n, 40)).deliver_after(Duration::from_secs(3));
        send_and_replicate(&client, (0..100).map(delayed)).await;
        send_and_replicate(&client, (100..200).map(delayed)).await;
        flip_bit_in_logs(&set.options[1].data_dir, &padded_body(7, 40));
        flip_bit_in_logs(&set.options[1].data_dir, TOPIC);
        client.admin().demote(SET).await.unwrap();
        client.admin().promote(SET, Some(1), false).await.unwrap();
        wait_until_in_sync(&client).await;
        until_ok("all messages are delivered", async || {
            let found = read_topic(&client, TOPIC).await.into_values().flatten();
            let mut found: Vec<u64> = found.map(|record| body_number(&record)).collect();
            found.sort_unstable();
            if found.iter().copied().eq(0..200) { Ok(()) } else { Err(format!("{found:?}")) }
        })
        .await;
        let shards = client.admin().shards(SET).await.unwrap();
        assert!(shards.iter().all(|s| (s.damaged_bytes, s.damaged_messages) == (0, 0)));
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

#[test]
fn a_replica_that_lost_its_page_or_all_segments_does_not_start() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    let client = set.runtime().block_on(set.connect());
    set.runtime().block_on(async {
        create_topic(&client).await;
        send_and_replicate(&client, (0..100).map(|n| Message::new(TOPIC, padded_body(n, 40))))
            .await;
    });
    for replica in [1, 0] {
        set.stop_broker(replica);
        let options = &set.options[replica];
        let assert_start_fails = |reason: &str| {
            let started = ServerProcess::try_start(SET, "ringmq-broker", &options.args());
            assert!(started.as_ref().is_err_and(|error| error.contains(reason)), "{started:?}");
        };
        let shard = options.data_dir.join("shard-0001");
        let backup = dir.path().join("kept");
        corruption::copy_directory(&shard, &backup);
        std::fs::write(shard.join("replica"), [0; 8192]).unwrap();
        assert_start_fails("the replica page is missing or corrupt");
        std::fs::remove_file(shard.join("replica")).unwrap();
        assert_start_fails("the replica page is missing or corrupt");
        corruption::copy_directory(&backup, &shard);
        for file in std::fs::read_dir(&shard).unwrap().map(Result::unwrap) {
            if file.file_name().to_string_lossy().starts_with('0') {
                std::fs::remove_file(file.path()).unwrap();
            }
        }
        assert_start_fails("the segment is missing");
        assert_start_fails("Only if no replica has the segment");
        corruption::copy_directory(&backup, &shard);
        set.start(replica);
        set.runtime().block_on(wait_until_in_sync(&client));
    }
    set.runtime().block_on(client.shutdown(WAIT_TIMEOUT)).unwrap();
    stop_with_equal_logs(set);
}

#[test]
fn a_replica_that_lost_its_first_segment_gets_it_from_the_other() {
    const MESSAGES: u64 = 2000;
    for (replica, loses_marker) in [(1, false), (1, true), (0, true)] {
        let dir = tempfile::tempdir().unwrap();
        let mut set = start_replica_set(dir.path(), "sync_master");
        let client = set.runtime().block_on(set.connect());
        set.runtime().block_on(async {
            create_topic(&client).await;
            send_and_replicate(
                &client,
                (0..MESSAGES).map(|n| Message::new(TOPIC, padded_body(n, 1500))),
            )
            .await;
        });
        set.stop_broker(replica);
        let segments = (0..2).map(|shard| {
            corruption::shard_files_with_used_len(&set.options[replica].data_dir, shard, ".log")
        });
        let (first, used) = segments.max_by_key(Vec::len).unwrap().remove(0);
        let content = || std::fs::read(&first).unwrap()[..used as usize].to_vec();
        let before = content();
        corruption::remove_with_index(&first);
        if loses_marker {
            corruption::remove_start_marker(&first);
        }
        set.start(replica);
        eventually("the segment is back", || content() == before);
        if replica == 1 {
            // A slave restarts itself after such a repair, at an unpredictable time.
            set.stop_broker(replica);
            set.start(replica);
            set.runtime().block_on(async {
                wait_until_in_sync(&client).await;
                client.admin().demote(SET).await.unwrap();
                client.admin().promote(SET, Some(1), true).await.unwrap();
            });
        }
        consume(set.namesrv().parse().unwrap(), "g", TOPIC, |received| {
            received.len() as u64 == MESSAGES
        });
        set.runtime().block_on(client.shutdown(WAIT_TIMEOUT)).unwrap();
        stop_with_equal_logs(set);
    }
}

#[test]
fn a_corrupt_master_waits_for_an_offline_replica_unless_the_loss_is_accepted() {
    for accepts_loss in [false, true] {
        let dir = tempfile::tempdir().unwrap();
        let mut set = start_replica_set(dir.path(), "sync_master");
        set.runtime().block_on(async {
            let client = set.connect().await;
            create_topic(&client).await;
            for first in [0, 10, 20] {
                send_and_replicate(
                    &client,
                    (first..first + 10).map(|n| Message::new(TOPIC, padded_body(n, 40))),
                )
                .await;
            }
        });
        set.kill_broker(1);
        set.kill_broker(0);
        flip_bit_in_logs(&set.options[0].data_dir, &padded_body(7, 40));
        let options = set.options[0].clone().with_flag("--repair-wait", "1ms");
        let options = options.with_flag("--skip-unrepaired", &accepts_loss.to_string());
        if accepts_loss {
            assert!(options.start().log().contains("cannot be repaired"));
            continue;
        }
        let mut command = std::process::Command::new(binary("ringmq-broker"));
        command.args(options.args());
        let master = ServerProcess::spawn("master", command).unwrap();
        eventually("it waits", || master.log().contains("--skip-unrepaired=true"));
        set.start(1);
        assert_eq!(master.ready_line_value("broker"), SET);
        consume(set.namesrv().parse().unwrap(), "g", TOPIC, |received| received.len() == 30);
    }
}

#[test]
fn a_master_whose_last_write_is_corrupt_waits_for_its_slave() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        create_topic(&client).await;
        send_and_replicate(&client, (0..30).map(|n| Message::new(TOPIC, padded_body(n, 40)))).await;
    });
    set.kill_broker(1);
    set.kill_broker(0);
    flip_bit_in_logs(&set.options[0].data_dir, &padded_body(29, 40));
    let start = || {
        let mut command = std::process::Command::new(binary("ringmq-broker"));
        command.args(set.options[0].args());
        let master = ServerProcess::spawn("master", command).unwrap();
        eventually("it waits", || master.log().contains("--skip-unrepaired=true"));
        master
    };
    // A restart does not end the wait.
    start().kill();
    corruption::wait_until_unlocked(&set.options[0].data_dir);
    let master = start();
    set.start(1);
    assert_eq!(master.ready_line_value("broker"), SET);
    consume(set.namesrv().parse().unwrap(), "g", TOPIC, |received| received.len() == 30);
}

#[test]
fn a_master_that_is_restored_from_a_backup_destroys_nothing() {
    for is_slave_online in [true, false] {
        let dir = tempfile::tempdir().unwrap();
        let mut set = start_replica_set(dir.path(), "sync_master");
        let data_dir = set.options[0].data_dir.clone();
        let backup = dir.path().join("backup");
        let client = set.runtime().block_on(set.connect());
        set.runtime().block_on(async {
            create_topic(&client).await;
            send_and_replicate(&client, (0..30).map(|n| Message::new(TOPIC, padded_body(n, 40))))
                .await;
            let mut copy = std::process::Command::new(binary("ringmq"));
            assert!(
                copy.args(["log", "copy"])
                    .args([&data_dir, &backup])
                    .output()
                    .unwrap()
                    .status
                    .success()
            );
            send_and_replicate(&client, (30..40).map(|n| Message::new(TOPIC, padded_body(n, 40))))
                .await;
        });
        set.kill_broker(0);
        corruption::wait_until_unlocked(&data_dir);
        corruption::copy_directory(&backup, &data_dir);
        if is_slave_online {
            let started = ServerProcess::try_start(SET, "ringmq-broker", &set.options[0].args());
            assert!(
                started.as_ref().is_err_and(|reason| reason.contains("cluster promote")),
                "{started:?}"
            );
        } else {
            set.kill_broker(1);
            set.start(0);
            set.start(1);
            eventually("it refuses", || set.broker_at(1).log().contains("their last copy"));
            set.kill_broker(0);
        }
        set.runtime().block_on(until_ok("the slave is promoted", async || {
            client.admin().promote(SET, Some(1), true).await.map_err(|error| error.to_string())
        }));
        consume(set.namesrv().parse().unwrap(), "g", TOPIC, |received| received.len() == 40);
    }
}

#[test]
fn consumers_get_the_messages_that_are_corrupt_on_the_master() {
    const MESSAGES: u64 = 1000;
    const BYTES: usize = 1500;
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    // Only a read finds the corruption.
    let rate = set.options[0].flags.iter().position(|flag| flag == "--scrub-rate").unwrap();
    set.options[0].flags[rate + 1] = "0".to_owned();
    let client = set.runtime().block_on(set.connect());
    set.runtime().block_on(async {
        create_topic(&client).await;
        send_and_replicate(
            &client,
            (0..MESSAGES).map(|n| Message::new(TOPIC, padded_body(n, BYTES))),
        )
        .await;
    });
    // The restart empties the master's caches.
    set.stop_broker(0);
    set.start(0);
    set.runtime().block_on(wait_until_in_sync(&client));
    // A full segment is sent from its file, and the active one is read by the broker.
    for number in [101, MESSAGES - 3] {
        flip_bit_in_logs(&set.options[0].data_dir, &padded_body(number, BYTES));
    }
    consume(set.namesrv().parse().unwrap(), "g", TOPIC, |received| {
        received.len() as u64 == MESSAGES
    });

    set.stop_broker(0);
    set.start(0);
    flip_bit_in_logs(&set.options[0].data_dir, &padded_body(303, BYTES));
    set.runtime().block_on(async {
        let consumer = client.simple_consumer("pops").subscribe(TOPIC, Filter::all());
        let consumer = consumer.from(ConsumeFrom::First).build().await.unwrap();
        let mut popped = Vec::new();
        while popped.last().is_none_or(|last| *last < 400) {
            let received = consumer.receive(32, WAIT_TIMEOUT).await.unwrap();
            assert!(!received.is_empty(), "nothing comes after {:?}", popped.last());
            popped.extend(received.iter().map(|message| body_number(message)));
        }
        assert!(popped.iter().copied().eq(0..popped.len() as u64), "{popped:?}");
        consumer.close(WAIT_TIMEOUT).await.unwrap();
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}
