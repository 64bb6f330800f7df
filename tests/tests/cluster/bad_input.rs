//! promise: no-trust. The broker responds to any bad input with a clear error, and keeps serving.

use ringmq_schema::admin::{CreateTopic, CreateTopicArgs, Topic, TopicArgs};
use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::consume::{
    CommitEntry, CommitOffsets, CommitOffsetsArgs, Fetch, FetchAnswer, FetchArgs, FetchQueue,
    GroupHeartbeat, GroupHeartbeatArgs, MemberId,
};
use ringmq_schema::error::Status;
use ringmq_schema::frame::{self, ANY_SHARD, FrameHeader};
use ringmq_schema::limits;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::shard_of_queue;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{RecordHeader, RecordKind, record_bytes};
use ringmq_schema::zerocopy::IntoBytes;
use ringmq_test_kit::{TestServer, assert_contains, eventually};
use ringmq_tests::wire::{QueueTarget, WireClient, WireResponse, encode_records};
use std::io::{ErrorKind, Read, Write};
use std::time::Duration;

struct StandaloneBroker {
    process: TestServer,
    data_dir: tempfile::TempDir,
}

fn start_broker(flags: &[&str]) -> StandaloneBroker {
    let data_dir = tempfile::tempdir().unwrap();
    let process = TestServer::broker("broker-a", data_dir.path()).with_flags(flags).started();
    StandaloneBroker { process, data_dir }
}

impl StandaloneBroker {
    fn connect(&self) -> WireClient {
        WireClient::connect(self.process.address(), ANY_SHARD).unwrap()
    }

    fn connect_without_hello(&self) -> WireClient {
        WireClient::connect_without_hello(self.process.address()).unwrap()
    }

    /// Checks that the broker still creates a topic and stores a message.
    fn assert_serving(&self) {
        let mut connection = self.connect();
        let topic = connection.create_topic("goes-on", 2).unwrap();
        let target = connection.target(topic, 1);
        let records = encode_records(topic, 1, &[b"still here".to_vec()]);
        let id = connection.produce(target, &records, 1, Flush::Sync).unwrap();
        let response = connection.receive().unwrap();
        assert_eq!(response.correlation, id);
        assert_eq!(response.status, Status::Ok, "{}", response.error_message());
    }
}

/// Sends raw bytes, and returns the broker's response. The broker must then close the connection.
fn send_raw_expecting_close(mut connection: WireClient, bytes: &[u8]) -> WireResponse {
    connection.stream.write_all(bytes).unwrap();
    let response = connection.receive().expect("an answer before the connection closes");
    assert!(is_closed(&mut connection), "nothing more can be understood on this connection");
    response
}

fn is_closed(connection: &mut WireClient) -> bool {
    match connection.stream.read(&mut [0; 1024]) {
        Ok(count) => count == 0,
        Err(error) => error.kind() == ErrorKind::ConnectionReset,
    }
}

fn assert_rejected(response: &WireResponse, status: Status, words: &[&str]) {
    let text = response.error_message();
    assert_eq!(response.status, status, "{text}");
    assert_contains(text, words);
}

fn heartbeat(connection: &mut WireClient, shard: u16, group: &str, member: u64) -> WireResponse {
    let response = connection.call(Opcode::GroupHeartbeat, shard, &[], |fbb| {
        let (group, member) = (Some(fbb.create_string(group)), Some(&MemberId::new(1, member)));
        GroupHeartbeat::create(fbb, &GroupHeartbeatArgs { group, member, ..Default::default() })
    });
    response.unwrap()
}

