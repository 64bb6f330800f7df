//! TLS: encrypted connections between all processes, and the
//! error for each misconfiguration.

use ringmq::{Client, Compression, Message, Tls, TopicSpec};
use ringmq_test_kit::certificates::{TestCertificates, assert_denied, connect};
use ringmq_test_kit::messages::{
    create_topic, read_topic, send_all, send_bodies, wait_for_brokers,
};
use ringmq_test_kit::{
    CliCommand, Cluster, TestRuntime, TestServer, WAIT_TIMEOUT, assert_contains, eventually,
    sorted, until,
};
use ringmq_tests::random::SmallRng;
use ringmq_tls::BlockingStream;
use std::io::{Read, Write};
use std::net::{Ipv4Addr, SocketAddr, TcpStream};
use std::time::{Duration, Instant};

fn block_on<T>(work: impl Future<Output = T>) -> T {
    TestRuntime::new().block_on(work)
}

/// Gives a server these certificates, and the address that they are for.
pub(crate) fn with_tls(
    server: TestServer,
    certificates: &TestCertificates,
    mutual_tls: bool,
) -> TestServer {
    server.set_address((Ipv4Addr::LOCALHOST, 0).into());
    certificates.server_flags(mutual_tls).iter().for_each(|flag| server.set_flags(&[flag]));
    server
}

/// The command presents the client certificate of `own`.
pub(super) fn with_client_certificate(command: CliCommand, own: &TestCertificates) -> CliCommand {
    command
        .global_flag("--tls-cert", own.path("client.pem"))
        .global_flag("--tls-key", own.path("client.key"))
}

/// Reads all bodies of a topic, and sorts them.
async fn sorted_bodies(client: &Client, topic: &str) -> Vec<Vec<u8>> {
    let read = read_topic(client, topic).await;
    sorted(read.into_values().flatten().map(|r| r.body().to_vec()))
}

pub(crate) fn parse_metric(text: &str, name: &str) -> f64 {
    let line = text.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.rsplit(' ').next()).unwrap().parse().unwrap()
}

/// Four shards on two executors, so that connections move. Most messages are on the disk only when they are read: without
/// TLS they would be sent from the file.
#[test]
fn messages_of_all_sizes_pass_on_both_runtimes() {
    let flags = ["--shards=4", "--cores=2", "--tail-cache-bytes=4 MiB", "--read-cache-bytes=1 MiB"];
    let cluster = Cluster::builder().broker("broker-a").broker_flags(&flags).tls().build();
    let broker = cluster.first_broker();
    let mut sent: Vec<Vec<u8>> = Vec::new();
    for (round, runtime) in ["auto", "portable"].into_iter().enumerate() {
        broker.set_flag("--runtime", runtime);
        cluster.start_all();
        cluster.run(async |client| {
            if round == 0 {
                client.admin().create_topic(TopicSpec::new("orders").queues(8)).await.unwrap();
            }
            let producer = client.producer("producer").compression(Compression::None);
            let producer = producer.build().await.unwrap();
            let longest = vec![round as u8; (4 << 20) - 1000];
            let few = (0..3000u32).map(|i| [&i.to_le_bytes()[..], &[i as u8; 6000]].concat());
            let new: Vec<Vec<u8>> = few.chain([longest]).collect();
            send_all(&producer, new.iter().map(|body| Message::new("orders", body.clone()))).await;
            sent.extend(new);
            sent.sort();
            assert!(
                sorted_bodies(&client, "orders").await == sent,
                "every message, as it was sent"
            );
        });
        let text = cluster.certificates().metrics(broker);
        assert_eq!(
            parse_metric(&text, "ringmq_transfer_bytes_total"),
            0.0,
            "nothing leaves in the clear"
        );
        assert!(parse_metric(&text, "ringmq_certificate_expiry_seconds") > 1e9);
        broker.stop();
    }
}

