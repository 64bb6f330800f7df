//! The simulated device keeps what it must, and nothing more.

use super::*;
use ringmq_core::LogBlock;

const BLOCK: u64 = BLOCK_BYTES as u64;

fn disk(fua: bool) -> SimDisk {
    let device = DeviceProfile::plain(fua);
    let mut disk = SimDisk::new(device, SeededRng::new(1));
    let created = disk.start(DiskOp::CreateSegment { base: 0, bytes: 16 * BLOCK }).unwrap();
    disk.finish(created);
    disk
}

fn start_write(disk: &mut SimDisk, at: u64, byte: u8, durable: bool) -> u64 {
    let block = Rc::new(LogBlock::from(vec![byte; BLOCK_BYTES]));
    let op = DiskOp::Write {
        write: at,
        position: at * BLOCK,
        block,
        durable,
        writes_completed_before: 0,
    };
    disk.start(op).unwrap()
}

fn start_sync(disk: &mut SimDisk, from: u64, to: u64) -> u64 {
    disk.start(DiskOp::Sync {
        sync: 1,
        from: from * BLOCK,
        to: to * BLOCK,
        writes_completed_before: 0,
    })
    .unwrap()
}

fn block_fill_byte(disk: &SimDisk, at: u64) -> u8 {
    let mut out = vec![0; BLOCK_BYTES];
    disk.read(at * BLOCK, &mut out);
    assert!(out.iter().all(|byte| *byte == out[0]));
    out[0]
}

/// Whether block `at` survives a power loss after `prepare`, for every seed.
fn always_survives(prepare: impl Fn(&mut SimDisk), fua: bool, at: u64) -> bool {
    (0..32).all(|seed| {
        let mut disk = disk(fua);
        disk.random = SeededRng::new(seed);
        prepare(&mut disk);
        disk.crash(CrashKind::PowerLoss);
        block_fill_byte(&disk, at) == 7
    })
}

fn complete_write(disk: &mut SimDisk, at: u64, durable: bool) {
    let op_id = start_write(disk, at, 7, durable);
    disk.finish(op_id);
}

#[test]
fn a_plain_write_survives_a_kill_and_needs_a_sync_for_more() {
    let mut killed = disk(true);
    complete_write(&mut killed, 0, false);
    killed.crash(CrashKind::Kill);
    assert_eq!(block_fill_byte(&killed, 0), 7);
    assert!(!always_survives(|disk| complete_write(disk, 0, false), true, 0));
    let synced = |disk: &mut SimDisk| {
        complete_write(disk, 0, false);
        let op_id = start_sync(disk, 0, 1);
        disk.finish(op_id);
    };
    assert!(always_survives(synced, true, 0));
}

#[test]
fn a_sync_covers_what_ended_before_it_began_and_only_its_range() {
    let ended_meanwhile = |disk: &mut SimDisk| {
        let op_id = start_write(disk, 0, 7, false);
        let synced = start_sync(disk, 0, 1);
        disk.finish(op_id);
        disk.finish(synced);
    };
    assert!(!always_survives(ended_meanwhile, true, 0));
    let elsewhere = |disk: &mut SimDisk| {
        complete_write(disk, 0, false);
        let op_id = start_sync(disk, 1, 2);
        disk.finish(op_id);
    };
    assert!(!always_survives(elsewhere, true, 0));
}

#[test]
fn a_durable_write_flushes_the_cache_only_without_fua() {
    let both = |disk: &mut SimDisk| {
        complete_write(disk, 0, false);
        complete_write(disk, 1, true);
    };
    assert!(always_survives(both, true, 1));
    assert!(!always_survives(both, true, 0));
    assert!(always_survives(both, false, 0));
}

#[test]
fn retrying_a_failed_sync_does_not_make_the_write_durable() {
    let twice = |disk: &mut SimDisk| {
        complete_write(disk, 0, false);
        let op_id = start_sync(disk, 0, 1);
        disk.fail(op_id);
        let op_id = start_sync(disk, 0, 1);
        disk.finish(op_id);
    };
    assert!(!always_survives(twice, true, 0));
}

#[test]
fn writing_twice_or_outside_is_a_violation() {
    let mut disk = disk(true);
    complete_write(&mut disk, 3, true);
    let block = Rc::new(LogBlock::from(vec![1; 2 * BLOCK_BYTES]));
    for at in [2, 3, 15, 40] {
        let block = Rc::clone(&block);
        let op = DiskOp::Write {
            write: 9,
            position: at * BLOCK,
            block,
            durable: true,
            writes_completed_before: 0,
        };
        assert!(disk.start(op).is_err(), "{at}");
    }
}
