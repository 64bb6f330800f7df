//! Finds messages by key, id and position, and offsets by time: in memory, through indexes, and
//! when those are corrupt.

mod corruption;
mod fixture;

use crate::harness::{body_numbers, encode, numbered_body};
use fixture::{ALL_TIME, LookupFixture, QUEUES, id, small_config};
use ringmq_core::{Input, ShardConfig};
use ringmq_schema::build::MessageSpec;
use ringmq_schema::consume::{FindMessages, FindMessagesArgs, GetMessageAnswer, OffsetAt};
use ringmq_schema::error::Status;
use ringmq_schema::opcode::Opcode;
use ringmq_schema::placement::mix_bits;
use ringmq_schema::produce::Flush;
use ringmq_schema::record::key_hash;

#[test]
fn what_was_sent_is_found_in_memory_and_in_sealed_segments() {
    let mut fixture = LookupFixture::open(small_config());
    for _ in 0..4 {
        fixture.fill(120);
        fixture.check_all();
    }
    assert!(fixture.index_bases().len() > 4);
    let metrics = fixture.shard.core.metrics();
    assert!(metrics.lookups > 100 && metrics.index_reads > 500, "{metrics:?}");
    // With a cache for pages, few are read.
    fixture.reopen(ShardConfig { index_cache_bytes: 4 << 20, ..small_config() });
    fixture.check_all();
    let reads = fixture.shard.index_reads;
    fixture.check_all();
    assert_eq!(fixture.shard.index_reads, reads);
}

#[test]
fn everything_is_found_again_after_reopening_with_and_without_indexes() {
    let mut fixture = LookupFixture::open(small_config());
    fixture.fill(330);
    fixture.reopen(small_config());
    fixture.check_all();
    let first = fixture.index_bases()[1];
    fixture.shard.files.1.borrow_mut().remove(&first);
    fixture.reopen(small_config());
    fixture.check_all();
    fixture.shard.files.1.borrow_mut().clear();
    fixture.reopen(small_config());
    fixture.fill(50);
    fixture.check_all();
}

#[test]
fn what_is_sealed_and_not_indexed_yet_is_found() {
    let mut fixture = LookupFixture::open(small_config());
    fixture.shard.hold_indexes = true;
    fixture.fill(200);
    assert!(fixture.index_bases().is_empty());
    fixture.check_all();
    fixture.shard.finish_indexes(false);
    fixture.check_all();
    fixture.shard.hold_indexes = false;
    fixture.shard.advance(10_000);
    fixture.shard.advance_in_steps(10, 1);
    assert!(fixture.index_bases().len() > 2);
    fixture.check_all();
}

#[test]
fn keys_with_the_same_hash_are_told_apart() {
    // CRC-32 is linear, so two such keys are found after about 100 000 names.
    let mut seen = std::collections::BTreeMap::new();
    let (a, b) = (0..)
        .find_map(|n| {
            let name = format!("collision-{}", mix_bits(n));
            seen.insert(key_hash(&name), name.clone()).map(|other| (other, name))
        })
        .unwrap();
    assert_eq!(key_hash(&a), key_hash(&b));
    let mut fixture = LookupFixture::open(small_config());
    for n in 0..160 {
        let key = if n % 3 == 0 { &a } else { &b };
        let topic = fixture.topic;
        fixture.send(topic, n % QUEUES, &[key]);
    }
    for key in [&a, &b] {
        for max in [1, 64] {
            let (found, _) = fixture.find_all(fixture.topic, key, ALL_TIME, max);
            assert_eq!(found, fixture.expected_numbers(fixture.topic, key, ALL_TIME));
        }
    }
}

#[test]
fn a_key_with_very_many_messages_is_returned_in_pages() {
    let mut fixture = LookupFixture::open(ShardConfig { segment_bytes: 1 << 20, ..small_config() });
    for n in 0..1300 {
        let topic = fixture.topic;
        fixture.send(topic, n % QUEUES, &["one", "one"]);
    }
    let expected = fixture.expected_numbers(fixture.topic, "one", ALL_TIME);
    for max in [33, 64] {
        let (found, _) = fixture.find_all(fixture.topic, "one", ALL_TIME, max);
        assert_eq!(found, expected);
    }
    fixture.reopen(ShardConfig { segment_bytes: 1 << 20, ..small_config() });
    let (found, _) = fixture.find_all(fixture.topic, "one", ALL_TIME, 64);
    assert_eq!(found, expected);
}

#[test]
fn a_request_examines_a_limited_number_of_segments_and_says_where_to_continue() {
    let config = ShardConfig { lookup_segments: 1, ..small_config() };
    let mut fixture = LookupFixture::open(config);
    fixture.fill(300);
    fixture.check_key_lookups();
    let mut before = 0;
    let mut requests = 0;
    let response = loop {
        let response = fixture.get_by_id_or_position(Some(id(0)), 0, 0, before);
        requests += 1;
        if response.status != Status::Ok || !response.records.is_empty() {
            break response;
        }
        before = response.read::<GetMessageAnswer>().next();
        assert!(before > 0);
    };
    assert_eq!(body_numbers(&response.records), [0]);
    assert!(requests > 3, "{requests}");
}

#[test]
fn large_messages_are_found_and_a_response_has_a_size_limit() {
    let mut fixture = LookupFixture::open(ShardConfig { segment_bytes: 4 << 20, ..small_config() });
    for n in 0..6u64 {
        let body = numbered_body(n, 700_000);
        let spec = MessageSpec {
            body: &body,
            keys: &["long"],
            message_id: id(n),
            ..MessageSpec::default()
        };
        fixture.shard.produce(fixture.topic, 0, &encode(fixture.topic, 0, &spec), 1, Flush::Sync);
        fixture.shard.handle(Input::TurnEnd);
    }
    let response = fixture.find_by_key(fixture.topic, "long", ALL_TIME, 64, 0);
    assert_eq!(body_numbers(&response.records), [5], "two are longer than an answer");
    let (found, _) = fixture.find_all(fixture.topic, "long", ALL_TIME, 64);
    assert_eq!(found, [5, 4, 3, 2, 1, 0]);
}

