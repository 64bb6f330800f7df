//! A broker's name is known by its log: with another data directory, the broker serves nothing.
#![cfg(target_os = "linux")]

use ringmq::{Message, MessageType, TopicSpec};
use ringmq_test_kit::messages::{send_bodies, stored_bodies};
use ringmq_test_kit::{CliCommand, Cluster, TestServer, eventually, eventually_ok};
use std::time::Duration;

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

/// Starts a stopped broker whose directory the cluster does not know, and confirms that directory.
pub(super) fn start_and_confirm(cluster: &Cluster, name: &str) {
    start_unconfirmed(cluster.broker(name));
    cluster.cli(&format!("cluster forget {name} --force --yes")).eventually_succeeds();
    cluster.wait_for_registrations();
}

fn start_unconfirmed(broker: &TestServer) {
    broker.start();
    broker.wait_for_output("by a different data directory, so this broker serves nothing");
}

/// Restarts a broker that has no topics yet as after an upgrade that is not finalized.
pub(super) fn restart_unfinalized(broker: &TestServer) {
    broker.stop();
    let file = broker.directory().join("ringmq.toml");
    let identity = std::fs::read_to_string(&file).unwrap();
    std::fs::write(file, identity.replace("format = 11", "format = 7")).unwrap();
    broker.start();
}

fn wait_until_stored(broker: &TestServer, name: &str) {
    eventually("the broker has stored the name's log", || {
        let text = std::fs::read_to_string(broker.directory().join("peers.logs"));
        text.is_ok_and(|text| text.lines().any(|line| line.starts_with(&format!("{name} "))))
    });
}

fn wait_until_name_server_has_stored(cluster: &Cluster, text: &str) {
    eventually("the name server has written its file", || {
        let bytes = std::fs::read(cluster.name_servers()[0].directory().join("cluster")).unwrap();
        String::from_utf8_lossy(&bytes).contains(text)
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
        let is_expected = writable.eq(expected.iter().copied());
        if is_expected { Ok(()) } else { Err(format!("{brokers:?}")) }
    });
}

/// promise: known-log
#[test]
fn a_lone_broker_that_starts_without_its_disk_takes_nothing_although_its_name_server_restarted() {
    let cluster = Cluster::builder().broker("a").topic("orders", 4).start();
    let broker = cluster.broker("a");
    let sent = cluster.send_numbered("orders", 100);
    wait_until_name_server_has_stored(&cluster, "\"a\"");
    exchange_directory(broker);
    cluster.restart_name_servers();
    start_unconfirmed(broker);
    cluster.block_on(async {
        let client = cluster.connect().await;
        client.admin().create_topic(TopicSpec::new("orders")).await.unwrap_err();
        let producer = client.producer("p").timeout(Duration::from_secs(1)).build().await.unwrap();
        producer.send(Message::new("orders", "lost")).await.unwrap_err();
    });
    wait_for_doctor(&cluster, "it has a different data directory than the cluster knows");

    exchange_directory(broker);
    broker.start();
    cluster.wait_for_registrations();
    cluster.assert_stored(&sent);
    cluster.cli("doctor").eventually_succeeds();
}

#[test]
fn other_brokers_remember_a_directory_for_name_servers_that_have_lost_their_files() {
    let fifo = TopicSpec::new("fifo").queues(4).message_type(MessageType::Fifo);
    let cluster =
        Cluster::builder().brokers(&["a", "b"]).topic("plain", 4).topic_with(fifo).start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    let before = cluster.send_numbered("fifo", 100);
    wait_until_stored(a, "b");
    exchange_directory(b);
    cluster.restart_name_servers_without_memory();
    cluster.wait_for_registrations();
    start_unconfirmed(b);
    wait_for_doctor(&cluster, "it has a different data directory than the cluster knows");
    wait_for_writable(&cluster, "plain", &["a"]);
    // Message groups would wait for b.
    drop(cluster.block_on(send_bodies(cluster.client(), "plain", 0..100)));

    exchange_directory(b);
    b.start();
    wait_for_writable(&cluster, "plain", &["a", "b"]);
    cluster.assert_stored(&before);
    assert_eq!(cluster.run(async |client| stored_bodies(&client, "plain").await.len()), 100);
    cluster.cli("doctor").eventually_succeeds();
}

