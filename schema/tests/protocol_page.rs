//! `PROTOCOL.md` has the same numbers, names, layouts and example values as the code.

#![allow(clippy::unwrap_used)] // A test says what went wrong by panicking.

use ringmq_schema::build::{FrameBuilder, MessageSpec, RecordBuilder};
use ringmq_schema::connection::{Ping, PingArgs};
use ringmq_schema::error::{Retry, Status};
use ringmq_schema::frame;
use ringmq_schema::limits;
use ringmq_schema::opcode::{Opcode, Permission, RequestTarget};
use ringmq_schema::placement::{fnv1a, mix_bits, route_hash, shard_of_group, shard_of_queue};
use ringmq_schema::record::{self, RecordKind};
use std::fmt::Write;

const PAGE: &str = include_str!("../PROTOCOL.md");

#[track_caller]
fn assert_documented(text: &str) {
    assert!(PAGE.contains(text), "PROTOCOL.md does not say:\n{text}");
}

#[test]
fn every_opcode_is_documented() {
    for opcode in Opcode::ALL {
        let permission = match opcode.permission() {
            Permission::Open => "open",
            Permission::Publish => "publish",
            Permission::Subscribe => "subscribe",
            Permission::Create => "create",
            Permission::Update => "update",
            Permission::Delete => "delete",
            Permission::Get => "get",
            Permission::List => "list",
            Permission::Peer => "peer",
        };
        let place = match opcode.place() {
            RequestTarget::Connection => "connection",
            RequestTarget::Shard => "shard",
            RequestTarget::Home => "home",
            RequestTarget::NameServer => "name server",
        };
        let code = opcode.code();
        let name = opcode.name();
        assert_documented(&format!("\n| {code} | `{name}` | {permission} | {place} |"));
    }
}

#[test]
fn every_status_is_documented() {
    for status in Status::ALL {
        let retry = match status.retry() {
            Retry::Never => "never",
            Retry::Here => "here",
            Retry::Elsewhere => "elsewhere",
            Retry::AfterRefresh => "after refresh",
        };
        assert_documented(&format!("\n| {} | `{}` | {retry} |", status.code(), status.name()));
    }
}

#[test]
fn every_record_kind_is_documented() {
    for code in 0..=u8::MAX {
        if let Some(kind) = RecordKind::from_code(code) {
            assert_documented(&format!("\n| {code} | `{kind:?}` |"));
        }
    }
}

#[test]
fn example_hashes_match() {
    for text in ["", "a", "billing"] {
        assert_documented(&format!("fnv1a({text:?}) = {:#018x}", fnv1a(text.as_bytes())));
    }
    for value in [0, 1, u64::MAX] {
        assert_documented(&format!("mix({value:#x}) = {:#018x}", mix_bits(value)));
    }
    for (topic, queue, shards) in [(1, 0, 4), (1, 1, 4), (1, 3, 4), (7, 5, 3), (1000, 0, 2)] {
        let shard = shard_of_queue(topic, queue, shards);
        assert_documented(&format!("shard_of_queue({topic}, {queue}, {shards}) = {shard}"));
    }
    for (group, shards) in [("billing", 4), ("billing", 3), ("audit", 4)] {
        assert_documented(&format!(
            "shard_of_group({group:?}, {shards}) = {}",
            shard_of_group(group, shards)
        ));
    }
    let hash = route_hash("orders", 3, 17, 8, 8, 6, 0);
    assert_documented(&format!("route_hash(\"orders\", 3, 17, 8, 8, 6, 0) = {hash:#018x}"));
    for tag in ["paid", "refunded"] {
        assert_documented(&format!("tag_hash({tag:?}) = {:#010x}", record::tag_hash(tag)));
        assert_eq!(record::tag_hash(tag), record::key_hash(tag));
    }
}

#[test]
fn example_frames_match() {
    let mut bytes = Vec::new();
    FrameBuilder::new().request(&mut bytes, Opcode::Ping, frame::ANY_SHARD, 7, &[], |fbb| {
        Ping::create(fbb, &PingArgs { sent_ms: 42 })
    });
    assert_documented(&hex_dump(&bytes));
    let mut bytes = Vec::new();
    FrameBuilder::new().empty_response(&mut bytes, Opcode::GroupLeave.code(), 9);
    assert_documented(&hex_dump(&bytes));
}

