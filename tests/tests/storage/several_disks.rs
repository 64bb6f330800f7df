//! promise: ack-is-durable. A broker with its shards in two directories. `faults/several_disks.rs` has real disks.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{ErrorKind, Message, Queue, TopicSpec};
use ringmq_tests::cli::{CommandOutput, ringmq};
use ringmq_tests::durability::JournaledLoad;
use ringmq_tests::server::{BrokerOptions, ServerProcess};
use ringmq_tests::test_cluster::{TestCluster, read_topic};
use ringmq_tests::wait::eventually;
use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

const QUEUES: [u32; 4] = [0, 1, 2, 3];

/// Starts a broker with shard 0 in `data`, and shard 1 in the returned directory.
fn start_with_two_disks(dir: &Path) -> (TestCluster, JournaledLoad, PathBuf) {
    let extra = dir.canonicalize().unwrap().join("extra");
    let cluster = TestCluster::new(dir, &[&format!("--extra-data-dirs={}", extra.display())]);
    let load = JournaledLoad::new(cluster.broker(), QUEUES.len() as u32, true);
    (cluster, load, extra)
}

/// Sends to every queue, and stops the broker with `kill -9`.
fn send_and_kill(cluster: &mut TestCluster, load: &JournaledLoad) {
    let producers = load.start(cluster.broker().address());
    load.wait_for_acks_in_queues(&QUEUES, 500);
    cluster.kill_broker(0);
    producers.join();
}

fn move_shard(cluster: &TestCluster, shard: u16, to: &Path) -> CommandOutput {
    let data = cluster.options[0].data_dir.display();
    ringmq(&cluster.namesrv(), &format!("log move {data} --shard {shard} --to {}", to.display()))
}

fn startup_error(options: &BrokerOptions) -> String {
    ServerProcess::try_start("refused", "ringmq-broker", &options.args()).unwrap_err()
}

#[test]
fn a_lost_disk_stops_only_its_shards_and_is_not_mistaken_for_an_empty_one() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, load, extra) = start_with_two_disks(dir.path());
    let payments = TopicSpec::new("payments").queues(4);
    cluster.run(async |client| client.admin().create_topic(payments).await.unwrap());
    let producers = load.start(cluster.broker().address());
    load.wait_for_acks_in_queues(&QUEUES, 200);
    let unmounted = dir.path().join("unmounted");
    fs::rename(&extra, &unmounted).unwrap();
    fs::create_dir(&extra).unwrap();
    for queue in load.queues_on(1) {
        eventually("its producer is refused", || producers.has_ended(queue));
    }
    load.wait_for_acks_in_queues(&load.queues_on(0), 200);
    cluster.run(async |client| {
        let producer = client.producer("payers").build().await.unwrap();
        for _ in 0..20 {
            let _ = producer.send(Message::new("payments", "one")).await.unwrap();
        }
    });
    cluster.stop_broker(0);
    producers.join();
    let text = startup_error(&cluster.options[0]);
    assert!(text.contains("shard 1 is in") && text.contains("Mount its disk"), "{text}");
    assert_eq!(fs::read_dir(&extra).unwrap().count(), 0);
    let data = &cluster.options[0].data_dir;
    let backup = dir.path().join("backup");
    let output =
        ringmq(&cluster.namesrv(), &format!("log copy {} {}", data.display(), backup.display()));
    assert!(output.stderr.contains("would lack its messages") && !backup.exists(), "{output:?}");
    fs::create_dir(extra.join("shard-0001")).unwrap();
    assert!(startup_error(&cluster.options[0]).contains("shard 1 has lost its log"));
    let output =
        ringmq(&cluster.namesrv(), &format!("log copy {} {}", data.display(), backup.display()));
    assert!(output.stderr.contains("would lack its messages"), "{output:?}");
    fs::remove_dir_all(&extra).unwrap();
    fs::rename(&unmounted, &extra).unwrap();
    // A lost first disk is not mistaken for an empty one either.
    let empty = BrokerOptions { data_dir: dir.path().join("empty"), ..cluster.options[0].clone() };
    let text = startup_error(&empty);
    assert!(
        text.contains("is a shard, but") && !empty.data_dir.join("ringmq.toml").exists(),
        "{text}"
    );
    cluster.restart(0);
    load.verify_all(cluster.broker().address());
    cluster.shut_down();
}

