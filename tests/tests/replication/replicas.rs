//! A replica set of two brokers: acknowledged messages survive the loss of the master.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Message, Record, TopicSpec};
use ringmq_tests::server::{BrokerOptions, WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::{TestCluster, read_topic};
use ringmq_tests::wait::{eventually, eventually_ok, until_ok};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub(crate) const SET: &str = "broker-a";
pub(crate) const TOPIC: &str = "orders";

/// Starts a master in this role, and its slave.
pub(crate) fn start_replica_set(dir: &Path, role: &str) -> TestCluster {
    start_replica_set_with(dir, role, |options| options)
}

pub(crate) fn start_replica_set_with(
    dir: &Path,
    role: &str,
    customize: impl Fn(BrokerOptions) -> BrokerOptions,
) -> TestCluster {
    let mut set = TestCluster::without_brokers(dir, &["names"]);
    for (id, role) in [("0", role), ("1", "slave")] {
        let options = BrokerOptions { data_dir: dir.join(id), ..set.broker_options(SET, &[]) };
        let options = customize(options)
            .with_flag("--role", role)
            .with_flag("--broker-id", id)
            .with_flag("--segment-bytes", "1 MiB")
            .with_flag("--scrub-rate", "200 MiB")
            .with_flag("--unit-bytes", "256 KiB")
            // A slave that was starved of CPU for this long can only be promoted by force.
            .with_flag("--replica-silence", "10 s");
        set.add_broker(options);
    }
    set.with_fixed_ports()
}

/// Waits until the master reports its slave as in sync and fully caught up on all shards.
pub(crate) async fn wait_until_in_sync(client: &Client) {
    until_ok("the slave catches up", async || {
        let shards = client.admin().shards(SET).await.unwrap_or_default();
        let is_caught_up = |shard: &ringmq::ShardStatus| {
            shard.slaves.iter().any(|slave| slave.is_in_sync && slave.lacks == 0)
        };
        if !shards.is_empty() && shards.iter().all(is_caught_up) {
            Ok(())
        } else {
            Err(format!("{shards:?}"))
        }
    })
    .await;
}

/// Exit code and output of `ringmq log`.
fn run_log_command(set: &TestCluster, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &set.namesrv(), "log"]).args(arguments);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn replica_dir(set: &TestCluster, number: usize) -> &str {
    set.options[number].data_dir.to_str().unwrap()
}

