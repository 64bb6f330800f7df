//! What an operator sees of a broker that cannot do its work.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, TopicSpec};
use ringmq_tests::server::{BrokerOptions, ServerProcess, WAIT_TIMEOUT, binary};
use ringmq_tests::test_cluster::TestCluster;
use ringmq_tests::wait::{eventually, until};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

/// Exit code and output of `ringmq cluster status`.
fn cluster_status(cluster: &TestCluster) -> (Option<i32>, String) {
    ringmq(&cluster.namesrv(), &["cluster", "status"])
}

/// Exit code and output of a command.
fn ringmq(namesrv: &str, arguments: &[&str]) -> (Option<i32>, String) {
    let mut command = Command::new(binary("ringmq"));
    let output = command.args(["--namesrv", namesrv]).args(arguments).output();
    let output = output.unwrap();
    (output.status.code(), String::from_utf8(output.stdout).unwrap())
}

#[test]
fn a_full_disk_is_seen_in_status_readiness_and_metrics() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::new(dir.path(), &[]);
    cluster.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "one")).await.unwrap();
    });
    eventually("the metrics appear", || cluster.broker().metric("ringmq_log_bytes") > 0.0);
    assert_eq!(cluster.broker().http_get("/readyz").0, 200);
    let (code, text) = cluster_status(&cluster);
    assert!(code == Some(0) && text.contains(" ok "), "{text}");
    // No disk has this much free space.
    let original_flags = cluster.options[0].flags.clone();
    cluster.options[0].flags.push("--disk-free-bytes=1000 TiB".to_owned());
    cluster.options[0].flags.push("--disk-free-percent=100".to_owned());
    let mut cluster = cluster.stop_and_restart();
    eventually("it is not ready", || cluster.broker().http_get("/readyz").0 == 503);
    let (_, reason) = cluster.broker().http_get("/readyz");
    assert!(
        reason.contains("refuses messages") && reason.contains("minimum free space"),
        "{reason}"
    );
    assert_eq!(cluster.broker().http_get("/healthz").0, 200, "a restart makes no room");
    let metric = |name| cluster.broker().metric(name);
    assert!(metric("ringmq_disk_free_bytes") < metric("ringmq_disk_watermark_bytes"));
    assert!(metric("ringmq_shard_refuses_messages") > 0.0);
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        producer.send(Message::new("orders", "two")).await.unwrap_err();
    });
    eventually("refusals are counted", || metric("ringmq_produces_refused_total") > 0.0);
    eventually("the status says it", || {
        let (code, text) = cluster_status(&cluster);
        code == Some(1) && text.contains("rejects messages: the disk")
    });
    cluster.options[0].flags = original_flags;
    let cluster = cluster.stop_and_restart();
    eventually("it is ready", || cluster.broker().http_get("/readyz").0 == 200);
    cluster.shut_down();
}

#[test]
fn the_connections_of_each_shard_are_counted() {
    let dir = tempfile::tempdir().unwrap();
    let cluster = TestCluster::new(dir.path(), &[]);
    cluster.run(async |client| {
        // Metrics are published each second.
        until("this one is counted", async || {
            client.admin().shards("broker-a").await.unwrap().iter().any(|s| s.connections != 0)
        })
        .await;
    });
    cluster.shut_down();
}

#[test]
fn doctor_reports_offline_and_full_brokers_the_most_urgent_first() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::from_brokers(dir.path(), &["lost"], &[])
        .with_brokers(&["full"], &["--disk-free-bytes", "1000 TiB"]);
    let namesrv = cluster.namesrv();
    eventually("both are known", || {
        ringmq(&namesrv, &["cluster", "brokers"]).1.lines().count() == 3
    });
    cluster.kill_broker(0);
    // No disk has this much free space. The setting takes effect without a restart.
    let set = ["config", "set", "full", "disk_free_percent=100", "--timeout", "10s"];
    assert_eq!(ringmq(&namesrv, &set).0, Some(0));
    eventually("both are found", || {
        let (code, text) = ringmq(&namesrv, &["doctor"]);
        let mut lines = text.lines().filter(|line| !line.starts_with(' '));
        let is_first =
            lines.next().is_some_and(|line| line.starts_with("CRITICAL  lost: offline for"));
        code == Some(1) && is_first && text.contains("CRITICAL  full: rejects all messages")
    });
    cluster.shut_down();
}

#[test]
fn systemd_is_notified_when_a_server_is_ready_alive_and_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let broker = BrokerOptions::new("broker-a", &dir.path().join("data")).args();
    let namesrv_args = ["--listen=127.0.0.1:0".to_owned(), "--http-listen=off".to_owned()];
    let cluster = ringmq_tests::server::start_namesrv("names");
    let gateway = format!(
        "--listen=127.0.0.1:0 --broker-port=0 --grpc-port=0 --mqtt-port=0 --amqp-port=0 --namesrv={}",
        cluster.address()
    );
    let gateway: Vec<String> = gateway.split(' ').map(str::to_owned).collect();
    let servers = [
        ("ringmq-broker", &broker[..]),
        ("ringmq-namesrv", &namesrv_args),
        ("ringmq-gateway", &gateway),
    ];
    for (server, args) in servers {
        let path = dir.path().join(server);
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        let wait_for_notification = |expected: &str| {
            let mut text = [0; 256];
            loop {
                let length = socket.recv(&mut text).unwrap();
                if String::from_utf8_lossy(&text[..length]).contains(expected) {
                    return;
                }
            }
        };
        let mut command = Command::new(binary(server));
        command.args(args).env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "300000");
        let running = ServerProcess::try_run(server, command).unwrap();
        wait_for_notification("READY=1");
        // Twice, because the first watchdog ping is sent immediately.
        wait_for_notification("WATCHDOG=1");
        wait_for_notification("WATCHDOG=1");
        running.send_sigterm();
        wait_for_notification("STOPPING=1");
        assert_eq!(running.terminate(), Some(0));
    }
}

#[test]
fn a_gateway_that_waits_for_name_servers_stops_on_sigterm() {
    // A name server that accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = Command::new(binary("ringmq-gateway"));
    command.args(["--listen=127.0.0.1:0", &format!("--namesrv={}", silent.local_addr().unwrap())]);
    let gateway = ServerProcess::spawn("gateway", command).unwrap();
    let _connection = silent.accept().unwrap();
    assert_eq!(gateway.terminate(), Some(0));
}

#[test]
fn a_setting_of_a_broker_is_shown_by_its_synonym() {
    let cluster = ringmq_test_kit::Cluster::builder().broker("a").start();
    assert!(cluster.cli("config show a connections-max").succeeds().contains("max_connections"));
}
