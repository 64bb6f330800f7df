//! The command line in a cluster that still has a broker of 0.1.0.
#![allow(clippy::unwrap_used)] // A failure here is the test's.

use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{HelloAnswer, HelloAnswerArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame;
use ringmq_schema::opcode::Opcode;
use ringmq_tests::server::binary;
use ringmq_tests::site::Site;
use std::io::{Read as _, Write as _};
use std::net::{TcpListener, TcpStream};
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