#[test]
fn a_directory_that_ran_while_nobody_knew_the_right_one_is_given_up_and_reported() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("plain", 4).start();
    let (a, b) = (cluster.broker("a"), cluster.broker("b"));
    wait_until_stored(a, "b");
    a.kill();
    exchange_directory(b);
    cluster.restart_name_servers_without_memory();
    b.start();
    cluster.wait_for_registrations();
    a.start();
    b.wait_for_output("by a different data directory, so this broker serves nothing");
    wait_for_writable(&cluster, "plain", &["a"]);

    exchange_directory(b);
    b.start();
    wait_for_doctor(&cluster, "has run with another one meanwhile");
    cluster.cli("cluster forget b").fails_with(1, "--force");
    cluster.cli("cluster forget b --force --yes").succeeds();
    cluster.cli("cluster status").eventually_succeeds();
}

#[test]
fn a_forgotten_name_takes_an_empty_directory() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).topic("plain", 4).start();
    let b = cluster.broker("b");
    exchange_directory(b);
    cluster.restart_name_servers();
    start_and_confirm(&cluster, "b");
    wait_for_writable(&cluster, "plain", &["a", "b"]);
    cluster.cli("cluster status").eventually_succeeds();

    b.stop();
    std::fs::remove_dir_all(b.directory()).unwrap();
    cluster.cli("cluster forget b --yes").eventually_succeeds();
    b.start();
    wait_for_writable(&cluster, "plain", &["a", "b"]);
    cluster.cli("cluster status").eventually_succeeds();
}

#[test]
fn a_broker_learns_from_the_name_servers_that_its_only_peer_was_forgotten() {
    let cluster = Cluster::builder().brokers(&["a", "b"]).start();
    let a = cluster.broker("a");
    let peers = || std::fs::read_to_string(a.directory().join("peers")).ok();
    eventually("it has stored its peer", || peers().as_deref() == Some("b\n"));
    // Its directory is then like that of a backup from before the command.
    a.stop();
    cluster.broker("b").stop();
    eventually_ok("the peer is forgotten", || {
        cluster.block_on(cluster.client().admin().forget_broker("b")).map_err(|it| it.to_string())
    });
    a.start();
    eventually("it waits for nobody", || peers().as_deref() == Some(""));
}

#[test]
fn a_master_that_starts_empty_before_its_slave_begins_no_second_log() {
    let cluster = Cluster::builder().replica_set("a", 2).topic("plain", 1).start();
    let [master, slave] = cluster.replicas("a") else { panic!("there are two replicas") };
    let sent = cluster.send_numbered("plain", 100);
    cluster.wait_until_in_sync("a");
    exchange_directory(master);
    slave.stop();
    cluster.restart_name_servers();
    start_unconfirmed(master);

    slave.start();
    wait_for_doctor(&cluster, "stop it and start its slaves");
    cluster.cli("cluster forget a --force --yes").fails_with(1, "cluster promote a");
    master.stop();
    cluster.cli("cluster promote a --number 1 --force --yes").eventually_succeeds();
    cluster.assert_stored(&sent);
}

#[test]
fn a_name_server_that_was_offline_learns_that_a_broker_is_forgotten() {
    let cluster = Cluster::builder().name_servers(2).brokers(&["a", "b"]).start();
    wait_until_name_server_has_stored(&cluster, "\"b\":{");
    cluster.broker("b").kill();
    cluster.name_servers()[0].kill();
    let reachable = cluster.name_servers()[1].address().to_string();
    CliCommand::new("cluster forget b --yes").namesrv(&reachable).eventually_succeeds();
    cluster.name_servers()[0].start();
    eventually("it no longer remembers the broker", || {
        let bytes = std::fs::read(cluster.name_servers()[0].directory().join("cluster")).unwrap();
        !String::from_utf8_lossy(&bytes).contains("\"b\":{")
    });
    cluster.cli("cluster status").eventually_succeeds();
}

#[test]
fn two_name_servers_cannot_share_a_directory() {
    let first = TestServer::name_server("first").started();
    let second = TestServer::name_server("second");
    second.set_flag("--data-dir", first.directory().display());
    let error = second.try_start().unwrap_err();
    assert!(error.contains("`data_dir` of its own") && error.contains("is in use"), "{error}");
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
