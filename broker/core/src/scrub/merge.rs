//! Merges two copies of a range that are both corrupt, record by record.
//!
//! Invariants:
//! - only what is corrupt in the local copy is replaced, and only by what is intact in the other;
//! - nothing is taken from where the logs have diverged.

use crate::interface::BLOCK_BYTES;
use crate::log::epochs::EpochKey;
use crate::log::header_matches;
use crate::log::salvage::intact_records;
use crate::scrub::scan::ShardLogId;
use ringmq_schema::record::{self, RecordPrefix, RecordRef, UNIT_HEADER_BYTES, UnitHeader};
use ringmq_schema::zerocopy::IntoBytes as _;
use std::ops::Range;

/// Copies into `own` what only `other` has intact. Both begin at `from`, after a unit of `epoch`. `fits` says
/// whether a unit may follow one of an epoch. Returns the length of the blocks up to the last changed one, and
/// the epoch there; `None`: nothing was gained.
pub(super) fn merge_copies(
    log: ShardLogId,
    from: u64,
    mut epoch: EpochKey,
    own: &mut [u8],
    other: &[u8],
    fits: impl Fn(&UnitHeader, EpochKey) -> bool,
) -> Option<(usize, EpochKey)> {
    assert_eq!(own.len(), other.len(), "both copies are of one range");
    assert!(own.len().is_multiple_of(BLOCK_BYTES), "a range has whole blocks");
    let before = own.to_vec();
    let header_at = |bytes: &[u8], at: usize| {
        let header = UnitHeader::read(&bytes[at..]).copied();
        header.filter(|header| header_matches(header, log.id, log.shard, from + at as u64))
    };
    let has_diverged = |at: &usize| {
        let both = header_at(&before, *at).zip(header_at(other, *at));
        both.is_some_and(|(a, b)| a.as_bytes() != b.as_bytes())
    };
    let common_bytes = (0..own.len()).step_by(BLOCK_BYTES).find(has_diverged).unwrap_or(own.len());
    let intact = Vec::from_iter(intact_records(from, &before).map(|found| range_of(&found)));
    // Logs that have diverged can have records at overlapping positions.
    let is_corrupt = |part: &Range<usize>| {
        let next = intact.get(intact.partition_point(|record| record.end <= part.start));
        next.is_none_or(|record| record.start >= part.end)
    };
    let mut records = intact_records(from, &other[..common_bytes]).peekable();
    let mut gained: Option<(usize, EpochKey)> = None;
    let mut take = |own: &mut [u8], part: Range<usize>, epoch: EpochKey| {
        if is_corrupt(&part) {
            own[part.clone()].copy_from_slice(&other[part.clone()]);
            let end = part.end.next_multiple_of(BLOCK_BYTES);
            gained = Some((gained.map_or(end, |(bytes, _)| bytes.max(end)), epoch));
        }
    };
    let mut unit = 0..0;
    for at in (0..common_bytes).step_by(BLOCK_BYTES) {
        let header_bytes = at..at + UNIT_HEADER_BYTES;
        match (header_at(own, at), header_at(other, at)) {
            (None, Some(header)) if !fits(&header, epoch) || !is_corrupt(&header_bytes) => break,
            (None, None) => {}
            (ours @ Some(header), _) | (ours @ None, Some(header)) => {
                epoch = EpochKey::of(&header);
                unit = at..at + header.unit_bytes.get() as usize;
                if ours.is_none() {
                    take(own, header_bytes, epoch);
                }
            }
        }
        while let Some(found) = records.next_if(|found| found.byte_offset < at + BLOCK_BYTES) {
            if found.header.epoch.get() == epoch.number {
                take(own, range_of(&found), epoch);
            }
        }
        if unit.end == at + BLOCK_BYTES
            && let Some(offset) = missing_padding(&own[unit.clone()], &other[unit.clone()])
        {
            let start = unit.start + offset;
            take(own, start..start + size_of::<RecordPrefix>(), epoch);
        }
    }
    let changed_bytes = gained.map_or(0, |(bytes, _)| bytes);
    assert!(changed_bytes <= common_bytes, "nothing is taken from where the logs have diverged");
    assert!(own[changed_bytes..] == before[changed_bytes..], "the caller writes all changes");
    let is_unchanged = |record: &Range<usize>| own[record.clone()] == before[record.clone()];
    assert!(intact.iter().all(is_unchanged), "only what is corrupt is replaced");
    gained
}

fn range_of(record: &RecordRef<'_>) -> Range<usize> {
    record.byte_offset..record.byte_offset + record.bytes.len()
}

/// Where the padding after a unit's last record begins, if only `other` has it.
fn missing_padding(own: &[u8], other: &[u8]) -> Option<usize> {
    let mut at = UNIT_HEADER_BYTES;
    while at < own.len()
        && let Ok((next, Some(found))) = record::read_at(own, at)
        && found.check_header().is_ok()
    {
        at = next;
    }
    let is_padding =
        |unit: &[u8]| matches!(record::read_at(unit, at), Ok((end, None)) if end == unit.len());
    (!is_padding(own) && is_padding(other)).then_some(at)
}
