//! What is taken from another replica, and what is not.

use super::damage::Damage;
use super::repair::{Next, Repair};
use super::scan::Log;
use crate::log::epochs::{self, Epochs};
use crate::position::LogPosition;
use crate::seam::{BLOCK_BYTES, DamagedRange};
use ringmq_schema::record::{UNIT_HEADER_BYTES, UnitHeader, write_padding};
use ringmq_schema::zerocopy::IntoBytes as _;

const LOG: Log = Log { id: 7, shard: 0 };
const BLOCK: u64 = BLOCK_BYTES as u64;

/// An epoch: number and id.
type Epoch = (u32, u64);

fn unit(block: u64, blocks: usize, (epoch, id): Epoch, is_last: bool) -> Vec<u8> {
    let mut unit = vec![0; blocks * BLOCK_BYTES];
    write_padding(&mut unit[UNIT_HEADER_BYTES..], is_last);
    let header = UnitHeader::new(unit.len() as u32, block * BLOCK, epoch, 0, 0, LOG.id, 0, id);
    unit[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
    unit
}

/// Blocks 2 to 6 are damaged, between units of epochs 3 and 5.
fn damage(is_certain: bool) -> Damage {
    let range = DamagedRange { from: 2 * BLOCK, to: 6 * BLOCK, what: "a test damaged it" };
    let after = UnitHeader::read(&unit(6, 1, (5, 50), false)).copied();
    Damage::found(range, is_certain, (3, 30), after)
}

/// A replica that has the same unit after the range, and sends these bytes.
fn asked(is_certain: bool, sent: &[u8]) -> (Repair, Next) {
    let mut repair = Repair::new(LOG, damage(is_certain), vec!["other".to_owned()]);
    assert_eq!(repair.begin(), Next::Ask { position: 6 * BLOCK, bytes: BLOCK_BYTES as u32 });
    let next = repair.answered(Ok(&unit(6, 1, (5, 50), false)));
    assert_eq!(next, Next::Ask { position: 2 * BLOCK, bytes: 4 * BLOCK_BYTES as u32 });
    let next = match repair.answered(Ok(sent)) {
        Next::ReadOwn { bytes, .. } => repair.own_read(Some(&vec![0xff; bytes as usize])),
        next => next,
    };
    (repair, next)
}

#[test]
fn units_are_taken_that_adjoin_and_fit_those_around_them() {
    let sent = [unit(2, 1, (3, 30), false), unit(3, 2, (4, 40), false), unit(5, 1, (5, 50), false)];
    let (mut repair, next) = asked(true, &sent.concat());
    assert_eq!(next, Next::Mend { bytes: 4 * BLOCK_BYTES });
    let (units, to, epoch) = repair.mended(Ok(())).unwrap();
    assert!(units == sent.concat() && (to, epoch) == (6 * BLOCK, (5, 50)));
    assert_eq!(repair.pass(to, epoch), Next::End(Ok(())));
}

#[test]
fn a_slave_passes_a_hole_before_a_corrupt_unit_and_a_master_does_not() {
    let sent = [vec![0; 3 * BLOCK_BYTES], unit(5, 1, (5, 50), false)].concat();
    // It takes the unit, and the range stays corrupt.
    let (mut repair, next) = asked(true, &sent);
    assert_eq!(next, Next::Mend { bytes: 4 * BLOCK_BYTES });
    let (bytes, to, epoch) = repair.mended(Ok(())).unwrap();
    assert_eq!((bytes[0], to), (0xff, 2 * BLOCK));
    assert!(matches!(repair.pass(to, epoch), Next::End(Err(_))));
    let mut repair = Repair::new(LOG, damage(true), vec![String::new()]);
    repair.may_have_holes = true;
    repair.begin();
    repair.answered(Ok(&unit(6, 1, (5, 50), false)));
    assert_eq!(repair.answered(Ok(&sent)), Next::Hole { to: 5 * BLOCK });
    assert_eq!(repair.pass(5 * BLOCK, (3, 30)), Next::Mend { bytes: BLOCK_BYTES });
}

#[test]
fn units_of_other_epochs_places_and_logs_are_not_taken() {
    let mut foreign = unit(2, 4, (4, 40), false);
    let header = UnitHeader::new(4 * BLOCK_BYTES as u32, 2 * BLOCK, 4, 0, 0, LOG.id + 1, 0, 40);
    foreign[..UNIT_HEADER_BYTES].copy_from_slice(header.as_bytes());
    let mut torn = unit(2, 4, (4, 40), false);
    torn[20] ^= 1;
    for (what, sent) in [
        ("an epoch before", unit(2, 4, (2, 20), false)),
        ("an epoch after", unit(2, 4, (6, 60), false)),
        ("the same number, and another master", unit(2, 4, (3, 31), false)),
        ("the same number as the next, and another master", unit(2, 4, (5, 51), false)),
        ("another place", unit(3, 4, (4, 40), false)),
        ("longer than the range", unit(2, 5, (4, 40), false)),
        ("the end of a segment that goes on", unit(2, 4, (4, 40), true)),
        ("another log", foreign),
        ("damage", torn),
    ] {
        let (_, next) = asked(true, &sent);
        assert!(matches!(next, Next::End(Err(_))), "{what}: {next:?}");
    }
}

#[test]
fn a_replica_with_another_log_after_the_range_is_not_asked_for_it() {
    let replicas = vec!["second".to_owned(), "first".to_owned()];
    let mut repair = Repair::new(LOG, damage(true), replicas);
    repair.begin();
    let next = repair.answered(Ok(&unit(6, 1, (5, 51), false)));
    assert_eq!(next, Next::Ask { position: 6 * BLOCK, bytes: BLOCK_BYTES as u32 });
    assert_eq!(repair.replica(), "second");
    let next = repair.answered(Err("it is away".to_owned()));
    assert_eq!(next, Next::End(Err("second does not send it: it is away".to_owned())));
}

#[test]
fn a_replica_that_ends_within_the_range_gives_only_units_of_the_masters_epochs() {
    let mut known = Epochs::default();
    for (number, id, block) in [(3, 30, 0), (5, 50, 3)] {
        known.begin(epochs::Epoch { number, id, start: LogPosition(block * BLOCK) });
    }
    let mut repair = Repair::new(LOG, damage(true), vec!["behind".to_owned()]);
    repair.epochs = Some(known);
    repair.begin();
    let ask = |block, blocks| Next::Ask { position: block * BLOCK, bytes: blocks * BLOCK as u32 };
    assert_eq!(repair.answered(Err(String::new())), ask(2, 1));
    assert_eq!(repair.answered(Ok(&unit(2, 1, (3, 30), false))), Next::Mend { bytes: BLOCK_BYTES });
    assert_eq!(repair.pass(3 * BLOCK, (3, 30)), ask(3, 2));
    assert_eq!(repair.answered(Err(String::new())), ask(3, 1));
    // The old epoch went on there, and not in this log.
    assert!(matches!(repair.answered(Ok(&unit(3, 1, (3, 30), false))), Next::End(Err(_))));
}

#[test]
fn what_the_master_lacks_too_is_a_hole_and_a_unit_behind_it_is_not() {
    let sent = [vec![0; 2 * BLOCK_BYTES], unit(4, 2, (4, 40), false)].concat();
    let (mut repair, next) = asked(false, &sent);
    assert_eq!(next, Next::Hole { to: 4 * BLOCK });
    assert_eq!(repair.pass(4 * BLOCK, (3, 30)), Next::Mend { bytes: 2 * BLOCK_BYTES });
    let (_, next) = asked(false, &vec![0; 4 * BLOCK_BYTES]);
    assert_eq!(next, Next::Hole { to: 6 * BLOCK });
}
