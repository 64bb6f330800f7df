//! Topics that keep the newest message of each key: whoever reads them from the first offset gets every key.
#![allow(clippy::unwrap_used)]

use crate::desk::{Desk, Files, Random};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::admin::{
    AlterTopic, AlterTopicArgs, CreateTopic, CreateTopicArgs, Topic, TopicAnswer, TopicArgs,
};
use ringmq_schema::build::{MessageSpec, RecordBuilder};
use ringmq_schema::connection::Refusal;
use ringmq_schema::consume::{FetchAnswer, FetchQueue};
use ringmq_schema::error::Status;
use ringmq_schema::frame::read_table;
use ringmq_schema::latest::write_permission;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{FLAG_KEPT, records};
use std::collections::BTreeMap;

fn config() -> ShardConfig {
    ShardConfig {
        segment_bytes: 64 << 10,
        unit_bytes: 16 << 10,
        small_unit_bytes: 8 << 10,
        tail_cache_bytes: 16 << 10,
        snapshot_bytes: 64 << 10,
        snapshot_pause_ms: 0,
        clock_hold_ms: 0,
        retention_ms: 60_000,
        ..ShardConfig::new(0, 1, 77)
    }
}

/// Settings of a topic of this kind.
fn settings(queues: u32) -> TopicArgs<'static> {
    TopicArgs {
        read_queues: queues,
        write_queues: queues,
        permission: write_permission(6, true),
        latest_per_key: true,
        ..TopicArgs::default()
    }
}

fn create(desk: &mut Desk, name: &str, settings: &TopicArgs<'_>) -> Result<u32, String> {
    let answer = desk.call(Opcode::CreateTopic, &[], |fbb| {
        let name = Some(fbb.create_string(name));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, ..*settings }));
        CreateTopic::create(fbb, &CreateTopicArgs { topic })
    });
    if answer.status != Status::Ok {
        return Err(refusal(&answer.table));
    }
    let answer = read_table::<TopicAnswer<'_>>(&answer.table).unwrap();
    assert_eq!(answer.topic().unwrap().latest_per_key(), settings.latest_per_key);
    Ok(answer.topic().unwrap().id())
}

fn alter(desk: &mut Desk, name: &str, settings: &TopicArgs<'_>) -> Result<bool, String> {
    let answer = desk.call(Opcode::AlterTopic, &[], |fbb| {
        let name = Some(fbb.create_string(name));
        let topic = Some(Topic::create(fbb, &TopicArgs { name, ..*settings }));
        AlterTopic::create(fbb, &AlterTopicArgs { topic })
    });
    if answer.status != Status::Ok {
        return Err(refusal(&answer.table));
    }
    let answer = read_table::<TopicAnswer<'_>>(&answer.table).unwrap();
    Ok(answer.topic().unwrap().latest_per_key())
}

fn refusal(table: &[u8]) -> String {
    read_table::<Refusal<'_>>(table).unwrap().message().unwrap().to_owned()
}

fn put(desk: &mut Desk, topic: u32, keys: &[&str], body: &[u8]) -> Result<(), (Status, String)> {
    let (mut builder, mut run) = (RecordBuilder::new(), Vec::new());
    let spec = MessageSpec { body, keys, ..MessageSpec::default() };
    builder.append(&mut run, topic, 0, &spec).unwrap();
    let sent = desk.produce(topic, 0, &run, 1, Flush::Sync);
    desk.handle(Input::TurnEnd);
    let answer = desk.take(sent).expect("answered");
    if answer.status == Status::Ok { Ok(()) } else { Err((answer.status, refusal(&answer.table))) }
}

