//! Compacted topics, which keep the newest message of each key: a reader from the first offset gets
//! every key.

use crate::harness::{TestShard, XorShiftRng, encode, tiny_segments, topic_args};
use ringmq_core::ShardConfig;
use ringmq_schema::admin::TopicArgs;
use ringmq_schema::build::MessageSpec;
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::record::{FLAG_REAPPENDED, records};
use std::collections::BTreeMap;

fn config() -> ShardConfig {
    ShardConfig {
        snapshot_bytes: 64 << 10,
        clock_hold_ms: 0,
        retention_ms: 60_000,
        ..tiny_segments()
    }
}

/// Settings of a compacted topic.
fn settings(queues: u32) -> TopicArgs<'static> {
    TopicArgs { latest_per_key: true, ..topic_args(queues) }
}

fn create(shard: &mut TestShard, name: &str, settings: &TopicArgs<'_>) -> Result<u32, String> {
    let response = shard.upsert_topic(Opcode::CreateTopic, name, settings);
    if response.status != Status::Ok {
        return Err(response.error_message());
    }
    assert_eq!(response.topic().latest_per_key(), settings.latest_per_key);
    Ok(response.topic().id())
}

fn alter(shard: &mut TestShard, name: &str, settings: &TopicArgs<'_>) -> Result<bool, String> {
    let response = shard.upsert_topic(Opcode::AlterTopic, name, settings);
    if response.status != Status::Ok {
        return Err(response.error_message());
    }
    Ok(response.topic().latest_per_key())
}

fn produce_keyed(
    shard: &mut TestShard,
    topic: u32,
    keys: &[&str],
    body: &[u8],
) -> Result<(), (Status, String)> {
    let spec = MessageSpec { body, keys, ..MessageSpec::default() };
    let response = shard.try_store(topic, 0, &encode(topic, 0, &spec), 1);
    if response.status == Status::Ok {
        Ok(())
    } else {
        Err((response.status, response.error_message()))
    }
}

/// Every message from the first offset on: key, body, and whether it was appended again.
fn read_all(shard: &mut TestShard, topic: u32) -> Vec<(String, Vec<u8>, bool)> {
    let mut next = 0;
    let mut all = Vec::new();
    loop {
        let response = shard.fetch_in_turn(topic, 0, next);
        let Some(queue) = response.first_queue() else {
            return all;
        };
        if Status::from_code(queue.status()) == Status::OffsetOutOfRange {
            next = queue.min_offset();
            continue;
        }
        for found in records(&response.records) {
            let found = found.unwrap();
            let message = found.message().unwrap();
            let body = message.body().map_or(Vec::new(), |body| body.bytes().to_vec());
            let is_copy = found.header.flags.get() & FLAG_REAPPENDED != 0;
            all.push((message.keys().unwrap().get(0).to_owned(), body, is_copy));
        }
        if queue.next_offset() >= queue.high_watermark() {
            return all;
        }
        next = queue.next_offset();
    }
}

/// The newest message of each key that was not deleted.
fn latest_values(shard: &mut TestShard, topic: u32) -> BTreeMap<String, Vec<u8>> {
    let mut table = BTreeMap::new();
    for (key, body, _) in read_all(shard, topic) {
        if body.is_empty() {
            table.remove(&key)
        } else {
            table.insert(key, body)
        };
    }
    table
}

fn pass_time(shard: &mut TestShard, ms: u64) {
    shard.advance_in_steps(ms.div_ceil(1_000), 1_000);
}

/// Fills segments with messages that expire.
fn fill_with_expiring_messages(shard: &mut TestShard, other_topic: u32, count: u32) {
    for _ in 0..count {
        produce_keyed(shard, other_topic, &[], &[1; 2_000]).unwrap();
    }
}

#[test]
fn keys_outlive_their_segments() {
    let mut shard = TestShard::empty(config());
    let topic = create(&mut shard, "sessions", &settings(1)).unwrap();
    let other = shard.create_topic("orders", 1);
    for key in 0..300 {
        produce_keyed(&mut shard, topic, &[&*format!("old-{key}"), "second"], &[9; 100]).unwrap();
    }
    produce_keyed(&mut shard, topic, &["gone"], b"x").unwrap();
    produce_keyed(&mut shard, topic, &["gone"], b"").unwrap();
    let first = *shard.files.0.borrow().keys().next().unwrap();
    for round in 0..12u8 {
        fill_with_expiring_messages(&mut shard, other, 40);
        produce_keyed(&mut shard, topic, &["new"], &[round + 1]).unwrap();
        pass_time(&mut shard, 30_000);
        if round == 6 {
            shard = shard.reopen();
        }
    }
    let oldest = *shard.files.0.borrow().keys().next().unwrap();
    assert!(oldest > first + (128 << 10), "segments went: {oldest}");
    let all = read_all(&mut shard, topic);
    assert!(all.iter().any(|(.., is_copy)| *is_copy) && all.len() < 1_000, "{}", all.len());
    let found = latest_values(&mut shard, topic);
    assert_eq!(found.len(), 301);
    assert_eq!(found["new"], [12]);
    assert_eq!(shard.core.metrics().compacted_lost, 0);
}

