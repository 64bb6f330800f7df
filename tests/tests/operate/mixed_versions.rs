//! The command line in a cluster that still has an older server.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::TopicSpec;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::cli;
use ringmq_tests::server::{BrokerOptions, binary, start_namesrv};
use ringmq_tests::test_cluster::{TestCluster, wait_for_brokers};
use ringmq_tests::wait::eventually;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

/// Mocks a 0.1.0 broker: advertises no features, and rejects every request but `Hello` as an
/// unknown opcode.
fn serve_as_0_1_0(mut stream: TcpStream) -> std::io::Result<()> {
    let mut received = Vec::new();
    let mut buffer = [0; 4096];
    loop {
        while let Ok(Some(request)) = frame::parse(&received, u32::MAX) {
            let header = request.header;
            let mut out = Vec::new();
            let opcode = header.opcode.get();
            let correlation = header.correlation.get();
            if opcode == Opcode::Hello.code() {
                FrameBuilder::new().response(&mut out, opcode, correlation, 0, |fbb| {
                    let broker = Some(fbb.create_string("old"));
                    let cluster = Some(fbb.create_string("default"));
                    let args = HelloAnswerArgs {
                        version: 1,
                        shards: 2,
                        cluster,
                        broker,
                        ..Default::default()
                    };
                    HelloAnswer::create(fbb, &args)
                });
            } else {
                let status = Status::UnknownOpcode;
                FrameBuilder::new().error_response(
                    &mut out,
                    opcode,
                    correlation,
                    status,
                    "no such opcode",
                );
            }
            let length = header.length.get() as usize;
            received.drain(..length);
            stream.write_all(&out)?;
        }
        match stream.read(&mut buffer)? {
            0 => return Ok(()),
            bytes => received.extend_from_slice(&buffer[..bytes]),
        }
    }
}

#[test]
fn an_old_broker_is_not_critical_and_blocks_compacted_topics_on_all_brokers() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = format!("--advertise={}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve_as_0_1_0(stream));
        }
    });
    let dir = tempfile::tempdir().unwrap();
    let cluster =
        TestCluster::from_brokers(dir.path(), &["new"], &[]).with_brokers(&["old"], &[&advertise]);
    cluster.run(async |_| ());
    let ringmq = |arguments: &[&str]| {
        let mut command = Command::new(binary("ringmq"));
        command.args(arguments).args(["--timeout", "30s", "--namesrv", &cluster.namesrv()]);
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };

    let (_, findings) = ringmq(&["doctor", "-o", "json"]);
    assert!(findings.contains("0.1.0 cannot be checked: old"), "{findings}");
    assert!(!findings.contains("does not report its status"), "{findings}");

    let (code, text) = ringmq(&["topic", "create", "prices", "--latest-per-key"]);
    assert!(code == Some(1) && text.contains("upgrade old first"), "{text}");
    assert!(cluster.run(async |client| client.admin().topics_of("new").await.unwrap().is_empty()));
}

/// Reads the features of a `Hello` or of its response.
type HelloFeatureBitsReader = fn(&[u8]) -> u64;

fn server_features(table: &[u8]) -> u64 {
    frame::read_table::<HelloAnswer<'_>>(table).unwrap().features()
}

/// Forwards a stream. With `features`, clears the feature bits for moves and fixed topics in its
/// first frame.
fn forward_hiding_features(
    mut from: TcpStream,
    mut to: TcpStream,
    features: Option<HelloFeatureBitsReader>,
) -> std::io::Result<()> {
    const HIDDEN_FEATURES: u64 = frame::FEATURE_MOVES | frame::FEATURE_FIXED_TOPICS;
    let mut first = Vec::new();
    let mut byte = [0];
    while frame::parse(&first, u32::MAX).unwrap().is_none() {
        from.read_exact(&mut byte)?;
        first.extend(byte);
    }
    if let Some(features) = features {
        let advertised = features(frame::parse(&first, u32::MAX).unwrap().unwrap().table);
        if advertised & HIDDEN_FEATURES != 0 {
            let at = first.windows(8).position(|it| it == advertised.to_le_bytes()).unwrap();
            first[at..at + 8].copy_from_slice(&(advertised & !HIDDEN_FEATURES).to_le_bytes());
        }
    }
    let copied = std::io::copy(&mut first.chain(from), &mut to);
    to.shutdown(Shutdown::Both).and(copied.map(drop))
}