#[test]
fn malformed_frames_are_rejected() {
    let broker = start_broker(&[]);
    let http = send_raw_expecting_close(broker.connect_without_hello(), b"GET / HTTP/1.1\r\n\r\n");
    assert_rejected(&http, Status::BadFrame, &["RMQ1"]);
    let send = |bytes: &[u8]| send_raw_expecting_close(broker.connect(), bytes);
    assert_rejected(&send(&[0xff; 64]), Status::BadFrame, &["not a RingMQ frame"]);
    let good = FrameHeader::new(Opcode::Ping.code(), 0, ANY_SHARD, Status::Ok, 1, 0, 0);
    let mut corrupt = good;
    corrupt.correlation = 2.into();
    assert_rejected(&send(corrupt.as_bytes()), Status::BadFrame, &["checksum"]);
    let mut other = good.as_bytes().to_vec();
    other[8] = 9;
    let checksum = crc32fast::hash(&other[..28]);
    other[28..32].copy_from_slice(&checksum.to_le_bytes());
    assert_rejected(&send(&other), Status::VersionMismatch, &["version 9"]);
    broker.assert_serving();
}

#[test]
fn an_oversized_frame_is_rejected_by_its_header() {
    let broker = start_broker(&["--max-frame-bytes=1 MiB"]);
    // The header alone: the broker must not wait for the rest.
    let header = FrameHeader::new(Opcode::Produce.code(), 0, ANY_SHARD, Status::Ok, 7, 8, 3 << 20);
    let response = send_raw_expecting_close(broker.connect(), header.as_bytes());
    assert_rejected(&response, Status::FrameTooLarge, &["1048576"]);
    broker.assert_serving();
}

#[test]
fn incomplete_frames_and_idle_connections_time_out() {
    let broker = start_broker(&[
        "--handshake-timeout=300ms",
        "--frame-timeout=300ms",
        "--idle-timeout=600ms",
    ]);
    let mut silent = broker.connect_without_hello();
    let mut half = broker.connect();
    half.stream
        .write_all(&FrameHeader::new(10, 0, 0, Status::Ok, 1, 8, 80).as_bytes()[..20])
        .unwrap();
    let mut body = broker.connect();
    body.stream.write_all(FrameHeader::new(10, 0, 0, Status::Ok, 1, 8, 80).as_bytes()).unwrap();
    let mut idle = broker.connect();
    for connection in [&mut silent, &mut half, &mut body, &mut idle] {
        // An error response may come first, but the connection must be closed.
        while connection.receive().is_ok() {}
    }
    broker.assert_serving();
}

#[test]
fn requests_before_hello_and_unknown_opcodes_are_rejected() {
    let broker = start_broker(&[]);
    let mut connection = broker.connect_without_hello();
    let response = connection
        .call(Opcode::Ping, ANY_SHARD, &[], |fbb| Ping::create(fbb, &PingArgs::default()))
        .unwrap();
    assert_rejected(&response, Status::HelloRequired, &["Hello"]);
    let mut connection = broker.connect();
    let header = FrameHeader::new(999, 0, ANY_SHARD, Status::Ok, 5, 0, 0);
    connection.stream.write_all(header.as_bytes()).unwrap();
    assert_rejected(&connection.receive().unwrap(), Status::UnknownOpcode, &["999"]);
    broker.assert_serving();
}

#[test]
fn random_request_tables_are_rejected() {
    let broker = start_broker(&[]);
    let mut connection = broker.connect();
    let mut seed = 1u64;
    for opcode in Opcode::ALL.iter().filter(|o| **o != Opcode::Hello) {
        for length in [0usize, 4, 8, 60, 404, 4000] {
            let mut table = vec![0u8; length];
            for byte in &mut table {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1);
                *byte = (seed >> 33) as u8;
            }
            let header = FrameHeader::new(opcode.code(), 0, ANY_SHARD, Status::Ok, 6, length, 0);
            connection.stream.write_all(header.as_bytes()).unwrap();
            table.resize(frame::padded_len(length), 0);
            connection.stream.write_all(&table).unwrap();
            let response = connection.receive().unwrap();
            // Requests without parameters ignore their table.
            let ignores_table = matches!(opcode, Opcode::QueryShard | Opcode::Ping);
            assert!(
                ignores_table || response.status != Status::Ok,
                "{} took garbage",
                opcode.name()
            );
        }
    }
    broker.assert_serving();
}

