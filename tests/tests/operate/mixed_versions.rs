//! The command line in a cluster that still has an older server.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq::TopicSpec;
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloAnswer, HelloAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::cli;
use ringmq_tests::server::{BrokerOptions, binary, namesrv};
use ringmq_tests::site::{Site, wait_for_brokers};
use ringmq_tests::wait::eventually;
use std::io::{Read as _, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::process::Command;

/// Responds as 0.1.0 does to what came later: it has no features, and knows no such request.
fn serve_as_0_1_0(mut stream: TcpStream) -> std::io::Result<()> {
    let (mut received, mut buffer) = (Vec::new(), [0; 4096]);
    loop {
        while let Ok(Some(request)) = frame::parse(&received, u32::MAX) {
            let (header, mut out) = (request.header, Vec::new());
            let (opcode, correlation) = (header.opcode.get(), header.correlation.get());
            if opcode == Opcode::Hello.code() {
                FrameBuilder::new().answer(&mut out, opcode, correlation, 0, |fbb| {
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
                FrameBuilder::new().refuse(&mut out, opcode, correlation, status, "no such opcode");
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
fn an_old_broker_is_not_critical_and_keeps_a_compacted_topic_from_all_brokers() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let advertise = format!("--advertise={}", listener.local_addr().unwrap());
    std::thread::spawn(move || {
        for stream in listener.incoming().flatten() {
            std::thread::spawn(move || serve_as_0_1_0(stream));
        }
    });
    let folder = tempfile::tempdir().unwrap();
    let site = Site::of(folder.path(), &["new"], &[]).with_brokers(&["old"], &[&advertise]);
    site.run(async |_| ());
    let ringmq = |arguments: &[&str]| {
        let mut command = Command::new(binary("ringmq"));
        command.args(arguments).args(["--timeout", "30s", "--namesrv", &site.namesrv()]);
        let output = command.output().unwrap();
        (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).unwrap())
    };

    let (_, found) = ringmq(&["doctor", "-o", "json"]);
    assert!(found.contains("0.1.0 cannot be checked: old"), "{found}");
    assert!(!found.contains("does not report its status"), "{found}");

    let (code, text) = ringmq(&["topic", "create", "prices", "--latest-per-key"]);
    assert!(code == Some(1) && text.contains("upgrade old first"), "{text}");
    assert!(site.run(async |client| client.admin().topics_of("new").await.unwrap().is_empty()));
}

/// Reads the features of a `Hello` or of its response.
type Features = fn(&[u8]) -> u64;

fn of_server(table: &[u8]) -> u64 {
    frame::read_table::<HelloAnswer<'_>>(table).unwrap().features()
}

/// Copies a stream. With `features`, its first frame loses the features of moves and fixed topics.
fn pass(mut from: TcpStream, mut to: TcpStream, features: Option<Features>) -> std::io::Result<()> {
    const NEW: u64 = frame::FEATURE_MOVES | frame::FEATURE_FIXED_TOPICS;
    let (mut first, mut byte) = (Vec::new(), [0]);
    while frame::parse(&first, u32::MAX).unwrap().is_none() {
        from.read_exact(&mut byte)?;
        first.extend(byte);
    }
    if let Some(features) = features {
        let all = features(frame::parse(&first, u32::MAX).unwrap().unwrap().table);
        if all & NEW != 0 {
            let at = first.windows(8).position(|it| it == all.to_le_bytes()).unwrap();
            first[at..at + 8].copy_from_slice(&(all & !NEW).to_le_bytes());
        }
    }
    let copied = std::io::copy(&mut first.chain(from), &mut to);
    to.shutdown(Shutdown::Both).and(copied.map(drop))
}

/// A proxy through which the caller or the server looks too old to move queues.
fn aging(target: SocketAddr, caller: Option<Features>, server: Option<Features>) -> SocketAddr {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = listener.local_addr().unwrap();
    std::thread::spawn(move || {
        for near in listener.incoming().flatten() {
            let Ok(far) = TcpStream::connect(target) else { return };
            for (from, to, features) in [(&near, &far, caller), (&far, &near, server)] {
                let (from, to) = (from.try_clone().unwrap(), to.try_clone().unwrap());
                std::thread::spawn(move || pass(from, to, features));
            }
        }
    });
    address
}

/// Starts `a` with a topic, and `b` with these name servers. Returns the first name server of the site.
fn add_source_and_target(site: &mut Site, of_b: Vec<SocketAddr>) -> String {
    let first = site.name_servers[0].address();
    for (name, namesrv) in [("a", vec![first]), ("b", of_b)] {
        site.add_broker(BrokerOptions { namesrv, ..site.broker_options(name, &[]) });
    }
    site.run(async |client| {
        wait_for_brokers(&client, 2).await;
        client.admin().create_topic(TopicSpec::new("orders").on_broker("a")).await.unwrap();
    });
    first.to_string()
}

fn assert_refused(names: &str, line: &str, reason: &str) {
    let ran = cli::ringmq(names, line);
    assert!(ran.code == Some(1) && ran.err.contains(reason), "{ran:?}");
}

#[test]
fn no_queue_moves_while_a_broker_is_older() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::empty(folder.path(), &["names"]);
    let hello: Features = |table| frame::read_table::<Hello<'_>>(table).unwrap().features();
    let proxy = aging(site.name_servers[0].address(), Some(hello), None);
    let names = add_source_and_target(&mut site, vec![proxy]);
    assert_refused(&names, "cluster retire a --yes --force", "a replica of b is older");
    site.kill(1);
    assert_refused(&names, "cluster retire a --yes --force", "a replica of b is older");
    // At an older name server, all brokers seem to be older. So the error names that one.
    let old = aging(site.name_servers[0].address(), None, Some(of_server)).to_string();
    assert_refused(&old, "cluster retire a --yes", &format!("name server {old} is older"));
}

#[test]
fn no_queue_moves_while_a_name_server_is_older_or_unknown() {
    let folder = tempfile::tempdir().unwrap();
    let mut site = Site::empty(folder.path(), &["new"]);

    // Only `b` knows it, and the command line does not.
    let old = namesrv("old");
    let both = vec![site.name_servers[0].address(), aging(old.address(), None, Some(of_server))];
    let older = format!("name server {} is older than 0.3.0", both[1]);
    let names = add_source_and_target(&mut site, both);
    eventually("b is registered twice", || site.running(1).metric("ringmq_namesrv_links") > 1.0);
    assert_refused(&names, "cluster retire a --yes --force", &older);
    old.freeze();
    assert_refused(&names, "cluster rebalance --topic orders --yes --force", &older);

    site.kill(1);
    site.restart(1);
    eventually("its version is unknown", || {
        cli::ringmq(&names, "cluster retire a --yes").err.contains("its version is unknown")
    });
    let forced = cli::ringmq(&names, "cluster retire a --yes --force");
    assert_eq!(forced.code, Some(0), "{forced:?}");
}
