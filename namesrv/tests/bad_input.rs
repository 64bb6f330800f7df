//! Any input from the network gets a clear error, and the server continues (promise: no-trust).

use crate::peer::{NamesrvTestClient, config, expected_route, start, topic};
use ringmq_namesrv::{NameServer, NamesrvConfig};
use ringmq_schema::build::FrameBuilder;
use ringmq_schema::connection::{Hello, HelloArgs, Ping, PingAnswer, PingArgs};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, ANY_SHARD, FrameHeader, HEADER_BYTES};
use ringmq_schema::opcode::Opcode;
use ringmq_schema::route::{QueryRoute, QueryRouteArgs};
use ringmq_schema::zerocopy::IntoBytes;
use ringmq_test_kit::WAIT_TIMEOUT;
use std::io::Write;
use std::time::Duration;

fn raw_frame(code: u16, table: &[u8], records: &[u8]) -> Vec<u8> {
    let header = FrameHeader::new(code, 0, ANY_SHARD, Status::Ok, 77, table.len(), records.len());
    let mut bytes = header.as_bytes().to_vec();
    bytes.extend_from_slice(table);
    bytes.resize(HEADER_BYTES + frame::padded_len(table.len()), 0);
    bytes.extend_from_slice(records);
    bytes
}

#[test]
fn bytes_that_are_no_frames_close_the_connection_with_a_reason() {
    let server = start(config());
    let long = FrameHeader::new(64, 0, 0, Status::Ok, 1, 64, 1 << 30);
    let mut version = raw_frame(1, &[], &[]);
    version[8] = 9;
    let checksum = crc32fast::hash(&version[..28]).to_le_bytes();
    version[28..].copy_from_slice(&checksum);
    let mut flipped = raw_frame(1, &[], &[]);
    flipped[12] ^= 1;
    let cases: [(Vec<u8>, Status, &str); 5] = [
        (b"GET / HTTP/1.1\r\nHost: x\r\n\r\n".to_vec(), Status::BadFrame, "not a RingMQ frame"),
        (vec![0xff; 4096], Status::BadFrame, "not a RingMQ frame"),
        (long.as_bytes().to_vec(), Status::FrameTooLarge, "at most"),
        (version, Status::VersionMismatch, "version 9"),
        (flipped, Status::BadFrame, "checksum"),
    ];
    for (bytes, status, text) in cases {
        for greeted in [false, true] {
            let mut peer = if greeted {
                NamesrvTestClient::new(&server)
            } else {
                NamesrvTestClient::without_hello(&server)
            };
            peer.stream.write_all(&bytes).unwrap();
            let rejected = peer.read();
            assert_eq!(rejected.status, status);
            rejected.assert_error_contains(text);
            peer.assert_closed();
        }
    }
    NamesrvTestClient::new(&server).query_routes(&["t"], false);
    server.stop().unwrap();
}

#[test]
fn an_older_broker_cannot_register() {
    let server = start(config());
    // The features are those that brokers of 0.4.0 and of 0.5.0 send.
    let register = |broker, features| {
        let mut peer = NamesrvTestClient::without_hello(&server);
        let args = HelloArgs { version: 1, features, ..HelloArgs::default() };
        assert_eq!(peer.call(Opcode::Hello, |fbb| Hello::create(fbb, &args)).status, Status::Ok);
        peer.register(broker, 1, &[])
    };
    let refused = register("old", 0x7d00);
    assert_eq!(refused.status, Status::Unsupported);
    assert_eq!(
        refused.error_message(),
        "broker old at 127.0.0.1:10911 is older than 0.5.0: upgrade it to 0.5.0 first"
    );
    assert_eq!(register("released", 0x200_7d00).status, Status::Ok);
    server.stop().unwrap();
}

#[test]
fn invalid_requests_are_rejected_and_the_connection_stays_open() {
    let server = start(config());
    let mut peer = NamesrvTestClient::without_hello(&server);
    let rejected = peer.query_routes(&["t"], false);
    assert_eq!(rejected.status, Status::HelloRequired);
    let old = peer.call(Opcode::Hello, |fbb| Hello::create(fbb, &HelloArgs::default()));
    assert_eq!(old.status, Status::VersionMismatch);

    let mut peer = NamesrvTestClient::new(&server);
    let garbage: Vec<u8> = (0..100).map(|i| (i * 37 + 11) as u8).collect();
    let cases: [(Vec<u8>, Status, &str); 6] = [
        (raw_frame(999, &[], &[]), Status::UnknownOpcode, "999"),
        (raw_frame(Opcode::Produce.code(), &[], &[]), Status::Unsupported, "Produce"),
        (raw_frame(Opcode::Controller.code(), &[], &[]), Status::Unsupported, "Controller"),
        (raw_frame(Opcode::QueryRoute.code(), &garbage, &[]), Status::BadRequest, "QueryRoute"),
        (raw_frame(Opcode::RegisterBroker.code(), &[], &[]), Status::BadRequest, "RegisterBroker"),
        (raw_frame(Opcode::Ping.code(), &[], &[0; 16]), Status::BadRequest, "16 bytes"),
    ];
    for (bytes, status, text) in cases {
        peer.stream.write_all(&bytes).unwrap();
        let rejected = peer.read();
        assert_eq!((rejected.status, rejected.correlation), (status, 77));
        rejected.assert_error_contains(text);
    }
    let rejected = peer.query_routes(&["a b"], false);
    assert_eq!(rejected.status, Status::BadName);
    let rejected = peer.register("has space", 1, &[]);
    assert_eq!(rejected.status, Status::BadRequest);
    let rejected = peer.register("a", 1, &[topic("bad/name", 1)]);
    assert_eq!(rejected.status, Status::BadRequest);
    rejected.assert_error_contains("bad/name");
    let pong = peer.call(Opcode::Ping, |fbb| Ping::create(fbb, &PingArgs { sent_ms: 5 }));
    assert_eq!(frame::read_table::<PingAnswer>(&pong.table).unwrap().sent_ms(), 5);
    server.stop().unwrap();
}

