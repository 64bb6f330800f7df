//! Tests which units a repair accepts from another replica.

use super::corruption::TrackedCorruption;
use super::merge::merge_copies;
use super::repair::{CorruptRangeRepair, RepairAction};
use super::scan::ShardLogId;
use crate::interface::{BLOCK_BYTES, CorruptRange};
use crate::log::epochs::{self, EpochHistory, EpochKey};
use crate::position::LogPosition;
use ringmq_schema::checksum::crc32;
use ringmq_schema::record::{
    HEADER_BYTES, RecordHeader, RecordKind, UNIT_HEADER_BYTES, UnitHeader, write_padding,
};
use ringmq_schema::zerocopy::IntoBytes as _;

const LOG: ShardLogId = ShardLogId { id: 7, shard: 0 };
const BLOCK: u64 = BLOCK_BYTES as u64;

/// An epoch: number and id.
fn epoch_key(number: u32, id: u64) -> EpochKey {
    EpochKey { number, id }
}

fn unit(block: u64, blocks: usize, epoch: EpochKey, is_last: bool) -> Vec<u8> {
    let mut unit = vec![0; blocks * BLOCK_BYTES];
    write_padding(&mut unit[UNIT_HEADER_BYTES..], is_last);
    let header =
        UnitHeader::new(unit.len() as u32, block * BLOCK, epoch.number, 0, 0, LOG.id, 0, epoch.id);
    unit[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
    unit
}

/// Blocks 2 to 6 are corrupt, between units of epochs 3 and 5.
fn corruption(is_confirmed: bool) -> TrackedCorruption {
    let range = CorruptRange { from: 2 * BLOCK, to: 6 * BLOCK, reason: "a test corrupted it" };
    let after = UnitHeader::read(&unit(6, 1, epoch_key(5, 50), false)).copied();
    TrackedCorruption::located(range, is_confirmed, epoch_key(3, 30), after)
}

/// Starts a repair from a replica that has the same unit after the range, and sends these bytes.
fn repair_with_response(is_confirmed: bool, sent: &[u8]) -> (CorruptRangeRepair, RepairAction) {
    let mut repair =
        CorruptRangeRepair::new(LOG, corruption(is_confirmed), vec!["other".to_owned()]);
    assert_eq!(
        repair.begin(),
        RepairAction::Fetch { position: 6 * BLOCK, bytes: BLOCK_BYTES as u32 }
    );
    let next = repair.handle_response(Ok(&unit(6, 1, epoch_key(5, 50), false)));
    assert_eq!(next, RepairAction::Fetch { position: 2 * BLOCK, bytes: 4 * BLOCK_BYTES as u32 });
    let next = match repair.handle_response(Ok(sent)) {
        RepairAction::ReadLocal { bytes, .. } => {
            repair.merge_local(Some(&vec![0xff; bytes as usize]))
        }
        next => next,
    };
    (repair, next)
}

#[test]
fn contiguous_units_that_fit_their_neighbours_are_accepted() {
    let sent = [
        unit(2, 1, epoch_key(3, 30), false),
        unit(3, 2, epoch_key(4, 40), false),
        unit(5, 1, epoch_key(5, 50), false),
    ];
    let (mut repair, next) = repair_with_response(true, &sent.concat());
    assert_eq!(next, RepairAction::Write { bytes: 4 * BLOCK_BYTES });
    let (units, to, epoch) = repair.complete_write(Ok(())).unwrap();
    assert!(units == sent.concat() && (to, epoch) == (6 * BLOCK, epoch_key(5, 50)));
    assert_eq!(repair.advance(to, epoch), RepairAction::Finished(Ok(())));
}

#[test]
fn a_slave_skips_a_hole_before_a_corrupt_unit_and_a_master_does_not() {
    let sent = [vec![0; 3 * BLOCK_BYTES], unit(5, 1, epoch_key(5, 50), false)].concat();
    // A master accepts the unit, and the range stays corrupt.
    let (mut repair, next) = repair_with_response(true, &sent);
    assert_eq!(next, RepairAction::Write { bytes: 4 * BLOCK_BYTES });
    let (bytes, to, epoch) = repair.complete_write(Ok(())).unwrap();
    assert_eq!((bytes[0], to), (0xff, 2 * BLOCK));
    assert!(matches!(repair.advance(to, epoch), RepairAction::Finished(Err(_))));
    let mut repair = CorruptRangeRepair::new(LOG, corruption(true), vec![String::new()]);
    repair.may_have_holes = true;
    repair.begin();
    repair.handle_response(Ok(&unit(6, 1, epoch_key(5, 50), false)));
    assert_eq!(repair.handle_response(Ok(&sent)), RepairAction::Hole { to: 5 * BLOCK });
    assert_eq!(
        repair.advance(5 * BLOCK, epoch_key(3, 30)),
        RepairAction::Write { bytes: BLOCK_BYTES }
    );
}

#[test]
fn units_of_other_epochs_positions_and_logs_are_rejected() {
    let mut foreign = unit(2, 4, epoch_key(4, 40), false);
    let header = UnitHeader::new(4 * BLOCK_BYTES as u32, 2 * BLOCK, 4, 0, 0, LOG.id + 1, 0, 40);
    foreign[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
    let mut torn = unit(2, 4, epoch_key(4, 40), false);
    torn[20] ^= 1;
    for (what, sent) in [
        ("an epoch before", unit(2, 4, epoch_key(2, 20), false)),
        ("an epoch after", unit(2, 4, epoch_key(6, 60), false)),
        ("the same number, and another master", unit(2, 4, epoch_key(3, 31), false)),
        ("the same number as the next, and another master", unit(2, 4, epoch_key(5, 51), false)),
        ("another place", unit(3, 4, epoch_key(4, 40), false)),
        ("more than the range", unit(2, 5, epoch_key(4, 40), false)),
        ("longer than the range", unit(2, 5, epoch_key(4, 40), false)[..4 * BLOCK_BYTES].to_vec()),
        ("a part of a block", unit(2, 1, epoch_key(4, 40), false)[..BLOCK_BYTES - 8].to_vec()),
        ("nothing", Vec::new()),
        ("the end of a segment that goes on", unit(2, 4, epoch_key(4, 40), true)),
        ("another log", foreign),
        ("corruption", torn),
    ] {
        let (_, next) = repair_with_response(true, &sent);
        assert!(matches!(next, RepairAction::Finished(Err(_))), "{what}: {next:?}");
    }
}

#[test]
fn a_replica_whose_log_differs_after_the_range_is_skipped() {
    let replicas = vec!["second".to_owned(), "first".to_owned()];
    let mut repair = CorruptRangeRepair::new(LOG, corruption(true), replicas);
    repair.begin();
    let next = repair.handle_response(Ok(&unit(6, 1, epoch_key(5, 51), false)));
    assert_eq!(next, RepairAction::Fetch { position: 6 * BLOCK, bytes: BLOCK_BYTES as u32 });
    assert_eq!(repair.current_replica_address(), "second");
    let next = repair.handle_response(Err("it is offline".to_owned()));
    assert_eq!(
        next,
        RepairAction::Finished(Err("second does not send it: it is offline".to_owned()))
    );
}

#[test]
fn a_replica_that_ends_within_the_range_gives_only_units_of_the_masters_epochs() {
    let mut known = EpochHistory::default();
    for (number, id, block) in [(3, 30, 0), (5, 50, 3)] {
        known.begin(epochs::Epoch { number, id, start: LogPosition(block * BLOCK) });
    }
    let mut repair = CorruptRangeRepair::new(LOG, corruption(true), vec!["behind".to_owned()]);
    repair.epochs = Some(known);
    repair.begin();
    let fetch = |block, blocks| RepairAction::Fetch {
        position: block * BLOCK,
        bytes: blocks * BLOCK as u32,
    };
    assert_eq!(repair.handle_response(Err(String::new())), fetch(2, 1));
    assert_eq!(
        repair.handle_response(Ok(&unit(2, 1, epoch_key(3, 30), false))),
        RepairAction::Write { bytes: BLOCK_BYTES }
    );
    assert_eq!(repair.advance(3 * BLOCK, epoch_key(3, 30)), fetch(3, 2));
    assert_eq!(repair.handle_response(Err(String::new())), fetch(3, 1));
    // The old epoch continued on the replica, but not in this log.
    assert!(matches!(
        repair.handle_response(Ok(&unit(3, 1, epoch_key(3, 30), false))),
        RepairAction::Finished(Err(_))
    ));
}

#[test]
fn a_master_takes_no_unit_from_where_a_replica_has_diverged() {
    let mut known = EpochHistory::default();
    for (number, id, block) in [(3, 30, 0), (5, 50, 3)] {
        known.begin(epochs::Epoch { number, id, start: LogPosition(block * BLOCK) });
    }
    // The replica has continued the old epoch, or was master in one of its own.
    for diverged in [epoch_key(3, 30), epoch_key(4, 40)] {
        for has_next_unit in [false, true] {
            let mut range = corruption(true);
            range.next_intact_unit = range.next_intact_unit.filter(|_| has_next_unit);
            let mut repair = CorruptRangeRepair::new(LOG, range, vec!["diverged".to_owned()]);
            repair.epochs = Some(known.clone());
            repair.begin();
            if has_next_unit {
                // The free space after the replica's log looks like a hole.
                repair.handle_response(Ok([0_u8; BLOCK_BYTES].as_slice()));
            }
            let sent = [unit(2, 1, epoch_key(3, 30), false), unit(3, 3, diverged, false)].concat();
            let next = repair.handle_response(Ok(&sent));
            assert_eq!(next, RepairAction::Write { bytes: BLOCK_BYTES });
            let next = repair.advance(3 * BLOCK, epoch_key(3, 30));
            assert!(matches!(next, RepairAction::Finished(Err(_))), "{next:?}");
        }
    }
}

#[test]
fn a_range_missing_on_the_master_is_a_hole_and_a_unit_after_it_is_not() {
    let sent = [vec![0; 2 * BLOCK_BYTES], unit(4, 2, epoch_key(4, 40), false)].concat();
    let (mut repair, next) = repair_with_response(false, &sent);
    assert_eq!(next, RepairAction::Hole { to: 4 * BLOCK });
    assert_eq!(
        repair.advance(4 * BLOCK, epoch_key(3, 30)),
        RepairAction::Write { bytes: 2 * BLOCK_BYTES }
    );
    let (_, next) = repair_with_response(false, &vec![0; 4 * BLOCK_BYTES]);
    assert_eq!(next, RepairAction::Hole { to: 6 * BLOCK });
}

#[test]
fn a_merge_takes_no_record_that_overlaps_an_intact_one() {
    let epoch = epoch_key(3, 30);
    let with_record = |at: usize, payload_bytes: usize| {
        let mut header = RecordHeader::new(RecordKind::Message, payload_bytes);
        header.position = (2 * BLOCK + at as u64).into();
        header.epoch = epoch.number.into();
        header.payload_checksum = crc32(&vec![0; payload_bytes]).into();
        header.update_checksum();
        let mut unit = unit(2, 1, epoch, false);
        unit[UNIT_HEADER_BYTES..].fill(0);
        unit[at..at + HEADER_BYTES].copy_from_slice(header.as_bytes());
        unit
    };
    for (payload_bytes, is_taken) in [(8, true), (400, false)] {
        let before = with_record(320, 8);
        let other = with_record(UNIT_HEADER_BYTES, payload_bytes);
        let mut own = before.clone();
        let gained = merge_copies(LOG, 2 * BLOCK, epoch, &mut own, &other, |_, _| true);
        assert_eq!(gained, is_taken.then_some((BLOCK_BYTES, epoch)));
        assert_eq!(own[..320] == other[..320], is_taken);
        assert!(own[320..] == before[320..]);
    }
}
