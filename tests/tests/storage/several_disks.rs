//! promise: ack-is-durable. A broker with its shards in two directories. `faults/several_disks.rs` has real disks.

use super::support::log_command;
use ringmq::{ErrorKind, Message, Queue, TopicSpec};
use ringmq_test_kit::messages::{create_topic, read_topic, send_each};
use ringmq_test_kit::{
    CliCommand, Cluster, SMALL_SEGMENTS, TestServer, assert_contains, eventually, run_checked,
};
use ringmq_tests::durability::JournaledLoad;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

const QUEUES: [u32; 4] = [0, 1, 2, 3];

/// Starts a broker with shard 0 in its data directory, and shard 1 in the returned directory.
fn start_with_two_disks() -> (Cluster, JournaledLoad, PathBuf) {
    let cluster = Cluster::single().build();
    let extra = cluster.directory().canonicalize().unwrap().join("extra");
    cluster.first_broker().set_flag("--extra-data-dirs", extra.display());
    cluster.start_all();
    let load = JournaledLoad::new(cluster.first_broker(), QUEUES.len() as u32, true);
    (cluster, load, extra)
}

/// Sends to every queue, and stops the broker with `kill -9`.
fn send_and_kill(broker: &TestServer, load: &JournaledLoad) {
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&QUEUES, 500);
    broker.kill();
    producers.join();
}

fn move_shard(broker: &TestServer, shard: u16, to: &Path) -> CliCommand {
    log_command(&format!("move --shard {shard} --to"), &[to, &broker.directory()])
}

/// Why a broker does not start with these two directories.
fn startup_error(data: &Path, extra: &Path) -> String {
    let broker = TestServer::broker("broker-a", data).with_flags(&SMALL_SEGMENTS);
    broker.set_flag("--extra-data-dirs", extra.display());
    broker.try_start().unwrap_err()
}

#[test]
fn a_lost_disk_stops_only_its_shards_and_is_not_mistaken_for_an_empty_one() {
    let (cluster, load, extra) = start_with_two_disks();
    let broker = cluster.first_broker();
    cluster.create_topic(TopicSpec::new("payments").queues(4));
    let producers = load.start(broker.address());
    load.wait_for_acks_in_queues(&QUEUES, 200);
    let unmounted = cluster.directory().join("unmounted");
    fs::rename(&extra, &unmounted).unwrap();
    fs::create_dir(&extra).unwrap();
    for queue in load.queues_on(1) {
        eventually("its producer is refused", || producers.has_ended(queue));
    }
    load.wait_for_acks_in_queues(&load.queues_on(0), 200);
    cluster.run(async |client| {
        let producer = client.producer("payers").build().await.unwrap();
        send_each(&producer, (0..20).map(|_| Message::new("payments", "one"))).await;
    });
    broker.stop();
    producers.join();
    let data = broker.directory();
    assert_contains(startup_error(&data, &extra), &["shard 1 is in", "Mount its disk"]);
    assert_eq!(fs::read_dir(&extra).unwrap().count(), 0);
    let backup = cluster.directory().join("backup");
    let output = log_command("copy", &[&data, &backup]).output();
    assert!(output.stderr.contains("would lack its messages") && !backup.exists(), "{output:?}");
    fs::create_dir(extra.join("shard-0001")).unwrap();
    assert!(startup_error(&data, &extra).contains("shard 1 has lost its log"));
    let output = log_command("copy", &[&data, &backup]).output();
    assert!(output.stderr.contains("would lack its messages"), "{output:?}");
    fs::remove_dir_all(&extra).unwrap();
    fs::rename(&unmounted, &extra).unwrap();
    // A lost first disk is not mistaken for an empty one either.
    let empty = cluster.directory().join("empty");
    let text = startup_error(&empty, &extra);
    assert!(text.contains("is a shard, but") && !empty.join("ringmq.toml").exists(), "{text}");
    broker.start();
    load.verify_all(broker.address());
    cluster.shut_down();
}

