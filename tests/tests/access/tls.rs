//! `docs/internals/guarantees.md`, "TLS": encrypted connections between all processes, and what each mistake is answered with.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::{Client, Compression, Message, Tls, TopicSpec};
use ringmq_tests::certificates::{Certificates, connect, refused};
use ringmq_tests::elections::free_address;
use ringmq_tests::runtime::Runtime;
use ringmq_tests::server::{BrokerOptions, Process, binary, namesrv};
use ringmq_tests::site::{read_topic, send_all, wait_for_brokers};
use ringmq_tests::wait::{eventually, eventually_ok, until};
use ringmq_tls::BlockingStream;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::process::Command;
use std::time::{Duration, Instant};

const CLOSING: Duration = Duration::from_secs(10);

fn run<T>(work: impl Future<Output = T>) -> T {
    Runtime::new().block_on(work)
}

/// Bodies by queue, as a consumer gets them.
async fn bodies(client: &Client, topic: &str) -> Vec<Vec<u8>> {
    let read = read_topic(client, topic).await;
    let mut all: Vec<_> = read.into_values().flatten().map(|r| r.body().to_vec()).collect();
    all.sort();
    all
}

pub(crate) fn metric(text: &str, name: &str) -> f64 {
    let line = text.lines().find(|line| line.starts_with(name));
    line.and_then(|line| line.rsplit(' ').next()).unwrap().parse().unwrap()
}

/// Four shards on two executors, so that connections move. Most messages are on the disk only when they are read: without
/// TLS they would be sent from the file.
#[test]
fn messages_of_all_sizes_pass_on_both_runtimes() {
    let folder = tempfile::tempdir().unwrap();
    let made = Certificates::new(&folder.path().join("tls"), &[]);
    let names = made.namesrv(false);
    let mut options = BrokerOptions::new("broker-a", &folder.path().join("data"));
    (options.shards, options.cores, options.namesrv) = (4, 2, vec![names.address()]);
    let options = options.with("--tail-cache-bytes", "4 MiB").with("--read-cache-bytes", "1 MiB");
    let mut sent: Vec<Vec<u8>> = Vec::new();
    for (turn, options) in options.on_each_runtime().into_iter().enumerate() {
        let broker = made.broker(options, false).start();
        run(async {
            let client = connect(names.address(), made.trusted()).await.unwrap();
            wait_for_brokers(&client, 1).await;
            if turn == 0 {
                client.admin().create_topic(TopicSpec::new("orders").queues(8)).await.unwrap();
            }
            let producer = client.producer("producer").compression(Compression::None);
            let producer = producer.build().await.unwrap();
            let longest = vec![turn as u8; (4 << 20) - 1000];
            let few = (0..3000u32).map(|i| [&i.to_le_bytes()[..], &[i as u8; 6000]].concat());
            let new: Vec<Vec<u8>> = few.chain([longest]).collect();
            send_all(&producer, new.iter().map(|body| Message::new("orders", body.clone()))).await;
            sent.extend(new);
            sent.sort();
            assert!(bodies(&client, "orders").await == sent, "every message, as it was sent");
            client.shutdown(CLOSING).await.unwrap();
        });
        let text = made.metrics(&broker);
        assert_eq!(
            metric(&text, "ringmq_transfer_bytes_total"),
            0.0,
            "nothing leaves in the clear"
        );
        assert!(metric(&text, "ringmq_certificate_expiry_seconds") > 1e9);
        assert_eq!(broker.terminate(), Some(0));
    }
}

