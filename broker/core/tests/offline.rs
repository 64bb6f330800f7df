//! Offline verification of a log: an intact log is clean, corruption is located and classified, and
//! arbitrary bytes cause no panic.

use crate::harness::{
    MemoryFiles, TestShard, XorShiftRng, config, verify_segments_offline, walk_segments,
};
use ringmq_core::offline::{CorruptionClass, LogIdentity, WalkEvent};
use ringmq_schema::produce::Flush;
use ringmq_schema::record::{MAGIC, RecordKind, VERSION};
use std::collections::BTreeMap;

const LOG: LogIdentity = LogIdentity { id: 77, shard: 0 };
const BLOCK: u64 = 4096;

type SegmentMap = BTreeMap<u64, Vec<u8>>;

/// Position and length of a unit, and topic, queue and offset of each of its messages.
type UnitSummary = (u64, u64, Vec<(u32, u32, u64)>);

fn units(disk: &SegmentMap) -> Vec<UnitSummary> {
    let mut units: Vec<UnitSummary> = Vec::new();
    walk_segments(disk, Some(LOG), |event| match event {
        WalkEvent::Unit { header } => {
            let bytes = u64::from(header.unit_bytes.get());
            units.push((header.position.get(), bytes, Vec::new()));
        }
        WalkEvent::Record { record, .. } if record.header.prefix.kind == 1 => {
            let h = record.header;
            let message = (h.topic.get(), h.queue.get(), h.offset.get());
            units.last_mut().expect("a unit is open").2.push(message);
        }
        _ => {}
    });
    units
}

/// A log of two queues and several segments.
fn sample_log() -> SegmentMap {
    let (mut shard, topic) = TestShard::with_topic(config(), "t", 2);
    let files = shard.files.clone();
    for round in 0..60 {
        for queue in 0..2 {
            shard.produce_in_turn(topic, queue, round * 10, 10, 3_000, Flush::Sync);
        }
    }
    let disk = files.0.borrow().clone();
    assert!(disk.len() >= 4, "several segments and one made ahead");
    disk
}

fn flip_bit(disk: &mut SegmentMap, position: u64) {
    let (base, file) = disk.range_mut(..=position).next_back().expect("a segment");
    file[(position - base) as usize] ^= 0x10;
}

fn wipe(disk: &mut SegmentMap, from: u64, bytes: u64) {
    let (base, file) = disk.range_mut(..=from).next_back().expect("a segment");
    let at = (from - base) as usize;
    file[at..at + bytes as usize].fill(0);
}

#[test]
fn an_intact_log_is_clean() {
    let disk = sample_log();
    let report = verify_segments_offline(&disk, Some(LOG));
    assert_eq!(report.losses, []);
    let messages: u64 = report.segments.iter().map(|segment| segment.messages).sum();
    assert_eq!(messages, 1_200);
    let units = units(&disk);
    let (last, bytes, _) = units.last().expect("units");
    assert_eq!(report.end, last + bytes);
    assert!(report.flushed > 0 && report.flushed <= *last);
    let (first, rest) = report.segments.split_first().expect("segments");
    assert!(first.sealed && first.padding_bytes > 0);
    assert!(rest.last().is_some_and(|ahead| ahead.units == 0 && !ahead.sealed));
    assert_eq!(verify_segments_offline(&disk, None), report, "the log's identity is learnt");
}

#[test]
fn a_flipped_bit_is_interior_corruption_and_loses_its_unit() {
    let intact = sample_log();
    let units = units(&intact);
    let durable = verify_segments_offline(&intact, Some(LOG)).flushed;
    for (position, bytes, messages) in units.iter().step_by(7) {
        if *position >= durable || messages.is_empty() {
            continue;
        }
        // In the header of the unit, in the header of a record, and in a payload.
        for at in [40, 70, 300] {
            let mut disk = intact.clone();
            flip_bit(&mut disk, position + at);
            let report = verify_segments_offline(&disk, Some(LOG));
            assert_eq!(report.losses.len(), 1, "{position}+{at}: {:?}", report.losses);
            let loss = &report.losses[0];
            assert_eq!(loss.class, CorruptionClass::Interior);
            assert_eq!((loss.corruption.from, loss.corruption.to), (*position, position + bytes));
            for (topic, queue, offset) in messages {
                let (first, end) = loss.affected_offsets[&(*topic, *queue)];
                assert!((first..end).contains(offset), "{offset} is in {first}..{end}");
            }
            assert!(report.is_corrupt());
        }
    }
}

