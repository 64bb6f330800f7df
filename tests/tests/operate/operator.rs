//! What an operator sees of a broker that cannot do its work.

use ringmq::Message;
use ringmq_test_kit::messages::send_bodies;
use ringmq_test_kit::{Cluster, TestServer, WAIT_TIMEOUT, assert_contains, eventually, until};
use std::os::unix::net::UnixDatagram;

#[test]
fn a_full_disk_is_seen_in_status_readiness_and_metrics() {
    let cluster = Cluster::single().topic("orders", 1).start();
    let (broker, status) = (cluster.first_broker(), cluster.cli("cluster status"));
    cluster.run(async |client| send_bodies(&client, "orders", ["one"]).await);
    eventually("the metrics appear", || broker.metric("ringmq_log_bytes") > 0.0);
    assert_eq!(broker.http_get("/readyz").0, 200);
    assert_contains(status.succeeds(), &[" ok "]);
    // No disk has this much free space.
    let usual_minimum = broker.flag("--disk-free-bytes").unwrap();
    broker.set_flags(&["--disk-free-bytes=1000 TiB", "--disk-free-percent=100"]);
    broker.stop_and_restart();
    eventually("it is not ready", || broker.http_get("/readyz").0 == 503);
    let (_, reason) = broker.http_get("/readyz");
    assert_contains(reason, &["refuses messages", "minimum free space"]);
    assert_eq!(broker.http_get("/healthz").0, 200, "a restart makes no room");
    let metric = |name| broker.metric(name);
    assert!(metric("ringmq_disk_free_bytes") < metric("ringmq_disk_watermark_bytes"));
    assert!(metric("ringmq_shard_refuses_messages") > 0.0);
    cluster.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        producer.send(Message::new("orders", "two")).await.unwrap_err();
    });
    eventually("refusals are counted", || metric("ringmq_produces_refused_total") > 0.0);
    status.eventually(|it| it.code == Some(1) && it.stdout.contains("rejects messages: the disk"));
    broker.set_flag("--disk-free-bytes", usual_minimum);
    broker.remove_flag("--disk-free-percent");
    broker.stop_and_restart();
    eventually("it is ready", || broker.http_get("/readyz").0 == 200);
    cluster.shut_down();
}

#[test]
fn the_connections_of_each_shard_are_counted() {
    let cluster = Cluster::single().start();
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
    let mut cluster = Cluster::builder().broker("lost").start();
    cluster.add_broker("full", &["--disk-free-bytes=1000 TiB"]);
    cluster.cli("cluster brokers").eventually(|output| output.stdout.lines().count() == 3);
    cluster.broker("lost").kill();
    // No disk has this much free space. The setting takes effect without a restart.
    cluster.cli("config set full disk_free_percent=100 --timeout 10s").succeeds();
    cluster.cli("doctor").eventually(|output| {
        let first = output.stdout.lines().find(|line| !line.starts_with(' '));
        output.code == Some(1)
            && first.is_some_and(|line| line.starts_with("CRITICAL  lost: offline for"))
            && output.stdout.contains("CRITICAL  full: rejects all messages")
    });
    cluster.shut_down();
}

#[test]
fn systemd_is_notified_when_a_server_is_ready_alive_and_stopping() {
    let dir = tempfile::tempdir().unwrap();
    let namesrv = TestServer::name_server("names").started();
    let gateway = TestServer::gateway(&namesrv.address().to_string());
    for server in [
        TestServer::broker("broker-a", &dir.path().join("data")),
        TestServer::name_server("namesrv"),
        gateway.with_flags(&["--grpc-port=0", "--mqtt-port=0", "--amqp-port=0"]),
    ] {
        let path = dir.path().join(server.name());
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
        server.set_env("NOTIFY_SOCKET", &path);
        server.set_env("WATCHDOG_USEC", "300000");
        server.start();
        wait_for_notification("READY=1");
        // Twice, because the first watchdog ping is sent immediately.
        wait_for_notification("WATCHDOG=1");
        wait_for_notification("WATCHDOG=1");
        server.send_sigterm();
        wait_for_notification("STOPPING=1");
        server.stop();
    }
}

#[test]
fn a_gateway_that_waits_for_name_servers_stops_on_sigterm() {
    // A name server that accepts connections and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let gateway = TestServer::gateway(&silent.local_addr().unwrap().to_string());
    gateway.spawn();
    let _connection = silent.accept().unwrap();
    gateway.stop();
}

#[test]
fn a_setting_of_a_broker_is_shown_by_its_synonym() {
    let cluster = Cluster::builder().broker("a").start();
    assert!(cluster.cli("config show a connections-max").succeeds().contains("max_connections"));
}