/// Every message from the first offset on: key, body, and whether it was appended again.
fn read(desk: &mut Desk, topic: u32) -> Vec<(String, Vec<u8>, bool)> {
    let (mut next, mut all) = (0, Vec::new());
    loop {
        let sent = desk.fetch(&[FetchQueue::new(topic, 0, next, 0, 0, 0)], 0);
        desk.handle(Input::TurnEnd);
        let answer = desk.take(sent).expect("answered at once");
        let table = read_table::<FetchAnswer<'_>>(&answer.table).unwrap();
        // An answer names no queue that has nothing new.
        let Some(told) = table.queues().and_then(|queues| queues.iter().next()) else { return all };
        if Status::from_code(told.status()) == Status::OffsetOutOfRange {
            next = told.min_offset();
            continue;
        }
        for found in records(&answer.run) {
            let found = found.unwrap();
            let message = found.message().unwrap();
            let body = message.body().map_or(Vec::new(), |body| body.bytes().to_vec());
            let is_copy = found.header.flags.get() & FLAG_KEPT != 0;
            all.push((message.keys().unwrap().get(0).to_owned(), body, is_copy));
        }
        if told.next_offset() >= told.high_watermark() {
            return all;
        }
        next = told.next_offset();
    }
}

/// The newest message of each key that was not deleted.
fn table(desk: &mut Desk, topic: u32) -> BTreeMap<String, Vec<u8>> {
    let mut table = BTreeMap::new();
    for (key, body, _) in read(desk, topic) {
        if body.is_empty() {
            table.remove(&key)
        } else {
            table.insert(key, body)
        };
    }
    table
}

fn pass(desk: &mut Desk, ms: u64) {
    for _ in 0..ms.div_ceil(1_000) {
        desk.advance(1_000);
    }
}

/// Fills segments with messages that expire.
fn fill(desk: &mut Desk, other: u32, count: u32) {
    for _ in 0..count {
        put(desk, other, &[], &[1; 2_000]).unwrap();
    }
}

#[test]
fn keys_outlive_their_segments() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = create(&mut desk, "sessions", &settings(1)).unwrap();
    let other = desk.create_topic("orders", 1);
    for key in 0..300 {
        put(&mut desk, topic, &[&*format!("old-{key}"), "second"], &[9; 100]).unwrap();
    }
    put(&mut desk, topic, &["gone"], b"x").unwrap();
    put(&mut desk, topic, &["gone"], b"").unwrap();
    let first = *desk.files.0.borrow().keys().next().unwrap();
    for round in 0..12u8 {
        fill(&mut desk, other, 40);
        put(&mut desk, topic, &["new"], &[round + 1]).unwrap();
        pass(&mut desk, 30_000);
        if round == 6 {
            desk = desk.reopened();
        }
    }
    let oldest = *desk.files.0.borrow().keys().next().unwrap();
    assert!(oldest > first + (128 << 10), "segments went: {oldest}");
    let all = read(&mut desk, topic);
    assert!(all.iter().any(|(.., is_copy)| *is_copy) && all.len() < 1_000, "{}", all.len());
    let found = table(&mut desk, topic);
    assert_eq!(found.len(), 301);
    assert_eq!(found["new"], [12]);
    assert_eq!(desk.shard.figures().latest_lost, 0);
}

/// Whatever comes in between, restarts too: the table that readers build is the one that was written.
#[test]
fn readers_get_the_table_that_was_written() {
    for seed in 1..=12 {
        let mut random = Random(seed);
        let config = ShardConfig {
            deleted_keys_ms: [0, 20_000, 86_400_000][random.below(3) as usize],
            ..config()
        };
        let mut desk = Desk::open(config, Files::default());
        let keep = TopicArgs { retention_ms: 5_000, ..settings(1) };
        let topic = create(&mut desk, "sessions", &keep).unwrap();
        let other = desk.create_topic("orders", 1);
        let mut written = BTreeMap::new();
        for number in 0..1_500u32 {
            match random.below(40) {
                0 => fill(&mut desk, other, 10),
                1 => pass(&mut desk, 1_000 * random.below(20)),
                2 if random.below(4) == 0 => desk = desk.reopened(),
                3 => assert_eq!(table(&mut desk, topic), written, "seed {seed}, {number}"),
                _ => {
                    let key = format!("key-{}", random.below(50));
                    let length = if random.below(5) == 0 { 0 } else { 4 + random.below(900) };
                    let mut body = vec![0; length as usize];
                    body.iter_mut().zip(number.to_le_bytes()).for_each(|(to, byte)| *to = byte);
                    put(&mut desk, topic, &[&key], &body).unwrap();
                    if length == 0 {
                        written.remove(&key)
                    } else {
                        written.insert(key, body)
                    };
                }
            }
        }
        pass(&mut desk, 200_000);
        assert_eq!(table(&mut desk, topic), written, "seed {seed}");
        assert_eq!(table(&mut desk.reopened(), topic), written, "seed {seed}");
    }
}

