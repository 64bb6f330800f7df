//! Whatever a client sends, it loses at most its own connection. The broker reports the reason and
//! continues.

use crate::wire::{BrokerProcess, RawConnection, data_dir};
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{ANY_SHARD, FrameHeader};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{QueryCluster, QueryClusterArgs};
use ringmq_schema::zerocopy::IntoBytes;
use ringmq_test_support::WAIT_TIMEOUT;
use std::io::Write;
use std::net::Shutdown;
use std::process::{Command, Stdio};
use std::time::{Duration, Instant};

fn header(opcode: u16, flags: u8, run_bytes: usize) -> FrameHeader {
    FrameHeader::new(opcode, flags, ANY_SHARD, Status::Ok, 7, 0, run_bytes)
}

fn ping(wire: &mut RawConnection) -> Status {
    let response = wire
        .request(Opcode::Ping, ANY_SHARD, &[], |fbb| Ping::create(fbb, &PingArgs { sent_ms: 1 }));
    response.status()
}

#[test]
fn invalid_frames_are_rejected_and_the_connection_closes() {
    let dir = BrokerProcess::temp_dir();
    let broker = BrokerProcess::start(&data_dir(&dir), &["--shards", "1"]);
    let mut good = RawConnection::connect(&broker.address, 0);
    let mut flipped = header(2, 0, 0).as_bytes().to_vec();
    flipped[9] ^= 0x40;
    let large = header(Opcode::Produce.code(), 0, 64 << 20);
    let response = header(2, 1, 0);
    let cases: [(&[u8], Status, u64); 4] = [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n", Status::BadFrame, 0),
        (&flipped, Status::BadFrame, 0),
        (large.as_bytes(), Status::FrameTooLarge, 7),
        (response.as_bytes(), Status::BadRequest, 7),
    ];
    for sends_hello in [false, true] {
        for (bytes, status, correlation) in cases {
            let mut wire = RawConnection::connect_without_hello(&broker.address);
            if sends_hello {
                wire.hello(0).expect_ok();
            }
            wire.stream.write_all(bytes).unwrap();
            // The broker discards further input, so that the client can still read the error.
            let _ = wire.stream.write_all(&vec![0; 1 << 20]);
            let response = wire.receive().expect("a refusal");
            assert_eq!(response.status(), status, "{}", response.error_text());
            assert_eq!(response.frame().header.correlation.get(), correlation);
            assert!(wire.is_closed());
        }
    }
    assert_eq!(ping(&mut good), Status::Ok);
}

#[test]
fn invalid_requests_are_rejected_and_the_connection_stays_open() {
    let dir = BrokerProcess::temp_dir();
    let broker =
        BrokerProcess::start(&data_dir(&dir), &["--shards", "2", "--max-frame-bytes", "128 KiB"]);
    let mut wire = RawConnection::connect_without_hello(&broker.address);
    assert_eq!(ping(&mut wire), Status::HelloRequired);
    assert!(wire.is_closed());
    let mut wire = RawConnection::connect_without_hello(&broker.address);
    assert_eq!(wire.hello(9).status(), Status::BadRequest);
    let mut wire = RawConnection::connect(&broker.address, 1);
    wire.stream.write_all(header(999, 0, 0).as_bytes()).unwrap();
    assert_eq!(wire.receive().unwrap().status(), Status::UnknownOpcode);
    let query = wire.request(Opcode::QueryCluster, ANY_SHARD, &[], |fbb| {
        QueryCluster::create(fbb, &QueryClusterArgs {})
    });
    assert!(query.error_text().contains("name server"), "{}", query.error_text());
    for opcode in
        [Opcode::Pop, Opcode::Authenticate, Opcode::Ping, Opcode::Fetch, Opcode::CreateTopic]
    {
        wire.stream.write_all(header(opcode.code(), 0, 64).as_bytes()).unwrap();
        wire.stream.write_all(&[0xff; 64]).unwrap();
        let response = wire.receive().unwrap();
        assert!(
            matches!(response.status(), Status::Unsupported | Status::BadRequest),
            "{opcode:?}"
        );
    }
    let topic = wire.create_topic("orders", 2);
    let error = wire.produce(topic, 0, 7, &[b"x"]).unwrap_err();
    assert!(error.contains("no shard 7"), "{error}");
    let error = wire.produce(topic + 1, 0, ANY_SHARD, &[b"x"]).unwrap_err();
    assert!(error.starts_with("UnknownTopic") || error.starts_with("WrongShard"), "{error}");
    assert_eq!(ping(&mut wire), Status::Ok);
}