#[test]
fn a_partial_frame_or_a_missing_hello_times_out() {
    let short = Duration::from_millis(100);
    let server = start(NamesrvConfig { handshake_timeout: short, ..config() });
    let mut silent = NamesrvTestClient::without_hello(&server);
    silent.read().assert_error_contains("no Hello within 100ms");
    silent.assert_closed();
    server.stop().unwrap();
    let server = start(NamesrvConfig { frame_timeout: short, ..config() });
    let frame = raw_frame(Opcode::QueryRoute.code(), &[0; 64], &[]);
    for end in [1, 10, HEADER_BYTES, HEADER_BYTES + 10] {
        let mut peer = NamesrvTestClient::new(&server);
        peer.stream.write_all(&frame[..end]).unwrap();
        peer.read().assert_error_contains("rest of a frame");
        peer.assert_closed();
    }
    server.stop().unwrap();
}

#[test]
fn an_idle_connection_is_closed_and_a_busy_one_is_not() {
    let server = start(NamesrvConfig { idle_timeout: Duration::from_secs(1), ..config() });
    let mut idle = NamesrvTestClient::new(&server);
    let mut busy = NamesrvTestClient::new(&server);
    let started = std::time::Instant::now();
    while started.elapsed() < Duration::from_millis(1_200) {
        busy.query_routes(&["t"], false);
    }
    idle.assert_closed();
    busy.query_routes(&["t"], false);
    server.stop().unwrap();
}

#[test]
fn limit_errors_name_the_limit() {
    let small = NamesrvConfig {
        connections_max: 2,
        subscriptions_max: 2,
        topics_per_query_max: 3,
        topics_per_broker_max: 1,
        ..config()
    };
    let server = start(small);
    let mut first = NamesrvTestClient::new(&server);
    let mut second = NamesrvTestClient::new(&server);
    let mut third = NamesrvTestClient::without_hello(&server);
    let rejected = third.read();
    assert_eq!(rejected.status, Status::TooManyConnections);
    rejected.assert_error_contains("has 2 connections");
    third.assert_closed();
    let rejected = first.query_routes(&["a", "b", "c", "d"], false);
    assert_eq!(rejected.status, Status::TooMany);
    first.query_routes(&["a", "b", "c"], true).assert_error_contains("at most 2");
    first.query_routes(&["a", "b"], true).routes();
    let rejected = second.register("a", 1, &[topic("a", 1), topic("b", 2)]);
    assert_eq!(rejected.status, Status::TooMany);
    second.register("a", 1, &[topic("a", 1)]);
    assert_eq!(first.next_push(), [expected_route("a", &[("a", 1)])]);
    server.stop().unwrap();
}

#[test]
fn a_subscriber_that_does_not_drain_is_closed_and_others_go_on() {
    let short = Duration::from_millis(200);
    let server = start(NamesrvConfig { write_timeout: short, ..config() });
    let mut stalled = NamesrvTestClient::new(&server);
    let mut broker = NamesrvTestClient::new(&server);
    let names: Vec<String> = (0..4_000).map(|n| format!("{n:0>120}")).collect();
    let names: Vec<&str> = names.iter().map(String::as_str).collect();
    stalled.query_routes(&names, true);
    // Sends requests and never reads a response: megabytes that fit into no socket buffer.
    for _ in 0..40 {
        let mut out = Vec::new();
        for name in names.chunks(1_000) {
            FrameBuilder::new().request(&mut out, Opcode::QueryRoute, ANY_SHARD, 9, &[], |fbb| {
                let names: Vec<_> = name.iter().map(|name| fbb.create_string(name)).collect();
                let topics = Some(fbb.create_vector(&names));
                QueryRoute::create(fbb, &QueryRouteArgs { topics, subscribe: false })
            });
        }
        stalled.stream.set_write_timeout(Some(WAIT_TIMEOUT)).unwrap();
        if stalled.stream.write_all(&out).is_err() {
            break;
        }
        broker.query_routes(&["t"], false);
    }
    let error = stalled.stream.write_all(&vec![0; 1 << 20]).expect_err("closed by the server");
    assert_ne!(error.kind(), std::io::ErrorKind::WouldBlock, "{error}");
    broker.register("a", 1, &[topic("t", 1)]);
    assert_eq!(broker.query_routes(&["t"], false).routes(), [expected_route("t", &[("a", 1)])]);
    server.stop().unwrap();
}

#[test]
fn a_taken_port_and_an_open_network_are_refused_at_start() {
    let server = start(config());
    let taken = NamesrvConfig { listen: server.address(), ..config() };
    let error = format!("{:#}", NameServer::start(taken).unwrap_err());
    assert!(error.contains(&server.address().to_string()), "{error}");
    let open = NamesrvConfig { listen: "0.0.0.0:0".parse().unwrap(), ..config() };
    let error = format!("{:#}", NameServer::start(open).unwrap_err());
    assert!(error.contains("--insecure"), "{error}");
    server.stop().unwrap();
}