#[test]
fn a_deletion_is_kept_for_a_time_and_then_expires() {
    let config = ShardConfig { deleted_keys_ms: 600_000, ..config() };
    let mut desk = Desk::open(config, Files::default());
    let topic = create(&mut desk, "sessions", &settings(1)).unwrap();
    let other = desk.create_topic("orders", 1);
    put(&mut desk, topic, &["gone"], b"x").unwrap();
    put(&mut desk, topic, &["gone"], b"").unwrap();
    let round = |desk: &mut Desk, ms| {
        fill(desk, other, 40);
        pass(desk, ms);
        read(desk, topic)
    };
    for _ in 0..4 {
        let found = round(&mut desk, 100_000);
        assert_eq!(found.last().map(|(key, body, _)| (&**key, body.len())), Some(("gone", 0)));
    }
    assert!(desk.shard.figures().latest_renewed > 1, "it was appended again more than once");
    for _ in 0..6 {
        round(&mut desk, 100_000);
    }
    assert_eq!(read(&mut desk, topic), []);
    assert_eq!(desk.shard.figures().latest_keys, 0);
}

#[test]
fn a_message_without_a_key_is_refused() {
    let mut desk = Desk::open(config(), Files::default());
    let topic = create(&mut desk, "sessions", &settings(1)).unwrap();
    for keys in [&[][..], &[""]] {
        let (status, text) = put(&mut desk, topic, keys, b"x").unwrap_err();
        assert_eq!(status, Status::BadRecord);
        assert!(text.contains("sessions") && text.contains("has no key"), "{text}");
    }
}

#[test]
fn the_number_of_keys_is_limited() {
    let mut desk = Desk::open(ShardConfig { latest_keys: 3, ..config() }, Files::default());
    let topic = create(&mut desk, "sessions", &settings(1)).unwrap();
    for key in ["a", "b", "c", "a"] {
        put(&mut desk, topic, &[key], b"x").unwrap();
    }
    let (status, text) = put(&mut desk, topic, &["d"], b"x").unwrap_err();
    assert!(status == Status::TooMany && text.contains("max_latest_keys"), "{status}: {text}");
    put(&mut desk, topic, &["b"], b"").unwrap();
}

#[test]
fn only_a_new_topic_can_keep_the_latest_of_each_key() {
    let mut desk = Desk::open(config(), Files::default());
    let plain = TopicArgs { latest_per_key: false, permission: 6, ..settings(2) };
    create(&mut desk, "orders", &plain).unwrap();
    create(&mut desk, "sessions", &settings(2)).unwrap();
    let text = create(&mut desk, "sessions", &plain).unwrap_err();
    assert!(text.contains("latest per key on (not off)"), "{text}");
    let text = alter(&mut desk, "orders", &settings(2)).unwrap_err();
    assert!(text.contains("only be enabled when a topic is created"), "{text}");
    // As clients change it that do not know the setting.
    assert_eq!(alter(&mut desk, "sessions", &TopicArgs { retention_ms: 5, ..plain }), Ok(true));
    let text = alter(&mut desk, "sessions", &settings(3)).unwrap_err();
    assert!(text.contains("number of queues cannot change"), "{text}");
    // As brokers see it that do not know the setting: they refuse the topic.
    let unknown = TopicArgs { latest_per_key: false, ..settings(2) };
    assert!(create(&mut desk, "other", &unknown).unwrap_err().contains("unknown permission"));
}
