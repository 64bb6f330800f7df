//! Maintenance operations are atomic and ordered, and never run during a read of their segment.

use super::super::NewSegmentContent;
use super::*;
use crate::disk::DeviceProfile;
use ringmq_core::LogBlock;
use ringmq_core::index::SegmentIndexRows;
use std::rc::Rc;
use std::sync::Arc;

const SEGMENT: u64 = 4 * BLOCK;

/// Three segments, the first two full of sevens, durably.
fn disk(seed: u64) -> SimDisk {
    let device = DeviceProfile { fill: NewSegmentContent::Recycled, ..DeviceProfile::plain(true) };
    let mut disk = SimDisk::new(device, SeededRng::new(seed));
    for base in [0, SEGMENT, 2 * SEGMENT] {
        run_op(&mut disk, DiskOp::CreateSegment { base, bytes: SEGMENT });
    }
    for base in [0, SEGMENT] {
        let block = Rc::new(LogBlock::from(vec![7; SEGMENT as usize]));
        run_op(
            &mut disk,
            DiskOp::Write {
                write: 1,
                position: base,
                block,
                durable: true,
                writes_completed_before: 0,
            },
        );
    }
    disk
}

fn rows(base: u64) -> Arc<SegmentIndexRows> {
    let bytes = SEGMENT;
    let end = base + SEGMENT;
    Arc::new(SegmentIndexRows { base, bytes, end, ..SegmentIndexRows::default() })
}

fn run_op(disk: &mut SimDisk, op: DiskOp) -> Option<Vec<u8>> {
    let op_id = disk.start(op).unwrap();
    disk.finish(op_id).1
}

fn read_block(disk: &SimDisk, position: u64) -> Vec<u8> {
    let mut out = vec![1; BLOCK_BYTES];
    disk.read(position, &mut out);
    out
}

#[test]
fn an_index_write_is_atomic_and_durable_once_completed() {
    let mut seen = BTreeSet::new();
    for seed in 0..64 {
        let mut disk = disk(seed);
        run_op(&mut disk, DiskOp::WriteIndex { rows: rows(0) });
        disk.start(DiskOp::WriteIndex { rows: rows(SEGMENT) }).unwrap();
        disk.crash(CrashKind::PowerLoss);
        assert_eq!(disk.index(0).unwrap(), rows(0).encode());
        let second = disk.index(SEGMENT);
        assert!(second.is_none_or(|index| index == rows(SEGMENT).encode()));
        seen.insert(second.is_some());
    }
    assert_eq!(seen.len(), 2);
}

#[test]
fn index_reads_are_page_aligned_and_a_missing_index_returns_nothing() {
    let mut disk = disk(1);
    run_op(&mut disk, DiskOp::WriteIndex { rows: rows(0) });
    let read = |base, at, bytes| DiskOp::ReadIndex { read: 1, base, at, bytes };
    assert_eq!(run_op(&mut disk, read(0, 0, 4096)).unwrap(), &rows(0).encode()[..4096]);
    assert_eq!(run_op(&mut disk, read(SEGMENT, 0, 4096)), None);
    assert!(disk.start(read(0, 100, 4096)).is_err());
    assert!(disk.start(read(0, 0, 1 << 20)).is_err());
}

#[test]
fn segments_are_retired_in_order_and_a_crash_leaves_no_gap() {
    let mut left = BTreeSet::new();
    for seed in 0..128 {
        let mut disk = disk(seed);
        run_op(&mut disk, DiskOp::WriteIndex { rows: rows(0) });
        for base in [0, SEGMENT] {
            disk.start(DiskOp::RetireSegment { base }).unwrap();
        }
        disk.crash(*SeededRng::new(seed).pick(&[CrashKind::Kill, CrashKind::PowerLoss]));
        let bases: Vec<u64> = disk.segments().iter().map(|segment| segment.base).collect();
        assert!(bases.windows(2).all(|pair| pair[1] == pair[0] + SEGMENT));
        assert_eq!(bases.last(), Some(&(2 * SEGMENT)));
        left.insert((bases.len(), disk.index(0).is_some()));
    }
    // Possible results: nothing removed, only the index removed, segments removed in order, or an
    // orphaned index.
    assert_eq!(left, [(3, true), (3, false), (2, false), (2, true), (1, false)].into());
}