/// Whatever happens in between, including restarts, readers end with the last value that was
/// written for each key.
#[test]
fn readers_get_the_last_written_value_of_each_key() {
    for seed in 1..=12 {
        let mut random = XorShiftRng(seed);
        let config = ShardConfig {
            tombstone_retention_ms: [0, 20_000, 86_400_000][random.below(3) as usize],
            ..config()
        };
        let mut shard = TestShard::empty(config);
        let keep = TopicArgs { retention_ms: 5_000, ..settings(1) };
        let topic = create(&mut shard, "sessions", &keep).unwrap();
        let other = shard.create_topic("orders", 1);
        let mut written = BTreeMap::new();
        for number in 0..1_500u32 {
            match random.below(40) {
                0 => fill_with_expiring_messages(&mut shard, other, 10),
                1 => pass_time(&mut shard, 1_000 * random.below(20)),
                2 if random.below(4) == 0 => shard = shard.reopen(),
                3 => assert_eq!(latest_values(&mut shard, topic), written, "seed {seed}, {number}"),
                _ => {
                    let key = format!("key-{}", random.below(50));
                    let length = if random.below(5) == 0 { 0 } else { 4 + random.below(900) };
                    let mut body = vec![0; length as usize];
                    body.iter_mut().zip(number.to_le_bytes()).for_each(|(to, byte)| *to = byte);
                    produce_keyed(&mut shard, topic, &[&key], &body).unwrap();
                    if length == 0 {
                        written.remove(&key)
                    } else {
                        written.insert(key, body)
                    };
                }
            }
        }
        pass_time(&mut shard, 200_000);
        assert_eq!(latest_values(&mut shard, topic), written, "seed {seed}");
        assert_eq!(latest_values(&mut shard.reopen(), topic), written, "seed {seed}");
    }
}

#[test]
fn a_tombstone_is_kept_for_a_time_and_then_expires() {
    let config = ShardConfig { tombstone_retention_ms: 600_000, ..config() };
    let mut shard = TestShard::empty(config);
    let topic = create(&mut shard, "sessions", &settings(1)).unwrap();
    let other = shard.create_topic("orders", 1);
    produce_keyed(&mut shard, topic, &["gone"], b"x").unwrap();
    produce_keyed(&mut shard, topic, &["gone"], b"").unwrap();
    let round = |shard: &mut TestShard, ms| {
        fill_with_expiring_messages(shard, other, 40);
        pass_time(shard, ms);
        read_all(shard, topic)
    };
    for _ in 0..4 {
        let found = round(&mut shard, 100_000);
        assert_eq!(found.last().map(|(key, body, _)| (&**key, body.len())), Some(("gone", 0)));
    }
    assert!(shard.core.metrics().compacted_rewritten > 1, "it was appended again more than once");
    for _ in 0..6 {
        round(&mut shard, 100_000);
    }
    assert_eq!(read_all(&mut shard, topic), []);
    assert_eq!(shard.core.metrics().compacted_keys, 0);
}

#[test]
fn a_message_without_a_key_is_rejected() {
    let mut shard = TestShard::empty(config());
    let topic = create(&mut shard, "sessions", &settings(1)).unwrap();
    for keys in [&[][..], &[""]] {
        let (status, text) = produce_keyed(&mut shard, topic, keys, b"x").unwrap_err();
        assert_eq!(status, Status::BadRecord);
        assert!(text.contains("sessions") && text.contains("has no key"), "{text}");
    }
}

#[test]
fn the_number_of_keys_is_limited() {
    let mut shard = TestShard::empty(ShardConfig { compacted_keys_max: 3, ..config() });
    let topic = create(&mut shard, "sessions", &settings(1)).unwrap();
    for key in ["a", "b", "c", "a"] {
        produce_keyed(&mut shard, topic, &[key], b"x").unwrap();
    }
    let (status, text) = produce_keyed(&mut shard, topic, &["d"], b"x").unwrap_err();
    assert!(status == Status::TooMany && text.contains("max_latest_keys"), "{status}: {text}");
    produce_keyed(&mut shard, topic, &["b"], b"").unwrap();
}

#[test]
fn only_a_new_topic_can_be_compacted() {
    let mut shard = TestShard::empty(config());
    let plain = TopicArgs { latest_per_key: false, permission: 6, ..settings(2) };
    create(&mut shard, "orders", &plain).unwrap();
    create(&mut shard, "sessions", &settings(2)).unwrap();
    let text = create(&mut shard, "sessions", &plain).unwrap_err();
    assert!(text.contains("latest per key on (not off)"), "{text}");
    let text = alter(&mut shard, "orders", &settings(2)).unwrap_err();
    assert!(text.contains("only be enabled when a topic is created"), "{text}");
    // An alter from a client that does not know the setting.
    assert_eq!(alter(&mut shard, "sessions", &TopicArgs { retention_ms: 5, ..plain }), Ok(true));
    let text = alter(&mut shard, "sessions", &settings(3)).unwrap_err();
    assert!(text.contains("number of queues cannot change"), "{text}");
    // A client of 0.5.0 marks a compacted topic in its permission too. The mark alone is invalid.
    create(&mut shard, "marked", &TopicArgs { permission: 7, ..settings(2) }).unwrap();
    let unknown = TopicArgs { permission: 7, ..plain };
    assert!(create(&mut shard, "other", &unknown).unwrap_err().contains("unknown permission"));
}