/// Waits until the logs of both brokers are equal, then stops the cluster.
pub(crate) fn stop_with_equal_logs(set: TestCluster) {
    eventually_ok("the logs are equal", || {
        match run_log_command(&set, &["diff", replica_dir(&set, 0), replica_dir(&set, 1)]) {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
    set.shut_down();
}

pub(crate) fn body_number(record: &Record) -> u64 {
    std::str::from_utf8(record.body()).unwrap().parse().unwrap()
}

/// Sends numbered messages, and records the acknowledged ones. A send that reaches only one replica
/// fails.
async fn produce_until_stopped(
    client: Client,
    should_stop: Arc<AtomicBool>,
    acknowledged: Arc<Mutex<BTreeSet<u64>>>,
) {
    static NEXT_NUMBER: AtomicU64 = AtomicU64::new(0);
    let producer = client.producer("p").build().await.unwrap();
    while !should_stop.load(Ordering::Relaxed) {
        let mut sent = Vec::new();
        for _ in 0..20 {
            let number = NEXT_NUMBER.fetch_add(1, Ordering::Relaxed);
            if let Ok(delivery) = producer.enqueue(Message::new(TOPIC, number.to_string())).await {
                sent.push((number, delivery));
            }
        }
        for (number, delivery) in sent {
            if delivery.await.is_ok() {
                acknowledged.lock().unwrap().insert(number);
            }
        }
    }
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

/// promise: ack-is-durable
#[test]
fn replicated_messages_survive_the_loss_of_each_master() {
    let rounds = ringmq_tests::rounds("RINGMQ_PROMOTIONS", 3, 50);
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    let should_stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::default();
    let (client, producing) = set.runtime().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(4)).await.unwrap();
        wait_until_in_sync(&client).await;
        let producing =
            produce_until_stopped(client.clone(), should_stop.clone(), Arc::clone(&acknowledged));
        (client, set.runtime().spawn(producing))
    });
    for round in 0..rounds {
        let master = round as usize % 2;
        let slave = (round as usize + 1) % 2;
        let before = acknowledged.lock().unwrap().len();
        eventually_ok("messages are sent", || match acknowledged.lock().unwrap().len() {
            now if now >= before + 200 => Ok(()),
            now => Err(format!("{now} after {before}")),
        });
        eventually("the slave may be promoted", || {
            let metric = |name| set.broker_at(slave).metric(name);
            metric("ringmq_replica_follows") == 2.0 && metric("ringmq_replica_in_doubt") == 0.0
        });
        set.kill_broker(master);
        set.runtime().block_on(async {
            client.admin().promote(SET, Some(slave as u32), false).await.unwrap();
        });
        set.start(master);
        set.runtime().block_on(wait_until_in_sync(&client));
    }
    should_stop.store(true, Ordering::Relaxed);
    set.runtime().block_on(async {
        producing.await.unwrap();
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        let found: BTreeSet<u64> = found.map(|record| body_number(&record)).collect();
        let acknowledged: BTreeSet<u64> = acknowledged.lock().unwrap().clone();
        let lost: Vec<_> = acknowledged.difference(&found).take(10).collect();
        assert!(lost.is_empty(), "{lost:?} of {} are lost", acknowledged.len());
        ringmq_tests::print_uncaptured(format_args!(
            "promotions: {rounds} masters killed, {} messages acknowledged, 0 lost",
            acknowledged.len()
        ));
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

#[test]
fn a_master_is_demoted_and_its_slave_promoted_without_loss() {
    let dir = tempfile::tempdir().unwrap();
    let set = start_replica_set(dir.path(), "async_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(2)).await.unwrap();
        wait_until_in_sync(&client).await;
        let producer = client.producer("p").build().await.unwrap();
        let error = client.admin().promote(SET, None, false).await.unwrap_err();
        assert!(error.to_string().contains("demote it first"), "{error}");
        for number in 0..300 {
            let _ = producer.send(Message::new(TOPIC, number.to_string())).await.unwrap();
            if number == 100 {
                client.admin().demote(SET).await.unwrap();
                client.admin().promote(SET, Some(1), false).await.unwrap();
            }
        }
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        let found: BTreeSet<u64> = found.map(|record| self::body_number(&record)).collect();
        assert_eq!(found, (0..300).collect());
        wait_until_in_sync(&client).await;
        producer.close(WAIT_TIMEOUT).await.unwrap();
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

/// Enough large messages to fill the first segment of one shard.
const LARGE_MESSAGES: u64 = 40;

async fn send_large(client: &Client) {
    client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await.unwrap();
    wait_until_in_sync(client).await;
    let plain = client.producer("p").compression(ringmq::Compression::None);
    let producer = plain.build().await.unwrap();
    for number in 0..LARGE_MESSAGES {
        let body = format!("{number:0>60000}");
        let _ = producer.send(Message::new(TOPIC, body)).await.unwrap();
    }
    wait_until_in_sync(client).await;
    producer.close(WAIT_TIMEOUT).await.unwrap();
}

/// Corrupts the first segment of the shard that has the messages.
fn corrupt_first_segment(data_dir: &Path) {
    let first = |shard: &str| data_dir.join(shard).join(format!("{:020}.log", 0));
    let segment = ["shard-0000", "shard-0001"].map(first).into_iter().find(|path| {
        // The shard with the messages has more than one segment.
        let files = std::fs::read_dir(path.parent().unwrap()).unwrap().flatten();
        files
            .filter(|file| file.path().extension().is_some_and(|extension| extension == "log"))
            .count()
            > 2
    });
    let file = std::fs::File::options().write(true).open(segment.unwrap()).unwrap();
    file.write_all_at(&[7; 30_000], 300_000).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn a_corrupt_log_is_repaired_from_the_other_broker() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        send_large(&client).await;
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    set.stop_broker(0);
    corrupt_first_segment(&set.options[0].data_dir);
    let (code, text) = run_log_command(&set, &["verify", replica_dir(&set, 0)]);
    assert!(code == Some(1) && text.contains("corrupt range"), "{text}");
    let other = set.broker_at(1).address().to_string();
    let (code, text) = run_log_command(&set, &["repair", replica_dir(&set, 0), "--from", &other]);
    assert!(code == Some(0) && text.contains("repaired"), "{text}");
    let (code, text) = run_log_command(&set, &["verify", replica_dir(&set, 0)]);
    assert_eq!(code, Some(0), "{text}");
    set.start(0);
    set.runtime().block_on(async {
        let client = set.connect().await;
        wait_until_in_sync(&client).await;
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        assert!(found.map(|record| body_number(&record)).eq(0..LARGE_MESSAGES));
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

#[test]
fn brokers_find_corruption_and_repair_it_while_they_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "sync_master");
    let client = set.runtime().block_on(async {
        let client = set.connect().await;
        send_large(&client).await;
        client
    });
    let wait_for_repair = |set: &TestCluster, number: usize| {
        eventually_ok("the corruption is repaired", || {
            let broker = set.broker_at(number);
            let bytes = broker.metric("ringmq_repaired_bytes_total");
            match broker.metric("ringmq_unrepaired_bytes") {
                0.0 if bytes >= 30_000.0 => Ok(()),
                left => Err(format!("{bytes} bytes repaired, {left} left")),
            }
        });
        let (code, text) = run_log_command(set, &["verify", replica_dir(set, number)]);
        assert_eq!(code, Some(0), "{text}");
    };
    for number in [0, 1] {
        corrupt_first_segment(&set.options[number].data_dir);
        wait_for_repair(&set, number);
    }
    // Corruption that occurs while a broker is stopped is repaired too.
    set.stop_broker(0);
    corrupt_first_segment(&set.options[0].data_dir);
    set.start(0);
    wait_for_repair(&set, 0);
    set.runtime().block_on(async {
        wait_until_in_sync(&client).await;
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        assert!(found.map(|record| self::body_number(&record)).eq(0..LARGE_MESSAGES));
        let shards = client.admin().shards(SET).await.unwrap();
        assert!(shards.iter().all(|s| (s.damaged_bytes, s.damaged_messages) == (0, 0)));
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

#[test]
fn doctor_names_a_slave_that_runs_and_does_not_replicate() {
    let dir = tempfile::tempdir().unwrap();
    let mut set = start_replica_set(dir.path(), "async_master");
    set.run(async |client| wait_until_in_sync(&client).await);
    let mut doctor = Command::new(binary("ringmq"));
    doctor.args(["--namesrv", &set.namesrv(), "doctor"]);
    let mut findings = || String::from_utf8(doctor.output().unwrap().stdout).unwrap();
    const FINDING: &str = "broker-a (slave 1): it does not replicate";
    assert!(!findings().contains(FINDING));
    set.stop_broker(1);
    // Points the slave at a name server, which rejects it just as a newer master would.
    set.options[1].flags.push(format!("--master={}", set.namesrv_addresses[0]));
    set.restart(1);
    eventually("the slave is named", || findings().contains(FINDING));
}
