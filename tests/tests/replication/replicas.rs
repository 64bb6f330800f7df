//! A replica set of two brokers: acknowledged messages survive the loss of the master.

use ringmq::{Client, Compression, Message};
use ringmq_test_kit::messages::{body_number, read_topic};
use ringmq_test_kit::numbered::check_none_lost;
use ringmq_test_kit::{
    Cluster, ClusterBuilder, TestServer, WAIT_TIMEOUT, assert_contains, eventually, eventually_ok,
    files_in,
};
use ringmq_test_support::extent::scaled;
use std::collections::BTreeSet;
use std::os::unix::fs::FileExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};

pub(crate) const SET: &str = "broker-a";
pub(super) const TOPIC: &str = "orders";

/// A master and its slave, which both have this role.
pub(crate) fn master_and_slave(role: &str) -> ClusterBuilder {
    let builder = Cluster::builder().replica_set(SET, 2).broker_flags(&["--role", role]);
    // A slave that was starved of CPU for `replica_silence` can only be promoted by force.
    builder.small_segments().broker_flags(&["--scrub-rate=200 MiB", "--replica-silence=10 s"])
}

/// Waits until the logs of both brokers are equal, then stops the cluster.
pub(super) fn stop_with_equal_logs(set: Cluster) {
    set.wait_for_equal_logs(SET);
    set.shut_down();
}

/// The numbers in the topic, queue by queue.
pub(super) async fn stored_numbers(client: &Client) -> Vec<u64> {
    read_topic(client, TOPIC).await.values().flatten().map(body_number).collect()
}

/// Asserts that the master knows of no corruption.
pub(super) async fn assert_no_corruption(client: &Client) {
    let shards = client.admin().shards(SET).await.unwrap();
    assert!(shards.iter().all(|s| (s.damaged_bytes, s.damaged_messages) == (0, 0)));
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
    let rounds = scaled(3);
    let set = master_and_slave("sync_master").topic(TOPIC, 4).start();
    let should_stop = Arc::new(AtomicBool::new(false));
    let acknowledged = Arc::default();
    set.run(async |client| {
        let producing =
            produce_until_stopped(client.clone(), should_stop.clone(), Arc::clone(&acknowledged));
        let producing = set.runtime().spawn(producing);
        for round in 0..rounds as usize {
            let [master, slave] = [round, round + 1].map(|it| &set.replicas(SET)[it % 2]);
            let before = acknowledged.lock().unwrap().len();
            eventually_ok("messages are sent", || match acknowledged.lock().unwrap().len() {
                now if now >= before + 200 => Ok(()),
                now => Err(format!("{now} after {before}")),
            });
            eventually("the slave may be promoted", || {
                slave.metric("ringmq_replica_follows") == 2.0
                    && slave.metric("ringmq_replica_in_doubt") == 0.0
            });
            master.kill();
            client.admin().promote(SET, Some((round as u32 + 1) % 2), false).await.unwrap();
            master.start();
            set.wait_until_in_sync(SET);
        }
        should_stop.store(true, Ordering::Relaxed);
        producing.await.unwrap();
        let found = BTreeSet::from_iter(stored_numbers(&client).await);
        let acknowledged = acknowledged.lock().unwrap();
        assert_eq!(check_none_lost(acknowledged.iter(), |it| found.contains(it)), Ok(()));
        ringmq_tests::print_uncaptured(format_args!(
            "promotions: {rounds} masters killed, {} messages acknowledged, 0 lost",
            acknowledged.len()
        ));
    });
    stop_with_equal_logs(set);
}