#[test]
fn a_send_in_flight_when_its_disk_fails_has_an_unknown_outcome() {
    let (cluster, _, extra) = start_with_two_disks();
    let broker = cluster.first_broker();
    let unmounted = cluster.directory().join("unmounted");
    let outcomes = cluster.run(async |client| {
        create_topic(&client, "payments", 4).await;
        let producer = client.producer("p").idempotent(true).timeout(Duration::from_secs(2));
        let producer = producer.build().await.unwrap();
        let mut outcomes = Vec::new();
        for round in 0..30 {
            if round == 20 {
                fs::rename(&extra, &unmounted).unwrap();
            }
            let sends = (0..8).map(|index| {
                let message = Message::new("payments", (round * 8 + index).to_string());
                match index < 4 && round <= 20 {
                    true => producer.send(message.queue(Queue::new("payments", "broker-a", index))),
                    false => producer.send(message),
                }
            });
            outcomes.extend(futures_util::future::join_all(sends).await);
        }
        outcomes
    });
    broker.stop();
    fs::rename(&unmounted, &extra).unwrap();
    broker.start();
    let stored = cluster.run(async |client| read_topic(&client, "payments").await);
    for (number, outcome) in outcomes.iter().enumerate() {
        let body = number.to_string();
        let count = stored.values().flatten().filter(|it| it.body() == body.as_bytes()).count();
        let allowed = match outcome.as_ref().map_err(ringmq::Error::kind) {
            Ok(_) => 1..=1,
            Err(ErrorKind::Unknown) => 0..=1,
            Err(_) => 0..=0,
        };
        assert!(allowed.contains(&count), "{number} is stored {count} times: {outcome:?}");
    }
    cluster.shut_down();
}

#[test]
fn shards_move_between_all_directories_with_everything_acknowledged() {
    let (cluster, load, extra) = start_with_two_disks();
    let broker = cluster.first_broker();
    let data = broker.directory().canonicalize().unwrap();
    let third = extra.with_file_name("third");
    move_shard(broker, 1, &third).fails_with(1, "stop the broker");
    for (shard, to) in [(1, &third), (0, &extra), (1, &data), (1, &data), (0, &data)] {
        send_and_kill(broker, &load);
        move_shard(broker, shard, to).eventually_succeeds();
        let name = format!("shard-000{shard}");
        assert_eq!(data.join(&name).canonicalize().unwrap(), to.join(&name));
        broker.start();
        load.verify_all(broker.address());
    }
    assert!([&extra, &third].iter().all(|vacated| fs::read_dir(vacated).unwrap().count() == 0));
    cluster.shut_down();
}

#[test]
fn an_invalid_shard_move_changes_nothing() {
    let (cluster, load, extra) = start_with_two_disks();
    let broker = cluster.first_broker();
    broker.stop();
    let data = broker.directory().canonicalize().unwrap();
    let other = extra.with_file_name("other");
    fs::create_dir_all(other.join("shard-0001")).unwrap();
    for (shard, to, reason) in [
        (2, extra.clone(), "has no shard 2"),
        (1, other.clone(), "exists, but this shard is in"),
        (1, data.join("inside"), "a part of a data directory"),
        (1, extra.join("shard-0001"), "a part of a data directory"),
        (1, other.join("not/mounted"), "in no existing directory"),
    ] {
        let output = move_shard(broker, shard, &to).output();
        assert!(output.code != Some(0) && output.stderr.contains(reason), "{output:?}");
    }
    assert_eq!(fs::read_link(data.join("shard-0001")).unwrap(), extra.join("shard-0001"));
    broker.start();
    load.verify_all(broker.address());
    cluster.shut_down();
}

#[test]
fn a_backup_has_all_shards_and_a_copy_with_links_does_not_start_beside_the_original() {
    let (cluster, load, extra) = start_with_two_disks();
    let broker = cluster.first_broker();
    send_and_kill(broker, &load);
    broker.start();
    let data = broker.directory();
    let [backup, copy] = ["backup", "copy"].map(|name| cluster.directory().join(name));
    log_command("copy", &[&data, &backup]).succeeds();
    run_checked(Command::new("cp").arg("-a").args([&data, &copy]));
    assert_contains(startup_error(&copy, &extra), &["shard-0001 is in use by another broker"]);
    broker.stop();
    broker.set_flag("--data-dir", backup.display());
    broker.start();
    load.verify_all(broker.address());
    assert!(broker.log().contains("extra/shard-0001 is not used"));
    cluster.shut_down();
}
