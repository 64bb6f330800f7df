//! Messages that cannot be read are reported as unreadable, never as missing.

use super::fixture::{ALL_TIME, LookupFixture, START_MS, small_config};
use crate::harness;
use ringmq_schema::consume::OffsetAt;
use ringmq_schema::error::Status;
use ringmq_schema::record::records;

#[test]
fn a_corrupt_index_is_reported_as_unreadable() {
    let mut fixture = LookupFixture::open(small_config());
    fixture.fill(300);
    let bases = fixture.index_bases();
    let lost = bases[1];
    let lost_end = bases[2];
    let good = fixture.shard.files.1.borrow()[&lost].clone();
    let is_lost = |position: u64| (lost..lost_end).contains(&position);
    // All messages with their positions. Some are in the segment whose index is corrupted.
    let mut stored = Vec::new();
    for sent in fixture.sent.clone() {
        let response = fixture.find_by_id(sent.number, 0);
        let position = records(&response.records).next().unwrap().unwrap().header.position.get();
        stored.push((sent, position));
    }
    assert!(stored.iter().any(|(_, position)| is_lost(*position)));
    let pages = good.len() / 4096;
    for corrupt in
        (0..pages).map(|page| page * 4096..(page + 1) * 4096).chain(std::iter::once(0..good.len()))
    {
        let mut bytes = good.clone();
        bytes[corrupt.clone()].iter_mut().step_by(100).for_each(|byte| *byte ^= 1);
        fixture.shard.files.1.borrow_mut().insert(lost, bytes);
        fixture.evict_index_pages(&[lost]);
        // After the corruption was found, the index is rebuilt.
        for (sent, position) in stored.iter().step_by(3) {
            let response = fixture.find_by_id(sent.number, 0);
            match response.status {
                Status::Ok => assert_eq!(harness::body_numbers(&response.records), [sent.number]),
                status => assert_eq!(status, Status::ReadFailed),
            }
            // A lookup by position needs no index, because the record describes itself.
            assert_eq!(fixture.read_at_position(*position, 0).status, Status::Ok);
            let at = OffsetAt::new(sent.topic, sent.queue, sent.store_ms);
            let of_queue = stored.iter().map(|(sent, _)| sent);
            let first = of_queue
                .filter(|s| (s.topic, s.queue) == (sent.topic, sent.queue))
                .find(|s| s.store_ms >= sent.store_ms)
                .unwrap();
            match fixture.search_offsets(&[at])[0] {
                (offset, Status::Ok) => assert_eq!(offset, first.offset),
                (_, status) => assert_eq!(status, Status::ReadFailed),
            }
        }
        let (found, unreadable) = fixture.find_all(fixture.topic, "hot", ALL_TIME, 64);
        let expected = fixture.expected_numbers(fixture.topic, "hot", ALL_TIME);
        assert!(found == expected || unreadable > 0);
    }
    assert!(fixture.shard.core.metrics().indexes_rebuilt > 3);
    fixture.shard.files.1.borrow_mut().insert(lost, good);
    fixture.evict_index_pages(&[lost]);
    fixture.check_all();
}

#[test]
fn a_corrupt_record_is_reported_as_unreadable() {
    let mut fixture = LookupFixture::open(small_config());
    fixture.fill(300);
    let response = fixture.find_by_id(0, 0);
    let position = records(&response.records).next().unwrap().unwrap().header.position.get();
    for at in [4, 40, 64, 400] {
        let mut byte = [0];
        fixture.shard.files.read_at(position + at, &mut byte);
        fixture.shard.files.write(position + at, &[byte[0] ^ 4]);
        let (found, unreadable) = fixture.find_all(fixture.topic, "key-0", ALL_TIME, 9);
        assert_eq!((found, unreadable), (vec![], 1), "{at}");
        if at < 128 {
            assert_eq!(fixture.find_by_id(0, 0).status, Status::ReadFailed);
            assert_eq!(fixture.read_at_position(position, 0).status, Status::ReadFailed);
        }
        fixture.shard.files.write(position + at, &byte);
    }
    fixture.check_all();
    let bases = fixture.index_bases();
    fixture.evict_index_pages(&bases);
    fixture.shard.failing_reads = true;
    assert_eq!(fixture.find_by_id(0, 0).status, Status::ReadFailed);
    assert_eq!(fixture.read_at_position(position, 0).status, Status::ReadFailed);
    let at = OffsetAt::new(fixture.topic, 0, START_MS);
    assert_eq!(fixture.search_offsets(&[at])[0].1, Status::ReadFailed);
}