#[test]
fn frames_may_arrive_byte_by_byte_or_exceed_the_receive_buffer() {
    let dir = BrokerProcess::temp_dir();
    let broker = BrokerProcess::start(&data_dir(&dir), &["--shards", "1"]);
    let mut wire = RawConnection::connect(&broker.address, 0);
    let topic = wire.create_topic("orders", 1);
    let large = vec![7; 3 << 20];
    for bodies in [vec![&large[..]], vec![&b"small"[..]; 3], vec![&large[..20_000]; 40]] {
        wire.produce(topic, 0, 0, &bodies).unwrap();
    }
    let found = wire.fetch(topic, 0, 0, 0);
    assert!(found[0] == large);
    let ping = header(Opcode::Ping.code(), 0, 0);
    for byte in ping.as_bytes() {
        wire.stream.write_all(&[*byte]).unwrap();
    }
    assert_eq!(wire.receive().unwrap().status(), Status::BadRequest, "a ping without its table");
}

#[test]
fn handshake_and_frame_timeouts_close_stalled_connections() {
    let dir = BrokerProcess::temp_dir();
    let flags = ["--shards", "1", "--handshake-timeout", "1s", "--frame-timeout", "1s"];
    let broker = BrokerProcess::start(&data_dir(&dir), &flags);
    let mut silent = RawConnection::connect_without_hello(&broker.address);
    let mut half = RawConnection::connect(&broker.address, 0);
    half.stream.write_all(&header(Opcode::Produce.code(), 0, 4096).as_bytes()[..20]).unwrap();
    let mut quiet = RawConnection::connect(&broker.address, 0);
    assert!(silent.is_closed());
    assert!(half.is_closed());
    assert_eq!(ping(&mut quiet), Status::Ok);
}

#[test]
fn a_half_closed_client_that_reads_no_responses_is_disconnected() {
    let dir = BrokerProcess::temp_dir();
    // The send timeout must not be what ends the connection.
    let flags = ["--shards", "1", "--max-connections", "1", "--send-timeout", "300s"];
    let broker = BrokerProcess::start(&data_dir(&dir), &flags);
    let mut stuck = RawConnection::connect(&broker.address, 0);
    let topic = stuck.create_topic("orders", 1);
    let body = vec![7; 60 << 10];
    for _ in 0..16 {
        stuck.produce(topic, 0, 0, &[&body]).unwrap();
    }
    // Enough unread responses that the broker stops reading, but too few for an immediate
    // disconnect.
    for _ in 0..56 {
        stuck.send_fetch(topic, 0, 0, 0);
    }
    stuck.stream.shutdown(Shutdown::Write).unwrap();
    let started = Instant::now();
    while RawConnection::connect_without_hello(&broker.address).hello(0).status()
        == Status::TooManyConnections
    {
        assert!(started.elapsed() < WAIT_TIMEOUT, "the connection is still there");
        std::thread::sleep(Duration::from_millis(20));
    }
}

#[test]
fn a_connection_above_the_limit_gets_an_error() {
    let dir = BrokerProcess::temp_dir();
    let broker =
        BrokerProcess::start(&data_dir(&dir), &["--shards", "1", "--max-connections", "3"]);
    let mut wires: Vec<_> = (0..3).map(|_| RawConnection::connect(&broker.address, 0)).collect();
    let mut surplus = RawConnection::connect_without_hello(&broker.address);
    let response = surplus.hello(0);
    assert_eq!(response.status(), Status::TooManyConnections, "{}", response.error_text());
    assert!(surplus.is_closed());
    assert_eq!(ping(&mut wires[2]), Status::Ok);
}

#[test]
fn connections_leave_descriptors_for_the_log_under_a_low_file_limit() {
    let dir = BrokerProcess::temp_dir();
    let stderr = dir.path().join("stderr");
    let broker = BrokerProcess::command(&data_dir(&dir));
    let mut command = Command::new("/bin/sh");
    command.args(["-c", r#"ulimit -n 100 && exec "$0" "$@""#]);
    command.arg(broker.get_program()).args(broker.get_args());
    command.args(["--shards", "1", "--segment-bytes", "1 MiB", "--unit-bytes", "256 KiB"]);
    command.env_clear().envs(broker.get_envs().filter_map(|(key, value)| Some((key, value?))));
    command.stdout(Stdio::piped()).stderr(std::fs::File::create(&stderr).unwrap());
    let broker = BrokerProcess::spawn(command);
    let mut producer = RawConnection::connect(&broker.address, 0);
    let topic = producer.create_topic("orders", 1);
    let mut held = Vec::new();
    for _ in 0..3 {
        let mut wire = RawConnection::connect_without_hello(&broker.address);
        while wire.hello(0).status() == Status::Ok {
            held.push(std::mem::replace(
                &mut wire,
                RawConnection::connect_without_hello(&broker.address),
            ));
        }
        assert!(wire.is_closed());
    }
    assert!((15..40).contains(&held.len()), "{} connections", held.len());
    let body = vec![7; 60 << 10];
    for _ in 0..8 << 4 {
        producer.produce(topic, 0, 0, &[&body]).unwrap();
    }
    let stderr = std::fs::read_to_string(stderr).unwrap();
    assert_eq!(stderr.matches("connections are refused").count(), 1, "{stderr}");
    assert!(!stderr.contains("Too many open files"), "{stderr}");
}