/// Name servers with a controller, a replica set of two brokers, and a third broker all connect to
/// each other with mutual TLS.
#[test]
fn a_whole_cluster_speaks_only_tls() {
    let builder = Cluster::builder().controller().replica_set("broker-a", 2).broker("broker-b");
    let cluster = builder.broker_flags(&["--replica-silence=10 s"]).tls().build();
    let certificates = cluster.certificates();
    cluster.broker("broker-a").set_flag("--role", "sync_master");
    cluster.broker("broker-b").set_flag("--role", "async_master");
    // The cluster's own clients have no certificate, so they cannot wait for the servers.
    for server in cluster.servers() {
        server.set_flag("--tls-client-ca", certificates.path("ca.pem").display());
        server.start();
    }
    // The command line, as a user would call it.
    let cli = |line| with_client_certificate(cluster.cli(line), certificates);
    cli("cluster controller").eventually_succeeds();

    block_on(async {
        let client =
            connect(cluster.name_servers()[1].address(), certificates.client_mtls()).await.unwrap();
        wait_for_brokers(&client, 3).await;
        client.admin().create_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
        let is_in_sync = async || {
            let shards = client.admin().shards("broker-a").await.unwrap_or_default();
            let has_slave = |shard: &ringmq::ShardStatus| shard.slaves.iter().any(|s| s.is_in_sync);
            !shards.is_empty() && shards.iter().all(has_slave)
        };
        until("the slave replicates", is_in_sync).await;
        let producer = client.producer("producer").build().await.unwrap();
        let mut sent: Vec<Vec<u8>> = (0..500u32).map(|i| i.to_be_bytes().to_vec()).collect();
        sent.push(vec![255; 3 << 20]);
        send_all(&producer, sent.iter().map(|body| Message::new("orders", body.clone()))).await;
        assert!(sorted_bodies(&client, "orders").await == sent);
        client.shutdown(WAIT_TIMEOUT).await.unwrap();
    });
    // A topic created on one broker reaches the others over inter-broker connections.
    cli("topic describe orders").eventually_succeeds();
    Vec::from_iter(cluster.brokers()).into_iter().rev().for_each(TestServer::stop);
}

#[test]
fn each_mistake_has_an_error_that_says_what_to_do() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = TestCertificates::new(&directory.path().join("tls"), &[]);
    let other = TestCertificates::new(&directory.path().join("other"), &[]);
    let again = TestCertificates::generate_command(&directory.path().join("tls"), &[]).output();
    assert!(again.code != Some(0) && again.stderr.contains("never overwritten"), "{again:?}");
    let mutual = with_tls(TestServer::name_server("names"), &certificates, true).started();
    let plain = TestServer::name_server("plain").started();
    block_on(async {
        let at = mutual.address();
        connect(at, certificates.client_mtls()).await.unwrap();
        assert_denied(
            connect(at, other.client_tls()).await,
            &["not trusted here", "RINGMQ_TLS_CA"],
        );
        let elsewhere = certificates.client_mtls().server_name("elsewhere");
        assert_denied(connect(at, elsewhere).await, &["not for elsewhere, but for", "localhost"]);
        assert_denied(
            connect(at, certificates.client_tls()).await,
            &["requires a client certificate", "RINGMQ_TLS_CERT"],
        );
        let untrusted = certificates.client_tls();
        let untrusted =
            untrusted.client_certificate(other.path("client.pem"), other.path("client.key"));
        assert_denied(connect(at, untrusted).await, &["does not accept", "tls_client_ca"]);
        assert_denied(connect(at, None::<Tls>).await, &["only TLS connections", "RINGMQ_TLS_CA"]);
        assert_denied(
            connect(plain.address(), certificates.client_tls()).await,
            &["speaks no TLS", "tls_cert"],
        );
    });
    let broker = TestServer::broker("broker-a", &directory.path().join("data"));
    broker.set_flag("--namesrv", plain.address());
    for (flag, file, words) in [
        ("--tls-cert", certificates.path("server.pem"), "tls_key: it belongs to tls_cert"),
        ("--tls-key", other.path("server.key"), "is not the key of the certificate"),
    ] {
        broker.set_flag(flag, file.display());
        assert_contains(broker.try_start().unwrap_err(), &[words]);
    }
}

/// The error must come from the broker, so there is no name server here.
#[test]
fn a_broker_rejects_a_client_without_tls_with_a_clear_error() {
    let cluster = Cluster::builder().name_servers(0).broker("broker-a").tls().start();
    let broker = cluster.first_broker();
    let error =
        ringmq_tests::wire::WireClient::connect(broker.address(), 0).unwrap_err().to_string();
    assert!(error.contains("Denied") && error.contains("only TLS connections"), "{error}");
    let http = broker.ready_line_value("http");
    let mut response = String::new();
    let mut stream = TcpStream::connect(http).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    stream.read_to_string(&mut response).unwrap();
    assert!(response.starts_with("HTTP/1.1 400") && response.contains("https://"), "{response}");
}