#[test]
fn unknown_topics_queues_and_groups_are_rejected() {
    let broker = start_broker(&[]);
    let mut connection = broker.connect();
    let topic = connection.create_topic("orders", 2).unwrap();
    let shards = connection.shards;
    let mut produce = |topic: u32, queue: u32| {
        let records = encode_records(topic, queue, &[vec![1]]);
        connection.call_produce(connection.target(topic, queue), &records, 1, Flush::Sync).unwrap()
    };
    assert_rejected(&produce(topic + 50, 0), Status::UnknownTopic, &["name server"]);
    assert_rejected(&produce(topic, 2), Status::UnknownQueue, &["2 write queues", "no queue 2"]);
    let shard = shard_of_queue(topic, 0, shards);
    let wrong = QueueTarget { topic, queue: 0, shard: 1 - shard };
    let records = encode_records(topic, 0, &[vec![1]]);
    let response = connection.call_produce(wrong, &records, 1, Flush::Sync).unwrap();
    assert_rejected(&response, Status::WrongShard, &["is on shard"]);

    let response = connection
        .call(Opcode::CommitOffsets, shard, &[], |fbb| {
            let entries = Some(fbb.create_vector(&[CommitEntry::new(topic, 0, 0, 0, 0, 0)]));
            let args = CommitOffsetsArgs { group: 77, entries, ..CommitOffsetsArgs::default() };
            CommitOffsets::create(fbb, &args)
        })
        .unwrap();
    assert_rejected(&response, Status::UnknownGroup, &["77"]);

    let mut out_of_range = |offset: u64, queue: u32| {
        let shard = shard_of_queue(topic, queue, shards);
        let response = connection.call(Opcode::Fetch, shard, &[], |fbb| {
            let queues = Some(fbb.create_vector(&[FetchQueue::new(topic, queue, offset, 0, 0, 0)]));
            Fetch::create(fbb, &FetchArgs { queues, ..FetchArgs::default() })
        });
        let response = response.unwrap();
        assert_eq!(response.status, Status::Ok, "{}", response.error_message());
        let table = frame::read_table::<FetchAnswer<'_>>(&response.table).unwrap();
        Status::from_code(table.queues().unwrap().get(0).status())
    };
    assert_eq!(out_of_range(1, 0), Status::OffsetOutOfRange);
    assert_eq!(out_of_range(u64::MAX, 1), Status::OffsetOutOfRange);
    assert_eq!(out_of_range(0, 9), Status::UnknownQueue);
    broker.assert_serving();
}

