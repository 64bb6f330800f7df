//! What an operator sees of a broker that cannot do its work.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Message, TopicSpec};
use ringmq_tests::server::{BrokerOptions, PATIENCE, Process, binary};
use ringmq_tests::site::Site;
use ringmq_tests::wait::{eventually, until};
use std::os::unix::net::UnixDatagram;
use std::process::Command;

/// Exit code and output of `ringmq cluster status`.
fn status(site: &Site) -> (Option<i32>, String) {
    ringmq(&site.namesrv(), &["cluster", "status"])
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
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        client.admin().create_topic(TopicSpec::new("orders").queues(1)).await.unwrap();
        let producer = client.producer("p").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "one")).await.unwrap();
    });
    eventually("the figures come", || site.broker().metric("ringmq_log_bytes") > 0.0);
    assert_eq!(site.broker().http("/readyz").0, 200);
    let (code, text) = status(&site);
    assert!(code == Some(0) && text.contains(" ok "), "{text}");
    // No disk is as empty as this wants it.
    let usual = site.options[0].more.clone();
    site.options[0].more.push("--disk-free-bytes=1000 TiB".to_owned());
    site.options[0].more.push("--disk-free-percent=99".to_owned());
    let mut site = site.stop_and_restart();
    eventually("it is not ready", || site.broker().http("/readyz").0 == 503);
    let (_, why) = site.broker().http("/readyz");
    assert!(why.contains("refuses messages") && why.contains("minimum free space"), "{why}");
    assert_eq!(site.broker().http("/healthz").0, 200, "a restart makes no room");
    let metric = |name| site.broker().metric(name);
    assert!(metric("ringmq_disk_free_bytes") < metric("ringmq_disk_watermark_bytes"));
    assert!(metric("ringmq_shard_refuses_messages") > 0.0);
    site.run(async |client| {
        let producer = client.producer("p").build().await.unwrap();
        producer.send(Message::new("orders", "two")).await.unwrap_err();
    });
    eventually("refusals are counted", || metric("ringmq_produces_refused_total") > 0.0);
    eventually("the status says it", || {
        let (code, text) = status(&site);
        code == Some(1) && text.contains("rejects messages: the disk")
    });
    site.options[0].more = usual;
    let site = site.stop_and_restart();
    eventually("it is ready", || site.broker().http("/readyz").0 == 200);
    site.end();
}

#[test]
fn the_connections_of_each_shard_are_counted() {
    let folder = tempfile::tempdir().unwrap();
    let site = Site::new(folder.path(), &[]);
    site.run(async |client| {
        // Figures are published each second.
        until("this one is counted", async || {
            client.admin().shards("broker-a").await.unwrap().iter().any(|s| s.connections != 0)
        })
        .await;
    });
    site.end();
}

#[test]
fn doctor_names_what_is_away_full_and_late_the_most_urgent_first() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::of(folder.path(), &["lost"], &[])
        .with_brokers(&["full"], &["--disk-free-bytes", "1000 TiB"]);
    let namesrv = site.namesrv();
    eventually("both are known", || {
        ringmq(&namesrv, &["cluster", "brokers"]).1.lines().count() == 3
    });
    site.kill(0);
    // No disk is as empty as this wants it. It counts at once, and without a restart.
    let set = ["config", "set", "full", "disk_free_percent=99", "--timeout", "10s"];
    assert_eq!(ringmq(&namesrv, &set).0, Some(0));
    eventually("both are found", || {
        let (code, text) = ringmq(&namesrv, &["doctor"]);
        let mut lines = text.lines().filter(|line| !line.starts_with(' '));
        let is_first =
            lines.next().is_some_and(|line| line.starts_with("CRITICAL  lost: offline for"));
        code == Some(1) && is_first && text.contains("CRITICAL  full: rejects all messages")
    });
    site.end();
}

#[test]
fn systemd_hears_when_a_server_is_ready_alive_and_stopping() {
    let folder = tempfile::tempdir().unwrap();
    let broker = BrokerOptions::new("broker-a", &folder.path().join("data")).args();
    let names = ["--listen=127.0.0.1:0".to_owned(), "--http-listen=off".to_owned()];
    let cluster = ringmq_tests::server::namesrv("names");
    let gateway = format!(
        "--listen=127.0.0.1:0 --broker-port=0 --grpc-port=0 --mqtt-port=0 --amqp-port=0 --namesrv={}",
        cluster.address()
    );
    let gateway: Vec<String> = gateway.split(' ').map(str::to_owned).collect();
    let servers =
        [("ringmq-broker", &broker[..]), ("ringmq-namesrv", &names), ("ringmq-gateway", &gateway)];
    for (server, args) in servers {
        let path = folder.path().join(server);
        let socket = UnixDatagram::bind(&path).unwrap();
        socket.set_read_timeout(Some(PATIENCE)).unwrap();
        let hear = |wanted: &str| {
            let mut text = [0; 256];
            loop {
                let length = socket.recv(&mut text).unwrap();
                if String::from_utf8_lossy(&text[..length]).contains(wanted) {
                    return;
                }
            }
        };
        let mut command = Command::new(binary(server));
        command.args(args).env("NOTIFY_SOCKET", &path).env("WATCHDOG_USEC", "300000");
        let running = Process::try_run(server, command).unwrap();
        hear("READY=1");
        // Twice, because the first sign of life comes at once.
        hear("WATCHDOG=1");
        hear("WATCHDOG=1");
        running.ask_to_stop();
        hear("STOPPING=1");
        assert_eq!(running.terminate(), Some(0));
    }
}

#[test]
fn a_gateway_that_waits_for_name_servers_stops_on_sigterm() {
    // It accepts connections, and never responds.
    let silent = std::net::TcpListener::bind("127.0.0.1:0").unwrap();
    let mut command = Command::new(binary("ringmq-gateway"));
    command.args(["--listen=127.0.0.1:0", &format!("--namesrv={}", silent.local_addr().unwrap())]);
    let gateway = Process::spawn("gateway", command).unwrap();
    let _connection = silent.accept().unwrap();
    assert_eq!(gateway.terminate(), Some(0));
}
