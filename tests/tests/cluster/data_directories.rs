//! A broker's name is known by its log: a start with another data directory does not go unnoticed.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)] // A panic fails the test.

use ringmq::{MessageType, TopicSpec};
use ringmq_test_kit::{Cluster, TestServer, eventually, eventually_ok};

/// Stops a broker, and exchanges its data directory with a spare one, which is missing at first.
pub(super) fn exchange_directory(broker: &TestServer) {
    broker.stop();
    let own = broker.directory();
    let (spare, moving) = (own.with_extension("spare"), own.with_extension("moving"));
    std::fs::rename(&own, &moving).unwrap();
    if spare.exists() {
        std::fs::rename(&spare, own).unwrap();
    }
    std::fs::rename(&moving, &spare).unwrap();
}

/// Restarts a broker as after an upgrade that is not finalized. Older releases wrote no format.
pub(super) fn restart_unfinalized(broker: &TestServer, format_max: Option<u32>) {
    broker.stop();
    let file = broker.directory().join("format-max");
    match format_max {
        Some(format) => std::fs::write(file, format!("{format}\n")).unwrap(),
        None => std::fs::remove_file(file).unwrap(),
    }
    broker.start();
}

fn wait_until_stored(broker: &TestServer, name: &str) {
    eventually("the broker has stored the name's log", || {
        let text = std::fs::read_to_string(broker.directory().join("peers.logs"));
        text.is_ok_and(|text| text.lines().any(|line| line.starts_with(&format!("{name} "))))
    });
}

/// Waits until `doctor` fails with this text.
fn wait_for_doctor(cluster: &Cluster, text: &str) -> String {
    let doctor = cluster.cli("doctor -o json");
    doctor.eventually(|output| output.code != Some(0) && output.stdout.contains(text)).stdout
}

fn wait_for_writable(cluster: &Cluster, topic: &str, expected: &[&str]) {
    eventually_ok("the route is as expected", || {
        let route = cluster.block_on(cluster.client().admin().route(topic));
        let brokers = route.map_err(|error| error.to_string())?.brokers;
        let writable = brokers.iter().filter(|it| it.permission & 2 != 0).map(|it| &*it.broker);
        let is_expected = brokers.len() == 2 && writable.eq(expected.iter().copied());
        if is_expected { Ok(()) } else { Err(format!("{brokers:?}")) }
    });
}

/// promise: known-log
#[test]
fn a_broker_with_an_empty_directory_gets_only_what_no_other_can_take_and_is_reported() {
    let fifo = TopicSpec::new("fifo").queues(4).message_type(MessageType::Fifo);
    let cluster =
        Cluster::builder().brokers(&["a", "b"]).topic("plain", 4).topic_with(fifo).start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    let before = cluster.send_numbered("fifo", 100);
    wait_until_stored(a, "b");
    exchange_directory(b);
    // Only the other broker remembers.
    cluster.restart_name_servers();
    b.start();
    wait_for_doctor(&cluster, "different data directory");
    wait_for_writable(&cluster, "plain", &["a"]);
    wait_for_writable(&cluster, "fifo", &["a", "b"]);
    let plain = cluster.send_numbered("plain", 100);
    cluster.send_numbered("fifo", 100);
    cluster.cli("cluster forget b").fails_with(1, "--force");
    cluster
        .cli("cluster retire b --yes --force --accept-loss")
        .fails_with(1, "different data directory");

    exchange_directory(b);
    b.start();
    let report = wait_for_doctor(&cluster, "has run with another one meanwhile");
    assert!(!report.contains("came back without"), "{report}");
    wait_for_writable(&cluster, "plain", &["a", "b"]);
    cluster.assert_stored(&before);
    cluster.assert_stored(&plain);
    cluster.cli("cluster forget b --force").succeeds();
    cluster.cli("cluster status").eventually_succeeds();
}

#[test]
fn a_peer_has_stored_an_empty_directory_before_that_gets_a_message() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("plain", 4).start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    wait_until_stored(a, "b");
    let stored = || std::fs::read_to_string(a.directory().join("peers.logs")).unwrap();
    let before = stored();
    exchange_directory(b);
    b.start();
    wait_for_writable(&cluster, "plain", &["a"]);
    a.kill();
    assert_ne!(stored(), before);

    exchange_directory(b);
    cluster.restart_name_servers();
    a.spawn();
    b.spawn();
    wait_for_doctor(&cluster, "has run with another one meanwhile");
}

#[test]
fn a_confirmed_or_forgotten_name_takes_an_empty_directory() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("plain", 4).start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    wait_until_stored(a, "b");
    exchange_directory(b);
    b.start();
    wait_for_writable(&cluster, "plain", &["a"]);
    cluster.cli("cluster forget b --force").succeeds();
    wait_for_writable(&cluster, "plain", &["a", "b"]);
    cluster.cli("cluster status").eventually_succeeds();

    b.stop();
    std::fs::remove_dir_all(b.directory()).unwrap();
    cluster.cli("cluster forget b").eventually_succeeds();
    b.start();
    wait_for_writable(&cluster, "plain", &["a", "b"]);
    cluster.cli("cluster status").eventually_succeeds();
}

#[test]
fn an_async_master_that_starts_empty_before_its_slave_is_reported() {
    let cluster = Cluster::builder().replica_set("a", 2).topic("plain", 1).start();
    let [master, slave] = cluster.replicas("a") else { panic!("there are two replicas") };
    let sent = cluster.send_numbered("plain", 100);
    wait_until_stored(slave, "a");
    exchange_directory(master);
    slave.stop();
    cluster.restart_name_servers();
    master.start();
    cluster.master("a");
    slave.spawn();
    wait_for_doctor(&cluster, "different data directory");

    master.stop();
    cluster.cli("cluster promote a --number 1 --force").eventually_succeeds();
    cluster.assert_stored(&sent);
    wait_for_doctor(&cluster, "has run with another one meanwhile");
}

#[test]
fn a_broker_that_may_not_create_its_data_directory_starts_only_with_one() {
    let root = tempfile::tempdir().unwrap();
    let broker = TestServer::broker("a", &root.path().join("data"));
    broker.set_flag("--create-data-dir", false);
    let error = broker.try_start().unwrap_err();
    assert!(error.contains("`create_data_dir` is false"), "{error}");
    assert!(!broker.directory().exists());
    broker.remove_flag("--create-data-dir");
    broker.start();
    broker.set_flag("--create-data-dir", false);
    broker.stop_and_restart();
    broker.stop();
}