/// Name servers with a controller, a set of two brokers and a third one: all speak with each other, and everybody shows a
/// certificate.
#[test]
fn a_whole_cluster_speaks_only_tls() {
    let folder = tempfile::tempdir().unwrap();
    let hosts: Vec<SocketAddr> = (11..=13).map(free_address).collect();
    let made = Certificates::new(&folder.path().join("tls"), &hosts);
    let peers: Vec<_> = (1..).zip(&hosts).map(|(number, at)| format!("{number}={at}")).collect();
    let names: Vec<Process> = (1..)
        .zip(&hosts)
        .map(|(number, at)| {
            let mut args = made.flags(true);
            args.extend([
                format!("--listen={at}"),
                "--http-listen=off".to_owned(),
                format!("--controller={number}"),
                format!("--peers={}", peers.join(",")),
                format!("--data-dir={}", folder.path().join(format!("names-{number}")).display()),
            ]);
            Process::start(&format!("names-{number}"), "ringmq-namesrv", &args)
        })
        .collect();
    let broker = |name: &str, number: u32, role: &str| {
        let mut options = BrokerOptions::new(name, &folder.path().join(format!("{name}-{number}")));
        options.namesrv = hosts.clone();
        let options = options.with("--broker-id", &number.to_string()).with("--role", role);
        made.broker(options.with("--replica-silence", "10 s"), true).start()
    };
    let brokers = [
        broker("broker-a", 0, "sync_master"),
        broker("broker-a", 1, "slave"),
        broker("broker-b", 0, "async_master"),
    ];
    // The command line, as a user would call it.
    let command = |args: &[&str]| {
        let mut command = Command::new(binary("ringmq"));
        command.args(["--namesrv", &hosts[0].to_string(), "--tls-ca"]).arg(made.path("ca.pem"));
        command.arg("--tls-cert").arg(made.path("client.pem"));
        command.arg("--tls-key").arg(made.path("client.key")).args(args);
        let output = command.output().unwrap();
        let text = String::from_utf8_lossy(&output.stderr).into_owned();
        if output.status.success() { Ok(()) } else { Err(text) }
    };
    eventually_ok("the controller knows the set", || command(&["cluster", "controller"]));
    run(async {
        let client = connect(hosts[1], made.known()).await.unwrap();
        wait_for_brokers(&client, 3).await;
        client.admin().create_topic(TopicSpec::new("orders").queues(4)).await.unwrap();
        let is_whole = async || {
            let shards = client.admin().shards("broker-a").await.unwrap_or_default();
            let has_slave = |shard: &ringmq::ShardStatus| shard.slaves.iter().any(|s| s.is_in_sync);
            !shards.is_empty() && shards.iter().all(has_slave)
        };
        until("the slave replicates", is_whole).await;
        let producer = client.producer("producer").build().await.unwrap();
        let mut sent: Vec<Vec<u8>> = (0..500u32).map(|i| i.to_be_bytes().to_vec()).collect();
        sent.push(vec![255; 3 << 20]);
        send_all(&producer, sent.iter().map(|body| Message::new("orders", body.clone()))).await;
        assert!(bodies(&client, "orders").await == sent);
        client.shutdown(CLOSING).await.unwrap();
    });
    // What one broker made reaches the others on their own connections.
    eventually_ok("both masters have the topic", || command(&["topic", "describe", "orders"]));
    for broker in brokers.into_iter().rev() {
        assert_eq!(broker.terminate(), Some(0));
    }
    drop(names);
}

#[test]
fn each_mistake_has_an_error_that_says_what_to_do() {
    let folder = tempfile::tempdir().unwrap();
    let made = Certificates::new(&folder.path().join("tls"), &[]);
    let other = Certificates::new(&folder.path().join("other"), &[]);
    let again = Certificates::make(&folder.path().join("tls"), &[]);
    let text = String::from_utf8_lossy(&again.stderr).into_owned();
    assert!(!again.status.success() && text.contains("never overwritten"), "{text}");
    let (asking, plain) = (made.namesrv(true), namesrv("plain"));
    let data = folder.path().join("data");
    let mut options = BrokerOptions::new("broker-a", &data);
    options.namesrv = vec![plain.address()];
    let begun = Instant::now();
    run(async {
        let at = asking.address();
        connect(at, made.known()).await.unwrap();
        refused(connect(at, other.trusted()).await, &["not trusted here", "RINGMQ_TLS_CA"]);
        let elsewhere = made.known().server_name("elsewhere");
        refused(connect(at, elsewhere).await, &["not for elsewhere, but for", "localhost"]);
        refused(
            connect(at, made.trusted()).await,
            &["requires a client certificate", "RINGMQ_TLS_CERT"],
        );
        let stranger = made.trusted();
        let stranger =
            stranger.client_certificate(other.path("client.pem"), other.path("client.key"));
        refused(connect(at, stranger).await, &["does not accept", "tls_client_ca"]);
        refused(connect(at, None::<Tls>).await, &["only TLS connections", "RINGMQ_TLS_CA"]);
        refused(connect(plain.address(), made.trusted()).await, &["speaks no TLS", "tls_cert"]);
    });
    // Each is answered at once, and not tried until a limit is over.
    assert!(begun.elapsed() < Duration::from_secs(10), "{:?}", begun.elapsed());
    let mixed = made.path("server.pem").display().to_string();
    for (flags, words) in [
        (vec![("--tls-cert", mixed.clone())], "tls_key: it belongs to tls_cert"),
        (
            vec![
                ("--tls-cert", mixed),
                ("--tls-key", other.path("server.key").display().to_string()),
            ],
            "is not the key of the certificate",
        ),
    ] {
        let start = flags.iter().fold(options.clone(), |all, (flag, value)| all.with(flag, value));
        let error = Process::try_start("broker-a", "ringmq-broker", &start.args()).unwrap_err();
        assert!(error.contains(words), "{error}");
    }
}

/// A broker is told apart from a name server: here only the broker speaks TLS.
#[test]
fn a_client_without_tls_hears_it_from_the_broker() {
    let folder = tempfile::tempdir().unwrap();
    let made = Certificates::new(&folder.path().join("tls"), &[]);
    let broker = made.broker(BrokerOptions::new("broker-a", &folder.path().join("data")), false);
    let broker = broker.start();
    let error = ringmq_tests::wire::Wire::connect(broker.address(), 0).unwrap_err().to_string();
    assert!(error.contains("Denied") && error.contains("only TLS connections"), "{error}");
    let (http, mut answer) = (broker.value("http"), String::new());
    let mut stream = TcpStream::connect(http).unwrap();
    stream.write_all(b"GET /metrics HTTP/1.1\r\n\r\n").unwrap();
    stream.read_to_string(&mut answer).unwrap();
    assert!(answer.starts_with("HTTP/1.1 400") && answer.contains("https://"), "{answer}");
}

