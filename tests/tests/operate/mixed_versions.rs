//! The command line in a cluster that still has an older server.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use super::mock_broker::start_mock_broker;
use ringmq::TopicSpec;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloAnswer};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_test_kit::{CliCommand, Cluster, TestServer, eventually};
use std::io::Read as _;
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};

#[test]
fn an_old_broker_is_not_critical_and_blocks_compacted_topics_on_all_brokers() {
    // A 0.1.0 broker rejects every request but `Hello` as an unknown opcode.
    let old = start_mock_broker("old", 0, |out, opcode, correlation| {
        let status = Status::UnknownOpcode;
        FrameBuilder::new().error_response(out, opcode, correlation, status, "no such opcode");
    });
    let cluster = Cluster::builder().brokers(&["new", "old"]).build();
    cluster.broker("old").set_flag("--advertise", old);
    cluster.start_all();

    let findings = cluster.cli("doctor -o json --timeout 30s").output().text();
    assert!(findings.contains("0.1.0 cannot be checked: old"), "{findings}");
    assert!(!findings.contains("does not report its status"), "{findings}");

    let create = cluster.cli("topic create prices --latest-per-key --timeout 30s");
    create.fails_with(1, "upgrade old first");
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

/// `a` with a topic, and `b`. They have yet to start.
fn move_source_and_target() -> Cluster {
    let topic = TopicSpec::new("orders").on_broker("a");
    Cluster::builder().brokers(&["a", "b"]).topic_with(topic).build()
}

#[test]
fn no_queue_moves_while_a_broker_is_older() {
    let cluster = move_source_and_target();
    let namesrv = cluster.name_servers()[0].address();
    let hello: HelloFeatureBitsReader =
        |table| frame::read_table::<Hello<'_>>(table).unwrap().features();
    let proxy = start_feature_hiding_proxy(namesrv, Some(hello), None);
    cluster.broker("b").set_flag("--namesrv", proxy);
    cluster.start_all();
    let retire = cluster.cli("cluster retire a --yes --force");
    retire.fails_with(1, "a replica of b is older");
    cluster.broker("b").kill();
    retire.fails_with(1, "a replica of b is older");
    // Through an older name server, all brokers seem older, so the error names the name server.
    let old = start_feature_hiding_proxy(namesrv, None, Some(server_features)).to_string();
    let retire = CliCommand::new("cluster retire a --yes").namesrv(&old);
    retire.fails_with(1, &format!("name server {old} is older"));
}

#[test]
fn no_queue_moves_while_a_name_server_is_older_or_unknown() {
    let cluster = move_source_and_target();
    let target = cluster.broker("b");
    // Only `b` knows the old name server; the CLI does not.
    let old = TestServer::name_server("old").started();
    let proxy = start_feature_hiding_proxy(old.address(), None, Some(server_features));
    target.set_flag("--namesrv", format!("{};{proxy}", cluster.namesrv()));
    cluster.start_all();
    eventually("b is registered twice", || target.metric("ringmq_namesrv_links") > 1.0);
    let older = format!("name server {proxy} is older than 0.3.0");
    cluster.cli("cluster retire a --yes --force").fails_with(1, &older);
    old.freeze();
    cluster.cli("cluster rebalance --topic orders --yes --force").fails_with(1, &older);

    target.kill_and_restart();
    let retire = cluster.cli("cluster retire a --yes");
    retire.eventually(|output| output.stderr.contains("its version is unknown"));
    retire.arg("--force").succeeds();
}