#[test]
fn the_example_record_matches() {
    let spec = MessageSpec {
        body: b"hello",
        tag: Some("paid"),
        keys: &["42"],
        message_id: *b"\x01\x93\x4f\x00\x00\x00\x70\x00\x80\x00\x00\x00\x00\x00\x00\x01",
        born_ms: 1_700_000_000_000,
        ..MessageSpec::default()
    };
    let mut run = Vec::new();
    RecordBuilder::new().append(&mut run, 3, 5, &spec).unwrap();
    assert_documented(&hex_dump(&run));
}

fn hex_dump(bytes: &[u8]) -> String {
    let mut text = String::new();
    for (at, line) in bytes.chunks(16).enumerate() {
        let hex: Vec<_> = line.iter().map(|byte| format!("{byte:02x}")).collect();
        writeln!(text, "{:04x}  {}", at * 16, hex.join(" ")).unwrap();
    }
    text
}

#[test]
fn limits_are_documented() {
    for (name, value) in [
        ("TOPIC_NAME_BYTES_MAX", limits::TOPIC_NAME_BYTES_MAX),
        ("GROUP_NAME_BYTES_MAX", limits::GROUP_NAME_BYTES_MAX),
        ("BODY_BYTES_MAX", limits::BODY_BYTES_MAX),
        ("PROPERTIES_BYTES_MAX", limits::PROPERTIES_BYTES_MAX),
        ("PROPERTIES_MAX", limits::PROPERTIES_MAX),
        ("KEYS_MAX", limits::KEYS_MAX),
        ("LENIENT_COUNT_MAX", limits::LENIENT_COUNT_MAX),
        ("LOCK_AFTER_START_MS", limits::LOCK_AFTER_START_MS as usize),
        ("RECORD_OVERHEAD_BYTES_MAX", limits::RECORD_OVERHEAD_BYTES_MAX),
        ("RECORD_BYTES_MAX", limits::RECORD_BYTES_MAX),
        ("BATCH_BYTES_MAX", limits::BATCH_BYTES_MAX),
        ("BATCH_RECORDS_MAX", limits::BATCH_RECORDS_MAX),
        ("TABLE_BYTES_MAX", limits::TABLE_BYTES_MAX),
        ("FRAME_BYTES_MAX", limits::FRAME_BYTES_MAX),
        ("FETCH_BYTES_MAX", limits::FETCH_BYTES_MAX),
        ("QUEUES_PER_REQUEST_MAX", limits::QUEUES_PER_REQUEST_MAX),
        ("FIND_RECORDS_MAX", limits::FIND_RECORDS_MAX),
        ("POP_RECORDS_MAX", limits::POP_RECORDS_MAX),
        ("FUNCTION_BYTES_MAX", limits::FUNCTION_BYTES_MAX),
        ("INBOXES_MAX", limits::INBOXES_MAX),
        ("ACTING_USERS_MAX", limits::ACTING_USERS_MAX),
        ("INBOX_NAME_BYTES_MAX", limits::INBOX_NAME_BYTES_MAX),
        ("RECEIPTS_MAX", limits::RECEIPTS_MAX),
        ("CLIENT_ID_BYTES_MAX", limits::CLIENT_ID_BYTES_MAX),
        ("LIST_CLIENTS_MAX", limits::LIST_CLIENTS_MAX),
        ("INVISIBLE_MS_MIN", limits::INVISIBLE_MS_MIN as usize),
        ("GROUP_INVISIBLE_MS_MIN", limits::GROUP_INVISIBLE_MS_MIN as usize),
        ("INVISIBLE_MS_MAX", limits::INVISIBLE_MS_MAX as usize),
        ("LONG_POLL_MS_MAX", limits::LONG_POLL_MS_MAX as usize),
        ("QUEUES_PER_TOPIC_MAX", limits::QUEUES_PER_TOPIC_MAX as usize),
        ("LAYOUT_BYTES_MAX", limits::LAYOUT_BYTES_MAX),
        ("GROWTH_ENDS_MAX", limits::GROWTH_ENDS_MAX),
        ("VERIFIER_DEPTH_MAX", limits::VERIFIER_DEPTH_MAX),
        ("VERIFIER_TABLES_MAX", limits::VERIFIER_TABLES_MAX),
        ("VERIFIER_RESPONSE_TABLES_MAX", limits::VERIFIER_RESPONSE_TABLES_MAX),
        ("QUEUES_DEFAULT", limits::QUEUES_DEFAULT as usize),
    ] {
        assert_documented(&format!("\n| `{name}` | {value} |"));
    }
}