/// Starts a proxy through which the caller or the server looks too old to move queues.
fn start_feature_hiding_proxy(
    target: SocketAddr,
    caller: Option<HelloFeatureBitsReader>,
    server: Option<HelloFeatureBitsReader>,
) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for downstream in listener.incoming().flatten() {
            let Ok(upstream) = TcpStream::connect(target) else { return };
            for (from, to, features) in
                [(&downstream, &upstream, caller), (&upstream, &downstream, server)]
            {
                let from = from.try_clone().unwrap();
                let to = to.try_clone().unwrap();
                std::thread::spawn(move || forward_hiding_features(from, to, features));
            }
        }
    });
    address
}

/// Starts `a` with a topic, and `b` with these name servers. Returns the first name server of the
/// cluster.
fn add_move_source_and_target(
    cluster: &mut TestCluster,
    target_name_servers: Vec<SocketAddr>,
) -> String {
    let first = cluster.name_servers[0].address();
    for (name, namesrv) in [("a", vec![first]), ("b", target_name_servers)] {
        cluster.add_broker(BrokerOptions { namesrv, ..cluster.broker_options(name, &[]) });
    }
    cluster.run(async |client| {
        wait_for_brokers(&client, 2).await;
        client.admin().create_topic(TopicSpec::new("orders").on_broker("a")).await.unwrap();
    });
    first.to_string()
}

fn assert_rejected(namesrv_address: &str, line: &str, reason: &str) {
    let output = cli::ringmq(namesrv_address, line);
    assert!(output.code == Some(1) && output.stderr.contains(reason), "{output:?}");
}

#[test]
fn no_queue_moves_while_a_broker_is_older() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::without_brokers(dir.path(), &["names"]);
    let hello: HelloFeatureBitsReader =
        |table| frame::read_table::<Hello<'_>>(table).unwrap().features();
    let proxy = start_feature_hiding_proxy(cluster.name_servers[0].address(), Some(hello), None);
    let namesrv_address = add_move_source_and_target(&mut cluster, vec![proxy]);
    assert_rejected(&namesrv_address, "cluster retire a --yes --force", "a replica of b is older");
    cluster.kill_broker(1);
    assert_rejected(&namesrv_address, "cluster retire a --yes --force", "a replica of b is older");
    // Through an older name server, all brokers seem older, so the error names the name server.
    let old =
        start_feature_hiding_proxy(cluster.name_servers[0].address(), None, Some(server_features))
            .to_string();
    assert_rejected(&old, "cluster retire a --yes", &format!("name server {old} is older"));
}

#[test]
fn no_queue_moves_while_a_name_server_is_older_or_unknown() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = TestCluster::without_brokers(dir.path(), &["new"]);

    // Only `b` knows the old name server; the CLI does not.
    let old = start_namesrv("old");
    let both = vec![
        cluster.name_servers[0].address(),
        start_feature_hiding_proxy(old.address(), None, Some(server_features)),
    ];
    let older = format!("name server {} is older than 0.3.0", both[1]);
    let namesrv_address = add_move_source_and_target(&mut cluster, both);
    eventually("b is registered twice", || {
        cluster.broker_at(1).metric("ringmq_namesrv_links") > 1.0
    });
    assert_rejected(&namesrv_address, "cluster retire a --yes --force", &older);
    old.freeze();
    assert_rejected(&namesrv_address, "cluster rebalance --topic orders --yes --force", &older);

    cluster.kill_broker(1);
    cluster.restart(1);
    eventually("its version is unknown", || {
        cli::ringmq(&namesrv_address, "cluster retire a --yes")
            .stderr
            .contains("its version is unknown")
    });
    let forced = cli::ringmq(&namesrv_address, "cluster retire a --yes --force");
    assert_eq!(forced.code, Some(0), "{forced:?}");
}