#[test]
fn invalid_names_and_messages_are_rejected() {
    let broker = start_broker(&[]);
    let mut connection = broker.connect();
    for (name, word) in [("a b", "' '"), ("", "empty"), ("%DLQ%x", "reserved"), ("a/../b", "'/'")] {
        assert_contains(connection.create_topic(name, 1).unwrap_err(), &["BadName", word]);
    }
    let long = "x".repeat(limits::TOPIC_NAME_BYTES_MAX + 1);
    assert!(connection.create_topic(&long, 1).unwrap_err().to_string().contains("127"));
    assert!(connection.create_topic("none", 0).unwrap_err().to_string().contains("BadRequest"));
    let response = connection
        .call(Opcode::CreateTopic, ANY_SHARD, &[], |fbb| {
            let name = Some(fbb.create_string("perm"));
            let read_queues = 1;
            let write_queues = 1;
            let permission = 77;
            let args =
                TopicArgs { name, read_queues, write_queues, permission, ..TopicArgs::default() };
            let topic = Some(Topic::create(fbb, &args));
            CreateTopic::create(fbb, &CreateTopicArgs { topic })
        })
        .unwrap();
    assert_rejected(&response, Status::BadRequest, &["permission"]);
    let response = heartbeat(&mut connection, ANY_SHARD, "no such/name", 2);
    assert_rejected(&response, Status::BadName, &["' '"]);

    let topic = connection.create_topic("orders", 1).unwrap();
    let target = connection.target(topic, 0);
    let mut send = |records: &[u8], count| {
        connection.call_produce(target, records, count, Flush::Sync).unwrap()
    };
    let good = encode_records(topic, 0, &[vec![7; 100]]);
    let mut corrupt = good.clone();
    corrupt[200] ^= 1;
    assert_rejected(&send(&corrupt, 1), Status::BadChecksum, &["checksum"]);
    assert_rejected(&send(&good, 2), Status::BadRecord, &["1 records where the request says 2"]);
    assert_rejected(&send(&[], 0), Status::BadRecord, &["0 records"]);
    assert_rejected(&send(&good[..good.len() - 8], 1), Status::BadRecord, &["ends within"]);
    assert_rejected(
        &send(&encode_records(topic, 5, &[vec![1]]), 1),
        Status::BadRecord,
        &["another topic or queue"],
    );
    let mut delayed = Vec::new();
    let spec = MessageSpec { body: b"x", deliver_ms: i64::MAX, ..MessageSpec::default() };
    RecordBuilder::new().append(&mut delayed, topic, 0, &spec).unwrap();
    assert_rejected(&send(&delayed, 1), Status::BadRecord, &["40 days"]);
    let mixed = [&good[..], &delayed[..]].concat();
    assert_rejected(&send(&mixed, 2), Status::BadRecord, &["delayed messages and others"]);
    broker.assert_serving();
}

#[test]
fn a_body_above_four_mebibytes_is_rejected() {
    let broker = start_broker(&[]);
    let mut connection = broker.connect();
    let topic = connection.create_topic("orders", 1).unwrap();
    let target = connection.target(topic, 0);
    // The builder rejects a larger body than this, so the oversized record below is encoded by
    // hand.
    let largest = vec![1; limits::BODY_BYTES_MAX];
    let records = encode_records(topic, 0, std::slice::from_ref(&largest));
    let response = connection.call_produce(target, &records, 1, Flush::Sync).unwrap();
    assert_eq!(response.status, Status::Ok, "{}", response.error_message());
    let fetched = connection.fetch(target, 0, 1000).unwrap();
    assert_eq!(fetched.bodies[0].1, largest);
    let body = vec![1u8; limits::BODY_BYTES_MAX + 100_000];
    let mut frame = Vec::new();
    let payload = {
        use ringmq_schema::message::{Message, MessageArgs};
        let mut fbb = ringmq_schema::flatbuffers::FlatBufferBuilder::new();
        let body = Some(fbb.create_vector(&body));
        let root = Message::create(&mut fbb, &MessageArgs { body, ..MessageArgs::default() });
        fbb.finish_minimal(root);
        fbb.finished_data().to_vec()
    };
    let mut header = RecordHeader::new(RecordKind::Message, payload.len());
    header.topic = topic.into();
    header.payload_checksum = crc32fast::hash(&payload).into();
    let mut record = header.as_bytes().to_vec();
    record.extend_from_slice(&payload);
    record.resize(record_bytes(payload.len()), 0);
    FrameBuilder::new().request(&mut frame, Opcode::Produce, target.shard, 9, &record, |fbb| {
        use ringmq_schema::produce::{Produce, ProduceArgs};
        Produce::create(fbb, &ProduceArgs { topic, records: 1, ..ProduceArgs::default() })
    });
    connection.stream.write_all(&frame).unwrap();
    let response = connection.receive().unwrap();
    assert_rejected(&response, Status::MessageTooLarge, &["at most"]);
    broker.assert_serving();
}