#[test]
fn a_changed_certificate_is_used_without_a_restart() {
    let folder = tempfile::tempdir().unwrap();
    let made = Certificates::new(&folder.path().join("tls"), &[]);
    let next = Certificates::new(&folder.path().join("next"), &[]);
    let names = made.namesrv(false);
    let at = names.address();
    let broker = made.broker(BrokerOptions::new("broker-a", &folder.path().join("data")), false);
    let broker = broker.start();
    let accepts = |made: &Certificates, address: SocketAddr| {
        let socket = TcpStream::connect(address).unwrap();
        BlockingStream::new(socket, Some(made.session(address, None))).is_ok()
    };
    // A damaged file changes nothing, for longer than files are looked at.
    let old = std::fs::read(made.path("server.pem")).unwrap();
    std::fs::write(made.path("server.pem"), "damaged").unwrap();
    let begun = Instant::now();
    while begun.elapsed() < Duration::from_millis(2500) {
        assert!(accepts(&made, at) && accepts(&made, broker.address()));
        std::thread::sleep(Duration::from_millis(50));
    }
    std::fs::write(made.path("server.pem"), old).unwrap();
    for file in ["server.key", "server.pem"] {
        std::fs::copy(next.path(file), made.path(file)).unwrap();
    }
    for address in [at, broker.address()] {
        eventually("the next certificate is shown", || accepts(&next, address));
        assert!(!accepts(&made, address));
    }
    // Those who trust it still reach the broker.
    run(async { connect(at, next.trusted()).await.unwrap() });
}

#[test]
fn half_a_handshake_and_hostile_bytes_disturb_nobody() {
    let folder = tempfile::tempdir().unwrap();
    let made = Certificates::new(&folder.path().join("tls"), &[]);
    let names = made.namesrv(false);
    let mut options = BrokerOptions::new("broker-a", &folder.path().join("data"));
    options.namesrv = vec![names.address()];
    let broker = made.broker(options.with("--handshake-timeout", "1 s"), false).start();
    let mut hello = Vec::new();
    made.session(broker.address(), None).send(&mut hello).unwrap();
    let half = |address: SocketAddr| {
        let mut stream = TcpStream::connect(address).unwrap();
        stream.write_all(&hello[..hello.len() / 2]).unwrap();
        stream
    };
    let waiting = [half(broker.address()), half(names.address())];
    // A small generator: the same bytes in each run.
    let mut state = 0x9e37_79b9_7f4a_7c15u64;
    let mut random = || {
        state ^= state << 13;
        state ^= state >> 7;
        state ^= state << 17;
        state
    };
    for round in 0..300 {
        let address = if round % 3 == 0 { names.address() } else { broker.address() };
        let mut bytes = hello.clone();
        if round % 2 == 0 {
            for _ in 0..1 + random() % 8 {
                let at = random() as usize % bytes.len();
                bytes[at] = random() as u8;
            }
        } else {
            // It looks like TLS, and then it does not.
            bytes.truncate(5);
            bytes.extend((0..random() % 2000).map(|_| random() as u8));
        }
        let mut stream = TcpStream::connect(address).unwrap();
        // The server may have closed the connection already.
        let _ = stream.write_all(&bytes);
    }
    run(async {
        let client = connect(names.address(), made.trusted()).await.unwrap();
        wait_for_brokers(&client, 1).await;
        client.admin().create_topic(TopicSpec::new("orders").queues(2)).await.unwrap();
        let producer = client.producer("producer").build().await.unwrap();
        let _ = producer.send(Message::new("orders", "still here")).await.unwrap();
        client.shutdown(CLOSING).await.unwrap();
    });
    for mut half in waiting {
        half.set_read_timeout(Some(Duration::from_secs(10))).unwrap();
        assert!(half.read_to_end(&mut Vec::new()).is_ok(), "it is closed when its time is over");
    }
    assert_eq!(broker.terminate(), Some(0));
}

/// Who trusts the authority trusts the certificates that it makes later.
#[test]
fn certificates_are_renewed_by_the_same_authority() {
    let folder = tempfile::tempdir().unwrap();
    let made = Certificates::new(&folder.path().join("tls"), &[]);
    let renewed = folder.path().join("new");
    let mut command = Command::new(binary("ringmq"));
    command.args(["generate", "certificates"]).arg(&renewed).arg("--authority").arg(made.path(""));
    assert!(command.status().unwrap().success());
    assert!(!renewed.join("ca.key").exists(), "the authority's key stays where it is");
    let names = Certificates::at(&renewed).namesrv(false);
    run(async { connect(names.address(), made.trusted()).await.map(drop) }).unwrap();
}
