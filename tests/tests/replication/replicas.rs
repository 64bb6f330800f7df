//! A set of two brokers: what is acknowledged survives its master.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Message, Record, TopicSpec};
use ringmq_tests::server::{BrokerOptions, PATIENCE, binary};
use ringmq_tests::site::{Site, read_topic};
use ringmq_tests::wait::{eventually, eventually_ok, until_ok};
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub(crate) const SET: &str = "broker-a";
pub(crate) const TOPIC: &str = "orders";

/// A master in this role, and its slave.
pub(crate) fn replica_set(folder: &Path, role: &str) -> Site {
    replica_set_with(folder, role, |options| options)
}

pub(crate) fn replica_set_with(
    folder: &Path,
    role: &str,
    change: impl Fn(BrokerOptions) -> BrokerOptions,
) -> Site {
    let mut set = Site::empty(folder, &["names"]);
    for (id, role) in [("0", role), ("1", "slave")] {
        let options = BrokerOptions { data_dir: folder.join(id), ..set.broker_options(SET, &[]) };
        let options = change(options)
            .with("--role", role)
            .with("--broker-id", id)
            .with("--segment-bytes", "1 MiB")
            .with("--scrub-rate", "200 MiB")
            .with("--unit-bytes", "256 KiB")
            // A slave that had no CPU for this long is promoted by force only.
            .with("--replica-silence", "10 s");
        set.add_broker(options);
    }
    set.keeping_ports()
}

/// Waits until the master counts its slave as a member of the set, on all shards.
pub(crate) async fn in_sync(client: &Client) {
    until_ok("the slave catches up", async || {
        let shards = client.admin().shards(SET).await.unwrap_or_default();
        let is_whole = |shard: &ringmq::ShardStatus| {
            shard.slaves.iter().any(|slave| slave.is_in_sync && slave.lacks == 0)
        };
        if !shards.is_empty() && shards.iter().all(is_whole) {
            Ok(())
        } else {
            Err(format!("{shards:?}"))
        }
    })
    .await;
}

/// Exit code and output of `ringmq log`.
fn log(set: &Site, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    command.args(["--namesrv", &set.namesrv(), "log"]).args(arguments);
    let output = command.output().unwrap();
    let text = [output.stdout, output.stderr].concat();
    (output.status.code(), String::from_utf8_lossy(&text).into_owned())
}

fn directory(set: &Site, number: usize) -> &str {
    set.options[number].data_dir.to_str().unwrap()
}

/// Ends both brokers. Their logs are equal.
pub(crate) fn end_with_equal_logs(set: Site) {
    eventually_ok("the logs are equal", || {
        match log(&set, &["diff", directory(&set, 0), directory(&set, 1)]) {
            (Some(0), _) => Ok(()),
            (_, text) => Err(text),
        }
    });
    set.end();
}

pub(crate) fn number(record: &Record) -> u64 {
    std::str::from_utf8(record.body()).unwrap().parse().unwrap()
}

/// Sends numbers, and keeps those that were acknowledged. With one copy only, a send is an error.
async fn produce(client: Client, stops: Arc<AtomicBool>, kept: Arc<Mutex<BTreeSet<u64>>>) {
    static NEXT: AtomicU64 = AtomicU64::new(0);
    let producer = client.producer("p").build().await.unwrap();
    while !stops.load(Ordering::Relaxed) {
        let mut sent = Vec::new();
        for _ in 0..20 {
            let number = NEXT.fetch_add(1, Ordering::Relaxed);
            if let Ok(delivery) = producer.enqueue(Message::new(TOPIC, number.to_string())).await {
                sent.push((number, delivery));
            }
        }
        for (number, delivery) in sent {
            if delivery.await.is_ok() {
                kept.lock().unwrap().insert(number);
            }
        }
    }
    producer.close(PATIENCE).await.unwrap();
}