#[test]
fn a_master_is_demoted_and_its_slave_promoted_without_loss() {
    let set = master_and_slave("async_master").topic(TOPIC, 2).start();
    set.run(async |client| {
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
        assert_eq!(BTreeSet::from_iter(stored_numbers(&client).await), (0..300).collect());
        set.wait_until_in_sync(SET);
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
    stop_with_equal_logs(set);
}

/// Enough large messages to fill the first segment of one shard.
const LARGE_MESSAGES: u64 = 40;

fn start_with_large_messages() -> Cluster {
    let set = master_and_slave("sync_master").topic(TOPIC, 1).start();
    set.run(async |client| {
        let producer = client.producer("p").compression(Compression::None).build().await.unwrap();
        for number in 0..LARGE_MESSAGES {
            let _ = producer.send(Message::new(TOPIC, format!("{number:0>60000}"))).await.unwrap();
        }
        producer.close(WAIT_TIMEOUT).await.unwrap();
    });
    set.wait_until_in_sync(SET);
    set
}

/// Corrupts the first segment of the shard that has the messages.
fn corrupt_first_segment(data_dir: &Path) {
    let first = |shard: &str| data_dir.join(shard).join(format!("{:020}.log", 0));
    let segment = ["shard-0000", "shard-0001"].map(first).into_iter().find(|path| {
        // The shard with the messages has more than one segment.
        files_in(path.parent().unwrap(), ".log").len() > 2
    });
    let file = std::fs::File::options().write(true).open(segment.unwrap()).unwrap();
    file.write_all_at(&[7; 30_000], 300_000).unwrap();
    file.sync_all().unwrap();
}

#[test]
fn a_corrupt_log_is_repaired_from_the_other_broker() {
    let set = start_with_large_messages();
    let [master, slave] = set.replicas(SET) else { panic!("there are two replicas") };
    master.stop();
    corrupt_first_segment(&master.directory());
    let verify = set.cli("log verify").arg(master.directory());
    assert_contains(verify.exits_with(1).text(), &["corrupt range"]);
    let repair = set.cli(&format!("log repair --from {}", slave.address()));
    assert_contains(repair.arg(master.directory()).exits_with(0).text(), &["repaired"]);
    verify.succeeds();
    master.start();
    set.wait_until_in_sync(SET);
    set.run(async |client| {
        assert_eq!(stored_numbers(&client).await, Vec::from_iter(0..LARGE_MESSAGES));
    });
    stop_with_equal_logs(set);
}

#[test]
fn brokers_find_corruption_and_repair_it_while_they_run() {
    let set = start_with_large_messages();
    let wait_for_repair = |broker: &TestServer| {
        eventually_ok("the corruption is repaired", || {
            let bytes = broker.metric("ringmq_repaired_bytes_total");
            match broker.metric("ringmq_unrepaired_bytes") {
                0.0 if bytes >= 30_000.0 => Ok(()),
                left => Err(format!("{bytes} bytes repaired, {left} left")),
            }
        });
        set.cli("log verify").arg(broker.directory()).succeeds();
    };
    for broker in set.replicas(SET) {
        corrupt_first_segment(&broker.directory());
        wait_for_repair(broker);
    }
    // Corruption that occurs while a broker is stopped is repaired too.
    let master = set.broker(SET);
    master.stop();
    corrupt_first_segment(&master.directory());
    master.start();
    wait_for_repair(master);
    set.wait_until_in_sync(SET);
    set.run(async |client| {
        assert_eq!(stored_numbers(&client).await, Vec::from_iter(0..LARGE_MESSAGES));
        assert_no_corruption(&client).await;
    });
    stop_with_equal_logs(set);
}

#[test]
fn doctor_names_a_slave_that_runs_and_does_not_replicate() {
    const FINDING: &str = "broker-a (slave 1): it does not replicate";
    let set = master_and_slave("async_master").start();
    assert!(!set.cli("doctor").output().stdout.contains(FINDING));
    let slave = &set.replicas(SET)[1];
    // Points the slave at a name server, which rejects it just as a newer master would.
    slave.set_flag("--master", set.namesrv());
    slave.stop_and_restart();
    set.cli("doctor").eventually_prints(FINDING);
}