#[test]
fn a_lost_write_and_a_lost_file_are_corruption() {
    let intact = sample_log();
    let units = units(&intact);
    let (position, bytes, _) = units[units.len() / 2];
    let mut disk = intact.clone();
    wipe(&mut disk, position, bytes);
    let report = verify_segments_offline(&disk, Some(LOG));
    assert_eq!(report.losses.len(), 1);
    assert_eq!(report.losses[0].corruption.from, position);
    assert!(report.is_corrupt());

    // The end of a segment was never written: there are zeros up to the next one, where the log
    // continues.
    let mut disk = intact.clone();
    let second = *disk.keys().nth(1).expect("segments");
    let (tail, ..) = *units.iter().rfind(|(at, ..)| *at + 8 * BLOCK < second).expect("a unit");
    wipe(&mut disk, tail, second - tail);
    let report = verify_segments_offline(&disk, Some(LOG));
    assert_eq!(report.losses.len(), 1, "{:?}", report.losses);
    assert_eq!((report.losses[0].corruption.from, report.losses[0].corruption.to), (tail, second));
    assert!(report.is_corrupt());

    let mut disk = intact.clone();
    disk.remove(&second);
    let report = verify_segments_offline(&disk, Some(LOG));
    assert_eq!(report.losses.len(), 1, "{:?}", report.losses);
    assert_eq!(report.losses[0].corruption.from, second);
    assert!(
        !report.losses[0].affected_offsets.is_empty(),
        "the offsets of the queues show what is lost"
    );
    assert!(report.is_corrupt());
}

#[test]
fn a_garbled_or_truncated_tail_is_torn() {
    let intact = sample_log();
    let units = units(&intact);
    let (last, bytes, _) = *units.last().expect("units");
    let mut garbled = intact.clone();
    flip_bit(&mut garbled, last + bytes / 2);
    let mut appended = intact.clone();
    flip_bit(&mut appended, last + bytes + 5_000);
    let mut cut = intact.clone();
    let segment = *cut.range(..=last).next_back().expect("a segment").0;
    cut.split_off(&(segment + 1));
    let length = (last + bytes - 100 - segment) as usize;
    cut.get_mut(&segment).expect("it is there").truncate(length);
    for (disk, from) in [(garbled, last), (appended, last + bytes), (cut, last)] {
        let report = verify_segments_offline(&disk, Some(LOG));
        assert!(!report.is_corrupt(), "{:?}", report.losses);
        assert_eq!(report.losses.len(), 1);
        assert_eq!(report.losses[0].class, CorruptionClass::TornTail);
        assert_eq!((report.losses[0].corruption.from, report.end), (from, from));
    }
}

#[test]
fn a_shard_continues_where_the_survey_finds_the_end_of_the_log() {
    let intact = sample_log();
    let durable = verify_segments_offline(&intact, Some(LOG)).flushed;
    let units = units(&intact);
    for (position, bytes, _) in units.iter().filter(|(position, ..)| *position >= durable) {
        for at in [8, 100, bytes - 1, bytes + 9_000] {
            let mut disk = intact.clone();
            flip_bit(&mut disk, position + at);
            let before = verify_segments_offline(&disk, Some(LOG));
            assert!(!before.is_corrupt(), "{:?}", before.losses);
            let files = MemoryFiles::default();
            *files.0.borrow_mut() = disk;
            drop(TestShard::open(config(), files.clone()));
            let disk = files.0.borrow().clone();
            assert_eq!(
                verify_segments_offline(&disk, Some(LOG)).losses,
                [],
                "the torn tail is gone"
            );
            let next =
                self::units(&disk).into_iter().find(|(position, ..)| *position >= before.end);
            assert_eq!(next.map(|(position, ..)| position), Some(before.end));
        }
    }
}

#[test]
fn units_of_another_log_do_not_count() {
    let disk = sample_log();
    let report = verify_segments_offline(&disk, Some(LogIdentity { id: 78, shard: 0 }));
    assert_eq!(report.segments.iter().map(|segment| segment.records).sum::<u64>(), 0);
    assert!(report.losses.iter().all(|loss| loss.corruption.reason.contains("another log")));
    assert!(!report.losses.is_empty());
}