#[test]
fn a_connection_beyond_the_limit_is_rejected() {
    let broker = start_broker(&["--max-connections=3"]);
    let mut held = Vec::new();
    let rejection = loop {
        match WireClient::connect(broker.process.address(), ANY_SHARD) {
            Ok(connection) => held.push(connection),
            Err(error) => break error.to_string(),
        }
        assert!(held.len() <= 3);
    };
    assert!(rejection.contains("TooManyConnections"), "{rejection}");
    held.clear();
    eventually("a place is free again", || {
        WireClient::connect(broker.process.address(), ANY_SHARD).is_ok()
    });
}

#[test]
fn a_broker_does_not_start_with_a_bad_directory_port_or_flag() {
    let first = start_broker(&[]);
    let directory = tempfile::tempdir().unwrap();
    let address = first.process.address();
    let taken = [&*format!("--listen={}", address.ip()), &format!("--port={}", address.port())];
    for (data_dir, flags, reason) in [
        (first.data_dir.path(), &[][..], "another broker"),
        (directory.path(), &taken, "in use"),
        ("/proc/nowhere".as_ref(), &[], "/proc/nowhere"),
        (directory.path(), &["--segmnt-bytes=1 MiB"], "segment-bytes"),
        (directory.path(), &["--listen=0.0.0.0"], "insecure"),
    ] {
        let second = TestServer::broker("broker-b", data_dir).with_flags(flags);
        assert_contains(second.try_start().unwrap_err(), &[reason]);
    }
    first.assert_serving();
}

#[test]
fn a_broker_survives_random_bytes_on_many_connections() {
    let broker = start_broker(&["--frame-timeout=500ms", "--handshake-timeout=500ms"]);
    let mut seed = 7u64;
    for round in 0..100usize {
        let mut connection =
            if round % 2 == 0 { broker.connect_without_hello() } else { broker.connect() };
        let bytes: Vec<u8> = (0..round * 37)
            .map(|_| {
                seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(3);
                (seed >> 40) as u8
            })
            .collect();
        connection.stream.set_write_timeout(Some(Duration::from_secs(5))).unwrap();
        // The broker may have closed the connection meanwhile, which is a valid reaction.
        let _ = connection.stream.write_all(&bytes);
    }
    broker.assert_serving();
}

/// promise: bounded.
#[test]
fn topics_queues_members_and_fetches_beyond_their_limits_are_rejected() {
    let broker = start_broker(&[
        "--max-topics=3",
        "--max-queues=10",
        "--max-members=1",
        "--max-waiting-fetches=2",
    ]);
    let mut connection = broker.connect();
    let topic = connection.create_topic("one", 4).unwrap();
    connection.create_topic("two", 4).unwrap();
    assert_contains(connection.create_topic("wide", 4).unwrap_err(), &["TooMany", "at most 10"]);
    connection.create_topic("three", 1).unwrap();
    assert_contains(connection.create_topic("four", 1).unwrap_err(), &["TooMany", "3 topics"]);

    let group_shard = ringmq_schema::placement::shard_of_group("g", connection.shards);
    let mut join = |member| heartbeat(&mut connection, group_shard, "g", member);
    assert_eq!(join(1).status, Status::Ok);
    assert_rejected(&join(2), Status::TooMany, &["1 members"]);

    let shard = shard_of_queue(topic, 0, connection.shards);
    let mut wait = || {
        connection
            .send(Opcode::Fetch, shard, &[], |fbb| {
                let queues = Some(fbb.create_vector(&[FetchQueue::new(topic, 0, 0, 0, 0, 0)]));
                Fetch::create(fbb, &FetchArgs { queues, wait_ms: 60_000, ..FetchArgs::default() })
            })
            .unwrap()
    };
    let _first = wait();
    let _second = wait();
    let third = wait();
    let response = connection.receive().unwrap();
    assert_eq!(response.correlation, third);
    assert_rejected(&response, Status::Busy, &["2 fetches wait"]);
}