#[test]
fn what_consumers_cannot_see_is_not_found() {
    let mut fixture = LookupFixture::open(small_config());
    fixture.fill(10);
    fixture.shard.hold_writes = true;
    let spec = MessageSpec { keys: &["early"], message_id: id(500), ..MessageSpec::default() };
    fixture.shard.produce(fixture.topic, 0, &encode(fixture.topic, 0, &spec), 1, Flush::Sync);
    fixture.shard.handle(Input::TurnEnd);
    assert_eq!(fixture.find_all(fixture.topic, "early", ALL_TIME, 9).0, []);
    assert_eq!(fixture.find_by_id(500, 0).status, Status::NotFound);
    fixture.shard.finish_writes();
    assert!(!fixture.find_by_key(fixture.topic, "early", ALL_TIME, 9, 0).records.is_empty());
    assert_eq!(fixture.find_by_id(500, 0).status, Status::Ok);
    // A deleted topic's messages are gone, in memory and on disk.
    fixture.shard.hold_writes = false;
    fixture.fill(150);
    fixture.shard.delete_topic("orders");
    assert_eq!(fixture.find_by_id(0, 0).status, Status::NotFound);
    assert_eq!(
        fixture.find_by_key(fixture.topic, "hot", ALL_TIME, 9, 0).status,
        Status::UnknownTopic
    );
    let other = fixture.sent.iter().find(|sent| sent.topic == fixture.other_topic).unwrap().number;
    assert_eq!(fixture.find_by_id(other, 0).status, Status::Ok);
}

/// Messages expire by whole segments. Messages below a queue's first offset cannot be found in any
/// way.
#[test]
fn what_has_expired_is_not_found() {
    let config = ShardConfig { retention_ms: 25_000, snapshot_bytes: 64 << 10, ..small_config() };
    let mut fixture = LookupFixture::open(config);
    let mut expired = 0;
    let mut left = 0;
    for _ in 0..6 {
        fixture.fill(120);
        fixture.shard.advance(15_000);
        let queues: Vec<(u32, u32)> = [fixture.topic, fixture.other_topic]
            .into_iter()
            .flat_map(|topic| (0..QUEUES).map(move |queue| (topic, queue)))
            .collect();
        let at = |ms| queues.iter().map(move |(t, q)| OffsetAt::new(*t, *q, ms));
        let mut offsets_at = |ms| {
            let found = fixture.search_offsets(&Vec::from_iter(at(ms)));
            Vec::from_iter(found.into_iter().map(|(offset, _)| offset))
        };
        let first = offsets_at(-1);
        // For an earlier time, the result is the first offset that is left.
        assert_eq!(offsets_at(1), first);
        (expired, left) = (0, 0);
        for sent in fixture.sent.clone().into_iter().step_by(3) {
            let queue = queues.iter().position(|q| *q == (sent.topic, sent.queue)).unwrap();
            let is_there = sent.offset >= first[queue];
            let key = sent.keys[0].clone();
            let (found, unreadable) = fixture.find_all(sent.topic, &key, ALL_TIME, 9);
            assert_eq!((found.contains(&sent.number), unreadable), (is_there, 0));
            let status = fixture.find_by_id(sent.number, 0).status;
            assert_eq!(status, if is_there { Status::Ok } else { Status::NotFound });
            *if is_there { &mut left } else { &mut expired } += 1;
        }
    }
    assert!(expired > 100 && left > 5, "{expired} {left}");
    let metrics = fixture.shard.core.metrics();
    assert!(metrics.segments_retired > 3, "{metrics:?}");
}

#[test]
fn lookups_have_a_limit_and_end_with_their_connection() {
    let mut fixture = LookupFixture::open(ShardConfig { lookups: 2, ..small_config() });
    fixture.fill(200);
    fixture.shard.hold_reads = true;
    let send_find = |fixture: &mut LookupFixture| {
        let topic = fixture.topic;
        fixture.shard.send(Opcode::FindMessages, &[], |fbb| {
            let key = Some(fbb.create_string("key-0"));
            FindMessages::create(fbb, &FindMessagesArgs { topic, key, ..Default::default() })
        })
    };
    let waiting = [send_find(&mut fixture), send_find(&mut fixture)];
    let third = send_find(&mut fixture);
    assert_eq!(fixture.shard.take_response(third).unwrap().status, Status::Busy);
    // A lookup that is served from memory does not count towards the limit.
    assert_eq!(
        fixture.search_offsets(&[OffsetAt::new(fixture.topic, 0, i64::MAX - 1)])[0].1,
        Status::Ok
    );
    fixture.shard.finish_reads();
    for correlation in waiting {
        assert_eq!(body_numbers(&fixture.shard.take_response(correlation).unwrap().records), [0]);
    }
    fixture.shard.hold_reads = true;
    let gone = send_find(&mut fixture);
    fixture.shard.handle(Input::ConnectionClosed { connection: 9 });
    let stopped = send_find(&mut fixture);
    fixture.shard.handle(Input::Stop);
    assert_eq!(fixture.shard.take_response(stopped).unwrap().status, Status::NotReady);
    fixture.shard.finish_reads();
    assert!(
        fixture.shard.take_response(gone).is_none()
            && fixture.shard.take_response(stopped).is_none()
    );
}