#[test]
fn a_changed_certificate_is_used_without_a_restart() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = TestCertificates::new(&directory.path().join("tls"), &[]);
    let next = TestCertificates::new(&directory.path().join("next"), &[]);
    let broker = TestServer::broker("broker-a", &directory.path().join("data"));
    let [name_server, broker] = [TestServer::name_server("names"), broker]
        .map(|server| with_tls(server, &certificates, false).started());
    let at = name_server.address();
    let accepts = |certificates: &TestCertificates, address: SocketAddr| {
        let socket = TcpStream::connect(address).unwrap();
        BlockingStream::new(socket, Some(certificates.session(address, None))).is_ok()
    };
    // A corrupt certificate file is ignored. Check that for longer than the reload interval.
    let old = std::fs::read(certificates.path("server.pem")).unwrap();
    std::fs::write(certificates.path("server.pem"), "damaged").unwrap();
    let started = Instant::now();
    while started.elapsed() < Duration::from_millis(2500) {
        assert!(accepts(&certificates, at) && accepts(&certificates, broker.address()));
        std::thread::sleep(Duration::from_millis(50));
    }
    std::fs::write(certificates.path("server.pem"), old).unwrap();
    for file in ["server.key", "server.pem"] {
        std::fs::copy(next.path(file), certificates.path(file)).unwrap();
    }
    for address in [at, broker.address()] {
        eventually("the next certificate is shown", || accepts(&next, address));
        assert!(!accepts(&certificates, address));
    }
    // A client that trusts the new CA can connect.
    block_on(async { connect(at, next.client_tls()).await.unwrap() });
}

#[test]
fn half_a_handshake_and_hostile_bytes_disturb_nobody() {
    let builder = Cluster::builder().broker("broker-a").broker_flags(&["--handshake-timeout=1 s"]);
    let cluster = builder.tls().start();
    let (name_server, broker) = (&cluster.name_servers()[0], cluster.first_broker());
    let mut hello = Vec::new();
    cluster.certificates().session(broker.address(), None).try_flush(&mut hello).unwrap();
    let half = |address: SocketAddr| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(&hello[..hello.len() / 2]).unwrap();
        stream
    };
    let waiting = [half(broker.address()), half(name_server.address())];
    let mut random = SmallRng::xorshift(0x9e37_79b9_7f4a_7c15);
    for round in 0..300 {
        let address = if round % 3 == 0 { name_server.address() } else { broker.address() };
        let mut bytes = hello.clone();
        if round % 2 == 0 {
            for _ in 0..1 + random.below(8) {
                let at = random.below(bytes.len());
                bytes[at] = random.below(256) as u8;
            }
        } else {
            // A valid TLS record header, followed by random bytes.
            bytes.truncate(5);
            bytes.extend((0..random.below(2000)).map(|_| random.below(256) as u8));
        }
        let mut stream = TcpStream::connect(address).unwrap();
        // The server may have closed the connection already.
        let _ = stream.write_all(&bytes);
    }
    cluster.run(async |client| {
        create_topic(&client, "orders", 2).await;
        send_bodies(&client, "orders", ["still here"]).await;
    });
    for mut half in waiting {
        half.set_read_timeout(Some(WAIT_TIMEOUT)).unwrap();
        assert!(half.read_to_end(&mut Vec::new()).is_ok(), "it is closed when its time is over");
    }
    broker.stop();
}

/// A client that trusts the CA also trusts the certificates that it signs later.
#[test]
fn certificates_are_renewed_by_the_same_ca() {
    let directory = tempfile::tempdir().unwrap();
    let certificates = TestCertificates::new(&directory.path().join("tls"), &[]);
    let renewed = directory.path().join("new");
    CliCommand::new("generate certificates")
        .arg(&renewed)
        .arg("--authority")
        .arg(certificates.path(""))
        .succeeds();
    assert!(!renewed.join("ca.key").exists(), "the authority's key stays where it is");
    let renewed = TestCertificates::from_directory(&renewed);
    let name_server = with_tls(TestServer::name_server("names"), &renewed, false).started();
    block_on(async { connect(name_server.address(), certificates.client_tls()).await.map(drop) })
        .unwrap();
}