#[test]
fn a_send_in_flight_when_its_disk_fails_has_an_unknown_outcome() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, _, extra) = start_with_two_disks(dir.path());
    let unmounted = dir.path().join("unmounted");
    let outcomes = cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("payments").queues(4)).await.unwrap();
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
    cluster.stop_broker(0);
    fs::rename(&unmounted, &extra).unwrap();
    cluster.restart(0);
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
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, load, extra) = start_with_two_disks(dir.path());
    let data = extra.with_file_name("data");
    let third = extra.with_file_name("third");
    let output = move_shard(&cluster, 1, &third);
    assert!(output.code == Some(1) && output.stderr.contains("stop the broker"), "{output:?}");
    for (shard, to) in [(1, &third), (0, &extra), (1, &data), (1, &data), (0, &data)] {
        send_and_kill(&mut cluster, &load);
        eventually("the shard moves", || move_shard(&cluster, shard, to).code == Some(0));
        let name = format!("shard-000{shard}");
        assert_eq!(data.join(&name).canonicalize().unwrap(), to.join(&name));
        cluster.restart(0);
        load.verify_all(cluster.broker().address());
    }
    assert!([&extra, &third].iter().all(|vacated| fs::read_dir(vacated).unwrap().count() == 0));
    cluster.shut_down();
}

#[test]
fn an_invalid_shard_move_changes_nothing() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, load, extra) = start_with_two_disks(dir.path());
    cluster.stop_broker(0);
    let data = extra.with_file_name("data");
    let other = extra.with_file_name("other");
    fs::create_dir_all(other.join("shard-0001")).unwrap();
    for (shard, to, reason) in [
        (2, extra.clone(), "has no shard 2"),
        (1, other.clone(), "exists, but this shard is in"),
        (1, data.join("inside"), "a part of a data directory"),
        (1, extra.join("shard-0001"), "a part of a data directory"),
        (1, other.join("not/mounted"), "in no existing directory"),
    ] {
        let output = move_shard(&cluster, shard, &to);
        assert!(output.code != Some(0) && output.stderr.contains(reason), "{output:?}");
    }
    assert_eq!(fs::read_link(data.join("shard-0001")).unwrap(), extra.join("shard-0001"));
    cluster.start(0);
    load.verify_all(cluster.broker().address());
    cluster.shut_down();
}

#[test]
fn a_backup_has_all_shards_and_a_copy_with_links_does_not_start_beside_the_original() {
    let dir = tempfile::tempdir().unwrap();
    let (mut cluster, load, _) = start_with_two_disks(dir.path());
    send_and_kill(&mut cluster, &load);
    cluster.restart(0);
    let [data, backup, copy] = ["data", "backup", "copy"].map(|name| dir.path().join(name));
    let output =
        ringmq(&cluster.namesrv(), &format!("log copy {} {}", data.display(), backup.display()));
    assert_eq!(output.code, Some(0), "{output:?}");
    let copied = std::process::Command::new("cp").arg("-a").args([&data, &copy]).status();
    assert!(copied.unwrap().success());
    let text = startup_error(&BrokerOptions { data_dir: copy, ..cluster.options[0].clone() });
    assert!(text.contains("shard-0001 is in use by another broker"), "{text}");
    cluster.stop_broker(0);
    cluster.options[0].data_dir = backup;
    cluster.start(0);
    load.verify_all(cluster.broker().address());
    assert!(cluster.broker().log().contains("extra/shard-0001 is not used"));
    cluster.shut_down();
}