#[test]
fn arbitrary_bytes_are_surveyed_safely() {
    let intact = sample_log();
    let first: Vec<u8> = intact[&0][..64 << 10].to_vec();
    let mut random = XorShiftRng(0x5eed);
    for case in 0..3_000 {
        let mut disk = SegmentMap::new();
        for _ in 0..=random.below(3) {
            let length = random.below(40 << 10) as usize;
            let mut bytes: Vec<u8> = if case % 2 == 0 {
                first[..length].to_vec()
            } else {
                (0..length).map(|_| random.next() as u8).collect()
            };
            for _ in 0..random.below(6) {
                let at = random.below(bytes.len() as u64 + 1) as usize;
                let span = random.below(5_000) as usize;
                let end = bytes.len().min(at + span);
                let value = random.next() as u8;
                bytes[at..end].fill(value);
            }
            forge_unit_headers(&mut bytes, &mut random);
            let base = match random.below(4) {
                0 => 0,
                1 => random.below(64) * BLOCK,
                2 => random.next(),
                _ => u64::MAX - random.below(8 * BLOCK),
            };
            disk.insert(base, bytes);
        }
        let log = (case % 3 == 0).then_some(LOG);
        let report = verify_segments_offline(&disk, log);
        for loss in &report.losses {
            assert!(loss.corruption.from < loss.corruption.to, "case {case}: {loss:?}");
        }
        let total: u64 = report.segments.iter().map(|segment| segment.used_bytes).sum();
        assert!(total <= disk.values().map(|file| file.len() as u64).sum());
    }
}

/// Corrects some checksums after random changes, so that they do not reveal the corruption.
fn forge_unit_headers(bytes: &mut [u8], random: &mut XorShiftRng) {
    for block in bytes.chunks_mut(BLOCK as usize) {
        if block.len() < 64 || random.below(4) != 0 {
            continue;
        }
        block[..8].copy_from_slice(&[64, 0, 0, 0, MAGIC, VERSION, RecordKind::Unit as u8, 0]);
        let length = random.next() as u32 >> random.below(32);
        let length = if random.below(2) == 0 { length & !0xFFF } else { length };
        block[12..16].copy_from_slice(&length.to_le_bytes());
        block[16..24].copy_from_slice(&(random.below(16) * BLOCK).to_le_bytes());
        block[24..28].copy_from_slice(&(random.below(4) as u32).to_le_bytes());
        block[28..32].copy_from_slice(&LOG.shard.to_le_bytes());
        let flushed = if random.below(2) == 0 { random.below(16) * BLOCK } else { random.next() };
        block[32..40].copy_from_slice(&flushed.to_le_bytes());
        block[40..48].copy_from_slice(&LOG.id.to_le_bytes());
        let mut checksum = crc32fast::Hasher::new();
        checksum.update(&block[..8]);
        checksum.update(&block[12..64]);
        block[8..12].copy_from_slice(&checksum.finalize().to_le_bytes());
    }
}

#[test]
fn an_unreadable_end_of_the_log_is_not_a_torn_tail() {
    use ringmq_core::offline::{LogVerifier, LogWalker, VerifyLevel};
    let disk = sample_log();
    let last_unit = units(&disk).last().unwrap().0;
    let mut walk = LogWalker::new(Some(LOG), VerifyLevel::Everything);
    let mut verifier = LogVerifier::default();
    for (&base, file) in &disk {
        let mut read = |position: u64, out: &mut [u8]| {
            out.copy_from_slice(&file[(position - base) as usize..][..out.len()]);
            !(position..position + out.len() as u64).contains(&last_unit)
        };
        let segment = ringmq_core::SegmentFile { base, bytes: file.len() as u64 };
        let _ = walk.walk_segment(segment, &mut read, &mut |event| {
            verifier.handle_event(&event);
            std::ops::ControlFlow::Continue(())
        });
    }
    let report = verifier.finish(walk.flushed());
    assert!(report.is_corrupt(), "{:?}", report.losses);
    assert_eq!(report.losses[0].corruption.from, last_unit);
}