/// promise: ack-is-durable
#[test]
fn what_two_brokers_have_survives_the_loss_of_each_master() {
    let rounds = ringmq_tests::rounds("RINGMQ_PROMOTIONS", 3, 50);
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    let (stops, kept) = (Arc::new(AtomicBool::new(false)), Arc::default());
    let (client, producing) = set.runtime().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(4)).await.unwrap();
        in_sync(&client).await;
        let producing = produce(client.clone(), stops.clone(), Arc::clone(&kept));
        (client, set.runtime().spawn(producing))
    });
    for round in 0..rounds {
        let (master, slave) = (round as usize % 2, (round as usize + 1) % 2);
        let before = kept.lock().unwrap().len();
        eventually_ok("messages are sent", || match kept.lock().unwrap().len() {
            now if now >= before + 200 => Ok(()),
            now => Err(format!("{now} after {before}")),
        });
        eventually("the slave may be promoted", || {
            let metric = |name| set.running(slave).metric(name);
            metric("ringmq_replica_follows") == 2.0 && metric("ringmq_replica_in_doubt") == 0.0
        });
        set.kill(master);
        set.runtime().block_on(async {
            client.admin().promote(SET, Some(slave as u32), false).await.unwrap();
        });
        set.start(master);
        set.runtime().block_on(in_sync(&client));
    }
    stops.store(true, Ordering::Relaxed);
    set.runtime().block_on(async {
        producing.await.unwrap();
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        let found: BTreeSet<u64> = found.map(|record| number(&record)).collect();
        let kept: BTreeSet<u64> = kept.lock().unwrap().clone();
        let lost: Vec<_> = kept.difference(&found).take(10).collect();
        assert!(lost.is_empty(), "{lost:?} of {} are lost", kept.len());
        ringmq_tests::say(format_args!(
            "promotions: {rounds} masters killed, {} messages acknowledged, 0 lost",
            kept.len()
        ));
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}

#[test]
fn a_master_is_demoted_and_its_slave_leads_without_a_loss() {
    let folder = tempfile::tempdir().unwrap();
    let set = replica_set(folder.path(), "async_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        client.admin().create_topic(TopicSpec::new(TOPIC).queues(2)).await.unwrap();
        in_sync(&client).await;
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
        let found: BTreeSet<u64> = found.map(|record| self::number(&record)).collect();
        assert_eq!(found, (0..300).collect());
        in_sync(&client).await;
        producer.close(PATIENCE).await.unwrap();
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}

/// Large messages, so that the first segment of one shard is full.
const LARGE: u64 = 40;

async fn send_large(client: &Client) {
    client.admin().create_topic(TopicSpec::new(TOPIC).queues(1)).await.unwrap();
    in_sync(client).await;
    let plain = client.producer("p").compression(ringmq::Compression::None);
    let producer = plain.build().await.unwrap();
    for number in 0..LARGE {
        let body = format!("{number:0>60000}");
        let _ = producer.send(Message::new(TOPIC, body)).await.unwrap();
    }
    in_sync(client).await;
    producer.close(PATIENCE).await.unwrap();
}

/// Damages the first segment of the shard that has the messages.
fn damage(data_dir: &Path) {
    let first = |shard: &str| data_dir.join(shard).join(format!("{:020}.log", 0));
    let damaged = ["shard-0000", "shard-0001"].map(first).into_iter().find(|path| {
        // The shard with the messages has more than one segment.
        let files = std::fs::read_dir(path.parent().unwrap()).unwrap().flatten();
        files.filter(|file| file.path().extension().is_some_and(|end| end == "log")).count() > 2
    });
    let file = std::fs::File::options().write(true).open(damaged.unwrap()).unwrap();
    file.write_all_at(&[7; 30_000], 300_000).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn a_damaged_log_is_repaired_from_the_other_broker() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    set.runtime().block_on(async {
        let client = set.connect().await;
        send_large(&client).await;
        client.shutdown(PATIENCE).await.unwrap();
    });
    set.stop(0);
    damage(&set.options[0].data_dir);
    let (code, text) = log(&set, &["verify", directory(&set, 0)]);
    assert!(code == Some(1) && text.contains("corrupt range"), "{text}");
    let other = set.running(1).address().to_string();
    let (code, text) = log(&set, &["repair", directory(&set, 0), "--from", &other]);
    assert!(code == Some(0) && text.contains("repaired"), "{text}");
    let (code, text) = log(&set, &["verify", directory(&set, 0)]);
    assert_eq!(code, Some(0), "{text}");
    set.start(0);
    set.runtime().block_on(async {
        let client = set.connect().await;
        in_sync(&client).await;
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        assert!(found.map(|record| number(&record)).eq(0..LARGE));
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}

#[test]
fn brokers_find_damage_and_repair_it_while_they_run() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "sync_master");
    let client = set.runtime().block_on(async {
        let client = set.connect().await;
        send_large(&client).await;
        client
    });
    let repaired = |set: &Site, number: usize| {
        eventually_ok("the damage is repaired", || {
            let broker = set.running(number);
            let bytes = broker.metric("ringmq_repaired_bytes_total");
            match broker.metric("ringmq_unrepaired_bytes") {
                0.0 if bytes >= 30_000.0 => Ok(()),
                left => Err(format!("{bytes} bytes repaired, {left} left")),
            }
        });
        let (code, text) = log(set, &["verify", directory(set, number)]);
        assert_eq!(code, Some(0), "{text}");
    };
    for number in [0, 1] {
        damage(&set.options[number].data_dir);
        repaired(&set, number);
    }
    // The same with a broker that was stopped meanwhile.
    set.stop(0);
    damage(&set.options[0].data_dir);
    set.start(0);
    repaired(&set, 0);
    set.runtime().block_on(async {
        in_sync(&client).await;
        let found = read_topic(&client, TOPIC).await.into_values().flatten();
        assert!(found.map(|record| self::number(&record)).eq(0..LARGE));
        let shards = client.admin().shards(SET).await.unwrap();
        assert!(shards.iter().all(|s| (s.damaged_bytes, s.damaged_messages) == (0, 0)));
        client.shutdown(PATIENCE).await.unwrap();
    });
    end_with_equal_logs(set);
}

#[test]
fn doctor_names_a_slave_that_runs_and_does_not_replicate() {
    let folder = tempfile::tempdir().unwrap();
    let mut set = replica_set(folder.path(), "async_master");
    set.run(async |client| in_sync(&client).await);
    let mut doctor = Command::new(binary("ringmq"));
    doctor.args(["--namesrv", &set.namesrv(), "doctor"]);
    let mut findings = || String::from_utf8(doctor.output().unwrap().stdout).unwrap();
    const FOUND: &str = "broker-a (slave 1): it does not replicate";
    assert!(!findings().contains(FOUND));
    set.stop(1);
    // A name server rejects it as surely as a newer master would.
    set.options[1].more.push(format!("--master={}", set.addresses[0]));
    set.restart(1);
    eventually("the slave is named", || findings().contains(FOUND));
}