#[test]
fn only_the_oldest_segment_is_retired_and_only_when_durable() {
    let mut disk = disk(1);
    assert!(disk.start(DiskOp::RetireSegment { base: SEGMENT }).is_err());
    let op_id = disk.start(DiskOp::RetireSegment { base: 0 }).unwrap();
    assert!(
        disk.start(DiskOp::Read { read: 1, position: 0, bytes: 4096, data_read_at_start: None })
            .is_err()
    );
    disk.finish(op_id);
    assert!(disk.start(DiskOp::RetireSegment { base: 2 * SEGMENT }).is_err());
    let block = Rc::new(LogBlock::from(vec![1; BLOCK_BYTES]));
    let position = 2 * SEGMENT;
    run_op(
        &mut disk,
        DiskOp::Write { write: 1, position, block, durable: false, writes_completed_before: 0 },
    );
    run_op(&mut disk, DiskOp::CreateSegment { base: 3 * SEGMENT, bytes: SEGMENT });
    run_op(&mut disk, DiskOp::RetireSegment { base: SEGMENT });
    assert!(disk.start(DiskOp::RetireSegment { base: 2 * SEGMENT }).is_err(), "not durable");
    assert_eq!(read_block(&disk, 3 * SEGMENT), [7; BLOCK_BYTES], "a recycled file");
}

#[test]
fn retirement_waits_for_readers_and_earlier_operations() {
    let mut disk = disk(1);
    let op = DiskOp::Transfer { connection: 1, head: Vec::new(), position: 8, bytes: 16 };
    let transfer = disk.start(op).unwrap();
    let punch = disk.start(DiskOp::PunchHole { position: SEGMENT, bytes: BLOCK }).unwrap();
    let retire = disk.start(DiskOp::RetireSegment { base: 0 }).unwrap();
    assert!(!disk.is_blocked_by_earlier_op(punch) && disk.is_blocked_by_earlier_op(retire));
    assert_eq!(disk.finish(transfer).1.unwrap(), [7; 16]);
    assert!(disk.is_blocked_by_earlier_op(retire), "the hole comes first");
    disk.finish(punch);
    assert!(!disk.is_blocked_by_earlier_op(retire));
}

#[test]
fn a_hole_reads_as_zeros_and_a_power_loss_may_undo_it() {
    let mut after = BTreeSet::new();
    for seed in 0..32 {
        let mut disk = disk(seed);
        run_op(&mut disk, DiskOp::PunchHole { position: BLOCK, bytes: BLOCK });
        assert_eq!(read_block(&disk, BLOCK), [0; BLOCK_BYTES]);
        assert_eq!(read_block(&disk, 2 * BLOCK), [7; BLOCK_BYTES]);
        disk.crash(CrashKind::PowerLoss);
        after.insert(read_block(&disk, BLOCK)[0]);
        run_op(&mut disk, DiskOp::PunchHole { position: 2 * BLOCK, bytes: BLOCK });
        run_op(
            &mut disk,
            DiskOp::Sync { sync: 1, from: 0, to: SEGMENT, writes_completed_before: 0 },
        );
        disk.crash(CrashKind::PowerLoss);
        assert_eq!(read_block(&disk, 2 * BLOCK), [0; BLOCK_BYTES]);
    }
    assert_eq!(after, [0, 7].into());
}

#[test]
fn only_what_is_durable_is_transferred() {
    let mut disk = disk(1);
    let block = Rc::new(LogBlock::from(vec![1; BLOCK_BYTES]));
    let position = 2 * SEGMENT;
    run_op(
        &mut disk,
        DiskOp::Write { write: 1, position, block, durable: false, writes_completed_before: 0 },
    );
    let transfer =
        |position, bytes| DiskOp::Transfer { connection: 1, head: vec![], position, bytes };
    assert!(disk.start(transfer(position, 8)).is_err());
    assert!(disk.start(transfer(SEGMENT - 8, 16)).is_err(), "two segments");
    assert!(disk.start(transfer(4, 8)).is_err());
    disk.start(transfer(SEGMENT - 8, 8)).unwrap();
}

#[test]
fn every_index_fault_changes_the_index() {
    for fault in IndexFault::ALL {
        let mut disk = disk(1);
        run_op(&mut disk, DiskOp::WriteIndex { rows: rows(0) });
        disk.corrupt_index(0, fault, &mut SeededRng::new(1));
        assert_ne!(disk.index(0), Some(rows(0).encode().as_slice()), "{fault:?}");
    }
}
